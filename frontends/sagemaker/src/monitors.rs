//! Model Monitor. A monitoring schedule is a monitor of the cluster that keeps its request, and an execution is an analysis
//! whose command is a processing job.

mod alerts;
pub(crate) mod checks;
mod definitions;
mod executions;
mod request;

use api::protocol::command::Expected;
use api::protocol::query::{Condition, Operator};
use api::records::Phase;
use client::{ClientError, Optional};
use coordinator_core::kinds::analysis::Analysis;
use coordinator_core::kinds::monitor::{Monitor, MonitorDefinition, MonitorSpec, Subject};
use coordinator_core::kinds::{Kind, RecordOf};
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use crate::context::{Api, Call, Caller, HOLD};
use crate::error::{ApiError, Result};
use crate::resources::Tagged;
use crate::values::{self, Listing, name_of, present, seconds, text};

/// The operations that [`answer`] knows.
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

const NAME: &str = "MonitoringScheduleName";
/// What a schedule is called in the names of resources.
const ARN: &str = "monitoring-schedule";
/// Each type, what it is called in the names of resources, and what it checks.
const TYPES: [(&str, &str, Subject); 4] = [
    ("DataQuality", "data-quality-job-definition", Subject::Data),
    ("ModelQuality", "model-quality-job-definition", Subject::Quality),
    ("ModelBias", "model-bias-job-definition", Subject::Bias),
    ("ModelExplainability", "model-explainability-job-definition", Subject::Attributions),
];
const STATUSES: &[(&str, &[Phase])] = &[
    ("Failed", &[Phase::Failed]),
    ("Pending", &[Phase::Starting]),
    ("Scheduled", &[Phase::Running]),
    ("Stopped", &[Phase::Running, Phase::Stopping, Phase::Stopped]),
];

type Schedule = RecordOf<Monitor>;

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    if let Some((_, _, subject)) = TYPES.iter().find(|(name, ..)| operation.contains(name)) {
        return definitions::answer(call, *subject).await;
    }
    let name = text(request, NAME);
    let named = json!({ "MonitoringScheduleArn": caller.arn(ARN, name) });
    match operation {
        "CreateMonitoringSchedule" => {
            let spec = request::spec(api, caller, request).await?;
            let created = api.client.apply::<Monitor>(
                name_of(name)?,
                &spec,
                values::tags(request),
                Expected::Absent,
            );
            created.await.map_err(|error| in_use(error, "Monitoring Schedule", name))?;
            Ok(named)
        }
        "UpdateMonitoringSchedule" => {
            find(api, name).await?;
            let new = request::spec(api, caller, request).await?;
            change(api, name, |spec| {
                let paused = new.paused || (spec.paused && spec.cron.is_some());
                let (alert, on_violation) = (spec.alert, spec.on_violation.take());
                *spec = MonitorSpec { alert, on_violation, paused, ..new.clone() };
            })
            .await?;
            Ok(named)
        }
        "StartMonitoringSchedule" => {
            let start = |spec: &mut MonitorSpec| {
                let is_once = spec.cron.is_none() && spec.every.is_none();
                (spec.paused, spec.runs_now) = (is_once, is_once);
            };
            change(api, name, start).await.map(|()| json!({}))
        }
        "StopMonitoringSchedule" => {
            change(api, name, |it| it.paused = true).await.map(|()| json!({}))
        }
        "DeleteMonitoringSchedule" => {
            let id = find(api, name).await?.id;
            api.client.delete(Monitor::NAME, &id).await?;
            // Clients delete its endpoint and its definition next, or use its name again.
            let gone = api.client.wait_until(Monitor::NAME, &id, |_: &IgnoredAny| false);
            let _ = tokio::time::timeout(HOLD, gone).await;
            Ok(json!({}))
        }
        "DescribeMonitoringSchedule" => describe(api, caller, &find(api, name).await?).await,
        "ListMonitoringSchedules" => list(api, caller, request).await,
        "ListMonitoringExecutions" => executions::list(api, caller, request).await,
        _ => alerts::answer(call).await,
    }
}

/// The name of a type, and what its job definitions are called in the names of resources.
fn type_of(subject: Subject) -> (&'static str, &'static str) {
    let (name, arn, _) = TYPES[subject as usize];
    (name, arn)
}

fn subject_of(name: &str) -> Option<Subject> {
    TYPES.iter().find(|(known, ..)| *known == name).map(|(.., subject)| *subject)
}

fn not_found(noun: &str, name: &str) -> ApiError {
    ApiError::new("ResourceNotFound", format!("{noun} '{name}' not found"))
}

fn in_use(error: ClientError, noun: &str, name: &str) -> ApiError {
    match error {
        ClientError::Exists(_) => {
            ApiError::new("ResourceInUse", format!("{noun} '{name}' already exists"))
        }
        error => error.into(),
    }
}

async fn find(api: &Api, name: &str) -> Result<Schedule> {
    let found = api.client.record::<Monitor>(name_of(name)?.as_str()).await.optional()?;
    found.ok_or_else(|| not_found("Monitoring Schedule", name))
}

