//! Compares a generated page of the manual with the committed one. The CLI's unit tests also use
//! this module.

use std::fs;
use std::path::Path;

/// Asserts that a generated page is up to date, or rewrites it if `UPDATE_GOLDEN` is set.
pub fn assert_page_is_current(page: &str, text: &str) {
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let root = folders.find(|folder| folder.join("docs/reference").is_dir()).expect("the manual");
    let path = root.join(page);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(&path, text).expect("written");
    }

    let committed_text = fs::read_to_string(&path).unwrap_or_default();
    assert!(committed_text == text, "{page} is out of date: run this test with UPDATE_GOLDEN=1");
}
