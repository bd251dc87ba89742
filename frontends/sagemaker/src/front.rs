//! Finds out for which service a request is, checks its signature and answers it.

use axum::Router;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, header};
use axum::response::{IntoResponse, Response};
use coordinator_core::full_name::MARK;
use gateway::{Encrypted, RequestId};
use serde_json::Value;

use crate::buckets::{S3Front, outside};
use crate::context::{Api, ApiOptions, Asks, Call, Caller};
use crate::endpoints::asynchronous;
use crate::error::{ApiError, Result};
use crate::experiments::points;
use crate::features::{athena, records};
use crate::signature::Scope;
use crate::{identity, logs, metrics, operations, rights, runtime, scaling, sizes};

/// The header with the id of a request.
const REQUEST_HEADER: HeaderName = HeaderName::from_static("x-amzn-requestid");
/// Largest request besides those for S3.
const REQUEST_BYTES_MAX: usize = 8 << 20;

/// How the keys of names and ARNs end.
const NAMES: [&str; 4] = ["Name", "Arn", "ARN", "ResourceId"];

type Services = (Api, S3Front);

/// Answers every path.
///
/// # Errors
/// If the folders cannot be created.
pub fn router(options: ApiOptions) -> std::io::Result<Router> {
    let api = Api::new(options)?;
    let s3 = S3Front::new(&api)?;
    Ok(Router::new().fallback(answer).with_state((api, s3)))
}

async fn answer(State((api, s3)): State<Services>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let service = Scope::of(&head.headers).map(|scope| scope.service.to_owned());
    // Requests for S3 can also be signed in their address, or not at all.
    if service.map_or(!head.headers.contains_key("x-amz-target"), |service| service == "s3") {
        return s3.serve(Request::from_parts(head, body)).await;
    }
    let answered = async {
        let unread = |error| {
            ApiError::validation(format!(
                "the request is incomplete, or has more than {REQUEST_BYTES_MAX} bytes: {error}"
            ))
        };
        let body = match runtime::endpoint_of(head.uri.path()) {
            Some(_) => runtime::read(body).await?,
            None => to_bytes(body, REQUEST_BYTES_MAX).await.map_err(unread)?,
        };
        let (scope, pass, full_name) = rights::admit(&api.options, &head, &body).await?;
        let (api, user) = (api.with_pass(&pass), pass.caller().user.clone());
        let region = scope.region.to_owned();
        let json = |reply: &Value| json(reply, pass.rights().only_project());
        let host = head.headers.get(header::HOST).and_then(|host| host.to_str().ok());
        let scheme = head.extensions.get::<Encrypted>().map_or("http", |_| "https");
        let url = format!("{scheme}://{}", host.unwrap_or_default());
        let caller = Caller { user, region, url, asks: asks(&head.headers) };
        if let Some(endpoint) = runtime::endpoint_of(head.uri.path()) {
            let endpoint = full_name.unwrap_or_else(|| endpoint.to_owned());
            return runtime::invoke(&caller, &endpoint, head, body).await;
        }
        if let Some(endpoint) = asynchronous::endpoint_of(head.uri.path()) {
            let endpoint = full_name.unwrap_or_else(|| endpoint.to_owned());
            return asynchronous::invoke(&caller, &pass, &endpoint, head, body).await;
        }
        if let Some(operation) = points::operation_at(head.uri.path()) {
            return Ok(json(&points::answer(&api, operation, &sizes::parse(&body)?).await?));
        }
        if records::has_path(head.uri.path()) {
            return Ok(json(&records::answer(&api, &head, &body).await?));
        }
        if scope.service == "athena" {
            let (operation, request) = athena::routed(&head, parse(&head.headers, &body)?);
            let call = Call::new(&api, &caller, &operation, &request);
            return Ok(json(&athena::answer(call).await?));
        }
        if scope.service == "lambda" {
            return crate::functions::answer(&api, &caller, &head, &body).await;
        }
        if scope.service == "scheduler" {
            return Ok(json(&crate::scheduler::answer(&api, &caller, &head, &body).await?));
        }
        if head.uri.path() != "/" {
            let text = format!("there is nothing at {} here", head.uri.path());
            return Err(ApiError::new("UnknownOperationException", text));
        }
        match scope.service {
            "sagemaker" => {
                let (operation, mut request) = parse(&head.headers, &body)?;
                if operation == outside::OPERATION {
                    return outside::answer(&api.options.store, &pass, &request).await;
                }
                operations::check(&api, &operation, &mut request)?;
                crate::ecr::prefer_kept(&api, &mut request).await?;
                rights::allow_addresses(&api.options, &pass, &operation, &request).await?;
                let call = Call::new(&api, &caller, &operation, &request);
                Ok(json(&operations::answer(call).await?))
            }
            "logs" => {
                let (operation, request) = parse(&head.headers, &body)?;
                Ok(json(&logs::answer(&api, &operation, &request).await?))
            }
            "monitoring" => {
                let (operation, request) =
                    parse(&head.headers, &metrics::unpacked(&head.headers, body)?)?;
                Ok(json(&metrics::answer(Call::new(&api, &caller, &operation, &request)).await?))
            }
            "application-autoscaling" => {
                let (operation, request) = parse(&head.headers, &body)?;
                Ok(json(&scaling::answer(Call::new(&api, &caller, &operation, &request)).await?))
            }
            "codebuild" => {
                let (operation, request) = parse(&head.headers, &body)?;
                let call = Call::new(&api, &caller, &operation, &request);
                Ok(json(&crate::codebuild::answer(call).await?))
            }
            "ecr" => {
                let (operation, request) = parse(&head.headers, &body)?;
                let call = Call::new(&api, &caller, &operation, &request);
                // Its names are no names of records.
                Ok(self::json(&crate::ecr::answer(call, &pass, scope.access_key).await?, None))
            }
            "sns" => Ok(crate::topics::answer(&caller, &body)),
            "sts" | "iam" if body.len() > sizes::TEXT_BYTES_MAX => {
                Err(ApiError::validation(format!(
                    "the request has {} bytes, expected at most {}",
                    body.len(),
                    sizes::TEXT_BYTES_MAX
                )))
            }
            "sts" | "iam" => Ok(identity::answer(&caller, &body)),
            other => Err(ApiError::new(
                "UnknownOperationException",
                format!("the service `{other}` is not available here"),
            )),
        }
    };
    let mut response: Response = answered.await.unwrap_or_else(ApiError::into_response);
    // Clients show it.
    response.headers_mut().extend(RequestId::current().map(|id| (REQUEST_HEADER, id.header())));
    response
}

