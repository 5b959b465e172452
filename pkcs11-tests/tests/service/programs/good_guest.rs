//! The library works in a process without standard streams, and under an old seccomp profile.

use super::*;
use libc::{BPF_ABS, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_LD, BPF_RET};
use pkcs11_tests::forked::{are_standard_streams_closed, close_standard_streams};
use pkcs11_tests::keys::yes;

fn sign_and_write(deployment: &Deployment) {
    deployment.restart_library();
    let session = deployment.sign(Some(PIN)).unwrap();
    deployment
        .module
        .generate(session, CKM_AES_KEY_GEN, &[yes(CKA_TOKEN), number(CKA_VALUE_LEN, 16)])
        .unwrap();
}

#[test]
fn no_descriptor_takes_the_place_of_a_standard_stream() {
    on_each_route(|deployment| {
        replace_in(&deployment.config, "/log\"", "/another.log\"\ntrace = 'trace'");
        in_child(|| {
            close_standard_streams();
            sign_and_write(deployment);
            assert!(are_standard_streams_closed());
        });
    });
}

#[test]
fn no_message_enters_a_file_that_has_the_number_of_standard_error() {
    let deployment = Deployment::new(Route::Local);
    replace_in(&deployment.config, "log =", "log = '/dev/full' #");
    deployment.write_pin(b"", 0o600);
    in_child(|| {
        close_standard_streams();
        deployment.restart_library();
        let _files = [0, 1, 2].map(|_| std::fs::File::create(deployment.path("data")).unwrap());
        assert_eq!(deployment.sign(None), Err(CKR_FUNCTION_FAILED));
    });
    assert_eq!(std::fs::read_to_string(deployment.path("data")).unwrap(), "");
}

/// Answers `statx`, all later system calls and `process_vm_readv` with EPERM, as Docker's profile did in 2017.
fn apply_old_seccomp_profile() {
    let step = |code: u32, k: u32, jt| libc::sock_filter { code: code as u16, jt, jf: 0, k };
    let mut steps = [
        step(BPF_LD | BPF_ABS, 0, 0),
        step(BPF_JMP | BPF_JGE, libc::SYS_statx as u32, 2),
        step(BPF_JMP | BPF_JEQ, libc::SYS_process_vm_readv as u32, 1),
        step(BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
        step(BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32, 0),
    ];
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    // SAFETY: the kernel copies the program, which is valid.
    unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1u64, 0u64, 0u64, 0u64);
        assert_eq!(libc::prctl(libc::PR_SET_SECCOMP, u64::from(libc::SECCOMP_MODE_FILTER), &program), 0);
    }
}

#[test]
fn tokens_work_under_an_old_seccomp_profile() {
    on_each_route(|deployment| {
        let tool = |line: &str| {
            let mut tool = std::process::Command::new("pkcs11-tool");
            tool.arg("--module")
                .arg(pkcs11_tests::module_path())
                .args(words(line))
                .env("STRONGROOM_CONFIG", &deployment.config);
            let confine = || {
                apply_old_seccomp_profile();
                Ok(())
            };
            // SAFETY: the closure only makes system calls.
            unsafe { std::os::unix::process::CommandExt::pre_exec(&mut tool, confine) }.run()
        };
        cli::stdout_of_success(&tool("--login --keygen --key-type AES:16"));
        cli::stdout_of_success(&tool("--login --sign -m ECDSA-SHA256 -i /etc/passwd -o /dev/null"));
        // A token that was taken for read-only would not count this.
        assert!(!tool("--login --pin wrong -O").status.success());
        assert_eq!(deployment.count_failures(), 1);
        if deployment.route == Route::Local {
            replace_in(&deployment.config, "token.db", "new/token.db");
            cli::stdout_of_success(&tool("--init-token --label new --so-pin officer-1"));
        }
    });
}

#[test]
fn an_invalid_pointer_is_refused_under_an_old_seccomp_profile() {
    let deployment = Deployment::new(Route::Local);
    // A container's profile is there before the library, which looks for `statx` only once.
    let unused_copy = deployment.path("unused.so");
    std::fs::copy(pkcs11_tests::module_path(), &unused_copy).unwrap();
    let module = Module::load_from(&unused_copy);
    in_child(|| {
        apply_old_seccomp_profile();
        let unmapped = std::ptr::without_provenance_mut(0x10000);
        assert_eq!(call!(module, C_Initialize, unmapped), CKR_ARGUMENTS_BAD);
        module.initialize(Path::new(&format!("config={}", deployment.config.display()))).unwrap();
        module.user();
    });
}
