//! Folders of users in the store: the source of a command, and what its processes save.
//!
//! A [`Tree`] lists the files of a folder. The content of each file is an object whose key ends in the BLAKE3 hash of
//! the content, and which never changes. So a reader gets the folder as it was when the tree was made, and content
//! that is in the store already is not sent again.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use object_store::PutPayload;
use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::keys;
use crate::store::{Store, retry, with_retries};
use crate::upload::{PART_BYTES, part_bytes, read_part, upload};

/// Files sent or fetched at once.
const FILES_AT_ONCE: usize = 16;
/// Largest tree: some hundred thousand files.
const TREE_BYTES_MAX: u64 = 256 << 20;

/// The files, links and folders below a folder, by their relative paths.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Tree {
    /// The parts of a path are separated by `/`.
    pub entries: BTreeMap<String, Entry>,
}

/// One of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "lowercase")]
pub enum Entry {
    /// A file.
    File(StoredFile),
    /// A symbolic link.
    Link {
        /// Where it points.
        target: String,
    },
    /// A folder.
    Folder,
}

/// A file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredFile {
    /// The key of its content in the store; empty: it is not there yet.
    pub key: String,
    /// Its size.
    pub bytes: u64,
    /// When it was modified, in nanoseconds since the Unix epoch.
    pub modified_ns: u64,
    /// Who may read, write and execute it, as in `chmod`.
    pub mode: u32,
}

/// Where the files of a tree are on this host. Usually that is one folder.
pub trait Locate: Sync {
    /// The file with this path in the tree.
    fn locate(&self, name: &str) -> PathBuf;
}

impl Locate for Path {
    fn locate(&self, name: &str) -> PathBuf {
        self.join(name)
    }
}

impl Locate for PathBuf {
    fn locate(&self, name: &str) -> PathBuf {
        self.join(name)
    }
}

impl Entry {
    /// Whether it is the same, even if its content is stored in another place.
    pub fn is_like(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::File(one), Self::File(other)) => {
                one.is_same(other) && (one.hash(), one.mode) == (other.hash(), other.mode)
            }
            _ => self == other,
        }
    }
}

impl StoredFile {
    /// The hash of its content.
    pub fn hash(&self) -> &str {
        self.key.rsplit('/').next().unwrap_or_default()
    }

    /// Whether the file has not been written since.
    pub fn is_same(&self, other: &Self) -> bool {
        (self.bytes, self.modified_ns) == (other.bytes, other.modified_ns)
    }

    /// When it was modified.
    pub fn modified(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_nanos(self.modified_ns)
    }

    /// A file that is not in the store yet.
    pub fn of(metadata: &Metadata) -> Self {
        let modified = metadata.modified().ok();
        let modified = modified.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
        Self {
            key: String::new(),
            bytes: metadata.len(),
            modified_ns: modified.map_or(0, |since| since.as_nanos() as u64),
            mode: metadata.permissions().mode() & 0o777,
        }
    }
}

