//! Renders the table after one step of a flow (a series of data preparation steps): errors and
//! warnings, the first rows, and a profile of each column.

use api::{display, format_count};
use maud::{Html, html};
use python::flow::Flow;

use super::preview::{ColumnProfile, FlowPreview, HistogramBar};
use crate::parts::{self, capitalize, render_message, render_truncated};

/// More columns would make the page slow.
const MAX_COLUMNS: usize = 200;
const MAX_CELL_CHARS: usize = 40;
/// The height of the tallest histogram bar.
const MAX_BAR_HEIGHT: u64 = 28;
/// The horizontal distance from one bar to the next.
const BAR_PITCH: usize = 10;

pub(super) fn render(preview: &FlowPreview, flow: &Flow) -> Html {
    let failure = html! {
        @if let Some(error) = &preview.error {
            @let prefix = if error.step == 0 { "The data cannot be read".into() } else { format!("Step {} failed", error.step) };
            (parts::error_notice(&format!("{prefix}: {}", error.message)))
        }
    };

    let shown_stage = preview.step.and_then(|step| Some((step, preview.stages.get(step)?)));
    let Some((step, stage)) = shown_stage else { return failure };
    let columns = &stage.columns[..stage.columns.len().min(MAX_COLUMNS)];
    let split_sizes = preview.parts.iter().map(|(name, rows)| format!("{name} {rows}"));
    let split_sizes = split_sizes.collect::<Vec<_>>().join(", ");

    html! {
        (failure)
        @for warning in &preview.warnings { p.notice.warning { strong { (capitalize(&warning.kind)) ": " } (render_message(&warning.message)) } }
        @for note in &stage.notes { p.notice { (render_message(note)) } }
        section.card #rows {
            h2 { @if step == 0 { "The source" } @else { "After step " (step) } }
            p.muted {
                (format_count(stage.rows, "row")) " and " (format_count(stage.columns.len(), "column"))
                @if !split_sizes.is_empty() { " (" (split_sizes) ")" } "."
                @if preview.is_sample { " The preview reads only the beginning of the data; a run reads all of it." }
                @if columns.len() < stage.columns.len() { " These are the first " (MAX_COLUMNS) " columns." }
                @if flow.target.is_none() { " " a href="?part=result" { "Choose a target" } " to check for target leakage." }
            }
            (parts::table_preview(&Vec::from_iter(columns.iter().map(|it| (it.name.as_str(), it.data_type.as_str()))), &preview.rows))
        }
        section.card #profile {
            h2 { "Profile" }
            @let header = ["Column", "Type", "Distribution", "Missing", "Distinct", "Least", "Greatest", "Mean", "Deviation"];
            (parts::table("Profile", header, html! { @for column in preview.profile.iter().take(MAX_COLUMNS) { (profile_row(column)) } }))
        }
    }
}

fn profile_row(column: &ColumnProfile) -> Html {
    html! {
        tr {
            th scope="row" { (render_truncated(&column.name, MAX_CELL_CHARS)) }
            td.muted { (column.data_type) }
            td { (histogram(&column.bars)) }
            td { (column.missing) }
            td { (column.distinct) }
            @if ["text", "boolean"].contains(&column.data_type.as_str()) {
                td colspan="4" { @for bar in column.bars.iter().take(3) { (render_truncated(&bar.label, 16)) span.muted { " × " (bar.count) } " " } }
            } @else {
                @for bound in [&column.min, &column.max] { td { (render_truncated(bound.as_deref().unwrap_or("-"), 20)) } }
                @for number in [column.mean, column.deviation] { td { (number.map_or("-".into(), display::format_metric)) } }
            }
        }
    }
}

fn histogram(bars: &[HistogramBar]) -> Html {
    let max_count = bars.iter().map(|bar| bar.count).max().unwrap_or(0).max(1);
    let describe_bar = |bar: &HistogramBar| {
        format!("{}: {}", display::truncate(&bar.label, MAX_CELL_CHARS), bar.count)
    };

    html! {
        @if !bars.is_empty() {
            svg.bars role="img" aria-label=(bars.iter().map(describe_bar).collect::<Vec<_>>().join("; ")) width=(bars.len() * BAR_PITCH) height=(MAX_BAR_HEIGHT) {
                @for (index, bar) in bars.iter().enumerate() {
                    @let height = bar.count.saturating_mul(MAX_BAR_HEIGHT).div_ceil(max_count);
                    g {
                        title { (describe_bar(bar)) }
                        rect.room x=(index * BAR_PITCH) width=(BAR_PITCH - 1) height=(MAX_BAR_HEIGHT) {}
                        rect x=(index * BAR_PITCH) y=(MAX_BAR_HEIGHT - height) width=(BAR_PITCH - 1) height=(height) {}
                    }
                }
            }
        }
    }
}
