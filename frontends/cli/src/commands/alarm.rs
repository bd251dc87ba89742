//! `cluster alarm` manages CloudWatch-style alarms, which fire when a metric crosses a threshold.

use std::collections::BTreeMap;

use api::protocol::command::Expected;
use api::units::Span;
use clap::{ArgGroup, Args, Subcommand};
use client::{ClusterClient, statistics};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::alarm::{
    Alarm, AlarmRecord, AlarmSpec, Comparison, Metric, Missing, Rule, State, Statistic, Verdict,
    name_of, title,
};
use coordinator_core::kinds::endpoint::Endpoint;
use serde_json::json;

use super::{starter, table};
use crate::args::Global;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::Reader;

/// Subcommands of `cluster alarm`.
#[derive(Debug, Subcommand)]
pub enum AlarmCommand {
    /// Create an alarm on an endpoint metric, a run metric or a custom metric.
    #[command(after_help = EXAMPLES)]
    Create(Box<Create>),
    /// List the alarms with their states.
    List,
    /// Show an alarm with its recent metric values and state changes.
    Show(Named),
    /// Override an alarm's state, to test what it triggers. After 10 seconds, the metric determines
    /// the state again.
    Set(Set),
    /// Delete an alarm.
    Delete(Named),
}

const EXAMPLES: &str = "Examples:
  cluster alarm create slow --endpoint digits --metric ModelLatency --statistic p99 --above 50ms
  cluster alarm create errors --endpoint digits --metric Invocation5XXErrors --above 0.01 --periods 3 --breaches 2
  cluster alarm create diverged --run digits --metric train:loss --above 10
  cluster alarm create quiet --namespace shop --metric Orders --statistic Sum --below 1 --missing breaching";

/// Arguments of the subcommands that take only an alarm's name.
#[derive(Debug, Args)]
pub struct Named {
    /// The alarm's name.
    name: String,
}

/// Arguments of `cluster alarm set`.
#[derive(Debug, Args)]
pub struct Set {
    /// The alarm's name.
    name: String,
    /// The new state.
    #[arg(value_parser = table::one_of::<State>(&["OK", "ALARM", "INSUFFICIENT_DATA"]))]
    state: State,
    /// The reason to record for the change.
    #[arg(long, value_name = "TEXT", default_value = "a user has set it")]
    reason: String,
}

/// Arguments of `cluster alarm create`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").required(true).args(["endpoint", "run", "namespace"]))]
#[command(group = ArgGroup::new("threshold").required(true).args(["above", "at_least", "below", "at_most"]))]
pub struct Create {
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
    period: Span,
    /// Number of recent periods to evaluate.
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    periods: u32,
    /// How many of these periods must breach the threshold [default: all].
    #[arg(long, value_name = "NUMBER")]
    breaches: Option<u32>,
    /// How to treat a period without data.
    #[arg(long, default_value = "missing", value_parser = table::one_of::<Missing>(&["missing", "ignore", "breaching", "not-breaching"]))]
    missing: Missing,
    /// A description of the alarm.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Replace an existing alarm with this name, keeping its state and history.
    #[arg(long)]
    update: bool,
}

/// Runs a `cluster alarm` subcommand.
pub async fn execute(global: &Global, command: AlarmCommand) -> Result<()> {
    let alarm = match command {
        AlarmCommand::List => return list(global).await,
        AlarmCommand::Show(it) => return show(global, &it.name).await,
        AlarmCommand::Delete(it) => {
            return starter::delete::<Alarm>(global, name_of(&it.name).to_string()).await;
        }
        AlarmCommand::Create(args) => create(&connect(global).await?, &args).await?,
        AlarmCommand::Set(Set { name, state, reason }) => {
            let client = connect(global).await?;
            let name = client.record::<Alarm>(name_of(&name).as_str()).await?.name;
            client.applied::<Alarm>(Verdict { state, reason, value: None }.of(name)).await?
        }
    };

    output::result(global, &alarm, &sentence(&alarm));
    Ok(())
}

fn sentence(alarm: &AlarmRecord) -> String {
    let rule = alarm.spec.rule.as_ref().map(|rule| format!(" watches for {rule}, and"));
    output::cell(&format!(
        "alarm `{}`{} is {}",
        title(alarm),
        rule.unwrap_or_default(),
        Alarm::row(alarm).reason
    ))
}

fn metric(args: &Create) -> Result<Metric> {
    let mut dimensions = Vec::new();
    for pair in &args.dimension {
        let wrong = || {
            CliError::usage(format!(
                "found --dimension {}, expected NAME=VALUE",
                output::cell(pair)
            ))
        };
        dimensions.push(pair.split_once('=').ok_or_else(wrong)?);
    }

    let named = [
        (Metric::ENDPOINT, &args.endpoint),
        (Metric::VARIANT, &args.variant),
        (Metric::JOB, &args.run),
    ];
    dimensions.extend(named.iter().filter_map(|(name, value)| Some((*name, value.as_deref()?))));

    let namespace = match (&args.namespace, &args.run) {
        (Some(namespace), _) => namespace.as_str(),
        (_, Some(_)) => Metric::TRAINING,
        _ => match statistics::of_endpoints().find(|(_, name)| *name == args.metric) {
            Some((namespace, _)) => namespace,
            None => {
                let names = Vec::from_iter(statistics::of_endpoints().map(|(_, name)| name));
                return Err(CliError::usage(api::document::unknown(
                    "metric",
                    &output::cell(&args.metric),
                    &names,
                )));
            }
        },
    };

    Ok(Metric::new(namespace, &args.metric, &dimensions))
}

