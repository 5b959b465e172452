//! Advice as data: text, and the commands that it suggests. Whoever prints a hint can adapt its commands to the reader's
//! slot and machine, without looking at the text.

use std::fmt::{self, Display, Formatter};

#[derive(Clone, Debug, PartialEq)]
pub struct Hint(pub Vec<HintPart>);

#[derive(Clone, Debug, PartialEq)]
pub enum HintPart {
    Text(String),
    Command { arguments: String, form: CommandForm, is_on_host: bool },
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CommandForm {
    /// On an indented line of its own.
    Line,
    Quoted,
    /// Quoted without the program's name, so it may be no command at all.
    Short,
}

impl CommandForm {
    /// Returns what stands before and after the arguments, and the mark of a command that must be typed on a host.
    fn markup(self) -> [&'static str; 3] {
        match self {
            CommandForm::Line => ["\n  strongroom ", "", "  # on a host"],
            // In two parts, because a test parses every quoted command in the source.
            CommandForm::Quoted => [concat!("`", "strongroom "), "`", " (on a host)"],
            CommandForm::Short => ["`", "`", " (on a host)"],
        }
    }

    /// Reads a command of this form from the start of `text`, and returns the rest.
    fn parse(self, text: &str) -> Option<(HintPart, &str)> {
        let [before, after, mark] = self.markup();
        let text = text.strip_prefix(before)?;
        let end = text.find(['`', '\n']).unwrap_or(text.len());
        let arguments = text[..end].strip_suffix(mark).unwrap_or(&text[..end]);
        let rest = text[arguments.len()..].strip_prefix(after)?;
        let is_on_host = rest.starts_with(mark);
        let command = HintPart::Command { arguments: arguments.into(), form: self, is_on_host };
        Some((command, rest.strip_prefix(mark).unwrap_or(rest)))
    }
}

impl Hint {
    /// Reads the form in which hints are written and sent: text whose commands are in backticks or on indented lines.
    pub fn parse(mut markup: &str) -> Hint {
        let mut parts = Vec::new();
        while let Some(next) = markup.chars().next() {
            let forms = [CommandForm::Line, CommandForm::Quoted, CommandForm::Short];
            if let Some((command, rest)) = forms.iter().find_map(|form| form.parse(markup)) {
                parts.push(command);
                markup = rest;
                continue;
            }
            match parts.last_mut() {
                Some(HintPart::Text(text)) => text.push(next),
                _ => parts.push(HintPart::Text(next.into())),
            }
            markup = &markup[next.len_utf8()..];
        }
        Hint(parts)
    }
}

impl Display for Hint {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|part| match part {
            HintPart::Text(text) => f.write_str(text),
            HintPart::Command { arguments, form, is_on_host } => {
                let [before, after, mark] = form.markup();
                write!(f, "{before}{arguments}{after}{}", if *is_on_host { mark } else { "" })
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_is_printed_as_it_was_written() {
        let pieces = ["`", "\n", "\n  ", "strongroom ", "é", " (on a host)", "  # on a host", ""];
        for number in 0..8usize.pow(5) {
            let text: String = (0..5).map(|digit| pieces[number >> (3 * digit) & 7]).collect();
            assert_eq!(Hint::parse(&text).to_string(), text);
        }
    }
}
