//! Formatting helpers for messages in logs, records and refusals.

pub(crate) use api::count;

/// The longest string from a worker or rank that is stored in a record, in bytes. Such strings pass
/// through the Raft log and appear in every listing.
const TEXT_BYTES_MAX: usize = 2 << 10;
/// The most names that a refusal lists.
const NAMES_SHOWN: usize = 10;

/// Truncates an external string to the length that a record can hold.
pub(crate) fn clip(text: &str) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(TEXT_BYTES_MAX)])
}

/// Formats user input for a message: truncated, on one line and in backticks.
pub(crate) fn quoted(text: &str) -> String {
    let start = &text[..text.floor_char_boundary(200)];
    let plain = |letter: char| {
        if letter.is_control() { letter.escape_debug().to_string() } else { letter.into() }
    };
    let more = if start.len() < text.len() { "…" } else { "" };
    format!("`{}{more}`", start.chars().map(plain).collect::<String>())
}

/// Joins the first names with commas, and adds an ellipsis if there are more.
pub(crate) fn list(names: &[&str]) -> String {
    let more = if names.len() > NAMES_SHOWN { ", …" } else { "" };
    format!("{}{more}", names[..names.len().min(NAMES_SHOWN)].join(", "))
}

/// Returns the status reason for a running job.
pub(crate) fn trains_with(ranks: usize) -> String {
    format!("training with {}", count(ranks, "rank"))
}
