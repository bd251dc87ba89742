//! Tests several clusters that share one store, in sequence or concurrently. `main_job.rs` covers
//! losing whole hosts, with S3.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::common::host::lacks_user_namespaces;
use crate::common::{
    CommandOutput, RunningProcess, assert_no_file_contains, assert_output_contains,
    build_cli_command, cluster_up_with_config, eventually, fetch_job_status, flip_a_byte,
    invoke_cli, invoke_cli_json, invoke_cli_line, invoke_cli_ok, json_lines, list_files_under,
    new_scratch_dir, read_files_under, run, submit, train_reference_digest, weights_digest,
    write_small_job,
};
use crate::serverless::DOUBLING_MODEL_SCRIPT;
use crate::teams::login;

const EXIT_USAGE: i32 = 2;
const EXIT_CONFLICT: i32 = 4;
const EXIT_DENIED: i32 = 6;

/// A script that counts its starts in its checkpoint folder, and fails until the third. It prints
/// the count and the length of `API_TOKEN`.
const COUNT_STARTS_SCRIPT: &str = r#"cd "$CLUSTER_CHECKPOINT_DIR"; echo x >> starts
echo "start $(wc -l < starts) with ${#API_TOKEN}"; test "$(wc -l < starts)" = 3"#;

fn store_config(folder: &Path) -> String {
    format!("[store]\nuri = \"file://{}/store\"\n", folder.display())
}

/// Starts a cluster on the store in `folder`.
fn start_cluster(folder: &Path, name: &str, extra_config: &str) -> (RunningProcess, PathBuf) {
    fs::create_dir(folder.join(name)).expect("a folder");
    cluster_up_with_config(&folder.join(name), &(store_config(folder) + extra_config), 2)
}

/// Reads every object in the store except the heartbeats.
fn snapshot_store(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut contents = read_files_under(&folder.join("store"));
    contents.retain(|path, _| !path.starts_with(folder.join("store/owners/heartbeats")));
    contents
}

fn assert_unchanged(folder: &Path, snapshot: &BTreeMap<PathBuf, Vec<u8>>) {
    let current = snapshot_store(folder);
    let changed_paths =
        Vec::from_iter(snapshot.keys().filter(|path| current.get(*path) != snapshot.get(*path)));
    assert!(changed_paths.is_empty(), "changed or deleted: {changed_paths:?}");
}

fn stored_runs(dir: &Path) -> Vec<Value> {
    json_lines(&invoke_cli_ok(dir, "--json store runs").stdout)
}

fn first_step(output: &CommandOutput) -> u64 {
    let steps = json_lines(&output.stdout).into_iter().filter(|event| event["event"] == "step");
    steps.filter_map(|event| event["step"].as_u64()).min().expect("a step")
}

fn run_in(code_dir: &Path, dir: &Path, line: &str) -> CommandOutput {
    let args = Vec::from_iter(line.split(' '));
    run(build_cli_command(dir, &args).current_dir(code_dir).env("API_TOKEN", "very-secret"))
}

fn write_script(folder: &Path) -> PathBuf {
    let code_dir = folder.join("code");
    fs::create_dir(&code_dir).expect("a folder");
    fs::write(code_dir.join("count.sh"), COUNT_STARTS_SCRIPT).expect("written");
    code_dir
}

#[test]
fn a_command_resumes_on_changed_data_only_on_request() {
    let folder = &*new_scratch_dir();
    let code_dir = write_script(folder);
    let data_file = folder.join("rows.txt");
    fs::write(&data_file, "1").expect("written");
    let (_cluster, dir) = start_cluster(folder, "only", "");
    let run_line = |line: &str| run_in(&code_dir, &dir, line);

    let data = format!("--data train={}", data_file.display());
    run_line(&format!("run --name count {data} -- sh count.sh")).expect_code(1);
    assert_output_contains(&run_line("resume count --attach").expect_code(1), "start 2");

    fs::write(&data_file, "2").expect("written");
    for line in ["resume count", "resume count --attach"] {
        assert_output_contains(&run_line(line).expect_code(EXIT_CONFLICT), "have changed");
    }
    let resumed_run = run_line("resume count --attach --allow-changed-data").expect_code(0);
    assert_output_contains(&resumed_run, "start 3");
}

