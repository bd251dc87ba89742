//! Tests user and job credentials when a coordinator is lost, the store's key is renewed, or a
//! secret is written to a file.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use api::Secret;
use api::config::ClusterConfig;
use api::spec::command::CommandSpec;
use client::ClusterClient;
use serde_json::{Value, json};

use crate::common::roles::{
    create_certificates, start_coordinator, start_worker, start_worker_with_settings, write_config,
};
use crate::common::{
    RunningProcess, build_cli_command, cluster_up_with_config, eventually, free_ports, invoke_cli,
    invoke_cli_json, invoke_cli_ok, new_scratch_dir, run, wait_for_leader, wait_for_workers,
};

/// A shell function that requests one fixed S3 object, using the credentials in the environment.
const S3_SHELL_FUNCTION: &str = r#"
s3() {
    curl -fsS --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$@" "$AWS_ENDPOINT_URL/cohort/projects/vision/note"
}
"#;
/// A script that writes the S3 object, waits until a job named `go` exists, and reads the object
/// back.
const WRITE_WAIT_READ_SCRIPT: &str = r#"
s3 -X PUT -H 'content-type: text/plain' -d of-the-job || exit
echo has-written
until "$COHORT_PROGRAM" job go >/dev/null 2>&1; do sleep 0.2; done
s3 >"$CLUSTER_OUTPUT_DIR/note"
"#;

/// Enables roles and returns the key of a member of the project `vision`.
fn enable_roles(config: &Path) -> String {
    for line in [
        "project add vision",
        "user add --administrator ada",
        "user add ann --role vision=member --administrator false --without-roles",
        "roles on --strict=false",
    ] {
        invoke_cli_ok(config, line);
    }
    invoke_cli_ok(config, "key create --user ann").stdout
}

/// Runs a new script, so that its source has to be uploaded to the store.
fn run_script(config: &Path, code_dir: &Path, name: &str, script: &str, options: &[&str]) {
    fs::create_dir_all(code_dir).expect("created");
    fs::write(code_dir.join("script.sh"), script).expect("written");
    let mut run_command = build_cli_command(config, &["run", "--name", name]);
    run(run_command.args(options).args(["--", "sh", "script.sh"]).current_dir(code_dir))
        .expect_code(0);
}

/// Starts three coordinators and a worker. Returns the coordinators' ports and config files, and
/// all processes with the worker last.
fn start_three_node_cluster(folder: &Path) -> (Vec<u16>, [PathBuf; 3], Vec<RunningProcess>) {
    create_certificates(folder);
    let ports = free_ports(3);
    let configs = [1, 2, 3].map(|node| {
        let http_config = "[http]\nlisten = \"127.0.0.1:0\"\n";
        write_config(folder, &format!("c{node}"), node, ("127.0.0.1", &ports), http_config)
    });

    let mut processes = Vec::from_iter(configs.iter().map(|config| start_coordinator(config)));
    processes.push(start_worker(folder, "w", 2, &ports));
    wait_for_workers(&configs[0], 1);
    (ports, configs, processes)
}

/// Returns the leader's index among the coordinators, and its HTTP URL.
fn find_leader(config: &Path) -> (usize, String) {
    let status = invoke_cli_json(config, &["status"]).expect_code(0).last_json();
    let leader = status["leader"].as_u64().expect("a leader") as usize - 1;
    (leader, format!("http://{}", status["coordinators"][leader]["http"].as_str().expect("open")))
}

/// Runs `script` with the variables from `cluster env` and returns its output.
fn run_in_shell(variables: &Value, script: &str, folder: &Path) -> String {
    let mut shell = std::process::Command::new("sh");
    for (name, value) in variables.as_object().expect("variables") {
        shell.env(name, value.as_str().expect("a text"));
    }
    run(shell.args(["-c", &format!("{S3_SHELL_FUNCTION}{script}")]).current_dir(folder)).stdout
}

