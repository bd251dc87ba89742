//! CloudWatch's operations on alarms. They are records of the kind `alarm`.

use api::protocol::command::Expected;
use api::protocol::query::Query;
use client::Optional;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::alarm::{
    Actions, Alarm, AlarmRecord, AlarmSpec, Comparison, Missing, Rule, Statistic, Verdict, name_of,
    title,
};
use serde_json::{Value, json};

use super::{items, metric_of, shown, statistic};
use crate::context::{ACCOUNT, Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::sizes;
use crate::values::{self, refuse, seconds, text, texts};

const COMPARISONS: [(&str, Comparison); 4] = [
    ("GreaterThanThreshold", Comparison::Above),
    ("GreaterThanOrEqualToThreshold", Comparison::AtLeast),
    ("LessThanThreshold", Comparison::Below),
    ("LessThanOrEqualToThreshold", Comparison::AtMost),
];
const TREATMENTS: [(&str, Missing); 4] = [
    ("missing", Missing::Missing),
    ("ignore", Missing::Ignore),
    ("breaching", Missing::Breaching),
    ("notBreaching", Missing::NotBreaching),
];
const LOW_COUNTS: [(&str, bool); 2] = [("evaluate", false), ("ignore", true)];
/// The members of `PutMetricAlarm` that ask for other kinds of alarms.
const UNAVAILABLE: [&str; 7] = [
    "Metrics",
    "ThresholdMetricId",
    "EvaluationWindow",
    "EvaluationCriteria",
    "EvaluationInterval",
    "WarmUpConfiguration",
    "ActionConfiguration",
];
/// As in CloudWatch.
const NAMES_MAX: usize = 100;

pub(super) async fn answer(Call { api, caller, operation, request }: Call<'_>) -> Result<Value> {
    let (name, names) = (text(request, "AlarmName"), texts(&request["AlarmNames"]));
    if names.len() > NAMES_MAX {
        return Err(ApiError::validation(format!(
            "found {} AlarmNames, expected at most {NAMES_MAX}",
            names.len()
        )));
    }
    match operation {
        "PutMetricAlarm" => {
            let (spec, tags) = (spec(request)?, values::tags(request));
            api.client.apply::<Alarm>(name_of(name), &spec, tags, Expected::Any).await?;
        }
        "SetAlarmState" => {
            let state = serde_json::from_value(request["StateValue"].clone())
                .map_err(|error| ApiError::validation(format!("StateValue: {error}")))?;
            let verdict =
                Verdict { state, reason: text(request, "StateReason").into(), value: None };
            let alarm = find(api, name).await?.ok_or_else(|| missing(name))?;
            api.client.applied::<Alarm>(verdict.of(alarm.name)).await?;
        }
        "DeleteAlarms" => {
            for name in &names {
                let Some(alarm) = find(api, name).await? else { continue };
                api.client.delete(Alarm::NAME, &alarm.id).await.optional()?;
            }
        }
        "EnableAlarmActions" | "DisableAlarmActions" => {
            let disable = |alarm: &mut AlarmRecord| {
                alarm.spec.actions.disabled = operation == "DisableAlarmActions";
                Ok(())
            };
            for name in &names {
                let Some(alarm) = find(api, name).await? else { continue };
                api.client.update::<Alarm, ApiError>(&alarm.id, disable).await?;
            }
        }
        "DescribeAlarms" | "DescribeAlarmsForMetric" => {
            let mut found = all(api, request).await?;
            found.retain(|alarm| is_meant(alarm, request, &names));
            return page(
                request,
                "MetricAlarms",
                found.iter().map(|it| summary(caller, it)).collect(),
            );
        }
        "DescribeAlarmHistory" => return history(request, &all(api, request).await?),
        other => {
            let text = format!("the operation `{other:.80}` of CloudWatch is not available here");
            return Err(ApiError::new("UnknownOperationException", text));
        }
    }
    Ok(json!({}))
}

fn missing(name: &str) -> ApiError {
    let error =
        ApiError::new("ResourceNotFound", format!("there is no alarm {}", sizes::shown(name)));
    ApiError { status: axum::http::StatusCode::NOT_FOUND, ..error }
}

async fn find(api: &Api, name: &str) -> Result<Option<AlarmRecord>> {
    Ok(api.client.record::<Alarm>(name_of(name).as_str()).await.optional()?)
}

/// By their names. There are no composite alarms.
async fn all(api: &Api, request: &Value) -> Result<Vec<AlarmRecord>> {
    let types = items(&request["AlarmTypes"]);
    let is_related =
        !(request["ChildrenOfAlarmName"].is_null() && request["ParentsOfAlarmName"].is_null());
    if is_related || !(types.is_empty() || types.iter().any(|it| it == "MetricAlarm")) {
        return Ok(Vec::new());
    }
    let query =
        Query { kinds: vec![Alarm::NAME.into()], order: Some("title".into()), ..Query::default() };
    Ok(api.client.query_all(query).await?.into_iter().map(|found| found.record).collect())
}

/// The value that a member chooses in a table. `default`: its name if the member is absent.
fn chosen<T: Copy>(request: &Value, member: &str, default: &str, table: &[(&str, T)]) -> Result<T> {
    let found = request[member].as_str().unwrap_or(default);
    table.iter().find(|(name, _)| *name == found).map(|(_, value)| *value).ok_or_else(|| {
        let names = Vec::from_iter(table.iter().map(|(name, _)| *name)).join(", ");
        ApiError::validation(format!(
            "{member} is {}: expected one of {names}",
            sizes::shown(found)
        ))
    })
}

fn named<T: PartialEq>(table: &[(&'static str, T)], value: &T) -> Value {
    json!(table.iter().find(|(_, one)| one == value).map(|(name, _)| name))
}

fn spec(request: &Value) -> Result<AlarmSpec> {
    refuse(&UNAVAILABLE.map(|member| (member, !request[member].is_null())))?;
    let lacks =
        |member: &str| ApiError::validation(format!("the alarm needs a number as its {member}"));
    let count = |member: &str| {
        let found = request[member].as_u64().and_then(|it| u32::try_from(it).ok());
        found.ok_or_else(|| lacks(member))
    };
    let name = match (request["Statistic"].as_str(), request["ExtendedStatistic"].as_str()) {
        (Some(name), None) | (None, Some(name)) => name,
        _ => return Err(ApiError::validation("expected either Statistic or ExtendedStatistic")),
    };
    let rule = Rule {
        metric: metric_of(request, request),
        statistic: statistic(name)?,
        period_seconds: count("Period")?.into(),
        periods: count("EvaluationPeriods")?,
        breaches: request
            .get("DatapointsToAlarm")
            .map(|_| count("DatapointsToAlarm"))
            .transpose()?,
        comparison: chosen(request, "ComparisonOperator", "", &COMPARISONS)?,
        threshold: request["Threshold"].as_f64().ok_or_else(|| lacks("Threshold"))?,
        missing: chosen(request, "TreatMissingData", "missing", &TREATMENTS)?,
        ignores_few_samples: chosen(
            request,
            "EvaluateLowSampleCountPercentile",
            "evaluate",
            &LOW_COUNTS,
        )?,
    };
    client::statistics::check_followed(&rule.metric).map_err(ApiError::validation)?;
    let [alarm, ok, insufficient_data] =
        ["AlarmActions", "OKActions", "InsufficientDataActions"].map(|it| texts(&request[it]));
    if let Some(other) = alarm
        .iter()
        .chain(&ok)
        .chain(&insufficient_data)
        .find(|arn| !arn.contains(":scalingPolicy:"))
    {
        return Err(ApiError::validation(format!(
            "the action {} is not available here: expected the ARN of a scaling policy; `cluster trigger create NAME \
             --alarm ALARM` starts a pipeline or calls a webhook",
            sizes::shown(other)
        )));
    }
    Ok(AlarmSpec {
        title: Some(text(request, "AlarmName").to_owned()),
        description: text(request, "AlarmDescription").to_owned(),
        rule: Some(rule),
        actions: Actions {
            disabled: request["ActionsEnabled"] == false,
            alarm,
            ok,
            insufficient_data,
        },
        set: None,
    })
}

fn is_meant(alarm: &AlarmRecord, request: &Value, names: &[String]) -> bool {
    let (name, actions) = (title(alarm), &alarm.spec.actions);
    let mut arns = [&actions.alarm, &actions.ok, &actions.insufficient_data].into_iter().flatten();
    let has_metric = |rule: &Rule| {
        let (asked, own) = (metric_of(request, request), &rule.metric);
        let statistic = request["Statistic"].as_str().or(request["ExtendedStatistic"].as_str());
        (&asked.namespace, &asked.name, &asked.dimensions)
            == (&own.namespace, &own.name, &own.dimensions)
            && asked.unit.is_none_or(|unit| own.unit == Some(unit))
            && statistic.is_none_or(|name| name.parse() == Ok(rule.statistic))
            && request["Period"].as_u64().is_none_or(|seconds| seconds == rule.period_seconds)
    };
    (names.is_empty() || names.iter().any(|one| one == name))
        && name.starts_with(text(request, "AlarmNamePrefix"))
        && request["StateValue"]
            .as_str()
            .is_none_or(|state| state == alarm.status.state.to_string())
        && request["ActionPrefix"].as_str().is_none_or(|it| arns.any(|arn| arn.starts_with(it)))
        && (request["MetricName"].is_null() || alarm.spec.rule.as_ref().is_some_and(has_metric))
}

fn summary(caller: &Caller, alarm: &AlarmRecord) -> Value {
    let (name, AlarmSpec { description, rule, actions, .. }, status) =
        (title(alarm), &alarm.spec, &alarm.status);
    let mut all = rule.as_ref().map_or(json!({}), |rule| shown(&rule.metric));
    let problem = status.problem.as_ref().map(|why| format!("; cannot read the metric: {why}"));
    let mut members = vec![
        ("AlarmName", json!(name)),
        ("AlarmArn", json!(format!("arn:aws:cloudwatch:{}:{ACCOUNT}:alarm:{name}", caller.region))),
        ("AlarmDescription", json!(Some(description).filter(|it| !it.is_empty()))),
        ("AlarmConfigurationUpdatedTimestamp", seconds(status.configured_ms)),
        ("ActionsEnabled", json!(!actions.disabled)),
        ("AlarmActions", json!(actions.alarm)),
        ("OKActions", json!(actions.ok)),
        ("InsufficientDataActions", json!(actions.insufficient_data)),
        ("StateValue", json!(status.state)),
        ("StateReason", json!(format!("{}{}", status.reason, problem.unwrap_or_default()))),
        ("StateUpdatedTimestamp", seconds(status.changed_ms)),
        ("StateTransitionedTimestamp", seconds(status.changed_ms)),
    ];
    if let Some(rule) = rule {
        let is_percentile = matches!(rule.statistic, Statistic::Percentile(_));
        members.extend([
            (if is_percentile { "ExtendedStatistic" } else { "Statistic" }, json!(rule.statistic)),
            ("Unit", json!(rule.metric.unit)),
            ("Period", json!(rule.period_seconds)),
            ("EvaluationPeriods", json!(rule.periods)),
            ("DatapointsToAlarm", json!(rule.breaches)),
            ("Threshold", json!(rule.threshold)),
            ("ComparisonOperator", named(&COMPARISONS, &rule.comparison)),
            ("TreatMissingData", named(&TREATMENTS, &rule.missing)),
            (
                "EvaluateLowSampleCountPercentile",
                json!(rule.ignores_few_samples.then_some("ignore")),
            ),
        ]);
    }
    members
        .into_iter()
        .filter(|(_, it)| !it.is_null())
        .for_each(|(member, value)| all[member] = value);
    all
}

fn history(request: &Value, alarms: &[AlarmRecord]) -> Result<Value> {
    let mut found = Vec::new();
    for alarm in alarms
        .iter()
        .filter(|it| request["AlarmName"].as_str().is_none_or(|name| name == title(it)))
    {
        let (name, status) = (title(alarm), &alarm.status);
        let mut add = |time_ms: u64, kind: &str, summary: String, data: Value| {
            found.push((time_ms, json!({
                "AlarmName": name, "AlarmType": "MetricAlarm", "Timestamp": seconds(time_ms),
                "HistoryItemType": kind, "HistorySummary": summary, "HistoryData": data.to_string(),
            })));
        };
        let updated = Some(status.configured_ms).filter(|time| *time > alarm.created_ms);
        for (time_ms, what, kind) in
            [(Some(alarm.created_ms), "created", "Create"), (updated, "updated", "Update")]
        {
            let (summary, data) =
                (format!("Alarm \"{name}\" {what}"), json!({ "version": "1.0", "type": kind }));
            if let Some(time_ms) = time_ms {
                add(time_ms, "ConfigurationUpdate", summary, data);
            }
        }
        for change in &status.history {
            let new = json!({ "stateValue": change.to, "stateReason": change.reason });
            let data = json!({ "version": "1.0", "oldState": { "stateValue": change.from }, "newState": new });
            add(
                change.time_ms,
                "StateUpdate",
                format!("Alarm updated from {} to {}", change.from, change.to),
                data,
            );
        }
    }
    let (start, end) = (values::time(request, "StartDate")?, values::time(request, "EndDate")?);
    let times = start.unwrap_or(0.0) * 1e3..=end.unwrap_or(f64::INFINITY) * 1e3;
    let kind = &request["HistoryItemType"];
    found.retain(|(time_ms, item)| {
        times.contains(&(*time_ms as f64)) && (kind.is_null() || *kind == item["HistoryItemType"])
    });
    found.sort_by_key(|(time_ms, _)| *time_ms);
    if request["ScanBy"] != "TimestampAscending" {
        found.reverse();
    }
    page(request, "AlarmHistoryItems", found.into_iter().map(|(_, item)| item).collect())
}

/// The token is a place in the list.
fn page(request: &Value, member: &str, all: Vec<Value>) -> Result<Value> {
    let first = request["NextToken"].as_str().map_or(Ok(0), str::parse::<usize>);
    let first =
        first.map_err(|_| ApiError::new("InvalidNextToken", "the NextToken is not valid"))?;
    let count = request["MaxRecords"].as_u64().map_or(usize::MAX, |most| most.max(1) as usize);
    let next = Some(first.saturating_add(count)).filter(|next| *next < all.len());
    let mut reply = json!({ member: all.into_iter().skip(first).take(count).collect::<Value>() });
    if let Some(next) = next {
        reply["NextToken"] = next.to_string().into();
    }
    Ok(reply)
}
