//! Resolves a name from the command line to a record (a job, model, endpoint and so on) of any
//! kind.

use api::ExitClass;
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_MODEL, KIND_REPLICAS};
use api::spec::command::KIND_COMMAND;
use api::tracking::{KIND_EXPERIMENT, KIND_RUN};
use clap::builder::PossibleValuesParser;
use client::models::Named;
use client::{ClientError, ClusterClient, Optional};
use coordinator_core::kinds::run::Run;
use coordinator_core::kinds::{KINDS, run};

use super::listing::Entry;
use crate::error::{CliError, Result};
use crate::{hub, output};

/// Generates a name from the model's name and a random suffix. Uses `fallback_prefix` instead of
/// the model's name if the result would be invalid.
pub fn after(model: &str, otherwise: &str) -> Result<api::Name> {
    let random = api::random::random_hex::<4>();
    let random = random.map_err(|error| CliError::internal(error.to_string()))?;

    let published = hub::Address::parse(model)?;
    let published = published.map(|it| hub::name_after(it.stem())).transpose()?;
    let model = published.as_ref().map_or(model, api::Name::as_str);
    let model = model.split([':', '@']).next().unwrap_or_default();

    let named = format!("{}-{random}", format!("{model:.40}").trim_end_matches('-')).parse();
    Ok(named.or_else(|_| format!("{otherwise}-{random}").parse())?)
}

/// Returns all record kinds, in the order in which they are searched for a name.
pub fn kinds() -> Vec<&'static str> {
    let mut kinds: Vec<&str> = KINDS.iter().map(|kind| kind.name()).collect();
    kinds.sort_by_key(|kind| match *kind {
        KIND_JOB => 0,
        KIND_COMMAND => 1,
        KIND_MODEL | KIND_REPLICAS => 3,
        // Experiments and runs have free-form names, which must not shadow other records.
        KIND_EXPERIMENT | KIND_RUN => 4,
        // A group shares its name with its models.
        "model-group" => 4,
        // A pipeline copy is named after its run's id.
        "pipeline-copy" => 4,
        _ if coordinator_core::kinds::team::has_kind(kind) => 5,
        _ => 2,
    });
    kinds
}

/// Accepts the name of any kind.
pub fn kind_parser() -> PossibleValuesParser {
    PossibleValuesParser::new(kinds())
}

/// Returns the kinds that `--kind` selects. `endpoint` includes replicas, because they are all that
/// remains of a stopped endpoint.
pub fn selected<'a>(kind: Option<&'a str>, default: &[&'a str]) -> Vec<&'a str> {
    match kind {
        Some(KIND_ENDPOINT) => vec![KIND_ENDPOINT, KIND_REPLICAS],
        Some(kind) => vec![kind],
        None => default.to_vec(),
    }
}

/// Returns `kinds`, plus the kind for runs outside the cluster if `name` looks like a run id.
pub fn or_run<'a>(kinds: &[&'a str], name: &str) -> Vec<&'a str> {
    kinds.iter().copied().chain(run::is_id(name).then_some(KIND_RUN)).collect()
}

/// Returns the name to use in requests about `entry`: the id for a run, and `name` otherwise.
pub fn target<'a>(found: &'a Entry, name: &'a str) -> &'a str {
    if found.kind == KIND_RUN { &found.envelope.id } else { name }
}

/// Searches `kinds` in order for a record with this name or id. Returns the first match that
/// satisfies `is_preferred`, or the first match if none does.
pub async fn find(
    client: &ClusterClient,
    kinds: &[&str],
    name: &str,
    wanted: impl Fn(&Entry) -> bool,
) -> Result<Entry> {
    let (mut first, mut missing, mut denied) = (None, None, None);
    for kind in kinds {
        match client.get(kind, name).await {
            Ok((_, json)) => match Entry::new((*kind).to_owned(), json)? {
                entry if wanted(&entry) => return Ok(entry),
                entry => first = first.or(Some(entry)),
            },
            Err(ClientError::NotFound(text)) => missing = missing.or(Some(text)),
            // Keep searching: another project may have a record of another kind with this name.
            Err(error @ ClientError::Denied(_)) => denied = denied.or(Some(error)),
            Err(error) => return Err(error.into()),
        }
    }

    if let Some(denied) = denied.filter(|_| first.is_none()) {
        return Err(denied.into());
    }

    if first.is_none() && kinds.contains(&KIND_RUN) {
        match client.run(name).await {
            Ok(run) if run.kind == KIND_RUN => {
                return Ok(Entry::new(KIND_RUN.into(), client.get(KIND_RUN, &run.id).await?.1)?);
            }
            Ok(_) | Err(ClientError::NotFound(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }

    first.ok_or_else(|| CliError::new(ExitClass::NotFound, missing.unwrap_or_default()))
}

/// Resolves a reference to a model in the cluster, printing any notes to stderr.
pub async fn model(client: &ClusterClient, text: &str) -> Result<Named> {
    Ok(client.model(text, &|note| eprintln!("note: {}", output::cell(&note))).await?)
}

/// Looks for `name` among the runs that `cluster runs` lists, after another lookup failed with
/// `lookup_error`. Returns that error if there is no such run.
pub async fn listed_run(client: &ClusterClient, name: &str, missing: ClientError) -> Result<Run> {
    if !matches!(missing, ClientError::NotFound(_) | ClientError::Invalid(_)) {
        return Err(missing.into());
    }
    client.run(name).await.optional()?.ok_or_else(|| missing.into())
}

/// Turns a failed lookup into `None`. An unavailable cluster stays an error, because the record may
/// exist.
pub fn if_any<T>(found: std::result::Result<T, impl Into<CliError>>) -> Result<Option<T>> {
    match found.map_err(Into::<CliError>::into) {
        Err(error) if error.class() == ExitClass::Unavailable => Err(error),
        found => Ok(found.ok()),
    }
}

/// Finds a record with this name whose kind is not among `searched_kinds`.
pub async fn other(client: &ClusterClient, tried: &[&str], name: &str) -> Result<Option<Entry>> {
    let others: Vec<&str> = kinds().into_iter().filter(|kind| !tried.contains(kind)).collect();
    if_any(find(client, &others, name, |_| true).await)
}
