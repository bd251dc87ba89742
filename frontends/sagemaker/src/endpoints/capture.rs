//! Translates `DataCaptureConfig`.

use api::spec::serving::Capture;
use coordinator_core::kinds::endpoint::EndpointRecord;
use serde_json::{Value, json};

use crate::context::Api;
use crate::error::{ApiError, Result};
use crate::values::text;

/// What an endpoint configuration asks for.
pub(crate) fn of(api: &Api, config: &Value) -> Result<Option<Capture>> {
    let asked = &config["DataCaptureConfig"];
    if !asked.is_object() || asked["EnableCapture"] == false {
        return Ok(None);
    }
    let uri = text(asked, "DestinationS3Uri").to_owned();
    if !api.options.buckets.accepts(&uri) {
        let text = format!("DataCaptureConfig: {uri}: there is no such bucket here");
        return Err(ApiError::validation(text));
    }
    let modes = || asked["CaptureOptions"].as_array().into_iter().flatten();
    let keeps = |side| modes().any(|mode| text(mode, "CaptureMode").contains(side));
    let percent = asked["InitialSamplingPercentage"].as_u64().unwrap_or(0).min(100) as u32;
    let mut capture = Capture {
        uri,
        percent,
        input: keeps("Input"),
        output: keeps("Output"),
        ..Capture::default()
    };
    let types = &asked["CaptureContentTypeHeader"];
    if types.is_object() {
        let list = |member| serde_json::from_value(types[member].clone()).unwrap_or_default();
        (capture.csv_types, capture.json_types) =
            (list("CsvContentTypes"), list("JsonContentTypes"));
    }
    Ok(Some(capture))
}

/// The member of `DescribeEndpoint`.
pub(super) fn summary(endpoint: &EndpointRecord) -> Option<(String, Value)> {
    let mut variants = endpoint.status.routes().iter();
    let capture = variants.find_map(|variant| variant.spec.serving.capture.as_ref())?;
    let summary = json!({
        "EnableCapture": true, "CaptureStatus": "Started", "CurrentSamplingPercentage": capture.percent,
        "DestinationS3Uri": capture.uri, "KmsKeyId": "",
    });
    Some(("DataCaptureConfig".into(), summary))
}
