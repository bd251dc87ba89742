//! The stages of `cluster check gpu` that run a subprocess on each GPU: operations, serving, speed
//! and all-reduce.

use std::net::{Ipv4Addr, SocketAddr};

use api::random::{SECRET_BYTES, random_hex};
use api::units::ByteSize;
use tokio::task::JoinSet;
use trainer::check::{AllReduceConfig, AllReduceResult, CheckEvent, CheckStage, MatmulSpeed};

use super::CheckGpuArgs;
use super::report::{CheckState, GpuReport};
use super::subprocess::{CheckOutput, CheckProcess};
use crate::output::format_count;

/// The maximum number of mismatching operations to list for each GPU and precision.
const MAX_LISTED_MISMATCHES: usize = 8;
pub const ALL_REDUCE: &str = "all-reduce";

/// Compares every GPU operation with its result on the CPU.
pub async fn check_operations(report: &mut GpuReport, args: &CheckGpuArgs, gpus: &[u32]) {
    for (gpu, output) in run_on_each_gpu(args, gpus, || CheckStage::Operations).await {
        let mut comparisons = Vec::new();
        for finding in output.findings {
            match finding {
                CheckEvent::Compared {
                    precision,
                    distance: tolerance_fraction,
                    error_message: mismatch,
                } => comparisons.push((precision, tolerance_fraction, mismatch)),
                CheckEvent::Skipped { precision, reason } => {
                    report.add_check(
                        CheckState::Skipped,
                        &format!("operations in {precision}"),
                        Some(gpu),
                        &reason,
                    );
                }
                _ => {}
            }
        }

        for cases in comparisons.chunk_by(|(left, ..), (right, ..)| left == right) {
            let (precision, ..) = &cases[0];
            let name = format!("operations in {precision}");
            let mismatches: Vec<&str> =
                cases.iter().filter_map(|(_, _, mismatch)| mismatch.as_deref()).collect();
            if !mismatches.is_empty() {
                let listed_mismatches =
                    mismatches[..mismatches.len().min(MAX_LISTED_MISMATCHES)].join("; ");
                let detail = format!(
                    "{} of {} cases differ from the CPU: {listed_mismatches}",
                    mismatches.len(),
                    cases.len()
                );
                report.add_check(CheckState::Failed, &name, Some(gpu), &detail);
            } else if output.failure.is_none() {
                let tolerance_percent = 100.0
                    * cases
                        .iter()
                        .map(|(_, tolerance_fraction, _)| *tolerance_fraction)
                        .fold(0.0, f32::max);
                let cases = format_count(cases.len(), "case");
                let detail = format!(
                    "{cases} as on the CPU, within {tolerance_percent:.0} % of the tolerance"
                );
                report.add_check(CheckState::Passed, &name, Some(gpu), &detail);
            }
        }

        output.failure.inspect(|reason| {
            report.add_check(CheckState::Failed, "operations", Some(gpu), reason)
        });
    }
}

/// Serves a small model in each weight format.
pub async fn check_serving(report: &mut GpuReport, args: &CheckGpuArgs, gpus: &[u32]) {
    for (gpu, output) in run_on_each_gpu(args, gpus, || CheckStage::Serving).await {
        for finding in output.findings {
            let CheckEvent::Served { format, outcome } = finding else { continue };
            let (state, detail) = match outcome {
                Ok(difference) => (
                    CheckState::Passed,
                    format!(
                        "identical logits batched and unbatched, within {difference:.1e} of the CPU result"
                    ),
                ),
                Err(reason) => (CheckState::Failed, reason),
            };
            report.add_check(state, &format!("serving in {format}"), Some(gpu), &detail);
        }
        output
            .failure
            .inspect(|reason| report.add_check(CheckState::Failed, "serving", Some(gpu), reason));
    }
}

/// Measures the speed of matrix multiplication. All GPUs run at the same time, as they do in
/// training.
pub async fn check_speed(report: &mut GpuReport, args: &CheckGpuArgs, gpus: &[u32]) {
    for (gpu, output) in run_on_each_gpu(args, gpus, || CheckStage::Products(args.time.0)).await {
        for finding in output.findings {
            match finding {
                CheckEvent::Speed(speed) => {
                    let MatmulSpeed { precision, side, tflops } = &speed;
                    let detail = format!("{tflops:.1} TFLOP/s with {side} x {side} matrices");
                    report.add_check(
                        CheckState::Passed,
                        &format!("speed in {precision}"),
                        Some(gpu),
                        &detail,
                    );
                    report.add_speed(gpu, speed);
                }
                CheckEvent::Skipped { precision, reason } => {
                    report.add_check(
                        CheckState::Skipped,
                        &format!("speed in {precision}"),
                        Some(gpu),
                        &reason,
                    );
                }
                _ => {}
            }
        }
        output
            .failure
            .inspect(|reason| report.add_check(CheckState::Failed, "speed", Some(gpu), reason));
    }
}

