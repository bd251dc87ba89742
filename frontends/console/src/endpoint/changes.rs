//! How a new model does: the progress of a rollout, the comparison with a shadow, and the alarms of the endpoint.

use api::now_ms;
use api::protocol::query::{Condition, Operator, Query};
use api::records::KIND_MODEL;
use client::statistics::Latency;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::alarm::{Alarm, name_of};
use coordinator_core::kinds::endpoint::{
    EndpointRecord, EndpointStatus, Rollout, Tally, Variant, percent,
};
use maud::{Markup, html};

use crate::page::Result;
use crate::parts::{self, card, figure, path_of};
use crate::visit::Visit;

pub(super) async fn section(visit: &Visit, endpoint: &EndpointRecord) -> Result<Markup> {
    let filter = vec![Condition::new("endpoint", Operator::Equal, endpoint.id.as_str())];
    let query = Query { kinds: vec![Alarm::NAME.into()], filter, ..Query::default() };
    let (alarms, _) = visit.client.entries(&query).await?;
    Ok(html! {
        @if let Some(it) = endpoint.status.rollout() { (rollout(it)) }
        (shadow(visit, endpoint).await?)
        @if !alarms.is_empty() { (card("Alarms", crate::records::table(Alarm::NAME, &alarms, None))) }
    })
}

/// The share of the requests that a variant gets.
pub(super) fn share(status: &EndpointStatus, variant: &Variant) -> String {
    let is_it = |(one, _): &(&Variant, f64)| std::ptr::eq(*one, variant);
    let copies =
        status.mirrored().filter(is_it).map(|(_, share)| format!("copies of {}", percent(share)));
    let own = status.shares().into_iter().find(is_it).map(|(_, share)| percent(share));
    let is_present = status.variants.iter().any(|one| std::ptr::eq(one, variant));
    own.or(copies).unwrap_or_else(|| if is_present { "0 %" } else { "after the change" }.into())
}

fn rollout(rollout: &Rollout) -> Markup {
    let errors = |name: &str, tally: &Tally| {
        figure(name, tally.errors(), &format!("in {}", api::count(tally.requests, "request")))
    };
    let doing = match rollout.baked_ms {
        Some(until) => {
            format!("watched for another {}", parts::span(until.saturating_sub(now_ms())))
        }
        None => "its replicas are starting".to_owned(),
    };
    let (strategy, step) = (&rollout.strategy, format!("{} of {}", rollout.step, rollout.steps));
    let moved = html! { progress aria-label="Requests that have moved" value=(rollout.share) {} " " (rollout.percent()) };
    let content = html! {
        .figures {
            (figure("Step", step, &doing))
            (figure("New model", moved, "of the requests"))
            (errors("Errors of the new model", &rollout.new))
            (errors("Errors of the old model", &rollout.old))
        }
        p.muted {
            "It is rolled back if its replicas do not start"
            @if strategy.watches_errors { ", if it fails more often than the old model" }
            @for title in &strategy.alarms {
                ", if " a href=(path_of(Alarm::NAME, name_of(title).as_str())) { (title) } " is raised"
            }
            ", or if you ask for it."
        }
    };
    card("Update", content)
}

async fn shadow(visit: &Visit, endpoint: &EndpointRecord) -> Result<Markup> {
    let report = visit.client.shadow_report(endpoint).await?;
    let Some(((shadow, share), report)) = endpoint.status.mirrored().zip(report) else {
        return Ok(html! {});
    };
    let (name, model) = (&endpoint.id, shadow.spec.model.to_string());
    let times = [("Production", report.production_latency), ("Shadow", report.shadow_latency)];
    let times = html! {
        @for (of, latency) in times {
            @if let Some(Latency { p50_ms, p99_ms }) = latency {
                tr { th scope="row" { (of) } td { (format!("{p50_ms:.1} ms")) } td { (format!("{p99_ms:.1} ms")) } }
            }
        }
    };
    let content = html! {
        p {
            a href=(path_of(KIND_MODEL, &model)) { (model) } " gets copies of " (percent(share))
            " of the requests. The comparison began " (parts::ago(report.since_ms)) "."
            @if report.skipped > 0 { " It leaves out " (api::count(report.skipped, "request")) ": the shadow was busy, or the caller had left." }
        }
        .figures {
            @for (outcome, count, share) in report.outcomes() {
                (figure(&parts::capital(outcome), share, &api::count(count, "answer")))
            }
        }
        @if report.shadow_latency.is_some() { (parts::table("Latency", ["Latency", "Median", "99th percentile"], times)) }
        p.muted {
            (parts::sentence(&format!(
                "`cluster deploy {model} --name {name}` promotes it, and `cluster shadow {name} --end` removes it."
            )))
        }
    };
    Ok(card("Shadow", content))
}
