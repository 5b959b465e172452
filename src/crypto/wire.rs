//! The encoding of hashes and secrets in the administration protocol.

use crate::{Hash, Secret};
use strongroom_base::codec::{DecodeError, DecodeResult, Field, Reader, Writer};

const fn wire_name(hash: Hash) -> &'static str {
    match hash {
        Hash::Sha1 => "Sha1",
        Hash::Sha224 => "Sha224",
        Hash::Sha256 => "Sha256",
        Hash::Sha384 => "Sha384",
        Hash::Sha512 => "Sha512",
        Hash::Sha512_224 => "Sha512_224",
        Hash::Sha512_256 => "Sha512_256",
        Hash::Sha3_224 => "Sha3_224",
        Hash::Sha3_256 => "Sha3_256",
        Hash::Sha3_384 => "Sha3_384",
        Hash::Sha3_512 => "Sha3_512",
        Hash::Blake2b160 => "Blake2b160",
        Hash::Blake2b256 => "Blake2b256",
        Hash::Blake2b384 => "Blake2b384",
        Hash::Blake2b512 => "Blake2b512",
    }
}

impl Field for Hash {
    fn write(&self, to: &mut Writer) {
        to.text(wire_name(*self));
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let name = from.text()?;
        let found = Hash::ALL.into_iter().find(|hash| wire_name(*hash) == name);
        found.ok_or_else(|| DecodeError::Unknown(name.to_owned()))
    }
}

impl Field for Secret {
    fn write(&self, to: &mut Writer) {
        to.bytes(self);
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        Ok(Secret::from(from.bytes()?))
    }
}
