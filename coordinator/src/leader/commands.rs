//! Executes commands on the leader. Commands that change something go to the leader's queue and are answered
//! after the commit. Commands that only read use the newest records.
//!
//! Before either, a majority confirms that this coordinator still leads, so no answer is outdated.

use std::sync::Arc;

use api::audit::Who;
use api::caller::{Caller, Proof, Role};
use api::config::StoreSection;
use api::protocol::command::{COMMAND_BYTES_MAX, Command};
use api::protocol::query::{Condition, Operator, Page, Query, Wanted};
use api::records::{KIND_JOB, KIND_WORKLOAD, Workload};
use api::spec::Spec;
use api::spec::command::KIND_COMMAND;
use api::tracking::KIND_ANY_RUN;
use api::{Generation, JobSpec, pb};
use coordinator_core::kinds::team::{Key, Project};
use coordinator_core::kinds::{KINDS, Kind, run};
use coordinator_core::leader::name_to_claim;
use coordinator_core::ownership::{Ownership, cluster_tag};
use coordinator_core::rights::{Action, Rights};
use coordinator_core::{RecordKey, Records, Refusal};
use tonic::Status;

use crate::audit::{AuditLog, AuditRecorder};
use crate::flight::{FlightLogCollector, WantedStacks};
use crate::index::Index;
use crate::leader::attempts::in_time;
use crate::leader::gc::GarbageCollector;
use crate::leader::leadership::Leadership;
use crate::leader::shared_store::adoption::Adoption;
use crate::leader::shared_store::{ownership, search};
use crate::leader::{cost, hub_tokens};
use crate::raft_node::RaftHandle;
use crate::rpc::entrance::{Entrance, USER_CHARS_MAX};
use crate::rpc::peers::Peers;
use crate::rpc::renewal::Renewal;
use crate::rpc::reply::{find, find_any, listed, recorded, to_json};
use crate::rpc::short_names::shorten;
use crate::rpc::status::refused;

/// Longest request id.
const REQUEST_ID_MAX: usize = 64;

/// Checks a job against the schema of its algorithm. The error is a message for the user.
pub type Validate = Arc<dyn Fn(&JobSpec) -> Result<(), String> + Send + Sync>;

/// What commands need.
pub(crate) struct Commands {
    pub(crate) raft: RaftHandle,
    pub(crate) index: Index,
    pub(crate) gc: GarbageCollector,
    pub(crate) flight_logs: Arc<FlightLogCollector>,
    pub(crate) validate: Validate,
    pub(crate) audit_log: AuditLog,
    pub(crate) audit_recorder: AuditRecorder,
    pub(crate) store: StoreSection,
    pub(crate) peers: Arc<Peers>,
    pub(crate) token_file: std::path::PathBuf,
}

