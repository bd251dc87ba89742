//! Tests worker identities. Instead of the shared cluster token, each worker has its own
//! certificate and key, which can be renewed and revoked.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::lease::set_lease;
use crate::common::network::enter_network_namespace;
use crate::common::roles::{create_certificates, start_coordinator, write_config};
use crate::common::{
    CommandOutput, RunningProcess, assert_no_file_contains, assert_output_contains,
    build_cli_command, eventually, fetch_job_status, free_ports, invoke_cli, invoke_cli_json,
    invoke_cli_line, new_scratch_dir, run, spawn_cli, submit, wait_for_leader, wait_for_workers,
    write_small_job,
};

/// A non-loopback address, so that ranks and replicas use TLS. It exists only in the test's network
/// namespace.
const ADDRESS: &str = "10.55.0.1";
const SETTINGS: &str = "[http]\nlisten = \"127.0.0.1:0\"\n[worker]\nshared_memory = false\n";
const EXIT_DENIED: i32 = 6;

/// A job that uses a secret, S3 and MLflow, and then prints its credentials.
const JOB_SCRIPT: &str = r#"
echo "secret $WORD"
curl -fsS --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" -X PUT -d a \
    -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' -H 'content-type: text/plain' "$AWS_ENDPOINT_URL/cohort/projects/vision/a" || exit
curl -fsS --noproxy '*' -o /dev/null -H "authorization: Bearer $MLFLOW_TRACKING_TOKEN" \
    "$MLFLOW_TRACKING_URI/api/2.0/mlflow/experiments/get?experiment_id=0" || exit
echo "key $AWS_ACCESS_KEY_ID.$AWS_SECRET_ACCESS_KEY"
sleep 600
"#;

fn run_expecting(config: &Path, line: &str, exit_code: i32) -> CommandOutput {
    invoke_cli_line(config, line).expect_code(exit_code)
}

/// Starts `count` coordinators. Returns the first one's config file, all ports, and the processes.
fn start_cluster(folder: &Path, count: usize) -> (PathBuf, Vec<u16>, Vec<RunningProcess>) {
    create_certificates(folder);
    let ports = free_ports(count);
    let config = |node| {
        let path = write_config(folder, &format!("c{node}"), node, (ADDRESS, &ports), SETTINGS);
        // Workers look for renewed credentials with each heartbeat.
        set_lease(&path, "9s");
        path
    };
    let coordinators = Vec::from_iter((1..=count).map(|node| start_coordinator(&config(node))));

    let admin_config = folder.join("c1.toml");
    wait_for_leader(&admin_config);
    run_expecting(&admin_config, "user add --administrator ada", 0);
    (admin_config, ports, coordinators)
}

/// Runs `cluster join`. `dir` and the `invitation` file are relative to `folder`.
fn join(folder: &Path, dir: &str, invitation: &str, name: &str) -> RunningProcess {
    let invitation = folder.join(invitation);
    spawn_cli(&folder.join(dir), &["join", invitation.to_str().expect("UTF-8"), "--name", name])
}

fn write_invitation(admin_config: &Path, file_name: &str, line: &str) {
    fs::write(admin_config.with_file_name(file_name), run_expecting(admin_config, line, 0).stdout)
        .expect("written");
}

