//! Starts coordinators and workers as separate processes.

use std::path::{Path, PathBuf};

use super::lease::LONG_LEASE_SETTING;
use super::{RunningProcess, cluster_binary, run, spawn_cli};

/// Creates certificates and a token in the folder `tls`.
pub fn create_certificates(folder: &Path) {
    let mut command = cluster_binary();
    run(command.args(["certs", "--output"]).arg(folder.join("tls"))).expect_code(0);
}

/// Writes the cluster.toml of a coordinator or worker, using the certificates from
/// [`create_certificates`]. All coordinators share `address` and have different `ports`.
/// The file sets the [long lease](super::lease), and ends with `extra_toml`.
pub fn write_config(
    folder: &Path,
    name: &str,
    node: usize,
    (address, ports): (&str, &[u16]),
    extra_toml: &str,
) -> PathBuf {
    let members: Vec<String> = ports
        .iter()
        .enumerate()
        .map(|(i, port)| format!("{{ node = {}, address = \"{address}:{port}\" }}", i + 1))
        .collect();
    let text = format!(
        "[cluster]\nid = \"three\"\ndir = \"{0}/{name}\"\ntoken_file = \"{1}/token\"\n\
         [coordinator]\n{LONG_LEASE_SETTING}node = {node}\nmembers = [{2}]\n\
         [store]\nuri = \"file://{0}/store\"\n\
         [tls]\nca = \"{1}/ca.pem\"\ncertificate = \"{1}/host.pem\"\nkey = \"{1}/host.key\"\n{extra_toml}",
        folder.display(),
        folder.join("tls").display(),
        members.join(", ")
    );

    let path = folder.join(format!("{name}.toml"));
    std::fs::write(&path, text).expect("written");
    path
}

/// Starts a coordinator.
pub fn start_coordinator(config: &Path) -> RunningProcess {
    spawn_cli(config, &["coordinator"])
}

/// Starts a worker for coordinators on loopback.
pub fn start_worker(folder: &Path, name: &str, slots: u32, ports: &[u16]) -> RunningProcess {
    start_worker_with_settings(folder, name, slots, ports, "")
}

/// Starts a worker for coordinators on loopback, with `extra_toml` appended to its configuration.
pub fn start_worker_with_settings(
    folder: &Path,
    name: &str,
    slots: u32,
    ports: &[u16],
    extra_toml: &str,
) -> RunningProcess {
    let config = write_config(folder, name, 1, ("127.0.0.1", ports), extra_toml);
    spawn_cli(&config, &["worker", "--slots", &slots.to_string(), "--name", name])
}
