//! The `/team` page: the projects, users and keys that the caller may see, and forms for adding
//! more.

use api::caller::Role;
use api::protocol::command::Precondition;
use api::records::DEFAULT_PROJECT;
use api::units::TimeSpan;
use api::{Name, now_ms};
use axum::body::Bytes;
use axum::http::header;
use axum::response::{IntoResponse, Redirect, Response};
use client::{ClientError, ListEntry};
use coordinator_core::kinds::team::{
    ApiKey, ApiKeySpec, Bucket, Project, ProjectSpec, User, UserSpec,
};
use coordinator_core::kinds::{Kind, RecordOf};
use coordinator_core::permissions::Permissions;
use maud::{Html, html};

use crate::context::{FormFields, RequestContext};
use crate::page::{Page, PageError, Result, TEAM_PATH, parse_field};
use crate::parts::{self, card, record_path};
use crate::session;

/// The longest lifetime of a key that a non-administrator creates here. A key keeps working after
/// the identity provider removes its owner, so its expiry is what ends that access.
const MAX_KEY_LIFETIME: TimeSpan = TimeSpan::seconds(90 * 86_400);

pub(crate) async fn show_team(context: RequestContext) -> Result<Page> {
    render_page(&context, html! {}).await
}

async fn render_page(context: &RequestContext, notice: Html) -> Result<Page> {
    // The empty name selects no project, so that the lists cover all projects.
    let client = context.client.in_project("");
    let permissions = context.authorization.permissions();
    let (projects, users, keys) = tokio::try_join!(
        client.all_records::<Project>(),
        client.all_records::<User>(),
        client.all_records::<ApiKey>()
    )?;
    let mut names = Vec::from_iter(projects.iter().map(|it| it.id.as_str()));
    if permissions.has_role(Role::Viewer, DEFAULT_PROJECT) && !names.contains(&DEFAULT_PROJECT) {
        names.insert(0, DEFAULT_PROJECT);
    }

    let body = html! {
        (notice)
        @if !permissions.are_roles_on {
            p.notice { "Roles are off: callers without a key can do everything. " code { "cluster roles on" } " changes that." }
        }
        (card("Projects", html! { (project_table(permissions, &names, &projects)) (project_selector(context, &names)) }))
        @if !users.is_empty() { (card("Users", user_table(permissions, &users))) }
        @if !keys.is_empty() { (card("Keys", key_table(&keys))) }
        .columns {
            @if !users.is_empty() { (key_form(permissions, &users)) }
            @if permissions.is_administrator { (user_form(context, &names)) (project_form()) }
        }
    };

    let actions =
        html! { @if permissions.is_administrator { a.button href="/audit" { "Audit log" } } };
    Ok(Page { actions, ..Page::new("Team", body) }.with_section_and_command(TEAM_PATH, ["whoami"]))
}

fn project_table(
    permissions: &Permissions,
    names: &[&str],
    projects: &[RecordOf<Project>],
) -> Html {
    let rows = html! {
        @for name in names {
            @let spec = projects.iter().find(|it| it.id == *name).map(|it| &it.spec);
            @let role = permissions.is_administrator.then_some(&Role::Administrator).or(permissions.roles.get(*name));
            tr {
                th scope="row" { @if spec.is_some() { a href=(record_path(Project::NAME, name)) { (name) } } @else { (name) } }
                td { @if let Some(role) = role { (role) } }
                td { @if let Some(spec) = spec { (spec.queue) } @else { "none" } }
                td.prose { @if let Some(spec) = spec { (parts::render_truncated(&spec.description, 200)) } }
            }
        }
    };
    parts::table("Projects", ["Name", "Your role", "Quota", "Description"], rows)
}

fn project_selector(context: &RequestContext, names: &[&str]) -> Html {
    let selected_project = context.client.caller().project.as_str();
    html! {
        @if names.len() > 1 {
            form.row method="post" action="/team/choice" {
                label { "Filter by and create in "
                    select name="project" {
                        option value="" { "all projects" }
                        @for name in names { option selected[*name == selected_project] { (name) } }
                    }
                }
                button { "Choose" }
                @if selected_project.is_empty() { span.muted { "New work goes to " code { (context.authorization.permissions().project()) } "." } }
            }
        }
    }
}

fn user_table(permissions: &Permissions, users: &[RecordOf<User>]) -> Html {
    let rows = html! {
        @for user in users {
            @let path = record_path(User::NAME, &user.id);
            tr {
                th scope="row" { a href=(path) { (user.id) } }
                td { (parts::render_truncated(&user.spec.title, 60)) }
                td.prose { (user.spec.summary()) }
                td { @if permissions.is_administrator { a href={ (path) "/delete" } aria-label={ "Remove " (user.id) } { "Remove" } } }
            }
        }
    };
    parts::table("Users", ["Name", "Title", "Roles", "Action"], rows)
}

