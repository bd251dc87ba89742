//! Builds a batch transform's request bodies and output lines: applies filters and joins, and
//! matches predictions to records. A *join* writes each input record together with its prediction.

use std::ops::Range;
use std::sync::Arc;

use api::format_count;
use api::json_path::{JsonPath, object_members};
use api::spec::transform::{AssemblyMode, BatchConfig, CsvHeaderMode, SplitType};
use serde_json::Value;
use serde_json::value::RawValue;

use super::input::{FileFormat, RecordSyntax};
use super::output_format::OutputFormat;
use super::table::{self, ColumnSelector};
use crate::content::media_type;

/// The name, or name prefix, of joined output columns.
const PREDICTION_COLUMN: &str = "prediction";

/// Records that are sent together.
#[derive(Debug)]
pub(super) struct RecordGroup {
    pub(super) format: Arc<FileFormat>,
    /// The records, one after another.
    pub(super) bytes: Vec<u8>,
    /// Each record's end offset in `bytes`, and its line or record number.
    pub(super) records: Vec<(usize, u64)>,
    /// The rows as sent to a model with a known column layout.
    pub(super) normalized_rows: Vec<String>,
    /// The number of records before this group in its file.
    pub(super) preceding_records: u64,
    /// Whether this is the file's first group.
    pub(super) is_first: bool,
    /// Whether this is the file's last group.
    pub(super) is_last: bool,
}

/// A successful response from the model.
#[derive(Default)]
pub(super) struct ModelResponse {
    pub(super) content_type: String,
    pub(super) body: Vec<u8>,
}

/// The syntax of a response, and one prediction per record.
type Predictions<'a> = (RecordSyntax, Vec<&'a str>);

impl ModelResponse {
    /// Splits the response into CSV rows, lines or one JSON document, regardless of the request's
    /// record count.
    pub(super) fn split_all(&self) -> Result<Predictions<'_>, String> {
        let text = str::from_utf8(&self.body).unwrap_or_default().trim_end_matches(['\r', '\n']);
        let record_count = match RecordSyntax::from_content_type(&self.content_type) {
            _ if text.is_empty() => 0,
            _ if serde_json::from_str::<&RawValue>(text).is_ok() => 1,
            RecordSyntax::Csv => table::rows(text).count(),
            _ => text.lines().count(),
        };
        self.split(record_count, true)
    }

    /// Like `split_all`, but also splits a JSON list of predictions into its elements.
    pub(super) fn split_list(&self) -> Result<Predictions<'_>, String> {
        let (syntax, items) = self.split_all()?;
        let elements = match items[..] {
            [document] if syntax == RecordSyntax::Json => prediction_elements(document),
            _ => None,
        };
        Ok((syntax, elements.unwrap_or(items)))
    }

    /// Splits the response into exactly `record_count` predictions, or fails. With
    /// `is_single_record`, requests never hold several records, so a list is one prediction.
    pub(super) fn split(
        &self,
        record_count: usize,
        is_single_record: bool,
    ) -> Result<Predictions<'_>, String> {
        let media = media_type(&self.content_type);
        let mut syntax = RecordSyntax::from_content_type(&self.content_type);
        let text = str::from_utf8(&self.body).ok().filter(|text| !text.contains('\0'));
        let text = text.ok_or_else(|| {
            format!("the response is `{media}`, expected text: accept text/csv or application/json")
        })?;

        // Many handlers return JSON but label it with the requested type.
        let is_json = media != "application/jsonlines" && text.trim_start().starts_with(['[', '{']);
        let document = is_json.then(|| serde_json::from_str::<&RawValue>(text));
        let mut items: Vec<&str> = match &document {
            Some(Ok(full_json)) => {
                syntax = RecordSyntax::Json;
                prediction_elements(full_json.get())
                    .filter(|_| !is_single_record)
                    .unwrap_or_else(|| vec![full_json.get()])
            }
            _ if text.is_empty() && !is_single_record => Vec::new(),
            _ if syntax == RecordSyntax::Csv => table::rows(text).collect(),
            _ => text.split('\n').collect(),
        };

        items.iter_mut().for_each(|line| *line = line.strip_suffix('\r').unwrap_or(line));
        // A trailing newline does not start another prediction.
        if items.len() > 1 {
            items.pop_if(|last| last.is_empty());
        }
        while items.len() > record_count && items.pop_if(|last| last.is_empty()).is_some() {}

        if let ([line], RecordSyntax::Csv, false, 2..) = (&items[..], syntax, is_json, record_count)
        {
            // XGBoost's containers put all predictions on one line.
            let cells: Vec<&str> = table::cells(line).collect();
            items = if cells.len() == record_count { cells } else { items };
        }

        match document {
            _ if items.len() == record_count => Ok((syntax, items)),
            Some(Err(error)) if items.len() == 1 => Err(format!(
                "the response is not JSON ({error}): accept text/csv if it contains NaN"
            )),
            _ => {
                let returned_count = format_count(items.len(), "answer");
                let sent_count = format_count(record_count, "record");
                Err(format!(
                    "the model returned {returned_count} for {sent_count}, expected one for each"
                ))
            }
        }
    }
}

