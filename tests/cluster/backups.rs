//! The backups that a cluster makes by itself, and deletions that outlive their leader. `benches/backup.py` has a large store.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use coordinator_core::kinds::KINDS;
use serde_json::Value;

use crate::common::moto::{self, Gate, Moto};
use crate::common::{
    Finished, Running, ask, ask_json, assert_nowhere, command, contents_below, eventually,
    flip_a_byte, free_ports, http, roles, run, says, scratch, small_job, start, submit,
    up_with_config, wait_for_workers,
};

const ONLY_LAST: &str = "--keep-daily 0 --keep-weekly 0 --keep-monthly 0 --keep-last";
/// The server accepts any signature.
const SIGNED: &str = "authorization: AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request, \
                      SignedHeaders=host, Signature=00\r\n";

fn line(at: &Path, words: &str) -> Finished {
    ask_json(at, &Vec::from_iter(words.split(' ')))
}

fn assert_says(finished: Finished, code: i32, words: &str) {
    says(&finished.expect_code(code), words);
}

fn write_key(folder: &Path, digit: char) -> String {
    let path = folder.join(format!("{digit}.key"));
    fs::write(&path, format!("{}\n", digit.to_string().repeat(64))).expect("written");
    path.display().to_string()
}

/// Bytes that no other call gives.
fn noise(bytes: usize) -> Vec<u8> {
    let mut all = vec![0; bytes];
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut all).expect("random");
    all
}

fn records(at: &Path) -> BTreeMap<&'static str, String> {
    let kinds = KINDS.iter().map(|kind| kind.name()).filter(|kind| *kind != "backup-schedule");
    kinds.map(|kind| (kind, ask_json(at, &["get", kind]).expect_code(0).stdout)).collect()
}

#[test]
fn a_second_backup_writes_little_and_restores_every_kind_of_record() {
    let folder = &*scratch();
    let (key, other) = (write_key(folder, 'a'), write_key(folder, 'b'));
    let (up, dir) = up_with_config(folder, "[coordinator]\narchive_after = \"10ms\"\n", 1);
    let does = |words: &str| line(&dir, words).expect_code(0);
    submit(&small_job(folder, ""), &dir, &["stop.max_steps=2"]).finish().expect_code(0);
    for words in [
        "register small --group best",
        "run --name planted --env WORD=planted-word true",
        "project add vision",
        "user add ada --administrator",
        "user add ann --role default=member",
        "roles on",
    ] {
        does(words);
    }
    let ann = ask(&dir, &["key", "create", "--user", "ann"]).expect_code(0).stdout;
    let data = dir.join("store/buckets/data");
    fs::create_dir_all(&data).expect("a bucket");
    fs::write(data.join("large"), noise((9 << 20) + 1)).expect("written");
    fs::write(data.join("planted ü%20.csv"), "planted-row").expect("written");
    fs::write(data.join("empty"), "").expect("written");

    let place = folder.canonicalize().expect("a folder").join("nightly");
    let (name, set) = (place.display(), "backup-schedule set");
    assert_says(line(&dir, &format!("{set} {name} --key-file {name}")), 2, "openssl rand");
    assert_says(
        line(&dir, &format!("{set} {} --key-file {key}", folder.display())),
        5,
        "other files",
    );
    does(&format!("{set} {name} --key-file {key} {ONLY_LAST} 2"));
    let (before, expected) = (contents_below(&place), records(&dir));
    let second = does("backup-schedule run").last_json();
    let mut new = contents_below(&place);
    new.retain(|path, content| before.get(path) != Some(&*content));
    let written = new.values().map(Vec::len).sum::<usize>();
    assert!(written * 100 <= 9 << 20 && second["written"] == written, "{written}: {second}");
    assert_nowhere(&place, "planted");
    assert_says(line(&dir, "roles show"), 0, &name.to_string());
    let as_ann = |words: &[&str]| run(command(&dir, words).env("COHORT_KEY", ann.trim()));
    assert!(!as_ann(&["backup-schedule", "list"]).expect_code(0).stdout.contains("nightly"));
    assert_ne!(as_ann(&["backup-schedule", "run"]).code, 0);

    // A damaged piece is named. Once it is gone, the next backup writes it again.
    let restore = |more: &str| line(&dir, &format!("restore {name}{more}"));
    let check = format!(" --key-file {key} --check");
    let piece = before.iter().find(|(_, content)| content.len() > 4 << 20).expect("a piece").0;
    flip_a_byte(piece);
    assert_says(restore(&check), 9, &piece.file_name().expect("a name").to_string_lossy());
    fs::remove_file(piece).expect("removed");
    assert_says(restore(&check), 9, "is missing");
    does("backup-schedule run");
    restore(&check).expect_code(0);
    assert_says(restore(" --check"), 2, "--key-file");
    assert_says(restore(&format!(" --key-file {other} --check")), 2, "encrypted under key");

    // A file stays as long as a backup that has it.
    let kept = contents_below(&data);
    let size = || contents_below(&place).values().map(Vec::len).sum::<usize>() >> 20;
    fs::remove_file(data.join("large")).expect("removed");
    does("backup-schedule run");
    let listed = restore(&format!(" --key-file {key} --list")).expect_code(0);
    assert_eq!((listed.stdout.lines().count(), &listed.last_json()["number"]), (2, &4.into()));
    assert_says(restore(&format!("{check} --number 2")), 3, "has no backup 2");
    up.stop();
    fs::rename(&dir, folder.join("former")).expect("moved");
    assert_says(restore(&format!(" --key-file {key} --number 3")), 0, "schedules are now stopped");
    assert!(contents_below(&data) == kept);
    fs::copy(folder.join("former/token"), dir.join("token")).expect("copied");
    let (_up, _) = up_with_config(folder, "", 1);
    assert_eq!(records(&dir), expected);
    as_ann(&["job", "small"]).expect_code(0);
    assert_eq!(does("get backup-schedule nightly").last_json()["desired"], "stopped");
    assert!(size() >= 9);
    assert_eq!(does("backup-schedule run").last_json()["number"], 5);
    fs::remove_file(data.join("large")).expect("removed");
    does("backup-schedule run");
    does("backup-schedule run");
    assert!(size() < 4, "{}", size());
}

