//! Tests of prefetching (docs/specification/protocol.md): equal results, no secrets, timely expiry, limits, and invalid responses.
//!
//! A client with `service_prefetch = true` reaches a service through a proxy that records and alters its responses.

use cryptoki_sys::*;
use pkcs11_tests::keys::{
    Attribute, P256, SUSPENDED, bytes, no, number, set, sign, template, template_attribute, yes,
};
use pkcs11_tests::native::{
    Call, GREETING_LENGTH, decode_response, encode_response, forward_to, start_mock_service,
};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::remote_token::create_certified_key_pair;
use pkcs11_tests::service::{Service, socket};
use pkcs11_tests::{Module, call, cheap_config};
use std::ptr::null_mut;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// The time within which the manual promises that a restriction takes effect.
const DOCUMENTED_DELAY: Duration = Duration::from_millis(50);
const SECRET: &[u8; 32] = b"a secret that stays at the host!";
const TAG_OBJECT: u32 = 4;
const TAG_MECHANISMS: u32 = 5;

/// The fields of a trailer, each with its tag.
type Fields = Vec<(u32, Vec<u8>)>;

#[derive(Default)]
struct Proxy {
    responses: Vec<Vec<u8>>,
    /// Replaces the trailer of the responses to this function.
    forged: Option<(&'static str, Fields)>,
}

struct Fixture {
    /// The client that prefetches.
    client: Module,
    session: CK_SESSION_HANDLE,
    /// Another program of the same user, which does not prefetch.
    other: Module,
    other_session: CK_SESSION_HANDLE,
    proxy: Arc<Mutex<Proxy>>,
    _service: Service,
    directory: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let (directory, config) = cheap_config();
        let service = Service::start(&config);
        let (proxy, proxy_socket) = (Arc::new(Mutex::new(Proxy::default())), directory.path().join("proxy"));
        let (shared, mut forward) = (Arc::clone(&proxy), forward_to(socket(&config)));
        start_mock_service(&proxy_socket, move |message| {
            let (mut response, mut proxy) = (forward(message), shared.lock().expect("the proxy"));
            let is_greeting = message.len() == GREETING_LENGTH && message[0] == 0x81;
            if let Some((function, fields)) = &proxy.forged
                && !is_greeting
                && Call::read(message).name == *function
            {
                response = replace_trailer(&response, fields);
            }
            proxy.responses.push(response.clone());
            response
        });
        let load = |name: &str, socket: &std::path::Path, options: &str| {
            let path = directory.path().join(name).join("config.toml");
            std::fs::create_dir(directory.path().join(name)).expect("a directory");
            let text = format!("[[slot]]\nservice = \"unix:{}\"\n{options}", socket.display());
            std::fs::write(&path, text).expect("write the configuration");
            load_client_module(&path)
        };
        let other = load("other", &socket(&config), "");
        other.create_token();
        let client = load("client", &proxy_socket, "service_prefetch = true\n");
        let (session, other_session) = (client.user(), other.user());
        Fixture { client, session, other, other_session, proxy, _service: service, directory }
    }

    fn proxy(&self) -> MutexGuard<'_, Proxy> {
        self.proxy.lock().expect("the proxy")
    }

    /// Returns the responses since the last call of this function.
    fn take_responses(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.proxy().responses)
    }

    fn store(&self, attributes: &[Attribute]) -> CK_OBJECT_HANDLE {
        self.other.create(self.other_session, &[attributes, &[yes(CKA_TOKEN)]].concat()).expect("an object")
    }

    fn store_data(&self, privacy: Attribute, value: &[u8]) -> CK_OBJECT_HANDLE {
        self.store(&[number(CKA_CLASS, CKO_DATA), privacy, bytes(CKA_VALUE, value)])
    }

    /// Stores objects of most classes. Three of them contain [`SECRET`].
    fn store_varied_objects(&self) {
        create_certified_key_pair(&self.other, self.other_session, 0);
        let aes = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
        self.store(
            &[&aes[..], &[bytes(CKA_VALUE, SECRET), no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)]].concat(),
        );
        let inner = [bytes(CKA_VALUE, SECRET)];
        let inner = template(&inner);
        let restrictions = [
            template_attribute(CKA_WRAP_TEMPLATE, &inner),
            bytes(CKA_ALLOWED_MECHANISMS, &CKM_AES_GCM.to_ne_bytes()),
            bytes(CKA_END_DATE, b"20991231"),
        ];
        self.store(&[&aes[..], &[bytes(CKA_VALUE, &[1; 32]), yes(CKA_SENSITIVE)], &restrictions].concat());
        self.store_data(yes(CKA_PRIVATE), SECRET);
        self.store_data(no(CKA_PRIVATE), b"public");
    }

    fn find(&self, attributes: &[Attribute]) -> Vec<CK_OBJECT_HANDLE> {
        self.client.find(self.session, attributes).expect("a search")
    }

    fn read(&self, object: CK_OBJECT_HANDLE, kind: CK_ATTRIBUTE_TYPE) -> Result<Vec<u8>, CK_RV> {
        self.client.attribute(self.session, object, kind)
    }
}

