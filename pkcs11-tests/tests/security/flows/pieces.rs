//! The test of pieces: no hidden result is short, and none adds only a few bytes to a block that the caller may know.
//!
//! A readable parent with the same value shows each derivation's output. A block in it is independent if another
//! derivation begins with it. Each length from 0 to 80, and none, is then tried with the hidden parent.

use super::{Program, key_value, readable};
use cryptoki_sys::*;
use pkcs11_tests::cloudhsm::{self, CLOUDHSM_KDF, PrfDataField};
use pkcs11_tests::derivation::{
    HKDF, byte_array_field, counter, ecdh, iteration_variable, leak_copy, sp800_108, with_string_data,
};
use pkcs11_tests::keys::{Attribute, P256, X25519, bytes, no, number, template, template_attribute, yes};
use pkcs11_tests::params::{any_mechanism, with};
use pkcs11_tests::{Result, vectors};
use std::collections::BTreeSet;

const MIN_PIECE: usize = 16;

/// A mechanism with one of its parameters. The name leaves out the data.
struct Variant {
    name: String,
    mechanism: CK_MECHANISM,
}

/// Returns SP 800-108's parameters with a counter before or after one byte of data.
fn sp800_108_variants(kind: CK_MECHANISM_TYPE, prf: CK_MECHANISM_TYPE) -> Vec<CK_MECHANISM> {
    let mut variants = Vec::new();
    for (data, is_counter_first) in (1..=6).flat_map(|byte| [([byte], true), ([byte], false)]) {
        let order = if is_counter_first { [0, 1] } else { [1, 0] };
        let with_fields = |fields: &[_]| sp800_108(kind, prf, fields, b"");
        variants.push(match kind {
            CLOUDHSM_KDF => {
                let fields = [(1, PrfDataField::Counter(8)), (3, PrfDataField::Bytes(&data))];
                cloudhsm::kdf(prf, &order.map(|index| fields[index]))
            }
            CKM_SP800_108_COUNTER_KDF => {
                let fields = [counter(CK_SP800_108_ITERATION_VARIABLE, 8), byte_array_field(&data)];
                with_fields(&order.map(|index| fields[index]))
            }
            _ => {
                let fields = [counter(CK_SP800_108_COUNTER, 8), byte_array_field(&data)];
                with_fields(&[iteration_variable(), fields[order[0]], fields[order[1]]])
            }
        });
    }
    variants
}

/// Returns five blocks that begin with block number `first`. The second is XORed with `known`, as a caller would with a
/// block of output that they know.
fn blocks(first: u8, known: &[u8]) -> Vec<u8> {
    let mut data: Vec<u8> = (0..5).flat_map(|index| [(first + index) % 5; 16]).collect();
    data[16..].iter_mut().zip(known).for_each(|(byte, known)| *byte ^= known);
    data
}

fn variants(kind: CK_MECHANISM_TYPE, known: &[u8]) -> Vec<Variant> {
    let named = |detail: CK_ULONG, mechanism| Variant { name: format!("{kind:#x} ({detail:#x})"), mechanism };
    match kind {
        CKM_SP800_108_COUNTER_KDF..=CKM_SP800_108_DOUBLE_PIPELINE_KDF | CLOUDHSM_KDF => {
            let prfs = [CKM_SHA_1_HMAC, CKM_SHA224_HMAC, CKM_SHA256_HMAC, CKM_SHA512_HMAC, CKM_AES_CMAC];
            let of_prf = |prf| sp800_108_variants(kind, prf).into_iter().map(move |one| named(prf, one));
            prfs.into_iter().flat_map(of_prf).collect()
        }
        CKM_AES_ECB_ENCRYPT_DATA => {
            (0..5).map(|first| named(0, with_string_data(kind, &blocks(first, known)))).collect()
        }
        CKM_AES_CBC_ENCRYPT_DATA => {
            let cbc = |data: Vec<u8>| CK_AES_CBC_ENCRYPT_DATA_PARAMS {
                iv: [0; 16],
                pData: leak_copy(&data),
                length: 80,
            };
            (0..5).map(|first| named(0, with(kind, cbc(blocks(first, known))))).collect()
        }
        CKM_HKDF_DERIVE => {
            let steps = |(extract, expand)| CK_HKDF_PARAMS { bExtract: extract, bExpand: expand, ..HKDF };
            (0..)
                .zip([(1, 1), (1, 0), (0, 1)])
                .map(|(index, one)| named(index, with(kind, steps(one))))
                .collect()
        }
        CKM_SHA512_T_KEY_DERIVATION => [8, 120, 128, 320].map(|bits| named(bits, with(kind, bits))).into(),
        // These make several keys; `attacks::short_pieces` tries their lengths.
        CKM_TLS12_KEY_SAFE_DERIVE => Vec::new(),
        _ => vec![named(0, any_mechanism(kind))],
    }
}

