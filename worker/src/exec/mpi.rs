//! Supports `mpirun` across several hosts without an ssh server. A *command* is a workload that
//! runs a user's program in several processes (ranks). Rank 0 runs `mpirun`. The other ranks start
//! programs on their hosts at its request, until `mpirun` exits.
//!
//! Every MPI implementation accepts a replacement for `ssh` that takes the same arguments. Ours is
//! the *agent*, a script that calls [`start_on_host`]. Sources: Open MPI's `plm_rsh_agent`, PRRTE's
//! `plm_ssh_agent`, and `HYDRA_LAUNCHER_EXEC` in MPICH's Hydra, from which Intel MPI's launcher is
//! derived.
//!
//! With SageMaker's `mpi` distribution, each rank is an *instance* with its own data. MPI therefore
//! treats each instance as a separate host, even if several share a machine.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use api::Secret;
use api::protocol::capabilities::Capability;
use api::random::random_hex;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::sethostname;
use serde::{Deserialize, Serialize};
use store::derive_secret;

/// The programs that start MPI programs.
const LAUNCHERS: [&str; 2] = ["mpirun", "mpiexec"];
/// The delay before reconnecting to a host that is not ready yet.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long the remaining programs may keep running after `mpirun` exits.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(2);
const MAX_REQUEST_BYTES: u64 = 1 << 20;
/// The exit code if a host cannot start a program, as in a shell.
const EXIT_NOT_STARTED: u8 = 126;
/// Rank 0 writes this file and the agent script.
const HOSTS_FILE: &str = "hosts.json";
const AGENT_SCRIPT: &str = "agent";

/// The processes of a command that starts `mpirun`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MpiGroup {
    /// This process's index in `peers`.
    pub(crate) rank: u32,
    /// The address of each process.
    pub(crate) peers: Vec<SocketAddr>,
    /// The secret with which these processes authenticate each other.
    pub(crate) secret: String,
    /// The folder for the files that `mpirun` reads.
    pub(crate) folder: PathBuf,
    /// The number of MPI processes per rank, if the ranks are SageMaker instances.
    #[serde(default)]
    #[serde(rename = "per_instance")]
    pub(crate) slots_per_instance: Option<u32>,
}

/// A request to another rank, sent in reply to that rank's random nonce.
#[derive(Serialize, Deserialize)]
struct LaunchRequest {
    /// The shell command to run. `None` tells the receiver to exit once this connection closes.
    #[serde(rename = "line")]
    command_line: Option<String>,
    /// Shows that the sender knows the secret.
    proof: String,
}

fn compute_proof(secret: &str, nonce: &str, command_line: Option<&str>) -> String {
    let text = format!("{} {}", nonce.trim_end(), command_line.unwrap_or_default());
    derive_secret(&Secret::new(secret), &text).reveal().to_owned()
}

/// The settings with which the agent script reaches the other hosts.
#[derive(Serialize, Deserialize)]
struct AgentConfig {
    secret: String,
    addresses: BTreeMap<String, SocketAddr>,
}

/// Returns whether a command starts `mpirun`.
pub fn is_mpi(argv: &[String]) -> bool {
    let name = argv.first().and_then(|program| Path::new(program).file_name());
    name.is_some_and(|name| LAUNCHERS.iter().any(|launcher| name == *launcher))
}

impl MpiGroup {
    /// Returns whether the ranks run on more than one host.
    pub(super) fn is_multi_host(&self) -> bool {
        self.peers.iter().any(|peer| Some(peer.ip()) != self.peers.first().map(SocketAddr::ip))
    }

    /// Checks that a SageMaker instance has Open MPI, whose options SageMaker uses. The error says
    /// what is missing.
    pub(super) fn check_open_mpi(
        &self,
        environment: &BTreeMap<String, OsString>,
    ) -> Result<(), &'static str> {
        if self.slots_per_instance.is_none() {
            return Ok(());
        }

