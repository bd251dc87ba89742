//! The stages of `cluster check gpu` that run a subprocess on each GPU: operations, serving, speed
//! and all-reduce.

use std::net::{Ipv4Addr, SocketAddr};

use api::random::{SECRET_BYTES, random_hex};
use api::units::ByteSize;
use tokio::task::JoinSet;
use trainer::check::{AllReduce, Finding, Part, Reduced, Speed};

use super::CheckGpu;
use super::part::{Process, Said};
use super::report::{Report, State};
use crate::output::count;

/// The maximum number of mismatching operations to list for each GPU and precision.
const NAMED_MAX: usize = 8;
pub const ALL_REDUCE: &str = "all-reduce";

/// Compares every GPU operation with its result on the CPU.
pub async fn operations(report: &mut Report, args: &CheckGpu, gpus: &[u32]) {
    for (gpu, said) in on_each(args, gpus, || Part::Operations).await {
        let mut compared = Vec::new();
        for finding in said.findings {
            match finding {
                Finding::Compared { precision, distance, wrong } => {
                    compared.push((precision, distance, wrong))
                }
                Finding::Skipped { precision, reason } => {
                    report.add(
                        State::Skipped,
                        &format!("operations in {precision}"),
                        Some(gpu),
                        &reason,
                    );
                }
                _ => {}
            }
        }

        for cases in compared.chunk_by(|(left, ..), (right, ..)| left == right) {
            let (precision, ..) = &cases[0];
            let name = format!("operations in {precision}");
            let wrong: Vec<&str> =
                cases.iter().filter_map(|(_, _, mismatch)| mismatch.as_deref()).collect();
            if !wrong.is_empty() {
                let named = wrong[..wrong.len().min(NAMED_MAX)].join("; ");
                let text = format!(
                    "{} of {} cases differ from the processor: {named}",
                    wrong.len(),
                    cases.len()
                );
                report.add(State::Failed, &name, Some(gpu), &text);
            } else if said.failure.is_none() {
                let share = 100.0 * cases.iter().map(|(_, distance, _)| *distance).fold(0.0, f32::max);
                let cases = count(cases.len(), "case");
                let text =
                    format!("{cases} as on the processor, within {share:.0} % of the tolerance");
                report.add(State::Passed, &name, Some(gpu), &text);
            }
        }

        said.failure.inspect(|why| report.add(State::Failed, "operations", Some(gpu), why));
    }
}

/// Serves a small model in each weight format.
pub async fn serving(report: &mut Report, args: &CheckGpu, gpus: &[u32]) {
    for (gpu, said) in on_each(args, gpus, || Part::Serving).await {
        for finding in said.findings {
            let Finding::Served { format, outcome } = finding else { continue };
            let (state, text) = match outcome {
                Ok(apart) => (
                    State::Passed,
                    format!(
                        "the same logits alone and in a batch, within {apart:.1e} of the processor's"
                    ),
                ),
                Err(why) => (State::Failed, why),
            };
            report.add(state, &format!("serving in {format}"), Some(gpu), &text);
        }
        said.failure.inspect(|why| report.add(State::Failed, "serving", Some(gpu), why));
    }
}

/// Measures matrix products, on all GPUs at once, as in training.
pub async fn speed(report: &mut Report, args: &CheckGpu, gpus: &[u32]) {
    for (gpu, said) in on_each(args, gpus, || Part::Products(args.time.0)).await {
        for finding in said.findings {
            match finding {
                Finding::Speed(speed) => {
                    let Speed { precision, side, tflops } = &speed;
                    let text = format!("{tflops:.1} TFLOP/s with matrices of {side} x {side}");
                    report.add(State::Passed, &format!("speed in {precision}"), Some(gpu), &text);
                    report.speed(gpu, speed);
                }
                Finding::Skipped { precision, reason } => {
                    report.add(
                        State::Skipped,
                        &format!("speed in {precision}"),
                        Some(gpu),
                        &reason,
                    );
                }
                _ => {}
            }
        }
        said.failure.inspect(|why| report.add(State::Failed, "speed", Some(gpu), why));
    }
}

