//! The client side of docs/specification/protocol.md, written from that page. It shares no code with the library, and enforces none of
//! the library's rules.

use cryptoki_sys::*;
use pkcs11_tests::keys::Attribute;
use pkcs11_tests::native::{GREETING_LENGTH, Reader};
use pkcs11_tests::wait::WAIT_TIMEOUT;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use std::collections::BTreeMap;
use std::io::{Error, Read, Result, Write};
use std::net::TcpStream;
use std::sync::Arc;

pub type Handle = CK_OBJECT_HANDLE;
pub type IdempotencyKey = [u8; 16];
/// Identifies an application at one host. All zeros start a new one.
pub type Credential = [u8; GREETING_LENGTH - 1];

const PREFETCH_ADDRESS: u64 = u64::MAX - 63;
const TRAILER_ADDRESS: u64 = u64::MAX - 47;
const SENT_ELSEWHERE_ADDRESS: u64 = u64::MAX - 31;
const IDEMPOTENCY_KEY_ADDRESS: u64 = u64::MAX - 15;
const SEALED_OBJECT_TAG: usize = 2;
const CHANGE_NOTICE: [u8; 8] = [0xff; 8];
const CKF_STRONGROOM_LOCAL: CK_FLAGS = 0x4000_0000;

/// The distance between the addresses of a request's memory regions.
const REGION_SPACING: u64 = 1 << 20;
/// The size of every output buffer, in bytes.
const BUFFER_LENGTH: usize = 4096;

/// A request, built argument by argument. It always asks for a trailer.
#[derive(Clone, Default)]
pub struct Request {
    pub name: &'static str,
    words: Vec<u64>,
    /// The address of each region, and its content if the function reads it.
    regions: Vec<(u64, Option<Vec<u8>>)>,
    prefetch: Option<Vec<Handle>>,
    idempotency_key: Option<(u64, IdempotencyKey)>,
}

fn encode_words(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn encode_count(count: usize) -> [u8; 4] {
    (count as u32).to_le_bytes()
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&encode_count(bytes.len())[..], bytes].concat()
}

impl Request {
    /// Starts a request whose first argument is a session or a slot.
    pub fn new(name: &'static str, session: u64) -> Request {
        Request { name, words: vec![session], ..Request::default() }
    }

    fn add_region(&mut self, content: Option<Vec<u8>>) -> u64 {
        let address = (self.regions.len() as u64 + 1) * REGION_SPACING;
        self.regions.push((address, content));
        address
    }

    /// Appends a pointer to a new region.
    fn pointer(mut self, content: Option<Vec<u8>>) -> Request {
        let address = self.add_region(content);
        self.word(address)
    }

    pub fn word(mut self, word: u64) -> Request {
        self.words.push(word);
        self
    }

    /// Appends a pointer and a length.
    pub fn bytes(self, bytes: &[u8]) -> Request {
        self.pointer(Some(bytes.to_vec())).word(bytes.len() as u64)
    }

    /// Adds memory to which no argument points, as the requests that are not PKCS#11 functions take it.
    pub fn memory(mut self, bytes: &[u8]) -> Request {
        self.add_region(Some(bytes.to_vec()));
        self
    }

    /// Appends a pointer to an output of a fixed length, such as a handle.
    pub fn output(self) -> Request {
        self.pointer(None)
    }

    /// Appends pointers to an output buffer and to its length.
    pub fn buffer(self) -> Request {
        self.output().pointer(Some(encode_words(&[BUFFER_LENGTH as u64])))
    }

    pub fn mechanism(self, kind: CK_MECHANISM_TYPE) -> Request {
        self.pointer(Some(encode_words(&[kind, 0, 0])))
    }

    /// Appends a mechanism whose parameter is a CK_KEY_DERIVATION_STRING_DATA.
    pub fn mechanism_with_data(mut self, kind: CK_MECHANISM_TYPE, data: &[u8]) -> Request {
        let parameter = encode_words(&[self.add_region(Some(data.to_vec())), data.len() as u64]);
        let mechanism = [kind, self.add_region(Some(parameter)), 16];
        self.pointer(Some(encode_words(&mechanism)))
    }

    pub fn template(mut self, attributes: &[Attribute]) -> Request {
        let describe =
            |one: &Attribute| [one.kind, self.add_region(Some(one.bytes.clone())), one.bytes.len() as u64];
        let list: Vec<u64> = attributes.iter().flat_map(describe).collect();
        self.pointer(Some(encode_words(&list))).word(attributes.len() as u64)
    }

