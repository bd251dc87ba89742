//! The catalogue of pretrained models.

use axum::extract::Path;
use maud::html;

use crate::page::{Page, Problem, Result, quoted};
use crate::parts::{self, card};
use crate::visit::Visit;

const SECTION: &str = "/records/model";

pub(crate) async fn list(visit: Visit) -> Page {
    let catalogue = &visit.options.catalogue;
    let (text, task) = (visit.query.get("search"), visit.query.get("task"));
    let found = Vec::from_iter(catalogue.search(text.unwrap_or_default(), task));
    let rows = html! {
        @for it in &found {
            tr {
                th scope="row" { a href={ "/catalogue/" (it.id) } { (it.id) } br; small.muted { (parts::sentence(&it.description)) } }
                td { (it.task) }
                td { (parts::clipped(&it.licence, 30)) }
                td.prose { (it.marks().join(", ")) }
            }
        }
    };
    let body = html! {
        p.lead { "Pretrained models from the Hugging Face hub, to deploy or to fine-tune." }
        form.row role="search" {
            input.grow type="search" name="search" aria-label="Words" value=[text] placeholder="Words in any field";
            select name="task" aria-label="Task" {
                option value="" { "All tasks" }
                @for name in catalogue.tasks() { option selected[task == Some(name)] { (name) } }
            }
            button { "Search" }
        }
        @if found.is_empty() { p.muted { "Nothing matches." } }
        @else { section.card.flush { (parts::table("Entries", ["Model", "Task", "Licence", "Notes"], rows)) } }
    };
    let options = [("task", task), ("search", text)].into_iter();
    let options = options.filter_map(|(name, value)| Some(format!("--{name}={}", value?)));
    Page::new("Catalogue", body)
        .placed(SECTION, ["catalogue".to_owned()].into_iter().chain(options))
}

pub(crate) async fn show(visit: Visit, Path(id): Path<String>) -> Result<Page> {
    let entry = visit.options.catalogue.entry(&id).map_err(Problem::missing)?;
    let yes = |holds| html! { (if holds { "yes" } else { "no" }) };
    let link = html! { a href={ "https://huggingface.co/" (entry.model) } rel="noreferrer" { (entry.model) } };
    let facts = [
        ("On the hub", link),
        ("Task", html! { (entry.task) }),
        ("Licence", html! { (entry.licence) }),
        ("Can be fine-tuned", yes(entry.fine_tune)),
        ("Tested", yes(entry.tested)),
    ];
    let body = html! {
        p.lead { (parts::sentence(&entry.description)) }
        @if entry.gated { p.notice.warning { "It is gated: accept its terms on the hub, and set " code { "HF_TOKEN" } "." } }
        (card("About", parts::facts(facts)))
        @if let Some(job) = entry.job() {
            (card("Fine-tune", html! {
                p.muted { "Save this as " code { "job.toml" } ", name your data, and run " code { "cluster submit job.toml" } "." }
                pre tabindex="0" { code { (job) } }
            }))
        }
        (card("Deploy, and send a request", html! { pre tabindex="0" { code { (entry.commands(quoted)) } } }))
    };
    Ok(Page::new(entry.id.as_str(), body).placed(SECTION, ["catalogue", entry.id.as_str()]))
}
