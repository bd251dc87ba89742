//! Tests hang and straggler detection.
//!
//! When a job stops making progress, the flight logs (each rank's recent collectives) identify the
//! rank that the others are waiting for. That rank is reported with its thread stacks, and
//! replaced. Each replacement increments the job's `generation`. A slow rank is also reported, but
//! is replaced only if the job enables that.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::common::{
    KEEP_STOPPED_RANKS, cluster_up_with_config, eventually, invoke_cli, new_scratch_dir, submit,
    train_reference_digest, write_small_job,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

fn pid_of(ranks: &[(u32, Pid)], rank: u32) -> Pid {
    ranks.iter().find(|(candidate, _)| *candidate == rank).expect("it runs").1
}

fn is_running_generation(event: &Value, generation: u64) -> bool {
    event["event"] == "status"
        && event["phase"] == "running"
        && event["generation"].as_u64() >= Some(generation)
}

fn history_messages(job: &Value) -> Vec<&str> {
    let entries = job["status"]["history"].as_array().expect("a history");
    entries.iter().filter_map(|entry| entry["text"].as_str()).collect()
}

#[test]
fn a_hung_rank_is_detected_reported_and_replaced() {
    let folder = &*new_scratch_dir();
    // The hang timeout is longer than the stalls on a busy machine.
    let job = write_small_job(folder, "[resources]\nranks = 2\n[recovery]\nhang_min = \"3s\"\n");
    let overrides = ["stop.max_steps=300", "checkpoint.every_steps=0"];
    let expected_digest = train_reference_digest(&job, folder, &overrides);

    let (cluster, dir) = cluster_up_with_config(folder, KEEP_STOPPED_RANKS, 2);
    let mut job_events = submit(&job, &dir, &overrides);
    job_events.wait_for_step(20);

    let ranks = cluster.ranks();
    let survivor = pid_of(&ranks, 0);
    let victim = pid_of(&ranks, 1);
    kill(victim, Signal::SIGSTOP).expect("it runs");

    let status =
        job_events.wait_for("the next generation", |event| is_running_generation(event, 2));
    let cause = &status["first_cause"];
    assert_eq!(cause["rank"], 1, "{status}");
    let reason = cause["cause"]["reason"].as_str().expect("a reason");
    assert!(reason.contains("training hangs because of this rank"), "{reason}");
    assert!(reason.contains(&format!("its process {victim} is stopped by a signal")), "{reason}");
    assert_eq!(status["regroups"], 1, "in place: {status}");
    job_events.finish().expect_code(0);

    let job = invoke_cli(&dir, &["job", "small", "--json"]).expect_code(0).last_json();
    assert_eq!(job["status"]["model"]["sha256"], expected_digest.as_str(), "{job}");
    assert!(
        history_messages(&job)
            .iter()
            .any(|text| text.contains("training hangs because of this rank")),
        "{job}"
    );
    let text = invoke_cli(&dir, &["job", "small"]).expect_code(0).stdout;
    assert!(text.contains("rank 1 on") && text.contains("training hangs"), "{text}");

    // A suspended process cannot respond, so its thread list comes from the kernel.
    let report = invoke_cli(&dir, &["flight", "small", "--json"]).expect_code(0).last_json();
    let dumps = report["stacks"].as_array().expect("a list");
    assert_eq!(dumps.len(), 1, "of the one that was replaced: {report}");
    let dump = &dumps[0];
    assert_eq!((&dump["rank"], &dump["generation"]), (&1.into(), &1.into()), "{dump}");
    assert_eq!(dump["pid"], victim.as_raw(), "not {survivor}: {dump}");
    // `absent` says why the dump has no stack frames.
    assert!(dump["absent"].as_str().is_some_and(|why| why.contains("is stopped")), "{dump}");
    let threads = dump["threads"].as_array().expect("a list");
    assert_eq!(threads[0]["id"], victim.as_raw(), "{dump}");
    assert!(threads.iter().all(|thread| thread["state"] == "stopped by a signal"), "{dump}");
    assert!(threads.iter().any(|thread| thread["name"] == "control"), "{dump}");

    let text = invoke_cli(&dir, &["flight", "small"]).expect_code(0).stdout;
    let heading = format!("threads of rank 1 of generation 1 on {}, process {victim}", hostname());
    assert!(text.contains(&heading), "{text}");
    assert!(text.contains("stopped by a signal"), "{text}");

    // A generation without a hang has no stacks.
    let output = invoke_cli(&dir, &["flight", "small", "--generation", "2", "--json"]);
    assert!(
        output.code != 0 || output.last_json()["stacks"] == serde_json::json!([]),
        "{output:?}"
    );
}

