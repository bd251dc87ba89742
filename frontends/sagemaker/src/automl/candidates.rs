//! What a job has found, from the `report.json` that it has saved. The candidates are the ensemble and its members.

use api::records::{Phase, Workload};
use api::spec::Spec;
use api::spec::buckets::{SAVED_MODEL, SAVED_OUTPUT};
use serde_json::{Map, Value, json};
use store::Tree;

use super::containers::Containers;
use super::objective::{self, ONLY_REPORTED};
use super::request::{self, Asked};
use crate::context::{Api, Caller};
use crate::error::Result;
use crate::jobs;
use crate::values::{self, items, present, seconds, sortable, text};

/// The name of the best candidate, after that of its job. `algorithms/automl/autopilot.py` writes the files that are named here.
const ENSEMBLE: &str = "ensemble";
const OBJECTIVE: &str = "FinalAutoMLJobObjectiveMetric";

/// The report of a job that has ended.
pub(super) struct Results<'a> {
    asked: Asked<'a>,
    report: Value,
    /// The address of the model; empty if there is none.
    archive: &'a str,
    /// When the job began and ended, in milliseconds.
    times: [u64; 2],
}

impl<'a> Results<'a> {
    /// From the cluster's store, because programs delete the copy in their bucket.
    pub(super) async fn read(api: &Api, job: &'a Workload<Spec>) -> Result<Option<Self>> {
        if !matches!(jobs::phase(job), Phase::Succeeded | Phase::Stopped) {
            return Ok(None);
        }
        let (store, wanted) = (api.store()?, format!("{SAVED_OUTPUT}/report.json"));
        let saved = Tree::of_saved(&store, &job.id).await?;
        let Some((_, file)) = saved.files().find(|(path, _)| **path == wanted) else {
            return Ok(None);
        };
        let report = serde_json::from_slice(&store.get(&file.key).await?).ok();
        let model = job.spec.outputs().iter().find(|it| it.folder == SAVED_MODEL);
        let (asked, archive) = (Asked::of(request::of(job)), model.map_or("", |it| &it.uri));
        let times = [job.status.started_ms, job.status.ended_ms];
        let times = times.map(|time| time.unwrap_or(job.status.submitted_ms));
        Ok(report.map(|report| Self { asked, report, archive, times }))
    }

    fn problem(&self) -> &str {
        text(&self.report, "problem")
    }

    /// SageMaker's and our name of the metric by which candidates are compared.
    fn objective(&self) -> Option<(&'static str, &'static str)> {
        let own = match text(&self.report, "metric") {
            // It has the same order, and programs sort for AWS's default.
            "r2" if self.asked.objective().is_none() => "mse",
            "mae" if self.problem() == "forecast" && self.asked.objective() != Some("MAE") => {
                "wape"
            }
            own => own,
        };
        objective::metrics(self.problem()).find(|(_, known)| *known == own)
    }

    /// What the job has found wrong with the data. The SDK does not show the log of an AutoML job.
    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        items(&self.report["warnings"]).iter().map(|it| format!("warning: {}", text(it, "message")))
    }

    /// What a description has of them.
    pub(super) fn members(&self, caller: &Caller) -> Map<String, Value> {
        let notebook =
            |name: &str| format!("{}/SageMakerAutopilot{name}Notebook.ipynb", self.asked.folder());
        let problem = objective::problem_type(self.problem());
        let of_table =
            problem.map(|it| json!({ "TabularResolvedAttributes": { "ProblemType": it } }));
        let resolved = present(json!({
            "AutoMLJobObjective": self.objective().map(|(name, _)| json!({ "MetricName": name })),
            "AutoMLProblemTypeResolvedAttributes": of_table,
            "CompletionCriteria": self.asked.criteria(),
            "ProblemType": problem,
        }));
        present(json!({
            "AutoMLJobArtifacts": {
                "CandidateDefinitionNotebookLocation": notebook("CandidateDefinition"),
                "DataExplorationNotebookLocation": notebook("DataExploration"),
            },
            "BestCandidate": self.candidates(caller).first(),
            "ResolvedAttributes": resolved,
        }))
    }

    /// The ensemble comes first. The other trials are not in the model, so they could not be deployed.
    pub(super) fn candidates(&self, caller: &Caller) -> Vec<Value> {
        let all = items(&self.report["candidates"]).iter();
        let members =
            Vec::from_iter(all.filter(|it| it["weight"].as_f64().is_some_and(|it| it > 0.0)));
        if members.is_empty() || self.archive.is_empty() {
            return Vec::new();
        }
        let others = members.iter().filter(|_| members.len() > 1);
        let others = others.map(|it| self.candidate(caller, Some(text(it, "name")), it));
        [self.candidate(caller, None, &self.report)].into_iter().chain(others).collect()
    }

    /// `scores`: what has its `validation`, and perhaps its `test`.
    fn candidate(&self, caller: &Caller, member: Option<&str>, scores: &Value) -> Value {
        let (job, folder) = (self.asked.name(), self.asked.folder());
        let name = format!("{job}-{}", member.unwrap_or(ENSEMBLE).replace('_', "-"));
        let objective = self.objective().and_then(|(name, own)| {
            let (value, direction) = (scores["validation"][own].as_f64()?, objective::direction(name));
            Some(json!({ "Type": direction, "MetricName": name, "StandardMetricName": name, "Value": value }))
        });
        let mut metrics = Vec::new();
        for (set, key) in [("Validation", "validation"), ("Test", "test")] {
            for (name, own) in objective::metrics(self.problem()) {
                let Some(value) = scores[key][own].as_f64() else { continue };
                let short = Some(name).filter(|it| *it != ONLY_REPORTED);
                metrics.push(present(json!({
                    "MetricName": short, "StandardMetricName": name, "Set": set, "Value": value,
                })));
            }
        }
        let reports = member.is_none().then(|| {
            json!({ "Explainability": format!("{folder}/explainability"), "ModelInsights": format!("{folder}/insights") })
        });
        let properties =
            present(json!({ "CandidateArtifactLocations": reports, "CandidateMetrics": metrics }));
        let (archive, problem, is_tuning) = (self.archive, self.problem(), self.asked.is_tuning());
        let containers = Containers { archive, problem, is_tuning }.of(&name, member);
        let [start, end] = self.times.map(seconds);
        let step = json!({
            "CandidateStepType": "AWS::SageMaker::TrainingJob",
            "CandidateStepArn": caller.arn("training-job", job),
            "CandidateStepName": job,
        });
        let members = present(json!({
            "CandidateName": name,
            "CandidateProperties": properties,
            "CandidateStatus": "Completed",
            "CandidateSteps": [step],
            "CreationTime": start,
            "EndTime": end,
            OBJECTIVE: objective,
            "InferenceContainerDefinitions": { "CPU": containers },
            "InferenceContainers": containers,
            "LastModifiedTime": end,
            "ObjectiveStatus": "Succeeded",
        }));
        members.into()
    }
}

