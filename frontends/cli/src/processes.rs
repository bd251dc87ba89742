//! Finds a cluster's ranks, workers and coordinators on this host by reading /proc. Also has
//! helpers for starting such processes.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use api::Address;
use api::config::ClusterConfig;
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use worker::procfs::{self, ProcessStat, read_env_var};

use crate::error::{CliError, ErrorContext, Result};

/// A process. Its start time distinguishes it from a later process with the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process {
    /// The process id.
    pub pid: Pid,
    start_ticks: u64,
}

impl Process {
    /// Returns the process with this id, or `None` if it has exited.
    pub fn from_pid(pid: Pid) -> Option<Self> {
        let stat = ProcessStat::read(pid.as_raw()).filter(ProcessStat::is_alive)?;
        Some(Self { pid, start_ticks: stat.start_ticks })
    }

    /// Returns the process state, such as `S` or `T`, or `None` if the process has exited.
    fn state(&self) -> Option<char> {
        let stat = ProcessStat::read(self.pid.as_raw()).filter(ProcessStat::is_alive)?;
        (stat.start_ticks == self.start_ticks).then_some(stat.state)
    }

    /// Returns whether the process has not exited yet.
    pub fn is_alive(&self) -> bool {
        self.state().is_some()
    }

    /// Returns whether a signal has suspended the process.
    pub fn is_stopped(&self) -> bool {
        self.state() == Some('T')
    }

    /// Returns the path of the executable, or `None` if this user may not read it.
    pub fn executable(&self) -> Option<PathBuf> {
        fs::read_link(format!("/proc/{}/exe", self.pid)).ok()
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// `ESRCH` if the process has exited, `EPERM` if it belongs to another user.
    pub fn signal(&self, signal: Signal) -> nix::Result<()> {
        if !self.is_alive() {
            return Err(Errno::ESRCH);
        }
        kill(self.pid, signal)
    }
}

/// Returns the rank processes that `parent` started, each with the rank that it started as.
/// Elastic training may have renumbered the ranks since.
pub fn rank_processes(parent: u32) -> Vec<(u32, Pid)> {
    let mut ranks: Vec<(u32, Pid)> = procfs::processes()
        .filter(|(_, stat)| u32::try_from(stat.parent) == Ok(parent))
        .filter_map(|(pid, _)| Some((read_env_var(pid, "RANK")?.parse().ok()?, Pid::from_raw(pid))))
        .collect();
    ranks.sort_unstable();
    ranks
}

/// Returns the job's rank processes that any of `parents` started, in rank order.
pub fn job_ranks(job: &str, parents: &[Process]) -> Vec<Process> {
    let child_ranks = parents.iter().flat_map(|parent| rank_processes(parent.pid.as_raw() as u32));
    let mut ranks: Vec<(u32, Process)> = child_ranks
        .filter(|(_, pid)| read_env_var(pid.as_raw(), "COHORT_JOB").as_deref() == Some(job))
        .filter_map(|(rank, pid)| Some((rank, Process::from_pid(pid)?)))
        .collect();
    ranks.sort_unstable();
    ranks.into_iter().map(|(_, process)| process).collect()
}

/// The processes of one cluster on this host, sorted by process id.
#[derive(Clone, Debug, Default)]
pub struct ClusterProcesses {
    /// The process that runs all roles: `cluster up`, or `cluster submit --local`.
    pub embedded: Option<Process>,
    /// Workers that run as separate processes.
    pub workers: Vec<Process>,
    /// Coordinators that run as separate processes.
    pub coordinators: Vec<Process>,
}

impl ClusterProcesses {
    /// Finds the processes of the cluster with these coordinators. `embedded_pid` is the process id
    /// recorded in the cluster's folder.
    pub fn find(coordinators: &[Address], embedded_pid: u32) -> Self {
        let mut processes = Self::default();
        for process in all_processes() {
            let pid = process.pid;
            let Some((command, config)) = read_subcommand_and_config(pid) else { continue };
            match command.as_str() {
                "up" | "submit" | "resume" if pid.as_raw() as u32 == embedded_pid => {
                    processes.embedded = Some(process);
                }
                "worker" if is_member(pid, config.as_deref(), coordinators) => {
                    processes.workers.push(process)
                }
                "coordinator" if is_member(pid, config.as_deref(), coordinators) => {
                    processes.coordinators.push(process);
                }
                _ => {}
            }
        }

        processes.workers.sort_unstable();
        processes.coordinators.sort_unstable();
        processes
    }

