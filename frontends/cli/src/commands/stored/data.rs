//! Checks whether a run's input data has changed before the run is resumed.

use std::collections::BTreeMap;

use api::Spec;
use api::config::StoreSection;
use api::provenance::{DataDigest, DigestOf};
use api::tracking::Dataset;

use crate::waiting::announce;

/// Returns the URI of each data channel.
pub fn channels(spec: &Spec) -> BTreeMap<String, String> {
    match spec {
        Spec::Job(job) => job.channel_uris(),
        Spec::Command(command) => command.channels.clone(),
        Spec::Replicas(_) => BTreeMap::new(),
    }
}

/// Describes each channel that has changed. `recorded` holds the digests that the run's workers
/// computed.
pub async fn changes(
    before: &Spec,
    recorded: &[Dataset],
    now: &Spec,
    section: &StoreSection,
) -> Vec<String> {
    let mut old_channels = channels(before);
    let mut changes = Vec::new();
    for (name, uri) in channels(now) {
        let Some(old_uri) = old_channels.remove(&name) else {
            changes.push(format!("the data channel `{name}` is new"));
            continue;
        };
        match has_same_content(&name, &uri, recorded, now, section).await {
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
    recorded: &[Dataset],
    spec: &Spec,
    section: &StoreSection,
) -> Option<bool> {
    let mut known = recorded.iter().filter(|dataset| {
        dataset.name == name && dataset.digest_of().is_some() && !dataset.digest.is_empty()
    });
    // A job's ranks accept only the data that they first read. A command may have been resumed with
    // new data on purpose.
    let expected = if matches!(spec, Spec::Job(_)) { known.next() } else { known.next_back() }?;

    let selection = match spec {
        Spec::Job(job) => job.selections().remove(name),
        Spec::Command(command) => command.selections.get(name).cloned(),
        Spec::Replicas(_) => None,
    };
    let digest = store::digest_channel(uri.to_owned(), selection, section.clone());
    let found = match announce(&format!("the digest of channel `{name}`"), digest).await {
        Ok(found) => found,
        Err(error) => {
            eprintln!(
                "warning: cannot check from here whether the data of channel `{name}` have changed: {error}"
            );
            return None;
        }
    };

    compare(expected, &found).or_else(|| {
        eprintln!("warning: the files of channel `{name}` have their former size, but were copied or rewritten since");
        Some(true)
    })
}

fn compare(expected: &Dataset, found: &DataDigest) -> Option<bool> {
    if expected.digest == found.digest {
        return Some(true);
    }

    let has_same_size =
        expected.figure("files") == found.files && expected.figure("bytes") == found.bytes;
    // A copy on a new host has different modification times.
    let is_comparable = expected.digest_of() == Some(found.of) && found.of != DigestOf::Times;
    (is_comparable || !has_same_size).then_some(false)
}