/// boto3 marks the requests of waiters with a `B` in its list of features.
fn asks(headers: &HeaderMap) -> Asks {
    let agent = headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
    let agent = agent.unwrap_or_default();
    let mut features = agent.split(' ').filter_map(|part| part.strip_prefix("m/"));
    if features.any(|codes| codes.split(',').any(|code| code == "B")) {
        return Asks::Waiter;
    }
    if agent.contains("AWS-SageMaker-Python-SDK") { Asks::Sdk } else { Asks::Once }
}

/// The operation and the request of a service with the JSON protocol.
fn parse(headers: &HeaderMap, body: &[u8]) -> Result<(String, Value)> {
    let target = headers.get("x-amz-target").and_then(|target| target.to_str().ok());
    let operation = target.and_then(|target| target.rsplit('.').next()).unwrap_or_default();
    let request = match body {
        [] => Value::Object(serde_json::Map::new()),
        body => sizes::parse(body)?,
    };
    Ok((operation.to_owned(), request))
}

/// `project`: the caller's only one, in which names and ARNs need not be full names.
fn json(reply: &Value, project: Option<&str>) -> Response {
    let mut text = reply.to_string();
    if let Some(end) = project.map(|it| format!("{MARK}{it}")).filter(|end| text.contains(end)) {
        let mut reply = reply.clone();
        shorten("", &mut reply, &end);
        text = reply.to_string();
    }
    let content_type = [(header::CONTENT_TYPE, "application/x-amz-json-1.1")];
    (content_type, text).into_response()
}

/// Removes the `end` of full names from the members that hold names and ARNs.
fn shorten(key: &str, value: &mut Value, end: &str) {
    match value {
        Value::Array(all) => all.iter_mut().for_each(|one| shorten(key, one, end)),
        Value::Object(all) => all.iter_mut().for_each(|(key, one)| shorten(key, one, end)),
        Value::String(text) if NAMES.iter().any(|it| key.ends_with(it)) => {
            let parts = text.split('/').map(|part| part.strip_suffix(end).unwrap_or(part));
            *text = Vec::from_iter(parts).join("/");
        }
        _ => {}
    }
}
