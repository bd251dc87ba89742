//! Runs `cluster bench collective` through the real binary, with small message sizes.

use crate::common::{cluster_binary, run};

#[test]
fn every_operation_is_measured_over_each_transport() {
    for transport in ["shm", "tcp"] {
        let mut bench = cluster_binary();
        bench.args(["bench", "collective", "--json", "--ranks", "3", "--sizes", "4KiB"]);
        let report = run(bench.args(["--transport", transport])).expect_code(0).last_json();

        let rows = report["rows"].as_array().expect("rows");
        let ops: Vec<&str> = rows.iter().filter_map(|row| row["op"].as_str()).collect();
        assert_eq!(ops[..3], ["all_reduce", "reduce_scatter", "all_gather"], "{report}");
        assert_eq!(ops[3..], ["all_to_all", "broadcast", "barrier", "reduce_lanes"], "{report}");
        for row in rows {
            assert!(row["median"].as_f64() > Some(0.0), "{row}");
            assert_eq!((&row["transport"], &row["ranks"]), (&transport.into(), &3.into()));
        }
    }
}
