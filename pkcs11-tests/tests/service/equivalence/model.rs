//! Tracks the test application's sessions, objects and operations, from the outcomes of the local slot. The generator
//! uses this model to choose calls that succeed, and `allowed.rs` uses it to decide whether a difference is permitted.
//! The model never predicts an outcome: the local slot is the oracle.

use super::step::{Outcome, Purpose, Step};
use std::collections::BTreeMap;

/// The number of bytes that each call adds to an operation's size, besides its data. The manual counts this overhead
/// towards the largest operation that survives a service restart.
const OVERHEAD_BYTES_PER_CALL: usize = 150;

#[derive(Clone, Default)]
pub struct Model {
    pub sessions: BTreeMap<String, Session>,
    pub objects: BTreeMap<String, Object>,
    /// The logged-in role: `user` or `so`.
    pub login: Option<String>,
    /// The saved operation states, oldest first.
    pub saved_states: Vec<SavedState>,
    /// The length of each output that a step has stored under a name, such as a signature or ciphertext.
    output_lengths: BTreeMap<String, usize>,
    /// In a forked child, the model of the parent process, which is waiting for the child to exit.
    pub parent: Option<Box<Model>>,
}

#[derive(Clone, Default)]
pub struct Session {
    pub is_read_only: bool,
    /// The active operations. May include operations that an error has ended.
    pub operations: BTreeMap<Purpose, Operation>,
}

#[derive(Clone, Default)]
pub struct Object {
    pub kind: String,
    /// The owning session, or `None` for a token object.
    pub session: Option<String>,
    pub is_private: bool,
    pub always_authenticate: bool,
    /// For a session object: the token key of which it is a copy, directly or through other copies.
    pub copy_of: Option<String>,
    /// Whether the object existed during a restart, failover or fork.
    pub is_disrupted: bool,
}

#[derive(Clone, Default)]
pub struct Operation {
    /// The operation's key, and any keys passed to `C_DigestKey`.
    pub keys: Vec<String>,
    pub bytes: usize,
    pub has_pin: bool,
    /// Whether one of the operation's keys was destroyed or made unusable.
    pub has_lost_key: bool,
    /// Whether the operation was restored from a saved state that is not among the 16 most recent ones. A remote slot
    /// may lose such an operation in a restart.
    pub is_from_old_state: bool,
    /// Whether the operation was active during a restart, failover or fork.
    pub is_disrupted: bool,
    /// The operation's `bytes` and `has_pin` at the time of the last restart, failover or fork.
    pub bytes_at_disruption: usize,
    pub had_pin_at_disruption: bool,
}

#[derive(Clone)]
pub struct SavedState {
    pub name: String,
    pub operations: BTreeMap<Purpose, Operation>,
}

impl Model {
    /// Returns whether a step may run in the current state. A forked child must not change token objects, because its
    /// parent may see the change up to 50 ms late, even with a local slot.
    pub fn can_run_step(&self, step: &Step) -> bool {
        let names_token_object = self.objects.get(step.get("key")).is_some_and(|key| key.session.is_none());
        let is_child = self.parent.is_some();
        match step.function() {
            "fork" => !is_child,
            "exit" => is_child,
            "search" | "C_FindObjectsInit" => true,
            "C_DestroyObject" | "C_SetAttributeValue" => !(is_child && names_token_object),
            _ => !(is_child && step.get("token") == "1"),
        }
    }

    /// Returns the saved state that a `C_SetOperationState` step refers to, and whether that state is older than the 16
    /// most recent ones.
    pub fn saved_state(&self, step: &Step) -> Option<(&SavedState, bool)> {
        let name = step.get("data").strip_prefix('@')?;
        let (age, state) =
            self.saved_states.iter().rev().enumerate().find(|(_, state)| state.name == name)?;
        Some((state, age >= 16))
    }

    pub fn apply_step(&mut self, step: &Step, outcome: &Outcome) {
        if !step.purposes().is_empty() {
            return self.apply_to_operation(step, outcome);
        }
        if !outcome.is_ok() {
            return;
        }
        let (session, key) = (step.get("session"), step.get("key"));
        match step.function() {
            "restart" | "stop" => self.record_disruption(),
            "fork" => {
                let parent = self.clone();
                self.record_disruption();
                self.parent = Some(Box::new(parent));
            }
            "exit" => *self = *self.parent.take().expect("a parent"),
            "C_OpenSession" => {
                let is_read_only = step.get("mode") == "read-only";
                self.sessions
                    .insert(step.get("as").to_owned(), Session { is_read_only, ..Session::default() });
            }
            "C_CloseSession" => self.close_sessions(|name| name == session),
            "C_CloseAllSessions" => self.close_sessions(|_| true),
            "C_Initialize" | "C_Finalize" => {
                self.close_sessions(|_| true);
                self.saved_states.clear();
            }
            "C_Login" if step.get("user") != "context" => self.log_in(step.get("user")),
            "C_Logout" => self.log_out(),
            "C_DestroyObject" => self.remove_objects(|name, _| name == key),
            "C_SetAttributeValue"
                if ["sign", "encrypt", "extractable"].iter().any(|it| step.get(it) == "0") =>
            {
                self.mark_key_lost(key);
            }
            "C_SetAttributeValue" if step.get("sensitive") == "1" => self.mark_key_lost(key),
            "C_CreateObject" | "C_GenerateKey" | "C_GenerateKeyPair" | "C_UnwrapKey" | "C_DeriveKey"
            | "C_CopyObject" => self.add_object(step),
            _ => self.apply_to_session(step),
        }
    }

