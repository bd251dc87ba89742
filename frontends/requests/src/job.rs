//! Fills in a job's defaults and validates it. A "library" is an algorithm that runs as a Python
//! command rather than in the native trainer.

use std::io::ErrorKind;

use api::config::StoreSection;
use api::job::{BASE_CHANNEL, Channel, JobError};
use api::records::ModelRecord;
use api::resources::JobCapacity;
use api::schema::{AlgorithmSchema, Engine, HyperparameterValue};
use api::{JobSpec, ignored};
use client::ClusterClient;
use python::LibraryAlgorithm;
use store::keys::MODEL_DESCRIPTOR;
use store::{Store, StoreKey};

use crate::error::{RequestError, Result};
use crate::{NativeAlgorithms, library};

/// A smaller shard size is most likely a number whose unit was forgotten.
const MIN_SHARD_BYTES: u64 = 1000;
/// The hyperparameter that names the token with which a language model's texts end.
const END_TOKEN: &str = "end_token";

/// The model that a job starts from: the URI of its files, and the content of its `model.json`.
pub type BaseModel = (String, Vec<u8>);

/// Converts a job file's parse error to a user-facing error.
pub fn explain_parse_error(error: JobError) -> RequestError {
    // Serde's message when a hyperparameter's value is a list or a table.
    let serde_message = "data did not match any variant of untagged enum HyperparameterValue";
    let friendly_message = "a hyperparameter must be a number, true, false or a string: write a list as one string, such as \"q_proj,v_proj\"";
    RequestError::usage(error.to_string().replace(serde_message, friendly_message))
}

/// Returns whether [`resolve`] can use the base model in the job file's `[model]` section. Library
/// algorithms reject that section.
pub fn accepts_base_model(native: &dyn NativeAlgorithms, spec: &JobSpec) -> Result<bool> {
    Ok(library::schema_for_job(native, spec)?.engine != Engine::Library)
}

/// Loads a model version as a job's base model. `store_uri` is the store's URI as the hosts see it.
pub async fn load_base_model(
    record: &ModelRecord,
    store_config: &StoreSection,
    store_uri: &str,
) -> Result<BaseModel> {
    let reason = match StoreKey::load(&store_config.encryption)? {
        _ if record.algorithm.is_empty() => Some("is not one of the built-in neural networks"),
        // Ranks read a base model's files directly, and only imported models are not encrypted.
        Some(_) if !record.fact.key.starts_with(&store::keys::imported_model("")) => {
            Some("is encrypted, unlike a model from `cluster import`")
        }
        _ => None,
    };
    if let Some(reason) = reason {
        let message = format!("model `{}` {reason}: training cannot start from it", record.id());
        return Err(RequestError::usage(message));
    }

    let key = &record.fact.key;
    let json = Store::open(store_config, &store_config.uri)?
        .get(&format!("{key}/{MODEL_DESCRIPTOR}"))
        .await?;
    Ok((format!("{}/{key}", store_uri.trim_end_matches('/')), json.to_vec()))
}

/// Fills in the defaults. `base` is `None` if the job has no base model or it is already resolved.
pub fn resolve(
    native: &dyn NativeAlgorithms,
    spec: &mut JobSpec,
    base: Option<BaseModel>,
) -> Result<()> {
    let schema = library::schema_for_job(native, spec)?;
    if schema.engine == Engine::Library {
        return Ok(spec.resolve(&schema)?);
    }

    // These hyperparameters only choose between the library and the native algorithm.
    for name in LibraryAlgorithm::find_by_name(&spec.algorithm)
        .iter()
        .flat_map(|library| &library.chosen_by)
    {
        spec.hyperparameters.remove(name);
    }

    if let Some((uri, descriptor_json)) = base {
        native.inherit_hyperparameters(spec, &descriptor_json)?;
        spec.channels.insert(BASE_CHANNEL.into(), Channel::new(uri));
    }

    check_mixture_names(spec, &schema)?;
    check_shard_size("output.shard_size", spec.output.max_shard_bytes())?;

    let is_batch_size =
        |name: &String| name.ends_with("batch_size") && schema.engine == Engine::Network;
    let has_batch_size = spec.hyperparameters.keys().any(is_batch_size);
    add_configured_end_token(spec)?;
    spec.resolve(&schema).map_err(RequestError::from).map_err(|error| match has_batch_size {
        true => error.with_hint("set the batch size with `global` in the table [batch]"),
        false => error,
    })?;

    // The default means nothing without a tokenizer, and would make `--resume` see a change in a
    // job that was stored without it.
    let default_end_token = HyperparameterValue::Text(String::new());
    if spec.tokenizer_path().is_none()
        && spec.hyperparameters.get(END_TOKEN) == Some(&default_end_token)
    {
        spec.hyperparameters.remove(END_TOKEN);
    }
    Ok(())
}

