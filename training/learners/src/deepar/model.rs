//! A trained model, and its answers.

use std::collections::BTreeMap;

use rayon::prelude::*;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tables::{Answer, Format, Refusal, Request};

use super::forecast::Forecaster;
use super::series::{Series, mistake, object, other_keys, shown};
use super::window::Shape;
use crate::error::LearnError;
use crate::learner::{Model, Saved};

pub(super) const SAMPLES_MAX: usize = 10_000;
/// Most values that one request may draw, and that its answer may have.
const DRAWS_MAX: usize = 200_000_000;
const ANSWER_MAX: usize = 50_000_000;
const VARIABLE: &str = "DEEPAR_INFERENCE_CONFIG";

/// The name and the extents of each tensor, in the order of the weights.
pub(super) fn tensors(shape: &Shape) -> Vec<(String, [usize; 2])> {
    let name = |index| if index < shape.layers { format!("lstm.{index}") } else { "head".into() };
    let layers = shape.network().layers.into_iter().enumerate();
    let layers = layers.map(|(index, layer)| (name(index), [layer.inputs, layer.outputs]));
    let table = ("embeddings".to_owned(), [shape.categories(), shape.embedding]);
    layers.chain([table]).filter(|(_, [rows, _])| *rows > 0).collect()
}

/// The levels of quantiles, each with the text by which the user knows it.
pub(super) fn levels(list: &[Value]) -> Result<Vec<(String, f64)>, String> {
    let level = |value: &Value| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let level =
            text.parse().ok().filter(|level| (0.0..=1.0).contains(level) && text.len() < 40);
        let refuse = || format!("a quantile is {}, expected a number from 0 to 1", shown(value));
        Ok((text, level.ok_or_else(refuse)?))
    };
    list.iter().map(level).collect()
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Output {
    Mean,
    Quantiles,
    Samples,
}

#[derive(Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Configuration {
    num_samples: usize,
    output_types: Vec<Output>,
    quantiles: Vec<Value>,
}

impl Default for Configuration {
    fn default() -> Self {
        let quantiles = (1..10).map(|tenth| format!("0.{tenth}").into()).collect();
        Self { num_samples: 100, output_types: vec![Output::Mean, Output::Quantiles], quantiles }
    }
}

impl Configuration {
    fn parse(fields: &Map<String, Value>) -> Result<Self, String> {
        let found = Self::deserialize(fields).map_err(|error| {
            error.to_string().chars().filter(|c| !c.is_control()).take(200).collect::<String>()
        })?;
        if !(1..=SAMPLES_MAX).contains(&found.num_samples) {
            return Err(format!(
                "`num_samples` is {}, expected 1 to {SAMPLES_MAX}",
                found.num_samples
            ));
        } else if found.output_types.is_empty() {
            return Err("`output_types` is empty, expected `mean`, `quantiles` or `samples`".into());
        }
        levels(&found.quantiles).map(|_| found)
    }
}

#[derive(Serialize)]
struct Prediction<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    mean: Option<Vec<f32>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    quantiles: Option<BTreeMap<&'a str, Vec<f32>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    samples: Option<Vec<&'a [f32]>>,
}

pub(super) struct Forecasts {
    shape: Shape,
    weights: Vec<f32>,
    /// For requests that bring none.
    configuration: Configuration,
}

impl Forecasts {
    pub fn load(saved: &Saved<'_>) -> Result<Self, LearnError> {
        let shape: Shape = saved.parameters()?;
        shape.check()?;
        let mut weights = Vec::new();
        for (name, extents) in tensors(&shape) {
            weights.extend(saved.tensor(&name, &extents)?);
        }
        let configuration = match saved.parameters::<Value>()?["environment"][VARIABLE].as_str() {
            Some(text) => object(text.as_bytes())
                .and_then(|fields| Configuration::parse(&fields))
                .map_err(|error| format!("{VARIABLE}: {error}"))?,
            None => Configuration::default(),
        };
        Ok(Self { shape, weights, configuration })
    }

    fn series(&self, record: &Map<String, Value>) -> Result<Series, String> {
        if let Some(mistake) = other_keys(record).find_map(|key| mistake(key, record)) {
            return Err(mistake);
        }
        let series = Series::parse(record, self.shape.ignored)?;
        self.shape.fits(&series)?;
        let (times, length, horizon) =
            (series.rows.len() / series.width, series.length, self.shape.horizon);
        if series.width > 1 && times != length + horizon {
            return Err(format!(
                "`dynamic_feat` has lists of {times} values, expected {}: {length} for `target` and {horizon} \
                 for the forecast",
                length + horizon
            ));
        }
        Ok(series)
    }

