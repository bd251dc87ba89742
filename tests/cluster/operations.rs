//! Tests the operator tools: the list of lost workers, team files, audit log tailing, the systemd
//! units, the Helm chart and the Prometheus alerts.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::common::lease::{SHORT_LEASE, set_lease};
use crate::common::roles::{create_certificates, start_coordinator, start_worker, write_config};
use crate::common::{
    RunningProcess, build_cli_command, cluster_up, eventually, free_ports, invoke_cli,
    invoke_cli_json, json_lines, new_scratch_dir, repo_path, run, spawn_cli, wait_for_workers,
};

fn read_repository_file(path: &str) -> String {
    fs::read_to_string(repo_path(path)).expect("readable")
}

/// Writes a coordinator config in which a leader waits only briefly for silent or absent workers.
fn write_coordinator_config(folder: &Path, node: usize, ports: &[u16], http_port: u16) -> PathBuf {
    let http_settings = format!("[http]\nlisten = \"127.0.0.1:{http_port}\"\n");
    let config =
        write_config(folder, &format!("c{node}"), node, ("127.0.0.1", ports), &http_settings);
    let text = fs::read_to_string(&config).expect("written");
    fs::write(&config, text.replace("[coordinator]\n", "[coordinator]\ngrace_period = \"3s\"\n"))
        .expect("written");
    set_lease(&config, SHORT_LEASE);
    config
}

#[test]
fn lost_workers_stay_listed_even_if_the_leader_fails_too() {
    let folder = &*new_scratch_dir();
    let ports = free_ports(1);
    create_certificates(folder);
    let config = &write_coordinator_config(folder, 1, &ports, 0);
    let mut leader = start_coordinator(config);
    let [w1, mut w2, mut w3] = ["w1", "w2", "w3"].map(|name| start_worker(folder, name, 1, &ports));
    wait_for_workers(config, 3);

    let wait_for_states = |states: &[&str]| {
        eventually(&format!("the states {states:?}"), || {
            let output = invoke_cli_json(config, &["workers", "--all"]);
            let workers = if output.code == 0 { json_lines(&output.stdout) } else { Vec::new() };
            workers
                .iter()
                .map(|it| it["state"].as_str().unwrap_or_default())
                .eq(states.iter().copied())
                .then(|| workers.clone())
        })
    };

    invoke_cli(config, &["workers", "--forget", "w2"]).expect_code(4);
    w1.stop();
    w2.kill();
    let killed_at_ms = api::now_ms();
    let last_seen_ms = wait_for_states(&["left", "lost", "attached"])[1]["last_seen_ms"].clone();
    assert!(
        (killed_at_ms - 60_000..killed_at_ms + 2_000)
            .contains(&last_seen_ms.as_u64().expect("a time")),
        "{last_seen_ms}"
    );

    leader.kill();
    w3.kill();
    let _leader = start_coordinator(config);
    assert_eq!(wait_for_states(&["left", "lost", "lost"])[1]["last_seen_ms"], last_seen_ms);
    assert_eq!(invoke_cli_json(config, &["workers"]).expect_code(0).stdout, "");
    let table = invoke_cli(config, &["workers", "--all"]).expect_code(0).stdout;
    assert!(table.contains("LAST SEEN") && table.matches(" ago").count() == 3, "{table}");

    let page = crate::console::fetch_console_page(config, "/");
    assert!(
        page.contains("2 workers are lost") && page.matches("Last seen").count() == 2,
        "{page}"
    );
    assert!(page.contains("worker-w3") && !page.contains("worker-w1"), "{page}");

    let _w2 = start_worker(folder, "w2", 1, &ports);
    invoke_cli(config, &["workers", "--forget", "w3"]).expect_code(0);
    invoke_cli(config, &["workers", "--forget", "w3"]).expect_code(3);
    wait_for_states(&["left", "attached"]);
}

#[test]
fn the_workers_of_a_stopped_cluster_are_not_lost() {
    let folder = new_scratch_dir();
    let dir = &folder.join("cluster");
    cluster_up(dir, &["--workers", "3"]).stop();
    let _cluster_process = cluster_up(dir, &[]);
    let workers = json_lines(&invoke_cli_json(dir, &["workers", "--all"]).expect_code(0).stdout);
    assert_eq!([&workers[1]["state"], &workers[2]["state"]], ["left", "left"]);
}

