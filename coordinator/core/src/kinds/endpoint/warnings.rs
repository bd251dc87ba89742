//! Warns of the endpoint's models that failed their quality check.

use std::collections::BTreeSet;

use api::records::KIND_MODEL;

use super::record::EndpointStatus;
use crate::kinds::RecordOf;
use crate::kinds::model::{self, Model};
use crate::kinds::view::ReconcileView;

/// Returns one warning for each such model that the endpoint serves, or is about to serve.
pub(super) fn failed_check_warnings(
    status: &EndpointStatus,
    view: &ReconcileView<'_>,
) -> Vec<String> {
    // Reading through a clone keeps the endpoint from waiting for the archive of old records.
    let records = view.records().clone();
    let warning = |id: String| {
        let (_, version) = records.read::<RecordOf<Model>>(KIND_MODEL, &id).ok()??;
        model::to_flat_record(&version).fact.failed_check_warning(id)
    };

    let model_ids = BTreeSet::from_iter(status.all_variants().map(|it| it.spec.model.to_string()));
    model_ids.into_iter().filter_map(warning).collect()
}
