//! Tests that the token file is complete by itself after programs that never call C_Finalize.

use super::TokenFixture;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::service::Service;

impl TokenFixture {
    pub(super) fn wal_length(&self) -> u64 {
        std::fs::metadata(self.path("token.db-wal")).map_or(0, |wal| wal.len())
    }

    fn assert_file_alone_has_all_objects(&self) {
        let copy = self.path("copy.db");
        std::fs::copy(self.path("token.db"), &copy).expect("copy");
        let config = self.config_for_path(&copy, "");
        self.build_cli_command(&config, &["verify"]).expect_success();
        let mut program = self.start_program(&config);
        self.assert_sees_all_objects(&mut program);
        program.finish();
    }
}

#[test]
fn program_that_writes_now_and_then_leaves_an_empty_wal() {
    let mut fixture = TokenFixture::new();
    let mut program = fixture.start_program(&fixture.config);
    assert_eq!(fixture.wal_length(), 0, "after the login");
    fixture.create_object(&mut program);
    fixture.create_object(&mut program);
    program.kill();
    assert_eq!(fixture.wal_length(), 0);
    fixture.assert_file_alone_has_all_objects();
}

#[test]
fn run_of_writes_keeps_the_wal_until_its_program_finalises() {
    let mut fixture = TokenFixture::new();
    let idle = fixture.start_program(&fixture.config);
    let mut busy = fixture.start_program(&fixture.config);
    fixture.fill_wal(&mut busy);
    busy.finish();
    idle.kill();
    assert_eq!(fixture.wal_length(), 0);
    fixture.assert_file_alone_has_all_objects();
}

#[test]
fn service_keeps_the_wal_until_it_is_stopped() {
    let mut fixture = TokenFixture::new();
    let service = Service::start(&fixture.config);
    let mut client = fixture.start_program(&service.client);
    fixture.create_object(&mut client);
    assert_ne!(fixture.wal_length(), 0);
    service.signal(libc::SIGTERM);
    service.wait();
    assert_eq!(fixture.wal_length(), 0);
    fixture.assert_file_alone_has_all_objects();
}

#[test]
fn stopped_service_empties_a_wal_that_another_program_has_filled() {
    let mut fixture = TokenFixture::new();
    let service = Service::start(&fixture.config);
    fixture.build_cli_command(&service.client, &["status"]).expect_success();
    let mut program = fixture.start_program(&fixture.config);
    fixture.fill_wal(&mut program);
    program.kill();
    service.signal(libc::SIGTERM);
    service.wait();
    assert_eq!(fixture.wal_length(), 0);
    fixture.assert_file_alone_has_all_objects();
}

/// A copy that replaces only the token file leaves the WAL of the former one.
#[test]
fn foreign_wal_is_refused_with_a_command_that_helps() {
    let mut fixture = TokenFixture::new();
    let mut program = fixture.start_program(&fixture.config);
    fixture.fill_wal(&mut program);
    program.kill();
    let wal = std::fs::read(fixture.path("token.db-wal")).expect("the WAL");
    let mut program = fixture.start_program(&fixture.config);
    fixture.create_object(&mut program);
    program.finish();
    std::fs::write(fixture.path("token.db-wal"), &wal).expect("the WAL");

    let refusal = fixture.build_cli_command(&fixture.config, &["status"]).expect_failure();
    let advice = refusal.split('`').find(|part| part.ends_with("resolve-wal")).expect(&refusal);
    let output = cli::program().args(&cli::words(advice)[1..]).expect_success();
    cli::assert_contains(&output, "Set the WAL aside");
    assert_eq!(std::fs::read(fixture.path("token.db-wal.set-aside-1")).ok(), Some(wal));
    fixture.assert_token_intact();
}
