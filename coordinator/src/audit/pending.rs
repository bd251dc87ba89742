//! Audit events that are committed in Raft but not yet flushed to the store.

use api::audit::{AuditActor, AuditEvent, AuditOutcome, AuditSink};
use api::caller::{AuthMethod, Caller};
use api::protocol::command::Command;
use coordinator_core::kinds::team::{self, ApiKey};
use coordinator_core::permissions::{Permissions, project_of, project_of_workload};
use coordinator_core::{
    Millis, RecordKey, RecordWrite, Records, Rejection, Transaction, locate_record,
};
use serde::Deserialize;
use tonic::Status;

use crate::leader::commands::audit_target;

/// Each record of this kind holds a list of events. Its id is the number of events before it.
const KIND_PENDING_AUDIT: &str = "audit";
/// Maximum number of events that may pile up in Raft while the store is failing.
const MAX_PENDING_EVENTS: u64 = 200_000;
/// The kinds that grant permissions. Their specs contain no secrets, and are included in the audit
/// entry.
const ACCESS_CONTROL_KINDS: [&str; 6] = ["user", "key", "project", "bucket", "roles", "places"];

/// Returns the pending records with their events, oldest first.
pub(super) fn read_batches(
    records: &Records,
) -> impl Iterator<Item = Result<(RecordKey, Vec<AuditEvent>), String>> {
    records.list_live(KIND_PENDING_AUDIT, "").map(|(key, stored_record)| {
        match serde_json::from_slice(&stored_record.json) {
            Ok(events) => Ok((key.clone(), events)),
            Err(error) => Err(format!("cannot read record `{key}`: {error}")),
        }
    })
}

/// Returns the approximate number of pending events.
pub(super) fn count(records: &Records) -> u64 {
    let last = records
        .list_live(KIND_PENDING_AUDIT, "")
        .last()
        .and_then(|(key, _)| key.id.parse::<u64>().ok());
    last.zip(first_event_number(records)).map_or(0, |(last, first)| last + 1 - first)
}

fn first_event_number(records: &Records) -> Option<u64> {
    records.list_live(KIND_PENDING_AUDIT, "").next()?.0.id.parse().ok()
}

/// Appends audit events during one leader term.
pub(crate) struct AuditAppender {
    next_event_number: u64,
}

impl AuditAppender {
    pub(crate) fn new(records: &Records) -> Self {
        let last = records.list_live(KIND_PENDING_AUDIT, "").last();
        let end = last.and_then(|(key, stored_record)| {
            let events = serde_json::from_slice::<Vec<AuditEvent>>(&stored_record.json);
            Some(key.id.parse::<u64>().ok()? + events.map_or(1, |events| events.len() as u64))
        });
        Self { next_event_number: end.unwrap_or(0) }
    }

    /// Returns the writes that append `events`.
    pub(crate) fn append(&mut self, records: &Records, events: &[AuditEvent]) -> Vec<RecordWrite> {
        if events.is_empty() {
            return Vec::new();
        }

        let key = RecordKey::new(KIND_PENDING_AUDIT, format!("{:020}", self.next_event_number));
        self.next_event_number += events.len() as u64;
        let write = RecordWrite::Put { key, json: serde_json::to_vec(events).unwrap_or_default() };
        [write].into_iter().chain(super::log::assign_folder(records)).collect()
    }

    /// Returns the writes that log a restore. Without them, nothing would show that entries were
    /// lost with the previous cluster.
    pub(crate) fn log_restore(mut self, records: &Records, backup: &str) -> Vec<RecordWrite> {
        let actor = AuditActor::unauthenticated("cluster", "");
        let target = format!("backup/{backup}");
        let detail = "changes after this backup are undone";
        self.append(
            records,
            &[AuditEvent::new(actor, AuditOutcome::Changed, "restore", &target, detail)],
        )
    }

    /// Rejects a command if too many events are pending. Stopping a workload and recording metrics
    /// are always allowed.
    pub(crate) fn check_backlog(&self, records: &Records, command: &Command) -> Result<(), Status> {
        let pending_count = first_event_number(records)
            .map_or(0, |first| self.next_event_number.saturating_sub(first));
        if pending_count < MAX_PENDING_EVENTS
            || matches!(command, Command::Stop { .. } | Command::Measure { .. })
        {
            return Ok(());
        }

        Err(Status::failed_precondition(format!(
            "{pending_count} entries of the audit log are waiting for the store, so nothing can \
             be changed: the leader's log says why the store is failing"
        )))
    }
}

/// The loggable parts of a command, captured before the leader decides on it. The rest is never
/// logged, because it may contain secrets.
pub(crate) struct AuditedCommand {
    caller: Caller,
    action: &'static str,
    target: String,
    detail: String,
    /// Whether a rejection message could quote a secret.
    may_quote_secret: bool,
}

