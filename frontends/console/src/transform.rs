//! The page for a batch transform: its progress, processes and log.

use api::display;
use api::records::{JobStatus, Phase};
use api::spec::command::KIND_COMMAND;
use client::ListEntry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::transform::{Transform, TransformStatus};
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
    let RecordOf::<Transform> { spec, status, id, .. } = entry.record()?;
    let locations = [("Data", &spec.batch.data), ("Output", &spec.batch.output)];
    let files = card("Files", parts::definition_list(locations));
    let warnings = parts::warnings(status.warnings.iter().chain(&status.warning));
    page.body = html! { (warnings) (files) };

    let Some(command) = &status.command else { return Ok(()) };
    let command_status = logs::command_status(context, command).await?.unwrap_or_default();
    page.body = html! {
        (warnings)
        @if matches!(status.phase, Phase::Stopped | Phase::Failed) {
            p.notice { "The answers so far are saved. " code { "cluster resume " (id) } " continues with the rest." }
        }
        (render_stats(&status, &command_status))
        (files)
        @if command_status.progress.len() > 1 { (card("Instances", render_instances(&command_status))) }
    };

    let link =
        html! { a.button href=(record_path(KIND_COMMAND, command.as_str())) { "Processes" } };
    page.actions = html! { (link) (page.actions) };

    // `add_viewer` replaces the CLI command that the page shows, so restore it afterwards.
    let page_command = page.command.clone();
    logs::add_viewer(context, command.as_str(), &command_status, page)?;
    page.command = page_command;
    Ok(())
}

fn render_stats(status: &TransformStatus, command_status: &JobStatus) -> Html {
    let TransformStatus { records, bytes, total_bytes, total_files, .. } = *status;
    let percent = match status.phase {
        Phase::Succeeded => 100,
        _ => (u128::from(bytes) * 100 / u128::from(total_bytes.max(1))).min(99),
    };
    let progress_bar = html! { progress aria-label="Data processed" value=(percent) max="100" {} " " (percent) " %" };
    let size_note = format!(
        "of {} in {}",
        display::format_bytes(total_bytes),
        api::format_count(total_files, "file")
    );

    let running_ms =
        command_status.running_since_ms.map_or(0, |since| api::now_ms().saturating_sub(since));
    let elapsed_ms = command_status.elapsed_ms + running_ms;
    let remaining_ms = (bytes > 0 && status.phase == Phase::Running)
        .then(|| elapsed_ms as f64 * total_bytes.saturating_sub(bytes) as f64 / bytes as f64);
    let note = match (remaining_ms, status.restarts) {
        (Some(remaining_ms), _) => {
            format!("about {} left", parts::format_duration(remaining_ms as u64))
        }
        (None, 0) => String::new(),
        (None, restarts) => format!("with {}", api::format_count(restarts, "restart")),
    };
    let speed = format!("{:.1} per second", records as f64 * 1e3 / elapsed_ms.max(1) as f64);

    html! {
        .figures {
            (parts::stat_tile("Progress", progress_bar, &size_note))
            (parts::stat_tile("Records", records, &speed))
            (parts::stat_tile("Time", parts::format_duration(elapsed_ms), &note))
        }
    }
}

fn render_instances(command_status: &JobStatus) -> Html {
    let rows = html! {
        @for (rank, progress) in command_status.progress.iter().enumerate() {
            tr {
                th scope="row" { (rank) }
                td { (parts::state_badge(if progress.is_finished { Phase::Succeeded } else { command_status.phase })) }
                td { (progress.records) }
                td { (display::format_bytes(progress.bytes)) }
            }
        }
    };
    parts::table("Instances", ["Rank", "State", "Records", "Data"], rows)
}
