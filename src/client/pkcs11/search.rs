//! Object searches. C_FindObjectsInit fetches all results, so a search survives a restart of the service or a failover.

use crate::pkcs11::connection::{CallError, host_index_of_application};
use crate::pkcs11::hosts::Destination;
use crate::pkcs11::recovery::{AttemptResult, PLACEHOLDER_BUFFER_ADDRESS, build_request};
use crate::pkcs11::retry::Attempts;
use crate::pkcs11::slot::{Call, OutputCallback, Slot};
use cryptoki_sys::*;
use strongroom_base::error::{Code, Error, Result};
use strongroom_base::lock::locked;
use strongroom_protocol::function::Function;
use strongroom_protocol::native::{MemoryRegion, Request};
use strongroom_protocol::response::Response;

/// The placeholder address for the `pulObjectCount` argument in the client's own C_FindObjects requests. The wire
/// protocol identifies each output buffer by an address.
const RESULT_COUNT_ADDRESS: u64 = 8;

/// The number of search results fetched in the first round trip. Each further round trip fetches 16 times as many, up
/// to `MAX_BATCH_SIZE`.
const FIRST_BATCH_SIZE: usize = 256;
const MAX_BATCH_SIZE: usize = 1 << 16;
const MAX_SEARCH_RESULTS: usize = 1 << 28;

fn build_find_objects_request(session: u64, batch: usize) -> Request<'static> {
    let mut find = build_request(
        Function::C_FindObjects,
        vec![session, PLACEHOLDER_BUFFER_ADDRESS, batch as u64, RESULT_COUNT_ADDRESS],
        8 * batch,
    );
    find.memory.to_mut().push(MemoryRegion::output(RESULT_COUNT_ADDRESS, 8));
    find
}

impl Slot {
    /// Implements C_FindObjectsInit.
    pub(crate) fn search(&self, call: &mut Call<'_>, deliver: OutputCallback<'_>) -> Result<CK_RV> {
        let number = call.session.ok_or(Error::SessionHandleInvalid)?;
        if locked(&self.state).session(number)?.search_results.is_some() {
            return Err(Error::new(call.argument_error.unwrap_or(Code::OperationActive)));
        }
        call.follow_up = Some(build_find_objects_request(0, FIRST_BATCH_SIZE));
        let mut attempts = Attempts::default();
        let mut found = loop {
            let code = self.call(call, deliver)?;
            if code != CKR_OK {
                return Ok(code);
            }
            match self.fetch_all_results(call, number) {
                Ok(found) => break found,
                Err(CallError::Refused(error)) => return Err(error),
                Err(missed) => {
                    missed.log();
                    let delay =
                        attempts.next_delay(self.situation(host_index_of_application(call.application)));
                    std::thread::sleep(delay.ok_or(Error::DeviceRemoved)?);
                }
            }
        };
        let mut state = locked(&self.state);
        if self.config.uses_prefetch() {
            state.prefetched.record_search(&found);
        }
        found.reverse();
        state.session(number)?.search_results = Some(found);
        Ok(CKR_OK)
    }

    /// Fetches all results of the search that this call has started.
    fn fetch_all_results(&self, call: &Call<'_>, number: u64) -> AttemptResult<Vec<u64>> {
        let remote = {
            let mut state = locked(&self.state);
            let remote = state.session(number)?.remote(host_index_of_application(call.application));
            let remote = remote
                .filter(|remote| remote.application == call.application)
                .ok_or(CallError::ApplicationEnded)?;
            // Mark the server-side search for cancellation. The cancellation is sent with the session's next request,
            // which saves a round trip.
            remote.stale |= CKF_FIND_OBJECTS;
            *remote
        };
        let (mut found, mut batch) = (Vec::new(), FIRST_BATCH_SIZE);
        let mut count = self.append_handles(&Response::parse(&call.follow_up_response)?, &mut found)?;
        while count >= batch {
            batch = MAX_BATCH_SIZE.min(16 * batch);
            let mut appended = Ok(0);
            self.send_requests(
                Destination::Application(remote.application),
                &[build_find_objects_request(remote.handle, batch)],
                |response| {
                    appended = self.append_handles(response, &mut found);
                },
            )?;
            count = appended?;
        }
        Ok(found)
    }

    /// Appends the object handles from a C_FindObjects response to `found`. Returns the number of handles appended.
    fn append_handles(&self, response: &Response<'_>, found: &mut Vec<u64>) -> Result<usize> {
        if response.code != CKR_OK {
            return Err(Error::of(response.code));
        }
        let list = || response.output().filter(|(address, _)| *address >= PLACEHOLDER_BUFFER_ADDRESS);
        let count = list().map(|(_, bytes)| bytes.len() / 8).sum();
        if found.len() + count > MAX_SEARCH_RESULTS {
            return Err(
                Error::DeviceRemoved.because("the service returned an impossible number of search results")
            );
        }
        if count > FIRST_BATCH_SIZE {
            (self.check_allocation)(8 * (found.len() + count))?;
        }
        found.try_reserve(count).map_err(|_| Error::HostMemory)?;
        found.extend(
            list().flat_map(|(_, bytes)| bytes.as_chunks().0).map(|handle| u64::from_le_bytes(*handle)),
        );
        Ok(count)
    }

    /// Returns the number of handles that the next C_FindObjects call in session `number` would return, up to `limit`.
    pub fn search_result_count(&self, number: u64, limit: usize) -> Result<usize> {
        let mut state = locked(&self.state);
        let found = state.session(number)?.search_results.as_ref();
        found.map(|found| found.len().min(limit)).ok_or(Error::OperationNotInitialized)
    }

    /// Implements C_FindObjects, from the results that the client has already fetched.
    pub fn take_search_results(&self, number: u64, limit: usize) -> Result<Vec<u64>> {
        let mut state = locked(&self.state);
        let found = state.session(number)?.search_results.as_mut().ok_or(Error::OperationNotInitialized)?;
        let rest = found.len().saturating_sub(limit);
        Ok(found.drain(rest..).rev().collect())
    }

    /// Implements C_FindObjectsFinal.
    pub fn end_search(&self, number: u64) -> Result<()> {
        locked(&self.state)
            .session(number)?
            .search_results
            .take()
            .map(drop)
            .ok_or(Error::OperationNotInitialized)
    }
}
