//! Actions on records: stop, resume, approve, reject, deploy, roll back and delete. Each action has
//! a confirmation page, whose form posts back to the same URL.

use api::caller::Role;
use api::protocol::command::Command;
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_MODEL, KIND_REPLICAS, Phase, kind_display_name};
use api::spec::command::KIND_COMMAND;
use api::tracking::{DEFAULT_EXPERIMENT, KIND_EXPERIMENT, KIND_LOGGED_MODEL, RUN_KINDS};
use api::{Name, WorkloadSpec};
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::{IntoResponse, Redirect, Response};
use client::{ClientError, ListEntry};
use coordinator_core::kinds;
use coordinator_core::kinds::endpoint::{Endpoint, EndpointEdit};
use coordinator_core::kinds::model::{self, Approval};
use coordinator_core::kinds::monitor::Monitor;
use coordinator_core::kinds::notebook::Notebook;
use coordinator_core::kinds::team::{self, ApiKey, Project, User};
use coordinator_core::kinds::{Kind, RecordOf};
use coordinator_core::permissions::AccessRequest;
use maud::{Html, html};
use requests::endpoint::deploy_edit;
use serde::de::IgnoredAny;

use crate::context::{FormFields, RequestContext};
use crate::page::{Page, PageError, Result, TEAM_PATH, find_kind};
use crate::parts::{self, encode_segment, record_path};

/// Renders links to the actions available for a record in this phase, if the user may change it.
pub(crate) fn action_buttons(context: &RequestContext, kind: &str, id: &str, phase: Phase) -> Html {
    let is_workload = WorkloadSpec::KINDS.contains(&kind);
    let is_stoppable = is_workload || kinds::by_name(kind).is_some_and(|kind| kind.is_reconciled());
    let is_unfinished = !phase.is_terminal();
    let is_model = [KIND_MODEL, KIND_LOGGED_MODEL].contains(&kind);
    let is_default_experiment = (kind, id) == (KIND_EXPERIMENT, DEFAULT_EXPERIMENT);

    // Each entry is (action in the URL, button label, whether to offer it).
    let actions = [
        ("deploy", "Deploy", is_model && phase == Phase::Succeeded),
        (
            "resume",
            "Resume",
            [KIND_JOB, KIND_COMMAND].contains(&kind)
                && matches!(phase, Phase::Stopped | Phase::Failed),
        ),
        ("start", "Start", kind == Notebook::NAME && !is_unfinished),
        ("stop", "Stop", is_stoppable && is_unfinished && phase != Phase::Stopping && !is_model),
        (
            "delete",
            "Delete",
            !(is_default_experiment || is_unfinished && (is_workload || kind == KIND_ENDPOINT)),
        ),
    ];

    let may_change = context.may_change(kind, id);
    html! {
        (crate::lineage::button(kind, id))
        @if may_change && is_model && phase == Phase::Succeeded {
            a.button href={ "/new/version/" (encode_segment(kind)) "/" (encode_segment(id)) } { "Register" }
        }
        @for (action, name, _) in actions.into_iter().filter(|(.., is_offered)| may_change && *is_offered) {
            a.button.primary[["deploy", "resume", "start"].contains(&action)]
                href={ "/records/" (encode_segment(kind)) "/" (encode_segment(id)) "/" (action) } { (name) }
        }
    }
}

/// Returns an unambiguous reference to a record. Without `@`, the ID could resolve as a name to a
/// newer workload.
fn exact_reference(kind: &str, id: &str) -> String {
    if WorkloadSpec::KINDS.contains(&kind) { format!("@{id}") } else { id.to_owned() }
}

/// Fetches the record with this ID.
pub(crate) async fn find_record(
    context: &RequestContext,
    kind: &str,
    id: &str,
) -> Result<ListEntry> {
    find_kind(kind)?;
    Ok(ListEntry::new(
        kind.to_owned(),
        context.client.get(kind, &exact_reference(kind, id)).await?.1,
    )?)
}

/// The record kind, record ID and action in the URL.
type ActionPath = Path<(String, String, String)>;

pub(crate) async fn show_confirmation(
    context: RequestContext,
    Path((kind, id, action)): ActionPath,
) -> Result<Page> {
    let entry = find_record(&context, &kind, &id).await?;
    let role = if ["approve", "reject"].contains(&action.as_str()) {
        Role::Approver
    } else {
        Role::Member
    };
    context.authorization.authorize(AccessRequest::Record(role, &kind, &entry.envelope.id)).await?;
    confirmation_page(&entry, &action, &FormFields::default(), None)
}

