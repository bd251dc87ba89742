//! What operators use: lost workers, the team's file, following the audit log, the units, the chart and the alerts.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::common::roles::{make_certificates, start_coordinator, start_worker, write_config};
use crate::common::{
    Running, ask, ask_json, command, eventually, free_ports, json_lines, repository, run, scratch,
    start, up, wait_for_workers,
};

fn read(path: &str) -> String {
    fs::read_to_string(repository(path)).expect("readable")
}

/// The settings of a coordinator that does not wait long for the workers of a former leader.
fn coordinator(folder: &Path, node: usize, ports: &[u16], http: u16) -> PathBuf {
    let more = format!("[http]\nlisten = \"127.0.0.1:{http}\"\n");
    let config = write_config(folder, &format!("c{node}"), node, ("127.0.0.1", ports), &more);
    let text = fs::read_to_string(&config).expect("written");
    fs::write(&config, text.replace("[coordinator]\n", "[coordinator]\ngrace_period = \"3s\"\n"))
        .expect("written");
    config
}

#[test]
fn lost_workers_stay_listed_also_if_the_leader_is_lost_with_them() {
    let (folder, ports) = (&*scratch(), free_ports(1));
    make_certificates(folder);
    let config = &coordinator(folder, 1, &ports, 0);
    let mut leader = start_coordinator(config);
    let [w1, mut w2, mut w3] = ["w1", "w2", "w3"].map(|name| start_worker(folder, name, 1, &ports));
    wait_for_workers(config, 3);
    let wait_for = |states: &[&str]| {
        eventually(&format!("the states {states:?}"), || {
            let listed = ask_json(config, &["workers", "--all"]);
            let all = if listed.code == 0 { json_lines(&listed.stdout) } else { Vec::new() };
            all.iter()
                .map(|it| it["state"].as_str().unwrap_or_default())
                .eq(states.iter().copied())
                .then(|| all.clone())
        })
    };
    ask(config, &["workers", "--forget", "w2"]).expect_code(4);
    w1.stop();
    w2.kill();
    let killed = api::now_ms();
    let seen = wait_for(&["left", "lost", "attached"])[1]["last_seen_ms"].clone();
    assert!((killed - 60_000..killed + 2_000).contains(&seen.as_u64().expect("a time")), "{seen}");

    leader.kill();
    w3.kill();
    let _leader = start_coordinator(config);
    assert_eq!(wait_for(&["left", "lost", "lost"])[1]["last_seen_ms"], seen);
    assert_eq!(ask_json(config, &["workers"]).expect_code(0).stdout, "");
    let table = ask(config, &["workers", "--all"]).expect_code(0).stdout;
    assert!(table.contains("LAST SEEN") && table.matches(" ago").count() == 3, "{table}");
    let page = crate::console::page(config, "/");
    assert!(
        page.contains("2 workers are lost") && page.matches("Last seen").count() == 2,
        "{page}"
    );
    assert!(page.contains("worker-w3") && !page.contains("worker-w1"), "{page}");

    let _w2 = start_worker(folder, "w2", 1, &ports);
    ask(config, &["workers", "--forget", "w3"]).expect_code(0);
    ask(config, &["workers", "--forget", "w3"]).expect_code(3);
    wait_for(&["left", "attached"]);
}

#[test]
fn the_workers_of_a_stopped_cluster_are_not_lost() {
    let folder = scratch();
    let dir = &folder.join("cluster");
    up(dir, &["--workers", "3"]).stop();
    let _up = up(dir, &[]);
    let all = json_lines(&ask_json(dir, &["workers", "--all"]).expect_code(0).stdout);
    assert_eq!([&all[1]["state"], &all[2]["state"]], ["left", "left"]);
}

