//! The pictures of an alarm: its metric beside the threshold, and its changes of state.

use api::now_ms;
use api::records::KIND_ENDPOINT;
use axum::Json;
use axum::extract::Path;
use client::statistics::Periods;
use client::{ClientError, Entry};
use coordinator_core::kinds::alarm::{Alarm, AlarmRecord, Metric, State};
use maud::{Markup, html};
use serde_json::{Value, json};

use crate::page::{Page, Result};
use crate::parts::{self, card, path_of, segment};
use crate::visit::Visit;

/// The chart shows at least so many periods.
const PERIODS_MIN: u32 = 60;

/// The state of an alarm, by its name.
pub(crate) fn badge(state: &str) -> Markup {
    let known = [(State::Ok, "succeeded", "ok"), (State::Alarm, "failed", "alarm")];
    let found = known.iter().find(|(known, ..)| known.to_string() == state);
    let (tone, text) = found.map_or(("stopped", "not enough data"), |it| (it.1, it.2));
    html! { span class={ "state " (tone) } title=(state) { (text) } }
}

pub(crate) async fn pictures(_: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let alarm: AlarmRecord = entry.record()?;
    let (spec, status) = (&alarm.spec, &alarm.status);
    let changes = html! {
        @for change in status.history.iter().rev() {
            tr {
                th scope="row" { (parts::ago(change.time_ms)) }
                td { (badge(&change.to.to_string())) }
                td.prose { (parts::sentence(&change.reason)) }
            }
        }
    };
    page.beside = badge(&status.state.to_string());
    page.body = html! {
        @if !spec.description.is_empty() { p { (spec.description) } }
        @if let Some(rule) = &spec.rule {
            section #metric {
                h2 { "Watches for " (rule) }
                @if let Some(name) = rule.metric.dimension(Metric::ENDPOINT) {
                    p { a href=(path_of(KIND_ENDPOINT, &name.to_lowercase())) { "Show the endpoint" } }
                }
                .charts data-keep data-source={ "/alarms/" (segment(&alarm.id)) } data-live {}
            }
        }
        @if !status.history.is_empty() {
            (card("History", parts::table("History", ["When", "State", "Reason"], changes)))
        }
    };
    page.assets.extend(crate::charts::ASSETS);
    page.command = ["alarm", "show", &alarm.id].map(str::to_owned).into();
    Ok(())
}

pub(crate) async fn chart(visit: Visit, Path(name): Path<String>) -> Result<Json<Value>> {
    let rule = visit.client.record::<Alarm>(&name).await?.spec.rule;
    let rule = rule.ok_or_else(|| ClientError::NotFound("this alarm has no metric".into()))?;
    let (end_ms, count) = (rule.metric.known_until(now_ms()), rule.periods.max(PERIODS_MIN));
    let mut periods = Periods::ending(end_ms, rule.period_seconds, count);
    visit.client.read_metric(&rule.metric, &mut periods).await?;
    let (scale, unit) = match periods.unit.as_str() {
        "None" => (1.0, String::new()),
        "Microseconds" => (1e-3, " in ms".to_owned()),
        other => (1.0, format!(" in {other}")),
    };
    // Each value stands at the end of its period, when the alarm sees it.
    let each = periods.datapoints(rule.statistic).into_iter().map(|(start, point)| {
        (start + rule.period_seconds * 1_000, point.map(|point| point.value * scale))
    });
    let (x, y): (Vec<_>, Vec<_>) = each.unzip();
    let lines = json!([
        { "label": rule.statistic, "x": x, "y": y },
        { "label": "threshold", "x": x, "y": vec![rule.threshold * scale; x.len()] },
    ]);
    Ok(Json(json!({
        "charts": [{ "title": format!("{}{unit}", rule.metric.name), "axis": "time", "lines": lines }],
        "notes": periods.messages().collect::<Vec<_>>(),
    })))
}
