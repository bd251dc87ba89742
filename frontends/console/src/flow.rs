//! The editor for flows, which prepare a table for training in a series of steps. The URL selects
//! the part of the flow to show. Each form posts back to that URL and is saved immediately.

mod data;
mod edit;
mod form;
mod preview;

use api::caller::Role;
use api::protocol::command::Precondition;
use api::protocol::query::{Condition, Operator, Query};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use api::{Name, Secret};
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::flow::Flow as FlowKind;
use coordinator_core::permissions::AccessRequest;
use history::artifacts::download_headers;
use maud::{Html, html};
use python::flow::{FlowSection, schema};

use self::edit::{FlowDraft, FlowPart};
pub(crate) use self::preview::stop_app as end_preview;
use self::preview::{FlowPreview, PreviewState};
use crate::context::{FormFields, RequestContext};
use crate::page::{Page, PageError, Result};
use crate::parts::{self, capitalize, card, encode_segment, record_path};

/// The tag that holds the flow's name on each of its runs.
const FLOW_TAG: &str = "flow";
const MAX_RUNS_SHOWN: u32 = 5;
const LIST_PATH: &str = "/records/flow";

/// Returns the URL path of a flow's editor.
pub(crate) fn editor_path(name: &str) -> String {
    format!("/flows/{}", encode_segment(name))
}

pub(crate) async fn show_new_form(context: RequestContext) -> Page {
    new_page(&context.query.select(&["name", "uri"]), None)
}

fn new_page(form: &FormFields, error: Option<&str>) -> Page {
    let body = html! {
        form.card.narrow method="post" {
            @if let Some(error) = error { (parts::error_notice(error)) }
            (parts::idempotency_field())
            p { "A flow prepares a table for training, step by step. You see the data after each step." }
            label { "Name" input name="name" required value=[form.get("name")]; }
            label { "Data: a file or folder on the workers, or a URI"
                input name="uri" placeholder="/data/rows.csv, s3://bucket/key or postgresql://user@host/database" value=[form.get("uri")];
            }
            details open[form.get("file").is_some()] {
                summary { "Or begin with a flow file" }
                label { "File contents" textarea name="file" rows="12" spellcheck="false" { (form.get("file").unwrap_or_default()) } }
            }
            p.row { button.primary { "Create" } a.button href=(LIST_PATH) { "Cancel" } }
        }
    };
    Page::new("New flow", body).with_section_and_command(LIST_PATH, ["flow", "--help"])
}

pub(crate) async fn create(context: RequestContext, form: Bytes) -> Response {
    let form = FormFields::parse(&form);
    let creation = async {
        let name = form.get("name").unwrap_or_default().trim().parse::<Name>();
        let name = name.map_err(|error| PageError::invalid(error.to_string()))?;
        let spec = FlowDraft::from_form(&form)
            .and_then(|draft| draft.to_spec())
            .map_err(PageError::invalid)?;
        let client = context.idempotent_client(&form, "create");
        let request =
            client.apply::<FlowKind>(name, &spec, Default::default(), Precondition::Absent);
        Ok::<_, PageError>(request.await?.id)
    };

    match creation.await {
        Ok(id) => Redirect::to(&editor_path(&id)).into_response(),
        Err(PageError { status, message }) => {
            Page { status, ..new_page(&form, Some(&message)) }.into_response()
        }
    }
}

/// A flow that is open in the editor.
struct OpenFlow {
    name: Name,
    revision: u64,
    draft: FlowDraft,
}

/// Loads a flow. Also returns a request context for the flow's project, which its preview and runs
/// belong to.
async fn load_flow(context: &RequestContext, name: &str) -> Result<(RequestContext, OpenFlow)> {
    let record = context.client.record::<FlowKind>(name).await?;
    let context = context.in_project(record.project());
    Ok((
        context,
        OpenFlow {
            name: record.name,
            revision: record.revision,
            draft: FlowDraft::from_spec(record.spec)?,
        },
    ))
}

/// Downloads the flow as a file for `cluster flow run`.
pub(crate) async fn download(
    context: RequestContext,
    Path(name): Path<String>,
) -> Result<Response> {
    let (_, OpenFlow { name, mut draft, .. }) = load_flow(&context, &name).await?;
    draft.flow.name = Some(name.clone());
    let text =
        toml::to_string(&draft.flow).map_err(|error| PageError::invalid(error.to_string()))?;
    Ok((AppendHeaders(download_headers(&format!("{name}.toml"))), text).into_response())
}

