//! Executes the cryptographic steps in the test application. Deterministic outputs are compared by their bytes. ECDSA
//! signatures are random, so each is instead verified here, without the module, against the data that the module
//! accepted.

use super::program::Program;
use super::step::{Step, step};
use cryptoki_sys::*;
use p256::ecdsa::Signature;
use p256::ecdsa::signature::hazmat::PrehashVerifier;
use pkcs11_tests::call;
use pkcs11_tests::params::{mechanism, with};
use sha2::{Digest, Sha256};
use std::ptr::{from_mut, null_mut};

/// An ECDSA operation, with the data that it has accepted.
#[derive(Clone)]
pub struct EcdsaOperation {
    key: String,
    data: Vec<u8>,
}

/// Formats a value for comparison: in hexadecimal if it is short, and otherwise as its length and a truncated hash.
pub fn fingerprint(value: &[u8]) -> String {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    if value.len() <= 8 {
        hex(value)
    } else {
        format!("{}#{}", value.len(), hex(&Sha256::digest(value)[..6]))
    }
}

fn parse_mechanism_name(name: &str) -> Option<CK_MECHANISM> {
    Some(match name {
        "null" => return None,
        "sha256" => mechanism(CKM_SHA256),
        "hmac" => mechanism(CKM_SHA256_HMAC),
        "cmac" => mechanism(CKM_AES_CMAC),
        "ecdsa" => mechanism(CKM_ECDSA_SHA256),
        "cbc" => with(CKM_AES_CBC_PAD, [1u8; 16]),
        "cbc-other-iv" => with(CKM_AES_CBC_PAD, [2u8; 16]),
        "cbc-short-iv" => with(CKM_AES_CBC_PAD, [1u8; 15]),
        "ctr" => mechanism(CKM_AES_CTR),
        "gcm" => mechanism(CKM_AES_GCM),
        "gcm-messages" => CK_MECHANISM { mechanism: CKM_AES_GCM, pParameter: null_mut(), ulParameterLen: 0 },
        _ => panic!("unknown mechanism {name}"),
    })
}

/// The buffers of one call.
struct CallBuffers {
    data: Vec<u8>,
    signature: Vec<u8>,
    output: Vec<u8>,
    length: CK_ULONG,
    tag: [u8; 16],
}

/// Calls the PKCS#11 function with the given name, or returns `None` if it is not listed. Each bracketed list of
/// functions is followed by the arguments that they take.
macro_rules! call_named {
    ($module:expr, $name:expr, $([$($function:ident)*] $arguments:tt)*) => {
        match $name {
            $($(stringify!($function) => Some(call_named!(@call $module, $function, $arguments)),)*)*
            _ => None,
        }
    };
    (@call $module:expr, $function:ident, ($($argument:expr),*)) => { call!($module, $function, $($argument),*) };
}

impl Program {
    /// Returns the input bytes for a step's argument. A number gives that many bytes of a fixed pattern. `@name` gives
    /// an earlier output, or its first or second half with `half=1` or `half=2`.
    pub fn resolve_input_bytes(&self, step: &Step, argument: &str) -> Vec<u8> {
        let Some(name) = step.get(argument).strip_prefix('@') else {
            let length = if step.get(argument) == "null" { 5 } else { step.numeric_argument(argument) };
            let pattern: Vec<u8> = (0..length.min(251)).map(|index| (index * 7 + length) as u8).collect();
            return pattern.repeat(length / 251 + 1)[..length].to_vec();
        };
        let all = self.outputs.get(name).map_or(&[][..], Vec::as_slice);
        let (first, second) = all.split_at(all.len() / 2);
        [all, first, second][step.numeric_argument("half")].to_vec()
    }