impl Tree {
    /// Everything below a folder. Sockets, pipes, devices and names that are not UTF-8 are left out. An absent folder is
    /// empty.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn of_folder(root: &Path) -> Result<Self, StoreError> {
        let mut tree = Self::default();
        let mut folders = vec![root.to_owned()];
        while let Some(folder) = folders.pop() {
            let failed = |error| StoreError::host(&folder, &error);
            let entries = match fs::read_dir(&folder) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                entries => entries.map_err(failed)?,
            };
            for entry in entries {
                let path = entry.map_err(failed)?.path();
                if path.to_str().is_none() {
                    tracing::warn!(path = %path.display(), "left out a file: its name is not UTF-8");
                    continue;
                }
                if tree.add(root, &path)? {
                    folders.push(path);
                }
            }
        }
        Ok(tree)
    }

    /// Adds what is at `path` below `root`. Returns whether it is a folder; its content is not added.
    ///
    /// # Errors
    /// If it cannot be read, or its name is not UTF-8.
    pub fn add(&mut self, root: &Path, path: &Path) -> Result<bool, StoreError> {
        let failed = |error| StoreError::host(path, &error);
        let unreadable = || StoreError::Host {
            path: path.display().to_string(),
            problem: "its name is not UTF-8: rename it, or leave it out".into(),
        };
        let relative = path.strip_prefix(root).unwrap_or(path);
        let name = relative.to_str().ok_or_else(unreadable)?.to_owned();
        let metadata = match fs::symlink_metadata(path) {
            // It was deleted since the folder was listed.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            metadata => metadata.map_err(failed)?,
        };
        let entry = if metadata.is_file() {
            Entry::File(StoredFile::of(&metadata))
        } else if metadata.is_symlink() {
            let target = fs::read_link(path).map_err(failed)?;
            // The folder may be elsewhere on another host.
            let target = match target.strip_prefix(root) {
                Ok(inside) => {
                    relative.iter().skip(1).map(|_| "..").collect::<PathBuf>().join(inside)
                }
                Err(_) => target,
            };
            Entry::Link { target: target.to_str().ok_or_else(unreadable)?.to_owned() }
        } else if metadata.is_dir() {
            Entry::Folder
        } else {
            tracing::warn!(path = %path.display(), "left out a socket, a named pipe or a device");
            return Ok(false);
        };
        let is_folder = entry == Entry::Folder;
        self.entries.insert(name, entry);
        Ok(is_folder)
    }

    /// What is in one of its folders.
    pub fn folder(&self, name: &str) -> Self {
        let inside = |path: &String| Some(path.strip_prefix(name)?.strip_prefix('/')?.to_owned());
        let entries = self.entries.iter();
        Self {
            entries: entries
                .filter_map(|(path, entry)| Some((inside(path)?, entry.clone())))
                .collect(),
        }
    }

    /// What is not in an earlier tree of the same folder, or has changed since.
    pub fn since(&self, earlier: &Self) -> Self {
        let is_new = |(path, entry): &(&String, &Entry)| {
            !earlier.entries.get(*path).is_some_and(|former| former.is_like(entry))
        };
        let new = self.entries.iter().filter(is_new);
        Self { entries: new.map(|(path, entry)| (path.clone(), entry.clone())).collect() }
    }

    /// Its files.
    pub fn files(&self) -> impl Iterator<Item = (&String, &StoredFile)> {
        self.entries.iter().filter_map(|(path, entry)| match entry {
            Entry::File(file) => Some((path, file)),
            Entry::Link { .. } | Entry::Folder => None,
        })
    }

    /// The size of all files.
    pub fn bytes(&self) -> u64 {
        self.files().map(|(_, file)| file.bytes).sum()
    }

    /// Computes the keys of files that have none yet, from their content. They lie below `prefix`.
    ///
    /// # Errors
    /// If a file cannot be read. One that was deleted meanwhile is removed from the tree.
    pub async fn identify(
        &mut self,
        root: &(impl Locate + ?Sized),
        prefix: &str,
    ) -> Result<(), StoreError> {
        let unknown = self.files().filter(|(_, file)| file.key.is_empty());
        let unknown: Vec<(String, u64)> =
            unknown.map(|(path, file)| (path.clone(), file.bytes)).collect();
        let hash = |(name, bytes): (String, u64)| {
            let path = root.locate(&name);
            let hashed = tokio::task::spawn_blocking(move || {
                let mut hasher = blake3::Hasher::new();
                // What is appended meanwhile belongs to the next tree.
                hasher.update_reader(File::open(path)?.take(bytes))?;
                Ok(hasher.finalize().to_hex().to_string())
            });
            hashed
                .map(|hash| (name, hash.unwrap_or_else(|error| Err(std::io::Error::other(error)))))
        };
        let hashes = stream::iter(unknown).map(hash).buffer_unordered(FILES_AT_ONCE);
        let hashes: Vec<_> = hashes.collect().await;
        for (name, hash) in hashes {
            match (hash, self.entries.get_mut(&name)) {
                (Ok(hash), Some(Entry::File(file))) => file.key = format!("{prefix}/{hash}"),
                (Err(error), _) if error.kind() == ErrorKind::NotFound => {
                    self.entries.remove(&name);
                }
                (Err(error), _) => return Err(StoreError::host(&root.locate(&name), &error)),
                (Ok(_), _) => {}
            }
        }
        Ok(())
    }

    /// Sends the content of all files, except keys that the store has already. Returns the files that were written
    /// since they were listed: their content in the store may be another one, or none. `sent` is told the size of each file.
    ///
    /// # Errors
    /// Those of the store, and of files that cannot be read.
    pub async fn upload(
        &self,
        store: &Store,
        root: &(impl Locate + ?Sized),
        is_there: impl Fn(&str) -> bool,
        sent: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Vec<String>, StoreError> {
        let new = self.files().filter(|(_, file)| !is_there(&file.key));
        let upload = |(name, file): (&String, &StoredFile)| {
            let (name, path, file) = (name.clone(), root.locate(name), file.clone());
            async move {
                let is_same = send(store, &path, &file).await?
                    && fs::metadata(&path).is_ok_and(|now| StoredFile::of(&now).is_same(&file));
                Ok::<_, StoreError>((name, file.bytes, is_same))
            }
            .boxed()
        };
        let uploads: Vec<_> = new.map(upload).collect();
        let mut uploads = stream::iter(uploads).buffer_unordered(FILES_AT_ONCE);
        let mut changed = Vec::new();
        while let Some((name, bytes, is_same)) = uploads.try_next().await? {
            sent(bytes);
            changed.extend((!is_same).then_some(name));
        }
        Ok(changed)
    }

    /// The hash of the tree.
    pub fn digest(&self) -> String {
        // Cannot fail: all keys are texts.
        let json = serde_json::to_vec(self).unwrap_or_default();
        blake3::hash(&json).to_hex().to_string()
    }

    /// A hash of the names and the content of its files, without their times and places in the store.
    pub fn content_digest(&self) -> String {
        let mut hash = blake3::Hasher::new();
        for (path, file) in self.files() {
            hash.update(format!("{path}\0{}\0", file.hash()).as_bytes());
        }
        hash.finalize().to_hex()[..32].to_owned()
    }

    /// Writes the tree as an object. It appears whole or not at all.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn write(&self, store: &Store, key: &str) -> Result<(), StoreError> {
        let json = serde_json::to_vec(self);
        let json = Bytes::from(json.map_err(|error| StoreError::corrupt(key, error.to_string()))?);
        retry(store.patience, || store.put(key, json.clone())).await
    }

    /// Writes the tree unless there is an object with this key. Returns whether it did.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn create(&self, store: &Store, key: &str) -> Result<bool, StoreError> {
        let json = serde_json::to_vec(self);
        let json = json.map_err(|error| StoreError::corrupt(key, error.to_string()))?;
        store.put_if_absent(key, json.into()).await
    }

    /// The files that all hosts of a command have added to a model. `model`: the folder of the model.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn of_model(store: &Store, model: &str) -> Result<Self, StoreError> {
        let mut tree = Self::default();
        for object in store.list(model).await? {
            if keys::is_model_files(&object.key) {
                tree.entries.extend(Self::read(store, &object.key).await?.entries);
            }
        }
        Ok(tree)
    }

    /// Reads a tree.
    ///
    /// # Errors
    /// Those of the store, and if it is damaged or would write outside of its folder.
    pub async fn read(store: &Store, key: &str) -> Result<Self, StoreError> {
        let json = with_retries(|| store.get_bounded(key, TREE_BYTES_MAX)).await?;
        let tree: Self = serde_json::from_slice(&json)
            .map_err(|error| StoreError::corrupt(key, format!("it is no tree: {error}")))?;
        let is_plain = |path: &String| {
            !path.is_empty()
                && Path::new(path).components().all(|part| matches!(part, Component::Normal(_)))
        };
        // Readers of single files trust these keys, and a user may have written them.
        let is_content =
            |file: &StoredFile| file.key.is_empty() || blake3::Hash::from_hex(file.hash()).is_ok();
        if let Some((path, _)) = tree.files().find(|(_, file)| !is_content(file)) {
            return Err(StoreError::corrupt(key, format!("the key of `{path}` is no hash")));
        }
        match tree.entries.keys().find(|path| !is_plain(path)) {
            Some(path) => Err(StoreError::corrupt(key, format!("`{path}` is no relative path"))),
            None => Ok(tree),
        }
    }

    /// Makes the folder equal to the tree. Files that are there already are kept. With `keep` everything else that is
    /// in the folder stays, too.
    ///
    /// # Errors
    /// Those of the store, and if a file cannot be written.
    pub async fn restore(&self, store: &Store, root: &Path, keep: bool) -> Result<(), StoreError> {
        let failed = |path: &Path| {
            let path = path.to_owned();
            move |error| StoreError::host(&path, &error)
        };
        fs::create_dir_all(root).map_err(failed(root))?;
        let found = Self::of_folder(root)?;
        let stays = |path: &String, found: &Entry| match (self.entries.get(path), found) {
            (Some(Entry::File(wanted)), Entry::File(file)) => wanted.is_same(file),
            (Some(wanted), found) => wanted == found,
            (None, _) => keep,
        };
        // What is in a folder comes after it, and must go before it.
        for (path, entry) in found.entries.iter().rev().filter(|(path, found)| !stays(path, found))
        {
            let path = root.join(path);
            match entry {
                Entry::Folder => fs::remove_dir_all(&path),
                Entry::File(_) | Entry::Link { .. } => fs::remove_file(&path),
            }
            .map_err(failed(&path))?;
        }
        let is_new =
            |path: &&String| found.entries.get(*path).is_none_or(|found| !stays(path, found));
        let new = self.entries.iter().filter(|(path, _)| is_new(path));
        let (mut files, mut links) = (Vec::new(), Vec::new());
        for (path, entry) in new {
            let path = root.join(path);
            match entry {
                Entry::Folder => fs::create_dir_all(&path).map_err(failed(&path))?,
                Entry::File(file) => files.push((path, file)),
                Entry::Link { target } => links.push((path, target)),
            }
        }
        // Beside the folder, so that no name in it is taken.
        let name = root.file_name().unwrap_or_default().to_string_lossy();
        let beside = root.parent().unwrap_or(root);
        let parts = tempfile::Builder::new().prefix(&format!(".{name}.parts")).tempdir_in(beside);
        let parts = parts.map_err(failed(beside))?;
        let fetch = |(at, (path, file)): (usize, (PathBuf, &StoredFile))| {
            fetch(store, parts.path().join(at.to_string()), path, file.clone()).boxed()
        };
        let fetches: Vec<_> = files.into_iter().enumerate().map(fetch).collect();
        stream::iter(fetches).buffer_unordered(FILES_AT_ONCE).try_collect::<()>().await?;
        // They come last, also after each other's folders: nothing may be written through them.
        links.iter().try_for_each(|(path, _)| create_parent(path))?;
        for (path, target) in links {
            symlink(target, &path).map_err(failed(&path))?;
        }
        Ok(())
    }
}

