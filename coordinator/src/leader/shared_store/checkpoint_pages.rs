//! Keeps a run's description small, although it is rewritten for every checkpoint.
//!
//! The checkpoints that a run keeps permanently move from the description to *pages*, which are
//! written once. A page is named after its hash, and contains the hash of the page before it. The
//! description has only the hash of the last page.

use api::protocol::events::CheckpointInfo;
use api::protocol::stored::StoredRun;
use coordinator_core::stored_run;
use serde::{Deserialize, Serialize};
use store::{Store, StoreError, keys, with_retries};

/// The field of a description that has the hash of its last page.
pub(super) const LAST_PAGE_FIELD: &str = "last_checkpoint_page";
const CHECKPOINTS_PER_PAGE: usize = 16;
const MAX_PAGE_BYTES: u64 = 16 << 20;

#[derive(Serialize, Deserialize)]
struct Page {
    previous_hash: Option<String>,
    checkpoints: Vec<CheckpointInfo>,
}

/// A page as it is stored.
pub(super) struct EncodedPage {
    pub(super) hash: String,
    json: String,
}

/// Moves checkpoints that are kept permanently to full pages, oldest first. The newest checkpoint
/// always stays, because it shows the run's progress.
fn split_off(
    checkpoints: &mut Vec<CheckpointInfo>,
    is_permanent: impl Fn(&CheckpointInfo) -> bool,
) -> Vec<EncodedPage> {
    let newest = checkpoints.pop();
    let (permanent, mut remaining): (Vec<CheckpointInfo>, Vec<CheckpointInfo>) =
        std::mem::take(checkpoints).into_iter().partition(is_permanent);

    let mut pages: Vec<EncodedPage> = Vec::new();
    let (full_pages, rest) = permanent.as_chunks::<CHECKPOINTS_PER_PAGE>();
    for chunk in full_pages {
        let previous_hash = pages.last().map(|page| page.hash.clone());
        let page = Page { previous_hash, checkpoints: chunk.to_vec() };
        let json = serde_json::json!(page).to_string();
        pages.push(EncodedPage { hash: hash_of(json.as_bytes()), json });
    }

    remaining.extend_from_slice(rest);
    remaining.extend(newest);
    remaining.sort_by_key(|checkpoint| checkpoint.step);
    *checkpoints = remaining;
    pages
}

/// Applies [`split_off`] to a run's checkpoints.
pub(super) fn split_off_run(run: &mut StoredRun) -> Vec<EncodedPage> {
    let spec = &run.spec;
    split_off(&mut run.checkpoints, |it| stored_run::keeps_step_permanently(spec, it.step))
}

/// Returns the store's folder of a run's pages.
pub(super) fn folder(run: &StoredRun) -> String {
    format!("{}/checkpoints", keys::run_folder(&run.name, &run.id))
}

/// Writes the pages that the store lacks.
pub(super) async fn write_missing(
    store: &Store,
    folder: &str,
    pages: &[EncodedPage],
) -> Result<(), StoreError> {
    // Pages are written in order, so a stored page implies all those before it.
    let mut stored_count = pages.len();
    while stored_count > 0 {
        match store.size(&page_key(folder, &pages[stored_count - 1].hash)).await {
            Ok(_) => break,
            Err(error) if error.is_not_found() => stored_count -= 1,
            Err(error) => return Err(error),
        }
    }

    for page in &pages[stored_count..] {
        store.put(&page_key(folder, &page.hash), page.json.clone().into()).await?;
    }
    Ok(())
}

/// Adds the checkpoints of all pages to `checkpoints`, newest page first. If a page is damaged,
/// fails after adding the newer ones.
pub(super) async fn read_into(
    store: &Store,
    folder: &str,
    last_hash: Option<String>,
    checkpoints: &mut Vec<CheckpointInfo>,
) -> Result<(), StoreError> {
    let mut next_hash = last_hash;
    while let Some(hash) = next_hash.take() {
        let page = read_page(store, folder, &hash).await?;
        checkpoints.extend(page.checkpoints);
        next_hash = page.previous_hash;
    }
    Ok(())
}

async fn read_page(store: &Store, folder: &str, hash: &str) -> Result<Page, StoreError> {
    let key = page_key(folder, hash);
    let json = with_retries(|| store.get_bounded(&key, MAX_PAGE_BYTES)).await?;
    if hash_of(&json) != hash {
        return Err(StoreError::corrupt(&key, "its content does not match its name".to_owned()));
    }
    serde_json::from_slice(&json).map_err(|error| {
        StoreError::corrupt(&key, format!("it is not a valid list of checkpoints: {error}"))
    })
}

fn page_key(folder: &str, hash: &str) -> String {
    format!("{folder}/{hash}.json")
}

fn hash_of(json: &[u8]) -> String {
    blake3::hash(json).to_hex().to_string()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use api::config::StoreSection;
    use api::{Generation, Step};

    use super::*;

    fn checkpoint(step: u64) -> CheckpointInfo {
        CheckpointInfo {
            step: Step(step),
            generation: Generation(1),
            manifest_key: format!("{step}/manifest.json"),
            manifest_digest: String::new(),
            bytes: 1,
            metrics: BTreeMap::new(),
        }
    }

    #[tokio::test]
    async fn a_description_stays_short_and_each_page_is_stored_once() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = Store::open(&StoreSection::default(), &uri).expect("opens");

        // The run keeps the even steps permanently, and its last three.
        let is_permanent = |it: &CheckpointInfo| it.step.0.is_multiple_of(2);
        for last_step in 1..=100 {
            let mut kept = Vec::from_iter((1..=last_step).map(checkpoint));
            kept.retain(|it| is_permanent(it) || it.step.0 + 3 > last_step);

            let mut listed = kept.clone();
            let pages = split_off(&mut listed, is_permanent);
            assert!(listed.len() <= CHECKPOINTS_PER_PAGE + 3);
            assert_eq!(listed.last(), kept.last());

            write_missing(&store, "pages", &pages).await.expect("written");
            let last_hash = pages.last().map(|page| page.hash.clone());
            read_into(&store, "pages", last_hash, &mut listed).await.expect("read");
            listed.sort_by_key(|it| it.step);
            assert_eq!(listed, kept);
        }
        assert_eq!(store.list("pages").await.expect("listed").len(), 3);
    }
}
