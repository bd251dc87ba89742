//! Tests rotating the cluster token and the signing keys on a running cluster: `renew` adds a new
//! secret, and `retire` invalidates the old one. Also tests that an isolated coordinator stops
//! trusting API keys.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::common::lease::set_lease;
use crate::common::roles::{create_certificates, start_coordinator, write_config};
use crate::common::{
    CommandOutput, RunningProcess, assert_no_file_contains, assert_output_contains,
    build_cli_command, cluster_up, eventually, fetch_job_status, free_ports, invoke_cli,
    invoke_cli_json, invoke_cli_line, new_scratch_dir, run, send_http_request, spawn_cli, submit,
    try_send_http_request, wait_for_leader, wait_for_workers, write_small_job,
};

const EXIT_CONFLICT: i32 = 4;
const EXIT_DENIED: i32 = 6;
const CREDENTIAL_FILES: [&str; 3] = ["host.key", "host.pem", "token"];

fn run_with_exit_code(cluster_path: &Path, line: &str, code: i32) -> CommandOutput {
    invoke_cli_line(cluster_path, line).expect_code(code)
}

fn create_api_key(admin_config: &Path) -> String {
    run_with_exit_code(admin_config, "key create --user ada", 0).stdout.trim().to_owned()
}

fn run_with_key(admin_config: &Path, key: &str, line: &str) -> CommandOutput {
    run(build_cli_command(admin_config, &Vec::from_iter(line.split(' '))).env("COHORT_KEY", key))
}

fn bearer_header(secret: &str) -> String {
    format!("authorization: Bearer {secret}\r\n")
}

/// Returns the HTTP status of an S3 ListBuckets request signed with these credentials.
fn list_buckets_status(url: &str, id: &str, secret: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}"]);
    curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", &format!("{id}:{secret}")]);
    run(curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", &format!("{url}/")])).stdout
}

/// Returns store settings that fetch short-lived credentials from `address`.
fn store_role_settings(address: &str) -> String {
    format!(
        "[store.s3]\nendpoint = \"http://{address}\"\naccess_key_id = \"a\"\nsecret_access_key = \"b\"\n\
         role = \"arn:aws:iam::123456789012:role/cohort\"\n"
    )
}

/// Hosts that each have their own copy of the token.
struct TestHosts<'a> {
    folder: &'a Path,
    ports: Vec<u16>,
    /// The HTTP addresses of the coordinators.
    http_addresses: Vec<String>,
    /// Extra lines for the `[coordinator]` section.
    coordinator_settings: &'a str,
    /// Extra sections for cluster.toml.
    extra_sections: String,
}

impl<'a> TestHosts<'a> {
    fn new(folder: &'a Path, count: usize, coordinator_settings: &'a str) -> Self {
        create_certificates(folder);
        let ports = free_ports(2 * count);
        let http_addresses =
            ports[count..].iter().map(|port| format!("127.0.0.1:{port}")).collect();
        Self {
            folder,
            ports: ports[..count].to_vec(),
            http_addresses,
            coordinator_settings,
            extra_sections: String::new(),
        }
    }

    fn credential_path(&self, host: &str, name: &str) -> PathBuf {
        self.folder.join(format!("files-{host}")).join(name)
    }

    fn read_token(&self, host: &str) -> String {
        fs::read_to_string(self.credential_path(host, "token")).expect("a token").trim().to_owned()
    }

    /// Copies files created by `cluster certs` to a host. `files` follows the order of
    /// [`CREDENTIAL_FILES`].
    fn install_credentials(&self, host: &str, files: [&str; 3]) {
        fs::create_dir_all(self.credential_path(host, "")).expect("created");
        for (from, to) in files.into_iter().zip(CREDENTIAL_FILES) {
            fs::copy(self.folder.join("tls").join(from), self.credential_path(host, to))
                .expect("copied");
        }
    }

    /// Writes a host's cluster.toml, and installs the initial token and certificate.
    fn write_config(&self, host: &str, node: usize) -> PathBuf {
        self.install_credentials(host, CREDENTIAL_FILES);
        let sections = format!(
            "[http]\nlisten = \"{}\"\n{}",
            self.http_addresses[node - 1],
            self.extra_sections
        );
        let path = write_config(self.folder, host, node, ("127.0.0.1", &self.ports), &sections);

        let mut text = fs::read_to_string(&path).expect("readable");
        for file in CREDENTIAL_FILES {
            text = text.replace(&format!("/tls/{file}"), &format!("/files-{host}/{file}"));
        }
        let settings = format!("[coordinator]\n{}", self.coordinator_settings);
        fs::write(&path, text.replace("[coordinator]\n", &settings)).expect("written");
        // Workers look for renewed credentials with each heartbeat.
        set_lease(&path, "9s");
        path
    }

