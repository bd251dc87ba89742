//! `cluster chaos`: the effects of faults on a cluster, how they are undone, and wrong arguments.

use std::path::Path;

use crate::common::moto::{self, Moto};
use crate::common::{
    KEEP_STOPPED_RANKS, Running, ask, ask_json, eventually, free_ports, json_lines, roles, scratch,
    small_job, start, status, submit, up, up_with_config, wait_for_workers,
};
use nix::sys::signal::Signal;
use serde_json::Value;

/// Submits the small job on one or two ranks, and follows it.
fn submit_elastic(folder: &Path, dir: &Path, steps: u64) -> Running {
    let steps = format!("stop.max_steps={steps}");
    let sets = ["resources.ranks={ min = 1, max = 2 }", "recovery.max_failures=100", &steps];
    let mut following = submit(&small_job(folder, ""), dir, &sets);
    following.wait_for_step(1);
    following
}

/// Runs `cluster chaos run`.
fn chaos(at: &Path, faults: &str, every: &str, more: &[&str]) -> Running {
    let args = ["chaos", "run", "--faults", faults, "--every", every, "--duration", "1h"];
    start(at, &[&args, more].concat())
}

#[test]
fn a_job_that_is_struck_again_and_again_succeeds() {
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let _cluster = up(&dir, &[]);
    let mut following = submit_elastic(folder, &dir, 800);
    following.wait_for_step(3);
    let args = ["chaos", "run", "--seed", "1", "--duration", "10s", "--every", "1s"];
    let ended = ask_json(&dir, &args).expect_code(0);
    let documents = json_lines(&ended.stdout);
    assert_eq!(documents[0]["event"], "plan");
    let faults: Vec<&Value> = documents.iter().filter(|d| d["event"] == "fault").collect();
    let last = documents.last().expect("the end");
    assert_eq!(last["event"], "end", "{ended:?}");
    assert_eq!(
        last["struck"].as_u64().zip(last["missed"].as_u64()).map(|(s, m)| s + m),
        Some(faults.len() as u64),
        "{ended:?}"
    );
    assert!(last["struck"].as_u64() >= Some(1), "{ended:?}");
    assert!(last["restarts"].as_u64() >= Some(1), "{ended:?}");
    assert!(last["goodput"].as_f64() > Some(0.0), "{ended:?}");
    // The same seed gives the same faults in the same order.
    let planned = documents[0]["strikes"].as_array().expect("a plan");
    for (fault, planned) in faults.iter().zip(planned) {
        assert_eq!(&fault["strike"], planned, "{ended:?}");
    }
    following.finish().expect_code(0);
    assert_eq!(status(&dir, "small")["phase"], "succeeded");
}

#[test]
fn what_is_stopped_for_good_goes_on_when_the_run_is_broken_off() {
    let folder = &*scratch();
    let (_cluster, dir) = up_with_config(folder, KEEP_STOPPED_RANKS, 2);
    submit_elastic(folder, &dir, 1_000_000).wait_for_step(3);
    // Ctrl-C, a closed terminal, and Ctrl-\.
    for signal in [Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT] {
        let mut strikes = chaos(&dir, "stop,slow", "100ms", &[]);
        let fault = strikes.wait_for("a stop", |event| {
            event["event"] == "fault"
                && event["strike"]["kind"] == "stop"
                && !event["pid"].is_null()
        });
        let struck = fault["pid"].as_i64().expect("a number");
        eventually("the process is stopped", || (state(struck) == Some('T')).then_some(()));
        strikes.signal(signal);
        let ended = strikes.finish().expect_code(130);
        let last = ended.last_json();
        assert_eq!((&last["event"], &last["broken_off"]), (&"end".into(), &true.into()), "{last}");
        eventually(&format!("process {struck} continues after {signal}"), || {
            let state = state(struck).expect("the same process still exists");
            (state != 'T').then_some(())
        });
    }
}

/// The state of a process in /proc. `None` if it has ended.
fn state(pid: i64) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit(')').next()?.trim_start().chars().next()
}

fn is_stopped(pid: nix::unistd::Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')').next().unwrap_or_default().trim_start().starts_with('T')
}

#[test]
fn a_disk_is_filled_for_a_while_and_then_empty_again() {
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let _cluster = up(&dir, &[]);
    let _following = submit_elastic(folder, &dir, 1_000_000);
    let fill = folder.join("fill");
    std::fs::create_dir(&fill).expect("made");
    let bytes: u64 = 3 << 20;
    let limits = ["--fill-bytes", "3MiB", "--fill", fill.to_str().expect("UTF-8")];
    let mut strikes = chaos(&dir, "fill-disk", "100ms", &limits);
    strikes.wait_for("a fault", |event| event["event"] == "fault" && event["missed"].is_null());
    let files = || {
        let entries = std::fs::read_dir(&fill).expect("it is there").flatten();
        entries.filter_map(|entry| Some(entry.metadata().ok()?.len())).collect::<Vec<u64>>()
    };
    eventually("a file of the requested size", || files().contains(&bytes).then_some(()));
    strikes.signal(Signal::SIGTERM);
    assert_eq!(strikes.finish().code, 130);
    assert_eq!(files(), [0u64; 0], "the file is deleted after the run");
}

