//! An explainer's validated settings. They come from the endpoint's configuration, or from the
//! layout of a model that has stored its own baseline.

use api::spec::explainer::ExplainerConfig;
use serde::Deserialize;
use serde_json::Value;
use table_reader::{ModelInputs, excerpt};

use super::jmespath::Expression;
use super::records::{self, Record, RecordFormat, cell_text, typed_cell};
use super::shapley::Scores;

/// SageMaker's default number of samples, to which it adds two per feature.
const CONFIGURED_BASE_SAMPLES: u64 = 2048;
/// Fewer, because `cluster predict` often sends whole files.
const OWN_BASE_SAMPLES: u64 = 512;

/// Explains the predictions of one model.
#[derive(Debug)]
pub(crate) struct Explainer {
    pub(super) config: ExplainerConfig,
    pub(super) filter: Option<Expression>,
    /// The model's columns, if the settings come from its layout.
    pub(super) inputs: Option<ModelInputs>,
    baseline: Vec<Record>,
    baseline_format: RecordFormat,
    features_path: Option<Expression>,
    score_path: Option<Expression>,
    label_path: Option<Expression>,
}

/// Parses the expression of the SageMaker member with this name.
pub(super) fn parse_expression(member: &str, text: &str) -> Result<Expression, String> {
    Expression::parse(text).map_err(|reason| format!("{member} is not valid JMESPath: {reason}"))
}

impl Explainer {
    pub(crate) fn new(config: ExplainerConfig) -> Result<Self, String> {
        let parse = |member, text: &Option<String>| {
            text.as_deref().map(|text| parse_expression(member, text)).transpose()
        };
        let features_path = parse("FeaturesAttribute", &config.features_path)?;
        if config.content_template.as_ref().is_some_and(|it| !it.contains("$features")) {
            return Err("ContentTemplate must contain $features".into());
        }

        let baseline_format = RecordFormat::of(&config.baseline_type).ok_or_else(|| {
            format!(
                "MimeType is {}, expected text/csv or application/jsonlines",
                config.baseline_type
            )
        })?;
        let baseline = records::read_records(
            config.baseline.as_bytes(),
            baseline_format,
            features_path.as_ref(),
        )
        .map_err(|reason| format!("cannot read the baseline: {reason}"))?;

        let width = baseline.first().map_or(0, Vec::len);
        if width == 0 || baseline.iter().any(|record| record.len() != width) {
            return Err(
                "the baseline needs one or more records with the same number of features".into()
            );
        }
        for (member, list) in
            [("FeatureHeaders", &config.feature_names), ("FeatureTypes", &config.feature_types)]
        {
            if !list.is_empty() && list.len() != width {
                let count = list.len();
                return Err(format!(
                    "{member} has {count} entries, but the baseline has {width} features"
                ));
            }
        }

        Ok(Self {
            filter: parse("EnableExplanations", &config.filter)?,
            score_path: parse("ProbabilityAttribute", &config.score_path)?,
            label_path: parse("LabelAttribute", &config.label_path)?,
            inputs: None,
            features_path,
            baseline,
            baseline_format,
            config,
        })
    }

    /// Returns the explainer of a tabular model whose layout has a `baseline` row.
    pub(super) fn from_layout(layout: &Value) -> Option<Self> {
        let inputs = ModelInputs::deserialize(layout).ok()?;
        let outputs = &layout["answers"];
        let classes = outputs["classes"].as_array().into_iter().flatten();

        let config = ExplainerConfig {
            baseline: records::csv_line(layout["baseline"].as_array()?),
            baseline_type: "text/csv".into(),
            feature_names: records::column_names(&inputs).collect(),
            score_path: outputs["score"].as_str().map(str::to_owned),
            label_names: classes.map(|class| cell_text(class).into_owned()).collect(),
            ..ExplainerConfig::default()
        };
        Some(Self { inputs: Some(inputs), ..Self::new(config).ok()? })
    }

