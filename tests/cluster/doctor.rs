//! `cluster doctor` on hosts and clusters with planted faults and secrets.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::common::roles::{make_certificates, start_coordinator, start_worker, write_config};
use crate::common::{
    Finished, Running, ask, ask_json, command, free_ports, run, scratch, start, wait_for_workers,
};

/// The hosts for which a check has ended in this state.
fn hosts(report: &Finished, check: &str, state: &str) -> Vec<String> {
    let report = report.last_json();
    let all = report["findings"].as_array().expect("findings").iter();
    let found = all.filter(|it| it["check"] == check && it["state"] == state);
    let hosts = found.flat_map(|it| it["hosts"].as_array().expect("hosts"));
    let mut hosts = Vec::from_iter(hosts.filter_map(Value::as_str).map(str::to_owned));
    hosts.sort();
    hosts
}

fn edit(file: &Path, old: &str, new: &str) {
    let text = fs::read_to_string(file).expect("a file");
    assert!(text.contains(old), "{text}");
    fs::write(file, text.replace(old, new)).expect("written");
}

#[test]
fn every_host_of_a_cluster_is_examined_and_one_with_another_store_is_found() {
    let (folder, ports) = (&*scratch(), free_ports(1));
    make_certificates(folder);
    let write = |name, more| write_config(folder, name, 1, ("127.0.0.1", ports.as_slice()), more);
    let config = write("c1", "[http]\nlisten = \"127.0.0.1:0\"\n");
    let before = ask_json(&config, &["doctor", "--host-only"]).expect_code(0);
    assert_eq!(hosts(&before, "certificates", "passed"), ["this host"]);
    assert!(!folder.join("store").exists() && !folder.join("c1").exists(), "it creates nothing");
    let down = ask_json(&config, &["doctor"]).expect_code(5);
    assert_eq!(hosts(&down, "addresses", "failed"), [format!("127.0.0.1:{}", ports[0])]);

    let _coordinator = start_coordinator(&config);
    let _first = start_worker(folder, "a", 1, &ports);
    wait_for_workers(&config, 1);
    let healthy = ask_json(&config, &["doctor"]).expect_code(0);
    for check in ["certificates", "store", "clocks"] {
        assert_eq!(hosts(&healthy, check, "passed"), ["coordinator 1", "this host", "worker a"]);
    }
    assert_eq!(hosts(&healthy, "addresses", "passed"), ["coordinator 1"]);

    let apart = write("b", "");
    edit(&apart, "/store\"", "/another\"");
    let _second = start(&apart, &["worker", "--slots", "1", "--name", "b"]);
    wait_for_workers(&config, 2);
    let found = ask_json(&config, &["doctor"]).expect_code(5);
    assert_eq!(hosts(&found, "store", "failed"), ["worker b"]);
    let left = fs::read_dir(folder.join("store/probe")).into_iter().flatten().count();
    assert_eq!(left, 0, "objects of the tests are left");

    // A member learns no more about the hosts than `cluster workers` says.
    ask(&config, &["user", "add", "ann"]).expect_code(0);
    let key = ask_json(&config, &["key", "create", "--user", "ann"]).expect_code(0).last_json();
    let mut member = command(&config, &["--json", "doctor"]);
    member.env("COHORT_KEY", key["key"].as_str().expect("a key"));
    let member = crate::common::eventually("the worker fails its check", || {
        Some(run(&mut member)).filter(|finished| finished.code == 1)
    });
    assert_eq!(hosts(&member, "workers", "failed"), ["worker b"]);
    assert!(hosts(&member, "store", "failed").is_empty(), "{member:?}");
    assert_eq!(hosts(&member, "store", "passed"), ["this host"]);
    assert!(member.stdout.contains("cluster roles on --strict"), "{member:?}");

    for bucket in ["backups", "closed", "cohort", "of-vision", "stray"] {
        fs::create_dir_all(folder.join("store/buckets").join(bucket)).expect("a bucket");
    }
    for line in [
        "user add ada --administrator",
        "project add vision --bucket of-vision",
        "roles on",
        "roles close s3://closed",
        "roles close s3://backups/monday",
    ] {
        ask(&config, &Vec::from_iter(line.split(' '))).expect_code(0);
    }
    let told = ask(&config, &["doctor"]).expect_code(5).stdout;
    assert!(told.contains("; found s3://backups (except monday/), s3://stray\n"), "{told}");

    // The certificate of another authority.
    fs::create_dir(folder.join("other")).expect("a folder");
    make_certificates(&folder.join("other"));
    let stranger = write("stranger", "");
    edit(&stranger, "/tls/host.", "/other/tls/host.");
    let refused = ask(&stranger, &["doctor", "--host-only"]).expect_code(6).stdout;
    assert!(refused.contains("to do: check the paths in [tls]"), "{refused}");
}