fn confirmation_page(
    entry: &ListEntry,
    action: &str,
    form: &FormFields,
    error_message: Option<&str>,
) -> Result<Page> {
    let kind = entry.kind.as_str();
    let id = entry.envelope.id.as_str();
    let (verb, effect) = match (action, kind) {
        ("stop", KIND_JOB) => ("Stop", "It saves a checkpoint first, and can be resumed later."),
        ("stop", KIND_COMMAND) => {
            ("Stop", "Its processes are asked to exit. Saved files are kept.")
        }
        ("stop", KIND_ENDPOINT | KIND_REPLICAS) => {
            ("Stop", "It stops serving requests. Its models and logs are kept.")
        }
        ("start", Notebook::NAME) => ("Start", "JupyterLab starts with your saved files."),
        ("stop", Notebook::NAME) => {
            ("Stop", "Its files are kept. Its kernels shut down and lose their variables.")
        }
        ("delete", Notebook::NAME) => {
            ("Delete", "All files in its folder are permanently deleted.")
        }
        ("stop", _) => ("Stop", "Everything that it has started is stopped, too."),
        ("resume", KIND_JOB | KIND_COMMAND) => ("Resume", "It continues from its last checkpoint."),
        ("deploy", KIND_MODEL | KIND_LOGGED_MODEL) => (
            "Deploy",
            "An endpoint will serve it. If the endpoint exists, it switches to this model.",
        ),
        ("approve", KIND_MODEL) => {
            ("Approve", "It can then be deployed. Your name and the time are recorded.")
        }
        ("reject", KIND_MODEL) => (
            "Reject",
            "It cannot be deployed any more. Endpoints that serve it keep running until you roll them back.",
        ),
        ("rollback", KIND_ENDPOINT) => (
            "Roll back",
            "It returns to the model that it served before. Rejected and deleted ones are skipped.",
        ),
        ("run", Monitor::NAME) => {
            ("Run", "It checks its requests now, in addition to its schedule.")
        }
        ("delete", KIND_JOB | KIND_COMMAND) => (
            "Delete",
            "Its checkpoints, logs, metrics and artifacts are permanently deleted. Its models are kept.",
        ),
        ("delete", ApiKey::NAME) => (
            "Revoke",
            "It stops working immediately, as do its sessions and links. Open notebook connections stay open.",
        ),
        ("delete", User::NAME) => {
            ("Remove", "The user's keys and sessions are revoked. Resources they created are kept.")
        }
        ("delete", Project::NAME) => {
            ("Delete", "It is only deleted if it has no records and no users.")
        }
        ("delete", "flow") => ("Delete", "Its runs and their tables are kept."),
        ("delete", KIND_EXPERIMENT) => ("Delete", "It is only deleted if it has no runs."),
        ("delete", KIND_MODEL) => {
            ("Delete", "Its files are permanently deleted, unless another version shares them.")
        }
        ("delete", _) => {
            ("Delete", "It is permanently deleted, with everything that it has started or stored.")
        }
        _ => {
            return Err(PageError::not_found(format!(
                "a {} has no action `{action:.80}`",
                kind_display_name(kind)
            )));
        }
    };

    let failed_check = crate::model_status::failed_check_of(entry);
    let failed_check = failed_check.filter(|_| ["deploy", "approve"].contains(&action));
    let body = html! {
        form.card.narrow method="post" {
            @if let Some(error_message) = error_message { (parts::error_notice(error_message)) }
            (parts::idempotency_field())
            p { (kind_display_name(kind)) " " code { (id) } " " (parts::state_badge(entry.row.phase)) }
            (crate::model_status::failed_check_notice(failed_check))
            p { (effect) }
            @if ["approve", "reject"].contains(&action) {
                label { "Reason" input name="reason" maxlength="1024" value=[form.get("reason")]; }
            }
            @if action == "deploy" {
                label { "Name of the endpoint"
                    input name="name" required value=(form.get("name").unwrap_or(entry.envelope.name.as_str()));
                }
                label { "Replicas: a number, or MIN..MAX to autoscale"
                    input name="replicas" placeholder="1 for a new endpoint, otherwise unchanged" value=[form.get("replicas")];
                }
                @if failed_check.is_some() {
                    label { input type="checkbox" name="allow_failed_check" required; " Allow a model that failed its check" }
                }
            }
            .row {
                button.primary[action != "delete"].danger[action == "delete"] { (verb) @if failed_check.is_some() { " anyway" } }
                a.button href=(record_path(kind, id)) { "Cancel" }
            }
        }
    };

    // The equivalent CLI command, which the page displays.
    let target = exact_reference(kind, id);
    let mut command = vec![if action == "start" { kind } else { action }, &target];
    command.splice(..0, (action == "run").then_some(kind));
    command.extend(["--kind", kind].into_iter().filter(|_| ["stop", "delete"].contains(&action)));

    let name = parts::record_title(entry);
    Ok(Page::new(format!("{verb} {name}?"), body)
        .with_section_and_command(&list_path(kind), command))
}

