//! Implements the AWS Lambda API for Python functions. A function is stored as a record that points
//! to its code. Each invocation runs as a command (a program that the cluster runs on a worker).
//!
//! Source: botocore's `lambda` service model.

pub(crate) mod invocation;

use std::collections::BTreeMap;

use api::caller::Role;
use api::protocol::command::Precondition;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use chrono::DateTime;
use client::{ClientError, Optional};
use coordinator_core::kinds::function::{Function, FunctionSpec, record_name};
use coordinator_core::kinds::{Kind, RecordOf};
use coordinator_core::permissions::AccessRequest;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::buckets::authorize_read;
use crate::context::{AWS_ACCOUNT_ID, ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::values::{self, get_str};
use crate::{jobs, sizes};

const PATH_PREFIX: &str = "/2015-03-31/functions";
/// The only version of a function.
const LATEST_VERSION: &str = "$LATEST";
/// The request fields that are stored with a function.
const STORED_FIELDS: [&str; 7] =
    ["Description", "Environment", "Handler", "MemorySize", "Role", "Runtime", "Timeout"];
/// The code archive in a function's folder. `python/cohort/function` unpacks it.
const CODE_ARCHIVE_FILE: &str = "code.zip";
/// This limit and the next match those on AWS.
const MAX_ARCHIVE_BYTES: u64 = 250 << 20;
const MAX_TIMEOUT_SECONDS: u64 = 900;

type FunctionRecord = RecordOf<Function>;

/// Routes a Lambda REST request to its handler.
pub(crate) async fn handle_request(
    api: &ApiContext,
    caller: &ApiCaller,
    request_parts: &Parts,
    body: &[u8],
) -> Result<Response> {
    let path = request_parts.uri.path();
    let method = &request_parts.method;
    let unknown_operation = || {
        let message = format!(
            "{method} {path:.80} is not available here: only unversioned Lambda functions are supported"
        );
        ApiError::new("UnknownOperationException", message)
    };

    let query = form_urlencoded::parse(request_parts.uri.query().unwrap_or_default().as_bytes());
    let query: Value = query.map(|(name, value)| (name.into_owned(), value.into_owned())).collect();
    let relative_path =
        path.strip_prefix(PATH_PREFIX).ok_or_else(unknown_operation)?.trim_matches('/');
    let (name, subresource) = relative_path.split_once('/').unwrap_or((relative_path, ""));
    if !["", LATEST_VERSION].contains(&get_str(&query, "Qualifier")) {
        return Err(unknown_operation());
    }

    if name.is_empty() {
        return match *method {
            Method::GET => {
                Ok(axum::Json(list_functions(api, caller, &query).await?).into_response())
            }
            Method::POST => {
                let configuration =
                    describe_function(caller, &create_function(api, parse_body(body)?).await?);
                Ok((StatusCode::CREATED, axum::Json(configuration)).into_response())
            }
            _ => Err(unknown_operation()),
        };
    }

    let function =
        find_function(api, caller, &percent_decode_str(name).decode_utf8_lossy()).await?;
    // The user may belong to several projects, so switch to the function's project.
    let api = &ApiContext { client: api.client.in_project(function.project()), ..api.clone() };
    if !method.is_safe() {
        api.authorize(AccessRequest::InProject(Role::Member, function.project())).await?;
    }

    let response = match (method, subresource) {
        (&Method::GET, "") => {
            json!({ "Configuration": describe_function(caller, &function), "Tags": function.tags })
        }
        (&Method::GET, "configuration") => describe_function(caller, &function),
        (&Method::PUT, "configuration") => {
            let request = parse_body(body)?;
            let edit = |record: &mut FunctionRecord| {
                check_revision(record, &request)?;
                apply_settings(&mut record.spec.request, &request)
            };
            describe_function(
                caller,
                &api.client.update::<Function, ApiError>(&function.id, edit).await?,
            )
        }
        (&Method::PUT, "code") => {
            let request = parse_body(body)?;
            let new_spec = store_code(api, &request).await?;
            let edit = |record: &mut FunctionRecord| {
                check_revision(record, &request)?;
                let previous_spec = std::mem::replace(&mut record.spec, new_spec.clone());
                record.spec.request["FunctionName"] = previous_spec.request["FunctionName"].clone();
                apply_settings(&mut record.spec.request, &previous_spec.request)
            };
            describe_function(
                caller,
                &api.client.update::<Function, ApiError>(&function.id, edit).await?,
            )
        }
        (&Method::POST, "invocations") => {
            return invocation::invoke(api, caller, &function, request_parts, body).await;
        }
        (&Method::DELETE, "") => {
            api.client.delete(Function::NAME, &function.id).await?;
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
        _ => return Err(unknown_operation()),
    };

    Ok(axum::Json(response).into_response())
}

fn invalid_parameter(message: impl Into<String>) -> ApiError {
    ApiError::new("InvalidParameterValueException", message)
}

/// Parses a JSON body, exempting the inline code from the usual limit on string length.
fn parse_body(body: &[u8]) -> Result<Value> {
    sizes::parse_with_long_fields(body, &["Code", "ZipFile"])
}

/// Extracts and validates the function name from a bare name or an ARN.
pub(crate) fn parse_function_name(name_or_arn: &str) -> Result<&str> {
    let name = name_or_arn.split_once(":function:").map_or(name_or_arn, |(_, name)| name);
    let name =
        name.strip_suffix(LATEST_VERSION).and_then(|it| it.strip_suffix(':')).unwrap_or(name);
    let has_valid_chars = name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it));
    match has_valid_chars && (1..=64).contains(&name.len()) {
        true => Ok(name),
        false => Err(invalid_parameter(format!(
            "found the function `{name:.80}`, expected 1 to 64 letters, digits, `-` and `_`, without a version or an alias"
        ))),
    }
}