        match Command::new(LAUNCHERS[0]).arg("--version").envs(environment).output() {
            Ok(output) if String::from_utf8_lossy(&output.stdout).contains("Open MPI") => Ok(()),
            Ok(_) => Err("`mpirun --version` on this host does not report Open MPI"),
            Err(_) => Err("this host has no `mpirun`"),
        }
    }

    /// Gives an instance its own hostname, by which MPI distinguishes hosts. Returns whether the
    /// hostname was set.
    fn set_instance_hostname(&self) -> io::Result<bool> {
        if self.slots_per_instance.is_none() || self.peers.len() < 2 {
            return Ok(false);
        }

        let name = instance_name(self.rank as usize);
        let hosts: BTreeSet<_> = self.peers.iter().map(SocketAddr::ip).collect();
        match unshare(CloneFlags::CLONE_NEWUTS).and_then(|()| sethostname(name)) {
            Ok(()) => Ok(true),
            // With one instance per machine, IP addresses already distinguish the hosts.
            Err(_) if hosts.len() == self.peers.len() => Ok(false),
            Err(error) => Err(io::Error::other(format!(
                "instances on one host need their own host names ({error}); {}",
                crate::host::capabilities::remedy(Capability::UserNamespaces)
            ))),
        }
    }

    /// On rank 0, waits until all other ranks are listening, and returns the variables for
    /// `mpirun`. On other ranks, serves launch requests until `mpirun` exits; `None` means that
    /// nothing is left to run.
    pub(super) fn join(
        &self,
        environment: &BTreeMap<String, OsString>,
    ) -> io::Result<Option<BTreeMap<String, OsString>>> {
        let uses_hostnames = self.set_instance_hostname()?;
        if self.rank > 0 {
            return self.serve(environment).map(|()| None);
        }

        let mut variables = self.write_launcher_files(uses_hostnames)?;
        if self.slots_per_instance.is_some() {
            variables.extend(instance_settings(environment));
        }

        for peer in self.peers.iter().skip(1) {
            let connection = loop {
                match TcpStream::connect(peer) {
                    Ok(connection) => break connection,
                    // The peer may still be installing packages. If it fails, the worker stops this
                    // process too.
                    Err(_) => std::thread::sleep(RETRY_DELAY),
                }
            };

            // A request without a command line tells the peer to exit when this connection closes.
            send_request(&connection, &self.secret, None)?;
            // Let `mpirun` inherit the connection, so that it stays open until `mpirun` exits.
            fcntl(&connection, FcntlArg::F_SETFD(FdFlag::empty()))?;
            std::mem::forget(connection);
        }
        Ok(Some(variables))
    }

    /// Writes the files that `mpirun` reads, and returns the variables that point to them. Lists
    /// hosts by name if `uses_hostnames` is set, and by IP address otherwise.
    fn write_launcher_files(&self, uses_hostnames: bool) -> io::Result<BTreeMap<String, OsString>> {
        fs::create_dir_all(&self.folder)?;

        let mut slots: Vec<(String, u32)> = Vec::new();
        let mut addresses = BTreeMap::new();
        let slots_per_peer = self.slots_per_instance.unwrap_or(1);
        for (rank, peer) in self.peers.iter().enumerate() {
            let name = if uses_hostnames { instance_name(rank) } else { peer.ip().to_string() };
            addresses.entry(name.clone()).or_insert(*peer);
            match slots.iter_mut().find(|(host, _)| *host == name) {
                Some((_, count)) => *count += slots_per_peer,
                None => slots.push((name, slots_per_peer)),
            }
        }

        let write = |name: &str, text: String, mode: u32| {
            let path = self.folder.join(name);
            // Remove any old file, because the mode applies only to a new one.
            let _ = fs::remove_file(&path);
            let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&path);
            file?.write_all(text.as_bytes())?;
            Ok::<_, io::Error>(OsString::from(path))
        };

        let lines =
            |format_line: fn(&(String, u32)) -> String| slots.iter().map(format_line).collect();
        let open_mpi_hostfile =
            write("hosts", lines(|(host, count)| format!("{host} slots={count}\n")), 0o600)?;
        let hydra_hostfile =
            write("hosts.hydra", lines(|(host, count)| format!("{host}:{count}\n")), 0o600)?;

        let agent_config = AgentConfig { secret: self.secret.clone(), addresses };
        let config_path = write(HOSTS_FILE, serde_json::to_string(&agent_config)?, 0o600)?;
        let escape_quotes = |path: OsString| path.to_string_lossy().replace('\'', r"'\''");
        let program = escape_quotes(std::env::current_exe()?.into());
        let quoted_config_path = escape_quotes(config_path);
        let script =
            format!("#!/bin/sh\nexec '{program}' start-on-host '{quoted_config_path}' \"$@\"\n");
        let agent = write(AGENT_SCRIPT, script, 0o700)?;

        let variables = [
            ("OMPI_MCA_orte_default_hostfile", open_mpi_hostfile.clone()),
            ("OMPI_MCA_plm_rsh_agent", agent.clone()),
            ("PRTE_MCA_prte_default_hostfile", open_mpi_hostfile),
            ("PRTE_MCA_plm_ssh_agent", agent.clone()),
            ("HYDRA_HOST_FILE", hydra_hostfile.clone()),
            ("HYDRA_LAUNCHER", "ssh".into()),
            ("HYDRA_LAUNCHER_EXEC", agent.clone()),
            ("I_MPI_HYDRA_HOST_FILE", hydra_hostfile),
            ("I_MPI_HYDRA_BOOTSTRAP", "ssh".into()),
            ("I_MPI_HYDRA_BOOTSTRAP_EXEC", agent),
            // Workers in containers are often root.
            ("OMPI_ALLOW_RUN_AS_ROOT", "1".into()),
            ("OMPI_ALLOW_RUN_AS_ROOT_CONFIRM", "1".into()),
        ];

        // Open MPI would start all processes locally if the names resolved to this host.
        let no_resolve_variables =
            ["OMPI_MCA_if_base_do_not_resolve", "PRTE_MCA_prte_do_not_resolve"];
        let no_resolve_variables = no_resolve_variables.map(|name| (name, OsString::from("1")));
        let variables = variables
            .into_iter()
            .chain(no_resolve_variables.into_iter().filter(|_| uses_hostnames));
        Ok(variables.map(|(name, value)| (name.to_owned(), value)).collect())
    }

    /// Starts the programs that rank 0 requests, until `mpirun` exits.
    fn serve(&self, environment: &BTreeMap<String, OsString>) -> io::Result<()> {
        let Some(listen_address) = self.peers.get(self.rank as usize) else { return Ok(()) };
        let listener = TcpListener::bind(listen_address)?;
        let running_count = Arc::new(AtomicU32::new(0));

        for connection in listener.incoming() {
            let connection = connection?;
            let secret = self.secret.clone();
            let environment = environment.clone();
            let running_count = Arc::clone(&running_count);
            std::thread::spawn(move || {
                // On an error, the client sees the connection close.
                let _ = handle_connection(connection, &secret, environment, &running_count);
            });
        }
        Ok(())
    }
}