    fn start_coordinator(&self, node: usize) -> RunningProcess {
        start_coordinator(&self.folder.join(format!("c{node}.toml")))
    }

    /// Starts the coordinators and enables roles. Returns an administrator's config and the
    /// coordinator processes.
    fn start(&self) -> (PathBuf, Vec<RunningProcess>) {
        let nodes = 1..=self.ports.len();
        nodes.clone().for_each(|node| drop(self.write_config(&format!("c{node}"), node)));
        let coordinators = nodes.map(|node| self.start_coordinator(node)).collect();

        let admin_config = self.write_config("admin", 1);
        wait_for_leader(&admin_config);
        run_with_exit_code(&admin_config, "user add --administrator ada", 0);
        run_with_exit_code(&admin_config, "roles on --strict=false", 0);
        (admin_config, coordinators)
    }

    /// Returns each coordinator's HTTP status for a bearer token, or 0 if it is unreachable. The
    /// route needs no leader.
    fn auth_statuses(&self, secret: &str) -> Vec<u16> {
        let get_metrics = |address: &String| {
            try_send_http_request(address, "GET /metrics", &bearer_header(secret), b"")
        };
        self.http_addresses
            .iter()
            .map(|address| get_metrics(address).map_or(0, |(status, _)| status))
            .collect()
    }
}

fn spawn_worker(config: &Path, name: &str) -> RunningProcess {
    spawn_cli(config, &["worker", "--slots", "2", "--name", name])
}

/// Returns what still needs the old secret. `secret_kind` is `token` or `signing-key`.
fn remaining_dependents(admin_config: &Path, secret_kind: &str) -> Value {
    let stdout = invoke_cli_json(admin_config, &[secret_kind, "list"]).expect_code(0).stdout;
    let first_entry: Value =
        serde_json::from_str(stdout.lines().next().expect("one")).expect("JSON");
    first_entry["needed_by"].clone()
}

/// Continuously calls the endpoint `talk` and the MLflow API on every coordinator. The MLflow API
/// uses the cluster token to query the leader.
struct LoadGenerator {
    key: Arc<Mutex<Option<String>>>,
    rounds: Arc<AtomicUsize>,
    thread: std::thread::JoinHandle<()>,
}

impl LoadGenerator {
    fn start(addresses: Vec<String>, key: &str) -> Self {
        let key = Arc::new(Mutex::new(Some(key.to_owned())));
        let rounds = Arc::default();
        let shared_key = Arc::clone(&key);
        let round_counter: Arc<AtomicUsize> = Arc::clone(&rounds);

        let thread = std::thread::spawn(move || {
            let body = json!({ "inputs": "fn", "parameters": { "max_new_tokens": 1 } }).to_string();
            let current_key = || shared_key.lock().expect("a key").clone();
            while let Some(key) = current_key() {
                let headers = format!("{}content-type: application/json\r\n", bearer_header(&key));
                for address in &addresses {
                    for (request, body) in [
                        ("POST /endpoints/talk/invocations", body.as_bytes()),
                        ("GET /api/2.0/mlflow/experiments/get?experiment_id=0", b""),
                    ] {
                        let (status, text) = send_http_request(address, request, &headers, body);
                        assert_eq!(status, 200, "{request} at {address}: {text}");
                    }
                }
                round_counter.fetch_add(1, Ordering::SeqCst);
            }
        });
        Self { key, rounds, thread }
    }

    /// Switches to `key`, and waits until a full round of requests has used it.
    fn use_key(&self, key: &str) {
        *self.key.lock().expect("a key") = Some(key.to_owned());
        let initial_rounds = self.rounds.load(Ordering::SeqCst);
        eventually("more requests", || {
            assert!(!self.thread.is_finished(), "a request was lost");
            (self.rounds.load(Ordering::SeqCst) > initial_rounds + 1).then_some(())
        });
    }

    fn finish(self) {
        *self.key.lock().expect("a key") = None;
        self.thread.join().expect("no request was lost");
    }
}

