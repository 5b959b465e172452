//! `crypto sign` and `crypto verify` with many inputs: reads the lists, starts the batch, and prints its results.

mod input;
mod report;

use super::OperationOptions;
use super::streams::{EMPTIED_INPUT, empty_output_file};
use crate::context::Context;
use crate::ignored;
use crate::output::{CommandResult, Failure, usage};
use crate::protected_files::prints_into_input;
use cryptoki_sys::{CKK_EC, CKK_RSA};
#[cfg(feature = "fuzzing")]
pub(crate) use input::fuzzing;
use input::{DigestFormat, Inputs};
use report::BatchReport;
use std::path::PathBuf;
use std::sync::Arc;
use strongroom_base::notices::queue_notice;
use strongroom_model::Purpose;
use strongroom_model::mechanism::ParamShape;
use strongroom_operations::batch::hosts::{self, BatchHosts};
use strongroom_operations::batch::queue::Queue;
use strongroom_operations::batch::worker::Worker;
use strongroom_operations::batch::{Batch, Method};
use strongroom_operations::crypto::default_mechanism::{FoundKey, InputKind, MechanismChoice};
use strongroom_operations::crypto::signature::SignatureFormat;
use strongroom_operations::crypto::task::KeyUser;
use strongroom_operations::parameters::{find_mechanism, hash_in_mechanism_name};

pub(super) const VERIFY_DIGESTS_HELP: &str =
    "Verify the output of `crypto sign --digests` in this file; - is standard input. No signed file is read";
pub(super) const VERIFY_FILES_HELP: &str = "Verify the files in this list, which `crypto sign` printed for files or their digests; - is standard input";

/// The arguments that give a single input, or that must differ for each input.
const SINGLE_INPUT_ARGUMENTS: [&str; 4] = ["file", "data", "data_path", "iv"];

#[derive(clap::Args)]
pub(crate) struct ListOptions {
    /// Sign the digests in this file, one per line, as sha256sum prints them; - is standard input.
    #[arg(long, value_name = "LIST", conflicts_with_all = SINGLE_INPUT_ARGUMENTS)]
    digests: Option<PathBuf>,
    /// Sign the files that this file names, one per line; - is standard input.
    #[arg(long, value_name = "LIST", conflicts_with = "digests", conflicts_with_all = SINGLE_INPUT_ARGUMENTS)]
    files_from: Option<PathBuf>,
}

impl ListOptions {
    /// Returns the inputs of the batch, or `None` if the command line has a single input.
    pub(super) fn select(&self, work: &OperationOptions, more_files: &[PathBuf]) -> Option<Inputs> {
        let format = DigestFormat { hash: work.parameters.hash(), is_base64: work.data.base64 };
        match (&self.digests, &self.files_from) {
            (Some(list), _) => Some(Inputs::Digests(list.clone(), format)),
            (None, Some(list)) => Some(Inputs::FileList(list.clone(), format)),
            (None, None) if more_files.is_empty() => None,
            (None, None) => Some(Inputs::Files(work.data.file.iter().chain(more_files).cloned().collect())),
        }
    }
}

