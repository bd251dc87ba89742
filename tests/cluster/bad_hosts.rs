//! Work moves away from a host that cannot set it up, and a new leader does not take dead replicas for ready ones.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::common::{
    self, Finished, Running, Scratch, ask_json, eventually, free_ports, json_lines, roles, says,
    scratch, small_job, wait_for_workers,
};

/// Hides the shared folder from a worker.
const WITHOUT_MOUNT: &str = "mount -t tmpfs tmpfs shared";
/// Saves a model that Python handlers serve.
const SAVE_MODEL: &str = r#"cat > "$CLUSTER_MODEL_DIR/inference.py" <<END
def model_fn(folder): return None
def transform_fn(model, body, content_type, accept): return "served", "text/plain"
END"#;

/// A coordinator with the workers `bad` and `good`. The scheduler tries `bad` first, by its name.
struct Hosts {
    workers: Vec<Running>,
    coordinator: Running,
    config: PathBuf,
    ports: Vec<u16>,
    folder: Scratch,
}

impl Hosts {
    fn with_good_worker() -> Self {
        let folder = scratch();
        fs::create_dir_all(folder.join("shared/project")).expect("created");
        fs::write(folder.join("shared/project/rows.csv"), "1\n").expect("written");
        fs::write(folder.join("shared/project/sleep.sh"), "sleep $1\n").expect("written");
        roles::make_certificates(&folder);

        let ports = free_ports(1);
        let config = roles::write_config(&folder, "c1", 1, ("127.0.0.1", &ports), "");
        let settings = fs::read_to_string(&config).expect("read");
        let settings =
            settings.replace("[coordinator]\n", "[coordinator]\ngrace_period = \"10m\"\n");
        fs::write(&config, settings).expect("written");

        let coordinator = roles::start_coordinator(&config);
        let workers = vec![roles::start_worker(&folder, "good", 1, &ports)];
        Self { workers, coordinator, config, ports, folder }
    }

    /// `damage`: shell commands for the mount namespace of `bad`. Returns `None` without the permission to mount.
    fn start(damage: &str) -> Option<Self> {
        if !Command::new("unshare")
            .args(["--mount", "true"])
            .status()
            .is_ok_and(|status| status.success())
        {
            eprintln!("SKIPPED: a bad host: a mount namespace needs root");
            return None;
        }
        let mut hosts = Self::with_good_worker();
        let config = roles::write_config(&hosts.folder, "bad", 1, ("127.0.0.1", &hosts.ports), "");
        let worker = common::command(&config, &["worker", "--slots", "1", "--name", "bad"]);

        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "sh", "-c", &format!("{damage} && exec \"$@\""), "sh"]);
        unshare.arg(worker.get_program()).args(worker.get_args()).current_dir(&*hosts.folder);
        for (name, value) in worker.get_envs() {
            match value {
                Some(value) => unshare.env(name, value),
                None => unshare.env_remove(name),
            };
        }
        hosts.workers.push(Running::start(&mut unshare));
        wait_for_workers(&hosts.config, 2);
        Some(hosts)
    }

    fn path(&self, relative: &str) -> String {
        self.folder.join(relative).display().to_string()
    }

    fn run(&self, name: &str, args: &[&str]) -> Finished {
        common::ask(&self.config, &[&["run", "--name", name], args].concat())
    }

    fn run_in_folder(&self, line: &str) -> Finished {
        let mut command = common::command(&self.config, &["run", "--shared-folder"]);
        common::run(command.args(line.split(' ')).current_dir(self.path("shared/project")))
    }

    fn worker(&self, name: &str) -> Value {
        let workers = json_lines(&ask_json(&self.config, &["workers"]).stdout);
        workers.into_iter().find(|worker| worker["name"] == name).expect("listed")
    }

    fn endpoint_status(&self) -> Option<Value> {
        let listed = ask_json(&self.config, &["endpoints"]);
        (listed.code == 0).then(|| listed.last_json()["status"].clone())
    }

    fn assert_moved(&self, job: &str, cause: &str) {
        let status = common::status(&self.config, job);
        assert_eq!(status["phase"], "succeeded", "{status}");
        assert_eq!(status["failures"], 0, "{status}");
        let failure = &status["timeline"]["failures"][0];
        assert_eq!(failure["worker"], "bad", "{status}");
        assert!(failure["text"].to_string().contains(cause), "{status}");
    }
}

