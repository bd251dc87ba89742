//! Lambda's API for Python functions. A function is a record with its code, and each invocation is a command.
//!
//! Source: the service model `lambda` of botocore.

pub(crate) mod invocation;

use std::collections::BTreeMap;

use api::caller::Role;
use api::protocol::command::Expected;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use chrono::DateTime;
use client::{ClientError, Optional};
use coordinator_core::kinds::function::{Function, FunctionSpec, name_of};
use coordinator_core::kinds::{Kind, RecordOf};
use coordinator_core::rights::Action;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::buckets::allow_reading;
use crate::context::{ACCOUNT, Api, Caller};
use crate::error::{ApiError, Result};
use crate::values::{self, text};
use crate::{jobs, sizes};

const ROOT: &str = "/2015-03-31/functions";
/// The only version of a function.
const LATEST: &str = "$LATEST";
/// The members of a request that a function keeps.
const KEPT: [&str; 7] =
    ["Description", "Environment", "Handler", "MemorySize", "Role", "Runtime", "Timeout"];
/// The file with the code in the folder of a function. `python/cohort/function` unpacks it.
const ARCHIVE: &str = "code.zip";
/// The limits of AWS.
const ARCHIVE_BYTES_MAX: u64 = 250 << 20;
const SECONDS_MAX: u64 = 900;

type Record = RecordOf<Function>;

/// Answers a request of the REST protocol.
pub(crate) async fn answer(
    api: &Api,
    caller: &Caller,
    head: &Parts,
    body: &[u8],
) -> Result<Response> {
    let (path, method) = (head.uri.path(), &head.method);
    let unknown = || {
        let text = format!(
            "{method} {path:.80} is not available here: of Lambda, only functions without versions are"
        );
        ApiError::new("UnknownOperationException", text)
    };
    let query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    let query: Value = query.map(|(name, value)| (name.into_owned(), value.into_owned())).collect();
    let rest = path.strip_prefix(ROOT).ok_or_else(unknown)?.trim_matches('/');
    let (name, part) = rest.split_once('/').unwrap_or((rest, ""));
    if !["", LATEST].contains(&text(&query, "Qualifier")) {
        return Err(unknown());
    }
    if name.is_empty() {
        return match *method {
            Method::GET => Ok(axum::Json(list(api, caller).await?).into_response()),
            Method::POST => {
                let created = described(caller, &create(api, parse(body)?).await?);
                Ok((StatusCode::CREATED, axum::Json(created)).into_response())
            }
            _ => Err(unknown()),
        };
    }
    let function = find(api, caller, &percent_decode_str(name).decode_utf8_lossy()).await?;
    // A user of several projects works in that of the function.
    let api = &Api { client: api.client.in_project(function.project()), ..api.clone() };
    if !method.is_safe() {
        api.allow(Action::In(Role::Member, function.project())).await?;
    }
    let reply = match (method, part) {
        (&Method::GET, "") => {
            json!({ "Configuration": described(caller, &function), "Tags": function.tags })
        }
        (&Method::GET, "configuration") => described(caller, &function),
        (&Method::PUT, "configuration") => {
            let request = parse(body)?;
            let edit = |it: &mut Record| configure(&mut it.spec.request, &request);
            described(caller, &api.client.update::<Function, ApiError>(&function.id, edit).await?)
        }
        (&Method::PUT, "code") => {
            let request = parse(body)?;
            values::refuse(&[("DryRun", request["DryRun"] == true)])?;
            let new = code(api, &request).await?;
            let edit = |it: &mut Record| {
                let former = std::mem::replace(&mut it.spec, new.clone());
                it.spec.request["FunctionName"] = former.request["FunctionName"].clone();
                configure(&mut it.spec.request, &former.request)
            };
            described(caller, &api.client.update::<Function, ApiError>(&function.id, edit).await?)
        }
        (&Method::POST, "invocations") => {
            return invocation::invoke(api, caller, &function, head, body).await;
        }
        (&Method::DELETE, "") => {
            api.client.delete(Function::NAME, &function.id).await?;
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
        _ => return Err(unknown()),
    };
    Ok(axum::Json(reply).into_response())
}

fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new("InvalidParameterValueException", message)
}

/// The code is a longer text than other requests may have.
fn parse(body: &[u8]) -> Result<Value> {
    sizes::parse_with(body, &["Code", "ZipFile"])
}

/// The name in a name or an ARN.
pub(crate) fn name_in(given: &str) -> Result<&str> {
    let name = given.split_once(":function:").map_or(given, |(_, name)| name);
    let name = name.strip_suffix(LATEST).and_then(|it| it.strip_suffix(':')).unwrap_or(name);
    let is_plain = name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it));
    match is_plain && (1..=64).contains(&name.len()) {
        true => Ok(name),
        false => Err(invalid(format!(
            "found the function `{name:.80}`, expected 1 to 64 letters, digits, `-` and `_`, without a version or an alias"
        ))),
    }
}

pub(crate) fn arn(caller: &Caller, name: &str) -> String {
    format!("arn:aws:lambda:{}:{ACCOUNT}:function:{name}", caller.region)
}

