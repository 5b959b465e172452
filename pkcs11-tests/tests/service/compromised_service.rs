//! Tests that a compromised service cannot corrupt a client's memory. A malicious mock service answers each call with
//! writes to every client address that it knows, and with oversized lengths. The client's memory may change only where
//! PKCS#11 defines an output.
//!
//! The `all_functions` helper calls every PKCS#11 function, through a proxy that forwards the calls to a real service.
//! Before forwarding a call, the proxy makes a second copy of the module send the same call, with the same buffers, to
//! the mock.

mod memory;
mod outputs;
mod parameters;
mod victim;

use cryptoki_sys::{CK_FLAGS, CK_MECHANISM_INFO, CK_MECHANISM_TYPE, CKR_DEVICE_REMOVED, CKR_OK};
use pkcs11_tests::all_functions::CallRecorder;
use pkcs11_tests::native::{Call, GREETING_LENGTH, forward_to, start_mock_service};
use pkcs11_tests::service::{Service, socket};
use pkcs11_tests::{Module, call, cheap_config};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use victim::VictimClient;

/// The PKCS#11 functions that the client library handles without forwarding them directly to the service: those that
/// involve no token, and those for sessions and searches.
const LOCAL_FUNCTIONS: [&str; 15] = [
    "C_CloseAllSessions",
    "C_CloseSession",
    "C_Finalize",
    "C_FindObjects",
    "C_FindObjectsFinal",
    "C_GetFunctionList",
    "C_GetInfo",
    "C_GetInterface",
    "C_GetInterfaceList",
    "C_GetSessionInfo",
    "C_GetSlotInfo",
    "C_GetSlotList",
    "C_Initialize",
    "C_OpenSession",
    "C_WaitForSlotEvent",
];

/// Returns the capability flags of each mechanism.
fn query_mechanism_flags(module: &Module) -> BTreeMap<CK_MECHANISM_TYPE, CK_FLAGS> {
    let (mut kinds, mut count) = ([0; 1000], 1000);
    assert_eq!(call!(module, C_GetMechanismList, 0, kinds.as_mut_ptr(), &mut count), CKR_OK);
    let flags = |kind: &CK_MECHANISM_TYPE| {
        let mut info = CK_MECHANISM_INFO::default();
        assert_eq!(call!(module, C_GetMechanismInfo, 0, *kind, &mut info), CKR_OK);
        (*kind, info.flags)
    };
    kinds[..count as usize].iter().map(flags).collect()
}

/// Threat model, "The service": the service's memory
#[test]
fn compromised_service_can_write_only_to_output_buffers() {
    let (directory, config) = cheap_config();
    let _service = Service::start(&config);
    let mut pass = forward_to(socket(&config));
    let (victim, mut seen) = (Arc::new(VictimClient::new()), BTreeSet::new());
    let repeating = Arc::clone(&victim);
    let found = Arc::new(Mutex::new((BTreeSet::new(), Vec::new())));
    let shared_findings = Arc::clone(&found);
    let proxy_socket = directory.path().join("stand-in");
    start_mock_service(&proxy_socket, move |message| {
        if message.len() == GREETING_LENGTH && message[0] == 0x81 {
            return pass(message);
        }
        let call = Call::read(message);
        // Replay only the first occurrence of each call. The client may send a repeated Init call late, together with
        // the next call, and by then the Init call's pointers are no longer valid.
        let first =
            call.memory.first().and_then(|(_, _, content)| content.as_ref()?.first_chunk::<8>().copied());
        let is_programs = call.name.starts_with("C_") && !LOCAL_FUNCTIONS.contains(&&*call.name);
        if is_programs && seen.insert((call.name.clone(), first)) {
            let reached = repeating.replay_with_forged_responses(&call.name, &call.words);
            let mut shared_findings = shared_findings.lock().expect("findings");
            shared_findings.0.insert(call.name);
            shared_findings.1.extend(reached);
        }
        pass(message)
    });
    std::fs::write(&config, format!("[[slot]]\nservice = \"unix:{}\"\n", proxy_socket.display()))
        .expect("a slot");

    let recorder = CallRecorder::new((directory, config));
    recorder.initialize_and_log_in();
    recorder.call_token_functions();
    let calls = parameters::calls(&query_mechanism_flags(&recorder.module));
    recorder.close_and_finalize();
    let mut found = found.lock().expect("findings");
    // Replay the calls on another thread. That thread allocates from a separate heap, so the heap that holds these
    // parameters does not change during the replay.
    let repeated = || {
        calls
            .iter()
            .flat_map(|(name, words)| victim.replay_with_forged_responses(name, words))
            .collect::<Vec<_>>()
    };
    found.1.extend(std::thread::scope(|scope| scope.spawn(repeated).join().expect("findings")));
    assert!(found.1.is_empty(), "{} findings:\n{}", found.1.len(), found.1.join("\n"));
    let return_codes = recorder.return_codes();
    let missing: Vec<_> = return_codes.into_keys().filter(|name| !found.0.contains(*name)).collect();
    assert_eq!(missing, LOCAL_FUNCTIONS);
}

#[test]
fn response_to_deferred_init_cannot_write_the_next_calls_output() {
    assert_eq!(VictimClient::new().sign_twice(), (CKR_DEVICE_REMOVED, [7; 4]));
}