#[test]
fn without_roles_a_sagemaker_job_outlives_the_coordinator_it_was_submitted_to() {
    let folder = &*new_scratch_dir();
    let (ports, configs, mut processes) = start_three_node_cluster(folder);
    fs::create_dir_all(folder.join("store/buckets/cohort")).expect("a bucket");
    let admin_config = &configs[0];
    let (leader, leader_url) = find_leader(&configs[0]);

    let variables = run(build_cli_command(admin_config, &["--json", "env"]).current_dir(folder))
        .expect_code(0)
        .last_json();
    assert_eq!(
        run_in_shell(&variables, r#"s3 -X PUT -H 'content-type: text/plain' -d kept; s3"#, folder)
            .trim(),
        "kept"
    );

    // Submit the job the way the SageMaker API does.
    let config = ClusterConfig::load(admin_config).expect("settings");
    let token = api::protocol::connect::read_token(&config.cluster.token_file).expect("a token");
    let script = format!(
        "{S3_SHELL_FUNCTION}echo waits; until [ -e {}/go ]; do sleep 0.1; done; s3; echo",
        folder.display()
    );
    let mut spec =
        CommandSpec::new("reads".parse().expect("a name"), vec!["sh".into(), "-c".into(), script]);
    spec.request = Some(json!({}));
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_ENDPOINT_URL"] {
        let value =
            variables[name].as_str().filter(|_| !name.ends_with("URL")).unwrap_or(&leader_url);
        let encrypted = store::seal_secret(&token, name, &Secret::new(value));
        spec.secrets.insert(name.to_owned(), encrypted.expect("sealed"));
    }

    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let client =
            ClusterClient::connect(&config.coordinator.addresses(), &config.tls, token).await;
        client.expect("connected").submit(&spec).await.expect("submitted");
    });
    eventually("the job", || {
        invoke_cli(admin_config, &["logs", "reads"]).stdout.contains("waits").then_some(())
    });

    processes[leader].kill();
    wait_for_leader(admin_config);
    fs::write(folder.join("go"), "").expect("written");
    invoke_cli_ok(admin_config, "follow reads");
    assert!(invoke_cli_ok(admin_config, "logs reads").stdout.contains("kept"));

    // The keys from `cluster env` cannot be revoked. The gRPC port therefore accepts them only
    // together with a cluster host certificate.
    let use_grpc_port = format!("AWS_ENDPOINT_URL=https://127.0.0.1:{}; ", ports[(leader + 1) % 3]);
    let host_certificate_args =
        "--cacert tls/ca.pem --http1.1 --cert tls/host.pem --key tls/host.key";
    let request_grpc_port =
        |script: &str| run_in_shell(&variables, &format!("{use_grpc_port}{script}"), folder);
    assert_eq!(request_grpc_port(&format!("s3 {host_certificate_args}")).trim(), "kept");
    assert_eq!(request_grpc_port("s3 --cacert tls/ca.pem -w '%{http_code}'").trim(), "403");

    // A job's requests also carry the host certificate, because its worker forwards them. The
    // certificate must therefore unlock only S3 on this port, not MLflow.
    let mlflow_request = r#"-H "authorization: Bearer $MLFLOW_TRACKING_TOKEN" $AWS_ENDPOINT_URL/api/2.0/mlflow/experiments/get?experiment_id=0"#;
    let response = request_grpc_port(&format!(
        "curl -sS -i --noproxy '*' {host_certificate_args} {mlflow_request}"
    ));
    // gRPC status 16 is UNAUTHENTICATED.
    assert!(response.contains("grpc-status: 16"), "{response}");
}