fn wait_for_identities(admin_config: &Path, count: usize) {
    eventually("the identities", || {
        let listing = invoke_cli_json(admin_config, &["workers"]).stdout;
        (listing.matches(r#""has_identity":true"#).count() == count).then_some(())
    });
}

#[test]
fn a_host_that_joins_gets_no_token_and_can_do_nothing_once_it_is_revoked() {
    let Some(network) = enter_network_namespace() else { return };
    network.add_address(ADDRESS);
    let folder = &*new_scratch_dir();
    let (admin_config, _, _coordinators) = start_cluster(folder, 3);
    run_expecting(&admin_config, "project add vision", 0);
    run_expecting(&admin_config, "roles on --strict=false", 0);

    write_invitation(&admin_config, "open", "invite --uses 5");
    let worker = join(folder, "w1", "open", "w1");
    wait_for_workers(&admin_config, 1);

    let worker_dir = folder.join("w1");
    for secret in ["token", "host.key"] {
        let text = fs::read_to_string(folder.join("tls").join(secret)).expect("readable");
        let line = text.lines().find(|line| !line.starts_with('-')).expect("a line");
        assert_no_file_contains(&worker_dir, line);
    }

    // A worker's key cannot be used as a client key or to create other keys.
    assert_output_contains(&run_expecting(&worker_dir, "jobs", EXIT_DENIED), "can only run tasks");
    assert_output_contains(
        &run_expecting(&worker_dir, "invite", EXIT_DENIED),
        "needs the cluster's token",
    );
    assert_output_contains(&run_expecting(&admin_config, "roles off", 4), "has its own identity");
    assert_output_contains(
        &join(folder, "again", "open", "w1").finish(),
        "already has an identity",
    );

    fs::write(folder.join("word"), "sesame").expect("written");
    let secret = format!("WORD={}", folder.join("word").display());
    let args = ["run", "--project", "vision", "--name", "uses", "--detach", "--secret", &secret];
    run(build_cli_command(&admin_config, &args).args(["--", "sh", "-c", JOB_SCRIPT]))
        .expect_code(0);
    let (log, key) = eventually("the job's credentials", || {
        let log = invoke_cli(&admin_config, &["logs", "uses"]).stdout;
        assert!(!log.contains("curl:"), "{log}");
        let key = log.split_once("key ")?.1.split_whitespace().next()?.to_owned();
        Some((log, key))
    });
    assert!(log.contains("secret sesame"), "{log}");

    let whoami_as_job =
        || run(build_cli_command(&admin_config, &["whoami"]).env("COHORT_KEY", &key));
    whoami_as_job().expect_code(0);

    write_invitation(&admin_config, "unused", "invite --uses 1");
    assert_output_contains(
        &run_expecting(&admin_config, "revoke w1", 0),
        "cancelled 2 open invitations",
    );
    for invitation in ["open", "unused"] {
        let join_attempt = join(folder, "again", invitation, "other").finish();
        assert_output_contains(
            &join_attempt.expect_code(EXIT_DENIED),
            "because a worker was revoked",
        );
    }
    assert_output_contains(&worker.finish().expect_code(EXIT_DENIED), "was revoked");
    assert_output_contains(&whoami_as_job().expect_code(EXIT_DENIED), "their worker was revoked");
    assert_output_contains(
        &join(folder, "w1", "open", "w1").finish().expect_code(EXIT_DENIED),
        "was revoked",
    );
    run_expecting(&admin_config, "revoke w1", 3);
    assert_output_contains(&run_expecting(&admin_config, "audit --action join", 0), "worker/w1");

    // Revoking a mistyped name cancels no invitation. Deleting a worker's identity cancels only the
    // invitation with which that worker joined, even if the identity has been renewed.
    write_invitation(&admin_config, "own", "invite --uses 2");
    write_invitation(&admin_config, "other", "invite --uses 1");
    run_expecting(&admin_config, "revoke w9", 3);
    let _second_worker = join(folder, "w2", "own", "w2");
    eventually("its identity", || folder.join("w2/cluster.toml").exists().then_some(()));
    run_expecting(
        &admin_config,
        &format!("certs --output {} --workers w2 --renew", folder.join("tls").display()),
        0,
    );
    run_expecting(&admin_config, "delete w2 --kind worker-identity", 0);

    let remaining = run_expecting(&admin_config, "--json get invitation", 0).stdout;
    assert!(remaining.lines().count() == 1 && remaining.contains(r#""uses":1"#), "{remaining}");
}

#[test]
fn an_invitation_admits_a_limited_number_of_hosts() {
    let Some(network) = enter_network_namespace() else { return };
    network.add_address(ADDRESS);
    let folder = &*new_scratch_dir();
    let (admin_config, _, _coordinator) = start_cluster(folder, 1);

    write_invitation(&admin_config, "token", "invite --share-token --uses 1");
    write_invitation(&admin_config, "early", "invite --share-token");
    let first_worker = join(folder, "w0", "token", "w0");
    wait_for_workers(&admin_config, 1);
    assert_output_contains(
        &join(folder, "late", "token", "late").finish().expect_code(EXIT_DENIED),
        "used up",
    );
    first_worker.stop();

    // Unless roles are strict, an invitation provides the cluster token on request.
    run_expecting(&admin_config, "roles on --strict=false", 0);
    write_invitation(&admin_config, "plain", "invite --share-token");
    let token_worker = join(folder, "w4", "plain", "w4");
    eventually("its settings", || folder.join("w4/cluster.toml").exists().then_some(()));
    run_expecting(&folder.join("w4"), "user list", 0);
    drop(token_worker);

    write_invitation(&admin_config, "two", "invite --uses 2");
    let mut hosts = Vec::from(["w1", "w2", "w3"].map(|name| join(folder, name, "two", name)));
    let rejected_index =
        eventually("a refusal", || hosts.iter_mut().position(|it| !it.is_running()));
    assert_output_contains(
        &hosts.remove(rejected_index).finish().expect_code(EXIT_DENIED),
        "was for 2 hosts",
    );
    wait_for_identities(&admin_config, 2);

    let certificates = ["w1", "w2", "w3"].map(|it| fs::read(folder.join(it).join("host.pem")).ok());
    let certificates = std::collections::BTreeSet::from_iter(certificates.iter().flatten());
    assert_eq!(certificates.len(), 2, "each has its own");

    run_expecting(&admin_config, "roles on --strict", 0);
    assert_output_contains(
        &join(folder, "late", "early", "late").finish().expect_code(EXIT_DENIED),
        "would hand out the cluster token",
    );
}

#[test]
fn workers_move_from_the_token_to_an_identity_and_renew_it_while_they_train_and_serve() {
    let Some(network) = enter_network_namespace() else { return };
    network.add_address(ADDRESS);
    let folder = &*new_scratch_dir();
    let (admin_config, ports, _coordinator) = start_cluster(folder, 1);

    let tls_dir = folder.join("tls");
    let data_dir = folder.join("data");
    let certs_command = format!("certs --output {} --workers", tls_dir.display());
    assert_output_contains(
        &run_expecting(&admin_config, &format!("{certs_command} w1"), 4),
        "only while roles are on",
    );
    run_expecting(&admin_config, "roles on --strict=false", 0);

    // Each host gets its own copy of the private key, certificate and token.
    let install_credentials = |host: &str, files: [&str; 3]| {
        fs::create_dir_all(folder.join(host)).expect("created");
        for (from, to) in files.into_iter().zip(["host.key", "host.pem", "token"]) {
            fs::copy(tls_dir.join(from), folder.join(host).join(to)).expect("copied");
        }
    };
    let install_worker_identity = |host: &str, worker: &str| {
        let files = ["key", "pem", "token"].map(|it| format!("worker-{worker}.{it}"));
        install_credentials(host, files.each_ref().map(String::as_str));
    };
    let start_worker = |host: &str, name: &str| {
        let config = write_config(folder, host, 1, (ADDRESS, &ports), SETTINGS);
        let mut text = fs::read_to_string(&config).expect("readable");
        for file in ["host.key", "host.pem", "token"] {
            text = text.replace(&format!("/tls/{file}"), &format!("/{host}/{file}"));
        }
        fs::write(&config, text).expect("written");
        spawn_cli(&config, &["worker", "--slots", "1", "--name", name])
    };

    let _workers = ["w1", "w2"].map(|name| {
        install_credentials(name, ["host.key", "host.pem", "token"]);
        start_worker(name, name)
    });
    wait_for_workers(&admin_config, 2);
    assert_output_contains(&invoke_cli(&admin_config, &["doctor"]), "cluster certs --workers");

    run_expecting(&admin_config, &format!("{certs_command} w1,w2"), 0);
    install_worker_identity("w1", "w1");
    install_worker_identity("w2", "w2");
    wait_for_identities(&admin_config, 2);

    fs::create_dir(&data_dir).expect("created");
    run_expecting(
        &admin_config,
        &format!("project set default --folder {}", data_dir.display()),
        0,
    );
    let job = write_small_job(&data_dir, "");
    let mut long_job =
        submit(&job, &admin_config, &["name=long", "resources.ranks=2", "stop.max_steps=1000000"]);
    long_job.wait_for_step(1);

    install_worker_identity("former", "w1");
    run_expecting(&admin_config, &format!("{certs_command} w1 --renew"), 0);
    install_worker_identity("w1", "w1");
    // The record mentions the `former` credentials until the renewal is complete.
    eventually("the end of the renewal", || {
        (!run_expecting(&admin_config, "--json get worker-identity w1", 0)
            .stdout
            .contains("former"))
        .then_some(())
    });

    assert_output_contains(
        &start_worker("former", "w1").finish().expect_code(EXIT_DENIED),
        "not the current one",
    );
    install_worker_identity("other", "w2");
    assert_output_contains(
        &start_worker("other", "w3").finish().expect_code(EXIT_DENIED),
        "each worker needs its own",
    );
    fs::copy(tls_dir.join("token"), folder.join("other/token")).expect("copied");
    assert_output_contains(
        &start_worker("other", "w3").finish().expect_code(EXIT_DENIED),
        "needs its key",
    );

    let job_status = fetch_job_status(&admin_config, "long");
    assert!(job_status["phase"] == "running" && job_status["generation"] == 1, "{job_status}");
    run_expecting(&admin_config, "stop long", 0);
    long_job.finish();

    // The second deployment is validated by replaying a request that the first one served.
    for _ in 1..=2 {
        submit(&job, &admin_config, &["stop.max_steps=1"]).finish().expect_code(0);
        run_expecting(&admin_config, "deploy small --name talk", 0);
        run_expecting(&admin_config, "predict talk --text fn --max-tokens 2", 0);
    }
    assert!(!run_expecting(&admin_config, "logs talk", 0).stdout.contains("was not checked"));

    let endpoint = run_expecting(&admin_config, "--json get replicas talk", 0).stdout;
    let replica = endpoint.rsplit_once(&format!("\"{ADDRESS}:")).expect(&endpoint).1;
    let port = replica.split('"').next().expect("a port");
    let ping = |certificate: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}"]);
        curl.args(["--cacert", "ca.pem", "--resolve", &format!("cohort-worker:{port}:{ADDRESS}")]);
        curl.args([
            "--cert",
            &format!("{certificate}.pem"),
            "--key",
            &format!("{certificate}.key"),
        ]);
        run(curl.arg(format!("https://cohort-worker:{port}/ping")).current_dir(&tls_dir)).stdout
    };
    assert_eq!([ping("host"), ping("worker-w2")], ["200", "403"]);
}

#[test]
fn a_pool_revokes_only_its_own_vanished_machines() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let _cluster = crate::common::cluster_up_with_slots(dir, 1, &[]);
    run_expecting(dir, "user add --administrator ada", 0);
    run_expecting(dir, "roles on --strict=false", 0);

    let tls_dir = dir.join("tls");
    run_expecting(
        dir,
        &format!("certs --output {} --workers pool-0123456789a,w9", tls_dir.display()),
        0,
    );
    let line = "capacity --max 1 --every 200ms --start-timeout 1s true";
    let _pool = spawn_cli(dir, &Vec::from_iter(line.split(' ')));

    let remaining = eventually("the revocation", || {
        Some(run_expecting(dir, "get worker-identity", 0).stdout).filter(|it| !it.contains("pool-"))
    });
    assert!(remaining.contains("w9"), "{remaining}");
}
