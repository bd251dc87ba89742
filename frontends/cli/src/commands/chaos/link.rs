//! Cuts the network of a worker that has its own network namespace, by taking the namespace's links
//! down and later bringing them back up.
//!
//! This uses `nsenter` and `ip`, which need root. A link that goes down loses its IPv6 addresses
//! and its manually added routes, so these are saved first and restored afterwards.

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::error::{CliError, ErrorContext, Result};
use crate::processes::Process;

/// How many times to try to bring a link back up.
const LINK_UP_ATTEMPTS: u32 = 3;

/// Runs `ip` in a namespace and returns its output.
type IpRunner = Box<dyn Fn(&[&str]) -> Result<String> + Send>;

/// A network outage in progress. Dropping it brings the links back up.
pub struct NetworkOutage {
    ip: IpRunner,
    links: Vec<DisabledLink>,
}

struct DisabledLink {
    name: String,
    /// The `ip` commands that restore the link's addresses and routes.
    restore_commands: Vec<String>,
}

/// Identifies the network namespace of a process. `None` if the process has ended.
pub fn network_namespace(process: &Process) -> Option<PathBuf> {
    namespace_of(&process.pid.to_string())
}

fn namespace_of(pid_or_self: &str) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid_or_self}/ns/net")).ok()
}

/// Returns whether a process's network namespace differs from both ours and the host's (that of
/// process 1). Without the second check, running this command inside a namespace could cut the
/// host's network.
pub fn has_own_namespace(process: &Process) -> bool {
    let process_namespace = network_namespace(process);
    process_namespace.is_some()
        && process_namespace != namespace_of("self")
        && process_namespace != namespace_of("1")
}

/// Returns the reason why this host cannot cut a network, if there is one.
pub fn missing_prerequisite() -> Option<&'static str> {
    if !nix::unistd::geteuid().is_root() {
        return Some("requires root");
    }

    let is_installed = |program: &str| {
        let mut version = Command::new(program);
        version.arg("-V").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok()
    };
    (!is_installed("nsenter") || !is_installed("ip")).then_some("requires `nsenter` and `ip`")
}

impl NetworkOutage {
    /// Takes down all links of the process's namespace except loopback.
    pub fn start(process: &Process) -> Result<Self> {
        let proc_dir = format!("/proc/{}", process.pid);
        let error_context = format!("cannot read the network of process {}", process.pid);
        // Keep the namespace open until the links are up again, or it could disappear with its
        // worker.
        let namespace = File::open(format!("{proc_dir}/ns/net")).or_internal(&error_context)?;
        let table =
            fs::read_to_string(format!("{proc_dir}/net/dev")).or_internal(&error_context)?;

        // The file has two header lines, followed by `name: counters` lines.
        let names = table.lines().skip(2).filter_map(|line| line.split(':').next());
        let names: Vec<&str> = names.map(str::trim).filter(|name| *name != "lo").collect();
        if names.is_empty() {
            let message = format!("the network namespace of process {} has no link", process.pid);
            return Err(CliError::internal(message));
        }

        let families: &[&str] = match fs::exists(format!("{proc_dir}/net/if_inet6")) {
            Ok(true) => &["-4", "-6"],
            _ => &["-4"],
        };
        Self::take_down(Box::new(move |arguments| run_ip(&namespace, arguments)), &names, families)
    }

    fn take_down(ip: IpRunner, names: &[&str], families: &[&str]) -> Result<Self> {
        let mut outage = Self { ip, links: Vec::new() };
        for name in names {
            let restore_commands = collect_restore_commands(&outage.ip, name, families)?;
            // Record the link first, because even a failing command may take it down.
            outage.links.push(DisabledLink { name: (*name).to_owned(), restore_commands });
            (outage.ip)(&["link", "set", "dev", name, "down"])?;
        }
        Ok(outage)
    }
}

/// Returns the `ip` commands that restore the addresses and routes that a link permanently loses
/// when it goes down.
fn collect_restore_commands(ip: &IpRunner, name: &str, families: &[&str]) -> Result<Vec<String>> {
    let mut restore_commands = Vec::new();
    for family in families {
        // Addresses come first, as routes may need them. IPv4 addresses are not lost.
        if *family == "-6" {
            let show_addresses =
                ["-6", "-o", "address", "show", "dev", name, "scope", "global", "permanent"];
            let output = ip(&show_addresses)?;
            let addresses = output.lines().filter_map(|line| {
                line.split_whitespace().skip_while(|word| *word != "inet6").nth(1)
            });
            restore_commands.extend(
                addresses.map(|address| format!("-6 address replace {address} dev {name} nodad")),
            );
        }

        let output = ip(&[family, "route", "show", "dev", name])?;
        // The kernel restores its own routes, and routers announce theirs again.
        let is_manual_route = |route: &&str| {
            !["proto kernel", "proto ra"].iter().any(|protocol| route.contains(protocol))
        };
        let routes = output.lines().filter(is_manual_route).map(|route| {
            let words =
                route.split_whitespace().filter(|word| !["linkdown", "dead"].contains(word));
            let route = words.collect::<Vec<_>>().join(" ");
            format!("{family} route replace {route} dev {name}")
        });
        restore_commands.extend(routes);
    }
    Ok(restore_commands)
}

