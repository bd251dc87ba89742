//! `cluster chaos run`: injects faults into a running cluster on this host.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use api::config::StoreSection;
use api::records::{JobRecord, Phase};
use chaos::{FaultKind, FaultPlan, FaultPlanOptions, ScheduledFault, TargetCounts, TargetRole};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::inject::{FaultGuard, FaultInjector, InjectionResult, TargetClaims};
use super::job::{self, JobWatcher};
use super::link;
use crate::args::{ChaosRunArgs, GlobalArgs};
use crate::context::ClusterAccess;
use crate::error::{CliError, Result};
use crate::follow::job_outcome;
use crate::output;
use crate::processes::{ClusterProcesses, Process, listeners};
use crate::signals::{EXIT_INTERRUPTED, Signals};

/// The shortest allowed mean time between two faults. There is a limit because each fault scans all
/// of the host's processes.
const MIN_FAULT_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait at the end for the status of the job.
const FINAL_STATUS_TIMEOUT: Duration = Duration::from_secs(30);

/// Generates a fault plan and executes it.
pub async fn run(global: &GlobalArgs, args: &ChaosRunArgs) -> Result<()> {
    if args.every.0 < MIN_FAULT_INTERVAL {
        return Err(CliError::usage(format!("--every {}: expected at least 10ms", args.every)));
    }

    // From now on, Ctrl-C does not end the process at once, because faults must be undone first.
    let mut signals = Signals::new()?;
    let (access, store, client) = ClusterAccess::find_and_connect(global).await?;
    let job = job::select_job(&client, args.job.as_deref()).await?;

    let processes = ClusterProcesses::find(&access.coordinators, access.pid);
    let injector = FaultInjector {
        job: job.spec.name.clone(),
        coordinators: access.coordinators.clone(),
        single_process_pid: access.pid,
        store_addresses: local_store_addresses(&store),
        fill_folder: args.fill.clone(),
        fill_bytes: args.fill_bytes.0,
        claims: TargetClaims::default(),
        killed_coordinators: Mutex::default(),
    };

    for kind in &args.faults {
        if let Some((reason, hint)) = unsupported_reason(*kind, args, &injector, &processes) {
            return Err(CliError::usage(format!("--faults {kind}: {reason}")).with_hint(hint));
        }
    }

    let plan = generate_plan(args, &job, &processes);
    print_plan(global, args, &plan);
    if args.dry_run {
        return Ok(());
    }

    let mut execution = PlanExecution {
        global,
        injector,
        watcher: JobWatcher::new(&client, &job.spec.name),
        started_at: Instant::now(),
        undo_tasks: JoinSet::new(),
        lasting_faults: Vec::new(),
        injected_count: 0,
        skipped_count: 0,
    };

    let result = tokio::select! {
        result = execution.inject_all(&plan, args.duration.0) => Some(result),
        () = signals.wait() => None,
    };
    execution.undo_all().await;

    let injected_count = execution.injected_count;
    let skipped_count = execution.skipped_count;
    match result {
        None => {
            let document = json!({
                "event": "end", "broken_off": true, "struck": injected_count, "missed": skipped_count,
            });
            // This fails if the terminal has closed. The error does not matter then.
            let _ = execution
                .print_event(document, "interrupted; all faults except kills were reverted");
            std::process::exit(EXIT_INTERRUPTED);
        }
        Some(result) => result?,
    }

    let status_request = tokio::time::timeout(FINAL_STATUS_TIMEOUT, client.job(&job.spec.name));
    let timeout_error =
        |_| CliError::internal("no coordinator is responding, so the state of the job is unknown");
    let (_, job) = signals.or_exit(status_request).await.map_err(timeout_error)??;

    if global.json {
        let mut document = job::summary_json(&job);
        document["event"] = "end".into();
        document["struck"] = injected_count.into();
        document["missed"] = skipped_count.into();
        output::print_json(&document);
    } else {
        output::print_line(&format!(
            "injected {}, {skipped_count} more were not possible; all faults except kills were reverted",
            output::format_count(injected_count, "fault")
        ));
        job::print_summary(&job);
    }

    match job.status.phase {
        Phase::Failed => job_outcome(job.spec.name.as_str(), &job.status)
            .map_err(CliError::mark_reported_in_result),
        _ => Ok(()),
    }
}

