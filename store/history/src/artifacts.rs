//! Artifacts: the files that user code logs for a run or a model. Each is one object in the store.

use std::collections::BTreeMap;

use api::Name;
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use percent_encoding::{
    AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode_byte, utf8_percent_encode,
};
pub use store::ObjectReader as File;
use store::{FileTree, SAVED_MODEL, Store, StoreError, keys, with_retries};

/// The virtual folder that exposes a workload's saved files and its model.
pub const SAVED_FOLDER: &str = "saved";
/// File systems allow 255 bytes per name, and a file has an extra suffix while it is being written.
const MAX_NAME_BYTES: usize = 240;
/// S3 allows 1,024 bytes for the whole key.
const MAX_PATH_BYTES: usize = 800;
/// The characters to escape in the file name of a download.
const FILE_NAME_ESCAPED_CHARS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

/// Why an artifact cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ArtifactError {
    /// The path or the content is invalid.
    #[error("{0}")]
    Invalid(String),
    /// There is no such file.
    #[error("{0}")]
    NotFound(String),
    /// The store has failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A file or a folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Artifact {
    /// The full path.
    pub path: String,
    /// The size, or `None` for a folder.
    pub bytes: Option<u64>,
    /// True for *saved* files: output that the workload wrote to disk and its worker uploaded.
    /// False for files logged through the artifact API.
    pub is_read_only: bool,
}

/// A page of a folder's entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArtifactPage {
    /// Sorted by path.
    pub entries: Vec<Artifact>,
    /// The path after which the next page starts, or `None` on the last page.
    pub next_cursor: Option<String>,
}

/// The artifacts of a run or of a logged model.
#[derive(Clone, Debug)]
pub struct ArtifactStore {
    store: Store,
    id: Name,
    root: String,
    includes_saved: bool,
    model_folder: Option<String>,
}

#[allow(clippy::missing_errors_doc, reason = "see `ArtifactError`")]
impl ArtifactStore {
    /// Returns a run's artifacts.
    pub fn for_run(store: &Store, id: &Name) -> Self {
        let root = keys::artifacts(id);
        Self {
            store: store.clone(),
            id: id.clone(),
            root,
            includes_saved: false,
            model_folder: None,
        }
    }

    /// Returns a logged model's artifacts.
    pub fn for_logged_model(store: &Store, id: &Name) -> Self {
        Self { root: keys::logged_model(id), ..Self::for_run(store, id) }
    }

    /// Exposes only the files of the model stored in `model_folder`. Callers must not write to
    /// them.
    pub fn for_model(store: &Store, name: &Name, model_folder: &str) -> Self {
        let root = format!("{model_folder}/artifacts");
        let model_folder = Some(model_folder.to_owned());
        Self { root, model_folder, ..Self::for_run(store, name) }
    }

    /// Also exposes the workload's saved files, and the model in `model_folder`, under
    /// [`SAVED_FOLDER`].
    #[must_use]
    pub fn with_saved_files(self, model_folder: Option<&str>) -> Self {
        Self { includes_saved: true, model_folder: model_folder.map(str::to_owned), ..self }
    }

