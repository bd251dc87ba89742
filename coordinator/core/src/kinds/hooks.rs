//! Where the leader treats the records of a kind, or their children, in a special way. Most kinds need none of this.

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

/// The special cases of a kind. What a hook writes is in the same transaction as the record.
#[derive(Debug)]
pub struct Hooks {
    /// Whether it says who may do what. It then cannot be stopped, and names no record of a project.
    pub(crate) is_of_rights: bool,
    /// Whether its names are those of jobs, too, so that one project has both.
    pub(crate) shares_names_with_jobs: bool,
    /// Whether a new one is refused while the budget of its project holds work back. Jobs and commands wait instead.
    pub(crate) needs_budget: bool,
    /// Whether [`View::spent`] has the spending of the project with its name.
    pub(crate) sees_spending: bool,
    /// The specification of an admitted record, or one with only those of its addresses that must be checked.
    pub(crate) references: fn(&AnyRecord) -> Cow<'_, Value>,
    /// A request was admitted.
    pub(crate) applied: fn(&mut Draft, &Records, Applied<'_>) -> Checked,
    /// A record with this name goes from one status to the next. What this writes to others does not make their readers due.
    pub(crate) reconciled: fn(&mut Draft, &Records, &Name, [&Value; 2], Millis),
    /// A user wants to delete what has this name at once, and not when it is no longer used.
    pub(crate) check_unused: fn(&View<'_>, &str) -> Checked,
    /// A user deletes a record.
    pub(crate) deleting: fn(&mut Draft, &Records, &RecordKey) -> Checked,
    /// A record is removed, for whatever reason. Its name is free from now on.
    pub(crate) removed: fn(&mut Draft, &Records, &AnyRecord, Millis),
    /// The name of a record that needs a model until it ends.
    pub(crate) uses: fn(&View<'_>, &ModelId) -> Option<Name>,
    /// Whether it can run again after its end, so that an archived record needs its source folders, too.
    pub keeps_sources: bool,
    /// Whether its command has the user's files. That command stays in Raft and does not expire, no other one takes its
    /// name, and users cannot resume or delete it.
    pub(crate) keeps_command: bool,
    /// Whether a new record may wait until the names of its children are claimed in the store. Its clients must not read
    /// its status from the response.
    pub(crate) starts_after_claims: bool,
    /// Whether its replicas can serve a model that is not approved.
    pub(crate) skips_approval: bool,
    /// Whether its replicas take over from its earlier ones of the same variant.
    pub(crate) rolls_out: bool,
    /// The reason that the tasks of a child are given when it is stopped.
    pub(crate) stopped_by: &'static str,
    /// What shows that its children are in use. `None`: they are never reported as idle.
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
    /// The member `edit` of the request, which the record does not keep.
    pub(crate) edit: Option<Value>,
    pub(crate) user: &'a str,
    pub(crate) now: Millis,
}

/// What shows that a workload is in use.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Activity {
    /// Its replicas get requests.
    Requests,
    /// It reports in this metric since when it is not used, in seconds of Unix time.
    IdleSince(&'static str),
}
