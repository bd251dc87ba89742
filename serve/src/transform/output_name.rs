//! Notices when a transform's output has a format that its file name contradicts.

use api::spec::transform::BatchConfig;
use serde::de::IgnoredAny;

/// The format of a transform's output.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OutputFormat {
    /// One JSON document, which may span several lines.
    Json,
    /// Several JSON objects or lists, one per line.
    JsonLines,
    /// Several numbers or quoted strings, one per line. Such lines are both CSV and JSON Lines.
    Scalars,
    /// CSV, or anything else that is not JSON.
    NotJson,
}

impl OutputFormat {
    /// `is_first` tells whether `output` is at the start of the file.
    fn detect(output: &[u8], is_first: bool) -> Self {
        let is_json = |bytes: &[u8]| serde_json::from_slice::<IgnoredAny>(bytes).is_ok();
        let first_line = output.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let is_structured = output.starts_with(b"{") || output.starts_with(b"[");

        if is_first && is_structured && is_json(output) {
            Self::Json
        } else if !is_json(first_line) {
            Self::NotJson
        } else if is_structured {
            Self::JsonLines
        } else {
            Self::Scalars
        }
    }
}

/// Returns a warning if a piece of the output does not have the format that the output's extension
/// promises. `is_first` tells whether the piece is at the start of the file.
pub(super) fn check_format(batch: &BatchConfig, output: &[u8], is_first: bool) -> Option<String> {
    let extension = batch.output.rsplit_once('.')?.1.to_lowercase();
    let wanted_type = match extension.as_str() {
        "csv" => "text/csv",
        "json" => "application/json",
        "jsonl" | "ndjson" => "application/jsonlines",
        _ => return None,
    };

    let output = output.trim_ascii();
    if batch.is_verbatim || output.is_empty() {
        return None;
    }

    let is_one_line = !output.contains(&b'\n');
    let found = match (OutputFormat::detect(output, is_first), wanted_type) {
        (OutputFormat::Json, "text/csv" | "application/jsonlines") if !is_one_line => "JSON",
        (OutputFormat::Json | OutputFormat::JsonLines, "text/csv") => "JSON Lines",
        (OutputFormat::JsonLines, "application/json") => "JSON Lines",
        (OutputFormat::Scalars, "application/json") if !(is_first && is_one_line) => "JSON Lines",
        (OutputFormat::NotJson, "application/json" | "application/jsonlines") => "not JSON",
        _ => return None,
    };

    let was_requested = batch.accept.as_deref().is_some_and(|it| it.starts_with(wanted_type));
    let advice = match wanted_type {
        _ if batch.joins_input => "`--join` keeps the format of the input, so change the name",
        "application/json" if found == "JSON Lines" => "name it .jsonl",
        _ if was_requested => "the model does not respond in the requested format",
        "text/csv" => {
            "`--accept text/csv` requests CSV, and `--join` adds the predictions to the rows"
        }
        _ => "`--accept application/jsonlines` requests JSON Lines, for a file named .jsonl",
    };
    Some(format!("the output is {found}, although it is named .{extension}: {advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_only_if_the_extension_contradicts_the_content() {
        let objects = "{\"a\": 1}\n{\"a\": 2}\n";
        for (name, output, expected) in [
            ("a.csv", objects, Some("JSON Lines, although it is named .csv: `--accept text/csv`")),
            ("a.CSV", "[1, 2]\n", Some("is JSON Lines")),
            ("a.csv", "{\n \"a\": 1\n}", Some("is JSON,")),
            ("a.json", objects, Some("name it .jsonl")),
            ("a.json", "1\n2\n", Some("name it .jsonl")),
            ("a.json", "yes,0.5\n", Some("not JSON")),
            ("a.jsonl", "1,0.5\n", Some("`--accept application/jsonlines`")),
            ("a.ndjson", "{\n \"a\": 1\n}", Some("is JSON,")),
            ("a.csv", "1\n2\n", None),
            ("a.csv", "[draft] a,0.5\n", None),
            ("a.csv", "\n", None),
            ("a.json", "{\n \"a\": 1\n}", None),
            ("a.jsonl", objects, None),
            ("a.jsonl", "{\"a\": 1}\n", None),
            ("a.jsonl", "1\n2\n", None),
            ("a.out", objects, None),
            ("a.csv/", objects, None),
        ] {
            let batch = BatchConfig { output: format!("file:///{name}"), ..BatchConfig::default() };
            match (check_format(&batch, output.as_bytes(), true), expected) {
                (Some(warning), Some(expected)) => assert!(warning.contains(expected), "{warning}"),
                (warning, expected) => assert_eq!(warning.as_deref(), expected, "{name} {output}"),
            }
        }
    }
}
