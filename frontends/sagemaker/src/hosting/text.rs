//! The images of AWS for text generation, TGI and DJL. Their model is converted for the built-in engine; if that
//! lacks it, vLLM or `transformers` serves its files.
//!
//! Each of their settings that would change an answer is used or refused.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Component, Path, PathBuf};

use api::Secret;
use api::ids::Name;
use api::protocol::events::ModelFact;
use api::spec::buckets::is_object;
use coordinator_core::hub_tokens;
use coordinator_core::kinds::model::Files;
use serde_json::Value;
use store::keys;

use super::{import_own, prefix, unpack};
use crate::context::{ApiOptions, TextModel, TextSource};
use crate::error::{ApiError, Result};
use crate::values::{self, text};

const ALGORITHM: &str = "transformer";
/// Tells a replica the format of its requests.
const FORMAT_VARIABLE: &str = "COHORT_REQUEST_FORMAT";
/// Where a container has its model data.
const MODEL_FOLDER: &str = "/opt/ml/model";
/// DJL's settings in the model data.
const PROPERTIES: &str = "serving.properties";
const PROPERTIES_BYTES_MAX: u64 = 1 << 20;
const OTHERWISE: &str =
    "or deploy an image of your own: see \"Other architectures\" in docs/guides/language-models.md";

/// The names of one setting each. The first that is set counts.
const MODEL: [&str; 3] = ["OPTION_MODEL_ID", "HF_MODEL_ID", "MODEL_ID"];
const REVISION: [&str; 4] = ["OPTION_REVISION", "HF_MODEL_REVISION", "HF_REVISION", "REVISION"];
const QUANTIZE: [&str; 3] = ["OPTION_QUANTIZE", "HF_MODEL_QUANTIZE", "QUANTIZE"];
const DTYPE: [&str; 2] = ["OPTION_DTYPE", "DTYPE"];
/// Whether the other engines may run the code that comes with a model.
const TRUST: [&str; 4] = [
    "OPTION_TRUST_REMOTE_CODE",
    "HF_MODEL_TRUST_REMOTE_CODE",
    "HF_TRUST_REMOTE_CODE",
    "TRUST_REMOTE_CODE",
];
/// The values of [`QUANTIZE`] that say how a model was saved.
const SAVED_AS: [&str; 2] = ["gptq", "awq"];
/// Those of which some values are available.
const CHOICES: [&str; 6] = [
    "HF_TASK",
    "OPTION_TASK",
    "OPTION_ENGINE",
    "OPTION_ENTRYPOINT",
    "OPTION_TOKENIZER_MODE",
    "OPTION_KV_CACHE_DTYPE",
];
/// Those that replicas read.
const PASSED_ON: [&str; 2] = ["OPTION_OUTPUT_FORMATTER", "OPTION_TGI_COMPAT"];
/// Those of TGI that are not available.
const REFUSED: [&str; 5] =
    ["ROPE_SCALING", "ROPE_FACTOR", "LORA_ADAPTERS", "TOKENIZER_CONFIG_PATH", "PEFT"];
/// DJL hands unknown options to vLLM, where they can mean anything. These, after `OPTION_`, only concern
/// memory, speed or limits, or ask for what is always there.
const HARMLESS: &str = "ASYNC_MODE BLOCK_SIZE CPU_OFFLOAD_GB_PER_GPU DEVICE_MAP DISABLE_CUSTOM_ALL_REDUCE \
    DISABLE_FLASH_ATTN DOWNLOAD_DIR ENABLE_AUTO_TOOL_CHOICE ENABLE_CHUNKED_PREFILL ENABLE_PREFIX_CACHING \
    ENABLE_STREAMING ENFORCE_EAGER GPU_MEMORY_UTILIZATION LOAD_FORMAT LOW_CPU_MEM_USAGE MAX_INPUT_LEN MAX_LOGPROBS \
    MAX_MODEL_LEN MAX_NUM_BATCHED_TOKENS MAX_NUM_SEQS MAX_NUM_TOKENS MAX_OUTPUT_LEN MAX_ROLLING_BATCH_PREFILL_TOKENS \
    MAX_ROLLING_BATCH_SIZE MODEL_LOADING_TIMEOUT MPI_MODE PAGED_ATTENTION PARALLEL_LOADING PIPELINE_PARALLEL_DEGREE \
    PREDICT_TIMEOUT ROLLING_BATCH SERVED_MODEL_NAME SWAP_SPACE TENSOR_PARALLEL_DEGREE TOOL_CALL_PARSER \
    TRUST_REMOTE_CODE USE_CUSTOM_ALL_REDUCE";

