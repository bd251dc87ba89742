//! Shows the containers of multi-container models. In a container chain, each container's response
//! goes to the next container. In a *direct* chain, each request names its container instead.

use api::display;
use api::records::KIND_MODEL;
use api::spec::model::{ChainContainer, ContainerChain};
use client::Optional;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::model::{self, Model};
use maud::{Html, html};

use crate::context::RequestContext;
use crate::page::Result;
use crate::parts::{self, card, record_path};

/// Returns the ID and container chain of each multi-container model that an endpoint serves.
pub(super) async fn served_chains(
    context: &RequestContext,
    endpoint: &EndpointRecord,
) -> Result<Vec<(String, ContainerChain)>> {
    let mut chains: Vec<(String, ContainerChain)> = Vec::new();
    for variant in endpoint.status.all_variants() {
        let id = variant.spec.model.to_string();
        let version = context.client.record::<Model>(&id).await.optional()?;
        let chain = version.and_then(|it| model::to_flat_record(&it).fact.chain);
        if chains.iter().all(|(known_id, _)| *known_id != id) {
            chains.extend(chain.map(|chain| (id, *chain)));
        }
    }
    Ok(chains)
}

/// Renders the request form's container selector, if requests must target a container.
pub(super) fn container_selector(chains: &[(String, ContainerChain)]) -> Html {
    html! {
        @if let Some((_, chain)) = chains.iter().find(|(_, chain)| chain.is_direct) {
            label { "Container" select name="container" { @for container in &chain.containers { option { (container.name) } } } }
        }
    }
}

/// Renders a card with the containers of the model `id`.
pub(crate) fn section(id: &str, chain: &ContainerChain) -> Html {
    let rows = html! {
        @for (index, container) in chain.containers.iter().enumerate() {
            tr {
                th scope="row" { (container.name) }
                td { @match index.checked_sub(1).filter(|_| !chain.is_direct) {
                    Some(previous) => { "the answer of " (chain.containers[previous].name) },
                    None if chain.is_direct => "requests that target it",
                    None => "the request",
                } }
                td { (describe_runtime(container)) }
                td { @if let Some(from) = &container.source_version { a href=(record_path(KIND_MODEL, from)) { (from) } } @else { "data in S3" } }
                td { (display::format_bytes(container.artifact.bytes)) }
            }
        }
    };

    let title = format!("Containers of {id}");
    card(&title, parts::table(&title, ["Container", "Gets", "Runs", "Copy of", "Size"], rows))
}

fn describe_runtime(container: &ChainContainer) -> &str {
    let Some(program) = &container.artifact.program else { return "a built-in algorithm" };
    let image = program.image.as_ref().map(|image| &image.name);
    image.or(program.environment.get("COHORT_IMAGE")).map_or("Python functions", String::as_str)
}
