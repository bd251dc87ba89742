//! Programs with `cohort.torch.Run` recover in place. At its end, `in_place/train.py` compares its state with that of an
//! undisturbed run.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::common::moto::{self, Moto};
use crate::common::{
    Running, ask, eventually, free_ports, repository, roles, run, scratch, status, up_with_slots,
    wait_for_workers,
};

const AS_UNDISTURBED: &str = "steps is that of an undisturbed run";

fn python() -> Option<String> {
    let python = std::env::var("COHORT_TEST_PYTHON").ok();
    if python.is_none() {
        eprintln!("SKIPPED: cohort.torch: COHORT_TEST_PYTHON is not set");
    }
    python
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// A step that a rank has applied.
#[derive(Clone, Copy)]
struct Applied {
    step: u64,
    rank: usize,
    ranks: usize,
    pid: Pid,
}

/// The folder through which a test and `train.py` talk.
struct Training(PathBuf);

impl Training {
    /// Starts it as the command `t`.
    fn start(at: &Path, folder: &Path, python: &str, flags: &str) -> Self {
        let script = folder.join("train.py");
        fs::copy(repository("tests/cluster/in_place/train.py"), &script).expect("copied");
        let mut args = vec!["run", "--detach", "--name", "t", "--env", "OMP_NUM_THREADS=1"];
        args.extend(flags.split(' ').chain(["--", python, text(&script), text(folder)]));
        ask(at, &args).expect_code(0);
        Self(folder.to_owned())
    }

    fn applied(&self) -> Vec<Applied> {
        let lines = fs::read_to_string(self.0.join("steps")).unwrap_or_default();
        let parse = |line: &str| {
            let mut words = line.strip_suffix('\n')?.split(' ');
            let (step, rank) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
            let (ranks, pid) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
            Some(Applied { step, rank, ranks, pid: Pid::from_raw(pid) })
        };
        lines.split_inclusive('\n').filter_map(parse).collect()
    }

    /// Waits until so many ranks, none of them among `without`, have applied some more steps. Returns them in order.
    fn trains_with(&self, ranks: usize, without: &[Pid]) -> Vec<Pid> {
        let known = self.applied().len();
        eventually(&format!("steps on {ranks} ranks without {without:?}"), || {
            let applied = self.applied().split_off(known);
            let step = applied.last()?.step.saturating_sub(1);
            let of = |rank| {
                let fits = |it: &&Applied| (it.rank, it.ranks) == (rank, ranks);
                let pid = applied.iter().filter(fits).rfind(|it| it.step == step)?.pid;
                let steps = applied.iter().filter(fits).filter(|it| it.pid == pid).count();
                (steps > 5 && !without.contains(&pid)).then_some(pid)
            };
            (0..ranks).map(of).collect()
        })
    }

    fn touch(&self, name: &str) {
        fs::write(self.0.join(name), "").expect("written");
    }

    /// Lets the command end, and returns its log. No step may have been applied twice.
    fn finish(&self, at: &Path) -> String {
        self.touch("end");
        let log = ask(at, &["logs", "t", "-f"]).stdout;
        assert_eq!(status(at, "t")["phase"], "succeeded", "{log}");
        assert!(log.contains(AS_UNDISTURBED), "{log}");
        let mut steps = Vec::from_iter(self.applied().iter().map(|it| (it.step, it.rank)));
        let all = steps.len();
        steps.sort_unstable();
        steps.dedup();
        assert_eq!(steps.len(), all, "{log}");
        log
    }
}

#[test]
fn a_run_on_s3_survives_kills_a_hang_and_a_stop() {
    let Some((python, server)) = python().zip(Moto::start()) else { return };
    let folder = &*scratch();
    server.make_bucket("store");
    let config = moto::config(folder, &server.address, "store");
    let dir = folder.join("cluster");
    let _up = up_with_slots(&dir, 3, &["--config", text(&config)]);
    let training = Training::start(&dir, folder, &python, "--ranks 2 --spares 1 --hang-min 5s");

    let first = training.trains_with(2, &[]);
    kill(first[0], Signal::SIGKILL).expect("it runs");
    let second = training.trains_with(2, &first[..1]);
    assert!(second.contains(&first[1]), "the survivor keeps its process");
    let flight = ask(&dir, &["flight", "t", "--stacks"]).expect_code(0).stdout;
    assert!(flight.contains("train.py:"), "{flight}");

    // Now no process of the beginning is left.
    training.touch(&format!("hang-{}", first[1]));
    let third = training.trains_with(2, &first);
    assert!(third.iter().any(|pid| second.contains(pid)), "the right rank is replaced");
    let history = status(&dir, "t").to_string();
    assert!(history.contains("training hangs because of this rank"), "{history}");

    ask(&dir, &["stop", "t"]).expect_code(0);
    let stopped = eventually("it stops", || {
        Some(status(&dir, "t")).filter(|status| status["phase"] == "stopped")
    });
    let step = training.applied().last().expect("steps").step;
    assert_eq!(stopped["checkpoint"]["step"], step, "{stopped}");
    assert!(stopped["model"].is_null(), "{stopped}");
    ask(&dir, &["resume", "t"]).expect_code(0);
    training.trains_with(2, &third);
    let log = training.finish(&dir);
    assert!(log.contains(&format!("continuing from the checkpoint of step {step}")), "{log}");
    let ended = status(&dir, "t");
    assert_eq!(ended["checkpoint"]["step"], training.applied().last().expect("steps").step);
    assert!(ended["model"].is_object(), "{ended}");
    let metrics = ask(&dir, &["metrics", "t"]).expect_code(0).stdout;
    for name in ["train:loss", "train:index", "train:gradient_norm", "validation:epoch"] {
        assert!(metrics.contains(name), "{metrics}");
    }
}

#[test]
fn ranks_leave_and_join_while_the_global_batch_stays() {
    let Some(python) = python() else { return };
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let _up = up_with_slots(&dir, 1, &["--workers", "3"]);
    let training = Training::start(&dir, folder, &python, "--ranks 1..3 --env WORKERS=1");
    let first = training.trains_with(3, &[]);
    ask(&dir, &["drain", "w1"]).expect_code(0);
    assert_eq!(training.trains_with(2, &[]), first[1..]);
    ask(&dir, &["undrain", "w1"]).expect_code(0);
    let grown = training.trains_with(3, &first[..1]);
    assert_eq!(grown[1..], first[1..]);
    // The worker kills a frozen rank.
    kill(grown[1], Signal::SIGSTOP).expect("it runs");
    assert!(training.trains_with(3, &grown[1..2]).contains(&grown[0]));
    let log = training.finish(&dir);
    assert!(!log.contains("from the checkpoint"), "{log}");
}

/// A project's user may be unable to read `python`. Then the system's runs its libraries, which are linked into `folder`.
fn open_to_all(python: &str, folder: &Path) -> Option<String> {
    const SYSTEM: &str = "/usr/bin/python3";
    let asked = |python: &str, what: &str| {
        let code = format!("import sysconfig; print(sysconfig.{what}, end='')");
        Command::new(python).args(["-c", &code]).output().ok().map(|it| it.stdout)
    };
    if asked(python, "get_python_version()") != asked(SYSTEM, "get_python_version()") {
        return None;
    }
    let own = folder.join("python");
    run(Command::new(SYSTEM).args(["-m", "venv", "--without-pip"]).arg(&own)).expect_code(0);
    let own = text(&own.join("bin/python")).to_owned();
    let libraries = |python| String::from_utf8(asked(python, "get_path('purelib')")?).ok();
    let copy = run(Command::new("cp").arg("-alT").args([libraries(python)?, libraries(&own)?]));
    (copy.code == 0).then_some(own)
}

#[test]
fn with_roles_on_a_run_survives_a_death_in_its_validation_and_a_notice() {
    let Some(python) = python() else { return };
    let (folder, ports) = (&*scratch(), free_ports(1));
    let shared = folder.join("shared");
    fs::create_dir(&shared).expect("created");
    for (path, mode) in [(folder, 0o755), (&shared, 0o777)] {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("opened");
    }
    let Some(python) = open_to_all(&python, &shared) else {
        return eprintln!("SKIPPED: cohort.torch with roles: no PyTorch for a project's user");
    };
    roles::make_certificates(folder);
    let config = roles::write_config(folder, "c1", 1, ("127.0.0.1", &ports), "");
    let _coordinator = roles::start_coordinator(&config);
    let [spot, _other] = ["a", "b"].map(|name| roles::start_worker(folder, name, 1, &ports));
    wait_for_workers(&config, 2);
    for line in ["user add ada --administrator", "roles on"] {
        ask(&config, &Vec::from_iter(line.split(' '))).expect_code(0);
    }
    let training = Training::start(&config, &shared, &python, "--ranks 1..2");
    let first = training.trains_with(2, &[]);
    training.touch(&format!("die-{}", first[0]));
    training.trains_with(2, &first[..1]);
    spot.signal(Signal::SIGTERM);
    assert_eq!(training.trains_with(1, &[]), first[1..]);
    let log = training.finish(&config);
    assert_eq!(
        log.matches("warning: rank 0 may not have run the script's code").count(),
        1,
        "{log}"
    );
    assert!(!log.contains("from the checkpoint"), "{log}");
}

#[test]
fn ranks_with_other_data_fail_in_one_line_and_are_not_retried() {
    const SCRIPT: &str = "import torch, cohort.torch
net = torch.nn.Linear(1, 1)
run = cohort.torch.Run(net, torch.optim.SGD(net.parameters()))
next(run.steps(10 + run.rank, global_batch=4, epochs=1))";
    let Some(python) = python() else { return };
    let folder = &*scratch();
    let _up = up_with_slots(folder, 2, &[]);
    let args =
        ["run", "--name", "t", "--ranks", "2", "--retries", "2", "--", &python, "-c", SCRIPT];
    let failed = ask(folder, &args).expect_code(1);
    let line = "the length of the data is 11 on rank 1 and 10 on rank 0";
    assert!(failed.stderr.contains(line), "{failed:?}");
    assert!(!format!("{failed:?}").contains("Traceback"), "{failed:?}");
    assert_eq!(status(folder, "t")["generation"], 1);
}

/// Python with this repository's package, outside a cluster.
fn outside(python: &str) -> Command {
    let mut command = Command::new(python);
    command.arg("-B").env("PYTHONDONTWRITEBYTECODE", "1").env("PYTHONPATH", repository("python"));
    command.env("OMP_NUM_THREADS", "1").env("GLOO_SOCKET_IFNAME", "lo");
    command
}

#[test]
fn gradients_checkpoints_and_mistakes_without_a_cluster() {
    let Some(python) = python() else { return };
    let folder = &*scratch();
    let cases = repository("tests/cluster/in_place/cases.py");
    run(outside(&python).arg(cases).arg(folder)).expect_code(0);
}

#[test]
fn under_torchrun_a_restart_continues_from_a_folder() {
    let Some(python) = python() else { return };
    let folder = &*scratch();
    let mut torchrun = outside(&python);
    torchrun.args(["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]);
    torchrun.args(["--nproc-per-node=2", "--max-restarts=1"]);
    torchrun
        .arg(repository("tests/cluster/in_place/train.py"))
        .arg(folder)
        .arg(folder.join("saved"));
    let (torchrun, training) = (Running::start(&mut torchrun), Training(folder.to_owned()));
    let first = training.trains_with(2, &[]);
    eventually("a checkpoint", || training.applied().iter().find(|it| it.step > 21).map(drop));
    kill(first[1], Signal::SIGKILL).expect("it runs");
    training.trains_with(2, &first);
    training.touch("end");
    let ended = torchrun.finish().expect_code(0);
    for line in ["continuing from the checkpoint", AS_UNDISTURBED] {
        assert!(ended.stdout.contains(line), "{ended:?}");
    }
}
