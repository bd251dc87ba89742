//! The files of buckets, which are encrypted if the store is a folder with a key.
//!
//! Many parts of the program know such a file only by its path. So the keys are found by the path, too:
//! [`Buckets::of`](crate::Buckets::of), from which all these paths come, notes which folders are encrypted.
//!
//! A file has the format of other objects, but its own first bytes, and its key does not depend on its name, because it gets
//! there by a rename. Files without these bytes are read as they are: earlier releases or users have put them there.

use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use api::config::EncryptionSection;
use api::lock;
use bytes::Bytes;
use futures::{Stream, stream};

use super::keyring::{Keyring, MARK};
use super::sealed_store::{Sealing, open_all, sealed_range};
use super::sealing::{self, HEADER_BYTES, ObjectKey, SEGMENT_BYTES, SealError};
use super::store_key::StoreKey;

const MAGIC: [u8; 8] = *b"COHORT\xe5\x02";
/// Stands for the name in the key of every file.
const NAME: &str = "buckets";
/// So much of a file is read at once.
const READ_BYTES: u64 = 256 << 10;

/// An encrypted folder of buckets.
struct Folder {
    path: PathBuf,
    section: EncryptionSection,
    /// Loaded when they are first needed.
    keys: Mutex<Option<Arc<Keyring>>>,
}

static FOLDERS: Mutex<Vec<Arc<Folder>>> = Mutex::new(Vec::new());

/// Notes the folder with the buckets of a store, if that is encrypted. Without a key, its files then cannot be used.
pub(crate) fn note(path: &Path, section: &EncryptionSection) {
    let has_key = *section != EncryptionSection::default();
    if !has_key && !path.with_file_name(MARK).exists() {
        return;
    }
    let mut folders = lock(&FOLDERS);
    if !folders.iter().any(|it| it.path == path && (it.section == *section || !has_key)) {
        let (path, section) = (path.to_owned(), section.clone());
        folders.retain(|it| it.path != path);
        folders.push(Arc::new(Folder { path, section, keys: Mutex::default() }));
    }
}

fn folder_of(path: &Path) -> Option<Arc<Folder>> {
    lock(&FOLDERS).iter().find(|it| path.starts_with(&it.path)).cloned()
}

/// Whether a path is among encrypted buckets.
pub(crate) fn is_encrypted(path: &Path) -> bool {
    folder_of(path).is_some()
}

impl Folder {
    fn keys(&self) -> io::Result<Arc<Keyring>> {
        let mut keys = lock(&self.keys);
        if let Some(keys) = &*keys {
            return Ok(Arc::clone(keys));
        }
        let configured = StoreKey::load(&self.section).map_err(io::Error::other)?;
        let configured = configured.ok_or_else(|| {
            io::Error::other("the store is encrypted: set its key under [store.encryption]")
        })?;
        Ok(Arc::clone(keys.insert(Arc::new(Keyring::new(configured)))))
    }

    fn refresh(&self, keys: &Keyring) {
        let mark =
            crate::broker::open(&self.path.with_file_name(MARK)).and_then(io::read_to_string);
        keys.refresh(mark.ok().as_ref().map(String::as_bytes));
    }

    fn open(&self, header: &[u8]) -> io::Result<ObjectKey> {
        let keys = self.keys()?;
        let opened = keys.open(header, NAME).or_else(|_| {
            self.refresh(&keys);
            keys.open(header, NAME)
        });
        opened.map_err(io::Error::other)
    }
}

/// The header of an encrypted file, as other objects have it.
fn header_of(file: &File) -> Option<[u8; HEADER_BYTES]> {
    let mut header = [0; HEADER_BYTES];
    file.read_exact_at(&mut header, 0).ok().filter(|()| header.starts_with(&MAGIC))?;
    header[..MAGIC.len()].copy_from_slice(&sealing::MAGIC);
    Some(header)
}

/// The size of the content of a file.
pub fn size(path: &Path, found: &Metadata) -> u64 {
    let may_be = found.is_file() && !lock(&FOLDERS).is_empty();
    let header = may_be.then(|| header_of(&crate::broker::open(path).ok()?)).flatten();
    header.and(sealing::plain_bytes(found.len())).unwrap_or(found.len())
}

/// An open file, which stays the same if somebody replaces it. Its methods block.
#[derive(Debug)]
pub struct Reader {
    file: File,
    key: Option<ObjectKey>,
    /// That of the file.
    pub metadata: Metadata,
    /// The size of its content.
    pub bytes: u64,
}