pub(crate) async fn show(context: RequestContext, Path(name): Path<String>) -> Result<Page> {
    let (context, open_flow) = load_flow(&context, &name).await?;
    render(&context, &open_flow, None).await
}

pub(crate) async fn submit_form(
    context: RequestContext,
    Path(name): Path<String>,
    form: Bytes,
) -> Result<Response> {
    let (context, open_flow) = load_flow(&context, &name).await?;
    let form = FormFields::parse(&form);
    context
        .authorization
        .authorize(AccessRequest::Record(Role::Member, FlowKind::NAME, open_flow.name.as_str()))
        .await?;
    Ok(match apply_form(&context, &open_flow, &form).await {
        Ok(next_url) => Redirect::to(&next_url).into_response(),
        Err(PageError { status, message }) => {
            // A live update would erase the error message.
            let page = render(&context, &open_flow, Some((&form, &message))).await?;
            Page { status, is_live: false, ..page }.into_response()
        }
    })
}

/// Applies a submitted form and returns the URL to redirect to.
async fn apply_form(
    context: &RequestContext,
    open_flow: &OpenFlow,
    form: &FormFields,
) -> Result<String> {
    let OpenFlow { name, revision, draft } = open_flow;
    let client = &context.client;
    if form.get("revision") != Some(revision.to_string().as_str()) {
        return Err(PageError {
            status: axum::http::StatusCode::CONFLICT,
            message:
                "the flow was changed in the meantime, so your edit was not applied; this is its current state"
                    .into(),
        });
    }

    let mut part = FlowPart::from_query(&context.query, &draft.flow);
    match form.get("action") {
        Some("run") => {
            let command = draft.flow.build_command(name.clone(), draft.output.as_deref());
            let mut command: CommandSpec = command.map_err(PageError::invalid)?;
            command.secrets.extend(draft.secrets.clone());
            command.tags.insert(FLOW_TAG.into(), name.to_string());
            let id = client.submit(&command).await?.id;
            // Stop the preview app, because the run may need the worker slot that the app occupies.
            preview::stop_app(context, name).await?;
            return Ok(record_path(KIND_COMMAND, id.as_str()));
        }
        Some("reload") => preview::stop_app(context, name).await?,
        _ => {
            let mut draft = draft.clone();
            part = draft.apply_form(part, form).map_err(PageError::invalid)?;

            // Ignore the password for actions such as removal, after which `part` refers to
            // something else.
            let password = form.get("password").filter(|_| form.get("action").is_none());
            if let Some((secret, password)) = draft.secret_name(&part).zip(password) {
                // Validation also checks the secret's name, so it comes before encryption. The
                // leader binds the encrypted secret to the flow's project.
                draft.flow.validate().map_err(PageError::invalid)?;
                let encrypted_password =
                    client.encrypt_secret(&secret, &Secret::new(password)).await?;
                draft.secrets.insert(secret, encrypted_password);
            }

            let spec = draft.to_spec().map_err(PageError::invalid)?;
            let expected = Precondition::Revision(*revision);
            client.apply::<FlowKind>(name.clone(), &spec, Default::default(), expected).await?;
        }
    }

    Ok(part.url(&editor_path(name.as_str())))
}

