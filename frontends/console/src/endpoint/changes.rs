//! The endpoint page's sections on model updates: rollout progress, shadow comparison and alarms.

use api::now_ms;
use api::protocol::query::{Condition, Operator, Query};
use api::records::KIND_MODEL;
use client::statistics::LatencyPercentiles;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::alarm::{Alarm, name_from_title};
use coordinator_core::kinds::endpoint::{
    EndpointRecord, EndpointStatus, RequestCounts, Rollout, Variant, format_percent,
};
use maud::{Html, html};

use crate::context::RequestContext;
use crate::page::Result;
use crate::parts::{self, card, record_path, stat_tile};

pub(super) async fn section(context: &RequestContext, endpoint: &EndpointRecord) -> Result<Html> {
    let filter = vec![Condition::new("endpoint", Operator::Equal, endpoint.id.as_str())];
    let query = Query { kinds: vec![Alarm::NAME.into()], filter, ..Query::default() };
    let (alarms, _) = context.client.entries(&query).await?;

    Ok(html! {
        @if let Some(rollout) = endpoint.status.rollout() { (rollout_card(rollout)) }
        (shadow_card(context, endpoint).await?)
        @if !alarms.is_empty() { (card("Alarms", crate::records::render_table(Alarm::NAME, &alarms, None))) }
    })
}

/// Describes the share of requests that a variant receives.
pub(super) fn traffic_share(status: &EndpointStatus, variant: &Variant) -> String {
    let is_this_variant = |(candidate, _): &(&Variant, f64)| std::ptr::eq(*candidate, variant);
    let mirrored_share = status
        .shadow_share()
        .filter(is_this_variant)
        .map(|(_, share)| format!("copies of {}", format_percent(share)));
    let direct_share = status
        .traffic_shares()
        .into_iter()
        .find(is_this_variant)
        .map(|(_, share)| format_percent(share));
    let is_current = status.variants.iter().any(|candidate| std::ptr::eq(candidate, variant));
    direct_share
        .or(mirrored_share)
        .unwrap_or_else(|| if is_current { "0 %" } else { "after the change" }.into())
}

fn rollout_card(rollout: &Rollout) -> Html {
    let error_tile = |name: &str, counts: &RequestCounts| {
        stat_tile(
            name,
            counts.errors(),
            &format!("in {}", api::format_count(counts.requests, "request")),
        )
    };
    let activity = match rollout.bake_until_ms {
        Some(until_ms) => {
            format!(
                "monitored for another {}",
                parts::format_duration(until_ms.saturating_sub(now_ms()))
            )
        }
        None => "its replicas are starting".to_owned(),
    };
    let strategy = &rollout.strategy;
    let step = format!("{} of {}", rollout.step, rollout.steps);
    let progress_bar = html! { progress aria-label="Traffic shifted" value=(rollout.share) {} " " (rollout.format_share()) };

    let content = html! {
        .figures {
            (stat_tile("Step", step, &activity))
            (stat_tile("New model", progress_bar, "of the requests"))
            (error_tile("New model errors", &rollout.new_counts))
            (error_tile("Old model errors", &rollout.old_counts))
        }
        p.muted {
            "It is rolled back if its replicas do not start"
            @if strategy.watches_errors { ", if it fails more often than the old model" }
            @for title in &strategy.alarms {
                ", if " a href=(record_path(Alarm::NAME, name_from_title(title).as_str())) { (title) } " is raised"
            }
            ", or if you request it."
        }
    };
    card("Update", content)
}

async fn shadow_card(context: &RequestContext, endpoint: &EndpointRecord) -> Result<Html> {
    let report = context.client.shadow_report(endpoint).await?;
    let Some(((shadow, share), report)) = endpoint.status.shadow_share().zip(report) else {
        return Ok(html! {});
    };

    let name = &endpoint.id;
    let model = shadow.spec.model.to_string();
    let latencies = [("Production", report.production_latency), ("Shadow", report.shadow_latency)];
    let latency_rows = html! {
        @for (label, latency) in latencies {
            @if let Some(LatencyPercentiles { p50_ms, p99_ms }) = latency {
                tr { th scope="row" { (label) } td { (format!("{p50_ms:.1} ms")) } td { (format!("{p99_ms:.1} ms")) } }
            }
        }
    };

    let content = html! {
        p {
            a href=(record_path(KIND_MODEL, &model)) { (model) } " gets copies of " (format_percent(share))
            " of the requests. The comparison began " (parts::time_ago(report.since_ms)) "."
            @if report.skipped > 0 { " It leaves out " (api::format_count(report.skipped, "request")) ": the shadow was busy, or the client disconnected." }
        }
        .figures {
            @for (outcome, count, share) in report.outcomes() {
                (stat_tile(&parts::capitalize(outcome), share, &api::format_count(count, "answer")))
            }
        }
        @if report.shadow_latency.is_some() { (parts::table("Latency", ["Latency", "Median", "99th percentile"], latency_rows)) }
        p.muted {
            (parts::render_message(&format!(
                "`cluster deploy {model} --name {name}` promotes it, and `cluster shadow {name} --end` removes it."
            )))
        }
    };
    Ok(card("Shadow", content))
}
