//! The pictures of an endpoint: its address, its variants, its traffic, and a form to try a request.

mod call;
mod capture;
mod changes;
pub(crate) mod chat;
pub(crate) mod containers;
mod many;
mod queue;
mod scaling;

use std::time::{Duration, Instant};

use api::records::{KIND_ENDPOINT, KIND_MODEL};
use api::{Name, now_ms};
use axum::body::{Body, to_bytes};
use axum::extract::{Path, Request};
use axum::http::header;
use axum::{Extension, Json, Router};
use client::statistics::Periods;
use client::{Entry, Optional};
use coordinator_core::kinds::alarm::Statistic::{Percentile, Sum};
use coordinator_core::kinds::alarm::{Metric, Statistic};
use coordinator_core::kinds::endpoint::EndpointRecord;
use history::curves::{Detail, Run, Selection};
use maud::{Markup, html};
use percent_encoding::percent_decode;
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::page::{Page, Problem, Result};
use crate::parts::{self, card, path_of, segment};
use crate::visit::Visit;

/// The times that the charts can show, in minutes.
const WINDOWS: [(u64, &str); 3] = [(15, "15 minutes"), (180, "3 hours"), (1_440, "24 hours")];
const PERIODS: u64 = 90;
/// Longest answer that the form shows.
const ANSWER_BYTES_MAX: usize = 4 << 20;
const CONTENT_TYPES: [&str; 5] = [
    "application/json",
    "text/csv",
    "text/plain",
    "application/jsonlines",
    "application/octet-stream",
];

/// The points of some metrics of an endpoint since a time. It has none before it has replicas.
async fn curves(visit: &Visit, id: &str, metrics: Vec<String>, since_ms: u64) -> Result<Run> {
    let selection = Selection {
        runs: vec![id.to_owned()],
        kind: Some(KIND_ENDPOINT.into()),
        metrics,
        times_ms: (Some(since_ms), None),
        detail: Detail::Everything,
        ..Selection::default()
    };
    let runs = visit.client.metrics(&selection).await.optional()?;
    Ok(runs.and_then(|mut runs| runs.pop()).unwrap_or_default())
}

/// All endpoints.
pub(crate) async fn all(visit: &Visit) -> Result<Vec<EndpointRecord>> {
    Ok(visit.client.records(KIND_ENDPOINT, Vec::new()).await?)
}

fn minutes(visit: &Visit) -> u64 {
    let asked = visit.query.get("minutes").and_then(|text| text.parse().ok());
    asked
        .filter(|asked| WINDOWS.iter().any(|(minutes, _)| minutes == asked))
        .unwrap_or(WINDOWS[0].0)
}

