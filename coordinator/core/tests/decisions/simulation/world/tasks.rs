//! Simulates the leader's background tasks. A task can succeed, fail, be lost, or report again when
//! nobody is waiting for it.
//!
//! A ticket is the number that identifies a task. A heavy task must be placed on a host before it
//! runs.

use std::collections::BTreeMap;

use coordinator_core::{
    BackgroundTask, EligibleWorkers, LeaderInput, RecordKey, TaskAttempt, TaskPlacement, TaskWeight,
};
use serde_json::{Value, json};

use super::World;
use crate::simulation::audit::object_uri;

struct RunningTask {
    owner: RecordKey,
    task: BackgroundTask,
    /// The attempt for which a heavy task still needs a placement.
    pending_attempt: Option<TaskAttempt>,
}

#[derive(Default)]
pub struct SimulatedTasks {
    /// The current leader's tasks, by ticket.
    running: BTreeMap<u64, RunningTask>,
    /// The current leader's tickets that were cancelled or have ended.
    finished_tickets: Vec<u64>,
    /// Cached step results, by pipeline and step.
    cache: BTreeMap<String, Value>,
    /// How many objects have arrived for triggers.
    pub object_count: u64,
}

impl SimulatedTasks {
    pub fn start(&mut self, ticket: u64, owner: RecordKey, task: BackgroundTask) {
        let is_duplicate = |it: &RunningTask| it.owner == owner && it.task.name == task.name;
        assert!(!self.running.values().any(is_duplicate), "two tasks of `{owner}`: {}", task.name);
        assert!(!self.finished_tickets.contains(&ticket), "a ticket is used again for `{owner}`");
        let pending_attempt = (task.weight != TaskWeight::Light).then_some(TaskAttempt::First);
        self.running.insert(ticket, RunningTask { owner, task, pending_attempt });
    }

    pub fn place(&mut self, ticket: u64, place: &TaskPlacement) {
        let Some(running_task) = self.running.get_mut(&ticket) else { return };
        running_task.pending_attempt.take_if(|_| *place != TaskPlacement::Later);
    }

    pub fn cancel(&mut self, ticket: u64) {
        self.running.remove(&ticket);
        self.finished_tickets.push(ticket);
    }

    pub fn forget_all(&mut self) {
        self.running.clear();
        self.finished_tickets.clear();
    }

    pub fn owners(&self) -> impl Iterator<Item = &RecordKey> {
        self.running.values().map(|it| &it.owner)
    }
}

impl World {
    pub(super) fn finish_all_tasks(&mut self) {
        for ticket in Vec::from_iter(self.tasks.running.keys().copied()) {
            self.finish_task(ticket, "task");
        }
    }

    pub(super) fn finish_random_task(&mut self, verb: &str) {
        if verb == "task-is-late" {
            let Some(ticket) = self.rng.choose(self.tasks.finished_tickets.clone()) else { return };
            return self.feed(LeaderInput::TaskEnded { ticket, result: Err("too late".into()) });
        }

        let running = &self.tasks.running;
        let selected_key = self.rng.choose(running.values().map(|it| (&it.owner, &it.task.name)));
        let selected_task =
            running.iter().find(|(_, it)| Some((&it.owner, &it.task.name)) == selected_key);
        selected_task
            .map(|(ticket, _)| *ticket)
            .into_iter()
            .for_each(|it| self.finish_task(it, verb));
    }

    /// Ends a task as the step verb says: `task` succeeds, `task-fails` fails, and `task-is-lost`
    /// loses the attempt.
    fn finish_task(&mut self, ticket: u64, verb: &str) {
        if let Some(attempt) =
            self.tasks.running.get(&ticket).and_then(|it| it.pending_attempt.clone())
        {
            self.feed(LeaderInput::TaskReady { ticket, workers: EligibleWorkers::All, attempt });
        }

        // The coordinator retries a task while the store is down, without telling the leader.
        if self.store.is_down && verb == "task" {
            return;
        }

        let running = self.tasks.running.get_mut(&ticket);
        let Some(running_task) = running.filter(|it| it.pending_attempt.is_none()) else { return };
        let owner = running_task.owner.clone();
        let task = running_task.task.clone();
        if verb == "task-is-lost" && task.weight != TaskWeight::Light {
            let lost = TaskAttempt::AfterLoss("it was killed".into());
            running_task.pending_attempt =
                Some(if self.rng.one_in(3) { TaskAttempt::AfterError } else { lost });
            return;
        }

        self.tasks.cancel(ticket);
        // A lost task does its work but reports a failure. With `task-fails`, no work is done.
        let output = (verb != "task-fails").then(|| self.perform_task(&task));
        let result = output.filter(|_| verb == "task").ok_or_else(|| "it failed".to_owned());
        self.coverage.count_if("failed tasks", result.is_err());

        if result.is_err() || !["read a metric", "look for new objects"].contains(&task.work_type) {
            self.append_to_transcript(|| {
                format!("{owner}, {} ({}): {result:?}", task.work_type, task.name)
            });
        }
        self.feed(LeaderInput::TaskEnded { ticket, result });
    }

