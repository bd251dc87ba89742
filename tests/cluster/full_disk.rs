//! Tests a store on a full disk: committed checkpoints stay intact, the error names the cause, and
//! the job resumes once space is freed. The tests need root to mount a small file system.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{
    self, RunningProcess, cluster_up_with_config, invoke_cli_json, new_scratch_dir, spawn_cli,
    submit, train_reference_digest, write_small_job,
};
use serde_json::Value;

/// A small file system. Unmounted when dropped.
pub struct SmallDisk(pub PathBuf);

impl SmallDisk {
    /// Mounts a tmpfs of `bytes` bytes. Prints a skip message and returns `None` if this user
    /// cannot mount it.
    pub fn mount(folder: &Path, bytes: u64) -> Option<Self> {
        std::fs::create_dir_all(folder).expect("made");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"]).arg(folder);
        let is_mounted = mount.output().is_ok_and(|output| output.status.success());
        if !is_mounted {
            eprintln!("SKIPPED: a full disk: no tmpfs can be mounted here; it needs root");
        }
        is_mounted.then(|| Self(folder.to_owned()))
    }

    fn free_bytes(&self) -> u64 {
        let stat = nix::sys::statvfs::statvfs(&self.0).expect("a file system");
        stat.blocks_available() as u64 * stat.fragment_size() as u64
    }

