//! The models that an endpoint loads on demand, and how well its replicas keep them.

use api::shown;
use client::Optional;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::model::{self, Model};
use history::curves::Curve;
use maud::{Markup, html};

use crate::page::Result;
use crate::parts::{self, card};
use crate::visit::Visit;

/// A replica whose last report is older than the newest one by this much has ended.
const REPORT_AGE_MS: u64 = 10_000;

/// The places of the models.
pub(super) async fn of(visit: &Visit, endpoint: &EndpointRecord) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for variant in endpoint.status.all_variants() {
        let version =
            visit.client.record::<Model>(&variant.spec.model.to_string()).await.optional()?;
        let Some(fact) = version.map(|it| model::flat(&it).fact) else { continue };
        found.extend(fact.places().map(|it| it.trim_start_matches("file://").to_owned()));
    }
    found.dedup();
    Ok(found)
}

/// The field with which the form of a request chooses a model, if it has to.
pub(super) fn choice(places: &[String]) -> Markup {
    html! {
        @if !places.is_empty() {
            label { "Model" input name="model" required spellcheck="false" placeholder="shop.tar.gz"; }
        }
    }
}

pub(super) async fn section(visit: &Visit, endpoint: &str, places: &[String]) -> Result<Markup> {
    if places.is_empty() {
        return Ok(html! {});
    }
    let minutes = super::minutes(visit);
    let names = ["hits", "misses", "loads", "unloads", "wait", "waits", "loaded", "memory*"];
    let since_ms = api::now_ms().saturating_sub(minutes * 60_000);
    let metrics = names.map(|name| format!("models:{name}")).into();
    let run = super::curves(visit, endpoint, metrics, since_ms).await?;
    let curves = &run.curves;
    let [hits, misses, loads, unloads, waits] = ["hits", "misses", "loads", "unloads", "waits"]
        .map(|name| values(curves, name).sum::<f64>() as u64);
    // Both have a point in the same reports.
    let waited: f64 = values(curves, "wait").zip(values(curves, "waits")).map(|(a, b)| a * b).sum();
    let [loaded, memory, limit] = ["loaded", "memory", "memory_limit"].map(|it| now(curves, it));
    let mean = |sum: f64, count: u64, unit: &str| match count {
        0 => "–".to_owned(),
        _ => format!("{:.0} {unit}", (sum / count as f64).floor()),
    };
    let span = parts::span(minutes * 60_000);
    let content = html! {
        .figures {
            (parts::figure("In memory", loaded, &format!("{loads} loaded and {unloads} unloaded in the last {span}")))
            (parts::figure("Memory", shown::bytes(memory), &format!("of {} in all replicas", shown::bytes(limit))))
            (parts::figure("Found in memory", mean(100.0 * hits as f64, hits + misses, "%"), &format!("{hits} of {}", api::count((hits + misses) as usize, "request"))))
            (parts::figure("Wait for a model", mean(1e3 * waited, waits, "ms"), "the mean of the other requests"))
        }
        (parts::facts(places.iter().map(|place| ("Models in", place))))
    };
    Ok(card("Many models", content))
}

fn named<'a>(curves: &'a [Curve], name: &'a str) -> impl Iterator<Item = &'a Curve> + Clone {
    curves.iter().filter(move |curve| curve.metric.strip_prefix("models:") == Some(name))
}

fn values<'a>(curves: &'a [Curve], name: &'a str) -> impl Iterator<Item = f64> {
    named(curves, name).flat_map(|curve| &curve.points).map(|point| point.value)
}

/// The sum of the last values of the replicas that still report.
fn now(curves: &[Curve], name: &str) -> u64 {
    let last = named(curves, name).filter_map(|curve| curve.points.last());
    let newest = last.clone().map(|point| point.time_ms).max().unwrap_or(0);
    let alive = last.filter(|point| point.time_ms + REPORT_AGE_MS > newest);
    alive.map(|point| point.value).sum::<f64>() as u64
}
