//! Stop, resume, approve, reject, deploy, roll back and delete. Each is a page that asks, and a form that it sends to its own address.

use api::caller::Role;
use api::protocol::command::Command;
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_MODEL, KIND_REPLICAS, Phase, noun};
use api::spec::command::KIND_COMMAND;
use api::tracking::{DEFAULT_EXPERIMENT, KIND_EXPERIMENT, KIND_LOGGED_MODEL, RUN_KINDS};
use api::{Name, Spec};
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::{IntoResponse, Redirect, Response};
use client::{ClientError, Entry};
use coordinator_core::kinds;
use coordinator_core::kinds::endpoint::{Edit, Endpoint};
use coordinator_core::kinds::model::{self, Approval};
use coordinator_core::kinds::monitor::Monitor;
use coordinator_core::kinds::notebook::Notebook;
use coordinator_core::kinds::team::{self, Key, Project, User};
use coordinator_core::kinds::{Kind, RecordOf};
use coordinator_core::rights::Action;
use maud::{Markup, html};
use requests::endpoint::deployment;
use serde::de::IgnoredAny;

use crate::page::{Page, Problem, Result, TEAM_PATH, check_kind};
use crate::parts::{self, path_of, segment};
use crate::visit::{Fields, Visit};

/// Links to the actions that suit a record in this state, if the visitor may change it.
pub(crate) fn buttons(visit: &Visit, kind: &str, id: &str, phase: Phase) -> Markup {
    let is_workload = Spec::KINDS.contains(&kind);
    let is_active = is_workload || kinds::named(kind).is_some_and(|kind| kind.is_active());
    let is_going = !phase.is_terminal();
    let is_model = [KIND_MODEL, KIND_LOGGED_MODEL].contains(&kind);
    let is_default = (kind, id) == (KIND_EXPERIMENT, DEFAULT_EXPERIMENT);
    let offered = [
        ("deploy", "Deploy", is_model && phase == Phase::Succeeded),
        (
            "resume",
            "Resume",
            [KIND_JOB, KIND_COMMAND].contains(&kind)
                && matches!(phase, Phase::Stopped | Phase::Failed),
        ),
        ("start", "Start", kind == Notebook::NAME && !is_going),
        ("stop", "Stop", is_active && is_going && phase != Phase::Stopping && !is_model),
        ("delete", "Delete", !(is_default || is_going && (is_workload || kind == KIND_ENDPOINT))),
    ];
    let may_change = visit.may_change(kind, id);
    html! {
        (crate::lineage::button(kind, id))
        @if may_change && is_model && phase == Phase::Succeeded {
            a.button href={ "/new/version/" (segment(kind)) "/" (segment(id)) } { "Register" }
        }
        @for (action, name, _) in offered.into_iter().filter(|(.., is_offered)| may_change && *is_offered) {
            a.button.primary[["deploy", "resume", "start"].contains(&action)]
                href={ "/records/" (segment(kind)) "/" (segment(id)) "/" (action) } { (name) }
        }
    }
}

/// A name can mean a newer workload than the one with this id.
fn exactly(kind: &str, id: &str) -> String {
    if Spec::KINDS.contains(&kind) { format!("@{id}") } else { id.to_owned() }
}

/// The record with this id.
pub(crate) async fn find(visit: &Visit, kind: &str, id: &str) -> Result<Entry> {
    check_kind(kind)?;
    Ok(Entry::new(kind.to_owned(), visit.client.get(kind, &exactly(kind, id)).await?.1)?)
}

type Target = Path<(String, String, String)>;

pub(crate) async fn ask(visit: Visit, Path((kind, id, action)): Target) -> Result<Page> {
    let entry = find(&visit, &kind, &id).await?;
    let role = if ["approve", "reject"].contains(&action.as_str()) {
        Role::Approver
    } else {
        Role::Member
    };
    visit.pass.allow(Action::Record(role, &kind, &entry.envelope.id)).await?;
    question(&entry, &action, &Fields::default(), None)
}

