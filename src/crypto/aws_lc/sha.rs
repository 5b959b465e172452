//! SHA-1 and SHA-2 from AWS-LC, wrapped in RustCrypto's digest traits so that HMAC can use them and their states can be
//! saved. On processors without SHA-256 instructions, they take 60% of the time that RustCrypto's implementations take.

use aws_lc_sys as aws;
use hmac::digest::common::hazmat::{DeserializeStateError, SerializableState, SerializedState};
use hmac::digest::common::{BlockSizeUser, OutputSizeUser};
use hmac::digest::consts::{U20, U28, U32, U48, U64, U92, U104, U128, U208};
use hmac::digest::{FixedOutput, FixedOutputReset, HashMarker, Output, Reset, Update};
use zeroize::Zeroize;

/// Defines a digest type. The arguments are the AWS-LC context type and its buffer field, the init, update and final
/// functions, and the sizes of the digest, the block and the saved state.
macro_rules! digest {
    ($name:ident: $context:ident.$buffer:ident, $init:ident, $update:ident, $finish:ident, $output:ty, $block:ty, $saved:ty) => {
        #[derive(Clone)]
        pub(crate) struct $name(aws::$context);

        impl Default for $name {
            fn default() -> Self {
                // SAFETY: the context consists of integers, for which zero is valid.
                let mut context = unsafe { std::mem::zeroed() };
                // SAFETY: the pointer is to a whole context; this cannot fail.
                unsafe { aws::$init(&mut context) };
                $name(context)
            }
        }

        impl Drop for $name {
            fn drop(&mut self) {
                // Wipe the arrays as slices: `zeroize` clears a slice in one step, but an array one element at a time.
                self.0.h.as_mut_slice().zeroize();
                self.0.$buffer.as_mut_slice().zeroize();
            }
        }

        impl Update for $name {
            fn update(&mut self, data: &[u8]) {
                // SAFETY: an initialised context; the length is that of the slice; this cannot fail.
                unsafe { aws::$update(&mut self.0, data.as_ptr().cast(), data.len()) };
            }
        }

        impl OutputSizeUser for $name {
            type OutputSize = $output;
        }

        impl BlockSizeUser for $name {
            type BlockSize = $block;
        }

        impl HashMarker for $name {}

        impl Reset for $name {
            fn reset(&mut self) {
                // SAFETY: the pointer refers to a whole context, and initialisation cannot fail.
                unsafe { aws::$init(&mut self.0) };
            }
        }

        impl FixedOutput for $name {
            fn finalize_into(mut self, out: &mut Output<Self>) {
                // SAFETY: an initialised context, and an output of the digest's size; this cannot fail.
                unsafe { aws::$finish(out.as_mut_ptr(), &mut self.0) };
            }
        }

        impl FixedOutputReset for $name {
            fn finalize_into_reset(&mut self, out: &mut Output<Self>) {
                // SAFETY: the context is initialised, and `out` has the digest's size.
                unsafe { aws::$finish(out.as_mut_ptr(), &mut self.0) };
                self.reset();
            }
        }

        /// The serialised state holds the chaining words, the number of bits hashed so far, and the buffered partial
        /// block.
        impl SerializableState for $name {
            type SerializedStateSize = $saved;

            fn serialize(&self) -> SerializedState<Self> {
                let (state, mut saved) = (&self.0, SerializedState::<Self>::default());
                let words = state.h.iter().flat_map(|word| word.to_be_bytes());
                let length = [state.Nh, state.Nl].into_iter().flat_map(|half| half.to_be_bytes());
                let rest = state.$buffer[..state.num as usize].iter().copied();
                saved.iter_mut().zip(words.chain(length).chain(rest)).for_each(|(to, from)| *to = from);
                saved
            }

            fn deserialize(saved: &SerializedState<Self>) -> Result<Self, DeserializeStateError> {
                let mut new = Self::default();
                let state = &mut new.0;
                let (words, buffer) = saved.split_at(saved.len() - state.$buffer.len());
                let (words, _) = words.as_chunks();
                let (words, length) = words.split_at(state.h.len());
                state.h.iter_mut().zip(words).for_each(|(to, from)| *to = from_be(*from));
                [state.Nh, state.Nl] = [from_be(length[0]), from_be(length[1])];
                let bytes = (state.Nl / 8) as usize % buffer.len();
                if state.Nl % 8 != 0 || buffer[bytes..].iter().any(|byte| *byte != 0) {
                    return Err(DeserializeStateError);
                }
                state.$buffer.copy_from_slice(buffer);
                state.num = bytes as _;
                Ok(new)
            }
        }
    };
}

/// A 32-bit or 64-bit word of a SHA state, which can be read from big-endian bytes.
trait Word<const SIZE: usize> {
    fn from(bytes: [u8; SIZE]) -> Self;
}

impl Word<4> for u32 {
    fn from(bytes: [u8; 4]) -> Self {
        u32::from_be_bytes(bytes)
    }
}

impl Word<8> for u64 {
    fn from(bytes: [u8; 8]) -> Self {
        u64::from_be_bytes(bytes)
    }
}

fn from_be<const SIZE: usize, W: Word<SIZE>>(bytes: [u8; SIZE]) -> W {
    W::from(bytes)
}

digest!(Sha1: SHA_CTX.data, SHA1_Init, SHA1_Update, SHA1_Final, U20, U64, U92);
digest!(Sha224: SHA256_CTX.data, SHA224_Init, SHA224_Update, SHA224_Final, U28, U64, U104);
digest!(Sha256: SHA256_CTX.data, SHA256_Init, SHA256_Update, SHA256_Final, U32, U64, U104);
digest!(Sha384: SHA512_CTX.p, SHA384_Init, SHA384_Update, SHA384_Final, U48, U128, U208);
digest!(Sha512: SHA512_CTX.p, SHA512_Init, SHA512_Update, SHA512_Final, U64, U128, U208);
digest!(Sha512_224: SHA512_CTX.p, SHA512_224_Init, SHA512_224_Update, SHA512_224_Final, U28, U128, U208);
digest!(Sha512_256: SHA512_CTX.p, SHA512_256_Init, SHA512_256_Update, SHA512_256_Final, U32, U128, U208);
