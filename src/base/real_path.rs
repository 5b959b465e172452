//! Resolves symlinks like `std::fs::canonicalize`, but without libc's `realpath`. That function allocates its result
//! with the application's allocator. If this library was loaded with `RTLD_DEEPBIND`, it would free the result with a
//! different allocator.

use crate::directory::is_pinned;
use std::collections::VecDeque;
use std::fs;
use std::io::{ErrorKind, Result};
use std::path::{Component, Path, PathBuf};

/// The maximum number of symlinks followed in one path. Linux has the same limit.
const MAX_SYMLINKS: usize = 40;

/// A path below a held directory stays as it is: see [`is_pinned`].
pub fn real_path(path: &Path) -> Result<PathBuf> {
    if is_pinned(path) {
        return fs::metadata(path).map(|_| path.to_owned());
    }
    if path.as_os_str().is_empty() {
        return Err(ErrorKind::NotFound.into());
    }
    let mut resolved = match path.is_absolute() {
        true => PathBuf::from("/"),
        false => std::env::current_dir()?,
    };
    let mut rest: VecDeque<PathBuf> = path_components(path).collect();
    let mut links = 0;
    while let Some(component) = rest.pop_front() {
        if component.as_os_str() == ".." {
            resolved.pop();
            continue;
        }
        let next = resolved.join(&component);
        if !fs::symlink_metadata(&next)?.is_symlink() {
            resolved = next;
            continue;
        }
        links += 1;
        if links > MAX_SYMLINKS {
            return Err(rustix::io::Errno::LOOP.into());
        }
        let target = fs::read_link(&next)?;
        if target.is_absolute() {
            resolved = PathBuf::from("/");
        }
        path_components(&target).rev().for_each(|component| rest.push_front(component));
    }
    Ok(resolved)
}

fn path_components(path: &Path) -> impl DoubleEndedIterator<Item = PathBuf> + '_ {
    path.components().filter_map(|component| match component {
        Component::Normal(_) | Component::ParentDir => Some(PathBuf::from(component.as_os_str())),
        _ => None,
    })
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn matches_canonicalize() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        fs::create_dir_all(at("a/b")).unwrap();
        fs::write(at("a/b/file"), "").unwrap();
        symlink("a/b", at("inside")).unwrap();
        symlink(at("inside"), at("whole")).unwrap();
        symlink("../a/./b/file", at("a/up")).unwrap();
        symlink("nowhere", at("broken")).unwrap();
        symlink("round", at("round")).unwrap();
        let names = [
            "",
            "a",
            "a/b/file",
            "inside",
            "inside/file",
            "whole/../b/file",
            "a/up",
            "whole/",
            "broken",
            "round",
            "none",
            "a/b/file/more",
            "a/../a//b/.",
            "../..",
        ];
        for name in names {
            let (actual, expected) = (real_path(&at(name)), fs::canonicalize(at(name)));
            let code = |e: std::io::Error| e.raw_os_error();
            assert_eq!(actual.map_err(code), expected.map_err(code), "{name}");
        }
        for name in [".", "src/../Cargo.toml", ""] {
            assert_eq!(real_path(Path::new(name)).ok(), fs::canonicalize(name).ok(), "{name}");
        }
    }
}
