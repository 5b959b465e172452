//! A key that a program has open: a pair of the token, by its CKA_UNIQUE_ID or its label, or one that is still to be made.

use crate::algorithm::{Algorithm, PublicKey};
use crate::padding::Work;
use crate::token::{Repeat, Token};
use crate::{Result, system};
use cryptoki_sys::*;
use std::sync::{Arc, Mutex};
use strongroom_base::error::{self, Error};
use strongroom_base::lock::locked;
use strongroom_client::admin::{Calls, Connection};
use strongroom_model::object::{Template, Value};
use strongroom_model::token::Answers;
use strongroom_model::{Purpose, mechanism};
use windows_sys::Win32::Foundation::*;
use windows_sys::Win32::Security::Cryptography::*;

pub struct Key {
    /// As the program gave it: a label or a CKA_UNIQUE_ID. Empty for an ephemeral key, which cannot be finalised.
    pub name: String,
    /// The program asked for a key of the machine. All keys are the token's, so this is only told back.
    pub is_of_machine: bool,
    pub state: Mutex<State>,
}

#[derive(Clone)]
pub enum State {
    Draft(Draft),
    Made(Arc<Pair>),
}

/// What a program has set before it finalises a key.
#[derive(Clone)]
pub struct Draft {
    /// `None` for a key without a name.
    pub token: Option<Arc<Token>>,
    pub algorithm: &'static Algorithm,
    /// The program asked for `ECDSA`, and has not chosen a curve yet.
    pub accepts_any_curve: bool,
    pub bits: u32,
    /// NCRYPT_ALLOW_SIGNING_FLAG and NCRYPT_ALLOW_DECRYPT_FLAG.
    pub usage: u32,
    /// It takes the place of a key of the same name.
    pub overwrites: bool,
}

pub struct Pair {
    token: Arc<Token>,
    /// The private key's handle. Without a PIN, the public key's.
    handle: u64,
    pub public: PublicKey,
    pub usage: u32,
    pub unique_name: String,
    asks_password: bool,
}

/// The attributes that are read of a key. The first three say what it is.
const READ: [u64; 12] = [
    CKA_LABEL,
    CKA_KEY_TYPE,
    CKA_EC_PARAMS,
    CKA_PUBLIC_EXPONENT,
    CKA_MODULUS,
    CKA_PUBLIC_KEY_INFO,
    CKA_UNIQUE_ID,
    CKA_SIGN,
    CKA_DECRYPT,
    CKA_VERIFY,
    CKA_ENCRYPT,
    CKA_ALWAYS_AUTHENTICATE,
];

/// What the token says of a key.
struct Attributes(Answers);

impl Attributes {
    fn read(session: &Connection, key: u64, count: usize) -> error::Result<Attributes> {
        session.attributes(key, READ[..count].to_vec()).map(Attributes)
    }

    fn value(&self, kind: u64) -> Option<&Value> {
        self.0.get(READ.iter().position(|read| *read == kind)?)?.as_ref().ok()
    }

    fn bytes(&self, kind: u64) -> &[u8] {
        if let Some(Value::Bytes(bytes)) = self.value(kind) { bytes } else { &[] }
    }

    fn text(&self, kind: u64) -> String {
        String::from_utf8_lossy(self.bytes(kind)).into_owned()
    }

    fn flag(&self, kind: u64) -> bool {
        matches!(self.value(kind), Some(Value::Bool(true)))
    }

    fn algorithm(&self) -> Option<&'static Algorithm> {
        let Some(Value::Ulong(key_type)) = self.value(CKA_KEY_TYPE) else { return None };
        Algorithm::of(*key_type, self.bytes(CKA_EC_PARAMS))
    }
}

/// The keys of the token, or those with this attribute value, the user's own first. Without a PIN, only public halves show.
fn find(token: &Token, session: &Connection, term: Option<(u64, &[u8])>) -> error::Result<Vec<u64>> {
    find_in_class(session, if token.has_pin() { CKO_PRIVATE_KEY } else { CKO_PUBLIC_KEY }, term)
}

fn find_in_class(session: &Connection, class: u64, term: Option<(u64, &[u8])>) -> error::Result<Vec<u64>> {
    let mut template = vec![(CKA_CLASS, Value::Ulong(class)), (CKA_TOKEN, Value::Bool(true))];
    template.extend(term.map(|(kind, value)| (kind, Value::Bytes(value.into()))));
    session.find(template)
}

/// The key with this CKA_UNIQUE_ID, else the one with this label. The id comes first, so that no label can take over a
/// certificate's link.
fn find_by_name(token: &Token, session: &Connection, name: &str) -> error::Result<Option<u64>> {
    let first = |kind, value: &[u8]| Ok(find(token, session, Some((kind, value)))?.first().copied());
    let is_uuid = name.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
    if is_uuid {
        if let Some(key) = first(CKA_UNIQUE_ID, name.as_bytes())? {
            return Ok(Some(key));
        }
        if let Some(info) = public_key_of_other_half(token, session, name)?
            && let Some(key) = first(CKA_PUBLIC_KEY_INFO, &info)?
        {
            return Ok(Some(key));
        }
    }
    first(CKA_LABEL, name.as_bytes())
}

