//! Executes commands on the leader. Commands that write go to the leader's queue, and get their
//! response after the commit. Read-only commands use the latest records.
//!
//! In both cases a majority first confirms that this coordinator still leads, so no response is
//! stale.

use std::sync::Arc;

use api::audit::AuditActor;
use api::caller::{AuthMethod, Caller, Role};
use api::config::StoreSection;
use api::protocol::command::{Command, MAX_COMMAND_BYTES};
use api::protocol::query::{Condition, Operator, Query, QueryPage, QueryProjection};
use api::records::{KIND_JOB, KIND_WORKLOAD, Workload};
use api::spec::WorkloadSpec;
use api::spec::address::{SpecAddress, collect_addresses};
use api::spec::command::KIND_COMMAND;
use api::tracking::KIND_ANY_RUN;
use api::{Generation, JobSpec, pb};
use coordinator_core::kinds::team::{ApiKey, Project};
use coordinator_core::kinds::{KINDS, Kind, hooks_for, run};
use coordinator_core::leader::name_to_claim;
use coordinator_core::ownership::{StoreOwnership, cluster_tag};
use coordinator_core::permissions::{AccessRequest, Permissions};
use coordinator_core::records::MIN_REMEMBERED_REQUESTS;
use coordinator_core::{RecordKey, Records, Rejection};
use tonic::Status;

use crate::audit::{AuditLog, AuditRecorder};
use crate::flight::{FlightLogCollector, StackSelection};
use crate::index::RecordIndex;
use crate::leader::attempts::with_timeout;
use crate::leader::gc::GarbageCollector;
use crate::leader::leadership::LeaderHandle;
use crate::leader::shared_store::adoption::RunAdoption;
use crate::leader::shared_store::{ownership, search};
use crate::leader::{changed_data, cost, hub_tokens};
use crate::profile::query_profile;
use crate::raft_node::RaftHandle;
use crate::rpc::authenticator::{Authenticator, MAX_USER_CHARS};
use crate::rpc::peers::PeerClients;
use crate::rpc::renewal::SecretRotation;
use crate::rpc::reply::{find_key, find_workload, to_json, to_listed_record, to_versioned_record};
use crate::rpc::short_names::shorten_names;
use crate::rpc::status::rejection_status;
use crate::task_handlers::TaskHandlers;

/// Maximum length of a client's request id.
const MAX_REQUEST_ID_LEN: usize = 64;

/// Checks a job against the schema of its algorithm. The error is a message for the user.
pub type JobValidator = Arc<dyn Fn(&JobSpec) -> Result<(), String> + Send + Sync>;

/// Executes client commands, and holds the services that they need.
pub(crate) struct CommandExecutor {
    pub(crate) raft: RaftHandle,
    pub(crate) index: RecordIndex,
    pub(crate) gc: GarbageCollector,
    pub(crate) flight_logs: Arc<FlightLogCollector>,
    pub(crate) validate_job: JobValidator,
    pub(crate) audit_log: AuditLog,
    pub(crate) audit_recorder: AuditRecorder,
    pub(crate) store: StoreSection,
    pub(crate) handlers: TaskHandlers,
    pub(crate) peers: Arc<PeerClients>,
    pub(crate) token_file: std::path::PathBuf,
}

