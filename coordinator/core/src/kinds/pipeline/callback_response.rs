//! Responses to pipeline callback steps. Each response is stored as a record, which also shows who
//! sent it. The record's id is the callback token, so a callback cannot get two responses.

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::command::{ApplyRequest, Precondition};
use api::records::{DesiredState, Record};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::definition::StepAction;
use super::record::{KIND_PIPELINE_COPY, KIND_PIPELINE_RUN, PipelineRunStatus, StepState};
use super::{PipelineCopy, check};
use crate::decision::Rejection;
use crate::kinds::{Kind, ListRow, ReconcileView, RecordOf};

/// Maximum JSON size of a response.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// The response to a callback step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CallbackResponse {
    /// Why the step should fail. `None` makes it succeed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// The output values that the step declared. They may be given as strings.
    pub outputs: BTreeMap<String, Value>,
    /// A free-form note.
    pub note: String,
    /// The run's id, set by the leader.
    pub run: String,
    /// The step's name, set by the leader.
    pub step: String,
}

impl CallbackResponse {
    /// Builds the request that sends this response to the callback with `token`.
    pub fn to_request(&self, token: Name) -> ApplyRequest {
        let apply = ApplyRequest::new(CallbackResponseKind::NAME, token, json!(self));
        ApplyRequest { expected: Precondition::Absent, ..apply }
    }
}

/// The record kind for callback responses.
#[derive(Debug)]
pub struct CallbackResponseKind;

impl Kind for CallbackResponseKind {
    const NAME: &'static str = "pipeline-answer";
    const COLUMNS: &'static [&'static str] = &["run", "step"];
    const IS_RECONCILED: bool = false;
    type Spec = CallbackResponse;
    type Status = ();

    fn id(
        token: &Name,
        _: &CallbackResponse,
        view: &ReconcileView<'_>,
    ) -> Result<String, Rejection> {
        match view.get::<IgnoredAny>(Self::NAME, token.as_str()) {
            Some(_) => {
                Err(Rejection::Conflict(format!("callback `{token}` already has a response")))
            }
            None => Ok(token.to_string()),
        }
    }

    fn admit(
        record: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let token = &record.id;
        let response = &mut record.spec;
        let runs =
            view.list_live::<Record<IgnoredAny, PipelineRunStatus>>(KIND_PIPELINE_RUN).into_iter();
        let waiting_step =
            runs.filter(|run| run.desired_state == DesiredState::Running).find_map(|run| {
                let mut steps = run.status.steps.into_iter();
                let (step_name, _) = steps.find(|(_, step)| {
                    step.state == StepState::Waiting && step.token.as_ref() == Some(token)
                })?;
                Some((run.id, step_name))
            });
        let not_found =
            || Rejection::NotFound(format!("no callback is waiting for the token `{token}`"));
        (response.run, response.step) = waiting_step.ok_or_else(not_found)?;

        let invalid = |problem| Rejection::Invalid(format!("step `{}`: {problem}", response.step));
        let bytes = json!(response).to_string().len();
        if bytes > MAX_RESPONSE_BYTES {
            return Err(invalid(format!(
                "the answer has {bytes} bytes, expected at most {MAX_RESPONSE_BYTES}"
            )));
        }

        let snapshot = view.get::<RecordOf<PipelineCopy>>(KIND_PIPELINE_COPY, &response.run);
        let mut steps = snapshot.ok_or_else(not_found)?.spec.definition.steps.into_iter();
        // An element of an `each` step is named `STEP[INDEX]`.
        let step = steps.find(|step| response.step.split('[').next() == Some(&step.name));
        if let Some(StepAction::Callback { outputs, .. }) = step.map(|step| step.action)
            && response.failure.is_none()
        {
            response.outputs = check::resolve_values(&outputs, &response.outputs, "output")
                .map_err(|error| invalid(error.to_string()))?;
        }
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let columns = [("run", &record.spec.run), ("step", &record.spec.step)];
        ListRow::passive(record.created_ms)
            .with_columns(columns.map(|(name, text)| (name, json!(text))))
    }
}
