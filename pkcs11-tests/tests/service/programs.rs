//! Tests of the library inside other programs, each with a local token, through a socket, and over TLS.

mod forked_logins;
mod generated_password;
mod good_guest;
mod password_file;

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand, run_for_json, words};
use pkcs11_tests::forked::ForkedChild;
use pkcs11_tests::keys::{number, sign};
use pkcs11_tests::network::{self, Host};
use pkcs11_tests::{Module, PIN, RW, Result, call, cheap_config, check};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::ptr::null_mut;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Route {
    Local,
    Socket,
    Tls,
}

/// A token with one key, a service for it, and a program whose slot names a password file. The service's slot names it too.
struct Deployment {
    module: Module,
    route: Route,
    config: PathBuf,
    host: Host,
    directory: tempfile::TempDir,
}

fn on_each_route(test: impl Fn(&mut Deployment)) {
    for route in [Route::Local, Route::Socket, Route::Tls] {
        println!("{route:?}");
        test(&mut Deployment::new(route));
    }
}

fn replace_in(file: &Path, old: &str, new: &str) {
    std::fs::write(file, std::fs::read_to_string(file).unwrap().replacen(old, new, 1)).unwrap();
}

fn in_child(work: impl FnOnce()) {
    let child = ForkedChild::start(|| {
        work();
        true
    });
    assert!(child.wait_for_success(), "the child failed: --nocapture shows why");
}

impl Deployment {
    fn new(route: Route) -> Deployment {
        let (directory, local) = cheap_config();
        let option = format!("[[slot]]\npassword_file = {:?}", directory.path().join("pin"));
        replace_in(&local, "[[slot]]", &option);
        run_for_json(&local, &["init"]);
        run_for_json(&local, &words("key create site"));
        let host = Host::start(&local);
        let model = match route {
            Route::Local => local,
            Route::Socket => host.service().client.clone(),
            Route::Tls => network::enroll(&[&host], "web", &[]),
        };
        let config = model.with_file_name("program.toml");
        std::fs::copy(model, &config).unwrap();
        if route != Route::Local {
            replace_in(&config, "[[slot]]", &option);
        }
        replace_in(&config, "", &format!("log = {:?}\n", directory.path().join("log")));
        let deployment =
            Deployment { module: network::load_client_module(&config), route, config, host, directory };
        // The first change ends all logins.
        deployment.change_password(PIN, b"interim", &[]);
        deployment.change_password(b"interim", PIN, &[]);
        deployment.write_pin(PIN, 0o600);
        deployment
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write_pin(&self, content: &[u8], mode: u32) {
        std::fs::write(self.path("pin"), content).unwrap();
        std::fs::set_permissions(self.path("pin"), PermissionsExt::from_mode(mode)).unwrap();
    }

    fn change_password(&self, old: &[u8], new: &[u8], options: &[&str]) {
        cli::command(&self.host.config, &["user", "change-password"])
            .args(options)
            .env("STRONGROOM_PASSWORD", str::from_utf8(old).unwrap())
            .env("STRONGROOM_NEW_PASSWORD", str::from_utf8(new).unwrap())
            .expect_success();
    }

    fn count_failures(&self) -> u64 {
        let users = run_for_json(&self.host.config, &["user", "list"]);
        users["users"].as_array().unwrap().iter().map(|user| user["failures"].as_u64().unwrap()).sum()
    }

    /// Logs in and signs, in a new session.
    fn sign(&self, pin: Option<&[u8]>) -> Result<CK_SESSION_HANDLE> {
        let session = self.module.session(RW)?;
        match pin {
            Some(pin) => self.module.login(session, CKU_USER, pin)?,
            None => check(call!(self.module, C_Login, session, CKU_USER, null_mut(), 0))?,
        }
        self.sign_in(session).map(|()| session)
    }

    fn sign_in(&self, session: CK_SESSION_HANDLE) -> Result<()> {
        let keys = self.module.find(session, &[number(CKA_CLASS, CKO_PRIVATE_KEY)])?;
        check(sign(&self.module, session, *keys.first().ok_or(CKR_USER_NOT_LOGGED_IN)?))
    }

    fn restart_library(&self) {
        assert_eq!(call!(self.module, C_Finalize, null_mut()), CKR_OK);
        self.module.initialize(&self.config).unwrap();
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        call!(self.module, C_Finalize, null_mut());
    }
}
