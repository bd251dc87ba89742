//! Tests `cluster chaos replay` and `cluster chaos sample`, which replay and write traces of node
//! availability.

use std::io::{BufRead, BufReader};
use std::path::Path;

use serde_json::Value;

use crate::common::{RunningProcess, cluster_binary, eventually, run};

/// Builds a command that replays a one-hour trace with two nodes.
fn long_replay_command(folder: &Path) -> std::process::Command {
    let trace = folder.join("trace.json");
    // `data` lists the node counts, each of which lasts `gap_seconds`.
    let text = "{\"metadata\": {\"gap_seconds\": 3600}, \"data\": [2]}";
    std::fs::write(&trace, text).expect("written");

    let mut replay = cluster_binary();
    replay.args(["chaos", "replay", "--json", "--scale", "true"]).arg(&trace);
    replay.env("TMPDIR", folder);
    replay
}

fn child_pids(parent: nix::unistd::Pid) -> Vec<i64> {
    let pids = std::fs::read_dir("/proc").expect("/proc").flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<i64>().ok());
    let is_child = |pid: &i64| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let fields = stat.rsplit(')').next().unwrap_or_default();
        fields.split_whitespace().nth(1) == Some(&parent.to_string())
    };
    pids.filter(is_child).collect()
}

fn assert_processes_exit(processes: &[i64]) {
    assert_eq!(processes.len(), 3, "a coordinator and two workers");
    for pid in processes {
        eventually(&format!("process {pid} is gone"), || {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            (stat.is_empty() || stat.contains(") Z ")).then_some(())
        });
    }
}

#[test]
fn the_worker_count_follows_the_trace() {
    let folder = tempfile::tempdir().expect("a folder");
    let trace = folder.path().join("trace.json");
    std::fs::write(&trace, r#"{"metadata": {"gap_seconds": 1}, "data": [2, 1, 2]}"#)
        .expect("written");

    let mut replay = cluster_binary();
    replay.args(["chaos", "replay", "--json"]).arg(&trace).env("TMPDIR", folder.path());
    let output = run(&mut replay).expect_code(0);

    let events =
        output.stdout.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let nodes: Vec<u64> = events.filter_map(|event| event["nodes"].as_u64()).collect();
    assert_eq!(nodes, [2, 1, 2]);

    let final_event = output.last_json();
    assert_eq!(
        (&final_event["event"], &final_event["phase"]),
        (&"end".into(), &"stopped".into()),
        "{final_event}"
    );
    assert!(
        final_event["node_seconds"].as_f64() > Some(0.0)
            && final_event["goodput_of_nodes"].is_number(),
        "{final_event}"
    );

    let error_output =
        run(long_replay_command(folder.path()).args(["--speed", "1e-20"])).expect_code(2);
    assert!(error_output.stderr.contains("more than ten years"), "{error_output:?}");
}

#[test]
fn a_replay_that_is_killed_leaves_no_process_behind() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut replay = RunningProcess::start(&mut long_replay_command(folder.path()));
    replay.wait_for("its job runs", |event| event["event"] == "job" && event["phase"] == "running");
    let spawned_pids = child_pids(replay.pid());
    replay.kill();
    assert_processes_exit(&spawned_pids);
}

#[test]
fn a_replay_and_its_children_exit_when_stdout_is_closed() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut replay = long_replay_command(folder.path());
    replay.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped());
    let mut replay = replay.spawn().expect("it starts");

    let mut reader = BufReader::new(replay.stdout.take().expect("piped"));
    let mut line = String::new();
    reader.read_line(&mut line).expect("it prints");
    assert!(line.contains("\"nodes\":2"), "{line}");

    let spawned_pids = child_pids(nix::unistd::Pid::from_raw(replay.id() as i32));
    drop(reader);
    let output = replay.wait_with_output().expect("it ends");
    assert!(!output.status.success(), "{output:?}");
    assert_processes_exit(&spawned_pids);
}

#[test]
fn samples_are_written_and_simulated() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut sample = cluster_binary();
    sample.args(["chaos", "sample", "--output"]).arg(folder.path());
    run(&mut sample).expect_code(0);
    for name in ["sky-16.json", "parcae-hh.txt", "parcae-hl.txt", "parcae-lh.txt", "parcae-ll.txt"]
    {
        assert!(folder.path().join(name).exists(), "{name}");
    }

    let mut simulate = cluster_binary();
    simulate.args(["chaos", "replay", "--simulate"]).arg(folder.path().join("parcae-hh.txt"));
    let table = run(&mut simulate).expect_code(0).stdout;
    for policy in ["restart all, checkpoint every 30 min", "migrate in 20 s", "cohort, noticed"] {
        assert!(table.contains(policy), "{table}");
    }

    let mut simulate = cluster_binary();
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

    let invalid_trace = folder.path().join("bad.txt");
    std::fs::write(&invalid_trace, "[0, \"add\", {}]").expect("written");
    let error_output =
        run(cluster_binary().args(["chaos", "replay"]).arg(&invalid_trace)).expect_code(2);
    assert!(
        error_output.stderr.contains("bad.txt`: line 1: column 13: missing field"),
        "{error_output:?}"
    );
}

#[test]
fn options_for_a_different_scale_mode_are_rejected() {
    let folder = tempfile::tempdir().expect("a folder");
    let scratch = folder.path().join("scratch");
    std::fs::create_dir(&scratch).expect("made");
    let trace = folder.path().join("trace.json");
    let replay_error = |gap_seconds: u64, arguments: &[&str]| {
        let text =
            format!("{{\"metadata\": {{\"gap_seconds\": {gap_seconds}}}, \"data\": [2, 1]}}");
        std::fs::write(&trace, text).expect("written");
        let mut replay = cluster_binary();
        replay.args(["chaos", "replay"]).arg(&trace).args(arguments).env("TMPDIR", &scratch);
        run(&mut replay).expect_code(2).stderr
    };

    for arguments in [&["--simulate"][..], &["--scale", "simulate"]] {
        let live_only_flags =
            ["--speed", "20", "--notice", "10s", "--job", "/no/such", "--seed", "2"];
        let stderr = replay_error(6, &[arguments, &live_only_flags].concat());
        let expected = "--job, --speed, --notice, --seed: only valid with --scale true,";
        assert!(stderr.contains(expected), "{stderr}");
    }

    let stderr = replay_error(3600, &["--notice", "10s"]);
    assert!(stderr.contains("--notice: only valid with --scale true,"), "{stderr}");
    assert!(stderr.contains("the default for a trace of this length"), "{stderr}");
    let stderr = replay_error(6, &["--shrink", "1s"]);
    assert!(stderr.contains("--shrink: only valid with --scale simulate,"), "{stderr}");
    let stderr = replay_error(6, &["--job", "/no/such"]);
    assert!(stderr.contains("cannot read `/no/such`"), "{stderr}");

    assert_eq!(std::fs::read_dir(&scratch).expect("there").count(), 0, "no folder is left");
}