impl CommandExecutor {
    /// Executes one command. If the client repeats it after a long wait, `repeated_since` is an
    /// index that the log had reached before the first attempt.
    pub(crate) async fn execute(
        &self,
        authenticator: &Authenticator,
        leadership: LeaderHandle,
        mut caller: Caller,
        request: pb::ExecuteRequest,
        repeated_since: Option<u64>,
    ) -> Result<pb::ExecuteReply, Status> {
        let mut command = parse_command(&request.command_json)?;
        let request_id = scoped_request_id(command.name(), &request.request_id)?;
        // The cluster token names no user, so take the one from the request.
        if caller.auth_method == AuthMethod::Token && caller.user.is_empty() {
            caller.user = request.user.unwrap_or_default().chars().take(MAX_USER_CHARS).collect();
        }

        self.raft.confirm_leadership().await.map_err(|_| crate::rpc::status::leadership_lost())?;
        let command_name = command.name();
        let records = self.raft.records();
        if matches!(caller.auth_method, AuthMethod::Worker(_))
            && let Some(response) = crate::rpc::identity::handle_worker_lookup(&records, &command)
        {
            return response;
        }

        let permissions = authenticator.permissions(&caller, command_name)?;
        // Authorize before doing any work. The leader checks writes again, against its uncommitted
        // state.
        let mut resolved_command = command.clone();
        permissions
            .resolve_command_names(&records, &mut resolved_command)
            .map_err(rejection_status)?;
        let project = match permissions.authorize_command(&records, &resolved_command) {
            Err(Rejection::Denied(denied)) => {
                return Err(authenticator.reject(
                    &permissions.caller,
                    command_name,
                    &audit_target(&resolved_command),
                    denied,
                ));
            }
            result => result.unwrap_or_else(|_| permissions.project().to_owned()),
        };

        // Encrypt any secret variables in the command before it is stored.
        if let Some(encrypted_json) =
            hub_tokens::encrypt_tokens(self.raft.keys(), &project, &request.command_json)?
        {
            command = parse_command(&encrypted_json)?;
        }

        // Keep the garbage collector from deleting a model's folder while the model is being
        // registered.
        let _gc_guard = match &command {
            Command::Register { fact, .. } => Some(self.gc.lock_folder(&fact.key).await),
            _ => None,
        };
        // Arms that do not return only validate the command, which then goes to the leader's queue.
        match &command {
            Command::Submit { spec: WorkloadSpec::Job(job), .. } => {
                job.validate().map_err(|error| Status::invalid_argument(error.to_string()))?;
                (self.validate_job)(job).map_err(Status::invalid_argument)?;
            }
            Command::Resume { .. } => {
                self.check_run_folder_owned(&records, &resolved_command).await?;
                // The error names the data, so it is only for a caller who may resume the run.
                if permissions.authorize_command(&records, &resolved_command).is_ok() {
                    self.check_data_unchanged(&records, &resolved_command).await?;
                }
            }
            Command::Apply(apply) if apply.kind == Project::NAME => {
                self.check_project_name(&records, apply.name.as_str()).await?;
            }
            Command::Apply(apply) => {
                (hooks_for(&apply.kind).check_request)(&records, apply)
                    .map_err(Status::failed_precondition)?;
            }
            Command::StoredRuns { filter } => {
                let records = Records::clone(&records);
                let stored_runs = search::find_stored_runs(
                    &self.flight_logs.store,
                    &records,
                    &permissions,
                    filter,
                )
                .await;
                let stored_runs =
                    stored_runs.map_err(|error| Status::unavailable(error.to_string()))?;
                return json_reply(to_json(&stored_runs));
            }
            Command::Adopt(request) => {
                if let WorkloadSpec::Job(job) = &request.spec {
                    (self.validate_job)(job).map_err(Status::invalid_argument)?;
                }
                let adoption = RunAdoption {
                    store: self.flight_logs.store.clone(),
                    store_config: self.store.clone(),
                    records,
                    leadership,
                    caller: permissions.caller,
                    request_id: scoped_request_id(command_name, &request.token)?,
                    request: (**request).clone(),
                };
                return json_reply(to_json(&adoption.start_or_poll()?));
            }
            Command::QueueAdopted { .. } => {
                return Err(Status::invalid_argument(
                    "only the leader can send this command: use `adopt`",
                ));
            }
            Command::Get { kind, id } => {
                return self.get_record(authenticator, &permissions, &leadership, kind, id).await;
            }
            Command::List { kind, id_prefix } => {
                leadership.journal.prepare_list(&leadership, &[kind]).await?;
                let mut matching_records =
                    self.index.list_all(&self.raft, kind.clone(), id_prefix.clone()).await?;
                let records = self.raft.records();
                matching_records
                    .retain(|record| permissions.can_read(&records, kind, &record.json));
                records.check_archive_reads().map_err(|error| rejection_status(error.into()))?;
                return json_reply(to_json(
                    &matching_records
                        .iter()
                        .map(to_versioned_record)
                        .collect::<Result<Vec<_>, _>>()?,
                ));
            }
            Command::Query(query) => {
                leadership.journal.prepare_list(&leadership, &query.kinds).await?;
                let mut query = query.clone();
                let mut scoped_permissions = permissions.clone();
                if let Some(project) =
                    permissions.project_of_filter(&records, &query).map_err(rejection_status)?
                {
                    scoped_permissions.caller.project = project;
                }
                scoped_permissions.restrict_query(&mut query);
                let page = self.index.query_page(&self.raft, &query).await;
                return json_reply(page.map(|page| shorten_names(&permissions, page)));
            }
            Command::Audit { request } => {
                // A client that tails the log polls every second. Flushing that often would keep
                // repeated events from being aggregated.
                if request.search.as_ref().is_none_or(|search| search.after.is_none()) {
                    self.audit_recorder.flush().await;
                }
                return json_reply(to_json(&self.audit_log.read_page(&leadership, request).await?));
            }
            Command::Demand { source, demands } => {
                return json_reply(to_json(
                    &leadership.report_demand(source.clone(), demands.clone()).await?,
                ));
            }
            Command::AnnouncePool { valid_for } => {
                return json_reply(to_json(
                    &leadership.announce_pool(valid_for.as_millis()).await?,
                ));
            }
            Command::Queued { node, folders } => {
                leadership.reporters.record_report(*node, folders);
                return json_reply(to_json(&()));
            }
            Command::Renewal { subject, step } => {
                check_late_repeat(&records, &request_id, repeated_since)?;
                let rotation = SecretRotation {
                    authenticator,
                    peers: &self.peers,
                    leadership: &leadership,
                    token_file: &self.token_file,
                    has_store_role: !self.store.s3.role.is_empty(),
                    caller: &permissions.caller,
                    request_id: &request_id,
                    secret_kind: *subject,
                };
                return json_reply(to_json(&rotation.execute_action(*step).await?));
            }
            Command::Whoami => {
                return json_reply(to_json(&Permissions {
                    store_uri: authenticator.store_uri.clone(),
                    store_prefix: permissions.project_prefix(),
                    cluster_tag: cluster_tag(&records),
                    cluster_marker: StoreOwnership::from_records(&records)
                        .map(|ownership| ownership.marker),
                    ..permissions
                }));
            }
            Command::Seal { name, value } => {
                return json_reply(to_json(&authenticator.encrypt_secret(
                    permissions.project(),
                    name,
                    value,
                )?));
            }
            Command::Delete { kind, name, .. } if kind == Project::NAME => {
                if let Err(status) = self.check_project_empty(name).await {
                    let actor = AuditActor {
                        project: name.clone(),
                        ..AuditActor::from(&permissions.caller)
                    };
                    authenticator.audit.record_refusal(
                        actor,
                        command_name,
                        &audit_target(&command),
                        status.message(),
                    );
                    return Err(status);
                }
            }
            Command::Cost { request } => {
                let report = cost::report(&self.raft, &leadership, permissions, request.clone());
                return json_reply(to_json(&report.await?));
            }
            Command::Cleanup { rules } => {
                let items = cost::preview_cleanup(
                    &self.raft,
                    &permissions,
                    rules.clone(),
                    &authenticator.store_uri,
                );
                return json_reply(to_json(&items.await?));
            }
            Command::Queue => {
                let mut queue = leadership.list_queue().await?;
                queue.retain(|project| permissions.has_role(Role::Viewer, project));
                return json_reply(to_json(&queue));
            }
            Command::Workers | Command::AllWorkers => {
                let mut workers =
                    leadership.list_workers(matches!(command, Command::AllWorkers)).await?;
                let may_read = |id: &str| {
                    permissions
                        .authorize(&records, AccessRequest::Workload(Role::Viewer, id))
                        .is_ok()
                };
                for worker in &mut workers {
                    // A task id starts with its workload's id, followed by `/`.
                    worker
                        .tasks
                        .retain(|task| may_read(task.split('/').next().unwrap_or_default()));
                }
                return json_reply(to_json(&workers));
            }
            Command::Flight { job, generation, stacks } => {
                let key = authenticator.resolve_name(
                    &permissions,
                    command_name,
                    &[KIND_JOB, KIND_COMMAND],
                    job.as_str(),
                    |records| job_key(records, job),
                )?;
                return self
                    .flight_report(&leadership, &format!("@{}", key.id), *generation, *stacks)
                    .await;
            }
            Command::Profile { generation, ranks, request, .. } => {
                let job = find_profiled_job(&records, &permissions, &resolved_command)?;
                let collector = &self.flight_logs;
                let progress =
                    query_profile(collector, &leadership, &job, *generation, ranks, *request);
                return json_reply(to_json(&progress.await?));
            }
            _ => {}
        }

        check_late_repeat(&records, &request_id, repeated_since)?;

        let creates_api_key =
            matches!(&command, Command::Apply(apply) if apply.kind == ApiKey::NAME);
        let notices = match command {
            Command::Submit { .. } | Command::Apply(_) | Command::Resume { .. } => {
                let may_read = |uri: &str| {
                    permissions.authorize(&records, AccessRequest::Uri(Role::Viewer, uri)).is_ok()
                };
                store::unlisted_buckets::notices_for_request(
                    &self.store,
                    &request.command_json,
                    &written_uris(&command),
                    &may_read,
                )
                .map_err(Status::invalid_argument)?
            }
            _ => Vec::new(),
        };

        // Several clusters may share the store, so reserve the new workload's name there first.
        if let Some(name) = name_to_claim(&records, &resolved_command) {
            let is_granted = ownership::claim_name(&self.flight_logs.store, &records, &name).await;
            leadership.report_claim_result(name, is_granted).await;
        }

        let response = leadership.request(permissions.caller.clone(), command, request_id).await?;
        let json = shorten_names(
            &permissions,
            authenticator.finalize_response(
                &permissions,
                command_name,
                creates_api_key,
                response,
            )?,
        );
        Ok(pb::ExecuteReply { json, notices })
    }

