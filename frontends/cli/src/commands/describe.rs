//! Prints a record of any kind as text: first the fields that all records share, then its settings
//! and its status.

use coordinator_core::kinds;
use serde_json::Value;

use super::listing::Entry;
use crate::output;

/// Longer values, such as scripts, are cut off.
const VALUE_CHARS_MAX: usize = 160;
/// The maximum number of items to show from a list of objects.
const ITEMS_MAX: usize = 10;
/// Millisecond values from here on are timestamps (after 2001) rather than durations.
const TIME_MS_MIN: u64 = 1_000_000_000_000;

/// Prints `entry`, whose complete JSON is `record`.
pub(super) fn print(entry: &Entry, record: &Value) {
    let Entry { kind, envelope, row, .. } = entry;
    // A passive record, such as a user, always has the phase `Succeeded`, so omit its phase.
    let state = match kinds::named(kind).is_none_or(|kind| kind.is_active()) {
        true => Some(crate::follow::sentence(row.phase, &row.reason)),
        false => Some(row.reason.clone()).filter(|reason| reason != "created"),
    };

    let facts = [
        (kind.as_str(), Some(envelope.name.to_string())),
        ("id", (envelope.id != envelope.name.as_str()).then(|| envelope.id.clone())),
        ("state", state),
        ("created by", Some(envelope.owner.clone())),
        ("project", (kind != "project").then(|| envelope.project.clone())),
        ("belongs to", envelope.parent.as_ref().map(ToString::to_string)),
        ("tags", Some(super::tag::text(&envelope.tags))),
        ("created", (row.created_ms > 0).then(|| output::ago(row.created_ms))),
    ];
    let known = facts.into_iter().filter_map(|(name, text)| Some((name, text?)));
    super::runs::print_pairs(known.filter(|(_, text)| !text.is_empty()));

    for (title, part) in [("Settings:", "spec"), ("Status:", "status")] {
        let mut rows = Vec::new();
        flatten("", &record[part], &mut rows);
        // The `state` line already shows these two fields.
        rows.retain(|row| part == "spec" || !["phase", "reason"].contains(&row[0].as_str()));
        if !rows.is_empty() {
            output::line(&format!("\n{title}"));
            output::rows(rows);
        }
    }

    output::line("\n--json prints the whole record");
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
            for (at, item) in items.iter().enumerate().take(ITEMS_MAX) {
                flatten(&format!("{path}[{at}]"), item, rows);
            }
            let more = items.len().saturating_sub(ITEMS_MAX);
            (path, if more > 0 { format!("and {more} more") } else { String::new() })
        }
        Value::Array(items) => (path, Vec::from_iter(items.iter().map(plain)).join(", ")),
        _ => match path.strip_suffix("_ms").zip(value.as_u64().filter(|it| *it >= TIME_MS_MIN)) {
            Some((name, time_ms)) => (name, when(time_ms)),
            None => (path, plain(value)),
        },
    };

    if !text.is_empty() {
        rows.push(vec![path.to_owned(), output::clip(&text, VALUE_CHARS_MAX)]);
    }
}

fn plain(value: &Value) -> String {
    let text = match value {
        Value::Null => return String::new(),
        Value::String(text) => return text.clone(),
        Value::Bool(is_so) => return if *is_so { "yes" } else { "no" }.to_owned(),
        other => other.to_string(),
    };

    let rounded = value.as_f64().filter(|_| value.is_f64()).map(output::metric);
    rounded.filter(|rounded| rounded.len() < text.len()).unwrap_or(text)
}

/// Formats a time such as "3 s ago" or "in 2 h 10 min".
fn when(time_ms: u64) -> String {
    match time_ms.checked_sub(output::now_ms()) {
        Some(left) => format!("in {}", output::span(std::time::Duration::from_millis(left))),
        None => output::ago(time_ms),
    }
}
