//! Reads and writes LoRA adapters in Hugging Face's PEFT format.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

use serde_json::{Value, json};

use super::adapter::{AdapterMatrices, LoraConfig, LoraTarget};
use super::adapter_editor::{BaseIdentity, DetachedAdapter};
use super::architecture::Architecture;
use super::family::ModelFamily;
use super::lora::ALL_LINEAR;
use crate::error::AlgorithmError;
use crate::export::{ExportedFile, ExportedWeight, to_safetensors};
use crate::import::{ExternalTensors, FolderTensors};

const CONFIG_FILE: &str = "adapter_config.json";
const WEIGHTS_FILE: &str = "adapter_model.safetensors";
/// The file that holds the base model's digest. The digest cannot go into `adapter_config.json`,
/// because PEFT warns about unknown keys there.
const DIGEST_FILE: &str = "cohort.json";

/// Settings that are either parsed or have no effect on a trained adapter. All others must be
/// disabled, including any that later PEFT versions add.
const SUPPORTED_SETTINGS: &[&str] = &[
    "auto_mapping",
    "base_model_name_or_path",
    "ensure_weight_tying",
    "eva_config",
    "exclude_modules",
    "fan_in_fan_out",
    "inference_mode",
    "layers_pattern",
    "layers_to_transform",
    "lora_alpha",
    "lora_dropout",
    "megatron_core",
    "peft_version",
    "qalora_group_size",
    "r",
    "revision",
    "runtime_config",
    "target_modules",
    "use_rslora",
];

/// Returns whether `folder` contains a PEFT adapter.
pub fn is_peft_folder(folder: &Path) -> bool {
    [CONFIG_FILE, WEIGHTS_FILE].iter().any(|name| folder.join(name).is_file())
}

/// Returns PEFT's names for a pair's A and B tensors. PEFT stores the transposes of our matrices.
fn tensor_names(pair: &AdapterMatrices) -> [String; 2] {
    ["A", "B"].map(|factor| format!("base_model.model.{}.lora_{factor}.weight", pair.module))
}

/// Returns the files that make up a PEFT adapter folder.
pub(super) fn export_adapter(
    DetachedAdapter { adapter, base, values, .. }: DetachedAdapter,
    architecture: &Architecture,
) -> Result<Vec<ExportedFile>, AlgorithmError> {
    // The adapter name can be empty, because PEFT's tensor names do not include it.
    let pairs = adapter.all_pairs("", architecture);
    let specs =
        pairs.iter().flat_map(|pair| tensor_names(pair).into_iter().zip([&pair.a, &pair.b]));
    let weights = specs
        .zip(values)
        .map(|((name, spec), values)| ExportedWeight::with_torch_layout(name, spec, values));

    let config = json!({
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base.name,
        "r": adapter.rank,
        "lora_alpha": if adapter.alpha.fract() == 0.0 && adapter.alpha.abs() < 1e15 {
            json!(adapter.alpha as i64)
        } else {
            json!(adapter.alpha)
        },
        "use_rslora": adapter.rslora,
        "target_modules": adapter.targets,
        "lora_dropout": 0.0,
        "bias": "none",
        "fan_in_fan_out": architecture.family == ModelFamily::Gpt2,
        "inference_mode": true,
    });

    Ok(vec![
        ExportedFile::json(CONFIG_FILE, &config),
        ExportedFile { name: WEIGHTS_FILE.into(), bytes: to_safetensors(weights.collect())? },
        ExportedFile::json(DIGEST_FILE, &json!({ "base_digest": base.digest })),
    ])
}

