//! The pictures of a batch transform: its progress, its processes and their log.

use api::records::{JobStatus, Phase};
use api::shown;
use api::spec::command::KIND_COMMAND;
use client::Entry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::transform::{Transform, TransformStatus};
use maud::{Markup, html};

use crate::logs;
use crate::page::{Page, Result};
use crate::parts::{self, card, path_of};
use crate::visit::Visit;

pub(crate) async fn pictures(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let RecordOf::<Transform> { spec, status, id, .. } = entry.record()?;
    let places = [("Data", &spec.batch.data), ("Output", &spec.batch.output)];
    page.body = card("Files", parts::facts(places));
    let Some(command) = &status.command else { return Ok(()) };
    let of = logs::status_of(visit, command).await?.unwrap_or_default();
    page.body = html! {
        @if let Some(warning) = &status.warning { p.notice.warning { (parts::sentence(warning)) } }
        @if matches!(status.phase, Phase::Stopped | Phase::Failed) {
            p.notice { "The answers so far are saved. " code { "cluster resume " (id) } " continues with the rest." }
        }
        (figures(&status, &of))
        (page.body)
        @if of.progress.len() > 1 { (card("Instances", instances(&of))) }
    };
    let link = html! { a.button href=(path_of(KIND_COMMAND, command.as_str())) { "Processes" } };
    page.actions = html! { (link) (page.actions) };
    let own = page.command.clone();
    logs::viewer(visit, command.as_str(), &of, page)?;
    page.command = own;
    Ok(())
}

fn figures(status: &TransformStatus, of: &JobStatus) -> Markup {
    let TransformStatus { records, bytes, all_bytes, all_files, .. } = *status;
    let percent = match status.phase {
        Phase::Succeeded => 100,
        _ => (u128::from(bytes) * 100 / u128::from(all_bytes.max(1))).min(99),
    };
    let done = html! { progress aria-label="Data that are answered" value=(percent) max="100" {} " " (percent) " %" };
    let data = format!("of {} in {}", shown::bytes(all_bytes), api::count(all_files, "file"));
    let running = of.running_since_ms.map_or(0, |since| api::now_ms().saturating_sub(since));
    let took = of.elapsed_ms + running;
    let left = (bytes > 0 && status.phase == Phase::Running)
        .then(|| took as f64 * all_bytes.saturating_sub(bytes) as f64 / bytes as f64);
    let note = match (left, status.restarts) {
        (Some(left), _) => format!("about {} left", parts::span(left as u64)),
        (None, 0) => String::new(),
        (None, restarts) => format!("with {}", api::count(restarts, "restart")),
    };
    let speed = format!("{:.1} per second", records as f64 * 1e3 / took.max(1) as f64);
    html! {
        .figures {
            (parts::figure("Progress", done, &data))
            (parts::figure("Records", records, &speed))
            (parts::figure("Time", parts::span(took), &note))
        }
    }
}

fn instances(of: &JobStatus) -> Markup {
    let rows = html! {
        @for (rank, share) in of.progress.iter().enumerate() {
            tr {
                th scope="row" { (rank) }
                td { (parts::state(if share.is_last { Phase::Succeeded } else { of.phase })) }
                td { (share.records) }
                td { (shown::bytes(share.bytes)) }
            }
        }
    };
    parts::table("Instances", ["Rank", "State", "Records", "Data"], rows)
}
