//! The options that name the input of an operation: text, a file or standard input.

use crate::output::{Failure, usage};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use strongroom_base::warning::print_stderr;
use strongroom_files::output::is_same_file;
use strongroom_files::system::{self, END_OF_INPUT};
use strongroom_operations::crypto::input::{InputSource, build_input_read_error};

#[derive(clap::Args)]
pub(crate) struct InputOptions {
    /// The input file [default: standard input].
    #[arg(value_name = "FILE", conflicts_with_all = ["data", "data_path"])]
    pub(super) file: Option<PathBuf>,
    /// The data as text.
    #[arg(long, value_name = "TEXT")]
    data: Option<String>,
    /// A file with the data, as an option instead of FILE.
    #[arg(long, value_name = "FILE", conflicts_with = "data")]
    data_path: Option<PathBuf>,
    /// Decode the value of --data, or each digest of --digests, from base64.
    #[arg(long, requires = "data")]
    pub(super) base64: bool,
}

pub(crate) fn decode_base64_argument(text: &str) -> Result<Vec<u8>, Failure> {
    STANDARD.decode(text.trim()).map_err(|e| usage!("The input is not valid base64: {e}."))
}

pub(crate) fn read_input_file(path: &Path) -> Result<Vec<u8>, Failure> {
    std::fs::read(path).map_err(|error| build_input_read_error(&path.display().to_string(), &error))
}

impl InputOptions {
    /// Returns whether the input comes from this file.
    pub(super) fn reads(&self, file: &Path) -> bool {
        let input = self.file.as_deref().or(self.data_path.as_deref()).unwrap_or(Path::new("/dev/stdin"));
        self.data.is_none() && is_same_file(input, file)
    }

    pub(crate) fn open(&self) -> Result<InputSource, Failure> {
        match (&self.data, self.file.as_ref().or(self.data_path.as_ref())) {
            (Some(text), _) if self.base64 => decode_base64_argument(text).map(InputSource::from),
            (Some(text), _) => Ok(InputSource::from(text.clone().into_bytes())),
            (None, Some(path)) => InputSource::open_file(path),
            (None, None) => {
                if io::stdin().is_terminal() {
                    print_stderr(format!(
                        "Type the data, and end it with {END_OF_INPUT} on a line of its own.\n"
                    ));
                }
                InputSource::new("Standard input".to_owned(), system::standard_input())
            }
        }
    }
}
