//! Tests the goodput simulator against explicit arithmetic. Also compares its results on the
//! generated sample traces with reference values, which another program computed from the published
//! traces. *Goodput* is the useful fraction of the available node time.

use std::time::Duration;

use chaos::{
    RecoveryPolicy, SimulationOutcome, StateSource, Trace, generate_samples, reference_policies,
    simulate,
};

/// Builds a trace in which each node count lasts for `gap_seconds`.
fn build_trace(gap_seconds: u64, counts: &[u32]) -> Trace {
    let json =
        format!("{{\"metadata\": {{\"gap_seconds\": {gap_seconds}}}, \"data\": {counts:?}}}");
    Trace::parse(&json).expect("a trace")
}

fn test_policy(state_source: StateSource) -> RecoveryPolicy {
    RecoveryPolicy {
        name: "by hand".into(),
        detection_time: Duration::from_secs(1),
        shrink_time: Duration::from_secs(9),
        grow_time: Duration::from_secs(3),
        stall_with_notice: None,
        restart_time: Duration::from_secs(20),
        step_time: Duration::from_secs(5),
        checkpoint_interval: Duration::from_secs(60),
        save_time: Duration::ZERO,
        state_source,
    }
}

#[test]
fn in_memory_recovery_loses_only_the_current_step() {
    let outcome = simulate(&build_trace(100, &[4, 3, 4]), &test_policy(StateSource::Memory));
    let expected = SimulationOutcome {
        available_node_seconds: 1_100.0,
        // 20 s to start, 10 s to shrink, 3 s to grow.
        stalled_node_seconds: 20.0 * 4.0 + 10.0 * 3.0 + 3.0 * 4.0,
        lost_node_seconds: 5.0 * 4.0,
        useful_node_seconds: 1_100.0 - 122.0 - 20.0,
        resize_count: 3,
    };

    assert_eq!(outcome, expected);
}

#[test]
fn checkpoint_recovery_loses_all_unsaved_work() {
    let outcome = simulate(&build_trace(100, &[4, 3]), &test_policy(StateSource::Checkpoint));
    // 80 s of work on 4 nodes, then 90 s on 3 nodes. In both cases, 60 s are checkpointed.
    assert_eq!(outcome.useful_node_seconds, 60.0 * 4.0 + 60.0 * 3.0);
    assert_eq!(outcome.lost_node_seconds, 20.0 * 4.0 + 30.0 * 3.0);
}

#[test]
fn losing_all_nodes_without_notice_loses_unsaved_work() {
    let outage_trace = build_trace(100, &[2, 0, 2]);
    let outcome = simulate(&outage_trace, &test_policy(StateSource::Memory));
    assert_eq!(outcome.available_node_seconds, 400.0, "time without nodes is left out");
    assert_eq!(outcome.useful_node_seconds, 60.0 * 2.0 + 80.0 * 2.0);

    let policy_with_notices = RecoveryPolicy {
        stall_with_notice: Some(Duration::from_secs(1)),
        ..test_policy(StateSource::Memory)
    };
    assert_eq!(simulate(&outage_trace, &policy_with_notices).lost_node_seconds, 0.0);
}

#[test]
fn resize_during_stall_restarts_it_without_double_counting() {
    let slow_shrink_policy = RecoveryPolicy {
        shrink_time: Duration::from_secs(300),
        ..test_policy(StateSource::Memory)
    };
    let outcome = simulate(&build_trace(100, &[4, 3, 2]), &slow_shrink_policy);
    assert_eq!(outcome.stalled_node_seconds, 20.0 * 4.0 + 100.0 * 3.0 + 100.0 * 2.0);
    // Only the first of the two losses interrupted a step.
    assert_eq!(outcome.lost_node_seconds, 5.0 * 4.0);
    let sum =
        outcome.useful_node_seconds + outcome.lost_node_seconds + outcome.stalled_node_seconds;
    assert!((outcome.available_node_seconds - sum).abs() < 1e-9, "{outcome:?}");
}

