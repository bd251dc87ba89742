//! Adapters in the files of Hugging Face's PEFT.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

use serde_json::{Value, json};

use super::adapter::{Adapter, Pair, Target};
use super::adapting::{Identity, Loose};
use super::architecture::Architecture;
use super::family::Family;
use super::lora::ALL;
use crate::error::AlgorithmError;
use crate::export::{ExportedFile, Weight, safetensors};
use crate::import::{FolderTensors, ForeignTensors};
use ops::Flat;

const CONFIG: &str = "adapter_config.json";
const WEIGHTS: &str = "adapter_model.safetensors";
/// Has the digest of the base model. PEFT would warn of it in its own file.
const DIGEST: &str = "cohort.json";

/// Settings that are read, or that change nothing in a trained adapter. All others must be off, also those of later versions.
const KNOWN: &[&str] = &[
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

/// Whether PEFT has saved an adapter there.
pub fn is_peft_folder(folder: &Path) -> bool {
    [CONFIG, WEIGHTS].iter().any(|name| folder.join(name).is_file())
}

/// The names of a pair's tensors. They are the transposes of ours.
fn names(pair: &Pair) -> [String; 2] {
    ["A", "B"].map(|factor| format!("base_model.model.{}.lora_{factor}.weight", pair.module))
}

/// The files of an adapter's folder.
pub(super) fn write(
    Loose { adapter, base, values, .. }: Loose,
    architecture: &Architecture,
) -> Result<Vec<ExportedFile>, AlgorithmError> {
    let pairs = adapter.all_pairs("", architecture);
    let specs = pairs.iter().flat_map(|pair| names(pair).into_iter().zip([&pair.a, &pair.b]));
    let weights = specs.zip(values).map(|((name, spec), values)| {
        Weight::outputs_first(name, spec, Flat::from(values).tensor())
    });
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
        "fan_in_fan_out": architecture.family == Family::Gpt2,
        "inference_mode": true,
    });
    Ok(vec![
        ExportedFile::json(CONFIG, &config),
        ExportedFile { name: WEIGHTS.into(), ..safetensors(&weights.collect::<Vec<_>>())? },
        ExportedFile::json(DIGEST, &json!({ "base_digest": base.digest })),
    ])
}

