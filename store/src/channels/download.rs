//! Downloads a data channel (a job's named input) from an S3 server to this host.
//!
//! One process per host downloads while the others wait (`cache.rs`). Cached objects are not
//! downloaded again. Files are written sequentially, so an interrupted download resumes at the
//! file's length.

use std::collections::HashSet;
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};

use crate::channels::bucket::{BucketObject, BucketReader, ListOptions};
use crate::channels::cache::{SourceCache, append_to_object, pin_version, short_digest};
use crate::channels::concurrency::{AdaptiveLimiter, MAX_CONCURRENCY};
use crate::channels::file_list::{ChannelFile, FileList, FilePaths, ObjectList};
use crate::channels::listing::ChannelListing;
use crate::channels::local_names::{LocalNameMapper, is_valid_file_name, parent_key};
use crate::channels::select::BucketSource;
use crate::error::StoreError;

/// Bytes per request. `MAX_CONCURRENCY` requests of this size take 256 MiB of memory.
const CHUNK_BYTES: u64 = 4 << 20;

/// The progress of a download.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DownloadProgress {
    /// Another process on this host is downloading the same data.
    Waiting,
    /// The download is in progress.
    Fetching {
        /// Objects fully downloaded.
        objects: usize,
        /// Total number of objects.
        total_objects: usize,
        /// Bytes downloaded.
        bytes: u64,
        /// Total number of bytes.
        total_bytes: u64,
    },
}

/// The objects that a key refers to.
struct ResolvedKey {
    /// Sorted by key.
    objects: ObjectList,
    is_folder: bool,
}

/// An object and its copy on this host.
pub(super) struct LocalCopy<'a> {
    pub(super) object: &'a BucketObject,
    /// The path within the folder that the job reads.
    pub(super) relative_path: PathBuf,
    /// Identifies the content. `None` for an empty object that marks a folder.
    pub(super) id: Option<String>,
}

/// The part of an object that remains to be downloaded.
struct PendingDownload<'a> {
    object: &'a BucketObject,
    path: PathBuf,
    range: Range<u64>,
}

impl BucketReader {
    /// Downloads the object `key`, or all objects under the folder `key`, and returns the local
    /// path. An empty key means the whole bucket, and a trailing slash means a folder.
    ///
    /// The files must not be modified. They exist for as long as this process runs.
    pub async fn download(
        &self,
        key: &str,
        cache_root: &Path,
        on_progress: &mut dyn FnMut(DownloadProgress),
    ) -> Result<PathBuf, StoreError> {
        self.list_channel(key, ListOptions::compact())
            .await?
            .download(cache_root, on_progress)
            .await
    }

    /// Lists the object `key`, or all objects under the folder `key`.
    pub(super) async fn list_channel(
        &self,
        key: &str,
        options: ListOptions<'_>,
    ) -> Result<ChannelListing, StoreError> {
        let ResolvedKey { objects, is_folder } = self.resolve_key(key, options).await?;
        let folder = format!("{key}/");
        let prefix = match is_folder {
            true if key.is_empty() || key.ends_with('/') => key,
            true => &folder,
            false => parent_key(key),
        };

        let mut name_mapper = LocalNameMapper::new(&objects, prefix);
        let mut paths = FilePaths::default();
        let mut folder_markers = Vec::new();
        for position in 0..objects.len() {
            let object_key = objects.key(position);
            let path = name_mapper.assign_path(position, &object_key);
            if name_mapper.is_folder(position, &object_key) {
                folder_markers.push(ChannelFile { path, object: objects.get(position) });
            } else {
                paths.add(position, &object_key, path);
            }
        }

        Ok(ChannelListing {
            source: BucketSource::Server(self.clone()),
            cache_key: key.to_owned(),
            folder_name: is_folder.then(|| folder_name(key).to_owned()),
            files: FileList::new(objects, paths).into(),
            folder_markers: folder_markers.into(),
        })
    }

