//! Tests the provenance recorded for every run, `cluster compare` and `cluster rerun`.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::common::host::lacks_user_namespaces;
use crate::common::network::enter_network_namespace;
use crate::common::{
    CommandOutput, RunningProcess, build_cli_command, cluster_up, fetch_job_status, invoke_cli,
    invoke_cli_json, new_scratch_dir, run, wait_for_workers, weights_digest, write_small_job,
};

/// Writes a wheel. The arguments are the output folder, the package name, its version and its
/// dependencies.
const BUILD_WHEEL_SCRIPT: &str = r#"
import sys, zipfile
folder, name, version, *needs = sys.argv[1:]
with zipfile.ZipFile(f"{folder}/{name}-{version}-py3-none-any.whl", "w") as wheel:
    info = f"{name}-{version}.dist-info"
    wheel.writestr(f"{name}.py", f"print('{name} {version}')")
    needs = "".join(f"Requires-Dist: {one}\n" for one in needs)
    wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{needs}")
    wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
    wheel.writestr(f"{info}/RECORD", "")
"#;

/// Turns a folder into a Git repository with one commit, and returns the commit hash.
fn init_git_repository(folder: &Path) -> String {
    let git_script = "git init --quiet --initial-branch=trunk && git add . && git remote add origin https://me:hunter2@host.invalid/a \
        && git -c user.name=a -c user.email=a@b -c commit.gpgsign=false commit --quiet --message=first && git rev-parse HEAD";
    run(Command::new("sh").args(["-c", git_script]).current_dir(folder))
        .expect_code(0)
        .stdout
        .trim()
        .into()
}

/// Returns the values that `cluster compare` shows, keyed by `SECTION NAME`.
fn compare_runs(dir: &Path, args: &[&str]) -> Value {
    let document = invoke_cli_json(dir, &[&["compare"], args].concat()).expect_code(0).last_json();
    let lines = document["lines"].as_array().expect("lines").iter();
    let line_key = |it: &Value| format!("{} {}", it["section"], it["name"]).replace('"', "");
    lines.map(|line| (line_key(line), line["values"].clone())).collect()
}

fn run_cli_in(folder: &Path, dir: &Path, line: &str) -> CommandOutput {
    run(build_cli_command(dir, &Vec::from_iter(line.split(' '))).current_dir(folder))
}

#[test]
fn a_rerun_of_a_job_gives_the_same_weights() {
    let folder = new_scratch_dir();
    let project = folder.join("my project");
    let dir = folder.join("cluster");
    fs::create_dir(&project).expect("created");
    write_small_job(&project, "");
    let commit_hash = init_git_repository(&project);

    let cluster_process = cluster_up(&dir, &[]);
    let submit_args =
        "--json submit job.toml --follow --set stop.max_steps=3 --set experiment=rates";
    let original_digest = weights_digest(&run_cli_in(&project, &dir, submit_args).expect_code(0));

    let rerun =
        run_cli_in(&folder, &dir, "--json rerun small --name again --follow").expect_code(0);
    assert_eq!(weights_digest(&rerun), original_digest);
    assert!(!rerun.stderr.contains("warning"), "{}", rerun.stderr);
    let experiment = |name| fetch_job_status(&dir, name)["tracking"]["experiment"].clone();
    assert!(experiment("again").is_string() && experiment("again") == experiment("small"));

    let comparison = compare_runs(&dir, &["small", "again", "--all"]);
    assert_eq!(comparison["source git commit"], json!([commit_hash, commit_hash]));
    assert_eq!(comparison["source git remote"][0], "https://host.invalid/a");
    assert_eq!(comparison["source uncommitted changes"][0], "false");
    assert_eq!(comparison["source repeats"], json!([null, "small"]));
    assert!(
        comparison["packages Cohort"][0].as_str().is_some_and(|it| it.starts_with("0.")),
        "{comparison}"
    );
    assert!(!invoke_cli_json(&dir, &["job", "small"]).stdout.contains("hunter2"));

    for (setting, expected) in [
        ("hyperparameters.learning_rat=1", "did you mean `learning_rate`?"),
        ("learning_rate=1", "did you mean `hyperparameters.learning_rate=1`?"),
    ] {
        let error_output = invoke_cli(&dir, &["rerun", "small", "--set", setting]).expect_code(2);
        assert!(error_output.stderr.contains(expected), "{}", error_output.stderr);
    }

    let text = fs::read_to_string(project.join("text.txt")).expect("read");
    fs::write(project.join("text.txt"), text.replacen('e', "a", 1)).expect("written");
    let line = "rerun small --name other --set hyperparameters.learning_rate=1e-2 --follow";
    let modified_rerun = run_cli_in(&folder, &dir, line).expect_code(0);
    assert_eq!(
        modified_rerun.stderr.matches("channel `train` have changed").count(),
        1,
        "{}",
        modified_rerun.stderr
    );
    assert!(invoke_cli(&dir, &["job", "other"]).stdout.contains("have changed since `small`"));

    cluster_process.stop();
    let differences = compare_runs(&dir, &["again", "other"]);
    assert_eq!(differences["parameters learning_rate"], json!(["0.003", "0.01"]));
    assert!(differences["data train digest"].is_array() && differences["model sha256"].is_array());
    assert!(differences["parameters layers"].is_null() && differences["data train"].is_null());
}

