//! The scaling section of the endpoint page: each variant's scaling rules, recent scaling activity
//! and serverless cost.

use client::ClientError;
use coordinator_core::kinds::endpoint::{EndpointRecord, ScalingConfig, VariantUsage};
use maud::{Html, html};

use crate::context::RequestContext;
use crate::page::Result;
use crate::parts::{self, card};

const MAX_ACTIVITIES_SHOWN: usize = 8;

pub(super) async fn section(context: &RequestContext, endpoint: &EndpointRecord) -> Result<Html> {
    let spec = &endpoint.spec;
    let variants = &endpoint.status.variants;
    let mut cards = Vec::new();
    for variant in variants.iter().filter(|it| it.scaling_summary(spec).is_some()) {
        let name = &variant.spec.name;
        let mut facts = variant.scaling_details(spec);
        if variant.spec.serving.serverless.is_some() {
            match context.client.replicas(&variant.workload).await {
                Err(ClientError::NotFound(_)) => {}
                result => {
                    facts.push(("Cost", VariantUsage::from_status(&result?.status).to_string()))
                }
            }
        }

        let rules = spec.scaling.get(name).into_iter().flat_map(ScalingConfig::describe_rules);
        facts.extend(rules.map(|(name, text)| ("Rule", format!("`{name}`: {text}"))));
        let facts = facts.iter().map(|(name, text)| (*name, parts::render_message(text)));

        let activity_rows = html! {
            @for activity in variant.scaling_state.activities.iter().rev().take(MAX_ACTIVITIES_SHOWN) {
                tr { td { (parts::time_ago(activity.time_ms)) } td { (activity.from) " → " (activity.to) } td { (parts::render_message(&activity.cause)) } }
            }
        };
        let title =
            if variants.len() > 1 { format!("Scaling of {name}") } else { "Scaling".into() };
        let content = html! {
            .columns {
                div { (parts::definition_list(facts)) }
                @if !variant.scaling_state.activities.is_empty() {
                    div { (parts::table(&format!("Changes to {name}"), ["When", "Replicas", "Cause"], activity_rows)) }
                }
            }
        };
        cards.push(card(&title, content));
    }

    Ok(html! { @for markup in cards { (markup) } })
}
