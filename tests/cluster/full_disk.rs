//! The disk of the store is full. Committed checkpoints stay intact, the error names the cause, and
//! the job continues when there is room again. Needs root to mount a small file system.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{
    self, Running, ask_json, scratch, small_job, start, submit, undisturbed_digest, up_with_config,
};
use serde_json::Value;

/// A small file system. Unmounted when dropped.
pub struct SmallDisk(pub PathBuf);

impl SmallDisk {
    /// `None` with a message if this user may not mount it.
    pub fn mount(folder: &Path, bytes: u64) -> Option<Self> {
        std::fs::create_dir_all(folder).expect("made");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"]).arg(folder);
        let mounted = mount.output().is_ok_and(|output| output.status.success());
        if !mounted {
            eprintln!("SKIPPED: a full disk: no tmpfs can be mounted here; it needs root");
        }
        mounted.then(|| Self(folder.to_owned()))
    }

    /// Creates a file that leaves only `left` bytes free.
    pub fn fill(&self, left: u64) -> PathBuf {
        let path = self.0.join("filler");
        let stat = nix::sys::statvfs::statvfs(&self.0).expect("a file system");
        let free = stat.blocks_available() as u64 * stat.fragment_size() as u64;
        let bytes = vec![0; usize::try_from(free.saturating_sub(left)).expect("fits")];
        // This may fail because a job writes at the same time. Then the disk is full, too.
        match std::fs::write(&path, bytes) {
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {}
            written => written.expect("written"),
        }
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// A cluster whose store is on the disk.
fn up_on(disk: &SmallDisk, folder: &Path, patience: &str) -> (Running, PathBuf) {
    let store = disk.0.join("store");
    let uri = format!("[store]\nuri = \"file://{}\"\n", store.display());
    up_with_config(folder, &format!("{uri}patience = \"{patience}\"\n"), 2)
}

#[test]
fn a_full_store_ends_the_job_with_its_cause_and_loses_nothing_that_was_acknowledged() {
    let folder = &*scratch();
    let Some(disk) = SmallDisk::mount(&folder.join("disk"), 64 << 20) else { return };
    let extra = "[resources]\nranks = 2\n[recovery]\nmax_failures = 1\n";
    let job = small_job(folder, extra);
    // Old checkpoints are not deleted, so they give no room to new ones.
    let sets = ["stop.max_steps=300", "checkpoint.every_steps=20", "checkpoint.keep=1000"];
    let expected = undisturbed_digest(&job, folder, &sets);

    let (_up, dir) = up_on(&disk, folder, "1s");
    let ask = |args: &[&str]| common::ask(&dir, args);

    let mut following = submit(&job, &dir, &sets);
    let recorded = |event: &Value| event["checkpoint"]["step"].as_u64() >= Some(40);
    following.wait_for("two checkpoints", recorded);
    let filler = disk.fill(64 << 10);
    let status = following
        .wait_for("its end", |event| event["event"] == "status" && event["phase"] == "failed");
    following.finish().expect_code(7);
    let cause = &status["first_cause"]["cause"];
    assert!(cause.to_string().contains("is full: free some space"), "{status}");
    let shown = ask(&["job", "small"]).expect_code(0).stdout;
    assert!(shown.contains("first cause"), "{shown}");
    assert!(shown.contains("is full: free some space"), "{shown}");

    // All committed checkpoints are intact.
    let acknowledged = status["checkpoint"]["step"].as_u64().expect("a step");
    assert!(acknowledged >= 40, "{status}");
    let verified = ask(&["checkpoint", "verify", "small"]).expect_code(0).stdout;
    assert!(verified.contains(&format!("step {acknowledged}: ok")), "{verified}");
    let listed = ask(&["checkpoints", "small", "--json"]).expect_code(0).stdout;
    let listed = listed.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let steps: Vec<u64> =
        listed.filter_map(|checkpoint| checkpoint["fact"]["step"].as_u64()).collect();
    assert!(steps.contains(&acknowledged), "{steps:?}");

    // When there is room again, the job continues from there.
    std::fs::remove_file(filler).expect("it is there");
    ask(&["resume", "small"]).expect_code(0);
    start(&dir, &["follow", "small"]).finish().expect_code(0);
    let status = common::status(&dir, "small");
    let goes_on = format!("from step {acknowledged}");
    assert!(status["history"].to_string().contains(&goes_on), "{status}");
    assert_eq!(status["model"]["sha256"], expected.as_str(), "{status}");
}

#[test]
fn what_a_killed_rank_left_makes_room_for_the_next_checkpoint() {
    let folder = &*scratch();
    // A checkpoint has 21 MB. There is room for the newest one, the next one, and a quarter of another.
    let Some(disk) = SmallDisk::mount(&folder.join("disk"), 46 << 20) else { return };
    let job = small_job(folder, "[resources]\nranks = 2\n[recovery]\nmax_failures = 1\n");
    let (up, dir) = up_on(&disk, folder, "1m");
    let sets = ["stop.max_steps=100000", "checkpoint.keep=1", "hyperparameters.width=256"];
    let mut following = submit(&job, &dir, &sets);
    for round in 1..=3 {
        let saved = following.wait_for_checkpoint(round * 10);
        // Somewhere in the next one.
        following.wait_for_step(saved + 5 + round);
        let (_, rank) = up.ranks()[1];
        nix::sys::signal::kill(rank, nix::sys::signal::Signal::SIGKILL).expect("killed");
        let next = following.wait_for_checkpoint(saved + 10);
        assert!(next > saved);
    }
    let status = common::status(&dir, "small");
    assert_eq!((&status["restarts"], &status["regroups"]), (&3.into(), &3.into()), "{status}");
    common::ask(&dir, &["stop", "small"]).expect_code(0);
}

#[test]
fn a_coordinator_with_a_full_disk_continues_when_there_is_room() {
    let folder = &*scratch();
    let Some(disk) = SmallDisk::mount(&folder.join("disk"), 64 << 20) else { return };
    let dir = disk.0.join("cluster");
    let up = common::up_with_slots(&dir, 2, &[]);
    let mut following = submit(&small_job(folder, ""), &dir, &["stop.max_steps=1000000"]);
    following.wait_for_step(3);
    let ranks = up.ranks();

    let filler = disk.fill(0);
    // Each command writes to the log, until its file has to grow.
    common::eventually("the coordinator steps down", || {
        let ended = common::ask(&dir, &["run", "--", "echo", "here"]);
        (ended.code == 5 && ended.stderr.contains("is full: free some space in")).then_some(())
    });
    std::fs::remove_file(filler).expect("it is there");
    common::eventually("it answers again", || {
        (common::ask(&dir, &["run", "--", "echo", "there"]).code == 0).then_some(())
    });
    let step = following.wait_for("a step", |event| event["event"] == "step");
    following.wait_for_step(step["step"].as_u64().expect("a step") + 1);
    assert_eq!(up.ranks(), ranks, "no rank was disturbed");
    assert_eq!(common::status(&dir, "small")["restarts"], 0);
    common::ask(&dir, &["stop", "small"]).expect_code(0);
    up.stop();
}

#[test]
fn a_disk_that_is_full_for_a_while_is_waited_out() {
    let folder = &*scratch();
    let Some(disk) = SmallDisk::mount(&folder.join("disk"), 64 << 20) else { return };
    // With this seed, the disk is full for more than five seconds. The limit for hangs is shorter,
    // but longer than the pauses on a busy machine.
    let extra = "[resources]\nranks = 2\n[recovery]\nmax_failures = 0\nhang_min = \"3s\"\n";
    let job = small_job(folder, extra);
    let sets = ["stop.max_steps=600", "checkpoint.every_steps=5"];
    let expected = undisturbed_digest(&job, folder, &sets);

    let (_up, dir) = up_on(&disk, folder, "3m");
    let ask = |args: &[&str]| common::ask(&dir, args);
    let mut following = submit(&job, &dir, &sets);
    following.wait_for_step(10);
    let fill = ["chaos", "run", "--faults", "fill-disk", "--seed", "5", "--every", "1s"];
    let limits = ["--duration", "6s", "--fill-bytes", "1GiB", "--fill"];
    let disk_path = [disk.0.to_str().expect("UTF-8")];
    let ended = ask_json(&dir, &[&fill[..], &limits, &disk_path].concat()).expect_code(0);
    assert!(ended.last_json()["struck"].as_u64() >= Some(1), "{ended:?}");
    let left = std::fs::read_dir(&disk.0).expect("it is there").flatten();
    let fillers = left.filter(|entry| entry.file_name().to_string_lossy().ends_with(".fill"));
    assert_eq!(fillers.count(), 0, "what was filled is free again");
    following.finish().expect_code(0);
    let status = common::status(&dir, "small");
    assert_eq!(status["model"]["sha256"], expected.as_str(), "{status}");
    assert_eq!(status["restarts"], 0, "{status}");
    ask(&["checkpoint", "verify", "small"]).expect_code(0);
}
