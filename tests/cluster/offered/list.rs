//! Reads and updates tests/releases/offered.txt, which lists the public interface, one item per
//! line. The first word of a line is the item's kind. The CLI's unit tests also use this module.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const LIST_PATH: &str = "tests/releases/offered.txt";
const HEADER: &str = "# What the program offers. A test fails if an item disappears. UPDATE_GOLDEN=1 adds new items.\n\
                      # Never remove an item that a release has offered.\n";

fn repository_root() -> PathBuf {
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    folders.find(|folder| folder.join(LIST_PATH).exists()).expect("the list exists").to_owned()
}

fn is_updating_golden() -> bool {
    std::env::var_os("UPDATE_GOLDEN").is_some()
}

/// Returns the listed items of one kind.
pub fn read_items(kind: &str) -> BTreeSet<String> {
    add_items(kind, &BTreeSet::new())
}

/// Adds items of one kind to the list, and returns all items of that kind.
fn add_items(kind: &str, new_items: &BTreeSet<String>) -> BTreeSet<String> {
    let path = repository_root().join(LIST_PATH);
    // Lock the file, because the tests for other kinds run concurrently.
    let lock = store::LockFile::open_existing(&path).expect("the list");
    lock.lock().expect("locked");

    let text = fs::read_to_string(&path).expect("the list");
    let lines = text.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    let mut lines: BTreeSet<String> = lines.map(str::to_owned).collect();

    if !new_items.is_empty() {
        lines.extend(new_items.iter().map(|item| format!("{kind} {item}")));
        let items: String = lines.iter().flat_map(|line| [line, "\n"]).collect();
        fs::write(&path, format!("{HEADER}{items}")).expect("written");
    }

    let prefix = format!("{kind} ");
    lines.iter().filter_map(|line| line.strip_prefix(&prefix)).map(str::to_owned).collect()
}

/// Asserts that `actual_items` are exactly the listed items of this kind.
pub fn assert_items_match(kind: &str, actual_items: &BTreeSet<String>) {
    let listed_items =
        if is_updating_golden() { add_items(kind, actual_items) } else { read_items(kind) };
    let removed_items: Vec<_> = listed_items.difference(actual_items).collect();
    assert!(
        removed_items.is_empty(),
        "users rely on these {kind} items; offer them again: {removed_items:#?}"
    );
    let new_items: Vec<_> = actual_items.difference(&listed_items).collect();
    assert!(
        new_items.is_empty(),
        "UPDATE_GOLDEN=1 adds these new {kind} items to {LIST_PATH}: {new_items:#?}"
    );
}

/// Asserts that a generated page is up to date, or rewrites it if `UPDATE_GOLDEN` is set.
pub fn assert_page_is_current(page: &str, text: &str) {
    let path = repository_root().join(page);
    if is_updating_golden() {
        fs::write(&path, text).expect("written");
    }
    let committed_text = fs::read_to_string(&path).unwrap_or_default();
    assert!(committed_text == text, "{page} is out of date: run this test with UPDATE_GOLDEN=1");
}
