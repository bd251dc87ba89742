//! What members rely on while the cluster changes: a coordinator is lost, the store's key is renewed, a secret lands in a file.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use api::Secret;
use api::config::ClusterConfig;
use api::spec::command::CommandSpec;
use client::ClusterClient;
use serde_json::{Value, json};

use crate::common::roles::{
    make_certificates, start_coordinator, start_worker, start_worker_with, write_config,
};
use crate::common::{
    Running, ask, ask_json, command, does, eventually, free_ports, run, scratch, up_with_config,
    wait_for_leader, wait_for_workers,
};

/// A request for one object, with the keys in the variables.
const S3: &str = r#"
s3() {
    curl -fsS --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$@" "$AWS_ENDPOINT_URL/cohort/projects/vision/note"
}
"#;
/// Writes that object, waits until there is a job `go`, and reads it.
const WAITS: &str = r#"
s3 -X PUT -H 'content-type: text/plain' -d of-the-job || exit
echo has-written
until "$COHORT_PROGRAM" job go >/dev/null 2>&1; do sleep 0.2; done
s3 >"$CLUSTER_OUTPUT_DIR/note"
"#;

/// Returns the key of a member of `vision`.
fn turn_roles_on(at: &Path) -> String {
    for line in [
        "project add vision",
        "user add --administrator ada",
        "user add ann --role vision=member --administrator false",
        "roles on",
    ] {
        does(at, line);
    }
    does(at, "key create --user ann").stdout
}

/// Runs a script that the store does not have yet.
fn run_script(at: &Path, code: &Path, name: &str, script: &str, options: &[&str]) {
    fs::create_dir_all(code).expect("created");
    fs::write(code.join("script.sh"), script).expect("written");
    let mut line = command(at, &["run", "--name", name]);
    run(line.args(options).args(["--", "sh", "script.sh"]).current_dir(code)).expect_code(0);
}

/// The ports and the settings of three coordinators, and their processes, followed by that of a worker.
fn start_three(folder: &Path) -> (Vec<u16>, [PathBuf; 3], Vec<Running>) {
    make_certificates(folder);
    let ports = free_ports(3);
    let configs = [1, 2, 3].map(|node| {
        let http = "[http]\nlisten = \"127.0.0.1:0\"\n";
        write_config(folder, &format!("c{node}"), node, ("127.0.0.1", &ports), http)
    });
    let mut running = Vec::from_iter(configs.iter().map(|config| start_coordinator(config)));
    running.push(start_worker(folder, "w", 2, &ports));
    wait_for_workers(&configs[0], 1);
    (ports, configs, running)
}

/// The place of the leader among them, and the URL of its HTTP port.
fn find_leader(at: &Path) -> (usize, String) {
    let status = ask_json(at, &["status"]).expect_code(0).last_json();
    let leader = status["leader"].as_u64().expect("a leader") as usize - 1;
    (leader, format!("http://{}", status["coordinators"][leader]["http"].as_str().expect("open")))
}

/// What a script prints in a shell with the variables of `cluster env`.
fn in_shell(variables: &Value, script: &str, folder: &Path) -> String {
    let mut shell = std::process::Command::new("sh");
    for (name, value) in variables.as_object().expect("variables") {
        shell.env(name, value.as_str().expect("a text"));
    }
    run(shell.args(["-c", &format!("{S3}{script}")]).current_dir(folder)).stdout
}

#[test]
fn without_roles_a_job_of_sagemaker_outlives_the_coordinator_that_its_caller_has_used() {
    let folder = &*scratch();
    let (ports, configs, mut running) = start_three(folder);
    fs::create_dir_all(folder.join("store/buckets/cohort")).expect("a bucket");
    let (root, (leader, lost)) = (&configs[0], find_leader(&configs[0]));
    let variables =
        run(command(root, &["--json", "env"]).current_dir(folder)).expect_code(0).last_json();
    assert_eq!(
        in_shell(&variables, r#"s3 -X PUT -H 'content-type: text/plain' -d kept; s3"#, folder)
            .trim(),
        "kept"
    );

    // As that API submits it.
    let config = ClusterConfig::load(root).expect("settings");
    let token = api::protocol::connect::read_token(&config.cluster.token_file).expect("a token");
    let script = format!(
        "{S3}echo waits; until [ -e {}/go ]; do sleep 0.1; done; s3; echo",
        folder.display()
    );
    let mut spec =
        CommandSpec::new("reads".parse().expect("a name"), vec!["sh".into(), "-c".into(), script]);
    spec.request = Some(json!({}));
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_ENDPOINT_URL"] {
        let value = variables[name].as_str().filter(|_| !name.ends_with("URL")).unwrap_or(&lost);
        let sealed = store::seal_secret(&token, name, &Secret::new(value));
        spec.secrets.insert(name.to_owned(), sealed.expect("sealed"));
    }
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let client =
            ClusterClient::connect(&config.coordinator.addresses(), &config.tls, token).await;
        client.expect("connected").submit(&spec).await.expect("submitted");
    });
    eventually("the job", || ask(root, &["logs", "reads"]).stdout.contains("waits").then_some(()));
    running[leader].kill();
    wait_for_leader(root);
    fs::write(folder.join("go"), "").expect("written");
    does(root, "follow reads");
    assert!(does(root, "logs reads").stdout.contains("kept"));

    // These keys cannot be revoked. From other hosts than the cluster's, they open only the HTTP port.
    let own = format!("AWS_ENDPOINT_URL=https://127.0.0.1:{}; ", ports[(leader + 1) % 3]);
    let host = "--cacert tls/ca.pem --http1.1 --cert tls/host.pem --key tls/host.key";
    let ask_own = |script: &str| in_shell(&variables, &format!("{own}{script}"), folder);
    assert_eq!(ask_own(&format!("s3 {host}")).trim(), "kept");
    assert_eq!(ask_own("s3 --cacert tls/ca.pem -w '%{http_code}'").trim(), "403");
    // Programs can use the certificate in their worker's tunnel, so there it opens nothing else.
    let mlflow = r#"-H "authorization: Bearer $MLFLOW_TRACKING_TOKEN" $AWS_ENDPOINT_URL/api/2.0/mlflow/experiments/get?experiment_id=0"#;
    let refused = ask_own(&format!("curl -sS -i --noproxy '*' {host} {mlflow}"));
    assert!(refused.contains("grpc-status: 16"), "{refused}");
}

