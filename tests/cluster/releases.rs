//! Upgrade tests, which open cluster folders written by earlier releases. A release is identified
//! by its commit. `docs/guides/upgrade.md` describes what the folders contain.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use redb::ReadableTable;
use serde_json::Value;

use crate::common::network::enter_network_namespace;
use crate::common::{
    build_cli_command, cluster_up_with_slots, eventually, fetch_job_status, invoke_cli,
    invoke_cli_json, json_lines, new_scratch_dir, repo_path, roles, run, spawn_cli,
};
use crate::sagemaker::find_python;

const RAFT_DATABASE_PATH: &str = "raft/n1/raft.redb";

/// Unpacks the archive of a release into `folder`, and returns its cluster folder.
fn unpack_release(release: &str, folder: &Path) -> PathBuf {
    let archive = repo_path(&format!("tests/releases/{release}.tar.gz"));
    let mut tar = Command::new("tar");
    run(tar.args(["--strip-components=1", "-xzf"]).arg(archive).arg("-C").arg(folder))
        .expect_code(0);
    folder.join(".cohort")
}

/// The folder in which the archives were created. Their jobs refer to data under this path.
const ORIGINAL_DIR: &[u8] = b"/tmp/cohort-upgrade";

/// Unpacks a release into a temporary folder, and rewrites the paths in its Raft log. The new path
/// has the same length as [`ORIGINAL_DIR`], so every other byte stays as the release wrote it.
fn unpack_and_relocate(release: &str) -> tempfile::TempDir {
    let folder = tempfile::Builder::new().prefix("cohort-").rand_bytes(7).tempdir_in("/tmp");
    let folder = folder.expect("a folder");
    let file = unpack_release(release, folder.path()).join(RAFT_DATABASE_PATH);

    let database = redb::Database::open(file).expect("opens");
    let transaction = database.begin_write().expect("begins");
    let mut log =
        transaction.open_table(redb::TableDefinition::<u64, &[u8]>::new("log")).expect("a table");
    let rows = log.iter().expect("read").map(|row| row.expect("a row"));
    let rows: Vec<_> = rows.map(|(index, entry)| (index.value(), entry.value().to_vec())).collect();

    for (index, mut entry) in rows {
        for offset in 0..entry.len() {
            if entry[offset..].starts_with(ORIGINAL_DIR) {
                entry[offset..offset + ORIGINAL_DIR.len()]
                    .copy_from_slice(folder.path().as_os_str().as_encoded_bytes());
            }
        }
        log.insert(index, &entry[..]).expect("written");
    }

    drop(log);
    transaction.commit().expect("written");
    folder
}

fn wait_for_job_end(dir: &Path, job: &str) -> Value {
    eventually("the end of the job", || {
        Some(fetch_job_status(dir, job)).filter(|s| s["ended_ms"].is_u64())
    })
}

/// Asserts that `actual` contains everything in `expected`. Objects may have extra fields, and
/// numbers may differ slightly.
fn assert_preserved(expected: &Value, actual: &Value, json_path: &str) {
    match (expected, actual) {
        (Value::Object(expected), Value::Object(actual)) => {
            expected.iter().for_each(|(key, expected)| {
                let actual = actual.get(key).unwrap_or_else(|| panic!("{json_path}.{key} is gone"));
                assert_preserved(expected, actual, &format!("{json_path}.{key}"));
            })
        }
        (Value::Array(expected), Value::Array(actual)) if expected.len() == actual.len() => {
            expected
                .iter()
                .zip(actual)
                .for_each(|(expected, actual)| assert_preserved(expected, actual, json_path));
        }
        _ => {
            let is_near =
                expected.as_f64().zip(actual.as_f64()).is_some_and(|(a, b)| (a - b).abs() < 1e-4);
            assert!(is_near || expected == actual, "{json_path} is {actual} instead of {expected}");
        }
    }
}

