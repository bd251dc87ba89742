//! Computes the digest of a data channel (a job's named input), used to check whether runs had the
//! same data. The digest depends on neither the host nor the data's location.
//!
//! Reading terabytes would take longer than many jobs, so only small datasets are hashed by
//! content. Each digest records what it covers: content, modification times or ETags.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::SystemTime;

use api::config::StoreSection;
use api::lock;
use api::provenance::{DataDigest, DigestCoverage};
use api::spec::address::SpecAddress;
use api::spec::buckets::{ObjectSelection, SelectionRule, bucket_and_key, is_object_uri};
use blake3::{Hash, Hasher};
use tokio::task::yield_now;

use crate::blocking::run_off_runtime;
use crate::buckets::{local_path, resolve_selection};
use crate::channels::bucket::{BucketObject, BucketReader, ListOptions};
use crate::channels::select::{BucketSource, SelectedObjects, direct_local_path, select_objects};
use crate::confined::{self, Sandbox};
use crate::encryption::bucket_files::{self, BucketFileReader};
use crate::error::StoreError;

/// Data within both this limit and `MAX_HASHED_FILES` is hashed by content, which takes about a
/// second.
const MAX_HASHED_BYTES: u64 = 256 << 20;
const MAX_HASHED_FILES: u64 = 10_000;
/// Bytes hashed between cancellation points.
const HASH_CHUNK_BYTES: u64 = 1 << 20;
/// Maximum number of cached file hashes.
const MAX_CACHED_HASHES: usize = 200_000;
/// Hashes of younger files are not cached, because such a file could change again without getting a
/// new timestamp.
const MIN_CACHEABLE_AGE_SECONDS: i64 = 3;

/// A file's device, inode, size and ctime (seconds, nanoseconds). Unlike mtime, ctime cannot be set
/// back.
type FileFingerprint = (u64, u64, u64, i64, i64);

static HASH_CACHE: Mutex<BTreeMap<FileFingerprint, Hash>> = Mutex::new(BTreeMap::new());

/// Computes the digest of the data at `uri` without downloading it.
///
/// # Errors
/// Fails if there is no data or it cannot be listed.
pub async fn digest_channel(
    uri: String,
    selection: Option<ObjectSelection>,
    store: StoreSection,
) -> Result<DataDigest, StoreError> {
    compute_digest(DigestBuilder::default(), uri, selection, store).await
}

/// Computes a digest like `digest_channel`, but hashes file contents regardless of size. Hashes are
/// cached, so this process rereads only files that have changed.
///
/// # Errors
/// Fails if there is no data or it cannot be listed.
pub async fn digest_content(
    uri: String,
    selection: Option<ObjectSelection>,
    store: StoreSection,
) -> Result<DataDigest, StoreError> {
    compute_digest(
        DigestBuilder { always_hash_content: true, ..DigestBuilder::default() },
        uri,
        selection,
        store,
    )
    .await
}

async fn compute_digest(
    mut builder: DigestBuilder,
    uri: String,
    selection: Option<ObjectSelection>,
    store: StoreSection,
) -> Result<DataDigest, StoreError> {
    run_off_runtime(move || async move {
        confined::check_access(&SpecAddress::Read(uri.clone()))?;

        // Digest an augmented manifest as a plain file. This covers its labels and URIs, but not
        // the files that it refers to.
        let selection = selection.filter(|it| it.rule != SelectionRule::Augmented);
        let selection = selection.map(|it| resolve_selection(&it, &uri, &store));

        let path = match selection.as_ref().filter(|_| is_object_uri(&uri)) {
            Some(selection) => direct_local_path(&uri, selection),
            None => local_path(&uri, &store)?,
        };
        if let Some(path) = path {
            let sandbox = Sandbox::for_reading(&path)?;
            let root = path.clone();
            let result = sandbox.run(async move { digest_path(builder, &root).await }).await;
            return result.map_err(|error| StoreError::from_local_io(&path, &error));
        }

        let Some(selection) = selection else {
            let (bucket, key) = bucket_and_key(&uri).unwrap_or((uri.as_str(), ""));
            let (object, children) = BucketReader::open(&store, bucket)?
                .object_and_children_with(key, ListOptions::compact())
                .await?;
            let relative_key = |object: &BucketObject| {
                object.key.strip_prefix(key).unwrap_or(&object.key).to_owned()
            };
            let objects = object.into_iter().chain(children.iter());
            return Ok(digest_objects(
                objects
                    .map(|object| (relative_key(&object).trim_start_matches('/').into(), object)),
            ));
        };

        let SelectedObjects { source, files, .. } =
            select_objects(&uri, &selection, &store, ListOptions::compact()).await?;
        let BucketSource::Folder(bucket) = source else {
            return Ok(digest_objects(files.iter().map(|file| (file.path, file.object))));
        };

        for file in files.iter() {
            let path = bucket.join(&file.object.key);
            let metadata =
                path.metadata().map_err(|error| StoreError::from_local_io(&path, &error))?;
            builder.add_file(&file.path, path, &metadata);
            yield_now().await;
        }
        builder.finish().await.map_err(|error| StoreError::from_local_io(&bucket, &error))
    })
    .await
}

