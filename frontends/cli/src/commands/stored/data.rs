//! Checks whether a run's input data has changed before the run is resumed.

use std::collections::BTreeMap;

use api::WorkloadSpec;
use api::config::StoreSection;
use api::provenance::{DataDigest, DigestCoverage};
use api::tracking::Dataset;

use crate::waiting::announce_if_slow;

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
        match has_same_content(&name, &uri, recorded_datasets, new_spec, store_config).await {
            Some(false) => {
                changes.push(format!("the data of channel `{name}` (`{uri}`) have changed"))
            }
            None if uri != old_uri => {
                changes.push(format!(
                    "the data of channel `{name}` were `{old_uri}`, and are `{uri}` now"
                ));
            }
            Some(true) | None => {}
        }
    }

    changes.extend(old_channels.keys().map(|name| format!("the data channel `{name}` is missing")));
    changes
}

/// Returns whether a channel still matches its recorded digest, or `None` if that is unknown, as
/// when only the workers can read the data.
async fn has_same_content(
    name: &str,
    uri: &str,
    recorded_datasets: &[Dataset],
    spec: &WorkloadSpec,
    store_config: &StoreSection,
) -> Option<bool> {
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

    digests_match(expected, &actual).or_else(|| {
        eprintln!("warning: the files of channel `{name}` have the same size as before, but were copied or rewritten since");
        Some(true)
    })
}

/// Returns whether the data is unchanged, or `None` if the digests cannot tell.
fn digests_match(expected: &Dataset, actual: &DataDigest) -> Option<bool> {
    if expected.digest == actual.digest {
        return Some(true);
    }

    let has_same_size = expected.profile_field("files") == actual.files
        && expected.profile_field("bytes") == actual.bytes;
    // A digest of modification times proves no change, because copying the files also changes those
    // times.
    let is_comparable = expected.digest_coverage() == Some(actual.coverage)
        && actual.coverage != DigestCoverage::Times;
    (is_comparable || !has_same_size).then_some(false)
}
