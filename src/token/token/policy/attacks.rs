//! The rules that keep a program from turning the interface against the keys behind it. There is one function for each
//! moment at which a rule applies. docs/reference/attacks.md names the published attacks. The switches of `[slot.allow]` loosen
//! the rules one by one.
//!
//! Nothing here asks who the caller is: the attacker is a program with a valid user's password. To add a rule: a row in
//! `rule.rs`, a switch in `config/allow.rs` if it needs one of its own, and a line in the function for its moment.

mod derivation;
mod rule;
#[cfg(test)]
mod search;
mod sources;
mod wrapping;

pub use derivation::*;
pub use rule::Rule;
pub use sources::*;
pub use wrapping::*;

use cryptoki_sys::*;
use rule::holds;
use strongroom_base::error::{Error, Result};
use strongroom_model::config::{Allowed, Switch};
use strongroom_model::mechanism::approval::{self, Unapproved};
use strongroom_model::mechanism::{Key, Mechanism, weakness};
use strongroom_model::object::template::merge;
use strongroom_model::object::{AttributeType, Object, Template, Value, rules};

/// The uses that manage keys.
const KEY_USES: [AttributeType; 2] = [CKA_WRAP, CKA_UNWRAP];
/// The uses that work on data. Signing is one of them: AES-GMAC under a nonce of the caller's choice reveals what the
/// cipher makes of any block.
const DATA_USES: [AttributeType; 4] = [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY];

/// An error that names the switch which would allow the call.
fn refused(switch: Switch, error: Error, what: impl std::fmt::Display) -> Result<()> {
    Err(error.because(format_args!("{what} (`{} = true` in [slot.allow] lets it)", switch.name())))
}

/// The error for a broken rule, if this token keeps to the rule.
fn unless(allowed: Allowed, rule: Rule, error: Error, what: impl std::fmt::Display) -> Result<()> {
    if holds(allowed, rule) { refused(rule.switch(), error, what) } else { Ok(()) }
}

/// What the rules ask of a new object, or of a key, which answers faster.
pub trait Attributes {
    fn class(&self) -> u64;
    fn key_type(&self) -> Option<u64>;
    fn flag(&self, kind: AttributeType) -> bool;
}

macro_rules! attributes {
    ($($type:ty),+) => {
        $(impl Attributes for $type {
            fn class(&self) -> u64 {
                self.class()
            }
            fn key_type(&self) -> Option<u64> {
                self.key_type()
            }
            fn flag(&self, kind: AttributeType) -> bool {
                self.flag(kind)
            }
        })+
    };
}

attributes!(Object, Key);

fn has_any(object: &impl Attributes, uses: &[AttributeType]) -> bool {
    uses.iter().any(|usage| object.flag(*usage))
}

/// Whether there are mechanisms by which such a key encrypts or wraps. There are none for secrets that serve MACs and
/// derivations, whatever uses a program asks for (pkcs11-tool asks for all uses of what ECDH yields).
fn has_ciphers(object: &impl Attributes) -> bool {
    !object.key_type().is_some_and(|kind| {
        matches!(kind, CKK_GENERIC_SECRET | CKK_HKDF) || rules::HMAC_KEY_TYPES.contains(&kind)
    })
}

/// Whether a secret key has uses for keys and uses for data. Such a key may exist, because Java and Vault ask for all
/// uses at once. It works on data, and wraps only what can be read anyway. The rule leaves out key pairs. A public half
/// does what anybody can do outside, and wraps nothing sensitive unless it is trusted. OpenSSL's provider and NSS ask
/// for all uses of a private one.
fn mixes_uses(object: &impl Attributes) -> bool {
    object.class() == CKO_SECRET_KEY
        && has_ciphers(object)
        && has_any(object, &KEY_USES)
        && has_any(object, &DATA_USES)
}

/// Whether other keys are only as secret as this one: if it comes back with another use, that reveals what it wrapped
/// or derived.
fn guards_keys(object: &impl Attributes) -> bool {
    has_ciphers(object) && has_any(object, &KEY_USES)
        || object.class() == CKO_SECRET_KEY && object.flag(CKA_DERIVE)
}

/// Whether other uses of a secret key reveal what its cipher or its HMAC makes of given data. CKA_VERIFY is enough,
/// because a program can guess MACs of one byte.
fn is_betrayed(object: &impl Attributes) -> bool {
    object.class() == CKO_SECRET_KEY
        && (has_any(object, &[CKA_SIGN, CKA_VERIFY])
            || has_ciphers(object) && (has_any(object, &KEY_USES) || has_any(object, &DATA_USES)))
}

/// Whether a key was made here, and nobody can ever have read or exported it. A key that is not extractable cannot be
/// read either, whatever CKA_SENSITIVE says (pkcs11-tool sets it to false).
pub fn is_known_to_nobody(object: &impl Attributes) -> bool {
    object.flag(CKA_LOCAL) && object.flag(CKA_NEVER_EXTRACTABLE)
}

