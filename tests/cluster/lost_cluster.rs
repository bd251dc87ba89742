//! Several clusters use one store, one after another or at the same time. `main_job.rs` loses real hosts, with S3.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::common::{
    Finished, Running, ask, ask_json, ask_line, assert_nowhere, command, contents_below, does,
    eventually, files_below, flip_a_byte, json_lines, run, says, scratch, small_job, status,
    submit, undisturbed_digest, up_with_config, weights_digest,
};
use crate::serverless::DOUBLES;
use crate::teams::login;

const USAGE: i32 = 2;
const CONFLICT: i32 = 4;
const DENIED: i32 = 6;

/// Fails until its third start, which it counts in its checkpoint.
const COUNTS_STARTS: &str = r#"cd "$CLUSTER_CHECKPOINT_DIR"; echo x >> starts
echo "start $(wc -l < starts) with ${#API_TOKEN}"; test "$(wc -l < starts)" = 3"#;

fn store_config(folder: &Path) -> String {
    format!("[store]\nuri = \"file://{}/store\"\n", folder.display())
}

/// Starts a cluster on the store in `folder`.
fn start_cluster(folder: &Path, name: &str, more_config: &str) -> (Running, PathBuf) {
    fs::create_dir(folder.join(name)).expect("a folder");
    up_with_config(&folder.join(name), &(store_config(folder) + more_config), 2)
}

/// All objects except heartbeats.
fn objects(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = contents_below(&folder.join("store"));
    all.retain(|path, _| !path.starts_with(folder.join("store/owners/heartbeats")));
    all
}

fn assert_unchanged(folder: &Path, before: &BTreeMap<PathBuf, Vec<u8>>) {
    let after = objects(folder);
    let changed =
        Vec::from_iter(before.keys().filter(|path| after.get(*path) != before.get(*path)));
    assert!(changed.is_empty(), "changed or deleted: {changed:?}");
}

fn stored_runs(at: &Path) -> Vec<Value> {
    json_lines(&does(at, "--json store runs").stdout)
}

fn first_step(finished: &Finished) -> u64 {
    let steps = json_lines(&finished.stdout).into_iter().filter(|event| event["event"] == "step");
    steps.filter_map(|event| event["step"].as_u64()).min().expect("a step")
}

fn run_in(code: &Path, at: &Path, line: &str) -> Finished {
    let words = Vec::from_iter(line.split(' '));
    run(command(at, &words).current_dir(code).env("API_TOKEN", "very-secret"))
}

fn write_script(folder: &Path) -> PathBuf {
    let code = folder.join("code");
    fs::create_dir(&code).expect("a folder");
    fs::write(code.join("count.sh"), COUNTS_STARTS).expect("written");
    code
}

#[test]
fn a_command_continues_on_new_clusters_with_its_code_and_files() {
    let folder = &*scratch();
    let code = write_script(folder);
    let launch = "run --resume --name count --secret API_TOKEN -- sh count.sh";
    let (first, at) = start_cluster(folder, "first", "");
    says(&run_in(&code, &at, launch).expect_code(1), "start 1 with 11");
    first.stop();
    let before = objects(folder);
    fs::remove_dir_all(&code).expect("removed");

    let (second, at) = start_cluster(folder, "second", "");
    assert_eq!(stored_runs(&at)[0]["state"], "failed");
    says(&ask_line(&at, "resume count").expect_code(USAGE), "--secret API_TOKEN");
    let resumed = run_in(folder, &at, "resume count --attach --secret API_TOKEN").expect_code(1);
    assert_eq!(resumed.stdout, "start 2 with 11");

    // Of the two stored runs, the second continues the first.
    write_script(folder);
    let (_third, at) = start_cluster(folder, "third", "");
    says(&run_in(&code, &at, &format!("{launch} more")).expect_code(CONFLICT), "argv was");
    assert_eq!(run_in(&code, &at, launch).expect_code(0).stdout, "start 3 with 11");
    says(&run_in(&code, &at, launch).expect_code(0), "has already succeeded");

    second.stop();
    assert_unchanged(folder, &before);
    assert_nowhere(&folder.join("store"), "very-secret");
}

