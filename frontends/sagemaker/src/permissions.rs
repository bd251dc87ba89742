//! Authenticates callers of every AWS service except S3, and runs this frontend's own permission
//! checks. The cluster leader authorizes access to records.

use api::caller::{Caller, Frontend};
use api::spec::buckets::is_object_uri;
use axum::http::request::Parts;
use chrono::Utc;
use gate::{AccessGate, AuthorizedRequest};
use serde_json::Value;

use crate::buckets::authorize_read;
use crate::context::ApiOptions;
use crate::endpoints::asynchronous;
use crate::error::{ApiError, Result};
use crate::runtime;
use crate::signature::RequestSignature;
use crate::values::{get_str, to_record_name};

/// The name prefixes of read-only operations.
const READ_ONLY_PREFIXES: [&str; 9] =
    ["BatchDescribe", "BatchGet", "Describe", "Filter", "Get", "List", "Lookup", "Query", "Search"];

/// Verifies a request's signature and checks that the caller may send this type of request. For an
/// invocation, also returns the full name of the target endpoint or inference component if it
/// differs from the name in the path.
pub(crate) async fn authorize_request<'a>(
    options: &ApiOptions,
    request_parts: &'a Parts,
    body: &[u8],
) -> Result<(RequestSignature<'a>, AuthorizedRequest, Option<String>)> {
    let gate = AccessGate::from_extensions(&request_parts.extensions)?;
    let path = request_parts.uri.path();
    let sync_endpoint = runtime::endpoint_from_path(path);
    let async_endpoint = asynchronous::endpoint_from_path(path);
    let target = request_parts.headers.get("x-amz-target").and_then(|target| target.to_str().ok());
    let action_name = match target.and_then(|target| target.rsplit('.').next()) {
        _ if sync_endpoint.is_some() => "InvokeEndpoint".to_owned(),
        _ if async_endpoint.is_some() => "InvokeEndpointAsync".to_owned(),
        Some(operation) => operation.to_owned(),
        None => format!("{} {path}", request_parts.method),
    };

    let with_origin = |caller: Caller| {
        caller.with_source(Frontend::SageMaker, gate::peer_ip(&request_parts.extensions))
    };
    let missing_token =
        || ApiError::denied("MissingAuthenticationTokenException", "Missing Authentication Token");
    let signature_check = RequestSignature::from_headers(&request_parts.headers)
        .ok_or_else(missing_token)
        .and_then(|signature| {
            let caller =
                signature.verify(&options.keys, &options.store, request_parts, body, Utc::now())?;
            Ok((signature, caller))
        });
    let (signature, caller) = signature_check.inspect_err(|error| {
        gate.reject_unauthenticated(&with_origin(Caller::default()), &action_name, &error.message);
    })?;

    let authorized_request = gate.admit(with_origin(caller), &action_name).await?;
    let operation = action_name.rsplit('/').next().unwrap_or_default();
    let is_read_only = request_parts.method.is_safe()
        || matches!(signature.service, "sts" | "iam")
        || READ_ONLY_PREFIXES.iter().any(|verb| operation.starts_with(verb));

    let mut full_name = None;
    match sync_endpoint.or(async_endpoint) {
        Some(endpoint) => {
            let name =
                to_record_name(endpoint).map_err(|_| runtime::endpoint_not_found(endpoint))?;
            let input = request_parts
                .headers
                .get(queue::header::INPUT)
                .filter(|_| async_endpoint.is_some());
            let input = input.map(|uri| String::from_utf8_lossy(uri.as_bytes()));
            let authorize_invocation = async {
                let id = authorized_request.resolve_endpoint(name.as_str())?;
                authorized_request.authorize_invocation(&id, input.as_deref()).await.map(|()| id)
            };
            let id = authorize_invocation.await.map_err(|rejection| {
                match rejection.status.as_u16() {
                    404 => runtime::endpoint_not_found(endpoint),
                    _ => rejection.into(),
                }
            })?;

            let id = crate::inference_components::resolve_invoked_component(
                &authorized_request,
                &id,
                &request_parts.headers,
            )?
            .unwrap_or(id);
            full_name = (id != name.as_str()).then_some(id);

            // Requests marked as probes are left out of data capture. Callers who may only invoke
            // the endpoint must not be able to avoid capture this way.
            if request_parts.headers.contains_key(gateway::PROBE_HEADER) {
                authorized_request.require_write_access().await?;
            }
        }
        None if is_read_only => {
            authorized_request
                .authorize(coordinator_core::permissions::AccessRequest::AnyUser)
                .await?
        }
        None => authorized_request.require_write_access().await?,
    }

    Ok((signature, authorized_request, full_name))
}

/// Checks that the caller may read every URI in a SageMaker request. The leader's own check would
/// come too late: this frontend first reads code, manifests and definitions with the cluster's
/// permissions.
pub(crate) async fn authorize_uris(
    options: &ApiOptions,
    authorized_request: &AuthorizedRequest,
    operation: &str,
    request: &Value,
) -> Result<()> {
    if authorized_request.permissions().is_administrator
        || READ_ONLY_PREFIXES.iter().any(|verb| operation.starts_with(verb))
    {
        return Ok(());
    }
    for uri in find_uris(operation, request) {
        authorize_read(authorized_request, &options.store.uri, &uri).await?;
    }
    Ok(())
}

fn find_uris(operation: &str, request: &Value) -> Vec<String> {
    let mut uris = Vec::new();
    let s3_location = &request["PipelineDefinitionS3Location"];
    if !s3_location.is_null() {
        uris.push(format!(
            "s3://{}/{}",
            get_str(s3_location, "Bucket"),
            get_str(s3_location, "ObjectKey")
        ));
    }

    // Pipeline parameters may be URI fragments, so each step is checked when it starts instead.
    if !operation.contains("Pipeline") {
        collect_uris(request, &mut uris);
    }
    uris
}

fn collect_uris(value: &Value, uris: &mut Vec<String>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| collect_uris(item, uris)),
        Value::Object(fields) => {
            fields
                .iter()
                .filter(|(name, _)| *name != "Tags")
                .for_each(|(_, item)| collect_uris(item, uris));
        }
        Value::String(text) => {
            // The SDK passes hyperparameters as JSON.
            let decoded = serde_json::from_str::<String>(text);
            let uri = decoded.as_deref().unwrap_or(text.trim().trim_matches('"'));
            uris.extend(is_object_uri(uri).then(|| uri.to_owned()));
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn finds_uris_at_any_depth() {
        let request = json!({
            "A": [{ "S3Uri": "s3://a/data" }],
            "HyperParameters": { "code": "\"s3:\\/\\/b/code\"", "note": "see s3://c" },
            "PipelineDefinitionS3Location": { "Bucket": "d", "ObjectKey": "steps.json" },
            "Tags": [{ "Value": "s3://e" }],
        });
        let expected = ["s3://d/steps.json", "s3://a/data", "s3://b/code"];
        assert_eq!(find_uris("CreateTrainingJob", &request), expected);
        assert_eq!(find_uris("CreatePipeline", &request), expected[..1]);
    }
}
