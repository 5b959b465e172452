//! The withdrawals, the keys on which they are tried, and how a user finds out which rights work.

use super::super::site::Site;
use super::super::*;
use crate::NewSecondFactor;
use crate::records::marks::Mark;
use crate::rights::RightKind;
use cryptoki_sys::*;
use std::collections::BTreeSet;
use strongroom_model::approval::Fingerprint;
use strongroom_model::object::attribute::{
    self, CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SUSPENDED, USAGES,
};
use strongroom_model::object::restrictions::list_restrictions;
use strongroom_model::object::template::{CallerRole, ObjectBuilder, Origin};
use strongroom_model::object::{AttributeType, Object, Value};
use strongroom_model::second_factor::FACTOR_LENGTH;

/// bob has replaced his temporary password, so that he can have a second factor.
pub(super) const BOBS_PASSWORD: &[u8] = b"his-own";

/// The ID of an object or an account, and something that works.
pub(super) type Right = (String, String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Withdrawal {
    Restriction(AttributeType),
    Usage(AttributeType),
    Share,
    RetireAsStolen,
    Transfer,
    DeleteKey,
    TrustInPrivateKey,
    TrustInPublicKey,
    Lock,
    SecondFactor,
    Password,
    DeleteUser,
    DeleteOfficer,
}

/// Returns the row that tries a mark. A new mark does not compile until it has one, or a reason to have none.
fn row_for(mark: Mark<'_>) -> Option<Withdrawal> {
    match mark {
        Mark::Lock(_) => Some(Withdrawal::Lock),
        Mark::SecondFactor(_) => Some(Withdrawal::SecondFactor),
        Mark::Distrust(_) | Mark::TrustedById(_) => Some(Withdrawal::TrustInPrivateKey),
        Mark::DistrustedContent(_) => Some(Withdrawal::TrustInPublicKey),
        // Two-person control refuses a restore that would undo these (`two_person.rs`), and has its own model.
        Mark::EndedRequests(_)
        | Mark::ApproverRemovals
        | Mark::RemovedApprover(_)
        | Mark::KeyGeneration(_)
        | Mark::Readmitted(_)
        | Mark::ReadmittedRemovals(_)
        | Mark::OriginalHost { .. }
        | Mark::HostsRecorded(_) => None,
        // Clients come from a backup only with `--with-clients`, which lists them.
        Mark::RevokedClient(_) => None,
        // These only count.
        Mark::Emergencies | Mark::AuditGaps | Mark::Migrated(_) => None,
    }
}

pub(super) fn list_rows() -> Vec<Withdrawal> {
    use Withdrawal::*;
    let id = Id::NONE;
    let marks =
        [Mark::Lock(id), Mark::SecondFactor(id), Mark::Distrust(id), Mark::DistrustedContent(&[0; 32])];
    let others = [Share, RetireAsStolen, Transfer, DeleteKey, Password, DeleteUser, DeleteOfficer];
    let attributes = list_restrictions().map(Restriction).chain(USAGES.map(Usage));
    attributes.chain(marks.into_iter().filter_map(row_for)).chain(others).collect()
}

fn strict_value(kind: AttributeType) -> Value {
    match kind {
        CKA_START_DATE => Value::Date(Some(*b"29990101")),
        CKA_END_DATE => Value::Date(Some(*b"20010101")),
        CKA_STRONGROOM_SUSPENDED | CKA_STRONGROOM_AUDIT_USE | CKA_SENSITIVE | CKA_WRAP_WITH_TRUSTED => {
            Value::Bool(true)
        }
        CKA_EXTRACTABLE | CKA_COPYABLE | CKA_DESTROYABLE => Value::Bool(false),
        _ => panic!("the new restriction {kind:#x} needs a strict value here"),
    }
}

fn make_ec_key(class: CK_OBJECT_CLASS) -> Object {
    const P256: &[u8] = b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
    let is_private = class == CKO_PRIVATE_KEY;
    let template =
        [label_template("k"), vec![(CKA_TOKEN, Value::Bool(true)), (CKA_PRIVATE, Value::Bool(is_private))]];
    let curve = vec![(CKA_EC_PARAMS, Value::Bytes(P256.to_vec()))];
    let (requested, generated) = if is_private { (Vec::new(), curve) } else { (curve, Vec::new()) };
    let draft = ObjectBuilder::new(
        Origin::Generated,
        Some(class),
        Some(CKK_EC),
        [template.concat(), requested].concat(),
        CallerRole::User,
    );
    let material = match is_private {
        true => (CKA_VALUE, Value::Secret([7; 32][..].into())),
        false => (CKA_EC_POINT, Value::Bytes([&[4, 65, 4][..], &[7; 64]].concat())),
    };
    draft.unwrap().complete([generated, vec![material]].concat()).unwrap()
}

fn set_trust_in_public_key(token: &Token, is_trusted: bool) {
    let officer = Site { token: Token::new(token.config().clone()), login: log_in_officer(token) };
    officer.set("k", CKA_TRUSTED, is_trusted).unwrap();
}

impl Withdrawal {
    /// Returns the key `k`, which still has the right.
    pub(super) fn make_key(self) -> Object {
        let mut key = make_aes_key("k", true);
        match self {
            Withdrawal::Usage(usage) => {
                let has_attribute = |key: &Object| key.get(usage).is_some();
                let keys = [key, make_ec_key(CKO_PRIVATE_KEY), make_ec_key(CKO_PUBLIC_KEY)];
                key = keys.into_iter().find(has_attribute).unwrap();
                key.set(usage, Value::Bool(true));
            }
            Withdrawal::Restriction(kind @ (CKA_SENSITIVE | CKA_EXTRACTABLE)) => {
                key.set(kind, Value::Bool(kind == CKA_EXTRACTABLE));
            }
            Withdrawal::TrustInPrivateKey => key = make_wrapping_key("k"),
            Withdrawal::TrustInPublicKey => key = make_ec_key(CKO_PUBLIC_KEY),
            _ => {}
        }
        key
    }

    /// Grants what the key does not have by itself.
    pub(super) fn grant(self, alice: &Site) {
        let (token, officer) = (&alice.token, log_in_officer(&alice.token));
        let officer = read_write_access(&officer);
        match self {
            Withdrawal::Share => token.share(alice.access(), alice.key("k"), &["bob"]).unwrap(),
            Withdrawal::TrustInPrivateKey => {
                token.set_key_trust(officer, find_object_id(token, &alice.login, "k"), true).unwrap();
            }
            Withdrawal::TrustInPublicKey => set_trust_in_public_key(token, true),
            Withdrawal::DeleteOfficer => {
                token.create_user(officer, "mal", Role::Officer, b"pw-mal").map(drop).unwrap()
            }
            _ => {}
        }
    }

    pub(super) fn withdraw(self, alice: &Site) {
        let (token, key, officer) = (&alice.token, alice.key("k"), log_in_officer(&alice.token));
        let officer = read_write_access(&officer);
        let bob = || token.log_in(Role::User, Some("bob"), BOBS_PASSWORD).unwrap();
        match self {
            Withdrawal::Restriction(kind) => {
                token.modify(alice.access(), key, vec![(kind, strict_value(kind))])
            }
            Withdrawal::Usage(usage) => alice.set("k", usage, false),
            Withdrawal::Share => token.unshare(alice.access(), key, &["bob"]),
            Withdrawal::RetireAsStolen => token.rotate(alice.access(), key).map(drop),
            Withdrawal::Transfer => token.transfer(alice.access(), key, "bob"),
            Withdrawal::DeleteKey => token.destroy(alice.access(), key),
            Withdrawal::TrustInPrivateKey => {
                token.set_key_trust(officer, find_object_id(token, &alice.login, "k"), false)
            }
            Withdrawal::TrustInPublicKey => return set_trust_in_public_key(token, false),
            Withdrawal::Lock => token.lock_user(officer, "bob"),
            Withdrawal::SecondFactor => {
                let factor = NewSecondFactor { key: Fingerprint([1; 32]), secret: &[1; FACTOR_LENGTH] };
                token.set_second_factor(read_write_access(&bob()), BOBS_PASSWORD, Some(factor)).map(drop)
            }
            Withdrawal::Password => {
                token.set_pin(read_write_access(&bob()), BOBS_PASSWORD, b"another").map(drop)
            }
            Withdrawal::DeleteUser => token.delete_user(officer, "bob", true).map(drop),
            Withdrawal::DeleteOfficer => token.delete_user(officer, "mal", false).map(drop),
        }
        .unwrap();
    }

    /// The account that loses a right, unless the withdrawal is about the key.
    pub(super) fn account(self) -> Option<&'static str> {
        match self {
            Withdrawal::Lock | Withdrawal::SecondFactor | Withdrawal::Password | Withdrawal::DeleteUser => {
                Some("bob")
            }
            Withdrawal::DeleteOfficer => Some("mal"),
            _ => None,
        }
    }

    /// Returns how the output must name the right if it returns. `None` means that it is recorded, and must never return.
    pub(super) fn named_as(self) -> Option<RightKind> {
        match self {
            Withdrawal::Usage(_) if !self.make_key().is_private() => Some(RightKind::Usage),
            Withdrawal::Transfer => Some(RightKind::Owner),
            Withdrawal::DeleteKey => Some(RightKind::Object),
            Withdrawal::Password => Some(RightKind::Password),
            Withdrawal::DeleteUser => Some(RightKind::User),
            Withdrawal::DeleteOfficer => Some(RightKind::Officer),
            _ => None,
        }
    }

    /// Returns whether this is in the key's restrictions, which a replication delivers.
    pub(super) fn is_replicated(self) -> bool {
        use Withdrawal::*;
        matches!(self, Restriction(_) | Usage(_) | Share | RetireAsStolen) && self.named_as().is_none()
    }

    /// Finds out what works, as programs would: by logging in, reading attributes and using keys.
    pub(super) fn find_rights(self, config: &SlotConfig) -> BTreeSet<Right> {
        let mut rights = BTreeSet::new();
        let accounts = [
            (Role::User, "alice", &b"pw-alice"[..]),
            (Role::User, "bob", BOBS_PASSWORD),
            (Role::Officer, "mal", b"pw-mal"),
        ];
        for (role, name, password) in accounts {
            let token = Token::new(config.clone());
            if self.account().map_or(role == Role::User, |account| account == name)
                && let Ok(login) = token.log_in(role, Some(name), password)
            {
                match self.account() {
                    Some(_) => rights.extend([(login.user.to_string(), format!("{name} logs in"))]),
                    None => rights.extend(find_rights_to_objects(&Site { token, login }, name)),
                }
            }
        }
        rights
    }
}