fn run_ip(namespace: &File, arguments: &[&str]) -> Result<String> {
    let ip_error = |reason: String| {
        CliError::internal(format!(
            "`ip {}` failed in the namespace: {reason}",
            arguments.join(" ")
        ))
    };

    let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={path}")).arg("ip").args(arguments).stdin(Stdio::null());
    // Use a separate process group, so that Ctrl-C does not interrupt `ip` halfway.
    command.process_group(0);

    let output = command.output().map_err(|e| ip_error(e.to_string()))?;
    if !output.status.success() {
        return Err(ip_error(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

impl Drop for NetworkOutage {
    fn drop(&mut self) {
        let mut errors = Vec::new();
        for DisabledLink { name, .. } in &self.links {
            let mut attempts =
                (0..LINK_UP_ATTEMPTS).map(|_| (self.ip)(&["link", "set", "dev", name, "up"]));
            // Stop at the first success, for which `Err(())` breaks out of `try_fold`. If every
            // attempt fails, keep the last error.
            let last_error = attempts.try_fold(None, |_, attempt| match attempt {
                Ok(_) => Err(()),
                Err(error) => Ok(Some(error)),
            });
            errors.extend(last_error.ok().flatten());
        }

        // A route may depend on a later route in the list, such as the route to its gateway. Retry
        // the failed commands for as long as each round makes progress.
        let mut pending_commands: Vec<&String> =
            self.links.iter().flat_map(|link| &link.restore_commands).collect();
        loop {
            let previous_count = pending_commands.len();
            let mut round_errors = Vec::new();
            pending_commands.retain(|command_line| {
                let result = (self.ip)(&command_line.split_whitespace().collect::<Vec<_>>());
                let has_failed = result.is_err();
                round_errors.extend(result.err());
                has_failed
            });
            if pending_commands.is_empty() || pending_commands.len() == previous_count {
                errors.extend(round_errors);
                break;
            }
        }

        for error in errors {
            // Unlike `eprintln!`, this does not panic if the terminal has closed.
            let _ = writeln!(std::io::stderr(), "error: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::process::Child;
    use std::sync::{Arc, Mutex};

    use super::*;

    /// A simulated namespace with one link.
    #[derive(Default)]
    struct MockNetwork {
        is_down: bool,
        /// The link's addresses and routes, as the commands that set them.
        settings: BTreeSet<&'static str>,
        /// A command that is interrupted once, after it has had its effect.
        interrupted_command: Option<&'static str>,
    }

    const ADDRESS: &str = "-6 address replace fd00::2/64 dev eth0 nodad";
    const GATEWAY: &str = "-4 route replace 10.0.0.1 scope link dev eth0";
    const DEFAULT_ROUTE_V4: &str = "-4 route replace default via 10.0.0.1 dev eth0";
    const DEFAULT_ROUTE_V6: &str =
        "-6 route replace default via fd00::1 metric 1024 pref medium dev eth0";

    impl MockNetwork {
        fn new_shared() -> Arc<Mutex<Self>> {
            let settings = BTreeSet::from([ADDRESS, GATEWAY, DEFAULT_ROUTE_V4, DEFAULT_ROUTE_V6]);
            Arc::new(Mutex::new(Self { settings, ..Self::default() }))
        }

        /// Works like the kernel: a link that goes down loses everything, and some routes need
        /// others.
        fn execute(&mut self, command_line: &str) -> Result<String> {
            let reject = |reason: &str| Err(CliError::internal(reason));
            let output = match command_line {
                "link set dev eth0 down" => {
                    self.is_down = true;
                    self.settings.clear();
                    ""
                }
                "link set dev eth0 up" => {
                    self.is_down = false;
                    ""
                }
                "-4 route show dev eth0" => {
                    "default via 10.0.0.1 \n10.0.0.1 scope link linkdown \n\
                     10.0.0.0/24 proto kernel scope link src 10.0.0.2 \n"
                }
                "-6 -o address show dev eth0 scope global permanent" => {
                    "2: eth0    inet6 fd00::2/64 scope global \\       valid_lft forever\n"
                }
                "-6 route show dev eth0" => {
                    "fd00::/64 proto kernel metric 256 pref medium\n\
                     default via fd00::1 metric 1024 pref medium\n\
                     default via fe80::1 proto ra metric 100 expires 1700sec\n"
                }
                _ => {
                    let known_commands = [ADDRESS, GATEWAY, DEFAULT_ROUTE_V4, DEFAULT_ROUTE_V6];
                    let Some(command_line) =
                        known_commands.into_iter().find(|candidate| *candidate == command_line)
                    else {
                        return reject(command_line);
                    };
                    let prerequisite = match command_line {
                        DEFAULT_ROUTE_V4 => Some(GATEWAY),
                        DEFAULT_ROUTE_V6 => Some(ADDRESS),
                        _ => None,
                    };
                    if self.is_down
                        || prerequisite
                            .is_some_and(|prerequisite| !self.settings.contains(prerequisite))
                    {
                        return reject("Nexthop has invalid gateway");
                    }
                    self.settings.insert(command_line);
                    ""
                }
            };

            if self.interrupted_command.take_if(|command| *command == command_line).is_some() {
                return reject("ended by a signal");
            }
            Ok(output.to_owned())
        }
    }

    #[test]
    fn link_is_fully_restored_even_if_a_command_is_interrupted() {
        for interrupted_command in
            [None, Some("link set dev eth0 down"), Some("link set dev eth0 up"), Some(GATEWAY)]
        {
            let network = MockNetwork::new_shared();
            network.lock().expect("no panic").interrupted_command = interrupted_command;
            let shared_network = network.clone();
            let ip = move |words: &[&str]| {
                shared_network.lock().expect("no panic").execute(&words.join(" "))
            };

            let outage = NetworkOutage::take_down(Box::new(ip), &["eth0"], &["-4", "-6"]);
            assert_eq!(outage.is_ok(), interrupted_command != Some("link set dev eth0 down"));
            assert_eq!(network.lock().expect("no panic").is_down, outage.is_ok());

            drop(outage);
            let network = network.lock().expect("no panic");
            assert!(!network.is_down);
            assert_eq!(
                network.settings,
                BTreeSet::from([ADDRESS, GATEWAY, DEFAULT_ROUTE_V4, DEFAULT_ROUTE_V6])
            );
        }
    }

    /// Spawns a process in a new network namespace. Returns `None` if this host cannot create one.
    fn spawn_in_new_namespace() -> Option<(Child, Process)> {
        if let Some(reason) = missing_prerequisite() {
            eprintln!("SKIPPED: {reason}");
            return None;
        }

        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "cat"]).stdin(Stdio::piped()).stdout(Stdio::null());
        let mut child = unshare.spawn().ok()?;
        let process = Process::from_pid(nix::unistd::Pid::from_raw(child.id() as i32))?;

        while !has_own_namespace(&process) {
            if child.try_wait().expect("a child").is_some() {
                eprintln!("SKIPPED: no network namespace can be created here");
                return None;
            }
            std::thread::yield_now();
        }
        Some((child, process))
    }

    #[test]
    fn a_real_network_is_restored() {
        let Some((mut child, process)) = spawn_in_new_namespace() else { return };
        let namespace = File::open(format!("/proc/{}/ns/net", process.pid)).expect("it runs");
        let ip = |words: &str| run_ip(&namespace, &words.split_whitespace().collect::<Vec<_>>());

        if ip("link add v0 type veth peer name v1").is_err() {
            eprintln!("SKIPPED: this kernel cannot create links");
        } else {
            for words in [
                "link set v1 up",
                "link set v0 up",
                "address add 10.9.0.2/32 dev v0",
                "route add 10.9.0.1 dev v0 scope link",
                "route add default via 10.9.0.1 dev v0",
                "-6 address add fd00:9::2/64 dev v0 nodad",
                "-6 route add default via fd00:9::1 dev v0",
            ] {
                ip(words).expect(words);
            }

            let snapshot = || {
                ["-4 route show", "-6 route show default", "-o address show dev v0 scope global"]
                    .map(|words| ip(words).expect(words))
            };
            let original_state = snapshot();
            assert!(
                original_state[1].contains("fd00:9::1") && original_state[2].contains("fd00:9::2")
            );

            let outage = NetworkOutage::start(&process).expect("it goes down");
            assert_eq!(snapshot()[0], "");
            assert!(ip("-o link show v0").expect("shown").contains("state DOWN"));

            drop(outage);
            assert_eq!(snapshot(), original_state);
        }

        child.kill().expect("it runs");
        child.wait().expect("it ends");
    }
}
