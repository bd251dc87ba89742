//! The pictures of a labeling job: its progress, the way to its editor, and its log.

use api::records::Phase;
use client::Entry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::labeling::{Labeling, LabelingSpec, LabelingStatus};
use maud::{Markup, html};

use crate::logs;
use crate::page::{Page, Result};
use crate::parts::{self, card};
use crate::visit::Visit;

pub(crate) async fn pictures(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let RecordOf::<Labeling> { spec, status, id, name, .. } = entry.record()?;
    let is_open = status.has_editor && matches!(status.phase, Phase::Starting | Phase::Running);
    let mut facts = vec![
        (
            "Classes",
            html! { @for (at, class) in spec.classes.iter().enumerate() { @if at > 0 { ", " } code { (class) } } },
        ),
        ("People for each item", html! { (spec.people) }),
        ("Data", html! { (spec.data) }),
        ("Output", html! { (spec.manifest(&name)) }),
    ];
    if !spec.instructions.is_empty() {
        facts.insert(1, ("Instructions", html! { (spec.instructions) }));
    }
    page.body = html! {
        @if is_open {
            p.notice {
                code { "cluster label --link " (id) " --person NAME" }
                " makes a link for a person who should see only the editor."
            }
        } @else if status.has_editor && matches!(status.phase, Phase::Stopped | Phase::Failed) {
            p.notice { "The answers so far are saved. " code { "cluster resume " (id) } " continues with the rest." }
        }
        @if status.items > 0 { (figures(&spec, &status)) }
        (card("Task", parts::facts(facts)))
    };
    if is_open && visit.may_change(&entry.kind, &entry.envelope.id) {
        page.actions =
            html! { a.button.primary href={ "/apps/" (name) } { "Label" } (page.actions) };
    }
    let Some(command) = &status.command else { return Ok(()) };
    let of = logs::status_of(visit, command).await?.unwrap_or_default();
    let own = page.command.clone();
    logs::viewer(visit, command.as_str(), &of, page)?;
    page.command = own;
    Ok(())
}

fn figures(spec: &LabelingSpec, status: &LabelingStatus) -> Markup {
    let LabelingStatus { items, human, machine, skipped, answers, accuracy, .. } = *status;
    let done = html! { progress aria-label="Items that are labelled" value=(status.labelled()) max=(items) {} " " (status.labelled()) };
    let measured = accuracy.map(|share| format!("measured accuracy {:.1} %", share * 100.0));
    html! {
        .figures {
            (parts::figure("Labelled", done, &format!("of {}", api::count(items, "item"))))
            (parts::figure("By people", human, &api::count(answers, "answer")))
            @if spec.accuracy.is_some() || machine > 0 {
                (parts::figure("By a model", machine, &measured.unwrap_or_default()))
            }
            @if skipped > 0 { (parts::figure("Skipped", skipped, "these get no label")) }
        }
    }
}
