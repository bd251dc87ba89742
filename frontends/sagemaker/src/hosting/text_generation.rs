//! Emulates TGI and DJL, the AWS text generation images. The model is converted for the built-in
//! engine. If the engine does not support it, vLLM or `transformers` serves the original files.
//!
//! Every setting that would change a response is either applied or rejected.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Component, Path, PathBuf};

use api::Secret;
use api::ids::Name;
use api::protocol::events::ModelArtifact;
use api::spec::buckets::is_object_uri;
use api::spec::engine::{ENGINE_VARIABLE, GPU_COUNT_VARIABLES, ServingEngine, WEIGHTS_VARIABLE};
use coordinator_core::hub_tokens;
use coordinator_core::kinds::model::ModelFiles;
use serde_json::Value;
use store::keys;

use super::{download_and_unpack, import_native_model, multi_model_prefix};
use crate::context::{ApiOptions, LanguageModelConversion, LanguageModelSource};
use crate::error::{ApiError, Result};
use crate::values::{self, get_str};

const ALGORITHM: &str = "transformer";
/// Tells a replica the format of its requests.
const FORMAT_VARIABLE: &str = "COHORT_REQUEST_FORMAT";
/// The path of the model data inside a container.
const MODEL_FOLDER: &str = "/opt/ml/model";
/// DJL's settings in the model data.
const PROPERTIES_FILE: &str = "serving.properties";
const MAX_PROPERTIES_BYTES: u64 = 1 << 20;
const CUSTOM_IMAGE_HINT: &str =
    "or deploy your own image: see \"Other architectures\" in docs/guides/language-models.md";

/// The alternative variable names for the model ID. In this list and the alias lists below, the
/// first variable that is set wins.
const MODEL_VARIABLES: [&str; 3] = ["OPTION_MODEL_ID", "HF_MODEL_ID", "MODEL_ID"];
const REVISION_VARIABLES: [&str; 4] =
    ["OPTION_REVISION", "HF_MODEL_REVISION", "HF_REVISION", "REVISION"];
const QUANTIZE_VARIABLES: [&str; 3] = ["OPTION_QUANTIZE", "HF_MODEL_QUANTIZE", "QUANTIZE"];
const DTYPE_VARIABLES: [&str; 2] = ["OPTION_DTYPE", "DTYPE"];
/// Controls whether vLLM and `transformers` may run code shipped with a model.
const TRUST_REMOTE_CODE_VARIABLES: [&str; 4] = [
    "OPTION_TRUST_REMOTE_CODE",
    "HF_MODEL_TRUST_REMOTE_CODE",
    "HF_TRUST_REMOTE_CODE",
    "TRUST_REMOTE_CODE",
];
/// The values of [`QUANTIZE_VARIABLES`] that describe an already quantized model.
const PREQUANTIZED_FORMATS: [&str; 2] = ["gptq", "awq"];
/// Variables for which only some values are supported.
const RESTRICTED_VARIABLES: [&str; 6] = [
    "HF_TASK",
    "OPTION_TASK",
    "OPTION_ENGINE",
    "OPTION_ENTRYPOINT",
    "OPTION_TOKENIZER_MODE",
    "OPTION_KV_CACHE_DTYPE",
];
/// Variables that replicas read.
const FORWARDED_VARIABLES: [&str; 2] = ["OPTION_OUTPUT_FORMATTER", "OPTION_TGI_COMPAT"];
/// Variables that apply if vLLM serves the model. `vllm_settings.py` reads them.
const VLLM_VARIABLES: [&str; 9] = [
    ENGINE_VARIABLE,
    "OPTION_MAX_MODEL_LEN",
    "MAX_TOTAL_TOKENS",
    "OPTION_GPU_MEMORY_UTILIZATION",
    "OPTION_MAX_NUM_SEQS",
    "OPTION_MAX_ROLLING_BATCH_SIZE",
    "OPTION_MAX_NUM_BATCHED_TOKENS",
    "OPTION_ENFORCE_EAGER",
    "OPTION_DISABLE_CUSTOM_ALL_REDUCE",
];
const UNSUPPORTED_TGI_VARIABLES: [&str; 5] =
    ["ROPE_SCALING", "ROPE_FACTOR", "LORA_ADAPTERS", "TOKENIZER_CONFIG_PATH", "PEFT"];