/// Measures an all-reduce across all GPUs.
pub async fn check_all_reduce(report: &mut GpuReport, args: &CheckGpuArgs, gpus: &[u32]) {
    let rank_processes = match start_ranks(args, gpus).await {
        Ok(ranks) => ranks,
        Err((gpu, reason)) => {
            return report.add_check(CheckState::Failed, ALL_REDUCE, gpu, &reason);
        }
    };

    let mut measurements = Vec::new();
    let mut failures = Vec::new();
    for (gpu, output) in
        join_subprocesses(rank_processes.into_iter().map(|(gpu, rank)| (gpu, rank.finish()))).await
    {
        failures.extend(output.failure.map(|reason| (gpu, reason)));
        measurements.extend(output.findings.into_iter().filter_map(|finding| match finding {
            CheckEvent::Reduced(measurement) => Some(measurement),
            _ => None,
        }));
    }

    let ranks = gpus.len() as u32;
    report_all_reduce(
        report,
        args,
        &measurements,
        ranks,
        &format_count(ranks, "GPU"),
        failures.is_empty(),
    );
    failures.iter().for_each(|(gpu, reason)| {
        report.add_check(CheckState::Failed, ALL_REDUCE, Some(*gpu), reason)
    });
}

/// Reports the results of an all-reduce. `hardware` is a description such as "8 GPUs". The check
/// passes only if all ranks finished successfully.
pub fn report_all_reduce(
    report: &mut GpuReport,
    args: &CheckGpuArgs,
    measurements: &[AllReduceResult],
    ranks: u32,
    hardware: &str,
    is_complete: bool,
) {
    report.add_all_reduce_timings(measurements, ranks);
    let wrong_elements: u64 =
        measurements.iter().map(|measurement| measurement.wrong_elements).sum();
    let largest_bytes = measurements.last().map_or(0, |measurement| measurement.bytes);
    let sizes = format!("from 8B to {} on {hardware}", ByteSize(largest_bytes));

    if wrong_elements > 0 {
        let detail = format!("{} {sizes}", format_count(wrong_elements, "wrong element"));
        report.add_check(CheckState::Failed, ALL_REDUCE, None, &detail);
    } else if is_complete {
        // Sizes double, so the run stopped early if the next size would still have been within
        // --max-size.
        let is_truncated = 2 * largest_bytes <= args.max_size.0;
        let truncation_note =
            if is_truncated { "; larger sizes did not fit in --time or in memory" } else { "" };
        report.add_check(
            CheckState::Passed,
            ALL_REDUCE,
            None,
            &format!("exact sums {sizes}{truncation_note}"),
        );
    }
}

/// Returns the subprocess task for one rank of the all-reduce.
pub fn all_reduce_task(
    args: &CheckGpuArgs,
    rank: u32,
    ranks: usize,
    address: SocketAddr,
    secret: &str,
) -> CheckStage {
    CheckStage::AllReduce(AllReduceConfig {
        rank,
        ranks: ranks as u32,
        address,
        secret: secret.into(),
        max_bytes: args.max_size.0,
        time_budget: args.time.0,
        stall_timeout: args.timeout.0,
    })
}

/// Starts a rank on each GPU, and sends every rank the addresses of all ranks. Returns each GPU's
/// index and process. An error holds the affected GPU, if any, and the reason.
async fn start_ranks(
    args: &CheckGpuArgs,
    gpus: &[u32],
) -> Result<Vec<(u32, CheckProcess)>, (Option<u32>, String)> {
    let secret = random_hex::<SECRET_BYTES>().map_err(|error| (None, error.to_string()))?;
    let mut rank_processes = Vec::new();
    let mut addresses = Vec::<SocketAddr>::new();
    for (rank, &gpu) in (0..).zip(gpus) {
        let task =
            all_reduce_task(args, rank, gpus.len(), (Ipv4Addr::LOCALHOST, 0).into(), &secret);
        let process = CheckProcess::start(&task, Some(gpu), args.timeout.0).await;
        rank_processes.push((gpu, process.map_err(|reason| (Some(gpu), reason))?));
    }

    for (gpu, rank) in &mut rank_processes {
        if let Some(CheckEvent::Listening(address)) =
            rank.next_finding().await.map_err(|reason| (Some(*gpu), reason))?
        {
            addresses.push(address);
        }
    }

    for (_, rank) in &mut rank_processes {
        rank.send(&addresses).await;
    }
    Ok(rank_processes)
}

async fn run_on_each_gpu(
    args: &CheckGpuArgs,
    gpus: &[u32],
    create_task: impl Fn() -> CheckStage,
) -> Vec<(u32, CheckOutput)> {
    let timeout = args.timeout.0;
    let run = |&gpu: &u32| {
        let task = create_task();
        (gpu, async move { CheckProcess::run(&task, Some(gpu), timeout).await })
    };
    join_subprocesses(gpus.iter().map(run)).await
}

/// Waits for all subprocesses concurrently, so that several hung ones cost only one timeout.
async fn join_subprocesses(
    subprocesses: impl Iterator<Item = (u32, impl Future<Output = CheckOutput> + Send + 'static)>,
) -> Vec<(u32, CheckOutput)> {
    let tasks: JoinSet<_> =
        subprocesses.map(|(gpu, output)| async move { (gpu, output.await) }).collect();
    let mut outputs = tasks.join_all().await;
    outputs.sort_by_key(|(gpu, _)| *gpu);
    outputs
}
