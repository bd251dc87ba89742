//! Simulated clients. A client may resend any request with the same id, as it would after a lost
//! reply.

use api::caller::Caller;
use api::protocol::command::{ApplyRequest, Command};
use api::spec::WorkloadSpec;
use api::spec::serving::RequestLoad;
use coordinator_core::{LeaderInput, RecordKey};
use serde_json::{Value, json};

use super::World;
use crate::simulation::audit::REQUEST_TAG_PREFIX;

/// A placeholder in requests for a random model version in the caller's project.
const ANY_MODEL: &str = "?model";

struct ClientRequest {
    caller: Caller,
    command: Command,
    is_committed: bool,
}

#[derive(Default)]
pub struct SimulatedClients {
    user: String,
    project: String,
    requests: Vec<ClientRequest>,
}

impl SimulatedClients {
    /// Sets the caller from `USER [PROJECT]`.
    pub fn change_caller(&mut self, text: &str) {
        let (user, project) = text.split_once(' ').unwrap_or((text, ""));
        self.user = user.to_owned();
        self.project = project.to_owned();
    }

    pub fn mark_committed(&mut self, request_index: usize) -> &Command {
        let ClientRequest { command, is_committed, .. } = &mut self.requests[request_index];
        assert!(!std::mem::replace(is_committed, true), "committed twice: `{command:?}`");
        command
    }
}

impl World {
    pub(super) fn send_command(&mut self, command: Command) {
        self.send_command_in_project(self.clients.project.clone(), command);
    }

    fn send_command_in_project(&mut self, project: String, mut command: Command) {
        let request_index = self.clients.requests.len();
        if let Command::Apply(ApplyRequest { tags, .. }) | Command::Tag { set: tags, .. } =
            &mut command
        {
            tags.insert(format!("{REQUEST_TAG_PREFIX}{request_index}"), "yes".into());
        }

        let caller = Caller { project, ..Caller::with_cluster_token(&self.clients.user) };
        self.clients.requests.push(ClientRequest { caller, command, is_committed: false });
        self.send_request(request_index);
    }

    fn send_request(&mut self, request_index: usize) {
        let ClientRequest { caller, command, .. } = &self.clients.requests[request_index];
        let caller = caller.clone();
        let command = command.clone();

        if self.deletes_project_with_archived_records(&command) {
            return;
        }

        self.claim_name_for(&command);
        self.feed_request(LeaderInput::Command { caller, command }, Some(request_index));
    }

    /// The coordinator refuses such a request before the core sees it, in `check_project_empty`.
    fn deletes_project_with_archived_records(&self, command: &Command) -> bool {
        let Command::Delete { kind, name, .. } = command else { return false };
        let is_archived =
            |key: &RecordKey| self.harness.records.get_live(&key.kind, &key.id).is_none();
        let mut records = self.audit.mirror.all();
        kind == "project" && records.any(|it| it.record.project() == name && is_archived(&it.key))
    }

    /// Resends one of the last four requests.
    pub(super) fn repeat_request(&mut self) {
        let request_count = self.clients.requests.len() as u64;
        let Some(request_index) = request_count.checked_sub(1 + self.rng.below(4)) else { return };
        self.coverage.add("repeated requests", 1);
        self.send_request(request_index as usize);
    }

    /// Handles a successful reply. An acknowledged drain or undrain must hold for as long as that
    /// worker lives.
    pub(super) fn acknowledge(&mut self, request_index: usize) {
        let request = &self.clients.requests[request_index];
        assert!(request.is_committed, "acknowledged without a commit: `{:?}`", request.command);

        let (name, is_drain) = match &request.command {
            Command::Drain { worker, .. } => (worker, true),
            Command::Undrain { worker } => (worker, false),
            _ => return,
        };
        let worker = self.workers.get_mut(name.as_str()).expect("a worker");
        worker.is_drain_requested = is_drain && worker.is_registered;
    }

    /// Parses a request and fills in the model placeholder. Returns `None` if the request needs a
    /// model and none exists.
    fn parse_request_json(&mut self, text: &str) -> Option<Value> {
        let mut text = text.to_owned();
        if text.contains(ANY_MODEL) {
            let project = api::records::project_name(&self.clients.project);
            let models =
                self.audit.mirror.of_kind("model").filter(|it| it.record.project() == project);
            text = text.replace(ANY_MODEL, self.rng.choose(models.map(|it| &it.key.id))?);
        }
        Some(serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}")))
    }