#[test]
fn a_command_is_adopted_on_changed_data_only_on_request() {
    let folder = &*new_scratch_dir();
    let code_dir = write_script(folder);
    let data_file = folder.join("rows.txt");
    fs::write(&data_file, "1").expect("written");
    let (first_cluster, dir) = start_cluster(folder, "first", "");
    let line = format!("run --name count --data train={} -- sh count.sh", data_file.display());
    run_in(&code_dir, &dir, &line).expect_code(1);
    first_cluster.stop();

    fs::write(&data_file, "2").expect("written");
    let (_second_cluster, dir) = start_cluster(folder, "second", "");
    let refusal = run_in(&code_dir, &dir, "resume count").expect_code(EXIT_CONFLICT);
    assert_output_contains(&refusal, "have changed");
    let resumed_run = run_in(&code_dir, &dir, "resume count --attach --allow-changed-data");
    assert_output_contains(&resumed_run.expect_code(1), "start 2");
}

#[test]
fn a_run_with_a_damaged_checkpoint_page_is_adopted_only_on_request() {
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "");
    let (first_cluster, dir) = start_cluster(folder, "first", "");
    let line = format!("submit {} --follow --set stop.max_steps=1", job.display());
    invoke_cli_ok(&dir, &line);
    first_cluster.stop();

    let files = list_files_under(&folder.join("store/runs"));
    let path = files.iter().find(|path| path.ends_with("run.json")).expect("a description");
    let mut description = read_json(path);
    description["last_checkpoint_page"] = "missing".into();
    fs::write(path, description.to_string()).expect("written");

    let (_second_cluster, dir) = start_cluster(folder, "second", "");
    let line = "--json resume small --follow --set stop.max_steps=2";
    let refusal = invoke_cli_line(&dir, line).expect_code(EXIT_CONFLICT);
    assert_output_contains(&refusal, "--allow-lost-checkpoints");
    assert_eq!(first_step(&invoke_cli_ok(&dir, &format!("{line} --allow-lost-checkpoints"))), 2);
}

#[test]
fn a_command_continues_on_new_clusters_with_its_code_and_files() {
    let folder = &*new_scratch_dir();
    let code_dir = write_script(folder);
    let launch_line = "run --resume --name count --secret API_TOKEN -- sh count.sh";

    let (first_cluster, dir) = start_cluster(folder, "first", "");
    assert_output_contains(&run_in(&code_dir, &dir, launch_line).expect_code(1), "start 1 with 11");
    first_cluster.stop();
    let snapshot = snapshot_store(folder);
    fs::remove_dir_all(&code_dir).expect("removed");

    let (second_cluster, dir) = start_cluster(folder, "second", "");
    assert_eq!(stored_runs(&dir)[0]["state"], "failed");
    assert_output_contains(
        &invoke_cli_line(&dir, "resume count").expect_code(EXIT_USAGE),
        "--secret API_TOKEN",
    );
    let resumed_run =
        run_in(folder, &dir, "resume count --attach --secret API_TOKEN").expect_code(1);
    assert_eq!(resumed_run.stdout, "start 2 with 11");

    // The store now has two runs with this name. That is not ambiguous, because the second
    // continues the first.
    write_script(folder);
    let (_third_cluster, dir) = start_cluster(folder, "third", "");
    assert_output_contains(
        &run_in(&code_dir, &dir, &format!("{launch_line} more")).expect_code(EXIT_CONFLICT),
        "argv changed from",
    );
    assert_eq!(run_in(&code_dir, &dir, launch_line).expect_code(0).stdout, "start 3 with 11");
    assert_output_contains(
        &run_in(&code_dir, &dir, launch_line).expect_code(0),
        "has already succeeded",
    );

    second_cluster.stop();
    assert_unchanged(folder, &snapshot);
    assert_no_file_contains(&folder.join("store"), "very-secret");
}

