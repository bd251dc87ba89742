//! Reads and writes the files of user buckets, which are encrypted if the store is a folder and has
//! an encryption key.
//!
//! Many callers know such a file only by its path, so keys are also looked up by path. All of these
//! paths come from [`BucketBackend::from_config`](crate::BucketBackend::from_config), which
//! registers the encrypted folders.
//!
//! The format is the same as for other encrypted objects, with two differences. The magic bytes
//! differ, and a file's encryption key does not depend on its name, because files are renamed into
//! place. Files without the magic bytes come from users or earlier releases, and are read as
//! plaintext.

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

use super::encrypted_store::{StreamEncryptor, ciphertext_range_for, decrypt_segments};
use super::keyring::{ENCRYPTION_MARKER, Keyring};
use super::sealing::{self, EncryptionError, HEADER_BYTES, ObjectKey, SEGMENT_BYTES};
use super::store_key::StoreKey;

const MAGIC: [u8; 8] = *b"COHORT\xe5\x02";
/// Used in place of the object name when deriving each file's key.
const KEY_DERIVATION_NAME: &str = "buckets";
/// Bytes read from a file at a time.
const READ_CHUNK_BYTES: u64 = 256 << 10;

/// An encrypted folder of buckets.
struct EncryptedRoot {
    path: PathBuf,
    config: EncryptionSection,
    /// Loaded on first use.
    keyring: Mutex<Option<Arc<Keyring>>>,
}

static ENCRYPTED_ROOTS: Mutex<Vec<Arc<EncryptedRoot>>> = Mutex::new(Vec::new());

/// Registers a store's buckets folder if the store is encrypted. Its files then cannot be used
/// without a key.
pub(crate) fn register_root(path: &Path, config: &EncryptionSection) {
    let has_key = *config != EncryptionSection::default();
    if !has_key && !path.with_file_name(ENCRYPTION_MARKER).exists() {
        return;
    }

    let mut roots = lock(&ENCRYPTED_ROOTS);
    // Replace an existing entry only if `config` has different, non-empty key settings.
    if !roots.iter().any(|it| it.path == path && (it.config == *config || !has_key)) {
        let path = path.to_owned();
        let config = config.clone();
        roots.retain(|it| it.path != path);
        roots.push(Arc::new(EncryptedRoot { path, config, keyring: Mutex::default() }));
    }
}

fn find_root(path: &Path) -> Option<Arc<EncryptedRoot>> {
    lock(&ENCRYPTED_ROOTS).iter().find(|it| path.starts_with(&it.path)).cloned()
}

/// Returns whether `path` is under an encrypted buckets folder.
pub(crate) fn is_encrypted(path: &Path) -> bool {
    find_root(path).is_some()
}

impl EncryptedRoot {
    fn keyring(&self) -> io::Result<Arc<Keyring>> {
        let mut keyring = lock(&self.keyring);
        if let Some(keyring) = &*keyring {
            return Ok(Arc::clone(keyring));
        }

        let store_key = StoreKey::load(&self.config).map_err(io::Error::other)?;
        let store_key = store_key.ok_or_else(|| {
            io::Error::other("the store is encrypted: set its key under [store.encryption]")
        })?;
        Ok(Arc::clone(keyring.insert(Arc::new(Keyring::new(store_key)))))
    }

    fn refresh(&self, keyring: &Keyring) {
        let marker = crate::broker::open(&self.path.with_file_name(ENCRYPTION_MARKER))
            .and_then(io::read_to_string);
        keyring.refresh(marker.ok().as_ref().map(String::as_bytes));
    }

    fn object_key(&self, header: &[u8]) -> io::Result<ObjectKey> {
        let keyring = self.keyring()?;
        let object_key = keyring.object_key(header, KEY_DERIVATION_NAME).or_else(|_| {
            self.refresh(&keyring);
            keyring.object_key(header, KEY_DERIVATION_NAME)
        });
        object_key.map_err(io::Error::other)
    }
}

/// Reads an encrypted file's header and converts it to the standard object header.
fn read_header(file: &File) -> Option<[u8; HEADER_BYTES]> {
    let mut header = [0; HEADER_BYTES];
    file.read_exact_at(&mut header, 0).ok().filter(|()| header.starts_with(&MAGIC))?;
    header[..MAGIC.len()].copy_from_slice(&sealing::MAGIC);
    Some(header)
}

