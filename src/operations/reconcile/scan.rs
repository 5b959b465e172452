//! Finds the windows of signatures in a stream of bytes, in linear time and constant memory. It knows no file format, only
//! that a window may be raw, in base64 or in hex, at any offset.

use strongroom_model::audit::WINDOW_LENGTH;

/// The first four bytes of all wanted windows.
pub(super) struct StartFilter {
    /// A Bloom filter with two bits in one word for each start. It fits into a processor's cache, and with 100,000
    /// starts it passes 3 of 1,000 positions.
    words: Box<[u64; 1 << 16]>,
    sorted: Vec<u32>,
}

impl StartFilter {
    pub(super) fn new(starts: &[[u8; 4]]) -> StartFilter {
        let mut sorted: Vec<_> = starts.iter().copied().map(u32::from_le_bytes).collect();
        sorted.sort_unstable();
        let mut words = Box::new([0; 1 << 16]);
        sorted.iter().for_each(|start| words[usize::from(*start as u16)] |= mask(*start));
        StartFilter { words, sorted }
    }

    /// Passes each window of `bytes` that has a wanted start to `candidate`.
    fn scan(&self, bytes: &[u8], candidate: &mut dyn FnMut(&[u8])) {
        for window in bytes.windows(WINDOW_LENGTH) {
            let start = u32::from_le_bytes([window[0], window[1], window[2], window[3]]);
            let mask = mask(start);
            if self.words[usize::from(start as u16)] & mask == mask
                && self.sorted.binary_search(&start).is_ok()
            {
                candidate(window);
            }
        }
    }
}

fn mask(start: u32) -> u64 {
    1 << (start >> 16 & 63) | 1 << (start >> 24 & 63)
}

/// Scans one stream, which may arrive in parts of any length.
pub(super) struct Scanner<'a> {
    filter: &'a StartFilter,
    /// The end of the stream so far, in which a window may have begun.
    tail: Vec<u8>,
    decoders: [TextDecoder; 2],
}

impl<'a> Scanner<'a> {
    pub(super) fn new(filter: &'a StartFilter) -> Scanner<'a> {
        Scanner { filter, tail: Vec::new(), decoders: [&BASE64, &HEX].map(TextDecoder::new) }
    }

    pub(super) fn update(&mut self, part: &[u8], candidate: &mut dyn FnMut(&[u8])) {
        self.tail.extend_from_slice(part);
        self.filter.scan(&self.tail, candidate);
        keep_last(&mut self.tail, WINDOW_LENGTH - 1);
        for decoder in &mut self.decoders {
            decoder.update(part, &mut |decoded| self.filter.scan(decoded, candidate));
        }
    }
}

fn keep_last(bytes: &mut Vec<u8>, count: usize) {
    bytes.drain(..bytes.len().saturating_sub(count));
}

struct Alphabet {
    /// The value of each byte that is a digit, or else [`SEPARATOR`] or [`OTHER`].
    values: [u8; 256],
    bits_per_digit: usize,
    /// The number of digits that make a whole number of bytes. A window may begin at any of them.
    group_length: usize,
}

/// A byte that may interrupt the digits of one value.
const SEPARATOR: u8 = 0xfe;
/// A byte that ends a run of digits.
const OTHER: u8 = 0xff;

static BASE64: Alphabet = Alphabet::new(
    [
        b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/",
        b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_",
    ],
    4,
);
static HEX: Alphabet = Alphabet::new([b"0123456789abcdef", b"0123456789ABCDEF"], 2);

impl Alphabet {
    const fn new(spellings: [&[u8]; 2], group_length: usize) -> Alphabet {
        // White space, the zero bytes of UTF-16, colons in hex, the start of a comment line, and escapes such as `\n`.
        const SEPARATORS: &[u8] = b" \t\r\n\0:#\\";
        let (mut values, mut index) = ([OTHER; 256], 0);
        while index < SEPARATORS.len() {
            values[SEPARATORS[index] as usize] = SEPARATOR;
            index += 1;
        }
        index = 0;
        while index < spellings[0].len() {
            values[spellings[0][index] as usize] = index as u8;
            values[spellings[1][index] as usize] = index as u8;
            index += 1;
        }
        Alphabet { values, bits_per_digit: spellings[0].len().ilog2() as usize, group_length }
    }

    /// The fewest digits that can hold a window.
    fn window_digits(&self) -> usize {
        8 * WINDOW_LENGTH / self.bits_per_digit
    }
}

/// Decodes every run of digits that is long enough for a window, once for each alignment.
struct TextDecoder {
    alphabet: &'static Alphabet,
    /// The values of the digits of the current run.
    run: Vec<u8>,
    is_escaped: bool,
    decoded: Vec<u8>,
}

impl TextDecoder {
    fn new(alphabet: &'static Alphabet) -> TextDecoder {
        TextDecoder { alphabet, run: Vec::new(), is_escaped: false, decoded: Vec::new() }
    }

