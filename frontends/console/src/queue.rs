//! The queue: what waits and why, and what the projects use.

use maud::html;

use crate::page::{Page, Result};
use crate::parts::{self, card, path_of};
use crate::visit::Visit;

/// Workloads that are shown.
const SHOWN_MAX: usize = 200;

pub(crate) async fn show(visit: Visit) -> Result<Page> {
    let view = visit.client.queue().await?;
    let waiting = html! {
        @for it in view.waiting.iter().take(SHOWN_MAX) {
            tr id={ "waiting-" (it.id) } {
                td { (it.position) }
                th scope="row" { a href=(path_of(&it.kind, it.id.as_str())) { (it.name) } }
                td { (it.project) }
                td { (it.user) }
                td data-label="Priority" { (it.priority) }
                td data-label="Waited" { (parts::span(it.waited_ms)) }
                td.prose { (parts::sentence(&it.reason)) }
            }
        }
    };
    let projects = html! {
        @for it in &view.projects {
            tr id={ "project-" (it.project) } {
                th scope="row" { (it.project) }
                td { (it.running) }
                td { (it.waiting) }
                td { (it.gpus) }
                td { (it.cpus) }
                td { (it.quota) }
            }
        }
    };
    let header = ["Place", "Name", "Project", "User", "Priority", "Waited", "Why"];
    let line = html! {
        @if view.waiting.is_empty() { p.muted { "Nothing waits." } } @else { .stacked { (parts::table("Waiting", header, waiting)) } }
        @if view.waiting.len() > SHOWN_MAX {
            p.muted { (parts::sentence(&format!("`cluster queue` lists all {}.", view.waiting.len()))) }
        }
    };
    let header = ["Project", "Running", "Waiting", "GPUs", "Processors", "Quota"];
    let body = html! {
        (card("Waiting", line))
        @if !view.projects.is_empty() { (card("Projects", parts::table("Projects", header, projects))) }
    };
    Ok(Page { is_live: true, ..Page::new("Queue", body) }.placed("/", ["queue"]))
}