/// Returns the elements of `[…]` or `{"predictions": […]}`. PCA and Random Cut Forest use other
/// names for their only field.
fn prediction_elements(json: &str) -> Option<Vec<&str>> {
    let list = match json.starts_with('{') {
        true => match &object_members(json).ok()?[..] {
            [(name, list)] if name == "projections" || name == "scores" => *list,
            items => items.iter().find(|(name, _)| name == "predictions")?.1,
        },
        false => json,
    };
    Some(
        serde_json::from_str::<Vec<&RawValue>>(list).ok()?.into_iter().map(RawValue::get).collect(),
    )
}

/// Converts JSON to CSV cells, one per list element.
pub(super) fn json_to_cells(json: &str) -> String {
    match json.as_bytes().first() {
        Some(b'[') if let Some(items) = prediction_elements(json) => {
            // Flatten one level of nesting; deeper lists stay JSON.
            let flattened = items.into_iter().flat_map(|item| match item.starts_with('[') {
                true => prediction_elements(item).unwrap_or_else(|| vec![item]),
                false => vec![item],
            });
            flattened.map(json_to_cell).collect::<Vec<_>>().join(",")
        }
        _ => json_to_cell(json),
    }
}

fn json_to_cell(json: &str) -> String {
    match json.as_bytes().first() {
        Some(b'"') if let Ok(text) = serde_json::from_str::<String>(json) => {
            table::quote_cell(&text).into()
        }
        _ if json == "null" => String::new(),
        _ => table::quote_cell(json).into(),
    }
}

/// Builds the column names for a prediction that is an object, avoiding those in `existing_header`.
pub(super) fn field_names(prediction: &str, existing_header: &str) -> Option<String> {
    let mut names = Vec::<String>::new();
    for (name, value) in object_members(prediction).ok()? {
        match table::cell_count(&json_to_cells(value)) {
            1 => names.push(name),
            width => names.extend((0..width).map(|index| format!("{name}_{index}"))),
        }
    }

    let existing_header: Vec<String> = table::cells(existing_header).map(table::unquote).collect();
    while names.iter().any(|name| existing_header.iter().any(|it| it.eq_ignore_ascii_case(name))) {
        names = names.iter().map(|name| format!("{PREDICTION_COLUMN}_{name}")).collect();
    }
    Some(names.iter().map(|name| table::quote_cell(name)).collect::<Vec<_>>().join(","))
}

/// Explains the numbered prediction columns of a built-in classifier, whose CSV starts with the
/// class.
pub(super) fn column_legend(layout: &Value) -> Option<String> {
    let class = layout["answers"]["class"].as_str()?;
    let score = layout["answers"]["score"].as_str()?;
    Some(format!(
        "the column `{PREDICTION_COLUMN}_0` is the response's `{class}`, followed by its `{score}`"
    ))
}

/// Converts a prediction to a JSON number, string or list.
fn prediction_to_json(syntax: RecordSyntax, prediction: &str) -> String {
    let is_json = |text: &str| serde_json::from_str::<&RawValue>(text).is_ok();
    let value =
        |text: &str| if is_json(text) { text.into() } else { Value::from(text).to_string() };
    if syntax != RecordSyntax::Csv {
        return value(prediction);
    }

    let items: Vec<String> =
        table::cells(prediction).map(|it| value(&table::unquote(it))).collect();
    if items.len() == 1 { items.concat() } else { format!("[{}]", items.join(",")) }
}

/// Joins a JSON record with its prediction, using SageMaker's field names.
fn join_json(record: &str, prediction: &str) -> Result<String, String> {
    let record = serde_json::from_str::<&RawValue>(record);
    let record = record.map_err(|error| format!("it is not JSON: {error}"))?.get();
    Ok(match record.strip_suffix('}').map(str::trim_end) {
        Some("{") => format!("{{\"SageMakerOutput\":{prediction}}}"),
        Some(unclosed_object) => format!("{unclosed_object},\"SageMakerOutput\":{prediction}}}"),
        None => format!("{{\"SageMakerInput\":{record},\"SageMakerOutput\":{prediction}}}"),
    })
}

