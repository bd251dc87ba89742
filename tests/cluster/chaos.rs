//! Tests `cluster chaos`: the effects of faults, their cleanup, and invalid arguments.
//!
//! In its JSON events, a `strike` is a planned fault, `struck` means injected, and `missed` means
//! skipped.

use std::path::Path;

use crate::common::moto::{self, MockS3Server};
use crate::common::{
    KEEP_STOPPED_RANKS, RunningProcess, cluster_up, cluster_up_with_config, eventually,
    fetch_job_status, free_ports, invoke_cli, invoke_cli_json, json_lines, new_scratch_dir, roles,
    spawn_cli, submit, wait_for_workers, write_small_job,
};
use nix::sys::signal::Signal;
use serde_json::Value;

/// Submits the small job on one or two ranks, and follows it.
fn submit_elastic(folder: &Path, dir: &Path, steps: u64) -> RunningProcess {
    let steps = format!("stop.max_steps={steps}");
    let overrides = ["resources.ranks={ min = 1, max = 2 }", "recovery.max_failures=100", &steps];
    let mut job_follower = submit(&write_small_job(folder, ""), dir, &overrides);
    job_follower.wait_for_step(1);
    job_follower
}

/// Runs `cluster chaos run`.
fn start_chaos(
    cluster_path: &Path,
    faults: &str,
    interval: &str,
    extra_args: &[&str],
) -> RunningProcess {
    let args = ["chaos", "run", "--faults", faults, "--every", interval, "--duration", "1h"];
    spawn_cli(cluster_path, &[&args, extra_args].concat())
}

#[test]
fn a_job_succeeds_despite_repeated_faults() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &[]);
    let mut job_follower = submit_elastic(folder, &dir, 800);
    job_follower.wait_for_step(3);

    let args = ["chaos", "run", "--seed", "1", "--duration", "10s", "--every", "1s"];
    let output = invoke_cli_json(&dir, &args).expect_code(0);
    let events = json_lines(&output.stdout);
    assert_eq!(events[0]["event"], "plan");
    let faults: Vec<&Value> = events.iter().filter(|event| event["event"] == "fault").collect();
    let summary = events.last().expect("the end");
    assert_eq!(summary["event"], "end", "{output:?}");
    assert_eq!(
        summary["struck"]
            .as_u64()
            .zip(summary["missed"].as_u64())
            .map(|(injected_count, missed_count)| injected_count + missed_count),
        Some(faults.len() as u64),
        "{output:?}"
    );
    assert!(summary["struck"].as_u64() >= Some(1), "{output:?}");
    assert!(summary["restarts"].as_u64() >= Some(1), "{output:?}");
    assert!(summary["goodput"].as_f64() > Some(0.0), "{output:?}");

    // The faults follow the announced plan, in order.
    let planned_faults = events[0]["strikes"].as_array().expect("a plan");
    for (fault, planned_fault) in faults.iter().zip(planned_faults) {
        assert_eq!(&fault["strike"], planned_fault, "{output:?}");
    }

    job_follower.finish().expect_code(0);
    assert_eq!(fetch_job_status(&dir, "small")["phase"], "succeeded");
}

#[test]
fn stopped_processes_resume_when_chaos_is_interrupted() {
    let folder = &*new_scratch_dir();
    let (_cluster, dir) = cluster_up_with_config(folder, KEEP_STOPPED_RANKS, 2);
    submit_elastic(folder, &dir, 1_000_000).wait_for_step(3);

    // These signals come from Ctrl-C, a closed terminal and Ctrl-Backslash.
    for signal in [Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT] {
        let mut chaos_run = start_chaos(&dir, "stop,slow", "100ms", &[]);
        let fault = chaos_run.wait_for("a stop", |event| {
            event["event"] == "fault"
                && event["strike"]["kind"] == "stop"
                && !event["pid"].is_null()
        });
        let stopped_pid = fault["pid"].as_i64().expect("a number");
        eventually("the process is stopped", || {
            (process_state(stopped_pid) == Some('T')).then_some(())
        });

        chaos_run.signal(signal);
        let output = chaos_run.finish().expect_code(130);
        let summary = output.last_json();
        assert_eq!(
            (&summary["event"], &summary["broken_off"]),
            (&"end".into(), &true.into()),
            "{summary}"
        );
        eventually(&format!("process {stopped_pid} continues after {signal}"), || {
            let state = process_state(stopped_pid).expect("the same process still exists");
            (state != 'T').then_some(())
        });
    }
}

