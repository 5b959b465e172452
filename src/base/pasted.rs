//! Reads text that people paste: enrolment, join and trust lines, and public and recovery keys.
//!
//! Such a line may be wrapped, quoted, or surrounded by other text. The text is therefore split into words at every
//! character that no line needs: spaces, line breaks, quotes, the `>` of quoted email, and shell continuation characters.
//! The words are then joined, and each format searches for its line in the result.

/// Decodes text that contains a line. The line is ASCII, so lossy decoding of the rest is harmless.
pub fn decode_pasted_bytes(bytes: &[u8]) -> String {
    crate::text::text(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).replace('\0', ""))
}

/// Removes the lines that begin with `#`, so that a key that was commented out does not count.
pub fn without_comments(text: &str) -> String {
    text.split(['\n', '\r']).filter(|line| !line.trim_start().starts_with('#')).collect::<Vec<_>>().join("\n")
}

/// Pasted text without its separators, and the original word boundaries.
pub struct JoinedWords {
    /// Contains only ASCII.
    pub joined: String,
    /// Where each word starts in `joined`, in ascending order.
    pub starts: Vec<usize>,
    line_starts: Vec<usize>,
}

impl JoinedWords {
    /// Words consist of ASCII letters, digits and `punctuation`, which must be ASCII too.
    pub fn new(text: &str, punctuation: &str) -> JoinedWords {
        // Growing it would leave copies of a secret in freed memory.
        let joined = String::with_capacity(text.len());
        let mut words = JoinedWords { joined, starts: Vec::new(), line_starts: Vec::new() };
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && !punctuation.contains(c);
        for line in text.split(['\n', '\r']) {
            words.line_starts.push(words.joined.len());
            for word in line.split(is_separator).filter(|word| !word.is_empty()) {
                words.starts.push(words.joined.len());
                words.joined += word;
            }
        }
        words
    }

    pub fn is_word_start(&self, position: usize) -> bool {
        self.starts.binary_search(&position).is_ok()
    }

    /// Returns the `length` digits at `start`. Returns `None` if there are fewer, or if more follow in the same word.
    pub fn digits_at(&self, start: usize, length: usize, is_digit: fn(char) -> bool) -> Option<&str> {
        let end = start + length;
        let text = self.joined.get(start..end).filter(|text| text.chars().all(is_digit))?;
        (self.is_word_start(end) || !self.joined[end..].starts_with(is_digit)).then_some(text)
    }

    /// Returns the `length` hex digits after each `prefix`, or `None` where their number is wrong. Skips a mere mention
    /// of the prefix.
    pub fn hex_after<'a>(&'a self, prefix: &'a str, length: usize) -> impl Iterator<Item = Option<&'a str>> {
        let starts = self.joined.match_indices(prefix).map(|(at, _)| at + prefix.len());
        // Tolerate typos here, so that a mistyped key is not overlooked.
        let is_key = |start: &usize| {
            self.joined[*start..].bytes().take(16).filter(u8::is_ascii_hexdigit).count() >= 12
        };
        starts.filter(is_key).map(move |start| self.digits_at(start, length, |c| c.is_ascii_hexdigit()))
    }

    /// Returns the word at `start`, and then ever longer readings in which it continues on the following lines.
    pub fn wrapped_readings(&self, start: usize) -> impl Iterator<Item = &str> {
        let later = &self.starts[self.starts.partition_point(|other| *other <= start)..];
        let mut continues = true;
        later.iter().copied().chain([self.joined.len()]).map_while(move |end| {
            let reading = continues.then(|| &self.joined[start..end]);
            continues = self.line_starts.binary_search(&end).is_ok();
            reading
        })
    }
}