    /// Returns the cache folder (a *version*) that contains exactly `copies`, building it if
    /// necessary.
    pub(super) async fn ensure_version(
        &self,
        key: &str,
        copies: &[LocalCopy<'_>],
        cache_root: &Path,
        on_progress: &mut dyn FnMut(DownloadProgress),
    ) -> Result<PathBuf, StoreError> {
        copies.iter().try_for_each(|copy| self.check_downloadable(copy.object))?;
        let name = &version_name(copies);

        // `key` and `key/` share one cache entry.
        let source = format!("{} {}", self.url(), key.trim_end_matches('/'));
        let cache =
            SourceCache::open(cache_root, &source, || on_progress(DownloadProgress::Waiting))?;

        let version = match cache.find_version(name) {
            Some(version) => version,
            None => {
                let needed_ids: HashSet<&str> =
                    copies.iter().filter_map(|copy| copy.id.as_deref()).collect();
                cache.evict_unused(&|id| needed_ids.contains(id))?;
                self.download_missing(&cache, copies, on_progress).await?;
                let entries = copies.iter().map(|LocalCopy { relative_path, id, .. }| {
                    (
                        relative_path.as_path(),
                        id.as_ref().map(|id| cache.object_path_and_size(id).0),
                    )
                });
                cache.build_version(name, entries)?
            }
        };

        pin_version(&version)?;
        Ok(version)
    }

    /// Downloads whatever is not yet cached.
    async fn download_missing(
        &self,
        cache: &SourceCache,
        copies: &[LocalCopy<'_>],
        on_progress: &mut dyn FnMut(DownloadProgress),
    ) -> Result<(), StoreError> {
        let mut small_downloads = Vec::new();
        let mut large_downloads = Vec::new();
        let mut objects = 0;
        let mut bytes = 0;
        for LocalCopy { object, id, .. } in copies {
            let Some(id) = id else { continue };
            let (path, cached_bytes) = cache.object_path_and_size(id);
            bytes += cached_bytes;
            match object.bytes - cached_bytes.min(object.bytes) {
                0 => {
                    // Nothing is missing, but an empty object still needs its file.
                    append_to_object(&path, &[])?;
                    objects += 1;
                }
                missing_bytes => {
                    let download =
                        PendingDownload { object, path, range: cached_bytes..object.bytes };
                    if missing_bytes <= CHUNK_BYTES {
                        &mut small_downloads
                    } else {
                        &mut large_downloads
                    }
                    .push(download);
                }
            }
        }

        let files = copies.iter().filter(|copy| copy.id.is_some());
        let total_objects = files.clone().count();
        let total_bytes = files.map(|copy| copy.object.bytes).sum();
        let downloads = small_downloads.iter().chain(&large_downloads);
        cache.ensure_free_space(
            downloads.map(|download| download.range.end - download.range.start),
        )?;

        let limiter = &AdaptiveLimiter::new();
        let small_requests = small_downloads
            .iter()
            .map(|download| self.download_chunk(limiter, download, download.range.clone()));
        let large_requests = large_downloads.iter().flat_map(|download| {
            let starts = download.range.clone().step_by(CHUNK_BYTES as usize);
            starts.map(move |start| {
                self.download_chunk(
                    limiter,
                    download,
                    start..download.range.end.min(start + CHUNK_BYTES),
                )
            })
        });

        // A large object's chunks are appended to its file, so they must be yielded in order.
        let small_chunks = stream::iter(small_requests).buffer_unordered(MAX_CONCURRENCY);
        let mut chunks = small_chunks.chain(stream::iter(large_requests).buffered(MAX_CONCURRENCY));
        while let Some((download, end, content)) = chunks.try_next().await? {
            append_to_object(&download.path, &content)?;
            bytes += content.len() as u64;
            objects += usize::from(end == download.object.bytes);
            on_progress(DownloadProgress::Fetching { objects, total_objects, bytes, total_bytes });
        }
        Ok(())
    }

    async fn download_chunk<'a>(
        &self,
        limiter: &AdaptiveLimiter,
        download: &'a PendingDownload<'a>,
        range: Range<u64>,
    ) -> Result<(&'a PendingDownload<'a>, u64, Bytes), StoreError> {
        let end = range.end;
        Ok((download, end, limiter.run(self.read(download.object, range)).await?))
    }

    /// Returns the object `key` and the objects under `key/`. Permission for either one is enough,
    /// because policies often allow only `folder/*`, or forbid listing.
    pub async fn object_and_children(
        &self,
        key: &str,
    ) -> Result<(Option<BucketObject>, Vec<BucketObject>), StoreError> {
        let (object, children) =
            self.object_and_children_with(key, ListOptions::expanded()).await?;
        Ok((object, children.iter().collect()))
    }

    /// Like `object_and_children`, with the children in compact form.
    pub(super) async fn object_and_children_with(
        &self,
        key: &str,
        options: ListOptions<'_>,
    ) -> Result<(Option<BucketObject>, ObjectList), StoreError> {
        if key.is_empty() || key.ends_with('/') {
            return Ok((None, self.list_with(key, options).await?));
        }

        let object = match self.head_object(key).await {
            Err(error) if !matches!(error, StoreError::Denied { .. }) => return Err(error),
            object => object,
        };
        match (object, self.list_with(&format!("{key}/"), options).await) {
            (Ok(Some(object)), Err(StoreError::Denied { .. })) => {
                Ok((Some(object), ObjectList::default()))
            }
            (Ok(object), children) => Ok((object, children?)),
            (Err(access_error), Ok(children)) if children.is_empty() => Err(access_error),
            (Err(_), children) => Ok((None, children?)),
        }
    }

    /// Finds out whether a key is an object or a folder, and lists the folder.
    async fn resolve_key(
        &self,
        key: &str,
        options: ListOptions<'_>,
    ) -> Result<ResolvedKey, StoreError> {
        let key = key.to_owned();
        let location = self.location().clone();
        let (object, children) = self.object_and_children_with(&key, options).await?;
        let is_folder = !children.iter().all(|object| is_folder_marker(&object));

        match object {
            Some(object) if !is_folder => {
                Ok(ResolvedKey { objects: ObjectList::from_iter([object]), is_folder })
            }
            Some(object) if object.bytes > 0 => {
                let problem = format!(
                    "it is both an object and a folder ({} objects): write `{key}/` for the folder, or \
                     copy the object to another key",
                    children.len()
                );
                Err(self.unusable_key_error(&key, problem))
            }
            _ if is_folder => Ok(ResolvedKey { objects: children, is_folder }),
            _ => Err(StoreError::NotFound { key, location }),
        }
    }

    /// Rejects objects that cannot be downloaded or whose changes could not be detected.
    pub(super) fn check_downloadable(
        &self,
        BucketObject { key, etag, .. }: &BucketObject,
    ) -> Result<(), StoreError> {
        let problem = if key.split('/').any(|part| matches!(part, "." | "..")) {
            "keys with `.` or `..` between slashes cannot be requested: copy the object to another key"
        } else if etag.is_empty() {
            "its server provides no entity tag (ETag), which is needed to notice changes"
        } else {
            return Ok(());
        };
        Err(self.unusable_key_error(key, problem))
    }
}

/// Returns the local name for a downloaded folder: its own name if usable, otherwise `data`.
pub(super) fn folder_name(key: &str) -> &str {
    key.trim_end_matches('/')
        .rsplit('/')
        .next()
        .filter(|name| is_valid_file_name(name))
        .unwrap_or("data")
}

/// Derives a version's name from its paths and their content IDs.
pub(super) fn version_name(copies: &[LocalCopy<'_>]) -> String {
    let mut hasher = blake3::Hasher::new();
    for LocalCopy { relative_path, id, .. } in copies {
        hasher.update(format!("{relative_path:?} {id:?}\n").as_bytes());
    }
    hasher.finalize().to_hex()[..32].to_owned()
}

/// Returns whether an object is an empty folder marker, such as S3 consoles create.
fn is_folder_marker(object: &BucketObject) -> bool {
    object.bytes == 0 && object.key.ends_with('/')
}

/// Returns an ID that changes whenever the object's content does.
pub(super) fn content_id(BucketObject { key, bytes, etag }: &BucketObject) -> String {
    short_digest(&format!("{bytes} {etag} {key}"))
}
