//! Responses to pipeline callback steps. Each response is a record whose id is the callback token,
//! so there can be only one, and it records who sent it.

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::command::{Apply, Expected};
use api::records::{Desired, Record};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::definition::StepAction;
use super::record::{KIND_PIPELINE_COPY, KIND_PIPELINE_RUN, RunStatus, StepState};
use super::{PipelineCopy, check};
use crate::decision::Refusal;
use crate::kinds::{Kind, RecordOf, Row, View};

/// Maximum JSON size of a response.
const BYTES_MAX: usize = 64 << 10;

/// The response to a callback step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Answer {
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

impl Answer {
    /// Builds the request that sends this response to the callback with `token`.
    pub fn to(&self, token: Name) -> Apply {
        let apply = Apply::new(PipelineAnswer::NAME, token, json!(self));
        Apply { expected: Expected::Absent, ..apply }
    }
}

/// The record kind for callback responses.
#[derive(Debug)]
pub struct PipelineAnswer;

impl Kind for PipelineAnswer {
    const NAME: &'static str = "pipeline-answer";
    const COLUMNS: &'static [&'static str] = &["run", "step"];
    const IS_ACTIVE: bool = false;
    type Spec = Answer;
    type Status = ();

    fn id(token: &Name, _: &Answer, view: &View<'_>) -> Result<String, Refusal> {
        match view.get::<IgnoredAny>(Self::NAME, token.as_str()) {
            Some(_) => Err(Refusal::Conflict(format!("callback `{token}` has its answer already"))),
            None => Ok(token.to_string()),
        }
    }

    fn admit(
        record: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        let (token, answer) = (&record.id, &mut record.spec);
        let runs = view.live::<Record<IgnoredAny, RunStatus>>(KIND_PIPELINE_RUN).into_iter();
        let waiting = runs.filter(|run| run.desired == Desired::Running).find_map(|run| {
            let mut steps = run.status.steps.into_iter();
            let (step_name, _) = steps.find(|(_, step)| {
                step.state == StepState::Waiting && step.token.as_ref() == Some(token)
            })?;
            Some((run.id, step_name))
        });
        let nobody = || Refusal::NotFound(format!("no callback waits for the token `{token}`"));
        (answer.run, answer.step) = waiting.ok_or_else(nobody)?;

        let wrong = |problem| Refusal::Invalid(format!("step `{}`: {problem}", answer.step));
        let bytes = json!(answer).to_string().len();
        if bytes > BYTES_MAX {
            return Err(wrong(format!(
                "the answer has {bytes} bytes, expected at most {BYTES_MAX}"
            )));
        }

        let copy = view.get::<RecordOf<PipelineCopy>>(KIND_PIPELINE_COPY, &answer.run);
        let mut steps = copy.ok_or_else(nobody)?.spec.definition.steps.into_iter();
        let step = steps.find(|step| answer.step.split('[').next() == Some(&step.name));
        if let Some(StepAction::Callback { outputs, .. }) = step.map(|step| step.action)
            && answer.failure.is_none()
        {
            answer.outputs = check::values(&outputs, &answer.outputs, "output")
                .map_err(|error| wrong(error.to_string()))?;
        }
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let columns = [("run", &record.spec.run), ("step", &record.spec.step)];
        Row::of_description(record.created_ms).with(columns.map(|(name, text)| (name, json!(text))))
    }
}
