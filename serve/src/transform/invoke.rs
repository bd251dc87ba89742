//! Sends groups of records to the model. Retries transient errors, and bisects a failing group to
//! find the bad record.

use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use api::display::truncate;
use api::lock;
use api::spec::transform::{BatchConfig, SplitType};
use api::units::TimeSpan;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode, header};
use learners::ParseNotes;
use serde_json::Value;

use super::input::RecordSyntax;
use super::output_format::OutputFormat;
use super::shape::{
    ModelResponse, RecordGroup, is_line_delimited, needs_one_prediction_per_record,
};
use crate::container::join_header_values;
use crate::proxy::ContainerClient;

/// SageMaker's defaults.
const DEFAULT_TIMEOUT: TimeSpan = TimeSpan::seconds(600);
const DEFAULT_RETRIES: u32 = 3;
/// The delay before the first retry. It doubles with each retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// Invokes the model for a transform.
pub(super) struct ModelInvoker {
    pub(super) client: ContainerClient,
    pub(super) batch: BatchConfig,
    /// Whether to request CSV when joining with CSV rows. A JSON prediction would end up in a
    /// single cell.
    pub(super) joins_csv: bool,
    /// Whether the model's predictions are objects with known fields.
    pub(super) has_known_fields: bool,
    /// The format that the output's name promises.
    pub(super) output_format: Option<OutputFormat>,
    /// A message that says what the numbered prediction columns of a joined CSV mean.
    pub(super) legend: Option<String>,
    /// Notes on how the files and requests were parsed.
    pub(super) remarks: Arc<Mutex<ParseNotes>>,
    /// The file locations of the records that the model is working on.
    pub(super) in_flight: Mutex<Vec<String>>,
    /// The first warning, such as a tolerated mismatch between records and predictions.
    pub(super) warning: OnceLock<String>,
}

struct InvocationError {
    message: String,
    /// Whether the same request may work later.
    is_retryable: bool,
    /// Whether a single record could have caused the error.
    may_be_bad_record: bool,
}

impl ModelInvoker {
    /// Returns the output bytes for a group of records.
    pub(super) async fn transform_group(&self, group: &RecordGroup) -> Result<Vec<u8>, String> {
        let output = self.predict_group(group).await?;
        Ok(match &self.output_format {
            Some(format) => format.finish_group(group, output),
            None => output,
        })
    }

    async fn predict_group(&self, group: &RecordGroup) -> Result<Vec<u8>, String> {
        let all_records = 0..group.records.len();
        let batch = &self.batch;
        let output_format = self.output_format.as_ref();
        if all_records.is_empty() {
            return group.output_lines(
                batch,
                &(RecordSyntax::Csv, Vec::new()),
                false,
                output_format,
            );
        }

        let location = group.describe_range(&all_records);
        let mut retries = 0;
        lock(&self.in_flight).push(location.clone());
        let result = loop {
            match self.send(group, group.request_body(batch, all_records.clone())?).await {
                Err(failure) if failure.may_be_bad_record && group.is_blank() => {
                    break Err(failure);
                }
                Err(failure)
                    if failure.is_retryable
                        && retries < batch.retries.unwrap_or(DEFAULT_RETRIES) =>
                {
                    eprintln!("cluster: {location}: {}; trying again", failure.message);
                    tokio::time::sleep(INITIAL_BACKOFF * (1 << retries)).await;
                    retries += 1;
                }
                result => break result,
            }
        };

        // If the model sent no response, it may have crashed on these records. They then stay in
        // `in_flight`, so that the crash message can name them.
        if result.as_ref().err().is_none_or(|failure| failure.may_be_bad_record) {
            lock(&self.in_flight).retain(|it| *it != location);
        }

        let is_single_record = group.format.max_records == 1;
        let failure = match result {
            Ok(response) if needs_one_prediction_per_record(batch, &group.format) => {
                match response.split(all_records.len(), is_single_record) {
                    Ok(predictions) => {
                        if predictions.0 == RecordSyntax::Csv
                            && group.is_first
                            && group.format.header_row.is_some()
                            && let Some(legend) = &self.legend
                        {
                            eprintln!("cluster: {legend}");
                        }

                        return group.output_lines(
                            batch,
                            &predictions,
                            self.has_known_fields,
                            output_format,
                        );
                    }
                    Err(message) => {
                        InvocationError { message, is_retryable: false, may_be_bad_record: true }
                    }
                }
            }
            Ok(response) if batch.adds_ids => {
                let predictions =
                    response.split_all().map_err(|message| format!("{location}: {message}"))?;
                return group.output_lines(batch, &predictions, false, output_format);
            }
            Ok(response) if output_format.is_some_and(|format| !format.matches(&response)) => {
                let predictions =
                    response.split_list().map_err(|message| format!("{location}: {message}"))?;
                return group.output_lines(batch, &predictions, false, output_format);
            }
            Ok(response) => {
                if group.format.split == SplitType::Line
                    && is_line_delimited(&response)
                    && let Err(message) = response.split(all_records.len(), is_single_record)
                {
                    self.warning.get_or_init(|| format!("{location}: {message}"));
                }
                return Ok(group.raw_output(batch, response));
            }
            // The model rejected a blank line. Write an empty line for it, so that later
            // predictions stay aligned with their input.
            Err(failure) if failure.may_be_bad_record && group.is_blank() => {
                let note = format!(
                    "{location} is empty, so its output is an empty line: {}",
                    failure.message
                );
                super::record_remarks(
                    &self.remarks,
                    ParseNotes { notes: vec![note], ..ParseNotes::default() },
                );
                return Ok(b"\n".into());
            }
            Err(failure) => failure,
        };

        let (range, message) = self.bisect_failure(group, all_records, failure).await;
        let may_be_header = group.is_first
            && range == (0..1)
            && group.format.header_row.is_none()
            && group.format.normalized_header.is_none();
        let hint = match group.format.syntax {
            _ if batch.is_verbatim => "",
            RecordSyntax::Csv if may_be_header && batch.header.is_none() => {
                "; if these are column names, pass `--header yes`"
            }
            _ if range.len() > 1 => "; `--records 1` sends each record separately",
            _ => "",
        };
        Err(format!("{}: {message}{hint}", group.describe_range(&range)))
    }

