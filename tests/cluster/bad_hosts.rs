//! Tests that work is rescheduled when a host cannot set it up, and that a new leader does not
//! report dead replicas as ready.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::common::{
    self, CommandOutput, RunningProcess, ScratchDir, assert_output_contains, eventually,
    free_ports, invoke_cli_json, json_lines, new_scratch_dir, roles, wait_for_workers,
    write_small_job,
};

/// Hides the shared folder from a worker.
const HIDE_SHARED_FOLDER: &str = "mount -t tmpfs tmpfs shared";
/// Saves a model that Python handlers serve.
const SAVE_MODEL_SCRIPT: &str = r#"cat > "$CLUSTER_MODEL_DIR/inference.py" <<END
def model_fn(folder): return None
def transform_fn(model, body, content_type, accept): return "served", "text/plain"
END"#;

/// A coordinator with the workers `bad` and `good`. The scheduler tries `bad` first because its
/// name sorts first.
struct TestHosts {
    workers: Vec<RunningProcess>,
    coordinator: RunningProcess,
    config: PathBuf,
    ports: Vec<u16>,
    folder: ScratchDir,
}

impl TestHosts {
    fn with_good_worker() -> Self {
        let folder = new_scratch_dir();
        fs::create_dir_all(folder.join("shared/project")).expect("created");
        fs::write(folder.join("shared/project/rows.csv"), "1\n").expect("written");
        fs::write(folder.join("shared/project/sleep.sh"), "sleep $1\n").expect("written");
        roles::create_certificates(&folder);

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

    /// Starts both workers, after running `fault_script` in the mount namespace of `bad`. Returns
    /// `None` without permission to mount.
    fn start(fault_script: &str) -> Option<Self> {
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
        let worker =
            common::build_cli_command(&config, &["worker", "--slots", "1", "--name", "bad"]);

        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "sh", "-c", &format!("{fault_script} && exec \"$@\""), "sh"]);
        unshare.arg(worker.get_program()).args(worker.get_args()).current_dir(&*hosts.folder);
        for (name, value) in worker.get_envs() {
            match value {
                Some(value) => unshare.env(name, value),
                None => unshare.env_remove(name),
            };
        }

        hosts.workers.push(RunningProcess::start(&mut unshare));
        wait_for_workers(&hosts.config, 2);
        Some(hosts)
    }

    fn path(&self, relative: &str) -> String {
        self.folder.join(relative).display().to_string()
    }

    fn run(&self, name: &str, args: &[&str]) -> CommandOutput {
        common::invoke_cli(&self.config, &[&["run", "--name", name], args].concat())
    }

    fn run_in_shared_folder(&self, args: &str) -> CommandOutput {
        let mut command = common::build_cli_command(&self.config, &["run", "--shared-folder"]);
        common::run(command.args(args.split(' ')).current_dir(self.path("shared/project")))
    }

    fn worker(&self, name: &str) -> Value {
        let workers = json_lines(&invoke_cli_json(&self.config, &["workers"]).stdout);
        workers.into_iter().find(|worker| worker["name"] == name).expect("listed")
    }

    fn endpoint_status(&self) -> Option<Value> {
        let listing = invoke_cli_json(&self.config, &["endpoints"]);
        (listing.code == 0).then(|| listing.last_json()["status"].clone())
    }

    fn assert_rescheduled(&self, job: &str, cause: &str) {
        let status = common::fetch_job_status(&self.config, job);
        assert_eq!(status["phase"], "succeeded", "{status}");
        assert_eq!(status["failures"], 0, "{status}");
        let failure = &status["timeline"]["failures"][0];
        assert_eq!(failure["worker"], "bad", "{status}");
        assert!(failure["text"].to_string().contains(cause), "{status}");
    }
}

#[test]
fn commands_leave_a_host_without_the_mount_and_it_is_cordoned() {
    let Some(hosts) = TestHosts::start(HIDE_SHARED_FOLDER) else { return };

    // A user process that exits with 127 is not rescheduled, although Cohort's launcher
    // (`cluster exec`) uses that code for a missing program. `generation` counts the job's starts.
    hosts.run("own", &["--", "sh", "-c", "exit 127"]).expect_code(127);
    assert_eq!(common::fetch_job_status(&hosts.config, "own")["generation"], 1);

    let typo_output = hosts.run("typo", &["--", "no-such-program"]).expect_code(127);
    assert_output_contains(&typo_output, "no-such-program: No such file");
    assert_eq!(common::fetch_job_status(&hosts.config, "typo")["generation"], 2);

    let data = format!("train={}", hosts.path("shared/project/rows.csv"));
    let output = hosts.run("data", &["--data", &data, "--", "true"]).expect_code(0);
    assert!(!output.stderr.contains("setup-"), "markers stay out of the log: {output:?}");
    hosts.assert_rescheduled("data", "rows.csv");

    let interpreter = hosts.path("shared/sh");
    symlink("/bin/sh", &interpreter).expect("linked");
    hosts.run("interpreter", &["--", &interpreter, "-c", "true"]).expect_code(0);
    hosts.assert_rescheduled("interpreter", "shared/sh");
    assert_eq!(hosts.worker("bad")["state"], "attached", "the typo does not count");

    hosts.run_in_shared_folder("--name argument -- cat rows.csv").expect_code(0);
    hosts.assert_rescheduled("argument", "the working folder");
    assert_eq!(hosts.worker("bad")["state"], "attached", "the argument could be an output");

    hosts.run_in_shared_folder("--name folder -- sh sleep.sh 0").expect_code(0);
    hosts.assert_rescheduled("folder", "the working folder");

    let bad_worker = hosts.worker("bad");
    assert_eq!(bad_worker["state"], "unhealthy", "{bad_worker}");
    assert!(
        bad_worker["reason"].to_string().contains("shared/project` does not exist"),
        "{bad_worker}"
    );
    assert!(common::invoke_cli_ok(&hosts.config, "workers").stdout.contains("cordoned"));
    assert_eq!(hosts.worker("good")["state"], "attached");
}

