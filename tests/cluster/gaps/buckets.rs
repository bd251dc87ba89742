//! A bucket that no project has claimed is nobody's. Workers and tasks get short-lived keys for S3: MinIO issues them, and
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
    Running, ask, assert_nowhere, command, eventually, free_ports, run, scratch, small_job, start,
    try_http, up, wait_for_leader, wait_for_workers,
};

const SECRET: &str = "secret-of-the-store";
/// Prints the object `$0`, with the credentials of a job.
const GET: &str = r#"curl -sS --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
    -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$AWS_ENDPOINT_URL/$0""#;

/// The status of a request with these keys.
fn s3(keys: &Value, url: &str, more: &[&str]) -> String {
    let text = |name: &str| keys[name].as_str().unwrap_or_default();
    let mut curl = Command::new("curl");
    curl.args(["-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", "--aws-sigv4"]);
    curl.args(["aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-u"]);
    curl.arg(format!("{}:{}", text("AccessKeyId"), text("SecretAccessKey")));
    if !text("SessionToken").is_empty() {
        curl.arg("-H").arg(format!("x-amz-security-token: {}", text("SessionToken")));
    }
    run(curl.args(more).arg(url)).stdout.trim().to_owned()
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
fn a_worker_without_keys_trains_and_a_task_reaches_only_its_places() {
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
    let (job, text) = (small_job(folder, ""), folder.join("text.txt"));
    let put = ["-T", text.to_str().expect("UTF-8")];
    for key in ["vision/text.txt", "speech/text.txt", "store/c/jobs/other/a"] {
        assert_eq!(s3(&root, &format!("{url}/{key}"), &put), "200");
    }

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

    let data = "channels.train.uri=s3://vision/text.txt";
    does(&format!("submit {} --follow --project vision --set {data}", job.display()));
    does("deploy small --project vision");
    let line =
        ["run", "--project", "vision", "--data", "in=s3://vision/text.txt", "--", "sh", "-c"];
    let listed = ask(&config, &[&line[..], &["echo read $(ls $CLUSTER_DATA_IN)"]].concat());
    assert!(listed.expect_code(0).stdout.contains("text.txt"));

    let store = ClusterConfig::load(&config).expect("settings").store;
    let (project, buckets) = ("vision".into(), vec!["vision".into()]);
    let reach =
        store::reach::of(&Tenant { project, buckets, ..Tenant::default() }, &store.uri, &[]);
    let policy = store::issued::policy(&reach, &store.uri, &[("jobs/own/".into(), true)], &[]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let keys = runtime.block_on(store::issued::issue(&store, "task", Some(&policy))).expect("keys");
    for (key, more, status) in [
        ("vision/text.txt", &[][..], "200"),
        ("store/c/jobs/own/a", &put[..], "200"),
        ("store/c/files/projects/vision/a", &put[..], "200"),
        ("store/c/files/projects/speech/a", &put[..], "403"),
        ("store/c/jobs/other/a", &[][..], "403"),
        ("speech/text.txt", &[][..], "403"),
        ("store", &[][..], "403"),
    ] {
        assert_eq!(s3(&keys, &format!("{url}/{key}"), more), status, "{key}");
    }

    // Also our own model server shows its credentials to get keys.
    does("signing-key renew");
    assert!(does("signing-key list").stdout.contains("replicas small"));

    let key = fs::read_to_string(own.join("token")).expect("the worker's key");
    let asks = |key: &str| {
        let header = format!("authorization: Bearer {}\r\n", key.trim());
        try_http(&http, "POST /store-keys", &header, b"").map(|answer| answer.0).ok()
    };
    assert_eq!((asks(&key), asks("wrong")), (Some(200), Some(401)));
    does("revoke w1");
    assert_eq!(asks(&key), Some(401));
}
