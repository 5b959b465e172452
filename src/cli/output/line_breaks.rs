//! Keeps a line break in an argument, such as a label, from splitting the messages that repeat it.

use std::ffi::OsString;
use std::sync::Mutex;
use strongroom_base::lock::locked;
use strongroom_base::text::printable;

/// The arguments of the running command that contain a line break, longest first.
static BROKEN_WORDS: Mutex<Vec<String>> = Mutex::new(Vec::new());

pub(crate) fn set_typed_words(words: &[OsString]) {
    let words = words.iter().map(|word| word.to_string_lossy());
    // The value of `--label=VALUE` appears without its option.
    let values = words.map(|word| match word.split_once('=') {
        Some((option, value)) if option.starts_with("--") => value.to_owned(),
        _ => word.into_owned(),
    });
    let mut broken: Vec<_> =
        values.filter(|value| value.contains('\n') && !value.trim().is_empty()).collect();
    broken.sort_by_key(|value| std::cmp::Reverse(value.len()));
    *locked(&BROKEN_WORDS) = broken;
}

/// Escapes the line breaks of each argument that `text` repeats.
pub(super) fn escape_typed_words(text: String) -> String {
    locked(&BROKEN_WORDS).iter().fold(text, |text, word| text.replace(word, &printable(word)))
}