#[test]
fn credentials_rotate_without_disrupting_training_or_serving() {
    let folder = &*new_scratch_dir();
    let hosts = TestHosts::new(folder, 3, "");
    let (admin_config, _coordinators) = hosts.start();

    let certs_command = format!("certs --output {} --workers w1", folder.join("tls").display());
    let worker_credentials = ["worker-w1.key", "worker-w1.pem", "worker-w1.token"];
    run_with_exit_code(&admin_config, &certs_command, 0);
    let [w1, w2, stolen_config, removed_config] =
        ["w1", "w2", "stolen", "removed"].map(|it| hosts.write_config(it, 1));
    hosts.install_credentials("w1", worker_credentials);
    hosts.install_credentials("stolen", worker_credentials);
    // Worker w1 has its own identity, while w2 uses the cluster token.
    let _workers = [spawn_worker(&w1, "w1"), spawn_worker(&w2, "w2")];
    wait_for_workers(&admin_config, 2);

    let data = folder.join("data");
    fs::create_dir(&data).expect("created");
    run_with_exit_code(
        &admin_config,
        &format!("project set default --folder {}", data.display()),
        0,
    );
    let job = write_small_job(&data, "");
    submit(&job, &admin_config, &["stop.max_steps=1", "resources.ranks=1"]).finish().expect_code(0);
    run_with_exit_code(&admin_config, "deploy small --name talk", 0);
    let overrides = ["name=long", "resources.ranks=3", "stop.max_steps=1000000"];
    let mut long_job = submit(&job, &admin_config, &overrides);
    long_job.wait_for_step(1);

    let old_key = create_api_key(&admin_config);
    let old_token = hosts.read_token("admin");
    eventually("the key", || (hosts.auth_statuses(&old_key) == [200; 3]).then_some(()));
    let load = LoadGenerator::start(hosts.http_addresses.clone(), &old_key);
    load.use_key(&old_key);

    assert_output_contains(
        &run_with_exit_code(&admin_config, "token retire", EXIT_CONFLICT),
        "first run `cluster token renew`",
    );
    assert_output_contains(
        &run_with_key(&admin_config, &old_key, "token renew").expect_code(EXIT_DENIED),
        "not a key",
    );
    run_with_exit_code(&admin_config, "token renew", 0);
    let token = hosts.read_token("admin");
    assert_ne!(token, old_token);
    eventually("the coordinators", || {
        (remaining_dependents(&admin_config, "token") == json!(["worker w2"])).then_some(())
    });
    assert!(["c1", "c2", "c3"].iter().all(|host| hosts.read_token(host) == token));

    assert_output_contains(
        &run_with_exit_code(&removed_config, "token retire", EXIT_CONFLICT),
        "still needed by worker w2",
    );
    fs::copy(hosts.credential_path("admin", "token"), hosts.credential_path("w2", "token"))
        .expect("copied");
    eventually("the worker", || {
        (remaining_dependents(&admin_config, "token") == json!([])).then_some(())
    });
    assert_output_contains(
        &run_with_exit_code(&admin_config, "token retire", 0),
        "renew and retire the signing key, too",
    );
    load.use_key(&old_key);

    run_with_exit_code(&admin_config, "signing-key renew", 0);
    let key = create_api_key(&admin_config);
    load.use_key(&key);
    let s3_status = |key: &str| {
        let (id, secret) = key.split_once('.').expect("a key");
        list_buckets_status(&format!("http://{}", hosts.http_addresses[0]), id, secret)
    };
    assert_eq!([s3_status(&old_key), s3_status(&key)], ["200", "200"]);

    let id = old_key.split_once('.').expect("a key").0;
    assert_eq!(
        remaining_dependents(&admin_config, "signing-key"),
        json!([format!("key {id} of ada")])
    );
    assert_output_contains(
        &run_with_exit_code(&admin_config, "signing-key retire", EXIT_CONFLICT),
        id,
    );
    run_with_exit_code(&admin_config, "signing-key retire --force", 0);
    load.use_key(&key);

    run_with_exit_code(&admin_config, &format!("{certs_command} --renew"), 0);
    hosts.install_credentials("w1", worker_credentials);
    // The record mentions the `former` credentials until the renewal is complete.
    eventually("the new certificate", || {
        (!run_with_exit_code(&admin_config, "--json get worker-identity w1", 0)
            .stdout
            .contains("former"))
        .then_some(())
    });
    load.use_key(&key);
    load.finish();

    let step = fetch_job_status(&admin_config, "long")["furthest"].as_u64().expect("a step");
    long_job.wait_for_step(step + 2);
    let job_status = fetch_job_status(&admin_config, "long");
    assert!(job_status["generation"] == 1 && job_status["failures"] == 0, "{job_status}");
    run_with_exit_code(&admin_config, "stop long", 0);
    long_job.finish();

    // The initial token was also signing key 0. An API key derived from it must now be rejected.
    let id = key.split_once('.').expect("a key").0;
    let forged_key =
        store::Credential::derive(&api::Secret::new(&old_token), id).expect("an id").to_token();
    for invalid_secret in [old_token.as_str(), old_key.as_str(), forged_key.reveal()] {
        assert_eq!(hosts.auth_statuses(invalid_secret), [401; 3]);
    }
    assert_eq!([hosts.auth_statuses(&token), hosts.auth_statuses(&key)], [[200; 3]; 2]);
    assert_eq!([s3_status(&old_key), s3_status(forged_key.reveal())], ["403", "403"]);
    assert_eq!(run_with_exit_code(&admin_config, "--json key list", 0).stdout.lines().count(), 1);

    assert_output_contains(
        &run_with_exit_code(&removed_config, "jobs", EXIT_DENIED),
        "token was retired",
    );
    assert_output_contains(
        &spawn_worker(&removed_config, "w3").finish().expect_code(EXIT_DENIED),
        "token was retired",
    );
    spawn_worker(&stolen_config, "w1").finish().expect_code(EXIT_DENIED);
    assert_output_contains(
        &run_with_exit_code(&admin_config, "audit --action retire", 0),
        "signing-key",
    );
    ["c1", "store"].iter().for_each(|it| assert_no_file_contains(&folder.join(it), &token));
}

