//! The executions of monitoring schedules.

use std::collections::BTreeMap;

use api::protocol::query::{Condition, Operator};
use api::records::Phase;
use coordinator_core::kinds::analysis::{Analysis, Outcome};
use coordinator_core::kinds::monitor::Monitor;
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Map, Value, json};

use super::{NAME, Schedule, find, identity, is_wanted, present};
use crate::context::{Api, Caller};
use crate::error::Result;
use crate::jobs::REASON_CHARS_MAX;
use crate::values::{self, Listing, seconds};

/// SageMaker's words for a window without requests.
const NO_DATA: &str = "Job inputs had no data";
const STATUSES: &[(&str, &[Phase])] = &[
    ("Completed", &[Phase::Succeeded]),
    ("CompletedWithViolations", &[Phase::Succeeded]),
    ("Failed", &[Phase::Failed, Phase::Succeeded]),
    ("InProgress", &[Phase::Queued, Phase::Starting, Phase::Running]),
    ("Pending", &[Phase::Queued, Phase::Starting]),
    ("Stopped", &[Phase::Stopped]),
    ("Stopping", &[Phase::Stopping]),
];

/// `None`: the analysis computes a baseline.
pub(super) fn summary(
    caller: &Caller,
    schedule: &Schedule,
    analysis: &RecordOf<Analysis>,
) -> Option<Map<String, Value>> {
    let (window, status) = (analysis.spec.window.as_ref()?, &analysis.status);
    let (state, failure) = match (status.phase, status.outcome()) {
        (Phase::Stopped, _) => ("Stopped", None),
        (Phase::Stopping, _) => ("Stopping", None),
        (_, Some(Outcome::Violations)) => ("CompletedWithViolations", None),
        (_, Some(Outcome::Passed | Outcome::Described)) => ("Completed", None),
        (_, Some(Outcome::NoData)) => ("Failed", Some(NO_DATA)),
        (_, Some(Outcome::Failed)) => ("Failed", Some(status.reason.as_str())),
        (_, None) => (if status.is_submitted { "InProgress" } else { "Pending" }, None),
    };
    let is_job = status.is_submitted && analysis.spec.command.request.is_some();
    let mut members = identity(schedule);
    members.extend(present(json!({
        "ScheduledTime": seconds(window.time_ms),
        "CreationTime": seconds(analysis.created_ms),
        "LastModifiedTime": seconds(status.ended_ms.unwrap_or(analysis.created_ms)),
        "MonitoringExecutionStatus": state,
        "ProcessingJobArn": is_job.then(|| caller.arn("processing-job", &analysis.id)),
        "FailureReason": failure.map(|text| text.chars().take(REASON_CHARS_MAX).collect::<String>()),
    })));
    Some(members)
}

pub(super) async fn list(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let (schedules, filter) = match request[NAME].as_str() {
        Some(name) => {
            let found = find(api, name).await?;
            let filter = Condition::new("monitor", Operator::Equal, found.id.as_str());
            (vec![found], filter)
        }
        None => {
            let all = api.client.records::<Schedule>(Monitor::NAME, Vec::new()).await?;
            (all, Condition::new("monitor", Operator::NotEqual, Value::Null))
        }
    };
    let schedules: BTreeMap<_, _> = schedules.iter().map(|it| (&it.name, it)).collect();
    let is_in_time = |one: &Map<String, Value>| {
        let time = one["ScheduledTime"].as_f64().unwrap_or_default();
        request["ScheduledTimeAfter"].as_f64().is_none_or(|after| time > after)
            && request["ScheduledTimeBefore"].as_f64().is_none_or(|before| time < before)
    };
    let summaries = |page: Vec<RecordOf<Analysis>>| {
        let all = page.iter().filter_map(|it| {
            summary(caller, schedules.get(&it.spec.window.as_ref()?.monitor)?, it)
        });
        std::future::ready(Ok(all
            .filter(|one| is_wanted(request, one) && is_in_time(one))
            .collect()))
    };
    let listing = Listing {
        filter: vec![filter],
        statuses: STATUSES,
        ..Listing::plain("MonitoringExecution", &[Analysis::NAME], "MonitoringExecutionSummaries")
    };
    // The executions of one schedule are created in the order of their times, so a page need not read them all.
    let mut sorted = request.clone();
    if request[NAME].is_string() && request["SortBy"] == "ScheduledTime" {
        sorted["SortBy"] = "CreationTime".into();
    }
    values::list_pages(api, &sorted, &listing, summaries).await
}
