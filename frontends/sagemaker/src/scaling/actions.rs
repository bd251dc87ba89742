//! Translates the scheduled actions of Application Auto Scaling.

use api::units::Span;
use chrono::DateTime;
use coordinator_core::kinds::endpoint::{Scaling, Scheduled};
use serde_json::{Value, json};

use super::{Target, member, present};
use crate::error::{ApiError, Result};
use crate::values::{seconds, text, time};

const NAME: &str = "ScheduledActionName";
const LIMITS: &str = "ScalableTargetAction";

/// An action that exists keeps what the request leaves out, but not its start and its end.
pub(super) fn put(scaling: &mut Scaling, request: &Value) -> Result<()> {
    let name = text(request, NAME);
    let known = scaling.schedule.extract_if(.., |it| it.name == name).next();
    let mut action = Scheduled { name: name.into(), created_ms: None, ..known.unwrap_or_default() };
    let schedule = member(request, "Schedule")?.unwrap_or_else(|| expression(&action));
    set_times(&mut action, &schedule)?;
    action.zone = member(request, "Timezone")?.or(action.zone);
    if request[LIMITS].is_object() {
        let limits = &request[LIMITS];
        (action.min, action.max) = (member(limits, "MinCapacity")?, member(limits, "MaxCapacity")?);
    }
    let (start, end) = (time(request, "StartTime")?, time(request, "EndTime")?);
    let shown = |time: f64| {
        DateTime::from_timestamp(time as i64, 0).map_or(time.to_string(), |it| it.to_rfc3339())
    };
    (action.start, action.end) = (start.map(shown), end.map(shown));
    action.request =
        Some(present(json!({ "Schedule": schedule, "StartTime": start, "EndTime": end })));
    scaling.schedule.push(action);
    Ok(())
}

fn set_times(action: &mut Scheduled, schedule: &str) -> Result<()> {
    let wrong = || {
        ApiError::validation(format!(
            "Schedule is `{schedule:.80}`: expected at(2027-03-30T08:00:00), rate(2 hours) or cron(0 8 ? * MON-FRI *)"
        ))
    };
    let rate = |text: &str| {
        let (count, unit) = text.trim().split_once(' ')?;
        let units = [("minute", 60), ("hour", 3_600), ("day", 86_400)];
        let (_, length) =
            units.into_iter().find(|(name, _)| *name == unit.trim_end_matches('s'))?;
        Some(Span::seconds(u64::from(count.parse::<u32>().ok()?) * length))
    };
    (action.cron, action.every, action.at) = (None, None, None);
    match schedule.trim().strip_suffix(')').and_then(|it| it.split_once('(')).ok_or_else(wrong)? {
        ("cron", _) => action.cron = Some(schedule.to_owned()),
        ("rate", text) => action.every = Some(rate(text).ok_or_else(wrong)?),
        ("at", text) => action.at = Some(text.to_owned()),
        _ => return Err(wrong()),
    }
    Ok(())
}

/// The times of an action. One of `cluster scale` keeps its own form of cron.
fn expression(action: &Scheduled) -> String {
    let given = action.request.as_ref().map(|it| text(it, "Schedule").to_owned());
    let at = action.at.as_ref().map(|at| format!("at({at})"));
    given.or(at).or(action.cron.clone()).unwrap_or_default()
}

pub(super) fn delete(target: &Target<'_>, scaling: &mut Scaling, request: &Value) -> Result<()> {
    let name = text(request, NAME);
    let deleted = scaling.schedule.extract_if(.., |it| it.name == name).next();
    deleted.map(drop).ok_or_else(|| target.missing(&format!("scheduled action `{name}`")))
}

/// The actions of a target, by their names.
pub(super) fn describe(target: &Target<'_>, scaling: &Scaling) -> Vec<(String, Value)> {
    let each = scaling.schedule.iter().map(|it| {
        let given = |name: &str| it.request.as_ref().map(|request| &request[name]);
        let one = json!({
            NAME: it.name,
            "ScheduledActionARN": target.arn_of("scheduledAction", &format!("scheduledActionName/{}", it.name)),
            "Schedule": expression(it),
            "Timezone": it.zone,
            "StartTime": given("StartTime"),
            "EndTime": given("EndTime"),
            LIMITS: present(json!({ "MinCapacity": it.min, "MaxCapacity": it.max })),
            "CreationTime": seconds(it.created_ms.unwrap_or_default()),
        });
        (it.name.clone(), present(one))
    });
    each.collect()
}