/// DJL passes unknown options to vLLM, where they can mean anything. These options, listed without
/// the `OPTION_` prefix, are safe to ignore: they affect only memory, speed or limits, or enable
/// something that is always on.
const IGNORED_DJL_OPTIONS: &str = "ASYNC_MODE BLOCK_SIZE CPU_OFFLOAD_GB_PER_GPU DEVICE_MAP DISABLE_CUSTOM_ALL_REDUCE \
    DISABLE_FLASH_ATTN DOWNLOAD_DIR ENABLE_AUTO_TOOL_CHOICE ENABLE_CHUNKED_PREFILL ENABLE_PREFIX_CACHING \
    ENABLE_STREAMING ENFORCE_EAGER GPU_MEMORY_UTILIZATION LOAD_FORMAT LOW_CPU_MEM_USAGE MAX_INPUT_LEN MAX_LOGPROBS \
    MAX_MODEL_LEN MAX_NUM_BATCHED_TOKENS MAX_NUM_SEQS MAX_NUM_TOKENS MAX_OUTPUT_LEN MAX_ROLLING_BATCH_PREFILL_TOKENS \
    MAX_ROLLING_BATCH_SIZE MODEL_LOADING_TIMEOUT MPI_MODE PAGED_ATTENTION PARALLEL_LOADING PIPELINE_PARALLEL_DEGREE \
    PREDICT_TIMEOUT ROLLING_BATCH SERVED_MODEL_NAME SWAP_SPACE TENSOR_PARALLEL_DEGREE TOOL_CALL_PARSER \
    TRUST_REMOTE_CODE USE_CUSTOM_ALL_REDUCE";

/// The environment variables of a TGI or DJL container.
pub(super) struct TextGenerationSettings(BTreeMap<String, String>);

