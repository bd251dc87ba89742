//! Tests clusters that use an object store. `COHORT_MOTO_ADDRESS` points to the mock S3 server. The
//! credentials test starts its own server, which rejects every request.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use crate::common::moto::{put, write_s3_config};
use crate::common::{
    RunningProcess, cluster_binary, cluster_up, invoke_cli_json, new_scratch_dir, repo_path, run,
    submit_local, weights_digest, write_small_job,
};
use nix::sys::signal::{Signal, kill};

fn moto_address() -> Option<String> {
    let address = std::env::var("COHORT_MOTO_ADDRESS").ok();
    if address.is_none() {
        eprintln!("SKIPPED: COHORT_MOTO_ADDRESS is not set: `bash tests/run` starts an S3 server");
    }
    address
}

/// Runs a script from `benches/`, which makes its own assertions.
fn run_store_script(script: &str, arguments: &[&str]) {
    let Some(python) = crate::sagemaker::find_python("COHORT_MOTO_SERVER") else { return };
    let mut check_command = std::process::Command::new(python);
    check_command
        .arg("-B")
        .arg(repo_path(&format!("benches/compatibility/{script}.py")))
        .arg(cluster_binary().get_program());
    run(check_command.args(arguments)).expect_code(0);
}

#[test]
fn a_gcs_store_works_from_training_through_backup_and_restore() {
    run_store_script("stores", &["google"]);
}

#[test]
fn pipelines_and_monitors_use_a_gcs_bucket_with_a_local_store() {
    run_store_script(
        "store_features",
        &["google", "--store=folder", "--only", "environment", "pipeline", "monitors"],
    );
}

#[test]
fn the_sagemaker_api_works_with_store_credentials_from_a_profile() {
    run_store_script("stores", &["profile", "--only", "objects"]);
}

#[test]
fn a_run_on_s3_survives_a_kill_and_gives_the_same_weights() {
    let Some(address) = moto_address() else { return };
    let folder = &*new_scratch_dir();
    let bucket = format!("run-{}", std::process::id());
    put(&address, &format!("/{bucket}"), b"");

    let job = write_small_job(folder, "[resources]\nranks = 2\n");
    // Use enough steps that the job is still running when its rank is killed.
    let steps = "stop.max_steps=100";
    let baseline = run(&mut submit_local(&job, &folder.join("plain"), &[steps]));
    let baseline = baseline.expect_code(0);
    let expected_digest = weights_digest(&baseline);

    // The training data is also on S3.
    let text = std::fs::read(folder.join("text.txt")).expect("written");
    put(&address, &format!("/{bucket}/data/text.txt"), &text);
    let config = write_s3_config(folder, &address, &bucket);
    let uri = format!("s3://{bucket}/data/text.txt");
    let mut check_command = cluster_binary();
    check_command.args(["data", "check", &uri, "--config"]).arg(&config);
    let check_output =
        run(check_command.env("COHORT_SCRATCH", folder.join("scratch"))).expect_code(0);
    assert!(check_output.stderr.contains("channel train: 1 of 1 objects, "), "{check_output:?}");

    let channel = format!("channels.train.uri=\"{uri}\"");
    let dir = folder.join("s3");
    let mut submit_command = submit_local(&job, &dir, &[&channel, steps]);
    let mut job_process = RunningProcess::start(submit_command.arg("--config").arg(&config));
    job_process.wait_for("a committed checkpoint", |event| event["event"] == "checkpoint");
    let ranks = job_process.ranks();
    assert_eq!(ranks.len(), 2, "{ranks:?}");
    kill(ranks[0].1, Signal::SIGKILL).expect("killed");

    let output = job_process.finish().expect_code(0);
    let final_event = output.last_json();
    assert_eq!(final_event["sha256"], expected_digest.as_str(), "{final_event}");
    assert_eq!(final_event["restarts"], 1, "{final_event}");
    assert!(final_event["model"].as_str().expect("a URI").starts_with(&format!("s3://{bucket}/")));

    // A cluster with the same folder and bucket can read the results.
    let cluster_process = cluster_up(&dir, &["--config", config.to_str().expect("UTF-8")]);
    let run_json_ok = |args: &[&str]| invoke_cli_json(&dir, args).expect_code(0);
    let logs = run_json_ok(&["logs", "small"]).stdout;
    assert!(logs.contains("channel train: 1 of 1 objects, "), "{logs}");

    let export_path = folder.join("weights.safetensors");
    let export_path = export_path.to_str().expect("UTF-8");
    let report = run_json_ok(&["checkpoint", "export", "small", "-o", export_path]).last_json();
    assert_eq!(report["sha256"], expected_digest.as_str(), "the checkpoint holds the same weights");
    assert_eq!(run_json_ok(&["checkpoint", "verify", "small"]).last_json()["report"]["ok"], true);
    assert!(run_json_ok(&["predict", "small", "--text", "fn "]).last_json()["text"].is_string());
    cluster_process.stop();

    // When an object changes under the same key, the stale data must not be used.
    let changed_text = [text.as_slice(), b"fn the_end() {}\n".repeat(50).as_slice()].concat();
    std::fs::write(folder.join("text.txt"), &changed_text).expect("written");
    let changed_baseline = run(&mut submit_local(&job, &folder.join("other"), &[steps]));
    let changed_baseline = changed_baseline.expect_code(0);
    assert_ne!(weights_digest(&changed_baseline), expected_digest, "other data, other weights");

    put(&address, &format!("/{bucket}/data/text.txt"), &changed_text);
    let rerun_command = submit_local(&job, &dir, &[&channel, steps, "name=\"again\""]);
    let rerun_output = run({ rerun_command }.arg("--config").arg(&config)).expect_code(0);
    assert_eq!(rerun_output.last_json()["sha256"], weights_digest(&changed_baseline).as_str());

    // The secret key must not appear in any of the cluster's files.
    let mut matching_files = Vec::new();
    find_files_containing(&dir, b"test-secret", &mut matching_files);
    assert!(matching_files.is_empty(), "the secret is in {matching_files:?}");
}

