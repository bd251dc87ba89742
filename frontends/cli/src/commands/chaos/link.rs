//! Cuts the network of a worker that has its own network namespace. It takes the links of the
//! namespace down, and later up again.
//!
//! This uses `nsenter` and `ip`, which need root. A link that goes down loses its IPv6 addresses
//! and all routes that were added to it. They are saved before and restored afterwards.

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::error::{CliError, Context, Result};
use crate::processes::Process;

/// How many times to try to bring a link back up.
const UP_TRIES: u32 = 3;

/// Runs `ip` in a namespace and returns its output.
type Ip = Box<dyn Fn(&[&str]) -> Result<String> + Send>;

/// A network outage in progress. Dropping it brings the links back up.
pub struct Cut {
    ip: Ip,
    links: Vec<Link>,
}

struct Link {
    name: String,
    /// The `ip` commands that restore the link's addresses and routes.
    lost: Vec<String>,
}

/// Identifies the network namespace of a process. `None` if the process has ended.
pub fn namespace(process: &Process) -> Option<PathBuf> {
    namespace_of(&process.pid.to_string())
}

fn namespace_of(process: &str) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{process}/ns/net")).ok()
}

/// Returns whether a process's network namespace differs from both ours and the host's. The second
/// check protects the host when this process itself runs in a namespace.
pub fn is_apart(process: &Process) -> bool {
    let theirs = namespace(process);
    theirs.is_some() && theirs != namespace_of("self") && theirs != namespace_of("1")
}

/// Returns the reason why this host cannot cut a network, if there is one.
pub fn lacking() -> Option<&'static str> {
    if !nix::unistd::geteuid().is_root() {
        return Some("this needs root");
    }

    let has = |program: &str| {
        let mut version = Command::new(program);
        version.arg("-V").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok()
    };
    (!has("nsenter") || !has("ip")).then_some("this needs the programs `nsenter` and `ip`")
}

impl Cut {
    /// Takes down all links of the process's namespace except loopback.
    pub fn begin(process: &Process) -> Result<Self> {
        let of = format!("/proc/{}", process.pid);
        let failed = format!("cannot read the network of process {}", process.pid);
        // Keep the namespace open until the links are up again, or it could disappear with its
        // worker.
        let namespace = File::open(format!("{of}/ns/net")).or_internal(&failed)?;
        let table = fs::read_to_string(format!("{of}/net/dev")).or_internal(&failed)?;

        // The file has two header lines, followed by `name: counters` lines.
        let names = table.lines().skip(2).filter_map(|line| line.split(':').next());
        let names: Vec<&str> = names.map(str::trim).filter(|name| *name != "lo").collect();
        if names.is_empty() {
            let text = format!("the network namespace of process {} has no link", process.pid);
            return Err(CliError::internal(text));
        }

        let families: &[&str] = match fs::exists(format!("{of}/net/if_inet6")) {
            Ok(true) => &["-4", "-6"],
            _ => &["-4"],
        };
        Self::take_down(Box::new(move |arguments| run_ip(&namespace, arguments)), &names, families)
    }

    fn take_down(ip: Ip, names: &[&str], families: &[&str]) -> Result<Self> {
        let mut cut = Self { ip, links: Vec::new() };
        for name in names {
            let lost = lost_with(&cut.ip, name, families)?;
            // Record the link first, because even a failing command may take it down.
            cut.links.push(Link { name: (*name).to_owned(), lost });
            (cut.ip)(&["link", "set", "dev", name, "down"])?;
        }
        Ok(cut)
    }
}

/// Returns the `ip` commands that restore the addresses and routes that a link permanently loses
/// when it goes down.
fn lost_with(ip: &Ip, name: &str, families: &[&str]) -> Result<Vec<String>> {
    let mut lost = Vec::new();
    for family in families {
        // Addresses come first, as routes may need them. IPv4 addresses are not lost.
        if *family == "-6" {
            let show = ["-6", "-o", "address", "show", "dev", name, "scope", "global", "permanent"];
            let shown = ip(&show)?;
            let addresses = shown.lines().filter_map(|line| {
                line.split_whitespace().skip_while(|word| *word != "inet6").nth(1)
            });
            lost.extend(
                addresses.map(|address| format!("-6 address replace {address} dev {name} nodad")),
            );
        }

        let shown = ip(&[family, "route", "show", "dev", name])?;
        // The kernel restores its own routes, and routers announce theirs again.
        let is_ours =
            |route: &&str| !["proto kernel", "proto ra"].iter().any(|p| route.contains(p));
        let routes = shown.lines().filter(is_ours).map(|route| {
            let words =
                route.split_whitespace().filter(|word| !["linkdown", "dead"].contains(word));
            let route = words.collect::<Vec<_>>().join(" ");
            format!("{family} route replace {route} dev {name}")
        });
        lost.extend(routes);
    }
    Ok(lost)
}

fn run_ip(namespace: &File, arguments: &[&str]) -> Result<String> {
    let failed = |why: String| {
        CliError::internal(format!("`ip {}` failed in the namespace: {why}", arguments.join(" ")))
    };

    let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={path}")).arg("ip").args(arguments).stdin(Stdio::null());
    // Use a separate process group, so that Ctrl-C does not interrupt `ip` halfway.
    command.process_group(0);

    let ended = command.output().map_err(|e| failed(e.to_string()))?;
    if !ended.status.success() {
        return Err(failed(String::from_utf8_lossy(&ended.stderr).trim().to_owned()));
    }
    Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
}

