//! Tests S3 isolation. No project can read a bucket that is not assigned to any project. Workers
//! and tasks get short-lived S3 credentials; MinIO issues them and enforces their policies.

use std::fs;
use std::net::TcpStream;
use std::process::Command;

use api::config::ClusterConfig;
use api::protocol::tenant::Tenant;
use serde_json::{Value, json};

use crate::common::moto::{self, MockS3Server};
use crate::common::network::enter_network_namespace;
use crate::common::roles::{create_certificates, start_coordinator, write_config};
use crate::common::{
    RunningProcess, assert_no_file_contains, build_cli_command, cluster_up, eventually, free_ports,
    invoke_cli, new_scratch_dir, run, spawn_cli, try_send_http_request, wait_for_leader,
    wait_for_workers,
};

const STORE_SECRET: &str = "secret-of-the-store";
/// A shell script that prints the object `$0`, using the job's credentials.
const GET_OBJECT_SCRIPT: &str = r#"curl -sS --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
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

/// Sends a signed S3 request and returns the HTTP status.
fn s3_status(credentials: &Value, url: &str, extra_args: &[&str]) -> String {
    s3_request(credentials, url, extra_args).lines().last().unwrap_or_default().to_owned()
}

/// Sends a signed S3 request and returns the response body, followed by a line with the status.
fn s3_request(credentials: &Value, url: &str, extra_args: &[&str]) -> String {
    let field = |name: &str| credentials[name].as_str().unwrap_or_default();
    let mut curl = Command::new("curl");
    curl.args(["-s", "--noproxy", "*", "-w", "\n%{http_code}", "--aws-sigv4"]);
    curl.args(["aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-u"]);
    curl.arg(format!("{}:{}", field("AccessKeyId"), field("SecretAccessKey")));
    if !field("SessionToken").is_empty() {
        curl.arg("-H").arg(format!("x-amz-security-token: {}", field("SessionToken")));
    }

    run(curl.args(extra_args).arg(url)).stdout
}

#[test]
fn the_default_project_reads_neither_an_unclaimed_bucket_nor_a_backup() {
    let Some(_network) = enter_network_namespace() else { return };
    let Some(server) = MockS3Server::start() else { return };

    let folder = &*new_scratch_dir();
    ["store", "payroll", "backups"].iter().for_each(|bucket| server.create_bucket(bucket));
    moto::put(&server.address, "/payroll/rows.csv", b"private salaries");
    moto::put(&server.address, "/store/prefix/files/projects/speech/rows.csv", b"private voices");

    let dir = &folder.join("c");
    let config = moto::write_s3_config(folder, &server.address, "store");
    let cluster = cluster_up(dir, &["--config", config.to_str().expect("UTF-8")]);
    let run_ok =
        |line: &str| invoke_cli(dir, &Vec::from_iter(line.split(' '))).expect_code(0).stdout;
    run_ok("user add --administrator ada");
    run_ok("user add dan --role default=member --without-roles");
    run_ok("project add speech");
    run_ok("roles on --strict");
    run_ok("backup s3://backups/monday");

    let member_key = run_ok("key create --user dan");
    let run_as_member = |args: &[&str]| {
        let output =
            run(build_cli_command(dir, &[&["run"], args].concat())
                .env("COHORT_KEY", member_key.trim()));
        output.stdout + &output.stderr
    };
    // A job can get an object in two ways: the worker fetches it as input data, or the job requests
    // it from the coordinator.
    let read_both_ways = |object: &str| {
        let data = format!("in=s3://{object}");
        let via_worker =
            run_as_member(&["--data", &data, "--", "sh", "-c", "cat $CLUSTER_DATA_IN"]);
        [via_worker, run_as_member(&["--", "sh", "-c", GET_OBJECT_SCRIPT, object])]
    };

    let outputs = ["payroll/rows.csv", "backups/monday/store/files/projects/speech/rows.csv"]
        .map(read_both_ways);
    assert!(
        !outputs.as_flattened().concat().contains("private"),
        "a member of `default` reads: {outputs:#?}"
    );
    for [via_worker, via_coordinator] in outputs {
        assert!(
            via_worker.contains("error: ") && via_coordinator.contains("AccessDenied"),
            "{via_worker}{via_coordinator}"
        );
    }

    run_ok("project set default --bucket payroll");
    let outputs = read_both_ways("payroll/rows.csv");
    assert!(outputs.iter().all(|it| it.contains("private salaries")), "{outputs:#?}");
    cluster.stop();
}

