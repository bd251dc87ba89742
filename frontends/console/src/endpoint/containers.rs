//! The containers of a model that has several.

use api::records::KIND_MODEL;
use api::shown;
use api::spec::model::{Chain, Member};
use client::Optional;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::model::{self, Model};
use maud::{Markup, html};

use crate::page::Result;
use crate::parts::{self, card, path_of};
use crate::visit::Visit;

/// Those of the models that an endpoint serves, each with the id of its model.
pub(super) async fn of(visit: &Visit, endpoint: &EndpointRecord) -> Result<Vec<(String, Chain)>> {
    let mut found: Vec<(String, Chain)> = Vec::new();
    for variant in endpoint.status.all_variants() {
        let id = variant.spec.model.to_string();
        let version = visit.client.record::<Model>(&id).await.optional()?;
        let chain = version.and_then(|it| model::flat(&it).fact.chain);
        if found.iter().all(|(known, _)| *known != id) {
            found.extend(chain.map(|chain| (id, *chain)));
        }
    }
    Ok(found)
}

/// The field with which the form of a request chooses a container, if it has to.
pub(super) fn choice(chains: &[(String, Chain)]) -> Markup {
    html! {
        @if let Some((_, chain)) = chains.iter().find(|(_, chain)| chain.is_direct) {
            label { "Container" select name="container" { @for one in &chain.containers { option { (one.name) } } } }
        }
    }
}

/// A card with the containers of the model `id`.
pub(crate) fn section(id: &str, chain: &Chain) -> Markup {
    let rows = html! {
        @for (index, member) in chain.containers.iter().enumerate() {
            tr {
                th scope="row" { (member.name) }
                td { @match index.checked_sub(1).filter(|_| !chain.is_direct) {
                    Some(before) => { "the answer of " (chain.containers[before].name) },
                    None if chain.is_direct => "requests that name it",
                    None => "the request",
                } }
                td { (runs(member)) }
                td { @if let Some(from) = &member.from { a href=(path_of(KIND_MODEL, from)) { (from) } } @else { "data in S3" } }
                td { (shown::bytes(member.fact.bytes)) }
            }
        }
    };
    let title = format!("Containers of {id}");
    card(&title, parts::table(&title, ["Container", "Gets", "Runs", "Copy of", "Size"], rows))
}

fn runs(member: &Member) -> &str {
    let Some(program) = &member.fact.program else { return "a built-in algorithm" };
    let image = program.image.as_ref().map(|image| &image.name);
    image.or(program.environment.get("COHORT_IMAGE")).map_or("Python functions", String::as_str)
}
