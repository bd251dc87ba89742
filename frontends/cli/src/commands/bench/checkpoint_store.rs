//! Measures how fast a checkpoint is written and read, compared with a plain file of the same size.
//!
//! The write time starts when the state is copied in memory, and ends when the manifest exists. The
//! plain file is synced to disk; in a bucket it is one object with a multipart upload. Before
//! reading, the files are evicted from the page cache.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use api::config::StoreSection;
use api::job::Compression;
use api::protocol::events::CheckpointFact;
use api::{Generation, Name, Rank, Step};
use chaos::Random;
use checkpoint::{
    ManifestInfo, PieceTarget, References, Restore, Saver, SaverOptions, TensorSlice,
    delete_checkpoint,
};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use serde::Serialize;
use store::{Place, Store, copy_to_store};
use tokio::runtime::Handle;

use crate::error::{CliError, Result};

/// The job name under which the checkpoints are saved.
const JOB: &str = "bench-checkpoint";
/// Number of tensors. All have the same size. Models have tens to hundreds.
const TENSORS: usize = 36;
/// Bytes of one read or write of the plain file.
const BLOCK_BYTES: usize = 1 << 20;

/// The times measured in one round, in seconds.
#[derive(Clone, Debug, Serialize)]
pub struct StoreSample {
    /// The time to copy the state in memory. Training waits for this.
    pub staged: f64,
    /// The time to write a checkpoint, including that copy.
    pub written: f64,
    /// The time to write a plain file.
    pub written_plainly: f64,
    /// The time to restore the checkpoint.
    pub read: f64,
    /// The time to read a plain file.
    pub read_plainly: f64,
}

impl StoreSample {
    /// Returns the write speed relative to a plain file.
    pub fn write_ratio(&self) -> f64 {
        self.written_plainly / self.written
    }

    /// Returns the read time relative to a plain file.
    pub fn read_ratio(&self) -> f64 {
        self.read / self.read_plainly
    }
}

fn failed(error: impl std::fmt::Display) -> CliError {
    CliError::internal(error.to_string())
}

/// A synthetic training state, and the store to write it to.
struct Bench {
    uri: String,
    section: StoreSection,
    store: Store,
    job: Name,
    names: Vec<String>,
    values: Vec<Vec<f32>>,
}

/// Writes and reads a state of about `bytes`, `rounds` times. Blocks the calling thread.
pub fn measure(
    section: StoreSection,
    bytes: u64,
    rounds: usize,
    mut tell: impl FnMut(usize, &StoreSample),
) -> Result<Vec<StoreSample>> {
    let uri = section.uri.clone();
    let store = Store::open(&section, &uri)?;

    let mut random = Random::new(1);
    let elements = (bytes as usize / size_of::<f32>()).div_ceil(TENSORS).max(1);
    let names = (0..TENSORS).map(|number| format!("tensor.{number:02}")).collect();
    // Random values, so that neither compression nor deduplication helps.
    let values =
        (0..TENSORS).map(|_| (0..elements).map(|_| random.fraction() as f32).collect()).collect();
    let bench = Bench { uri, section, store, job: JOB.parse()?, names, values };

    let mut samples = Vec::new();
    // Round 0 allocates memory and files, and does not count.
    for round in 0..=rounds {
        let sample = bench.round(round)?;
        if round > 0 {
            tell(round, &sample);
            samples.push(sample);
        }
    }
    Ok(samples)
}

/// Runs both functions. The order changes with each round, so that neither always runs after the
/// other.
fn alternate<A, B>(
    round: usize,
    first: impl FnOnce() -> Result<A>,
    second: impl FnOnce() -> Result<B>,
) -> Result<(A, B)> {
    if round % 2 == 1 {
        return Ok((first()?, second()?));
    }
    let second = second()?;
    Ok((first()?, second))
}

impl Bench {
    fn round(&self, round: usize) -> Result<StoreSample> {
        let plain = Plain::new(&self.store, &self.job);
        let write_plain = || plain.write(&self.values);
        let (written_plainly, (fact, staged, written)) =
            alternate(round, write_plain, || self.save(round))?;

        let shard = self.shard(&fact)?;
        let mut buffer = vec![1; self.values.len() * self.values[0].len() * size_of::<f32>()];
        let read_plain = || plain.read(&shard, &mut buffer);
        let (read_plainly, read) = alternate(round, read_plain, || self.restore(&fact, &shard))?;

        plain.remove()?;
        Handle::current().block_on(delete_checkpoint(
            &self.store,
            &fact.manifest_key,
            &References::default(),
        ))?;
        Ok(StoreSample { staged, written, written_plainly, read, read_plainly })
    }

