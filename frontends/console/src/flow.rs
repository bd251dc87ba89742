//! The editor of flows. The address names the part that is shown, and each form is sent to that address and saved at once.

mod data;
mod edit;
mod form;
mod preview;

use api::caller::Role;
use api::protocol::command::Expected;
use api::protocol::query::{Condition, Operator, Query};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use api::{Name, Secret};
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::flow::Flow as Saved;
use coordinator_core::rights::Action;
use history::artifacts::download_headers;
use maud::{Markup, html};
use python::flow::{Keys, description};

use self::edit::{Draft, Place};
pub(crate) use self::preview::end as end_preview;
use self::preview::{Answer, Preview};
use crate::page::{Page, Problem, Result};
use crate::parts::{self, capital, card, path_of, segment};
use crate::visit::{Fields, Visit};

/// Its runs have its name in this tag.
const TAG: &str = "flow";
const RUNS_SHOWN: u32 = 5;
const LIST: &str = "/records/flow";

/// The address of the editor.
pub(crate) fn path(name: &str) -> String {
    format!("/flows/{}", segment(name))
}

pub(crate) async fn ask_new(visit: Visit) -> Page {
    new_page(&visit.query.only(&["name", "uri"]), None)
}

fn new_page(form: &Fields, mistake: Option<&str>) -> Page {
    let body = html! {
        form.card.narrow method="post" {
            @if let Some(mistake) = mistake { (parts::mistake(mistake)) }
            (parts::once())
            p { "A flow prepares a table for training, step by step. You see the data after each step." }
            label { "Name" input name="name" required value=[form.get("name")]; }
            label { "Data: a file or folder of the workers, or an address"
                input name="uri" placeholder="/data/rows.csv, s3://bucket/key or postgresql://user@host/database" value=[form.get("uri")];
            }
            details open[form.get("file").is_some()] {
                summary { "Or begin with a flow file" }
                label { "Text of the file" textarea name="file" rows="12" spellcheck="false" { (form.get("file").unwrap_or_default()) } }
            }
            p.row { button.primary { "Create" } a.button href=(LIST) { "Cancel" } }
        }
    };
    Page::new("New flow", body).placed(LIST, ["flow", "--help"])
}

pub(crate) async fn create(visit: Visit, form: Bytes) -> Response {
    let form = Fields::parse(&form);
    let created = async {
        let name = form.get("name").unwrap_or_default().trim().parse::<Name>();
        let name = name.map_err(|error| Problem::invalid(error.to_string()))?;
        let spec = Draft::new(&form).and_then(|draft| draft.spec()).map_err(Problem::invalid)?;
        let client = visit.once(&form, "create");
        let applied = client.apply::<Saved>(name, &spec, Default::default(), Expected::Absent);
        Ok::<_, Problem>(applied.await?.id)
    };
    match created.await {
        Ok(id) => Redirect::to(&path(&id)).into_response(),
        Err(Problem { status, message }) => {
            Page { status, ..new_page(&form, Some(&message)) }.into_response()
        }
    }
}

/// A flow that is open in the editor.
struct Opened {
    name: Name,
    revision: u64,
    draft: Draft,
}

/// Also returns the visit in the flow's project, to which its preview and its runs belong.
async fn open(visit: &Visit, name: &str) -> Result<(Visit, Opened)> {
    let record = visit.client.record::<Saved>(name).await?;
    let visit = visit.in_project(record.project());
    Ok((
        visit,
        Opened { name: record.name, revision: record.revision, draft: Draft::of(record.spec)? },
    ))
}

/// The flow as a file for `cluster flow run`.
pub(crate) async fn download(visit: Visit, Path(name): Path<String>) -> Result<Response> {
    let (_, Opened { name, mut draft, .. }) = open(&visit, &name).await?;
    draft.flow.name = Some(name.clone());
    let text = toml::to_string(&draft.flow).map_err(|error| Problem::invalid(error.to_string()))?;
    Ok((AppendHeaders(download_headers(&format!("{name}.toml"))), text).into_response())
}

