//! Digests: SHA-1, SHA-2, SHA-3, BLAKE2b (PKCS#11 3.2 §6.19 to §6.35).

use super::{Mechanism, ParamShape, Params, Transform, row};
use strongroom_base::error::Result;
use strongroom_crypto::hash::{Hash, HashContext};
use strongroom_crypto::resumable::Resumable;

struct Digest {
    hash: Hash,
    context: HashContext,
}

impl Transform for Digest {
    fn update(&mut self, input: &[u8], _: &mut [u8]) -> Result<usize> {
        self.context.update(input);
        Ok(0)
    }
    fn finish_length(&self) -> usize {
        self.context.length()
    }
    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        let length = self.context.length();
        self.context.finish(&mut out[..length]);
        Ok(length)
    }
    fn clear(&mut self) -> bool {
        self.context = HashContext::new(self.hash);
        true
    }
    fn restart(&mut self, _: &mut Params) -> bool {
        true
    }
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        Some(&mut self.context)
    }
}

macro_rules! digest {
    ($id:ident, $hash:ident, $approved:expr) => {
        row!($id, ParamShape::None, &[], (0, 0), $approved, digest: |_| Ok(Box::new(Digest { hash: Hash::$hash, context: HashContext::new(Hash::$hash) })))
    };
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    digest!(CKM_SHA_1, Sha1, false),
    digest!(CKM_SHA224, Sha224, true),
    digest!(CKM_SHA256, Sha256, true),
    digest!(CKM_SHA384, Sha384, true),
    digest!(CKM_SHA512, Sha512, true),
    digest!(CKM_SHA512_224, Sha512_224, true),
    digest!(CKM_SHA512_256, Sha512_256, true),
    digest!(CKM_SHA3_224, Sha3_224, true),
    digest!(CKM_SHA3_256, Sha3_256, true),
    digest!(CKM_SHA3_384, Sha3_384, true),
    digest!(CKM_SHA3_512, Sha3_512, true),
    digest!(CKM_BLAKE2B_160, Blake2b160, false),
    digest!(CKM_BLAKE2B_256, Blake2b256, false),
    digest!(CKM_BLAKE2B_384, Blake2b384, false),
    digest!(CKM_BLAKE2B_512, Blake2b512, false),
];
