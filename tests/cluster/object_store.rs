//! A job with its store on S3. `COHORT_MOTO_ADDRESS` is the address of the server. Another server,
//! which is part of the test, refuses the credentials.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use crate::common::moto::{config, put};
use crate::common::{
    Running, ask_json, cluster, repository, run, scratch, small_job, submit_local, up,
    weights_digest,
};
use nix::sys::signal::{Signal, kill};

fn moto() -> Option<String> {
    let address = std::env::var("COHORT_MOTO_ADDRESS").ok();
    if address.is_none() {
        eprintln!("SKIPPED: COHORT_MOTO_ADDRESS is not set: `bash tests/run` starts an S3 server");
    }
    address
}

/// Runs a script of `benches`, which checks the results itself.
fn check_store(script: &str, arguments: &[&str]) {
    let Some(python) = crate::sagemaker::python("COHORT_MOTO_SERVER") else { return };
    let mut check = std::process::Command::new(python);
    check.arg("-B").arg(repository(&format!("benches/{script}.py"))).arg(cluster().get_program());
    run(check.args(arguments)).expect_code(0);
}

#[test]
fn boto3_uses_a_store_at_google_as_the_bucket_of_the_cluster() {
    check_store("stores", &["google", "--only", "objects"]);
}

#[test]
fn a_store_at_google_serves_from_training_to_a_restored_backup() {
    check_store("stores", &["google"]);
}

#[test]
fn pipelines_and_monitors_use_a_bucket_of_google_beside_a_store_in_a_folder() {
    check_store(
        "store_features",
        &["google", "--store=folder", "--only", "environment", "pipeline", "monitors"],
    );
}

#[test]
fn the_api_of_sagemaker_works_if_the_keys_of_the_store_come_from_a_profile() {
    check_store("stores", &["profile", "--only", "objects"]);
}

#[test]
fn a_run_on_s3_survives_a_kill_and_gives_the_same_weights() {
    let Some(address) = moto() else { return };
    let folder = &*scratch();
    let bucket = format!("run-{}", std::process::id());
    put(&address, &format!("/{bucket}"), b"");
    let job = small_job(folder, "[resources]\nranks = 2\n");
    // The job must still run when its rank is killed.
    let steps = "stop.max_steps=100";
    let plain = run(&mut submit_local(&job, &folder.join("plain"), &[steps]));
    let plain = plain.expect_code(0);
    let expected = weights_digest(&plain);

    // The data are on S3, too.
    let text = std::fs::read(folder.join("text.txt")).expect("written");
    put(&address, &format!("/{bucket}/data/text.txt"), &text);
    let config = config(folder, &address, &bucket);
    let uri = format!("s3://{bucket}/data/text.txt");
    let mut check = cluster();
    check.args(["data", "check", &uri, "--config"]).arg(&config);
    let checked = run(check.env("COHORT_SCRATCH", folder.join("scratch"))).expect_code(0);
    assert!(checked.stderr.contains("channel train: 1 of 1 objects, "), "{checked:?}");
    let channel = format!("channels.train.uri=\"{uri}\"");
    let dir = folder.join("s3");
    let mut submit = submit_local(&job, &dir, &[&channel, steps]);
    let mut running = Running::start(submit.arg("--config").arg(&config));
    running.wait_for("a committed checkpoint", |event| event["event"] == "checkpoint");
    let ranks = running.ranks();
    assert_eq!(ranks.len(), 2, "{ranks:?}");
    kill(ranks[0].1, Signal::SIGKILL).expect("killed");
    let finished = running.finish().expect_code(0);
    let last = finished.last_json();
    assert_eq!(last["sha256"], expected.as_str(), "{last}");
    assert_eq!(last["restarts"], 1, "{last}");
    assert!(last["model"].as_str().expect("a URI").starts_with(&format!("s3://{bucket}/")));

    // A cluster with the same folder and bucket can read the results.
    let up = up(&dir, &["--config", config.to_str().expect("UTF-8")]);
    let ask = |args: &[&str]| ask_json(&dir, args).expect_code(0);
    let logs = ask(&["logs", "small"]).stdout;
    assert!(logs.contains("channel train: 1 of 1 objects, "), "{logs}");
    let exported = folder.join("weights.safetensors");
    let exported = exported.to_str().expect("UTF-8");
    let report = ask(&["checkpoint", "export", "small", "-o", exported]).last_json();
    assert_eq!(report["sha256"], expected.as_str(), "the checkpoint holds the same weights");
    assert_eq!(ask(&["checkpoint", "verify", "small"]).last_json()["report"]["ok"], true);
    assert!(ask(&["predict", "small", "--text", "fn "]).last_json()["text"].is_string());
    up.stop();

    // If the data change under the same key, the old ones are not used.
    let changed = [text.as_slice(), b"fn the_end() {}\n".repeat(50).as_slice()].concat();
    std::fs::write(folder.join("text.txt"), &changed).expect("written");
    let other = run(&mut submit_local(&job, &folder.join("other"), &[steps]));
    let other = other.expect_code(0);
    assert_ne!(weights_digest(&other), expected, "other data, other weights");
    put(&address, &format!("/{bucket}/data/text.txt"), &changed);
    let again = submit_local(&job, &dir, &[&channel, steps, "name=\"again\""]);
    let again = run({ again }.arg("--config").arg(&config)).expect_code(0);
    assert_eq!(again.last_json()["sha256"], weights_digest(&other).as_str());

    // The secret is in none of the cluster's files.
    let mut found = Vec::new();
    grep(&dir, b"test-secret", &mut found);
    assert!(found.is_empty(), "the secret is in {found:?}");
}

