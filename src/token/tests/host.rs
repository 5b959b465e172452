//! Tests of the host's own identity, called the appliance user (AU) as in CloudHSM: its permissions, its binding to one
//! token file, and its creation.

use super::*;
use crate::records::host::{HostIdentity, NAME, load_host_identity};
use strongroom_store::RecordKind;

/// Attempts each kind of operation as the appliance user (AU), the account that represents the host itself.
#[test]
fn appliance_user_cannot_read_use_or_manage_anything() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let store = token.store().unwrap();
    let (alice, so) = (
        token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap(),
        token.log_in(Role::Officer, None, OFFICER_PIN).unwrap(),
    );
    let hers = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    let open = insert_object(&token, read_write_access(&alice), make_aes_key("open", false)).unwrap();
    let host = Login::for_appliance_user(&store).unwrap();
    let au = read_write_access(&host);
    assert_eq!(host.audit_principal().role, "AU");
    assert!(token.find(au, &label_template("hers")).unwrap().is_empty());
    assert_eq!(token.object(au, hers).err(), Some(Error::ObjectHandleInvalid));
    assert_eq!(token.key(au, hers).err(), Some(Error::KeyHandleInvalid));
    assert_eq!(token.find(au, &label_template("open")).unwrap(), [open], "as everybody");
    assert_eq!(token.key(au, open).err(), Some(Error::KeyFunctionNotPermitted));
    let forbidden = Some(Error::ActionProhibited);
    assert_eq!(insert_object(&token, au, make_aes_key("own", true)).err(), forbidden);
    assert_eq!(insert_object(&token, au, make_aes_key("own", false)).err(), forbidden);
    assert_eq!(token.destroy(au, open).err(), forbidden);
    assert_eq!(token.modify(au, open, label_template("renamed")).err(), forbidden);
    assert!(token.share(au, hers, &["bob"]).is_err());
    assert_eq!(token.create_user(au, "eve", Role::User, b"pw-eve").err(), forbidden);
    assert_eq!(token.reset_password(au, "alice", b"new-password", false).err(), forbidden);
    assert_eq!(token.delete_user(au, "alice", true).err(), forbidden);
    assert_eq!(token.unlock_user(au, "alice").err(), forbidden);
    assert_eq!(token.init_pin(au, b"new-password").err(), forbidden);
    assert_eq!(token.read_audit_log(au, 1, |_, _| true).err(), forbidden);
    // The host's internal account (the appliance user) gets random keys at each login, so it cannot decrypt any private
    // object.
    for object in
        store.list(RecordKind::Object).unwrap().into_iter().filter(|header| header.owner != Id::NONE)
    {
        let wrapped = store.load_key(object.id, object.owner).unwrap().unwrap();
        assert!(host.keys.open_data_key(object.id, object.owner, &wrapped).is_err());
    }
    assert!(token.verify(&mut |_, _| {}).unwrap().faults.is_empty(), "and this is what it may");
    // Nobody can log in as the host's internal account (the appliance user), delete it, or create a user with its name.
    for role in [Role::User, Role::Officer, Role::Appliance] {
        for pin in [&b"pw-alice"[..], OFFICER_PIN, b""] {
            assert_eq!(token.log_in(role, Some(NAME), pin).err(), Some(Error::PinIncorrect));
        }
    }
    let none = Some(Error::ArgumentsBad);
    for role in [Role::User, Role::Officer] {
        assert_eq!(token.create_user(read_write_access(&so), NAME, role, b"password").err(), none);
    }
    assert_eq!(token.delete_user(read_write_access(&so), NAME, true).err(), none);
    assert_eq!(token.reset_password(read_write_access(&so), NAME, b"password", false).err(), none);
    assert_eq!(token.unlock_user(read_write_access(&so), NAME).err(), none);
    let config = SlotConfig { default_user: NAME.into(), ..fixture.config.clone() };
    assert_eq!(Token::new(config).init_pin(read_write_access(&so), b"password").err(), none);
}

#[test]
fn host_identity_is_bound_to_its_token_file() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let here: HostIdentity = token.host_identity().unwrap().unwrap();
    assert_eq!(fixture.open_token().host_identity().unwrap(), Some(here));
    assert_ne!(Some(here.public), token.audit_key().unwrap(), "not the log's key");
    let identity_events = || {
        let so = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
        let mut events = Vec::new();
        let take = |entry: crate::audit::AuditEntry, _: &[u8]| {
            events.extend(entry.details.get("appliance").map(|name| (entry.event.clone(), name.clone())));
            true
        };
        token.read_audit_log(read_write_access(&so), 1, take).unwrap();
        events
    };
    assert_eq!(identity_events(), [("token-initialized".into(), here.fingerprint())]);
    // A file restored by Strongroom 0.1.0 has no host identity. The next login of an officer generates one, exactly
    // once, and the audit log records that.
    let store = token.store().unwrap();
    let file = rusqlite::Connection::open(&fixture.config.path).unwrap();
    let row = || {
        file.query_row("SELECT value FROM meta WHERE name = 'appliance'", [], |row| row.get::<_, Vec<u8>>(0))
    };
    let kept = row().unwrap();
    file.execute("DELETE FROM meta WHERE name = 'appliance'", []).unwrap();
    assert_eq!(load_host_identity(&store).unwrap(), None);
    assert!(token.verify(&mut |_, _| {}).unwrap().faults.is_empty());
    token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    assert_eq!(token.host_identity().unwrap(), None, "users bring none");
    let first = identity_events();
    let now = token.host_identity().unwrap().unwrap();
    assert_ne!(now, here);
    assert_eq!(first[1], ("appliance-made".into(), now.fingerprint()));
    assert_eq!(identity_events().len(), 2);
    // Tampering with the stored host identity is detected, whether a byte is changed or the value is truncated.
    let mut changed = row().unwrap();
    changed[20] ^= 1;
    for wrong in [changed, kept[..40].to_vec()] {
        file.execute("UPDATE meta SET value = ? WHERE name = 'appliance'", [wrong]).unwrap();
        assert_eq!(token.host_identity().err(), Some(Error::DeviceError));
        let faults = token.verify(&mut |_, _| {}).unwrap().faults;
        assert_eq!(faults, ["this host's identity key (appliance user, AU) was altered"]);
    }
    token.initialize(OFFICER_PIN, "anew").unwrap();
    let reinitialised = token.host_identity().unwrap().unwrap();
    assert!(reinitialised != here && reinitialised != now);
}
