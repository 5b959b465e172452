//! New TLS connections to a host.

use crate::{ROUNDS, measure_micros, print_medians};
use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, run_for_json};
use pkcs11_tests::network::{self, create_enrolment_string, load_module_copy};
use pkcs11_tests::service::{Service, socket};
use pkcs11_tests::statistics::interleave;
use pkcs11_tests::targets::PerformanceTargets;
use pkcs11_tests::targets::Target::AtMost;
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{call, cheap_config, module_path};
use std::path::Path;
use std::process::Command;

/// Compares the processor time of a library and its host for C_Initialize, C_OpenSession and C_Finalize with that of a build
/// without the hybrid key exchange, whose library is `classical`.
pub fn measure_key_exchange(classical: &Path, targets: &mut PerformanceTargets) {
    let sites = [module_path(), classical.to_owned()].map(|library| {
        let ((directory, config), address) = (cheap_config(), network::address());
        let program = library.with_file_name("strongroom");
        pkcs11_tests::formats::with_program(&program, &pkcs11_tests::cli::strongroom(&config, &["init"]))
            .expect_success();
        let service = Service::start_with_command(
            Command::new(program),
            &config,
            &socket(&config),
            &["--listen", &address],
        );
        wait_until("the host listens", || std::net::TcpStream::connect(&address).is_ok());
        let client = config.with_file_name("web").join("config.toml");
        run_for_json(&client, &["enroll", &create_enrolment_string(&config, "web", &[&address], &[])]);
        (load_module_copy(&library, &client), client, service, directory)
    });
    let times = interleave(ROUNDS, |index| {
        let (module, client, service, _) = &sites[index];
        measure_micros(Some(service.pid()), || {
            assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
            module.initialize(client).and_then(|()| module.session(CKF_SERIAL_SESSION)).expect("a session");
        })
    });
    let what = "A new connection with X25519MLKEM768, relative to a build with X25519";
    print_medians(what, &times);
    targets.check(what, times[0].ratio_to(&times[1]), AtMost(1.3));
}