pub(crate) async fn pictures(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let endpoint: EndpointRecord = entry.record()?;
    if endpoint.spec.is_host() {
        let all = all(visit).await?;
        let own = all.iter().filter(|it| it.spec.host() == Some(endpoint.id.as_str()));
        let rows = html! { @for it in own { tr {
            th scope="row" { a href=(path_of(KIND_ENDPOINT, &it.id)) { (it.id) } }
            td { (it.status.phase) }
            td.prose { (parts::sentence(&it.status.reason)) }
        } } };
        let title = "Inference components";
        page.body = card(title, parts::table(title, ["Component", "State", "Reason"], rows));
        return Ok(());
    }
    let (name, status, shown) = (segment(&endpoint.id), &endpoint.status, minutes(visit));
    let (mut rows, mut is_ready) = (Vec::new(), true);
    let waiting = visit.client.queue().await.unwrap_or_default().waiting;
    for variant in status.all_variants() {
        let spec = &variant.spec;
        let replicas = visit.client.replicas(&variant.workload).await.optional()?;
        let serves = |rank| {
            replicas
                .iter()
                .flat_map(|it| &it.status.gang)
                .any(|it| it.rank == rank && variant.replicas().is_for(it))
        };
        let ready = replicas
            .iter()
            .flat_map(|it| it.status.ready_replicas())
            .filter(|rank| serves(*rank))
            .count();
        is_ready &= ready > 0;
        rows.push(html! {
            tr {
                th scope="row" { (spec.name) }
                td { a href=(path_of(KIND_MODEL, &spec.model.to_string())) { (spec.model) } }
                td {
                    (ready) " of " (variant.count())
                    @if let Some(it) = waiting.iter().find(|it| replicas.as_ref().is_some_and(|own| own.id == it.id)) { small.why { (parts::sentence(&it.reason)) } }
                }
                td { (variant.range(&endpoint.spec).map_or("fixed".into(), |range| range.replace("..", " to "))) }
                td { (changes::share(status, variant)) }
            }
        });
    }
    let header = ["Variant", "Model", "Ready replicas", "Scaling", "Share of requests"];
    let chains = containers::of(visit, &endpoint).await?;
    let places = many::of(visit, &endpoint).await?;
    let may_change = visit.may_change(KIND_ENDPOINT, &endpoint.id);
    page.actions = html! {
        @if may_change {
            (chat::link(visit, &endpoint).await?)
            a.button href=(crate::start::monitor::path(&endpoint.id)) { "New monitor" }
        }
        (crate::model::rollback(visit, &endpoint))
        (page.actions)
    };
    // Each update would ask a replica again, and keep it from becoming idle.
    page.is_live &= visit.query.get(call::ASKS).is_none();
    page.body = html! {
        @if let Some(host) = endpoint.spec.host() { p { "An inference component of " a href=(path_of(KIND_ENDPOINT, host)) { (host) } "." } }
        @if let Some(failure) = &status.failure { p.notice.warning { "The last failure: " (parts::sentence(failure)) } }
        (call::section(visit, &endpoint, is_ready).await?)
        (card("Variants", parts::table("Variants", header, html! { @for row in rows { (row) } })))
        (changes::section(visit, &endpoint).await?)
        @for (id, chain) in &chains { (containers::section(id, chain)) }
        (queue::section(visit, &endpoint).await)
        (many::section(visit, &endpoint.id, &places).await?)
        section #traffic {
            .row {
                h2.grow { "Traffic" }
                nav.tabs.small aria-label="Time" {
                    @for (minutes, label) in WINDOWS { a href={ "?minutes=" (minutes) } aria-current=[(minutes == shown).then_some("true")] { (label) } }
                }
            }
            .charts data-keep data-source={ "/traffic/" (name) "?minutes=" (shown) } data-live {}
        }
        (scaling::section(visit, &endpoint).await?)
        (capture::section(visit, &endpoint).await?)
        (crate::monitor::of_endpoint(visit, &endpoint.id).await?)
        @if may_change { (form(&name, &html! { (containers::choice(&chains)) (many::choice(&places)) })) }
    };
    page.assets.extend(crate::charts::ASSETS.into_iter().chain(may_change.then_some("try.js")));
    page.command =
        ["metrics", &endpoint.id, "--endpoint", "--since", &format!("{shown}m"), "--plot"]
            .map(str::to_owned)
            .into();
    Ok(())
}

/// `choices`: more fields.
fn form(name: &str, choices: &Markup) -> Markup {
    html! {
        section.card #try data-keep {
            h2 { "Try a request" }
            .columns {
                form action={ "/try/" (name) } {
                    label { "Body" textarea name="body" rows="5" spellcheck="false" {} }
                    .row {
                        label { "Content type" select name="type" { @for one in CONTENT_TYPES { option { (one) } } } }
                        (choices)
                        label { "Or send a file" input type="file" name="file"; }
                    }
                    p { button.primary { "Send" } }
                }
                div { p.muted #answer-status role="status" { "The answer appears here." } p.notice.warning #answer-notes hidden {} pre #answer tabindex="0" hidden {} }
            }
        }
    }
}

