//! Turns both versions of `CreateAutoMLJob` into a training job.

use std::collections::BTreeMap;

use api::records::Workload;
use api::spec::WorkloadSpec;
use api::spec::buckets::{OutputFormat, OutputSpec, PublishTime, SAVED_MODEL, SAVED_OUTPUT};
use serde_json::{Map, Value, json};

use super::containers::IMAGE;
use super::objective;
use crate::context::{ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::resources::without_tags;
use crate::values::{self, array_items, get_str, non_null_fields, string_items, to_record_name};
use crate::{jobs, training};

pub(super) const NAME_FIELD: &str = "AutoMLJobName";
/// The field of the training job's request that holds the original AutoML request.
pub(crate) const EMBEDDED_REQUEST_FIELD: &str = "AutoMLJob";
/// The default time limit. AWS limits only the number of candidates by default, so its jobs take
/// hours.
const DEFAULT_MAX_SECONDS: u64 = 600;
const DEFAULT_MAX_CANDIDATES: u64 = 100;
const MAX_RUNTIME_FIELD: &str = "MaxAutoMLJobRuntimeInSeconds";
const TABULAR_CONFIG: &str = "TabularJobConfig";
const FORECAST_CONFIG: &str = "TimeSeriesForecastingJobConfig";

/// Returns the AutoML request that created a job, or null.
pub(super) fn from_job(job: &Workload<WorkloadSpec>) -> &Value {
    jobs::original_request(job).map_or(&Value::Null, |request| &request[EMBEDDED_REQUEST_FIELD])
}

/// A `CreateAutoMLJob` or `CreateAutoMLJobV2` request.
pub(super) struct AutoMlRequest<'a> {
    request: &'a Value,
    /// The problem settings, in the V2 layout.
    config: Value,
    channels: &'a [Value],
    /// The object that holds `SecurityConfig` and `DataSplitConfig`.
    job_config: &'a Value,
    is_forecast: bool,
    /// Whether the job only generates candidate definitions, and trains no model.
    pub(super) is_definitions_only: bool,
}

impl<'a> AutoMlRequest<'a> {
    pub(super) fn new(request: &'a Value) -> Self {
        let v2_config = &request["AutoMLProblemTypeConfig"];
        let v1_config = &request["AutoMLJobConfig"];
        let is_forecast = v2_config[FORECAST_CONFIG].is_object();
        let (config, channels, job_config) = if v2_config.is_object() {
            let config =
                v2_config[if is_forecast { FORECAST_CONFIG } else { TABULAR_CONFIG }].clone();
            (config, array_items(&request["AutoMLJobInputDataConfig"]), request)
        } else {
            let channels = array_items(&request["InputDataConfig"]);
            let candidate_generation = &v1_config["CandidateGenerationConfig"];
            let channel_field = |name: &str| channels.iter().find_map(|it| it.get(name));
            let algorithms = candidate_generation.get("AlgorithmsConfig");
            let config = non_null_fields(json!({
                "CandidateGenerationConfig": algorithms.map(|it| json!({ "AlgorithmsConfig": it })),
                "CompletionCriteria": v1_config["CompletionCriteria"],
                "FeatureSpecificationS3Uri": candidate_generation["FeatureSpecificationS3Uri"],
                "GenerateCandidateDefinitionsOnly": request["GenerateCandidateDefinitionsOnly"],
                // Scripts that specify no mode expect the container list of
                // `HYPERPARAMETER_TUNING`.
                "Mode": v1_config["Mode"].as_str().unwrap_or("HYPERPARAMETER_TUNING"),
                "ProblemType": request["ProblemType"],
                "SampleWeightAttributeName": channel_field("SampleWeightAttributeName"),
                "TargetAttributeName": channel_field("TargetAttributeName"),
            }));
            (config.into(), channels, v1_config)
        };

        let is_definitions_only = config["GenerateCandidateDefinitionsOnly"] == true;
        Self { request, config, channels, job_config, is_forecast, is_definitions_only }
    }