    pub fn execute_crypto_step(&mut self, step: &Step) -> Option<(CK_RV, String)> {
        if step.function() == "probe" {
            return Some(self.probe_generated_key(step));
        }
        let (data, signature) =
            (self.resolve_input_bytes(step, "data"), self.resolve_input_bytes(step, "signature"));
        // GCM returns all plaintext with the last call.
        let capacity = if step.function().contains("Decrypt") { 1 << 18 } else { data.len() + 4096 };
        let length = if step.get("buffer") == "short" { 1 } else { capacity as CK_ULONG };
        let tag = self.resolve_input_bytes(step, "tag").try_into().unwrap_or_default();
        let mut buffers = CallBuffers { data, signature, output: vec![0; capacity], length, tag };
        let code = self.call_crypto_function(step, &mut buffers)?;
        let has_output = code == CKR_OK && buffers.length != length && step.get("buffer") != "query";
        let output = has_output.then(|| &buffers.output[..buffers.length as usize]);
        let mut details =
            Vec::from_iter((buffers.length != length).then(|| format!("length={}", buffers.length)));
        let verdict = if code == CKR_OK { self.track_ecdsa(step, &buffers.data, output) } else { None };
        if let Some(output) = output {
            let is_opaque = step.function() == "C_GetOperationState";
            details.extend(verdict.or_else(|| (!is_opaque).then(|| fingerprint(output))));
            self.outputs.entry(step.get("as").to_owned()).or_default().extend(output);
            if step.function().starts_with("C_EncryptMessage") {
                details.push(fingerprint(&buffers.tag));
                self.outputs.insert(format!("{}.tag", step.get("as")), buffers.tag.to_vec());
            }
        }
        Some((code, details.join(" ")))
    }

    fn call_crypto_function(&self, step: &Step, buffers: &mut CallBuffers) -> Option<CK_RV> {
        let (session, key) = (self.handle(step, "session"), self.handle(step, "key"));
        let mut chosen =
            step.has_argument("mechanism").then(|| parse_mechanism_name(step.get("mechanism"))).flatten();
        let (mut gcm_iv, mut aad) =
            (vec![step.numeric_argument("iv") as u8; 12], self.resolve_input_bytes(step, "aad"));
        gcm_iv.resize(step.get("iv-length").parse().unwrap_or(12), 1);
        let mut gcm_parameter = CK_GCM_PARAMS {
            pIv: gcm_iv.as_mut_ptr(),
            ulIvLen: gcm_iv.len() as CK_ULONG,
            ulIvBits: 8 * gcm_iv.len() as CK_ULONG,
            pAAD: aad.as_mut_ptr(),
            ulAADLen: aad.len() as CK_ULONG,
            ulTagBits: step.get("tag-bits").parse().unwrap_or(128),
        };
        if let Some(chosen) =
            chosen.as_mut().filter(|_| step.get("mechanism") == "gcm" && step.has_argument("iv"))
        {
            chosen.pParameter = from_mut(&mut gcm_parameter).cast();
        }
        let chosen = chosen.as_mut().map_or(null_mut(), from_mut);
        let data = if step.get("data") == "null" { null_mut() } else { buffers.data.as_mut_ptr() };
        let output = if step.get("buffer") == "query" { null_mut() } else { buffers.output.as_mut_ptr() };
        let length = if step.get("buffer") == "null" { null_mut() } else { from_mut(&mut buffers.length) };
        let (size, signature) = (buffers.data.len() as CK_ULONG, buffers.signature.as_mut_ptr());
        let signature_size = buffers.signature.len() as CK_ULONG;
        let mut iv = [step.numeric_argument("iv") as u8 | 0x80; 12];
        let mut gcm = CK_GCM_MESSAGE_PARAMS {
            pIv: iv.as_mut_ptr(),
            ulIvLen: 12,
            ulIvFixedBits: 0,
            ivGenerator: CKG_NO_GENERATE,
            pTag: buffers.tag.as_mut_ptr(),
            ulTagBits: 128,
        };
        let (gcm, gcm_size) = (from_mut(&mut gcm).cast(), size_of::<CK_GCM_MESSAGE_PARAMS>() as CK_ULONG);
        let flags = if step.has_argument("last") { CKF_END_OF_MESSAGE } else { 0 };
        let last_length = if step.has_argument("last") { length } else { null_mut() };
        let wrapping = self.handle(step, "wrapping");
        call_named! { self.module, step.function(),
            [C_DigestInit] (session, chosen)
            [C_SignInit C_VerifyInit C_EncryptInit C_DecryptInit] (session, chosen, key)
            [C_MessageSignInit C_MessageVerifyInit C_MessageEncryptInit C_MessageDecryptInit] (session, chosen, key)
            [C_DigestUpdate C_SignUpdate C_VerifyUpdate] (session, data, size)
            [C_DigestKey] (session, key)
            [C_Digest C_Sign C_Encrypt C_Decrypt C_EncryptUpdate C_DecryptUpdate C_DigestEncryptUpdate
                C_SignEncryptUpdate C_DecryptDigestUpdate C_DecryptVerifyUpdate] (session, data, size, output, length)
            [C_DigestFinal C_SignFinal C_EncryptFinal C_DecryptFinal C_GetOperationState] (session, output, length)
            [C_Verify] (session, data, size, signature, signature_size)
            [C_VerifyFinal] (session, signature, signature_size)
            [C_SetOperationState] (session, data, size, CK_INVALID_HANDLE, key)
            [C_WrapKey] (session, &mut mechanism(CKM_AES_KEY_WRAP), wrapping, key, output, length)
            [C_SignMessage] (session, null_mut(), 0, data, size, output, length)
            [C_SignMessageBegin] (session, null_mut(), 0)
            [C_SignMessageNext] (session, null_mut(), 0, data, size, output, last_length)
            [C_VerifyMessage] (session, null_mut(), 0, data, size, signature, signature_size)
            [C_EncryptMessage C_DecryptMessage] (session, gcm, gcm_size, null_mut(), 0, data, size, output, length)
            [C_EncryptMessageBegin C_DecryptMessageBegin] (session, gcm, gcm_size, null_mut(), 0)
            [C_EncryptMessageNext C_DecryptMessageNext] (session, gcm, gcm_size, data, size, output, length, flags)
            [C_MessageSignFinal C_MessageVerifyFinal C_MessageEncryptFinal C_MessageDecryptFinal] (session)
        }
    }

