//! The backups that a cluster makes by itself, and deletions that outlive their leader. `benches/backup.py` has a large store.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use api::protocol::command::Command;
use coordinator_core::kinds::KINDS;
use serde_json::{Value, json};

use crate::common::moto::{self, Gate, Moto};
use crate::common::{
    Finished, Running, ask, ask_json, assert_nowhere, command, contents_below, eventually,
    flip_a_byte, free_ports, http, roles, run, says, scratch, small_job, start, submit, up,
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

#[test]
fn a_second_backup_writes_little_and_a_file_stays_as_long_as_its_backups() {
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
    let before = contents_below(&place);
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
    let refused = restore(&check);
    assert!(!refused.stderr.contains("WARN"), "{}", refused.stderr);
    assert_says(refused, 9, "is missing");
    does("backup-schedule run");
    restore(&check).expect_code(0);
    assert_says(restore(" --check"), 2, "--key-file");
    assert_says(
        restore(&format!(" --key-file {other} --check")),
        2,
        "with which their schedule was set",
    );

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
fn a_restore_equals_the_original_in_every_kind_of_record() {
    let (folder, ports) = (&*scratch(), free_ports(1));
    let (key, source) = (write_key(folder, 'a'), folder.join("source"));
    fs::create_dir(&source).expect("a folder");
    fs::create_dir_all(folder.join("store/buckets/data")).expect("a bucket");
    small_job(&source, "");
    let pipeline = "name = 'asks'\n[steps.first]\ncallback = '?'\n[steps.second]\ncallback = '?'\nafter = 'first'";
    for (file, text) in [
        ("source/pipeline.toml", pipeline),
        ("source/save.sh", "echo 1 > $CLUSTER_MODEL_DIR/weights"),
        ("store/buckets/data/rows.csv", "id,at\n1,2\n"),
    ] {
        fs::write(folder.join(file), text).expect("written");
    }
    roles::make_certificates(folder);
    let listen = "[http]\nlisten = \"127.0.0.1:0\"\n";
    let at = &roles::write_config(folder, "c1", 1, ("127.0.0.1", &ports), listen);
    let text = fs::read_to_string(at).expect("written");
    let text = text.replace("[coordinator]", "[coordinator]\narchive_after = \"10ms\"");
    fs::write(at, text).expect("written");
    let coordinator = roles::start_coordinator(at);
    let mut worker = Some(roles::start_worker(folder, "w1", 2, &ports));
    wait_for_workers(at, 1);
    let (runtime, client) = client_of(at);
    for step in include_str!("every_kind.txt").lines().filter(|it| !it.starts_with('#')) {
        if step == "---" {
            worker.take().expect("one such line").stop();
        } else if step.starts_with('{') {
            let request: Command = serde_json::from_str(step).expect(step);
            runtime.block_on(client.execute::<Value>(&request)).expect(step);
        } else {
            run(command(at, &Vec::from_iter(step.split(' '))).current_dir(&source)).expect_code(0);
        }
    }
    let of_kind = |kind: &'static str| {
        let mut all: Vec<Value> = runtime.block_on(client.records(kind, Vec::new())).expect(kind);
        for record in &mut all {
            // A restore moves this clock on, and stops the schedule in the middle of its backup.
            record.pointer_mut("/status/accounted_ms").map(Value::take);
            if kind == "backup-schedule" {
                *record = record["spec"].take();
            }
        }
        all
    };
    let records = || BTreeMap::from_iter(KINDS.iter().map(|it| (it.name(), of_kind(it.name()))));
    eventually("a page of trials", || of_kind("tuning-page").pop());
    let expected = eventually("a backup during which nothing changes", || {
        let before = records();
        line(at, "backup-schedule run").expect_code(0);
        Some(records()).filter(|after| *after == before)
    });
    for (kind, all) in &expected {
        assert!(!all.is_empty(), "every_kind.txt must create a record of the kind `{kind}`");
    }

    coordinator.stop();
    for lost in ["c1", "store"] {
        fs::remove_dir_all(folder.join(lost)).expect("removed");
    }
    line(at, &format!("restore {}/nightly --key-file {key}", folder.display())).expect_code(0);
    let _coordinator = roles::start_coordinator(at);
    wait_for_workers(at, 0);
    for (kind, restored) in records() {
        assert_eq!(restored, expected[kind], "{kind}");
    }
}

/// A cluster with the files of the command `saves`, and one backup. Returns it, its folder, and how `restore` begins.
fn with_a_backup(folder: &Path, keep_last: u32) -> (Running, PathBuf, String) {
    let (dir, key) = (folder.join("cluster"), write_key(folder, 'a'));
    let cluster = up(&dir, &[]);
    line(&dir, "run --name saves echo saved").expect_code(0);
    let place = format!("{}/nightly --key-file {key}", folder.display());
    line(&dir, &format!("backup-schedule set {place} {ONLY_LAST} {keep_last}")).expect_code(0);
    (cluster, dir, format!("restore {place}"))
}

/// The numbers of the backups that `restore` lists as whole.
fn whole(dir: &Path, restore: &str) -> Vec<u64> {
    let listed = line(dir, &format!("{restore} --list")).expect_code(0).stdout;
    let all = listed.lines().map(|it| serde_json::from_str::<Value>(it).expect("JSON"));
    all.filter(|it| it["is_whole"] == true).filter_map(|it| it["number"].as_u64()).collect()
}

#[test]
fn a_change_keeps_the_other_options_and_announces_what_it_deletes() {
    let folder = &*scratch();
    let (_up, dir, restore) = with_a_backup(folder, 9);
    let does = |words: &str| line(&dir, &format!("backup-schedule {words}")).expect_code(0);
    let mut spec = does("show nightly").last_json()["spec"].take();
    assert_eq!(does("set --every 24h").last_json()["next_deletes"], json!([]));
    let changed = does("set --keep-last 3");
    assert_eq!(changed.last_json()["next_deletes"], json!([1]));
    assert_says(changed, 0, "backup 1 of 20");
    let now = does("show nightly").last_json()["spec"].take();
    assert!(now["every"].is_string(), "{now}");
    (spec["cron"], spec["every"]) = (Value::Null, now["every"].clone());
    spec["keep"]["last"] = 3.into();
    assert_eq!(now, spec);

    // Nor does a new schedule delete at once what it finds in its place.
    does("delete nightly");
    assert_says(line(&dir, "backup-schedule set --keep-last 1"), 2, "give its place");
    let again = does(&format!("{} {ONLY_LAST} 2", restore.replacen("restore", "set", 1)));
    assert_eq!(again.last_json()["next_deletes"], json!([1, 2, 3]));
    assert_eq!(whole(&dir, &restore), [1, 2, 3, 4]);
    does("run");
    assert_says(line(&dir, "backup-schedule set --without-store"), 5, "would replace");
    assert_eq!(whole(&dir, &restore), [4, 5]);
}

#[test]
fn backups_of_an_emptied_store_replace_none_and_are_not_restored() {
    let folder = &*scratch();
    let (first, dir, restore) = with_a_backup(folder, 1);
    fs::remove_dir_all(dir.join("store/jobs/saves")).expect("removed");
    assert_says(line(&dir, "backup-schedule run"), 5, "the files of `saves`");
    line(&dir, "delete saves").expect_code(0);
    line(&dir, "backup-schedule run").expect_code(0);
    // A leader marks the empty store as its own.
    first.stop();
    fs::remove_dir_all(dir.join("store")).expect("removed");
    let second = up(&dir, &[]);
    eventually("the mark", || contents_below(&dir.join("store/clusters")).pop_first());
    assert_says(line(&dir, "backup-schedule run"), 5, "it was emptied");
    assert_eq!(whole(&dir, &restore), [3]);
    assert_says(line(&dir, &format!("{restore} --check")), 9, "it was emptied");
    let asked = line(&folder.join("asked"), &format!("{restore} --number 4")).expect_code(0);
    assert_eq!(asked.last_json()["is_whole"], false);

    second.stop();
    fs::remove_dir_all(dir.join("raft")).expect("removed");
    let told = line(&dir, &restore).expect_code(0).last_json();
    assert_eq!(
        [&told["number"], &told["skipped"], &told["has_token"]],
        [&json!(3), &json!([4]), &json!(true)]
    );
    let _third = up(&dir, &[]);
    line(&dir, "backup-schedule run").expect_code(0);
}

#[test]
fn a_damaged_backup_blocks_no_other_and_keeps_its_pieces() {
    let folder = &*scratch();
    let (_up, dir, restore) = with_a_backup(folder, 2);
    let again = || line(&dir, "backup-schedule run").expect_code(0);
    let check = |number: u64| line(&dir, &format!("{restore} --check --number {number}"));
    again();
    let head = folder.join("nightly/backups/0000000002");
    let intact = fs::read(&head).expect("read");
    flip_a_byte(&head);
    assert_says(line(&dir, &format!("{restore} --list")), 0, "\"damage\":");
    assert_says(check(2), 9, "backups/0000000002");
    let other = line(&folder.join("other"), &restore).expect_code(0).last_json();
    assert_eq!((&other["number"], &other["skipped"]), (&json!(1), &json!([2])));
    assert_says(again(), 0, "delete `backups/0000000002`");
    fs::write(folder.join("nightly/backups/3"), "a stray file").expect("written");
    again();
    assert_eq!(whole(&dir, &restore), [3, 4]);
    assert!(line(&dir, "doctor").stdout.contains("backup 2 cannot be read"));
    fs::write(&head, intact).expect("repaired");
    check(2).expect_code(0);

    // One without its index counts for no rule.
    fs::remove_dir_all(folder.join("nightly/data/4")).expect("removed");
    assert_says(again(), 0, "backup 4 cannot be read");
    check(3).expect_code(0);
    check(5).expect_code(0);
}

#[test]
fn a_restore_with_another_token_is_told_at_each_step() {
    const TOLD: &str = "does not open the signing keys";
    let folder = &*scratch();
    let (_up, dir, restore) = with_a_backup(folder, 1);
    let listed = line(&dir, &format!("{restore} --list")).expect_code(0).last_json();
    assert_eq!(listed["token_file"], json!(dir.join("token")));
    let other = folder.join("other");
    let restored = ask(&other, &Vec::from_iter(restore.split(' ')));
    assert!(restored.stdout.contains(&format!("`cluster up --dir {}`", other.display())));
    assert_says(restored, 0, listed["token_id"].as_str().expect("an id"));
    let wrong = up(&other, &[]);
    assert_says(line(&other, "doctor"), 1, TOLD);
    wrong.signal(nix::sys::signal::Signal::SIGTERM);
    assert!(wrong.finish().stderr.contains(TOLD));
    fs::copy(dir.join("token"), other.join("token")).expect("copied");
    let _right = up(&other, &[]);
    assert!(!line(&other, "doctor").stdout.contains(TOLD));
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
    line(&dir, "backup-schedule set --cron @yearly").expect_code(0);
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
    let list = Command::List { kind: "deletion".into(), id_prefix: String::new() };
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
