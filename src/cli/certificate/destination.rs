//! Where a certificate or a request is written, and in which encoding.

use crate::context::Context;
use crate::key::write_public_data;
use crate::output::{CommandResult, Failure, Output, failure};
use crate::protected_files::{open_output, reject_protected_output_path};
use serde_json::{Value as Json, json};
use std::io::Write;
use std::path::{Path, PathBuf};
use strongroom_base::path::is_standard_stream;
use strongroom_files::output::{FileSensitivity, build_write_error, is_standard_output};
use strongroom_keyfile::pem;
use strongroom_operations::certificate::unsigned::{PEM_LABEL, UnsignedCertificate};

/// The output options for a certificate or a request.
#[derive(clap::Args)]
pub(crate) struct DocumentOutput {
    /// The file to write [default: standard output].
    #[arg(long = "out", alias = "path", value_name = "FILE")]
    path: Option<PathBuf>,
    /// Overwrite the --out file if it exists. The file keeps its owner and permissions.
    #[arg(long, requires = "path")]
    force: bool,
}

impl DocumentOutput {
    fn file(&self) -> Option<&Path> {
        self.path.as_deref().filter(|path| !is_standard_stream(path))
    }

    pub(crate) fn is_standard_output(&self) -> bool {
        self.path.as_deref().is_none_or(is_standard_output)
    }

    /// Fails if the output file exists and `--force` is not set. Call this before signing, so that a certificate is not
    /// issued and then lost.
    pub(crate) fn check_can_write(&self, context: &mut Context) -> Result<(), Failure> {
        self.file().iter().try_for_each(|path| {
            reject_protected_output_path(context, path, FileSensitivity::Public, false)
        })?;
        match self.file() {
            Some(path) if !self.force && path.is_file() => {
                Err(failure!("{} already exists, and was not overwritten.", path.display())
                    .hint("add --force to replace the file, or specify another file with --out."))
            }
            _ => Ok(()),
        }
    }

    /// Writes a certificate that `key` is to sign later.
    pub(super) fn write_unsigned(
        &self,
        context: &mut Context,
        key: &str,
        certificate: &UnsignedCertificate,
    ) -> CommandResult {
        let text = pem::encode(PEM_LABEL, certificate.der.clone());
        let output =
            self.write(context, "unsigned certificate", &text, json!({ "key": key, "pem": text }))?;
        let next = "Next: each approver reads it and its digest with `strongroom certificate show FILE`. Then \
            `strongroom certificate sign KEY FILE --from-unsigned` signs it.";
        Ok(output.with("digest", certificate.digest().into()).append_line(next))
    }

    /// Writes the PEM `text` to the `--out` file, or else to standard output. `what` names the document in messages.
    /// `data` is printed instead of the PEM if `--json` is used without `--out`.
    pub(crate) fn write(&self, context: &mut Context, what: &str, text: &str, data: Json) -> CommandResult {
        self.check_can_write(context)?;
        let Some(path) = self.file().filter(|_| self.force) else {
            return write_public_data(what, self.path.as_deref(), text.into(), data);
        };
        let mut draft = open_output(context, path, FileSensitivity::Public, false)?;
        draft
            .write_all(text.as_bytes())
            .and_then(|()| draft.commit())
            .map_err(|error| build_write_error(path, &error))?;
        let path = path.display().to_string();
        Ok(Output::message(
            format!("The {what} was written to {path}."),
            json!({ "file": path, "bytes": text.len() }),
        ))
    }
}
