//! The user-facing error type: what went wrong, why, and what to do next. The key file parsers and the servers return
//! it, and the CLI prints it.

use crate::error::Error;

#[derive(Debug)]
pub struct Problem {
    /// What went wrong, as a sentence.
    pub message: String,
    /// The underlying causes, each printed on a separate line.
    pub causes: Vec<String>,
    /// What to do next, as a sentence.
    pub advice: Option<String>,
    /// The exit code of the CLI if it fails with this error.
    pub exit_code: u8,
    /// The name of the underlying PKCS#11 error, if there is one.
    pub pkcs11_error: Option<&'static str>,
}

impl Problem {
    pub fn new(message: impl Into<String>) -> Problem {
        Problem {
            message: message.into(),
            causes: Vec::new(),
            advice: None,
            exit_code: 1,
            pkcs11_error: None,
        }
    }

    /// Creates an error for invalid command-line arguments (exit code 2).
    pub fn usage(message: impl Into<String>) -> Problem {
        Problem { exit_code: 2, ..Problem::new(message) }
    }

    /// Adds an underlying cause.
    pub fn because(mut self, cause: impl ToString) -> Problem {
        self.causes.push(cause.to_string());
        self
    }

    /// Sets the advice on what to do next.
    pub fn next(self, advice: impl Into<String>) -> Problem {
        Problem { advice: Some(advice.into()), ..self }
    }

    /// Prefixes the message with a file name, unless the message already starts with that name.
    pub fn about(mut self, file: &str) -> Problem {
        if !self.message.starts_with(file) {
            self.message = format!("{file}: {}", self.message);
        }
        self
    }

    /// Formats the error as one line: the message, its causes, `more_causes`, and the advice.
    pub fn to_line(&self, more_causes: &[String]) -> String {
        let mut line = self.message.clone();
        for cause in self.causes.iter().chain(more_causes) {
            line += &format!(" {}.", cause.trim_end_matches('.'));
        }
        if let Some(advice) = &self.advice {
            line += &format!(" What to do: {advice}");
        }
        line
    }
}

/// Converts a PKCS#11 error, taking the message and the advice from the error table.
impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        let problem = Problem::new(format!("{} ({})", error.cause(), error.name())).next(error.remedy());
        Problem { pkcs11_error: Some(error.name()), ..problem }
    }
}
