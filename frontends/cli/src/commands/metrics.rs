//! `cluster metrics`: the curves of runs as a table, as CSV or JSON, or as charts.

mod charts;
mod formats;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use api::ExitClass;
use api::records::KIND_ENDPOINT;
use clap::{Args, ValueEnum};
use history::curves::{Detail, Part, Run, Selection, THINNED_MIN, matches};

use super::logs::{Until, parse_lines, parse_time};
use crate::args::Global;
use crate::error::{CliError, Result};
use crate::output;
use crate::plot::Target;
use crate::reader::Reader;

/// Most gaps of a run that are printed as text.
const GAPS_MAX: usize = 10;

/// `cluster metrics`.
#[derive(Debug, Args)]
pub struct Metrics {
    /// Names or ids of runs, or names of endpoints.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// The names are those of endpoints, even if jobs have the same ones.
    #[arg(long)]
    endpoint: bool,
    /// Only this metric; `*` stands for any text, as in 'validation:*'. Can be repeated.
    #[arg(short, long)]
    metric: Vec<String>,
    /// Only this rank or replica.
    #[arg(long)]
    rank: Option<u32>,
    /// Only these steps, such as 100..200, 100.. or ..200.
    #[arg(long, value_name = "FIRST..LAST", value_parser = parse_lines)]
    steps: Option<RangeInclusive<u64>>,
    /// Begin at this time: `10m` (ago), `14:30` or `2026-03-01T14:30`. Without an offset it is UTC.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_time(text, api::now_ms()))]
    since: Option<u64>,
    /// End before this time.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| Until::parse(text, api::now_ms()))]
    until: Option<Until>,
    /// Draw the curves in the terminal, or to a file that ends with .svg or .png.
    #[arg(long, value_name = "FILE", conflicts_with = "csv")]
    plot: Option<Option<PathBuf>>,
    /// The x axis of charts [default: time for endpoints and `system:*`, otherwise step].
    #[arg(short, long, value_name = "AXIS", requires = "plot")]
    x_axis: Option<XAxis>,
    /// Give charts a logarithmic y axis.
    #[arg(long, requires = "plot")]
    log: bool,
    /// Print every point as CSV, also those of steps that were computed again.
    #[arg(long)]
    csv: bool,
    /// With --csv or --json: the points of each curve, `all` or thinned to at most this number.
    #[arg(long, value_name = "N", value_parser = points, conflicts_with = "plot")]
    points: Option<Detail>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum XAxis {
    /// The step, or the number of the point if a metric has no steps.
    Step,
    /// The time since the run started.
    Time,
}

fn points(text: &str) -> Result<Detail, String> {
    match text.parse() {
        Ok(count @ THINNED_MIN..) => Ok(Detail::Thinned(count)),
        _ if text == "all" => Ok(Detail::Surviving),
        _ => Err(format!("expected `all`, or a number from {THINNED_MIN} on")),
    }
}

/// Runs the command.
pub async fn show(global: &Global, args: &Metrics) -> Result<()> {
    let target = args.plot.as_ref().map(|file| Target::of(file.as_deref())).transpose()?;
    if global.json && (args.csv || matches!(args.plot, Some(None))) {
        return Err(CliError::usage(
            "--json cannot be combined with --csv, or with --plot without a file",
        ));
    }
    if args.points.is_some() && !args.csv && !global.json {
        return Err(CliError::usage("--points needs --csv or --json"));
    }
    let otherwise = if args.csv { Detail::Everything } else { Detail::Figures };
    let client = Reader::find(global).await?;
    let selection = Selection {
        skips_earlier: false,
        runs: args.names.clone(),
        kind: args.endpoint.then(|| KIND_ENDPOINT.to_owned()),
        metrics: args.metric.clone(),
        rank: args.rank,
        steps: args.steps.clone().map(RangeInclusive::into_inner).unzip(),
        times_ms: (args.since, args.until.map(|until| until.after(args.since).saturating_sub(1))),
        detail: target.as_ref().map(Target::detail).or(args.points).unwrap_or(otherwise),
        is_stopped: !client.is_live(),
        keeps_steps: false,
    };
    let runs = match args.csv {
        true => {
            let (mut runs, mut csv) = (Vec::<Run>::new(), formats::Csv::default());
            let print = |mut part| {
                if let (Part::Curve(curve), Some(run)) = (&mut part, runs.last()) {
                    csv.print(run, curve);
                    curve.points = Vec::new();
                }
                part.add_to(&mut runs);
            };
            client.read_metrics(&selection, print).await?;
            check(args, &runs)?;
            csv.finish();
            runs
        }
        false => client.metrics(&selection).await?,
    };
    drop(client);
    check(args, &runs)?;
    match &target {
        Some(target) => target.draw(global, args, &runs)?,
        None if global.json => {
            runs.iter().for_each(|run| formats::json(run, args.points.is_some()))
        }
        None if !args.csv => formats::table(&runs),
        None => {}
    }
    if !global.json || target.is_some() {
        runs.iter().for_each(|run| warn(run, args.csv));
    }
    Ok(())
}

/// Refuses a metric or a rank that none of the runs has.
fn check(args: &Metrics, runs: &[Run]) -> Result<()> {
    let names: BTreeSet<&str> = runs.iter().flat_map(|run| &run.names).map(|it| &**it).collect();
    if names.is_empty() {
        return Ok(());
    }
    let all = format!("`cluster metrics {}` lists them", args.names[0]);
    let is_known = |pattern: &&String| names.iter().any(|name| matches(pattern, name));
    if let Some(unknown) = args.metric.iter().find(|pattern| !is_known(pattern)) {
        let names = Vec::from_iter(names);
        let containing = names.iter().copied().filter(|name| name.contains(unknown.as_str()));
        let nearest = containing.min_by_key(|name| name.len());
        let hint = match nearest.or_else(|| api::document::nearest(unknown, &names)) {
            Some(nearest) => format!("did you mean `{nearest}`?"),
            None => all,
        };
        let text = output::cell(&format!("there is no metric `{unknown}`: {hint}"));
        return Err(CliError::new(ExitClass::NotFound, text));
    }
    match args.rank.filter(|_| runs.iter().all(|run| run.curves.is_empty())) {
        Some(rank) => {
            let text = format!("rank {rank} has none of these metrics: {all}, with their ranks");
            Err(CliError::new(ExitClass::NotFound, text))
        }
        None => Ok(()),
    }
}

/// Says what the curves of a run lack.
fn warn(run: &Run, has_replaced: bool) {
    let name = &run.label;
    for gap in run.gaps.iter().take(GAPS_MAX) {
        let from = gap.from_ms.map(|ms| format!(" after {}", formats::clock(ms)));
        let to = gap.to_ms.map(|ms| format!(" before {}", formats::clock(ms)));
        let times = [from, to].into_iter().flatten().collect::<Vec<_>>().join(" and");
        let times = if times.is_empty() { times } else { format!(" ({} UTC)", times.trim()) };
        eprintln!("warning: {name}: {}{times}", output::cell(&gap.to_string()));
    }
    if let more @ 1.. = run.gaps.len().saturating_sub(GAPS_MAX) {
        eprintln!("warning: {name}: {} more; --json lists all", api::count(more, "gap"));
    }
    if let Some(warning) = &run.warning {
        eprintln!("warning: {name}: {}", output::cell(warning));
    }
    if let Some(note) = formats::note(run) {
        eprintln!("note: {name}: {note}");
    }
    let replaced: u64 = run.curves.iter().map(|curve| curve.replaced).sum();
    if replaced > 0 && !has_replaced {
        let points = api::count(replaced, "point");
        eprintln!(
            "note: {name}: steps were computed again after a restart; only --csv has the earlier {points}"
        );
    }
    let mut mixed = run.curves.iter().filter(|it| !it.has_steps && it.generations > 1);
    if let Some(curve) = mixed.find(|curve| !charts::is_periodic(run, curve)) {
        eprintln!(
            "note: {name}: `{}` has no steps, so work that was repeated after a restart is in its curve twice",
            output::cell(&curve.metric)
        );
    }
}
