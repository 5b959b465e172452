//! Tests of configuration parsing and validation.

use super::file::File;
use super::paths::find;
use super::*;

fn parse(text: &str) -> Result<Config> {
    let read = File::parse(text).and_then(|file| Config::from_file(file, Path::new("/base")));
    read.map_err(|_| Error::ArgumentsBad)
}

#[test]
fn empty_config_has_one_default_slot() {
    let config = parse("").unwrap();
    assert_eq!((config.slots.len(), config.slots[0].id), (1, 0));
    assert_eq!(config.slots[0].seal, SealConfig::KeyFile(config.slots[0].path.with_extension("seal")));
}

#[test]
fn paths_are_relative_to_the_file() {
    let config =
        parse("[[slot]]\npath = 't.db'\n[slot.seal]\nkey_file = 'k'\n[[slot]]\nid = 7\npath = '/x'").unwrap();
    assert_eq!(config.slots[0].path, Path::new("/base/t.db"));
    assert_eq!(config.slots[0].seal, SealConfig::KeyFile("/base/k".into()));
    assert_eq!((config.slots[1].id, &*config.slots[1].path), (7, Path::new("/x")));
}

#[test]
fn reset_policies_are_parsed() {
    let policy = |text: &str| parse(&format!("[[slot]]\n{text}")).unwrap().slots[0].reset_policy;
    assert_eq!(policy(""), ResetPolicy::Keeps);
    assert_eq!(policy("reset_policy = 'destroys'"), ResetPolicy::Destroys);
    assert_eq!(policy("reset_policy = 'quorum'"), ResetPolicy::Quorum { threshold: 2 });
    let three = policy("reset_policy = 'quorum'\nreset_threshold = 3");
    assert_eq!(three, ResetPolicy::Quorum { threshold: 3 });
}

#[test]
fn exactly_one_seal_source_is_accepted() {
    let seal = |text: &str| parse(&format!("[[slot]]\n[slot.seal]\n{text}")).map(|c| c.slots[0].seal.clone());
    assert_eq!(seal("key_file = 'k'"), Ok(SealConfig::KeyFile("/base/k".into())));
    let file = PassphraseSource::File("/base/p".into());
    assert_eq!(seal("passphrase_file = 'p'"), Ok(SealConfig::Passphrase(file)));
    // Any name that `systemd-creds` accepts is valid.
    for name in ["token.seal", ".my key", "100%"] {
        let credential = SealConfig::credential(name).expect("a name");
        assert_eq!(seal(&format!("credential = '{name}'")), Ok(credential));
    }
    for wrong in
        ["credential = 'k'\nkey_file = 'k'", "credential = ''", "credential = '..'", "credential = 'a/b'"]
    {
        assert_eq!(seal(wrong), Err(Error::ArgumentsBad), "{wrong}");
    }
}

#[test]
fn invalid_options_are_rejected() {
    for wrong in [
        "slots = 1",
        "[[slot]]\nid = -1",
        "[[slot]]\nmax_failures = 0",
        "[[slot]]\nid=1\n[[slot]]\nid=1",
        "[[slot]]\nreset_policy = 'none'",
        "[[slot]]\nreset_threshold = 2",
        "[[slot]]\nreset_policy = 'quorum'\nreset_threshold = 1",
        "[service]\nmetrics = '10.0.0.1:9465'",
        "[[slot]]\nservice_account = 'strongroom'",
        "[[slot]]\nservice = 'tls:a:1'",
        "[[slot]]\nservice_identity = 'i'\nservice = []",
        "[[slot]]\nservice_identity = 'i'\nservice = 'tls:a'",
        "[[slot]]\nservice_identity = 'i'\nservice = 'unix:/s'",
        "[[slot]]\nservice_identity = 'i'\nservice = ['tls:a:1', 'unix:/s']",
        "[[slot]]\nservice_identity = 'i'\nservice = ['tls:a:1', 'tls:a:1']",
    ] {
        assert_eq!(parse(wrong).err(), Some(Error::ArgumentsBad), "{wrong}");
    }
}

