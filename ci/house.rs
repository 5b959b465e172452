//! Guards of the architecture: rooms use only those below them, `unsafe`, cryptographic libraries and C structures
//! stay in their rooms, mechanisms are listed once, and files stay readable.
#![allow(clippy::expect_used)]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The rooms from the top down. A room may use itself and rooms with a greater number. `sync` is a package of its own.
const FLOORS: &[(&str, u32)] = &[
    ("service", 0),
    ("ffi", 1),
    ("session", 2),
    ("sync", 3),
    ("token", 4),
    ("mechanism", 5),
    ("store", 5),
    ("audit", 5),
    ("object", 6),
    ("crypto", 7),
    ("error", 8),
    ("lock", 8),
    ("config", 8),
    ("descriptors", 8),
    ("dice", 8),
];

/// Rooms with the same number that may still use each other, in this direction only.
const SIDEWAYS: &[(&str, &str)] = &[("config", "error"), ("descriptors", "lock"), ("store", "audit")];

/// The folders or files inside a room, from the top down, those of the same height side by side. Each may use what is below
/// it. What lies in the room and is not named here may use all of them, and they may use it.
const FOLDERS: &[(&str, &str)] = &[
    ("token", "backup > cluster > people > resets > objects > audit > policy > records"),
    (
        "session",
        "application derive dual fork login messages objects random saved wrap > keys operation > key_check parameter \
         > sessions > library > logger state tracer > running sink slot table",
    ),
    (COMMAND, "certificate > crypto kms > key > replicate"),
    (
        KEY_COMMANDS,
        "create lifecycle replicate transport wrap > import rotate > generate > describe > list > attributes \
         > key_stores refusal versions > find method result state > algorithm names",
    ),
];

const COMMAND: &str = "bin/strongroom";
const KEY_COMMANDS: &str = "bin/strongroom/key";