#[test]
fn fast_resize_does_not_shorten_a_long_stall() {
    let slow_restart_policy = RecoveryPolicy {
        restart_time: Duration::from_secs(60),
        ..test_policy(StateSource::Memory)
    };
    // The restart stalls 1 node for 10 s and 2 nodes for 50 s, although growing costs only 3 s. The
    // last resize stalls 3 nodes for 3 s.
    let outcome =
        simulate(&build_trace(10, &[1, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 3]), &slow_restart_policy);
    assert_eq!(outcome.stalled_node_seconds, 10.0 + 50.0 * 2.0 + 3.0 * 3.0);

    // All nodes are lost during a stall, so the next nodes start a new stall.
    let outcome = simulate(&build_trace(10, &[1, 0, 2, 2, 2, 2, 2, 2, 2]), &slow_restart_policy);
    assert_eq!(outcome.stalled_node_seconds, 10.0 + 60.0 * 2.0);
}

#[test]
fn each_blocking_checkpoint_counts_as_a_stall() {
    let policy =
        RecoveryPolicy { save_time: Duration::from_secs(2), ..test_policy(StateSource::Memory) };
    let outcome = simulate(&build_trace(200, &[4]), &policy);
    // Start for 20 s, then twice work for 60 s and save for 2 s. The last 56 s of work stay in
    // memory.
    assert_eq!(
        (outcome.stalled_node_seconds, outcome.useful_node_seconds),
        (24.0 * 4.0, 176.0 * 4.0)
    );
}

#[test]
fn goodput_is_undefined_without_nodes() {
    assert_eq!(
        simulate(&build_trace(60, &[0, 0]), &test_policy(StateSource::Memory)).goodput(),
        None
    );
}

/// Goodput on the published traces. Rows follow [`reference_policies`]. Columns follow
/// [`generate_samples`]: the mean of SkyPilot's three zones, then Parcae's HH, HL, LH and LL (high
/// or low availability, followed by a high or low preemption rate).
const PUBLISHED_GOODPUT: [[f64; 5]; 6] = [
    [0.733, 0.0, 0.0, 0.0, 0.0],
    [0.871, 0.0, 0.089, 0.0, 0.610],
    [0.968, 0.598, 0.742, 0.482, 0.914],
    [0.991, 0.892, 0.929, 0.868, 0.974],
    [0.998, 0.974, 0.983, 0.976, 0.991],
    [1.000, 0.996, 0.997, 0.995, 0.999],
];

#[test]
fn sample_goodput_approximates_published_traces() {
    // One tolerance per row. A result that depends on fewer events is noisier.
    let tolerances = [0.12, 0.12, 0.06, 0.02, 0.01, 0.005];
    let traces: Vec<Trace> =
        generate_samples(1).iter().map(|sample| sample.parse_trace().expect("a trace")).collect();
    let rows: Vec<Vec<f64>> = reference_policies()
        .iter()
        .map(|policy| {
            let goodput = |trace| simulate(trace, policy).goodput().expect("nodes");
            traces.iter().map(goodput).collect()
        })
        .collect();

    for (row, (expected, tolerance)) in rows.iter().zip(PUBLISHED_GOODPUT.iter().zip(tolerances)) {
        for (actual, expected) in row.iter().zip(expected) {
            assert!((actual - expected).abs() <= tolerance, "{rows:#.3?}: {actual} {expected}");
        }
    }

    // The first six policies are ordered from slowest to fastest recovery, so their goodput must
    // not decrease.
    for (slower, faster) in rows[..6].iter().zip(&rows[1..6]) {
        assert!(slower.iter().zip(faster).all(|(slow, fast)| slow <= fast), "{rows:#.3?}");
    }

    // The measured policies reach these minimums on the multi-day trace and the one-hour traces.
    for row in &rows[6..] {
        assert!(row[0] >= 0.995 && row[1..].iter().all(|hour| *hour >= 0.97), "{rows:#.4?}");
    }
}