fn generate_plan(args: &ChaosRunArgs, job: &JobRecord, processes: &ClusterProcesses) -> FaultPlan {
    let count_if_targeted =
        |role, count: usize| if args.roles.contains(&role) { count as u32 } else { 0 };
    FaultPlan::new(&FaultPlanOptions {
        seed: args.seed,
        duration: args.duration.0,
        mean_interval: args.every.0,
        fault_kinds: args.faults.clone(),
        targets: TargetCounts {
            ranks: count_if_targeted(TargetRole::Rank, job.spec.resources.ranks.max() as usize),
            workers: count_if_targeted(TargetRole::Worker, processes.workers.len()),
            links: processes.workers.iter().filter(|worker| link::has_own_namespace(worker)).count()
                as u32,
            coordinators: processes.coordinators.len() as u32,
        },
    })
}

fn print_plan(global: &GlobalArgs, args: &ChaosRunArgs, plan: &FaultPlan) {
    let faults = &plan.faults;
    let document = json!({ "event": "plan", "seed": args.seed, "strikes": faults });
    let count = output::format_count(faults.len(), "fault");
    let mut text = format!("seed {}: {count} in {}", args.seed, args.duration);
    if args.dry_run {
        faults.iter().for_each(|fault| text += &format!("\n{fault}"));
    }
    output::print_result(global, &document, &text);
}

/// Returns the reason why this kind of fault cannot be injected here, with a hint. Returns `None`
/// if it can be.
fn unsupported_reason(
    kind: FaultKind,
    args: &ChaosRunArgs,
    injector: &FaultInjector,
    processes: &ClusterProcesses,
) -> Option<(String, &'static str)> {
    let (reason, hint) = match kind {
        FaultKind::Kill | FaultKind::Stop | FaultKind::Freeze | FaultKind::Slow => {
            if args.roles.contains(&TargetRole::Worker) && processes.workers.is_empty() {
                (
                    "no worker of this cluster runs as a separate process on this host",
                    "start one with `cluster worker`; `cluster up` runs everything in one process",
                )
            } else if processes.rank_parents().is_empty() {
                (
                    "no worker of this cluster runs on this host",
                    "run this command on a host with ranks, as the user who started the worker",
                )
            } else {
                return None;
            }
        }
        FaultKind::Cut if !processes.workers.iter().any(link::has_own_namespace) => (
            "no worker on this host has a network namespace to itself",
            "start workers with `ip netns exec NAME cluster worker …`",
        ),
        FaultKind::Cut => (
            link::missing_prerequisite()?,
            "run this command as root, with iproute2 and util-linux installed",
        ),
        FaultKind::FillDisk => match &injector.fill_folder {
            None => ("--fill FOLDER is missing", "choose a folder on a small file system"),
            Some(folder) if !folder.is_dir() => {
                let reason = format!("--fill `{}` is not a folder", folder.display());
                return Some((reason, "create it, or correct the path"));
            }
            Some(_) => return None,
        },
        FaultKind::ThrottleStore => {
            let servers = listeners(&injector.store_addresses);
            let programs: BTreeSet<_> = servers.iter().map(Process::executable).collect();
            match programs.len() {
                0 => (
                    "the object store has no server on this host",
                    "this fault needs an s3:// store with store.s3.endpoint on loopback",
                ),
                1 => return None,
                _ => (
                    "several programs listen on the port of the object store",
                    "use a port that only the server of the store listens on",
                ),
            }
        }
        FaultKind::KillCoordinator if processes.embedded.is_some() => (
            "the whole cluster runs in a single process",
            "start three coordinators with `cluster coordinator`, so that one can fail",
        ),
        FaultKind::KillCoordinator if processes.coordinators.is_empty() => (
            "no coordinator of this cluster runs on this host",
            "run this command on a coordinator's host",
        ),
        FaultKind::KillCoordinator if injector.coordinators.len() < 3 => (
            "the cluster has only one coordinator and stops working without it",
            "start three or five coordinators",
        ),
        FaultKind::KillCoordinator => return None,
    };
    Some((reason.to_owned(), hint))
}

/// Returns the addresses of the S3 server, if they are loopback addresses.
fn local_store_addresses(store: &StoreSection) -> Vec<SocketAddr> {
    let endpoint = store.s3.endpoint.split_once("://").map_or("", |(_, rest)| rest);
    let host_port = endpoint.split('/').next().unwrap_or_default();
    let candidates = match host_port.strip_prefix("localhost") {
        Some(port) => vec![format!("127.0.0.1{port}"), format!("[::1]{port}")],
        None => vec![host_port.to_owned()],
    };

    let addresses = candidates.iter().filter_map(|host_port| host_port.parse::<SocketAddr>().ok());
    let is_s3_store = store.uri.starts_with("s3://");
    addresses.filter(|address| is_s3_store && address.ip().is_loopback()).collect()
}

