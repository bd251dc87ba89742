//! Who calls a service of AWS besides S3, and what this API refuses itself. The leader decides about all records.

use api::caller::{Caller, Front};
use api::spec::buckets::is_object;
use axum::http::request::Parts;
use chrono::Utc;
use gate::{Gate, Pass};
use serde_json::Value;

use crate::buckets::allow_reading;
use crate::context::ApiOptions;
use crate::endpoints::asynchronous;
use crate::error::{ApiError, Result};
use crate::runtime;
use crate::signature::Scope;
use crate::values::{name_of, text};

/// How the names of operations begin that change nothing.
const READS: [&str; 9] =
    ["BatchDescribe", "BatchGet", "Describe", "Filter", "Get", "List", "Lookup", "Query", "Search"];

/// Checks the signature of a request, and that its caller may send such requests at all. Also returns the full name of the
/// endpoint that it calls, if that has one, or that of its inference component.
pub(crate) async fn admit<'a>(
    options: &ApiOptions,
    head: &'a Parts,
    body: &[u8],
) -> Result<(Scope<'a>, Pass, Option<String>)> {
    let (gate, path) = (Gate::of(&head.extensions)?, head.uri.path());
    let (direct, queued) = (runtime::endpoint_of(path), asynchronous::endpoint_of(path));
    let target = head.headers.get("x-amz-target").and_then(|target| target.to_str().ok());
    let what = match target.and_then(|target| target.rsplit('.').next()) {
        _ if direct.is_some() => "InvokeEndpoint".to_owned(),
        _ if queued.is_some() => "InvokeEndpointAsync".to_owned(),
        Some(operation) => operation.to_owned(),
        None => format!("{} {path}", head.method),
    };
    let at = |caller: Caller| caller.at(Front::SageMaker, gate::address(&head.extensions));
    let missing =
        || ApiError::denied("MissingAuthenticationTokenException", "Missing Authentication Token");
    let signed = Scope::of(&head.headers).ok_or_else(missing).and_then(|scope| {
        let caller = scope.check(&options.keys, &options.store, head, body, Utc::now())?;
        Ok((scope, caller))
    });
    let (scope, caller) = signed.inspect_err(|error| {
        gate.refuse(&at(Caller::default()), &what, &error.message);
    })?;
    let pass = gate.admit(at(caller), &what).await?;
    let operation = what.rsplit('/').next().unwrap_or_default();
    let only_reads = head.method.is_safe()
        || matches!(scope.service, "sts" | "iam")
        || READS.iter().any(|verb| operation.starts_with(verb));
    let mut full_name = None;
    match direct.or(queued) {
        Some(endpoint) => {
            let name = name_of(endpoint).map_err(|_| runtime::missing(endpoint))?;
            let input = head.headers.get(queue::header::INPUT).filter(|_| queued.is_some());
            let input = input.map(|uri| String::from_utf8_lossy(uri.as_bytes()));
            let allowed = async {
                let id = pass.endpoint_named(name.as_str())?;
                pass.allow_call(&id, input.as_deref()).await.map(|()| id)
            };
            let id = allowed.await.map_err(|refused| match refused.status.as_u16() {
                404 => runtime::missing(endpoint),
                _ => refused.into(),
            })?;
            let id = crate::inference_components::invoked(&pass, &id, &head.headers)?.unwrap_or(id);
            full_name = (id != name.as_str()).then_some(id);
            // Otherwise a mere caller could keep its requests out of the capture.
            if head.headers.contains_key(gateway::PROBE_HEADER) {
                pass.allow_changes().await?;
            }
        }
        None if only_reads => pass.allow(coordinator_core::rights::Action::Enter).await?,
        None => pass.allow_changes().await?,
    }
    Ok((scope, pass, full_name))
}

/// Checks the addresses in a request of SageMaker's. This API reads code, manifests and definitions with the cluster's rights,
/// before the leader sees a record.
pub(crate) async fn allow_addresses(
    options: &ApiOptions,
    pass: &Pass,
    operation: &str,
    request: &Value,
) -> Result<()> {
    if pass.rights().is_administrator || READS.iter().any(|verb| operation.starts_with(verb)) {
        return Ok(());
    }
    for uri in addresses(operation, request) {
        allow_reading(pass, &options.store.uri, &uri).await?;
    }
    Ok(())
}

fn addresses(operation: &str, request: &Value) -> Vec<String> {
    let (mut found, place) = (Vec::new(), &request["PipelineDefinitionS3Location"]);
    if !place.is_null() {
        found.push(format!("s3://{}/{}", text(place, "Bucket"), text(place, "ObjectKey")));
    }
    // The parameters of a pipeline can be parts of addresses. Its steps are checked when they start.
    if !operation.contains("Pipeline") {
        collect(request, &mut found);
    }
    found
}

fn collect(value: &Value, found: &mut Vec<String>) {
    match value {
        Value::Array(all) => all.iter().for_each(|one| collect(one, found)),
        Value::Object(members) => {
            members
                .iter()
                .filter(|(name, _)| *name != "Tags")
                .for_each(|(_, one)| collect(one, found));
        }
        Value::String(text) => {
            // The SDK passes hyperparameters as JSON.
            let decoded = serde_json::from_str::<String>(text);
            let uri = decoded.as_deref().unwrap_or(text.trim().trim_matches('"'));
            found.extend(is_object(uri).then(|| uri.to_owned()));
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn addresses_are_found_wherever_they_are() {
        let request = json!({
            "A": [{ "S3Uri": "s3://a/data" }],
            "HyperParameters": { "code": "\"s3:\\/\\/b/code\"", "note": "see s3://c" },
            "PipelineDefinitionS3Location": { "Bucket": "d", "ObjectKey": "steps.json" },
            "Tags": [{ "Value": "s3://e" }],
        });
        let all = ["s3://d/steps.json", "s3://a/data", "s3://b/code"];
        assert_eq!(addresses("CreateTrainingJob", &request), all);
        assert_eq!(addresses("CreatePipeline", &request), all[..1]);
    }
}