/// Sends the content of a file to its key. Returns false, and writes nothing there, if the file has changed since.
async fn send(store: &Store, path: &Path, file: &StoredFile) -> Result<bool, StoreError> {
    if !path.exists() {
        return Ok(false);
    }
    let sent = retry(store.patience, || async {
        let mut parts = parts_of(store, path, file)?;
        if file.bytes > PART_BYTES {
            return upload(store, &file.key, parts).await;
        }
        let mut content = PutPayload::default();
        while let Some(part) = parts.try_next().await? {
            content = part;
        }
        store.put_payload(&file.key, content).await
    });
    match sent.await {
        Err(StoreError::Changed { .. }) => Ok(false),
        sent => sent.map(|()| true),
    }
}

/// The content of a file in parts. The last one is followed by an error if they are not what the file's key says.
fn parts_of(
    store: &Store,
    path: &Path,
    file: &StoredFile,
) -> Result<BoxStream<'static, Result<PutPayload, StoreError>>, StoreError> {
    let opened = File::open(path).map_err(|error| StoreError::host(path, &error))?;
    let (path, key, part_bytes) = (path.to_owned(), file.key.clone(), part_bytes(file.bytes));
    let place = store.place().clone();
    let state = (opened.take(file.bytes), blake3::Hasher::new());
    let parts = stream::try_unfold(state, move |(opened, mut hasher)| {
        let (path, key, place) = (path.clone(), key.clone(), place.clone());
        async move {
            let read = read_part(opened, part_bytes).await;
            let (part, opened) = read.map_err(|error| StoreError::host(&path, &error))?;
            if part.is_empty() {
                return match key.ends_with(hasher.finalize().to_hex().as_str()) {
                    true => Ok(None),
                    false => Err(StoreError::Changed { key, place }),
                };
            }
            hasher.update(&part);
            Ok(Some((Bytes::from(part).into(), (opened, hasher))))
        }
    });
    Ok(parts.boxed())
}

