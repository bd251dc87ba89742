//! Refuses to deploy models that failed their quality check, and warns of those that were allowed.

use std::collections::BTreeSet;

use api::records::KIND_MODEL;

use super::record::{EndpointRecord, EndpointStatus};
use crate::decision::Rejection;
use crate::kinds::RecordOf;
use crate::kinds::model::{self, Model};
use crate::kinds::view::ReconcileView;

/// With the value `true`, this tag lets an endpoint serve models that failed their check. It is for
/// SageMaker's API, whose requests have no field for that.
pub const ALLOW_FAILED_CHECK_TAG: &str = "allow-failed-check";

/// Refuses a deployment that adds a model that failed its check, or cannot be served. A model that
/// the endpoint already has may stay.
pub(super) fn refuse_failed_models(
    record: &EndpointRecord,
    view: &ReconcileView<'_>,
) -> Result<(), Rejection> {
    if record.tags.get(ALLOW_FAILED_CHECK_TAG).is_some_and(|value| value == "true") {
        return Ok(());
    }

    let deployment = &record.spec.deployment;
    for variant in deployment.variants.iter().chain(&deployment.shadow) {
        if record.status.all_variants().any(|it| it.spec.model == variant.model) {
            continue;
        }
        let version = model::find(view.records(), &variant.model.to_string())?;
        let artifact = model::to_flat_record(&version).fact;
        if let Some(problem) = &artifact.serving_problem {
            return Err(Rejection::Invalid(format!(
                "model `{}` cannot be served: {problem}; correct that and run its program again, \
                 or add --allow-failed-check to deploy it as it is",
                version.id
            )));
        }
        if let Some(problem) = artifact.failed_check_warning(&version.id) {
            return Err(Rejection::Invalid(format!(
                "{problem}; deploy a version that passed, or add --allow-failed-check (in a \
                 pipeline step, `allow-failed-check = true`; in SageMaker's API, the endpoint's \
                 tag `{ALLOW_FAILED_CHECK_TAG}` with the value `true`)"
            )));
        }
    }
    Ok(())
}

/// Returns one warning for each failed model that the endpoint serves, or is about to serve.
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
