//! Tests that user errors produce a clear message and the right exit code, and change nothing.

use std::net::TcpListener;
use std::path::Path;

use crate::common::{
    CommandOutput, cluster_binary, cluster_up, flip_a_byte, invoke_cli, invoke_cli_json,
    new_scratch_dir, run, spawn_cli, submit_local, wait_for_workers, write_small_job,
};

/// Asserts that the command exited with `code` and a single error that contains all of `expected`.
fn assert_rejected(output: CommandOutput, code: i32, expected: &[&str]) {
    let output = output.expect_code(code);
    let errors: Vec<&str> =
        output.stderr.lines().filter(|line| line.starts_with("error: ")).collect();
    assert_eq!(errors.len(), 1, "one message: {output:?}");
    for fragment in expected {
        assert!(output.stderr.contains(fragment), "`{fragment}` is missing: {output:?}");
    }
    assert!(!output.stderr.contains("panicked"), "{output:?}");
}

/// Asserts that the small job with these overrides is rejected before anything is created.
fn assert_job_rejected(overrides: &[&str], expected: &[&str]) {
    assert_job_file_rejected("", overrides, expected);
}

/// Works like `assert_job_rejected`, with `extra_toml` added to the job file.
fn assert_job_file_rejected(extra_toml: &str, overrides: &[&str], expected: &[&str]) {
    let folder = &*new_scratch_dir();
    let dir = folder.join("run");
    assert_rejected(
        run(&mut submit_local(&write_small_job(folder, extra_toml), &dir, overrides)),
        2,
        expected,
    );
    assert!(!dir.exists(), "nothing was created");
}

#[test]
fn unknown_keys_suggest_the_closest_match() {
    assert_job_file_rejected(
        "[resorces]\nranks = 2\n",
        &[],
        &["unknown key `resorces`; did you mean `resources`?", "line"],
    );
    assert_job_rejected(
        &["hyperparameters.learning_rat=1"],
        &["`learning_rat`; did you mean `learning_rate`?"],
    );
    assert_job_rejected(&["hyperparameters.width=-3"], &["width", "a whole number from"]);

    let folder = &*new_scratch_dir();
    let config = folder.join("cluster.toml");
    std::fs::write(&config, "[coordinator]\nelection_timout = \"1s\"\n").expect("written");
    assert_rejected(
        invoke_cli(&config, &["up"]),
        2,
        &["`election_timout`; did you mean `election_timeout`?"],
    );
}

/// Lanes are fixed slices of the batch. Each rank needs at least one.
#[test]
fn more_ranks_than_batch_lanes_are_rejected() {
    assert_job_rejected(
        &["resources.ranks=9"],
        &["resources.ranks = 9 is too high for batch.lanes = 8"],
    );
}

#[test]
fn a_model_over_the_memory_limit_is_rejected() {
    let large_model = [
        "hyperparameters.width=2048",
        "hyperparameters.heads=8",
        "hyperparameters.layers=4",
        "resources.ranks=4",
    ];
    let assert_limit_rejected = |limit: &str, expected: &[&str]| {
        assert_job_rejected(&[&large_model[..], &[limit]].concat(), expected);
    };

    assert_limit_rejected(
        "resources.memory=\"3GiB\"",
        &["a rank needs about", "[parallel] settings fit: zero = "],
    );
    assert_limit_rejected("resources.memory=\"300MiB\"", &["use more ranks, or raise the limit"]);
}