#[test]
fn a_new_cluster_extends_and_serves_a_finished_job_without_modifying_it() {
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "");
    let submit_line = format!("--json submit {} --follow --set stop.max_steps=10", job.display());

    let (first_cluster, dir) = start_cluster(folder, "first", "");
    let digest = weights_digest(&invoke_cli_ok(&dir, &submit_line));
    first_cluster.stop();
    let snapshot = snapshot_store(folder);

    let (second_cluster, dir) = start_cluster(folder, "second", "");
    assert_eq!(weights_digest(&invoke_cli_ok(&dir, &format!("{submit_line} --resume"))), digest);
    assert_eq!(invoke_cli_ok(&dir, "--json jobs").stdout, "");
    let other_seed = invoke_cli_line(&dir, &format!("{submit_line} --resume --set seed=6"));
    assert_output_contains(&other_seed.expect_code(EXIT_CONFLICT), "seed changed from 5 to 6");
    assert_output_contains(
        &invoke_cli_line(&dir, "resume small").expect_code(EXIT_CONFLICT),
        "cluster deploy",
    );
    invoke_cli_ok(
        &dir,
        &format!("deploy {}", stored_runs(&dir)[0]["model"].as_str().expect("an address")),
    );

    assert_eq!(
        first_step(&invoke_cli_ok(&dir, "--json resume small --follow --set stop.max_steps=15")),
        11
    );
    fs::write(folder.join("text.txt"), "other words\n".repeat(999)).expect("written");
    let other_data =
        invoke_cli_line(&dir, &format!("{submit_line} --resume --set stop.max_steps=15"));
    assert_output_contains(&other_data.expect_code(EXIT_CONFLICT), "the data of channel `train`");

    assert_eq!(first_step(&invoke_cli_ok(&dir, &submit_line)), 1);
    invoke_cli_ok(&dir, "delete small");
    second_cluster.stop();
    assert_unchanged(folder, &snapshot);
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).expect("read")).expect("JSON")
}

/// Rewrites a manifest in the encoding that a job with a thousand ranks gets.
fn compress_manifest(path: &Path) {
    let mut manifest = read_json(path);
    let shards = std::mem::take(manifest["shards"].as_array_mut().expect("a list"));

    let mut lines = vec![manifest.to_string()];
    lines.extend(shards.iter().map(Value::to_string));
    let text = lines.join("\n") + "\n";
    fs::write(path, zstd::encode_all(text.as_bytes(), 0).expect("compressed")).expect("written");
}

#[test]
fn a_new_cluster_adopts_a_sharded_model_and_a_compressed_manifest() {
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "[parallel]\nzero = 3\n[output]\nshard_size = '32KiB'\n");
    // All steps are in the warm-up, so the learning rate does not depend on the step limit.
    let expected = train_reference_digest(&job, folder, &["stop.max_steps=4"]);
    let submit_line = format!("--json submit {} --follow --set stop.max_steps=2", job.display());

    let (first_cluster, dir) = start_cluster(folder, "first", "");
    let digest =
        weights_digest(&invoke_cli_ok(&dir, &format!("{submit_line} --set resources.ranks=2")));
    first_cluster.stop();

    // Compression changes the manifest's digest. Unlist the checkpoint, so that the new cluster
    // has to find it in the store.
    compress_manifest(&folder.join("store/jobs/small/checkpoints/000000000002-g1/manifest.json"));
    let description_path = folder.join("store/runs/small/small/run.json");
    let mut description = read_json(&description_path);
    description["checkpoints"] = Value::Array(Vec::new());
    description["oldest_open_generation"] = Value::from(1);
    fs::write(&description_path, description.to_string()).expect("written");
    let snapshot = snapshot_store(folder);

    let (second_cluster, dir) = start_cluster(folder, "second", "");
    assert_eq!(weights_digest(&invoke_cli_ok(&dir, &format!("{submit_line} --resume"))), digest);
    let runs = stored_runs(&dir);
    let model_uri = runs[0]["model"].as_str().expect("a URI");
    invoke_cli_ok(&dir, &format!("deploy {model_uri} --name copy"));

    let resume_line = "--json resume small --follow --set stop.max_steps=4 --set resources.ranks=1";
    let resumed_run = invoke_cli_ok(&dir, resume_line);
    assert_eq!(first_step(&resumed_run), 3);
    assert_eq!(weights_digest(&resumed_run), expected);

    second_cluster.stop();
    assert_unchanged(folder, &snapshot);
}

