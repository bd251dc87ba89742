//! The heavy tasks of the leader run in a process of their own: on a worker, or else in a child of the coordinator.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use worker::procfs;

use crate::common::{
    Running, ask_json, command, eventually, free_ports, repository, roles, run, scratch, start,
    wait_for_workers,
};
use crate::sagemaker::{client, python};

/// Coordinators as processes, and a hub that never answers. So the import of the model `remote` lasts.
struct Cluster {
    python: PathBuf,
    config: PathBuf,
    hub: TcpListener,
    coordinators: Vec<Running>,
}

impl Cluster {
    fn start(folder: &Path, coordinators: usize) -> Option<Self> {
        Self::with_memory(folder, coordinators, "256MiB")
    }

    fn with_memory(folder: &Path, coordinators: usize, memory: &str) -> Option<Self> {
        let python = python("COHORT_MOTO_SERVER")?;
        roles::make_certificates(folder);
        let (hub, ports) =
            (TcpListener::bind("127.0.0.1:0").expect("bound"), free_ports(coordinators));
        let config = folder.join("c1.toml");
        let mut cluster = Self { python, config, hub, coordinators: Vec::new() };
        for node in 1..=coordinators {
            let http = "[http]\nlisten = \"127.0.0.1:0\"\n";
            let path =
                roles::write_config(folder, &format!("c{node}"), node, ("127.0.0.1", &ports), http);
            let text = fs::read_to_string(&path).expect("read");
            let text = text.replace(
                "[coordinator]\n",
                &format!("[coordinator]\ntask_memory = \"{memory}\"\n"),
            );
            fs::write(&path, text).expect("written");
            let coordinator = cluster.role(&path, &["coordinator"]);
            cluster.coordinators.push(coordinator);
        }
        eventually("a leader", || cluster.leadership());
        Some(cluster)
    }

    fn role(&self, config: &Path, args: &[&str]) -> Running {
        let hub = format!("http://{}", self.hub.local_addr().expect("bound"));
        let mut role = command(config, args);
        role.env("HF_ENDPOINT", hub).env("NO_PROXY", "127.0.0.1").env_remove("HF_HUB_OFFLINE");
        if args[0] == "worker" {
            // Only the leader's variables count, also those that it lacks.
            role.env("HF_HUB_OFFLINE", "1");
        }
        Running::start(&mut role)
    }

    fn worker(&self) -> Running {
        let worker = self.role(&self.config, &["worker", "--slots", "1", "--name", "w1"]);
        let is_attached =
            || ask_json(&self.config, &["workers"]).last_json()["state"] == "attached";
        wait_for_workers(&self.config, 1);
        eventually("a worker that takes tasks", || is_attached().then_some(()));
        worker
    }

    /// The leader and its term.
    fn leadership(&self) -> Option<(u64, u64)> {
        let status = ask_json(&self.config, &["status"]);
        let status = (status.code == 0).then(|| status.last_json())?;
        status["leader"].as_u64().zip(status["term"].as_u64())
    }

    /// Creates models of `heavy.py`. Spaces separate their names.
    fn create(&self, names: &str) {
        let script = repository("tests/cluster/sagemaker/heavy.py");
        client(&self.python, &self.config, &[script.to_str().expect("UTF-8"), names])
            .expect_code(0);
    }

    /// The status of a model when its import has ended.
    fn imported(&self, name: &str) -> Value {
        eventually("the end of the import", || {
            let found = ask_json(&self.config, &["get", "model", &format!("{name}:1")]);
            let status = found.expect_code(0).last_json()["status"].take();
            status["ended_ms"].is_u64().then_some(status)
        })
    }
}

/// The process of a heavy task that `parent` has started, unless it is `known`.
fn task_of(parent: &Running, known: &[Pid]) -> Option<Pid> {
    let is_task = |pid: &i32| {
        fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.ends_with(b"\0leader-task\0"))
    };
    let children = procfs::processes().filter(|(_, stat)| stat.parent == parent.pid().as_raw());
    children.map(|(pid, _)| pid).filter(is_task).map(Pid::from_raw).find(|it| !known.contains(it))
}

#[test]
fn an_import_that_exhausts_its_memory_fails_and_no_coordinator_notices() {
    let folder = &*scratch();
    let Some(mut cluster) = Cluster::start(folder, 3) else { return };
    let mut worker = cluster.worker();
    let before = eventually("a leader", || cluster.leadership());
    cluster.create("greedy");
    let status = cluster.imported("greedy");
    let reason = status["failure"].as_str().unwrap_or_default();
    for part in ["within 256MiB of memory", "memory allocation of", "coordinator.task_memory"] {
        assert!(reason.contains(part), "{status}");
    }
    let left = fs::read_dir(folder.join("store/published")).expect("a folder").flatten();
    assert_eq!(Vec::from_iter(left.map(|it| it.path())), Vec::<PathBuf>::new());

    cluster.create("plain");
    let status = cluster.imported("plain");
    assert!(status["imported"].is_object(), "{status}");
    assert!(worker.is_running() && cluster.coordinators.iter_mut().all(Running::is_running));
    assert_eq!(cluster.leadership(), Some(before));
}

