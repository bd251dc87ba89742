//! Tests scheduled backups, and deletions that continue after a leader failure. `benches/faults/backup.py`
//! covers large stores.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use api::protocol::command::Command;
use coordinator_core::kinds::KINDS;
use serde_json::{Value, json};

use crate::common::moto::{self, MockS3Server, PausableProxy};
use crate::common::{
    CommandOutput, RunningProcess, assert_no_file_contains, assert_output_contains,
    build_cli_command, cluster_up, cluster_up_with_config, eventually, flip_a_byte, free_ports,
    invoke_cli, invoke_cli_json, new_scratch_dir, read_files_under, roles, run, send_http_request,
    spawn_cli, submit, wait_for_workers, write_small_job,
};

const KEEP_LAST_FLAGS: &str = "--keep-daily 0 --keep-weekly 0 --keep-monthly 0 --keep-last";
/// The mock S3 server accepts any signature.
const AUTHORIZATION_HEADER: &str = "authorization: AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request, \
                      SignedHeaders=host, Signature=00\r\n";

fn run_cli(cluster_path: &Path, args: &str) -> CommandOutput {
    invoke_cli_json(cluster_path, &Vec::from_iter(args.split(' ')))
}

fn assert_output(output: CommandOutput, code: i32, expected_text: &str) {
    assert_output_contains(&output.expect_code(code), expected_text);
}

fn write_key(folder: &Path, digit: char) -> String {
    let path = folder.join(format!("{digit}.key"));
    fs::write(&path, format!("{}\n", digit.to_string().repeat(64))).expect("written");
    path.display().to_string()
}

/// Returns bytes that differ on every call.
fn random_bytes(length: usize) -> Vec<u8> {
    let mut buffer = vec![0; length];
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut buffer).expect("random");
    buffer
}

