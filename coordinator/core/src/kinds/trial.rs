//! SageMaker trials: groups of runs within an experiment. Membership is stored on the runs.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::experiment;
use super::kind::{Kind, RecordOf, Row};
use super::view::View;
use crate::decision::Refusal;

/// The record kind for SageMaker trials.
#[derive(Debug)]
pub struct Trial;

/// The specification of a trial.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrialSpec {
    /// The id of the trial's experiment.
    pub experiment: String,
    /// The original `CreateTrial` request, with later updates applied.
    pub request: Value,
}

impl Kind for Trial {
    const NAME: &'static str = "trial";
    const COLUMNS: &'static [&'static str] = &["title", "experiment"];
    const IS_ACTIVE: bool = false;
    type Spec = TrialSpec;
    /// When the trial was last changed.
    type Status = u64;

    fn admit(
        trial: &mut RecordOf<Self>,
        _former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        trial.status = view.now.0;
        experiment::check_active(view.records(), &trial.spec.experiment).map(drop)
    }

    fn row(trial: &RecordOf<Self>) -> Row {
        let columns = [
            ("title".to_owned(), trial.spec.request["TrialName"].clone()),
            ("experiment".to_owned(), trial.spec.experiment.as_str().into()),
        ];
        Row { columns: columns.into(), ..Row::of_description(trial.created_ms) }
    }
}
