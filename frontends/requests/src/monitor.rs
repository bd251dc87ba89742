//! The options for creating a monitor, and the request built from them.

mod program;

use std::num::NonZeroU32;

use api::Name;
use api::protocol::command::{ApplyRequest, Precondition};
use api::records::Phase;
use api::spec::buckets::is_object_uri;
use api::units::TimeSpan;
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::monitor::{
    AlertThreshold, Monitor, MonitorInput, MonitorSpec, MonitorSubject,
};
use serde_json::{Value, json};

pub use self::program::{AnalysisCommand, ColumnArgs};
use crate::error::{RequestError, Result};
use crate::options::enum_parser;

/// The default for [`CreateMonitorArgs::min_rows`].
pub const DEFAULT_MIN_ROWS: u64 = 100;
const SUBJECTS: [&str; 4] = ["data", "quality", "bias", "attributions"];
const PROBLEM_TYPES: [(&str, &str); 3] = [
    ("binary", "BinaryClassification"),
    ("multiclass", "MulticlassClassification"),
    ("regression", "Regression"),
];

/// Options for creating a monitor.
#[derive(Clone, Debug, Default, Args)]
pub struct CreateMonitorArgs {
    /// An endpoint that captures its requests, or the s3://BUCKET/PREFIX that
    /// `cluster transform --capture` writes to.
    pub endpoint: String,
    /// A table like the model's training data, as a path or s3://bucket/key. For quality, use data
    /// that the model has not seen.
    #[arg(long, value_name = "URI")]
    pub baseline: String,
    /// The encoding of the baseline, such as cp1252 [default: UTF-8].
    #[arg(long, value_name = "NAME")]
    pub encoding: Option<String>,
    /// The sheet to read, if the baseline is a workbook with several.
    #[arg(long, value_name = "NAME")]
    pub sheet: Option<String>,
    /// Whether the baseline has a header row. Needed if all its cells are strings, and none is the
    /// name of a known column.
    #[arg(long, value_parser = ["yes", "no"])]
    pub header: Option<String>,
    /// For data: split the baseline among N processes, on different hosts if possible. More than
    /// one needs Java [default: 1].
    #[arg(long, value_name = "N")]
    pub ranks: Option<NonZeroU32>,
    /// The property to monitor: drift in requests and responses, prediction quality, bias, or drift
    /// in feature attributions.
    #[arg(long, default_value = "data", value_parser = enum_parser::<MonitorSubject>(&SUBJECTS))]
    pub watch: MonitorSubject,
    #[command(flatten)]
    #[allow(missing_docs, reason = "its fields are the options")]
    pub columns: ColumnArgs,
    /// For quality: the problem type [default: from the model, or else guessed and reported].
    #[arg(long, value_parser = PROBLEM_TYPES.map(|(name, _)| name))]
    pub problem: Option<String>,
    /// The name of the monitor and its alarm [default: ENDPOINT for data, otherwise a name such as
    /// ENDPOINT-quality].
    #[arg(long)]
    pub name: Option<Name>,
    /// The interval between runs [default: 1h].
    #[arg(long, value_name = "TIME", conflicts_with = "cron")]
    pub every: Option<TimeSpan>,
    /// A cron schedule for the runs instead of an interval, such as '0 6 * * *'.
    #[arg(long, value_name = "EXPRESSION")]
    pub cron: Option<String>,
    /// The time zone of --cron [default: UTC].
    #[arg(long, value_name = "ZONE", requires = "cron")]
    pub time_zone: Option<String>,
    /// A run with fewer rows skips its check and leaves the rows to the next run.
    #[arg(long, value_name = "N", default_value_t = DEFAULT_MIN_ROWS)]
    pub min_rows: u64,
    /// Raise the alarm only while M of the last N runs have found violations, such as 2/3 [default: 1/1].
    #[arg(long, value_name = "M/N", value_parser = parse_alert)]
    pub alarm_after: Option<AlertThreshold>,
    /// Start this pipeline when the alarm is raised: a saved pipeline's name, or a pipeline file.
    #[arg(long, value_name = "PIPELINE")]
    pub on_violation: Option<String>,
    /// How long after its request a label can arrive [default: 7d].
    #[arg(long, value_name = "TIME")]
    pub labels_within: Option<TimeSpan>,
    /// The folder to which labels are sent [default: s3://cohort/labels/ENDPOINT].
    #[arg(long, value_name = "S3_URI")]
    pub labels: Option<String>,
    /// The folder for the baseline and reports, which are written under ENDPOINT/MONITOR [default:
    /// s3://cohort/monitors].
    #[arg(long, value_name = "S3_URI")]
    pub output: Option<String>,
    /// Replace the monitor with this name and recompute its baseline. Past runs are retained, and
    /// no request is checked twice.
    #[arg(long)]
    pub update: bool,
    /// Do not wait for the baseline.
    #[arg(long, short)]
    pub detach: bool,
}

