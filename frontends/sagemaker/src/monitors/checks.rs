//! Implements the `QualityCheck` and `ClarifyCheck` pipeline steps. Each is stored as an analysis:
//! a record that runs the step's processing job and holds its outcome.

use api::protocol::command::ApplyRequest;
use client::Optional;
use coordinator_core::kinds::analysis::{Analysis, AnalysisOutcome, AnalysisSpec};
use coordinator_core::kinds::{model, pipeline};
use serde_json::{Value, json};

use super::non_null_fields;
use super::request::{BASELINE_FILES, add_input_file};
use crate::context::{ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::values::{get_str, to_record_name};
use crate::{models, processing, registry, resources};

/// The extra field in the processing job request that carries the step's check settings.
pub(crate) const CHECK_FIELD: &str = "Check";
/// The pipeline step types handled here.
pub(crate) const CHECK_STEP_TYPES: [&str; 2] = ["QualityCheck", "ClarifyCheck"];
/// The properties that later steps can read.
pub(crate) const CHECK_PROPERTIES: [&str; 4] = [
    "BaselineUsedForDriftCheckConstraints",
    "BaselineUsedForDriftCheckStatistics",
    "CalculatedBaselineConstraints",
    "CalculatedBaselineStatistics",
];
const CHECK_SETTING_FIELDS: [&str; 8] = [
    "CheckType",
    "FailOnViolation",
    "ModelName",
    "ModelPackageGroupName",
    "RegisterNewBaseline",
    "SkipCheck",
    "SuppliedBaselineConstraints",
    "SuppliedBaselineStatistics",
];
/// Each entry is `(check type, section of a model's DriftCheckBaselines, constraints field in that
/// section)`.
const CHECK_TYPES: [(&str, &str, &str); 5] = [
    ("DATA_QUALITY", "ModelDataQuality", "Constraints"),
    ("MODEL_QUALITY", "ModelQuality", "Constraints"),
    ("DATA_BIAS", "Bias", "PreTrainingConstraints"),
    ("MODEL_BIAS", "Bias", "PostTrainingConstraints"),
    ("MODEL_EXPLAINABILITY", "Explainability", "Constraints"),
];

/// Extracts a check step's settings, other than its `Arguments`.
pub(crate) fn extract_check_settings(step: &Value) -> Result<Value, String> {
    if !CHECK_TYPES.iter().any(|(check_type, ..)| step["CheckType"] == *check_type) {
        return Err(format!(
            "`CheckType` must be one of {}",
            CHECK_TYPES.map(|it| it.0).join(", ")
        ));
    }
    Ok(non_null_fields(
        CHECK_SETTING_FIELDS.into_iter().map(|name| (name, step[name].clone())).collect(),
    )
    .into())
}

/// Returns whether these settings describe a Clarify check.
fn is_clarify(check: &Value) -> bool {
    !get_str(check, "CheckType").ends_with("QUALITY")
}

/// Reads a boolean setting, which may be a string if it comes from a pipeline parameter.
fn parse_flag(check: &Value, field: &str, default: bool) -> Result<bool> {
    let parsed_value =
        check.get(field).map(|it| pipeline::to_plain_string(it).to_lowercase().parse());
    let invalid_flag = |_| ApiError::validation(format!("`{field}` must be true or false"));
    parsed_value.unwrap_or(Ok(default)).map_err(invalid_flag)
}

/// Returns the baselines of the newest approved version in a model package group.
async fn load_registered_baselines(
    api: &ApiContext,
    caller: &ApiCaller,
    group: &str,
) -> Result<Value> {
    let versions =
        api.client.models(Some(&to_record_name(group)?)).await.optional()?.unwrap_or_default();
    let approved_versions =
        versions.iter().filter(|it| model::approval(it) == model::Approval::Approved);
    match approved_versions.max_by_key(|it| model::id(it).version) {
        Some(latest_version) => Ok(registry::describe_package(api, caller, &latest_version.id)
            .await?["DriftCheckBaselines"]
            .take()),
        None => Ok(Value::Null),
    }
}

/// Builds the analysis for a check step. The analysis's `request` field stores the step's
/// properties and metadata.
pub(crate) async fn build_check_analysis(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<ApplyRequest> {
    let mut job = request.clone();
    let check = &job.as_object_mut().and_then(|it| it.remove(CHECK_FIELD)).unwrap_or_default();
    let skip_check = parse_flag(check, "SkipCheck", false)?;
    let register_new_baseline = parse_flag(check, "RegisterNewBaseline", false)?;

    let (_, baseline_section, constraints_field) =
        CHECK_TYPES.into_iter().find(|it| check["CheckType"] == it.0).unwrap_or_default();
    let group = check["ModelPackageGroupName"].as_str().filter(|it| !it.is_empty());
    let registered_baselines = match group {
        Some(group) => load_registered_baselines(api, caller, group).await?,
        None => Value::Null,
    };

    let output_uri = get_str(&request["ProcessingOutputConfig"]["Outputs"][0]["S3Output"], "S3Uri")
        .trim_end_matches('/');
    let name = get_str(request, "ProcessingJobName");
    let mut properties = json!(non_null_fields(json!({
        "CheckType": check["CheckType"],
        "ModelPackageGroupName": group,
        "SkipCheck": skip_check,
        "RegisterNewBaseline": register_new_baseline,
        "CheckJobArn": caller.arn("processing-job", name),
        "ViolationReport": (!skip_check).then(|| format!("{output_uri}/constraint_violations.json")),
    })));

    for (baseline_kind, variable, folder) in BASELINE_FILES {
        let is_constraints = baseline_kind == "Constraints";
        let file_stem = baseline_kind.to_lowercase();
        // Clarify writes no statistics, and its constraints are in `analysis.json`.
        let file_stem = match (is_clarify(check), is_constraints) {
            (true, false) => continue,
            (true, true) => "analysis",
            (false, _) => &file_stem,
        };

        let supplied_uri =
            check[format!("SuppliedBaseline{baseline_kind}")].as_str().filter(|it| !it.is_empty());
        let registered_baseline = &registered_baselines[baseline_section]
            [if is_constraints { constraints_field } else { baseline_kind }];
        let previous_uri = supplied_uri.or(registered_baseline["S3Uri"].as_str());
        let new_uri = format!("{output_uri}/{file_stem}.json");
        match previous_uri {
            _ if skip_check => {}
            Some(uri) => add_input_file(&mut job, uri, variable, folder),
            None if is_constraints || check["CheckType"] == "DATA_QUALITY" => {
                return Err(ApiError::validation(format!(
                    "there is no baseline to check against: set SuppliedBaseline{baseline_kind}, \
                     specify a ModelPackageGroupName whose newest approved version has \
                     DriftCheckBaselines, or set SkipCheck"
                )));
            }
            None => {}
        }

        let drift_baseline_uri =
            if register_new_baseline { &new_uri } else { previous_uri.unwrap_or_default() };
        properties[format!("BaselineUsedForDriftCheck{baseline_kind}")] = drift_baseline_uri.into();
        properties[format!("CalculatedBaseline{baseline_kind}")] = new_uri.into();
    }

    job["Environment"]["suggest_baseline"] = "true".into();
    let model = match check["ModelName"].as_str() {
        Some(name) => Some(models::resolve_version(api, caller, name).await?.to_string()),
        None => None,
    };

    let base_spec = AnalysisSpec::from_command(
        processing::build_command(api, caller, to_record_name(name)?, &job).await?,
    );
    let must_pass = parse_flag(check, "FailOnViolation", true)?;
    let request = Some(properties);
    resources::build_create_apply::<Analysis>(
        name,
        &AnalysisSpec { model, must_pass, request, ..base_spec },
        Default::default(),
    )
}

/// Returns the properties of the step that ran the analysis `id`.
pub(crate) async fn describe_check(api: &ApiContext, id: &str) -> Result<Value> {
    let spec = api.client.record::<Analysis>(id).await?.spec;
    let mut properties = spec.request.unwrap_or_default();
    // Include the outputs so that the step cache notices if the files are deleted.
    properties["ProcessingOutputConfig"] =
        spec.command.request.unwrap_or_default()["ProcessingOutputConfig"].take();
    Ok(properties)
}

/// Returns SageMaker's `FailureReason` if the analysis `id` is a check step that has found
/// violations. Programs look for this wording to tell a violation from a fault.
pub(crate) async fn describe_violation(api: &ApiContext, id: &str) -> Result<Option<String>> {
    let analysis = api.client.record::<Analysis>(id).await?;
    let outcome = analysis.status.findings.map(|findings| findings.outcome);
    let properties = analysis.spec.request.unwrap_or_default();
    if outcome != Some(AnalysisOutcome::Violations) || properties["CheckType"].is_null() {
        return Ok(None);
    }

    let check_type = if is_clarify(&properties) { "Clarify" } else { "Quality" };
    let report_uri = get_str(&properties, "ViolationReport");
    Ok(Some(format!("ClientError: {check_type} check failed. See violation report: {report_uri}")))
}

/// Returns the `Metadata` for the step list, or `None` if the properties are not from a check step.
pub(crate) fn step_metadata(properties: &Value) -> Option<Value> {
    let mut fields = properties.as_object().filter(|it| it.contains_key("CheckType"))?.clone();
    fields.remove("ProcessingOutputConfig");
    Some(json!({ CHECK_STEP_TYPES[usize::from(is_clarify(properties))]: fields }))
}