/// Returns the response with another trailer, or with none if there are no fields.
fn replace_trailer(response: &[u8], fields: &Fields) -> Vec<u8> {
    let (code, written) = decode_response(response);
    let mut response = encode_response(code, &written);
    if !fields.is_empty() {
        response.extend((fields.len() as u32).to_le_bytes());
    }
    for (tag, field) in fields {
        response.extend([&tag.to_le_bytes()[..], &(field.len() as u32).to_le_bytes(), field].concat());
    }
    response
}

/// Reads CKA_CLASS's length and one more attribute, with a buffer of `capacity` bytes or none. Returns everything that
/// the program can observe.
fn observe(
    (module, session): (&Module, CK_SESSION_HANDLE),
    object: CK_OBJECT_HANDLE,
    kind: CK_ATTRIBUTE_TYPE,
    capacity: Option<usize>,
) -> (CK_RV, [CK_ULONG; 2], Vec<u8>) {
    // Zeros are a valid buffer for a nested template too: all its pointers are NULL.
    let mut buffer = vec![0_u8; capacity.unwrap_or(0)];
    let pointer = if capacity.is_some() { buffer.as_mut_ptr().cast() } else { null_mut() };
    let mut list = [
        CK_ATTRIBUTE { type_: kind, pValue: pointer, ulValueLen: buffer.len() as CK_ULONG },
        CK_ATTRIBUTE { type_: CKA_CLASS, pValue: null_mut(), ulValueLen: 0 },
    ];
    let code = call!(module, C_GetAttributeValue, session, object, list.as_mut_ptr(), 2);
    (code, list.map(|entry| entry.ulValueLen), buffer)
}

#[test]
fn cached_attributes_equal_those_from_the_service() {
    let fixture = Fixture::new();
    fixture.store_varied_objects();
    let standard = (0..6).chain(0x10..0x13).chain(0x80..0x91).chain(0x100..0x129).chain(0x160..0x173);
    let others = [CKA_EC_PARAMS, CKA_EC_POINT, CKA_WRAP_TEMPLATE, CKA_ALLOWED_MECHANISMS, CKA_PROFILE_ID, !0];
    let vendor = [1, 2, 3, 0x10, 0x11, 0x14, 0x15].map(|number| CKA_VENDOR_DEFINED | 0x5352_0000 | number);
    let kinds: Vec<_> = standard.chain(others).chain(vendor).collect();
    let cases = || kinds.iter().flat_map(|kind| [None, Some(3), Some(480)].map(|capacity| (*kind, capacity)));
    let objects = fixture.find(&[]);
    assert_eq!(fixture.other.find(fixture.other_session, &[]).as_ref(), Ok(&objects));
    for &object in &objects {
        let observe_all = |program| -> Vec<_> {
            cases().map(|(kind, capacity)| (kind, observe(program, object, kind, capacity))).collect()
        };
        let cached = observe_all((&fixture.client, fixture.session));
        for (cached, direct) in cached.iter().zip(&observe_all((&fixture.other, fixture.other_session))) {
            assert_eq!(cached, direct, "object {object:#x}");
        }
    }
    let (calls, requests) = (objects.len() * cases().count(), fixture.take_responses().len());
    assert!(requests < calls / 4, "{calls} calls took {requests} requests");
}