pub(crate) async fn show(visit: Visit, Path(name): Path<String>) -> Result<Page> {
    let (visit, opened) = open(&visit, &name).await?;
    render(&visit, &opened, None).await
}

pub(crate) async fn change(
    visit: Visit,
    Path(name): Path<String>,
    form: Bytes,
) -> Result<Response> {
    let ((visit, opened), form) = (open(&visit, &name).await?, Fields::parse(&form));
    visit.pass.allow(Action::Record(Role::Member, Saved::NAME, opened.name.as_str())).await?;
    Ok(match carry_out(&visit, &opened, &form).await {
        Ok(next) => Redirect::to(&next).into_response(),
        Err(Problem { status, message }) => {
            // A live page would lose the message.
            let page = render(&visit, &opened, Some((&form, &message))).await?;
            Page { status, is_live: false, ..page }.into_response()
        }
    })
}

/// Returns the address of the next page.
async fn carry_out(visit: &Visit, opened: &Opened, form: &Fields) -> Result<String> {
    let (Opened { name, revision, draft }, client) = (opened, &visit.client);
    if form.get("revision") != Some(revision.to_string().as_str()) {
        return Err(Problem {
            status: axum::http::StatusCode::CONFLICT,
            message:
                "the flow was changed meanwhile, so nothing was done; this is its present state"
                    .into(),
        });
    }
    let mut place = Place::of(&visit.query, &draft.flow);
    match form.get("action") {
        Some("run") => {
            let command = draft.flow.command(name.clone(), draft.output.as_deref());
            let mut command: CommandSpec = command.map_err(Problem::invalid)?;
            command.secrets.extend(draft.secrets.clone());
            command.tags.insert(TAG.into(), name.to_string());
            let id = client.submit(&command).await?.id;
            // The run may need its slot.
            preview::end(visit, name).await?;
            return Ok(path_of(KIND_COMMAND, id.as_str()));
        }
        Some("reload") => preview::end(visit, name).await?,
        _ => {
            let mut draft = draft.clone();
            place = draft.change(place, form).map_err(Problem::invalid)?;
            // Not for a removal, after which the place is another one.
            let password = form.get("password").filter(|_| form.get("action").is_none());
            if let Some((secret, password)) = draft.secret(&place).zip(password) {
                // Its name must be valid first. The leader binds it to the flow's project.
                draft.flow.check().map_err(Problem::invalid)?;
                let sealed = client.seal(&secret, &Secret::new(password)).await?;
                draft.secrets.insert(secret, sealed);
            }
            let (spec, expected) =
                (draft.spec().map_err(Problem::invalid)?, Expected::Revision(*revision));
            client.apply::<Saved>(name.clone(), &spec, Default::default(), expected).await?;
        }
    }
    Ok(place.at(&path(name.as_str())))
}

