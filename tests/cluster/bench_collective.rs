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

#[test]
fn the_flags_choose_the_element_type_the_loop_and_the_hosts() {
    let run_bench = |flags: &str| {
        let mut bench = cluster_binary();
        bench.args("bench collective --json --ranks 4 --sizes 4KiB --iterations 2".split(' '));
        run(bench.args(flags.split(' ')))
    };

    for dtype in ["f32", "f64", "i64", "u8", "bf16", "f16", "i32"] {
        let output =
            run_bench(&format!("--dtype {dtype} --loop barrier --warmup 0")).expect_code(0);
        let report = output.last_json();
        assert_eq!((&report["dtype"], &report["loop"]), (&dtype.into(), &"barrier".into()));
        let row = &report["rows"][0];
        assert_eq!((&row["bytes"], &row["iterations"]), (&4096.into(), &2.into()), "{row}");
    }

    assert_eq!(run_bench("--hosts 4").expect_code(0).last_json()["rows"][0]["transport"], "tcp");
    assert!(
        run_bench("--hosts 2 --transport shm").expect_code(2).stderr.contains("--transport auto")
    );
}
