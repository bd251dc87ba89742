//! Finds complete checkpoints that no leader has recorded, because no coordinator was leading when they were
//! written.

use std::time::Duration;

use api::ids::Step;
use api::protocol::events::CheckpointInfo;
use api::{Generation, Name};
use checkpoint::find_complete;
use store::Store;
use tokio_util::sync::CancellationToken;

use crate::leader::attempts::{StoreRequestError, retry, with_timeout};

/// A listing that takes longer counts as failed.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the complete checkpoints that are newer than `after` and were written by `generation`
/// (one start of the job's ranks).
pub(crate) async fn find_unrecorded(
    store: &Store,
    job: &Name,
    generation: Generation,
    after: Option<Step>,
) -> Result<Vec<CheckpointInfo>, StoreRequestError> {
    let description = format!("list the checkpoints of `{job}`");
    let find = || with_timeout(LIST_TIMEOUT, find_complete(store, job, Some(generation)));
    let mut checkpoints = retry(&description, &CancellationToken::new(), find).await?;
    checkpoints.retain(|checkpoint| after.is_none_or(|after| checkpoint.step > after));
    checkpoints.sort_by_key(|checkpoint| checkpoint.step);
    Ok(checkpoints)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use api::Rank;
    use api::config::StoreSection;
    use api::job::Compression;
    use checkpoint::{CheckpointSaver, ManifestInfo, SaverOptions, TensorRef};

    use super::*;

    fn save_checkpoints(folder: &Path, job: &Name, generation: Generation, steps: &[u64]) {
        let options = SaverOptions {
            job: job.clone(),
            generation,
            rank: Rank(0),
            world_size: 1,
            compression: Compression::None,
            incremental: false,
        };
        let uri = format!("file://{}", folder.display());
        let store = Store::open(&StoreSection::default(), &uri).expect("opens");
        let mut saver = CheckpointSaver::with_store(store, options).expect("starts");

        for step in steps.iter().copied().map(Step) {
            let tensor = TensorRef { name: "model.w", shape: &[2], data: &[1.0, 2.0] };
            saver.stage(step, &[tensor]).expect("staged");
            let shard = saver.wait_shard(step).expect("uploaded");
            let info = ManifestInfo {
                fingerprint: "cpu/test".into(),
                data_digest: String::new(),
                spec_digest: String::new(),
                lanes: 8,
                metrics: Default::default(),
                samples: None,
            };
            saver.commit(step, vec![shard], info);
            saver.wait_committed(step).expect("committed");
        }
        saver.finish().expect("finishes");
    }

    #[tokio::test]
    async fn only_complete_newer_checkpoints_of_the_generation_are_found() {
        let folder = tempfile::tempdir().expect("a folder");
        let job: Name = "a".parse().expect("a name");
        let path = folder.path().to_owned();
        let job_to_save = job.clone();
        tokio::task::spawn_blocking(move || {
            save_checkpoints(&path, &job_to_save, Generation(1), &[10]);
            save_checkpoints(&path, &job_to_save, Generation(2), &[20, 30, 40]);
        })
        .await
        .expect("saved");

        // Remove the newest checkpoint's shard, which makes it incomplete.
        let newest_key = store::keys::checkpoint(&job, Step(40), Generation(2));
        for entry in std::fs::read_dir(folder.path().join(newest_key)).expect("a folder") {
            let path = entry.expect("an entry").path();
            if path.extension().is_some_and(|extension| extension == "safetensors") {
                std::fs::remove_file(path).expect("removed");
            }
        }

        let uri = format!("file://{}", folder.path().display());
        let store = Store::open(&StoreSection::default(), &uri).expect("opens");
        let result = find_unrecorded(&store, &job, Generation(2), Some(Step(20))).await;
        let steps: Vec<_> =
            result.expect("lists").iter().map(|checkpoint| checkpoint.step).collect();
        assert_eq!(steps, [Step(30)]);

        let result = find_unrecorded(&store, &job, Generation(2), None).await;
        let steps: Vec<_> =
            result.expect("lists").iter().map(|checkpoint| checkpoint.step).collect();
        assert_eq!(steps, [Step(20), Step(30)]);
    }
}