#[test]
fn backups_are_incremental_and_retain_files_until_they_expire() {
    let folder = &*new_scratch_dir();
    let key = write_key(folder, 'a');
    let wrong_key = write_key(folder, 'b');
    let (cluster, dir) =
        cluster_up_with_config(folder, "[coordinator]\narchive_after = \"10ms\"\n", 1);
    let run_ok = |args: &str| run_cli(&dir, args).expect_code(0);

    submit(&write_small_job(folder, ""), &dir, &["stop.max_steps=2"]).finish().expect_code(0);
    for args in [
        "register small --group best",
        "run --name planted --env WORD=planted-word true",
        "project add vision",
        "user add ada --administrator",
        "user add ann --role default=member --without-roles",
        "roles on --strict=false",
    ] {
        run_ok(args);
    }
    let ann_key = invoke_cli(&dir, &["key", "create", "--user", "ann"]).expect_code(0).stdout;

    let bucket_dir = dir.join("store/buckets/data");
    fs::create_dir_all(&bucket_dir).expect("a bucket");
    fs::write(bucket_dir.join("large"), random_bytes((9 << 20) + 1)).expect("written");
    fs::write(bucket_dir.join("planted ü%20.csv"), "planted-row").expect("written");
    fs::write(bucket_dir.join("empty"), "").expect("written");

    let backup_dir = folder.canonicalize().expect("a folder").join("nightly");
    let backup_path = backup_dir.display();
    let set_command = "backup-schedule set";
    assert_output(
        run_cli(&dir, &format!("{set_command} {backup_path} --key-file {backup_path}")),
        2,
        "openssl rand",
    );
    assert_output(
        run_cli(&dir, &format!("{set_command} {} --key-file {key}", folder.display())),
        5,
        "other files",
    );

    run_ok(&format!("{set_command} {backup_path} --key-file {key} {KEEP_LAST_FLAGS} 2"));
    let first_backup_files = read_files_under(&backup_dir);
    let second_backup = run_ok("backup-schedule run").last_json();
    let mut changed_files = read_files_under(&backup_dir);
    changed_files.retain(|path, content| first_backup_files.get(path) != Some(&*content));
    let bytes_written = changed_files.values().map(Vec::len).sum::<usize>();
    // The second backup writes at most 1% of the 9 MiB file's size.
    assert!(
        bytes_written * 100 <= 9 << 20 && second_backup["written"] == bytes_written,
        "{bytes_written}: {second_backup}"
    );
    assert_no_file_contains(&backup_dir, "planted");

    assert_output(run_cli(&dir, "roles show"), 0, &backup_path.to_string());
    let run_as_ann =
        |args: &[&str]| run(build_cli_command(&dir, args).env("COHORT_KEY", ann_key.trim()));
    assert!(!run_as_ann(&["backup-schedule", "list"]).expect_code(0).stdout.contains("nightly"));
    assert_ne!(run_as_ann(&["backup-schedule", "run"]).code, 0);

    // The check names a damaged chunk. Once that chunk is deleted, the next backup rewrites it.
    let run_restore =
        |extra_args: &str| run_cli(&dir, &format!("restore {backup_path}{extra_args}"));
    let check_args = format!(" --key-file {key} --check");
    let chunk_path =
        first_backup_files.iter().find(|(_, content)| content.len() > 4 << 20).expect("a piece").0;
    flip_a_byte(chunk_path);
    assert_output(
        run_restore(&check_args),
        9,
        &chunk_path.file_name().expect("a name").to_string_lossy(),
    );
    fs::remove_file(chunk_path).expect("removed");
    let rejection = run_restore(&check_args);
    assert!(!rejection.stderr.contains("WARN"), "{}", rejection.stderr);
    assert_output(rejection, 9, "is missing");

    run_ok("backup-schedule run");
    run_restore(&check_args).expect_code(0);
    assert_output(run_restore(" --check"), 2, "--key-file");
    assert_output(
        run_restore(&format!(" --key-file {wrong_key} --check")),
        2,
        "used for the backup schedule",
    );

    // A deleted file is retained as long as any backup contains it.
    let original_files = read_files_under(&bucket_dir);
    let backup_size_mib =
        || read_files_under(&backup_dir).values().map(Vec::len).sum::<usize>() >> 20;
    fs::remove_file(bucket_dir.join("large")).expect("removed");
    run_ok("backup-schedule run");
    let listing = run_restore(&format!(" --key-file {key} --list")).expect_code(0);
    assert_eq!((listing.stdout.lines().count(), &listing.last_json()["number"]), (2, &4.into()));
    assert_output(run_restore(&format!("{check_args} --number 2")), 3, "has no backup 2");

    cluster.stop();
    fs::rename(&dir, folder.join("former")).expect("moved");
    assert_output(
        run_restore(&format!(" --key-file {key} --number 3")),
        0,
        "schedules are now stopped",
    );
    assert!(read_files_under(&bucket_dir) == original_files);

    fs::copy(folder.join("former/token"), dir.join("token")).expect("copied");
    let (_cluster, _) = cluster_up_with_config(folder, "", 1);
    run_as_ann(&["job", "small"]).expect_code(0);
    assert_eq!(run_ok("get backup-schedule nightly").last_json()["desired"], "stopped");
    assert!(backup_size_mib() >= 9);
    assert_eq!(run_ok("backup-schedule run").last_json()["number"], 5);

    fs::remove_file(bucket_dir.join("large")).expect("removed");
    run_ok("backup-schedule run");
    run_ok("backup-schedule run");
    assert!(backup_size_mib() < 4, "{}", backup_size_mib());
}

