//! Content-addressed snapshots of user folders, such as a job's source code and the files that it
//! saves.
//!
//! A [`FileTree`] lists a folder's files. Each file's content is an immutable object whose key ends
//! in its BLAKE3 hash. A reader therefore sees the folder as it was when the tree was created, and
//! content that is already stored is not uploaded again.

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

use super::conflicts::conflict_copy;
use super::names::{escape_name, unescape_name};
use crate::error::StoreError;
use crate::keys;
use crate::store::{Store, retry_for, with_retries};
use crate::upload::{PART_BYTES, part_size_for, read_part, upload_parts};

/// Number of files transferred concurrently.
const TRANSFER_CONCURRENCY: usize = 16;
/// Maximum size of a serialized tree, enough for several hundred thousand files.
const MAX_TREE_BYTES: u64 = 256 << 20;

/// The files, symlinks and subfolders under a folder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FileTree {
    /// The entries, by `/`-separated relative path.
    pub entries: BTreeMap<String, TreeEntry>,
}

/// An entry in a file tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "lowercase")]
pub enum TreeEntry {
    /// A file.
    File(StoredFile),
    /// A symbolic link.
    Link {
        /// The path that the link points to.
        target: String,
    },
    /// A folder.
    Folder,
}

/// A file's metadata and the key of its content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredFile {
    /// The store key of the content, or empty if it has none yet.
    pub key: String,
    /// The file's size.
    pub bytes: u64,
    /// The modification time, in nanoseconds since the Unix epoch.
    pub modified_ns: u64,
    /// The Unix permission bits.
    pub mode: u32,
}

/// How a tree's escaped names, see [`escape_name`], appear in a local folder.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LocalNames {
    /// As in the tree, so that all names are UTF-8.
    Escaped,
    /// As the program wrote them.
    Original,
}

impl LocalNames {
    fn to_local(self, text: &str) -> PathBuf {
        match self {
            Self::Escaped => PathBuf::from(text),
            Self::Original => PathBuf::from(unescape_name(text)),
        }
    }

    fn to_text(self, path: &Path) -> Option<String> {
        match self {
            Self::Escaped => path.to_str().map(str::to_owned),
            Self::Original => Some(escape_name(path.as_os_str())),
        }
    }
}

/// Maps tree paths to local paths. Usually this is just a root folder.
pub trait FileLocator: Sync {
    /// Returns the local path of the tree entry `name`.
    fn locate(&self, name: &str) -> PathBuf;
}

impl FileLocator for Path {
    fn locate(&self, name: &str) -> PathBuf {
        self.join(name)
    }
}

impl FileLocator for PathBuf {
    fn locate(&self, name: &str) -> PathBuf {
        self.join(name)
    }
}

impl TreeEntry {
    /// Compares two entries, ignoring where their content is stored.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::File(file), Self::File(other)) => {
                file.has_same_size_and_mtime(other)
                    && (file.hash(), file.mode) == (other.hash(), other.mode)
            }
            _ => self == other,
        }
    }
}

impl StoredFile {
    /// Returns the content hash.
    pub fn hash(&self) -> &str {
        self.key.rsplit('/').next().unwrap_or_default()
    }

    /// Returns whether the file appears unmodified compared with `other`.
    pub fn has_same_size_and_mtime(&self, other: &Self) -> bool {
        (self.bytes, self.modified_ns) == (other.bytes, other.modified_ns)
    }

    /// Returns the modification time.
    pub fn modified(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_nanos(self.modified_ns)
    }

    /// Describes a local file that has no store key yet.
    pub fn from_metadata(metadata: &Metadata) -> Self {
        let modified = metadata.modified().ok();
        let modified = modified.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
        Self {
            key: String::new(),
            bytes: metadata.len(),
            modified_ns: modified.map_or(0, |since_epoch| since_epoch.as_nanos() as u64),
            mode: metadata.permissions().mode() & 0o777,
        }
    }
}