/// Sends a request as any caller would, and describes the answer.
pub(crate) async fn try_request(
    visit: Visit,
    Extension(gateway): Extension<Router>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Json<Value>> {
    let name = name.parse::<Name>().map_err(|error| Problem::invalid(error.to_string()))?;
    visit.pass.allow_call(name.as_str(), None).await?;
    let (head, body) = request.into_parts();
    let mut request = Request::post(format!("/endpoints/{name}/invocations"))
        .body(Body::new(body))
        .unwrap_or_default();
    let container = header::HeaderName::from_static(api::spec::model::TARGET_CONTAINER);
    let model = header::HeaderName::from_static(api::spec::serving::TARGET_MODEL);
    for name in [header::CONTENT_TYPE, header::CONTENT_LENGTH, container, model] {
        request.headers_mut().extend(head.headers.get(&name).map(|value| (name, value.clone())));
    }
    let begun = Instant::now();
    let answer = gateway.oneshot(request).await.unwrap_or_else(|never| match never {});
    let status = answer.status().to_string();
    let [notes, unknown] = ["x-cohort-notes", "x-cohort-unknown-categories"].map(|name| {
        let values = answer.headers().get_all(name).iter();
        let values = values.map(|it| percent_decode(it.as_bytes()).decode_utf8_lossy());
        Vec::from_iter(values).join("; ")
    });
    let text = match to_bytes(answer.into_body(), ANSWER_BYTES_MAX).await {
        Ok(bytes) => str::from_utf8(&bytes).map_or_else(
            |_| format!("({} that are no text)", api::count(bytes.len(), "byte")),
            str::to_owned,
        ),
        Err(error) => format!(
            "(cannot show the answer: {error}; `cluster predict` prints answers of any size)"
        ),
    };
    let milliseconds = begun.elapsed().as_millis() as u64;
    Ok(Json(json!({
        "status": status, "milliseconds": milliseconds, "text": text, "notes": notes, "unknown": unknown,
    })))
}

/// The charts of all replicas together.
pub(crate) async fn traffic(visit: Visit, Path(name): Path<String>) -> Result<Json<Value>> {
    let period = Duration::from_secs(minutes(&visit) * 60 / PERIODS);
    let period_ms = period.as_millis() as u64;
    let first = (now_ms() / period_ms + 1 - PERIODS) * period_ms;
    let read = async |metric: &str| {
        let metric = Metric::new(Metric::REQUESTS, metric, &[(Metric::ENDPOINT, &name)]);
        let mut periods = Periods::new(first..first + PERIODS * period_ms, period.as_secs());
        visit.client.read_metric(&metric, &mut periods).await.map(|()| periods)
    };
    let (mut requests, mut latency) = (read("Invocations").await?, read("ModelLatency").await?);
    let (mut refused, mut failed) =
        (read("Invocation4XXErrors").await?, read("Invocation5XXErrors").await?);
    let run = curves(&visit, &name, vec![queue::METRICS.into()], first).await?;
    let times: Vec<u64> = (0..PERIODS).map(|index| first + index * period_ms).collect();
    let line = |label: &str, periods: &mut Periods, statistic: Statistic| {
        let (scale, absent) = if statistic == Sum { (1.0, Some(0.0)) } else { (1e-3, None) };
        let points = periods.datapoints(statistic).into_iter();
        let y: Vec<_> =
            points.map(|(_, point)| point.map(|it| it.value * scale).or(absent)).collect();
        json!({ "label": label, "x": times, "y": y })
    };
    let per = api::shown::span(period).replace(" 0 s", "");
    let chart =
        |title: String, lines: &[Value]| json!({ "title": title, "axis": "time", "lines": lines });
    let gaps =
        run.gaps.iter().filter(|gap| gap.to_ms.or(gap.from_ms).is_some_and(|time| time >= first));
    let mut charts = vec![
        chart(format!("Requests per {per}"), &[line("requests", &mut requests, Sum)]),
        chart(
            "Latency in ms".into(),
            &[
                line("median", &mut latency, Percentile(50.0)),
                line("99th percentile", &mut latency, Percentile(99.0)),
            ],
        ),
        chart(
            format!("Errors per {per}"),
            &[line("4xx", &mut refused, Sum), line("5xx", &mut failed, Sum)],
        ),
    ];
    charts.extend(queue::charts(&run.curves, &times, period_ms));
    Ok(Json(json!({
        "charts": charts,
        "notes": gaps.map(ToString::to_string).chain(run.warning.clone()).collect::<Vec<_>>(),
    })))
}
