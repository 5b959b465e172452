//! The test of roles: a hidden key is the key of a primitive, and is a message only where a flow says so.
//!
//! Each mechanism is called with each PRF, and with a hidden key in each place that takes a handle. The call is repeated
//! with another value of only that key, while the `crypto` crate records what each primitive gets. The test knows no
//! attack.

use crate::application::ApplicationHost;
use crate::{KeyToWrap, Library, NewKeyRequest, OperationOutput};
use cryptoki_sys::*;
use std::collections::BTreeSet;
use strongroom_base::error::Result;
use strongroom_crypto::Hash;
use strongroom_crypto::roles::{PrimitiveUse, start_recording, take_recorded};
use strongroom_crypto::sp800_108::IntegerFormat;
use strongroom_model::Purpose;
use strongroom_model::config::{AllowSwitch, AllowedSwitches, SlotConfig};
use strongroom_model::mechanism::params::{BytesOrKey, Ike, Kdf, KdfField, Prf};
use strongroom_model::mechanism::sample_params::sample_params_for;
use strongroom_model::mechanism::{self, Mechanism, MessageParams, ParamShape, Params};
use strongroom_model::object::{Template, Value};
use strongroom_model::token::Handle;

const DATA: [u8; 48] = [0x5a; 48];

/// The types and lengths of the keys. HMAC replaces a key of 200 bytes with its digest.
const KEY_KINDS: [(u64, usize); 6] = [
    (CKK_AES, 16),
    (CKK_AES, 32),
    (CKK_AES_XTS, 32),
    (CKK_CHACHA20, 32),
    (CKK_GENERIC_SECRET, 48),
    (CKK_GENERIC_SECRET, 200),
];

/// Where a call gets the hidden key. All its other keys are known to the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    /// As the argument that has this usage, such as the base key for CKA_DERIVE.
    Argument(u64),
    /// As the key to wrap.
    Payload,
    /// As the handle with this index in the parameter of a derivation, whose base key has this type and length.
    Parameter(usize, (u64, usize)),
}

struct Call<'a> {
    mechanism: &'static Mechanism,
    params: &'a Params,
    position: Position,
    key_kind: (u64, usize),
}

/// What a call did with one value of the hidden key.
struct Observation {
    value: Vec<u8>,
    uses: Vec<PrimitiveUse>,
    /// What the call returned, or the check values of the keys that it made.
    output: Result<Vec<u8>>,
}

/// Returns a mechanism's parameter with each PRF, and with a handle in each field that can have one.
fn parameter_variants(mechanism: &Mechanism) -> Vec<Params> {
    let handle = || BytesOrKey::Key(0);
    let data = || BytesOrKey::Bytes(DATA.to_vec());
    let prfs = || Hash::ALL.map(Prf::Hmac).into_iter().chain([Prf::AesCmac, Prf::AesXcbc]);
    let mut variants = Vec::new();
    match sample_params_for(mechanism, DATA.len()) {
        Params::Hkdf { info, .. } => {
            for (extract, expand) in [(true, true), (true, false), (false, true)] {
                for salt in [None, Some(data()), Some(handle())] {
                    let with =
                        |hash| Params::Hkdf { extract, expand, hash, salt: salt.clone(), info: info.clone() };
                    variants.extend(Hash::ALL.map(with));
                }
            }
        }
        Params::Kdf(kdf) => {
            for counter in [None, Some(IntegerFormat { little_endian: false, bytes: 1 })] {
                for inputs in [vec![data()], vec![handle()], vec![data(), handle(), data()]] {
                    let mut fields = vec![KdfField::Iteration(counter)];
                    fields.extend(inputs.into_iter().map(KdfField::Data));
                    let with = |prf| Params::Kdf(Kdf { prf, fields: fields.clone(), ..kdf.clone() });
                    variants.extend(prfs().map(with));
                }
            }
        }
        Params::Ike(ike) => {
            for (key_count, data_as_key) in [(0, false), (0, true), (1, false), (2, false)] {
                for data in [vec![], DATA.to_vec()] {
                    let ike = Ike { keys: vec![handle(); key_count], data, data_as_key, ..ike.clone() };
                    variants.extend(prfs().map(|prf| Params::Ike(Ike { prf, ..ike.clone() })));
                }
            }
        }
        Params::Other(_) if mechanism.params == ParamShape::KeyHandle => {
            variants.push(Params::Other(handle()))
        }
        Params::Other(_) => variants.push(Params::Other(data())),
        Params::TlsKeys(keys) => {
            variants.push(Params::TlsKeys(mechanism::params::TlsKeys { iv: 0, ..keys }));
        }
        Params::Ccm { data_length, nonce, aad, .. } => {
            variants.push(Params::Ccm { data_length, nonce, aad, tag_length: 16 });
        }
        sample => variants.push(sample),
    }
    variants
}

