//! The table of mechanisms for docs/reference/mechanisms.md and `strongroom mechanism list`.

use super::{MECHANISM_FAMILIES, Mechanism, all};
use cryptoki_sys::*;
use std::collections::BTreeMap;
use std::fmt::Write;

/// The mechanism lists of other PKCS#11 products, as (product name, file contents). `ci/mechanisms` generates the
/// files. Each line is `CKM_NAME: operations`, or `CKM_THEIRS = CKM_OURS: operations` for a vendor-defined mechanism.
const OTHER_PRODUCTS: [(&str, &str); 3] = [
    ("SoftHSM2", include_str!("../../../pkcs11-tests/peers/softhsm2.txt")),
    ("Kryoptic", include_str!("../../../pkcs11-tests/peers/kryoptic.txt")),
    ("CloudHSM", include_str!("../../../pkcs11-tests/peers/cloudhsm.txt")),
];

/// The reasons why Strongroom omits mechanisms that other products support, as (mechanism name prefix, reason).
const UNSUPPORTED_REASONS: [(&str, &str); 9] = [
    ("CKM_AES_MAC", "easy to forge if messages differ in length: use CKM_AES_CMAC instead"),
    ("CKM_DES2_", "two-key triple DES has been disallowed since 2015 (SP 800-131A)"),
    ("CKM_DES3_", "triple DES is supported only for legacy data, not for key derivation"),
    ("CKM_DES_", "the key can be found by brute force in a day"),
    (
        "CKM_DH_PKCS_PARAMETER_GEN",
        "only the groups of RFC 7919 and RFC 3526 are supported, because their primes are known to be safe",
    ),
    (
        "CKM_DSA",
        "withdrawn by FIPS 186-5, and no client requires it: ECDSA, EdDSA and ML-DSA have replaced it",
    ),
    (
        "CKM_HOTP",
        "its signature counter must never repeat, which the hosts of a cluster cannot guarantee without \
         coordination",
    ),
    ("CKM_MD5", "cryptographically broken since 2004"),
    ("KRM_SSHKDF_DERIVE", "a Kryoptic vendor mechanism for deriving SSH keys"),
];

/// Maps each mechanism name, as Strongroom spells it, to the other products that support the mechanism.
fn products_by_mechanism() -> BTreeMap<&'static str, Vec<&'static str>> {
    let mut found: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (product, lines) in OTHER_PRODUCTS {
        let names =
            lines.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(": "));
        for (name, _) in names {
            found.entry(name.split_once(" = ").map_or(name, |(_, ours)| ours)).or_default().push(product);
        }
    }
    found
}

/// Lists the operations that a mechanism supports, as text.
pub fn format_operations(row: &Mechanism) -> String {
    let words = [
        (CKF_GENERATE, "generate"),
        (CKF_GENERATE_KEY_PAIR, "generate pair"),
        (CKF_SIGN, "sign"),
        (CKF_VERIFY, "verify"),
        (CKF_SIGN_RECOVER, "sign recover"),
        (CKF_VERIFY_RECOVER, "verify recover"),
        (CKF_ENCRYPT, "encrypt"),
        (CKF_DECRYPT, "decrypt"),
        (CKF_MESSAGE_ENCRYPT, "messages"),
        (CKF_WRAP, "wrap"),
        (CKF_UNWRAP, "unwrap"),
        (CKF_DERIVE, "derive"),
        (CKF_ENCAPSULATE, "encapsulate"),
        (CKF_DECAPSULATE, "decapsulate"),
        (CKF_DIGEST, "digest"),
    ];
    let flags = row.flags();
    words.iter().filter(|(flag, _)| flags & flag != 0).map(|(_, word)| *word).collect::<Vec<_>>().join(", ")
}

