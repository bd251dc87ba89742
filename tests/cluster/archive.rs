//! Records that have ended move to the store, and are used as before.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::common::{
    ask, ask_json, eventually, flip_a_byte, free_ports, roles, scratch, small_job, start, status,
    submit, up_with_config, wait_for_workers,
};

/// With this, deleted records leave the store after three seconds.
const AT_ONCE: &str = "[coordinator]\narchive_after = \"10ms\"\n";

/// The segments, from the oldest to the newest.
fn segments(store: &Path) -> Vec<PathBuf> {
    let inside = |path: PathBuf| std::fs::read_dir(path).into_iter().flatten().flatten();
    let files = inside(store.join("records")).flat_map(|folder| inside(folder.path()));
    let mut found: Vec<_> = files.map(|file| file.path()).collect();
    found.retain(|path| path.extension().is_some_and(|ending| ending == "zst"));
    found.sort();
    found
}

/// Records a job that never runs, and waits until a later segment is written.
fn end_one(at: &Path, store: &Path, job: &Path, name: &str) {
    let batch = || Some(segments(store).pop()?.file_name()?.to_str()?[..12].to_owned());
    let before = batch();
    let (job, named) = (job.to_str().expect("UTF-8"), format!("name={name}"));
    ask(at, &["submit", job, "--set", &named, "--set", "resources.ranks=8"]).expect_code(0);
    ask(at, &["stop", name]).expect_code(0);
    eventually("a segment", || (batch() > before).then_some(()));
}

fn ids(at: &Path) -> Vec<String> {
    let listed = ask_json(at, &["jobs"]).expect_code(0).stdout;
    let jobs = listed.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let mut ids: Vec<_> = jobs.map(|job| job["id"].as_str().expect("an id").to_owned()).collect();
    ids.sort();
    ids
}

fn lose_index(dir: &Path) {
    for ending in ["", "-wal", "-shm"] {
        let _ = std::fs::remove_file(dir.join(format!("raft/n1/index.sqlite{ending}")));
    }
}

#[test]
fn an_archived_job_is_resumed_and_deployed_after_its_index_was_lost() {
    let folder = &*scratch();
    std::fs::write(folder.join("key"), "5a".repeat(32)).expect("written");
    let config = format!("{AT_ONCE}[store.encryption]\nkey_file = \"{}/key\"\n", folder.display());
    let (mut up, dir) = up_with_config(folder, &config, 2);
    let (dir, store, job) = (&dir, &dir.join("store"), &small_job(folder, ""));
    submit(job, dir, &["stop.max_steps=10"]).finish().expect_code(0);
    // Batches are archived one after another.
    ["a", "b"].into_iter().for_each(|name| end_one(dir, store, job, name));
    let before = status(dir, "small");
    assert!(store::is_encrypted(&std::fs::read(&segments(store)[0]).expect("a segment")));
    up.kill_all();
    lose_index(dir);

    let (up, _) = up_with_config(folder, &config, 2);
    assert_eq!(status(dir, "small"), before);
    assert!(ask(dir, &["logs", "small"]).expect_code(0).stdout.contains("step 10"));
    ask(dir, &["checkpoint", "verify", "small"]).expect_code(0);
    ask(dir, &["deploy", "small", "--name", "talk"]).expect_code(0);
    ask(dir, &["resume", "small", "--set", "stop.max_steps=15"]).expect_code(0);
    let ended = || Some(status(dir, "small")).filter(|status| status["ended_ms"].is_u64());
    let after = eventually("the end of the job", ended);
    assert_eq!((&after["furthest"], &after["model_version"]), (&10.into(), &2.into()), "{after}");
    // The garbage collection after the second run has kept the first model.
    assert!(store.join("jobs/small/model/g1/model.json").exists());
    let predict = || Some(ask(dir, &["predict", "talk", "--text", "a"])).filter(|it| it.code == 0);
    eventually("an answer", predict);
    up.stop();
}