/// The variables of a container with one of these images.
pub(super) struct Settings(BTreeMap<String, String>);

impl Settings {
    /// `None` if it has another image. A copy of the image outside of ECR runs as it is.
    pub(super) fn of(container: &Value) -> Option<Self> {
        let (registry, name) = text(container, "Image").rsplit_once('/')?;
        let format =
            match name.split([':', '@']).next().filter(|_| registry.contains(".dkr.ecr"))? {
                "huggingface-pytorch-tgi-inference" => "tgi",
                "djl-inference" => "djl",
                _ => return None,
            };
        let mut variables: BTreeMap<String, String> =
            serde_json::from_value(container["Environment"].clone()).unwrap_or_default();
        variables.insert(FORMAT_VARIABLE.into(), format.into());
        Some(Self(variables))
    }

    fn find(&self, names: &[&'static str]) -> Option<(&'static str, &str)> {
        let mut given = names.iter().filter_map(|name| Some((*name, self.0.get(*name)?.trim())));
        given.find(|(_, value)| !value.is_empty())
    }

    fn value(&self, names: &[&'static str]) -> Option<String> {
        self.find(names).map(|(_, value)| value.to_owned())
    }

    /// Refuses what is not available. Returns the type of the weights.
    fn check(&self) -> Result<Option<&'static str>> {
        let refuse = |name: &str, value: &str| {
            // Any other value may be a secret, and messages reach logs.
            let is_shown = [&CHOICES[..], &QUANTIZE, &DTYPE].concat().contains(&name);
            let value = if is_shown { format!(" = `{value:.80}`") } else { String::new() };
            ApiError::validation(format!(
                "{name:.80}{value} is not available in the engine that stands for this image: remove it, {OTHERWISE}"
            ))
        };
        let used = [&MODEL[..], &REVISION, &QUANTIZE, &DTYPE, &PASSED_ON].concat();
        for (name, value) in &self.0 {
            let lower = value.trim().to_lowercase();
            let is_available = match (name.as_str(), name.strip_prefix("OPTION_")) {
                _ if ["", "false", "none"].contains(&&*lower) || used.contains(&&**name) => true,
                ("HF_TASK" | "OPTION_TASK", _) => {
                    ["text-generation", "text2text-generation", "generate"].contains(&&*lower)
                }
                ("OPTION_ENGINE", _) => ["python", "mpi"].contains(&&*lower),
                ("OPTION_ENTRYPOINT", _) => lower.starts_with("djl_python."),
                ("OPTION_TOKENIZER_MODE" | "OPTION_KV_CACHE_DTYPE", _) => lower == "auto",
                // Only the coordinator's own variable chooses a mirror.
                ("HF_ENDPOINT", _) => std::env::var(name).is_ok_and(|own| own == *value),
                (_, Some(option)) => HARMLESS.split(' ').any(|harmless| harmless == option),
                (name, None) => !REFUSED.contains(&name),
            };
            if !is_available {
                return Err(refuse(name, value));
            }
        }
        let mut weights = None;
        for (name, value) in [&DTYPE[..], &QUANTIZE].into_iter().filter_map(|it| self.find(it)) {
            weights = Some(match &*value.to_lowercase() {
                "auto" | "none" | "false" => continue,
                saved if SAVED_AS.contains(&saved) => continue,
                "fp32" | "float32" => "f32",
                "fp16" | "float16" => "f16",
                "bf16" | "bfloat16" => "bf16",
                "int8" | "bitsandbytes" | "bitsandbytes8" | "eetq" => "q8_0",
                "bitsandbytes4" | "bitsandbytes-nf4" | "bitsandbytes-fp4" => "q4_0",
                _ => return Err(refuse(name, value)),
            });
        }
        Ok(weights)
    }

    /// Adds what DJL finds in the model data. Those settings come before the variables.
    fn add_files(&mut self, folder: &Path) -> Result<()> {
        if let Some(own) = ["model.py", "adapters"].into_iter().find(|it| folder.join(it).exists())
        {
            return Err(ApiError::validation(format!(
                "the model data has `{own}`, which the engine that stands for this image does not use: remove it, {OTHERWISE}"
            )));
        }
        let path = folder.join(PROPERTIES);
        let Ok(found) = path.metadata() else { return Ok(()) };
        if found.len() > PROPERTIES_BYTES_MAX {
            let text = format!("{PROPERTIES} has more than {PROPERTIES_BYTES_MAX} bytes");
            return Err(ApiError::validation(text));
        }
        let sniff::Content::Text(text, _) = sniff::decode(fs::read(path)?) else {
            return Err(ApiError::validation(format!("{PROPERTIES} is not text")));
        };
        self.add_properties(&text);
        Ok(())
    }

    fn add_properties(&mut self, text: &str) {
        for line in text.split(['\n', '\r']).map(str::trim) {
            let (key, value) = line.split_once(['=', ':', ' ', '\t']).unwrap_or((line, ""));
            let value = value.trim_start_matches(['=', ':', ' ', '\t']);
            if let Some(option) = key.strip_prefix("option.").or((key == "engine").then_some(key)) {
                self.0.insert(format!("OPTION_{}", option.to_uppercase()), value.to_owned());
            }
        }
    }
}

/// Refuses a container whose variables ask for what is not available.
pub(crate) fn check(container: &Value) -> Result<()> {
    let Some(settings) = Settings::of(container) else { return Ok(()) };
    values::refuse(&[(
        "Mode MultiModel with an image for text generation",
        prefix(container).is_some(),
    )])?;
    settings.check().map(drop)
}

/// Refuses a variable that is added to a package of this container, if it needs another conversion.
pub(crate) fn check_added(container: &Value, name: &str, value: &str) -> Result<()> {
    let Some(mut settings) = Settings::of(container) else { return Ok(()) };
    if [&MODEL[..], &REVISION, &QUANTIZE, &DTYPE].concat().contains(&name) {
        let text =
            format!("{name} would change the weights of the package: register another version");
        return Err(ApiError::validation(text));
    }
    settings.0.insert(name.into(), value.into());
    settings.check().map(drop)
}

/// The address of the model, if a variable names one in S3.
pub(super) fn in_s3(container: &Value) -> Option<&str> {
    let (name, _) = Settings::of(container)?.find(&MODEL)?;
    Some(text(&container["Environment"], name).trim()).filter(|uri| is_object(uri))
}

/// Puts the opened tokens of the hub into the containers with these images. Those of all others return in the model's record.
pub(super) fn open_tokens(request: &mut Value, opened: &BTreeMap<String, Secret>) {
    let open = |container: &mut Value| {
        if Settings::of(container).is_some() {
            hub_tokens::open_all(container, |_, digits| Some(opened.get(digits)?.reveal().into()));
        }
    };
    request.get_mut("PrimaryContainer").into_iter().for_each(open);
    request
        .get_mut("Containers")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .for_each(open);
}

/// Converts the model, and copies it to the folder `key` of the store. `data`: the unpacked model data.
pub(super) async fn import(
    options: &ApiOptions,
    (name, key): (&Name, String),
    mut settings: Settings,
    data: &Path,
) -> Result<Files> {
    check_links(data, &data.canonicalize()?)?;
    let mut data = data.to_owned();
    // An archive often has one folder around its files.
    if let [only] = &visible(&data)?[..]
        && only.is_dir()
        && settings.value(&MODEL).is_none_or(|id| id.trim_end_matches('/') == MODEL_FOLDER)
    {
        data.clone_from(only);
    }
    let requested = settings.value(&MODEL);
    if settings.0[FORMAT_VARIABLE] == "djl" {
        settings.add_files(&data)?;
    }
    let weights = settings.check()?;
    let work = tempfile::tempdir_in(&options.staging)?;
    let [fetched, to] = ["fetched", "converted"].map(|name| work.path().join(name));
    [&fetched, &to].into_iter().try_for_each(fs::create_dir)?;
    let id = settings.value(&MODEL).unwrap_or(MODEL_FOLDER.into());
    let source = if is_object(&id) {
        // The cluster reads buckets with its own rights, and has checked only the addresses in the request.
        if requested.as_ref() != Some(&id) {
            return Err(ApiError::validation(format!(
                "{PROPERTIES} names a model in S3: remove that line, and set HF_MODEL_ID to the address"
            )));
        }
        unpack(options, &id, &fetched).await?;
        check_links(&fetched, &fetched.canonicalize()?)?;
        TextSource::Folder(fetched)
    } else if id.starts_with('/') {
        let is_plain =
            |rest: &&Path| rest.components().all(|it| matches!(it, Component::Normal(_)));
        let rest = Path::new(&id).strip_prefix(MODEL_FOLDER).ok().filter(is_plain);
        let path = rest.map(|rest| data.join(rest).components().as_path().to_owned());
        let is_there =
            |path: &PathBuf| path.is_file() || visible(path).is_ok_and(|it| !it.is_empty());
        TextSource::Folder(path.filter(is_there).ok_or_else(|| {
            ApiError::validation(format!(
                "there is no model at `{id:.200}`: set HF_MODEL_ID to a name on the hub, to s3://BUCKET/PREFIX/, \
                 or to {MODEL_FOLDER} with model data"
            ))
        })?)
    } else {
        let (revision, token) = (settings.value(&REVISION), settings.value(&hub_tokens::NAMES));
        if token.as_ref().is_some_and(|token| token.starts_with(hub_tokens::SEALED)) {
            let text = "the token of the hub is a secret of another project or cluster: give the token itself";
            return Err(ApiError::validation(text));
        }
        TextSource::Hub { name: id, revision, token, cache: fetched }
    };
    let folder = match source {
        // It was trained here.
        TextSource::Folder(folder) if folder.join(keys::MODEL_DESCRIPTOR).exists() => {
            values::refuse(&[(
                "Another type of weights for a model that was trained here",
                weights.is_some(),
            )])?;
            folder
        }
        source => {
            let converting = (options.convert_text)(TextModel { source, weights, to: to.clone() });
            let shorter = |text: String| text.replace(&format!("{}/", data.display()), "");
            converting.await.map_err(|text| ApiError::validation(shorter(text)))?;
            to
        }
    };
    let quantization = python::hub::document(&folder, "config.json")["quantization_config"].take();
    if let Some((variable, value)) = settings.find(&QUANTIZE)
        && SAVED_AS.contains(&&*value.to_lowercase())
        && quantization.is_null()
    {
        let text = format!(
            "{variable} is `{value}`, but the model has no `quantization_config`: remove the variable"
        );
        return Err(ApiError::validation(text));
    }
    let (store, trust) =
        (store::Store::open(&options.store, &options.store.uri)?, settings.value(&TRUST));
    let mut environment = settings.0;
    environment.retain(|name, _| name == FORMAT_VARIABLE || PASSED_ON.contains(&&**name));
    if !folder.join(keys::MODEL_DESCRIPTOR).exists() {
        let mut program = python::hub::program(name.clone(), true);
        environment.extend(weights.map(|it| ("COHORT_WEIGHTS".to_owned(), it.to_owned())));
        environment.extend(trust.map(|it| ("HF_TRUST_REMOTE_CODE".to_owned(), it)));
        program.environment.extend(environment);
        let fact = store::import_model(&store, &folder, key).await?;
        return Ok(Files {
            algorithm: String::new(),
            fact: ModelFact { program: Some(program.into()), ..fact },
        });
    }
    let fact = import_own(&store, name, key, &folder, ALGORITHM).await?;
    Ok(Files { algorithm: ALGORITHM.into(), fact: ModelFact { environment, ..fact } })
}

/// What a folder has besides hidden files.
fn visible(folder: &Path) -> std::io::Result<Vec<PathBuf>> {
    let all = fs::read_dir(folder)?.collect::<Result<Vec<_>, _>>()?;
    let shown = all.iter().filter(|it| !it.file_name().to_string_lossy().starts_with('.'));
    Ok(shown.map(fs::DirEntry::path).collect())
}

/// Refuses a link to a file of this host.
pub(super) fn check_links(folder: &Path, root: &Path) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            check_links(&entry.path(), root)?;
        } else if !entry.path().canonicalize().is_ok_and(|target| target.starts_with(root)) {
            return Err(ApiError::validation(format!(
                "`{}` in the model data is a link to something outside of it: pack the files, as with `tar -h`",
                entry.file_name().display()
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_setting_is_used_harmless_or_refused() {
        let image = "763104351884.dkr.ecr.us-east-1.amazonaws.com/djl-inference:0.33.0-lmi15.0.0";
        assert!(Settings::of(&json!({ "Image": "registry.example/djl-inference:1" })).is_none());
        let added = |name| check_added(&json!({ "Image": image }), name, "json").is_ok();
        assert!(added(PASSED_ON[0]) && !added("HF_MODEL_ID") && !added("ROPE_SCALING"));
        for (variables, file, expected) in [
            (json!({ "SM_NUM_GPUS": "1", "OPTION_MAX_MODEL_LEN": "9" }), "", Ok(None)),
            (json!({ "OPTION_DTYPE": "fp16", "OPTION_ENABLE_LORA": "False" }), "", Ok(Some("f16"))),
            (json!({ "DTYPE": "bfloat16", "HF_MODEL_QUANTIZE": "eetq" }), "", Ok(Some("q8_0"))),
            (
                json!({ "OPTION_DTYPE": "fp16" }),
                "#option.x=1\roption.dtype = bf16\r\n",
                Ok(Some("bf16")),
            ),
            (json!({ "QUANTIZE": "fp8" }), "", Err("QUANTIZE = `fp8`")),
            (json!({ "ROPE_FACTOR": "2" }), "", Err("ROPE_FACTOR")),
            (json!({ "OPTION_API_KEY": "secret" }), "", Err("OPTION_API_KEY is not")),
            (json!({ "HF_TASK": "text-embedding" }), "", Err("HF_TASK")),
            (json!({}), "engine=OnnxRuntime", Err("OPTION_ENGINE")),
            (json!({}), "option.chat_template: x", Err("OPTION_CHAT_TEMPLATE")),
        ] {
            let container = json!({ "Image": image, "Environment": variables });
            let mut settings = Settings::of(&container).expect("known");
            settings.add_properties(file);
            match (settings.check(), expected) {
                (Ok(found), Ok(expected)) => assert_eq!(found, expected),
                (Err(found), Err(part)) => {
                    assert!(found.message.contains(part), "{}", found.message)
                }
                (found, _) => panic!("{variables} {file}: {:?}", found.map_err(|it| it.message)),
            }
        }
    }
}
