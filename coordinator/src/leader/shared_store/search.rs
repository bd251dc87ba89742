//! Finds runs that are described in the store but have no record in this cluster.

use std::cmp::Reverse;
use std::time::Duration;

use api::Name;
use api::caller::Role;
use api::protocol::stored::{RunFilter, StoredRun, StoredRuns};
use coordinator_core::Records;
use coordinator_core::members::Members;
use coordinator_core::moved::{Base, Move};
use coordinator_core::rights::Rights;
use futures::future::join_all;
use serde_json::Value;
use store::{Store, StoreError, keys, ownership, with_retries};

use super::descriptions::RUN_KINDS;
use crate::leader::attempts::{AttemptError, in_time};

const RUNS_MAX: usize = 1_000;
const READS_AT_ONCE: usize = 32;
const DESCRIPTION_BYTES_MAX: u64 = 64 << 20;
/// Slightly shorter than the client's own timeout.
const LIST_WAIT: Duration = Duration::from_secs(15);

/// Returns the stored runs that match `filter` and that the caller may see.
pub(crate) async fn find(
    store: &Store,
    records: &Records,
    rights: &Rights,
    filter: &RunFilter,
) -> Result<StoredRuns, AttemptError> {
    let Some(base) = Base::of(records) else { return Ok(StoredRuns::default()) };
    let folder = match filter {
        RunFilter::Name(name) => keys::runs_named(name),
        RunFilter::All | RunFilter::Id(_) => keys::RUNS.to_owned(),
    };
    let listed = in_time(LIST_WAIT, store.times(&folder)).await?;

    let mut found = StoredRuns::default();
    if let RunFilter::Name(name) = filter
        && listed.is_empty()
    {
        found.has_undescribed_files = !has_record(records, name)
            && ownership::has_files(store, name).await?
            && ownership::id_owner(store, name.as_str()).await?.is_none();
    }

    let mut unknown = unknown_runs(records.clone(), listed, filter.clone()).await?;
    found.omitted = unknown.len().saturating_sub(RUNS_MAX);
    unknown.truncate(RUNS_MAX);
    for batch in unknown.chunks(READS_AT_ONCE) {
        let reads: Vec<_> = batch.iter().map(|key| read(store, key, &base.uri)).collect();
        for result in join_all(reads).await {
            match result {
                Ok(run) => found.runs.push(run),
                Err(error) if error.is_not_found() => {}
                Err(error) if error.is_retryable() => return Err(error.into()),
                Err(error) => found.unreadable.push(error.to_string()),
            }
        }
    }

    // Our own runs lack a record while they are being deleted, or if they are newer than the restored backup.
    let is_restored = Members::of(records).is_some_and(|members| !members.origin.is_empty());
    found.runs.retain(|run| run.cluster != base.mark || is_restored);
    found.runs.retain(|run| rights.has(Role::Viewer, &run.project));
    if !rights.is_administrator && *filter == RunFilter::All {
        found.unreadable.clear();
    }
    found.runs.sort_by_key(|run| Reverse(run.submitted_ms));
    Ok(found)
}

fn has_record(records: &Records, id: &Name) -> bool {
    RUN_KINDS.iter().any(|kind| records.get(kind, id.as_str()).is_some())
}

/// Returns the keys of matching descriptions that have no record, most recently written first.
async fn unknown_runs(
    records: Records,
    mut listed: Vec<(String, u64)>,
    filter: RunFilter,
) -> Result<Vec<String>, AttemptError> {
    let select = move || async move {
        let is_selected = |id: Name| match &filter {
            RunFilter::Id(wanted) if *wanted != id => false,
            _ => !has_record(&records, &id),
        };
        listed.retain(|(key, _)| keys::parse_run_description(key).is_some_and(is_selected));
        records.sound()?;

        listed.sort_by_key(|(_, written_ms)| Reverse(*written_ms));
        Ok(listed.into_iter().map(|(key, _)| key).collect())
    };
    // Each id may need a blocking query of the index.
    store::off_runtime(select).await
}

/// Reads a run description. If the store has since been copied to `store_uri`, rewrites the URIs in
/// the description.
pub(crate) async fn read(
    store: &Store,
    key: &str,
    store_uri: &str,
) -> Result<StoredRun, StoreError> {
    let damaged = |error| StoreError::corrupt(key, format!("it describes no run: {error}"));
    let json = with_retries(|| store.get_bounded(key, DESCRIPTION_BYTES_MAX)).await?;
    let document: Value = serde_json::from_slice(&json).map_err(damaged)?;
    if document["format"] != StoredRun::FORMAT {
        let problem = format!(
            "it has format {}, expected {}: use the release that wrote it",
            document["format"],
            StoredRun::FORMAT
        );
        return Err(StoreError::corrupt(key, problem));
    }

    let former_uri = document["store_uri"].as_str().unwrap_or_default();
    let moved = Move::between(former_uri, store_uri).and_then(|it| it.mover().document(&json));
    serde_json::from_slice(moved.as_deref().unwrap_or(&json)).map_err(damaged)
}
