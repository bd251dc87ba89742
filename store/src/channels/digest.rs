//! The digest of a data channel, by which runs are compared. It does not depend on the host, nor on where the data are.
//!
//! Reading terabytes would take longer than many jobs. So only small data are read, and the digest says what it covers.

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
use api::provenance::{DataDigest, DigestOf};
use api::spec::address::Address;
use api::spec::buckets::{Rule, Selection, bucket_and_key, is_object};
use blake3::{Hash, Hasher};
use tokio::task::yield_now;

use crate::blocking::off_runtime;
use crate::buckets::{local_path, located};
use crate::channels::bucket::{Bucket, Object};
use crate::channels::select::{Selected, Source, in_place, select};
use crate::confined::{self, Sandbox};
use crate::encryption::bucket_files::{self, Reader};
use crate::error::StoreError;

/// Data up to both limits are read, which takes about a second.
const READ_BYTES_MAX: u64 = 256 << 20;
const READ_FILES_MAX: u64 = 10_000;
/// So much of a file is read before the work can be cancelled.
const PART_BYTES: u64 = 1 << 20;
/// Most files whose hashes are remembered.
const KNOWN_MAX: usize = 200_000;
/// A file that has changed within so many seconds can change again without a new time.
const SETTLED_SECONDS: i64 = 3;

/// Device, inode, size and time of the last change of a file, which no program can set back.
type Stamp = (u64, u64, u64, i64, i64);

static KNOWN: Mutex<BTreeMap<Stamp, Hash>> = Mutex::new(BTreeMap::new());

/// The digest of the data at the address of a channel. Nothing is downloaded.
///
/// # Errors
/// If there are no data, or they cannot be listed.
pub async fn digest_channel(
    uri: String,
    selection: Option<Selection>,
    store: StoreSection,
) -> Result<DataDigest, StoreError> {
    digest_into(Files::default(), uri, selection, store).await
}

/// The same, but files are read however large they are. This process reads a file again only if it has changed.
///
/// # Errors
/// The same.
pub async fn digest_content(
    uri: String,
    selection: Option<Selection>,
    store: StoreSection,
) -> Result<DataDigest, StoreError> {
    digest_into(Files { reads_all: true, ..Files::default() }, uri, selection, store).await
}

async fn digest_into(
    mut files: Files,
    uri: String,
    selection: Option<Selection>,
    store: StoreSection,
) -> Result<DataDigest, StoreError> {
    off_runtime(move || async move {
        confined::check(&Address::Read(uri.clone()))?;
        // The digest of an augmented manifest covers its labels and addresses, but not its files.
        let selection = selection.filter(|it| it.rule != Rule::Augmented);
        let selection = selection.map(|it| located(&it, &uri, &store));
        let path = match selection.as_ref().filter(|_| is_object(&uri)) {
            Some(selection) => in_place(&uri, selection),
            None => local_path(&uri, &store)?,
        };
        if let Some(path) = path {
            let (sandbox, root) = (Sandbox::reading(&path)?, path.clone());
            let found = sandbox.run(async move { of_path(files, &root).await }).await;
            return found.map_err(|error| StoreError::host(&path, &error));
        }
        let Some(selection) = selection else {
            let (bucket, key) = bucket_and_key(&uri).unwrap_or((uri.as_str(), ""));
            let (object, below) = Bucket::open(&store, bucket)?.at(key).await?;
            let name = |it: &Object| it.key.strip_prefix(key).unwrap_or(&it.key).to_owned();
            let objects = object.iter().chain(&below);
            return Ok(of_objects(objects.map(|it| (name(it).trim_start_matches('/').into(), it))));
        };
        let Selected { source, objects, .. } = select(&uri, &selection, &store, usize::MAX).await?;
        let Source::Folder(bucket) = source else {
            return Ok(of_objects(objects.iter().map(|(name, object)| (name.clone(), object))));
        };
        for (name, object) in &objects {
            let path = bucket.join(&object.key);
            let found = path.metadata().map_err(|error| StoreError::host(&path, &error))?;
            files.add(name, path, &found);
            yield_now().await;
        }
        files.digest().await.map_err(|error| StoreError::host(&bucket, &error))
    })
    .await
}

/// Links are followed. What the program cannot reach either is left out, and so are pipes and devices.
async fn of_path(mut files: Files, root: &Path) -> io::Result<DataDigest> {
    let found = root.metadata()?;
    if !found.is_dir() && !found.is_file() {
        return Err(io::Error::other("it is neither a file nor a folder"));
    }
    let (mut seen, mut todo) = (BTreeSet::new(), vec![root.to_owned()]);
    while let Some(path) = todo.pop() {
        // Here it ends if nobody waits for it.
        yield_now().await;
        let Ok(found) = path.metadata() else { continue };
        if found.is_file() {
            files.add(path.strip_prefix(root).unwrap_or(&path), path.clone(), &found);
        } else if found.is_dir() && seen.insert((found.dev(), found.ino())) {
            let entries = match fs::read_dir(&path) {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => continue,
                entries => entries?,
            };
            let inside = entries.map(|entry| Ok(entry?.file_name()));
            let inside = inside.collect::<io::Result<BTreeSet<_>>>()?;
            todo.extend(inside.iter().rev().filter(|name| *name != ".git").map(|it| path.join(it)));
        } else if found.is_dir() {
            // A second way to a folder, perhaps in a circle.
            files.add_link(path.strip_prefix(root).unwrap_or(&path), &path);
        }
    }
    files.digest().await
}