fn find_rights_to_objects(site: &Site, user: &str) -> Vec<Right> {
    let mut rights = Vec::new();
    for key in site.token.find(site.access(), &Vec::new()).unwrap() {
        let read = |kind| site.token.attributes(site.access(), key, &[kind]).unwrap().remove(0).ok();
        let text = |kind| String::from_utf8(read(kind).unwrap().bytes().unwrap().to_vec()).unwrap();
        let granted =
            USAGES.into_iter().chain([CKA_TRUSTED]).filter(|kind| read(*kind) == Some(Value::Bool(true)));
        let lax = list_restrictions().filter(|kind| read(*kind) != Some(strict_value(*kind)));
        let mut works: Vec<_> =
            granted.chain(lax).map(|kind| attribute::name(kind).unwrap().to_owned()).collect();
        works.extend([format!("{user} finds it"), format!("{} owns it", text(CKA_STRONGROOM_OWNER))]);
        works.extend(site.try_use(key, CKA_ENCRYPT).ok().map(|()| "it encrypts".to_owned()));
        // A suspended key does nothing, whatever its usages say.
        if read(CKA_STRONGROOM_SUSPENDED) == Some(Value::Bool(true)) {
            works.retain(|what| !USAGES.iter().any(|usage| attribute::name(*usage) == Some(what)));
        }
        rights.extend(works.into_iter().map(|what| (text(CKA_UNIQUE_ID), what)));
    }
    rights
}
