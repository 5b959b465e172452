//! The arguments and the listing of `softhsm2-util`. The `cli` crate carries out its actions.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use strongroom_base::failure::{Failure, failure};

pub const NAME: &str = "softhsm2-util";
/// The release of SoftHSM2 that the drop-in is tested against.
pub const VERSION: &str = "2.6.1";

pub const USAGE: &str = "\
Strongroom's drop-in for the tool of SoftHSM2
Usage: softhsm2-util [ACTION] [OPTIONS]
Actions:
  --show-slots      List the slots and their tokens.
  --init-token      Create a token, or erase one. Takes --label, --so-pin and --pin.
  --import FILE     Import a key pair from PKCS#8 PEM. Takes --label, --id and --pin.
  --delete-token    Delete the token that --token and --serial name, with its keys.
  --show-config default-pkcs11-lib
                    Print the path of the library.
  -v, --version     Print the version of SoftHSM2 that this tool stands in for.
  -h, --help        Print this text.
Choosing a token:
  --slot NUMBER, --token LABEL, --serial NUMBER
  --free            The spare slot.
  --module PATH     Use the tokens of another PKCS#11 library.
Importing:
  --aes             The file holds the bytes of an AES key.
  --import-type keypair|aes|cert
  --file-pin PIN    The password of an encrypted file.
  --force           Import even if a private key has that id already.
  --no-public-key   Store only the private key.
";

/// Each name with `=` takes a value.
const OPTIONS: [&str; 19] = [
    "aes",
    "delete-token",
    "file-pin=",
    "force",
    "free",
    "help",
    "id=",
    "import=",
    "init-token",
    "label=",
    "module=",
    "no-public-key",
    "pin=",
    "serial=",
    "show-slots",
    "slot=",
    "so-pin=",
    "token=",
    "version",
];
/// These do not make an abbreviation ambiguous that 2.6 accepts, such as `--show`.
const OPTIONS_OF_2_7: [&str; 2] = ["import-type=", "show-config="];

#[derive(Debug, PartialEq, Eq)]
pub enum ToolAction {
    ShowSlots,
    InitToken,
    Import,
    DeleteToken,
    ShowConfig,
    Version,
    Help,
    /// SoftHSM2 answers this with its usage and exit code 0.
    UnknownOption(OsString),
    /// There is no action, or more than one.
    Unclear,
}

/// The last value of each option that was given.
#[derive(Default)]
pub struct ToolOptions(BTreeMap<&'static str, OsString>);

impl ToolOptions {
    /// Reads arguments as `getopt_long` does, and ignores those that are not options.
    pub fn read(&mut self, mut words: impl Iterator<Item = OsString>) -> ToolAction {
        let mut actions = Vec::new();
        while let Some(word) = words.next() {
            let name = match word.as_bytes() {
                b"--" => break,
                [b'-', b'-', option @ ..] => self.read_option(option, &mut words),
                [b'-', b'h', ..] => Some("help"),
                [b'-', b'v', ..] => Some("version"),
                [b'-', _, ..] => None,
                _ => continue,
            };
            actions.push(match name {
                None => return ToolAction::UnknownOption(word),
                Some("help") => return ToolAction::Help,
                Some("version") => return ToolAction::Version,
                Some("show-slots") => ToolAction::ShowSlots,
                Some("init-token") => ToolAction::InitToken,
                Some("import") => ToolAction::Import,
                Some("delete-token") => ToolAction::DeleteToken,
                Some("show-config") => ToolAction::ShowConfig,
                Some(_) => continue,
            });
        }
        actions.pop().filter(|_| actions.is_empty()).unwrap_or(ToolAction::Unclear)
    }

    fn read_option(
        &mut self,
        word: &[u8],
        rest: &mut impl Iterator<Item = OsString>,
    ) -> Option<&'static str> {
        let mut parts = word.splitn(2, |byte| *byte == b'=');
        let typed = parts.next()?;
        let matching = |options: &[&'static str]| -> Vec<_> {
            options.iter().copied().filter(|option| option.as_bytes().starts_with(typed)).collect()
        };
        let ((&[option], _) | (&[], &[option])) = (&matching(&OPTIONS)[..], &matching(&OPTIONS_OF_2_7)[..])
        else {
            return None;
        };
        let (name, value) = match (option.strip_suffix('='), parts.next()) {
            (Some(name), Some(value)) => (name, OsStr::from_bytes(value).into()),
            (Some(name), None) => (name, rest.next()?),
            (None, None) => (option, OsString::new()),
            (None, Some(_)) => return None,
        };
        self.0.insert(name, value);
        Some(name)
    }

    pub fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub fn get(&self, name: &str) -> Option<&OsStr> {
        self.0.get(name).map(OsString::as_os_str)
    }

    pub fn require(&self, name: &str) -> Result<&OsStr, Failure> {
        self.get(name).ok_or_else(|| failure!("This action needs --{name}."))
    }

    /// Returns a value that is compared with a padded field.
    pub fn unpadded(&self, name: &str) -> Option<String> {
        self.get(name).map(|value| value.to_string_lossy().trim_end_matches(' ').into())
    }

    /// Only the leading digits count: scripts cut the number out of the listing, with what surrounds it.
    pub fn slot(&self) -> Option<u64> {
        let text = self.get("slot")?.to_string_lossy();
        let digits: String = text.trim_start().chars().take_while(char::is_ascii_digit).collect();
        Some(if digits.is_empty() { 0 } else { digits.parse().unwrap_or(u64::MAX) })
    }

    /// Returns what follows "with matching" when a token is found.
    pub fn describe_selection(&self) -> Option<&'static str> {
        match (self.has("serial"), self.has("token")) {
            (true, true) => Some("serial and token label"),
            (true, false) => Some("serial"),
            (false, true) => Some("token label"),
            (false, false) => None,
        }
    }
}

/// Formats a part of `--show-slots`. Scripts cut the values out by their column.
pub fn format_section(heading: &str, fields: &[(&str, String)]) -> String {
    let lines: String = fields.iter().map(|(name, value)| format!("        {name:18}{value}\n")).collect();
    format!("    {heading}\n{lines}")
}
