//! Audit events that are committed in Raft but not yet flushed to the store.

use api::audit::{Event, Outcome, Sink, Who};
use api::caller::{Caller, Proof};
use api::protocol::command::Command;
use coordinator_core::kinds::team::{self, Key};
use coordinator_core::rights::{Rights, project_of, project_of_workload};
use coordinator_core::{Millis, RecordKey, Records, Refusal, Transaction, Write, locate};
use serde::Deserialize;
use tonic::Status;

use crate::leader::commands::target;

/// Each record of this kind holds a list of events. Its id is the number of events before it.
const KIND: &str = "audit";
/// The most events that may pile up in Raft while the store is failing.
const PENDING_MAX: u64 = 200_000;
/// The kinds that grant permissions. Their specs contain no secrets, and are included in the audit
/// entry.
const OF_TEAM: [&str; 6] = ["user", "key", "project", "bucket", "roles", "places"];

/// Returns the pending records with their events, oldest first.
pub(super) fn read(
    records: &Records,
) -> impl Iterator<Item = Result<(RecordKey, Vec<Event>), String>> {
    records.live(KIND, "").map(|(key, found)| match serde_json::from_slice(&found.json) {
        Ok(events) => Ok((key.clone(), events)),
        Err(error) => Err(format!("cannot read record `{key}`: {error}")),
    })
}

/// Returns the approximate number of pending events.
pub(super) fn count(records: &Records) -> u64 {
    let last = records.live(KIND, "").last().and_then(|(key, _)| key.id.parse::<u64>().ok());
    last.zip(first(records)).map_or(0, |(last, first)| last + 1 - first)
}

fn first(records: &Records) -> Option<u64> {
    records.live(KIND, "").next()?.0.id.parse().ok()
}

/// Appends audit events during one leader term.
pub(crate) struct Appender {
    next: u64,
}

impl Appender {
    pub(crate) fn new(records: &Records) -> Self {
        let last = records.live(KIND, "").last();
        let end = last.and_then(|(key, found)| {
            let events = serde_json::from_slice::<Vec<Event>>(&found.json);
            Some(key.id.parse::<u64>().ok()? + events.map_or(1, |events| events.len() as u64))
        });
        Self { next: end.unwrap_or(0) }
    }

    /// Returns the writes that append `events`.
    pub(crate) fn append(&mut self, records: &Records, events: &[Event]) -> Vec<Write> {
        if events.is_empty() {
            return Vec::new();
        }

        let key = RecordKey::new(KIND, format!("{:020}", self.next));
        self.next += events.len() as u64;
        let write = Write::Put { key, json: serde_json::to_vec(events).unwrap_or_default() };
        [write].into_iter().chain(super::log::name_folder(records)).collect()
    }

    /// Returns the writes that log a restore. Without them, nothing would show that entries were
    /// lost with the previous cluster.
    pub(crate) fn restored(mut self, records: &Records, backup: &str) -> Vec<Write> {
        let (who, target) = (Who::unknown("cluster", ""), format!("backup/{backup}"));
        let detail = "changes after this backup are undone";
        self.append(records, &[Event::new(who, Outcome::Changed, "restore", &target, detail)])
    }

    /// Refuses a command if too many events are pending. Running workloads can always be stopped.
    pub(crate) fn check(&self, records: &Records, command: &Command) -> Result<(), Status> {
        let pending = first(records).map_or(0, |first| self.next.saturating_sub(first));
        if pending < PENDING_MAX
            || matches!(command, Command::Stop { .. } | Command::Measure { .. })
        {
            return Ok(());
        }

        Err(Status::failed_precondition(format!(
            "{pending} entries of the audit log wait for the store, so nothing can be changed: the \
             leader's log says why the store fails"
        )))
    }
}

/// The loggable parts of a command, captured before the leader decides on it. The rest is never
/// logged, because it may contain secrets.
pub(crate) struct Attempt {
    caller: Caller,
    action: &'static str,
    target: String,
    detail: String,
    /// Whether the message of a refusal could quote a secret.
    may_quote: bool,
}

