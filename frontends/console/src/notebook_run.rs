//! Serves the rendered output of `cluster run NOTEBOOK.ipynb`.

use api::WorkloadSpec;
use api::records::KIND_WORKLOAD;
use axum::extract::Path;
use axum::response::Response;
use coordinator_core::kinds::run::Run;
use maud::{Html, html};
use store::SAVED_OUTPUT;

use crate::context::RequestContext;
use crate::page::{PageError, Result};
use crate::parts::encode_segment;

/// Returns the path of the rendered HTML among a command's saved files, if the command runs a
/// notebook.
fn rendered_notebook_path(spec: &WorkloadSpec) -> Option<String> {
    let WorkloadSpec::Command(command) = spec else { return None };
    let stem = command.notebook()?.rsplit('/').next()?.strip_suffix(".ipynb")?;
    Some(format!("{SAVED_OUTPUT}/{stem}.html"))
}

/// Renders the link to the notebook on a run's page.
pub(crate) fn button(run: &Run) -> Html {
    let runs_notebook =
        run.workload.as_ref().is_some_and(|(spec, _)| rendered_notebook_path(spec).is_some());
    html! {
        @if runs_notebook && run.phase.is_terminal() {
            a.button.primary href={ "/notebook-runs/" (encode_segment(&run.id)) } { "Read the notebook" }
        }
    }
}

pub(crate) async fn show(context: RequestContext, Path(id): Path<String>) -> Result<Response> {
    let workload = context.client.workload(KIND_WORKLOAD, &format!("@{id}")).await?;
    let not_found_error = || {
        PageError::not_found(format!(
            "`{}` produced no rendered notebook; see its log for the cause, and its artifacts for the cells that ran",
            workload.id
        ))
    };

    let path = rendered_notebook_path(&workload.spec).ok_or_else(not_found_error)?;
    crate::monitor::serve_saved_html(&context, &workload.id, &path)
        .await?
        .ok_or_else(not_found_error)
}