/// Checks the CLI output for records other than jobs and endpoints, such as models, searches and
/// pipelines.
fn check_lifecycle_records(folder: &Path, expected: &Value) {
    let dir = &folder.join(".cohort");
    let run_json = |args: &[&str]| -> Vec<Value> {
        let stdout = invoke_cli_json(dir, args).expect_code(0).stdout;
        stdout.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    };

    for (kind, names) in expected["names"].as_object().expect("kinds") {
        let mut actual_names: Vec<Value> =
            run_json(&["get", kind.as_str()]).iter().map(|it| it["name"].clone()).collect();
        actual_names.sort_by_key(Value::to_string);
        assert_preserved(names, &actual_names.into(), kind);
    }

    let request = folder.join("request.csv");
    for (model, expected_response) in expected["answers"].as_object().expect("models") {
        let response =
            run_json(&["predict", model.as_str(), "--input", request.to_str().expect("UTF-8")]);
        assert_preserved(expected_response, &response.into(), model);
    }

    for (key, line) in [
        ("version", "models approved@champion"),
        ("search", "tune --show search"),
        ("pipeline", "pipeline show report"),
        ("audit", "audit --target user/member"),
    ] {
        assert_preserved(&expected[key], &run_json(&Vec::from_iter(line.split(' '))).into(), key);
    }

    let curve = invoke_cli(dir, &["metrics", "digits", "--csv"]).expect_code(0).stdout;
    assert_eq!(Some(curve.trim_end()), expected["curve"].as_str().map(str::trim_end));
    invoke_cli(dir, &["audit", "--verify"]).expect_code(0);
}

/// Checks that each project member's key still works, and shows only that project's job.
fn check_project_isolation(folder: &Path, expected: &Value) {
    let dir = &folder.join(".cohort");
    for project in ["vision", "speech"] {
        let key = std::fs::read_to_string(folder.join(format!("{project}.key"))).expect("a key");
        let as_member = |args: &[&str]| run(build_cli_command(dir, args).env("COHORT_KEY", &key));

        let jobs = json_lines(&as_member(&["--json", "jobs", "--all"]).expect_code(0).stdout);
        let ids = Value::from_iter(jobs.iter().map(|job| job["id"].clone()));
        assert_eq!(ids, expected[project]["jobs"]);
        let log = as_member(&["logs", "twin"]).expect_code(0).stdout;
        assert!(log.contains(&format!("{project} has a secret of 7 letters")), "{log}");
        as_member(&["job", "digits"]).expect_code(6);
    }
}

/// Checks a user program's checkpoint, an image in the registry, and the scheduled backups.
fn check_images_and_backups(folder: &Path, expected: &Value) {
    let dir = &folder.join(".cohort");
    invoke_cli(dir, &["checkpoint", "verify", "in-place"]).expect_code(0);
    if cfg!(target_arch = "x86_64") {
        let output = invoke_cli(dir, &["run", "--image", "hello:1"]).expect_code(0);
        assert!(output.stdout.contains("hello"), "{output:?}");
    }

    let schedule = invoke_cli_json(dir, &["get", "backup-schedule"]).expect_code(0).last_json();
    assert_preserved(&expected["schedule"][0], &schedule["spec"]["keep"], "the backup schedule");
    let check_args = ["restore", "backups", "--key-file", "backup.key", "--check"];
    run(build_cli_command(dir, &check_args).current_dir(folder)).expect_code(0);
}