    /// Reads a request's records, and returns the format for synthetic records.
    pub(super) fn read_request(
        &self,
        body: &[u8],
        content_type: &str,
    ) -> Result<(Vec<Record>, RecordFormat), String> {
        if let Some(inputs) = &self.inputs {
            return Ok((records::read_table(body, content_type, inputs)?, RecordFormat::Csv));
        }

        let format = RecordFormat::of(content_type).ok_or_else(|| {
            let found = excerpt(content_type);
            format!("the content type is `{found}`, expected text/csv or application/jsonlines")
        })?;
        let lacks_template = self.features_path.is_some() && self.config.content_template.is_none();
        if format == RecordFormat::JsonLines && lacks_template {
            return Err(
                "the endpoint's ExplainerConfig has FeaturesAttribute, but no ContentTemplate"
                    .into(),
            );
        }

        let records = records::read_records(body, format, self.features_path.as_ref())?;
        let width = self.baseline[0].len();
        match records.iter().position(|record| record.len() != width) {
            None => Ok((records, format)),
            Some(index) => Err(format!(
                "record {} has {} features, but the baseline has {width}",
                index + 1,
                records[index].len()
            )),
        }
    }

    /// Returns the baseline for records of this format. JSON needs numbers where CSV has digits.
    pub(super) fn baseline(&self, format: RecordFormat) -> Vec<Record> {
        let mut baseline = self.baseline.clone();
        if (self.baseline_format, format) == (RecordFormat::Csv, RecordFormat::JsonLines) {
            for record in &mut baseline {
                for (column, cell) in record.iter_mut().enumerate() {
                    if self.feature_type(column) != "text" {
                        *cell = typed_cell(&cell_text(cell));
                    }
                }
            }
        }
        baseline
    }

    /// Returns the configured type of a feature, or else infers it from the baseline.
    pub(super) fn feature_type(&self, column: usize) -> &str {
        match self.config.feature_types.get(column) {
            Some(configured) => configured,
            None if typed_cell(&cell_text(&self.baseline[0][column])).is_number() => "numerical",
            None if self.config.text_unit.is_some() => "text",
            None => "categorical",
        }
    }

    pub(super) fn samples(&self, feature_count: usize) -> u64 {
        let base = if self.inputs.is_some() { OWN_BASE_SAMPLES } else { CONFIGURED_BASE_SAMPLES };
        self.config.samples.unwrap_or(base + 2 * feature_count as u64)
    }

    /// Extracts the scores from one record's prediction.
    pub(super) fn scores(&self, prediction: &Value) -> Result<Scores, String> {
        let selected = select(prediction, self.config.score_index, self.score_path.as_ref())?;
        records::flatten_scores(selected.as_ref().unwrap_or(prediction)).ok_or_else(|| {
            let advice = match self.inputs {
                Some(_) => "SAGEMAKER_INFERENCE_OUTPUT must include `probabilities`",
                None => "set ProbabilityIndex or ProbabilityAttribute to their place",
            };
            format!("found no scores in the prediction {:.200}: {advice}", prediction.to_string())
        })
    }

    /// Returns the names of the classes, from a prediction or else from the configuration.
    pub(super) fn label_names(&self, prediction: &Value) -> Result<Vec<String>, String> {
        let name = |label: &Value| cell_text(label).into_owned();
        match select(prediction, self.config.label_index, self.label_path.as_ref())? {
            None => Ok(self.config.label_names.clone()),
            Some(Value::Array(labels)) => Ok(labels.iter().map(name).collect()),
            Some(Value::Null) => Err(format!(
                "found no labels in the prediction {:.200}: check LabelIndex or LabelAttribute",
                prediction.to_string()
            )),
            Some(label) => Ok(vec![name(&label)]),
        }
    }
}

/// Picks a part of a prediction: by index in a CSV row, and otherwise by path.
fn select(
    prediction: &Value,
    index: Option<usize>,
    path: Option<&Expression>,
) -> Result<Option<Value>, String> {
    match (index, path) {
        (Some(index), _) if prediction.is_array() || path.is_none() => {
            Ok(Some(prediction[index].clone()))
        }
        (_, path) => path.map(|path| path.search(prediction)).transpose(),
    }
}
