//! Formatting helpers for messages in logs, records and errors.

pub(crate) use api::format_count;

/// The longest string from a worker or rank that is stored in a record, in bytes. Such strings pass
/// through the Raft log and appear in every listing.
const MAX_STORED_STRING_BYTES: usize = 2 << 10;
/// Maximum number of names that an error message lists.
const MAX_LISTED_NAMES: usize = 10;

/// Truncates an external string to the length that a record can hold.
pub(crate) fn truncate_for_record(text: &str) -> String {
    if text.len() <= MAX_STORED_STRING_BYTES {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(MAX_STORED_STRING_BYTES)])
}

/// Formats user input for a message: truncated, on one line and in backticks.
pub(crate) fn quoted(text: &str) -> String {
    let prefix = &text[..text.floor_char_boundary(200)];
    let escape = |character: char| {
        if character.is_control() { character.escape_debug().to_string() } else { character.into() }
    };
    let ellipsis = if prefix.len() < text.len() { "…" } else { "" };
    format!("`{}{ellipsis}`", prefix.chars().map(escape).collect::<String>())
}

/// Joins the first names with commas, and adds an ellipsis if there are more.
pub(crate) fn format_name_list(names: &[&str]) -> String {
    let ellipsis = if names.len() > MAX_LISTED_NAMES { ", …" } else { "" };
    format!("{}{ellipsis}", names[..names.len().min(MAX_LISTED_NAMES)].join(", "))
}

/// Returns the status reason for a running job.
pub(crate) fn training_status_reason(ranks: usize) -> String {
    format!("training with {}", format_count(ranks, "rank"))
}
