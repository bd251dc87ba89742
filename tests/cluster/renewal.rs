//! The token and the signing keys are replaced while the cluster runs, and a coordinator that is cut off stops trusting keys.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::common::roles::{make_certificates, start_coordinator, write_config};
use crate::common::{
    Finished, Running, ask, ask_json, ask_line, assert_nowhere, command, eventually, free_ports,
    http, run, says, scratch, small_job, start, status, submit, try_http, up, wait_for_leader,
    wait_for_workers,
};

const CONFLICT: i32 = 4;
const DENIED: i32 = 6;
const FILES: [&str; 3] = ["host.key", "host.pem", "token"];

fn does(at: &Path, line: &str, code: i32) -> Finished {
    ask_line(at, line).expect_code(code)
}

fn new_key(root: &Path) -> String {
    does(root, "key create --user ada", 0).stdout.trim().to_owned()
}

fn with_key(root: &Path, key: &str, line: &str) -> Finished {
    run(command(root, &Vec::from_iter(line.split(' '))).env("COHORT_KEY", key))
}

fn bearer(secret: &str) -> String {
    format!("authorization: Bearer {secret}\r\n")
}

/// The status of a request to S3, with these keys.
fn list_buckets(url: &str, id: &str, secret: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}"]);
    curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", &format!("{id}:{secret}")]);
    run(curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", &format!("{url}/")])).stdout
}

/// The settings for short-lived keys from this address.
fn store_role(address: &str) -> String {
    format!(
        "[store.s3]\nendpoint = \"http://{address}\"\naccess_key_id = \"a\"\nsecret_access_key = \"b\"\n\
         role = \"arn:aws:iam::123456789012:role/cohort\"\n"
    )
}

/// Hosts that each have their own copy of the token.
struct Hosts<'a> {
    folder: &'a Path,
    ports: Vec<u16>,
    /// The HTTP ports of the coordinators.
    http: Vec<String>,
    /// Further lines of `[coordinator]`.
    settings: &'a str,
    /// Further sections.
    more: String,
}

impl<'a> Hosts<'a> {
    fn new(folder: &'a Path, count: usize, settings: &'a str) -> Self {
        make_certificates(folder);
        let ports = free_ports(2 * count);
        let http = ports[count..].iter().map(|port| format!("127.0.0.1:{port}")).collect();
        Self { folder, ports: ports[..count].to_vec(), http, settings, more: String::new() }
    }

    fn file(&self, host: &str, name: &str) -> PathBuf {
        self.folder.join(format!("files-{host}")).join(name)
    }

    fn token(&self, host: &str) -> String {
        fs::read_to_string(self.file(host, "token")).expect("a token").trim().to_owned()
    }

    /// Copies files of `cluster certs` to a host, in the order of [`FILES`].
    fn give(&self, host: &str, files: [&str; 3]) {
        fs::create_dir_all(self.file(host, "")).expect("created");
        for (from, to) in files.into_iter().zip(FILES) {
            fs::copy(self.folder.join("tls").join(from), self.file(host, to)).expect("copied");
        }
    }

    /// The cluster.toml of a host that gets the first token.
    fn config(&self, host: &str, node: usize) -> PathBuf {
        self.give(host, FILES);
        let http = format!("[http]\nlisten = \"{}\"\n{}", self.http[node - 1], self.more);
        let path = write_config(self.folder, host, node, ("127.0.0.1", &self.ports), &http);
        let mut text = fs::read_to_string(&path).expect("readable");
        for file in FILES {
            text = text.replace(&format!("/tls/{file}"), &format!("/files-{host}/{file}"));
        }
        let settings = format!("[coordinator]\nworker_lease = \"9s\"\n{}", self.settings);
        fs::write(&path, text.replace("[coordinator]\n", &settings)).expect("written");
        path
    }

    fn coordinator(&self, node: usize) -> Running {
        start_coordinator(&self.folder.join(format!("c{node}.toml")))
    }

    /// Returns the settings of an administrator's host, and the coordinators. Roles are on.
    fn start(&self) -> (PathBuf, Vec<Running>) {
        let nodes = 1..=self.ports.len();
        nodes.clone().for_each(|node| drop(self.config(&format!("c{node}"), node)));
        let running = nodes.map(|node| self.coordinator(node)).collect();
        let root = self.config("admin", 1);
        wait_for_leader(&root);
        does(&root, "user add --administrator ada", 0);
        does(&root, "roles on", 0);
        (root, running)
    }

