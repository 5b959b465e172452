//! Tests of the documentation: links and references resolve, examples are safe to run, and the threat model and
//! assumptions are covered by tests.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const SKIPPED_DIRECTORIES: [&str; 4] = ["target", ".git", "released", "vectors"];

fn repository_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the repository")
}

/// Returns the path and text of every project file whose name ends with `ending`.
fn read_project_files(ending: &str) -> Vec<(PathBuf, String)> {
    fn walk(directory: &Path, ending: &str, found: &mut Vec<(PathBuf, String)>) {
        for entry in fs::read_dir(directory).expect("read the directory") {
            let path = entry.expect("an entry").path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if path.is_dir() {
                if !SKIPPED_DIRECTORIES.contains(&&*name) {
                    walk(&path, ending, found);
                }
            } else if name.ends_with(ending) {
                found.push((path.clone(), fs::read_to_string(&path).expect("a text")));
            }
        }
    }
    let mut found = Vec::new();
    walk(repository_root(), ending, &mut found);
    found
}

/// Returns the path and text of every text file that git tracks or would track, except for the frozen copies of releases.
fn read_tracked_files() -> Vec<(PathBuf, String)> {
    let listed = Command::new("git")
        .args(["-c", "safe.directory=*", "ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        .arg(":!pkcs11-tests/released")
        .current_dir(repository_root())
        .output()
        .expect("git");
    let names = String::from_utf8(listed.stdout).expect("names in UTF-8");
    let paths = names.split_terminator('\0').map(|name| repository_root().join(name));
    paths.filter_map(|path| Some((path.clone(), fs::read_to_string(path).ok()?))).collect()
}

/// Converts a Markdown heading to its link anchor.
fn heading_to_anchor(heading: &str) -> String {
    let kept = heading.trim().chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

fn read_headings(page: &Path) -> Vec<String> {
    let text = fs::read_to_string(page).expect("a page");
    let mut in_code = false;
    let is_heading = |line: &&str| {
        in_code ^= line.starts_with("```");
        !in_code && line.starts_with('#')
    };
    text.lines().filter(is_heading).map(|line| line.trim_start_matches('#').trim().to_owned()).collect()
}

#[test]
fn markdown_links_resolve() {
    let mut links = 0;
    for (page, text) in read_project_files(".md") {
        let directory = page.parent().expect("the parent directory");
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let link = link.split_once(" \"").map_or(link, |(target, _title)| target);
            if link.contains("://") || link.contains(char::is_whitespace) {
                continue;
            }
            links += 1;
            let (path, part) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() { page.clone() } else { directory.join(path) };
            assert!(target.exists(), "{}: the target of {link} does not exist", page.display());
            let is_present =
                || read_headings(&target).iter().any(|heading| heading_to_anchor(heading) == part);
            assert!(part.is_empty() || is_present(), "{}: {link} has no such heading", page.display());
        }
    }
    assert!(links > 100, "only {links} links found: the scan is broken");
}

/// Such a link has the time as its text, and words of the table's row as its title.
#[test]
fn links_to_the_time_limits_state_the_time_of_their_row() {
    let table =
        fs::read_to_string(repository_root().join("docs/reference/time-limits.md")).expect("the page");
    let link =
        regex::Regex::new(r#"\[([^\]]*)\]\([a-z./]*time-limits\.md\s*"?([^")]*)"?\)"#).expect("a pattern");
    let mut links = 0;
    for (page, text) in read_project_files(".md").iter().filter(|(page, _)| !page.ends_with("docs/README.md"))
    {
        for (whole, [time, title]) in link.captures_iter(text).map(|found| found.extract()) {
            let rows: Vec<_> =
                table.lines().filter(|row| row.starts_with('|') && row.contains(title)).collect();
            assert_eq!(rows.len(), 1, "{}: the title of {whole} must name one row", page.display());
            let is_in = |cell: &str| cell.replace(';', " ").contains(&format!(" {time} "));
            assert!(
                rows[0].split('|').skip(3).any(is_in),
                "{}: {whole} differs from {}",
                page.display(),
                rows[0]
            );
            links += 1;
        }
    }
    assert!(links > 20, "only {links} links found: the scan is broken");
}

#[test]
fn the_index_links_to_every_page() {
    let manual = repository_root().join("docs");
    let index = fs::read_to_string(manual.join("README.md")).expect("the index");
    let pages = read_project_files(".md");
    let pages = pages.iter().filter_map(|(page, _)| page.strip_prefix(&manual).ok()?.to_str());
    assert_eq!(Vec::from_iter(pages.filter(|page| !index.contains(&format!("]({page})")))), ["README.md"]);
}

#[test]
fn only_the_page_on_upgrades_has_former_commands() {
    let former = r"(`|strongroom )(serve (enroll|clients|renew|revoke|drain|host-key|logout|status)|(quorum|reset) (request|approve|set|show|list|cancel)|key generate-file)\b";
    let former = regex::Regex::new(former).expect("a pattern");
    let mut pages = read_project_files(".md");
    pages.retain(|(page, text)| page.starts_with(repository_root().join("docs")) && former.is_match(text));
    assert_eq!(
        Vec::from_iter(pages.into_iter().map(|(page, _)| page)),
        [repository_root().join("docs/how-to/upgrade.md")]
    );
}

/// Checks that the pages and headings cited in any file exist. Citations have the form `docs/page.md`, or
/// `docs/page.md, "Heading"`.
#[test]
fn pages_referenced_in_code_exist() {
    let mut named = 0;
    let is_path_char = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
    for (file, text) in read_tracked_files() {
        let text = text.replace("\n//! ", " ").replace("\n/// ", " ").replace("\\\"", "\"");
        for (end, _) in text.match_indices(".md") {
            let begin = text[..end].rfind(|c| !is_path_char(c)).map_or(0, |before| before + 1);
            let (name, rest) = (&text[begin..end + 3], &text[end + 3..]);
            // A script may begin with `$root/`, and a test with `/../`.
            let name = name.trim_start_matches("root/").trim_start_matches("/../");
            let known = name.starts_with("docs/")
                || name.starts_with("examples/")
                || ["README.md", "ARCHITECTURE.md"].contains(&name);
            if !known || file.ends_with("repository/documentation.rs") {
                continue;
            }
            named += 1;
            let beside = file.parent().expect("the parent directory").join(name);
            let page =
                if repository_root().join(name).exists() { repository_root().join(name) } else { beside };
            assert!(page.exists(), "{}: {name} does not exist", file.display());
            if let Some(heading) = rest.strip_prefix(", \"").and_then(|rest| rest.split('"').next()) {
                let heading = heading.trim_end_matches(',');
                let is_present = read_headings(&page).iter().any(|there| there == heading);
                assert!(is_present, "{}: {name} has no heading {heading:?}", file.display());
            }
        }
    }
    assert!(named > 200, "only {named} page references found: the scan is broken");
}

/// Checks that the documentation's commands are safe to paste on a production machine. An option that erases a token
/// must have a warning in the same or the preceding paragraph. No example may overwrite the configuration in /etc,
/// which may define other slots.
#[test]
fn documented_commands_do_not_destroy_data_without_warning() {
    const CONFIG: &str = "/etc/strongroom/config.toml";
    let mut pages = 0;
    for (page, text) in read_project_files(".md") {
        let paragraphs: Vec<_> = text.split("\n\n").collect();
        for (number, paragraph) in paragraphs.iter().enumerate() {
            let has_warning = paragraphs[number.saturating_sub(1)..=number]
                .iter()
                .any(|text| text.contains("all its keys"));
            let initializes_token =
                ["--init-token", "--initialize "].iter().any(|option| paragraph.contains(option));
            assert!(
                !initializes_token || has_warning,
                "{}: does not say what it deletes: {paragraph}",
                page.display()
            );
        }
        for line in text.lines() {
            let (before, is_named) =
                line.split_once(CONFIG).map_or((line, false), |(before, _)| (before, true));
            let before = before.trim_end();
            let writes = before.ends_with('>') && !before.ends_with(">>") || before.ends_with("tee");
            assert!(!(is_named && writes), "{}: overwrites {CONFIG}: {line}", page.display());
            pages += usize::from(is_named);
        }
    }
    assert!(pages > 5, "only {pages} lines mention {CONFIG}: the scan is broken");
}

/// The rows of the threat model that cannot be tested, each with the reason.
const UNTESTABLE_THREATS: [(&str, &str); 9] = [
    ("a copy of the host's disk with the file, the token file and the seal key", "nothing is defended"),
    ("SoftHSM2's old files, which a conversion keeps", "nothing is defended"),
    ("the swap space", "what the kernel writes there is its own choice"),
    ("the program's own buffers", "the program wipes them, not the library"),
    ("a debugger on the program, or root", "nothing is defended"),
    ("The approvers are different people, who read what they sign.", "nothing is enforced"),
    ("A host forgets a key after it has generated, imported or opened it.", "nothing is enforced"),
    ("root on a host while the key is in its memory", "nothing is defended"),
    ("a machine on which approvers use their keys", "nothing is defended"),
];

/// A test declares the row that it covers with a comment: `/// Threat model, "Section": the row's first cell`.
#[test]
fn each_row_of_the_threat_model_has_a_test() {
    let page =
        fs::read_to_string(repository_root().join("docs/specification/threat-model.md")).expect("the page");
    let (mut section, mut rows) = (String::new(), Vec::new());
    for line in page.lines() {
        if let Some(heading) = line.strip_prefix("## ") {
            section = heading.to_owned();
        } else if let Some(cell) = line.strip_prefix("| ").and_then(|line| line.split(" | ").next()) {
            rows.push((section.clone(), cell.to_owned()));
        }
    }
    // Skip each table's header row, and the section that only explains the key hierarchy.
    let titles = ["the attacker", "policy", "rule"];
    rows.retain(|(section, cell)| {
        section != "The key hierarchy" && !titles.iter().any(|title| cell.starts_with(title))
    });
    let (mut covered, mark) = (Vec::new(), "Threat model, \"");
    for (file, text) in [".rs", ".sh", ".py"].iter().flat_map(|ending| read_project_files(ending)) {
        for line in text.lines().filter(|_| !file.ends_with("repository/documentation.rs")) {
            let comment = line.trim_start().trim_start_matches(['/', '#']).trim_start();
            let Some((section, cell)) = comment.strip_prefix(mark).and_then(|row| row.split_once("\": "))
            else {
                continue;
            };
            let row = (section.to_owned(), cell.to_owned());
            assert!(rows.contains(&row), "{}: the threat model has no such row: {row:?}", file.display());
            covered.push(row);
        }
    }
    let has_reason = |cell: &str| UNTESTABLE_THREATS.iter().any(|(untested, _)| *untested == cell);
    let missing: Vec<_> = rows.iter().filter(|row| !covered.contains(row) && !has_reason(&row.1)).collect();
    assert!(missing.is_empty(), "no test covers these rows of the threat model: {missing:#?}");
    assert!(rows.len() > 40, "only {} rows found: the scan is broken", rows.len());
}

/// Checks the table in `docs/specification/assumptions.md`: the last cell of each row must name existing tests or scripts, or explain
/// why there are none.
#[test]
fn each_documented_assumption_has_a_test() {
    let page =
        fs::read_to_string(repository_root().join("docs/specification/assumptions.md")).expect("the page");
    let sources: String = read_project_files(".rs").into_iter().map(|(_, text)| text).collect();
    let rows = page.lines().filter(|line| line.starts_with("| ") && !line.starts_with("| assumption"));
    let mut named = 0;
    for row in rows {
        let tests = row.trim_end_matches(" |").rsplit(" | ").next().expect("a cell");
        assert!(tests.starts_with('`') || tests.starts_with("none: "), "no test: {row}");
        for test in tests.split('`').skip(1).step_by(2) {
            let is_present =
                repository_root().join(test).is_file() || sources.contains(&format!("fn {test}("));
            assert!(is_present, "there is no test {test}");
            named += 1;
        }
    }
    assert!(named > 25, "only {named} tests found: the scan is broken");
}