/// Reads the adapter in a folder, for a model of this architecture.
pub(super) fn read(folder: &Path, architecture: &Architecture) -> Result<Loose, AlgorithmError> {
    let refuse = |name: &str, message: String| AlgorithmError::foreign(folder.join(name), message);
    let json = |name: &str| match std::fs::read_to_string(folder.join(name)) {
        Ok(text) => serde_json::from_str::<Value>(text.trim_start_matches('\u{feff}'))
            .map_err(|error| refuse(name, format!("is not JSON: {error}"))),
        Err(error) if error.kind() == ErrorKind::NotFound && name == DIGEST => Ok(Value::Null),
        Err(error) => Err(refuse(name, format!("cannot be read: {error}"))),
    };
    let config = json(CONFIG)?;
    let mut adapter = settings(&config, architecture.family).map_err(|why| refuse(CONFIG, why))?;
    if !folder.join(WEIGHTS).exists() && folder.join("adapter_model.bin").exists() {
        let message =
            "is a pickle, which is not read: save it again with `safe_serialization=True`";
        return Err(refuse("adapter_model.bin", message.into()));
    }
    let mut file = FolderTensors::default();
    file.add(folder.join(WEIGHTS))?;
    let found: BTreeMap<String, Vec<usize>> = file.list().into_iter().collect();
    let misfit = |what: String| refuse(WEIGHTS, format!("is an adapter of another model: {what}"));

    // The tensors say what the targets are. The setting can be a regular expression.
    let possible = adapter.all_pairs("", architecture);
    let known: BTreeSet<String> = possible.iter().flat_map(names).collect();
    if let Some(name) = found.keys().find(|name| !known.contains(*name)) {
        let is_in_layer = name.contains(".layers.") || name.contains(".h.");
        return Err(match is_in_layer && name.contains(".lora_") {
            true => misfit(format!("this one has no place for `{name}`")),
            false => refuse(
                WEIGHTS,
                format!("has `{name}`, but only the linear layers of the blocks can be adapted"),
            ),
        });
    }
    let is_there = |pair: &Pair| names(pair).iter().any(|name| found.contains_key(name));
    adapter.targets = possible.iter().filter(|pair| is_there(pair)).map(|it| it.target).collect();
    if adapter.targets.is_empty() {
        return Err(refuse(WEIGHTS, "has no tensors: save the adapter again".into()));
    }

    let mut values = Vec::new();
    for pair in adapter.all_pairs("", architecture) {
        for (name, spec) in names(&pair).into_iter().zip([&pair.a, &pair.b]) {
            let expected = [spec.shape[1], spec.shape[0]];
            values.push(match found.get(&name) {
                Some(shape) if *shape == expected => {
                    let rows = file.read(&name)?;
                    if let Some(bad) = rows.iter().find(|value| !value.is_finite()) {
                        return Err(refuse(WEIGHTS, format!("tensor `{name}` holds {bad}")));
                    }
                    let at = |i: usize| rows[i % expected[0] * expected[1] + i / expected[0]];
                    (0..rows.len()).map(at).collect()
                }
                Some(shape) => {
                    return Err(misfit(format!("`{name}` is {shape:?}, expected {expected:?}")));
                }
                // Two matrices of zeros change nothing, and stay so in training.
                None if !is_there(&pair) && may_skip_layers(&config) => vec![0.0; spec.elements()],
                None => return Err(misfit(format!("`{name}` is missing"))),
            });
        }
    }
    let text = |value: &Value| value.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let name = text(&config["base_model_name_or_path"]);
    Ok(Loose {
        adapter,
        base: Identity { name, digest: text(&json(DIGEST)?["base_digest"]) },
        values,
        warnings: Vec::new(),
    })
}

/// The adapter that `adapter_config.json` describes, with all targets.
fn settings(config: &Value, family: Family) -> Result<Adapter, String> {
    if config["peft_type"] != "LORA" {
        return Err(format!("`peft_type` is {}, supported is \"LORA\"", config["peft_type"]));
    }
    for (key, value) in config.as_object().into_iter().flatten() {
        let is_computed = match (key.as_str(), value.as_str()) {
            ("peft_type", _) | ("bias", Some("none")) | ("task_type", Some("CAUSAL_LM")) => true,
            // The other ways to begin also change the weights of the base model.
            ("init_lora_weights", way) => {
                matches!(way, None | Some("gaussian" | "eva" | "orthogonal"))
            }
            (key, _) => KNOWN.contains(&key) || is_off(value),
        };
        if !is_computed {
            return Err(format!(
                "`{key}` is {value}, which is not supported: merge the adapter with PEFT's \
                 `merge_and_unload`, and import the result"
            ));
        }
    }
    let expected = |key: &str| format!("`{key}` is {}, expected a number", config[key]);
    let adapter = Adapter {
        rank: config["r"].as_u64().ok_or_else(|| expected("r"))? as usize,
        alpha: config["lora_alpha"].as_f64().ok_or_else(|| expected("lora_alpha"))?,
        rslora: !is_off(&config["use_rslora"]),
        targets: Target::all(family).iter().copied().collect(),
    };
    adapter.check(family).map(|()| adapter)
}

fn is_off(value: &Value) -> bool {
    [Value::Null, json!(false), json!([]), json!({})].contains(value)
}

/// Whether the settings can leave out some layers of the model.
fn may_skip_layers(config: &Value) -> bool {
    let has_number = |word: &Value| word.to_string().contains(|c: char| c.is_ascii_digit());
    let names_layers = match &config["target_modules"] {
        Value::Array(words) => words.iter().any(has_number),
        pattern => pattern != ALL && has_number(pattern),
    };
    names_layers || !is_off(&config["layers_to_transform"]) || !is_off(&config["exclude_modules"])
}
