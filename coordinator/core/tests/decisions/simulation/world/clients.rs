//! Simulated clients. A client may resend any request with the same id, as it would after a lost
//! reply.

use api::caller::Caller;
use api::protocol::command::{Apply, Command};
use api::spec::Spec;
use api::spec::serving::Demand;
use coordinator_core::{Input, RecordKey};
use serde_json::{Value, json};

use super::World;
use crate::simulation::audit::ASKED;

/// A placeholder in requests for a random model version in the caller's project.
const ANY_MODEL: &str = "?model";

struct Request {
    caller: Caller,
    command: Command,
    is_committed: bool,
}

#[derive(Default)]
pub struct Clients {
    user: String,
    project: String,
    requests: Vec<Request>,
}

impl Clients {
    /// Sets the caller from `USER [PROJECT]`.
    pub fn change_caller(&mut self, text: &str) {
        let (user, project) = text.split_once(' ').unwrap_or((text, ""));
        (self.user, self.project) = (user.to_owned(), project.to_owned());
    }

    pub fn commit(&mut self, number: usize) -> &Command {
        let Request { command, is_committed, .. } = &mut self.requests[number];
        assert!(!std::mem::replace(is_committed, true), "committed twice: `{command:?}`");
        command
    }
}

impl World {
    pub(super) fn ask(&mut self, command: Command) {
        self.ask_in(self.clients.project.clone(), command);
    }

    fn ask_in(&mut self, project: String, mut command: Command) {
        let number = self.clients.requests.len();
        if let Command::Apply(Apply { tags, .. }) | Command::Tag { set: tags, .. } = &mut command {
            tags.insert(format!("{ASKED}{number}"), "yes".into());
        }

        let caller = Caller { project, ..Caller::token(&self.clients.user) };
        self.clients.requests.push(Request { caller, command, is_committed: false });
        self.send(number);
    }

    fn send(&mut self, number: usize) {
        let Request { caller, command, .. } = &self.clients.requests[number];
        let input = Input::Command { caller: caller.clone(), command: command.clone() };
        self.feed_request(input, Some(number));
    }

    pub(super) fn repeat_request(&mut self) {
        let all = self.clients.requests.len() as u64;
        let Some(number) = all.checked_sub(1 + self.dice.below(4)) else { return };
        self.reach.add("repeated requests", 1);
        self.send(number as usize);
    }

    /// Handles a successful reply. An acknowledged drain or undrain must hold for as long as that
    /// worker lives.
    pub(super) fn acknowledge(&mut self, number: usize) {
        let request = &self.clients.requests[number];
        assert!(request.is_committed, "acknowledged without a commit: `{:?}`", request.command);

        let (name, drains) = match &request.command {
            Command::Drain { worker, .. } => (worker, true),
            Command::Undrain { worker } => (worker, false),
            _ => return,
        };
        let worker = self.workers.get_mut(name.as_str()).expect("a worker");
        worker.asked_to_drain = drains && worker.is_known;
    }

    /// Parses a request and fills in the model placeholder. Returns `None` if the request needs a
    /// model and none exists.
    fn read_json(&mut self, text: &str) -> Option<Value> {
        let mut text = text.to_owned();
        if text.contains(ANY_MODEL) {
            let own = api::records::project_name(&self.clients.project);
            let models = self.audit.book.of_kind("model").filter(|it| it.record.project() == own);
            text = text.replace(ANY_MODEL, self.dice.among(models.map(|it| &it.key.id))?);
        }
        Some(serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}")))
    }

