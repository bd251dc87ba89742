//! Pipelines: graphs of steps that depend on each other and pass on values and files. The same
//! engine runs `pipeline.toml` files and SageMaker pipelines.

mod admit;
mod cache;
mod callback_response;
mod check;
mod definition;
mod engine;
mod expression;
mod failed_checks;
mod graph;
mod inputs;
mod lookup;
mod mentions;
mod properties;
pub(crate) mod record;
mod step;

use api::ids::Name;
use api::records::DesiredState;
use api::spec::command::SourceId;
use serde_json::json;

pub use self::cache::{
    CACHE_LOOKUP_TASK, CACHE_STORE_TASK, CacheCandidate, CacheEntry, CacheLookup,
    CacheStoreRequest, LookupResult, READ_PROPERTY_FILE_TASK, cache_folder, digest, runs_folder,
};
pub use self::callback_response::{CallbackResponse, CallbackResponseKind};
pub use self::check::{MAX_STEPS, PipelineError, check, resolve_parameters};
pub use self::definition::{
    Branch, CachePolicy, Condition, Operator, ParameterType, PipelineDefinition, PipelineParameter,
    PipelineStep, RetryPolicy, StepAction,
};
pub use self::expression::{
    ExpressionError, FileValueRef, GetExpression, PathRoot, ResolveError, RunContext,
    STEP_OUTPUT_VARIABLE, StepScope, get_expr, is_expression, join_expr, json_get_expr, references,
    to_plain_string, uri_expr,
};
pub use self::graph::{StepNode, build_graph, element_name};
pub use self::inputs::{CacheKeyParts, UncacheableError};
pub use self::mentions::is_marker;
pub use self::properties::{CALLBACK_OUTPUTS_PROPERTY, FILES_PROPERTY, OUTCOME_PROPERTY};
pub use self::record::{
    CHECK_JOB_TASK, DESCRIBE_TASK, DataLocation, DescribeRequest, KIND_PIPELINE,
    KIND_PIPELINE_COPY, KIND_PIPELINE_RUN, PipelineRunSpec, PipelineRunStatus, PipelineSpec,
    PipelineStatus, STEP_TAGS, StepInputs, StepState, StepStatus,
};
use super::hooks::KindHooks;
use super::kind::{Kind, ListRow, ReconcilePlan, RecordOf};
use super::view::ReconcileView;
use crate::decision::Rejection;
use crate::ownership::numbered_id;

/// A saved pipeline.
#[derive(Debug)]
pub struct Pipeline;

impl Kind for Pipeline {
    const NAME: &'static str = KIND_PIPELINE;
    const COLUMNS: &'static [&'static str] = &["steps", "revision"];
    const IS_RECONCILED: bool = false;
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "A pipeline goes from data to a deployed model, step by step.",
        "cluster example churn\ncluster pipeline run churn/pipeline.toml",
    ];
    const HOOKS: &'static KindHooks = &KindHooks { keeps_sources: true, ..KindHooks::NONE };
    type Spec = PipelineSpec;
    type Status = PipelineStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        record.status.changed_ms = view.now.0;
        check(&mut record.spec)
            .map_err(|problem| Rejection::Invalid(format!("pipeline `{}`: {problem}", record.name)))
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let steps = json!(record.spec.definition.steps.len());
        let columns = [("steps".into(), steps), ("revision".into(), json!(record.revision))].into();
        let reason = "saved".to_owned();
        let ended_ms = Some(record.status.changed_ms);
        ListRow { columns, reason, ended_ms, ..ListRow::passive(record.created_ms) }
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        record.spec.definition.sources.clone()
    }

    fn reconcile(record: &mut RecordOf<Self>, _: &ReconcileView<'_>) -> ReconcilePlan {
        let folder =
            (record.desired_state == DesiredState::Deleted).then(|| cache_folder(&record.name));
        ReconcilePlan { folder_to_delete: folder, ..ReconcilePlan::default() }
    }
}

/// A snapshot of a pipeline, taken when a run starts.
#[derive(Debug)]
pub struct PipelineCopy;

impl Kind for PipelineCopy {
    const NAME: &'static str = KIND_PIPELINE_COPY;
    const IS_RECONCILED: bool = false;
    const PLURAL: Option<&'static str> = Some("pipeline copies");
    const HOOKS: &'static KindHooks = Pipeline::HOOKS;
    type Spec = PipelineSpec;
    type Status = ();

    fn admit(
        record: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        _: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let rejection = || Rejection::Invalid("only a run can copy its pipeline".into());
        // A copy must have a parent, which is its run.
        record.parent.as_ref().map(drop).ok_or_else(rejection)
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
    const EMPTY_LIST_HELP: [&'static str; 2] = Pipeline::EMPTY_LIST_HELP;
    const HOOKS: &'static KindHooks = &KindHooks {
        starts_after_claims: true,
        has_independent_children: true,
        on_reconciled: failed_checks::mark_refused_models,
        ..KindHooks::NONE
    };
    type Spec = PipelineRunSpec;
    type Status = PipelineRunStatus;

    fn id(
        name: &Name,
        spec: &PipelineRunSpec,
        view: &ReconcileView<'_>,
    ) -> Result<String, Rejection> {
        // A request that has the pipeline's name asks for a generated id. Any other name is used as
        // the id.
        if !crate::full_name::is_same_name(name, &spec.pipeline) {
            return Ok(name.to_string());
        }

        // The Raft log index only grows, so not even a deleted run can have had this id.
        let records = view.records();
        let mut ids = (records.applied_index() + 1..)
            .map(|number| numbered_id(records, name, number).to_string());
        Ok(ids.find(|id| records.get(Self::NAME, id).is_none()).unwrap_or_default())
    }

    fn admit(
        record: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        admit::admit(record, previous, view)
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let status = &record.status;
        let values = [json!(record.spec.pipeline), json!(status.done), json!(status.total)];
        let columns = Self::COLUMNS.iter().zip(values);
        ListRow::new(status.phase, &status.reason, record.created_ms, status.ended_ms)
            .with_columns(columns)
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        engine::reconcile(record, view)
    }
}
