//! Measures how fast a checkpoint is written and read, compared with a plain file of the same size.
//!
//! The write time runs from the start of *staging* (copying the state in memory) until the manifest
//! exists. The plain file is synced to disk; in a bucket it is one object with a multipart upload.
//! Before reading, the files are evicted from the page cache.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use api::config::StoreSection;
use api::job::Compression;
use api::protocol::events::CheckpointInfo;
use api::{Generation, Name, Rank, Step};
use chaos::Random;
use checkpoint::{
    CheckpointReader, CheckpointSaver, ManifestInfo, PieceTarget, SaverOptions, ShardReferences,
    TensorRef, delete_checkpoint,
};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use serde::Serialize;
use store::{Store, StoreLocation, copy_to_store};
use tokio::runtime::Handle;

use crate::error::{CliError, Result};

/// The job name under which the checkpoints are saved.
const JOB_NAME: &str = "bench-checkpoint";
/// The number of equally sized tensors in the synthetic state. Real models have tens to hundreds.
const TENSOR_COUNT: usize = 36;
/// Bytes of one read or write of the plain file.
const BLOCK_BYTES: usize = 1 << 20;

/// The times measured in one round, in seconds.
#[derive(Clone, Debug, Serialize)]
pub struct StoreSample {
    /// The time to copy the state in memory. Training waits for this.
    #[serde(rename = "staged")]
    pub staging_time: f64,
    /// The time to write a checkpoint, including that copy.
    #[serde(rename = "written")]
    pub write_time: f64,
    /// The time to write a plain file.
    #[serde(rename = "written_plainly")]
    pub plain_write_time: f64,
    /// The time to restore the checkpoint.
    #[serde(rename = "read")]
    pub read_time: f64,
    /// The time to read a plain file.
    #[serde(rename = "read_plainly")]
    pub plain_read_time: f64,
}

impl StoreSample {
    /// Returns the write speed relative to a plain file.
    pub fn write_speed_ratio(&self) -> f64 {
        self.plain_write_time / self.write_time
    }

    /// Returns the read time relative to a plain file.
    pub fn read_time_ratio(&self) -> f64 {
        self.read_time / self.plain_read_time
    }
}

fn internal_error(error: impl std::fmt::Display) -> CliError {
    CliError::internal(error.to_string())
}

/// A synthetic training state, and the store to write it to.
struct StoreBenchmark {
    uri: String,
    store_config: StoreSection,
    store: Store,
    job: Name,
    names: Vec<String>,
    values: Vec<Vec<f32>>,
}

/// Writes and reads a state of about `bytes`, `rounds` times. Blocks the calling thread.
pub fn measure(
    store_config: StoreSection,
    bytes: u64,
    rounds: usize,
    mut report_round: impl FnMut(usize, &StoreSample),
) -> Result<Vec<StoreSample>> {
    let uri = store_config.uri.clone();
    let store = Store::open(&store_config, &uri)?;

    let mut rng = Random::new(1);
    let elements = (bytes as usize / size_of::<f32>()).div_ceil(TENSOR_COUNT).max(1);
    let tensor_names = (0..TENSOR_COUNT).map(|number| format!("tensor.{number:02}")).collect();
    // Random values, so that neither compression nor deduplication helps.
    let values =
        (0..TENSOR_COUNT).map(|_| (0..elements).map(|_| rng.fraction() as f32).collect()).collect();
    let bench = StoreBenchmark {
        uri,
        store_config,
        store,
        job: JOB_NAME.parse()?,
        names: tensor_names,
        values,
    };

    let mut samples = Vec::new();
    // Round 0 allocates memory and files, and does not count.
    for round in 0..=rounds {
        let sample = bench.run_round(round)?;
        if round > 0 {
            report_round(round, &sample);
            samples.push(sample);
        }
    }
    Ok(samples)
}

