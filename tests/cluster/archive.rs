//! Tests that finished records stay usable after they are archived to segments (compressed files in
//! the object store).

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::common::{
    cluster_up_with_config, eventually, fetch_job_status, flip_a_byte, free_ports, invoke_cli,
    invoke_cli_json, new_scratch_dir, roles, spawn_cli, submit, wait_for_workers, write_small_job,
};

/// Archives records almost immediately, and purges deleted records from the store after three
/// seconds.
const FAST_ARCHIVE_CONFIG: &str = "[coordinator]\narchive_after = \"10ms\"\n";

/// Returns the segment files, oldest first.
fn list_segments(store: &Path) -> Vec<PathBuf> {
    let list_directory = |path: PathBuf| std::fs::read_dir(path).into_iter().flatten().flatten();
    let files =
        list_directory(store.join("records")).flat_map(|folder| list_directory(folder.path()));
    let mut segment_paths: Vec<_> = files.map(|file| file.path()).collect();
    segment_paths.retain(|path| path.extension().is_some_and(|extension| extension == "zst"));
    segment_paths.sort();
    segment_paths
}

/// Submits and stops a job that never runs, then waits until a newer segment is written.
fn archive_new_job(cluster_path: &Path, store: &Path, job: &Path, name: &str) {
    // A segment's file name starts with its 12-digit batch number.
    let latest_batch = || Some(list_segments(store).pop()?.file_name()?.to_str()?[..12].to_owned());
    let previous_batch = latest_batch();
    let job = job.to_str().expect("UTF-8");
    let name_override = format!("name={name}");
    invoke_cli(
        cluster_path,
        &["submit", job, "--set", &name_override, "--set", "resources.ranks=8"],
    )
    .expect_code(0);
    invoke_cli(cluster_path, &["stop", name]).expect_code(0);
    eventually("a segment", || (latest_batch() > previous_batch).then_some(()));
}

fn list_job_ids(cluster_path: &Path) -> Vec<String> {
    let listing = invoke_cli_json(cluster_path, &["jobs"]).expect_code(0).stdout;
    let jobs = listing.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let mut ids: Vec<_> = jobs.map(|job| job["id"].as_str().expect("an id").to_owned()).collect();
    ids.sort();
    ids
}

fn delete_index(dir: &Path) {
    for suffix in ["", "-wal", "-shm"] {
        let _ = std::fs::remove_file(dir.join(format!("raft/n1/index.sqlite{suffix}")));
    }
}

#[test]
fn an_archived_job_is_resumed_and_deployed_after_its_index_was_lost() {
    let folder = &*new_scratch_dir();
    std::fs::write(folder.join("key"), "5a".repeat(32)).expect("written");
    let config = format!(
        "{FAST_ARCHIVE_CONFIG}[store.encryption]\nkey_file = \"{}/key\"\n",
        folder.display()
    );
    let (mut cluster, dir) = cluster_up_with_config(folder, &config, 2);
    let (dir, store, job) = (&dir, &dir.join("store"), &write_small_job(folder, ""));
    submit(job, dir, &["stop.max_steps=10"]).finish().expect_code(0);

    // Batches are archived in order, so two more batches ensure that the first job is archived.
    ["a", "b"].into_iter().for_each(|name| archive_new_job(dir, store, job, name));
    let original_status = fetch_job_status(dir, "small");
    assert!(store::is_encrypted(&std::fs::read(&list_segments(store)[0]).expect("a segment")));
    cluster.kill_all();
    delete_index(dir);

    let (cluster, _) = cluster_up_with_config(folder, &config, 2);
    assert_eq!(fetch_job_status(dir, "small"), original_status);
    assert!(invoke_cli(dir, &["logs", "small"]).expect_code(0).stdout.contains("step 10"));
    invoke_cli(dir, &["checkpoint", "verify", "small"]).expect_code(0);
    invoke_cli(dir, &["deploy", "small", "--name", "talk"]).expect_code(0);

    invoke_cli(dir, &["resume", "small", "--set", "stop.max_steps=15"]).expect_code(0);
    let final_status =
        || Some(fetch_job_status(dir, "small")).filter(|status| status["ended_ms"].is_u64());
    let resumed_status = eventually("the end of the job", final_status);
    assert_eq!(
        (&resumed_status["furthest"], &resumed_status["model_version"]),
        (&10.into(), &2.into()),
        "{resumed_status}"
    );

    // Garbage collection after the second run kept the first model.
    assert!(store.join("jobs/small/model/g1/model.json").exists());
    let predict =
        || Some(invoke_cli(dir, &["predict", "talk", "--text", "a"])).filter(|it| it.code == 0);
    eventually("an answer", predict);
    cluster.stop();
}

