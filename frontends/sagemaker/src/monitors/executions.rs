//! Lists the executions of monitoring schedules. Each execution is stored as an analysis: a record
//! that runs a processing job and holds its outcome.

use std::collections::BTreeMap;

use api::protocol::query::{Condition, Operator};
use api::records::Phase;
use coordinator_core::kinds::analysis::{Analysis, AnalysisOutcome};
use coordinator_core::kinds::monitor::Monitor;
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Map, Value, json};

use super::{
    SCHEDULE_NAME_FIELD, ScheduleRecord, find_schedule, identifying_fields, matches_filters,
    non_null_fields,
};
use crate::context::{ApiCaller, ApiContext};
use crate::error::Result;
use crate::jobs::MAX_FAILURE_REASON_CHARS;
use crate::values::{self, ListOperation, to_epoch_seconds};

/// SageMaker's failure reason for a time window with no requests.
const NO_DATA_MESSAGE: &str = "Job inputs had no data";
const STATUSES: &[(&str, &[Phase])] = &[
    ("Completed", &[Phase::Succeeded]),
    ("CompletedWithViolations", &[Phase::Succeeded]),
    ("Failed", &[Phase::Failed, Phase::Succeeded]),
    ("InProgress", &[Phase::Queued, Phase::Starting, Phase::Running]),
    ("Pending", &[Phase::Queued, Phase::Starting]),
    ("Stopped", &[Phase::Stopped]),
    ("Stopping", &[Phase::Stopping]),
];

/// Returns `None` for an analysis that computes a baseline, which is not an execution.
pub(super) fn summarize_execution(
    caller: &ApiCaller,
    schedule: &ScheduleRecord,
    analysis: &RecordOf<Analysis>,
) -> Option<Map<String, Value>> {
    let window = analysis.spec.window.as_ref()?;
    let status = &analysis.status;
    let (state, failure) = match (status.phase, status.outcome()) {
        (Phase::Stopped, _) => ("Stopped", None),
        (Phase::Stopping, _) => ("Stopping", None),
        (_, Some(AnalysisOutcome::Violations)) => ("CompletedWithViolations", None),
        (_, Some(AnalysisOutcome::Passed | AnalysisOutcome::Described)) => ("Completed", None),
        (_, Some(AnalysisOutcome::NoData)) => ("Failed", Some(NO_DATA_MESSAGE)),
        (_, Some(AnalysisOutcome::Failed)) => ("Failed", Some(status.reason.as_str())),
        (_, None) => (if status.is_submitted { "InProgress" } else { "Pending" }, None),
    };

    let has_processing_job = status.is_submitted && analysis.spec.command.request.is_some();
    let mut fields = identifying_fields(schedule);
    fields.extend(non_null_fields(json!({
        "ScheduledTime": to_epoch_seconds(window.time_ms),
        "CreationTime": to_epoch_seconds(analysis.created_ms),
        "LastModifiedTime": to_epoch_seconds(status.ended_ms.unwrap_or(analysis.created_ms)),
        "MonitoringExecutionStatus": state,
        "ProcessingJobArn": has_processing_job.then(|| caller.arn("processing-job", &analysis.id)),
        "FailureReason": failure.map(|text| text.chars().take(MAX_FAILURE_REASON_CHARS).collect::<String>()),
    })));
    Some(fields)
}

pub(super) async fn list_executions(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<Value> {
    let (schedules, filter) = match request[SCHEDULE_NAME_FIELD].as_str() {
        Some(name) => {
            let schedule = find_schedule(api, name).await?;
            let filter = Condition::new("monitor", Operator::Equal, schedule.id.as_str());
            (vec![schedule], filter)
        }
        None => {
            let all_schedules =
                api.client.records::<ScheduleRecord>(Monitor::NAME, Vec::new()).await?;
            (all_schedules, Condition::new("monitor", Operator::NotEqual, Value::Null))
        }
    };
    let schedules: BTreeMap<_, _> = schedules.iter().map(|it| (&it.name, it)).collect();

    let is_in_time_range = |entry: &Map<String, Value>| {
        let time = entry["ScheduledTime"].as_f64().unwrap_or_default();
        request["ScheduledTimeAfter"].as_f64().is_none_or(|after| time > after)
            && request["ScheduledTimeBefore"].as_f64().is_none_or(|before| time < before)
    };
    let summaries = |page: Vec<RecordOf<Analysis>>| {
        let entries = page.iter().filter_map(|it| {
            summarize_execution(caller, schedules.get(&it.spec.window.as_ref()?.monitor)?, it)
        });
        std::future::ready(Ok(entries
            .filter(|entry| matches_filters(request, entry) && is_in_time_range(entry))
            .collect()))
    };

    let listing = ListOperation {
        filter: vec![filter],
        statuses: STATUSES,
        ..ListOperation::unfiltered(
            "MonitoringExecution",
            &[Analysis::NAME],
            "MonitoringExecutionSummaries",
        )
    };

    // One schedule's executions are created in scheduled order, so sorting by creation time gives
    // the same result. Unlike `ScheduledTime`, it does not require reading every execution for each
    // page.
    let mut list_request = request.clone();
    if request[SCHEDULE_NAME_FIELD].is_string() && request["SortBy"] == "ScheduledTime" {
        list_request["SortBy"] = "CreationTime".into();
    }
    values::list_pages(api, &list_request, &listing, summaries).await
}
