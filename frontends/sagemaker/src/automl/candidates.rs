//! Reads an AutoML job's results from its saved `report.json`. The candidates are the ensemble and
//! its members.

use api::records::{Phase, Workload};
use api::spec::WorkloadSpec;
use api::spec::buckets::{SAVED_MODEL, SAVED_OUTPUT};
use serde_json::{Map, Value, json};
use store::FileTree;

use super::containers::CandidateContainers;
use super::objective::{self, REPORT_ONLY_METRIC};
use super::request::{self, AutoMlRequest};
use crate::context::{ApiCaller, ApiContext};
use crate::error::Result;
use crate::jobs;
use crate::values::{
    self, array_items, get_str, non_null_fields, number_sort_key, to_epoch_seconds,
};

/// The name suffix of the best candidate. `algorithms/automl/autopilot.py` writes the files that
/// this module refers to.
const ENSEMBLE: &str = "ensemble";
const OBJECTIVE_FIELD: &str = "FinalAutoMLJobObjectiveMetric";

/// The results of a finished job.
pub(super) struct AutoMlResults<'a> {
    automl_request: AutoMlRequest<'a>,
    report: Value,
    /// The model archive's URI, or empty if there is no model.
    model_uri: &'a str,
    start_and_end_ms: [u64; 2],
}

impl<'a> AutoMlResults<'a> {
    /// Reads the report from the cluster's store, because user scripts delete the copy in their
    /// bucket.
    pub(super) async fn read(
        api: &ApiContext,
        job: &'a Workload<WorkloadSpec>,
    ) -> Result<Option<Self>> {
        if !matches!(jobs::reported_phase(job), Phase::Succeeded | Phase::Stopped) {
            return Ok(None);
        }

        let store = api.store()?;
        let report_path = format!("{SAVED_OUTPUT}/report.json");
        let saved_files = FileTree::load_saved(&store, &job.id).await?;
        let Some((_, file)) = saved_files.files().find(|(path, _)| **path == report_path) else {
            return Ok(None);
        };
        let report = serde_json::from_slice(&store.get(&file.key).await?).ok();

        let model = job.spec.outputs().iter().find(|it| it.folder == SAVED_MODEL);
        let automl_request = AutoMlRequest::new(request::from_job(job));
        let model_uri = model.map_or("", |it| &it.uri);
        let start_and_end_ms = [job.status.started_ms, job.status.ended_ms];
        let start_and_end_ms = start_and_end_ms.map(|time| time.unwrap_or(job.status.submitted_ms));
        Ok(report.map(|report| Self { automl_request, report, model_uri, start_and_end_ms }))
    }

    fn problem(&self) -> &str {
        get_str(&self.report, "problem")
    }

    /// Returns the SageMaker and native names of the metric that ranks the candidates.
    fn objective(&self) -> Option<(&'static str, &'static str)> {
        let native_name = match get_str(&self.report, "metric") {
            // Report MSE, AWS's default objective, which user scripts sort by. It ranks candidates
            // in the same order as R².
            "r2" if self.automl_request.objective().is_none() => "mse",
            "mae"
                if self.problem() == "forecast"
                    && self.automl_request.objective() != Some("MAE") =>
            {
                "wape"
            }
            native_name => native_name,
        };
        objective::metrics_for(self.problem()).find(|(_, metric)| *metric == native_name)
    }