#[test]
fn a_finished_job_is_left_alone_trained_further_and_served() {
    let folder = &*scratch();
    let job = small_job(folder, "");
    let submit_line = format!("--json submit {} --follow --set stop.max_steps=10", job.display());
    let (first, at) = start_cluster(folder, "first", "");
    let digest = weights_digest(&does(&at, &submit_line));
    first.stop();
    let before = objects(folder);

    let (second, at) = start_cluster(folder, "second", "");
    assert_eq!(weights_digest(&does(&at, &format!("{submit_line} --resume"))), digest);
    assert_eq!(does(&at, "--json jobs").stdout, "");
    let other_seed = ask_line(&at, &format!("{submit_line} --resume --set seed=6"));
    says(&other_seed.expect_code(CONFLICT), "seed was 5, and is 6 now");
    says(&ask_line(&at, "resume small").expect_code(CONFLICT), "cluster deploy");
    does(&at, &format!("deploy {}", stored_runs(&at)[0]["model"].as_str().expect("an address")));

    assert_eq!(first_step(&does(&at, "--json resume small --follow --set stop.max_steps=15")), 11);
    fs::write(folder.join("text.txt"), "other words\n".repeat(999)).expect("written");
    let other_data = ask_line(&at, &format!("{submit_line} --resume --set stop.max_steps=15"));
    says(&other_data.expect_code(CONFLICT), "the data of channel `train`");

    assert_eq!(first_step(&does(&at, &submit_line)), 1);
    does(&at, "delete small");
    second.stop();
    assert_unchanged(folder, &before);
}

#[test]
fn a_live_owner_keeps_its_job_and_a_dead_one_loses_no_bit() {
    let folder = &*scratch();
    fs::write(folder.join("key"), "ab".repeat(32)).expect("written");
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    fs::set_permissions(folder.join("key"), private).expect("set");
    let encryption = format!("[store.encryption]\nkey_file = \"{}/key\"\n", folder.display());
    let job = small_job(folder, "");
    let sets = ["stop.max_steps=300", "checkpoint.incremental=true"];
    let expected = undisturbed_digest(&job, folder, &sets);

    let (mut first, old) = start_cluster(folder, "first", &encryption);
    let (_second, new) = start_cluster(folder, "second", &encryption);
    submit(&job, &old, &sets).wait_for_checkpoint(15);
    does(&old, "drain w1");
    let committed = eventually("the job waits for a worker", || {
        let status = status(&old, "small");
        let has_no_ranks = status["phase"] == "queued" && status["gang"] == serde_json::json!([]);
        status["checkpoint"]["step"].as_u64().filter(|_| has_no_ranks)
    });
    says(&ask_line(&new, "resume small").expect_code(CONFLICT), "is still training it");
    first.kill_all();
    assert_nowhere(&folder.join("store/runs"), "transformer");

    let keyless = folder.join("keyless.toml");
    fs::write(&keyless, store_config(folder)).expect("written");
    says(&run_in(folder, &keyless, "resume small --local"), "no key is configured");

    let mut shards = files_below(&folder.join("store/jobs/small/checkpoints"));
    shards.sort();
    flip_a_byte(shards.last().expect("a shard"));
    let resumed = does(&new, "--json resume small --follow --set resources.ranks=2");
    says(&resumed, &format!("skipped the checkpoint at step {committed}"));
    assert_eq!(first_step(&resumed), (committed - 1) / 5 * 5 + 1);
    assert_eq!(resumed.last_json()["sha256"], expected.as_str());
    does(
        &new,
        &format!("deploy {} --name copy", resumed.last_json()["model"].as_str().expect("a path")),
    );
}