/// Runs a batch. `purpose` is `Sign` or `Verify`.
pub(super) fn run(
    context: &mut Context,
    work: &OperationOptions,
    purpose: Purpose,
    inputs: Inputs,
    format: Option<SignatureFormat>,
) -> CommandResult {
    if empty_output_file().is_some() && prints_into_input(context) {
        queue_notice(format!("Warning: {EMPTIED_INPUT}"));
    }
    let reader = inputs.open()?;
    hosts::limit_silence(&*context.session()?);
    let found = work.key(context, purpose);
    let hosts = describe_hosts(context)?;
    let found = found.or_else(|failure| {
        hosts.find_key_elsewhere(|session| work.key.find(session, purpose)).ok_or(failure)
    })?;
    let has_digests = matches!(inputs, Inputs::Digests(..));
    let usage = choose_mechanism(work, &found, purpose, has_digests)?.with_pss_hash(work.parameters.hash());
    format.map(|format| format.check_applies_to(usage.mechanism)).transpose()?;
    let params = work.parameters.prepare_for_batch(usage.mechanism, has_digests)?;
    let method = Method::new(usage, params);
    let listed_digest_method = (purpose == Purpose::Verify && !has_digests)
        .then(|| choose_listed_digest_method(work, &found, &method))
        .flatten();
    let FoundKey { session, key, profile } = found;
    let confirmation =
        (purpose == Purpose::Sign && profile.always_authenticate).then(|| context.password()).transpose()?;
    let report =
        BatchReport::new(context, work.out.as_deref().filter(|_| purpose == Purpose::Sign), &inputs)?;
    let batch = Arc::new(Batch {
        purpose,
        method,
        listed_digest_method,
        format,
        profile,
        confirmation,
        hosts,
        queue: Queue::default(),
    });

    // The reader is never joined: if the batch stops early, it may still be waiting for a line.
    let for_reader = Arc::clone(&batch);
    std::thread::spawn(move || reader.feed(&for_reader));
    std::thread::scope(|scope| {
        let reporting = scope.spawn(|| report.write_all(&batch));
        hosts::work_and_add_other_hosts(&batch, Worker::new(&batch, &session, key));
        reporting.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn choose_listed_digest_method(
    work: &OperationOptions,
    found: &FoundKey,
    of_files: &Method,
) -> Option<Method> {
    // If a digest is signed like a file, each could pass for the other. The receiver must then say which is meant, not
    // the list. `--hash` says that, unless it is a parameter of the mechanism.
    let takes_hash = matches!(of_files.usage.mechanism.params, ParamShape::Pss | ParamShape::HashSignContext);
    let asks_for_digests = ignored::was_given("--hash") && !takes_hash;
    // A named mechanism that hashes verifies the file itself.
    let reads_digests = if of_files.hashes_input { work.mechanism.is_none() } else { asks_for_digests };
    if !reads_digests {
        return None;
    }
    let usage = choose_mechanism(work, found, Purpose::Verify, true).ok()?;
    Some(Method::new(usage, work.parameters.prepare_for_batch(usage.mechanism, false).ok()?))
}

fn choose_mechanism(
    work: &OperationOptions,
    found: &FoundKey,
    purpose: Purpose,
    has_digests: bool,
) -> Result<MechanismChoice, Failure> {
    let Some(name) = &work.mechanism else {
        return found
            .default_mechanism(purpose, if has_digests { InputKind::Digest } else { InputKind::Message });
    };
    let mechanism = find_mechanism(name)?;
    if has_digests
        && matches!(mechanism.keys, [CKK_EC | CKK_RSA])
        && hash_in_mechanism_name(mechanism).is_some()
    {
        return Err(usage!("{} would hash each digest again.", mechanism.name).hint(
            "use --mechanism ecdsa, rsa-pkcs or rsa-pkcs-pss, and name the digests' algorithm with --hash.",
        ));
    }
    Ok(MechanismChoice::without_prehash(mechanism))
}

/// Describes the slot of a command that has tried to log in and to find its key.
fn describe_hosts(context: &mut Context) -> Result<BatchHosts, Failure> {
    let session = context.open_session();
    let Some((session, connection)) = session.as_ref().and_then(|one| Some((one, one.connection()?))) else {
        return Ok(BatchHosts::default());
    };
    let login = match session.current_user()? {
        Some(user) => {
            let of_terminal = context.terminal().filter(|login| login.name == user.name);
            // Interactive mode keeps no password.
            let Some(password) = context.password.clone().or(of_terminal.map(|login| login.password.clone()))
            else {
                return Ok(BatchHosts::default());
            };
            Some((user, password))
        }
        None => None,
    };
    Ok(BatchHosts::new(connection, login))
}
