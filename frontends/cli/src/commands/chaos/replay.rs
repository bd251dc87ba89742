//! `cluster chaos replay`: simulates or measures a job's *goodput* (the useful fraction of the
//! available node time) on a spot availability trace.
//!
//! `ReplayMode::True` means true scale: the trace is replayed with real worker processes.

use std::path::Path;
use std::time::Duration;

use chaos::{RecoveryPolicy, Trace, reference_policies, simulate};

use super::spot;
use crate::args::{ChaosReplayArgs, GlobalArgs, RecoveryTimeFlags, ReplayMode};
use crate::error::{CliError, Result};
use crate::output;

/// The size limit for a trace file, which is above that of any published trace.
const MAX_TRACE_BYTES: u64 = 64 << 20;
/// By default, a trace up to this length is replayed with real processes instead of simulated.
const MAX_DEFAULT_LIVE_REPLAY: Duration = Duration::from_secs(600);
/// The default node limit for a replay with real processes, chosen to fit a small machine.
const DEFAULT_MAX_NODES: u32 = 4;

/// Reads the trace, and either simulates it or replays it with real processes.
pub async fn replay(global: &GlobalArgs, args: &ChaosReplayArgs) -> Result<()> {
    let speed = args.speed.unwrap_or(1.0);
    if !(speed.is_finite() && speed > 0.0) {
        let message = format!("--speed {speed}: expected a number greater than 0");
        return Err(CliError::usage(message));
    }
    if let Some(span) = args.costs.checkpoint.filter(|span| span.0 < Duration::from_secs(1)) {
        return Err(CliError::usage(format!("--checkpoint {span}: expected at least 1s")));
    }

    let trace = read_trace(&args.trace)?;
    let replay_ms = trace.end_ms() as f64 / speed;
    let default_mode = if replay_ms <= MAX_DEFAULT_LIVE_REPLAY.as_millis() as f64 {
        ReplayMode::True
    } else {
        ReplayMode::Simulate
    };
    let requested_mode = args.scale.or(args.simulate.then_some(ReplayMode::Simulate));
    let mode = requested_mode.unwrap_or(default_mode);
    reject_unused_flags(args, mode, requested_mode.is_some())?;

    match mode {
        ReplayMode::Simulate => {
            let trace = args.max_nodes.map_or_else(|| trace.clone(), |max| trace.scaled_to(max));
            print_simulation(global, &args.trace, &trace, &policies_with_overrides(&args.costs));
            Ok(())
        }
        ReplayMode::True => {
            let trace = trace.scaled_to(args.max_nodes.unwrap_or(DEFAULT_MAX_NODES));
            if trace.statistics().peak_nodes == 0 {
                return Err(CliError::usage("the trace has no nodes, so nothing would run"));
            }
            spot::replay(global, args, &trace).await
        }
    }
}

