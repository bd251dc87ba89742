//! Shows the table after a step: what is wrong with it, its first rows, and a profile of each column.

use api::{count, shown};
use maud::{Markup, html};
use python::flow::Flow;

use super::preview::{Bar, Preview, Profile};
use crate::parts::{self, capital, clipped, sentence};

/// Further columns would make the page slow.
const COLUMNS_MAX: usize = 200;
const CELL_CHARS_MAX: usize = 40;
/// The height of the tallest bar, and the distance between bars.
const BAR: (u64, usize) = (28, 10);

pub(super) fn of(preview: &Preview, flow: &Flow) -> Markup {
    let failure = html! {
        @if let Some(error) = &preview.error {
            @let place = if error.step == 0 { "The data cannot be read".into() } else { format!("Step {} fails", error.step) };
            (parts::mistake(&format!("{place}: {}", error.message)))
        }
    };
    let shown = preview.step.and_then(|step| Some((step, preview.stages.get(step)?)));
    let Some((step, stage)) = shown else { return failure };
    let columns = &stage.columns[..stage.columns.len().min(COLUMNS_MAX)];
    let shares = preview.parts.iter().map(|(name, rows)| format!("{name} {rows}"));
    let shares = shares.collect::<Vec<_>>().join(", ");
    html! {
        (failure)
        @for warning in &preview.warnings { p.notice.warning { strong { (capital(&warning.kind)) ": " } (sentence(&warning.message)) } }
        @for note in &stage.notes { p.notice { (sentence(note)) } }
        section.card #rows {
            h2 { @if step == 0 { "The source" } @else { "After step " (step) } }
            p.muted {
                (count(stage.rows, "row")) " and " (count(stage.columns.len(), "column"))
                @if !shares.is_empty() { " (" (shares) ")" } "."
                @if preview.is_sample { " The preview reads only the beginning of the data; a run reads all." }
                @if columns.len() < stage.columns.len() { " These are the first " (COLUMNS_MAX) " columns." }
                @if flow.target.is_none() { " " a href="?part=result" { "Choose a target" } " to be warned of leaks." }
            }
            (parts::first_rows(&Vec::from_iter(columns.iter().map(|it| (it.name.as_str(), it.of.as_str()))), &preview.rows))
        }
        section.card #profile {
            h2 { "Profile" }
            @let header = ["Column", "Type", "Distribution", "Missing", "Distinct", "Least", "Greatest", "Mean", "Deviation"];
            (parts::table("Profile", header, html! { @for column in preview.profile.iter().take(COLUMNS_MAX) { (profile(column)) } }))
        }
    }
}

fn profile(column: &Profile) -> Markup {
    html! {
        tr {
            th scope="row" { (clipped(&column.name, CELL_CHARS_MAX)) }
            td.muted { (column.of) }
            td { (bars(&column.bars)) }
            td { (column.missing) }
            td { (column.distinct) }
            @if ["text", "boolean"].contains(&column.of.as_str()) {
                td colspan="4" { @for bar in column.bars.iter().take(3) { (clipped(&bar.label, 16)) span.muted { " × " (bar.count) } " " } }
            } @else {
                @for end in [&column.min, &column.max] { td { (clipped(end.as_deref().unwrap_or("-"), 20)) } }
                @for number in [column.mean, column.deviation] { td { (number.map_or("-".into(), shown::metric)) } }
            }
        }
    }
}

fn bars(bars: &[Bar]) -> Markup {
    let (most, (top, pitch)) = (bars.iter().map(|bar| bar.count).max().unwrap_or(0).max(1), BAR);
    let said = |bar: &Bar| format!("{}: {}", shown::clip(&bar.label, CELL_CHARS_MAX), bar.count);
    html! {
        @if !bars.is_empty() {
            svg.bars role="img" aria-label=(bars.iter().map(said).collect::<Vec<_>>().join("; ")) width=(bars.len() * pitch) height=(top) {
                @for (at, bar) in bars.iter().enumerate() {
                    @let height = bar.count.saturating_mul(top).div_ceil(most);
                    g {
                        title { (said(bar)) }
                        rect.room x=(at * pitch) width=(pitch - 1) height=(top) {}
                        rect x=(at * pitch) y=(top - height) width=(pitch - 1) height=(height) {}
                    }
                }
            }
        }
    }
}
