//! Tests `cluster doctor` on hosts and clusters with deliberate misconfigurations and dummy
//! secrets.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::common::roles::{create_certificates, start_coordinator, start_worker, write_config};
use crate::common::{
    CommandOutput, RunningProcess, build_cli_command, free_ports, invoke_cli, invoke_cli_json,
    new_scratch_dir, run, spawn_cli, wait_for_workers,
};

/// Returns the hosts on which `check` finished with `state`.
fn hosts_in_state(report: &CommandOutput, check: &str, state: &str) -> Vec<String> {
    let report = report.last_json();
    let findings = report["findings"].as_array().expect("findings").iter();
    let matching_findings = findings.filter(|it| it["check"] == check && it["state"] == state);
    let hosts = matching_findings.flat_map(|it| it["hosts"].as_array().expect("hosts"));
    let mut hosts = Vec::from_iter(hosts.filter_map(Value::as_str).map(str::to_owned));
    hosts.sort();
    hosts
}

fn replace_in_file(file: &Path, old: &str, new: &str) {
    let text = fs::read_to_string(file).expect("a file");
    assert!(text.contains(old), "{text}");
    fs::write(file, text.replace(old, new)).expect("written");
}

#[test]
fn doctor_checks_every_host_and_detects_a_mismatched_store() {
    let folder = &*new_scratch_dir();
    let ports = free_ports(1);
    create_certificates(folder);
    let write_host_config = |name, extra_toml| {
        write_config(folder, name, 1, ("127.0.0.1", ports.as_slice()), extra_toml)
    };
    let config = write_host_config("c1", "[http]\nlisten = \"127.0.0.1:0\"\n");

    let host_report = invoke_cli_json(&config, &["doctor", "--host-only"]).expect_code(0);
    assert_eq!(hosts_in_state(&host_report, "certificates", "passed"), ["this host"]);
    assert!(!folder.join("store").exists() && !folder.join("c1").exists(), "it creates nothing");
    let offline_report = invoke_cli_json(&config, &["doctor"]).expect_code(5);
    assert_eq!(
        hosts_in_state(&offline_report, "addresses", "failed"),
        [format!("127.0.0.1:{}", ports[0])]
    );

    let _coordinator = start_coordinator(&config);
    let _worker_a = start_worker(folder, "a", 1, &ports);
    wait_for_workers(&config, 1);
    let healthy_report = invoke_cli_json(&config, &["doctor"]).expect_code(0);
    for check in ["certificates", "store", "clocks"] {
        assert_eq!(
            hosts_in_state(&healthy_report, check, "passed"),
            ["coordinator 1", "this host", "worker a"]
        );
    }
    assert_eq!(hosts_in_state(&healthy_report, "addresses", "passed"), ["coordinator 1"]);

    let wrong_store_config = write_host_config("b", "");
    replace_in_file(&wrong_store_config, "/store\"", "/another\"");
    let _worker_b = spawn_cli(&wrong_store_config, &["worker", "--slots", "1", "--name", "b"]);
    wait_for_workers(&config, 2);
    let report = invoke_cli_json(&config, &["doctor"]).expect_code(5);
    assert_eq!(hosts_in_state(&report, "store", "failed"), ["worker b"]);
    let leftover_probes = fs::read_dir(folder.join("store/probe")).into_iter().flatten().count();
    assert_eq!(leftover_probes, 0, "objects of the tests are left");

    // A non-admin member sees no more about the hosts than `cluster workers` shows.
    invoke_cli(&config, &["user", "add", "ann", "--without-roles"]).expect_code(0);
    let key =
        invoke_cli_json(&config, &["key", "create", "--user", "ann"]).expect_code(0).last_json();
    let mut member_command = build_cli_command(&config, &["--json", "doctor"]);
    member_command.env("COHORT_KEY", key["key"].as_str().expect("a key"));
    let member_report = crate::common::eventually("the worker fails its check", || {
        Some(run(&mut member_command)).filter(|output| output.code == 1)
    });
    assert_eq!(hosts_in_state(&member_report, "workers", "failed"), ["worker b"]);
    assert!(hosts_in_state(&member_report, "store", "failed").is_empty(), "{member_report:?}");
    assert_eq!(hosts_in_state(&member_report, "store", "passed"), ["this host"]);
    assert!(member_report.stdout.contains("cluster roles on --strict"), "{member_report:?}");

    for bucket in ["backups", "closed", "cohort", "of-vision", "stray"] {
        fs::create_dir_all(folder.join("store/buckets").join(bucket)).expect("a bucket");
    }
    for line in [
        "user add ada --administrator",
        "project add vision --bucket of-vision",
        "roles on --strict=false",
        "roles close s3://closed",
        "roles close s3://backups/monday",
    ] {
        invoke_cli(&config, &Vec::from_iter(line.split(' '))).expect_code(0);
    }
    let stdout = invoke_cli(&config, &["doctor"]).expect_code(5).stdout;
    assert!(stdout.contains("; found s3://backups (except monday/), s3://stray\n"), "{stdout}");

    // A certificate from a different CA is rejected.
    fs::create_dir(folder.join("other")).expect("a folder");
    create_certificates(&folder.join("other"));
    let untrusted_config = write_host_config("stranger", "");
    replace_in_file(&untrusted_config, "/tls/host.", "/other/tls/host.");
    let rejection = invoke_cli(&untrusted_config, &["doctor", "--host-only"]).expect_code(6).stdout;
    assert!(rejection.contains("to do: check the paths in [tls]"), "{rejection}");
}