#[test]
fn an_unreported_keep_best_metric_is_rejected() {
    let keep_best_override =
        |metric: &str| format!("checkpoint.keep_best={{ metric = \"{metric}\", mode = \"min\" }}");
    assert_job_rejected(
        &[&keep_best_override("train:lozz")],
        &["checkpoint.keep_best.metric `train:lozz`; did you mean `train:loss`?", "train:accuracy"],
    );

    let without_validation_data =
        ["evaluate.every_steps=5", &keep_best_override("validation:loss")];
    assert_job_rejected(
        &without_validation_data,
        &[
            "`validation:loss`, but the job has no validation data",
            "channels.validation",
            "train:loss",
        ],
    );
    assert_job_rejected(
        &["checkpoint.keep=0"],
        &["integer `0`, expected a whole number of at least 1"],
    );

    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "");
    let validation_split = ["hyperparameters.validation_fraction=0.1", "stop.max_steps=5"];
    let overrides = [&without_validation_data[..], &validation_split].concat();
    run(&mut submit_local(&job, &folder.join("run"), &overrides)).expect_code(0);
}

#[test]
fn missing_data_and_unknown_algorithms_are_rejected() {
    assert_job_rejected(
        &["channels.train.uri=\"file://nowhere.txt\""],
        &["channels.train", "nowhere.txt` does not exist"],
    );
    assert_job_rejected(&["algorithm=\"transformr\""], &["did you mean `transformer`?"]);
}

#[test]
fn diverging_training_follows_the_divergence_policy() {
    for (policy, expected) in [
        (&[][..], "at step 14: training diverged"),
        (
            &["stop.divergence=\"skip\"", "stop.max_skips=2"][..],
            "at step 16, after 2 skipped steps in a row: training diverged",
        ),
    ] {
        let folder = &*new_scratch_dir();
        let job = write_small_job(folder, "");
        let mut overrides =
            vec!["hyperparameters.learning_rate=10", "hyperparameters.weight_decay=10"];
        overrides.extend(policy);
        let output = run(&mut submit_local(&job, &folder.join("run"), &overrides));
        assert_rejected(output, 7, &["the loss is", expected]);
    }
}

#[test]
fn malformed_data_is_reported_with_its_location() {
    let folder = &*new_scratch_dir();
    std::fs::write(folder.join("bad.csv"), "p0,p1,p2,p3,label\n1,2,3,4,a\n1,2,b\n")
        .expect("written");
    let job = folder.join("job.toml");
    std::fs::write(
        &job,
        "name = \"bad\"\nalgorithm = \"image-classification\"\n[channels]\n\
         train = { uri = \"file://bad.csv\" }\n[stop]\nmax_steps = 2\n",
    )
    .expect("written");

    let dir = folder.join("run");
    let output = run(&mut submit_local(&job, &dir, &[]));
    assert!(output.stderr.contains("line 3"), "the line is named: {output:?}");
    assert_rejected(output, 2, &["bad.csv"]);
    assert!(!dir.exists(), "nothing was made");

    let classes = folder.join("classes/a");
    std::fs::create_dir_all(&classes).expect("made");
    std::fs::write(classes.join("bad.png"), "not an image").expect("written");
    let output = run(&mut submit_local(&job, &dir, &["channels.train.uri=\"file://classes\""]));
    assert_rejected(output, 2, &["bad.png"]);

    // Large datasets are only read by the ranks. The job then fails immediately with the same
    // message, and is not restarted.
    let large_file = std::fs::File::create(classes.join("large.bin")).expect("made");
    large_file.set_len(100 << 20).expect("sparse");
    let output = run(&mut submit_local(&job, &dir, &["channels.train.uri=\"file://classes\""]));
    let output = output.expect_code(7);
    let final_event = output.last_json();
    assert_eq!(
        (&final_event["state"], &final_event["restarts"]),
        (&"failed".into(), &0.into()),
        "{final_event}"
    );
    assert!(final_event["reason"].as_str().expect("a reason").contains("bad.png"), "{final_event}");
}

