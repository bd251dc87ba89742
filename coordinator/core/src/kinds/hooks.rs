//! Hooks that make the leader treat one kind (type) of record, or its children, specially. Most
//! kinds need no hooks.
//!
//! A request is *admitted* once it has passed validation. A *command* is a workload that runs a
//! program.

use std::borrow::Cow;

use api::ids::{ModelId, Name};
use api::protocol::command::ApplyRequest;
use api::records::{AnyRecord, RecordRef};
use api::spec::WorkloadSpec;
use serde_json::Value;

use super::view::ReconcileView;
use crate::decision::{Millis, Rejection};
use crate::draft::DecisionBuilder;
use crate::records::Records;
use crate::transaction::RecordKey;

type HookResult = Result<(), Rejection>;

/// The special cases of a record kind. A hook's writes go in the same transaction as the record.
#[derive(Debug)]
pub struct KindHooks {
    /// Whether the kind defines permissions. Such a record cannot be stopped and refers to no
    /// record in a project.
    pub(crate) defines_permissions: bool,
    /// Whether the kind shares a namespace with jobs, so that a record and a job with the same name
    /// belong to the same project.
    pub(crate) shares_names_with_jobs: bool,
    /// Whether new records are rejected while the project's budget blocks work. Jobs and commands
    /// wait instead.
    pub(crate) needs_budget: bool,
    /// Whether [`ReconcileView::spending`] is filled in. The record's name selects the project
    /// whose spending is reported.
    pub(crate) sees_spending: bool,
    /// Returns the JSON whose URIs must be checked: either the record's whole specification, or
    /// only the relevant part.
    pub(crate) references: fn(&AnyRecord) -> Cow<'_, Value>,
    /// Returns the templates of workloads that the record starts only after its first reconcile, so
    /// that a request can be rejected if no worker can run them.
    pub(crate) workload_templates: fn(&AnyRecord) -> Vec<WorkloadSpec>,
    /// Returns the models that the record serves, and whose ignored settings it therefore reports.
    pub(crate) served_models: fn(&AnyRecord) -> Vec<String>,
    /// Returns why a user's request is refused. Records that the leader creates are not checked.
    pub check_request: fn(&Records, &ApplyRequest) -> Result<(), String>,
    /// Called after a request is admitted.
    pub(crate) on_applied: fn(&mut DecisionBuilder, &Records, AdmittedRequest<'_>) -> HookResult,
    /// Called with the old and new status when the named record's status changes. If the hook
    /// writes other records, the records that depend on them are not reconciled as a result.
    pub(crate) on_reconciled: fn(&mut DecisionBuilder, &Records, &Name, [&Value; 2], Millis),
    /// Called with the record and the specification of its child, which may be updated, when that
    /// child resumes.
    pub(crate) on_child_resumed: fn(&Records, &RecordRef, &mut WorkloadSpec),
    /// Called when a user wants to delete the named record immediately, instead of once it is no
    /// longer used.
    pub(crate) check_unused: fn(&ReconcileView<'_>, &str) -> HookResult,
    /// Called when a user deletes a record.
    pub(crate) on_delete: fn(&mut DecisionBuilder, &Records, &RecordKey) -> HookResult,
    /// Called when a record is removed for any reason, which frees its name.
    pub(crate) on_removed: fn(&mut DecisionBuilder, &Records, &AnyRecord, Millis),
    /// Returns the name of a record that needs the given model until that record ends.
    pub(crate) find_model_dependent: fn(&ReconcileView<'_>, &ModelId) -> Option<Name>,
    /// Whether an ended record can run again, so its source folders must be kept even after it is
    /// archived.
    pub keeps_sources: bool,
    /// Whether the record's command is meant to resume after its input has been corrected.
    pub resumes_on_changed_data: bool,
    /// Whether the record's command holds the user's files. That command stays in Raft and never
    /// expires, its name cannot be reused, and users cannot resume or delete it.
    pub(crate) preserves_child_command: bool,
    /// Whether a new record may delay its start until its children's names are reserved in the
    /// object store. If so, clients must not rely on the status in the response to the create
    /// request.
    pub(crate) starts_after_claims: bool,
    /// Whether the record's replicas can serve an unapproved model.
    pub(crate) skips_approval: bool,
    /// Whether new replicas take over from the record's earlier replicas of the same variant.
    pub(crate) rolls_out: bool,
    /// Whether each child comes from a request of its own, such as a pipeline's step. Otherwise the
    /// record's workloads do the record's work, and inherit its ignored settings.
    pub(crate) has_independent_children: bool,
    /// The reason given to a child's tasks when the child is stopped.
    pub(crate) stop_reason: &'static str,
    /// How to tell that the record's children are in use. `None` if they are never reported as
    /// idle.
    pub(crate) activity: Option<ActivitySignal>,
}

impl KindHooks {
    /// No special cases.
    pub const NONE: Self = Self {
        defines_permissions: false,
        shares_names_with_jobs: false,
        needs_budget: false,
        sees_spending: false,
        references: |record| Cow::Borrowed(&record.spec),
        workload_templates: |_| Vec::new(),
        served_models: |_| Vec::new(),
        check_request: |_, _| Ok(()),
        on_applied: |_, _, _| Ok(()),
        on_reconciled: |_, _, _, _, _| (),
        on_child_resumed: |_, _, _| (),
        check_unused: |_, _| Ok(()),
        on_delete: |_, _, _| Ok(()),
        on_removed: |_, _, _, _| (),
        find_model_dependent: |_, _| None,
        keeps_sources: false,
        resumes_on_changed_data: false,
        preserves_child_command: false,
        starts_after_claims: false,
        skips_approval: false,
        rolls_out: false,
        has_independent_children: false,
        stop_reason: "stopped by a user",
        activity: None,
    };
}

/// A request that was admitted.
pub(crate) struct AdmittedRequest<'a> {
    pub(crate) record: &'a AnyRecord,
    /// The request's `edit` field, which is not stored in the record.
    pub(crate) edit: Option<Value>,
    pub(crate) user: &'a str,
    pub(crate) now: Millis,
}

/// How to tell that a workload is in use.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ActivitySignal {
    /// The workload's replicas receive requests.
    Requests,
    /// The workload reports the start of its idle period in this metric, in Unix seconds.
    IdleSince(&'static str),
}