#[test]
fn error_messages_explain_the_mistake() {
    let message =
        |text: &str| File::parse(text).and_then(|file| Config::from_file(file, Path::new(""))).unwrap_err();
    assert!(message("[slot.allow]\nloosening = true").contains("Write `[[slot]]`"));
    assert!(!message("[slot").contains("Write"));
    let both = message("[[slot]]\napproved_only = true\n[slot.allow]\ntriple_des = true");
    assert!(both.contains("contradict each other"), "{both}");
}

#[test]
fn cluster_requires_tls_and_defaults_to_quorum() {
    let text =
        "[[slot]]\n[slot.cluster]\nendpoints = ['https://a:1']\nca = 'ca'\ncertificate = '/c'\nkey = 'k'\n";
    let cluster = parse(text).unwrap().slots[0].cluster.clone().unwrap();
    let etcd = cluster.external().unwrap().clone();
    assert_eq!((&*etcd.ca, &*etcd.certificate), (Path::new("/base/ca"), Path::new("/c")));
    assert_eq!((cluster.durability, &*cluster.prefix, etcd.user), (Durability::Quorum, "strongroom/", None));
    assert!(cluster.background);
    let out = "metrics = '10.0.0.1:9464'";
    for more in ["user = 'u'", "durability = 'some'", "quorum_timeout_ms = 1", "metrics = 'here'", out] {
        assert!(parse(&format!("{text}{more}")).is_err(), "{more}");
    }
    for more in [
        "metrics = '127.0.0.1:9464'",
        "metrics = '[::1]:9464'",
        &format!("metrics_from_network = true\n{out}"),
    ] {
        assert!(parse(&format!("{text}{more}")).is_ok(), "{more}");
    }
    assert!(parse(&text.replace("https", "http")).is_err());
}

#[test]
fn managed_etcd_is_confined_by_default_and_replicated_only_by_the_service() {
    let text = "[[slot]]\npath = 't.db'\n[slot.cluster]\nmanaged = true\n";
    let slot = parse(text).unwrap().slots.remove(0);
    let expected = ManagedEtcd { token: "/base/t.db".into(), program: None, confine: true };
    assert_eq!(slot.managed_etcd(), Some(&expected));
    assert!(!slot.syncs_in_background());
    let slot = parse(&format!("{text}etcd = 'bin/etcd'\nconfine_etcd = false")).unwrap().slots.remove(0);
    let expected = ManagedEtcd { program: Some("/base/bin/etcd".into()), confine: false, ..expected };
    assert_eq!(slot.managed_etcd(), Some(&expected));
}

#[test]
fn nss_initialization_parameters_are_ignored() {
    assert_eq!(find(Some("configdir='sql:/nowhere' certPrefix=''")), find(None));
    assert_eq!(find(Some("config=/some/where.toml")), Some("/some/where.toml".into()));
}