#[test]
fn only_a_script_waits_for_a_busy_host() {
    let Some(hosts) = TestHosts::start(HIDE_SHARED_FOLDER) else { return };
    let wait_for_phase = |job: &str, phase: &str, generation: u64| {
        eventually(phase, || {
            let status = common::fetch_job_status(&hosts.config, job);
            (status["phase"] == phase && status["generation"] == generation).then_some(())
        });
    };

    hosts.run_in_shared_folder("--name long --detach -- tail rows.csv -f").expect_code(0);
    wait_for_phase("long", "running", 2);
    hosts.run_in_shared_folder("--name script --detach -- sh sleep.sh 0").expect_code(0);
    wait_for_phase("script", "queued", 1);
    hosts.run_in_shared_folder("--name output -- touch out.txt").expect_code(0);
    common::invoke_cli_ok(&hosts.config, "stop long");
    wait_for_phase("script", "succeeded", 2);
}

#[test]
fn a_built_in_job_leaves_a_host_without_its_data() {
    let Some(hosts) = TestHosts::start(HIDE_SHARED_FOLDER) else { return };
    let job =
        write_small_job(&hosts.folder.join("shared/project"), "[recovery]\nmax_failures = 0\n");
    common::submit(&job, &hosts.config, &["stop.max_steps=2"]).finish().expect_code(0);
    hosts.assert_rescheduled("small", "text.txt");
}

#[test]
fn a_command_leaves_a_host_with_a_full_disk() {
    let Some(hosts) = TestHosts::start("mkdir bad && mount -t tmpfs -o size=4m tmpfs bad") else {
        return;
    };
    let filler = format!("/proc/{}/root{}", hosts.workers[1].pid(), hosts.path("bad/filler"));
    fs::write(filler, vec![0; 5 << 20]).expect_err("the disk is full");

    hosts.run("full", &["--", "true"]).expect_code(0);
    hosts.assert_rescheduled("full", "is full");
}

#[test]
fn a_replica_leaves_a_host_without_python() {
    let Some(hosts) = TestHosts::start("mkdir bin && ln -s /bin/sh /bin/cat bin && PATH=$PWD/bin")
    else {
        return;
    };
    hosts.run("model", &["--", "sh", "-c", SAVE_MODEL_SCRIPT]).expect_code(0);
    common::invoke_cli_ok(&hosts.config, "deploy model");

    let status = hosts.endpoint_status().expect("listed");
    assert_eq!(status["timeline"]["failures"][0]["worker"], "bad", "{status}");
    assert_eq!(status["gang"][0]["worker"], "good", "{status}");
    assert_eq!(status["failures"], 0, "{status}");
}

#[test]
fn deploy_waits_for_a_replica_that_died_with_the_leader() {
    let mut hosts = TestHosts::with_good_worker();
    wait_for_workers(&hosts.config, 1);
    let job = write_small_job(&hosts.folder, "");
    common::submit(&job, &hosts.config, &["stop.max_steps=2"]).finish().expect_code(0);
    common::invoke_cli_ok(&hosts.config, "deploy small");

    hosts.coordinator.kill();
    hosts.workers[0].kill_all();
    hosts.coordinator = roles::start_coordinator(&hosts.config);
    let status = eventually("an unconfirmed replica", || {
        hosts.endpoint_status().filter(|status| status["unconfirmed"][0] == 0)
    });
    assert!(status["replicas"]["0"].is_string(), "the gateway keeps its address: {status}");

    let deploy = common::spawn_cli(&hosts.config, &["deploy", "small"]);
    assert!(common::invoke_cli_ok(&hosts.config, "endpoints").stdout.contains("0 of 1"));
    hosts.workers[0] = roles::start_worker(&hosts.folder, "good", 1, &hosts.ports);
    let deploy_result = deploy.finish().expect_code(0).last_json();
    assert_eq!(
        deploy_result["status"]["generation"], 2,
        "it reports the new replica: {deploy_result}"
    );
}
