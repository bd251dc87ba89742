//! Injects one fault into a cluster on this host, and undoes it.
//!
//! Each fault is undone when its guard is dropped, so a run that ends early leaves nothing behind.
//! The exception is a SIGKILL of this process: then processes stay stopped, links stay down, and
//! the filler file stays on disk.

use std::any::Any;
use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::{Address, Name};
use chaos::{Fault, FaultKind, Role, Strike, Target};
use nix::sys::signal::Signal;
use nix::unistd::Pid;

use super::disk::Filling;
use super::link::{self, Cut, is_apart};
use crate::processes::{Process, Roles, listeners, ranks_of};

/// The length of one stop-and-continue cycle of a slowed process: shorter than a training step, but
/// longer than a scheduler time slice.
const CYCLE: Duration = Duration::from_millis(100);
/// A coordinator that does not accept a connection within this time counts as lost.
const ANSWER_WAIT: Duration = Duration::from_millis(500);

/// Finds the targets of faults on this host, and injects the faults.
pub struct Scene {
    /// The job whose ranks are targeted.
    pub job: Name,
    /// All coordinators of the cluster.
    pub coordinators: Vec<Address>,
    /// The process id of a single-process cluster, as recorded in the cluster's folder.
    pub whole: u32,
    /// The addresses of the store's server, if it runs on this host.
    pub store: Vec<SocketAddr>,
    /// The folder to fill, if any.
    pub fill: Option<PathBuf>,
    /// The maximum number of bytes to write to `fill_folder`.
    pub fill_bytes: u64,
    /// Processes and networks with a fault that has not ended.
    pub claims: Claims,
    /// Coordinators that were killed, which may take a moment to end.
    pub killed: Mutex<Vec<Process>>,
}

/// The result of a planned fault.
pub enum Struck {
    /// The fault was injected. Holds the target's process id, if any, and the guard that undoes the
    /// fault, if it can be undone.
    Done(Option<Pid>, Option<Held>),
    /// The fault could not be injected, for this reason.
    Missed(String),
}

/// A fault that is undone when this is dropped.
pub enum Held {
    /// The fault stays in effect until its guard is dropped.
    Lasting { _fault: Box<dyn Any + Send> },
    /// Processes are repeatedly suspended and resumed, all together.
    PartTime {
        /// The throttled processes.
        processes: Vec<Process>,
        /// The percentage of the time for which they are suspended.
        percent: u8,
        /// Keeps other faults away from these processes.
        _claims: Vec<Claim>,
    },
    /// A disk is being filled.
    Filling(Filling),
}

impl Held {
    /// Keeps the fault in effect for `duration`, then undoes it.
    pub async fn last(mut self, lasts: Duration) {
        if let Self::Filling(filling) = &mut self {
            filling.fill().await;
        }

        // The time starts when the disk is full.
        let end = tokio::time::Instant::now() + lasts;
        if let Self::PartTime { processes, percent, .. } = &self {
            let still = CYCLE * u32::from(*percent) / 100;
            while tokio::time::Instant::now() < end {
                let stopped: Vec<Stopped> =
                    processes.iter().filter_map(|process| Stopped::begin(*process).ok()).collect();
                if stopped.is_empty() {
                    return;
                }
                tokio::time::sleep(still).await;
                drop(stopped);
                tokio::time::sleep(CYCLE - still).await;
            }
        }
        tokio::time::sleep_until(end).await;
    }
}

/// A stopped process, which continues when this is dropped.
pub struct Stopped(Process);

impl Stopped {
    fn begin(process: Process) -> nix::Result<Self> {
        process.signal(Signal::SIGSTOP).map(|()| Self(process))
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        // This fails if the process's worker has killed it in the meantime.
        let _ = self.0.signal(Signal::SIGCONT);
    }
}

