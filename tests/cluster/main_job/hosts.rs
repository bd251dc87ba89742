//! Hosts with their own network namespaces and disks, on a bridge that has no route to the outside.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::s3::BUCKET;
use crate::common::network::{OwnNetwork, own_network};
use crate::common::{Running, ask_json, command, eventually, roles, run, wait_for_workers};
use crate::gpu::with_stand_ins;

/// The address of the test itself, and of its S3 server.
pub const BRIDGE_IP: &str = "10.77.0.1";

fn ip(line: &str) {
    run(Command::new("ip").args(line.split(' '))).expect_code(0);
}

/// Moves the test into a network with a bridge for the hosts. `None`: that needs root.
pub fn bridged_network() -> Option<OwnNetwork> {
    let network = own_network()?;
    // Without a fixed MAC address, a bridge changes it when hosts come and go.
    ip("link add name lan address 02:00:00:00:00:01 type bridge");
    ip(&format!("address add {BRIDGE_IP}/16 dev lan"));
    ip("link set dev lan up");
    Some(network)
}

/// What the ranks compute on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Device {
    Cpu,
    MockGpu,
}

/// The shape of a new cluster.
#[derive(Clone, Copy)]
pub struct Layout {
    /// Tells the addresses and folders of a test's clusters apart.
    pub subnet: u8,
    /// Each host runs a worker with one slot.
    pub hosts: usize,
    /// The first hosts also run coordinators.
    pub coordinators: usize,
    pub device: Device,
}

struct Host {
    disk: PathBuf,
    link: String,
    coordinator: Option<Running>,
    worker: Running,
    /// Keeps the link alive after the processes have ended.
    _namespace: File,
}

/// A cluster with its own certificates and token. Hosts are numbered from 1.
pub struct Cluster {
    /// The cluster.toml for clients.
    pub config: PathBuf,
    folder: PathBuf,
    layout: Layout,
    hosts: Vec<Host>,
}

impl Cluster {
    pub fn start(parent: &Path, layout: Layout, s3_address: &str) -> Self {
        let folder = parent.join(format!("cluster-{}", layout.subnet));
        roles::make_certificates(&folder);

        let mut cluster = Self { config: PathBuf::new(), folder, layout, hosts: Vec::new() };
        cluster.config = cluster.write_config(&cluster.folder.join("client"), s3_address);
        for _ in 0..layout.hosts {
            cluster.add_host(s3_address);
        }
        wait_for_workers(&cluster.config, layout.hosts);
        cluster
    }

    fn host_ip(&self, number: usize) -> String {
        format!("10.77.{}.{number}", self.layout.subnet)
    }

    fn write_config(&self, disk: &Path, s3_address: &str) -> PathBuf {
        let members: Vec<String> = (1..=self.layout.coordinators)
            .map(|node| format!("{{ node = {node}, address = '{}:7070' }}", self.host_ip(node)))
            .collect();
        let text = format!(
            "cluster = {{ dir = '{disk}/state', token_file = '../tls/token' }}
             tls = {{ ca = '../tls/ca.pem', certificate = '../tls/host.pem', key = '../tls/host.key' }}
             http.listen = '0.0.0.0:7080'
             [coordinator]
             members = [{members}]
             worker_lease = '10s'
             [worker]
             slots = 1
             gpus = {gpus}
             plaintext_data = {uses_nccl}
             shared_memory = false
             notices = {{ sources = ['file'], file = 'spot-notice', interval = '100ms' }}
             [store]
             uri = 's3://{BUCKET}/cohort'
             s3 = {{ endpoint = 'http://{s3_address}', allow_http = true, access_key_id = 'test', secret_access_key = 'test' }}",
            disk = disk.display(),
            members = members.join(", "),
            uses_nccl = self.layout.device == Device::MockGpu,
            gpus = u32::from(self.layout.device == Device::MockGpu),
        );

        let path = disk.join("cluster.toml");
        fs::create_dir_all(disk).expect("a folder");
        fs::write(&path, text).expect("written");
        path
    }

    /// Starts the next host, with an empty disk.
    pub fn add_host(&mut self, s3_address: &str) {
        let number = self.hosts.len() + 1;
        let name = format!("host{number}");
        let link = format!("{name}-{}", self.layout.subnet);
        let disk = self.folder.join(&name);
        let config = self.write_config(&disk, s3_address);

        let bridge_namespace = current_namespace();
        let bridge_path =
            format!("/proc/{}/fd/{}", std::process::id(), bridge_namespace.as_raw_fd());
        let inside_host = own_network().expect("the test has made one before");
        let namespace = current_namespace();
        ip(&format!("link add name eth0 type veth peer name {link} netns {bridge_path}"));
        ip(&format!("address add {}/16 dev eth0", self.host_ip(number)));
        ip("link set dev eth0 up");

        let start = |args: &[&str]| {
            let mut process = command(&config, args);
            process.current_dir(&disk).env("XDG_CACHE_HOME", disk.join("cache"));
            if self.layout.device == Device::MockGpu {
                // The mock NCCL knows one machine, so the GPUs of all hosts look like the same one.
                with_stand_ins(&mut process, &self.folder).env("NCCL_MULTI_RANK_GPU_ENABLE", "1");
            }
            Running::start(&mut process)
        };
        let coordinator = (number <= self.layout.coordinators)
            .then(|| start(&["coordinator", "--node", &number.to_string()]));
        let worker = start(&["worker", "--name", &name]);

        drop(inside_host);
        ip(&format!("link set dev {link} master lan up"));
        self.hosts.push(Host { disk, link, coordinator, worker, _namespace: namespace });
    }

    fn leader(&self) -> Option<usize> {
        let status = ask_json(&self.config, &["status"]).last_json();
        status["leader"].as_u64().map(|node| node as usize)
    }

    /// Kills the leading coordinator, and waits for the next one.
    pub fn kill_leader(&mut self) {
        let former = eventually("a leader", || self.leader());
        self.hosts[former - 1].coordinator.take().expect("the leader runs").kill();
        eventually("a new leader", || self.leader().filter(|leader| *leader != former));
    }

    /// Announces the end of a host.
    pub fn send_spot_notice(&self, number: usize, deadline_seconds: u32) {
        let draft = self.hosts[number - 1].disk.join("draft");
        fs::write(&draft, format!("{{\"deadline_seconds\": {deadline_seconds}}}"))
            .expect("written");
        fs::rename(&draft, draft.with_file_name("spot-notice")).expect("renamed");
    }

    pub fn wait_for_worker_exit(&mut self, number: usize) {
        let worker = &mut self.hosts[number - 1].worker;
        eventually("the worker to leave", || (!worker.is_running()).then_some(()));
    }

    /// The folder with the traces of the mock GPUs.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Kills all hosts, and deletes their disks, the certificates and the token.
    pub fn destroy(mut self) {
        // No host may save anything when it sees the others die.
        for host in &self.hosts {
            ip(&format!("link set dev {} down", host.link));
        }
        for host in &mut self.hosts {
            host.coordinator = None;
            host.worker.kill_all();
        }
        eventually("the disks to be deleted", || fs::remove_dir_all(&self.folder).ok());
    }
}

impl Drop for Cluster {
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
