//! The cluster folders that earlier releases have filled. `docs/guides/upgrade.md` says what they contain.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use redb::ReadableTable;
use serde_json::Value;

use crate::common::network::own_network;
use crate::common::{
    ask, ask_json, command, eventually, json_lines, repository, roles, run, scratch, start, status,
    up_with_slots,
};
use crate::sagemaker::python;

const DATABASE: &str = "raft/n1/raft.redb";

/// Unpacks the archive of a release into `folder`, and returns its cluster folder.
fn unpack(release: &str, folder: &Path) -> PathBuf {
    let archive = repository(&format!("tests/releases/{release}.tar.gz"));
    let mut tar = Command::new("tar");
    run(tar.args(["--strip-components=1", "-xzf"]).arg(archive).arg("-C").arg(folder))
        .expect_code(0);
    folder.join(".cohort")
}

/// The folder in which the archives were made. Their jobs name their data in it.
const HOME: &[u8] = b"/tmp/cohort-upgrade";

/// Unpacks a release into a folder of its own, and puts that path into the log. It has the same length as [`HOME`], so
/// every other byte stays as the release wrote it.
fn unpack_and_move(release: &str) -> tempfile::TempDir {
    let folder = tempfile::Builder::new().prefix("cohort-").rand_bytes(7).tempdir_in("/tmp");
    let folder = folder.expect("a folder");
    let file = unpack(release, folder.path()).join(DATABASE);
    let database = redb::Database::open(file).expect("opens");
    let change = database.begin_write().expect("begins");
    let mut log =
        change.open_table(redb::TableDefinition::<u64, &[u8]>::new("log")).expect("a table");
    let rows = log.iter().expect("read").map(|row| row.expect("a row"));
    let rows: Vec<_> = rows.map(|(index, entry)| (index.value(), entry.value().to_vec())).collect();
    for (index, mut entry) in rows {
        for at in 0..entry.len() {
            if entry[at..].starts_with(HOME) {
                entry[at..at + HOME.len()]
                    .copy_from_slice(folder.path().as_os_str().as_encoded_bytes());
            }
        }
        log.insert(index, &entry[..]).expect("written");
    }
    drop(log);
    change.commit().expect("written");
    folder
}

fn ended(dir: &Path, job: &str) -> Value {
    eventually("the end of the job", || Some(status(dir, job)).filter(|s| s["ended_ms"].is_u64()))
}

/// Fails unless everything that was answered `then` is answered `now`. Objects may have more fields.
fn assert_kept(then: &Value, now: &Value, place: &str) {
    match (then, now) {
        (Value::Object(then), Value::Object(now)) => then.iter().for_each(|(key, then)| {
            let now = now.get(key).unwrap_or_else(|| panic!("{place}.{key} is gone"));
            assert_kept(then, now, &format!("{place}.{key}"));
        }),
        (Value::Array(then), Value::Array(now)) if then.len() == now.len() => {
            then.iter().zip(now).for_each(|(then, now)| assert_kept(then, now, place));
        }
        _ => {
            let is_near =
                then.as_f64().zip(now.as_f64()).is_some_and(|(a, b)| (a - b).abs() < 1e-4);
            assert!(is_near || then == now, "{place} is {now} instead of {then}");
        }
    }
}

/// What the command line says about the records beyond jobs and endpoints.
fn keeps_the_lifecycle(folder: &Path, expected: &Value) {
    let dir = &folder.join(".cohort");
    let lines = |words: &[&str]| -> Vec<Value> {
        let printed = ask_json(dir, words).expect_code(0).stdout;
        printed.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    };
    for (kind, names) in expected["names"].as_object().expect("kinds") {
        let mut found: Vec<Value> =
            lines(&["get", kind.as_str()]).iter().map(|it| it["name"].clone()).collect();
        found.sort_by_key(Value::to_string);
        assert_kept(names, &found.into(), kind);
    }
    let request = folder.join("request.csv");
    for (model, answer) in expected["answers"].as_object().expect("models") {
        let found =
            lines(&["predict", model.as_str(), "--input", request.to_str().expect("UTF-8")]);
        assert_kept(answer, &found.into(), model);
    }
    for (key, line) in [
        ("version", "models approved@champion"),
        ("search", "tune --show search"),
        ("pipeline", "pipeline show report"),
        ("audit", "audit --target user/member"),
    ] {
        assert_kept(&expected[key], &lines(&Vec::from_iter(line.split(' '))).into(), key);
    }
    let curve = ask(dir, &["metrics", "digits", "--csv"]).expect_code(0).stdout;
    assert_eq!(Some(curve.trim_end()), expected["curve"].as_str().map(str::trim_end));
    ask(dir, &["audit", "--verify"]).expect_code(0);
}

