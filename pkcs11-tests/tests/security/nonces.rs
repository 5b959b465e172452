//! Tests that the nonces which the token generates for a key never repeat: across restarts, across forks, and in
//! concurrent processes and threads. Every API that generates a nonce is covered.

use cryptoki_sys::*;
use pkcs11_tests::cloudhsm::CLOUDHSM_AES_GCM;
use pkcs11_tests::exclusive::ExclusiveFixture;
use pkcs11_tests::forked::ForkedChild;
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::role::{Role, serve_requests};
use pkcs11_tests::{Module, RW, allow, call, check};
use std::collections::BTreeSet;
use std::path::Path;
use std::ptr::{from_mut, null_mut};

type Nonce = [u8; 12];

/// The number of nonces that one batch generates with each encryption API. Each wrapping API generates a tenth as many.
const NONCES_PER_API: usize = 200;

/// A session that makes the token generate nonces for the test key.
struct NonceGenerator<'a> {
    module: &'a Module,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
}

impl<'a> NonceGenerator<'a> {
    /// Opens a session and finds the test key. The user must already be logged in.
    fn new(module: &'a Module) -> NonceGenerator<'a> {
        let session = module.session(RW).expect("session");
        let found = module.find(session, &[bytes(CKA_LABEL, b"the key")]).expect("find");
        NonceGenerator { module, session, key: found[0] }
    }

    /// Encrypts a few bytes with a single C_Encrypt call.
    fn encrypt(&self, with: &mut CK_MECHANISM) -> [u8; 64] {
        let (mut data, mut out, mut length) = ([1; 8], [0; 64], 64);
        check(call!(self.module, C_EncryptInit, self.session, with, self.key)).expect("C_EncryptInit");
        let (data, target) = (data.as_mut_ptr(), out.as_mut_ptr());
        check(call!(self.module, C_Encrypt, self.session, data, 8, target, &mut length)).expect("C_Encrypt");
        out
    }

    /// Encrypts with an all-zero AES-GCM IV, which the token overwrites with a generated nonce, and returns that nonce.
    fn nonce_from_zero_iv(&self) -> Nonce {
        let mut iv = [0; 12];
        let (place, none) = (iv.as_mut_ptr(), null_mut());
        let mut gcm =
            CK_GCM_PARAMS { pIv: place, ulIvLen: 12, ulIvBits: 96, pAAD: none, ulAADLen: 0, ulTagBits: 128 };
        self.encrypt(&mut CK_MECHANISM {
            mechanism: CKM_AES_GCM,
            pParameter: from_mut(&mut gcm).cast(),
            ulParameterLen: size_of_val(&gcm) as CK_ULONG,
        });
        iv
    }

    /// Encrypts with CloudHSM's AES-GCM mechanism, and returns the generated nonce that it prepends to the ciphertext.
    fn nonce_from_ciphertext_prefix(&self) -> Nonce {
        self.encrypt(&mut mechanism(CLOUDHSM_AES_GCM))[..12].try_into().expect("12 bytes")
    }

    /// Wraps the test key under itself with CloudHSM's AES-GCM mechanism, and returns the generated nonce that it
    /// prepends to the output.
    fn nonce_from_wrapped_key_prefix(&self) -> Nonce {
        let (mut out, mut length, mut with) = ([0; 64], 64, mechanism(CLOUDHSM_AES_GCM));
        let (key, target) = (self.key, out.as_mut_ptr());
        check(call!(self.module, C_WrapKey, self.session, &mut with, key, key, target, &mut length))
            .expect("C_WrapKey");
        out[..12].try_into().expect("12 bytes")
    }

    /// Calls `run` with a GCM message parameter, and returns the nonce that the token wrote into the parameter.
    fn capture_nonce(
        generator: CK_GENERATOR_FUNCTION,
        run: impl FnOnce(&mut CK_MECHANISM) -> CK_RV,
    ) -> Nonce {
        let (mut nonce, mut tag) = ([0; 12], [0; 16]);
        let mut gcm = CK_GCM_MESSAGE_PARAMS {
            pIv: nonce.as_mut_ptr(),
            ulIvLen: 12,
            ulIvFixedBits: 0,
            ivGenerator: generator,
            pTag: tag.as_mut_ptr(),
            ulTagBits: 128,
        };
        let (pointer, length) = (from_mut(&mut gcm).cast(), size_of_val(&gcm) as CK_ULONG);
        let mut with = CK_MECHANISM { mechanism: CKM_AES_GCM, pParameter: pointer, ulParameterLen: length };
        check(run(&mut with)).expect("a nonce");
        nonce
    }

    /// Generates a nonce with C_EncryptMessage, in a separate message-based operation.
    fn nonce_from_message(&self, generator: CK_GENERATOR_FUNCTION) -> Nonce {
        let (module, session) = (self.module, self.session);
        let mut plain = CK_MECHANISM { mechanism: CKM_AES_GCM, pParameter: null_mut(), ulParameterLen: 0 };
        check(call!(module, C_MessageEncryptInit, session, &mut plain, self.key)).expect("init");
        let nonce = Self::capture_nonce(generator, |with| {
            let (mut data, mut out, mut length) = ([1; 8], [0; 8], 8);
            let (parameter, size, none) = (with.pParameter, with.ulParameterLen, null_mut());
            let (data, target) = (data.as_mut_ptr(), out.as_mut_ptr());
            call!(module, C_EncryptMessage, session, parameter, size, none, 0, data, 8, target, &mut length)
        });
        check(call!(module, C_MessageEncryptFinal, session)).expect("final");
        nonce
    }

    /// Generates a nonce with C_WrapKeyAuthenticated.
    fn nonce_from_authenticated_wrap(&self) -> Nonce {
        Self::capture_nonce(CKG_GENERATE, |with| {
            let (mut out, mut length, none, key) = ([0; 64], 64, null_mut(), self.key);
            let (module, session, target) = (self.module, self.session, out.as_mut_ptr());
            call!(module, C_WrapKeyAuthenticated, session, with, key, key, none, 0, target, &mut length)
        })
    }

    fn generate_batch(&self) -> Vec<Nonce> {
        let mut made = Vec::new();
        for round in 0..NONCES_PER_API {
            made.extend(
                [CKG_GENERATE, CKG_GENERATE_RANDOM].map(|generator| self.nonce_from_message(generator)),
            );
            made.extend([self.nonce_from_zero_iv(), self.nonce_from_ciphertext_prefix()]);
            // Wrap only in every tenth round, because each wrap writes an audit log entry and waits for the disk.
            if round % 10 == 0 {
                made.extend([self.nonce_from_wrapped_key_prefix(), self.nonce_from_authenticated_wrap()]);
            }
        }
        made
    }

    /// Generates a batch of nonces and writes it to `file`, for the parent test process to read.
    fn write_batch(&self, file: &Path) {
        std::fs::write(file, self.generate_batch().concat()).expect("nonces");
    }
}

/// The set of all nonces generated so far.
#[derive(Default)]
struct SeenNonces(BTreeSet<Nonce>);

impl SeenNonces {
    fn add(&mut self, made: Vec<Nonce>, source: &str) {
        assert!(!made.is_empty());
        for nonce in made {
            assert!(self.0.insert(nonce), "{source}: nonce {nonce:02x?} was repeated");
        }
    }

