//! Maps object keys to local file names.
//!
//! A file is named after its key where possible. Otherwise (an empty name, or an object `train`
//! next to a folder `train/`), a number is inserted before the extension: `train!000001.csv`.
//! Numbers are assigned in key order, so these files keep their order. Names are unique and never
//! point outside the folder. An overlong name is numbered too, but a job's channel refuses it.

use std::path::PathBuf;

use super::file_list::ObjectList;

/// The longest name that file systems allow.
pub(super) const MAX_NAME_BYTES: usize = 255;
/// The longest stem of a numbered name, which leaves room for the number and the extension.
const MAX_STEM_BYTES: usize = 200;
/// The longest extension, such as `.tokenized.jsonl.gz`.
const MAX_EXTENSION_BYTES: usize = 24;

/// Assigns local paths to the objects of one listing.
pub(super) struct LocalNameMapper<'a> {
    /// Sorted by key.
    objects: &'a ObjectList,
    /// The key (with a trailing slash) and local path of each folder above the latest object.
    folders: Vec<(String, PathBuf)>,
    last_suffix: usize,
}

impl<'a> LocalNameMapper<'a> {
    /// Creates a mapper. `objects` must be sorted by key. `prefix` is their common folder with a
    /// trailing slash, or empty.
    pub fn new(objects: &'a ObjectList, prefix: &'a str) -> Self {
        Self { objects, folders: vec![(prefix.to_owned(), PathBuf::new())], last_suffix: 0 }
    }

    /// Returns whether an object is only a folder marker. S3 consoles and other tools create such
    /// empty objects, for example `train/`, or `train` next to `train/1.csv`.
    pub fn is_folder(&self, position: usize, key: &str) -> bool {
        self.objects.size(position) == 0 && (key.ends_with('/') || self.has_children(position, key))
    }

    /// Returns an object's path relative to the common folder. Must be called in key order, and only
    /// once per object.
    pub fn assign_path(&mut self, position: usize, key: &str) -> PathBuf {
        self.folders.retain(|(folder, _)| key.starts_with(folder.as_str()));
        let is_empty = self.objects.size(position) == 0;
        if is_empty && key.ends_with('/') {
            return self.folder_path(key);
        }

        let (folder, name) = split_key(key);
        let is_taken = !is_empty && self.has_children(position, key);
        let name = self.unique_name(folder, name, is_taken);
        self.folder_path(folder).join(name)
    }

    /// Returns whether an object's key is also the name of a folder.
    fn has_children(&self, position: usize, key: &str) -> bool {
        // Looking at the next key nearly always saves the search.
        position + 1 < self.objects.len()
            && self.objects.key(position + 1).starts_with(key)
            && self.contains_prefix(&format!("{key}/"))
    }

    fn folder_path(&mut self, key: &str) -> PathBuf {
        if let Some((_, path)) = self.folders.iter().find(|(folder, _)| folder == key) {
            return path.clone();
        }

        let (parent, name) = split_key(key.strip_suffix('/').unwrap_or(key));
        let name = self.unique_name(parent, name, false);
        let path = self.folder_path(parent).join(name);
        self.folders.push((key.to_owned(), path.clone()));
        path
    }

    fn unique_name(&mut self, folder: &str, original_name: &str, is_taken: bool) -> String {
        if is_valid_file_name(original_name) && !is_taken {
            return original_name.to_owned();
        }

        let (stem, extension) = split_extension(original_name);
        loop {
            self.last_suffix += 1;
            let name = format!("{stem}!{:06}{extension}", self.last_suffix);
            let key = format!("{folder}{name}");
            if !self.contains_prefix(&format!("{key}/")) && !self.contains_key(&key) {
                return name;
            }
        }
    }

    fn contains_key(&self, key: &str) -> bool {
        self.objects.first_key_from(key).is_some_and(|found| found == key)
    }

    fn contains_prefix(&self, prefix: &str) -> bool {
        self.objects.first_key_from(prefix).is_some_and(|found| found.starts_with(prefix))
    }
}

/// Splits a key into its folder (with a trailing slash) and its file name.
fn split_key(key: &str) -> (&str, &str) {
    key.split_at(key.rfind('/').map_or(0, |slash| slash + 1))
}

/// Returns a key's folder, with a trailing slash.
pub(crate) fn parent_key(key: &str) -> &str {
    split_key(key).0
}

/// Returns whether `name` can be used as a file name.
pub(crate) fn is_valid_file_name(name: &str) -> bool {
    let is_special = matches!(name, "" | "." | "..") || name.contains(['/', '\0']);
    !is_special && name.len() <= MAX_NAME_BYTES
}

/// Splits a name into the parts that go before and after the inserted number.
fn split_extension(name: &str) -> (String, &str) {
    let search_start =
        name.ceil_char_boundary(name.len().saturating_sub(MAX_EXTENSION_BYTES).max(1));
    let dot = name.get(search_start..).and_then(|end_of_name| end_of_name.find('.'));
    let (stem, extension) = name.split_at(dot.map_or(name.len(), |dot| search_start + dot));
    let stem = &stem[..stem.floor_char_boundary(MAX_STEM_BYTES)];
    (stem.replace('\0', ""), extension)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::channels::bucket::BucketObject;

    fn assign_names(prefix: &str, keys: &[&str]) -> Vec<(String, String)> {
        let object = |key: &&str| BucketObject {
            key: format!("{prefix}{key}"),
            bytes: u64::from(!key.ends_with('/')),
            etag: "e".into(),
        };
        let objects = ObjectList::from_iter(keys.iter().map(object)).into_sorted();

        let mut mapper = LocalNameMapper::new(&objects, prefix);
        let to_pair = |(position, object): (usize, BucketObject)| {
            let path = mapper.assign_path(position, &object.key).display().to_string();
            (object.key[prefix.len()..].to_owned(), path)
        };
        objects.iter().enumerate().map(to_pair).collect()
    }

    #[test]
    fn valid_file_names_are_unchanged() {
        let longest_name = "n".repeat(MAX_NAME_BYTES);
        let keys = [
            longest_name.as_str(),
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
            for (key, path) in assign_names(prefix, &keys) {
                assert_eq!(path, key.trim_end_matches('/'), "below `{prefix}`");
            }
        }
    }

    #[test]
    fn invalid_or_conflicting_names_get_a_unique_suffix() {
        let long_name = |suffix: &str| format!("{}{suffix}", "ü".repeat(150));
        let first_long_name = long_name("1.csv.gz");
        let second_long_name = long_name("2.csv.gz");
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
            first_long_name.as_str(),
            second_long_name.as_str(),
            "a/../b",
            "./b",
            "nul\0",
            "content/",
        ];

        let names = assign_names("data/", &keys);
        let path = |key: &str| {
            let entry = names.iter().find(|(entry_key, _)| entry_key == key);
            entry.map(|(_, path)| path.as_str()).expect("named")
        };

        assert_eq!(path("a/b"), "a/b");
        assert_eq!(path("train/1"), "train/1");
        assert_eq!(path("train!000001"), "train!000001");
        assert!(path("part.csv").starts_with("part!") && path("part.csv").ends_with(".csv"));
        assert!(
            path(&first_long_name).ends_with(".csv.gz")
                && path(&first_long_name) < path(&second_long_name),
            "{names:?}"
        );

        let mut paths: Vec<&str> = names.iter().map(|(_, path)| path.as_str()).collect();
        for path in &paths {
            assert!(
                path.split('/').all(|part| is_valid_file_name(part) || part.len() <= 255),
                "{path}"
            );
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
