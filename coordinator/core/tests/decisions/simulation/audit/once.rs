//! Audits that trials, pipeline steps, scheduled runs, events and model versions each happen
//! exactly once.

use api::ids::ModelId;
use api::records::Desired;
use api::spec::Spec;
use coordinator_core::kinds::starter::STARTED;
use coordinator_core::{Millis, RecordKey};
use serde_json::Value;

use super::{Audit, Commit, Known, object};

/// The filter of the triggers whose events are counted.
const FILTER: &str = "state = succeeded";

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

pub(super) fn is_success(step: &Value) -> bool {
    ["succeeded", "cached", "reused"].iter().any(|state| step["state"] == *state)
}

impl Audit {
    pub(super) fn check_once(&mut self, commit: &Commit<'_>) {
        for new in commit.created() {
            let mut works = Vec::from_iter(self.work_for_parent(commit, new));
            if new.workload.is_some() {
                works.push(format!("the id {}", new.key.id));
            } else if new.key.kind == "model" {
                works.extend(self.works_of_model(commit, new));
            }
            for work in works {
                assert!(self.done.insert(work.clone()), "done twice: `{}` is {work}", new.key);
            }
        }

        for (before, after) in commit.changed() {
            match after.key.kind.as_str() {
                "schedule" => self.check_schedule(commit, before, after),
                "trigger" => self.check_trigger(commit, before, after),
                _ => {}
            }
        }

        self.check_events(commit);
    }

    /// Describes the role that a new record has for its parent. No other child may have the same
    /// role.
    fn work_for_parent(&self, commit: &Commit<'_>, new: &Known) -> Option<String> {
        let parent = self.book.parent(new)?;
        let (spec, key) = (&parent.record.spec, &new.key);
        let is_run = |it: &&Known| STARTED.contains(&it.key.kind.as_str());
        let runs = || self.book.children(&parent.key).filter(is_run);
        let check_parallel = |most: Option<u64>| {
            let running = runs().filter(|it| !it.has_ended && it.resumes == 0).count() as u64;
            assert!(running <= most.unwrap_or(u64::MAX), "too many at once: `{key}`");
        };
        let one_unless_allowed = |overlap: &Value| (*overlap != "allow").then_some(1);

        let work = match (parent.key.kind.as_str(), key.kind.as_str()) {
            ("endpoint", _) | (_, "event" | "alarm" | "trigger") => return None,
            ("tuning", "job" | "command") => {
                check_parallel(spec["parallel"].as_u64());
                assert!(runs().count() as u64 <= number(&spec["trials"]), "too many: `{key}`");
                format!("trial {}", new.tag("trial"))
            }
            ("pipeline-run", kind) if kind != "pipeline-copy" => {
                check_parallel(spec["parallel"].as_u64());
                self.step_of(commit, parent, new)
            }
            ("schedule", _) => {
                check_parallel(one_unless_allowed(&spec["overlap"]));
                format!("the run for {}", new.tag("scheduled-for"))
            }
            ("trigger", _) => {
                check_parallel(one_unless_allowed(&spec["target"]["start"]["overlap"]));
                let event = commit.removed().find(|it| it.is_child_of(&parent.key));
                format!("the run for {}", event.expect("a run takes its event").key)
            }
            ("monitor", _) => {
                let is_running = |it: &&Known| it.key.kind == key.kind && !it.has_ended;
                let running = self.book.children(&parent.key).filter(is_running).count();
                assert!(running <= 1, "a second analysis at once: `{key}`");
                // A user can ask for the same time again.
                let time = new.record.spec["window"]["time_ms"].as_u64()?;
                format!("the window to {time} in revision {}", parent.record.revision)
            }
            ("labeling", _) => match new.workload.as_ref().map(|it| &it.spec) {
                Some(Spec::Command(command)) if command.app => "the editor".into(),
                _ => "the check".into(),
            },
            ("tuning" | "recommendation" | "user", _) => format!("{} {}", new.record.name, key.id),
            (_, kind) => format!("the {kind}"),
        };
        Some(format!("{work} of {} ({})", parent.key, parent.born))
    }