#[test]
fn a_team_file_creates_users_projects_and_quotas() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("cluster");
    let file = folder.join("team.toml");
    let _cluster_process = cluster_up(dir, &[]);

    let apply_as = |key: Option<&str>, text: &str, flags: &[&str]| {
        fs::write(&file, text).expect("written");
        let mut apply =
            build_cli_command(dir, &["--json", "team", "apply", file.to_str().expect("UTF-8")]);
        run(apply.args(flags).envs(key.map(|key| ("COHORT_KEY", key))))
    };
    let apply =
        |text: &str, flags: &[&str]| json_lines(&apply_as(None, text, flags).expect_code(0).stdout);
    let export = || invoke_cli(dir, &["team", "export"]).expect_code(0).stdout;

    let example = read_repository_file("examples/team/team.toml");
    let initial_export = export();
    let planned_changes = apply(&example, &["--dry-run"]);
    assert_eq!((planned_changes.len(), export()), (6, initial_export));
    assert_eq!(apply(&example, &["--without-roles"]), planned_changes);
    let vision = invoke_cli_json(dir, &["project", "list"]).expect_code(0).last_json();
    assert_eq!(
        (&vision["queue"]["gpus"], &vision["buckets"]),
        (&json!(8), &json!(["vision-images"]))
    );

    invoke_cli(dir, &["roles", "on", "--strict=false"]).expect_code(0);
    invoke_cli(dir, &["user", "set", "ann", "--subject", "issuer \"a\"\\b"]).expect_code(0);
    let previous_export = export();
    assert!(apply(&example, &[]).is_empty() && apply(&previous_export, &["--prune"]).is_empty());

    let create_key = |user: &str| {
        invoke_cli(dir, &["key", "create", "--user", user]).expect_code(0).stdout.trim().to_owned()
    };
    let ada_key = create_key("ada");
    let ann_key = create_key("ann");
    for (key, invalid_toml, code, expected) in [
        (None, "[users.bob]\nadmin = true", 2, "admin"),
        (None, "[users.bob]\nroles = { visoin = 'member' }", 2, "no project \\\"visoin\\\""),
        (
            None,
            "[users.bob]\nroles = { vision = 'owner' }",
            2,
            "expected viewer, member or approver",
        ),
        (None, "[projects.z]\nfolders = ['data']", 2, "expected an absolute path"),
        (None, "[projects.y]\nbuckets = ['b']\n[projects.z]\nbuckets = ['b']", 2, "listed twice"),
        (Some(&*ada_key), "[users.ada]", 2, "no longer be an administrator"),
        (Some(&*ann_key), "[users.ann]\nadministrator = true", 6, "cannot add project `first`"),
    ] {
        let error_output =
            apply_as(key, &format!("[projects.first]\n{invalid_toml}"), &[]).expect_code(code);
        assert!(error_output.stdout.contains(expected), "{error_output:?}");
    }

    apply_as(None, "", &["--prune"]).expect_code(2);
    assert_eq!(export(), previous_export);

    // Replace the last administrator. A project must be removed after the roles that refer to it.
    let updated_team = "[projects.vision]\nquota.gpus = 2\n[users.ann]\nroles.vision = 'approver'\n[users.zoe]\nadministrator = true";
    let changes = apply(updated_team, &["--prune"]);
    let format_change = |it: &Value| format!("{} {}", it["action"], it["name"]).replace('"', "");
    let summary = Vec::from_iter(changes.iter().map(format_change)).join(", ");
    assert_eq!(
        summary,
        "change vision, add zoe, change ann, remove ada, remove prometheus, remove speech"
    );
    assert!(changes[0]["details"].to_string().contains("quota.gpus = 2 (was 8)"), "{changes:?}");

    let ann = &invoke_cli_json(dir, &["team", "export"]).expect_code(0).last_json()["users"]["ann"];
    assert_eq!(*ann, json!({ "subject": "issuer \"a\"\\b", "roles": { "vision": "approver" } }));
    run(build_cli_command(dir, &["whoami"]).env("COHORT_KEY", ada_key)).expect_code(6);
}

