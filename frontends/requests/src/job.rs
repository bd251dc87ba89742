//! Adds the defaults of a job, and checks it.

use algorithms::{BASE_CHANNEL, ModelDescriptor};
use api::JobSpec;
use api::config::StoreSection;
use api::job::{Channel, JobError};
use api::records::ModelRecord;
use api::schema::Engine;
use python::Library;
use store::keys::MODEL_DESCRIPTOR;
use store::{Store, StoreKey};

use crate::error::{Error, Result};
use crate::library;

/// The model that a job starts from: the address of its files, and its description.
pub type Base = (String, ModelDescriptor);

/// Why a job file cannot be read.
pub fn unreadable(error: JobError) -> Error {
    // Serde's words for a list or a table as the value of a hyperparameter.
    let unclear = "data did not match any variant of untagged enum Value";
    let clear = "a hyperparameter is a number, true, false or a text: write a list as one text, such as \"q_proj,v_proj\"";
    Error::usage(error.to_string().replace(unclear, clear))
}

/// Whether [`resolve`] can use the model in `[model]`. A library refuses that table.
pub fn takes_base(spec: &JobSpec) -> Result<bool> {
    Ok(library::schema(spec)?.engine != Engine::Library)
}

/// A version of the cluster as the start of a job. `store_uri`: as the hosts know it.
pub async fn base(record: &ModelRecord, section: &StoreSection, store_uri: &str) -> Result<Base> {
    let why = match StoreKey::load(&section.encryption)? {
        _ if record.algorithm.is_empty() => Some("is not one of the built-in neural networks"),
        Some(_) => Some("is in an encrypted store"),
        None => None,
    };
    if let Some(why) = why {
        let text = format!("model `{}` {why}: training cannot start from it", record.id());
        return Err(Error::usage(text));
    }
    let key = &record.fact.key;
    let json =
        Store::open(section, &section.uri)?.get(&format!("{key}/{MODEL_DESCRIPTOR}")).await?;
    Ok((format!("{}/{key}", store_uri.trim_end_matches('/')), store::parse_descriptor(&json)?))
}

/// Adds the defaults. `base`: absent if it has none, or if that was found before.
pub fn resolve(spec: &mut JobSpec, base: Option<Base>) -> Result<()> {
    let schema = library::schema(spec)?;
    if schema.engine == Engine::Library {
        return Ok(spec.resolve(&schema)?);
    }
    // These say that it is not the library.
    for name in Library::named(&spec.algorithm).iter().flat_map(|library| &library.chosen_by) {
        spec.hyperparameters.remove(name);
    }
    if let Some((uri, descriptor)) = base {
        algorithms::algorithm(&spec.algorithm)?.adopt(&descriptor, &mut spec.hyperparameters)?;
        spec.channels.insert(BASE_CHANNEL.into(), Channel { uri, content_type: None });
    }
    let is_batch = |name: &String| name.ends_with("batch_size") && schema.engine == Engine::Network;
    let has_batch = spec.hyperparameters.keys().any(is_batch);
    spec.resolve(&schema).map_err(Error::from).map_err(|error| match has_batch {
        true => error.with_hint("the samples of a step are `global` in the table [batch]"),
        false => error,
    })
}

/// Divides a resolved job among its ranks, and checks it. Returns what its plan assumes.
pub fn settle(spec: &mut JobSpec) -> Result<Option<String>> {
    let assumed = match library::of(spec) {
        Some(library) => library.command(spec).map(|_| None).map_err(Error::usage)?,
        None => planner::settle(spec)?,
    };
    spec.validate()?;
    Ok(assumed)
}
