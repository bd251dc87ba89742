//! Hooks that make the leader treat one kind of record, or its children, specially. Most kinds need
//! none.

use std::borrow::Cow;

use api::ids::{ModelId, Name};
use api::records::AnyRecord;
use serde_json::Value;

use super::view::View;
use crate::decision::{Millis, Refusal};
use crate::draft::Draft;
use crate::records::Records;
use crate::transaction::RecordKey;

type Checked = Result<(), Refusal>;

/// The special cases of a record kind. A hook's writes go in the same transaction as the record.
#[derive(Debug)]
pub struct Hooks {
    /// Whether the kind defines permissions. Such a record cannot be stopped and refers to no
    /// record in a project.
    pub(crate) is_of_rights: bool,
    /// Whether the kind shares a namespace with jobs, so that a record and a job with the same name
    /// belong to the same project.
    pub(crate) shares_names_with_jobs: bool,
    /// Whether new records are refused while the project's budget blocks work. Jobs and commands
    /// wait instead.
    pub(crate) needs_budget: bool,
    /// Whether [`View::spent`] holds the spending of the project that has the record's name.
    pub(crate) sees_spending: bool,
    /// Returns the specification of an admitted record, or a reduced one with only the URIs that
    /// must be checked.
    pub(crate) references: fn(&AnyRecord) -> Cow<'_, Value>,
    /// Called after a request is admitted.
    pub(crate) applied: fn(&mut Draft, &Records, Applied<'_>) -> Checked,
    /// Called when the named record's status changes. Writes to other records do not trigger
    /// reconciliation of their readers.
    pub(crate) reconciled: fn(&mut Draft, &Records, &Name, [&Value; 2], Millis),
    /// Called when a user wants to delete the named record immediately, instead of once it is no
    /// longer used.
    pub(crate) check_unused: fn(&View<'_>, &str) -> Checked,
    /// Called when a user deletes a record.
    pub(crate) deleting: fn(&mut Draft, &Records, &RecordKey) -> Checked,
    /// Called when a record is removed for any reason, which frees its name.
    pub(crate) removed: fn(&mut Draft, &Records, &AnyRecord, Millis),
    /// Returns the name of a record that needs the given model until that record ends.
    pub(crate) uses: fn(&View<'_>, &ModelId) -> Option<Name>,
    /// Whether an ended record can run again, so its source folders must be kept even after it is
    /// archived.
    pub keeps_sources: bool,
    /// Whether the record's command holds the user's files. That command stays in Raft and never
    /// expires, its name cannot be reused, and users cannot resume or delete it.
    pub(crate) keeps_command: bool,
    /// Whether a new record may wait until its children's names are claimed in the store. If so,
    /// clients must not read its status from the response.
    pub(crate) starts_after_claims: bool,
    /// Whether the record's replicas can serve an unapproved model.
    pub(crate) skips_approval: bool,
    /// Whether new replicas take over from the record's earlier replicas of the same variant.
    pub(crate) rolls_out: bool,
    /// The reason given to a child's tasks when the child is stopped.
    pub(crate) stopped_by: &'static str,
    /// How to tell that the record's children are in use. `None` if they are never reported as
    /// idle.
    pub(crate) activity: Option<Activity>,
}

impl Hooks {
    /// No special cases.
    pub const NONE: Self = Self {
        is_of_rights: false,
        shares_names_with_jobs: false,
        needs_budget: false,
        sees_spending: false,
        references: |record| Cow::Borrowed(&record.spec),
        applied: |_, _, _| Ok(()),
        reconciled: |_, _, _, _, _| (),
        check_unused: |_, _| Ok(()),
        deleting: |_, _, _| Ok(()),
        removed: |_, _, _, _| (),
        uses: |_, _| None,
        keeps_sources: false,
        keeps_command: false,
        starts_after_claims: false,
        skips_approval: false,
        rolls_out: false,
        stopped_by: "stopped by a user",
        activity: None,
    };
}

/// A request that was admitted.
pub(crate) struct Applied<'a> {
    pub(crate) record: &'a AnyRecord,
    /// The request's `edit` field, which is not stored in the record.
    pub(crate) edit: Option<Value>,
    pub(crate) user: &'a str,
    pub(crate) now: Millis,
}

/// How to tell that a workload is in use.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Activity {
    /// The workload's replicas receive requests.
    Requests,
    /// The workload reports the start of its idle period in this metric, in Unix seconds.
    IdleSince(&'static str),
}
