//! Audits that every recorded result really happened.

use api::records::{Phase, Workload};
use api::spec::WorkloadSpec;
use coordinator_core::RecordKey;
use serde_json::Value;

use super::exactly_once::{describe_model_registration, is_success};
use super::{Audit, AuditedCommit, MirroredRecord};

impl Audit {
    pub(super) fn check_results(&self, commit: &AuditedCommit<'_>) {
        for (before, after) in commit.updated_records() {
            if let Some((old, new)) = before.workload.as_ref().zip(after.workload.as_ref()) {
                self.check_workload(old, new, after.resume_count);
            }
            match after.key.kind.as_str() {
                "tuning" => self.check_tuning(before, after),
                "pipeline-run" => self.check_pipeline_run(before, after),
                "transform" | "optimization" | "labeling" if after.phase != before.phase => {
                    let removed = commit.removed_records().filter(|it| it.is_child_of(&after.key));
                    let mut commands = self.mirror.children(&after.key).chain(removed);
                    let is_justified = after.phase != Phase::Succeeded
                        || after.record.status["is_registered"] == true
                        || commands.any(|it| it.phase == Phase::Succeeded);
                    assert!(is_justified, "succeeded without its command: `{}`", after.key);
                }
                _ => {}
            }
        }
    }

    fn check_workload(
        &self,
        before: &Workload<WorkloadSpec>,
        after: &Workload<WorkloadSpec>,
        resumes: u32,
    ) {
        let id = &after.id;
        let old = &before.status;
        let new = &after.status;
        let is_published = new.publish_outcome.as_ref().is_some_and(|it| it.error.is_none());
        assert!(
            !is_published || self.ground_truth.published_workloads.contains(id.as_str()),
            "unpublished: `{id}`"
        );

        if new.phase != Phase::Succeeded || old.phase == Phase::Succeeded {
            return;
        }

        // `argv[0]` selects the simulated program: `ranks` trains like a job, and `train` is a
        // plain process that writes a model.
        let (did_work, has_model) = match &after.spec {
            WorkloadSpec::Command(spec) if spec.argv[0] != "ranks" => {
                let mut tasks = old.gang.iter().map(|placement| placement.task(id, old.generation));
                (
                    tasks.all(|task| self.ground_truth.finished_tasks.contains_key(&task)),
                    spec.argv[0] == "train",
                )
            }
            spec => (
                self.ground_truth.trained_workloads.contains(id),
                matches!(spec, WorkloadSpec::Job(_)),
            ),
        };
        assert!(did_work, "succeeded without its work: `{id}`");
        let is_registered =
            self.completed_actions.contains(&describe_model_registration(id.as_str(), resumes));
        assert!(!has_model || is_registered, "succeeded without its model: `{id}`");
    }

    /// In the simulation, a trial's loss equals its hyperparameter `x`, and the best trial has the
    /// lowest loss.
    fn check_tuning(&self, before: &MirroredRecord, after: &MirroredRecord) {
        let key = &after.key;
        let status = &after.record.status;
        let trials_in = |search: &MirroredRecord| {
            search.record.status["trials"].as_array().cloned().unwrap_or_default()
        };
        let previous_trials = trials_in(before);
        let trials = trials_in(after);
        let has_just_ended =
            |trial: &&Value| !trial["ended_ms"].is_null() && !previous_trials.contains(trial);
        for trial in trials.iter().filter(has_just_ended) {
            let had_already_ended =
                |old: &Value| old["number"] == trial["number"] && !old["ended_ms"].is_null();
            assert!(
                !previous_trials.iter().any(had_already_ended),
                "a result changes: `{key}`, {trial}"
            );
            let x = trial["parameters"]["x"].as_str().and_then(|text| text.parse().ok());
            let loss = trial["objective"].as_f64();
            assert!(loss.is_none() || loss == x, "another loss: `{key}`, {trial}");
            let phases_match = self
                .referenced_record(&trial["run"])
                .is_none_or(|run| trial["phase"] == run.phase.to_string());
            assert!(phases_match, "not the end of its run: `{key}`, {trial}");
        }

        // Check the best trial when the search succeeds, unless some trials have moved to separate
        // page records.
        if after.phase != Phase::Succeeded
            || before.phase == Phase::Succeeded
            || status["pages"] != 0
        {
            return;
        }

        let full_trials =
            trials.iter().filter(|it| it["phase"] != "failed" && it["is_cut_short"] != true);
        let lowest_loss = full_trials.filter_map(|it| it["objective"].as_f64()).reduce(f64::min);
        let is_best = lowest_loss.is_none() || status["best"]["objective"].as_f64() == lowest_loss;
        assert!(is_best, "not the best trial: `{key}` {status}");
        let is_complete = status["end"] != "trials" || after.record.spec["trials"] == trials.len();
        assert!(is_complete, "trials are missing: `{key}` {status}");
    }

    /// Asserts that a step succeeds only if the record that it started has succeeded, and that its
    /// result never changes. A run may succeed only if every step succeeded or was skipped.
    fn check_pipeline_run(&self, before: &MirroredRecord, after: &MirroredRecord) {
        let key = &after.key;
        let status = &after.record.status;
        let steps = status["steps"].as_object().expect("steps");
        for (name, step) in steps {
            let previous_step = &before.record.status["steps"][name];
            assert!(
                !is_success(previous_step) || previous_step == step,
                "a result changes: `{key}`, {name}"
            );
            if step["state"] == "succeeded" && !is_success(previous_step) {
                let record =
                    self.referenced_record(&step["record"]).filter(|it| it.is_child_of(key));
                let is_justified = record.is_none_or(|it| it.phase == Phase::Succeeded);
                assert!(is_justified, "succeeded without its record: `{key}`, {name}");
            }
        }

        if after.phase == Phase::Succeeded && before.phase != Phase::Succeeded {
            let pipeline_copy =
                self.mirror.get(&RecordKey::new("pipeline-copy", &key.id)).expect("a copy");
            let defined_steps =
                pipeline_copy.record.spec["definition"]["steps"].as_array().expect("steps").iter();
            let defined_steps = defined_steps.filter_map(|step| step["name"].as_str());
            let mut all_steps =
                defined_steps.map(|name| &status["steps"][name]).chain(steps.values());
            let is_complete = all_steps.all(|step| is_success(step) || step["state"] == "skipped");
            assert!(is_complete, "succeeded without a step: `{key}` {status}");
        }
    }

    /// Returns the record that a status refers to, unless a user has resumed it.
    fn referenced_record(&self, reference: &Value) -> Option<&MirroredRecord> {
        let key = RecordKey::new(reference["kind"].as_str()?, reference["id"].as_str()?);
        self.mirror.get(&key).filter(|it| it.resume_count == 0)
    }
}
