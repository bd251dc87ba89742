//! The files that programs log for a run or a model. Each is one object in the store.

use std::collections::BTreeMap;
use std::fmt::Write;

use api::Name;
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
pub use store::Opened as File;
use store::{SAVED_MODEL, Store, StoreError, Tree, keys, with_retries};

/// The folder in which a workload's saved files and its model are shown.
pub const SAVED: &str = "saved";
/// Longest name of a file or folder in a key. File systems allow 255 bytes, and a file has a suffix while it is written.
const NAME_BYTES_MAX: usize = 240;
/// Longest path in a key. S3 allows 1,024 bytes for the whole key.
const PATH_BYTES_MAX: usize = 800;

/// Why an artifact cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ArtifactError {
    /// Its path or its content cannot be accepted.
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
    /// Its whole path.
    pub path: String,
    /// Its size; absent: it is a folder.
    pub bytes: Option<u64>,
    /// Whether the workload has saved it.
    pub is_read_only: bool,
}

/// A page of what is in one folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// Sorted by path.
    pub entries: Vec<Artifact>,
    /// The path after which the next page begins; absent: this is the last one.
    pub next: Option<String>,
}

/// The artifacts of a run or of a logged model.
#[derive(Clone, Debug)]
pub struct Artifacts {
    store: Store,
    id: Name,
    root: String,
    shows_saved: bool,
    model: Option<String>,
}

#[allow(clippy::missing_errors_doc, reason = "see `ArtifactError`")]
impl Artifacts {
    /// Those of a run.
    pub fn of_run(store: &Store, id: &Name) -> Self {
        let root = keys::artifacts(id);
        Self { store: store.clone(), id: id.clone(), root, shows_saved: false, model: None }
    }

    /// Those of a logged model.
    pub fn of_logged_model(store: &Store, id: &Name) -> Self {
        Self { root: keys::logged_model(id), ..Self::of_run(store, id) }
    }

    /// Only the files of the model in the folder `model` of the store. They must not be written.
    pub fn of_model(store: &Store, name: &Name, model: &str) -> Self {
        let (root, model) = (format!("{model}/artifacts"), Some(model.to_owned()));
        Self { root, model, ..Self::of_run(store, name) }
    }

    /// Adds what a workload has saved, and the model in the folder `model` of the store, below [`SAVED`].
    #[must_use]
    pub fn with_saved(self, model: Option<&str>) -> Self {
        Self { shows_saved: true, model: model.map(str::to_owned), ..self }
    }