fn sources() -> Vec<(PathBuf, String)> {
    fn walk(folder: &Path, found: &mut Vec<(PathBuf, String)>) {
        for entry in fs::read_dir(folder).expect("source folder") {
            let path = entry.expect("entry").path();
            if path.is_dir() {
                walk(&path, found);
            } else if path.extension().is_some_and(|e| e == "rs") {
                let text = fs::read_to_string(&path).expect("source file");
                found.push((path, text));
            }
        }
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut found = Vec::new();
    walk(&root, &mut found);
    assert!(found.len() > 30, "the walk found only {} files", found.len());
    found.into_iter().map(|(p, t)| (p.strip_prefix(&root).expect("below src").to_owned(), t)).collect()
}

/// The room that a file belongs to; `None` for lib.rs, the command and the module, which may use every room, and for the
/// client and Windows' packages, which cannot use any.
fn room(path: &Path) -> Option<String> {
    let first = path.iter().next()?.to_str()?.trim_end_matches(".rs").to_owned();
    (!["lib", "bin", "client", "module", "windows"].contains(&first.as_str())).then_some(first)
}

/// The lines of a file that are not comments, with their numbers.
fn code(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines().enumerate().filter(|(_, l)| !l.trim_start().starts_with("//"))
}

fn floor(room: &str) -> u32 {
    FLOORS.iter().find(|(name, _)| *name == room).unwrap_or_else(|| panic!("no floor for room {room}")).1
}

/// As [`code`], but a `use` is one line for each path in it, however it is nested and broken into lines.
fn code_with_paths(text: &str) -> Vec<(usize, String)> {
    let (mut found, mut lines) = (Vec::new(), code(text));
    while let Some((number, line)) = lines.next() {
        let mut statement = line.to_owned();
        let mut words = line.split_whitespace().skip_while(|word| word.starts_with("pub"));
        if words.next() != Some("use") {
            found.push((number, statement));
            continue;
        }
        while !statement.contains(';') {
            statement += lines.next().expect("the end of a use").1;
        }
        found.extend(paths(&statement).into_iter().map(|path| (number, path)));
    }
    found
}

/// `a::{b, c::{d}};` has the paths `a::b` and `a::c::d`.
fn paths(tree: &str) -> Vec<String> {
    let (mut found, mut lists, mut path) = (Vec::new(), vec![String::new()], String::new());
    for letter in tree.chars() {
        match letter {
            '{' => lists.push(path.clone()),
            ',' | '}' | ';' => {
                if lists.last() != Some(&path) {
                    found.push(path);
                }
                lists.pop_if(|_| letter == '}');
                path = lists.last().cloned().unwrap_or_default();
            }
            ' ' if path.ends_with("::") => {}
            _ => path.push(letter),
        }
    }
    found
}

/// The names that a line has right after `inside`: `room` in `crate::room::file`.
fn names_after<'a>(line: &'a str, inside: &'a str) -> impl Iterator<Item = &'a str> {
    let name = |piece: &'a str| piece.split(|c: char| !c.is_alphanumeric() && c != '_').next();
    line.split(inside).skip(1).filter_map(name).filter(|name| !name.is_empty())
}

/// Finds which of `names` a line has right after `inside`.
fn named<'a>(line: &str, inside: &str, names: &'a [(&'a str, u32)]) -> Vec<&'a (&'a str, u32)> {
    names_after(line, inside).filter_map(|name| names.iter().find(|(known, _)| *known == name)).collect()
}

#[test]
fn a_use_is_seen_in_every_form() {
    let text = "pub use crate::{\n    error::{Error, lock},\n    // store,\n    token::{self as t},\n};\ncrate::ffi::f();";
    let rooms = code_with_paths(text).into_iter().flat_map(|(_, line)| named(&line, "crate::", FLOORS));
    assert_eq!(rooms.map(|(room, _)| *room).collect::<Vec<_>>(), ["error", "error", "token", "ffi"]);
}

#[test]
fn arrows_point_down_only() {
    let mut arrows = 0;
    for (path, text) in sources() {
        let Some(from) = room(&path) else { continue };
        let library = if from == "sync" { "strongroom::" } else { "crate::" };
        for (number, line) in code_with_paths(&text) {
            for (to, below) in named(&line, library, FLOORS) {
                arrows += 1;
                let down = floor(&from) < *below || from == *to || SIDEWAYS.contains(&(&from, to));
                assert!(down, "{}:{}: {from} must not name {to}", path.display(), number + 1);
            }
        }
    }
    assert!(arrows > 100, "only {arrows} arrows seen: the guard has gone blind");
}

/// Small programs use the client's package, so it brings no file of tokens, and no cryptography but TLS.
#[test]
fn the_client_builds_without_the_library() {
    let tree =
        ["tree", "--package", "strongroom-client", "--edges", "normal", "--prefix", "none", "--offline"];
    let tree = Command::new(env!("CARGO")).args(tree).output().expect("cargo tree").stdout;
    let tree = String::from_utf8(tree).expect("text");
    let packages: BTreeSet<&str> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    assert!(packages.contains("strongroom-client"), "cargo tree says: {tree}");
    for unwanted in ["strongroom", "rusqlite", "libsqlite3-sys", "aws-lc-sys", "aws-lc-fips-sys", "tokio"] {
        assert!(!packages.contains(unwanted), "strongroom-client needs {unwanted}");
    }
}

/// How a file that lies this deep in a room begins the paths of the room's folders.
fn ways_into(room: &str, depth: usize) -> Vec<String> {
    let from_root =
        room.strip_prefix(COMMAND).map_or_else(|| format!("crate/{room}/"), |rest| format!("crate{rest}/"));
    [from_root.replace('/', "::")].into_iter().chain((depth == 1).then(|| "super::".to_owned())).collect()
}

#[test]
fn arrows_between_folders_point_down_only() {
    let sources = sources();
    for (room, folders) in FOLDERS {
        let folders = folders.split('>').zip(0..);
        let folders: Vec<(&str, u32)> =
            folders.flat_map(|(row, floor)| row.split_whitespace().map(move |name| (name, floor))).collect();
        let mut arrows = 0;
        for (path, text) in &sources {
            let Ok(below) = path.strip_prefix(room) else { continue };
            let parts: Vec<&str> = below.iter().filter_map(|part| part.to_str()).collect();
            let own = parts[0].trim_end_matches(".rs");
            let is_test = parts.iter().any(|part| part.trim_end_matches(".rs") == "tests");
            let Some((_, floor)) = folders.iter().find(|(name, _)| *name == own && !is_test) else {
                continue;
            };
            let ways = ways_into(room, parts.len());
            for (number, line) in code_with_paths(text) {
                for (name, other) in ways.iter().flat_map(|inside| named(&line, inside, &folders)) {
                    arrows += 1;
                    let place = format!("{}:{}", path.display(), number + 1);
                    assert!(
                        floor < other || own == *name,
                        "{place}: {room}/{own} must not name {room}/{name}"
                    );
                }
            }
            for (number, line) in code(text).filter(|_| parts.len() <= 2) {
                let out = ["super::super::super", "super::super::{"].iter().any(|up| line.contains(up));
                assert!(!out, "{}:{}: name it from {}", path.display(), number + 1, ways[0]);
            }
        }
        assert!(arrows > 20, "only {arrows} arrows seen in {room}: the guard has gone blind");
    }
}

/// `key.rs` uses all files of its folder, so whatever one of them took from it would close a circle.
#[test]
fn the_commands_for_keys_take_nothing_from_their_parent() {
    let (_, order) = FOLDERS.iter().find(|(room, _)| *room == KEY_COMMANDS).expect("their order");
    let has_place = |name: &str| order.split_whitespace().any(|known| known == name);
    for (path, text) in sources() {
        let Ok(below) = path.strip_prefix(KEY_COMMANDS) else { continue };
        let own = below.iter().next().and_then(|own| own.to_str()).expect("a name").trim_end_matches(".rs");
        assert!(has_place(own), "{}: give it a place in FOLDERS", path.display());
        let ways = ways_into(KEY_COMMANDS, below.iter().count());
        for (number, line) in code_with_paths(&text) {
            for name in ways.iter().flat_map(|inside| names_after(&line, inside)) {
                assert!(has_place(name), "{}:{}: move {name} out of key.rs", path.display(), number + 1);
            }
        }
    }
}

#[test]
fn nothing_is_freed_that_the_c_library_made() {
    for (path, text) in sources() {
        for (number, line) in code(&text).filter(|_| path != Path::new("store/real_path.rs")) {
            let place = format!("{}:{}", path.display(), number + 1);
            assert!(
                !line.contains("canonicalize("),
                "{place}: store::real_path does it in memory of our own"
            );
        }
    }
}

/// The files that deal with C. Only they may have `unsafe` and C's structures.
fn is_beside_c(path: &Path) -> bool {
    path.starts_with("ffi")
        || path.starts_with("module")
        || ["memory", "system", "table"]
            .iter()
            .any(|file| path == Path::new(&format!("windows/ksp/{file}.rs")))
        || path.starts_with("service/p11_kit")
        || path == Path::new("service/activation.rs")
        || path == Path::new("service/peer.rs")
        || path.starts_with("crypto/aws_lc")
        || path.starts_with("crypto/guarded")
        || path == Path::new("crypto/guarded.rs")
        || path.starts_with("store/vfs")
        || path == Path::new("store/vfs.rs")
        || path == Path::new("bin/strongroom/key/import/pkcs11/module.rs")
        || path == Path::new("bin/strongroom/windows/calls.rs")
}

#[test]
fn unsafe_stays_in_its_rooms() {
    let mut blocks = 0;
    for (path, text) in sources() {
        let allowed = is_beside_c(&path);
        let lines: Vec<&str> = text.lines().collect();
        for (number, line) in code(&text) {
            if !line.split(|c: char| !c.is_alphanumeric() && c != '_').any(|w| w == "unsafe") {
                continue;
            }
            assert!(allowed, "{}:{}: unsafe outside its rooms", path.display(), number + 1);
            if line.contains("unsafe {") {
                blocks += 1;
                let reason = lines[number.saturating_sub(6)..=number].iter().any(|l| l.contains("SAFETY:"));
                assert!(reason, "{}:{}: an unsafe block without SAFETY", path.display(), number + 1);
            }
        }
    }
    assert!(blocks > 10, "only {blocks} unsafe blocks seen: the guard has gone blind");
}

/// They end the program when nobody reads its output any more, or a disk is full.
#[test]
fn nothing_prints_that_panics() {
    let is_product = |path: &Path| {
        let of_tests = path.starts_with("crypto/differential") || path.to_string_lossy().contains("tests");
        // Cargo reads what a build script prints.
        !of_tests && !path.ends_with("build.rs")
    };
    for (path, text) in sources().into_iter().filter(|(path, _)| is_product(path)) {
        for (number, line) in code(&text) {
            let prints = ["print!(", "println!("].iter().any(|print| line.contains(print));
            assert!(!prints, "{}:{}: complaint.rs and output.rs print", path.display(), number + 1);
        }
    }
}

#[test]
fn crypto_libraries_are_named_in_crypto_only() {
    let libraries = [
        "aes::",
        "aes_gcm",
        "aes_kw",
        "argon2::",
        "aws_lc_sys",
        "cbc::",
        "cmac::",
        "ctr::",
        "ed25519_dalek",
        "ghash::",
        "hkdf::",
        "hmac::",
        "hpke::",
        "vsss_rs::",
        "k256::",
        "ml_dsa::",
        "ml_kem::",
        "p256::",
        "p384::",
        "p521::",
        "rsa::",
        "sha1::",
        "sha2::",
        "sha3::",
        "shake::",
    ];
    for (path, text) in sources() {
        if path.starts_with("crypto") {
            continue;
        }
        for (number, line) in code(&text) {
            for library in libraries {
                // `crypto::rsa::…` is our own module; `use rsa::…` or `::rsa::…` is the library.
                let named =
                    line.contains(&format!("use {library}")) || line.contains(&format!(" ::{library}"));
                assert!(!named, "{}:{}: {library} outside crypto", path.display(), number + 1);
            }
        }
    }
}

/// A forked child cannot release a lock of parking_lot that another thread held.
#[test]
fn what_may_fork_has_the_standard_locks() {
    for (path, text) in sources() {
        let never_forks = path.starts_with("service") || path.starts_with("bin");
        let is_named = code(&text).any(|(_, line)| line.contains("parking_lot"));
        assert!(never_forks || !is_named, "{}: use crate::lock", path.display());
    }
}

#[test]
fn c_structs_stay_in_ffi() {
    let structs = [
        "_PTR",
        "CK_ATTRIBUTE,",
        "CK_ATTRIBUTE}",
        "CK_MECHANISM,",
        "CK_FUNCTION_LIST",
        "CK_C_INITIALIZE_ARGS",
        "*const ",
        "*mut ",
    ];
    for (path, text) in sources() {
        if is_beside_c(&path) {
            continue;
        }
        for (number, line) in code(&text) {
            for name in structs {
                assert!(!line.contains(name), "{}:{}: {name} above ffi", path.display(), number + 1);
            }
        }
    }
}

/// No file outside `mechanism/` may hold a list of mechanisms. A few single numbers with a reason are allowed (the
/// parameters of PSS and OAEP name hashes by CKM_ numbers), but no table.
#[test]
fn mechanisms_are_listed_once() {
    for (path, text) in sources() {
        let allowed = path.starts_with("mechanism")
            || ["ffi/params.rs", "windows/ksp/padding.rs"].iter().any(|file| path == Path::new(file));
        if allowed {
            continue;
        }
        let program = text.split("#[cfg(test)]").next().unwrap_or_default();
        let named: usize = code(program).map(|(_, l)| l.matches("CKM_").count()).sum();
        assert!(named <= 3, "{}: {named} mechanisms named outside mechanism/", path.display());
    }
}

#[test]
fn files_stay_readable() {
    for (path, text) in sources() {
        let lines = text.lines().count();
        assert!(lines <= 600, "{}: {lines} lines; split it", path.display());
        assert!(text.starts_with("//!"), "{}: no //! opening", path.display());
    }
}

/// Both implementations of a primitive are in files of the same name. Each function that both have must be in the
/// random cases that compare them (`ci/differential`). The exceptions: random bytes are never equal, `set` returns
/// only what the key was made with, and `complete` is a single function.
#[test]
fn what_both_implementations_do_is_compared() {
    const NOT_COMPARED: [&str; 3] = ["random::fill", "ml_kem::set", "rsa::complete"];
    let sources = sources();
    let storm = || sources.iter().filter(|(path, _)| path.starts_with("crypto/differential"));
    let functions = |text: &str| -> Vec<String> {
        let names = text.split("pub fn ").skip(1);
        names.map(|rest| rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()).collect()
    };
    let mut shared = 0;
    for (path, ours) in &sources {
        let Ok(file) = path.strip_prefix("crypto/aws_lc") else { continue };
        let portable = Path::new("crypto/portable").join(file);
        let Some((_, theirs)) = sources.iter().find(|(path, _)| *path == portable) else { continue };
        let module = file.with_extension("").to_str().expect("text").replace('/', "::");
        let theirs = functions(theirs);
        for name in functions(ours).iter().filter(|name| theirs.contains(name)) {
            shared += 1;
            let (module_named, called) = (format!("aws_lc::{module}::"), format!("{name}("));
            let is_there = storm().any(|(_, text)| text.contains(&module_named) && text.contains(&called));
            let wanted = !NOT_COMPARED.contains(&format!("{module}::{name}").as_str());
            assert!(is_there || !wanted, "{module}::{name} is not in crypto/differential/storm");
        }
    }
    assert!(shared > 50, "only {shared} functions seen: the guard has gone blind");
}
