//! HTML components and formatting helpers shared by the console's pages.

use std::time::Duration;

use api::display;
use api::ignored::IgnoredSetting;
use api::records::Phase;
use api::tracking::RUN_KINDS;
use client::ListEntry;
use maud::{Html, ToHtml, html};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

const PATH_SEGMENT_ESCAPES: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b':');

/// Percent-encodes a string as one URL path segment.
pub(crate) fn encode_segment(text: &str) -> String {
    utf8_percent_encode(text, PATH_SEGMENT_ESCAPES).to_string()
}

/// Returns the URL path of a record's page.
pub(crate) fn record_path(kind: &str, id: &str) -> String {
    match RUN_KINDS.contains(&kind) {
        true => format!("/runs/{}", encode_segment(id)),
        false => format!("/records/{}/{}", encode_segment(kind), encode_segment(id)),
    }
}

pub(crate) fn record_title(entry: &ListEntry) -> &str {
    let title = entry.row.columns.get("title").and_then(|title| title.as_str());
    // For user records, show the username instead of the title. The title is a display name, which
    // people can choose freely at the identity provider.
    title.filter(|title| !title.is_empty() && entry.kind != "user").unwrap_or(&entry.envelope.id)
}

/// Renders a hidden field with a random token, which lets the server recognize a form that is
/// submitted twice.
pub(crate) fn idempotency_field() -> Html {
    html! { input type="hidden" name=(crate::context::IDEMPOTENCY_FIELD) value=[api::random::random_hex::<16>().ok()]; }
}

pub(crate) fn state_badge(phase: Phase) -> Html {
    html! { span class={ "state " (phase) } { (phase) } }
}

/// Renders a relative time. The browser adds the local time as a tooltip.
pub(crate) fn time_ago(time_ms: u64) -> Html {
    html! { time datetime=(timestamp(time_ms)) { (display::format_ago(time_ms)) } }
}

pub(crate) fn format_duration(ms: u64) -> String {
    display::format_duration(Duration::from_millis(ms))
}

pub(crate) fn timestamp(time_ms: u64) -> jiff::Timestamp {
    let time = i64::try_from(time_ms).ok().map(jiff::Timestamp::from_millisecond);
    time.and_then(Result::ok).unwrap_or(jiff::Timestamp::MAX)
}

/// Renders a cluster message, with the names and commands in backticks as code.
pub(crate) fn render_message(text: &str) -> Html {
    let has_paired_backticks = text.matches('`').count().is_multiple_of(2);
    html! {
        @if has_paired_backticks {
            @for (index, part) in text.split('`').enumerate() { @if index % 2 == 1 { code { (part) } } @else { (part) } }
        } @else { (text) }
    }
}

/// Renders the start of `text`, with more of it in a tooltip.
pub(crate) fn render_truncated(text: &str, max_chars: usize) -> Html {
    let short_text = display::truncate(text, max_chars);
    html! { @if short_text == text { (text) } @else { span title=(display::truncate(text, 1_000)) { (short_text) } } }
}

/// Works like [`render_truncated`], but rounds a number with many decimals. The tooltip has the
/// full value.
pub(crate) fn render_rounded(text: &str, max_chars: usize) -> Html {
    let is_long = text.split_once('.').is_some_and(|(_, digits)| digits.len() > 6);
    let short_text = match text.parse::<f64>().ok().filter(|value| is_long && value.abs() < 1e6) {
        // Four decimals would leave only two significant digits of a value such as a learning rate.
        Some(value) if (1e-3..0.1).contains(&value.abs()) => format!("{value:.6}"),
        Some(value) => display::format_metric(value),
        None => return render_truncated(text, max_chars),
    };
    html! { span title=(display::truncate(text, 1_000)) { (short_text) } }
}

/// Renders an error message about the request.
pub(crate) fn error_notice(text: &str) -> Html {
    html! { p.notice.error role="alert" { (render_message(text)) } }
}

/// Renders a page section with a heading.
pub(crate) fn card(title: &str, content: Html) -> Html {
    html! { section.card { h2 { (title) } (content) } }
}