/// Formats the time until a key expires.
pub(crate) fn format_expiry(time_ms: Option<u64>) -> String {
    match time_ms.map(|time| time.saturating_sub(now_ms())) {
        None => "never".to_owned(),
        Some(0) => "expired".to_owned(),
        Some(remaining_ms) => format!("in {}", parts::format_duration(remaining_ms)),
    }
}

/// Adds the quota, budget, buckets and folders to a project's page.
pub(crate) async fn fill_project_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let RecordOf::<Project> { id, spec, status, .. } = entry.record()?;
    let buckets = context.client.in_project(&id).all_records::<Bucket>().await?;
    let format_list =
        |names: Vec<String>| if names.is_empty() { "none".into() } else { names.join(", ") };
    let facts = [
        ("Quota", spec.queue.to_string()),
        ("Budget", spec.budget.to_string()),
        ("Buckets", format_list(buckets.into_iter().map(|it| it.id).collect())),
        ("Folders", format_list(spec.folders.iter().map(|it| it.display().to_string()).collect())),
    ];

    page.body = html! {
        @if let Some(text) = &status.warning { p.notice.warning { (parts::render_message(text)) } }
        (card("Resources and limits", parts::definition_list(facts)))
    };
    Ok(())
}

/// Adds the display name and roles to a user's page.
pub(crate) async fn fill_user_page(
    _: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let RecordOf::<User> { spec, .. } = entry.record()?;
    page.body =
        html! { p.lead { @if !spec.title.is_empty() { (spec.title) ": " } (spec.summary()) } };
    Ok(())
}

fn key_table(keys: &[RecordOf<ApiKey>]) -> Html {
    let rows = html! {
        @for key in keys {
            tr {
                th scope="row" { (key.name) }
                td { code { (key.id) } }
                td { (key.spec.user) }
                td { (format_expiry(key.spec.expires_ms)) }
                td {
                    @if let Some(endpoint) = &key.spec.endpoint { "only endpoint " (endpoint) @if key.spec.rate.is_some() { ", " } }
                    @if let Some(rate) = key.spec.rate { (rate) " requests/s" }
                }
                td { a href={ (record_path(ApiKey::NAME, &key.id)) "/delete" } aria-label={ "Revoke " (key.name) } { "Revoke" } }
            }
        }
    };
    parts::table("Keys", ["Label", "Id", "User", "Expires", "Limits", "Action"], rows)
}

fn key_form(permissions: &Permissions, users: &[RecordOf<User>]) -> Html {
    html! {
        form.card method="post" action="/team/keys" {
            h2 { "New key" }
            label { "Label" input name="label" required placeholder="laptop"; }
            @if permissions.is_administrator {
                label { "User"
                    select name="user" { @for user in users { option selected[user.id == permissions.caller.user] { (user.id) } } }
                }
            }
            label { "Expires after" input name="expires" placeholder="90d"; }
            label { "Only for this endpoint" input name="endpoint" placeholder="no limit"; }
            label { "Max requests per second" input name="rate" type="number" min="1" placeholder="no limit"; }
            button.primary { "Create key" }
        }
    }
}

fn user_form(context: &RequestContext, projects: &[&str]) -> Html {
    html! {
        form.card method="post" action="/team/users" {
            h2 { "Add a user, or change a role" }
            label { "Name of the user" input name="name" required; }
            label { "Role"
                select name="role" {
                    @for role in [Role::Viewer, Role::Member, Role::Approver] { option { (role) } }
                    option value="none" { "none" }
                    option value="administrator" { "cluster administrator" }
                    option value="no-administrator" { "no longer administrator" }
                }
            }
            label { "In the project" select name="project" { @for name in projects { option { (name) } } } }
            @if !context.options.openid.roles.is_empty() {
                p.muted { "Users who sign in with OpenID Connect have their roles reset from their groups at each sign-in." }
            }
            button { "Save user" }
        }
    }
}

fn project_form() -> Html {
    html! {
        form.card method="post" action="/team/projects" {
            h2 { "New project" }
            label { "Project name" input name="name" required; }
            label { "Description" input name="description"; }
            p.muted { code { "cluster project set" } " gives it folders, buckets, quotas and a budget." }
            button { "Create project" }
        }
    }
}