/// Takes an unset `end_token` from the `tokenizer_config.json` next to the job's tokenizer. The job
/// then no longer needs that file.
fn add_configured_end_token(spec: &mut JobSpec) -> Result<()> {
    let Some(tokenizer_path) = spec.tokenizer_path() else { return Ok(()) };
    if spec.hyperparameters.contains_key(END_TOKEN) {
        return Ok(());
    }

    let path = tokenizer_path.with_file_name("tokenizer_config.json");
    let unreadable = |problem: String| {
        RequestError::usage(format!(
            "cannot read `{}`: {problem}; repair it, or set hyperparameters.end_token",
            path.display()
        ))
    };
    let json = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        result => result.map_err(|error| unreadable(error.to_string()))?,
    };
    let config: serde_json::Value =
        serde_json::from_slice(&json).map_err(|error| unreadable(error.to_string()))?;

    let token = &config["eos_token"];
    if let Some(text) = token.as_str().or(token["content"].as_str()) {
        spec.hyperparameters.insert(END_TOKEN.into(), HyperparameterValue::Text(text.into()));
    }
    Ok(())
}

/// Applies `--set` to a job that is being resumed, and validates the result.
pub fn apply_resume_overrides(
    native: &dyn NativeAlgorithms,
    job: &JobSpec,
    overrides: &[String],
) -> Result<JobSpec> {
    let mut spec = job.with_overrides(overrides).map_err(|mut error| {
        // A resumed job cannot change `[batch]`.
        if let JobError::TooFewLanes { alternative, .. } = &mut error {
            *alternative = format!("submit a new job with {alternative}");
        }
        RequestError::from(error)
    })?;

    if spec.output.requests_shards() {
        // Validate `[output]` on a copy, so that the job keeps its hyperparameters.
        resolve(native, &mut spec.clone(), None)?;
    }

    let schema = library::schema_for_job(native, &spec)?;
    ignored::job::refresh(&mut spec, &schema, &[]);
    Ok(spec)
}

/// Rejects a shard size under 1 kB. `setting` is its name in the message.
pub fn check_shard_size(setting: &str, bytes: u64) -> Result<()> {
    if bytes < MIN_SHARD_BYTES {
        return Err(RequestError::usage(format!(
            "{setting} is {bytes}B, expected at least 1KB: write a size such as \"5GB\""
        )));
    }
    Ok(())
}

/// Rejects a channel such as `train_code`, with the advice to write `train-code`.
fn check_mixture_names(spec: &JobSpec, schema: &AlgorithmSchema) -> Result<()> {
    if schema.engine != Engine::Network {
        return Ok(());
    }

    for name in spec.channels.keys() {
        // `train_lst` is a real channel, and the schema suggests it for `train_list`.
        if let Some(source) = name.strip_prefix("train_")
            && !matches!(source, "lst" | "list")
        {
            let message = format!("unknown channel of `{}`: `{name}`", schema.name);
            let hint =
                format!("to mix it with `train`, write `train-{source}`, and give both a `weight`");
            return Err(RequestError::usage(message).with_hint(&hint));
        }
    }
    Ok(())
}

/// Returns the hardware for [`plan_and_validate`]. Asks the cluster only if the job depends on it.
pub async fn capacity_for(
    native: &dyn NativeAlgorithms,
    client: &ClusterClient,
    spec: &JobSpec,
) -> Result<JobCapacity> {
    match native.depends_on_capacity(spec) {
        true => Ok(client.job_capacity().await?),
        false => Ok(JobCapacity::default()),
    }
}

/// Chooses a resolved job's device, batch split and parallelism for `capacity`, and validates the
/// job. Returns notes for the user about the choices that were made. The job's origin gets the
/// settings that have no effect.
pub fn plan_and_validate(
    native: &dyn NativeAlgorithms,
    spec: &mut JobSpec,
    capacity: &JobCapacity,
) -> Result<Vec<String>> {
    let written_plan = spec.parallel.clone();
    let schema = library::schema_for_job(native, spec)?;
    ignored::job::refresh(spec, &schema, &[]);

    let mut notes = native.plan(spec, capacity)?;
    if let Some(library) = library::for_job(spec) {
        library.build_command(spec).map_err(RequestError::usage)?;
    } else {
        notes.extend(spec.batch.chosen_lanes_note());
        let replaced = ignored::job::replaced_by_plan(&written_plan, &spec.parallel);
        spec.origin.ignored_settings.extend(replaced);
    }

    spec.validate()?;
    Ok(notes)
}