    /// Appends a template with three nested levels. The `width` entries of a level all point to the same memory.
    pub fn aliased_template(mut self, width: usize, label: &[u8]) -> Request {
        let mut content = label.to_vec();
        for kind in [CKA_LABEL, CKA_WRAP_TEMPLATE, CKA_WRAP_TEMPLATE, CKA_WRAP_TEMPLATE] {
            let length = content.len() as u64;
            content = encode_words(&[kind, self.add_region(Some(content)), length]).repeat(width);
        }
        self.pointer(Some(content)).word(width as u64)
    }

    pub fn get_attributes(session: u64, object: Handle, kinds: &[CK_ATTRIBUTE_TYPE]) -> Request {
        let mut request = Request::new("C_GetAttributeValue", session).word(object);
        let describe = |kind: &u64| [*kind, request.add_region(None), BUFFER_LENGTH as u64];
        let list: Vec<u64> = kinds.iter().flat_map(describe).collect();
        request.pointer(Some(encode_words(&list))).word(kinds.len() as u64)
    }

    pub fn with_prefetch(self, objects: &[Handle]) -> Request {
        Request { prefetch: Some(objects.to_vec()), ..self }
    }

    pub fn with_idempotency_key(self, key: IdempotencyKey) -> Request {
        Request { idempotency_key: Some((IDEMPOTENCY_KEY_ADDRESS, key)), ..self }
    }

    /// Adds the idempotency key in the form which says that another host may have executed the request.
    pub fn sent_elsewhere(self, key: IdempotencyKey) -> Request {
        Request { idempotency_key: Some((SENT_ELSEWHERE_ADDRESS, key)), ..self }
    }

    fn encode(&self) -> Vec<u8> {
        let mut regions = self.regions.clone();
        regions.extend(self.prefetch.iter().map(|objects| (PREFETCH_ADDRESS, Some(encode_words(objects)))));
        regions.push((TRAILER_ADDRESS, Some(Vec::new())));
        regions.extend(self.idempotency_key.map(|(address, key)| (address, Some(key.to_vec()))));
        let mut message = with_length(self.name.as_bytes());
        message.extend(encode_count(self.words.len()));
        message.extend(encode_words(&self.words));
        message.extend(encode_count(regions.len()));
        for (address, content) in regions {
            message.extend(address.to_le_bytes());
            message.push(content.is_some().into());
            message.extend(content.map_or(encode_count(BUFFER_LENGTH).to_vec(), |bytes| with_length(&bytes)));
        }
        with_length(&message)
    }
}

pub struct Response {
    pub code: CK_RV,
    /// What the function wrote to each output, in the order of the arguments. Unused outputs are left out.
    pub outputs: Vec<Vec<u8>>,
    /// The handle and the sealed copy of each session object in the trailer.
    pub sealed: Vec<(Handle, Vec<u8>)>,
    /// Whether a change notice preceded the response.
    pub has_changed_records: bool,
    pub message: Vec<u8>,
}

impl Response {
    fn decode(request: &Request, message: Vec<u8>, has_changed_records: bool) -> Response {
        let mut reader = Reader(&message);
        let (code, mut outputs) = (reader.read_u64(), BTreeMap::<u64, Vec<u8>>::new());
        for _ in 0..reader.read_count() {
            let (address, bytes) = (reader.read_u64(), reader.bytes());
            let start = address - address % REGION_SPACING;
            if !request.regions.iter().any(|(input, content)| *input == start && content.is_some()) {
                let output = outputs.entry(start).or_default();
                output.truncate((address - start) as usize);
                output.extend(bytes);
            }
        }
        // A host that runs out of memory sends no trailer.
        let field_count = if reader.0.is_empty() { 0 } else { reader.read_count() };
        let fields = (0..field_count).map(|_| (reader.read_count(), reader.bytes()));
        let sealed = fields.filter(|(tag, _)| *tag == SEALED_OBJECT_TAG);
        let sealed = sealed.map(|(_, field)| (Reader(&field).read_u64(), field[12..].to_vec())).collect();
        Response { code, outputs: outputs.into_values().collect(), sealed, has_changed_records, message }
    }

    pub fn is_ok(&self) -> bool {
        self.code == CKR_OK
    }

