//! The steps `QualityCheck` and `ClarifyCheck` of pipelines. Each is an analysis whose command is the processing job of the step.

use api::protocol::command::Apply;
use client::Optional;
use coordinator_core::kinds::analysis::{Analysis, AnalysisSpec};
use coordinator_core::kinds::{model, pipeline};
use serde_json::{Value, json};

use super::present;
use super::request::{BASELINES, add_file};
use crate::context::{Api, Caller};
use crate::error::{ApiError, Result};
use crate::values::{name_of, text};
use crate::{models, processing, registry, resources};

/// The member of the request of a processing job that has the other members of its step.
pub(crate) const CHECK: &str = "Check";
/// The types of these steps.
pub(crate) const TYPES: [&str; 2] = ["QualityCheck", "ClarifyCheck"];
/// What later steps can read.
pub(crate) const PROPERTIES: [&str; 4] = [
    "BaselineUsedForDriftCheckConstraints",
    "BaselineUsedForDriftCheckStatistics",
    "CalculatedBaselineConstraints",
    "CalculatedBaselineStatistics",
];
const MEMBERS: [&str; 8] = [
    "CheckType",
    "FailOnViolation",
    "ModelName",
    "ModelPackageGroupName",
    "RegisterNewBaseline",
    "SkipCheck",
    "SuppliedBaselineConstraints",
    "SuppliedBaselineStatistics",
];
/// Each check: its place in the `DriftCheckBaselines` of a model, and what its constraints are called there.
const CHECKS: [(&str, &str, &str); 5] = [
    ("DATA_QUALITY", "ModelDataQuality", "Constraints"),
    ("MODEL_QUALITY", "ModelQuality", "Constraints"),
    ("DATA_BIAS", "Bias", "PreTrainingConstraints"),
    ("MODEL_BIAS", "Bias", "PostTrainingConstraints"),
    ("MODEL_EXPLAINABILITY", "Explainability", "Constraints"),
];

/// What a step has besides its arguments.
pub(crate) fn of_step(step: &Value) -> Result<Value, String> {
    if !CHECKS.iter().any(|(known, ..)| step["CheckType"] == *known) {
        return Err(format!("`CheckType` must be one of {}", CHECKS.map(|it| it.0).join(", ")));
    }
    Ok(present(MEMBERS.into_iter().map(|name| (name, step[name].clone())).collect()).into())
}

/// Whether the check that has these members is one of Clarify.
fn is_clarify(check: &Value) -> bool {
    !text(check, "CheckType").ends_with("QUALITY")
}

/// A parameter of a pipeline can be a text.
fn flag(check: &Value, member: &str, usual: bool) -> Result<bool> {
    let given = check.get(member).map(|it| pipeline::text(it).to_lowercase().parse());
    let wrong = |_| ApiError::validation(format!("`{member}` must be true or false"));
    given.unwrap_or(Ok(usual)).map_err(wrong)
}

/// The baselines of the newest approved version in a group.
async fn registered(api: &Api, caller: &Caller, group: &str) -> Result<Value> {
    let versions = api.client.models(Some(&name_of(group)?)).await.optional()?.unwrap_or_default();
    let approved = versions.iter().filter(|it| model::approval(it) == model::Approval::Approved);
    match approved.max_by_key(|it| model::id(it).version) {
        Some(newest) => {
            Ok(registry::describe(api, caller, &newest.id).await?["DriftCheckBaselines"].take())
        }
        None => Ok(Value::Null),
    }
}

/// The analysis of a step. Its `request` has the properties and the metadata of the step.
pub(crate) async fn apply(api: &Api, caller: &Caller, request: &Value) -> Result<Apply> {
    let mut job = request.clone();
    let check = &job.as_object_mut().and_then(|it| it.remove(CHECK)).unwrap_or_default();
    let (skips, renews) =
        (flag(check, "SkipCheck", false)?, flag(check, "RegisterNewBaseline", false)?);
    let (_, place, constraints) =
        CHECKS.into_iter().find(|it| check["CheckType"] == it.0).unwrap_or_default();
    let group = check["ModelPackageGroupName"].as_str().filter(|it| !it.is_empty());
    let registered = match group {
        Some(group) => registered(api, caller, group).await?,
        None => Value::Null,
    };
    let output = text(&request["ProcessingOutputConfig"]["Outputs"][0]["S3Output"], "S3Uri")
        .trim_end_matches('/');
    let name = text(request, "ProcessingJobName");
    let mut about = json!(present(json!({
        "CheckType": check["CheckType"],
        "ModelPackageGroupName": group,
        "SkipCheck": skips,
        "RegisterNewBaseline": renews,
        "CheckJobArn": caller.arn("processing-job", name),
        "ViolationReport": (!skips).then(|| format!("{output}/constraint_violations.json")),
    })));
    for (member, variable, folder) in BASELINES {
        let (is_constraints, file) = (member == "Constraints", member.to_lowercase());
        let file = match (is_clarify(check), is_constraints) {
            (true, false) => continue,
            (true, true) => "analysis",
            (false, _) => &file,
        };
        let supplied =
            check[format!("SuppliedBaseline{member}")].as_str().filter(|it| !it.is_empty());
        let known = &registered[place][if is_constraints { constraints } else { member }];
        let (former, new) = (supplied.or(known["S3Uri"].as_str()), format!("{output}/{file}.json"));
        match former {
            _ if skips => {}
            Some(uri) => add_file(&mut job, uri, variable, folder),
            None if is_constraints || check["CheckType"] == "DATA_QUALITY" => {
                return Err(ApiError::validation(format!(
                    "there is no baseline to check against: set SuppliedBaseline{member}, name a ModelPackageGroupName \
                     whose newest approved version has DriftCheckBaselines, or set SkipCheck"
                )));
            }
            None => {}
        }
        let used = if renews { &new } else { former.unwrap_or_default() };
        about[format!("BaselineUsedForDriftCheck{member}")] = used.into();
        about[format!("CalculatedBaseline{member}")] = new.into();
    }
    job["Environment"]["suggest_baseline"] = "true".into();
    let model = match check["ModelName"].as_str() {
        Some(name) => Some(models::version(api, caller, name).await?.to_string()),
        None => None,
    };
    let plain = AnalysisSpec::of(processing::command(api, caller, name_of(name)?, &job).await?);
    let (must_pass, request) = (flag(check, "FailOnViolation", true)?, Some(about));
    resources::new::<Analysis>(
        name,
        &AnalysisSpec { model, must_pass, request, ..plain },
        Default::default(),
    )
}

/// The properties of the step with this analysis.
pub(crate) async fn describe(api: &Api, id: &str) -> Result<Value> {
    let spec = api.client.record::<Analysis>(id).await?.spec;
    let mut properties = spec.request.unwrap_or_default();
    // So that the cache notices if its files are gone.
    properties["ProcessingOutputConfig"] =
        spec.command.request.unwrap_or_default()["ProcessingOutputConfig"].take();
    Ok(properties)
}

/// Its `Metadata` in the list of steps, if these are the properties of such a step.
pub(crate) fn metadata(properties: &Value) -> Option<Value> {
    let mut members = properties.as_object().filter(|it| it.contains_key("CheckType"))?.clone();
    members.remove("ProcessingOutputConfig");
    Some(json!({ TYPES[usize::from(is_clarify(properties))]: members }))
}
