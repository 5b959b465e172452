//! The statement that approvers sign, and its canonical text.

use super::act::is_escaped;
use crate::Id;
use crate::approval::act::{Act, Named};
use std::time::{Duration, SystemTime};
use strongroom_base::codec::{DecodeError, DecodeResult, Field, Reader, Writer};
use strongroom_base::error::{Error, Result};
use strongroom_base::format::{from_hex, hex};
use strongroom_base::time::clamp_to_printable_time;
use strongroom_crypto::Hash;

/// The first line, which separates these signatures from all others.
pub(super) const HEADER: &str = "strongroom approval 1";
const NO_REQUESTER: &str = "nobody (no login)";
const ARGUMENT_INDENT: &str = "    ";

/// How long a request is valid, unless its requester chooses otherwise.
pub const DEFAULT_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// The maximum length of a statement's text, in bytes.
pub const MAX_STATEMENT_LENGTH: usize = 32 << 10;

/// A request for approval, with everything that an approval is bound to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statement {
    pub act: Act,
    /// The token's label and ID.
    pub token: Named,
    /// The one host that may carry the act out.
    pub host: Named,
    /// The user who asks, and who alone may carry the act out. `None` if the act needs no login.
    pub requester: Option<Named>,
    /// When the request expires, in seconds since 1970.
    pub expires: u64,
    /// A random value that makes the statement unique. It is also the request's ID.
    pub nonce: Id,
    /// A digest of whose approval counts: the officers' quorum in its current state, or a closed key's dealing.
    pub authority: [u8; 32],
}

impl Statement {
    /// Returns the canonical text, which an approver reads and signs. Each line ends with a newline.
    pub fn text(&self) -> String {
        let Statement { act, token, host, nonce, .. } = self;
        let kind = act.kind();
        let arguments: String =
            act.arguments().map(|(name, value)| format!("{ARGUMENT_INDENT}{name}: {value}\n")).collect();
        format!(
            "{HEADER}\n{}\nact: {}\n{arguments}token: {token}\nhost: {host}\nrequested by: {}\nexpires: {}\n\
             request: {nonce}\nauthority: {}\n",
            kind.summary,
            kind.name,
            self.requester.as_ref().map_or(NO_REQUESTER.to_owned(), Named::to_string),
            self.format_expiry(),
            hex(&self.authority),
        )
    }

    /// Returns the SHA-256 of the text.
    pub fn digest(&self) -> [u8; 32] {
        let mut digest = [0; 32];
        digest.copy_from_slice(&Hash::Sha256.digest(self.text().as_bytes()));
        digest
    }

    /// Returns the time of expiry in RFC 3339 format.
    pub fn format_expiry(&self) -> String {
        // `SystemTime` overflows long before `u64` does, and much earlier on Windows.
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(self.expires.min(1 << 38));
        humantime::format_rfc3339_seconds(clamp_to_printable_time(time)).to_string()
    }

    /// Fails unless [`Statement::parse`] accepts the text. A token checks this before it stores a request.
    pub fn validate(&self) -> Result<()> {
        if Statement::parse(&self.text())? == *self { Ok(()) } else { Err(build_malformed_error()) }
    }

    /// Parses untrusted text. It is accepted only if this build's own table of acts renders the very same text, so a
    /// host cannot choose the words that an approver reads.
    pub fn parse(text: &str) -> Result<Statement> {
        if text.len() > MAX_STATEMENT_LENGTH {
            return Err(Error::ArgumentsBad
                .because(format_args!("the request is longer than {MAX_STATEMENT_LENGTH} bytes")));
        }
        // The header and the summary are checked by the comparison below.
        let fields: Option<Vec<_>> = text.lines().skip(2).map(|line| line.split_once(": ")).collect();
        let fields = fields.ok_or_else(build_malformed_error)?;
        if !fields.iter().all(|(name, value)| is_escaped(name.trim_start_matches(' ')) && is_escaped(value)) {
            return Err(build_malformed_error());
        }
        let field = |name: &str| fields.iter().find(|(other, _)| *other == name).map(|(_, value)| *value);
        let arguments =
            fields.iter().filter_map(|(name, value)| Some((name.strip_prefix(ARGUMENT_INDENT)?, *value)));
        let act = Act::from_parts(field("act").ok_or_else(build_malformed_error)?, arguments)?;
        Statement::from_fields(act, field)
            .filter(|statement| statement.text() == text)
            .ok_or_else(build_malformed_error)
    }

    fn from_fields<'a>(act: Act, field: impl Fn(&str) -> Option<&'a str>) -> Option<Statement> {
        let expires = humantime::parse_rfc3339(field("expires")?).ok()?;
        Some(Statement {
            act,
            token: Named::parse(field("token")?)?,
            host: Named::parse(field("host")?)?,
            requester: Named::parse(field("requested by")?),
            expires: expires.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs(),
            nonce: Id::parse(field("request")?.as_bytes())?,
            authority: from_hex(field("authority")?)?.try_into().ok()?,
        })
    }
}

fn build_malformed_error() -> Error {
    Error::ArgumentsBad.because("the request's statement is malformed, or is not in its canonical form")
}

/// A statement is encoded as its text.
impl Field for Statement {
    fn write(&self, to: &mut Writer) {
        to.text(&self.text());
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        Statement::parse(from.text()?).map_err(|_| DecodeError::Unknown("a statement to approve".to_owned()))
    }
}
