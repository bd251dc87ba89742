//! The queue of an asynchronous endpoint: its figures, its oldest requests, its settings and its charts.

use std::collections::BTreeMap;

use api::now_ms;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use coordinator_core::kinds::endpoint::EndpointRecord;
use gateway::Trusted;
use history::curves::Curve;
use maud::{Markup, html};
use queue::Listed;
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::parts::{self, card, figure};
use crate::visit::Visit;

/// The metrics that the charts need.
pub(super) const METRICS: &str = "backlog:*";
const REQUESTS_SHOWN: usize = 5;

/// Nothing for other endpoints.
pub(super) async fn section(visit: &Visit, endpoint: &EndpointRecord) -> Markup {
    let mut variants = endpoint.status.routes().iter();
    let Some(settings) = variants.find_map(|it| it.spec.serving.asynchronous.as_ref()) else {
        return html! {};
    };
    let (name, listed) = (&endpoint.id, listed(visit, &endpoint.id).await);
    let text = |text: Option<&str>| html! { @match text { Some(text) => code { (text) }, None => "none" } };
    let mut facts =
        vec![("Send", html! { code { "cluster predict " (name) " --async --input FILE" } })];
    if let Ok(listed) = &listed {
        facts.extend([
            ("Outputs", text(Some(&listed.output))),
            ("Failures", text(Some(&listed.failures))),
        ]);
    }
    facts.extend([
        ("Requests at once", html! { (settings.concurrency) " for each replica" }),
        ("Topic of outputs", text(settings.topics.success.as_deref())),
        ("Topic of failures", text(settings.topics.error.as_deref())),
    ]);
    let requests = |listed: &Listed| {
        let rows = html! {
            @for it in listed.requests.iter().take(REQUESTS_SHOWN) {
                tr {
                    th scope="row" { code { (it.id) } }
                    td { (parts::ago(it.received_ms)) }
                    td { (parts::span(it.expires_ms.saturating_sub(now_ms()))) }
                }
            }
        };
        match listed.backlog {
            0 => html! { p.muted { "No request waits." } },
            _ => parts::table("Oldest requests", ["Request", "Received", "Expires in"], rows),
        }
    };
    html! {
        @match &listed {
            Err(why) => (parts::mistake(&format!("The queue cannot be read: {why}"))),
            Ok(listed) => {
                @let age = listed.requests.first().map(|it| parts::span(now_ms().saturating_sub(it.received_ms)));
                .figures {
                    (figure("Backlog", listed.backlog, &format!("at most {}", settings.backlog_max)))
                    (figure("Oldest request", age.as_deref().unwrap_or("none"), "waits or is being answered"))
                    (figure("Notifications", listed.notifications, "not delivered yet"))
                }
                @if let Some(problem) = &listed.problem { p.notice.warning { "Notifications wait for " (parts::sentence(problem)) } }
            }
        }
        .columns {
            (card("Queue", parts::facts(facts)))
            @if let Ok(listed) = &listed { (card("Oldest requests", requests(listed))) }
        }
    }
}

async fn listed(visit: &Visit, name: &str) -> Result<Listed, String> {
    let request = Request::get(format!("/endpoints/{name}/async-invocations")).extension(Trusted);
    let gateway = visit.gateway.clone().ok_or("this port does not reach endpoints")?;
    let answer = gateway.oneshot(request.body(Body::empty()).unwrap_or_default()).await;
    let body = answer.unwrap_or_else(|never| match never {}).into_body();
    let document = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let document: Value = serde_json::from_slice(&document).unwrap_or_default();
    match document["error"].as_str() {
        Some(why) => Err(why.to_owned()),
        None => serde_json::from_value(document).map_err(|error| error.to_string()),
    }
}

/// The charts of the backlog, if it has points. `times`: the beginnings of periods of `period_ms`.
pub(super) fn charts(curves: &[Curve], times: &[u64], period_ms: u64) -> Vec<Value> {
    let chart = |(title, label, metric): (&str, &str, &str)| {
        let mut largest = BTreeMap::<u64, f64>::new();
        for point in
            curves.iter().filter(|curve| curve.metric == metric).flat_map(|curve| &curve.points)
        {
            let value = largest.entry(point.time_ms / period_ms * period_ms).or_default();
            *value = value.max(point.value);
        }
        let y: Vec<_> = times.iter().map(|time| largest.get(time)).collect();
        let lines = [json!({ "label": label, "x": times, "y": y })];
        (!largest.is_empty()).then(|| json!({ "title": title, "axis": "time", "lines": lines }))
    };
    let all = [
        ("Backlog", "requests", "backlog:size"),
        ("Age of the oldest request in s", "age", "backlog:age"),
    ];
    all.into_iter().filter_map(chart).collect()
}
