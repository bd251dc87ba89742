//! `cluster check gpu`: tests the GPUs of this host or of a cluster, and prints a report. This process never loads CUDA.

mod hosts;
mod measured;
pub mod needs;
mod part;
mod rank;
mod report;
mod training;

use std::time::Duration;

use api::units::{ByteSize, Span};
use clap::{Args, Subcommand, ValueEnum};
use trainer::check::{Finding, Host, Part};
use worker::LockedMemory;

use self::part::{DRIVER_TIMEOUT, Process};
pub(super) use self::report::anonymous;
use self::report::{Report, State};
use crate::args::{Global, QueueFlags};
use crate::error::{CliError, Result};
use crate::signals::{EXIT_INTERRUPTED, Signals};

/// The limit for --time and --timeout. Longer times are of no use, and could overflow an `Instant`.
const TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// Subcommands of `cluster check`.
#[derive(Debug, Subcommand)]
pub enum CheckCommand {
    /// Test the GPUs of this machine, and print a report that can be pasted into a bug report. Needs a cluster only with --cluster.
    Gpu(CheckGpu),
}

/// Arguments of `cluster check gpu`.
#[derive(Debug, Args)]
pub struct CheckGpu {
    /// Run only these parts, such as operations,speed.
    #[arg(long, value_name = "PARTS", value_delimiter = ',')]
    only: Vec<Stage>,
    /// Time budget for the speed test, and again for the all-reduce. Sizes grow for as long as they
    /// fit.
    #[arg(long, value_name = "TIME", default_value = "30s")]
    time: Span,
    /// The largest buffer for the all-reduce.
    #[arg(long, value_name = "SIZE", default_value = "1GiB")]
    max_size: ByteSize,
    /// A part fails if it makes no progress for this long. With --cluster, this also limits the
    /// wait in the queue.
    #[arg(long, value_name = "TIME", default_value = "3m")]
    timeout: Span,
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
enum Stage {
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
pub async fn run(global: &Global, CheckCommand::Gpu(args): CheckCommand) -> Result<()> {
    if args.time.0.max(args.timeout.0) > TIME_MAX || args.timeout.0.is_zero() {
        return Err(CliError::usage(
            "--time and --timeout must be at most 24h, and --timeout more than 0s",
        ));
    }
    if args.max_size.0 < 8 {
        return Err(CliError::usage(format!("--max-size {}: expected at least 8B", args.max_size)));
    }

    let queue = args.queue.chosen().map_err(CliError::usage)?;
    if args.cluster {
        return hosts::check(global, &args, queue).await;
    } else if !queue.is_plain() {
        return Err(CliError::usage(
            "--host-label, --gpu-kind, --priority and --not-preemptible need --cluster",
        ));
    } else if args.as_rank {
        return rank::run(&args).await;
    }

    let mut report = Report::begin(global.json);
    let host = describe().await.map_err(|why| CliError::internal(anonymous(&why)))?;
    let (usable, without_nccl) = (usable(&host), host.without_nccl.clone());
    // Strict determinism needs GPUs of one model.
    let are_alike = host.gpus.iter().all(|gpu| gpu.name == host.gpus[0].name);
    report.host(None, host, LockedMemory::raise());
    let alone = match usable.len() {
        0 | 1 => Some("this host has one usable GPU".to_owned()),
        _ => without_nccl,
    };

    let mut signals = Signals::new()?;
    for stage in Stage::value_variants() {
        let name = stage.to_possible_value().map(|it| it.get_name().to_owned()).unwrap_or_default();
        let skipped = match stage {
            _ if !args.only.is_empty() && !args.only.contains(stage) => Some("not in --only"),
            _ if usable.is_empty() => Some("no GPU is usable"),
            Stage::AllReduce => alone.as_deref(),
            _ => None,
        };
        if let Some(reason) = skipped {
            report.add(State::Skipped, &name, None, reason);
            continue;
        }

        eprintln!("checking {name} ...");
        let work = async {
            match stage {
                Stage::Operations => measured::operations(&mut report, &args, &usable).await,
                Stage::Serving => measured::serving(&mut report, &args, &usable).await,
                Stage::Speed => measured::speed(&mut report, &args, &usable).await,
                Stage::AllReduce => measured::all_reduce(&mut report, &args, &usable).await,
                Stage::Training => {
                    let alone = alone
                        .as_deref()
                        .or((!are_alike).then_some("the GPUs are of several kinds"));
                    training::check(&mut report, global, args.timeout.0, alone).await;
                }
            }
        };

        let is_interrupted = tokio::select! {
            () = work => false,
            () = signals.wait() => true,
        };
        if is_interrupted {
            report.add(State::Failed, &name, None, "interrupted");
            let _ = report.end();
            std::process::exit(EXIT_INTERRUPTED);
        }
    }

    report.end()
}

async fn describe() -> Result<Host, String> {
    let mut said = Process::run(&Part::Describe, None, DRIVER_TIMEOUT).await;
    match said.findings.pop() {
        Some(Finding::Host(host)) => Ok(host),
        _ => Err(said.failure.unwrap_or_default()),
    }
}

fn usable(host: &Host) -> Vec<u32> {
    (0..)
        .zip(&host.gpus)
        .filter(|(_, gpu)| gpu.refusal.is_none())
        .map(|(number, _)| number)
        .collect()
}
