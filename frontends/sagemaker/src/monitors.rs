//! Implements SageMaker Model Monitor. A monitoring schedule is a cluster monitor that stores the
//! original request. Each execution is stored as an analysis: a record that runs a processing job
//! and holds its outcome.

mod alerts;
pub(crate) mod checks;
mod definitions;
mod executions;
mod request;

use api::protocol::command::Precondition;
use api::protocol::query::{Condition, Operator};
use api::records::Phase;
use client::{ClientError, Optional};
use coordinator_core::kinds::analysis::Analysis;
use coordinator_core::kinds::monitor::{Monitor, MonitorDefinition, MonitorSpec, MonitorSubject};
use coordinator_core::kinds::{Kind, RecordOf};
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use crate::context::{ApiCaller, ApiContext, LONG_POLL_TIMEOUT, OperationCall};
use crate::error::{ApiError, Result};
use crate::resources::TagLookup;
use crate::values::{
    self, ListOperation, get_str, non_null_fields, to_epoch_seconds, to_record_name,
};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 27] = [
    "CreateDataQualityJobDefinition",
    "CreateModelBiasJobDefinition",
    "CreateModelExplainabilityJobDefinition",
    "CreateModelQualityJobDefinition",
    "CreateMonitoringSchedule",
    "DeleteDataQualityJobDefinition",
    "DeleteModelBiasJobDefinition",
    "DeleteModelExplainabilityJobDefinition",
    "DeleteModelQualityJobDefinition",
    "DeleteMonitoringSchedule",
    "DescribeDataQualityJobDefinition",
    "DescribeModelBiasJobDefinition",
    "DescribeModelExplainabilityJobDefinition",
    "DescribeModelQualityJobDefinition",
    "DescribeMonitoringSchedule",
    "ListDataQualityJobDefinitions",
    "ListModelBiasJobDefinitions",
    "ListModelExplainabilityJobDefinitions",
    "ListModelQualityJobDefinitions",
    "ListMonitoringAlertHistory",
    "ListMonitoringAlerts",
    "ListMonitoringExecutions",
    "ListMonitoringSchedules",
    "StartMonitoringSchedule",
    "StopMonitoringSchedule",
    "UpdateMonitoringAlert",
    "UpdateMonitoringSchedule",
];

const SCHEDULE_NAME_FIELD: &str = "MonitoringScheduleName";
/// The resource type in a schedule's ARN.
const SCHEDULE_RESOURCE_TYPE: &str = "monitoring-schedule";
/// Each entry is `(monitoring type, ARN resource type, what it checks)`.
const MONITORING_TYPES: [(&str, &str, MonitorSubject); 4] = [
    ("DataQuality", "data-quality-job-definition", MonitorSubject::Data),
    ("ModelQuality", "model-quality-job-definition", MonitorSubject::Quality),
    ("ModelBias", "model-bias-job-definition", MonitorSubject::Bias),
    ("ModelExplainability", "model-explainability-job-definition", MonitorSubject::Attributions),
];
const STATUSES: &[(&str, &[Phase])] = &[
    ("Failed", &[Phase::Failed]),
    ("Pending", &[Phase::Starting]),
    ("Scheduled", &[Phase::Running]),
    ("Stopped", &[Phase::Running, Phase::Stopping, Phase::Stopped]),
];