/// Builds the response to a form submission. `outcome` may hold a notice to show once.
async fn form_response(
    context: &RequestContext,
    outcome: Result<Option<Html>>,
) -> Result<Response> {
    Ok(match outcome {
        Ok(None) => Redirect::to(TEAM_PATH).into_response(),
        Ok(Some(notice)) => render_page(context, notice).await?.into_response(),
        Err(PageError { status, message }) => {
            Page { status, ..render_page(context, parts::error_notice(&message)).await? }
                .into_response()
        }
    })
}

fn required_name(form: &FormFields, name: &str) -> Result<Name> {
    parse_field(form, name)?.ok_or_else(|| PageError::invalid(format!("expected a {name}")))
}

pub(crate) async fn create_key(context: RequestContext, form: Bytes) -> Result<Response> {
    let form = FormFields::parse(&form);
    let permissions = context.authorization.permissions();
    let outcome = async {
        let lifetime = parse_field::<TimeSpan>(&form, "expires")?;
        if lifetime > Some(MAX_KEY_LIFETIME) && !permissions.is_administrator {
            return Err(PageError::invalid(
                "a key can last at most 90d: ask an administrator for a longer one",
            ));
        }

        // By default, the new key does not outlive the key used for this session.
        let session_expires_ms =
            permissions.expires_ms.filter(|_| lifetime.is_none() && !permissions.is_administrator);
        let expires_ms = now_ms().saturating_add(lifetime.unwrap_or(MAX_KEY_LIFETIME).as_millis());
        let spec = ApiKeySpec {
            user: form.get("user").unwrap_or_default().to_owned(),
            expires_ms: Some(expires_ms.min(session_expires_ms.unwrap_or(u64::MAX))),
            endpoint: parse_field(&form, "endpoint")?,
            rate: parse_field(&form, "rate")?,
            project: None,
        };

        let (_, secret) = context.client.create_key(required_name(&form, "label")?, &spec).await?;
        Ok(Some(html! {
            section.card role="status" {
                h2 { "Your new key" }
                p.row { code #key { (secret.reveal()) } button type="button" data-copy { "Copy" } }
                p.muted { "Save it now: it cannot be shown again. " code { "cluster login HOST:PORT --ca ca.pem" } " asks for it." }
            }
        }))
    };
    form_response(&context, outcome.await).await
}

pub(crate) async fn set_user(context: RequestContext, form: Bytes) -> Result<Response> {
    let form = FormFields::parse(&form);
    let outcome = async {
        let name = required_name(&form, "name")?;
        let (mut spec, expected) = match context.client.record::<User>(name.as_str()).await {
            Ok(user) => (user.spec, Precondition::Revision(user.revision)),
            Err(ClientError::NotFound(_)) => (UserSpec::default(), Precondition::Absent),
            Err(error) => return Err(PageError::from(error)),
        };

        match form.get("role").unwrap_or_default() {
            "administrator" => spec.is_administrator = true,
            "no-administrator" => spec.is_administrator = false,
            "none" => {
                spec.roles.remove(required_name(&form, "project")?.as_str());
            }
            role => {
                let role = role.parse::<Role>().map_err(PageError::invalid)?;
                spec.roles.insert(required_name(&form, "project")?.to_string(), role);
            }
        }

        context.client.apply::<User>(name, &spec, Default::default(), expected).await?;
        Ok(None)
    };
    form_response(&context, outcome.await).await
}

pub(crate) async fn add_project(context: RequestContext, form: Bytes) -> Result<Response> {
    let form = FormFields::parse(&form);
    let outcome = async {
        let description = form.get("description").unwrap_or_default().to_owned();
        let name = required_name(&form, "name")?;
        let spec = ProjectSpec { description, ..ProjectSpec::default() };
        context
            .client
            .apply::<Project>(name, &spec, Default::default(), Precondition::Absent)
            .await?;
        Ok::<_, PageError>(None)
    };
    form_response(&context, outcome.await).await
}

/// Stores the selected project in a cookie.
pub(crate) async fn select_project(context: RequestContext, form: Bytes) -> Result<Response> {
    let project = parse_field::<Name>(&FormFields::parse(&form), "project")?
        .map(String::from)
        .unwrap_or_default();
    let seconds = if project.is_empty() { 0 } else { session::SESSION_SECONDS };
    let cookie = session::format_cookie(
        &context.options,
        session::PROJECT_COOKIE_SUFFIX,
        "/",
        &project,
        seconds,
    );
    Ok(([(header::SET_COOKIE, cookie)], Redirect::to(TEAM_PATH)).into_response())
}