/// Renders the editor. `rejected_form` is a submitted form and its error message.
async fn render(
    context: &RequestContext,
    open_flow: &OpenFlow,
    rejected_form: Option<(&FormFields, &str)>,
) -> Result<Page> {
    let OpenFlow { name, revision, draft } = open_flow;
    let part = FlowPart::from_query(&context.query, &draft.flow);

    let filter = vec![Condition::new(&format!("tags.{FLOW_TAG}"), Operator::Equal, name.as_str())];
    let kinds = vec![KIND_COMMAND.to_owned()];
    let limit = Some(MAX_RUNS_SHOWN);
    let runs_query = Query { kinds, filter, descending: true, limit, ..Query::default() };
    let (preview_state, runs) = tokio::join!(
        preview::request_preview(context, name, draft, part.preview_stage(&draft.flow)),
        crate::annotations::list_annotated(context, &runs_query)
    );

    let preview_state = preview_state?;
    let (runs, _) = runs?;
    let empty_preview = FlowPreview::default();
    let shown_preview =
        if let PreviewState::Ready(preview) = &preview_state { preview } else { &empty_preview };
    let revision_field = html! { input type="hidden" name="revision" value=(revision); };
    // Discard input from another revision, which may belong to a different step.
    let submitted_form = rejected_form.map(|(form, _)| form).filter(|form| {
        form.get("action").is_none() && form.get("revision") == Some(revision.to_string().as_str())
    });

    let body = html! {
        @if let Some((_, error)) = rejected_form { (parts::error_notice(error)) }
        .editor {
            .outline { (outline(draft, &part, shown_preview)) (add_step_form(draft, &part)) }
            .work {
                form.card #edit method="post" { (revision_field) (form::render(draft, &part, shown_preview, submitted_form)) }
                @match &preview_state {
                    PreviewState::Ready(preview) => (data::render(preview, &draft.flow)),
                    PreviewState::Starting(reason) => p.notice role="status" { "The preview is starting: " (parts::render_message(reason)) },
                    PreviewState::Failed(reason) => (parts::error_notice(&format!("There is no preview: {reason}"))),
                }
            }
        }
        @if !runs.is_empty() { (card("Runs", crate::records::render_table(KIND_COMMAND, &runs, None))) }
    };

    let mut command = ["flow", "run", &format!("{name}.toml")].map(str::to_owned).to_vec();
    command.extend(draft.output.iter().flat_map(|uri| ["--output".to_owned(), uri.clone()]));
    let mut page = Page::new(name.as_str(), body).with_section_and_command(LIST_PATH, command);
    let may_change = context.may_change(FlowKind::NAME, name.as_str());
    page.actions = html! {
        @if may_change {
            form.row method="post" {
                (revision_field)
                button.primary name="action" value="run" { "Run" }
                button name="action" value="reload" { "Reload data" }
            }
        }
        a.button href={ (editor_path(name.as_str())) "/file" } { "Download" }
        @if may_change { a.button href={ (record_path(FlowKind::NAME, name.as_str())) "/delete" } { "Delete" } }
    };

    page.is_live = matches!(preview_state, PreviewState::Starting(_));
    page.assets.extend(["flow.css", "flow.js"]);
    Ok(page)
}

/// Renders the list of sources and steps, with the table size after each.
fn outline(draft: &FlowDraft, current_part: &FlowPart, preview: &FlowPreview) -> Html {
    let flow = &draft.flow;
    // `stage` indexes the preview's tables: 0 is the source, and N is the output of step N.
    let item = |part: FlowPart, title: &str, summary: &str, stage: Option<usize>| {
        let has_failed = preview.error.as_ref().is_some_and(|error| Some(error.step) == stage);
        html! {
            li { a href=(part.url("")) aria-current=[(part == *current_part).then_some("true")] {
                strong { (title) }
                @if has_failed { span.state.failed { "fails" } }
                @else if let Some(stage) = stage.and_then(|stage| preview.stages.get(stage)) {
                    small.muted { (stage.rows) " × " (stage.columns.len()) }
                }
                span.muted.summary { (api::display::truncate(summary, 80)) }
            } }
        }
    };
    let file_name = |settings: &FlowSection| {
        let uri = settings.get("uri").and_then(|uri| uri.as_str()).unwrap_or_default();
        uri.trim_end_matches('/').rsplit('/').next().unwrap_or_default().to_owned()
    };

    html! {
        nav.card aria-label="Parts of the flow" {
            ul {
                (item(FlowPart::Source, "Source", &file_name(&flow.source), Some(0)))
                @for (name, settings) in &flow.tables { (item(FlowPart::Table(name.clone()), &format!("Table {name}"), &file_name(settings), None)) }
                @for (step, number) in flow.steps.iter().zip(1..) {
                    @let title = format!("{number}. {}", capitalize(edit::step_type_name(step)));
                    (item(FlowPart::Step(number), &title, &form::summary(step), Some(number)))
                }
                (item(FlowPart::Result, "Target and output", flow.target.as_deref().unwrap_or_default(), None))
            }
        }
    }
}

/// Renders the selector that opens the form for a new step.
fn add_step_form(draft: &FlowDraft, part: &FlowPart) -> Html {
    // On a step's page, insert after that step. Otherwise, append.
    let after = match part {
        FlowPart::Step(number) | FlowPart::NewStep(number, _) => *number,
        _ => draft.flow.steps.len(),
    };

    html! {
        form.card #add {
            input type="hidden" name="step" value=(after);
            label { @if after == 0 { "First step" } @else { "New step after step " (after) }
                select name="add" {
                    @for step in &schema().steps { option value=(step.name) title=(step.description) { (capitalize(&step.name)) } }
                }
            }
            .row { button { "Add step" } a href=(FlowPart::NewTable.url("")) { "Add a table" } }
        }
    }
}