type ScheduleRecord = RecordOf<Monitor>;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    if let Some((_, _, subject)) =
        MONITORING_TYPES.iter().find(|(name, ..)| operation.contains(name))
    {
        return definitions::handle_operation(call, *subject).await;
    }

    let name = get_str(request, SCHEDULE_NAME_FIELD);
    let arn_response = json!({ "MonitoringScheduleArn": caller.arn(SCHEDULE_RESOURCE_TYPE, name) });
    match operation {
        "CreateMonitoringSchedule" => {
            let spec = request::build_monitor_spec(api, caller, request).await?;
            let creation = api.client.apply::<Monitor>(
                to_record_name(name)?,
                &spec,
                values::parse_tags(request),
                Precondition::Absent,
            );
            creation
                .await
                .map_err(|error| map_name_conflict(error, "Monitoring Schedule", name))?;
            Ok(arn_response)
        }
        "UpdateMonitoringSchedule" => {
            find_schedule(api, name).await?;
            let new_spec = request::build_monitor_spec(api, caller, request).await?;
            update_schedule(api, name, |spec| {
                let paused = new_spec.paused || (spec.paused && spec.cron.is_some());
                let alert = spec.alert;
                let on_violation = spec.on_violation.take();
                *spec = MonitorSpec { alert, on_violation, paused, ..new_spec.clone() };
            })
            .await?;
            Ok(arn_response)
        }
        "StartMonitoringSchedule" => {
            let start = |spec: &mut MonitorSpec| {
                let runs_once = spec.cron.is_none() && spec.every.is_none();
                // A one-time schedule stays paused and requests a single run instead.
                spec.paused = runs_once;
                spec.runs_now = runs_once;
            };
            update_schedule(api, name, start).await.map(|()| json!({}))
        }
        "StopMonitoringSchedule" => {
            update_schedule(api, name, |it| it.paused = true).await.map(|()| json!({}))
        }
        "DeleteMonitoringSchedule" => {
            let id = find_schedule(api, name).await?.id;
            api.client.delete(Monitor::NAME, &id).await?;

            // Wait for the deletion, because clients next delete the endpoint and job definition,
            // or reuse the name.
            let deletion = api.client.wait_until(Monitor::NAME, &id, |_: &IgnoredAny| false);
            let _ = tokio::time::timeout(LONG_POLL_TIMEOUT, deletion).await;
            Ok(json!({}))
        }
        "DescribeMonitoringSchedule" => {
            describe_schedule(api, caller, &find_schedule(api, name).await?).await
        }
        "ListMonitoringSchedules" => list_schedules(api, caller, request).await,
        "ListMonitoringExecutions" => executions::list_executions(api, caller, request).await,
        _ => alerts::handle_operation(call).await,
    }
}

/// Returns a monitoring type's name and the ARN resource type of its job definitions.
fn monitoring_type_names(subject: MonitorSubject) -> (&'static str, &'static str) {
    let (name, resource_type, _) = MONITORING_TYPES[subject as usize];
    (name, resource_type)
}

fn parse_monitoring_type(name: &str) -> Option<MonitorSubject> {
    MONITORING_TYPES.iter().find(|(type_name, ..)| *type_name == name).map(|(.., subject)| *subject)
}

fn not_found(resource_label: &str, name: &str) -> ApiError {
    ApiError::new("ResourceNotFound", format!("{resource_label} '{name}' not found"))
}

fn map_name_conflict(error: ClientError, resource_label: &str, name: &str) -> ApiError {
    match error {
        ClientError::Exists(_) => {
            ApiError::new("ResourceInUse", format!("{resource_label} '{name}' already exists"))
        }
        error => error.into(),
    }
}

async fn find_schedule(api: &ApiContext, name: &str) -> Result<ScheduleRecord> {
    let schedule = api.client.record::<Monitor>(to_record_name(name)?.as_str()).await.optional()?;
    schedule.ok_or_else(|| not_found("Monitoring Schedule", name))
}

async fn update_schedule(
    api: &ApiContext,
    name: &str,
    edit: impl Fn(&mut MonitorSpec),
) -> Result<()> {
    let edit = |record: &mut ScheduleRecord| {
        record.spec.paused |= record.status.ended_ms.is_some();
        edit(&mut record.spec);
        Ok::<_, ApiError>(())
    };
    api.client.update::<Monitor, _>(&find_schedule(api, name).await?.id, edit).await.map(drop)
}

pub(crate) async fn find_tags(
    api: &ApiContext,
    _: &ApiCaller,
    arn_type: &str,
    name: &str,
) -> TagLookup {
    if arn_type == SCHEDULE_RESOURCE_TYPE {
        return find_schedule(api, name).await.map(|it| Some((Monitor::NAME, it.id, it.tags)));
    }

    let Some((.., subject)) =
        MONITORING_TYPES.iter().find(|(_, resource_type, _)| *resource_type == arn_type)
    else {
        return Ok(None);
    };
    let definition = definitions::find_definition(api, *subject, name).await?;
    Ok(Some((MonitorDefinition::NAME, definition.id, definition.tags)))
}

/// Returns the schedule's name with its original capitalization.
fn display_name(schedule: &ScheduleRecord) -> &str {
    schedule
        .spec
        .request
        .as_ref()
        .and_then(|it| it[SCHEDULE_NAME_FIELD].as_str())
        .unwrap_or(&schedule.id)
}