/// Formats a mechanism's range of key sizes, in the unit (bits or bytes) that PKCS#11 specifies for it.
pub fn format_key_sizes(row: &Mechanism) -> String {
    let steps = match row.id {
        CKM_RSA_PKCS_KEY_PAIR_GEN => " in steps of 128",
        CKM_RSA_X9_31_KEY_PAIR_GEN => " in steps of 256",
        _ => "",
    };
    match row.reported_key_sizes() {
        (0, 0) => String::new(),
        (min, max) if min == max => format!("{min}"),
        (min, max) => format!("{min}–{max}{steps}"),
    }
}

/// Describes the `[slot.allow]` switch that the mechanism needs, and names the operation if only wrapping or unwrapping
/// needs it.
pub fn format_required_switch(row: &Mechanism) -> String {
    let of_wrap = match (row.wrap_needs, row.unwrap_needs) {
        (Some(switch), Some(_)) => Some((switch, " to wrap and unwrap")),
        (Some(switch), None) => Some((switch, " to wrap")),
        (None, other) => other.map(|switch| (switch, " to unwrap")),
    };
    let needed = row.needs.map(|switch| (switch, "")).or(of_wrap);
    needed.map_or_else(String::new, |(switch, what)| format!("{}{what}", switch.name()))
}

/// Adds the mechanism `name` to the table row whose cells equal `cells`, or appends a new row if there is none.
fn add_to_matching_row<'a, Cells: PartialEq>(
    rows: &mut Vec<(Vec<&'a str>, Cells)>,
    name: &'a str,
    cells: Cells,
) {
    match rows.iter_mut().find(|(_, there)| *there == cells) {
        Some((names, _)) => names.push(name),
        None => rows.push((vec![name], cells)),
    }
}

/// Renders two Markdown tables: Strongroom's mechanisms, and the mechanisms that only other products support.
/// Mechanisms of one family with identical properties share a row.
pub fn render_markdown_tables() -> String {
    let mut text =
        String::from("| mechanism | can | key sizes | FIPS-approved | needs |\n|---|---|---|---|---|\n");
    for (_, family) in MECHANISM_FAMILIES {
        let mut rows = Vec::new();
        for row in *family {
            let approved = if row.approved { "yes" } else { "" };
            add_to_matching_row(
                &mut rows,
                row.name,
                [
                    format_operations(row),
                    format_key_sizes(row),
                    approved.to_owned(),
                    format_required_switch(row),
                ],
            );
        }
        for (names, cells) in rows {
            let _ = writeln!(text, "| {} | {} |", names.join(", "), cells.join(" | "));
        }
    }
    text += "\nMechanisms that other tokens support and Strongroom does not:\n\n| mechanism | in | why not \
     |\n|---|---|---|\n";
    let (mut rows, peers) = (Vec::new(), products_by_mechanism());
    for (name, products) in peers.iter().filter(|(name, _)| all().all(|row| row.name != **name)) {
        let reason = UNSUPPORTED_REASONS
            .iter()
            .find(|(start, _)| name.starts_with(start))
            .map_or("", |(_, reason)| reason);
        add_to_matching_row(&mut rows, name, (products, reason));
    }
    for (names, (products, reason)) in rows {
        let _ = writeln!(text, "| {} | {} | {reason} |", names.join(", "), products.join(", "));
    }
    text
}

#[cfg(test)]
mod tests {
    #[test]
    fn documented_table_is_up_to_date() {
        let page = include_str!("../../../docs/reference/mechanisms.md");
        let inner = page
            .split("<!-- mechanisms -->\n")
            .nth(1)
            .and_then(|rest| rest.split("<!-- /mechanisms -->").next());
        assert_eq!(inner, Some(&*super::render_markdown_tables()), "run: ci/mechanisms --table");
    }

    #[test]
    fn every_unsupported_mechanism_has_a_reason() {
        let table = super::render_markdown_tables();
        let (_, rows) = table.split_once("| why not |\n").expect("what others have");
        assert!(!rows.contains("|  |\n"), "say why in UNSUPPORTED_REASONS: {rows}");
    }
}