    /// Returns the first output, if the call succeeded.
    pub fn output(&self) -> Option<&[u8]> {
        self.outputs.first().filter(|_| self.is_ok()).map(Vec::as_slice)
    }

    /// Returns the last output as a handle, if the call succeeded. For a key pair, that is the private key.
    pub fn handle(&self) -> Option<Handle> {
        self.outputs.last().filter(|_| self.is_ok()).map(|bytes| Reader(bytes).read_u64())
    }
}

/// A connection to a host. It does not negotiate notices, so a stale host does not decline its requests.
pub struct Connection {
    stream: StreamOwned<ClientConnection, TcpStream>,
    pub credential: Credential,
}

impl Connection {
    pub fn open(address: &str, identity: &Arc<ClientConfig>, credential: Credential) -> Result<Connection> {
        Connection::open_at_slot(address, 0, identity, credential)
    }

    pub fn open_at_slot(
        address: &str,
        slot: CK_SLOT_ID,
        identity: &Arc<ClientConfig>,
        credential: Credential,
    ) -> Result<Connection> {
        let tcp = TcpStream::connect(address)?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(WAIT_TIMEOUT))?;
        let name = ServerName::try_from(format!("slot-{slot}")).map_err(Error::other)?;
        let tls = ClientConnection::new(Arc::clone(identity), name).map_err(Error::other)?;
        let (mut stream, mut greeting) = (StreamOwned::new(tls, tcp), [0; GREETING_LENGTH]);
        stream.write_all(&[&[0x81][..], &credential].concat())?;
        stream.read_exact(&mut greeting)?;
        let [_version, credential @ ..] = greeting;
        Ok(Connection { stream, credential })
    }

    /// Sends the requests in one write, and reads no response.
    pub fn pipeline(&mut self, requests: &[Request]) -> Result<()> {
        self.stream.write_all(&requests.iter().flat_map(Request::encode).collect::<Vec<u8>>())?;
        self.stream.flush()
    }

    /// Fails if the host closes the connection, or does not respond in time.
    pub fn call(&mut self, request: &Request) -> Result<Response> {
        self.stream.write_all(&request.encode())?;
        let message = self.receive()?;
        let is_notice = message.starts_with(&CHANGE_NOTICE);
        let message = if is_notice { self.receive()? } else { message };
        Ok(Response::decode(request, message, is_notice))
    }

    /// Like [`Connection::call`], but repeats a creation that is pending. The host then finds the object by its
    /// idempotency key and returns the handle, whether or not replication has caught up.
    pub fn create(&mut self, request: &Request) -> Result<Response> {
        let first = self.call(request)?;
        if first.code != CKR_PENDING || !first.has_changed_records || request.idempotency_key.is_none() {
            return Ok(first);
        }
        Ok(Response { has_changed_records: true, ..self.call(request)? })
    }

    fn receive(&mut self) -> Result<Vec<u8>> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        let mut message = vec![0; u32::from_le_bytes(length) as usize];
        self.stream.read_exact(&mut message)?;
        Ok(message)
    }

    /// Opens a read-write session. `is_local` sets CKF_STRONGROOM_LOCAL.
    pub fn open_session(&mut self, is_local: bool) -> Result<u64> {
        let flags = pkcs11_tests::RW | if is_local { CKF_STRONGROOM_LOCAL } else { 0 };
        let response = self.call(&Request::new("C_OpenSession", 0).word(flags).word(0).word(0).output())?;
        response.handle().ok_or_else(|| Error::other(format!("C_OpenSession returned {:#x}", response.code)))
    }

    /// Runs a whole search. Returns the response to C_FindObjectsInit, which has the prefetch, and the results.
    pub fn find(&mut self, session: u64, template: &[Attribute]) -> Result<(Response, Vec<Handle>)> {
        let started =
            self.call(&Request::new("C_FindObjectsInit", session).template(template).with_prefetch(&[]))?;
        let next = Request::new("C_FindObjects", session).output().word(BUFFER_LENGTH as u64 / 8);
        let found = self.call(&next.pointer(Some(vec![0; 8])))?;
        self.call(&Request::new("C_FindObjectsFinal", session))?;
        let handles = found.output().unwrap_or_default().as_chunks().0.iter();
        Ok((started, handles.map(|handle| u64::from_le_bytes(*handle)).collect()))
    }
}

/// Returns whether a handle belongs to a token object, and so is the same at all hosts.
pub fn is_token_handle(handle: Handle) -> bool {
    handle & (1 << 62) != 0
}