fn apply_filter(filter: Option<&JsonPath>, json: &str) -> Result<String, String> {
    let Some(filter) = filter else { return Ok(json.to_owned()) };
    filter.select(json).map_err(|reason| format!("the filter `{filter}`: {reason}"))
}

/// Returns whether responses must be split into one prediction per record.
pub(super) fn needs_one_prediction_per_record(batch: &BatchConfig, format: &FileFormat) -> bool {
    let is_lines = batch.assemble != Some(AssemblyMode::None) && format.split != SplitType::None;
    let has_ids = batch.adds_ids && format.split != SplitType::None;
    batch.joins_input || batch.output_filter.is_some() || has_ids || is_lines && !batch.is_verbatim
}

impl RecordGroup {
    /// Creates an empty group.
    pub(super) fn new(format: &Arc<FileFormat>, is_first: bool) -> Self {
        let (bytes, records, normalized_rows, preceding_records) = Default::default();
        Self {
            format: Arc::clone(format),
            bytes,
            records,
            normalized_rows,
            preceding_records,
            is_first,
            is_last: false,
        }
    }

    /// Returns whether the group is a single blank line of plain text.
    pub(super) fn is_blank(&self) -> bool {
        self.records.len() == 1
            && self.format.is_plain_text_lines()
            && self.bytes.trim_ascii().is_empty()
    }

    fn record(&self, index: usize) -> &[u8] {
        &self.bytes
            [index.checked_sub(1).map_or(0, |last| self.records[last].0)..self.records[index].0]
    }

    /// Returns a record as a string. Records that are filtered or joined are always UTF-8.
    fn record_text(&self, index: usize) -> &str {
        str::from_utf8(self.record(index)).unwrap_or_default()
    }

    /// Formats the location of some records, such as "`a.csv`, lines 3 to 7".
    pub(super) fn describe_range(&self, range: &Range<usize>) -> String {
        let line = |index: usize| self.records.get(index).map_or(1, |record| record.1);
        self.format.describe_range(line(range.start), line(range.end.saturating_sub(1)))
    }

    fn with_location(&self, index: usize) -> impl Fn(String) -> String {
        move |problem| format!("{}: {problem}", self.describe_range(&(index..index + 1)))
    }

    /// Builds the request body for a range of the records.
    pub(super) fn request_body(
        &self,
        batch: &BatchConfig,
        range: Range<usize>,
    ) -> Result<Vec<u8>, String> {
        let FileFormat { syntax, split, max_records, header_row: names, normalized_header, .. } =
            &*self.format;
        if let Some(names) = normalized_header {
            let lines = names.iter().chain(&self.normalized_rows[range]);
            return Ok(String::from_iter(lines.flat_map(|line| [line.as_str(), "\n"])).into_bytes());
        }

        let filter = batch.input_filter.as_ref();
        let mut body = Vec::new();
        let mut columns = ColumnSelector::new(filter, names.as_deref());
        let mut row = String::new();
        if let Some(names) = names.as_ref().filter(|_| batch.header == Some(CsvHeaderMode::Repeat))
        {
            columns.write_selected(names, &mut row).map_err(self.with_location(range.start))?;
            body.extend(row.bytes().chain(*b"\n"));
        }

        let is_table = *split == SplitType::Line && !batch.is_verbatim;
        for index in range {
            match (filter, syntax) {
                (_, RecordSyntax::Csv) if filter.is_some() || is_table => {
                    row.clear();
                    columns
                        .write_selected(self.record_text(index), &mut row)
                        .map_err(self.with_location(index))?;
                    if is_table && row.contains('"') {
                        row = table::unquote_numbers(&row);
                    }
                    // Send an empty row as `""`, because models skip blank lines.
                    body.extend_from_slice(if row.is_empty() { b"\"\"" } else { row.as_bytes() });
                }
                (None, _) => body.extend_from_slice(self.record(index)),
                _ => body.extend(
                    apply_filter(filter, self.record_text(index))
                        .map_err(self.with_location(index))?
                        .bytes(),
                ),
            }
            body.extend((*split == SplitType::Line && *max_records > 1).then_some(b'\n'));
        }
        Ok(body)
    }

    /// Returns the output for a response that is not split.
    pub(super) fn raw_output(&self, batch: &BatchConfig, mut response: ModelResponse) -> Vec<u8> {
        // End with a newline, or this response's last prediction would share a line with the next
        // response's first.
        let needs_separator =
            self.format.split == SplitType::Line && !self.is_last && is_line_delimited(&response);
        if (needs_separator || batch.assemble == Some(AssemblyMode::Line))
            && !response.body.ends_with(b"\n")
        {
            response.body.push(b'\n');
        }
        response.body
    }