#[test]
fn the_audit_log_is_followed_without_gaps_across_restarts() {
    let folder = &*new_scratch_dir();
    let ports = free_ports(1);
    create_certificates(folder);
    let config = &write_coordinator_config(folder, 1, &ports, 0);
    let mut leader = start_coordinator(config);

    let add_project =
        |name: &str| drop(invoke_cli(config, &["project", "add", name]).expect_code(0));
    let cursor = folder.join("audit.one");
    // The temporary file for the cursor `audit.one` must not be `audit.partial`, because
    // `audit.two` would use the same name. Block that path with a folder.
    fs::create_dir(folder.join("audit.partial")).expect("created");
    let cursor_args = ["audit", "--cursor", cursor.to_str().expect("UTF-8")];
    let entry_numbers =
        |text: &str| Vec::from_iter(json_lines(text).iter().filter_map(|it| it["number"].as_u64()));
    let read_new_entries =
        || entry_numbers(&invoke_cli_json(config, &cursor_args).expect_code(0).stdout);

    wait_for_workers(config, 0);
    add_project("a");
    // Verifying moves the entries to the store.
    invoke_cli(config, &["audit", "--verify"]).expect_code(0);
    add_project("b");
    assert_eq!((read_new_entries(), read_new_entries()), (vec![1, 2], vec![]));

    let mut cursor_follower = spawn_cli(config, &[&cursor_args[..], &["--follow"]].concat());
    let mut filtered_follower =
        spawn_cli(config, &["audit", "--follow", "--limit", "1", "--action", "apply"]);
    filtered_follower.wait_for("the newest entry", |entry| entry["number"] == 2);
    add_project("c");
    cursor_follower.wait_for("a new entry", |entry| entry["number"] == 3);

    leader.kill();
    let _leader = start_coordinator(config);
    wait_for_workers(config, 0);
    invoke_cli(config, &["project", "remove", "c"]).expect_code(0);
    invoke_cli(config, &["audit", "--verify"]).expect_code(0);
    add_project("d");
    for (follower, expected) in
        [(&mut cursor_follower, [3, 4, 5]), (&mut filtered_follower, [2, 3, 5])]
    {
        follower.wait_for("the last entry", |entry| entry["target"] == "project/d");
        assert_eq!(entry_numbers(&follower.lines_read().join("\n")), expected);
    }

    let saved_cursor = eventually("the cursor", || {
        fs::read_to_string(&cursor).ok().filter(|it| it.contains("project/d"))
    });
    cursor_follower.kill();
    add_project("e");
    assert_eq!(read_new_entries(), [6]);

    // Simulate a restore, after which the cursor's entry number refers to a different audit entry.
    fs::write(&cursor, saved_cursor.replace("project/d", "project/other")).expect("written");
    assert!(
        invoke_cli(config, &cursor_args)
            .expect_code(4)
            .stderr
            .contains("entry 5 does not match the last entry read:")
    );
    fs::write(&cursor, "notes").expect("written");
    invoke_cli(config, &cursor_args).expect_code(2);
    assert_eq!(fs::read_to_string(&cursor).expect("kept"), "notes");
}

#[test]
fn systemd_accepts_the_units() {
    if Command::new("systemd-analyze").arg("--version").output().is_err() {
        return eprintln!("SKIPPED: there is no systemd-analyze");
    }

    let folder = &*new_scratch_dir();
    let binary = env!("CARGO_BIN_EXE_cluster");
    for name in ["cohort@.service", "cohort-audit.service"] {
        let unit = read_repository_file(&format!("examples/launch/systemd/{name}"));
        fs::write(folder.join(name), unit.replace("/usr/local/bin/cluster", binary))
            .expect("written");
    }

    let mut verify = Command::new("systemd-analyze");
    verify.args([
        "verify",
        "./cohort@coordinator.service",
        "./cohort@worker.service",
        "./cohort-audit.service",
    ]);
    // An unknown setting only causes a warning, so check stderr too.
    let output = run(verify.current_dir(folder)).expect_code(0);
    assert!(!output.stderr.contains("cohort"), "{output:?}");
}

/// Returns the path of the Helm or Prometheus binary, or `None` if the test must be skipped.
fn find_tool(name: &str) -> Option<PathBuf> {
    let folder = std::env::var_os("COHORT_TEST_OPERATIONS");
    if folder.is_none() {
        eprintln!("SKIPPED: {name}: COHORT_TEST_OPERATIONS is not set");
    }
    Some(Path::new(&folder?).join(name))
}

/// `kubectl diff` fails if `cluster launch` would change what Helm has installed.
const HELM_INSTALL_SCRIPT: &str = r#"set -e
export HOME=$PWD
cluster example operations
store='s3://bucket/a"b: #{{ $c }}' files=.cohort/k8s
cluster launch k8s --store "$store" --image host/cohort --gpus 1
install() {
    "$HELM" upgrade --install cohort operations/helm --set-literal "store=$store" --set image=host/cohort,gpus=1 "$@" \
        --set-file token=$files/token,ca=$files/ca.pem,certificate=$files/host.pem,key=$files/host.key
}
install
kubectl diff --server-side --force-conflicts --filename k8s.yaml
if install --set worker=3 2>refused; then exit 1; fi
install --values values.json
kubectl get --output json statefulset/cohort-worker configmap/cohort >stored
"$HELM" uninstall cohort"#;