/// Parses a number, or a duration, which is converted to the metric's unit.
fn threshold(text: &str, metric: &Metric) -> Result<f64> {
    let per_ms = match statistics::unit(metric) {
        "Microseconds" => Some(1e3),
        "Seconds" => Some(1e-3),
        _ => None,
    };
    let time = text
        .parse::<Span>()
        .ok()
        .zip(per_ms)
        .map(|(time, per_ms)| time.as_millis() as f64 * per_ms);

    text.parse().ok().filter(|value: &f64| value.is_finite()).or(time).ok_or_else(|| {
        let or_time = if per_ms.is_some() { ", or a time such as 50ms" } else { "" };
        CliError::usage(format!(
            "found the threshold `{}`, expected a number{or_time}",
            output::cell(text)
        ))
    })
}

async fn create(client: &ClusterClient, args: &Create) -> Result<AlarmRecord> {
    let metric = metric(args)?;
    let comparisons = [
        (Comparison::Above, &args.above),
        (Comparison::AtLeast, &args.at_least),
        (Comparison::Below, &args.below),
        (Comparison::AtMost, &args.at_most),
    ];
    let given =
        comparisons.into_iter().find_map(|(comparison, text)| Some((comparison, text.as_deref()?)));
    let (comparison, text) = given.unwrap_or((Comparison::Above, ""));

    // Check the names, because an alarm on a misspelled endpoint or variant would never fire.
    if let Some(name) = &args.endpoint {
        let status = client.record::<Endpoint>(&name.to_lowercase()).await?.status;
        let names = Vec::from_iter(status.all_variants().map(|variant| variant.spec.name.as_str()));
        if let Some(variant) = args.variant.as_deref().filter(|variant| !names.contains(variant)) {
            return Err(CliError::usage(api::document::unknown(
                "variant",
                &output::cell(variant),
                &names,
            )));
        }
    }

    let rule = Rule {
        threshold: threshold(text, &metric)?,
        metric,
        statistic: args.statistic,
        period_seconds: args.period.as_millis().div_ceil(1_000),
        periods: args.periods,
        breaches: args.breaches,
        comparison,
        missing: args.missing,
        ignores_few_samples: false,
    };

    let (name, description) = (name_of(&args.name), args.description.clone().unwrap_or_default());
    let title = Some(args.name.clone()).filter(|title| title != name.as_str());
    let spec = AlarmSpec { title, description, rule: Some(rule), ..AlarmSpec::default() };
    let expected = if args.update { Expected::Any } else { Expected::Absent };
    Ok(client.apply::<Alarm>(name, &spec, BTreeMap::new(), expected).await?)
}

async fn list(global: &Global) -> Result<()> {
    let mut all = starter::all::<Alarm>(global).await?;
    all.sort_by(|a, b| title(a).cmp(title(b)));

    let row = |alarm: &AlarmRecord| {
        let (status, rule) = (&alarm.status, alarm.spec.rule.as_ref().map(Rule::to_string));
        let owner = alarm.parent.as_ref().map(|it| format!("set by the {} `{}`", it.kind, it.id));
        let reason = status
            .problem
            .as_ref()
            .map_or(status.reason.clone(), |why| format!("cannot read the metric: {why}"));
        let watches = rule.or(owner).unwrap_or_default();
        vec![
            title(alarm).into(),
            status.state.to_string(),
            output::ago(status.changed_ms),
            watches,
            reason,
        ]
    };

    output::list_of_projects(
        global,
        &all,
        &["name", "state", "since", "watches for", "reason"],
        row,
        all.iter().map(|it| it.project()),
        "no alarms",
    );
    Ok(())
}

async fn show(global: &Global, name: &str) -> Result<()> {
    let client = Reader::find(global).await?;
    let alarm = client.record::<Alarm>(name_of(name).as_str()).await?;

    let mut values = Vec::new();
    if let Some(rule) = &alarm.spec.rule {
        let periods = client.datapoints(&rule.reading(api::now_ms())).await?;
        values.extend(periods.into_iter().map(|point| point.map(|point| point.value)));
    }

    if global.json {
        let mut document = json!(alarm);
        document["values"] = json!(values);
        output::json(&document);
        return Ok(());
    }

    output::line(&sentence(&alarm));
    if !alarm.spec.description.is_empty() {
        output::line(&output::cell(&alarm.spec.description));
    }
    if let Some(Rule { metric, .. }) = &alarm.spec.rule {
        let last = values[values.len().saturating_sub(12)..].iter();
        let last =
            Vec::from_iter(last.map(|value| value.map_or("-".to_owned(), |it| metric.shown(it))));
        output::line(&format!("the last periods, the oldest first: {}", last.join(", ")));
    }

    let changes = alarm.status.history.iter().rev();
    let rows =
        changes.map(|it| vec![output::ago(it.time_ms), it.to.to_string(), it.reason.clone()]);
    output::table(&["when", "state", "reason"], rows.collect(), "its state has not changed yet");
    Ok(())
}
