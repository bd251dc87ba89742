//! The endpoint page: its URL, variants and traffic, and a form for sending a test request.

mod call;
mod capture;
mod changes;
pub(crate) mod chat;
pub(crate) mod containers;
mod multi_model;
mod queue;
mod scaling;

use std::time::{Duration, Instant};

use api::records::{KIND_ENDPOINT, KIND_MODEL};
use api::{Name, now_ms};
use axum::body::{Body, to_bytes};
use axum::extract::{Path, Request};
use axum::http::header;
use axum::{Extension, Json, Router};
use client::statistics::PeriodSeries;
use client::{ListEntry, Optional};
use coordinator_core::kinds::alarm::Statistic::{Percentile, Sum};
use coordinator_core::kinds::alarm::{Metric, Statistic};
use coordinator_core::kinds::endpoint::EndpointRecord;
use history::curves::{CurveDetail, CurveSelection, RunCurves};
use maud::{Html, html};
use percent_encoding::percent_decode;
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::context::RequestContext;
use crate::page::{Page, PageError, Result};
use crate::parts::{self, card, encode_segment, record_path};

/// The selectable chart windows, in minutes.
const TIME_WINDOWS: [(u64, &str); 3] = [(15, "15 minutes"), (180, "3 hours"), (1_440, "24 hours")];
const CHART_PERIODS: u64 = 90;
/// The largest response that the form displays.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
const CONTENT_TYPES: [&str; 5] = [
    "application/json",
    "text/csv",
    "text/plain",
    "application/jsonlines",
    "application/octet-stream",
];

/// Reads an endpoint's metrics since `since_ms`. The result is empty until the endpoint has
/// replicas.
async fn read_curves(
    context: &RequestContext,
    id: &str,
    metrics: Vec<String>,
    since_ms: u64,
) -> Result<RunCurves> {
    let selection = CurveSelection {
        runs: vec![id.to_owned()],
        kind: Some(KIND_ENDPOINT.into()),
        metrics,
        times_ms: (Some(since_ms), None),
        detail: CurveDetail::Everything,
        ..CurveSelection::default()
    };
    let runs = context.client.metrics(&selection).await.optional()?;
    Ok(runs.and_then(|mut runs| runs.pop()).unwrap_or_default())
}

/// Lists all endpoints.
pub(crate) async fn list_endpoints(context: &RequestContext) -> Result<Vec<EndpointRecord>> {
    Ok(context.client.records(KIND_ENDPOINT, Vec::new()).await?)
}

fn window_minutes(context: &RequestContext) -> u64 {
    let requested = context.query.get("minutes").and_then(|text| text.parse().ok());
    requested
        .filter(|requested| TIME_WINDOWS.iter().any(|(minutes, _)| minutes == requested))
        .unwrap_or(TIME_WINDOWS[0].0)
}

