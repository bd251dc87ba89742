//! SageMaker Feature Store Runtime, which reads and writes feature group records. The feature store
//! validates the values.
//!
//! Follows botocore's `sagemaker-featurestore-runtime` service model.

use std::borrow::Cow;

use axum::http::request::Parts;
use axum::http::{Method, StatusCode, Uri};
use coordinator_core::kinds::feature_group::{
    FeatureStoreRequest, FeatureValues, RecordDeletion, TargetStore, WriteBatch, display_title,
};
use gate::FeatureRead;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::record_response::{RecordResponse, parse_records};
use super::{array_items, find, name_from_arn, parse_ttl_seconds};
use crate::context::ApiContext;
use crate::error::{ApiError, Result};
use crate::on_heap;
use crate::values::{get_str, string_items};

/// SageMaker's limits on records per `BatchGetRecord` and per `BatchWriteRecord`.
const MAX_BATCH_READS: usize = 100;
const MAX_BATCH_WRITES: usize = 25;

type JsonResult = Result<Value>;

/// Returns whether a URL path belongs to this service.
pub(crate) fn handles_path(path: &str) -> bool {
    path.starts_with("/FeatureGroup/") || matches!(path, "/BatchGetRecord" | "/BatchWriteRecord")
}

/// Returns the feature group in the path, still percent-encoded, if the request is a `GetRecord`.
pub(crate) fn group_of_get_record(head: &Parts) -> Option<&str> {
    let rest = head.uri.path().strip_prefix("/FeatureGroup/")?;
    let (group, action) = rest.split_once('/').unwrap_or((rest, ""));
    (head.method == Method::GET && action.is_empty()).then_some(group)
}

/// Handles `GetRecord`, and returns the response as JSON.
pub(crate) async fn get_record(api: &ApiContext, encoded_group: &str, uri: &Uri) -> Result<String> {
    let mut id = None;
    let mut expiry_mode = None;
    let mut feature_names = Vec::new();
    for (name, value) in form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()) {
        match &*name {
            "RecordIdentifierValueAsString" => id = id.or(Some(value)),
            "ExpirationTimeResponse" => expiry_mode = expiry_mode.or(Some(value)),
            "FeatureName" => feature_names.push(value.into_owned()),
            _ => {}
        }
    }

    let group = percent_decode_str(encoded_group).decode_utf8_lossy();
    let ids = [id.map(Cow::into_owned).unwrap_or_default()];
    let read = read_records(api, &group, &ids, &feature_names).await.map_err(to_runtime_error)?;

    let with_expiry = expiry_mode.as_deref() == Some("Enabled");
    let record = parse_records(&read.group.spec, &read.json, with_expiry)?.pop().flatten();
    Ok(record.as_ref().map_or_else(|| "{}".to_owned(), RecordResponse::to_json))
}

/// Handles every operation except `GetRecord`.
pub(crate) async fn handle_operation(api: &ApiContext, head: &Parts, body: &[u8]) -> JsonResult {
    route(api, head, body).await.map_err(to_runtime_error)
}

/// Maps an error to the codes that this service uses.
fn to_runtime_error(error: ApiError) -> ApiError {
    let (kind, status) = match error.kind {
        "ValidationException" => ("ValidationError", error.status),
        "ResourceNotFound" => (error.kind, StatusCode::NOT_FOUND),
        "ResourceInUse" => ("ConflictException", StatusCode::CONFLICT),
        _ => return error,
    };
    ApiError { kind, status, ..error }
}

