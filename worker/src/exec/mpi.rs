//! `mpirun` on several hosts. Process 0 of a command runs it. The others wait until it has ended, and meanwhile start the
//! programs that it needs on their hosts. So no host needs an ssh server.
//!
//! Every MPI can start its programs with another command than `ssh`, called in the same way. Here it is a script that
//! calls [`start_on_host`]. Sources: `plm_rsh_agent` of Open MPI, `plm_ssh_agent` of PRRTE, and `HYDRA_LAUNCHER_EXEC` of
//! MPICH's Hydra, from which Intel MPI's is derived.
//!
//! With SageMaker's distribution `mpi`, each process is an instance with data of its own. So MPI takes it for a host, also
//! beside another one on the same machine.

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
use api::random::random_hex;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::sethostname;
use serde::{Deserialize, Serialize};
use store::derive_secret;

/// The programs that start MPI programs.
const LAUNCHERS: [&str; 2] = ["mpirun", "mpiexec"];
/// Pause before another attempt to reach a host that is not ready yet.
const RETRY: Duration = Duration::from_millis(200);
/// How long the last programs may take to end after `mpirun`.
const LAST_PROGRAMS: Duration = Duration::from_secs(2);
/// Longest request.
const REQUEST_BYTES_MAX: u64 = 1 << 20;
/// What is wrong if a host cannot start a program, as in a shell.
const EXIT_NOT_STARTED: u8 = 126;
/// The files that process 0 writes.
const HOSTS: &str = "hosts.json";
const AGENT: &str = "agent";

/// The processes of a command that starts `mpirun`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Mpi {
    /// The number of this process, from 0.
    pub(crate) rank: u32,
    /// The address of each process.
    pub(crate) peers: Vec<SocketAddr>,
    /// What only these processes know.
    pub(crate) secret: String,
    /// For the files that `mpirun` reads.
    pub(crate) folder: PathBuf,
    /// The number of MPI processes of each process, if these are instances of SageMaker.
    #[serde(default)]
    pub(crate) per_instance: Option<u32>,
}

/// What a process asks another one for. The other one has sent a random text before.
#[derive(Serialize, Deserialize)]
struct Request {
    /// The line for a shell; absent: to wait until this connection is closed.
    line: Option<String>,
    /// Shows that the sender knows the secret.
    proof: String,
}

fn proof(secret: &str, nonce: &str, line: Option<&str>) -> String {
    let text = format!("{} {}", nonce.trim_end(), line.unwrap_or_default());
    derive_secret(&Secret::new(secret), &text).reveal().to_owned()
}

/// What the script needs to reach the other hosts.
#[derive(Serialize, Deserialize)]
struct Hosts {
    secret: String,
    addresses: BTreeMap<String, SocketAddr>,
}

/// Whether a command starts `mpirun`.
pub fn is_mpi(argv: &[String]) -> bool {
    let name = argv.first().and_then(|program| Path::new(program).file_name());
    name.is_some_and(|name| LAUNCHERS.iter().any(|launcher| name == *launcher))
}

impl Mpi {
    /// Whether there are several hosts.
    pub(super) fn has_hosts(&self) -> bool {
        self.peers.iter().any(|peer| Some(peer.ip()) != self.peers.first().map(SocketAddr::ip))
    }

