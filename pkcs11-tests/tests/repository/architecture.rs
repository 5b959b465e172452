//! Tests of the architecture rules that neither the crate graph nor clippy checks: the layers inside a crate, where
//! `unsafe` and C structures may occur, the single list of mechanisms, and the length of files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The modules of each directory, from the top layer down, with `>` between layers. A module may use only lower layers.
/// Modules that are not listed are unrestricted in both directions.
const LAYERS: &[(&str, &str)] = &[
    ("model", "mechanism > object > config"),
    ("token", TOKEN_LAYERS),
    (
        "session",
        "admin > application derive dual fork login messages objects random saved_state wrap > keys operation > key_check parameter \
         > sessions > library > logger state tracer > password_file running sink slot table",
    ),
    ("operations", "batch certificate import > crypto > key > connection parameters"),
    ("cli", "certificate > crypto kms > key > replicate"),
    (
        KEY_COMMANDS,
        "create lifecycle open replicate transport wrap > import rotate > export generate > describe > list > attributes \
         > approvers versions > method openings purpose refusal result warnings > algorithm",
    ),
];

/// `transaction` is not listed: every layer writes through it, and it runs the checks of `approvals` before a commit.
const TOKEN_LAYERS: &str = "emergency inventory seal pruning verify > backup > cluster damage > quorum > log_migration record_import \
                            > accounts > resets > objects > approvals > audit_log > replica > policy > records > audit";

const KEY_COMMANDS: &str = "cli/key";

fn read_source_files() -> Vec<(PathBuf, String)> {
    fn walk(directory: &Path, found: &mut Vec<(PathBuf, String)>) {
        for entry in fs::read_dir(directory).expect("source directory") {
            let path = entry.expect("entry").path();
            if path.is_dir() {
                walk(&path, found);
            } else if path.extension().is_some_and(|e| e == "rs") {
                let text = fs::read_to_string(&path).expect("source file");
                found.push((path, text));
            }
        }
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../src");
    let mut found = Vec::new();
    walk(&root, &mut found);
    assert!(found.len() > 30, "the walk found only {} files", found.len());
    found.into_iter().map(|(p, t)| (p.strip_prefix(&root).expect("below src").to_owned(), t)).collect()
}

/// Returns the lines of a file that are not comments, with their zero-based line numbers.
fn code_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines().enumerate().filter(|(_, l)| !l.trim_start().starts_with("//"))
}

/// Like [`code_lines`], but expands each `use` statement, however nested or wrapped, into one line per imported path.
fn expand_imports(text: &str) -> Vec<(usize, String)> {
    let (mut found, mut lines) = (Vec::new(), code_lines(text));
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
        found.extend(expand_use_tree(&statement).into_iter().map(|path| (number, path)));
    }
    found
}

/// Expands a `use` tree: `a::{b, c::{d}};` yields `a::b` and `a::c::d`.
fn expand_use_tree(tree: &str) -> Vec<String> {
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

/// Returns the identifiers that directly follow `prefix` in a line. For the prefix `crate::`, `crate::module::item`
/// yields `module`.
fn names_after<'a>(line: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    let name = |piece: &'a str| piece.split(|c: char| !c.is_alphanumeric() && c != '_').next();
    line.split(prefix).skip(1).filter_map(name).filter(|name| !name.is_empty())
}

