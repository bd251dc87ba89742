//! Copies the warnings of a step's record to the run, which is all that most users look at.

use serde_json::Value;

use super::super::engine::PipelineEngine;
use super::super::record::StepStatus;
use super::truncate_reason;
use crate::text::format_count;
use crate::transaction::RecordKey;

/// Limits the warnings of all steps together, because a run may have thousands of steps.
const MAX_RUN_WARNING_BYTES: usize = 64 << 10;

impl PipelineEngine<'_> {
    /// Stores the warnings of the record that a step has created.
    pub(super) fn copy_warnings(&mut self, step_name: &str, key: &RecordKey) {
        let record: Value = self.view.get(&key.kind, &key.id).unwrap_or_default();
        self.set_warnings(step_name, warnings_in_status(&record["status"]));
    }

    /// Stores a step's warnings, or only their number if the run has too many.
    pub(in crate::kinds::pipeline) fn set_warnings(
        &mut self,
        step_name: &str,
        warnings: Vec<String>,
    ) {
        self.step_status_mut(step_name).warnings.clear();
        if warnings.is_empty() {
            return;
        }

        let stored = self.status.steps.values().flat_map(|step: &StepStatus| &step.warnings);
        let total_bytes: usize = stored.chain(&warnings).map(String::len).sum();
        self.step_status_mut(step_name).warnings = match total_bytes {
            ..=MAX_RUN_WARNING_BYTES => warnings,
            _ => vec![format!("{}: see its log", format_count(warnings.len(), "warning"))],
        };
    }
}

/// Collects the warnings from the status of a record of any kind.
fn warnings_in_status(status: &Value) -> Vec<String> {
    fn items(list: &Value) -> &[Value] {
        list.as_array().map(Vec::as_slice).unwrap_or_default()
    }

    let data_warnings =
        items(&status["data"]).iter().flat_map(|channel| items(&channel["warnings"]));
    let all_warnings = data_warnings.chain(items(&status["warnings"])).chain([&status["warning"]]);
    all_warnings.filter_map(Value::as_str).map(truncate_reason).collect()
}
