//! Tuning jobs, which search for the best hyperparameters of a training job or a command (a user
//! program).
//!
//! Invariant: a trial is marked as submitted in the transaction that submits it, so it runs once
//! even if the leader changes.

mod admit;
mod completion;
mod observe;
mod page;
mod propose;
mod spec;
mod status;
mod stopping;
mod template;

use api::records::{AnyRecord, DesiredState};
use api::spec::WorkloadSpec;
use api::spec::command::SourceId;
use serde::Deserialize;
use serde_json::Value;

pub use self::admit::{TuningSpecError, validate_spec};
pub use self::observe::{FinalObjective, ObjectiveRequest, READ_OBJECTIVE_TASK};
pub use self::page::{
    TrialPage, TrialPageSpec, merge_trial_pages, page_ids, read_all_trials, sort_best_first,
};
pub use self::propose::{PROPOSE_TASK, ProposalRequest};
pub use self::spec::{
    CompletionCriteria, HyperbandResource, MAX_DEFINITIONS, MAX_PARALLEL_TRIALS, MAX_TRIALS,
    MAX_WARM_START_PARENTS, SearchStrategy, TrialDefinition, TrialTemplate, TuningSpec, WarmStart,
};
pub use self::status::{SearchEndReason, Trial, TrialCounts, TuningStatus};
pub use self::template::{
    TRIAL_TAG, TUNING_TAG, TrialJobError, is_job_key, job_with_parameters, sample_values,
};
use super::child::ChildSpec;
use super::hooks::KindHooks;
use super::kind::{Kind, ListRow, ReconcilePlan, RecordOf};
use super::view::ReconcileView;
use crate::decision::{Millis, Rejection};

/// The record kind for hyperparameter searches.
#[derive(Debug)]
pub struct Tuning;

/// Returns the jobs and commands that a search runs as trials.
fn trial_templates(record: &AnyRecord) -> Vec<WorkloadSpec> {
    let search = TuningSpec::deserialize(&record.spec);
    let definitions = search.into_iter().flat_map(|search| search.definitions);
    let templates = definitions.filter_map(|definition| match definition.template {
        TrialTemplate::Workload(spec) => Some(*spec),
        TrialTemplate::Request(_) => None,
    });
    templates.collect()
}

impl Kind for Tuning {
    const NAME: &'static str = "tuning";
    const COLUMNS: &'static [&'static str] =
        &["strategy", "done", "total", "objective", "best", "best_trial", "model", "request"];
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "A search finds the best hyperparameters of a job or of any program.",
        "cluster example digits\ncluster tune digits/job.toml --param learning_rate=log:1e-4..0.1",
    ];
    const HOOKS: &'static KindHooks = &KindHooks {
        // A trial's record does not say whether the search or a user stopped it.
        stop_reason: "stopped by its search or a user",
        // A search starts its first trial only after the sampler has answered.
        workload_templates: trial_templates,
        has_independent_children: true,
        ..KindHooks::NONE
    };
    type Spec = TuningSpec;
    type Status = TuningStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        admit::admit(record, previous, view)
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let spec = &record.spec;
        let status = &record.status;
        let best = record.status.best.as_ref();
        let total =
            if status.end_reason.is_some() { status.counts.created } else { spec.planned_trials() };
        let columns: [(&str, Option<Value>); 8] = [
            ("strategy", Some(spec.strategy.to_string().into())),
            ("done", Some(status.counts.finished_count().into())),
            ("total", Some(total.into())),
            ("objective", Some(spec.objective_name().into())),
            ("best", best.and_then(Trial::value).map(Into::into)),
            ("best_trial", best.map(|best| best.name.as_str().into())),
            ("model", best.and_then(|best| best.model.as_ref()).map(|it| it.to_string().into())),
            ("request", spec.request.as_ref().map(|_| "tuning".into())),
        ];

        let columns = columns.into_iter().filter_map(|(name, value)| Some((name, value?)));
        ListRow::new(status.phase, &status.reason, record.created_ms, status.ended_ms)
            .with_columns(columns)
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        let definition_sources = |definition: &TrialDefinition| match &definition.template {
            TrialTemplate::Workload(spec) => ChildSpec::Workload((**spec).clone()).sources(),
            TrialTemplate::Request(_) => Vec::new(),
        };
        record.spec.definitions.iter().flat_map(definition_sources).collect()
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let mut plan = ReconcilePlan::default();
        if record.status.ended_ms.is_some() {
            return plan;
        }

        observe::update_trials(record, view, &mut plan);
        completion::apply_completion_criteria(record, view.now, &mut plan);
        if record.status.end_reason.is_none() {
            propose::propose_next_trial(record, view, &mut plan);
        }

        // Create at most one child per pass, either a trial's run or a page of finished trials. A
        // rejection can then only refer to that child.
        if record.desired_state == DesiredState::Running
            && !template::submit_next_trial(record, view, &mut plan)
        {
            page::write_page_if_full(record, view, &mut plan);
        }

        completion::update_phase_and_reason(record, view.now);
        let deadline = completion::deadline(record).filter(|time| view.now.0 < *time);
        plan.wake_at = deadline.filter(|_| record.status.ended_ms.is_none()).map(Millis);
        plan
    }
}

/// Returns whether the leader has already started a task, so that its input need not be built
/// again.
fn is_task_started(view: &ReconcileView<'_>, task_name: &str) -> bool {
    view.task_result(task_name).is_some() || view.running_tasks().any(|name| name == task_name)
}