fn positions(mechanism: &Mechanism, params: &Params) -> Vec<Position> {
    let usages = [
        (CKF_ENCRYPT, CKA_ENCRYPT),
        (CKF_DECRYPT, CKA_DECRYPT),
        (CKF_SIGN, CKA_SIGN),
        (CKF_VERIFY, CKA_VERIFY),
        (CKF_WRAP, CKA_WRAP),
        (CKF_UNWRAP, CKA_UNWRAP),
        (CKF_DERIVE, CKA_DERIVE),
    ];
    let usages = usages.into_iter().filter(|(flag, _)| mechanism.flags() & flag != 0);
    let mut positions: Vec<_> = usages.map(|(_, usage)| Position::Argument(usage)).collect();
    positions.extend(mechanism.wrap.map(|_| Position::Payload));
    for index in 0..params.clone().key_inputs_mut().len() {
        positions
            .extend([(CKK_AES, 16), (CKK_GENERIC_SECRET, 48)].map(|base| Position::Parameter(index, base)));
    }
    positions
}

fn key_value(seed: u8, length: usize) -> Vec<u8> {
    (0..).flat_map(|block| Hash::Sha256.digest(&[seed, block])).take(length).collect()
}

fn secret_key_template(key_type: u64, flags: &[(u64, bool)]) -> Template {
    let mut template =
        vec![(CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)), (CKA_KEY_TYPE, Value::Ulong(key_type))];
    template.extend(flags.iter().map(|(kind, flag)| (*kind, Value::Bool(*flag))));
    template
}

struct Caller {
    library: &'static Library,
    session: u64,
    /// A key that may wrap sensitive keys.
    wrapping_key: Handle,
}

impl Caller {
    fn import(&self, key_type: u64, value: &[u8], flags: &[(u64, bool)]) -> Handle {
        let mut template = secret_key_template(key_type, flags);
        template.push((CKA_VALUE, Value::Secret(value.into())));
        self.library.create_object(self.session, template).unwrap()
    }

    fn known_key(&self, (key_type, length): (u64, usize)) -> Handle {
        let flags = [(CKA_SENSITIVE, false), (CKA_EXTRACTABLE, true), (CKA_DERIVE, true)];
        self.import(key_type, &key_value(0, length), &flags)
    }

    fn observe(&self, call: &Call<'_>, seed: u8) -> Observation {
        let value = key_value(seed, call.key_kind.1);
        let usage = match call.position {
            Position::Argument(usage) => usage,
            Position::Payload => CKA_EXTRACTABLE,
            Position::Parameter(..) => CKA_DERIVE,
        };
        let hidden = self.import(call.key_kind.0, &value, &[(CKA_SENSITIVE, true), (usage, true)]);
        let (mut params, mut key) = (call.params.clone(), hidden);
        for (index, input) in params.key_inputs_mut().into_iter().enumerate() {
            match call.position {
                Position::Parameter(chosen, _) if chosen == index => *input = BytesOrKey::Key(hidden),
                _ => *input = BytesOrKey::Key(self.known_key((CKK_GENERIC_SECRET, 48))),
            }
        }
        if let Position::Parameter(_, base) = call.position {
            key = self.known_key(base);
        }
        let known = self.known_key((CKK_AES, 16));
        take_recorded();
        let mut new_keys = Vec::new();
        let mut output = match usage {
            CKA_EXTRACTABLE => self.wrap(call.mechanism, params, self.wrapping_key, hidden),
            CKA_WRAP => self.wrap(call.mechanism, params, hidden, known),
            CKA_UNWRAP | CKA_DERIVE => self.make_keys(call.mechanism, params, usage, key, &mut new_keys),
            _ => self.process(call.mechanism, params, usage, hidden),
        };
        let uses = take_recorded();
        if let Ok(output) = &mut output {
            output.extend(new_keys.into_iter().flat_map(|key| self.public_value(key)));
        }
        Observation { value, uses, output }
    }

    /// Returns a key's check value, or a data object's value.
    fn public_value(&self, object: Handle) -> Vec<u8> {
        let values = self.library.attributes(self.session, object, &[CKA_VALUE, CKA_CHECK_VALUE]).unwrap();
        values.into_iter().flatten().next().unwrap().bytes().unwrap().to_vec()
    }

