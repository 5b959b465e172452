//! A session for administration calls, on either a local or a remote token.

use super::{ConnectError, Connection, KeyOverview, OperationInput, PipelinedOperation, Placement};
use crate::cluster::HostSelector;
use std::ops::Deref;
use std::sync::Arc;
use strongroom_base::error::Result;
use strongroom_crypto::guarded::heap;
use strongroom_model::Id;
use strongroom_model::config::RemoteSlot;
use strongroom_model::object::{AttributeType, Template};
use strongroom_model::token::{AttributeResults, Handle, ObjectPage, UserListing};
use strongroom_protocol::admin::attributes::read_display_name;
use strongroom_protocol::admin::calls::{CallRequest, Calls, TypedCalls};

/// A read-write session on a slot.
pub enum Session {
    Local(Box<TypedCalls>),
    Remote(Box<TypedCalls<Connection>>),
}

impl Deref for Session {
    type Target = TypedCalls;

    fn deref(&self) -> &TypedCalls {
        match self {
            Session::Local(token) => token,
            Session::Remote(connection) => &**connection,
        }
    }
}

impl Session {
    /// Opens a session on a token in this process.
    pub fn new(token: impl Calls + Send + 'static) -> Session {
        Session::Local(Box::new(TypedCalls(token)))
    }

    fn over(connection: Connection) -> Session {
        Session::Remote(Box::new(TypedCalls(connection)))
    }

    /// Opens a session on a remote slot.
    pub fn connect(slot: &RemoteSlot) -> std::result::Result<Session, ConnectError> {
        Connection::open(slot, heap::check_allocation).map(Session::over)
    }

    /// Opens a session at one of the hosts that `selector` knows.
    pub fn connect_with(
        selector: &Arc<HostSelector>,
        placement: Placement,
    ) -> std::result::Result<Session, ConnectError> {
        Connection::open_with(Arc::clone(selector), placement, heap::check_allocation).map(Session::over)
    }

    /// The PKCS#11 session handle. Fails unless the token is in this process.
    pub fn handle(&self) -> Result<u64> {
        self.0.handle()
    }

    /// The maximum length in bytes of one part of an operation's data.
    pub fn max_part_length(&self) -> usize {
        /// Limits the CLI's memory use when it processes large files.
        const MAX_PART_LENGTH: usize = 4 << 20;
        // A call's output may be longer than its input, and must still fit into a response.
        self.connection()
            .map_or(usize::MAX, |connection| connection.max_request_length() / 2)
            .min(MAX_PART_LENGTH)
    }

    /// Whether the connection was lost, and the session with it.
    pub fn is_closed(&self) -> bool {
        self.connection().is_some_and(Connection::is_closed)
    }

    /// The connection, unless the token is in this process.
    pub fn connection(&self) -> Option<&Connection> {
        match self {
            Session::Local(_) => None,
            Session::Remote(connection) => Some(&connection.0),
        }
    }

    /// Like [`Calls::logged_in`], but needs no round trip before the first login.
    pub fn current_user(&self) -> Result<Option<UserListing>> {
        match self.connection() {
            Some(connection) if !connection.has_login() => Ok(None),
            _ => self.logged_in(),
        }
    }

    /// Runs several searches in one round trip, and returns the handles that each of them found.
    pub fn find_each(&self, templates: impl IntoIterator<Item = Template>) -> Result<Vec<Vec<Handle>>> {
        match self.connection() {
            Some(connection) => connection.pipeline_searches(templates.into_iter().collect()),
            None => templates.into_iter().map(|template| self.find(template)).collect(),
        }
    }

    /// Like [`Session::find_each`]. In the same round trip, also reads attributes of up to `limit` token objects that
    /// match `listed`.
    pub fn find_each_and_list(
        &self,
        templates: Vec<Template>,
        listed: Template,
        kinds: Vec<AttributeType>,
        limit: usize,
    ) -> Result<(Vec<Vec<Handle>>, ObjectPage)> {
        match self.connection() {
            Some(connection) => connection
                .pipeline_searches_and_page(templates, CallRequest::page(listed, kinds, Id::NONE, limit)),
            None => Ok((self.find_each(templates)?, self.page(listed, kinds, Id::NONE, limit)?)),
        }
    }

    /// Reads some attributes of a key and then its versions, in one round trip. In this order, a change that expects the
    /// attributes fails if a rotation has outdated the versions.
    pub fn overview(&self, key: Handle, kinds: Vec<AttributeType>) -> Result<KeyOverview> {
        match self.connection() {
            Some(connection) => connection.pipeline_overview(key, kinds),
            None => Ok(KeyOverview {
                attributes: self.attributes(key, kinds)?,
                affected: self.affected_versions(key),
                versions: self.versions(key)?,
            }),
        }
    }

    /// Signs or verifies each input, without a round trip for each, and returns one result per input. The output of a
    /// verification is empty. The operation is started for each input, so the token checks the key every time.
    pub fn run_each(
        &self,
        operation: &PipelinedOperation,
        inputs: &[OperationInput<'_>],
    ) -> Vec<Result<Vec<u8>>> {
        match self.connection() {
            Some(connection) => connection.pipeline_operations(operation, inputs),
            None => inputs.iter().map(|input| operation.run(&self.0, *input)).collect(),
        }
    }

    /// Returns a key's name for display, which is normally its label. Keys created by Java have no label. For those,
    /// tries the label of a certificate with the same `CKA_ID`, then the `CKA_ID` as text, and finally returns an empty
    /// string.
    pub fn display_name(&self, key: Handle) -> Result<String> {
        read_display_name(&self.0, key)
    }

    /// Reads attributes of up to `limit` matching token objects, in no particular order. Also returns an upper bound on
    /// the number of further matches.
    pub fn list(
        &self,
        template: impl Into<Template>,
        kinds: impl Into<Vec<AttributeType>>,
        limit: usize,
    ) -> Result<(Vec<AttributeResults>, usize)> {
        let (template, kinds) = (template.into(), kinds.into());
        let (mut rows, mut left, mut after) = (Vec::new(), limit, Id::NONE);
        loop {
            let page = self.page(&*template, &*kinds, after, left)?;
            rows.extend(page.rows);
            (left, after) = (left - page.scanned.min(left), page.last);
            if page.remaining == 0 || left == 0 || page.scanned == 0 {
                return Ok((rows, page.remaining));
            }
        }
    }
}
