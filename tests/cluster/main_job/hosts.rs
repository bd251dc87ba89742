//! Hosts with their own network namespaces and disks, on a bridge that has no route to the outside.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::s3::BUCKET;
use crate::common::network::{NetworkNamespaceGuard, enter_network_namespace};
use crate::common::{
    RunningProcess, build_cli_command, eventually, invoke_cli_json, roles, run, wait_for_workers,
};
use crate::gpu::with_mock_libraries;

/// The IP address of the test process and its S3 server.
pub const BRIDGE_IP: &str = "10.77.0.1";

fn run_ip_command(arguments: &str) {
    run(Command::new("ip").args(arguments.split(' '))).expect_code(0);
}

/// Moves the test into a network namespace with a bridge for the hosts. Returns `None` when not
/// running as root.
pub fn create_bridged_network() -> Option<NetworkNamespaceGuard> {
    let network = enter_network_namespace()?;
    // The MAC address is fixed, because the bridge would otherwise change it when hosts join or
    // leave.
    run_ip_command("link add name lan address 02:00:00:00:00:01 type bridge");
    run_ip_command(&format!("address add {BRIDGE_IP}/16 dev lan"));
    run_ip_command("link set dev lan up");
    Some(network)
}

/// The device that the ranks train on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Device {
    Cpu,
    MockGpu,
}

/// The shape of a new cluster.
#[derive(Clone, Copy)]
pub struct ClusterLayout {
    /// Whether the cluster runs users' scripts, whose ranks cannot encrypt their traffic.
    pub runs_scripts: bool,
    /// Gives each cluster in a test distinct addresses and folders.
    pub subnet: u8,
    /// Each host runs a worker with one slot.
    pub host_count: usize,
    /// The number of hosts that also run a coordinator, starting with the first host.
    pub coordinator_count: usize,
    pub device: Device,
}

struct Host {
    disk: PathBuf,
    /// The name of the veth interface that connects the host to the bridge.
    link: String,
    coordinator: Option<RunningProcess>,
    worker: RunningProcess,
    /// Keeps the link alive after the processes have exited.
    _namespace: File,
}

/// A cluster with its own certificates and token. Hosts are numbered from 1.
pub struct MultiHostCluster {
    /// The cluster.toml for clients.
    pub config: PathBuf,
    folder: PathBuf,
    layout: ClusterLayout,
    hosts: Vec<Host>,
}

impl MultiHostCluster {
    pub fn start(parent: &Path, layout: ClusterLayout, s3_address: &str) -> Self {
        let folder = parent.join(format!("cluster-{}", layout.subnet));
        roles::create_certificates(&folder);

        let mut cluster = Self { config: PathBuf::new(), folder, layout, hosts: Vec::new() };
        cluster.config = cluster.write_config(&cluster.folder.join("client"), s3_address);
        for _ in 0..layout.host_count {
            cluster.add_host(s3_address);
        }
        wait_for_workers(&cluster.config, layout.host_count);
        cluster
    }

    fn host_ip(&self, host_number: usize) -> String {
        format!("10.77.{}.{host_number}", self.layout.subnet)
    }

    fn write_config(&self, disk: &Path, s3_address: &str) -> PathBuf {
        let members: Vec<String> = (1..=self.layout.coordinator_count)
            .map(|node| format!("{{ node = {node}, address = '{}:7070' }}", self.host_ip(node)))
            .collect();
        let config_toml = format!(
            "cluster = {{ dir = '{disk}/state', token_file = '../tls/token' }}
             tls = {{ ca = '../tls/ca.pem', certificate = '../tls/host.pem', key = '../tls/host.key' }}
             http.listen = '0.0.0.0:7080'
             [coordinator]
             members = [{members}]
             worker_lease = '10s'
             [worker]
             slots = 1
             gpus = {gpus}
             plaintext_data = {plaintext_data}
             shared_memory = false
             notices = {{ sources = ['file'], file = 'spot-notice', interval = '100ms' }}
             [store]
             uri = 's3://{BUCKET}/cohort'
             s3 = {{ endpoint = 'http://{s3_address}', allow_http = true, access_key_id = 'test', secret_access_key = 'test' }}",
            disk = disk.display(),
            members = members.join(", "),
            plaintext_data = self.layout.runs_scripts || self.layout.device == Device::MockGpu,
            gpus = u32::from(self.layout.device == Device::MockGpu),
        );

        let path = disk.join("cluster.toml");
        fs::create_dir_all(disk).expect("a folder");
        fs::write(&path, config_toml).expect("written");
        path
    }