#[test]
fn a_restore_equals_the_original_in_every_kind_of_record() {
    let folder = &*new_scratch_dir();
    let ports = free_ports(1);
    let key = write_key(folder, 'a');
    let source = folder.join("source");
    fs::create_dir(&source).expect("a folder");
    fs::create_dir_all(folder.join("store/buckets/data")).expect("a bucket");
    write_small_job(&source, "");
    let pipeline = "name = 'asks'\n[steps.first]\ncallback = '?'\n[steps.second]\ncallback = '?'\nafter = 'first'";
    for (file, text) in [
        ("source/pipeline.toml", pipeline),
        ("source/save.sh", "echo 1 > $CLUSTER_MODEL_DIR/weights"),
        ("store/buckets/data/rows.csv", "id,at\n1,2\n"),
    ] {
        fs::write(folder.join(file), text).expect("written");
    }

    roles::create_certificates(folder);
    let listen = "[http]\nlisten = \"127.0.0.1:0\"\n";
    let cluster_path = &roles::write_config(folder, "c1", 1, ("127.0.0.1", &ports), listen);
    let text = fs::read_to_string(cluster_path).expect("written");
    let text = text.replace("[coordinator]", "[coordinator]\narchive_after = \"10ms\"");
    fs::write(cluster_path, text).expect("written");
    let coordinator = roles::start_coordinator(cluster_path);
    let mut worker = Some(roles::start_worker(folder, "w1", 2, &ports));
    wait_for_workers(cluster_path, 1);

    let (runtime, client) = connect_client(cluster_path);
    // Each line is a JSON API request, a CLI command, or `---`, which stops the worker.
    for step in include_str!("every_kind.txt").lines().filter(|it| !it.starts_with('#')) {
        if step == "---" {
            worker.take().expect("one such line").stop();
        } else if step.starts_with('{') {
            let request: Command = serde_json::from_str(step).expect(step);
            runtime.block_on(client.execute::<Value>(&request)).expect(step);
        } else {
            run(build_cli_command(cluster_path, &Vec::from_iter(step.split(' ')))
                .current_dir(&source))
            .expect_code(0);
        }
    }

    let list_records = |kind: &'static str| {
        let mut kind_records: Vec<Value> =
            runtime.block_on(client.records(kind, Vec::new())).expect(kind);
        for record in &mut kind_records {
            // Ignore two effects of a restore: it advances `accounted_ms`, and it stops the backup
            // schedule.
            record.pointer_mut("/status/accounted_ms").map(Value::take);
            if kind == "backup-schedule" {
                *record = record["spec"].take();
            }
        }
        kind_records
    };
    let records_by_kind =
        || BTreeMap::from_iter(KINDS.iter().map(|it| (it.name(), list_records(it.name()))));

    eventually("a page of trials", || list_records("tuning-page").pop());
    let expected = eventually("a backup during which nothing changes", || {
        let records_before = records_by_kind();
        run_cli(cluster_path, "backup-schedule run").expect_code(0);
        Some(records_by_kind()).filter(|records_after| *records_after == records_before)
    });
    for (kind, kind_records) in &expected {
        assert!(
            !kind_records.is_empty(),
            "every_kind.txt must create a record of the kind `{kind}`"
        );
    }

    coordinator.stop();
    for state_dir in ["c1", "store"] {
        fs::remove_dir_all(folder.join(state_dir)).expect("removed");
    }
    run_cli(cluster_path, &format!("restore {}/nightly --key-file {key}", folder.display()))
        .expect_code(0);
    let _coordinator = roles::start_coordinator(cluster_path);
    wait_for_workers(cluster_path, 0);
    for (kind, restored_records) in records_by_kind() {
        assert_eq!(restored_records, expected[kind], "{kind}");
    }
}

/// Starts a cluster, runs a command named `saves` and takes one backup. Returns the cluster, its
/// folder and the base `restore` command line.
fn start_with_backup(folder: &Path, keep_last: u32) -> (RunningProcess, PathBuf, String) {
    let dir = folder.join("cluster");
    let key = write_key(folder, 'a');
    let cluster = cluster_up(&dir, &[]);
    run_cli(&dir, "run --name saves echo saved").expect_code(0);
    let location_args = format!("{}/nightly --key-file {key}", folder.display());
    run_cli(&dir, &format!("backup-schedule set {location_args} {KEEP_LAST_FLAGS} {keep_last}"))
        .expect_code(0);
    (cluster, dir, format!("restore {location_args}"))
}

#[test]
fn a_run_with_a_sealed_variable_can_be_repeated_after_a_restore() {
    let folder = &*new_scratch_dir();
    let (cluster, dir, restore_command) = start_with_backup(folder, 2);
    let args = ["run", "--name", "logs-in", "--env", "DB_PASSWORD=b@t", "printenv", "DB_PASSWORD"];
    invoke_cli(&dir, &args).expect_code(0);
    run_cli(&dir, "backup-schedule run").expect_code(0);

    cluster.stop();
    fs::rename(&dir, folder.join("former")).expect("moved");
    run_cli(&dir, &restore_command).expect_code(0);
    fs::copy(folder.join("former/token"), dir.join("token")).expect("copied");

    let _cluster = cluster_up(&dir, &[]);
    assert_output(invoke_cli(&dir, &["rerun", "logs-in", "--follow"]), 0, "b@t");
}

