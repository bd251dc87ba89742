//! Moves a hyperparameter search's finished trials into separate page records. This keeps the
//! search's own record small, which matters because it is rewritten in full on every change.

use api::ids::Name;
use api::protocol::command::ApplyRequest;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Trial, Tuning, TuningSpec};
use crate::decision::Rejection;
use crate::kinds::{ChildAction, Kind, ReconcilePlan, ReconcileView, RecordOf};

const TRIALS_PER_PAGE: usize = 50;
/// How many finished trials stay in the search record.
const RETAINED_TRIALS: usize = 10;

/// The record kind for pages of finished trials.
#[derive(Debug)]
pub struct TrialPage;

/// A page of a search's finished trials.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrialPageSpec {
    /// The page number, starting at 1.
    pub number: u32,
    /// The finished trials.
    pub trials: Vec<Trial>,
}

impl Kind for TrialPage {
    const NAME: &'static str = "tuning-page";
    const IS_RECONCILED: bool = false;
    type Spec = TrialPageSpec;
    type Status = ();

    fn id(name: &Name, spec: &TrialPageSpec, _: &ReconcileView<'_>) -> Result<String, Rejection> {
        Ok(format!("{name}.{}", spec.number))
    }

    fn admit(
        page: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        _: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let no_parent_error =
            || Rejection::Invalid("only a search can write its trial pages".into());
        page.parent.as_ref().map(drop).ok_or_else(no_parent_error)
    }
}

/// Writes a page if there are enough trials for it.
pub(super) fn write_page_if_full(
    record: &mut RecordOf<Tuning>,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) {
    let status = &mut record.status;
    let has_ended = |trial: &Trial| trial.ended_ms.is_some();
    let finished_count = status.trials.iter().filter(|trial| has_ended(trial)).count();
    if finished_count < TRIALS_PER_PAGE + RETAINED_TRIALS || view.rejection.is_some() {
        return;
    }

    let trials =
        status.trials.extract_if(.., |trial| has_ended(trial)).take(TRIALS_PER_PAGE).collect();
    status.page_count += 1;
    let spec = json!(TrialPageSpec { number: status.page_count, trials });
    plan.actions.push(ChildAction::Apply(ApplyRequest::new(
        TrialPage::NAME,
        record.name.clone(),
        spec,
    )));
}

/// Returns the ids of a search's pages.
pub fn page_ids(search: &RecordOf<Tuning>) -> impl Iterator<Item = String> + use<> {
    let name = search.name.clone();
    (1..=search.status.page_count).map(move |number| format!("{name}.{number}"))
}

/// Combines the trials in `pages` with those in the search record, sorted by number.
pub fn merge_trial_pages(
    search: &RecordOf<Tuning>,
    pages: impl IntoIterator<Item = RecordOf<TrialPage>>,
) -> Vec<Trial> {
    let paged_trials = pages.into_iter().flat_map(|page| page.spec.trials);
    let mut all_trials: Vec<Trial> =
        paged_trials.chain(search.status.trials.iter().cloned()).collect();
    all_trials.sort_by_key(|trial| trial.number);
    all_trials
}

/// Reads all trials of a search, sorted by number.
pub fn read_all_trials(search: &RecordOf<Tuning>, view: &ReconcileView<'_>) -> Vec<Trial> {
    merge_trial_pages(search, page_ids(search).filter_map(|id| view.get(TrialPage::NAME, &id)))
}

/// Sorts trials from best to worst.
pub fn sort_best_first(spec: &TuningSpec, trials: &mut [Trial]) {
    trials.sort_by(|a, b| spec.compare_trials(a, b));
}
