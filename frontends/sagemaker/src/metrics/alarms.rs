//! Implements the CloudWatch alarm operations on top of the cluster's `alarm` records.

use api::protocol::command::Precondition;
use api::protocol::query::Query;
use client::Optional;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::alarm::{
    Alarm, AlarmActions, AlarmRecord, AlarmRule, AlarmSpec, AlarmVerdict, Comparison,
    MissingDataPolicy, Statistic, display_title, name_from_title,
};
use serde_json::{Value, json};

use super::{array_items, metric_to_json, parse_metric, parse_statistic};
use crate::context::{AWS_ACCOUNT_ID, ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::sizes;
use crate::values::{self, get_str, reject_if_used, string_items, to_epoch_seconds};

const COMPARISONS: [(&str, Comparison); 4] = [
    ("GreaterThanThreshold", Comparison::Above),
    ("GreaterThanOrEqualToThreshold", Comparison::AtLeast),
    ("LessThanThreshold", Comparison::Below),
    ("LessThanOrEqualToThreshold", Comparison::AtMost),
];
const MISSING_DATA_TREATMENTS: [(&str, MissingDataPolicy); 4] = [
    ("missing", MissingDataPolicy::Missing),
    ("ignore", MissingDataPolicy::Ignore),
    ("breaching", MissingDataPolicy::Breaching),
    ("notBreaching", MissingDataPolicy::NotBreaching),
];
/// The values of `EvaluateLowSampleCountPercentile`, and whether each ignores periods with few
/// samples.
const LOW_SAMPLE_COUNT_OPTIONS: [(&str, bool); 2] = [("evaluate", false), ("ignore", true)];
/// The `PutMetricAlarm` fields that request unsupported alarm types.
const UNSUPPORTED_FIELDS: [&str; 7] = [
    "Metrics",
    "ThresholdMetricId",
    "EvaluationWindow",
    "EvaluationCriteria",
    "EvaluationInterval",
    "WarmUpConfiguration",
    "ActionConfiguration",
];
/// CloudWatch's limit per request.
const MAX_ALARM_NAMES: usize = 100;

pub(super) async fn handle_operation(
    OperationCall { api, caller, operation, request }: OperationCall<'_>,
) -> Result<Value> {
    let name = get_str(request, "AlarmName");
    let names = string_items(&request["AlarmNames"]);
    if names.len() > MAX_ALARM_NAMES {
        return Err(ApiError::validation(format!(
            "found {} AlarmNames, expected at most {MAX_ALARM_NAMES}",
            names.len()
        )));
    }

    match operation {
        "PutMetricAlarm" => {
            let spec = build_alarm_spec(request)?;
            let tags = values::parse_tags(request);
            api.client
                .apply::<Alarm>(name_from_title(name), &spec, tags, Precondition::Any)
                .await?;
        }
        "SetAlarmState" => {
            let state = serde_json::from_value(request["StateValue"].clone())
                .map_err(|error| ApiError::validation(format!("StateValue: {error}")))?;
            let verdict =
                AlarmVerdict { state, reason: get_str(request, "StateReason").into(), value: None };
            let alarm = find_alarm(api, name).await?.ok_or_else(|| alarm_not_found(name))?;
            api.client.apply_request::<Alarm>(verdict.into_request(alarm.name)).await?;
        }
        "DeleteAlarms" => {
            for name in &names {
                let Some(alarm) = find_alarm(api, name).await? else { continue };
                api.client.delete(Alarm::NAME, &alarm.id).await.optional()?;
            }
        }
        "EnableAlarmActions" | "DisableAlarmActions" => {
            let toggle_actions = |alarm: &mut AlarmRecord| {
                alarm.spec.actions.disabled = operation == "DisableAlarmActions";
                Ok(())
            };
            for name in &names {
                let Some(alarm) = find_alarm(api, name).await? else { continue };
                api.client.update::<Alarm, ApiError>(&alarm.id, toggle_actions).await?;
            }
        }
        "DescribeAlarms" | "DescribeAlarmsForMetric" => {
            let mut alarms = list_alarms(api, request).await?;
            alarms.retain(|alarm| matches_filters(alarm, request, &names));
            return paginate(
                request,
                "MetricAlarms",
                alarms.iter().map(|it| describe_alarm(caller, it)).collect(),
            );
        }
        "ListTagsForResource" => {
            let alarm = find_alarm_by_arn(api, get_str(request, "ResourceARN")).await?;
            return Ok(json!({ "Tags": crate::tags::to_json(&alarm.tags) }));
        }
        "TagResource" | "UntagResource" => {
            let alarm = find_alarm_by_arn(api, get_str(request, "ResourceARN")).await?;
            let removed_keys = string_items(&request["TagKeys"]);
            api.client
                .tag(Alarm::NAME, &alarm.id, values::parse_tags(request), removed_keys)
                .await?;
        }
        "DescribeAlarmHistory" => {
            return describe_history(request, &list_alarms(api, request).await?);
        }
        other => {
            let message = format!("the CloudWatch operation `{other:.80}` is not available here");
            return Err(ApiError::new("UnknownOperationException", message));
        }
    }
    Ok(json!({}))
}

fn alarm_not_found(name: &str) -> ApiError {
    let error = ApiError::new(
        "ResourceNotFound",
        format!("there is no alarm {}", sizes::truncate_for_display(name)),
    );
    ApiError { status: axum::http::StatusCode::NOT_FOUND, ..error }
}

async fn find_alarm(api: &ApiContext, name: &str) -> Result<Option<AlarmRecord>> {
    Ok(api.client.record::<Alarm>(name_from_title(name).as_str()).await.optional()?)
}

async fn find_alarm_by_arn(api: &ApiContext, arn: &str) -> Result<AlarmRecord> {
    let not_found = || ApiError { kind: "ResourceNotFoundException", ..alarm_not_found(arn) };
    let (_, name) = arn.split_once(":alarm:").ok_or_else(not_found)?;
    find_alarm(api, name).await?.ok_or_else(not_found)
}

/// Lists alarms sorted by name. Queries for composite alarms return nothing, because these are not
/// supported.
async fn list_alarms(api: &ApiContext, request: &Value) -> Result<Vec<AlarmRecord>> {
    let types = array_items(&request["AlarmTypes"]);
    let filters_by_relation =
        !(request["ChildrenOfAlarmName"].is_null() && request["ParentsOfAlarmName"].is_null());
    if filters_by_relation || !(types.is_empty() || types.iter().any(|it| it == "MetricAlarm")) {
        return Ok(Vec::new());
    }

    let query =
        Query { kinds: vec![Alarm::NAME.into()], order: Some("title".into()), ..Query::default() };
    Ok(api.client.query_all(query).await?.into_iter().map(|row| row.record).collect())
}

/// Looks up a request field's value in `table`, using the name `default` if the field is absent.
fn parse_enum_field<T: Copy>(
    request: &Value,
    field: &str,
    default: &str,
    table: &[(&str, T)],
) -> Result<T> {
    let requested_name = request[field].as_str().unwrap_or(default);
    table.iter().find(|(name, _)| *name == requested_name).map(|(_, value)| *value).ok_or_else(
        || {
            let names = Vec::from_iter(table.iter().map(|(name, _)| *name)).join(", ");
            ApiError::validation(format!(
                "{field} is {}: expected one of {names}",
                sizes::truncate_for_display(requested_name)
            ))
        },
    )
}

fn enum_name<T: PartialEq>(table: &[(&'static str, T)], value: &T) -> Value {
    json!(table.iter().find(|(_, candidate)| candidate == value).map(|(name, _)| name))
}

fn build_alarm_spec(request: &Value) -> Result<AlarmSpec> {
    reject_if_used(&UNSUPPORTED_FIELDS.map(|field| (field, !request[field].is_null())))?;

    let missing_number =
        |field: &str| ApiError::validation(format!("the alarm needs a number as its {field}"));
    let read_count = |field: &str| {
        let value = request[field].as_u64().and_then(|it| u32::try_from(it).ok());
        value.ok_or_else(|| missing_number(field))
    };

    let statistic_name =
        match (request["Statistic"].as_str(), request["ExtendedStatistic"].as_str()) {
            (Some(name), None) | (None, Some(name)) => name,
            _ => {
                return Err(ApiError::validation("expected either Statistic or ExtendedStatistic"));
            }
        };
    let rule = AlarmRule {
        metric: parse_metric(request, request),
        statistic: parse_statistic(statistic_name)?,
        period_seconds: read_count("Period")?.into(),
        periods: read_count("EvaluationPeriods")?,
        breaches: request
            .get("DatapointsToAlarm")
            .map(|_| read_count("DatapointsToAlarm"))
            .transpose()?,
        comparison: parse_enum_field(request, "ComparisonOperator", "", &COMPARISONS)?,
        threshold: request["Threshold"].as_f64().ok_or_else(|| missing_number("Threshold"))?,
        missing: parse_enum_field(
            request,
            "TreatMissingData",
            "missing",
            &MISSING_DATA_TREATMENTS,
        )?,
        ignores_few_samples: parse_enum_field(
            request,
            "EvaluateLowSampleCountPercentile",
            "evaluate",
            &LOW_SAMPLE_COUNT_OPTIONS,
        )?,
    };
    client::statistics::validate_tracked_metric(&rule.metric).map_err(ApiError::validation)?;

    let [alarm, ok, insufficient_data] = ["AlarmActions", "OKActions", "InsufficientDataActions"]
        .map(|it| string_items(&request[it]));
    if let Some(unsupported_action) = alarm
        .iter()
        .chain(&ok)
        .chain(&insufficient_data)
        .find(|arn| !arn.contains(":scalingPolicy:"))
    {
        return Err(ApiError::validation(format!(
            "the action {} is not available here: expected the ARN of a scaling policy; `cluster trigger create NAME \
             --alarm ALARM` starts a pipeline or calls a webhook",
            sizes::truncate_for_display(unsupported_action)
        )));
    }

    Ok(AlarmSpec {
        title: Some(get_str(request, "AlarmName").to_owned()),
        description: get_str(request, "AlarmDescription").to_owned(),
        rule: Some(rule),
        actions: AlarmActions {
            disabled: request["ActionsEnabled"] == false,
            alarm,
            ok,
            insufficient_data,
        },
        state_override: None,
    })
}

fn matches_filters(alarm: &AlarmRecord, request: &Value, names: &[String]) -> bool {
    let name = display_title(alarm);
    let actions = &alarm.spec.actions;
    let mut arns = [&actions.alarm, &actions.ok, &actions.insufficient_data].into_iter().flatten();
    let has_metric = |rule: &AlarmRule| {
        let requested_metric = parse_metric(request, request);
        let alarm_metric = &rule.metric;
        let statistic = request["Statistic"].as_str().or(request["ExtendedStatistic"].as_str());
        (&requested_metric.namespace, &requested_metric.name, &requested_metric.dimensions)
            == (&alarm_metric.namespace, &alarm_metric.name, &alarm_metric.dimensions)
            && requested_metric.unit.is_none_or(|unit| alarm_metric.unit == Some(unit))
            && statistic.is_none_or(|name| name.parse() == Ok(rule.statistic))
            && request["Period"].as_u64().is_none_or(|seconds| seconds == rule.period_seconds)
    };

    (names.is_empty() || names.iter().any(|candidate| candidate == name))
        && name.starts_with(get_str(request, "AlarmNamePrefix"))
        && request["StateValue"]
            .as_str()
            .is_none_or(|state| state == alarm.status.state.to_string())
        && request["ActionPrefix"].as_str().is_none_or(|it| arns.any(|arn| arn.starts_with(it)))
        && (request["MetricName"].is_null() || alarm.spec.rule.as_ref().is_some_and(has_metric))
}

fn describe_alarm(caller: &ApiCaller, alarm: &AlarmRecord) -> Value {
    let name = display_title(alarm);
    let AlarmSpec { description, rule, actions, .. } = &alarm.spec;
    let status = &alarm.status;
    let mut response = rule.as_ref().map_or(json!({}), |rule| metric_to_json(&rule.metric));
    let read_error_suffix =
        status.read_error.as_ref().map(|reason| format!("; cannot read the metric: {reason}"));
    let mut fields = vec![
        ("AlarmName", json!(name)),
        (
            "AlarmArn",
            json!(format!("arn:aws:cloudwatch:{}:{AWS_ACCOUNT_ID}:alarm:{name}", caller.region)),
        ),
        ("AlarmDescription", json!(Some(description).filter(|it| !it.is_empty()))),
        ("AlarmConfigurationUpdatedTimestamp", to_epoch_seconds(status.configured_ms)),
        ("ActionsEnabled", json!(!actions.disabled)),
        ("AlarmActions", json!(actions.alarm)),
        ("OKActions", json!(actions.ok)),
        ("InsufficientDataActions", json!(actions.insufficient_data)),
        ("StateValue", json!(status.state)),
        (
            "StateReason",
            json!(format!("{}{}", status.reason, read_error_suffix.unwrap_or_default())),
        ),
        ("StateUpdatedTimestamp", to_epoch_seconds(status.changed_ms)),
        ("StateTransitionedTimestamp", to_epoch_seconds(status.changed_ms)),
    ];

    if let Some(rule) = rule {
        let is_percentile = matches!(rule.statistic, Statistic::Percentile(_));
        fields.extend([
            (if is_percentile { "ExtendedStatistic" } else { "Statistic" }, json!(rule.statistic)),
            ("Unit", json!(rule.metric.unit)),
            ("Period", json!(rule.period_seconds)),
            ("EvaluationPeriods", json!(rule.periods)),
            ("DatapointsToAlarm", json!(rule.breaches)),
            ("Threshold", json!(rule.threshold)),
            ("ComparisonOperator", enum_name(&COMPARISONS, &rule.comparison)),
            ("TreatMissingData", enum_name(&MISSING_DATA_TREATMENTS, &rule.missing)),
            (
                "EvaluateLowSampleCountPercentile",
                match is_percentile || rule.ignores_few_samples {
                    true => enum_name(&LOW_SAMPLE_COUNT_OPTIONS, &rule.ignores_few_samples),
                    false => Value::Null,
                },
            ),
        ]);
    }

    fields
        .into_iter()
        .filter(|(_, it)| !it.is_null())
        .for_each(|(field, value)| response[field] = value);
    response
}

fn describe_history(request: &Value, alarms: &[AlarmRecord]) -> Result<Value> {
    let mut history_items = Vec::new();
    for alarm in alarms
        .iter()
        .filter(|it| request["AlarmName"].as_str().is_none_or(|name| name == display_title(it)))
    {
        let name = display_title(alarm);
        let status = &alarm.status;
        let mut add_item = |time_ms: u64, kind: &str, summary: String, data: Value| {
            history_items.push((time_ms, json!({
                "AlarmName": name, "AlarmType": "MetricAlarm", "Timestamp": to_epoch_seconds(time_ms),
                "HistoryItemType": kind, "HistorySummary": summary, "HistoryData": data.to_string(),
            })));
        };

        let updated_ms = Some(status.configured_ms).filter(|time| *time > alarm.created_ms);
        for (time_ms, verb, kind) in
            [(Some(alarm.created_ms), "created", "Create"), (updated_ms, "updated", "Update")]
        {
            let summary = format!("Alarm \"{name}\" {verb}");
            let data = json!({ "version": "1.0", "type": kind });
            if let Some(time_ms) = time_ms {
                add_item(time_ms, "ConfigurationUpdate", summary, data);
            }
        }

        for change in &status.history {
            let new_state = json!({ "stateValue": change.to, "stateReason": change.reason });
            let data = json!({ "version": "1.0", "oldState": { "stateValue": change.from }, "newState": new_state });
            add_item(
                change.time_ms,
                "StateUpdate",
                format!("Alarm updated from {} to {}", change.from, change.to),
                data,
            );
        }
    }

    let start = values::get_timestamp(request, "StartDate")?;
    let end = values::get_timestamp(request, "EndDate")?;
    let time_range = start.unwrap_or(0.0) * 1e3..=end.unwrap_or(f64::INFINITY) * 1e3;
    let kind = &request["HistoryItemType"];
    history_items.retain(|(time_ms, item)| {
        time_range.contains(&(*time_ms as f64))
            && (kind.is_null() || *kind == item["HistoryItemType"])
            // An alarm on one metric has no contributors.
            && request["AlarmContributorId"].is_null()
    });

    history_items.sort_by_key(|(time_ms, _)| *time_ms);
    if request["ScanBy"] != "TimestampAscending" {
        history_items.reverse();
    }
    paginate(
        request,
        "AlarmHistoryItems",
        history_items.into_iter().map(|(_, item)| item).collect(),
    )
}

/// Returns one page of `entries`. The pagination token is an offset into the list.
fn paginate(request: &Value, field: &str, entries: Vec<Value>) -> Result<Value> {
    let offset = request["NextToken"].as_str().map_or(Ok(0), str::parse::<usize>);
    let offset =
        offset.map_err(|_| ApiError::new("InvalidNextToken", "the NextToken is not valid"))?;
    let count = request["MaxRecords"]
        .as_u64()
        .map_or(usize::MAX, |max_records| max_records.max(1) as usize);
    let next_offset =
        Some(offset.saturating_add(count)).filter(|next_offset| *next_offset < entries.len());

    let mut response =
        json!({ field: entries.into_iter().skip(offset).take(count).collect::<Value>() });
    if let Some(next_offset) = next_offset {
        response["NextToken"] = next_offset.to_string().into();
    }
    Ok(response)
}
