//! An error for an operator: what went wrong, why, and what to do next. The key file readers and the servers return it, and the
//! command prints it.

use crate::error::Error;

#[derive(Debug)]
pub struct Problem {
    /// What went wrong, as a sentence.
    pub message: String,
    /// Further reasons, each for a line.
    pub causes: Vec<String>,
    /// What to do next, as a sentence.
    pub advice: Option<String>,
    /// The exit code of a command that ends because of this.
    pub exit_code: u8,
    /// The name of the PKCS#11 error, if it is one.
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

    /// A mistake in the command line.
    pub fn usage(message: impl Into<String>) -> Problem {
        Problem { exit_code: 2, ..Problem::new(message) }
    }

    /// Adds a reason.
    pub fn because(mut self, cause: impl ToString) -> Problem {
        self.causes.push(cause.to_string());
        self
    }

    /// Sets what to do next.
    pub fn next(self, advice: impl Into<String>) -> Problem {
        Problem { advice: Some(advice.into()), ..self }
    }

    /// Prefixes the message with the name of the file that it is about.
    pub fn about(mut self, file: &str) -> Problem {
        if !self.message.starts_with(file) {
            self.message = format!("{file}: {}", self.message);
        }
        self
    }

    /// Formats the problem as one line, with `more_causes` after its own.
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

/// Explains a PKCS#11 error with the cause and the remedy from its table.
impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        let problem = Problem::new(format!("{} ({})", error.cause(), error.name())).next(error.remedy());
        Problem { pkcs11_error: Some(error.name()), ..problem }
    }
}