/// Reads the adapter in a folder, for a model of this architecture.
pub(super) fn read_adapter(
    folder: &Path,
    architecture: &Architecture,
) -> Result<DetachedAdapter, AlgorithmError> {
    let file_error =
        |name: &str, message: String| AlgorithmError::model_file(folder.join(name), message);
    let read_json = |name: &str| match std::fs::read_to_string(folder.join(name)) {
        Ok(text) => serde_json::from_str::<Value>(text.trim_start_matches('\u{feff}'))
            .map_err(|error| file_error(name, format!("is not JSON: {error}"))),
        Err(error) if error.kind() == ErrorKind::NotFound && name == DIGEST_FILE => Ok(Value::Null),
        Err(error) => Err(file_error(name, format!("cannot be read: {error}"))),
    };

    let config = read_json(CONFIG_FILE)?;
    let mut adapter = parse_adapter_config(&config, architecture.family)
        .map_err(|reason| file_error(CONFIG_FILE, reason))?;
    if !folder.join(WEIGHTS_FILE).exists() && folder.join("adapter_model.bin").exists() {
        let message =
            "is a pickle, which is not read: save it again with `safe_serialization=True`";
        return Err(file_error("adapter_model.bin", message.into()));
    }

    let mut tensors = FolderTensors::default();
    tensors.add_file(folder.join(WEIGHTS_FILE))?;
    let tensor_shapes: BTreeMap<String, Vec<usize>> = tensors.list().into_iter().collect();
    let mismatch_error = |detail: String| {
        file_error(WEIGHTS_FILE, format!("is an adapter of another model: {detail}"))
    };

    // Infer the targets from the tensor names, because `target_modules` can be a regular
    // expression.
    let candidate_pairs = adapter.all_pairs("", architecture);
    let valid_names: BTreeSet<String> = candidate_pairs.iter().flat_map(tensor_names).collect();
    if let Some(name) = tensor_shapes.keys().find(|name| !valid_names.contains(*name)) {
        let is_in_layer = name.contains(".layers.") || name.contains(".h.");
        return Err(match is_in_layer && name.contains(".lora_") {
            true => mismatch_error(format!("this model has no parameter matching `{name}`")),
            false => file_error(
                WEIGHTS_FILE,
                format!("has `{name}`, but only the linear layers of the blocks can be adapted"),
            ),
        });
    }

    let has_tensors = |pair: &AdapterMatrices| {
        tensor_names(pair).iter().any(|name| tensor_shapes.contains_key(name))
    };
    adapter.targets =
        candidate_pairs.iter().filter(|pair| has_tensors(pair)).map(|it| it.target).collect();
    if adapter.targets.is_empty() {
        return Err(file_error(WEIGHTS_FILE, "has no tensors: save the adapter again".into()));
    }

    let mut values = Vec::new();
    for pair in adapter.all_pairs("", architecture) {
        for (name, spec) in tensor_names(&pair).into_iter().zip([&pair.a, &pair.b]) {
            let expected_shape = [spec.shape[1], spec.shape[0]];
            values.push(match tensor_shapes.get(&name) {
                Some(shape) if *shape == expected_shape => {
                    let rows = tensors.read(&name)?;
                    if let Some(non_finite) = rows.iter().find(|value| !value.is_finite()) {
                        return Err(file_error(
                            WEIGHTS_FILE,
                            format!("tensor `{name}` contains {non_finite}"),
                        ));
                    }
                    let transposed_value = |i: usize| {
                        rows[i % expected_shape[0] * expected_shape[1] + i / expected_shape[0]]
                    };
                    (0..rows.len()).map(transposed_value).collect()
                }
                Some(shape) => {
                    return Err(mismatch_error(format!(
                        "`{name}` is {shape:?}, expected {expected_shape:?}"
                    )));
                }
                // Fill in zeros for a layer that the adapter skips. Two zero matrices have no
                // effect, and stay zero during training.
                None if !has_tensors(&pair) && may_skip_layers(&config) => {
                    vec![0.0; spec.element_count()]
                }
                None => return Err(mismatch_error(format!("`{name}` is missing"))),
            });
        }
    }

    let non_empty_string =
        |value: &Value| value.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let name = non_empty_string(&config["base_model_name_or_path"]);
    Ok(DetachedAdapter {
        adapter,
        base: BaseIdentity {
            name,
            digest: non_empty_string(&read_json(DIGEST_FILE)?["base_digest"]),
        },
        values,
        mismatches: Vec::new(),
        warnings: Vec::new(),
    })
}

/// Parses `adapter_config.json`. The returned adapter lists every target of the model family.
fn parse_adapter_config(config: &Value, family: ModelFamily) -> Result<LoraConfig, String> {
    if config["peft_type"] != "LORA" {
        return Err(format!("`peft_type` is {}, expected \"LORA\"", config["peft_type"]));
    }

    for (key, value) in config.as_object().into_iter().flatten() {
        let is_supported = match (key.as_str(), value.as_str()) {
            ("peft_type", _) | ("bias", Some("none")) | ("task_type", Some("CAUSAL_LM")) => true,
            // The other initialization methods also modify the base model's weights.
            ("init_lora_weights", init_method) => {
                matches!(init_method, None | Some("gaussian" | "eva" | "orthogonal"))
            }
            (key, _) => SUPPORTED_SETTINGS.contains(&key) || is_disabled(value),
        };
        if !is_supported {
            return Err(format!(
                "`{key}` is {value}, which is not supported: merge the adapter with PEFT's \
                 `merge_and_unload`, and import the result"
            ));
        }
    }

    let not_a_number = |key: &str| format!("`{key}` is {}, expected a number", config[key]);
    let adapter = LoraConfig {
        rank: config["r"].as_u64().ok_or_else(|| not_a_number("r"))? as usize,
        alpha: config["lora_alpha"].as_f64().ok_or_else(|| not_a_number("lora_alpha"))?,
        rslora: !is_disabled(&config["use_rslora"]),
        targets: LoraTarget::for_family(family).iter().copied().collect(),
    };
    adapter.validate(family).map(|()| adapter)
}

fn is_disabled(value: &Value) -> bool {
    [Value::Null, json!(false), json!([]), json!({})].contains(value)
}

/// Returns whether the config may exclude some of the model's layers.
fn may_skip_layers(config: &Value) -> bool {
    let contains_digit = |module: &Value| module.to_string().contains(|c: char| c.is_ascii_digit());
    let targets_specific_layers = match &config["target_modules"] {
        Value::Array(modules) => modules.iter().any(contains_digit),
        pattern => pattern != ALL_LINEAR && contains_digit(pattern),
    };
    targets_specific_layers
        || !is_disabled(&config["layers_to_transform"])
        || !is_disabled(&config["exclude_modules"])
}