    /// Performs a task's work, and returns its output.
    fn perform_task(
        &mut self,
        BackgroundTask { work_type: work, input, .. }: &BackgroundTask,
    ) -> Value {
        let now = self.harness.now.0;
        let ground_truth = &mut self.audit.ground_truth;
        let as_string = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let count_range = |value: &Value| 0..value.as_u64().expect("a number");
        let artifact =
            json!({ "key": input["key"], "sha256": "", "bytes": 1, "step": 0, "metrics": {} });
        let reports_problem = !self.is_settling && self.rng.one_in(3);

        match *work {
            "propose trials" => {
                let random_value = |_| (1 + self.rng.below(99)).to_string();
                let values = count_range(&input["count"]).map(random_value);
                values.map(|x| json!({ "space": 0, "values": { "x": x } })).collect()
            }
            "read the objective of a trial" => {
                json!({ "value": ground_truth.losses.get(&as_string(&input["run"]["id"])) })
            }
            "prepare a request" => {
                let request = &input["arguments"];
                let name = as_string(&request["TrainingJobName"]).to_lowercase();
                let argv = ["train".to_owned(), as_string(&request["HyperParameters"]["x"])];
                json!({ "name": name, "argv": argv, "ranks": 1 })
            }
            "describe a step" => json!({ "Out": "s3://b/out" }),
            "read a property file" => json!(self.rng.below(2)),
            "look into the cache" => {
                let look_up_step = |step: &Value| {
                    let key = format!("{} {}", input["pipeline"], step["name"]);
                    let cached_entry = self.tasks.cache.get(&key);
                    let entry =
                        cached_entry.map_or(json!({ "Err": "new" }), |it| json!({ "Ok": it }));
                    json!({ "name": step["name"], "inputs": { "settings": "s" }, "entry": entry })
                };
                input["steps"].as_array().expect("steps").iter().take(1).map(look_up_step).collect()
            }
            "cache the result of a step" => {
                let key = format!("{} {}", input["pipeline"], input["step"]);
                self.tasks.cache.insert(key, input["entry"].clone());
                Value::Null
            }
            "import a model" | "import a logged model" => {
                let files = json!({ "algorithm": "image-classification", "fact": artifact });
                json!({ "files": files, "fingerprint": as_string(&input["source"]["fingerprint"]) })
            }
            "combine models" => artifact,
            "publish the results" => {
                ground_truth
                    .published_workloads
                    .extend((input["is_last"] == true).then(|| as_string(&input["command"])));
                Value::Null
            }
            "call a webhook" => {
                let body: Value = serde_json::from_str(&as_string(&input["body"])).expect("JSON");
                let previous_id = ground_truth
                    .delivered_events
                    .insert(as_string(&body["data"]["event"]), as_string(&input["id"]));
                assert!(
                    previous_id.as_ref().is_none_or(|id| input["id"] == *id),
                    "another id: `{body}`"
                );
                self.coverage.add(
                    if previous_id.is_some() { "repeated deliveries" } else { "deliveries" },
                    1,
                );
                Value::Null
            }
            "look for new objects" => {
                // The cursor `seen` is the number of objects in the previous listing.
                let listed_count = as_string(&input["seen"]).parse().ok();
                let object_count = self.tasks.object_count;
                let event =
                    |number| json!({ "uri": object_uri(number), "uris": [object_uri(number)] });
                let events: Value =
                    (listed_count.unwrap_or(object_count)..object_count).map(event).collect();
                let listed_count =
                    (listed_count != Some(object_count)).then(|| object_count.to_string());
                json!({ "seen": listed_count, "events": events, "next_ms": now + 2_000 })
            }
            "read a metric" => {
                let point = json!({ "value": if reports_problem { 9 } else { 1 }, "samples": 1 });
                count_range(&input["periods"]).map(|_| point.clone()).collect()
            }
            "gather the inputs" => {
                json!({ "files": 1, "cursor": { "time_ms": now, "hour_ms": 0 } })
            }
            "read the findings" if reports_problem => {
                json!({ "outcome": "violations", "count": 1, "violations": [{ "name": "age" }] })
            }
            "read the findings" => json!({ "outcome": "passed", "rows": 500 }),
            "run a load test" => json!({ "capacity": 90, "rate": 9, "requests": 50, "p99_ms": 30 }),
            "make a backup" => json!({ "kept": [], "written": 1 }),
            "check a job"
            | "list its files for monitors"
            | "set its files aside"
            | "erase a feature group" => Value::Null,
            _ => panic!("the simulation has no result for the task `{work}`"),
        }
    }
}
