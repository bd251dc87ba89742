//! Translates `ExplainerConfig`.

use api::spec::explainer::{ExplainerConfig, MAX_BASELINE_BYTES};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::context::ApiContext;
use crate::error::{ApiError, Result};
use crate::values::get_str;

/// Reads the explainer's settings from an endpoint configuration, and fetches its baseline.
pub(crate) async fn from_config(
    api: &ApiContext,
    config: &Value,
) -> Result<Option<Box<ExplainerConfig>>> {
    let clarify = &config["ExplainerConfig"]["ClarifyExplainerConfig"];
    if !clarify.is_object() {
        return Ok(None);
    }

    // Inference components have no explainer. The configuration's record reports that.
    if config["ProductionVariants"][0]["ModelName"].is_null() {
        return Ok(None);
    }

    let shap = &clarify["ShapConfig"];
    let inference = &clarify["InferenceConfig"];
    let baseline = &shap["ShapBaselineConfig"];
    Ok(Some(Box::new(ExplainerConfig {
        baseline: read_baseline(api, baseline).await?,
        baseline_type: baseline["MimeType"].as_str().unwrap_or("text/csv").to_owned(),
        filter: parse(&clarify["EnableExplanations"]),
        samples: parse(&shap["NumberOfSamples"]),
        seed: parse(&shap["Seed"]),
        use_logit: parse(&shap["UseLogit"]),
        text_unit: parse(&shap["TextConfig"]["Granularity"]),
        features_path: parse(&inference["FeaturesAttribute"]),
        content_template: parse(&inference["ContentTemplate"]),
        feature_names: parse(&inference["FeatureHeaders"]),
        feature_types: parse(&inference["FeatureTypes"]),
        score_index: parse(&inference["ProbabilityIndex"]),
        score_path: parse(&inference["ProbabilityAttribute"]),
        label_index: parse(&inference["LabelIndex"]),
        label_path: parse(&inference["LabelAttribute"]),
        label_names: parse(&inference["LabelHeaders"]),
        max_records: parse(&inference["MaxRecordCount"]),
        max_payload_mb: parse(&inference["MaxPayloadInMB"]),
    })))
}

/// Reads an optional member. The service model has already checked its type.
fn parse<T: DeserializeOwned + Default>(member: &Value) -> T {
    T::deserialize(member).unwrap_or_default()
}

async fn read_baseline(api: &ApiContext, baseline: &Value) -> Result<String> {
    let uri = get_str(baseline, "ShapBaselineUri");
    match (baseline["ShapBaseline"].as_str(), uri) {
        (Some(inline), "") => return Ok(inline.to_owned()),
        (None, "") | (Some(_), _) => {
            return Err(invalid("specify exactly one of ShapBaseline and ShapBaselineUri"));
        }
        (None, _) => {}
    }

    let buckets = &api.options.buckets;
    let not_found = || invalid(&format!("could not find a baseline file at {uri}"));
    let objects = buckets.list_objects(uri).await?;
    let [object] = &objects[..] else { return Err(not_found()) };
    if object.bytes > MAX_BASELINE_BYTES {
        return Err(invalid(&format!(
            "the baseline {uri} has {} bytes, expected at most {MAX_BASELINE_BYTES}: keep a sample of its rows",
            object.bytes
        )));
    }

    std::fs::create_dir_all(&api.options.staging_dir)?;
    let scratch = tempfile::tempdir_in(&api.options.staging_dir)?;
    let path = buckets.materialize(uri, scratch.path()).await?;
    let path = path.filter(|path| path.is_file()).ok_or_else(not_found)?;
    String::from_utf8(std::fs::read(path)?)
        .map_err(|_| invalid(&format!("the baseline {uri} is not UTF-8 text")))
}

fn invalid(reason: &str) -> ApiError {
    ApiError::validation(format!("ExplainerConfig: {reason}"))
}

/// Returns the `ExplainerConfig` member of a `DescribeEndpoint` response.
pub(super) fn describe(config: &Value) -> Option<(String, Value)> {
    Some(("ExplainerConfig".into(), config.get("ExplainerConfig")?.clone()))
}
