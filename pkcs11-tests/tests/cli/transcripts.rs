//! Runs the CLI transcripts in `pkcs11-tests/transcripts/` as snapshot tests, which keeps that documentation
//! accurate.
//!
//! Each page gets its own directory, home and token. Bash runs each `$ …` line of its `console` blocks; an `export`
//! lasts until the end of the page. The line is followed by its standard output and error, and by `? N` if its exit
//! code N is not 0. `SNAPSHOTS=overwrite ci/cargo test --workspace --test cli transcripts` regenerates the pages.
//!
//! The pages of each released build, in `released/RELEASE/transcripts/`, run too: scripts that were written for it must
//! keep working. `released/differences.txt` lists each exception with its reason.

mod released_scripts;
mod remote;

use pkcs11_tests::{module_path, tool_path};
use snapbox::{Assert, Data, Redactions};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, OnceLock};

/// The working directory and exported variables for running the commands of one transcript (a Markdown page of CLI
/// examples).
struct PageEnvironment {
    folder: tempfile::TempDir,
    exports: String,
}

impl PageEnvironment {
    fn new() -> PageEnvironment {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let config = "[[slot]]\npath = \"token.db\"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n";
        std::fs::write(directory.path().join("strongroom.toml"), config).expect("configuration");
        PageEnvironment { folder: directory, exports: String::new() }
    }

    /// Runs one transcript line in bash. Returns its stdout and stderr, followed by `? N` if the exit code N is not 0.
    fn run(&mut self, line: &str) -> String {
        if line.starts_with("export ") {
            self.exports += &format!("{line}\n");
            return String::new();
        }
        let tools = tool_path().canonicalize().expect("the strongroom command: build it first");
        let path = std::env::var("PATH").unwrap_or_default();
        let ran = Command::new("bash")
            .arg("-c")
            .arg(format!("exec 2>&1\n{}{line}", self.exports))
            .current_dir(self.folder.path())
            .env_clear()
            .env("PATH", format!("{}:{path}", tools.parent().expect("the parent directory").display()))
            .env("HOME", self.folder.path())
            .env("STRONGROOM", module_path())
            .env("STRONGROOM_CONFIG", "strongroom.toml")
            .stdin(Stdio::null())
            .output()
            .expect("bash");
        let home = self.folder.path().to_str().expect("path");
        let mut output = String::from_utf8_lossy(&ran.stdout).replace(home, "[HOME]");
        if !output.is_empty() && !output.ends_with('\n') {
            output.push('\n');
        }
        match ran.status.code() {
            Some(0) => output,
            code => format!("{output}? {}\n", code.map_or("killed".into(), |code| code.to_string())),
        }
    }
}

