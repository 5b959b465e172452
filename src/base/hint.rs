//! Advice as data: text, and the commands that it suggests. Whoever prints a hint can adapt its commands to the reader's
//! slot and machine, without looking at the text.
//!
//! Commands are recognised in literals, before any value goes in, so a label or a path never becomes one.

use std::fmt::{self, Display, Formatter};
use std::ops::{Add, AddAssign};

/// Like `format!`, for text that suggests commands. Each `{name}` must be listed, as `name` or `name = value`.
#[doc(hidden)]
#[macro_export]
macro_rules! format_hint {
    (@value $name:ident) => { $name };
    (@value $name:ident $value:expr) => { $value };
    ($markup:literal $(, $name:ident $(= $value:expr)?)* $(,)?) => {{
        // The compiler checks the names. `concat!` keeps it from capturing variables that are not listed.
        let _ = format_args!(concat!($markup) $(, $name = "")*);
        $crate::hint::Hint::with_values(
            $markup,
            &[$((concat!("{", stringify!($name), "}"), $crate::format_hint!(@value $name $($value)?).to_string())),*],
        )
    }};
}

pub use format_hint as hint;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Hint(pub Vec<HintPart>);

/// A literal or a [`Hint`]. A `String` is left out, because its commands would silently count as text.
pub trait Advice: Into<Hint> {}

impl Advice for &'static str {}
impl Advice for Hint {}

impl From<&'static str> for Hint {
    fn from(markup: &'static str) -> Hint {
        Hint::parse(markup)
    }
}

/// Finished text suggests no command.
impl From<String> for Hint {
    fn from(text: String) -> Hint {
        Hint(vec![HintPart::Text(text)])
    }
}

impl<T: Into<Hint>> AddAssign<T> for Hint {
    fn add_assign(&mut self, more: T) {
        self.0.extend(more.into().0);
    }
}

impl<T: Into<Hint>> Add<T> for Hint {
    type Output = Hint;

    fn add(mut self, more: T) -> Hint {
        self += more;
        self
    }
}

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
    /// Use it on finished text only if a host or its token has written that.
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

    /// Parses `markup`, and then replaces each placeholder with its value. [`hint!`] calls it.
    pub fn with_values(markup: &'static str, values: &[(&str, String)]) -> Hint {
        let fill = |part| match part {
            HintPart::Text(text) => HintPart::Text(insert_values(&text, values)),
            HintPart::Command { ref arguments, form: CommandForm::Short, .. }
                if arguments.starts_with('{') =>
            {
                HintPart::Text(insert_values(&Hint(vec![part]).to_string(), values))
            }
            HintPart::Command { arguments, form, is_on_host } => {
                HintPart::Command { arguments: insert_values(&arguments, values), form, is_on_host }
            }
        };
        Hint(Hint::parse(markup).0.into_iter().map(fill).collect())
    }

    /// Puts a command on a new, indented line.
    pub fn indented(command: &'static str) -> Hint {
        Hint::parse(&format!("\n  {command}"))
    }

    pub fn from_lines(lines: impl IntoIterator<Item = Hint>) -> Hint {
        lines.into_iter().reduce(|all, line| all + "\n" + line).unwrap_or_default()
    }

    pub fn append_to_first_line(&mut self, remark: &str) {
        for part in &mut self.0 {
            if let HintPart::Text(text) = part
                && let Some(end) = text.find('\n')
            {
                return text.insert_str(end, remark);
            }
        }
        *self += remark.to_owned();
    }
}

fn insert_values(text: &str, values: &[(&str, String)]) -> String {
    let fill = |piece: &str| {
        let filled =
            values.iter().find_map(|(name, value)| Some([piece.strip_suffix(name)?, value].concat()));
        filled.unwrap_or_else(|| piece.to_owned())
    };
    text.split_inclusive('}').map(fill).collect()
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
    fn a_value_is_neither_a_command_nor_a_placeholder() {
        let label = "`serve status` {other}";
        let hint = hint!("{label}: `key info {label}` `{other}`", label, other = "seal add");
        assert_eq!(hint.to_string(), format!("{label}: `key info {label}` `seal add`"));
        assert_eq!(hint.0.iter().filter(|part| matches!(part, HintPart::Command { .. })).count(), 1);
    }

    #[test]
    fn any_text_is_printed_as_it_was_written() {
        let pieces = ["`", "\n", "\n  ", "strongroom ", "é", " (on a host)", "  # on a host", ""];
        for number in 0..8usize.pow(5) {
            let text: String = (0..5).map(|digit| pieces[number >> (3 * digit) & 7]).collect();
            assert_eq!(Hint::parse(&text).to_string(), text);
        }
    }
}
