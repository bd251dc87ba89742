//! Tests for finished jobs: inspecting them without a cluster, and resuming training.

use std::fs;
use std::path::Path;

use nix::sys::signal::Signal;

use crate::common::{
    RunningProcess, build_cli_command, invoke_cli, invoke_cli_json, new_scratch_dir, run,
    spawn_cli, write_small_job,
};

fn submit_local_job(folder: &Path, options: &[&str]) -> RunningProcess {
    let job = write_small_job(folder, "[tags]\nteam = \"vision\"\n");
    let args = [&["--json", "submit", "--local"], options, &[job.to_str().expect("UTF-8")]];
    RunningProcess::start(&mut build_cli_command(&folder.join("run"), &args.concat()))
}

#[test]
fn a_finished_job_is_read_without_a_cluster_and_trained_further() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("run");
    let first_result = submit_local_job(folder, &[]).finish().expect_code(0).last_json();
    let first_model_path = first_result["model"].as_str().expect("a path").to_owned();

    let list_jobs =
        |args: &[&str]| invoke_cli(&dir, &[&["jobs"], args].concat()).expect_code(0).stdout;
    assert!(list_jobs(&[]).contains("small"));
    assert!(
        list_jobs(&["--state", "succeeded", "--tag", "team=vision", "TRANSFORMER"])
            .contains("small")
    );
    assert!(list_jobs(&["--sort", "-train:loss"]).contains("TRAIN:LOSS"));
    for non_matching_filter in [&["--state", "failed"][..], &["--tag", "team=other"], &["digits"]] {
        assert_eq!(list_jobs(non_matching_filter), "no jobs match");
    }

    let job_details = invoke_cli(&dir, &["job", "small"]).expect_code(0).stdout;
    assert!(
        job_details.contains("learning_rate") && job_details.contains("succeeded"),
        "{job_details}"
    );
    let checkpoints = invoke_cli_json(&dir, &["checkpoints", "small"]).expect_code(0);
    assert_eq!(checkpoints.last_json()["fact"]["step"], 40, "{checkpoints:?}");
    assert_eq!(invoke_cli_json(&dir, &["models"]).expect_code(0).last_json()["version"], 1);
    invoke_cli(&dir, &["logs", "small"]).expect_code(0);

    let resume =
        |setting: &str| invoke_cli_json(&dir, &["resume", "small", "--local", "--set", setting]);
    let resumed_result = resume("stop.max_steps=60").expect_code(0).last_json();
    assert_eq!(resumed_result["steps"], 60);
    let models = invoke_cli_json(&dir, &["models"]).expect_code(0).stdout;
    assert_eq!(models.lines().count(), 2, "{models}");

    invoke_cli(&dir, &["checkpoint", "gc", "small", "--delete"]).expect_code(0);
    // Garbage collection keeps the first model.
    assert!(Path::new(&first_model_path).exists());

    let rejection = resume("stop.max_steps=60").expect_code(4);
    assert!(rejection.stderr.contains("has trained 60 steps already"), "{rejection:?}");
    let rejection = resume("seed=7").expect_code(2);
    assert!(rejection.stderr.contains("submit a new job instead"), "{rejection:?}");
}

#[test]
fn a_job_continues_after_two_interrupts() {
    let folder = &*new_scratch_dir();
    let mut first_run = submit_local_job(folder, &["--set", "stop.max_steps=100000"]);
    first_run.wait_for_checkpoint(5);
    first_run.signal(Signal::SIGINT);
    first_run.wait_for("it stops", |event| event["phase"] == "stopping");
    first_run.signal(Signal::SIGINT);
    first_run.finish().expect_code(130);

    let mut resumed_run = spawn_cli(&folder.join("run"), &["resume", "small", "--local"]);
    resumed_run.wait_for_step(6);
    resumed_run.kill_all();
}

#[test]
fn a_job_file_can_describe_a_command() {
    let folder = &*new_scratch_dir();
    let file = folder.join("job.toml");
    let job_toml = "[run]\ncommand = \"sh script.sh 'a b'\"\nranks = 2\nenv = { NUMBER = 7 }\n";
    fs::write(&file, job_toml).expect("written");
    fs::write(folder.join("script.sh"), "echo \"$1 $NUMBER of $WORLD_SIZE\"").expect("written");
    let dir = folder.join("run");
    let submit = |extra_args: &[&str]| {
        let args = [&["submit", "--local"], extra_args, &[file.to_str().expect("UTF-8")]].concat();
        run(build_cli_command(&dir, &args).current_dir(folder))
    };

    let output = submit(&["--set", "run.ranks=3"]).expect_code(0);
    assert_eq!(output.stdout.matches("a b 7 of 3").count(), 3, "{output:?}");

    fs::write(&file, format!("{job_toml}rank = 3\n")).expect("written");
    let rejection = submit(&[]).expect_code(2);
    assert!(
        rejection.stderr.contains("[run]: unknown key `rank`; did you mean `ranks`?"),
        "{rejection:?}"
    );

    fs::write(&file, format!("name = \"on-top\"\n{job_toml}")).expect("written");
    submit(&[]).expect_code(0);
    run(&mut build_cli_command(&dir, &["job", "on-top"])).expect_code(0);

    let rejection = submit(&["--set", "run.name=inside"]).expect_code(2);
    assert!(rejection.stderr.contains(r#"but "inside" in [run]: remove one"#), "{rejection:?}");

    fs::write(&file, format!("seed = 1\n{job_toml}")).expect("written");
    let rejection = submit(&[]).expect_code(2);
    assert!(rejection.stderr.contains("move `seed` into [run]"), "{rejection:?}");
}