/// Returns the numbers of the backups that `restore --list` reports as complete.
fn list_complete_backups(dir: &Path, restore_command: &str) -> Vec<u64> {
    let listing = run_cli(dir, &format!("{restore_command} --list")).expect_code(0).stdout;
    let backups = listing.lines().map(|it| serde_json::from_str::<Value>(it).expect("JSON"));
    backups.filter(|it| it["is_whole"] == true).filter_map(|it| it["number"].as_u64()).collect()
}

#[test]
fn changing_a_schedule_keeps_other_options_and_announces_deletions() {
    let folder = &*new_scratch_dir();
    let (_cluster, dir, restore_command) = start_with_backup(folder, 9);
    let run_ok = |args: &str| run_cli(&dir, &format!("backup-schedule {args}")).expect_code(0);
    let mut expected_spec = run_ok("show nightly").last_json()["spec"].take();
    assert_eq!(run_ok("set --every 24h").last_json()["next_deletes"], json!([]));
    let change_output = run_ok("set --keep-last 3");
    assert_eq!(change_output.last_json()["next_deletes"], json!([1]));
    assert_output(change_output, 0, "backup 1 from 20");

    let updated_spec = run_ok("show nightly").last_json()["spec"].take();
    assert!(updated_spec["every"].is_string(), "{updated_spec}");
    (expected_spec["cron"], expected_spec["every"]) = (Value::Null, updated_spec["every"].clone());
    expected_spec["keep"]["last"] = 3.into();
    assert_eq!(updated_spec, expected_spec);

    // Like a changed schedule, a recreated schedule announces deletions and defers them to its next
    // backup.
    run_ok("delete nightly");
    assert_output(run_cli(&dir, "backup-schedule set --keep-last 1"), 2, "specify its location");
    let recreate_output =
        run_ok(&format!("{} {KEEP_LAST_FLAGS} 2", restore_command.replacen("restore", "set", 1)));
    assert_eq!(recreate_output.last_json()["next_deletes"], json!([1, 2, 3]));
    assert_eq!(list_complete_backups(&dir, &restore_command), [1, 2, 3, 4]);
    run_ok("run");
    assert_output(run_cli(&dir, "backup-schedule set --without-store"), 5, "would replace");
    assert_eq!(list_complete_backups(&dir, &restore_command), [4, 5]);
}

#[test]
fn backups_of_an_emptied_store_evict_no_others_and_restore_skips_them() {
    let folder = &*new_scratch_dir();
    let (first_cluster, dir, restore_command) = start_with_backup(folder, 1);
    fs::remove_dir_all(dir.join("store/jobs/saves")).expect("removed");
    assert_output(run_cli(&dir, "backup-schedule run"), 5, "the files of `saves`");
    run_cli(&dir, "delete saves").expect_code(0);
    run_cli(&dir, "backup-schedule run").expect_code(0);

    // The next leader writes its ownership marker into the empty store.
    first_cluster.stop();
    fs::remove_dir_all(dir.join("store")).expect("removed");
    let second_cluster = cluster_up(&dir, &[]);
    eventually("the mark", || read_files_under(&dir.join("store/clusters")).pop_first());
    assert_output(run_cli(&dir, "backup-schedule run"), 5, "it was emptied");
    assert_eq!(list_complete_backups(&dir, &restore_command), [3]);
    assert_output(run_cli(&dir, &format!("{restore_command} --check")), 9, "it was emptied");
    let explicit_restore =
        run_cli(&folder.join("asked"), &format!("{restore_command} --number 4")).expect_code(0);
    assert_eq!(explicit_restore.last_json()["is_whole"], false);

    second_cluster.stop();
    fs::remove_dir_all(dir.join("raft")).expect("removed");
    let restore_report = run_cli(&dir, &restore_command).expect_code(0).last_json();
    assert_eq!(
        [&restore_report["number"], &restore_report["skipped"], &restore_report["has_token"]],
        [&json!(3), &json!([4]), &json!(true)]
    );
    let _third_cluster = cluster_up(&dir, &[]);
    run_cli(&dir, "backup-schedule run").expect_code(0);
}

