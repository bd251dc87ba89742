//! The queue section for asynchronous endpoints: backlog statistics, oldest requests, settings and
//! charts.

use std::collections::BTreeMap;

use api::now_ms;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use coordinator_core::kinds::endpoint::EndpointRecord;
use gateway::TrustedCaller;
use history::curves::Curve;
use maud::{Html, html};
use queue::BacklogResponse;
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::context::RequestContext;
use crate::parts::{self, card, stat_tile};

/// The metrics that the charts need.
pub(super) const METRICS: &str = "backlog:*";
const MAX_REQUESTS_SHOWN: usize = 5;

/// Renders the queue section, or nothing if the endpoint is not asynchronous.
pub(super) async fn section(context: &RequestContext, endpoint: &EndpointRecord) -> Html {
    let mut variants = endpoint.status.routed_variants().iter();
    let Some(settings) = variants.find_map(|it| it.spec.serving.asynchronous.as_ref()) else {
        return html! {};
    };

    let name = &endpoint.id;
    let listing = fetch_queue(context, &endpoint.id).await;
    let code_or_none = |text: Option<&str>| html! { @match text { Some(text) => code { (text) }, None => "none" } };
    let mut facts =
        vec![("Send", html! { code { "cluster predict " (name) " --async --input FILE" } })];
    if let Ok(listing) = &listing {
        facts.extend([
            ("Outputs", code_or_none(Some(&listing.output))),
            ("Failures", code_or_none(Some(&listing.failures))),
        ]);
    }
    facts.extend([
        ("Concurrent requests", html! { (settings.concurrency) " per replica" }),
        ("Success topic", code_or_none(settings.topics.success.as_deref())),
        ("Failure topic", code_or_none(settings.topics.error.as_deref())),
    ]);

    let requests_table = |listing: &BacklogResponse| {
        let rows = html! {
            @for request in listing.requests.iter().take(MAX_REQUESTS_SHOWN) {
                tr {
                    th scope="row" { code { (request.id) } }
                    td { (parts::time_ago(request.received_ms)) }
                    td { (parts::format_duration(request.expires_ms.saturating_sub(now_ms()))) }
                }
            }
        };
        match listing.backlog {
            0 => html! { p.muted { "No requests are waiting." } },
            _ => parts::table("Oldest requests", ["Request", "Received", "Expires in"], rows),
        }
    };

    html! {
        @match &listing {
            Err(reason) => (parts::error_notice(&format!("The queue cannot be read: {reason}"))),
            Ok(listing) => {
                @let age = listing.requests.first().map(|it| parts::format_duration(now_ms().saturating_sub(it.received_ms)));
                .figures {
                    (stat_tile("Backlog", listing.backlog, &format!("at most {}", settings.backlog_max)))
                    (stat_tile("Oldest request", age.as_deref().unwrap_or("none"), "queued or in progress"))
                    (stat_tile("Notifications", listing.notifications, "not delivered yet"))
                }
                @if let Some(problem) = &listing.problem { p.notice.warning { "Notifications are waiting for " (parts::render_message(problem)) } }
            }
        }
        .columns {
            (card("Queue", parts::definition_list(facts)))
            @if let Ok(listing) = &listing { (card("Oldest requests", requests_table(listing))) }
        }
    }
}

async fn fetch_queue(context: &RequestContext, name: &str) -> Result<BacklogResponse, String> {
    let request =
        Request::get(format!("/endpoints/{name}/async-invocations")).extension(TrustedCaller);
    let gateway = context.gateway.clone().ok_or("this port does not serve endpoints")?;
    let response = gateway.oneshot(request.body(Body::empty()).unwrap_or_default()).await;

    let body = response.unwrap_or_else(|never| match never {}).into_body();
    let bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let document: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    match document["error"].as_str() {
        Some(reason) => Err(reason.to_owned()),
        None => serde_json::from_value(document).map_err(|error| error.to_string()),
    }
}

/// Returns the backlog charts that have data. `times` holds the start of each period.
pub(super) fn charts(curves: &[Curve], times: &[u64], period_ms: u64) -> Vec<Value> {
    let chart = |(title, label, metric): (&str, &str, &str)| {
        let mut max_per_period = BTreeMap::<u64, f64>::new();
        for point in
            curves.iter().filter(|curve| curve.metric == metric).flat_map(|curve| &curve.points)
        {
            let value = max_per_period.entry(point.time_ms / period_ms * period_ms).or_default();
            *value = value.max(point.value);
        }

        let y: Vec<_> = times.iter().map(|time| max_per_period.get(time)).collect();
        let lines = [json!({ "label": label, "x": times, "y": y })];
        (!max_per_period.is_empty())
            .then(|| json!({ "title": title, "axis": "time", "lines": lines }))
    };

    let chart_specs =
        [("Backlog", "requests", "backlog:size"), ("Oldest request age (s)", "age", "backlog:age")];
    chart_specs.into_iter().filter_map(chart).collect()
}