/// Digests a local file or folder, following symlinks. Skips pipes, devices and entries that the
/// job could not access either.
async fn digest_path(mut builder: DigestBuilder, root: &Path) -> io::Result<DataDigest> {
    let metadata = root.metadata()?;
    if !metadata.is_dir() && !metadata.is_file() {
        return Err(io::Error::other("it is neither a file nor a folder"));
    }

    let mut visited_folders = BTreeSet::new();
    let mut pending_paths = vec![root.to_owned()];
    while let Some(path) = pending_paths.pop() {
        // Yield so that the walk can be cancelled.
        yield_now().await;
        let Ok(metadata) = path.metadata() else { continue };
        if metadata.is_file() {
            builder.add_file(path.strip_prefix(root).unwrap_or(&path), path.clone(), &metadata);
        } else if metadata.is_dir() && visited_folders.insert((metadata.dev(), metadata.ino())) {
            let entries = match crate::nfs::read_dir(&path) {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => continue,
                entries => entries?,
            };
            let child_names = entries.map(|entry| Ok(entry?.file_name()));
            let child_names = child_names.collect::<io::Result<BTreeSet<_>>>()?;
            pending_paths.extend(
                child_names.iter().rev().filter(|name| *name != ".git").map(|it| path.join(it)),
            );
        } else if metadata.is_dir() {
            // This folder was already visited through another path, possibly a cycle.
            builder.add_link(path.strip_prefix(root).unwrap_or(&path), &path);
        }
    }

    builder.finish().await
}

fn digest_objects(objects: impl Iterator<Item = (PathBuf, BucketObject)>) -> DataDigest {
    let mut hasher = Hasher::new();
    let mut files = 0;
    let mut bytes = 0;
    for (name, object) in objects {
        hash_entry(&mut hasher, &name, object.bytes, object.etag.as_bytes());
        files += 1;
        bytes += object.bytes;
    }
    DataDigest { digest: finalize_hex(&hasher), coverage: DigestCoverage::EntityTags, files, bytes }
}

/// Accumulates a channel's files, which must be added in name order.
#[derive(Default)]
struct DigestBuilder {
    always_hash_content: bool,
    file_count: u64,
    bytes: u64,
    /// Hashes file names, sizes and modification times.
    metadata_hasher: Hasher,
    /// Hashes symlinks to folders and, in `finish`, the file contents.
    content_hasher: Hasher,
    /// The name, path and size of each file, collected while the data is small enough to hash.
    files_to_hash: Vec<(PathBuf, PathBuf, u64)>,
}

impl DigestBuilder {
    fn add_file(&mut self, name: &Path, path: PathBuf, metadata: &Metadata) {
        let bytes = bucket_files::plaintext_size(&path, metadata);
        (self.file_count, self.bytes) = (self.file_count + 1, self.bytes.saturating_add(bytes));
        let mtime = format!("{}.{}", metadata.mtime(), metadata.mtime_nsec());
        hash_entry(&mut self.metadata_hasher, name, bytes, mtime.as_bytes());
        if self.should_hash_content() {
            self.files_to_hash.push((name.to_owned(), path, bytes));
        }
    }

    fn add_link(&mut self, name: &Path, path: &Path) {
        let target = fs::read_link(path).unwrap_or_default();
        for hasher in [&mut self.metadata_hasher, &mut self.content_hasher] {
            // A size of `u64::MAX` distinguishes a link from a file.
            hash_entry(hasher, name, u64::MAX, target.as_os_str().as_bytes());
        }
    }

    fn should_hash_content(&self) -> bool {
        self.always_hash_content
            || (self.file_count <= MAX_HASHED_FILES && self.bytes <= MAX_HASHED_BYTES)
    }

