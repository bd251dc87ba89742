//! Workers have no token: each has its own certificate and key, which can be replaced and revoked.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::network::own_network;
use crate::common::roles::{make_certificates, start_coordinator, write_config};
use crate::common::{
    Finished, Running, ask, ask_json, ask_line, assert_nowhere, command, eventually, free_ports,
    run, says, scratch, small_job, start, status, submit, wait_for_leader, wait_for_workers,
};

/// Not on loopback, so that ranks and replicas use TLS. Only the network of the test has it.
const ADDRESS: &str = "10.55.0.1";
const SETTINGS: &str = "[http]\nlisten = \"127.0.0.1:0\"\n[worker]\nshared_memory = false\n";
const DENIED: i32 = 6;

/// Uses its secret, S3 and MLflow, and prints its credentials.
const JOB: &str = r#"
echo "secret $WORD"
curl -fsS --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" -X PUT -d a \
    -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' -H 'content-type: text/plain' "$AWS_ENDPOINT_URL/cohort/projects/vision/a" || exit
curl -fsS --noproxy '*' -o /dev/null -H "authorization: Bearer $MLFLOW_TRACKING_TOKEN" \
    "$MLFLOW_TRACKING_URI/api/2.0/mlflow/experiments/get?experiment_id=0" || exit
echo "key $AWS_ACCESS_KEY_ID.$AWS_SECRET_ACCESS_KEY"
sleep 600
"#;

fn does(at: &Path, line: &str, code: i32) -> Finished {
    ask_line(at, line).expect_code(code)
}

/// The settings of the first coordinator, the ports, and the processes.
fn start_cluster(folder: &Path, count: usize) -> (PathBuf, Vec<u16>, Vec<Running>) {
    make_certificates(folder);
    let ports = free_ports(count);
    let config =
        |node| write_config(folder, &format!("c{node}"), node, (ADDRESS, &ports), SETTINGS);
    let running = Vec::from_iter((1..=count).map(|node| start_coordinator(&config(node))));
    let root = folder.join("c1.toml");
    wait_for_leader(&root);
    does(&root, "user add --administrator ada", 0);
    (root, ports, running)
}

fn join(folder: &Path, dir: &str, invitation: &str, name: &str) -> Running {
    let invitation = folder.join(invitation);
    start(&folder.join(dir), &["join", invitation.to_str().expect("UTF-8"), "--name", name])
}

fn invite(root: &Path, name: &str, line: &str) {
    fs::write(root.with_file_name(name), does(root, line, 0).stdout).expect("written");
}