    /// Returns the job's warnings about the data. They go into the describe response, because the
    /// SDK does not show an AutoML job's log.
    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        // The response has room for only a few, so a failed check goes first.
        let mut warnings = Vec::from_iter(array_items(&self.report["warnings"]));
        warnings.sort_by_key(|warning| warning["kind"] != "score");
        warnings.into_iter().map(|it| format!("warning: {}", get_str(it, "message")))
    }

    /// Returns the result fields of a describe response.
    pub(super) fn description_fields(&self, caller: &ApiCaller) -> Map<String, Value> {
        let notebook = |name: &str| {
            format!("{}/SageMakerAutopilot{name}Notebook.ipynb", self.automl_request.output_uri())
        };
        let problem = objective::to_sagemaker_problem(self.problem());
        let tabular_attributes =
            problem.map(|it| json!({ "TabularResolvedAttributes": { "ProblemType": it } }));
        let resolved = non_null_fields(json!({
            "AutoMLJobObjective": self.objective().map(|(name, _)| json!({ "MetricName": name })),
            "AutoMLProblemTypeResolvedAttributes": tabular_attributes,
            "CompletionCriteria": self.automl_request.completion_criteria(),
            "ProblemType": problem,
        }));

        non_null_fields(json!({
            "AutoMLJobArtifacts": {
                "CandidateDefinitionNotebookLocation": notebook("CandidateDefinition"),
                "DataExplorationNotebookLocation": notebook("DataExploration"),
            },
            "BestCandidate": self.candidates(caller).first(),
            "ResolvedAttributes": resolved,
        }))
    }

    /// Lists the ensemble, then its members. Other trials are not part of the model, so they could
    /// not be deployed.
    pub(super) fn candidates(&self, caller: &ApiCaller) -> Vec<Value> {
        let trials = array_items(&self.report["candidates"]).iter();
        let members =
            Vec::from_iter(trials.filter(|it| it["weight"].as_f64().is_some_and(|it| it > 0.0)));
        if members.is_empty() || self.model_uri.is_empty() {
            return Vec::new();
        }

        let member_candidates = members.iter().filter(|_| members.len() > 1);
        let member_candidates =
            member_candidates.map(|it| self.candidate(caller, Some(get_str(it, "name")), it));
        [self.candidate(caller, None, &self.report)].into_iter().chain(member_candidates).collect()
    }

    /// Describes the ensemble or one `member`. `scores` has a `validation` object and optionally a
    /// `test` object.
    fn candidate(&self, caller: &ApiCaller, member: Option<&str>, scores: &Value) -> Value {
        let job = self.automl_request.name();
        let folder = self.automl_request.output_uri();
        let name = format!("{job}-{}", member.unwrap_or(ENSEMBLE).replace('_', "-"));
        let objective = self.objective().and_then(|(name, native_name)| {
            let value = scores["validation"][native_name].as_f64()?;
            let direction = objective::direction(name);
            Some(json!({ "Type": direction, "MetricName": name, "StandardMetricName": name, "Value": value }))
        });

        let mut metrics = Vec::new();
        for (set, key) in [("Validation", "validation"), ("Test", "test")] {
            for (name, native_name) in objective::metrics_for(self.problem()) {
                let Some(value) = scores[key][native_name].as_f64() else { continue };
                let metric_name = Some(name).filter(|it| *it != REPORT_ONLY_METRIC);
                metrics.push(non_null_fields(json!({
                    "MetricName": metric_name, "StandardMetricName": name, "Set": set, "Value": value,
                })));
            }
        }

        let reports = member.is_none().then(|| {
            json!({ "Explainability": format!("{folder}/explainability"), "ModelInsights": format!("{folder}/insights") })
        });
        let properties = non_null_fields(
            json!({ "CandidateArtifactLocations": reports, "CandidateMetrics": metrics }),
        );
        let model_uri = self.model_uri;
        let problem = self.problem();
        let is_tuning = self.automl_request.is_tuning();
        let containers =
            CandidateContainers { model_uri, problem, is_tuning }.to_json(&name, member);
        let [start, end] = self.start_and_end_ms.map(to_epoch_seconds);
        let step = json!({
            "CandidateStepType": "AWS::SageMaker::TrainingJob",
            "CandidateStepArn": caller.arn("training-job", job),
            "CandidateStepName": job,
        });

        let fields = non_null_fields(json!({
            "CandidateName": name,
            "CandidateProperties": properties,
            "CandidateStatus": "Completed",
            "CandidateSteps": [step],
            "CreationTime": start,
            "EndTime": end,
            OBJECTIVE_FIELD: objective,
            "InferenceContainerDefinitions": { "CPU": containers },
            "InferenceContainers": containers,
            "LastModifiedTime": end,
            "ObjectiveStatus": "Succeeded",
        }));
        fields.into()
    }
}

