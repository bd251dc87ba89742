//! Tests models that the ranks write as several files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use safetensors::{Dtype, SafeTensors};

use crate::common::{
    CommandOutput, invoke_cli_json, list_files_under, new_scratch_dir, run, weights_digest,
};
use crate::gpu::TinyModel;
use crate::gpu::meshes::mesh_overrides;
use crate::lora::model_folder;

/// Gives the tiny model more shards than a test has ranks.
const SMALL_SHARDS: &str = "output.shard_size=2KiB";

struct TrainedModel {
    folder: PathBuf,
    digest: String,
}

impl TrainedModel {
    fn weight_files(&self) -> Vec<PathBuf> {
        let mut files = list_files_under(&self.folder);
        files.retain(|path| path.extension().is_some_and(|it| it == "safetensors"));
        files
    }

    fn tensors(&self) -> BTreeMap<String, (Dtype, Vec<u8>)> {
        let mut tensors = BTreeMap::new();
        for path in self.weight_files() {
            let bytes = fs::read(path).expect("read");
            for (name, tensor) in SafeTensors::deserialize(&bytes).expect("valid").tensors() {
                tensors.insert(name, (tensor.dtype(), tensor.data().to_vec()));
            }
        }
        tensors
    }

    fn predict(&self, scratch: &Path) -> CommandOutput {
        let model = self.folder.to_str().expect("UTF-8");
        let args = ["predict", model, "--text", "let", "--max-tokens", "5", "--temperature", "0"];
        invoke_cli_json(&scratch.join("client"), &args)
    }
}

/// Trains a tiny Llama on a mesh such as `4 pipeline=2 zero=1`.
fn train(folder: &Path, mesh: &str, settings: &[&str]) -> TrainedModel {
    let mesh_settings = mesh_overrides(mesh);
    let mut overrides: Vec<&str> = mesh_settings.iter().map(String::as_str).collect();
    overrides.extend(settings);

    let build_command = if mesh.contains("cuda") { TinyModel::on_gpu } else { TinyModel::on_cpu };
    let output = run(&mut build_command(TinyModel::Llama, folder, &overrides)).expect_code(0);
    TrainedModel { folder: model_folder(&output), digest: weights_digest(&output) }
}

/// Rounds little-endian f32 values to the nearest bfloat16, with ties to even.
fn round_to_bf16(bytes: &[u8]) -> Vec<u8> {
    let round = |value: &[u8; 4]| {
        let bits = u32::from_le_bytes(*value);
        let rounded = (bits + 0x7fff + ((bits >> 16) & 1)) >> 16;
        (rounded as u16).to_le_bytes()
    };
    bytes.as_chunks::<4>().0.iter().flat_map(round).collect()
}

#[test]
fn any_mesh_writes_the_same_shards() {
    let scratch = &*new_scratch_dir();
    let expected = train(&scratch.join("one"), "1", &[SMALL_SHARDS]);
    assert!(expected.weight_files().len() > 4);

    let meshes = ["3 zero=3", "4 pipeline=2", "4 zero=3 shard_group=2"];
    for (number, mesh) in meshes.into_iter().enumerate() {
        let model = train(&scratch.join(number.to_string()), mesh, &[SMALL_SHARDS]);
        assert_eq!(model.digest, expected.digest, "{mesh}");
    }
}

#[test]
fn tensor_parallel_gpus_write_the_values_of_the_single_file() {
    const MESH: &str = "4 tensor=2 zero=3 resources.device=cuda";
    let scratch = &*new_scratch_dir();
    let single = train(&scratch.join("single"), MESH, &[]);
    let sharded = train(&scratch.join("sharded"), MESH, &[SMALL_SHARDS]);
    assert_eq!(sharded.tensors(), single.tensors());
}

#[test]
fn a_sharded_model_is_served_and_fine_tuned_like_a_single_file() {
    let scratch = &*new_scratch_dir();
    let single = train(&scratch.join("single"), "1", &[]);
    let sharded = train(&scratch.join("sharded"), "2", &[SMALL_SHARDS]);
    assert_eq!(single.weight_files().len(), 1);
    assert_eq!(sharded.tensors(), single.tensors());

    let prediction = |model: &TrainedModel| model.predict(scratch).expect_code(0).last_json();
    assert_eq!(prediction(&sharded), prediction(&single));

    let fine_tune = |name: &str, base: &TrainedModel, mesh: &str, output: &str| {
        let base = format!("model.from={}", base.folder.display());
        train(&scratch.join(name), mesh, &[&base, "hyperparameters.lora_rank=3", output])
    };
    let tuned_single = fine_tune("tuned-single", &single, "1", "output.sharded=false");
    let tuned_sharded = fine_tune("tuned-sharded", &sharded, "2 zero=3", SMALL_SHARDS);
    assert_eq!(tuned_sharded.tensors(), tuned_single.tensors());

    let shard = sharded.weight_files().remove(1);
    fs::remove_file(&shard).expect("removed");
    let shard_name = shard.file_name().and_then(|name| name.to_str()).expect("a name");
    let output = sharded.predict(scratch);
    assert!(output.stderr.contains(shard_name) || output.stdout.contains(shard_name), "{output:?}");
}

#[test]
fn bf16_shards_hold_the_rounded_values() {
    let scratch = &*new_scratch_dir();
    let mut expected = train(&scratch.join("f32"), "1", &[]).tensors();
    for (dtype, bytes) in expected.values_mut() {
        *dtype = Dtype::BF16;
        *bytes = round_to_bf16(bytes);
    }

    let model = train(&scratch.join("bf16"), "2 zero=3", &["output.dtype=bf16"]);
    assert_eq!(model.tensors(), expected);
    model.predict(scratch).expect_code(0);
}
