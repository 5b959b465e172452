//! What a command has to say, as plain data: its output or failure, and its notices. A host builds a [`Report`], and the
//! command prints it.

use crate::reasons::parse_notice;
use strongroom_base::codec::{DecodeResult, Field, Fields, Reader, Writer};
pub use strongroom_base::failure::{Failure, failure, usage};
pub use strongroom_base::output::Output;

pub type CommandResult = Result<Output, Failure>;

/// The answer to an administrative request.
pub struct Report<T> {
    pub result: Result<T, Failure>,
    /// Lines for standard error, the token's warnings, and the reasons of the failure's errors.
    pub notices: Vec<String>,
}

impl<T> Report<T> {
    /// Gives the failure of a host's report its errors back, from the notices.
    pub fn with_errors_rebuilt(mut self) -> Report<T> {
        if let Err(failure) = &mut self.result {
            for notice in std::mem::take(&mut self.notices) {
                match parse_notice(&notice) {
                    Some(error) => failure.errors.push(error),
                    None => self.notices.push(notice),
                }
            }
        }
        self
    }
}

impl<T> From<Result<T, Failure>> for Report<T> {
    fn from(result: Result<T, Failure>) -> Report<T> {
        Report { result, notices: Vec::new() }
    }
}

impl<T: Field> Field for Report<T> {
    fn write(&self, to: &mut Writer) {
        let result: (&str, &dyn Field) = match &self.result {
            Ok(reply) => ("reply", reply),
            Err(failure) => ("failure", failure),
        };
        to.fields(&[result, ("notices", &self.notices)]);
    }

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let mut fields = Fields::read(from)?;
        let result = match fields.take("failure")? {
            Some(failure) => Err(failure),
            None => Ok(fields.take("reply")?),
        };
        Ok(Report { result, notices: fields.take("notices")? })
    }
}
