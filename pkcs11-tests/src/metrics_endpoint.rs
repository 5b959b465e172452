//! A client of the HTTP endpoint that serves `/metrics`, `/health` and `/ready`.

use crate::cli::combined_output;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

/// Sends a request such as `GET /health`, with these header lines. Returns the head and the body of the response.
pub fn send_request(address: &str, request: &str, headers: &[&str]) -> (String, String) {
    let mut stream = TcpStream::connect(address).expect("connect to the metrics port");
    let headers: String = headers.iter().map(|line| format!("{line}\r\n")).collect();
    write!(stream, "{request} HTTP/1.1\r\nHost: {address}\r\n{headers}\r\n").expect("a request");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    let (head, text) = response.split_once("\r\n\r\n").expect("a head");
    (head.to_owned(), text.to_owned())
}

/// Returns the causes that `/ready` names. Checks that its status agrees, and that `/health` succeeds whatever they are.
pub fn not_ready_causes(address: &str) -> Vec<String> {
    let (head, body) = send_request(address, "GET /health", &[]);
    assert!(head.starts_with("HTTP/1.1 200") && body == "ok\n", "{head}{body}");
    let (head, body) = send_request(address, "GET /ready", &[]);
    if head.starts_with("HTTP/1.1 200") {
        assert_eq!(body, "ready\n");
        return Vec::new();
    }
    assert!(head.starts_with("HTTP/1.1 503") && !body.is_empty(), "{head}");
    let may_be_path_or_number = |c: char| c == '/' || c == '.' || c.is_ascii_digit();
    assert!(!body.contains(may_be_path_or_number), "{body}");
    body.lines().map(|line| line.split_once(": ").expect(line).0.to_owned()).collect()
}

/// Fetches the metrics in the classic text format, and has `promtool check metrics` parse and lint them.
pub fn scrape_checked_by_promtool(address: &str) -> String {
    let (head, text) = send_request(address, "GET /metrics", &["Accept: text/plain"]);
    assert!(head.starts_with("HTTP/1.1 200") && head.contains("text/plain; version=0.0.4"), "{head}");
    let mut promtool = Command::new("promtool");
    promtool.args(["check", "metrics"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut promtool = promtool.spawn().expect("ci/install prometheus");
    let written = promtool.stdin.take().expect("a pipe").write_all(text.as_bytes());
    let output = promtool.wait_with_output().expect("promtool");
    assert!(output.status.success() && written.is_ok(), "{}", combined_output(&output));
    text
}