    /// Describes a pipeline step's attempt. Asserts that the step starts after its dependencies,
    /// and restarts only if its last attempt ended without a result.
    fn step_of(&self, commit: &Commit<'_>, run: &Known, new: &Known) -> String {
        let (name, steps) = (new.tag("pipeline-step"), &run.record.status["steps"]);
        let copy = self.book.get(&RecordKey::new("pipeline-copy", &run.key.id)).expect("a copy");
        let mut all = copy.record.spec["definition"]["steps"].as_array().expect("steps").iter();
        let step = all.find(|it| it["name"].as_str() == name.split('[').next()).expect("a step");
        let mut earlier = step["after"].as_array().into_iter().flatten().filter_map(Value::as_str);
        assert!(earlier.all(|it| is_success(&steps[it])), "a step begins early: `{}`", new.key);

        let (before, _) = commit.changed().find(|(_, it)| it.key == run.key).expect("its run");
        let is_done = is_success(&before.record.status["steps"][name]);
        let is_other = |it: &&Known| it.tag("pipeline-step") == name && it.key != new.key;
        let mut others = self.book.children(&run.key).filter(is_other);
        let runs = others.any(|it| !it.has_ended && it.resumes == 0);
        assert!(!is_done && !runs, "a step begins again: `{}`", new.key);

        format!("attempt {} of step {name}", steps[name]["attempts"])
    }

    /// Describes the actions that a new model version stands for: it takes the next number, and is
    /// the only result of its workload or step.
    fn works_of_model(&self, commit: &Commit<'_>, new: &Known) -> Vec<String> {
        let ModelId { name, version } = new.key.id.parse().expect("the id of a model");
        let version = version.expect("a version");
        let follows =
            version == 1 || self.done.contains(&format!("version {name}:{}", version - 1));
        assert!(follows, "a version is left out before `{}`", new.key);

        let mut works = vec![format!("version {name}:{version}")];
        let (spec, run) =
            (&new.record.spec, RecordKey::new("pipeline-run", new.tag("pipeline-run")));
        match (spec["job"].as_str(), self.book.get(&run)) {
            _ if commit.request.is_some() && new.tag("pipeline-run").is_empty() => {}
            (_, Some(run)) if !spec["from"].is_null() => {
                let step = new.tag("pipeline-step");
                works.push(format!("the model of step {step} of {} ({})", run.key, run.born));
            }
            (Some(id), _) if spec["from"].is_null() => {
                let job = Spec::KINDS.iter().find_map(|it| self.book.get(&RecordKey::new(*it, id)));
                works.push(model_of(id, job.map_or(0, |job| job.resumes)));
            }
            _ => {}
        }
        works
    }

    /// Asserts that each due time of a schedule starts a run, waits, or is counted as skipped.
    fn check_schedule(&mut self, commit: &Commit<'_>, before: &Known, after: &Known) {
        let (key, old, new) = (&after.key, &before.record.status, &after.record.status);
        let runs = commit.created().filter(|it| it.is_child_of(key)).count() as u64;
        assert_eq!(number(&new["runs"]), number(&old["runs"]) + runs, "the runs of `{key}`");
        self.reach.add("scheduled runs", runs);

        let every = after.record.spec["every"].as_str().and_then(|it| it.parse().ok());
        let times = old["next_ms"].as_u64().zip(new["next_ms"].as_u64());
        let (Some(every), Some((from, to)), None) = (every, times, commit.asked(key)) else {
            return;
        };

        let counted = |status: &Value| {
            let all = ["runs", "overlapped", "missed", "refused"].map(|it| number(&status[it]));
            all.iter().sum::<u64>() + status["waiting_ms"].as_array().map_or(0, Vec::len) as u64
        };
        let due = (to - from) / api::units::Span::as_millis(every);
        assert_eq!(counted(new), counted(old) + due, "the times of `{key}`: {old} then {new}");
    }

