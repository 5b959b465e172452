//! The state between a batch's reader, workers and report. It hands out each job until a worker finishes it, returns the
//! results in the order of the inputs, and makes the reader wait when too much is outstanding.

use crate::batch::job::{Job, JobData, MAX_PIPELINED_LENGTH, Subject};
use cryptoki_sys::{CKK_ML_DSA, CKK_SLH_DSA};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use strongroom_base::lock::locked;
use strongroom_client::cluster::MAX_OUTAGE_WAIT;
use strongroom_protocol::admin::report::Failure;

/// The memory for inputs that have been read but not reported, and for their results. It holds about 14,000 digests.
const MAX_OUTSTANDING_BYTES: usize = 16 << 20;

/// The signature, which is empty for a verification, or why the input failed.
pub type JobOutcome = Result<Vec<u8>, Failure>;

/// A job and the position of its input.
pub(super) type NumberedJob = (usize, Job);

pub struct Queue {
    state: Mutex<QueueState>,
    has_room: Condvar,
    has_jobs: Condvar,
    has_results: Condvar,
    /// Wakes the workers that wait to try their host again.
    has_closed: Condvar,
}

struct Entry {
    subject: Subject,
    outcome: Option<JobOutcome>,
    reserved_bytes: usize,
}

#[derive(Default)]
struct QueueState {
    /// The inputs that have not been reported. The first has the position `reported`.
    entries: VecDeque<Entry>,
    reported: usize,
    reserved_bytes: usize,
    /// The jobs that no worker has, by position.
    waiting: BTreeMap<usize, Job>,
    /// The number of jobs that workers have.
    running: usize,
    has_input_ended: bool,
    input_failure: Option<Failure>,
    /// Why no more jobs are handed out.
    stop_cause: Option<Failure>,
    /// Whether the report has ended.
    is_closed: bool,
    /// The number of hosts that have not failed permanently, and of those that have a worker.
    candidate_hosts: usize,
    working_hosts: usize,
    /// When a host failed, and why, if no job has been finished since.
    outage: Option<(Instant, Failure)>,
    /// When a host first found the key closed, and its refusal. That is reported if no other host can finish the batch.
    closed_key: Option<(Instant, Failure)>,
}

/// What the report does next.
pub enum Next {
    Results(Vec<(Subject, JobOutcome)>),
    /// The batch has ended; with a failure if that was before its last input.
    End(Option<Failure>),
}

/// Returns an upper bound on the length of a key's signatures.
fn max_signature_length(key_type: u64) -> usize {
    match key_type {
        CKK_SLH_DSA => 50 << 10,
        CKK_ML_DSA => 5 << 10,
        _ => 1 << 10,
    }
}

fn wait<'a>(condition: &Condvar, state: MutexGuard<'a, QueueState>) -> MutexGuard<'a, QueueState> {
    condition.wait(state).unwrap_or_else(PoisonError::into_inner)
}

impl Default for Queue {
    /// Creates a queue with one candidate host.
    fn default() -> Queue {
        Queue {
            state: Mutex::new(QueueState { candidate_hosts: 1, ..QueueState::default() }),
            has_room: Condvar::new(),
            has_jobs: Condvar::new(),
            has_results: Condvar::new(),
            has_closed: Condvar::new(),
        }
    }
}

impl Queue {
    /// Waits for room, and adds an input. Returns `false` if the batch has ended.
    pub fn push(&self, subject: Subject, job: Result<Job, Failure>, key_type: u64) -> bool {
        let data_length = job.as_ref().map_or(0, |job| match &job.data {
            JobData::Bytes(data) => data.len() + job.signature.len(),
            // This limits the number of open files.
            JobData::Stream(_) => MAX_PIPELINED_LENGTH,
        });
        let reserved_bytes = subject.to_text().len() + data_length + max_signature_length(key_type);
        let mut state = locked(&self.state);
        while state.reserved_bytes >= MAX_OUTSTANDING_BYTES && !state.is_closed {
            state = wait(&self.has_room, state);
        }
        let position = state.reported + state.entries.len();
        let outcome = match job {
            Ok(job) => {
                if state.waiting.is_empty() {
                    self.has_jobs.notify_all();
                }
                state.waiting.insert(position, job);
                None
            }
            Err(failure) => {
                self.has_results.notify_one();
                Some(Err(failure))
            }
        };
        state.reserved_bytes += reserved_bytes;
        state.entries.push_back(Entry { subject, outcome, reserved_bytes });
        !state.is_closed
    }

    /// Records that no more inputs follow. `failure` says why, if the list could not be read to its end.
    pub fn end_input(&self, failure: Option<Failure>) {
        let mut state = locked(&self.state);
        (state.has_input_ended, state.input_failure) = (true, failure);
        self.has_results.notify_one();
    }