    /// What each coordinator answers to a bearer token, at a route that needs no leader.
    fn answers(&self, secret: &str) -> Vec<u16> {
        let ask = |at: &String| try_http(at, "GET /metrics", &bearer(secret), b"");
        self.http.iter().map(|at| ask(at).map_or(0, |(status, _)| status)).collect()
    }
}

fn worker(config: &Path, name: &str) -> Running {
    start(config, &["worker", "--slots", "2", "--name", name])
}

fn needs(root: &Path, subject: &str) -> Value {
    let listed = ask_json(root, &[subject, "list"]).expect_code(0).stdout;
    let first: Value = serde_json::from_str(listed.lines().next().expect("one")).expect("JSON");
    first["needed_by"].clone()
}

/// Calls the endpoint `talk` at every coordinator, and MLflow's API, which asks the leader with the token.
struct Load {
    key: Arc<Mutex<Option<String>>>,
    rounds: Arc<AtomicUsize>,
    thread: std::thread::JoinHandle<()>,
}

impl Load {
    fn start(addresses: Vec<String>, key: &str) -> Self {
        let (key, rounds) = (Arc::new(Mutex::new(Some(key.to_owned()))), Arc::default());
        let (shared, counted): (_, Arc<AtomicUsize>) = (Arc::clone(&key), Arc::clone(&rounds));
        let thread = std::thread::spawn(move || {
            let body = json!({ "inputs": "fn", "parameters": { "max_new_tokens": 1 } }).to_string();
            let present = || shared.lock().expect("a key").clone();
            while let Some(key) = present() {
                let headers = format!("{}content-type: application/json\r\n", bearer(&key));
                for at in &addresses {
                    for (request, body) in [
                        ("POST /endpoints/talk/invocations", body.as_bytes()),
                        ("GET /api/2.0/mlflow/experiments/get?experiment_id=0", b""),
                    ] {
                        let (status, text) = http(at, request, &headers, body);
                        assert_eq!(status, 200, "{request} at {at}: {text}");
                    }
                }
                counted.fetch_add(1, Ordering::SeqCst);
            }
        });
        Self { key, rounds, thread }
    }

    /// Returns when a whole round was sent with this key.
    fn use_key(&self, key: &str) {
        *self.key.lock().expect("a key") = Some(key.to_owned());
        let then = self.rounds.load(Ordering::SeqCst);
        eventually("more requests", || {
            assert!(!self.thread.is_finished(), "a request was lost");
            (self.rounds.load(Ordering::SeqCst) > then + 1).then_some(())
        });
    }

    fn finish(self) {
        *self.key.lock().expect("a key") = None;
        self.thread.join().expect("no request was lost");
    }
}

