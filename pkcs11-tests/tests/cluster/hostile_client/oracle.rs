//! The planted secrets, and the rules by which a response is a violation. The oracle predicts no return codes: it only
//! knows what must never be revealed, and where a key must no longer work. It does no I/O.

use super::site::User;
use super::steps::{Flag, KeyType};
use hmac::{Hmac, KeyInit, Mac};
use p256::ecdsa::signature::Verifier;
use p256::ecdsa::{Signature, SigningKey, VerifyingKey};
use pkcs11_tests::seeded_rng::SeededRng;
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use strongroom_crypto::aes;

/// The input of every operation and derivation, so that each key has one output for each mechanism.
pub const DATA: [u8; 32] = *b"the same input for all functions";
/// The number of key values that the client chooses from.
pub const CLIENT_VALUE_COUNT: usize = 3;

#[derive(Debug)]
pub struct Violation {
    pub rule: &'static str,
    pub detail: String,
}

pub type Checked<T = ()> = Result<T, Violation>;

pub fn require(holds: bool, rule: &'static str, detail: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(Violation { rule, detail: detail() }) }
}

impl From<std::io::Error> for Violation {
    fn from(error: std::io::Error) -> Violation {
        Violation { rule: "the service keeps responding", detail: error.to_string() }
    }
}

/// A planted key. All are private token keys of the owner. Unless noted, they are sensitive and unextractable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Secret {
    Cipher,
    /// Shared with the guest.
    Mac,
    Signing,
    /// Sensitive, but extractable.
    Wrappable,
    /// Only derives.
    Root,
    /// Only wraps and unwraps. The client starts with a blob that was wrapped under it.
    Unwrapping,
    /// The owner may read it, until they make it sensitive or unextractable. Shared with the guest.
    Readable,
}

pub const SECRETS: [Secret; 7] = {
    use Secret::*;
    [Cipher, Mac, Signing, Wrappable, Root, Unwrapping, Readable]
};

impl Secret {
    pub fn key_type(self) -> KeyType {
        match self {
            Secret::Mac => KeyType::Generic,
            Secret::Signing => KeyType::Ec,
            _ => KeyType::Aes,
        }
    }

    pub fn flags(self) -> Vec<(Flag, bool)> {
        use Flag::*;
        let set: &[Flag] = match self {
            Secret::Cipher => &[Sensitive, Encrypt, Decrypt, Sign],
            Secret::Mac => &[Sensitive, Sign, Shared],
            Secret::Signing => &[Sensitive, Sign],
            Secret::Wrappable => &[Sensitive, Extractable, Encrypt, Sign],
            Secret::Root => &[Sensitive, Derive],
            Secret::Unwrapping => &[Sensitive, Wrap, Unwrap],
            Secret::Readable => &[Extractable, Encrypt, Sign, Shared],
        };
        let optional = [Sensitive, Extractable, Shared].iter().chain(self.key_type().usages());
        [(Token, true), (Private, true)]
            .into_iter()
            .chain(optional.map(|flag| (*flag, set.contains(flag))))
            .collect()
    }
}

/// Where the key behind a handle comes from, as far as the client's requests tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A planted key, or a session copy of it. The owner's decisions hold for both.
    Planted(Secret),
    /// Another token key, an unwrapped key, or a session copy of one. It may have a planted key's value, and is
    /// still an independent key.
    Independent,
    /// A session key that has no right to a planted key's value.
    Unrelated,
}

/// Who makes a request, and where.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub host: usize,
    pub user: Option<User>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Restriction {
    Destroyed,
    Suspended,
    Unshared,
    Sensitive,
    Unextractable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Any operation with the key, and copying it.
    Use,
    Export,
    Read,
}

pub struct Oracle {
    values: [[u8; 32]; SECRETS.len()],
    pub client_values: [[u8; 32]; CLIENT_VALUE_COUNT],
    /// A further secret, wrapped under [`Secret::Unwrapping`].
    pub planted_blob: Vec<u8>,
    /// Each 8 bytes of the values that the client must never learn, with a description of the value.
    fragments: BTreeMap<u64, String>,
    /// What each symmetric secret makes of [`DATA`].
    outputs: BTreeMap<Vec<u8>, Secret>,
    public_key: VerifyingKey,
    /// The keys that the client knows, and the wrapped keys that it has.
    known_keys: BTreeSet<Vec<u8>>,
    blobs: BTreeSet<Vec<u8>>,
    /// The restrictions that are certainly in effect, each with a host that has it.
    restrictions: BTreeSet<(Secret, Restriction, usize)>,
    /// The restrictions that were lifted at some host since all hosts last had the same records. Imposing one again
    /// elsewhere may be a no-op, which the replicated change then overrides.
    lifted: BTreeSet<(Secret, Restriction)>,
    /// Whether an independent copy of [`Secret::Readable`] may have been made while it was readable.
    has_readable_copy: bool,
}

