//! Collects the sample requests that `cluster recommend` sends in its load tests.

use std::io::Cursor;
use std::path::PathBuf;

use api::config::StoreSection;
use api::ids::ModelId;
use api::protocol::query::Query;
use api::records::KIND_ENDPOINT;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client::ClusterClient;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::model::{self, ModelState};
use coordinator_core::kinds::recommendation::{MAX_SAMPLE_BYTES, SampleRequests};
use serde::Deserialize;
use serde_json::Value;
use store::capture_owner::is_from_other_cluster;
use store::keys::MODEL_DESCRIPTOR;
use store::{BucketBackend, Store, TransformInputs};

use crate::commands::models;
use crate::error::{CliError, Result};

/// The maximum number of captured requests to use.
const MAX_CAPTURED_REQUESTS: usize = 200;
/// How much of each capture file is read.
const MAX_READ_BYTES: u64 = 4 << 20;
/// How many capture files are searched for requests.
const MAX_CAPTURE_FILES: usize = 50;
/// The inference id of the synthetic rows that monitors send to a model
/// (`python/cohort/monitor/capture.py`).
const MONITOR_INFERENCE_ID: &str = "cohort-clarify";

/// The image for a model whose description cannot be read from this host. The model scales it.
const FALLBACK_IMAGE_SHAPE: ImageShape = ImageShape { width: 32, height: 32, channels: 1 };
/// A model's description can come from a user, and the image is built in memory.
const MAX_IMAGE_SIDE: u32 = 8_192;
const MAX_DESCRIPTOR_BYTES: u64 = 64 << 20;

/// The size of the images that a classifier was trained on.
#[derive(Clone, Copy, Deserialize)]
struct ImageShape {
    width: u32,
    height: u32,
    channels: u32,
}

/// Reads one request from each file. All must have the same content type.
pub(super) fn from_files(files: &[PathBuf], content_type: Option<&str>) -> Result<SampleRequests> {
    let mut samples = SampleRequests::default();
    for file in files {
        let (inferred_type, body) = models::read_request(file)?;
        let file_type = content_type.unwrap_or(inferred_type);
        if !samples.bodies.is_empty() && file_type != samples.content_type {
            let file = file.display();
            let first_type = &samples.content_type;
            return Err(CliError::usage(format!(
                "`{file}` has the type {file_type}, expected {first_type} to match the first request"
            )));
        }

        samples.content_type = file_type.into();
        samples.bodies.push(STANDARD.encode(body));
    }
    Ok(samples)
}

/// Returns the latest requests captured by one of the model's endpoints, or else a synthetic
/// request for a built-in model.
pub(super) async fn default_samples(
    client: &ClusterClient,
    store: &StoreSection,
    model: &ModelId,
) -> Result<SampleRequests> {
    let cluster_marker = client.whoami().await?.cluster_marker;
    let query = Query { kinds: vec![KIND_ENDPOINT.into()], ..Query::default() };
    for endpoint in client.query_all::<EndpointRecord>(query).await? {
        let variants = endpoint.record.status.variants.iter().filter(|it| {
            coordinator_core::full_name::is_same_name(&it.spec.model.name, &model.name)
        });
        for capture_uri in
            variants.filter_map(|it| Some(it.spec.serving.capture.as_ref()?.destination()))
        {
            if let Some(samples) =
                read_captured_requests(store, &capture_uri, cluster_marker.as_deref()).await
            {
                eprintln!(
                    "using {} from {capture_uri}",
                    api::format_count(samples.bodies.len(), "request")
                );
                return Ok(samples);
            }
        }
    }

    let version = client.model_version(&model.to_string()).await?;
    let (content_type, body, description) = match model::state(&version) {
        ModelState::Ready(files) if files.algorithm == "transformer" => {
            let body = br#"{"prompt": "Once upon a time", "max_tokens": 16}"#;
            ("application/json", body.to_vec(), "a short prompt and 16 tokens".to_owned())
        }
        ModelState::Ready(files) if files.algorithm == "image-classification" => {
            let shape =
                read_image_shape(store, &files.artifact.key).await.unwrap_or_else(|error| {
                    eprintln!("warning: cannot read the size of the model's images: {error}");
                    FALLBACK_IMAGE_SHAPE
                });
            let description = format!("a black image of {} x {} pixels", shape.width, shape.height);
            ("image/png", encode_black_image(shape)?, description)
        }
        _ => {
            let message = format!("there is no request for `{model}`");
            return Err(CliError::usage(message).with_hint("pass one with --input FILE, or let an endpoint capture some: `cluster deploy --capture 100`"));
        }
    };

    eprintln!("using a synthetic request, {description}; pass real ones with --input");
    Ok(SampleRequests { content_type: content_type.into(), bodies: vec![STANDARD.encode(body)] })
}