#[test]
fn cached_mechanisms_equal_those_from_the_service() {
    let fixture = Fixture::new();
    let describe = |module: &Module| {
        let (mut kinds, mut count) = ([0; 1000], 1);
        assert_eq!(
            call!(module, C_GetMechanismList, 0, kinds.as_mut_ptr(), &mut count),
            CKR_BUFFER_TOO_SMALL
        );
        assert_eq!(call!(module, C_GetMechanismList, 0, kinds.as_mut_ptr(), &mut count), CKR_OK);
        let describe_one = |kind: &CK_MECHANISM_TYPE| {
            let mut info = CK_MECHANISM_INFO::default();
            let code = call!(module, C_GetMechanismInfo, 0, *kind, &mut info);
            (*kind, code, info.ulMinKeySize, info.ulMaxKeySize, info.flags)
        };
        kinds[..count as usize].iter().chain(&[CKM_MD2, !0]).map(describe_one).collect::<Vec<_>>()
    };
    fixture.take_responses();
    assert_eq!(describe(&fixture.client), describe(&fixture.other));
    assert!(fixture.take_responses().len() < 10);
}

#[test]
fn secrets_are_sent_only_when_the_program_asks() {
    let fixture = Fixture::new();
    fixture.store_varied_objects();
    let was_sent = |responses: &[Vec<u8>], value: &[u8]| {
        responses.iter().any(|response| response.windows(value.len()).any(|window| window == value))
    };
    let objects = fixture.find(&[yes(CKA_TOKEN)]);
    objects.iter().for_each(|object| drop(fixture.read(*object, CKA_CLASS).expect("a class")));
    let responses = fixture.take_responses();
    assert!(was_sent(&responses, b"public") && was_sent(&responses, b"20991231"), "nothing was prefetched");
    assert!(!was_sent(&responses, SECRET));
    let has_secret = |object: &&u64| fixture.read(**object, CKA_VALUE).is_ok_and(|value| value == SECRET);
    assert_eq!(objects.iter().filter(has_secret).count(), 2);
}

#[test]
fn own_changes_and_logout_are_visible_at_once() {
    let fixture = Fixture::new();
    let (client, session) = (&fixture.client, fixture.session);
    let [first, second] = [b"1", b"2"].map(|value| fixture.store_data(yes(CKA_PRIVATE), value));
    for label in 0..20 {
        assert_eq!(set(client, session, first, CKA_LABEL, &[b'a' + label]), CKR_OK);
        assert_eq!(fixture.read(first, CKA_LABEL), Ok(vec![b'a' + label]));
    }
    assert_eq!(client.attribute(session + 1000, first, CKA_LABEL), Err(CKR_SESSION_HANDLE_INVALID));
    client.destroy(session, first).expect("C_DestroyObject");
    assert_eq!(fixture.read(first, CKA_LABEL), Err(CKR_OBJECT_HANDLE_INVALID));
    assert!(fixture.read(second, CKA_LABEL).is_ok());
    assert_eq!(call!(client, C_Logout, session), CKR_OK);
    assert_eq!(fixture.read(second, CKA_LABEL), Err(CKR_OBJECT_HANDLE_INVALID));
}

#[test]
fn changes_of_another_program_are_visible_within_the_documented_time() {
    let fixture = Fixture::new();
    let (other, other_session) = (&fixture.other, fixture.other_session);
    let (public, private) = ([bytes(CKA_EC_PARAMS, P256)], [yes(CKA_TOKEN), yes(CKA_SIGN)]);
    let key =
        other.generate_pair(other_session, CKM_EC_KEY_PAIR_GEN, &public, &private).expect("a pair").private;
    // A search always goes to the service, and refreshes what it finds.
    for label in 0..20 {
        assert_eq!(set(other, other_session, key, CKA_LABEL, &[b'a' + label]), CKR_OK);
        assert_eq!(fixture.find(&[bytes(CKA_LABEL, &[b'a' + label])]), [key]);
        assert_eq!(fixture.read(key, CKA_LABEL), Ok(vec![b'a' + label]));
    }
    assert_eq!(fixture.read(key, SUSPENDED), Ok(vec![CK_FALSE]));
    assert_eq!(set(other, other_session, key, SUSPENDED, &[CK_TRUE]), CKR_OK);
    std::thread::sleep(DOCUMENTED_DELAY);
    assert_eq!(fixture.read(key, SUSPENDED), Ok(vec![CK_TRUE]));
    assert_eq!(sign(&fixture.client, fixture.session, key), CKR_KEY_FUNCTION_NOT_PERMITTED);
    assert!(fixture.read(key, CKA_LABEL).is_ok());
    other.destroy(other_session, key).expect("C_DestroyObject");
    std::thread::sleep(DOCUMENTED_DELAY);
    assert_eq!(fixture.read(key, CKA_LABEL), Err(CKR_OBJECT_HANDLE_INVALID));
}