#[test]
fn a_rerun_of_changed_code_saves_its_changes_as_output() {
    let project = new_scratch_dir();
    let dir = project.join(".cohort");
    let write = |name: &str, text: &str| fs::write(project.join(name), text).expect("written");
    fs::create_dir(project.join("data")).expect("created");
    write("data/old.csv", "mine");
    write("log.csv", "mine");
    write("train.sh", "if [ -e again ]; then echo rerun | tee log.csv data/old.csv new.csv; fi");

    let mut up_command = build_cli_command(&dir, &["--json", "up", "--port", "0", "--slots", "2"]);
    let mut cluster_process = RunningProcess::start(&mut up_command);
    cluster_process.wait_for("up", |event| event["event"] == "up");
    wait_for_workers(&dir, 1);
    run_cli_in(&project, &dir, "run --name first -- sh train.sh").expect_code(0);

    write("again", "");
    write("train.sh", "true");
    run_cli_in(&project, &dir, "rerun first --name second --follow").expect_code(0);
    let read = |path: &Path| fs::read_to_string(path).expect("a file");
    assert_eq!(read(&project.join("log.csv")), "mine");
    assert_eq!(read(&project.join("data/old.csv")), "mine");
    assert!(!project.join("new.csv").exists());

    let saved = dir.join("worker-w1/runs/second/saved/output/changed-files");
    for name in ["log.csv", "data/old.csv", "new.csv"] {
        assert_eq!(read(&saved.join(name)), "rerun\n");
    }
    cluster_process.stop();
}

#[test]
fn a_rerun_does_not_write_through_a_symlink_out_of_its_folder() {
    if lacks_user_namespaces() {
        return;
    }
    let scratch_dir = new_scratch_dir();
    let folder = scratch_dir.canonicalize().expect("a folder");
    let [project, results, dir] = ["project", "results", "cluster"].map(|name| folder.join(name));
    let write = |name: &str, text: &str| fs::write(project.join(name), text).expect("written");
    fs::create_dir(&project).expect("created");
    fs::create_dir(&results).expect("created");
    std::os::unix::fs::symlink(&results, project.join("results")).expect("linked");
    write("results/loss.csv", "mine");
    write("train.sh", "if [ -e again ]; then echo rerun > results/loss.csv; fi");

    let cluster_process = cluster_up(&dir, &[]);
    wait_for_workers(&dir, 1);
    run_cli_in(&project, &dir, "run --name first -- sh train.sh").expect_code(0);

    write("again", "");
    write("train.sh", "true");
    run_cli_in(&project, &dir, "rerun first --name second --follow").expect_code(0);
    let read = |folder: &Path| fs::read_to_string(folder.join("loss.csv")).expect("a file");
    assert_eq!(read(&results), "mine");

    let saved = dir.join("worker-w1/runs/second/saved/output/changed-files/linked");
    assert_eq!(read(&saved.join(results.strip_prefix("/").expect("absolute"))), "rerun\n");
    cluster_process.stop();
}