    /// Records the data that a successful call added to an ECDSA operation. If the call produced a signature, verifies
    /// it and returns the verdict as text; otherwise returns `None`.
    fn track_ecdsa(&mut self, step: &Step, data: &[u8], output: Option<&[u8]>) -> Option<String> {
        let own = (step.get("session").to_owned(), step.function().contains("Message"));
        let key = step.get("key").to_owned();
        match step.function() {
            "C_SignInit" | "C_MessageSignInit" if step.get("mechanism") == "ecdsa" => {
                self.signing.insert(own, EcdsaOperation { key, data: Vec::new() });
            }
            "C_SignInit" | "C_MessageSignInit" => drop(self.signing.remove(&own)),
            "C_GetOperationState" => {
                let saved = self.signing.get(&own)?.clone();
                self.signing.insert((format!("@{}", step.get("as")), false), saved);
            }
            "C_SetOperationState" => {
                self.signing.remove(&own);
                let saved = self.signing.get(&(step.get("data").to_owned(), false))?.clone();
                self.signing.insert(own, EcdsaOperation { key, ..saved });
            }
            "C_SignMessageBegin" => self.signing.get_mut(&own)?.data.clear(),
            "C_SignUpdate" => self.signing.get_mut(&own)?.data.extend(data),
            "C_SignMessageNext" if !step.has_argument("last") => {
                self.signing.get_mut(&own)?.data.extend(data)
            }
            "C_SignEncryptUpdate" if output.is_some() => self.signing.get_mut(&own)?.data.extend(data),
            function @ ("C_Sign" | "C_SignFinal" | "C_SignMessage" | "C_SignMessageNext") => {
                let (signing, signature) = (self.signing.get(&own)?, output?);
                let earlier = if function == "C_SignMessage" { &[][..] } else { &signing.data };
                let hash = Sha256::new().chain_update(earlier).chain_update(data).finalize();
                let public = self.public_keys.get(&signing.key)?;
                let verified =
                    Signature::from_slice(signature).and_then(|it| public.verify_prehash(&hash, &it));
                return Some(if verified.is_ok() { "valid" } else { INVALID_SIGNATURE }.to_owned());
            }
            _ => {}
        }
        None
    }

    /// Encrypts fixed data with a randomly generated key. The ciphertext differs between slots, so the outcome is its
    /// position among the distinct ciphertexts seen so far. A key and its copies must always give the same position.
    fn probe_generated_key(&mut self, step: &Step) -> (CK_RV, String) {
        let (session, key) = (step.get("session"), step.get("key"));
        self.outputs.remove("probe");
        for call in ["C_EncryptInit mechanism=cbc", "C_Encrypt data=8 as=probe"] {
            match self.execute_crypto_step(&step!("{call} session={session} key={key}")) {
                Some((CKR_OK, _)) | None => {}
                Some(failure) => return failure,
            }
        }
        let ciphertext = self.outputs.remove("probe").unwrap_or_default();
        let index = self.probes.iter().position(|earlier| *earlier == ciphertext).unwrap_or_else(|| {
            self.probes.push(ciphertext);
            self.probes.len() - 1
        });
        (CKR_OK, format!("ciphertext={index}"))
    }
}

/// Reported when a signature does not verify against the data that the module accepted. This is a failure even if all
/// slots agree.
pub const INVALID_SIGNATURE: &str = "SIGNATURE-OVER-OTHER-DATA";
