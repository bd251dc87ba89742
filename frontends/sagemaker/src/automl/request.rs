//! Turns both versions of `CreateAutoMLJob` into a training job.

use std::collections::BTreeMap;

use api::records::Workload;
use api::spec::Spec;
use api::spec::buckets::{Form, Output, SAVED_MODEL, SAVED_OUTPUT, When};
use serde_json::{Map, Value, json};

use super::containers::IMAGE;
use super::objective;
use crate::context::{Api, Caller};
use crate::error::{ApiError, Result};
use crate::resources::without_tags;
use crate::values::{self, items, name_of, present, text, texts};
use crate::{jobs, training};

pub(super) const NAME: &str = "AutoMLJobName";
/// The member of the training job's request that has the one of AutoML.
pub(crate) const KEPT: &str = "AutoMLJob";
/// The limits of a job that names none. AWS's jobs have only the second, and take hours.
const SECONDS: u64 = 600;
const CANDIDATES: u64 = 100;
const TOTAL_TIME: &str = "MaxAutoMLJobRuntimeInSeconds";
const TABLES: &str = "TabularJobConfig";
const SERIES: &str = "TimeSeriesForecastingJobConfig";

/// The request of AutoML that has made a job, or null.
pub(super) fn of(job: &Workload<Spec>) -> &Value {
    jobs::request_of(job).map_or(&Value::Null, |request| &request[KEPT])
}

/// A request of either version.
pub(super) struct Asked<'a> {
    request: &'a Value,
    /// The settings of the problem, as version 2 has them.
    config: Value,
    channels: &'a [Value],
    /// What has `SecurityConfig` and `DataSplitConfig`.
    general: &'a Value,
    is_forecast: bool,
    pub(super) is_draft: bool,
}

impl<'a> Asked<'a> {
    pub(super) fn of(request: &'a Value) -> Self {
        let (all, first) = (&request["AutoMLProblemTypeConfig"], &request["AutoMLJobConfig"]);
        let is_forecast = all[SERIES].is_object();
        let (config, channels, general) = if all.is_object() {
            let config = all[if is_forecast { SERIES } else { TABLES }].clone();
            (config, items(&request["AutoMLJobInputDataConfig"]), request)
        } else {
            let (channels, generation) =
                (items(&request["InputDataConfig"]), &first["CandidateGenerationConfig"]);
            let member = |name: &str| channels.iter().find_map(|it| it.get(name));
            let algorithms = generation.get("AlgorithmsConfig");
            let config = present(json!({
                "CandidateGenerationConfig": algorithms.map(|it| json!({ "AlgorithmsConfig": it })),
                "CompletionCriteria": first["CompletionCriteria"],
                "FeatureSpecificationS3Uri": generation["FeatureSpecificationS3Uri"],
                "GenerateCandidateDefinitionsOnly": request["GenerateCandidateDefinitionsOnly"],
                // Programs that name no mode expect the containers of this one.
                "Mode": first["Mode"].as_str().unwrap_or("HYPERPARAMETER_TUNING"),
                "ProblemType": request["ProblemType"],
                "SampleWeightAttributeName": member("SampleWeightAttributeName"),
                "TargetAttributeName": member("TargetAttributeName"),
            }));
            (config.into(), channels, first)
        };
        let is_draft = config["GenerateCandidateDefinitionsOnly"] == true;
        Self { request, config, channels, general, is_forecast, is_draft }
    }