    /// Builds one output line per record. With `has_known_fields`, a join gives each prediction
    /// field its own cells.
    pub(super) fn output_lines(
        &self,
        batch: &BatchConfig,
        predictions: &Predictions<'_>,
        has_known_fields: bool,
        output_format: Option<&OutputFormat>,
    ) -> Result<Vec<u8>, String> {
        let (syntax, predictions) = predictions;
        let filter = batch.output_filter.as_ref();
        let is_table = self.format.syntax == RecordSyntax::Csv;
        let to_cells = |prediction: &str| match syntax {
            RecordSyntax::Csv => prediction.to_owned(),
            RecordSyntax::Json
                if has_known_fields && let Ok(fields) = object_members(prediction) =>
            {
                fields.iter().map(|(_, value)| json_to_cells(value)).collect::<Vec<_>>().join(",")
            }
            RecordSyntax::Json => json_to_cells(prediction),
            RecordSyntax::Text | RecordSyntax::Binary => table::quote_cell(prediction).into(),
        };

        let first_json_prediction = predictions
            .first()
            .copied()
            .filter(|_| has_known_fields && *syntax == RecordSyntax::Json);
        let output_header =
            self.format.header_row.as_ref().filter(|_| batch.joins_input).map(|output_header| {
                match predictions.first().map_or(1, |first| table::cell_count(&to_cells(first))) {
                    1 => format!("{output_header},{PREDICTION_COLUMN}"),
                    _ if let Some(field_header) =
                        first_json_prediction.and_then(|it| field_names(it, output_header)) =>
                    {
                        format!("{output_header},{field_header}")
                    }
                    width => (0..width).fold(output_header.clone(), |header, index| {
                        format!("{header},{PREDICTION_COLUMN}_{index}")
                    }),
                }
            });

        let mut columns = ColumnSelector::new(filter, output_header.as_deref());
        let mut text = String::new();
        if let Some(names) = output_header.as_ref().filter(|_| self.is_first) {
            columns.write_selected(names, &mut text).map_err(self.with_location(0))?;
            text.push('\n');
        }

        let wants_csv = is_table && !batch.is_verbatim && batch.accept.is_none();
        for (index, prediction) in predictions.iter().enumerate() {
            let line_start = text.len();
            let result = if batch.joins_input && is_table {
                columns.write_selected(
                    &format!("{},{}", self.record_text(index), to_cells(prediction)),
                    &mut text,
                )
            } else if batch.joins_input || *syntax == RecordSyntax::Json {
                let full_json = match batch.joins_input {
                    true => {
                        join_json(self.record_text(index), &prediction_to_json(*syntax, prediction))
                    }
                    false => Ok((*prediction).to_owned()),
                };
                // Replacing newlines is safe: JSON strings cannot contain raw ones.
                let json = full_json.and_then(|full_json| apply_filter(filter, &full_json));
                let line = json.map(|json| json.replace(['\n', '\r'], " ")).and_then(|json| {
                    match output_format {
                        Some(format) => format.convert_json(json),
                        None if wants_csv && !json.starts_with('{') => Ok(json_to_cells(&json)),
                        None => Ok(json),
                    }
                });
                line.map(|line| text.push_str(&line))
            } else if output_format.is_some_and(|format| format.syntax() == RecordSyntax::Json) {
                let mut selected = String::new();
                let result = columns.write_selected(prediction, &mut selected);
                text.push_str(&prediction_to_json(*syntax, &selected).replace(['\n', '\r'], " "));
                result
            } else {
                columns.write_selected(prediction, &mut text)
            };
            result.map_err(self.with_location(index))?;

            if let Some(ids) = &self.format.ids {
                let record = text.split_off(line_start);
                let syntax = match syntax {
                    _ if let Some(format) = output_format => format.syntax(),
                    _ if batch.joins_input => self.format.syntax,
                    RecordSyntax::Csv | RecordSyntax::Json => *syntax,
                    // Many servers do not set a content type, so assume the requested type.
                    _ => {
                        RecordSyntax::from_content_type(batch.accept.as_deref().unwrap_or_default())
                    }
                };
                let number = self.preceding_records + index as u64;
                text +=
                    &ids.annotate(number, syntax, &record).map_err(self.with_location(index))?;
            }

            // Write an empty row as `""`, because CSV readers skip blank lines.
            text += if is_table && text.len() == line_start { "\"\"\n" } else { "\n" };
        }
        Ok(text.into_bytes())
    }
}

