//! Pipelines: graphs of steps that depend on each other and pass on values and files. The same
//! engine runs `pipeline.toml` files and SageMaker pipelines.

mod admit;
mod answer;
mod cache;
mod check;
mod definition;
mod engine;
mod expression;
mod graph;
mod inputs;
mod lookup;
mod mentions;
mod properties;
pub(crate) mod record;
mod step;

use api::ids::Name;
use api::records::Desired;
use api::spec::command::SourceId;
use serde_json::json;

pub use self::answer::{Answer, PipelineAnswer};
pub use self::cache::{
    CacheEntry, Candidate, Found, KEEP, Keep, LOOK_UP, Lookup, READ, cache_folder, digest,
    runs_folder,
};
pub use self::check::{PipelineError, STEPS_MAX, check, parameters};
pub use self::definition::{
    Branch, Cache, Condition, Definition, Operator, Parameter, Retry, Step, StepAction, Type,
};
pub use self::expression::{
    Context, Get, InFile, OWN_OUTPUT, Root, Scope, Unresolved, address, get, is_expression, join,
    json_get, references, text,
};
pub use self::graph::{Node, element, graph};
pub use self::inputs::{Parts, UncacheableError};
pub use self::mentions::is_marker;
pub use self::properties::{ANSWERED, FILES, OUTCOME};
pub use self::record::{
    CHECK_JOB, DESCRIBE, Data, Describe, Inputs, KIND_PIPELINE, KIND_PIPELINE_COPY,
    KIND_PIPELINE_RUN, PipelineSpec, PipelineStatus, RunSpec, RunStatus, StepState, StepStatus,
    TAGS,
};
use super::hooks::Hooks;
use super::kind::{Kind, Plan, RecordOf, Row};
use super::view::View;
use crate::decision::Refusal;
use crate::ownership::numbered_id;

/// A saved pipeline.
#[derive(Debug)]
pub struct Pipeline;

impl Kind for Pipeline {
    const NAME: &'static str = KIND_PIPELINE;
    const COLUMNS: &'static [&'static str] = &["steps", "revision"];
    const IS_ACTIVE: bool = false;
    const FIRST: [&'static str; 2] = [
        "A pipeline goes from data to a deployed model, step by step.",
        "cluster example churn\ncluster pipeline run churn/pipeline.toml",
    ];
    const HOOKS: &'static Hooks = &Hooks { keeps_sources: true, ..Hooks::NONE };
    type Spec = PipelineSpec;
    type Status = PipelineStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        record.status.changed_ms = view.now.0;
        check(&mut record.spec)
            .map_err(|problem| Refusal::Invalid(format!("pipeline `{}`: {problem}", record.name)))
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let steps = json!(record.spec.definition.steps.len());
        let columns = [("steps".into(), steps), ("revision".into(), json!(record.revision))].into();
        let (reason, ended_ms) = ("saved".to_owned(), Some(record.status.changed_ms));
        Row { columns, reason, ended_ms, ..Row::of_description(record.created_ms) }
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        record.spec.definition.sources.clone()
    }

    fn reconcile(record: &mut RecordOf<Self>, _: &View<'_>) -> Plan {
        let folder = (record.desired == Desired::Deleted).then(|| cache_folder(&record.name));
        Plan { folder, ..Plan::default() }
    }
}

/// A snapshot of a pipeline, taken when a run starts.
#[derive(Debug)]
pub struct PipelineCopy;

impl Kind for PipelineCopy {
    const NAME: &'static str = KIND_PIPELINE_COPY;
    const IS_ACTIVE: bool = false;
    const PLURAL: Option<&'static str> = Some("pipeline copies");
    const HOOKS: &'static Hooks = Pipeline::HOOKS;
    type Spec = PipelineSpec;
    type Status = ();

    fn admit(
        record: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        _: &View<'_>,
    ) -> Result<(), Refusal> {
        let refusal = || Refusal::Invalid("only a run copies its pipeline".into());
        record.parent.as_ref().map(drop).ok_or_else(refusal)
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        record.spec.definition.sources.clone()
    }
}

/// A run of a pipeline.
#[derive(Debug)]
pub struct PipelineRun;

impl Kind for PipelineRun {
    const NAME: &'static str = KIND_PIPELINE_RUN;
    const COLUMNS: &'static [&'static str] = &["pipeline", "done", "total"];
    const IS_OPEN_TO_USERS: bool = true;
    const FIRST: [&'static str; 2] = Pipeline::FIRST;
    const HOOKS: &'static Hooks = &Hooks { starts_after_claims: true, ..Hooks::NONE };
    type Spec = RunSpec;
    type Status = RunStatus;

    fn id(name: &Name, spec: &RunSpec, view: &View<'_>) -> Result<String, Refusal> {
        if !crate::full_name::same(name, &spec.pipeline) {
            return Ok(name.to_string());
        }

        // The Raft log index only grows, so not even a deleted run can have had this id.
        let records = view.records();
        let mut ids =
            (records.applied() + 1..).map(|number| numbered_id(records, name, number).to_string());
        Ok(ids.find(|id| records.get(Self::NAME, id).is_none()).unwrap_or_default())
    }

    fn admit(
        record: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        admit::admit(record, former, view)
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let status = &record.status;
        let values = [json!(record.spec.pipeline), json!(status.done), json!(status.total)];
        let columns = Self::COLUMNS.iter().zip(values);
        Row::new(status.phase, &status.reason, record.created_ms, status.ended_ms).with(columns)
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        engine::reconcile(record, view)
    }
}