    /// Rejects the name of a removed project whose files are still in place, because a new project
    /// would inherit them.
    async fn check_project_name(&self, records: &Records, name: &str) -> Result<(), Status> {
        let Some(store_ownership) =
            StoreOwnership::from_records(records).filter(|_| Project::is_removed(records, name))
        else {
            return Ok(());
        };

        let has_leftover_files = store::ownership::is_project_retained(
            &self.flight_logs.store,
            &store_ownership.marker,
            name,
        )
        .await;
        if has_leftover_files.map_err(|error| Status::unavailable(error.to_string()))? {
            return Err(Status::failed_precondition(format!(
                "the files of the removed project `{name}` are still in place, because other clusters use the store: \
                 choose another name"
            )));
        }
        Ok(())
    }

    /// Rejects resuming a run whose store folder belongs to another cluster.
    async fn check_run_folder_owned(
        &self,
        records: &Records,
        command: &Command,
    ) -> Result<(), Status> {
        let Command::Resume { name, .. } = command else { return Ok(()) };
        let Ok(RecordKey { id, .. }) = job_key(records, name) else { return Ok(()) };

        let store_ownership = StoreOwnership::from_records(records);
        let is_foreign = ownership::is_owned_by_other_cluster(
            &self.flight_logs.store,
            store_ownership.as_ref(),
            &id,
        );
        if with_timeout(ownership::CLAIM_TIMEOUT, is_foreign).await.unwrap_or(false) {
            return Err(Status::failed_precondition(format!(
                "`jobs/{id}` in this store belongs to another cluster: correct `store.uri`, or submit the job again"
            )));
        }
        Ok(())
    }

