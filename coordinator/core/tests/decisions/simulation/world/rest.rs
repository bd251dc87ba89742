//! The final phase of a simulation. Faults and new requests stop, and all work must finish by
//! itself. Then everything is stopped and deleted, and nothing may be left.

use api::protocol::command::Command;
use api::records::{Desired, KIND_CHECKPOINT, Phase};
use api::spec::Spec;
use coordinator_core::RecordKey;
use serde_json::{Value, json};

use super::World;
use crate::simulation::audit::{HOSTS, Known};

const ROUNDS_MAX: u32 = 600;
/// After this many rounds, a large worker joins if endpoints hold slots, because jobs may be
/// waiting for those slots.
const ROUNDS_BESIDE_ENDPOINTS: u32 = 20;
/// While nothing happens, the rounds get longer up to this time.
const ROUND_MS_MAX: u64 = 60_000;

/// The kinds whose records stay active until they are stopped. Records of any other kind must end.
const STANDING: [&str; 13] = [
    "replicas",
    "endpoint",
    "schedule",
    "trigger",
    "monitor",
    "alarm",
    "backup-schedule",
    "feature-group",
    "image",
    "run",
    "logged-model",
    "experiment",
    "model-group",
];
/// The access-control kinds. These records never end, and the final cleanup does not delete them.
const OF_RIGHTS: [&str; 8] =
    ["user", "project", "key", "bucket", "roles", "places", "worker-identity", "invitation"];

impl World {
    pub(super) fn rest(&mut self) {
        self.tell(|| "---- the faults end".into());
        self.commit_all();
        self.is_resting = true;
        self.set_index(false);
        self.worker_names().into_iter().for_each(|name| self.thaw(name));
        self.pass(0);

        self.settle(Self::let_work_end, Self::unfinished);
        self.check_report();

        self.tell(|| "---- everything is stopped and deleted".into());
        self.settle(Self::remove_all, |_, it| is_removed(it).then_some("it is not deleted"));
        self.check_report();

        self.audit.book.check_same(&self.shell.records);
        for kind in [KIND_CHECKPOINT, "task-attempts"] {
            let left = self.shell.records.list(kind, "").next().map(|(key, _)| key);
            assert_eq!(left, None, "left behind");
        }
        assert_eq!(self.tasks.owners().next(), None, "its task goes on");
        let used: u32 = self.shell.leader.workers(self.shell.now).iter().map(|it| it.used).sum();
        assert_eq!(used, 0, "slots are left taken");
    }

    /// Runs rounds until no record has a problem and no process is left over. `act_as_users` sends
    /// the users' requests in each round.
    fn settle(
        &mut self,
        act: fn(&mut Self, u32),
        problem: fn(&Self, &Known) -> Option<&'static str>,
    ) {
        let (mut milliseconds, mut stuck) = (1_000, None);
        for round in 0..ROUNDS_MAX {
            let before = self.audit.activity;
            self.mend_workers();
            act(self, round);
            self.round(milliseconds);

            let found =
                self.audit.book.all().find_map(|it| Some((it.key.clone(), problem(self, it)?)));
            stuck = found.or_else(|| self.stray_process());
            if stuck.is_none() {
                return self.reach.add("rounds at rest", round.into());
            }

            let is_quiet = self.audit.activity == before && round >= ROUNDS_BESIDE_ENDPOINTS;
            milliseconds = if is_quiet { (2 * milliseconds).min(ROUND_MS_MAX) } else { 1_000 };
        }

        let Some((key, why)) = stuck else { return };
        let record = self.shell.records.get(&key.kind, &key.id);
        let record = record.map(|it| String::from_utf8_lossy(&it.json).into_owned());
        let processes = self.workers.values().flat_map(|worker| &worker.tasks).map(|(task, process)| {
            format!("\n{task}: {:?} in {}, waits: {}, hangs: {}", process.stage, process.generation, process.waits, process.hangs)
        });
        let (kind, processes) = (&key.kind, String::from_iter(processes));
        panic!("a {kind} is stuck: {why}: `{key}` {}{processes}", record.unwrap_or_default());
    }

    fn mend_workers(&mut self) {
        for name in self.worker_names() {
            if self.worker(name).is_leaving {
                self.restart(name);
            }
            if self.worker(name).session.is_none() {
                self.attach(name);
            }

            let worker = self.worker(name);
            // A worker whose session was just closed gets the drain order in the next round.
            let is_told = worker.is_draining || !worker.asked_to_drain || worker.session.is_none();
            assert!(is_told, "`{name}` does not hear that it is to drain");
            if worker.is_draining {
                self.ask(Command::Undrain { worker: name.parse().expect("a name") });
            }
        }
    }

    /// Pauses the records that would start work forever, and lifts the limits that would block work
    /// forever.
    fn let_work_end(&mut self, round: u32) {
        let wanted = |it: &Known| {
            let is_set =
                |field: &str| ![Value::Null, json!(false)].contains(&it.record.spec[field]);
            match it.key.kind.as_str() {
                _ if it.record.desired != Desired::Running => None,
                "schedule" | "monitor" if !is_set("paused") => Some(json!({ "paused": true })),
                "trigger" if is_set("paused") => Some(json!({ "paused": false })),
                "project" if is_set("queue") || is_set("budget") => {
                    Some(json!({ "queue": {}, "budget": {} }))
                }
                _ => None,
            }
        };

        let changes = self.audit.book.all().filter_map(|it| Some((it.key.clone(), wanted(it)?)));
        for (key, fields) in Vec::from_iter(changes) {
            // A monitor whose endpoint is gone cannot be changed.
            match round > 0 && key.kind == "monitor" {
                true => self.edit("stop", &key),
                false => self.change(&key, &fields),
            }
        }

        self.answer_callback();
        let has_replicas = self.audit.book.of_kind("replicas").any(|it| !it.has_ended);
        if round >= ROUNDS_BESIDE_ENDPOINTS && has_replicas {
            self.add_worker(HOSTS[HOSTS.len() - 1].name);
        }
    }

