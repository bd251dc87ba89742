//! Keeps the S3 prefix of a job's `CheckpointConfig` equal to the checkpoints that the job has saved.

use std::fs;
use std::io::ErrorKind;

use api::config::StoreSection;
use api::records::Workload;
use api::spec::Spec;
use store::{Entry, SAVED_CHECKPOINTS, Store, StoreError, Tree};

use crate::buckets::{Buckets, path_of};
use crate::error::ApiError;
use crate::front::Api;
use crate::jobs::request_of;
use crate::values::text;

/// Makes the address in the request of a job contain its saved checkpoints: copies what is new, and deletes what the job has
/// deleted. Objects that others have written meanwhile stay.
pub(crate) async fn copy_checkpoints(
    api: &Api,
    store: &Store,
    saved: &Tree,
    job: &Workload<Spec>,
) -> Result<(), ApiError> {
    let (Spec::Command(command), Some(request)) = (&job.spec, request_of(job)) else {
        return Ok(());
    };
    let uri = text(&request["CheckpointConfig"], "S3Uri");
    // A job that has not started has deleted nothing.
    if uri.is_empty() || !saved.entries.contains_key(SAVED_CHECKPOINTS) {
        return Ok(());
    }
    // Another coordinator may continue from it.
    let key = format!("jobs/{}/files/copied.json", job.id);
    let before = match (Tree::read(store, &key).await, &command.checkpoints) {
        (Err(error), Some(first)) if error.is_not_found() => Tree::of_source(store, first).await,
        (copied, _) => copied,
    };
    let none = |error: StoreError| error.is_not_found().then(Tree::default).ok_or(error);
    let before = before.or_else(none)?;
    // The worker has named the links that are left out.
    let (now, _) = saved.folder(SAVED_CHECKPOINTS).without_links();
    if now == before {
        return Ok(());
    }
    let buckets = &api.options.buckets;
    buckets.copy(store, now.since(&before), uri, &api.options.staging).await?;
    delete(buckets, uri, &before, &now).await?;
    Ok(now.write(store, &key).await?)
}

/// Deletes what `before` has at an address and `now` has not.
async fn delete(buckets: &Buckets, uri: &str, before: &Tree, now: &Tree) -> Result<(), ApiError> {
    let is_file = |entry: &Entry| matches!(entry, Entry::File(_));
    let mut gone = Vec::new();
    // What is in a folder goes before it.
    for (path, entry) in before.entries.iter().rev() {
        if now.entries.get(path).map(is_file) != Some(is_file(entry)) {
            gone.push((path, is_file(entry)));
        }
    }
    match buckets {
        Buckets::Folder(folder) => {
            let Some(folder) = path_of(folder, uri) else { return Ok(()) };
            for (path, is_file) in gone {
                let path = folder.join(path);
                if !is_file {
                    // It stays if others have written to it.
                    let _ = fs::remove_dir(path);
                } else if path.is_file()
                    && let Err(error) = fs::remove_file(path)
                    && error.kind() != ErrorKind::NotFound
                {
                    return Err(error.into());
                }
            }
        }
        Buckets::Server(section) => {
            let section = StoreSection { s3: section.clone(), ..StoreSection::default() };
            let place = uri.trim_start_matches("s3://").trim_end_matches('/');
            let (bucket, prefix) = place.split_once('/').unwrap_or((place, ""));
            let bucket = Store::open(&section, &format!("s3://{bucket}"))?;
            for (path, is_file) in gone {
                if is_file {
                    bucket.delete(format!("{prefix}/{path}").trim_start_matches('/')).await?;
                }
            }
        }
    }
    Ok(())
}