#[test]
fn polling_for_a_label_prefetches_only_once() {
    let fixture = Fixture::new();
    fixture.store(&[
        number(CKA_CLASS, CKO_DATA),
        no(CKA_PRIVATE),
        bytes(CKA_LABEL, b"l"),
        bytes(CKA_VALUE, &[1; 999]),
    ]);
    (0..5).for_each(|_| assert_eq!(fixture.find(&[bytes(CKA_LABEL, b"l")]).len(), 1));
    assert_eq!(fixture.take_responses().iter().filter(|response| response.len() > 999).count(), 1);
}

#[test]
fn large_objects_do_not_make_a_prefetch_large_or_slow() {
    let fixture = Fixture::new();
    let read_all = |class| {
        fixture.take_responses();
        let objects = fixture.find(&[number(CKA_CLASS, CKO_DATA), class]);
        objects.iter().for_each(|object| drop(fixture.read(*object, CKA_CLASS).expect("a class")));
        fixture.take_responses().iter().map(Vec::len).collect::<Vec<_>>()
    };
    // The third batch would have 41 objects, and 656 KiB.
    for _ in 0..50 {
        fixture.store_data(no(CKA_PRIVATE), &[1; 16 << 10]);
    }
    let longest = read_all(no(CKA_PRIVATE)).into_iter().max().expect("a response");
    assert!((16 << 10..513 << 10).contains(&longest), "{longest} bytes");
    // Each of these uses up the service's budget for decryption, so it comes in a response of its own.
    for _ in 0..6 {
        fixture.store_data(yes(CKA_PRIVATE), &vec![1; 513 << 10]);
    }
    let lengths = read_all(yes(CKA_PRIVATE));
    assert!(lengths.len() >= 7 && lengths.iter().all(|length| *length < 1 << 10), "{lengths:?}");
}

#[test]
fn service_that_ignores_prefetches_costs_no_extra_request() {
    let fixture = Fixture::new();
    let object = fixture.store_data(no(CKA_PRIVATE), b"value");
    fixture.proxy().forged = Some(("C_GetAttributeValue", Vec::new()));
    fixture.take_responses();
    assert_eq!(fixture.read(object, CKA_VALUE), Ok(b"value".to_vec()));
    assert_eq!(fixture.take_responses().len(), 2, "one request for the length, and one for the value");
}

#[test]
fn invalid_prefetches_are_rejected() {
    let entry = |kind: CK_ATTRIBUTE_TYPE, state: u8, value: &[u8]| {
        [&kind.to_le_bytes()[..], &[state], &(value.len() as u32).to_le_bytes(), value].concat()
    };
    let (label, longest) = (entry(CKA_LABEL, 0, b"label"), entry(CKA_LABEL, 0, &[1; 16 << 10]));
    let object = |entries: &[u8]| (TAG_OBJECT, [&[7; 8], entries].concat());
    let cases = [
        ("nothing", vec![object(&label)]),
        ("a truncated entry", vec![object(&label[..label.len() - 1])]),
        ("an unknown state", vec![object(&entry(CKA_LABEL, 3, b""))]),
        ("a long value", vec![object(&entry(CKA_LABEL, 0, &[1; (16 << 10) + 1]))]),
        ("too many attributes", vec![object(&label.repeat(257))]),
        ("a long batch", vec![object(&longest.repeat(32))]),
        ("more objects than requested", vec![object(&label); 2]),
        ("a truncated mechanism", vec![(TAG_MECHANISMS, vec![0; 31])]),
        ("too many mechanisms", vec![(TAG_MECHANISMS, vec![0; 32 * 4097])]),
    ];
    for (fault, fields) in cases {
        let fixture = Fixture::new();
        let object = fixture.store_data(no(CKA_PRIVATE), b"value");
        fixture.proxy().forged = Some(("C_GetAttributeValue", fields));
        let expected = if fault == "nothing" { Ok(b"value".to_vec()) } else { Err(CKR_DEVICE_REMOVED) };
        assert_eq!(fixture.read(object, CKA_VALUE), expected, "a prefetch with {fault}");
    }
}

