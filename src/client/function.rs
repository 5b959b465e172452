//! What a C function does to the operations of its session, and whether a call may be made again when its answer was lost.

use cryptoki_sys::*;

/// What a function does to an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Begins,
    /// Later calls depend on this one.
    Continues,
    /// Unless it is only asked for the length of its result.
    Ends,
    /// The operation stays as it is.
    Uses,
}

/// A C function. Each call asks for all of this, so it is looked up once.
#[derive(Clone, Copy, Debug)]
pub struct Function {
    /// The operations that it belongs to, as flags of C_SessionCancel, and what it does to them. `None`: no operation.
    pub step: Option<(CK_FLAGS, Step)>,
    /// Its call must reach the host where the session's operations run.
    pub is_of_operation: bool,
    /// It makes objects. Its calls have numbers, so that a call that is made again makes nothing twice.
    pub makes: bool,
    /// Its call may be made again if a service may have carried it out already.
    pub may_repeat: bool,
    /// The call cannot change what a key may do.
    pub is_harmless: bool,
    /// Without the program's login, it may get an answer that is wrong for the program.
    pub may_need_login: bool,
}

impl Function {
    pub fn of(name: &str) -> Function {
        let step = step(name);
        let is_other = step.is_none();
        Function {
            step,
            is_of_operation: !is_other
                || matches!(name, "C_GetOperationState" | "C_SetOperationState" | "C_SessionCancel"),
            makes: is_other && makes(name),
            may_repeat: !is_other || may_repeat(name),
            is_harmless: !is_other || is_harmless(name),
            may_need_login: match step {
                Some((operations, step)) => step == Step::Begins && operations != CKF_DIGEST,
                None => !needs_no_login(name),
            },
        }
    }

    pub fn begins(&self) -> bool {
        matches!(self.step, Some((_, Step::Begins)))
    }
}

fn step(name: &str) -> Option<(CK_FLAGS, Step)> {
    let operations = match name {
        "C_EncryptInit" | "C_EncryptUpdate" | "C_Encrypt" | "C_EncryptFinal" => CKF_ENCRYPT,
        "C_DecryptInit" | "C_DecryptUpdate" | "C_Decrypt" | "C_DecryptFinal" => CKF_DECRYPT,
        "C_DigestInit" | "C_DigestUpdate" | "C_DigestKey" | "C_Digest" | "C_DigestFinal" => CKF_DIGEST,
        "C_SignInit" | "C_SignUpdate" | "C_Sign" | "C_SignFinal" => CKF_SIGN,
        "C_SignRecoverInit" | "C_SignRecover" => CKF_SIGN_RECOVER,
        "C_VerifyInit" | "C_VerifyUpdate" | "C_Verify" | "C_VerifyFinal" => CKF_VERIFY,
        "C_VerifySignatureInit"
        | "C_VerifySignatureUpdate"
        | "C_VerifySignature"
        | "C_VerifySignatureFinal" => CKF_VERIFY,
        "C_VerifyRecoverInit" | "C_VerifyRecover" => CKF_VERIFY_RECOVER,
        "C_DigestEncryptUpdate" => CKF_DIGEST | CKF_ENCRYPT,
        "C_DecryptDigestUpdate" => CKF_DECRYPT | CKF_DIGEST,
        "C_SignEncryptUpdate" => CKF_SIGN | CKF_ENCRYPT,
        "C_DecryptVerifyUpdate" => CKF_DECRYPT | CKF_VERIFY,
        "C_MessageEncryptInit"
        | "C_EncryptMessage"
        | "C_EncryptMessageBegin"
        | "C_EncryptMessageNext"
        | "C_MessageEncryptFinal" => CKF_MESSAGE_ENCRYPT,
        "C_MessageDecryptInit"
        | "C_DecryptMessage"
        | "C_DecryptMessageBegin"
        | "C_DecryptMessageNext"
        | "C_MessageDecryptFinal" => CKF_MESSAGE_DECRYPT,
        "C_MessageSignInit" | "C_SignMessage" | "C_SignMessageBegin" | "C_SignMessageNext"
        | "C_MessageSignFinal" => CKF_MESSAGE_SIGN,
        "C_MessageVerifyInit"
        | "C_VerifyMessage"
        | "C_VerifyMessageBegin"
        | "C_VerifyMessageNext"
        | "C_MessageVerifyFinal" => CKF_MESSAGE_VERIFY,
        _ => return None,
    };
    let step = match name {
        "C_EncryptMessage" | "C_DecryptMessage" | "C_SignMessage" | "C_VerifyMessage" => Step::Uses,
        "C_DigestKey" => Step::Continues,
        name if name.ends_with("Init") => Step::Begins,
        name if ["Update", "Begin", "Next"].iter().any(|end| name.ends_with(end)) => Step::Continues,
        _ => Step::Ends,
    };
    Some((operations, step))
}