    /// Waits for a job, and returns up to `limit`. A long file is handed out alone. Returns `None` when the batch is over.
    pub fn take(&self, limit: usize) -> Option<Vec<NumberedJob>> {
        let mut state = locked(&self.state);
        while state.waiting.is_empty() && !state.is_over() {
            state = wait(&self.has_jobs, state);
        }
        if state.is_over() {
            return None;
        }
        let short_jobs =
            state.waiting.values().take(limit).take_while(|job| matches!(job.data, JobData::Bytes(_)));
        let count = short_jobs.count().max(1);
        state.running += count;
        Some((0..count).filter_map(|_| state.waiting.pop_first()).collect())
    }

    /// Takes back the jobs of one [`Queue::take`]: outcomes for the finished ones, and the others for another host. With a
    /// `stop_cause`, no job is handed out again.
    pub(super) fn give_back(
        &self,
        finished: Vec<(usize, JobOutcome)>,
        unfinished: Vec<NumberedJob>,
        stop_cause: Option<Failure>,
    ) {
        let mut state = locked(&self.state);
        state.running -= finished.len() + unfinished.len();
        if !finished.is_empty() {
            state.outage = None;
        }
        for (position, outcome) in finished {
            let index = position - state.reported;
            state.entries[index].outcome = Some(outcome);
        }
        state.waiting.extend(unfinished);
        state.stop_cause = state.stop_cause.take().or(stop_cause);
        self.has_jobs.notify_all();
        self.has_results.notify_one();
    }

    /// Waits for the next results in the order of the inputs.
    pub fn next(&self) -> Next {
        let mut state = locked(&self.state);
        loop {
            let ready = state.entries.iter().take_while(|entry| entry.outcome.is_some()).count();
            if ready > 0 {
                let entries: Vec<_> = state.entries.drain(..ready).collect();
                state.reported += ready;
                state.reserved_bytes -= entries.iter().map(|entry| entry.reserved_bytes).sum::<usize>();
                self.has_room.notify_one();
                return Next::Results(
                    entries.into_iter().filter_map(|entry| Some((entry.subject, entry.outcome?))).collect(),
                );
            }
            if state.entries.is_empty() && state.has_input_ended {
                return Next::End(state.input_failure.take());
            }
            if state.running == 0 && state.stop_cause.is_some() {
                state.is_closed = true;
                return Next::End(state.stop_cause.take());
            }
            state = wait(&self.has_results, state);
        }
    }

    /// Ends the batch for the reader and the workers.
    pub fn close(&self) {
        locked(&self.state).is_closed = true;
        for condition in [&self.has_room, &self.has_jobs, &self.has_closed] {
            condition.notify_all();
        }
    }

    /// Waits for `time`, and returns whether the batch is still running.
    pub fn pause(&self, time: Duration) -> bool {
        let waited = self.has_closed.wait_timeout_while(locked(&self.state), time, |state| !state.is_over());
        !waited.unwrap_or_else(PoisonError::into_inner).0.is_over()
    }

    pub(super) fn working_hosts(&self) -> usize {
        locked(&self.state).working_hosts
    }

    pub(super) fn record_closed_key(&self, refusal: Failure) {
        locked(&self.state).closed_key.get_or_insert((Instant::now(), refusal));
    }

    pub(super) fn was_key_closed_anywhere(&self) -> bool {
        locked(&self.state).closed_key.is_some()
    }

    pub(super) fn add_candidate_hosts(&self, count: usize) {
        locked(&self.state).candidate_hosts += count;
    }

    /// Whether no host is working, and both the outage and the refusal of a closed key are at least this old.
    pub(super) fn has_waited_for_open_key(&self, time: Duration) -> bool {
        let state = locked(&self.state);
        let is_old =
            |event: &Option<(Instant, Failure)>| event.as_ref().is_some_and(|(at, _)| at.elapsed() >= time);
        state.working_hosts == 0 && is_old(&state.outage) && is_old(&state.closed_key)
    }

    /// Counts a host as working while `work` runs.
    pub(super) fn with_working_host<T>(&self, work: impl FnOnce() -> T) -> T {
        locked(&self.state).working_hosts += 1;
        let result = work();
        locked(&self.state).working_hosts -= 1;
        result
    }

    /// Records that a host cannot be used now, or never again. Stops the batch if no host is left, or if none has worked
    /// for [`MAX_OUTAGE_WAIT`].
    pub(super) fn record_host_failure(&self, failure: Failure, is_permanent: bool) {
        let mut state = locked(&self.state);
        state.candidate_hosts -= usize::from(is_permanent);
        if state.working_hosts > 0 {
            return;
        }
        // Keep the first failure of an outage, which is that of the last host that worked.
        let (since, cause) = state.outage.take().unwrap_or((Instant::now(), failure));
        if state.candidate_hosts == 0 || since.elapsed() >= MAX_OUTAGE_WAIT {
            let cause = state.closed_key.take().map_or(cause, |(_, refusal)| refusal);
            state.stop_cause.get_or_insert(cause);
            self.has_results.notify_one();
        } else {
            state.outage = Some((since, cause));
        }
    }
}

impl QueueState {
    fn is_over(&self) -> bool {
        self.is_closed || self.stop_cause.is_some()
    }
}