#[test]
fn a_damaged_backup_keeps_its_chunks_and_does_not_block_others() {
    let folder = &*new_scratch_dir();
    let (_cluster, dir, restore_command) = start_with_backup(folder, 2);
    let run_backup = || run_cli(&dir, "backup-schedule run").expect_code(0);
    let check_backup =
        |number: u64| run_cli(&dir, &format!("{restore_command} --check --number {number}"));
    run_backup();

    let header_file = folder.join("nightly/backups/0000000002");
    let original_bytes = fs::read(&header_file).expect("read");
    flip_a_byte(&header_file);
    assert_output(run_cli(&dir, &format!("{restore_command} --list")), 0, "\"damage\":");
    assert_output(check_backup(2), 9, "backups/0000000002");
    let restore_report =
        run_cli(&folder.join("other"), &restore_command).expect_code(0).last_json();
    assert_eq!((&restore_report["number"], &restore_report["skipped"]), (&json!(1), &json!([2])));

    assert_output(run_backup(), 0, "delete `backups/0000000002`");
    fs::write(folder.join("nightly/backups/3"), "a stray file").expect("written");
    run_backup();
    assert_eq!(list_complete_backups(&dir, &restore_command), [3, 4]);
    assert!(run_cli(&dir, "doctor").stdout.contains("backup 2 cannot be read"));

    fs::write(&header_file, original_bytes).expect("repaired");
    check_backup(2).expect_code(0);

    // A backup without its index does not count toward any retention rule.
    fs::remove_dir_all(folder.join("nightly/data/4")).expect("removed");
    assert_output(run_backup(), 0, "backup 4 cannot be read");
    check_backup(3).expect_code(0);
    check_backup(5).expect_code(0);
}

#[test]
fn restoring_with_the_wrong_token_warns_at_each_step() {
    const TOKEN_WARNING: &str = "cannot decrypt the signing keys";
    let folder = &*new_scratch_dir();
    let (_cluster, dir, restore_command) = start_with_backup(folder, 1);
    let listing = run_cli(&dir, &format!("{restore_command} --list")).expect_code(0).last_json();
    assert_eq!(listing["token_file"], json!(dir.join("token")));

    let restore_dir = folder.join("other");
    let restore_output = invoke_cli(&restore_dir, &Vec::from_iter(restore_command.split(' ')));
    assert!(
        restore_output.stdout.contains(&format!("`cluster up --dir {}`", restore_dir.display()))
    );
    assert_output(restore_output, 0, listing["token_id"].as_str().expect("an id"));

    let wrong_token_cluster = cluster_up(&restore_dir, &[]);
    assert_output(run_cli(&restore_dir, "doctor"), 1, TOKEN_WARNING);
    wrong_token_cluster.signal(nix::sys::signal::Signal::SIGTERM);
    assert!(wrong_token_cluster.finish().stderr.contains(TOKEN_WARNING));

    fs::copy(dir.join("token"), restore_dir.join("token")).expect("copied");
    let _correct_token_cluster = cluster_up(&restore_dir, &[]);
    assert!(!run_cli(&restore_dir, "doctor").stdout.contains(TOKEN_WARNING));
}

#[test]
fn scheduled_backups_cover_a_running_job_and_report_failures() {
    let folder = &*new_scratch_dir();
    let key = write_key(folder, 'a');
    let port = free_ports(1)[0];
    let address = format!("127.0.0.1:{port}");
    let encryption = format!("[store.encryption]\nkey_file = \"{}\"\n", write_key(folder, 'b'));
    let config = folder.join("cluster.toml");
    let dir = folder.join("cluster");
    fs::write(&config, format!("{encryption}[http]\nlisten = \"{address}\"\n")).expect("written");
    let config = config.display();
    let start_cluster = |dir: &Path| {
        let mut cluster = spawn_cli(dir, &["--config", &config.to_string(), "up", "--slots", "1"]);
        cluster.wait_for("up", |event| event["event"] == "up");
        cluster
    };

    let mut first_cluster = start_cluster(&dir);
    let overrides = ["stop.max_steps=100000000", "checkpoint.every_steps=500"];
    let mut job_follower = submit(&write_small_job(folder, ""), &dir, &overrides);
    job_follower.wait_for_checkpoint(500);

    let backup_dir = folder.join("nightly");
    let set_command = format!("backup-schedule set {} --key-file {key}", backup_dir.display());
    run_cli(&dir, &format!("{set_command} --every 1s --detach")).expect_code(0);
    eventually("two backups", || backup_dir.join("backups/0000000002").exists().then_some(()));
    run_cli(&dir, "backup-schedule set --cron @yearly").expect_code(0);
    let metrics = || send_http_request(&address, "GET /metrics", "", b"").1;
    assert!(metrics().contains("cohort_backup_failed{schedule=\"nightly\"} 0"), "{}", metrics());

    // Simulate an unmounted backup disk.
    let moved_backup_dir = folder.join("moved");
    fs::rename(&backup_dir, &moved_backup_dir).expect("moved");
    assert_output(run_cli(&dir, "backup-schedule run"), 5, "must be mounted");
    assert_output(run_cli(&dir, "doctor"), 1, "`nightly` has failed");
    assert!(metrics().contains("cohort_backup_failed{schedule=\"nightly\"} 1"), "{}", metrics());
    first_cluster.kill_all();

    let restore_dir = folder.join("other");
    let restore_command =
        format!("--config {config} restore {} --key-file {key}", moved_backup_dir.display());
    run_cli(&restore_dir, &restore_command).expect_code(0);
    fs::copy(dir.join("token"), restore_dir.join("token")).expect("copied");
    let _second_cluster = start_cluster(&restore_dir);
    let step = spawn_cli(&restore_dir, &["follow", "small"]).wait_for_step(1);
    assert!(step["step"].as_u64() > Some(500), "{step}");
}

