//! Tests keys that were sent by mail, and passphrases that are typed on another system.

use pkcs11_tests::cli::{CliFixture, assert_contains};

const SHELL_FUNCTIONS: &str = r#"
    keygen() { strongroom approver keygen $1 --memory-kib 8 --passes 1; }
    mail() { printf 'Gr\xfc\xdfe, here it is:\r\n'; fold -w 50 $1 | sed 's/^/> /; s/$/\r/'; echo Dave; }
    export STRONGROOM_APPROVER_PASSPHRASE=a-long-passphrase
"#;

#[test]
fn keys_survive_mail() {
    let fixture = CliFixture::new();
    let run = |script: &str| fixture.run_shell(&format!("{SHELL_FUNCTIONS}{script}"));
    run(r#"keygen own >own.pub
        for type in ed25519 ecdsa rsa; do ssh-keygen -q -t $type -N '' -C alice -f $type; done
        for key in own ed25519 ecdsa rsa; do
            mail $key.pub >mailed
            test "$(strongroom approver show mailed)" = "$(strongroom approver show $key)"
            strongroom approver add $key --public-key "$(sed 1d mailed)"
        done
        fold -w 76 own | tr '\n' '\r' >mailed; strongroom approver show mailed --check
        strongroom backup recovery-key generate --out recovery >recovery.pub
        strongroom backup create --out backup --recipient "$(mail recovery.pub | sed 1d)"
        mail recovery >mailed; strongroom backup verify backup --recovery-key mailed"#);
    for (text, reason) in [
        ("sed 's/^/# /' rsa.pub", "it is empty"),
        ("mail own.pub; mail rsa.pub", "more than one key"),
        ("cut -c-150 own.pub; mail rsa.pub", "incomplete or mistyped"),
        ("sed 's/..... alice/ alice/' ed25519.pub", "damaged"),
    ] {
        run(&format!("{{ {text}; }} >bad"));
        assert_contains(&fixture.expect_failure(1, &["approver", "show", "bad"]), reason);
    }
}

#[test]
fn passphrase_of_a_file_opens_it_in_every_encoding() {
    let spellings = [r"long-gr\xc3\xbcn-phrase", r"long-gru\xcc\x88n-phrase", r"long-gr\xfcn-phrase"];
    for (index, first) in spellings.into_iter().enumerate() {
        let second = spellings[(index + 1) % spellings.len()];
        CliFixture::new().run_shell(&format!(r#"{SHELL_FUNCTIONS}
            enter() {{ printf "$1" >phrase; export STRONGROOM_{{APPROVER_PASSPHRASE,BACKUP_PASSPHRASE,KEY_PASSWORD}}=$(cat phrase); }}
            umask 077; enter '{first}'
            keygen approver; strongroom backup create --out backup; strongroom seal add --passphrase-file phrase
            openssl genpkey -algorithm ed25519 -aes256 -pass file:phrase -out key.pem
            sed '/^\[\[slot\]\]/a seal.passphrase_file = "phrase"' strongroom.toml >sealed.toml
            for opening in 'approver show approver --check' 'backup verify backup' 'key import key.pem' \
                'key list --config sealed.toml'; do
                enter long-grun-phrase; strongroom $opening && exit 1
                enter '{second}\r\n'; strongroom $opening
            done"#));
    }
}