    fn process(
        &self,
        mechanism: &'static Mechanism,
        mut params: Params,
        usage: u64,
        key: Handle,
    ) -> Result<Vec<u8>> {
        let purpose = match usage {
            CKA_ENCRYPT => Purpose::Encrypt,
            CKA_DECRYPT => Purpose::Decrypt,
            CKA_SIGN => Purpose::Sign,
            _ => Purpose::Verify,
        };
        self.library.start(self.session, purpose, mechanism, &mut params, Some(key))?;
        if purpose == Purpose::Verify {
            return self.library.verify(self.session, &DATA, &[0; 16]).map(|()| Vec::new());
        }
        collect_output(|output| self.library.run_single_part(self.session, purpose, &DATA, output))
    }

    fn wrap(
        &self,
        mechanism: &'static Mechanism,
        params: Params,
        wrapping_key: Handle,
        key: Handle,
    ) -> Result<Vec<u8>> {
        let request = KeyToWrap { mechanism, wrapping_key, key };
        collect_output(|output| match mechanism.message {
            None => self.library.wrap_key(self.session, request, params, output).map(drop),
            Some(shape) => {
                let (nonce, tag) = (vec![0; 12], vec![0; 16]);
                let mut message = MessageParams { shape, nonce, fixed_bits: Some(0), tag, data_length: 0 };
                self.library.wrap_key_and_tag(self.session, request, &mut message, b"", output).map(drop)
            }
        })
    }

    /// Unwraps or derives keys with the first template that is accepted. Returns the call's public output.
    fn make_keys(
        &self,
        mechanism: &'static Mechanism,
        params: Params,
        usage: u64,
        key: Handle,
        new_keys: &mut Vec<Handle>,
    ) -> Result<Vec<u8>> {
        let mut make = |length: Option<u64>| -> Result<Vec<u8>> {
            let mut template = secret_key_template(CKK_GENERIC_SECRET, &[(CKA_SENSITIVE, true)]);
            template.retain(|_| mechanism.derive_data.is_none());
            template.extend(length.map(|length| (CKA_VALUE_LEN, Value::Ulong(length))));
            let request = NewKeyRequest { mechanism, params: params.clone(), template };
            if usage == CKA_UNWRAP {
                new_keys.push(self.library.unwrap_key(self.session, request, key, &DATA)?);
                return Ok(Vec::new());
            }
            let derived = self.library.derive_key(self.session, request, key, &mut None)?;
            new_keys.extend(derived.handles);
            Ok(derived.public_output)
        };
        make(None).or_else(|_| {
            take_recorded();
            make(Some(16))
        })
    }
}