#[test]
fn a_live_owner_keeps_its_job_and_takeover_after_a_crash_is_bit_identical() {
    let folder = &*new_scratch_dir();
    fs::write(folder.join("key"), "ab".repeat(32)).expect("written");
    let owner_only = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    fs::set_permissions(folder.join("key"), owner_only).expect("set");
    let encryption = format!("[store.encryption]\nkey_file = \"{}/key\"\n", folder.display());

    let job = write_small_job(folder, "");
    let overrides = ["stop.max_steps=300", "checkpoint.incremental=true"];
    let expected = train_reference_digest(&job, folder, &overrides);

    let (mut first_cluster, old_dir) = start_cluster(folder, "first", &encryption);
    let (_second_cluster, new_dir) = start_cluster(folder, "second", &encryption);
    submit(&job, &old_dir, &overrides).wait_for_checkpoint(15);
    invoke_cli_ok(&old_dir, "drain w1");
    let committed_step = eventually("the job waits for a worker", || {
        let status = fetch_job_status(&old_dir, "small");
        let has_no_ranks = status["phase"] == "queued" && status["gang"] == serde_json::json!([]);
        status["checkpoint"]["step"].as_u64().filter(|_| has_no_ranks)
    });

    assert_output_contains(
        &invoke_cli_line(&new_dir, "resume small").expect_code(EXIT_CONFLICT),
        "is still training it",
    );
    first_cluster.kill_all();
    assert_no_file_contains(&folder.join("store/runs"), "transformer");

    let keyless_config = folder.join("keyless.toml");
    fs::write(&keyless_config, store_config(folder)).expect("written");
    assert_output_contains(
        &run_in(folder, &keyless_config, "resume small --local"),
        "no key is configured",
    );

    let mut shards = list_files_under(&folder.join("store/jobs/small/checkpoints"));
    shards.sort();
    flip_a_byte(shards.last().expect("a shard"));

    let resumed_run =
        invoke_cli_ok(&new_dir, "--json resume small --follow --set resources.ranks=2");
    assert_output_contains(
        &resumed_run,
        &format!("skipped the checkpoint at step {committed_step}"),
    );
    // Training resumes after the previous checkpoint. Checkpoints are 5 steps apart.
    assert_eq!(first_step(&resumed_run), (committed_step - 1) / 5 * 5 + 1);
    assert_eq!(resumed_run.last_json()["sha256"], expected.as_str());
    invoke_cli_ok(
        &new_dir,
        &format!(
            "deploy {} --name copy",
            resumed_run.last_json()["model"].as_str().expect("a path")
        ),
    );
}

/// Creates a model, an imported copy of it, an endpoint and a cached pipeline step, with the same
/// names in every cluster.
fn create_identically_named_resources(folder: &Path, dir: &Path) {
    for _ in 0..2 {
        invoke_cli(dir, &["run", "--name", "doubles", "--", "sh", "-c", DOUBLING_MODEL_SCRIPT])
            .expect_code(0);
    }
    invoke_cli_ok(
        dir,
        &format!("deploy {}/store/jobs/doubles/model/g1 --name web", folder.display()),
    );
    invoke_cli_ok(dir, "stop web");

    let pipeline = folder.join("flow/pipeline.toml");
    let step = "[steps.write]\ncode = []\nrun = { command = ['sh', '-c', 'date +%N > $CLUSTER_OUTPUT_DIR/time'] }\n";
    fs::create_dir_all(folder.join("flow")).expect("a folder");
    fs::write(&pipeline, step).expect("written");
    let count_outputs = || {
        list_files_under(&folder.join("store/pipelines"))
            .iter()
            .filter(|it| it.ends_with("time"))
            .count()
    };

    let outputs_before = count_outputs();
    for _ in 0..2 {
        invoke_cli_ok(dir, &format!("pipeline run {}", pipeline.display()));
        assert_eq!(count_outputs(), outputs_before + 1, "each cluster has a cache of its own");
    }
}