    /// Rejects resuming a command workload on changed data, unless the request allows it.
    async fn check_data_unchanged(
        &self,
        records: &Arc<Records>,
        command: &Command,
    ) -> Result<(), Status> {
        let Command::Resume { name, spec, allow_changed_data: false } = command else {
            return Ok(());
        };
        // The leader's queue reports an unknown name.
        let Ok(workload) = find_job(records, name) else { return Ok(()) };
        let check = changed_data::check_workload(
            Arc::clone(records),
            self.handlers.clone(),
            self.store.clone(),
            workload,
            spec.clone(),
        );
        Box::pin(check).await
    }

    /// Checks that a project has no records. Only the index knows which archived records belong to
    /// it.
    async fn check_project_empty(&self, project: &str) -> Result<(), Status> {
        let query = Query {
            kinds: KINDS.iter().map(|kind| kind.name().to_owned()).collect(),
            filter: vec![Condition::new("project", Operator::Equal, project)],
            limit: Some(1),
            projection: QueryProjection::Fields(Vec::new()),
            ..Query::default()
        };

        let page = serde_json::from_slice(&self.index.query_page(&self.raft, &query).await?);
        let page: QueryPage<serde_json::Value> =
            page.map_err(|error| Status::internal(error.to_string()))?;

        // Let the default project pass: `coordinator_core` rejects its deletion with a better
        // message.
        let Some(first) = page.records.first().filter(|_| project != api::records::DEFAULT_PROJECT)
        else {
            return Ok(());
        };
        let id = first.record["id"].as_str().unwrap_or_default();
        Err(rejection_status(Project::not_empty_error(project, &first.kind, id)))
    }