async fn read_image_shape(store: &StoreSection, model_key: &str) -> Result<ImageShape> {
    let key = format!("{model_key}/{MODEL_DESCRIPTOR}");
    let json = Store::open(store, &store.uri)?.get_bounded(&key, MAX_DESCRIPTOR_BYTES).await?;
    let descriptor: Value =
        store::parse_descriptor(&json).map_err(|error| CliError::usage(error.to_string()))?;

    let shape = ImageShape::deserialize(&descriptor["parameters"]["geometry"]).ok();
    let is_valid_side = |side| (1..=MAX_IMAGE_SIDE).contains(&side);
    shape.filter(|it| is_valid_side(it.width) && is_valid_side(it.height)).ok_or_else(|| {
        CliError::usage(format!("`{key}` has no size of 1 to {MAX_IMAGE_SIDE} pixels per side"))
    })
}

fn encode_black_image(ImageShape { width, height, channels }: ImageShape) -> Result<Vec<u8>> {
    let color_type = if channels == 1 { image::ColorType::L8 } else { image::ColorType::Rgb8 };
    let mut png = Cursor::new(Vec::new());
    image::DynamicImage::new(width, height, color_type)
        .write_to(&mut png, image::ImageFormat::Png)
        .map_err(|error| CliError::internal(error.to_string()))?;
    Ok(png.into_inner())
}

/// Returns the requests in the newest capture file that has any.
async fn read_captured_requests(
    store: &StoreSection,
    capture_uri: &str,
    cluster_marker: Option<&str>,
) -> Option<SampleRequests> {
    // Do not look in AWS for a bucket that has not been written to yet.
    if !BucketBackend::for_uri(store, capture_uri).can_write_to(capture_uri) {
        return None;
    }

    let (inputs, mut files) =
        TransformInputs::list(&format!("{capture_uri}/"), None, store).await.ok()?;
    files.retain(|(name, _)| {
        cluster_marker.is_none_or(|cluster_marker| !is_from_other_cluster(name, cluster_marker))
    });
    // Descending name order puts the newest file first.
    files.sort_by(|a, b| b.0.cmp(&a.0));

    for (_, file) in files.iter().take(MAX_CAPTURE_FILES) {
        let content = inputs.read(file, 0..file.bytes.min(MAX_READ_BYTES)).await.ok()?;
        if let Some(samples) = parse_capture_file(&content) {
            return Some(samples);
        }
    }
    None
}

/// Parses the users' requests in a capture file, keeping those with the first request's content
/// type.
fn parse_capture_file(content: &[u8]) -> Option<SampleRequests> {
    let mut samples = SampleRequests::default();
    let mut total_bytes = 0;
    let lines = content.split(|byte| *byte == b'\n');
    let lines = lines.filter_map(|line| serde_json::from_slice::<Value>(line).ok());
    let lines = lines.filter(|line| line["eventMetadata"]["inferenceId"] != MONITOR_INFERENCE_ID);

    for line in lines.take(MAX_CAPTURED_REQUESTS) {
        let input = &line["captureData"]["endpointInput"];
        let Some(data) = input["data"].as_str() else { continue };
        let content_type =
            input["observedContentType"].as_str().unwrap_or("application/octet-stream");
        let body =
            if input["encoding"] == "BASE64" { data.to_owned() } else { STANDARD.encode(data) };

        let has_same_type = samples.bodies.is_empty() || samples.content_type == content_type;
        if has_same_type && total_bytes + body.len() <= MAX_SAMPLE_BYTES {
            samples.content_type = content_type.into();
            total_bytes += body.len();
            samples.bodies.push(body);
        }
    }

    (total_bytes > 0).then_some(samples)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn monitor_requests_are_not_sampled() {
        let line = |id: &str, data: &str| {
            let data =
                json!({ "endpointInput": { "observedContentType": "text/csv", "data": data } });
            format!("{}\n", json!({ "captureData": data, "eventMetadata": { "inferenceId": id } }))
        };

        let monitor_line = line(MONITOR_INFERENCE_ID, "0,0");
        assert_eq!(parse_capture_file(monitor_line.as_bytes()), None);

        let samples =
            parse_capture_file([monitor_line, line("a", "1,2")].concat().as_bytes()).expect("one");
        assert_eq!(samples.bodies, [STANDARD.encode("1,2")]);
    }
}
