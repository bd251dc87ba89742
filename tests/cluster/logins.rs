//! What members rely on while the cluster changes: a coordinator is lost, the store's key is renewed, a secret lands in a file.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::roles::{
    make_certificates, start_coordinator, start_worker, start_worker_with, write_config,
};
use crate::common::{
    Finished, ask, ask_json, command, eventually, free_ports, run, scratch, up_with_config,
    wait_for_workers,
};

/// Writes an object, waits until there is a job `go`, and reads the object.
const WAITS: &str = r#"
s3() {
    curl -fsS --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$@" "$AWS_ENDPOINT_URL/cohort/projects/vision/note"
}
s3 -X PUT -H 'content-type: text/plain' -d of-the-job || exit
echo has-written
until "$COHORT_PROGRAM" job go >/dev/null 2>&1; do sleep 0.2; done
s3 >"$CLUSTER_OUTPUT_DIR/note"
"#;

fn does(at: &Path, line: &str) -> Finished {
    ask(at, &Vec::from_iter(line.split(' '))).expect_code(0)
}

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

#[test]
fn a_login_and_a_running_job_outlive_the_leader() {
    let folder = &*scratch();
    make_certificates(folder);
    let ports = free_ports(3);
    let configs = [1, 2, 3].map(|node| {
        let http = "[http]\nlisten = \"127.0.0.1:0\"\n";
        write_config(folder, &format!("c{node}"), node, ("127.0.0.1", &ports), http)
    });
    let mut coordinators = configs.each_ref().map(|config| start_coordinator(config));
    let _worker = start_worker(folder, "w", 2, &ports);
    let (root, ann, code) = (&configs[0], folder.join("ann"), folder.join("code"));
    wait_for_workers(root, 1);
    let key = turn_roles_on(root);
    let status = ask_json(root, &["status"]).expect_code(0).last_json();
    let leader = status["leader"].as_u64().expect("a leader") as usize - 1;
    let lost = format!("http://{}", status["coordinators"][leader]["http"].as_str().expect("open"));

    // She names only the coordinator that will be lost. The login has its HTTP port, as those of earlier releases do.
    let mut login = command(&ann, &["login", &format!("127.0.0.1:{}", ports[leader]), "--ca"]);
    run(login.arg(folder.join("tls/ca.pem")).env("COHORT_KEY", &key)).expect_code(0);
    let stored = fs::read(ann.join("login.json")).expect("a login");
    assert_eq!(serde_json::from_slice::<Value>(&stored).expect("JSON")["http"], json!(lost));
    run_script(&ann, &code, "waits", WAITS, &["--detach"]);
    eventually("the job's first request", || {
        ask(&ann, &["logs", "waits"]).stdout.contains("has-written").then_some(())
    });

    coordinators[leader].kill();
    eventually("a new leader", || (ask(&ann, &["jobs"]).code == 0).then_some(()));
    run_script(&ann, &code, "go", "true", &[]);
    does(&ann, "follow waits");
    let out = folder.join("out");
    run(command(&ann, &["download", "waits", "--output"]).arg(&out)).expect_code(0);
    let found = run(std::process::Command::new("grep").args(["-rh", ""]).arg(&out));
    assert_eq!(found.stdout, "of-the-job");
    let variables = ask_json(&ann, &["env"]).expect_code(0).last_json();
    assert_ne!(variables["AWS_ENDPOINT_URL"], json!(lost));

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
        "$0" invite --valid 0s | cat >copied; ! "$0" --dir other join copied"#;
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", script, env!("CARGO_BIN_EXE_cluster")]).env_remove("COHORT_CONFIG");
    run(shell.env("COHORT_DIR", &dir).current_dir(folder)).expect_code(0);
    let modes = ["invitation", "key", "variables", "copied", "users"].map(|it| mode(it) & 0o777);
    assert_eq!(modes, [0o600, 0o600, 0o600, 0o600, 0o644]);
    cluster.stop();
}
