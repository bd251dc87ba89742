//! Reads the `Retry-After` header of RFC 9110, with which a busy server asks clients to wait.

use chrono::DateTime;

/// Returns the seconds to wait from `now_ms` on. The header contains either seconds or a date.
pub fn retry_after_seconds(header: &str, now_ms: u64) -> Option<u64> {
    let header = header.trim();
    if let Ok(seconds) = header.parse() {
        return Some(seconds);
    }

    let timestamp = DateTime::parse_from_rfc2822(header).ok()?.timestamp();
    Some(u64::try_from(timestamp).ok()?.saturating_sub(now_ms / 1000))
}