#[test]
fn a_login_and_a_running_job_outlive_the_leader() {
    let folder = &*scratch();
    let (ports, configs, mut running) = start_three(folder);
    let (root, ann, code) = (&configs[0], folder.join("ann"), folder.join("code"));
    let key = turn_roles_on(root);
    let (leader, lost) = find_leader(root);

    // She names only the coordinator that will be lost. The login has its HTTP port, as those of earlier releases do.
    let mut login = command(&ann, &["login", &format!("127.0.0.1:{}", ports[leader]), "--ca"]);
    run(login.arg(folder.join("tls/ca.pem")).env("COHORT_KEY", &key)).expect_code(0);
    let stored = fs::read(ann.join("login.json")).expect("a login");
    assert_eq!(serde_json::from_slice::<Value>(&stored).expect("JSON")["http"], json!(lost));
    run_script(&ann, &code, "waits", &format!("{S3}{WAITS}"), &["--detach"]);
    eventually("the job's first request", || {
        ask(&ann, &["logs", "waits"]).stdout.contains("has-written").then_some(())
    });

    running[leader].kill();
    wait_for_leader(&ann);
    run_script(&ann, &code, "go", "true", &[]);
    does(&ann, "follow waits");
    let out = folder.join("out");
    run(command(&ann, &["download", "waits", "--output"]).arg(&out)).expect_code(0);
    let found = run(std::process::Command::new("grep").args(["-rh", ""]).arg(&out));
    assert_eq!(found.stdout, "of-the-job");
    let variables = ask_json(&ann, &["env"]).expect_code(0).last_json();
    assert_eq!(in_shell(&variables, "s3", folder).trim(), "of-the-job", "it names a living one");

    // With a key, the coordinators' own port answers as the HTTP port does. It does not trust other callers on loopback.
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
    let folder = &*scratch();
    let file = folder.join("store.key");
    fs::write(&file, "1".repeat(64)).expect("written");
    let settings = format!("[store.encryption]\nkey_file = {file:?}\n");
    // `cluster up` would run the code where it is, without the store.
    make_certificates(folder);
    let (ports, more) = (free_ports(1), format!("{settings}[http]\nlisten = \"127.0.0.1:0\"\n"));
    let config = write_config(folder, "c1", 1, ("127.0.0.1", &ports), &more);
    let _coordinator = start_coordinator(&config);
    let _worker = start_worker_with(folder, "w", 1, &ports, &settings);
    wait_for_workers(&config, 1);
    turn_roles_on(&config);
    fs::write(&file, format!("{}\n{}\n", "1".repeat(64), "2".repeat(64))).expect("written");
    does(&config, "renew-key");
    run_script(&config, &folder.join("code"), "after", "true", &["--project", "vision"]);
}

#[test]
fn secrets_that_are_printed_to_a_file_are_for_its_owner_only() {
    let folder = &*scratch();
    let (cluster, dir) = up_with_config(folder, "", 1);
    does(&dir, "user add ann --administrator true");
    let mode = |name: &str| fs::metadata(folder.join(name)).expect("there").permissions().mode();
    let script = r#"set -e; umask 022
        "$0" invite >invitation; "$0" key create --user ann >key; "$0" env >variables; "$0" user list >users
        "$0" console --print >link
        "$0" invite --valid 0s | cat >copied; ! "$0" --dir other join copied"#;
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", script, env!("CARGO_BIN_EXE_cluster")]).env_remove("COHORT_CONFIG");
    run(shell.env("COHORT_DIR", &dir).current_dir(folder)).expect_code(0);
    let modes =
        ["invitation", "key", "variables", "link", "copied", "users"].map(|it| mode(it) & 0o777);
    assert_eq!(modes, [0o600, 0o600, 0o600, 0o600, 0o600, 0o644]);
    cluster.stop();
}
