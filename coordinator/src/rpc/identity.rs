//! Authenticates workers that have their own certificate and key instead of the cluster token. Such
//! a worker can only open its session and check whether a workload has ended.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use api::protocol::command::{Apply, Command, Expected};
use api::protocol::connect::{REVOKED_KEY, TOKEN_KEY};
use api::protocol::session::{TaskEvent, WorkerMessage};
use api::protocol::tenant::Isolation;
use api::records::Workload;
use api::spec::Spec;
use api::{Name, lock, pb};
use coordinator_core::Records;
use coordinator_core::kinds::team::identity::{Hashes, IdentitySpec};
use coordinator_core::kinds::team::{self, WorkerIdentity};
use coordinator_core::kinds::{Kind, RecordOf};
use gateway::WorkerCertificate;
use serde::de::IgnoredAny;
use serde_json::json;
use store::{WorkerKey, fingerprint};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};
use tracing::warn;

use crate::rpc::status::refused;

/// A session prunes workloads that are no longer in Raft once its set exceeds the record count by
/// this much.
const FORMER_MAX: usize = 1024;

/// The credentials presented by a caller that claims to be a worker.
#[derive(Clone, Debug)]
pub(crate) struct Claim {
    pub(crate) worker: Name,
    hashes: Hashes,
    /// The workloads for which this worker is known to have had a task.
    workloads: Arc<Mutex<BTreeSet<Name>>>,
}

impl Claim {
    /// Returns `None` if the request carries no worker key.
    pub(crate) fn of<T>(request: &Request<T>) -> Option<Self> {
        let key = WorkerKey::parse(request.metadata().get(TOKEN_KEY)?.to_str().ok()?)?;
        let certificate = request.extensions().get::<WorkerCertificate>();
        let certificate = certificate.map(|it| fingerprint(&it.0)).unwrap_or_default();
        let hashes = Hashes { key: key.hash, certificate };
        Some(Self { worker: key.worker, hashes, workloads: Arc::default() })
    }

    /// Verifies the credentials and returns the worker's identity record.
    pub(crate) fn check(&self, records: &Records) -> Result<RecordOf<WorkerIdentity>, Status> {
        let name = &self.worker;
        let Some(found) = team::read::<WorkerIdentity>(records, name.as_str()) else {
            let mut status = Status::unauthenticated(format!(
                "worker `{name}` was revoked, or belongs to another cluster: join again in an empty folder, or get new \
                 files with `cluster certs --workers {name}`"
            ));
            status.metadata_mut().insert(REVOKED_KEY, MetadataValue::from_static("1"));
            return Err(status);
        };

        if !found.spec.accepts(&self.hashes) {
            let what = if found.spec.has_key(&self.hashes.key) { "certificate" } else { "key" };
            return Err(Status::unauthenticated(format!(
                "the {what} is not the present one of worker `{name}`: copy all three files that `cluster certs --workers \
                 {name} --renew` writes"
            )));
        }
        Ok(found)
    }

    /// Records that the leader gave this worker a task of `workload`.
    pub(crate) fn give(&self, workload: &Name) {
        lock(&self.workloads).insert(workload.clone());
    }

    /// Removes log lines and checkpoints for workloads that this worker does not run. The leader
    /// checks other reports against its placements.
    pub(crate) fn confine(&self, message: &mut WorkerMessage, records: &Records) {
        match message {
            WorkerMessage::Logs { task, lines } if !self.has(&task.workload, records) => {
                lines.clear()
            }
            WorkerMessage::Task { task, event: TaskEvent::Saved { fact } }
                if fact.is_some() && !self.has(&task.workload, records) =>
            {
                warn!(worker = %self.worker, %task, "ignored a checkpoint of a task that is not the worker's");
                *fact = None;
            }
            _ => {}
        }
    }

    fn has(&self, workload: &Name, records: &Records) -> bool {
        let is_placed = |kind| {
            let found = records.get_live(kind, workload.as_str());
            let found =
                found.and_then(|it| serde_json::from_slice::<Workload<IgnoredAny>>(&it.json).ok());
            found.is_some_and(|it| it.status.gang.iter().any(|place| place.worker == self.worker))
        };

        let mut known = lock(&self.workloads);
        if known.len() > records.count_all() + FORMER_MAX {
            let is_live =
                |id: &str| Spec::KINDS.iter().any(|kind| records.get_live(kind, id).is_some());
            known.retain(|id| id == workload || is_live(id.as_str()));
        }

        // The task may have been started in an earlier session.
        known.contains(workload)
            || (Spec::KINDS.into_iter().any(is_placed) && known.insert(workload.clone()))
    }

