//! Implements monitoring alerts. Each schedule has one alert, backed by the monitor's alarm.

use client::ClientError;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::alarm::{Alarm, AlarmState};
use coordinator_core::kinds::monitor::{AlertThreshold, Monitor};
use serde_json::{Value, json};

use super::{
    SCHEDULE_NAME_FIELD, SCHEDULE_RESOURCE_TYPE, ScheduleRecord, display_name, find_schedule,
    monitoring_type_names, not_found, update_schedule,
};
use crate::context::{ApiContext, OperationCall};
use crate::error::Result;
use crate::values::{self, get_str, to_epoch_seconds};

const ALERT_NAME_FIELD: &str = "MonitoringAlertName";

fn alert_name(schedule: &ScheduleRecord) -> String {
    format!("{}Violation", monitoring_type_names(schedule.spec.subject).0)
}

fn alert_status(state: AlarmState) -> &'static str {
    if state == AlarmState::Alarm { "InAlert" } else { "OK" }
}

pub(super) async fn handle_operation(
    OperationCall { api, caller, operation, request }: OperationCall<'_>,
) -> Result<Value> {
    if operation == "ListMonitoringAlertHistory" {
        return list_alert_history(api, request).await;
    }

    let schedule = find_schedule(api, get_str(request, SCHEDULE_NAME_FIELD)).await?;
    let name = alert_name(&schedule);
    let alert = schedule.spec.alert;
    if operation == "ListMonitoringAlerts" {
        return Ok(json!({ "MonitoringAlertSummaries": [{
            ALERT_NAME_FIELD: name,
            "CreationTime": to_epoch_seconds(schedule.created_ms),
            "LastModifiedTime": to_epoch_seconds(schedule.status.modified_ms),
            "AlertStatus": alert_status(schedule.status.alarm),
            "DatapointsToAlert": alert.violations,
            "EvaluationPeriod": alert.of_last,
            "Actions": { "ModelDashboardIndicator": { "Enabled": true } },
        }] }));
    }

    // `UpdateMonitoringAlert`.
    if request[ALERT_NAME_FIELD] != name {
        return Err(not_found("Monitoring Alert", get_str(request, ALERT_NAME_FIELD)));
    }

    let [violations, evaluation_period] = ["DatapointsToAlert", "EvaluationPeriod"]
        .map(|it| request[it].as_u64().unwrap_or(1) as usize);
    update_schedule(api, &schedule.id, |spec| {
        spec.alert = AlertThreshold { violations, of_last: evaluation_period }
    })
    .await?;
    Ok(
        json!({ "MonitoringScheduleArn": caller.arn(SCHEDULE_RESOURCE_TYPE, display_name(&schedule)), ALERT_NAME_FIELD: name }),
    )
}

/// Lists the times at which alerts were raised and cleared.
async fn list_alert_history(api: &ApiContext, request: &Value) -> Result<Value> {
    let schedules = match request[SCHEDULE_NAME_FIELD].as_str() {
        Some(name) => vec![find_schedule(api, name).await?],
        None => api.client.records(Monitor::NAME, Vec::new()).await?,
    };

    let mut entries = Vec::new();
    for schedule in &schedules {
        let changes = match api.client.record::<Alarm>(&schedule.id).await {
            Err(ClientError::NotFound(_)) => continue,
            alarm => alarm?.status.history,
        };
        for change in changes.iter().filter(|it| [it.from, it.to].contains(&AlarmState::Alarm)) {
            let name = alert_name(schedule);
            let status = alert_status(change.to);
            let time = change.time_ms as f64 / 1e3;
            let matches_filters = request[ALERT_NAME_FIELD].as_str().is_none_or(|it| it == name)
                && request["StatusEquals"].as_str().is_none_or(|it| it == status)
                && request["CreationTimeAfter"].as_f64().is_none_or(|after| time > after)
                && request["CreationTimeBefore"].as_f64().is_none_or(|before| time < before);

            let sort_status = if request["SortBy"] == "Status" { status } else { "" };
            let key = format!("{sort_status} {:020} {}", change.time_ms, schedule.id);
            let entry = json!({ SCHEDULE_NAME_FIELD: display_name(schedule), ALERT_NAME_FIELD: name, "CreationTime": time, "AlertStatus": status });
            entries.extend(matches_filters.then_some((key, entry)));
        }
    }

    values::paginate_entries(
        request,
        "MonitoringAlertHistory",
        entries,
        request["SortOrder"] == "Ascending",
        // The default page size.
        100,
    )
}
