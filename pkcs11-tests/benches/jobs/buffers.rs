//! Calls with large buffers.

use crate::{ROUNDS, measure_micros, print_medians};
use cryptoki_sys::*;
use pkcs11_tests::cli::run_for_json;
use pkcs11_tests::keys::P256;
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::params::mechanism;
use pkcs11_tests::service::Service;
use pkcs11_tests::statistics::interleave;
use pkcs11_tests::targets::PerformanceTargets;
use pkcs11_tests::targets::Target::AtMost;
use pkcs11_tests::{call, cheap_config, fixture};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

const KIB: usize = 1 << 10;
const TAG_LENGTH: usize = 16;

/// Returns a socket whose peer, a thread, returns each message of `length` bytes.
fn start_echo(length: usize) -> UnixStream {
    let (socket, mut peer) = UnixStream::pair().expect("a pair of sockets");
    std::thread::spawn(move || {
        let mut message = vec![0; length];
        while peer.read_exact(&mut message).and_then(|()| peer.write_all(&message)).is_ok() {}
    });
    socket
}

pub fn measure_service(targets: &mut PerformanceTargets) {
    let (_directory, config) = cheap_config();
    run_for_json(&config, &["init"]);
    let service = Service::start(&config);
    let module = load_client_module(&service.client);
    let session = module.user();
    let (key, mut gcm) = (module.generate_aes_key(session), mechanism(CKM_AES_GCM));
    for length in [32 * KIB, 64 * KIB, 256 * KIB, 1024 * KIB] {
        let (mut plain, mut sealed, mut echo) =
            (vec![5; length], vec![0; length + TAG_LENGTH], start_echo(length));
        let times = interleave(ROUNDS, |index| match index {
            0 => measure_micros(Some(service.pid()), || {
                let (from, to, mut capacity) =
                    (plain.as_mut_ptr(), sealed.as_mut_ptr(), sealed.len() as CK_ULONG);
                assert_eq!(call!(module, C_EncryptInit, session, &mut gcm, key), CKR_OK);
                assert_eq!(
                    call!(module, C_Encrypt, session, from, length as CK_ULONG, to, &mut capacity),
                    CKR_OK
                );
            }),
            _ => measure_micros(None, || {
                echo.write_all(&plain)
                    .and_then(|()| echo.read_exact(&mut sealed[..length]))
                    .expect("an echo");
            }),
        });
        let what = format!("Encrypting {} KiB through a service, relative to an echo", length / KIB);
        print_medians(&what, &times);
        targets.check(&what, times[0].ratio_to(&times[1]), AtMost(2.5));
    }

    let (key, mut ecdsa) = (module.generate_ec_pair(session, P256).private, mechanism(CKM_ECDSA));
    let (mut hash, mut signature) = ([1; 32], vec![0; 128 * KIB]);
    let times = interleave(ROUNDS, |index| {
        measure_micros(Some(service.pid()), || {
            let mut capacity = [signature.len() as CK_ULONG, 64][index];
            assert_eq!(call!(module, C_SignInit, session, &mut ecdsa, key), CKR_OK);
            let to = signature.as_mut_ptr();
            assert_eq!(call!(module, C_Sign, session, hash.as_mut_ptr(), 32, to, &mut capacity), CKR_OK);
        })
    });
    let what = "A signature at a service with a buffer of 128 KiB, relative to a small one";
    print_medians(what, &times);
    targets.check(what, times[0].ratio_to(&times[1]), AtMost(1.1));
}

pub fn measure_decryption_in_parts(targets: &mut PerformanceTargets) {
    const LENGTH: CK_ULONG = 1 << 20;
    let (module, session) = (&fixture().module, fixture().session);
    let (key, mut gcm) = (module.generate_aes_key(session), mechanism(CKM_AES_GCM));
    let (mut plain, mut sealed) = (vec![5; LENGTH as usize], vec![0; LENGTH as usize + TAG_LENGTH]);
    let (plain, mut length) = (plain.as_mut_ptr(), sealed.len() as CK_ULONG);
    assert_eq!(call!(module, C_EncryptInit, session, &mut gcm, key), CKR_OK);
    assert_eq!(call!(module, C_Encrypt, session, plain, LENGTH, sealed.as_mut_ptr(), &mut length), CKR_OK);
    let times = interleave(ROUNDS, |index| {
        measure_micros(None, || {
            assert_eq!(call!(module, C_DecryptInit, session, &mut gcm, key), CKR_OK);
            if index == 1 {
                let from = sealed.as_mut_ptr();
                return assert_eq!(
                    call!(module, C_Decrypt, session, from, length, plain, &mut { LENGTH }),
                    CKR_OK
                );
            }
            for part in sealed.chunks_mut(16 * KIB) {
                let (from, length) = (part.as_mut_ptr(), part.len() as CK_ULONG);
                assert_eq!(
                    call!(module, C_DecryptUpdate, session, from, length, plain, &mut { LENGTH }),
                    CKR_OK
                );
            }
            assert_eq!(call!(module, C_DecryptFinal, session, plain, &mut { LENGTH }), CKR_OK);
        })
    });
    let what = "GCM decryption of 1 MiB in parts of 16 KiB, relative to one call";
    print_medians(what, &times);
    targets.check(what, times[0].ratio_to(&times[1]), AtMost(2.0));
}