#[test]
fn records_with_the_same_names_share_no_objects() {
    let folder = &*new_scratch_dir();
    fs::create_dir_all(folder.join("store/pipelines")).expect("a folder");
    let (first_cluster, dir) = start_cluster(folder, "first", "");
    create_identically_named_resources(folder, &dir);
    first_cluster.stop();

    let old_source = folder.join("store/source/1/content");
    fs::create_dir_all(&old_source).expect("a folder");
    fs::write(old_source.join("code"), "of a run from long ago").expect("written");
    let snapshot = snapshot_store(folder);

    let (second_cluster, dir) = start_cluster(folder, "second", "");
    create_identically_named_resources(folder, &dir);
    invoke_cli_ok(&dir, "run --name only-here -- echo");
    assert!(folder.join("store/jobs/only-here").exists(), "the first use of a name keeps its path");
    invoke_cli_ok(&dir, "delete doubles doubles:3");
    invoke_cli_ok(&dir, "delete flow --kind pipeline");
    second_cluster.stop();
    assert_unchanged(folder, &snapshot);

    let (_third_cluster, dir) = start_cluster(folder, "third", "");
    assert_output_contains(
        &invoke_cli_line(&dir, "resume doubles").expect_code(EXIT_CONFLICT),
        "2 runs named `doubles`",
    );

    let runs = stored_runs(&dir);
    let owner =
        runs.iter().find(|run| run["name"] == "only-here").expect("listed")["cluster"].as_str();
    let delete_command = format!("store delete {}", owner.expect("a cluster"));
    assert_output_contains(&invoke_cli_ok(&dir, &delete_command), "would delete");
    assert!(folder.join("store/jobs/only-here").exists());

    invoke_cli_ok(&dir, &format!("{delete_command} --yes --force"));
    assert_eq!(invoke_cli_ok(&dir, "--json store clusters").stdout.lines().count(), 1);
    assert_unchanged(folder, &snapshot);
    for kind in ["jobs", "runs", "imported", "pipelines"] {
        let mut leftovers = list_files_under(&folder.join("store").join(kind));
        leftovers.retain(|path| !snapshot.contains_key(path));
        assert!(leftovers.is_empty(), "{leftovers:?}");
    }
}

#[test]
fn monitors_of_the_same_name_check_only_their_own_requests() {
    let folder = &*new_scratch_dir();
    let code_dir = write_script(folder);
    let rows: String = (0..200).map(|row| format!("{}\n", row % 10)).collect();
    fs::write(folder.join("rows.csv"), format!("x\n{rows}")).expect("written");
    fs::write(code_dir.join("row.csv"), "4").expect("written");
    let create_monitor =
        format!("monitor create web --baseline {}/rows.csv --min-rows 1", folder.display());

    let clusters = ["first", "second"].map(|name| start_cluster(folder, name, ""));
    let request_counts = [2, 3];
    for (_, dir) in &clusters {
        invoke_cli(dir, &["run", "--name", "doubles", "--", "sh", "-c", DOUBLING_MODEL_SCRIPT])
            .expect_code(0);
        invoke_cli_ok(dir, "deploy doubles --name web --capture 100");
        invoke_cli_ok(dir, &create_monitor);
    }

    for ((_, dir), count) in clusters.iter().zip(request_counts) {
        for _ in 0..count {
            run_in(&code_dir, dir, "predict web --input row.csv").expect_code(0);
        }
    }

    let bucket_dir = folder.join("store/buckets/cohort");
    eventually("the captured requests", || {
        let captures = bucket_dir.join("capture/web");
        let contents = captures.exists().then(|| read_files_under(&captures))?;
        let lines = contents.values().flatten().filter(|byte| **byte == b'\n').count();
        (lines == 5).then_some(())
    });

    for ((_, dir), count) in clusters.iter().zip(request_counts) {
        let output = invoke_cli_line(dir, "monitor run web");
        let text = output.stdout + &output.stderr;
        assert!(text.contains(&format!("in {count} rows")), "{text}");
    }

    // Each cluster's monitor has its own `windows` folder.
    let subfolders = fs::read_dir(bucket_dir.join("monitors/web/web")).expect("a folder").flatten();
    let windows = subfolders.filter(|it| it.file_name().to_string_lossy().starts_with("windows"));
    assert_eq!(windows.count(), 2);
}