#[test]
fn backups_of_a_running_job_come_by_themselves_and_a_failure_is_seen() {
    let folder = &*scratch();
    let (key, port) = (write_key(folder, 'a'), free_ports(1)[0]);
    let address = format!("127.0.0.1:{port}");
    let encryption = format!("[store.encryption]\nkey_file = \"{}\"\n", write_key(folder, 'b'));
    let (config, dir) = (folder.join("cluster.toml"), folder.join("cluster"));
    fs::write(&config, format!("{encryption}[http]\nlisten = \"{address}\"\n")).expect("written");
    let config = config.display();
    let up = |dir: &Path| {
        let mut up = start(dir, &["--config", &config.to_string(), "up", "--slots", "1"]);
        up.wait_for("up", |event| event["event"] == "up");
        up
    };
    let mut first = up(&dir);
    let sets = ["stop.max_steps=100000000", "checkpoint.every_steps=500"];
    let mut following = submit(&small_job(folder, ""), &dir, &sets);
    following.wait_for_checkpoint(500);
    let place = folder.join("nightly");
    let set = format!("backup-schedule set {} --key-file {key}", place.display());
    line(&dir, &format!("{set} --every 1s --detach")).expect_code(0);
    eventually("two backups", || place.join("backups/0000000002").exists().then_some(()));
    line(&dir, &set).expect_code(0);
    let metrics = || http(&address, "GET /metrics", "", b"").1;
    assert!(metrics().contains("cohort_backup_failed{schedule=\"nightly\"} 0"), "{}", metrics());

    // As if its disk were not mounted.
    let moved = folder.join("moved");
    fs::rename(&place, &moved).expect("moved");
    assert_says(line(&dir, "backup-schedule run"), 5, "must be mounted");
    assert_says(line(&dir, "doctor"), 1, "`nightly` has failed");
    assert!(metrics().contains("cohort_backup_failed{schedule=\"nightly\"} 1"), "{}", metrics());
    first.kill_all();

    let other = folder.join("other");
    let restore = format!("--config {config} restore {} --key-file {key}", moved.display());
    line(&other, &restore).expect_code(0);
    fs::copy(dir.join("token"), other.join("token")).expect("copied");
    let _second = up(&other);
    let step = start(&other, &["follow", "small"]).wait_for_step(1);
    assert!(step["step"].as_u64() > Some(500), "{step}");
}

/// Three coordinators with this store, which reach S3 through `gate`.
fn coordinators(folder: &Path, gate: &Gate, store: Option<&str>) -> ([PathBuf; 3], [Running; 3]) {
    roles::make_certificates(folder);
    let (ports, endpoint) = (free_ports(3), &gate.address);
    let more = format!(
        "[http]\nlisten = \"127.0.0.1:0\"\n[store.s3]\nendpoint = \"http://{endpoint}\"\n\
         access_key_id = \"test\"\nsecret_access_key = \"test-secret\"\nallow_http = true\n"
    );
    let configs = [1, 2, 3].map(|node| {
        let path =
            roles::write_config(folder, &format!("c{node}"), node, ("127.0.0.1", &ports), &more);
        let (text, own) = (
            fs::read_to_string(&path).expect("written"),
            format!("file://{}/store", folder.display()),
        );
        fs::write(&path, text.replace(&own, store.unwrap_or(&own))).expect("written");
        path
    });
    let running = configs.each_ref().map(|config| roles::start_coordinator(config));
    wait_for_workers(&configs[0], 0);
    (configs, running)
}

fn kill_leader(at: &Path, running: &mut [Running]) {
    let leader = eventually("a leader", || line(at, "status").last_json()["leader"].as_u64());
    running[leader as usize - 1].kill();
}