async fn find(api: &Api, caller: &Caller, given: &str) -> Result<Record> {
    let name = name_in(given)?;
    let found = api.client.record::<Function>(name_of(name).as_str()).await.optional()?;
    found.ok_or_else(|| {
        let text = format!("Function not found: {}", arn(caller, name));
        ApiError {
            status: StatusCode::NOT_FOUND,
            ..ApiError::new("ResourceNotFoundException", text)
        }
    })
}

async fn list(api: &Api, caller: &Caller) -> Result<Value> {
    let all = api.client.all::<Function>().await?;
    Ok(json!({ "Functions": all.iter().map(|it| described(caller, it)).collect::<Value>() }))
}

async fn create(api: &Api, request: Value) -> Result<Record> {
    let name = name_in(text(&request, "FunctionName"))?;
    let mut spec = code(api, &request["Code"]).await?;
    configure(&mut spec.request, &request)?;
    spec.request["FunctionName"] = name.into();
    let tags = serde_json::from_value(request["Tags"].clone()).unwrap_or_default();
    match api.client.apply::<Function>(name_of(name), &spec, tags, Expected::Absent).await {
        Err(ClientError::Exists(_)) => Err(ApiError {
            status: StatusCode::CONFLICT,
            ..ApiError::new("ResourceConflictException", format!("Function already exist: {name}"))
        }),
        applied => Ok(applied?),
    }
}

/// Takes the settings of a request, and checks the result.
fn configure(kept: &mut Value, request: &Value) -> Result<()> {
    values::refuse(&[
        ("a function in an image", request["PackageType"] == "Image"),
        ("Layers", !request["Layers"][0].is_null()),
        ("FileSystemConfigs", !request["FileSystemConfigs"][0].is_null()),
    ])?;
    for member in KEPT.into_iter().filter(|it| !request[*it].is_null()) {
        kept[member] = request[member].clone();
    }
    let kept = &*kept;
    let variables = kept["Environment"]["Variables"].clone();
    let variables = serde_json::from_value::<Option<BTreeMap<String, String>>>(variables);
    let is_short = kept["Environment"].to_string().len() <= 8 << 10;
    let is_in_time = kept["Timeout"].as_u64().is_some_and(|it| (1..=SECONDS_MAX).contains(&it));
    let checks = [
        ("Runtime", text(kept, "Runtime").starts_with("python3"), "Python, such as python3.12"),
        ("Handler", text(kept, "Handler").contains('.'), "MODULE.FUNCTION"),
        ("Timeout", is_in_time, "1 to 900 seconds"),
        ("Environment", variables.is_ok() && is_short, "Variables with at most 8 KiB of text"),
    ];
    match checks.into_iter().find(|(_, is_valid, _)| !is_valid) {
        Some((member, _, expected)) => {
            let found = kept[member].to_string();
            Err(invalid(format!("{member} is {found:.80}, expected {expected}")))
        }
        None => Ok(()),
    }
}

/// Copies the archive that a request has or names. The settings are the defaults, and name the code: the cache of steps compares them.
async fn code(api: &Api, given: &Value) -> Result<FunctionSpec> {
    values::refuse(&[("S3ObjectVersion", given["S3ObjectVersion"].is_string())])?;
    let folder = tempfile::tempdir()?;
    let archive = match (given["ZipFile"].as_str(), given["S3Bucket"].as_str()) {
        (Some(encoded), _) => BASE64_STANDARD.decode(encoded).unwrap_or_default(),
        (None, Some(bucket)) => {
            let (uri, copy) =
                (format!("s3://{bucket}/{}", text(given, "S3Key")), tempfile::tempdir()?);
            if let Some(pass) = &api.pass {
                allow_reading(pass, &api.options.store.uri, &uri).await?;
            }
            let fits = |it: std::fs::Metadata| it.is_file() && it.len() <= ARCHIVE_BYTES_MAX;
            let file = api.options.buckets.read(&uri, copy.path()).await?;
            let file = file.filter(|it| it.metadata().is_ok_and(fits)).ok_or_else(|| {
                invalid(format!("{uri:.300} is missing, or larger than 250 MiB: upload the code"))
            })?;
            tokio::fs::read(file).await?
        }
        (None, None) => {
            return Err(invalid("found no code, expected ZipFile, or S3Bucket and S3Key"));
        }
    };
    if !archive.starts_with(b"PK") {
        return Err(invalid("the code is no zip archive: pack it with `zip -r`"));
    }
    let digest = BASE64_STANDARD.encode(Sha256::digest(&archive));
    let request =
        json!({ "CodeSha256": digest, "CodeSize": archive.len(), "Timeout": 3, "MemorySize": 128 });
    tokio::fs::write(folder.path().join(ARCHIVE), archive).await?;
    Ok(FunctionSpec { request, source: jobs::store(api, folder.path()).await? })
}

/// A `FunctionConfiguration`.
fn described(caller: &Caller, function: &Record) -> Value {
    let mut members = values::present(function.spec.request.clone());
    let modified = DateTime::from_timestamp_millis(function.status as i64).unwrap_or_default();
    members.extend(values::present(json!({
        "FunctionArn": arn(caller, text(&function.spec.request, "FunctionName")),
        "LastModified": modified.format("%Y-%m-%dT%H:%M:%S%.3f%z").to_string(),
        "RevisionId": function.revision.to_string(),
        "Version": LATEST,
        "PackageType": "Zip",
        "State": "Active",
        "LastUpdateStatus": "Successful",
    })));
    members.into()
}
