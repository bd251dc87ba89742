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
use chaos::{Fault, FaultKind, FaultTarget, ScheduledFault, TargetRole};
use nix::sys::signal::Signal;
use nix::unistd::Pid;

use super::disk::FillerFile;
use super::link::{self, NetworkOutage, has_own_namespace};
use crate::processes::{ClusterProcesses, Process, job_ranks, listeners};

/// The length of one stop-and-continue cycle of a slowed process: shorter than a training step, but
/// longer than a scheduler time slice.
const THROTTLE_CYCLE: Duration = Duration::from_millis(100);
/// A coordinator that does not accept a connection within this time counts as lost.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Finds the targets of faults on this host, and injects the faults.
pub struct FaultInjector {
    /// The job whose ranks are targeted.
    pub job: Name,
    /// All coordinators of the cluster.
    pub coordinators: Vec<Address>,
    /// The process id of a single-process cluster, as recorded in the cluster's folder.
    pub single_process_pid: u32,
    /// The addresses of the store's server, if it runs on this host.
    pub store_addresses: Vec<SocketAddr>,
    /// The folder to fill, if any.
    pub fill_folder: Option<PathBuf>,
    /// The maximum number of bytes to write to `fill_folder`.
    pub fill_bytes: u64,
    /// Processes and networks with a fault that has not ended.
    pub claims: TargetClaims,
    /// The coordinators that this run has killed. They may take a moment to exit.
    pub killed_coordinators: Mutex<Vec<Process>>,
}

/// The result of a planned fault.
pub enum InjectionResult {
    /// The fault was injected. Holds the target's process id, if any, and the guard that undoes the
    /// fault, if it can be undone.
    Injected(Option<Pid>, Option<FaultGuard>),
    /// The fault could not be injected, for this reason.
    Skipped(String),
}

/// A fault that is undone when this is dropped.
pub enum FaultGuard {
    /// The fault stays in effect until its guard is dropped.
    Lasting { _fault: Box<dyn Any + Send> },
    /// Processes are repeatedly suspended and resumed, all together.
    Throttled {
        /// The throttled processes.
        processes: Vec<Process>,
        /// The percentage of the time for which they are suspended.
        stopped_percent: u8,
        /// Keeps other faults away from these processes.
        _claims: Vec<TargetClaim>,
    },
    /// A disk is being filled.
    DiskFill(FillerFile),
}

impl FaultGuard {
    /// Keeps the fault in effect for `duration`, then undoes it.
    pub async fn hold_for(mut self, duration: Duration) {
        if let Self::DiskFill(filler) = &mut self {
            filler.fill().await;
        }

        // For a disk fill, `duration` starts only once the disk is full.
        let deadline = tokio::time::Instant::now() + duration;
        if let Self::Throttled { processes, stopped_percent, .. } = &self {
            let pause = THROTTLE_CYCLE * u32::from(*stopped_percent) / 100;
            while tokio::time::Instant::now() < deadline {
                let suspension: Vec<SuspendedProcess> = processes
                    .iter()
                    .filter_map(|process| SuspendedProcess::suspend(*process).ok())
                    .collect();
                if suspension.is_empty() {
                    return;
                }
                tokio::time::sleep(pause).await;
                drop(suspension);
                tokio::time::sleep(THROTTLE_CYCLE - pause).await;
            }
        }
        tokio::time::sleep_until(deadline).await;
    }
}

/// A stopped process, which continues when this is dropped.
pub struct SuspendedProcess(Process);

impl SuspendedProcess {
    fn suspend(process: Process) -> nix::Result<Self> {
        process.signal(Signal::SIGSTOP).map(|()| Self(process))
    }
}

impl Drop for SuspendedProcess {
    fn drop(&mut self) {
        // This fails if the process's worker has killed it in the meantime.
        let _ = self.0.signal(Signal::SIGCONT);
    }
}