#[test]
fn workers_and_tasks_get_s3_credentials_scoped_to_their_prefixes() {
    let Ok(minio) = std::env::var("COHORT_TEST_MINIO") else {
        return eprintln!("SKIPPED: COHORT_TEST_MINIO is not set: `tests/run --all` installs it");
    };
    let Some(_network) = enter_network_namespace() else { return };

    let folder = &*new_scratch_dir();
    let ports = free_ports(3);
    let [address, http_address] = [1, 2].map(|index| format!("127.0.0.1:{}", ports[index]));

    let mut server = Command::new(minio);
    server.args(["server", "--quiet", "--address", &address]).arg(folder.join("minio"));
    server.envs([("MINIO_ROOT_USER", "store"), ("MINIO_ROOT_PASSWORD", STORE_SECRET)]);
    server.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]).env("HOME", folder);
    let _server = RunningProcess::start(&mut server);
    eventually("MinIO", || TcpStream::connect(&address).ok());

    let url = format!("http://{address}");
    let root_credentials = json!({ "AccessKeyId": "store", "SecretAccessKey": STORE_SECRET });
    for bucket in ["store", "vision", "speech"] {
        let create =
            || s3_status(&root_credentials, &format!("{url}/{bucket}"), &["-X", "PUT"]) == "200";
        eventually("a bucket", || create().then_some(()));
    }

    let table = folder.join("t.csv");
    let rows = String::from_iter((0..60).map(|a| format!("{a},{},{}\n", a % 7, 2 * a)));
    fs::write(&table, format!("a,b,y\n{rows}")).expect("written");
    let upload_args = ["-T", table.to_str().expect("UTF-8")];
    for key in [
        "vision/t.csv",
        "speech/t.csv",
        "store/c/jobs/other/a",
        "store/c/files/old/t.csv",
        "store/c/files/projects/default/t.csv",
    ] {
        assert_eq!(s3_status(&root_credentials, &format!("{url}/{key}"), &upload_args), "200");
    }

    let wait_for_object = |key_fragment: &str| {
        let is_listed = || {
            s3_request(&root_credentials, &format!("{url}/store?list-type=2"), &[])
                .contains(key_fragment)
        };
        eventually(key_fragment, || is_listed().then_some(()));
    };

    create_certificates(folder);
    let settings = format!(
        "[http]\nlisten = \"{http_address}\"\n[store.s3]\nendpoint = \"{url}\"\naccess_key_id = \"store\"\n\
         secret_access_key = \"{STORE_SECRET}\"\nrole = \"arn:aws:iam::123456789012:role/cohort\"\n"
    );
    let config = write_config(folder, "c1", 1, ("127.0.0.1", &ports[..1]), &settings);
    let config_text = fs::read_to_string(&config).expect("readable");
    let config_text =
        config_text.replace(&format!("file://{}/store", folder.display()), "s3://store/c");
    fs::write(&config, &config_text).expect("written");

    let _coordinator = start_coordinator(&config);
    let run_ok = |line: &str| invoke_cli(&config, &Vec::from_iter(line.split(' '))).expect_code(0);
    wait_for_leader(&config);
    run_ok("user add --administrator ada");
    run_ok("project add vision --bucket vision");
    run_ok("roles on --strict");

    let invitation = folder.join("invitation");
    let worker_dir = folder.join("w1");
    fs::write(&invitation, run_ok("invite").stdout).expect("written");
    let _worker =
        spawn_cli(&worker_dir, &["join", invitation.to_str().expect("UTF-8"), "--name", "w1"]);
    wait_for_workers(&config, 1);
    assert_no_file_contains(&worker_dir, STORE_SECRET);

    let code_dir = folder.join("code");
    fs::create_dir(&code_dir)
        .and_then(|()| fs::write(code_dir.join("p.toml"), PIPELINE))
        .expect("written");
    let run_in_code_dir =
        |line: &[&str]| run(build_cli_command(&config, line).current_dir(&code_dir)).expect_code(0);
    let pipeline = ["--project", "vision", "pipeline", "run", "p.toml"];
    let [_, second_run] = [(); 2].map(|()| run_in_code_dir(&pipeline));
    assert!(
        format!("{}{}", second_run.stdout, second_run.stderr).contains("4 cached"),
        "{}",
        second_run.stderr
    );
    let job = run_ok("--json models").last_json()["name"].as_str().expect("a name").to_owned();
    wait_for_object(&format!("c/jobs/{job}/logs/"));

    let features = "--feature id:integer --feature at:float --feature b:integer";
    run_ok(&format!("--project vision features create g --id id --time at {features}"));
    let http_request = |request: &str, key: &str, body: &str| {
        let header = format!("authorization: Bearer {}\r\n", key.trim());
        try_send_http_request(&http_address, request, &header, body.as_bytes()).expect("an answer")
    };
    let token = fs::read_to_string(folder.join("tls/token")).expect("the token");
    let record = r#"{"put": [{"id": 1, "at": 1700000000, "b": 3}]}"#;
    assert_eq!(http_request("PUT /features/g/records", &token, record).0, 200);

    for (name, options, row, extra_args) in [
        ("looks", "--capture 100 --features g", r#"{"id": 1, "a": 3}"#, ""),
        ("waits", "--async", r#"{"a": 1, "b": 3}"#, " --async --wait"),
    ] {
        run_ok(&format!("--project vision deploy {job} --name {name} {options}"));
        let file = folder.join("request.json");
        fs::write(&file, row).expect("written");
        run_ok(&format!("--project vision predict {name} --input {}{extra_args}", file.display()));
        run_ok(&format!("--project vision stop {name}"));
    }
    wait_for_object("c/files/projects/vision/capture/");

    let both_inputs =
        "a=s3://store/c/files/projects/default/t.csv --data b=s3://store/c/files/old/t.csv";
    for data in [both_inputs, "b=s3://store/c/files/old/"] {
        run_ok(&format!("run --data {data} -- true"));
    }
    run_in_code_dir(&["run", "--name", "sent", "--", "cat", "p.toml"]);

    let streamed_job = crate::streamed_text::tiny_job("s3://vision/t.csv");
    fs::write(code_dir.join("streamed.toml"), streamed_job).expect("written");
    run_in_code_dir(&["--project", "vision", "submit", "streamed.toml", "--follow"]);
    wait_for_object("c/prepared/");

    let store_config = ClusterConfig::load(&config).expect("settings").store;
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let issue_task_keys = |project: &str, buckets: Vec<String>| {
        let tenant = Tenant { project: project.into(), buckets, ..Tenant::default() };
        let access_scope = store::access_scope::for_project(&tenant, &store_config.uri, &[]);
        let policy = store::sts::session_policy(
            &access_scope,
            &store_config.uri,
            // `true` allows writes under this prefix.
            &[("jobs/own/".into(), true)],
            &[],
        );
        runtime
            .block_on(store::sts::issue_credentials(&store_config, "task", Some(&policy)))
            .expect("keys")
    };

    let worker_key = fs::read_to_string(worker_dir.join("token")).expect("the worker's key");
    // A worker presents a job's name and this grant to get S3 credentials for that job.
    let grant = fs::read_to_string(worker_dir.join(format!("worker-w1/logs/{job}/g1/r0/grant")));
    let grant = grant.expect("the grant of a task that has ended");
    let request_worker_keys = |body: &str| -> Value {
        serde_json::from_str(&http_request("POST /store-keys", &worker_key, body).1).expect("keys")
    };

    let vision_keys = issue_task_keys("vision", vec!["vision".into()]);
    let default_keys = issue_task_keys("default", Vec::new());
    let [idle_worker_keys, worker_keys, wrong_job_keys] =
        [String::new(), format!("{job} {grant}"), format!("other {grant}")]
            .map(|it| request_worker_keys(&it));

    let list_query =
        |prefix: &str| format!("store?list-type=2&prefix={}", prefix.replace('/', "%2F"));
    let late_log_object = format!("store/c/jobs/{job}/logs/late");
    let list_logs_query = list_query(&format!("c/jobs/{job}/"));
    for (credentials, key, extra_args, expected_status) in [
        (&vision_keys, "vision/t.csv", &[][..], "200"),
        (&vision_keys, "store/c/jobs/own/a", &upload_args[..], "200"),
        (&vision_keys, "store/c/files/projects/vision/a", &upload_args[..], "200"),
        (&vision_keys, "store/c/files/projects/speech/a", &upload_args[..], "403"),
        (&default_keys, &list_query("c/files/old/"), &[][..], "200"),
        (&default_keys, &list_query("c/files/"), &[][..], "403"),
        (&default_keys, &list_query("c/files/pro"), &[][..], "403"),
        (&default_keys, &list_query("c/files/projects/"), &[][..], "403"),
        (&default_keys, &list_query("c/files/projects/vision/"), &[][..], "403"),
        (&default_keys, "store/c/files/projects/vision/a", &[][..], "403"),
        (&worker_keys, &late_log_object, &upload_args[..], "200"),
        (&worker_keys, "store/c/files/projects/vision/a", &[][..], "403"),
        (&idle_worker_keys, &list_logs_query, &[][..], "403"),
        (&wrong_job_keys, &list_logs_query, &[][..], "403"),
    ] {
        assert_eq!(
            s3_status(credentials, &format!("{url}/{key}"), extra_args),
            expected_status,
            "{key}"
        );
    }

    for credentials in
        [&vision_keys, &default_keys, &idle_worker_keys, &worker_keys, &wrong_job_keys]
    {
        for key in ["store/c/jobs/other/a", "speech/t.csv", "store", &list_query("c/audit/")] {
            assert_eq!(s3_status(credentials, &format!("{url}/{key}"), &[]), "403", "{key}");
        }
    }

    let audit_log = run_ok(&format!("--json audit --action store-keys --target run/{job}")).stdout;
    assert!(
        audit_log.contains("worker-w1") && audit_log.contains(&format!(r#""job":"{job}""#)),
        "{audit_log}"
    );

    let key_request_status = |key: &str| http_request("POST /store-keys", key, "").0;
    assert_eq!(key_request_status("wrong"), 401);
    run_ok("revoke w1");
    assert_eq!(key_request_status(&worker_key), 401);
}