impl Commands {
    /// Executes one command.
    pub(crate) async fn execute(
        &self,
        entrance: &Entrance,
        leadership: Leadership,
        mut caller: Caller,
        request: pb::ExecuteRequest,
    ) -> Result<pb::ExecuteReply, Status> {
        let mut command = parse(&request.command_json)?;
        let request_id = request_id(command.name(), &request.request_id)?;
        // Clients of earlier releases name only a user.
        if caller.proof == Proof::Token && caller.user.is_empty() {
            caller.user = request.user.unwrap_or_default().chars().take(USER_CHARS_MAX).collect();
        }
        self.raft.confirm().await.map_err(|_| crate::rpc::status::leadership_lost())?;
        let (what, records) = (command.name(), self.raft.records());
        if matches!(caller.proof, Proof::Worker(_))
            && let Some(answer) = crate::rpc::identity::answer(&records, &command)
        {
            return answer;
        }
        let rights = entrance.rights(&caller, what)?;
        // Before anything is done for it. The leader decides about changes again, with what is not committed yet.
        let mut resolved = command.clone();
        rights.resolve(&records, &mut resolved).map_err(refused)?;
        let project = match rights.allow_command(&records, &resolved) {
            Err(Refusal::Denied(denied)) => {
                return Err(entrance.refuse(&rights.caller, what, &target(&resolved), denied));
            }
            allowed => allowed.unwrap_or_else(|_| rights.project().to_owned()),
        };
        if rights.are_roles_on
            && let Some(sealed) =
                hub_tokens::seal(self.raft.keys(), &project, &request.command_json)?
        {
            command = parse(&sealed)?;
        }
        let _held = match &command {
            Command::Register { fact, .. } => Some(self.gc.hold(&fact.key).await),
            _ => None,
        };
        match &command {
            Command::Submit { spec: Spec::Job(job), .. } => {
                job.validate().map_err(|error| Status::invalid_argument(error.to_string()))?;
                (self.validate)(job).map_err(Status::invalid_argument)?;
            }
            Command::Resume { .. } => self.check_own_files(&records, &resolved).await?,
            Command::Apply(apply) if apply.kind == Project::NAME => {
                self.check_project_name(&records, apply.name.as_str()).await?;
            }
            Command::StoredRuns { filter } => {
                let records = Records::clone(&records);
                let found = search::find(&self.flight_logs.store, &records, &rights, filter).await;
                let found = found.map_err(|error| Status::unavailable(error.to_string()))?;
                return reply(to_json(&found));
            }
            Command::Adopt(request) => {
                if let Spec::Job(job) = &request.spec {
                    (self.validate)(job).map_err(Status::invalid_argument)?;
                }
                let adoption = Adoption {
                    store: self.flight_logs.store.clone(),
                    records,
                    leadership,
                    caller: rights.caller,
                    request_id: self::request_id(what, &request.token)?,
                    request: (**request).clone(),
                };
                return reply(to_json(&adoption.poll()?));
            }
            Command::QueueAdopted { .. } => {
                return Err(Status::invalid_argument(
                    "only the leader sends this command: use `adopt`",
                ));
            }
            Command::Get { kind, id } => {
                return self.get(entrance, &rights, &leadership, kind, id).await;
            }
            Command::List { kind, id_prefix } => {
                leadership.journal.prepare_list(&leadership, &[kind]).await?;
                let mut all = self.index.all(&self.raft, kind.clone(), id_prefix.clone()).await?;
                let records = self.raft.records();
                all.retain(|found| rights.sees(&records, kind, &found.json));
                records.sound().map_err(|fault| refused(fault.into()))?;
                return reply(to_json(&all.iter().map(recorded).collect::<Result<Vec<_>, _>>()?));
            }
            Command::Query(query) => {
                leadership.journal.prepare_list(&leadership, &query.kinds).await?;
                let (mut query, mut own) = (query.clone(), rights.clone());
                if let Some(project) =
                    rights.project_of_filter(&records, &query).map_err(refused)?
                {
                    own.caller.project = project;
                }
                own.narrow(&mut query);
                let page = self.index.page(&self.raft, &query).await;
                return reply(page.map(|page| shorten(&rights, page)));
            }
            Command::Audit { request } => {
                // A follower asks every second, which would keep repeated events from being combined.
                if request.search.as_ref().is_none_or(|search| search.after.is_none()) {
                    self.audit_recorder.hurry().await;
                }
                return reply(to_json(&self.audit_log.page(&leadership, request).await?));
            }
            Command::Demand { source, demands } => {
                return reply(to_json(&leadership.demand(source.clone(), demands.clone()).await?));
            }
            Command::Queued { node, folders } => {
                leadership.reporters.hear(*node, folders);
                return reply(to_json(&()));
            }
            Command::Renewal { subject, step } => {
                let renewal = Renewal {
                    entrance,
                    peers: &self.peers,
                    leadership: &leadership,
                    token_file: &self.token_file,
                    has_store_role: !self.store.s3.role.is_empty(),
                    caller: &rights.caller,
                    request_id: &request_id,
                    subject: *subject,
                };
                return reply(to_json(&renewal.take(*step).await?));
            }
            Command::Whoami => {
                return reply(to_json(&Rights {
                    store_uri: entrance.store_uri.clone(),
                    store_prefix: rights.prefix(),
                    cluster_tag: cluster_tag(&records),
                    cluster_mark: Ownership::of(&records).map(|ownership| ownership.mark),
                    ..rights
                }));
            }
            Command::Seal { name, value } => {
                return reply(to_json(&entrance.seal(rights.project(), name, value)?));
            }
            Command::Delete { kind, name, .. } if kind == Project::NAME => {
                if let Err(status) = self.check_empty(name).await {
                    let who = Who { project: name.clone(), ..Who::from(&rights.caller) };
                    entrance.audit.refused(who, what, &target(&command), status.message());
                    return Err(status);
                }
            }
            Command::Cost { request } => {
                let report = cost::report(&self.raft, &leadership, rights, request.clone());
                return reply(to_json(&report.await?));
            }
            Command::Cleanup { rules } => {
                let items = cost::dry_run(&self.raft, &rights, rules.clone(), &entrance.store_uri);
                return reply(to_json(&items.await?));
            }
            Command::Queue => {
                let mut view = leadership.queue().await?;
                view.retain(|project| rights.has(Role::Viewer, project));
                return reply(to_json(&view));
            }
            Command::Workers | Command::AllWorkers => {
                let mut workers =
                    leadership.workers(matches!(command, Command::AllWorkers)).await?;
                let may_read =
                    |id: &str| rights.allow(&records, Action::Workload(Role::Viewer, id)).is_ok();
                for worker in &mut workers {
                    worker
                        .tasks
                        .retain(|task| may_read(task.split('/').next().unwrap_or_default()));
                }
                return reply(to_json(&workers));
            }
            Command::Flight { job, generation, stacks } => {
                let key = entrance.find(
                    &rights,
                    what,
                    (&[KIND_JOB, KIND_COMMAND][..], job.as_str()),
                    |records| job_key(records, job),
                )?;
                return self
                    .flight(&leadership, &format!("@{}", key.id), *generation, *stacks)
                    .await;
            }
            _ => {}
        }
        let makes_key = matches!(&command, Command::Apply(apply) if apply.kind == Key::NAME);
        let notices = match command {
            Command::Submit { .. } | Command::Apply(_) | Command::Resume { .. } => {
                let may_read =
                    |uri: &str| rights.allow(&records, Action::Address(Role::Viewer, uri)).is_ok();
                store::unnamed::notices(&self.store, &request.command_json, &may_read)
            }
            _ => Vec::new(),
        };
        if let Some(name) = name_to_claim(&records, &resolved) {
            let is_granted = ownership::claim(&self.flight_logs.store, &records, &name).await;
            leadership.answer_claim(name, is_granted).await;
        }
        let answer = leadership.request(rights.caller.clone(), command, request_id).await?;
        let json = shorten(&rights, entrance.answer(&rights, what, makes_key, answer)?);
        Ok(pb::ExecuteReply { json, notices })
    }

