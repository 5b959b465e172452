//! A forked child resumes its parent's login, exactly as long as that login is valid.

use super::*;

const NEW_PIN: &[u8] = b"the new one";

/// Runs `work` in a child that starts as libp11 makes it, and in one that starts as pkcs11-provider does.
fn in_workers(deployment: &Deployment, work: impl Fn()) {
    in_child(|| {
        assert_eq!(call!(deployment.module, C_Initialize, null_mut()), CKR_OK);
        work();
    });
    in_child(|| {
        deployment.restart_library();
        work();
    });
}

#[test]
fn workers_sign_after_a_password_change_and_a_new_program_does_not() {
    on_each_route(|deployment| {
        for pin in [Some(PIN), Some(b"user:user-1234"), None] {
            deployment.sign(pin).unwrap();
            deployment.change_password(PIN, NEW_PIN, &[]);
            deployment.host.restart(&[]);
            let signs = || assert_eq!(deployment.sign(pin).map(drop), Ok(()));
            in_workers(deployment, || {
                in_workers(deployment, signs);
                signs();
                in_workers(deployment, signs);
            });
            assert_eq!(deployment.count_failures(), 0);
            in_workers(deployment, || assert!(deployment.sign(Some(NEW_PIN)).is_ok()));
            deployment.restart_library();
            assert_eq!(deployment.sign(pin), Err(CKR_PIN_INCORRECT));
            deployment.change_password(NEW_PIN, PIN, &[]);
        }
    });
}

#[test]
fn a_worker_must_present_what_its_parent_did_and_resumes_once() {
    on_each_route(|deployment| {
        let module = &deployment.module;
        let session = deployment.sign(Some(PIN)).unwrap();
        deployment.write_pin(b"not what the parent gave", 0o600);
        deployment.change_password(PIN, NEW_PIN, &[]);
        in_workers(deployment, || {
            let session = module.session(RW).unwrap();
            assert_eq!(deployment.sign_in(session), Err(CKR_USER_NOT_LOGGED_IN));
            for other in [None, Some(&b"a guess"[..])] {
                assert_eq!(deployment.sign(other), Err(CKR_PIN_INCORRECT));
            }
            assert_eq!(module.login(session, CKU_SO, PIN), Err(CKR_PIN_INCORRECT));
            assert_eq!(module.login_user(session, CKU_USER, b"another", PIN), Err(CKR_PIN_INCORRECT));
            deployment.sign(Some(PIN)).unwrap();
            assert_eq!(module.set_pin(session, PIN, b"taken over"), Err(CKR_PIN_INCORRECT));
            assert_eq!(call!(module, C_Logout, session), CKR_OK);
            assert_eq!(deployment.sign(Some(PIN)), Err(CKR_PIN_INCORRECT));
        });
        assert_eq!(call!(module, C_Logout, session), CKR_OK);
        in_workers(deployment, || assert_eq!(deployment.sign(Some(PIN)), Err(CKR_PIN_INCORRECT)));
    });
}

#[test]
fn what_ends_the_login_ends_its_resumption() {
    on_each_route(|deployment| {
        for (pin, locks) in [(Some(PIN), true), (Some(PIN), false), (None, true), (None, false)] {
            deployment.restart_library();
            deployment.sign(pin).unwrap();
            deployment.change_password(PIN, NEW_PIN, if locks { &[] } else { &["--end-logins"] });
            if locks {
                run_for_json(&deployment.host.config, &words("user lock user"));
                in_workers(deployment, || assert_eq!(deployment.sign(pin), Err(CKR_PIN_LOCKED)));
                run_for_json(&deployment.host.config, &words("user unlock user"));
            }
            in_workers(deployment, || assert_eq!(deployment.sign(pin), Err(CKR_PIN_INCORRECT)));
            deployment.change_password(NEW_PIN, PIN, &[]);
        }
    });
}

