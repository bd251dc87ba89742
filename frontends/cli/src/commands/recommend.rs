//! `cluster recommend`: finds the cheapest way to deploy a model for a load.

mod samples;

use std::path::PathBuf;

use api::protocol::command::{ApplyRequest, Precondition};
use api::units::TimeSpan;
use api::{ExitClass, Name};
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::recommendation::{
    DeploymentSetting, LoadTestResult, Recommendation, RecommendationSpec,
};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::json;

use super::{models, record_lookup};
use crate::args::GlobalArgs;
use crate::context::ClusterAccess;
use crate::error::{CliError, Result};
use crate::plot::{AxisScale, Chart, ChartLine, PlotTarget, Point};
use crate::{follow, output};

/// With fewer requests than this, the 99th percentile is just the slowest request.
const MIN_REQUESTS: u64 = 100;

/// Arguments of `cluster recommend`.
#[derive(Debug, Args)]
pub struct Recommend {
    /// The model: NAME, NAME:VERSION or NAME@ALIAS.
    model: String,
    /// The 99th percentile latency limit, such as 50ms.
    #[arg(long, value_name = "TIME")]
    p99: Option<TimeSpan>,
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
    duration: TimeSpan,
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

/// Runs `cluster recommend`.
pub async fn recommend(global: &GlobalArgs, args: &Recommend) -> Result<()> {
    let plot_target = PlotTarget::from_file(args.plot.as_deref())?;
    let folder = plot_target.file().and_then(|file| file.parent());
    if let Some(folder) = folder.filter(|it| !it.as_os_str().is_empty() && !it.is_dir()) {
        return Err(CliError::usage(format!("--plot: there is no folder `{}`", folder.display())));
    }

    let (_, store, client) = ClusterAccess::find_and_connect(global).await?;
    let model = models::resolve_deployable_id(global, &client, &args.model).await?;
    let samples = match args.input.as_slice() {
        [] => samples::default_samples(&client, &store, &model).await?,
        files => samples::from_files(files, args.content_type.as_deref())?,
    };

    let mut settings = Vec::new();
    for (&replicas, &threads) in
        args.replicas.iter().flat_map(|a| args.threads.iter().map(move |b| (a, b)))
    {
        let with_batch_size = |&batch_size| DeploymentSetting {
            replicas,
            threads,
            batch_max: Some(batch_size),
            instance: None,
        };
        settings.extend(args.batch_max.iter().map(with_batch_size));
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
    spec.validate().map_err(CliError::usage)?;

    let name =
        args.name.clone().map_or_else(|| record_lookup::generate_name(&args.model, "load"), Ok)?;
    let request = ApplyRequest {
        expected: Precondition::Absent,
        ..ApplyRequest::new(Recommendation::NAME, name, json!(spec))
    };
    let id = client.apply_request::<Recommendation>(request).await?.id;

    let message = format!(
        "started recommendation `{id}`; `cluster follow {id}` shows its progress and result"
    );
    if args.detach {
        output::print_result(global, &json!({ "name": id }), &message);
        return Ok(());
    } else if !global.json {
        eprintln!("{message}");
    }
    watch(global, &client, &id, &plot_target).await
}

/// Shows the progress of a recommendation, and its result.
pub async fn watch(
    global: &GlobalArgs,
    client: &ClusterClient,
    id: &str,
    plot_target: &PlotTarget<'_>,
) -> Result<()> {
    let final_entry = follow::follow_record(client, Recommendation::NAME, id, global.json).await?;
    let RecordOf::<Recommendation> { spec, status, .. } =
        final_entry.record().map_err(|error| CliError::internal(error.to_string()))?;
    // Each entry of `costs` is `(test index, cost, measurement)`.
    let (costs, cost_unit) = LoadTestResult::costs(&status.tests);
    let deploy_command = status.best.map(|best| {
        format!("cluster deploy {} {}", spec.model, status.tests[best].setting.deploy_options())
    });

    if global.json {
        output::print_json(
            &json!({ "name": id, "model": spec.model, "tests": status.tests, "best": status.best, "command": deploy_command }),
        );
    } else if !costs.is_empty() {
        let rows = status.tests.iter().enumerate().map(|(index, test)| {
            test.cells(status.best == Some(index))
                .iter()
                .map(|it| output::sanitize(&output::truncate(it, 60)))
                .collect()
        });
        let header = LoadTestResult::HEADER.map(str::to_uppercase);
        output::print_table(&header.each_ref().map(String::as_str), rows.collect(), "");
    }
    if !costs.is_empty() && (!global.json || plot_target.file().is_some()) {
        plot_target.show(&[latency_chart(&spec, &status.tests, cost_unit)])?;
    }

    follow::record_outcome(&final_entry)?;
    if costs.iter().any(|(_, _, measurement)| measurement.requests < MIN_REQUESTS) {
        eprintln!(
            "warning: a test had fewer than {MIN_REQUESTS} requests, so its 99th percentile is unreliable: set a longer --duration"
        );
    }

    let hint = "try more replicas, or `cluster optimize` for a faster model";
    let deploy_command = deploy_command
        .ok_or_else(|| CliError::new(ExitClass::JobFailed, status.reason).with_hint(hint))?;
    if !global.json {
        output::print_line(&format!(
            "\nThe cheapest configuration that meets the targets: {deploy_command}"
        ));
    }
    Ok(())
}

/// Plots latency against cost, with one line per thread count and batch size, and one for the
/// latency limit.
fn latency_chart(spec: &RecommendationSpec, tests: &[LoadTestResult], cost_unit: &str) -> Chart {
    let mut lines = Vec::<ChartLine>::new();
    let mut costs = LoadTestResult::costs(tests).0;
    let new_point = |x, y| Point { x, y, precedes_gap: false };
    costs.sort_by(|(_, cost, _), (_, other_cost, _)| cost.total_cmp(other_cost));
    for (index, cost, measurement) in &costs {
        let DeploymentSetting { threads, batch_max, .. } = tests[*index].setting;
        let batch =
            batch_max.map(|batch_size| format!(", batches of {batch_size}")).unwrap_or_default();
        let label = format!("{}{batch}", api::format_count(threads, "thread"));
        let point = new_point(*cost, measurement.p99_ms);
        match lines.iter_mut().find(|line| line.label == label) {
            Some(line) => line.points.push(point),
            None => lines.push(ChartLine { label, colour: lines.len(), points: vec![point] }),
        }
    }

    if let Some(limit) = spec.p99 {
        let cheapest_and_dearest = costs.first().into_iter().chain(costs.last());
        let points = cheapest_and_dearest
            .map(|(_, cost, _)| new_point(*cost, limit.0.as_secs_f64() * 1e3))
            .collect();
        lines.push(ChartLine { label: "limit".into(), colour: lines.len(), points });
    }

    let title = "p99 latency (ms)".to_owned();
    Chart::new(title, cost_unit.into(), (AxisScale::Linear, AxisScale::Logarithmic), lines)
}
