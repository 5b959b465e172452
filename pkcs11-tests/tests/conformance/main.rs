//! Tests that the module behaves as PKCS#11 specifies and as real applications expect.

mod all_functions;
mod application_quirks;
mod attribute_defaults;
mod attributes;
mod authenticated_wrap;
mod buffers;
mod cloudhsm_mechanisms;
mod coexistence;
mod derivation;
mod dual_functions;
mod generated_ivs;
mod header;
mod invalid_pointers;
mod login_regressions;
mod mechanism_matrix;
mod message_functions;
mod ml_dsa;
mod ml_kem;
mod module_lifecycle;
mod object_regressions;
mod objects;
mod plaintext_lengths;
mod return_codes;
mod saved_state;
mod saved_state_expiry;
mod search_order;
mod sign_recover;
mod slh_dsa;
mod slot_events;
mod slots;
mod startup_quirks;
mod sunpkcs11;
mod thread_races;
mod trace;
mod trust_objects;

pkcs11_tests::isolate_modules!();
