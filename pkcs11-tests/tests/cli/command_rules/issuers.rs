//! `certificate sign` warns of its issuers' limits, and a closed root signs what its approvers have read.

use super::{Sandbox, fixture, seeded_rng};
use pkcs11_tests::cli::assert_contains;

const LIMITS: &[&str] = &[
    "nameConstraints=critical,permitted;DNS:example.org",
    "nameConstraints=critical,permitted;DNS:.example.org,excluded;DNS:a.example.org",
    "nameConstraints=critical,permitted;IP:10.0.0.0/255.0.0.0",
    "nameConstraints=critical,excluded;IP:10.1.0.0/255.255.0.0,excluded;email:.example.org",
    "nameConstraints=critical,permitted;email:example.org,permitted;URI:.example.org",
    "nameConstraints=critical,permitted;dirName:within",
    "extendedKeyUsage=clientAuth",
    "policyConstraints=requireExplicitPolicy:1",
    "basicConstraints=critical,CA:true,pathlen:0",
];
const SUBJECTS: &[&str] = &[
    "/O=Example/CN=a",
    "/O=EXAMPLE/CN=a.example.org",
    "/O=Other/CN=example.com",
    "/CN=a/emailAddress=a@b.example.org",
];
const NAMES: &[&str] = &[
    "DNS:example.org",
    "DNS:b.A.Example.org",
    "DNS:badexample.org",
    "DNS:*.example.org",
    "IP:10.1.2.3",
    "IP:11.0.0.1",
    "IP:::1",
    "email:a@example.org",
    "email:a@example.com",
    "URI:https://a.example.org:1/b",
    "URI:https://example.org/",
    "URI:urn:a",
];

#[test]
fn a_warning_comes_exactly_if_openssl_rejects_the_certificate() {
    let mut rng = seeded_rng();
    let mut verdicts = [0; 2];
    for (limit, limited) in LIMITS.iter().flat_map(|limit| [(limit, "upper"), (limit, "issuer")]) {
        let sandbox = fixture().copy();
        sandbox.output(&format!(
            r#"for ca in top upper issuer; do
                limit=; [ $ca != {limited} ] || limit='{limit}'
                printf '[ca]\nbasicConstraints=critical,CA:true\nkeyUsage=keyCertSign\n%s\n[within]\nO=Example\n' "$limit" >ca.cnf
                openssl req -x509 -config ca.cnf -extensions ca -newkey ed25519 -nodes -keyout $ca.key -subj /O=Example/CN=$ca \
                    ${{parent:+-CA $parent.crt -CAkey $parent.key}} -out $ca.crt
                parent=$ca
            done
            cat issuer.crt upper.crt >chain.pem; strongroom key import issuer.key"#
        ));
        let source = rng.choose(&["", "--ca-certificate chain.pem"]);
        if source.is_empty() {
            sandbox.output("strongroom certificate import chain.pem");
        }
        for _ in 0..6 {
            let request =
                format!("-subj {} -addext 'subjectAltName={}'", rng.choose(SUBJECTS), rng.choose(NAMES));
            let usage = rng.choose(&["server", "client"]);
            let text = sandbox.output(&format!(
                "openssl req -new -key plain.key {request} -out new.csr
                strongroom certificate sign issuer new.csr --days 1 --use {usage} {source} 2>&1 >new.crt"
            ));
            let judged = sandbox.run(&format!("openssl verify -CAfile top.crt -untrusted chain.pem -policy_check -purpose ssl{usage} new.crt"));
            assert_eq!(
                text.contains("Warning"),
                !judged.succeeded,
                "{limited} {limit} {request}\n{text}{}",
                judged.text()
            );
            verdicts[usize::from(judged.succeeded)] += 1;
        }
    }
    assert!(verdicts.iter().all(|count| *count > 15), "{verdicts:?}");
}

const CEREMONY_FUNCTIONS: &str = r#"
    export STRONGROOM_APPROVER_PASSPHRASE=$(cat passphrase)
    both='--approver-key ann.key --approver-key ben.key'
    approved() { make_request approval request "$@"; strongroom approval sign $(cat request) $both --yes; strongroom "$@"; }
    sign_as() { # sign_as READ SIGNED
        strongroom key open root $both --digest $(strongroom --json certificate show $1.tbs | jq -r .data.digest) -- \
            strongroom certificate sign root $2.tbs --from-unsigned --out $2.crt
    }
"#;

fn closed_root(key_type: &str) -> Sandbox {
    let sandbox = fixture().copy();
    sandbox.output(&format!(
        "{CEREMONY_FUNCTIONS} strongroom key create root --type {key_type} --approvers ann,ben --needs 2
        strongroom certificate self-sign root --ca --unsigned --out root.tbs
        sign_as root root; strongroom certificate import root.crt"
    ));
    sandbox
}

#[test]
fn approvers_open_a_root_for_the_certificate_that_they_have_read() {
    for key_type in ["P-384", "RSA-2048", "Ed25519"] {
        let text = closed_root(key_type).output(&format!(
            "{CEREMONY_FUNCTIONS} for name in read other; do
                strongroom certificate sign root site.csr --ca --crl-url http://a/crl --issuer-url http://a/crt --unsigned >$name.tbs
            done
            sign_as read other && exit 1
            strongroom certificate sign ca read.tbs --from-unsigned && exit 1
            strongroom certificate sign ca site.csr --unsigned | strongroom certificate sign ca /dev/stdin && exit 1
            sign_as read read; openssl verify -CAfile root.crt read.crt
            openssl asn1parse -in read.crt -strparse 4 -noout -out signed.der; grep -v ^- read.tbs | base64 -d | cmp - signed.der
            strongroom audit list --event use | grep $(sha256sum <signed.der | cut -c-64)
            strongroom audit list --json --event generate-pair | grep $(fingerprint ann)
            strongroom certificate show read.tbs; openssl x509 -in read.crt -noout -text"
        ));
        for part in [
            "ann,ben",
            "path length 0",
            "CRL at [\"http://a/crl",
            "URI:http://a/crl",
            "CA Issuers - URI:http://a/crt",
        ] {
            assert_contains(&text, part);
        }
    }
}

#[test]
fn only_its_approvers_let_a_retired_root_sign_for_longer() {
    let text = closed_root("P-256").output(&format!(
        "{CEREMONY_FUNCTIONS} rotate() {{ approved key rotate root; approved key rotate root --finish 2>&1; }}
        signs_later() {{
            FAKETIME=+3d LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1) \\
                strongroom key open root.v1 $both -- strongroom crypto sign root.v1 data
        }}
        rotate
        strongroom key set-validity root.v1 --until 2099-01-01 && exit 1
        strongroom key set-validity root --until 2099-01-01
        signs_later && exit 1
        approved key set-validity root.v1 --until 2098-01-01; signs_later
        rotate; signs_later
        approved key rotate root --retire-now; ! signs_later"
    ));
    assert_contains(&text, "signs no revocation list");
}

#[test]
fn an_unsigned_certificate_shows_each_name_with_its_form() {
    let text = fixture().copy().output(
        "openssl req -new -key plain.key -subj /CN=a -addext 'subjectAltName=critical,DNS:10.0.0.1,otherName:1.2.3;UTF8:admin' |
            strongroom certificate sign ca /dev/stdin --unsigned | strongroom certificate show /dev/stdin",
    );
    assert_contains(&text, r#"subjectAltName (critical): DNS:"10.0.0.1" otherName:"1.2.3=admin""#);
}
