//! Helpers for the tests of this crate: a state to save, and functions that save and restore it.

pub mod failing;
pub mod mesh;
pub mod server;

use std::collections::BTreeMap;

use api::config::StoreSection;
use api::job::Compression;
use api::protocol::events::CheckpointInfo;
use api::{Generation, Name, Rank, Step};
use checkpoint::{
    CheckpointReader, CheckpointSaver, ManifestInfo, PieceTarget, RestoreError, SaveError,
    SaverOptions, TensorRef, partition_tensors,
};
use store::Store;

/// A training state, as a list of `(name, shape, values)` tensors.
#[derive(Clone, Debug, PartialEq)]
pub struct TrainingState(pub Vec<(String, Vec<usize>, Vec<f32>)>);

impl TrainingState {
    /// Generates several tensors from `seed`, with about `elements` elements in total.
    pub fn new(seed: u64, elements: usize) -> Self {
        let mut rng = XorShiftRng(seed);
        let mut tensors = Vec::new();
        // The model gets half of the elements, and each optimizer moment a quarter.
        for (group, divisor) in [("model", 2), ("optimizer.m", 4), ("optimizer.v", 4)] {
            for (layer, shape) in [
                ("embed.weight", vec![elements / divisor / 8, 4]),
                ("head.bias", vec![7]),
                ("head.weight", vec![elements / divisor / 4, 2]),
                ("scale", vec![]),
            ] {
                let count = shape.iter().product();
                let values = (0..count).map(|_| (rng.next() % 4096) as f32 / 64.0 - 32.0);
                tensors.push((format!("{group}.{layer}"), shape, values.collect()));
            }
        }

        Self(tensors)
    }

    pub fn tensor_refs(&self) -> Vec<TensorRef<'_>> {
        self.0.iter().map(|(name, shape, data)| TensorRef { name, shape, data }).collect()
    }

    pub fn zeroed(&self) -> Self {
        let zero = |(name, shape, data): &(String, Vec<usize>, Vec<f32>)| {
            (name.clone(), shape.clone(), vec![0.0; data.len()])
        };
        Self(self.0.iter().map(zero).collect())
    }

    pub fn targets(&mut self) -> Vec<PieceTarget<'_>> {
        self.0.iter_mut().map(|(name, shape, out)| PieceTarget::whole(name, shape, out)).collect()
    }
}

/// An xorshift64* generator. The seed must not be 0.
pub struct XorShiftRng(pub u64);

impl XorShiftRng {
    pub fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }
}

pub fn job_name() -> Name {
    "digits".parse().expect("a name")
}

pub fn saver_options(rank: u32, world_size: u32, compression: Compression) -> SaverOptions {
    SaverOptions {
        job: job_name(),
        generation: Generation(3),
        rank: Rank(rank),
        world_size,
        compression,
        incremental: false,
    }
}

pub fn manifest_info() -> ManifestInfo {
    ManifestInfo {
        fingerprint: "test".into(),
        data_digest: "data".into(),
        spec_digest: "spec".into(),
        lanes: 8,
        samples: None,
        // These values are awkward for JSON: the first needs full precision, and the second cannot
        // be represented.
        metrics: BTreeMap::from([
            ("validation:loss".into(), 0.1 + 0.2),
            ("validation:perplexity".into(), f64::INFINITY),
        ]),
    }
}

/// Saves a state with `world_size` ranks, each with its own saver.
pub fn save(
    store: &Store,
    state: &TrainingState,
    step: u64,
    world_size: u32,
    compression: Compression,
) -> Result<CheckpointInfo, SaveError> {
    let tensors = state.tensor_refs();
    let lengths: Vec<usize> = tensors.iter().map(|tensor| tensor.data.len()).collect();
    let shares = partition_tensors(&lengths, world_size);

    let mut savers = Vec::new();
    for (rank, share) in shares.into_iter().enumerate() {
        let options = saver_options(rank as u32, world_size, compression);
        let mut saver = CheckpointSaver::with_store(store.clone(), options)?;
        saver.stage(Step(step), &tensors[share])?;
        savers.push(saver);
    }

    let shards: Result<Vec<_>, _> =
        savers.iter_mut().map(|saver| saver.wait_shard(Step(step))).collect();
    savers[0].commit(Step(step), shards?, manifest_info());
    let record = savers[0].wait_committed(Step(step))?;

    for saver in savers {
        saver.finish()?;
    }
    Ok(record)
}

/// Restores into a zeroed copy of `template`.
pub fn restore(
    store: &Store,
    record: &CheckpointInfo,
    template: &TrainingState,
) -> Result<TrainingState, RestoreError> {
    let mut state = template.zeroed();
    let mut reader = CheckpointReader::with_store(store.clone(), record)?;
    reader.read_all(&mut state.targets())?;
    Ok(state)
}

/// Changes one bit of a file.
pub fn flip_bit(path: &std::path::Path, offset: u64) {
    let mut bytes = std::fs::read(path).expect("a file");
    bytes[offset as usize] ^= 0x10;
    std::fs::write(path, bytes).expect("writes");
}

pub fn folder_store(folder: &std::path::Path) -> Store {
    let uri = format!("file://{}", folder.display());
    Store::open(&StoreSection::default(), &uri).expect("opens")
}

pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Runtime::new().expect("a runtime")
}
