//! Simulates a pipeline schedule to find its step time, idle time and peak number of microbatches
//! in flight. A run is a range of consecutive model blocks on one stage.

use std::collections::{HashMap, HashSet};
use std::fmt;

use super::schedule::{PassKind, PipelineLayout, StageAction};

/// How long one microbatch takes in one model chunk (a run), in any unit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PassDurations {
    /// The forward pass.
    pub forward: f64,
    /// The part of the backward pass that computes the gradient of the input.
    pub backward_input: f64,
    /// The part of the backward pass that computes the gradients of the weights.
    pub backward_weights: f64,
    /// The transfer time to the next stage. The sender keeps computing meanwhile.
    pub communication: f64,
}

impl PassDurations {
    fn for_pass(&self, pass: PassKind) -> f64 {
        match pass {
            PassKind::Forward => self.forward,
            PassKind::Backward => self.backward_input + self.backward_weights,
            PassKind::BackwardInput => self.backward_input,
            PassKind::BackwardWeights => self.backward_weights,
        }
    }
}

/// When each action runs.
#[derive(Clone, Debug, PartialEq)]
pub struct Timeline {
    /// Each stage's actions, with their start and end times.
    pub stages: Vec<Vec<(StageAction, f64, f64)>>,
    /// When the last action ends.
    pub total: f64,
    /// The average fraction of time that a stage is idle.
    pub bubble: f64,
    /// The peak number of forward passes whose activations each stage holds. A microbatch counts
    /// once per run of blocks.
    pub peak_in_flight: Vec<usize>,
}

/// The deadlocked stages, each with the action that cannot start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("these stages are waiting for each other: {0:?}")]
pub struct Deadlock(pub Vec<(usize, StageAction)>);

/// Simulates the action lists of all stages.
///
/// # Errors
/// Fails if the stages deadlock.
pub fn simulate(
    pipeline: &PipelineLayout,
    action_lists: &[Vec<StageAction>],
    durations: &PassDurations,
) -> Result<Timeline, Deadlock> {
    // The key is (pass, microbatch, position of the run in the model).
    let mut finish_times: HashMap<(PassKind, usize, usize), f64> = HashMap::new();
    let mut stages: Vec<Vec<(StageAction, f64, f64)>> = vec![Vec::new(); action_lists.len()];
    loop {
        let finished_before = finish_times.len();
        for (stage, (actions, completed_actions)) in
            action_lists.iter().zip(&mut stages).enumerate()
        {
            for &action in &actions[completed_actions.len()..] {
                let position = pipeline.position(stage, action.run);
                let Some(ready_at) =
                    inputs_ready_at(pipeline, &finish_times, action, position, durations)
                else {
                    break;
                };
                let start = completed_actions.last().map_or(0.0, |&(_, _, end)| end).max(ready_at);
                let end = start + durations.for_pass(action.pass);
                completed_actions.push((action, start, end));
                finish_times
                    .insert((dependency_kind(action.pass), action.microbatch, position), end);
            }
        }
        if finish_times.len() == finished_before {
            break;
        }
    }

    let blocked_action =
        |(stage, (actions, completed_actions)): (usize, (&Vec<StageAction>, &Vec<_>))| {
            actions.get(completed_actions.len()).map(|&action| (stage, action))
        };
    let blocked_stages: Vec<_> =
        action_lists.iter().zip(&stages).enumerate().filter_map(blocked_action).collect();
    if !blocked_stages.is_empty() {
        return Err(Deadlock(blocked_stages));
    }

    let all_actions = || stages.iter().flatten();
    let total = all_actions().fold(0.0, |last: f64, &(_, _, end)| last.max(end));
    let busy_time: f64 = all_actions().map(|&(_, start, end)| end - start).sum();
    let bubble = 1.0 - busy_time / (total * action_lists.len() as f64);
    Ok(Timeline {
        total,
        bubble,
        peak_in_flight: action_lists.iter().map(|actions| count_peak_in_flight(actions)).collect(),
        stages,
    })
}

/// Treats a full backward pass as `BackwardInput`, since both send the same gradient.
fn dependency_kind(pass: PassKind) -> PassKind {
    if pass == PassKind::Backward { PassKind::BackwardInput } else { pass }
}

/// Returns when all of an action's inputs are available, or `None` if that is not yet known.
fn inputs_ready_at(
    pipeline: &PipelineLayout,
    finish_times: &HashMap<(PassKind, usize, usize), f64>,
    StageAction { pass, microbatch, .. }: StageAction,
    position: usize,
    durations: &PassDurations,
) -> Option<f64> {
    let finish_time = |pass, position| finish_times.get(&(pass, microbatch, position)).copied();
    let arrival = |pass, position| Some(finish_time(pass, position)? + durations.communication);
    match dependency_kind(pass) {
        PassKind::Forward if position == 0 => Some(0.0),
        PassKind::Forward => arrival(PassKind::Forward, position - 1),
        PassKind::BackwardWeights => finish_time(PassKind::BackwardInput, position),
        _ if position + 1 == pipeline.stages * pipeline.runs => {
            finish_time(PassKind::Forward, position)
        }
        _ => finish_time(PassKind::Forward, position)
            .and(arrival(PassKind::BackwardInput, position + 1)),
    }
}

fn count_peak_in_flight(actions: &[StageAction]) -> usize {
    let mut in_flight = HashSet::new();
    let mut peak = 0;
    for action in actions {
        match action.pass {
            PassKind::Forward => _ = in_flight.insert((action.microbatch, action.run)),
            PassKind::BackwardInput => (),
            _ => _ = in_flight.remove(&(action.microbatch, action.run)),
        }
        peak = peak.max(in_flight.len());
    }
    peak
}

/// Draws one row per stage and one column per unit of time: `F` forward, `B` backward, `I` gradient
/// of the input, `W` gradients of the weights. `F3` is the forward pass of microbatch 3. If stages
/// have several runs, `F3.1` is that pass in run 1.
impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_multiple_runs = self.stages.iter().flatten().any(|(action, _, _)| action.run > 0);
        let cell =
            |&(StageAction { pass, microbatch, run }, start, end): &(StageAction, f64, f64)| {
                let letter = match pass {
                    PassKind::Forward => 'F',
                    PassKind::Backward => 'B',
                    PassKind::BackwardInput => 'I',
                    PassKind::BackwardWeights => 'W',
                };
                let run = if has_multiple_runs { format!(".{run}") } else { String::new() };
                (format!("{letter}{microbatch}{run}"), start.round() as usize..end.round() as usize)
            };

        let rows: Vec<Vec<_>> =
            self.stages.iter().map(|stage| stage.iter().map(cell).collect()).collect();
        let width = rows.iter().flatten().map(|(text, _)| text.len()).max().unwrap_or(0) + 1;
        for row in rows {
            let mut columns = vec!["."; self.total.round() as usize];
            row.iter().for_each(|(text, range)| columns[range.clone()].fill(text.as_str()));
            let line: String = columns.iter().map(|text| format!("{text:width$}")).collect();
            writeln!(f, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
