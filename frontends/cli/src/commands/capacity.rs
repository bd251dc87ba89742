//! `cluster capacity` autoscales a pool of workers to fit the queue. `coordinator_core::capacity`
//! makes the decisions, and a *hook* (an external program) starts, stops and lists the machines.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use api::Name;
use api::resources::{Gpu, HostResources};
use api::units::{ByteSize, TimeSpan};
use clap::Args;
use client::{ClientError, ClusterClient};
use coordinator_core::Millis;
use coordinator_core::capacity::{Autoscaler, MachinePool, ScalingAction};
use coordinator_core::kinds::team::WorkerIdentity;
use serde_json::json;
use tokio::process::Command;

use super::join::create_invitation;
use crate::args::{GlobalArgs, PriceFlags, parse_label};
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;
use crate::processes::current_binary;
use crate::signals::Signals;

/// How long the leader counts on the pool after a round is due, which covers slow hooks and restarts.
const ANNOUNCEMENT_MARGIN_MS: u64 = 600_000;
/// The name and script of each hook that is embedded in the binary.
const BUILT_IN_HOOKS: [(&str, &str); 2] = [
    ("slurm", include_str!("../../examples/capacity/slurm.sh")),
    ("k8s", include_str!("../../examples/capacity/k8s.sh")),
];
/// A hook call that takes longer than this has failed.
const HOOK_TIMEOUT: Duration = Duration::from_secs(300);
/// A machine's name adds 12 characters to the pool's name, and is limited to 63.
const MAX_POOL_NAME_CHARS: usize = 51;

/// Arguments of `cluster capacity`.
#[derive(Debug, Args)]
pub struct CapacityArgs {
    /// The prefix of the workers' names. Each `cluster capacity` needs its own.
    #[arg(long, value_name = "NAME", default_value = "pool")]
    pool: Name,
    /// Maximum number of machines, 1 to 1000.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1000))]
    max: u16,
    /// Keep this many machines, even without work.
    #[arg(long, value_name = "N", default_value_t = 0)]
    min: u16,
    /// Slots per machine [default: one per GPU, or else one per CPU, or else 1].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    slots: Option<u32>,
    /// CPU cores per machine [default: not known].
    #[arg(long, value_name = "N")]
    cpus: Option<u32>,
    /// Memory per machine [default: not known].
    #[arg(long, value_name = "SIZE")]
    memory: Option<ByteSize>,
    /// GPUs per machine.
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=1024))]
    gpus: u32,
    /// The GPU model, such as H200, for work that requests a specific kind.
    #[arg(long, value_name = "KIND")]
    gpu_kind: Option<String>,
    /// A label of the workers. May be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
    #[command(flatten)]
    prices: PriceFlags,
    /// Release a machine after this long without work.
    #[arg(long, value_name = "TIME", default_value = "10m")]
    idle: TimeSpan,
    /// Release a machine that has had no usable worker for this long.
    #[arg(long, value_name = "TIME", default_value = "30m")]
    start_timeout: TimeSpan,
    /// How often to poll the queue and the machines.
    #[arg(long, value_name = "TIME", default_value = "10s")]
    every: TimeSpan,
    /// Give joining hosts the cluster token, and with it administrator access, instead of an
    /// identity of their own. Required while roles are off.
    #[arg(long)]
    share_token: bool,
    /// `slurm` with options of sbatch, `k8s` with options of kubectl, or your own program. It gets two more arguments:
    /// `start NAME`, `stop NAME` or `list POOL`.
    #[arg(required = true, trailing_var_arg = true, value_name = "HOOK")]
    hook: Vec<String>,
}

impl CapacityArgs {
    fn to_pool(&self) -> Result<MachinePool> {
        let name = self.pool.clone();
        let min = self.min.into();
        let max = self.max.into();
        let usage_error = if min > max {
            Some(format!("--min {min} is greater than --max {max}"))
        } else if name.as_str().len() > MAX_POOL_NAME_CHARS {
            Some(format!("--pool {name}: expected at most {MAX_POOL_NAME_CHARS} characters"))
        } else if self.every < TimeSpan::millis(100) {
            Some(format!("--every {}: expected at least 100ms", self.every))
        } else if self.start_timeout <= self.every {
            Some(format!(
                "--start-timeout {} must be longer than --every {}",
                self.start_timeout, self.every
            ))
        } else {
            None
        };

        let kind = self.gpu_kind.clone().unwrap_or_default();
        let gpu = |id| Gpu { id, kind: kind.clone(), memory: ByteSize(0) };
        let host = HostResources {
            cpus: self.cpus.unwrap_or(0),
            memory: self.memory.unwrap_or(ByteSize(0)),
            gpus: (0..self.gpus).map(gpu).collect(),
            labels: self.label.iter().cloned().collect(),
            ..HostResources::default()
        };

        usage_error
            .map_or_else(|| api::queue::check_labels(&host.labels).map_err(String::from), Err)
            .map_err(CliError::usage)?;
        let idle_timeout_ms = self.idle.as_millis();
        let start_timeout_ms = self.start_timeout.as_millis();
        Ok(MachinePool {
            name,
            min,
            max,
            slots: self.slots_per_machine(),
            host,
            idle_timeout_ms,
            start_timeout_ms,
        })
    }