    /// Creates or extends a file so that it leaves only `bytes_to_leave` bytes free, and returns its path.
    pub fn fill(&self, bytes_to_leave: u64) -> PathBuf {
        let path = self.0.join("filler");
        let size = self.free_bytes().saturating_sub(bytes_to_leave);
        let bytes = vec![0; usize::try_from(size).expect("fits")];

        // The write may fail because a job is writing at the same time. The disk is full either
        // way.
        let file = std::fs::File::options().create(true).append(true).open(&path);
        match file.and_then(|mut file| file.write_all(&bytes)) {
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {}
            result => result.expect("written"),
        }
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Starts a cluster whose store is on `disk`.
fn start_cluster_on_disk(
    disk: &SmallDisk,
    folder: &Path,
    retry_timeout: &str,
) -> (RunningProcess, PathBuf) {
    let store = disk.0.join("store");
    let store_config = format!("[store]\nuri = \"file://{}\"\n", store.display());
    cluster_up_with_config(folder, &format!("{store_config}patience = \"{retry_timeout}\"\n"), 2)
}

#[test]
fn a_full_store_fails_the_job_with_a_clear_cause_and_keeps_committed_checkpoints() {
    let folder = &*new_scratch_dir();
    let Some(disk) = SmallDisk::mount(&folder.join("disk"), 64 << 20) else { return };
    let extra_toml = "[resources]\nranks = 2\n[recovery]\nmax_failures = 1\n";
    let job = write_small_job(folder, extra_toml);
    // Retain all checkpoints, so that pruning frees no space for new ones.
    let overrides = ["stop.max_steps=300", "checkpoint.every_steps=20", "checkpoint.keep=1000"];
    let expected_digest = train_reference_digest(&job, folder, &overrides);

    let (_cluster, dir) = start_cluster_on_disk(&disk, folder, "1s");
    let run_cli = |args: &[&str]| common::invoke_cli(&dir, args);

    let mut job_events = submit(&job, &dir, &overrides);
    let has_two_checkpoints = |event: &Value| event["checkpoint"]["step"].as_u64() >= Some(40);
    job_events.wait_for("two checkpoints", has_two_checkpoints);

    let filler = disk.fill(64 << 10);
    let status = job_events
        .wait_for("its end", |event| event["event"] == "status" && event["phase"] == "failed");
    job_events.finish().expect_code(7);

    let cause = &status["first_cause"]["cause"];
    assert!(cause.to_string().contains("is full: free some space"), "{status}");
    let job_summary = run_cli(&["job", "small"]).expect_code(0).stdout;
    assert!(job_summary.contains("first cause"), "{job_summary}");
    assert!(job_summary.contains("is full: free some space"), "{job_summary}");

    // All committed checkpoints are intact.
    let committed_step = status["checkpoint"]["step"].as_u64().expect("a step");
    assert!(committed_step >= 40, "{status}");
    let verify_output = run_cli(&["checkpoint", "verify", "small"]).expect_code(0).stdout;
    assert!(verify_output.contains(&format!("step {committed_step}: ok")), "{verify_output}");

    let listing = run_cli(&["checkpoints", "small", "--json"]).expect_code(0).stdout;
    let checkpoints =
        listing.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let steps: Vec<u64> =
        checkpoints.filter_map(|checkpoint| checkpoint["fact"]["step"].as_u64()).collect();
    assert!(steps.contains(&committed_step), "{steps:?}");

    // Once space is freed, the job resumes from the last committed checkpoint.
    std::fs::remove_file(filler).expect("it is there");
    run_cli(&["resume", "small"]).expect_code(0);
    spawn_cli(&dir, &["follow", "small"]).finish().expect_code(0);
    let status = common::fetch_job_status(&dir, "small");
    let resume_message = format!("from step {committed_step}");
    assert!(status["history"].to_string().contains(&resume_message), "{status}");
    assert_eq!(status["model"]["sha256"], expected_digest.as_str(), "{status}");
}

#[test]
fn partial_checkpoints_of_a_killed_rank_are_deleted_to_free_space() {
    let folder = &*new_scratch_dir();
    // A checkpoint takes 21 MB. The disk fits the latest checkpoint, the next one, and a quarter of
    // a third.
    let Some(disk) = SmallDisk::mount(&folder.join("disk"), 46 << 20) else { return };
    let job = write_small_job(folder, "[resources]\nranks = 2\n[recovery]\nmax_failures = 1\n");
    let (cluster, dir) = start_cluster_on_disk(&disk, folder, "1m");
    let overrides = ["stop.max_steps=100000", "checkpoint.keep=1", "hyperparameters.width=256"];
    let mut job_events = submit(&job, &dir, &overrides);

    for round in 1..=3 {
        let saved_step = job_events.wait_for_checkpoint(round * 10);
        // Kill the rank at a different point of the next checkpoint in each round.
        job_events.wait_for_step(saved_step + 5 + round);
        let (_, rank_pid) = cluster.ranks()[1];
        nix::sys::signal::kill(rank_pid, nix::sys::signal::Signal::SIGKILL).expect("killed");
        let next_saved_step = job_events.wait_for_checkpoint(saved_step + 10);
        assert!(next_saved_step > saved_step);
    }

    let status = common::fetch_job_status(&dir, "small");
    assert_eq!((&status["restarts"], &status["regroups"]), (&3.into(), &3.into()), "{status}");
    common::invoke_cli(&dir, &["stop", "small"]).expect_code(0);
}

#[test]
fn a_coordinator_with_a_full_disk_recovers_once_space_is_freed() {
    let folder = &*new_scratch_dir();
    let Some(disk) = SmallDisk::mount(&folder.join("disk"), 64 << 20) else { return };
    let dir = disk.0.join("cluster");
    let cluster = common::cluster_up_with_slots(&dir, 2, &[]);
    let mut job_events = submit(&write_small_job(folder, ""), &dir, &["stop.max_steps=1000000"]);
    job_events.wait_for_step(3);
    let ranks = cluster.ranks();

    let filler = disk.fill(0);
    // Each command appends to the Raft log, so the log file eventually has to grow.
    common::eventually("the coordinator steps down", || {
        let output = common::invoke_cli(&dir, &["run", "--", "echo", "here"]);
        (output.code == 5 && output.stderr.contains("is full: free some space in")).then_some(())
    });

    std::fs::remove_file(filler).expect("it is there");
    common::eventually("it answers again", || {
        (common::invoke_cli(&dir, &["run", "--", "echo", "there"]).code == 0).then_some(())
    });
    let step = job_events.wait_for("a step", |event| event["event"] == "step");
    job_events.wait_for_step(step["step"].as_u64().expect("a step") + 1);
    assert_eq!(cluster.ranks(), ranks, "no rank was disturbed");
    assert_eq!(common::fetch_job_status(&dir, "small")["restarts"], 0);

    common::invoke_cli(&dir, &["stop", "small"]).expect_code(0);
    cluster.stop();
}

#[test]
fn a_job_survives_a_temporarily_full_disk() {
    let folder = &*new_scratch_dir();
    let Some(disk) = SmallDisk::mount(&folder.join("disk"), 64 << 20) else { return };
    // With the chaos seed below, the disk stays full for more than five seconds. The hang timeout
    // is shorter than that, but longer than the stalls on a busy machine.
    let extra_toml = "[resources]\nranks = 2\n[recovery]\nmax_failures = 0\nhang_min = \"3s\"\n";
    let job = write_small_job(folder, extra_toml);
    let overrides = ["stop.max_steps=600", "checkpoint.every_steps=5"];
    let expected_digest = train_reference_digest(&job, folder, &overrides);

    let (_cluster, dir) = start_cluster_on_disk(&disk, folder, "3m");
    let run_cli = |args: &[&str]| common::invoke_cli(&dir, args);
    let mut job_events = submit(&job, &dir, &overrides);
    job_events.wait_for_step(10);

    let chaos_args = ["chaos", "run", "--faults", "fill-disk", "--seed", "5", "--every", "1s"];
    let limits = ["--duration", "6s", "--fill-bytes", "1GiB", "--fill"];
    let disk_path = [disk.0.to_str().expect("UTF-8")];
    let output =
        invoke_cli_json(&dir, &[&chaos_args[..], &limits, &disk_path].concat()).expect_code(0);
    // `struck` counts the injected faults.
    assert!(output.last_json()["struck"].as_u64() >= Some(1), "{output:?}");

    let entries = std::fs::read_dir(&disk.0).expect("it is there").flatten();
    let fillers = entries.filter(|entry| entry.file_name().to_string_lossy().ends_with(".fill"));
    assert_eq!(fillers.count(), 0, "what was filled is free again");

    job_events.finish().expect_code(0);
    let status = common::fetch_job_status(&dir, "small");
    assert_eq!(status["model"]["sha256"], expected_digest.as_str(), "{status}");
    assert_eq!(status["restarts"], 0, "{status}");
    run_cli(&["checkpoint", "verify", "small"]).expect_code(0);
}
