//! Fuzzes GGUF files and checkpoint manifests.

#![no_main]

extern crate self as inference;
extern crate self as store;

#[path = "../../training/algorithms/src/import"]
mod import {
    use crate::WeightFormat;
    use crate::error::AlgorithmError;

    pub mod gguf;

    cohort_fuzz::items!(
        "training/algorithms/src/import/mod.rs",
        "struct ExternalModel",
        "trait ExternalTensors"
    );
}

#[path = "../../checkpoint/src"]
mod checkpoint {
    pub mod format;
    pub mod restore {
        pub mod reshard;
    }
}

#[path = "../../store/src/keys.rs"]
mod keys;
#[path = "../../compute/inference/src/format.rs"]
mod weights;

mod upload {
    cohort_fuzz::items!("store/src/upload.rs", "fn max_compressed_bytes");
}

mod error {
    pub enum AlgorithmError {
        Model { path: String, message: String },
    }
}

use self::checkpoint::{format, restore};
use self::format::manifest::Manifest;
use self::weights::WeightFormat;

struct StoreError;

impl StoreError {
    fn corrupt(_key: &str, _problem: String) -> Self {
        Self
    }
}

cohort_fuzz::fuzz!(fuzz_input);

fn fuzz_input(bytes: &[u8]) {
    if let Ok(mut model) = import::gguf::open_gguf(cohort_fuzz::INPUT_FILE.as_ref()) {
        for (name, shape) in model.tensors.list() {
            if let Ok(values) = model.tensors.read(&name) {
                assert_eq!(values.len(), shape.iter().product::<usize>());
            }
        }
    }
    parse_compressed("manifest.json", bytes);

    let Ok(unchecked) = serde_json::from_slice::<Manifest>(bytes) else { return };
    let key = unchecked.key();
    // The shards are validated only if the key matches.
    parse_compressed(&key, to_json_lines(unchecked).as_bytes());

    if let Ok(manifest) = Manifest::parse(&key, bytes) {
        let _ = (manifest.stored_bytes(), manifest.tensors().count());
        assert!(
            Manifest::parse(&key, &manifest.to_bytes().unwrap())
                .is_ok_and(|parsed| parsed == manifest)
        );
    }
}

fn parse_compressed(key: &str, json_lines: &[u8]) {
    let compressed = zstd::bulk::compress(json_lines, 1).unwrap();
    let _ = Manifest::parse_needed_shards(key, &compressed, |_| true);
}

/// Returns the manifest without its shards, and then one line per shard.
fn to_json_lines(mut manifest: Manifest) -> String {
    let shards = std::mem::take(&mut manifest.shards);
    let mut lines = vec![serde_json::to_string(&manifest).unwrap()];
    lines.extend(shards.iter().map(|shard| serde_json::to_string(shard).unwrap()));
    lines.join("\n")
}