    async fn finish(mut self) -> io::Result<DataDigest> {
        let files = self.file_count;
        let bytes = self.bytes;
        if !self.should_hash_content() {
            return Ok(DataDigest {
                digest: finalize_hex(&self.metadata_hasher),
                coverage: DigestCoverage::Times,
                files,
                bytes,
            });
        }

        for (name, path, bytes) in &self.files_to_hash {
            let content_hash = hash_file(path, *bytes, self.always_hash_content).await?;
            hash_entry(&mut self.content_hasher, name, *bytes, content_hash.as_bytes());
            yield_now().await;
        }
        Ok(DataDigest {
            digest: finalize_hex(&self.content_hasher),
            coverage: DigestCoverage::Content,
            files,
            bytes,
        })
    }
}

/// Hashes the first `bytes` bytes of a file.
async fn hash_file(path: &Path, bytes: u64, should_cache: bool) -> io::Result<Hash> {
    let file = BucketFileReader::open(path)?;
    let metadata = &file.metadata;
    let fingerprint =
        (metadata.dev(), metadata.ino(), bytes, metadata.ctime(), metadata.ctime_nsec());
    if let Some(cached_hash) = lock(&HASH_CACHE).get(&fingerprint).copied() {
        return Ok(cached_hash);
    }

    let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs() as i64);
    let mut hasher = Hasher::new();
    // The file may have shrunk since it was listed.
    let bytes = bytes.min(file.bytes);
    for offset in (0..bytes).step_by(HASH_CHUNK_BYTES as usize) {
        hasher.update(&file.read(offset..bytes.min(offset + HASH_CHUNK_BYTES))?);
        yield_now().await;
    }

    if should_cache && now - metadata.ctime() > MIN_CACHEABLE_AGE_SECONDS {
        let mut cache = lock(&HASH_CACHE);
        if cache.len() >= MAX_CACHED_HASHES {
            cache.clear();
        }
        cache.insert(fingerprint, hasher.finalize());
    }
    Ok(hasher.finalize())
}

/// Adds one entry to the hash. Length prefixes keep the fields unambiguous.
fn hash_entry(hasher: &mut Hasher, name: &Path, bytes: u64, version: &[u8]) {
    for part in [name.as_os_str().as_bytes(), &bytes.to_le_bytes(), version] {
        hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
}

fn finalize_hex(hasher: &Hasher) -> String {
    hasher.finalize().to_hex()[..32].to_owned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn digest(path: &Path) -> Result<DataDigest, StoreError> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let uri = format!("file://{}", path.display());
        runtime.block_on(digest_channel(uri, None, StoreSection::default()))
    }

    #[test]
    fn small_datasets_are_digested_by_content() {
        let folder = tempfile::tempdir().expect("a folder");
        let digest_files = |name: &str, files: &[(&str, &str)]| {
            let root = folder.path().join(name);
            for (name, text) in files {
                fs::create_dir_all(root.join(name).parent().expect("one")).expect("created");
                fs::write(root.join(name), text).expect("written");
            }
            symlink(".", root.join("circle")).expect("linked");
            symlink("nowhere", root.join("broken")).expect("linked");
            digest(&root).expect("a digest")
        };

        let baseline = digest_files("a", &[("cat/1", "ab"), ("dog 2", "c")]);
        assert_eq!(
            (baseline.coverage, baseline.files, baseline.bytes),
            (DigestCoverage::Content, 2, 3)
        );
        assert_eq!(
            digest_files("b", &[("dog 2", "c"), ("cat/1", "ab"), (".git/index", "x")]),
            baseline
        );
        assert_ne!(digest_files("c", &[("cat/1", "ax"), ("dog 2", "c")]).digest, baseline.digest);
        assert_ne!(digest_files("d", &[("cat/1", "a"), ("dog 2", "bc")]).digest, baseline.digest);
        assert_ne!(digest_files("e", &[("dog/1", "ab"), ("dog 2", "c")]).digest, baseline.digest);

        assert!(digest(&folder.path().join("absent")).is_err());
        assert!(digest(Path::new("/dev/zero")).is_err());
    }

    #[test]
    fn large_datasets_are_digested_by_mtime() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("large");
        let file = fs::File::create(&path).expect("created");
        file.set_len(MAX_HASHED_BYTES + 1).expect("grown");

        let baseline = digest(&path).expect("a digest");
        assert_eq!(
            (baseline.coverage, &baseline),
            (DigestCoverage::Times, &digest(&path).expect("a digest"))
        );

        file.set_modified(SystemTime::UNIX_EPOCH).expect("set");
        assert_ne!(digest(&path).expect("a digest").digest, baseline.digest);
    }
}