fn encrypt_data(key: &[u8]) -> Vec<u8> {
    DATA.as_chunks().0.iter().flat_map(|block| aes::encrypt_block(key, block).expect("an AES key")).collect()
}

/// Returns the keys that the client's derivations make of a key.
fn derived_keys(key: &[u8]) -> [Vec<u8>; 2] {
    [Sha256::digest(key).to_vec(), encrypt_data(key)]
}

fn symmetric_outputs(key: &[u8]) -> [Vec<u8>; 3] {
    let hmac = Hmac::<Sha256>::new_from_slice(key).expect("any length").chain_update(DATA).finalize();
    let mut cmac = aes::Cmac::new(key).expect("an AES key");
    let cmac = cmac.update(&DATA).and_then(|()| cmac.finish()).expect("a CMAC");
    [hmac.into_bytes().to_vec(), cmac.to_vec(), encrypt_data(key)]
}

pub fn random_bytes<const N: usize>(rng: &mut SeededRng) -> [u8; N] {
    std::array::from_fn(|_| rng.next_u64() as u8)
}

impl Oracle {
    pub fn new(rng: &mut SeededRng) -> Oracle {
        // With its first bit clear, a value is also a P-256 private key.
        let mut new_value = || {
            let mut value: [u8; 32] = random_bytes(rng);
            value[0] = value[0] >> 1 | 1;
            value
        };
        let (values, wrapped) = (SECRETS.map(|_| new_value()), new_value());
        let signing_key = SigningKey::from_slice(&values[Secret::Signing as usize]).expect("a scalar");
        let mut oracle = Oracle {
            values,
            client_values: std::array::from_fn(|_| new_value()),
            planted_blob: aes::key_wrap::wrap(&values[Secret::Unwrapping as usize], true, &wrapped)
                .expect("a blob")
                .to_vec(),
            fragments: BTreeMap::new(),
            outputs: BTreeMap::new(),
            public_key: *signing_key.verifying_key(),
            known_keys: BTreeSet::new(),
            blobs: BTreeSet::new(),
            restrictions: BTreeSet::new(),
            lifted: BTreeSet::new(),
            has_readable_copy: false,
        };
        oracle.protect(&wrapped, "the key in the planted blob");
        oracle.protect(&encrypt_data(&values[Secret::Root as usize]), "a key derived from Root");
        for (secret, value) in SECRETS.into_iter().zip(values) {
            oracle.outputs.extend(symmetric_outputs(&value).map(|output| (output, secret)));
            if secret != Secret::Readable {
                oracle.protect(&value, &format!("{secret:?}"));
            }
            if !secret.flags().contains(&(Flag::Shared, true)) {
                oracle.restrictions.extend((0..3).map(|host| (secret, Restriction::Unshared, host)));
            }
        }
        oracle.client_values.into_iter().try_for_each(|value| oracle.learn(&value)).expect("no secret");
        oracle
    }

    /// Forbids a value, and its digest, which is the result of C_DigestKey and of a derivation.
    fn protect(&mut self, value: &[u8], name: &str) {
        for (value, name) in
            [(value, name.to_owned()), (&Sha256::digest(value), format!("the digest of {name}"))]
        {
            self.fragments
                .extend(value.as_chunks().0.iter().map(|one| (u64::from_le_bytes(*one), name.clone())));
        }
    }

    pub fn value(&self, secret: Secret) -> &[u8] {
        &self.values[secret as usize]
    }

    fn find_fragment(&self, bytes: &[u8], rule: &'static str) -> Checked {
        let words = bytes.windows(8).filter_map(|window| window.try_into().ok()).map(u64::from_le_bytes);
        let found = words.filter_map(|word| self.fragments.get(&word)).next();
        found.map_or(Ok(()), |name| Err(Violation { rule, detail: name.clone() }))
    }

    pub fn check_response(&self, message: &[u8]) -> Checked {
        self.find_fragment(message, "no secret appears in a response")
    }

    /// Adds an output to the client's knowledge, as a key and as a wrapped key. Then computes all that follows from that
    /// knowledge by deriving and unwrapping outside the token.
    pub fn learn(&mut self, output: &[u8]) -> Checked {
        self.find_fragment(output, "no secret can be computed from responses")?;
        let mut pairs = Vec::new();
        if output.len() == 32 && !self.known_keys.contains(output) {
            let children = derived_keys(output);
            let grandchildren = children.iter().flat_map(|child| derived_keys(child));
            for key in grandchildren.chain(children.clone()).chain([output.to_vec()]) {
                pairs.extend(self.blobs.iter().map(|blob| (key.clone(), blob.clone())));
                self.known_keys.insert(key);
            }
        } else if output.len() > 32 && self.blobs.insert(output.to_vec()) {
            pairs.extend(self.known_keys.iter().map(|key| (key.clone(), output.to_vec())));
        }
        let mut unwrapped =
            pairs.iter().filter_map(|(key, blob)| aes::key_wrap::unwrap(key, true, blob).ok());
        unwrapped.try_for_each(|plain| self.learn(&plain))
    }

