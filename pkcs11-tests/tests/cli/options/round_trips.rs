//! Tests that values which commands print are accepted, with the same meaning, by the options that take such values.

use super::advice;
use super::sandbox::{Sandbox, fixture, shell_quote};
use serde_json::Value;
use std::collections::BTreeSet;

fn json_to_string(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Returns the value of `field` from each row of a JSON listing.
fn extract_column(list: &Value, field: &str) -> Vec<String> {
    let rows = list.as_object().and_then(|fields| fields.values().find_map(Value::as_array)).expect("rows");
    rows.iter().map(|row| json_to_string(&row[field])).collect()
}

/// Runs commands in one process with one login, and returns their JSON results. Each must succeed.
fn run_batch(sandbox: &Sandbox, lines: &[String]) -> Vec<Value> {
    let input = shell_quote(&lines.join("\n"));
    let run = sandbox.run(&format!("echo {input} | strongroom --json interactive --no-history"));
    let responses: Vec<Value> =
        run.stdout.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    assert_eq!(responses.len(), lines.len(), "{}", run.text());
    for (line, response) in lines.iter().zip(&responses) {
        assert_eq!(response["error_code"], 0, "{line}: {response}");
    }
    responses.into_iter().map(|mut response| response["data"].take()).collect()
}

#[test]
fn unusual_labels_round_trip_through_all_outputs() {
    let sandbox = fixture().copy();
    for label in
        ["my key", "it's \"$HOME\"", "-dash", "two\nlines\t\u{1b}[1m", "schlüssel\u{202e}", r"back\slash"]
    {
        let id =
            json_to_string(&sandbox.json(&format!("key create --type HMAC -- {}", shell_quote(label)))["id"]);
        let table = sandbox.output(&format!("strongroom key list --filter key-reference={id}"));
        let cell = shell_quote(table.lines().nth(1).and_then(|row| row.split("  ").next()).expect("a row"));
        let responses = run_batch(
            &sandbox,
            &[
                format!("key info -- {cell}"),
                format!("key list --filter attr.label={cell}"),
                format!("crypto sign --data x -- {cell}"),
            ],
        );
        assert_eq!(
            (json_to_string(&responses[0]["id"]), json_to_string(&responses[0]["label"])),
            (id.clone(), label.to_owned())
        );
        assert_eq!(extract_column(&responses[1], "id"), [id.as_str()], "{label:?}");
        for (command, key_state) in [("suspend", "in use"), ("rotate", "")] {
            let output = sandbox.output(&format!("strongroom key {command} -- {}", shell_quote(label)));
            let [next] = &advice::extract_command_lines(&output)[..] else {
                panic!("expected exactly one suggested command in: {output}")
            };
            sandbox.output(&format!("strongroom {next}"));
            let is_in_use = sandbox.json(&format!("key info {id}"))["state"] == key_state;
            assert_eq!(is_in_use, command == "suspend", "{label:?}: {next}");
        }
    }
}

#[test]
fn unlabelled_key_can_be_selected_by_its_listed_name() {
    let sandbox = fixture().copy();
    let made =
        sandbox.json("key generate-symmetric generic-secret --key-length-bytes 32 --label '' --id 6a617661");
    let name = &extract_column(
        &sandbox.json(&format!("key list --filter key-reference={}", json_to_string(&made["id"]))),
        "label",
    )[0];
    run_batch(&sandbox, &[format!("key info {name}"), format!("crypto sign {name} --data x")]);
}

/// Returns the shell completions that are offered after `words`.
fn list_completions(sandbox: &Sandbox, words: &str) -> Vec<String> {
    let offered = sandbox.output(&format!("STRONGROOM_COMPLETE=fish strongroom -- strongroom {words} ''"));
    offered.lines().filter_map(|line| line.split('\t').next()).map(str::to_owned).collect()
}

#[test]
fn key_types_curves_and_attributes_round_trip() {
    let sandbox = fixture().copy();
    let mut types = list_completions(&sandbox, "key create k --type");
    assert!(
        ["P-256", "RSA-3072", "AES-256"].iter().all(|name| types.contains(&(*name).to_owned())),
        "{types:?}"
    );
    let parses = types.iter().map(|name| format!("key create k --type {name}")).collect();
    super::assert_no_failures(&advice::collect_parse_failures(&parses));
    // Skip RSA, because generating a large key takes seconds.
    types.retain(|name| !name.starts_with("RSA"));
    let pair = |label: &str, kind: &str| {
        format!("key generate-asymmetric-pair {kind} --public-label {label} --private-label {label}")
    };
    let curves = list_completions(&sandbox, "key generate-asymmetric-pair ec --curve");
    let mut lines: Vec<_> = types.iter().map(|name| format!("key create k-{name} --type {name}")).collect();
    lines.extend(curves.iter().map(|name| pair(&format!("k-{name}"), &format!("ec --curve {name}"))));
    lines.extend([
        pair("a", "ml-dsa --parameter-set ML-DSA-65"),
        pair("b", "ml-kem --parameter-set ML-KEM-768"),
    ]);
    lines.push(pair(
        "c",
        "ec --curve p256 --private-attributes allowed-mechanisms=ecdsa,ecdsa-sha256 end-date=2099-01-02",
    ));
    run_batch(&sandbox, &lines);
    let list = sandbox.json("key list");
    let rows = list["keys"].as_array().expect("keys").iter().filter(|row| row["class"] != "public");
    let rows: Vec<_> = rows.collect();
    let infos = run_batch(
        &sandbox,
        &rows.iter().map(|row| format!("key info {}", json_to_string(&row["id"]))).collect::<Vec<_>>(),
    );
    let (mut filters, mut remade) = (Vec::new(), BTreeSet::new());
    for (row, info) in rows.iter().zip(&infos) {
        let fields = "label class owner key_type curve key_id check_value sensitive never_extractable end_date allowed_mechanisms";
        let mut terms: Vec<_> = fields.split(' ').map(|field| (field.to_owned(), &info[field])).collect();
        terms.push(("type".into(), &row["type"]));
        terms.extend(
            info["uses"]
                .as_array()
                .expect("uses")
                .iter()
                .map(|name| (json_to_string(name), &Value::Bool(true))),
        );
        let terms = terms.iter().filter(|(_, value)| !value.is_null() && *value != "");
        let terms: Vec<_> = terms
            .map(|(name, value)| shell_quote(&format!("attr.{name}={}", json_to_string(value))))
            .collect();
        filters.push(format!("key list --filter {}", terms.join(" ")));
        remade.extend(
            [&row["type"], &row["algorithm"], &info["curve"]]
                .into_iter()
                .filter_map(Value::as_str)
                .map(str::to_owned),
        );
    }
    for ((row, found), filter) in rows.iter().zip(run_batch(&sandbox, &filters)).zip(&filters) {
        assert_eq!(extract_column(&found, "id"), [json_to_string(&row["id"])], "{filter}");
    }
    let printed_curves: BTreeSet<_> = infos.iter().filter_map(|info| info["curve"].as_str()).collect();
    for curve in printed_curves {
        let lines = [
            pair(&format!("again-{curve}"), &format!("ec --curve {curve}")),
            format!("key info again-{curve}"),
        ];
        assert_eq!(run_batch(&sandbox, &lines)[1]["curve"], curve);
    }
    super::assert_no_failures(&advice::collect_parse_failures(
        &remade.iter().map(|name| format!("key create k --type {name}")).collect(),
    ));
}

#[test]
fn an_id_in_bare_hex_is_not_silently_stored_as_text() {
    let run = fixture().copy().run("strongroom key set-attribute aes --name id --value 0b0c");
    assert!(run.succeeded && run.stderr.contains("0x0b0c"), "{}", run.text());
}

#[test]
fn mechanisms_and_error_codes_round_trip() {
    let sandbox = fixture().copy();
    let list = sandbox.json("mechanism list");
    let names = extract_column(&list, "mechanism");
    // Test only every seventh mechanism, because the CLI rebuilds its argument parser for each command, which is slow.
    for field in ["mechanism", "number"] {
        let values = extract_column(&list, field).into_iter().step_by(7);
        let responses =
            run_batch(&sandbox, &values.map(|value| format!("mechanism info {value}")).collect::<Vec<_>>());
        assert!(
            responses
                .iter()
                .map(|info| json_to_string(&info["mechanism"]))
                .eq(names.iter().step_by(7).cloned())
        );
    }
    let signed = sandbox.json("crypto sign site --data x");
    let (mechanism, signature) = (json_to_string(&signed["mechanism"]), json_to_string(&signed["signature"]));
    sandbox.json(&format!("crypto verify site --data x --mechanism {mechanism} --signature {signature}"));
    let failed =
        sandbox.run(&format!("strongroom --json crypto verify site --data y --signature {signature}"));
    let code = json_to_string(&serde_json::from_str::<Value>(&failed.stdout).expect("JSON")["pkcs11_error"]);
    assert!(sandbox.output(&format!("strongroom explain {code}")).contains("CKR_SIGNATURE_INVALID"));
}

#[test]
fn users_roles_clients_and_key_stores_round_trip() {
    let sandbox = fixture().copy();
    let users = sandbox.json("user list");
    for user in users["users"].as_array().expect("users").iter().filter(|user| user["role"] != "AU") {
        let (name, role, id) =
            (json_to_string(&user["username"]), json_to_string(&user["role"]), json_to_string(&user["id"]));
        assert_eq!(sandbox.json(&format!("user create {name}2 --role {role}"))["role"], role);
        sandbox.output(&format!("strongroom user unlock {name}; strongroom user unlock {id}"));
        let about =
            |who: &str| sandbox.output(&format!("strongroom audit list --event user-created --about {who}"));
        assert_eq!(about(&name), about(&id));
    }
    let client = &extract_column(&sandbox.json("serve clients"), "name")[0];
    sandbox.json(&format!("serve revoke {client}"));
    let stores = sandbox.json("kms list");
    sandbox.json(&format!(
        "kms remove-key {} {}",
        extract_column(&stores, "store")[0],
        json_to_string(&stores["key_stores"][0]["keys"][0])
    ));
}

#[test]
fn audit_events_times_and_objects_round_trip() {
    let sandbox = fixture().copy();
    let list = |options: &str| sandbox.output(&format!("strongroom audit list {options}"));
    let entries: Vec<Value> =
        list("--json").lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let events: BTreeSet<_> = entries.iter().map(|entry| json_to_string(&entry["event"])).collect();
    let parses = events.iter().map(|event| format!("audit list --event {event}")).collect();
    super::assert_no_failures(&advice::collect_parse_failures(&parses));
    let key = sandbox.json("key versions aes");
    let (id, made_at) = (&extract_column(&key, "id")[0], &extract_column(&key, "made_at")[0]);
    let entry = list(&format!("--object {id} --event generate"));
    let time = entry.split_whitespace().find(|word| word.ends_with('Z')).expect("a time");
    for time in [time, made_at] {
        assert_eq!(list(&format!("--object {id} --event generate --since {time}")), entry);
    }
}

#[test]
fn subjects_dates_and_certificate_names_round_trip() {
    let sandbox = fixture().copy();
    let subject = |file: &str| {
        sandbox.output(&format!("openssl x509 -in {file} -noout -subject -nameopt RFC2253,dump_all,dump_der"))
    };
    for (number, typed) in ["CN=Root,O=Example,C=DE", r"CN=a\, b,O=Müller \+ Söhne"].into_iter().enumerate()
    {
        let sign = |name: &str, file: &str| {
            sandbox.json(&format!("certificate self-sign site --subject {} --out {file}", shell_quote(name)))
        };
        let (first, second) = (format!("first{number}.pem"), format!("second{number}.pem"));
        sign(typed, &first);
        sign(&json_to_string(&sandbox.json(&format!("certificate show {first}"))["subject"]), &second);
        assert_eq!(subject(&first), subject(&second));
    }
    let list = sandbox.json("certificate list");
    for name in [&extract_column(&list, "label")[0], &extract_column(&list, "id")[0]] {
        sandbox.output(&format!("strongroom certificate export {name} | cmp - ca.pem"));
    }
    let until = json_to_string(&sandbox.json("key set-validity site --until 2099-01-02")["until"]);
    sandbox.json(&format!("key set-validity aes --until {until}"));
    assert_eq!(sandbox.json("key info aes")["end_date"], until);
}

#[test]
fn recovery_keys_backup_names_and_durations_round_trip() {
    let sandbox = fixture().copy();
    let public = json_to_string(&sandbox.json("backup recovery-key generate --out new.key")["public_key"]);
    sandbox.json(&format!("backup schedule --recipient {public} --every 2days"));
    let schedule = sandbox.json("backup schedule show");
    let status = json_to_string(&sandbox.json("status")["backups"]);
    let every = status.strip_prefix("every ").and_then(|rest| rest.split(';').next()).expect("an interval");
    sandbox.json(&format!(
        "backup schedule --recipient {} --every '{every}'",
        json_to_string(&schedule["recipients"][0])
    ));
    assert_eq!(sandbox.json("backup schedule show"), schedule);
    sandbox.json("backup create --scheduled");
    let name = &extract_column(&sandbox.json("backup list"), "file")[0];
    assert_eq!(sandbox.json(&format!("backup verify {name} --recovery-key new.key"))["opens"], true);
}
