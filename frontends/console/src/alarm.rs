//! The alarm page: a chart of the metric against its threshold, and the history of state changes.

use api::now_ms;
use api::records::KIND_ENDPOINT;
use axum::Json;
use axum::extract::Path;
use client::statistics::PeriodSeries;
use client::{ClientError, ListEntry};
use coordinator_core::kinds::alarm::{Alarm, AlarmRecord, AlarmState, Metric};
use maud::{Html, html};
use serde_json::{Value, json};

use crate::context::RequestContext;
use crate::page::{Page, Result};
use crate::parts::{self, card, encode_segment, record_path};

/// Minimum number of periods in the chart.
const MIN_CHART_PERIODS: u32 = 60;

/// Renders the badge for an alarm state, given its name.
pub(crate) fn state_badge(state: &str) -> Html {
    let styles = [(AlarmState::Ok, "succeeded", "ok"), (AlarmState::Alarm, "failed", "alarm")];
    let style = styles.iter().find(|(candidate, ..)| candidate.to_string() == state);
    let (css_class, text) = style.map_or(("stopped", "not enough data"), |it| (it.1, it.2));
    html! { span class={ "state " (css_class) } title=(state) { (text) } }
}

pub(crate) async fn fill_page(
    _: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let alarm: AlarmRecord = entry.record()?;
    let spec = &alarm.spec;
    let status = &alarm.status;
    let history_rows = html! {
        @for change in status.history.iter().rev() {
            tr {
                th scope="row" { (parts::time_ago(change.time_ms)) }
                td { (state_badge(&change.to.to_string())) }
                td.prose { (parts::render_message(&change.reason)) }
            }
        }
    };

    page.title_badge = state_badge(&status.state.to_string());
    page.body = html! {
        @if !spec.description.is_empty() { p { (spec.description) } }
        @if let Some(rule) = &spec.rule {
            section #metric {
                h2 { "Watches for " (rule) }
                @if let Some(name) = rule.metric.dimension(Metric::ENDPOINT_DIMENSION) {
                    p { a href=(record_path(KIND_ENDPOINT, &name.to_lowercase())) { "Show the endpoint" } }
                }
                .charts data-keep data-source={ "/alarms/" (encode_segment(&alarm.id)) } data-live {}
            }
        }
        @if !status.history.is_empty() {
            (card("History", parts::table("History", ["When", "State", "Reason"], history_rows)))
        }
    };

    page.assets.extend(crate::charts::ASSETS);
    page.command = ["alarm", "show", &alarm.id].map(str::to_owned).into();
    Ok(())
}

pub(crate) async fn chart_data(
    context: RequestContext,
    Path(name): Path<String>,
) -> Result<Json<Value>> {
    let rule = context.client.record::<Alarm>(&name).await?.spec.rule;
    let rule = rule.ok_or_else(|| ClientError::NotFound("this alarm has no metric".into()))?;
    let end_ms = rule.metric.complete_until(now_ms());
    let period_count = rule.periods.max(MIN_CHART_PERIODS);
    let mut periods = PeriodSeries::ending_at(end_ms, rule.period_seconds, period_count);
    context.client.read_metric(&rule.metric, &mut periods).await?;

    let (scale, unit) = match periods.unit.as_str() {
        "None" => (1.0, String::new()),
        "Microseconds" => (1e-3, " in ms".to_owned()),
        other => (1.0, format!(" in {other}")),
    };

    // Plot each value at the end of its period, which is when the alarm evaluates it.
    let points = periods.datapoints(rule.statistic).into_iter().map(|(start, point)| {
        (start + rule.period_seconds * 1_000, point.map(|point| point.value * scale))
    });
    let (x, y): (Vec<_>, Vec<_>) = points.unzip();
    let lines = json!([
        { "label": rule.statistic, "x": x, "y": y },
        { "label": "threshold", "x": x, "y": vec![rule.threshold * scale; x.len()] },
    ]);

    Ok(Json(json!({
        "charts": [{ "title": format!("{}{unit}", rule.metric.name), "axis": "time", "lines": lines }],
        "notes": periods.warnings().collect::<Vec<_>>(),
    })))
}
