//! The section for multi-model endpoints, which load models on demand: memory use and cache hit
//! rate.

use api::display;
use client::Optional;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::model::{self, Model};
use history::curves::Curve;
use maud::{Html, html};

use crate::context::RequestContext;
use crate::page::Result;
use crate::parts::{self, card};

/// A replica is considered gone if its last report is this much older than the newest one.
const MAX_REPORT_AGE_MS: u64 = 10_000;

/// Returns the locations that the endpoint loads models from.
pub(super) async fn model_locations(
    context: &RequestContext,
    endpoint: &EndpointRecord,
) -> Result<Vec<String>> {
    let mut locations = Vec::new();
    for variant in endpoint.status.all_variants() {
        let version =
            context.client.record::<Model>(&variant.spec.model.to_string()).await.optional()?;
        let Some(artifact) = version.map(|it| model::to_flat_record(&it).fact) else { continue };
        locations.extend(
            artifact.multi_model_uris().map(|it| it.trim_start_matches("file://").to_owned()),
        );
    }

    locations.dedup();
    Ok(locations)
}

/// Renders the request form's model field, if requests must target a model.
pub(super) fn model_selector(locations: &[String]) -> Html {
    html! {
        @if !locations.is_empty() {
            label { "Model" input name="model" required spellcheck="false" placeholder="shop.tar.gz"; }
        }
    }
}

pub(super) async fn section(
    context: &RequestContext,
    endpoint: &str,
    locations: &[String],
) -> Result<Html> {
    if locations.is_empty() {
        return Ok(html! {});
    }

    let minutes = super::window_minutes(context);
    let names = ["hits", "misses", "loads", "unloads", "wait", "waits", "loaded", "memory*"];
    let since_ms = api::now_ms().saturating_sub(minutes * 60_000);
    let metrics = names.map(|name| format!("models:{name}")).into();
    let run = super::read_curves(context, endpoint, metrics, since_ms).await?;

    let curves = &run.curves;
    let [hits, misses, loads, unloads, waits] = ["hits", "misses", "loads", "unloads", "waits"]
        .map(|name| metric_values(curves, name).sum::<f64>() as u64);
    // `wait` is the mean wait and `waits` is the number of waits. Replicas always report both
    // together, so the two series line up.
    let total_wait_seconds: f64 = metric_values(curves, "wait")
        .zip(metric_values(curves, "waits"))
        .map(|(mean_wait, wait_count)| mean_wait * wait_count)
        .sum();
    let [loaded, memory, limit] =
        ["loaded", "memory", "memory_limit"].map(|it| current_total(curves, it));

    let format_mean = |sum: f64, count: u64, unit: &str| match count {
        0 => "–".to_owned(),
        _ => format!("{:.0} {unit}", (sum / count as f64).floor()),
    };
    let window_label = parts::format_duration(minutes * 60_000);
    let content = html! {
        .figures {
            (parts::stat_tile("In memory", loaded, &format!("{loads} loaded and {unloads} unloaded in the last {window_label}")))
            (parts::stat_tile("Memory", display::format_bytes(memory), &format!("of {} in all replicas", display::format_bytes(limit))))
            (parts::stat_tile("Cache hit rate", format_mean(100.0 * hits as f64, hits + misses, "%"), &format!("{hits} of {}", api::format_count((hits + misses) as usize, "request"))))
            (parts::stat_tile("Model load wait", format_mean(1e3 * total_wait_seconds, waits, "ms"), "mean over cache misses"))
        }
        (parts::definition_list(locations.iter().map(|location| ("Models in", location))))
    };
    Ok(card("Multi-model", content))
}

fn curves_named<'a>(curves: &'a [Curve], name: &'a str) -> impl Iterator<Item = &'a Curve> + Clone {
    curves.iter().filter(move |curve| curve.metric.strip_prefix("models:") == Some(name))
}

fn metric_values<'a>(curves: &'a [Curve], name: &'a str) -> impl Iterator<Item = f64> {
    curves_named(curves, name).flat_map(|curve| &curve.points).map(|point| point.value)
}

/// Sums the latest value of each replica that is still reporting.
fn current_total(curves: &[Curve], name: &str) -> u64 {
    let last_points = curves_named(curves, name).filter_map(|curve| curve.points.last());
    let newest_ms = last_points.clone().map(|point| point.time_ms).max().unwrap_or(0);
    let live_points = last_points.filter(|point| point.time_ms + MAX_REPORT_AGE_MS > newest_ms);
    live_points.map(|point| point.value).sum::<f64>() as u64
}