    pub(super) fn name(&self) -> &'a str {
        text(self.request, NAME)
    }

    pub(super) fn is_tuning(&self) -> bool {
        self.config["Mode"] == "HYPERPARAMETER_TUNING"
    }

    pub(super) fn objective(&self) -> Option<&'a str> {
        self.request["AutoMLJobObjective"]["MetricName"].as_str()
    }

    fn target(&self) -> &str {
        let of = if self.is_forecast { &self.config["TimeSeriesConfig"] } else { &self.config };
        text(of, "TargetAttributeName")
    }

    /// Where the job's reports and notebooks are.
    pub(super) fn folder(&self) -> String {
        let path = text(&self.request["OutputDataConfig"], "S3OutputPath");
        format!("{}/{}", path.trim_end_matches('/'), self.name())
    }

    /// The endpoint that is to serve the best candidate.
    pub(super) fn endpoint(&self) -> Option<String> {
        let config = &self.request["ModelDeployConfig"];
        let generated = config["AutoGenerateEndpointName"] == true;
        let named = config["EndpointName"].as_str().map(str::to_owned);
        named.or_else(|| generated.then(|| format!("{}-endpoint", self.name())))
    }

    /// The limits that are in effect.
    pub(super) fn criteria(&self) -> Value {
        let limit =
            |name: &str, usual| self.config["CompletionCriteria"][name].as_u64().unwrap_or(usual);
        json!({ "MaxCandidates": limit("MaxCandidates", CANDIDATES), TOTAL_TIME: limit(TOTAL_TIME, SECONDS) })
    }

    /// The request with the members of the other version, too.
    pub(super) fn members(&self) -> Map<String, Value> {
        let channel = |given: &Value, target: Option<&str>| {
            Value::from(present(json!({
                "ChannelType": given["ChannelType"].as_str().unwrap_or("training"),
                "CompressionType": given["CompressionType"],
                "ContentType": given["ContentType"],
                "DataSource": given["DataSource"],
                "TargetAttributeName": target,
            })))
        };
        let channels =
            |target| Value::from_iter(self.channels.iter().map(|it| channel(it, target)));
        let (member, kind) =
            if self.is_forecast { (SERIES, "TimeSeriesForecasting") } else { (TABLES, "Tabular") };
        let mut all = present(json!({
            "AutoMLJobInputDataConfig": channels(None),
            "AutoMLProblemTypeConfig": { member: self.config },
            "AutoMLProblemTypeConfigName": kind,
            "DataSplitConfig": self.general["DataSplitConfig"],
            "GenerateCandidateDefinitionsOnly": self.is_draft,
            "InputDataConfig": channels(Some(self.target())),
            "ProblemType": self.config["ProblemType"],
            "SecurityConfig": self.general["SecurityConfig"],
        }));
        all.extend(present(self.request.clone()));
        all
    }

    /// Refuses what would silently be something else.
    fn check(&self) -> Result<()> {
        let invalid = |text: &str| Err(ApiError::validation(text));
        let kinds = self.request["AutoMLProblemTypeConfig"].as_object();
        let kinds = Vec::from_iter(kinds.into_iter().flat_map(Map::keys).map(String::as_str));
        if !self.config.is_object() || kinds.len() > 1 {
            let found = if kinds.is_empty() { "nothing".to_owned() } else { kinds.join(" and ") };
            return invalid(&format!(
                "AutoMLProblemTypeConfig has {found}, expected {TABLES} or {SERIES}: AutoML takes only tables and time series here."
            ));
        }
        let held_out = self.channels.iter().filter(|it| is_validation(it)).count();
        if self.channels.len() != held_out + 1 {
            return invalid(
                "Expected one channel for training, and at most one with the ChannelType validation.",
            );
        }
        if held_out > 0 && self.fraction().is_some() {
            return invalid("Expected a validation channel or a ValidationFraction, but not both.");
        }
        let mut targets = self.channels.iter().filter_map(|it| it["TargetAttributeName"].as_str());
        if targets.any(|it| it != self.target()) {
            return invalid(
                "The channels have different values of TargetAttributeName: expected the same.",
            );
        }
        if self.channels.iter().any(|it| it["DataSource"].is_null()) {
            return invalid("A channel has no DataSource: expected an S3DataSource.");
        }
        let deploy = &self.request["ModelDeployConfig"];
        if deploy["AutoGenerateEndpointName"] == true && deploy["EndpointName"].is_string() {
            return invalid("Expected AutoGenerateEndpointName or an EndpointName, but not both.");
        }
        if self.is_draft && self.endpoint().is_some() {
            return invalid(
                "GenerateCandidateDefinitionsOnly trains no model: leave out ModelDeployConfig.",
            );
        }
        if let Some(found) = self.fraction().filter(|it| !(0.01..=0.5).contains(it)) {
            return invalid(&format!("ValidationFraction is {found}, expected 0.01 to 0.5."));
        }
        let aggregation = self.config["Transformations"]["Aggregation"][self.target()].as_str();
        let algorithms = &self.config["CandidateGenerationConfig"]["AlgorithmsConfig"];
        values::refuse(&[
            ("An Aggregation other than avg", aggregation.is_some_and(|it| it != "avg")),
            ("A validation channel for a forecast", self.is_forecast && held_out > 0),
            ("AlgorithmsConfig", !items(&algorithms[0]["AutoMLAlgorithms"]).is_empty()),
            ("SampleWeightAttributeName", self.config["SampleWeightAttributeName"].is_string()),
        ])
    }

    fn fraction(&self) -> Option<f64> {
        self.general["DataSplitConfig"]["ValidationFraction"].as_f64()
    }

    /// The settings that have no effect.
    fn ignored(&self) -> Vec<&'static str> {
        let (config, security) = (&self.config, &self.general["SecurityConfig"]);
        let if_forecast = |of| if self.is_forecast { of } else { &Value::Null };
        let places = [
            (if_forecast(self.general), "DataSplitConfig"),
            (if_forecast(config), "FeatureSpecificationS3Uri"),
            (&config["CompletionCriteria"], "MaxRuntimePerTrainingJobInSeconds"),
            (config, "HolidayConfig"),
            (config, "Transformations"),
            (self.request, "AutoMLComputeConfig"),
            (&self.request["OutputDataConfig"], "KmsKeyId"),
            (security, "EnableInterContainerTrafficEncryption"),
            (security, "VolumeKmsKeyId"),
            (security, "VpcConfig"),
        ];
        let is_used = |value: &Value| !value.is_null() && *value != false && *value != "";
        places.into_iter().filter(|(of, name)| is_used(&of[*name])).map(|(_, name)| name).collect()
    }

    fn hyperparameters(&self) -> Result<BTreeMap<&'static str, String>> {
        let (config, criteria) = (&self.config, self.criteria());
        let mut all = BTreeMap::from([
            ("target", as_json(self.target())),
            ("time", criteria[TOTAL_TIME].to_string()),
            ("trials", criteria["MaxCandidates"].to_string()),
        ]);
        let forecast = self.is_forecast.then_some("forecast");
        let mut problem = forecast.or(objective::problem(text(config, "ProblemType")));
        if let Some(name) = self.objective() {
            let (metric, implied) = objective::chosen(name, problem)?;
            all.insert("metric", metric.into());
            problem = Some(implied);
        }
        all.extend(problem.filter(|_| !self.is_forecast).map(|it| ("problem", it.into())));
        all.extend(self.fraction().map(|it| ("test_fraction", it.to_string())));
        all.extend(self.is_draft.then(|| ("draft_only", "true".into())));
        if self.is_forecast {
            let names = &config["TimeSeriesConfig"];
            let mut series = vec![text(names, "ItemIdentifierAttributeName").to_owned()];
            series.extend(texts(&names["GroupingAttributeNames"]));
            all.extend([
                ("frequency", text(config, "ForecastFrequency").to_owned()),
                ("horizon", config["ForecastHorizon"].to_string()),
                ("quantiles", quantiles(&texts(&config["ForecastQuantiles"]))?),
                ("series_columns", json!(series).to_string()),
                ("time_column", as_json(text(names, "TimestampAttributeName"))),
            ]);
        }
        Ok(all)
    }

    /// The request `CreateTrainingJob` that does the same.
    fn training(&self) -> Result<Value> {
        self.check()?;
        let channel = |given: &Value| {
            let name = if is_validation(given) { "test" } else { "train" };
            let mut own =
                present(json!({ "ChannelName": name, "ContentType": given["ContentType"] }));
            own.insert("DataSource".into(), given["DataSource"].clone());
            Value::from(own)
        };
        let mut channels = Vec::from_iter(self.channels.iter().map(channel));
        if let Some(uri) =
            self.config["FeatureSpecificationS3Uri"].as_str().filter(|_| !self.is_forecast)
        {
            let source = json!({ "S3DataSource": { "S3DataType": "S3Prefix", "S3Uri": uri } });
            channels.push(json!({ "ChannelName": "feature_specification", "DataSource": source }));
        }
        let members = present(json!({
            "TrainingJobName": self.name(),
            "AlgorithmSpecification": { "TrainingImage": IMAGE, "TrainingInputMode": "File" },
            "EnableNetworkIsolation": false,
            "HyperParameters": self.hyperparameters()?,
            "InputDataConfig": channels,
            "OutputDataConfig": self.request["OutputDataConfig"],
            // Without an instance type, it gets all processors of its host.
            "ResourceConfig": { "InstanceCount": 1 },
            "RoleArn": self.request["RoleArn"],
            "StoppingCondition": {},
            "Tags": self.request["Tags"],
            KEPT: without_tags(self.request),
        }));
        Ok(members.into())
    }
}