/// Runs the commands of a transcript page, and returns the output of each. Results are cached, because several releases
/// often have identical pages.
fn page_outputs(parts: &[PagePart<'_>]) -> Vec<String> {
    type Outputs = Arc<OnceLock<Vec<String>>>;
    static BY_COMMANDS: Mutex<BTreeMap<Vec<String>, Outputs>> = Mutex::new(BTreeMap::new());
    let lines: Vec<_> = commands(parts).map(|command| command.joined.clone()).collect();
    let page_outputs = Arc::clone(BY_COMMANDS.lock().expect("the cache").entry(lines.clone()).or_default());
    let run = || {
        let mut page = PageEnvironment::new();
        lines.iter().map(|line| page.run(line)).collect()
    };
    page_outputs.get_or_init(run).clone()
}

/// Re-runs the commands of a transcript page, and returns the page with the new output in place of the recorded output.
fn replay_page(text: &str) -> String {
    let parts = parse_page(text);
    let mut outputs = page_outputs(&parts).into_iter();
    let replay = |part| match part {
        PagePart::Text(line) => format!("{line}\n"),
        PagePart::Command(command) => command.source + &outputs.next().expect("an output for each command"),
    };
    parts.into_iter().map(replay).collect()
}

enum PagePart<'a> {
    Text(&'a str),
    Command(RecordedCommand),
}

/// A shell command in a Markdown transcript, with its recorded output.
struct RecordedCommand {
    line_number: usize,
    /// The command as written in the transcript, including the prompt and any continuation lines.
    source: String,
    /// The command as a single line, without the prompt.
    joined: String,
    output: String,
}

fn parse_page(text: &str) -> Vec<PagePart<'_>> {
    let (mut parts, mut console, mut lines) = (Vec::new(), false, text.lines().zip(1..));
    while let Some((line, line_number)) = lines.next() {
        if line.starts_with("```") || !console {
            console = line == "```console";
            parts.push(PagePart::Text(line));
        } else if let Some(command) = line.strip_prefix("$ ") {
            let (mut source, mut joined) = (format!("{line}\n"), command.to_owned());
            while joined.ends_with('\\') {
                let (more, _) = lines.next().expect("a continuation line");
                source += &format!("{more}\n");
                joined = format!("{}{more}", joined.trim_end_matches('\\'));
            }
            parts.push(PagePart::Command(RecordedCommand {
                line_number,
                source,
                joined,
                output: String::new(),
            }));
        } else if let Some(PagePart::Command(command)) = parts.last_mut() {
            command.output += &format!("{line}\n");
        }
    }
    parts
}

