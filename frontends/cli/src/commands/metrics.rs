//! `cluster metrics` prints the metrics of runs as a table, CSV, JSON or charts.
//!
//! A *curve* is one rank's series of values for one metric. A *gap* is an interval whose points are
//! missing.

mod charts;
mod formats;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use api::ExitClass;
use api::records::KIND_ENDPOINT;
use clap::{Args, ValueEnum};
use history::curves::{
    CurveDetail, CurveMessage, CurveSelection, MIN_THINNED_POINTS, RunCurves, matches_glob,
};

use super::logs::{EndTime, parse_inclusive_range, parse_time};
use crate::args::GlobalArgs;
use crate::error::{CliError, Result};
use crate::output;
use crate::plot::PlotTarget;
use crate::reader::RecordReader;

/// The maximum number of gaps to warn about for each run.
const MAX_PRINTED_GAPS: usize = 10;

/// Arguments of `cluster metrics`.
#[derive(Debug, Args)]
pub struct MetricsArgs {
    /// Names or ids of runs, or names of endpoints.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Treat the names as endpoints, even if jobs have the same names.
    #[arg(long)]
    endpoint: bool,
    /// Only this metric; `*` is a wildcard, as in 'validation:*'. May be repeated.
    #[arg(short, long)]
    metric: Vec<String>,
    /// Only this rank or replica.
    #[arg(long)]
    rank: Option<u32>,
    /// Only these steps, such as 100..200, 100.. or ..200.
    #[arg(long, value_name = "FIRST..LAST", value_parser = parse_inclusive_range)]
    steps: Option<RangeInclusive<u64>>,
    /// Start at this time: `10m` (ago), `14:30` or `2026-03-01T14:30`. Without an offset it is UTC.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_time(text, api::now_ms()))]
    since: Option<u64>,
    /// End before this time.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| EndTime::parse(text, api::now_ms()))]
    until: Option<EndTime>,
    /// Draw the curves in the terminal, or to a file that ends with .svg or .png.
    #[arg(long, value_name = "FILE", conflicts_with = "csv")]
    plot: Option<Option<PathBuf>>,
    /// The x axis of charts [default: time for endpoints and `system:*`, otherwise step].
    #[arg(short, long, value_name = "AXIS", requires = "plot")]
    x_axis: Option<XAxis>,
    /// Give charts a logarithmic y axis.
    #[arg(long, requires = "plot")]
    log: bool,
    /// Print every point as CSV, including the earlier values of steps that were recomputed.
    #[arg(long)]
    csv: bool,
    /// With --csv or --json: how many points to print per curve, either `all` or a maximum to
    /// downsample to.
    #[arg(long, value_name = "N", value_parser = parse_points, conflicts_with = "plot")]
    points: Option<CurveDetail>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum XAxis {
    /// The step, or the point's index if a metric has no steps.
    Step,
    /// The time since the run started.
    Time,
}

fn parse_points(text: &str) -> Result<CurveDetail, String> {
    match text.parse() {
        Ok(count @ MIN_THINNED_POINTS..) => Ok(CurveDetail::Thinned(count)),
        _ if text == "all" => Ok(CurveDetail::Surviving),
        _ => Err(format!("expected `all`, or a number of at least {MIN_THINNED_POINTS}")),
    }
}

/// Runs `cluster metrics`.
pub async fn show(global: &GlobalArgs, args: &MetricsArgs) -> Result<()> {
    let plot_target =
        args.plot.as_ref().map(|file| PlotTarget::from_file(file.as_deref())).transpose()?;
    if global.json && (args.csv || matches!(args.plot, Some(None))) {
        return Err(CliError::usage(
            "--json cannot be combined with --csv, or with --plot without a file",
        ));
    }
    if args.points.is_some() && !args.csv && !global.json {
        return Err(CliError::usage("--points needs --csv or --json"));
    }

    let default_detail =
        if args.csv { CurveDetail::Everything } else { CurveDetail::StatisticsOnly };
    let client = RecordReader::find(global).await?;
    let selection = CurveSelection {
        skips_earlier_segments: false,
        runs: args.names.clone(),
        kind: args.endpoint.then(|| KIND_ENDPOINT.to_owned()),
        metrics: args.metric.clone(),
        rank: args.rank,
        steps: args.steps.clone().map(RangeInclusive::into_inner).unzip(),
        times_ms: (
            args.since,
            args.until.map(|until| until.resolve_ms(args.since).saturating_sub(1)),
        ),
        detail: plot_target
            .as_ref()
            .map(PlotTarget::detail)
            .or(args.points)
            .unwrap_or(default_detail),
        is_cluster_stopped: !client.is_live(),
        keeps_zero_steps: false,
    };

    let runs = match args.csv {
        true => {
            let mut runs = Vec::<RunCurves>::new();
            let mut csv = formats::CsvPrinter::default();
            let print_message = |mut curve_message| {
                if let (CurveMessage::Curve(curve), Some(run)) = (&mut curve_message, runs.last()) {
                    csv.print(run, curve);
                    // Drop the printed points to save memory. The rest of the curve is needed for
                    // the warnings.
                    curve.points = Vec::new();
                }
                curve_message.add_to(&mut runs);
            };
            client.read_metrics(&selection, print_message).await?;
            check_selection_exists(args, &runs)?;
            csv.ensure_header();
            runs
        }
        false => client.metrics(&selection).await?,
    };
    drop(client);
    check_selection_exists(args, &runs)?;

    match &plot_target {
        Some(plot_target) => plot_target.draw(global, args, &runs)?,
        None if global.json => {
            runs.iter().for_each(|run| formats::print_json(run, args.points.is_some()))
        }
        None if !args.csv => formats::print_table(&runs),
        None => {}
    }

    if !global.json || plot_target.is_some() {
        runs.iter().for_each(|run| print_warnings(run, args.csv));
    }
    Ok(())
}

/// Rejects a metric or a rank that none of the runs has.
fn check_selection_exists(args: &MetricsArgs, runs: &[RunCurves]) -> Result<()> {
    let names: BTreeSet<&str> =
        runs.iter().flat_map(|run| &run.metric_names).map(|it| &**it).collect();
    if names.is_empty() {
        return Ok(());
    }

    let list_hint = format!("`cluster metrics {}` lists them", args.names[0]);
    let is_known = |pattern: &&String| names.iter().any(|name| matches_glob(pattern, name));
    if let Some(unknown_pattern) = args.metric.iter().find(|pattern| !is_known(pattern)) {
        let names = Vec::from_iter(names);
        let partial_matches =
            names.iter().copied().filter(|name| name.contains(unknown_pattern.as_str()));
        let nearest = partial_matches.min_by_key(|name| name.len());
        let hint = match nearest.or_else(|| api::document::closest_name(unknown_pattern, &names)) {
            Some(nearest) => format!("did you mean `{nearest}`?"),
            None => list_hint,
        };
        let message = output::sanitize(&format!("there is no metric `{unknown_pattern}`: {hint}"));
        return Err(CliError::new(ExitClass::NotFound, message));
    }

    match args.rank.filter(|_| runs.iter().all(|run| run.curves.is_empty())) {
        Some(rank) => {
            let message =
                format!("rank {rank} has none of these metrics: {list_hint}, with their ranks");
            Err(CliError::new(ExitClass::NotFound, message))
        }
        None => Ok(()),
    }
}

/// Warns about missing and recomputed points in a run's curves.
fn print_warnings(run: &RunCurves, shows_replaced_points: bool) {
    let name = &run.label;
    for gap in run.gaps.iter().take(MAX_PRINTED_GAPS) {
        let from = gap.from_ms.map(|ms| format!(" after {}", formats::format_timestamp(ms)));
        let to = gap.to_ms.map(|ms| format!(" before {}", formats::format_timestamp(ms)));
        let times = [from, to].into_iter().flatten().collect::<Vec<_>>().join(" and");
        let times = if times.is_empty() { times } else { format!(" ({} UTC)", times.trim()) };
        eprintln!("warning: {name}: {}{times}", output::sanitize(&gap.to_string()));
    }
    if let omitted_count @ 1.. = run.gaps.len().saturating_sub(MAX_PRINTED_GAPS) {
        eprintln!(
            "warning: {name}: {} more; --json lists all",
            api::format_count(omitted_count, "gap")
        );
    }

    if let Some(warning) = &run.warning {
        eprintln!("warning: {name}: {}", output::sanitize(warning));
    }
    if let Some(note) = formats::empty_run_note(run) {
        eprintln!("note: {name}: {note}");
    }

    let replaced_count: u64 = run.curves.iter().map(|curve| curve.replaced_count).sum();
    if replaced_count > 0 && !shows_replaced_points {
        let points = api::format_count(replaced_count, "point");
        eprintln!(
            "note: {name}: steps were recomputed after a restart; only --csv has the earlier {points}"
        );
    }

    let mut restarted_curves =
        run.curves.iter().filter(|it| !it.has_steps && it.generation_count > 1);
    if let Some(curve) = restarted_curves.find(|curve| !charts::is_periodic(run, curve)) {
        eprintln!(
            "note: {name}: `{}` has no steps, so work repeated after a restart appears in its curve twice",
            output::sanitize(&curve.metric)
        );
    }
}