/// Returns whether a response's type implies one line per record.
pub(super) fn is_line_delimited(response: &ModelResponse) -> bool {
    ["text/csv", "application/jsonlines"].contains(&media_type(&response.content_type).as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Renders `request>output` for a file with these records. `|` stands for a newline.
    fn render(name: &str, records: &str, batch: Value, response: (&str, &str)) -> String {
        let batch: BatchConfig = serde_json::from_value(batch).expect("valid");
        let mut format = FileFormat::detect(name, &batch, 9, false).expect("known");
        let mut records: Vec<&str> = records.split('|').collect();
        format.header_row = batch.header.map(|_| records.remove(0).to_owned());
        let ends = (1..=records.len()).map(|end| (records[..end].concat().len(), end as u64));
        let bytes = records.concat().into_bytes();
        let format = Arc::new(format);
        let group =
            RecordGroup { bytes, records: ends.collect(), ..RecordGroup::new(&format, true) };
        let response = ModelResponse { content_type: response.0.into(), body: response.1.into() };

        let try_render = || {
            let request = group.request_body(&batch, 0..records.len())?;
            let output =
                group.output_lines(&batch, &response.split(records.len(), false)?, true, None)?;
            Ok(String::from_utf8_lossy(&[request, output].join(&b'>')).replace('\n', "|"))
        };
        try_render().unwrap_or_else(|error: String| error)
    }

    #[test]
    fn every_response_format_yields_one_prediction_per_record() {
        let csv = "text/csv";
        let json = "application/json";
        for (response, expected) in [
            ((csv, "0.10\r\n7\r\n\r\n"), "1|2|>0.10|7|"),
            ((csv, "0.10,7"), "1|2|>0.10|7|"),
            ((csv, "[0.10, 7]"), "1|2|>0.10|7|"),
            ((json, "[[1, 2],\n [\"a,b\", null]]"), "1|2|>1,2|\"a,b\",|"),
            ((json, r#"{"predictions": [{"a": 1}, null]}"#), "1|2|>{\"a\": 1}|\"\"|"),
            ((json, r#"{"scores": [{"a": 1}, 2]}"#), "1|2|>{\"a\": 1}|2|"),
            ((csv, "1\n"), "the model returned 1 answer for 2 records, expected one for each"),
            (
                (json, "[1,2,3]"),
                "the model returned 3 answers for 2 records, expected one for each",
            ),
            ((csv, ""), "the model returned 0 answers for 2 records, expected one for each"),
        ] {
            assert_eq!(render("a.csv", "1|2", serde_json::json!({}), response), expected);
        }
    }

    #[test]
    fn records_are_filtered_and_joined() {
        let batch = |input, output| serde_json::json!({ "input_filter": input, "joins": true, "output_filter": output });
        let mut with_header = batch("$[1:]", "$['id','prediction_1']");
        with_header["header"] = "yes".into();
        let actual =
            render("a.csv", "id,x|007,\"1.0\"|\"a,b\",2", with_header, ("", "[[1,2],[3,4]]"));
        assert_eq!(actual, "1.0|2|>id,prediction_1|007,2|\"a,b\",4|");

        let response = ("", r#"{"predictions": [{"label": "a,b", "shares": [0.25, 0.75]}]}"#);
        let actual = render("a.csv", "7,8", batch("$[1]", "$"), response);
        assert_eq!(actual, "8|>7,8,\"a,b\",0.25,0.75|");

        for (header, expected) in [
            ("id,x", ">id,x,label,shares_0,shares_1|"),
            ("Label,x", ">Label,x,prediction_label,prediction_shares_0,prediction_shares_1|"),
        ] {
            let mut with_header = batch("$[1]", "$");
            with_header["header"] = "yes".into();
            let actual = render("a.csv", &format!("{header}|7,8"), with_header, response);
            assert!(actual.contains(expected), "{actual}");
        }

        let records = r#"{"id":1e400,"x":[1]}|{"x":[2]}"#;
        let response = ("text/csv", "a\n1,2\n");
        let actual = render("a.jsonl", records, batch("$.x", "$"), response);
        let expected = r#"[1]|[2]|>{"id":1e400,"x":[1],"SageMakerOutput":"a"}|{"x":[2],"SageMakerOutput":[1,2]}|"#;
        assert_eq!(actual, expected);

        let actual = render("a.jsonl", records, batch("$.x", "$.id"), response);
        assert!(
            actual.starts_with("`a.jsonl`, line 2: the filter `$.id`: there is no `id`"),
            "{actual}"
        );
    }
}
