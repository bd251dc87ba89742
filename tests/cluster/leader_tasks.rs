//! Tests that the leader's heavy tasks, such as model imports, run in a separate process: on a
//! worker if there is one, otherwise as a child of the coordinator.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use worker::procfs;

use crate::common::lease::{SHORT_LEASE, set_lease};
use crate::common::{
    RunningProcess, build_cli_command, eventually, free_ports, invoke_cli_json, new_scratch_dir,
    repo_path, roles, run, spawn_cli, wait_for_workers,
};
use crate::sagemaker::{find_python, run_client_script};

const MEMORY_LIMIT: &str = "256MiB";

/// Coordinator processes, and a mock Hugging Face Hub that never responds, so that importing the
/// model `remote` blocks.
struct ImportCluster {
    python: PathBuf,
    config: PathBuf,
    hub: TcpListener,
    coordinators: Vec<RunningProcess>,
}

impl ImportCluster {
    fn start(folder: &Path, coordinator_count: usize) -> Option<Self> {
        Self::start_with(folder, coordinator_count, MEMORY_LIMIT, |_| ())
    }

    /// Starts one coordinator, which runs imports itself after waiting one lease for a worker.
    fn start_without_workers(folder: &Path, memory_limit: &str) -> Option<Self> {
        Self::start_with(folder, 1, memory_limit, |config| set_lease(config, SHORT_LEASE))
    }

    /// `edit_config` changes each coordinator's cluster.toml before the start.
    fn start_with(
        folder: &Path,
        coordinator_count: usize,
        memory_limit: &str,
        edit_config: impl Fn(&Path),
    ) -> Option<Self> {
        let python = find_python("COHORT_MOTO_SERVER")?;
        roles::create_certificates(folder);
        let hub = TcpListener::bind("127.0.0.1:0").expect("bound");
        let ports = free_ports(coordinator_count);
        let config = folder.join("c1.toml");
        let mut cluster = Self { python, config, hub, coordinators: Vec::new() };

        for node in 1..=coordinator_count {
            let http_config = "[http]\nlisten = \"127.0.0.1:0\"\n";
            let path = roles::write_config(
                folder,
                &format!("c{node}"),
                node,
                ("127.0.0.1", &ports),
                http_config,
            );
            let text = fs::read_to_string(&path).expect("read");
            // A test fails if the leader changes, so a busy machine must not cause an election.
            let settings = format!(
                "[coordinator]\ntask_memory = \"{memory_limit}\"\nelection_timeout = \"3s\"\n"
            );
            fs::write(&path, text.replace("[coordinator]\n", &settings)).expect("written");
            edit_config(&path);

            let coordinator = cluster.start_process(&path, &["coordinator"]);
            cluster.coordinators.push(coordinator);
        }

        eventually("a leader", || cluster.leader_and_term());
        Some(cluster)
    }

    fn start_process(&self, config: &Path, args: &[&str]) -> RunningProcess {
        let hub_url = format!("http://{}", self.hub.local_addr().expect("bound"));
        let mut process_command = build_cli_command(config, args);
        process_command
            .env("HF_ENDPOINT", hub_url)
            .env("NO_PROXY", "127.0.0.1")
            .env_remove("HF_HUB_OFFLINE");
        if args[0] == "worker" {
            // Leader tasks must ignore the worker's value. They use the leader's environment, in
            // which this variable is unset.
            process_command.env("HF_HUB_OFFLINE", "1");
        }
        RunningProcess::start(&mut process_command)
    }

    fn start_worker(&self) -> RunningProcess {
        let worker = self.start_process(&self.config, &["worker", "--slots", "1", "--name", "w1"]);
        let is_attached =
            || invoke_cli_json(&self.config, &["workers"]).last_json()["state"] == "attached";
        wait_for_workers(&self.config, 1);
        eventually("a worker that takes tasks", || is_attached().then_some(()));
        worker
    }