fn question(entry: &Entry, action: &str, form: &Fields, mistake: Option<&str>) -> Result<Page> {
    let (kind, id) = (entry.kind.as_str(), entry.envelope.id.as_str());
    let (verb, effect) = match (action, kind) {
        ("stop", KIND_JOB) => ("Stop", "It saves a checkpoint first, and can be resumed later."),
        ("stop", KIND_COMMAND) => {
            ("Stop", "Its processes are asked to end. What they have saved is kept.")
        }
        ("stop", KIND_ENDPOINT | KIND_REPLICAS) => {
            ("Stop", "It answers no more requests. Its models and logs are kept.")
        }
        ("start", Notebook::NAME) => ("Start", "JupyterLab starts with the files as they were."),
        ("stop", Notebook::NAME) => {
            ("Stop", "Its files are kept. Its kernels end, and lose their variables.")
        }
        ("delete", Notebook::NAME) => ("Delete", "All files in its folder are deleted for good."),
        ("stop", _) => ("Stop", "Everything that it has started is stopped, too."),
        ("resume", KIND_JOB | KIND_COMMAND) => ("Resume", "It continues from its last checkpoint."),
        ("deploy", KIND_MODEL | KIND_LOGGED_MODEL) => (
            "Deploy",
            "An endpoint will serve it. If the endpoint exists, it changes to this model.",
        ),
        ("approve", KIND_MODEL) => {
            ("Approve", "It can then be deployed. Your name and the time are recorded.")
        }
        ("reject", KIND_MODEL) => (
            "Reject",
            "It cannot be deployed any more. Endpoints that serve it go on until you roll them back.",
        ),
        ("rollback", KIND_ENDPOINT) => (
            "Roll back",
            "It returns to the model that it served before. Rejected and deleted ones are skipped.",
        ),
        ("run", Monitor::NAME) => ("Run", "It checks its requests now, besides its regular times."),
        ("delete", KIND_JOB | KIND_COMMAND) => (
            "Delete",
            "Its checkpoints, logs, metrics and artifacts are deleted for good. Its models are kept.",
        ),
        ("delete", Key::NAME) => (
            "Revoke",
            "It stops working at once, also for its sessions and links. Open connections to a notebook stay.",
        ),
        ("delete", User::NAME) => {
            ("Remove", "Its keys and sessions end. What it has created is kept.")
        }
        ("delete", Project::NAME) => {
            ("Delete", "It is only deleted if it has no records and no users.")
        }
        ("delete", "flow") => ("Delete", "Its runs and their tables are kept."),
        ("delete", KIND_EXPERIMENT) => ("Delete", "It is only deleted if it has no runs."),
        ("delete", KIND_MODEL) => {
            ("Delete", "Its files are deleted for good, unless another version shares them.")
        }
        ("delete", _) => {
            ("Delete", "It is deleted for good, with everything that it has started or stored.")
        }
        _ => {
            return Err(Problem::missing(format!("a {} has no action `{action:.80}`", noun(kind))));
        }
    };
    let body = html! {
        form.card.narrow method="post" {
            @if let Some(mistake) = mistake { (parts::mistake(mistake)) }
            (parts::once())
            p { (noun(kind)) " " code { (id) } " " (parts::state(entry.row.phase)) }
            p { (effect) }
            @if ["approve", "reject"].contains(&action) {
                label { "Reason" input name="reason" maxlength="1024" value=[form.get("reason")]; }
            }
            @if action == "deploy" {
                label { "Name of the endpoint"
                    input name="name" required value=(form.get("name").unwrap_or(entry.envelope.name.as_str()));
                }
                label { "Replicas: a number, or MIN..MAX to follow the load"
                    input name="replicas" placeholder="1 for a new endpoint, else unchanged" value=[form.get("replicas")];
                }
            }
            .row {
                button.primary[action != "delete"].danger[action == "delete"] { (verb) }
                a.button href=(path_of(kind, id)) { "Cancel" }
            }
        }
    };
    let target = exactly(kind, id);
    let mut command = vec![if action == "start" { kind } else { action }, &target];
    command.splice(..0, (action == "run").then_some(kind));
    command.extend(["--kind", kind].into_iter().filter(|_| ["stop", "delete"].contains(&action)));
    let name = parts::title(entry);
    Ok(Page::new(format!("{verb} {name}?"), body).placed(&list_of(kind), command))
}

