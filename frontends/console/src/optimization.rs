//! The page for a model optimisation: metrics before and after, and the log of the process that ran
//! it.

use api::display;
use api::records::KIND_MODEL;
use api::spec::command::KIND_COMMAND;
use client::ListEntry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::optimization::{Optimization, OptimizationSpec, OptimizationStatus};
use maud::{Html, html};

use crate::context::RequestContext;
use crate::logs;
use crate::page::{Page, Result};
use crate::parts::{self, card, record_path};

pub(crate) async fn fill_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let RecordOf::<Optimization> { spec, status, .. } = entry.record()?;
    page.body = html! {
        @if !status.metrics.is_empty() {
            (render_summary(&spec, &status))
            (card("Before and after", render_comparison(&status)))
        }
        (card("Models", render_model_locations(&spec, &status)))
    };

    let Some(command) = &status.command else { return Ok(()) };
    let command_status = logs::command_status(context, command).await?.unwrap_or_default();
    let link = html! { a.button href=(record_path(KIND_COMMAND, command.as_str())) { "Process" } };
    page.actions = html! { (link) (page.actions) };

    // `add_viewer` replaces the CLI command that the page shows, so restore it afterwards.
    let page_command = page.command.clone();
    logs::add_viewer(context, command.as_str(), &command_status, page)?;
    page.command = page_command;
    Ok(())
}

fn render_summary(spec: &OptimizationSpec, status: &OptimizationStatus) -> Html {
    let metric = |name: &str| status.metrics.get(name).copied();
    let requirements = spec.criteria;
    let percent =
        |fraction: Option<f64>| format!("{} %", (1e3 * fraction.unwrap_or(0.0)).floor() / 10.0);
    let speed_note = format!("at least {} is needed", requirements.speedup.unwrap_or(0.0));
    let rows = metric("rows").unwrap_or(0.0);
    let agreement_note =
        format!("of {rows}; at least {} is needed", percent(requirements.agreement));
    let tolerance_note =
        format!("of the range; the tolerance is {}", requirements.tolerance.unwrap_or(0.0));

    html! {
        .figures {
            @if let Some(speedup) = metric("speedup") { (parts::stat_tile("Speed", format!("{speedup:.1} ×"), &speed_note)) }
            (parts::stat_tile("Matching predictions", percent(metric("agreement")), &agreement_note))
            @if let Some(difference) = metric("difference") { (parts::stat_tile("Largest difference", format!("{difference:.1e}"), &tolerance_note)) }
        }
    }
}

fn render_comparison(status: &OptimizationStatus) -> Html {
    html! {
        .pairs {
            @for (metric_name, old, new) in status.metric_comparisons() {
                section {
                    h3 { (metric_name) }
                    @for (side, value) in [("Original", old), ("Optimised", new)] {
                        label class=(side.to_lowercase()) {
                            span.muted { (side) }
                            progress value=(value) max=(old.max(new).max(f64::MIN_POSITIVE)) {}
                            span { (display::format_metric(value)) }
                        }
                    }
                }
            }
        }
    }
}

fn render_model_locations(spec: &OptimizationSpec, status: &OptimizationStatus) -> Html {
    let version_link = |id: &str| html! { a href=(record_path(KIND_MODEL, id)) { (id) } };
    let (original, result) = match &spec.compilation {
        Some(job) => {
            let archive = job.request["InputConfig"]["S3Uri"].as_str().unwrap_or_default();
            (html! { (archive) }, html! { (job.output) })
        }
        None => (
            version_link(&spec.model),
            status.version.as_deref().map_or(html! { "none" }, version_link),
        ),
    };

    let data = if spec.data.is_empty() { "random inputs" } else { &spec.data };
    parts::definition_list([
        ("Original", original),
        ("Optimised", result),
        ("Verified with", html! { (data) }),
    ])
}
