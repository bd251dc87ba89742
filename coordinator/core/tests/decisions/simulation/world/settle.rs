//! The final phase of a simulation. Faults and new requests stop, and all work must finish by
//! itself. Then everything is stopped and deleted, and nothing may be left.

use api::protocol::command::Command;
use api::records::{DesiredState, KIND_CHECKPOINT, Phase};
use api::spec::WorkloadSpec;
use coordinator_core::RecordKey;
use serde_json::{Value, json};

use super::World;
use crate::simulation::audit::{HOSTS, MirroredRecord};

const MAX_ROUNDS: u32 = 600;
/// After this many rounds, a large worker joins if endpoints hold slots, because jobs may be
/// waiting for those slots.
const ROUNDS_BEFORE_EXTRA_WORKER: u32 = 20;
/// While nothing happens, the rounds get longer up to this time.
const MAX_ROUND_MS: u64 = 60_000;

/// The kinds whose records stay active until they are stopped. Records of any other kind must end.
const LONG_LIVED_KINDS: [&str; 13] = [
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
const ACCESS_CONTROL_KINDS: [&str; 8] =
    ["user", "project", "key", "bucket", "roles", "places", "worker-identity", "invitation"];

impl World {
    pub(super) fn settle_and_clean_up(&mut self) {
        self.append_to_transcript(|| "---- the faults end".into());
        self.commit_all();
        self.is_settling = true;
        self.set_index_behind(false);
        self.set_store_down(false);
        for name in self.worker_names() {
            self.thaw_worker(name);
        }
        self.advance_time(0);

        self.run_until_settled(Self::let_work_finish, Self::unsettled_reason);
        self.check_cost_report();

        self.append_to_transcript(|| "---- everything is stopped and deleted".into());
        self.run_until_settled(Self::delete_all_records, |_, it| {
            should_be_deleted(it).then_some("it is not deleted")
        });
        self.check_cost_report();

        self.audit.mirror.assert_matches(&self.harness.records);
        for kind in [KIND_CHECKPOINT, "task-attempts"] {
            let leftover = self.harness.records.list(kind, "").next().map(|(key, _)| key);
            assert_eq!(leftover, None, "left behind");
        }
        assert_eq!(self.tasks.owners().next(), None, "its task goes on");
        let used_slots: u32 =
            self.harness.leader.workers(self.harness.now).iter().map(|it| it.used_slots).sum();
        assert_eq!(used_slots, 0, "slots are left taken");
    }

    /// Runs rounds until no record has a problem and no process is left over. `act_as_users` sends
    /// the users' requests in each round.
    fn run_until_settled(
        &mut self,
        act_as_users: fn(&mut Self, u32),
        find_problem: fn(&Self, &MirroredRecord) -> Option<&'static str>,
    ) {
        let mut round_ms = 1_000;
        let mut stuck = None;
        for round in 0..MAX_ROUNDS {
            let writes_before = self.audit.workload_writes;
            self.recover_workers();
            act_as_users(self, round);
            self.run_round(round_ms);

            let unsettled = self
                .audit
                .mirror
                .all()
                .find_map(|it| Some((it.key.clone(), find_problem(self, it)?)));
            stuck = unsettled.or_else(|| self.find_stray_process());
            if stuck.is_none() {
                return self.coverage.add("rounds at rest", round.into());
            }

            let is_quiet =
                self.audit.workload_writes == writes_before && round >= ROUNDS_BEFORE_EXTRA_WORKER;
            round_ms = if is_quiet { (2 * round_ms).min(MAX_ROUND_MS) } else { 1_000 };
        }

        let Some((key, reason)) = stuck else { return };
        let record = self.harness.records.get(&key.kind, &key.id);
        let record = record.map(|it| String::from_utf8_lossy(&it.json).into_owned());
        let processes =
            self.workers.values().flat_map(|worker| &worker.tasks).map(|(task, process)| {
                format!(
                    "\n{task}: {:?} in {}, waits: {}, hangs: {}",
                    process.stage, process.generation, process.is_waiting, process.is_hung
                )
            });
        let kind = &key.kind;
        let processes = String::from_iter(processes);
        panic!("a {kind} is stuck: {reason}: `{key}` {}{processes}", record.unwrap_or_default());
    }

    fn recover_workers(&mut self) {
        for name in self.worker_names() {
            if self.worker(name).is_leaving {
                self.restart_worker(name);
            }
            if self.worker(name).session.is_none() {
                self.attach_worker(name);
            }

            let worker = self.worker(name);
            // A worker whose session was just closed gets the drain order in the next round.
            let got_drain_order =
                worker.is_draining || !worker.is_drain_requested || worker.session.is_none();
            assert!(got_drain_order, "`{name}` does not hear that it is to drain");
            if worker.is_draining {
                self.send_command(Command::Undrain { worker: name.parse().expect("a name") });
            }
        }
    }

    /// Pauses the records that would start work forever, and lifts the limits that would block work
    /// forever.
    fn let_work_finish(&mut self, round: u32) {
        let spec_overrides = |entry: &MirroredRecord| {
            let is_set =
                |field: &str| ![Value::Null, json!(false)].contains(&entry.record.spec[field]);
            match entry.key.kind.as_str() {
                _ if entry.record.desired_state != DesiredState::Running => None,
                "schedule" | "monitor" if !is_set("paused") => Some(json!({ "paused": true })),
                "trigger" if is_set("paused") => Some(json!({ "paused": false })),
                "project" if is_set("queue") || is_set("budget") => {
                    Some(json!({ "queue": {}, "budget": {} }))
                }
                _ => None,
            }
        };

        let changes =
            self.audit.mirror.all().filter_map(|it| Some((it.key.clone(), spec_overrides(it)?)));
        for (key, fields) in Vec::from_iter(changes) {
            // A monitor whose endpoint is gone cannot be changed, so stop any monitor that the
            // first round failed to pause.
            match round > 0 && key.kind == "monitor" {
                true => self.edit_record("stop", &key),
                false => self.update_spec(&key, &fields),
            }
        }

        self.respond_to_callback();
        let has_replicas = self.audit.mirror.of_kind("replicas").any(|it| !it.has_ended);
        if round >= ROUNDS_BEFORE_EXTRA_WORKER && has_replicas {
            self.add_worker(HOSTS[HOSTS.len() - 1].name);
        }
    }

    /// Returns the reason why a record has not settled yet, or `None` if it has.
    fn unsettled_reason(&self, entry: &MirroredRecord) -> Option<&'static str> {
        let kind = entry.key.kind.as_str();
        let status = &entry.record.status;
        let is_non_empty =
            |field: &str| status[field].as_array().is_some_and(|items| !items.is_empty());
        let is_retrying_run = |trigger: &MirroredRecord| {
            let has_retries = trigger.record.status["retries"]
                .as_object()
                .is_some_and(|retries| !retries.is_empty());
            has_retries && trigger.record.spec["target"]["webhook"].is_null()
        };

        let (reason, applies) = match (kind, entry.record.desired_state) {
            ("model", DesiredState::Deleted) => {
                ("it is not deleted", !self.audit.mirror.is_model_in_use(entry))
            }
            (_, DesiredState::Deleted) => ("it is not deleted", true),
            ("endpoint", DesiredState::Stopped) => ("it does not stop", true),
            ("schedule" | "trigger" | "monitor", DesiredState::Stopped) => {
                ("it does not stop", !entry.phase.is_terminal())
            }
            ("replicas", _) => ("they do not serve", !entry.has_ended && !self.is_serving(entry)),
            ("endpoint", _) if entry.parent.is_some() => ("its analysis does not delete it", true),
            ("endpoint", _) => ("its change does not end", !self.is_endpoint_settled(entry)),
            ("schedule", _) => {
                ("it waits for runs", is_non_empty("running") || is_non_empty("waiting_ms"))
            }
            ("monitor", _) => ("it waits for an analysis", !status["running"].is_null()),
            ("backup-schedule", _) => ("it waits for a backup", !status["running"].is_null()),
            // A trigger retries a rejected run for a day, which is longer than the simulation
            // waits.
            ("trigger", _) if is_retrying_run(entry) => return None,
            ("event", _) => {
                let trigger = entry.parent.as_ref().and_then(|key| self.audit.mirror.get(key));
                ("it still waits", !trigger.is_some_and(is_retrying_run))
            }
            ("trigger", _) => {
                let watches_objects = !entry.record.spec["source"]["objects"].is_null();
                let objects_seen = status["seen"].as_str().and_then(|it| it.parse().ok());
                let is_behind = watches_objects && objects_seen != Some(self.tasks.object_count);
                ("it waits for runs, or misses objects", is_non_empty("running") || is_behind)
            }
            _ if LONG_LIVED_KINDS.contains(&kind) || ACCESS_CONTROL_KINDS.contains(&kind) => {
                return None;
            }
            _ => ("it does not end", !entry.has_ended),
        };
        applies.then_some(reason)
    }

    /// Returns whether a replica set belongs to an endpoint and all its replicas are running.
    fn is_serving(&self, replicas: &MirroredRecord) -> bool {
        let Some(workload) = &replicas.workload else { return false };
        let WorkloadSpec::Replicas(spec) = &workload.spec else { return false };
        let tasks = self.workers.values().flat_map(|worker| worker.tasks.keys());
        let running = tasks.filter(|task| task.workload == workload.id).count();
        let status = &workload.status;
        let expected_count = spec.replicas() as usize;

        replicas.parent.as_ref().is_some_and(|parent| parent.kind == "endpoint")
            && [running, status.replicas.len(), status.gang.len()] == [expected_count; 3]
            && status.gang.iter().all(|placement| spec.matches_placement(placement))
    }

    /// Returns whether an endpoint is running or has failed, with replicas for exactly its working
    /// variants.
    fn is_endpoint_settled(&self, endpoint: &MirroredRecord) -> bool {
        let status = &endpoint.record.status;
        let variants =
            status["variants"].as_array().into_iter().flatten().chain([&status["shadow"]]);
        let expected_count = variants.filter(|it| !it.is_null() && it["state"] != "failed").count();
        let live_count =
            self.audit.mirror.children(&endpoint.key).filter(|child| !child.has_ended).count();

        matches!(endpoint.phase, Phase::Running | Phase::Failed)
            && status["change"].is_null()
            && live_count == expected_count
    }

    /// Finds a process whose workload has ended, or that has an event not yet delivered to the
    /// leader.
    fn find_stray_process(&self) -> Option<(RecordKey, &'static str)> {
        let has_finished =
            |id| self.audit.mirror.workload(id).is_none_or(|it| it.status.phase.is_terminal());
        let stray = self.workers.values().find_map(|worker| {
            let undelivered = worker.unsent_events.front().map(|(task, _)| task);
            worker.tasks.keys().find(|task| has_finished(&task.workload)).or(undelivered)
        });
        stray.map(|task| (RecordKey::new("process", task.to_string()), "it has no workload"))
    }

    /// Deletes every record that has no parent. Some deletions are rejected until other records are
    /// gone.
    fn delete_all_records(&mut self, _: u32) {
        let mirror = &self.audit.mirror;
        let roots = mirror.all().filter(|entry| {
            entry.parent.as_ref().is_none_or(|parent| mirror.get(parent).is_none())
        });
        let roots = roots
            .filter(|it| should_be_deleted(it) && it.record.desired_state != DesiredState::Deleted);
        for (key, is_running) in
            Vec::from_iter(roots.map(|it| (it.key.clone(), it.is_active_workload())))
        {
            self.edit_record(if is_running { "stop" } else { "delete" }, &key);
        }
    }
}

fn should_be_deleted(entry: &MirroredRecord) -> bool {
    !ACCESS_CONTROL_KINDS.contains(&entry.key.kind.as_str()) && entry.key.kind != "experiment"
}
