//! Checks the configurations through which programs load the module: p11-kit, OpenSSL, OpenSSH, Java and NSS.

use super::Finding;
use std::path::{Path, PathBuf};

const MODULE_NAME_SUBSTRING: &str = "strongroom";

pub(crate) fn check_client_programs() -> Vec<Finding> {
    vec![check_p11_kit(), check_openssl(), check_openssh(), check_java(), check_nss()]
}

fn path_in_home(rest: &str) -> Option<PathBuf> {
    std::env::var_os("HOME").map(|home| Path::new(&home).join(rest))
}

/// Reads the files of a directory, and returns each path with its text.
fn read_directory(directory: &Path) -> Vec<(PathBuf, String)> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.path(), std::fs::read_to_string(entry.path()).ok()?))).collect()
}

/// Returns the paths of Strongroom's PKCS#11 module that appear in the text of a program's configuration file.
fn extract_module_paths(text: &str) -> Vec<PathBuf> {
    let separators = |c: char| c.is_whitespace() || "=\"',;".contains(c);
    let code = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let words = code.flat_map(|line| line.split(separators).collect::<Vec<_>>());
    words
        .filter(|word| word.contains(MODULE_NAME_SUBSTRING) && word.ends_with(".so"))
        .map(PathBuf::from)
        .collect()
}

/// Checks that one of these configuration files refers to Strongroom's PKCS#11 module, and that the module exists at
/// that path. If no file refers to it, the finding shows `setup_hint`.
fn check_module_reference(check: &str, files: Vec<(PathBuf, String)>, setup_hint: &str) -> Finding {
    let mut named = files.into_iter().map(|(path, text)| (path, extract_module_paths(&text)));
    let Some((path, modules)) = named.find(|(_, modules)| !modules.is_empty()) else {
        return Finding::none(check, format!("not set up ({setup_hint})"));
    };
    // Programs resolve relative names in their own search paths, so only absolute paths are checked.
    match modules.iter().find(|module| module.is_absolute() && !module.is_file()) {
        Some(missing) => Finding::error(
            check,
            format!("{} refers to {}, which does not exist", path.display(), missing.display()),
            "Correct the path.",
        ),
        None => Finding::ok(check, path.display().to_string()),
    }
}

fn read_text_with_path(path: PathBuf) -> Option<(PathBuf, String)> {
    let text = std::fs::read_to_string(&path).ok()?;
    Some((path, text))
}

fn check_p11_kit() -> Finding {
    let directories = [
        path_in_home(".config/pkcs11/modules"),
        Some("/etc/pkcs11/modules".into()),
        Some("/usr/share/p11-kit/modules".into()),
    ];
    let files = directories.into_iter().flatten().flat_map(|directory| read_directory(&directory)).collect();
    check_module_reference(
        "p11-kit",
        files,
        "add a file strongroom.module to ~/.config/pkcs11/modules; see docs/reference/packages.md",
    )
}

fn check_openssl() -> Finding {
    let named = std::env::var_os("OPENSSL_CONF").map(PathBuf::from);
    let files = [named, Some("/etc/ssl/openssl.cnf".into())]
        .into_iter()
        .flatten()
        .filter_map(read_text_with_path)
        .collect();
    check_module_reference(
        "OpenSSL",
        files,
        "set OPENSSL_CONF to a configuration that loads the module; see examples/openssl",
    )
}

fn check_openssh() -> Finding {
    let files = [path_in_home(".ssh/config"), Some("/etc/ssh/ssh_config".into())];
    check_module_reference(
        "OpenSSH",
        files.into_iter().flatten().filter_map(read_text_with_path).collect(),
        "PKCS11Provider; examples/openssh",
    )
}

fn check_java() -> Finding {
    let named = std::env::var_os("JAVA_HOME").map(|directory| Path::new(&directory).join("conf/security"));
    let mut directories: Vec<PathBuf> = named.into_iter().collect();
    let installed = std::fs::read_dir("/usr/lib/jvm").into_iter().flatten().flatten();
    directories.extend(installed.map(|entry| entry.path().join("conf/security")));
    // `java.security` refers to a SunPKCS11 configuration file, which in turn contains the module's path.
    let mut files = Vec::new();
    for directory in directories {
        let Some((_, text)) = read_text_with_path(directory.join("java.security")) else { continue };
        let providers = text.lines().filter(|line| line.trim_start().starts_with("security.provider."));
        let configurations =
            providers.filter_map(|line| line.split_once("SunPKCS11")).map(|(_, path)| path.trim());
        files.extend(
            configurations
                .filter(|path| !path.is_empty())
                .filter_map(|path| read_text_with_path(path.into())),
        );
    }
    check_module_reference(
        "Java",
        files,
        "set security.provider.N = SunPKCS11 FILE in java.security, or use -addprovider; see examples/java",
    )
}

fn check_nss() -> Finding {
    let mut directories: Vec<PathBuf> = path_in_home(".pki/nssdb").into_iter().collect();
    let profiles = path_in_home(".mozilla/firefox").and_then(|directory| std::fs::read_dir(directory).ok());
    directories.extend(profiles.into_iter().flatten().flatten().map(|entry| entry.path()));
    let files = directories
        .into_iter()
        .filter_map(|directory| read_text_with_path(directory.join("pkcs11.txt")))
        .collect();
    check_module_reference(
        "Firefox, NSS",
        files,
        "use modutil -add, or Security Devices in Firefox; see examples/nss",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modules_are_found_in_every_kind_of_configuration() {
        let path = "/opt/lib/libstrongroom.so";
        for text in [
            format!("module: {path}\n"),
            format!("MODULE_PATH = {path}\n"),
            format!("library=\"{path}\"\nname=Strongroom"),
            format!("    PKCS11Provider {path}"),
        ] {
            assert_eq!(extract_module_paths(&text), [PathBuf::from(path)], "{text}");
        }
        assert!(extract_module_paths(&format!("# module: {path}")).is_empty());
        assert!(extract_module_paths("module: /usr/lib/softhsm/libsofthsm2.so").is_empty());
    }
}
