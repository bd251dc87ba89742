//! Names of files for the objects of a bucket.
//!
//! A file has the name of its key if possible. If not (an empty name, one that is too long, an object
//! `train` next to a folder `train/`), a number is added before the extension: `train!000001.csv`.
//! Numbers follow the order of keys, so these files are in the same order. Names are unique and never
//! point outside the folder.

use std::collections::HashMap;
use std::path::PathBuf;

use crate::channels::bucket::Object;

/// The longest name that is kept. With a number and an extension a name may have 255 bytes.
const NAME_BYTES_MAX: usize = 200;
/// The longest extension, such as `.tokenized.jsonl.gz`.
const EXTENSION_BYTES_MAX: usize = 24;

/// Names for the objects of one listing.
pub(crate) struct LocalNames<'a> {
    /// Sorted by key.
    objects: &'a [Object],
    /// Local folders by the key of the folder, which ends in a slash.
    folders: HashMap<&'a str, PathBuf>,
    numbered: usize,
}

impl<'a> LocalNames<'a> {
    /// `objects` must be sorted by key. `prefix` is their common folder with its slash, or empty.
    pub fn new(objects: &'a [Object], prefix: &'a str) -> Self {
        Self { objects, folders: HashMap::from([(prefix, PathBuf::new())]), numbered: 0 }
    }

    /// Whether an object only stands for a folder. Consoles and other tools create such empty objects,
    /// for example `train/`, or `train` next to `train/1.csv`.
    pub fn is_folder(&self, object: &Object) -> bool {
        let key = &object.key;
        object.bytes == 0 && (key.ends_with('/') || self.has_any(&format!("{key}/")))
    }

    /// The path for an object, relative to the common folder. Must be called only once per object.
    pub fn path(&mut self, object: &'a Object) -> PathBuf {
        if object.bytes == 0 && object.key.ends_with('/') {
            return self.folder(&object.key);
        }
        let (folder, name) = split(&object.key);
        let name = self.name(folder, name, self.is_folder(object));
        self.folder(folder).join(name)
    }

    fn folder(&mut self, key: &'a str) -> PathBuf {
        if let Some(path) = self.folders.get(key) {
            return path.clone();
        }
        let (parent, name) = split(key.strip_suffix('/').unwrap_or(key));
        let name = self.name(parent, name, true);
        let path = self.folder(parent).join(name);
        self.folders.insert(key, path.clone());
        path
    }

    fn name(&mut self, folder: &str, name: &str, is_folder: bool) -> String {
        let key = format!("{folder}{name}");
        if is_usable(name) && (is_folder || !self.has_any(&format!("{key}/"))) {
            return name.to_owned();
        }
        let (stem, extension) = split_extension(name);
        loop {
            self.numbered += 1;
            let name = format!("{stem}!{:06}{extension}", self.numbered);
            let key = format!("{folder}{name}");
            if !self.has_any(&format!("{key}/")) && !self.has(&key) {
                return name;
            }
        }
    }

    fn has(&self, key: &str) -> bool {
        self.objects.binary_search_by(|object| object.key.as_str().cmp(key)).is_ok()
    }

    fn has_any(&self, prefix: &str) -> bool {
        let first = self.objects.partition_point(|object| object.key.as_str() < prefix);
        self.objects.get(first).is_some_and(|object| object.key.starts_with(prefix))
    }
}

/// The folder with its slash, and the name in it.
fn split(key: &str) -> (&str, &str) {
    key.split_at(key.rfind('/').map_or(0, |slash| slash + 1))
}

/// The folder of a key, with its slash.
pub(crate) fn parent(key: &str) -> &str {
    split(key).0
}

/// Whether a file can have this name.
pub(crate) fn is_usable(name: &str) -> bool {
    let is_special = matches!(name, "" | "." | "..") || name.contains(['/', '\0']);
    !is_special && name.len() <= NAME_BYTES_MAX
}

/// The parts of a name before and after the number.
fn split_extension(name: &str) -> (String, &str) {
    let end = name.ceil_char_boundary(name.len().saturating_sub(EXTENSION_BYTES_MAX).max(1));
    let dot = name.get(end..).and_then(|end_of_name| end_of_name.find('.'));
    let (stem, extension) = name.split_at(dot.map_or(name.len(), |dot| end + dot));
    let stem = &stem[..stem.floor_char_boundary(NAME_BYTES_MAX)];
    (stem.replace('\0', ""), extension)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn named(prefix: &str, keys: &[&str]) -> Vec<(String, String)> {
        let object = |key: &&str| Object {
            key: format!("{prefix}{key}"),
            bytes: u64::from(!key.ends_with('/')),
            etag: "e".into(),
        };
        let mut objects: Vec<Object> = keys.iter().map(object).collect();
        objects.sort();
        let mut names = LocalNames::new(&objects, prefix);
        let name = |object| {
            let path = names.path(object).display().to_string();
            (object.key[prefix.len()..].to_owned(), path)
        };
        objects.iter().map(name).collect()
    }

    #[test]
    fn possible_names_are_kept() {
        let keys = [
            "_SUCCESS",
            ".DS_Store",
            "100%",
            "a b",
            "a%20b",
            "a+b",
            "a#b?",
            "A.csv",
            "a.csv",
            "ü/😀.png",
            "back\\slash",
            "c\u{1}\n",
            "deep/er/x.csv",
            "empty/",
            "...",
            "~",
            " ",
        ];
        for prefix in ["", "data/", "/", "a//"] {
            for (key, path) in named(prefix, &keys) {
                assert_eq!(path, key.trim_end_matches('/'), "below `{prefix}`");
            }
        }
    }

    #[test]
    fn other_names_get_a_number_and_are_unique() {
        let long = |end: &str| format!("{}{end}", "ü".repeat(150));
        let (one, two) = (long("1.csv.gz"), long("2.csv.gz"));
        let keys = [
            "/x",
            "//x",
            "a//b",
            "a/b",
            "train",
            "train/1",
            "train!000001",
            "part.csv",
            "part.csv/0.csv",
            one.as_str(),
            two.as_str(),
            "a/../b",
            "./b",
            "nul\0",
            "content/",
        ];
        let names = named("data/", &keys);
        let path = |key: &str| {
            let found = names.iter().find(|(found, _)| found == key);
            found.map(|(_, path)| path.as_str()).expect("named")
        };
        assert_eq!(path("a/b"), "a/b");
        assert_eq!(path("train/1"), "train/1");
        assert_eq!(path("train!000001"), "train!000001");
        assert!(path("part.csv").starts_with("part!") && path("part.csv").ends_with(".csv"));
        assert!(path(&one).ends_with(".csv.gz") && path(&one) < path(&two), "{names:?}");
        let mut paths: Vec<&str> = names.iter().map(|(_, path)| path.as_str()).collect();
        for path in &paths {
            assert!(path.split('/').all(|part| is_usable(part) || part.len() <= 255), "{path}");
            let parts = Path::new(path).components();
            assert!(parts.count() == path.split('/').count() && !path.contains(".."), "{path}");
        }
        paths.sort_unstable();
        paths.dedup();
        assert_eq!(paths.len(), keys.len(), "names are not unique: {names:?}");
        // No file has the name of a folder.
        for path in &paths {
            assert!(!paths.iter().any(|other| other.starts_with(&format!("{path}/"))), "{path}");
        }
    }
}