fn of_objects<'a>(objects: impl Iterator<Item = (PathBuf, &'a Object)>) -> DataDigest {
    let (mut hash, mut files, mut bytes) = (Hasher::new(), 0, 0);
    for (name, object) in objects {
        add(&mut hash, &name, object.bytes, object.etag.as_bytes());
        (files, bytes) = (files + 1, bytes + object.bytes);
    }
    DataDigest { digest: text(&hash), of: DigestOf::EntityTags, files, bytes }
}

/// The files of a channel, in the order of their names.
#[derive(Default)]
struct Files {
    reads_all: bool,
    count: u64,
    bytes: u64,
    /// Of their names, sizes and times.
    listing: Hasher,
    /// Of the links to folders, and at the end of the content.
    content: Hasher,
    /// Their names, paths and sizes, as long as they are few enough to be read.
    first: Vec<(PathBuf, PathBuf, u64)>,
}

impl Files {
    fn add(&mut self, name: &Path, path: PathBuf, found: &Metadata) {
        let bytes = bucket_files::size(&path, found);
        (self.count, self.bytes) = (self.count + 1, self.bytes.saturating_add(bytes));
        let time = format!("{}.{}", found.mtime(), found.mtime_nsec());
        add(&mut self.listing, name, bytes, time.as_bytes());
        if self.is_small() {
            self.first.push((name.to_owned(), path, bytes));
        }
    }

    fn add_link(&mut self, name: &Path, path: &Path) {
        let target = fs::read_link(path).unwrap_or_default();
        for hash in [&mut self.listing, &mut self.content] {
            add(hash, name, u64::MAX, target.as_os_str().as_bytes());
        }
    }

    fn is_small(&self) -> bool {
        self.reads_all || (self.count <= READ_FILES_MAX && self.bytes <= READ_BYTES_MAX)
    }

    async fn digest(mut self) -> io::Result<DataDigest> {
        let (files, bytes) = (self.count, self.bytes);
        if !self.is_small() {
            return Ok(DataDigest {
                digest: text(&self.listing),
                of: DigestOf::Times,
                files,
                bytes,
            });
        }
        for (name, path, bytes) in &self.first {
            let content = hash_of(path, *bytes, self.reads_all).await?;
            add(&mut self.content, name, *bytes, content.as_bytes());
            yield_now().await;
        }
        Ok(DataDigest { digest: text(&self.content), of: DigestOf::Content, files, bytes })
    }
}

/// The hash of the first bytes of a file.
async fn hash_of(path: &Path, bytes: u64, remembers: bool) -> io::Result<Hash> {
    let file = Reader::open(path)?;
    let found = &file.metadata;
    let stamp = (found.dev(), found.ino(), bytes, found.ctime(), found.ctime_nsec());
    if let Some(hash) = lock(&KNOWN).get(&stamp).copied() {
        return Ok(hash);
    }
    let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs() as i64);
    let mut hasher = Hasher::new();
    // It may have become shorter.
    let bytes = bytes.min(file.bytes);
    for begin in (0..bytes).step_by(PART_BYTES as usize) {
        hasher.update(&file.read(begin..bytes.min(begin + PART_BYTES))?);
        yield_now().await;
    }
    if remembers && now - found.ctime() > SETTLED_SECONDS {
        let mut known = lock(&KNOWN);
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(stamp, hasher.finalize());
    }
    Ok(hasher.finalize())
}

/// The lengths keep the parts apart.
fn add(hash: &mut Hasher, name: &Path, bytes: u64, version: &[u8]) {
    for part in [name.as_os_str().as_bytes(), &bytes.to_le_bytes(), version] {
        hash.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
}

fn text(hash: &Hasher) -> String {
    hash.finalize().to_hex()[..32].to_owned()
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
    fn small_data_are_known_by_their_content() {
        let folder = tempfile::tempdir().expect("a folder");
        let of = |name: &str, files: &[(&str, &str)]| {
            let root = folder.path().join(name);
            for (name, text) in files {
                fs::create_dir_all(root.join(name).parent().expect("one")).expect("created");
                fs::write(root.join(name), text).expect("written");
            }
            symlink(".", root.join("circle")).expect("linked");
            symlink("nowhere", root.join("broken")).expect("linked");
            digest(&root).expect("a digest")
        };
        let first = of("a", &[("cat/1", "ab"), ("dog 2", "c")]);
        assert_eq!((first.of, first.files, first.bytes), (DigestOf::Content, 2, 3));
        assert_eq!(of("b", &[("dog 2", "c"), ("cat/1", "ab"), (".git/index", "x")]), first);
        assert_ne!(of("c", &[("cat/1", "ax"), ("dog 2", "c")]).digest, first.digest);
        assert_ne!(of("d", &[("cat/1", "a"), ("dog 2", "bc")]).digest, first.digest);
        assert_ne!(of("e", &[("dog/1", "ab"), ("dog 2", "c")]).digest, first.digest);
        assert!(digest(&folder.path().join("absent")).is_err());
        assert!(digest(Path::new("/dev/zero")).is_err());
    }

    #[test]
    fn large_data_are_known_by_their_times() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("large");
        let file = fs::File::create(&path).expect("created");
        file.set_len(READ_BYTES_MAX + 1).expect("grown");
        let first = digest(&path).expect("a digest");
        assert_eq!((first.of, &first), (DigestOf::Times, &digest(&path).expect("a digest")));
        file.set_modified(SystemTime::UNIX_EPOCH).expect("set");
        assert_ne!(digest(&path).expect("a digest").digest, first.digest);
    }
}
