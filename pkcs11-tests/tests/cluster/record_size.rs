//! A cluster refuses a record that etcd would reject, and lets users get rid of one that it already has.

use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output};
use pkcs11_tests::keys::{SUSPENDED, bytes, number, set, yes};
use pkcs11_tests::managed::{ManagedHost, wait_until_converged};
use pkcs11_tests::{Module, PIN, RW, call};

/// The limit that the manual states.
const MAX_RECORD_BYTES: usize = 1532 << 10;

#[test]
fn record_that_is_too_large_for_etcd_is_refused_before_the_commit() {
    let (host, module) = (ManagedHost::new("hsm-a"), Module::load());
    let restart_with = |config: &str| {
        call!(module, C_Finalize, std::ptr::null_mut());
        let path = host.directory().join("program.toml");
        std::fs::write(&path, format!("[[slot]]\nid = 0\npath = 'token.db'\n{config}")).unwrap();
        module.initialize(&path).unwrap();
        let session = module.session(RW).unwrap();
        module.login(session, CKU_USER, PIN).unwrap();
        session
    };
    let create = |session, label: &str, size| {
        let (label, id) = (bytes(CKA_LABEL, label.as_bytes()), bytes(CKA_ID, &vec![1; size]));
        module.generate(session, CKM_AES_KEY_GEN, &[yes(CKA_TOKEN), number(CKA_VALUE_LEN, 32), label, id])
    };
    let find = |session, label: &str| module.find(session, &[bytes(CKA_LABEL, label.as_bytes())]).unwrap();

    host.run(&["init"]);
    create(restart_with(""), "old", 1600 << 10).unwrap();
    let backup = host.directory().join("backup");
    let backup_command = |words: &[&str]| {
        let mut command = host.command(&[]);
        command
            .args(words)
            .arg(&backup)
            .env("STRONGROOM_BACKUP_PASSPHRASE", "a long passphrase for a backup");
        command
    };
    backup_command(&["backup", "create", "--out"]).expect_success();
    let created = host.create_command().run();
    assert_contains(&combined_output(&created), "is too large for etcd");
    assert!(created.status.success());

    let session = restart_with("[slot.cluster]\nmanaged = true\ndurability = 'local'");
    assert_eq!(create(session, "new", MAX_RECORD_BYTES), Err(CKR_DEVICE_MEMORY));
    assert!(find(session, "new").is_empty());
    let largest =
        (1..20).find_map(|step| create(session, "new", MAX_RECORD_BYTES - 256 * step).ok()).unwrap();
    assert_eq!(set(&module, session, largest, CKA_LABEL, &[b'x'; 300]), CKR_DEVICE_MEMORY);
    pkcs11_tests::create_crypto_user(&host.config, "bob", b"bob-password");
    assert_contains(&host.run_expecting_failure(&["key", "share", "new", "bob"]), "etcd takes at most");
    assert_eq!(set(&module, session, largest, SUSPENDED, &[CK_TRUE]), CKR_OK);

    let old = find(session, "old")[0];
    assert_eq!(set(&module, session, old, CKA_LABEL, &[b'x'; 300]), CKR_DEVICE_MEMORY);
    assert_eq!(set(&module, session, old, CKA_DECRYPT, &[CK_FALSE]), CKR_OK);
    assert_eq!(set(&module, session, old, SUSPENDED, &[CK_TRUE]), CKR_OK);
    let old_id = String::from_utf8(module.attribute(session, old, CKA_UNIQUE_ID).unwrap()).unwrap();
    assert_contains(&combined_output(&created), &old_id);
    module.destroy(session, old).unwrap();
    let restore = backup_command(&["backup", "restore", "--merge", "--only-key", &old_id]).expect_failure();
    assert_contains(&restore, "etcd takes at most");
    // etcd has accepted the largest record.
    wait_until_converged(&[&host]);

    // Only the operator knows the limit of an external etcd. Nothing connects to this one.
    host.stop();
    let external = format!(
        "[slot.cluster]\nendpoints = ['https://{}']\nca = 'a'\ncertificate = 'a'\nkey = 'a'\n\
         durability = 'local'\nbackground = false\n",
        host.address
    );
    create(restart_with(&external), "unlimited", 1600 << 10).unwrap();
    let session = restart_with(&format!("{external}max_request_bytes = 100000"));
    assert_eq!(create(session, "limited", 100_000), Err(CKR_DEVICE_MEMORY));
}
