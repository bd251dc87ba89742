//! Authenticates workers that have their own certificate and key instead of the cluster token. Such
//! a worker can only open its session and check whether a workload has ended.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use api::protocol::command::{ApplyRequest, Command, Precondition};
use api::protocol::connect::{REVOKED_KEY, TOKEN_KEY};
use api::protocol::session::{TaskEvent, WorkerMessage};
use api::protocol::tenant::IsolationSupport;
use api::records::Workload;
use api::spec::WorkloadSpec;
use api::{Name, lock, pb};
use coordinator_core::Records;
use coordinator_core::kinds::team::identity::{CredentialHashes, IdentitySpec};
use coordinator_core::kinds::team::{self, WorkerIdentity};
use coordinator_core::kinds::{Kind, RecordOf};
use gateway::WorkerCertificate;
use serde::de::IgnoredAny;
use serde_json::json;
use store::{WorkerKey, fingerprint};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};
use tracing::warn;

use crate::rpc::status::rejection_status;

/// How far a session's set of known workloads may exceed the total record count. Beyond that,
/// workloads that are no longer in Raft are removed from the set.
const MAX_STALE_WORKLOADS: usize = 1024;

/// The credentials presented by a caller that claims to be a worker.
#[derive(Clone, Debug)]
pub(crate) struct WorkerClaim {
    pub(crate) worker: Name,
    hashes: CredentialHashes,
    /// The workloads for which this worker is known to have had a task.
    workloads: Arc<Mutex<BTreeSet<Name>>>,
}

impl WorkerClaim {
    /// Returns `None` if the request carries no worker key.
    pub(crate) fn from_request<T>(request: &Request<T>) -> Option<Self> {
        let key = WorkerKey::parse(request.metadata().get(TOKEN_KEY)?.to_str().ok()?)?;
        let certificate = request.extensions().get::<WorkerCertificate>();
        let certificate = certificate.map(|it| fingerprint(&it.0)).unwrap_or_default();
        let hashes = CredentialHashes { key: key.hash, certificate };
        Some(Self { worker: key.worker, hashes, workloads: Arc::default() })
    }

    /// Verifies the credentials and returns the worker's identity record.
    pub(crate) fn verify(&self, records: &Records) -> Result<RecordOf<WorkerIdentity>, Status> {
        let name = &self.worker;
        let Some(identity) = team::read::<WorkerIdentity>(records, name.as_str()) else {
            let mut status = Status::unauthenticated(format!(
                "worker `{name}` was revoked, or belongs to another cluster: join again in an empty folder, or get new \
                 files with `cluster certs --workers {name}`"
            ));
            status.metadata_mut().insert(REVOKED_KEY, MetadataValue::from_static("1"));
            return Err(status);
        };

        if !identity.spec.accepts(&self.hashes) {
            let credential_kind =
                if identity.spec.has_key(&self.hashes.key) { "certificate" } else { "key" };
            return Err(Status::unauthenticated(format!(
                "the {credential_kind} is not the current one for worker `{name}`: copy all three \
                 files that `cluster certs --workers {name} --renew` writes"
            )));
        }
        Ok(identity)
    }

    /// Records that the leader gave this worker a task of `workload`.
    pub(crate) fn record_assignment(&self, workload: &Name) {
        lock(&self.workloads).insert(workload.clone());
    }

    /// Removes log lines and checkpoints for workloads that this worker does not run. The leader
    /// checks other reports against its placements.
    pub(crate) fn filter_message(&self, message: &mut WorkerMessage, records: &Records) {
        match message {
            WorkerMessage::Logs { task, lines } if !self.runs_workload(&task.workload, records) => {
                lines.clear()
            }
            WorkerMessage::Task { task, event: TaskEvent::Saved { checkpoint } }
                if checkpoint.is_some() && !self.runs_workload(&task.workload, records) =>
            {
                warn!(worker = %self.worker, %task, "ignored a checkpoint of a task that does not belong to the worker");
                *checkpoint = None;
            }
            _ => {}
        }
    }

    fn runs_workload(&self, workload: &Name, records: &Records) -> bool {
        let is_placed = |kind| {
            let entry = records.get_live(kind, workload.as_str());
            let record =
                entry.and_then(|it| serde_json::from_slice::<Workload<IgnoredAny>>(&it.json).ok());
            record.is_some_and(|it| {
                it.status.gang.iter().any(|placement| placement.worker == self.worker)
            })
        };

        let mut known_workloads = lock(&self.workloads);
        if known_workloads.len() > records.count_all() + MAX_STALE_WORKLOADS {
            let is_live = |id: &str| {
                WorkloadSpec::KINDS.iter().any(|kind| records.get_live(kind, id).is_some())
            };
            known_workloads.retain(|id| id == workload || is_live(id.as_str()));
        }

        // The task may have been started in an earlier session.
        known_workloads.contains(workload)
            || (WorkloadSpec::KINDS.into_iter().any(is_placed)
                && known_workloads.insert(workload.clone()))
    }