/// Returns the size of a file's content after decryption.
pub fn plaintext_size(path: &Path, metadata: &Metadata) -> u64 {
    let may_be_encrypted = metadata.is_file() && !lock(&ENCRYPTED_ROOTS).is_empty();
    let header = may_be_encrypted.then(|| read_header(&crate::broker::open(path).ok()?)).flatten();
    header.and(sealing::plaintext_size(metadata.len())).unwrap_or(metadata.len())
}

/// Reads a file, decrypting it if necessary. Replacing the file does not affect an open reader.
/// Methods block.
#[derive(Debug)]
pub struct BucketFileReader {
    file: File,
    key: Option<ObjectKey>,
    /// The metadata of the file on disk.
    pub metadata: Metadata,
    /// The plaintext size.
    pub bytes: u64,
}

impl BucketFileReader {
    /// Opens any file. Encryption is detected from the content, because symlinks can lead into or
    /// out of a bucket.
    pub fn open(path: &Path) -> io::Result<Self> {
        Self::from_file(crate::broker::open(path)?, path)
    }

    /// Wraps a file that was opened at `path`. Call this outside a sandbox, because it may read the
    /// store's key file.
    pub(crate) fn from_file(file: File, path: &Path) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let mut key = None;
        let mut bytes = metadata.len();

        let root = find_root(path).or_else(|| lock(&ENCRYPTED_ROOTS).last().cloned());
        if let Some(root) = root
            && let Some(header) = read_header(&file)
        {
            key = Some(root.object_key(&header)?);
            bytes = sealing::plaintext_size(bytes)
                .ok_or_else(|| io::Error::other(EncryptionError::Corrupt))?;
        }

        Ok(Self { file, key, metadata, bytes })
    }

    /// Returns the open file's metadata as they are now.
    pub(crate) fn current_metadata(&self) -> io::Result<Metadata> {
        self.file.metadata()
    }

    /// Reads a range of the plaintext.
    pub fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.read_into(Vec::new(), range)
    }

    fn read_into(&self, mut buffer: Vec<u8>, range: Range<u64>) -> io::Result<Bytes> {
        if range.start > range.end || range.end > self.bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let Some(key) = self.key.as_ref().filter(|_| !range.is_empty()) else {
            buffer.resize((range.end - range.start) as usize, 0);
            return self.file.read_exact_at(&mut buffer, range.start).map(|()| buffer.into());
        };

        let (first_segment, ciphertext_range) = ciphertext_range_for(&range);
        buffer.resize(
            (ciphertext_range.end.min(self.metadata.len()) - ciphertext_range.start) as usize,
            0,
        );
        self.file.read_exact_at(&mut buffer, ciphertext_range.start)?;

        let plaintext = decrypt_segments(key, first_segment, self.bytes, buffer, 0)
            .map_err(io::Error::other)?;
        let segment_start = first_segment * SEGMENT_BYTES as u64;
        Ok(plaintext
            .slice((range.start - segment_start) as usize..(range.end - segment_start) as usize))
    }

    /// Streams a range of the plaintext in small chunks, without blocking.
    pub fn stream(self, range: Range<u64>) -> impl Stream<Item = io::Result<Bytes>> + Send + Sync {
        stream::try_unfold((self, range), |(reader, remaining_range)| async move {
            if remaining_range.is_empty() {
                return Ok(None);
            }

            let end = remaining_range.end.min(remaining_range.start + READ_CHUNK_BYTES);
            // Allocate on this thread. Otherwise, the allocator would retain megabytes for each of
            // the many blocking threads.
            let buffer = Vec::with_capacity((end - remaining_range.start) as usize + 128);
            let read = move || {
                let chunk = reader.read_into(buffer, remaining_range.start..end)?;
                Ok::<_, io::Error>(Some((chunk, (reader, end..remaining_range.end))))
            };
            tokio::task::spawn_blocking(read).await.map_err(io::Error::other)?
        })
    }

    /// Passes the whole plaintext to `consume`, chunk by chunk.
    pub(crate) fn for_each_chunk(
        &self,
        mut consume: impl FnMut(Bytes) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut starts = (0..self.bytes).step_by(READ_CHUNK_BYTES as usize);
        starts.try_for_each(|start| {
            consume(self.read(start..self.bytes.min(start + READ_CHUNK_BYTES))?)
        })
    }

    /// Writes the plaintext to a new file.
    pub(crate) fn copy_to(&self, destination: &Path) -> io::Result<()> {
        let mut output = File::create(destination)?;
        // Scripts stay executable.
        output.set_permissions(self.metadata.permissions())?;
        self.for_each_chunk(|chunk| output.write_all(&chunk))
    }
}

