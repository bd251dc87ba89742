//! Tests compressed manifests, and their size for a very large job.

use std::sync::Arc;

use api::job::Compression;
use api::{Generation, Rank, Step};
use object_store::memory::InMemory;
use store::Store;

use super::*;
use crate::format::manifest::{MAX_MANIFEST_BYTES, MAX_PLAIN_MANIFEST_BYTES, digest};
use crate::format::{compute_layout, tiles};
use crate::{
    CheckpointReader, CheckpointSaver, Dtype, ManifestInfo, PieceTarget, ReadOptions, SaverOptions,
    Slice, TensorEntry, TensorPiece, TileChecksums,
};

/// Saves the tensor `[0, 1, 2, 3]` from four ranks, and returns its manifest without storing it.
fn save_four_shards() -> (Store, Manifest) {
    let store = Store::with_inner(Arc::new(InMemory::new()), "memory");
    let options = |rank| SaverOptions {
        job: "large".parse().unwrap(),
        generation: Generation(1),
        rank: Rank(rank),
        world_size: 4,
        compression: Compression::None,
        incremental: false,
    };
    let save = |rank: u32| {
        let slice = Slice { offset: vec![rank.into()], length: vec![1] };
        let data = &(rank as f32).to_le_bytes();
        let piece = TensorPiece { name: "w", dtype: Dtype::F32, shape: vec![4], slice, data };
        let mut saver = CheckpointSaver::with_store(store.clone(), options(rank)).unwrap();
        saver.stage_pieces(Step(1), &[piece]).unwrap();
        saver.wait_shard(Step(1)).unwrap()
    };

    let shards = (0..4).map(save).collect();
    let info = ManifestInfo::default();
    let manifest = crate::save::saver::build_manifest(&options(0), "id", Step(1), shards, info);
    (store, manifest.unwrap())
}

fn open_compressed(store: &Store, manifest: &Manifest) -> CheckpointReader {
    let bytes = encode(manifest).unwrap();
    let record = manifest.to_record(digest(&bytes));
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(store.put(&manifest.key(), bytes.into())).unwrap();
    CheckpointReader::with_store(store.clone(), &record).unwrap()
}

#[test]
fn a_rank_restores_from_the_entries_that_it_needs() {
    let (store, mut manifest) = save_four_shards();
    let read_middle = |reader: &mut CheckpointReader| {
        let mut values = [0.0_f32; 2];
        let slice = Slice { offset: vec![1], length: vec![2] };
        let target = PieceTarget { slice, ..PieceTarget::whole("w", &[4], &mut values) };
        let result = reader.read(&mut [target], &ReadOptions::for_rank(Rank(0)));
        result.map(|_| values)
    };

    let mut reader = open_compressed(&store, &manifest);
    assert!(reader.manifest().shards.is_empty());
    assert_eq!(read_middle(&mut reader), Ok([1.0, 2.0]));

    let mut values = [0.0; 4];
    reader.read_all(&mut [PieceTarget::whole("w", &[4], &mut values)]).unwrap();
    assert_eq!(values, [0.0, 1.0, 2.0, 3.0]);

    manifest.shards[2].tensors.clear();
    let error = read_middle(&mut open_compressed(&store, &manifest)).unwrap_err();
    assert!(error.to_string().contains("do not cover"), "{error}");
}

#[test]
fn damage_never_yields_another_manifest() {
    let (_, manifest) = save_four_shards();
    assert!(manifest.to_bytes().unwrap().starts_with(b"{"), "a small manifest stays plain");

    let key = manifest.key();
    let bytes = encode(&manifest).unwrap();
    assert_eq!(Manifest::parse(&key, &bytes).unwrap(), manifest);
    let outline = Manifest::parse_outline(&key, &bytes).unwrap();
    assert_eq!(outline.stored_bytes(), manifest.stored_bytes());

    for position in 0..bytes.len() {
        assert!(Manifest::parse(&key, &bytes[..position]).is_err());

        let mut damaged = bytes.clone();
        damaged[position] ^= 1 << (position % 8);
        if let Ok(parsed) = Manifest::parse(&key, &damaged) {
            assert_eq!(parsed, manifest);
        }
    }
}

/// Lists the pieces that one of 1,024 ranks holds of Llama 3 405B: in each layer, a run of a
/// matrix that starts and ends inside a row. They have the hashes of an incremental checkpoint.
fn pieces_of_405b(tensor_size: u64) -> Vec<TensorEntry> {
    const ELEMENTS_PER_LAYER_AND_RANK: u64 = 761 * 4_096;
    let shape = [16_384, 106_496];
    let local_shape = [shape[0], shape[1] / tensor_size];
    let run = 37 * ELEMENTS_PER_LAYER_AND_RANK..38 * ELEMENTS_PER_LAYER_AND_RANK;

    let mut pieces = Vec::new();
    for buffer in ["model", "optimizer.m", "optimizer.v"] {
        // The embedding and the head add two blocks to the 126 layers.
        for layer in 0..128 {
            let name = format!("{buffer}.layers.{layer:03}.feed_forward.gate_up.weight");
            for slice in Slice::from_flat_range(&local_shape, run.clone()) {
                let hash = digest(format!("{name}{slice}").as_bytes());
                let with_checksum = |tile: Vec<u64>| {
                    let crc32c = crc32c::crc32c(format!("{hash}{tile:?}").as_bytes());
                    TileChecksums { tile, crc32c }
                };
                let tilings = tiles::choose_tilings(&slice.length, 4);
                let tilings = tilings.into_iter().map(with_checksum).collect();
                let piece = TensorEntry::new(&name, Dtype::F32, &shape, Some(slice));
                pieces.push(TensorEntry { blake3: Some(hash), tilings, ..piece });
            }
        }
    }
    compute_layout(pieces).unwrap().1
}

#[test]
fn a_manifest_for_405b_on_1024_ranks_is_within_the_limits() {
    const RANKS: u64 = 1_024;
    // The limit of `Communicator::gather_bytes`.
    const MAX_GATHERED_BYTES: u64 = 256 << 20;

    let (_, mut manifest) = save_four_shards();
    manifest.shards.truncate(1);
    for tensor_size in [1, 8] {
        manifest.shards[0].tensors = pieces_of_405b(tensor_size);
        let shard = &manifest.shards[0];
        assert_eq!(shard.tensors.len(), 3 * 128 * 3);

        let json_bytes = RANKS * shard.to_message(false).unwrap().len() as u64;
        assert!(json_bytes > MAX_PLAIN_MANIFEST_BYTES as u64, "{json_bytes}");
        assert!(json_bytes < MAX_JSON_BYTES, "{json_bytes}");

        let message = shard.to_message(true).unwrap();
        assert_eq!(ShardEntry::from_message(&message).unwrap(), *shard);
        assert!(RANKS * (message.len() as u64) < MAX_GATHERED_BYTES);

        let stored_bytes = RANKS * encode(&manifest).unwrap().len() as u64;
        assert!(stored_bytes < MAX_MANIFEST_BYTES, "{stored_bytes}");
    }
}