/// The properties `BestCandidateProperties` of a pipeline's step. `description`: that of its job.
pub(crate) fn report_paths(description: &Value) -> Value {
    let folders =
        &description["BestCandidate"]["CandidateProperties"]["CandidateArtifactLocations"];
    let path = |kind: &str, file: &str| format!("{}/{ENSEMBLE}/{file}", text(folders, kind));
    json!({
        "ExplainabilityJsonReportPath": path("Explainability", "analysis.json"),
        "ModelInsightsJsonReportPath": path("ModelInsights", "statistics.json"),
    })
}

/// Answers `ListCandidatesForAutoMLJob`. All have the same times and status, so by these the best comes first.
pub(super) fn page(request: &Value, all: Vec<Value>) -> Result<Value> {
    let by_value = request["SortBy"] == "FinalObjectiveMetricValue";
    let is_wanted = |one: &Value| {
        let filters =
            [("StatusEquals", "CandidateStatus"), ("CandidateNameEquals", "CandidateName")];
        filters.iter().all(|(asked, own)| request[*asked].is_null() || request[*asked] == one[*own])
    };
    let keyed =
        all.into_iter().enumerate().filter(|(_, one)| is_wanted(one)).map(|(place, one)| {
            let value = one[OBJECTIVE]["Value"].as_f64().filter(|_| by_value).unwrap_or_default();
            (format!("{} {place:05}", sortable(value)), one)
        });
    let is_ascending = !by_value || request["SortOrder"] != "Descending";
    values::cut(request, "Candidates", keyed.collect(), is_ascending, 100)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::Asks;

    #[test]
    fn the_candidates_are_the_ensemble_and_its_members() {
        let trial = |name: &str, mse: f64, weight: f64| json!({ "name": name, "validation": { "mse": mse }, "weight": weight });
        let report = json!({
            "problem": "regression", "metric": "r2", "validation": { "r2": 0.9, "mse": 1.0 }, "test": { "mse": 1.5 },
            "candidates": [trial("lightgbm-2", 2.0, 0.7), trial("xgboost-3", 3.0, 0.0), trial("linear-1", 4.0, 0.3)],
        });
        let request = json!({ "AutoMLJobName": "A" });
        let results =
            Results { asked: Asked::of(&request), report, archive: "s3://b/m", times: [0, 1] };
        let [user, region, url] = [""; 3].map(str::to_owned);
        let all = results.candidates(&Caller { user, region, url, asks: Asks::Once });
        let best = json!({ "Type": "Minimize", "MetricName": "MSE", "StandardMetricName": "MSE", "Value": 1.0 });
        assert_eq!(all[0][OBJECTIVE], best);
        assert_eq!(all[0]["CandidateProperties"]["CandidateMetrics"][2]["Set"], "Test");
        assert_eq!(all[2]["InferenceContainers"][1]["Environment"]["COHORT_CANDIDATE"], "linear-1");
        let names = |request: Value| {
            let page = page(&request, all.clone()).expect("a page");
            Value::from_iter(
                items(&page["Candidates"]).iter().map(|it| it["CandidateName"].clone()),
            )
        };
        assert_eq!(names(json!({})), json!(["A-ensemble", "A-lightgbm-2", "A-linear-1"]));
        let worst = json!({ "SortBy": "FinalObjectiveMetricValue", "SortOrder": "Descending", "MaxResults": 1 });
        assert_eq!(names(worst), json!(["A-linear-1"]));
        assert_eq!(names(json!({ "StatusEquals": "Failed" })), json!([]));
    }
}
