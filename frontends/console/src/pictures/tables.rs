//! Draws confusion matrices and bar charts as HTML tables, so that every value is readable.

use api::{display, format_count};
use maud::{Html, html};

use super::truncation_note;
use crate::parts::{self, render_truncated};

const MAX_CLASSES: usize = 50;
const MAX_BARS: usize = 200;
/// The number of cell shades that `pictures.css` defines.
const SHADE_COUNT: f64 = 5.0;

pub(super) fn draw_confusion_matrix(title: &str, labels: &[String], counts: &[Vec<u64>]) -> Html {
    let sum = |cells: &[u64]| cells.iter().fold(0_u64, |sum, cell| sum.saturating_add(*cell));
    let cell =
        |row: usize, column: usize| *counts.get(row).and_then(|it| it.get(column)).unwrap_or(&0);
    let sample_count = sum(&counts.iter().map(|row| sum(row)).collect::<Vec<_>>());
    let correct_count = sum(&(0..counts.len()).map(|index| cell(index, index)).collect::<Vec<_>>());
    let percent = |part: u64, whole: u64| match whole {
        0 => "–".to_owned(),
        _ => format!("{:.1} %", part as f64 / whole as f64 * 100.0),
    };

    let classes = &labels[..labels.len().min(MAX_CLASSES)];
    let rotate_labels = classes.len() > 4 && classes.iter().any(|label| label.chars().count() > 3);
    let rows = html! {
        @for (row, label) in classes.iter().enumerate() {
            @let row_total = counts.get(row).map_or(0, |cells| sum(cells));
            tr {
                th scope="row" { (render_truncated(label, 24)) }
                @for column in 0..classes.len() {
                    // Shade by the square root of the row's fraction, so that rare
                    // misclassifications are visible.
                    @let shade = ((cell(row, column) as f64 / row_total.max(1) as f64).sqrt() * SHADE_COUNT).ceil();
                    td class={ "heat" (shade) @if row == column { " right" } } { (cell(row, column)) }
                }
                td { (percent(cell(row, row), row_total)) }
            }
        }
    };

    let names = classes
        .iter()
        .map(|label| html! { span.upright[rotate_labels] { (render_truncated(label, 16)) } });
    let header = [html! { "True class" }].into_iter().chain(names).chain([html! { "Recall" }]);
    html! {
        .confusion { (parts::table(title, header, rows)) }
        (truncation_note(classes.len(), labels.len(), "classes"))
        figcaption { "Columns are the predicted classes. The model is correct for " (percent(correct_count, sample_count)) " of " (format_count(sample_count, "sample")) "." }
    }
}

pub(super) fn bars(title: &str, bars: &[(String, f32)]) -> Html {
    let visible_bars = &bars[..bars.len().min(MAX_BARS)];
    let finite_values =
        visible_bars.iter().map(|(_, value)| f64::from(*value)).filter(|it| it.is_finite());
    let (low, high) =
        finite_values.fold((0.0, f64::MIN_POSITIVE), |(low, high), it| (it.min(low), it.max(high)));
    let percent = |length: f64| format!("{:.1}%", length / (high - low) * 100.0);

    let rows = html! {
        @for (name, value) in visible_bars {
            @let value = f64::from(*value);
            tr {
                th scope="row" { (render_truncated(name, 40)) }
                @if value.is_finite() {
                    td.number { (display::format_metric(value)) }
                    td { svg aria-hidden="true" { rect.negative[value < 0.0] x=(percent(value.min(0.0) - low)) width=(percent(value.abs())) height="100%" rx="2" {} } }
                } @else { td.number { "not finite" } td {} }
            }
        }
    };

    let header = ["Name", "Value", "Bar"].map(|name| html! { span.unseen { (name) } });
    html! { .bars { (parts::table(title, header, rows)) } (truncation_note(visible_bars.len(), bars.len(), "bars")) }
}
