//! Tests the settings for connections between ranks. Valid settings do not affect the weights, and
//! invalid settings produce a clear error.

use std::path::{Path, PathBuf};

use crate::common::lease::with_long_lease;
use crate::common::{
    CommandOutput, RunningProcess, ScratchDir, eventually, fetch_job_status, free_ports,
    invoke_cli, new_scratch_dir, roles, spawn_cli, submit, wait_for_workers, write_small_job,
};
use serde_json::Value;

/// Settings for cluster.toml.
#[derive(Clone, Copy, Default)]
struct HostSettings<'a> {
    /// Whether to use TLS, with the certificates from [`scratch_with_certificates`].
    use_tls: bool,
    /// Lines for the section `[worker]`.
    worker_toml: &'a str,
}

fn scratch_with_certificates() -> ScratchDir {
    let folder = new_scratch_dir();
    roles::create_certificates(&folder);
    folder
}

fn write_config(folder: &Path, name: &str, port: u16, settings: HostSettings<'_>) -> PathBuf {
    let root = folder.display();
    let mut text = format!(
        "[cluster]\ndir = \"{root}/{name}\"\ntoken_file = \"{root}/tls/token\"\n\
         [coordinator]\nmembers = [{{ node = 1, address = \"127.0.0.1:{port}\" }}]\n\
         [store]\nuri = \"file://{root}/store-{port}\"\n[worker]\n{}\n",
        settings.worker_toml
    );
    if settings.use_tls {
        text += &format!(
            "[tls]\nca = \"{root}/tls/ca.pem\"\ncertificate = \"{root}/tls/host.pem\"\n\
             key = \"{root}/tls/host.key\"\n"
        );
    }

    let path = folder.join(format!("{name}.toml"));
    std::fs::write(&path, with_long_lease(&text)).expect("written");
    path
}

/// A coordinator and its workers as separate processes, ready for a job with two ranks.
struct TestCluster {
    config: PathBuf,
    processes: Vec<RunningProcess>,
}

impl TestCluster {
    fn start(folder: &Path, workers: &[HostSettings<'_>]) -> Self {
        let port = free_ports(1)[0];
        let slots = (2 / workers.len()).to_string();
        let config = write_config(folder, &format!("c{port}"), port, workers[0]);

        let mut processes = vec![roles::start_coordinator(&config)];
        for (index, settings) in workers.iter().enumerate() {
            let name = format!("w{index}");
            let config = write_config(folder, &format!("{name}-{port}"), port, *settings);
            processes.push(spawn_cli(&config, &["worker", "--slots", &slots, "--name", &name]));
        }

        wait_for_workers(&config, workers.len());
        Self { config, processes }
    }

    /// Runs the small job on two ranks, with no failures allowed.
    fn train(&self, folder: &Path) -> CommandOutput {
        let job = write_small_job(folder, "[resources]\nranks = 2\n[recovery]\nmax_failures = 0\n");
        submit(&job, &self.config, &[]).finish()
    }

    fn status(&self) -> Value {
        fetch_job_status(&self.config, "small")
    }

    /// Waits until the job's log contains `text`.
    fn wait_for_log(&self, text: &str) {
        let logs = || invoke_cli(&self.config, &["logs", "small"]).stdout;
        eventually(text, || logs().contains(text).then_some(()));
    }

    fn stop(self) {
        for process in self.processes.into_iter().rev() {
            process.stop();
        }
    }
}

#[test]
fn tls_and_stream_settings_do_not_change_the_weights() {
    let folder = &*scratch_with_certificates();
    let mut digests = Vec::new();
    for (use_tls, worker_toml, expected_log) in [
        (false, "shared_memory = false", "ranks reduce over tcp, with plaintext connections"),
        (
            true,
            "shared_memory = false\ndata_streams = 2",
            "ranks reduce over tcp, with encrypted connections",
        ),
        (true, "", "ranks reduce over shm, with encrypted connections"),
    ] {
        let cluster = TestCluster::start(folder, &[HostSettings { use_tls, worker_toml }]);
        cluster.train(folder).expect_code(0);
        cluster.wait_for_log(expected_log);
        let sha256 = cluster.status()["model"]["sha256"].as_str().expect("a digest").to_owned();
        digests.push(sha256);
        cluster.stop();
    }

    assert_eq!(digests[1], digests[0], "encrypted");
    assert_eq!(digests[2], digests[0], "over shared memory");
}

#[test]
fn mismatched_connection_settings_are_reported() {
    let folder = &*scratch_with_certificates();
    let plaintext_settings = HostSettings { use_tls: true, worker_toml: "plaintext_data = true" };
    let tls_settings = HostSettings { use_tls: true, worker_toml: "" };
    let two_stream_settings = HostSettings { use_tls: true, worker_toml: "data_streams = 2" };

    for (workers, expected) in [
        ([tls_settings, plaintext_settings], "TLS, but this rank has"),
        ([tls_settings, two_stream_settings], "streams per peer"),
    ] {
        let cluster = TestCluster::start(folder, &workers);
        cluster.train(folder).expect_code(7);
        let status = cluster.status();
        let cause = status["first_cause"].to_string();
        assert!(cause.contains(expected), "`{expected}` is missing: {status}");
        cluster.stop();
    }
}

#[test]
fn an_invalid_configuration_produces_a_single_error() {
    let folder = &*scratch_with_certificates();
    let path_to = |name: &str| folder.join(name).display().to_string();
    let tls_section = |tls_section: &str, key: &str| {
        let ca = path_to("tls/ca.pem");
        let certificate = path_to(tls_section);
        let key = path_to(key);
        format!("[tls]\nca = \"{ca}\"\ncertificate = \"{certificate}\"\nkey = \"{key}\"")
    };

    let cases: [(String, &[&str]); 5] = [
        ("data_streams = 0".into(), &["worker.data_streams = 0: expected 1 to 8"]),
        ("data_address = \"10.0.0.1\"".into(), &["10.0.0.1 is not a loopback address", "[tls]"]),
        (tls_section("none.pem", "tls/host.key"), &["tls.certificate", "none.pem`: No such file"]),
        (tls_section("tls/host.pem", "tls/ca.key"), &["[tls]", "do not form a valid TLS identity"]),
        ("[tls]\nca = \"ca.pem\"".into(), &["tls.ca is set, but tls.certificate is not"]),
    ];

    for (worker_toml, expected) in cases {
        let config = write_config(
            folder,
            "w",
            // The coordinator's port.
            1,
            HostSettings { use_tls: false, worker_toml: &worker_toml },
        );
        let output = invoke_cli(&config, &["worker", "--name", "w"]).expect_code(2);
        let error_count = output.stderr.lines().filter(|line| line.starts_with("error: ")).count();
        assert_eq!(error_count, 1, "one message: {output:?}");
        for text in expected {
            assert!(output.stderr.contains(text), "`{text}` is missing: {output:?}");
        }
    }
}
