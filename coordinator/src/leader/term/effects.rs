//! Executes the *effects* of committed decisions: the I/O that the leader's state machine requests.

use std::sync::Arc;

use api::diagnosis::stacks::StackDump;
use api::ids::Step;
use api::protocol::events::{CheckpointInfo, JobEvent};
use api::protocol::session::{Assignment, CoordinatorMessage, RankOrder};
use api::records::{DEFAULT_PROJECT, Workload};
use api::{Generation, Name, WorkloadSpec};
use coordinator_core::flight::{best_evidence, find_suspect};
use coordinator_core::kinds::team;
use coordinator_core::store_move::StoreBase;
use coordinator_core::{Effect, LeaderInput, Records, SessionId};
use tonic::Status;
use tracing::{debug, info};

use super::{LeaderTerm, TermEnded};
use crate::flight::StackSelection;
use crate::http::store_keys;
use crate::leader::adopt::find_unrecorded;
use crate::leader::hub_tokens;
use crate::leader::shared_store::ownership;
use crate::rpc::identity;

/// Returns the store key of the folder in which a project's jobs share prepared data.
fn prepared_folder(records: &Records, project: &str) -> Option<String> {
    let created_ms = match project {
        DEFAULT_PROJECT => 0,
        _ => team::read::<team::Project>(records, project).map_or(0, |it| it.created_ms),
    };
    let marker = StoreBase::from_records(records)?.marker;
    Some(store::keys::project_prepared_data(&marker, project, created_ms))
}

/// Returns whether the effect starts a replica for asynchronous inference. The store folder for its
/// request queue must be assigned before it starts.
pub(super) fn starts_async_replica(effect: &Effect) -> bool {
    let Effect::Send { message: CoordinatorMessage::Start { assignment, .. }, .. } = effect else {
        return false;
    };
    matches!(&**assignment, Assignment::Serve(serve) if serve.serving.asynchronous.is_some())
}

impl LeaderTerm {
    /// Executes an effect. `version` is the version of the records that were committed with it.
    pub(super) fn execute_effect(&mut self, effect: Effect, version: u64) -> Result<(), TermEnded> {
        match effect {
            Effect::Send { session, message } => self.send_to_worker(session, message)?,
            Effect::CloseSession { session, reason } => {
                if let Some(handle) = self.sessions.remove(&session) {
                    info!(session = session.0, reason, "closing a worker session");
                    handle.close(Status::aborted(reason));
                }
            }
            Effect::Publish { job, event } => {
                // Drop the secrets of a workload that is no longer active. Even a user's own
                // program has a secret, because its processes may turn out to be training ranks.
                if let JobEvent::Status(status) = &event
                    && !status.phase.is_active()
                {
                    self.secrets.remove_up_to(&job, status.generation);
                }
                let version = matches!(event, JobEvent::Status(_)).then_some(version);
                self.leadership.feeds.publish(&job, event, version);
            }
            Effect::Adopt { job, generation, after } => {
                self.adopt_unrecorded_checkpoints(job, generation, after)
            }
            Effect::Diagnose { job, generation } => self.diagnose_hang(job, generation),
            Effect::CollectGarbage { job, ended_generation } => {
                self.options.gc.request_collection(job, ended_generation)
            }
            Effect::Delete { owner, workload, model } => {
                self.options.gc.delete_objects(owner, workload, model)
            }
            Effect::StartTask { ticket, owner, mut task } => {
                hub_tokens::decrypt_task_tokens(
                    self.options.raft.keys(),
                    &self.records,
                    &owner,
                    &mut task,
                );
                self.tasks.start(self.leadership.clone(), ticket, owner, task);
            }
            Effect::PlaceTask { ticket, placement } => {
                self.tasks.assign_placement(ticket, placement, &self.sessions)
            }
            Effect::CancelTask { ticket } => self.tasks.cancel(ticket),
            Effect::ForgetSecret { job, generation } => self.secrets.remove_up_to(&job, generation),
        }
        Ok(())
    }

