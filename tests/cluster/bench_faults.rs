//! `cluster bench recovery` and `cluster bench checkpoint` with small jobs. The tests check what
//! happens, and not how long it takes.

use std::path::Path;

use crate::common::{Finished, cluster, json_lines, run, scratch, small_job};
use serde_json::Value;

fn bench(folder: &Path, arguments: &[&str]) -> Finished {
    let job = small_job(folder, "[resources]\nranks = 2\n");
    let mut bench = cluster();
    run(bench.arg("bench").arg(arguments[0]).arg(job).args(&arguments[1..]).arg("--json"))
}

#[test]
fn each_fault_is_got_over_in_place_and_timed() {
    for (fault, events) in [("kill", &["kill"][..]), ("drain", &["leave", "join"])] {
        let folder = &*scratch();
        let finished = bench(folder, &["recovery", "--faults", "2", "--fault", fault]);
        let finished = finished.expect_code(0);
        let reports: Vec<Value> = json_lines(&finished.stdout);
        assert_eq!(reports.iter().map(|report| &report["fault"]).collect::<Vec<_>>(), events);
        for report in reports {
            assert_eq!((&report["faults"], &report["survivors_lost"]), (&2.into(), &0.into()));
            // Only a kill may lose the current step.
            let lost = report["steps_lost_max"].as_u64().expect("a count");
            assert!(lost <= u64::from(fault == "kill"), "{report}");
            let samples = report["samples"].as_array().expect("samples");
            assert_eq!(samples.len(), 2, "{report}");
            for sample in samples {
                let (decided, stall) = (sample["decided"].as_f64(), sample["stall"].as_f64());
                assert!(decided >= Some(0.0) && stall > Some(0.0), "{sample}");
            }
        }
    }
}

#[test]
fn what_a_checkpoint_costs_is_measured_and_nothing_is_left() {
    let folder = &*scratch();
    let arguments =
        ["checkpoint", "--rounds", "1", "--steps", "16", "--every", "4", "--state", "1MB"];
    let report = bench(folder, &arguments).expect_code(0).last_json();
    for what in ["staged", "written", "written_plainly", "read", "read_plainly", "write_ratio"] {
        assert!(report[what]["median"].as_f64() > Some(0.0), "{what}: {report}");
    }
    let training = &report["training"];
    assert_eq!((&training["ranks"], &training["every_steps"]), (&2.into(), &4.into()), "{report}");
    let stalls = training["samples"][0]["stalls"].as_array().expect("stalls");
    // There are sixteen steps, and a checkpoint after every fourth.
    assert_eq!(stalls.len(), 4, "{report}");
    let refused = bench(folder, &["checkpoint", "--every", "0"]).expect_code(2);
    assert!(refused.stderr.contains("--every"), "{refused:?}");
}
