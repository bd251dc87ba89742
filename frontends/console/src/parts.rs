//! Pieces that several pages show.

use std::time::Duration;

use api::records::Phase;
use api::shown;
use api::tracking::RUN_KINDS;
use client::Entry;
use maud::{Markup, Render, html};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b':');

/// A text as one part of a path.
pub(crate) fn segment(text: &str) -> String {
    utf8_percent_encode(text, SEGMENT).to_string()
}

/// The path of the page of a record.
pub(crate) fn path_of(kind: &str, id: &str) -> String {
    match RUN_KINDS.contains(&kind) {
        true => format!("/runs/{}", segment(id)),
        false => format!("/records/{}/{}", segment(kind), segment(id)),
    }
}

pub(crate) fn title(entry: &Entry) -> &str {
    let title = entry.row.columns.get("title").and_then(|title| title.as_str());
    // People can choose their titles at a provider, so only the name says who a user is.
    title.filter(|title| !title.is_empty() && entry.kind != "user").unwrap_or(&entry.envelope.id)
}

/// The field with which [`crate::visit::Visit::once`] recognizes a form.
pub(crate) fn once() -> Markup {
    html! { input type="hidden" name=(crate::visit::ONCE) value=[api::random::random_hex::<16>().ok()]; }
}

pub(crate) fn state(phase: Phase) -> Markup {
    html! { span class={ "state " (phase) } { (phase) } }
}

/// How long ago. The browser adds the local time as a tooltip.
pub(crate) fn ago(time_ms: u64) -> Markup {
    html! { time datetime=(timestamp(time_ms)) { (shown::ago(time_ms)) } }
}

pub(crate) fn span(ms: u64) -> String {
    shown::span(Duration::from_millis(ms))
}

pub(crate) fn timestamp(time_ms: u64) -> jiff::Timestamp {
    let time = i64::try_from(time_ms).ok().map(jiff::Timestamp::from_millisecond);
    time.and_then(Result::ok).unwrap_or(jiff::Timestamp::MAX)
}

/// A message of the cluster, whose names and commands stand between backticks.
pub(crate) fn sentence(text: &str) -> Markup {
    let is_paired = text.matches('`').count().is_multiple_of(2);
    html! {
        @if is_paired {
            @for (index, part) in text.split('`').enumerate() { @if index % 2 == 1 { code { (part) } } @else { (part) } }
        } @else { (text) }
    }
}

/// The beginning of a text. More of it is in the tooltip.
pub(crate) fn clipped(text: &str, chars_max: usize) -> Markup {
    let short = shown::clip(text, chars_max);
    html! { @if short == text { (text) } @else { span title=(shown::clip(text, 1_000)) { (short) } } }
}

/// As [`clipped`], but a fraction with many digits is rounded. All of them are in the tooltip.
pub(crate) fn rounded(text: &str, chars_max: usize) -> Markup {
    let is_long = text.split_once('.').is_some_and(|(_, digits)| digits.len() > 6);
    let short = match text.parse::<f64>().ok().filter(|value| is_long && value.abs() < 1e6) {
        // Such as learning rates, of which four places would leave two digits.
        Some(value) if (1e-3..0.1).contains(&value.abs()) => format!("{value:.6}"),
        Some(value) => shown::metric(value),
        None => return clipped(text, chars_max),
    };
    html! { span title=(shown::clip(text, 1_000)) { (short) } }
}

/// What was wrong with a request.
pub(crate) fn mistake(text: &str) -> Markup {
    html! { p.notice.error role="alert" { (sentence(text)) } }
}

/// A part of a page with a heading.
pub(crate) fn card(title: &str, content: Markup) -> Markup {
    html! { section.card { h2 { (title) } (content) } }
}

/// A table that can be scrolled sideways, also with the keyboard.
pub(crate) fn table<H: Render>(
    label: &str,
    header: impl IntoIterator<Item = H>,
    rows: Markup,
) -> Markup {
    html! {
        .scroll tabindex="0" role="group" aria-label=(label) {
            table { thead { tr { @for name in header { th scope="col" { (name) } } } } tbody { (rows) } }
        }
    }
}

/// The first rows of a table, below the names and types of its columns. `flow.css` styles it within `#rows`.
pub(crate) fn first_rows(columns: &[(&str, &str)], rows: &[Vec<Option<String>>]) -> Markup {
    const CELL_CHARS_MAX: usize = 40;
    let is_number = |at: usize| ["integer", "number"].contains(&columns[at].1);
    html! {
        .scroll tabindex="0" role="group" aria-label="First rows" {
            table {
                thead { tr { @for (at, (name, of)) in columns.iter().enumerate() {
                    th.number[is_number(at)] scope="col" { (clipped(name, CELL_CHARS_MAX)) small { (of) } }
                } } }
                tbody { @for row in rows { tr { @for (at, cell) in row.iter().take(columns.len()).enumerate() {
                    td.number[is_number(at)] {
                        @match cell { Some(text) => (clipped(text, CELL_CHARS_MAX)), None => i.muted { "missing" } }
                    }
                } } } }
            }
        }
    }
}

/// Names with their values.
pub(crate) fn facts<N: Render, V: Render>(facts: impl IntoIterator<Item = (N, V)>) -> Markup {
    html! { dl.facts { @for (name, value) in facts { div { dt { (name) } dd { (value) } } } } }
}

/// A number that stands out.
pub(crate) fn figure(name: &str, value: impl Render, note: &str) -> Markup {
    html! { .figure { span.muted { (name) } strong { (value) } small.muted { (note) } } }
}

/// Says that there is nothing yet, and with which commands to begin.
pub(crate) fn empty(title: &str, advice: &str, commands: &str) -> Markup {
    html! { section.card.empty { h2 { (title) } p.muted { (sentence(advice)) } pre tabindex="0" { code { (commands) } } } }
}

pub(crate) fn capital(name: &str) -> String {
    let (first, rest) = name.split_at_checked(1).unwrap_or(("", name));
    format!("{}{}", first.to_uppercase(), rest.replace(['-', '_'], " "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_fractions_are_rounded() {
        for (text, short) in [
            ("0.8011482680743381", "0.8011"),
            ("0.0012345678912", "0.001235"),
            ("3.14159265358e-07", "3.1416e-7"),
        ] {
            assert_eq!(
                rounded(text, 30).into_string(),
                format!(r#"<span title="{text}">{short}</span>"#)
            );
        }
        for text in [
            "0.003",
            "1.10",
            "007",
            "12345678901234567890",
            "1700000000.123456789",
            "a.safetensors",
        ] {
            assert_eq!(rounded(text, 30).into_string(), text);
        }
    }
}