#[test]
fn keys_and_secrets_survive_a_coordinator_outage_a_restart_and_a_restore() {
    let folder = &*new_scratch_dir();
    let hosts = TestHosts::new(folder, 3, "");
    let (admin_config, mut coordinators) = hosts.start();
    let w1 = hosts.write_config("w1", 1);
    let stale_worker = spawn_worker(&w1, "w1");
    let run_with_secret = |name: &str, next_command: &str| {
        let secret = format!("WORD={}", folder.join("word").display());
        fs::write(folder.join("word"), name).expect("written");
        let line = ["run", "--project", "default", "--name", name, "--detach", "--secret", &secret];
        let script = format!("echo \"has ${{#WORD}} letters\"; {next_command}");
        run(build_cli_command(&admin_config, &line).args(["--", "sh", "-c", &script]))
            .expect_code(0);
        eventually(name, || {
            invoke_cli(&admin_config, &["logs", name]).stdout.contains("letters").then_some(())
        });
    };

    run_with_secret("early", "true");
    run_with_secret("waits", "sleep 600");
    run_with_exit_code(&admin_config, "follow early", 0);

    coordinators.pop().expect("the third").stop();
    wait_for_leader(&admin_config);
    run_with_exit_code(&admin_config, "token renew", 0);
    run_with_exit_code(&admin_config, "signing-key renew", 0);
    let key = create_api_key(&admin_config);
    run_with_secret("latest", "\"$COHORT_PROGRAM\" whoami");
    run_with_exit_code(&admin_config, "follow latest", 0);

    assert_output_contains(
        &run_with_exit_code(&admin_config, "signing-key retire", EXIT_CONFLICT),
        "needed by command waits:",
    );
    run_with_exit_code(&admin_config, "stop waits", 0);
    eventually("its end", || fetch_job_status(&admin_config, "waits")["ended_ms"].as_u64());
    run_with_exit_code(&admin_config, "signing-key retire", 0);

    assert_output_contains(
        &run_with_exit_code(&admin_config, "token retire", EXIT_CONFLICT),
        "coordinator n3 (not responding)",
    );
    coordinators.push(hosts.start_coordinator(3));
    eventually("the third", || {
        (remaining_dependents(&admin_config, "token") == json!(["worker w1"])).then_some(())
    });
    run_with_exit_code(&admin_config, "token retire --force", 0);
    eventually("the worker's refusal", || {
        invoke_cli(&admin_config, &["audit"]).stdout.contains("token was retired").then_some(())
    });

    // The worker reconnects as soon as it has the new token.
    fs::copy(hosts.credential_path("admin", "token"), hosts.credential_path("w1", "token"))
        .expect("copied");
    run_with_secret("back", "true");
    stale_worker.stop();

    coordinators.iter_mut().for_each(RunningProcess::kill);
    let _coordinators = [1, 2, 3].map(|node| hosts.start_coordinator(node));
    wait_for_leader(&admin_config);
    eventually("the key", || (hosts.auth_statuses(&key) == [200; 3]).then_some(()));
    run_with_exit_code(&admin_config, &format!("backup {}", folder.join("backup").display()), 0);

    let restore_folder = &*new_scratch_dir();
    let new_hosts = TestHosts::new(restore_folder, 1, "");
    fs::copy(hosts.credential_path("admin", "token"), restore_folder.join("tls/token"))
        .expect("copied");
    let admin_config = new_hosts.write_config("c1", 1);
    run_with_exit_code(&admin_config, &format!("restore {}", folder.join("backup").display()), 0);
    let _processes =
        [new_hosts.start_coordinator(1), spawn_worker(&new_hosts.write_config("w1", 1), "w1")];
    wait_for_workers(&admin_config, 1);

    // One secret was encrypted with the retired key, and the other with the current key.
    for (name, expected_log) in [("early", "has 5 letters"), ("latest", "has 6 letters")] {
        assert_output_contains(
            &run_with_key(&admin_config, &key, &format!("rerun {name} --follow")).expect_code(0),
            expected_log,
        );
    }
}

