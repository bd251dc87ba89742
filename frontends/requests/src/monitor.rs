//! Monitors: their options, and the record that these describe.

mod program;

use api::Name;
use api::protocol::command::{Apply, Expected};
use api::records::Phase;
use api::spec::buckets::is_object;
use api::units::Span;
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::monitor::{Alert, Input, Monitor, MonitorSpec, Subject};
use serde_json::{Value, json};

pub use self::program::{Columns, Program};
use crate::error::{Error, Result};
use crate::options::one_of;

/// The default of [`Create::min_rows`].
pub const MIN_ROWS: u64 = 100;
const SUBJECTS: [&str; 4] = ["data", "quality", "bias", "attributions"];
const PROBLEMS: [(&str, &str); 3] = [
    ("binary", "BinaryClassification"),
    ("multiclass", "MulticlassClassification"),
    ("regression", "Regression"),
];

/// A monitor.
#[derive(Clone, Debug, Default, Args)]
pub struct Create {
    /// An endpoint that captures its requests; or the s3://BUCKET/PREFIX to which `cluster transform --capture` writes.
    pub endpoint: String,
    /// A table like the one on which the model was trained, as a path or as s3://bucket/key. For quality: one that it has
    /// not seen.
    #[arg(long, value_name = "URI")]
    pub baseline: String,
    /// The drift of the requests and the answers, the quality of the answers, their bias, or the drift of the columns that decide them.
    #[arg(long, default_value = "data", value_parser = one_of::<Subject>(&SUBJECTS))]
    pub watch: Subject,
    #[command(flatten)]
    #[allow(missing_docs, reason = "its fields are the options")]
    pub columns: Columns,
    /// For quality: what the model does [default: as the model says, or else a guess, which is reported].
    #[arg(long, value_parser = PROBLEMS.map(|(name, _)| name))]
    pub problem: Option<String>,
    /// The name of the monitor and of its alarm [default: ENDPOINT for data, else such as ENDPOINT-quality].
    #[arg(long)]
    pub name: Option<Name>,
    /// The time between two runs [default: 1h].
    #[arg(long, value_name = "TIME", conflicts_with = "cron")]
    pub every: Option<Span>,
    /// Or their times, as in a crontab, such as '0 6 * * *'.
    #[arg(long, value_name = "EXPRESSION")]
    pub cron: Option<String>,
    /// The time zone of --cron [default: UTC].
    #[arg(long, value_name = "ZONE", requires = "cron")]
    pub time_zone: Option<String>,
    /// A run with fewer rows checks nothing, and leaves them to the next one.
    #[arg(long, value_name = "N", default_value_t = MIN_ROWS)]
    pub min_rows: u64,
    /// Raise the alarm only while M of the last N runs have found violations, such as 2/3 [default: 1/1].
    #[arg(long, value_name = "M/N", value_parser = alert)]
    pub alarm_after: Option<Alert>,
    /// Start this pipeline when the alarm is raised: the name of a saved one, or its file.
    #[arg(long, value_name = "PIPELINE")]
    pub on_violation: Option<String>,
    /// How long after its request a label can arrive [default: 7d].
    #[arg(long, value_name = "TIME")]
    pub labels_within: Option<Span>,
    /// The folder to which labels are sent [default: s3://cohort/labels/ENDPOINT].
    #[arg(long, value_name = "S3_URI")]
    pub labels: Option<String>,
    /// The folder for the baseline and the reports, which are in ENDPOINT/MONITOR [default: s3://cohort/monitors].
    #[arg(long, value_name = "S3_URI")]
    pub output: Option<String>,
    /// Replace the monitor of this name, with a new baseline. It keeps its runs, and checks no request again.
    #[arg(long)]
    pub update: bool,
    /// Do not wait for the baseline.
    #[arg(long, short)]
    pub detach: bool,
}

fn alert(text: &str) -> Result<Alert, &'static str> {
    let numbers = text.split_once('/').and_then(|(m, n)| m.parse().ok().zip(n.parse().ok()));
    let (violations, of_last) = numbers.ok_or("expected two numbers, such as 2/3")?;
    Ok(Alert { violations, of_last })
}

/// The record of a monitor. `files`: how the addresses begin for which the user names no place.
pub fn apply(args: &Create, files: &str, on_violation: Option<Child>) -> Result<Apply> {
    let (subject, has_labels) = (args.watch, program::needs_labels(args.watch));
    let input = match is_object(&args.endpoint) {
        true => Input::Batches(args.endpoint.clone()),
        false => Input::Endpoint(args.endpoint.to_lowercase().parse()?),
    };
    let name = match (&args.name, input.endpoint(), subject) {
        (_, None, Subject::Quality | Subject::Bias | Subject::Attributions) => {
            return Err(Error::usage("of batch transforms, only the data can be watched"));
        }
        (Some(name), ..) | (_, Some(name), Subject::Data) => name.clone(),
        (_, Some(endpoint), _) => format!("{endpoint}-{}", subject.name()).parse()?,
        (None, None, _) => return Err(Error::usage("the monitor needs a name: add --name")),
    };
    if !has_labels && (args.labels.is_some() || args.labels_within.is_some()) {
        return Err(Error::usage("only --watch quality and --watch bias read labels"));
    }
    let problem = PROBLEMS.iter().find(|(name, _)| Some(*name) == args.problem.as_deref());
    let (baseline, check) =
        program::of_monitor(subject, &name, &args.baseline, &args.columns, problem.map(|it| it.1))?;
    let usual = || format!("{files}labels/{}", args.endpoint.to_lowercase());
    let output = args.output.clone().unwrap_or_else(|| format!("{files}monitors"));
    let command = check.with("min_rows", Some(args.min_rows)).command();
    let plain = MonitorSpec::new(subject, input, command, output);
    let spec = MonitorSpec {
        labels: has_labels.then(|| args.labels.clone().unwrap_or_else(usual)),
        labels_within: args.labels_within.unwrap_or(plain.labels_within),
        baseline: Some(baseline),
        asks_model: subject == Subject::Attributions,
        every: args.every.or(args.cron.is_none().then_some(Span::seconds(3_600))),
        cron: args.cron.clone(),
        time_zone: args.time_zone.clone(),
        alert: args.alarm_after.unwrap_or_default(),
        on_violation,
        renews_baseline: true,
        ..plain
    };
    spec.times().map_err(Error::usage)?;
    Ok(Apply::new(Monitor::NAME, name, json!(spec)))
}

/// What a new monitor may replace: one without a baseline must not be in the way of the corrected request.
pub async fn replaceable(client: &ClusterClient, name: &Name) -> Expected {
    let former = client.probing().record::<Monitor>(name.as_str()).await;
    let has_failed = former.is_ok_and(|it| it.status.phase == Phase::Failed);
    if has_failed { Expected::Any } else { Expected::Absent }
}

/// The change of an endpoint's setting `capture` that keeps its place, or else takes the usual one.
pub fn capture(percent: u32, files: &str) -> Value {
    json!({ "percent": percent, "first_uri": format!("{files}capture") })
}
