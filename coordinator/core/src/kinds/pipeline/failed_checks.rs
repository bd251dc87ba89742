//! Marks the models that a run has trained and then refused.
//!
//! A run refuses a model when a condition that depends on the model's training step leads to a
//! `fail` step. The engine notes this in the run's status, and the same transaction marks the model.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::json::convert;
use api::records::{KIND_ENDPOINT, KIND_MODEL};
use api::spec::model::CHECKED_GAIN_METRIC;
use serde_json::Value;

use super::engine::{PipelineEngine, RawStep};
use super::record::StepStatus;
use super::step::truncate_reason;
use crate::decision::Millis;
use crate::draft::DecisionBuilder;
use crate::kinds::RecordOf;
use crate::kinds::model::{self, Approval, Model, shared};
use crate::records::Records;
use crate::transaction::RecordKey;

impl PipelineEngine<'_> {
    /// Notes the models that `fail_step` refuses with this message.
    pub(super) fn note_refused_models(&mut self, fail_step: &RawStep, message: &str) {
        let Some(branch) = &fail_step.branch else { return };
        let definition = &self.snapshot.definition;
        let dependencies = definition.transitive_dependencies(std::slice::from_ref(&branch.step));

        let mut trained_models = BTreeMap::from_iter(dependencies.into_iter().filter_map(|name| {
            Some((name, trained_model(self.status.steps.get(name)?)?.to_owned()))
        }));
        // Of several models, only those that the condition itself reads are known to have failed.
        if trained_models.len() > 1 {
            let condition = definition.steps.iter().find(|step| step.name == branch.step);
            trained_models.retain(|name, _| {
                condition.is_some_and(|step| step.after.iter().any(|it| it == name))
            });
        }

        let reason = truncate_reason(&format!("run `{}` refused it: {message}", self.id));
        for model_id in trained_models.into_values() {
            self.status.refused_models.insert(model_id, reason.clone());
        }
    }
}

fn trained_model(step: &StepStatus) -> Option<&str> {
    // Steps that register or deploy may name a model that was trained elsewhere.
    let kind = step.record.as_ref()?.kind.as_str();
    step.properties["model"].as_str().filter(|_| ![KIND_MODEL, KIND_ENDPOINT].contains(&kind))
}

/// Returns whether a step's properties come from the AutoML of a release that had no significance
/// check. Pipelines that are generated now read that check's metric.
pub(super) fn lacks_checked_gain(properties: &Value) -> bool {
    properties["metrics"].as_object().is_some_and(|metrics| {
        metrics.keys().any(|name| name.starts_with("gain:"))
            && metrics.contains_key("gain")
            && !metrics.contains_key(CHECKED_GAIN_METRIC)
    })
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
        let versions = Vec::from_iter(version_ids.iter().filter_map(|id| load_model(id)));

        // A stricter run may take a model from the cache that was accepted before.
        let was_accepted = |version: &RecordOf<Model>| {
            model::approval(version) == Approval::Approved
                || !version.status.serving_periods.is_empty()
        };
        if versions.iter().any(was_accepted) {
            continue;
        }

        for mut version in versions {
            let Some(files) = &mut version.spec.files else { continue };
            // The training program's own reason is more specific.
            if files.artifact.key == folder && files.artifact.failed_check.is_none() {
                files.artifact.failed_check = Some(reason.clone());
                draft.put(RecordKey::new(KIND_MODEL, &version.id), &version);
            }
        }
    }
}
