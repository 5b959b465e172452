//! Runs the transcripts on an officer's TLS client, and compares each command's output with its output on the host.
//!
//! Two tables of docs/reference/remote-administration.md control this. The commands in "What still needs a host" run on the token
//! file. Each row of "Differences from a host" has its entries in [`IGNORED`] or [`REPLACED`].

use super::{
    PageEnvironment, RecordedCommand, commands, current_pages, page_outputs, parse_page, redactions,
};
use pkcs11_tests::network::{self, Host};
use pkcs11_tests::relay::Relay;
use regex::Regex;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::LazyLock;

const MANUAL: &str = include_str!("../../../../docs/reference/remote-administration.md");

/// Selects the client's configuration, unless the page has selected that of another token.
const SELECT_CLIENT: &str =
    r#"[ "$STRONGROOM_CONFIG" != strongroom.toml ] || STRONGROOM_CONFIG=desk/config.toml"#;

/// Lines that stay on the host because they name its files or its socket, or use a second token.
const HOST_RESOURCES: &str = r"token\.(db|seal|\*)|\.toml|--config|--slot|--socket|--folder|\$OTHER";

/// Text that is ignored in both outputs: the name of the row in the manual, and a pattern.
const IGNORED: [(&str, &str); 8] = [
    ("answering-host", r"strongroom: Answered by .*\n"),
    ("advice", r" \(on a host\)"),
    ("own-records", r"\d+ records(,| and) \d+ (audit )?entries|audit entries +\d+|\[BYTES\] +\d+ +"),
    ("own-records", r"\d+ entries, \d+ to \d+|signed up to \d+|\d+ entries were|begins with entry \d+"),
    ("own-records", r"(?m)^ +\d+  \[TIME\]"),
    ("own-records", r" Restart those that were logged in as .*"),
    ("backup-place", r"(?m)^backups/|, and copy the backup to another machine"),
    ("backup-place", r"over the present token .*"),
];

/// Commands that print something else at a client: the name of the row in the manual, the page, the start of the command,
/// and a pattern for what the client prints. Each of them must occur.
const REPLACED: [(&str, &str, &str, &str); 5] = [
    // The last one, after `so` was deleted.
    ("login", "users.md", "strongroom user list", "The password of carol is wrong"),
    ("allowlist", "users.md", "strongroom user delete alice --user nobody", "does not name nobody"),
    (
        "allowlist",
        "interactive.md",
        "strongroom interactive",
        "(?s)alice can log in now.*There is no user alice",
    ),
    ("own-records", "programs.md", "strongroom client list", r"\ndesk "),
    (
        "attribution",
        "audit-retention.md",
        "strongroom audit list --event audit-pruned",
        "so .*desk.*request=",
    ),
];

/// Returns the terms in backticks in the first column of the table under this heading.
fn first_column(heading: &str) -> BTreeSet<&'static str> {
    let (_, section) = MANUAL.split_once(&format!("\n## {heading}\n")).expect("the heading");
    let rows = section.lines().take_while(|line| !line.starts_with("## "));
    let cells = rows.filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect()
}

/// A page's token with its service, and a client that names all its accounts.
struct RemotePage {
    page: PageEnvironment,
    host: Host,
    /// Two ways to the host, so that the client has a choice as in a cluster. The first counts the traffic of both.
    relays: [Relay; 2],
    /// The IDs of the accounts that the client names.
    named: BTreeSet<String>,
}

impl RemotePage {
    fn new() -> RemotePage {
        let page = PageEnvironment::new();
        let config = page.folder.path().join("strongroom.toml");
        let host = Host { config, address: network::address(), service: None };
        let relay = Relay::tcp(&host.address);
        let second = relay.to_another_server(&host.address);
        RemotePage { relays: [relay, second], page, host, named: BTreeSet::new() }
    }

    /// Runs a line on the host. The service is stopped first, because the line may replace its files.
    fn run_on_host(&mut self, line: &str) {
        if let Some(service) = self.host.service.take() {
            service.signal(libc::SIGTERM);
            service.wait();
        }
        self.page.run(line);
        if line.contains("backup restore") {
            // A restore may discard the client.
            self.named.clear();
        }
    }

    /// Runs a line on the client. Returns its output, and whether it connected to the service.
    fn run_on_client(&mut self, line: &str) -> (String, bool) {
        if self.host.service.is_none() {
            self.host.restart(&[]);
            self.name_new_accounts();
        }
        let mut output = String::new();
        let traffic = self.relays[0].measure(|| output = self.page.run(&format!("{SELECT_CLIENT}; {line}")));
        if line.contains("user create") {
            self.name_new_accounts();
        } else if line == "strongroom backup create" {
            // Later lines expect the backup where a host would have put it.
            self.page.run("mkdir -p backups && mv vault-* backups");
        }
        (output, traffic.connections > 0)
    }

