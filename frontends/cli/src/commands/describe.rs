//! Prints a record of any kind as text: first the fields that all records share, then its settings
//! and its status.

use coordinator_core::kinds;
use serde_json::Value;

use super::listing::ListEntry;
use crate::output;

/// Longer values, such as scripts, are cut off.
const MAX_VALUE_CHARS: usize = 160;
/// The maximum number of items to show from a list of objects.
const MAX_ITEMS: usize = 10;
/// Millisecond values at least this large are timestamps (after 2001) rather than durations.
const MIN_TIMESTAMP_MS: u64 = 1_000_000_000_000;

/// Prints `entry`, whose complete JSON is `record`.
pub(super) fn print_record(entry: &ListEntry, record: &Value) {
    let ListEntry { kind, envelope, row, .. } = entry;
    // A record that runs nothing, such as a user, always has the phase `Succeeded`. Omit that
    // phase.
    let state = match kinds::by_name(kind).is_none_or(|kind| kind.is_reconciled()) {
        true => Some(crate::follow::format_status(row.phase, &row.reason)),
        false => Some(row.reason.clone()).filter(|reason| reason != "created"),
    };

    let fields = [
        (kind.as_str(), Some(envelope.name.to_string())),
        ("id", (envelope.id != envelope.name.as_str()).then(|| envelope.id.clone())),
        ("state", state),
        ("created by", Some(envelope.owner.clone())),
        ("project", (kind != "project").then(|| envelope.project.clone())),
        ("belongs to", envelope.parent.as_ref().map(ToString::to_string)),
        ("tags", Some(super::tag::format_tags(&envelope.tags))),
        ("created", (row.created_ms > 0).then(|| output::format_ago(row.created_ms))),
    ];
    let present_fields = fields.into_iter().filter_map(|(name, text)| Some((name, text?)));
    let present_fields = present_fields.filter(|(_, text)| !text.is_empty());
    let ignored_settings = envelope.ignored_settings.iter().map(|it| ("ignored", it.to_string()));
    super::runs::print_pairs(present_fields.chain(ignored_settings));

    for (title, section_key) in [("Settings:", "spec"), ("Status:", "status")] {
        let mut rows = Vec::new();
        flatten("", &record[section_key], &mut rows);
        // The `state` line already shows these two fields.
        rows.retain(|row| section_key == "spec" || !["phase", "reason"].contains(&row[0].as_str()));
        if !rows.is_empty() {
            output::print_line(&format!("\n{title}"));
            output::print_rows(rows);
        }
    }

    output::print_line("\n--json prints the whole record");
}

/// Adds a `[path, text]` row for each non-empty leaf of `value`.
fn flatten(path: &str, value: &Value, rows: &mut Vec<Vec<String>>) {
    let is_nested = |it: &Value| it.is_object() || it.is_array();
    let (path, text) = match value {
        Value::Object(fields) => {
            let dot = if path.is_empty() { "" } else { "." };
            return fields
                .iter()
                .for_each(|(key, it)| flatten(&format!("{path}{dot}{key}"), it, rows));
        }
        Value::Array(items) if items.iter().any(is_nested) => {
            for (index, item) in items.iter().enumerate().take(MAX_ITEMS) {
                flatten(&format!("{path}[{index}]"), item, rows);
            }
            let omitted_count = items.len().saturating_sub(MAX_ITEMS);
            (
                path,
                if omitted_count > 0 { format!("and {omitted_count} more") } else { String::new() },
            )
        }
        Value::Array(items) => (path, Vec::from_iter(items.iter().map(format_scalar)).join(", ")),
        _ => {
            match path.strip_suffix("_ms").zip(value.as_u64().filter(|it| *it >= MIN_TIMESTAMP_MS))
            {
                Some((name, time_ms)) => (name, format_relative_time(time_ms)),
                None => (path, format_scalar(value)),
            }
        }
    };

    if !text.is_empty() {
        rows.push(vec![path.to_owned(), output::truncate(&text, MAX_VALUE_CHARS)]);
    }
}

fn format_scalar(value: &Value) -> String {
    let text = match value {
        Value::Null => return String::new(),
        Value::String(text) => return text.clone(),
        Value::Bool(flag) => return if *flag { "yes" } else { "no" }.to_owned(),
        other => other.to_string(),
    };

    let rounded_text = value.as_f64().filter(|_| value.is_f64()).map(output::format_metric);
    rounded_text.filter(|rounded_text| rounded_text.len() < text.len()).unwrap_or(text)
}

/// Formats a time such as "3 s ago" or "in 2 h 10 min".
fn format_relative_time(time_ms: u64) -> String {
    match time_ms.checked_sub(output::now_ms()) {
        Some(remaining_ms) => format!(
            "in {}",
            output::format_duration(std::time::Duration::from_millis(remaining_ms))
        ),
        None => output::format_ago(time_ms),
    }
}
