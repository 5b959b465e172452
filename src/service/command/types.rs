//! What requests and answers are made of, besides plain values.

use crate::crypto::{Hash, Secret};
use crate::mechanism::params::Iv;
use crate::mechanism::{Mechanism, Params, all};
use crate::object::Value;
use crate::session::Purpose;
use crate::store::Id;
use crate::token::{Info, Page, Role, Rotated};
use strongroom_client::command::value::{Fault, Field, Fields, Read, Reader, Writer};

/// A user as the command knows them before a login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub role: Role,
}

/// What a command has to know of a slot's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// After so many wrong passwords a user is locked.
    pub max_failures: u32,
    /// The token makes an IV in place of zeros.
    pub token_ivs: bool,
}

/// The hosts that have a token, as one of them knows them.
pub struct Hosts {
    /// This one's name in its cluster. Empty if it is in none.
    pub name: String,
    /// It does not reach its cluster's majority: it hears of no changes, and takes none.
    pub is_cut_off: bool,
    /// The public keys of all, this one included.
    pub keys: Vec<[u8; 32]>,
}

/// Types that are sent as their fields.
macro_rules! records {
    ($($type:ident { $($field:ident),+ })+) => {$(
        impl Field for $type {
            fn write(&self, to: &mut Writer) {
                to.fields(&[$((stringify!($field), &self.$field as &dyn Field)),+]);
            }
            fn read(from: &mut Reader<'_>) -> Read<Self> {
                let mut fields = Fields::read(from)?;
                Ok($type { $($field: fields.take(stringify!($field))?),+ })
            }
        }
    )+};
}

records! {
    User { name, role }
    Hosts { name, is_cut_off, keys }
    Rules { max_failures, token_ivs }
    Info { label, serial, flags, min_pin_length, max_pin_length }
    Rotated { key, public, version }
    Page { rows, looked, last, more }
}

/// Types that are sent as the word for one of their variants, with its fields. Other variants are never sent.
macro_rules! variants {
    ($($type:ident { $($word:literal = $variant:ident { $($field:tt: $name:ident),* })+ })+) => {$(
        impl Field for $type {
            fn write(&self, to: &mut Writer) {
                match self {
                    $($type::$variant { $($field: $name),* } => {
                        to.fields(&[("kind", &$word.to_owned() as &dyn Field) $(, (stringify!($name), $name))*]);
                    })+
                    #[allow(unreachable_patterns)]
                    _ => to.fields(&[]),
                }
            }
            fn read(from: &mut Reader<'_>) -> Read<Self> {
                let mut fields = Fields::read(from)?;
                let kind: String = fields.take("kind")?;
                let read = match &*kind {
                    $($word => $type::$variant { $($field: fields.take(stringify!($name))?),* },)+
                    _ => return Err(Fault::Unknown(kind)),
                };
                fields.end()?;
                Ok(read)
            }
        }
    )+};
}

variants! {
    Role {
        "officer" = Officer {}
        "user" = User {}
    }
    Purpose {
        "encrypt" = Encrypt {}
        "decrypt" = Decrypt {}
        "digest" = Digest {}
        "sign" = Sign {}
        "verify" = Verify {}
    }
    Params {
        "none" = None {}
        "iv" = Iv { 0: iv }
        "mac-length" = MacLength { 0: length }
        "pss" = Pss { hash: hash, mgf: mgf, salt_length: salt_length }
        "oaep" = Oaep { hash: hash, mgf: mgf, label: label }
        "rsa-aes" = RsaAes { key_bits: key_bits, hash: hash, mgf: mgf, label: label }
        "ctr" = Ctr { counter_bits: counter_bits, block: block }
        "gcm" = Gcm { iv: iv, aad: aad, tag_bits: tag_bits }
        "ccm" = Ccm { data_length: data_length, nonce: nonce, aad: aad, tag_length: tag_length }
        "chacha20" = ChaCha20 { block: block, nonce: nonce }
        "chacha20-poly1305" = ChaCha20Poly1305 { nonce: nonce, aad: aad }
        "sign-context" = SignContext { deterministic: deterministic, context: context, hash: hash }
    }
}

/// One field, named after what the value is.
impl Field for Value {
    fn write(&self, to: &mut Writer) {
        let (name, value): (_, &dyn Field) = match self {
            Value::Bool(flag) => ("flag", flag),
            Value::Ulong(number) => ("number", number),
            Value::Bytes(bytes) => ("bytes", bytes),
            Value::Secret(secret) => ("secret", secret),
            Value::Date(date) => ("date", date),
            Value::Mechanisms(numbers) => ("mechanisms", numbers),
            // The command neither sets templates nor shows them.
            Value::Template(_) => ("template", &()),
        };
        to.fields(&[(name, value)]);
    }

    fn read(from: &mut Reader<'_>) -> Read<Self> {
        Ok(match from.only_field()? {
            "flag" => Value::Bool(Field::read(from)?),
            "number" => Value::Ulong(Field::read(from)?),
            "bytes" => Value::Bytes(Field::read(from)?),
            "secret" => Value::Secret(Field::read(from)?),
            "date" => Value::Date(Field::read(from)?),
            "mechanisms" => Value::Mechanisms(Field::read(from)?),
            "template" => <()>::read(from).map(|()| Value::Template(Vec::new()))?,
            other => return Err(Fault::Unknown(other.to_owned())),
        })
    }
}

impl Field for &'static Mechanism {
    fn write(&self, to: &mut Writer) {
        to.text(self.name);
    }
    fn read(from: &mut Reader<'_>) -> Read<Self> {
        let name = from.text()?;
        all().find(|row| row.name == name).ok_or_else(|| Fault::Unknown(name.to_owned()))
    }
}

impl Field for Hash {
    fn write(&self, to: &mut Writer) {
        to.text(&format!("{self:?}"));
    }
    fn read(from: &mut Reader<'_>) -> Read<Self> {
        let name = from.text()?;
        let found = Hash::ALL.into_iter().find(|hash| format!("{hash:?}") == name);
        found.ok_or_else(|| Fault::Unknown(name.to_owned()))
    }
}

impl Field for Iv {
    fn write(&self, to: &mut Writer) {
        to.bytes(self);
    }
    fn read(from: &mut Reader<'_>) -> Read<Self> {
        Ok(Iv::from(from.bytes()?))
    }
}

impl Field for Secret {
    fn write(&self, to: &mut Writer) {
        to.bytes(self);
    }
    fn read(from: &mut Reader<'_>) -> Read<Self> {
        Ok(Secret::from(from.bytes()?))
    }
}

impl Field for Id {
    fn write(&self, to: &mut Writer) {
        self.0.write(to);
    }
    fn read(from: &mut Reader<'_>) -> Read<Self> {
        Ok(Id(Field::read(from)?))
    }
}