    fn update(&mut self, mut text: &[u8], scan: &mut dyn FnMut(&[u8])) {
        let (alphabet, shortest) = (self.alphabet, self.alphabet.window_digits());
        let is_other = |byte: &u8| alphabet.values[usize::from(*byte)] == OTHER;
        while !text.is_empty() {
            // Binary data has no long runs, so most of it is skipped without being looked at.
            if self.run.is_empty()
                && let Some(other) = text.get(..shortest).and_then(|ahead| ahead.iter().rposition(is_other))
            {
                (text, self.is_escaped) = (&text[other + 1..], false);
                continue;
            }
            let length = text.iter().position(is_other).unwrap_or(text.len());
            self.extend_run(&text[..length]);
            self.decode_run(scan);
            if length == text.len() {
                // The next part may continue the run. A window that has begun is shorter than this.
                return keep_last(&mut self.run, shortest + alphabet.group_length);
            }
            self.run.clear();
            (text, self.is_escaped) = (&text[length + 1..], false);
        }
    }

    fn extend_run(&mut self, text: &[u8]) {
        for byte in text {
            let value = self.alphabet.values[usize::from(*byte)];
            if value != SEPARATOR && !(self.is_escaped && matches!(byte, b'n' | b'r' | b't')) {
                self.run.push(value);
            }
            self.is_escaped = *byte == b'\\';
        }
    }

    fn decode_run(&mut self, scan: &mut dyn FnMut(&[u8])) {
        let &Alphabet { bits_per_digit, group_length, .. } = self.alphabet;
        for alignment in 0..group_length {
            let Some(digits) =
                self.run.get(alignment..).filter(|rest| rest.len() >= self.alphabet.window_digits())
            else {
                return;
            };
            self.decoded.clear();
            let (mut bits, mut count) = (0_u32, 0);
            for digit in digits {
                (bits, count) = (bits << bits_per_digit | u32::from(*digit), count + bits_per_digit);
                if count >= 8 {
                    count -= 8;
                    self.decoded.push((bits >> count) as u8);
                }
            }
            scan(&self.decoded);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::Engine;
    use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
    use strongroom_base::format::hex;
    use strongroom_base::seeded_rng::SeededRng;

    fn wrap(text: &str, width: usize, separator: &str) -> Vec<u8> {
        text.as_bytes().chunks(width).collect::<Vec<_>>().join(separator.as_bytes())
    }

    fn encodings(bytes: &[u8]) -> Vec<Vec<u8>> {
        let base64 = STANDARD.encode(bytes);
        vec![
            bytes.to_vec(),
            URL_SAFE_NO_PAD.encode(bytes).into(),
            wrap(&base64, 7, "\r\n  "),
            wrap(&base64, 9, "\n# "),
            wrap(&base64, 11, "\\r\\n"),
            base64.replace('/', "\\/").into(),
            base64.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            hex(bytes).to_uppercase().into(),
            wrap(&hex(bytes), 2, ":"),
        ]
    }

    fn is_found(window: &[u8], mut stream: &[u8], random: &mut SeededRng) -> bool {
        let (filter, mut is_found) = (StartFilter::new(&[*window.first_chunk().unwrap()]), false);
        let (mut scanner, longest) = (Scanner::new(&filter), 2 + random.next_below(300));
        while !stream.is_empty() {
            let part;
            (part, stream) = stream.split_at(random.next_below(longest).min(stream.len()));
            scanner.update(part, &mut |candidate| is_found |= candidate == window);
        }
        is_found
    }

    #[test]
    fn a_window_is_found_at_any_offset_in_any_encoding_however_the_stream_is_split() {
        for seed in 1..60 {
            let random = &mut SeededRng(seed);
            let mut bytes =
                |length: usize| (0..length).map(|_| random.next_below(256) as u8).collect::<Vec<_>>();
            let (window, before, after) =
                (bytes(WINDOW_LENGTH), bytes(seed as usize % 7), bytes(seed as usize % 5));
            let (noise, digits) = (bytes(seed as usize * 3 % 100), &b"abc0"[..seed as usize % 4]);
            let mut altered = window.clone();
            altered[seed as usize % WINDOW_LENGTH] ^= 1;
            for (content, is_there) in [(&window, true), (&altered, false)] {
                for (index, encoded) in encodings(&[&before[..], content, &after].concat()).iter().enumerate()
                {
                    let stream = [&noise[..], b"\"", digits, encoded, &noise].concat();
                    assert_eq!(is_found(&window, &stream, random), is_there, "seed {seed}, encoding {index}");
                }
            }
        }
    }
}