    /// What is directly in a folder; `""` is the top. A file, and a folder that does not exist, are empty.
    pub async fn list(
        &self,
        folder: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Listing, ArtifactError> {
        let folder = normal(folder)?;
        let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        let saved = self.saved(&folder).await?.into_iter();
        let saved = saved.map(|(path, (_, bytes))| (path, bytes, true));
        let logged = self.below(&folder).await?.into_iter().filter_map(|object| {
            let path = object.key.strip_prefix(&self.root)?.strip_prefix('/')?;
            Some((decode(path), object.bytes, false))
        });
        let mut found = BTreeMap::new();
        for (path, bytes, is_read_only) in saved.chain(logged) {
            let Some(inside) = path.strip_prefix(&prefix) else { continue };
            let (name, bytes) = match inside.split_once('/') {
                Some((name, _)) => (name, None),
                None => (inside, Some(bytes)),
            };
            found.insert(format!("{prefix}{name}"), (bytes, is_read_only));
        }
        let mut rest = found
            .into_iter()
            .filter(|(path, _)| after.is_none_or(|after| path.as_str() > after))
            .map(|(path, (bytes, is_read_only))| Artifact { path, bytes, is_read_only });
        let entries: Vec<_> = rest.by_ref().take(limit).collect();
        let next = rest.next().and(entries.last()).map(|last| last.path.clone());
        Ok(Listing { entries, next })
    }

    /// Finds a file for reading.
    pub async fn open(&self, path: &str) -> Result<File, ArtifactError> {
        let path = normal(path)?;
        if let Some(file) = self.logged(&path).await? {
            return Ok(file);
        }
        match self.saved(&path).await?.get(&path) {
            Some((key, _)) => Ok(self.store.open_object(key).await?),
            None => {
                let shown: String = path.chars().take(200).collect();
                Err(ArtifactError::NotFound(format!("`{}` has no artifact {shown:?}", self.id)))
            }
        }
    }

    /// Writes or replaces a file, whose size may be known. Readers see the old file or the whole new one.
    pub async fn write(
        &self,
        path: &str,
        bytes: Option<u64>,
        content: impl Stream<Item = Result<Bytes, String>> + Send,
    ) -> Result<(), ArtifactError> {
        let path = normal(path)?;
        let key = self.key(&path).ok_or_else(|| {
            ArtifactError::Invalid(format!(
                "the path of the artifact is too long: expected at most {NAME_BYTES_MAX} bytes in a name and \
                 {PATH_BYTES_MAX} in all"
            ))
        })?;
        // S3 would accept both, but no client could download them.
        let taken = match self.file_above(&path).await? {
            Some(file) => Some((file, "file")),
            None if path.is_empty() || !self.below(&path).await?.is_empty() => {
                Some((&*path, "folder"))
            }
            None => None,
        };
        if let Some((taken, what)) = taken {
            return Err(ArtifactError::Invalid(format!(
                "cannot write the artifact {path:?}: {taken:?} is a {what}; delete it, or choose another path"
            )));
        }
        // An empty folder would be in the way.
        self.store.remove_empty_folders(&key);
        match self.store.put_stream(&key, bytes, content.map_err(StoreError::Address)).await {
            Err(StoreError::Address(why)) => {
                Err(ArtifactError::Invalid(format!("the artifact {path:?} has not arrived: {why}")))
            }
            written => Ok(written?),
        }
    }

    /// Deletes a logged file or folder. It is no error if there is none.
    pub async fn delete(&self, path: &str) -> Result<(), ArtifactError> {
        let path = normal(path)?;
        let Some(key) = self.key(&path) else { return Ok(()) };
        if self.logged(&path).await?.is_some() {
            return Ok(with_retries(|| self.store.delete(&key)).await?);
        }
        let keys: Vec<String> = self.below(&path).await?.into_iter().map(|it| it.key).collect();
        Ok(with_retries(|| self.store.delete_all(keys.clone())).await?)
    }

    /// `None`: the path is too long.
    fn key(&self, path: &str) -> Option<String> {
        let path = encode(path);
        let fits = path.len() <= PATH_BYTES_MAX
            && path.split('/').all(|name| name.len() <= NAME_BYTES_MAX);
        fits.then(|| format!("{}/{path}", self.root).trim_end_matches('/').to_owned())
    }

    async fn logged(&self, path: &str) -> Result<Option<File>, StoreError> {
        let Some(key) = self.key(path) else { return Ok(None) };
        match self.store.open_object(&key).await {
            Err(error) if error.is_not_found() => Ok(None),
            // A file system fails in another way if the path leads through a file.
            Err(_) if self.file_above(path).await?.is_some() => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// The logged file that is in the place of one of the path's folders.
    async fn file_above<'a>(&self, path: &'a str) -> Result<Option<&'a str>, StoreError> {
        for (end, _) in path.match_indices('/') {
            let Some(key) = self.key(&path[..end]) else { break };
            match self.store.open_object(&key).await {
                Err(error) if error.is_not_found() => {}
                opened => return opened.map(|_| Some(&path[..end])),
            }
        }
        Ok(None)
    }

    async fn below(&self, folder: &str) -> Result<Vec<store::ObjectInfo>, StoreError> {
        let Some(key) = self.key(folder) else { return Ok(Vec::new()) };
        match with_retries(|| self.store.list(&key)).await {
            Err(_) if self.file_above(folder).await?.is_some() => Ok(Vec::new()),
            listed => listed,
        }
    }

    /// The keys and sizes of the saved files by their paths, if `path` may lead to some.
    async fn saved(&self, path: &str) -> Result<BTreeMap<String, (String, u64)>, StoreError> {
        let mut files = BTreeMap::new();
        if self.shows_saved && !matches!(path.split('/').next(), Some("" | SAVED)) {
            return Ok(files);
        }
        let mut add = |folder: &str, tree: &Tree| {
            for (path, file) in tree.files() {
                files.insert(format!("{folder}{path}"), (file.key.clone(), file.bytes));
            }
        };
        let mut folder = String::new();
        if self.shows_saved {
            add(&format!("{SAVED}/"), &Tree::of_saved(&self.store, &self.id).await?);
            folder = format!("{SAVED}/{SAVED_MODEL}/");
        }
        let Some(model) = &self.model else { return Ok(files) };
        add(&folder, &Tree::of_model(&self.store, model).await?);
        // The model of a built-in algorithm has no tree.
        for object in self.store.list(model).await? {
            let name = object.key.rsplit('/').next().unwrap_or_default();
            if [keys::MODEL_WEIGHTS, keys::MODEL_DESCRIPTOR].contains(&name) {
                files.insert(format!("{folder}{name}"), (object.key.clone(), object.bytes));
            }
        }
        Ok(files)
    }
}

/// The headers of a download. With them, no browser shows the file as a page of the server.
pub fn download_headers(path: &str) -> [(&'static str, String); 4] {
    let name = path.rsplit('/').next().unwrap_or_default();
    let name = escape(name, |c| !c.is_ascii_alphanumeric() && !".-_".contains(c));
    [
        ("content-type", "application/octet-stream".to_owned()),
        ("content-disposition", format!("attachment; filename*=UTF-8''{name}")),
        ("x-content-type-options", "nosniff".to_owned()),
        ("content-security-policy", "sandbox; default-src 'none'".to_owned()),
    ]
}

/// A path without empty names and `.`.
fn normal(path: &str) -> Result<String, ArtifactError> {
    let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    if path.starts_with('/') || names.contains(&"..") {
        let shown: String = path.chars().take(200).collect();
        return Err(ArtifactError::Invalid(format!(
            "Invalid path {shown:?}: expected a relative path without `..`"
        )));
    }
    Ok(names.join("/"))
}

/// Replaces the characters that stores refuse, or to which they give a meaning: `c:` and `c|` count as drives.
fn encode(path: &str) -> String {
    escape(path, |c| c.is_ascii_control() || "%#\\:|".contains(c))
}

fn escape(text: &str, is_special: impl Fn(char) -> bool) -> String {
    let mut escaped = String::new();
    for c in text.chars() {
        if !is_special(c) {
            escaped.push(c);
            continue;
        }
        for byte in c.encode_utf8(&mut [0; 4]).bytes() {
            // Cannot fail.
            let _ = write!(escaped, "%{byte:02X}");
        }
    }
    escaped
}

fn decode(key: &str) -> String {
    let mut pieces = key.split('%');
    let mut path = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match piece.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => path.extend([byte.into()].into_iter().chain(piece[2..].chars())),
            None => path.extend(["%", piece]),
        }
    }
    path
}

#[cfg(test)]
mod tests;