async fn route(api: &ApiContext, head: &Parts, body: &[u8]) -> JsonResult {
    let request = match body {
        [] => json!({}),
        body => serde_json::from_slice(body)
            .map_err(|error| ApiError::new("SerializationException", error.to_string()))?,
    };

    let query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    let query: Vec<(String, String)> = query.into_owned().collect();
    let query_values =
        |name: &str| Vec::from_iter(query.iter().filter(|it| it.0 == name).map(|it| &it.1));
    let query_value =
        |name: &str| query_values(name).first().map(|it| (*it).clone()).unwrap_or_default();
    // The id is the same across a client's retries, so a repeated write is applied once.
    let idempotency_key = head.headers.get("amz-sdk-invocation-id").and_then(|id| id.to_str().ok());

    let path = head.uri.path();
    let rest = path.strip_prefix("/FeatureGroup/").unwrap_or(path);
    let (group, action) = rest.split_once('/').unwrap_or((rest, ""));
    let group = percent_decode_str(group).decode_utf8_lossy();
    let group = name_from_arn(&group);
    let id = query_value("RecordIdentifierValueAsString");

    let writes = match (head.method.as_str(), action) {
        ("POST", "BatchGetRecord") => return batch_get(api, &request).await,
        ("POST", "BatchWriteRecord") => return batch_write(api, &request, idempotency_key).await,
        ("POST", "ListRecords") => return list(api, group, &request).await,
        ("PUT", "") => parse_put(&request)?,
        ("POST", "Record") => {
            let group = find(api, group).await?;
            let mut changes = parse_values(&request["Features"])?;
            let id = request["RecordIdentifierValueAsString"].clone();
            if changes.insert(group.spec.identifier, id.clone()).is_some_and(|it| it != id) {
                return Err(ApiError::validation("The identifier of a record cannot be changed."));
            }
            WriteBatch { update: vec![changes], ..empty_write_batch(&request)? }
        }
        ("DELETE", "") => {
            let hard = match query_value("DeletionMode").as_str() {
                "" | "SoftDelete" => false,
                "HardDelete" => true,
                other => {
                    return Err(invalid_value("DeletionMode", other, "SoftDelete or HardDelete"));
                }
            };
            let delete = vec![RecordDeletion { id, event_time: query_value("EventTime"), hard }];
            WriteBatch {
                delete,
                ..empty_write_batch(&json!({ "TargetStores": query_values("TargetStores") }))?
            }
        }
        (method, _) => {
            let message = format!("there is no operation {method} {path:.200} here");
            return Err(ApiError::new("UnknownOperationException", message));
        }
    };

    api.client
        .write_features(
            group,
            WriteBatch { idempotency_key: idempotency_key.map(str::to_owned), ..writes },
        )
        .await?;
    Ok(json!({}))
}

fn invalid_value(member: &str, actual: &str, expected: &str) -> ApiError {
    ApiError::validation(format!("{member} is '{actual:.80}': expected {expected}."))
}

/// Returns an empty write batch with the request's target stores and TTL.
fn empty_write_batch(request: &Value) -> Result<WriteBatch> {
    let stores = array_items(&request["TargetStores"]);
    if let Some(other) = stores.iter().find(|it| *it != "OnlineStore" && *it != "OfflineStore") {
        let other = other.as_str().unwrap_or_default();
        return Err(invalid_value("TargetStores", other, "OnlineStore or OfflineStore"));
    }

    let single_store = match ["OnlineStore", "OfflineStore"].map(|it| stores.contains(&it.into())) {
        [true, false] => Some(TargetStore::Online),
        [false, true] => Some(TargetStore::Offline),
        _ => None,
    };
    Ok(WriteBatch {
        target_store: single_store,
        ttl_seconds: parse_ttl_seconds(&request["TtlDuration"])?,
        ..WriteBatch::default()
    })
}

fn parse_put(request: &Value) -> Result<WriteBatch> {
    let record = serde_json::value::to_raw_value(&parse_values(&request["Record"])?);
    let record = record.map_err(|error| ApiError::validation(error.to_string()))?;
    Ok(WriteBatch { put: vec![record], ..empty_write_batch(request)? })
}

fn parse_values(record: &Value) -> Result<FeatureValues> {
    let mut values = FeatureValues::new();
    for feature in array_items(record) {
        let name = get_str(feature, "FeatureName");
        let value = match (&feature["ValueAsString"], &feature["ValueAsStringList"]) {
            (Value::Null, value) | (value, Value::Null) => value.clone(),
            _ => {
                let message = format!("'{name:.80}' has both ValueAsString and ValueAsStringList.");
                return Err(ApiError::validation(message));
            }
        };
        if values.insert(name.to_owned(), value).is_some() {
            return Err(ApiError::validation(format!("The record has '{name:.80}' twice.")));
        }
    }
    Ok(values)
}

async fn read_records(
    api: &ApiContext,
    group: &str,
    ids: &[String],
    feature_names: &[String],
) -> Result<FeatureRead> {
    if let Some(authorization) = &api.authorization
        && let Some(read) =
            authorization.read_features_as_leader(name_from_arn(group), ids, feature_names).await
    {
        return Ok(read);
    }

    let call_leader = || async {
        let group = find(api, group).await?;
        let request = FeatureStoreRequest::Read { ids: ids.into(), features: feature_names.into() };
        let json = api.client.execute_features_raw(display_title(&group), &request).await?;
        Ok(FeatureRead { group: group.into(), json })
    };
    on_heap(call_leader).await
}