pub(crate) fn function_arn(caller: &ApiCaller, name: &str) -> String {
    format!("arn:aws:lambda:{}:{AWS_ACCOUNT_ID}:function:{name}", caller.region)
}

async fn find_function(
    api: &ApiContext,
    caller: &ApiCaller,
    name_or_arn: &str,
) -> Result<FunctionRecord> {
    let name = parse_function_name(name_or_arn)?;
    let record = api.client.record::<Function>(record_name(name).as_str()).await.optional()?;
    record.ok_or_else(|| {
        let message = format!("Function not found: {}", function_arn(caller, name));
        ApiError {
            status: StatusCode::NOT_FOUND,
            ..ApiError::new("ResourceNotFoundException", message)
        }
    })
}

async fn list_functions(api: &ApiContext, caller: &ApiCaller, query: &Value) -> Result<Value> {
    let functions = api.client.all_records::<Function>().await?;
    let entries = functions.iter().map(|it| (it.id.clone(), describe_function(caller, it)));

    let page_size = get_str(query, "MaxItems").parse().unwrap_or(u32::MAX.into());
    let position = json!({ "NextToken": query["Marker"] });
    let page =
        values::paginate_entries(&position, "Functions", entries.collect(), true, page_size)?;
    let response = json!({ "Functions": page["Functions"], "NextMarker": page["NextToken"] });
    Ok(values::non_null_fields(response).into())
}

/// Fails if an update names a `RevisionId`, and the function has changed since that revision.
fn check_revision(function: &FunctionRecord, request: &Value) -> Result<()> {
    let revision = function.revision.to_string();
    match request["RevisionId"].as_str().filter(|expected| *expected != revision) {
        Some(expected) => {
            let message = format!(
                "RevisionId is `{expected:.80}`, but the function has the revision {revision}: read it again"
            );
            let error = ApiError::new("PreconditionFailedException", message);
            Err(ApiError { status: StatusCode::PRECONDITION_FAILED, ..error })
        }
        None => Ok(()),
    }
}

async fn create_function(api: &ApiContext, request: Value) -> Result<FunctionRecord> {
    let name = parse_function_name(get_str(&request, "FunctionName"))?;
    let mut spec = store_code(api, &request["Code"]).await?;
    apply_settings(&mut spec.request, &request)?;
    spec.request["FunctionName"] = name.into();

    let tags = serde_json::from_value(request["Tags"].clone()).unwrap_or_default();
    match api.client.apply::<Function>(record_name(name), &spec, tags, Precondition::Absent).await {
        Err(ClientError::Exists(_)) => Err(ApiError {
            status: StatusCode::CONFLICT,
            ..ApiError::new("ResourceConflictException", format!("Function already exist: {name}"))
        }),
        result => Ok(result?),
    }
}