#[test]
fn a_file_makes_users_projects_and_quotas() {
    let folder = &*scratch();
    let (dir, file) = (&folder.join("cluster"), folder.join("team.toml"));
    let _up = up(dir, &[]);
    let apply_as = |key: Option<&str>, text: &str, flags: &[&str]| {
        fs::write(&file, text).expect("written");
        let mut apply = command(dir, &["--json", "team", "apply", file.to_str().expect("UTF-8")]);
        run(apply.args(flags).envs(key.map(|key| ("COHORT_KEY", key))))
    };
    let apply =
        |text: &str, flags: &[&str]| json_lines(&apply_as(None, text, flags).expect_code(0).stdout);
    let export = || ask(dir, &["team", "export"]).expect_code(0).stdout;
    let (example, empty) = (read("examples/team/team.toml"), export());
    let planned = apply(&example, &["--dry-run"]);
    assert_eq!((planned.len(), export()), (6, empty));
    assert_eq!(apply(&example, &[]), planned);
    let vision = ask_json(dir, &["project", "list"]).expect_code(0).last_json();
    assert_eq!(
        (&vision["queue"]["gpus"], &vision["buckets"]),
        (&json!(8), &json!(["vision-images"]))
    );

    ask(dir, &["roles", "on"]).expect_code(0);
    ask(dir, &["user", "set", "ann", "--subject", "issuer \"a\"\\b"]).expect_code(0);
    let before = export();
    assert!(apply(&example, &[]).is_empty() && apply(&before, &["--prune"]).is_empty());
    let key = |user: &str| {
        ask(dir, &["key", "create", "--user", user]).expect_code(0).stdout.trim().to_owned()
    };
    let (ada, ann) = (key("ada"), key("ann"));
    for (key, mistake, code, expected) in [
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
        (Some(&*ada), "[users.ada]", 2, "no longer be an administrator"),
        (Some(&*ann), "[users.ann]\nadministrator = true", 6, "cannot add project `first`"),
    ] {
        let refused = apply_as(key, &format!("[projects.first]\n{mistake}"), &[]).expect_code(code);
        assert!(refused.stdout.contains(expected), "{refused:?}");
    }
    apply_as(None, "", &["--prune"]).expect_code(2);
    assert_eq!(export(), before);

    // The last administrator is replaced, and a project goes after the roles in it.
    let next = "[projects.vision]\nquota.gpus = 2\n[users.ann]\nroles.vision = 'approver'\n[users.zoe]\nadministrator = true";
    let changes = apply(next, &["--prune"]);
    let shown = |it: &Value| format!("{} {}", it["action"], it["name"]).replace('"', "");
    let shown = Vec::from_iter(changes.iter().map(shown)).join(", ");
    assert_eq!(
        shown,
        "change vision, add zoe, change ann, remove ada, remove prometheus, remove speech"
    );
    assert!(changes[0]["details"].to_string().contains("quota.gpus = 2 (was 8)"), "{changes:?}");
    let ann = &ask_json(dir, &["team", "export"]).expect_code(0).last_json()["users"]["ann"];
    assert_eq!(*ann, json!({ "subject": "issuer \"a\"\\b", "roles": { "vision": "approver" } }));
    run(command(dir, &["whoami"]).env("COHORT_KEY", ada)).expect_code(6);
}

#[test]
fn the_audit_log_is_followed_without_gaps_across_restarts() {
    let (folder, ports) = (&*scratch(), free_ports(1));
    make_certificates(folder);
    let config = &coordinator(folder, 1, &ports, 0);
    let mut leader = start_coordinator(config);
    let add = |name: &str| drop(ask(config, &["project", "add", name]).expect_code(0));
    let cursor = folder.join("audit.one");
    // Otherwise two cursors would share one temporary file.
    fs::create_dir(folder.join("audit.partial")).expect("created");
    let with_cursor = ["audit", "--cursor", cursor.to_str().expect("UTF-8")];
    let numbers =
        |text: &str| Vec::from_iter(json_lines(text).iter().filter_map(|it| it["number"].as_u64()));
    let new = || numbers(&ask_json(config, &with_cursor).expect_code(0).stdout);
    wait_for_workers(config, 0);
    add("a");
    // This moves the entries to the store.
    ask(config, &["audit", "--verify"]).expect_code(0);
    add("b");
    assert_eq!((new(), new()), (vec![1, 2], vec![]));

    let mut all = start(config, &[&with_cursor[..], &["--follow"]].concat());
    let mut some = start(config, &["audit", "--follow", "--limit", "1", "--action", "apply"]);
    some.wait_for("the newest entry", |entry| entry["number"] == 2);
    add("c");
    all.wait_for("a new entry", |entry| entry["number"] == 3);
    leader.kill();
    let _leader = start_coordinator(config);
    wait_for_workers(config, 0);
    ask(config, &["project", "remove", "c"]).expect_code(0);
    ask(config, &["audit", "--verify"]).expect_code(0);
    add("d");
    for (follower, expected) in [(&mut all, [3, 4, 5]), (&mut some, [2, 3, 5])] {
        follower.wait_for("the last entry", |entry| entry["target"] == "project/d");
        assert_eq!(numbers(&follower.seen().join("\n")), expected);
    }
    let saved = eventually("the cursor", || {
        fs::read_to_string(&cursor).ok().filter(|it| it.contains("project/d"))
    });
    all.kill();
    add("e");
    assert_eq!(new(), [6]);

    // After a restore, a number can belong to another entry.
    fs::write(&cursor, saved.replace("project/d", "project/other")).expect("written");
    assert!(ask(config, &with_cursor).expect_code(4).stderr.contains("entry 5 of the audit log"));
    fs::write(&cursor, "notes").expect("written");
    ask(config, &with_cursor).expect_code(2);
    assert_eq!(fs::read_to_string(&cursor).expect("kept"), "notes");
}