pub(crate) async fn fill_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let endpoint: EndpointRecord = entry.record()?;
    // A host endpoint only groups other endpoints, its inference components, so list those.
    if endpoint.spec.is_host() {
        let endpoints = list_endpoints(context).await?;
        let components =
            endpoints.iter().filter(|it| it.spec.host_id() == Some(endpoint.id.as_str()));
        let rows = html! { @for component in components { tr {
            th scope="row" { a href=(record_path(KIND_ENDPOINT, &component.id)) { (component.id) } }
            td { (component.status.phase) }
            td.prose { (parts::render_message(&component.status.reason)) }
        } } };
        let title = "Inference components";
        page.body = card(title, parts::table(title, ["Component", "State", "Reason"], rows));
        return Ok(());
    }

    let encoded_name = encode_segment(&endpoint.id);
    let status = &endpoint.status;
    let selected_minutes = window_minutes(context);
    let mut rows = Vec::new();
    let mut is_ready = true;
    let queued_workloads = context.client.queue().await.unwrap_or_default().waiting;
    for variant in status.all_variants() {
        let spec = &variant.spec;
        let replicas = context.client.replicas(&variant.workload).await.optional()?;
        let serves_variant = |rank| {
            replicas
                .iter()
                .flat_map(|it| &it.status.gang)
                .any(|it| it.rank == rank && variant.replicas_spec().matches_placement(it))
        };
        let ready_count = replicas
            .iter()
            .flat_map(|it| it.status.ready_replicas())
            .filter(|rank| serves_variant(*rank))
            .count();
        is_ready &= ready_count > 0;

        rows.push(html! {
            tr {
                th scope="row" { (spec.name) }
                td { a href=(record_path(KIND_MODEL, &spec.model.to_string())) { (spec.model) } }
                td {
                    (ready_count) " of " (variant.target_replicas())
                    @if let Some(it) = queued_workloads.iter().find(|it| replicas.as_ref().is_some_and(|workload| workload.id == it.id)) { small.why { (parts::render_message(&it.reason)) } }
                }
                td { (variant.scaling_summary(&endpoint.spec).map_or("fixed".into(), |range| range.replace("..", " to "))) }
                td { (changes::traffic_share(status, variant)) }
            }
        });
    }

    let header = ["Variant", "Model", "Ready replicas", "Scaling", "Share of requests"];
    let chains = containers::served_chains(context, &endpoint).await?;
    let model_locations = multi_model::model_locations(context, &endpoint).await?;
    let may_change = context.may_change(KIND_ENDPOINT, &endpoint.id);
    page.actions = html! {
        @if may_change {
            (chat::chat_link(context, &endpoint).await?)
            a.button href=(crate::start::monitor::form_path(&endpoint.id)) { "New monitor" }
        }
        (crate::model::rollback_button(context, &endpoint))
        (page.actions)
    };

    // Disable live updates if the page fetched its example request from a replica. Each update
    // would query the replica again and keep it from going idle.
    page.is_live &= context.query.get(call::EXAMPLE_PARAMETER).is_none();
    page.body = html! {
        @if let Some(host) = endpoint.spec.host_id() { p { "An inference component of " a href=(record_path(KIND_ENDPOINT, host)) { (host) } "." } }
        @if let Some(failure) = &status.failure { p.notice.warning { "Last failure: " (parts::render_message(failure)) } }
        (parts::warnings(&status.warnings))
        @if may_change { (request_form(&encoded_name, &html! { (containers::container_selector(&chains)) (multi_model::model_selector(&model_locations)) })) }
        (call::section(context, &endpoint, is_ready).await?)
        (card("Variants", parts::table("Variants", header, html! { @for row in rows { (row) } })))
        (changes::section(context, &endpoint).await?)
        @for (id, chain) in &chains { (containers::section(id, chain)) }
        (queue::section(context, &endpoint).await)
        (multi_model::section(context, &endpoint.id, &model_locations).await?)
        section #traffic {
            .row {
                h2.grow { "Traffic" }
                nav.tabs.small aria-label="Time" {
                    @for (minutes, label) in TIME_WINDOWS { a href={ "?minutes=" (minutes) } aria-current=[(minutes == selected_minutes).then_some("true")] { (label) } }
                }
            }
            .charts data-keep data-source={ "/traffic/" (encoded_name) "?minutes=" (selected_minutes) } data-live {}
        }
        (scaling::section(context, &endpoint).await?)
        (capture::section(context, &endpoint).await?)
        (crate::monitor::endpoint_monitors(context, &endpoint.id).await?)
    };

    page.assets.extend(crate::charts::ASSETS.into_iter().chain(may_change.then_some("try.js")));
    page.command = [
        "metrics",
        &endpoint.id,
        "--endpoint",
        "--since",
        &format!("{selected_minutes}m"),
        "--plot",
    ]
    .map(str::to_owned)
    .into();
    Ok(())
}

/// Renders the form for sending a test request.
fn request_form(encoded_name: &str, extra_fields: &Html) -> Html {
    html! {
        section.card #try data-keep {
            h2 { "Try a request" }
            .columns {
                form action={ "/try/" (encoded_name) } {
                    // The script adds an input for each column of a request with one row.
                    #row-fields hidden role="group" aria-label="Columns" {}
                    label { "Body" textarea name="body" rows="3" spellcheck="false" {} }
                    .row {
                        label { "Content type" select name="type" { @for content_type in CONTENT_TYPES { option { (content_type) } } } }
                        (extra_fields)
                        label { "Or send a file" input type="file" name="file"; }
                    }
                    p { button.primary { "Send" } }
                }
                div {
                    p.muted #answer-status role="status" { "The response appears here." }
                    p.notice.warning #answer-notes hidden {}
                    table #answer-classes hidden { thead { tr { th scope="col" { "Class" } th scope="col" { "Probability" } } } tbody {} }
                    pre #answer tabindex="0" hidden {}
                }
            }
        }
    }
}