    /// Returns the processes that start ranks.
    pub fn rank_parents(&self) -> Vec<Process> {
        self.embedded.iter().chain(&self.workers).copied().collect()
    }
}

fn all_processes() -> impl Iterator<Item = Process> {
    let process = |(pid, stat): (i32, ProcessStat)| Process {
        pid: Pid::from_raw(pid),
        start_ticks: stat.start_ticks,
    };
    procfs::processes().map(process)
}

/// Returns a process's subcommand and `--config` value, if it runs the `cluster` binary.
fn read_subcommand_and_config(pid: Pid) -> Option<(String, Option<String>)> {
    let executable = fs::read_link(format!("/proc/{pid}/exe")).ok()?;
    // The kernel appends " (deleted)" to the name if the file was replaced.
    let name = executable.file_name()?.to_str()?;
    if name.split(' ').next() != Some("cluster") {
        return None;
    }

    let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let line = String::from_utf8_lossy(&line).replace("\0--config=", "\0--config\0");
    let mut words = line.split('\0').skip(1);
    let mut command = None;
    let mut config = None;
    while let Some(word) = words.next() {
        match word {
            "--config" => config = words.next(),
            "--dir" | "--project" => drop(words.next()),
            _ => command = command.or(Some(word).filter(|word| !word.starts_with('-'))),
        }
    }
    Some((command?.to_owned(), config.map(str::to_owned)))
}

/// Returns whether the process's configuration names one of these coordinators.
fn is_member(pid: Pid, config: Option<&str>, coordinators: &[Address]) -> bool {
    let path_from_env = || read_env_var(pid.as_raw(), "COHORT_CONFIG").map(PathBuf::from);
    let Some(path) = config.map(PathBuf::from).or_else(path_from_env) else { return false };
    let folder = fs::read_link(format!("/proc/{pid}/cwd")).unwrap_or_default();
    let Ok(config) = ClusterConfig::load(&folder.join(path)) else { return false };
    // One match is enough, because the lists can differ as coordinators join and leave.
    config.coordinator.members.iter().any(|member| coordinators.contains(&member.address))
}

/// Returns this user's processes that listen on one of `addresses`. Several processes can share a
/// socket.
pub fn listeners(addresses: &[SocketAddr]) -> Vec<Process> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(fs::read_to_string);
    let tables = tables.iter().flatten();
    let listening_sockets: Vec<(SocketAddr, String)> =
        tables.flat_map(|table| table.lines().filter_map(parse_listening_socket)).collect();
    let sockets: Vec<PathBuf> = addresses
        .iter()
        .flat_map(|address| accepting_inodes(&listening_sockets, *address))
        .map(|inode| PathBuf::from(format!("socket:[{inode}]")))
        .collect();

    let holds_socket = |process: &Process| {
        let folder = format!("/proc/{}/fd", process.pid);
        let descriptors = fs::read_dir(folder).into_iter().flatten().flatten();
        descriptors
            .filter_map(|entry| fs::read_link(entry.path()).ok())
            .any(|it| sockets.contains(&it))
    };
    let mut processes: Vec<Process> = all_processes().filter(holds_socket).collect();
    processes.sort_unstable();
    processes
}

/// Returns the inodes of the sockets that accept connections to `address`: those bound to it, or
/// else those bound to the wildcard address.
fn accepting_inodes(listening_sockets: &[(SocketAddr, String)], address: SocketAddr) -> Vec<&str> {
    let is_wildcard = |bound_address: &SocketAddr| {
        let accepts_family = bound_address.is_ipv6() || address.is_ipv4();
        accepts_family
            && bound_address.ip().is_unspecified()
            && bound_address.port() == address.port()
    };
    let inodes_where = |predicate: &dyn Fn(&SocketAddr) -> bool| -> Vec<&str> {
        let matching =
            listening_sockets.iter().filter(|(bound_address, _)| predicate(bound_address));
        matching.map(|(_, inode)| inode.as_str()).collect()
    };

    let exact = inodes_where(&|bound_address| *bound_address == address);
    if exact.is_empty() { inodes_where(&is_wildcard) } else { exact }
}