impl FileTree {
    /// Scans a folder recursively, skipping sockets, pipes and devices. A missing folder gives an
    /// empty tree.
    ///
    /// # Errors
    /// Fails if the folder cannot be read, or a name in it is not UTF-8.
    pub fn scan_folder(root: &Path) -> Result<Self, StoreError> {
        Self::scan_matching(root, LocalNames::Escaped, |_| true)
    }

    /// Like [`Self::scan_folder`], but escapes the names that are not UTF-8.
    ///
    /// # Errors
    /// Fails if the folder cannot be read.
    pub fn scan_with_original_names(root: &Path) -> Result<Self, StoreError> {
        Self::scan_matching(root, LocalNames::Original, |_| true)
    }

    fn scan_matching(
        root: &Path,
        names: LocalNames,
        is_wanted: impl Fn(&Path) -> bool,
    ) -> Result<Self, StoreError> {
        let mut tree = Self::default();
        let mut folders = vec![root.to_owned()];
        while let Some(folder) = folders.pop() {
            let to_store_error = |error| StoreError::from_local_io(&folder, &error);
            let entries = match crate::nfs::read_dir(&folder) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                entries => entries.map_err(to_store_error)?,
            };
            for entry in entries {
                let path = entry.map_err(to_store_error)?.path();
                if is_wanted(&path) && tree.add_entry(root, &path, names)? {
                    folders.push(path);
                }
            }
        }

