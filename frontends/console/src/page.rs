//! The layout shared by all console pages, and error pages.

use std::fmt::Display;
use std::str::FromStr;

use api::ExitClass;
use api::caller::Caller;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use client::ClientError;
use coordinator_core::kinds;
use gate::AccessError;
use maud::{DOCTYPE, Html, html};
use store::StoreError;

use crate::assets;
use crate::context::FormFields;

/// The navigation links, in workflow order: data, training, models, serving, monitoring.
const SECTIONS: [(&str, &str); 13] = [
    ("/", "Overview"),
    ("/data", "Data"),
    ("/records/notebook", "Notebooks"),
    ("/records/flow", "Flows"),
    ("/runs", "Runs"),
    ("/records/experiment", "Experiments"),
    ("/records/tuning", "Tuning"),
    ("/records/pipeline", "Pipelines"),
    ("/records/model", "Models"),
    ("/records/endpoint", "Endpoints"),
    ("/records/monitor", "Monitors"),
    ("/records/alarm", "Alarms"),
    ("/records", "More"),
];

tokio::task_local! {
    /// The signed-in caller of the current request.
    pub(crate) static SIGNED_IN: Caller;
}

/// The content of a console page, which is wrapped in the shared layout when it becomes a response.
pub(crate) struct Page {
    pub(crate) status: StatusCode,
    pub(crate) title: String,
    /// The path of the navigation section to highlight.
    pub(crate) section: String,
    /// Markup shown next to the title, such as a state.
    pub(crate) title_badge: Html,
    /// Links and buttons at the end of the title row.
    pub(crate) actions: Html,
    pub(crate) body: Html,
    /// The arguments of the equivalent `cluster` command.
    pub(crate) command: Vec<String>,
    /// Whether the browser refreshes the page while it is visible. Only changed elements are
    /// replaced, and never those inside `data-keep`.
    pub(crate) is_live: bool,
    /// Additional stylesheets and scripts.
    pub(crate) assets: Vec<&'static str>,
}

impl Page {
    pub(crate) fn new(title: impl Into<String>, body: Html) -> Self {
        let (section, title_badge, actions, command, assets) = Default::default();
        Self {
            status: StatusCode::OK,
            title: title.into(),
            section,
            title_badge,
            actions,
            body,
            command,
            is_live: false,
            assets,
        }
    }

    /// Sets the navigation section and the equivalent CLI command.
    pub(crate) fn with_section_and_command<W: ToString>(
        self,
        section: &str,
        command: impl IntoIterator<Item = W>,
    ) -> Self {
        Self {
            section: section.to_owned(),
            command: command.into_iter().map(|word| word.to_string()).collect(),
            ..self
        }
    }

    fn render_nav_bar(&self) -> Html {
        let has_nav_link = SECTIONS.iter().any(|(path, _)| *path == self.section);
        let current_section =
            if has_nav_link || self.section.is_empty() { &self.section } else { "/records" };
        let caller = SIGNED_IN.try_with(Caller::clone).ok();

        html! {
            header.bar {
                a.brand href="/" { img src=(assets::asset_url("icon.svg")) alt="" width="22" height="22"; "Cohort" }
                @if caller.is_some() {
                    nav aria-label="Sections" {
                        @for (path, name) in SECTIONS { a href=(path) aria-current=[(path == current_section).then_some("page")] { (name) } }
                    }
                }
                .tools {
                    button.quiet #theme type="button" { "Theme" }
                    @if let Some(Caller { user, project, .. }) = &caller {
                        a #who href=(TEAM_PATH) {
                            @if user.is_empty() { "Team" } @else { (api::display::truncate(user, 20)) }
                            @if !project.is_empty() { " · " (api::display::truncate(project, 20)) }
                        }
                        form method="post" action="/sign-out" { button.quiet { "Sign out" } }
                    }
                }
            }
        }
    }
}

impl IntoResponse for Page {
    fn into_response(self) -> Response {
        let asset_names =
            || ["console.css", "console.js"].into_iter().chain(self.assets.iter().copied());
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (self.title) " · Cohort" }
                    link rel="icon" href=(assets::asset_url("icon.svg"));
                    script src=(assets::asset_url("theme.js")) {}
                    @for name in asset_names() {
                        @if name.ends_with(".css") { link rel="stylesheet" href=(assets::asset_url(name)); }
                        @else { script defer src=(assets::asset_url(name)) {} }
                    }
                }
                body {
                    a.skip href="#main" { "Skip to the content" }
                    (self.render_nav_bar())
                    p.notice.warning #stale role="status" hidden {}
                    main #main data-live[self.is_live] {
                        .heading { h1 { (self.title) } (self.title_badge) .actions { (self.actions) } }
                        (self.body)
                        @if !self.command.is_empty() {
                            footer.command {
                                span.muted { "On the command line" }
                                code { (format_command_line(&self.command)) }
                                button.quiet type="button" data-copy { "Copy" }
                            }
                        }
                    }
                }
            }
        };

        (self.status, axum::response::Html(page.into_string())).into_response()
    }
}

