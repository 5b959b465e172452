//! Validates a service's response, and copies it into the caller's memory.
//!
//! The service may be compromised, so a response may write only to the outputs that the function declared, and no
//! length may claim more than was written.

use super::memory_recording::{OutputList, RecordedRegion, RegionRole};
use cryptoki_sys::*;
use std::ptr::{with_exposed_provenance, with_exposed_provenance_mut};
use strongroom_base::error::{Error, Result};
use strongroom_protocol::function::Function;
use strongroom_protocol::response::Response;

/// Copies a response into the caller's output buffers. Returns `DataInvalid`, possibly after a partial copy, if the
/// response does not fit those buffers. Without this check, a compromised service could overwrite other memory, such as
/// a pointer in a structure, and so read and alter anything in its clients.
pub(crate) fn copy_response_to_caller(
    function: Function,
    response: &Response<'_>,
    regions: &[RecordedRegion],
) -> Result<()> {
    for (address, bytes) in response.output() {
        let end = address.checked_add(bytes.len() as u64).ok_or(Error::DataInvalid)?;
        let holds = |region: &RecordedRegion| {
            region.address <= address && end <= region.address.saturating_add(region.length as u64)
        };
        if !regions.iter().any(|region| region.is_output() && holds(region)) {
            return Err(Error::DataInvalid);
        }
        // SAFETY: the range was just checked to lie within one of the caller's output buffers.
        unsafe { std::ptr::copy(bytes.as_ptr(), with_exposed_provenance_mut(address as usize), bytes.len()) };
    }
    let is_consistent = |region: &RecordedRegion| match region.role {
        RegionRole::FullOutput => {
            response.code != CKR_OK || writes_whole_range(response, region.address, region.length as u64)
        }
        RegionRole::Count(items) => {
            !return_code_implies_outputs(function, response.code)
                || is_output_count_valid(response, region.address, items)
        }
        _ => true,
    };
    if regions.iter().all(is_consistent) { Ok(()) } else { Err(Error::DataInvalid) }
}

/// Whether the response writes every byte of the range. This relies on the service listing its writes in ascending
/// address order.
fn writes_whole_range(response: &Response<'_>, start: u64, length: u64) -> bool {
    let reached = response.output().fold(start, |reached, (address, bytes)| match address <= reached {
        true => reached.max(address + bytes.len() as u64),
        false => reached,
    });
    reached - start >= length
}

/// Returns whether the caller will read the call's outputs after this return code, so that they must be validated.
fn return_code_implies_outputs(function: Function, code: CK_RV) -> bool {
    // With these errors, C_GetAttributeValue still returns the attributes that it could read (§5.7.5).
    let partly = [CKR_ATTRIBUTE_SENSITIVE, CKR_ATTRIBUTE_TYPE_INVALID, CKR_BUFFER_TOO_SMALL];
    code == CKR_OK || function == Function::C_GetAttributeValue && partly.contains(&code)
}

/// Returns whether the item count that the response wrote at `address` fits the caller's buffer, and the response also
/// contains that many items.
fn is_output_count_valid(response: &Response<'_>, address: u64, items: OutputList) -> bool {
    // SAFETY: this is the caller's pointer to a count, which the function also accesses.
    let count = unsafe { with_exposed_provenance::<CK_ULONG>(address as usize).read_unaligned() };
    if count == CK_UNAVAILABLE_INFORMATION && response.code != CKR_OK {
        return true;
    }
    let length = (count as u64).checked_mul(items.size as u64);
    count <= items.capacity
        && length.is_some_and(|length| writes_whole_range(response, items.address, length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_protocol::native::MessageWriter;

    /// Builds a response that writes these bytes to this address.
    fn encode_response(address: u64, bytes: &[u8]) -> Vec<u8> {
        let mut response = MessageWriter::default();
        response.word(0);
        response.count(1);
        response.word(address);
        response.bytes(bytes);
        response.written().to_vec()
    }

    #[test]
    fn response_cannot_write_outside_output_buffers() {
        let (mut structure, mut result) = ([7_u8; 24], [7_u8; 8]);
        let region = |buffer: &mut [u8], role| RecordedRegion {
            address: buffer.as_mut_ptr().expose_provenance() as u64,
            length: buffer.len(),
            role,
        };
        let regions = [region(&mut structure, RegionRole::Read), region(&mut result, RegionRole::Output)];
        let (read, output) = (regions[0].address, regions[1].address);
        let take = |encoded_response: &[u8]| {
            copy_response_to_caller(Function::C_Sign, &Response::parse(encoded_response)?, &regions)
        };
        // These writes must be rejected: writes into the input structure, and writes that extend outside the output
        // buffer.
        for (address, length) in [(read, 24), (read + 8, 8), (output - 1, 1), (output, 9), (u64::MAX, 2)] {
            assert_eq!(take(&encode_response(address, &vec![1; length])), Err(Error::DataInvalid));
        }
        assert_eq!(take(&encode_response(output + 2, &[1, 1])), Ok(()));
        assert_eq!((structure, result), ([7; 24], [7, 7, 1, 1, 7, 7, 7, 7]));
    }
}
