//! Tables in the documentation that tests write from the code. Each is between two lines that name it.
//!
//! Part of a test (`#[cfg(test)]`).

use std::path::Path;

/// The page, with a text put in its place.
fn with(page: &str, (place, text): &(&str, String)) -> String {
    let (start, end) = (format!("<!-- {place} -->\n"), format!("<!-- end of {place} -->"));
    let (before, rest) = page.split_once(&start).unwrap_or_else(|| panic!("there is no {start}"));
    let (_, after) = rest.split_once(&end).unwrap_or_else(|| panic!("there is no {end}"));
    format!("{before}{start}{text}{end}{after}")
}

/// Checks that a page has these texts in their places. `SNAPSHOTS=overwrite` writes them there.
pub fn check(name: &str, texts: &[(&str, String)]) {
    check_file(name, |page| texts.iter().fold(page.to_owned(), |page, text| with(&page, text)));
}

/// Checks that a file is what `wanted` makes of it. `SNAPSHOTS=overwrite` writes that.
pub fn check_file(name: &str, wanted: impl FnOnce(&str) -> String) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(name);
    let there = std::fs::read_to_string(&path).unwrap_or_default();
    let wanted = wanted(&there);
    if std::env::var("SNAPSHOTS").is_ok_and(|what| what == "overwrite") {
        return std::fs::write(&path, wanted).expect(name);
    }
    assert!(there == wanted, "{name} is not what the code says: SNAPSHOTS=overwrite writes it anew");
}
