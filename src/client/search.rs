//! Searches. All that one finds is fetched at once, so a search does not end with its service.

use crate::error::{Error, Result};
use crate::lock::locked;
use crate::protocol::{self, Given};
use crate::recovery::{PLACE, request};
use crate::slot::{Call, Slot};
use cryptoki_sys::*;

/// Where the number of found objects comes.
const COUNT: u64 = 8;

/// With how many objects a search begins. If there are more, it is made again for many more.
const FEW: u64 = 256;
const MORE: u64 = 16;
const LAST: u64 = 1 << 28;

impl Slot {
    /// C_FindObjectsInit.
    pub fn search(&self, call: &mut Call<'_>, take: &dyn Fn(&[u8]) -> Result<CK_RV>) -> Result<CK_RV> {
        let number = call.session.ok_or(Error::SessionHandleInvalid)?;
        let mut most = FEW;
        loop {
            if locked(&self.state).sessions.get(&number).is_some_and(|session| session.found.is_some()) {
                return Err(Error::OperationActive);
            }
            let mut find = request("C_FindObjects", vec![0, PLACE, most, COUNT], 8 * most as usize);
            find.memory.push(Given { address: COUNT, length: 8, content: None });
            call.also = vec![find, request("C_FindObjectsFinal", vec![0], 0)];
            let code = self.call(call, take)?;
            if code != CKR_OK {
                return Ok(code);
            }
            let (code, pieces) = protocol::answered(call.answers.first().ok_or(Error::GeneralError)?)?;
            if code != CKR_OK {
                return Ok(code);
            }
            let list = pieces.iter().filter(|(address, _)| *address >= PLACE);
            let handles = list.flat_map(|(_, bytes)| bytes.as_chunks::<8>().0);
            let mut found: Vec<u64> = handles.map(|handle| u64::from_le_bytes(*handle)).collect();
            if found.len() as u64 > most || most > LAST {
                return Err(Error::DeviceRemoved.because("the service finds more objects than there can be"));
            }
            if (found.len() as u64) < most {
                found.reverse();
                let mut state = locked(&self.state);
                state.sessions.get_mut(&number).ok_or(Error::SessionHandleInvalid)?.found = Some(found);
                return Ok(CKR_OK);
            }
            most *= MORE;
        }
    }

    /// How many objects C_FindObjects would return.
    pub fn found_count(&self, number: u64, most: usize) -> Result<usize> {
        let state = locked(&self.state);
        let session = state.sessions.get(&number).ok_or(Error::SessionHandleInvalid)?;
        session.found.as_ref().map(|found| found.len().min(most)).ok_or(Error::OperationNotInitialized)
    }

    /// C_FindObjects.
    pub fn found(&self, number: u64, most: usize) -> Result<Vec<u64>> {
        let mut state = locked(&self.state);
        let session = state.sessions.get_mut(&number).ok_or(Error::SessionHandleInvalid)?;
        let found = session.found.as_mut().ok_or(Error::OperationNotInitialized)?;
        let rest = found.len() - most.min(found.len());
        Ok(found.drain(rest..).rev().collect())
    }

    /// C_FindObjectsFinal.
    pub fn end_search(&self, number: u64) -> Result<()> {
        let mut state = locked(&self.state);
        let session = state.sessions.get_mut(&number).ok_or(Error::SessionHandleInvalid)?;
        session.found.take().map(drop).ok_or(Error::OperationNotInitialized)
    }
}