fn hostname() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").expect("a name").trim().to_owned()
}

#[test]
fn blocked_ranks_report_their_thread_stacks() {
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "[resources]\nranks = 2\n[recovery]\nhang_min = \"0s\"\n");
    let (cluster, dir) = cluster_up_with_config(folder, KEEP_STOPPED_RANKS, 2);
    let run_forever = ["stop.max_steps=1000000", "checkpoint.every_steps=0"];
    let mut job_events = submit(&job, &dir, &run_forever);
    job_events.wait_for_step(3);

    let ranks = cluster.ranks();
    kill(pid_of(&ranks, 1), Signal::SIGSTOP).expect("it runs");
    // Rank 0 keeps running briefly before it blocks.
    let report = eventually("rank 0 waits in a collective", || {
        let output = invoke_cli(&dir, &["flight", "small", "--stacks", "--json"]).expect_code(0);
        let report = output.last_json();
        let stacks = report["stacks"].as_array().expect("a list").clone();
        // Without line tables, a frame has the fully qualified function name but no file.
        let is_in_collective =
            |frame: &String| frame.contains("collective::") || frame.contains("collective/src/");
        let rank0_dump = stacks.iter().find(|dump| dump["rank"] == 0);
        let is_waiting =
            rank0_dump.is_some_and(|dump| stack_frames(dump).iter().any(is_in_collective));
        (is_waiting && stacks.len() == 2).then_some(report)
    });

    let waiting_dump = &report["stacks"][0];
    assert_eq!(waiting_dump["absent"], "", "{waiting_dump}");
    let frames = stack_frames(waiting_dump);
    // Check only the outer frames. The inner ones depend on where rank 1 was when it was suspended.
    for expected in
        ["run_steps (trainer/src/train.rs:", "read_orders (api/src/protocol/control.rs:"]
    {
        assert!(frames.iter().any(|frame| frame.starts_with(expected)), "{expected}: {frames:#?}");
    }

    let stopped_dump = &report["stacks"][1];
    assert!(
        stopped_dump["absent"].as_str().is_some_and(|why| why.contains("is stopped")),
        "{stopped_dump}"
    );
    let text =
        invoke_cli(&dir, &["flight", "small", "--stacks", "--rank", "0"]).expect_code(0).stdout;
    assert!(text.contains("threads of rank 0 of generation 1"), "{text}");
    assert!(text.contains("(trainer/src/train.rs:"), "{text}");

    // Dumping the stacks must not harm the processes.
    kill(pid_of(&ranks, 1), Signal::SIGCONT).expect("it runs");
    job_events.wait_for_step(20);
    assert_eq!(cluster.ranks(), ranks);
    invoke_cli(&dir, &["flight", "small", "--stacks", "--generation", "1"]).expect_code(2);
}

/// Formats every stack frame in a dump as `function (file:line)`.
fn stack_frames(dump: &Value) -> Vec<String> {
    let threads = dump["threads"].as_array().expect("a list");
    let frames = threads.iter().flat_map(|thread| thread["frames"].as_array().expect("a list"));
    let field = |frame: &Value, key: &str| frame[key].as_str().unwrap_or_default().to_owned();
    frames
        .map(|frame| {
            format!("{} ({}:{})", field(frame, "function"), field(frame, "file"), frame["line"])
        })
        .collect()
}