#[test]
fn the_token_the_signing_key_and_a_certificate_are_replaced_while_a_job_trains_and_an_endpoint_answers()
 {
    let folder = &*scratch();
    let hosts = Hosts::new(folder, 3, "");
    let (root, _coordinators) = hosts.start();
    let certs = format!("certs --output {} --workers w1", folder.join("tls").display());
    let own = ["worker-w1.key", "worker-w1.pem", "worker-w1.token"];
    does(&root, &certs, 0);
    let [w1, w2, stolen, removed] = ["w1", "w2", "stolen", "removed"].map(|it| hosts.config(it, 1));
    hosts.give("w1", own);
    hosts.give("stolen", own);
    // The second worker has the token.
    let _workers = [worker(&w1, "w1"), worker(&w2, "w2")];
    wait_for_workers(&root, 2);

    let data = folder.join("data");
    fs::create_dir(&data).expect("created");
    does(&root, &format!("project set default --folder {}", data.display()), 0);
    let job = small_job(&data, "");
    submit(&job, &root, &["stop.max_steps=1", "resources.ranks=1"]).finish().expect_code(0);
    does(&root, "deploy small --name talk", 0);
    let settings = ["name=long", "resources.ranks=3", "stop.max_steps=1000000"];
    let mut long = submit(&job, &root, &settings);
    long.wait_for_step(1);
    let (former_key, former_token) = (new_key(&root), hosts.token("admin"));
    eventually("the key", || (hosts.answers(&former_key) == [200; 3]).then_some(()));
    let load = Load::start(hosts.http.clone(), &former_key);
    load.use_key(&former_key);

    says(&does(&root, "token retire", CONFLICT), "first run `cluster token renew`");
    says(&with_key(&root, &former_key, "token renew").expect_code(DENIED), "not a key");
    does(&root, "token renew", 0);
    let token = hosts.token("admin");
    assert_ne!(token, former_token);
    eventually("the coordinators", || {
        (needs(&root, "token") == json!(["worker w2"])).then_some(())
    });
    assert!(["c1", "c2", "c3"].iter().all(|host| hosts.token(host) == token));
    says(&does(&removed, "token retire", CONFLICT), "still needed by worker w2");
    fs::copy(hosts.file("admin", "token"), hosts.file("w2", "token")).expect("copied");
    eventually("the worker", || (needs(&root, "token") == json!([])).then_some(()));
    says(&does(&root, "token retire", 0), "renew and retire the signing key, too");
    load.use_key(&former_key);

    does(&root, "signing-key renew", 0);
    let key = new_key(&root);
    load.use_key(&key);
    let in_s3 = |key: &str| {
        let (id, secret) = key.split_once('.').expect("a key");
        list_buckets(&format!("http://{}", hosts.http[0]), id, secret)
    };
    assert_eq!([in_s3(&former_key), in_s3(&key)], ["200", "200"]);
    let id = former_key.split_once('.').expect("a key").0;
    assert_eq!(needs(&root, "signing-key"), json!([format!("key {id} of ada")]));
    says(&does(&root, "signing-key retire", CONFLICT), id);
    does(&root, "signing-key retire --force", 0);
    load.use_key(&key);

    does(&root, &format!("{certs} --renew"), 0);
    hosts.give("w1", own);
    eventually("the new certificate", || {
        (!does(&root, "--json get worker-identity w1", 0).stdout.contains("former")).then_some(())
    });
    load.use_key(&key);
    load.finish();
    let step = status(&root, "long")["furthest"].as_u64().expect("a step");
    long.wait_for_step(step + 2);
    let found = status(&root, "long");
    assert!(found["generation"] == 1 && found["failures"] == 0, "{found}");
    does(&root, "stop long", 0);
    long.finish();

    // The first token was signing key 0, too. Whoever has it can compute this.
    let id = key.split_once('.').expect("a key").0;
    let forged = store::Credential::of(&api::Secret::new(&former_token), id).expect("an id").text();
    for refused in [former_token.as_str(), former_key.as_str(), forged.reveal()] {
        assert_eq!(hosts.answers(refused), [401; 3]);
    }
    assert_eq!([hosts.answers(&token), hosts.answers(&key)], [[200; 3]; 2]);
    assert_eq!([in_s3(&former_key), in_s3(forged.reveal())], ["403", "403"]);
    assert_eq!(does(&root, "--json key list", 0).stdout.lines().count(), 1);
    says(&does(&removed, "jobs", DENIED), "token was retired");
    says(&worker(&removed, "w3").finish().expect_code(DENIED), "token was retired");
    worker(&stolen, "w1").finish().expect_code(DENIED);
    says(&does(&root, "audit --action retire", 0), "signing-key");
    ["c1", "store"].iter().for_each(|it| assert_nowhere(&folder.join(it), &token));
}