#[test]
fn segments_are_merged_and_purged_and_a_damaged_one_is_reported() {
    let folder = &*scratch();
    let (up, dir) = up_with_config(folder, AT_ONCE, 1);
    let (dir, store, job) = (&dir, &dir.join("store"), &small_job(folder, ""));
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
    names.into_iter().for_each(|name| end_one(dir, store, job, name));
    eventually("fewer segments", || (segments(store).len() < 8).then_some(()));
    ask(dir, &["delete", "c"]).expect_code(0);
    let has = |segment: &PathBuf, id: &str| {
        let plain = zstd::decode_all(&std::fs::read(segment).unwrap_or_default()[..]);
        let line = format!("\"kind\":\"job\",\"id\":\"{id}\"");
        plain.is_ok_and(|plain| String::from_utf8_lossy(&plain).contains(&line))
    };
    eventually("the purge", || (!segments(store).iter().any(|it| has(it, "c"))).then_some(()));
    ["k", "l"].into_iter().for_each(|name| end_one(dir, store, job, name));
    up.stop();

    // A reader of the stopped cluster builds the index, too.
    std::fs::write(dir.join("raft/n1/index.sqlite"), "not a database").expect("written");
    assert_eq!(ids(dir).concat(), "abdefghijkl");

    // A merge that was interrupted may have left a second one.
    let damaged: Vec<_> = segments(store).into_iter().filter(|it| has(it, "k")).collect();
    let lost: Vec<_> =
        ids(dir).into_iter().filter(|id| damaged.iter().any(|it| has(it, id))).collect();
    damaged.iter().for_each(|segment| flip_a_byte(segment));
    lose_index(dir);
    let (up, _) = up_with_config(folder, AT_ONCE, 1);
    // This waits: it must not get the id that the damaged segment has.
    let again = ["--set", "name=k", "--set", "resources.ranks=8"];
    let waiting = start(dir, &[&["submit", job.to_str().expect("UTF-8")][..], &again].concat());
    for segment in damaged {
        std::fs::write(format!("{}.lost", segment.display()), "").expect("written");
    }
    waiting.finish().expect_code(0);
    let mut found = ids(dir);
    assert_eq!(found.extract_if(.., |id| id.starts_with("k-")).count(), 1, "{found:?}");
    found.extend(lost);
    found.sort();
    found.dedup();
    assert_eq!(found.concat(), "abdefghijkl");
    up.signal(nix::sys::signal::Signal::SIGTERM);
    let log = up.finish().stderr;
    assert!(log.contains("given up a segment") && log.contains("it is damaged"), "{log}");
}

#[test]
fn a_missing_segment_is_reported_although_the_index_has_its_records() {
    let folder = &*scratch();
    let (up, dir) = up_with_config(folder, AT_ONCE, 1);
    let (dir, store, job) = (&dir, &dir.join("store"), &small_job(folder, ""));
    ["a", "b", "c"].into_iter().for_each(|name| end_one(dir, store, job, name));
    up.stop();
    let (lost, missing) = (&segments(store)[0], &segments(store)[1]);
    [lost, missing].into_iter().for_each(|segment| std::fs::remove_file(segment).expect("removed"));
    std::fs::write(format!("{}.lost", lost.display()), "").expect("written");

    let (up, _) = up_with_config(folder, AT_ONCE, 1);
    end_one(dir, store, job, "d");
    assert!(ids(dir).concat().starts_with("abcd"));
    up.signal(nix::sys::signal::Signal::SIGTERM);
    let (log, name) = (up.finish().stderr, missing.file_name().expect("a name").display());
    assert!(log.contains("given up a segment") && log.contains(&format!("{name}.lost")), "{log}");
}

#[test]
fn the_next_leader_has_the_archived_records() {
    let folder = &*scratch();
    roles::make_certificates(folder);
    let (ports, store, job) = (free_ports(3), &folder.join("store"), &small_job(folder, ""));
    let configure = |node| {
        let path =
            roles::write_config(folder, &format!("c{node}"), node, ("127.0.0.1", &ports), "");
        let text = std::fs::read_to_string(&path).expect("written");
        std::fs::write(&path, text.replace("[coordinator]\n", AT_ONCE)).expect("written");
        path
    };
    let configs = [1, 2, 3].map(configure);
    let mut nodes = configs.each_ref().map(|config| roles::start_coordinator(config));
    let at = &configs[0];
    wait_for_workers(at, 0);
    ["a", "b"].into_iter().for_each(|name| end_one(at, store, job, name));
    let group = ask_json(at, &["status"]).expect_code(0).last_json();
    let mut members = group["coordinators"].as_array().expect("a list").iter();
    nodes[members.position(|it| it["state"] == "leader").expect("a leader")].kill();

    ask(at, &["delete", "b"]).expect_code(0);
    ask(at, &["resume", "a"]).expect_code(0);
    assert_eq!((ids(at), &status(at, "a")["phase"]), (vec!["a".to_owned()], &"queued".into()));
    ask(at, &["job", "b"]).expect_code(3);
}