fn parse_alert(text: &str) -> Result<AlertThreshold, &'static str> {
    let numbers = text.split_once('/').and_then(|(m, n)| m.parse().ok().zip(n.parse().ok()));
    let (violations, of_last) = numbers.ok_or("expected two numbers, such as 2/3")?;
    Ok(AlertThreshold { violations, of_last })
}

/// Builds the request that creates a monitor. `default_bucket_uri` is the prefix for locations that
/// the user does not specify.
pub fn build_request(
    args: &CreateMonitorArgs,
    default_bucket_uri: &str,
    on_violation: Option<ChildSpec>,
) -> Result<ApplyRequest> {
    let subject = args.watch;
    let uses_labels = program::needs_labels(args.watch);
    let input = match is_object_uri(&args.endpoint) {
        true => MonitorInput::Batches(args.endpoint.clone()),
        false => MonitorInput::Endpoint(args.endpoint.to_lowercase().parse()?),
    };
    let name = match (&args.name, input.endpoint(), subject) {
        (
            _,
            None,
            MonitorSubject::Quality | MonitorSubject::Bias | MonitorSubject::Attributions,
        ) => {
            return Err(RequestError::usage(
                "for batch transforms, only the data can be monitored",
            ));
        }
        (Some(name), ..) | (_, Some(name), MonitorSubject::Data) => name.clone(),
        (_, Some(endpoint), _) => format!("{endpoint}-{}", subject.name()).parse()?,
        (None, None, _) => return Err(RequestError::usage("the monitor needs a name: add --name")),
    };

    if !uses_labels && (args.labels.is_some() || args.labels_within.is_some()) {
        return Err(RequestError::usage("only --watch quality and --watch bias read labels"));
    }

    let problem = PROBLEM_TYPES.iter().find(|(name, _)| Some(*name) == args.problem.as_deref());
    let (mut baseline, check_command) = program::build_monitor_commands(
        subject,
        &name,
        &args.baseline,
        &args.columns,
        problem.map(|it| it.1),
    )?;
    for (name, value) in [
        ("dataset_encoding", &args.encoding),
        ("dataset_sheet", &args.sheet),
        ("dataset_header", &args.header),
    ] {
        baseline.command.environment.extend(value.clone().map(|value| (name.to_owned(), value)));
    }
    let ranks = args.ranks.unwrap_or(NonZeroU32::MIN);
    if ranks.get() > 1 && subject != MonitorSubject::Data {
        return Err(RequestError::usage(
            "--ranks is only for --watch data: the other baselines send their rows to the model",
        ));
    }
    baseline.command.partition_over(ranks, None);

    let default_labels_uri =
        || format!("{default_bucket_uri}labels/{}", args.endpoint.to_lowercase());
    let output = args.output.clone().unwrap_or_else(|| format!("{default_bucket_uri}monitors"));
    let command = check_command.with_env("min_rows", Some(args.min_rows)).into_spec();
    let defaults = MonitorSpec::new(subject, input, command, output);

    let spec = MonitorSpec {
        labels: uses_labels.then(|| args.labels.clone().unwrap_or_else(default_labels_uri)),
        labels_within: args.labels_within.unwrap_or(defaults.labels_within),
        baseline: Some(baseline),
        queries_model: subject == MonitorSubject::Attributions,
        every: args.every.or(args.cron.is_none().then_some(TimeSpan::seconds(3_600))),
        cron: args.cron.clone(),
        time_zone: args.time_zone.clone(),
        alert: args.alarm_after.unwrap_or_default(),
        on_violation,
        renews_baseline: true,
        ..defaults
    };

    spec.parse_schedule().map_err(RequestError::usage)?;
    Ok(ApplyRequest::new(Monitor::NAME, name, json!(spec)))
}

/// Returns the precondition for creating a monitor. A monitor whose baseline failed may be
/// replaced, so that it does not block the corrected request.
pub async fn creation_precondition(client: &ClusterClient, name: &Name) -> Precondition {
    let existing_monitor = client.for_name_check().record::<Monitor>(name.as_str()).await;
    let has_failed = existing_monitor.is_ok_and(|it| it.status.phase == Phase::Failed);
    if has_failed { Precondition::Any } else { Precondition::Absent }
}

/// Builds an update for an endpoint's `capture` setting. An existing capture location is retained;
/// otherwise the default is used.
pub fn capture_setting(percent: u32, default_bucket_uri: &str) -> Value {
    json!({ "percent": percent, "first_uri": format!("{default_bucket_uri}capture") })
}
