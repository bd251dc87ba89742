//! The form for a new notebook, and the pictures of one: the way to its JupyterLab, its start script and its log.

use api::protocol::command::Expected;
use api::records::Phase;
use api::resources::TaskResources;
use axum::body::Bytes;
use axum::response::{IntoResponse, Redirect, Response};
use client::Entry;
use coordinator_core::kinds::notebook::{Notebook, NotebookSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use maud::html;

use crate::logs;
use crate::page::{Page, Problem, Result, field};
use crate::parts::{self, card, path_of};
use crate::visit::{Fields, Visit};

const LIST: &str = "/records/notebook";

pub(crate) async fn ask_new(_: Visit) -> Page {
    new_page(&Fields::default(), None)
}

fn new_page(form: &Fields, mistake: Option<&str>) -> Page {
    let settings = [
        ("cpus", "number", "Processor cores", "no limit"),
        ("memory", "text", "Memory, such as 8GiB", "no limit"),
        ("gpus", "number", "GPUs", "0"),
        ("idle", "text", "Stop after this time without activity; 0s never stops it", "1h"),
    ];
    let body = html! {
        form.card.narrow method="post" {
            @if let Some(mistake) = mistake { (parts::mistake(mistake)) }
            (parts::once())
            p { "A notebook is JupyterLab on a worker. Its files are kept when it stops." }
            label { "Name" input name="name" required value=[form.get("name")]; }
            @for (name, kind, label, default) in settings {
                label { (label) input name=(name) type=(kind) step=[(name == "cpus").then_some("any")] placeholder=(default) value=[form.get(name)]; }
            }
            details open[form.get("script").is_some()] {
                summary { "Start script" }
                label { "It runs at every start, before JupyterLab"
                    textarea name="script" rows="8" spellcheck="false" { (form.get("script").unwrap_or_default()) }
                }
            }
            p.row { button.primary { "Create" } a.button href=(LIST) { "Cancel" } }
        }
    };
    Page::new("New notebook", body).placed(LIST, ["notebook", "--help"])
}

pub(crate) async fn create(visit: Visit, form: Bytes) -> Response {
    let form = Fields::parse(&form);
    let created = async {
        let name = field(&form, "name")?.ok_or_else(|| Problem::invalid("expected a name"))?;
        let spec = NotebookSpec {
            resources: TaskResources {
                cpus: field(&form, "cpus")?,
                memory: field(&form, "memory")?,
                gpus: field(&form, "gpus")?.unwrap_or(0),
            },
            idle: field(&form, "idle")?,
            start_script: form.get("script").map(|text| text.replace("\r\n", "\n")),
            ..NotebookSpec::default()
        };
        let client = visit.once(&form, "create");
        let applied = client.apply::<Notebook>(name, &spec, Default::default(), Expected::Absent);
        Ok::<_, Problem>(applied.await?.id)
    };
    match created.await {
        Ok(id) => Redirect::to(&path_of(Notebook::NAME, &id)).into_response(),
        Err(Problem { status, message }) => {
            Page { status, ..new_page(&form, Some(&message)) }.into_response()
        }
    }
}

pub(crate) async fn pictures(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let RecordOf::<Notebook> { spec, status, id, .. } = entry.record()?;
    let can_open = matches!(status.phase, Phase::Queued | Phase::Starting | Phase::Running);
    page.actions = html! {
        @if can_open && visit.may_change(Notebook::NAME, &id) { a.button.primary href={ "/apps/" (id) } target="_blank" rel="noopener" { "Open JupyterLab" } }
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
    let Some(of) = logs::status_of(visit, command).await? else { return Ok(()) };
    logs::viewer(visit, command.as_str(), &of, page)?;
    page.command = vec!["notebook".to_owned(), id];
    Ok(())
}