#[test]
fn a_login_and_a_running_job_outlive_the_leader() {
    let folder = &*new_scratch_dir();
    let (ports, configs, mut processes) = start_three_node_cluster(folder);
    let admin_config = &configs[0];
    let ann_dir = folder.join("ann");
    let code_dir = folder.join("code");
    let key = enable_roles(admin_config);
    let (leader, leader_url) = find_leader(admin_config);

    // Ann logs in with only the address of the leader, which will be killed. Her login file stores
    // that coordinator's HTTP URL, which becomes stale.
    let mut login =
        build_cli_command(&ann_dir, &["login", &format!("127.0.0.1:{}", ports[leader]), "--ca"]);
    run(login.arg(folder.join("tls/ca.pem")).env("COHORT_KEY", &key)).expect_code(0);
    let saved_login = fs::read(ann_dir.join("login.json")).expect("a login");
    assert_eq!(
        serde_json::from_slice::<Value>(&saved_login).expect("JSON")["http"],
        json!(leader_url)
    );

    run_script(
        &ann_dir,
        &code_dir,
        "waits",
        &format!("{S3_SHELL_FUNCTION}{WRITE_WAIT_READ_SCRIPT}"),
        &["--detach"],
    );
    eventually("the job's first request", || {
        invoke_cli(&ann_dir, &["logs", "waits"]).stdout.contains("has-written").then_some(())
    });

    processes[leader].kill();
    wait_for_leader(&ann_dir);
    run_script(&ann_dir, &code_dir, "go", "true", &[]);
    invoke_cli_ok(&ann_dir, "follow waits");

    let download_dir = folder.join("out");
    run(build_cli_command(&ann_dir, &["download", "waits", "--output"]).arg(&download_dir))
        .expect_code(0);
    let downloaded = run(std::process::Command::new("grep").args(["-rh", ""]).arg(&download_dir));
    assert_eq!(downloaded.stdout, "of-the-job");

    let variables = invoke_cli_json(&ann_dir, &["env"]).expect_code(0).last_json();
    assert_eq!(
        run_in_shell(&variables, "s3", folder).trim(),
        "of-the-job",
        "it names a living one"
    );

    // With a valid key, the gRPC port serves the same routes as the HTTP port. Callers without one
    // are rejected, even on loopback.
    let ping = |token: &str| {
        let mut curl = std::process::Command::new("curl");
        curl.args(["-sS", "--http1.1", "--noproxy", "*", "--cacert"]);
        curl.arg(folder.join("tls/ca.pem")).args(["-H", &format!("authorization: Bearer {token}")]);
        run(curl.arg(format!("https://127.0.0.1:{}/ping", ports[(leader + 1) % 3]))).stdout
    };
    assert_eq!([ping(&key), ping("none")], [r#"{"status":"ok"}"#, ""]);
}

#[test]
fn an_idle_worker_finds_a_renewed_key_that_is_hidden_from_projects() {
    let folder = &*new_scratch_dir();
    let key_file = folder.join("store.key");
    fs::write(&key_file, "1".repeat(64)).expect("written");
    let settings = format!("[store.encryption]\nkey_file = {key_file:?}\n");

    // Use separate processes, because `cluster up` would run the code in place and bypass the
    // store.
    create_certificates(folder);
    let ports = free_ports(1);
    let coordinator_settings = format!("{settings}[http]\nlisten = \"127.0.0.1:0\"\n");
    let config = write_config(folder, "c1", 1, ("127.0.0.1", &ports), &coordinator_settings);
    let _coordinator = start_coordinator(&config);
    let _worker = start_worker_with_settings(folder, "w", 1, &ports, &settings);
    wait_for_workers(&config, 1);
    enable_roles(&config);

    fs::write(&key_file, format!("{}\n{}\n", "1".repeat(64), "2".repeat(64))).expect("written");
    invoke_cli_ok(&config, "renew-key");
    run_script(&config, &folder.join("code"), "after", "true", &["--project", "vision"]);
}

#[test]
fn secrets_redirected_to_a_file_are_readable_only_by_its_owner() {
    let folder = &*new_scratch_dir();
    let (cluster, dir) = cluster_up_with_config(folder, "", 1);
    invoke_cli_ok(&dir, "user add ann --administrator true");
    let mode = |name: &str| fs::metadata(folder.join(name)).expect("there").permissions().mode();

    let script = r#"set -e; umask 022
        "$0" invite --share-token >invitation; "$0" key create --user ann >key; "$0" env >variables; "$0" user list >users
        "$0" console --print >link
        "$0" invite --share-token --valid 0s | cat >copied; ! "$0" --dir other join copied"#;
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", script, env!("CARGO_BIN_EXE_cluster")]).env_remove("COHORT_CONFIG");
    run(shell.env("COHORT_DIR", &dir).current_dir(folder)).expect_code(0);

    let modes =
        ["invitation", "key", "variables", "link", "copied", "users"].map(|it| mode(it) & 0o777);
    assert_eq!(modes, [0o600, 0o600, 0o600, 0o600, 0o600, 0o644]);
    cluster.stop();
}