/// Reads a process's state from /proc. Returns `None` if the process has exited.
fn process_state(pid: i64) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit(')').next()?.trim_start().chars().next()
}

fn is_stopped(pid: nix::unistd::Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')').next().unwrap_or_default().trim_start().starts_with('T')
}

#[test]
fn fill_disk_fault_is_cleaned_up() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &[]);
    let _job_follower = submit_elastic(folder, &dir, 1_000_000);

    let fill_dir = folder.join("fill");
    std::fs::create_dir(&fill_dir).expect("made");
    let bytes: u64 = 3 << 20;
    let limits = ["--fill-bytes", "3MiB", "--fill", fill_dir.to_str().expect("UTF-8")];
    let mut chaos_run = start_chaos(&dir, "fill-disk", "100ms", &limits);
    chaos_run.wait_for("a fault", |event| event["event"] == "fault" && event["missed"].is_null());

    let file_sizes = || {
        let entries = std::fs::read_dir(&fill_dir).expect("it is there").flatten();
        entries.filter_map(|entry| Some(entry.metadata().ok()?.len())).collect::<Vec<u64>>()
    };
    eventually("a file of the requested size", || file_sizes().contains(&bytes).then_some(()));

    chaos_run.signal(Signal::SIGTERM);
    assert_eq!(chaos_run.finish().code, 130);
    assert_eq!(file_sizes(), [0u64; 0], "the file is deleted after the run");
}

#[test]
fn coordinators_are_killed_only_while_a_majority_remains() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let ports = free_ports(3);
    let write_node_config =
        |node| roles::write_config(folder, &format!("c{node}"), node, ("127.0.0.1", &ports), "");
    let mut coordinators = [1, 2, 3].map(|node| roles::start_coordinator(&write_node_config(node)));
    let _worker = roles::start_worker(folder, "w1", 2, &ports);
    let client_config = write_node_config(1);
    wait_for_workers(&client_config, 1);
    let job = write_small_job(folder, "[resources]\nranks = 2\n");
    let mut job_follower = submit(&job, &client_config, &["stop.max_steps=500"]);
    job_follower.wait_for_step(3);

    let output =
        start_chaos(&client_config, "kill-coordinator", "200ms", &[]).finish().expect_code(0);
    let events = json_lines(&output.stdout);
    let summary = events.last().expect("the end");
    assert_eq!((&summary["event"], &summary["struck"]), (&"end".into(), &1.into()), "{output:?}");
    let faults = events.iter().filter(|event| event["event"] == "fault");
    let skip_reasons: Vec<&str> = faults.filter_map(|fault| fault["missed"].as_str()).collect();
    assert!(!skip_reasons.is_empty(), "{output:?}");
    assert!(
        skip_reasons.iter().all(|reason| reason.contains("no majority would be left")),
        "{skip_reasons:?}"
    );
    assert_eq!(
        (&summary["phase"], &summary["restarts"]),
        (&"succeeded".into(), &0.into()),
        "{summary}"
    );

    job_follower.finish().expect_code(0);
    let running_count = coordinators
        .iter_mut()
        .filter_map(|coordinator| coordinator.is_running().then_some(()))
        .count();
    assert_eq!(running_count, 2);

    // A killed coordinator rejoins after a restart.
    let killed_index = coordinators
        .iter_mut()
        .position(|coordinator| !coordinator.is_running())
        .expect("one was killed");
    let _restarted_coordinator = roles::start_coordinator(&write_node_config(killed_index + 1));
    let single_node_config = roles::write_config(
        folder,
        "alone",
        1,
        ("127.0.0.1", &ports[killed_index..=killed_index]),
        "",
    );
    eventually("it answers as follower or leader", || {
        let status = invoke_cli_json(&single_node_config, &["status"]);
        let status = (status.code == 0).then(|| status.last_json())?;
        (status["coordinators"][killed_index]["state"] != "down" && status["leader"].is_u64())
            .then_some(())
    });
}

