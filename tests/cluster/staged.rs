//! Programs save their checkpoints through the worker. The programs are in the folder `staged`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::common::moto::{self, Moto};
use crate::common::{
    Finished, ask, ask_json, does, eventually, free_ports, repository, roles, scratch, status,
    up_with_config, up_with_slots, wait_for_workers,
};
use crate::teams::login;

const PLAIN: &str = include_str!("staged/plain.py");

/// Starts a command named `it`.
fn detach(at: &Path, options: &str, program: &[&str]) {
    let line = format!("run -d --name it -e OMP_NUM_THREADS=1 {options} --");
    ask(at, &[&Vec::from_iter(line.split_whitespace()), program].concat()).expect_code(0);
}

fn script(name: &str) -> String {
    repository(&format!("tests/cluster/staged/{name}.py")).display().to_string()
}

/// Waits until the log has a text so many times.
fn logged(at: &Path, text: &str, times: usize) -> String {
    eventually(text, || {
        let has_failed = status(at, "it")["phase"] == "failed";
        let Finished { stdout, stderr, .. } = does(at, "logs it");
        let log = stdout + &stderr;
        assert!(!has_failed, "{log}");
        (log.matches(text).count() >= times).then_some(log)
    })
}

fn reaches(at: &Path, phase: &str) {
    eventually(phase, || {
        let status = status(at, "it");
        assert_ne!(status["phase"], "failed", "{status}\n{}", does(at, "logs it").stdout);
        (status["phase"] == phase).then_some(())
    });
}

/// Waits until the checkpoints of these steps are recorded, and no others.
fn recorded(at: &Path, steps: &[u64]) {
    let step = |line: &str| serde_json::from_str::<Value>(line).ok()?["fact"]["step"].as_u64();
    eventually(&format!("the checkpoints {steps:?}"), || {
        logged(at, "", 0);
        let found: Vec<u64> =
            does(at, "--json checkpoints it").stdout.lines().filter_map(step).collect();
        (found == steps).then_some(())
    });
}

#[test]
fn shards_of_two_workers_meet_in_an_encrypted_bucket_with_roles_on() {
    let Some(server) = Moto::start() else { return };
    let folder = &*scratch();
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("opened");
    server.make_bucket("staged");
    let (config, dir) = (moto::config(folder, &server.address, "staged"), folder.join("c"));
    fs::write(folder.join("key"), "5a".repeat(32)).expect("written");
    let encrypted = format!("[store.encryption]\nkey_file = '{}/key'\n", folder.display());
    fs::write(&config, fs::read_to_string(&config).expect("read") + &encrypted).expect("written");
    let config = config.to_str().expect("UTF-8");
    let _up = up_with_slots(&dir, 1, &["--workers", "2", "--config", config]);
    does(&dir, "user add ada --administrator");
    does(&dir, "project add vision");
    let [ann, eve] = ["ann", "eve"].map(|name| folder.join(name));
    for (name, role, home) in [("ann", " --role vision=member", &ann), ("eve", "", &eve)] {
        does(&dir, &format!("user add {name}{role}"));
        let key = does(&dir, &format!("--json key create --user {name}")).last_json();
        login(&dir, home, &key["key"]).expect_code(0);
    }
    does(&dir, "roles on");

    let options = "--project vision --ranks 2 --keep 1 --keep-best x:min";
    detach(&dir, options, &["python3", "-c", PLAIN, "shards"]);
    logged(&dir, "all are saved", 2);
    logged(&dir, "step 2 is not saved, because step 3 has a checkpoint already", 1);
    does(&dir, "stop it");
    reaches(&dir, "stopped");
    recorded(&ann, &[1, 3]);
    ask_json(&eve, &["checkpoints", "it"]).expect_code(6);
    let verified = does(&dir, "checkpoint verify it").stdout;
    assert_eq!(verified.matches("ok (2 shards, 1 tensor").count(), 2, "{verified}");
    let differences = does(&dir, "checkpoint diff it").stdout;
    assert!(differences.contains("524288 of 524288 elements"), "{differences}");
    does(&dir, &format!("checkpoint export it -o {}/weights", folder.display()));
    let weights = fs::read(folder.join("weights")).expect("exported");
    assert!(weights.ends_with(&[[30; 1 << 18], [31; 1 << 18]].concat()));

    does(&dir, "resume it");
    logged(&dir, "loaded step 3", 2);
    reaches(&dir, "succeeded");
}

#[test]
fn a_worker_that_gets_a_notice_uploads_what_its_program_has_left() {
    let (folder, ports) = (&*scratch(), free_ports(1));
    roles::make_certificates(folder);
    let config = roles::write_config(folder, "c1", 1, ("127.0.0.1", &ports), "");
    let _coordinator = roles::start_coordinator(&config);
    let mut spot = roles::start_worker(folder, "spot", 1, &ports);
    wait_for_workers(&config, 1);
    detach(&config, "", &["python3", "-c", PLAIN, "notice"]);
    logged(&config, "ready", 1);
    // The store fails until the program is gone.
    let obstacle = folder.join("store/jobs/it/checkpoints");
    fs::create_dir_all(folder.join("store/jobs/it")).expect("created");
    fs::write(&obstacle, "").expect("written");
    let _other = roles::start_worker(folder, "other", 1, &ports);
    spot.signal(Signal::SIGTERM);
    eventually("the end of the program", || spot.tasks().is_empty().then_some(()));
    assert!(spot.is_running());
    fs::remove_file(obstacle).expect("removed");
    spot.finish().expect_code(0);
    logged(&config, "loaded step 7", 1);
}

