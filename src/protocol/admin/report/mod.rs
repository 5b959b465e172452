//! What a command has to say, as plain data: its output or failure, and its notices. A host builds a [`Report`], and the
//! command prints it.

pub(crate) mod failure;
mod output;
mod wire;

pub use failure::Failure;
pub use output::Output;

pub type CommandResult = Result<Output, Failure>;

/// The answer to an administrative request.
pub struct Report<T> {
    pub result: Result<T, Failure>,
    /// Lines for standard error, and the messages that the token logged. They are shown as the causes of a failure.
    pub notices: Vec<String>,
}

impl<T> From<Result<T, Failure>> for Report<T> {
    fn from(result: Result<T, Failure>) -> Report<T> {
        Report { result, notices: Vec::new() }
    }
}