    fn slots_per_machine(&self) -> u32 {
        let counts = self.slots.into_iter().chain([self.gpus]).chain(self.cpus);
        counts.chain([1]).find(|count| *count > 0).unwrap_or(1)
    }

    /// Returns the `cluster join` flags for a machine. No flag contains a space or needs quotes.
    fn worker_flags(&self, name: &str) -> String {
        let mut flags =
            vec![format!("--name={name}"), format!("--slots={}", self.slots_per_machine())];
        flags.extend(self.label.iter().map(|(key, value)| format!("--label={key}={value}")));
        flags.extend(self.prices.price.map(|price| format!("--price={price}")));
        flags.extend(self.prices.on_demand_price.map(|price| format!("--on-demand-price={price}")));
        flags.join(" ")
    }

    /// Calls the hook, and returns its output.
    async fn call_hook(&self, access: &ClusterAccess, verb: &str, name: &str) -> Result<String> {
        let program = &self.hook[0];
        let arguments = &self.hook[1..];
        let built_in_script = BUILT_IN_HOOKS
            .iter()
            .find(|(hook_name, _)| hook_name == program)
            .map(|(_, script)| *script);
        let mut hook = Command::new(built_in_script.map_or(program.as_str(), |_| "bash"));
        hook.args(built_in_script.iter().flat_map(|script| ["-c", *script, program.as_str()]));
        hook.args(arguments).args([verb, name]).env("COHORT_PROGRAM", current_binary()?);

        if verb == "start" {
            hook.env("COHORT_WORKER_FLAGS", self.worker_flags(name));
            hook.env("COHORT_GPUS", self.gpus.to_string());
            hook.env("COHORT_CPUS", self.cpus.unwrap_or(0).to_string());
            hook.env(
                "COHORT_MEMORY_MIB",
                self.memory.map_or(0, |it| it.0.div_ceil(1 << 20)).to_string(),
            );
            // The pods of `cluster launch k8s` already have the cluster's settings, and need no
            // invitation.
            if program != "k8s" {
                let invitation =
                    create_invitation(access, self.start_timeout, 1, self.share_token).await?;
                hook.env("COHORT_INVITATION", invitation.to_string());
            }
        }

        // Capture the output in a file instead of a pipe. A worker that the hook leaves running
        // would inherit the pipe and keep it open, so reading it would never finish.
        let stdout_file = tempfile::NamedTempFile::new().or_internal("cannot create a file")?;
        hook.stdout(stdout_file.reopen().or_internal("cannot open a file")?);
        // Use a separate process group, so that Ctrl-C does not reach such a worker.
        let exit_status = hook.stdin(Stdio::null()).process_group(0).kill_on_drop(true).status();

        let invocation = format!("`{program} {verb} {name}`");
        let exit_status = tokio::time::timeout(HOOK_TIMEOUT, exit_status).await;
        let exit_status = exit_status
            .or_usage(format!("{invocation} did not finish within {} s", HOOK_TIMEOUT.as_secs()))?;
        match exit_status.or_usage(format!("cannot run {invocation}"))? {
            status if status.success() => {
                let bytes = std::fs::read(stdout_file.path())
                    .or_internal("cannot read the hook's output")?;
                Ok(String::from_utf8_lossy(&bytes).into_owned())
            }
            status => Err(CliError::usage(format!("{invocation} has failed ({status})"))),
        }
    }
}