    pub(super) fn submit(&mut self, spec: &str) {
        self.request(&format!(r#"{{"command":"submit","spec":{spec}}}"#));
    }

    /// Sends an apply request, given as `KIND NAME SPECIFICATION`.
    pub(super) fn apply(&mut self, text: &str) {
        let [kind, name, spec] = Vec::from_iter(text.splitn(3, ' '))[..] else { panic!("{text}") };
        let Some(spec) = self.read_json(spec) else { return };
        self.ask(Command::Apply(Apply::new(kind, name.parse().expect("a name"), spec)));
    }

    pub(super) fn request(&mut self, text: &str) {
        let Some(json) = self.read_json(text) else { return };
        self.ask(serde_json::from_value(json).unwrap_or_else(|error| panic!("{error}: {text}")));
    }

    /// Applies `verb` to a random record of the given kinds, or of nearly any kind if `kinds` is
    /// empty.
    pub(super) fn edit_any(&mut self, verb: &str, kinds: &str) {
        let is_meant = |kind: &&String| match kinds {
            // No command or page offers to change these.
            "" => !["pipeline-copy", "tuning-page"].contains(&kind.as_str()),
            _ => kinds.split(' ').any(|it| it == *kind),
        };

        let keys = || self.audit.book.all().map(|it| &it.key);
        let kind = self.dice.among(keys().map(|key| &key.kind).filter(is_meant));
        let key = self.dice.among(keys().filter(|key| Some(&key.kind) == kind)).cloned();
        key.into_iter().for_each(|key| self.edit(verb, &key));
    }

    pub(super) fn edit(&mut self, verb: &str, key: &RecordKey) {
        let kind = key.kind.clone();
        let name = match Spec::KINDS.contains(&key.kind.as_str()) {
            true => format!("@{}", key.id),
            false => key.id.clone(),
        };
        let command = match verb {
            "stop" => Command::Stop { kind, name },
            "delete" => Command::Delete { kind, name, when_unused: self.dice.one_in(2) },
            "tag" => Command::Tag { kind, name, set: Default::default(), remove: Vec::new() },
            "resume" => Command::Resume { name, spec: None },
            _ => return self.change(key, &json!({})),
        };

        self.tell(|| format!("{verb} {key}"));
        self.ask_about(key, command);
    }

    /// Applies a record's spec again, with `fields` overridden.
    pub(super) fn change(&mut self, key: &RecordKey, fields: &Value) {
        let Some(found) = self.audit.book.get(key) else { return };
        let Ok(name) = key.id.parse() else { return };
        let mut spec = found.record.spec.clone();
        for (field, value) in fields.as_object().expect("an object") {
            spec[field] = value.clone();
        }

        self.tell(|| format!("apply {key} with {fields}"));
        self.ask_about(key, Command::Apply(Apply::new(&key.kind, name, spec)));
    }

    fn ask_about(&mut self, key: &RecordKey, command: Command) {
        let Some(found) = self.audit.book.get(key) else { return };
        self.ask_in(found.record.project.clone(), command);
    }

    pub(super) fn retry_run(&mut self) {
        let ended = self.audit.book.of_kind("pipeline-run").filter(|it| it.has_ended);
        let Some(key) = self.dice.among(ended.map(|it| it.key.clone())) else { return };
        let retries = self.audit.book.get(&key).and_then(|it| it.record.spec["retries"].as_u64());
        self.change(&key, &json!({ "retries": retries.unwrap_or(0) + 1 }));
    }

    pub(super) fn answer_callback(&mut self) {
        let waiting = self.audit.book.of_kind("pipeline-run").flat_map(|run| {
            let steps = run.record.status["steps"].as_object().into_iter().flatten();
            let waiting = steps.filter(|(_, step)| step["state"] == "waiting");
            waiting.filter_map(|(_, step)| Some((run.key.clone(), step["token"].as_str()?)))
        });
        let Some((run, token)) = self.dice.among(waiting) else { return };

        let answer = match self.is_resting || !self.dice.one_in(5) {
            true => json!({}),
            false => json!({ "failure": "no" }),
        };
        let apply = Apply::new("pipeline-answer", token.parse().expect("a name"), answer);
        self.ask_about(&run, Command::Apply(apply));
    }

    /// Reports that a gateway has `waiting` queued requests for a random replica set.
    pub(super) fn demand(&mut self, waiting: u64) {
        let all = self.audit.book.of_kind("replicas").filter(|it| !it.has_ended);
        let Some(name) = self.dice.among(all.map(|it| it.record.name.clone())) else { return };
        let demands = [(name, Demand { waiting, running: 0.0 })].into();
        self.feed(Input::Demand { source: "gateway".into(), demands });
    }
}
