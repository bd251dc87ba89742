//! Loads a trained DeepAR model and serves forecast requests.

use std::collections::BTreeMap;

use rayon::prelude::*;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tables::{EncodedResponse, Format, InferenceError, InferenceRequest};

use super::forecast::Forecaster;
use super::series::{
    TimeSeries, diagnose_unknown_key, parse_json_object, quote_value, unknown_keys,
};
use super::window::DeepArConfig;
use crate::error::LearnError;
use crate::learner::{Model, SavedModel};

pub(super) const MAX_SAMPLES: usize = 10_000;
/// Limits the values that one request may sample.
const MAX_SAMPLED_VALUES: usize = 200_000_000;
const MAX_RESPONSE_VALUES: usize = 50_000_000;
const CONFIG_ENV_VAR: &str = "DEEPAR_INFERENCE_CONFIG";

/// Returns the name and dimensions of each tensor, in the order of the flat weights.
pub(super) fn tensor_shapes(config: &DeepArConfig) -> Vec<(String, [usize; 2])> {
    let name = |index| if index < config.layers { format!("lstm.{index}") } else { "head".into() };
    let layers = config.network().layers.into_iter().enumerate();
    let layers = layers.map(|(index, layer)| (name(index), [layer.inputs, layer.outputs]));
    let embedding_table =
        ("embeddings".to_owned(), [config.category_count(), config.embedding_size]);
    layers.chain([embedding_table]).filter(|(_, [rows, _])| *rows > 0).collect()
}

/// Parses quantile levels. Each is returned with its original spelling, which becomes its key in
/// the response.
pub(super) fn parse_quantile_levels(list: &[Value]) -> Result<Vec<(String, f64)>, String> {
    let parse_level = |value: &Value| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let level =
            text.parse().ok().filter(|level| (0.0..=1.0).contains(level) && text.len() < 40);
        let invalid_level =
            || format!("a quantile is {}, expected a number from 0 to 1", quote_value(value));
        Ok((text, level.ok_or_else(invalid_level)?))
    };
    list.iter().map(parse_level).collect()
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum OutputType {
    Mean,
    Quantiles,
    Samples,
}

#[derive(Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct InferenceConfig {
    num_samples: usize,
    output_types: Vec<OutputType>,
    quantiles: Vec<Value>,
}

impl Default for InferenceConfig {
    fn default() -> Self {
        let quantiles = (1..10).map(|tenth| format!("0.{tenth}").into()).collect();
        Self {
            num_samples: 100,
            output_types: vec![OutputType::Mean, OutputType::Quantiles],
            quantiles,
        }
    }
}

