//! The labeling job page: progress, a link to the editor, and the log.

use api::records::Phase;
use client::ListEntry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::labeling::{Labeling, LabelingSpec, LabelingStatus};
use maud::{Html, html};

use crate::context::RequestContext;
use crate::logs;
use crate::page::{Page, Result};
use crate::parts::{self, card};

pub(crate) async fn fill_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let RecordOf::<Labeling> { spec, status, id, name, .. } = entry.record()?;
    let is_editor_open =
        status.is_editor_submitted && matches!(status.phase, Phase::Starting | Phase::Running);

    let mut facts = vec![
        (
            "Classes",
            html! { @for (index, class) in spec.classes.iter().enumerate() { @if index > 0 { ", " } code { (class) } } },
        ),
        ("Labelers per item", html! { (spec.labelers_per_item) }),
        ("Data", html! { (spec.data) }),
        ("Output", html! { (spec.manifest_uri(&name)) }),
    ];
    if !spec.instructions.is_empty() {
        facts.insert(1, ("Instructions", html! { (spec.instructions) }));
    }

    page.body = html! {
        @if is_editor_open {
            p.notice {
                code { "cluster label --link " (id) " --person NAME" }
                " creates a link for a person who should see only the editor."
            }
        } @else if status.is_editor_submitted && matches!(status.phase, Phase::Stopped | Phase::Failed) {
            p.notice { "The answers so far are saved. " code { "cluster resume " (id) } " continues with the rest." }
        }
        @if status.items > 0 { (progress_figures(&spec, &status)) }
        (card("Task", parts::definition_list(facts)))
    };
    if is_editor_open && context.may_change(&entry.kind, &entry.envelope.id) {
        page.actions =
            html! { a.button.primary href={ "/apps/" (name) } { "Label" } (page.actions) };
    }

    let Some(command) = &status.command else { return Ok(()) };
    let command_status = logs::command_status(context, command).await?.unwrap_or_default();
    // `add_viewer` replaces the CLI command that the page shows, so restore it afterwards.
    let cli_command = page.command.clone();
    logs::add_viewer(context, command.as_str(), &command_status, page)?;
    page.command = cli_command;
    Ok(())
}

fn progress_figures(spec: &LabelingSpec, status: &LabelingStatus) -> Html {
    let LabelingStatus {
        items,
        human_labelled: human,
        machine_labelled: machine,
        skipped,
        answers,
        accuracy,
        ..
    } = *status;
    let progress_bar = html! { progress aria-label="Labelled items" value=(status.labelled_count()) max=(items) {} " " (status.labelled_count()) };
    let accuracy_note = accuracy.map(|share| format!("measured accuracy {:.1} %", share * 100.0));

    html! {
        .figures {
            (parts::stat_tile("Labelled", progress_bar, &format!("of {}", api::format_count(items, "item"))))
            (parts::stat_tile("By people", human, &api::format_count(answers, "answer")))
            @if spec.accuracy.is_some() || machine > 0 {
                (parts::stat_tile("By a model", machine, &accuracy_note.unwrap_or_default()))
            }
            @if skipped > 0 { (parts::stat_tile("Skipped", skipped, "these get no label")) }
        }
    }
}