/// The key of each project's member still works, and shows only that project's job.
fn keeps_the_projects(folder: &Path, expected: &Value) {
    let dir = &folder.join(".cohort");
    for project in ["vision", "speech"] {
        let key = std::fs::read_to_string(folder.join(format!("{project}.key"))).expect("a key");
        let as_member = |words: &[&str]| run(command(dir, words).env("COHORT_KEY", &key));

        let jobs = json_lines(&as_member(&["--json", "jobs", "--all"]).expect_code(0).stdout);
        let ids = Value::from_iter(jobs.iter().map(|job| job["id"].clone()));
        assert_eq!(ids, expected[project]["jobs"]);
        let log = as_member(&["logs", "twin"]).expect_code(0).stdout;
        assert!(log.contains(&format!("{project} has a secret of 7 letters")), "{log}");
        as_member(&["job", "digits"]).expect_code(6);
    }
}

/// A program's checkpoint, an image in the registry, and the scheduled backups.
fn keeps_images_and_backups(folder: &Path, expected: &Value) {
    let dir = &folder.join(".cohort");
    ask(dir, &["checkpoint", "verify", "in-place"]).expect_code(0);
    if cfg!(target_arch = "x86_64") {
        let ran = ask(dir, &["run", "--image", "hello:1"]).expect_code(0);
        assert!(ran.stdout.contains("hello"), "{ran:?}");
    }

    let schedule = ask_json(dir, &["get", "backup-schedule"]).expect_code(0).last_json();
    assert_kept(&expected["schedule"][0], &schedule["spec"]["keep"], "the backup schedule");
    let check = ["restore", "backups", "--key-file", "backup.key", "--check"];
    run(command(dir, &check).current_dir(folder)).expect_code(0);
}

