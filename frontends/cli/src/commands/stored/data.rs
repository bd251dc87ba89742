//! Checks whether a run's input data has changed before the run is resumed.

use std::collections::BTreeMap;

use api::WorkloadSpec;
use api::config::StoreSection;
use api::provenance::{DataDigest, DigestCoverage};
use api::tracking::Dataset;

use crate::waiting::announce_if_slow;

/// How a channel relates to its recorded digest.
enum Comparison {
    Same,
    Changed,
    /// The size is the same, and the digests cannot tell a copy from other content.
    Rewritten,
}

/// Returns the URI of each data channel.
pub fn channel_uris(spec: &WorkloadSpec) -> BTreeMap<String, String> {
    match spec {
        WorkloadSpec::Job(job) => job.channel_uris(),
        WorkloadSpec::Command(command) => command.channels.clone(),
        WorkloadSpec::Replicas(_) => BTreeMap::new(),
    }
}

/// Describes each channel that has changed. `recorded_datasets` holds the digests that the run's workers
/// computed.
pub async fn describe_changes(
    old_spec: &WorkloadSpec,
    recorded_datasets: &[Dataset],
    new_spec: &WorkloadSpec,
    store_config: &StoreSection,
) -> Vec<String> {
    let mut old_channels = channel_uris(old_spec);
    let mut changes = Vec::new();
    for (name, uri) in channel_uris(new_spec) {
        let Some(old_uri) = old_channels.remove(&name) else {
            changes.push(format!("the data channel `{name}` is new"));
            continue;
        };
        match compare_channel(&name, &uri, recorded_datasets, new_spec, store_config).await {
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
    changes
}

/// Compares a channel with its recorded digest. Returns `None` if there is none, or if only the
/// workers can read the data.
async fn compare_channel(
    name: &str,
    uri: &str,
    recorded_datasets: &[Dataset],
    spec: &WorkloadSpec,
    store_config: &StoreSection,
) -> Option<Comparison> {
    let mut matching_datasets = recorded_datasets.iter().filter(|dataset| {
        dataset.name == name && dataset.digest_coverage().is_some() && !dataset.digest.is_empty()
    });
    // For a job, compare with the first recorded digest, because its ranks accept only the data
    // that they first read. For a command, use the last digest, because it may have been resumed
    // with new data on purpose.
    let expected = if matches!(spec, WorkloadSpec::Job(_)) {
        matching_datasets.next()
    } else {
        matching_datasets.next_back()
    }?;

    let selection = match spec {
        WorkloadSpec::Job(job) => job.selections().remove(name),
        WorkloadSpec::Command(command) => command.selections.get(name).cloned(),
        WorkloadSpec::Replicas(_) => None,
    };
    let digest = store::digest_channel(uri.to_owned(), selection, store_config.clone());
    let actual = match announce_if_slow(&format!("the digest of channel `{name}`"), digest).await {
        Ok(actual) => actual,
        Err(error) => {
            eprintln!(
                "warning: cannot check from here whether the data of channel `{name}` have changed: {error}"
            );
            return None;
        }
    };

    Some(compare_digests(expected, &actual))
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