    /// What an instance lacks. SageMaker's options are those of Open MPI.
    pub(super) fn check(
        &self,
        environment: &BTreeMap<String, OsString>,
    ) -> Result<(), &'static str> {
        if self.per_instance.is_none() {
            return Ok(());
        }
        match Command::new(LAUNCHERS[0]).arg("--version").envs(environment).output() {
            Ok(told) if String::from_utf8_lossy(&told.stdout).contains("Open MPI") => Ok(()),
            Ok(_) => Err("`mpirun --version` on this host does not name it"),
            Err(_) => Err("this host has no `mpirun`"),
        }
    }

    /// Gives an instance its own host name, by which MPI tells hosts apart. Returns whether it has one.
    fn rename(&self) -> io::Result<bool> {
        if self.per_instance.is_none() || self.peers.len() < 2 {
            return Ok(false);
        }
        let name = instance_name(self.rank as usize);
        let hosts: BTreeSet<_> = self.peers.iter().map(SocketAddr::ip).collect();
        match unshare(CloneFlags::CLONE_NEWUTS).and_then(|()| sethostname(name)) {
            Ok(()) => Ok(true),
            Err(_) if hosts.len() == self.peers.len() => Ok(false),
            Err(error) => Err(io::Error::other(format!(
                "instances on one host need their own host names ({error}); allow user namespaces on this host"
            ))),
        }
    }

    /// Process 0 returns when all others wait, with the variables for `mpirun`. The others return when it has ended.
    pub(super) fn join(
        &self,
        environment: &BTreeMap<String, OsString>,
    ) -> io::Result<Option<BTreeMap<String, OsString>>> {
        let has_names = self.rename()?;
        if self.rank > 0 {
            return self.serve(environment).map(|()| None);
        }
        let mut variables = self.write(has_names)?;
        if self.per_instance.is_some() {
            variables.extend(instance_settings(environment));
        }
        for peer in self.peers.iter().skip(1) {
            let connection = loop {
                match TcpStream::connect(peer) {
                    Ok(connection) => break connection,
                    // It may still install its packages. If it fails, the worker ends this process, too.
                    Err(_) => std::thread::sleep(RETRY),
                }
            };
            ask(&connection, &self.secret, None)?;
            // `mpirun` keeps the connection open until it ends.
            fcntl(&connection, FcntlArg::F_SETFD(FdFlag::empty()))?;
            std::mem::forget(connection);
        }
        Ok(Some(variables))
    }

    /// Writes the files that `mpirun` reads. `has_names`: whether hosts have names instead of addresses.
    fn write(&self, has_names: bool) -> io::Result<BTreeMap<String, OsString>> {
        fs::create_dir_all(&self.folder)?;
        let mut slots: Vec<(String, u32)> = Vec::new();
        let mut addresses = BTreeMap::new();
        let each = self.per_instance.unwrap_or(1);
        for (rank, peer) in self.peers.iter().enumerate() {
            let name = if has_names { instance_name(rank) } else { peer.ip().to_string() };
            addresses.entry(name.clone()).or_insert(*peer);
            match slots.iter_mut().find(|(host, _)| *host == name) {
                Some((_, count)) => *count += each,
                None => slots.push((name, each)),
            }
        }
        let write = |name: &str, text: String, mode: u32| {
            let path = self.folder.join(name);
            // The mode is that of a new file.
            let _ = fs::remove_file(&path);
            let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&path);
            file?.write_all(text.as_bytes())?;
            Ok::<_, io::Error>(OsString::from(path))
        };
        let lines = |write: fn(&(String, u32)) -> String| slots.iter().map(write).collect();
        let open_mpi =
            write("hosts", lines(|(host, count)| format!("{host} slots={count}\n")), 0o600)?;
        let hydra =
            write("hosts.hydra", lines(|(host, count)| format!("{host}:{count}\n")), 0o600)?;
        let hosts = Hosts { secret: self.secret.clone(), addresses };
        let hosts = write(HOSTS, serde_json::to_string(&hosts)?, 0o600)?;
        let quoted = |path: OsString| path.to_string_lossy().replace('\'', r"'\''");
        let (program, hosts) = (quoted(std::env::current_exe()?.into()), quoted(hosts));
        let script = format!("#!/bin/sh\nexec '{program}' start-on-host '{hosts}' \"$@\"\n");
        let agent = write(AGENT, script, 0o700)?;
        let variables = [
            ("OMPI_MCA_orte_default_hostfile", open_mpi.clone()),
            ("OMPI_MCA_plm_rsh_agent", agent.clone()),
            ("PRTE_MCA_prte_default_hostfile", open_mpi),
            ("PRTE_MCA_plm_ssh_agent", agent.clone()),
            ("HYDRA_HOST_FILE", hydra.clone()),
            ("HYDRA_LAUNCHER", "ssh".into()),
            ("HYDRA_LAUNCHER_EXEC", agent.clone()),
            ("I_MPI_HYDRA_HOST_FILE", hydra),
            ("I_MPI_HYDRA_BOOTSTRAP", "ssh".into()),
            ("I_MPI_HYDRA_BOOTSTRAP_EXEC", agent),
            // Workers in containers are often root.
            ("OMPI_ALLOW_RUN_AS_ROOT", "1".into()),
            ("OMPI_ALLOW_RUN_AS_ROOT_CONFIRM", "1".into()),
        ];
        // Open MPI would start all processes itself if it found that the names lead to this host.
        let unresolved = ["OMPI_MCA_if_base_do_not_resolve", "PRTE_MCA_prte_do_not_resolve"];
        let unresolved = unresolved.map(|name| (name, OsString::from("1")));
        let variables = variables.into_iter().chain(unresolved.into_iter().filter(|_| has_names));
        Ok(variables.map(|(name, value)| (name.to_owned(), value)).collect())
    }

    /// Starts what process 0 asks for, until `mpirun` has ended.
    fn serve(&self, environment: &BTreeMap<String, OsString>) -> io::Result<()> {
        let Some(own) = self.peers.get(self.rank as usize) else { return Ok(()) };
        let listener = TcpListener::bind(own)?;
        let running = Arc::new(AtomicU32::new(0));
        for connection in listener.incoming() {
            let (connection, secret) = (connection?, self.secret.clone());
            let (environment, running) = (environment.clone(), Arc::clone(&running));
            std::thread::spawn(move || {
                // The other side notices that the connection is closed.
                let _ = answer(connection, &secret, environment, &running);
            });
        }
        Ok(())
    }
}

