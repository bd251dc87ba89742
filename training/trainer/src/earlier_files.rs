//! Resumes a job that an earlier release started, whose rules may have chosen other files.

use algorithms::TrainingTask;
use api::fingerprint::names_image_decoders;
use api::protocol::events::CheckpointInfo;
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
    // A text job's hyperparameters say which files it reads. A checkpoint that cannot be opened is
    // reported when it is restored.
    let manifest =
        checkpoint.filter(|_| opener.spec.algorithm != "transformer").and_then(|checkpoint| {
            let reader = CheckpointReader::with_store(store.clone(), checkpoint).ok()?;
            Some(reader.manifest().clone())
        });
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

fn data_digest(task: &TrainingTask) -> String {
    match task {
        TrainingTask::Network(problem) => problem.train.digest().to_owned(),
        TrainingTask::Learner(learner) => learner.digest(),
    }
}