/// Converts content into the bytes to store in a bucket file, encrypting it if required.
#[derive(Debug)]
pub struct FileEncryptor(Option<StreamEncryptor>);

impl FileEncryptor {
    /// Creates an encryptor for a file destined for `path`. Content passes through unchanged unless
    /// the path is in an encrypted bucket.
    pub fn new(path: &Path) -> io::Result<Self> {
        let Some(root) = find_root(path) else { return Ok(Self(None)) };
        let keyring = root.keyring()?;
        if keyring.is_stale() {
            root.refresh(&keyring);
        }

        let mut encryptor = StreamEncryptor::new(&keyring.current_key(), KEY_DERIVATION_NAME)
            .map_err(io::Error::other)?;
        encryptor.ciphertext[..MAGIC.len()].copy_from_slice(&MAGIC);
        Ok(Self(Some(encryptor)))
    }

    /// Consumes `content` and returns the next bytes to write.
    pub fn push(&mut self, content: Bytes) -> io::Result<Bytes> {
        let Some(encryptor) = &mut self.0 else { return Ok(content) };
        encryptor.push(&content.into()).map_err(io::Error::other)?;
        Ok(encryptor.ciphertext.split().freeze())
    }

    /// Returns the final bytes to write.
    pub fn finish(self) -> io::Result<Bytes> {
        let Some(mut encryptor) = self.0 else { return Ok(Bytes::new()) };
        encryptor.finish().map_err(io::Error::other)?;
        Ok(encryptor.ciphertext.freeze())
    }
}

/// Encrypts `file` in place if `destination` is in an encrypted bucket.
pub(crate) fn encrypt_for_destination(file: &Path, destination: &Path) -> io::Result<()> {
    if !is_encrypted(destination) {
        return Ok(());
    }

    let plaintext_file = File::open(file)?;
    let metadata = plaintext_file.metadata()?;
    let mut encrypted_file = tempfile::NamedTempFile::new_in(file.parent().unwrap_or(file))?;
    encrypted_file.as_file().set_permissions(metadata.permissions())?;

    let mut encryptor = FileEncryptor::new(destination)?;
    let reader =
        BucketFileReader { file: plaintext_file, key: None, bytes: metadata.len(), metadata };
    reader.for_each_chunk(|chunk| encrypted_file.write_all(&encryptor.push(chunk)?))?;
    encrypted_file.write_all(&encryptor.finish()?)?;
    Ok(encrypted_file.persist(file).map(drop)?)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn range_reads_work_with_and_without_encryption_and_detect_truncation() {
        let folder = tempfile::tempdir().expect("a folder");
        let key_file = folder.path().join("key");
        let buckets_root = folder.path().join("buckets");
        fs::write(&key_file, "5a".repeat(32))
            .and_then(|()| fs::create_dir(&buckets_root))
            .expect("made");
        register_root(
            &buckets_root,
            &EncryptionSection { key_file, ..EncryptionSection::default() },
        );

        let path = buckets_root.join("file");
        let segment = SEGMENT_BYTES as u64;
        for length in [0, 1, segment, 5 * segment + 7] {
            let content: Bytes = (0..length).map(|offset| (offset % 251) as u8).collect();
            fs::write(&path, &content).expect("written");
            for expect_encrypted in [false, true] {
                let reader = BucketFileReader::open(&path).expect("opens");
                assert_eq!(
                    (reader.bytes, plaintext_size(&path, &reader.metadata)),
                    (length, length)
                );
                assert_eq!(reader.metadata.len() > length, expect_encrypted);
                let edges = [0, 1, segment - 1, segment, segment + 1, length]
                    .map(|offset| offset.min(length));
                for (start, end) in edges.into_iter().flat_map(|a| edges.map(|b| (a.min(b), b))) {
                    let expected = content.slice(start as usize..end as usize);
                    assert!(reader.read(start..end).expect("read") == expected, "{start}..{end}");
                }
                if !expect_encrypted {
                    encrypt_for_destination(&path, &path).expect("sealed");
                }
            }
        }

        let mut bytes = fs::read(&path).expect("read");
        bytes.truncate(HEADER_BYTES + 2 * sealing::SEALED_SEGMENT_BYTES);
        fs::write(&path, bytes).expect("written");
        assert!(BucketFileReader::open(&path).expect("opens").for_each_chunk(|_| Ok(())).is_err());
    }
}
