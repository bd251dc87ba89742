//! `cluster check gpu`: tests the GPUs of this host or of a cluster, and prints a report. Only
//! subprocesses load CUDA, so that this process can report a driver crash or hang.

mod hosts;
mod rank;
mod report;
pub mod requirements;
mod stages;
mod subprocess;
mod training;

use std::time::Duration;

use api::units::{ByteSize, TimeSpan};
use clap::{Args, Subcommand, ValueEnum};
use trainer::check::{CheckEvent, CheckStage, HostInfo};
use worker::LockedMemory;

pub(super) use self::report::redact_user;
use self::report::{CheckState, GpuReport};
use self::subprocess::{CheckProcess, DRIVER_TIMEOUT};
use crate::args::{GlobalArgs, QueueFlags};
use crate::error::{CliError, Result};
use crate::signals::{EXIT_INTERRUPTED, Signals};

/// The limit for --time and --timeout. Longer times are of no use, and could overflow an `Instant`.
const MAX_TIME: Duration = Duration::from_secs(24 * 3600);

/// Subcommands of `cluster check`.
#[derive(Debug, Subcommand)]
pub enum CheckCommand {
    /// Test the GPUs of this machine, and print a report that can be pasted into a bug report. Needs a cluster only with --cluster.
    Gpu(CheckGpuArgs),
}

/// Arguments of `cluster check gpu`.
#[derive(Debug, Args)]
pub struct CheckGpuArgs {
    /// Run only these parts, such as operations,speed.
    #[arg(long, value_name = "PARTS", value_delimiter = ',')]
    only: Vec<CheckStageArg>,
    /// Time budget for the speed test, and again for the all-reduce. Sizes grow for as long as they
    /// fit.
    #[arg(long, value_name = "TIME", default_value = "30s")]
    time: TimeSpan,
    /// The largest buffer for the all-reduce.
    #[arg(long, value_name = "SIZE", default_value = "1GiB")]
    max_size: ByteSize,
    /// A part fails if it makes no progress for this long. With --cluster, this also limits the
    /// wait in the queue.
    #[arg(long, value_name = "TIME", default_value = "3m")]
    timeout: TimeSpan,
    /// Instead, run the all-reduce over the GPUs of all workers of the running cluster, as a command in its queue.
    #[arg(long, conflicts_with = "only")]
    cluster: bool,
    #[command(flatten, next_help_heading = "With --cluster")]
    queue: QueueFlags,
    /// Run as one rank of the command that --cluster submits.
    #[arg(long, hide = true)]
    as_rank: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum CheckStageArg {
    /// Compare every operation and its gradients with the CPU.
    Operations,
    /// Test that a prompt gets the same tokens alone and in a batch.
    Serving,
    /// Measure matrix products.
    Speed,
    /// Measure the all-reduce across all GPUs.
    AllReduce,
    /// Train twice, and kill a rank.
    Training,
}

/// Runs `cluster check gpu`.
pub async fn run(global: &GlobalArgs, CheckCommand::Gpu(args): CheckCommand) -> Result<()> {
    if args.time.0.max(args.timeout.0) > MAX_TIME || args.timeout.0.is_zero() {
        return Err(CliError::usage(
            "--time and --timeout must be at most 24h, and --timeout more than 0s",
        ));
    }
    if args.max_size.0 < 8 {
        return Err(CliError::usage(format!("--max-size {}: expected at least 8B", args.max_size)));
    }

    let queue = args.queue.to_queue_settings().map_err(CliError::usage)?;
    if args.cluster {
        return hosts::check_cluster(global, &args, queue).await;
    } else if !queue.is_default() {
        return Err(CliError::usage(
            "--host-label, --gpu-kind, --priority and --not-preemptible need --cluster",
        ));
    } else if args.as_rank {
        return rank::run(&args).await;
    }

    let mut report = GpuReport::start(global.json);
    let host = describe_host().await.map_err(|reason| CliError::internal(redact_user(&reason)))?;
    let gpu_indices = usable_gpus(&host);
    let nccl_error = host.nccl_error.clone();
    // The training check compares results bit for bit, so it can use several GPUs only if they are
    // the same model.
    let are_same_model = host.gpus.iter().all(|gpu| gpu.name == host.gpus[0].name);
    report.add_host(None, host, LockedMemory::raise_limit());
    let multi_gpu_skip_reason = match gpu_indices.len() {
        0 | 1 => Some("this host has only one usable GPU".to_owned()),
        _ => nccl_error,
    };

    let mut signals = Signals::new()?;
    for stage in CheckStageArg::value_variants() {
        let name = stage.to_possible_value().map(|it| it.get_name().to_owned()).unwrap_or_default();
        let skip_reason = match stage {
            _ if !args.only.is_empty() && !args.only.contains(stage) => Some("not in --only"),
            _ if gpu_indices.is_empty() => Some("no GPU is usable"),
            CheckStageArg::AllReduce => multi_gpu_skip_reason.as_deref(),
            _ => None,
        };
        if let Some(reason) = skip_reason {
            report.add_check(CheckState::Skipped, &name, None, reason);
            continue;
        }

        eprintln!("checking {name} ...");
        let run_stage = async {
            match stage {
                CheckStageArg::Operations => {
                    stages::check_operations(&mut report, &args, &gpu_indices).await
                }
                CheckStageArg::Serving => {
                    stages::check_serving(&mut report, &args, &gpu_indices).await
                }
                CheckStageArg::Speed => stages::check_speed(&mut report, &args, &gpu_indices).await,
                CheckStageArg::AllReduce => {
                    stages::check_all_reduce(&mut report, &args, &gpu_indices).await
                }
                CheckStageArg::Training => {
                    let multi_gpu_skip_reason = multi_gpu_skip_reason
                        .as_deref()
                        .or((!are_same_model).then_some("the GPUs are different models"));
                    training::check_training(
                        &mut report,
                        global,
                        args.timeout.0,
                        multi_gpu_skip_reason,
                    )
                    .await;
                }
            }
        };

        let is_interrupted = tokio::select! {
            () = run_stage => false,
            () = signals.wait() => true,
        };
        if is_interrupted {
            report.add_check(CheckState::Failed, &name, None, "interrupted");
            let _ = report.finish();
            std::process::exit(EXIT_INTERRUPTED);
        }
    }

    report.finish()
}

async fn describe_host() -> Result<HostInfo, String> {
    let mut output = CheckProcess::run(&CheckStage::Describe, None, DRIVER_TIMEOUT).await;
    match output.findings.pop() {
        Some(CheckEvent::Host(host)) => Ok(host),
        _ => Err(output.failure.unwrap_or_default()),
    }
}

fn usable_gpus(host: &HostInfo) -> Vec<u32> {
    (0..)
        .zip(&host.gpus)
        .filter(|(_, gpu)| gpu.unsupported_reason.is_none())
        .map(|(index, _)| index)
        .collect()
}
