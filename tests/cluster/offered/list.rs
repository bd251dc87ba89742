//! tests/releases/offered.txt: everything that users can rely on, one item per line. The first word of a
//! line is its kind. The unit tests of the command line use this file, too.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

const LIST: &str = "tests/releases/offered.txt";
const HEADER: &str = "# What the program offers. A test fails if an item disappears. UPDATE_GOLDEN=1 adds new items.\n\
                      # Never remove an item that a release has offered.\n";

fn repository() -> PathBuf {
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    folders.find(|folder| folder.join(LIST).exists()).expect("the list exists").to_owned()
}

fn is_updating() -> bool {
    std::env::var_os("UPDATE_GOLDEN").is_some()
}

/// The items of one kind in the list.
pub fn listed(kind: &str) -> BTreeSet<String> {
    update(kind, &BTreeSet::new())
}

/// Adds items of one kind to the list. Returns all of that kind.
fn update(kind: &str, new: &BTreeSet<String>) -> BTreeSet<String> {
    let path = repository().join(LIST);
    // The tests of the other kinds run at the same time.
    let lock = File::open(&path).expect("the list");
    lock.lock().expect("locked");
    let text = fs::read_to_string(&path).expect("the list");
    let lines = text.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    let mut lines: BTreeSet<String> = lines.map(str::to_owned).collect();
    if !new.is_empty() {
        lines.extend(new.iter().map(|item| format!("{kind} {item}")));
        let items: String = lines.iter().flat_map(|line| [line, "\n"]).collect();
        fs::write(&path, format!("{HEADER}{items}")).expect("written");
    }
    let prefix = format!("{kind} ");
    lines.iter().filter_map(|line| line.strip_prefix(&prefix)).map(str::to_owned).collect()
}

/// Fails unless the program offers exactly the listed items of one kind.
pub fn compare(kind: &str, found: &BTreeSet<String>) {
    let listed = if is_updating() { update(kind, found) } else { listed(kind) };
    let gone: Vec<_> = listed.difference(found).collect();
    assert!(gone.is_empty(), "users rely on these {kind} items; offer them again: {gone:#?}");
    let new: Vec<_> = found.difference(&listed).collect();
    assert!(new.is_empty(), "UPDATE_GOLDEN=1 adds these new {kind} items to {LIST}: {new:#?}");
}

/// Fails unless a generated page is current.
pub fn compare_page(page: &str, text: &str) {
    let path = repository().join(page);
    if is_updating() {
        fs::write(&path, text).expect("written");
    }
    let kept = fs::read_to_string(&path).unwrap_or_default();
    assert!(kept == text, "{page} is out of date: run this test with UPDATE_GOLDEN=1");
}
