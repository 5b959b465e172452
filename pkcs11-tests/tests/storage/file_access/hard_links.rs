//! Tests a token file that has a second hard link, and so a second WAL.

use super::{TokenFixture, run_and_capture};
use cryptoki_sys::CKR_TOKEN_WRITE_PROTECTED;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::service::Service;
use pkcs11_tests::steps;
use pkcs11_tests::wait::wait_until;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;

/// Links the token file into another directory, and returns a configuration for that name.
fn add_link(fixture: &TokenFixture) -> PathBuf {
    let link = fixture.path("copies/token.db");
    std::fs::create_dir(fixture.path("copies")).expect("create the directory");
    std::fs::hard_link(fixture.path("token.db"), &link).expect("link");
    fixture.config_for_path(&link, "")
}

#[test]
fn programs_that_take_turns_under_two_names_lose_nothing() {
    let mut fixture = TokenFixture::new();
    let configs = [add_link(&fixture), fixture.config.clone()];
    for config in configs.iter().cycle().take(6) {
        let mut program = fixture.start_program(config);
        fixture.assert_sees_all_objects(&mut program);
        (0..12).for_each(|_| fixture.create_object(&mut program));
        program.kill();
    }
    fixture.assert_token_intact();
}

#[test]
fn second_name_is_read_only_and_current_while_the_first_is_open() {
    let mut fixture = TokenFixture::new();
    let other_name = add_link(&fixture);
    let mut first = fixture.start_program(&fixture.config);
    let mut second = fixture.start_program(&other_name);
    for _ in 0..12 {
        fixture.create_object(&mut first);
        fixture.assert_sees_all_objects(&mut second);
    }
    assert_eq!(second.request("make refused"), format!("{CKR_TOKEN_WRITE_PROTECTED:#x}"));
    first.kill();
    wait_until("the second name can write", || second.request("make accepted") == "0x0");
    fixture.created_objects.push("accepted".into());
    second.kill();
    fixture.assert_token_intact();
}

#[test]
fn second_name_reads_while_the_first_writes_without_a_pause() {
    let mut fixture = TokenFixture::new();
    let other_name = add_link(&fixture);
    let mut first = fixture.start_program(&fixture.config);
    fixture.create_object(&mut first);
    let mut second = fixture.start_program(&other_name);
    (0..200).for_each(|number| first.send(&format!("make bulk-{number}")));
    for _ in 0..200 {
        fixture.assert_sees_all_objects(&mut second);
        assert_eq!(first.read_response(), "0x0");
    }
    assert_eq!(second.request("count bulk-199"), "1");
}

/// The file alone may lack a suspension, which only the first name's WAL has.
#[test]
fn second_name_is_refused_while_the_first_has_a_filled_wal() {
    let mut fixture = TokenFixture::new();
    let mut first = fixture.start_program(&fixture.config);
    fixture.fill_wal(&mut first);
    let other_name = add_link(&fixture);
    fixture.assert_verify_fails(&other_name, "under another name");
    fixture.create_object(&mut first);
    fixture.assert_sees_all_objects(&mut fixture.start_program(&other_name));
    first.finish();
    fixture.assert_token_intact();
}

#[test]
fn service_checkpoints_each_write_and_is_never_read_only() {
    let mut fixture = TokenFixture::new();
    let other_name = add_link(&fixture);
    let second = fixture.start_program(&other_name);
    let service = Service::start(&fixture.config);
    let status = || cli::command(&service.client, &["status"]);
    status().expect_failure();
    second.finish();
    status().expect_success();
    let mut client = fixture.start_program(&service.client);
    fixture.create_object(&mut client);
    assert_eq!(fixture.wal_length(), 0);
}

/// Kills a command under the name `copies/token.db` at each of its steps, and calls `afterwards`.
fn kill_at_each_step(mut afterwards: impl FnMut(&mut TokenFixture)) {
    let mut fixture = TokenFixture::new();
    let other_name = add_link(&fixture);
    let library = steps::build_fault_injection_library(fixture.folder.path());
    for step in 1.. {
        let mut command = fixture.build_cli_command(&other_name, &["key", "create", &format!("key-{step}")]);
        command.user_password(pkcs11_tests::PIN).env("LD_PRELOAD", &library);
        command.env("STEPS_FOLDER", fixture.folder.path()).env("STEPS_MODE", "kill");
        let status = command.env("STEPS_AT", step.to_string()).run().status;
        afterwards(&mut fixture);
        let mut program = fixture.start_program(&fixture.config);
        fixture.create_object(&mut program);
        program.finish();
        fixture.assert_token_intact();
        if status.signal().is_none() {
            assert!(status.success() && step > 20, "{status} at step {step}");
            break;
        }
    }
}

#[test]
fn one_name_continues_after_a_kill_at_any_step_under_another() {
    kill_at_each_step(|_| ());
}

#[test]
fn half_checkpointed_file_is_refused_while_its_wal_is_out_of_reach() {
    let mut refusals = 0;
    kill_at_each_step(|fixture| {
        std::fs::rename(fixture.path("copies"), fixture.path("moved")).expect("rename");
        let (succeeded, words) =
            run_and_capture(&mut fixture.build_cli_command(&fixture.config, &["verify"]));
        assert!(succeeded || !words.contains("FAULT"), "{words}");
        let is_refused = words.contains("last written through its hard link");
        assert!(!is_refused || words.contains("copy this directory without hard links"), "{words}");
        refusals += usize::from(is_refused);
        std::fs::rename(fixture.path("moved"), fixture.path("copies")).expect("rename");
        // `verify` may have recorded its own name. This applies the WAL under the other.
        run_and_capture(&mut fixture.build_cli_command(&fixture.path("elsewhere/config.toml"), &["verify"]));
    });
    assert!(refusals > 0);
}

/// A file that had one link for a while has kept its recorded name, although its writer has filled the WAL.
#[test]
fn second_name_misses_nothing_that_was_written_while_it_was_gone() {
    let mut fixture = TokenFixture::new();
    add_link(&fixture);
    let mut first = fixture.start_program(&fixture.config);
    fixture.create_object(&mut first);
    std::fs::remove_dir_all(fixture.path("copies")).expect("remove the link");
    fixture.fill_wal(&mut first);
    let other_name = add_link(&fixture);
    fixture.assert_verify_fails(&other_name, "under another name");
    first.kill();
    fixture.assert_sees_all_objects(&mut fixture.start_program(&other_name));
}

#[test]
fn seal_rotation_says_that_it_reaches_the_other_names() {
    let fixture = TokenFixture::new();
    let rotate = || {
        let mut command = fixture.build_cli_command(&fixture.config, &["seal", "rotate"]);
        let (succeeded, words) = run_and_capture(command.officer_password(pkcs11_tests::SO_PIN));
        assert!(succeeded, "{words}");
        words.contains("other hard links")
    };
    assert!(!rotate());
    add_link(&fixture);
    assert!(rotate());
}
