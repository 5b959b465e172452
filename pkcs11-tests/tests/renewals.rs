//! Certificates that are renewed, and how a key and its certificates find each other without anybody minding ids.

mod vault;

use vault::Vault;

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).expect("text")
}

/// A vault with the CA `root` in files, and the key `web`.
fn house() -> Vault {
    let vault = Vault::new();
    vault.openssl("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out root.key");
    vault.openssl("req -x509 -new -key root.key -subj /CN=root -days 3000 -out root.crt");
    vault.said(&["key", "create", "web"]);
    vault
}

/// A certificate of the CA for a key, in FILE.
fn issue(vault: &Vault, key: &str, days: u32, file: &str) {
    let _ = std::fs::remove_file(vault.path("request"));
    vault.said(&["certificate", "request", key, "--subject", "CN=www.example.org", "--out", "request"]);
    vault.openssl(&format!(
        "x509 -req -in request -CA root.crt -CAkey root.key -CAcreateserial -days {days} -out {file}"
    ));
}

/// The labels of the certificates, and when they end.
fn certificates(vault: &Vault) -> Vec<(String, String)> {
    let all = vault.json(&["certificate", "list"]);
    let all = all["certificates"].as_array().expect("a list").clone();
    let field = |row: &serde_json::Value, name: &str| row[name].as_str().expect("text").to_owned();
    all.iter().map(|row| (field(row, "label"), field(row, "not_after"))).collect()
}

#[test]
fn a_renewed_certificate_takes_the_place_of_the_old_one() {
    let vault = house();
    for (days, file) in [(10, "first.crt"), (20, "second.crt"), (5, "early.crt"), (30, "third.crt")] {
        issue(&vault, "web", days, file);
    }
    vault.said(&["certificate", "import", "first.crt", "--label", "www"]);
    let first = certificates(&vault);
    vault.said(&["certificate", "import", "second.crt"]);
    let second = certificates(&vault);
    assert_eq!((first.len(), second.len()), (1, 1));
    assert!(second[0].0 == "www" && second[0].1 > first[0].1, "{second:?}");
    // One that ends earlier replaces nothing, and `--beside` neither.
    vault.said(&["certificate", "import", "early.crt", "--label", "www"]);
    assert_eq!(certificates(&vault).len(), 2);
    vault.said(&["certificate", "import", "third.crt", "--label", "www", "--beside"]);
    assert_eq!(certificates(&vault).len(), 3);
    // Programs take the first one that they find: that is good longest.
    let tool = ["--list-objects", "--type", "cert"];
    let found = vault.pkcs11_tool(&tool);
    assert_eq!(found.matches("Certificate Object").count(), 3, "{found}");
    let read = ["--read-object", "--type", "cert", "--label", "www", "--output-file", "found.der"];
    vault.pkcs11_tool(&read);
    let end = |words: &str| text(vault.openssl(words));
    assert_eq!(end("x509 -in found.der -noout -enddate"), end("x509 -in third.crt -noout -enddate"));
}

#[test]
fn certificates_of_other_keys_stay() {
    let vault = house();
    vault.said(&["key", "create", "other"]);
    issue(&vault, "web", 10, "web.crt");
    issue(&vault, "other", 20, "other.crt");
    vault.said(&["certificate", "import", "web.crt"]);
    vault.said(&["certificate", "import", "other.crt"]);
    assert_eq!(certificates(&vault).len(), 2, "of one name and issuer, for two keys");
    // A chain in the wrong order: each certificate gets the id of its own key.
    let chain = ["root.crt", "renewed.crt"];
    issue(&vault, "web", 30, chain[1]);
    let both = chain.map(|file| std::fs::read_to_string(vault.path(file)).expect("a certificate")).concat();
    vault.write("chain.pem", both);
    vault.said(&["certificate", "import", "chain.pem"]);
    let all = vault.json(&["certificate", "list"]);
    let id = vault.json(&["key", "info", "web"])["key_id"].clone();
    let rows = all["certificates"].as_array().expect("a list");
    assert_eq!((rows.len(), rows.iter().filter(|row| row["key_id"] == id).count()), (3, 1), "{all}");
}

#[test]
fn a_key_gets_together_with_its_certificate() {
    let vault = house();
    // Made without a CKA_ID, as OpenBao's manual does it.
    vault.pkcs11_tool(&["--keypairgen", "--key-type", "rsa:2048", "--label", "shop"]);
    let shop = vault.json(&["key", "info", "shop"])["key_id"].clone();
    assert_eq!(shop.as_str().map(str::len), Some(40));
    vault.pkcs11_tool(&["--keypairgen", "--key-type", "rsa:2048", "--label", "till", "--id", "07"]);
    for (key, id) in [("shop", shop), ("till", "07".into())] {
        issue(&vault, key, 10, "one.crt");
        vault.openssl("x509 -in one.crt -outform der -out one.der");
        // The id that NSS computes: the SHA-1 of the modulus.
        let modulus = text(vault.openssl("x509 -in one.crt -noout -modulus"));
        let modulus = modulus.trim().strip_prefix("Modulus=").expect("a modulus");
        let bytes = (0..modulus.len()).step_by(2).map(|at| u8::from_str_radix(&modulus[at..at + 2], 16));
        std::fs::write(vault.path("modulus"), bytes.collect::<Result<Vec<_>, _>>().expect("hex"))
            .expect("file");
        let digest = text(vault.openssl("dgst -sha1 -r modulus"));
        let computed = digest.split(' ').next().expect("a digest");
        let write = ["--write-object", "one.der", "--type", "cert", "--label", key, "--id", computed];
        vault.pkcs11_tool(&write);
        let all = vault.json(&["certificate", "list"]);
        let row = all["certificates"].as_array().expect("a list").iter().find(|row| row["label"] == key);
        assert_eq!(row.expect("the certificate")["key_id"], id, "{key}");
    }
}

/// Everybody sees the public half of a version that waits, and can make a certificate for it.
#[test]
fn the_certificate_of_another_user_finishes_no_rotation() {
    let vault = house();
    vault.said(&["key", "rotate", "web"]);
    issue(&vault, "web.next", 10, "next.crt");
    vault.said(&["certificate", "import", "next.crt", "--user", "bob"]);
    assert_eq!(vault.json(&["key", "rotate", "web"])["waits"], true);
    let said = vault.said(&["key", "rotate", "web"]);
    assert!(said.contains("another user") && said.contains("key rotate web --finish"), "{said}");
    assert_eq!(vault.json(&["key", "rotate", "web", "--finish"])["waits"], false);
}
