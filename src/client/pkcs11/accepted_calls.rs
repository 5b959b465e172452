//! What the service has accepted so far: Init calls, their output lengths, and the destruction of data keys. From
//! this record, `deferral` concludes that the service would accept a similar call in any session of the slot.
//!
//! The record never authorizes anything. The service checks each deferred call when it arrives, before any key is used.
//! It is emptied whenever the program may have changed a key or its login, and when the service refuses a key.

use crate::pkcs11::objects::is_session_object;
use crate::pkcs11::slot::ClientSlotState;
use cryptoki_sys::*;
use std::collections::{BTreeMap, VecDeque};
use strongroom_model::mechanism::{self, Params};
use strongroom_model::object::Template;
use strongroom_protocol::function::Function;
use strongroom_protocol::response::OperationStatus;

/// The maximum number of keys with accepted Init calls, and of data keys whose template is remembered.
const MAX_KEYS: usize = 1024;
const MAX_INITS_PER_KEY: usize = 8;
const MAX_LENGTHS_PER_INIT: usize = 8;
const MAX_TEMPLATES: usize = 64;

/// The arguments of a `C_*Init` call that decide whether the service accepts it.
#[derive(Clone, PartialEq, Eq)]
pub struct InitArguments {
    pub function: Function,
    pub mechanism: CK_MECHANISM_TYPE,
    /// The mechanism's parameter, with a placeholder for an IV or additional data whose content the service ignores.
    pub parameter: Params,
    /// The key's handle, or 0 for a digest.
    pub key: CK_OBJECT_HANDLE,
}

/// The arguments of C_UnwrapKey or C_GenerateKey that decide what a new AES session key, a *data key*, may do. Keys with
/// equal arguments differ only in value, size, label and ID. Of those, an Init call can depend only on the size.
#[derive(Clone, PartialEq, Eq)]
pub struct DataKeyArguments {
    /// CK_INVALID_HANDLE for a generated key.
    pub unwrapping_key: CK_OBJECT_HANDLE,
    /// The template without CKA_LABEL and CKA_ID.
    pub template: Template,
}

/// Identifies the keys for which the service accepts the same Init calls. The lowest values are evicted first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum KeyGroup {
    /// A session object that an older service did not report, so the client cannot tell whether it still exists. The
    /// entry is valid for one value of the slot's `generation` counter.
    Untracked { generation: u64, handle: u64 },
    /// One session object, or else one token object: their handles are higher.
    Handle(u64),
    /// The data keys with the [`DataKeyTemplate`] of this number.
    DataKeys(u64),
}

/// The state of the keys and of the login to which the record applies. While the program has a session, it
/// never returns to an earlier value.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Epoch {
    resets: u64,
    logins: u64,
    is_logged_in: bool,
    has_lost_login: bool,
}

/// A call for an operation's whole or final output.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OutputQuery {
    /// A signature, MAC or digest. Its length does not depend on the input.
    Fixed,
    /// C_Encrypt or C_Decrypt, with this many bytes of input.
    Cipher(u64),
}

pub(crate) struct AcceptedInit {
    arguments: InitArguments,
    /// The status of the operation that the call started.
    pub status: OperationStatus,
    /// Whether the service reported `status`. An older service does not, so the operation could be waiting for a PIN.
    pub(crate) is_status_reported: bool,
    /// The service's answers to length queries.
    lengths: VecDeque<(OutputQuery, u64)>,
}

struct DataKeyTemplate {
    number: u64,
    arguments: DataKeyArguments,
    /// Whether the service has destroyed a key with this template. The unwrapping key can forbid that.
    is_destroyable: bool,
}

#[derive(Default)]
pub(crate) struct AcceptedCalls {
    epoch: Epoch,
    inits: BTreeMap<KeyGroup, VecDeque<AcceptedInit>>,
    templates: VecDeque<DataKeyTemplate>,
    /// The template numbers of data keys, by handle.
    data_keys: BTreeMap<u64, u64>,
}

/// Appends an item to a queue of at most `limit` items, and drops the oldest if necessary.
pub(super) fn push_bounded<T>(queue: &mut VecDeque<T>, limit: usize, item: T) {
    if queue.len() >= limit {
        queue.pop_front();
    }
    queue.push_back(item);
}

/// Returns whether a mechanism accepts AES keys of every size. The client does not know the size of a data key.
fn accepts_every_aes_size(mechanism: CK_MECHANISM_TYPE) -> bool {
    mechanism::find(mechanism).is_ok_and(|row| row.sizes.0 <= 16 && row.sizes.1 >= 32)
}

impl AcceptedInit {
    /// Compares all arguments but the key, for which the [`KeyGroup`] stands.
    fn matches(&self, other: &InitArguments) -> bool {
        let own = &self.arguments;
        (own.function, own.mechanism) == (other.function, other.mechanism) && own.parameter == other.parameter
    }

    pub(crate) fn length(&self, query: OutputQuery) -> Option<u64> {
        self.lengths.iter().find_map(|(known, length)| (*known == query).then_some(*length))
    }

    pub(crate) fn record_length(&mut self, query: OutputQuery, length: u64) {
        if self.length(query).is_none() {
            push_bounded(&mut self.lengths, MAX_LENGTHS_PER_INIT, (query, length));
        }
    }
}

