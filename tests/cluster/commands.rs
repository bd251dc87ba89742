//! `cluster run`: any command on the cluster, its output and its exit code.

use crate::common::{
    self, ask_json, eventually, repository, scratch, start, up_with_config, up_with_slots,
};

#[test]
fn output_and_exit_code_of_a_command_come_back() {
    let folder = &*scratch();
    let dir = folder.join("c");
    let up = up_with_slots(&dir, 2, &["--workers", "2"]);
    let ask = |args: &[&str]| common::ask(&dir, &[&["run"], args].concat());
    let printed = ask(&["--ranks", "4", "--", "sh", "-c", "echo $RANK of $WORLD_SIZE"]);
    let printed = printed.expect_code(0).stdout;
    let mut lines: Vec<&str> = printed.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["r0: 0 of 4", "r1: 1 of 4", "r2: 2 of 4", "r3: 3 of 4"]);
    let failed = ask(&["--ranks", "4", "--", "sh", "-c", "exit 3"]).expect_code(3);
    assert!(failed.stderr.contains("exited with code 3"), "{failed:?}");
    // It uses more memory than it may.
    let greedy = "import time; held = b'1' * (256 << 20); time.sleep(60)";
    let killed = ask(&["--memory", "64MiB", "--", "python3", "-c", greedy]).expect_code(1);
    assert!(killed.stderr.contains("out of memory: it used more than 64 MiB"), "{killed:?}");
    // Each of several callers at the same time gets its own output.
    std::thread::scope(|scope| {
        for number in 0..4 {
            scope.spawn(move || {
                let text = format!("sleep 0.{number}; echo {number}; exit {number}");
                let ended = ask(&["--", "sh", "-c", &text]).expect_code(number);
                assert_eq!(ended.stdout, number.to_string());
            });
        }
    });
    let told =
        ask(&["--env", "WHO=you=me", "--", "sh", "-c", "echo $WHO $MASTER_ADDR"]).expect_code(0);
    assert_eq!(told.stdout, "you=me 127.0.0.1");
    let unset = ask(&["--env", "NO_SUCH_VARIABLE", "--", "true"]).expect_code(2);
    assert!(unset.stderr.contains("this shell has no such variable"), "{unset:?}");
    let later = ask(&["--detach", "--name", "later", "--", "echo", "done"]).expect_code(0);
    assert_eq!(later.stdout, "later");
    let logs = common::ask(&dir, &["logs", "later", "-f"]).expect_code(0);
    assert!(logs.stdout.ends_with("done"), "{logs:?}");
    let missing = ask(&["--", "no-such-program"]).expect_code(127);
    assert!(missing.stderr.contains("no-such-program"), "{missing:?}");
    up.stop();
}

#[test]
fn processes_with_one_gpu_each_select_it_by_their_local_rank() {
    let folder = &*scratch();
    let (_up, dir) = up_with_config(folder, "[worker]\ngpus = 4\n", 4);
    let print = ["--", "sh", "-c", "echo $LOCAL_RANK of $CUDA_VISIBLE_DEVICES"];
    for (gpus, expected) in
        [("1", ["r0: 0 of 0,1", "r1: 1 of 0,1"]), ("2", ["r0: 0 of 0,1", "r1: 1 of 2,3"])]
    {
        let run = ["run", "--ranks", "2", "--gpus", gpus];
        let printed = common::ask(&dir, &[&run[..], &print].concat()).expect_code(0).stdout;
        let mut lines: Vec<&str> = printed.lines().collect();
        lines.sort_unstable();
        assert_eq!(lines, expected);
    }
}

#[test]
fn a_script_written_for_torchrun_runs_unchanged() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!("SKIPPED: a PyTorch script: COHORT_TEST_PYTHON is not set");
    };
    let folder = &*scratch();
    let dir = folder.join("c");
    // One process on each worker.
    let up = up_with_slots(&dir, 1, &["--workers", "2"]);
    let script = repository("examples/pytorch/train.py");
    let script = script.to_str().expect("UTF-8");
    for launcher in [&[][..], &["-m", "torch.distributed.run"]] {
        let run = ["run", "--ranks", "2", "--", &python];
        let ended = common::ask(&dir, &[&run, launcher, &[script]].concat()).expect_code(0);
        assert!(ended.stdout.contains("r0: step 200/200 on 2 processes"), "{ended:?}");
    }
    up.stop();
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
    let folder = &*scratch();
    let (dir, script) = (folder.join("c"), folder.join("train.py"));
    std::fs::write(&script, SCRIPT).expect("written");
    let _up = up_with_slots(&dir, 1, &[]);
    let run = ["run", "--", &python, script.to_str().expect("UTF-8")];
    let ended = common::ask(&dir, &run).expect_code(0);
    for line in ["0 of 2: 2 steps", "1 of 2: 2 steps"] {
        assert!(ended.stdout.contains(line), "{ended:?}");
    }
}

#[test]
fn a_command_is_listed_while_it_runs_and_stopped_by_its_name() {
    let folder = &*scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 2, &[]);
    let running = start(&dir, &["run", "--name", "waits", "--", "sleep", "1000"]);
    let job = eventually("it is listed", || {
        let jobs = ask_json(&dir, &["jobs"]).expect_code(0);
        (!jobs.stdout.is_empty()).then(|| jobs.last_json())
    });
    assert_eq!((&job["name"], &job["spec"]["argv"][0]), (&"waits".into(), &"sleep".into()));
    common::ask(&dir, &["stop", "waits"]).expect_code(0);
    assert_ne!(running.finish().code, 0);
    let again = common::ask(&dir, &["stop", "waits"]).expect_code(0).stdout;
    assert_eq!(again, "nothing to stop: command `waits` has ended already (stopped)");
    assert_eq!(ask_json(&dir, &["jobs"]).expect_code(0).stdout, "");
    assert_eq!(ask_json(&dir, &["jobs", "--all"]).expect_code(0).last_json()["name"], "waits");
    let job = common::ask(&dir, &["delete", "--kind", "job", "waits"]).expect_code(3);
    assert!(job.stderr.contains("that is a command"), "{job:?}");
}