/// Renders a table that scrolls horizontally, by mouse or keyboard.
pub(crate) fn table<H: ToHtml>(
    label: &str,
    header: impl IntoIterator<Item = H>,
    rows: Html,
) -> Html {
    html! {
        .scroll tabindex="0" role="group" aria-label=(label) {
            table { thead { tr { @for name in header { th scope="col" { (name) } } } } tbody { (rows) } }
        }
    }
}

/// Renders a table's first rows under its column names and types. `flow.css` styles it within
/// `#rows`.
pub(crate) fn table_preview(columns: &[(&str, &str)], rows: &[Vec<Option<String>>]) -> Html {
    const MAX_CELL_CHARS: usize = 40;
    let is_number = |index: usize| ["integer", "number"].contains(&columns[index].1);

    html! {
        .scroll tabindex="0" role="group" aria-label="First rows" {
            table {
                thead { tr { @for (index, (name, column_type)) in columns.iter().enumerate() {
                    th.number[is_number(index)] scope="col" { (render_truncated(name, MAX_CELL_CHARS)) small { (column_type) } }
                } } }
                tbody { @for row in rows { tr { @for (index, cell) in row.iter().take(columns.len()).enumerate() {
                    td.number[is_number(index)] {
                        @match cell { Some(text) => (render_truncated(text, MAX_CELL_CHARS)), None => i.muted { "missing" } }
                    }
                } } } }
            }
        }
    }
}

/// Renders name-value pairs.
pub(crate) fn definition_list<N: ToHtml, V: ToHtml>(
    entries: impl IntoIterator<Item = (N, V)>,
) -> Html {
    html! { dl.facts { @for (name, value) in entries { div { dt { (name) } dd { (value) } } } } }
}

/// Renders a headline number with a label and a note.
pub(crate) fn stat_tile(name: &str, value: impl ToHtml, note: &str) -> Html {
    html! { .figure { span.muted { (name) } strong { (value) } small.muted { (note) } } }
}

/// Renders each message as a warning.
pub(crate) fn warnings(messages: impl IntoIterator<Item = impl AsRef<str>>) -> Html {
    html! { @for message in messages { p.notice.warning { (render_message(message.as_ref())) } } }
}

/// Lists the settings of a record that have no effect. A missing protection makes it a warning.
pub(crate) fn ignored_settings(settings: &[IgnoredSetting]) -> Html {
    let lacks_protection = settings.iter().any(|setting| setting.protection);
    html! {
        @if !settings.is_empty() {
            section.notice.warning[lacks_protection] #ignored-settings {
                h2 { "Settings without effect" }
                ul { @for setting in settings { li {
                    code { (setting.name) }
                    @if setting.protection { " " strong { "(a protection)" } }
                    ": " (render_message(&setting.reason))
                } } }
            }
        }
    }
}

/// Renders the placeholder for a page with no content yet, with commands to get started.
pub(crate) fn empty_state(title: &str, advice: &str, commands: &str) -> Html {
    html! { section.card.empty { h2 { (title) } p.muted { (render_message(advice)) } pre tabindex="0" { code { (commands) } } } }
}

pub(crate) fn capitalize(name: &str) -> String {
    let (first, rest) = name.split_at_checked(1).unwrap_or(("", name));
    format!("{}{}", first.to_uppercase(), rest.replace(['-', '_'], " "))
}

/// Returns whether a fragment renders as nothing.
pub(crate) fn is_blank(fragment: &Html) -> bool {
    fragment.clone().into_string().is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ignored_protection_is_a_warning() {
        let render = |setting| ignored_settings(&[setting]).into_string();
        let note = render(IgnoredSetting::new("<b>", "it is unknown"));
        assert!(note.contains("&lt;b&gt;") && !note.contains("warning"), "{note}");
        assert!(render(IgnoredSetting::protection("VpcConfig", "no VPC")).contains("warning"));
        assert_eq!(ignored_settings(&[]).into_string(), "");
    }

    #[test]
    fn only_long_fractions_are_rounded() {
        for (text, short_text) in [
            ("0.8011482680743381", "0.8011"),
            ("0.0012345678912", "0.001235"),
            ("3.14159265358e-07", "3.1416e-7"),
        ] {
            assert_eq!(
                render_rounded(text, 30).into_string(),
                format!(r#"<span title="{text}">{short_text}</span>"#)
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
            assert_eq!(render_rounded(text, 30).into_string(), text);
        }
    }
}
