//! The form for creating a notebook, and the notebook page with its JupyterLab link, start script
//! and log.

use api::protocol::command::Precondition;
use api::records::Phase;
use api::resources::TaskResources;
use axum::body::Bytes;
use axum::response::{IntoResponse, Redirect, Response};
use client::ListEntry;
use coordinator_core::kinds::notebook::{Notebook, NotebookSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use maud::html;

use crate::context::{FormFields, RequestContext};
use crate::logs;
use crate::page::{Page, PageError, Result, parse_field};
use crate::parts::{self, card, record_path};

const LIST_PATH: &str = "/records/notebook";

pub(crate) async fn show_new_form(_: RequestContext) -> Page {
    new_page(&FormFields::default(), None)
}

fn new_page(form: &FormFields, error: Option<&str>) -> Page {
    // Each entry is (field name, input type, label, placeholder).
    let settings = [
        ("cpus", "number", "CPU cores", "no limit"),
        ("memory", "text", "Memory, such as 8GiB", "no limit"),
        ("gpus", "number", "GPUs", "0"),
        ("idle", "text", "Stop after this time without activity; 0s never stops it", "1h"),
    ];

    let body = html! {
        form.card.narrow method="post" {
            @if let Some(error) = error { (parts::error_notice(error)) }
            (parts::idempotency_field())
            p { "A notebook is JupyterLab on a worker. Its files are kept when it stops." }
            label { "Name" input name="name" required value=[form.get("name")]; }
            @for (name, input_type, label, default) in settings {
                label { (label) input name=(name) type=(input_type) step=[(name == "cpus").then_some("any")] placeholder=(default) value=[form.get(name)]; }
            }
            details open[form.get("script").is_some()] {
                summary { "Start script" }
                label { "It runs at every start, before JupyterLab"
                    textarea name="script" rows="8" spellcheck="false" { (form.get("script").unwrap_or_default()) }
                }
            }
            p.row { button.primary { "Create" } a.button href=(LIST_PATH) { "Cancel" } }
        }
    };
    Page::new("New notebook", body).with_section_and_command(LIST_PATH, ["notebook", "--help"])
}

pub(crate) async fn create(context: RequestContext, form: Bytes) -> Response {
    let form = FormFields::parse(&form);
    let creation = async {
        let name =
            parse_field(&form, "name")?.ok_or_else(|| PageError::invalid("expected a name"))?;
        let spec = NotebookSpec {
            resources: TaskResources {
                cpus: parse_field(&form, "cpus")?,
                memory: parse_field(&form, "memory")?,
                gpus: parse_field(&form, "gpus")?.unwrap_or(0),
            },
            idle: parse_field(&form, "idle")?,
            start_script: form.get("script").map(|text| text.replace("\r\n", "\n")),
            ..NotebookSpec::default()
        };

        let client = context.idempotent_client(&form, "create");
        let request =
            client.apply::<Notebook>(name, &spec, Default::default(), Precondition::Absent);
        Ok::<_, PageError>(request.await?.id)
    };

    match creation.await {
        Ok(id) => Redirect::to(&record_path(Notebook::NAME, &id)).into_response(),
        Err(PageError { status, message }) => {
            Page { status, ..new_page(&form, Some(&message)) }.into_response()
        }
    }
}

pub(crate) async fn fill_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let RecordOf::<Notebook> { spec, status, id, .. } = entry.record()?;
    let can_open = matches!(status.phase, Phase::Queued | Phase::Starting | Phase::Running);
    page.actions = html! {
        @if can_open && context.may_change(Notebook::NAME, &id) { a.button.primary href={ "/apps/" (id) } target="_blank" rel="noopener" { "Open JupyterLab" } }
        (page.actions)
    };

    let idle_policy = spec
        .idle_timeout()
        .map_or("never".to_owned(), |time| format!("after {time} without activity"));
    let files = html! { "kept when it stops; " code { "cluster download " (id) } " copies them" };
    page.body = html! {
        (card("Notebook", parts::definition_list([("Auto-stop", html! { (idle_policy) }), ("Files", files)])))
        @if let Some(script) = &spec.start_script {
            details.card { summary { "Start script" } pre tabindex="0" { code { (script) } } }
        }
    };

    let Some(command) = &status.command else { return Ok(()) };
    let Some(command_status) = logs::command_status(context, command).await? else { return Ok(()) };
    logs::add_viewer(context, command.as_str(), &command_status, page)?;
    page.command = vec!["notebook".to_owned(), id];
    Ok(())
}
