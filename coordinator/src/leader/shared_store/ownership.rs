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
use coordinator_core::moved::Base;
use coordinator_core::ownership::{Ownership, has_tag};
use store::{Store, StoreError, ownership};
use tracing::warn;

use super::mount::mount_point;
use crate::leader::attempts::in_time;

/// Time limit for determining ownership when a cluster first uses a store.
const JOIN_WAIT: Duration = Duration::from_secs(20);
/// Time limit for claiming a name. After that, the workload gets a numbered id.
pub(crate) const CLAIM_WAIT: Duration = Duration::from_secs(5);

/// Determines what this cluster owns in a store that is new to it. Returns `None` if that is
/// already recorded.
pub(crate) async fn determine(store: &Store, uri: &str, records: &Records) -> Option<Ownership> {
    let known = Ownership::of(records);
    if known.as_ref().is_some_and(|known| known.store_uri == uri) {
        return None;
    }

    let base = Base::of(records)?;
    let has_history = records.count(KIND_NAME) > 0
        || KINDS.iter().any(|kind| kind.hooks().keeps_sources && records.count(kind.name()) > 0)
        || !records.head().segments.is_empty();
    // A cluster that tags its ids cannot have written the untagged objects.
    let has_untagged_history = has_history && known.is_none_or(|known| known.is_first);
    let has_written_here = has_untagged_history && base.uri == uri.trim_end_matches('/');

    match in_time(JOIN_WAIT, read_from_store(store, uri, &base.mark, has_written_here)).await {
        Ok(found) => Some(found),
        Err(error) => {
            warn!(%error, "cannot tell whether other clusters use the store; assuming that they do");
            Some(Ownership { mark: base.mark, has_unowned_objects: true, ..Ownership::default() })
        }
    }
}

async fn read_from_store(
    store: &Store,
    uri: &str,
    mark: &str,
    has_written_here: bool,
) -> Result<Ownership, StoreError> {
    if has_written_here {
        ownership::mark_upgraded(store, mark).await?;
    }

    let others = ownership::other_clusters(store, mark).await?;
    let first = ownership::first_cluster(store).await?;
    let has_unowned_objects = first.is_none()
        && (!others.is_empty() || (!has_written_here && ownership::has_content(store).await?));
    let is_first = match first {
        Some(first) => first == mark,
        None => !has_unowned_objects && ownership::claim_first(store, mark).await?,
    };

    if !others.is_empty() || has_unowned_objects {
        let owners = match others.len() {
            0 => "a cluster of an earlier release".to_owned(),
            1 => "another cluster".to_owned(),
            count => format!("{count} other clusters"),
        };
        warn!(
            "the store `{uri}` has objects of {owners}, which this cluster leaves alone: `cluster store runs` lists \
             their runs, and `cluster resume NAME` continues one"
        );
    }

    Ok(Ownership {
        mark: mark.to_owned(),
        store_uri: uri.to_owned(),
        is_first,
        has_unowned_objects,
        mount_point: mount_point(store),
    })
}

/// Claims a name as the id of a new workload. Returns `false` if the name is taken or the store
/// does not respond.
pub(crate) async fn claim(store: &Store, records: &Records, name: &Name) -> bool {
    let Some(own) = Ownership::of(records) else { return false };
    let claimed = in_time(CLAIM_WAIT, ownership::claim_id(store, &own.mark, name)).await;
    claimed.unwrap_or_else(|error| {
        warn!(%error, "cannot claim `{name}` in the store, so its id gets a number");
        false
    })
}

/// Returns whether another cluster has claimed one of our workload ids, for example because
/// `store.uri` is wrong.
pub(crate) async fn is_foreign(
    store: &Store,
    own: Option<&Ownership>,
    id: &str,
) -> Result<bool, StoreError> {
    let is_numbered = id.rsplit('-').next().is_some_and(|word| word.parse::<u64>().is_ok());
    let Some(own) = own.filter(|_| !is_numbered) else { return Ok(false) };
    Ok(ownership::id_owner(store, id).await?.is_some_and(|owner| owner != own.mark))
}

/// Returns whether another cluster may have files under one of our workload ids. Earlier releases
/// did not claim ids, so two clusters could use the same one.
///
/// # Errors
/// Fails if the claims or cluster markers cannot be read from the store.
pub async fn is_contested(
    store: &Store,
    own: Option<&Ownership>,
    id: &str,
) -> Result<bool, StoreError> {
    let Some(own) = own else { return Ok(false) };
    if has_tag(&format!("jobs/{id}"), own.tag()) || ownership::id_owner(store, id).await?.is_some()
    {
        return Ok(false);
    }

    // A cluster running db08755 has a marker even before it is upgraded. Older clusters are
    // invisible until they are upgraded.
    let has_older_cluster =
        own.has_unowned_objects && !ownership::other_clusters(store, &own.mark).await?.is_empty();
    Ok(has_older_cluster || ownership::has_other_upgraded(store, &own.mark).await?)
}

/// Returns whether other clusters may need the store's common objects, such as source folders.
pub(crate) async fn is_shared(store: &Store, own: Option<&Ownership>) -> Result<bool, StoreError> {
    let Some(own) = own else { return Ok(false) };
    Ok(own.has_unowned_objects || !ownership::other_clusters(store, &own.mark).await?.is_empty())
}