    /// Asserts that no schedule is overdue.
    pub(super) fn check_timers(&self, now: Millis) {
        for it in self.book.of_kind("schedule") {
            let next = it.record.status["next_ms"].as_u64();
            assert!(next.is_none_or(|next| next > now.0), "late: `{}`", it.key);
        }
    }

    /// Asserts that each new object causes one event, and that each event starts a run, is
    /// delivered, or is counted as skipped.
    fn check_trigger(&mut self, commit: &Commit<'_>, before: &Known, after: &Known) {
        let (key, old, new) = (&after.key, &before.record.status, &after.record.status);
        let children = || commit.created().filter(|it| it.is_child_of(key));
        let seen = |status: &Value| status["seen"].as_str()?.parse::<u64>().ok();
        if let Some((from, to)) = seen(old).zip(seen(new)) {
            let events = children().filter_map(|it| it.record.spec["subject"].as_str());
            let is_each = from <= to && events.map(str::to_owned).eq((from..to).map(object));
            assert!(is_each, "not one event for each object: `{key}`");
        }

        let is_asked = commit.request.is_some_and(|(_, subject)| subject.kind == "event");
        if after.record.desired != Desired::Running || is_asked {
            return;
        }

        let more = |field: &str| number(&new[field]) - number(&old[field]);
        let events = || commit.removed().filter(|it| it.is_child_of(key) && it.key.kind == "event");
        let counted = more("runs") + more("overlapped") + more("refused");
        assert_eq!(events().count() as u64, counted, "the events of `{key}`");

        let starts = after.record.spec["target"]["webhook"].is_null();
        // Giving up on a delivery takes more attempts than a simulation has steps.
        assert!(starts || more("refused") == 0, "a delivery is given up: `{key}`");
        let runs = match starts {
            true => children().filter(|it| it.key.kind != "event").count(),
            false => events().filter(|it| self.facts.delivered.contains_key(&it.key.id)).count(),
        };
        assert_eq!(runs as u64, more("runs"), "the runs or deliveries of `{key}`");
        self.reach
            .add("triggered runs", children().filter(|it| it.key.kind != "event").count() as u64);
    }

    /// Asserts that a webhook that watches for successes gets one event per success, in the same
    /// transaction. An event may be removed only together with a change to its trigger, which
    /// `check_trigger` has verified.
    fn check_events(&self, commit: &Commit<'_>) {
        for event in commit.removed().filter(|it| it.key.kind == "event") {
            let is_counted = self.book.parent(event).is_none_or(|trigger| {
                trigger.record.desired != Desired::Running
                    || commit.changed().any(|(_, it)| it.key == trigger.key)
            });
            let is_asked =
                commit.asked(&event.key).is_some() || event.record.desired != Desired::Running;
            assert!(is_counted || is_asked, "lost: `{}`", event.key);
        }

        for trigger in self.book.of_kind("trigger") {
            let former = commit.changed().find(|(_, it)| it.key == trigger.key);
            let Known { key, record, .. } = former.map_or(trigger, |(before, _)| before);
            let watch = &record.spec["source"]["records"];
            if watch["filter"] != FILTER || record.spec["target"]["webhook"].is_null() {
                continue;
            }

            let kinds = watch["kinds"].as_array().expect("kinds");
            let causes = commit.changed().filter(|(before, after)| {
                (before.phase != after.phase && after.phase == api::records::Phase::Succeeded)
                    && kinds.iter().any(|kind| *kind == after.key.kind)
                    && after.record.project == record.project
                    && record.desired == Desired::Running
            });
            let events = commit.created().filter(|it| it.is_child_of(key));
            assert_eq!(events.count(), causes.count(), "the new events of `{key}`");
        }
    }
}

/// Describes a workload's model registration, which happens once per submission or resume.
pub(super) fn model_of(id: &str, resumes: u32) -> String {
    format!("the model of {id} after {resumes} resumes")
}