#[test]
fn only_searches_for_an_issuer_are_cached_and_only_briefly() {
    let fixture = Fixture::new();
    fixture.store_varied_objects();
    let class = number(CKA_CLASS, CKO_CERTIFICATE);
    let certificate = fixture.find(std::slice::from_ref(&class))[0];
    let by_subject =
        [class.clone(), bytes(CKA_SUBJECT, &fixture.read(certificate, CKA_SUBJECT).expect("a subject"))];
    // A busy machine can stall the program until its cache has expired.
    let is_cached = |template: &[Attribute]| {
        (0..20).any(|_| {
            let first = fixture.find(template);
            fixture.take_responses();
            assert_eq!(fixture.find(template), first);
            fixture.take_responses().is_empty()
        })
    };
    assert!(is_cached(&[class.clone(), bytes(CKA_SUBJECT, b"a root that is not stored")]));
    assert!(!is_cached(&[&by_subject[..], &[bytes(CKA_LABEL, b"key-0")]].concat()));
    assert!(!is_cached(&[class]) && !is_cached(&by_subject[1..]) && is_cached(&by_subject));
    create_certified_key_pair(&fixture.other, fixture.other_session, 0);
    std::thread::sleep(DOCUMENTED_DELAY);
    assert_eq!(fixture.find(&by_subject).len(), 2);
    fixture.client.destroy(fixture.session, certificate).expect("C_DestroyObject");
    assert_eq!(fixture.find(&by_subject).len(), 1);
}

#[test]
fn stale_lengths_give_the_same_result_on_every_path() {
    let fixture = Fixture::new();
    fixture.store_varied_objects();
    let local = load_client_module(&fixture.directory.path().join("config.toml"));
    let programs =
        [(&local, local.user()), (&fixture.client, fixture.session), (&fixture.other, fixture.other_session)];
    for (module, session) in programs {
        for stale in [CK_UNAVAILABLE_INFORMATION, 1 << 31, (16 << 20) + 1] {
            let key = module.find(session, &[number(CKA_CLASS, CKO_PRIVATE_KEY)]).expect("a search")[0];
            // The first read can come from the cache, and the second cannot.
            for pause in [Duration::ZERO, DOCUMENTED_DELAY] {
                std::thread::sleep(pause);
                let mut buffers = [[0_u8; 100]; 3];
                let kinds = [CKA_EC_PARAMS, CKA_MODULUS, CKA_LABEL].into_iter().zip(&mut buffers);
                let mut list: Vec<_> = kinds
                    .map(|(type_, buffer)| CK_ATTRIBUTE {
                        type_,
                        pValue: buffer.as_mut_ptr().cast(),
                        ulValueLen: stale,
                    })
                    .collect();
                assert_eq!(
                    call!(module, C_GetAttributeValue, session, key, list.as_mut_ptr(), 3),
                    CKR_ATTRIBUTE_TYPE_INVALID
                );
                assert_eq!(
                    [0, 1, 2].map(|index| list[index].ulValueLen),
                    [10, CK_UNAVAILABLE_INFORMATION, 5]
                );
                assert!(buffers[0].starts_with(P256) && buffers[2].starts_with(b"key-0\0"));
            }
        }
    }
}

#[test]
fn nested_template_with_a_stale_length_is_refused_rather_than_left_unfilled() {
    /// The label's stale length covers the inner attribute.
    #[repr(C)]
    struct Buffers {
        label: [u8; 64],
        inner: CK_ATTRIBUTE,
    }
    let fixture = Fixture::new();
    fixture.store_varied_objects();
    let (module, session) = (&fixture.client, fixture.session);
    let key = module.find(session, &[bytes(CKA_END_DATE, b"20991231")]).expect("a search")[0];
    let mut value = [0_u8; 64];
    let inner = CK_ATTRIBUTE { type_: 0, pValue: value.as_mut_ptr().cast(), ulValueLen: 64 };
    let mut buffers = Buffers { label: [0; 64], inner };
    let stale =
        |type_, buffer| CK_ATTRIBUTE { type_, pValue: buffer, ulValueLen: CK_UNAVAILABLE_INFORMATION };
    let mut list = [
        stale(CKA_LABEL, (&raw mut buffers.label).cast()),
        stale(CKA_WRAP_TEMPLATE, (&raw mut buffers.inner).cast()),
    ];
    assert_eq!(call!(module, C_GetAttributeValue, session, key, list.as_mut_ptr(), 2), CKR_BUFFER_TOO_SMALL);
    assert_eq!(list[1].ulValueLen, CK_UNAVAILABLE_INFORMATION);
}