/// The example in the manual is valid, and names every option.
#[test]
fn manual_shows_every_option() {
    let page = include_str!("../../../docs/reference/configuration.md");
    let blocks: String =
        page.split("```toml\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    assert!(parse(&blocks).unwrap().slots[0].cluster.is_some());
    let mut options = 0;
    let headers = ["", "[[slot]]\n", "[slot.seal]\n", "[slot.kdf]\n", "[slot.cluster]\n"];
    for header in headers.into_iter().chain([
        "[service]\n",
        "[[service.client]]\n",
        "[kms]\n",
        "[[kms.user]]\n",
        "[[kms.allow]]\n",
    ]) {
        let table =
            if header.starts_with("[slot.") { format!("[[slot]]\n{header}") } else { header.to_owned() };
        // The error for an unknown option lists all known ones.
        let message = toml::from_str::<File>(&format!("{table}nonsense = 1")).err().unwrap().to_string();
        let known = message.split("expected").nth(1).unwrap();
        for option in known.split('`').skip(1).step_by(2) {
            let shown = [format!("{option} = "), format!("[slot.{option}]"), format!("[[{option}]]")];
            let tables = ["", "service.", "kms."].map(|table| format!("[[{table}{option}]]"));
            let mut shown = shown.into_iter().chain([format!("[{option}]")]).chain(tables);
            assert!(shown.any(|shown| blocks.contains(&shown)), "the page has no {option} of {header:?}");
            options += 1;
        }
    }
    assert!(options > 25, "only {options} options seen");
}

#[test]
fn defaults_option_must_name_a_known_token() {
    let defaults = |text: &str| parse(&format!("[[slot]]\n{text}")).map(|config| config.slots[0].defaults);
    assert_eq!(defaults("").unwrap(), None);
    for token in Defaults::ALL {
        assert_eq!(defaults(&format!("defaults = '{}'", token.name())).unwrap(), Some(token));
    }
    let message = File::parse("[[slot]]\ndefaults = 'luna'").err().unwrap();
    assert!(message.contains("`luna`") && message.contains("`cloudhsm` or `softhsm2`"), "{message}");
}

#[test]
fn allow_switches_are_off_unless_set() {
    let allow = |text: &str| parse(&format!("[[slot]]\n{text}")).map(|config| config.slots[0].allow);
    assert_eq!(allow("").unwrap(), AllowedSwitches::default());
    assert_eq!(allow("[slot.allow]\nwrap_stronger = false").unwrap(), AllowedSwitches::default());
    let two = allow("[slot.allow]\nloosening = true\nwrap_stronger = true").unwrap();
    assert!(
        two.has(AllowSwitch::WrapStronger)
            && two.has(AllowSwitch::Loosening)
            && !two.has(AllowSwitch::TripleDes)
    );
    assert_eq!(two.names(), "wrap_stronger loosening");
    assert_eq!(allow("[slot.allow]\neverything = true").err(), Some(Error::ArgumentsBad));
}

#[test]
fn approved_only_conflicts_with_unapproved_switches() {
    let slot = |text: &str| parse(&format!("[[slot]]\n{text}")).map(|config| config.slots[0].clone());
    assert!(!slot("approved_only = false").unwrap().allow.is_approved_only());
    let strict = slot("approved_only = true\n[slot.allow]\nloosening = true").unwrap();
    assert!(strict.allow.is_approved_only() && strict.allow.has(AllowSwitch::Loosening) && strict.token_ivs);
    assert_eq!(
        (&*strict.allow.names(), &*strict.allow.names_for_audit_log()),
        ("loosening", "approved_only loosening")
    );
    for switch in AllowSwitch::ALL {
        let both = slot(&format!("approved_only = true\n[slot.allow]\n{} = true", switch.name()));
        assert_eq!(both.is_err(), switch.is_unapproved(), "{}", switch.name());
    }
}

#[test]
fn kms_access_rules_deny_unlisted_principals() {
    let text = "[kms]\n[[kms.allow]]\nstore = 'nile'\nkey = 'pay'\nprincipals = ['arn:a:role/pay', 'arn:a:assumed-role/pay/*']\n\
                [[kms.allow]]\nstore = 'nile'\nprincipals = ['arn:a:*']";
    let allowed = parse(text).unwrap().kms.allowed;
    for (key, principal, may) in [
        (("nile", "pay"), "arn:a:role/pay", true),
        (("nile", "pay"), "arn:a:role/pays", false),
        (("nile", "pay"), "arn:a:assumed-role/pay/monday", true),
        (("nile", "other"), "arn:a:role/any", true),
        (("nile", "other"), "arn:b:role/any", false),
        (("rhine", "pay"), "arn:b:role/any", true),
    ] {
        assert_eq!(principal_may_use_key(&allowed, key.0, key.1, principal), may, "{key:?} {principal}");
    }
}