/// Formats a `cluster` command, quoted so that a shell parses it back into `words`.
pub(crate) fn format_command_line(words: &[String]) -> String {
    words.iter().fold("cluster".to_owned(), |line, word| line + " " + &shell_quote(word))
}

/// Quotes a word for the shell. Control characters are escaped, because a terminal acts on them
/// when pasted, even inside quotes.
pub(crate) fn shell_quote(word: &str) -> String {
    match shlex::try_quote(word) {
        Ok(quoted) if !word.contains(char::is_control) => quoted.into_owned(),
        _ => format!("$'{}'", word.as_bytes().escape_ascii().to_string().replace(r"\'", r"\x27")),
    }
}

/// An error that is rendered as an HTML page.
#[derive(Debug)]
pub(crate) struct PageError {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
}

pub(crate) type Result<T, E = PageError> = std::result::Result<T, E>;

impl PageError {
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self { status: StatusCode::BAD_REQUEST, message: message.into() }
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self { status: StatusCode::NOT_FOUND, message: message.into() }
    }
}

impl From<ClientError> for PageError {
    fn from(error: ClientError) -> Self {
        let status = match error {
            ClientError::NotFound(_) => StatusCode::NOT_FOUND,
            ClientError::Exists(_) | ClientError::Conflict(_) => StatusCode::CONFLICT,
            ClientError::Invalid(_) => StatusCode::BAD_REQUEST,
            ClientError::Denied(_) => StatusCode::FORBIDDEN,
            ClientError::Protocol(_) => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self { status, message: error.to_string() }
    }
}

impl From<requests::RequestError> for PageError {
    fn from(requests::RequestError { class, message, hint }: requests::RequestError) -> Self {
        let status = match class {
            ExitClass::Usage | ExitClass::NotFound => StatusCode::BAD_REQUEST,
            ExitClass::Conflict => StatusCode::CONFLICT,
            ExitClass::Denied => StatusCode::FORBIDDEN,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        let hint = hint.map(|hint| format!("; {hint}")).unwrap_or_default();
        Self { status, message: message + &hint }
    }
}

impl From<AccessError> for PageError {
    fn from(AccessError { status, message }: AccessError) -> Self {
        Self { status, message }
    }
}

impl From<StoreError> for PageError {
    fn from(error: StoreError) -> Self {
        let status = if error.is_not_found() {
            StatusCode::NOT_FOUND
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        };
        Self { status, message: error.to_string() }
    }
}

impl From<serde_json::Error> for PageError {
    fn from(error: serde_json::Error) -> Self {
        ClientError::Protocol(error.to_string()).into()
    }
}

impl IntoResponse for PageError {
    fn into_response(self) -> Response {
        let title = match self.status {
            StatusCode::NOT_FOUND => "Not found",
            StatusCode::FORBIDDEN => "Not allowed",
            status if status.is_client_error() => "Invalid request",
            _ => "The cluster cannot respond",
        };

        let body = html! {
            (crate::parts::error_notice(&self.message))
            @if let Some(id) = gateway::RequestId::current() { p.muted { "Request " (id.to_string()) } }
            p { a href="/" { "Back to the overview" } }
        };
        Page { status: self.status, ..Page::new(title, body) }.into_response()
    }
}

pub(crate) fn find_kind(kind: &str) -> Result<&'static dyn kinds::AnyKind> {
    kinds::by_name(kind)
        .ok_or_else(|| PageError::not_found(format!("there is no kind `{kind:.80}`")))
}

pub(crate) const TEAM_PATH: &str = "/team";

/// Parses a form field. Returns `None` if it is missing or blank.
pub(crate) fn parse_field<T: FromStr<Err: Display>>(
    form: &FormFields,
    name: &str,
) -> Result<Option<T>> {
    let Some(text) = form.get(name).map(str::trim).filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let parse_error = |error: T::Err| PageError::invalid(format!("{name}: {error}"));
    text.parse().map(Some).map_err(parse_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_round_trips_through_shell_quoting() {
        let words = ["jobs", "--filter", "name = '$(a)`b`;!'"].map(String::from);
        assert_eq!(shlex::split(&format_command_line(&words)).expect("words")[1..], words);
        assert_eq!(format_command_line(&["a\x03'\\\n".into()]), r"cluster $'a\x03\x27\\\n'");
    }
}
