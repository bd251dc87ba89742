//! Fills in a job's defaults and validates it. A "library" is an algorithm that runs as a Python
//! command rather than in the native trainer.

use algorithms::{BASE_CHANNEL, ModelDescriptor};
use api::JobSpec;
use api::config::StoreSection;
use api::job::{Channel, JobError};
use api::records::ModelRecord;
use api::schema::{AlgorithmSchema, Engine};
use python::LibraryAlgorithm;
use store::keys::MODEL_DESCRIPTOR;
use store::{Store, StoreKey};

use crate::error::{RequestError, Result};
use crate::library;

/// The model that a job starts from: the URI of its files, and its descriptor.
pub type BaseModel = (String, ModelDescriptor);

/// Converts a job file's parse error to a user-facing error.
pub fn explain_parse_error(error: JobError) -> RequestError {
    // Serde's message when a hyperparameter's value is a list or a table.
    let serde_message = "data did not match any variant of untagged enum HyperparameterValue";
    let friendly_message = "a hyperparameter must be a number, true, false or a string: write a list as one string, such as \"q_proj,v_proj\"";
    RequestError::usage(error.to_string().replace(serde_message, friendly_message))
}

/// Returns whether [`resolve`] can use the base model in the job file's `[model]` section. Library
/// algorithms reject that section.
pub fn accepts_base_model(spec: &JobSpec) -> Result<bool> {
    Ok(library::schema_for_job(spec)?.engine != Engine::Library)
}

/// Loads a model version as a job's base model. `store_uri` is the store's URI as the hosts see it.
pub async fn load_base_model(
    record: &ModelRecord,
    store_config: &StoreSection,
    store_uri: &str,
) -> Result<BaseModel> {
    let reason = match StoreKey::load(&store_config.encryption)? {
        _ if record.algorithm.is_empty() => Some("is not one of the built-in neural networks"),
        Some(_) => Some("is in an encrypted store"),
        None => None,
    };
    if let Some(reason) = reason {
        let message = format!("model `{}` {reason}: training cannot start from it", record.id());
        return Err(RequestError::usage(message));
    }

    let key = &record.fact.key;
    let json = Store::open(store_config, &store_config.uri)?
        .get(&format!("{key}/{MODEL_DESCRIPTOR}"))
        .await?;
    Ok((format!("{}/{key}", store_uri.trim_end_matches('/')), store::parse_descriptor(&json)?))
}

/// Fills in the defaults. `base` is `None` if the job has no base model or it is already resolved.
pub fn resolve(spec: &mut JobSpec, base: Option<BaseModel>) -> Result<()> {
    let schema = library::schema_for_job(spec)?;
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

    if let Some((uri, descriptor)) = base {
        algorithms::find_algorithm(&spec.algorithm)?
            .inherit_hyperparameters(&descriptor, &mut spec.hyperparameters)?;
        spec.channels.insert(BASE_CHANNEL.into(), Channel::new(uri));
    }

    check_mixture_names(spec, &schema)?;

    let is_batch_size =
        |name: &String| name.ends_with("batch_size") && schema.engine == Engine::Network;
    let has_batch_size = spec.hyperparameters.keys().any(is_batch_size);
    spec.resolve(&schema).map_err(RequestError::from).map_err(|error| match has_batch_size {
        true => error.with_hint("set the batch size with `global` in the table [batch]"),
        false => error,
    })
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

/// Plans a resolved job's parallelism and validates the job. If the planner had to make an
/// assumption, returns a note about it for the user.
pub fn plan_and_validate(spec: &mut JobSpec) -> Result<Option<String>> {
    let assumption = match library::for_job(spec) {
        Some(library) => library.build_command(spec).map(|_| None).map_err(RequestError::usage)?,
        None => planner::resolve_auto_plan(spec)?,
    };
    spec.validate()?;
    Ok(assumption)
}
