//! Audits that every recorded result really happened.

use api::records::{Phase, Workload};
use api::spec::Spec;
use coordinator_core::RecordKey;
use serde_json::Value;

use super::once::{is_success, model_of};
use super::{Audit, Commit, Known};

impl Audit {
    pub(super) fn check_results(&self, commit: &Commit<'_>) {
        for (before, after) in commit.changed() {
            if let Some((old, new)) = before.workload.as_ref().zip(after.workload.as_ref()) {
                self.check_workload(old, new, after.resumes);
            }
            match after.key.kind.as_str() {
                "tuning" => self.check_tuning(before, after),
                "pipeline-run" => self.check_run(before, after),
                "transform" | "optimization" | "labeling" if after.phase != before.phase => {
                    let removed = commit.removed().filter(|it| it.is_child_of(&after.key));
                    let mut commands = self.book.children(&after.key).chain(removed);
                    let is_true = after.phase != Phase::Succeeded
                        || after.record.status["is_registered"] == true
                        || commands.any(|it| it.phase == Phase::Succeeded);
                    assert!(is_true, "succeeded without its command: `{}`", after.key);
                }
                _ => {}
            }
        }
    }

    fn check_workload(&self, before: &Workload<Spec>, after: &Workload<Spec>, resumes: u32) {
        let (id, old, new) = (&after.id, &before.status, &after.status);
        let is_published = new.published.as_ref().is_some_and(|it| it.error.is_none());
        assert!(!is_published || self.facts.published.contains(id.as_str()), "unpublished: `{id}`");

        if new.phase != Phase::Succeeded || old.phase == Phase::Succeeded {
            return;
        }

        let (has_worked, has_model) = match &after.spec {
            Spec::Command(spec) if spec.argv[0] != "ranks" => {
                let mut tasks = old.gang.iter().map(|place| place.task(id, old.generation));
                (tasks.all(|task| self.facts.finished.contains_key(&task)), spec.argv[0] == "train")
            }
            spec => (self.facts.trained.contains(id), matches!(spec, Spec::Job(_))),
        };
        assert!(has_worked, "succeeded without its work: `{id}`");
        let is_registered = self.done.contains(&model_of(id.as_str(), resumes));
        assert!(!has_model || is_registered, "succeeded without its model: `{id}`");
    }

    /// In the simulation, a trial's loss equals its hyperparameter `x`, and the best trial has the
    /// lowest loss.
    fn check_tuning(&self, before: &Known, after: &Known) {
        let (key, status) = (&after.key, &after.record.status);
        let trials_in =
            |search: &Known| search.record.status["trials"].as_array().cloned().unwrap_or_default();
        let previous_trials = trials_in(before);
        let trials = trials_in(after);
        let has_just_ended =
            |trial: &&Value| !trial["ended_ms"].is_null() && !previous_trials.contains(trial);
        for trial in trials.iter().filter(has_just_ended) {
            let was_ended =
                |old: &Value| old["number"] == trial["number"] && !old["ended_ms"].is_null();
            assert!(!previous_trials.iter().any(was_ended), "a result changes: `{key}`, {trial}");
            let x = trial["parameters"]["x"].as_str().and_then(|text| text.parse().ok());
            let loss = trial["objective"].as_f64();
            assert!(loss.is_none() || loss == x, "another loss: `{key}`, {trial}");
            let is_same =
                self.child(&trial["run"]).is_none_or(|run| trial["phase"] == run.phase.to_string());
            assert!(is_same, "not the end of its run: `{key}`, {trial}");
        }

        if after.phase != Phase::Succeeded
            || before.phase == Phase::Succeeded
            || status["pages"] != 0
        {
            return;
        }

        let whole =
            trials.iter().filter(|it| it["phase"] != "failed" && it["is_cut_short"] != true);
        let least = whole.filter_map(|it| it["objective"].as_f64()).reduce(f64::min);
        let is_best = least.is_none() || status["best"]["objective"].as_f64() == least;
        assert!(is_best, "not the best trial: `{key}` {status}");
        let is_complete = status["end"] != "trials" || after.record.spec["trials"] == trials.len();
        assert!(is_complete, "trials are missing: `{key}` {status}");
    }

    /// Asserts that a step succeeds only if its record did, that its result never changes, and that
    /// a run succeeds only with all its steps.
    fn check_run(&self, before: &Known, after: &Known) {
        let (key, status) = (&after.key, &after.record.status);
        let steps = status["steps"].as_object().expect("steps");
        for (name, step) in steps {
            let former = &before.record.status["steps"][name];
            assert!(!is_success(former) || former == step, "a result changes: `{key}`, {name}");
            if step["state"] == "succeeded" && !is_success(former) {
                let record = self.child(&step["record"]).filter(|it| it.is_child_of(key));
                let is_true = record.is_none_or(|it| it.phase == Phase::Succeeded);
                assert!(is_true, "succeeded without its record: `{key}`, {name}");
            }
        }

        if after.phase == Phase::Succeeded && before.phase != Phase::Succeeded {
            let copy = self.book.get(&RecordKey::new("pipeline-copy", &key.id)).expect("a copy");
            let defined = copy.record.spec["definition"]["steps"].as_array().expect("steps").iter();
            let defined = defined.filter_map(|step| step["name"].as_str());
            let mut all = defined.map(|name| &status["steps"][name]).chain(steps.values());
            let is_whole = all.all(|step| is_success(step) || step["state"] == "skipped");
            assert!(is_whole, "succeeded without a step: `{key}` {status}");
        }
    }

    /// Returns the record that a status refers to, unless a user has resumed it.
    fn child(&self, reference: &Value) -> Option<&Known> {
        let key = RecordKey::new(reference["kind"].as_str()?, reference["id"].as_str()?);
        self.book.get(&key).filter(|it| it.resumes == 0)
    }
}
