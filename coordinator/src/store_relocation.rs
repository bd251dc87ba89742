//! Detects that the store has moved to a new URI, and rewrites the objects that refer to the
//! previous URI. The rules for records are in `coordinator_core::store_move`.
//!
//! A cluster recognizes a copy of its store by a *marker* object that it writes there.

use std::time::Duration;

use coordinator_core::ownership::StoreOwnership;
use coordinator_core::store_move::{self, StoreBase, StoreMove, files_key};
use coordinator_core::{Records, Transaction};
use store::{Store, StoreError};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::leader::attempts::{StoreRequestError, with_timeout};
use crate::leader::shared_store::mount::is_unmounted;
use crate::leader::shared_store::ownership::is_store_shared;

const STORE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Returns the transactions that a new leader must commit first, so that the records refer to
/// `store`, located at `uri`.
pub(crate) async fn relocation_transactions(
    records: &Records,
    store_base: StoreBase,
    store: &Store,
    uri: &str,
    term_ended: &CancellationToken,
) -> Result<Vec<Transaction>, StoreRequestError> {
    let deny_access_to_other_stores = || {
        let writes = store_move::close_other_stores(records, uri, None);
        Vec::from_iter(
            (!writes.is_empty()).then(|| Transaction { writes, ..Transaction::default() }),
        )
    };

    let Some(relocation) = StoreMove::between(&store_base.uri, uri) else {
        let ownership =
            StoreOwnership::from_records(records).filter(|ownership| ownership.store_uri == uri);
        let marker_task = ensure_marker(
            store.clone(),
            store_base.marker_key(),
            ownership.and_then(|ownership| ownership.mount_point),
        );
        tokio::spawn(term_ended.clone().run_until_cancelled_owned(marker_task));
        return Ok(deny_access_to_other_stores());
    };

    let StoreMove { from, to } = &relocation;
    match with_timeout(STORE_TIMEOUT, store.size(&store_base.marker_key())).await {
        // Without the marker, this store is not a copy, and `store.uri` is probably a mistake.
        // Leave the records' URIs alone. Rewriting them now, and back once the mistake is fixed,
        // would also change the URIs of user data that really is at this location.
        Err(StoreRequestError::Store(error)) if error.is_not_found() => {
            warn!(
                "the store `{to}` is not a copy of this cluster's store `{from}`, so records \
                 still point to the old store, which is closed to all projects: correct \
                 `store.uri`, or add the `--config` that you have used before, or copy all \
                 objects and start again; to continue with the contents of `{to}`, make a backup \
                 and restore it"
            );
            return Ok(deny_access_to_other_stores());
        }
        result => result?,
    };

    rewrite_objects(&relocation, records, store, || Ok(store.clone())).await?;
    warn!(
        "the store has moved from `{from}` to `{to}`: records now point to the new store, and the old one is closed to all projects"
    );

    let previous_folder = files_key(from);
    let new_folder = files_key(to);
    if previous_folder != new_folder {
        warn!(
            "the files of the projects were in `{previous_folder}/` of the store, and are now expected in `{new_folder}/`: copy them there"
        );
    }

    let move_plan = store_move::plan_store_move(records, &relocation);
    move_plan.warnings.iter().for_each(|warning| warn!("{warning}"));
    Ok(move_plan.transactions)
}

/// Writes the cluster's marker if the store lacks it. Runs in the background, because the leader
/// can make decisions without the store. Each new marker has random content, so a backup can tell
/// from a changed marker that the store was emptied.
async fn ensure_marker(store: Store, key: String, mount_point: Option<String>) {
    // Workers use a store once they find the marker. If it were written to an unmounted folder,
    // this host's workers would write their results to the wrong disk.
    if let Some(point) = mount_point.filter(|point| is_unmounted(&store, point))
        && store.size(&key).await.is_err()
    {
        warn!(
            "workers are waiting for the store, because `{point}` is not mounted: mount it, or \
             create the file `{key}` in the store's folder to continue without its content"
        );
        return;
    }

    loop {
        let write = async {
            store.check_encryption_key().await?;
            match store.size(&key).await {
                Err(error) if error.is_not_found() => store.put(&key, store::nonce().into()).await,
                result => result.map(drop),
            }
        };
        let Err(error) = with_timeout(STORE_TIMEOUT, write).await else { return };
        debug!(%error, "cannot mark the store");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Updates this cluster's objects in the new `store` that refer to the previous store.
/// `open_with_encryption_key` is called only if objects must be read.
///
/// # Errors
/// Fails if a store request fails. Retrying is safe.
pub async fn rewrite_objects(
    relocation: &StoreMove,
    records: &Records,
    store: &Store,
    open_with_encryption_key: impl FnOnce() -> Result<Store, StoreError>,
) -> Result<(), StoreError> {
    let has_segment = |key: &str, index: usize, name: &str| key.split('/').nth(index) == Some(name);

    // Cached pipeline results contain file URIs. Delete them, so that their steps run again.
    let pipeline_keys = store.list("pipelines").await?.into_iter().map(|object| object.key);
    let ownership = StoreOwnership::from_records(records);
    let is_owned = |key: &str| ownership.as_ref().is_none_or(|ownership| ownership.may_delete(key));
    store
        .delete_all(
            pipeline_keys.filter(|key| has_segment(key, 2, "cache") && is_owned(key)).collect(),
        )
        .await?;

    // Unfinished asynchronous requests contain the URI for their result.
    let folder = match crate::journal::folder_name(records) {
        Some(name) => store::keys::queues(&name),
        None if is_store_shared(store, ownership.as_ref()).await? => return Ok(()),
        None => "queues".to_owned(),
    };
    let mut pending_requests = store.list(&folder).await?;
    pending_requests.retain(|it| has_segment(&it.key, 3, "open"));
    if pending_requests.is_empty() {
        return Ok(());
    }

    let store = open_with_encryption_key()?;
    let rewriter = relocation.rewriter();
    for object in pending_requests {
        if let Some(json) = rewriter.rewrite_document(&store.get(&object.key).await?) {
            store.put(&object.key, json.into()).await?;
        }
    }
    Ok(())
}
