//! The calls that carry an administrative request, and that ask what became of a change.

use std::time::Duration;
use strongroom_base::codec::{DecodeResult, Field, Fields, Reader, Writer};
use strongroom_base::failure::Failure;
use strongroom_crypto::Hash;
use strongroom_model::Id;

/// Executes a request. The response is its report, after any number of chunks.
pub const ADMINISTER_CALL: &str = "administer";

/// Asks before a login whether this client may send a request on behalf of a user.
pub const CHECK_CALL: &str = "may_administer";

/// Asks for the outcome of a change. The host never executes that change afterwards.
pub const OUTCOME_CALL: &str = "outcome";

pub const ADMINISTRATIVE_CALLS: [&str; 3] = [ADMINISTER_CALL, CHECK_CALL, OUTCOME_CALL];

/// The maximum length of a chunk, in bytes.
pub const MAX_CHUNK_LENGTH: usize = 1 << 20;

/// For how long after a change a host's denial counts. A host looks back for an hour; the rest allows for clock steps.
const MAX_DENIABLE_AGE: Duration = Duration::from_secs(30 * 60);

/// Receives the chunks that a request sends before its report.
pub type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), Failure>;

/// The random value that identifies one change. It also entitles its client to the report, which may contain an
/// invitation, so it is never shown or stored.
#[derive(Clone, Copy)]
pub struct Ticket(pub [u8; 16]);

impl Ticket {
    /// The ID by which audit entries and messages name the change.
    pub fn request_id(self) -> Id {
        let digest = Hash::Sha256.digest(&[&b"strongroom request 1\0"[..], &self.0].concat());
        Id(digest.first_chunk().copied().unwrap_or_default())
    }
}

/// What a host knows about a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It has run, and this is its encoded report.
    Reported(Vec<u8>),
    /// The audit log has its entries, but the report is gone.
    Executed,
    NotExecuted,
    Unknown,
}

impl Outcome {
    /// Discounts a denial of a change that was sent too long ago, for example before this machine was suspended.
    pub fn considering_age(self, age: Duration) -> Outcome {
        if self == Outcome::NotExecuted && age > MAX_DENIABLE_AGE { Outcome::Unknown } else { self }
    }
}

impl Field for Outcome {
    fn write(&self, to: &mut Writer) {
        let (state, report): (&str, &dyn Field) = match self {
            Outcome::Reported(report) => ("reported", report),
            Outcome::Executed => ("executed", &()),
            Outcome::NotExecuted => ("not_executed", &()),
            Outcome::Unknown => ("unknown", &()),
        };
        to.fields(&[("state", &state.to_owned()), ("report", report)]);
    }

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let mut fields = Fields::read(from)?;
        Ok(match &*fields.take::<String>("state")? {
            "reported" => Outcome::Reported(fields.take("report")?),
            "executed" => Outcome::Executed,
            "not_executed" => Outcome::NotExecuted,
            _ => Outcome::Unknown,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_denial_is_not_believed() {
        let (soon, late) = (Duration::from_secs(60), Duration::from_secs(60 * 60));
        assert_eq!(Outcome::NotExecuted.considering_age(soon), Outcome::NotExecuted);
        assert_eq!(Outcome::NotExecuted.considering_age(late), Outcome::Unknown);
        assert_eq!(Outcome::Executed.considering_age(late), Outcome::Executed);
    }
}
