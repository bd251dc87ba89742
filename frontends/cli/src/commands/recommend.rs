//! `cluster recommend`: finds the cheapest way to deploy a model for a load.

mod samples;

use std::path::PathBuf;

use api::protocol::command::{Apply, Expected};
use api::units::Span;
use api::{ExitClass, Name};
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::recommendation::{Recommendation, RecommendationSpec, Setting, Test};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::json;

use super::{models, named};
use crate::args::Global;
use crate::context::Access;
use crate::error::{CliError, Result};
use crate::plot::{Chart, Line, Point, Scale, Target};
use crate::{follow, output};

/// With fewer requests, the 99th percentile is the slowest one.
const REQUESTS_MIN: u64 = 100;

/// Arguments of `cluster recommend`.
#[derive(Debug, Args)]
pub struct Recommend {
    /// The model: NAME, NAME:VERSION or NAME@ALIAS.
    model: String,
    /// The 99th percentile latency limit, such as 50ms.
    #[arg(long, value_name = "TIME")]
    p99: Option<Span>,
    /// Requests per second [default: half of each setting's maximum throughput].
    #[arg(long, value_name = "NUMBER")]
    rate: Option<f64>,
    /// A file with one request; give several to send them in turn [default: requests captured by
    /// one of the model's endpoints, or a synthetic one for a built-in model].
    #[arg(long, short, value_name = "FILE")]
    input: Vec<PathBuf>,
    /// The content type of the requests [default: inferred from the file name].
    #[arg(long, value_name = "TYPE", requires = "input")]
    content_type: Option<String>,
    /// The replica counts to try.
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_value = "1,2,4")]
    replicas: Vec<u32>,
    /// The thread counts per replica to try.
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_value = "1,2")]
    threads: Vec<u32>,
    /// The maximum batch sizes to try.
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_value = "1,32")]
    batch_max: Vec<u32>,
    /// How long to load-test each setting.
    #[arg(long, value_name = "TIME", default_value = "5s")]
    duration: Span,
    /// Draw the chart into this file (.svg or .png) instead of the terminal.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// The name of the recommendation [default: the model's name with a random suffix].
    #[arg(long)]
    name: Option<Name>,
    /// Print the recommendation's name and return without waiting.
    #[arg(long, short, conflicts_with = "plot")]
    detach: bool,
}

/// `cluster recommend`.
pub async fn recommend(global: &Global, args: &Recommend) -> Result<()> {
    let target = Target::of(args.plot.as_deref())?;
    let folder = target.file().and_then(|file| file.parent());
    if let Some(folder) = folder.filter(|it| !it.as_os_str().is_empty() && !it.is_dir()) {
        return Err(CliError::usage(format!("--plot: there is no folder `{}`", folder.display())));
    }

    let (_, store, client) = Access::connected(global).await?;
    let model = models::deployable(global, &client, &args.model).await?;
    let samples = match args.input.as_slice() {
        [] => samples::usual(&client, &store, &model).await?,
        files => samples::of_files(files, args.content_type.as_deref())?,
    };

    let mut settings = Vec::new();
    for (&replicas, &threads) in
        args.replicas.iter().flat_map(|a| args.threads.iter().map(move |b| (a, b)))
    {
        let with = |&most| Setting { replicas, threads, batch_max: Some(most), instance: None };
        settings.extend(args.batch_max.iter().map(with));
    }

    let Recommend { rate, p99, duration, .. } = *args;
    let spec = RecommendationSpec {
        model: model.to_string(),
        settings,
        samples,
        rate,
        p99,
        p95: None,
        duration,
        request: None,
    };
    spec.check().map_err(CliError::usage)?;

    let name = args.name.clone().map_or_else(|| named::after(&args.model, "load"), Ok)?;
    let apply =
        Apply { expected: Expected::Absent, ..Apply::new(Recommendation::NAME, name, json!(spec)) };
    let id = client.applied::<Recommendation>(apply).await?.id;

    let text = format!(
        "started recommendation `{id}`; `cluster follow {id}` shows its progress and result"
    );
    if args.detach {
        output::result(global, &json!({ "name": id }), &text);
        return Ok(());
    } else if !global.json {
        eprintln!("{text}");
    }
    watch(global, &client, &id, &target).await
}

/// Shows the progress of a recommendation, and its result.
pub async fn watch(
    global: &Global,
    client: &ClusterClient,
    id: &str,
    target: &Target<'_>,
) -> Result<()> {
    let ended = follow::record(client, Recommendation::NAME, id, global.json).await?;
    let RecordOf::<Recommendation> { spec, status, .. } =
        ended.record().map_err(|error| CliError::internal(error.to_string()))?;
    let (costs, unit) = Test::costs(&status.tests);
    let command = status.best.map(|best| {
        format!("cluster deploy {} {}", spec.model, status.tests[best].setting.options())
    });

    if global.json {
        output::json(
            &json!({ "name": id, "model": spec.model, "tests": status.tests, "best": status.best, "command": command }),
        );
    } else if !costs.is_empty() {
        let rows = status.tests.iter().enumerate().map(|(at, test)| {
            test.cells(status.best == Some(at))
                .iter()
                .map(|it| output::cell(&output::clip(it, 60)))
                .collect()
        });
        let header = Test::HEADER.map(str::to_uppercase);
        output::table(&header.each_ref().map(String::as_str), rows.collect(), "");
    }
    if !costs.is_empty() && (!global.json || target.file().is_some()) {
        target.show(&[chart(&spec, &status.tests, unit)])?;
    }

    follow::outcome_of(&ended)?;
    if costs.iter().any(|(_, _, found)| found.requests < REQUESTS_MIN) {
        eprintln!(
            "warning: a test had fewer than {REQUESTS_MIN} requests, so its 99th percentile is a guess: give a longer --duration"
        );
    }

    let hint = "try more replicas, or `cluster optimize` for a faster model";
    let command = command
        .ok_or_else(|| CliError::new(ExitClass::JobFailed, status.reason).with_hint(hint))?;
    if !global.json {
        output::line(&format!("\nThe cheapest setting that is good enough: {command}"));
    }
    Ok(())
}

/// Plots latency against cost, with one line per thread count and batch size, and one for the
/// latency limit.
fn chart(spec: &RecommendationSpec, tests: &[Test], unit: &str) -> Chart {
    let (mut lines, mut costs) = (Vec::<Line>::new(), Test::costs(tests).0);
    let point = |x, y| Point { x, y, precedes_gap: false };
    costs.sort_by(|(_, cost, _), (_, other_cost, _)| cost.total_cmp(other_cost));
    for (at, cost, found) in &costs {
        let Setting { threads, batch_max, .. } = tests[*at].setting;
        let batch = batch_max.map(|most| format!(", batches of {most}")).unwrap_or_default();
        let label = format!("{}{batch}", api::count(threads, "thread"));
        let point = point(*cost, found.p99_ms);
        match lines.iter_mut().find(|line| line.label == label) {
            Some(line) => line.points.push(point),
            None => lines.push(Line { label, colour: lines.len(), points: vec![point] }),
        }
    }

    if let Some(limit) = spec.p99 {
        let ends = costs.first().into_iter().chain(costs.last());
        let points = ends.map(|(_, cost, _)| point(*cost, limit.0.as_secs_f64() * 1e3)).collect();
        lines.push(Line { label: "limit".into(), colour: lines.len(), points });
    }

    let title = "99th percentile of the latency, in ms".to_owned();
    Chart::new(title, unit.into(), (Scale::Linear, Scale::Logarithmic), lines)
}