#[test]
fn the_cluster_up_config_can_be_checked_before_and_after_startup() {
    let folder = &*new_scratch_dir();
    fs::write(folder.join("up.toml"), "[http]\nlisten = \"127.0.0.1:0\"\n").expect("written");
    let command_with_config = |args: &[&str]| {
        let mut invocation = build_cli_command(Path::new("up.toml"), args);
        invocation.current_dir(folder);
        invocation
    };

    let host_report =
        run(&mut command_with_config(&["--json", "doctor", "--host-only"])).expect_code(0);
    assert_eq!(hosts_in_state(&host_report, "settings", "warning"), ["this host"]);

    let mut cluster =
        RunningProcess::start(&mut command_with_config(&["--json", "up", "--port", "0"]));
    cluster.wait_for("up", |event| event["event"] == "up");
    let report = run(&mut command_with_config(&["--json", "doctor"])).expect_code(0);
    assert_eq!(hosts_in_state(&report, "addresses", "passed"), ["coordinator 1"]);
    cluster.stop();
}

#[test]
fn a_support_bundle_contains_no_secrets() {
    let folder = &*new_scratch_dir();
    create_certificates(folder);
    let extra_toml = r#"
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
    let config = write_config(folder, "c1", 1, ("127.0.0.1", &[1][..]), extra_toml);
    fs::create_dir(folder.join("store")).expect("a folder");
    fs::write(folder.join("tls/token"), "planted-token\n").expect("written");
    let key = fs::read_to_string(folder.join("tls/host.key")).expect("a key");
    let key_line = key.lines().nth(1).expect("a line").to_owned();

    let create_and_check_bundle = |exit_code: i32| {
        let mut doctor = build_cli_command(&config, &["doctor", "--host-only", "--bundle"]);
        for name in ["HF_TOKEN", "AWS_SECRET_ACCESS_KEY", "UV_INDEX_URL", "COHORT_OTHER"] {
            doctor.env(name, format!("planted-{name}"));
        }
        run(doctor.current_dir(folder)).expect_code(exit_code);

        let text = fs::read_to_string(folder.join("cohort-doctor.json")).expect("a bundle");
        assert!(!text.contains("planted") && !text.contains(&key_line), "{text}");
        // The key must not appear as a byte array either (45 is the `-` of a PEM header).
        assert!(!text.contains("45, 45"), "{text}");
        serde_json::from_str::<Value>(&text).expect("JSON")
    };

    let report = create_and_check_bundle(5);
    assert_eq!(report["settings"]["store"]["s3"]["region"], "far-away");
    assert!(report["facts"]["own"]["store_error"].is_string(), "{report}");
    assert!(report["variables"].as_array().expect("names").contains(&"HF_TOKEN".into()));

    // A user may pass the config file to `--bundle` by mistake. The bundle must not overwrite that
    // file.
    let settings = fs::read(&config).expect("settings");
    run(build_cli_command(&config, &["doctor", "--host-only", "--bundle"]).arg(&config))
        .expect_code(2);
    assert_eq!(fs::read(&config).expect("settings"), settings);

    // Parse errors quote their input, which must not leak into the bundle.
    fs::write(folder.join("tls/host.key"), key.replace('\n', " ")).expect("written");
    create_and_check_bundle(6);
    replace_in_file(&config, "region = \"far-away\"", "allow_http = \"planted-misplaced\"");
    create_and_check_bundle(2);
}
