//! The audit log, and what an encrypted store hides.

use std::fs;
use std::path::Path;

use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::common::{
    ask, ask_json, eventually, files_below, free_ports, json_lines, repository, roles, scratch,
    small_job, submit, up, up_with_config,
};
use crate::sagemaker::{client, python};

const SECRET: &str = "not-for-the-log";

fn search(at: &Path, filter: &[&str]) -> Vec<Value> {
    let found = ask_json(at, &[&["audit"], filter].concat()).expect_code(0).stdout;
    json_lines(&found)
}

fn texts(entries: &[Value], field: &str) -> Vec<String> {
    entries.iter().map(|entry| entry[field].as_str().unwrap_or_default().to_owned()).collect()
}

#[test]
fn a_changed_or_removed_entry_is_found_and_a_restored_cluster_continues_the_chain() {
    let folder = &*scratch();
    let dir = &folder.join("cluster");
    let group = |name: &str| drop(ask(dir, &["model-group", name]).expect_code(0));
    let verify = || ask_json(dir, &["audit", "--verify"]);
    let cluster = up(dir, &[]);
    let variable = format!("PASSWORD={SECRET}");
    ask(dir, &["run", "--name", "one", "--env", &variable, "true"]).expect_code(0);
    ask(dir, &["undrain", "absent"]).expect_code(3);
    let before = search(dir, &[]);
    assert_eq!(texts(&before, "action"), ["submit", "undrain"]);
    assert_eq!(texts(&before, "outcome"), ["changed", "refused"]);
    assert_eq!(before[1]["target"], "worker/absent");
    let fields = ["target", "key", "project", "front", "address"].map(|name| &before[0][name]);
    assert_eq!(fields, ["command/one", "token", "default", "cli", "127.0.0.1"]);
    assert_eq!(verify().expect_code(0).last_json()["entries"], 2);
    assert_eq!(search(dir, &[]), before);
    group("early");
    ask(dir, &["project", "add", "gone"]).expect_code(0);
    ask(dir, &["project", "set", "gone", "--budget", "1", "--budget-warn", "0"]).expect_code(2);
    ask(dir, &["project", "remove", "gone"]).expect_code(0);
    let mut details = texts(&search(dir, &["--project", "gone"]), "detail");
    assert_eq!(details.len(), 3, "{details:?}");
    details.retain(|it| it.contains("found a warning at 0 %"));
    assert_eq!(details.len(), 1);
    cluster.stop();

    // The store gets further than this copy of the records.
    let (raft, backup) = (dir.join("raft/n1/raft.redb"), folder.join("backup"));
    fs::copy(&raft, &backup).expect("copied");
    let cluster = up(dir, &[]);
    group("lost");
    verify().expect_code(0);
    cluster.stop();
    fs::copy(&backup, &raft).expect("restored");
    let cluster = up(dir, &[]);
    group("late");
    let head = verify().expect_code(0).last_json();
    let all = search(dir, &["--target", "model-group/"]);
    assert_eq!(
        texts(&all, "target"),
        ["early", "lost", "late"].map(|it| format!("model-group/{it}"))
    );
    assert!(head["notes"][0].as_str().is_some_and(|it| it.contains("after a restore")), "{head}");
    assert_eq!(
        texts(&search(dir, &["--action", "APPLY", "-n", "1"]), "target"),
        ["model-group/late"]
    );

    // Anybody can compute the chain.
    let objects = files_below(&dir.join("store/audit"));
    let text: String = objects.iter().map(|it| fs::read_to_string(it).expect("read")).collect();
    let last = text.lines().fold(String::new(), |previous, line| {
        assert_eq!(serde_json::from_str::<Value>(line).expect("JSON")["previous"], previous);
        api::hex(Sha256::digest(line))
    });
    assert_eq!(head["hash"], last);
    assert!(!text.contains(SECRET), "{text}");

    let first = fs::read_to_string(&objects[0]).expect("read");
    fs::write(&objects[0], first.replace("command/one", "command/two")).expect("written");
    let problems = verify().expect_code(9).last_json()["problems"].to_string();
    assert!(problems.contains("entry 1 in `audit/"), "{problems}");
    ask(dir, &["audit"]).expect_code(9);
    fs::write(&objects[0], first).expect("written");
    cluster.stop();
    fs::remove_file(objects.last().expect("one")).expect("removed");
    let told = ask(dir, &["audit", "--verify"]).expect_code(9).stderr;
    assert!(told.contains(&format!("{} ", head["entries"])) && told.contains("missing"), "{told}");
}

