//! Translates `DataCaptureConfig`.

use api::spec::serving::DataCaptureConfig;
use coordinator_core::kinds::endpoint::EndpointRecord;
use serde_json::{Value, json};

use crate::context::ApiContext;
use crate::error::{ApiError, Result};
use crate::values::get_str;

/// Reads the capture settings from an endpoint configuration.
pub(crate) fn from_config(api: &ApiContext, config: &Value) -> Result<Option<DataCaptureConfig>> {
    let capture_config = &config["DataCaptureConfig"];
    if !capture_config.is_object() || capture_config["EnableCapture"] == false {
        return Ok(None);
    }

    let uri = get_str(capture_config, "DestinationS3Uri").to_owned();
    if !api.options.buckets.can_write_to(&uri) {
        let message = format!("DataCaptureConfig: {uri}: there is no such bucket here");
        return Err(ApiError::validation(message));
    }

    let modes = || capture_config["CaptureOptions"].as_array().into_iter().flatten();
    let is_captured = |side| modes().any(|mode| get_str(mode, "CaptureMode").contains(side));
    let percent = capture_config["InitialSamplingPercentage"].as_u64().unwrap_or(0).min(100) as u32;
    let mut capture = DataCaptureConfig {
        uri,
        percent,
        input: is_captured("Input"),
        output: is_captured("Output"),
        ..DataCaptureConfig::default()
    };

    let types = &capture_config["CaptureContentTypeHeader"];
    if types.is_object() {
        let parse_types =
            |member| serde_json::from_value(types[member].clone()).unwrap_or_default();
        capture.csv_types = parse_types("CsvContentTypes");
        capture.json_types = parse_types("JsonContentTypes");
    }
    Ok(Some(capture))
}

/// Returns the `DataCaptureConfig` field of a `DescribeEndpoint` response.
pub(super) fn describe(endpoint: &EndpointRecord) -> Option<(String, Value)> {
    let mut variants = endpoint.status.routed_variants().iter();
    let capture = variants.find_map(|variant| variant.spec.serving.capture.as_ref())?;
    let summary = json!({
        "EnableCapture": true, "CaptureStatus": "Started", "CurrentSamplingPercentage": capture.percent,
        "DestinationS3Uri": capture.uri, "KmsKeyId": "",
    });
    Some(("DataCaptureConfig".into(), summary))
}