/// Slows a process down until dropped, by letting it run only 1/15 of the time in short slices. A
/// share of 1/5 would not be detected on a busy machine, where an unthrottled rank gets little more
/// CPU time than that.
struct ProcessThrottle {
    stop: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl ProcessThrottle {
    fn start(pid: Pid) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stop_requested = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            // The rank may have been replaced.
            while !stop_requested.load(Ordering::Relaxed) && kill(pid, Signal::SIGSTOP).is_ok() {
                std::thread::sleep(Duration::from_millis(28));
                let _ = kill(pid, Signal::SIGCONT);
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        Self { stop, thread: Some(thread) }
    }
}

impl Drop for ProcessThrottle {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(std::thread::JoinHandle::join));
    }
}

#[test]
fn a_straggler_is_reported_and_replaced_only_if_configured() {
    let folder = &*new_scratch_dir();
    // A step takes at least 10 ms, so it spans several of the throttle's slices.
    let extra_toml = "[resources]\nranks = 2\n[recovery]\nstraggler_min = \"1s\"\n";
    let job = write_small_job(folder, extra_toml);
    let overrides = ["stop.max_steps=1000000", "checkpoint.every_steps=0", "batch.global=64"];

    // Workers kill ranks that stay suspended. A long timeout keeps them from killing the throttled
    // rank, even on a busy machine.
    let config = "[worker]\nstopped_rank_timeout = \"60s\"\n";
    let (cluster, dir) = cluster_up_with_config(folder, config, 3);

    let mut job_events = submit(&job, &dir, &[&overrides[..], &["name=\"told\""]].concat());
    job_events.wait_for_step(3);
    let ranks = cluster.ranks();
    let throttle = ProcessThrottle::start(pid_of(&ranks, 1));
    let reports_straggler = |event: &Value| {
        let text = event["text"].as_str().unwrap_or_default();
        event["rank"] == 1 && text.contains("times as slow as the median rank")
    };
    job_events.wait_for("the slow rank is named", reports_straggler);
    drop(throttle);

    let job_record = invoke_cli(&dir, &["job", "told", "--json"]).expect_code(0).last_json();
    let hint = "set recovery.stragglers = \"replace\" to replace such ranks";
    assert!(history_messages(&job_record).iter().any(|text| text.contains(hint)), "{job_record}");
    assert_eq!(job_record["status"]["restarts"], 0, "{job_record}");
    assert_eq!(cluster.ranks(), ranks, "the slow rank is only reported");
    invoke_cli(&dir, &["stop", "told"]).expect_code(0);
    job_events.finish();

    let replace_overrides = ["name=\"replaced\"", "recovery.stragglers=\"replace\""];
    let mut job_events = submit(&job, &dir, &[&overrides[..], &replace_overrides].concat());
    job_events.wait_for_step(3);
    let ranks = cluster.ranks();
    let slow_pid = pid_of(&ranks, 1);
    let _throttle = ProcessThrottle::start(slow_pid);

    let status =
        job_events.wait_for("a new rank replaces it", |event| is_running_generation(event, 2));
    assert_eq!(status["failures"], 0, "a replacement is not a failure: {status}");
    assert_eq!(status["regroups"], 1, "between two steps: {status}");
    let job_record = invoke_cli(&dir, &["job", "replaced", "--json"]).expect_code(0).last_json();
    assert_eq!(job_record["status"]["goodput"]["steps_redone"], 0, "{job_record}");
    assert!(
        history_messages(&job_record).iter().any(|text| text.contains("is replaced")),
        "{job_record}"
    );

    eventually("the slow process is gone", || {
        let pids = cluster.ranks().into_iter().map(|(_, pid)| pid).collect::<Vec<_>>();
        (!pids.contains(&slow_pid) && pids.contains(&pid_of(&ranks, 0))).then_some(())
    });
}
