//! When the ranks of a job make no progress, the one that the others wait for is found by the
//! flight logs, reported with the stacks of its threads, and replaced. A slow rank is reported, or
//! replaced if the job says so.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::common::{
    KEEP_STOPPED_RANKS, ask, eventually, scratch, small_job, submit, undisturbed_digest,
    up_with_config,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

fn pid_of(ranks: &[(u32, Pid)], rank: u32) -> Pid {
    ranks.iter().find(|(known, _)| *known == rank).expect("it runs").1
}

fn is_running(event: &Value, generation: u64) -> bool {
    event["event"] == "status"
        && event["phase"] == "running"
        && event["generation"].as_u64() >= Some(generation)
}

fn history(job: &Value) -> Vec<&str> {
    let moments = job["status"]["history"].as_array().expect("a history");
    moments.iter().filter_map(|moment| moment["text"].as_str()).collect()
}

#[test]
fn the_rank_that_the_others_wait_for_is_found_named_and_replaced() {
    let folder = &*scratch();
    // The pauses on a busy machine are shorter.
    let job = small_job(folder, "[resources]\nranks = 2\n[recovery]\nhang_min = \"3s\"\n");
    let steps = ["stop.max_steps=300", "checkpoint.every_steps=0"];
    let expected = undisturbed_digest(&job, folder, &steps);

    let (up, dir) = up_with_config(folder, KEEP_STOPPED_RANKS, 2);
    let mut following = submit(&job, &dir, &steps);
    following.wait_for_step(20);
    let ranks = up.ranks();
    let (survivor, victim) = (pid_of(&ranks, 0), pid_of(&ranks, 1));
    kill(victim, Signal::SIGSTOP).expect("it runs");
    let status = following.wait_for("the next generation", |event| is_running(event, 2));
    let cause = &status["first_cause"];
    assert_eq!(cause["rank"], 1, "{status}");
    let reason = cause["cause"]["reason"].as_str().expect("a reason");
    assert!(reason.contains("training hangs because of this rank"), "{reason}");
    assert!(reason.contains(&format!("its process {victim} is stopped by a signal")), "{reason}");
    assert_eq!(status["regroups"], 1, "in place: {status}");
    following.finish().expect_code(0);

    let job = ask(&dir, &["job", "small", "--json"]).expect_code(0).last_json();
    assert_eq!(job["status"]["model"]["sha256"], expected.as_str(), "{job}");
    assert!(
        history(&job).iter().any(|text| text.contains("training hangs because of this rank")),
        "{job}"
    );
    let text = ask(&dir, &["job", "small"]).expect_code(0).stdout;
    assert!(text.contains("rank 1 on") && text.contains("training hangs"), "{text}");

    // A suspended process cannot answer, so this comes from the kernel.
    let report = ask(&dir, &["flight", "small", "--json"]).expect_code(0).last_json();
    let dumps = report["stacks"].as_array().expect("a list");
    assert_eq!(dumps.len(), 1, "of the one that was replaced: {report}");
    let dump = &dumps[0];
    assert_eq!((&dump["rank"], &dump["generation"]), (&1.into(), &1.into()), "{dump}");
    assert_eq!(dump["pid"], victim.as_raw(), "not {survivor}: {dump}");
    assert!(dump["absent"].as_str().is_some_and(|why| why.contains("is stopped")), "{dump}");
    let threads = dump["threads"].as_array().expect("a list");
    assert_eq!(threads[0]["id"], victim.as_raw(), "{dump}");
    assert!(threads.iter().all(|thread| thread["state"] == "stopped by a signal"), "{dump}");
    assert!(threads.iter().any(|thread| thread["name"] == "control"), "{dump}");
    let text = ask(&dir, &["flight", "small"]).expect_code(0).stdout;
    let named = format!("threads of rank 1 of generation 1 on {}, process {victim}", host());
    assert!(text.contains(&named), "{text}");
    assert!(text.contains("stopped by a signal"), "{text}");
    // A generation without a hang has no stacks.
    let asked = ask(&dir, &["flight", "small", "--generation", "2", "--json"]);
    assert!(asked.code != 0 || asked.last_json()["stacks"] == serde_json::json!([]), "{asked:?}");
}

fn host() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").expect("a name").trim().to_owned()
}

