//! SageMaker Feature Store Runtime: the records of feature groups. The feature store checks the values.
//!
//! Source: the service model `sagemaker-featurestore-runtime` of botocore.

use axum::http::StatusCode;
use axum::http::request::Parts;
use chrono::{DateTime, SecondsFormat};
use coordinator_core::kinds::feature_group::{
    Deletion, FeatureGroupRecord, Found, Target, Values, Writes, title,
};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::{find, items, name_in, ttl};
use crate::context::Api;
use crate::error::{ApiError, Result};
use crate::values::{text, texts};

/// Records of one `BatchGetRecord`, and of one `BatchWriteRecord`, as in SageMaker.
const READS_MAX: usize = 100;
const WRITES_MAX: usize = 25;

type Answer = Result<Value>;

/// Whether a path is one of this service.
pub(crate) fn has_path(path: &str) -> bool {
    path.starts_with("/FeatureGroup/") || matches!(path, "/BatchGetRecord" | "/BatchWriteRecord")
}

pub(crate) async fn answer(api: &Api, head: &Parts, body: &[u8]) -> Answer {
    route(api, head, body).await.map_err(of_service)
}

/// This service has other names for its errors.
fn of_service(error: ApiError) -> ApiError {
    let (kind, status) = match error.kind {
        "ValidationException" => ("ValidationError", error.status),
        "ResourceNotFound" => (error.kind, StatusCode::NOT_FOUND),
        "ResourceInUse" => ("ConflictException", StatusCode::CONFLICT),
        _ => return error,
    };
    ApiError { kind, status, ..error }
}

async fn route(api: &Api, head: &Parts, body: &[u8]) -> Answer {
    let request = match body {
        [] => json!({}),
        body => serde_json::from_slice(body)
            .map_err(|error| ApiError::new("SerializationException", error.to_string()))?,
    };
    let query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    let query: Vec<(String, String)> = query.into_owned().collect();
    let all = |name: &str| Vec::from_iter(query.iter().filter(|it| it.0 == name).map(|it| &it.1));
    let one = |name: &str| all(name).first().map(|it| (*it).clone()).unwrap_or_default();
    // The same in each attempt of a client, so that a repeated write counts once.
    let key = head.headers.get("amz-sdk-invocation-id").and_then(|id| id.to_str().ok());
    let path = head.uri.path();
    let rest = path.strip_prefix("/FeatureGroup/").unwrap_or(path);
    let (group, action) = rest.split_once('/').unwrap_or((rest, ""));
    let group = percent_decode_str(group).decode_utf8_lossy();
    let (group, id) = (name_in(&group), one("RecordIdentifierValueAsString"));
    let writes = match (head.method.as_str(), action) {
        ("POST", "BatchGetRecord") => return batch_get(api, &request).await,
        ("POST", "BatchWriteRecord") => return batch_write(api, &request, key).await,
        ("POST", "ListRecords") => return list(api, group, &request).await,
        ("GET", "") => {
            let names = all("FeatureName").into_iter().cloned().collect();
            let with_expiry = one("ExpirationTimeResponse") == "Enabled";
            let found = read(api, group, vec![id], names, with_expiry).await?;
            return Ok(found.into_iter().flatten().next().unwrap_or_else(|| json!({})));
        }
        ("PUT", "") => put(&request)?,
        ("POST", "Record") => {
            let (group, mut changes) = (find(api, group).await?, values(&request["Features"])?);
            let id = request["RecordIdentifierValueAsString"].clone();
            if changes.insert(group.spec.identifier, id.clone()).is_some_and(|it| it != id) {
                return Err(ApiError::validation("The identifier of a record cannot be changed."));
            }
            Writes { update: vec![changes], ..options(&request)? }
        }
        ("DELETE", "") => {
            let hard = match one("DeletionMode").as_str() {
                "" | "SoftDelete" => false,
                "HardDelete" => true,
                other => return Err(unexpected("DeletionMode", other, "SoftDelete or HardDelete")),
            };
            let delete = vec![Deletion { id, event_time: one("EventTime"), hard }];
            Writes { delete, ..options(&json!({ "TargetStores": all("TargetStores") }))? }
        }
        (method, _) => {
            let text = format!("there is no operation {method} {path:.200} here");
            return Err(ApiError::new("UnknownOperationException", text));
        }
    };
    api.client.write_features(group, Writes { key: key.map(str::to_owned), ..writes }).await?;
    Ok(json!({}))
}

fn unexpected(member: &str, found: &str, expected: &str) -> ApiError {
    ApiError::validation(format!("{member} is '{found:.80}': expected {expected}."))
}

/// Writes without records, for the stores and with the expiry that a request names.
fn options(request: &Value) -> Result<Writes> {
    let stores = items(&request["TargetStores"]);
    if let Some(other) = stores.iter().find(|it| *it != "OnlineStore" && *it != "OfflineStore") {
        let other = other.as_str().unwrap_or_default();
        return Err(unexpected("TargetStores", other, "OnlineStore or OfflineStore"));
    }
    let only = match ["OnlineStore", "OfflineStore"].map(|it| stores.contains(&it.into())) {
        [true, false] => Some(Target::Online),
        [false, true] => Some(Target::Offline),
        _ => None,
    };
    Ok(Writes { only, ttl_seconds: ttl(&request["TtlDuration"])?, ..Writes::default() })
}

fn put(request: &Value) -> Result<Writes> {
    let record = serde_json::value::to_raw_value(&values(&request["Record"])?);
    let record = record.map_err(|error| ApiError::validation(error.to_string()))?;
    Ok(Writes { put: vec![record], ..options(request)? })
}