/// Processes and networks that have a fault. They cannot get a second one, because it could end the
/// first one too early.
#[derive(Clone, Default)]
pub struct Claims(Arc<Mutex<BTreeSet<Claimed>>>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Claimed {
    Process(Process),
    Network(PathBuf),
}

/// Marks a process or a network as having a fault, until this is dropped.
pub struct Claim(Claims, Claimed);

impl Claims {
    fn take(&self, process: Process) -> Option<Claim> {
        // A process that someone else has stopped must not be continued here.
        (!process.is_stopped()).then(|| self.insert(Claimed::Process(process)))?
    }

    /// Claims a process's network namespace, which other processes may share.
    fn take_network(&self, process: &Process) -> Option<Claim> {
        self.insert(Claimed::Network(link::namespace(process)?))
    }

    fn insert(&self, claimed: Claimed) -> Option<Claim> {
        let mut taken = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        taken.insert(claimed.clone()).then(|| Claim(self.clone(), claimed))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let Self(Claims(targets), target) = self;
        targets.lock().unwrap_or_else(PoisonError::into_inner).remove(&*target);
    }
}

impl Scene {
    /// Returns the cluster's processes that currently run on this host.
    pub fn roles(&self) -> Roles {
        Roles::find(&self.coordinators, self.whole)
    }

    /// Injects a planned fault, if that is possible now.
    pub fn strike(&self, strike: &Strike) -> Struck {
        let Strike { fault, target, .. } = strike;
        match fault.kind {
            FaultKind::FillDisk => {
                let Some(folder) = &self.fill else { return nobody(target) };
                match Filling::begin(folder, self.fill_bytes) {
                    Ok(filling) => Struck::Done(None, Some(Held::Filling(filling))),
                    // The disk may be full already.
                    Err(error) => missed(error.message()),
                }
            }
            FaultKind::KillCoordinator => self.kill_coordinator(target),
            FaultKind::ThrottleStore => self.throttle(fault, &listeners(&self.store), target),
            _ => match self.find(target) {
                None => nobody(target),
                Some(process) if fault.kind == FaultKind::Cut => self.cut(process),
                Some(process) if fault.kind == FaultKind::Slow => {
                    self.throttle(fault, &[process], target)
                }
                Some(process) => self.signal(fault, process),
            },
        }
    }

    fn cut(&self, worker: Process) -> Struck {
        let Some(claim) = self.claims.take_network(&worker) else {
            return missed(format!("the network of process {} is cut already", worker.pid));
        };
        match Cut::begin(&worker) {
            Ok(cut) => Struck::Done(
                Some(worker.pid),
                Some(Held::Lasting { _fault: Box::new((cut, claim)) }),
            ),
            // The worker may have just exited. Any partial changes have been undone.
            Err(error) => missed(error.message()),
        }
    }

    /// Returns the process that `target` currently refers to.
    fn find(&self, target: &Target) -> Option<Process> {
        let pick = |all: &[Process]| all.get(target.among(all.len())?).copied();
        match target.role {
            Role::Rank => pick(&ranks_of(self.job.as_str(), &self.roles().parents())),
            Role::Worker => pick(&self.roles().workers),
            Role::Link => {
                pick(&self.roles().workers.into_iter().filter(is_apart).collect::<Vec<_>>())
            }
            Role::Coordinator => pick(&self.roles().coordinators),
            Role::Store | Role::Disk => None,
        }
    }

    fn signal(&self, fault: &Fault, process: Process) -> Struck {
        let Some(claim) = self.claims.take(process) else { return taken(process) };
        let done = match fault.kind {
            FaultKind::Kill => process.signal(Signal::SIGKILL).map(|()| None),
            _ => Stopped::begin(process)
                .map(|stopped| Some(Held::Lasting { _fault: Box::new((stopped, claim)) })),
        };
        match done {
            Ok(held) => Struck::Done(Some(process.pid), held),
            Err(errno) => missed(format!("process {}: {}", process.pid, errno.desc())),
        }
    }

    /// Suspends processes for a part of the time. If a server has several processes, all are
    /// suspended, because otherwise the others would do the work.
    fn throttle(&self, fault: &Fault, processes: &[Process], target: &Target) -> Struck {
        let Some(first) = processes.first() else { return nobody(target) };
        let mut claims = Vec::new();
        for process in processes {
            let Some(claim) = self.claims.take(*process) else { return taken(*process) };
            claims.push(claim);
        }

        let (processes, percent) = (processes.to_vec(), fault.stopped_percent);
        let held = Held::PartTime { processes, percent, _claims: claims };
        Struck::Done(Some(first.pid), Some(held))
    }

    /// Kills a coordinator, but only if the remaining ones still form a majority.
    fn kill_coordinator(&self, target: &Target) -> Struck {
        let mut killed = self.killed.lock().unwrap_or_else(PoisonError::into_inner);
        killed.retain(Process::is_alive);
        let mut here = self.roles().coordinators;
        here.retain(|process| !killed.contains(process));

        let all = self.coordinators.len();
        // A coordinator that was just killed may still accept connections.
        let living = answering(&self.coordinators).saturating_sub(killed.len());
        if living <= all / 2 + 1 {
            return missed(format!(
                "{living} of {all} coordinators run: no majority would be left"
            ));
        }

        let Some(process) = target.among(here.len()).map(|index| here[index]) else {
            return nobody(target);
        };
        match process.signal(Signal::SIGKILL) {
            Ok(()) => {
                killed.push(process);
                Struck::Done(Some(process.pid), None)
            }
            Err(errno) => missed(errno.desc()),
        }
    }
}

/// Counts the coordinators, on any host, that accept connections.
fn answering(addresses: &[Address]) -> usize {
    let answers = |address: &Address| {
        let connected =
            address.resolve().and_then(|at| TcpStream::connect_timeout(&at, ANSWER_WAIT));
        connected.is_ok()
    };

    std::thread::scope(|scope| {
        let asked: Vec<_> =
            addresses.iter().map(|address| scope.spawn(move || answers(address))).collect();
        asked.into_iter().filter_map(|probe| probe.join().ok()).filter(|is_up| *is_up).count()
    })
}

fn missed(why: impl Into<String>) -> Struck {
    Struck::Missed(why.into())
}

fn taken(process: Process) -> Struck {
    missed(format!("process {} has another fault or is stopped", process.pid))
}

fn nobody(target: &Target) -> Struck {
    missed(format!("no {} runs on this host now", target.role))
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use super::*;

    /// Spawns a process that waits for its input to end.
    fn idle() -> (Child, Process) {
        let mut command = Command::new("cat");
        let child = command.stdin(std::process::Stdio::piped()).spawn().expect("it starts");
        let process = Process::of(Pid::from_raw(child.id() as i32)).expect("it runs");
        (child, process)
    }

    fn eventually(condition: impl Fn() -> bool) {
        let begun = std::time::Instant::now();
        while !condition() {
            assert!(begun.elapsed() < Duration::from_secs(60), "not within a minute");
            std::thread::yield_now();
        }
    }

    fn scene(coordinators: Vec<Address>) -> Scene {
        Scene {
            job: "small".parse().expect("a name"),
            coordinators,
            whole: 0,
            store: Vec::new(),
            fill: None,
            fill_bytes: 0,
            claims: Claims::default(),
            killed: Mutex::default(),
        }
    }

    fn strike(kind: FaultKind, role: Role) -> Strike {
        let fault = Fault { kind, lasts: None, stopped_percent: 50 };
        Strike { at_ms: 0, fault, target: Target { role, place: 0 } }
    }

    fn why_missed(struck: Struck) -> String {
        match struck {
            Struck::Missed(why) => why,
            Struck::Done(pid, _) => panic!("{pid:?} was struck"),
        }
    }

    #[test]
    fn a_coordinator_that_was_lost_before_the_run_is_no_part_of_a_majority() {
        let sockets = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").expect("a port"));
        let scene =
            scene(sockets.each_ref().map(|s| s.local_addr().expect("bound").into()).to_vec());
        let kill = strike(FaultKind::KillCoordinator, Role::Coordinator);

        // All three accept connections, but no coordinator runs.
        assert_eq!(why_missed(scene.strike(&kill)), "no coordinator runs on this host now");

        let [first, _second, _third] = sockets;
        drop(first);
        let why = why_missed(scene.strike(&kill));
        assert_eq!(why, "2 of 3 coordinators run: no majority would be left");
    }

    #[test]
    fn a_folder_that_cannot_be_written_to_is_reported() {
        let fill = Some(PathBuf::from("/proc/self"));
        let scene = Scene { fill, ..scene(Vec::new()) };
        let why = why_missed(scene.strike(&strike(FaultKind::FillDisk, Role::Disk)));
        assert!(why.contains("cannot create a file in `/proc/self`"), "{why}");
    }

    #[test]
    fn all_processes_of_a_server_are_suspended_or_none() {
        let [(mut first, one), (mut second, two)] = [idle(), idle()];
        let scene = scene(Vec::new());
        let Strike { fault, target, .. } = strike(FaultKind::ThrottleStore, Role::Store);

        let held = scene.claims.take(two).expect("nobody has it");
        let why = why_missed(scene.throttle(&fault, &[one, two], &target));
        assert_eq!(why, format!("process {} has another fault or is stopped", two.pid));

        drop(held);
        let Struck::Done(pid, Some(held)) = scene.throttle(&fault, &[one, two], &target) else {
            panic!("both were free");
        };
        assert_eq!(pid, Some(one.pid));
        let Held::PartTime { processes, .. } = &held else { panic!("for a part of the time") };
        assert_eq!(processes, &[one, two]);
        assert!(scene.claims.take(one).is_none() && scene.claims.take(two).is_none());

        drop(held);
        for child in [&mut first, &mut second] {
            child.kill().expect("it runs");
            child.wait().expect("it ends");
        }
    }

    #[test]
    fn a_network_is_cut_once_at_a_time() {
        let claims = Claims::default();
        let me = Process::of(Pid::this()).expect("it runs");
        let (mut child, other) = idle();

        let claim = claims.take_network(&me).expect("nobody has it");
        assert!(claims.take_network(&other).is_none(), "the same network");

        drop(claim);
        assert!(claims.take_network(&other).is_some());
        assert!(!is_apart(&other));

        child.kill().expect("it runs");
        child.wait().expect("it ends");
    }

    #[test]
    fn a_stopped_process_continues_when_the_fault_is_dropped() {
        let (mut child, process) = idle();
        let claims = Claims::default();
        let claim = claims.take(process).expect("nobody has it");
        assert!(claims.take(process).is_none(), "one fault at a time");

        let stopped = Stopped::begin(process).expect("ours");
        let still = Held::Lasting { _fault: Box::new((stopped, claim)) };
        // The state changes a moment after the signal.
        eventually(|| process.is_stopped());

        drop(still);
        eventually(|| !process.is_stopped());
        assert!(claims.take(process).is_some(), "given up");

        child.kill().expect("it runs");
        child.wait().expect("it ends");
        assert!(!process.is_alive());
    }
}
