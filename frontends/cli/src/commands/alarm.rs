//! `cluster alarm` manages CloudWatch-style alarms, which fire when a metric crosses a threshold.

use std::collections::BTreeMap;

use api::protocol::command::Precondition;
use api::units::TimeSpan;
use clap::{ArgGroup, Args, Subcommand};
use client::{ClusterClient, statistics};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::alarm::{
    Alarm, AlarmRecord, AlarmRule, AlarmSpec, AlarmState, AlarmVerdict, Comparison, Metric,
    MissingDataPolicy, Statistic, display_title, name_from_title,
};
use coordinator_core::kinds::endpoint::Endpoint;
use serde_json::json;

use super::{starter, table};
use crate::args::GlobalArgs;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::RecordReader;

/// Subcommands of `cluster alarm`.
#[derive(Debug, Subcommand)]
pub enum AlarmCommand {
    /// Create an alarm on an endpoint metric, a run metric or a custom metric.
    #[command(after_help = EXAMPLES)]
    Create(Box<CreateAlarmArgs>),
    /// List the alarms with their states.
    List,
    /// Show an alarm with its recent metric values and state changes.
    Show(AlarmNameArgs),
    /// Override an alarm's state, to test what it triggers. After 10 seconds, the metric determines
    /// the state again.
    Set(SetAlarmArgs),
    /// Delete an alarm.
    Delete(AlarmNameArgs),
}

const EXAMPLES: &str = "Examples:
  cluster alarm create slow --endpoint digits --metric ModelLatency --statistic p99 --above 50ms
  cluster alarm create errors --endpoint digits --metric Invocation5XXErrors --above 0.01 --periods 3 --breaches 2
  cluster alarm create diverged --run digits --metric train:loss --above 10
  cluster alarm create quiet --namespace shop --metric Orders --statistic Sum --below 1 --missing breaching";

/// Arguments of the subcommands that take only an alarm's name.
#[derive(Debug, Args)]
pub struct AlarmNameArgs {
    /// The alarm's name.
    name: String,
}

/// Arguments of `cluster alarm set`.
#[derive(Debug, Args)]
pub struct SetAlarmArgs {
    /// The alarm's name.
    name: String,
    /// The new state.
    #[arg(value_parser = table::enum_parser::<AlarmState>(&["OK", "ALARM", "INSUFFICIENT_DATA"]))]
    state: AlarmState,
    /// The reason to record for the change.
    #[arg(long, value_name = "TEXT", default_value = "a user has set it")]
    reason: String,
}

/// Arguments of `cluster alarm create`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").required(true).args(["endpoint", "run", "namespace"]))]
#[command(group = ArgGroup::new("threshold").required(true).args(["above", "at_least", "below", "at_most"]))]
pub struct CreateAlarmArgs {
    /// The alarm's name.
    name: String,
    /// The metric. Endpoint metrics have CloudWatch's names, such as ModelLatency or
    /// Invocation5XXErrors.
    #[arg(long, value_name = "NAME")]
    metric: String,
    /// The endpoint that reports the metric.
    #[arg(long, value_name = "NAME")]
    endpoint: Option<String>,
    /// Only this variant of the endpoint.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["run", "namespace"])]
    variant: Option<String>,
    /// The job, command or other run that reports the metric.
    #[arg(long, value_name = "NAME")]
    run: Option<String>,
    /// The namespace of a custom metric, as sent with CloudWatch's PutMetricData.
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// A dimension of the metric. May be repeated.
    #[arg(long, value_name = "NAME=VALUE")]
    dimension: Vec<String>,
    /// Average, Sum, Minimum, Maximum, SampleCount, or a percentile such as p99.
    #[arg(long, default_value = "Average")]
    statistic: Statistic,
    /// Values above this one breach the threshold. A latency can be a time, such as 50ms.
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    above: Option<String>,
    /// Like --above, but including this value.
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    at_least: Option<String>,
    /// Values below this one breach the threshold.
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    below: Option<String>,
    /// Like --below, but including this value.
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    at_most: Option<String>,
    /// The time over which the statistic is computed.
    #[arg(long, value_name = "TIME", default_value = "1m")]
    period: TimeSpan,
    /// Number of recent periods to evaluate.
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    periods: u32,
    /// How many of these periods must breach the threshold [default: all].
    #[arg(long, value_name = "NUMBER")]
    breaches: Option<u32>,
    /// How to treat a period without data.
    #[arg(long, default_value = "missing", value_parser = table::enum_parser::<MissingDataPolicy>(&["missing", "ignore", "breaching", "not-breaching"]))]
    missing: MissingDataPolicy,
    /// A description of the alarm.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Replace an existing alarm with this name, keeping its state and history.
    #[arg(long)]
    update: bool,
}