fn check_upgraded_cluster(folder: &Path) {
    let dir = &folder.join(".cohort");
    let expected = std::fs::read(folder.join("expected.json")).expect("in the archive");
    let expected: Value = serde_json::from_slice(&expected).expect("JSON");
    let cluster_process = cluster_up_with_slots(dir, 4, &[]);

    if expected["team"].is_object() {
        check_project_isolation(folder, &expected["team"]);
        invoke_cli(dir, &["roles", "off"]).expect_code(0);
    }

    if expected["sagemaker"] == true {
        let endpoints = invoke_cli_json(dir, &["endpoints"]).expect_code(0).stdout;
        let adder = endpoints.lines().find(|line| line.contains(r#""name":"adder""#));
        let adder: Value = serde_json::from_str(adder.expect("listed")).expect("JSON");
        assert_eq!(adder["endpoint"]["scaling"]["max"], 2, "{adder}");
        // Stop the endpoint, which would otherwise install Python packages.
        invoke_cli(dir, &["stop", "adder"]).expect_code(0);
    }

    if expected["lifecycle"].is_object() {
        check_lifecycle_records(folder, &expected["lifecycle"]);
    }
    if expected["more"].is_object() {
        check_images_and_backups(folder, &expected["more"]);
    }

    assert_eq!(fetch_job_status(dir, "digits")["phase"], "succeeded");
    let last_log_line =
        expected["log"].as_str().and_then(|log| log.lines().last()?.split_once("  "));
    assert!(invoke_cli(dir, &["logs", "digits"]).stdout.contains(last_log_line.expect("a line").1));

    let sample = folder.join("sample.json");
    let predict_args = ["predict", "reader", "--input", sample.to_str().expect("UTF-8")];
    let response = eventually("an answer", || {
        Some(invoke_cli_json(dir, &predict_args)).filter(|a| a.code == 0)
    });
    let response = response.last_json();
    let expected_response = &expected["answer"];
    let probability = |response: &Value| response["probability"].as_f64().expect("a number");
    assert_eq!(response["label"], expected_response["label"]);
    assert!((probability(&response) - probability(expected_response)).abs() < 1e-4, "{response}");

    // `half` is a job that the earlier release left unfinished.
    invoke_cli(dir, &["checkpoint", "verify", "half"]).expect_code(0);
    let checkpoint_step =
        fetch_job_status(dir, "half")["checkpoint"]["step"].as_u64().expect("a checkpoint");
    invoke_cli(dir, &["resume", "half"]).expect_code(0);
    let mut follower = spawn_cli(dir, &["follow", "half"]);
    follower.wait_for_checkpoint(checkpoint_step + 1);
    invoke_cli(dir, &["stop", "half"]).expect_code(0);
    let half_status = wait_for_job_end(dir, "half");
    assert_eq!(
        (&half_status["furthest"], &half_status["failures"]),
        (&checkpoint_step.into(), &0.into()),
        "{half_status}"
    );

    // A finished job can be trained further.
    let resume_overrides = ["--set", "stop.max_steps=12", "--set", "parallel.determinism=relaxed"];
    invoke_cli(dir, &[&["resume", "digits"][..], &resume_overrides].concat()).expect_code(0);
    let digits_status = wait_for_job_end(dir, "digits");
    assert_eq!(
        (&digits_status["model_version"], &digits_status["furthest"]),
        (&2.into(), &10.into()),
        "{digits_status}"
    );
    cluster_process.stop();
}

#[test]
fn the_folder_of_ffd6ef9_opens_its_job_resumes_and_its_model_is_served() {
    check_upgraded_cluster(unpack_and_relocate("ffd6ef9").path());
}

#[test]
fn the_folder_of_2e51e9c_opens_its_job_resumes_and_its_model_is_served() {
    check_upgraded_cluster(unpack_and_relocate("2e51e9c").path());
}

/// Copies the training data to [`ORIGINAL_DIR`], and leaves it there for other test runs.
/// `unpack_and_relocate` does not work for these releases: rewriting the paths would break the
/// checksums of archived jobs.
fn copy_data_to_original_dir(folder: &Path) {
    let original_dir = Path::new(std::str::from_utf8(ORIGINAL_DIR).expect("UTF-8"));
    std::fs::create_dir_all(original_dir).expect("a folder");
    for name in ["train.csv.gz", "validation.csv.gz"] {
        if !original_dir.join(name).exists() {
            let copy = tempfile::NamedTempFile::new_in(original_dir).expect("a file");
            std::fs::copy(folder.join(name), copy.path()).expect("copied");
            copy.persist(original_dir.join(name)).expect("renamed");
        }
    }
}

#[test]
fn the_folder_of_a4043d3_opens_with_its_archive_and_its_whole_lifecycle() {
    let folder = &*new_scratch_dir();
    unpack_release("a4043d3", folder);
    copy_data_to_original_dir(folder);
    check_upgraded_cluster(folder);
}

#[test]
fn the_folder_of_db08755_opens_with_its_projects_images_and_backups() {
    let folder = &*new_scratch_dir();
    unpack_release("db08755", folder);
    copy_data_to_original_dir(folder);
    check_upgraded_cluster(folder);
}

#[test]
fn the_folder_of_749135a6_opens_with_its_projects_images_and_backups() {
    let folder = &*new_scratch_dir();
    unpack_release("749135a6", folder);
    copy_data_to_original_dir(folder);
    check_upgraded_cluster(folder);
}

#[test]
fn a_team_of_a4043d3_keeps_its_keys_and_programs() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let Some(_network) = enter_network_namespace() else { return };
    let mut check_command = Command::new(python);
    check_command
        .arg(repo_path("tests/releases/team.py"))
        .args(["check", env!("CARGO_BIN_EXE_cluster")]);
    run(check_command.arg(repo_path("tests/releases/a4043d3-team.tar.gz"))).expect_code(0);
}

#[test]
fn the_old_database_is_preserved_and_an_interrupted_upgrade_is_redone() {
    let folder = &*new_scratch_dir();
    let dir = &unpack_release("ffd6ef9", folder);
    let database = dir.join(RAFT_DATABASE_PATH);
    let old_format_copy = dir.join(format!("{RAFT_DATABASE_PATH}.format1"));
    let original = std::fs::read(&database).expect("in the archive");
    cluster_up_with_slots(dir, 1, &[]).stop();
    assert!(std::fs::read(&old_format_copy).expect("kept") == original);

    // Recreate the state left by a crash just before the upgrade's final rename.
    std::fs::write(&database, &original).expect("written");
    std::fs::write(dir.join(format!("{RAFT_DATABASE_PATH}.new")), "unfinished").expect("written");
    assert_eq!(fetch_job_status(dir, "half")["checkpoint"]["step"], 8);
    assert!(std::fs::read(&old_format_copy).expect("kept") == original);
    assert!(std::fs::read(&database).expect("there") != original);
}

fn read_all_files(folder: &Path, contents: &mut BTreeMap<PathBuf, Vec<u8>>) {
    for entry in std::fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        match path.is_dir() {
            true => read_all_files(&path, contents),
            false => drop(contents.insert(path.clone(), std::fs::read(path).expect("a file"))),
        }
    }
}