    /// Narrows a failing range by halving it for as long as one half still fails.
    async fn bisect_failure(
        &self,
        group: &RecordGroup,
        mut range: Range<usize>,
        mut failure: InvocationError,
    ) -> (Range<usize>, String) {
        'halving: while failure.may_be_bad_record && range.len() > 1 {
            let middle = range.start.midpoint(range.end);
            for half in [range.start..middle, middle..range.end] {
                let Ok(body) = group.request_body(&self.batch, half.clone()) else { break };
                let half_failure = match self.send(group, body).await {
                    Ok(response) if needs_one_prediction_per_record(&self.batch, &group.format) => {
                        let message = response.split(half.len(), false).err();
                        message.map(|message| InvocationError {
                            message,
                            is_retryable: false,
                            may_be_bad_record: true,
                        })
                    }
                    result => result.err(),
                };
                if let Some(half_failure) =
                    half_failure.filter(|half_failure| half_failure.may_be_bad_record)
                {
                    range = half;
                    failure = half_failure;
                    continue 'halving;
                }
            }
            break;
        }

        (range, failure.message)
    }

    async fn send(
        &self,
        group: &RecordGroup,
        body: Vec<u8>,
    ) -> Result<ModelResponse, InvocationError> {
        let mut request = Request::post("/invocations");
        let csv_accept =
            (self.joins_csv && group.format.syntax == RecordSyntax::Csv).then_some("text/csv");
        let headers = [
            (header::CONTENT_TYPE, group.format.content_type.as_deref()),
            (header::ACCEPT, self.batch.accept.as_deref().or(csv_accept)),
        ];
        for (name, value) in headers {
            request = match value {
                Some(value) => request.header(name, value),
                None => request,
            };
        }

        let exchange = async {
            let request = request.body(Body::from(body)).map_err(|error| error.to_string())?;
            let (head, body) = self.client.send(request).await?.into_parts();
            let read_error = |error| format!("it is incomplete, or has more than 1 GiB ({error})");
            let body = to_bytes(body, MAX_RESPONSE_BYTES).await.map_err(read_error)?;
            Ok::<_, String>((head, body))
        };

        let limit = self.batch.timeout.unwrap_or(DEFAULT_TIMEOUT);
        let transport_error =
            |message| InvocationError { message, is_retryable: true, may_be_bad_record: false };
        let (head, body) = match tokio::time::timeout(limit.0, exchange).await {
            Ok(response) => response
                .map_err(|error| transport_error(format!("the response is lost: {error}")))?,
            Err(_) => {
                let advice = "send fewer records per request, or raise the timeout";
                return Err(transport_error(format!(
                    "the model has not responded within {limit}: {advice}"
                )));
            }
        };

        if head.status.is_success() {
            super::record_remarks(&self.remarks, crate::parse_remarks(&head.headers));
            let content_type = join_header_values(&head.headers, header::CONTENT_TYPE);
            return Ok(ModelResponse { content_type, body: body.into() });
        }

        let busy_statuses = [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE];
        let is_busy = busy_statuses.contains(&head.status);
        let responder = match join_header_values(&head.headers, gateway::CONTAINER_HEADER).as_str()
        {
            "" => "the model".to_owned(),
            name => format!("container `{name}`"),
        };
        Err(InvocationError {
            message: format!(
                "{responder} returned {}: {}",
                head.status.as_u16(),
                extract_error_message(&body)
            ),
            is_retryable: is_busy || head.status.is_server_error(),
            may_be_bad_record: !is_busy,
        })
    }
}

/// Extracts the message from an error body. In a traceback it follows the last frame.
fn extract_error_message(body: &[u8]) -> String {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let error_text =
        json["error"].as_str().map_or_else(|| String::from_utf8_lossy(body), Into::into);
    let lines: Vec<&str> = error_text.lines().collect();
    let last_frame = lines.iter().rposition(|line| line.starts_with("  File \"")).unwrap_or(0);
    let message_lines =
        lines[last_frame..].iter().skip_while(|line| last_frame > 0 && line.starts_with(' '));
    truncate(
        &message_lines.flat_map(|line| line.split_whitespace()).collect::<Vec<_>>().join(" "),
        500,
    )
}