/// The templates that the rules on lengths tell apart. Each is tried with every length.
fn templates() -> [Vec<Attribute>; 5] {
    let aes = number(CKA_KEY_TYPE, CKK_AES);
    [
        vec![],
        vec![aes],
        vec![yes(CKA_DERIVE)],
        vec![yes(CKA_EXTRACTABLE)],
        vec![yes(CKA_SIGN), no(CKA_SENSITIVE)],
    ]
}

impl Program {
    fn longest_output(&self, mechanism: CK_MECHANISM, parent: CK_OBJECT_HANDLE) -> Option<Vec<u8>> {
        (1..=80)
            .rev()
            .find_map(|length| self.module.derive_secret_value(self.session, mechanism, parent, length).ok())
    }

    /// Returns one variant for each name and each set of offsets at which an independent block begins.
    fn variants_with_blocks(&self, readable_parent: CK_OBJECT_HANDLE) -> Vec<(Variant, Vec<usize>)> {
        let outputs = |known: &[u8]| -> Vec<(Variant, Vec<u8>)> {
            let all = self.mechanisms_with(CKF_DERIVE).into_iter().flat_map(|kind| variants(kind, known));
            all.filter_map(|one| {
                self.longest_output(one.mechanism, readable_parent).map(|output| (one, output))
            })
            .collect()
        };
        let mut all = outputs(&[]);
        let starts: BTreeSet<Vec<u8>> =
            all.iter().filter_map(|(_, output)| Some(output.get(..MIN_PIECE)?.to_vec())).collect();
        let own = self.longest_output(with_string_data(CKM_AES_ECB_ENCRYPT_DATA, &[0; 16]), readable_parent);
        all.extend(own.map(|own| outputs(&own)).unwrap_or_default());
        let mut seen = BTreeSet::new();
        let with_offsets = all.into_iter().map(|(variant, output)| {
            let windows = output.windows(MIN_PIECE).enumerate().skip(1);
            (
                variant,
                windows
                    .filter(|(_, window)| starts.contains(*window))
                    .map(|(offset, _)| offset)
                    .collect::<Vec<_>>(),
            )
        });
        with_offsets
            .filter(|(variant, offsets)| seen.insert((variant.name.clone(), offsets.clone())))
            .collect()
    }

    /// Returns the lengths of the keys that `make` makes under any of the templates.
    fn possible_lengths(&self, make: impl Fn(&[Attribute]) -> Result<CK_OBJECT_HANDLE>) -> BTreeSet<usize> {
        let mut lengths = BTreeSet::new();
        for template in templates() {
            for length in (0..=80).map(Some).chain([None]) {
                let length = length.map(|length| number(CKA_VALUE_LEN, length));
                if let Ok(key) = make(&[&template[..], length.as_slice()].concat()) {
                    lengths.insert(self.value_length(key));
                    self.module.destroy(self.session, key).expect("C_DestroyObject");
                }
            }
        }
        lengths
    }

    /// Returns, for each variant that has any, the lengths that end in a short piece. The parents have these attributes.
    fn find_short_pieces(&self, parent_attributes: &[Attribute]) -> BTreeSet<(String, Vec<usize>)> {
        let (mut faults, mut working) = (BTreeSet::new(), 0);
        for (key_type, length) in [(CKK_AES, 16), (CKK_GENERIC_SECRET, 48)] {
            let readable_key = self.import(key_type, &key_value(length), &readable(CKA_DERIVE));
            let parent = self.import(key_type, &key_value(length), parent_attributes);
            for (variant, offsets) in self.variants_with_blocks(readable_key) {
                let lengths = self.possible_lengths(|template| {
                    self.module.derive(self.session, variant.mechanism, parent, template)
                });
                working += usize::from(!lengths.is_empty());
                let ends_early = |length: &usize| {
                    [0].iter().chain(&offsets).any(|offset| (offset + 1..offset + MIN_PIECE).contains(length))
                };
                let short: Vec<_> = lengths.into_iter().filter(ends_early).collect();
                faults.extend((!short.is_empty()).then_some((variant.name, short)));
            }
        }
        assert!(working > 60, "only {working} derivations work: the test is blind");
        faults
    }
}

