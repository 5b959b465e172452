//! Warns when a command has exposed keys: by trusting a key, or by unwrapping with one. [`exposure::assess`] decides.

use crate::output::{Failure, render_hint};
use cryptoki_sys::*;
use strongroom_base::error::printable;
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::Session;
use strongroom_model::exposure::{self, ASSESSED_ATTRIBUTES, ChildProtection, Exposure, TrustRisk};
use strongroom_model::object::{AttributeType, Value};
use strongroom_model::token::Handle;
use strongroom_operations::crypto::default_mechanism::read_key_profile;
use strongroom_operations::key::names::argument;
use strongroom_operations::key::state::AttributeReader;
use strongroom_operations::key::transport::{TransportKeyMatch, recognize_transport_key};

/// If the attributes cannot be read, the key counts as one that the caller cannot see.
fn assess(session: &Session, key: Handle) -> Exposure {
    let values =
        session.attributes(key, ASSESSED_ATTRIBUTES).inspect_err(|error| error.log()).unwrap_or_default();
    let read = |kind: AttributeType| {
        let position = ASSESSED_ATTRIBUTES.iter().position(|assessed| *assessed == kind)?;
        values.get(position)?.as_ref().ok().cloned()
    };
    exposure::assess(read)
}

/// Returns the risks, and the command that helps against the last. Returns `None` if there is no risk.
pub(super) fn describe_trust_risks(risks: &[TrustRisk], id: &str) -> Option<String> {
    let advice = render_hint(risks.last()?.advice(id));
    Some(risks.iter().map(|risk| risk.description()).chain([&*advice]).collect::<Vec<_>>().join(" "))
}

/// Call this when a key has become trusted, or a trusted one has gained a usage. `key` is `None` if the officer cannot see it.
pub(super) fn warn_of_trust(session: &Session, key: Option<Handle>, name: &str) {
    let exposure = key.map_or_else(|| exposure::assess(|_| None), |key| assess(session, key));
    if let Some(risks) = describe_trust_risks(&exposure.trust_risks, name) {
        queue_notice(format!("The trust in {} may expose other keys. {risks}", printable(name)));
    }
}

/// Call this after `parent`, which the user has called `name`, has unwrapped a key.
pub(super) fn warn_of_unsuitable_parent(session: &Session, parent: Handle, name: &str) {
    if let Some(protection @ ChildProtection::Unprotected(_)) = assess(session, parent).children {
        let risk = render_hint(protection.description());
        queue_notice(format!("{} does not protect the keys that it unwraps. {risk}", printable(name)));
    }
}

/// Says that the wrapped file can be imported again for as long as `parent` exists. Only a marked transport key is known to be
/// safe to delete, because another key may still be needed for other wrapped keys.
pub(super) fn warn_of_second_import(
    session: &Session,
    parent: Handle,
    name: &str,
    has_approvers: bool,
) -> Result<(), Failure> {
    let is_pair =
        AttributeReader { session, key: parent }.value(CKA_CLASS) == Some(Value::Ulong(CKO_PRIVATE_KEY));
    if !is_pair && !has_approvers {
        return Ok(());
    }
    let remedy = match recognize_transport_key(session, parent)? {
        TransportKeyMatch::Marked => hint!(
            "Delete the transport key once all its files are imported: `strongroom key delete {name} --with-public`.",
            name = argument(name)
        ),
        TransportKeyMatch::Perhaps => hint!(
            "Destroy every copy of the file that you do not need. If this is a transport key, and nothing else that was wrapped \
             for it is needed, delete it too: `strongroom key delete {name} --with-public`.",
            name = argument(name)
        ),
        TransportKeyMatch::No => "Destroy every copy of the file that you do not need.".into(),
    };
    let how = if has_approvers { "as a key that needs no approver" } else { "with other attributes" };
    let (name, remedy) = (printable(name), render_hint(remedy));
    queue_notice(format!(
        "Whoever can use {name} and has the wrapped file can import it again, {how}. {remedy}"
    ));
    Ok(())
}

/// Warns after a private RSA key has lost CKA_SIGN or CKA_DECRYPT, if the other one still does the same.
pub(super) fn warn_of_raw_rsa(session: &Session, key: Handle, name: &str) {
    let allows_raw_rsa = read_key_profile(session, key)
        .is_ok_and(|profile| profile.key_type == CKK_RSA && profile.allows(CKM_RSA_X_509));
    if allows_raw_rsa
        && session
            .attributes(key, [CKA_SIGN, CKA_DECRYPT])
            .is_ok_and(|usages| usages.contains(&Ok(Value::Bool(true))))
    {
        queue_notice(format!(
            "Warning: whoever may use {name} can still both sign and decrypt, because CKM_RSA_X_509 makes them one \
             operation. Only a key that was created with allowed mechanisms prevents that."
        ));
    }
}
