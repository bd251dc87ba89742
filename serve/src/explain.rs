//! Adds explanations to a model's predictions, in the format of SageMaker Clarify's online
//! explainability. The model is only called with synthetic records, so it can be of any kind.
//!
//! An endpoint with an `ExplainerConfig` explains every request. Otherwise a request must ask for
//! explanations, and the model's layout must have a baseline, as the models of `cluster train` do.
//!
//! Clarify jobs use Python's `shap` instead, which a model's own environment or image does not have.

mod jmespath;
mod records;
mod settings;
mod shapley;
mod synthetic;
mod text;

use std::sync::Once;

use api::spec::explainer::ENABLE_EXPLANATIONS_HEADER;
use axum::body::Bytes;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use gateway::{BodyReader, BufferedBody, PROBE_HEADER, reject};
use serde_json::{Value, json};

use self::jmespath::Expression;
use self::records::{Record, cell_text};
pub(crate) use self::settings::Explainer;
use self::shapley::{Coalitions, Scores};
use self::synthetic::{Feature, MAX_BODY_BYTES, ModelClient, call_model};
use crate::container::{Container, Payload, join_header_values};
use crate::remarks::NOTES_HEADER;

/// Bounds the work for one request: a fast model predicts this many records in about a minute.
const MAX_SYNTHETIC_RECORDS: u64 = 2_000_000;
/// Probabilities are kept this far from 0 and 1, where the log-odds are infinite.
const LOGIT_MARGIN: f64 = 1e-9;
const NO_BASELINE_NOTE: &str = "the request asks for explanations, but there is no baseline to \
    compare with: only classifiers and regressors of `cluster train` have one, not forecasts or \
    models of earlier releases; for other models, give the endpoint an ExplainerConfig";

/// A response extension with the model's own response, which data capture stores for monitors.
#[derive(Clone, Debug)]
pub(crate) struct UnexplainedResponse {
    pub(crate) content_type: Option<HeaderValue>,
    pub(crate) body: Bytes,
}

/// Why a request has no explanations.
enum Failure {
    /// The model's error response.
    Model(Box<Response>),
    /// The request, the settings and the model's responses do not fit together.
    Invalid(String),
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::Invalid(reason)
    }
}

/// Handles `POST /invocations`, with explanations if the endpoint or the request asks for them.
pub(crate) async fn invoke(
    container: &dyn Container,
    configured: Option<&Explainer>,
    head: Parts,
    body: Payload,
) -> Response {
    let requested_filter = requested_filter(&head.headers);
    let is_requested = requested_filter.as_deref().is_some_and(|filter| filter != "`false`");
    // Monitors and Clarify jobs need the model's own response.
    let is_probe = head.headers.contains_key(PROBE_HEADER);
    let is_wanted = (configured.is_some() || is_requested) && !is_probe;
    if !is_wanted || head.uri.path() != "/invocations" {
        return container.invoke(head, body).await;
    }

    let own_explainer = match configured {
        Some(_) => None,
        None => container.layout().await.as_ref().and_then(Explainer::from_layout),
    };
    let Some(explainer) = configured.or(own_explainer.as_ref()) else {
        return with_no_baseline_note(container.invoke(head, body).await);
    };

    let body = match body {
        Payload::Buffered(body) => body,
        Payload::Streamed(stream, _) => {
            let reader = BodyReader::new(MAX_BODY_BYTES as u64, MAX_BODY_BYTES as u64);
            match reader.read_raw(stream).await {
                Ok(body) => body,
                Err(error) => return error.into_response(),
            }
        }
    };

    match predict_and_explain(container, explainer, requested_filter, head, body).await {
        Ok(response) => response,
        Err(Failure::Model(response)) => *response,
        Err(Failure::Invalid(reason)) => {
            reject(StatusCode::BAD_REQUEST, &format!("cannot explain the predictions: {reason}"))
        }
    }
}

/// Returns the request's `EnableExplanations` expression.
fn requested_filter(headers: &HeaderMap) -> Option<String> {
    let text = String::from_utf8_lossy(headers.get(ENABLE_EXPLANATIONS_HEADER)?.as_bytes());
    Some(match text.trim() {
        // JMESPath would take these words for the names of fields.
        word @ ("true" | "false") => format!("`{word}`"),
        expression => expression.to_owned(),
    })
}

fn with_no_baseline_note(mut response: Response) -> Response {
    static LOGGED: Once = Once::new();
    LOGGED.call_once(|| eprintln!("warning: {NO_BASELINE_NOTE}"));
    response.headers_mut().append(NOTES_HEADER, HeaderValue::from_static(NO_BASELINE_NOTE));
    response
}