impl AuditedCommand {
    /// Returns `None` for the leader's own bookkeeping commands.
    pub(crate) fn capture(caller: &Caller, command: &Command) -> Option<Self> {
        let detail = match command {
            Command::Measure { .. } => return None,
            Command::Apply(apply) if ACCESS_CONTROL_KINDS.contains(&apply.kind.as_str()) => {
                apply.spec.to_string()
            }
            Command::Apply(apply) if apply.kind == api::records::KIND_MODEL => {
                let edit = &apply.spec["edit"];
                let aliases = edit["aliases"].as_object().into_iter().flatten();
                let aliases = aliases.map(|(name, is_set)| {
                    format!("{}@{name}", if *is_set == true { '+' } else { '-' })
                });
                let approval = edit["approval"].as_str().map(str::to_owned);
                Vec::from_iter(approval.into_iter().chain(aliases)).join(" ")
            }
            Command::Tag { set, remove, .. } => {
                let set = set.keys().map(|name| format!("+{name}"));
                Vec::from_iter(set.chain(remove.iter().map(|name| format!("-{name}")))).join(" ")
            }
            _ => String::new(),
        };

        let may_quote_secret = match command {
            Command::Apply(apply) => !ACCESS_CONTROL_KINDS.contains(&apply.kind.as_str()),
            Command::Stop { .. } | Command::Delete { .. } => false,
            Command::Drain { .. } | Command::Undrain { .. } | Command::ForgetWorker { .. } => false,
            _ => true,
        };

        let caller = caller.clone();
        let action = command.name();
        Some(Self { caller, action, target: audit_target(command), detail, may_quote_secret })
    }

    /// Returns the event for the command's transaction. `records` is the state before that
    /// transaction.
    pub(crate) fn into_accepted_event(
        mut self,
        records: &Records,
        transaction: &Transaction,
    ) -> AuditEvent {
        let mut actor = AuditActor::from(&self.caller);
        if let Some(subject) = &transaction.subject {
            self.target = subject.to_string();
            actor.project = subject_project(records, transaction, subject).unwrap_or_default();
        }
        AuditEvent::new(actor, AuditOutcome::Changed, self.action, &self.target, &self.detail)
    }

    pub(crate) fn log_rejection(self, records: &Records, sink: &AuditSink, rejection: &Rejection) {
        let reason = match rejection {
            Rejection::Denied(denied) => denied.message.as_str(),
            Rejection::Exists(message)
            | Rejection::Conflict(message)
            | Rejection::Invalid(message)
                if !self.may_quote_secret =>
            {
                message.as_str()
            }
            Rejection::NotFound(_) => "not found",
            Rejection::Exists(_) | Rejection::Conflict(_) => "not possible in the current state",
            Rejection::Invalid(_) => "not valid",
            Rejection::Unavailable(_) => return,
        };

        let actor = rejected_actor(records, &self.caller, self.action, &self.target);
        sink.record_refusal(actor, self.action, &self.target, reason);
    }
}

/// Describes a rejected caller, with its user and the target's project (or else the caller's own).
/// Audit searches need both.
pub(crate) fn rejected_actor(
    records: &Records,
    caller: &Caller,
    action: &str,
    target: &str,
) -> AuditActor {
    // Archive reads are expensive and anybody can cause a rejection, so use only the live records.
    let records = &records.live_only();
    let mut actor = AuditActor::from(caller);
    if let AuthMethod::Key(id) = &caller.auth_method
        && let Some(key) = team::read::<ApiKey>(records, id)
    {
        actor.user = key.spec.user;
    }

    // Do not look up a submission's name. It could match an earlier workload in a different
    // project.
    let target_parts = target.split_once('/').filter(|_| action != "submit");
    let target_project = target_parts.and_then(|(kind, name)| match kind {
        "project" => Some(name.to_owned()),
        _ if team::CLUSTER_WIDE_KINDS.contains(&kind) => Some(String::new()),
        "run" | api::records::KIND_WORKLOAD => project_of_workload(records, name),
        _ => project_of(records, kind, &locate_record(records, kind, name)?.id),
    });

    let caller_project = || {
        let permissions = Permissions::for_caller(records, caller, Millis(api::now_ms())).ok()?;
        match permissions.roles.len() == 1 && caller.project.is_empty() {
            true => permissions.roles.into_keys().next(),
            false => (action == "submit").then(|| permissions.project().to_owned()),
        }
    };
    AuditActor {
        project: target_project.or_else(caller_project).unwrap_or_else(|| caller.project.clone()),
        ..actor
    }
}

/// Returns the project of a record that a transaction writes or deletes.
fn subject_project(
    records: &Records,
    transaction: &Transaction,
    subject: &RecordKey,
) -> Option<String> {
    #[derive(Deserialize)]
    struct ProjectField {
        #[serde(default)]
        project: String,
    }

    match subject.kind.as_str() {
        "project" => return Some(subject.id.clone()),
        kind if team::CLUSTER_WIDE_KINDS.contains(&kind) || kind == api::records::KIND_WORKER => {
            return None;
        }
        _ => {}
    }

    let written_record = transaction.writes.iter().find_map(|write| match write {
        RecordWrite::Put { key, json } if key == subject => {
            serde_json::from_slice::<ProjectField>(json).ok()
        }
        _ => None,
    });
    match written_record {
        Some(envelope) => Some(api::records::project_name(&envelope.project).to_owned()),
        // `Records` remembers archive read errors. Use a clone, so that an error here does not
        // affect the leader's next decision.
        None => project_of(&records.clone(), &subject.kind, &subject.id),
    }
}