impl Drop for Cut {
    fn drop(&mut self) {
        let mut errors = Vec::new();
        for Link { name, .. } in &self.links {
            let mut tries = (0..UP_TRIES).map(|_| (self.ip)(&["link", "set", "dev", name, "up"]));
            // Stop at the first success. If every attempt fails, keep the last error.
            let failed = tries.try_fold(None, |_, tried| match tried {
                Ok(_) => Err(()),
                Err(error) => Ok(Some(error)),
            });
            errors.extend(failed.ok().flatten());
        }

        // A route may need another one that comes later, for example the one to its gateway. As
        // long as some commands succeed, the failed ones are tried again.
        let mut left: Vec<&String> = self.links.iter().flat_map(|link| &link.lost).collect();
        loop {
            let before = left.len();
            let mut failed = Vec::new();
            left.retain(|words| {
                let done = (self.ip)(&words.split_whitespace().collect::<Vec<_>>());
                let has_failed = done.is_err();
                failed.extend(done.err());
                has_failed
            });
            if left.is_empty() || left.len() == before {
                errors.extend(failed);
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
    struct Network {
        is_down: bool,
        /// The link's addresses and routes, as the commands that set them.
        has: BTreeSet<&'static str>,
        /// A command that is interrupted once, after it has had its effect.
        interrupted: Option<&'static str>,
    }

    const ADDRESS: &str = "-6 address replace fd00::2/64 dev eth0 nodad";
    const GATEWAY: &str = "-4 route replace 10.0.0.1 scope link dev eth0";
    const DEFAULT: &str = "-4 route replace default via 10.0.0.1 dev eth0";
    const DEFAULT_6: &str = "-6 route replace default via fd00::1 metric 1024 pref medium dev eth0";

    impl Network {
        fn shared() -> Arc<Mutex<Self>> {
            let has = BTreeSet::from([ADDRESS, GATEWAY, DEFAULT, DEFAULT_6]);
            Arc::new(Mutex::new(Self { has, ..Self::default() }))
        }

        /// Works like the kernel: a link that goes down loses everything, and some routes need
        /// others.
        fn call(&mut self, words: &str) -> Result<String> {
            let refused = |why: &str| Err(CliError::internal(why));
            let shown = match words {
                "link set dev eth0 down" => {
                    self.is_down = true;
                    self.has.clear();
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
                    let known = [ADDRESS, GATEWAY, DEFAULT, DEFAULT_6];
                    let Some(words) = known.into_iter().find(|known| *known == words) else {
                        return refused(words);
                    };
                    let needed = match words {
                        DEFAULT => Some(GATEWAY),
                        DEFAULT_6 => Some(ADDRESS),
                        _ => None,
                    };
                    if self.is_down || needed.is_some_and(|needed| !self.has.contains(needed)) {
                        return refused("Nexthop has invalid gateway");
                    }
                    self.has.insert(words);
                    ""
                }
            };

            if self.interrupted.take_if(|one| *one == words).is_some() {
                return refused("ended by a signal");
            }
            Ok(shown.to_owned())
        }
    }

    #[test]
    fn a_link_gets_everything_back_even_if_a_command_is_interrupted() {
        for interrupted in
            [None, Some("link set dev eth0 down"), Some("link set dev eth0 up"), Some(GATEWAY)]
        {
            let network = Network::shared();
            network.lock().expect("no panic").interrupted = interrupted;
            let shared = network.clone();
            let ip = move |words: &[&str]| shared.lock().expect("no panic").call(&words.join(" "));

            let cut = Cut::take_down(Box::new(ip), &["eth0"], &["-4", "-6"]);
            assert_eq!(cut.is_ok(), interrupted != Some("link set dev eth0 down"));
            assert_eq!(network.lock().expect("no panic").is_down, cut.is_ok());

            drop(cut);
            let network = network.lock().expect("no panic");
            assert!(!network.is_down);
            assert_eq!(network.has, BTreeSet::from([ADDRESS, GATEWAY, DEFAULT, DEFAULT_6]));
        }
    }

    /// Spawns a process in a new network namespace. Returns `None` if this host cannot create one.
    fn apart() -> Option<(Child, Process)> {
        if let Some(why) = lacking() {
            eprintln!("SKIPPED: {why}");
            return None;
        }

        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "cat"]).stdin(Stdio::piped()).stdout(Stdio::null());
        let mut child = unshare.spawn().ok()?;
        let process = Process::of(nix::unistd::Pid::from_raw(child.id() as i32))?;

        while !is_apart(&process) {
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
        let Some((mut child, process)) = apart() else { return };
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

            let shown = || {
                ["-4 route show", "-6 route show default", "-o address show dev v0 scope global"]
                    .map(|words| ip(words).expect(words))
            };
            let before = shown();
            assert!(before[1].contains("fd00:9::1") && before[2].contains("fd00:9::2"));

            let cut = Cut::begin(&process).expect("it goes down");
            assert_eq!(shown()[0], "");
            assert!(ip("-o link show v0").expect("shown").contains("state DOWN"));

            drop(cut);
            assert_eq!(shown(), before);
        }

        child.kill().expect("it runs");
        child.wait().expect("it ends");
    }
}
