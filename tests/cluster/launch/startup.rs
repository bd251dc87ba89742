//! Tests coordinator and worker startup: path resolution in `cluster.toml`, missing files, and the
//! first log messages.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use api::config::ClusterConfig;
use nix::sys::signal::Signal;

use crate::common::{
    RunningProcess, assert_output_contains, build_cli_command, cluster_up_with_config, eventually,
    free_ports, invoke_cli, invoke_cli_ok, new_scratch_dir, roles, run,
};

/// A process whose standard error can be read while it runs.
pub struct LoggedProcess {
    child: Child,
    log: PathBuf,
}

impl LoggedProcess {
    pub fn start(command: &mut Command, log: PathBuf) -> Self {
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log).expect("created"));
        Self { child: command.spawn().expect("it starts"), log }
    }

    pub fn log_contains(&self, text: &str) -> bool {
        fs::read_to_string(&self.log).expect("the log").contains(text)
    }

    pub fn wait_for(&mut self, text: &str) {
        eventually(text, || {
            let has_exited = matches!(self.child.try_wait(), Ok(Some(_)));
            let is_logged = self.log_contains(text);
            assert!(is_logged || !has_exited, "no `{text}` in {:?}", fs::read_to_string(&self.log));
            is_logged.then_some(())
        });
    }
}

impl Drop for LoggedProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_relative_path_is_looked_up_in_the_current_folder_and_then_next_to_the_file() {
    let folder = &*new_scratch_dir();
    let load_with = |path: &str| {
        let text = format!(
            "cluster = {{ dir = '{path}', token_file = '{path}', catalogue = '{path}' }}
             tls = {{ ca = '{path}', certificate = '{path}', key = '{path}' }}
             store = {{ encryption.key_file = '{path}', s3.ca_bundle = '{path}', gcs.credentials_file = '{path}' }}
             openid = {{ issuer = 'https://id.example.org', client_id = 'cohort', ca = '{path}' }}
             worker.packages = '{path}'"
        );
        fs::write(folder.join("cluster.toml"), text).expect("written");
        ClusterConfig::load(&folder.join("cluster.toml")).expect("valid")
    };

    let file_next_to_config = folder.join("only-there");
    fs::write(&file_next_to_config, "").expect("written");
    assert_eq!(load_with("only-there"), load_with(file_next_to_config.to_str().expect("UTF-8")));

    // Tests run in the crate's folder, which also has a `Cargo.toml`.
    fs::write(folder.join("Cargo.toml"), "").expect("written");
    assert_eq!(load_with("Cargo.toml").tls.key, Path::new("Cargo.toml"));
    assert_eq!(load_with("nowhere").cluster.dir, Path::new("nowhere"));

    for (program, expected) in
        [("./only-there", &*file_next_to_config), ("only-there", Path::new("only-there"))]
    {
        let text = format!("store.encryption.key_command = ['{program}']");
        fs::write(folder.join("cluster.toml"), text).expect("written");
        let config = ClusterConfig::load(&folder.join("cluster.toml")).expect("valid");
        assert_eq!(Path::new(&config.store.encryption.key_command[0]), expected);
        assert!(!config.tls.is_enabled(), "an empty path stays empty");
    }
}

#[test]
fn the_config_file_of_cluster_up_works_from_another_folder() {
    let folder = &*new_scratch_dir();
    let config = folder.join("cluster.toml");
    fs::write(&config, "").expect("written");
    let mut cluster = RunningProcess::start(
        build_cli_command(&config, &["--json", "up", "--port", "0"]).current_dir(folder),
    );
    cluster.wait_for("up", |event| event["event"] == "up");

    run(build_cli_command(&config, &["workers"]).current_dir(&*new_scratch_dir())).expect_code(0);
}

#[test]
fn missing_tls_files_stop_a_server_and_are_a_warning_for_cluster_up() {
    let folder = &*new_scratch_dir();
    let settings = "tls = { ca = 'typo/ca', certificate = 'typo/certificate', key = 'typo/key' }";
    let (cluster, dir) = cluster_up_with_config(folder, settings, 1);
    invoke_cli_ok(&dir, "workers");
    cluster.signal(Signal::SIGTERM);

    let config = folder.join("cluster.toml");
    let outcomes = [
        cluster.finish().expect_code(0),
        invoke_cli(&config, &["coordinator"]).expect_code(2),
        invoke_cli(&config, &["worker"]).expect_code(2),
    ];
    for outcome in &outcomes {
        for key in ["ca", "certificate", "key"] {
            assert_output_contains(outcome, &format!("tls.{key} `typo/{key}`: No such file"));
        }
    }
}

#[test]
fn servers_log_what_they_are_waiting_for_and_when_they_are_ready() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let ports = free_ports(3);
    let extra_config =
        "[http]\nlisten = '127.0.0.1:0'\n[worker.notices]\nsources = ['file']\nfile = 'leave'\n";
    let config = roles::write_config(folder, "host", 1, ("127.0.0.1", &ports), extra_config);
    let start = |args: &[&str]| {
        LoggedProcess::start(&mut build_cli_command(&config, args), folder.join(args.concat()))
    };

    let mut first_coordinator = start(&["coordinator", "--node", "1"]);
    let mut worker = start(&["worker", "--name", "w1"]);
    first_coordinator.wait_for("waiting for a leader: 2 of 3 coordinators");
    worker.wait_for("waiting for");
    assert!(!first_coordinator.log_contains("is ready") && !worker.log_contains("is ready"));

    let mut second_coordinator = start(&["coordinator", "--node", "2"]);
    first_coordinator.wait_for("coordinator n1 is ready");
    second_coordinator.wait_for("coordinator n2 is ready");
    worker.wait_for("worker `w1` is ready");

    // The worker runs in another folder, but finds the preemption notice file next to its config.
    fs::write(folder.join("leave"), "").expect("written");
    worker.wait_for("worker leaving");
}
