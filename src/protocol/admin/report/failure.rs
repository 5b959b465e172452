//! The error of a failed command.

use super::Output;
use strongroom_base::error::Error;
use strongroom_base::problem::Problem;

/// The error of a failed command: what happened, and what to do next.
pub struct Failure {
    pub(super) problem: Problem,
    /// Output to show along with the failure.
    pub(super) shown: Option<Box<Output>>,
    /// Whether `shown` is printed instead of the error message. Has no effect with --json.
    pub(super) replaces_message: bool,
    pub(super) is_unsupported: bool,
}

impl Failure {
    pub fn new(what: impl Into<String>) -> Failure {
        Problem::new(what).into()
    }

    pub fn unsupported(what: String) -> Failure {
        Failure { is_unsupported: true, ..Failure::new(what) }
    }

    /// Returns whether the request was not executed, because the service is too old for it.
    pub fn is_unsupported(&self) -> bool {
        self.is_unsupported
    }

    /// Creates a usage error, for an invalid command line.
    pub fn usage(what: impl Into<String>) -> Failure {
        Problem::usage(what).into()
    }

    /// Creates a failure with an exit code but no message, for a command that has already printed its errors.
    pub fn reported() -> Failure {
        Failure::new("")
    }

    /// Overrides the exit code, for example for monitoring systems.
    pub fn code(self, code: u8) -> Failure {
        Failure { problem: Problem { exit_code: code, ..self.problem }, ..self }
    }

    /// Adds a cause, which is printed on a separate line.
    pub fn because(self, reason: impl ToString) -> Failure {
        Failure { problem: self.problem.because(reason), ..self }
    }

    /// Sets the advice on what to do next.
    pub fn next(self, next: impl Into<String>) -> Failure {
        Failure { problem: self.problem.next(next), ..self }
    }

    /// Adds output that is printed before the error message.
    pub fn with_output(mut self, output: Output) -> Failure {
        self.shown = Some(Box::new(output));
        self
    }

    /// Prints this output, which describes the failure, instead of the error message.
    pub fn replace_message_with(self, output: Output) -> Failure {
        Failure { replaces_message: true, ..self.with_output(output) }
    }

    /// Adds the name of the affected file to the failure.
    pub fn about(self, file: &str) -> Failure {
        Failure { problem: self.problem.about(file), ..self }
    }

    pub fn problem(&self) -> &Problem {
        &self.problem
    }

    /// The output to show along with the failure.
    pub fn output(&self) -> Option<&Output> {
        self.shown.as_deref()
    }

    /// Whether [`Failure::output`] is printed instead of the error message.
    pub fn replaces_message(&self) -> bool {
        self.replaces_message
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Failure {
        Failure { problem, shown: None, replaces_message: false, is_unsupported: false }
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Problem {
        failure.problem
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Problem::from(error).into()
    }
}