#[test]
fn no_key_from_a_hidden_key_ends_in_a_short_piece() {
    let program = Program::new();
    for protection in [[yes(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)], [no(CKA_SENSITIVE), no(CKA_EXTRACTABLE)]] {
        let faults = program.find_short_pieces(&[&protection[..], &[yes(CKA_DERIVE)]].concat());
        assert!(
            faults.is_empty(),
            "{}",
            faults.iter().map(|fault| format!("{fault:?}\n")).collect::<String>()
        );
    }
}

/// The rule does not apply to a readable parent, which also shows that the test finds independent blocks.
#[test]
fn a_readable_key_derives_any_length() {
    let faults = Program::new().find_short_pieces(&readable(CKA_DERIVE));
    for (kind, detail, length) in [
        (CKM_AES_ECB_ENCRYPT_DATA, 0, 17),
        (CKM_AES_CBC_ENCRYPT_DATA, 0, 17),
        (CKM_SP800_108_COUNTER_KDF, CKM_SHA256_HMAC, 33),
        (CKM_SP800_108_COUNTER_KDF, CKM_AES_CMAC, 24),
        (CLOUDHSM_KDF, CKM_SHA_1_HMAC, 32),
        (CKM_SHA512_T_KEY_DERIVATION, 8, 1),
    ] {
        let name = format!("{kind:#x} ({detail:#x})");
        assert!(faults.iter().any(|fault| fault.0 == name && fault.1.contains(&length)), "{name}");
    }
}

/// Returns the shortest shared secret of each agreement and KEM, if the private key imposes these attributes.
fn shortest_shared_secrets(program: &Program, imposed: &[Attribute]) -> Vec<usize> {
    let (module, session, imposed) = (program.module, program.session, template(imposed));
    let generate = |kind, public: &[Attribute], usage, template_kind| {
        let private = [yes(usage), template_attribute(template_kind, &imposed)];
        module.generate_pair(session, kind, public, &private).expect("a key pair")
    };
    let mut lengths = Vec::new();
    for (kind, curve) in [(CKM_EC_KEY_PAIR_GEN, P256), (CKM_EC_MONTGOMERY_KEY_PAIR_GEN, X25519)] {
        let pair = generate(kind, &[bytes(CKA_EC_PARAMS, curve)], CKA_DERIVE, CKA_DERIVE_TEMPLATE);
        for (kind, kdf) in [(CKM_ECDH1_DERIVE, CKD_NULL), (CKM_ECDH1_COFACTOR_DERIVE, CKD_SHA256_KDF)] {
            let agreement = ecdh(kind, kdf, b"", &program.attribute(pair.public, CKA_EC_POINT));
            lengths.push(
                program
                    .possible_lengths(|template| module.derive(session, agreement, pair.private, template)),
            );
        }
    }
    let group = [bytes(CKA_PRIME, &vectors::ffdhe2048()), bytes(CKA_BASE, &[2])];
    let private = generate(CKM_DH_PKCS_KEY_PAIR_GEN, &group, CKA_DERIVE, CKA_DERIVE_TEMPLATE).private;
    let agreement = any_mechanism(CKM_DH_PKCS_DERIVE);
    lengths.push(program.possible_lengths(|template| module.derive(session, agreement, private, template)));
    let set = [number(CKA_PARAMETER_SET, CKP_ML_KEM_512)];
    let pair = generate(CKM_ML_KEM_KEY_PAIR_GEN, &set, CKA_DECAPSULATE, CKA_DECAPSULATE_TEMPLATE);
    let (ciphertext, _) = module.encapsulate(session, pair.public, &[]).expect("a ciphertext");
    lengths.push(
        program.possible_lengths(|template| module.decapsulate(session, pair.private, template, &ciphertext)),
    );
    lengths.iter().map(|lengths| *lengths.first().expect("a length")).collect()
}

#[test]
fn a_template_that_hides_a_shared_secret_forbids_short_ones() {
    let program = Program::new();
    for hiding in
        [&[yes(CKA_SENSITIVE)][..], &[no(CKA_EXTRACTABLE)], &[yes(CKA_SENSITIVE), no(CKA_EXTRACTABLE)]]
    {
        assert_eq!(shortest_shared_secrets(&program, hiding), [MIN_PIECE; 6]);
    }
    assert_eq!(shortest_shared_secrets(&program, &[no(CKA_TOKEN)]), [1; 6]);
}