/// Rejects flags that would be silently ignored in this mode.
fn reject_unused_flags(
    args: &ChaosReplayArgs,
    mode: ReplayMode,
    is_mode_explicit: bool,
) -> Result<()> {
    let costs = &args.costs;
    let passed_flags = |options: &[(&'static str, bool)]| -> Vec<&'static str> {
        options.iter().filter(|(_, is_set)| *is_set).map(|(name, _)| *name).collect()
    };

    let (unused_flags, current_mode, other_mode) = match mode {
        ReplayMode::Simulate => (
            passed_flags(&[
                ("--job", args.job.is_some()),
                ("--speed", args.speed.is_some()),
                ("--notice", args.notice.is_some()),
                ("--seed", args.seed.is_some()),
            ]),
            "simulate",
            "true",
        ),
        ReplayMode::True => (
            passed_flags(&[
                ("--detect", costs.detect.is_some()),
                ("--shrink", costs.shrink.is_some()),
                ("--grow", costs.grow.is_some()),
                ("--noticed", costs.noticed.is_some()),
                ("--restart", costs.restart.is_some()),
                ("--checkpoint", costs.checkpoint.is_some()),
                ("--step", costs.step.is_some()),
            ]),
            "true",
            "simulate",
        ),
    };

    if unused_flags.is_empty() {
        return Ok(());
    }

    let reason = if is_mode_explicit { "" } else { ", the default for a trace of this length" };
    let message = format!(
        "{}: only valid with --scale {other_mode}, but this run uses --scale {current_mode}{reason}",
        unused_flags.join(", ")
    );
    Err(CliError::usage(message).with_hint(format!("remove it, or use --scale {other_mode}")))
}

fn read_trace(path: &Path) -> Result<Trace> {
    let read_error =
        |reason: String| CliError::usage(format!("cannot read `{}`: {reason}", path.display()));
    let metadata = std::fs::metadata(path).map_err(|e| read_error(e.to_string()))?;
    if metadata.len() > MAX_TRACE_BYTES {
        let limit = output::format_bytes(MAX_TRACE_BYTES);
        return Err(read_error(format!(
            "found {} bytes, expected at most {limit}",
            metadata.len()
        )));
    }

    let text = std::fs::read_to_string(path).map_err(|e| read_error(e.to_string()))?;
    Trace::parse(&text).map_err(|e| CliError::usage(format!("`{}`: {e}", path.display())))
}

/// Returns the policies to compare, with the overrides from `costs` applied.
fn policies_with_overrides(costs: &RecoveryTimeFlags) -> Vec<RecoveryPolicy> {
    let mut policies = reference_policies();
    for policy in &mut policies {
        let apply_override = |field: &mut Duration, span: &Option<api::units::TimeSpan>| {
            if let Some(span) = span {
                *field = span.0;
            }
        };

        apply_override(&mut policy.step_time, &costs.step);
        if !policy.name.starts_with("cohort") {
            continue;
        }

        apply_override(&mut policy.detection_time, &costs.detect);
        apply_override(&mut policy.shrink_time, &costs.shrink);
        apply_override(&mut policy.grow_time, &costs.grow);
        apply_override(&mut policy.restart_time, &costs.restart);
        apply_override(&mut policy.checkpoint_interval, &costs.checkpoint);
        if let Some(notice_stall) = &mut policy.stall_with_notice {
            apply_override(notice_stall, &costs.noticed);
        }
    }
    policies
}

fn print_simulation(global: &GlobalArgs, path: &Path, trace: &Trace, policies: &[RecoveryPolicy]) {
    let stats = trace.statistics();
    let outcomes: Vec<_> =
        policies.iter().map(|policy| (policy, simulate(trace, policy))).collect();

    if global.json {
        let rows: Vec<_> = outcomes
            .iter()
            .map(|(policy, outcome)| {
                serde_json::json!({
                    "policy": policy, "outcome": outcome, "goodput": outcome.goodput(),
                })
            })
            .collect();
        output::print_json(
            &serde_json::json!({ "trace": path, "statistics": stats, "policies": rows }),
        );
        return;
    }

    output::print_line(&format!(
        "{}: {:.1} h, {:.1} of {} nodes on average, {:.2} drops per hour, without nodes {:.0} % of \
         the time",
        path.display(),
        stats.hours,
        stats.mean_nodes,
        stats.peak_nodes,
        stats.shrink_events as f64 / stats.hours,
        stats.outage_fraction * 100.0
    ));

    let rows = outcomes.iter().map(|(policy, outcome)| {
        let format_share = |seconds: f64| match outcome.available_node_seconds > 0.0 {
            true => format!("{:.2} %", seconds / outcome.available_node_seconds * 100.0),
            false => "-".into(),
        };
        let goodput =
            outcome.goodput().map_or_else(|| "-".into(), |fraction| format!("{fraction:.3}"));
        vec![
            policy.name.clone(),
            goodput,
            format_share(outcome.stalled_node_seconds),
            format_share(outcome.lost_node_seconds),
        ]
    });
    output::print_table(&["policy", "goodput", "stalled", "lost"], rows.collect(), "no policies");
}