    pub(super) fn name(&self) -> &'a str {
        get_str(self.request, NAME_FIELD)
    }

    pub(super) fn is_tuning(&self) -> bool {
        self.config["Mode"] == "HYPERPARAMETER_TUNING"
    }

    pub(super) fn objective(&self) -> Option<&'a str> {
        self.request["AutoMLJobObjective"]["MetricName"].as_str()
    }

    fn target(&self) -> &str {
        let section =
            if self.is_forecast { &self.config["TimeSeriesConfig"] } else { &self.config };
        get_str(section, "TargetAttributeName")
    }

    fn weight_column(&self) -> Option<&str> {
        self.config["SampleWeightAttributeName"].as_str()
    }

    /// Returns the folder that holds the job's reports and notebooks.
    pub(super) fn output_uri(&self) -> String {
        let path = get_str(&self.request["OutputDataConfig"], "S3OutputPath");
        format!("{}/{}", path.trim_end_matches('/'), self.name())
    }

    /// Returns the endpoint that should serve the best candidate, if any.
    pub(super) fn endpoint_name(&self) -> Option<String> {
        let config = &self.request["ModelDeployConfig"];
        let auto_generate = config["AutoGenerateEndpointName"] == true;
        let explicit_name = config["EndpointName"].as_str().map(str::to_owned);
        explicit_name.or_else(|| auto_generate.then(|| format!("{}-endpoint", self.name())))
    }

    /// Returns the effective limits.
    pub(super) fn completion_criteria(&self) -> Value {
        let limit = |name: &str, default| {
            self.config["CompletionCriteria"][name].as_u64().unwrap_or(default)
        };
        json!({ "MaxCandidates": limit("MaxCandidates", DEFAULT_MAX_CANDIDATES), MAX_RUNTIME_FIELD: limit(MAX_RUNTIME_FIELD, DEFAULT_MAX_SECONDS) })
    }

    /// Returns the request's fields, plus their equivalents in the other API version.
    pub(super) fn description_fields(&self) -> Map<String, Value> {
        let channel = |input: &Value, target: Option<&str>| {
            Value::from(non_null_fields(json!({
                "ChannelType": input["ChannelType"].as_str().unwrap_or("training"),
                "CompressionType": input["CompressionType"],
                "ContentType": input["ContentType"],
                "DataSource": input["DataSource"],
                "SampleWeightAttributeName": target.and(self.weight_column()),
                "TargetAttributeName": target,
            })))
        };
        let channels =
            |target| Value::from_iter(self.channels.iter().map(|it| channel(it, target)));
        let (config_field, kind) = if self.is_forecast {
            (FORECAST_CONFIG, "TimeSeriesForecasting")
        } else {
            (TABULAR_CONFIG, "Tabular")
        };

        let mut fields = non_null_fields(json!({
            "AutoMLJobInputDataConfig": channels(None),
            "AutoMLProblemTypeConfig": { config_field: self.config },
            "AutoMLProblemTypeConfigName": kind,
            "DataSplitConfig": self.job_config["DataSplitConfig"],
            "GenerateCandidateDefinitionsOnly": self.is_definitions_only,
            "InputDataConfig": channels(Some(self.target())),
            "ProblemType": self.config["ProblemType"],
            "SecurityConfig": self.job_config["SecurityConfig"],
        }));
        fields.extend(non_null_fields(self.request.clone()));
        fields
    }

    /// Rejects requests that would otherwise silently behave differently than asked.
    fn validate(&self) -> Result<()> {
        let invalid = |message: &str| Err(ApiError::validation(message));
        let kinds = self.request["AutoMLProblemTypeConfig"].as_object();
        let kinds = Vec::from_iter(kinds.into_iter().flat_map(Map::keys).map(String::as_str));
        if !self.config.is_object() || kinds.len() > 1 {
            let kind_names =
                if kinds.is_empty() { "nothing".to_owned() } else { kinds.join(" and ") };
            return invalid(&format!(
                "AutoMLProblemTypeConfig has {kind_names}, expected {TABULAR_CONFIG} or {FORECAST_CONFIG}: AutoML supports only tables and time series here."
            ));
        }

        let validation_channels = self.channels.iter().filter(|it| is_validation(it)).count();
        if self.channels.len() != validation_channels + 1 {
            return invalid(
                "Expected one channel for training, and at most one with the ChannelType validation.",
            );
        }
        if validation_channels > 0 && self.validation_fraction().is_some() {
            return invalid("Expected a validation channel or a ValidationFraction, but not both.");
        }

        let mut targets = self.channels.iter().filter_map(|it| it["TargetAttributeName"].as_str());
        if targets.any(|it| it != self.target()) {
            return invalid(
                "The channels have different values of TargetAttributeName: expected the same.",
            );
        }
        let mut weights =
            self.channels.iter().filter_map(|it| it["SampleWeightAttributeName"].as_str());
        if weights.any(|it| Some(it) != self.weight_column()) {
            return invalid(
                "The channels have different values of SampleWeightAttributeName: expected the same.",
            );
        }
        if self.channels.iter().any(|it| it["DataSource"].is_null()) {
            return invalid("A channel has no DataSource: expected an S3DataSource.");
        }

        let deploy = &self.request["ModelDeployConfig"];
        if deploy["AutoGenerateEndpointName"] == true && deploy["EndpointName"].is_string() {
            return invalid("Expected AutoGenerateEndpointName or an EndpointName, but not both.");
        }
        if self.is_definitions_only && self.endpoint_name().is_some() {
            return invalid(
                "GenerateCandidateDefinitionsOnly trains no model: omit ModelDeployConfig.",
            );
        }
        if let Some(value) = self.validation_fraction().filter(|it| !(0.01..=0.5).contains(it)) {
            return invalid(&format!("ValidationFraction is {value}, expected 0.01 to 0.5."));
        }

        let algorithms = &self.config["CandidateGenerationConfig"]["AlgorithmsConfig"];
        values::reject_if_used(&[
            ("An Aggregation other than avg or sum", !matches!(self.aggregation(), "avg" | "sum")),
            ("A validation channel for a forecast", self.is_forecast && validation_channels > 0),
            ("AlgorithmsConfig", !array_items(&algorithms[0]["AutoMLAlgorithms"]).is_empty()),
        ])
    }

    /// Returns how a forecast merges the target's values in one step. AWS sums them by default.
    fn aggregation(&self) -> &str {
        self.config["Transformations"]["Aggregation"][self.target()].as_str().unwrap_or("sum")
    }

    fn validation_fraction(&self) -> Option<f64> {
        self.job_config["DataSplitConfig"]["ValidationFraction"].as_f64()
    }

    fn hyperparameters(&self) -> Result<BTreeMap<&'static str, String>> {
        let config = &self.config;
        let criteria = self.completion_criteria();
        let mut parameters = BTreeMap::from([
            ("target", escape_column_name(self.target())),
            ("time", criteria[MAX_RUNTIME_FIELD].to_string()),
            ("trials", criteria["MaxCandidates"].to_string()),
        ]);

        let forecast = self.is_forecast.then_some("forecast");
        let mut problem = forecast.or(objective::to_native_problem(get_str(config, "ProblemType")));
        if let Some(name) = self.objective() {
            let (metric, resolved_problem) = objective::resolve(name, problem)?;
            parameters.insert("metric", metric.into());
            problem = Some(resolved_problem);
        }
        parameters.extend(problem.filter(|_| !self.is_forecast).map(|it| ("problem", it.into())));
        parameters.extend(self.validation_fraction().map(|it| ("test_fraction", it.to_string())));
        parameters.extend(self.weight_column().map(|it| ("weight", escape_column_name(it))));
        parameters.extend(self.is_definitions_only.then(|| ("draft_only", "true".into())));

        if self.is_forecast {
            let names = &config["TimeSeriesConfig"];
            let mut series = vec![get_str(names, "ItemIdentifierAttributeName").to_owned()];
            series.extend(string_items(&names["GroupingAttributeNames"]));
            parameters.extend([
                ("frequency", get_str(config, "ForecastFrequency").to_owned()),
                ("horizon", config["ForecastHorizon"].to_string()),
                ("quantiles", parse_quantiles(&string_items(&config["ForecastQuantiles"]))?),
                ("series_columns", json!(series).to_string()),
                ("sum_values", (self.aggregation() == "sum").to_string()),
                ("time_column", escape_column_name(get_str(names, "TimestampAttributeName"))),
            ]);
        }
        Ok(parameters)
    }

    /// Builds the equivalent `CreateTrainingJob` request.
    fn to_training_request(&self) -> Result<Value> {
        self.validate()?;

        let channel = |input: &Value| {
            let name = if is_validation(input) { "test" } else { "train" };
            let mut fields = non_null_fields(
                json!({ "ChannelName": name, "ContentType": input["ContentType"] }),
            );
            fields.insert("DataSource".into(), input["DataSource"].clone());
            Value::from(fields)
        };
        let mut channels = Vec::from_iter(self.channels.iter().map(channel));
        if let Some(uri) =
            self.config["FeatureSpecificationS3Uri"].as_str().filter(|_| !self.is_forecast)
        {
            let source = json!({ "S3DataSource": { "S3DataType": "S3Prefix", "S3Uri": uri } });
            channels.push(json!({ "ChannelName": "feature_specification", "DataSource": source }));
        }

        let request_fields = non_null_fields(json!({
            "TrainingJobName": self.name(),
            "AlgorithmSpecification": { "TrainingImage": IMAGE, "TrainingInputMode": "File" },
            "EnableNetworkIsolation": false,
            "HyperParameters": self.hyperparameters()?,
            "InputDataConfig": channels,
            "OutputDataConfig": self.request["OutputDataConfig"],
            // Without an instance type, the job gets all of its host's CPUs.
            "ResourceConfig": { "InstanceCount": 1 },
            "RoleArn": self.request["RoleArn"],
            "StoppingCondition": {},
            "Tags": self.request["Tags"],
            EMBEDDED_REQUEST_FIELD: without_tags(self.request),
        }));
        Ok(request_fields.into())
    }
}