/// Merges the request into `settings` and validates the result.
fn apply_settings(settings: &mut Value, request: &Value) -> Result<()> {
    values::reject_if_used(&[
        ("a container image function", request["PackageType"] == "Image"),
        ("Layers", !request["Layers"][0].is_null()),
        ("FileSystemConfigs", !request["FileSystemConfigs"][0].is_null()),
    ])?;

    for field in STORED_FIELDS.into_iter().filter(|it| !request[*it].is_null()) {
        settings[field] = request[field].clone();
    }

    let settings = &*settings;
    let variables = settings["Environment"]["Variables"].clone();
    let variables = serde_json::from_value::<Option<BTreeMap<String, String>>>(variables);
    let fits_size_limit = settings["Environment"].to_string().len() <= 8 << 10;
    let is_timeout_valid =
        settings["Timeout"].as_u64().is_some_and(|it| (1..=MAX_TIMEOUT_SECONDS).contains(&it));

    let checks = [
        (
            "Runtime",
            get_str(settings, "Runtime").starts_with("python3"),
            "Python, such as python3.12",
        ),
        ("Handler", get_str(settings, "Handler").contains('.'), "MODULE.FUNCTION"),
        ("Timeout", is_timeout_valid, "1 to 900 seconds"),
        (
            "Environment",
            variables.is_ok() && fits_size_limit,
            "Variables with at most 8 KiB of text",
        ),
    ];
    match checks.into_iter().find(|(_, is_valid, _)| !is_valid) {
        Some((field, _, expected)) => {
            let actual = settings[field].to_string();
            Err(invalid_parameter(format!("{field} is {actual:.80}, expected {expected}")))
        }
        None => Ok(()),
    }
}

/// Stores the code archive, which is either inline or in S3, and returns a spec with default
/// settings. The pipeline step cache compares settings, so they include the code's digest: new code
/// then invalidates the cache.
async fn store_code(api: &ApiContext, code_location: &Value) -> Result<FunctionSpec> {
    values::reject_if_used(&[("S3ObjectVersion", code_location["S3ObjectVersion"].is_string())])?;

    let folder = tempfile::tempdir()?;
    let archive = match (code_location["ZipFile"].as_str(), code_location["S3Bucket"].as_str()) {
        (Some(encoded), _) => BASE64_STANDARD.decode(encoded).unwrap_or_default(),
        (None, Some(bucket)) => {
            let uri = format!("s3://{bucket}/{}", get_str(code_location, "S3Key"));
            let download_dir = tempfile::tempdir()?;
            if let Some(authorized_request) = &api.authorization {
                authorize_read(authorized_request, &api.options.store.uri, &uri).await?;
            }
            let is_valid_file =
                |it: std::fs::Metadata| it.is_file() && it.len() <= MAX_ARCHIVE_BYTES;
            let file = api.options.buckets.materialize(&uri, download_dir.path()).await?;
            let file =
                file.filter(|it| it.metadata().is_ok_and(is_valid_file)).ok_or_else(|| {
                    invalid_parameter(format!(
                        "{uri:.300} is missing, or larger than 250 MiB: upload the code"
                    ))
                })?;
            tokio::fs::read(file).await?
        }
        (None, None) => {
            return Err(invalid_parameter(
                "found no code, expected ZipFile, or S3Bucket and S3Key",
            ));
        }
    };

    // Every zip archive starts with `PK`.
    if !archive.starts_with(b"PK") {
        return Err(invalid_parameter("the code is not a zip archive: pack it with `zip -r`"));
    }

    let digest = BASE64_STANDARD.encode(Sha256::digest(&archive));
    let request =
        json!({ "CodeSha256": digest, "CodeSize": archive.len(), "Timeout": 3, "MemorySize": 128 });
    tokio::fs::write(folder.path().join(CODE_ARCHIVE_FILE), archive).await?;
    Ok(FunctionSpec { request, source: jobs::store_folder(api, folder.path()).await? })
}

/// Builds a `FunctionConfiguration` response.
fn describe_function(caller: &ApiCaller, function: &FunctionRecord) -> Value {
    let mut fields = values::non_null_fields(function.spec.request.clone());
    // A function record's `status` is its modification time in milliseconds.
    let modified_at = DateTime::from_timestamp_millis(function.status as i64).unwrap_or_default();
    fields.extend(values::non_null_fields(json!({
        "FunctionArn": function_arn(caller, get_str(&function.spec.request, "FunctionName")),
        "LastModified": modified_at.format("%Y-%m-%dT%H:%M:%S%.3f%z").to_string(),
        "RevisionId": function.revision.to_string(),
        "Version": LATEST_VERSION,
        "PackageType": "Zip",
        "State": "Active",
        "LastUpdateStatus": "Successful",
    })));
    fields.into()
}
