//! Pictures that are tables, so that every number can be read.

use api::{count, shown};
use maud::{Markup, html};

use super::cut;
use crate::parts::{self, clipped};

const CLASSES_MAX: usize = 50;
const BARS_MAX: usize = 200;
/// The shades of a cell in `pictures.css`.
const SHADES: f64 = 5.0;

pub(super) fn confusion(title: &str, labels: &[String], counts: &[Vec<u64>]) -> Markup {
    let sum = |cells: &[u64]| cells.iter().fold(0_u64, |sum, cell| sum.saturating_add(*cell));
    let cell =
        |row: usize, column: usize| *counts.get(row).and_then(|it| it.get(column)).unwrap_or(&0);
    let all = sum(&counts.iter().map(|row| sum(row)).collect::<Vec<_>>());
    let right = sum(&(0..counts.len()).map(|at| cell(at, at)).collect::<Vec<_>>());
    let percent = |part: u64, whole: u64| match whole {
        0 => "–".to_owned(),
        _ => format!("{:.1} %", part as f64 / whole as f64 * 100.0),
    };
    let classes = &labels[..labels.len().min(CLASSES_MAX)];
    let is_long = classes.len() > 4 && classes.iter().any(|label| label.chars().count() > 3);
    let rows = html! {
        @for (row, label) in classes.iter().enumerate() {
            @let total = counts.get(row).map_or(0, |cells| sum(cells));
            tr {
                th scope="row" { (clipped(label, 24)) }
                @for column in 0..classes.len() {
                    // The root makes rare mistakes visible.
                    @let shade = ((cell(row, column) as f64 / total.max(1) as f64).sqrt() * SHADES).ceil();
                    td class={ "heat" (shade) @if row == column { " right" } } { (cell(row, column)) }
                }
                td { (percent(cell(row, row), total)) }
            }
        }
    };
    let names =
        classes.iter().map(|label| html! { span.upright[is_long] { (clipped(label, 16)) } });
    let header = [html! { "True class" }].into_iter().chain(names).chain([html! { "Recall" }]);
    html! {
        .confusion { (parts::table(title, header, rows)) }
        (cut(classes.len(), labels.len(), "classes"))
        figcaption { "Columns are the predicted classes. The diagonal has " (percent(right, all)) " of " (count(all, "sample")) "." }
    }
}

pub(super) fn bars(title: &str, bars: &[(String, f32)]) -> Markup {
    let first = &bars[..bars.len().min(BARS_MAX)];
    let finite = first.iter().map(|(_, value)| f64::from(*value)).filter(|it| it.is_finite());
    let (low, high) =
        finite.fold((0.0, f64::MIN_POSITIVE), |(low, high), it| (it.min(low), it.max(high)));
    let percent = |length: f64| format!("{:.1}%", length / (high - low) * 100.0);
    let rows = html! {
        @for (name, value) in first {
            @let value = f64::from(*value);
            tr {
                th scope="row" { (clipped(name, 40)) }
                @if value.is_finite() {
                    td.number { (shown::metric(value)) }
                    td { svg aria-hidden="true" { rect.negative[value < 0.0] x=(percent(value.min(0.0) - low)) width=(percent(value.abs())) height="100%" rx="2" {} } }
                } @else { td.number { "not finite" } td {} }
            }
        }
    };
    let header = ["Name", "Value", "Bar"].map(|name| html! { span.unseen { (name) } });
    html! { .bars { (parts::table(title, header, rows)) } (cut(first.len(), bars.len(), "bars")) }
}