fn wait_for_identities(root: &Path, count: usize) {
    eventually("the identities", || {
        let listed = ask_json(root, &["workers"]).stdout;
        (listed.matches(r#""has_identity":true"#).count() == count).then_some(())
    });
}

#[test]
fn a_host_that_joins_gets_no_token_and_can_do_nothing_once_it_is_revoked() {
    let Some(network) = own_network() else { return };
    network.add_address(ADDRESS);
    let folder = &*scratch();
    let (root, _, _coordinators) = start_cluster(folder, 3);
    does(&root, "project add vision", 0);
    does(&root, "roles on", 0);
    invite(&root, "open", "invite --uses 5");
    let worker = join(folder, "w1", "open", "w1");
    wait_for_workers(&root, 1);
    let own = folder.join("w1");
    for secret in ["token", "host.key"] {
        let text = fs::read_to_string(folder.join("tls").join(secret)).expect("readable");
        let line = text.lines().find(|line| !line.starts_with('-')).expect("a line");
        assert_nowhere(&own, line);
    }

    // Its key is no client's, and makes no other keys.
    says(&does(&own, "jobs", DENIED), "can only run tasks");
    says(&does(&own, "invite", DENIED), "needs the cluster's token");
    says(&does(&root, "roles off", 4), "has its own identity");
    says(&join(folder, "again", "open", "w1").finish(), "has an identity already");

    fs::write(folder.join("word"), "sesame").expect("written");
    let secret = format!("WORD={}", folder.join("word").display());
    let line = ["run", "--project", "vision", "--name", "uses", "--detach", "--secret", &secret];
    run(command(&root, &line).args(["--", "sh", "-c", JOB])).expect_code(0);
    let (log, key) = eventually("the job's credentials", || {
        let log = ask(&root, &["logs", "uses"]).stdout;
        assert!(!log.contains("curl:"), "{log}");
        let key = log.split_once("key ")?.1.split_whitespace().next()?.to_owned();
        Some((log, key))
    });
    assert!(log.contains("secret sesame"), "{log}");
    let as_job = || run(command(&root, &["whoami"]).env("COHORT_KEY", &key));
    as_job().expect_code(0);

    invite(&root, "unused", "invite --uses 1");
    says(&does(&root, "revoke w1", 0), "ended 2 open invitations");
    for invitation in ["open", "unused"] {
        let again = join(folder, "again", invitation, "other").finish();
        says(&again.expect_code(DENIED), "because a worker was revoked");
    }
    says(&worker.finish().expect_code(DENIED), "was revoked");
    says(&as_job().expect_code(DENIED), "their worker was revoked");
    says(&join(folder, "w1", "open", "w1").finish().expect_code(DENIED), "was revoked");
    does(&root, "revoke w1", 3);
    says(&does(&root, "audit --action join", 0), "worker/w1");

    // A mistyped name ends no invitation. Deleting an identity ends only its own, also after a renewal.
    invite(&root, "own", "invite --uses 2");
    invite(&root, "other", "invite --uses 1");
    does(&root, "revoke w9", 3);
    let _second = join(folder, "w2", "own", "w2");
    eventually("its identity", || folder.join("w2/cluster.toml").exists().then_some(()));
    does(
        &root,
        &format!("certs --output {} --workers w2 --renew", folder.join("tls").display()),
        0,
    );
    does(&root, "delete w2 --kind worker-identity", 0);
    let left = does(&root, "--json get invitation", 0).stdout;
    assert!(left.lines().count() == 1 && left.contains(r#""uses":1"#), "{left}");
}

#[test]
fn an_invitation_admits_only_so_many_hosts() {
    let Some(network) = own_network() else { return };
    network.add_address(ADDRESS);
    let folder = &*scratch();
    let (root, _, _coordinator) = start_cluster(folder, 1);
    invite(&root, "token", "invite --uses 1");
    invite(&root, "early", "invite");
    let first = join(folder, "w0", "token", "w0");
    wait_for_workers(&root, 1);
    says(&join(folder, "late", "token", "late").finish().expect_code(DENIED), "used up");
    first.stop();

    // Scripts for earlier releases count on the token, unless roles are strict.
    does(&root, "roles on", 0);
    invite(&root, "plain", "invite");
    let plain = join(folder, "w4", "plain", "w4");
    eventually("its settings", || folder.join("w4/cluster.toml").exists().then_some(()));
    does(&folder.join("w4"), "user list", 0);
    drop(plain);
    invite(&root, "two", "invite --uses 2");
    let mut hosts = Vec::from(["w1", "w2", "w3"].map(|name| join(folder, name, "two", name)));
    let refused = eventually("a refusal", || hosts.iter_mut().position(|it| !it.is_running()));
    says(&hosts.remove(refused).finish().expect_code(DENIED), "was for 2 hosts");
    wait_for_identities(&root, 2);
    let certificates = ["w1", "w2", "w3"].map(|it| fs::read(folder.join(it).join("host.pem")).ok());
    let certificates = std::collections::BTreeSet::from_iter(certificates.iter().flatten());
    assert_eq!(certificates.len(), 2, "each has its own");

    does(&root, "roles on --strict", 0);
    says(
        &join(folder, "late", "early", "late").finish().expect_code(DENIED),
        "would give the token",
    );
}

#[test]
fn workers_move_from_the_token_to_an_identity_and_renew_it_while_they_train_and_serve() {
    let Some(network) = own_network() else { return };
    network.add_address(ADDRESS);
    let folder = &*scratch();
    let (root, ports, _coordinator) = start_cluster(folder, 1);
    let (tls, data) = (folder.join("tls"), folder.join("data"));
    let certs = format!("certs --output {} --workers", tls.display());
    says(&does(&root, &format!("{certs} w1"), 4), "only while roles are on");
    does(&root, "roles on", 0);

    // Each host has its own copies of the three files.
    let give = |host: &str, files: [&str; 3]| {
        fs::create_dir_all(folder.join(host)).expect("created");
        for (from, to) in files.into_iter().zip(["host.key", "host.pem", "token"]) {
            fs::copy(tls.join(from), folder.join(host).join(to)).expect("copied");
        }
    };
    let give_own = |host: &str, worker: &str| {
        let files = ["key", "pem", "token"].map(|it| format!("worker-{worker}.{it}"));
        give(host, files.each_ref().map(String::as_str));
    };
    let worker = |host: &str, name: &str| {
        let config = write_config(folder, host, 1, (ADDRESS, &ports), SETTINGS);
        let mut text = fs::read_to_string(&config).expect("readable");
        for file in ["host.key", "host.pem", "token"] {
            text = text.replace(&format!("/tls/{file}"), &format!("/{host}/{file}"));
        }
        fs::write(&config, text).expect("written");
        start(&config, &["worker", "--slots", "1", "--name", name])
    };
    let _workers = ["w1", "w2"].map(|name| {
        give(name, ["host.key", "host.pem", "token"]);
        worker(name, name)
    });
    wait_for_workers(&root, 2);
    says(&ask(&root, &["doctor"]), "cluster certs --workers");
    does(&root, &format!("{certs} w1,w2"), 0);
    give_own("w1", "w1");
    give_own("w2", "w2");
    wait_for_identities(&root, 2);

    fs::create_dir(&data).expect("created");
    does(&root, &format!("project set default --folder {}", data.display()), 0);
    let job = small_job(&data, "");
    let mut long =
        submit(&job, &root, &["name=long", "resources.ranks=2", "stop.max_steps=1000000"]);
    long.wait_for_step(1);
    give_own("former", "w1");
    does(&root, &format!("{certs} w1 --renew"), 0);
    give_own("w1", "w1");
    eventually("the end of the renewal", || {
        (!does(&root, "--json get worker-identity w1", 0).stdout.contains("former")).then_some(())
    });
    says(&worker("former", "w1").finish().expect_code(DENIED), "not the present one");
    give_own("other", "w2");
    says(&worker("other", "w3").finish().expect_code(DENIED), "each worker needs its own");
    fs::copy(tls.join("token"), folder.join("other/token")).expect("copied");
    says(&worker("other", "w3").finish().expect_code(DENIED), "needs its key");
    let found = status(&root, "long");
    assert!(found["phase"] == "running" && found["generation"] == 1, "{found}");
    does(&root, "stop long", 0);
    long.finish();

    // The second version is checked with a request that the first has answered.
    for _ in 1..=2 {
        submit(&job, &root, &["stop.max_steps=1"]).finish().expect_code(0);
        does(&root, "deploy small --name talk", 0);
        does(&root, "predict talk --text fn --max-tokens 2", 0);
    }
    assert!(!does(&root, "logs talk", 0).stdout.contains("was not checked"));
    let endpoint = does(&root, "--json get replicas talk", 0).stdout;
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
        run(curl.arg(format!("https://cohort-worker:{port}/ping")).current_dir(&tls)).stdout
    };
    assert_eq!([ping("host"), ping("worker-w2")], ["200", "403"]);
}

#[test]
fn a_pool_revokes_a_machine_that_has_disappeared_and_no_other() {
    let folder = &*scratch();
    let dir = &folder.join("c");
    let _up = crate::common::up_with_slots(dir, 1, &[]);
    does(dir, "user add --administrator ada", 0);
    does(dir, "roles on", 0);
    let files = dir.join("tls");
    does(dir, &format!("certs --output {} --workers pool-0123456789a,w9", files.display()), 0);
    let line = "capacity --max 1 --every 200ms --start-timeout 1s true";
    let _pool = start(dir, &Vec::from_iter(line.split(' ')));
    let left = eventually("the revocation", || {
        Some(does(dir, "get worker-identity", 0).stdout).filter(|it| !it.contains("pool-"))
    });
    assert!(left.contains("w9"), "{left}");
}