        Ok(tree)
    }

    /// Adds the entry at `path`, which is under `root`, without recursing. Returns whether it is a
    /// folder.
    ///
    /// # Errors
    /// Fails if the entry cannot be read or its name is not UTF-8.
    pub fn add_path(&mut self, root: &Path, path: &Path) -> Result<bool, StoreError> {
        self.add_entry(root, path, LocalNames::Escaped)
    }

    fn add_entry(
        &mut self,
        root: &Path,
        path: &Path,
        names: LocalNames,
    ) -> Result<bool, StoreError> {
        let to_store_error = |error| StoreError::from_local_io(path, &error);
        let non_utf8_error = || StoreError::Host {
            path: path.display().to_string(),
            problem: "its name is not UTF-8: rename it, or exclude it".into(),
        };

        let relative_path = path.strip_prefix(root).unwrap_or(path);
        let name = names.to_text(relative_path).ok_or_else(non_utf8_error)?;
        let metadata = match fs::symlink_metadata(path) {
            // The entry was deleted after its folder was listed.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            metadata => metadata.map_err(to_store_error)?,
        };

        let entry = if metadata.is_file() {
            TreeEntry::File(StoredFile::from_metadata(&metadata))
        } else if metadata.is_symlink() {
            let target = fs::read_link(path).map_err(to_store_error)?;
            // Make internal links relative, because the folder may have a different path on another
            // host.
            let target = match target.strip_prefix(root) {
                Ok(internal_target) => relative_path
                    .iter()
                    .skip(1)
                    .map(|_| "..")
                    .collect::<PathBuf>()
                    .join(internal_target),
                Err(_) => target,
            };
            TreeEntry::Link { target: names.to_text(&target).ok_or_else(non_utf8_error)? }
        } else if metadata.is_dir() {
            TreeEntry::Folder
        } else {
            tracing::warn!(path = %path.display(), "skipped a socket, a named pipe or a device");
            return Ok(false);
        };

        let is_folder = entry == TreeEntry::Folder;
        self.entries.insert(name, entry);
        Ok(is_folder)
    }

    /// Returns the contents of the subfolder `name`.
    pub fn subtree(&self, name: &str) -> Self {
        let strip_folder =
            |path: &String| Some(path.strip_prefix(name)?.strip_prefix('/')?.to_owned());
        let entries = self.entries.iter();
        Self {
            entries: entries
                .filter_map(|(path, entry)| Some((strip_folder(path)?, entry.clone())))
                .collect(),
        }
    }

    /// Returns the entries that are new or changed compared with an earlier tree of the same
    /// folder.
    pub fn changes_since(&self, earlier: &Self) -> Self {
        let is_new = |(path, entry): &(&String, &TreeEntry)| {
            !earlier.entries.get(*path).is_some_and(|previous| previous.is_equivalent(entry))
        };
        let new_entries = self.entries.iter().filter(is_new);
        Self { entries: new_entries.map(|(path, entry)| (path.clone(), entry.clone())).collect() }
    }

    /// Iterates over the regular files.
    pub fn files(&self) -> impl Iterator<Item = (&String, &StoredFile)> {
        self.entries.iter().filter_map(|(path, entry)| match entry {
            TreeEntry::File(file) => Some((path, file)),
            TreeEntry::Link { .. } | TreeEntry::Folder => None,
        })
    }

    /// Returns the total size of all files.
    pub fn total_bytes(&self) -> u64 {
        self.files().map(|(_, file)| file.bytes).sum()
    }

    /// Hashes each file that has no key yet, and assigns it a key under `prefix`.
    ///
    /// # Errors
    /// Fails if a file cannot be read. A file that has been deleted is removed from the tree
    /// instead.
    pub async fn compute_keys(
        &mut self,
        root: &(impl FileLocator + ?Sized),
        prefix: &str,
    ) -> Result<(), StoreError> {
        let unhashed_files = self.files().filter(|(_, file)| file.key.is_empty());
        let unhashed_files: Vec<(String, u64)> =
            unhashed_files.map(|(path, file)| (path.clone(), file.bytes)).collect();
        let hash_file = |(name, bytes): (String, u64)| {
            let path = root.locate(&name);
            let hash_task = tokio::task::spawn_blocking(move || {
                let mut hasher = blake3::Hasher::new();
                // Bytes appended since the scan belong to the next snapshot.
                hasher.update_reader(File::open(path)?.take(bytes))?;
                Ok(hasher.finalize().to_hex().to_string())
            });
            hash_task
                .map(|hash| (name, hash.unwrap_or_else(|error| Err(std::io::Error::other(error)))))
        };

        let hashes =
            stream::iter(unhashed_files).map(hash_file).buffer_unordered(TRANSFER_CONCURRENCY);
        let hashes: Vec<_> = hashes.collect().await;

        for (name, hash) in hashes {
            match (hash, self.entries.get_mut(&name)) {
                (Ok(hash), Some(TreeEntry::File(file))) => file.key = format!("{prefix}/{hash}"),
                (Err(error), _) if error.kind() == ErrorKind::NotFound => {
                    self.entries.remove(&name);
                }
                (Err(error), _) => {
                    return Err(StoreError::from_local_io(&root.locate(&name), &error));
                }
                (Ok(_), _) => {}
            }
        }
        Ok(())
    }

    /// Uploads every file whose key is not stored yet. `on_progress` receives the size of each
    /// file.
    ///
    /// Returns the files that changed since the scan, whose stored content may be outdated or
    /// missing.
    ///
    /// # Errors
    /// Fails on a store error, or if a file cannot be read.
    pub async fn upload(
        &self,
        store: &Store,
        root: &(impl FileLocator + ?Sized),
        is_stored: impl Fn(&str) -> bool,
        on_progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Vec<String>, StoreError> {
        let new_entries = self.files().filter(|(_, file)| !is_stored(&file.key));
        let upload_one = |(name, file): (&String, &StoredFile)| {
            let (name, path, file) = (name.clone(), root.locate(name), file.clone());
            async move {
                let is_unchanged = upload_file(store, &path, &file).await?
                    && fs::metadata(&path).is_ok_and(|metadata| {
                        StoredFile::from_metadata(&metadata).has_same_size_and_mtime(&file)
                    });
                Ok::<_, StoreError>((name, file.bytes, is_unchanged))
            }
            .boxed()
        };

        let uploads: Vec<_> = new_entries.map(upload_one).collect();
        let mut uploads = stream::iter(uploads).buffer_unordered(TRANSFER_CONCURRENCY);

        let mut changed_paths = Vec::new();
        while let Some((name, bytes, is_unchanged)) = uploads.try_next().await? {
            on_progress(bytes);
            changed_paths.extend((!is_unchanged).then_some(name));
        }
        Ok(changed_paths)
    }

    /// Returns the hash of the serialized tree.
    pub fn digest(&self) -> String {
        // Cannot fail: all map keys are strings.
        let json = serde_json::to_vec(self).unwrap_or_default();
        blake3::hash(&json).to_hex().to_string()
    }

    /// Returns a hash of the file names and contents, ignoring timestamps and store locations.
    pub fn content_digest(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for (path, file) in self.files() {
            hasher.update(format!("{path}\0{}\0", file.hash()).as_bytes());
        }
        hasher.finalize().to_hex()[..32].to_owned()
    }

    /// Atomically writes the tree to `key`.
    ///
    /// # Errors
    /// Fails on a store error.
    pub async fn write(&self, store: &Store, key: &str) -> Result<(), StoreError> {
        let json = serde_json::to_vec(self);
        let json = Bytes::from(json.map_err(|error| StoreError::corrupt(key, error.to_string()))?);
        retry_for(store.retry_window, || store.put(key, json.clone())).await
    }

    /// Writes the tree unless there is an object with this key. Returns whether it did.
    ///
    /// # Errors
    /// Fails on a store error.
    pub async fn write_if_absent(&self, store: &Store, key: &str) -> Result<bool, StoreError> {
        let json = serde_json::to_vec(self);
        let json = json.map_err(|error| StoreError::corrupt(key, error.to_string()))?;
        store.put_if_absent(key, json.into()).await
    }

    /// Loads the files that all hosts added to the model in `model_folder`. If hosts saved
    /// different files of one name, the last keeps the name, and the others get a suffix.
    ///
    /// # Errors
    /// Fails on a store error.
    pub async fn load_model(store: &Store, model_folder: &str) -> Result<Self, StoreError> {
        let mut tree = Self::default();
        for object in store.list(model_folder).await? {
            if keys::is_model_files(&object.key) {
                for (path, entry) in Self::read(store, &object.key).await?.entries {
                    let earlier = tree.entries.get(&path);
                    let copy = earlier.and_then(|earlier| conflict_copy(&path, &entry, earlier));
                    tree.entries.extend(copy);
                    tree.entries.insert(path, entry);
                }
            }
        }
        Ok(tree)
    }

    /// Reads a tree.
    ///
    /// # Errors
    /// Fails on a store error, or if the tree is corrupt or has a path that escapes its folder.
    pub async fn read(store: &Store, key: &str) -> Result<Self, StoreError> {
        let json = with_retries(|| store.get_bounded(key, MAX_TREE_BYTES)).await?;
        let tree: Self = serde_json::from_slice(&json).map_err(|error| {
            StoreError::corrupt(key, format!("it is not a valid file tree: {error}"))
        })?;

        let is_safe_path = |path: &String| {
            !path.is_empty()
                && Path::new(path).components().all(|part| matches!(part, Component::Normal(_)))
        };

        // Accept only keys that end in a content hash. A user may have written this tree, and could
        // otherwise point a file at any object in the store.
        let has_content_key =
            |file: &StoredFile| file.key.is_empty() || blake3::Hash::from_hex(file.hash()).is_ok();
        if let Some((path, _)) = tree.files().find(|(_, file)| !has_content_key(file)) {
            return Err(StoreError::corrupt(key, format!("the key of `{path}` is not a hash")));
        }

        match tree.entries.keys().find(|path| !is_safe_path(path)) {
            Some(path) => Err(StoreError::corrupt(key, format!("`{path}` is not a relative path"))),
            None => Ok(tree),
        }
    }

    /// Syncs the folder `root` to this tree, skipping files that are up to date. Entries that are
    /// not in the tree are deleted, unless `keep_extra_files` is set.
    ///
    /// # Errors
    /// Fails on a store error, or if a file cannot be written.
    pub async fn restore(
        &self,
        store: &Store,
        root: &Path,
        keep_extra_files: bool,
    ) -> Result<(), StoreError> {
        self.restore_as(store, root, keep_extra_files, LocalNames::Escaped).await
    }

    /// Like [`Self::restore`], but gives files with escaped names their own names back, for the
    /// program that wrote them.
    ///
    /// # Errors
    /// Fails on a store error, or if a file cannot be written.
    pub async fn restore_with_original_names(
        &self,
        store: &Store,
        root: &Path,
        keep_extra_files: bool,
    ) -> Result<(), StoreError> {
        self.restore_as(store, root, keep_extra_files, LocalNames::Original).await
    }

    async fn restore_as(
        &self,
        store: &Store,
        root: &Path,
        keep_extra_files: bool,
        names: LocalNames,
    ) -> Result<(), StoreError> {
        let to_store_error = |path: &Path| {
            let path = path.to_owned();
            move |error| StoreError::from_local_io(&path, &error)
        };
        fs::create_dir_all(root).map_err(to_store_error(root))?;

        // A file whose name cannot be in this tree is left alone.
        let local_tree = Self::scan_matching(root, names, |path| {
            names == LocalNames::Original
                || path.file_name().is_some_and(|name| name.to_str().is_some())
        })?;
        let should_keep =
            |path: &String, local_entry: &TreeEntry| match (self.entries.get(path), local_entry) {
                (Some(TreeEntry::File(expected)), TreeEntry::File(file)) => {
                    expected.has_same_size_and_mtime(file)
                }
                (Some(expected), local_entry) => expected == local_entry,
                (None, _) => keep_extra_files,
            };

        // Iterate in reverse, so that a folder's contents are deleted before the folder.
        for (path, entry) in local_tree
            .entries
            .iter()
            .rev()
            .filter(|(path, local_entry)| !should_keep(path, local_entry))
        {
            let path = root.join(names.to_local(path));
            match entry {
                TreeEntry::Folder => fs::remove_dir_all(&path),
                TreeEntry::File(_) | TreeEntry::Link { .. } => fs::remove_file(&path),
            }
            .map_err(to_store_error(&path))?;
        }

        let is_new = |path: &&String| {
            local_tree.entries.get(*path).is_none_or(|local_entry| !should_keep(path, local_entry))
        };
        let new_entries = self.entries.iter().filter(|(path, _)| is_new(path));
        let mut files = Vec::new();
        let mut links = Vec::new();
        for (path, entry) in new_entries {
            let path = root.join(names.to_local(path));
            match entry {
                TreeEntry::Folder => fs::create_dir_all(&path).map_err(to_store_error(&path))?,
                TreeEntry::File(file) => files.push((path, file)),
                TreeEntry::Link { target } => links.push((path, target)),
            }
        }

        // Stage downloads next to the folder, to avoid name clashes inside it.
        let name = root.file_name().unwrap_or_default().to_string_lossy();
        let parent = root.parent().unwrap_or(root);
        let staging_folder =
            tempfile::Builder::new().prefix(&format!(".{name}.parts")).tempdir_in(parent);
        let staging_folder = staging_folder.map_err(to_store_error(parent))?;

        let download_one = |(index, (path, file)): (usize, (PathBuf, &StoredFile))| {
            download_file(store, staging_folder.path().join(index.to_string()), path, file.clone())
                .boxed()
        };
        let downloads: Vec<_> = files.into_iter().enumerate().map(download_one).collect();
        stream::iter(downloads).buffer_unordered(TRANSFER_CONCURRENCY).try_collect::<()>().await?;

        // Create symlinks last, after all their parent folders, so that nothing is written through
        // them.
        links.iter().try_for_each(|(path, _)| create_parent(path))?;
        for (path, target) in links {
            symlink(names.to_local(target), &path).map_err(to_store_error(&path))?;
        }
        Ok(())
    }
}