/// The processes and networks with an active fault. A target gets only one fault at a time, because
/// undoing a second fault would also undo the first.
#[derive(Clone, Default)]
pub struct TargetClaims(Arc<Mutex<BTreeSet<ClaimedTarget>>>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ClaimedTarget {
    Process(Process),
    Network(PathBuf),
}

/// Marks a process or a network as having a fault, until this is dropped.
pub struct TargetClaim(TargetClaims, ClaimedTarget);

impl TargetClaims {
    fn claim_process(&self, process: Process) -> Option<TargetClaim> {
        // Skip a process that someone else has suspended, because undoing our fault would resume
        // it.
        (!process.is_stopped()).then(|| self.insert(ClaimedTarget::Process(process)))?
    }

    /// Claims a process's network namespace, which other processes may share.
    fn claim_network(&self, process: &Process) -> Option<TargetClaim> {
        self.insert(ClaimedTarget::Network(link::network_namespace(process)?))
    }

    fn insert(&self, target: ClaimedTarget) -> Option<TargetClaim> {
        let mut targets = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        targets.insert(target.clone()).then(|| TargetClaim(self.clone(), target))
    }
}

impl Drop for TargetClaim {
    fn drop(&mut self) {
        let Self(TargetClaims(targets), target) = self;
        targets.lock().unwrap_or_else(PoisonError::into_inner).remove(&*target);
    }
}

impl FaultInjector {
    /// Returns the cluster's processes that currently run on this host.
    pub fn cluster_processes(&self) -> ClusterProcesses {
        ClusterProcesses::find(&self.coordinators, self.single_process_pid)
    }

    /// Injects a planned fault, if that is possible now.
    pub fn inject(&self, scheduled: &ScheduledFault) -> InjectionResult {
        let ScheduledFault { fault, target, .. } = scheduled;
        match fault.kind {
            FaultKind::FillDisk => {
                let Some(folder) = &self.fill_folder else { return skip_missing_target(target) };
                match FillerFile::create(folder, self.fill_bytes) {
                    Ok(filler) => {
                        InjectionResult::Injected(None, Some(FaultGuard::DiskFill(filler)))
                    }
                    // The disk may be full already.
                    Err(error) => skip(error.message()),
                }
            }
            FaultKind::KillCoordinator => self.kill_coordinator(target),
            FaultKind::ThrottleStore => {
                self.throttle(fault, &listeners(&self.store_addresses), target)
            }
            _ => match self.resolve_target(target) {
                None => skip_missing_target(target),
                Some(process) if fault.kind == FaultKind::Cut => self.cut_network(process),
                Some(process) if fault.kind == FaultKind::Slow => {
                    self.throttle(fault, &[process], target)
                }
                Some(process) => self.signal_process(fault, process),
            },
        }
    }

    fn cut_network(&self, worker: Process) -> InjectionResult {
        let Some(claim) = self.claims.claim_network(&worker) else {
            return skip(format!("the network of process {} is cut already", worker.pid));
        };

        match NetworkOutage::start(&worker) {
            Ok(outage) => InjectionResult::Injected(
                Some(worker.pid),
                Some(FaultGuard::Lasting { _fault: Box::new((outage, claim)) }),
            ),
            // The worker may have just exited. Any partial changes have been undone.
            Err(error) => skip(error.message()),
        }
    }

    /// Returns the process that `target` currently refers to.
    fn resolve_target(&self, target: &FaultTarget) -> Option<Process> {
        let pick = |candidates: &[Process]| {
            candidates.get(target.resolve_index(candidates.len())?).copied()
        };
        match target.role {
            TargetRole::Rank => {
                pick(&job_ranks(self.job.as_str(), &self.cluster_processes().rank_parents()))
            }
            TargetRole::Worker => pick(&self.cluster_processes().workers),
            TargetRole::Link => pick(
                &self
                    .cluster_processes()
                    .workers
                    .into_iter()
                    .filter(has_own_namespace)
                    .collect::<Vec<_>>(),
            ),
            TargetRole::Coordinator => pick(&self.cluster_processes().coordinators),
            TargetRole::Store | TargetRole::Disk => None,
        }
    }

    fn signal_process(&self, fault: &Fault, process: Process) -> InjectionResult {
        let Some(claim) = self.claims.claim_process(process) else {
            return skip_busy_process(process);
        };
        let result = match fault.kind {
            FaultKind::Kill => process.signal(Signal::SIGKILL).map(|()| None),
            _ => SuspendedProcess::suspend(process).map(|suspension| {
                Some(FaultGuard::Lasting { _fault: Box::new((suspension, claim)) })
            }),
        };

        match result {
            Ok(guard) => InjectionResult::Injected(Some(process.pid), guard),
            Err(errno) => skip(format!("process {}: {}", process.pid, errno.desc())),
        }
    }

    /// Suspends processes for a part of the time. If a server has several processes, all are
    /// suspended, because otherwise the others would do the work.
    fn throttle(
        &self,
        fault: &Fault,
        processes: &[Process],
        target: &FaultTarget,
    ) -> InjectionResult {
        let Some(first) = processes.first() else { return skip_missing_target(target) };
        let mut claims = Vec::new();
        for process in processes {
            let Some(claim) = self.claims.claim_process(*process) else {
                return skip_busy_process(*process);
            };
            claims.push(claim);
        }

        let processes = processes.to_vec();
        let stopped_percent = fault.stopped_percent;
        let guard = FaultGuard::Throttled { processes, stopped_percent, _claims: claims };
        InjectionResult::Injected(Some(first.pid), Some(guard))
    }

    /// Kills a coordinator, but only if the remaining ones still form a majority.
    fn kill_coordinator(&self, target: &FaultTarget) -> InjectionResult {
        let mut killed_coordinators =
            self.killed_coordinators.lock().unwrap_or_else(PoisonError::into_inner);
        killed_coordinators.retain(Process::is_alive);
        let mut local_coordinators = self.cluster_processes().coordinators;
        local_coordinators.retain(|process| !killed_coordinators.contains(process));

        let total = self.coordinators.len();
        // A coordinator that was just killed may still accept connections.
        let live_count =
            count_reachable(&self.coordinators).saturating_sub(killed_coordinators.len());
        if live_count <= total / 2 + 1 {
            return skip(format!(
                "{live_count} of {total} coordinators are running: no majority would be left"
            ));
        }

        let Some(process) =
            target.resolve_index(local_coordinators.len()).map(|index| local_coordinators[index])
        else {
            return skip_missing_target(target);
        };
        match process.signal(Signal::SIGKILL) {
            Ok(()) => {
                killed_coordinators.push(process);
                InjectionResult::Injected(Some(process.pid), None)
            }
            Err(errno) => skip(errno.desc()),
        }
    }
}

/// Counts the coordinators, on any host, that accept connections.
fn count_reachable(addresses: &[Address]) -> usize {
    let is_reachable = |address: &Address| {
        let connection = address
            .resolve()
            .and_then(|socket_address| TcpStream::connect_timeout(&socket_address, PROBE_TIMEOUT));
        connection.is_ok()
    };

    std::thread::scope(|scope| {
        let probes: Vec<_> =
            addresses.iter().map(|address| scope.spawn(move || is_reachable(address))).collect();
        probes.into_iter().filter_map(|probe| probe.join().ok()).filter(|is_up| *is_up).count()
    })
}

fn skip(reason: impl Into<String>) -> InjectionResult {
    InjectionResult::Skipped(reason.into())
}

fn skip_busy_process(process: Process) -> InjectionResult {
    skip(format!("process {} has another fault or is stopped", process.pid))
}

fn skip_missing_target(target: &FaultTarget) -> InjectionResult {
    skip(format!("no {} is running on this host", target.role))
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use super::*;

    /// Spawns a process that waits for its input to end.
    fn spawn_idle_process() -> (Child, Process) {
        let mut command = Command::new("cat");
        let child = command.stdin(std::process::Stdio::piped()).spawn().expect("it starts");
        let process = Process::from_pid(Pid::from_raw(child.id() as i32)).expect("it runs");
        (child, process)
    }

    fn eventually(condition: impl Fn() -> bool) {
        let started_at = std::time::Instant::now();
        while !condition() {
            assert!(started_at.elapsed() < Duration::from_secs(60), "not within a minute");
            std::thread::yield_now();
        }
    }

    fn test_injector(coordinators: Vec<Address>) -> FaultInjector {
        FaultInjector {
            job: "small".parse().expect("a name"),
            coordinators,
            single_process_pid: 0,
            store_addresses: Vec::new(),
            fill_folder: None,
            fill_bytes: 0,
            claims: TargetClaims::default(),
            killed_coordinators: Mutex::default(),
        }
    }

    fn scheduled_fault(kind: FaultKind, role: TargetRole) -> ScheduledFault {
        let fault = Fault { kind, duration: None, stopped_percent: 50 };
        ScheduledFault { at_ms: 0, fault, target: FaultTarget { role, index: 0 } }
    }

    fn skip_reason(result: InjectionResult) -> String {
        match result {
            InjectionResult::Skipped(reason) => reason,
            InjectionResult::Injected(pid, _) => panic!("{pid:?} was struck"),
        }
    }

    #[test]
    fn unreachable_coordinator_does_not_count_toward_majority() {
        let sockets = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").expect("a port"));
        let injector = test_injector(
            sockets.each_ref().map(|socket| socket.local_addr().expect("bound").into()).to_vec(),
        );
        let kill = scheduled_fault(FaultKind::KillCoordinator, TargetRole::Coordinator);

        // All three accept connections, but no coordinator runs.
        assert_eq!(skip_reason(injector.inject(&kill)), "no coordinator is running on this host");

        let [first, _second, _third] = sockets;
        drop(first);
        let reason = skip_reason(injector.inject(&kill));
        assert_eq!(reason, "2 of 3 coordinators are running: no majority would be left");
    }

    #[test]
    fn a_folder_that_cannot_be_written_to_is_reported() {
        let fill_folder = Some(PathBuf::from("/proc/self"));
        let injector = FaultInjector { fill_folder, ..test_injector(Vec::new()) };
        let reason =
            skip_reason(injector.inject(&scheduled_fault(FaultKind::FillDisk, TargetRole::Disk)));
        assert!(reason.contains("cannot create a file in `/proc/self`"), "{reason}");
    }

    #[test]
    fn all_processes_of_a_server_are_suspended_or_none() {
        let [(mut first, first_process), (mut second, second_process)] =
            [spawn_idle_process(), spawn_idle_process()];
        let injector = test_injector(Vec::new());
        let ScheduledFault { fault, target, .. } =
            scheduled_fault(FaultKind::ThrottleStore, TargetRole::Store);

        let claim = injector.claims.claim_process(second_process).expect("nobody has it");
        let reason =
            skip_reason(injector.throttle(&fault, &[first_process, second_process], &target));
        assert_eq!(
            reason,
            format!("process {} has another fault or is stopped", second_process.pid)
        );

        drop(claim);
        let InjectionResult::Injected(pid, Some(guard)) =
            injector.throttle(&fault, &[first_process, second_process], &target)
        else {
            panic!("both were free");
        };
        assert_eq!(pid, Some(first_process.pid));
        let FaultGuard::Throttled { processes, .. } = &guard else {
            panic!("for a part of the time")
        };
        assert_eq!(processes, &[first_process, second_process]);
        assert!(
            injector.claims.claim_process(first_process).is_none()
                && injector.claims.claim_process(second_process).is_none()
        );

        drop(guard);
        for child in [&mut first, &mut second] {
            child.kill().expect("it runs");
            child.wait().expect("it ends");
        }
    }

    #[test]
    fn network_can_have_only_one_claim() {
        let claims = TargetClaims::default();
        let current_process = Process::from_pid(Pid::this()).expect("it runs");
        let (mut child, other) = spawn_idle_process();

        let claim = claims.claim_network(&current_process).expect("nobody has it");
        assert!(claims.claim_network(&other).is_none(), "the same network");

        drop(claim);
        assert!(claims.claim_network(&other).is_some());
        assert!(!has_own_namespace(&other));

        child.kill().expect("it runs");
        child.wait().expect("it ends");
    }

    #[test]
    fn a_stopped_process_continues_when_the_fault_is_dropped() {
        let (mut child, process) = spawn_idle_process();
        let claims = TargetClaims::default();
        let claim = claims.claim_process(process).expect("nobody has it");
        assert!(claims.claim_process(process).is_none(), "one fault at a time");

        let suspension = SuspendedProcess::suspend(process).expect("ours");
        let guard = FaultGuard::Lasting { _fault: Box::new((suspension, claim)) };
        // The state changes a moment after the signal.
        eventually(|| process.is_stopped());

        drop(guard);
        eventually(|| !process.is_stopped());
        assert!(claims.claim_process(process).is_some(), "given up");

        child.kill().expect("it runs");
        child.wait().expect("it ends");
        assert!(!process.is_alive());
    }
}