#[test]
fn a_rerun_does_not_write_through_an_absolute_path() {
    if lacks_user_namespaces() {
        return;
    }
    let scratch_dir = new_scratch_dir();
    let folder = scratch_dir.canonicalize().expect("a folder");
    let [project, dir] = ["project", "cluster"].map(|name| folder.join(name));
    let results = [project.join("loss.csv"), folder.join("loss.csv")];
    let [inside, outside] = results.each_ref().map(|path| path.display());
    fs::create_dir(&project).expect("created");
    let script = format!("echo $2 | tee {inside} $1");
    fs::write(project.join("train.sh"), script).expect("written");

    let cluster_process = cluster_up(&dir, &[]);
    wait_for_workers(&dir, 1);
    let line = format!("run --name first -- sh train.sh {outside} --lr=1");
    run_cli_in(&project, &dir, &line).expect_code(0);

    fs::write(project.join("train.sh"), "true").expect("written");
    let line = "rerun first --name second --set lr=2 --follow";
    let refusal = run_cli_in(&project, &dir, line).expect_code(2);
    assert!(refusal.stderr.contains("could overwrite"), "{refusal:?}");

    // The folder has only code and results, so the rerun's copy of it has no links.
    fs::remove_file(&results[1]).expect("removed");
    run_cli_in(&project, &dir, line).expect_code(0);
    let contents = results.map(|path| fs::read_to_string(path).expect("a file"));
    assert_eq!(contents, ["--lr=1\n", "--lr=2\n"]);
    cluster_process.stop();
}

#[test]
fn a_confined_rerun_of_changed_code_saves_its_changes_as_output() {
    let Some(_network) = enter_network_namespace() else { return };
    let folder = new_scratch_dir();
    let (project, dir) = (folder.join("project"), folder.join("cluster"));
    let write = |name: &str, text: &str| fs::write(project.join(name), text).expect("written");
    fs::create_dir(&project).expect("created");
    write("old.csv", "mine");
    write("train.sh", "if [ -e again ]; then echo rerun | tee log.csv old.csv new.csv; fi; true");

    let cluster_process = cluster_up(&dir, &[]);
    wait_for_workers(&dir, 1);
    run_cli_in(&project, &dir, "run --name first -- sh train.sh").expect_code(0);

    write("again", "");
    write("log.csv", "mine");
    write("train.sh", "true");
    for line in
        ["user add ada --administrator", "roles on --strict", "rerun first --name second --follow"]
    {
        run_cli_in(&project, &dir, line).expect_code(0);
    }
    let read = |path: &Path| fs::read_to_string(path).expect("a file");
    assert_eq!(read(&project.join("log.csv")), "mine");
    assert_eq!(read(&project.join("old.csv")), "mine");
    assert!(!project.join("new.csv").exists());

    let saved = dir.join("worker-w1/runs/second/saved/output/changed-files");
    for name in ["log.csv", "new.csv"] {
        assert_eq!(read(&saved.join(name)), "rerun\n");
    }
    cluster_process.stop();
}

