//! Simulates the leader's background tasks. A task can succeed, fail, be lost, or report again when
//! nobody is waiting for it.

use std::collections::BTreeMap;

use coordinator_core::{Attempt, Eligible, Input, Place, RecordKey, Task, Weight};
use serde_json::{Value, json};

use super::World;
use crate::simulation::audit::object;

struct Started {
    owner: RecordKey,
    task: Task,
    /// The attempt for which a heavy task still needs a placement.
    asks: Option<Attempt>,
}

#[derive(Default)]
pub struct Tasks {
    /// The current leader's tasks, by ticket.
    running: BTreeMap<u64, Started>,
    /// The current leader's tickets that were cancelled or have ended.
    over: Vec<u64>,
    /// Cached step results, by pipeline and step.
    cache: BTreeMap<String, Value>,
    /// How many objects have arrived for triggers.
    pub objects: u64,
}

impl Tasks {
    pub fn start(&mut self, ticket: u64, owner: RecordKey, task: Task) {
        let is_twin = |it: &Started| it.owner == owner && it.task.name == task.name;
        assert!(!self.running.values().any(is_twin), "two tasks of `{owner}`: {}", task.name);
        assert!(!self.over.contains(&ticket), "a ticket is used again for `{owner}`");
        let asks = (task.weight != Weight::Light).then_some(Attempt::First);
        self.running.insert(ticket, Started { owner, task, asks });
    }

    pub fn place(&mut self, ticket: u64, place: &Place) {
        let Some(started) = self.running.get_mut(&ticket) else { return };
        started.asks.take_if(|_| *place != Place::Later);
    }

    pub fn cancel(&mut self, ticket: u64) {
        self.running.remove(&ticket);
        self.over.push(ticket);
    }

    pub fn forget_all(&mut self) {
        self.running.clear();
        self.over.clear();
    }

    pub fn owners(&self) -> impl Iterator<Item = &RecordKey> {
        self.running.values().map(|it| &it.owner)
    }
}

impl World {
    pub(super) fn end_all_tasks(&mut self) {
        for ticket in Vec::from_iter(self.tasks.running.keys().copied()) {
            self.end_task(ticket, "task");
        }
    }

    pub(super) fn end_any_task(&mut self, how: &str) {
        if how == "task-is-late" {
            let Some(ticket) = self.dice.among(self.tasks.over.clone()) else { return };
            return self.feed(Input::TaskEnded { ticket, result: Err("too late".into()) });
        }

        let all = &self.tasks.running;
        let chosen = self.dice.among(all.values().map(|it| (&it.owner, &it.task.name)));
        let found = all.iter().find(|(_, it)| Some((&it.owner, &it.task.name)) == chosen);
        found.map(|(ticket, _)| *ticket).into_iter().for_each(|it| self.end_task(it, how));
    }

    fn end_task(&mut self, ticket: u64, how: &str) {
        if let Some(attempt) = self.tasks.running.get(&ticket).and_then(|it| it.asks.clone()) {
            self.feed(Input::TaskReady { ticket, workers: Eligible::All, attempt });
        }

        let running = self.tasks.running.get_mut(&ticket);
        let Some(started) = running.filter(|it| it.asks.is_none()) else { return };
        let (owner, task) = (started.owner.clone(), started.task.clone());
        if how == "task-is-lost" && task.weight != Weight::Light {
            let lost = Attempt::AfterLoss("it was killed".into());
            started.asks = Some(if self.dice.one_in(3) { Attempt::AfterError } else { lost });
            return;
        }

        self.tasks.cancel(ticket);
        // A task that fails may still have done its work.
        let output = (how != "task-fails").then(|| self.output(&task));
        let result = output.filter(|_| how == "task").ok_or_else(|| "it has failed".to_owned());
        self.reach.note("failed tasks", result.is_err());

        if result.is_err() || !["read a metric", "look for new objects"].contains(&task.work) {
            self.tell(|| format!("{owner}, {} ({}): {result:?}", task.work, task.name));
        }
        self.feed(Input::TaskEnded { ticket, result });
    }

    /// Performs a task's work, and returns its output.
    fn output(&mut self, Task { work, input, .. }: &Task) -> Value {
        let (now, facts) = (self.shell.now.0, &mut self.audit.facts);
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let times = |value: &Value| 0..value.as_u64().expect("a number");
        let fact =
            json!({ "key": input["key"], "sha256": "", "bytes": 1, "step": 0, "metrics": {} });
        let is_bad = !self.is_resting && self.dice.one_in(3);

        match *work {
            "propose trials" => {
                let x = |_| (1 + self.dice.below(99)).to_string();
                let all = times(&input["count"]).map(x);
                all.map(|x| json!({ "space": 0, "values": { "x": x } })).collect()
            }
            "read the objective of a trial" => {
                json!({ "value": facts.losses.get(&text(&input["run"]["id"])) })
            }
            "prepare a request" => {
                let request = &input["arguments"];
                let name = text(&request["TrainingJobName"]).to_lowercase();
                let argv = ["train".to_owned(), text(&request["HyperParameters"]["x"])];
                json!({ "name": name, "argv": argv, "ranks": 1 })
            }
            "describe a step" => json!({ "Out": "s3://b/out" }),
            "read a property file" => json!(self.dice.below(2)),
            "look into the cache" => {
                let found = |step: &Value| {
                    let key = format!("{} {}", input["pipeline"], step["name"]);
                    let kept = self.tasks.cache.get(&key);
                    let entry = kept.map_or(json!({ "Err": "new" }), |it| json!({ "Ok": it }));
                    json!({ "name": step["name"], "inputs": { "settings": "s" }, "entry": entry })
                };
                input["steps"].as_array().expect("steps").iter().take(1).map(found).collect()
            }
            "cache the result of a step" => {
                let key = format!("{} {}", input["pipeline"], input["step"]);
                self.tasks.cache.insert(key, input["entry"].clone());
                Value::Null
            }
            "import a model" | "import a logged model" => {
                let files = json!({ "algorithm": "image-classification", "fact": fact });
                json!({ "files": files, "fingerprint": text(&input["source"]["fingerprint"]) })
            }
            "combine models" => fact,
            "publish the results" => {
                facts.published.extend((input["is_last"] == true).then(|| text(&input["command"])));
                Value::Null
            }
            "call a webhook" => {
                let body: Value = serde_json::from_str(&text(&input["body"])).expect("JSON");
                let former =
                    facts.delivered.insert(text(&body["data"]["event"]), text(&input["id"]));
                assert!(
                    former.as_ref().is_none_or(|id| input["id"] == *id),
                    "another id: `{body}`"
                );
                self.reach
                    .add(if former.is_some() { "repeated deliveries" } else { "deliveries" }, 1);
                Value::Null
            }
            "look for new objects" => {
                // A listing is identified by its object count.
                let (seen, all) = (text(&input["seen"]).parse().ok(), self.tasks.objects);
                let event = |number| json!({ "uri": object(number), "uris": [object(number)] });
                let events: Value = (seen.unwrap_or(all)..all).map(event).collect();
                let seen = (seen != Some(all)).then(|| all.to_string());
                json!({ "seen": seen, "events": events, "next_ms": now + 2_000 })
            }
            "read a metric" => {
                let point = json!({ "value": if is_bad { 9 } else { 1 }, "samples": 1 });
                times(&input["periods"]).map(|_| point.clone()).collect()
            }
            "gather the inputs" => {
                json!({ "files": 1, "cursor": { "time_ms": now, "hour_ms": 0 } })
            }
            "read the findings" if is_bad => {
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