fn is_validation(channel: &Value) -> bool {
    channel["ChannelType"] == "validation"
}

/// A job reads a text in quotes as JSON, so the name of a column that has them needs more.
fn as_json(name: &str) -> String {
    if name.starts_with('"') { json!(name).to_string() } else { name.to_owned() }
}

/// Such as `0.1,0.9` for `p10` and `p90`.
fn quantiles(names: &[String]) -> Result<String> {
    if names.is_empty() {
        return Ok("0.1,0.5,0.9".into());
    }
    let read = |name: &String| {
        let percent = name.strip_prefix('p').and_then(|it| it.parse::<u8>().ok());
        let percent = percent.filter(|it| (1..100).contains(it)).ok_or_else(|| {
            ApiError::validation(format!("ForecastQuantiles has {name}, expected p1 to p99"))
        })?;
        Ok((f64::from(percent) / 100.0).to_string())
    };
    Ok(names.iter().map(read).collect::<Result<Vec<_>>>()?.join(","))
}

/// The command that does what a request of either version asks for.
pub(crate) async fn workload(api: &Api, caller: &Caller, request: &Value) -> Result<Spec> {
    let asked = Asked::of(request);
    let mut spec =
        training::workload(api, caller, name_of(asked.name())?, &asked.training()?).await?;
    if let Spec::Command(command) = &mut spec {
        let notes = command.note.take().into_iter().chain(jobs::note_ignored(&asked.ignored()));
        command.note = notes.reduce(|all, one| format!("{all}; {one}"));
        // Programs fetch the notebooks and reports one by one.
        command.outputs.retain(|it| it.folder == SAVED_MODEL && !asked.is_draft);
        let (folder, uri) = (SAVED_OUTPUT.to_owned(), asked.folder());
        command.outputs.push(Output { folder, uri, form: Form::Objects, when: When::AtEnd });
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

    fn first(more: Value) -> Value {
        let mut request = json!({ NAME: "A", "InputDataConfig": [channel("training")] });
        present(more).into_iter().for_each(|(name, value)| request[name] = value);
        request
    }

    fn second(config: Value) -> Value {
        let channel = json!({ "DataSource": channel("training")["DataSource"] });
        json!({ NAME: "A", "AutoMLJobInputDataConfig": [channel], "AutoMLProblemTypeConfig": config })
    }

    fn hyperparameters(request: &Value) -> Value {
        Asked::of(request).training().expect("accepted")["HyperParameters"].take()
    }

    #[test]
    fn both_versions_make_the_same_job() {
        let request = first(json!({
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
        for request in [Asked::of(&request).members().into(), request] {
            let asked = Asked::of(&request);
            assert_eq!(hyperparameters(&request), expected);
            let channels = asked.training().expect("accepted")["InputDataConfig"].take();
            assert_eq!(
                [&channels[0]["ChannelName"], &channels[1]["ChannelName"]],
                ["test", "train"]
            );
            assert_eq!(asked.ignored(), ["MaxRuntimePerTrainingJobInSeconds"]);
            assert!(asked.is_tuning());
        }
    }

    #[test]
    fn a_forecast_names_its_series_and_quantiles() {
        let names = json!({
            "TargetAttributeName": "sold", "TimestampAttributeName": "day",
            "ItemIdentifierAttributeName": "item", "GroupingAttributeNames": ["shop, town"],
        });
        let request = second(json!({ SERIES: {
            "ForecastFrequency": "W", "ForecastHorizon": 4, "ForecastQuantiles": ["p5", "p70"], "TimeSeriesConfig": names,
        } }));
        let expected = json!({
            "target": "sold", "time_column": "day", "series_columns": r#"["item","shop, town"]"#,
            "frequency": "W", "horizon": "4", "quantiles": "0.05,0.7", "time": "600", "trials": "100",
        });
        assert_eq!(hyperparameters(&request), expected);
    }

    #[test]
    fn what_cannot_be_done_is_refused() {
        let split = json!({ "DataSplitConfig": { "ValidationFraction": 0.1 } });
        let both = [channel("training"), channel("validation")];
        let weighted = json!({ "TargetAttributeName": "y", "SampleWeightAttributeName": "w" });
        let auc = json!({ "MetricName": "AUC" });
        for (request, words) in [
            (second(json!({ "ImageClassificationJobConfig": {} })), "only tables and time series"),
            (second(json!({ TABLES: weighted })), "SampleWeightAttributeName is not"),
            (
                first(json!({ "InputDataConfig": [channel("validation")] })),
                "one channel for training",
            ),
            (first(json!({ "InputDataConfig": both, "AutoMLJobConfig": split })), "not both"),
            (
                first(json!({ "ProblemType": "Regression", "AutoMLJobObjective": auc })),
                "MAE, MSE, R2, RMSE",
            ),
        ] {
            let error = Asked::of(&request).training().expect_err("refused");
            assert!(error.message.contains(words), "{}", error.message);
        }
    }
}