    /// Returns the leader's node ID and its Raft term.
    fn leader_and_term(&self) -> Option<(u64, u64)> {
        let status = invoke_cli_json(&self.config, &["status"]);
        let status = (status.code == 0).then(|| status.last_json())?;
        status["leader"].as_u64().zip(status["term"].as_u64())
    }

    /// Creates models defined in `heavy.py`. `names` is a space-separated list.
    fn create_models(&self, names: &str) {
        let script = repo_path("tests/cluster/sagemaker/heavy.py");
        run_client_script(&self.python, &self.config, &[script.to_str().expect("UTF-8"), names])
            .expect_code(0);
    }

    /// Waits for a model's import to finish and returns its status.
    fn wait_for_import(&self, name: &str) -> Value {
        eventually("the end of the import", || {
            let output = invoke_cli_json(&self.config, &["get", "model", &format!("{name}:1")]);
            let status = output.expect_code(0).last_json()["status"].take();
            status["ended_ms"].is_u64().then_some(status)
        })
    }
}

/// Finds a leader task process started by `parent` that is not in `excluded`.
fn find_task_process(parent: &RunningProcess, excluded: &[Pid]) -> Option<Pid> {
    let is_task = |pid: &i32| {
        fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.ends_with(b"\0leader-task\0"))
    };
    let children = procfs::processes().filter(|(_, stat)| stat.parent == parent.pid().as_raw());
    children
        .map(|(pid, _)| pid)
        .filter(is_task)
        .map(Pid::from_raw)
        .find(|it| !excluded.contains(it))
}

#[test]
fn an_out_of_memory_import_fails_without_affecting_the_coordinators() {
    let folder = &*new_scratch_dir();
    let Some(mut cluster) = ImportCluster::start(folder, 3) else { return };
    let mut worker = cluster.start_worker();
    let initial_leader = eventually("a leader", || cluster.leader_and_term());

    cluster.create_models("greedy");
    let status = cluster.wait_for_import("greedy");
    let reason = status["failure"].as_str().unwrap_or_default();
    for part in ["within 256MiB of memory", "memory allocation of", "coordinator.task_memory"] {
        assert!(reason.contains(part), "{status}");
    }

    let leftovers = fs::read_dir(folder.join("store/published")).expect("a folder").flatten();
    assert_eq!(Vec::from_iter(leftovers.map(|it| it.path())), Vec::<PathBuf>::new());

    cluster.create_models("plain");
    let status = cluster.wait_for_import("plain");
    assert!(status["imported"].is_object(), "{status}");
    assert!(worker.is_running() && cluster.coordinators.iter_mut().all(RunningProcess::is_running));
    assert_eq!(cluster.leader_and_term(), Some(initial_leader));
}

#[test]
fn a_model_cannot_override_the_hub_host() {
    let folder = &*new_scratch_dir();
    let Some(cluster) = ImportCluster::start_without_workers(folder, MEMORY_LIMIT) else { return };
    let other_host = TcpListener::bind("127.0.0.1:0").expect("bound");
    let url = format!("http://{}", other_host.local_addr().expect("bound"));
    let script = repo_path("tests/cluster/sagemaker/heavy.py");
    let create_with_env = |variable: String| {
        let args = [script.to_str().expect("UTF-8"), "remote", &variable];
        run_client_script(&cluster.python, &cluster.config, &args)
    };

    let stderr = create_with_env(format!("HF_ENDPOINT={url}")).expect_code(1).stderr;
    assert!(stderr.contains("HF_ENDPOINT is not available"), "{stderr}");

    create_with_env(format!("HF_MODEL_ID={url}/org/model")).expect_code(0);
    let status = cluster.wait_for_import("remote");
    assert!(
        status["failure"].as_str().is_some_and(|it| it.contains("no model on the hub")),
        "{status}"
    );

    other_host.set_nonblocking(true).expect("set");
    assert!(other_host.accept().is_err());
}

