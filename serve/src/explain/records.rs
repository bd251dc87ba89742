//! Reads and writes the records that an explainer exchanges with a model, as CSV or JSON Lines.

use std::borrow::Cow;

use serde_json::Value;
use table_reader::{ModelInputs, ReadOptions, Table, TableSource, excerpt, quote_cell};

use super::jmespath::Expression;

/// The features of one record. A CSV cell stays a string, so that the model gets its original text.
pub(super) type Record = Vec<Value>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordFormat {
    Csv,
    JsonLines,
}

impl RecordFormat {
    pub(super) fn of(content_type: &str) -> Option<Self> {
        let media_type = content_type.split(';').next().unwrap_or_default().to_lowercase();
        match media_type.contains("json") {
            true => Some(Self::JsonLines),
            false => media_type.contains("csv").then_some(Self::Csv),
        }
    }
}

pub(super) fn cell_text(cell: &Value) -> Cow<'_, str> {
    match cell {
        Value::Null => "".into(),
        Value::String(text) => text.into(),
        other => other.to_string().into(),
    }
}

/// Converts a CSV cell to the number or list that it spells, if any.
pub(super) fn typed_cell(text: &str) -> Value {
    let trimmed = text.trim();
    if trimmed.starts_with('[') {
        // Models write lists as Python does, with single quotes.
        let list = serde_json::from_str(trimmed)
            .or_else(|_| serde_json::from_str(&trimmed.replace('\'', "\"")));
        return list.unwrap_or_else(|_| text.into());
    }

    match (trimmed.parse::<i64>(), trimmed.parse::<f64>()) {
        (Ok(integer), _) => integer.into(),
        (_, Ok(number)) if number.is_finite() => number.into(),
        _ => text.into(),
    }
}

fn read_csv(body: &[u8], to_cell: fn(&str) -> Value) -> Result<Vec<Record>, String> {
    let mut reader = csv::ReaderBuilder::new().has_headers(false).flexible(true).from_reader(body);
    let rows = reader.records().map(|row| Ok(row?.iter().map(to_cell).collect()));
    rows.collect::<csv::Result<_>>().map_err(|error| error.to_string())
}

fn read_json(body: &[u8]) -> Result<Vec<Value>, String> {
    let values = serde_json::Deserializer::from_slice(body).into_iter();
    values.collect::<Result<_, _>>().map_err(|error| format!("it is not JSON Lines: {error}"))
}

/// Reads the records of a request or a baseline. `features_path` applies to JSON.
pub(super) fn read_records(
    body: &[u8],
    format: RecordFormat,
    features_path: Option<&Expression>,
) -> Result<Vec<Record>, String> {
    if format == RecordFormat::Csv {
        return read_csv(body, |cell| cell.into());
    }

    let find_features = |line: Value| {
        let found = features_path.map(|path| path.search(&line)).transpose()?;
        match (found, line) {
            (Some(Value::Array(features)), _) | (_, Value::Array(features)) => Ok(features),
            (_, line) => Err(format!(
                "found no list of features in `{}`: set FeaturesAttribute to its path",
                excerpt(&line.to_string())
            )),
        }
    };
    read_json(body)?.into_iter().map(find_features).collect()
}

/// Reads a request as a tabular model does, and returns the normalized cells of its input columns.
pub(super) fn read_table(
    body: &[u8],
    content_type: &str,
    inputs: &ModelInputs,
) -> Result<Vec<Record>, String> {
    let mut options =
        ReadOptions { is_request: true, model: Some(inputs.clone()), ..ReadOptions::default() };
    options.apply_content_type(content_type);
    let table = Table::open(vec![TableSource::from_bytes("the body", body.to_vec())], &options)?;

    let find_column = |name: String| {
        table.layout.column_index(&name).ok_or_else(|| format!("the column `{name}` is missing"))
    };
    let positions = column_names(inputs).map(find_column).collect::<Result<Vec<_>, _>>()?;

    let mut records = Vec::new();
    table.for_each_row(|row| {
        let cells: Vec<&str> = row.cells().collect();
        records.push(positions.iter().map(|position| cells[*position].into()).collect());
        Ok(())
    })?;
    Ok(records)
}