/// The SubjectPublicKeyInfo of the pair whose other half has this CKA_UNIQUE_ID. Each half has an id of its own, and programs
/// such as .NET open a key and read its properties before they set its PIN.
fn public_key_of_other_half(token: &Token, session: &Connection, id: &str) -> error::Result<Option<Vec<u8>>> {
    if !token.has_pin() {
        // The token does not show the private key yet, but the certificate that is linked to it has its public key.
        return Ok(system::linked_public_key(id));
    }
    let halves = find_in_class(session, CKO_PUBLIC_KEY, Some((CKA_UNIQUE_ID, id.as_bytes())))?;
    let half = halves.first().map(|half| Attributes::read(session, *half, READ.len())).transpose()?;
    Ok(half.map(|half| half.bytes(CKA_PUBLIC_KEY_INFO).to_vec()))
}

/// The names of all keys that Windows can use, each once.
pub fn list(token: &Token) -> Result<Vec<(String, &'static Algorithm)>> {
    let mut all = token.run(Repeat::Freely, |session| {
        let mut all = Vec::new();
        for key in find(token, session, None)? {
            match Attributes::read(session, key, 3) {
                Ok(key) => all.extend(key.algorithm().map(|algorithm| (key.text(CKA_LABEL), algorithm))),
                Err(Error::ObjectHandleInvalid) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(all)
    })?;
    all.retain(|(name, _)| !name.is_empty());
    all.sort_by(|one, other| one.0.cmp(&other.0));
    all.dedup_by(|one, other| one.0 == other.0);
    Ok(all)
}

impl Pair {
    pub fn open(token: Arc<Token>, name: &str) -> Result<Pair> {
        let found = token.run(Repeat::Freely, |session| find_by_name(&token, session, name))?;
        Pair::read(token, found.ok_or(NTE_BAD_KEYSET)?)
    }

    fn read(token: Arc<Token>, handle: u64) -> Result<Pair> {
        let key = token.run(Repeat::Freely, |session| Attributes::read(session, handle, READ.len()))?;
        let numbers = (key.bytes(CKA_PUBLIC_EXPONENT), key.bytes(CKA_MODULUS));
        let public = key
            .algorithm()
            .and_then(|algorithm| PublicKey::new(algorithm, numbers, key.bytes(CKA_PUBLIC_KEY_INFO)));
        // Without a PIN, the public half says what the key is for.
        let (signs, decrypts) =
            if token.has_pin() { (CKA_SIGN, CKA_DECRYPT) } else { (CKA_VERIFY, CKA_ENCRYPT) };
        let may = |kind, flag| if key.flag(kind) { flag } else { 0 };
        Ok(Pair {
            token,
            handle,
            public: public.ok_or(NTE_NOT_SUPPORTED)?,
            usage: may(signs, NCRYPT_ALLOW_SIGNING_FLAG) | may(decrypts, NCRYPT_ALLOW_DECRYPT_FLAG),
            unique_name: key.text(CKA_UNIQUE_ID),
            asks_password: key.flag(CKA_ALWAYS_AUTHENTICATE),
        })
    }

    /// Signs or decrypts.
    pub fn use_private(&self, purpose: Purpose, work: &Work) -> Result<Vec<u8>> {
        needs_pin(&self.token)?;
        self.token.run(Repeat::Freely, |session| {
            start(session, purpose, work, self.handle)?;
            if self.asks_password {
                self.token.confirm(session)?;
            }
            session.one_shot(purpose, work.data.clone())
        })
    }

    pub fn encrypt(&self, work: &Work) -> Result<Vec<u8>> {
        self.use_public(Purpose::Encrypt, work, |session| {
            session.one_shot(Purpose::Encrypt, work.data.clone())
        })
    }

    pub fn verify(&self, work: &Work, signature: Vec<u8>) -> Result<()> {
        self.use_public(Purpose::Verify, work, |session| {
            session.verify_whole(work.data.clone(), signature.clone())
        })
    }

    /// A private key need not have its public half on the token, so the session gets one for the moment.
    fn use_public<T>(
        &self,
        purpose: Purpose,
        work: &Work,
        end: impl Fn(&Connection) -> error::Result<T>,
    ) -> Result<T> {
        self.token.run(Repeat::Freely, |session| {
            let made = session.create(vec![self.public.template()], Vec::new())?.unwrap_or_default();
            let key = *made.first().ok_or(Error::GeneralError)?;
            let done = start(session, purpose, work, key).and_then(|()| end(session));
            session.destroy(made).and(done)
        })
    }

    /// Destroys the key with its public half. The active version takes all others with it. A retired or pending version goes
    /// alone, so that deleting an old certificate with its key leaves the key that is in use.
    pub fn delete(&self) -> Result<()> {
        needs_pin(&self.token)?;
        delete(&self.token, self.handle)
    }
}

fn needs_pin(token: &Token) -> Result<()> {
    // The provider would have to ask, and has no window.
    if token.has_pin() { Ok(()) } else { Err(NTE_SILENT_CONTEXT) }
}

fn start(session: &Connection, purpose: Purpose, work: &Work, key: u64) -> error::Result<()> {
    session.start(purpose, mechanism::find(work.mechanism)?, work.parameters.clone(), Some(key)).map(drop)
}

fn delete(token: &Token, key: u64) -> Result<()> {
    token.run(Repeat::Freely, |session| {
        let mut all = session.meant_versions(key)?;
        for version in all.clone() {
            all.extend(session.public_halves(version)?);
        }
        session.destroy(all)
    })
}

impl State {
    pub fn token(&self) -> Option<&Token> {
        match self {
            State::Draft(draft) => draft.token.as_deref(),
            State::Made(pair) => Some(&pair.token),
        }
    }
}

impl Draft {
    /// `NTE_NOT_SUPPORTED` for a key without a name: the provider makes no ephemeral keys.
    fn token(&self) -> Result<&Arc<Token>> {
        self.token.as_ref().ok_or(NTE_NOT_SUPPORTED)
    }

    /// The keys that have the name already. `NTE_EXISTS` if there are some, and they are to stay.
    pub fn namesakes(&self, name: &str) -> Result<Vec<u64>> {
        let (token, label) = (self.token()?, (CKA_LABEL, name.as_bytes()));
        let found = token.run(Repeat::Freely, |session| find(token, session, Some(label)))?;
        if found.is_empty() || self.overwrites { Ok(found) } else { Err(NTE_EXISTS) }
    }

    /// Makes the pair on the token. A key that it overwrites goes only when the new one is there.
    pub fn finalize(&self, name: &str) -> Result<Pair> {
        let token = self.token()?;
        needs_pin(token)?;
        let namesakes = self.namesakes(name)?;
        let (mechanism_id, size) = self.algorithm.generation(self.bits);
        let may = |flag| Value::Bool(self.usage & flag != 0);
        let (signs, decrypts) = (may(NCRYPT_ALLOW_SIGNING_FLAG), may(NCRYPT_ALLOW_DECRYPT_FLAG));
        let half = |more: Template| {
            [vec![(CKA_TOKEN, Value::Bool(true)), (CKA_LABEL, Value::Bytes(name.into()))], more].concat()
        };
        let public = half(vec![size, (CKA_VERIFY, signs.clone()), (CKA_ENCRYPT, decrypts.clone())]);
        let kept =
            [(CKA_PRIVATE, true), (CKA_SENSITIVE, true), (CKA_EXTRACTABLE, false), (CKA_UNWRAP, false)];
        let kept = kept.map(|(kind, flag)| (kind, Value::Bool(flag)));
        let private = half([&kept[..], &[(CKA_SIGN, signs), (CKA_DECRYPT, decrypts)]].concat());
        let (_, made) = token.run(Repeat::Never, |session| {
            session.generate_key_pair(mechanism::find(mechanism_id)?, public.clone(), private.clone())
        })?;
        for namesake in namesakes {
            match delete(token, namesake) {
                // Another user's key stays, and is found after the user's own.
                Ok(()) | Err(NTE_PERM | NTE_BAD_KEYSET) => {}
                Err(error) => return Err(error),
            }
        }
        Pair::read(Arc::clone(token), made)
    }
}

impl Key {
    pub fn new(name: String, flags: u32, state: State) -> Key {
        Key { name, is_of_machine: flags & NCRYPT_MACHINE_KEY_FLAG != 0, state: Mutex::new(state) }
    }

    /// `NTE_BAD_KEY_STATE` before it is finalised.
    pub fn pair(&self) -> Result<Arc<Pair>> {
        match &*locked(&self.state) {
            State::Made(pair) => Ok(Arc::clone(pair)),
            State::Draft(_) => Err(NTE_BAD_KEY_STATE),
        }
    }

    pub fn finalize(&self) -> Result<()> {
        let mut state = locked(&self.state);
        let State::Draft(draft) = &*state else { return Err(NTE_BAD_KEY_STATE) };
        *state = State::Made(Arc::new(draft.finalize(&self.name)?));
        Ok(())
    }

    /// From now on, the key is used with this PIN. A wrong one shows here already, unless the key is still to be made.
    pub fn set_pin(&self, pin: Option<String>) -> Result<()> {
        match &mut *locked(&self.state) {
            State::Draft(Draft { token: None, .. }) => {}
            State::Draft(draft) => draft.token = Some(Token::configured(pin)?),
            State::Made(pair) => *pair = Arc::new(Pair::open(Token::configured(pin)?, &self.name)?),
        }
        Ok(())
    }
}