async fn predict_and_explain(
    container: &dyn Container,
    explainer: &Explainer,
    requested_filter: Option<String>,
    mut head: Parts,
    body: BufferedBody,
) -> Result<Response, Failure> {
    let requested_filter =
        requested_filter.map(|text| settings::parse_expression("EnableExplanations", &text));
    let requested_filter = requested_filter.transpose()?;
    let filter = requested_filter.as_ref().or(explainer.filter.as_ref());

    head.headers.remove(header::ACCEPT_ENCODING);
    let request_body = body.bytes.clone();
    let (mut response_head, output) = call_model(container, head.clone(), body).await?;
    let output_type = join_header_values(&response_head.headers, header::CONTENT_TYPE);
    let output_text = str::from_utf8(&output)
        .map_err(|_| format!("the model returned {output_type}, expected CSV or JSON Lines"))?;

    let mut document = json!({
        "version": "1.0",
        "predictions": { "content_type": output_type, "data": output_text },
        "explanations": {},
    });
    if !filter.is_some_and(Expression::is_false) {
        let exchange = Exchange { head, request_body, output: &output, output_type: &output_type };
        add_explanations(&mut document, container, explainer, filter, exchange).await?;
    }

    let headers = &mut response_head.headers;
    headers.remove(header::CONTENT_LENGTH);
    let content_type =
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response_head.extensions.insert(UnexplainedResponse { content_type, body: output });
    Ok(Response::from_parts(response_head, document.to_string().into()))
}

/// A client's request and the model's response to it.
struct Exchange<'a> {
    head: Parts,
    request_body: Vec<u8>,
    output: &'a [u8],
    output_type: &'a str,
}

async fn add_explanations(
    document: &mut Value,
    container: &dyn Container,
    explainer: &Explainer,
    filter: Option<&Expression>,
    exchange: Exchange<'_>,
) -> Result<(), Failure> {
    let content_type = join_header_values(&exchange.head.headers, header::CONTENT_TYPE);
    let (records, format) = explainer.read_request(&exchange.request_body, &content_type)?;
    let baseline = explainer.baseline(format);
    let mut model = ModelClient::new(container, explainer, exchange.head, format);

    let predictions = if explainer.inputs.is_some() {
        // The layout locates the scores in JSON, and the client may have asked for another format.
        model.predict(records.len(), |index| records[index].clone(), |it| Ok(it.clone())).await?
    } else {
        records::read_predictions(exchange.output, exchange.output_type, records.len())?
    };
    let label_names = predictions.first().map(|it| explainer.label_names(it)).transpose()?;
    if let Some(names) = label_names.filter(|names| !names.is_empty()) {
        document["label_headers"] = names.into();
    }

    let mut selected = Vec::new();
    for (index, prediction) in predictions.iter().enumerate() {
        if is_selected(filter, prediction)? {
            selected.push((index, synthetic::features(explainer, &records[index], &baseline)));
        }
    }
    if selected.is_empty() {
        return Ok(());
    }
    check_budget(explainer, &selected, baseline.len())?;

    let mut explanations = vec![Value::Null; records.len()];
    let mut expected_values = explanations.clone();
    for (index, features) in &selected {
        let subject = Subject { record: &records[*index], features, baseline: &baseline };
        let scores = explainer.scores(&predictions[*index])?;
        let (attributions, expected) = attribute(explainer, &mut model, subject, scores).await?;
        explanations[*index] = describe(explainer, subject, &attributions, expected.len());
        expected_values[*index] = expected.into();
    }

    document["explanations"] =
        json!({ "kernel_shap": explanations, "expected_values": expected_values });
    Ok(())
}

fn is_selected(filter: Option<&Expression>, prediction: &Value) -> Result<bool, String> {
    let Some(filter) = filter else { return Ok(true) };
    let result =
        filter.search(prediction).map_err(|reason| format!("EnableExplanations: {reason}"))?;
    result.as_bool().ok_or_else(|| {
        format!(
            "EnableExplanations gives {:.80} for the prediction {:.200}, expected true or false",
            result.to_string(),
            prediction.to_string()
        )
    })
}