#[test]
fn segments_are_merged_and_purged_and_a_damaged_one_is_reported() {
    let folder = &*new_scratch_dir();
    let (cluster, dir) = cluster_up_with_config(folder, FAST_ARCHIVE_CONFIG, 1);
    let (dir, store, job) = (&dir, &dir.join("store"), &write_small_job(folder, ""));
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
    names.into_iter().for_each(|name| archive_new_job(dir, store, job, name));
    eventually("fewer segments", || (list_segments(store).len() < 8).then_some(()));

    invoke_cli(dir, &["delete", "c"]).expect_code(0);
    let contains_job = |segment: &PathBuf, id: &str| {
        let decompressed = zstd::decode_all(&std::fs::read(segment).unwrap_or_default()[..]);
        let line = format!("\"kind\":\"job\",\"id\":\"{id}\"");
        decompressed
            .is_ok_and(|decompressed| String::from_utf8_lossy(&decompressed).contains(&line))
    };
    eventually("the purge", || {
        (!list_segments(store).iter().any(|it| contains_job(it, "c"))).then_some(())
    });
    ["k", "l"].into_iter().for_each(|name| archive_new_job(dir, store, job, name));
    cluster.stop();

    // Reading a stopped cluster also rebuilds the index.
    std::fs::write(dir.join("raft/n1/index.sqlite"), "not a database").expect("written");
    assert_eq!(list_job_ids(dir).concat(), "abdefghijkl");

    // An interrupted merge may have left the job in two segments.
    let damaged_segments: Vec<_> =
        list_segments(store).into_iter().filter(|it| contains_job(it, "k")).collect();
    let lost_ids: Vec<_> = list_job_ids(dir)
        .into_iter()
        .filter(|id| damaged_segments.iter().any(|it| contains_job(it, id)))
        .collect();
    damaged_segments.iter().for_each(|segment| flip_a_byte(segment));
    delete_index(dir);

    let (cluster, _) = cluster_up_with_config(folder, FAST_ARCHIVE_CONFIG, 1);
    // The submission blocks, because it must not reuse an id from the damaged segment.
    let resubmit_args = ["--set", "name=k", "--set", "resources.ranks=8"];
    let pending_submit =
        spawn_cli(dir, &[&["submit", job.to_str().expect("UTF-8")][..], &resubmit_args].concat());
    // A `.lost` marker tells the cluster to give up on the segment, which unblocks the submission.
    for segment in damaged_segments {
        std::fs::write(format!("{}.lost", segment.display()), "").expect("written");
    }
    pending_submit.finish().expect_code(0);

    let mut job_ids = list_job_ids(dir);
    assert_eq!(job_ids.extract_if(.., |id| id.starts_with("k-")).count(), 1, "{job_ids:?}");
    job_ids.extend(lost_ids);
    job_ids.sort();
    job_ids.dedup();
    assert_eq!(job_ids.concat(), "abdefghijkl");

    cluster.signal(nix::sys::signal::Signal::SIGTERM);
    let log = cluster.finish().stderr;
    assert!(log.contains("marked a segment") && log.contains("it is damaged"), "{log}");
}

#[test]
fn a_missing_segment_is_reported_although_the_index_has_its_records() {
    let folder = &*new_scratch_dir();
    let (cluster, dir) = cluster_up_with_config(folder, FAST_ARCHIVE_CONFIG, 1);
    let (dir, store, job) = (&dir, &dir.join("store"), &write_small_job(folder, ""));
    ["a", "b", "c"].into_iter().for_each(|name| archive_new_job(dir, store, job, name));
    cluster.stop();

    let abandoned_segment = &list_segments(store)[0];
    let missing_segment = &list_segments(store)[1];
    [abandoned_segment, missing_segment]
        .into_iter()
        .for_each(|segment| std::fs::remove_file(segment).expect("removed"));
    // A `.lost` marker tells the cluster to give up on the segment.
    std::fs::write(format!("{}.lost", abandoned_segment.display()), "").expect("written");

    let (cluster, _) = cluster_up_with_config(folder, FAST_ARCHIVE_CONFIG, 1);
    archive_new_job(dir, store, job, "d");
    assert!(list_job_ids(dir).concat().starts_with("abcd"));
    cluster.signal(nix::sys::signal::Signal::SIGTERM);
    let log = cluster.finish().stderr;
    let name = missing_segment.file_name().expect("a name").display();
    assert!(log.contains("marked a segment") && log.contains(&format!("{name}.lost")), "{log}");
}

#[test]
fn the_next_leader_has_the_archived_records() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let ports = free_ports(3);
    let store = &folder.join("store");
    let job = &write_small_job(folder, "");
    let configure = |node| {
        let path =
            roles::write_config(folder, &format!("c{node}"), node, ("127.0.0.1", &ports), "");
        let text = std::fs::read_to_string(&path).expect("written");
        std::fs::write(&path, text.replace("[coordinator]\n", FAST_ARCHIVE_CONFIG))
            .expect("written");
        path
    };

    let configs = [1, 2, 3].map(configure);
    let mut nodes = configs.each_ref().map(|config| roles::start_coordinator(config));
    let cluster_path = &configs[0];
    wait_for_workers(cluster_path, 0);

    ["a", "b"].into_iter().for_each(|name| archive_new_job(cluster_path, store, job, name));
    let cluster_status = invoke_cli_json(cluster_path, &["status"]).expect_code(0).last_json();
    let mut members = cluster_status["coordinators"].as_array().expect("a list").iter();
    nodes[members.position(|it| it["state"] == "leader").expect("a leader")].kill();

    invoke_cli(cluster_path, &["delete", "b"]).expect_code(0);
    invoke_cli(cluster_path, &["resume", "a"]).expect_code(0);
    assert_eq!(
        (list_job_ids(cluster_path), &fetch_job_status(cluster_path, "a")["phase"]),
        (vec!["a".to_owned()], &"queued".into())
    );
    invoke_cli(cluster_path, &["job", "b"]).expect_code(3);
}