#[test]
fn no_entry_is_lost_with_the_leader() {
    let (folder, ports) = (&*scratch(), free_ports(3));
    roles::make_certificates(folder);
    let config =
        |node| roles::write_config(folder, &format!("n{node}"), node, ("127.0.0.1", &ports), "");
    let configs = [1, 2, 3].map(config);
    let mut coordinators = configs.each_ref().map(|config| roles::start_coordinator(config));
    let at = &configs[0];
    eventually("a leader", || (ask(at, &["model-group", "a"]).code == 0).then_some(()));
    ask(at, &["audit", "--verify"]).expect_code(0);
    ask(at, &["model-group", "b"]).expect_code(0);
    let members = ask_json(at, &["status"]).expect_code(0).last_json();
    coordinators[members["leader"].as_u64().expect("a leader") as usize - 1].kill();
    ask(at, &["model-group", "c"]).expect_code(0);
    ask(at, &["audit", "--verify"]).expect_code(0);
    let changes = search(at, &["--outcome", "changed"]);
    assert_eq!(texts(&changes, "target"), ["a", "b", "c"].map(|it| format!("model-group/{it}")));
}

#[test]
fn an_encrypted_store_hides_logs_and_buckets_and_its_key_is_renewed_while_it_runs() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = &*scratch();
    let (key, [old, new]) = (folder.join("key"), ["11", "22"].map(|digits| digits.repeat(32)));
    fs::write(&key, &old).expect("written");
    let config = format!("[store.encryption]\nkey_file = '{}'\n", key.display());
    let (_cluster, dir) = &up_with_config(folder, &config, 2);
    let boto3 = |script: &Path| {
        let [script, at] = [script, dir.as_path()].map(|path| path.to_str().expect("UTF-8"));
        client(&python, dir, &[script, env!("CARGO_BIN_EXE_cluster"), at]).expect_code(0).stdout
    };
    // All that S3 offers works as in a plain store.
    boto3(&repository("tests/cluster/sagemaker/buckets.py"));
    let (job, script) = (&small_job(folder, ""), folder.join("put.py"));
    let text = folder.join("text.txt");
    let put =
        format!("s3.create_bucket(Bucket='data'); s3.upload_file({text:?}, 'data', 'in/a.txt')");
    fs::write(&script, format!("import boto3; s3 = boto3.client('s3'); {put}")).expect("written");
    boto3(&script);
    // As an earlier release has left it.
    fs::copy(&text, dir.join("store/buckets/data/old.txt")).expect("copied");
    let train = |name: &str, key: &str| {
        let sets = [
            &format!("name={name}"),
            &format!("channels.train.uri=s3://data/{key}"),
            "stop.max_steps=2",
        ];
        let ended = submit(job, dir, &sets).finish().expect_code(0).last_json();
        ended["sha256"].as_str().expect("the digest of the weights").to_owned()
    };
    let weights = train("before", "old.txt");
    assert!(ask(dir, &["renew-key"]).expect_code(2).stderr.contains("last line"));
    fs::write(&key, format!("{old}\n{new}\n")).expect("written");
    ask(dir, &["renew-key"]).expect_code(0);
    fs::write(&key, &new).expect("written");
    assert_eq!(train("after", "in"), weights);
    // A job that waits has a checkpoint under the former key.
    let more = ["--set", "stop.max_steps=4", "--set", "resources.ranks=8"];
    ask(dir, &[&["resume", "before"][..], &more].concat()).expect_code(0);
    ask(dir, &["backup", folder.join("backup").to_str().expect("UTF-8")]).expect_code(0);
    ask(dir, &["audit", "--verify"]).expect_code(0);
    assert_eq!(search(dir, &["--action", "renew-key"]).len(), 1);
    for name in ["before", "after"] {
        let log = ask(dir, &["logs", name]).expect_code(0).stdout;
        assert!(log.contains("step 2"), "{log}");
    }
    let stored =
        ["jobs", "audit", "buckets/data"].map(|it| files_below(&dir.join("store").join(it)));
    assert!(stored[0].iter().any(|path| path.to_string_lossy().contains("/logs/")));
    for path in stored.concat().iter().filter(|path| !path.ends_with("old.txt")) {
        assert!(fs::read(path).expect("read").starts_with(b"COHORT\xe5"), "{}", path.display());
    }
}
