//! Resumes a job that an earlier release started, whose rules may have chosen other files.

use std::collections::BTreeMap;

use algorithms::TrainingTask;
use api::fingerprint::names_image_decoders;
use api::job::BASE_CHANNEL;
use api::protocol::events::CheckpointInfo;
use api::protocol::session::TrainAssignment;
use checkpoint::{CheckpointReader, Manifest};
use data::LocalChannels;
use store::Store;

use crate::channels::ChannelOpener;
use crate::error::TrainError;

/// Reads the data and builds the model. If the data are not those of `checkpoint`, tries the files
/// that earlier releases chose.
pub(crate) fn open_matching_task(
    opener: &ChannelOpener<'_>,
    channels: LocalChannels,
    store: &Store,
    checkpoint: Option<&CheckpointInfo>,
) -> Result<TrainingTask, TrainError> {
    // A text job's hyperparameters say which files it reads.
    let checkpoint = checkpoint.filter(|_| opener.spec.algorithm != "transformer");
    let manifest = checkpoint.and_then(|checkpoint| read_manifest(store, checkpoint));
    let Some(manifest) = manifest else { return opener.open_task(channels) };

    for uses_earlier_rules in [false, true] {
        match opener.open_task(LocalChannels { uses_earlier_rules, ..channels.clone() }) {
            Ok(task) if data_digest(&task) == manifest.data_digest => return Ok(task),
            // The digest cannot decide, but all releases with other decoders used the earlier rules.
            Ok(task) if uses_earlier_rules && was_decoded_differently(&task, &manifest) => {
                return Ok(task);
            }
            Err(error) if error.is_retryable() => return Err(error),
            _ => {}
        }
    }
    // The data have changed. Read them once more, so that the usual error is reported.
    opener.open_task(channels)
}

/// Returns whether the checkpoint's data digest covers pixels from other image decoders, so that the
/// same files have another digest now.
pub(crate) fn was_decoded_differently(task: &TrainingTask, manifest: &Manifest) -> bool {
    !names_image_decoders(&manifest.fingerprint)
        && task.network().is_some_and(|problem| problem.train.digest_depends_on_decoders())
}

/// Returns whether the job may restore a checkpoint that [`was_decoded_differently`]: its training
/// files are those that it began with, or the user has said so.
pub(crate) fn accepts_other_pixels(
    opener: &ChannelOpener<'_>,
    task: &TrainingTask,
    store: &Store,
    assignment: &TrainAssignment,
) -> Result<bool, TrainError> {
    if assignment.allow_unverified_data {
        return Ok(true);
    }

    let uses_decoders = task.network().is_some_and(|it| it.train.digest_depends_on_decoders());
    let checkpoint = assignment.restore.as_ref().filter(|_| uses_decoders);
    match checkpoint.and_then(|checkpoint| read_manifest(store, checkpoint)) {
        Some(manifest) if was_decoded_differently(task, &manifest) => {
            has_first_files(opener, &manifest.fingerprint, &assignment.first_file_digests)
        }
        _ => Ok(false),
    }
}

/// Returns whether every training channel has the digest that was recorded when the job began.
/// `fingerprint` is the checkpoint's.
fn has_first_files(
    opener: &ChannelOpener<'_>,
    fingerprint: &str,
    first_digests: &BTreeMap<String, String>,
) -> Result<bool, TrainError> {
    // The releases without an arithmetic version recorded no digests, so the first ones of their
    // jobs are from a resume.
    if !fingerprint.contains(" arithmetic=") {
        return Ok(false);
    }

    let is_trained_on = |name: &str| name != BASE_CHANNEL && !name.starts_with("validation");
    for name in opener.spec.channels.keys().filter(|name| is_trained_on(name)) {
        let Some(digest) = first_digests.get(name) else { return Ok(false) };
        if !opener.has_file_digest(name, digest)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns `None` if the checkpoint cannot be opened. That is reported when it is restored.
fn read_manifest(store: &Store, checkpoint: &CheckpointInfo) -> Option<Manifest> {
    let reader = CheckpointReader::with_store(store.clone(), checkpoint).ok()?;
    Some(reader.manifest().clone())
}

fn data_digest(task: &TrainingTask) -> String {
    match task {
        TrainingTask::Network(problem) => problem.train.digest().to_owned(),
        TrainingTask::Learner(learner) => learner.digest(),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use api::JobSpec;
    use api::config::StoreSection;
    use store::ChannelRequest;

    use super::*;

    #[test]
    fn only_a_recorded_digest_shows_that_the_files_are_unchanged() {
        let folder = tempfile::tempdir().expect("a folder");
        let image = folder.path().join("a.jpg");
        fs::write(&image, "first").expect("writes");
        let uri = &format!("file://{}", folder.path().display());
        let text = format!(
            "name = 'a'\nalgorithm = 'image-classification'\nstop.max_steps = 1\n\
             channels.train = {{ uri = '{uri}' }}\nchannels.validation = {{ uri = '{uri}' }}\n"
        );
        let spec = JobSpec::parse(&text, "job.toml", folder.path(), &[]).expect("a job");
        let store = &StoreSection::default();
        let opener = ChannelOpener::without_cluster(&spec, store);

        let request =
            ChannelRequest { name: "train", uri, selection: None, store, on_progress: &|| () };
        let digest = request.digest().expect("a digest").digest;
        let recorded = BTreeMap::from([("train".to_owned(), digest)]);
        let is_unchanged = |fingerprint: &str, digests: &BTreeMap<String, String>| {
            has_first_files(&opener, fingerprint, digests).expect("compared")
        };

        let fingerprint = "cpu x86_64 avx2+fma arithmetic=1 cohort=0.1.0";
        assert!(is_unchanged(fingerprint, &recorded));
        assert!(!is_unchanged(fingerprint, &BTreeMap::new()));
        assert!(!is_unchanged("cpu x86_64 avx2+fma cohort=0.1.0", &recorded));

        fs::write(&image, "other").expect("writes");
        assert!(!is_unchanged(fingerprint, &recorded));
    }
}
