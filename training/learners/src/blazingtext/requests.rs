//! Serves BlazingText in SageMaker's formats. The request's format determines the response format.
//! The `accept` header is ignored.

use std::io::{self, Write};

use serde::{Deserialize, Serialize};
use tables::Format;

use super::model::TextModel;
use super::{TrainingMode, fasttext};
use crate::{EncodedResponse, InferenceError, InferenceRequest, Model};

pub(super) const REQUEST_TYPES: [&str; 3] =
    ["application/json", "application/jsonlines", "text/plain"];
const MAX_RESPONSE_VALUES: usize = 10_000_000;

#[derive(Deserialize)]
#[serde(expecting = "an object")]
struct JsonRequest {
    instances: Vec<String>,
    #[serde(default)]
    configuration: RequestConfiguration,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object")]
struct RequestConfiguration {
    k: Option<i64>,
}

/// A sentence or word, and the number of top labels to return.
#[derive(Deserialize)]
#[serde(expecting = "an object")]
struct Instance {
    source: String,
    k: Option<i64>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Prediction<'a> {
    Labels { label: Vec<&'a str>, prob: Vec<f32> },
    Vector { word: &'a str, vector: Vec<f32> },
}

/// Returns the response format and the request's instances.
fn parse_request(
    request: &InferenceRequest<'_>,
) -> Result<(Format, Vec<Instance>), InferenceError> {
    let is_plain_text = request.content_type.to_ascii_lowercase().starts_with("text/plain");
    let format = match request.format() {
        _ if is_plain_text => None,
        Ok(format @ (None | Some(Format::Json | Format::JsonLines))) => format,
        _ => {
            let content_type = data::excerpt(request.content_type);
            let types = REQUEST_TYPES.join(", ");
            return Err(InferenceError::UnsupportedContentType(format!(
                "the content type is `{content_type}`, expected {types}"
            )));
        }
    };

    let text = str::from_utf8(request.body)
        .map_err(|error| format!("the request is not UTF-8: {error}"))?;
    let text = text.trim_start_matches('\u{feff}');

    let format = format.or_else(|| {
        let is_json = !is_plain_text && text.trim_start().starts_with(['{', '[']);
        let is_instance = |line| serde_json::from_str::<Instance>(line).is_ok();
        is_json.then(|| {
            if text.lines().take(1).any(is_instance) { Format::JsonLines } else { Format::Json }
        })
    });

    let instances = match format {
        Some(Format::Json) => {
            let JsonRequest { instances, configuration } =
                serde_json::from_str(text).map_err(|error| {
                    format!(
                        r#"expected {{"instances": ["a text", …]}}: {}"#,
                        truncate_error(&error)
                    )
                })?;
            let instances =
                instances.into_iter().map(|source| Instance { source, k: configuration.k });
            return Ok((Format::Json, instances.collect()));
        }
        Some(_) => {
            let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty());
            let parse_line = |(line_number, line)| {
                serde_json::from_str(line).map_err(|error| {
                    format!(
                        r#"line {line_number}: expected {{"source": "a text"}}: {}"#,
                        truncate_error(&error)
                    )
                })
            };
            lines.map(parse_line).collect::<Result<_, _>>()?
        }
        // Batch transform sends an empty line as an empty body.
        None if is_plain_text && text.is_empty() => {
            vec![Instance { source: String::new(), k: None }]
        }
        None => text.lines().map(|line| Instance { source: line.trim().into(), k: None }).collect(),
    };
    Ok((Format::JsonLines, instances))
}

/// Shortens a parse error, which can quote input of any length.
fn truncate_error(error: &serde_json::Error) -> String {
    error.to_string().chars().take(200).collect()
}

impl Model for TextModel {
    fn handle_request(
        &mut self,
        request: &InferenceRequest<'_>,
    ) -> Result<EncodedResponse, InferenceError> {
        let (format, instances) = parse_request(request)?;
        if instances.is_empty() {
            return Err("the request has no instances, expected at least one".to_owned().into());
        }

        let labels = &self.parameters.labels;
        let is_classifier = self.parameters.mode == TrainingMode::Supervised;
        let output_sizes = instances.iter().map(|instance| match instance.k.unwrap_or(1) {
            _ if !is_classifier => Ok(self.parameters.width),
            -1 => Ok(labels.len()),
            k @ 1.. => Ok(labels.len().min(k as usize)),
            k => Err(format!("k is {k}, expected at least 1, or -1 for all labels")),
        });
        let output_sizes = output_sizes.collect::<Result<Vec<_>, _>>()?;

        let total_values: usize = output_sizes.iter().sum();
        if total_values > MAX_RESPONSE_VALUES {
            let problem = format!(
                "the response would have {total_values} numbers, expected at most {MAX_RESPONSE_VALUES}"
            );
            return Err(format!("{problem}: send fewer instances").into());
        }

        let tree = self.huffman_tree();
        let mut body = Vec::new();
        for (index, (Instance { source, .. }, k)) in instances.iter().zip(output_sizes).enumerate()
        {
            let prediction = if is_classifier {
                let names = labels.iter().map(|(name, _)| name.as_str());
                let mut ranked_labels: Vec<_> =
                    names.zip(self.label_probabilities(source, &tree)).collect();
                ranked_labels.sort_by(|a, b| b.1.total_cmp(&a.1));
                let (label, prob) = ranked_labels.into_iter().take(k).unzip();
                Prediction::Labels { label, prob }
            } else {
                Prediction::Vector { word: source, vector: self.word_vector(source) }
            };

            if format == Format::Json {
                body.push(if index == 0 { b'[' } else { b',' });
            }
            serde_json::to_writer(&mut body, &prediction).map_err(|error| error.to_string())?;
            body.extend((format == Format::JsonLines).then_some(b'\n'));
        }

        body.extend((format == Format::Json).then_some(b']'));
        Ok(EncodedResponse::new(format, body))
    }

    fn export_file_names(&self) -> Vec<&'static str> {
        match self.parameters.mode {
            TrainingMode::Supervised => vec!["model.bin"],
            TrainingMode::Skipgram | TrainingMode::Cbow => {
                vec!["vectors.bin", "vectors.txt", "eval.json"]
            }
        }
    }

    fn export(&self, name: &str, output: &mut dyn Write) -> io::Result<()> {
        match name {
            "vectors.txt" => self.write_vectors(output),
            "eval.json" => {
                let evaluation = self.parameters.evaluation;
                let rho = evaluation.map(|it| it.spearmans_rho);
                writeln!(
                    output,
                    "{:#}",
                    serde_json::json!({ "validation": evaluation, "mean_rho": rho })
                )
            }
            _ => fasttext::write_model(self, output),
        }
    }
}
