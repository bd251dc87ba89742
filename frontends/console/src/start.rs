//! The forms that start work. Each is sent to its own address, and leads to the page of what it has started.

mod inputs;
pub(crate) mod job;
pub(crate) mod monitor;
pub(crate) mod pipeline;
mod search;
pub(crate) mod train;
pub(crate) mod version;

use std::path::Path;

use api::Name;
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Markup, html};

use crate::page::{Page, Problem, Result, field};
use crate::parts;
use crate::visit::{Fields, Visit};

/// A form, with the reason why it was refused. `back`: where Cancel leads.
fn form(fields: Markup, mistake: Option<&str>, verb: &str, back: &str) -> Markup {
    html! {
        form.card.start method="post" {
            @if let Some(mistake) = mistake { (parts::mistake(mistake)) }
            (fields)
            (parts::once())
            p.row { button.primary { (verb) } a.button href=(back) { "Cancel" } }
        }
    }
}

/// Leads to the path of what has started, or shows the form again.
fn answer(started: Result<String>, page: impl FnOnce(&str) -> Page) -> Response {
    match started {
        Ok(path) => Redirect::to(&path).into_response(),
        Err(Problem { status, message }) => {
            // The form has no such option.
            let message = message.replace(" with --set", "").replace("--set ", "");
            Page { status, ..page(&message) }.into_response()
        }
    }
}

/// A name that the form must have.
fn name(form: &Fields, key: &str) -> Result<Name> {
    field(form, key)?.ok_or_else(|| Problem::invalid(format!("{key}: expected a name")))
}

/// Refuses a path that does not exist, if the workers are on this machine. Only administrators learn about its files.
fn check_exists(visit: &Visit, key: &str, uri: &str) -> Result<()> {
    let may_look = visit.is_on_one_host() && visit.pass.rights().is_administrator;
    match uri.strip_prefix("file://").filter(|path| may_look && !Path::new(path).exists()) {
        Some(path) => Err(Problem::invalid(format!(
            "{key}: `{path}` does not exist: expected a file or folder of the workers, or `s3://bucket/key`"
        ))),
        None => Ok(()),
    }
}

/// The value of a field that names a variant of an enum.
fn choice<T: serde::de::DeserializeOwned>(form: &Fields, key: &str) -> Result<Option<T>> {
    let chosen = form.get(key).map(|text| serde_json::from_value(text.into()));
    chosen.transpose().map_err(|error| Problem::invalid(format!("{key}: {error}")))
}
