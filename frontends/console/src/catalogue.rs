//! The catalogue of pretrained models.

use axum::extract::Path;
use maud::html;

use crate::context::RequestContext;
use crate::page::{Page, PageError, Result, shell_quote};
use crate::parts::{self, card};

const NAV_SECTION: &str = "/records/model";

pub(crate) async fn list(context: RequestContext) -> Page {
    let catalogue = &context.options.catalogue;
    let search_text = context.query.get("search");
    let task = context.query.get("task");
    let entries = Vec::from_iter(catalogue.search(search_text.unwrap_or_default(), task));

    let rows = html! {
        @for entry in &entries {
            tr {
                th scope="row" { a href={ "/catalogue/" (entry.id) } { (entry.id) } br; small.muted { (parts::render_message(&entry.description)) } }
                td { (entry.task) }
                td { (parts::render_truncated(&entry.licence, 30)) }
                td.prose { (entry.badges().join(", ")) }
            }
        }
    };

    let body = html! {
        p.lead { "Pretrained models from the Hugging Face hub, to deploy or to fine-tune." }
        form.row role="search" {
            input.grow type="search" name="search" aria-label="Words" value=[search_text] placeholder="Search all fields";
            select name="task" aria-label="Task" {
                option value="" { "All tasks" }
                @for name in catalogue.tasks() { option selected[task == Some(name)] { (name) } }
            }
            button { "Search" }
        }
        @if entries.is_empty() { p.muted { "Nothing matches." } }
        @else { section.card.flush { (parts::table("Entries", ["Model", "Task", "Licence", "Notes"], rows)) } }
    };

    let flags = [("task", task), ("search", search_text)].into_iter();
    let flags = flags.filter_map(|(name, value)| Some(format!("--{name}={}", value?)));
    Page::new("Catalogue", body)
        .with_section_and_command(NAV_SECTION, ["catalogue".to_owned()].into_iter().chain(flags))
}

pub(crate) async fn show(context: RequestContext, Path(id): Path<String>) -> Result<Page> {
    let entry = context.options.catalogue.entry(&id).map_err(PageError::not_found)?;
    let yes_or_no = |is_true| html! { (if is_true { "yes" } else { "no" }) };
    let link = html! { a href={ "https://huggingface.co/" (entry.model) } rel="noreferrer" { (entry.model) } };
    let facts = [
        ("On the hub", link),
        ("Task", html! { (entry.task) }),
        ("Licence", html! { (entry.licence) }),
        ("Can be fine-tuned", yes_or_no(entry.fine_tune)),
        ("Tested", yes_or_no(entry.tested)),
    ];

    let body = html! {
        p.lead { (parts::render_message(&entry.description)) }
        @if entry.gated { p.notice.warning { "It is gated: accept its terms on the hub, and set " code { "HF_TOKEN" } "." } }
        (card("About", parts::definition_list(facts)))
        @if let Some(job) = entry.fine_tune_job_file() {
            (card("Fine-tune", html! {
                p.muted { "Save this as " code { "job.toml" } ", specify your data, and run " code { "cluster submit job.toml" } "." }
                pre tabindex="0" { code { (job) } }
            }))
        }
        (card("Deploy, and send a request", html! { pre tabindex="0" { code { (entry.example_commands(shell_quote)) } } }))
    };

    Ok(Page::new(entry.id.as_str(), body)
        .with_section_and_command(NAV_SECTION, ["catalogue", entry.id.as_str()]))
}
