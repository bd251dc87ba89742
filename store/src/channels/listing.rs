//! The files of a data channel (a job's named input), as one listing found them. A listing can be
//! downloaded, or read range by range with a [`ChannelReader`](super::reader::ChannelReader).

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::config::StoreSection;
use serde::{Deserialize, Serialize};

use super::bucket::{BucketObject, BucketReader};
use super::download::{DownloadProgress, LocalCopy, content_id, folder_name};
use super::file_list::{ChannelFile, FileList, FilePaths, ObjectList};
use super::select::{BucketSource, link_into_cache, local_modification_time, stat_local_object};
use crate::buckets::BucketBackend;
use crate::encryption::bucket_files::is_encrypted;
use crate::error::StoreError;

/// The files of a channel. Clones share their memory.
#[derive(Clone, Debug)]
pub struct ChannelListing {
    pub(super) source: BucketSource,
    /// Identifies the channel's download among those from the same bucket.
    pub(super) cache_key: String,
    /// The local name of the channel's folder, or `None` if the channel is a single file.
    pub(super) folder_name: Option<String>,
    pub(super) files: Arc<FileList>,
    /// The empty objects that stand for folders.
    pub(super) folder_markers: Arc<[ChannelFile]>,
}

/// A listing without its connection, for sending to another process on this host.
#[derive(Debug, Serialize, Deserialize)]
pub struct DetachedListing {
    source: SourceName,
    cache_key: String,
    folder_name: Option<String>,
    files: FileList,
    folder_markers: Vec<ChannelFile>,
}

#[derive(Debug, Serialize, Deserialize)]
enum SourceName {
    Folder(PathBuf),
    Bucket(String),
}

impl DetachedListing {
    /// Reverses [`ChannelListing::detach`].
    pub fn connect(self, store: &StoreSection) -> Result<ChannelListing, StoreError> {
        // This call registers whether the buckets folder is encrypted.
        BucketBackend::from_config(store);

        let Self { source, cache_key, folder_name, files, folder_markers } = self;
        let source = match source {
            SourceName::Folder(folder) => BucketSource::Folder(folder),
            SourceName::Bucket(name) => BucketSource::Server(BucketReader::open(store, &name)?),
        };
        Ok(ChannelListing {
            source,
            cache_key,
            folder_name,
            files: files.into(),
            folder_markers: folder_markers.into(),
        })
    }
}

impl ChannelListing {
    /// Lists a local file or folder.
    pub(super) fn from_path(path: &Path, on_progress: &dyn Fn(usize)) -> Result<Self, StoreError> {
        let to_store_error = |error| StoreError::from_local_io(path, &error);
        let is_folder = path.metadata().map_err(to_store_error)?.is_dir();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let folder = path.parent().filter(|_| !is_folder).unwrap_or(path);

        let mut keys = match is_folder {
            true => child_keys(path, "").map_err(to_store_error)?,
            false => vec![name.clone()],
        };

        let mut objects = ObjectList::default();
        let mut paths = FilePaths::default();
        while let Some(key) = keys.pop() {
            let entry = folder.join(&key);
            if entry.is_dir() {
                // An encrypted bucket's download skips links to folders too.
                let is_skipped = entry.is_symlink()
                    && (is_encrypted(path) || is_cycle(&entry).map_err(to_store_error)?);
                if !is_skipped {
                    keys.extend(child_keys(&entry, &format!("{key}/")).map_err(to_store_error)?);
                }
            } else if let Some(object) = stat_local_object(folder, &key).filter(|_| entry.is_file())
            {
                paths.add(objects.len(), &object.key, key.into());
                objects.push(&object);
                on_progress(objects.len());
            } else if !key.split('/').any(|name| name.starts_with('.')) {
                return Err(StoreError::Host {
                    path: entry.display().to_string(),
                    problem: "expected a file or a link to one: fix it, or move it elsewhere"
                        .into(),
                });
            }
        }

        Ok(Self {
            source: BucketSource::Folder(folder.to_owned()),
            folder_name: is_folder.then(|| folder_name(&name).to_owned()),
            cache_key: name,
            files: FileList::new(objects, paths).into(),
            folder_markers: Arc::default(),
        })
    }

    /// Converts the listing into a form that can be serialized.
    pub fn detach(self) -> DetachedListing {
        let Self { source, cache_key, folder_name, files, folder_markers } = self;
        let source = match source {
            BucketSource::Folder(folder) => SourceName::Folder(folder),
            BucketSource::Server(bucket) => SourceName::Bucket(bucket.name),
        };
        let files = Arc::unwrap_or_clone(files);
        let folder_markers = folder_markers.to_vec();
        DetachedListing { source, cache_key, folder_name, files, folder_markers }
    }

    /// Returns the files, sorted by path.
    pub fn files(&self) -> impl ExactSizeIterator<Item = ChannelFile> {
        self.files.iter()
    }

    /// Returns the number of files.
    pub fn file_count(&self) -> usize {
        self.files.len()
    }

    /// Returns file number `file`.
    pub fn file(&self, file: usize) -> ChannelFile {
        self.files.get(file)
    }

