//! Compares a run's input data with its recorded digests, as this machine sees them.

use api::WorkloadSpec;
use api::config::StoreSection;
use api::tracking::Dataset;
use store::DataChanges;

use crate::output;
use crate::waiting::announce_if_slow;

/// Finds the channels that have changed, and warns about those that this machine cannot read.
pub async fn find_changes(
    old_spec: &WorkloadSpec,
    recorded_datasets: &[Dataset],
    new_spec: &WorkloadSpec,
    store_config: &StoreSection,
) -> DataChanges {
    let comparison = store::find_data_changes(old_spec, recorded_datasets, new_spec, store_config);
    let changes = announce_if_slow("the digests of the data", comparison).await;
    for problem in &changes.unchecked {
        eprintln!("warning: {}", output::sanitize(problem));
    }
    changes
}
