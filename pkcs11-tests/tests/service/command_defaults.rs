//! The command creates the same keys at a service as on the token file, whatever the slot's `defaults` are.

use pkcs11_tests::cheap_config;
use pkcs11_tests::cli::words;
use pkcs11_tests::network::{Host, enroll};
use pkcs11_tests::officer::Machine;

#[test]
fn a_slots_defaults_do_not_reach_the_command() {
    for defaults in ["cloudhsm", "softhsm2"] {
        let (_directory, config) = cheap_config();
        let text = std::fs::read_to_string(&config).expect("the configuration");
        let text = text.replacen("[[slot]]\n", &format!("[[slot]]\ndefaults = \"{defaults}\"\n"), 1);
        assert!(text.contains(defaults));
        std::fs::write(&config, text).expect("the configuration");
        let local = Machine::at(&config);
        local.run(&["init"]);
        let host = Host::start(&config);
        let client = Machine::at(&enroll(&[&host], "desk", &[]));
        for line in [
            "key create NAME",
            "key create NAME --type AES-256",
            "key create NAME --type HMAC",
            "key generate-symmetric aes --key-length-bytes 16 --label NAME --attributes extractable=true",
            "key generate-asymmetric-pair ec --curve p256 --public-label pub --private-label NAME --public-attributes wrap=true",
        ] {
            let describe = |at: &Machine| {
                at.run(&words(line));
                let info = at.run_for_json(&words("key info NAME"));
                at.run(&words("key delete NAME --with-public --yes"));
                ["uses", "sensitive", "extractable", "private"].map(|field| info[field].clone())
            };
            assert_eq!(describe(&client), describe(&local), "{defaults}: {line}");
        }
    }
}