    /// Returns a file's path within the channel.
    pub fn file_path(&self, file: usize) -> PathBuf {
        self.files.path(file)
    }

    /// Returns a file's size, without decompressing its entry.
    pub fn file_size(&self, file: usize) -> u64 {
        self.files.size(file)
    }

    /// Returns the size of each file.
    pub fn file_sizes(&self) -> impl Iterator<Item = u64> {
        (0..self.file_count()).map(|file| self.file_size(file))
    }

    /// Returns a string that changes with a file's content, and is the same on every host.
    pub fn file_version(&self, file: &ChannelFile) -> String {
        match self.source {
            BucketSource::Server(_) => file.object.etag.clone(),
            // A local file's ETag contains its inode number, which differs between copies.
            BucketSource::Folder(_) => local_modification_time(&file.object).to_owned(),
        }
    }

    /// Returns the folders that exist even if they contain no file.
    pub fn explicit_folders(&self) -> impl Iterator<Item = &Path> {
        self.folder_markers.iter().map(|marker| marker.path.as_path())
    }

    /// Returns the file's name if the channel is a single file instead of a folder.
    pub fn single_file(&self) -> Option<PathBuf> {
        self.files().next().filter(|_| self.folder_name.is_none()).map(|file| file.path)
    }

    /// Returns the size of all files.
    pub fn total_bytes(&self) -> u64 {
        self.file_sizes().sum()
    }

    /// Removes the files at `positions`.
    pub fn remove_files(&mut self, positions: &BTreeSet<usize>) {
        let remaining = (0..self.file_count()).filter(|position| !positions.contains(position));
        let files: FileList = remaining.map(|position| self.file(position)).collect();
        self.files = Arc::new(files);
    }

    /// Keeps only the files at `positions`. Shards with different names are cached separately, so
    /// that the processes of one host neither wait for nor evict each other's downloads.
    pub fn retain_shard(&mut self, shard_name: &str, positions: &BTreeSet<usize>) {
        self.files = Arc::new(positions.iter().map(|position| self.file(*position)).collect());
        self.folder_markers = Arc::default();
        self.cache_key = format!("{} shard {shard_name}", self.cache_key);
    }

    /// Copies the files to this host's cache, and returns the local file or folder.
    ///
    /// The files must not be modified. They exist for as long as this process runs.
    pub(super) async fn download(
        &self,
        cache_root: &Path,
        on_progress: &mut dyn FnMut(DownloadProgress),
    ) -> Result<PathBuf, StoreError> {
        let files = Vec::from_iter(self.files());
        let copies = self.local_copies(&files);
        let version = match &self.source {
            BucketSource::Server(bucket) => {
                bucket.ensure_version(&self.cache_key, &copies, cache_root, on_progress).await?
            }
            BucketSource::Folder(bucket) => {
                link_into_cache(bucket, &self.cache_key, &copies, cache_root, on_progress)?
            }
        };
        Ok(version.join(self.single_file().as_deref().unwrap_or(self.root())))
    }

    /// Returns a relative folder for mounting the files. Like a download's path, it changes with
    /// the data, because programs use paths as cache keys.
    pub fn mount_path(&self) -> PathBuf {
        let mut hasher = blake3::Hasher::new();
        for ChannelFile { path, object } in self.files().chain(self.folder_markers.iter().cloned())
        {
            let BucketObject { key, bytes, etag } = object;
            hasher.update(format!("{}\0{bytes} {etag} {key}\0", path.display()).as_bytes());
        }

        let mut path = PathBuf::from(&hasher.finalize().to_hex()[..32]);
        path.extend(&self.folder_name);
        path
    }

    /// Returns the subfolder of a download that holds the files. An empty shard has none.
    fn root(&self) -> &Path {
        let subfolder = self.folder_name.as_deref().filter(|_| !self.files.is_empty());
        Path::new(subfolder.unwrap_or_default())
    }

    fn local_copies<'a>(&'a self, files: &'a [ChannelFile]) -> Vec<LocalCopy<'a>> {
        let files = files.iter().map(|file| (file, Some(content_id(&file.object))));
        let folders = self.folder_markers.iter().map(|marker| (marker, None));
        files
            .chain(folders)
            .map(|(file, id)| LocalCopy {
                object: &file.object,
                relative_path: self.root().join(&file.path),
                id,
            })
            .collect()
    }
}

/// Returns the keys of a folder's entries in descending order, so that a stack yields them sorted.
fn child_keys(folder: &Path, folder_key: &str) -> io::Result<Vec<String>> {
    let mut keys = Vec::new();
    for entry in crate::nfs::read_dir(folder)? {
        keys.push([folder_key, entry?.file_name().to_string_lossy().as_ref()].concat());
    }
    keys.sort_unstable_by(|left, right| right.cmp(left));
    Ok(keys)
}

/// Returns whether a link leads to one of the folders above it.
fn is_cycle(link: &Path) -> io::Result<bool> {
    let target = link.canonicalize()?;
    Ok(link.ancestors().skip(1).any(|folder| folder.canonicalize().is_ok_and(|it| it == target)))
}
