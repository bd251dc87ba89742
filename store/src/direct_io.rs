//! Writes a large object to a local folder with direct I/O, bypassing the page cache.
//!
//! Writing a checkpoint should take little CPU time away from training. Copying it into the page
//! cache would take as long as computing all checksums, and would evict the training data. Instead,
//! each block is copied once into aligned memory, hashed while it is in the CPU cache, and written
//! to disk. File systems without direct I/O get ordinary writes.
//!
//! As in `object_store`, the object is written to a staging file `<name>#<n>`, synced and renamed.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

use api::lock;
use bytes::Bytes;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use tempfile::TempPath;

use crate::broker::{self, StagedObject};

/// The largest disk block size. Buffer addresses, file offsets and lengths must be multiples of it.
const ALIGNMENT: usize = 4096;
/// Bytes that are copied, hashed and written at once.
const BLOCK_BYTES: usize = 1 << 20;
const WRITER_THREADS: usize = 2;
/// Blocks in memory: one being filled and, per thread, one being written and one queued.
const BLOCK_POOL_SIZE: usize = 2 * WRITER_THREADS + 1;
/// Number of names to try for the staging file.
const MAX_STAGING_NAMES: u32 = 1000;

/// A hook that is called with the name of each system call before it runs. An error from the hook
/// counts as a failure of that call. Callers use the hook to cancel a write, and tests use it to
/// inject failures.
pub(crate) type SyscallHook<'a> = &'a (dyn Fn(&'static str) -> io::Result<()> + Sync);

/// Writes `chunks`, then the result of `trailer`, to `path`, and returns the hex BLAKE3 hash of all
/// bytes. Creates missing folders under `root`. A failure leaves no partial file.
pub(crate) fn write_file(
    root: &Path,
    path: &Path,
    chunks: &[Bytes],
    trailer: impl FnOnce() -> io::Result<Bytes>,
    before_syscall: SyscallHook<'_>,
) -> io::Result<String> {
    // A sandboxed task writes through its broker, the process that opens store files for it.
    if let Some(key) = broker::brokered_key(path) {
        let staged_object = StagedObject::create(key)?;
        // Some file systems have no direct I/O.
        let _ = set_direct(&staged_object.file, true);
        let hash = write_blocks(&staged_object.file, chunks, trailer, before_syscall)?;
        before_syscall("rename")?;
        // Store no content type, and replace any existing object.
        return staged_object.commit(None, true).map(|()| hash);
    }

    let folder = path.parent().unwrap_or(root);
    if !folder.is_dir() {
        before_syscall("mkdir")?;
        std::fs::create_dir_all(folder)?;
    }

    before_syscall("open")?;
    let (file, staging) = create_staging_file(path)?;
    // Deletes the staging file on drop.
    let staging = TempPath::try_from_path(staging)?;
    let hash = write_blocks(&file, chunks, trailer, before_syscall)?;

    before_syscall("sync")?;
    file.sync_all()?;
    drop(file);

    before_syscall("rename")?;
    staging.persist(path).map_err(|error| error.error)?;

    // The rename is durable once the folders are synced. Sync every folder up to `root`, because an
    // earlier failed attempt may have created one without syncing it.
    for folder in folder.ancestors().take_while(|folder| folder.starts_with(root)) {
        before_syscall("sync of a folder")?;
        File::open(folder)?.sync_all()?;
    }
    Ok(hash)
}

/// Creates a staging file.
fn create_staging_file(path: &Path) -> io::Result<(File, PathBuf)> {
    for number in 1..=MAX_STAGING_NAMES {
        let mut name = path.as_os_str().to_owned();
        name.push(format!("#{number}"));
        let name = PathBuf::from(name);
        match OpenOptions::new().write(true).create_new(true).open(&name) {
            Ok(file) => {
                // Set the flag after opening, because some systems create the file and then reject
                // `O_DIRECT`.
                let _ = set_direct(&file, true);
                return Ok((file, name));
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
    }

    let problem = format!("there are {MAX_STAGING_NAMES} unfinished files with this name");
    Err(io::Error::new(ErrorKind::AlreadyExists, problem))
}

/// Turns direct I/O on or off.
fn set_direct(file: &File, is_direct: bool) -> io::Result<()> {
    let mut flags = OFlag::from_bits_retain(fcntl(file, FcntlArg::F_GETFL)?);
    flags.set(OFlag::O_DIRECT, is_direct);
    fcntl(file, FcntlArg::F_SETFL(flags))?;
    Ok(())
}

/// Aligned memory for a part of the file.
struct AlignedBlock {
    buffer: Vec<u8>,
    aligned_start: usize,
    len: usize,
    /// The position in the file.
    offset: u64,
}

impl AlignedBlock {
    fn new() -> Self {
        let buffer = vec![0; BLOCK_BYTES + ALIGNMENT];
        let aligned_start = buffer.as_ptr().align_offset(ALIGNMENT).min(ALIGNMENT);
        Self { buffer, aligned_start, len: 0, offset: 0 }
    }

    /// Copies as many bytes as fit and returns the count.
    fn fill(&mut self, bytes: &[u8]) -> usize {
        let count = bytes.len().min(BLOCK_BYTES - self.len);
        let start = self.aligned_start + self.len;
        self.buffer[start..start + count].copy_from_slice(&bytes[..count]);
        self.len += count;
        count
    }

    fn bytes(&self) -> &[u8] {
        &self.buffer[self.aligned_start..self.aligned_start + self.len]
    }

    /// Returns the content, zero-padded to a multiple of `ALIGNMENT`.
    fn padded_bytes(&mut self) -> &[u8] {
        let padded_len = self.len.next_multiple_of(ALIGNMENT);
        let buffer = &mut self.buffer[self.aligned_start..self.aligned_start + padded_len];
        buffer[self.len..].fill(0);
        buffer
    }
}

fn write_blocks(
    file: &File,
    chunks: &[Bytes],
    trailer: impl FnOnce() -> io::Result<Bytes>,
    before_syscall: SyscallHook<'_>,
) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    let (write_sender, write_receiver) = sync_channel::<AlignedBlock>(WRITER_THREADS);
    let (pool_sender, pool_receiver) = sync_channel::<io::Result<AlignedBlock>>(BLOCK_POOL_SIZE);
    for _ in 0..BLOCK_POOL_SIZE {
        // Cannot fail: the channel has capacity for every block.
        let _ = pool_sender.send(Ok(AlignedBlock::new()));
    }

    let write_receiver = Mutex::new(write_receiver);
    let total_bytes = thread::scope(|scope| {
        for pool_sender in vec![pool_sender; WRITER_THREADS] {
            let write_receiver = &write_receiver;
            scope.spawn(move || run_writer(file, write_receiver, &pool_sender, before_syscall));
        }
        let total_bytes = fill_blocks(chunks, trailer, &mut hasher, &write_sender, &pool_receiver);
        drop(write_sender);
        total_bytes
    })?;

    // Check the results of the last writes.
    pool_receiver.into_iter().try_for_each(|block| block.map(drop))?;
    // Remove the last block's padding.
    before_syscall("truncate")?;
    file.set_len(total_bytes)?;
    Ok(hasher.finalize().to_hex().to_string())
}

/// Copies all bytes into blocks and passes them to the writers. Returns the number of bytes.
fn fill_blocks(
    chunks: &[Bytes],
    trailer: impl FnOnce() -> io::Result<Bytes>,
    hasher: &mut blake3::Hasher,
    write_sender: &SyncSender<AlignedBlock>,
    pool_receiver: &Receiver<io::Result<AlignedBlock>>,
) -> io::Result<u64> {
    let writers_exited_error =
        || io::Error::new(ErrorKind::BrokenPipe, "the writer threads have exited");
    let next_block = |offset: u64| -> io::Result<AlignedBlock> {
        let block = pool_receiver.recv().map_err(|_| writers_exited_error())??;
        Ok(AlignedBlock { len: 0, offset, ..block })
    };

    let mut offset = 0;
    let mut block = next_block(offset)?;
    let mut append = |mut rest: &[u8]| -> io::Result<()> {
        while !rest.is_empty() {
            rest = &rest[block.fill(rest)..];
            if block.len == BLOCK_BYTES {
                hasher.update(block.bytes());
                offset += BLOCK_BYTES as u64;
                let full_block = std::mem::replace(&mut block, next_block(offset)?);
                write_sender.send(full_block).map_err(|_| writers_exited_error())?;
            }
        }
        Ok(())
    };

    chunks.iter().try_for_each(|chunk| append(chunk))?;
    append(&trailer()?)?;

    hasher.update(block.bytes());
    let total_bytes = offset + block.len as u64;
    if block.len > 0 {
        write_sender.send(block).map_err(|_| writers_exited_error())?;
    }
    Ok(total_bytes)
}

/// Writes blocks until the channel closes.
fn run_writer(
    file: &File,
    write_receiver: &Mutex<Receiver<AlignedBlock>>,
    pool_sender: &SyncSender<io::Result<AlignedBlock>>,
    before_syscall: SyscallHook<'_>,
) {
    loop {
        // Ignoring lock poisoning is safe: a panic in another thread leaves the receiver intact.
        let next = lock(write_receiver).recv();
        let Ok(mut block) = next else { return };

        let offset = block.offset;
        let result =
            before_syscall("write").and_then(|()| write_at(file, block.padded_bytes(), offset));
        // Cannot block: the channel has capacity for every block.
        let _ = pool_sender.send(result.map(|()| block));
    }
}

fn write_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    match file.write_all_at(bytes, offset) {
        Err(error) if error.raw_os_error() == Some(Errno::EINVAL as i32) => {
            // The file system accepts the flag but does not support direct I/O.
            set_direct(file, false)?;
            file.write_all_at(bytes, offset)
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn test_chunks(lengths: &[usize]) -> Vec<Bytes> {
        let chunk = |length: &usize| (0..*length).map(|i| (i * 31 % 251) as u8).collect();
        lengths.iter().map(chunk).map(|bytes: Vec<u8>| bytes.into()).collect()
    }

    const NO_OP_HOOK: SyscallHook<'static> = &|_| Ok(());

    #[test]
    fn writes_files_of_any_length_and_creates_parent_folders() {
        let root = tempfile::tempdir().expect("a folder");
        for (index, lengths) in [
            &[0][..],
            &[1],
            &[4096],
            &[100, 4096, 1 << 20, 7],
            &[BLOCK_BYTES],
            &[3 * BLOCK_BYTES + 1, 5],
            &[17 * BLOCK_BYTES - 3],
        ]
        .iter()
        .enumerate()
        {
            let path = root.path().join(format!("a/b{index}/c"));
            let trailer = Bytes::from_static(b"the end");
            let chunks = test_chunks(lengths);
            let hash = write_file(root.path(), &path, &chunks, || Ok(trailer.clone()), NO_OP_HOOK);
            let expected = [chunks.concat(), trailer.to_vec()].concat();
            assert_eq!(hash.expect("written"), blake3::hash(&expected).to_hex().as_str());
            assert!(std::fs::read(&path).expect("there") == expected, "{lengths:?}");
        }
    }

    #[test]
    fn stale_staging_files_are_ignored_and_failed_writes_clean_up() {
        let root = tempfile::tempdir().expect("a folder");
        let path = root.path().join("x");
        std::fs::write(root.path().join("x#1"), "of a killed writer").expect("written");

        let failing_trailer = || Err(io::Error::other("no checksums"));
        let result =
            write_file(root.path(), &path, &test_chunks(&[5 << 20]), failing_trailer, NO_OP_HOOK);
        assert_eq!(result.expect_err("fails").to_string(), "no checksums");

        let names = || {
            let entries = std::fs::read_dir(root.path()).expect("listed");
            let mut names: Vec<_> =
                entries.map(|entry| entry.expect("an entry").file_name()).collect();
            names.sort();
            names
        };
        assert_eq!(names(), ["x#1"]);

        write_file(root.path(), &path, &test_chunks(&[5 << 20]), || Ok(Bytes::new()), NO_OP_HOOK)
            .expect("written");
        assert_eq!(names(), ["x", "x#1"]);
    }

    #[test]
    fn a_full_disk_is_an_error() {
        // Writing to `/dev/full` fails with "no space left on device".
        let Ok(dev_full) = OpenOptions::new().write(true).open("/dev/full") else {
            eprintln!("SKIPPED: this system has no /dev/full");
            return;
        };
        let outcome =
            write_blocks(&dev_full, &test_chunks(&[40 << 20]), || Ok(Bytes::new()), NO_OP_HOOK);
        assert_eq!(outcome.expect_err("full").kind(), ErrorKind::StorageFull);
    }

    #[test]
    fn no_failing_syscall_exposes_an_incomplete_object() {
        let chunks = test_chunks(&[3 << 20, 77]);
        let expected_content = chunks.concat();
        let mut failed_calls = Vec::new();
        for fail_at in 0.. {
            let root = tempfile::tempdir().expect("a folder");
            let path = root.path().join("a/b/x");
            let calls = AtomicUsize::new(0);
            let first_failed_call = Mutex::new("");
            let before_syscall = |call_name| match calls.fetch_add(1, Ordering::SeqCst) >= fail_at {
                false => Ok(()),
                // All later calls fail too, as after a kill.
                true => {
                    let mut first_failed_call = first_failed_call.lock().expect("no panic");
                    *first_failed_call =
                        if first_failed_call.is_empty() { call_name } else { *first_failed_call };
                    Err(io::Error::other("on purpose"))
                }
            };

            let outcome =
                write_file(root.path(), &path, &chunks, || Ok(Bytes::new()), &before_syscall);
            let visible_content = std::fs::read(&path);
            assert!(
                visible_content.as_ref().map_or(true, |bytes| *bytes == expected_content),
                "call {fail_at}"
            );
            if outcome.is_ok() {
                assert!(visible_content.is_ok());
                break;
            }

            let call_name = *first_failed_call.lock().expect("no panic");
            // After the rename, the object is complete but may not be durable.
            assert_eq!(visible_content.is_ok(), call_name == "sync of a folder", "{call_name}");
            let entries = std::fs::read_dir(path.parent().expect("a parent"));
            let entry_count = entries.map_or(0, Iterator::count);
            assert_eq!(entry_count, usize::from(visible_content.is_ok()), "{call_name}");
            failed_calls.push(call_name);

            // The next attempt succeeds.
            write_file(root.path(), &path, &chunks, || Ok(Bytes::new()), NO_OP_HOOK)
                .expect("written");
            assert!(std::fs::read(&path).expect("there") == expected_content);
        }

        println!("failed at {failed_calls:?}");
        for call_name in
            ["mkdir", "open", "write", "truncate", "sync", "rename", "sync of a folder"]
        {
            assert!(failed_calls.contains(&call_name), "{call_name} was not tried");
        }
    }

    #[test]
    fn files_are_written_without_direct_io_too() {
        let folder = tempfile::tempdir().expect("a folder");
        let (file, _) = create_staging_file(&folder.path().join("x")).expect("made");
        set_direct(&file, false).expect("changed");
        let chunks = test_chunks(&[3 << 20, 77]);
        write_blocks(&file, &chunks, || Ok(Bytes::new()), NO_OP_HOOK).expect("written");
        assert!(std::fs::read(folder.path().join("x#1")).expect("there") == chunks.concat());
    }
}