/// Runs both functions. The order changes with each round, so that neither always runs after the
/// other.
fn run_in_alternating_order<A, B>(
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

impl StoreBenchmark {
    fn run_round(&self, round: usize) -> Result<StoreSample> {
        let baseline = BaselineFile::new(&self.store, &self.job);
        let write_plain = || baseline.time_write(&self.values);
        let (plain_write_time, (saved_checkpoint, staging_time, write_time)) =
            run_in_alternating_order(round, write_plain, || self.save(round))?;

        let shard_key = self.shard_key(&saved_checkpoint)?;
        let mut buffer = vec![1; self.values.len() * self.values[0].len() * size_of::<f32>()];
        let read_plain = || baseline.time_read(&shard_key, &mut buffer);
        let (plain_read_time, read_time) = run_in_alternating_order(round, read_plain, || {
            self.time_restore(&saved_checkpoint, &shard_key)
        })?;

        baseline.remove()?;
        Handle::current().block_on(delete_checkpoint(
            &self.store,
            &saved_checkpoint.manifest_key,
            &ShardReferences::default(),
        ))?;
        Ok(StoreSample { staging_time, write_time, plain_write_time, read_time, plain_read_time })
    }

    /// Saves a checkpoint. Returns it with the seconds that staging took, and the total seconds.
    fn save(&self, round: usize) -> Result<(CheckpointInfo, f64, f64)> {
        let options = SaverOptions {
            job: self.job.clone(),
            generation: Generation(1),
            rank: Rank(0),
            world_size: 1,
            compression: Compression::None,
            incremental: false,
        };
        let mut saver =
            CheckpointSaver::with_store(self.store.clone(), options).map_err(internal_error)?;

        let shape = [self.values[0].len()];
        let tensors: Vec<TensorRef<'_>> = self
            .names
            .iter()
            .zip(&self.values)
            .map(|(name, data)| TensorRef { name, shape: &shape, data })
            .collect();

        let warmup_step = Step(2 * round as u64 + 1);
        let step = Step(2 * round as u64 + 2);
        // Stage a checkpoint that is never committed, so that the saver allocates its memory, as it
        // would for a job's first checkpoint.
        saver.stage(warmup_step, &tensors).map_err(internal_error)?;
        let warmup_shard = saver.wait_shard(warmup_step).map_err(internal_error)?;
        Handle::current().block_on(self.store.delete(&warmup_shard.key))?;

        let started_at = Instant::now();
        saver.stage(step, &tensors).map_err(internal_error)?;
        let staging_time = started_at.elapsed().as_secs_f64();

        let shard = saver.wait_shard(step).map_err(internal_error)?;
        let info = ManifestInfo {
            fingerprint: "bench".into(),
            data_digest: "bench".into(),
            spec_digest: "bench".into(),
            lanes: 1,
            metrics: Default::default(),
            samples: None,
        };
        saver.commit(step, vec![shard], info);
        let saved_checkpoint = saver.wait_committed(step).map_err(internal_error)?;
        let write_time = started_at.elapsed().as_secs_f64();

        saver.finish().map_err(internal_error)?;
        Ok((saved_checkpoint, staging_time, write_time))
    }

    fn shard_key(&self, saved_checkpoint: &CheckpointInfo) -> Result<String> {
        let reader = CheckpointReader::open(&self.store_config, &self.uri, saved_checkpoint)
            .map_err(internal_error)?;
        Ok(reader.manifest().shards[0].key.clone())
    }

    fn time_restore(&self, saved_checkpoint: &CheckpointInfo, shard_key: &str) -> Result<f64> {
        let mut values: Vec<Vec<f32>> = vec![vec![1.0; self.values[0].len()]; self.values.len()];
        let shape = [self.values[0].len()];
        evict_from_page_cache(&self.store, shard_key)?;

        let started_at = Instant::now();
        let mut reader = CheckpointReader::open(&self.store_config, &self.uri, saved_checkpoint)
            .map_err(internal_error)?;
        let mut targets: Vec<PieceTarget<'_>> = self
            .names
            .iter()
            .zip(&mut values)
            .map(|(name, out)| PieceTarget::whole(name, &shape, out))
            .collect();
        reader.read_all(&mut targets).map_err(internal_error)?;
        let elapsed_seconds = started_at.elapsed().as_secs_f64();

        if values != self.values {
            return Err(CliError::internal("the state read back differs from the state written"));
        }
        Ok(elapsed_seconds)
    }
}

/// Returns the path of the object `key`, or `None` if the store is not a folder.
fn object_path(store: &Store, key: &str) -> Option<PathBuf> {
    match store.location() {
        StoreLocation::Folder(folder) => Some(folder.join(key)),
        _ => None,
    }
}

/// Asks the operating system to drop an object's file from its cache.
fn evict_from_page_cache(store: &Store, key: &str) -> Result<()> {
    let Some(path) = object_path(store, key) else { return Ok(()) };
    let file = File::open(&path).map_err(|error| io_error(&path, &error))?;
    posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).map_err(internal_error)
}

fn io_error(path: &Path, error: &std::io::Error) -> CliError {
    CliError::internal(format!("`{}`: {error}", path.display()))
}

/// The plain file that checkpoints are compared with. In a bucket, it is a single object.
struct BaselineFile<'a> {
    store: &'a Store,
    key: String,
}

impl<'a> BaselineFile<'a> {
    fn new(store: &'a Store, job: &Name) -> Self {
        Self { store, key: format!("jobs/{job}/plain") }
    }

    fn time_write(&self, values: &[Vec<f32>]) -> Result<f64> {
        let mut bytes = Vec::with_capacity(values.len() * values[0].len() * size_of::<f32>());
        for value in values.iter().flatten() {
            bytes.extend_from_slice(&value.to_le_bytes());
        }

        let Some(path) = object_path(self.store, &self.key) else {
            let started_at = Instant::now();
            Handle::current().block_on(copy_to_store(self.store, &self.key, bytes.into()))?;
            return Ok(started_at.elapsed().as_secs_f64());
        };

        let write_to_file = || {
            let _ = std::fs::remove_file(&path);
            std::fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
            let started_at = Instant::now();
            let mut file = File::create(&path)?;
            for block in bytes.chunks(BLOCK_BYTES) {
                file.write_all(block)?;
            }
            file.sync_all()?;
            Ok(started_at.elapsed().as_secs_f64())
        };
        write_to_file().map_err(|error| io_error(&path, &error))
    }

    /// Times a plain read of the checkpoint's shard file, so that both measurements read the same
    /// data.
    fn time_read(&self, shard_key: &str, buffer: &mut [u8]) -> Result<f64> {
        let Some(path) = object_path(self.store, shard_key) else {
            let started_at = Instant::now();
            Handle::current().block_on(self.store.get(shard_key))?;
            return Ok(started_at.elapsed().as_secs_f64());
        };

        evict_from_page_cache(self.store, shard_key)?;
        let started_at = Instant::now();
        let mut file = File::open(&path).map_err(|error| io_error(&path, &error))?;
        for block in buffer.chunks_mut(BLOCK_BYTES) {
            file.read_exact(block).map_err(|error| io_error(&path, &error))?;
        }
        Ok(started_at.elapsed().as_secs_f64())
    }

    fn remove(&self) -> Result<()> {
        Ok(Handle::current().block_on(self.store.delete(&self.key))?)
    }
}
