//! Jobs that leave their device, precision and batch split to Cohort.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::check::assert_contains_all;
use super::{TinyModel, with_mock_libraries};
use crate::common::{
    RunningProcess, build_cli_command, eventually, invoke_cli, invoke_cli_json, json_lines,
    new_scratch_dir, run, submit, submit_local, weights_digest,
};

const CHOICES: &str = "chose resources.device = \"cuda\", resources.precision = \"bf16\", \
                       batch.lanes = 1, batch.microbatch = 4 for the ";

/// Writes the tiny GPT's job without the settings that Cohort can choose.
fn write_job(folder: &Path) -> PathBuf {
    let file = TinyModel::Gpt.write_job(folder);
    let text = std::fs::read_to_string(&file).expect("read");
    let is_choice =
        |line: &str| ["device", "precision", "lanes"].iter().any(|key| line.starts_with(key));
    let lines = Vec::from_iter(text.lines().filter(|line| !is_choice(line)));
    std::fs::write(&file, lines.join("\n")).expect("written");
    file
}

fn with_h100<'a>(command: &'a mut Command, folder: &Path) -> &'a mut Command {
    let config = folder.join("gpus.toml");
    std::fs::write(&config, "[worker]\ngpus = ['H100:80GiB']\n").expect("written");
    with_mock_libraries(command, folder).env("COHORT_CONFIG", config)
}

/// Returns the stored device, precision, lanes and microbatch.
fn stored_settings(dir: &Path, name: &str) -> Value {
    let job = invoke_cli_json(dir, &["job", name]).expect_code(0).last_json();
    let (resources, batch) = (&job["spec"]["resources"], &job["spec"]["batch"]);
    json!([resources["device"], resources["precision"], batch["lanes"], batch["microbatch"]])
}

#[test]
fn a_new_job_takes_the_gpu_but_a_rerun_keeps_its_settings() {
    let folder = &*new_scratch_dir();
    let job = write_job(folder);
    let dir = folder.join("cluster");
    let mut up_command = build_cli_command(&dir, &["--json", "up", "--port", "0", "--slots", "2"]);
    let mut cluster = RunningProcess::start(with_h100(&mut up_command, folder));
    cluster.wait_for("up", |event| event["event"] == "up");
    eventually("the worker takes work", || {
        let workers = json_lines(&invoke_cli_json(&dir, &["workers"]).stdout);
        workers.iter().any(|worker| worker["state"] == "attached").then_some(())
    });

    let output = submit(&job, &dir, &[]).finish().expect_code(0);
    assert_contains_all(&output.stderr, &[CHOICES, "H100"]);
    assert_eq!(stored_settings(&dir, "tiny"), json!(["cuda", "bf16", 1, null]));
    let description = invoke_cli(&dir, &["job", "tiny"]).expect_code(0).stdout;
    assert_contains_all(&description, &["cuda in bf16", "4 samples in 1 lane"]);

    let rerun = ["rerun", "tiny", "--name", "half", "--follow", "--set", "batch.global=2"];
    invoke_cli(&dir, &rerun).expect_code(0);
    assert_eq!(stored_settings(&dir, "half"), json!(["cuda", "bf16", 1, null]));

    let plan_args = ["plan", job.to_str().expect("UTF-8"), "--gpus", "1"];
    let plan = invoke_cli(&dir, &plan_args).expect_code(0);
    assert_contains_all(&plan.stderr, &[CHOICES]);
    assert_contains_all(&plan.stdout, &["lanes = 1\nmicrobatch = 4"]);

    let output = submit(&job, &dir, &["name=wide", "resources.ranks=2"]).finish().expect_code(0);
    assert_contains_all(&output.stderr, &["runs on the CPU, because it needs 2 GPUs"]);
    assert_eq!(stored_settings(&dir, "wide"), json!(["cpu", null, 4, null]));

    // The stored job omits its precision and microbatch, which must not count as unset.
    let rerun = ["rerun", "wide", "--name", "again", "--follow", "--set", "resources.ranks=1"];
    invoke_cli(&dir, &[&rerun[..], &["--set", "resources.device=cuda"]].concat()).expect_code(0);
    assert_eq!(stored_settings(&dir, "again"), json!(["cuda", null, 4, null]));
    cluster.stop();
}

#[test]
fn a_local_job_needs_a_working_gpu_and_resumes_where_it_started() {
    let folder = &*new_scratch_dir();
    let job = write_job(folder);
    let local_run = |name: &str| submit_local(&job, &folder.join(name), &[]);

    let on_cpu = run(with_h100(&mut local_run("cpu"), folder).env("STANDIN_GPUS", "0"));
    let on_cpu = on_cpu.expect_code(0);
    assert_contains_all(&on_cpu.stderr, &["the job runs on the CPU", "finds no GPU"]);

    let on_gpu = run(with_h100(&mut local_run("gpu"), folder)).expect_code(0);
    assert_contains_all(&on_gpu.stderr, &[CHOICES]);
    assert_ne!(weights_digest(&on_gpu), weights_digest(&on_cpu));

    let resumed = run(with_h100(&mut local_run("cpu"), folder).arg("--resume")).expect_code(0);
    assert_contains_all(&resumed.stderr, &["keeps its resources.device = \"cpu\""]);
    assert_eq!(resumed.last_json()["sha256"], on_cpu.last_json()["sha256"]);
}
