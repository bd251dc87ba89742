//! The alerts of monitoring schedules. Each schedule has one, which is its alarm.

use client::ClientError;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::alarm::{Alarm, State};
use coordinator_core::kinds::monitor::{Alert, Monitor};
use serde_json::{Value, json};

use super::{ARN, NAME, Schedule, change, find, not_found, title, type_of};
use crate::context::{Api, Call};
use crate::error::Result;
use crate::values::{self, seconds, text};

const ALERT: &str = "MonitoringAlertName";

fn name_of(schedule: &Schedule) -> String {
    format!("{}Violation", type_of(schedule.spec.subject).0)
}

fn status_of(state: State) -> &'static str {
    if state == State::Alarm { "InAlert" } else { "OK" }
}

pub(super) async fn answer(Call { api, caller, operation, request }: Call<'_>) -> Result<Value> {
    if operation == "ListMonitoringAlertHistory" {
        return history(api, request).await;
    }
    let schedule = find(api, text(request, NAME)).await?;
    let (name, alert) = (name_of(&schedule), schedule.spec.alert);
    if operation == "ListMonitoringAlerts" {
        return Ok(json!({ "MonitoringAlertSummaries": [{
            ALERT: name,
            "CreationTime": seconds(schedule.created_ms),
            "LastModifiedTime": seconds(schedule.status.modified_ms),
            "AlertStatus": status_of(schedule.status.alarm),
            "DatapointsToAlert": alert.violations,
            "EvaluationPeriod": alert.of_last,
            "Actions": { "ModelDashboardIndicator": { "Enabled": true } },
        }] }));
    }
    if request[ALERT] != name {
        return Err(not_found("Monitoring Alert", text(request, ALERT)));
    }
    let [violations, of_last] = ["DatapointsToAlert", "EvaluationPeriod"]
        .map(|it| request[it].as_u64().unwrap_or(1) as usize);
    change(api, &schedule.id, |spec| spec.alert = Alert { violations, of_last }).await?;
    Ok(json!({ "MonitoringScheduleArn": caller.arn(ARN, title(&schedule)), ALERT: name }))
}

/// When alarms were raised, and when that ended.
async fn history(api: &Api, request: &Value) -> Result<Value> {
    let schedules = match request[NAME].as_str() {
        Some(name) => vec![find(api, name).await?],
        None => api.client.records(Monitor::NAME, Vec::new()).await?,
    };
    let mut all = Vec::new();
    for schedule in &schedules {
        let changes = match api.client.record::<Alarm>(&schedule.id).await {
            Err(ClientError::NotFound(_)) => continue,
            found => found?.status.history,
        };
        for change in changes.iter().filter(|it| [it.from, it.to].contains(&State::Alarm)) {
            let (name, status, time) =
                (name_of(schedule), status_of(change.to), change.time_ms as f64 / 1e3);
            let is_wanted = request[ALERT].as_str().is_none_or(|it| it == name)
                && request["StatusEquals"].as_str().is_none_or(|it| it == status)
                && request["CreationTimeAfter"].as_f64().is_none_or(|after| time > after)
                && request["CreationTimeBefore"].as_f64().is_none_or(|before| time < before);
            let first = if request["SortBy"] == "Status" { status } else { "" };
            let key = format!("{first} {:020} {}", change.time_ms, schedule.id);
            let entry = json!({ NAME: title(schedule), ALERT: name, "CreationTime": time, "AlertStatus": status });
            all.extend(is_wanted.then_some((key, entry)));
        }
    }
    values::cut(request, "MonitoringAlertHistory", all, request["SortOrder"] == "Ascending", 100)
}
