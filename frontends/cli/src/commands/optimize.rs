//! `cluster optimize` creates a faster version of a model with ONNX Runtime.

use api::Name;
use api::protocol::command::{ApplyRequest, Precondition};
use api::resources::TaskResources;
use api::spec::limit::TimeLimit;
use api::units::{ByteSize, TimeSpan};
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::optimization::{
    AcceptanceCriteria, KIND_OPTIMIZATION, Optimization, OptimizationSpec,
};
use serde_json::json;

use super::run::parse_tag;
use super::{models, record_lookup, table, transform};
use crate::args::GlobalArgs;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::{follow, output};

/// Arguments of `cluster optimize`, and the keys of `[optimize]`.
#[derive(Clone, Debug, Args)]
pub struct Optimize {
    /// The model: NAME, NAME:VERSION or NAME@ALIAS.
    model: String,
    /// Representative requests, as a path or s3://bucket/key: the rows of a CSV, JSON Lines,
    /// libsvm, NPY or NPZ file, or a folder with one file per request.
    #[arg(long, value_name = "URI")]
    data: String,
    /// Quantize to 8-bit integers. This speeds up neural networks and changes their predictions
    /// slightly.
    #[arg(long)]
    int8: bool,
    /// Where to find the labels, to compare accuracy too: a column name or number, a key, an array,
    /// or `folder` for each file's folder name.
    #[arg(long, value_name = "NAME", allow_negative_numbers = true)]
    label: Option<String>,
    /// Whether CSV data has a header row [default: yes if there are names above numbers].
    #[arg(long, value_parser = ["yes", "no"])]
    header: Option<String>,
    /// The content type of the requests [default: inferred from each file name].
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
    /// The content type of the responses [default: the model's choice].
    #[arg(long, value_name = "TYPE")]
    accept: Option<String>,
    /// The maximum number of requests to sample from the data [default: 1000].
    #[arg(long, value_name = "N")]
    rows: Option<u32>,
    /// How much a number in a response may differ, as a fraction of its range [default: 0.001, with
    /// --int8 0.1].
    #[arg(long, value_name = "SHARE")]
    tolerance: Option<f64>,
    /// The fraction of responses that must match the original model's [default: 1, with --int8
    /// 0.98].
    #[arg(long, value_name = "SHARE")]
    agreement: Option<f64>,
    /// How much accuracy may be lost [default: 0, with --int8 0.01].
    #[arg(long, value_name = "SHARE")]
    accuracy_loss: Option<f64>,
    /// The minimum speedup for a single request [default: 1.1].
    #[arg(long, value_name = "RATIO")]
    speedup: Option<f64>,
    /// The group in which to register the result as a new version [default: the model's group].
    #[arg(long, value_name = "NAME")]
    group: Option<Name>,
    /// The name of the optimisation [default: the model's name with a random suffix].
    #[arg(long)]
    name: Option<Name>,
    /// CPUs for the optimisation.
    #[arg(long)]
    cpus: Option<f64>,
    /// Memory for the optimisation, such as 2GiB.
    #[arg(long)]
    memory: Option<ByteSize>,
    /// Stop the optimisation after it has run this long.
    #[arg(long, value_name = "TIME")]
    max_time: Option<TimeSpan>,
    /// Give the optimisation and its result a tag.
    #[arg(long, value_name = "KEY=VALUE")]
    tag: Vec<String>,
    /// Print the optimisation's name and return without waiting.
    #[arg(long, short)]
    detach: bool,
}

/// Builds a pipeline step from an `[optimize]` table. `origin` locates the table in error messages.
pub fn parse_step(origin: &str, table: &toml::Table) -> Result<ChildSpec> {
    Ok(ChildSpec::Record(build_request(table::parse_options_with_model(
        origin, "optimize", table,
    )?)?))
}

