//! Reassembles the audit lines that a host sends in chunks.

use crate::context::Context;
use crate::output::Failure;
use strongroom_model::audit::AuditEntry;
use strongroom_model::audit::chain::MAX_LINE_LENGTH;
use strongroom_protocol::admin::requests::AdminRequest;

/// Executes a request, and passes each line that it sends to `visit`, with its newline.
pub(super) fn receive_lines<R: AdminRequest>(
    context: &mut Context,
    request: R,
    mut visit: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<R::Reply, Failure> {
    let mut splitter = LineSplitter::default();
    let reply = context.administer_streaming(request, &mut |chunk| splitter.split(chunk, &mut visit))?;
    if splitter.unfinished.is_empty() { Ok(reply) } else { Err(build_invalid_line_error()) }
}

pub(super) fn parse_entry(line: &[u8]) -> Result<AuditEntry, Failure> {
    AuditEntry::parse(line).ok_or_else(build_invalid_line_error)
}

fn build_invalid_line_error() -> Failure {
    Failure::new("The host sent something that is not an audit entry, so the output is not complete.")
        .hint("check that host, and install the same version here and there.")
}

#[derive(Default)]
struct LineSplitter {
    /// The beginning of a line that the next chunk continues.
    unfinished: Vec<u8>,
}

impl LineSplitter {
    fn split(
        &mut self,
        chunk: &[u8],
        mut visit: impl FnMut(&[u8]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            if self.unfinished.len() + piece.len() > MAX_LINE_LENGTH {
                return Err(build_invalid_line_error());
            }
            self.unfinished.extend_from_slice(piece);
            if piece.ends_with(b"\n") {
                visit(&self.unfinished)?;
                self.unfinished.clear();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_base::seeded_rng::SeededRng;

    #[test]
    fn lines_do_not_depend_on_where_chunks_end() {
        for seed in 1..200 {
            let mut random = SeededRng(seed);
            let text: Vec<u8> = (0..300).map(|_| random.choose(b"\n\r\xff{a")).collect();
            let (mut splitter, mut lines, mut rest) = (LineSplitter::default(), Vec::new(), &text[..]);
            while !rest.is_empty() {
                let chunk;
                (chunk, rest) = rest.split_at(random.next_below(12).min(rest.len()));
                let keep = |line: &[u8]| {
                    lines.push(line.to_vec());
                    Ok(())
                };
                assert!(splitter.split(chunk, keep).is_ok());
            }
            lines.extend(Some(splitter.unfinished).filter(|line| !line.is_empty()));
            assert_eq!(lines, text.split_inclusive(|byte| *byte == b'\n').collect::<Vec<_>>(), "seed {seed}");
        }
    }

    #[test]
    fn endless_line_is_refused() {
        let (mut splitter, chunk) = (LineSplitter::default(), vec![b'a'; MAX_LINE_LENGTH / 2]);
        let accepted = (0..3).take_while(|_| splitter.split(&chunk, |_| Ok(())).is_ok());
        assert_eq!(accepted.count(), 2);
    }
}