fn instance_name(rank: usize) -> String {
    format!("algo-{}", rank + 1)
}

/// The settings of Open MPI 4 and 5 for instances, except those that the user has made.
fn instance_settings(environment: &BTreeMap<String, OsString>) -> BTreeMap<String, OsString> {
    // Only process 0 has the script that reaches the others.
    let flat = ["OMPI_MCA_plm_rsh_no_tree_spawn", "PRTE_MCA_plm_ssh_no_tree_spawn"];
    // The daemons stay children of the task, and their errors reach its log.
    let attached = ["OMPI_MCA_orte_leave_session_attached", "PRTE_MCA_prte_leave_session_attached"];
    let switches = flat.into_iter().chain(attached);
    let mut all: Vec<(&str, OsString)> = switches.map(|name| (name, "1".into())).collect();
    if let Some(interface) = environment.get("SM_NETWORK_INTERFACE_NAME") {
        let users = ["OMPI_MCA_btl_tcp_if_include", "OMPI_MCA_oob_tcp_if_include"];
        all.extend(users.map(|name| (name, interface.clone())));
        // The daemons of Open MPI 5 refuse loopback.
        all.extend((interface != "lo").then(|| ("PRTE_MCA_prte_if_include", interface.clone())));
    }
    all.retain(|(name, _)| std::env::var_os(name).is_none());
    all.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn ask(mut connection: &TcpStream, secret: &str, line: Option<String>) -> io::Result<()> {
    let nonce = read_line(connection)?;
    let request = Request { proof: proof(secret, &nonce, line.as_deref()), line };
    writeln!(connection, "{}", serde_json::to_string(&request)?)
}

/// The other side sends nothing more before it has got an answer.
fn read_line(connection: &TcpStream) -> io::Result<String> {
    let mut text = String::new();
    BufReader::new(connection.take(REQUEST_BYTES_MAX)).read_line(&mut text)?;
    Ok(text)
}

fn answer(
    mut connection: TcpStream,
    secret: &str,
    environment: BTreeMap<String, OsString>,
    running: &AtomicU32,
) -> io::Result<()> {
    let nonce = random_hex::<16>().map_err(io::Error::other)?;
    writeln!(connection, "{nonce}")?;
    let request: Request = serde_json::from_str(&read_line(&connection)?)?;
    if request.proof != proof(secret, &nonce, request.line.as_deref()) {
        return Ok(());
    }
    let Some(line) = request.line else {
        // Fails if the host is gone. Then it is over, too.
        let _ = connection.read(&mut [0]);
        let over = Instant::now();
        while running.load(Ordering::Relaxed) > 0 && over.elapsed() < LAST_PROGRAMS {
            std::thread::sleep(RETRY / 10);
        }
        std::process::exit(0);
    };
    let output = || Ok::<_, io::Error>(Stdio::from(OwnedFd::from(connection.try_clone()?)));
    let mut shell = Command::new("sh");
    shell.args(["-c", &line]).envs(environment).stdin(Stdio::null());
    shell.stdout(output()?).stderr(output()?);
    running.fetch_add(1, Ordering::Relaxed);
    let code = shell.status().ok().and_then(|status| u8::try_from(status.code()?).ok());
    let told = connection.write_all(&[code.unwrap_or(EXIT_NOT_STARTED)]);
    let closed = connection.shutdown(Shutdown::Both);
    running.fetch_sub(1, Ordering::Relaxed);
    told.and(closed)
}

/// `cluster start-on-host HOSTS.json [OPTIONS] HOST LINE…`: runs a line on another host of a command, as `ssh` does.
/// Returns its exit code.
///
/// # Errors
/// If the host cannot be reached, or the connection is lost.
pub fn start_on_host(hosts: &Path, words: &[String]) -> io::Result<u8> {
    let hosts: Hosts = serde_json::from_slice(&fs::read(hosts)?)?;
    // Options are for ssh.
    let mut words = words.iter().skip_while(|word| word.starts_with('-'));
    let host = words.next().map(String::as_str).unwrap_or_default();
    let address = hosts.addresses.get(host);
    let address =
        address.ok_or_else(|| io::Error::other(format!("`{host}` is no host of this command")))?;
    let line = words.map(String::as_str).collect::<Vec<_>>().join(" ");
    let mut connection = TcpStream::connect(address)?;
    ask(&connection, &hosts.secret, Some(line))?;
    // The last byte is the exit code.
    let (mut last, mut buffer) = (None, [0; 8192]);
    loop {
        let count = connection.read(&mut buffer)?;
        let Some((end, before)) = buffer[..count].split_last() else { break };
        let mut output = io::stdout().lock();
        output.write_all(last.as_slice())?;
        output.write_all(before)?;
        output.flush()?;
        last = Some(*end);
    }
    last.ok_or_else(|| io::Error::other(format!("`{host}` has closed the connection")))
}