    async fn get_record(
        &self,
        authenticator: &Authenticator,
        permissions: &Permissions,
        leadership: &LeaderHandle,
        kind: &str,
        id: &str,
    ) -> Result<pb::ExecuteReply, Status> {
        let records = self.raft.records();
        let key =
            authenticator.resolve_name(permissions, "get", &[kind], id, |records| match kind {
                KIND_WORKLOAD => Ok(find_workload(records, id)?.0),
                KIND_ANY_RUN => run::find(records, id).map_err(rejection_status),
                _ => find_key(records, kind, id),
            })?;

        let record = leadership.journal.get_record(&key).await?;
        // If the run has ended, write its description to the object store before responding. A
        // client that sees the run finish may delete the cluster next.
        leadership.descriptions.flush_if_ended(&key, &record.json).await;

        let mut response = to_listed_record(&key, &record)?;
        if kind == KIND_ANY_RUN {
            let is_in_discarded_experiment = run::is_experiment_discarded(&records, &record.json);
            response.is_discarded = is_in_discarded_experiment.map_err(rejection_status)?;
        }
        json_reply(to_json(&response).map(|json| shorten_names(permissions, json)))
    }

    /// Builds a report from the job's flight logs, which hold each rank's recent operations.
    async fn flight_report(
        &self,
        leadership: &LeaderHandle,
        name: &str,
        generation: Option<Generation>,
        wants_live_stacks: bool,
    ) -> Result<pb::ExecuteReply, Status> {
        let job = find_job(&self.raft.records(), name)?;
        let stacks = if wants_live_stacks { StackSelection::Live } else { StackSelection::Stored };
        json_reply(to_json(&self.flight_logs.report(leadership, &job, generation, stacks).await?))
    }
}

/// Returns the resource that a command targets, for the audit log.
pub(crate) fn audit_target(command: &Command) -> String {
    match command {
        Command::Submit { spec, .. } => format!("{}/{}", spec.kind(), spec.name()),
        Command::Apply(apply) => format!("{}/{}", apply.kind, apply.name),
        Command::Tag { kind, name, .. }
        | Command::Stop { kind, name }
        | Command::Delete { kind, name, .. } => {
            format!("{kind}/{name}")
        }
        Command::Resume { name, .. } | Command::Profile { job: name, .. } => {
            format!("{KIND_WORKLOAD}/{name}")
        }
        Command::Adopt(request) => format!("{KIND_WORKLOAD}/{}", request.id),
        Command::QueueAdopted { run, .. } => format!("{KIND_WORKLOAD}/{}", run.id),
        Command::Register { name, .. } => format!("{}/{name}", api::records::KIND_MODEL),
        Command::Drain { worker, .. }
        | Command::Undrain { worker }
        | Command::ForgetWorker { worker } => format!("worker/{worker}"),
        Command::Renewal { subject, .. } => subject.subcommand_name().to_owned(),
        Command::Log(log) => format!("run/{}", log.run),
        Command::Experiment(edit) => {
            let name = edit.id.as_deref().or(edit.title.as_deref());
            format!("experiment/{}", name.unwrap_or_default())
        }
        _ => String::new(),
    }
}

/// Returns the key of the job with this name or id. Falls back to command workloads, which run a
/// user's own program.
fn job_key(records: &Records, name: &str) -> Result<RecordKey, Status> {
    let find_command = |not_found| find_key(records, KIND_COMMAND, name).map_err(|_| not_found);
    find_key(records, KIND_JOB, name).or_else(find_command)
}

fn find_job(records: &Records, name: &str) -> Result<Workload<WorkloadSpec>, Status> {
    let key = job_key(records, name)?;
    let job = records.read::<Workload<WorkloadSpec>>(&key.kind, &key.id);
    let job = job.map_err(|error| Status::internal(error.to_string()))?;
    job.map(|(_, job)| job).ok_or_else(|| Status::not_found("it was deleted"))
}