    fn apply_to_session(&mut self, step: &Step) {
        let restored = self.saved_state(step).map(|(state, is_old)| (state.operations.clone(), is_old));
        let Some(session) = self.sessions.get_mut(step.get("session")) else { return };
        let operations = &mut session.operations;
        match (step.function(), restored) {
            ("C_SessionCancel", _) => {
                operations.retain(|it, _| it.flag() & step.numeric_argument("flags") as u64 == 0)
            }
            ("C_Login", _) => {
                let needs_pin =
                    |key: &String| self.objects.get(key).is_some_and(|key| key.always_authenticate);
                operations.values_mut().for_each(|it| it.has_pin |= it.keys.iter().any(needs_pin));
            }
            ("C_GetOperationState", _) if !step.has_argument("buffer") => {
                let name = step.get("as").to_owned();
                self.saved_states.push(SavedState { name, operations: operations.clone() });
            }
            ("C_SetOperationState", Some((restored, is_old))) => {
                *operations = restored;
                operations.values_mut().for_each(|operation| operation.is_from_old_state |= is_old);
            }
            _ => {}
        }
    }

    fn apply_to_operation(&mut self, step: &Step, outcome: &Outcome) {
        let length =
            outcome.0.split(' ').find_map(|word| word.strip_prefix("length=")?.parse::<usize>().ok());
        if outcome.is_ok() && !step.has_argument("buffer") {
            *self.output_lengths.entry(format!("@{}", step.get("as"))).or_default() += length.unwrap_or(0);
        }
        let parts = if step.has_argument("half") { 2 } else { 1 };
        let stored = self.output_lengths.get(step.get("data")).map(|all| all / parts);
        let Some(session) = self.sessions.get_mut(step.get("session")) else { return };
        let purposes = step.purposes();
        let was_over = outcome.code() == "CKR_OPERATION_NOT_INITIALIZED"
            && purposes.len() == 1
            && !step.function().contains("Message");
        for purpose in purposes {
            if was_over || outcome.is_ok() && step.ends_operation() {
                session.operations.remove(&purpose);
                continue;
            }
            if outcome.is_ok() && step.begins_operation() {
                session.operations.insert(purpose, Operation::default());
            }
            if let Some(operation) = session.operations.get_mut(&purpose) {
                operation.bytes += OVERHEAD_BYTES_PER_CALL + stored.unwrap_or(step.numeric_argument("data"));
                operation.keys.extend(
                    (outcome.is_ok() && step.has_argument("key")).then(|| step.get("key").to_owned()),
                );
            }
        }
    }

    fn add_object(&mut self, step: &Step) {
        let session = (step.get("token") != "1").then(|| step.get("session").to_owned());
        let mut object = Object {
            kind: step.get("kind").to_owned(),
            session,
            is_private: step.get("private") == "1",
            always_authenticate: step.has_argument("always-authenticate"),
            ..Object::default()
        };
        if let ("C_CopyObject", Some(source)) = (step.function(), self.objects.get(step.get("key"))) {
            let token_key = source.session.is_none().then(|| step.get("key").to_owned());
            object.copy_of = token_key.or(source.copy_of.clone()).filter(|_| object.session.is_some());
            object.is_private |= source.is_private;
            (object.kind, object.always_authenticate) = (source.kind.clone(), source.always_authenticate);
        }
        if step.function() == "C_GenerateKeyPair" {
            let public =
                Object { kind: "public".to_owned(), session: object.session.clone(), ..Object::default() };
            self.objects.insert(format!("{}.public", step.get("as")), public);
        }
        self.objects.insert(step.get("as").to_owned(), object);
    }

    fn close_sessions(&mut self, is_closed: impl Fn(&str) -> bool) {
        self.sessions.retain(|name, _| !is_closed(name));
        self.remove_objects(|_, object| object.session.as_deref().is_some_and(&is_closed));
        if self.sessions.is_empty() {
            self.log_out();
        }
    }

    /// An officer may use only public keys.
    fn log_in(&mut self, user: &str) {
        self.login = Some(user.to_owned());
        let unusable = self.objects.iter().filter(|(_, object)| user == "so" && object.kind != "public");
        let unusable: Vec<_> = unusable.map(|(name, _)| name.clone()).collect();
        unusable.iter().for_each(|name| self.mark_key_lost(name));
    }

    fn log_out(&mut self) {
        self.login = None;
        let private =
            self.objects.iter().filter(|(_, object)| object.is_private).map(|(name, _)| name.clone());
        private.collect::<Vec<_>>().iter().for_each(|name| self.mark_key_lost(name));
        self.remove_objects(|_, object| object.is_private && object.session.is_some());
    }

    fn remove_objects(&mut self, is_removed: impl Fn(&str, &Object) -> bool) {
        let removed: Vec<_> = self.objects.extract_if(.., |name, object| is_removed(name, object)).collect();
        removed.iter().for_each(|(name, _)| self.mark_key_lost(name));
    }

    fn mark_key_lost(&mut self, key: &str) {
        self.all_operations_mut()
            .for_each(|operation| operation.has_lost_key |= operation.keys.iter().any(|it| it == key));
    }

    fn record_disruption(&mut self) {
        for operation in self.all_operations_mut() {
            operation.is_disrupted = true;
            (operation.bytes_at_disruption, operation.had_pin_at_disruption) =
                (operation.bytes, operation.has_pin);
        }
        self.objects.values_mut().for_each(|object| object.is_disrupted = true);
        self.parent.iter_mut().for_each(|parent| parent.record_disruption());
    }

    /// Iterates over both active and saved operations.
    fn all_operations_mut(&mut self) -> impl Iterator<Item = &mut Operation> {
        let running = self.sessions.values_mut().map(|session| &mut session.operations);
        running
            .chain(self.saved_states.iter_mut().map(|state| &mut state.operations))
            .flat_map(BTreeMap::values_mut)
    }
}