#[test]
fn busy_ports_and_public_addresses_are_rejected() {
    let folder = &*new_scratch_dir();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("bound").port().to_string();
    let up_output = invoke_cli(&folder.join("c"), &["up", "--port", &port]);
    assert_rejected(up_output, 5, &["cannot listen on 127.0.0.1:", "--port"]);

    let model_dir = train_small_model(folder);
    let address = listener.local_addr().expect("bound").to_string();
    let serve_output =
        run(cluster_binary().arg("serve").arg(model_dir).args(["--listen", &address]));
    assert_rejected(serve_output, 5, &["cannot listen on", "--listen"]);

    let public_bind_output = run(cluster_binary().args(["serve", "x", "--listen", "0.0.0.0:0"]));
    assert_rejected(public_bind_output, 2, &["0.0.0.0", "only loopback addresses"]);
}

/// Trains the small job and returns the model folder.
fn train_small_model(folder: &Path) -> std::path::PathBuf {
    let job = write_small_job(folder, "");
    let run_dir = folder.join("run");
    let output = run(&mut submit_local(&job, &run_dir, &["stop.max_steps=10"])).expect_code(0);
    let final_event = output.last_json();
    let weights = Path::new(final_event["model"].as_str().expect("a path")).to_owned();
    weights.parent().expect("in a folder").to_owned()
}

#[test]
fn a_corrupt_checkpoint_shard_is_detected() {
    let folder = &*new_scratch_dir();
    train_small_model(folder);
    let dir = folder.join("run");

    // Corrupt a shard of the latest checkpoint.
    let shard = find_last_file(&dir.join("store/jobs/small/checkpoints"), ".safetensors");
    flip_a_byte(&shard);

    let _cluster_process = cluster_up(&dir, &[]);
    let verify_output = invoke_cli(&dir, &["checkpoint", "verify", "small"]);
    assert!(verify_output.stdout.contains("DAMAGED"), "{verify_output:?}");
    let name = shard.file_name().expect("a name").to_string_lossy().into_owned();
    assert!(verify_output.stdout.contains(&name), "the shard is named: {verify_output:?}");
    assert_rejected(verify_output, 9, &["damaged"]);

    let export_path = folder.join("w.safetensors");
    let export_args = ["checkpoint", "export", "small", "-o", export_path.to_str().expect("UTF-8")];
    invoke_cli(&dir, &export_args).expect_code(9);
    assert!(!export_path.exists(), "nothing half-written");
    assert_rejected(invoke_cli(&dir, &["checkpoint", "diff", "small"]), 9, &[&name]);

    // The previous checkpoint is intact.
    invoke_cli(&dir, &[&export_args[..], &["--step", "5"]].concat()).expect_code(0);
    assert!(export_path.exists());
}

/// Returns the last file under `folder`, in sorted order, whose name contains `name_fragment`.
fn find_last_file(folder: &Path, name_fragment: &str) -> std::path::PathBuf {
    let mut entries: Vec<_> =
        std::fs::read_dir(folder).expect("a folder").flatten().map(|e| e.path()).collect();
    entries.sort();

    for path in entries.iter().rev() {
        if path.is_dir() {
            return find_last_file(path, name_fragment);
        }
        if path.file_name().is_some_and(|name| name.to_string_lossy().contains(name_fragment)) {
            return path.clone();
        }
    }
    panic!("no {name_fragment} in {}", folder.display());
}

#[test]
fn a_second_cluster_in_the_same_folder_is_rejected() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let _cluster_process = cluster_up(&dir, &[]);
    let job = write_small_job(folder, "");

    assert_rejected(
        run(&mut submit_local(&job, &dir, &[])),
        4,
        &["a cluster is already running in", "--dir"],
    );
    assert_rejected(
        invoke_cli(&dir, &["up", "--port", "0"]),
        4,
        &["a cluster is already running in"],
    );

    // The first cluster still works.
    wait_for_workers(&dir, 1);
}