fn check_budget(
    explainer: &Explainer,
    selected: &[(usize, Vec<Feature>)],
    baseline_size: usize,
) -> Result<(), String> {
    let counts =
        selected.iter().map(|(_, it)| Coalitions::count(it.len(), explainer.samples(it.len())));
    let total = counts.fold(0, u64::saturating_add).saturating_mul(baseline_size as u64);
    if total <= MAX_SYNTHETIC_RECORDS {
        return Ok(());
    }

    let advice = match explainer.inputs {
        Some(_) => "send fewer rows",
        None => "send fewer records, or reduce the baseline or NumberOfSamples",
    };
    Err(format!(
        "they need {total} synthetic records, expected at most {MAX_SYNTHETIC_RECORDS}: {advice}"
    ))
}

/// A record to explain.
#[derive(Clone, Copy)]
struct Subject<'a> {
    record: &'a Record,
    features: &'a [Feature],
    baseline: &'a [Record],
}

/// Returns the attributions of each feature, and the expected value to which they add.
async fn attribute(
    explainer: &Explainer,
    model: &mut ModelClient<'_>,
    Subject { record, features, baseline }: Subject<'_>,
    record_scores: Scores,
) -> Result<(Vec<Scores>, Scores), Failure> {
    let samples = explainer.samples(features.len());
    let coalitions =
        Coalitions::new(features.len(), samples, explainer.config.seed.cast_unsigned());
    let count = Coalitions::count(features.len(), samples) as usize * baseline.len();

    let record_at = |index: usize| {
        let is_present = |feature| coalitions.contains(index / baseline.len(), feature);
        synthetic::mix(record, &baseline[index % baseline.len()], features, is_present)
    };
    let scores = model.predict(count, record_at, |prediction| explainer.scores(prediction)).await?;
    if let Some(other) = scores.iter().find(|other| other.len() != record_scores.len()) {
        let expected = record_scores.len();
        let found = other.len();
        return Err(format!("one prediction has {expected} scores, and another has {found}").into());
    }

    let use_logit = explainer.config.use_logit;
    let means = scores.chunks(baseline.len()).map(|scores| apply_link(mean(scores), use_logit));
    let mut means = means.collect::<Result<Vec<_>, _>>()?;
    let attributions = coalitions.attribute(&means, &apply_link(record_scores, use_logit)?);
    Ok((attributions, means.swap_remove(0)))
}

fn mean(scores: &[Scores]) -> Scores {
    let sum = |class: usize| scores.iter().map(|it| it[class]).sum::<f64>();
    (0..scores[0].len()).map(|class| sum(class) / scores.len() as f64).collect()
}

/// Converts probabilities to log-odds if `use_logit` is set.
fn apply_link(scores: Scores, use_logit: bool) -> Result<Scores, String> {
    if !use_logit {
        return Ok(scores);
    }

    let logit = |score: f64| {
        if !(-LOGIT_MARGIN..=1.0 + LOGIT_MARGIN).contains(&score) {
            return Err(format!("UseLogit needs probabilities, but the model returned {score}"));
        }
        let probability = score.clamp(LOGIT_MARGIN, 1.0 - LOGIT_MARGIN);
        Ok((probability / (1.0 - probability)).ln())
    };
    scores.into_iter().map(logit).collect()
}

/// Builds one record's entry of `kernel_shap`, which has an item for each column.
fn describe(
    explainer: &Explainer,
    Subject { record, features, baseline }: Subject<'_>,
    attributions: &[Scores],
    class_count: usize,
) -> Value {
    let mut by_column = vec![Vec::new(); record.len()];
    for (feature, attribution) in features.iter().zip(attributions) {
        let mut item = json!({ "attribution": attribution });
        if let Some(range) = feature.text_range.clone() {
            let text = cell_text(&record[feature.column]);
            let start = text[..range.start].chars().count();
            item["description"] = json!({ "partial_text": text[range], "start_idx": start });
        }
        by_column[feature.column].push(item);
    }

    let describe_column = |(column, mut items): (usize, Vec<Value>)| {
        let is_split =
            explainer.config.text_unit.is_some() && explainer.feature_type(column) == "text";
        if items.is_empty() && !is_split {
            items.push(json!({ "attribution": vec![0.0; class_count] }));
        }

        let mut entry = json!({ "attributions": items });
        if let Some(name) = explainer.config.feature_names.get(column) {
            entry["feature_header"] = name.as_str().into();
        }
        if explainer.config.text_unit.is_some() || !explainer.config.feature_types.is_empty() {
            entry["feature_type"] = explainer.feature_type(column).into();
        }
        if explainer.inputs.is_some() {
            entry["value"] = record[column].clone();
            entry["baseline"] = baseline[0][column].clone();
        }
        entry
    };
    by_column.into_iter().enumerate().map(describe_column).collect()
}
