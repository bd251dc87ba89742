//! Builds the synthetic records that mix a record with the baseline, and sends them to the model.

use std::ops::Range;

use axum::body::{Bytes, to_bytes};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use gateway::{BodyReader, BufferedBody};
use serde_json::Value;

use super::records::{self, Record, RecordFormat, cell_text};
use super::{Explainer, Failure, text};
use crate::container::{Container, Payload, join_header_values};

/// The number of records in a call, unless the configuration sets it or the model rejects it.
const DEFAULT_BATCH_RECORDS: usize = 2048;
/// After a rejected batch, the next one is smaller by this factor.
const BATCH_SHRINK_FACTOR: usize = 16;
/// SageMaker's default for `MaxPayloadInMB`.
const DEFAULT_PAYLOAD_MB: usize = 6;
/// The limit for a body that is held in memory to explain it.
pub(super) const MAX_BODY_BYTES: usize = 64 << 20;

/// A part of a record that gets an attribution: a cell, or a unit of a text cell.
#[derive(Debug)]
pub(super) struct Feature {
    pub(super) column: usize,
    pub(super) text_range: Option<Range<usize>>,
}

/// Lists a record's features. A cell that equals the baseline's has no effect, and is left out.
pub(super) fn features(
    explainer: &Explainer,
    record: &Record,
    baseline: &[Record],
) -> Vec<Feature> {
    let mut features = Vec::new();
    for (column, cell) in record.iter().enumerate() {
        let unit = explainer.config.text_unit.filter(|_| explainer.feature_type(column) == "text");
        if let Some((unit, text)) = unit.zip(cell.as_str()) {
            let ranges = text::split(text, unit).into_iter();
            features.extend(ranges.map(|range| Feature { column, text_range: Some(range) }));
        } else if baseline.iter().any(|other| other[column] != *cell) {
            features.push(Feature { column, text_range: None });
        }
    }
    features
}

/// Copies a record, and replaces the features that are not `is_present` with the baseline's values.
pub(super) fn mix(
    record: &Record,
    baseline: &Record,
    features: &[Feature],
    is_present: impl Fn(usize) -> bool,
) -> Record {
    let mut mixed = record.clone();
    // Go backwards, so that a replacement does not move the remaining units of its text.
    for (_, feature) in features.iter().enumerate().rev().filter(|(index, _)| !is_present(*index)) {
        let replacement = &baseline[feature.column];
        match (&mut mixed[feature.column], feature.text_range.clone()) {
            (Value::String(text), Some(range)) => {
                text.replace_range(range, &cell_text(replacement))
            }
            (cell, _) => cell.clone_from(replacement),
        }
    }
    mixed
}

/// Calls the model once, and reads its whole response.
pub(super) async fn call_model(
    container: &dyn Container,
    head: Parts,
    body: BufferedBody,
) -> Result<(axum::http::response::Parts, Bytes), Failure> {
    let response = container.invoke(head, Payload::Buffered(body)).await;
    if !response.status().is_success() {
        return Err(Failure::Model(response.into()));
    }

    let (head, body) = response.into_parts();
    let bytes = to_bytes(body, MAX_BODY_BYTES).await;
    Ok((head, bytes.map_err(|error| format!("cannot read the model's response: {error}"))?))
}

/// Sends synthetic records to the model in batches.
pub(super) struct ModelClient<'a> {
    container: &'a dyn Container,
    explainer: &'a Explainer,
    /// The client's own request, so that its custom attributes and its target model apply.
    head: Parts,
    format: RecordFormat,
    batch_records: usize,
}

impl<'a> ModelClient<'a> {
    pub(super) fn new(
        container: &'a dyn Container,
        explainer: &'a Explainer,
        mut head: Parts,
        format: RecordFormat,
    ) -> Self {
        head.headers.remove(header::CONTENT_LENGTH);
        head.headers.remove(header::CONTENT_ENCODING);
        if explainer.inputs.is_some() {
            // The cells are already normalized, so the model must not guess their format again.
            let exact_csv = HeaderValue::from_static("text/csv; exact=1; header=present");
            head.headers.insert(header::CONTENT_TYPE, exact_csv);
            head.headers.insert(header::ACCEPT, HeaderValue::from_static("application/json"));
        }

        let batch_records = explainer.config.max_records.unwrap_or(DEFAULT_BATCH_RECORDS).max(1);
        Self { container, explainer, head, format, batch_records }
    }

    /// Returns the predictions for the records with the indices `0..count`, each converted by `read`.
    pub(super) async fn predict<T>(
        &mut self,
        count: usize,
        record_at: impl Fn(usize) -> Record,
        read: impl Fn(&Value) -> Result<T, String>,
    ) -> Result<Vec<T>, Failure> {
        let mut results = Vec::new();
        while results.len() < count {
            let (body, record_count) = self.encode_batch((results.len()..count).map(&record_at));
            let predictions = self.send(body, record_count).await;

            // Some models accept only a few records at once, or only one.
            let may_shrink = record_count > 1 && self.explainer.config.max_records.is_none();
            if may_shrink && predictions.as_ref().is_err_and(|failure| !is_overload(failure)) {
                self.batch_records = (record_count / BATCH_SHRINK_FACTOR).max(1);
                continue;
            }

            for prediction in &predictions? {
                results.push(read(prediction)?);
            }
        }
        Ok(results)
    }

    /// Encodes as many records as fit into one call, and returns their number.
    fn encode_batch(&self, remaining: impl Iterator<Item = Record>) -> (String, usize) {
        let config = &self.explainer.config;
        let max_bytes =
            config.max_payload_mb.unwrap_or(DEFAULT_PAYLOAD_MB).saturating_mul(1_000_000);
        let template = config.content_template.as_deref().unwrap_or("$features");

        let mut body = String::new();
        if self.explainer.inputs.is_some() {
            let names = config.feature_names.iter().map(|name| name.as_str().into());
            body = records::csv_line(&Vec::from_iter(names));
        }

        let mut count = 0;
        for record in remaining.take(self.batch_records) {
            let line = match self.format {
                RecordFormat::Csv => records::csv_line(&record),
                RecordFormat::JsonLines => {
                    template.replace("$features", &Value::Array(record).to_string())
                }
            };
            if count > 0 && body.len() + line.len() >= max_bytes {
                break;
            }

            if !body.is_empty() {
                body.push('\n');
            }
            body += &line;
            count += 1;
        }
        (body, count)
    }

    async fn send(&self, body: String, record_count: usize) -> Result<Vec<Value>, Failure> {
        let body = BufferedBody { bytes: body.into(), permit: BodyReader::empty_permit() };
        let (head, bytes) = call_model(self.container, self.head.clone(), body).await?;
        let content_type = join_header_values(&head.headers, header::CONTENT_TYPE);
        Ok(records::read_predictions(&bytes, &content_type, record_count)?)
    }
}

fn is_overload(failure: &Failure) -> bool {
    let Failure::Model(response) = failure else { return false };
    matches!(response.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE)
}
