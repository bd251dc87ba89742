//! Requests the next trial's hyperparameters from the sampler.

use api::records::Phase;
use api::space::{self, Method, Outcome, Proposal, Search};
use serde::{Deserialize, Serialize};

use super::{End, Trial, Tuning, TuningSpec, completion, is_started, page, template};
use crate::kinds::task::TaskType;
use crate::kinds::{Kind, Plan, RecordOf, View};

/// The task that runs the sampler.
pub static PROPOSE: TaskType<Question, Vec<Proposal>> = TaskType::light("propose trials");
/// How many proposals are requested at once when they do not depend on results.
const BATCH: u32 = 64;

/// The sampler's input.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Question {
    /// The search spaces and the trials so far.
    pub search: Search,
    /// The number of proposals. Getting fewer means that the space is exhausted.
    pub count: u32,
}

/// Adds a trial if another may run and the sampler has responded.
pub(super) fn next(record: &mut RecordOf<Tuning>, view: &View<'_>, plan: &mut Plan) {
    let (spec, counts) = (&record.spec, record.status.counts);
    let is_adaptive = spec.strategy.method() == Method::Bayesian;
    // Which trials have ended depends on timing. For reproducibility, a seeded proposal uses
    // exactly the trials up to this number.
    let horizon = (is_adaptive && spec.seed.is_some())
        .then(|| (counts.created + 1).saturating_sub(spec.parallel));
    let is_awaited = |trial: &Trial| trial.ended_ms.is_none() && Some(trial.number) <= horizon;
    let has_room = counts.running() < spec.parallel && !record.status.trials.iter().any(is_awaited);
    if is_adaptive && !has_room {
        return;
    }

    let count = if is_adaptive { 1 } else { BATCH };
    let known = counts.created - counts.created % count;
    let name = format!("propose {}", known + 1);
    plan.tasks.push(match is_started(view, &name) {
        true => PROPOSE.started(&name),
        false => {
            let count = count.min(spec.trials - known);
            PROPOSE.task(&name, &Question { search: search(record, view, known, horizon), count })
        }
    });

    let Some(answer) = has_room.then(|| PROPOSE.result(view, &name)).flatten() else { return };
    match answer.map(|all| all.into_iter().nth((counts.created - known) as usize)) {
        Ok(Some(Proposal { space, values })) => {
            let number = counts.created + 1;
            let trial = Trial {
                number,
                name: template::name(record, space, number),
                definition: space,
                parameters: values,
                phase: Phase::Queued,
                created_ms: view.now.0,
                ..Trial::default()
            };
            record.status.trials.push(trial);
            record.status.counts.created = number;
        }
        Ok(None) => record.status.end = Some(End::Exhausted),
        Err(error) => record.status.end = Some(End::Error(format!("cannot {PROPOSE}: {error}"))),
    }
}

/// Builds the sampler's history from the warm start and this search's first `trial_count` trials.
/// Trials after `horizon` count as running.
fn search(
    record: &mut RecordOf<Tuning>,
    view: &View<'_>,
    known: u32,
    horizon: Option<u32>,
) -> Search {
    let mut trials = inherited(record, view);
    let spec = &record.spec;
    for trial in page::trials(record, view).iter().filter(|trial| trial.number <= known) {
        let sampled = trial.sampled(spec);
        let is_hidden = horizon.is_some_and(|last| trial.number > last);
        let outcome = if is_hidden { Outcome::Pending } else { sampled.outcome };
        trials.push(space::Trial { outcome, ..sampled });
    }

    let spaces = spec.definitions.iter().map(|definition| definition.space.clone()).collect();
    Search { method: spec.strategy.method(), seed: record.status.seed, spaces, trials }
}

/// Returns, for each parent definition, the index of the new search's definition that learns from
/// it.
pub(super) fn matching(parent: &TuningSpec, new: &TuningSpec) -> Vec<Option<usize>> {
    let is_single = parent.definitions.len() == 1 && new.definitions.len() == 1;
    let heir = |old: &super::Definition| {
        new.definitions.iter().position(|it| {
            let is_shared = |name| old.space.ranges().contains_key(name);
            (is_single || it.name == old.name) && it.space.ranges().keys().any(is_shared)
        })
    };
    parent.definitions.iter().map(heir).collect()
}

fn inherited(record: &mut RecordOf<Tuning>, view: &View<'_>) -> Vec<space::Trial> {
    let (spec, mut all) = (&record.spec, Vec::new());
    let Some(warm_start) = &spec.warm_start else { return all };
    for id in &warm_start.parents {
        let parent = view.get::<RecordOf<Tuning>>(Tuning::NAME, id);
        // A newer search may have reused the name.
        let Some(parent) = parent.filter(|parent| parent.created_ms <= record.created_ms) else {
            record.status.warning = Some(format!("`{id}` of its warm start was deleted"));
            continue;
        };

        let heirs = matching(&parent.spec, spec);
        let fixed = Vec::from_iter(parent.spec.definitions.iter().map(template::fixed));
        // A trial that was stopped before it had a value, or only because its search ended, says nothing about its point.
        let ended = parent.status.end.as_ref().and_then(completion::why_trials_stop);
        let says = |trial: &Trial| {
            !trial.is_cut_short || trial.objective.is_some() && Some(trial.reason.as_str()) != ended
        };

        for trial in page::trials(&parent, view).into_iter().filter(says) {
            let Some(Some(heir)) = heirs.get(trial.definition).copied() else { continue };
            let value = |name: &String| {
                let value = trial.parameters.get(name).or(fixed[trial.definition].get(name))?;
                Some((name.clone(), value.clone()))
            };
            all.push(space::Trial {
                space: heir,
                values: spec.definitions[heir].space.ranges().keys().filter_map(value).collect(),
                outcome: trial.sampled(spec).outcome,
                is_transferred: warm_start.is_transfer,
            });
        }
    }
    all
}