#[test]
fn ranks_say_what_their_threads_are_in_while_they_wait() {
    let folder = &*scratch();
    let job = small_job(folder, "[resources]\nranks = 2\n[recovery]\nhang_min = \"0s\"\n");
    let (up, dir) = up_with_config(folder, KEEP_STOPPED_RANKS, 2);
    let endless = ["stop.max_steps=1000000", "checkpoint.every_steps=0"];
    let mut following = submit(&job, &dir, &endless);
    following.wait_for_step(3);
    let ranks = up.ranks();
    kill(pid_of(&ranks, 1), Signal::SIGSTOP).expect("it runs");
    // Rank 0 still runs for a moment until it has to wait.
    let report = eventually("rank 0 waits in a collective", || {
        let asked = ask(&dir, &["flight", "small", "--stacks", "--json"]).expect_code(0);
        let report = asked.last_json();
        let stacks = report["stacks"].as_array().expect("a list").clone();
        // Without a table of lines, a frame has the function's whole name and no file.
        let is_there =
            |frame: &String| frame.contains("collective::") || frame.contains("collective/src/");
        let first = stacks.iter().find(|dump| dump["rank"] == 0);
        let waits = first.is_some_and(|dump| frames(dump).iter().any(is_there));
        (waits && stacks.len() == 2).then_some(report)
    });
    let waiting = &report["stacks"][0];
    assert_eq!(waiting["absent"], "", "{waiting}");
    let frames = frames(waiting);
    // This depends on what the other rank did when it was suspended.
    for expected in ["steps (trainer/src/train.rs:", "read_orders (api/src/protocol/control.rs:"] {
        assert!(frames.iter().any(|frame| frame.starts_with(expected)), "{expected}: {frames:#?}");
    }
    let stopped = &report["stacks"][1];
    assert!(stopped["absent"].as_str().is_some_and(|why| why.contains("is stopped")), "{stopped}");
    let text = ask(&dir, &["flight", "small", "--stacks", "--rank", "0"]).expect_code(0).stdout;
    assert!(text.contains("threads of rank 0 of generation 1"), "{text}");
    assert!(text.contains("(trainer/src/train.rs:"), "{text}");
    // The questions have done no harm to the processes.
    kill(pid_of(&ranks, 1), Signal::SIGCONT).expect("it runs");
    following.wait_for_step(20);
    assert_eq!(up.ranks(), ranks);
    ask(&dir, &["flight", "small", "--stacks", "--generation", "1"]).expect_code(2);
}

/// All functions on the stacks of a dump, with their files and lines.
fn frames(dump: &Value) -> Vec<String> {
    let threads = dump["threads"].as_array().expect("a list");
    let frames = threads.iter().flat_map(|thread| thread["frames"].as_array().expect("a list"));
    let text = |frame: &Value, key: &str| frame[key].as_str().unwrap_or_default().to_owned();
    frames
        .map(|frame| {
            format!("{} ({}:{})", text(frame, "function"), text(frame, "file"), frame["line"])
        })
        .collect()
}

/// Makes a process slow: it only runs for a fifteenth of the time, in short slices. A fifth would be too much on
/// a busy machine, where the other rank gets little more.
struct Slowed {
    stop: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Slowed {
    fn begin(pid: Pid) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            // The rank may have been replaced.
            while !stopped.load(Ordering::Relaxed) && kill(pid, Signal::SIGSTOP).is_ok() {
                std::thread::sleep(Duration::from_millis(28));
                let _ = kill(pid, Signal::SIGCONT);
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        Self { stop, thread: Some(thread) }
    }
}

impl Drop for Slowed {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(std::thread::JoinHandle::join));
    }
}

#[test]
fn a_slow_rank_is_named_and_replaced_where_the_job_says_so() {
    let folder = &*scratch();
    // A step takes ten milliseconds or more, which is several slices.
    let extra = "[resources]\nranks = 2\n[recovery]\nstraggler_min = \"1s\"\n";
    let job = small_job(folder, extra);
    let sets = ["stop.max_steps=1000000", "checkpoint.every_steps=0", "batch.global=64"];
    // The workers also look for suspended processes. They must not mistake the slow one for one of
    // these, even on a busy machine.
    let config = "[worker]\nstopped_rank_timeout = \"60s\"\n";
    let (up, dir) = up_with_config(folder, config, 3);

    let mut following = submit(&job, &dir, &[&sets[..], &["name=\"told\""]].concat());
    following.wait_for_step(3);
    let ranks = up.ranks();
    let slowed = Slowed::begin(pid_of(&ranks, 1));
    let named = |event: &Value| {
        let text = event["text"].as_str().unwrap_or_default();
        event["rank"] == 1 && text.contains("times as slow as the median of the ranks")
    };
    following.wait_for("the slow rank is named", named);
    drop(slowed);
    let shown = ask(&dir, &["job", "told", "--json"]).expect_code(0).last_json();
    let told = "set recovery.stragglers = \"replace\" to replace such ranks";
    assert!(history(&shown).iter().any(|text| text.contains(told)), "{shown}");
    assert_eq!(shown["status"]["restarts"], 0, "{shown}");
    assert_eq!(up.ranks(), ranks, "the slow rank is only reported");
    ask(&dir, &["stop", "told"]).expect_code(0);
    following.finish();

    let replace = ["name=\"replaced\"", "recovery.stragglers=\"replace\""];
    let mut following = submit(&job, &dir, &[&sets[..], &replace].concat());
    following.wait_for_step(3);
    let ranks = up.ranks();
    let slow = pid_of(&ranks, 1);
    let _slowed = Slowed::begin(slow);
    let status = following.wait_for("a new rank replaces it", |event| is_running(event, 2));
    assert_eq!(status["failures"], 0, "a replacement is not a failure: {status}");
    assert_eq!(status["regroups"], 1, "between two steps: {status}");
    let shown = ask(&dir, &["job", "replaced", "--json"]).expect_code(0).last_json();
    assert_eq!(shown["status"]["goodput"]["steps_redone"], 0, "{shown}");
    assert!(history(&shown).iter().any(|text| text.contains("is replaced")), "{shown}");
    eventually("the slow process is gone", || {
        let pids = up.ranks().into_iter().map(|(_, pid)| pid).collect::<Vec<_>>();
        (!pids.contains(&slow) && pids.contains(&pid_of(&ranks, 0))).then_some(())
    });
}
