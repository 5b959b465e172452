//! The bytes that make a copy of the library the drop-in, and that turn on the mode for tests in the library and the tool.
//!
//! A file's name cannot decide that: a renamed drop-in would then let a script erase the user's ordinary token.

use memchr::memmem;
use strongroom_base::test_mode;

/// A text that occurs once in its file, one byte that names the file's [`Edition`], and [`KNOWS_TEST_MODE`].
pub type FileMark = [u8; 48];

pub const OF_LIBRARY: FileMark = *b"Strongroom is libsofthsm2.so: \0N, or T for tests";
/// Only the executable's own mark may be made from this. A second copy of the text would hide which one counts.
pub const OF_COMMAND: FileMark = *b"Strongroom is softhsm2-util:  \0N, or T for tests";
const TEXT_LENGTH: usize = 31;
/// Release 0.6.0 lacks this. It would take the byte for tests to mean the ordinary library.
const KNOWS_TEST_MODE: &[u8] = b", or T for tests";

/// What a copy of the library or the command is. The discriminant is the byte in its mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Edition {
    Ordinary = b'N',
    DropIn = b'Y',
    ForTests = b'T',
}

impl Edition {
    fn from_byte(byte: u8) -> Option<Edition> {
        [Edition::Ordinary, Edition::DropIn, Edition::ForTests]
            .into_iter()
            .find(|edition| *edition as u8 == byte)
    }

    /// Returns which drop-in this process is.
    pub fn of_running_drop_in() -> Edition {
        if test_mode::is_on() { Edition::ForTests } else { Edition::DropIn }
    }
}

/// Makes this copy of the code what its own mark says.
pub fn obey(mark: &FileMark) {
    let edition = Edition::from_byte(mark[TEXT_LENGTH]);
    if edition == Some(Edition::ForTests) {
        test_mode::enter();
    }
    if matches!(edition, Some(Edition::DropIn | Edition::ForTests)) {
        strongroom_model::config::become_drop_in();
    }
}

fn find_deciding_byte(file: &[u8], mark: &FileMark) -> Option<usize> {
    let mut found = memmem::find_iter(file, &mark[..TEXT_LENGTH]);
    found.next().filter(|_| found.next().is_none()).map(|start| start + TEXT_LENGTH)
}

/// Returns `None` unless the file has exactly one such mark.
pub fn read_edition(file: &[u8], mark: &FileMark) -> Option<Edition> {
    Edition::from_byte(*file.get(find_deciding_byte(file, mark)?)?)
}

/// Turns the bytes of a file into those of another edition. Returns `None` unless they have exactly one such mark, from a
/// release that knows the edition.
pub fn set_edition(mut file: Vec<u8>, mark: &FileMark, edition: Edition) -> Option<Vec<u8>> {
    let position = find_deciding_byte(&file, mark)?;
    let (byte, rest) = file[position..].split_first_mut()?;
    *byte = edition as u8;
    (edition != Edition::ForTests || rest.starts_with(KNOWS_TEST_MODE)).then_some(file)
}

/// Returns the ordinary library, also if a variable has led to a copy of another edition.
pub fn make_ordinary(library: Vec<u8>) -> Vec<u8> {
    set_edition(library.clone(), &OF_LIBRARY, Edition::Ordinary).unwrap_or(library)
}

/// Recognises the command of any release that has the drop-in, by the text that it searches for.
pub fn is_our_tool(program: &[u8]) -> bool {
    memmem::find(program, &OF_LIBRARY[..TEXT_LENGTH]).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_library_from_before_the_test_mode_does_not_get_its_mark() {
        let old = [&OF_LIBRARY[..=TEXT_LENGTH], b"other bytes of the file"].concat();
        assert_eq!(set_edition(old.clone(), &OF_LIBRARY, Edition::ForTests), None);
        for (file, edition) in [(old, Edition::DropIn), (OF_LIBRARY.to_vec(), Edition::ForTests)] {
            let marked = set_edition(file, &OF_LIBRARY, edition).unwrap();
            assert_eq!(read_edition(&marked, &OF_LIBRARY), Some(edition));
        }
    }
}
