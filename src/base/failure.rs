//! The error of a command: what went wrong, why, and what to do next. Libraries return it, and only `cli` prints it.

use crate::codec::{DecodeResult, Field, Fields, Reader, Writer};
use crate::error::{Cause, Code, Error, Reason};
use crate::hint::{Advice, Hint};
use crate::output::Output;

/// Creates a [`Failure`] from a format string.
#[doc(hidden)]
#[macro_export]
macro_rules! format_failure {
    ($($message:tt)+) => { $crate::failure::Failure::new(format!($($message)+)) };
}

/// Creates a [`Failure::usage`] from a format string.
#[doc(hidden)]
#[macro_export]
macro_rules! format_usage {
    ($($message:tt)+) => { $crate::failure::Failure::usage(format!($($message)+)) };
}

pub use {format_failure as failure, format_usage as usage};

#[derive(Debug)]
pub struct Failure {
    /// What went wrong, as a sentence.
    pub message: String,
    /// The underlying causes, each printed on a separate line.
    pub causes: Vec<String>,
    pub hint: Option<Hint>,
    /// 1 in general, 2 for a usage error, and up to 3 for monitoring systems.
    pub exit_code: u8,
    /// The PKCS#11 error that the failure stands for, if there is one.
    pub pkcs11_error: Option<Code>,
    /// The errors that have led to the failure. Their reasons are printed after `causes`. On the wire they are notices.
    pub errors: Vec<Error>,
    /// Output to show along with the failure.
    pub output: Option<Box<Output>>,
    /// Whether `output` is printed instead of the message. Has no effect with --json.
    pub replaces_message: bool,
    /// Whether a request was not executed, because the service is too old for it.
    pub is_unsupported: bool,
    /// Whether a host has sent it, so that its message and causes have the released names of commands.
    pub is_from_host: bool,
}

impl Failure {
    pub fn new(message: impl Into<String>) -> Failure {
        Failure {
            message: message.into(),
            causes: Vec::new(),
            hint: None,
            exit_code: 1,
            pkcs11_error: None,
            errors: Vec::new(),
            output: None,
            replaces_message: false,
            is_unsupported: false,
            is_from_host: false,
        }
    }

    /// Creates the error of an invalid command line.
    pub fn usage(message: impl Into<String>) -> Failure {
        Failure::new(message).code(2)
    }

    pub fn unsupported(message: String) -> Failure {
        Failure { is_unsupported: true, ..Failure::new(message) }
    }

    /// Creates a failure without a message, for a command that has already printed its errors.
    pub fn reported() -> Failure {
        Failure::new("")
    }

    pub fn code(self, exit_code: u8) -> Failure {
        Failure { exit_code, ..self }
    }

    /// Adds an underlying cause.
    pub fn because(mut self, cause: impl ToString) -> Failure {
        self.causes.push(cause.to_string());
        self
    }

    /// Keeps the cause and the reasons of an error that this failure puts in other words.
    pub fn caused_by(mut self, error: Error) -> Failure {
        self.errors.push(error);
        self
    }

    /// Keeps the errors of an earlier failure, which this one replaces.
    pub fn after(mut self, mut earlier: Failure) -> Failure {
        earlier.errors.append(&mut self.errors);
        Failure { errors: earlier.errors, ..self }
    }

    pub fn is(&self, cause: Cause) -> bool {
        self.errors.iter().any(|error| error.is(cause))
    }

    /// The reasons of all errors, oldest first.
    pub fn reasons(&self) -> impl Iterator<Item = &Reason> {
        self.errors.iter().flat_map(Error::reasons)
    }

    /// Logs the reasons, for a caller that continues in spite of the failure.
    pub fn log(&self) {
        self.errors.iter().for_each(Error::log);
    }

    /// Says what to do next.
    pub fn hint(self, advice: impl Advice) -> Failure {
        Failure { hint: Some(advice.into()), ..self }
    }

    /// Adds output that is printed before the message.
    pub fn with_output(self, output: Output) -> Failure {
        Failure { output: Some(Box::new(output)), ..self }
    }

    /// Prints this output, which describes the failure, instead of the message.
    pub fn replace_message_with(self, output: Output) -> Failure {
        Failure { replaces_message: true, ..self.with_output(output) }
    }

    /// Prefixes the message with a file name, unless it already starts with that name.
    pub fn about(mut self, file: &str) -> Failure {
        if !self.message.starts_with(file) {
            self.message = format!("{file}: {}", self.message);
        }
        self
    }

    /// Formats the failure with its reasons as one line, for a log.
    pub fn to_line(&self) -> String {
        let causes: Vec<_> =
            self.causes.iter().cloned().chain(self.reasons().map(Reason::to_string)).collect();
        format_line(&self.message, &causes, self.hint.as_ref().map(Hint::to_string))
    }
}

/// Joins the parts of a failure in one line.
pub fn format_line(message: &str, causes: &[String], hint: Option<String>) -> String {
    let causes = causes.iter().map(|cause| format!(" {}.", cause.trim_end_matches('.')));
    causes
        .chain(hint.map(|hint| format!(" What to do: {hint}")))
        .fold(message.into(), |line, part| line + &part)
}

impl Error {
    /// Puts the error in the words that `describe` chooses for its code. The failure keeps the cause and the reasons.
    pub fn explain(self, describe: impl FnOnce(Code) -> Failure) -> Failure {
        describe(self.code()).caused_by(self)
    }
}

/// Takes the message and the hint from the table of PKCS#11 errors.
impl From<Code> for Failure {
    fn from(code: Code) -> Failure {
        let failure = Failure::new(format!("{} ({code})", code.meaning())).hint(code.remedy());
        Failure { pkcs11_error: Some(code), ..failure }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        error.explain(Failure::from)
    }
}

impl Field for Failure {
    fn write(&self, to: &mut Writer) {
        to.fields(&[
            ("message", &self.message),
            ("causes", &self.causes),
            ("advice", &self.hint.as_ref().map(Hint::to_string)),
            ("exit_code", &u32::from(self.exit_code)),
            ("pkcs11_error", &self.pkcs11_error.map(|code| code.name().to_owned())),
            ("output", self.output.as_deref().map_or(&() as &dyn Field, |output| output)),
            ("replaces_message", &self.replaces_message),
        ]);
    }

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let mut fields = Fields::read(from)?;
        // Whatever a host sends, a failure stays a failure.
        let exit_code = Some(fields.take::<u32>("exit_code")?).filter(|code| (1..=3).contains(code));
        let error: Option<String> = fields.take("pkcs11_error")?;
        let output = fields.take::<Option<Output>>("output")?.map(Box::new);
        Ok(Failure {
            message: fields.take("message")?,
            causes: fields.take("causes")?,
            hint: fields.take::<Option<String>>("advice")?.as_deref().map(Hint::parse),
            exit_code: exit_code.unwrap_or(1) as u8,
            pkcs11_error: error.as_deref().and_then(Code::named),
            errors: Vec::new(),
            replaces_message: fields.take::<bool>("replaces_message")? && output.is_some(),
            output,
            is_unsupported: false,
            is_from_host: true,
        })
    }
}