#[test]
fn a_rerun_of_a_command_has_the_same_code_and_packages() {
    let folder = new_scratch_dir();
    let project = folder.join("my project");
    let dir = folder.join("cluster");
    fs::create_dir_all(project.join("wheels")).expect("created");
    let write = |name: &str, text: &str| fs::write(project.join(name), text).expect("written");
    let build_wheel = |args: &[&str]| {
        let mut python = Command::new("python3");
        run(python.args(["-c", BUILD_WHEEL_SCRIPT, "wheels"]).args(args).current_dir(&project))
            .expect_code(0)
    };

    build_wheel(&["tiny", "1.0"]);
    write("requirements.txt", "--no-index\n--find-links wheels\ntiny\n");
    write("train.py", "import sys, tiny; print('old code', *sys.argv[1:], open('notes').read())");
    write("notes", "with notes");
    write("data.csv", "1,2");
    let commit_hash = init_git_repository(&project);

    let mut up_command = build_cli_command(&dir, &["--json", "up", "--port", "0", "--slots", "2"]);
    let uv_dir =
        std::env::var_os("UV").and_then(|uv_dir| Some(Path::new(&uv_dir).parent()?.to_owned()));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths(std::env::split_paths(&path).chain(uv_dir)).expect("a path");
    let mut cluster_process = RunningProcess::start(
        up_command.env("PATH", path).env("XDG_CACHE_HOME", folder.join("cache")),
    );
    cluster_process.wait_for("up", |event| event["event"] == "up");
    wait_for_workers(&dir, 1);

    let common_args = "--requirements requirements.txt --data train=data.csv -- python train.py";
    let first_run =
        run_cli_in(&project, &dir, &format!("run --name first {common_args} --lr 1e-3 --depth 2"));
    assert_eq!(
        first_run.expect_code(0).stdout,
        "tiny 1.0\nold code --lr 1e-3 --depth 2 with notes"
    );

    build_wheel(&["tiny", "2.0", "extra"]);
    build_wheel(&["extra", "1.0"]);
    write("train.py", "import tiny; print('new code')");
    let second_run = run_cli_in(
        &project,
        &dir,
        &format!("run --name second {common_args} --lr 0.001 --depth 2"),
    );
    assert_eq!(second_run.expect_code(0).stdout, "tiny 2.0\nnew code");
    let differences = compare_runs(&dir, &["first", "second"]);
    assert_eq!(differences["packages tiny"], json!(["1.0", "2.0"]));
    assert_eq!(differences["source uncommitted changes"], json!(["false", "true"]));
    assert!(differences["source digest"].is_array() && differences["parameters lr"].is_null());

    let rerun =
        run_cli_in(&folder, &dir, "rerun first --name again --set depth=3 --follow").expect_code(0);
    assert_eq!(rerun.stdout, "tiny 1.0\nold code --lr 1e-3 --depth 3 with notes");
    assert_eq!(rerun.stderr.matches("warning").count(), 1, "{}", rerun.stderr);
    assert!(rerun.stderr.contains("has changed (train.py)"), "{}", rerun.stderr);

    let differences = compare_runs(&dir, &["first", "again"]);
    let names = differences.as_object().expect("lines").keys().filter(|it| !it.starts_with("cost"));
    // The rerun's source also has copies of the newer wheels.
    assert_eq!(Vec::from_iter(names), ["parameters depth", "source digest", "source repeats"]);
    assert_eq!(compare_runs(&dir, &["again"])["source git commit"], json!([commit_hash]));

    write("notes", "with different notes");
    let modified_rerun =
        invoke_cli(&dir, &["rerun", "again", "--name", "other", "--follow"]).expect_code(0);
    assert!(
        modified_rerun.stderr.contains("commit of `again` (notes)"),
        "{}",
        modified_rerun.stderr
    );
    assert_eq!(compare_runs(&dir, &["other"])["source uncommitted changes"], json!(["true"]));
    invoke_cli(&dir, &["tag", "other", "mlflow.runName=My title"]).expect_code(0);
    assert!(
        invoke_cli(&dir, &["logs", "My title"])
            .expect_code(0)
            .stdout
            .contains("with different notes")
    );

    let error_output = invoke_cli(&dir, &["rerun", "first", "--set", "dept=3"]).expect_code(2);
    assert!(error_output.stderr.contains("did you mean `depth`?"), "{}", error_output.stderr);

    fs::remove_dir_all(dir.join("store/source")).expect("removed");
    let error_output = invoke_cli(&dir, &["rerun", "again"]);
    assert!(
        error_output.stderr.contains("no longer has the copy of its folder"),
        "{error_output:?}"
    );
    cluster_process.stop();
}
