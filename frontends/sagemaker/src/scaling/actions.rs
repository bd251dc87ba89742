//! Translates the scheduled actions of Application Auto Scaling.

use api::units::TimeSpan;
use chrono::DateTime;
use coordinator_core::kinds::endpoint::{ScalingConfig, ScheduledAction};
use serde_json::{Value, json};

use super::{ScalableTarget, parse_field, without_nulls};
use crate::error::{ApiError, Result};
use crate::values::{get_str, get_timestamp, to_epoch_seconds};

const ACTION_NAME_FIELD: &str = "ScheduledActionName";
const CAPACITY_FIELD: &str = "ScalableTargetAction";

/// Creates or updates a scheduled action. Omitted settings keep their values, except for the start
/// and end times, which are cleared.
pub(super) fn put(scaling: &mut ScalingConfig, request: &Value) -> Result<()> {
    let name = get_str(request, ACTION_NAME_FIELD);
    let existing_action = scaling.schedule.extract_if(.., |it| it.name == name).next();
    let mut action = ScheduledAction {
        name: name.into(),
        created_ms: None,
        ..existing_action.unwrap_or_default()
    };

    let schedule =
        parse_field(request, "Schedule")?.unwrap_or_else(|| schedule_expression(&action));
    apply_schedule(&mut action, &schedule)?;
    action.zone = parse_field(request, "Timezone")?.or(action.zone);
    if request[CAPACITY_FIELD].is_object() {
        let limits = &request[CAPACITY_FIELD];
        (action.min, action.max) =
            (parse_field(limits, "MinCapacity")?, parse_field(limits, "MaxCapacity")?);
    }

    let start = get_timestamp(request, "StartTime")?;
    let end = get_timestamp(request, "EndTime")?;
    let format_time = |time: f64| {
        DateTime::from_timestamp(time as i64, 0).map_or(time.to_string(), |it| it.to_rfc3339())
    };
    action.start = start.map(format_time);
    action.end = end.map(format_time);

    action.request =
        Some(without_nulls(json!({ "Schedule": schedule, "StartTime": start, "EndTime": end })));
    scaling.schedule.push(action);
    Ok(())
}

fn apply_schedule(action: &mut ScheduledAction, schedule: &str) -> Result<()> {
    let invalid_schedule = || {
        ApiError::validation(format!(
            "Schedule is `{schedule:.80}`: expected at(2027-03-30T08:00:00), rate(2 hours) or cron(0 8 ? * MON-FRI *)"
        ))
    };
    let parse_rate = |text: &str| {
        let (count, unit) = text.trim().split_once(' ')?;
        let units = [("minute", 60), ("hour", 3_600), ("day", 86_400)];
        let (_, unit_seconds) =
            units.into_iter().find(|(name, _)| *name == unit.trim_end_matches('s'))?;
        Some(TimeSpan::seconds(u64::from(count.parse::<u32>().ok()?) * unit_seconds))
    };

    action.cron = None;
    action.every = None;
    action.at = None;
    match schedule
        .trim()
        .strip_suffix(')')
        .and_then(|it| it.split_once('('))
        .ok_or_else(invalid_schedule)?
    {
        ("cron", _) => action.cron = Some(schedule.to_owned()),
        ("rate", text) => action.every = Some(parse_rate(text).ok_or_else(invalid_schedule)?),
        ("at", text) => action.at = Some(text.to_owned()),
        _ => return Err(invalid_schedule()),
    }
    Ok(())
}

/// Returns an action's schedule expression. An action created with `cluster scale` keeps that
/// command's cron syntax.
fn schedule_expression(action: &ScheduledAction) -> String {
    let original_expression = action.request.as_ref().map(|it| get_str(it, "Schedule").to_owned());
    let at = action.at.as_ref().map(|at| format!("at({at})"));
    original_expression.or(at).or(action.cron.clone()).unwrap_or_default()
}

pub(super) fn delete(
    target: &ScalableTarget<'_>,
    scaling: &mut ScalingConfig,
    request: &Value,
) -> Result<()> {
    let name = get_str(request, ACTION_NAME_FIELD);
    let removed_action = scaling.schedule.extract_if(.., |it| it.name == name).next();
    removed_action.map(drop).ok_or_else(|| target.not_found(&format!("scheduled action `{name}`")))
}

/// Describes a target's scheduled actions, keyed by name.
pub(super) fn describe(
    target: &ScalableTarget<'_>,
    scaling: &ScalingConfig,
) -> Vec<(String, Value)> {
    let entries = scaling.schedule.iter().map(|action| {
        let request_field = |name: &str| action.request.as_ref().map(|request| &request[name]);
        let entry = json!({
            ACTION_NAME_FIELD: action.name,
            "ScheduledActionARN": target.child_arn("scheduledAction", &format!("scheduledActionName/{}", action.name)),
            "Schedule": schedule_expression(action),
            "Timezone": action.zone,
            "StartTime": request_field("StartTime"),
            "EndTime": request_field("EndTime"),
            CAPACITY_FIELD: without_nulls(json!({ "MinCapacity": action.min, "MaxCapacity": action.max })),
            "CreationTime": to_epoch_seconds(action.created_ms.unwrap_or_default()),
        });
        (action.name.clone(), without_nulls(entry))
    });
    entries.collect()
}
