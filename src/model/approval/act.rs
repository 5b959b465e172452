//! An act that needs approval: a row of the table in [`acts`], with its arguments as text.

use super::acts::{self, ActKind};
use crate::Id;
use std::fmt::{self, Display};
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_base::text::needs_escape;
use strongroom_crypto::Hash;

/// A longer value is abbreviated, so that it cannot push the rest of a statement off the approver's screen.
const MAX_VALUE_CHARS: usize = 512;
/// The number of characters that an abbreviated value keeps at each end, around the SHA-256 of all of it.
const ABBREVIATED_CHARS: usize = 128;

/// A user, key, host or token as an approver sees it: `NAME (ID)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Named {
    pub name: String,
    pub id: Id,
}

impl Named {
    /// Escapes the name as [`Act::with`] escapes a value.
    pub fn new(name: &str, id: Id) -> Named {
        Named { name: escape_value(name), id }
    }

    /// Parses the output of `Display`.
    pub fn parse(text: &str) -> Option<Named> {
        let (name, id) = text.strip_suffix(')')?.rsplit_once(" (")?;
        Some(Named { name: name.to_owned(), id: Id::parse(id.as_bytes())? })
    }
}

impl Display for Named {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.id)
    }
}

/// An act with its arguments. Two acts are equal if an approver would see the same text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Act {
    kind: &'static ActKind,
    arguments: Vec<(&'static str, String)>,
}

impl Act {
    pub fn new(kind: &'static ActKind) -> Act {
        Act { kind, arguments: Vec::new() }
    }

    /// Adds an argument that the row lists. Repeated arguments keep their order. The value must not be a secret.
    ///
    /// Backslashes, invisible characters and runs of white space are escaped, and a very long value is abbreviated, in
    /// such a way that different values stay different.
    #[must_use]
    pub fn with(self, name: &'static str, value: impl Display) -> Act {
        self.with_escaped(name, escape_value(&value.to_string()))
    }

    /// Adds an argument that shows as `NAME (ID)`. Unlike [`Act::with`], it keeps the ID of a very long name.
    #[must_use]
    pub fn with_named(self, name: &'static str, value: &Named) -> Act {
        self.with_escaped(name, value.to_string())
    }

    /// Adds the argument once for each value. An `Option` gives an optional argument.
    #[must_use]
    pub fn with_each(self, name: &'static str, values: impl IntoIterator<Item = impl Display>) -> Act {
        values.into_iter().fold(self, |act, value| act.with(name, value))
    }

    fn with_escaped(mut self, name: &'static str, value: String) -> Act {
        let rank = |name: &str| self.kind.arguments.iter().position(|listed| *listed == name);
        debug_assert!(rank(name).is_some(), "the act {} has no argument {name}", self.kind.name);
        let position = self.arguments.partition_point(|(other, _)| rank(other) <= rank(name));
        self.arguments.insert(position, (name, value));
        self
    }

    pub fn kind(&self) -> &'static ActKind {
        self.kind
    }

    /// Returns the names and the escaped values, in the order of the row.
    pub fn arguments(&self) -> impl Iterator<Item = (&'static str, &str)> {
        self.arguments.iter().map(|(name, value)| (*name, value.as_str()))
    }

    /// Returns the escaped values of one argument.
    pub fn values<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        self.arguments().filter(move |(other, _)| *other == name).map(|(_, value)| value)
    }

    /// Returns the first escaped value of one argument.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.values(name).next()
    }

    /// Builds an act from the parts of a statement's text.
    pub(super) fn from_parts<'a>(
        name: &str,
        arguments: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<Act> {
        let unknown = |what: fmt::Arguments<'_>| {
            Error::ArgumentsBad.because(format_args!(
                "the request names {what}, which this version does not know; upgrade Strongroom on this machine"
            ))
        };
        let kind = acts::find(name);
        let mut act = Act::new(kind.ok_or_else(|| unknown(format_args!("the act `{name}`")))?);
        for (name, value) in arguments {
            let listed = act.kind.arguments.iter().copied().find(|listed| *listed == name);
            let listed = listed.ok_or_else(|| unknown(format_args!("the argument `{name}`")))?;
            act = act.with_escaped(listed, value.to_owned());
        }
        Ok(act)
    }
}

/// The act in one line, for lists and messages: `user-delete: user bob (ID)`. It has the name that the
/// statement shows, because one command can carry out several acts.
impl Display for Act {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.name)?;
        for (position, (name, value)) in self.arguments().enumerate() {
            // The value of `how` is a clause.
            let colon = if name == "how" { ":" } else { "" };
            write!(f, "{} {name}{colon} {value}", if position == 0 { ':' } else { ',' })?;
        }
        Ok(())
    }
}

/// Whether `c` could hide text, or imitate a new line where the terminal wraps.
fn is_deceptive(previous: Option<char>, c: char) -> bool {
    needs_escape(c) || (c.is_whitespace() && (c != ' ' || previous == Some(' ')))
}

fn escape_value(value: &str) -> String {
    let (mut escaped, mut previous) = (String::new(), None);
    for (index, c) in value.char_indices() {
        let is_trailing_space = c == ' ' && index + 1 == value.len();
        match c {
            '\\' => escaped.push_str("\\\\"),
            c if is_trailing_space || is_deceptive(previous, c) => escaped.extend(c.escape_unicode()),
            c => escaped.push(c),
        }
        previous = Some(c);
    }
    let length = escaped.chars().count();
    if length <= MAX_VALUE_CHARS {
        return escaped;
    }
    let start: String = escaped.chars().take(ABBREVIATED_CHARS).collect();
    let end: String = escaped.chars().skip(length - ABBREVIATED_CHARS).collect();
    // No value that was left whole has this escape sequence.
    let start = start.trim_end_matches('\\');
    format!("{start}\\… SHA-256 {} …{end}", hex(&Hash::Sha256.digest(value.as_bytes())))
}

/// Whether a value from a statement's text is as safe to show as the output of [`escape_value`].
pub(super) fn is_escaped(value: &str) -> bool {
    let previous = std::iter::once(None).chain(value.chars().map(Some));
    // A name of the maximum length may be followed by its ID.
    value.chars().count() <= MAX_VALUE_CHARS + " ()".len() + Id::NONE.text().len()
        && !previous.zip(value.chars()).any(|(previous, c)| is_deceptive(previous, c))
}
