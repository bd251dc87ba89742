//! Tests the audit log and store encryption.

use std::fs;
use std::path::Path;

use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::common::{
    cluster_up, cluster_up_with_config, eventually, free_ports, invoke_cli, invoke_cli_json,
    json_lines, list_files_under, new_scratch_dir, repo_path, roles, submit, write_small_job,
};
use crate::sagemaker::{find_python, run_client_script};

const SECRET: &str = "not-for-the-log";

fn search_audit_log(cluster_path: &Path, filter: &[&str]) -> Vec<Value> {
    let stdout =
        invoke_cli_json(cluster_path, &[&["audit"], filter].concat()).expect_code(0).stdout;
    json_lines(&stdout)
}

fn field_values(entries: &[Value], field: &str) -> Vec<String> {
    entries.iter().map(|entry| entry[field].as_str().unwrap_or_default().to_owned()).collect()
}

#[test]
fn tampering_is_detected_and_a_restored_cluster_continues_the_hash_chain() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("cluster");
    let create_group = |name: &str| drop(invoke_cli(dir, &["model-group", name]).expect_code(0));
    let verify = || invoke_cli_json(dir, &["audit", "--verify"]);

    let cluster = cluster_up(dir, &[]);
    let variable = format!("PASSWORD={SECRET}");
    invoke_cli(dir, &["run", "--name", "one", "--env", &variable, "true"]).expect_code(0);
    invoke_cli(dir, &["undrain", "absent"]).expect_code(3);
    let initial_entries = search_audit_log(dir, &[]);
    assert_eq!(field_values(&initial_entries, "action"), ["submit", "undrain"]);
    assert_eq!(field_values(&initial_entries, "outcome"), ["changed", "refused"]);
    assert_eq!(initial_entries[1]["target"], "worker/absent");
    let fields =
        ["target", "key", "project", "front", "address"].map(|name| &initial_entries[0][name]);
    assert_eq!(fields, ["command/one", "token", "default", "cli", "127.0.0.1"]);
    assert_eq!(verify().expect_code(0).last_json()["entries"], 2);
    assert_eq!(search_audit_log(dir, &[]), initial_entries);

    create_group("early");
    invoke_cli(dir, &["project", "add", "gone"]).expect_code(0);
    invoke_cli(dir, &["project", "set", "gone", "--budget", "1", "--budget-warn", "0"])
        .expect_code(2);
    invoke_cli(dir, &["project", "remove", "gone"]).expect_code(0);
    let mut details = field_values(&search_audit_log(dir, &["--project", "gone"]), "detail");
    assert_eq!(details.len(), 3, "{details:?}");
    details.retain(|it| it.contains("found a warning threshold of 0 %"));
    assert_eq!(details.len(), 1);
    cluster.stop();

    // Let the audit log in the store advance past a copy of the Raft state, then restore that copy.
    let raft_db_path = dir.join("raft/n1/raft.redb");
    let backup = folder.join("backup");
    fs::copy(&raft_db_path, &backup).expect("copied");
    let cluster = cluster_up(dir, &[]);
    create_group("lost");
    verify().expect_code(0);
    cluster.stop();

    fs::copy(&backup, &raft_db_path).expect("restored");
    let cluster = cluster_up(dir, &[]);
    create_group("late");
    let chain_head = verify().expect_code(0).last_json();
    let group_entries = search_audit_log(dir, &["--target", "model-group/"]);
    assert_eq!(
        field_values(&group_entries, "target"),
        ["early", "lost", "late"].map(|it| format!("model-group/{it}"))
    );
    assert!(
        chain_head["notes"][0].as_str().is_some_and(|it| it.contains("after a restore")),
        "{chain_head}"
    );
    assert_eq!(
        field_values(&search_audit_log(dir, &["--action", "APPLY", "-n", "1"]), "target"),
        ["model-group/late"]
    );

    // The hash chain can be recomputed from the stored files alone.
    let objects = list_files_under(&dir.join("store/audit"));
    let text: String = objects.iter().map(|it| fs::read_to_string(it).expect("read")).collect();
    let last_hash = text.lines().fold(String::new(), |previous, line| {
        assert_eq!(serde_json::from_str::<Value>(line).expect("JSON")["previous"], previous);
        api::hex(Sha256::digest(line))
    });
    assert_eq!(chain_head["hash"], last_hash);
    assert!(!text.contains(SECRET), "{text}");

    let original_contents = fs::read_to_string(&objects[0]).expect("read");
    fs::write(&objects[0], original_contents.replace("command/one", "command/two"))
        .expect("written");
    let problems = verify().expect_code(9).last_json()["problems"].to_string();
    assert!(problems.contains("entry 1 in `audit/"), "{problems}");
    invoke_cli(dir, &["audit"]).expect_code(9);

    fs::write(&objects[0], original_contents).expect("written");
    cluster.stop();
    fs::remove_file(objects.last().expect("one")).expect("removed");
    let stderr = invoke_cli(dir, &["audit", "--verify"]).expect_code(9).stderr;
    assert!(
        stderr.contains(&format!("{} ", chain_head["entries"])) && stderr.contains("missing"),
        "{stderr}"
    );
}