/// Makes a model, an imported copy of it, an endpoint and a cached step, always with the same names.
fn use_common_names(folder: &Path, at: &Path) {
    for _ in 0..2 {
        ask(at, &["run", "--name", "doubles", "--", "sh", "-c", DOUBLES]).expect_code(0);
    }
    does(at, &format!("deploy {}/store/jobs/doubles/model/g1 --name web", folder.display()));
    does(at, "stop web");

    let pipeline = folder.join("flow/pipeline.toml");
    let step = "[steps.write]\ncode = []\nrun = { command = ['sh', '-c', 'date +%N > $CLUSTER_OUTPUT_DIR/time'] }\n";
    fs::create_dir_all(folder.join("flow")).expect("a folder");
    fs::write(&pipeline, step).expect("written");
    let outputs = || {
        files_below(&folder.join("store/pipelines"))
            .iter()
            .filter(|it| it.ends_with("time"))
            .count()
    };
    let outputs_before = outputs();
    for _ in 0..2 {
        does(at, &format!("pipeline run {}", pipeline.display()));
        assert_eq!(outputs(), outputs_before + 1, "each cluster has a cache of its own");
    }
}

#[test]
fn records_with_the_same_names_share_no_objects() {
    let folder = &*scratch();
    fs::create_dir_all(folder.join("store/pipelines")).expect("a folder");
    let (first, at) = start_cluster(folder, "first", "");
    use_common_names(folder, &at);
    first.stop();
    let old_source = folder.join("store/source/1/content");
    fs::create_dir_all(&old_source).expect("a folder");
    fs::write(old_source.join("code"), "of a run from long ago").expect("written");
    let before = objects(folder);

    let (second, at) = start_cluster(folder, "second", "");
    use_common_names(folder, &at);
    does(&at, "run --name only-here -- echo");
    assert!(folder.join("store/jobs/only-here").exists(), "the first use of a name keeps its path");
    does(&at, "delete doubles doubles:3");
    does(&at, "delete flow --kind pipeline");
    second.stop();
    assert_unchanged(folder, &before);

    let (_third, at) = start_cluster(folder, "third", "");
    says(&ask_line(&at, "resume doubles").expect_code(CONFLICT), "2 runs named `doubles`");
    let runs = stored_runs(&at);
    let owner =
        runs.iter().find(|run| run["name"] == "only-here").expect("listed")["cluster"].as_str();
    let delete = format!("store delete {}", owner.expect("a cluster"));
    says(&does(&at, &delete), "would delete");
    assert!(folder.join("store/jobs/only-here").exists());
    does(&at, &format!("{delete} --yes --force"));
    assert_eq!(does(&at, "--json store clusters").stdout.lines().count(), 1);
    assert_unchanged(folder, &before);
    for kind in ["jobs", "runs", "imported", "pipelines"] {
        let mut left = files_below(&folder.join("store").join(kind));
        left.retain(|path| !before.contains_key(path));
        assert!(left.is_empty(), "{left:?}");
    }
}

#[test]
fn monitors_of_the_same_name_check_only_their_own_requests() {
    let folder = &*scratch();
    let code = write_script(folder);
    let rows: String = (0..200).map(|row| format!("{}\n", row % 10)).collect();
    fs::write(folder.join("rows.csv"), format!("x\n{rows}")).expect("written");
    fs::write(code.join("row.csv"), "4").expect("written");
    let create =
        format!("monitor create web --baseline {}/rows.csv --min-rows 1", folder.display());

    let clusters = ["first", "second"].map(|name| start_cluster(folder, name, ""));
    let request_counts = [2, 3];
    for (_, at) in &clusters {
        ask(at, &["run", "--name", "doubles", "--", "sh", "-c", DOUBLES]).expect_code(0);
        does(at, "deploy doubles --name web --capture 100");
        does(at, &create);
    }
    for ((_, at), count) in clusters.iter().zip(request_counts) {
        for _ in 0..count {
            run_in(&code, at, "predict web --input row.csv").expect_code(0);
        }
    }
    let files = folder.join("store/buckets/cohort");
    eventually("the captured requests", || {
        let captures = files.join("capture/web");
        let contents = captures.exists().then(|| contents_below(&captures))?;
        let lines = contents.values().flatten().filter(|byte| **byte == b'\n').count();
        (lines == 5).then_some(())
    });

    for ((_, at), count) in clusters.iter().zip(request_counts) {
        let checked = ask_line(at, "monitor run web");
        let text = checked.stdout + &checked.stderr;
        assert!(text.contains(&format!("in {count} rows")), "{text}");
    }
    let subfolders = fs::read_dir(files.join("monitors/web/web")).expect("a folder").flatten();
    let windows = subfolders.filter(|it| it.file_name().to_string_lossy().starts_with("windows"));
    assert_eq!(windows.count(), 2);
}

