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
use coordinator_core::kinds::model::{self, State};
use coordinator_core::kinds::recommendation::{SAMPLE_BYTES_MAX, Samples};
use serde_json::Value;
use store::capture_owner::is_foreign;
use store::{Buckets, Inputs};

use crate::commands::models;
use crate::error::{CliError, Result};

/// The maximum number of captured requests to use. The next two constants limit the search for
/// them.
const CAPTURED_MAX: usize = 200;
const READ_BYTES_MAX: u64 = 4 << 20;
const FILES_MAX: usize = 50;
/// The inference id of the synthetic rows that monitors send to a model
/// (`python/cohort/monitor/capture.py`).
const OWN_REQUEST: &str = "cohort-clarify";

/// Reads one request from each file. All must have the same content type.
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

/// Returns the latest requests captured by one of the model's endpoints, or else a synthetic
/// request for a built-in model.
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

/// Returns the requests in the newest capture file that has any.
async fn captured(store: &StoreSection, place: &str, mark: Option<&str>) -> Option<Samples> {
    // Do not look in AWS for a bucket that has not been written to yet.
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

/// Parses the users' requests in a capture file, keeping those with the first request's content
/// type.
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
