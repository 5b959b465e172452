//! Shows the states in a table in standard words, if a person reads it. JSON and piped output keep the released ones.
//!
//! Cells are translated before they are laid out. Only the tables that hosts of every release send as text are parsed.

use std::io::IsTerminal;
use std::sync::Mutex;
use strongroom_base::lock::locked;
use unicode_width::UnicodeWidthStr;

/// The words of one column, in the tables of some commands.
struct Vocabulary {
    /// Their released names.
    commands: &'static [&'static str],
    column: &'static str,
    /// Each released word, with the standard one.
    words: &'static [(&'static str, &'static str)],
}

const VOCABULARIES: &[Vocabulary] = &[
    Vocabulary {
        commands: &["key list", "key versions", "key info"],
        column: "STATE",
        words: &[("in use", "active"), ("waits", "pending"), ("replaced", "retired")],
    },
    Vocabulary {
        commands: &["key import", "certificate import"],
        column: "OUTCOME",
        words: &[("there already", "already present")],
    },
    Vocabulary { commands: &["user list"], column: "PASSWORD", words: &[("given", "temporary")] },
    Vocabulary { commands: &["user list"], column: "RESETS", words: &[("takes part", "shareholder")] },
    Vocabulary {
        commands: &["cluster status", "serve status"],
        column: "STATE",
        words: &[
            ("answers", "reachable"),
            ("cut off", "partitioned"),
            ("differs", "diverged"),
            ("never heard of", "never seen"),
            ("no answer", "unavailable"),
            ("not known", "unknown"),
        ],
    },
    Vocabulary { commands: &["cluster status"], column: "ETCD ROLE", words: &[("not known", "unknown")] },
    Vocabulary { commands: &["cluster status"], column: "ETCD STATE", words: &[("not known", "unknown")] },
    Vocabulary { commands: &["approver list"], column: "IN QUORUM", words: &[("IN QUORUM", "IN POLICY")] },
    Vocabulary { commands: &["doctor"], column: "STATE", words: &[("look", "warning"), ("wrong", "error")] },
];

/// The commands whose tables a host sends as text.
const TEXT_TABLE_COMMANDS: [&str; 3] = ["approver list", "cluster status", "serve status"];

/// The vocabularies of the running command, or `None` if no person reads its output.
static IN_USE: Mutex<Option<Vec<&Vocabulary>>> = Mutex::new(None);

pub(crate) fn begin_command(command: &str) {
    let is_meant = |name: &&str| crate::command_tree::strip_command(command, name).is_some();
    let applies = |words: &&Vocabulary| words.commands.iter().any(is_meant);
    *locked(&IN_USE) = std::io::stdout().is_terminal().then(|| VOCABULARIES.iter().filter(applies).collect());
}

pub(super) fn is_read_by_person() -> bool {
    locked(&IN_USE).is_some()
}

pub(super) fn translate_cell(field: &str, cell: String) -> String {
    match locked(&IN_USE).iter().flatten().find(|words| words.column.eq_ignore_ascii_case(field)) {
        Some(words) => words.standard_word(&cell).to_owned(),
        None => cell,
    }
}

pub(super) fn translate_host_table(output: Vec<u8>) -> Vec<u8> {
    let is_text = |words: &&&Vocabulary| words.commands.iter().all(|name| TEXT_TABLE_COMMANDS.contains(name));
    let apply =
        |output: Vec<u8>, words: &&Vocabulary| words.apply(&String::from_utf8_lossy(&output)).into_bytes();
    locked(&IN_USE).iter().flatten().filter(is_text).fold(output, apply)
}

impl Vocabulary {
    fn standard_word<'a>(&self, cell: &'a str) -> &'a str {
        self.words.iter().find(|(released, _)| *released == cell).map_or(cell, |(_, standard)| standard)
    }

    fn apply(&self, text: &str) -> String {
        let mut lines: Vec<String> = text.split('\n').map(String::from).collect();
        for table in lines.chunk_by_mut(|_, next| !is_header(next)) {
            let header = format!("{}  ", table[0]);
            match header.find(&format!("  {}  ", self.column)).filter(|_| is_header(&table[0])) {
                Some(gap) => self.apply_to_column(table, gap + 2),
                None => table.iter_mut().for_each(|line| self.apply_to_field(line)),
            }
        }
        lines.join("\n")
    }

    /// A single record has a line for each field.
    fn apply_to_field(&self, line: &mut String) {
        if let Some(value) =
            line.strip_prefix(&format!("{}  ", self.column.to_lowercase())).map(str::trim_start)
        {
            *line = [&line[..line.len() - value.len()], self.standard_word(value)].concat();
        }
    }

    fn apply_to_column(&self, table: &mut [String], start: usize) {
        let width = table[0].len() - table[0][start + self.column.len()..].trim_start().len() - start;
        let rows: Vec<_> = table.iter().map(|line| split_row(line, start)).collect();
        let changed = rows.iter().flatten().filter(|[_, cell, _]| self.standard_word(cell) != cell);
        let Some(longest) = changed.map(|[_, cell, _]| self.standard_word(cell).len()).max() else { return };
        let growth = (longest + 2).saturating_sub(width);
        for (line, row) in table.iter_mut().zip(&rows) {
            let Some([before, cell, after]) = row else { continue };
            let (word, next) = (self.standard_word(cell), after.trim_start());
            let gap = (cell.len() + after.len() - next.len() + growth).saturating_sub(word.len());
            *line = format!("{before}{word}{}{next}", " ".repeat(gap)).trim_end().into();
        }
    }
}

fn is_header(line: &str) -> bool {
    line.contains("  ") && line.bytes().all(|letter| letter.is_ascii_uppercase() || letter == b' ')
}

/// Splits a line around the cell that begins in this screen column. Returns `None` for a line that is no such row.
fn split_row(line: &str, column: usize) -> Option<[String; 3]> {
    let (mut words, mut start, mut width) = (line.split_inclusive(' '), 0, 0);
    while width < column {
        let word = words.next()?;
        (start, width) = (start + word.len(), width + word.width());
    }
    let (before, rest) = line.split_at(start);
    let (cell, after) = rest.split_at(rest.find("  ").unwrap_or(rest.len()));
    (width == column && before.ends_with("  ")).then(|| [before, cell, after].map(String::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_table_of_a_host_keeps_its_words() {
        let pieces = ["A  STATE", " ", "  ", "\n", "鍵", "waits", "state", "B"];
        for number in 0..8usize.pow(6) {
            let text: String = (0..6).map(|digit| pieces[number >> (3 * digit) & 7]).collect();
            assert!(
                VOCABULARIES[0]
                    .apply(&text)
                    .replace("pending", "waits")
                    .split_whitespace()
                    .eq(text.split_whitespace())
            );
        }
    }

    #[test]
    fn only_the_column_changes_and_the_table_stays_aligned() {
        let released = "It waits.\nLABEL  STATE  A  B\nwaits  waits     y\n鍵     other  x\nb             x\nNow it waits\n";
        let shown = "It waits.\nLABEL  STATE    A  B\nwaits  pending     y\n鍵     other    x\nb               x\nNow it waits\n";
        assert_eq!(VOCABULARIES[0].apply(released), shown);
        assert_eq!(VOCABULARIES[0].apply(shown), shown);
        assert_eq!(VOCABULARIES[0].apply("label  waits\nstate  waits\n"), "label  waits\nstate  pending\n");
    }
}