/// `refused`: a form that was sent, and what is wrong with it.
async fn render(visit: &Visit, opened: &Opened, refused: Option<(&Fields, &str)>) -> Result<Page> {
    let Opened { name, revision, draft } = opened;
    let place = Place::of(&visit.query, &draft.flow);
    let filter = vec![Condition::new(&format!("tags.{TAG}"), Operator::Equal, name.as_str())];
    let (kinds, limit) = (vec![KIND_COMMAND.to_owned()], Some(RUNS_SHOWN));
    let runs = Query { kinds, filter, descending: true, limit, ..Query::default() };
    let (answer, runs) = tokio::join!(
        preview::ask(visit, name, draft, place.stage(&draft.flow)),
        crate::explained::entries(visit, &runs)
    );
    let (answer, (runs, _), nothing) = (answer?, runs?, Preview::default());
    let shown = if let Answer::Ready(preview) = &answer { preview } else { &nothing };
    let revision_field = html! { input type="hidden" name="revision" value=(revision); };
    // What was typed for another revision may belong to another step.
    let typed = refused.map(|(form, _)| form).filter(|form| {
        form.get("action").is_none() && form.get("revision") == Some(revision.to_string().as_str())
    });
    let body = html! {
        @if let Some((_, mistake)) = refused { (parts::mistake(mistake)) }
        .editor {
            .outline { (outline(draft, &place, shown)) (adder(draft, &place)) }
            .work {
                form.card #edit method="post" { (revision_field) (form::of(draft, &place, shown, typed)) }
                @match &answer {
                    Answer::Ready(preview) => (data::of(preview, &draft.flow)),
                    Answer::Starting(why) => p.notice role="status" { "The preview starts: " (parts::sentence(why)) },
                    Answer::Failed(why) => (parts::mistake(&format!("There is no preview: {why}"))),
                }
            }
        }
        @if !runs.is_empty() { (card("Runs", crate::records::table(KIND_COMMAND, &runs, None))) }
    };
    let mut command = ["flow", "run", &format!("{name}.toml")].map(str::to_owned).to_vec();
    command.extend(draft.output.iter().flat_map(|uri| ["--output".to_owned(), uri.clone()]));
    let mut page = Page::new(name.as_str(), body).placed(LIST, command);
    let may_change = visit.may_change(Saved::NAME, name.as_str());
    page.actions = html! {
        @if may_change {
            form.row method="post" {
                (revision_field)
                button.primary name="action" value="run" { "Run" }
                button name="action" value="reload" { "Read the data again" }
            }
        }
        a.button href={ (path(name.as_str())) "/file" } { "Download" }
        @if may_change { a.button href={ (path_of(Saved::NAME, name.as_str())) "/delete" } { "Delete" } }
    };
    page.is_live = matches!(answer, Answer::Starting(_));
    page.assets.extend(["flow.css", "flow.js"]);
    Ok(page)
}

/// The sources and the steps, with the size of the table after each.
fn outline(draft: &Draft, current: &Place, preview: &Preview) -> Markup {
    let flow = &draft.flow;
    let item = |place: Place, title: &str, summary: &str, stage: Option<usize>| {
        let has_failed = preview.error.as_ref().is_some_and(|error| Some(error.step) == stage);
        html! {
            li { a href=(place.at("")) aria-current=[(place == *current).then_some("true")] {
                strong { (title) }
                @if has_failed { span.state.failed { "fails" } }
                @else if let Some(stage) = stage.and_then(|stage| preview.stages.get(stage)) {
                    small.muted { (stage.rows) " × " (stage.columns.len()) }
                }
                span.muted.summary { (api::shown::clip(summary, 80)) }
            } }
        }
    };
    let file = |keys: &Keys| {
        let uri = keys.get("uri").and_then(|uri| uri.as_str()).unwrap_or_default();
        uri.trim_end_matches('/').rsplit('/').next().unwrap_or_default().to_owned()
    };
    html! {
        nav.card aria-label="Parts of the flow" {
            ul {
                (item(Place::Source, "Source", &file(&flow.source), Some(0)))
                @for (name, keys) in &flow.tables { (item(Place::Table(name.clone()), &format!("Table {name}"), &file(keys), None)) }
                @for (step, number) in flow.steps.iter().zip(1..) {
                    @let title = format!("{number}. {}", capital(edit::type_of(step)));
                    (item(Place::Step(number), &title, &form::summary(step), Some(number)))
                }
                (item(Place::Result, "Target and output", flow.target.as_deref().unwrap_or_default(), None))
            }
        }
    }
}

/// Leads to the form of a new step.
fn adder(draft: &Draft, place: &Place) -> Markup {
    // Only the page of a step adds in the middle.
    let after = match place {
        Place::Step(number) | Place::NewStep(number, _) => *number,
        _ => draft.flow.steps.len(),
    };
    html! {
        form.card #add {
            input type="hidden" name="step" value=(after);
            label { @if after == 0 { "First step" } @else { "New step after step " (after) }
                select name="add" {
                    @for step in &description().steps { option value=(step.name) title=(step.description) { (capital(&step.name)) } }
                }
            }
            .row { button { "Add step" } a href=(Place::NewTable.at("")) { "Add a table" } }
        }
    }
}
