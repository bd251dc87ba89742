//! Writes a large object to a folder without the operating system's cache (direct I/O).
//!
//! Writing a checkpoint should take little processor time from training. Copying it into the page cache
//! would take as long as computing all checksums, and would evict the files that training reads. So
//! each block is copied once into aligned memory, hashed while it is in the processor's cache, and
//! written to the disk. File systems without direct I/O are written to as usual.
//!
//! As in the library, the object is written to a staging file `<name>#<n>`, synced and renamed.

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

use crate::broker::{self, Draft};

/// Largest block of a disk. Memory, position in the file and length must be multiples of it.
const ALIGNMENT: usize = 4096;
/// Bytes that are copied, hashed and written at once.
const BLOCK_BYTES: usize = 1 << 20;
/// Threads that write.
const WRITERS: usize = 2;
/// Blocks in memory: one that is filled, and for each thread one that is written and one that waits.
const BLOCKS: usize = 2 * WRITERS + 1;
/// Names that are tried for the staging file.
const NAMES: u32 = 1000;

/// Called before every system call with the call's name. An error counts as an error of that call. It
/// stops a write that is no longer needed, and tests let each call fail.
pub(crate) type Before<'a> = &'a (dyn Fn(&'static str) -> io::Result<()> + Sync);

/// Writes `pieces` and then the result of `end` to `path`. Returns the BLAKE3 of all bytes, hex.
/// Creates missing folders below `root`. After an error no file is left.
pub(crate) fn write_file(
    root: &Path,
    path: &Path,
    pieces: &[Bytes],
    end: impl FnOnce() -> io::Result<Bytes>,
    before: Before<'_>,
) -> io::Result<String> {
    if let Some(key) = broker::key_of(path) {
        let draft = Draft::create(key)?;
        // Some file systems have no direct I/O.
        let _ = set_direct(&draft.file, true);
        let hash = write_blocks(&draft.file, pieces, end, before)?;
        before("rename")?;
        return draft.commit(None, true).map(|()| hash);
    }
    let folder = path.parent().unwrap_or(root);
    if !folder.is_dir() {
        before("mkdir")?;
        std::fs::create_dir_all(folder)?;
    }
    before("open")?;
    let (file, staging) = create(path)?;
    // Removed when this is dropped.
    let staging = TempPath::try_from_path(staging)?;
    let hash = write_blocks(&file, pieces, end, before)?;
    before("sync")?;
    file.sync_all()?;
    drop(file);
    before("rename")?;
    staging.persist(path).map_err(|error| error.error)?;
    // The name is durable when the folders are synced. A failed attempt may have created any of them.
    for folder in folder.ancestors().take_while(|folder| folder.starts_with(root)) {
        before("sync of a folder")?;
        File::open(folder)?.sync_all()?;
    }
    Ok(hash)
}

/// Creates a staging file.
fn create(path: &Path) -> io::Result<(File, PathBuf)> {
    for number in 1..=NAMES {
        let mut name = path.as_os_str().to_owned();
        name.push(format!("#{number}"));
        let name = PathBuf::from(name);
        match OpenOptions::new().write(true).create_new(true).open(&name) {
            Ok(file) => {
                // Set later, because some systems create the file and then refuse this flag.
                let _ = set_direct(&file, true);
                return Ok((file, name));
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
    }
    let problem = format!("there are {NAMES} unfinished files with this name");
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
struct Block {
    memory: Vec<u8>,
    first: usize,
    filled: usize,
    /// The position in the file.
    at: u64,
}

impl Block {
    fn new() -> Self {
        let memory = vec![0; BLOCK_BYTES + ALIGNMENT];
        let first = memory.as_ptr().align_offset(ALIGNMENT).min(ALIGNMENT);
        Self { memory, first, filled: 0, at: 0 }
    }

    /// Copies as many bytes as it has room for, and returns their number.
    fn fill(&mut self, bytes: &[u8]) -> usize {
        let taken = bytes.len().min(BLOCK_BYTES - self.filled);
        let start = self.first + self.filled;
        self.memory[start..start + taken].copy_from_slice(&bytes[..taken]);
        self.filled += taken;
        taken
    }

    fn bytes(&self) -> &[u8] {
        &self.memory[self.first..self.first + self.filled]
    }

    /// The bytes with zeros up to a multiple of the disk's block.
    fn padded(&mut self) -> &[u8] {
        let end = self.filled.next_multiple_of(ALIGNMENT);
        let memory = &mut self.memory[self.first..self.first + end];
        memory[self.filled..].fill(0);
        memory
    }
}

fn write_blocks(
    file: &File,
    pieces: &[Bytes],
    end: impl FnOnce() -> io::Result<Bytes>,
    before: Before<'_>,
) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    let (filled, to_write) = sync_channel::<Block>(WRITERS);
    let (free, freed) = sync_channel::<io::Result<Block>>(BLOCKS);
    for _ in 0..BLOCKS {
        // Cannot fail: the channel has room for all.
        let _ = free.send(Ok(Block::new()));
    }
    let to_write = Mutex::new(to_write);
    let bytes = thread::scope(|scope| {
        for free in vec![free; WRITERS] {
            let to_write = &to_write;
            scope.spawn(move || write_all(file, to_write, &free, before));
        }
        let bytes = fill_blocks(pieces, end, &mut hasher, &filled, &freed);
        drop(filled);
        bytes
    })?;
    // The results of the last writes.
    freed.into_iter().try_for_each(|block| block.map(drop))?;
    before("truncate")?;
    file.set_len(bytes)?;
    Ok(hasher.finalize().to_hex().to_string())
}

/// Copies all bytes into blocks and passes them to the writers. Returns the number of bytes.
fn fill_blocks(
    pieces: &[Bytes],
    end: impl FnOnce() -> io::Result<Bytes>,
    hasher: &mut blake3::Hasher,
    filled: &SyncSender<Block>,
    freed: &Receiver<io::Result<Block>>,
) -> io::Result<u64> {
    let gone = || io::Error::new(ErrorKind::BrokenPipe, "the threads that write have ended");
    let next = |at: u64| -> io::Result<Block> {
        let block = freed.recv().map_err(|_| gone())??;
        Ok(Block { filled: 0, at, ..block })
    };
    let mut at = 0;
    let mut block = next(at)?;
    let mut take = |mut rest: &[u8]| -> io::Result<()> {
        while !rest.is_empty() {
            rest = &rest[block.fill(rest)..];
            if block.filled == BLOCK_BYTES {
                hasher.update(block.bytes());
                at += BLOCK_BYTES as u64;
                let whole = std::mem::replace(&mut block, next(at)?);
                filled.send(whole).map_err(|_| gone())?;
            }
        }
        Ok(())
    };
    pieces.iter().try_for_each(|piece| take(piece))?;
    take(&end()?)?;
    hasher.update(block.bytes());
    let bytes = at + block.filled as u64;
    if block.filled > 0 {
        filled.send(block).map_err(|_| gone())?;
    }
    Ok(bytes)
}

/// Writes blocks until no more come.
fn write_all(
    file: &File,
    to_write: &Mutex<Receiver<Block>>,
    free: &SyncSender<io::Result<Block>>,
    before: Before<'_>,
) {
    loop {
        // A panic elsewhere does not affect the receiver.
        let next = lock(to_write).recv();
        let Ok(mut block) = next else { return };
        let at = block.at;
        let written = before("write").and_then(|()| write_at(file, block.padded(), at));
        // Cannot block: the channel has room for all.
        let _ = free.send(written.map(|()| block));
    }
}

fn write_at(file: &File, bytes: &[u8], at: u64) -> io::Result<()> {
    match file.write_all_at(bytes, at) {
        Err(error) if error.raw_os_error() == Some(Errno::EINVAL as i32) => {
            // The file system accepts the flag but does not support direct I/O.
            set_direct(file, false)?;
            file.write_all_at(bytes, at)
        }
        written => written,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn pieces(lengths: &[usize]) -> Vec<Bytes> {
        let piece = |length: &usize| (0..*length).map(|i| (i * 31 % 251) as u8).collect();
        lengths.iter().map(piece).map(|bytes: Vec<u8>| bytes.into()).collect()
    }

    const ALL: Before<'static> = &|_| Ok(());

    #[test]
    fn a_file_of_any_length_has_exactly_its_bytes_in_folders_that_were_not_there() {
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
            let end = Bytes::from_static(b"the end");
            let pieces = pieces(lengths);
            let hash = write_file(root.path(), &path, &pieces, || Ok(end.clone()), ALL);
            let expected = [pieces.concat(), end.to_vec()].concat();
            assert_eq!(hash.expect("written"), blake3::hash(&expected).to_hex().as_str());
            assert!(std::fs::read(&path).expect("there") == expected, "{lengths:?}");
        }
    }

    #[test]
    fn unfinished_files_do_no_harm_and_a_failed_write_leaves_none() {
        let root = tempfile::tempdir().expect("a folder");
        let path = root.path().join("x");
        std::fs::write(root.path().join("x#1"), "of a killed writer").expect("written");
        let failing = || Err(io::Error::other("no checksums"));
        let failed = write_file(root.path(), &path, &pieces(&[5 << 20]), failing, ALL);
        assert_eq!(failed.expect_err("fails").to_string(), "no checksums");
        let names = || {
            let entries = std::fs::read_dir(root.path()).expect("listed");
            let mut names: Vec<_> =
                entries.map(|entry| entry.expect("an entry").file_name()).collect();
            names.sort();
            names
        };
        assert_eq!(names(), ["x#1"]);
        write_file(root.path(), &path, &pieces(&[5 << 20]), || Ok(Bytes::new()), ALL)
            .expect("written");
        assert_eq!(names(), ["x", "x#1"]);
    }

    #[test]
    fn a_full_disk_is_an_error() {
        // Writing to it fails with "no space left on device".
        let Ok(full) = OpenOptions::new().write(true).open("/dev/full") else {
            eprintln!("SKIPPED: this system has no /dev/full");
            return;
        };
        let outcome = write_blocks(&full, &pieces(&[40 << 20]), || Ok(Bytes::new()), ALL);
        assert_eq!(outcome.expect_err("full").kind(), ErrorKind::StorageFull);
    }

    #[test]
    fn whatever_call_fails_no_incomplete_object_is_visible() {
        let pieces = pieces(&[3 << 20, 77]);
        let whole = pieces.concat();
        let mut failed = Vec::new();
        for fatal in 0.. {
            let root = tempfile::tempdir().expect("a folder");
            let path = root.path().join("a/b/x");
            let calls = AtomicUsize::new(0);
            let last = Mutex::new("");
            let before = |what| match calls.fetch_add(1, Ordering::SeqCst) >= fatal {
                false => Ok(()),
                // All later calls fail too, as after a kill.
                true => {
                    let mut last = last.lock().expect("no panic");
                    *last = if last.is_empty() { what } else { *last };
                    Err(io::Error::other("on purpose"))
                }
            };
            let outcome = write_file(root.path(), &path, &pieces, || Ok(Bytes::new()), &before);
            let visible = std::fs::read(&path);
            assert!(visible.as_ref().map_or(true, |bytes| *bytes == whole), "call {fatal}");
            if outcome.is_ok() {
                assert!(visible.is_ok());
                break;
            }
            let what = *last.lock().expect("no panic");
            // After the renaming the object is complete, but may not be durable.
            assert_eq!(visible.is_ok(), what == "sync of a folder", "{what}");
            let left = std::fs::read_dir(path.parent().expect("a parent"));
            let left = left.map_or(0, Iterator::count);
            assert_eq!(left, usize::from(visible.is_ok()), "{what}");
            failed.push(what);
            // The next attempt succeeds.
            write_file(root.path(), &path, &pieces, || Ok(Bytes::new()), ALL).expect("written");
            assert!(std::fs::read(&path).expect("there") == whole);
        }
        println!("failed at {failed:?}");
        for what in ["mkdir", "open", "write", "truncate", "sync", "rename", "sync of a folder"] {
            assert!(failed.contains(&what), "{what} was not tried");
        }
    }

    #[test]
    fn files_are_written_without_direct_io_too() {
        let folder = tempfile::tempdir().expect("a folder");
        let (file, _) = create(&folder.path().join("x")).expect("made");
        set_direct(&file, false).expect("changed");
        let pieces = pieces(&[3 << 20, 77]);
        write_blocks(&file, &pieces, || Ok(Bytes::new()), ALL).expect("written");
        assert!(std::fs::read(folder.path().join("x#1")).expect("there") == pieces.concat());
    }
}