/// A resumed login would have its parent's age, and `login_hours` would end it early.
#[test]
fn a_pin_that_is_still_right_makes_a_login_of_its_own() {
    on_each_route(|deployment| {
        for pin in [Some(PIN), None] {
            deployment.restart_library();
            deployment.sign(pin).unwrap();
            in_workers(deployment, || {
                assert_eq!(deployment.sign(Some(b"a guess")), Err(CKR_PIN_INCORRECT));
                deployment.sign(pin).unwrap();
            });
            assert_eq!(deployment.count_failures(), 0, "only a verified password resets the count");
        }
    });
}

#[test]
fn a_worker_prefers_an_updated_file_and_survives_a_wrong_one_and_a_lockout() {
    on_each_route(|deployment| {
        let workers_sign_with = |content: &[u8]| {
            deployment.write_pin(content, 0o600);
            in_workers(deployment, || assert!(deployment.sign(None).is_ok()));
            deployment.count_failures()
        };
        deployment.sign(None).unwrap();
        deployment.change_password(PIN, NEW_PIN, &[]);
        assert_eq!(workers_sign_with(b"mistyped"), 1);
        cli::assert_contains(
            &std::fs::read_to_string(deployment.path("log")).unwrap(),
            "its PIN was refused",
        );
        assert_eq!(workers_sign_with(NEW_PIN), 0);
        in_workers(deployment, || {
            (0..5).for_each(|guess| assert!(deployment.sign(Some(&[guess; 4])).is_err()))
        });
        assert_eq!(workers_sign_with(NEW_PIN), 5);
    });
}

/// Threat model, "Process memory": a forked child of a logged-in program
#[test]
fn a_worker_needs_no_access_to_the_file_unless_it_logs_out() {
    on_each_route(|deployment| {
        deployment.sign(None).unwrap();
        std::fs::remove_file(deployment.path("pin")).unwrap();
        in_workers(deployment, || assert!(deployment.sign(None).is_ok()));
        in_workers(deployment, || {
            let session = deployment.module.session(RW).unwrap();
            assert_eq!(call!(deployment.module, C_Logout, session), CKR_USER_NOT_LOGGED_IN);
            assert_eq!(deployment.sign(None), Err(CKR_FUNCTION_FAILED));
        });
    });
}

#[test]
fn a_worker_that_gives_the_pin_hands_on_a_login_that_needs_it() {
    on_each_route(|deployment| {
        deployment.sign(None).unwrap();
        std::fs::remove_file(deployment.path("pin")).unwrap();
        deployment.change_password(PIN, NEW_PIN, &[]);
        in_workers(deployment, || {
            deployment.sign(Some(PIN)).unwrap();
            in_workers(deployment, || {
                assert_eq!(deployment.sign(None), Err(CKR_FUNCTION_FAILED));
                deployment.sign(Some(PIN)).unwrap();
            });
        });
    });
}

#[test]
fn a_worker_presents_the_pin_of_the_login_whatever_its_parent_verified_later() {
    on_each_route(|deployment| {
        let session = deployment.sign(Some(PIN)).unwrap();
        deployment.module.set_pin(session, PIN, NEW_PIN).unwrap();
        deployment.module.set_pin(session, NEW_PIN, b"the third one").unwrap();
        in_workers(deployment, || {
            assert_eq!(deployment.sign(Some(NEW_PIN)), Err(CKR_PIN_INCORRECT));
            deployment.sign(Some(PIN)).unwrap();
            in_workers(deployment, || assert!(deployment.sign(Some(PIN)).is_ok()));
        });
    });
}

#[test]
fn a_worker_resumes_at_whichever_host_is_left() {
    let mut deployment = Deployment::new(Route::Local);
    let mut other = Host::start(&deployment.host.config);
    deployment.config = network::enroll(&[&deployment.host, &other], "web", &[]);
    deployment.restart_library();
    deployment.sign(Some(PIN)).unwrap();
    deployment.change_password(PIN, NEW_PIN, &[]);
    for _ in 0..2 {
        deployment.host.restart(&[]);
        other.kill();
        in_workers(&deployment, || assert!(deployment.sign(Some(PIN)).is_ok()));
        std::mem::swap(&mut deployment.host, &mut other);
    }
    assert_eq!(deployment.count_failures(), 0);
}
