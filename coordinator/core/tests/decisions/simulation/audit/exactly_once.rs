//! Audits that trials, pipeline steps, scheduled runs, events and model versions each happen
//! exactly once.

use api::ids::ModelId;
use api::records::DesiredState;
use api::spec::WorkloadSpec;
use coordinator_core::kinds::starter::STARTABLE_KINDS;
use coordinator_core::{Millis, RecordKey};
use serde_json::Value;

use super::{Audit, AuditedCommit, MirroredRecord, object_uri};

/// The filter of the triggers whose events are counted.
const SUCCESS_FILTER: &str = "state = succeeded";

fn u64_or_zero(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

pub(super) fn is_success(step: &Value) -> bool {
    ["succeeded", "cached", "reused"].iter().any(|state| step["state"] == *state)
}

impl Audit {
    pub(super) fn check_exactly_once(&mut self, commit: &AuditedCommit<'_>) {
        for new_record in commit.created_records() {
            let mut actions = Vec::from_iter(self.describe_child_action(commit, new_record));
            if new_record.workload.is_some() {
                actions.push(format!("the id {}", new_record.key.id));
            } else if new_record.key.kind == "model" {
                actions.extend(self.describe_model_actions(commit, new_record));
            }
            for action in actions {
                assert!(
                    self.completed_actions.insert(action.clone()),
                    "done twice: `{}` is {action}",
                    new_record.key
                );
            }
        }

        for (before, after) in commit.updated_records() {
            match after.key.kind.as_str() {
                "schedule" => self.check_schedule(commit, before, after),
                "trigger" => self.check_trigger(commit, before, after),
                _ => {}
            }
        }

        self.check_events(commit);
    }

    /// Describes what the parent created the new record for, such as "trial 3". A second child with
    /// the same description means that the action happened twice.
    fn describe_child_action(
        &self,
        commit: &AuditedCommit<'_>,
        new_record: &MirroredRecord,
    ) -> Option<String> {
        let parent = self.mirror.parent(new_record)?;
        let spec = &parent.record.spec;
        let key = &new_record.key;
        let is_run = |it: &&MirroredRecord| STARTABLE_KINDS.contains(&it.key.kind.as_str());
        let runs = || self.mirror.children(&parent.key).filter(is_run);
        let check_parallel = |limit: Option<u64>| {
            let running = runs().filter(|it| !it.has_ended && it.resume_count == 0).count() as u64;
            assert!(running <= limit.unwrap_or(u64::MAX), "too many at once: `{key}`");
        };
        let parallel_limit_for_overlap = |overlap: &Value| (*overlap != "allow").then_some(1);

        let action = match (parent.key.kind.as_str(), key.kind.as_str()) {
            ("endpoint", _) | (_, "event" | "alarm" | "trigger") => return None,
            ("tuning", "job" | "command") => {
                check_parallel(spec["parallel"].as_u64());
                assert!(runs().count() as u64 <= u64_or_zero(&spec["trials"]), "too many: `{key}`");
                format!("trial {}", new_record.tag("trial"))
            }
            ("pipeline-run", kind) if kind != "pipeline-copy" => {
                check_parallel(spec["parallel"].as_u64());
                self.describe_step_attempt(commit, parent, new_record)
            }
            ("schedule", _) => {
                check_parallel(parallel_limit_for_overlap(&spec["overlap"]));
                format!("the run for {}", new_record.tag("scheduled-for"))
            }
            ("trigger", _) => {
                check_parallel(parallel_limit_for_overlap(&spec["target"]["start"]["overlap"]));
                let event = commit.removed_records().find(|it| it.is_child_of(&parent.key));
                format!("the run for {}", event.expect("a run takes its event").key)
            }
            ("monitor", _) => {
                let is_running = |it: &&MirroredRecord| it.key.kind == key.kind && !it.has_ended;
                let running = self.mirror.children(&parent.key).filter(is_running).count();
                assert!(running <= 1, "a second analysis at once: `{key}`");
                // A user can request the same window again, so the description includes the
                // revision.
                let time = new_record.record.spec["window"]["time_ms"].as_u64()?;
                format!("the window to {time} in revision {}", parent.record.revision)
            }
            ("labeling", _) => match new_record.workload.as_ref().map(|it| &it.spec) {
                Some(WorkloadSpec::Command(command)) if command.app => "the editor".into(),
                _ => "the check".into(),
            },
            ("tuning" | "recommendation" | "user", _) => {
                format!("{} {}", new_record.record.name, key.id)
            }
            (_, kind) => format!("the {kind}"),
        };
        Some(format!("{action} of {} ({})", parent.key, parent.created_in_transaction))
    }

    /// Describes a pipeline step's attempt. Asserts that the step starts after its dependencies,
    /// and restarts only if its last attempt ended without a result.
    fn describe_step_attempt(
        &self,
        commit: &AuditedCommit<'_>,
        run: &MirroredRecord,
        new_record: &MirroredRecord,
    ) -> String {
        let name = new_record.tag("pipeline-step");
        let steps = &run.record.status["steps"];
        let pipeline_copy =
            self.mirror.get(&RecordKey::new("pipeline-copy", &run.key.id)).expect("a copy");
        let mut defined_steps =
            pipeline_copy.record.spec["definition"]["steps"].as_array().expect("steps").iter();
        let step =
            defined_steps.find(|it| it["name"].as_str() == name.split('[').next()).expect("a step");
        let mut dependencies =
            step["after"].as_array().into_iter().flatten().filter_map(Value::as_str);
        assert!(
            dependencies.all(|it| is_success(&steps[it])),
            "a step begins early: `{}`",
            new_record.key
        );

        let (before, _) =
            commit.updated_records().find(|(_, it)| it.key == run.key).expect("its run");
        let had_succeeded = is_success(&before.record.status["steps"][name]);
        let is_other_attempt =
            |it: &&MirroredRecord| it.tag("pipeline-step") == name && it.key != new_record.key;
        let mut other_attempts = self.mirror.children(&run.key).filter(is_other_attempt);
        let is_still_running = other_attempts.any(|it| !it.has_ended && it.resume_count == 0);
        assert!(!had_succeeded && !is_still_running, "a step begins again: `{}`", new_record.key);

        format!("attempt {} of step {name}", steps[name]["attempts"])
    }

    /// Describes the unique actions behind a new model version: taking its version number, and
    /// being the result of its workload or pipeline step. Asserts that no version number is
    /// skipped.
    fn describe_model_actions(
        &self,
        commit: &AuditedCommit<'_>,
        new_record: &MirroredRecord,
    ) -> Vec<String> {
        let ModelId { name, version } = new_record.key.id.parse().expect("the id of a model");
        let version = version.expect("a version");
        let is_consecutive = version == 1
            || self.completed_actions.contains(&format!("version {name}:{}", version - 1));
        assert!(is_consecutive, "a version is left out before `{}`", new_record.key);

        let mut actions = vec![format!("version {name}:{version}")];
        let spec = &new_record.record.spec;
        let run = RecordKey::new("pipeline-run", new_record.tag("pipeline-run"));
        match (spec["job"].as_str(), self.mirror.get(&run)) {
            _ if commit.request.is_some() && new_record.tag("pipeline-run").is_empty() => {}
            (_, Some(run)) if !spec["from"].is_null() => {
                let step = new_record.tag("pipeline-step");
                actions.push(format!(
                    "the model of step {step} of {} ({})",
                    run.key, run.created_in_transaction
                ));
            }
            (Some(id), _) if spec["from"].is_null() => {
                let job = WorkloadSpec::KINDS
                    .iter()
                    .find_map(|it| self.mirror.get(&RecordKey::new(*it, id)));
                actions
                    .push(describe_model_registration(id, job.map_or(0, |job| job.resume_count)));
            }
            _ => {}
        }
        actions
    }

    /// Asserts that each time a schedule is due, a run is started, queued, or counted as skipped.
    fn check_schedule(
        &mut self,
        commit: &AuditedCommit<'_>,
        before: &MirroredRecord,
        after: &MirroredRecord,
    ) {
        let key = &after.key;
        let old = &before.record.status;
        let new = &after.record.status;
        let runs = commit.created_records().filter(|it| it.is_child_of(key)).count() as u64;
        assert_eq!(
            u64_or_zero(&new["runs"]),
            u64_or_zero(&old["runs"]) + runs,
            "the runs of `{key}`"
        );
        self.coverage.add("scheduled runs", runs);

        let interval = after.record.spec["every"].as_str().and_then(|it| it.parse().ok());
        let times = old["next_ms"].as_u64().zip(new["next_ms"].as_u64());
        let (Some(interval), Some((from, to)), None) = (interval, times, commit.request_for(key))
        else {
            return;
        };

        let accounted_times = |status: &Value| {
            let counters =
                ["runs", "overlapped", "missed", "refused"].map(|it| u64_or_zero(&status[it]));
            counters.iter().sum::<u64>()
                + status["waiting_ms"].as_array().map_or(0, Vec::len) as u64
        };
        let due_count = (to - from) / api::units::TimeSpan::as_millis(interval);
        assert_eq!(
            accounted_times(new),
            accounted_times(old) + due_count,
            "the times of `{key}`: {old} then {new}"
        );
    }

    /// Asserts that no schedule is overdue.
    pub(super) fn check_timers(&self, now: Millis) {
        for schedule in self.mirror.of_kind("schedule") {
            let next = schedule.record.status["next_ms"].as_u64();
            assert!(next.is_none_or(|next| next > now.0), "late: `{}`", schedule.key);
        }
    }

    /// Asserts that each new object causes one event, and that each event starts a run, is
    /// delivered, or is counted as skipped.
    fn check_trigger(
        &mut self,
        commit: &AuditedCommit<'_>,
        before: &MirroredRecord,
        after: &MirroredRecord,
    ) {
        let key = &after.key;
        let old = &before.record.status;
        let new = &after.record.status;
        let children = || commit.created_records().filter(|it| it.is_child_of(key));
        let objects_seen = |status: &Value| status["seen"].as_str()?.parse::<u64>().ok();
        if let Some((from, to)) = objects_seen(old).zip(objects_seen(new)) {
            let events = children().filter_map(|it| it.record.spec["subject"].as_str());
            let has_one_event_each =
                from <= to && events.map(str::to_owned).eq((from..to).map(object_uri));
            assert!(has_one_event_each, "not one event for each object: `{key}`");
        }

        let is_requested = commit.request.is_some_and(|(_, subject)| subject.kind == "event");
        if after.record.desired_state != DesiredState::Running || is_requested {
            return;
        }

        let increase = |field: &str| u64_or_zero(&new[field]) - u64_or_zero(&old[field]);
        let events =
            || commit.removed_records().filter(|it| it.is_child_of(key) && it.key.kind == "event");
        let handled_events = increase("runs") + increase("overlapped") + increase("refused");
        assert_eq!(events().count() as u64, handled_events, "the events of `{key}`");

        let starts_runs = after.record.spec["target"]["webhook"].is_null();
        // Giving up on a delivery takes more attempts than a simulation has steps.
        assert!(starts_runs || increase("refused") == 0, "a delivery is given up: `{key}`");
        let runs = match starts_runs {
            true => children().filter(|it| it.key.kind != "event").count(),
            false => events()
                .filter(|it| self.ground_truth.delivered_events.contains_key(&it.key.id))
                .count(),
        };
        assert_eq!(runs as u64, increase("runs"), "the runs or deliveries of `{key}`");
        self.coverage
            .add("triggered runs", children().filter(|it| it.key.kind != "event").count() as u64);
    }

    /// Asserts that a webhook that watches for successes gets one event per success, in the same
    /// transaction. An event may be removed only together with a change to its trigger, which
    /// `check_trigger` has verified.
    fn check_events(&self, commit: &AuditedCommit<'_>) {
        for event in commit.removed_records().filter(|it| it.key.kind == "event") {
            let is_counted = self.mirror.parent(event).is_none_or(|trigger| {
                trigger.record.desired_state != DesiredState::Running
                    || commit.updated_records().any(|(_, it)| it.key == trigger.key)
            });
            let is_requested = commit.request_for(&event.key).is_some()
                || event.record.desired_state != DesiredState::Running;
            assert!(is_counted || is_requested, "lost: `{}`", event.key);
        }

        for trigger in self.mirror.of_kind("trigger") {
            let trigger_update = commit.updated_records().find(|(_, it)| it.key == trigger.key);
            let MirroredRecord { key, record, .. } =
                trigger_update.map_or(trigger, |(before, _)| before);
            let watch = &record.spec["source"]["records"];
            if watch["filter"] != SUCCESS_FILTER || record.spec["target"]["webhook"].is_null() {
                continue;
            }

            let kinds = watch["kinds"].as_array().expect("kinds");
            let matching_successes = commit.updated_records().filter(|(before, after)| {
                (before.phase != after.phase && after.phase == api::records::Phase::Succeeded)
                    && kinds.iter().any(|kind| *kind == after.key.kind)
                    && after.record.project == record.project
                    && record.desired_state == DesiredState::Running
            });
            let events = commit.created_records().filter(|it| it.is_child_of(key));
            assert_eq!(events.count(), matching_successes.count(), "the new events of `{key}`");
        }
    }
}

/// Describes a workload's model registration, which happens once per submission or resume.
pub(super) fn describe_model_registration(id: &str, resumes: u32) -> String {
    format!("the model of {id} after {resumes} resumes")
}
