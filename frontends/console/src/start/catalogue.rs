//! The catalogue of pretrained models, and the form that adds one to the cluster's models.

use api::records::KIND_MODEL;
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::Response;
use coordinator_core::kinds::model::Model;
use maud::html;
use requests::catalogue::{Entry, short_name, untrained};
use requests::jumpstart;

use crate::page::{Page, Problem, Result, quoted};
use crate::parts::{self, card, path_of};
use crate::visit::{Fields, Visit};

const PATH: &str = "/catalogue";
const SECTION: &str = "/records/model";

pub(crate) async fn list(visit: Visit) -> Page {
    let catalogue = &visit.options.catalogue;
    let (text, task) = (visit.query.get("search"), visit.query.get("task"));
    let found = Vec::from_iter(catalogue.search(text.unwrap_or_default(), task));
    let rows = html! {
        @for it in &found {
            tr {
                th scope="row" { a href={ (PATH) "/" (it.id) } { (it.id) } br; small.muted { (parts::sentence(&it.description)) } }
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

fn page(visit: &Visit, entry: &Entry, form: &Fields, mistake: Option<&str>) -> Page {
    let line = |words: Vec<String>| Vec::from_iter(words.iter().map(|it| quoted(it))).join(" ");
    let ([deploy, send], name) = (entry.commands().map(line), short_name(&entry.id));
    let yes = |holds| html! { (if holds { "yes" } else { "no" }) };
    let link = html! { a href={ "https://huggingface.co/" (entry.model) } rel="noreferrer" { (entry.model) } };
    let facts = [
        ("On the hub", link),
        ("Task", html! { (entry.task) }),
        ("Licence", html! { (entry.licence) }),
        ("Gated", yes(entry.gated)),
        ("Can be fine-tuned", yes(entry.fine_tune)),
        ("Tested", yes(entry.tested)),
    ];
    let fields = html! {
        h2 { "Add it to your models" }
        label { "Name"
            input name="name" required value=(form.get("name").unwrap_or(name.as_str()));
            small { "You can then deploy it from its page." }
        }
    };
    let body = html! {
        p.lead { (parts::sentence(&entry.description)) }
        (card("About", parts::facts(facts)))
        @if entry.gated {
            p.notice.warning { "Accept its terms on the hub, set " code { "HF_TOKEN" } ", and use the command line." }
        } @else if entry.deploy && visit.may_create() {
            (super::form(fields, mistake, "Add", PATH))
        }
        @if let Some(job) = entry.job() {
            (card("Fine-tune", html! {
                p.muted { "Save this as " code { "job.toml" } ", name your data, and run " code { "cluster submit job.toml" } "." }
                pre tabindex="0" { code { (job) } }
            }))
        }
        (card("Deploy, and send a request", html! { pre tabindex="0" { code { (deploy) "\n" (send) } } }))
    };
    Page::new(entry.id.as_str(), body).placed(SECTION, ["catalogue", entry.id.as_str()])
}

pub(crate) async fn show(visit: Visit, Path(id): Path<String>) -> Result<Page> {
    let entry = visit.options.catalogue.entry(&id).map_err(Problem::missing)?;
    Ok(page(&visit, entry, &Fields::default(), None))
}

pub(crate) async fn add(visit: Visit, Path(id): Path<String>, form: Bytes) -> Result<Response> {
    let entry = visit.options.catalogue.entry(&id).map_err(Problem::missing)?;
    if !entry.deploy {
        return Err(Problem::invalid(untrained(&entry.model)));
    }
    let form = Fields::parse(&form);
    let added = async {
        let name = super::name(&form, "name")?;
        let request = jumpstart::model(entry, name.as_str()).map_err(Problem::invalid)?;
        let model = visit.once(&form, "add").applied::<Model>(request).await?;
        Ok::<_, Problem>(path_of(KIND_MODEL, &model.id))
    };
    Ok(super::answer(added.await, |mistake| page(&visit, entry, &form, Some(mistake))))
}
