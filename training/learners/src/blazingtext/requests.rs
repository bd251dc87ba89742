//! Requests and answers in SageMaker's formats. An answer has the format of its request, whatever `accept` says.

use std::io::{self, Write};

use serde::{Deserialize, Serialize};
use tables::Format;

use super::model::TextModel;
use super::{Mode, fasttext};
use crate::{Answer, Model, Refusal, Request};

pub(super) const TYPES: [&str; 3] = ["application/json", "application/jsonlines", "text/plain"];
/// Most numbers of an answer.
const NUMBERS_MAX: usize = 10_000_000;

#[derive(Deserialize)]
#[serde(expecting = "an object")]
struct Instances {
    instances: Vec<String>,
    #[serde(default)]
    configuration: Configuration,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object")]
struct Configuration {
    k: Option<i64>,
}

/// A sentence or a word, and how many labels are wanted.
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

/// The format of the answer, and the instances.
fn read(request: &Request<'_>) -> Result<(Format, Vec<Instance>), Refusal> {
    let is_plain = request.content_type.to_ascii_lowercase().starts_with("text/plain");
    let format = match request.format() {
        _ if is_plain => None,
        Ok(format @ (None | Some(Format::Json | Format::JsonLines))) => format,
        _ => {
            let (found, types) = (data::excerpt(request.content_type), TYPES.join(", "));
            return Err(Refusal::WrongType(format!(
                "the content type is `{found}`, expected {types}"
            )));
        }
    };
    let text = str::from_utf8(request.body)
        .map_err(|error| format!("the request is not UTF-8: {error}"))?;
    let text = text.trim_start_matches('\u{feff}');
    let format = format.or_else(|| {
        let is_json = !is_plain && text.trim_start().starts_with(['{', '[']);
        let is_line = |line| serde_json::from_str::<Instance>(line).is_ok();
        is_json.then(|| {
            if text.lines().take(1).any(is_line) { Format::JsonLines } else { Format::Json }
        })
    });
    let instances = match format {
        Some(Format::Json) => {
            let Instances { instances, configuration } =
                serde_json::from_str(text).map_err(|error| {
                    format!(r#"expected {{"instances": ["a text", …]}}: {}"#, brief(&error))
                })?;
            let instances =
                instances.into_iter().map(|source| Instance { source, k: configuration.k });
            return Ok((Format::Json, instances.collect()));
        }
        Some(_) => {
            let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty());
            let read = |(number, line)| {
                serde_json::from_str(line).map_err(|error| {
                    format!(r#"line {number}: expected {{"source": "a text"}}: {}"#, brief(&error))
                })
            };
            lines.map(read).collect::<Result<_, _>>()?
        }
        // A transform sends an empty line so.
        None if is_plain && text.is_empty() => vec![Instance { source: String::new(), k: None }],
        None => text.lines().map(|line| Instance { source: line.trim().into(), k: None }).collect(),
    };
    Ok((Format::JsonLines, instances))
}

/// An error can quote a text of any length.
fn brief(error: &serde_json::Error) -> String {
    error.to_string().chars().take(200).collect()
}

impl Model for TextModel {
    fn answer(&mut self, request: &Request<'_>) -> Result<Answer, Refusal> {
        let (format, instances) = read(request)?;
        if instances.is_empty() {
            return Err("the request has no instances, expected at least one".to_owned().into());
        }
        let (labels, is_classifier) =
            (&self.parameters.labels, self.parameters.mode == Mode::Supervised);
        let wanted = instances.iter().map(|instance| match instance.k.unwrap_or(1) {
            _ if !is_classifier => Ok(self.parameters.width),
            -1 => Ok(labels.len()),
            k @ 1.. => Ok(labels.len().min(k as usize)),
            k => Err(format!("k is {k}, expected at least 1, or -1 for all labels")),
        });
        let wanted = wanted.collect::<Result<Vec<_>, _>>()?;
        let numbers: usize = wanted.iter().sum();
        if numbers > NUMBERS_MAX {
            let problem =
                format!("the answer would have {numbers} numbers, expected at most {NUMBERS_MAX}");
            return Err(format!("{problem}: send fewer instances").into());
        }
        let (tree, mut body) = (self.tree(), Vec::new());
        for (at, (Instance { source, .. }, k)) in instances.iter().zip(wanted).enumerate() {
            let prediction = if is_classifier {
                let names = labels.iter().map(|(name, _)| name.as_str());
                let mut all: Vec<_> = names.zip(self.probabilities(source, &tree)).collect();
                all.sort_by(|a, b| b.1.total_cmp(&a.1));
                let (label, prob) = all.into_iter().take(k).unzip();
                Prediction::Labels { label, prob }
            } else {
                Prediction::Vector { word: source, vector: self.vector(source) }
            };
            if format == Format::Json {
                body.push(if at == 0 { b'[' } else { b',' });
            }
            serde_json::to_writer(&mut body, &prediction).map_err(|error| error.to_string())?;
            body.extend((format == Format::JsonLines).then_some(b'\n'));
        }
        body.extend((format == Format::Json).then_some(b']'));
        Ok(Answer::new(format, body))
    }

    fn exports(&self) -> Vec<&'static str> {
        match self.parameters.mode {
            Mode::Supervised => vec!["model.bin"],
            Mode::Skipgram | Mode::Cbow => vec!["vectors.bin", "vectors.txt", "eval.json"],
        }
    }

    fn export(&self, name: &str, output: &mut dyn Write) -> io::Result<()> {
        match name {
            "vectors.txt" => self.write_vectors(output),
            "eval.json" => {
                let found = self.parameters.evaluation;
                let rho = found.map(|it| it.spearmans_rho);
                writeln!(
                    output,
                    "{:#}",
                    serde_json::json!({ "validation": found, "mean_rho": rho })
                )
            }
            _ => fasttext::write(self, output),
        }
    }
}