impl TextGenerationSettings {
    /// Returns `None` unless the container uses a TGI or DJL image from ECR. A copy of the image in
    /// another registry runs unmodified.
    pub(super) fn from_container(container: &Value) -> Option<Self> {
        let (registry, name) = get_str(container, "Image").rsplit_once('/')?;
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

    fn first_entry(&self, names: &[&'static str]) -> Option<(&'static str, &str)> {
        let mut entries = names.iter().filter_map(|name| Some((*name, self.0.get(*name)?.trim())));
        entries.find(|(_, value)| !value.is_empty())
    }

    fn first_value(&self, names: &[&'static str]) -> Option<String> {
        self.first_entry(names).map(|(_, value)| value.to_owned())
    }

    /// Rejects unsupported settings and returns the requested weight type.
    fn validate(&self) -> Result<Option<&'static str>> {
        let unsupported_error = |name: &str, value: &str| {
            // Show only the values of known variables. Other values may be secrets, and error
            // messages are logged.
            let is_safe_to_log = [&RESTRICTED_VARIABLES[..], &QUANTIZE_VARIABLES, &DTYPE_VARIABLES]
                .concat()
                .contains(&name);
            let value = if is_safe_to_log { format!(" = `{value:.80}`") } else { String::new() };
            ApiError::validation(format!(
                "{name:.80}{value} is not available in the engine that replaces this image: remove it, {CUSTOM_IMAGE_HINT}"
            ))
        };

        if let Some(Err(error)) =
            self.0.get(ENGINE_VARIABLE).map(|name| name.parse::<ServingEngine>())
        {
            return Err(ApiError::validation(format!("{ENGINE_VARIABLE}: {error}")));
        }

        let handled_variables = [
            &MODEL_VARIABLES[..],
            &REVISION_VARIABLES,
            &QUANTIZE_VARIABLES,
            &DTYPE_VARIABLES,
            &FORWARDED_VARIABLES,
        ]
        .concat();
        for (name, value) in &self.0 {
            let lowercase_value = value.trim().to_lowercase();
            let is_supported = match (name.as_str(), name.strip_prefix("OPTION_")) {
                _ if ["", "false", "none"].contains(&&*lowercase_value)
                    || handled_variables.contains(&&**name) =>
                {
                    true
                }
                ("HF_TASK" | "OPTION_TASK", _) => {
                    ["text-generation", "text2text-generation", "generate"]
                        .contains(&&*lowercase_value)
                }
                ("OPTION_ENGINE", _) => ["python", "mpi"].contains(&&*lowercase_value),
                ("OPTION_ENTRYPOINT", _) => lowercase_value.starts_with("djl_python."),
                ("OPTION_TOKENIZER_MODE" | "OPTION_KV_CACHE_DTYPE", _) => lowercase_value == "auto",
                // Only the coordinator's environment may select a mirror.
                ("HF_ENDPOINT", _) => {
                    std::env::var(name).is_ok_and(|coordinator_value| coordinator_value == *value)
                }
                (_, Some(option)) => {
                    IGNORED_DJL_OPTIONS.split(' ').any(|ignored_option| ignored_option == option)
                }
                (name, None) => !UNSUPPORTED_TGI_VARIABLES.contains(&name),
            };
            if !is_supported {
                return Err(unsupported_error(name, value));
            }
        }

        let mut weight_type = None;
        for (name, value) in [&DTYPE_VARIABLES[..], &QUANTIZE_VARIABLES]
            .into_iter()
            .filter_map(|it| self.first_entry(it))
        {
            weight_type = Some(match &*value.to_lowercase() {
                "auto" | "none" | "false" => continue,
                format if PREQUANTIZED_FORMATS.contains(&format) => continue,
                "fp32" | "float32" => "f32",
                "fp16" | "float16" => "f16",
                "bf16" | "bfloat16" => "bf16",
                "int8" | "bitsandbytes" | "bitsandbytes8" | "eetq" => "q8_0",
                "bitsandbytes4" | "bitsandbytes-nf4" | "bitsandbytes-fp4" => "q4_0",
                _ => return Err(unsupported_error(name, value)),
            });
        }
        Ok(weight_type)
    }

    /// Loads DJL's settings from the model data. They override the environment variables.
    fn load_djl_files(&mut self, folder: &Path) -> Result<()> {
        if let Some(unsupported_file) =
            ["model.py", "adapters"].into_iter().find(|it| folder.join(it).exists())
        {
            return Err(ApiError::validation(format!(
                "the model data has `{unsupported_file}`, which the engine that replaces this image does not use: remove it, {CUSTOM_IMAGE_HINT}"
            )));
        }

        let path = folder.join(PROPERTIES_FILE);
        let Ok(metadata) = path.metadata() else { return Ok(()) };
        if metadata.len() > MAX_PROPERTIES_BYTES {
            let message = format!("{PROPERTIES_FILE} has more than {MAX_PROPERTIES_BYTES} bytes");
            return Err(ApiError::validation(message));
        }

        let table_reader::DecodedContent::Text(text, _) = table_reader::decode(fs::read(path)?)
        else {
            return Err(ApiError::validation(format!("{PROPERTIES_FILE} is not text")));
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

/// Rejects a container whose environment variables request unsupported features.
pub(crate) fn validate_container(container: &Value) -> Result<()> {
    let Some(settings) = TextGenerationSettings::from_container(container) else { return Ok(()) };
    values::reject_if_used(&[(
        "Mode MultiModel with a text generation image",
        multi_model_prefix(container).is_some(),
    )])?;
    settings.validate().map(drop)
}

/// Validates a variable added on top of a model package's container. Rejects it if the model would
/// have to be converted again.
pub(crate) fn validate_added_variable(container: &Value, name: &str, value: &str) -> Result<()> {
    let Some(mut settings) = TextGenerationSettings::from_container(container) else {
        return Ok(());
    };
    if [&MODEL_VARIABLES[..], &REVISION_VARIABLES, &QUANTIZE_VARIABLES, &DTYPE_VARIABLES]
        .concat()
        .contains(&name)
    {
        let message =
            format!("{name} would change the weights of the package: register another version");
        return Err(ApiError::validation(message));
    }

    settings.0.insert(name.into(), value.into());
    settings.validate().map(drop)
}

/// Returns the model's URI if an environment variable points to S3.
pub(super) fn model_s3_uri(container: &Value) -> Option<&str> {
    let (name, _) =
        TextGenerationSettings::from_container(container)?.first_entry(&MODEL_VARIABLES)?;
    Some(get_str(&container["Environment"], name).trim()).filter(|uri| is_object_uri(uri))
}

/// Puts the plaintext Hugging Face Hub tokens into TGI and DJL containers. Other containers keep
/// their tokens sealed (encrypted), because their environment ends up in the model record.
pub(super) fn unseal_hub_tokens(request: &mut Value, plaintext_tokens: &BTreeMap<String, Secret>) {
    let unseal = |container: &mut Value| {
        if TextGenerationSettings::from_container(container).is_some() {
            hub_tokens::decrypt_all(container, |_, ciphertext| {
                Some(plaintext_tokens.get(ciphertext)?.reveal().into())
            });
        }
    };

    request.get_mut("PrimaryContainer").into_iter().for_each(unseal);
    request
        .get_mut("Containers")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .for_each(unseal);
}

/// Converts the model and copies it to the store folder `key`. `data_dir` holds the unpacked model
/// data.
pub(super) async fn import_text_model(
    options: &ApiOptions,
    name: &Name,
    key: String,
    mut settings: TextGenerationSettings,
    data_dir: &Path,
) -> Result<ModelFiles> {
    reject_escaping_symlinks(data_dir, &data_dir.canonicalize()?)?;

    let mut data_dir = data_dir.to_owned();
    // Archives often wrap their files in a single folder.
    if let [single_entry] = &list_visible_entries(&data_dir)?[..]
        && single_entry.is_dir()
        && settings
            .first_value(&MODEL_VARIABLES)
            .is_none_or(|id| id.trim_end_matches('/') == MODEL_FOLDER)
    {
        data_dir.clone_from(single_entry);
    }

    let requested_model_id = settings.first_value(&MODEL_VARIABLES);
    if settings.0[FORMAT_VARIABLE] == "djl" {
        settings.load_djl_files(&data_dir)?;
    }
    let weight_type = settings.validate()?;

    let work_dir = tempfile::tempdir_in(&options.staging_dir)?;
    let [download_dir, output_dir] =
        ["fetched", "converted"].map(|name| work_dir.path().join(name));
    [&download_dir, &output_dir].into_iter().try_for_each(fs::create_dir)?;

    let model_id = settings.first_value(&MODEL_VARIABLES).unwrap_or(MODEL_FOLDER.into());
    let source = if is_object_uri(&model_id) {
        // Reject a URI that came from the properties file. Only the URIs in the request were
        // authorized, and the cluster would read this one with its own permissions.
        if requested_model_id.as_ref() != Some(&model_id) {
            return Err(ApiError::validation(format!(
                "{PROPERTIES_FILE} points to a model in S3: remove that line, and set HF_MODEL_ID to its URI"
            )));
        }
        download_and_unpack(options, &model_id, &download_dir).await?;
        reject_escaping_symlinks(&download_dir, &download_dir.canonicalize()?)?;
        LanguageModelSource::Folder(download_dir)
    } else if model_id.starts_with('/') {
        let has_no_traversal = |relative_path: &&Path| {
            relative_path.components().all(|it| matches!(it, Component::Normal(_)))
        };
        let relative_path =
            Path::new(&model_id).strip_prefix(MODEL_FOLDER).ok().filter(has_no_traversal);
        let path = relative_path
            .map(|relative_path| data_dir.join(relative_path).components().as_path().to_owned());
        let has_content = |path: &PathBuf| {
            path.is_file() || list_visible_entries(path).is_ok_and(|it| !it.is_empty())
        };
        LanguageModelSource::Folder(path.filter(has_content).ok_or_else(|| {
            ApiError::validation(format!(
                "there is no model at `{model_id:.200}`: set HF_MODEL_ID to a name on the hub, to s3://BUCKET/PREFIX/, \
                 or to {MODEL_FOLDER} with model data"
            ))
        })?)
    } else {
        let revision = settings.first_value(&REVISION_VARIABLES);
        let token = settings.first_value(&hub_tokens::TOKEN_VARIABLES);
        if token.as_ref().is_some_and(|token| token.starts_with(hub_tokens::SEALED_PREFIX)) {
            let message = "the hub token is a secret in another project or cluster: pass the token value directly";
            return Err(ApiError::validation(message));
        }
        LanguageModelSource::Hub { name: model_id, revision, token, cache: download_dir }
    };

    let folder = match source {
        // A model trained by Cohort needs no conversion.
        LanguageModelSource::Folder(folder) if folder.join(keys::MODEL_DESCRIPTOR).exists() => {
            values::reject_if_used(&[(
                "Changing the weight type for a model that was trained here",
                weight_type.is_some(),
            )])?;
            folder
        }
        source => {
            let conversion = (options.convert_language_model)(LanguageModelConversion {
                source,
                weights: weight_type,
                output_dir: output_dir.clone(),
            });
            let strip_local_path =
                |message: String| message.replace(&format!("{}/", data_dir.display()), "");
            conversion.await.map_err(|message| ApiError::validation(strip_local_path(message)))?;
            output_dir
        }
    };

    let quantization = python::hub::read_json(&folder, "config.json")["quantization_config"].take();
    if let Some((variable, value)) = settings.first_entry(&QUANTIZE_VARIABLES)
        && PREQUANTIZED_FORMATS.contains(&&*value.to_lowercase())
        && quantization.is_null()
    {
        let message = format!(
            "{variable} is `{value}`, but the model has no `quantization_config`: remove the variable"
        );
        return Err(ApiError::validation(message));
    }

    let store = store::Store::open(&options.store, &options.store.uri)?;
    let trust_remote_code = settings.first_value(&TRUST_REMOTE_CODE_VARIABLES);
    let mut environment = settings.0;
    let retained_variables =
        [&[FORMAT_VARIABLE][..], &FORWARDED_VARIABLES, &VLLM_VARIABLES, &GPU_COUNT_VARIABLES]
            .concat();
    environment.retain(|name, _| retained_variables.contains(&name.as_str()));

    // vLLM loads a converted model in bf16, unless another float type is requested.
    environment.extend(
        weight_type
            .filter(|name| matches!(*name, "f32" | "f16"))
            .map(|name| (WEIGHTS_VARIABLE.to_owned(), name.to_owned())),
    );

    if !folder.join(keys::MODEL_DESCRIPTOR).exists() {
        // The built-in engine does not support this model, so serve it with Python. `true` marks it
        // as generative.
        let mut program = python::hub::serving_command(name.clone(), true);
        environment.extend(weight_type.map(|it| (WEIGHTS_VARIABLE.to_owned(), it.to_owned())));
        environment.extend(trust_remote_code.map(|it| ("HF_TRUST_REMOTE_CODE".to_owned(), it)));
        program.environment.extend(environment);
        let stored_artifact = store::import_model(&store, &folder, key).await?;
        return Ok(ModelFiles {
            algorithm: String::new(),
            artifact: ModelArtifact { program: Some(program.into()), ..stored_artifact },
        });
    }

    let stored_artifact = import_native_model(&store, name, key, &folder, ALGORITHM).await?;
    Ok(ModelFiles {
        algorithm: ALGORITHM.into(),
        artifact: ModelArtifact { environment, ..stored_artifact },
    })
}

/// Lists a folder's entries, skipping hidden files.
fn list_visible_entries(folder: &Path) -> std::io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(folder)?.collect::<Result<Vec<_>, _>>()?;
    let visible_entries =
        entries.iter().filter(|it| !it.file_name().to_string_lossy().starts_with('.'));
    Ok(visible_entries.map(fs::DirEntry::path).collect())
}

/// Rejects symlinks that point outside `root`, which would expose files on this host.
pub(super) fn reject_escaping_symlinks(folder: &Path, root: &Path) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            reject_escaping_symlinks(&entry.path(), root)?;
        } else if !entry.path().canonicalize().is_ok_and(|target| target.starts_with(root)) {
            return Err(ApiError::validation(format!(
                "`{}` in the model data links to a path outside the archive: pack the actual files, for example with `tar -h`",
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
    fn settings_are_applied_ignored_or_rejected() {
        let image = "763104351884.dkr.ecr.us-east-1.amazonaws.com/djl-inference:0.33.0-lmi15.0.0";
        assert!(
            TextGenerationSettings::from_container(
                &json!({ "Image": "registry.example/djl-inference:1" })
            )
            .is_none()
        );

        let can_add =
            |name| validate_added_variable(&json!({ "Image": image }), name, "json").is_ok();
        assert!(
            can_add(FORWARDED_VARIABLES[0]) && !can_add("HF_MODEL_ID") && !can_add("ROPE_SCALING")
        );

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
            (json!({ "COHORT_ENGINE": "vlm" }), "", Err("expected `auto` or `vllm`")),
            (json!({ "ROPE_FACTOR": "2" }), "", Err("ROPE_FACTOR")),
            (json!({ "OPTION_API_KEY": "secret" }), "", Err("OPTION_API_KEY is not")),
            (json!({ "HF_TASK": "text-embedding" }), "", Err("HF_TASK")),
            (json!({}), "engine=OnnxRuntime", Err("OPTION_ENGINE")),
            (json!({}), "option.chat_template: x", Err("OPTION_CHAT_TEMPLATE")),
        ] {
            let container = json!({ "Image": image, "Environment": variables });
            let mut settings = TextGenerationSettings::from_container(&container).expect("known");
            settings.add_properties(file);
            match (settings.validate(), expected) {
                (Ok(actual), Ok(expected)) => assert_eq!(actual, expected),
                (Err(error), Err(expected_message)) => {
                    assert!(error.message.contains(expected_message), "{}", error.message)
                }
                (result, _) => panic!("{variables} {file}: {:?}", result.map_err(|it| it.message)),
            }
        }
    }
}