/// Uploads a file to its key. If the file has changed since it was hashed, writes nothing and
/// returns false.
async fn upload_file(store: &Store, path: &Path, file: &StoredFile) -> Result<bool, StoreError> {
    if !path.exists() {
        return Ok(false);
    }

    let upload_with_retries = retry_for(store.retry_window, || async {
        let mut parts = read_verified_parts(store, path, file)?;
        if file.bytes > PART_BYTES {
            return upload_parts(store, &file.key, parts).await;
        }

        // A small file has at most one part. Read to the end anyway, because the hash is checked
        // there.
        let mut content = PutPayload::default();
        while let Some(part) = parts.try_next().await? {
            content = part;
        }
        store.put_payload(&file.key, content).await
    });
    match upload_with_retries.await {
        Err(StoreError::Changed { .. }) => Ok(false),
        result => result.map(|()| true),
    }
}

/// Streams a file in parts. The stream ends with an error if the content does not match the hash in
/// the file's key.
fn read_verified_parts(
    store: &Store,
    path: &Path,
    file: &StoredFile,
) -> Result<BoxStream<'static, Result<PutPayload, StoreError>>, StoreError> {
    let reader = File::open(path).map_err(|error| StoreError::from_local_io(path, &error))?;
    let path = path.to_owned();
    let key = file.key.clone();
    let part_bytes = part_size_for(file.bytes);
    let location = store.location().clone();

    let state = (reader.take(file.bytes), blake3::Hasher::new());
    let parts = stream::try_unfold(state, move |(reader, mut hasher)| {
        let path = path.clone();
        let key = key.clone();
        let location = location.clone();
        async move {
            let result = read_part(reader, part_bytes).await;
            let (part, reader) =
                result.map_err(|error| StoreError::from_local_io(&path, &error))?;
            if part.is_empty() {
                return match key.ends_with(hasher.finalize().to_hex().as_str()) {
                    true => Ok(None),
                    false => Err(StoreError::Changed { key, location }),
                };
            }
            hasher.update(&part);
            Ok(Some((Bytes::from(part).into(), (reader, hasher))))
        }
    });
    Ok(parts.boxed())
}