#[test]
fn without_roles_aws_credentials_are_valid_until_their_token_is_retired() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("cluster");
    let cluster = cluster_up(dir, &[]);
    let read_variables =
        || run(build_cli_command(dir, &["--json", "env"]).current_dir(folder)).last_json();
    let s3_status = |variables: &Value| {
        let [url, id, secret] = ["AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]
            .map(|name| variables[name].as_str().expect("set"));
        list_buckets_status(url, id, secret)
    };
    let assert_doctor_warnings = |expected: [bool; 2]| {
        let report = invoke_cli(dir, &["doctor"]).stdout;
        let messages = ["a previous token is still accepted", "is also signing key 0"];
        assert_eq!(messages.map(|it| report.contains(it)), expected, "{report}");
    };

    let old_variables = read_variables();
    let original_token = fs::read(dir.join("token")).expect("a token");
    let renewal = run_with_exit_code(dir, "--json token renew", 0).last_json();
    let old_token_path = Path::new(renewal["former_token_file"].as_str().expect("a path"));
    assert_eq!(fs::read(old_token_path).expect("kept"), original_token);
    assert_eq!(old_token_path.metadata().expect("kept").mode() & 0o777, 0o600);
    assert_doctor_warnings([true, true]);

    let new_variables = read_variables();
    assert_eq!([s3_status(&old_variables), s3_status(&new_variables)], ["200", "200"]);
    eventually("the worker", || (remaining_dependents(dir, "token") == json!([])).then_some(()));
    run_with_exit_code(dir, "token retire", 0);
    assert_eq!([s3_status(&old_variables), s3_status(&new_variables)], ["403", "200"]);
    assert_doctor_warnings([false, true]);
    run_with_exit_code(dir, "run -- true", 0);
    cluster.stop();

    fs::copy(old_token_path, dir.join("token")).expect("copied");
    assert_output_contains(
        &run_with_exit_code(dir, "up --port 0", EXIT_DENIED),
        "was retired: copy the cluster's current token",
    );

    // Simulate a lost token.
    fs::remove_file(dir.join("token")).expect("removed");
    let cluster = cluster_up(dir, &[]);
    assert_output_contains(
        &run_with_exit_code(dir, "signing-key renew", EXIT_CONFLICT),
        "cannot decrypt the signing keys",
    );
    assert_output_contains(&invoke_cli(dir, &["doctor"]), "cannot decrypt the signing keys");
    run_with_exit_code(dir, "signing-key retire --force", 0);
    assert_output_contains(&run_with_exit_code(dir, "token list", 0), "current");
    cluster.stop();
}

#[test]
fn with_short_lived_keys_even_a_built_in_job_needs_its_signing_key() {
    let folder = &*new_scratch_dir();
    // The store is a folder, so nothing calls this port.
    let settings = store_role_settings(&format!("127.0.0.1:{}", free_ports(1)[0]));
    let (_cluster, dir) = crate::common::cluster_up_with_config(folder, &settings, 1);
    let overrides = ["name=long", "resources.ranks=1", "stop.max_steps=1000000"];
    let mut long_job = submit(&write_small_job(folder, ""), &dir, &overrides);
    long_job.wait_for_step(1);

    run_with_exit_code(&dir, "signing-key renew", 0);
    assert_output_contains(
        &run_with_exit_code(&dir, "signing-key retire", EXIT_CONFLICT),
        "needed by job long:",
    );
    run_with_exit_code(&dir, "stop long", 0);
    long_job.finish();
}

