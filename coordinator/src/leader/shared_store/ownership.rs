//! Queries a shared store for which objects this cluster owns. The rules are in
//! `coordinator_core::ownership`.
//!
//! Each cluster identifies itself in the store with a random *marker*, from which the short *tag*
//! in its workload ids is derived.

use std::time::Duration;

use api::Name;
use api::records::KIND_NAME;
use coordinator_core::Records;
use coordinator_core::kinds::KINDS;
use coordinator_core::ownership::{StoreOwnership, has_tag};
use coordinator_core::store_move::StoreBase;
use store::{Store, StoreError, ownership};
use tracing::warn;

use super::mount::mount_point;
use crate::leader::attempts::with_timeout;

/// Time limit for determining ownership when a cluster first uses a store.
const OWNERSHIP_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for claiming a name as a workload id. On a timeout, the workload gets an id with a
/// numeric suffix instead.
pub(crate) const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);

/// Determines what this cluster owns in a store that is new to it. Returns `None` if that is
/// already recorded.
pub(crate) async fn determine_ownership(
    store: &Store,
    uri: &str,
    records: &Records,
) -> Option<StoreOwnership> {
    let recorded_ownership = StoreOwnership::from_records(records);
    if recorded_ownership
        .as_ref()
        .is_some_and(|recorded_ownership| recorded_ownership.store_uri == uri)
    {
        return None;
    }

    let store_base = StoreBase::from_records(records)?;
    let has_history = records.count(KIND_NAME) > 0
        || KINDS.iter().any(|kind| kind.hooks().keeps_sources && records.count(kind.name()) > 0)
        || !records.archive_head().segments.is_empty();
    // A cluster that tags its ids cannot have written the untagged objects.
    let has_untagged_history = has_history
        && recorded_ownership.is_none_or(|recorded_ownership| recorded_ownership.is_first_cluster);
    let has_written_here = has_untagged_history && store_base.uri == uri.trim_end_matches('/');

    match with_timeout(
        OWNERSHIP_TIMEOUT,
        read_from_store(store, uri, &store_base.marker, has_written_here),
    )
    .await
    {
        Ok(cluster_ownership) => Some(cluster_ownership),
        Err(error) => {
            warn!(%error, "cannot tell whether other clusters use the store; assuming that they do");
            Some(StoreOwnership {
                marker: store_base.marker,
                has_unowned_objects: true,
                ..StoreOwnership::default()
            })
        }
    }
}

async fn read_from_store(
    store: &Store,
    uri: &str,
    marker: &str,
    has_written_here: bool,
) -> Result<StoreOwnership, StoreError> {
    if has_written_here {
        ownership::mark_upgraded(store, marker).await?;
    }

    let other_clusters = ownership::other_clusters(store, marker).await?;
    let first_cluster = ownership::first_cluster(store).await?;
    let has_unowned_objects = first_cluster.is_none()
        && (!other_clusters.is_empty()
            || (!has_written_here && ownership::has_content(store).await?));
    let is_first = match first_cluster {
        Some(first_cluster) => first_cluster == marker,
        None => !has_unowned_objects && ownership::claim_first(store, marker).await?,
    };

    if !other_clusters.is_empty() || has_unowned_objects {
        let owners = match other_clusters.len() {
            0 => "a cluster running an earlier release".to_owned(),
            1 => "another cluster".to_owned(),
            count => format!("{count} other clusters"),
        };
        warn!(
            "the store `{uri}` has objects from {owners}, which this cluster will not modify: \
             `cluster store runs` lists their runs, and `cluster resume NAME` continues one"
        );
    }

    Ok(StoreOwnership {
        marker: marker.to_owned(),
        store_uri: uri.to_owned(),
        is_first_cluster: is_first,
        has_unowned_objects,
        mount_point: mount_point(store),
    })
}

/// Claims a name as the id of a new workload. Returns `false` if the name is taken or the store
/// does not respond.
pub(crate) async fn claim_name(store: &Store, records: &Records, name: &Name) -> bool {
    let Some(cluster_ownership) = StoreOwnership::from_records(records) else { return false };
    let result =
        with_timeout(CLAIM_TIMEOUT, ownership::claim_id(store, &cluster_ownership.marker, name))
            .await;
    result.unwrap_or_else(|error| {
        warn!(%error, "cannot claim `{name}` in the store, so its id gets a numeric suffix");
        false
    })
}

/// Returns whether another cluster has claimed one of our workload ids, for example because
/// `store.uri` is wrong.
pub(crate) async fn is_owned_by_other_cluster(
    store: &Store,
    cluster_ownership: Option<&StoreOwnership>,
    id: &str,
) -> Result<bool, StoreError> {
    // Only plain names are claimed, so an id with a numeric suffix has no claim to check.
    let is_numbered = id.rsplit('-').next().is_some_and(|word| word.parse::<u64>().is_ok());
    let Some(cluster_ownership) = cluster_ownership.filter(|_| !is_numbered) else {
        return Ok(false);
    };
    Ok(ownership::id_owner(store, id).await?.is_some_and(|owner| owner != cluster_ownership.marker))
}

/// Returns whether another cluster may have files under one of our workload ids. Earlier releases
/// did not claim ids, so two clusters could use the same one.
///
/// # Errors
/// Fails if the claims or cluster markers cannot be read from the store.
pub async fn is_contested(
    store: &Store,
    cluster_ownership: Option<&StoreOwnership>,
    id: &str,
) -> Result<bool, StoreError> {
    let Some(cluster_ownership) = cluster_ownership else { return Ok(false) };
    if has_tag(&format!("jobs/{id}"), cluster_ownership.tag())
        || ownership::id_owner(store, id).await?.is_some()
    {
        return Ok(false);
    }

    // A cluster built from commit db08755 has a marker even before it is upgraded. Older clusters
    // are invisible until they are upgraded.
    let has_older_cluster = cluster_ownership.has_unowned_objects
        && !ownership::other_clusters(store, &cluster_ownership.marker).await?.is_empty();
    Ok(has_older_cluster || ownership::has_other_upgraded(store, &cluster_ownership.marker).await?)
}

/// Returns whether other clusters may need the store's common objects, such as source folders.
pub(crate) async fn is_store_shared(
    store: &Store,
    cluster_ownership: Option<&StoreOwnership>,
) -> Result<bool, StoreError> {
    let Some(cluster_ownership) = cluster_ownership else { return Ok(false) };
    Ok(cluster_ownership.has_unowned_objects
        || !ownership::other_clusters(store, &cluster_ownership.marker).await?.is_empty())
}