#[test]
fn local_runs_leave_the_store_of_an_earlier_release_alone() {
    let folder = &*new_scratch_dir();
    let code_dir = write_script(folder);
    let config = folder.join("store.toml");
    fs::write(&config, store_config(folder)).expect("written");
    let launch = |flags: &str| {
        let output =
            run_in(&code_dir, &config, &format!("run --local --name count {flags} sh count.sh"));
        fs::remove_dir_all(code_dir.join(".cohort")).expect("removed");
        output
    };

    launch("--").expect_code(1);
    for new_in_this_release in ["owners", "runs", "clusters"] {
        fs::remove_dir_all(folder.join("store").join(new_in_this_release)).expect("removed");
    }
    let snapshot = snapshot_store(folder);

    let first_run = launch("--resume --");
    assert_output_contains(&first_run, "objects from a cluster running an earlier release");
    assert_eq!(first_run.stdout, "start 1 with 11");
    assert_eq!(launch("--resume --").stdout, "start 2 with 11");

    let fresh_run = launch("--");
    assert_output_contains(&fresh_run, "with --resume, it would continue");
    assert_eq!(fresh_run.stdout, "start 1 with 11");
    assert_output_contains(
        &launch("--resume --").expect_code(EXIT_CONFLICT),
        "2 runs named `count`",
    );
    assert_unchanged(folder, &snapshot);
}

#[test]
fn only_an_administrator_adopts_a_run() {
    let folder = &*new_scratch_dir();
    let code_dir = write_script(folder);
    let (first_cluster, dir) = start_cluster(folder, "first", "");
    invoke_cli_ok(&dir, "project add vision");
    run_in(&code_dir, &dir, "--project vision run --name count -- sh count.sh").expect_code(1);
    first_cluster.stop();
    fs::remove_dir_all(&code_dir).expect("removed");

    let (_second_cluster, dir) = start_cluster(folder, "second", "");
    invoke_cli_ok(&dir, "project add vision");
    let users = [
        ("ada", "--administrator"),
        ("ann", "--role vision=member --without-roles"),
        ("eve", "--role default=member"),
    ];
    let [ada, ann, eve] = users.map(|(user, role)| {
        invoke_cli_ok(&dir, &format!("user add {user} {role}"));
        let key =
            invoke_cli_json(&dir, &["key", "create", "--user", user]).expect_code(0).last_json();
        login(&dir, &folder.join(user), &key["key"]).expect_code(0);
        folder.join(user)
    });
    invoke_cli_ok(&dir, "roles on --strict=false");

    assert_eq!(stored_runs(&eve).len(), 0);
    assert_eq!(stored_runs(&ann).len(), 1);
    assert_output_contains(
        &invoke_cli_line(&ann, "resume count").expect_code(EXIT_DENIED),
        "only an administrator",
    );
    assert_output_contains(
        &invoke_cli_line(&ada, "resume count --attach").expect_code(1),
        "start 2",
    );
    assert_output_contains(&invoke_cli_ok(&ann, "resume count --attach"), "start 3");
}

#[test]
fn a_leader_does_not_initialize_a_store_in_an_empty_mount_point() {
    const SCRIPT: &str = r#"set -e; mkdir disk store; mount --bind disk store
"$0" --config store.toml --dir cluster run --local -- true
umount store
"$0" --config store.toml --dir cluster run --local -- sh -c 'echo weights > $CLUSTER_MODEL_DIR/w' 2> log &
until grep -q 'is not mounted: mount it' log; do kill -0 $!; sleep 0.1; done
test ! -e store/clusters; mount --bind disk store; wait $!
grep -rqx weights disk/jobs"#;

    if lacks_user_namespaces() {
        return;
    }

    let folder = &*new_scratch_dir();
    fs::write(folder.join("store.toml"), store_config(folder)).expect("written");
    let binary = crate::common::binary_under_test();
    let mut unshare = std::process::Command::new("unshare");
    unshare.args(["--map-root-user", "--mount", "sh", "-c", SCRIPT]).arg(binary);
    run(unshare.current_dir(folder)).expect_code(0);
}
