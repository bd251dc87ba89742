//! The pictures of a notebook: the way to its JupyterLab, its start script and its log.

use api::records::{KIND_WORKLOAD, Phase};
use client::{ClientError, Entry};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::notebook::Notebook;
use maud::html;

use crate::logs;
use crate::page::{Page, Result};
use crate::parts::{self, card};
use crate::visit::Visit;

pub(crate) async fn pictures(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let RecordOf::<Notebook> { spec, status, id, .. } = serde_json::from_str(entry.json.get())?;
    let can_open = matches!(status.phase, Phase::Queued | Phase::Starting | Phase::Running);
    page.actions = html! {
        @if can_open { a.button.primary href={ "/apps/" (id) } target="_blank" rel="noopener" { "Open JupyterLab" } }
        (page.actions)
    };
    let idle =
        spec.idle().map_or("never".to_owned(), |time| format!("after {time} without activity"));
    let files = html! { "kept when it stops; " code { "cluster download " (id) } " copies them" };
    page.body = html! {
        (card("Notebook", parts::facts([("Stops by itself", html! { (idle) }), ("Files", files)])))
        @if let Some(script) = &spec.start_script {
            details.card { summary { "Start script" } pre tabindex="0" { code { (script) } } }
        }
    };
    let Some(command) = &status.command else { return Ok(()) };
    let of = match visit.client.workload(KIND_WORKLOAD, &format!("@{command}")).await {
        Err(ClientError::NotFound(_)) => return Ok(()),
        found => found?.status,
    };
    logs::viewer(visit, command.as_str(), &of, page)?;
    page.command = vec!["notebook".to_owned(), id];
    Ok(())
}
