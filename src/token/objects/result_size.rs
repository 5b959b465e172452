//! Keeps the attributes that one call returns within the caller's memory. A small request can name a large value many times.

use strongroom_base::error::Result;
use strongroom_crypto::guarded::heap;
use strongroom_model::object::{AttributeType, Value};

/// The memory is checked each time that a result has grown by this many bytes.
const CHECK_INTERVAL: usize = 1 << 20;
/// A service also encodes the result, into a buffer that grows by doubling.
const FURTHER_COPIES: usize = 2;

#[derive(Default)]
pub(super) struct ResultSize {
    bytes: usize,
    checked: usize,
}

impl ResultSize {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Reads one object's attributes. Fails with `HostMemory` if the whole result has become too large.
    pub(super) fn read_row(
        &mut self,
        kinds: &[AttributeType],
        read: impl Fn(AttributeType) -> Result<Value>,
    ) -> Result<Vec<Result<Value>>> {
        let mut row = Vec::with_capacity(kinds.len());
        for kind in kinds {
            let value = read(*kind);
            self.bytes += value.as_ref().map_or(size_of::<Value>(), size_in_memory);
            if self.bytes - self.checked > CHECK_INTERVAL {
                heap::check_allocation(FURTHER_COPIES * self.bytes)?;
                self.checked = self.bytes;
            }
            row.push(value);
        }
        Ok(row)
    }
}

fn size_in_memory(value: &Value) -> usize {
    let content = match value {
        Value::Template(entries) => entries.iter().map(|(_, nested)| size_in_memory(nested)).sum(),
        Value::Mechanisms(list) => size_of_val(&list[..]),
        _ => value.bytes().map_or(0, <[u8]>::len),
    };
    size_of::<Value>() + content
}