/// Downloads a file to `staging_path`, and renames it to `path` once it is complete.
async fn download_file(
    store: &Store,
    staging_path: PathBuf,
    path: PathBuf,
    file: StoredFile,
) -> Result<(), StoreError> {
    create_parent(&path)?;
    let to_store_error = |error: std::io::Error| StoreError::from_local_io(&path, &error);
    let mut output = File::create(&staging_path).map_err(to_store_error)?;
    let mut hasher = blake3::Hasher::new();

    let mut offset = 0;
    while offset < file.bytes {
        let end = file.bytes.min(offset + PART_BYTES);
        let content = with_retries(|| store.get_range(&file.key, offset..end, file.bytes)).await?;
        hasher.update(&content);
        output.write_all(&content).map_err(to_store_error)?;
        offset = end;
    }

    if !file.key.ends_with(hasher.finalize().to_hex().as_str()) {
        return Err(StoreError::corrupt(
            &file.key,
            "its content has another hash than the one in its name",
        ));
    }

    output
        .set_permissions(Permissions::from_mode(file.mode & 0o777))
        .and_then(|()| output.set_modified(file.modified()))
        .and_then(|()| fs::rename(&staging_path, &path))
        .map_err(to_store_error)
}

fn create_parent(path: &Path) -> Result<(), StoreError> {
    let parent = path.parent().unwrap_or(path);
    fs::create_dir_all(parent).map_err(|error| StoreError::from_local_io(parent, &error))
}

#[cfg(test)]
mod tests;