/// Starts three coordinators that reach S3 through `proxy`. `store` replaces the default local
/// store URI.
fn start_coordinators(
    folder: &Path,
    proxy: &PausableProxy,
    store: Option<&str>,
) -> ([PathBuf; 3], [RunningProcess; 3]) {
    roles::create_certificates(folder);
    let ports = free_ports(3);
    let endpoint = &proxy.address;
    let extra_config = format!(
        "[http]\nlisten = \"127.0.0.1:0\"\n[store.s3]\nendpoint = \"http://{endpoint}\"\n\
         access_key_id = \"test\"\nsecret_access_key = \"test-secret\"\nallow_http = true\n"
    );
    let configs = [1, 2, 3].map(|node| {
        let path = roles::write_config(
            folder,
            &format!("c{node}"),
            node,
            ("127.0.0.1", &ports),
            &extra_config,
        );
        let text = fs::read_to_string(&path).expect("written");
        let default_store = format!("file://{}/store", folder.display());
        fs::write(&path, text.replace(&default_store, store.unwrap_or(&default_store)))
            .expect("written");
        path
    });

    let nodes = configs.each_ref().map(|config| roles::start_coordinator(config));
    wait_for_workers(&configs[0], 0);
    (configs, nodes)
}

fn kill_leader(cluster_path: &Path, nodes: &mut [RunningProcess]) {
    let leader =
        eventually("a leader", || run_cli(cluster_path, "status").last_json()["leader"].as_u64());
    nodes[leader as usize - 1].kill();
}

#[test]
fn a_new_leader_finishes_a_backup_to_s3() {
    let Some(server) = MockS3Server::start() else { return };
    server.create_bucket("backups");
    let folder = &*new_scratch_dir();
    let proxy = PausableProxy::start(&server.address);
    let key = write_key(folder, 'a');
    let ([cluster_path, ..], mut nodes) = start_coordinators(folder, &proxy, None);
    fs::create_dir_all(folder.join("store/buckets/data")).expect("a bucket");
    fs::write(folder.join("store/buckets/data/rows"), random_bytes(5 << 20)).expect("written");

    proxy.set_paused(true);
    let set_command = format!("backup-schedule set s3://backups/nightly --key-file {key}");
    let pending_backup = spawn_cli(&cluster_path, &Vec::from_iter(set_command.split(' ')));
    let backup_in_progress = || {
        run_cli(&cluster_path, "backup-schedule list")
            .stdout
            .contains("\"running\":[")
            .then_some(())
    };
    eventually("the backup", backup_in_progress);

    kill_leader(&cluster_path, &mut nodes);
    proxy.set_paused(false);
    assert_eq!(pending_backup.finish().expect_code(0).last_json()["number"], 1);

    let second_backup = run_cli(&cluster_path, "backup-schedule run").expect_code(0).last_json();
    assert!(second_backup["written"].as_u64() < Some(50_000), "{second_backup}");
    let check_output =
        run_cli(&cluster_path, &format!("restore s3://backups/nightly --key-file {key} --check"));
    assert!(check_output.expect_code(0).last_json()["bytes"].as_u64() > Some(5 << 20));
}

