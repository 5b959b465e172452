//! Runs the jobs of a batch in one session, and decides whom an error concerns: the input, the host or the whole batch.

use super::hosts::{HostFailure, fail_in_session};
use super::queue::NumberedJob;
use crate::batch::job::{Job, JobData};
use crate::batch::{Batch, Method};
use crate::crypto::input::InputSource;
use crate::crypto::task::{self, OperationError, append_to_buffer};
use std::time::{Duration, Instant};
use strongroom_base::error::{Cause, Code, Error};
use strongroom_client::admin::{OperationInput, PipelinedOperation, Session};
use strongroom_model::Purpose;
use strongroom_model::token::Handle;

/// The number of jobs in a worker's first chunk, and in its largest.
const MIN_CHUNK_LENGTH: usize = 8;
const MAX_CHUNK_LENGTH: usize = 2048;

/// Chunks grow until they take this long, so that results appear steadily and hosts of different speed share the work.
const CHUNK_DURATION: Duration = Duration::from_millis(50);
/// The pipeline runs empty for one round trip after each chunk. So on a slow link, chunks grow until they take this many
/// times as long as the quickest one.
const CHUNK_ROUND_TRIPS: u32 = 8;

enum ErrorScope {
    /// The input is reported as failed, and the batch continues.
    Input,
    /// Another host gets the input.
    Host,
    /// The key or the login may no longer be used. No other host is asked, because it may not know that yet.
    Batch,
}

fn scope_of(code: Code) -> ErrorScope {
    match code {
        Code::DataInvalid | Code::DataLenRange | Code::SignatureInvalid | Code::SignatureLenRange => {
            ErrorScope::Input
        }
        Code::DeviceError
        | Code::DeviceMemory
        | Code::DeviceRemoved
        | Code::GeneralError
        | Code::HostMemory
        | Code::Pending
        | Code::TokenNotPresent
        | Code::TokenNotRecognized
        | Code::TokenWriteProtected => ErrorScope::Host,
        _ => ErrorScope::Batch,
    }
}

pub struct Worker<'a> {
    batch: &'a Batch,
    pub session: &'a Session,
    key: Handle,
    chunk_length: usize,
    quickest_chunk: Duration,
}

