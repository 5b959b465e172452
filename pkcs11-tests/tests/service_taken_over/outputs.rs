//! The memory that PKCS#11 3.2 defines as output for each function. No other memory of the caller may change.

use super::memory::{read, value};
use cryptoki_sys::*;
use std::mem::offset_of;

/// An output buffer that a function fills, and whose used length it may report.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    pub start: u64,
    /// The capacity in items, and the size of one item. A size of 0 means that the items need not be written.
    pub count: u64,
    pub size: u64,
    /// The address to which the function writes the item count. `None` if it fills the whole buffer.
    pub length: Option<u64>,
    /// The return codes after which applications read the buffer.
    pub codes: &'static [CK_RV],
}

/// The memory regions that a call may write.
#[derive(Debug, Default)]
pub struct Outputs {
    places: Vec<(u64, u64)>,
    pub rooms: Vec<Room>,
}

const WORD: u64 = 8;
/// `C_GetAttributeValue` returns the remaining attributes with all of these codes (§5.7.5).
const ATTRIBUTES: &[CK_RV] =
    &[CKR_OK, CKR_ATTRIBUTE_SENSITIVE, CKR_ATTRIBUTE_TYPE_INVALID, CKR_BUFFER_TOO_SMALL];

impl Outputs {
    pub fn contain(&self, address: u64) -> bool {
        self.places.iter().any(|(start, length)| (*start..start + length).contains(&address))
    }

    fn value(&mut self, start: impl Into<u64>, length: usize) {
        let start = start.into();
        self.places.extend((start != 0).then_some((start, length as u64)));
    }

    /// Like [`Outputs::value`], for an output that every successful call writes in full.
    fn whole(&mut self, start: u64, length: usize) {
        self.room(Room { start, count: length as u64, size: 1, length: None, codes: &[CKR_OK] });
    }

    fn room(&mut self, room: Room) {
        if room.start != 0 {
            self.places.push((room.start, room.count * room.size));
            self.rooms.push(room);
        }
    }

    /// Adds a variable-length output. The value at `length` is its capacity before the call, and the item count
    /// afterwards.
    fn list(&mut self, start: u64, length: u64, size: u64) {
        self.value(length, 8);
        let count = if start == 0 { 0 } else { value(length) };
        self.room(Room { start, count, size, length: Some(length), codes: &[CKR_OK] });
    }

    /// Adds the outputs of an attribute template. Entries of a nested template need not be written, because it may have
    /// fewer attributes than the caller provided for.
    fn attributes(&mut self, (list, count): (u64, u64), is_inner: bool) {
        for place in 0..count {
            let entry = list + place * size_of::<CK_ATTRIBUTE>() as u64;
            let given: CK_ATTRIBUTE = value(entry);
            let length = entry + offset_of!(CK_ATTRIBUTE, ulValueLen) as u64;
            self.value(length, 8);
            let (start, is_list) = (given.pValue as u64, given.type_ & CKF_ARRAY_ATTRIBUTE != 0);
            let size = u64::from(!is_list && !is_inner);
            self.value(start, if is_list { 0 } else { given.ulValueLen as usize });
            self.room(Room { start, count: given.ulValueLen, size, length: Some(length), codes: ATTRIBUTES });
            if is_list && start != 0 {
                let inner = given.ulValueLen / size_of::<CK_ATTRIBUTE>() as u64;
                (0..inner).for_each(|one| self.value(start + one * size_of::<CK_ATTRIBUTE>() as u64, 8));
                self.attributes((start, inner), true);
            }
        }
    }

    /// Adds the outputs in a message parameter: the tag, and the nonce if the token generates it.
    fn message(&mut self, parameter: u64, length: u64) {
        if length == size_of::<CK_GCM_MESSAGE_PARAMS>() as u64 {
            let given: CK_GCM_MESSAGE_PARAMS = value(parameter);
            self.value(given.pTag as u64, given.ulTagBits as usize / 8);
            self.nonce(given.ivGenerator, given.pIv, given.ulIvLen);
        } else if length == size_of::<CK_CCM_MESSAGE_PARAMS>() as u64 {
            let given: CK_CCM_MESSAGE_PARAMS = value(parameter);
            self.value(given.pMAC as u64, given.ulMACLen as usize);
            self.nonce(given.nonceGenerator, given.pNonce, given.ulNonceLen);
        }
    }

    /// Adds the outputs that a key derivation returns in its mechanism parameter.
    fn derived(&mut self, mechanism: &CK_MECHANISM) {
        let parameter = mechanism.pParameter as u64;
        match mechanism.mechanism {
            CKM_TLS12_MASTER_KEY_DERIVE => {
                self.value(value::<CK_TLS12_MASTER_KEY_DERIVE_PARAMS>(parameter).pVersion as u64, 2);
            }
            CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE => {
                self.value(value::<CK_TLS12_EXTENDED_MASTER_KEY_DERIVE_PARAMS>(parameter).pVersion as u64, 2);
            }
            CKM_TLS12_KEY_AND_MAC_DERIVE | CKM_TLS12_KEY_SAFE_DERIVE => {
                let given: CK_TLS12_KEY_MAT_PARAMS = value(parameter);
                let out = given.pReturnedKeyMaterial as u64;
                self.value(out, offset_of!(CK_SSL3_KEY_MAT_OUT, pIVClient));
                let (vectors, length) =
                    (value::<CK_SSL3_KEY_MAT_OUT>(out), given.ulIVSizeInBits as usize / 8);
                if mechanism.mechanism == CKM_TLS12_KEY_AND_MAC_DERIVE {
                    self.value(vectors.pIVClient as u64, length);
                    self.value(vectors.pIVServer as u64, length);
                }
            }
            CKM_SP800_108_COUNTER_KDF => {
                let given: CK_SP800_108_KDF_PARAMS = value(parameter);
                for place in 0..given.ulAdditionalDerivedKeys {
                    let key =
                        given.pAdditionalDerivedKeys as u64 + place * size_of::<CK_DERIVED_KEY>() as u64;
                    self.value(value::<CK_DERIVED_KEY>(key).phKey as u64, 8);
                }
            }
            _ => {}
        }
    }