#[test]
fn a_new_leader_finishes_a_deletion() {
    let Some(server) = MockS3Server::start() else { return };
    server.create_bucket("store");
    let folder = &*new_scratch_dir();
    let proxy = PausableProxy::start(&server.address);
    let ([cluster_path, ..], mut nodes) =
        start_coordinators(folder, &proxy, Some("s3://store/prefix"));
    for name in ["gone", "kept"] {
        run_cli(&cluster_path, &format!("run --detach --name {name} true")).expect_code(0);
        run_cli(&cluster_path, &format!("stop {name}")).expect_code(0);
        moto::put(&server.address, &format!("/store/prefix/jobs/{name}/artifacts/a"), b"1");
    }
    let list_objects = || {
        send_http_request(&server.address, "GET /store?list-type=2", AUTHORIZATION_HEADER, b"").1
    };

    proxy.set_paused(true);
    run_cli(&cluster_path, "delete gone").expect_code(0);
    kill_leader(&cluster_path, &mut nodes);
    assert!(list_objects().contains("jobs/gone/"));

    proxy.set_paused(false);
    eventually("the deletion", || (!list_objects().contains("jobs/gone/")).then_some(()));
    assert!(list_objects().contains("jobs/kept/"));
    wait_for_deletions(&cluster_path);
}

fn wait_for_deletions(cluster_path: &Path) {
    let (runtime, client) = connect_client(cluster_path);
    let list = Command::List { kind: "deletion".into(), id_prefix: String::new() };
    let pending_deletions =
        || runtime.block_on(client.execute::<Vec<Value>>(&list)).expect("a list");
    eventually("the end of its note", || pending_deletions().is_empty().then_some(()));
}

#[test]
fn an_import_survives_a_concurrent_deletion_of_the_same_files() {
    let Some(server) = MockS3Server::start() else { return };
    server.create_bucket("store");
    let folder = &*new_scratch_dir();
    let proxy = PausableProxy::start(&server.address);
    let ([cluster_path, ..], _nodes) =
        start_coordinators(folder, &proxy, Some("s3://store/prefix"));

    // The importing client bypasses the proxy, so only the coordinators are paused.
    let direct_config = folder.join("direct.toml");
    let model = folder.join("model");
    let settings = fs::read_to_string(&cluster_path).expect("written");
    fs::write(&direct_config, settings.replace(&proxy.address, &server.address)).expect("written");
    fs::create_dir(&model).expect("created");
    fs::write(model.join("inference.py"), "def model_fn(folder): ...\n").expect("written");

    let import =
        || spawn_cli(&direct_config, &["register", model.to_str().expect("UTF-8"), "--group", "g"]);
    let s3_request =
        |request: &str| send_http_request(&server.address, request, AUTHORIZATION_HEADER, b"");
    let list_objects = || {
        let listing = s3_request("GET /store?list-type=2&prefix=prefix/imported").1;
        let keys = listing.split("<Key>").skip(1).filter_map(|it| it.split('<').next());
        Vec::from_iter(keys.map(str::to_owned))
    };

    import().finish().expect_code(0);
    let imported_objects = list_objects();
    run_cli(&cluster_path, "delete g:1 --kind model").expect_code(0);
    wait_for_deletions(&cluster_path);

    proxy.set_paused(true);
    run_cli(&cluster_path, "delete model:1 --kind model").expect_code(0);
    // Delete the object that an import writes last. Its reappearance then shows that the second
    // import has copied all files.
    s3_request(&format!(
        "DELETE /store/{}",
        imported_objects.last().expect("the list of its files")
    ));
    let pending_import = import();
    eventually("the second copy", || (list_objects() == imported_objects).then_some(()));

    proxy.set_paused(false);
    pending_import.finish().expect_code(0);
    wait_for_deletions(&cluster_path);
    assert_eq!(list_objects(), imported_objects);
}

fn connect_client(config: &Path) -> (tokio::runtime::Runtime, client::ClusterClient) {
    let config = api::config::ClusterConfig::load(config).expect("valid");
    let token = api::protocol::connect::read_token(&config.cluster.token_file).expect("a token");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let addresses = config.coordinator.addresses();
    let client = runtime.block_on(client::ClusterClient::connect(&addresses, &config.tls, token));
    (runtime, client.expect("connected"))
}
