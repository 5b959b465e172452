//! The bytes that make a copy of the library the drop-in. Its name cannot decide that: a renamed drop-in would then let
//! a script erase the user's ordinary token.

use memchr::memmem;

/// A unique text, and one byte that says what the library is.
pub type LibraryMark = [u8; 32];

pub const ORDINARY: LibraryMark = *b"Strongroom is libsofthsm2.so: \0N";
const TEXT_LENGTH: usize = ORDINARY.len() - 1;
const DROP_IN: u8 = b'Y';

pub fn obey(mark: &LibraryMark) {
    if mark[TEXT_LENGTH] == DROP_IN {
        strongroom_model::config::become_drop_in();
    }
}

fn find_deciding_byte(library: &[u8]) -> Option<usize> {
    let mut found = memmem::find_iter(library, &ORDINARY[..TEXT_LENGTH]);
    found.next().filter(|_| found.next().is_none()).map(|start| start + TEXT_LENGTH)
}

/// Turns the bytes of a library into those of the drop-in. Returns `None` unless they have exactly one mark.
pub fn make_drop_in(mut library: Vec<u8>) -> Option<Vec<u8>> {
    let position = find_deciding_byte(&library)?;
    *library.get_mut(position)? = DROP_IN;
    Some(library)
}

pub fn is_drop_in(library: &[u8]) -> bool {
    find_deciding_byte(library).and_then(|position| library.get(position)) == Some(&DROP_IN)
}

/// Recognises the command of any release that has the drop-in, by the text that it searches for.
pub fn is_our_tool(program: &[u8]) -> bool {
    memmem::find(program, &ORDINARY[..TEXT_LENGTH]).is_some()
}
