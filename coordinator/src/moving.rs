//! Detects that the store has moved to a new URI, and rewrites the objects that refer to the
//! previous one. The rules for records are in `coordinator_core::moved`.
//!
//! A cluster recognizes a copy of its store by a *marker* object that it writes there.

use std::time::Duration;

use coordinator_core::moved::{self, Base, Move, files_key};
use coordinator_core::ownership::Ownership;
use coordinator_core::{Records, Transaction};
use store::{Store, StoreError};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::leader::attempts::{AttemptError, in_time};
use crate::leader::shared_store::mount::is_unmounted;
use crate::leader::shared_store::ownership::is_shared;

const STORE_WAIT: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_secs(60);

/// Returns the transactions that a new leader must commit first, so that the records refer to
/// `store`, located at `uri`.
pub(crate) async fn follow(
    records: &Records,
    base: Base,
    (store, uri): (&Store, &str),
    over: &CancellationToken,
) -> Result<Vec<Transaction>, AttemptError> {
    let closing = || {
        let writes = moved::close_others(records, uri, None);
        Vec::from_iter(
            (!writes.is_empty()).then(|| Transaction { writes, ..Transaction::default() }),
        )
    };

    let Some(moved) = Move::between(&base.uri, uri) else {
        let ownership = Ownership::of(records).filter(|own| own.store_uri == uri);
        let marking =
            mark(store.clone(), base.mark_key(), ownership.and_then(|own| own.mount_point));
        tokio::spawn(over.clone().run_until_cancelled_owned(marking));
        return Ok(closing());
    };

    let Move { from, to } = &moved;
    match in_time(STORE_WAIT, store.size(&base.mark_key())).await {
        // Leave the URIs alone. Moving there and back would also rewrite the URIs of user data
        // stored at the mistaken location.
        Err(AttemptError::Store(error)) if error.is_not_found() => {
            warn!(
                "the store `{to}` is no copy of this cluster's store `{from}`, so records still name that, and it is closed \
                 to all projects: correct `store.uri`, or add the `--config` that you have used before, or copy all \
                 objects and start again; to go on with what `{to}` has, make a backup and restore it"
            );
            return Ok(closing());
        }
        found => found?,
    };

    rewrite_objects(&moved, records, store, || Ok(store.clone())).await?;
    warn!(
        "the store has moved from `{from}` to `{to}`: records name the new one, and the former is closed to all projects"
    );

    let (former, new) = (files_key(from), files_key(to));
    if former != new {
        warn!(
            "the files of the projects were in `{former}/` of the store, and are now expected in `{new}/`: copy them there"
        );
    }

    let steps = moved::follow(records, &moved);
    steps.warnings.iter().for_each(|warning| warn!("{warning}"));
    Ok(steps.transactions)
}

/// Writes the cluster's marker if the store lacks it. The term does not wait for this, because
/// decisions need no store. Each new marker has fresh content, so backups can detect that the store
/// was emptied.
async fn mark(store: Store, key: String, mount_point: Option<String>) {
    // A marker in the empty mount point would make this host's workers write their results there.
    if let Some(point) = mount_point.filter(|point| is_unmounted(&store, point))
        && store.size(&key).await.is_err()
    {
        warn!(
            "workers wait for the store, because `{point}` is not mounted: mount it, or create the file `{key}` in the \
             store's folder to go on without its content"
        );
        return;
    }

    loop {
        let write = async {
            store.check_key().await?;
            match store.size(&key).await {
                Err(error) if error.is_not_found() => store.put(&key, store::nonce().into()).await,
                found => found.map(drop),
            }
        };
        let Err(error) = in_time(STORE_WAIT, write).await else { return };
        debug!(%error, "cannot mark the store");
        tokio::time::sleep(RETRY).await;
    }
}

/// Updates this cluster's objects in the new `store` that refer to the previous store.
/// `open_with_key` is called only if objects must be read.
///
/// # Errors
/// Fails if a store request fails. Retrying is safe.
pub async fn rewrite_objects(
    moved: &Move,
    records: &Records,
    store: &Store,
    with_key: impl FnOnce() -> Result<Store, StoreError>,
) -> Result<(), StoreError> {
    let has = |key: &str, at: usize, name: &str| key.split('/').nth(at) == Some(name);

    // Cached pipeline results contain file URIs. Delete them, so that their steps run again.
    let all = store.list("pipelines").await?.into_iter().map(|object| object.key);
    let ownership = Ownership::of(records);
    let is_own = |key: &str| ownership.as_ref().is_none_or(|own| own.may_delete(key));
    store.delete_all(all.filter(|key| has(key, 2, "cache") && is_own(key)).collect()).await?;

    // Unfinished asynchronous requests contain the URI for their result.
    let folder = match crate::journal::name(records) {
        Some(name) => store::keys::queues(&name),
        None if is_shared(store, ownership.as_ref()).await? => return Ok(()),
        None => "queues".to_owned(),
    };
    let mut open = store.list(&folder).await?;
    open.retain(|it| has(&it.key, 3, "open"));
    if open.is_empty() {
        return Ok(());
    }

    let (store, mover) = (with_key()?, moved.mover());
    for object in open {
        if let Some(json) = mover.document(&store.get(&object.key).await?) {
            store.put(&object.key, json.into()).await?;
        }
    }
    Ok(())
}