    /// Fills in a message's secrets and tenant (the task's project and its access), and sends it to
    /// a worker.
    pub(super) fn send_to_worker(
        &mut self,
        session: SessionId,
        mut message: CoordinatorMessage,
    ) -> Result<(), TermEnded> {
        if let CoordinatorMessage::Start { task, tenant, assignment, .. } = &mut message {
            let url = || self.options.http.get();
            *tenant = coordinator_core::tenant::for_workload(&self.records, &task.workload, url)
                .map(Box::new);
            if let (Assignment::Serve(serve), Some(_)) = (assignment.as_mut(), tenant.as_ref())
                && serve.serving.asynchronous.is_some()
            {
                serve.queue_key =
                    crate::queues::queue_folder_of(self.options.raft.clone(), &task.workload);
            }

            coordinator_core::hub_tokens::add_secrets(assignment);
            let generation = assignment.generation();
            let mut secret = || self.secrets.get_or_create(&task.workload, generation);
            match assignment.as_mut() {
                Assignment::Train(train) => train.secret = secret()?,
                Assignment::Command(command) => command.secret = Some(secret()?),
                Assignment::Serve(_) => {}
            }
        }

        if let CoordinatorMessage::Deliver { task, order: RankOrder::Regroup(regroup) } =
            &mut message
        {
            regroup.secret = self.secrets.get_or_create(&task.workload, regroup.generation)?;
        }

        let Some(handle) = self.sessions.get(&session) else {
            debug!(session = session.0, "dropped a command for a closed session");
            return Ok(());
        };

        if let CoordinatorMessage::Start { task, assignment, tenant, secrets, .. } = &mut message {
            // A worker with an invalid identity is about to have its session closed.
            let Ok(worker) = identity::verified_label(handle.claim.as_ref(), &self.records) else {
                return Ok(());
            };

            let find_record = |kind| self.records.get_live(kind, task.workload.as_str());
            let record = WorkloadSpec::KINDS.into_iter().find_map(find_record);
            let workload = record
                .and_then(|it| serde_json::from_slice::<Workload<WorkloadSpec>>(&it.json).ok());
            if let (Assignment::Train(train), Some(job)) = (&mut **assignment, &workload) {
                train.prepared_folder = prepared_folder(&self.records, job.project());
            }

            let keys = self.options.raft.keys();
            let created_ms = workload.map_or(0, |it| it.status.submitted_ms);
            if let Some(tenant) = tenant.as_mut()
                && let Some(dialect) = &self.options.store_policy_dialect
            {
                store_keys::fit_policy_limit(
                    dialect,
                    tenant,
                    &self.options.store_uri,
                    task,
                    assignment,
                );
                let name = handle.claim.as_ref().map(|claim| &claim.worker);
                tenant.grant = store_keys::sign_grant(keys, task, assignment, name);
            }

            let project = tenant.as_ref().map(|it| it.project.as_str());
            let task_secrets =
                store::build_task_secrets(keys, task, assignment, created_ms, project, &worker);
            *secrets = Some(Box::new(task_secrets));
            handle.claim.iter().for_each(|claim| claim.record_assignment(&task.workload));
        }

        handle.send(message);
        Ok(())
    }

    /// Reserves in the shared object store the workload names that the last decision requested. The
    /// results come back as inputs.
    pub(super) fn start_name_claims(&mut self) {
        for name in self.leader.take_claim_requests() {
            let store = self.options.flight_logs.store.clone();
            let records = self.options.raft.records();
            let leadership = self.leadership.clone();
            tokio::spawn(async move {
                let is_granted = ownership::claim_name(&store, &records, &name).await;
                leadership.report_claim_result(name, is_granted).await;
            });
        }
    }

    /// Closes the sessions of workers whose identity is no longer valid. Their tasks count as lost
    /// when their leases expire.
    pub(super) fn close_revoked_sessions(&mut self) {
        let records = &self.records;
        self.sessions.retain(|_, handle| {
            let identity_check = identity::verified_label(handle.claim.as_ref(), records);
            identity_check.map_err(|status| handle.close(status)).is_ok()
        });
    }

    /// Compares the flight logs (recent operations) of a hanging job's ranks, to find the stuck
    /// rank. The result comes back as an input.
    fn diagnose_hang(&self, job: Name, generation: Generation) {
        let records = self.options.raft.records();
        let read_workload =
            |kind| records.read::<Workload<WorkloadSpec>>(kind, job.as_str()).ok().flatten();
        let Some((_, record)) = WorkloadSpec::KINDS.into_iter().find_map(read_workload) else {
            return;
        };

        let flight_logs = Arc::clone(&self.options.flight_logs);
        let leadership = self.leadership.clone();
        tokio::spawn(async move {
            let (suspect, mut text) =
                match flight_logs.report(&leadership, &record, None, StackSelection::None).await {
                    Ok(report) => {
                        let suspect = find_suspect(&report.findings);
                        let text =
                            best_evidence(&report.findings, suspect).map(ToString::to_string);
                        let text = text.unwrap_or_else(|| "the flight logs show no cause".into());
                        (suspect, text)
                    }
                    Err(status) => (None, format!("no flight logs: {}", status.message())),
                };

            // Capture the suspect rank's stacks now, because it is killed afterwards. `true` also
            // saves them to the store.
            let dumps = match suspect {
                None => Ok(Vec::new()),
                suspect_rank => {
                    flight_logs
                        .query_stacks(&leadership, &job, generation, suspect_rank, true)
                        .await
                }
            };
            let dumps = dumps.unwrap_or_default();
            if let Some(stack_summary) = dumps.first().and_then(StackDump::summary) {
                text = format!("{text}; its {stack_summary}");
            }

            // If the term has ended, the next leader repeats the diagnosis.
            leadership
                .report_effect_result(LeaderInput::Diagnosed { job, generation, suspect, text })
                .await;
        });
    }

    /// Searches the store for checkpoints that were completed but not recorded. The result comes
    /// back as an input.
    fn adopt_unrecorded_checkpoints(&self, job: Name, generation: Generation, after: Option<Step>) {
        let flight_logs = Arc::clone(&self.options.flight_logs);
        let leadership = self.leadership.clone();
        tokio::spawn(async move {
            let search_result = find_unrecorded(&flight_logs.store, &job, generation, after).await;
            let checkpoints = search_result.unwrap_or_else(|error| {
                let text = format!(
                    "the store cannot be searched for newer checkpoints ({error}): training continues \
                     from the last recorded one"
                );
                let note = JobEvent::Note { generation, rank: None, text, is_warning: false };
                leadership.feeds.publish(&job, note, None);
                Vec::<CheckpointInfo>::new()
            });

            // If the term has ended, the next leader searches again.
            leadership
                .report_effect_result(LeaderInput::Adopted { job, generation, checkpoints })
                .await;
        });
    }
}
