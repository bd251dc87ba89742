//! Tests that a seed gives the same fault plan on every machine, using the golden files in
//! `../plans`. Run with UPDATE_GOLDEN=1 to regenerate them, then review the diff.

use std::path::Path;
use std::time::Duration;

use chaos::{FaultKind, FaultPlan, FaultPlanOptions, TargetCounts, TargetRole};
use clap::ValueEnum;

fn plan_options(seed: u64, faults: &[FaultKind]) -> FaultPlanOptions {
    FaultPlanOptions {
        seed,
        duration: Duration::from_secs(60),
        mean_interval: Duration::from_secs(5),
        fault_kinds: faults.to_vec(),
        targets: TargetCounts { ranks: 4, workers: 2, links: 2, coordinators: 3 },
    }
}

#[test]
fn seeded_plans_match_golden_files() {
    let all_faults = plan_options(7, FaultKind::value_variants());
    let mut rank_faults = plan_options(1, &[FaultKind::Kill, FaultKind::Freeze]);
    rank_faults.targets.workers = 0;

    for (name, options) in [("everything", all_faults), ("kill_and_freeze_ranks", rank_faults)] {
        let actual = FaultPlan::new(&options).to_string();
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/plans/{name}.txt"));
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(&path, &actual).expect("written");
        }

        let expected = std::fs::read_to_string(&path).unwrap_or_default();
        assert_eq!(actual, expected, "{name}: another plan than before for the same seed");
    }
}

#[test]
fn seed_determines_the_plan() {
    let plan = |seed| FaultPlan::new(&plan_options(seed, FaultKind::value_variants()));
    assert_eq!(plan(3), plan(3));
    assert_ne!(plan(3), plan(4));
}

#[test]
fn faults_respect_rate_duration_and_target_counts() {
    let mut long_run = plan_options(5, &[FaultKind::Kill, FaultKind::Slow]);
    long_run.duration = Duration::from_secs(20_000);
    let plan = FaultPlan::new(&long_run);

    // The expected count is 4,000. For a Poisson process, the standard deviation is its square
    // root.
    assert!((3_800..4_200).contains(&plan.faults.len()), "{}", plan.faults.len());
    assert!(plan.faults.iter().all(|scheduled_fault| scheduled_fault.at_ms < 20_000_000));
    assert!(plan.faults.windows(2).all(|pair| pair[0].at_ms <= pair[1].at_ms));

    for scheduled_fault in &plan.faults {
        let target_count = match scheduled_fault.target.role {
            TargetRole::Rank => 4,
            TargetRole::Worker => 2,
            other => panic!("{other} cannot be killed or slowed"),
        };
        assert!(scheduled_fault.target.index < target_count, "{scheduled_fault}");

        let is_slow = scheduled_fault.fault.kind == FaultKind::Slow;
        assert_eq!(is_slow, scheduled_fault.fault.duration.is_some(), "{scheduled_fault}");
        assert_eq!(is_slow, scheduled_fault.fault.stopped_percent > 0, "{scheduled_fault}");
    }
}

#[test]
fn plan_is_empty_without_targets_or_fault_kinds() {
    let mut without_targets = plan_options(1, &[FaultKind::Kill, FaultKind::KillCoordinator]);
    without_targets.targets = TargetCounts { ranks: 0, workers: 0, links: 0, coordinators: 0 };
    assert_eq!(FaultPlan::new(&without_targets).faults, []);
    assert_eq!(FaultPlan::new(&plan_options(1, &[])).faults, []);
}