    /// Saves a checkpoint. Returns it with the seconds that staging took, and the total seconds.
    fn save(&self, round: usize) -> Result<(CheckpointFact, f64, f64)> {
        let options = SaverOptions {
            job: self.job.clone(),
            generation: Generation(1),
            rank: Rank(0),
            world_size: 1,
            compression: Compression::None,
            incremental: false,
        };
        let mut saver = Saver::with_store(self.store.clone(), options).map_err(failed)?;

        let shape = [self.values[0].len()];
        let tensors: Vec<TensorSlice<'_>> = self
            .names
            .iter()
            .zip(&self.values)
            .map(|(name, data)| TensorSlice { name, shape: &shape, data })
            .collect();

        let (warm, step) = (Step(2 * round as u64 + 1), Step(2 * round as u64 + 2));
        // Stage a checkpoint that is never committed, so that the saver allocates its memory, as it
        // would for a job's first checkpoint.
        saver.stage(warm, &tensors).map_err(failed)?;
        let unused = saver.wait_shard(warm).map_err(failed)?;
        Handle::current().block_on(self.store.delete(&unused.key))?;

        let begun = Instant::now();
        saver.stage(step, &tensors).map_err(failed)?;
        let staged = begun.elapsed().as_secs_f64();

        let shard = saver.wait_shard(step).map_err(failed)?;
        let info = ManifestInfo {
            fingerprint: "bench".into(),
            data_digest: "bench".into(),
            spec_digest: "bench".into(),
            lanes: 1,
            metrics: Default::default(),
            samples: None,
        };
        saver.commit(step, vec![shard], info);
        let fact = saver.wait_committed(step).map_err(failed)?;
        let written = begun.elapsed().as_secs_f64();

        saver.finish().map_err(failed)?;
        Ok((fact, staged, written))
    }

    fn shard(&self, fact: &CheckpointFact) -> Result<String> {
        let restore = Restore::open(&self.section, &self.uri, fact).map_err(failed)?;
        Ok(restore.manifest().shards[0].key.clone())
    }

    fn restore(&self, fact: &CheckpointFact, shard: &str) -> Result<f64> {
        let mut values: Vec<Vec<f32>> = vec![vec![1.0; self.values[0].len()]; self.values.len()];
        let shape = [self.values[0].len()];
        forget(&self.store, shard)?;

        let begun = Instant::now();
        let mut restore = Restore::open(&self.section, &self.uri, fact).map_err(failed)?;
        let mut targets: Vec<PieceTarget<'_>> = self
            .names
            .iter()
            .zip(&mut values)
            .map(|(name, out)| PieceTarget::whole(name, &shape, out))
            .collect();
        restore.read_all(&mut targets).map_err(failed)?;
        let taken = begun.elapsed().as_secs_f64();

        if values != self.values {
            return Err(CliError::internal("the state that was read differs from the written one"));
        }
        Ok(taken)
    }
}

/// Returns the path of the object `key`, or `None` if the store is not a folder.
fn file_of(store: &Store, key: &str) -> Option<PathBuf> {
    match store.place() {
        Place::Folder(folder) => Some(folder.join(key)),
        _ => None,
    }
}

/// Asks the operating system to drop an object's file from its cache.
fn forget(store: &Store, key: &str) -> Result<()> {
    let Some(path) = file_of(store, key) else { return Ok(()) };
    let file = File::open(&path).map_err(|error| at(&path, &error))?;
    posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).map_err(failed)
}

fn at(path: &Path, error: &std::io::Error) -> CliError {
    CliError::internal(format!("`{}`: {error}", path.display()))
}

/// The plain file that checkpoints are compared with. In a bucket, it is a single object.
struct Plain<'a> {
    store: &'a Store,
    key: String,
}

impl<'a> Plain<'a> {
    fn new(store: &'a Store, job: &Name) -> Self {
        Self { store, key: format!("jobs/{job}/plain") }
    }

    fn write(&self, values: &[Vec<f32>]) -> Result<f64> {
        let mut bytes = Vec::with_capacity(values.len() * values[0].len() * size_of::<f32>());
        for value in values.iter().flatten() {
            bytes.extend_from_slice(&value.to_le_bytes());
        }

        let Some(path) = file_of(self.store, &self.key) else {
            let begun = Instant::now();
            Handle::current().block_on(copy_to_store(self.store, &self.key, bytes.into()))?;
            return Ok(begun.elapsed().as_secs_f64());
        };

        let in_folder = || {
            let _ = std::fs::remove_file(&path);
            std::fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
            let begun = Instant::now();
            let mut file = File::create(&path)?;
            for block in bytes.chunks(BLOCK_BYTES) {
                file.write_all(block)?;
            }
            file.sync_all()?;
            Ok(begun.elapsed().as_secs_f64())
        };
        in_folder().map_err(|error| at(&path, &error))
    }

    fn read(&self, shard: &str, buffer: &mut [u8]) -> Result<f64> {
        let Some(path) = file_of(self.store, shard) else {
            let begun = Instant::now();
            Handle::current().block_on(self.store.get(shard))?;
            return Ok(begun.elapsed().as_secs_f64());
        };

        forget(self.store, shard)?;
        let begun = Instant::now();
        let mut file = File::open(&path).map_err(|error| at(&path, &error))?;
        for block in buffer.chunks_mut(BLOCK_BYTES) {
            file.read_exact(block).map_err(|error| at(&path, &error))?;
        }
        Ok(begun.elapsed().as_secs_f64())
    }

    fn remove(&self) -> Result<()> {
        Ok(Handle::current().block_on(self.store.delete(&self.key))?)
    }
}