/// Whether a new object may exist, whatever call makes it.
pub fn may_exist(allowed: Allowed, object: &Object) -> Result<()> {
    if allowed.is_approved_only() {
        approval::object(object).map_err(Unapproved::refused)?;
    }
    if object.key_type() == Some(CKK_DES3) && !allowed.has(Switch::TripleDes) {
        refused(Switch::TripleDes, Error::AttributeValueInvalid, "triple DES keys are not taken")?;
    }
    // Old signatures are verified with the keys of their time, weak ones included.
    let verifies_only = object.class() == CKO_PUBLIC_KEY && !object.flag(CKA_WRAP);
    match weakness::of(object).filter(|_| !verifies_only && !allowed.has(Switch::WeakRsaKeys)) {
        Some(what) => refused(Switch::WeakRsaKeys, Error::AttributeValueInvalid, what),
        None => Ok(()),
    }
}

/// Whether an object may be changed, or copied, into this one. Uses that do not go together must not follow one another
/// either.
pub fn may_become(allowed: Allowed, before: &Object, after: &Object) -> Result<()> {
    let unless = |rule, what| unless(allowed, rule, Error::AttributeReadOnly, what);
    let gets = |usage: &AttributeType| after.flag(*usage) && !before.flag(*usage);
    let signs = |object: &Object| has_any(object, &[CKA_SIGN, CKA_SIGN_RECOVER]);
    let new = match before.class() {
        // CKM_RSA_X_509 signs by decrypting. A private key that may agree on keys opens what was wrapped under its
        // public half.
        CKO_PRIVATE_KEY => gets(&CKA_DERIVE) || gets(&CKA_DECRYPT) || signs(after) && !signs(before),
        CKO_SECRET_KEY => {
            let works = !has_any(before, &DATA_USES) && has_any(after, &DATA_USES);
            works || KEY_USES.iter().chain(&[CKA_DERIVE]).any(gets)
        }
        _ => false,
    };
    if new {
        let what = "a use that tells what the key did before comes with the key or never";
        unless(Rule::NoNewUse, what)?;
    }
    if mixes_uses(before) && !mixes_uses(after) && has_any(after, &KEY_USES) {
        let what = "a key that worked on data does not become one that only wraps or unwraps";
        unless(Rule::StaysMixed, what)?;
    }
    if after.flag(CKA_DERIVE) && before.is_hidden() && is_betrayed(before) && !is_betrayed(after) {
        let what =
            "a key that derives does not lose all its other uses: they may have told already what it derives";
        unless(Rule::RootStaysTold, what)?;
    }
    let leaves_freely = after.flag(CKA_EXTRACTABLE) && !after.flag(CKA_WRAP_WITH_TRUSTED);
    if before.flag(CKA_SENSITIVE) && guards_keys(before) && !guards_keys(after) && leaves_freely {
        let what = "a key that wrapped, unwrapped or derived goes on leaving under CKA_TRUSTED keys only: set CKA_WRAP_WITH_TRUSTED, too";
        unless(Rule::GuardsStayLater, what)?;
    }
    Ok(())
}

/// What the owner of a key demands of other keys by one of its templates, such as CKA_WRAP_TEMPLATE.
pub fn imposed(key: &Key, kind: AttributeType) -> Option<&Template> {
    match key.object().get(kind) {
        Some(Value::Template(template)) => Some(template),
        _ => None,
    }
}

/// A template, completed by what an attribute of `key` demands of keys that come from it.
pub fn bound(key: &Key, kind: AttributeType, template: Template) -> Result<Template> {
    match imposed(key, kind) {
        Some(imposed) => merge(template, imposed),
        None => Ok(template),
    }
}

/// Whether a key has a use (a CKA_ flag, or 0 for none), and may do this by this mechanism.
pub fn may_use(key: &Key, mechanism: &Mechanism, usage: AttributeType) -> Result<()> {
    if !key.key_type().is_some_and(|key_type| mechanism.keys.contains(&key_type)) {
        return Err(Error::KeyTypeInconsistent);
    }
    if usage != 0 && !key.may(usage) {
        return Err(Error::KeyFunctionNotPermitted);
    }
    if !key.allows(mechanism.id) {
        return Err(Error::MechanismInvalid);
    }
    Ok(())
}

fn leaves(template: &Template) -> bool {
    template.contains(&(CKA_EXTRACTABLE, Value::Bool(true)))
}

fn strict(template: Template, imposed: &Template) -> Result<Template> {
    merge(template, imposed).map_err(|error| {
        let switch = Switch::Loosening.name();
        error.because(format_args!(
            "the template makes the new key less protected than the old one (`{switch} = true` in [slot.allow] lets it)"
        ))
    })
}
