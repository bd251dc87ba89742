//! The result of `cluster run NOTEBOOK.ipynb`.

use api::Spec;
use api::records::KIND_WORKLOAD;
use axum::extract::Path;
use axum::response::Response;
use coordinator_core::kinds::run::Run;
use maud::{Markup, html};
use store::SAVED_OUTPUT;

use crate::page::{Problem, Result};
use crate::parts::segment;
use crate::visit::Visit;

/// The path of the page among the files that a command saves, if it runs a notebook.
fn page_of(spec: &Spec) -> Option<String> {
    let Spec::Command(command) = spec else { return None };
    let stem = command.notebook()?.rsplit('/').next()?.strip_suffix(".ipynb")?;
    Some(format!("{SAVED_OUTPUT}/{stem}.html"))
}

/// The link on the page of a run.
pub(crate) fn button(run: &Run) -> Markup {
    let has_one = run.workload.as_ref().is_some_and(|(spec, _)| page_of(spec).is_some());
    html! {
        @if has_one && run.phase.is_terminal() {
            a.button.primary href={ "/notebook-runs/" (segment(&run.id)) } { "Read the notebook" }
        }
    }
}

pub(crate) async fn show(visit: Visit, Path(id): Path<String>) -> Result<Response> {
    let found = visit.client.workload(KIND_WORKLOAD, &format!("@{id}")).await?;
    let missing = || {
        Problem::missing(format!(
            "`{}` has left no page of a notebook; its log says why, and its artifacts have the cells that have run",
            found.id
        ))
    };
    let path = page_of(&found.spec).ok_or_else(missing)?;
    crate::monitor::saved_page(&visit, &found.id, &path).await?.ok_or_else(missing)
}