fn is_validation(channel: &Value) -> bool {
    channel["ChannelType"] == "validation"
}

/// JSON-encodes a column name that starts with a quote, because the job parses quoted values as
/// JSON.
fn escape_column_name(name: &str) -> String {
    if name.starts_with('"') { json!(name).to_string() } else { name.to_owned() }
}

/// Converts names such as `p10` and `p90` to `0.1,0.9`.
fn parse_quantiles(names: &[String]) -> Result<String> {
    if names.is_empty() {
        return Ok("0.1,0.5,0.9".into());
    }

    let parse = |name: &String| {
        let percent = name.strip_prefix('p').and_then(|it| it.parse::<u8>().ok());
        let percent = percent.filter(|it| (1..100).contains(it)).ok_or_else(|| {
            ApiError::validation(format!("ForecastQuantiles has {name}, expected p1 to p99"))
        })?;
        Ok((f64::from(percent) / 100.0).to_string())
    };
    Ok(names.iter().map(parse).collect::<Result<Vec<_>>>()?.join(","))
}

/// Builds the command that runs a V1 or V2 request.
pub(crate) async fn build_workload(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<WorkloadSpec> {
    let automl_request = AutoMlRequest::new(request);
    let mut spec = training::build_workload(
        api,
        caller,
        to_record_name(automl_request.name())?,
        &automl_request.to_training_request()?,
    )
    .await?;
    if let WorkloadSpec::Command(command) = &mut spec {
        // Publish the output folder as individual objects rather than an archive, because user
        // scripts fetch the notebooks and reports one by one.
        command
            .outputs
            .retain(|it| it.folder == SAVED_MODEL && !automl_request.is_definitions_only);
        let folder = SAVED_OUTPUT.to_owned();
        let uri = automl_request.output_uri();
        command.outputs.push(OutputSpec {
            folder,
            uri,
            form: OutputFormat::Objects,
            when: PublishTime::AtEnd,
        });
    }
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn channel(kind: &str) -> Value {
        let source = json!({ "S3DataSource": { "S3Uri": format!("s3://b/{kind}") } });
        json!({ "ChannelType": kind, "DataSource": source, "TargetAttributeName": "Churn?" })
    }

    fn weighted_channel(kind: &str, column: &str) -> Value {
        let mut channel = channel(kind);
        channel["SampleWeightAttributeName"] = column.into();
        channel
    }

    fn v1_request(overrides: Value) -> Value {
        let mut request = json!({ NAME_FIELD: "A", "InputDataConfig": [channel("training")] });
        non_null_fields(overrides).into_iter().for_each(|(name, value)| request[name] = value);
        request
    }

    fn v2_request(config: Value) -> Value {
        let channel = json!({ "DataSource": channel("training")["DataSource"] });
        json!({ NAME_FIELD: "A", "AutoMLJobInputDataConfig": [channel], "AutoMLProblemTypeConfig": config })
    }

    fn hyperparameters(request: &Value) -> Value {
        AutoMlRequest::new(request).to_training_request().expect("accepted")["HyperParameters"]
            .take()
    }

    #[test]
    fn both_versions_make_the_same_job() {
        let request = v1_request(json!({
            "InputDataConfig": [channel("validation"), channel("training")],
            "AutoMLJobObjective": { "MetricName": "F1macro" },
            "AutoMLJobConfig": {
                "CompletionCriteria": { "MaxCandidates": 5, "MaxRuntimePerTrainingJobInSeconds": 9 },
                "SecurityConfig": { "EnableInterContainerTrafficEncryption": false },
            },
        }));
        let expected = json!({
            "target": "Churn?", "problem": "multiclass", "metric": "f1", "time": "600", "trials": "5",
        });

        for request in [AutoMlRequest::new(&request).description_fields().into(), request] {
            let automl_request = AutoMlRequest::new(&request);
            assert_eq!(hyperparameters(&request), expected);
            let channels =
                automl_request.to_training_request().expect("accepted")["InputDataConfig"].take();
            assert_eq!(
                [&channels[0]["ChannelName"], &channels[1]["ChannelName"]],
                ["test", "train"]
            );
            assert!(automl_request.is_tuning());
        }
    }

    #[test]
    fn both_versions_pass_on_the_weight_column() {
        let config = json!({ "TargetAttributeName": "y", "SampleWeightAttributeName": "w" });
        let v1 = v1_request(json!({ "InputDataConfig": [weighted_channel("training", "w")] }));

        for request in [v1, v2_request(json!({ TABULAR_CONFIG: config }))] {
            assert_eq!(hyperparameters(&request)["weight"], "w");
            let description = AutoMlRequest::new(&request).description_fields();
            assert_eq!(description["InputDataConfig"][0]["SampleWeightAttributeName"], "w");
        }
    }

    #[test]
    fn a_forecast_names_its_series_and_quantiles() {
        let names = json!({
            "TargetAttributeName": "sold", "TimestampAttributeName": "day",
            "ItemIdentifierAttributeName": "item", "GroupingAttributeNames": ["shop, town"],
        });
        let request = v2_request(json!({ FORECAST_CONFIG: {
            "ForecastFrequency": "W", "ForecastHorizon": 4, "ForecastQuantiles": ["p5", "p70"], "TimeSeriesConfig": names,
        } }));

        let expected = json!({
            "target": "sold", "time_column": "day", "series_columns": r#"["item","shop, town"]"#,
            "frequency": "W", "horizon": "4", "quantiles": "0.05,0.7", "time": "600", "trials": "100",
            "sum_values": "true",
        });
        assert_eq!(hyperparameters(&request), expected);
    }

    #[test]
    fn unsupported_requests_are_rejected() {
        let split = json!({ "DataSplitConfig": { "ValidationFraction": 0.1 } });
        let both_channels = [channel("training"), channel("validation")];
        let weighted = [weighted_channel("training", "w"), weighted_channel("validation", "v")];
        let auc = json!({ "MetricName": "AUC" });

        for (request, expected_message) in [
            (
                v2_request(json!({ "ImageClassificationJobConfig": {} })),
                "only tables and time series",
            ),
            (
                v1_request(json!({ "InputDataConfig": weighted })),
                "values of SampleWeightAttributeName",
            ),
            (
                v1_request(json!({ "InputDataConfig": [channel("validation")] })),
                "one channel for training",
            ),
            (
                v1_request(json!({ "InputDataConfig": both_channels, "AutoMLJobConfig": split })),
                "not both",
            ),
            (
                v1_request(json!({ "ProblemType": "Regression", "AutoMLJobObjective": auc })),
                "MAE, MSE, R2, RMSE",
            ),
        ] {
            let error = AutoMlRequest::new(&request).to_training_request().expect_err("refused");
            assert!(error.message.contains(expected_message), "{}", error.message);
        }
    }
}