fn find_files_containing(folder: &Path, needle: &[u8], matching_files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).expect("a folder").flatten() {
        let path = entry.path();
        if path.is_dir() {
            find_files_containing(&path, needle, matching_files);
        } else if let Ok(bytes) = std::fs::read(&path)
            && bytes.windows(needle.len()).any(|window| window == needle)
        {
            matching_files.push(path);
        }
    }
}

#[test]
fn rejected_credentials_give_one_clear_error() {
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = server.local_addr().expect("bound").to_string();
    std::thread::spawn(move || {
        for socket in server.incoming() {
            let Ok(mut socket) = socket else { return };
            let mut request = [0; 16384];
            let _ = socket.read(&mut request);
            let body = "<?xml version=\"1.0\"?><Error><Code>InvalidAccessKeyId</Code>\
                        <Message>unknown key</Message></Error>";
            let _ = write!(
                socket,
                "HTTP/1.1 403 Forbidden\r\ncontent-type: application/xml\r\ncontent-length: \
                 {}\r\nconnection: close\r\n\r\n{body}",
                body.len()
            );
        }
    });

    let folder = &*new_scratch_dir();
    let config = write_s3_config(folder, &address, "locked");
    let job = write_small_job(folder, "");
    let mut submit_command = submit_local(&job, &folder.join("run"), &[]);
    let output = run(submit_command.arg("--config").arg(&config)).expect_code(6);
    assert!(output.stderr.contains("locked"), "the bucket is named: {output:?}");
    assert!(output.stderr.contains("AWS_ACCESS_KEY_ID"), "what to do: {output:?}");
    assert!(!output.stderr.contains("test-secret"), "{output:?}");

    let mut up_command = cluster_binary();
    up_command
        .args(["up", "--port", "0", "--config"])
        .arg(&config)
        .arg("--dir")
        .arg(folder.join("c"));
    run(&mut up_command).expect_code(6);
}

#[test]
fn losing_a_rank_during_a_store_outage_does_not_restart_the_others() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("run");
    let job = write_small_job(folder, "[resources]\nranks = 2\n[recovery]\nmax_failures = 1\n");
    let overrides = ["stop.max_steps=300", "checkpoint.every_steps=1000"];
    let mut job_process = RunningProcess::start(&mut submit_local(&job, &dir, &overrides));
    job_process.wait_for_step(3);

    // Simulate a store outage: turn the store's encryption marker into a symlink loop, so that
    // reading it fails.
    let encryption_marker = dir.join("store/encryption.json");
    std::os::unix::fs::symlink("encryption.json", &encryption_marker).expect("made");

    let ranks = job_process.ranks();
    kill(ranks[1].1, Signal::SIGKILL).expect("killed");
    job_process.wait_for("the ranks continue", |event| {
        event["event"] == "status" && event["phase"] == "running" && event["generation"] == 2
    });
    job_process.wait_for("a step", |event| event["event"] == "step");
    assert!(job_process.ranks().contains(&ranks[0]), "the survivor keeps its process");

    std::fs::remove_file(&encryption_marker).expect("it is there");
    let final_event = job_process.finish().expect_code(0).last_json();
    assert_eq!(
        (&final_event["state"], &final_event["restarts"]),
        (&"succeeded".into(), &1.into()),
        "{final_event}"
    );
}