#[test]
fn audit_entries_survive_leader_failure() {
    let folder = &*new_scratch_dir();
    let ports = free_ports(3);
    roles::create_certificates(folder);
    let write_node_config =
        |node| roles::write_config(folder, &format!("n{node}"), node, ("127.0.0.1", &ports), "");
    let configs = [1, 2, 3].map(write_node_config);
    let mut coordinators = configs.each_ref().map(|config| roles::start_coordinator(config));
    let cluster_path = &configs[0];

    eventually("a leader", || {
        (invoke_cli(cluster_path, &["model-group", "a"]).code == 0).then_some(())
    });
    invoke_cli(cluster_path, &["audit", "--verify"]).expect_code(0);
    invoke_cli(cluster_path, &["model-group", "b"]).expect_code(0);

    let cluster_status = invoke_cli_json(cluster_path, &["status"]).expect_code(0).last_json();
    coordinators[cluster_status["leader"].as_u64().expect("a leader") as usize - 1].kill();
    invoke_cli(cluster_path, &["model-group", "c"]).expect_code(0);
    invoke_cli(cluster_path, &["audit", "--verify"]).expect_code(0);
    let changes = search_audit_log(cluster_path, &["--outcome", "changed"]);
    assert_eq!(
        field_values(&changes, "target"),
        ["a", "b", "c"].map(|it| format!("model-group/{it}"))
    );
}

#[test]
fn store_encrypts_logs_and_buckets_and_rotates_its_key_online() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let folder = &*new_scratch_dir();
    let key_file = folder.join("key");
    let [old_key, new_key] = ["11", "22"].map(|digits| digits.repeat(32));
    fs::write(&key_file, &old_key).expect("written");
    let config = format!("[store.encryption]\nkey_file = '{}'\n", key_file.display());
    let (_cluster, dir) = &cluster_up_with_config(folder, &config, 2);
    let run_boto3_script = |script: &Path| {
        let [script, cluster_path] =
            [script, dir.as_path()].map(|path| path.to_str().expect("UTF-8"));
        run_client_script(&python, dir, &[script, env!("CARGO_BIN_EXE_cluster"), cluster_path])
            .expect_code(0)
            .stdout
    };

    // All S3 operations work as they do on an unencrypted store.
    run_boto3_script(&repo_path("tests/cluster/sagemaker/buckets.py"));
    let job = &write_small_job(folder, "");
    let script = folder.join("put.py");
    let text_file = folder.join("text.txt");
    let upload_code = format!(
        "s3.create_bucket(Bucket='data'); s3.upload_file({text_file:?}, 'data', 'in/a.txt')"
    );
    fs::write(&script, format!("import boto3; s3 = boto3.client('s3'); {upload_code}"))
        .expect("written");
    run_boto3_script(&script);

    // Simulate an unencrypted object written by an earlier release.
    fs::copy(&text_file, dir.join("store/buckets/data/old.txt")).expect("copied");
    let train = |name: &str, key: &str| {
        let overrides = [
            &format!("name={name}"),
            &format!("channels.train.uri=s3://data/{key}"),
            "stop.max_steps=2",
        ];
        let result = submit(job, dir, &overrides).finish().expect_code(0).last_json();
        result["sha256"].as_str().expect("the digest of the weights").to_owned()
    };
    let weights_digest = train("before", "old.txt");

    assert!(invoke_cli(dir, &["renew-key"]).expect_code(2).stderr.contains("last line"));
    fs::write(&key_file, format!("{old_key}\n{new_key}\n")).expect("written");
    invoke_cli(dir, &["renew-key"]).expect_code(0);
    fs::write(&key_file, &new_key).expect("written");
    assert_eq!(train("after", "in"), weights_digest);

    // Queue a job whose checkpoint is encrypted with the previous key.
    let resume_args = ["--set", "stop.max_steps=4", "--set", "resources.ranks=8"];
    invoke_cli(dir, &[&["resume", "before"][..], &resume_args].concat()).expect_code(0);
    invoke_cli(dir, &["backup", folder.join("backup").to_str().expect("UTF-8")]).expect_code(0);
    invoke_cli(dir, &["audit", "--verify"]).expect_code(0);
    assert_eq!(search_audit_log(dir, &["--action", "renew-key"]).len(), 1);
    for name in ["before", "after"] {
        let log = invoke_cli(dir, &["logs", name]).expect_code(0).stdout;
        assert!(log.contains("step 2"), "{log}");
    }

    let stored_files =
        ["jobs", "audit", "buckets/data"].map(|it| list_files_under(&dir.join("store").join(it)));
    assert!(stored_files[0].iter().any(|path| path.to_string_lossy().contains("/logs/")));
    for path in stored_files.concat().iter().filter(|path| !path.ends_with("old.txt")) {
        // Encrypted objects start with these magic bytes.
        assert!(fs::read(path).expect("read").starts_with(b"COHORT\xe5"), "{}", path.display());
    }
}
