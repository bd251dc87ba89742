//! Runs `cluster bench recovery` and `cluster bench checkpoint` with small jobs. The tests check
//! behaviour, not timing.

use std::path::Path;

use crate::common::{
    CommandOutput, cluster_binary, json_lines, new_scratch_dir, run, write_small_job,
};
use serde_json::Value;

/// Runs `cluster bench` on a small job. The first of `arguments` names the benchmark.
fn run_bench(folder: &Path, arguments: &[&str]) -> CommandOutput {
    let job = write_small_job(folder, "[resources]\nranks = 2\n");
    let mut command = cluster_binary();
    run(command.arg("bench").arg(arguments[0]).arg(job).args(&arguments[1..]).arg("--json"))
}

#[test]
fn each_fault_is_recovered_in_place_and_timed() {
    for (fault, events) in [("kill", &["kill"][..]), ("drain", &["leave", "join"])] {
        let folder = &*new_scratch_dir();
        let output = run_bench(folder, &["recovery", "--faults", "2", "--fault", fault]);
        let output = output.expect_code(0);
        let reports: Vec<Value> = json_lines(&output.stdout);
        assert_eq!(reports.iter().map(|report| &report["fault"]).collect::<Vec<_>>(), events);

        for report in reports {
            assert_eq!((&report["faults"], &report["survivors_lost"]), (&2.into(), &0.into()));
            // Only a kill may lose the current step.
            let steps_lost = report["steps_lost_max"].as_u64().expect("a count");
            assert!(steps_lost <= u64::from(fault == "kill"), "{report}");

            let samples = report["samples"].as_array().expect("samples");
            assert_eq!(samples.len(), 2, "{report}");
            for sample in samples {
                let decision_time = sample["decided"].as_f64();
                let stall_time = sample["stall"].as_f64();
                assert!(decision_time >= Some(0.0) && stall_time > Some(0.0), "{sample}");
            }
        }
    }
}

#[test]
fn checkpoint_cost_is_measured() {
    let folder = &*new_scratch_dir();
    let arguments =
        ["checkpoint", "--rounds", "1", "--steps", "16", "--every", "4", "--state", "1MB"];
    let report = run_bench(folder, &arguments).expect_code(0).last_json();
    for metric in ["staged", "written", "written_plainly", "read", "read_plainly", "write_ratio"] {
        assert!(report[metric]["median"].as_f64() > Some(0.0), "{metric}: {report}");
    }

    let training = &report["training"];
    assert_eq!((&training["ranks"], &training["every_steps"]), (&2.into(), &4.into()), "{report}");
    let stalls = training["samples"][0]["stalls"].as_array().expect("stalls");
    // There are sixteen steps, and a checkpoint after every fourth.
    assert_eq!(stalls.len(), 4, "{report}");

    let rejection = run_bench(folder, &["checkpoint", "--every", "0"]).expect_code(2);
    assert!(rejection.stderr.contains("--every"), "{rejection:?}");
}