fn grep(folder: &Path, needle: &[u8], found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).expect("a folder").flatten() {
        let path = entry.path();
        if path.is_dir() {
            grep(&path, needle, found);
        } else if let Ok(bytes) = std::fs::read(&path)
            && bytes.windows(needle.len()).any(|window| window == needle)
        {
            found.push(path);
        }
    }
}

#[test]
fn refused_credentials_are_one_clear_message() {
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
    let folder = &*scratch();
    let config = config(folder, &address, "locked");
    let job = small_job(folder, "");
    let mut submit = submit_local(&job, &folder.join("run"), &[]);
    let finished = run(submit.arg("--config").arg(&config)).expect_code(6);
    assert!(finished.stderr.contains("locked"), "the bucket is named: {finished:?}");
    assert!(finished.stderr.contains("AWS_ACCESS_KEY_ID"), "what to do: {finished:?}");
    assert!(!finished.stderr.contains("test-secret"), "{finished:?}");

    let mut up = cluster();
    up.args(["up", "--port", "0", "--config"]).arg(&config).arg("--dir").arg(folder.join("c"));
    run(&mut up).expect_code(6);
}

#[test]
fn a_rank_that_dies_while_the_store_fails_costs_the_others_nothing() {
    let folder = &*scratch();
    let dir = folder.join("run");
    let job = small_job(folder, "[resources]\nranks = 2\n[recovery]\nmax_failures = 1\n");
    let sets = ["stop.max_steps=300", "checkpoint.every_steps=1000"];
    let mut running = Running::start(&mut submit_local(&job, &dir, &sets));
    running.wait_for_step(3);
    // A link to itself, which gives an error when it is read.
    let mark = dir.join("store/encryption.json");
    std::os::unix::fs::symlink("encryption.json", &mark).expect("made");
    let ranks = running.ranks();
    kill(ranks[1].1, Signal::SIGKILL).expect("killed");
    running.wait_for("the ranks continue", |event| {
        event["event"] == "status" && event["phase"] == "running" && event["generation"] == 2
    });
    running.wait_for("a step", |event| event["event"] == "step");
    assert!(running.ranks().contains(&ranks[0]), "the survivor keeps its process");
    std::fs::remove_file(&mark).expect("it is there");
    let last = running.finish().expect_code(0).last_json();
    assert_eq!((&last["state"], &last["restarts"]), (&"succeeded".into(), &1.into()), "{last}");
}
