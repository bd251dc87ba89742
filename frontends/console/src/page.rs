//! The frame of every page, and errors as pages.

use std::fmt::Display;
use std::str::FromStr;

use api::ExitClass;
use api::caller::Caller;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use client::ClientError;
use coordinator_core::kinds;
use gate::Refused;
use maud::{DOCTYPE, Markup, html};
use store::StoreError;

use crate::assets;
use crate::visit::Fields;

/// The links at the top, in the order of the work: data, training, models, serving, monitoring.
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
    /// For whom the pages of this request are made.
    pub(crate) static SIGNED_IN: Caller;
}

/// A page.
pub(crate) struct Page {
    pub(crate) status: StatusCode,
    pub(crate) title: String,
    /// The path of the section to which it belongs.
    pub(crate) section: String,
    /// Stands beside the title, such as a state.
    pub(crate) beside: Markup,
    /// Links and buttons at the end of the title's line.
    pub(crate) actions: Markup,
    pub(crate) body: Markup,
    /// The words after `cluster` that show or do the same.
    pub(crate) command: Vec<String>,
    /// Whether it is fetched again while it is visible. Only what differs is replaced, and nothing in `data-keep`.
    pub(crate) is_live: bool,
    /// Further styles and scripts.
    pub(crate) assets: Vec<&'static str>,
}

impl Page {
    pub(crate) fn new(title: impl Into<String>, body: Markup) -> Self {
        let (section, beside, actions, command, assets) = Default::default();
        Self {
            status: StatusCode::OK,
            title: title.into(),
            section,
            beside,
            actions,
            body,
            command,
            is_live: false,
            assets,
        }
    }

    /// Sets its section and its command.
    pub(crate) fn placed<W: ToString>(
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

    fn bar(&self) -> Markup {
        let is_named = SECTIONS.iter().any(|(path, _)| *path == self.section);
        let current = if is_named || self.section.is_empty() { &self.section } else { "/records" };
        let caller = SIGNED_IN.try_with(Caller::clone).ok();
        html! {
            header.bar {
                a.brand href="/" { img src=(assets::url("icon.svg")) alt="" width="22" height="22"; "Cohort" }
                @if caller.is_some() {
                    nav aria-label="Sections" {
                        @for (path, name) in SECTIONS { a href=(path) aria-current=[(path == current).then_some("page")] { (name) } }
                    }
                }
                .tools {
                    button.quiet #theme type="button" { "Theme" }
                    @if let Some(Caller { user, project, .. }) = &caller {
                        a #who href=(TEAM_PATH) {
                            @if user.is_empty() { "Team" } @else { (api::shown::clip(user, 20)) }
                            @if !project.is_empty() { " · " (api::shown::clip(project, 20)) }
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
        let all = || ["console.css", "console.js"].into_iter().chain(self.assets.iter().copied());
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (self.title) " · Cohort" }
                    link rel="icon" href=(assets::url("icon.svg"));
                    script src=(assets::url("theme.js")) {}
                    @for name in all() {
                        @if name.ends_with(".css") { link rel="stylesheet" href=(assets::url(name)); }
                        @else { script defer src=(assets::url(name)) {} }
                    }
                }
                body {
                    a.skip href="#main" { "Skip to the content" }
                    (self.bar())
                    p.notice.warning #stale role="status" hidden {}
                    main #main data-live[self.is_live] {
                        .heading { h1 { (self.title) } (self.beside) .actions { (self.actions) } }
                        (self.body)
                        @if !self.command.is_empty() {
                            footer.command {
                                span.muted { "On the command line" }
                                code { (command_line(&self.command)) }
                                button.quiet type="button" data-copy { "Copy" }
                            }
                        }
                    }
                }
            }
        };
        (self.status, Html(page.into_string())).into_response()
    }
}

/// A command that a shell reads as these words, whatever they contain.
pub(crate) fn command_line(words: &[String]) -> String {
    words.iter().fold("cluster".to_owned(), |line, word| line + " " + &quoted(word))
}

/// A terminal acts on pasted control characters even between quotes, so they are written as escapes.
pub(crate) fn quoted(word: &str) -> String {
    match shlex::try_quote(word) {
        Ok(quoted) if !word.contains(char::is_control) => quoted.into_owned(),
        _ => format!("$'{}'", word.as_bytes().escape_ascii().to_string().replace(r"\'", r"\x27")),
    }
}

/// Why there is no page.
#[derive(Debug)]
pub(crate) struct Problem {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
}

pub(crate) type Result<T, E = Problem> = std::result::Result<T, E>;

impl Problem {
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self { status: StatusCode::BAD_REQUEST, message: message.into() }
    }

    pub(crate) fn missing(message: impl Into<String>) -> Self {
        Self { status: StatusCode::NOT_FOUND, message: message.into() }
    }
}

impl From<ClientError> for Problem {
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

impl From<requests::Error> for Problem {
    fn from(requests::Error { class, message, hint }: requests::Error) -> Self {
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

impl From<Refused> for Problem {
    fn from(Refused { status, message }: Refused) -> Self {
        Self { status, message }
    }
}

impl From<StoreError> for Problem {
    fn from(error: StoreError) -> Self {
        let status = if error.is_not_found() {
            StatusCode::NOT_FOUND
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        };
        Self { status, message: error.to_string() }
    }
}

impl From<serde_json::Error> for Problem {
    fn from(error: serde_json::Error) -> Self {
        ClientError::Protocol(error.to_string()).into()
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let title = match self.status {
            StatusCode::NOT_FOUND => "Not found",
            StatusCode::FORBIDDEN => "Not allowed",
            status if status.is_client_error() => "That is not possible",
            _ => "The cluster cannot answer",
        };
        let body = html! {
            (crate::parts::mistake(&self.message))
            @if let Some(id) = gateway::RequestId::current() { p.muted { "Request " (id.to_string()) } }
            p { a href="/" { "Back to the overview" } }
        };
        Page { status: self.status, ..Page::new(title, body) }.into_response()
    }
}

pub(crate) fn check_kind(kind: &str) -> Result<&'static dyn kinds::AnyKind> {
    kinds::named(kind).ok_or_else(|| Problem::missing(format!("there is no kind `{kind:.80}`")))
}

pub(crate) const TEAM_PATH: &str = "/team";

/// The value of a field, unless it is empty.
pub(crate) fn field<T: FromStr<Err: Display>>(form: &Fields, name: &str) -> Result<Option<T>> {
    let Some(text) = form.get(name).map(str::trim).filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let invalid = |error: T::Err| Problem::invalid(format!("{name}: {error}"));
    text.parse().map(Some).map_err(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_command_as_its_words() {
        let words = ["jobs", "--filter", "name = '$(a)`b`;!'"].map(String::from);
        assert_eq!(shlex::split(&command_line(&words)).expect("words")[1..], words);
        assert_eq!(command_line(&["a\x03'\\\n".into()]), r"cluster $'a\x03\x27\\\n'");
    }
}
