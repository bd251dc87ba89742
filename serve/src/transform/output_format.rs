//! Writes predictions in the format that the extension of a transform's output file promises.

use std::sync::OnceLock;

use api::json_path::object_members;
use api::spec::transform::{AssemblyMode, BatchConfig, SplitType};
use serde::de::IgnoredAny;

use super::input::{FileFormat, RecordSyntax};
use super::shape::{ModelResponse, RecordGroup, field_names, json_to_cells};
use crate::content::media_type;

/// The format of an output file.
#[derive(Debug)]
pub(super) enum OutputFormat {
    /// Holds the column names of the first prediction that was an object.
    Csv(OnceLock<String>),
    /// One JSON document.
    Json,
    JsonLines,
}

fn is_json(bytes: &[u8]) -> bool {
    serde_json::from_slice::<IgnoredAny>(bytes).is_ok()
}

impl OutputFormat {
    /// Returns `None` if the name promises no format, or responses are to be written unchanged.
    pub(super) fn from_name(name: &str, batch: &BatchConfig) -> Option<Self> {
        match name.rsplit_once('.')?.1 {
            _ if batch.assemble == Some(AssemblyMode::None) && !batch.has_filters() => None,
            "csv" => Some(Self::Csv(OnceLock::new())),
            "json" => Some(Self::Json),
            "jsonl" | "ndjson" => Some(Self::JsonLines),
            _ => None,
        }
    }

    pub(super) fn syntax(&self) -> RecordSyntax {
        match self {
            Self::Csv(_) => RecordSyntax::Csv,
            Self::Json | Self::JsonLines => RecordSyntax::Json,
        }
    }

    /// Checks that a join, which keeps the format of its input, can be written in this format.
    pub(super) fn check_join(&self, input: &FileFormat) -> Result<(), String> {
        if self.syntax() == input.syntax {
            return Ok(());
        }

        let extension = if input.syntax == RecordSyntax::Csv { "csv" } else { "jsonl" };
        Err(format!(
            "`--join` keeps the format of `{}`, but the output's name promises another: name it \
             .{extension}",
            input.name
        ))
    }

    /// Returns whether the response to a whole file already has this format.
    pub(super) fn matches(&self, response: &ModelResponse) -> bool {
        match self {
            Self::Csv(_) => response.split_all().is_ok_and(|it| it.0 != RecordSyntax::Json),
            Self::Json => is_json(&response.body),
            Self::JsonLines => media_type(&response.content_type) == "application/jsonlines",
        }
    }

    /// Converts a prediction in JSON to an output line.
    pub(super) fn convert_json(&self, json: String) -> Result<String, String> {
        let Self::Csv(first_names) = self else { return Ok(json) };
        let (Ok(fields), Some(names)) = (object_members(&json), field_names(&json, "")) else {
            return Ok(json_to_cells(&json));
        };

        // The file has no header, so every row must have the same columns.
        let expected_names = first_names.get_or_init(|| {
            eprintln!("cluster: the columns of the output are {names:.300}");
            names.clone()
        });
        if names != *expected_names {
            return Err(format!(
                "its prediction has the columns `{names:.300}`, but others have \
                 `{expected_names:.300}`: name the output .jsonl"
            ));
        }
        Ok(fields.iter().map(|(_, value)| json_to_cells(value)).collect::<Vec<_>>().join(","))
    }

    /// Completes a group's output. In a `.json` file, its lines become elements of one list.
    pub(super) fn finish_group(&self, group: &RecordGroup, lines: Vec<u8>) -> Vec<u8> {
        if !matches!(self, Self::Json) || (group.format.split == SplitType::None && is_json(&lines))
        {
            return lines;
        }

        let mut output = Vec::from_iter(group.is_first.then_some(b'['));
        for (index, line) in lines.split_inclusive(|byte| *byte == b'\n').enumerate() {
            output.extend((index > 0 || !group.is_first).then_some(b','));
            output.push(b'\n');
            // An empty line stands for a blank record that the model rejected.
            let element = line.trim_ascii();
            output.extend_from_slice(if element.is_empty() { &b"null"[..] } else { element });
        }
        if group.is_last {
            output.extend_from_slice(b"\n]\n");
        }
        output
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Renders the output for a CSV file whose groups get these responses, of two predictions each.
    fn render(output_name: &str, responses: &[(&str, &str)]) -> Result<String, String> {
        let batch = BatchConfig::default();
        let input = Arc::new(FileFormat::detect("a.csv", &batch, 2, false)?);
        let format = OutputFormat::from_name(output_name, &batch).expect("a known extension");

        let mut output = Vec::new();
        for (index, (content_type, body)) in responses.iter().copied().enumerate() {
            let is_last = index + 1 == responses.len();
            let group = RecordGroup { is_last, ..RecordGroup::new(&input, index == 0) };
            let response = ModelResponse { content_type: content_type.into(), body: body.into() };
            let predictions = response.split(2, false)?;
            let lines = group.output_lines(&batch, &predictions, false, Some(&format))?;
            output.extend(format.finish_group(&group, lines));
        }
        Ok(String::from_utf8(output).expect("UTF-8"))
    }

    #[test]
    fn the_extension_chooses_the_format() {
        let objects = ("application/json", r#"[{"a":"x,y","b":[1,2]},{"a":null,"b":[3,4]}]"#);
        let lists = ("application/json", "[[1,2],[3,4]]");
        let rows = ("text/csv", "yes,0.5\nno,0.25\n");
        for (name, responses, expected) in [
            ("a.csv", vec![objects], "\"x,y\",1,2\n,3,4\n"),
            ("a.csv", vec![lists, rows], "1,2\n3,4\nyes,0.5\nno,0.25\n"),
            ("a.jsonl", vec![lists, rows], "[1,2]\n[3,4]\n[\"yes\",0.5]\n[\"no\",0.25]\n"),
            ("a.json", vec![lists, lists], "[\n[1,2],\n[3,4],\n[1,2],\n[3,4]\n]\n"),
        ] {
            assert_eq!(render(name, &responses).as_deref(), Ok(expected), "{name}");
        }
    }

    #[test]
    fn predictions_that_do_not_fit_the_extension_are_rejected() {
        let error = render("a.csv", &[("application/json", r#"[{"a":1},{"b":2}]"#)]);
        assert!(error.is_err_and(|it| it.ends_with("others have `a`: name the output .jsonl")));

        let input = FileFormat::detect("a.csv", &BatchConfig::default(), 2, false).expect("known");
        assert!(OutputFormat::JsonLines.check_join(&input).is_err_and(|it| it.ends_with(".csv")));
    }
}