#[test]
fn a_coordinator_that_has_missed_a_whole_renewal_does_not_run_with_the_retired_token() {
    let folder = &*new_scratch_dir();
    let hosts = TestHosts::new(folder, 3, "");
    let (admin_config, mut coordinators) = hosts.start();
    coordinators.pop().expect("the third").stop();
    wait_for_leader(&admin_config);

    let original_token = hosts.read_token("admin");
    assert_output_contains(&run_with_exit_code(&admin_config, "token renew", 0), "token.former/");
    run_with_exit_code(&admin_config, "token retire --force", 0);
    eventually("the coordinators", || {
        ["c1", "c2"].iter().all(|host| hosts.read_token(host) != original_token).then_some(())
    });

    let saved_tokens = Vec::from_iter(
        fs::read_dir(hosts.credential_path("c2", "token.former")).expect("a folder"),
    );
    let [Ok(saved_token)] = &saved_tokens[..] else { panic!("{saved_tokens:?}") };
    assert_eq!(fs::read_to_string(saved_token.path()).expect("kept").trim(), original_token);

    let output = hosts.start_coordinator(3).finish().expect_code(EXIT_DENIED);
    assert_output_contains(&output, "was retired: copy the cluster's current token");
    assert!(!output.stderr.contains("is listening"), "{output:?}");

    // With its peers down, the coordinator cannot learn at startup that its token is retired. It
    // exits once a peer is back.
    coordinators.iter_mut().for_each(RunningProcess::kill);
    let third_coordinator = hosts.start_coordinator(3);
    eventually("the third", || (hosts.auth_statuses(&original_token)[2] != 0).then_some(()));
    let _second_coordinator = hosts.start_coordinator(2);
    assert_output_contains(
        &third_coordinator.finish().expect_code(1),
        "was retired: copy the cluster's current token",
    );

    fs::copy(hosts.credential_path("admin", "token"), hosts.credential_path("c3", "token"))
        .expect("copied");
    let _third_coordinator = hosts.start_coordinator(3);
    wait_for_leader(&admin_config);
    assert_eq!(hosts.auth_statuses(&original_token), [0, 401, 401]);
}

#[test]
fn a_coordinator_without_a_leader_stops_accepting_keys_until_it_has_one_again() {
    let folder = &*new_scratch_dir();
    let mut hosts = TestHosts::new(folder, 3, "cut_off_after = \"3s\"\n");
    // The credential server must never be called. Point it at the second coordinator's address,
    // which is down by the time store credentials are requested.
    hosts.extra_sections = store_role_settings(&hosts.http_addresses[1]);
    let (admin_config, mut coordinators) = hosts.start();
    run_with_exit_code(
        &admin_config,
        &format!("certs --output {} --workers w1", folder.join("tls").display()),
        0,
    );
    let key = create_api_key(&admin_config);

    // The endpoint does not exist, so a 404 means that the request was authenticated.
    let invoke = |secret: &str| {
        let response = try_send_http_request(
            &hosts.http_addresses[0],
            "POST /endpoints/none/invocations",
            &bearer_header(secret),
            b"",
        );
        response.unwrap_or_default()
    };
    eventually("the key", || (invoke(&key).0 == 404).then_some(()));

    coordinators.truncate(1);
    let (_, text) = eventually("the limit", || Some(invoke(&key)).filter(|it| it.0 != 404));
    assert!(text.contains("coordinator.cut_off_after"), "{text}");
    assert_eq!((invoke(&hosts.read_token("admin")).0, hosts.auth_statuses(&key)[0]), (404, 200));

    let worker_token = fs::read_to_string(folder.join("tls/worker-w1.token")).expect("its key");
    let (code, text) = send_http_request(
        &hosts.http_addresses[0],
        "POST /store-keys",
        &bearer_header(worker_token.trim()),
        b"",
    );
    assert!(code == 503 && text.contains("coordinator.cut_off_after"), "{code} {text}");

    let _second_coordinator = hosts.start_coordinator(2);
    eventually("a leader", || (invoke(&key).0 == 404).then_some(()));
}
