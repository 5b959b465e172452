//! Object management functions: create, copy, destroy, read, modify and find.

use super::keys::check_may_create;
use super::library::Library;
use super::state::OpenSession;
use strongroom_base::error::{Error, Result};
use strongroom_model::mechanism::import;
use strongroom_model::object::template::{ObjectBuilder, Origin};
use strongroom_model::object::{AttributeType, Object, Template, Value};
use strongroom_model::token::Handle;
use strongroom_protocol::native::MessageWriter;
use strongroom_token::audit::{Event, PendingAuditEntry};
use strongroom_token::policy::{self, attacks};
use strongroom_token::{Access, SealedObject};

/// Builds and validates the object that a template of C_CreateObject describes.
fn build_object(session: &OpenSession, access: Access<'_>, template: Template) -> Result<Object> {
    let token = &session.slot.token;
    let asker = policy::caller_role(access.login);
    let new = |template| ObjectBuilder::new(Origin::Created, None, None, template, asker);
    let validate = |template| {
        attacks::check_new_object(
            token.relaxed_rules(),
            check_may_create(token, access, new(template))?.attributes(),
        )
    };
    let builder = new(session.apply_slot_defaults(Origin::Created, None, None, template, validate))?;
    let material = import::validate_import(builder.attributes())?;
    builder.complete(material)
}

impl Library {
    pub fn create_object(&self, session: u64, template: Template) -> Result<Handle> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        let object = build_object(&session, session.access(&login), template)?;
        session.insert_one(&login, object, &|| PendingAuditEntry::of(Event::Create))
    }

    /// Atomically creates several related objects, such as a key pair and its certificates.
    pub(crate) fn create_objects(&self, session: u64, templates: Vec<Template>) -> Result<Vec<Handle>> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        let access = session.access(&login);
        let created = templates.into_iter().map(|template| build_object(&session, access, template));
        session.insert(&login, created.collect::<Result<_>>()?, &|| PendingAuditEntry::of(Event::Create))
    }

    pub fn copy_object(&self, session: u64, object: Handle, template: Template) -> Result<Handle> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        let (copy, note) = session.slot.token.copy(session.access(&login), object, template)?;
        session.insert_one(&login, copy, &|| note.clone())
    }

    pub fn destroy_object(&self, session: u64, object: Handle) -> Result<()> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        session.slot.token.destroy(session.access(&login), object)
    }

    /// The length of the object's encoded form, in bytes.
    pub fn object_size(&self, session: u64, object: Handle) -> Result<usize> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        Ok(session.slot.token.object(session.access(&login), object)?.object().encoded_length())
    }

    /// Reads attributes, returning one result for each type in `kinds`, in order.
    pub fn attributes(
        &self,
        session: u64,
        object: Handle,
        kinds: &[AttributeType],
    ) -> Result<Vec<Result<Value>>> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        session.slot.token.attributes(session.access(&login), object, kinds)
    }

    /// Returns the encoded attributes that a remote client may prefetch, for as many of these objects as one prefetch
    /// holds.
    pub fn prefetch(&self, session: u64, objects: &[Handle]) -> Result<Vec<(Handle, MessageWriter)>> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        Ok(session.slot.token.prefetch(session.access(&login), objects))
    }

    /// Like [`Library::prefetch`], for the next result of the session's search.
    pub fn prefetch_next_result(&self, session: u64) -> Result<Vec<(Handle, MessageWriter)>> {
        let next =
            self.lock_session_state(session)?.search.as_ref().and_then(|search| search.last().copied());
        self.prefetch(session, next.as_slice())
    }

    pub fn set_attributes(&self, session: u64, object: Handle, template: Template) -> Result<()> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        session.slot.token.modify(session.access(&login), object, template)
    }

    /// Encrypts a session object so that a client of the service can restore it after reconnecting. `scope` identifies
    /// that client. See [`strongroom_token::Token::seal_object`].
    pub fn seal_object(&self, session: u64, scope: &[u8], object: Handle) -> Result<Option<SealedObject>> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        session.slot.token.seal_object(session.access(&login), scope, object)
    }

    pub fn private_session_objects(&self, session: u64) -> Result<Vec<Handle>> {
        Ok(self.session(session)?.slot.token.private_session_objects())
    }

    /// Recreates a session object in this session from the encrypted form that [`Library::seal_object`] returned.
    pub fn restore_object(&self, session: u64, scope: &[u8], object: Handle, sealed: &[u8]) -> Result<()> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        session.store_new_objects(&login, [], |access, []| {
            session.slot.token.restore_object(access, scope, object, sealed)
        })
    }

    pub fn find_init(&self, session: u64, template: Template) -> Result<()> {
        let session = self.session(session)?;
        if session.state()?.search.is_some() {
            return Err(Error::OperationActive);
        }
        let search = || {
            let login = session.slot.login.read().clone();
            session.slot.token.find(session.access(&login), &template)
        };
        let mut found = session.slot.token.search_with_catch_up(&template, search, Vec::is_empty)?;
        found.reverse();
        session.state()?.search = Some(found);
        Ok(())
    }

    /// C_FindObjects: returns up to `limit` more handles.
    pub fn find(&self, session: u64, limit: usize) -> Result<Vec<Handle>> {
        let session = self.session(session)?;
        let mut state = session.state()?;
        let search = state.search.as_mut().ok_or(Error::OperationNotInitialized)?;
        let rest = search.len().saturating_sub(limit);
        let mut next = search.split_off(rest);
        next.reverse();
        Ok(next)
    }

    /// Returns how many object handles the next C_FindObjects call with this `limit` would return, without advancing
    /// the search.
    pub fn count_remaining_results(&self, session: u64, limit: usize) -> Result<usize> {
        let state = self.lock_session_state(session)?;
        let search = state.search.as_ref().ok_or(Error::OperationNotInitialized)?;
        Ok(search.len().min(limit))
    }

    pub fn find_final(&self, session: u64) -> Result<()> {
        let session = self.session(session)?;
        let mut state = session.state()?;
        state.search.take().map(drop).ok_or(Error::OperationNotInitialized)
    }
}
