//! The order in which a pipeline's stages compute, send and receive.
//!
//! On a GPU, all of a rank's exchanges share one stream. Each exchange, even a send, may block that
//! stream and the host until its peers reach it. All ranks must therefore follow one global order
//! of exchanges.
//!
//! Simulating the schedule yields that order. A message is timestamped with the end of its pass,
//! for both sender and receiver. Exchanges inside a pass are timestamped with its start, on all
//! ranks of the stage.
//!
//! Data-parallel ranks with fewer microbatches follow a different simulation. This is safe because
//! they synchronize with the others only during their first and last microbatch. Every schedule
//! runs those passes in block order.
//!
//! A sum across shard groups directly follows a gradient exchange, or the stage's last task. It
//! therefore has the same place in this order on all of its ranks.
//!
//! A *chunk* is a range of consecutive model blocks.

use super::mesh::TiedParams;
use super::stages::{StageMessageId, StageMessageKind};
use planner::{PassDurations, PassKind, PipelineLayout, StageAction, simulate};

/// Any durations give a safe order. With these, neighbours usually communicate when both have just
/// finished a pass.
const SIMULATED_TIMES: PassDurations =
    PassDurations { forward: 1.0, backward_input: 1.0, backward_weights: 1.0, communication: 0.0 };

/// A single action of a pipeline stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PipelineTask {
    Compute(StageAction),
    /// Sends the output of an earlier pass, or tied weights.
    Send(StageMessageId),
    /// Starts receiving from the stage that runs the given chunk.
    Receive(StageMessageId, usize),
}

/// Returns a stage's tasks for one step, in order. Outside training, there are only forward passes.
pub fn stage_tasks(
    pipeline: &PipelineLayout,
    tied_params: &[TiedParams],
    is_training: bool,
    own_stage: usize,
) -> Vec<PipelineTask> {
    let actions_of = |stage| {
        let mut actions = pipeline.actions(stage);
        actions.retain(|action| is_training || action.pass == PassKind::Forward);
        actions
    };
    let actions_by_stage: Vec<_> = (0..pipeline.stages).map(actions_of).collect();
    let timeline = simulate(pipeline, &actions_by_stage, &SIMULATED_TIMES)
        .expect("the schedules have no cycles");

    // A message is (time, sending chunk, ID). Tied weights are sent at time 0.
    let weights_message =
        |&TiedParams { block, owner_chunk: from, user_chunk: to }: &TiedParams| {
            (
                0.0,
                from,
                StageMessageId { kind: StageMessageKind::Weights(block), chunk: to, microbatch: 0 },
            )
        };
    let mut messages: Vec<_> = tied_params.iter().map(weights_message).collect();
    for (stage, actions) in timeline.stages.iter().enumerate() {
        for &(action, _, end) in actions {
            let chunk = pipeline.position(stage, action.run);
            let outgoing = outgoing_messages(pipeline, tied_params, action, chunk);
            messages.extend(outgoing.into_iter().map(|message_id| (end, chunk, message_id)));
        }
    }

    // At equal times, messages between stages 0 and 1, 2 and 3, etc. come first, then the other
    // messages, then the pass. This keeps a message from waiting on a chain through all stages. The
    // stable sort breaks remaining ties identically on all stages.
    let mut timed_tasks = Vec::new();
    for (time, chunk, message_id) in messages {
        let from = chunk % pipeline.stages;
        let to = message_id.chunk % pipeline.stages;
        let key = (time as u64, from.min(to) % 2);
        timed_tasks.extend((from == own_stage).then_some((key, PipelineTask::Send(message_id))));
        timed_tasks
            .extend((to == own_stage).then_some((key, PipelineTask::Receive(message_id, chunk))));
    }

    let passes = timeline.stages[own_stage].iter();
    timed_tasks.extend(
        passes.map(|&(action, start, _)| ((start as u64, 2), PipelineTask::Compute(action))),
    );
    timed_tasks.sort_by_key(|(key, _)| *key);
    timed_tasks.into_iter().map(|(_, task)| task).collect()
}

/// Returns the messages that a pass through `chunk` produces for other stages.
fn outgoing_messages(
    pipeline: &PipelineLayout,
    tied_params: &[TiedParams],
    action: StageAction,
    chunk: usize,
) -> Vec<StageMessageId> {
    let message_id = |kind, chunk| StageMessageId { kind, chunk, microbatch: action.microbatch };
    match action.pass {
        PassKind::Forward if chunk + 1 < pipeline.stages * pipeline.runs => {
            vec![message_id(StageMessageKind::Output, chunk + 1)]
        }
        PassKind::Backward | PassKind::BackwardInput => {
            let tied_gradients = tied_params.iter().filter(|tie| tie.user_chunk == chunk);
            let tied_gradients = tied_gradients.map(|tie| {
                message_id(StageMessageKind::SharedGradient(tie.block), tie.owner_chunk)
            });
            let input_gradient = chunk
                .checked_sub(1)
                .map(|previous_chunk| message_id(StageMessageKind::Gradient, previous_chunk));
            input_gradient.into_iter().chain(tied_gradients).collect()
        }
        PassKind::Forward | PassKind::BackwardWeights => Vec::new(),
    }
}

#[cfg(test)]
mod tests;