fn commands<'a>(parts: &'a [PagePart<'_>]) -> impl Iterator<Item = &'a RecordedCommand> {
    parts.iter().filter_map(|part| if let PagePart::Command(command) = part { Some(command) } else { None })
}

fn sorted_entries(directory: &Path) -> Vec<PathBuf> {
    let entries =
        std::fs::read_dir(directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("entry").path()).collect();
    paths.sort();
    paths
}

fn transcript_pages(directory: &Path) -> Vec<PathBuf> {
    let mut transcript_pages = sorted_entries(directory);
    transcript_pages.retain(|path| path.extension().is_some_and(|e| e == "md"));
    assert!(
        transcript_pages.len() > 3,
        "found only {} transcript pages; has the directory moved?",
        transcript_pages.len()
    );
    transcript_pages
}

fn current_pages() -> Vec<PathBuf> {
    transcript_pages(&Path::new(env!("CARGO_MANIFEST_DIR")).join("transcripts"))
}

/// Returns the redactions that replace values which vary between runs, such as ids and times, with placeholders.
fn redactions() -> Redactions {
    let mut redactions = Redactions::new();
    let changing = [
        ("[ID]", r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"),
        ("[SERIAL]", r"\b[0-9a-f]{16}\b"),
        ("[NUMBER]", r"\b([0-9a-f]{2}:){14,}[0-9a-f]{2}\b"),
        ("[FINGERPRINT]", r"SHA256:[0-9a-f]{64}\b"),
        ("[ACCESSKEY]", r"\b[A-Z2-7]{20}\b"),
        ("[KEYID]", r"\b[0-9a-f]{40}(2e76(3[0-9])+)?\b|(%[0-9A-F]{2}){20}"),
        ("[DAY]", r"\b20[0-9]{2}-[0-9]{2}-[0-9]{2}\b"),
        ("[BUCKET]", r"bucket (?<redacted>[0-9]+)"),
        ("[TIME]", r"\b[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:.]{8,15}Z"),
        ("[PID]", r"strongroom\[(?<redacted>[0-9]+)\]"),
        ("[VERSION]", r"\b[0-9]+\.[0-9]+\.[0-9]+\b"),
        ("[MOMENT]", r"\b[0-9]{8}T[0-9]{6}Z\b"),
        ("[RECOVERY]", r"strongroom-recovery-[0-9a-f]{72}"),
        ("[APPROVER]", r"strongroom-approver-[0-9a-f]{136}"),
        ("[KEYHASH]", r"(?m)(?<redacted>SHA256:[A-Za-z0-9+/]{43})([ ),.]|$)"),
        ("[AUTHORITY]", r"authority: (?<redacted>[0-9a-f]{64})"),
        ("[HOST]", r"(?m)^host: (?<redacted>\S+)"),
        ("[BYTES]", r"  (?<redacted>[0-9]{4,}) +[0-9]+ +passphrase"),
    ];
    for (name, pattern) in changing {
        redactions.insert(name, regex::Regex::new(pattern).expect("pattern")).expect("placeholder");
    }
    let module = module_path().canonicalize().expect("the module: build it first");
    redactions.insert("[MODULE]", module).expect("placeholder");
    redactions
}

#[test]
fn transcripts_match_the_current_output() {
    let assert = Assert::new().action_env("SNAPSHOTS").redact_with(redactions()).normalize_paths(false);
    for path in current_pages() {
        let page = Data::read_from(&path, None);
        let text = page.render().expect("text");
        let output = replay_page(&text);
        assert!(text.contains("\n$ strongroom"), "{}: no command", path.display());
        assert.eq(output, page);
    }
}

/// Replays a transcript from an earlier release against the current build. Returns each incompatibility as a pair: its
/// line for `differences.txt`, and details for the failure message.
fn find_release_differences(release: &str, path: &Path, redactions: &Redactions) -> Vec<(String, String)> {
    // The pages expect a key with this end date to be in use.
    let text = std::fs::read_to_string(path).expect("a page").replace("=20401231", "=20991231");
    let name = path.file_name().expect("a name").display();
    // A current page is held to its exact output, which is the stricter check.
    let current = current_pages().into_iter().find(|page| page.file_name() == path.file_name());
    if current.is_some_and(|page| std::fs::read_to_string(page).is_ok_and(|page| page == text)) {
        return Vec::new();
    }
    let (parts, mut found) = (parse_page(&text), Vec::new());
    for (RecordedCommand { line_number, source, joined, output }, today) in
        commands(&parts).zip(page_outputs(&parts))
    {
        let today = redactions.redact(&today);
        for difference in
            released_scripts::find_breaking_differences(joined, &redactions.redact(output), &today)
        {
            let details = format!("{source}--- {release}\n{output}--- today\n{today}");
            found.push((format!("{release} {name}:{line_number} {difference}"), details));
        }
    }
    found
}

#[test]
fn scripts_of_released_builds_keep_working() {
    let (directory, redactions) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("released"), redactions());
    let releases: Vec<_> = sorted_entries(&directory).into_iter().filter(|path| path.is_dir()).collect();
    assert!(releases.len() >= 4, "expected at least four released builds: {releases:?}");
    let play = |release: &Path| -> Vec<_> {
        let commit = release.file_name().and_then(|name| name.to_str()).expect("a commit");
        let transcript_pages = transcript_pages(&release.join("transcripts"));
        transcript_pages.iter().flat_map(|page| find_release_differences(commit, page, &redactions)).collect()
    };
    let found: BTreeMap<_, _> = std::thread::scope(|scope| {
        let threads: Vec<_> = releases.iter().map(|release| scope.spawn(|| play(release))).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a release's pages")).collect()
    });
    let list = std::fs::read_to_string(directory.join("differences.txt")).expect("the list of differences");
    let listed = released_scripts::parse_known_differences(&list);
    let unlisted: Vec<_> = found.iter().filter(|(difference, _)| !listed.contains(*difference)).collect();
    unlisted.iter().for_each(|(difference, details)| println!("{difference}\n{details}"));
    let stale: Vec<_> = listed.iter().filter(|difference| !found.contains_key(*difference)).collect();
    stale.iter().for_each(|difference| println!("Listed, but no longer occurs: {difference}"));
    assert!(
        unlisted.is_empty() && stale.is_empty(),
        "released/differences.txt lacks {} differences, and lists {} that no longer occur",
        unlisted.len(),
        stale.len()
    );
}