/// Runs a `cluster alarm` subcommand.
pub async fn execute(global: &GlobalArgs, command: AlarmCommand) -> Result<()> {
    let alarm = match command {
        AlarmCommand::List => return list_alarms(global).await,
        AlarmCommand::Show(args) => return show_alarm(global, &args.name).await,
        AlarmCommand::Delete(args) => {
            return starter::delete::<Alarm>(global, name_from_title(&args.name).to_string()).await;
        }
        AlarmCommand::Create(args) => create_alarm(&connect(global).await?, &args).await?,
        AlarmCommand::Set(SetAlarmArgs { name, state, reason }) => {
            let client = connect(global).await?;
            let name = client.record::<Alarm>(name_from_title(&name).as_str()).await?.name;
            client
                .apply_request::<Alarm>(
                    AlarmVerdict { state, reason, value: None }.into_request(name),
                )
                .await?
        }
    };

    output::print_result(global, &alarm, &describe_alarm(&alarm));
    Ok(())
}

fn describe_alarm(alarm: &AlarmRecord) -> String {
    let rule = alarm.spec.rule.as_ref().map(|rule| format!(" watches for {rule}, and"));
    output::sanitize(&format!(
        "alarm `{}`{} is {}",
        display_title(alarm),
        rule.unwrap_or_default(),
        Alarm::row(alarm).reason
    ))
}

fn metric_from_args(args: &CreateAlarmArgs) -> Result<Metric> {
    let mut dimensions = Vec::new();
    for pair in &args.dimension {
        let usage_error = || {
            CliError::usage(format!(
                "found --dimension {}, expected NAME=VALUE",
                output::sanitize(pair)
            ))
        };
        dimensions.push(pair.split_once('=').ok_or_else(usage_error)?);
    }

    let dimension_flags = [
        (Metric::ENDPOINT_DIMENSION, &args.endpoint),
        (Metric::VARIANT_DIMENSION, &args.variant),
        (Metric::JOB_DIMENSION, &args.run),
    ];
    dimensions.extend(
        dimension_flags.iter().filter_map(|(name, value)| Some((*name, value.as_deref()?))),
    );

    let namespace = match (&args.namespace, &args.run) {
        (Some(namespace), _) => namespace.as_str(),
        (_, Some(_)) => Metric::TRAINING_NAMESPACE,
        _ => match statistics::endpoint_metric_names().find(|(_, name)| *name == args.metric) {
            Some((namespace, _)) => namespace,
            None => {
                let names =
                    Vec::from_iter(statistics::endpoint_metric_names().map(|(_, name)| name));
                return Err(CliError::usage(api::document::unknown_name_message(
                    "metric",
                    &output::sanitize(&args.metric),
                    &names,
                )));
            }
        },
    };

    Ok(Metric::new(namespace, &args.metric, &dimensions))
}

/// Parses a number, or a duration, which is converted to the metric's unit.
fn parse_threshold(text: &str, metric: &Metric) -> Result<f64> {
    let units_per_ms = match statistics::metric_unit(metric) {
        "Microseconds" => Some(1e3),
        "Seconds" => Some(1e-3),
        _ => None,
    };
    let duration_in_units = text
        .parse::<TimeSpan>()
        .ok()
        .zip(units_per_ms)
        .map(|(time, units_per_ms)| time.as_millis() as f64 * units_per_ms);

    text.parse().ok().filter(|value: &f64| value.is_finite()).or(duration_in_units).ok_or_else(
        || {
            let duration_hint =
                if units_per_ms.is_some() { ", or a time such as 50ms" } else { "" };
            CliError::usage(format!(
                "found the threshold `{}`, expected a number{duration_hint}",
                output::sanitize(text)
            ))
        },
    )
}