#[test]
fn commands_leave_a_host_without_the_mount_and_it_is_cordoned() {
    let Some(hosts) = Hosts::start(WITHOUT_MOUNT) else { return };

    // The program's own exit code moves nothing, although `cluster exec` has the same one.
    hosts.run("own", &["--", "sh", "-c", "exit 127"]).expect_code(127);
    assert_eq!(common::status(&hosts.config, "own")["generation"], 1);

    let typo = hosts.run("typo", &["--", "no-such-program"]).expect_code(127);
    says(&typo, "no-such-program: No such file");
    assert_eq!(common::status(&hosts.config, "typo")["generation"], 2);

    let data = format!("train={}", hosts.path("shared/project/rows.csv"));
    let output = hosts.run("data", &["--data", &data, "--", "true"]).expect_code(0);
    assert!(!output.stderr.contains("setup-"), "markers stay out of the log: {output:?}");
    hosts.assert_moved("data", "rows.csv");

    let interpreter = hosts.path("shared/sh");
    symlink("/bin/sh", &interpreter).expect("linked");
    hosts.run("interpreter", &["--", &interpreter, "-c", "true"]).expect_code(0);
    hosts.assert_moved("interpreter", "shared/sh");
    assert_eq!(hosts.worker("bad")["state"], "attached", "the typo does not count");

    hosts.run_in_folder("--name argument -- cat rows.csv").expect_code(0);
    hosts.assert_moved("argument", "the working folder");
    assert_eq!(hosts.worker("bad")["state"], "attached", "the argument could be an output");

    hosts.run_in_folder("--name folder -- sh sleep.sh 0").expect_code(0);
    hosts.assert_moved("folder", "the working folder");

    let bad = hosts.worker("bad");
    assert_eq!(bad["state"], "unhealthy", "{bad}");
    assert!(bad["reason"].to_string().contains("shared/project` does not exist"), "{bad}");
    assert!(common::does(&hosts.config, "workers").stdout.contains("cordoned"));
    assert_eq!(hosts.worker("good")["state"], "attached");
}

#[test]
fn only_a_script_waits_for_a_busy_host() {
    let Some(hosts) = Hosts::start(WITHOUT_MOUNT) else { return };
    let wait_for = |job: &str, phase: &str, generation: u64| {
        eventually(phase, || {
            let status = common::status(&hosts.config, job);
            (status["phase"] == phase && status["generation"] == generation).then_some(())
        });
    };

    hosts.run_in_folder("--name long --detach -- tail rows.csv -f").expect_code(0);
    wait_for("long", "running", 2);
    hosts.run_in_folder("--name script --detach -- sh sleep.sh 0").expect_code(0);
    wait_for("script", "queued", 1);
    hosts.run_in_folder("--name output -- touch out.txt").expect_code(0);
    common::does(&hosts.config, "stop long");
    wait_for("script", "succeeded", 2);
}

#[test]
fn a_built_in_job_leaves_a_host_without_its_data() {
    let Some(hosts) = Hosts::start(WITHOUT_MOUNT) else { return };
    let job = small_job(&hosts.folder.join("shared/project"), "[recovery]\nmax_failures = 0\n");
    common::submit(&job, &hosts.config, &["stop.max_steps=2"]).finish().expect_code(0);
    hosts.assert_moved("small", "text.txt");
}

#[test]
fn a_command_leaves_a_host_with_a_full_disk() {
    let Some(hosts) = Hosts::start("mkdir bad && mount -t tmpfs -o size=4m tmpfs bad") else {
        return;
    };
    let filler = format!("/proc/{}/root{}", hosts.workers[1].pid(), hosts.path("bad/filler"));
    fs::write(filler, vec![0; 5 << 20]).expect_err("the disk is full");

    hosts.run("full", &["--", "true"]).expect_code(0);
    hosts.assert_moved("full", "is full");
}

#[test]
fn a_replica_leaves_a_host_without_python() {
    let Some(hosts) = Hosts::start("mkdir bin && ln -s /bin/sh /bin/cat bin && PATH=$PWD/bin")
    else {
        return;
    };
    hosts.run("model", &["--", "sh", "-c", SAVE_MODEL]).expect_code(0);
    common::does(&hosts.config, "deploy model");

    let status = hosts.endpoint_status().expect("listed");
    assert_eq!(status["timeline"]["failures"][0]["worker"], "bad", "{status}");
    assert_eq!(status["gang"][0]["worker"], "good", "{status}");
    assert_eq!(status["failures"], 0, "{status}");
}

#[test]
fn deploy_waits_for_a_replica_that_died_with_the_leader() {
    let mut hosts = Hosts::with_good_worker();
    wait_for_workers(&hosts.config, 1);
    let job = small_job(&hosts.folder, "");
    common::submit(&job, &hosts.config, &["stop.max_steps=2"]).finish().expect_code(0);
    common::does(&hosts.config, "deploy small");

    hosts.coordinator.kill();
    hosts.workers[0].kill_all();
    hosts.coordinator = roles::start_coordinator(&hosts.config);
    let status = eventually("an unconfirmed replica", || {
        hosts.endpoint_status().filter(|status| status["unconfirmed"][0] == 0)
    });
    assert!(status["replicas"]["0"].is_string(), "the gateway keeps its address: {status}");

    let deploy = common::start(&hosts.config, &["deploy", "small"]);
    assert!(common::does(&hosts.config, "endpoints").stdout.contains("0 of 1"));
    hosts.workers[0] = roles::start_worker(&hosts.folder, "good", 1, &hosts.ports);
    let deployed = deploy.finish().expect_code(0).last_json();
    assert_eq!(deployed["status"]["generation"], 2, "it reports the new replica: {deployed}");
}
