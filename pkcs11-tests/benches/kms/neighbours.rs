//! Background load on the token during the KMS benchmark: a program that generates keys, and an officer who creates
//! backups.

use cryptoki_sys::*;
use pkcs11_tests::cli::CliFixture;
use pkcs11_tests::keys::{number, yes};
use pkcs11_tests::{Module, RW};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub struct BackgroundLoad<'a> {
    vault: &'a CliFixture,
    module: Module,
    session: CK_SESSION_HANDLE,
}

impl BackgroundLoad<'_> {
    /// Logs in, and fills the token with `keys` keys.
    pub fn new(vault: &CliFixture, keys: usize) -> BackgroundLoad<'_> {
        let module = Module::load();
        module.initialize(&vault.path("strongroom.toml")).expect("C_Initialize");
        let session = module.session(RW).expect("C_OpenSession");
        module.login(session, CKU_USER, b"battery-staple").expect("C_Login");
        let neighbours = BackgroundLoad { vault, module, session };
        (0..keys).for_each(|_| neighbours.generate_key());
        neighbours
    }

    fn generate_key(&self) {
        let template = [yes(CKA_TOKEN), yes(CKA_ENCRYPT), number(CKA_VALUE_LEN, 32)];
        self.module.generate(self.session, CKM_AES_KEY_GEN, &template).expect("a key");
    }

    /// Runs `f` while generating about 50 keys per second and creating one backup after another.
    pub fn run_during<T>(&self, f: impl FnOnce() -> T) -> T {
        let is_over = AtomicBool::new(false);
        let until_then = |step: &dyn Fn(usize), pause: u64| {
            let steps = (0..).take_while(|_| !is_over.load(Ordering::Relaxed));
            steps.for_each(|at| {
                step(at);
                std::thread::sleep(Duration::from_millis(pause));
            });
        };
        let back_up = |at: usize| {
            let mut command = self.vault.command(&["backup", "create", "--out", &format!("backup-{at}")]);
            let ran = command.env("STRONGROOM_BACKUP_PASSPHRASE", "many long words").output();
            assert!(ran.expect("strongroom").status.success(), "the backup failed");
        };
        std::thread::scope(|scope| {
            scope.spawn(|| until_then(&|_| self.generate_key(), 20));
            scope.spawn(|| until_then(&back_up, 1000));
            let done = f();
            is_over.store(true, Ordering::Relaxed);
            done
        })
    }
}
