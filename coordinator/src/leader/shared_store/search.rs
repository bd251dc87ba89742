//! Finds runs that have a description (a JSON file from which they can be resumed) in the object
//! store, but no record in this cluster.

use std::cmp::Reverse;
use std::time::Duration;

use api::Name;
use api::caller::Role;
use api::protocol::stored::{RunFilter, StoredRun, StoredRuns};
use coordinator_core::Records;
use coordinator_core::members::RaftMembership;
use coordinator_core::permissions::Permissions;
use coordinator_core::store_move::{StoreBase, StoreMove};
use futures::future::join_all;
use serde_json::Value;
use store::{Store, StoreError, keys, ownership, with_retries};

use super::checkpoint_pages::LAST_PAGE_FIELD;
use super::descriptions::RUN_KINDS;
use crate::leader::attempts::{StoreRequestError, with_timeout};

const MAX_RUNS: usize = 1_000;
const MAX_CONCURRENT_READS: usize = 32;
const MAX_DESCRIPTION_BYTES: u64 = 64 << 20;
/// Slightly shorter than the client's own timeout.
const LIST_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the stored runs that match `filter` and that the caller may see.
pub(crate) async fn find_stored_runs(
    store: &Store,
    records: &Records,
    permissions: &Permissions,
    filter: &RunFilter,
) -> Result<StoredRuns, StoreRequestError> {
    let Some(store_base) = StoreBase::from_records(records) else {
        return Ok(StoredRuns::default());
    };
    let folder = match filter {
        RunFilter::Name(name) => keys::runs_named(name),
        RunFilter::All | RunFilter::Id(_) => keys::RUNS_FOLDER.to_owned(),
    };
    let listing = with_timeout(LIST_TIMEOUT, store.list_modified_times(&folder)).await?;

    let mut response = StoredRuns::default();
    if let RunFilter::Name(name) = filter
        && listing.is_empty()
    {
        response.has_undescribed_files = !has_record(records, name)
            && ownership::has_files(store, name).await?
            && ownership::id_owner(store, name.as_str()).await?.is_none();
    }

    let mut unrecorded_keys = unrecorded_run_keys(records.clone(), listing, filter.clone()).await?;
    response.omitted_count = unrecorded_keys.len().saturating_sub(MAX_RUNS);
    unrecorded_keys.truncate(MAX_RUNS);
    for batch in unrecorded_keys.chunks(MAX_CONCURRENT_READS) {
        let reads: Vec<_> =
            batch.iter().map(|key| read_without_pages(store, key, &store_base.uri)).collect();
        for result in join_all(reads).await {
            match result {
                Ok((run, _)) => response.runs.push(run),
                Err(error) if error.is_not_found() => {}
                Err(error) if error.is_retryable() => return Err(error.into()),
                Err(error) => response.read_errors.push(error.to_string()),
            }
        }
    }

    // Hide this cluster's own runs, which normally lack a record only while they are being deleted.
    // After a restore, show them, because they may be newer than the backup.
    let is_restored = RaftMembership::from_records(records)
        .is_some_and(|members| !members.restored_from.is_empty());
    response.runs.retain(|run| run.cluster != store_base.marker || is_restored);
    response.runs.retain(|run| permissions.has_role(Role::Viewer, &run.project));
    if !permissions.is_administrator && *filter == RunFilter::All {
        response.read_errors.clear();
    }
    response.runs.sort_by_key(|run| Reverse(run.submitted_ms));
    Ok(response)
}

pub(super) fn has_record(records: &Records, id: &Name) -> bool {
    RUN_KINDS.iter().any(|kind| records.get(kind, id.as_str()).is_some())
}

/// Returns the keys of matching descriptions that have no record, most recently written first.
async fn unrecorded_run_keys(
    records: Records,
    mut listing: Vec<(String, u64)>,
    filter: RunFilter,
) -> Result<Vec<String>, StoreRequestError> {
    let select = move || async move {
        let is_selected = |id: Name| match &filter {
            RunFilter::Id(requested_id) if *requested_id != id => false,
            _ => !has_record(&records, &id),
        };
        listing.retain(|(key, _)| keys::parse_run_description(key).is_some_and(is_selected));
        records.check_archive_reads()?;

        listing.sort_by_key(|(_, written_ms)| Reverse(*written_ms));
        Ok(listing.into_iter().map(|(key, _)| key).collect())
    };
    // Looking up an archived record blocks on the archive index, so stay off the async runtime.
    store::run_off_runtime(select).await
}

/// Reads a run description, and the hash of its last page of older checkpoints. If the store has
/// since been copied to `store_uri`, rewrites the URIs in the description.
pub(super) async fn read_without_pages(
    store: &Store,
    key: &str,
    store_uri: &str,
) -> Result<(StoredRun, Option<String>), StoreError> {
    let corruption_error =
        |error| StoreError::corrupt(key, format!("it is not a valid run description: {error}"));
    let json = with_retries(|| store.get_bounded(key, MAX_DESCRIPTION_BYTES)).await?;
    let document: Value = serde_json::from_slice(&json).map_err(corruption_error)?;
    if document["format"] != StoredRun::FORMAT {
        let problem = format!(
            "it has format {}, expected {}: use the release that wrote it",
            document["format"],
            StoredRun::FORMAT
        );
        return Err(StoreError::corrupt(key, problem));
    }

    let previous_uri = document["store_uri"].as_str().unwrap_or_default();
    let rewritten_json = StoreMove::between(previous_uri, store_uri)
        .and_then(|it| it.rewriter().rewrite_document(&json));
    let run = serde_json::from_slice(rewritten_json.as_deref().unwrap_or(&json))
        .map_err(corruption_error)?;
    Ok((run, document[LAST_PAGE_FIELD].as_str().map(str::to_owned)))
}
