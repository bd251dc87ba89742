//! No project can read an unclaimed bucket. Workers and tasks get short-lived keys for S3: MinIO issues them, and
//! enforces their policies.

use std::fs;
use std::net::TcpStream;
use std::process::Command;

use api::config::ClusterConfig;
use api::protocol::tenant::Tenant;
use serde_json::{Value, json};

use crate::common::moto::{self, Moto};
use crate::common::network::own_network;
use crate::common::roles::{make_certificates, start_coordinator, write_config};
use crate::common::{
    Running, ask, assert_nowhere, command, eventually, free_ports, run, scratch, start, try_http,
    up, wait_for_leader, wait_for_workers,
};

const SECRET: &str = "secret-of-the-store";
/// Prints the object `$0`, with the credentials of a job.
const GET: &str = r#"curl -sS --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
    -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$AWS_ENDPOINT_URL/$0""#;

const PIPELINE: &str = r#"
name = "p"
steps.one.run = { command = "cp $CLUSTER_DATA_IN $CLUSTER_OUTPUT_DIR", data.in = "s3://vision/t.csv" }
steps.two.run = { command = "grep a,b,y $CLUSTER_DATA_IN/t.csv", data.in = "{steps.one.output}" }
steps.score.transform = { model = "{steps.fit.model}", data = "{steps.one.output}/t.csv" }
[steps.fit.job]
algorithm = "linear-learner"
channels.train.uri = "{steps.one.output}/t.csv"
hyperparameters = { predictor_type = "regressor", epochs = 1, label = "y" }
"#;

/// The status of a request with these keys.
fn s3(keys: &Value, url: &str, more: &[&str]) -> String {
    answer(keys, url, more).lines().last().unwrap_or_default().to_owned()
}

/// Its body, and a line with the status.
fn answer(keys: &Value, url: &str, more: &[&str]) -> String {
    let text = |name: &str| keys[name].as_str().unwrap_or_default();
    let mut curl = Command::new("curl");
    curl.args(["-s", "--noproxy", "*", "-w", "\n%{http_code}", "--aws-sigv4"]);
    curl.args(["aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-u"]);
    curl.arg(format!("{}:{}", text("AccessKeyId"), text("SecretAccessKey")));
    if !text("SessionToken").is_empty() {
        curl.arg("-H").arg(format!("x-amz-security-token: {}", text("SessionToken")));
    }
    run(curl.args(more).arg(url)).stdout
}

#[test]
fn the_default_project_reads_neither_an_unclaimed_bucket_nor_a_backup() {
    let Some(_network) = own_network() else { return };
    let Some(server) = Moto::start() else { return };
    let folder = &*scratch();
    ["store", "payroll", "backups"].iter().for_each(|bucket| server.make_bucket(bucket));
    moto::put(&server.address, "/payroll/rows.csv", b"private salaries");
    moto::put(&server.address, "/store/prefix/files/projects/speech/rows.csv", b"private voices");
    let (dir, config) = (&folder.join("c"), moto::config(folder, &server.address, "store"));
    let cluster = up(dir, &["--config", config.to_str().expect("UTF-8")]);
    let does = |line: &str| ask(dir, &Vec::from_iter(line.split(' '))).expect_code(0).stdout;
    does("user add --administrator ada");
    does("user add dan --role default=member");
    does("project add speech");
    does("roles on --strict");
    does("backup s3://backups/monday");
    let key = does("key create --user dan");
    let runs = |words: &[&str]| {
        let told = run(command(dir, &[&["run"], words].concat()).env("COHORT_KEY", key.trim()));
        told.stdout + &told.stderr
    };
    // The worker fetches it as the data of a job; a job asks the coordinator for it.
    let reads = |object: &str| {
        let data = format!("in=s3://{object}");
        let fetched = runs(&["--data", &data, "--", "sh", "-c", "cat $CLUSTER_DATA_IN"]);
        [fetched, runs(&["--", "sh", "-c", GET, object])]
    };

    let told =
        ["payroll/rows.csv", "backups/monday/store/files/projects/speech/rows.csv"].map(reads);
    assert!(
        !told.as_flattened().concat().contains("private"),
        "a member of `default` reads: {told:#?}"
    );
    for [fetched, asked] in told {
        assert!(fetched.contains("error: ") && asked.contains("AccessDenied"), "{fetched}{asked}");
    }
    does("project set default --bucket payroll");
    let told = reads("payroll/rows.csv");
    assert!(told.iter().all(|it| it.contains("private salaries")), "{told:#?}");
    cluster.stop();
}

