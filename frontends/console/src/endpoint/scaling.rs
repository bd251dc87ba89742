//! How the variants of an endpoint are scaled, what has changed their replicas, and what a serverless one has cost.

use client::ClientError;
use coordinator_core::kinds::endpoint::{EndpointRecord, Scaling, Usage};
use maud::{Markup, html};

use crate::page::Result;
use crate::parts::{self, card};
use crate::visit::Visit;

/// The latest changes that are shown.
const ACTIVITIES: usize = 8;

pub(super) async fn section(visit: &Visit, endpoint: &EndpointRecord) -> Result<Markup> {
    let (spec, variants) = (&endpoint.spec, &endpoint.status.variants);
    let mut cards = Vec::new();
    for variant in variants.iter().filter(|it| it.range(spec).is_some()) {
        let (name, mut facts) = (&variant.spec.name, variant.scaling_facts(spec));
        if variant.spec.serving.serverless.is_some() {
            match visit.client.replicas(&variant.workload).await {
                Err(ClientError::NotFound(_)) => {}
                found => facts.push(("Cost", Usage::of(&found?.status).to_string())),
            }
        }
        let rules = spec.scaling.get(name).into_iter().flat_map(Scaling::rules);
        facts.extend(rules.map(|(name, text)| ("Rule", format!("`{name}`: {text}"))));
        let facts = facts.iter().map(|(name, text)| (*name, parts::sentence(text)));
        let changes = html! {
            @for it in variant.trend.activities.iter().rev().take(ACTIVITIES) {
                tr { td { (parts::ago(it.time_ms)) } td { (it.from) " → " (it.to) } td { (parts::sentence(&it.cause)) } }
            }
        };
        let title =
            if variants.len() > 1 { format!("Scaling of {name}") } else { "Scaling".into() };
        let content = html! {
            .columns {
                div { (parts::facts(facts)) }
                @if !variant.trend.activities.is_empty() {
                    div { (parts::table(&format!("Changes of {name}"), ["When", "Replicas", "Cause"], changes)) }
                }
            }
        };
        cards.push(card(&title, content));
    }
    Ok(html! { @for one in cards { (one) } })
}