fn instance_name(rank: usize) -> String {
    format!("algo-{}", rank + 1)
}

/// Returns the Open MPI 4 and 5 settings for instances, except those that the user has set.
fn instance_settings(environment: &BTreeMap<String, OsString>) -> BTreeMap<String, OsString> {
    // Only rank 0 has the agent script, so it must launch on every host itself.
    let no_tree_spawn = ["OMPI_MCA_plm_rsh_no_tree_spawn", "PRTE_MCA_plm_ssh_no_tree_spawn"];
    // The daemons stay children of the task, and their errors reach its log.
    let stay_attached =
        ["OMPI_MCA_orte_leave_session_attached", "PRTE_MCA_prte_leave_session_attached"];
    let switches = no_tree_spawn.into_iter().chain(stay_attached);
    let mut settings: Vec<(&str, OsString)> = switches.map(|name| (name, "1".into())).collect();

    if let Some(interface) = environment.get("SM_NETWORK_INTERFACE_NAME") {
        let interface_variables = ["OMPI_MCA_btl_tcp_if_include", "OMPI_MCA_oob_tcp_if_include"];
        settings.extend(interface_variables.map(|name| (name, interface.clone())));
        // Open MPI 5 daemons reject the loopback interface.
        settings
            .extend((interface != "lo").then(|| ("PRTE_MCA_prte_if_include", interface.clone())));
    }

    settings.retain(|(name, _)| std::env::var_os(name).is_none());
    settings.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn send_request(
    mut connection: &TcpStream,
    secret: &str,
    command_line: Option<String>,
) -> io::Result<()> {
    let nonce = read_line(connection)?;
    let request = LaunchRequest {
        proof: compute_proof(secret, &nonce, command_line.as_deref()),
        command_line,
    };
    writeln!(connection, "{}", serde_json::to_string(&request)?)
}

/// Reads one line. Discarding the buffer is safe, because the peer sends nothing more until it gets
/// a response.
fn read_line(connection: &TcpStream) -> io::Result<String> {
    let mut text = String::new();
    BufReader::new(connection.take(MAX_REQUEST_BYTES)).read_line(&mut text)?;
    Ok(text)
}

fn handle_connection(
    mut connection: TcpStream,
    secret: &str,
    environment: BTreeMap<String, OsString>,
    running_count: &AtomicU32,
) -> io::Result<()> {
    let nonce = random_hex::<16>().map_err(io::Error::other)?;
    writeln!(connection, "{nonce}")?;
    let request: LaunchRequest = serde_json::from_str(&read_line(&connection)?)?;
    if request.proof != compute_proof(secret, &nonce, request.command_line.as_deref()) {
        return Ok(());
    }

    let Some(command_line) = request.command_line else {
        // Wait for `mpirun` to exit. An error means that its host is gone, which also ends the run.
        let _ = connection.read(&mut [0]);
        let finished_at = Instant::now();
        while running_count.load(Ordering::Relaxed) > 0 && finished_at.elapsed() < EXIT_GRACE_PERIOD
        {
            std::thread::sleep(RETRY_DELAY / 10);
        }
        std::process::exit(0);
    };

    let output = || Ok::<_, io::Error>(Stdio::from(OwnedFd::from(connection.try_clone()?)));
    let mut shell = Command::new("sh");
    shell.args(["-c", &command_line]).envs(environment).stdin(Stdio::null());
    shell.stdout(output()?).stderr(output()?);

    running_count.fetch_add(1, Ordering::Relaxed);
    let code = shell.status().ok().and_then(|status| u8::try_from(status.code()?).ok());
    let write_result = connection.write_all(&[code.unwrap_or(EXIT_NOT_STARTED)]);
    let shutdown_result = connection.shutdown(Shutdown::Both);
    running_count.fetch_sub(1, Ordering::Relaxed);
    write_result.and(shutdown_result)
}

/// Implements `cluster start-on-host HOSTS.json [OPTIONS] HOST LINE…`, which runs a shell command
/// on another of the command's hosts, as `ssh` would. Returns the exit code.
///
/// # Errors
/// Fails if the host cannot be reached, or the connection is lost.
pub fn start_on_host(config_path: &Path, args: &[String]) -> io::Result<u8> {
    let config: AgentConfig = serde_json::from_slice(&fs::read(config_path)?)?;

    // Skip the options, which are meant for ssh.
    let mut args = args.iter().skip_while(|word| word.starts_with('-'));
    let host = args.next().map(String::as_str).unwrap_or_default();
    let address = config.addresses.get(host);
    let address = address
        .ok_or_else(|| io::Error::other(format!("`{host}` is not a host of this command")))?;

    let command_line = args.map(String::as_str).collect::<Vec<_>>().join(" ");
    let mut connection = TcpStream::connect(address)?;
    send_request(&connection, &config.secret, Some(command_line))?;

    // The stream's last byte is the exit code, so always hold one byte back.
    let mut held_byte = None;
    let mut buffer = [0; 8192];
    loop {
        let count = connection.read(&mut buffer)?;
        let Some((last_byte, leading_bytes)) = buffer[..count].split_last() else { break };
        let mut output = io::stdout().lock();
        output.write_all(held_byte.as_slice())?;
        output.write_all(leading_bytes)?;
        output.flush()?;
        held_byte = Some(*last_byte);
    }

    held_byte.ok_or_else(|| io::Error::other(format!("`{host}` has closed the connection")))
}