#[test]
fn workers_and_tasks_work_with_keys_for_only_their_places() {
    let Ok(minio) = std::env::var("COHORT_TEST_MINIO") else {
        return eprintln!("SKIPPED: COHORT_TEST_MINIO is not set: `tests/run --all` installs it");
    };
    let Some(_network) = own_network() else { return };
    let folder = &*scratch();
    let ports = free_ports(3);
    let [address, http] = [1, 2].map(|index| format!("127.0.0.1:{}", ports[index]));
    let mut server = Command::new(minio);
    server.args(["server", "--quiet", "--address", &address]).arg(folder.join("minio"));
    server.envs([("MINIO_ROOT_USER", "store"), ("MINIO_ROOT_PASSWORD", SECRET)]);
    server.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]).env("HOME", folder);
    let _server = Running::start(&mut server);
    eventually("MinIO", || TcpStream::connect(&address).ok());
    let (url, root) =
        (format!("http://{address}"), json!({ "AccessKeyId": "store", "SecretAccessKey": SECRET }));
    for bucket in ["store", "vision", "speech"] {
        let create = || s3(&root, &format!("{url}/{bucket}"), &["-X", "PUT"]) == "200";
        eventually("a bucket", || create().then_some(()));
    }
    let table = folder.join("t.csv");
    let rows = String::from_iter((0..60).map(|a| format!("{a},{},{}\n", a % 7, 2 * a)));
    fs::write(&table, format!("a,b,y\n{rows}")).expect("written");
    let put = ["-T", table.to_str().expect("UTF-8")];
    for key in [
        "vision/t.csv",
        "speech/t.csv",
        "store/c/jobs/other/a",
        "store/c/files/old/t.csv",
        "store/c/files/projects/default/t.csv",
    ] {
        assert_eq!(s3(&root, &format!("{url}/{key}"), &put), "200");
    }
    let stored = |part: &str| {
        let has = || answer(&root, &format!("{url}/store?list-type=2"), &[]).contains(part);
        eventually(part, || has().then_some(()));
    };

    make_certificates(folder);
    let settings = format!(
        "[http]\nlisten = \"{http}\"\n[store.s3]\nendpoint = \"{url}\"\naccess_key_id = \"store\"\n\
         secret_access_key = \"{SECRET}\"\nrole = \"arn:aws:iam::123456789012:role/cohort\"\n"
    );
    let config = write_config(folder, "c1", 1, ("127.0.0.1", &ports[..1]), &settings);
    let written = fs::read_to_string(&config).expect("readable");
    let written = written.replace(&format!("file://{}/store", folder.display()), "s3://store/c");
    fs::write(&config, &written).expect("written");
    let _coordinator = start_coordinator(&config);
    let does = |line: &str| ask(&config, &Vec::from_iter(line.split(' '))).expect_code(0);
    wait_for_leader(&config);
    does("user add --administrator ada");
    does("project add vision --bucket vision");
    does("roles on --strict");
    let (invitation, own) = (folder.join("invitation"), folder.join("w1"));
    fs::write(&invitation, does("invite").stdout).expect("written");
    let _worker = start(&own, &["join", invitation.to_str().expect("UTF-8"), "--name", "w1"]);
    wait_for_workers(&config, 1);
    assert_nowhere(&own, SECRET);

    let code = folder.join("code");
    fs::create_dir(&code).and_then(|()| fs::write(code.join("p.toml"), PIPELINE)).expect("written");
    let in_code = |line: &[&str]| run(command(&config, line).current_dir(&code)).expect_code(0);
    let pipeline = ["--project", "vision", "pipeline", "run", "p.toml"];
    let [_, again] = [(); 2].map(|()| in_code(&pipeline));
    assert!(format!("{}{}", again.stdout, again.stderr).contains("4 cached"), "{}", again.stderr);
    let job = does("--json models").last_json()["name"].as_str().expect("a name").to_owned();
    stored(&format!("c/jobs/{job}/logs/"));

    let features = "--feature id:integer --feature at:float --feature b:integer";
    does(&format!("--project vision features create g --id id --time at {features}"));
    let asks = |request: &str, key: &str, body: &str| {
        let header = format!("authorization: Bearer {}\r\n", key.trim());
        try_http(&http, request, &header, body.as_bytes()).expect("an answer")
    };
    let token = fs::read_to_string(folder.join("tls/token")).expect("the token");
    let record = r#"{"put": [{"id": 1, "at": 1700000000, "b": 3}]}"#;
    assert_eq!(asks("PUT /features/g/records", &token, record).0, 200);
    for (name, options, row, more) in [
        ("looks", "--capture 100 --features g", r#"{"id": 1, "a": 3}"#, ""),
        ("waits", "--async", r#"{"a": 1, "b": 3}"#, " --async --wait"),
    ] {
        does(&format!("--project vision deploy {job} --name {name} {options}"));
        let file = folder.join("request.json");
        fs::write(&file, row).expect("written");
        does(&format!("--project vision predict {name} --input {}{more}", file.display()));
        does(&format!("--project vision stop {name}"));
    }
    stored("c/files/projects/vision/capture/");

    let both = "a=s3://store/c/files/projects/default/t.csv --data b=s3://store/c/files/old/t.csv";
    for data in [both, "b=s3://store/c/files/old/"] {
        does(&format!("run --data {data} -- true"));
    }
    in_code(&["run", "--name", "sent", "--", "cat", "p.toml"]);

    let store = ClusterConfig::load(&config).expect("settings").store;
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let of_task = |project: &str, buckets: Vec<String>| {
        let tenant = Tenant { project: project.into(), buckets, ..Tenant::default() };
        let reach = store::reach::of(&tenant, &store.uri, &[]);
        let policy = store::issued::policy(&reach, &store.uri, &[("jobs/own/".into(), true)], &[]);
        runtime.block_on(store::issued::issue(&store, "task", Some(&policy))).expect("keys")
    };
    let key = fs::read_to_string(own.join("token")).expect("the worker's key");
    let grant = fs::read_to_string(own.join(format!("worker-w1/logs/{job}/g1/r0/grant")));
    let grant = grant.expect("the grant of a task that has ended");
    let of_worker = |body: &str| -> Value {
        serde_json::from_str(&asks("POST /store-keys", &key, body).1).expect("keys")
    };
    let (task, default) =
        (of_task("vision", vec!["vision".into()]), of_task("default", Vec::new()));
    let [idle, worker, borrowed] =
        [String::new(), format!("{job} {grant}"), format!("other {grant}")]
            .map(|it| of_worker(&it));
    let list = |prefix: &str| format!("store?list-type=2&prefix={}", prefix.replace('/', "%2F"));
    let (late, logs) = (format!("store/c/jobs/{job}/logs/late"), list(&format!("c/jobs/{job}/")));
    for (keys, key, more, status) in [
        (&task, "vision/t.csv", &[][..], "200"),
        (&task, "store/c/jobs/own/a", &put[..], "200"),
        (&task, "store/c/files/projects/vision/a", &put[..], "200"),
        (&task, "store/c/files/projects/speech/a", &put[..], "403"),
        (&default, &list("c/files/old/"), &[][..], "200"),
        (&default, &list("c/files/"), &[][..], "403"),
        (&default, &list("c/files/pro"), &[][..], "403"),
        (&default, &list("c/files/projects/"), &[][..], "403"),
        (&default, &list("c/files/projects/vision/"), &[][..], "403"),
        (&default, "store/c/files/projects/vision/a", &[][..], "403"),
        (&worker, &late, &put[..], "200"),
        (&worker, "store/c/files/projects/vision/a", &[][..], "403"),
        (&idle, &logs, &[][..], "403"),
        (&borrowed, &logs, &[][..], "403"),
    ] {
        assert_eq!(s3(keys, &format!("{url}/{key}"), more), status, "{key}");
    }
    for keys in [&task, &default, &idle, &worker, &borrowed] {
        for key in ["store/c/jobs/other/a", "speech/t.csv", "store", &list("c/audit/")] {
            assert_eq!(s3(keys, &format!("{url}/{key}"), &[]), "403", "{key}");
        }
    }
    let logged = does(&format!("--json audit --action store-keys --target run/{job}")).stdout;
    assert!(
        logged.contains("worker-w1") && logged.contains(&format!(r#""job":"{job}""#)),
        "{logged}"
    );

    let status = |key: &str| asks("POST /store-keys", key, "").0;
    assert_eq!(status("wrong"), 401);
    does("revoke w1");
    assert_eq!(status(&key), 401);
}
