//! The schedules as drawings, and what holds for all of them.

use std::collections::{HashMap, VecDeque};

use api::job::Schedule::{self, *};

use super::*;

const TIMES: Times =
    Times { forward: 1.0, backward_input: 1.0, backward_weights: 1.0, communication: 0.0 };

fn lists(pipeline: &Pipeline) -> Vec<Vec<Action>> {
    (0..pipeline.stages).map(|stage| pipeline.actions(stage)).collect()
}

fn run(pipeline: &Pipeline) -> Timeline {
    simulate(pipeline, &lists(pipeline), &TIMES)
        .unwrap_or_else(|deadlock| panic!("{pipeline:?}: {deadlock}"))
}

fn drawn(schedule: Schedule, stages: usize, microbatches: usize) -> String {
    run(&Pipeline::new(schedule, stages, microbatches)).to_string()
}

#[test]
fn gpipe_computes_all_forward_passes_first() {
    let expected = "\
F0 F1 F2 F3 .  .  .  .  .  .  B0 B0 B1 B1 B2 B2 B3 B3
.  F0 F1 F2 F3 .  .  .  B0 B0 B1 B1 B2 B2 B3 B3 .  .
.  .  F0 F1 F2 F3 B0 B0 B1 B1 B2 B2 B3 B3 .  .  .  .
";
    assert_eq!(drawn(Gpipe, 3, 4), expected);
}

#[test]
fn one_forward_one_backward_keeps_as_many_microbatches_as_stages_follow() {
    let expected = "\
F0 F1 F2 .  .  .  .  B0 B0 F3 B1 B1 F4 B2 B2 .  B3 B3 .  B4 B4
.  F0 F1 .  .  B0 B0 F2 B1 B1 F3 B2 B2 F4 B3 B3 .  B4 B4 .  .
.  .  F0 B0 B0 F1 B1 B1 F2 B2 B2 F3 B3 B3 F4 B4 B4 .  .  .  .
";
    assert_eq!(drawn(OneForwardOneBackward, 3, 5), expected);
}

#[test]
fn interleaved_stages_begin_earlier() {
    let expected = "\
F0.0 F1.0 F0.1 F1.1 F2.0 .    B0.1 B0.1 F3.0 B1.1 B1.1 F2.1 B0.0 B0.0 F3.1 B1.0 B1.0 .    B2.1 B2.1 .    B3.1 B3.1 B2.0 B2.0 B3.0 B3.0
.    F0.0 F1.0 F0.1 B0.1 B0.1 F1.1 B1.1 B1.1 F2.0 B0.0 B0.0 F3.0 B1.0 B1.0 F2.1 B2.1 B2.1 F3.1 B3.1 B3.1 B2.0 B2.0 B3.0 B3.0 .    .
";
    assert_eq!(drawn(Interleaved, 2, 4), expected);
}

#[test]
fn zero_bubble_computes_gradients_of_weights_while_it_would_wait() {
    let expected = "\
F0 F1 F2 .  .  I0 W0 F3 I1 W1 F4 I2 W2 I3 W3 I4 W4
.  F0 F1 .  I0 F2 I1 W0 F3 I2 W1 F4 I3 W2 I4 W3 W4
.  .  F0 I0 F1 I1 F2 I2 W0 F3 I3 W1 F4 I4 W2 W3 W4
";
    assert_eq!(drawn(ZeroBubble, 3, 5), expected);
}

/// Every schedule with 1 to 8 stages and 1 to 32 microbatches.
fn all() -> impl Iterator<Item = Pipeline> {
    let runs = |schedule| if schedule == Interleaved { 1..5 } else { 1..2 };
    [Gpipe, OneForwardOneBackward, Interleaved, ZeroBubble].into_iter().flat_map(move |schedule| {
        (1..=8).flat_map(move |stages| {
            (1..=32).flat_map(move |microbatches| {
                runs(schedule).map(move |runs| Pipeline { schedule, stages, microbatches, runs })
            })
        })
    })
}