    /// Restricts a worker's key to the project that the worker first serves, if the worker cannot
    /// sandbox its jobs. That project's jobs can read the key, so it must not give access to other
    /// projects. Returns the command that records the restriction.
    pub(crate) fn pin_to_project(
        &self,
        identity: RecordOf<WorkerIdentity>,
        isolation: &IsolationSupport,
    ) -> Result<Option<Command>, Status> {
        let worker = &self.worker;
        match &identity.spec.project {
            Some(project) if isolation.project.as_ref() != Some(project) => {
                return Err(Status::permission_denied(format!(
                    "the key of worker `{worker}` serves only project `{project}`, whose jobs could read it: start it with \
                     `--project {project}`, or run `cluster revoke {worker}` and join again"
                )));
            }
            None if !isolation.can_confine && isolation.project.is_some() => {}
            _ => return Ok(None),
        }

        let spec = json!(IdentitySpec { project: isolation.project.clone(), ..identity.spec });
        let apply = ApplyRequest::new(WorkerIdentity::NAME, worker.clone(), spec);
        Ok(Some(Command::Apply(ApplyRequest {
            expected: Precondition::Revision(identity.revision),
            ..apply
        })))
    }

    /// Returns the command that invalidates the worker's previous credentials, if it has presented
    /// its new ones.
    pub(crate) fn finish_renewal_command(
        &self,
        identity: RecordOf<WorkerIdentity>,
    ) -> Option<Command> {
        identity.spec.previous.as_ref().filter(|_| identity.spec.current == self.hashes)?;
        let spec = json!(IdentitySpec { previous: None, ..identity.spec });
        let apply = ApplyRequest::new(WorkerIdentity::NAME, identity.name, spec);
        Some(Command::Apply(ApplyRequest {
            expected: Precondition::Revision(identity.revision),
            ..apply
        }))
    }
}

/// Verifies a session's claim, and returns the label that identifies the worker in its tasks'
/// credentials. The label is empty for a worker that uses the cluster token.
pub(crate) fn verified_label(
    claim: Option<&WorkerClaim>,
    records: &Records,
) -> Result<String, Status> {
    let identity = claim.map(|claim| claim.verify(records)).transpose()?;
    Ok(identity.as_ref().map(WorkerIdentity::label).unwrap_or_default())
}

/// Returns whether a command could revoke a worker's identity, and so end its session.
pub(crate) fn can_revoke(command: &Command) -> bool {
    match command {
        Command::Delete { kind, .. } | Command::Apply(ApplyRequest { kind, .. }) => {
            kind == WorkerIdentity::NAME
        }
        _ => false,
    }
}

/// Handles the lookup that a worker makes before deleting a workload's folder, revealing only the
/// phase and submission time. Returns `None` for any other command.
pub(crate) fn handle_worker_lookup(
    records: &Records,
    command: &Command,
) -> Option<Result<pb::ExecuteReply, Status>> {
    let Command::Get { kind, id } = command else { return None };
    let id = id.strip_prefix('@').filter(|_| WorkloadSpec::KINDS.contains(&kind.as_str()))?;

    let result = records.read::<Workload<IgnoredAny>>(kind, id);
    if let Err(error) = records.check_archive_reads() {
        return Some(Err(rejection_status(error.into())));
    }

    Some(match result {
        Ok(Some((_, workload))) => {
            let status = json!({ "phase": workload.status.phase, "submitted_ms": workload.status.submitted_ms });
            let json = json!({ "record": { "status": status } });
            Ok(pb::ExecuteReply { json: json.to_string().into_bytes(), notices: Vec::new() })
        }
        Ok(None) => Err(Status::not_found("no such workload")),
        Err(_) => Err(Status::internal("its record cannot be read")),
    })
}

#[cfg(test)]
mod tests {
    use api::protocol::session::{LogLine, LogStream};
    use api::{Generation, Rank, TaskId};

    use super::*;

    #[test]
    fn a_worker_adds_lines_only_to_the_logs_of_its_own_workloads() {
        let name = |text: &str| text.parse::<Name>().expect("a name");
        let claim = WorkerClaim {
            worker: name("w1"),
            hashes: CredentialHashes::default(),
            workloads: Arc::default(),
        };
        (0..MAX_STALE_WORKLOADS)
            .for_each(|number| claim.record_assignment(&name(&format!("former-{number}"))));
        claim.record_assignment(&name("own"));

        for (workload, expected) in [("own", 1), ("other", 0)] {
            let task =
                TaskId { workload: name(workload), generation: Generation(1), rank: Rank(0) };
            let line =
                LogLine { sequence: 0, time_ms: 0, stream: LogStream::Stdout, text: "a".into() };
            let mut message = WorkerMessage::Logs { task, lines: vec![line] };
            claim.filter_message(&mut message, &Records::default());
            assert!(
                matches!(message, WorkerMessage::Logs { lines, .. } if lines.len() == expected)
            );
        }

        assert_eq!(*lock(&claim.workloads), BTreeSet::from([name("own")]));
    }
}