/// Returns the fields that identify a schedule, in both its own summary and its executions'
/// summaries.
fn identifying_fields(schedule: &ScheduleRecord) -> Map<String, Value> {
    let config = schedule.spec.request.as_ref().map(|it| &it["MonitoringScheduleConfig"]);
    let source = schedule.status.source.as_ref().filter(|it| !it.is_batch);
    let endpoint = source.and_then(|it| it.folders.first()?.split('/').next());
    non_null_fields(json!({
        SCHEDULE_NAME_FIELD: display_name(schedule),
        "EndpointName": endpoint,
        "MonitoringJobDefinitionName": config.map(|it| &it["MonitoringJobDefinitionName"]),
        "MonitoringType": monitoring_type_names(schedule.spec.subject).0,
    }))
}

/// Returns whether a summary matches a list request's filters.
fn matches_filters(request: &Value, summary: &Map<String, Value>) -> bool {
    let filters = [
        ("EndpointName", "EndpointName"),
        ("MonitoringJobDefinitionName", "MonitoringJobDefinitionName"),
        ("MonitoringTypeEquals", "MonitoringType"),
    ];
    filters.into_iter().all(|(filter_field, field)| {
        let actual = summary.get(field).and_then(Value::as_str).unwrap_or_default();
        request[filter_field].as_str().is_none_or(|expected| expected.eq_ignore_ascii_case(actual))
    })
}

fn summarize_schedule(caller: &ApiCaller, schedule: &ScheduleRecord) -> Map<String, Value> {
    let spec = &schedule.spec;
    let status = &schedule.status;
    let state = match status.phase {
        Phase::Failed => "Failed",
        Phase::Stopping | Phase::Stopped => "Stopped",
        Phase::Running if spec.paused && status.requests_completed >= status.runs_requested => {
            "Stopped"
        }
        Phase::Running => "Scheduled",
        _ => "Pending",
    };

    let mut fields = identifying_fields(schedule);
    fields.extend(non_null_fields(json!({
        "MonitoringScheduleArn": caller.arn(SCHEDULE_RESOURCE_TYPE, display_name(schedule)),
        "MonitoringScheduleStatus": state,
        "CreationTime": to_epoch_seconds(schedule.created_ms),
        "LastModifiedTime": to_epoch_seconds(status.modified_ms),
    })));
    fields
}

async fn describe_schedule(
    api: &ApiContext,
    caller: &ApiCaller,
    schedule: &ScheduleRecord,
) -> Result<Value> {
    let spec = &schedule.spec;
    let status = &schedule.status;
    let config_from_spec = || {
        let expression = spec.cron.clone().unwrap_or_else(|| spec.describe_schedule());
        json!({ "ScheduleConfig": { "ScheduleExpression": expression }, "MonitoringType": monitoring_type_names(spec.subject).0 })
    };
    let config = spec
        .request
        .as_ref()
        .map_or_else(config_from_spec, |it| it["MonitoringScheduleConfig"].clone());

    let latest_id = status
        .running_analysis
        .as_ref()
        .or(status.last_run.as_ref().and_then(|it| it.analysis.as_ref()));
    let latest_analysis = match latest_id {
        Some(id) => api.client.record::<Analysis>(id).await.optional()?,
        None => None,
    };
    let latest_execution =
        latest_analysis.and_then(|it| executions::summarize_execution(caller, schedule, &it));

    let mut response = summarize_schedule(caller, schedule);
    response.remove("MonitoringJobDefinitionName");
    response.extend(non_null_fields(json!({
        "MonitoringScheduleConfig": config,
        "FailureReason": status.failure,
        "LastMonitoringExecutionSummary": latest_execution,
    })));
    Ok(response.into())
}

async fn list_schedules(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let endpoint = request["EndpointName"].as_str().map(str::to_lowercase);
    let listing = ListOperation {
        filter: Vec::from_iter(endpoint.map(|it| Condition::new("endpoint", Operator::Equal, it))),
        statuses: STATUSES,
        ..ListOperation::unfiltered(
            "MonitoringSchedule",
            &[Monitor::NAME],
            "MonitoringScheduleSummaries",
        )
    };

    let summaries = |page: Vec<ScheduleRecord>| {
        let entries = page.iter().map(|schedule| summarize_schedule(caller, schedule));
        std::future::ready(Ok(entries.filter(|entry| matches_filters(request, entry)).collect()))
    };
    values::list_pages(api, request, &listing, summaries).await
}
