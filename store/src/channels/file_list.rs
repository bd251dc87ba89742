//! Compact lists of a bucket's objects and of a channel's files. A channel may have millions, and
//! every rank holds its listing, so an entry takes only about 45 bytes.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::bucket::BucketObject;
use super::string_list::StringList;

/// One file of a channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChannelFile {
    /// The path within the channel.
    pub path: PathBuf,
    /// The object that holds the content.
    pub object: BucketObject,
}

/// A list of objects.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ObjectList {
    keys: StringList,
    etags: StringList,
    sizes: Vec<u64>,
}

impl ObjectList {
    pub(super) fn push(&mut self, object: &BucketObject) {
        self.keys.push(&object.key);
        self.etags.push(&object.etag);
        self.sizes.push(object.bytes);
    }

    pub(super) fn len(&self) -> usize {
        self.sizes.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sizes.is_empty()
    }

    pub(super) fn key(&self, position: usize) -> String {
        self.keys.get(position)
    }

    pub(super) fn size(&self, position: usize) -> u64 {
        self.sizes[position]
    }

    pub(super) fn get(&self, position: usize) -> BucketObject {
        BucketObject {
            key: self.key(position),
            bytes: self.size(position),
            etag: self.etags.get(position),
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = BucketObject> {
        (0..self.len()).map(|position| self.get(position))
    }

    /// Sorts the objects by key.
    pub(super) fn into_sorted(self) -> Self {
        if (0..self.len()).is_sorted_by_key(|position| self.key(position)) {
            return self;
        }

        let mut positions = Vec::from_iter(0..self.len());
        positions.sort_by_key(|position| self.key(*position));
        positions.into_iter().map(|position| self.get(position)).collect()
    }

    /// Returns the first key that is not less than `key`. The list must be sorted.
    pub(super) fn first_key_from(&self, key: &str) -> Option<String> {
        let mut candidates = 0..self.len();
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            if self.key(middle).as_str() < key {
                candidates.start = middle + 1;
            } else {
                candidates.end = middle;
            }
        }
        (candidates.start < self.len()).then(|| self.key(candidates.start))
    }
}

impl FromIterator<BucketObject> for ObjectList {
    fn from_iter<I: IntoIterator<Item = BucketObject>>(objects: I) -> Self {
        let mut list = Self::default();
        objects.into_iter().for_each(|object| list.push(&object));
        list
    }
}

/// Records which objects of an [`ObjectList`] are files of a channel, and under which paths.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct FilePaths {
    /// For each file, the position of its object.
    object_positions: Vec<u32>,
    /// For each object, where in its key the path starts.
    path_offsets: Vec<u16>,
    /// The paths that are not the end of their key, by the position of the object.
    renamed: BTreeMap<u32, PathBuf>,
}

impl FilePaths {
    /// Adds a file. `position` must increase from call to call.
    pub(super) fn add(&mut self, position: usize, key: &str, path: PathBuf) {
        let key_prefix = key.as_bytes().strip_suffix(path.as_os_str().as_bytes());
        match key_prefix.and_then(|prefix| u16::try_from(prefix.len()).ok()) {
            Some(offset) => self.path_offsets.resize(position + 1, offset),
            None => drop(self.renamed.insert(position as u32, path)),
        }
        self.object_positions.push(position as u32);
    }

    fn path(&self, position: u32, key: &str) -> PathBuf {
        match self.renamed.get(&position) {
            Some(path) => path.clone(),
            None => PathBuf::from(&key[usize::from(self.path_offsets[position as usize])..]),
        }
    }
}

/// The files of a channel, sorted by path.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FileList {
    objects: ObjectList,
    paths: FilePaths,
}

impl FileList {
    pub(super) fn new(objects: ObjectList, mut paths: FilePaths) -> Self {
        // Key order is nearly path order, so a stable sort needs about one comparison per file.
        let mut positions = std::mem::take(&mut paths.object_positions);
        positions.sort_by_key(|position| paths.path(*position, &objects.key(*position as usize)));
        paths.object_positions = positions;
        Self { objects, paths }
    }

    pub(super) fn len(&self) -> usize {
        self.paths.object_positions.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.paths.object_positions.is_empty()
    }

    pub(super) fn size(&self, file: usize) -> u64 {
        self.objects.size(self.paths.object_positions[file] as usize)
    }

    pub(super) fn path(&self, file: usize) -> PathBuf {
        let position = self.paths.object_positions[file];
        self.paths.path(position, &self.objects.key(position as usize))
    }

    pub(super) fn get(&self, file: usize) -> ChannelFile {
        self.file_of_object(self.paths.object_positions[file])
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = ChannelFile> {
        (0..self.len()).map(|file| self.get(file))
    }

    /// Returns the files that could not be named after their keys.
    pub(super) fn renamed(&self) -> impl ExactSizeIterator<Item = ChannelFile> {
        self.paths.renamed.keys().map(|position| self.file_of_object(*position))
    }

    fn file_of_object(&self, position: u32) -> ChannelFile {
        let object = self.objects.get(position as usize);
        ChannelFile { path: self.paths.path(position, &object.key), object }
    }
}

impl FromIterator<ChannelFile> for FileList {
    fn from_iter<I: IntoIterator<Item = ChannelFile>>(files: I) -> Self {
        let mut objects = ObjectList::default();
        let mut paths = FilePaths::default();
        for ChannelFile { path, object } in files {
            paths.add(objects.len(), &object.key, path);
            objects.push(&object);
        }
        Self::new(objects, paths)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(key: &str) -> BucketObject {
        BucketObject { key: key.into(), bytes: key.len() as u64, etag: format!("of {key}") }
    }

    #[test]
    fn objects_from_a_server_that_does_not_sort_can_be_searched() {
        let objects = ObjectList::from_iter(["d", "b", "c/x"].map(object)).into_sorted();

        assert_eq!(Vec::from_iter(objects.iter()), ["b", "c/x", "d"].map(object));
        for (key, expected) in
            [("a", Some("b")), ("c/", Some("c/x")), ("d", Some("d")), ("e", None)]
        {
            assert_eq!(objects.first_key_from(key).as_deref(), expected);
        }
    }

    #[test]
    fn files_are_sorted_by_path_and_keep_their_objects() {
        let entries =
            [("in/a", "a!000001"), ("in/a.csv", "a.csv"), ("in/a/ü", "a/ü"), ("in2", "in2")];
        let to_file =
            |(key, path): (&str, &str)| ChannelFile { path: path.into(), object: object(key) };
        let files = FileList::from_iter(entries.map(to_file));

        assert_eq!(Vec::from_iter(files.iter()), [2, 0, 1, 3].map(|it| to_file(entries[it])));
        assert_eq!(Vec::from_iter(files.renamed()), [to_file(entries[0])]);
    }
}