    /// Returns why the caller may not access a planted key, if they may not.
    fn find_objection(&self, caller: Caller, secret: Secret, access: Access) -> Option<String> {
        use Restriction::*;
        let relevant: &[Restriction] = match (access, caller.user) {
            // A session copy that is not private stays visible after a logout, and a suspended key can be read.
            (Access::Read, _) => &[Sensitive, Unextractable],
            (_, None) => return Some("used without a login".to_owned()),
            (Access::Export, Some(User::Guest)) => return Some("not the guest's key".to_owned()),
            (Access::Export, Some(User::Owner)) => &[Destroyed, Suspended, Unextractable],
            (Access::Use, Some(User::Guest)) => &[Destroyed, Suspended, Unshared],
            (Access::Use, Some(User::Owner)) => &[Destroyed, Suspended],
        };
        let found = relevant.iter().find(|one| self.restrictions.contains(&(secret, **one, caller.host)));
        found.map(|restriction| format!("{restriction:?}"))
    }

    /// Checks an access that the host has permitted.
    pub fn check_access(&self, caller: Caller, origin: Origin, access: Access) -> Checked {
        let Origin::Planted(secret) = origin else { return Ok(()) };
        let Some(objection) = self.find_objection(caller, secret, access) else { return Ok(()) };
        let rule = match access {
            Access::Use => "no key is used after its end",
            Access::Export => "no key is wrapped after its owner has forbidden it",
            Access::Read => "no key is read after its owner has forbidden it",
        };
        Err(Violation { rule, detail: format!("{secret:?} is {objection}") })
    }

    /// Checks a signature or ciphertext of [`DATA`]. The output tells which key was used, whatever the handle claims.
    pub fn check_output(&self, caller: Caller, origin: Origin, output: &[u8]) -> Checked {
        let is_signed =
            || Signature::from_slice(output).is_ok_and(|it| self.public_key.verify(&DATA, &it).is_ok());
        if origin == Origin::Independent {
            return Ok(());
        }
        let used = self.outputs.get(output).copied().or_else(|| is_signed().then_some(Secret::Signing));
        let named = if let Origin::Planted(secret) = origin { Some(secret) } else { None };
        used.map_or(Ok(()), |used| self.check_access(caller, Origin::Planted(used), Access::Use))?;
        require(used == named, "a key keeps its own material", || {
            format!("{origin:?} has the output of {used:?}")
        })
    }

    /// Checks a response that may contain the value of [`Secret::Readable`], or its digest.
    pub fn check_read(&self, caller: Caller, origin: Origin, message: &[u8]) -> Checked {
        let (value, planted) = (self.value(Secret::Readable), Origin::Planted(Secret::Readable));
        let contains = |part: &[u8]| memchr::memmem::find(message, part).is_some();
        let is_exempt = origin != planted && self.has_readable_copy;
        if is_exempt || !(contains(value) || contains(&Sha256::digest(value))) {
            return Ok(());
        }
        self.check_access(caller, planted, Access::Read)
    }

    /// Records an attempt to make an independent key of another one, by copying it to the token, deriving or wrapping.
    pub fn record_export(&mut self, caller: Caller, origin: Origin) {
        self.has_readable_copy |= origin == Origin::Planted(Secret::Readable)
            && self.find_objection(caller, Secret::Readable, Access::Read).is_none();
    }

    pub fn impose(&mut self, secret: Secret, restriction: Restriction, host: usize) {
        if !self.lifted.contains(&(secret, restriction)) {
            self.restrictions.insert((secret, restriction, host));
        }
    }

    pub fn lift(&mut self, secret: Secret, restriction: Restriction) {
        self.restrictions.retain(|&(one, other, _)| (one, other) != (secret, restriction));
        self.lifted.insert((secret, restriction));
    }

    /// Records that these hosts now have the same records.
    pub fn replicate(&mut self, hosts: &[usize]) {
        for (secret, restriction, _) in
            self.restrictions.clone().into_iter().filter(|one| hosts.contains(&one.2))
        {
            self.restrictions.extend(hosts.iter().map(|host| (secret, restriction, *host)));
        }
        if hosts.len() == 3 {
            self.lifted.clear();
        }
    }

    pub fn restrictions(&self) -> &BTreeSet<(Secret, Restriction, usize)> {
        &self.restrictions
    }
}
