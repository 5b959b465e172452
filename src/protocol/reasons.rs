//! Rebuilds an error from the reasons that a host has sent. The wire has no field for most causes, so this is where the
//! released phrases in those reasons become a [`Cause`] again.

use strongroom_base::error::{Cause, Code, Error};
use strongroom_base::released_words::ReleasedPhrase;

/// `is_key_closed` is the response's field for that cause, which hosts of release 0.4.0 lack.
pub fn rebuild_error<'a>(
    code: Code,
    is_key_closed: bool,
    reasons: impl IntoIterator<Item = (Code, &'a str)>,
) -> Error {
    let add_reason = |error: Error, (reason_code, text)| {
        let error = error.recode(reason_code).because(text);
        let is_closed_key = code == Code::KeyFunctionNotPermitted
            && reason_code == code
            && (is_key_closed || ReleasedPhrase::ClosedKey.is_stated_by(text));
        match if is_closed_key { Some(Cause::KeyClosed) } else { recognise_cause(reason_code, text) } {
            Some(cause) => error.with_cause(cause),
            None => error,
        }
    };
    reasons.into_iter().fold(Error::new(code), add_reason).recode(code)
}

/// Rebuilds the error from a notice of the form `CKR_NAME: reason`. Returns `None` for any other notice.
pub fn parse_notice(notice: &str) -> Option<Error> {
    let (name, text) = notice.split_once(": ")?;
    let code = Code::named(name)?;
    Some(rebuild_error(code, false, [(code, text)]))
}

fn recognise_cause(code: Code, text: &str) -> Option<Cause> {
    let is_refusal = code == Code::ActionProhibited;
    let causes = [
        (is_refusal, ReleasedPhrase::ApprovalNeeded, Cause::ApprovalNeeded),
        (is_refusal, ReleasedPhrase::NoApprovalNeeded, Cause::NoApprovalNeeded),
        (code == Code::AttributeValueInvalid, ReleasedPhrase::WeakRsaKey, Cause::WeakRsaKey),
        (true, ReleasedPhrase::UnopenedFile, Cause::UnopenedFile),
    ];
    causes
        .into_iter()
        .find(|(applies, phrase, _)| *applies && phrase.is_stated_by(text))
        .map(|(.., cause)| cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_phrases_become_causes() {
        for (notice, cause) in [
            ("CKR_ACTION_PROHIBITED: this needs approval: no request", Cause::ApprovalNeeded),
            (
                "CKR_ACTION_PROHIBITED: this needs no approval, so it cannot be requested",
                Cause::NoApprovalNeeded,
            ),
            ("CKR_KEY_FUNCTION_NOT_PERMITTED: the key is closed at this host", Cause::KeyClosed),
            ("CKR_ATTRIBUTE_VALUE_INVALID: small factors (set `weak_rsa_keys = true`)", Cause::WeakRsaKey),
            ("CKR_DEVICE_ERROR: token file: unable to open database file", Cause::UnopenedFile),
        ] {
            let error = parse_notice(notice).unwrap();
            assert!(error.is(cause), "{notice}");
            assert_eq!(error.reasons()[0].to_string(), notice);
        }
        assert!(!parse_notice("CKR_ARGUMENTS_BAD: this needs approval").unwrap().is(Cause::ApprovalNeeded));
        assert_eq!(parse_notice("Warning: this needs approval"), None);
    }
}
