//! Resolves a name from the command line to a record (a job, model, endpoint and so on) of any
//! kind.

use api::ExitClass;
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_MODEL, KIND_REPLICAS};
use api::spec::command::KIND_COMMAND;
use api::tracking::{KIND_EXPERIMENT, KIND_RUN};
use clap::builder::PossibleValuesParser;
use client::models::ResolvedModel;
use client::{ClientError, ClusterClient, Optional};
use coordinator_core::kinds::run::Run;
use coordinator_core::kinds::{KINDS, run};

use super::listing::ListEntry;
use crate::error::{CliError, Result};
use crate::{hub, output};

/// Generates a name from the model's name and a random suffix. Uses `fallback_prefix` instead of
/// the model's name if the result would be invalid.
pub fn generate_name(model: &str, fallback_prefix: &str) -> Result<api::Name> {
    let suffix = api::random::random_hex::<4>();
    let suffix = suffix.map_err(|error| CliError::internal(error.to_string()))?;

    let hub_uri = hub::HubUri::parse(model)?;
    let hub_name = hub_uri.map(|it| hub::model_name_from_stem(it.stem())).transpose()?;
    let model = hub_name.as_ref().map_or(model, api::Name::as_str);
    let model = model.split([':', '@']).next().unwrap_or_default();

    // Keep at most 40 characters of the model's name.
    let candidate = format!("{}-{suffix}", format!("{model:.40}").trim_end_matches('-')).parse();
    Ok(candidate.or_else(|_| format!("{fallback_prefix}-{suffix}").parse())?)
}

/// Returns all record kinds, in the order in which they are searched for a name.
pub fn kinds_in_search_order() -> Vec<&'static str> {
    let mut kinds: Vec<&str> = KINDS.iter().map(|kind| kind.name()).collect();
    // Lower numbers are searched first.
    kinds.sort_by_key(|kind| match *kind {
        KIND_JOB => 0,
        KIND_COMMAND => 1,
        KIND_MODEL | KIND_REPLICAS => 3,
        // Experiments and runs have free-form names, which must not shadow other records.
        KIND_EXPERIMENT | KIND_RUN => 4,
        // A group shares its name with its models.
        "model-group" => 4,
        // A pipeline copy (the definition that a run uses) is named after that run's id.
        "pipeline-copy" => 4,
        _ if coordinator_core::kinds::team::is_access_control_kind(kind) => 5,
        _ => 2,
    });
    kinds
}

/// Accepts the name of any kind.
pub fn kind_parser() -> PossibleValuesParser {
    PossibleValuesParser::new(kinds_in_search_order())
}

/// Returns the kinds that `--kind` selects. `endpoint` includes replicas, because they are all that
/// remains of a stopped endpoint.
pub fn selected_kinds<'a>(kind: Option<&'a str>, default: &[&'a str]) -> Vec<&'a str> {
    match kind {
        Some(KIND_ENDPOINT) => vec![KIND_ENDPOINT, KIND_REPLICAS],
        Some(kind) => vec![kind],
        None => default.to_vec(),
    }
}

/// Returns `kinds`, plus the kind for runs outside the cluster if `name` looks like a run id.
pub fn with_run_kind<'a>(kinds: &[&'a str], name: &str) -> Vec<&'a str> {
    kinds.iter().copied().chain(run::is_external_run_id(name).then_some(KIND_RUN)).collect()
}

/// Returns the name to use in requests about `entry`: the id for a run, and `name` otherwise.
pub fn request_name<'a>(entry: &'a ListEntry, name: &'a str) -> &'a str {
    if entry.kind == KIND_RUN { &entry.envelope.id } else { name }
}

/// Searches `kinds` in order for a record with this name or id. Returns the first match that
/// satisfies `is_preferred`, or the first match if none does.
pub async fn find_record(
    client: &ClusterClient,
    kinds: &[&str],
    name: &str,
    is_preferred: impl Fn(&ListEntry) -> bool,
) -> Result<ListEntry> {
    let mut first_match = None;
    let mut not_found_message = None;
    let mut denied_error = None;
    for kind in kinds {
        match client.get(kind, name).await {
            Ok((_, json)) => match ListEntry::new((*kind).to_owned(), json)? {
                entry if is_preferred(&entry) => return Ok(entry),
                entry => first_match = first_match.or(Some(entry)),
            },
            Err(ClientError::NotFound(text)) => {
                not_found_message = not_found_message.or(Some(text))
            }
            // The name belongs to another project for this kind. Keep searching, because the caller
            // may have a record of another kind with the same name.
            Err(error @ ClientError::Denied(_)) => denied_error = denied_error.or(Some(error)),
            Err(error) => return Err(error.into()),
        }
    }

    if let Some(denied_error) = denied_error.filter(|_| first_match.is_none()) {
        return Err(denied_error.into());
    }

    if first_match.is_none() && kinds.contains(&KIND_RUN) {
        match client.run(name).await {
            Ok(run) if run.kind == KIND_RUN => {
                return Ok(ListEntry::new(
                    KIND_RUN.into(),
                    client.get(KIND_RUN, &run.id).await?.1,
                )?);
            }
            Ok(_) | Err(ClientError::NotFound(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }

    first_match
        .ok_or_else(|| CliError::new(ExitClass::NotFound, not_found_message.unwrap_or_default()))
}

/// Resolves a reference to a model in the cluster, printing any notes to stderr.
pub async fn resolve_model(client: &ClusterClient, text: &str) -> Result<ResolvedModel> {
    Ok(client.resolve_model(text, &|note| eprintln!("note: {}", output::sanitize(&note))).await?)
}

/// Looks for `name` among the runs that `cluster runs` lists, after another lookup failed with
/// `lookup_error`. Returns that error if there is no such run.
pub async fn find_run_or(
    client: &ClusterClient,
    name: &str,
    lookup_error: ClientError,
) -> Result<Run> {
    if !matches!(lookup_error, ClientError::NotFound(_) | ClientError::Invalid(_)) {
        return Err(lookup_error.into());
    }
    client.run(name).await.optional()?.ok_or_else(|| lookup_error.into())
}

/// Turns a failed lookup into `None`. An unavailable cluster stays an error, because the record may
/// exist.
pub fn none_unless_unavailable<T>(
    result: std::result::Result<T, impl Into<CliError>>,
) -> Result<Option<T>> {
    match result.map_err(Into::<CliError>::into) {
        Err(error) if error.class() == ExitClass::Unavailable => Err(error),
        result => Ok(result.ok()),
    }
}

/// Finds a record with this name whose kind is not among `searched_kinds`.
pub async fn find_other_kind(
    client: &ClusterClient,
    searched_kinds: &[&str],
    name: &str,
) -> Result<Option<ListEntry>> {
    let other_kinds: Vec<&str> =
        kinds_in_search_order().into_iter().filter(|kind| !searched_kinds.contains(kind)).collect();
    none_unless_unavailable(find_record(client, &other_kinds, name, |_| true).await)
}
