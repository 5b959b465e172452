//! Tests that the test harness runs each module in a separate process. The tests do so by starting this test executable
//! again.

use std::process::Command;

/// Runs this program as cargo would. Returns whether it succeeded, and its standard output.
fn run_test_executable(arguments: &[&str], environment: &[(&str, &str)]) -> (bool, String) {
    let mut command = Command::new(std::env::current_exe().expect("path of the current executable"));
    command.args(arguments).env_remove("RUNNING_TEST_MODULE").env_remove("TEST_MODULE");
    let output = command.envs(environment.iter().copied()).output().expect("a process");
    (output.status.success(), String::from_utf8(output.stdout).expect("text"))
}

#[test]
fn process_leads_its_own_session() {
    assert_eq!(rustix::process::getsid(None), Ok(rustix::process::getpid()));
}

#[test]
fn each_selected_test_runs_once_in_the_process_of_its_module() {
    let arguments = ["leads_its_own", "--test-threads", "1", "multiline_imports"];
    for (environment, processes) in [(&[][..], 2), (&[("TEST_MODULE", "isolation")], 1)] {
        let (succeeded, output) = run_test_executable(&arguments, environment);
        assert!(succeeded, "{output}");
        assert_eq!(output.matches("test result:").count(), processes, "{output}");
        assert_eq!(output.matches("test result: ok. 1 passed").count(), processes, "{output}");
    }
}

#[test]
#[ignore = "a role of the test below"]
fn role_failing() {
    match std::env::var("FAILURE").as_deref() {
        Ok("panic") => panic!("as requested"),
        Ok("kill") => rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL)
            .expect("a signal"),
        _ => {}
    }
}

#[test]
fn failure_or_crash_of_a_module_fails_the_program() {
    for (failure, expected) in [("none", true), ("panic", false), ("kill", false)] {
        let (succeeded, output) =
            run_test_executable(&["--ignored", "role_failing"], &[("FAILURE", failure)]);
        assert_eq!(succeeded, expected, "{failure}: {output}");
    }
}
