//! Tuning jobs: searches for the hyperparameters with which a job or a command does best.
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

use api::records::Desired;
use api::spec::command::SourceId;
use serde_json::Value;

pub use self::admit::{TuningSpecError, check};
pub use self::observe::{FinalValue, READ_OBJECTIVE, Reading};
pub use self::page::{Page, PageSpec, assemble, page_ids, rank, trials};
pub use self::propose::{PROPOSE, Question};
pub use self::spec::{
    Completion, DEFINITIONS_MAX, Definition, PARALLEL_MAX, PARENTS_MAX, Resource, Strategy,
    TRIALS_MAX, Template, TuningSpec, WarmStart,
};
pub use self::status::{Counts, End, Trial, TuningStatus};
pub use self::template::{TRIAL_TAG, TUNING_TAG, TrialJobError, examples, is_job_key, job_with};
use super::child::Child;
use super::hooks::Hooks;
use super::kind::{Kind, Plan, RecordOf, Row};
use super::view::View;
use crate::decision::{Millis, Refusal};

/// The record kind for hyperparameter searches.
#[derive(Debug)]
pub struct Tuning;

impl Kind for Tuning {
    const NAME: &'static str = "tuning";
    const COLUMNS: &'static [&'static str] =
        &["strategy", "done", "total", "objective", "best", "best_trial", "model", "request"];
    const FIRST: [&'static str; 2] = [
        "A search finds the best hyperparameters of a job or of any program.",
        "cluster example digits\ncluster tune digits/job.toml --param learning_rate=log:1e-4..0.1",
    ];
    const HOOKS: &'static Hooks = &Hooks {
        // A trial's record does not say which of the two stopped it.
        stopped_by: "stopped by its search or a user",
        ..Hooks::NONE
    };
    type Spec = TuningSpec;
    type Status = TuningStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        admit::admit(record, former, view)
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let (spec, status, best) = (&record.spec, &record.status, record.status.best.as_ref());
        let total = if status.end.is_some() { status.counts.created } else { spec.total() };
        let columns: [(&str, Option<Value>); 8] = [
            ("strategy", Some(spec.strategy.to_string().into())),
            ("done", Some(status.counts.ended().into())),
            ("total", Some(total.into())),
            ("objective", Some(spec.objective().into())),
            ("best", best.and_then(Trial::value).map(Into::into)),
            ("best_trial", best.map(|best| best.name.as_str().into())),
            ("model", best.and_then(|best| best.model.as_ref()).map(|it| it.to_string().into())),
            ("request", spec.request.as_ref().map(|_| "tuning".into())),
        ];

        let columns = columns.into_iter().filter_map(|(name, value)| Some((name, value?)));
        Row::new(status.phase, &status.reason, record.created_ms, status.ended_ms).with(columns)
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        let sources = |definition: &Definition| match &definition.template {
            Template::Workload(spec) => Child::Workload((**spec).clone()).sources(),
            Template::Request(_) => Vec::new(),
        };
        record.spec.definitions.iter().flat_map(sources).collect()
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let mut plan = Plan::default();
        if record.status.ended_ms.is_some() {
            return plan;
        }

        observe::follow(record, view, &mut plan);
        completion::decide(record, view.now, &mut plan);
        if record.status.end.is_none() {
            propose::next(record, view, &mut plan);
        }

        // Create one child at a time, so that a refusal can only be about that child.
        if record.desired == Desired::Running && !template::submit(record, view, &mut plan) {
            page::fill(record, view, &mut plan);
        }

        completion::describe(record, view.now);
        let deadline = completion::deadline(record).filter(|time| view.now.0 < *time);
        plan.wake = deadline.filter(|_| record.status.ended_ms.is_none()).map(Millis);
        plan
    }
}

/// Returns whether the leader has already started a task, so that its input need not be built
/// again.
fn is_started(view: &View<'_>, task: &str) -> bool {
    view.result(task).is_some() || view.running().any(|name| name == task)
}