#[test]
fn the_file_of_cluster_up_can_be_checked_before_and_while_it_runs() {
    let folder = &*scratch();
    fs::write(folder.join("up.toml"), "[http]\nlisten = \"127.0.0.1:0\"\n").expect("written");
    let with_file = |args: &[&str]| {
        let mut line = command(Path::new("up.toml"), args);
        line.current_dir(folder);
        line
    };
    let before = run(&mut with_file(&["--json", "doctor", "--host-only"])).expect_code(0);
    assert_eq!(hosts(&before, "settings", "warning"), ["this host"]);
    let mut cluster = Running::start(&mut with_file(&["--json", "up", "--port", "0"]));
    cluster.wait_for("up", |event| event["event"] == "up");
    let found = run(&mut with_file(&["--json", "doctor"])).expect_code(0);
    assert_eq!(hosts(&found, "addresses", "passed"), ["coordinator 1"]);
    cluster.stop();
}

#[test]
fn a_bundle_has_none_of_the_secrets_of_its_host() {
    let folder = &*scratch();
    make_certificates(folder);
    let more = r#"
        [store.s3]
        endpoint = "http://ann:planted-url@127.0.0.1:1/?sig=planted-query"
        region = "far-away"
        access_key_id = "planted-id"
        secret_access_key = "planted/secret"
        session_token = "planted-session"
        [store.azure]
        access_key = "planted-azure"
        sas_token = "sv=1&sig=planted-sas"
        [store.encryption]
        key_command = ["sh", "-c", "echo $0 $HF_TOKEN >&2; exit 1", "planted-argument"]
        [features]
        valkey = "redis://:planted-valkey@127.0.0.1:1"
        [openid]
        issuer = "http://127.0.0.1:1"
        client_id = "console"
        client_secret = "planted-openid"
    "#;
    let config = write_config(folder, "c1", 1, ("127.0.0.1", &[1][..]), more);
    fs::create_dir(folder.join("store")).expect("a folder");
    fs::write(folder.join("tls/token"), "planted-token\n").expect("written");
    let key = fs::read_to_string(folder.join("tls/host.key")).expect("a key");
    let key_line = key.lines().nth(1).expect("a line").to_owned();
    let bundle = |code: i32| {
        let mut doctor = command(&config, &["doctor", "--host-only", "--bundle"]);
        for name in ["HF_TOKEN", "AWS_SECRET_ACCESS_KEY", "UV_INDEX_URL", "COHORT_OTHER"] {
            doctor.env(name, format!("planted-{name}"));
        }
        run(doctor.current_dir(folder)).expect_code(code);
        let text = fs::read_to_string(folder.join("cohort-doctor.json")).expect("a bundle");
        assert!(!text.contains("planted") && !text.contains(&key_line), "{text}");
        // Nor the bytes of a key as numbers.
        assert!(!text.contains("45, 45"), "{text}");
        serde_json::from_str::<Value>(&text).expect("JSON")
    };
    let found = bundle(5);
    assert_eq!(found["settings"]["store"]["s3"]["region"], "far-away");
    assert!(found["facts"]["own"]["store_error"].is_string(), "{found}");
    assert!(found["variables"].as_array().expect("names").contains(&"HF_TOKEN".into()));

    // A slip for `--bundle --config FILE`.
    let settings = fs::read(&config).expect("settings");
    run(command(&config, &["doctor", "--host-only", "--bundle"]).arg(&config)).expect_code(2);
    assert_eq!(fs::read(&config).expect("settings"), settings);

    // Errors quote what they cannot read.
    fs::write(folder.join("tls/host.key"), key.replace('\n', " ")).expect("written");
    bundle(6);
    edit(&config, "region = \"far-away\"", "allow_http = \"planted-misplaced\"");
    bundle(2);
}
