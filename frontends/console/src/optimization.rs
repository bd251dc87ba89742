//! The picture of an optimisation: the model before and after, and the log of its command.

use api::records::KIND_MODEL;
use api::shown;
use api::spec::command::KIND_COMMAND;
use client::Entry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::optimization::{Optimization, OptimizationSpec, OptimizationStatus};
use maud::{Markup, html};

use crate::logs;
use crate::page::{Page, Result};
use crate::parts::{self, card, path_of};
use crate::visit::Visit;

pub(crate) async fn pictures(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let RecordOf::<Optimization> { spec, status, .. } = entry.record()?;
    page.body = html! {
        @if !status.metrics.is_empty() {
            (figures(&spec, &status))
            (card("Before and after", bars(&status)))
        }
        (card("Models", places(&spec, &status)))
    };
    let Some(command) = &status.command else { return Ok(()) };
    let of = logs::status_of(visit, command).await?.unwrap_or_default();
    let link = html! { a.button href=(path_of(KIND_COMMAND, command.as_str())) { "Process" } };
    page.actions = html! { (link) (page.actions) };
    let own = page.command.clone();
    logs::viewer(visit, command.as_str(), &of, page)?;
    page.command = own;
    Ok(())
}

fn figures(spec: &OptimizationSpec, status: &OptimizationStatus) -> Markup {
    let (found, asked) = (|name: &str| status.metrics.get(name).copied(), spec.demands);
    let percent = |share: Option<f64>| format!("{} %", (1e3 * share.unwrap_or(0.0)).floor() / 10.0);
    let speed = format!("at least {} is needed", asked.speedup.unwrap_or(0.0));
    let rows = found("rows").unwrap_or(0.0);
    let same = format!("of {rows}; at least {} is needed", percent(asked.agreement));
    let tolerance = format!("of the range; the tolerance is {}", asked.tolerance.unwrap_or(0.0));
    html! {
        .figures {
            @if let Some(it) = found("speedup") { (parts::figure("Speed", format!("{it:.1} ×"), &speed)) }
            (parts::figure("Same answers", percent(found("agreement")), &same))
            @if let Some(it) = found("difference") { (parts::figure("Largest difference", format!("{it:.1e}"), &tolerance)) }
        }
    }
}

fn bars(status: &OptimizationStatus) -> Markup {
    html! {
        .pairs {
            @for (what, old, new) in status.compared() {
                section {
                    h3 { (what) }
                    @for (side, value) in [("Original", old), ("Optimised", new)] {
                        label class=(side.to_lowercase()) {
                            span.muted { (side) }
                            progress value=(value) max=(old.max(new).max(f64::MIN_POSITIVE)) {}
                            span { (shown::metric(value)) }
                        }
                    }
                }
            }
        }
    }
}

fn places(spec: &OptimizationSpec, status: &OptimizationStatus) -> Markup {
    let version = |id: &str| html! { a href=(path_of(KIND_MODEL, id)) { (id) } };
    let (original, result) = match &spec.compilation {
        Some(job) => {
            let archive = job.request["InputConfig"]["S3Uri"].as_str().unwrap_or_default();
            (html! { (archive) }, html! { (job.output) })
        }
        None => (version(&spec.model), status.version.as_deref().map_or(html! { "none" }, version)),
    };
    let data = if spec.data.is_empty() { "random inputs" } else { &spec.data };
    parts::facts([
        ("Original", original),
        ("Optimised", result),
        ("Verified with", html! { (data) }),
    ])
}