#[test]
fn the_store_server_is_throttled_and_then_resumes() {
    let Some(server) = MockS3Server::start() else { return };
    server.create_bucket("throttled");
    let folder = &*new_scratch_dir();
    let config = moto::write_s3_config(folder, &server.address, "throttled");
    let dir = folder.join("cluster");
    let config = config.to_str().expect("UTF-8");
    let _cluster = cluster_up(&dir, &["--config", config]);
    let _job_follower = submit_elastic(folder, &dir, 300);

    let mut chaos_run = start_chaos(&dir, "throttle-store", "500ms", &[]);
    let server_pid = server.pid().as_raw();
    chaos_run.wait_for("a fault of its server", |event| {
        event["event"] == "fault" && event["pid"] == server_pid
    });
    eventually("the server is stopped at times", || is_stopped(server.pid()).then_some(()));

    let output = chaos_run.finish().expect_code(0);
    let summary = output.last_json();
    assert_eq!(
        (&summary["phase"], &summary["restarts"]),
        (&"succeeded".into(), &0.into()),
        "{output:?}"
    );
    eventually("the server continues", || (!is_stopped(server.pid())).then_some(()));
    invoke_cli(&dir, &["checkpoint", "verify", "small"]).expect_code(0);
}

#[test]
fn unsupported_faults_and_invalid_arguments_are_rejected() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &[]);
    let run_chaos = |arguments: &[&str]| invoke_cli(&dir, &[&["chaos", "run"], arguments].concat());
    let no_job_error = run_chaos(&[]).expect_code(3);
    assert!(no_job_error.stderr.contains("no job is running"), "{no_job_error:?}");

    let _job_follower = submit_elastic(folder, &dir, 1_000_000);
    for (arguments, expected) in [
        (
            &["--faults", "kill,cut"][..],
            "--faults cut: no worker on this host has a network namespace",
        ),
        (&["--faults", "kill-coordinator"], "the whole cluster runs in a single process"),
        (&["--faults", "throttle-store"], "the object store has no server on this host"),
        (&["--faults", "fill-disk"], "--fill FOLDER is missing"),
        (&["--faults", "fill-disk", "--fill", "/no/such"], "`/no/such` is not a folder"),
        (&["--roles", "worker"], "no worker of this cluster runs as a separate process"),
        (&["--roles", "disk"], "possible values: rank, worker"),
        (&["--every", "1ms"], "--every 1ms: expected at least 10ms"),
        (&["--faults", "explode"], "possible values: kill, stop, freeze"),
        (&["--duration", "soon"], "`soon` is not a duration"),
    ] {
        let rejection = run_chaos(arguments).expect_code(2);
        assert!(rejection.stderr.contains(expected), "{arguments:?}: {}", rejection.stderr);
    }

    let unknown_job_error = run_chaos(&["--job", "other"]).expect_code(3);
    assert!(unknown_job_error.stderr.contains("other"), "{unknown_job_error:?}");

    let first_plan = run_chaos(&["--dry-run", "--duration", "1h", "--every", "10m", "--seed", "3"]);
    let second_plan =
        run_chaos(&["--dry-run", "--duration", "1h", "--every", "10m", "--seed", "3"]);
    assert_eq!(first_plan.expect_code(0).stdout, second_plan.expect_code(0).stdout);
}