/// Returns the entries of `names` (module name and layer number) whose name directly follows `prefix` in a line of
/// source code.
fn find_imports<'a>(line: &str, prefix: &str, names: &'a [(&'a str, u32)]) -> Vec<&'a (&'a str, u32)> {
    names_after(line, prefix).filter_map(|name| names.iter().find(|(known, _)| *known == name)).collect()
}

#[test]
fn nested_and_multiline_imports_are_detected() {
    const MODULES: &[(&str, u32)] = &[("error", 0), ("store", 1), ("token", 2), ("ffi", 3)];
    let text = "pub use crate::{\n    error::{Error, lock},\n    // store,\n    token::{self as t},\n};\ncrate::ffi::f();";
    let imports =
        expand_imports(text).into_iter().flat_map(|(_, line)| find_imports(&line, "crate::", MODULES));
    assert_eq!(imports.map(|(parent, _)| *parent).collect::<Vec<_>>(), ["error", "error", "token", "ffi"]);
}

/// The Windows provider uses the client crate, so that crate must not depend on the token, a database or an async
/// runtime.
#[test]
fn client_crate_has_no_token_database_or_async_dependency() {
    let tree =
        ["tree", "--package", "strongroom-client", "--edges", "normal", "--prefix", "none", "--offline"];
    let tree = Command::new(env!("CARGO"))
        .args(tree)
        .arg("--no-default-features")
        .output()
        .expect("cargo tree")
        .stdout;
    let tree = String::from_utf8(tree).expect("text");
    let packages: BTreeSet<&str> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    assert!(packages.contains("strongroom-client"), "cargo tree says: {tree}");
    for unwanted in
        ["strongroom-token", "rusqlite", "libsqlite3-sys", "aws-lc-sys", "aws-lc-fips-sys", "tokio"]
    {
        assert!(!packages.contains(unwanted), "strongroom-client needs {unwanted}");
    }
}

/// With tokio's `signal` feature, the library's runtime panics if the application closes all file descriptors. Cargo
/// unifies features across the workspace, so the `strongroom` executable must not enable that feature either.
#[test]
fn tokio_is_built_without_signal_handling() {
    let lock = Path::new(env!("CARGO_MANIFEST_DIR")).join("../Cargo.lock");
    let lock = fs::read_to_string(lock).expect("Cargo.lock");
    let tokio =
        lock.split("[[package]]").find(|package| package.contains("name = \"tokio\"\n")).expect("tokio");
    assert!(tokio.contains("\"mio\"") && !tokio.contains("signal-hook-registry"), "{tokio}");
}

/// Returns the `use` prefixes (such as `crate::session::` or `super::`) by which a file can import modules of the
/// directory `parent`. `depth` is the file's depth below `parent`.
fn import_prefixes(parent: &str, depth: usize) -> Vec<String> {
    let from_root =
        parent.split_once('/').map_or_else(|| "crate/".into(), |(_, rest)| format!("crate/{rest}/"));
    [from_root.replace('/', "::")].into_iter().chain((depth == 1).then(|| "super::".to_owned())).collect()
}

#[test]
fn modules_import_only_from_lower_layers() {
    let sources = read_source_files();
    for (parent, modules) in LAYERS {
        let modules = modules.split('>').zip(0..);
        let modules: Vec<(&str, u32)> =
            modules.flat_map(|(row, layer)| row.split_whitespace().map(move |name| (name, layer))).collect();
        let mut import_count = 0;
        for (path, text) in &sources {
            let Ok(below) = path.strip_prefix(parent) else { continue };
            let parts: Vec<&str> = below.iter().filter_map(|part| part.to_str()).collect();
            let own = parts[0].trim_end_matches(".rs");
            let is_test = parts.iter().any(|part| part.trim_end_matches(".rs") == "tests");
            let Some((_, layer)) = modules.iter().find(|(name, _)| *name == own && !is_test) else {
                continue;
            };
            let prefixes = import_prefixes(parent, parts.len());
            for (number, line) in expand_imports(text) {
                for (name, other) in prefixes.iter().flat_map(|prefix| find_imports(&line, prefix, &modules))
                {
                    import_count += 1;
                    let location = format!("{}:{}", path.display(), number + 1);
                    assert!(
                        layer < other || own == *name,
                        "{location}: {parent}/{own} must not import {parent}/{name}"
                    );
                }
            }
            for (number, line) in code_lines(text).filter(|_| parts.len() <= 2) {
                let out = ["super::super::super", "super::super::{"].iter().any(|up| line.contains(up));
                assert!(
                    !out,
                    "{}:{}: use a path that starts with {}",
                    path.display(),
                    number + 1,
                    prefixes[0]
                );
            }
        }
        assert!(import_count > 20, "only {import_count} imports found in {parent}: the scan is broken");
    }
}

fn without_tests(text: &str) -> &str {
    text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default()
}

fn is_test_file(path: &Path) -> bool {
    path.iter().any(|part| part == "tests" || part == "tests.rs")
}

/// Returns the bodies of a file's `impl Token` blocks.
fn token_blocks(text: &str) -> impl Iterator<Item = &str> {
    without_tests(text).split("\nimpl Token {").skip(1).filter_map(|rest| rest.split("\n}").next())
}

/// A method needs no import, so the test above does not see these calls.
#[test]
fn methods_of_the_token_call_only_lower_layers() {
    /// Whoever has written or waited may drop what the process has cached.
    const FOR_ALL_LAYERS: &str = "refresh_cache";
    let (sources, mut blocks) = (read_source_files(), Vec::new());
    for (path, text) in sources.iter().filter(|(path, _)| !is_test_file(path)) {
        let is_in = |name: &str| path.with_extension("").starts_with(Path::new("token").join(name));
        let Some(layer) = TOKEN_LAYERS.split('>').position(|row| row.split_whitespace().any(is_in)) else {
            continue;
        };
        blocks.extend(token_blocks(text).map(|block| (path, layer, block)));
    }
    let layer_of: BTreeMap<&str, usize> = blocks
        .iter()
        .flat_map(|(_, layer, block)| names_after(block, " fn ").map(|name| (name, *layer)))
        .collect();
    assert!(layer_of.len() > 300, "only {} methods found: the scan is broken", layer_of.len());
    for (path, layer, block) in &blocks {
        let code: String = code_lines(block).map(|(_, line)| line.trim()).collect();
        for name in ["self.", "Self::"].iter().flat_map(|prefix| names_after(&code, prefix)) {
            let is_call = name != FOR_ALL_LAYERS && code.contains(&format!("{name}("));
            assert!(
                !is_call || layer_of.get(name).is_none_or(|other| other >= layer),
                "{}: {name} is in a higher layer",
                path.display()
            );
        }
    }
}

#[test]
fn the_architecture_page_lists_all_thread_local_state() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../ARCHITECTURE.md"))
        .expect("the page");
    let section =
        page.split("\n## ").find(|section| section.starts_with("Thread-local state")).expect("the section");
    let mut listed: Vec<_> =
        section.split('`').filter(|word| word.ends_with(".rs")).map(PathBuf::from).collect();
    let mut sources = read_source_files();
    sources.retain(|(path, text)| !is_test_file(path) && text.contains("thread_local!"));
    listed.sort();
    sources.sort();
    assert_eq!(listed, Vec::from_iter(sources.into_iter().map(|(path, _)| path)));
}

#[test]
fn crates_keep_their_distance() {
    for (name, unwanted) in [
        ("token", "strongroom-client"),
        ("session", "strongroom-client"),
        ("operations", "strongroom-token"),
        ("operations", "clap"),
        ("daemon", "clap"),
    ] {
        let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../src/{name}/Cargo.toml"));
        assert!(
            !fs::read_to_string(manifest).expect("a manifest").contains(unwanted),
            "{name} needs {unwanted}"
        );
    }
}

/// `cli/key.rs` imports all of its submodules, so a submodule that imported from it would create a dependency cycle.
#[test]
fn key_subcommands_do_not_import_from_parent_module() {
    let (_, order) =
        LAYERS.iter().find(|(parent, _)| *parent == KEY_COMMANDS).expect("the layers of the key commands");
    let has_layer = |name: &str| order.split_whitespace().any(|known| known == name);
    for (path, text) in read_source_files() {
        let Ok(below) = path.strip_prefix(KEY_COMMANDS) else { continue };
        let own = below.iter().next().and_then(|own| own.to_str()).expect("a name").trim_end_matches(".rs");
        assert!(has_layer(own), "{}: add this module to LAYERS", path.display());
        let prefixes = import_prefixes(KEY_COMMANDS, below.iter().count());
        for (number, line) in expand_imports(&text) {
            for name in prefixes.iter().flat_map(|prefix| names_after(&line, prefix)) {
                assert!(has_layer(name), "{}:{}: move {name} out of key.rs", path.display(), number + 1);
            }
        }
    }
}

/// The files and directories that deal with C or raw memory. Only they may have `unsafe` and C structures.
const UNSAFE_ALLOWED: &[&str] = &[
    "cli/module",
    "cli/module.rs",
    "daemon/setup/account.rs",
    "cli/windows/win32.rs",
    "command/main.rs",
    "crypto/aws_lc",
    "crypto/guarded",
    "crypto/guarded.rs",
    "crypto/guarded_windows.rs",
    "files/win32.rs",
    "managed/etcd/sandbox.rs",
    "module",
    "pkcs11",
    "server/activation.rs",
    "server/p11_kit",
    "server/peer.rs",
    "store/vfs",
    "store/vfs.rs",
    "windows/memory.rs",
    "windows/system.rs",
    "windows/table.rs",
];

fn is_unsafe_allowed(path: &Path) -> bool {
    UNSAFE_ALLOWED.iter().any(|allowed| path.starts_with(allowed))
}

#[test]
fn unsafe_is_confined_to_allowed_modules() {
    let mut blocks = 0;
    for (path, text) in read_source_files() {
        let allowed = is_unsafe_allowed(&path);
        for (number, line) in code_lines(&text) {
            if !line.split(|c: char| !c.is_alphanumeric() && c != '_').any(|w| w == "unsafe") {
                continue;
            }
            assert!(allowed, "{}:{}: unsafe outside UNSAFE_ALLOWED", path.display(), number + 1);
            blocks += usize::from(line.contains("unsafe {"));
        }
    }
    assert!(blocks > 10, "only {blocks} unsafe blocks found: the scan is broken");
}

/// The exits of the gate for key material that return plaintext, each with the only files that may call it. An auditor reads
/// these files, so ARCHITECTURE.md lists them too.
const KEY_MATERIAL_EXITS: &[(&str, &[&str])] = &[
    ("material_for_flow(", &["model/flows.rs"]),
    (
        "encode_with_material(",
        &["model/object/closed.rs", "token/objects/sealed.rs", "token/objects/sharing.rs"],
    ),
    ("material::reveal(", &["model/object/rules/mod.rs"]),
    ("read_borrowed(", &["model/object/rules/mod.rs", "model/object/search.rs", "model/object/template.rs"]),
    ("rules::read(", &["session/operation.rs", "token/objects/changes.rs", "token/objects/sharing.rs"]),
    ("value_to_digest_in_tests(", &["model/flows.rs", "session/operation.rs"]),
    ("join_session_copy(", &["token/objects/session_copies.rs"]),
    ("WrappableKey::new(", &["session/wrap.rs"]),
    ("shared_secret(key", &["model/flows.rs", "model/mechanism/ecdh_aes.rs"]),
];

#[test]
fn key_material_leaves_its_gate_only_in_the_listed_files() {
    let is_test_code = |path: &Path| {
        path.iter().any(|part| ["tests", "tests.rs", "fuzzing.rs", "search"].iter().any(|name| part == *name))
    };
    let mut sources = read_source_files();
    sources.retain(|(path, _)| !is_test_code(path) && path != Path::new("model/object/material.rs"));
    for (exit, allowed) in KEY_MATERIAL_EXITS {
        let calls_exit = |text: &str| {
            let program = without_tests(text);
            code_lines(program).any(|(_, line)| line.contains(exit))
        };
        let callers = sources.iter().filter(|(_, text)| calls_exit(text)).map(|(path, _)| path.as_path());
        assert_eq!(callers.collect::<BTreeSet<_>>(), allowed.iter().map(Path::new).collect(), "{exit}");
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
    for (path, text) in read_source_files() {
        if is_unsafe_allowed(&path) {
            continue;
        }
        for (number, line) in code_lines(&text) {
            for name in structs {
                assert!(
                    !line.contains(name),
                    "{}:{}: {name} is used outside the ffi layer",
                    path.display(),
                    number + 1
                );
            }
        }
    }
}

/// No file outside `mechanism/` may contain a list of mechanisms. A few individual constants are allowed where needed
/// (PSS and OAEP parameters identify hashes by CKM_ constants).
#[test]
fn mechanisms_are_listed_once() {
    for (path, text) in read_source_files() {
        let allowed = path.starts_with("model/mechanism")
            || is_test_file(&path)
            || ["model/flows.rs", "pkcs11/params.rs", "windows/padding.rs"]
                .iter()
                .any(|file| path == Path::new(file));
        if allowed {
            continue;
        }
        let program = text.split("#[cfg(test)]").next().unwrap_or_default();
        let mechanism_count: usize = code_lines(program).map(|(_, l)| l.matches("CKM_").count()).sum();
        assert!(
            mechanism_count <= 3,
            "{}: {mechanism_count} mechanisms named outside mechanism/",
            path.display()
        );
    }
}

/// `crypto` is exempt within itself, because its backends and algorithms deliberately have the same shape.
#[test]
fn types_do_not_share_a_name() {
    const CONVENTIONAL: [&str; 1] = ["Result"];
    const ONE_FOR_EACH_PLATFORM: [&str; 3] = ["HeldPath", "LocalState", "SpinReader"];
    let (files, mut homes, mut shared) = (read_source_files(), std::collections::HashMap::new(), Vec::new());
    for (path, text) in &files {
        if ["test", "fuzzing", "attacks/search", "differential"]
            .iter()
            .any(|part| path.to_string_lossy().contains(part))
        {
            continue;
        }
        let home = if path.starts_with("crypto") { Path::new("crypto") } else { path };
        for line in without_tests(text).lines() {
            let mut words = line.split(' ').skip_while(|word| word.starts_with("pub"));
            let (Some("struct" | "enum" | "trait" | "type"), Some(name)) = (words.next(), words.next())
            else {
                continue;
            };
            let name = name.split(['<', '(', ':', ';']).next().expect("a name");
            let first = *homes.entry(name).or_insert(home);
            if first != home && !CONVENTIONAL.contains(&name) && !ONE_FOR_EACH_PLATFORM.contains(&name) {
                shared.push(format!("{name}: {} and {}", first.display(), path.display()));
            }
        }
    }
    assert!(homes.len() > 1000 && shared.is_empty(), "{} types:\n{}", homes.len(), shared.join("\n"));
}

#[test]
fn source_files_are_short_and_have_module_docs() {
    for (path, text) in read_source_files() {
        let lines = without_tests(&text).lines().count();
        assert!(lines <= 600 || is_test_file(&path), "{}: {lines} lines; split it", path.display());
        assert!(text.starts_with("//!"), "{}: no //! opening", path.display());
    }
}

/// Checks that the differential tests (`ci/differential`) cover every function that both crypto backends, AWS-LC and
/// portable, provide. Three functions are exempt: `random::fill` is not deterministic, `ml_kem::set` only returns the
/// key's parameter set, and `rsa::complete` has a single implementation.
#[test]
fn differential_tests_cover_functions_of_both_backends() {
    const NOT_COMPARED: [&str; 3] = ["random::fill", "ml_kem::set", "rsa::complete"];
    let sources = read_source_files();
    let differential_tests = || sources.iter().filter(|(path, _)| path.starts_with("crypto/differential"));
    let functions = |text: &str| -> Vec<String> {
        let names = text.split("pub fn ").skip(1);
        names.map(|rest| rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()).collect()
    };
    let mut shared = 0;
    for (path, aws_lc_source) in &sources {
        let Ok(file) = path.strip_prefix("crypto/aws_lc") else { continue };
        let portable = Path::new("crypto/portable").join(file);
        let Some((_, portable_code)) = sources.iter().find(|(path, _)| *path == portable) else { continue };
        let module = file.with_extension("").to_str().expect("text").replace('/', "::");
        let portable_code = functions(portable_code);
        for name in functions(aws_lc_source).iter().filter(|name| portable_code.contains(name)) {
            shared += 1;
            let (module_named, called) = (format!("aws_lc::{module}::"), format!("{name}("));
            let is_covered =
                differential_tests().any(|(_, text)| text.contains(&module_named) && text.contains(&called));
            let wanted = !NOT_COMPARED.contains(&format!("{module}::{name}").as_str());
            assert!(is_covered || !wanted, "{module}::{name} is not in crypto/differential/randomized");
        }
    }
    assert!(shared > 50, "only {shared} functions found: the scan is broken");
}