fn build_request(args: Optimize) -> Result<ApplyRequest> {
    let name =
        args.name.map_or_else(|| record_lookup::generate_name(&args.model, "optimize"), Ok)?;
    let Optimize { rows, tolerance, agreement, accuracy_loss, speedup, cpus, memory, .. } = args;
    let has_resources = cpus.is_some() || memory.is_some();

    let spec = OptimizationSpec {
        model: args.model,
        group: args.group,
        compilation: None,
        data: transform::absolute_uri("data", &args.data)?,
        label: args.label,
        header: args.header.map(|text| text == "yes"),
        content_type: args.content_type,
        accept: args.accept,
        int8: args.int8,
        criteria: AcceptanceCriteria { rows, tolerance, agreement, accuracy_loss, speedup },
        resources: has_resources.then_some(TaskResources { cpus, memory, gpus: 0 }),
        limits: args.max_time.map(|time| (TimeLimit::Running, time)).into_iter().collect(),
    };
    spec.validate().map_err(CliError::usage)?;

    let tags = args.tag.iter().map(|text| parse_tag(text)).collect::<Result<_>>()?;
    let request = ApplyRequest::new(KIND_OPTIMIZATION, name, json!(spec));
    Ok(ApplyRequest { tags, expected: Precondition::Absent, ..request })
}

/// Runs `cluster optimize`.
pub async fn optimize(global: &GlobalArgs, args: &Optimize) -> Result<()> {
    let mut request = build_request(args.clone())?;
    let client = connect(global).await?;
    request.spec["model"] =
        json!(models::resolve_deployable_id(global, &client, &args.model).await?);
    let record = client.apply_request::<Optimization>(request).await?;

    if args.detach {
        let message =
            format!("started optimization `{0}`; `cluster follow {0}` waits for it", record.id);
        output::print_result(global, &record, &message);
        return Ok(());
    }
    watch(global, &client, &record.id).await
}

/// Returns whether `name` refers to an optimisation, and no later job or command has reused that
/// name.
pub async fn is_optimization_name(client: &ClusterClient, name: &str) -> Result<bool> {
    let Some(optimization) =
        record_lookup::none_unless_unavailable(client.record::<Optimization>(name).await)?
    else {
        return Ok(false);
    };
    let newest_workload = record_lookup::none_unless_unavailable(
        client.workload(api::records::KIND_WORKLOAD, name).await,
    )?;
    Ok(newest_workload
        .zip(optimization.status.command)
        .is_none_or(|(newest_workload, command_id)| newest_workload.id == command_id))
}

/// Waits for an optimisation and prints its result. Ctrl-C leaves the optimisation running.
pub async fn watch(global: &GlobalArgs, client: &ClusterClient, name: &str) -> Result<()> {
    let final_entry =
        follow::follow_or_detach(client, KIND_OPTIMIZATION, name, global.json, "waits for it")
            .await?;
    let record: RecordOf<Optimization> =
        final_entry.record().map_err(|error| CliError::internal(error.to_string()))?;

    let status = &record.status;
    if !global.json && !status.metrics.is_empty() {
        let format_row = |(metric_name, original, optimized): (&str, f64, f64)| {
            vec![
                metric_name.to_owned(),
                api::display::format_metric(original),
                api::display::format_metric(optimized),
            ]
        };
        output::print_table(
            &["", "original", "optimised"],
            status.metric_comparisons().map(format_row).collect(),
            "",
        );
        status.describe_agreement().inspect(|text| output::print_line(text));
    }

    follow::record_outcome(&final_entry).map_err(|error| match status.command {
        Some(_) => {
            error.with_hint(format!("nothing was registered; `cluster logs {name}` shows details"))
        }
        None => error,
    })?;

    let group = match &record.spec.group {
        Some(group) => client.model_group_by_name(group).await?,
        None => None,
    };
    let next_step = match (&status.version, group.is_some_and(|it| it.spec.requires_approval)) {
        (Some(version), true) => format!("; `cluster approve {version}` allows its deployment"),
        (Some(version), false) => format!("; `cluster deploy {version}` serves it"),
        (None, _) => String::new(),
    };
    output::print_result(global, &record, &format!("{}{next_step}", status.reason));
    Ok(())
}
