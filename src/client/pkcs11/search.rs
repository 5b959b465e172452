//! Object searches. C_FindObjectsInit fetches all results, so a search survives a restart of the service or a failover.

use crate::pkcs11::connection::{Missed, host_of};
use crate::pkcs11::function::Function;
use crate::pkcs11::hosts::To;
use crate::pkcs11::recovery::{Attempt, SCRATCH, request};
use crate::pkcs11::response::Response;
use crate::pkcs11::slot::{Call, Deliver, Slot};
use crate::pkcs11::tries::Tries;
use crate::protocol::{Given, Request};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;

/// The fictitious address at which C_FindObjects returns the number of results.
const COUNT: u64 = 8;

/// How many results come in the first round trip. Each further one fetches 16 times as many, up to `MAX_BATCH`.
const FIRST_BATCH: usize = 256;
const MAX_BATCH: usize = 1 << 16;
const MAX_RESULTS: usize = 1 << 28;

fn fetch(session: u64, batch: usize) -> Request<'static> {
    let mut find = request(Function::C_FindObjects, vec![session, SCRATCH, batch as u64, COUNT], 8 * batch);
    find.memory.push(Given { address: COUNT, length: 8, content: None });
    find
}

impl Slot {
    /// C_FindObjectsInit.
    pub(crate) fn search(&self, call: &mut Call<'_>, deliver: Deliver<'_>) -> Result<CK_RV> {
        let number = call.session.ok_or(Error::SessionHandleInvalid)?;
        if locked(&self.state).session(number)?.found.is_some() {
            return Err(call.argument_error.unwrap_or(Error::OperationActive));
        }
        call.follow_up = Some(fetch(0, FIRST_BATCH));
        let mut tries = Tries::new(&self.hosts);
        let mut found = loop {
            let code = self.call(call, deliver)?;
            if code != CKR_OK {
                return Ok(code);
            }
            match self.fetch_all(call, number) {
                Ok(found) => break found,
                Err(Missed::Refused(error)) => return Err(error),
                Err(_) if tries.wait() => {}
                Err(_) => return Err(Error::DeviceRemoved),
            }
        };
        found.reverse();
        locked(&self.state).session(number)?.found = Some(found);
        Ok(CKR_OK)
    }

    /// Fetches all results of the search that this call has started.
    fn fetch_all(&self, call: &Call<'_>, number: u64) -> Attempt<Vec<u64>> {
        let remote = {
            let mut state = locked(&self.state);
            let remote = state.session(number)?.remote(host_of(call.application));
            let remote =
                remote.filter(|remote| remote.application == call.application).ok_or(Missed::Ended)?;
            // End the server-side search with the session's next request, which saves a round trip.
            remote.stale |= CKF_FIND_OBJECTS;
            *remote
        };
        let (mut found, mut batch) = (Vec::new(), FIRST_BATCH);
        let mut count = self.append(&Response::parse(&call.follow_up_response)?, &mut found)?;
        while count >= batch {
            batch = MAX_BATCH.min(16 * batch);
            let mut appended = Ok(0);
            self.ask_all(To::Application(remote.application), &[fetch(remote.handle, batch)], |response| {
                appended = self.append(response, &mut found);
            })?;
            count = appended?;
        }
        Ok(found)
    }

    /// Appends the handles in a response of C_FindObjects. Returns how many there are.
    fn append(&self, response: &Response<'_>, found: &mut Vec<u64>) -> Result<usize> {
        if response.code != CKR_OK {
            return Err(Error::of(response.code));
        }
        let list = || response.output().filter(|(address, _)| *address >= SCRATCH);
        let count = list().map(|(_, bytes)| bytes.len() / 8).sum();
        if found.len() + count > MAX_RESULTS {
            return Err(Error::DeviceRemoved.because("the service returned an impossible number of search results"));
        }
        if count > FIRST_BATCH {
            (self.room_for)(8 * (found.len() + count))?;
        }
        found.try_reserve(count).map_err(|_| Error::HostMemory)?;
        found.extend(
            list().flat_map(|(_, bytes)| bytes.as_chunks().0).map(|handle| u64::from_le_bytes(*handle)),
        );
        Ok(count)
    }

    /// How many objects C_FindObjects would return.
    pub fn found_count(&self, number: u64, most: usize) -> Result<usize> {
        let mut state = locked(&self.state);
        let found = state.session(number)?.found.as_ref();
        found.map(|found| found.len().min(most)).ok_or(Error::OperationNotInitialized)
    }

    /// C_FindObjects.
    pub fn found(&self, number: u64, most: usize) -> Result<Vec<u64>> {
        let mut state = locked(&self.state);
        let found = state.session(number)?.found.as_mut().ok_or(Error::OperationNotInitialized)?;
        let rest = found.len().saturating_sub(most);
        Ok(found.drain(rest..).rev().collect())
    }

    /// C_FindObjectsFinal.
    pub fn end_search(&self, number: u64) -> Result<()> {
        locked(&self.state).session(number)?.found.take().map(drop).ok_or(Error::OperationNotInitialized)
    }
}