    /// Refuses the name of a removed project whose files are still in place. A new project would inherit them.
    async fn check_project_name(&self, records: &Records, name: &str) -> Result<(), Status> {
        let Some(own) = Ownership::of(records).filter(|_| Project::is_removed(records, name))
        else {
            return Ok(());
        };
        let is_kept =
            store::ownership::is_project_kept(&self.flight_logs.store, &own.mark, name).await;
        if is_kept.map_err(|error| Status::unavailable(error.to_string()))? {
            return Err(Status::failed_precondition(format!(
                "the files of the removed project `{name}` are still in place, because other clusters use the store: \
                 choose another name"
            )));
        }
        Ok(())
    }

    /// Refuses to resume a run whose folder in the store is another cluster's.
    async fn check_own_files(&self, records: &Records, command: &Command) -> Result<(), Status> {
        let Command::Resume { name, .. } = command else { return Ok(()) };
        let Ok(RecordKey { id, .. }) = job_key(records, name) else { return Ok(()) };

        let own = Ownership::of(records);
        let is_foreign = ownership::is_foreign(&self.flight_logs.store, own.as_ref(), &id);
        if in_time(ownership::CLAIM_WAIT, is_foreign).await.unwrap_or(false) {
            return Err(Status::failed_precondition(format!(
                "`jobs/{id}` in this store belongs to another cluster: correct `store.uri`, or submit the job again"
            )));
        }
        Ok(())
    }

    /// Only the index knows whether archived records belong to a project.
    async fn check_empty(&self, project: &str) -> Result<(), Status> {
        let query = Query {
            kinds: KINDS.iter().map(|kind| kind.name().to_owned()).collect(),
            filter: vec![Condition::new("project", Operator::Equal, project)],
            limit: Some(1),
            wanted: Wanted::Cells(Vec::new()),
            ..Query::default()
        };
        let page = serde_json::from_slice(&self.index.page(&self.raft, &query).await?);
        let page: Page<serde_json::Value> =
            page.map_err(|error| Status::internal(error.to_string()))?;
        // The core has a better message for the default project.
        let Some(first) = page.records.first().filter(|_| project != api::records::DEFAULT_PROJECT)
        else {
            return Ok(());
        };
        let id = first.record["id"].as_str().unwrap_or_default();
        Err(refused(Project::not_empty(project, &first.kind, id)))
    }

