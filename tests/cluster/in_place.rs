//! Tests that scripts using `cohort.torch.Run` recover in place, without restarting the surviving
//! ranks. Before exiting, `in_place/train.py` compares its state with that of an uninterrupted run.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::common::moto::{self, MockS3Server};
use crate::common::{
    RunningProcess, cluster_up_with_slots, eventually, fetch_job_status, free_ports, invoke_cli,
    new_scratch_dir, repo_path, roles, run, wait_for_workers,
};

const MATCHES_BASELINE_MESSAGE: &str = "steps is that of an undisturbed run";

fn test_python() -> Option<String> {
    let python = std::env::var("COHORT_TEST_PYTHON").ok();
    if python.is_none() {
        eprintln!("SKIPPED: cohort.torch: COHORT_TEST_PYTHON is not set");
    }
    python
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// A step that a rank has applied.
#[derive(Clone, Copy)]
struct AppliedStep {
    step: u64,
    rank: usize,
    world_size: usize,
    pid: Pid,
}

/// A handle to a running `train.py`. The test communicates with it through files in this folder.
struct TrainingScript(PathBuf);

impl TrainingScript {
    /// Starts `train.py` as a job named `t`.
    fn start(cluster: &Path, folder: &Path, python: &str, flags: &str) -> Self {
        Self::start_script("train.py", cluster, folder, python, flags)
    }

    /// Starts a script from `in_place/` that uses the same files as `train.py`.
    fn start_script(name: &str, cluster: &Path, folder: &Path, python: &str, flags: &str) -> Self {
        let script = folder.join(name);
        fs::copy(repo_path("tests/cluster/in_place").join(name), &script).expect("copied");
        let mut args = vec!["run", "--detach", "--name", "t", "--env", "OMP_NUM_THREADS=1"];
        args.extend(flags.split(' ').chain(["--", python, path_str(&script), path_str(folder)]));
        invoke_cli(cluster, &args).expect_code(0);
        Self(folder.to_owned())
    }

    fn applied_steps(&self) -> Vec<AppliedStep> {
        let lines = fs::read_to_string(self.0.join("steps")).unwrap_or_default();
        let parse = |line: &str| {
            let mut fields = line.strip_suffix('\n')?.split(' ');
            let step = fields.next()?.parse().ok()?;
            let rank = fields.next()?.parse().ok()?;
            let world_size = fields.next()?.parse().ok()?;
            let pid = fields.next()?.parse().ok()?;
            Some(AppliedStep { step, rank, world_size, pid: Pid::from_raw(pid) })
        };
        lines.split_inclusive('\n').filter_map(parse).collect()
    }

    /// Waits until `world_size` ranks, none of them in `excluded_pids`, have each applied several
    /// more steps. Returns their PIDs in rank order.
    fn wait_for_steps(&self, world_size: usize, excluded_pids: &[Pid]) -> Vec<Pid> {
        let previous_count = self.applied_steps().len();
        eventually(&format!("steps on {world_size} ranks without {excluded_pids:?}"), || {
            let new_steps = self.applied_steps().split_off(previous_count);
            let step = new_steps.last()?.step.saturating_sub(1);
            let pid_of_rank = |rank| {
                let is_this_rank =
                    |it: &&AppliedStep| (it.rank, it.world_size) == (rank, world_size);
                let pid = new_steps.iter().filter(is_this_rank).rfind(|it| it.step == step)?.pid;
                let steps =
                    new_steps.iter().filter(is_this_rank).filter(|it| it.pid == pid).count();
                (steps > 5 && !excluded_pids.contains(&pid)).then_some(pid)
            };
            (0..world_size).map(pid_of_rank).collect()
        })
    }

    fn touch(&self, name: &str) {
        fs::write(self.0.join(name), "").expect("written");
    }

    /// Lets the script finish, checks that no step was applied twice, and returns the log.
    fn finish(&self, cluster: &Path) -> String {
        self.touch("end");
        let log = invoke_cli(cluster, &["logs", "t", "-f"]).stdout;
        assert_eq!(fetch_job_status(cluster, "t")["phase"], "succeeded", "{log}");
        assert!(log.contains(MATCHES_BASELINE_MESSAGE), "{log}");

        let mut steps = Vec::from_iter(self.applied_steps().iter().map(|it| (it.step, it.rank)));
        let total_count = steps.len();
        steps.sort_unstable();
        steps.dedup();
        assert_eq!(steps.len(), total_count, "{log}");
        log
    }
}

#[test]
fn a_run_on_s3_survives_kills_a_hang_and_a_stop() {
    let Some((python, server)) = test_python().zip(MockS3Server::start()) else { return };
    let folder = &*new_scratch_dir();
    server.create_bucket("store");
    let config = moto::write_s3_config(folder, &server.address, "store");
    let dir = folder.join("cluster");
    let _cluster = cluster_up_with_slots(&dir, 3, &["--config", path_str(&config)]);
    let training =
        TrainingScript::start(&dir, folder, &python, "--ranks 2 --spares 1 --hang-min 5s");

    let initial_pids = training.wait_for_steps(2, &[]);
    kill(initial_pids[0], Signal::SIGKILL).expect("it runs");
    let pids_after_kill = training.wait_for_steps(2, &initial_pids[..1]);
    assert!(pids_after_kill.contains(&initial_pids[1]), "the survivor keeps its process");
    let stack_report = invoke_cli(&dir, &["flight", "t", "--stacks"]).expect_code(0).stdout;
    assert!(stack_report.contains("train.py:"), "{stack_report}");

    // Hang the survivor. Once it is replaced, none of the original processes remain.
    training.touch(&format!("hang-{}", initial_pids[1]));
    let pids_after_hang = training.wait_for_steps(2, &initial_pids);
    assert!(
        pids_after_hang.iter().any(|pid| pids_after_kill.contains(pid)),
        "the right rank is replaced"
    );
    let history = fetch_job_status(&dir, "t").to_string();
    assert!(history.contains("training hangs because of this rank"), "{history}");

    invoke_cli(&dir, &["stop", "t"]).expect_code(0);
    let stopped_status = eventually("it stops", || {
        Some(fetch_job_status(&dir, "t")).filter(|status| status["phase"] == "stopped")
    });
    let step = training.applied_steps().last().expect("steps").step;
    assert_eq!(stopped_status["checkpoint"]["step"], step, "{stopped_status}");
    assert!(stopped_status["model"].is_null(), "{stopped_status}");

    invoke_cli(&dir, &["resume", "t"]).expect_code(0);
    training.wait_for_steps(2, &pids_after_hang);
    let log = training.finish(&dir);
    assert!(log.contains(&format!("continuing from the checkpoint of step {step}")), "{log}");

    let final_status = fetch_job_status(&dir, "t");
    assert_eq!(
        final_status["checkpoint"]["step"],
        training.applied_steps().last().expect("steps").step
    );
    assert!(final_status["model"].is_object(), "{final_status}");
    let metrics = invoke_cli(&dir, &["metrics", "t"]).expect_code(0).stdout;
    for name in ["train:loss", "train:index", "train:gradient_norm", "validation:epoch"] {
        assert!(metrics.contains(name), "{metrics}");
    }
}

#[test]
fn ranks_leave_and_join_without_changing_the_global_batch() {
    let Some(python) = test_python() else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up_with_slots(&dir, 1, &["--workers", "3"]);
    let training = TrainingScript::start(&dir, folder, &python, "--ranks 1..3 --env WORKERS=1");
    let initial_pids = training.wait_for_steps(3, &[]);

    invoke_cli(&dir, &["drain", "w1"]).expect_code(0);
    assert_eq!(training.wait_for_steps(2, &[]), initial_pids[1..]);

    invoke_cli(&dir, &["undrain", "w1"]).expect_code(0);
    let pids_after_rejoin = training.wait_for_steps(3, &initial_pids[..1]);
    assert_eq!(pids_after_rejoin[1..], initial_pids[1..]);

    // The worker kills a frozen rank.
    kill(pids_after_rejoin[1], Signal::SIGSTOP).expect("it runs");
    assert!(training.wait_for_steps(3, &pids_after_rejoin[1..2]).contains(&pids_after_rejoin[0]));

    let log = training.finish(&dir);
    assert!(!log.contains("from the checkpoint"), "{log}");
}

#[test]
fn a_replica_group_outlives_another_and_restores_its_replacement() {
    let Some(python) = test_python() else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up_with_slots(&dir, 2, &["--workers", "2"]);
    let flags = "--group-size 2 --ranks 2..4";
    let training = TrainingScript::start_script("sharded.py", &dir, folder, &python, flags);

    let initial_pids = training.wait_for_steps(4, &[]);
    kill(initial_pids[1], Signal::SIGKILL).expect("it runs");
    let pids_after_kill = training.wait_for_steps(4, &initial_pids[..2]);
    assert!(initial_pids[2..].iter().all(|pid| pids_after_kill.contains(pid)));

    // Without a whole group, only the checkpoint is left.
    eventually("a checkpoint", || fetch_job_status(&dir, "t")["checkpoint"]["step"].as_u64());
    kill(pids_after_kill[0], Signal::SIGKILL).expect("it runs");
    kill(pids_after_kill[3], Signal::SIGKILL).expect("it runs");
    training.wait_for_steps(4, &pids_after_kill);

    // The steps since that checkpoint were repeated, which `finish` would reject.
    training.touch("steps");
    let log = training.finish(&dir);
    assert_eq!(log.matches("continuing from the checkpoint").count(), 1, "{log}");
    assert!(fetch_job_status(&dir, "t")["model"].is_object(), "{log}");
}

#[test]
fn a_stream_gives_every_sample_once_across_kills_and_sizes() {
    let Some(python) = test_python() else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up_with_slots(&dir, 1, &["--workers", "2"]);
    let training =
        TrainingScript::start_script("streamed.py", &dir, folder, &python, "--ranks 1..2");

    let initial_pids = training.wait_for_steps(2, &[]);
    kill(initial_pids[0], Signal::SIGKILL).expect("it runs");
    assert!(training.wait_for_steps(2, &initial_pids[..1]).contains(&initial_pids[1]));

    invoke_cli(&dir, &["drain", "w2"]).expect_code(0);
    training.wait_for_steps(1, &[]);

    let log = training.finish(&dir);
    assert!(!log.contains("from the checkpoint"), "{log}");
}

/// Creates a Python interpreter that a project's Unix user can run, because that user may be unable
/// to read `python`. The result is a venv of the system Python in `folder`, with the packages of
/// `python` hard-linked into it. Returns `None` if the versions differ or linking fails.
fn world_readable_python(python: &str, folder: &Path) -> Option<String> {
    const SYSTEM_PYTHON: &str = "/usr/bin/python3";
    let query_sysconfig = |python: &str, expression: &str| {
        let code = format!("import sysconfig; print(sysconfig.{expression}, end='')");
        Command::new(python).args(["-c", &code]).output().ok().map(|it| it.stdout)
    };
    if query_sysconfig(python, "get_python_version()")
        != query_sysconfig(SYSTEM_PYTHON, "get_python_version()")
    {
        return None;
    }

    let venv = folder.join("python");
    run(Command::new(SYSTEM_PYTHON).args(["-m", "venv", "--without-pip"]).arg(&venv))
        .expect_code(0);
    let venv_python = path_str(&venv.join("bin/python")).to_owned();

    let site_packages =
        |python| String::from_utf8(query_sysconfig(python, "get_path('purelib')")?).ok();
    let copy = run(Command::new("cp")
        .arg("-alT")
        .args([site_packages(python)?, site_packages(&venv_python)?]));
    (copy.code == 0).then_some(venv_python)
}

#[test]
fn with_roles_a_run_survives_a_crash_during_validation_and_a_preemption() {
    let Some(python) = test_python() else { return };
    let folder = &*new_scratch_dir();
    let ports = free_ports(1);
    let shared_dir = folder.join("shared");
    fs::create_dir(&shared_dir).expect("created");
    for (path, mode) in [(folder, 0o755), (&shared_dir, 0o777)] {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("opened");
    }
    let Some(python) = world_readable_python(&python, &shared_dir) else {
        return eprintln!("SKIPPED: cohort.torch with roles: no PyTorch for a project's user");
    };

    roles::create_certificates(folder);
    let config = roles::write_config(folder, "c1", 1, ("127.0.0.1", &ports), "");
    let _coordinator = roles::start_coordinator(&config);
    let [spot_worker, _other_worker] =
        ["a", "b"].map(|name| roles::start_worker(folder, name, 1, &ports));
    wait_for_workers(&config, 2);
    for line in ["user add ada --administrator", "roles on --strict=false"] {
        invoke_cli(&config, &Vec::from_iter(line.split(' '))).expect_code(0);
    }

    let training = TrainingScript::start(&config, &shared_dir, &python, "--ranks 1..2");
    let initial_pids = training.wait_for_steps(2, &[]);
    training.touch(&format!("die-{}", initial_pids[0]));
    training.wait_for_steps(2, &initial_pids[..1]);

    spot_worker.signal(Signal::SIGTERM);
    assert_eq!(training.wait_for_steps(1, &[]), initial_pids[1..]);

    let log = training.finish(&config);
    assert_eq!(
        log.matches("warning: rank 0 may not have run the script's code").count(),
        1,
        "{log}"
    );
    assert!(!log.contains("from the checkpoint"), "{log}");
}

#[test]
fn mismatched_datasets_give_a_one_line_error_and_no_retry() {
    const SCRIPT: &str = "import torch, cohort.torch
net = torch.nn.Linear(1, 1)
run = cohort.torch.Run(net, torch.optim.SGD(net.parameters()))
next(run.steps(10 + run.rank, global_batch=4, epochs=1))";

    let Some(python) = test_python() else { return };
    let folder = &*new_scratch_dir();
    let _cluster = cluster_up_with_slots(folder, 2, &[]);
    let args =
        ["run", "--name", "t", "--ranks", "2", "--retries", "2", "--", &python, "-c", SCRIPT];
    let output = invoke_cli(folder, &args).expect_code(1);

    let expected_error = "the length of the data is 11 on rank 1 and 10 on rank 0";
    assert!(output.stderr.contains(expected_error), "{output:?}");
    assert!(!format!("{output:?}").contains("Traceback"), "{output:?}");
    assert_eq!(fetch_job_status(folder, "t")["generation"], 1);
}

/// Builds a Python command that uses this repository's package, outside any cluster.
fn standalone_python(python: &str) -> Command {
    let mut command = Command::new(python);
    command.arg("-B").env("PYTHONDONTWRITEBYTECODE", "1").env("PYTHONPATH", repo_path("python"));
    command.env("OMP_NUM_THREADS", "1").env("GLOO_SOCKET_IFNAME", "lo");
    command
}

/// Runs a file of Python test cases from `in_place/`.
fn run_cases(name: &str) {
    let Some(python) = test_python() else { return };
    let folder = &*new_scratch_dir();
    let cases = repo_path("tests/cluster/in_place").join(name);
    run(standalone_python(&python).arg(cases).arg(folder)).expect_code(0);
}

#[test]
fn gradients_checkpoints_and_usage_errors_work_without_a_cluster() {
    run_cases("cases.py");
}

#[test]
fn sharded_layouts_match_an_unsharded_run_or_are_refused() {
    run_cases("group_cases.py");
}

#[test]
fn streams_continue_at_their_positions() {
    run_cases("stream_cases.py");
}

#[test]
fn unusual_state_is_kept_or_named() {
    run_cases("state_cases.py");
}

#[test]
fn no_update_uses_a_collective_that_completes_late() {
    run_cases("nccl_cases.py");
}

#[test]
fn under_torchrun_a_restart_continues_from_a_folder() {
    let Some(python) = test_python() else { return };
    let folder = &*new_scratch_dir();
    let mut torchrun = standalone_python(&python);
    torchrun.args(["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]);
    torchrun.args(["--nproc-per-node=2", "--max-restarts=1"]);
    torchrun
        .arg(repo_path("tests/cluster/in_place/train.py"))
        .arg(folder)
        .arg(folder.join("saved"));

    let torchrun = RunningProcess::start(&mut torchrun);
    let training = TrainingScript(folder.to_owned());
    let initial_pids = training.wait_for_steps(2, &[]);
    eventually("a checkpoint", || {
        training.applied_steps().iter().find(|it| it.step > 21).map(drop)
    });

    kill(initial_pids[1], Signal::SIGKILL).expect("it runs");
    training.wait_for_steps(2, &initial_pids);

    training.touch("end");
    let output = torchrun.finish().expect_code(0);
    for line in ["continuing from the checkpoint", MATCHES_BASELINE_MESSAGE] {
        assert!(output.stdout.contains(line), "{output:?}");
    }
}