fn check_count(noun: &str, count: usize, max: usize) -> Result<()> {
    match (1..=max).contains(&count) {
        true => Ok(()),
        false => Err(ApiError::validation(format!(
            "The request has {count} {noun}: expected 1 to {max}."
        ))),
    }
}

async fn batch_get(api: &ApiContext, request: &Value) -> JsonResult {
    let lookups = array_items(&request["Identifiers"]);
    let ids_of = |lookup: &Value| string_items(&lookup["RecordIdentifiersValueAsString"]);
    check_count("groups", lookups.len(), MAX_BATCH_READS)?;
    check_count(
        "identifiers",
        lookups.iter().map(|lookup| ids_of(lookup).len()).sum(),
        MAX_BATCH_READS,
    )?;

    let with_expiry = request["ExpirationTimeResponse"] == "Enabled";
    let mut records = Vec::new();
    let mut errors = Vec::new();
    for lookup in lookups {
        let group = get_str(lookup, "FeatureGroupName");
        let ids = ids_of(lookup);
        let with_identifier = |id: &String, mut entry: Value| {
            entry["FeatureGroupName"] = group.into();
            entry["RecordIdentifierValueAsString"] = json!(id);
            entry
        };

        let mut batches = vec![ids.as_slice()];
        while let Some(ids) = batches.pop() {
            match read_records(api, group, ids, &string_items(&lookup["FeatureNames"])).await {
                Ok(read) => {
                    let results = parse_records(&read.group.spec, &read.json, with_expiry)?;
                    records.extend(
                        ids.iter()
                            .zip(results)
                            .filter_map(|(id, it)| Some(with_identifier(id, json!(it?)))),
                    );
                }
                Err(error) if error.is_temporary() => return Err(error),
                // Retry the ids one by one, so that an id of the wrong type does not fail the
                // others.
                Err(_) if ids.len() > 1 => batches.extend(ids.chunks(1).rev()),
                Err(error) => errors
                    .extend(ids.iter().map(|id| with_identifier(id, batch_error(error.clone())))),
            }
        }
    }

    Ok(json!({ "Records": records, "Errors": errors, "UnprocessedIdentifiers": [] }))
}

fn batch_error(error: ApiError) -> Value {
    let ApiError { kind, message, .. } = to_runtime_error(error);
    json!({ "ErrorCode": kind, "ErrorMessage": message })
}

async fn batch_write(
    api: &ApiContext,
    request: &Value,
    idempotency_key: Option<&str>,
) -> JsonResult {
    let entries = array_items(&request["Entries"]);
    check_count("entries", entries.len(), MAX_BATCH_WRITES)?;
    let default_ttl = parse_ttl_seconds(&request["TtlDuration"])?;
    let mut errors = Vec::new();

    // Write sequentially, because the later write wins when event times are equal.
    for (index, entry) in entries.iter().enumerate() {
        let write = async {
            let writes = parse_put(entry)?;
            let idempotency_key =
                idempotency_key.map(|idempotency_key| format!("{idempotency_key}-{index}"));
            let ttl_seconds = writes.ttl_seconds.or(default_ttl);
            let group = name_from_arn(get_str(entry, "FeatureGroupName"));
            let writes = WriteBatch { idempotency_key, ttl_seconds, ..writes };
            api.client.write_features(group, writes).await.map_err(ApiError::from)
        };
        match write.await {
            Ok(_) => {}
            Err(error) if error.is_temporary() => return Err(error),
            Err(error) => {
                let mut error_entry = batch_error(error);
                error_entry["Entry"] = entry.clone();
                errors.push(error_entry);
            }
        }
    }

    Ok(json!({ "Errors": errors, "UnprocessedEntries": [] }))
}

async fn list(api: &ApiContext, group: &str, request: &Value) -> JsonResult {
    let count = request["MaxResults"].as_u64().map_or(10, |count| count as usize);
    check_count("MaxResults", count, MAX_BATCH_READS)?;
    let cursor = request["NextToken"].as_str().map(str::to_owned);
    let with_deleted = request["IncludeSoftDeletedRecords"] == true;
    let page = api.client.list_feature_ids(group, cursor, count, with_deleted).await?;

    let mut response = json!({ "RecordIdentifiers": page.ids });
    page.cursor.into_iter().for_each(|token| response["NextToken"] = token.into());
    Ok(response)
}
