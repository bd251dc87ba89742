//! `cluster chaos replay` and `cluster chaos sample`.

use std::io::{BufRead, BufReader};
use std::path::Path;

use serde_json::Value;

use crate::common::{Running, cluster, eventually, run};

/// The replay of a trace with two nodes for an hour.
fn endless_replay(folder: &Path) -> std::process::Command {
    let trace = folder.join("trace.json");
    let text = "{\"metadata\": {\"gap_seconds\": 3600}, \"data\": [2]}";
    std::fs::write(&trace, text).expect("written");
    let mut replay = cluster();
    replay.args(["chaos", "replay", "--json", "--scale", "true"]).arg(&trace);
    replay.env("TMPDIR", folder);
    replay
}

fn children(parent: nix::unistd::Pid) -> Vec<i64> {
    let pids = std::fs::read_dir("/proc").expect("/proc").flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<i64>().ok());
    let is_child = |pid: &i64| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let fields = stat.rsplit(')').next().unwrap_or_default();
        fields.split_whitespace().nth(1) == Some(&parent.to_string())
    };
    pids.filter(is_child).collect()
}

fn assert_gone(processes: &[i64]) {
    assert_eq!(processes.len(), 3, "a coordinator and two workers");
    for pid in processes {
        eventually(&format!("process {pid} is gone"), || {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            (stat.is_empty() || stat.contains(") Z ")).then_some(())
        });
    }
}

#[test]
fn workers_come_and_go_as_the_trace_says() {
    let folder = tempfile::tempdir().expect("a folder");
    let trace = folder.path().join("trace.json");
    std::fs::write(&trace, r#"{"metadata": {"gap_seconds": 1}, "data": [2, 1, 2]}"#)
        .expect("written");
    let mut replay = cluster();
    replay.args(["chaos", "replay", "--json"]).arg(&trace).env("TMPDIR", folder.path());
    let ended = run(&mut replay).expect_code(0);
    let events =
        ended.stdout.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let nodes: Vec<u64> = events.filter_map(|event| event["nodes"].as_u64()).collect();
    assert_eq!(nodes, [2, 1, 2]);
    let last = ended.last_json();
    assert_eq!((&last["event"], &last["phase"]), (&"end".into(), &"stopped".into()), "{last}");
    assert!(
        last["node_seconds"].as_f64() > Some(0.0) && last["goodput_of_nodes"].is_number(),
        "{last}"
    );
    let refused = run(endless_replay(folder.path()).args(["--speed", "1e-20"])).expect_code(2);
    assert!(refused.stderr.contains("more than ten years"), "{refused:?}");
}

#[test]
fn a_replay_that_is_killed_leaves_no_process_behind() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut replay = Running::start(&mut endless_replay(folder.path()));
    replay.wait_for("its job runs", |event| event["event"] == "job" && event["phase"] == "running");
    let started = children(replay.pid());
    replay.kill();
    assert_gone(&started);
}

#[test]
fn a_replay_ends_with_its_processes_when_its_output_is_closed() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut replay = endless_replay(folder.path());
    replay.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped());
    let mut replay = replay.spawn().expect("it starts");
    let mut reader = BufReader::new(replay.stdout.take().expect("piped"));
    let mut line = String::new();
    reader.read_line(&mut line).expect("it prints");
    assert!(line.contains("\"nodes\":2"), "{line}");
    let started = children(nix::unistd::Pid::from_raw(replay.id() as i32));
    drop(reader);
    let ended = replay.wait_with_output().expect("it ends");
    assert!(!ended.status.success(), "{ended:?}");
    assert_gone(&started);
}

#[test]
fn samples_are_written_and_simulated() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut sample = cluster();
    sample.args(["chaos", "sample", "--output"]).arg(folder.path());
    run(&mut sample).expect_code(0);
    for name in ["sky-16.json", "parcae-hh.txt", "parcae-hl.txt", "parcae-lh.txt", "parcae-ll.txt"]
    {
        assert!(folder.path().join(name).exists(), "{name}");
    }
    let mut simulate = cluster();
    simulate.args(["chaos", "replay", "--simulate"]).arg(folder.path().join("parcae-hh.txt"));
    let table = run(&mut simulate).expect_code(0).stdout;
    for policy in ["restart all, checkpoint every 30 min", "migrate in 20 s", "cohort, noticed"] {
        assert!(table.contains(policy), "{table}");
    }
    let mut simulate = cluster();
    simulate.args(["chaos", "replay", "--simulate", "--json", "--shrink", "1s"]);
    simulate.arg(folder.path().join("sky-16.json"));
    let document = run(&mut simulate).expect_code(0).last_json();
    let goodput: Vec<f64> = document["policies"]
        .as_array()
        .expect("rows")
        .iter()
        .map(|row| row["goodput"].as_f64().expect("a number"))
        .collect();
    assert_eq!(goodput.len(), 8, "{document}");
    assert!(goodput[..6].is_sorted(), "{goodput:?}");
    let bad = folder.path().join("bad.txt");
    std::fs::write(&bad, "[0, \"add\", {}]").expect("written");
    let refused = run(cluster().args(["chaos", "replay"]).arg(&bad)).expect_code(2);
    assert!(refused.stderr.contains("bad.txt`: line 1: column 13: missing field"), "{refused:?}");
}

#[test]
fn options_of_the_other_scale_are_refused() {
    let folder = tempfile::tempdir().expect("a folder");
    let scratch = folder.path().join("scratch");
    std::fs::create_dir(&scratch).expect("made");
    let trace = folder.path().join("trace.json");
    let replay = |gap: u64, arguments: &[&str]| {
        let text = format!("{{\"metadata\": {{\"gap_seconds\": {gap}}}, \"data\": [2, 1]}}");
        std::fs::write(&trace, text).expect("written");
        let mut replay = cluster();
        replay.args(["chaos", "replay"]).arg(&trace).args(arguments).env("TMPDIR", &scratch);
        run(&mut replay).expect_code(2).stderr
    };
    for arguments in [&["--simulate"][..], &["--scale", "simulate"]] {
        let more = ["--speed", "20", "--notice", "10s", "--job", "/no/such", "--seed", "2"];
        let refused = replay(6, &[arguments, &more].concat());
        let expected = "--job, --speed, --notice, --seed: for --scale true only";
        assert!(refused.contains(expected), "{refused}");
    }
    let refused = replay(3600, &["--notice", "10s"]);
    assert!(refused.contains("--notice: for --scale true only"), "{refused}");
    assert!(refused.contains("which a trace of this length gets by default"), "{refused}");
    let refused = replay(6, &["--shrink", "1s"]);
    assert!(refused.contains("--shrink: for --scale simulate only"), "{refused}");
    let refused = replay(6, &["--job", "/no/such"]);
    assert!(refused.contains("cannot read `/no/such`"), "{refused}");
    assert_eq!(std::fs::read_dir(&scratch).expect("there").count(), 0, "no folder is left");
}
