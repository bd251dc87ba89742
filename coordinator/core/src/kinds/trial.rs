//! SageMaker trials: groups of runs within an experiment. Membership is stored on the runs.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::experiment;
use super::kind::{Kind, ListRow, RecordOf};
use super::view::ReconcileView;
use crate::decision::Rejection;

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
    const IS_RECONCILED: bool = false;
    type Spec = TrialSpec;
    /// When the trial was last changed.
    type Status = u64;

    fn admit(
        trial: &mut RecordOf<Self>,
        _previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        trial.status = view.now.0;
        experiment::check_active(view.records(), &trial.spec.experiment).map(drop)
    }

    fn row(trial: &RecordOf<Self>) -> ListRow {
        let columns = [
            ("title".to_owned(), trial.spec.request["TrialName"].clone()),
            ("experiment".to_owned(), trial.spec.experiment.as_str().into()),
        ];
        ListRow { columns: columns.into(), ..ListRow::passive(trial.created_ms) }
    }
}