#[test]
fn each_pass_comes_once_and_backward_passes_in_ascending_order() {
    for pipeline in all() {
        for list in lists(&pipeline) {
            let mut next: HashMap<(Pass, usize), usize> = HashMap::new();
            for Action { pass, microbatch, run } in list {
                let forward = next.get(&(Pass::Forward, run)).copied().unwrap_or(0);
                let input = next.get(&(Pass::BackwardInput, run)).copied().unwrap_or(0);
                match pass {
                    Pass::Forward => (),
                    Pass::BackwardWeights => assert!(microbatch < input, "{pipeline:?}"),
                    _ => assert!(microbatch < forward, "{pipeline:?}"),
                }
                let place = next.entry((pass, run)).or_default();
                assert_eq!(*place, microbatch, "{pipeline:?}");
                *place += 1;
            }
            let passes = if pipeline.schedule == ZeroBubble { 3 } else { 2 };
            assert_eq!(next.len(), passes * pipeline.runs, "{pipeline:?}");
            assert!(next.values().all(|&count| count == pipeline.microbatches), "{pipeline:?}");
        }
    }
}

#[test]
fn the_bubble_is_as_published() {
    for pipeline in all().filter(|pipeline| pipeline.microbatches >= pipeline.stages) {
        let Pipeline { schedule, stages, microbatches, runs } = pipeline;
        let waits = if schedule == ZeroBubble { 1 } else { 3 } * (stages - 1);
        let timeline = run(&pipeline);
        assert_eq!(timeline.total, (3 * microbatches * runs + waits) as f64, "{pipeline:?}");
        let kept = match schedule {
            Gpipe => microbatches,
            OneForwardOneBackward | ZeroBubble => stages,
            Interleaved => continue,
        };
        assert_eq!(timeline.kept[0], kept, "{pipeline:?}");
    }
}

/// A rank waits until the next rank has room for what it sends, and receives in the order of its
/// list. Forward and backward passes have separate connections.
#[test]
fn blocking_sends_do_not_deadlock_and_arrive_in_the_expected_order() {
    for pipeline in all().filter(|pipeline| pipeline.stages > 1) {
        let Pipeline { schedule, stages, microbatches, runs } = pipeline;
        let even = schedule != Interleaved || microbatches.is_multiple_of(stages);
        let room = if even { 1 } else { stages };
        let mut links: HashMap<(usize, bool), VecDeque<(usize, usize)>> = HashMap::new();
        let mut lists: Vec<_> = lists(&pipeline).into_iter().map(VecDeque::from).collect();
        let mut sending = vec![None; stages];
        let mut moved = true;
        while std::mem::take(&mut moved) {
            for (stage, list) in lists.iter_mut().enumerate() {
                if let Some((to, message)) = sending[stage] {
                    let link = links.entry(to).or_default();
                    if link.len() == room {
                        continue;
                    }
                    link.push_back(message);
                    (sending[stage], moved) = (None, true);
                }
                let Some(&Action { pass, microbatch, run }) = list.front() else { continue };
                let position = pipeline.position(stage, run);
                let last = stages * runs - 1;
                let forward = pass == Pass::Forward;
                let ends = if forward { (0, last) } else { (last, 0) };
                let passes_on = pass != Pass::BackwardWeights;
                if passes_on && position != ends.0 {
                    let link = links.entry((stage, forward)).or_default();
                    let Some(message) = link.pop_front() else { continue };
                    assert_eq!(message, (microbatch, position), "{pipeline:?}");
                }
                if passes_on && position != ends.1 {
                    let next = if forward { position + 1 } else { position - 1 };
                    sending[stage] = Some(((next % stages, forward), (microbatch, next)));
                }
                list.pop_front();
                moved = true;
            }
        }
        assert!(lists.iter().all(VecDeque::is_empty), "{pipeline:?}: {lists:?}");
    }
}

#[test]
fn stages_that_wait_for_each_other_are_named() {
    let pipeline = Pipeline::new(OneForwardOneBackward, 2, 1);
    let mut lists = lists(&pipeline);
    lists[0].reverse();
    let Deadlock(waiting) = simulate(&pipeline, &lists, &TIMES).expect_err("no order works");
    assert_eq!(waiting.iter().map(|(stage, _)| *stage).collect::<Vec<_>>(), [0, 1]);
}