impl Attempt {
    /// Returns `None` for the leader's own bookkeeping commands.
    pub(crate) fn of(caller: &Caller, command: &Command) -> Option<Self> {
        let detail = match command {
            Command::Measure { .. } => return None,
            Command::Apply(apply) if OF_TEAM.contains(&apply.kind.as_str()) => {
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

        let may_quote = match command {
            Command::Apply(apply) => !OF_TEAM.contains(&apply.kind.as_str()),
            Command::Stop { .. } | Command::Delete { .. } => false,
            Command::Drain { .. } | Command::Undrain { .. } | Command::ForgetWorker { .. } => false,
            _ => true,
        };

        let (caller, action) = (caller.clone(), command.name());
        Some(Self { caller, action, target: target(command), detail, may_quote })
    }

    /// Returns the event for the command's transaction. `records` is the state before that
    /// transaction.
    pub(crate) fn accepted(mut self, records: &Records, transaction: &Transaction) -> Event {
        let mut who = Who::from(&self.caller);
        if let Some(subject) = &transaction.subject {
            self.target = subject.to_string();
            who.project = project(records, transaction, subject).unwrap_or_default();
        }
        Event::new(who, Outcome::Changed, self.action, &self.target, &self.detail)
    }

    pub(crate) fn refused(self, records: &Records, sink: &Sink, refusal: &Refusal) {
        let reason = match refusal {
            Refusal::Denied(denied) => denied.message.as_str(),
            Refusal::Exists(why) | Refusal::Conflict(why) | Refusal::Invalid(why)
                if !self.may_quote =>
            {
                why.as_str()
            }
            Refusal::NotFound(_) => "not found",
            Refusal::Exists(_) | Refusal::Conflict(_) => "not possible in the present state",
            Refusal::Invalid(_) => "not valid",
            Refusal::Unavailable(_) => return,
        };

        let who = who_is_refused(records, &self.caller, self.action, &self.target);
        sink.refused(who, self.action, &self.target, reason);
    }
}

/// Describes a refused caller, with its user and the target's project (or else the caller's own).
/// Audit searches need both.
pub(crate) fn who_is_refused(records: &Records, caller: &Caller, what: &str, target: &str) -> Who {
    // Anybody can cause a refusal, so it must not read the archive.
    let (records, mut who) = (&records.live_only(), Who::from(caller));
    if let Proof::Key(id) = &caller.proof
        && let Some(key) = team::read::<Key>(records, id)
    {
        who.user = key.spec.user;
    }

    // A submission may share its name with an earlier workload, but not necessarily its project.
    let found = target.split_once('/').filter(|_| what != "submit");
    let found = found.and_then(|(kind, name)| match kind {
        "project" => Some(name.to_owned()),
        _ if team::SHARED.contains(&kind) => Some(String::new()),
        "run" | api::records::KIND_WORKLOAD => project_of_workload(records, name),
        _ => project_of(records, kind, &locate(records, kind, name)?.id),
    });

    let own = || {
        let rights = Rights::of(records, caller, Millis(api::now_ms())).ok()?;
        match rights.roles.len() == 1 && caller.project.is_empty() {
            true => rights.roles.into_keys().next(),
            false => (what == "submit").then(|| rights.project().to_owned()),
        }
    };
    Who { project: found.or_else(own).unwrap_or_else(|| caller.project.clone()), ..who }
}

/// Returns the project of a record that a transaction writes or deletes.
fn project(records: &Records, transaction: &Transaction, subject: &RecordKey) -> Option<String> {
    #[derive(Deserialize)]
    struct Envelope {
        #[serde(default)]
        project: String,
    }

    match subject.kind.as_str() {
        "project" => return Some(subject.id.clone()),
        kind if team::SHARED.contains(&kind) || kind == api::records::KIND_WORKER => return None,
        _ => {}
    }

    let written = transaction.writes.iter().find_map(|write| match write {
        Write::Put { key, json } if key == subject => serde_json::from_slice::<Envelope>(json).ok(),
        _ => None,
    });
    match written {
        Some(envelope) => Some(api::records::project_name(&envelope.project).to_owned()),
        // Clone the records, so that an archive read error here does not affect the next decision.
        None => project_of(&records.clone(), &subject.kind, &subject.id),
    }
}
