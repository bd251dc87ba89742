//! How coordinators and workers start: the paths in cluster.toml, missing files, and their first messages.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use api::config::ClusterConfig;
use nix::sys::signal::Signal;

use crate::common::{
    Running, ask, command, does, eventually, free_ports, roles, run, says, scratch, up_with_config,
};

/// A process whose standard error can be read while it runs.
pub struct Logged {
    child: Child,
    log: PathBuf,
}

impl Logged {
    pub fn start(command: &mut Command, log: PathBuf) -> Self {
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log).expect("created"));
        Self { child: command.spawn().expect("it starts"), log }
    }

    pub fn has_said(&self, text: &str) -> bool {
        fs::read_to_string(&self.log).expect("the log").contains(text)
    }

    pub fn wait_for(&mut self, text: &str) {
        eventually(text, || {
            let has_ended = matches!(self.child.try_wait(), Ok(Some(_)));
            let has_said = self.has_said(text);
            assert!(has_said || !has_ended, "no `{text}` in {:?}", fs::read_to_string(&self.log));
            has_said.then_some(())
        });
    }
}

impl Drop for Logged {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_relative_path_is_looked_up_in_the_current_folder_and_then_next_to_the_file() {
    let folder = &*scratch();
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

    let only_there = folder.join("only-there");
    fs::write(&only_there, "").expect("written");
    assert_eq!(load_with("only-there"), load_with(only_there.to_str().expect("UTF-8")));

    // Tests run in the folder of their crate, which has this file too.
    fs::write(folder.join("Cargo.toml"), "").expect("written");
    assert_eq!(load_with("Cargo.toml").tls.key, Path::new("Cargo.toml"));
    assert_eq!(load_with("nowhere").cluster.dir, Path::new("nowhere"));

    for (program, expected) in
        [("./only-there", &*only_there), ("only-there", Path::new("only-there"))]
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
    let folder = &*scratch();
    let config = folder.join("cluster.toml");
    fs::write(&config, "").expect("written");
    let mut up =
        Running::start(command(&config, &["--json", "up", "--port", "0"]).current_dir(folder));
    up.wait_for("up", |event| event["event"] == "up");

    run(command(&config, &["workers"]).current_dir(&*scratch())).expect_code(0);
}

#[test]
fn missing_tls_files_stop_a_server_and_are_a_warning_for_cluster_up() {
    let folder = &*scratch();
    let settings = "tls = { ca = 'typo/ca', certificate = 'typo/certificate', key = 'typo/key' }";
    let (up, dir) = up_with_config(folder, settings, 1);
    does(&dir, "workers");
    up.signal(Signal::SIGTERM);

    let config = folder.join("cluster.toml");
    let outcomes = [
        up.finish().expect_code(0),
        ask(&config, &["coordinator"]).expect_code(2),
        ask(&config, &["worker"]).expect_code(2),
    ];
    for outcome in &outcomes {
        for key in ["ca", "certificate", "key"] {
            says(outcome, &format!("tls.{key} `typo/{key}`: No such file"));
        }
    }
}

#[test]
fn servers_say_what_they_wait_for_and_when_they_are_ready() {
    let folder = &*scratch();
    roles::make_certificates(folder);
    let ports = free_ports(3);
    let more =
        "[http]\nlisten = '127.0.0.1:0'\n[worker.notices]\nsources = ['file']\nfile = 'leave'\n";
    let config = roles::write_config(folder, "host", 1, ("127.0.0.1", &ports), more);
    let start =
        |args: &[&str]| Logged::start(&mut command(&config, args), folder.join(args.concat()));

    let mut first = start(&["coordinator", "--node", "1"]);
    let mut worker = start(&["worker", "--name", "w1"]);
    first.wait_for("waiting for a leader: 2 of 3 coordinators");
    worker.wait_for("waiting for");
    assert!(!first.has_said("is ready") && !worker.has_said("is ready"));

    let mut second = start(&["coordinator", "--node", "2"]);
    first.wait_for("coordinator n1 is ready");
    second.wait_for("coordinator n2 is ready");
    worker.wait_for("worker `w1` is ready");

    // The worker runs in another folder, and finds the notice next to its settings.
    fs::write(folder.join("leave"), "").expect("written");
    worker.wait_for("worker leaves");
}