    fn nonce(&mut self, generator: CK_GENERATOR_FUNCTION, place: *const CK_BYTE, length: CK_ULONG) {
        if generator != CKG_NO_GENERATE {
            self.value(place as u64, length as usize);
        }
    }

    /// Adds the nonce that the token generates when it wraps a key. With the option `token_ivs`, it also generates an
    /// AES-GCM IV to replace one of 12 zero bytes.
    fn made(&mut self, mechanism: &CK_MECHANISM) {
        let (parameter, length) = (mechanism.pParameter as u64, mechanism.ulParameterLen as usize);
        if mechanism.mechanism == CKM_AES_GCM && length == size_of::<CK_GCM_WRAP_PARAMS>() {
            let given: CK_GCM_WRAP_PARAMS = value(parameter);
            self.nonce(given.ivGenerator, given.pIv, given.ulIvLen);
        } else if mechanism.mechanism == CKM_AES_CCM && length == size_of::<CK_CCM_WRAP_PARAMS>() {
            let given: CK_CCM_WRAP_PARAMS = value(parameter);
            self.nonce(given.nonceGenerator, given.pNonce, given.ulNonceLen);
        } else if mechanism.mechanism == CKM_AES_GCM && length == size_of::<CK_GCM_PARAMS>() {
            let given: CK_GCM_PARAMS = value(parameter);
            if read(given.pIv as u64, given.ulIvLen as usize) == [0; 12] {
                self.value(given.pIv as u64, 12);
            }
        }
    }
}

/// The outputs of a call with these arguments.
pub fn of(name: &str, words: &[u64]) -> Outputs {
    let mut all = Outputs::default();
    match name {
        "C_GetTokenInfo" => all.whole(words[1], size_of::<CK_TOKEN_INFO>()),
        "C_GetMechanismInfo" => all.whole(words[2], size_of::<CK_MECHANISM_INFO>()),
        "C_GetSessionInfo" => all.whole(words[1], size_of::<CK_SESSION_INFO>()),
        "C_AsyncComplete" => all.value(words[2], size_of::<CK_ASYNC_DATA>()),
        "C_GetObjectSize" | "C_GetSessionValidationFlags" | "C_AsyncGetID" => all.whole(words[2], 8),
        "C_CreateObject" => all.value(words[3], 8),
        "C_OpenSession" | "C_CopyObject" => all.whole(words[4], 8),
        "C_GenerateKey" => all.value(words[4], 8),
        "C_GenerateKeyPair" => [6, 7].into_iter().for_each(|place| all.whole(words[place], 8)),
        "C_UnwrapKey" | "C_DecapsulateKey" => all.value(words[7], 8),
        "C_UnwrapKeyAuthenticated" => all.value(words[9], 8),
        "C_GetMechanismList" => all.list(words[1], words[2], WORD),
        "C_GetAttributeValue" => all.attributes((words[2], words[3]), false),
        "C_FindObjects" => {
            all.value(words[3], 8);
            let (start, count, length) = (words[1], words[2], Some(words[3]));
            all.room(Room { start, count, size: WORD, length, codes: &[CKR_OK] });
        }
        "C_GenerateRandom" => {
            all.room(Room { start: words[1], count: words[2], size: 1, length: None, codes: &[CKR_OK] });
        }
        "C_GetOperationState" | "C_EncryptFinal" | "C_DecryptFinal" | "C_DigestFinal" | "C_SignFinal" => {
            all.list(words[1], words[2], 1);
        }
        "C_Encrypt"
        | "C_EncryptUpdate"
        | "C_Decrypt"
        | "C_DecryptUpdate"
        | "C_Digest"
        | "C_Sign"
        | "C_SignRecover"
        | "C_VerifyRecover"
        | "C_DigestEncryptUpdate"
        | "C_DecryptDigestUpdate"
        | "C_SignEncryptUpdate"
        | "C_DecryptVerifyUpdate" => all.list(words[3], words[4], 1),
        "C_SignMessage" | "C_SignMessageNext" | "C_DecryptMessageNext" => all.list(words[5], words[6], 1),
        "C_DecryptMessage" => all.list(words[7], words[8], 1),
        "C_EncryptMessage" => {
            all.list(words[7], words[8], 1);
            all.message(words[1], words[2]);
        }
        "C_EncryptMessageBegin" => all.message(words[1], words[2]),
        "C_EncryptMessageNext" => {
            all.list(words[5], words[6], 1);
            all.message(words[1], words[2]);
        }
        "C_EncapsulateKey" => {
            all.list(words[5], words[6], 1);
            all.value(words[7], 8);
        }
        "C_WrapKey" => {
            all.list(words[4], words[5], 1);
            all.made(&value(words[1]));
        }
        "C_WrapKeyAuthenticated" => {
            all.list(words[6], words[7], 1);
            let mechanism: CK_MECHANISM = value(words[1]);
            all.message(mechanism.pParameter as u64, mechanism.ulParameterLen);
        }
        "C_EncryptInit" if words[1] != 0 => all.made(&value(words[1])),
        "C_DeriveKey" => {
            all.value(words[5], 8);
            all.derived(&value(words[1]));
        }
        _ => {}
    }
    all
}