    /// The series of a request, its configuration, and its form: JSON with `instances`, or one series on each line.
    fn read(&self, body: &[u8]) -> Result<(Vec<Series>, Configuration, Format), String> {
        let lines = (1..).zip(body.split(|byte| *byte == b'\n'));
        let lines = lines.filter(|(_, line)| !line.trim_ascii().is_empty());
        let as_lines = |series| Ok((series, self.configuration.clone(), Format::JsonLines));
        let whole = match object(body) {
            Ok(whole) if whole.contains_key("target") => {
                return as_lines(vec![self.series(&whole)?]);
            }
            Err(_) if lines.clone().next().is_some_and(|(_, line)| object(line).is_ok()) => {
                let series = lines.map(|(number, line)| {
                    let series = object(line).and_then(|record| self.series(&record));
                    series.map_err(|error| format!("line {number}: {error}"))
                });
                return as_lines(series.collect::<Result<_, _>>()?);
            }
            whole => whole.map_err(|error| format!("the request cannot be read: {error}"))?,
        };
        let instances =
            whole.get("instances").and_then(Value::as_array).filter(|it| !it.is_empty());
        let instances = instances.ok_or("the request has no series, expected {\"instances\": [{\"start\": …, \"target\": […]}]}")?;
        let keys = ["instances", "configuration"];
        if let Some(key) = whole.keys().find(|key| !keys.contains(&key.as_str())) {
            return Err(api_job::document::unknown(
                "key of the request:",
                &data::excerpt(key),
                &keys,
            ));
        }
        let series = (1..).zip(instances).map(|(number, instance)| {
            let record = instance.as_object().ok_or_else(|| "it is not a JSON object".to_owned());
            record
                .and_then(|it| self.series(it))
                .map_err(|error| format!("instance {number}: {error}"))
        });
        let configuration = match whole.get("configuration") {
            None | Some(Value::Null) => Ok(self.configuration.clone()),
            Some(Value::Object(fields)) => Configuration::parse(fields),
            Some(_) => Err("it is not a JSON object".into()),
        };
        let configuration = configuration.map_err(|error| format!("`configuration`: {error}"))?;
        Ok((series.collect::<Result<_, _>>()?, configuration, Format::Json))
    }
}

impl Model for Forecasts {
    fn answer(&mut self, request: &Request<'_>) -> Result<Answer, Refusal> {
        if let Some(other) =
            request.format()?.filter(|it| !matches!(it, Format::Json | Format::JsonLines))
        {
            return Err(Refusal::WrongType(format!(
                "the request is {}, expected application/json or application/jsonlines",
                other.content_type()
            )));
        }
        let (series, Configuration { num_samples, output_types, quantiles }, form) =
            self.read(&request.text()?)?;
        let format = request.accepted(&[form, Format::Json, Format::JsonLines])?;
        let (levels, wants) = (levels(&quantiles)?, |output| output_types.contains(&output));
        let values = series.len() * self.shape.horizon;
        let answered =
            values * (1 + levels.len() + if wants(Output::Samples) { num_samples } else { 0 });
        if values * num_samples > DRAWS_MAX || answered > ANSWER_MAX {
            return Err(Refusal::Mistake(format!(
                "the request draws {} values and asks for {answered}, expected at most {DRAWS_MAX} and \
                 {ANSWER_MAX}: send fewer series, or lower `num_samples`",
                values * num_samples
            )));
        }
        let forecaster = Forecaster::new(&self.shape, &self.weights);
        let predict = |series: &Series| {
            let forecast = forecaster.forecast(series, series.length, num_samples);
            if !forecast.paths.iter().all(|value| value.is_finite()) {
                return Err(
                    "a forecast is not finite: look for huge values in the request".to_owned()
                );
            }
            let quantiles = levels.iter().map(|(name, level)| (&**name, forecast.quantile(*level)));
            let prediction = Prediction {
                mean: wants(Output::Mean).then(|| forecast.mean()),
                quantiles: wants(Output::Quantiles).then(|| quantiles.collect()),
                samples: wants(Output::Samples)
                    .then(|| forecast.paths.chunks(self.shape.horizon).collect()),
            };
            serde_json::to_string(&prediction).map_err(|error| error.to_string())
        };
        let predictions: Vec<String> = series.par_iter().map(predict).collect::<Result<_, _>>()?;
        let body = match format {
            Format::Json => format!("{{\"predictions\":[{}]}}", predictions.join(",")),
            _ => predictions.join("\n") + "\n",
        };
        Ok(Answer::new(format, body.into_bytes()))
    }
}