#[test]
fn coordinators_are_killed_as_long_as_a_majority_is_left() {
    let folder = &*scratch();
    roles::make_certificates(folder);
    let ports = free_ports(3);
    let config =
        |node| roles::write_config(folder, &format!("c{node}"), node, ("127.0.0.1", &ports), "");
    let mut coordinators = [1, 2, 3].map(|node| roles::start_coordinator(&config(node)));
    let _worker = roles::start_worker(folder, "w1", 2, &ports);
    let client = config(1);
    wait_for_workers(&client, 1);
    let job = small_job(folder, "[resources]\nranks = 2\n");
    let mut following = submit(&job, &client, &["stop.max_steps=500"]);
    following.wait_for_step(3);

    let ended = chaos(&client, "kill-coordinator", "200ms", &[]).finish().expect_code(0);
    let documents = json_lines(&ended.stdout);
    let end = documents.last().expect("the end");
    assert_eq!((&end["event"], &end["struck"]), (&"end".into(), &1.into()), "{ended:?}");
    let faults = documents.iter().filter(|document| document["event"] == "fault");
    let missed: Vec<&str> = faults.filter_map(|fault| fault["missed"].as_str()).collect();
    assert!(!missed.is_empty(), "{ended:?}");
    assert!(missed.iter().all(|why| why.contains("no majority would be left")), "{missed:?}");
    assert_eq!((&end["phase"], &end["restarts"]), (&"succeeded".into(), &0.into()), "{end}");
    following.finish().expect_code(0);
    let living = coordinators.iter_mut().filter_map(|one| one.is_running().then_some(())).count();
    assert_eq!(living, 2);

    // A killed coordinator joins the others again after its restart.
    let gone = coordinators.iter_mut().position(|one| !one.is_running()).expect("one was killed");
    let _back = roles::start_coordinator(&config(gone + 1));
    let alone = roles::write_config(folder, "alone", 1, ("127.0.0.1", &ports[gone..=gone]), "");
    eventually("it answers as follower or leader", || {
        let status = ask_json(&alone, &["status"]);
        let status = (status.code == 0).then(|| status.last_json())?;
        (status["coordinators"][gone]["state"] != "down" && status["leader"].is_u64()).then_some(())
    });
}

#[test]
fn the_store_s_server_is_slowed_down_and_goes_on_afterwards() {
    let Some(server) = Moto::start() else { return };
    server.make_bucket("throttled");
    let folder = &*scratch();
    let config = moto::config(folder, &server.address, "throttled");
    let dir = folder.join("cluster");
    let config = config.to_str().expect("UTF-8");
    let _cluster = up(&dir, &["--config", config]);
    let _following = submit_elastic(folder, &dir, 300);
    let mut strikes = chaos(&dir, "throttle-store", "500ms", &[]);
    let own = server.pid().as_raw();
    strikes.wait_for("a fault of its server", |event| {
        event["event"] == "fault" && event["pid"] == own
    });
    eventually("the server is stopped at times", || is_stopped(server.pid()).then_some(()));
    let ended = strikes.finish().expect_code(0);
    let end = ended.last_json();
    assert_eq!((&end["phase"], &end["restarts"]), (&"succeeded".into(), &0.into()), "{ended:?}");
    eventually("the server continues", || (!is_stopped(server.pid())).then_some(()));
    ask(&dir, &["checkpoint", "verify", "small"]).expect_code(0);
}

#[test]
fn what_cannot_be_done_here_is_refused_and_nothing_is_done() {
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let _cluster = up(&dir, &[]);
    let chaos = |arguments: &[&str]| ask(&dir, &[&["chaos", "run"], arguments].concat());
    let nothing = chaos(&[]).expect_code(3);
    assert!(nothing.stderr.contains("no job is running"), "{nothing:?}");
    let _following = submit_elastic(folder, &dir, 1_000_000);
    for (arguments, expected) in [
        (
            &["--faults", "kill,cut"][..],
            "--faults cut: no worker on this host has a network namespace",
        ),
        (&["--faults", "kill-coordinator"], "the whole cluster is one process"),
        (&["--faults", "throttle-store"], "the object store has no server on this host"),
        (&["--faults", "fill-disk"], "--fill FOLDER is missing"),
        (&["--faults", "fill-disk", "--fill", "/no/such"], "`/no/such` is not a folder"),
        (&["--roles", "worker"], "no worker of this cluster runs as a separate process"),
        (&["--roles", "disk"], "possible values: rank, worker"),
        (&["--every", "1ms"], "--every 1ms: expected at least 10ms"),
        (&["--faults", "explode"], "possible values: kill, stop, freeze"),
        (&["--duration", "soon"], "`soon` is not a duration"),
    ] {
        let refused = chaos(arguments).expect_code(2);
        assert!(refused.stderr.contains(expected), "{arguments:?}: {}", refused.stderr);
    }
    let missing = chaos(&["--job", "other"]).expect_code(3);
    assert!(missing.stderr.contains("other"), "{missing:?}");
    let dry = chaos(&["--dry-run", "--duration", "1h", "--every", "10m", "--seed", "3"]);
    let again = chaos(&["--dry-run", "--duration", "1h", "--every", "10m", "--seed", "3"]);
    assert_eq!(dry.expect_code(0).stdout, again.expect_code(0).stdout);
}
