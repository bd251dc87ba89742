//! Requests the next trial's hyperparameters from the sampler.

use api::records::Phase;
use api::space::{self, Proposal, SamplingMethod, SearchState, TrialOutcome};
use serde::{Deserialize, Serialize};

use super::{
    SearchEndReason, Trial, Tuning, TuningSpec, completion, is_task_started, page, template,
};
use crate::kinds::task::TaskType;
use crate::kinds::{Kind, ReconcilePlan, ReconcileView, RecordOf};

/// The task that runs the sampler.
pub static PROPOSE_TASK: TaskType<ProposalRequest, Vec<Proposal>> =
    TaskType::light("propose trials");
/// How many proposals are requested at once when they do not depend on results.
const PROPOSAL_BATCH_SIZE: u32 = 64;

/// The sampler's input.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProposalRequest {
    /// The search spaces and the trials so far.
    pub search: SearchState,
    /// The number of proposals. Getting fewer means that the space is exhausted.
    pub count: u32,
}

/// Adds a trial if another may run and the sampler has responded.
pub(super) fn propose_next_trial(
    record: &mut RecordOf<Tuning>,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) {
    let spec = &record.spec;
    let counts = record.status.counts;
    let is_adaptive = spec.strategy.sampling_method() == SamplingMethod::Bayesian;
    // Which trials have ended depends on timing. To be reproducible, a seeded search waits for all
    // trials up to this number and ignores the results of later trials.
    let last_usable_trial = (is_adaptive && spec.seed.is_some())
        .then(|| (counts.created + 1).saturating_sub(spec.parallel));
    let blocks_proposal =
        |trial: &Trial| trial.ended_ms.is_none() && Some(trial.number) <= last_usable_trial;
    let can_start_trial =
        counts.running_count() < spec.parallel && !record.status.trials.iter().any(blocks_proposal);
    if is_adaptive && !can_start_trial {
        return;
    }

    let count = if is_adaptive { 1 } else { PROPOSAL_BATCH_SIZE };
    let batch_start = counts.created - counts.created % count;
    let task_name = format!("propose {}", batch_start + 1);
    plan.tasks.push(match is_task_started(view, &task_name) {
        true => PROPOSE_TASK.keep_alive(&task_name),
        false => {
            let count = count.min(spec.trials - batch_start);
            PROPOSE_TASK.task(
                &task_name,
                &ProposalRequest {
                    search: build_search_history(record, view, batch_start, last_usable_trial),
                    count,
                },
            )
        }
    });

    let Some(response) = can_start_trial.then(|| PROPOSE_TASK.result(view, &task_name)).flatten()
    else {
        return;
    };
    match response
        .map(|proposals| proposals.into_iter().nth((counts.created - batch_start) as usize))
    {
        Ok(Some(Proposal { space, values })) => {
            let number = counts.created + 1;
            let trial = Trial {
                number,
                name: template::trial_run_name(record, space, number),
                definition: space,
                parameters: values,
                phase: Phase::Queued,
                created_ms: view.now.0,
                ..Trial::default()
            };
            record.status.trials.push(trial);
            record.status.counts.created = number;
        }
        Ok(None) => record.status.end_reason = Some(SearchEndReason::Exhausted),
        Err(error) => {
            record.status.end_reason =
                Some(SearchEndReason::Error(format!("cannot {PROPOSE_TASK}: {error}")))
        }
    }
}

/// Builds the sampler's history from the warm start and this search's first `trial_count` trials.
/// Trials after `last_usable_trial` count as running.
fn build_search_history(
    record: &mut RecordOf<Tuning>,
    view: &ReconcileView<'_>,
    trial_count: u32,
    last_usable_trial: Option<u32>,
) -> SearchState {
    let mut trials = warm_start_trials(record, view);
    let spec = &record.spec;
    for trial in
        page::read_all_trials(record, view).iter().filter(|trial| trial.number <= trial_count)
    {
        let sampler_trial = trial.to_sampler_trial(spec);
        let is_too_recent = last_usable_trial.is_some_and(|last| trial.number > last);
        let outcome = if is_too_recent { TrialOutcome::Pending } else { sampler_trial.outcome };
        trials.push(space::SampledTrial { outcome, ..sampler_trial });
    }

    let spaces = spec.definitions.iter().map(|definition| definition.space.clone()).collect();
    SearchState {
        method: spec.strategy.sampling_method(),
        seed: record.status.seed,
        spaces,
        trials,
    }
}

/// Maps each job definition of `parent` (an earlier search, used for a warm start) to the index of
/// the matching definition in `new_spec`.
pub(super) fn match_definitions(parent: &TuningSpec, new_spec: &TuningSpec) -> Vec<Option<usize>> {
    let both_have_one_definition = parent.definitions.len() == 1 && new_spec.definitions.len() == 1;
    let find_match = |parent_definition: &super::TrialDefinition| {
        new_spec.definitions.iter().position(|definition| {
            let is_shared = |name| parent_definition.space.ranges().contains_key(name);
            (both_have_one_definition || definition.name == parent_definition.name)
                && definition.space.ranges().keys().any(is_shared)
        })
    };
    parent.definitions.iter().map(find_match).collect()
}

fn warm_start_trials(
    record: &mut RecordOf<Tuning>,
    view: &ReconcileView<'_>,
) -> Vec<space::SampledTrial> {
    let spec = &record.spec;
    let mut trials = Vec::new();
    let Some(warm_start) = &spec.warm_start else { return trials };
    for id in &warm_start.parents {
        let parent = view.get::<RecordOf<Tuning>>(Tuning::NAME, id);
        // A newer search may have reused the name.
        let Some(parent) = parent.filter(|parent| parent.created_ms <= record.created_ms) else {
            record.status.warning = Some(format!("`{id}` from its warm start was deleted"));
            continue;
        };

        let matched_definitions = match_definitions(&parent.spec, spec);
        let fixed_parameters =
            Vec::from_iter(parent.spec.definitions.iter().map(template::fixed_parameters));
        // Skip trials that were stopped before reporting a value, or only because their search
        // ended. They say nothing about their hyperparameters.
        let search_stop_reason =
            parent.status.end_reason.as_ref().and_then(completion::trial_stop_reason);
        let is_informative = |trial: &Trial| {
            !trial.was_stopped_early
                || trial.objective.is_some() && Some(trial.reason.as_str()) != search_stop_reason
        };

        for trial in page::read_all_trials(&parent, view).into_iter().filter(is_informative) {
            let Some(Some(definition_index)) = matched_definitions.get(trial.definition).copied()
            else {
                continue;
            };
            let parameter_entry = |name: &String| {
                let value =
                    trial.parameters.get(name).or(fixed_parameters[trial.definition].get(name))?;
                Some((name.clone(), value.clone()))
            };
            trials.push(space::SampledTrial {
                space: definition_index,
                values: spec.definitions[definition_index]
                    .space
                    .ranges()
                    .keys()
                    .filter_map(parameter_entry)
                    .collect(),
                outcome: trial.to_sampler_trial(spec).outcome,
                is_transferred: warm_start.is_transfer,
            });
        }
    }
    trials
}