/// Scales the pool until interrupted. The machines then keep running, and the next run adopts them.
pub async fn run(global: &GlobalArgs, args: &CapacityArgs) -> Result<()> {
    let mut scaler = Autoscaler::new(args.to_pool()?);
    let (access, _) = ClusterAccess::find(global)?;
    // Fail early without the cluster token, or without the certificate authority that invitations
    // need.
    access.cluster_token()?;
    if args.hook[0] != "k8s" {
        super::join::load_authority(&access)?;
    }
    let client = access.connect().await?;
    let mut signals = Signals::new()?;

    // If the first listing fails, the setup is wrong. Later errors may be transient.
    let mut machines = Ok(list_machines(args, &access).await?);
    if args.hook[0] != "k8s" {
        super::join::check_credentials_for_hosts(&client, args.share_token).await?;
    }
    let pool = &args.pool;
    let mut last_failure = String::new();
    let mut last_unmet_capability = None;
    let message = format!(
        "pool `{pool}` autoscales with the queue from {} to {} machines",
        args.min, args.max
    );
    output::print_result(global, &json!({ "event": "pool", "pool": pool }), &message);

    loop {
        let result =
            async { reconcile_pool(global, args, &access, &client, &mut scaler, &machines?).await };
        let failure =
            result.await.err().map(|error| error.message().to_owned()).unwrap_or_default();
        if !failure.is_empty() && failure != last_failure {
            eprintln!("warning: {failure}; trying again");
        }
        last_failure = failure;

        let unmet_capability = scaler.unmet_capability();
        if let Some(capability) = unmet_capability
            && unmet_capability != last_unmet_capability
        {
            eprintln!(
                "warning: the workers of pool `{pool}` cannot {}, so work that needs it gets no \
                 machine; run `cluster doctor` on such a machine for the remedy, then restart \
                 `cluster capacity`",
                capability.action()
            );
        }
        last_unmet_capability = unmet_capability;

        tokio::select! {
            () = signals.wait() => return Ok(()),
            () = tokio::time::sleep(args.every.0) => {}
        }
        machines = list_machines(args, &access).await;
    }
}

async fn list_machines(args: &CapacityArgs, access: &ClusterAccess) -> Result<BTreeSet<Name>> {
    let hook_output = args.call_hook(access, "list", args.pool.as_str()).await?;
    // Splitting at punctuation also finds the names in the JSON output of a cloud's CLI.
    let words = hook_output.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-');
    Ok(words.filter_map(|word| word.parse().ok()).collect())
}

/// Revokes the worker identity of a machine that no longer exists.
async fn revoke_identity(client: &ClusterClient, name: &Name) {
    if client.record::<WorkerIdentity>(name.as_str()).await.is_ok()
        && let Err(error) = super::identities::delete_identity(client, name.as_str()).await
    {
        eprintln!("warning: cannot revoke worker `{name}`: {}", error.message());
    }
}

async fn reconcile_pool(
    global: &GlobalArgs,
    args: &CapacityArgs,
    access: &ClusterAccess,
    client: &ClusterClient,
    scaler: &mut Autoscaler,
    machines: &BTreeSet<Name>,
) -> Result<()> {
    // Read the workers before the queue, so that work scheduled in between gets no extra machine.
    let workers = client.workers().await.inspect_err(|_| scaler.record_leader_failure())?;
    let queued_work = client.queue().await?.waiting;

    // If the announcement fails, the next round repeats it.
    let valid_for = TimeSpan::millis(args.every.as_millis().saturating_add(ANNOUNCEMENT_MARGIN_MS));
    let announcement = api::protocol::command::Command::AnnouncePool { valid_for };
    if let Ok(report) = client.execute(&announcement).await {
        scaler.set_capabilities(report);
    }

    // Revoke the credentials of machines that have disappeared, since a cloud can reclaim a machine
    // at any time. If the listing fails, the next round repeats it.
    for identity in client.all_records::<WorkerIdentity>().await.unwrap_or_default() {
        let machine_exists = machines.contains(&identity.name)
            || workers.iter().any(|it| it.name == identity.name && it.is_connected);
        let is_new =
            api::now_ms().saturating_sub(identity.created_ms) < args.start_timeout.as_millis();
        if scaler.owns_machine(&identity.id) && !machine_exists && !is_new {
            revoke_identity(client, &identity.name).await;
        }
    }

    let mut failure = None;
    for action in scaler.decide(machines, &workers, &queued_work, Millis(api::now_ms())) {
        let (event, name, reason, result) = match &action {
            ScalingAction::Start(name) => {
                // After a failure, start no more machines in this round.
                let result = match failure.take() {
                    Some(earlier_error) => Err(earlier_error),
                    None => args.call_hook(access, "start", name.as_str()).await.map(drop),
                };
                if result.is_err() {
                    scaler.record_start_failure(name, Millis(api::now_ms()));
                }
                ("started", name, "work is waiting, or the pool is below --min", result)
            }
            ScalingAction::Drain(name) => match client.drain_if_idle(name).await {
                Err(ClientError::Conflict(_)) => continue,
                result => ("drained", name, "it is idle", result.map(drop).map_err(CliError::from)),
            },
            ScalingAction::Stop(name, reason) => {
                if let Err(error) = args.call_hook(access, "stop", name.as_str()).await {
                    eprintln!("warning: {}; trying again", error.message());
                    continue;
                }
                revoke_identity(client, name).await;
                ("stopped", name, *reason, Ok(()))
            }
        };

        match result {
            Ok(()) => {
                let document = json!({ "event": event, "worker": name, "reason": reason });
                output::print_result(global, &document, &format!("{event} `{name}`: {reason}"));
            }
            Err(error) => failure = Some(error),
        }
    }

    failure.map_or(Ok(()), Err)
}