fn opens(folder: &Path) {
    let dir = &folder.join(".cohort");
    let expected = std::fs::read(folder.join("expected.json")).expect("in the archive");
    let expected: Value = serde_json::from_slice(&expected).expect("JSON");
    let up = up_with_slots(dir, 4, &[]);
    if expected["team"].is_object() {
        keeps_the_projects(folder, &expected["team"]);
        ask(dir, &["roles", "off"]).expect_code(0);
    }
    if expected["sagemaker"] == true {
        let listed = ask_json(dir, &["endpoints"]).expect_code(0).stdout;
        let adder = listed.lines().find(|line| line.contains(r#""name":"adder""#));
        let adder: Value = serde_json::from_str(adder.expect("listed")).expect("JSON");
        assert_eq!(adder["endpoint"]["scaling"]["max"], 2, "{adder}");
        // It would install Python packages.
        ask(dir, &["stop", "adder"]).expect_code(0);
    }

    if expected["lifecycle"].is_object() {
        keeps_the_lifecycle(folder, &expected["lifecycle"]);
    }
    if expected["more"].is_object() {
        keeps_images_and_backups(folder, &expected["more"]);
    }

    assert_eq!(status(dir, "digits")["phase"], "succeeded");
    let last = expected["log"].as_str().and_then(|log| log.lines().last()?.split_once("  "));
    assert!(ask(dir, &["logs", "digits"]).stdout.contains(last.expect("a line").1));

    let sample = folder.join("sample.json");
    let predict = ["predict", "reader", "--input", sample.to_str().expect("UTF-8")];
    let answer = eventually("an answer", || Some(ask_json(dir, &predict)).filter(|a| a.code == 0));
    let (answer, former) = (answer.last_json(), &expected["answer"]);
    let probability = |answer: &Value| answer["probability"].as_f64().expect("a number");
    assert_eq!(answer["label"], former["label"]);
    assert!((probability(&answer) - probability(former)).abs() < 1e-4, "{answer}");

    ask(dir, &["checkpoint", "verify", "half"]).expect_code(0);
    let saved = status(dir, "half")["checkpoint"]["step"].as_u64().expect("a checkpoint");
    ask(dir, &["resume", "half"]).expect_code(0);
    let mut following = start(dir, &["follow", "half"]);
    following.wait_for_checkpoint(saved + 1);
    ask(dir, &["stop", "half"]).expect_code(0);
    let half = ended(dir, "half");
    assert_eq!((&half["furthest"], &half["failures"]), (&saved.into(), &0.into()), "{half}");

    // A finished job can be trained further.
    let further = ["--set", "stop.max_steps=12", "--set", "parallel.determinism=relaxed"];
    ask(dir, &[&["resume", "digits"][..], &further].concat()).expect_code(0);
    let digits = ended(dir, "digits");
    assert_eq!(
        (&digits["model_version"], &digits["furthest"]),
        (&2.into(), &10.into()),
        "{digits}"
    );
    up.stop();
}

#[test]
fn the_folder_of_ffd6ef9_opens_its_job_resumes_and_its_model_is_served() {
    opens(unpack_and_move("ffd6ef9").path());
}

#[test]
fn the_folder_of_2e51e9c_opens_its_job_resumes_and_its_model_is_served() {
    opens(unpack_and_move("2e51e9c").path());
}

/// The checksums of archived jobs cover the paths of their data. So the data go to [`HOME`], and stay for other runs.
fn provide_data(folder: &Path) {
    let home = Path::new(std::str::from_utf8(HOME).expect("UTF-8"));
    std::fs::create_dir_all(home).expect("a folder");
    for name in ["train.csv.gz", "validation.csv.gz"] {
        if !home.join(name).exists() {
            let copy = tempfile::NamedTempFile::new_in(home).expect("a file");
            std::fs::copy(folder.join(name), copy.path()).expect("copied");
            copy.persist(home.join(name)).expect("renamed");
        }
    }
}

#[test]
fn the_folder_of_a4043d3_opens_with_its_archive_and_its_whole_lifecycle() {
    let folder = &*scratch();
    unpack("a4043d3", folder);
    provide_data(folder);
    opens(folder);
}

#[test]
fn the_folder_of_db08755_opens_with_its_projects_images_and_backups() {
    let folder = &*scratch();
    unpack("db08755", folder);
    provide_data(folder);
    opens(folder);
}

#[test]
fn a_team_of_a4043d3_keeps_its_keys_and_programs() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let Some(_network) = own_network() else { return };
    let mut check = Command::new(python);
    check.arg(repository("tests/releases/team.py")).args(["check", env!("CARGO_BIN_EXE_cluster")]);
    run(check.arg(repository("tests/releases/a4043d3-team.tar.gz"))).expect_code(0);
}

#[test]
fn the_former_database_is_kept_and_a_reader_upgrades_it_again() {
    let folder = &*scratch();
    let dir = &unpack("ffd6ef9", folder);
    let (database, former) = (dir.join(DATABASE), dir.join(format!("{DATABASE}.format1")));
    let original = std::fs::read(&database).expect("in the archive");
    up_with_slots(dir, 1, &[]).stop();
    assert!(std::fs::read(&former).expect("kept") == original);

    // What a kill just before the rename leaves.
    std::fs::write(&database, &original).expect("written");
    std::fs::write(dir.join(format!("{DATABASE}.new")), "unfinished").expect("written");
    assert_eq!(status(dir, "half")["checkpoint"]["step"], 8);
    assert!(std::fs::read(&former).expect("kept") == original);
    assert!(std::fs::read(&database).expect("there") != original);
}

fn files(folder: &Path, found: &mut BTreeMap<PathBuf, Vec<u8>>) {
    for entry in std::fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        match path.is_dir() {
            true => files(&path, found),
            false => drop(found.insert(path.clone(), std::fs::read(path).expect("a file"))),
        }
    }
}

#[test]
fn the_folder_of_a_newer_release_is_refused_untouched() {
    let folder = &*scratch();
    let dir = &unpack("2e51e9c", folder);
    let database = redb::Database::open(dir.join(DATABASE)).expect("opens");
    let change = database.begin_write().expect("begins");
    let meta = redb::TableDefinition::<&str, &[u8]>::new("meta");
    let newer = 99_u64.to_le_bytes();
    change.open_table(meta).expect("a table").insert("format", &newer[..]).expect("written");
    change.commit().expect("written");
    drop(database);
    roles::make_certificates(folder);
    let ports = crate::common::free_ports(1);
    let config = roles::write_config(folder, ".cohort", 1, ("127.0.0.1", &ports), "");

    let (mut before, mut after) = (BTreeMap::new(), BTreeMap::new());
    files(dir, &mut before);
    for refused in [ask(dir, &["up", "--port", "0"]), ask(&config, &["coordinator"])] {
        let text = refused.expect_code(2).stderr;
        assert!(
            text.contains("has format 99, but this release reads formats 1, 3 and 4"),
            "{text}"
        );
        assert!(text.contains("run the newer release"), "{text}");
    }
    files(dir, &mut after);
    assert!(before == after, "files were changed");
}