async fn change(api: &Api, name: &str, edit: impl Fn(&mut MonitorSpec)) -> Result<()> {
    let edit = |record: &mut Schedule| {
        record.spec.paused |= record.status.ended_ms.is_some();
        edit(&mut record.spec);
        Ok::<_, ApiError>(())
    };
    api.client.update::<Monitor, _>(&find(api, name).await?.id, edit).await.map(drop)
}

pub(crate) async fn tagged(api: &Api, _: &Caller, kind: &str, name: &str) -> Tagged {
    if kind == ARN {
        return find(api, name).await.map(|it| Some((Monitor::NAME, it.id, it.tags)));
    }
    let Some((.., subject)) = TYPES.iter().find(|(_, arn, _)| *arn == kind) else {
        return Ok(None);
    };
    let found = definitions::find(api, *subject, name).await?;
    Ok(Some((MonitorDefinition::NAME, found.id, found.tags)))
}

/// Its name with its capitals.
fn title(schedule: &Schedule) -> &str {
    schedule.spec.request.as_ref().and_then(|it| it[NAME].as_str()).unwrap_or(&schedule.id)
}

/// What its executions say about it, too.
fn identity(schedule: &Schedule) -> Map<String, Value> {
    let config = schedule.spec.request.as_ref().map(|it| &it["MonitoringScheduleConfig"]);
    let source = schedule.status.source.as_ref().filter(|it| !it.is_batch);
    let endpoint = source.and_then(|it| it.folders.first()?.split('/').next());
    present(json!({
        NAME: title(schedule),
        "EndpointName": endpoint,
        "MonitoringJobDefinitionName": config.map(|it| &it["MonitoringJobDefinitionName"]),
        "MonitoringType": type_of(schedule.spec.subject).0,
    }))
}

/// Whether a summary is one that the request of a list asks for.
fn is_wanted(request: &Value, summary: &Map<String, Value>) -> bool {
    let filters = [
        ("EndpointName", "EndpointName"),
        ("MonitoringJobDefinitionName", "MonitoringJobDefinitionName"),
        ("MonitoringTypeEquals", "MonitoringType"),
    ];
    filters.into_iter().all(|(asked, member)| {
        let found = summary.get(member).and_then(Value::as_str).unwrap_or_default();
        request[asked].as_str().is_none_or(|asked| asked.eq_ignore_ascii_case(found))
    })
}

fn summary(caller: &Caller, schedule: &Schedule) -> Map<String, Value> {
    let (spec, status) = (&schedule.spec, &schedule.status);
    let state = match status.phase {
        Phase::Failed => "Failed",
        Phase::Stopping | Phase::Stopped => "Stopped",
        Phase::Running if spec.paused && status.answered >= status.asked => "Stopped",
        Phase::Running => "Scheduled",
        _ => "Pending",
    };
    let mut members = identity(schedule);
    members.extend(present(json!({
        "MonitoringScheduleArn": caller.arn(ARN, title(schedule)),
        "MonitoringScheduleStatus": state,
        "CreationTime": seconds(schedule.created_ms),
        "LastModifiedTime": seconds(status.modified_ms),
    })));
    members
}

async fn describe(api: &Api, caller: &Caller, schedule: &Schedule) -> Result<Value> {
    let (spec, status) = (&schedule.spec, &schedule.status);
    let of_cluster = || {
        let expression = spec.cron.clone().unwrap_or_else(|| spec.when());
        json!({ "ScheduleConfig": { "ScheduleExpression": expression }, "MonitoringType": type_of(spec.subject).0 })
    };
    let config =
        spec.request.as_ref().map_or_else(of_cluster, |it| it["MonitoringScheduleConfig"].clone());
    let newest =
        status.running.as_ref().or(status.last.as_ref().and_then(|it| it.analysis.as_ref()));
    let newest = match newest {
        Some(id) => api.client.record::<Analysis>(id).await.optional()?,
        None => None,
    };
    let newest = newest.and_then(|it| executions::summary(caller, schedule, &it));
    let mut reply = summary(caller, schedule);
    reply.remove("MonitoringJobDefinitionName");
    reply.extend(present(json!({
        "MonitoringScheduleConfig": config,
        "FailureReason": status.failure,
        "LastMonitoringExecutionSummary": newest,
    })));
    Ok(reply.into())
}

async fn list(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let endpoint = request["EndpointName"].as_str().map(str::to_lowercase);
    let listing = Listing {
        filter: Vec::from_iter(endpoint.map(|it| Condition::new("endpoint", Operator::Equal, it))),
        statuses: STATUSES,
        ..Listing::plain("MonitoringSchedule", &[Monitor::NAME], "MonitoringScheduleSummaries")
    };
    let summaries = |page: Vec<Schedule>| {
        let all = page.iter().map(|schedule| summary(caller, schedule));
        std::future::ready(Ok(all.filter(|one| is_wanted(request, one)).collect()))
    };
    values::list_pages(api, request, &listing, summaries).await
}