#[test]
fn a_folder_from_a_newer_release_is_rejected_and_left_unchanged() {
    let folder = &*new_scratch_dir();
    let dir = &unpack_release("2e51e9c", folder);
    let database = redb::Database::open(dir.join(RAFT_DATABASE_PATH)).expect("opens");
    let transaction = database.begin_write().expect("begins");
    let meta = redb::TableDefinition::<&str, &[u8]>::new("meta");
    let newer_format = 99_u64.to_le_bytes();
    transaction
        .open_table(meta)
        .expect("a table")
        .insert("format", &newer_format[..])
        .expect("written");
    transaction.commit().expect("written");
    drop(database);

    roles::create_certificates(folder);
    let ports = crate::common::free_ports(1);
    let config = roles::write_config(folder, ".cohort", 1, ("127.0.0.1", &ports), "");

    let mut files_before = BTreeMap::new();
    let mut files_after = BTreeMap::new();
    read_all_files(dir, &mut files_before);
    for output in [invoke_cli(dir, &["up", "--port", "0"]), invoke_cli(&config, &["coordinator"])] {
        let stderr = output.expect_code(2).stderr;
        assert!(
            stderr.contains("has format 99, but this release reads formats 1, 3 and 4"),
            "{stderr}"
        );
        assert!(stderr.contains("run the newer release"), "{stderr}");
    }

    read_all_files(dir, &mut files_after);
    assert!(files_before == files_after, "files were changed");
}