impl InferenceConfig {
    fn parse(fields: &Map<String, Value>) -> Result<Self, String> {
        let parsed = Self::deserialize(fields).map_err(|error| {
            error.to_string().chars().filter(|c| !c.is_control()).take(200).collect::<String>()
        })?;
        if !(1..=MAX_SAMPLES).contains(&parsed.num_samples) {
            return Err(format!(
                "`num_samples` is {}, expected 1 to {MAX_SAMPLES}",
                parsed.num_samples
            ));
        } else if parsed.output_types.is_empty() {
            return Err("`output_types` is empty, expected `mean`, `quantiles` or `samples`".into());
        }
        parse_quantile_levels(&parsed.quantiles).map(|_| parsed)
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

pub(super) struct DeepArModel {
    config: DeepArConfig,
    weights: Vec<f32>,
    /// Used for requests without a `configuration`.
    default_inference_config: InferenceConfig,
}

impl DeepArModel {
    pub fn load(saved: &SavedModel<'_>) -> Result<Self, LearnError> {
        let config: DeepArConfig = saved.parameters()?;
        config.check()?;

        let mut weights = Vec::new();
        for (name, dimensions) in tensor_shapes(&config) {
            weights.extend(saved.tensor(&name, &dimensions)?);
        }

        let default_inference_config =
            match saved.parameters::<Value>()?["environment"][CONFIG_ENV_VAR].as_str() {
                Some(text) => parse_json_object(text.as_bytes())
                    .and_then(|fields| InferenceConfig::parse(&fields))
                    .map_err(|error| format!("{CONFIG_ENV_VAR}: {error}"))?,
                None => InferenceConfig::default(),
            };
        Ok(Self { config, weights, default_inference_config })
    }

    fn parse_series(&self, record: &Map<String, Value>) -> Result<TimeSeries, String> {
        if let Some(message) =
            unknown_keys(record).find_map(|key| diagnose_unknown_key(key, record))
        {
            return Err(message);
        }

        let series = TimeSeries::parse(record, self.config.ignored)?;
        self.config.check_series(&series)?;

        let time_steps = series.rows.len() / series.width;
        let length = series.length;
        let horizon = self.config.horizon;
        if series.width > 1 && time_steps != length + horizon {
            return Err(format!(
                "`dynamic_feat` has lists of {time_steps} values, expected {}: {length} for `target` and {horizon} \
                 for the forecast",
                length + horizon
            ));
        }
        Ok(series)
    }

    /// Returns a request's series, configuration and format: either JSON with `instances`, or one
    /// series per line.
    fn parse_request(
        &self,
        body: &[u8],
    ) -> Result<(Vec<TimeSeries>, InferenceConfig, Format), String> {
        let lines = (1..).zip(body.split(|byte| *byte == b'\n'));
        let lines = lines.filter(|(_, line)| !line.trim_ascii().is_empty());
        let as_json_lines =
            |series| Ok((series, self.default_inference_config.clone(), Format::JsonLines));

        let document = match parse_json_object(body) {
            Ok(document) if document.contains_key("target") => {
                return as_json_lines(vec![self.parse_series(&document)?]);
            }
            Err(_)
                if lines
                    .clone()
                    .next()
                    .is_some_and(|(_, line)| parse_json_object(line).is_ok()) =>
            {
                let series = lines.map(|(number, line)| {
                    let series =
                        parse_json_object(line).and_then(|record| self.parse_series(&record));
                    series.map_err(|error| format!("line {number}: {error}"))
                });
                return as_json_lines(series.collect::<Result<_, _>>()?);
            }
            document => document.map_err(|error| format!("the request cannot be read: {error}"))?,
        };

        let instances =
            document.get("instances").and_then(Value::as_array).filter(|it| !it.is_empty());
        let instances = instances.ok_or("the request has no series, expected {\"instances\": [{\"start\": …, \"target\": […]}]}")?;
        let keys = ["instances", "configuration"];
        if let Some(key) = document.keys().find(|key| !keys.contains(&key.as_str())) {
            return Err(api_job::document::unknown_name_message(
                "key of the request:",
                &data::excerpt(key),
                &keys,
            ));
        }

        let series = (1..).zip(instances).map(|(number, instance)| {
            let record = instance.as_object().ok_or_else(|| "it is not a JSON object".to_owned());
            record
                .and_then(|it| self.parse_series(it))
                .map_err(|error| format!("instance {number}: {error}"))
        });

        let inference_config = match document.get("configuration") {
            None | Some(Value::Null) => Ok(self.default_inference_config.clone()),
            Some(Value::Object(fields)) => InferenceConfig::parse(fields),
            Some(_) => Err("it is not a JSON object".into()),
        };
        let inference_config =
            inference_config.map_err(|error| format!("`configuration`: {error}"))?;
        Ok((series.collect::<Result<_, _>>()?, inference_config, Format::Json))
    }
}

impl Model for DeepArModel {
    fn handle_request(
        &mut self,
        request: &InferenceRequest<'_>,
    ) -> Result<EncodedResponse, InferenceError> {
        if let Some(other) =
            request.format()?.filter(|it| !matches!(it, Format::Json | Format::JsonLines))
        {
            return Err(InferenceError::UnsupportedContentType(format!(
                "the request is {}, expected application/json or application/jsonlines",
                other.content_type()
            )));
        }

        let (series, InferenceConfig { num_samples, output_types, quantiles }, request_format) =
            self.parse_request(&request.text()?)?;
        let format =
            request.negotiate_format(&[request_format, Format::Json, Format::JsonLines])?;
        let levels = parse_quantile_levels(&quantiles)?;
        let is_requested = |output| output_types.contains(&output);

        let forecast_steps = series.len() * self.config.horizon;
        let response_values = forecast_steps
            * (1 + levels.len() + if is_requested(OutputType::Samples) { num_samples } else { 0 });
        if forecast_steps * num_samples > MAX_SAMPLED_VALUES
            || response_values > MAX_RESPONSE_VALUES
        {
            return Err(InferenceError::BadRequest(format!(
                "the request samples {} values and would return {response_values}, expected at \
                 most {MAX_SAMPLED_VALUES} and {MAX_RESPONSE_VALUES}: send fewer series, or lower \
                 `num_samples`",
                forecast_steps * num_samples
            )));
        }

        let forecaster = Forecaster::new(&self.config, &self.weights);
        let predict = |series: &TimeSeries| {
            let forecast = forecaster.forecast(series, series.length, num_samples);
            if !forecast.paths.iter().all(|value| value.is_finite()) {
                return Err(
                    "a forecast is not finite: check for huge values in the request".to_owned()
                );
            }

            let quantiles = levels.iter().map(|(name, level)| (&**name, forecast.quantile(*level)));
            let prediction = Prediction {
                mean: is_requested(OutputType::Mean).then(|| forecast.mean()),
                quantiles: is_requested(OutputType::Quantiles).then(|| quantiles.collect()),
                samples: is_requested(OutputType::Samples)
                    .then(|| forecast.paths.chunks(self.config.horizon).collect()),
            };
            serde_json::to_string(&prediction).map_err(|error| error.to_string())
        };
        let predictions: Vec<String> = series.par_iter().map(predict).collect::<Result<_, _>>()?;

        let body = match format {
            Format::Json => format!("{{\"predictions\":[{}]}}", predictions.join(",")),
            _ => predictions.join("\n") + "\n",
        };
        Ok(EncodedResponse::new(format, body.into_bytes()))
    }
}