fn values(record: &Value) -> Result<Values> {
    let mut values = Values::new();
    for feature in items(record) {
        let name = text(feature, "FeatureName");
        let value = match (&feature["ValueAsString"], &feature["ValueAsStringList"]) {
            (Value::Null, value) | (value, Value::Null) => value.clone(),
            _ => {
                let text = format!("'{name:.80}' has both ValueAsString and ValueAsStringList.");
                return Err(ApiError::validation(text));
            }
        };
        if values.insert(name.to_owned(), value).is_some() {
            return Err(ApiError::validation(format!("The record has '{name:.80}' twice.")));
        }
    }
    Ok(values)
}

/// The members `Record` and `ExpiresAt`.
fn record(group: &FeatureGroupRecord, found: &Found, with_expiry: bool) -> Value {
    let as_text = |value: &Value| match value {
        Value::String(_) | Value::Null => value.clone(),
        number => number.to_string().into(),
    };
    let features = group.spec.features.iter().filter_map(|feature| {
        let (member, value) = match found.values.get(&feature.name)? {
            Value::Array(all) => ("ValueAsStringList", all.iter().map(as_text).collect()),
            value => ("ValueAsString", as_text(value)),
        };
        Some(json!({ "FeatureName": feature.name, member: value }))
    });
    let mut record = json!({ "Record": features.collect::<Value>() });
    let expiry = found.expires_ms.filter(|_| with_expiry).and_then(DateTime::from_timestamp_millis);
    if let Some(time) = expiry {
        record["ExpiresAt"] = time.to_rfc3339_opts(SecondsFormat::AutoSi, true).into();
    }
    record
}

async fn read(
    api: &Api,
    group: &str,
    ids: Vec<String>,
    names: Vec<String>,
    with_expiry: bool,
) -> Result<Vec<Option<Value>>> {
    let group = find(api, group).await?;
    let all = api.client.read_features(title(&group), ids, names).await?;
    Ok(all.iter().map(|found| Some(record(&group, found.as_ref()?, with_expiry))).collect())
}

fn check_count(what: &str, count: usize, max: usize) -> Result<()> {
    match (1..=max).contains(&count) {
        true => Ok(()),
        false => Err(ApiError::validation(format!(
            "The request has {count} {what}: expected 1 to {max}."
        ))),
    }
}

async fn batch_get(api: &Api, request: &Value) -> Answer {
    let wanted = items(&request["Identifiers"]);
    let ids_of = |one: &Value| texts(&one["RecordIdentifiersValueAsString"]);
    check_count("groups", wanted.len(), READS_MAX)?;
    check_count("identifiers", wanted.iter().map(|one| ids_of(one).len()).sum(), READS_MAX)?;
    let with_expiry = request["ExpirationTimeResponse"] == "Enabled";
    let (mut records, mut errors) = (Vec::new(), Vec::new());
    for one in wanted {
        let (group, ids) = (text(one, "FeatureGroupName"), ids_of(one));
        let named = |id: &String, mut entry: Value| {
            entry["FeatureGroupName"] = group.into();
            entry["RecordIdentifierValueAsString"] = json!(id);
            entry
        };
        let mut parts = vec![ids.as_slice()];
        while let Some(ids) = parts.pop() {
            match read(api, group, ids.to_vec(), texts(&one["FeatureNames"]), with_expiry).await {
                Ok(all) => {
                    records.extend(ids.iter().zip(all).filter_map(|(id, it)| Some(named(id, it?))));
                }
                Err(error) if error.is_temporary() => return Err(error),
                // An id of the wrong type must not fail the others.
                Err(_) if ids.len() > 1 => parts.extend(ids.chunks(1).rev()),
                Err(error) => errors.extend(ids.iter().map(|id| named(id, failure(error.clone())))),
            }
        }
    }
    Ok(json!({ "Records": records, "Errors": errors, "UnprocessedIdentifiers": [] }))
}

fn failure(error: ApiError) -> Value {
    let ApiError { kind, message, .. } = of_service(error);
    json!({ "ErrorCode": kind, "ErrorMessage": message })
}

async fn batch_write(api: &Api, request: &Value, key: Option<&str>) -> Answer {
    let entries = items(&request["Entries"]);
    check_count("entries", entries.len(), WRITES_MAX)?;
    let (usual, mut errors) = (ttl(&request["TtlDuration"])?, Vec::new());
    // One after another, because of equal events the later one wins.
    for (number, entry) in entries.iter().enumerate() {
        let written = async {
            let writes = put(entry)?;
            let (key, ttl_seconds) =
                (key.map(|key| format!("{key}-{number}")), writes.ttl_seconds.or(usual));
            let group = name_in(text(entry, "FeatureGroupName"));
            let writes = Writes { key, ttl_seconds, ..writes };
            api.client.write_features(group, writes).await.map_err(ApiError::from)
        };
        match written.await {
            Ok(_) => {}
            Err(error) if error.is_temporary() => return Err(error),
            Err(error) => {
                let mut failed = failure(error);
                failed["Entry"] = entry.clone();
                errors.push(failed);
            }
        }
    }
    Ok(json!({ "Errors": errors, "UnprocessedEntries": [] }))
}

async fn list(api: &Api, group: &str, request: &Value) -> Answer {
    let count = request["MaxResults"].as_u64().map_or(10, |count| count as usize);
    check_count("MaxResults", count, READS_MAX)?;
    let cursor = request["NextToken"].as_str().map(str::to_owned);
    let with_deleted = request["IncludeSoftDeletedRecords"] == true;
    let page = api.client.list_feature_ids(group, cursor, count, with_deleted).await?;
    let mut reply = json!({ "RecordIdentifiers": page.ids });
    page.cursor.into_iter().for_each(|token| reply["NextToken"] = token.into());
    Ok(reply)
}
