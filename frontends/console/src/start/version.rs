//! The form that registers a model as the next version of a group.

use std::time::Duration;

use api::caller::Role;
use api::records::KIND_MODEL;
use api::tracking::KIND_LOGGED_MODEL;
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::Response;
use client::Entry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{self, Approval, Edit, Model, ModelSpec, State};
use coordinator_core::kinds::model_group::ModelGroup;
use coordinator_core::rights::Action;
use maud::html;

use super::inputs::{Input, grid};
use crate::page::{Page, Problem, Result};
use crate::parts::{self, path_of};
use crate::visit::{Fields, Visit};

/// How long it waits for the files of a logged model. The import goes on after that.
const IMPORT_WAIT: Duration = Duration::from_secs(60);

struct Draft {
    /// In the project of the model.
    visit: Visit,
    model: Entry,
    groups: Vec<String>,
}

impl Draft {
    async fn open(visit: Visit, kind: &str, id: &str) -> Result<Self> {
        if ![KIND_MODEL, KIND_LOGGED_MODEL].contains(&kind) {
            return Err(Problem::missing("only a model can be registered"));
        }
        visit.pass.allow(Action::Record(Role::Member, kind, id)).await?;
        let model = Entry::new(kind.to_owned(), visit.client.get(kind, id).await?.1)?;
        let visit = visit.in_project(model.envelope.project());
        let groups = visit.client.all::<ModelGroup>().await?.into_iter().map(|it| it.id).collect();
        Ok(Self { visit, model, groups })
    }

    fn page(&self, form: &Fields, mistake: Option<&str>) -> Page {
        let (kind, id) = (&self.model.kind, &self.model.envelope.id);
        let others = [
            Input::new(
                "alias",
                "Alias",
                "Such as `champion`. Another version of the group loses it.",
            ),
            Input::new("description", "Description", ""),
        ];
        let fields = html! {
            label { span { "Group" span.muted { " (required)" } }
                input name="group" list="groups" required value=[form.get("group")] autocomplete="off";
                small { "It is created if there is none." }
            }
            datalist #groups { @for group in &self.groups { option value=(group) {} } }
            (grid(&others, form, ""))
            @if self.visit.may(Role::Approver, kind, id) {
                label.tick { input type="checkbox" name="approve" value="1" checked[form.get("approve").is_some()]; "Approve it at once" }
            }
        };
        let body = html! {
            p.lead { "It becomes the next version of a group, which has approvals and aliases." }
            (super::form(fields, mistake, "Register", &path_of(kind, id)))
        };
        let words = ["register", id, "--group", form.get("group").unwrap_or("NAME")];
        Page::new(format!("Register {}", parts::title(&self.model)), body)
            .placed("/records/model", words)
    }

    async fn register(&self, form: &Fields) -> Result<String> {
        let (client, group) = (&self.visit.client, super::name(form, "group")?);
        let named = client.model(&self.model.envelope.id, &|_| ()).await?;
        let from = self.visit.once(form, "import").version_of(named).await?.id;
        let is_imported = |it: &RecordOf<Model>| model::state(it) != State::Importing;
        let imported =
            tokio::time::timeout(IMPORT_WAIT, client.wait_until(KIND_MODEL, &from, is_imported));
        let is_slow = |_| {
            Problem::invalid(format!("model `{from}` is still being imported: try again later"))
        };
        imported.await.map_err(is_slow)??;
        let edit = Edit {
            approval: form.get("approve").map(|_| Approval::Approved),
            description: form.get("description").map(str::to_owned),
            aliases: form.get("alias").map(|it| (it.trim().to_owned(), true)).into_iter().collect(),
            ..Edit::default()
        };
        let request = edit.register(group, ModelSpec { from: Some(from), ..ModelSpec::default() });
        let version = self.visit.once(form, "register").applied::<Model>(request).await?;
        Ok(path_of(KIND_MODEL, &version.id))
    }
}

type Target = Path<(String, String)>;

pub(crate) async fn ask(visit: Visit, Path((kind, id)): Target) -> Result<Page> {
    Ok(Draft::open(visit, &kind, &id).await?.page(&Fields::default(), None))
}

pub(crate) async fn register(
    visit: Visit,
    Path((kind, id)): Target,
    form: Bytes,
) -> Result<Response> {
    let (draft, form) = (Draft::open(visit, &kind, &id).await?, Fields::parse(&form));
    Ok(super::answer(draft.register(&form).await, |mistake| draft.page(&form, Some(mistake))))
}