    /// Lists a folder's direct children; `""` is the root. The list is empty for a file or a
    /// missing folder.
    pub async fn list(
        &self,
        folder: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Result<ArtifactPage, ArtifactError> {
        let folder = normalize_path(folder)?;
        let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        let saved_files = self.saved_files(&folder).await?.into_iter();
        // Both lists hold (path, size, is_read_only).
        let saved_files = saved_files.map(|(path, (_, bytes))| (path, bytes, true));
        let logged_files = self.list_objects(&folder).await?.into_iter().filter_map(|object| {
            let path = object.key.strip_prefix(&self.root)?.strip_prefix('/')?;
            Some((decode_path(path), object.bytes, false))
        });

        let mut children = BTreeMap::new();
        for (path, bytes, is_read_only) in saved_files.chain(logged_files) {
            let Some(relative_path) = path.strip_prefix(&prefix) else { continue };
            let (name, bytes) = match relative_path.split_once('/') {
                Some((name, _)) => (name, None),
                None => (relative_path, Some(bytes)),
            };
            children.insert(format!("{prefix}{name}"), (bytes, is_read_only));
        }

        let mut remaining = children
            .into_iter()
            .filter(|(path, _)| after.is_none_or(|after| path.as_str() > after))
            .map(|(path, (bytes, is_read_only))| Artifact { path, bytes, is_read_only });
        let entries: Vec<_> = remaining.by_ref().take(limit).collect();
        let next_cursor = remaining.next().and(entries.last()).map(|last| last.path.clone());
        Ok(ArtifactPage { entries, next_cursor })
    }

    /// Opens a file for reading.
    pub async fn open(&self, path: &str) -> Result<File, ArtifactError> {
        let path = normalize_path(path)?;
        if let Some(file) = self.open_logged(&path).await? {
            return Ok(file);
        }

        match self.saved_files(&path).await?.get(&path) {
            Some((key, _)) => Ok(self.store.open_object(key).await?),
            None => {
                let truncated_path: String = path.chars().take(200).collect();
                Err(ArtifactError::NotFound(format!(
                    "`{}` has no artifact {truncated_path:?}",
                    self.id
                )))
            }
        }
    }

    /// Writes or replaces a file atomically. `bytes` is its size, if known.
    pub async fn write(
        &self,
        path: &str,
        bytes: Option<u64>,
        content: impl Stream<Item = Result<Bytes, String>> + Send,
    ) -> Result<(), ArtifactError> {
        let path = normalize_path(path)?;
        let key = self.object_key(&path).ok_or_else(|| {
            ArtifactError::Invalid(format!(
                "the artifact path is too long: expected at most {MAX_NAME_BYTES} bytes per name \
                 and {MAX_PATH_BYTES} in all"
            ))
        })?;

        // S3 would accept a file and a folder with the same path, but no client could download
        // both.
        let conflict = match self.find_ancestor_file(&path).await? {
            Some(file) => Some((file, "file")),
            None if path.is_empty() || !self.list_objects(&path).await?.is_empty() => {
                Some((&*path, "folder"))
            }
            None => None,
        };
        if let Some((conflicting_path, kind)) = conflict {
            return Err(ArtifactError::Invalid(format!(
                "cannot write the artifact {path:?}: {conflicting_path:?} is a {kind}; delete it, or choose another path"
            )));
        }

        // In a local store, a leftover empty folder at this key would prevent creating the file.
        self.store.remove_empty_folders(&key);
        // `put_stream` needs a `StoreError`, so wrap upload errors in the unrelated
        // `InvalidAddress` variant and unwrap them below.
        match self.store.put_stream(&key, bytes, content.map_err(StoreError::InvalidAddress)).await
        {
            Err(StoreError::InvalidAddress(reason)) => Err(ArtifactError::Invalid(format!(
                "the artifact {path:?} was not received: {reason}"
            ))),
            result => Ok(result?),
        }
    }

    /// Deletes a logged file or folder. Succeeds if it does not exist.
    pub async fn delete(&self, path: &str) -> Result<(), ArtifactError> {
        let path = normalize_path(path)?;
        let Some(key) = self.object_key(&path) else { return Ok(()) };
        if self.open_logged(&path).await?.is_some() {
            return Ok(with_retries(|| self.store.delete(&key)).await?);
        }

        let keys: Vec<String> =
            self.list_objects(&path).await?.into_iter().map(|it| it.key).collect();
        Ok(with_retries(|| self.store.delete_all(keys.clone())).await?)
    }

    /// Returns the store key for a path, or `None` if the path is too long.
    fn object_key(&self, path: &str) -> Option<String> {
        let path = encode_path(path);
        let fits = path.len() <= MAX_PATH_BYTES
            && path.split('/').all(|name| name.len() <= MAX_NAME_BYTES);
        fits.then(|| format!("{}/{path}", self.root).trim_end_matches('/').to_owned())
    }

    async fn open_logged(&self, path: &str) -> Result<Option<File>, StoreError> {
        let Some(key) = self.object_key(path) else { return Ok(None) };
        match self.store.open_object(&key).await {
            Err(error) if error.is_not_found() => Ok(None),
            // A file system returns a different error if the path passes through a file.
            Err(_) if self.find_ancestor_file(path).await?.is_some() => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns the ancestor of `path` that is a logged file rather than a folder, if any.
    async fn find_ancestor_file<'a>(&self, path: &'a str) -> Result<Option<&'a str>, StoreError> {
        for (end, _) in path.match_indices('/') {
            let Some(key) = self.object_key(&path[..end]) else { break };
            match self.store.open_object(&key).await {
                Err(error) if error.is_not_found() => {}
                result => return result.map(|_| Some(&path[..end])),
            }
        }
        Ok(None)
    }

    async fn list_objects(&self, folder: &str) -> Result<Vec<store::ObjectInfo>, StoreError> {
        let Some(key) = self.object_key(folder) else { return Ok(Vec::new()) };
        match with_retries(|| self.store.list(&key)).await {
            Err(_) if self.find_ancestor_file(folder).await?.is_some() => Ok(Vec::new()),
            result => result,
        }
    }

    /// Maps the paths of saved files to their keys and sizes. Skips the lookup if saved files
    /// appear under `SAVED_FOLDER` and `path` is in another folder.
    async fn saved_files(&self, path: &str) -> Result<BTreeMap<String, (String, u64)>, StoreError> {
        let mut files = BTreeMap::new();
        if self.includes_saved && !matches!(path.split('/').next(), Some("" | SAVED_FOLDER)) {
            return Ok(files);
        }

        let mut add_tree = |folder: &str, tree: &FileTree| {
            for (path, file) in tree.files() {
                files.insert(format!("{folder}{path}"), (file.key.clone(), file.bytes));
            }
        };
        let mut folder = String::new();
        if self.includes_saved {
            add_tree(
                &format!("{SAVED_FOLDER}/"),
                &FileTree::load_saved(&self.store, &self.id).await?,
            );
            folder = format!("{SAVED_FOLDER}/{SAVED_MODEL}/");
        }

        let Some(model_folder) = &self.model_folder else { return Ok(files) };
        add_tree(&folder, &FileTree::load_model(&self.store, model_folder).await?);
        // A built-in algorithm's model is not stored as a file tree.
        for object in self.store.list(model_folder).await? {
            let name = object.key.rsplit('/').next().unwrap_or_default();
            if store::model_files::is_model_file(name) {
                files.insert(format!("{folder}{name}"), (object.key.clone(), object.bytes));
            }
        }
        Ok(files)
    }
}

/// Returns download headers that stop browsers from rendering the file as one of the server's
/// pages.
pub fn download_headers(path: &str) -> [(&'static str, String); 4] {
    let name = path.rsplit('/').next().unwrap_or_default();
    let name = utf8_percent_encode(name, FILE_NAME_ESCAPED_CHARS);
    [
        ("content-type", "application/octet-stream".to_owned()),
        ("content-disposition", format!("attachment; filename*=UTF-8''{name}")),
        ("x-content-type-options", "nosniff".to_owned()),
        ("content-security-policy", "sandbox; default-src 'none'".to_owned()),
    ]
}

/// Removes empty and `.` components. Rejects absolute paths and `..`.
fn normalize_path(path: &str) -> Result<String, ArtifactError> {
    let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    if path.starts_with('/') || names.contains(&"..") {
        let truncated_path: String = path.chars().take(200).collect();
        return Err(ArtifactError::Invalid(format!(
            "Invalid path {truncated_path:?}: expected a relative path without `..`"
        )));
    }
    Ok(names.join("/"))
}

/// Escapes characters that stores reject or interpret: `c:` and `c|` count as drive letters.
fn encode_path(path: &str) -> String {
    // Stored keys keep their non-ASCII characters, which `utf8_percent_encode` would escape.
    let mut key = String::new();
    for c in path.chars() {
        if c.is_ascii_control() || "%#\\:|".contains(c) {
            key.push_str(percent_encode_byte(c as u8));
        } else {
            key.push(c);
        }
    }
    key
}

fn decode_path(key: &str) -> String {
    percent_decode_str(key).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests;
