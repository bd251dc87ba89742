//! Follows the schedules of all stages with given times: how long a step takes, how long the stages
//! wait, and how many microbatches they keep.

use std::collections::{HashMap, HashSet};
use std::fmt;

use super::schedule::{Action, Pass, Pipeline};

/// How long one microbatch takes in one run of blocks, in any unit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Times {
    /// The forward pass.
    pub forward: f64,
    /// The part of the backward pass that computes the gradient of the input.
    pub backward_input: f64,
    /// The part of the backward pass that computes the gradients of the weights.
    pub backward_weights: f64,
    /// Until what a stage has sent is at the next one. The sender computes meanwhile.
    pub communication: f64,
}

impl Times {
    fn of(&self, pass: Pass) -> f64 {
        match pass {
            Pass::Forward => self.forward,
            Pass::Backward => self.backward_input + self.backward_weights,
            Pass::BackwardInput => self.backward_input,
            Pass::BackwardWeights => self.backward_weights,
        }
    }
}

/// When each action runs.
#[derive(Clone, Debug, PartialEq)]
pub struct Timeline {
    /// For each stage its actions, each with its begin and end.
    pub stages: Vec<Vec<(Action, f64, f64)>>,
    /// When the last action ends.
    pub total: f64,
    /// Share of the time in which the stages wait, on average.
    pub bubble: f64,
    /// For each stage, how many forward passes it keeps at most at the same time. With several runs of
    /// blocks, a microbatch counts once for each run.
    pub kept: Vec<usize>,
}

/// Stages that wait for each other, each with the action that cannot begin.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("these stages wait for each other: {0:?}")]
pub struct Deadlock(pub Vec<(usize, Action)>);

/// Follows the lists of all stages.
///
/// # Errors
/// If stages wait for each other.
pub fn simulate(
    pipeline: &Pipeline,
    lists: &[Vec<Action>],
    times: &Times,
) -> Result<Timeline, Deadlock> {
    let mut ended: HashMap<(Pass, usize, usize), f64> = HashMap::new();
    let mut stages: Vec<Vec<(Action, f64, f64)>> = vec![Vec::new(); lists.len()];
    loop {
        let before = ended.len();
        for (stage, (list, done)) in lists.iter().zip(&mut stages).enumerate() {
            for &action in &list[done.len()..] {
                let position = pipeline.position(stage, action.run);
                let Some(ready) = ready(pipeline, &ended, action, position, times) else { break };
                let begin = done.last().map_or(0.0, |&(_, _, end)| end).max(ready);
                let end = begin + times.of(action.pass);
                done.push((action, begin, end));
                ended.insert((kind(action.pass), action.microbatch, position), end);
            }
        }
        if ended.len() == before {
            break;
        }
    }
    let waits = |(stage, (list, done)): (usize, (&Vec<Action>, &Vec<_>))| {
        list.get(done.len()).map(|&action| (stage, action))
    };
    let waiting: Vec<_> = lists.iter().zip(&stages).enumerate().filter_map(waits).collect();
    if !waiting.is_empty() {
        return Err(Deadlock(waiting));
    }
    let all = || stages.iter().flatten();
    let total = all().fold(0.0, |last: f64, &(_, _, end)| last.max(end));
    let busy: f64 = all().map(|&(_, begin, end)| end - begin).sum();
    let bubble = 1.0 - busy / (total * lists.len() as f64);
    Ok(Timeline { total, bubble, kept: lists.iter().map(|list| most_kept(list)).collect(), stages })
}

/// The whole backward pass sends the same as its first part.
fn kind(pass: Pass) -> Pass {
    if pass == Pass::Backward { Pass::BackwardInput } else { pass }
}

/// When everything that an action needs is there; None if that is not known yet.
fn ready(
    pipeline: &Pipeline,
    ended: &HashMap<(Pass, usize, usize), f64>,
    Action { pass, microbatch, .. }: Action,
    position: usize,
    times: &Times,
) -> Option<f64> {
    let end = |pass, position| ended.get(&(pass, microbatch, position)).copied();
    let arrival = |pass, position| Some(end(pass, position)? + times.communication);
    match kind(pass) {
        Pass::Forward if position == 0 => Some(0.0),
        Pass::Forward => arrival(Pass::Forward, position - 1),
        Pass::BackwardWeights => end(Pass::BackwardInput, position),
        _ if position + 1 == pipeline.stages * pipeline.runs => end(Pass::Forward, position),
        _ => end(Pass::Forward, position).and(arrival(Pass::BackwardInput, position + 1)),
    }
}

fn most_kept(list: &[Action]) -> usize {
    let (mut kept, mut most) = (HashSet::new(), 0);
    for action in list {
        match action.pass {
            Pass::Forward => _ = kept.insert((action.microbatch, action.run)),
            Pass::BackwardInput => (),
            _ => _ = kept.remove(&(action.microbatch, action.run)),
        }
        most = most.max(kept.len());
    }
    most
}

/// Draws one row per stage and one column per unit of time: `F` forward, `B` backward, `I` gradient
/// of the input, `W` gradients of the weights, with the microbatch, and the run if there are several.
impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let several = self.stages.iter().flatten().any(|(action, _, _)| action.run > 0);
        let cell = |&(Action { pass, microbatch, run }, begin, end): &(Action, f64, f64)| {
            let letter = match pass {
                Pass::Forward => 'F',
                Pass::Backward => 'B',
                Pass::BackwardInput => 'I',
                Pass::BackwardWeights => 'W',
            };
            let run = if several { format!(".{run}") } else { String::new() };
            (format!("{letter}{microbatch}{run}"), begin.round() as usize..end.round() as usize)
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