fn list_path(kind: &str) -> String {
    match kind {
        _ if RUN_KINDS.contains(&kind) => "/runs".to_owned(),
        _ if team::CLUSTER_WIDE_KINDS.contains(&kind) => TEAM_PATH.to_owned(),
        _ => format!("/records/{kind}"),
    }
}

pub(crate) async fn perform_action(
    context: RequestContext,
    Path((kind, id, action)): ActionPath,
    form: Bytes,
) -> Result<Response> {
    let entry = find_record(&context, &kind, &id).await?;
    let form = FormFields::parse(&form);
    // Reject any action that has no confirmation page.
    confirmation_page(&entry, &action, &form, None)?;

    let client = &context.idempotent_client(&form, &action);
    let name = exact_reference(&kind, &id);
    let redirect_path = async {
        Ok::<_, PageError>(match action.as_str() {
            "deploy" => record_path(KIND_ENDPOINT, deploy(&context, &entry, &form).await?.as_str()),
            "approve" | "reject" => {
                let approval =
                    if action == "approve" { Approval::Approved } else { Approval::Rejected };
                let edit =
                    model::ModelEdit::review(approval, form.get("reason").unwrap_or_default());
                client
                    .edit_model(&entry.envelope.id, edit)
                    .await
                    .map(|version| record_path(&kind, &version.id))?
            }
            "rollback" => {
                let request = EndpointEdit::Rollback.into_request(entry.envelope.name.clone());
                client.apply_request::<Endpoint>(request).await.map(|_| record_path(&kind, &id))?
            }
            "run" => {
                let request_run = |monitor: &mut RecordOf<Monitor>| {
                    // The update restarts a stopped monitor. Pause its schedule, so that it runs
                    // only once.
                    monitor.spec.paused |= monitor.status.ended_ms.is_some();
                    monitor.spec.runs_now = true;
                    Ok::<_, ClientError>(())
                };
                client
                    .update::<Monitor, _>(&id, request_run)
                    .await
                    .map(|_| record_path(&kind, &id))?
            }
            "start" => {
                let start = |notebook: &mut RecordOf<Notebook>| {
                    // Changing the counter requests a start.
                    notebook.spec.start_counter = notebook.spec.start_counter.wrapping_add(1);
                    Ok::<_, ClientError>(())
                };
                client.update::<Notebook, _>(&id, start).await.map(|_| record_path(&kind, &id))?
            }
            "resume" => client.resume(name, None).await.map(|_| record_path(&kind, &id))?,
            "delete" if kind == "flow" => {
                crate::flow::end_preview(&context, &entry.envelope.name).await?;
                client.delete(&kind, &name).await.map(|_| list_path(&kind))?
            }
            "delete" => client.delete(&kind, &name).await.map(|_| list_path(&kind))?,
            _ => match client
                .execute::<IgnoredAny>(&Command::Stop { kind: kind.clone(), name })
                .await
            {
                // A stopped endpoint no longer has a record.
                Ok(_) | Err(ClientError::NotFound(_)) if kind == KIND_ENDPOINT => list_path(&kind),
                result => result.map(|_| record_path(&kind, &id))?,
            },
        })
    };

    Ok(match redirect_path.await {
        Ok(path) => Redirect::to(&path).into_response(),
        Err(PageError { status, message }) => {
            Page { status, ..confirmation_page(&entry, &action, &form, Some(&message))? }
                .into_response()
        }
    })
}

async fn deploy(context: &RequestContext, model: &ListEntry, form: &FormFields) -> Result<Name> {
    let invalid_input = |error: &dyn std::fmt::Display| PageError::invalid(error.to_string());
    let name: Name = form
        .get("name")
        .unwrap_or_default()
        .trim()
        .parse()
        .map_err(|error| invalid_input(&error))?;
    let replicas = form
        .get("replicas")
        .map(|text| text.trim().parse())
        .transpose()
        .map_err(|error| invalid_input(&error))?;

    let client = context.client.in_project(model.envelope.project());
    let model =
        client.ensure_version(client.resolve_model(&model.envelope.id, &|_| ()).await?).await?.id;
    let edit = deploy_edit(model, replicas, None);

    let client = context.in_project(&client.caller().project).idempotent_client(form, "deploy");
    let request = edit.into_deploy_request(name.clone(), form.get("allow_failed_check").is_some());
    client.apply_request::<Endpoint>(request).await?;
    Ok(name)
}