/// Parses the address and inode from a line of /proc/net/tcp or tcp6, if it describes a listening
/// socket.
fn parse_listening_socket(line: &str) -> Option<(SocketAddr, String)> {
    /// From the kernel's include/net/tcp_states.h.
    const LISTEN: &str = "0A";
    // Field 1 is the local address, 3 the state, and 9 the inode.
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (address, port) = fields.get(1)?.rsplit_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;

    // The address consists of 4-byte words in the byte order of this machine.
    let words: Option<Vec<u32>> = (0..address.len())
        .step_by(8)
        .map(|offset| u32::from_str_radix(address.get(offset..offset + 8)?, 16).ok())
        .collect();
    let bytes: Vec<u8> = words?.into_iter().flat_map(u32::to_ne_bytes).collect();
    let address = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };

    let inode = fields.get(9).filter(|_| fields.get(3) == Some(&LISTEN))?;
    Some((SocketAddr::new(address, port), (*inode).to_owned()))
}

/// Returns the path of this binary, which workers start to run ranks and replicas.
pub fn current_binary() -> Result<PathBuf> {
    std::env::current_exe().or_internal("cannot find the current executable")
}

/// `cluster chaos` starts its own cluster to replay a recorded trace of spot interruptions. It
/// passes its process id in this variable, so that the cluster's processes die with it.
pub const REPLAY_PID_VARIABLE: &str = "COHORT_DIES_WITH";

/// Makes the kernel kill this coordinator or worker when the replay that started it ends.
pub fn die_with_replay() -> Result<()> {
    let Some(parent) = std::env::var(REPLAY_PID_VARIABLE).ok().and_then(|pid| pid.parse().ok())
    else {
        return Ok(());
    };
    api::protocol::control::die_with_parent().or_internal("cannot watch the replay")?;
    // The replay may have exited before the call above.
    if nix::unistd::getppid() != Pid::from_raw(parent) {
        return Err(CliError::internal("the replay that started this process has exited"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_pid_is_a_different_process() {
        let this_process = Process::from_pid(Pid::this()).expect("it runs");
        assert!(this_process.is_alive() && !this_process.is_stopped());
        let other = Process { start_ticks: this_process.start_ticks + 1, ..this_process };
        assert_eq!(other.signal(Signal::SIGKILL), Err(Errno::ESRCH));
    }

    #[test]
    fn listeners_are_found_by_address_and_port() {
        let this_process = Process::from_pid(Pid::this()).expect("it runs");
        for bound_address in ["127.0.0.1:0", "[::1]:0"] {
            // Not every machine has IPv6.
            let Ok(socket) = std::net::TcpListener::bind(bound_address) else { continue };
            let address = socket.local_addr().expect("bound");
            assert_eq!(listeners(&[address]), [this_process]);
            let other = SocketAddr::from(([127, 0, 0, 2], address.port()));
            assert_eq!(listeners(&[other]), []);
        }

        // A socket that is bound to all addresses is found for each of them.
        let socket = std::net::TcpListener::bind("0.0.0.0:0").expect("a port");
        let port = socket.local_addr().expect("bound").port();
        let address = SocketAddr::from(([127, 0, 0, 2], port));
        assert_eq!(listeners(&[address]), [this_process]);

        // All processes that share the socket are found.
        let shared_socket = socket.try_clone().expect("cloned");
        let mut child = std::process::Command::new("sleep")
            .arg("3600")
            .stdin(std::os::fd::OwnedFd::from(shared_socket))
            .spawn()
            .expect("it starts");
        let other = Process::from_pid(Pid::from_raw(child.id() as i32)).expect("it runs");
        let mut both = [this_process, other];
        both.sort_unstable();
        assert_eq!(listeners(&[address]), both);

        child.kill().expect("it runs");
        child.wait().expect("it ends");
    }

    #[test]
    fn parses_proc_net_tcp_lines() {
        let line = "   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000 \
                    1000 0 4242 1 0000000000000000 100 0 0 10 0";
        let socket = parse_listening_socket(line).expect("it listens");
        if cfg!(target_endian = "little") {
            assert_eq!(socket, ("127.0.0.1:8080".parse().expect("an address"), "4242".into()));
        }
        assert_eq!(parse_listening_socket(&line.replace(" 0A ", " 01 ")), None);
        assert_eq!(parse_listening_socket("  sl  local_address rem_address   st"), None);
    }
}