fn collect_output(call: impl FnOnce(&mut OperationOutput<'_>) -> Result<()>) -> Result<Vec<u8>> {
    let mut buffer = vec![0; 512];
    let mut output = OperationOutput { buffer: Some(&mut buffer), length: 0 };
    call(&mut output)?;
    let length = output.length;
    buffer.truncate(length);
    Ok(buffer)
}

fn contains_part_of(bytes: &[u8], key: &[u8]) -> bool {
    bytes.windows(6).any(|window| key.windows(6).any(|part| part == window))
}

/// Returns whether flow 3 or flow 6 lets the hidden key be this message.
fn is_permitted_message(call: &Call<'_>, used: &PrimitiveUse, key: &[u8]) -> bool {
    match call.position {
        Position::Payload => used.message.windows(key.len()).any(|window| window == key),
        Position::Argument(CKA_DERIVE) => matches!(used.primitive, "hash" | "HMAC") && used.message == key,
        _ => false,
    }
}

/// Compares two calls with one value of the hidden key, and a third with another value. Returns the fault, if any.
fn find_fault(call: &Call<'_>, [first, again, other]: &[Observation; 3]) -> Option<String> {
    if first.uses.len() != other.uses.len() {
        return Some("the key's value decides which primitives run".to_owned());
    }
    for ((used, repeated), changed) in first.uses.iter().zip(&again.uses).zip(&other.uses) {
        let primitive = used.primitive;
        if *used.key != *first.value && contains_part_of(&used.key, &first.value) {
            return Some(format!("the key of {primitive} is cut from the hidden key, or joined to it"));
        }
        // A random nonce changes the message in any case.
        let follows_key = used == repeated && used.key == changed.key && used.message != changed.message;
        let is_message = follows_key || contains_part_of(&used.message, &first.value);
        if is_message && !is_permitted_message(call, used, &first.value) {
            return Some(format!("the hidden key changes the message of {primitive}"));
        }
    }
    let bypasses = first.uses == other.uses && first.output == again.output && first.output != other.output;
    bypasses.then(|| "the hidden key changes the result, but no recorded primitive".to_owned())
}

#[derive(Default)]
struct Findings {
    /// The name of a mechanism, and its fault.
    faults: BTreeSet<(&'static str, String)>,
    /// The mechanisms in which a primitive has depended on the hidden key.
    exercised: BTreeSet<&'static str>,
}

fn examine_all_mechanisms(allowed: AllowedSwitches) -> Findings {
    let directory = tempfile::tempdir().unwrap();
    let config = SlotConfig { allow: allowed, ..SlotConfig::for_test(directory.path()) };
    let host = ApplicationHost::new(vec![config]).unwrap();
    let application = host.create_application().unwrap();
    application.initialize().unwrap();
    let library = application.library();
    library.token(0).unwrap().initialize(b"officer-1", "test").unwrap();
    let session = library.open_session(0, true).unwrap();
    start_recording();
    let mut template = secret_key_template(CKK_AES, &[(CKA_WRAP, true), (CKA_PRIVATE, false)]);
    template.push((CKA_VALUE_LEN, Value::Ulong(32)));
    let generation = mechanism::find(CKM_AES_KEY_GEN).unwrap();
    let wrapping_key = library.generate_key(session, generation, Params::None, template).unwrap();
    let mut findings = Findings::default();
    for mechanism in mechanism::all().filter(|mechanism| mechanism.enabled_flags(allowed) != 0) {
        for params in &parameter_variants(mechanism) {
            let caller = Caller { library, session: library.open_session(0, true).unwrap(), wrapping_key };
            examine(&caller, mechanism, params, &mut findings);
            library.close_session(caller.session).unwrap();
        }
    }
    findings
}

fn examine(caller: &Caller, mechanism: &'static Mechanism, params: &Params, findings: &mut Findings) {
    for position in positions(mechanism, params) {
        let is_accepted =
            |(key_type, _): &(u64, usize)| position == Position::Payload || mechanism.keys.contains(key_type);
        for key_kind in KEY_KINDS.into_iter().filter(is_accepted) {
            let call = Call { mechanism, params, position, key_kind };
            let first = caller.observe(&call, 1);
            if first.uses.is_empty() && first.output.is_err() {
                continue;
            }
            let observations = [first, caller.observe(&call, 1), caller.observe(&call, 2)];
            findings.faults.extend(find_fault(&call, &observations).map(|fault| (mechanism.name, fault)));
            if observations[0].uses != observations[2].uses {
                findings.exercised.insert(mechanism.name);
            }
        }
    }
}

#[test]
fn a_hidden_key_is_a_message_only_where_a_flow_says_so() {
    let allowed = AllowedSwitches::default();
    let Findings { faults, exercised } = examine_all_mechanisms(allowed);
    assert!(faults.is_empty(), "{faults:#?}");

    let takes_secret_keys = |mechanism: &&Mechanism| {
        mechanism.enabled_flags(allowed) & !CKF_GENERATE != 0
            && KEY_KINDS.iter().any(|(key_type, _)| mechanism.keys.contains(key_type))
    };
    let names = mechanism::all().filter(takes_secret_keys).map(|mechanism| mechanism.name);
    let unexercised: Vec<_> = names.filter(|name| !exercised.contains(name)).collect();
    let refused = [
        "CKM_HKDF_DATA",
        "CKM_IKE_PRF_DERIVE",
        "CKM_IKE1_PRF_DERIVE",
        "CKM_IKE1_EXTENDED_DERIVE",
        "CKM_IKE2_PRF_PLUS_DERIVE",
    ];
    assert_eq!(unexercised, refused, "a mechanism refuses hidden keys, or the test cannot call it");
}

/// The switch restores what 0.5.0 allowed, so this shows that the test finds that release's fault.
#[test]
fn the_test_finds_what_keys_as_data_allows() {
    let faults =
        examine_all_mechanisms(AllowedSwitches::default().with_switch(AllowSwitch::KeysAsData)).faults;
    let through_cmac = faults.iter().filter(|(_, fault)| fault.ends_with("message of AES-CMAC"));
    let names: Vec<_> = through_cmac.map(|(name, _)| *name).collect();
    assert!(
        names.contains(&"CKM_SP800_108_COUNTER_KDF") && names.contains(&"CKM_IKE_PRF_DERIVE"),
        "{faults:#?}"
    );
    assert!(faults.iter().all(|(name, _)| name.contains("SP800_108") || name.contains("IKE")), "{faults:#?}");
}