    fn add_file(&mut self, file: &Path, source: &str) {
        let bytes = std::fs::read(file).expect("nonces");
        self.add(bytes.chunks(12).map(|nonce| nonce.try_into().expect("12 bytes")).collect(), source);
    }
}

fn create_token() -> ExclusiveFixture {
    let at = ExclusiveFixture::new();
    let text = std::fs::read_to_string(&at.config).expect("configuration");
    let text = text.replace("[slot.kdf]", "token_ivs = true\n[slot.kdf]");
    std::fs::write(&at.config, text).expect("configuration");
    // Relax the key protection rules, so that one key can both encrypt data and wrap itself.
    allow(&at.config, &["wrap_and_decrypt", "wrap_wrapping_keys", "foreign_wrapping_keys"]);
    at.module.initialize(&at.config).expect("C_Initialize");
    at.module.create_token();
    let session = at.module.user();
    let uses = [CKA_TOKEN, CKA_ENCRYPT, CKA_WRAP, CKA_EXTRACTABLE].map(yes);
    let key = [&[number(CKA_VALUE_LEN, 32), bytes(CKA_LABEL, b"the key")], &uses[..]].concat();
    at.module.generate(session, CKM_AES_KEY_GEN, &key).expect("the key");
    at
}

/// Runs as a child process. For each command `make FILE` from the parent test, it writes a batch of token-generated
/// nonces to FILE.
#[test]
#[ignore = "a role of the test below"]
fn role_maker() {
    let module = Module::load();
    check(call!(module, C_Initialize, null_mut())).expect("C_Initialize");
    module.user();
    let maker = NonceGenerator::new(&module);
    serve_requests(|_, file| {
        maker.write_batch(Path::new(file));
        "made".to_owned()
    });
}

#[test]
fn generated_nonces_never_repeat() {
    let (at, mut seen) = (create_token(), SeenNonces::default());
    let (module, file) = (&at.module, |name: &str| at.directory().join(name));
    seen.add(NonceGenerator::new(module).generate_batch(), "the beginning");
    at.reinitialize();
    module.user();
    let maker = NonceGenerator::new(module);
    seen.add(maker.generate_batch(), "after a restart");

    // Fork twice. The first child uses the inherited sessions; the second calls C_Initialize again.
    let inheriting_child = ForkedChild::start(|| {
        maker.write_batch(&file("heir"));
        true
    });
    seen.add(maker.generate_batch(), "the parent");
    assert!(inheriting_child.wait_for_success());
    seen.add_file(&file("heir"), "the child that inherits");
    let own = ForkedChild::start(|| {
        module.initialize(&at.config).expect("C_Initialize");
        module.user();
        NonceGenerator::new(module).write_batch(&file("own"));
        true
    });
    seen.add(maker.generate_batch(), "the parent again");
    assert!(own.wait_for_success());
    seen.add_file(&file("own"), "the child that begins anew");

    let mut others = ["one", "other"].map(|name| (name, Role::start(&at.config, "role_maker")));
    others.iter_mut().for_each(|(name, role)| role.send(&format!("make {}", file(name).display())));
    let threads: Vec<_> = std::thread::scope(|scope| {
        let threads = [(); 4].map(|()| scope.spawn(|| NonceGenerator::new(module).generate_batch()));
        threads.map(|thread| thread.join().expect("a thread")).into()
    });
    threads.into_iter().for_each(|made| seen.add(made, "a thread"));
    for (name, mut role) in others {
        assert_eq!(role.read_response(), "made");
        role.finish();
        seen.add_file(&file(name), "another process");
    }
    assert_eq!(seen.0.len(), 12 * (4 * NONCES_PER_API + 2 * NONCES_PER_API / 10));
}
