//! Compares a run's input data with its recorded digests, as this machine sees them.

use api::WorkloadSpec;
use api::config::StoreSection;
use api::tracking::Dataset;

use crate::output;
use crate::waiting::announce_if_slow;

/// Describes each channel that has changed, and warns about those that only the workers can read.
pub async fn describe_changes(
    old_spec: &WorkloadSpec,
    recorded_datasets: &[Dataset],
    new_spec: &WorkloadSpec,
    store_config: &StoreSection,
) -> Vec<String> {
    let comparison = store::find_data_changes(old_spec, recorded_datasets, new_spec, store_config);
    let changes = announce_if_slow("the digests of the data", comparison).await;
    for problem in &changes.unchecked {
        eprintln!("warning: {}", output::sanitize(problem));
    }
    changes.changed
}
