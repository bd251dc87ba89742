//! The queue page: which workloads are waiting and why, and each project's resource usage.

use maud::html;

use crate::context::RequestContext;
use crate::page::{Page, Result};
use crate::parts::{self, card, record_path};

const MAX_SHOWN_WORKLOADS: usize = 200;

pub(crate) async fn show_queue(context: RequestContext) -> Result<Page> {
    let queue = context.client.queue().await?;
    let waiting_rows = html! {
        @for workload in queue.waiting.iter().take(MAX_SHOWN_WORKLOADS) {
            tr id={ "waiting-" (workload.id) } {
                td { (workload.position) }
                th scope="row" { a href=(record_path(&workload.kind, workload.id.as_str())) { (workload.name) } }
                td { (workload.project) }
                td { (workload.user) }
                td data-label="Priority" { (workload.priority) }
                td data-label="Waited" { (parts::format_duration(workload.waited_ms)) }
                td.prose { (parts::render_message(&workload.reason)) }
            }
        }
    };

    let project_rows = html! {
        @for usage in &queue.projects {
            tr id={ "project-" (usage.project) } {
                th scope="row" { (usage.project) }
                td { (usage.running) }
                td { (usage.waiting) }
                td { (usage.gpus) }
                td { (usage.cpus) }
                td { (usage.quota) }
            }
        }
    };

    let header = ["Place", "Name", "Project", "User", "Priority", "Waited", "Why"];
    let waiting_table = html! {
        @if queue.waiting.is_empty() { p.muted { "Nothing is waiting." } } @else { .stacked { (parts::table("Waiting", header, waiting_rows)) } }
        @if queue.waiting.len() > MAX_SHOWN_WORKLOADS {
            p.muted { (parts::render_message(&format!("`cluster queue` lists all {}.", queue.waiting.len()))) }
        }
    };

    let header = ["Project", "Running", "Waiting", "GPUs", "CPUs", "Quota"];
    let body = html! {
        (card("Waiting", waiting_table))
        @if !queue.projects.is_empty() { (card("Projects", parts::table("Projects", header, project_rows))) }
    };
    Ok(Page { is_live: true, ..Page::new("Queue", body) }.with_section_and_command("/", ["queue"]))
}
