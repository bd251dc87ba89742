//! `/team`: the projects, users and keys that the visitor may see, and the forms that add to them.

use api::caller::Role;
use api::protocol::command::Expected;
use api::records::DEFAULT_PROJECT;
use api::units::Span;
use api::{Name, now_ms};
use axum::body::Bytes;
use axum::http::header;
use axum::response::{IntoResponse, Redirect, Response};
use client::{ClientError, Entry};
use coordinator_core::kinds::team::{Bucket, Key, KeySpec, Project, ProjectSpec, User, UserSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use coordinator_core::rights::Rights;
use maud::{Markup, html};

use crate::page::{Page, Problem, Result, TEAM_PATH, field};
use crate::parts::{self, card, path_of};
use crate::session;
use crate::visit::{Fields, Visit};

/// The longest life of a key that a user makes here. Nothing else ends it when the provider removes that person.
const KEY_LIFE: Span = Span::seconds(90 * 86_400);

pub(crate) async fn show(visit: Visit) -> Result<Page> {
    render(&visit, html! {}).await
}

async fn render(visit: &Visit, notice: Markup) -> Result<Page> {
    let (client, rights) = (visit.client.in_project(""), visit.pass.rights());
    let (projects, users, keys) =
        tokio::try_join!(client.all::<Project>(), client.all::<User>(), client.all::<Key>())?;
    let mut names = Vec::from_iter(projects.iter().map(|it| it.id.as_str()));
    if rights.has(Role::Viewer, DEFAULT_PROJECT) && !names.contains(&DEFAULT_PROJECT) {
        names.insert(0, DEFAULT_PROJECT);
    }
    let body = html! {
        (notice)
        @if !rights.are_roles_on {
            p.notice { "Roles are off: callers without a key can do everything. " code { "cluster roles on" } " changes that." }
        }
        (card("Projects", html! { (project_table(rights, &names, &projects)) (choice(visit, &names)) }))
        @if !users.is_empty() { (card("Users", user_table(rights, &users))) }
        @if !keys.is_empty() { (card("Keys", key_table(&keys))) }
        .columns {
            @if !users.is_empty() { (key_form(rights, &users)) }
            @if rights.is_administrator { (user_form(visit, &names)) (project_form()) }
        }
    };
    let actions = html! { @if rights.is_administrator { a.button href="/audit" { "Audit log" } } };
    Ok(Page { actions, ..Page::new("Team", body) }.placed(TEAM_PATH, ["whoami"]))
}

fn project_table(rights: &Rights, names: &[&str], projects: &[RecordOf<Project>]) -> Markup {
    let rows = html! {
        @for name in names {
            @let spec = projects.iter().find(|it| it.id == *name).map(|it| &it.spec);
            @let role = rights.is_administrator.then_some(&Role::Administrator).or(rights.roles.get(*name));
            tr {
                th scope="row" { @if spec.is_some() { a href=(path_of(Project::NAME, name)) { (name) } } @else { (name) } }
                td { @if let Some(role) = role { (role) } }
                td { @if let Some(spec) = spec { (spec.queue) } @else { "none" } }
                td.prose { @if let Some(spec) = spec { (parts::clipped(&spec.description, 200)) } }
            }
        }
    };
    parts::table("Projects", ["Name", "Your role", "Quota", "Description"], rows)
}

fn choice(visit: &Visit, names: &[&str]) -> Markup {
    let chosen = visit.client.caller().project.as_str();
    html! {
        @if names.len() > 1 {
            form.row method="post" action="/team/choice" {
                label { "Show only, and create in "
                    select name="project" {
                        option value="" { "all projects" }
                        @for name in names { option selected[*name == chosen] { (name) } }
                    }
                }
                button { "Choose" }
                @if chosen.is_empty() { span.muted { "New work goes to " code { (visit.pass.rights().project()) } "." } }
            }
        }
    }
}

fn user_table(rights: &Rights, users: &[RecordOf<User>]) -> Markup {
    let rows = html! {
        @for user in users {
            @let path = path_of(User::NAME, &user.id);
            tr {
                th scope="row" { a href=(path) { (user.id) } }
                td { (parts::clipped(&user.spec.title, 60)) }
                td.prose { (user.spec.summary()) }
                td { @if rights.is_administrator { a href={ (path) "/delete" } aria-label={ "Remove " (user.id) } { "Remove" } } }
            }
        }
    };
    parts::table("Users", ["Name", "Title", "Roles", "Action"], rows)
}

/// When a key expires.
pub(crate) fn expiry(time_ms: Option<u64>) -> String {
    match time_ms.map(|time| time.saturating_sub(now_ms())) {
        None => "never".to_owned(),
        Some(0) => "expired".to_owned(),
        Some(left) => format!("in {}", parts::span(left)),
    }
}

/// What the page of a project adds.
pub(crate) async fn project(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let RecordOf::<Project> { id, spec, status, .. } = entry.record()?;
    let buckets = visit.client.in_project(&id).all::<Bucket>().await?;
    let list = |names: Vec<String>| if names.is_empty() { "none".into() } else { names.join(", ") };
    let facts = [
        ("Quota", spec.queue.to_string()),
        ("Budget", spec.budget.to_string()),
        ("Buckets", list(buckets.into_iter().map(|it| it.id).collect())),
        ("Folders", list(spec.folders.iter().map(|it| it.display().to_string()).collect())),
    ];
    page.body = html! {
        @if let Some(text) = &status.warning { p.notice.warning { (parts::sentence(text)) } }
        (card("What it may use", parts::facts(facts)))
    };
    Ok(())
}

/// What the page of a user adds.
pub(crate) async fn user(_: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let RecordOf::<User> { spec, .. } = entry.record()?;
    page.body =
        html! { p.lead { @if !spec.title.is_empty() { (spec.title) ": " } (spec.summary()) } };
    Ok(())
}

fn key_table(keys: &[RecordOf<Key>]) -> Markup {
    let rows = html! {
        @for key in keys {
            tr {
                th scope="row" { (key.name) }
                td { code { (key.id) } }
                td { (key.spec.user) }
                td { (expiry(key.spec.expires_ms)) }
                td {
                    @if let Some(endpoint) = &key.spec.endpoint { "only endpoint " (endpoint) @if key.spec.rate.is_some() { ", " } }
                    @if let Some(rate) = key.spec.rate { (rate) " requests/s" }
                }
                td { a href={ (path_of(Key::NAME, &key.id)) "/delete" } aria-label={ "Revoke " (key.name) } { "Revoke" } }
            }
        }
    };
    parts::table("Keys", ["Label", "Id", "User", "Expires", "Limits", "Action"], rows)
}

fn key_form(rights: &Rights, users: &[RecordOf<User>]) -> Markup {
    html! {
        form.card method="post" action="/team/keys" {
            h2 { "New key" }
            label { "Label" input name="label" required placeholder="laptop"; }
            @if rights.is_administrator {
                label { "Its user"
                    select name="user" { @for user in users { option selected[user.id == rights.caller.user] { (user.id) } } }
                }
            }
            label { "Expires after" input name="expires" placeholder="90d"; }
            label { "Only for this endpoint" input name="endpoint" placeholder="no limit"; }
            label { "Most requests per second" input name="rate" type="number" min="1" placeholder="no limit"; }
            button.primary { "Create key" }
        }
    }
}

fn user_form(visit: &Visit, projects: &[&str]) -> Markup {
    html! {
        form.card method="post" action="/team/users" {
            h2 { "Add a user, or change a role" }
            label { "Name of the user" input name="name" required; }
            label { "Role"
                select name="role" {
                    @for role in [Role::Viewer, Role::Member, Role::Approver] { option { (role) } }
                    option value="none" { "none" }
                    option value="administrator" { "administrator of the cluster" }
                    option value="no-administrator" { "no longer administrator" }
                }
            }
            label { "In the project" select name="project" { @for name in projects { option { (name) } } } }
            @if !visit.options.openid.roles.is_empty() {
                p.muted { "Users who sign in with OpenID Connect get the roles of their groups again at each sign-in." }
            }
            button { "Save user" }
        }
    }
}

fn project_form() -> Markup {
    html! {
        form.card method="post" action="/team/projects" {
            h2 { "New project" }
            label { "Name of the project" input name="name" required; }
            label { "Description" input name="description"; }
            p.muted { code { "cluster project set" } " gives it folders, buckets, quotas and a budget." }
            button { "Create project" }
        }
    }
}

/// The page after a form. `done`: what it shows once, if anything.
async fn answer(visit: &Visit, done: Result<Option<Markup>>) -> Result<Response> {
    Ok(match done {
        Ok(None) => Redirect::to(TEAM_PATH).into_response(),
        Ok(Some(notice)) => render(visit, notice).await?.into_response(),
        Err(Problem { status, message }) => {
            Page { status, ..render(visit, parts::mistake(&message)).await? }.into_response()
        }
    })
}

fn required(form: &Fields, name: &str) -> Result<Name> {
    field(form, name)?.ok_or_else(|| Problem::invalid(format!("expected a {name}")))
}

pub(crate) async fn create_key(visit: Visit, form: Bytes) -> Result<Response> {
    let (form, rights) = (Fields::parse(&form), visit.pass.rights());
    let done = async {
        let life = field::<Span>(&form, "expires")?;
        if life > Some(KEY_LIFE) && !rights.is_administrator {
            return Err(Problem::invalid(
                "a key can last at most 90d: ask an administrator for a longer one",
            ));
        }
        // By default, it does not outlive the key of this session.
        let last = rights.expires_ms.filter(|_| life.is_none() && !rights.is_administrator);
        let end = now_ms().saturating_add(life.unwrap_or(KEY_LIFE).as_millis());
        let spec = KeySpec {
            user: form.get("user").unwrap_or_default().to_owned(),
            expires_ms: Some(end.min(last.unwrap_or(u64::MAX))),
            endpoint: field(&form, "endpoint")?,
            rate: field(&form, "rate")?,
            project: None,
        };
        let (_, text) = visit.client.create_key(required(&form, "label")?, &spec).await?;
        Ok(Some(html! {
            section.card role="status" {
                h2 { "Your new key" }
                p.row { code #key { (text.reveal()) } button type="button" data-copy { "Copy" } }
                p.muted { "Save it now: it cannot be shown again. " code { "cluster login HOST:PORT --ca ca.pem" } " asks for it." }
            }
        }))
    };
    answer(&visit, done.await).await
}

pub(crate) async fn set_user(visit: Visit, form: Bytes) -> Result<Response> {
    let form = Fields::parse(&form);
    let done = async {
        let name = required(&form, "name")?;
        let (mut spec, expected) = match visit.client.record::<User>(name.as_str()).await {
            Ok(user) => (user.spec, Expected::Revision(user.revision)),
            Err(ClientError::NotFound(_)) => (UserSpec::default(), Expected::Absent),
            Err(error) => return Err(Problem::from(error)),
        };
        match form.get("role").unwrap_or_default() {
            "administrator" => spec.is_administrator = true,
            "no-administrator" => spec.is_administrator = false,
            "none" => {
                spec.roles.remove(required(&form, "project")?.as_str());
            }
            role => {
                let role = role.parse::<Role>().map_err(Problem::invalid)?;
                spec.roles.insert(required(&form, "project")?.to_string(), role);
            }
        }
        visit.client.apply::<User>(name, &spec, Default::default(), expected).await?;
        Ok(None)
    };
    answer(&visit, done.await).await
}

pub(crate) async fn add_project(visit: Visit, form: Bytes) -> Result<Response> {
    let form = Fields::parse(&form);
    let done = async {
        let description = form.get("description").unwrap_or_default().to_owned();
        let (name, spec) =
            (required(&form, "name")?, ProjectSpec { description, ..ProjectSpec::default() });
        visit.client.apply::<Project>(name, &spec, Default::default(), Expected::Absent).await?;
        Ok::<_, Problem>(None)
    };
    answer(&visit, done.await).await
}

/// Keeps the chosen project in this browser.
pub(crate) async fn choose(visit: Visit, form: Bytes) -> Result<Response> {
    let project =
        field::<Name>(&Fields::parse(&form), "project")?.map(String::from).unwrap_or_default();
    let seconds = if project.is_empty() { 0 } else { session::SESSION_SECONDS };
    let cookie = session::cookie(&visit.options, (session::CHOICE, "/"), &project, seconds);
    Ok(([(header::SET_COOKIE, cookie)], Redirect::to(TEAM_PATH)).into_response())
}