impl AcceptedCalls {
    /// Forgets everything, including the responses that are still on their way.
    pub(crate) fn reset(&mut self) {
        let epoch = Epoch { resets: self.epoch.resets + 1, ..self.epoch };
        *self = AcceptedCalls { epoch, ..AcceptedCalls::default() };
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub(crate) fn record_data_key(&mut self, handle: u64, arguments: DataKeyArguments) {
        let known = self.templates.iter().find(|template| template.arguments == arguments);
        let number = known.map(|template| template.number).unwrap_or_else(|| {
            let number = self.templates.back().map_or(0, |last| last.number + 1);
            let template = DataKeyTemplate { number, arguments, is_destroyable: false };
            push_bounded(&mut self.templates, MAX_TEMPLATES, template);
            number
        });
        if self.data_keys.len() >= MAX_KEYS {
            self.data_keys.pop_first();
        }
        self.data_keys.insert(handle, number);
    }

    fn template_of(&mut self, handle: u64) -> Option<&mut DataKeyTemplate> {
        let number = *self.data_keys.get(&handle)?;
        self.templates.iter_mut().find(|template| template.number == number)
    }

    /// Returns whether the service has destroyed another key with the template of this data key.
    pub(crate) fn is_destroyable(&mut self, handle: u64) -> bool {
        self.template_of(handle).is_some_and(|template| template.is_destroyable)
    }

    pub(crate) fn record_destruction(&mut self, handle: u64) {
        if let Some(template) = self.template_of(handle) {
            template.is_destroyable = true;
        }
        self.data_keys.remove(&handle);
        self.inits.remove(&KeyGroup::Handle(handle));
    }
}

impl ClientSlotState {
    /// Returns the record of accepted calls, after emptying it if the login has changed.
    pub(crate) fn accepted_calls(&mut self) -> &mut AcceptedCalls {
        let (logins, is_logged_in, has_lost_login) = (self.logins, self.login.is_some(), self.has_lost_login);
        let epoch = Epoch { logins, is_logged_in, has_lost_login, ..self.accepted.epoch };
        if epoch != self.accepted.epoch {
            self.accepted = AcceptedCalls { epoch, ..AcceptedCalls::default() };
        }
        &mut self.accepted
    }

    fn key_group(&mut self, arguments: &InitArguments, generation: u64) -> KeyGroup {
        let handle = arguments.key;
        if is_session_object(handle) && !self.objects.contains(handle) {
            return KeyGroup::Untracked { generation, handle };
        }
        let template = self.accepted_calls().data_keys.get(&handle);
        let template = template.filter(|_| accepts_every_aes_size(arguments.mechanism));
        template.map_or(KeyGroup::Handle(handle), |number| KeyGroup::DataKeys(*number))
    }

    /// Returns the earlier Init call that shows that the service accepts these arguments, if there is one.
    pub(crate) fn accepted_init(&mut self, arguments: &InitArguments) -> Option<&mut AcceptedInit> {
        let group = self.key_group(arguments, self.generation);
        self.accepted_calls().inits.get_mut(&group)?.iter_mut().find(|init| init.matches(arguments))
    }

    /// Records that the service has accepted an Init call. `generation` is the slot's counter from before the call.
    pub(crate) fn record_accepted_init(
        &mut self,
        arguments: InitArguments,
        status: OperationStatus,
        is_status_reported: bool,
        generation: u64,
    ) {
        if status.awaiting_pin != 0 || self.accepted_init(&arguments).is_some() {
            return;
        }
        let group = self.key_group(&arguments, generation);
        let inits = &mut self.accepted_calls().inits;
        if inits.len() >= MAX_KEYS && !inits.contains_key(&group) {
            inits.pop_first();
        }
        let init = AcceptedInit { arguments, status, is_status_reported, lengths: VecDeque::new() };
        push_bounded(inits.entry(group).or_default(), MAX_INITS_PER_KEY, init);
    }

    /// Forgets the accepted Init calls of one key.
    pub(crate) fn forget_accepted_inits(&mut self, handle: u64) {
        let untracked = KeyGroup::Untracked { generation: self.generation, handle };
        let data_keys = self.accepted.data_keys.get(&handle).map(|number| KeyGroup::DataKeys(*number));
        for group in [untracked, KeyGroup::Handle(handle)].into_iter().chain(data_keys) {
            self.accepted.inits.remove(&group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_is_bounded_and_keeps_the_latest_calls() {
        let mut state = ClientSlotState::default();
        let init = |key: usize, mechanism: usize| InitArguments {
            function: Function::C_SignInit,
            mechanism: mechanism as u64,
            parameter: Params::None,
            key: 1 << 62 | key as u64,
        };
        for key in 0..2 * MAX_KEYS {
            for mechanism in 0..=MAX_INITS_PER_KEY {
                state.record_accepted_init(init(key, mechanism), OperationStatus::default(), true, 0);
            }
            let arguments = DataKeyArguments { unwrapping_key: key as u64, template: Template::new() };
            state.accepted_calls().record_data_key(key as u64, arguments);
        }
        let AcceptedCalls { inits, templates, data_keys, .. } = &state.accepted;
        assert_eq!(inits.values().map(VecDeque::len).sum::<usize>(), MAX_KEYS * MAX_INITS_PER_KEY);
        assert_eq!((templates.len(), data_keys.len()), (MAX_TEMPLATES, MAX_KEYS));
        assert!(state.accepted_init(&init(2 * MAX_KEYS - 1, MAX_INITS_PER_KEY)).is_some());
        assert!(state.accepted_init(&init(2 * MAX_KEYS - 1, 0)).is_none());
    }
}
