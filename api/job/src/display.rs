//! Formats numbers, times and strings for display in the terminal and the console.

use std::time::Duration;

use crate::units::now_ms;

/// Truncates a string to `max_chars` characters, and appends an ellipsis if it was longer.
pub fn truncate(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Formats a metric value, such as "0.9731", "7.0000e-5" or "NaN".
pub fn format_metric(value: f64) -> String {
    match value == 0.0 || (1e-3..1e9).contains(&value.abs()) {
        true => format!("{value:.4}"),
        false => format!("{value:.4e}"),
    }
}

/// Escapes a CSV cell so that spreadsheets do not treat it as a formula. Negative numbers stay
/// numbers.
pub fn escape_csv_cell(text: &str) -> String {
    let is_negative_number = text.starts_with('-') && text.parse().is_ok_and(f64::is_finite);
    let is_formula = text.starts_with(['\t', '\r'])
        || text.trim_start().starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠']);
    let formula_escape = if is_formula && !is_negative_number { "'" } else { "" };

    match text.contains([',', '"', ';', '\t', '\r', '\n']) {
        true => format!("\"{formula_escape}{}\"", text.replace('"', "\"\"")),
        false => format!("{formula_escape}{text}"),
    }
}

/// Formats a Unix time in milliseconds relative to now, such as "3 s ago".
pub fn format_ago(time_ms: u64) -> String {
    format!("{} ago", format_duration(Duration::from_millis(now_ms().saturating_sub(time_ms))))
}

/// Formats a duration, such as "42 s", "3 min 5 s" or "2 h 10 min".
pub fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        3600..86400 => format!("{} h {} min", seconds / 3600, seconds % 3600 / 60),
        _ => format!("{} d {} h", seconds / 86400, seconds % 86400 / 3600),
    }
}

/// Formats an amount of money with two decimals, or six for nonzero amounts below 1.
pub fn format_money(value: f64) -> String {
    if value == 0.0 || value.abs() >= 1.0 { format!("{value:.2}") } else { format!("{value:.6}") }
}

/// Formats a size, such as "3.4 MiB".
pub fn format_bytes(count: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = count as f64;
    let mut unit_index = 0;
    while value >= 1024.0 && unit_index + 1 < units.len() {
        value /= 1024.0;
        unit_index += 1;
    }

    if unit_index == 0 { format!("{count} B") } else { format!("{value:.1} {}", units[unit_index]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_cells_cannot_be_formulas() {
        let cells = ["loss", "=1+1", " @a", "-a,\"b\"", "a;=1", "\ta\n", "-1e-3", "-1+1", "-inf"];
        let expected = "loss|'=1+1|' @a|\"'-a,\"\"b\"\"\"|\"a;=1\"|\"'\ta\n\"|-1e-3|'-1+1|'-inf";
        assert_eq!(cells.map(escape_csv_cell).join("|"), expected);
    }

    #[test]
    fn formats_metrics_sizes_and_durations() {
        assert_eq!(
            [0.0, -0.5, 7e-5, f64::NAN].map(format_metric),
            ["0.0000", "-0.5000", "7.0000e-5", "NaN"]
        );
        assert_eq!(format_bytes(512), "512 B");
        assert_eq!(format_bytes(3 << 20), "3.0 MiB");
        assert_eq!(format_duration(Duration::from_secs(185)), "3 min 5 s");
        assert_eq!(format_duration(Duration::from_secs(7800)), "2 h 10 min");
    }
}