/// Measures an all-reduce across all GPUs.
pub async fn all_reduce(report: &mut Report, args: &CheckGpu, gpus: &[u32]) {
    let ranks = match connect(args, gpus).await {
        Ok(ranks) => ranks,
        Err((gpu, why)) => return report.add(State::Failed, ALL_REDUCE, gpu, &why),
    };

    let (mut sums, mut failures) = (Vec::new(), Vec::new());
    for (gpu, said) in together(ranks.into_iter().map(|(gpu, rank)| (gpu, rank.finish()))).await {
        failures.extend(said.failure.map(|why| (gpu, why)));
        sums.extend(said.findings.into_iter().filter_map(|finding| match finding {
            Finding::Reduced(reduced) => Some(reduced),
            _ => None,
        }));
    }

    let ranks = gpus.len() as u32;
    judge_sums(report, args, &sums, ranks, &count(ranks, "GPU"), failures.is_empty());
    failures.iter().for_each(|(gpu, why)| report.add(State::Failed, ALL_REDUCE, Some(*gpu), why));
}

/// Reports the results of an all-reduce across `ranks` ranks, on the `hardware` described. The
/// check passes only if all ranks finished successfully.
pub fn judge_sums(
    report: &mut Report,
    args: &CheckGpu,
    sums: &[Reduced],
    ranks: u32,
    hardware: &str,
    is_complete: bool,
) {
    report.sums(sums, ranks);
    let wrong: u64 = sums.iter().map(|sum| sum.wrong).sum();
    let largest = sums.last().map_or(0, |sum| sum.bytes);
    let sizes = format!("from 8B to {} on {hardware}", ByteSize(largest));

    if wrong > 0 {
        let text = format!("{} {sizes}", count(wrong, "wrong element"));
        report.add(State::Failed, ALL_REDUCE, None, &text);
    } else if is_complete {
        let is_cut = 2 * largest <= args.max_size.0;
        let cut = if is_cut { "; larger ones did not fit into --time or the memory" } else { "" };
        report.add(State::Passed, ALL_REDUCE, None, &format!("exact sums {sizes}{cut}"));
    }
}

/// Returns the subprocess task for one rank of the all-reduce.
pub fn rank_part(
    args: &CheckGpu,
    (rank, ranks): (u32, usize),
    address: SocketAddr,
    secret: &str,
) -> Part {
    Part::AllReduce(AllReduce {
        rank,
        ranks: ranks as u32,
        address,
        secret: secret.into(),
        bytes_max: args.max_size.0,
        time: args.time.0,
        deadline: args.timeout.0,
    })
}

/// Starts a rank on each GPU, and sends each one the addresses of all ranks.
async fn connect(
    args: &CheckGpu,
    gpus: &[u32],
) -> Result<Vec<(u32, Process)>, (Option<u32>, String)> {
    let secret = random_hex::<SECRET_BYTES>().map_err(|error| (None, error.to_string()))?;
    let (mut ranks, mut addresses) = (Vec::new(), Vec::<SocketAddr>::new());
    for (rank, &gpu) in (0..).zip(gpus) {
        let part = rank_part(args, (rank, gpus.len()), (Ipv4Addr::LOCALHOST, 0).into(), &secret);
        let started = Process::start(&part, Some(gpu), args.timeout.0).await;
        ranks.push((gpu, started.map_err(|why| (Some(gpu), why))?));
    }

    for (gpu, rank) in &mut ranks {
        if let Some(Finding::Listening(address)) =
            rank.next().await.map_err(|why| (Some(*gpu), why))?
        {
            addresses.push(address);
        }
    }

    for (_, rank) in &mut ranks {
        rank.tell(&addresses).await;
    }
    Ok(ranks)
}

async fn on_each(args: &CheckGpu, gpus: &[u32], part: impl Fn() -> Part) -> Vec<(u32, Said)> {
    let timeout = args.timeout.0;
    let run = |&gpu: &u32| {
        let part = part();
        (gpu, async move { Process::run(&part, Some(gpu), timeout).await })
    };
    together(gpus.iter().map(run)).await
}

/// Waits for all subprocesses concurrently, so that several hung ones cost only one timeout.
async fn together(
    all: impl Iterator<Item = (u32, impl Future<Output = Said> + Send + 'static)>,
) -> Vec<(u32, Said)> {
    let tasks: JoinSet<_> = all.map(|(gpu, said)| async move { (gpu, said.await) }).collect();
    let mut all = tasks.join_all().await;
    all.sort_by_key(|(gpu, _)| *gpu);
    all
}