    /// Enrols the client again if the token has an account that it does not name.
    fn name_new_accounts(&mut self) {
        let list = self.page.run("strongroom --config strongroom.toml user list --json 2>/dev/null");
        let list: Value = serde_json::from_str(&list).unwrap_or_else(|_| panic!("no users: {list}"));
        let mut accounts: Vec<_> = list["data"]["users"].as_array().expect("users").iter().collect();
        accounts.retain(|account| account["role"] != "AU");
        let ids = accounts.iter().map(|account| account["id"].to_string()).collect::<BTreeSet<_>>();
        if ids.is_subset(&self.named) {
            return;
        }
        let mut names: Vec<_> = accounts.iter().filter_map(|account| account["username"].as_str()).collect();
        // The first account of each role is the client's default.
        names.sort_by_key(|name| !["so", "user"].contains(name));
        let (names, hosts) = (names.join(","), self.relays.each_ref().map(|relay| &*relay.address).join(","));
        let output = self.page.run(&format!(
            "STRONGROOM_CONFIG=strongroom.toml; rm -rf desk; strongroom serve revoke desk; \
             $(strongroom serve enroll desk --users {names} --hosts {hosts} | tail -1) --config desk/config.toml"
        ));
        assert!(!output.contains("\n? "), "{output}");
        self.named = ids;
    }

    fn has_token(&self) -> bool {
        self.page.folder.path().join("token.db").exists()
    }
}

#[derive(Default)]
struct Comparison {
    /// The number of lines that connected to the service.
    remote_lines: usize,
    /// The indexes of the entries of [`REPLACED`] that have occurred.
    replaced: BTreeSet<usize>,
    differences: Vec<String>,
}

impl Comparison {
    fn of(page: &Path, needs_host: &Regex) -> Comparison {
        let mut comparison = Comparison::default();
        comparison.play(page, needs_host);
        comparison
    }

    fn add(&mut self, other: Comparison) {
        self.remote_lines += other.remote_lines;
        self.replaced.extend(other.replaced);
        self.differences.extend(other.differences);
    }

    fn play(&mut self, path: &Path, needs_host: &Regex) {
        let text = std::fs::read_to_string(path).expect("a page");
        let name = path.file_name().and_then(|name| name.to_str()).expect("a name");
        let (parts, mut remote, redactions) = (parse_page(&text), RemotePage::new(), redactions());
        for (command, local) in commands(&parts).zip(page_outputs(&parts)) {
            let line = &command.joined;
            if line.contains("of=token.db") || line.contains("strongroom cluster create") {
                // Nobody can log in to the damaged token, and `cluster::admin_hosts` compares a cluster's commands.
                break;
            } else if line.starts_with("export ") {
                remote.page.run(line);
            } else if needs_host.is_match(line) || !remote.has_token() {
                remote.run_on_host(line);
            } else if !line.contains("strongroom ") && !line.contains("pkcs11-tool") {
                remote.page.run(line);
            } else {
                let (output, has_connected) = remote.run_on_client(line);
                self.remote_lines += usize::from(has_connected);
                self.compare(name, command, &redactions.redact(&local), &redactions.redact(&output));
            }
        }
    }

    fn compare(&mut self, name: &str, command: &RecordedCommand, local: &str, remote: &str) {
        static IGNORED_TEXT: LazyLock<Regex> = LazyLock::new(|| {
            Regex::new(&IGNORED.map(|(_, pattern)| format!("(?:{pattern})")).join("|")).expect("a pattern")
        });
        if IGNORED_TEXT.replace_all(local, "") == IGNORED_TEXT.replace_all(remote, "") {
            return;
        }
        let RecordedCommand { line_number, source, joined, .. } = command;
        let replacement = REPLACED.iter().position(|(_, page, start, pattern)| {
            *page == name
                && joined.starts_with(start)
                && Regex::new(pattern).expect("a pattern").is_match(remote)
        });
        if !replacement.is_some_and(|number| self.replaced.insert(number)) {
            self.differences
                .push(format!("{name}:{line_number}: {source}--- host\n{local}--- client\n{remote}"));
        }
    }
}

#[test]
fn transcripts_give_the_same_results_through_a_tls_client() {
    let host_commands = Vec::from_iter(first_column("What still needs a host")).join("|");
    let needs_host =
        Regex::new(&format!(r"strongroom (--json |--user \w+ )*({host_commands})\b|{HOST_RESOURCES}"));
    let (needs_host, mut comparison) = (needs_host.expect("a pattern"), Comparison::default());
    let pages = current_pages();
    // The pages mostly wait, for the disk and for their services.
    std::thread::scope(|scope| {
        let needs_host = &needs_host;
        let threads =
            Vec::from_iter(pages.iter().map(|page| scope.spawn(move || Comparison::of(page, needs_host))));
        threads.into_iter().for_each(|thread| comparison.add(thread.join().expect("a page")));
    });

    assert!(comparison.differences.is_empty(), "{}", comparison.differences.join("\n"));
    assert!(comparison.remote_lines > 150, "only {} lines reached the service", comparison.remote_lines);
    assert_eq!(comparison.replaced, (0..REPLACED.len()).collect(), "some differences no longer occur");
    let rows = IGNORED.iter().map(|entry| entry.0).chain(REPLACED.iter().map(|entry| entry.0));
    assert_eq!(first_column("Differences from a host"), rows.collect());
}
