//! Finds `libstrongroom.so` for the command that embeds it.
//!
//! Stable Cargo does not tell a crate where a dependency's shared library is, and a build script runs before that library
//! exists. So `module/build.rs` has the linker write a dependency file, which begins with the library's path, and this
//! macro reads that file while the command is compiled.

use proc_macro::{Literal, TokenStream, TokenTree};
use std::path::Path;

/// Expands to the assembler directive that includes the library, as a string literal. `cargo check` links no library, and
/// runs no assembler either, so the directive is then one that fails.
#[proc_macro]
pub fn include_directive(_: TokenStream) -> TokenStream {
    let rule =
        std::env::var_os("LIBRARY_DEPENDENCY_FILE").and_then(|file| std::fs::read_to_string(file).ok());
    let mut candidates = rule.as_deref().and_then(read_target).into_iter().flatten();
    let directive = match candidates.find(|path| Path::new(path).is_file()) {
        Some(path) => {
            // An incremental build assembles the directive again only if its text has changed.
            let linked = std::fs::metadata(&path).and_then(|file| file.modified()).ok();
            let path = path.replace('\\', "\\\\").replace('"', "\\\"");
            format!(".incbin \"{path}\" /* {linked:?} */")
        }
        None => ".error \"the linker has not reported where libstrongroom.so is\"".to_owned(),
    };
    TokenTree::from(Literal::string(&directive)).into()
}

/// Returns the target of a Makefile's first rule, as GNU ld writes it, and without the escapes that LLD adds.
fn read_target(rule: &str) -> Option<[String; 2]> {
    let target = rule.lines().next()?.trim_end_matches([' ', '\\']).strip_suffix(':')?;
    Some([target.to_owned(), target.replace("\\ ", " ").replace("\\#", "#").replace("$$", "$")])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_is_read_with_and_without_escapes() {
        let [plain, unescaped] = read_target("/a\\ b:$$/lib.so: \\\n one.o \\\n two.o\n").unwrap();
        assert_eq!([plain, unescaped], ["/a\\ b:$$/lib.so", "/a b:$/lib.so"]);
        assert_eq!(read_target("no rule"), None);
    }
}