#[test]
fn keys_and_secrets_outlive_a_coordinator_that_is_down_a_restart_and_a_restore() {
    let folder = &*scratch();
    let hosts = Hosts::new(folder, 3, "");
    let (root, mut coordinators) = hosts.start();
    let w1 = hosts.config("w1", 1);
    let stranded = worker(&w1, "w1");
    let run_with_secret = |name: &str, then: &str| {
        let secret = format!("WORD={}", folder.join("word").display());
        fs::write(folder.join("word"), name).expect("written");
        let line = ["run", "--project", "default", "--name", name, "--detach", "--secret", &secret];
        let script = format!("echo \"has ${{#WORD}} letters\"; {then}");
        run(command(&root, &line).args(["--", "sh", "-c", &script])).expect_code(0);
        eventually(name, || ask(&root, &["logs", name]).stdout.contains("letters").then_some(()));
    };
    run_with_secret("early", "true");
    run_with_secret("waits", "sleep 600");
    does(&root, "follow early", 0);

    coordinators.pop().expect("the third").stop();
    wait_for_leader(&root);
    does(&root, "token renew", 0);
    does(&root, "signing-key renew", 0);
    let key = new_key(&root);
    run_with_secret("latest", "\"$COHORT_PROGRAM\" whoami");
    does(&root, "follow latest", 0);
    says(&does(&root, "signing-key retire", CONFLICT), "needed by command waits:");
    does(&root, "stop waits", 0);
    eventually("its end", || status(&root, "waits")["ended_ms"].as_u64());
    does(&root, "signing-key retire", 0);
    says(&does(&root, "token retire", CONFLICT), "coordinator n3 (does not answer)");
    coordinators.push(hosts.coordinator(3));
    eventually("the third", || (needs(&root, "token") == json!(["worker w1"])).then_some(()));
    does(&root, "token retire --force", 0);
    eventually("the worker's refusal", || {
        ask(&root, &["audit"]).stdout.contains("token was retired").then_some(())
    });
    // It comes back as soon as it has the new token.
    fs::copy(hosts.file("admin", "token"), hosts.file("w1", "token")).expect("copied");
    run_with_secret("back", "true");
    stranded.stop();

    coordinators.iter_mut().for_each(Running::kill);
    let _coordinators = [1, 2, 3].map(|node| hosts.coordinator(node));
    wait_for_leader(&root);
    eventually("the key", || (hosts.answers(&key) == [200; 3]).then_some(()));
    does(&root, &format!("backup {}", folder.join("backup").display()), 0);

    let elsewhere = &*scratch();
    let new = Hosts::new(elsewhere, 1, "");
    fs::copy(hosts.file("admin", "token"), elsewhere.join("tls/token")).expect("copied");
    let root = new.config("c1", 1);
    does(&root, &format!("restore {}", folder.join("backup").display()), 0);
    let _processes = [new.coordinator(1), worker(&new.config("w1", 1), "w1")];
    wait_for_workers(&root, 1);
    // One secret was encrypted with the retired key, and one with the present one.
    for (name, letters) in [("early", "has 5 letters"), ("latest", "has 6 letters")] {
        says(&with_key(&root, &key, &format!("rerun {name} --follow")).expect_code(0), letters);
    }
}

