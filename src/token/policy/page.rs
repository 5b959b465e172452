//! Snapshot checks for documentation tables that tests generate from the code. Each table sits between two marker
//! comments that name it.
//!
//! Part of a test (`#[cfg(test)]`).

use std::path::Path;

/// Returns the page with the named section replaced by `text`.
fn replace_section(page: &str, (section, text): &(&str, String)) -> String {
    let (start, end) = (format!("<!-- {section} -->\n"), format!("<!-- end of {section} -->"));
    let (before, rest) = page.split_once(&start).unwrap_or_else(|| panic!("the page has no marker {start}"));
    let (_, after) = rest.split_once(&end).unwrap_or_else(|| panic!("the page has no marker {end}"));
    format!("{before}{start}{text}{end}{after}")
}

/// Checks that the page's named sections contain these texts. `SNAPSHOTS=overwrite` updates them instead.
pub(crate) fn check_sections(name: &str, texts: &[(&str, String)]) {
    check_file(name, |page| texts.iter().fold(page.to_owned(), |page, text| replace_section(&page, text)));
}

/// Checks that a file equals what `expected` returns for its current contents. `SNAPSHOTS=overwrite` updates it
/// instead.
pub(crate) fn check_file(name: &str, expected: impl FnOnce(&str) -> String) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(name);
    let actual = std::fs::read_to_string(&path).unwrap_or_default();
    let expected = expected(&actual);
    if std::env::var("SNAPSHOTS").is_ok_and(|what| what == "overwrite") {
        return std::fs::write(&path, expected).expect(name);
    }
    assert!(
        actual == expected,
        "{name} does not match the code: run with SNAPSHOTS=overwrite to regenerate it"
    );
}