#[test]
fn resuming_a_finished_job_prints_its_result_and_a_full_disk_is_an_error() {
    let folder = &*new_scratch_dir();
    train_small_model(folder);
    let resume_output = invoke_cli_json(&folder.join("run"), &["resume", "small", "--local"]);
    let final_event = resume_output.expect_code(0).last_json();
    assert_eq!(final_event["state"], "succeeded", "{final_event}");
    assert!(final_event["sha256"].is_string(), "{final_event}");

    let full_device = std::fs::File::options().write(true).open("/dev/full").expect("a full disk");
    let mut algorithms = cluster_binary();
    let output = algorithms.arg("algorithms").stdout(full_device).output().expect("runs");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
}

#[test]
fn a_wrong_cluster_token_is_rejected() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let mut cluster_process = spawn_cli(&dir, &["up", "--port", "0"]);
    let event = cluster_process.wait_for("up", |event| event["event"] == "up");
    let address = event["coordinators"][0].as_str().expect("an address").to_owned();

    let wrong_token_file = folder.join("token");
    std::fs::write(&wrong_token_file, "not-the-token\n").expect("written");
    let config = folder.join("cluster.toml");
    let tls = dir.join("tls");
    std::fs::write(
        &config,
        format!(
            "[cluster]\ndir = \"{0}/other\"\ntoken_file = \"{0}/token\"\n\
             [coordinator]\nmembers = [{{ node = 1, address = \"{address}\" }}]\n\
             [tls]\nca = \"{1}/ca.pem\"\ncertificate = \"{1}/host.pem\"\nkey = \"{1}/host.key\"\n",
            folder.display(),
            tls.display()
        ),
    )
    .expect("written");

    assert_rejected(invoke_cli(&config, &["worker", "--name", "w9"]), 6, &["token"]);
    assert_rejected(invoke_cli(&config, &["jobs"]), 6, &["token"]);

    // A client without a certificate from the cluster's CA is also rejected.
    let config_toml = std::fs::read_to_string(&config).expect("written");
    let config_without_tls = &config_toml[..config_toml.find("[tls]").expect("there")];
    std::fs::write(&config, config_without_tls).expect("written");
    let output = invoke_cli(&config, &["jobs"]);
    assert!([5, 6].contains(&output.code), "{output:?}");
}

#[test]
fn a_missing_cluster_model_or_worker_is_reported() {
    let folder = &*new_scratch_dir();
    assert_rejected(invoke_cli(folder, &["jobs"]), 5, &["no cluster in", "cluster up"]);
    assert_rejected(invoke_cli(folder, &["serve", "nothing"]), 3, &["no model `nothing`"]);
    assert_rejected(run(cluster_binary().arg("rank")), 2, &["started by a worker"]);
}

#[test]
fn a_worker_without_the_encryption_key_fails_at_startup() {
    let folder = &*new_scratch_dir();
    let store = folder.join("store");
    std::fs::create_dir(&store).expect("made");
    std::fs::write(
        store.join("encryption.json"),
        "{\"version\": 1, \"key_id\": \"0123456789abcdef\"}",
    )
    .expect("written");

    let config = folder.join("cluster.toml");
    let start_worker = |encryption: &str| {
        let dir = folder.display();
        let store = store.display();
        let config_toml = format!(
            "[cluster]\ndir = \"{dir}/cluster\"\ntoken_file = \"{dir}/token\"\n\
             [store]\nuri = \"file://{store}\"\n{encryption}"
        );
        std::fs::write(&config, config_toml).expect("written");
        invoke_cli(&config, &["worker", "--name", "w1"])
    };

    let message_parts =
        ["the store is encrypted under key `0123456789abcdef`", "[store.encryption]"];
    assert_rejected(
        start_worker(""),
        5,
        &[message_parts[0], "no key is configured", message_parts[1]],
    );

    let key = folder.join("key");
    std::fs::write(&key, "5a".repeat(32)).expect("written");
    let encryption = format!("[store.encryption]\nkey_file = \"{}\"\n", key.display());
    assert_rejected(
        start_worker(&encryption),
        5,
        &[message_parts[0], "the configured key is", message_parts[1]],
    );
}