#[test]
fn systemd_accepts_the_units() {
    if Command::new("systemd-analyze").arg("--version").output().is_err() {
        return eprintln!("SKIPPED: there is no systemd-analyze");
    }
    let folder = &*scratch();
    let program = env!("CARGO_BIN_EXE_cluster");
    for name in ["cohort@.service", "cohort-audit.service"] {
        let unit = read(&format!("examples/launch/systemd/{name}"));
        fs::write(folder.join(name), unit.replace("/usr/local/bin/cluster", program))
            .expect("written");
    }
    let mut verify = Command::new("systemd-analyze");
    verify.args([
        "verify",
        "./cohort@coordinator.service",
        "./cohort@worker.service",
        "./cohort-audit.service",
    ]);
    // It only warns of a setting that it does not know.
    let verified = run(verify.current_dir(folder)).expect_code(0);
    assert!(!verified.stderr.contains("cohort"), "{verified:?}");
}

/// Helm or Prometheus.
fn tool(name: &str) -> Option<PathBuf> {
    let folder = std::env::var_os("COHORT_TEST_OPERATIONS");
    if folder.is_none() {
        eprintln!("SKIPPED: {name}: COHORT_TEST_OPERATIONS is not set");
    }
    Some(Path::new(&folder?).join(name))
}

/// `kubectl diff` fails if `cluster launch` would change what Helm has installed.
const CHART_ROUND: &str = r#"set -e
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
fn helm_installs_the_chart_and_launch_writes_the_same() {
    let folder = &*scratch();
    let Some(helm) = tool("helm") else { return };
    let Some(mut round) = crate::launch::beside("kubernetes", folder, CHART_ROUND) else { return };
    let values = json!({
        "httpSettings": "hosts = ['ml.example']", "settings": "[worker]\nslots = 3\n", "workers": 0, "privileged": true, "workerIdentities": "cohort-workers",
        "imagePullSecrets": [{ "name": "registry" }], "serviceAccountName": "cohort",
        "coordinatorResources": { "requests": { "cpu": "1" } }, "coordinatorNodeSelector": { "pool": "small" },
        "workerResources": { "limits": { "memory": "8Gi" } }, "workerNodeSelector": { "pool": "gpus" },
        "workerTolerations": [{ "key": "nvidia.com/gpu", "operator": "Exists" }],
    });
    fs::write(folder.join("values.json"), values.to_string()).expect("written");
    let installed = run(round.env("HELM", helm)).expect_code(0);
    assert!(!installed.stderr.contains("Warning"), "{installed:?}");
    assert!(
        fs::read_to_string(folder.join("refused"))
            .expect("written")
            .contains("'worker' not allowed")
    );
    let stored: Value =
        serde_json::from_slice(&fs::read(folder.join("stored")).expect("written")).expect("JSON");
    let pod = &stored["items"][0]["spec"]["template"]["spec"];
    let worker = &pod["containers"][0];
    assert_eq!(worker["resources"]["limits"], json!({ "memory": "8Gi", "nvidia.com/gpu": "1" }));
    assert_eq!(worker["securityContext"], json!({ "privileged": true }));
    let secret = &pod["volumes"][0]["projected"]["sources"][0]["secret"];
    assert_eq!(secret["items"], json!([{ "key": "ca.pem", "path": "ca.pem" }]), "no token");
    let config = stored["items"][1]["data"]["cluster.toml"].as_str().expect("a text");
    let config: api::config::ClusterConfig = toml::from_str(config).expect("valid");
    assert_eq!(
        (config.store.uri.as_str(), config.worker.slots),
        ("s3://bucket/a\"b: #{{ $c }}", 3)
    );
    assert_eq!(config.http.hosts, ["ml.example"]);
}