/// Whether a call that would end its operation only asks for the length of the result: its buffer, the last argument but one, is
/// NULL.
pub fn asks_length(name: &str, words: &[u64]) -> bool {
    let has_no_result =
        name.starts_with("C_Message") || name.starts_with("C_Verify") && name != "C_VerifyRecover";
    !has_no_result && words.len().checked_sub(2).is_some_and(|buffer| words[buffer] == 0)
}

fn makes(name: &str) -> bool {
    matches!(
        name,
        "C_CreateObject"
            | "C_CopyObject"
            | "C_GenerateKey"
            | "C_GenerateKeyPair"
            | "C_UnwrapKey"
            | "C_UnwrapKeyAuthenticated"
            | "C_DeriveKey"
            | "C_EncapsulateKey"
            | "C_DecapsulateKey"
    )
}

fn may_repeat(name: &str) -> bool {
    match name {
        // A wrong PIN would be counted twice, or the old one is wrong by now.
        "C_Login" | "C_LoginUser" | "C_SetPIN" | "C_InitPIN" | "C_InitToken" => false,
        // The new result would not belong to the key that was made.
        "C_EncapsulateKey" => false,
        _ => true,
    }
}

fn needs_no_login(name: &str) -> bool {
    let of_sessions = ["C_Login", "C_LoginUser", "C_Logout", "C_GetSessionInfo", "C_SessionCancel"];
    let of_all = ["C_GenerateRandom", "C_SeedRandom", "C_FindObjectsInit", "C_GetTokenInfo"];
    of_sessions.contains(&name) || of_all.contains(&name)
}

fn is_harmless(name: &str) -> bool {
    matches!(
        name,
        "C_GetSessionInfo"
            | "C_GetAttributeValue"
            | "C_GenerateRandom"
            | "C_FindObjectsInit"
            | "C_GetTokenInfo"
            | "C_GetMechanismInfo"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_function_is_a_step_of_its_operation() {
        let steps = [
            ("C_SignInit", CKF_SIGN, Step::Begins),
            ("C_VerifySignatureUpdate", CKF_VERIFY, Step::Continues),
            ("C_SignRecover", CKF_SIGN_RECOVER, Step::Ends),
            ("C_DigestEncryptUpdate", CKF_DIGEST | CKF_ENCRYPT, Step::Continues),
            ("C_MessageEncryptInit", CKF_MESSAGE_ENCRYPT, Step::Begins),
            ("C_EncryptMessage", CKF_MESSAGE_ENCRYPT, Step::Uses),
            ("C_SignMessage", CKF_MESSAGE_SIGN, Step::Uses),
            ("C_MessageSignFinal", CKF_MESSAGE_SIGN, Step::Ends),
        ];
        for (name, operations, what) in steps {
            assert_eq!(step(name), Some((operations, what)), "{name}");
        }
        assert_eq!(step("C_CreateObject"), None);
        assert!(asks_length("C_Sign", &[1, 2, 3, 0, 5]) && !asks_length("C_Sign", &[1, 2, 3, 4, 5]));
        assert!(
            !asks_length("C_VerifyFinal", &[1, 0, 0]) && asks_length("C_VerifyRecover", &[1, 2, 3, 0, 5])
        );
    }
}