impl<'a> Worker<'a> {
    pub fn new(batch: &'a Batch, session: &'a Session, key: Handle) -> Worker<'a> {
        Worker { batch, session, key, chunk_length: MIN_CHUNK_LENGTH, quickest_chunk: Duration::MAX }
    }

    fn operation(&self, job: &Job) -> PipelinedOperation {
        let Method { usage, params, .. } = self.batch.method_for(job.is_listed_digest);
        PipelinedOperation {
            purpose: self.batch.purpose,
            mechanism: usage.mechanism,
            params: params.clone(),
            key: self.key,
        }
    }

    /// Waits for a chunk of jobs and runs it. Returns `false` when the batch is over, and an error if the host failed.
    pub(super) fn run_chunk(&mut self) -> Result<bool, HostFailure> {
        let Some(mut jobs) = self.batch.queue.take(self.chunk_length) else { return Ok(false) };
        let started = Instant::now();
        let runs = jobs.chunk_by_mut(|(_, one), (_, other)| one.is_listed_digest == other.is_listed_digest);
        let outputs: Vec<_> = runs.flat_map(|run| self.run_jobs(run)).collect();
        let mut is_only_closed = self.session.connection().is_some();
        self.adapt_chunk_length(jobs.len(), started.elapsed());
        let (mut finished, mut unfinished, mut host_error, mut refusal) =
            (Vec::new(), Vec::new(), None, None);
        for ((position, job), output) in jobs.into_iter().zip(outputs) {
            match output {
                Ok(signature) => finished.push((position, Ok(signature))),
                Err(OperationError::Failed(failure)) => finished.push((position, Err(failure))),
                Err(OperationError::Refused(error)) => {
                    match scope_of(error.code()) {
                        ErrorScope::Input => {
                            finished.push((position, Err(error.into())));
                            continue;
                        }
                        ErrorScope::Host => host_error = host_error.or(Some(error)),
                        ErrorScope::Batch => {
                            is_only_closed &= error.is(Cause::KeyClosed);
                            refusal = refusal.or(Some(error));
                        }
                    }
                    unfinished.push((position, job));
                }
            }
        }
        let mut stop_cause = refusal.map(|error| task::build_start_error(self.session, self.key, error));
        if let Some(refusal) = stop_cause.take_if(|_| is_only_closed) {
            // The key may be open at another host.
            self.batch.queue.record_closed_key(refusal);
            host_error = Some(Error::KeyFunctionNotPermitted.with_cause(Cause::KeyClosed));
        }
        self.batch.queue.give_back(finished, unfinished, stop_cause);
        host_error.map_or(Ok(true), |error| Err(fail_in_session(self.session, error)))
    }

    fn adapt_chunk_length(&mut self, length: usize, elapsed: Duration) {
        self.quickest_chunk = self.quickest_chunk.min(elapsed);
        if length == self.chunk_length
            && elapsed < CHUNK_DURATION.max(self.quickest_chunk * CHUNK_ROUND_TRIPS)
        {
            self.chunk_length = (4 * length).min(MAX_CHUNK_LENGTH);
        }
    }

    /// Returns one output for each job. There is at least one, and all have the same operation.
    fn run_jobs(&self, jobs: &mut [NumberedJob]) -> Vec<Result<Vec<u8>, OperationError>> {
        let inputs = jobs.iter().map(|(_, Job { data, signature, .. })| match data {
            JobData::Bytes(data) if self.batch.confirmation.is_none() => {
                Some(OperationInput { data, signature })
            }
            _ => None,
        });
        if let Some(inputs) = inputs.collect::<Option<Vec<_>>>() {
            return self
                .session
                .run_each(&self.operation(&jobs[0].1), &inputs)
                .into_iter()
                .map(|output| Ok(output?))
                .collect();
        }
        // Do not continue after a refusal, which may be that of the password.
        let mut refusal = None;
        let outputs = jobs.iter_mut().map(|(_, job)| {
            let output = refusal
                .clone()
                .map_or_else(|| self.run_step_by_step(job), |error| Err(OperationError::Refused(error)));
            if let Err(OperationError::Refused(error)) = &output
                && !matches!(scope_of(error.code()), ErrorScope::Input)
            {
                refusal = Some(error.clone());
            }
            output
        });
        outputs.collect()
    }

    /// Runs a job that cannot be pipelined, because it is long or the key needs the password for it.
    fn run_step_by_step(&self, job: &mut Job) -> Result<Vec<u8>, OperationError> {
        let (session, PipelinedOperation { purpose, mechanism, params, key }) =
            (self.session, self.operation(job));
        let source = match &mut job.data {
            JobData::Bytes(data) => &mut InputSource::from(data.clone()),
            JobData::Stream(source) => source,
        };
        session.start(purpose, mechanism, params, Some(key))?;
        if let Some(password) = &self.batch.confirmation {
            session.confirm(password.clone())?;
        }
        let mut output = Vec::new();
        let result = match purpose {
            Purpose::Verify => task::run_verification(session, source, &job.signature),
            _ => task::run(session, purpose, source, &mut append_to_buffer(&mut output)),
        };
        // Some mechanisms collect the whole message, so a lack of memory concerns only this input.
        if let Err(OperationError::Refused(error)) = &result
            && *error == Error::HostMemory
        {
            return Err(OperationError::Failed(error.clone().into()));
        }
        if let Err(OperationError::Failed(_)) = result {
            // The file could not be read to its end. End the operation without signing a part of it: a single-part call
            // fails after an update, and a verification is harmless.
            let _ = match purpose {
                Purpose::Verify => session.verify_end(Vec::new()),
                _ => session
                    .update(purpose, Vec::new())
                    .and_then(|_| session.one_shot(purpose, Vec::new()))
                    .map(drop),
            };
        }
        result.map(|()| output)
    }
}