fn list_of(kind: &str) -> String {
    match kind {
        _ if RUN_KINDS.contains(&kind) => "/runs".to_owned(),
        _ if team::SHARED.contains(&kind) => TEAM_PATH.to_owned(),
        _ => format!("/records/{kind}"),
    }
}

pub(crate) async fn carry_out(
    visit: Visit,
    Path((kind, id, action)): Target,
    form: Bytes,
) -> Result<Response> {
    let (entry, form) = (find(&visit, &kind, &id).await?, Fields::parse(&form));
    // Refuses what has no confirmation.
    question(&entry, &action, &form, None)?;
    let (client, name) = (&visit.once(&form, &action), exactly(&kind, &id));
    let done = async {
        Ok::<_, Problem>(match action.as_str() {
            "deploy" => path_of(KIND_ENDPOINT, deploy(&visit, &entry, &form).await?.as_str()),
            "approve" | "reject" => {
                let approval =
                    if action == "approve" { Approval::Approved } else { Approval::Rejected };
                let edit = model::Edit::review(approval, form.get("reason").unwrap_or_default());
                client
                    .edit_model(&entry.envelope.id, edit)
                    .await
                    .map(|version| path_of(&kind, &version.id))?
            }
            "rollback" => {
                let request = Edit::Rollback.of(entry.envelope.name.clone());
                client.applied::<Endpoint>(request).await.map(|_| path_of(&kind, &id))?
            }
            "run" => {
                let ask = |it: &mut RecordOf<Monitor>| {
                    it.spec.paused |= it.status.ended_ms.is_some();
                    it.spec.runs_now = true;
                    Ok::<_, ClientError>(())
                };
                client.update::<Monitor, _>(&id, ask).await.map(|_| path_of(&kind, &id))?
            }
            "start" => {
                let start = |it: &mut RecordOf<Notebook>| {
                    it.spec.starts = it.spec.starts.wrapping_add(1);
                    Ok::<_, ClientError>(())
                };
                client.update::<Notebook, _>(&id, start).await.map(|_| path_of(&kind, &id))?
            }
            "resume" => client.resume(name, None).await.map(|_| path_of(&kind, &id))?,
            "delete" if kind == "flow" => {
                crate::flow::end_preview(&visit, &entry.envelope.name).await?;
                client.delete(&kind, &name).await.map(|_| list_of(&kind))?
            }
            "delete" => client.delete(&kind, &name).await.map(|_| list_of(&kind))?,
            _ => match client
                .execute::<IgnoredAny>(&Command::Stop { kind: kind.clone(), name })
                .await
            {
                // An endpoint has no record after its end.
                Ok(_) | Err(ClientError::NotFound(_)) if kind == KIND_ENDPOINT => list_of(&kind),
                stopped => stopped.map(|_| path_of(&kind, &id))?,
            },
        })
    };
    Ok(match done.await {
        Ok(path) => Redirect::to(&path).into_response(),
        Err(Problem { status, message }) => {
            Page { status, ..question(&entry, &action, &form, Some(&message))? }.into_response()
        }
    })
}

async fn deploy(visit: &Visit, model: &Entry, form: &Fields) -> Result<Name> {
    let invalid = |error: &dyn std::fmt::Display| Problem::invalid(error.to_string());
    let name: Name =
        form.get("name").unwrap_or_default().trim().parse().map_err(|e| invalid(&e))?;
    let replicas = form
        .get("replicas")
        .map(|text| text.trim().parse())
        .transpose()
        .map_err(|e| invalid(&e))?;
    let client = visit.client.in_project(model.envelope.project());
    let model = client.version_of(client.model(&model.envelope.id, &|_| ()).await?).await?.id;
    let edit = deployment(model, replicas, None);
    let client = visit.in_project(&client.caller().project).once(form, "deploy");
    client.applied::<Endpoint>(edit.of(name.clone())).await?;
    Ok(name)
}