/// Fetches a file. It appears under its name when it is complete.
async fn fetch(
    store: &Store,
    part: PathBuf,
    path: PathBuf,
    file: StoredFile,
) -> Result<(), StoreError> {
    create_parent(&path)?;
    let failed = |error: std::io::Error| StoreError::host(&path, &error);
    let mut output = File::create(&part).map_err(failed)?;
    let mut hasher = blake3::Hasher::new();
    let mut begin = 0;
    while begin < file.bytes {
        let end = file.bytes.min(begin + PART_BYTES);
        let content = with_retries(|| store.get_range(&file.key, begin..end, file.bytes)).await?;
        hasher.update(&content);
        output.write_all(&content).map_err(failed)?;
        begin = end;
    }
    if !file.key.ends_with(hasher.finalize().to_hex().as_str()) {
        return Err(StoreError::corrupt(&file.key, "its content has another hash than its name"));
    }
    output
        .set_permissions(Permissions::from_mode(file.mode & 0o777))
        .and_then(|()| output.set_modified(file.modified()))
        .and_then(|()| fs::rename(&part, &path))
        .map_err(failed)
}

fn create_parent(path: &Path) -> Result<(), StoreError> {
    let parent = path.parent().unwrap_or(path);
    fs::create_dir_all(parent).map_err(|error| StoreError::host(parent, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run<T>(work: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(work)
    }

    fn store(folder: &Path) -> Store {
        let uri = format!("file://{}", folder.join("store").display());
        Store::open(&Default::default(), &uri).expect("opens")
    }

    #[test]
    fn only_what_has_changed_is_new() {
        let tree = |files: &[(&str, &str)]| {
            let file =
                |key: &str| StoredFile { key: key.into(), bytes: 1, modified_ns: 1, mode: 0 };
            let entry = |(path, key): &(&str, &str)| (path.to_string(), Entry::File(file(key)));
            Tree { entries: files.iter().map(entry).collect() }
        };
        let former = tree(&[("gone", "1"), ("same", "2"), ("written", "3")]);
        let now = tree(&[("new", "1"), ("same", "2"), ("written", "4")]);
        assert_eq!(now.since(&former), tree(&[("new", "1"), ("written", "4")]));
        assert_eq!(now.since(&Tree::default()), now);
    }

    #[test]
    fn a_folder_comes_back_as_it_was() {
        let folder = tempfile::tempdir().expect("a folder");
        let (store, from) = (store(folder.path()), folder.path().join("from"));
        fs::create_dir_all(from.join("empty/deep")).expect("created");
        fs::create_dir(from.join("data")).expect("created");
        let large: Vec<u8> = (0..PART_BYTES + 5).map(|at| at as u8).collect();
        fs::write(from.join("data/large.bin"), &large).expect("written");
        fs::write(from.join("run.sh"), "#!/bin/sh\n").expect("written");
        fs::set_permissions(from.join("run.sh"), Permissions::from_mode(0o755)).expect("set");
        symlink("data/large.bin", from.join("link")).expect("linked");
        symlink(from.join("run.sh"), from.join("data/up")).expect("linked");
        let mut tree = Tree::of_folder(&from).expect("readable");
        run(async {
            tree.identify(&from, "source/content").await.expect("readable");
            let mut sent = 0;
            let changed = tree.upload(&store, &from, |_| false, &mut |bytes| sent += bytes).await;
            assert_eq!((changed, sent), (Ok(Vec::new()), tree.bytes()));
            tree.write(&store, "source/trees/a").await.expect("written");

            let to = folder.path().join("to");
            fs::create_dir_all(to.join("data/left")).expect("created");
            fs::write(to.join("run.sh"), "another one").expect("written");
            let read = Tree::read(&store, "source/trees/a").await.expect("read");
            read.restore(&store, &to, false).await.expect("restored");
            assert_eq!(fs::read(to.join("link")).expect("read"), large);
            let target = fs::read_link(to.join("data/up")).expect("a link");
            assert_eq!(target, Path::new("../run.sh"));
            let mut found = Tree::of_folder(&to).expect("readable");
            found.identify(&to, "source/content").await.expect("readable");
            assert_eq!(found, tree);
        });
    }

    #[test]
    fn a_file_that_changes_while_it_is_sent_is_named() {
        let folder = tempfile::tempdir().expect("a folder");
        let (store, from) = (store(folder.path()), folder.path().join("from"));
        fs::create_dir(&from).expect("created");
        for name in ["large", "small"] {
            let bytes = if name == "large" { PART_BYTES + 1 } else { 1 };
            fs::write(from.join(name), vec![0; bytes as usize]).expect("written");
        }
        let mut tree = Tree::of_folder(&from).expect("readable");
        run(async {
            tree.identify(&from, "x").await.expect("readable");
            fs::write(from.join("large"), vec![1; PART_BYTES as usize + 1]).expect("written");
            fs::remove_file(from.join("small")).expect("removed");
            let changed = tree.upload(&store, &from, |_| false, &mut |_| ()).await;
            let mut changed = changed.expect("the store works");
            changed.sort();
            assert_eq!(changed, ["large", "small"]);
            assert_eq!(store.list("x").await, Ok(Vec::new()));
        });
    }

    #[test]
    fn a_tree_writes_only_in_its_folder_and_names_only_content() {
        let folder = tempfile::tempdir().expect("a folder");
        let store = store(folder.path());
        for path in ["../x", "/x", "a/../../x", ""] {
            let tree = Tree { entries: BTreeMap::from([(path.to_owned(), Entry::Folder)]) };
            let read = run(async {
                tree.write(&store, "t").await.expect("written");
                Tree::read(&store, "t").await
            });
            assert!(read.expect_err("refused").to_string().contains("no relative path"), "{path}");
        }
        let file = StoredFile { key: "audit/a".into(), bytes: 1, modified_ns: 1, mode: 0 };
        let tree = Tree { entries: BTreeMap::from([("a".to_owned(), Entry::File(file))]) };
        let read = run(async {
            tree.write(&store, "t").await.expect("written");
            Tree::read(&store, "t").await
        });
        assert!(read.expect_err("refused").to_string().contains("is no hash"));
    }
}
