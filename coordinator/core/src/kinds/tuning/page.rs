//! Moves a search's finished trials into separate page records, because the search record is
//! rewritten in full on every change.

use api::ids::Name;
use api::protocol::command::Apply;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Trial, Tuning, TuningSpec};
use crate::decision::Refusal;
use crate::kinds::{Action, Kind, Plan, RecordOf, View};

const PAGE_TRIALS: usize = 50;
/// How many finished trials stay in the search record.
const KEPT_TRIALS: usize = 10;

/// The record kind for pages of finished trials.
#[derive(Debug)]
pub struct Page;

/// One page of a search's finished trials.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PageSpec {
    /// The page number, starting at 1.
    pub number: u32,
    /// The finished trials.
    pub trials: Vec<Trial>,
}

impl Kind for Page {
    const NAME: &'static str = "tuning-page";
    const IS_ACTIVE: bool = false;
    type Spec = PageSpec;
    type Status = ();

    fn id(name: &Name, spec: &PageSpec, _: &View<'_>) -> Result<String, Refusal> {
        Ok(format!("{name}.{}", spec.number))
    }

    fn admit(
        page: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        _: &View<'_>,
    ) -> Result<(), Refusal> {
        let only = || Refusal::Invalid("only a search writes the pages of its trials".into());
        page.parent.as_ref().map(drop).ok_or_else(only)
    }
}

/// Writes a page if there are enough trials for it.
pub(super) fn fill(record: &mut RecordOf<Tuning>, view: &View<'_>, plan: &mut Plan) {
    let status = &mut record.status;
    let has_ended = |trial: &Trial| trial.ended_ms.is_some();
    let ended = status.trials.iter().filter(|trial| has_ended(trial)).count();
    if ended < PAGE_TRIALS + KEPT_TRIALS || view.refusal.is_some() {
        return;
    }

    let trials = status.trials.extract_if(.., |trial| has_ended(trial)).take(PAGE_TRIALS).collect();
    status.pages += 1;
    let spec = json!(PageSpec { number: status.pages, trials });
    plan.actions.push(Action::Apply(Apply::new(Page::NAME, record.name.clone(), spec)));
}

/// Returns the ids of a search's pages.
pub fn page_ids(search: &RecordOf<Tuning>) -> impl Iterator<Item = String> + use<> {
    let name = search.name.clone();
    (1..=search.status.pages).map(move |number| format!("{name}.{number}"))
}

/// Combines the trials in `pages` with those in the search record, sorted by number.
pub fn assemble(
    search: &RecordOf<Tuning>,
    pages: impl IntoIterator<Item = RecordOf<Page>>,
) -> Vec<Trial> {
    let earlier = pages.into_iter().flat_map(|page| page.spec.trials);
    let mut all: Vec<Trial> = earlier.chain(search.status.trials.iter().cloned()).collect();
    all.sort_by_key(|trial| trial.number);
    all
}

/// Reads all trials of a search, sorted by number.
pub fn trials(search: &RecordOf<Tuning>, view: &View<'_>) -> Vec<Trial> {
    assemble(search, page_ids(search).filter_map(|id| view.get(Page::NAME, &id)))
}

/// Sorts trials from best to worst.
pub fn rank(spec: &TuningSpec, trials: &mut [Trial]) {
    trials.sort_by(|a, b| spec.order(a, b));
}