pub(super) fn column_names(inputs: &ModelInputs) -> impl Iterator<Item = String> {
    let columns = inputs.required_columns.iter().filter_map(|it| inputs.layout.columns.get(*it));
    columns.map(|column| column.name.clone())
}

pub(super) fn csv_line(record: &[Value]) -> String {
    let cells = record.iter().map(|cell| quote_cell(&cell_text(cell)).into_owned());
    match Vec::from_iter(cells).join(",") {
        // Readers skip blank lines.
        line if line.is_empty() => "\"\"".to_owned(),
        line => line,
    }
}

/// Splits a model's response into one prediction per record. A CSV row becomes a list.
pub(super) fn read_predictions(
    body: &[u8],
    content_type: &str,
    record_count: usize,
) -> Result<Vec<Value>, String> {
    let predictions = if RecordFormat::of(content_type) == Some(RecordFormat::JsonLines) {
        let is_document = !content_type.contains("jsonl");
        unwrap_document(read_json(body)?, record_count, is_document)
    } else {
        read_csv_predictions(body, record_count)?
    };

    if predictions.len() != record_count {
        return Err(format!(
            "the model returned {} predictions for {record_count} records; explanations need one for each, and a request without a header",
            predictions.len()
        ));
    }
    Ok(predictions)
}

/// Extracts the list from a single JSON document such as `{"predictions": [...]}`.
fn unwrap_document(values: Vec<Value>, record_count: usize, is_document: bool) -> Vec<Value> {
    if let [document] = &values[..]
        && (is_document || record_count > 1)
        && let Some(list) = document.get("predictions").unwrap_or(document).as_array()
        && list.len() == record_count
    {
        return list.clone();
    }
    values
}

fn read_csv_predictions(body: &[u8], record_count: usize) -> Result<Vec<Value>, String> {
    // XGBoost's early images write all predictions on one line: `0.1,0.7` or `[0.1, 0.9],[0.7, 0.3]`.
    let lists = serde_json::from_slice::<Vec<Vec<Value>>>(&[b"[", body, b"]"].concat());
    let rows = match lists {
        Ok(lists) => lists,
        Err(_) => read_csv(body, typed_cell)?,
    };

    Ok(match &rows[..] {
        [line] if record_count > 1 && line.len() == record_count => {
            line.iter().map(|cell| Value::Array(vec![cell.clone()])).collect()
        }
        _ => rows.into_iter().map(Value::Array).collect(),
    })
}

/// Flattens a number or nested lists of numbers. An object counts only if it has a single member.
pub(super) fn flatten_scores(value: &Value) -> Option<Vec<f64>> {
    match value {
        Value::Array(items) if !items.is_empty() => {
            Some(items.iter().map(flatten_scores).collect::<Option<Vec<_>>>()?.concat())
        }
        Value::Object(members) if members.len() == 1 => flatten_scores(members.values().next()?),
        other => Some(vec![other.as_f64()?]),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn splits_the_responses_of_the_usual_servers() {
        for (body, content_type, count, expected) in [
            ("0.1\n0.7\n", "text/csv", 2, json!([[0.1], [0.7]])),
            ("0.1,0.7", "text/csv", 2, json!([[0.1], [0.7]])),
            ("0.1,0.7", "text/csv", 1, json!([[0.1, 0.7]])),
            ("[0.1, 0.9],[0.7, 0.3]", "text/csv", 2, json!([[0.1, 0.9], [0.7, 0.3]])),
            ("\"['a','b']\",\"[0.4,0.6]\"", "text/csv", 1, json!([[["a", "b"], [0.4, 0.6]]])),
            ("{\"p\": 1}\n{\"p\": 2}", "application/jsonlines", 2, json!([{ "p": 1 }, { "p": 2 }])),
            ("[0.5]", "application/jsonlines", 1, json!([[0.5]])),
            ("{\"predictions\": [[1, 2]]}", "application/json", 1, json!([[1, 2]])),
        ] {
            let predictions = read_predictions(body.as_bytes(), content_type, count);
            assert_eq!(predictions.map(Value::Array), Ok(expected), "{body}");
        }
        assert!(read_predictions(b"0.1\n", "text/csv", 2).is_err());
    }
}
