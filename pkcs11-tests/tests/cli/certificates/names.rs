//! Tests how distinguished names are printed and parsed, and the default subject and host names of new requests and
//! certificates.

use super::{CliFixture, decode_utf8};

/// Returns the subject of a certificate or request as OpenSSL prints it, with each value as hex-encoded DER.
fn read_der_subject(vault: &CliFixture, kind: &str, file: &str) -> String {
    decode_utf8(
        vault.openssl(&format!("{kind} -in {file} -noout -subject -nameopt RFC2253,dump_all,dump_der,oid")),
    )
}

fn certificate_details(vault: &CliFixture, file: &str) -> (String, Vec<String>) {
    let details = vault.json(&["certificate", "show", file]);
    let names = serde_json::from_value(details["names"].clone()).expect("names");
    (details["subject"].as_str().expect("a subject").to_owned(), names)
}

#[test]
fn a_printed_subject_reads_back_as_the_same_name() {
    let vault = CliFixture::new();
    vault.checked_output(&["key", "create", "key"]);
    let long = format!("2.5.4.3={}", "n".repeat(65));
    for subject in [
        "CN=Root,O=Example",
        r"CN=a\, b\+c,O=\#1 \<x\>\;\20",
        r#"CN=ends in \\\, or \\,O=\ \"quoted\" a=b/c"#,
        "OU=a+CN=multi,DC=example,DC=org",
        "CN=Müller 株式会社,L=Zürich,C=CH",
        r"CN=new\0Aline\E2\80\AE",
        "1.2.3.4=#130161,emailAddress=a@example.org,serialNumber=7,UID=u,SN=s",
        "2.5.4.3=#020101,2.5.4.10=#0c00",
        &long,
    ] {
        let sign = |subject: &str, file: &str| {
            vault.checked_output(&[
                "certificate",
                "self-sign",
                "key",
                "--subject",
                subject,
                "--out",
                file,
                "--force",
            ])
        };
        sign(subject, "first.pem");
        let record = vault.checked_output(&["certificate", "show", "first.pem"]);
        let printed = record.lines().find_map(|line| line.strip_prefix("subject")).expect("a subject").trim();
        assert_eq!(printed, subject);
        assert_eq!(vault.json(&["certificate", "show", "first.pem"])["issuer"], subject);
    }
}

#[test]
fn renewed_ca_keeps_subject_encoding_and_key_identifier() {
    let vault = CliFixture::new();
    // The old certificate has an unusual key identifier. Its subject uses PrintableString and BMPString, whereas
    // `strongroom` would write UTF8String.
    vault.write("old.cnf", "[req]\ndistinguished_name = dn\nstring_mask = pkix\n[dn]\n");
    vault.run_shell(
        "openssl req -x509 -config old.cnf -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ca.key -utf8 \
             -subj '/C=CH/O=Zürich, Inc./CN=Root' -addext basicConstraints=critical,CA:TRUE \
             -addext subjectKeyIdentifier=0102030405 -out ca.pem
         strongroom key import ca.key; strongroom certificate import ca.pem; strongroom key create web
         strongroom certificate request web --host www.example.org --out web.csr
         strongroom certificate sign ca web.csr --out web.pem",
    );
    let listed = vault.json(&["certificate", "list"])["certificates"][0].clone();
    let subject = r"CN=Root,O=Zürich\, Inc.,C=CH";
    assert_eq!((&listed["subject"], &listed["issuer"]), (&subject.into(), &subject.into()));
    for options in [&[][..], &["--subject", subject]] {
        let renew = ["certificate", "self-sign", "ca", "--ca", "--out", "renewed.pem", "--force"];
        vault.checked_output(&[&renew[..], options].concat());
        assert_eq!(
            read_der_subject(&vault, "x509", "renewed.pem"),
            read_der_subject(&vault, "x509", "ca.pem")
        );
        vault.openssl("verify -CAfile renewed.pem web.pem");
    }
    assert!(decode_utf8(vault.run(&["certificate", "self-sign", "ca"]).stderr).contains("add --ca"));
}

#[test]
fn request_subject_defaults_to_first_host_or_current_certificate() {
    let vault = CliFixture::new();
    vault.checked_output(&["key", "create", "web"]);
    let request = |words: &str| {
        vault.run_shell(&format!("strongroom certificate request --out r.csr --force {words}"));
        let (subject, names) = certificate_details(&vault, "r.csr");
        format!("{subject} | {}", names.join(" "))
    };
    assert_eq!(request("web"), "CN=web | ");
    assert_eq!(request("web --host a.example b.example"), "CN=a.example,OU=web | a.example b.example");
    let long = format!("{0}.{0}.example", "n".repeat(40));
    assert_eq!(request(&format!("web --host {long}")), format!("OU=web | {long}"));

    vault.run_shell(
        "strongroom certificate self-sign web --subject CN=a.example,O=Example --host a.example 192.0.2.1 --out web.pem
         strongroom certificate import web.pem",
    );
    let current = "CN=a.example,O=Example | a.example 192.0.2.1";
    assert_eq!(request("web"), current);
    assert_eq!(request("web --subject CN=a.example,O=Example"), current);
    assert_eq!(request("web --subject CN=other"), "CN=other | ");
    assert_eq!(request("web --host b.example a.example"), "CN=a.example,O=Example | b.example a.example");
    assert_eq!(request("web --host b.example"), "CN=b.example,OU=web | b.example");
    vault.checked_output(&["key", "rotate", "web"]);
    assert_eq!(request("web.next"), current);
    assert_eq!(read_der_subject(&vault, "req", "r.csr"), read_der_subject(&vault, "x509", "web.pem"));
    vault.checked_output(&["key", "rotate", "web", "--retire-now"]);
    assert_eq!(request("web"), current);
}