#[test]
fn without_roles_the_variables_for_aws_hold_until_their_token_is_retired() {
    let folder = &*scratch();
    let dir = &folder.join("cluster");
    let cluster = up(dir, &[]);
    let variables = || run(command(dir, &["--json", "env"]).current_dir(folder)).last_json();
    let answer = |variables: &Value| {
        let [url, id, secret] = ["AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]
            .map(|name| variables[name].as_str().expect("set"));
        list_buckets(url, id, secret)
    };
    let warnings = |expected: [bool; 2]| {
        let told = ask(dir, &["doctor"]).stdout;
        let texts = ["a former token is still accepted", "is also signing key 0"];
        assert_eq!(texts.map(|it| told.contains(it)), expected, "{told}");
    };
    let (former, first) = (variables(), fs::read(dir.join("token")).expect("a token"));
    let renewed = does(dir, "--json token renew", 0).last_json();
    let kept = Path::new(renewed["former_token_file"].as_str().expect("a path"));
    assert_eq!(fs::read(kept).expect("kept"), first);
    assert_eq!(kept.metadata().expect("kept").mode() & 0o777, 0o600);
    warnings([true, true]);
    let present = variables();
    assert_eq!([answer(&former), answer(&present)], ["200", "200"]);
    eventually("the worker", || (needs(dir, "token") == json!([])).then_some(()));
    does(dir, "token retire", 0);
    assert_eq!([answer(&former), answer(&present)], ["403", "200"]);
    warnings([false, true]);
    does(dir, "run -- true", 0);
    cluster.stop();

    fs::copy(kept, dir.join("token")).expect("copied");
    says(&does(dir, "up --port 0", DENIED), "was retired: copy the cluster's present token");

    // The token is lost.
    fs::remove_file(dir.join("token")).expect("removed");
    let cluster = up(dir, &[]);
    says(&does(dir, "signing-key renew", CONFLICT), "does not open the signing keys");
    says(&ask(dir, &["doctor"]), "does not open the signing keys");
    does(dir, "signing-key retire --force", 0);
    says(&does(dir, "token list", 0), "current");
    cluster.stop();
}

#[test]
fn with_short_lived_keys_also_a_built_in_job_needs_its_signing_key() {
    let folder = &*scratch();
    // The store is a folder, so nothing calls this port.
    let settings = store_role(&format!("127.0.0.1:{}", free_ports(1)[0]));
    let (_cluster, dir) = crate::common::up_with_config(folder, &settings, 1);
    let settings = ["name=long", "resources.ranks=1", "stop.max_steps=1000000"];
    let mut long = submit(&small_job(folder, ""), &dir, &settings);
    long.wait_for_step(1);
    does(&dir, "signing-key renew", 0);
    says(&does(&dir, "signing-key retire", CONFLICT), "needed by job long:");
    does(&dir, "stop long", 0);
    long.finish();
}

#[test]
fn a_coordinator_that_has_missed_a_whole_renewal_does_not_run_with_the_retired_token() {
    let folder = &*scratch();
    let hosts = Hosts::new(folder, 3, "");
    let (root, mut coordinators) = hosts.start();
    coordinators.pop().expect("the third").stop();
    wait_for_leader(&root);
    let first = hosts.token("admin");
    says(&does(&root, "token renew", 0), "token.former/");
    does(&root, "token retire --force", 0);
    eventually("the coordinators", || {
        ["c1", "c2"].iter().all(|host| hosts.token(host) != first).then_some(())
    });
    let kept = Vec::from_iter(fs::read_dir(hosts.file("c2", "token.former")).expect("a folder"));
    let [Ok(kept)] = &kept[..] else { panic!("{kept:?}") };
    assert_eq!(fs::read_to_string(kept.path()).expect("kept").trim(), first);

    let refused = hosts.coordinator(3).finish().expect_code(DENIED);
    says(&refused, "was retired: copy the cluster's present token");
    assert!(!refused.stderr.contains("is listening"), "{refused:?}");

    // Nobody can tell it at its start, so it ends when somebody can.
    coordinators.iter_mut().for_each(Running::kill);
    let third = hosts.coordinator(3);
    eventually("the third", || (hosts.answers(&first)[2] != 0).then_some(()));
    let _second = hosts.coordinator(2);
    says(&third.finish().expect_code(1), "was retired: copy the cluster's present token");

    fs::copy(hosts.file("admin", "token"), hosts.file("c3", "token")).expect("copied");
    let _third = hosts.coordinator(3);
    wait_for_leader(&root);
    assert_eq!(hosts.answers(&first), [0, 401, 401]);
}

#[test]
fn a_coordinator_without_a_leader_stops_accepting_keys_until_it_has_one_again() {
    let folder = &*scratch();
    let mut hosts = Hosts::new(folder, 3, "cut_off_after = \"3s\"\n");
    // The second coordinator is down when keys of the store are asked for, and so stands for a server that must not be called.
    hosts.more = store_role(&hosts.http[1]);
    let (root, mut coordinators) = hosts.start();
    does(&root, &format!("certs --output {} --workers w1", folder.join("tls").display()), 0);
    let key = new_key(&root);
    // There is no such endpoint, which only those are told who are let in.
    let answer = |secret: &str| {
        let asked =
            try_http(&hosts.http[0], "POST /endpoints/none/invocations", &bearer(secret), b"");
        asked.unwrap_or_default()
    };
    eventually("the key", || (answer(&key).0 == 404).then_some(()));
    coordinators.truncate(1);
    let (_, text) = eventually("the limit", || Some(answer(&key)).filter(|it| it.0 != 404));
    assert!(text.contains("coordinator.cut_off_after"), "{text}");
    assert_eq!((answer(&hosts.token("admin")).0, hosts.answers(&key)[0]), (404, 200));
    let own = fs::read_to_string(folder.join("tls/worker-w1.token")).expect("its key");
    let (code, text) = http(&hosts.http[0], "POST /store-keys", &bearer(own.trim()), b"");
    assert!(code == 503 && text.contains("coordinator.cut_off_after"), "{code} {text}");
    let _second = hosts.coordinator(2);
    eventually("a leader", || (answer(&key).0 == 404).then_some(()));
}