/// The `data` of an answer of Prometheus. With HTTP/1.0, it comes in one piece.
fn ask_prometheus(port: u16, path: &str) -> Option<Value> {
    let (mut socket, mut answer) = (TcpStream::connect(("127.0.0.1", port)).ok()?, String::new());
    socket.write_all(format!("GET /api/v1/{path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
    socket.read_to_string(&mut answer).ok()?;
    let body: Value = serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()?;
    assert_eq!(body["status"], "success", "{path}: {body}");
    Some(body["data"].clone())
}

#[test]
fn prometheus_raises_the_alerts_and_answers_the_dashboard() {
    let Some(prometheus) = tool("prometheus") else { return };
    let (folder, ports, http) = (&*scratch(), free_ports(3), free_ports(5));
    make_certificates(folder);
    let configs = [1, 2, 3].map(|node| coordinator(folder, node, &ports, http[node - 1]));
    let mut coordinators = configs.each_ref().map(|config| start_coordinator(config));
    let metrics = format!("[worker]\nmetrics_listen = \"127.0.0.1:{}\"\n", http[3]);
    let mut worker = crate::common::roles::start_worker_with(folder, "w1", 1, &ports, &metrics);
    let config = &configs[0];
    wait_for_workers(config, 1);
    ask(config, &["team", "apply", "examples/team/team.toml"]).expect_code(0);
    ask(config, &["roles", "on"]).expect_code(0);
    let key =
        ask(config, &["key", "create", "metrics", "--user", "prometheus"]).expect_code(0).stdout;
    fs::write(folder.join("prometheus.key"), key).expect("written");
    fs::copy(folder.join("tls/ca.pem"), folder.join("ca.pem")).expect("copied");
    let targets = Vec::from_iter(http[..4].iter().map(|port| format!("127.0.0.1:{port}")));
    let settings =
        read("examples/monitoring/prometheus.yml").replace("15s", "1s").replace("https", "http");
    fs::write(
        folder.join("prometheus.yml"),
        settings.replace("c1:7080, c2:7080, c3:7080", &targets.join(", ")),
    )
    .expect("written");
    // The same rules, without their minutes of waiting.
    let rules = read("examples/monitoring/alerts.yml");
    let rules = Vec::from_iter(rules.lines().filter(|line| !line.contains("for: ")));
    fs::write(folder.join("alerts.yml"), rules.join("\n")).expect("written");
    let mut server = Command::new(prometheus);
    let _server = Running::start(
        server.arg(format!("--web.listen-address=127.0.0.1:{}", http[4])).current_dir(folder),
    );
    let get = |path: &str| ask_prometheus(http[4], path);
    let alert = |name: &str| {
        eventually(name, || {
            get("alerts")?["alerts"]
                .as_array()?
                .iter()
                .find(|it| it["labels"]["alertname"] == name)
                .cloned()
        })
    };
    let has_data = |query: &str| {
        let found = get(&format!("query?query={}", utf8_percent_encode(query, NON_ALPHANUMERIC)))?;
        found["result"].get(0).map(drop)
    };
    let dashboard: Value =
        serde_json::from_str(&read("examples/monitoring/dashboard.json")).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels").iter();
    let queries = panels.flat_map(|panel| panel["targets"].as_array().expect("targets"));
    let queries = queries.map(|it| {
        it["expr"]
            .as_str()
            .expect("a query")
            .replace("$job", "cohort")
            .replace("$__rate_interval", "1m")
    });
    let (later, now): (Vec<_>, Vec<_>) =
        queries.partition(|it| it.contains("last_se") || it.contains("backup"));
    now.iter().for_each(|query| eventually(query, || has_data(query)));
    eventually("all coordinators", || has_data("count(cohort_raft_node) == 3"));
    eventually("no alert", || (get("alerts")?["alerts"] == json!([])).then_some(()));

    worker.kill();
    let lost = alert("CohortWorkerLost");
    assert_eq!((&lost["labels"]["worker"], &lost["state"]), (&json!("w1"), &json!("firing")));
    assert!(lost["annotations"]["description"].to_string().contains("last seen at 20"), "{lost}");
    assert_eq!(later.iter().filter_map(|query| has_data(query)).count(), 1, "there is no backup");

    // Its place has other files.
    let (place, key) = (folder.display().to_string(), folder.join("backup.key"));
    fs::write(&key, "a".repeat(64)).expect("written");
    ask(config, &["backup-schedule", "set", &place, "--key-file", &key.to_string_lossy()])
        .expect_code(5);
    assert_eq!(alert("CohortBackupFailed")["labels"]["schedule"], "nightly");
    ask(config, &["stop", "nightly", "--kind", "backup-schedule"]).expect_code(0);
    assert_eq!(alert("CohortBackupStopped")["labels"]["schedule"], "nightly");

    let leader = eventually("the leader", || {
        get("query?query=cohort_raft_leader")?["result"][0]["value"][1]
            .as_str()?
            .parse::<usize>()
            .ok()?
            .checked_sub(1)
    });
    coordinators[leader].kill();
    assert_eq!(alert("CohortCoordinatorDown")["labels"]["instance"], targets[leader]);
    eventually("the next leader to know of it", || has_data("cohort_workers_lost == 1"));
    coordinators[(leader + 1) % 3].kill();
    assert_eq!(alert("CohortNoLeader")["labels"]["job"], "cohort");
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