#[test]
fn the_helm_chart_installs_and_matches_the_launch_manifests() {
    let folder = &*new_scratch_dir();
    let Some(helm) = find_tool("helm") else { return };
    let Some(mut script_command) =
        crate::launch::command_with_server("kubernetes", folder, HELM_INSTALL_SCRIPT)
    else {
        return;
    };

    let values = json!({
        "httpSettings": "hosts = ['ml.example']", "settings": "[worker]\nslots = 3\n", "workers": 0, "privileged": true, "workerIdentities": "cohort-workers",
        "imagePullSecrets": [{ "name": "registry" }], "serviceAccountName": "cohort",
        "coordinatorSettings": "worker_lease = '20s'", "readOnlyCgroups": true,
        "coordinatorResources": { "requests": { "cpu": "1" } }, "coordinatorNodeSelector": { "pool": "small" },
        "workerResources": { "limits": { "memory": "8Gi" } }, "workerNodeSelector": { "pool": "gpus" },
        "workerTolerations": [{ "key": "nvidia.com/gpu", "operator": "Exists" }],
    });
    fs::write(folder.join("values.json"), values.to_string()).expect("written");

    let install_output = run(script_command.env("HELM", helm)).expect_code(0);
    assert!(!install_output.stderr.contains("Warning"), "{install_output:?}");
    assert!(
        fs::read_to_string(folder.join("refused"))
            .expect("written")
            .contains("'worker' not allowed")
    );

    let stored_objects: Value =
        serde_json::from_slice(&fs::read(folder.join("stored")).expect("written")).expect("JSON");
    let pod = &stored_objects["items"][0]["spec"]["template"]["spec"];
    let worker = &pod["containers"][0];
    assert_eq!(worker["resources"]["limits"], json!({ "memory": "8Gi", "nvidia.com/gpu": "1" }));
    assert_eq!(worker["securityContext"], json!({ "privileged": true }));
    let secret = &pod["volumes"][0]["projected"]["sources"][0]["secret"];
    assert_eq!(secret["items"], json!([{ "key": "ca.pem", "path": "ca.pem" }]), "no token");

    let config = stored_objects["items"][1]["data"]["cluster.toml"].as_str().expect("a text");
    let config: api::config::ClusterConfig = toml::from_str(config).expect("valid");
    assert_eq!(
        (config.store.uri.as_str(), config.worker.slots),
        ("s3://bucket/a\"b: #{{ $c }}", 3)
    );
    assert_eq!(config.http.hosts, ["ml.example"]);
    assert_eq!(config.coordinator.worker_lease.0.as_secs(), 20);
    assert!(!worker["env"].to_string().contains("COHORT_OWN_CGROUP"), "{worker}");
}