#[test]
fn a_task_with_too_little_memory_for_its_threads_fails() {
    for memory_limit in ["8B", "16MiB", "24MiB"] {
        let folder = &*new_scratch_dir();
        let Some(cluster) = ImportCluster::start_without_workers(folder, memory_limit) else {
            return;
        };
        cluster.create_models("greedy");
        let status = cluster.wait_for_import("greedy");
        assert!(status["failure"].as_str().is_some_and(|it| it.contains(memory_limit)), "{status}");
    }
}

#[test]
fn an_import_runs_on_a_worker_without_a_free_slot_and_fails_when_it_is_killed_too_often() {
    let folder = &*new_scratch_dir();
    let Some(cluster) = ImportCluster::start(folder, 1) else { return };
    let worker = cluster.start_worker();
    let _busy_job = spawn_cli(&cluster.config, &["run", "--name", "busy", "--", "sleep", "1000"]);
    let used_slots = || invoke_cli_json(&cluster.config, &["workers"]).last_json()["used"].take();
    eventually("a full worker", || (used_slots() == 1).then_some(()));

    cluster.create_models("plain");
    let status = cluster.wait_for_import("plain");
    assert!(status["imported"].is_object(), "{status}");

    cluster.create_models("remote");
    let mut killed_pids = Vec::new();
    for _ in 0..5 {
        let task = eventually("an attempt", || find_task_process(&worker, &killed_pids));
        assert_eq!(find_task_process(&cluster.coordinators[0], &[]), None);
        kill(task, Signal::SIGKILL).expect("killed");
        killed_pids.push(task);
    }

    let status = cluster.wait_for_import("remote");
    let reason = status["failure"].as_str().unwrap_or_default();
    assert!(reason.contains("5 interrupted attempts") && reason.contains("SIGKILL"), "{status}");
    assert_eq!(used_slots(), 1);
    invoke_cli_json(&cluster.config, &["stop", "busy"]).expect_code(0);
}

#[test]
fn without_a_worker_an_import_runs_in_a_child_that_exits_with_its_coordinator() {
    let folder = &*new_scratch_dir();
    let Some(mut cluster) = ImportCluster::start_without_workers(folder, MEMORY_LIMIT) else {
        return;
    };
    cluster.create_models("plain");
    let status = cluster.wait_for_import("plain");
    assert!(status["imported"].is_object(), "{status}");

    cluster.create_models("greedy");
    let status = cluster.wait_for_import("greedy");
    assert!(status["failure"].as_str().is_some_and(|it| it.contains("256MiB")), "{status}");

    cluster.create_models("remote");
    let task = eventually("the import", || find_task_process(&cluster.coordinators[0], &[]));
    cluster.coordinators[0].kill();
    let is_alive = || procfs::ProcessStat::read(task.as_raw()).is_some_and(|it| it.is_alive());
    eventually("the end of the child", || (!is_alive()).then_some(()));
}

#[test]
fn saturated_import_slots_do_not_block_hyperparameter_search() {
    let folder = &*new_scratch_dir();
    let Some(cluster) = ImportCluster::start(folder, 1) else { return };
    let worker = cluster.start_worker();

    cluster.create_models(&Vec::from_iter((1..=16).map(|it| format!("remote-{it}"))).join(" "));
    let mut stopped_pids = Vec::new();
    for _ in 0..16 {
        let task = eventually("an import", || find_task_process(&worker, &stopped_pids));
        kill(task, Signal::SIGSTOP).expect("stopped");
        stopped_pids.push(task);
    }

    let code_dir = folder.join("code");
    fs::create_dir(&code_dir).expect("a folder");
    let command_line = "--json tune --minimize loss --param x=int:1..2 --strategy grid --metric loss=loss(.) -- echo loss{x}";
    let mut search = build_cli_command(&cluster.config, &Vec::from_iter(command_line.split(' ')));
    let result = run(search.current_dir(code_dir)).expect_code(0).last_json();
    assert_eq!(result["best"]["value"], 1.0, "{result}");

    for task in stopped_pids {
        kill(task, Signal::SIGCONT).expect("it still runs");
    }
}
