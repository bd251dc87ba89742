//! Checks whether a run's input data has changed before the run is resumed.

use api::WorkloadSpec;
use api::config::StoreSection;
use api::provenance::{DataDigest, DigestCoverage};
use api::tracking::Dataset;

use super::digest::digest_channel;
use crate::error::StoreError;

/// The result of comparing a run's data with its recorded digests, as messages for the user.
#[derive(Debug, Default)]
pub struct DataChanges {
    /// One message for each channel that has changed.
    pub changed: Vec<String>,
    /// One message for each channel that this host cannot read.
    pub unchecked: Vec<String>,
}

/// How a channel relates to its recorded digest.
enum Comparison {
    Same,
    Changed,
    /// The size is the same, and the digests cannot tell a copy from other content.
    Rewritten,
}

/// Describes each channel that has changed. `recorded_datasets` holds the digests that the run's workers
/// computed.
pub async fn find_data_changes(
    old_spec: &WorkloadSpec,
    recorded_datasets: &[Dataset],
    new_spec: &WorkloadSpec,
    store_config: &StoreSection,
) -> DataChanges {
    let mut old_channels = old_spec.channel_uris();
    let mut changes = Vec::new();
    let mut unchecked = Vec::new();
    for (name, uri) in new_spec.channel_uris() {
        let Some(old_uri) = old_channels.remove(&name) else {
            changes.push(format!("the data channel `{name}` is new"));
            continue;
        };
        let result = compare_channel(&name, &uri, recorded_datasets, new_spec, store_config).await;
        let comparison = result.unwrap_or_else(|error| {
            unchecked.push(format!(
                "cannot check whether the data of channel `{name}` have changed: {error}"
            ));
            None
        });
        match comparison {
            Some(Comparison::Changed) => {
                changes.push(format!("the data of channel `{name}` (`{uri}`) have changed"))
            }
            // A job's ranks check their data themselves, but nothing checks those of a command.
            Some(Comparison::Rewritten) if matches!(new_spec, WorkloadSpec::Command(_)) => {
                changes.push(format!(
                    "the files of channel `{name}` (`{uri}`) were copied or rewritten, and their content cannot be compared"
                ));
            }
            None if uri != old_uri => {
                changes.push(format!(
                    "the data of channel `{name}` were `{old_uri}`, and are `{uri}` now"
                ));
            }
            Some(Comparison::Same | Comparison::Rewritten) | None => {}
        }
    }

    changes.extend(old_channels.keys().map(|name| format!("the data channel `{name}` is missing")));
    DataChanges { changed: changes, unchecked }
}

/// Compares a channel with its recorded digest. Returns `None` if there is none.
async fn compare_channel(
    name: &str,
    uri: &str,
    recorded_datasets: &[Dataset],
    spec: &WorkloadSpec,
    store_config: &StoreSection,
) -> Result<Option<Comparison>, StoreError> {
    let Some(expected) = find_recorded(name, recorded_datasets, spec) else { return Ok(None) };

    let selection = match spec {
        WorkloadSpec::Job(job) => job.selections().remove(name),
        WorkloadSpec::Command(command) => command.selections.get(name).cloned(),
        WorkloadSpec::Replicas(_) => None,
    };
    let actual = digest_channel(uri.to_owned(), selection, store_config.clone()).await?;
    Ok(Some(compare_digests(expected, &actual)))
}

/// Returns the recorded digest with which a channel is compared.
fn find_recorded<'a>(
    name: &str,
    recorded_datasets: &'a [Dataset],
    spec: &WorkloadSpec,
) -> Option<&'a Dataset> {
    let mut matching_datasets = recorded_datasets.iter().filter(|dataset| {
        dataset.name == name && dataset.digest_coverage().is_some() && !dataset.digest.is_empty()
    });
    // For a job, compare with the first recorded digest, because its ranks accept only the data
    // that they first read. For a command, use the last digest, because it may have been resumed
    // with new data on purpose.
    if matches!(spec, WorkloadSpec::Job(_)) {
        matching_datasets.next()
    } else {
        matching_datasets.next_back()
    }
}

fn compare_digests(expected: &Dataset, actual: &DataDigest) -> Comparison {
    if expected.digest == actual.digest {
        return Comparison::Same;
    }

    let has_same_size = expected.profile_field("files") == actual.files
        && expected.profile_field("bytes") == actual.bytes;
    // A digest of modification times proves no change, because copying the files also changes those
    // times.
    let is_comparable = expected.digest_coverage() == Some(actual.coverage)
        && actual.coverage != DigestCoverage::Times;
    if is_comparable || !has_same_size { Comparison::Changed } else { Comparison::Rewritten }
}