#[test]
fn the_user_learns_that_the_checkpoint_of_a_crashed_program_is_lost() {
    let folder = &*scratch();
    let (_up, dir) = up_with_config(folder, "[store]\npatience = '3s'\n", 1);
    let obstacle = dir.join("store/jobs/it/checkpoints/000000000002-g1");
    detach(
        &dir,
        "--retries 0",
        &["python3", "-c", PLAIN, "lost", obstacle.to_str().expect("UTF-8")],
    );
    let ended = eventually("the failure", || {
        Some(status(&dir, "it")).filter(|status| status["phase"] == "failed")
    });
    let lost = "the checkpoint of step 2 is not saved: ";
    assert!(ended["warning"].as_str().is_some_and(|it| it.starts_with(lost)), "{ended}");
    assert_eq!(ended["checkpoint"]["step"], 1);
    let Finished { stdout, stderr, .. } = does(&dir, "logs it");
    let log = stdout + &stderr;
    assert!(log.contains(lost) && log.contains("because 256 are open"), "{log}");
}

#[test]
fn pytorch_saves_through_a_failing_store_a_crash_and_damage() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!("SKIPPED: checkpoints of PyTorch: COHORT_TEST_PYTHON is not set");
    };
    let folder = &*scratch();
    let (_up, dir) = up_with_config(folder, "[worker]\n", 1);
    let (stored, crash) = (dir.join("store/jobs/it/checkpoints"), folder.join("crash"));
    let paths = [&stored, &crash].map(|path| path.to_str().expect("UTF-8"));
    detach(&dir, "--memory 2GiB", &[&python, &script("whole"), paths[0], paths[1]]);
    logged(&dir, "cannot store the checkpoint of step 1, retrying: ", 1);
    fs::write(&crash, "").expect("written");
    eventually("the crash", || (status(&dir, "it")["phase"] != "running").then_some(()));
    fs::remove_file(&stored).expect("removed");

    reaches(&dir, "succeeded");
    let log = logged(&dir, "loaded step 15", 1);
    for line in [
        "loaded step 2",
        "the checkpoint of step 5 is damaged",
        "loaded step 4",
        "refused: a checkpoint needs 4.03 GiB of shared memory, but only 1.",
        "free within the memory limit of 2.0 GiB; raise --memory",
        "but this process's files are limited to 1.0 MiB; raise `ulimit -f`",
        "cannot save `sparse`: found a tensor of the layout torch.sparse_coo",
    ] {
        assert!(log.contains(line), "{line}: {log}");
    }
    assert!(does(&dir, "checkpoint verify it --step 6").stdout.contains("step 6: ok"));
    let differences = does(&dir, "checkpoint diff it --from 4").stdout;
    for dtype in ["float8_e4m3fn ", "float8_e5m2fnuz ", "complex128 ", "int8 "] {
        let line = differences.lines().find(|line| line.contains(dtype)).unwrap_or_default();
        assert!(line.ends_with("2.000e0") || line.ends_with("4.000e0"), "{differences}");
    }
}

#[test]
fn pytorch_resumes_fsdp_on_other_numbers_of_ranks() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!("SKIPPED: checkpoints of FSDP2: COHORT_TEST_PYTHON is not set");
    };
    let folder = &*scratch();
    let (dir, outside) = (folder.join("c"), folder.join("outside"));
    let _up = up_with_slots(&dir, 1, &["--workers", "3"]);
    wait_for_workers(&dir, 3);
    does(&dir, "drain w3");
    detach(&dir, "--ranks 1..3", &[&python, &script("sharded"), outside.to_str().expect("UTF-8")]);
    for (steps, changes) in [(&[2][..], &["undrain w3"][..]), (&[2, 4], &["drain w1", "drain w2"])]
    {
        recorded(&dir, steps);
        does(&dir, "stop it");
        reaches(&dir, "stopped");
        changes.iter().for_each(|change| drop(does(&dir, change)));
        does(&dir, "resume it");
    }
    reaches(&dir, "succeeded");
    let log = logged(&dir, "the same weights after [2, 3, 1] ranks", 1);
    for line in [
        "error: the ranks save the steps [0, 1], expected the same on all",
        "found a tensor of the layout torch.sparse_coo",
        "step 6 is not saved again",
        "error: the checkpoint is of another model: `model.0.bias` has the shape [7] there and [8] here",
        "another model: it has no `model.9.bias`; restore the script",
        "because the state lacks them: `model.0.weight`, 3 in all",
    ] {
        assert!(log.contains(line), "{line}: {log}");
    }
    assert_eq!((log.matches("lacks them").count(), log.contains("Traceback")), (1, false), "{log}");
    let key = status(&dir, "it")["checkpoint"]["manifest_key"].as_str().map(str::to_owned);
    let files = fs::read_dir(dir.join("store").join(key.expect("a key")).with_file_name(""));
    assert_eq!(files.expect("listed").count(), 2, "one shard and the manifest");
    recorded(&dir, &[2, 4, 6]);
    assert!(does(&dir, "checkpoint verify it").stdout.contains("step 4: ok (3 shards"));
}
