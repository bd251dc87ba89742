//! The requests of a load test.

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
use coordinator_core::kinds::model::{self, State};
use coordinator_core::kinds::recommendation::{SAMPLE_BYTES_MAX, Samples};
use serde_json::Value;
use store::capture_owner::is_foreign;
use store::{Buckets, Inputs};

use crate::commands::models;
use crate::error::{CliError, Result};

/// Most captured requests that are used, and the most that is read to find them.
const CAPTURED_MAX: usize = 200;
const READ_BYTES_MAX: u64 = 4 << 20;
const FILES_MAX: usize = 50;
/// The inference id of the made-up rows with which monitors ask a model (`python/cohort/monitor/capture.py`).
const OWN_REQUEST: &str = "cohort-clarify";

/// Each file is one request.
pub(super) fn of_files(files: &[PathBuf], content_type: Option<&str>) -> Result<Samples> {
    let mut samples = Samples::default();
    for file in files {
        let (usual, body) = models::read_request(file)?;
        let own = content_type.unwrap_or(usual);
        if !samples.bodies.is_empty() && own != samples.content_type {
            let (file, first) = (file.display(), &samples.content_type);
            return Err(CliError::usage(format!(
                "`{file}` has the type {own}, expected {first} as the first request"
            )));
        }
        samples.content_type = own.into();
        samples.bodies.push(STANDARD.encode(body));
    }
    Ok(samples)
}

/// What an endpoint of the model has captured last, or else a request that every built-in model of its kind takes.
pub(super) async fn usual(
    client: &ClusterClient,
    store: &StoreSection,
    model: &ModelId,
) -> Result<Samples> {
    let mark = client.whoami().await?.cluster_mark;
    let query = Query { kinds: vec![KIND_ENDPOINT.into()], ..Query::default() };
    for endpoint in client.query_all::<EndpointRecord>(query).await? {
        let variants = endpoint
            .record
            .status
            .variants
            .iter()
            .filter(|it| coordinator_core::full_name::same(&it.spec.model.name, &model.name));
        for place in variants.filter_map(|it| Some(it.spec.serving.capture.as_ref()?.destination()))
        {
            if let Some(samples) = captured(store, &place, mark.as_deref()).await {
                eprintln!("using {} from {place}", api::count(samples.bodies.len(), "request"));
                return Ok(samples);
            }
        }
    }
    let found = client.version(&model.to_string()).await?;
    let (content_type, body, what) = match model::state(&found) {
        State::Ready(files) if files.algorithm == "transformer" => {
            let body = br#"{"prompt": "Once upon a time", "max_tokens": 16}"#;
            ("application/json", body.to_vec(), "a short prompt and 16 tokens")
        }
        State::Ready(files) if files.algorithm == "image-classification" => {
            let (picture, mut body) = (image::GrayImage::new(32, 32), Cursor::new(Vec::new()));
            let written = picture.write_to(&mut body, image::ImageFormat::Png);
            written.map_err(|error| CliError::internal(error.to_string()))?;
            ("image/png", body.into_inner(), "a black image of 32 x 32 pixels")
        }
        _ => {
            let text = format!("there is no request for `{model}`");
            return Err(CliError::usage(text).with_hint("give one with --input FILE, or let an endpoint capture some: `cluster deploy --capture 100`"));
        }
    };
    eprintln!("using a made-up request, {what}; --input gives real ones");
    Ok(Samples { content_type: content_type.into(), bodies: vec![STANDARD.encode(body)] })
}

/// The requests in the newest file that has any.
async fn captured(store: &StoreSection, place: &str, mark: Option<&str>) -> Option<Samples> {
    // A bucket that nothing was written to yet must not be looked for in AWS.
    if !Buckets::at(store, place).accepts(place) {
        return None;
    }
    let (inputs, mut files) = Inputs::list(&format!("{place}/"), None, store).await.ok()?;
    files.retain(|(name, _)| mark.is_none_or(|mark| !is_foreign(name, mark)));
    files.sort_by(|a, b| b.0.cmp(&a.0));
    for (_, file) in files.iter().take(FILES_MAX) {
        let content = inputs.read(file, 0..file.bytes.min(READ_BYTES_MAX)).await.ok()?;
        if let Some(samples) = of_lines(&content) {
            return Some(samples);
        }
    }
    None
}

/// The requests of users that have the type of the first one.
fn of_lines(content: &[u8]) -> Option<Samples> {
    let (mut samples, mut bytes) = (Samples::default(), 0);
    let lines = content.split(|byte| *byte == b'\n');
    let lines = lines.filter_map(|line| serde_json::from_slice::<Value>(line).ok());
    let lines = lines.filter(|line| line["eventMetadata"]["inferenceId"] != OWN_REQUEST);
    for line in lines.take(CAPTURED_MAX) {
        let input = &line["captureData"]["endpointInput"];
        let Some(data) = input["data"].as_str() else { continue };
        let content_type =
            input["observedContentType"].as_str().unwrap_or("application/octet-stream");
        let body =
            if input["encoding"] == "BASE64" { data.to_owned() } else { STANDARD.encode(data) };
        let is_alike = samples.bodies.is_empty() || samples.content_type == content_type;
        if is_alike && bytes + body.len() <= SAMPLE_BYTES_MAX {
            (samples.content_type, bytes) = (content_type.into(), bytes + body.len());
            samples.bodies.push(body);
        }
    }
    (bytes > 0).then_some(samples)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_requests_of_monitors_are_no_load() {
        let line = |id: &str, data: &str| {
            let data =
                json!({ "endpointInput": { "observedContentType": "text/csv", "data": data } });
            format!("{}\n", json!({ "captureData": data, "eventMetadata": { "inferenceId": id } }))
        };
        let own = line(OWN_REQUEST, "0,0");
        assert_eq!(of_lines(own.as_bytes()), None);
        let samples = of_lines([own, line("a", "1,2")].concat().as_bytes()).expect("one");
        assert_eq!(samples.bodies, [STANDARD.encode("1,2")]);
    }
}
