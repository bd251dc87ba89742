//! The form that registers a model as the next version of a group.

use std::time::Duration;

use api::caller::Role;
use api::records::KIND_MODEL;
use api::tracking::KIND_LOGGED_MODEL;
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::Response;
use client::ListEntry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{self, Approval, Model, ModelEdit, ModelSpec, ModelState};
use coordinator_core::kinds::model_group::ModelGroup;
use coordinator_core::permissions::AccessRequest;
use maud::html;

use super::inputs::{FormInput, render_grid};
use crate::context::{FormFields, RequestContext};
use crate::page::{Page, PageError, Result};
use crate::parts::{self, record_path};

/// How long to wait for a logged model's files. The import continues after a timeout.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(60);

struct RegisterForm {
    /// The request context, scoped to the model's project.
    context: RequestContext,
    model: ListEntry,
    groups: Vec<String>,
}

impl RegisterForm {
    async fn open(context: RequestContext, kind: &str, id: &str) -> Result<Self> {
        if ![KIND_MODEL, KIND_LOGGED_MODEL].contains(&kind) {
            return Err(PageError::not_found("only a model can be registered"));
        }
        context.authorization.authorize(AccessRequest::Record(Role::Member, kind, id)).await?;

        let model = ListEntry::new(kind.to_owned(), context.client.get(kind, id).await?.1)?;
        let context = context.in_project(model.envelope.project());
        let groups =
            context.client.all_records::<ModelGroup>().await?.into_iter().map(|it| it.id).collect();
        Ok(Self { context, model, groups })
    }

    fn render_page(&self, form: &FormFields, error: Option<&str>) -> Page {
        let kind = &self.model.kind;
        let id = &self.model.envelope.id;
        let optional_inputs = [
            FormInput::new(
                "alias",
                "Alias",
                "For example, `champion`. If another version in the group has this alias, it moves here.",
            ),
            FormInput::new("description", "Description", ""),
        ];

        let fields = html! {
            label { span { "Group" span.muted { " (required)" } }
                input name="group" list="groups" required value=[form.get("group")] autocomplete="off";
                small { "It is created if there is none." }
            }
            datalist #groups { @for group in &self.groups { option value=(group) {} } }
            (render_grid(&optional_inputs, form, ""))
            @if self.context.has_role_for(Role::Approver, kind, id) {
                label.tick { input type="checkbox" name="approve" value="1" checked[form.get("approve").is_some()]; "Approve immediately" }
            }
        };
        let body = html! {
            p.lead { "It becomes the next version of a group, which has approvals and aliases." }
            (super::render_form(fields, error, "Register", &record_path(kind, id)))
        };

        let command_args = ["register", id, "--group", form.get("group").unwrap_or("NAME")];
        Page::new(format!("Register {}", parts::record_title(&self.model)), body)
            .with_section_and_command("/records/model", command_args)
    }

    async fn register(&self, form: &FormFields) -> Result<String> {
        let client = &self.context.client;
        let group = super::required_name(form, "group")?;
        let source_model = client.resolve_model(&self.model.envelope.id, &|_| ()).await?;
        let source_id =
            self.context.idempotent_client(form, "import").ensure_version(source_model).await?.id;

        let is_imported = |it: &RecordOf<Model>| model::state(it) != ModelState::Importing;
        let import_finished = tokio::time::timeout(
            IMPORT_TIMEOUT,
            client.wait_until(KIND_MODEL, &source_id, is_imported),
        );
        let timeout_error = |_| {
            PageError::invalid(format!(
                "model `{source_id}` is still being imported: try again later"
            ))
        };
        import_finished.await.map_err(timeout_error)??;

        let edit = ModelEdit {
            approval: form.get("approve").map(|_| Approval::Approved),
            description: form.get("description").map(str::to_owned),
            // `true` assigns the alias instead of removing it.
            aliases: form.get("alias").map(|it| (it.trim().to_owned(), true)).into_iter().collect(),
            ..ModelEdit::default()
        };
        let request = edit.into_register_request(
            group,
            ModelSpec { from: Some(source_id), ..ModelSpec::default() },
        );
        let version = self
            .context
            .idempotent_client(form, "register")
            .apply_request::<Model>(request)
            .await?;
        Ok(record_path(KIND_MODEL, &version.id))
    }
}

/// The record kind and ID in the URL.
type ModelPath = Path<(String, String)>;

pub(crate) async fn show_form(
    context: RequestContext,
    Path((kind, id)): ModelPath,
) -> Result<Page> {
    Ok(RegisterForm::open(context, &kind, &id).await?.render_page(&FormFields::default(), None))
}

pub(crate) async fn register(
    context: RequestContext,
    Path((kind, id)): ModelPath,
    form: Bytes,
) -> Result<Response> {
    let register_form = RegisterForm::open(context, &kind, &id).await?;
    let form = FormFields::parse(&form);
    Ok(super::redirect_or_show_error(register_form.register(&form).await, |error| {
        register_form.render_page(&form, Some(error))
    }))
}