impl Reader {
    /// Opens any file. Links can lead out of a bucket and into one, so its content tells whether it is encrypted.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = crate::broker::open(path)?;
        let metadata = file.metadata()?;
        let (mut key, mut bytes) = (None, metadata.len());
        let folder = folder_of(path).or_else(|| lock(&FOLDERS).last().cloned());
        if let Some(folder) = folder
            && let Some(header) = header_of(&file)
        {
            key = Some(folder.open(&header)?);
            bytes =
                sealing::plain_bytes(bytes).ok_or_else(|| io::Error::other(SealError::Damaged))?;
        }
        Ok(Self { file, key, metadata, bytes })
    }

    /// A range of its content.
    pub fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.read_into(Vec::new(), range)
    }

    fn read_into(&self, mut data: Vec<u8>, range: Range<u64>) -> io::Result<Bytes> {
        if range.start > range.end || range.end > self.bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let Some(key) = self.key.as_ref().filter(|_| !range.is_empty()) else {
            data.resize((range.end - range.start) as usize, 0);
            return self.file.read_exact_at(&mut data, range.start).map(|()| data.into());
        };
        let (first, sealed) = sealed_range(&range);
        data.resize((sealed.end.min(self.metadata.len()) - sealed.start) as usize, 0);
        self.file.read_exact_at(&mut data, sealed.start)?;
        let plain = open_all(key, first, self.bytes, data, 0).map_err(io::Error::other)?;
        let begin = first * SEGMENT_BYTES as u64;
        Ok(plain.slice((range.start - begin) as usize..(range.end - begin) as usize))
    }

    /// A range of its content, in little memory. This does not block.
    pub fn stream(self, range: Range<u64>) -> impl Stream<Item = io::Result<Bytes>> + Send + Sync {
        stream::try_unfold((self, range), |(reader, rest)| async move {
            if rest.is_empty() {
                return Ok(None);
            }
            let end = rest.end.min(rest.start + READ_BYTES);
            // Allocated here: each of the many threads that may block would keep megabytes of its own.
            let data = Vec::with_capacity((end - rest.start) as usize + 128);
            let read = move || {
                let part = reader.read_into(data, rest.start..end)?;
                Ok::<_, io::Error>(Some((part, (reader, end..rest.end))))
            };
            tokio::task::spawn_blocking(read).await.map_err(io::Error::other)?
        })
    }

    /// Passes on all of its content.
    pub(crate) fn each(&self, mut take: impl FnMut(Bytes) -> io::Result<()>) -> io::Result<()> {
        let mut starts = (0..self.bytes).step_by(READ_BYTES as usize);
        starts.try_for_each(|start| take(self.read(start..self.bytes.min(start + READ_BYTES))?))
    }

    /// Writes its content to a new file.
    pub(crate) fn copy_to(&self, to: &Path) -> io::Result<()> {
        let mut copy = File::create(to)?;
        // Scripts stay executable.
        copy.set_permissions(self.metadata.permissions())?;
        self.each(|part| copy.write_all(&part))
    }
}

/// Turns content into the bytes of a file.
#[derive(Debug)]
pub struct Sealer(Option<Sealing>);

impl Sealer {
    /// For a file that will have this path. It encrypts only if that is among encrypted buckets.
    pub fn new(path: &Path) -> io::Result<Self> {
        let Some(folder) = folder_of(path) else { return Ok(Self(None)) };
        let keys = folder.keys()?;
        if keys.is_stale() {
            folder.refresh(&keys);
        }
        let mut sealing = Sealing::begin(&keys.current(), NAME).map_err(io::Error::other)?;
        sealing.sealed[..MAGIC.len()].copy_from_slice(&MAGIC);
        Ok(Self(Some(sealing)))
    }

    /// The next bytes of the file.
    pub fn push(&mut self, content: Bytes) -> io::Result<Bytes> {
        let Some(sealing) = &mut self.0 else { return Ok(content) };
        sealing.push(&content.into()).map_err(io::Error::other)?;
        Ok(sealing.sealed.split().freeze())
    }

    /// The last ones.
    pub fn finish(self) -> io::Result<Bytes> {
        let Some(mut sealing) = self.0 else { return Ok(Bytes::new()) };
        sealing.finish().map_err(io::Error::other)?;
        Ok(sealing.sealed.freeze())
    }
}

/// Encrypts a file where it is, if it will be moved to an encrypted bucket.
pub(crate) fn seal_for(file: &Path, to: &Path) -> io::Result<()> {
    if !is_encrypted(to) {
        return Ok(());
    }
    let plain = File::open(file)?;
    let metadata = plain.metadata()?;
    let mut sealed = tempfile::NamedTempFile::new_in(file.parent().unwrap_or(file))?;
    sealed.as_file().set_permissions(metadata.permissions())?;
    let mut sealer = Sealer::new(to)?;
    let plain = Reader { file: plain, key: None, bytes: metadata.len(), metadata };
    plain.each(|part| sealed.write_all(&sealer.push(part)?))?;
    sealed.write_all(&sealer.finish()?)?;
    Ok(sealed.persist(file).map(drop)?)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn any_range_is_read_of_plain_and_encrypted_files_and_damage_is_an_error() {
        let folder = tempfile::tempdir().expect("a folder");
        let (key_file, all) = (folder.path().join("key"), folder.path().join("buckets"));
        fs::write(&key_file, "5a".repeat(32)).and_then(|()| fs::create_dir(&all)).expect("made");
        note(&all, &EncryptionSection { key_file, ..EncryptionSection::default() });
        let (path, segment) = (all.join("file"), SEGMENT_BYTES as u64);
        for length in [0, 1, segment, 5 * segment + 7] {
            let content: Bytes = (0..length).map(|at| (at % 251) as u8).collect();
            fs::write(&path, &content).expect("written");
            for is_sealed in [false, true] {
                let reader = Reader::open(&path).expect("opens");
                assert_eq!((reader.bytes, size(&path, &reader.metadata)), (length, length));
                assert_eq!(reader.metadata.len() > length, is_sealed);
                let edges =
                    [0, 1, segment - 1, segment, segment + 1, length].map(|at| at.min(length));
                for (start, end) in edges.into_iter().flat_map(|a| edges.map(|b| (a.min(b), b))) {
                    let expected = content.slice(start as usize..end as usize);
                    assert!(reader.read(start..end).expect("read") == expected, "{start}..{end}");
                }
                if !is_sealed {
                    seal_for(&path, &path).expect("sealed");
                }
            }
        }
        let mut bytes = fs::read(&path).expect("read");
        bytes.truncate(HEADER_BYTES + 2 * sealing::SEALED_SEGMENT_BYTES);
        fs::write(&path, bytes).expect("written");
        assert!(Reader::open(&path).expect("opens").each(|_| Ok(())).is_err());
    }
}