/// Returns the job of a [`Command::Profile`] whose name is resolved. The command never reaches the
/// leader's second permission check, so any error of this one is final.
fn find_profiled_job(
    records: &Records,
    permissions: &Permissions,
    command: &Command,
) -> Result<Workload<WorkloadSpec>, Status> {
    permissions.authorize_command(records, command).map_err(rejection_status)?;
    let Command::Profile { job, .. } = command else { unreachable!("only called for a profile") };
    find_job(records, job)
}

/// Returns the URIs that a command's work writes to, including the work that it creates later.
fn written_uris(command: &Command) -> Vec<String> {
    let mut addresses = match command {
        Command::Submit { spec, .. } => collect_addresses(spec).unwrap_or_default(),
        Command::Apply(apply) => vec![SpecAddress::Record(apply.clone())],
        _ => Vec::new(),
    };

    let mut uris = Vec::new();
    while let Some(address) = addresses.pop() {
        match address {
            SpecAddress::Written(uri) => uris.push(uri),
            SpecAddress::Record(apply) => {
                let kind = coordinator_core::kinds::by_name(&apply.kind);
                let nested = kind.and_then(|kind| kind.addresses(&apply.spec).ok());
                addresses.extend(nested.unwrap_or_default());
            }
            _ => {}
        }
    }
    uris
}

fn json_reply(json: Result<Vec<u8>, Status>) -> Result<pb::ExecuteReply, Status> {
    json.map(|json| pb::ExecuteReply { json, notices: Vec::new() })
}

fn parse_command(json: &[u8]) -> Result<Command, Status> {
    if json.len() > MAX_COMMAND_BYTES {
        return Err(Status::invalid_argument(format!(
            "the command has {} bytes: expected at most {MAX_COMMAND_BYTES}",
            json.len()
        )));
    }

    serde_json::from_slice(json).map_err(|error| {
        Status::invalid_argument(format!("this coordinator cannot read the command: {error}"))
    })
}

/// Rejects a repeated change if the cluster may have applied it and then forgotten its request id.
fn check_late_repeat(
    records: &Records,
    request_id: &str,
    repeated_since: Option<u64>,
) -> Result<(), Status> {
    // The other half is a margin for the entries that are committed before this request's turn.
    const MAX_ENTRIES: u64 = MIN_REMEMBERED_REQUESTS as u64 / 2;

    let Some(first_index) = repeated_since else { return Ok(()) };
    let entry_count = records.applied_index().saturating_sub(first_index);
    if entry_count <= MAX_ENTRIES || records.request_outcome(request_id).is_some() {
        return Ok(());
    }
    // Clients react to `Aborted` by making their change again, under a new request id.
    Err(Status::data_loss(
        "the request waited so long that the cluster cannot tell whether it was applied: check, \
         and run the command again if it was not",
    ))
}

/// Returns the id under which a request is deduplicated. The id includes the command name, so that
/// it differs from the leader's own ids and from those of other commands.
pub(crate) fn scoped_request_id(command: &str, id: &str) -> Result<String, Status> {
    let is_valid = !id.is_empty()
        && id.len() <= MAX_REQUEST_ID_LEN
        && id.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_valid {
        return Err(Status::invalid_argument(format!(
            "request_id: expected 1 to {MAX_REQUEST_ID_LEN} printable characters"
        )));
    }

    Ok(format!("client-{command}-{id}"))
}

#[cfg(test)]
mod tests {
    use coordinator_core::Transaction;

    use super::*;

    #[test]
    fn a_late_repeat_is_rejected_only_if_its_id_may_be_forgotten() {
        let mut records = Records::default();
        let last_index = 2 * MIN_REMEMBERED_REQUESTS as u64;
        for index in 1..=last_index {
            let transaction =
                Transaction { request_id: format!("r{index}"), ..Transaction::default() };
            let _ = records.apply(index, &transaction);
        }

        let is_accepted = |id: &str, since| check_late_repeat(&records, id, since).is_ok();
        let rejection = check_late_repeat(&records, "r1", Some(0)).expect_err("forgotten");
        assert_eq!(rejection.code(), tonic::Code::DataLoss);
        assert!(is_accepted(&format!("r{last_index}"), Some(0)), "remembered");
        assert!(is_accepted("new", Some(last_index - 10)), "too recent to be forgotten");
        assert!(is_accepted("new", None), "a first attempt");
    }
}