    pub(super) fn send_submit(&mut self, spec: &str) {
        self.send_json_command(&format!(r#"{{"command":"submit","spec":{spec}}}"#));
    }

    /// Sends an apply request, given as `KIND NAME SPECIFICATION`.
    pub(super) fn send_apply(&mut self, text: &str) {
        let [kind, name, spec] = Vec::from_iter(text.splitn(3, ' '))[..] else { panic!("{text}") };
        let Some(spec) = self.parse_request_json(spec) else { return };
        self.send_command(Command::Apply(ApplyRequest::new(
            kind,
            name.parse().expect("a name"),
            spec,
        )));
    }

    pub(super) fn send_json_command(&mut self, text: &str) {
        let Some(json) = self.parse_request_json(text) else { return };
        self.send_command(
            serde_json::from_value(json).unwrap_or_else(|error| panic!("{error}: {text}")),
        );
    }

    /// Applies `verb` to a random record of the given kinds, or of nearly any kind if `kinds` is
    /// empty.
    pub(super) fn edit_random_record(&mut self, verb: &str, kinds: &str) {
        let is_selected = |kind: &&String| match kinds {
            // These records are internal: neither the CLI nor the console lets users change them.
            "" => !["pipeline-copy", "tuning-page"].contains(&kind.as_str()),
            _ => kinds.split(' ').any(|it| it == *kind),
        };

        let keys = || self.audit.mirror.all().map(|it| &it.key);
        let kind = self.rng.choose(keys().map(|key| &key.kind).filter(is_selected));
        let key = self.rng.choose(keys().filter(|key| Some(&key.kind) == kind)).cloned();
        key.into_iter().for_each(|key| self.edit_record(verb, &key));
    }

    pub(super) fn edit_record(&mut self, verb: &str, key: &RecordKey) {
        let kind = key.kind.clone();
        let name = match WorkloadSpec::KINDS.contains(&key.kind.as_str()) {
            true => format!("@{}", key.id),
            false => key.id.clone(),
        };
        let command = match verb {
            "stop" => Command::Stop { kind, name },
            "delete" => Command::Delete { kind, name, when_unused: self.rng.one_in(2) },
            "tag" => Command::Tag { kind, name, set: Default::default(), remove: Vec::new() },
            "resume" => Command::Resume { name, spec: None, allow_changed_data: false },
            // The verb `again` reapplies the unchanged spec.
            _ => return self.update_spec(key, &json!({})),
        };

        self.append_to_transcript(|| format!("{verb} {key}"));
        self.send_command_for_record(key, command);
    }

    /// Applies a record's spec again, with `fields` overridden.
    pub(super) fn update_spec(&mut self, key: &RecordKey, fields: &Value) {
        let Some(mirrored) = self.audit.mirror.get(key) else { return };
        let Ok(name) = key.id.parse() else { return };
        let mut spec = mirrored.record.spec.clone();
        for (field, value) in fields.as_object().expect("an object") {
            spec[field] = value.clone();
        }

        self.append_to_transcript(|| format!("apply {key} with {fields}"));
        self.send_command_for_record(key, Command::Apply(ApplyRequest::new(&key.kind, name, spec)));
    }

    fn send_command_for_record(&mut self, key: &RecordKey, command: Command) {
        let Some(mirrored) = self.audit.mirror.get(key) else { return };
        self.send_command_in_project(mirrored.record.project.clone(), command);
    }

    pub(super) fn retry_pipeline_run(&mut self) {
        let finished_runs = self.audit.mirror.of_kind("pipeline-run").filter(|it| it.has_ended);
        let Some(key) = self.rng.choose(finished_runs.map(|it| it.key.clone())) else { return };
        let retries = self.audit.mirror.get(&key).and_then(|it| it.record.spec["retries"].as_u64());
        self.update_spec(&key, &json!({ "retries": retries.unwrap_or(0) + 1 }));
    }

    pub(super) fn respond_to_callback(&mut self) {
        let callbacks = self.audit.mirror.of_kind("pipeline-run").flat_map(|run| {
            let steps = run.record.status["steps"].as_object().into_iter().flatten();
            let waiting_steps = steps.filter(|(_, step)| step["state"] == "waiting");
            waiting_steps.filter_map(|(_, step)| Some((run.key.clone(), step["token"].as_str()?)))
        });
        let Some((run, token)) = self.rng.choose(callbacks) else { return };

        let response = match self.is_settling || !self.rng.one_in(5) {
            true => json!({}),
            false => json!({ "failure": "no" }),
        };
        let apply = ApplyRequest::new("pipeline-answer", token.parse().expect("a name"), response);
        self.send_command_for_record(&run, Command::Apply(apply));
    }

    /// Reports that a gateway has `waiting` queued requests for a random replica set.
    pub(super) fn report_demand(&mut self, waiting: u64) {
        let replica_sets = self.audit.mirror.of_kind("replicas").filter(|it| !it.has_ended);
        let Some(name) = self.rng.choose(replica_sets.map(|it| it.record.name.clone())) else {
            return;
        };
        let demands = [(name, RequestLoad { waiting, running: 0.0 })].into();
        self.feed(LeaderInput::Demand { source: "gateway".into(), demands });
    }
}