    /// Starts the next host, with an empty disk.
    pub fn add_host(&mut self, s3_address: &str) {
        let host_number = self.hosts.len() + 1;
        let name = format!("host{host_number}");
        let link = format!("{name}-{}", self.layout.subnet);
        let disk = self.folder.join(&name);
        let config = self.write_config(&disk, s3_address);

        let bridge_namespace = current_namespace();
        let bridge_path =
            format!("/proc/{}/fd/{}", std::process::id(), bridge_namespace.as_raw_fd());
        let host_network_guard = enter_network_namespace().expect("the test has made one before");
        let namespace = current_namespace();
        run_ip_command(&format!(
            "link add name eth0 type veth peer name {link} netns {bridge_path}"
        ));
        run_ip_command(&format!("address add {}/16 dev eth0", self.host_ip(host_number)));
        run_ip_command("link set dev eth0 up");

        let start_process = |args: &[&str]| {
            let mut process = build_cli_command(&config, args);
            process.current_dir(&disk).env("XDG_CACHE_HOME", disk.join("cache"));
            if self.layout.device == Device::MockGpu {
                // The mock NCCL models a single machine, so all hosts appear to share one GPU.
                with_mock_libraries(&mut process, &self.folder)
                    .env("NCCL_MULTI_RANK_GPU_ENABLE", "1");
            }
            RunningProcess::start(&mut process)
        };
        let coordinator = (host_number <= self.layout.coordinator_count)
            .then(|| start_process(&["coordinator", "--node", &host_number.to_string()]));
        let worker = start_process(&["worker", "--name", &name]);

        drop(host_network_guard);
        run_ip_command(&format!("link set dev {link} master lan up"));
        self.hosts.push(Host { disk, link, coordinator, worker, _namespace: namespace });
    }

    fn leader(&self) -> Option<usize> {
        let status = invoke_cli_json(&self.config, &["status"]).last_json();
        status["leader"].as_u64().map(|node| node as usize)
    }

    /// Kills the Raft leader, and waits until a new one is elected.
    pub fn kill_leader(&mut self) {
        let previous_leader = eventually("a leader", || self.leader());
        self.hosts[previous_leader - 1].coordinator.take().expect("the leader runs").kill();
        eventually("a new leader", || self.leader().filter(|leader| *leader != previous_leader));
    }

    /// Notifies a host that it will be reclaimed in `deadline_seconds`.
    pub fn send_spot_notice(&self, host_number: usize, deadline_seconds: u32) {
        let temp_file = self.hosts[host_number - 1].disk.join("draft");
        fs::write(&temp_file, format!("{{\"deadline_seconds\": {deadline_seconds}}}"))
            .expect("written");
        fs::rename(&temp_file, temp_file.with_file_name("spot-notice")).expect("renamed");
    }

    pub fn wait_for_worker_exit(&mut self, host_number: usize) {
        let worker = &mut self.hosts[host_number - 1].worker;
        eventually("the worker to leave", || (!worker.is_running()).then_some(()));
    }

    /// Returns the folder that holds the mock GPU traces.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Kills all hosts, and deletes their disks, the certificates and the token.
    pub fn destroy(mut self) {
        // Disconnect first, so that no host can save anything when it sees the others die.
        for host in &self.hosts {
            run_ip_command(&format!("link set dev {} down", host.link));
        }

        for host in &mut self.hosts {
            host.coordinator = None;
            host.worker.kill_all();
        }
        eventually("the disks to be deleted", || fs::remove_dir_all(&self.folder).ok());
    }
}

impl Drop for MultiHostCluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }

        for host in self.hosts.drain(..) {
            for mut process in host.coordinator.into_iter().chain([host.worker]) {
                process.kill();
                eprintln!("log of {}:\n{}", host.link, process.finish().stderr);
            }
        }
    }
}

fn current_namespace() -> File {
    File::open("/proc/thread-self/ns/net").expect("a network namespace")
}