/// Sends a request through the gateway like any other caller, and summarizes the response.
pub(crate) async fn try_request(
    context: RequestContext,
    Extension(gateway): Extension<Router>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Json<Value>> {
    let name = name.parse::<Name>().map_err(|error| PageError::invalid(error.to_string()))?;
    context.authorization.authorize_invocation(name.as_str(), None).await?;

    let (head, body) = request.into_parts();
    let mut request = Request::post(format!("/endpoints/{name}/invocations"))
        .body(Body::new(body))
        .unwrap_or_default();
    let container_header =
        header::HeaderName::from_static(api::spec::model::TARGET_CONTAINER_HEADER);
    let model_header = header::HeaderName::from_static(api::spec::serving::TARGET_MODEL_HEADER);
    for header_name in
        [header::CONTENT_TYPE, header::CONTENT_LENGTH, container_header, model_header]
    {
        request
            .headers_mut()
            .extend(head.headers.get(&header_name).map(|value| (header_name, value.clone())));
    }

    let started_at = Instant::now();
    let response = gateway.oneshot(request).await.unwrap_or_else(|never| match never {});
    let status = response.status().to_string();
    let [notes, unknown_categories] =
        ["x-cohort-notes", "x-cohort-unknown-categories"].map(|header_name| {
            let values = response.headers().get_all(header_name).iter();
            let values = values.map(|it| percent_decode(it.as_bytes()).decode_utf8_lossy());
            Vec::from_iter(values).join("; ")
        });

    let text = match to_bytes(response.into_body(), MAX_RESPONSE_BYTES).await {
        Ok(bytes) => str::from_utf8(&bytes).map_or_else(
            |_| format!("({} of binary data)", api::format_count(bytes.len(), "byte")),
            str::to_owned,
        ),
        Err(error) => format!(
            "(cannot show the response: {error}; `cluster predict` prints responses of any size)"
        ),
    };

    let milliseconds = started_at.elapsed().as_millis() as u64;
    Ok(Json(json!({
        "status": status, "milliseconds": milliseconds, "text": text, "notes": notes, "unknown": unknown_categories,
    })))
}

/// Returns the traffic charts, aggregated over all replicas.
pub(crate) async fn traffic_charts(
    context: RequestContext,
    Path(name): Path<String>,
) -> Result<Json<Value>> {
    let period = Duration::from_secs(window_minutes(&context) * 60 / CHART_PERIODS);
    let period_ms = period.as_millis() as u64;
    let start_ms = (now_ms() / period_ms + 1 - CHART_PERIODS) * period_ms;

    let read_metric = async |metric: &str| {
        let metric =
            Metric::new(Metric::REQUESTS_NAMESPACE, metric, &[(Metric::ENDPOINT_DIMENSION, &name)]);
        let mut periods =
            PeriodSeries::new(start_ms..start_ms + CHART_PERIODS * period_ms, period.as_secs());
        context.client.read_metric(&metric, &mut periods).await.map(|()| periods)
    };
    let mut requests = read_metric("Invocations").await?;
    let mut latency = read_metric("ModelLatency").await?;
    let mut client_errors = read_metric("Invocation4XXErrors").await?;
    let mut server_errors = read_metric("Invocation5XXErrors").await?;
    let run = read_curves(&context, &name, vec![queue::METRICS.into()], start_ms).await?;

    let times: Vec<u64> = (0..CHART_PERIODS).map(|index| start_ms + index * period_ms).collect();
    let line = |label: &str, periods: &mut PeriodSeries, statistic: Statistic| {
        // Sums are counts, and default to zero. Percentiles are latencies, converted from µs to ms.
        let (scale, default_value) = if statistic == Sum { (1.0, Some(0.0)) } else { (1e-3, None) };
        let points = periods.datapoints(statistic).into_iter();
        let y: Vec<_> =
            points.map(|(_, point)| point.map(|it| it.value * scale).or(default_value)).collect();
        json!({ "label": label, "x": times, "y": y })
    };
    let period_label = api::display::format_duration(period).replace(" 0 s", "");
    let chart =
        |title: String, lines: &[Value]| json!({ "title": title, "axis": "time", "lines": lines });
    let gaps = run
        .gaps
        .iter()
        .filter(|gap| gap.to_ms.or(gap.from_ms).is_some_and(|time| time >= start_ms));

    let mut charts = vec![
        chart(format!("Requests per {period_label}"), &[line("requests", &mut requests, Sum)]),
        chart(
            "Latency in ms".into(),
            &[
                line("median", &mut latency, Percentile(50.0)),
                line("99th percentile", &mut latency, Percentile(99.0)),
            ],
        ),
        chart(
            format!("Errors per {period_label}"),
            &[line("4xx", &mut client_errors, Sum), line("5xx", &mut server_errors, Sum)],
        ),
    ];
    charts.extend(queue::charts(&run.curves, &times, period_ms));

    Ok(Json(json!({
        "charts": charts,
        "notes": gaps.map(ToString::to_string).chain(run.warning.clone()).collect::<Vec<_>>(),
    })))
}