/// The state of a fault plan that is being executed.
struct PlanExecution<'a> {
    global: &'a GlobalArgs,
    injector: FaultInjector,
    watcher: JobWatcher,
    started_at: Instant,
    /// The tasks that undo the faults with a limited duration.
    undo_tasks: JoinSet<()>,
    /// Faults that last until the end of the run.
    lasting_faults: Vec<FaultGuard>,
    injected_count: usize,
    skipped_count: usize,
}

impl PlanExecution<'_> {
    /// Injects the faults as planned, until the end of the duration or of the job.
    async fn inject_all(&mut self, plan: &FaultPlan, duration: Duration) -> Result<()> {
        for fault in &plan.faults {
            if !self.watch_job_until(Duration::from_millis(fault.at_ms)).await? {
                return Ok(());
            }
            self.inject(fault)?;
        }
        self.watch_job_until(duration).await?;
        Ok(())
    }

    /// Prints an event as JSON or as text. An error ends the run.
    fn print_event(&self, document: serde_json::Value, text: &str) -> Result<()> {
        match self.global.json {
            true => output::try_print_line(&document.to_string()),
            false => output::try_print_line(text),
        }
    }

    /// Waits until `offset` after the start, and prints changes of the job's state. Returns false
    /// if the job has ended.
    async fn watch_job_until(&mut self, offset: Duration) -> Result<bool> {
        let deadline = self.started_at + offset;
        loop {
            let status = tokio::select! {
                // Check the job first. When faults are behind schedule, the deadline has always
                // passed, so the job's end would otherwise be missed.
                biased;
                status = self.watcher.next_status() => status,
                () = tokio::time::sleep_until(deadline) => return Ok(true),
            };

            let seconds = self.started_at.elapsed().as_secs_f64();
            let document = json!({
                "event": "job", "at_ms": (seconds * 1e3) as u64, "phase": status.phase,
                "generation": status.generation, "ranks": status.gang.len(),
            });
            self.print_event(
                document,
                &format!("{seconds:8.3} s  {}", job::format_status(&status)),
            )?;
            if status.phase.is_terminal() {
                return Ok(false);
            }
        }
    }

    fn inject(&mut self, scheduled_fault: &ScheduledFault) -> Result<()> {
        let (pid, skip_reason) = match self.injector.inject(scheduled_fault) {
            InjectionResult::Injected(pid, guard) => {
                self.injected_count += 1;
                match (guard, scheduled_fault.fault.duration) {
                    (Some(guard), Some(duration)) => {
                        self.undo_tasks.spawn(guard.hold_for(duration));
                    }
                    (Some(guard), None) => self.lasting_faults.push(guard),
                    (None, _) => {}
                }
                (pid, None)
            }
            InjectionResult::Skipped(reason) => {
                self.skipped_count += 1;
                (None, Some(reason))
            }
        };

        let document = json!({
            "event": "fault", "strike": scheduled_fault, "pid": pid.map(nix::unistd::Pid::as_raw),
            "missed": skip_reason,
        });
        let suffix = match (pid, skip_reason) {
            (_, Some(reason)) => format!(": not possible, {reason}"),
            (Some(pid), None) => format!(" (process {pid})"),
            (None, None) => String::new(),
        };
        self.print_event(document, &format!("{scheduled_fault}{suffix}"))
    }

    /// Undoes the faults that have not ended yet.
    async fn undo_all(&mut self) {
        self.undo_tasks.shutdown().await;
        self.lasting_faults.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_addresses_come_from_a_loopback_endpoint() {
        let addresses_for = |endpoint: &str, uri: &str| {
            let mut store = StoreSection { uri: uri.into(), ..StoreSection::default() };
            store.s3.endpoint = endpoint.into();
            let addresses = local_store_addresses(&store);
            addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
        };

        assert_eq!(addresses_for("http://127.0.0.1:9000", "s3://b"), "127.0.0.1:9000");
        assert_eq!(addresses_for("http://127.0.0.1:9000/x", "s3://b/c"), "127.0.0.1:9000");
        assert_eq!(addresses_for("http://localhost:9000", "s3://b"), "127.0.0.1:9000 [::1]:9000");
        assert_eq!(addresses_for("http://[::1]:9000", "s3://b"), "[::1]:9000");
        assert_eq!(addresses_for("http://10.0.0.5:9000", "s3://b"), "");
        assert_eq!(addresses_for("http://127.0.0.1:9000", "file:///b"), "");
        assert_eq!(addresses_for("", "s3://b"), "");
    }
}