#[test]
fn local_runs_leave_the_store_of_an_earlier_release_alone() {
    let folder = &*scratch();
    let code = write_script(folder);
    let config = folder.join("store.toml");
    fs::write(&config, store_config(folder)).expect("written");
    let launch = |flags: &str| {
        let finished =
            run_in(&code, &config, &format!("run --local --name count {flags} sh count.sh"));
        fs::remove_dir_all(code.join(".cohort")).expect("removed");
        finished
    };
    launch("--").expect_code(1);
    for new_in_this_release in ["owners", "runs", "clusters"] {
        fs::remove_dir_all(folder.join("store").join(new_in_this_release)).expect("removed");
    }
    let before = objects(folder);

    let started = launch("--resume --");
    says(&started, "objects of a cluster of an earlier release");
    assert_eq!(started.stdout, "start 1 with 11");
    assert_eq!(launch("--resume --").stdout, "start 2 with 11");
    let restarted = launch("--");
    says(&restarted, "with --resume, it would continue");
    assert_eq!(restarted.stdout, "start 1 with 11");
    says(&launch("--resume --").expect_code(CONFLICT), "2 runs named `count`");
    assert_unchanged(folder, &before);
}

#[test]
fn only_an_administrator_adopts_a_run() {
    let folder = &*scratch();
    let code = write_script(folder);
    let (first, at) = start_cluster(folder, "first", "");
    does(&at, "project add vision");
    run_in(&code, &at, "--project vision run --name count -- sh count.sh").expect_code(1);
    first.stop();
    fs::remove_dir_all(&code).expect("removed");

    let (_second, at) = start_cluster(folder, "second", "");
    does(&at, "project add vision");
    let users = [
        ("ada", "--administrator"),
        ("ann", "--role vision=member"),
        ("eve", "--role default=member"),
    ];
    let [ada, ann, eve] = users.map(|(user, role)| {
        does(&at, &format!("user add {user} {role}"));
        let key = ask_json(&at, &["key", "create", "--user", user]).expect_code(0).last_json();
        login(&at, &folder.join(user), &key["key"]).expect_code(0);
        folder.join(user)
    });
    does(&at, "roles on");

    assert_eq!(stored_runs(&eve).len(), 0);
    assert_eq!(stored_runs(&ann).len(), 1);
    says(&ask_line(&ann, "resume count").expect_code(DENIED), "only an administrator");
    says(&ask_line(&ada, "resume count --attach").expect_code(1), "start 2");
    says(&does(&ann, "resume count --attach"), "start 3");
}

#[test]
fn a_leader_does_not_mark_an_empty_mount_point() {
    const SCRIPT: &str = r#"set -e; mkdir disk store; mount --bind disk store
"$0" --config store.toml --dir cluster run --local -- true
umount store
"$0" --config store.toml --dir cluster run --local -- sh -c 'echo weights > $CLUSTER_MODEL_DIR/w' 2> log &
until grep -q 'is not mounted: mount it' log; do kill -0 $!; sleep 0.1; done
test ! -e store/clusters; mount --bind disk store; wait $!
grep -rqx weights disk/jobs"#;
    let unshare = || {
        let mut command = std::process::Command::new("unshare");
        command.args(["--map-root-user", "--mount"]);
        command
    };
    if !unshare().arg("true").status().is_ok_and(|status| status.success()) {
        return eprintln!("SKIPPED: this user cannot create a mount namespace");
    }
    let folder = &*scratch();
    fs::write(folder.join("store.toml"), store_config(folder)).expect("written");
    let program = crate::common::program_under_test();
    run(unshare().args(["sh", "-c", SCRIPT]).arg(program).current_dir(folder)).expect_code(0);
}