    /// Returns the reason why a record has not settled yet, or `None` if it has.
    fn unfinished(&self, it: &Known) -> Option<&'static str> {
        let (kind, status) = (it.key.kind.as_str(), &it.record.status);
        let has = |field: &str| status[field].as_array().is_some_and(|all| !all.is_empty());
        let is_waiting = |it: &Known| {
            let has_refusals =
                it.record.status["retries"].as_object().is_some_and(|retries| !retries.is_empty());
            has_refusals && it.record.spec["target"]["webhook"].is_null()
        };

        let (why, holds) = match (kind, it.record.desired) {
            ("model", Desired::Deleted) => ("it is not deleted", !self.audit.book.is_used(it)),
            (_, Desired::Deleted) => ("it is not deleted", true),
            ("endpoint", Desired::Stopped) => ("it does not stop", true),
            ("schedule" | "trigger" | "monitor", Desired::Stopped) => {
                ("it does not stop", !it.phase.is_terminal())
            }
            ("replicas", _) => ("they do not serve", !it.has_ended && !self.serve(it)),
            ("endpoint", _) if it.parent.is_some() => ("its analysis does not delete it", true),
            ("endpoint", _) => ("its change does not end", !self.has_settled(it)),
            ("schedule", _) => ("it waits for runs", has("running") || has("waiting_ms")),
            ("monitor", _) => ("it waits for an analysis", !status["running"].is_null()),
            ("backup-schedule", _) => ("it waits for a backup", !status["running"].is_null()),
            // A run that is refused is tried again for a day.
            ("trigger", _) if is_waiting(it) => return None,
            ("event", _) => {
                let trigger = it.parent.as_ref().and_then(|key| self.audit.book.get(key));
                ("it still waits", !trigger.is_some_and(is_waiting))
            }
            ("trigger", _) => {
                let looks = !it.record.spec["source"]["objects"].is_null();
                let seen = status["seen"].as_str().and_then(|it| it.parse().ok());
                let is_behind = looks && seen != Some(self.tasks.objects);
                ("it waits for runs, or misses objects", has("running") || is_behind)
            }
            _ if STANDING.contains(&kind) || OF_RIGHTS.contains(&kind) => return None,
            _ => ("it does not end", !it.has_ended),
        };
        holds.then_some(why)
    }

    /// Returns whether a replica set belongs to an endpoint and all its replicas are running.
    fn serve(&self, it: &Known) -> bool {
        let Some(workload) = &it.workload else { return false };
        let Spec::Replicas(spec) = &workload.spec else { return false };
        let tasks = self.workers.values().flat_map(|worker| worker.tasks.keys());
        let running = tasks.filter(|task| task.workload == workload.id).count();
        let (status, wanted) = (&workload.status, spec.replicas() as usize);

        it.parent.as_ref().is_some_and(|parent| parent.kind == "endpoint")
            && [running, status.replicas.len(), status.gang.len()] == [wanted; 3]
            && status.gang.iter().all(|place| spec.is_for(place))
    }

    /// Returns whether an endpoint is running or has failed, with replicas for exactly its working
    /// variants.
    fn has_settled(&self, it: &Known) -> bool {
        let status = &it.record.status;
        let variants =
            status["variants"].as_array().into_iter().flatten().chain([&status["shadow"]]);
        let wanted = variants.filter(|it| !it.is_null() && it["state"] != "failed").count();
        let live = self.audit.book.children(&it.key).filter(|child| !child.has_ended).count();

        matches!(it.phase, Phase::Running | Phase::Failed)
            && status["change"].is_null()
            && live == wanted
    }

    /// Finds a process whose workload has ended, or that has an event not yet delivered to the
    /// leader.
    fn stray_process(&self) -> Option<(RecordKey, &'static str)> {
        let is_over =
            |id| self.audit.book.workload(id).is_none_or(|it| it.status.phase.is_terminal());
        let stray = self.workers.values().find_map(|worker| {
            let unheard = worker.facts.front().map(|(task, _)| task);
            worker.tasks.keys().find(|task| is_over(&task.workload)).or(unheard)
        });
        stray.map(|task| (RecordKey::new("process", task.to_string()), "it has no workload"))
    }

    /// Deletes every record that has no parent. Some deletions are refused until other records are
    /// gone.
    fn remove_all(&mut self, _: u32) {
        let book = &self.audit.book;
        let roots =
            book.all().filter(|entry| entry.parent.as_ref().is_none_or(|parent| book.get(parent).is_none()));
        let roots = roots.filter(|it| is_removed(it) && it.record.desired != Desired::Deleted);
        for (key, runs) in Vec::from_iter(roots.map(|it| (it.key.clone(), it.runs()))) {
            self.edit(if runs { "stop" } else { "delete" }, &key);
        }
    }
}

fn is_removed(it: &Known) -> bool {
    !OF_RIGHTS.contains(&it.key.kind.as_str()) && it.key.kind != "experiment"
}