    async fn get(
        &self,
        entrance: &Entrance,
        rights: &Rights,
        leadership: &Leadership,
        kind: &str,
        id: &str,
    ) -> Result<pb::ExecuteReply, Status> {
        let records = self.raft.records();
        let key = entrance.find(rights, "get", (&[kind][..], id), |records| match kind {
            KIND_WORKLOAD => Ok(find_any(records, id)?.0),
            KIND_ANY_RUN => run::find(records, id).map_err(refused),
            _ => find(records, kind, id),
        })?;
        let found = leadership.journal.get(&key).await?;
        // A client that learns of a run's end may delete the cluster next.
        leadership.descriptions.flush_if_ended(&key, &found.json).await;
        let mut answer = listed(&key, &found)?;
        if kind == KIND_ANY_RUN {
            let inherited = run::is_in_discarded(&records, &found.json);
            answer.is_discarded = inherited.map_err(refused)?;
        }
        reply(to_json(&answer).map(|json| shorten(rights, json)))
    }

    async fn flight(
        &self,
        leadership: &Leadership,
        name: &str,
        generation: Option<Generation>,
        stacks: bool,
    ) -> Result<pb::ExecuteReply, Status> {
        let job = find_job(&self.raft.records(), name)?;
        let stacks = if stacks { WantedStacks::Live } else { WantedStacks::Kept };
        reply(to_json(&self.flight_logs.report(leadership, &job, generation, stacks).await?))
    }
}

/// What a command is about, for the audit log.
pub(crate) fn target(command: &Command) -> String {
    match command {
        Command::Submit { spec, .. } => format!("{}/{}", spec.kind(), spec.name()),
        Command::Apply(apply) => format!("{}/{}", apply.kind, apply.name),
        Command::Tag { kind, name, .. }
        | Command::Stop { kind, name }
        | Command::Delete { kind, name, .. } => {
            format!("{kind}/{name}")
        }
        Command::Resume { name, .. } => format!("{KIND_WORKLOAD}/{name}"),
        Command::Adopt(request) => format!("{KIND_WORKLOAD}/{}", request.id),
        Command::QueueAdopted { run } => format!("{KIND_WORKLOAD}/{}", run.id),
        Command::Register { name, .. } => format!("{}/{name}", api::records::KIND_MODEL),
        Command::Drain { worker, .. }
        | Command::Undrain { worker }
        | Command::ForgetWorker { worker } => format!("worker/{worker}"),
        Command::Renewal { subject, .. } => subject.command().to_owned(),
        Command::Log(log) => format!("run/{}", log.run),
        Command::Experiment(edit) => {
            let name = edit.id.as_deref().or(edit.title.as_deref());
            format!("experiment/{}", name.unwrap_or_default())
        }
        _ => String::new(),
    }
}

/// The key of the job with this name or id, or else of the command.
fn job_key(records: &Records, name: &str) -> Result<RecordKey, Status> {
    let command = |missing| find(records, KIND_COMMAND, name).map_err(|_| missing);
    find(records, KIND_JOB, name).or_else(command)
}

fn find_job(records: &Records, name: &str) -> Result<Workload<Spec>, Status> {
    let key = job_key(records, name)?;
    let job = records.read::<Workload<Spec>>(&key.kind, &key.id);
    let job = job.map_err(|error| Status::internal(error.to_string()))?;
    job.map(|(_, job)| job).ok_or_else(|| Status::not_found("it was deleted"))
}

fn reply(json: Result<Vec<u8>, Status>) -> Result<pb::ExecuteReply, Status> {
    json.map(|json| pb::ExecuteReply { json, notices: Vec::new() })
}

fn parse(json: &[u8]) -> Result<Command, Status> {
    if json.len() > COMMAND_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "the command has {} bytes: expected at most {COMMAND_BYTES_MAX}",
            json.len()
        )));
    }
    serde_json::from_slice(json).map_err(|error| {
        Status::invalid_argument(format!("this coordinator cannot read the command: {error}"))
    })
}

/// The id under which a request is remembered. It begins with the command, so that it differs from the
/// leader's own ids and from those of other commands.
pub(crate) fn request_id(command: &str, id: &str) -> Result<String, Status> {
    let legal =
        !id.is_empty() && id.len() <= REQUEST_ID_MAX && id.bytes().all(|b| b.is_ascii_graphic());
    if !legal {
        return Err(Status::invalid_argument(format!(
            "request_id: expected 1 to {REQUEST_ID_MAX} printable characters"
        )));
    }
    Ok(format!("client-{command}-{id}"))
}