    /// Pins a worker's key to its first project if the worker cannot confine jobs, because those
    /// jobs can read the key. Returns the command that records this.
    pub(crate) fn bind(
        &self,
        found: RecordOf<WorkerIdentity>,
        isolation: &Isolation,
    ) -> Result<Option<Command>, Status> {
        let worker = &self.worker;
        match &found.spec.project {
            Some(project) if isolation.project.as_ref() != Some(project) => {
                return Err(Status::permission_denied(format!(
                    "the key of worker `{worker}` serves only project `{project}`, whose jobs could read it: start it with \
                     `--project {project}`, or run `cluster revoke {worker}` and join again"
                )));
            }
            None if !isolation.can_confine && isolation.project.is_some() => {}
            _ => return Ok(None),
        }

        let spec = json!(IdentitySpec { project: isolation.project.clone(), ..found.spec });
        let apply = Apply::new(WorkerIdentity::NAME, worker.clone(), spec);
        Ok(Some(Command::Apply(Apply { expected: Expected::Revision(found.revision), ..apply })))
    }

    /// Returns the command that invalidates the worker's previous credentials, if it has presented
    /// its new ones.
    pub(crate) fn end_renewal(&self, found: RecordOf<WorkerIdentity>) -> Option<Command> {
        found.spec.former.as_ref().filter(|_| found.spec.present == self.hashes)?;
        let spec = json!(IdentitySpec { former: None, ..found.spec });
        let apply = Apply::new(WorkerIdentity::NAME, found.name, spec);
        Some(Command::Apply(Apply { expected: Expected::Revision(found.revision), ..apply }))
    }
}

/// Verifies a session's claim, and returns the label that identifies the worker in its tasks'
/// credentials. The label is empty for a worker that uses the cluster token.
pub(crate) fn label(claim: Option<&Claim>, records: &Records) -> Result<String, Status> {
    let found = claim.map(|claim| claim.check(records)).transpose()?;
    Ok(found.as_ref().map(WorkerIdentity::label).unwrap_or_default())
}

/// Returns whether a command could revoke a worker's identity, and so end its session.
pub(crate) fn can_revoke(command: &Command) -> bool {
    match command {
        Command::Delete { kind, .. } | Command::Apply(Apply { kind, .. }) => {
            kind == WorkerIdentity::NAME
        }
        _ => false,
    }
}

/// Handles the lookup that a worker makes before deleting a workload's folder, revealing only the
/// phase and submission time. Returns `None` for any other command.
pub(crate) fn answer(
    records: &Records,
    command: &Command,
) -> Option<Result<pb::ExecuteReply, Status>> {
    let Command::Get { kind, id } = command else { return None };
    let id = id.strip_prefix('@').filter(|_| Spec::KINDS.contains(&kind.as_str()))?;

    let found = records.read::<Workload<IgnoredAny>>(kind, id);
    if let Err(fault) = records.sound() {
        return Some(Err(refused(fault.into())));
    }

    Some(match found {
        Ok(Some((_, found))) => {
            let status =
                json!({ "phase": found.status.phase, "submitted_ms": found.status.submitted_ms });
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
        let claim =
            Claim { worker: name("w1"), hashes: Hashes::default(), workloads: Arc::default() };
        (0..FORMER_MAX).for_each(|number| claim.give(&name(&format!("former-{number}"))));
        claim.give(&name("own"));

        for (workload, expected) in [("own", 1), ("other", 0)] {
            let task =
                TaskId { workload: name(workload), generation: Generation(1), rank: Rank(0) };
            let line =
                LogLine { sequence: 0, time_ms: 0, stream: LogStream::Stdout, text: "a".into() };
            let mut message = WorkerMessage::Logs { task, lines: vec![line] };
            claim.confine(&mut message, &Records::default());
            assert!(
                matches!(message, WorkerMessage::Logs { lines, .. } if lines.len() == expected)
            );
        }

        assert_eq!(*lock(&claim.workloads), BTreeSet::from([name("own")]));
    }
}
