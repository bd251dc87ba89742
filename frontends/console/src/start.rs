//! Forms that start work. Each form posts to its own URL and redirects to the page of the new
//! record.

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
use maud::{Html, html};

use crate::context::{FormFields, RequestContext};
use crate::page::{Page, PageError, Result, parse_field};
use crate::parts;

/// Renders a form, with the error from the previous submission, if any.
fn render_form(fields: Html, error: Option<&str>, submit_label: &str, cancel_url: &str) -> Html {
    html! {
        form.card.start method="post" {
            @if let Some(error) = error { (parts::error_notice(error)) }
            (fields)
            (parts::idempotency_field())
            p.row { button.primary { (submit_label) } a.button href=(cancel_url) { "Cancel" } }
        }
    }
}

/// Redirects to the new record's path on success, or shows the form again with the error.
fn redirect_or_show_error(
    result: Result<String>,
    render_page: impl FnOnce(&str) -> Page,
) -> Response {
    match result {
        Ok(path) => Redirect::to(&path).into_response(),
        Err(PageError { status, message }) => {
            // Errors can mention the CLI's `--set` flag, which the form does not have.
            let message = message.replace(" with --set", "").replace("--set ", "");
            Page { status, ..render_page(&message) }.into_response()
        }
    }
}

/// Parses a required name field.
fn required_name(form: &FormFields, key: &str) -> Result<Name> {
    parse_field(form, key)?.ok_or_else(|| PageError::invalid(format!("{key}: expected a name")))
}

/// Rejects a nonexistent local path, if the workers run on this machine. Only administrators get
/// this check, because it reveals which files exist.
fn check_path_exists(context: &RequestContext, key: &str, uri: &str) -> Result<()> {
    let may_check_files =
        context.is_single_host_cluster() && context.authorization.permissions().is_administrator;
    match uri.strip_prefix("file://").filter(|path| may_check_files && !Path::new(path).exists()) {
        Some(path) => Err(PageError::invalid(format!(
            "{key}: `{path}` does not exist: expected a file or folder on the workers, or `s3://bucket/key`"
        ))),
        None => Ok(()),
    }
}

/// Parses a form field as an enum variant.
fn parse_choice<T: serde::de::DeserializeOwned>(form: &FormFields, key: &str) -> Result<Option<T>> {
    let variant = form.get(key).map(|text| serde_json::from_value(text.into()));
    variant.transpose().map_err(|error| PageError::invalid(format!("{key}: {error}")))
}