#[test]
fn a_model_cannot_name_the_host_from_which_it_is_imported() {
    let folder = &*scratch();
    let Some(cluster) = Cluster::start(folder, 1) else { return };
    let other = TcpListener::bind("127.0.0.1:0").expect("bound");
    let url = format!("http://{}", other.local_addr().expect("bound"));
    let script = repository("tests/cluster/sagemaker/heavy.py");
    let create = |variable: String| {
        let args = [script.to_str().expect("UTF-8"), "remote", &variable];
        client(&cluster.python, &cluster.config, &args)
    };
    let refused = create(format!("HF_ENDPOINT={url}")).expect_code(1).stderr;
    assert!(refused.contains("HF_ENDPOINT is not available"), "{refused}");
    create(format!("HF_MODEL_ID={url}/org/model")).expect_code(0);
    let status = cluster.imported("remote");
    assert!(
        status["failure"].as_str().is_some_and(|it| it.contains("no model of the hub")),
        "{status}"
    );
    other.set_nonblocking(true).expect("set");
    assert!(other.accept().is_err());
}

#[test]
fn a_task_without_memory_for_its_threads_ends() {
    for memory in ["8B", "16MiB", "24MiB"] {
        let folder = &*scratch();
        let Some(cluster) = Cluster::with_memory(folder, 1, memory) else { return };
        cluster.create("greedy");
        let status = cluster.imported("greedy");
        assert!(status["failure"].as_str().is_some_and(|it| it.contains(memory)), "{status}");
    }
}

#[test]
fn an_import_runs_on_a_worker_without_a_free_slot_and_fails_when_it_is_killed_too_often() {
    let folder = &*scratch();
    let Some(cluster) = Cluster::start(folder, 1) else { return };
    let worker = cluster.worker();
    let _busy = start(&cluster.config, &["run", "--name", "busy", "--", "sleep", "1000"]);
    let used = || ask_json(&cluster.config, &["workers"]).last_json()["used"].take();
    eventually("a full worker", || (used() == 1).then_some(()));
    cluster.create("plain");
    let status = cluster.imported("plain");
    assert!(status["imported"].is_object(), "{status}");

    cluster.create("remote");
    let mut killed = Vec::new();
    for _ in 0..5 {
        let task = eventually("an attempt", || task_of(&worker, &killed));
        assert_eq!(task_of(&cluster.coordinators[0], &[]), None);
        kill(task, Signal::SIGKILL).expect("killed");
        killed.push(task);
    }
    let status = cluster.imported("remote");
    let reason = status["failure"].as_str().unwrap_or_default();
    assert!(reason.contains("5 interrupted attempts") && reason.contains("SIGKILL"), "{status}");
    assert_eq!(used(), 1);
    ask_json(&cluster.config, &["stop", "busy"]).expect_code(0);
}

#[test]
fn without_a_worker_an_import_runs_in_a_child_that_ends_with_its_coordinator() {
    let folder = &*scratch();
    let Some(mut cluster) = Cluster::start(folder, 1) else { return };
    cluster.create("plain");
    let status = cluster.imported("plain");
    assert!(status["imported"].is_object(), "{status}");
    cluster.create("greedy");
    let status = cluster.imported("greedy");
    assert!(status["failure"].as_str().is_some_and(|it| it.contains("256MiB")), "{status}");

    cluster.create("remote");
    let task = eventually("the import", || task_of(&cluster.coordinators[0], &[]));
    cluster.coordinators[0].kill();
    let is_alive = || procfs::Stat::of(task.as_raw()).is_some_and(|it| it.is_alive());
    eventually("the end of the child", || (!is_alive()).then_some(()));
}

#[test]
fn imports_that_take_all_their_slots_hold_up_no_search() {
    let folder = &*scratch();
    let Some(cluster) = Cluster::start(folder, 1) else { return };
    let worker = cluster.worker();
    cluster.create(&Vec::from_iter((1..=16).map(|it| format!("remote-{it}"))).join(" "));
    let mut stopped = Vec::new();
    for _ in 0..16 {
        let task = eventually("an import", || task_of(&worker, &stopped));
        kill(task, Signal::SIGSTOP).expect("stopped");
        stopped.push(task);
    }
    let code = folder.join("code");
    fs::create_dir(&code).expect("a folder");
    let words = "--json tune --minimize loss --param x=int:1..2 --strategy grid --metric loss=loss(.) -- echo loss{x}";
    let mut search = command(&cluster.config, &Vec::from_iter(words.split(' ')));
    let result = run(search.current_dir(code)).expect_code(0).last_json();
    assert_eq!(result["best"]["value"], 1.0, "{result}");
    for task in stopped {
        kill(task, Signal::SIGCONT).expect("it still runs");
    }
}
