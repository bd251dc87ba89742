//! Tests the timeline of each pipeline schedule, and the invariants that all schedules share.

use std::collections::{HashMap, VecDeque};

use api::job::PipelineSchedule::{self, *};

use super::*;

const UNIT_DURATIONS: PassDurations =
    PassDurations { forward: 1.0, backward_input: 1.0, backward_weights: 1.0, communication: 0.0 };

fn action_lists(pipeline: &PipelineLayout) -> Vec<Vec<StageAction>> {
    (0..pipeline.stages).map(|stage| pipeline.actions(stage)).collect()
}

fn run_simulation(pipeline: &PipelineLayout) -> Timeline {
    simulate(pipeline, &action_lists(pipeline), &UNIT_DURATIONS)
        .unwrap_or_else(|deadlock| panic!("{pipeline:?}: {deadlock}"))
}

fn render_timeline(schedule: PipelineSchedule, stages: usize, microbatches: usize) -> String {
    run_simulation(&PipelineLayout::new(schedule, stages, microbatches)).to_string()
}

#[test]
fn gpipe_computes_all_forward_passes_first() {
    let expected = "\
F0 F1 F2 F3 .  .  .  .  .  .  B0 B0 B1 B1 B2 B2 B3 B3
.  F0 F1 F2 F3 .  .  .  B0 B0 B1 B1 B2 B2 B3 B3 .  .
.  .  F0 F1 F2 F3 B0 B0 B1 B1 B2 B2 B3 B3 .  .  .  .
";
    assert_eq!(render_timeline(Gpipe, 3, 4), expected);
}

#[test]
fn one_forward_one_backward_alternates_after_warmup() {
    let expected = "\
F0 F1 F2 .  .  .  .  B0 B0 F3 B1 B1 F4 B2 B2 .  B3 B3 .  B4 B4
.  F0 F1 .  .  B0 B0 F2 B1 B1 F3 B2 B2 F4 B3 B3 .  B4 B4 .  .
.  .  F0 B0 B0 F1 B1 B1 F2 B2 B2 F3 B3 B3 F4 B4 B4 .  .  .  .
";
    assert_eq!(render_timeline(OneForwardOneBackward, 3, 5), expected);
}

#[test]
fn interleaved_stages_begin_earlier() {
    let expected = "\
F0.0 F1.0 F0.1 F1.1 F2.0 .    B0.1 B0.1 F3.0 B1.1 B1.1 F2.1 B0.0 B0.0 F3.1 B1.0 B1.0 .    B2.1 B2.1 .    B3.1 B3.1 B2.0 B2.0 B3.0 B3.0
.    F0.0 F1.0 F0.1 B0.1 B0.1 F1.1 B1.1 B1.1 F2.0 B0.0 B0.0 F3.0 B1.0 B1.0 F2.1 B2.1 B2.1 F3.1 B3.1 B3.1 B2.0 B2.0 B3.0 B3.0 .    .
";
    assert_eq!(render_timeline(Interleaved, 2, 4), expected);
}

#[test]
fn zero_bubble_fills_idle_time_with_weight_gradients() {
    let expected = "\
F0 F1 F2 .  .  I0 W0 F3 I1 W1 F4 I2 W2 I3 W3 I4 W4
.  F0 F1 .  I0 F2 I1 W0 F3 I2 W1 F4 I3 W2 I4 W3 W4
.  .  F0 I0 F1 I1 F2 I2 W0 F3 I3 W1 F4 I4 W2 W3 W4
";
    assert_eq!(render_timeline(ZeroBubble, 3, 5), expected);
}

/// Returns every schedule with 1 to 8 stages and 1 to 32 microbatches.
fn all_schedules() -> impl Iterator<Item = PipelineLayout> {
    // A run is a chunk of consecutive model blocks. Only interleaved stages have several.
    let runs = |schedule| if schedule == Interleaved { 1..5 } else { 1..2 };
    [Gpipe, OneForwardOneBackward, Interleaved, ZeroBubble].into_iter().flat_map(move |schedule| {
        (1..=8).flat_map(move |stages| {
            (1..=32).flat_map(move |microbatches| {
                runs(schedule).map(move |runs| PipelineLayout {
                    schedule,
                    stages,
                    microbatches,
                    runs,
                })
            })
        })
    })
}