#[test]
fn a_new_leader_finishes_a_backup_to_s3() {
    let Some(server) = Moto::start() else { return };
    server.make_bucket("backups");
    let (folder, gate) = (&*scratch(), Gate::before(&server.address));
    let (key, ([at, ..], mut running)) =
        (write_key(folder, 'a'), coordinators(folder, &gate, None));
    fs::create_dir_all(folder.join("store/buckets/data")).expect("a bucket");
    fs::write(folder.join("store/buckets/data/rows"), noise(5 << 20)).expect("written");
    gate.hold(true);
    let set = format!("backup-schedule set s3://backups/nightly --key-file {key}");
    let waiting = start(&at, &Vec::from_iter(set.split(' ')));
    let is_making =
        || line(&at, "backup-schedule list").stdout.contains("\"running\":[").then_some(());
    eventually("the backup", is_making);
    kill_leader(&at, &mut running);
    gate.hold(false);
    assert_eq!(waiting.finish().expect_code(0).last_json()["number"], 1);
    let second = line(&at, "backup-schedule run").expect_code(0).last_json();
    assert!(second["written"].as_u64() < Some(50_000), "{second}");
    let checked = line(&at, &format!("restore s3://backups/nightly --key-file {key} --check"));
    assert!(checked.expect_code(0).last_json()["bytes"].as_u64() > Some(5 << 20));
}

#[test]
fn a_new_leader_finishes_a_deletion() {
    let Some(server) = Moto::start() else { return };
    server.make_bucket("store");
    let (folder, gate) = (&*scratch(), Gate::before(&server.address));
    let ([at, ..], mut running) = coordinators(folder, &gate, Some("s3://store/prefix"));
    for name in ["gone", "kept"] {
        line(&at, &format!("run --detach --name {name} true")).expect_code(0);
        line(&at, &format!("stop {name}")).expect_code(0);
        moto::put(&server.address, &format!("/store/prefix/jobs/{name}/artifacts/a"), b"1");
    }
    let objects = || http(&server.address, "GET /store?list-type=2", SIGNED, b"").1;
    gate.hold(true);
    line(&at, "delete gone").expect_code(0);
    kill_leader(&at, &mut running);
    assert!(objects().contains("jobs/gone/"));
    gate.hold(false);
    eventually("the deletion", || (!objects().contains("jobs/gone/")).then_some(()));
    assert!(objects().contains("jobs/kept/"));
    wait_for_deletions(&at);
}

fn wait_for_deletions(at: &Path) {
    let (runtime, client) = client_of(at);
    let list =
        api::protocol::command::Command::List { kind: "deletion".into(), id_prefix: String::new() };
    let notes = || runtime.block_on(client.execute::<Vec<Value>>(&list)).expect("a list");
    eventually("the end of its note", || notes().is_empty().then_some(()));
}

#[test]
fn an_import_outlasts_the_deletion_of_the_same_files() {
    let Some(server) = Moto::start() else { return };
    server.make_bucket("store");
    let (folder, gate) = (&*scratch(), Gate::before(&server.address));
    let ([at, ..], _running) = coordinators(folder, &gate, Some("s3://store/prefix"));
    // Only the coordinators wait at the gate.
    let (direct, model) = (folder.join("direct.toml"), folder.join("model"));
    let settings = fs::read_to_string(&at).expect("written");
    fs::write(&direct, settings.replace(&gate.address, &server.address)).expect("written");
    fs::create_dir(&model).expect("created");
    fs::write(model.join("inference.py"), "def model_fn(folder): ...\n").expect("written");
    let import = || start(&direct, &["register", model.to_str().expect("UTF-8"), "--group", "g"]);
    let ask = |request: &str| http(&server.address, request, SIGNED, b"");
    let objects = || {
        let listed = ask("GET /store?list-type=2&prefix=prefix/imported").1;
        let keys = listed.split("<Key>").skip(1).filter_map(|it| it.split('<').next());
        Vec::from_iter(keys.map(str::to_owned))
    };
    import().finish().expect_code(0);
    let whole = objects();
    line(&at, "delete g:1 --kind model").expect_code(0);
    wait_for_deletions(&at);
    gate.hold(true);
    line(&at, "delete model:1 --kind model").expect_code(0);
    // The import writes it last.
    ask(&format!("DELETE /store/{}", whole.last().expect("the list of its files")));
    let importing = import();
    eventually("the second copy", || (objects() == whole).then_some(()));
    gate.hold(false);
    importing.finish().expect_code(0);
    wait_for_deletions(&at);
    assert_eq!(objects(), whole);
}

fn client_of(config: &Path) -> (tokio::runtime::Runtime, client::ClusterClient) {
    let config = api::config::ClusterConfig::load(config).expect("valid");
    let token = api::protocol::connect::read_token(&config.cluster.token_file).expect("a token");
    let (runtime, all) =
        (tokio::runtime::Runtime::new().expect("a runtime"), config.coordinator.addresses());
    let client = runtime.block_on(client::ClusterClient::connect(&all, &config.tls, token));
    (runtime, client.expect("connected"))
}