/// Builds a pipeline step's `BestCandidateProperties` from its job's `description`.
pub(crate) fn report_paths(description: &Value) -> Value {
    let folders =
        &description["BestCandidate"]["CandidateProperties"]["CandidateArtifactLocations"];
    let path = |kind: &str, file: &str| format!("{}/{ENSEMBLE}/{file}", get_str(folders, kind));
    json!({
        "ExplainabilityJsonReportPath": path("Explainability", "analysis.json"),
        "ModelInsightsJsonReportPath": path("ModelInsights", "statistics.json"),
    })
}

/// Handles `ListCandidatesForAutoMLJob`. All candidates have the same times and status, so sorting
/// by either keeps the original order, with the best candidate first.
pub(super) fn list_page(request: &Value, candidates: Vec<Value>) -> Result<Value> {
    let by_value = request["SortBy"] == "FinalObjectiveMetricValue";
    let matches_filters = |entry: &Value| {
        let filters =
            [("StatusEquals", "CandidateStatus"), ("CandidateNameEquals", "CandidateName")];
        filters.iter().all(|(filter_field, candidate_field)| {
            request[*filter_field].is_null() || request[*filter_field] == entry[*candidate_field]
        })
    };

    let keyed_candidates = candidates
        .into_iter()
        .enumerate()
        .filter(|(_, entry)| matches_filters(entry))
        .map(|(index, entry)| {
            let value =
                entry[OBJECTIVE_FIELD]["Value"].as_f64().filter(|_| by_value).unwrap_or_default();
            (format!("{} {index:05}", number_sort_key(value)), entry)
        });
    let is_ascending = !by_value || request["SortOrder"] != "Descending";
    values::paginate_entries(request, "Candidates", keyed_candidates.collect(), is_ascending, 100)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::PollingStyle;

    #[test]
    fn the_candidates_are_the_ensemble_and_its_members() {
        let trial = |name: &str, mse: f64, weight: f64| json!({ "name": name, "validation": { "mse": mse }, "weight": weight });
        let report = json!({
            "problem": "regression", "metric": "r2", "validation": { "r2": 0.9, "mse": 1.0 }, "test": { "mse": 1.5 },
            "candidates": [trial("lightgbm-2", 2.0, 0.7), trial("xgboost-3", 3.0, 0.0), trial("linear-1", 4.0, 0.3)],
        });
        let request = json!({ "AutoMLJobName": "A" });
        let results = AutoMlResults {
            automl_request: AutoMlRequest::new(&request),
            report,
            model_uri: "s3://b/m",
            start_and_end_ms: [0, 1],
        };
        let [user, region, url] = [""; 3].map(str::to_owned);
        let candidates =
            results.candidates(&ApiCaller { user, region, url, polling: PollingStyle::Once });

        let expected_objective = json!({ "Type": "Minimize", "MetricName": "MSE", "StandardMetricName": "MSE", "Value": 1.0 });
        assert_eq!(candidates[0][OBJECTIVE_FIELD], expected_objective);
        assert_eq!(candidates[0]["CandidateProperties"]["CandidateMetrics"][2]["Set"], "Test");
        assert_eq!(
            candidates[2]["InferenceContainers"][1]["Environment"]["COHORT_CANDIDATE"],
            "linear-1"
        );

        let names = |request: Value| {
            let page = list_page(&request, candidates.clone()).expect("a page");
            Value::from_iter(
                array_items(&page["Candidates"]).iter().map(|it| it["CandidateName"].clone()),
            )
        };
        assert_eq!(names(json!({})), json!(["A-ensemble", "A-lightgbm-2", "A-linear-1"]));
        let worst_first_request = json!({ "SortBy": "FinalObjectiveMetricValue", "SortOrder": "Descending", "MaxResults": 1 });
        assert_eq!(names(worst_first_request), json!(["A-linear-1"]));
        assert_eq!(names(json!({ "StatusEquals": "Failed" })), json!([]));
    }
}