#[test]
fn each_pass_runs_once_in_microbatch_order() {
    for pipeline in all_schedules() {
        for list in action_lists(&pipeline) {
            let mut next_microbatch: HashMap<(PassKind, usize), usize> = HashMap::new();
            for StageAction { pass, microbatch, run } in list {
                let forward_count =
                    next_microbatch.get(&(PassKind::Forward, run)).copied().unwrap_or(0);
                let input_gradient_count =
                    next_microbatch.get(&(PassKind::BackwardInput, run)).copied().unwrap_or(0);
                match pass {
                    PassKind::Forward => (),
                    PassKind::BackwardWeights => {
                        assert!(microbatch < input_gradient_count, "{pipeline:?}")
                    }
                    _ => assert!(microbatch < forward_count, "{pipeline:?}"),
                }

                let expected_microbatch = next_microbatch.entry((pass, run)).or_default();
                assert_eq!(*expected_microbatch, microbatch, "{pipeline:?}");
                *expected_microbatch += 1;
            }

            let passes = if pipeline.schedule == ZeroBubble { 3 } else { 2 };
            assert_eq!(next_microbatch.len(), passes * pipeline.runs, "{pipeline:?}");
            assert!(
                next_microbatch.values().all(|&count| count == pipeline.microbatches),
                "{pipeline:?}"
            );
        }
    }
}

#[test]
fn bubble_matches_published_formulas() {
    for pipeline in all_schedules().filter(|pipeline| pipeline.microbatches >= pipeline.stages) {
        let PipelineLayout { schedule, stages, microbatches, runs } = pipeline;
        let idle_time = if schedule == ZeroBubble { 1 } else { 3 } * (stages - 1);
        let timeline = run_simulation(&pipeline);
        assert_eq!(timeline.total, (3 * microbatches * runs + idle_time) as f64, "{pipeline:?}");

        let expected_in_flight = match schedule {
            Gpipe => microbatches,
            OneForwardOneBackward | ZeroBubble => stages,
            Interleaved => continue,
        };
        assert_eq!(timeline.peak_in_flight[0], expected_in_flight, "{pipeline:?}");
    }
}

/// Sends block until the link has capacity, and each rank receives in the order of its action list.
/// Forward and backward passes use separate links.
#[test]
fn blocking_sends_do_not_deadlock_and_arrive_in_the_expected_order() {
    for pipeline in all_schedules().filter(|pipeline| pipeline.stages > 1) {
        let PipelineLayout { schedule, stages, microbatches, runs } = pipeline;
        let divides_evenly = schedule != Interleaved || microbatches.is_multiple_of(stages);
        let link_capacity = if divides_evenly { 1 } else { stages };
        // Maps (receiving stage, is forward) to the queued (microbatch, position in the model)
        // messages.
        let mut links: HashMap<(usize, bool), VecDeque<(usize, usize)>> = HashMap::new();
        let mut lists: Vec<_> = action_lists(&pipeline).into_iter().map(VecDeque::from).collect();
        let mut pending_sends = vec![None; stages];

        let mut made_progress = true;
        while std::mem::take(&mut made_progress) {
            for (stage, list) in lists.iter_mut().enumerate() {
                if let Some((destination, message)) = pending_sends[stage] {
                    let link = links.entry(destination).or_default();
                    if link.len() == link_capacity {
                        continue;
                    }
                    link.push_back(message);
                    (pending_sends[stage], made_progress) = (None, true);
                }

                let Some(&StageAction { pass, microbatch, run }) = list.front() else { continue };
                let position = pipeline.position(stage, run);
                let last = stages * runs - 1;
                let is_forward = pass == PassKind::Forward;
                let first_and_last_position = if is_forward { (0, last) } else { (last, 0) };
                let communicates = pass != PassKind::BackwardWeights;
                if communicates && position != first_and_last_position.0 {
                    let link = links.entry((stage, is_forward)).or_default();
                    let Some(message) = link.pop_front() else { continue };
                    assert_eq!(message, (microbatch, position), "{pipeline:?}");
                }
                if communicates && position != first_and_last_position.1 {
                    let next = if is_forward { position + 1 } else { position - 1 };
                    pending_sends[stage] = Some(((next % stages, is_forward), (microbatch, next)));
                }

                list.pop_front();
                made_progress = true;
            }
        }

        assert!(lists.iter().all(VecDeque::is_empty), "{pipeline:?}: {lists:?}");
    }
}

#[test]
fn deadlock_error_lists_the_blocked_stages() {
    let pipeline = PipelineLayout::new(OneForwardOneBackward, 2, 1);
    let mut lists = action_lists(&pipeline);
    lists[0].reverse();
    let Deadlock(blocked_stages) =
        simulate(&pipeline, &lists, &UNIT_DURATIONS).expect_err("no order works");
    assert_eq!(blocked_stages.iter().map(|(stage, _)| *stage).collect::<Vec<_>>(), [0, 1]);
}