async fn create_alarm(client: &ClusterClient, args: &CreateAlarmArgs) -> Result<AlarmRecord> {
    let metric = metric_from_args(args)?;
    let comparisons = [
        (Comparison::Above, &args.above),
        (Comparison::AtLeast, &args.at_least),
        (Comparison::Below, &args.below),
        (Comparison::AtMost, &args.at_most),
    ];
    let threshold_flag =
        comparisons.into_iter().find_map(|(comparison, text)| Some((comparison, text.as_deref()?)));
    // clap requires one of the threshold flags, so the fallback is never used.
    let (comparison, threshold_text) = threshold_flag.unwrap_or((Comparison::Above, ""));

    // Check the names, because an alarm on a misspelled endpoint or variant would never fire.
    if let Some(name) = &args.endpoint {
        let status = client.record::<Endpoint>(&name.to_lowercase()).await?.status;
        let names = Vec::from_iter(status.all_variants().map(|variant| variant.spec.name.as_str()));
        if let Some(variant) = args.variant.as_deref().filter(|variant| !names.contains(variant)) {
            return Err(CliError::usage(api::document::unknown_name_message(
                "variant",
                &output::sanitize(variant),
                &names,
            )));
        }
    }

    let rule = AlarmRule {
        threshold: parse_threshold(threshold_text, &metric)?,
        metric,
        statistic: args.statistic,
        period_seconds: args.period.as_millis().div_ceil(1_000),
        periods: args.periods,
        breaches: args.breaches,
        comparison,
        missing: args.missing,
        ignores_few_samples: false,
    };

    // The record name is derived from the user's name for the alarm, which is kept as the title if
    // the two differ.
    let name = name_from_title(&args.name);
    let description = args.description.clone().unwrap_or_default();
    let title = Some(args.name.clone()).filter(|title| title != name.as_str());
    let spec = AlarmSpec { title, description, rule: Some(rule), ..AlarmSpec::default() };
    let precondition = if args.update { Precondition::Any } else { Precondition::Absent };
    Ok(client.apply::<Alarm>(name, &spec, BTreeMap::new(), precondition).await?)
}

async fn list_alarms(global: &GlobalArgs) -> Result<()> {
    let mut alarms = starter::fetch_all::<Alarm>(global).await?;
    alarms.sort_by(|a, b| display_title(a).cmp(display_title(b)));

    let format_row = |alarm: &AlarmRecord| {
        let status = &alarm.status;
        let rule = alarm.spec.rule.as_ref().map(AlarmRule::to_string);
        let owner = alarm
            .parent
            .as_ref()
            .map(|parent| format!("set by the {} `{}`", parent.kind, parent.id));
        let reason = status
            .read_error
            .as_ref()
            .map_or(status.reason.clone(), |problem| format!("cannot read the metric: {problem}"));
        let condition = rule.or(owner).unwrap_or_default();
        vec![
            display_title(alarm).into(),
            status.state.to_string(),
            output::format_ago(status.changed_ms),
            condition,
            reason,
        ]
    };

    output::print_list_with_projects(
        global,
        &alarms,
        &["name", "state", "since", "watches for", "reason"],
        format_row,
        alarms.iter().map(|it| it.project()),
        "no alarms",
    );
    Ok(())
}

async fn show_alarm(global: &GlobalArgs, name: &str) -> Result<()> {
    let client = RecordReader::find(global).await?;
    let alarm = client.record::<Alarm>(name_from_title(name).as_str()).await?;

    let mut values = Vec::new();
    if let Some(rule) = &alarm.spec.rule {
        let periods = client.datapoints(&rule.query(api::now_ms())).await?;
        values.extend(periods.into_iter().map(|point| point.map(|point| point.value)));
    }

    if global.json {
        let mut document = json!(alarm);
        document["values"] = json!(values);
        output::print_json(&document);
        return Ok(());
    }

    output::print_line(&describe_alarm(&alarm));
    if !alarm.spec.description.is_empty() {
        output::print_line(&output::sanitize(&alarm.spec.description));
    }
    if let Some(AlarmRule { metric, .. }) = &alarm.spec.rule {
        // Show only the last 12 periods.
        let recent_values = values[values.len().saturating_sub(12)..].iter();
        let recent_values = Vec::from_iter(
            recent_values.map(|value| value.map_or("-".to_owned(), |it| metric.format_value(it))),
        );
        output::print_line(&format!("recent periods, oldest first: {}", recent_values.join(", ")));
    }

    let changes = alarm.status.history.iter().rev();
    let rows = changes.map(|change| {
        vec![output::format_ago(change.time_ms), change.to.to_string(), change.reason.clone()]
    });
    output::print_table(
        &["when", "state", "reason"],
        rows.collect(),
        "its state has not changed yet",
    );
    Ok(())
}
