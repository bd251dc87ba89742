//! Tests `cluster run`, which runs an arbitrary command on the cluster and returns its output and
//! exit code.

use crate::common::{
    self, cluster_up_with_config, cluster_up_with_slots, eventually, invoke_cli_json,
    new_scratch_dir, repo_path, spawn_cli,
};

#[test]
fn run_returns_the_commands_output_and_exit_code() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let cluster = cluster_up_with_slots(&dir, 2, &["--workers", "2"]);
    let run_command = |args: &[&str]| common::invoke_cli(&dir, &[&["run"], args].concat());

    let output = run_command(&["--ranks", "4", "--", "sh", "-c", "echo $RANK of $WORLD_SIZE"]);
    let stdout = output.expect_code(0).stdout;
    let mut lines: Vec<&str> = stdout.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["r0: 0 of 4", "r1: 1 of 4", "r2: 2 of 4", "r3: 3 of 4"]);

    let failed_run = run_command(&["--ranks", "4", "--", "sh", "-c", "exit 3"]).expect_code(3);
    assert!(failed_run.stderr.contains("exited with code 3"), "{failed_run:?}");

    // A process that exceeds its memory limit is killed.
    let memory_hog = "import time; held = b'1' * (256 << 20); time.sleep(60)";
    let oom_run =
        run_command(&["--memory", "64MiB", "--", "python3", "-c", memory_hog]).expect_code(1);
    assert!(oom_run.stderr.contains("out of memory: it used more than 64 MiB"), "{oom_run:?}");

    // Concurrent callers each get their own output.
    std::thread::scope(|scope| {
        for number in 0..4 {
            scope.spawn(move || {
                let script = format!("sleep 0.{number}; echo {number}; exit {number}");
                let output = run_command(&["--", "sh", "-c", &script]).expect_code(number);
                assert_eq!(output.stdout, number.to_string());
            });
        }
    });

    let env_output =
        run_command(&["--env", "WHO=you=me", "--", "sh", "-c", "echo $WHO $MASTER_ADDR"])
            .expect_code(0);
    assert_eq!(env_output.stdout, "you=me 127.0.0.1");
    let unset_variable_error =
        run_command(&["--env", "NO_SUCH_VARIABLE", "--", "true"]).expect_code(2);
    assert!(
        unset_variable_error.stderr.contains("this shell has no such variable"),
        "{unset_variable_error:?}"
    );

    let detached_run =
        run_command(&["--detach", "--name", "later", "--", "echo", "done"]).expect_code(0);
    assert_eq!(detached_run.stdout, "later");
    let logs = common::invoke_cli(&dir, &["logs", "later", "-f"]).expect_code(0);
    assert!(logs.stdout.ends_with("done"), "{logs:?}");

    let not_found_error = run_command(&["--", "no-such-program"]).expect_code(127);
    assert!(not_found_error.stderr.contains("no-such-program"), "{not_found_error:?}");
    cluster.stop();
}

#[test]
fn processes_with_one_gpu_each_select_it_by_their_local_rank() {
    let folder = &*new_scratch_dir();
    let (_cluster, dir) = cluster_up_with_config(folder, "[worker]\ngpus = 4\n", 4);
    let print_args = ["--", "sh", "-c", "echo $LOCAL_RANK of $CUDA_VISIBLE_DEVICES"];
    for (gpus, expected) in
        [("1", ["r0: 0 of 0,1", "r1: 1 of 0,1"]), ("2", ["r0: 0 of 0,1", "r1: 1 of 2,3"])]
    {
        let run_args = ["run", "--ranks", "2", "--gpus", gpus];
        let stdout =
            common::invoke_cli(&dir, &[&run_args[..], &print_args].concat()).expect_code(0).stdout;
        let mut lines: Vec<&str> = stdout.lines().collect();
        lines.sort_unstable();
        assert_eq!(lines, expected);
    }
}

#[test]
fn a_script_written_for_torchrun_runs_unchanged() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!("SKIPPED: a PyTorch script: COHORT_TEST_PYTHON is not set");
    };

    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    // Each worker has one slot, so the two processes run on different workers.
    let cluster = cluster_up_with_slots(&dir, 1, &["--workers", "2"]);
    let script = repo_path("examples/pytorch/train.py");
    let script = script.to_str().expect("UTF-8");

    for launcher in [&[][..], &["-m", "torch.distributed.run"]] {
        let run_args = ["run", "--ranks", "2", "--", &python];
        let output =
            common::invoke_cli(&dir, &[&run_args, launcher, &[script]].concat()).expect_code(0);
        assert!(output.stdout.contains("r0: step 200/200 on 2 processes"), "{output:?}");
    }
    cluster.stop();
}

#[test]
fn lightning_starts_its_own_processes_and_the_script_has_its_local_rank() {
    const SCRIPT: &str = "import os, torch, pytorch_lightning as lightning
local = os.environ['LOCAL_RANK']
class Model(lightning.LightningModule):
    def __init__(self): super().__init__(); self.line = torch.nn.Linear(1, 1)
    def training_step(self, batch): return self.line(batch).sum()
    def configure_optimizers(self): return torch.optim.SGD(self.parameters(), 0.1)
trainer = lightning.Trainer(accelerator='cpu', devices=2, max_epochs=1, barebones=True)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(4, 1)))
os.write(1, f'{local} of {trainer.world_size}: {trainer.global_step} steps\\n'.encode())
trainer.strategy.barrier()";

    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!("SKIPPED: a script for Lightning: COHORT_TEST_PYTHON is not set");
    };
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let script = folder.join("train.py");
    std::fs::write(&script, SCRIPT).expect("written");
    let _cluster = cluster_up_with_slots(&dir, 1, &[]);

    let run_args = ["run", "--", &python, script.to_str().expect("UTF-8")];
    let output = common::invoke_cli(&dir, &run_args).expect_code(0);
    for line in ["0 of 2: 2 steps", "1 of 2: 2 steps"] {
        assert!(output.stdout.contains(line), "{output:?}");
    }
}

#[test]
fn a_command_is_listed_while_it_runs_and_stopped_by_its_name() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let _cluster = cluster_up_with_slots(&dir, 2, &[]);
    let sleep_command = spawn_cli(&dir, &["run", "--name", "waits", "--", "sleep", "1000"]);
    let job = eventually("it is listed", || {
        let jobs = invoke_cli_json(&dir, &["jobs"]).expect_code(0);
        (!jobs.stdout.is_empty()).then(|| jobs.last_json())
    });
    assert_eq!((&job["name"], &job["spec"]["argv"][0]), (&"waits".into(), &"sleep".into()));

    common::invoke_cli(&dir, &["stop", "waits"]).expect_code(0);
    assert_ne!(sleep_command.finish().code, 0);
    let second_stop = common::invoke_cli(&dir, &["stop", "waits"]).expect_code(0).stdout;
    assert_eq!(second_stop, "nothing to stop: command `waits` has already finished (stopped)");

    assert_eq!(invoke_cli_json(&dir, &["jobs"]).expect_code(0).stdout, "");
    assert_eq!(
        invoke_cli_json(&dir, &["jobs", "--all"]).expect_code(0).last_json()["name"],
        "waits"
    );
    let wrong_kind_error =
        common::invoke_cli(&dir, &["delete", "--kind", "job", "waits"]).expect_code(3);
    assert!(wrong_kind_error.stderr.contains("that is a command"), "{wrong_kind_error:?}");
}