/// Returns the `data` field of a Prometheus response. HTTP/1.0 avoids chunked encoding.
fn query_prometheus(port: u16, path: &str) -> Option<Value> {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).ok()?;
    let mut response = String::new();
    socket.write_all(format!("GET /api/v1/{path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
    socket.read_to_string(&mut response).ok()?;
    let body: Value = serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()?;
    assert_eq!(body["status"], "success", "{path}: {body}");
    Some(body["data"].clone())
}

#[test]
fn prometheus_fires_the_alerts_and_has_data_for_the_dashboard() {
    let Some(prometheus) = find_tool("prometheus") else { return };
    let folder = &*new_scratch_dir();
    let ports = free_ports(3);
    // Three ports for the coordinators, one for the worker's metrics, and one for Prometheus.
    let http_ports = free_ports(5);
    create_certificates(folder);
    let configs =
        [1, 2, 3].map(|node| write_coordinator_config(folder, node, &ports, http_ports[node - 1]));
    let mut coordinators = configs.each_ref().map(|config| start_coordinator(config));
    let metrics_settings = format!("[worker]\nmetrics_listen = \"127.0.0.1:{}\"\n", http_ports[3]);
    let mut worker = crate::common::roles::start_worker_with_settings(
        folder,
        "w1",
        1,
        &ports,
        &metrics_settings,
    );
    let config = &configs[0];
    wait_for_workers(config, 1);

    invoke_cli(config, &["team", "apply", "examples/team/team.toml", "--without-roles"])
        .expect_code(0);
    invoke_cli(config, &["roles", "on", "--strict=false"]).expect_code(0);
    let key = invoke_cli(config, &["key", "create", "metrics", "--user", "prometheus"])
        .expect_code(0)
        .stdout;
    fs::write(folder.join("prometheus.key"), key).expect("written");
    fs::copy(folder.join("tls/ca.pem"), folder.join("ca.pem")).expect("copied");

    let targets = Vec::from_iter(http_ports[..4].iter().map(|port| format!("127.0.0.1:{port}")));
    let settings = read_repository_file("examples/monitoring/prometheus.yml")
        .replace("15s", "1s")
        .replace("https", "http");
    fs::write(
        folder.join("prometheus.yml"),
        settings.replace("c1:7080, c2:7080, c3:7080", &targets.join(", ")),
    )
    .expect("written");

    // Drop the `for:` delays, so that the alerts fire immediately.
    let rules = read_repository_file("examples/monitoring/alerts.yml");
    let rules = Vec::from_iter(rules.lines().filter(|line| !line.contains("for: ")));
    fs::write(folder.join("alerts.yml"), rules.join("\n")).expect("written");

    let mut server = Command::new(prometheus);
    let _server = RunningProcess::start(
        server.arg(format!("--web.listen-address=127.0.0.1:{}", http_ports[4])).current_dir(folder),
    );

    let get = |path: &str| query_prometheus(http_ports[4], path);
    let wait_for_alert = |name: &str| {
        eventually(name, || {
            get("alerts")?["alerts"]
                .as_array()?
                .iter()
                .find(|it| it["labels"]["alertname"] == name)
                .cloned()
        })
    };
    let has_data = |query: &str| {
        let response =
            get(&format!("query?query={}", utf8_percent_encode(query, NON_ALPHANUMERIC)))?;
        response["result"].get(0).map(drop)
    };

    let dashboard: Value =
        serde_json::from_str(&read_repository_file("examples/monitoring/dashboard.json"))
            .expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels").iter();
    let queries = panels.flat_map(|panel| panel["targets"].as_array().expect("targets"));
    let queries = queries.map(|target| {
        target["expr"]
            .as_str()
            .expect("a query")
            .replace("$job", "cohort")
            .replace("$__rate_interval", "1m")
    });

    // Queries about lost workers and backups have no data yet.
    let (failure_queries, healthy_queries): (Vec<_>, Vec<_>) =
        queries.partition(|it| it.contains("last_se") || it.contains("backup"));
    healthy_queries.iter().for_each(|query| eventually(query, || has_data(query)));
    eventually("all coordinators", || has_data("count(cohort_raft_node) == 3"));
    eventually("no alert", || (get("alerts")?["alerts"] == json!([])).then_some(()));

    worker.kill();
    let lost_alert = wait_for_alert("CohortWorkerLost");
    assert_eq!(
        (&lost_alert["labels"]["worker"], &lost_alert["state"]),
        (&json!("w1"), &json!("firing"))
    );
    assert!(
        lost_alert["annotations"]["description"].to_string().contains("last seen at 20"),
        "{lost_alert}"
    );
    assert_eq!(
        failure_queries.iter().filter_map(|query| has_data(query)).count(),
        1,
        "there is no backup"
    );

    // The backup fails because its destination contains other files.
    let destination = folder.display().to_string();
    let key = folder.join("backup.key");
    fs::write(&key, "a".repeat(64)).expect("written");
    invoke_cli(
        config,
        &["backup-schedule", "set", &destination, "--key-file", &key.to_string_lossy()],
    )
    .expect_code(5);
    assert_eq!(wait_for_alert("CohortBackupFailed")["labels"]["schedule"], "nightly");
    invoke_cli(config, &["stop", "nightly", "--kind", "backup-schedule"]).expect_code(0);
    assert_eq!(wait_for_alert("CohortBackupStopped")["labels"]["schedule"], "nightly");

    let leader = eventually("the leader", || {
        get("query?query=cohort_raft_leader")?["result"][0]["value"][1]
            .as_str()?
            .parse::<usize>()
            .ok()?
            .checked_sub(1)
    });
    coordinators[leader].kill();
    assert_eq!(wait_for_alert("CohortCoordinatorDown")["labels"]["instance"], targets[leader]);
    eventually("the next leader to know of it", || has_data("cohort_workers_lost == 1"));

    coordinators[(leader + 1) % 3].kill();
    assert_eq!(wait_for_alert("CohortNoLeader")["labels"]["job"], "cohort");

    let rules = get("rules").expect("an answer");
    assert!(
        rules["groups"][0]["rules"]
            .as_array()
            .expect("rules")
            .iter()
            .all(|it| it["health"] == "ok"),
        "{rules}"
    );
}
