//! Marks the models that a run has trained and then refused.
//!
//! A run refuses a model when a condition that depends on the model's training step leads to a
//! `fail` step. The engine notes this in the run's status, and the same transaction marks the model.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::json::convert;
use api::records::{KIND_ENDPOINT, KIND_MODEL};
use serde_json::Value;

use super::engine::{PipelineEngine, RawStep};
use super::step::truncate_reason;
use crate::decision::Millis;
use crate::draft::DecisionBuilder;
use crate::kinds::RecordOf;
use crate::kinds::model::{self, Model, shared};
use crate::records::Records;
use crate::transaction::RecordKey;

impl PipelineEngine<'_> {
    /// Notes the models that `fail_step` refuses with this message.
    pub(super) fn note_refused_models(&mut self, fail_step: &RawStep, message: &str) {
        let Some(branch) = &fail_step.branch else { return };
        let condition = std::slice::from_ref(&branch.step);
        let reason = truncate_reason(&format!("run `{}` refused it: {message}", self.id));

        for name in self.snapshot.definition.transitive_dependencies(condition) {
            let Some(step) = self.status.steps.get(name) else { continue };
            // Steps that register or deploy may name a model that was trained elsewhere.
            let has_trained = step
                .record
                .as_ref()
                .is_some_and(|record| ![KIND_MODEL, KIND_ENDPOINT].contains(&record.kind.as_str()));

            if let Some(model_id) = step.properties["model"].as_str().filter(|_| has_trained) {
                self.status.refused_models.insert(model_id.to_owned(), reason.clone());
            }
        }
    }
}

/// Marks the newly refused models, and the versions that were registered from them.
pub(super) fn mark_refused_models(
    draft: &mut DecisionBuilder,
    records: &Records,
    _run: &Name,
    [before, after]: [&Value; 2],
    _now: Millis,
) {
    if before["refused_models"] == after["refused_models"] {
        return;
    }

    // Reading through a clone keeps the run from waiting for the archive of old records.
    let records = records.clone();
    let load_model = |id: &str| Some(records.read::<RecordOf<Model>>(KIND_MODEL, id).ok()??.1);
    let refused: BTreeMap<String, String> = convert(&after["refused_models"]).unwrap_or_default();

    for (model_id, reason) in refused {
        let Some(original) = load_model(&model_id) else { continue };
        let folder = model::to_flat_record(&original).fact.key;
        let version_ids =
            BTreeSet::from_iter(shared::versions(&records, &folder).into_iter().chain([model_id]));

        for mut version in version_ids.iter().filter_map(|id| load_model(id)) {
            let Some(files) = &mut version.spec.files else { continue };
            // The training program's own reason is more specific.
            if files.artifact.key == folder && files.artifact.failed_check.is_none() {
                files.artifact.failed_check = Some(reason.clone());
                draft.put(RecordKey::new(KIND_MODEL, &version.id), &version);
            }
        }
    }
}
