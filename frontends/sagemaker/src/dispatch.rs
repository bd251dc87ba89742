//! Verifies each request's signature and routes it to the AWS service that it addresses.

use axum::Router;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, header};
use axum::response::{IntoResponse, Response};
use coordinator_core::full_name::PROJECT_SEPARATOR;
use gateway::{EncryptedTransport, RequestId};
use serde_json::Value;

use crate::buckets::{S3Frontend, outside};
use crate::context::{ApiCaller, ApiContext, ApiOptions, OperationCall, PollingStyle};
use crate::endpoints::asynchronous;
use crate::error::{ApiError, Result};
use crate::experiments::points;
use crate::features::{athena, records};
use crate::metrics::cbor;
use crate::signature::RequestSignature;
use crate::{identity, logs, members, metrics, operations, permissions, runtime, scaling, sizes};

const REQUEST_ID_HEADER: HeaderName = HeaderName::from_static("x-amzn-requestid");
/// The largest request body, except for S3.
const MAX_REQUEST_BYTES: usize = 8 << 20;

/// The suffixes of JSON keys that hold names or ARNs.
const NAME_KEY_SUFFIXES: [&str; 4] = ["Name", "Arn", "ARN", "ResourceId"];

type Services = (ApiContext, S3Frontend);

/// Builds a router that handles every path.
///
/// # Errors
/// Fails if the staging or bucket folders cannot be created.
pub fn router(options: ApiOptions) -> std::io::Result<Router> {
    let api = ApiContext::new(options)?;
    let s3 = S3Frontend::new(&api)?;
    Ok(Router::new().fallback(handle_request).with_state((api, s3)))
}

async fn handle_request(State((api, s3)): State<Services>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let service =
        RequestSignature::from_headers(&head.headers).map(|signature| signature.service.to_owned());
    // Requests without a signature header also go to S3, which allows presigned URLs and unsigned
    // requests. The exception is a request with `x-amz-target`, which marks a JSON API call.
    if service.map_or(!head.headers.contains_key("x-amz-target"), |service| service == "s3") {
        return s3.serve(Request::from_parts(head, body)).await;
    }

    let cbor_operation = cbor::operation(&head).map(str::to_owned);
    let dispatch = async {
        let body_error = |error| {
            ApiError::validation(format!(
                "the request is incomplete, or has more than {MAX_REQUEST_BYTES} bytes: {error}"
            ))
        };
        let body = match runtime::endpoint_from_path(head.uri.path()) {
            Some(_) => runtime::read_body(body).await?,
            None => to_bytes(body, MAX_REQUEST_BYTES).await.map_err(body_error)?,
        };

        let (signature, authorization, full_endpoint_name) =
            permissions::authorize_request(&api.options, &head, &body).await?;
        let api = api.with_authorization(&authorization);
        let api = match members::review_http_request(&api, signature.service, &head, &body) {
            Ok(api) => api,
            Err(refusal) => return Ok(members::refusal_response(signature.service, refusal)),
        };
        let user = authorization.caller().user.clone();
        let region = signature.region.to_owned();
        let respond =
            |payload: &Value| json_response(payload, authorization.permissions().only_project());
        let host = head.headers.get(header::HOST).and_then(|host| host.to_str().ok());
        let scheme = head.extensions.get::<EncryptedTransport>().map_or("http", |_| "https");
        let url = format!("{scheme}://{}", host.unwrap_or_default());
        let caller = ApiCaller { user, region, url, polling: detect_polling_style(&head.headers) };

        if let Some(endpoint) = runtime::endpoint_from_path(head.uri.path()) {
            let endpoint = full_endpoint_name.unwrap_or_else(|| endpoint.to_owned());
            return runtime::invoke(&caller, &endpoint, head, body).await;
        }
        if let Some(endpoint) = asynchronous::endpoint_from_path(head.uri.path()) {
            let endpoint = full_endpoint_name.unwrap_or_else(|| endpoint.to_owned());
            return asynchronous::invoke(&caller, &authorization, &endpoint, head, body).await;
        }
        if let Some(operation) = points::operation_for_path(head.uri.path()) {
            return Ok(respond(
                &points::handle_operation(&api, operation, &sizes::parse_request(&body)?).await?,
            ));
        }
        if records::handles_path(head.uri.path()) {
            return Ok(respond(&records::handle_operation(&api, &head, &body).await?));
        }
        if signature.service == "athena" {
            let (operation, request) = parse_json_request(&head.headers, &body)?;
            let (operation, request) = athena::resolve_operation(&head, operation, request);
            let call = OperationCall::new(&api, &caller, &operation, &request);
            return Ok(respond(&athena::answer(call).await?));
        }
        if signature.service == "lambda" {
            return crate::functions::handle_request(&api, &caller, &head, &body).await;
        }
        if signature.service == "scheduler" {
            return Ok(respond(
                &crate::scheduler::handle_request(&api, &caller, &head, &body).await?,
            ));
        }

        if let ("monitoring", Some(operation)) = (signature.service, &cbor_operation) {
            let request = cbor::parse_request(&metrics::decompress_body(&head.headers, body)?)?;
            let call = OperationCall::new(&api, &caller, operation, &request);
            let mut payload = metrics::handle_operation(call).await?;
            if let Some(project) = authorization.permissions().only_project() {
                strip_project_suffix("", &mut payload, &format!("{PROJECT_SEPARATOR}{project}"));
            }
            return Ok(cbor::response(&payload));
        }

        if head.uri.path() != "/" {
            let message = format!("there is nothing at {} here", head.uri.path());
            return Err(ApiError::new("UnknownOperationException", message));
        }
        match signature.service {
            "sagemaker" => {
                let (operation, mut request) = parse_json_request(&head.headers, &body)?;
                if operation == outside::OPERATION {
                    return outside::get_object(&api.options.store, &authorization, &request).await;
                }

                operations::validate_and_normalize(&api, &operation, &mut request)?;
                crate::ecr::pin_registry_images(&api, &mut request).await?;
                permissions::authorize_uris(&api.options, &authorization, &operation, &request)
                    .await?;
                let call = OperationCall::new(&api, &caller, &operation, &request);
                let api = &members::review_call(call).await?;
                Ok(respond(&operations::handle_operation(OperationCall { api, ..call }).await?))
            }
            "logs" => {
                let (operation, request) = parse_json_request(&head.headers, &body)?;
                Ok(respond(&logs::handle_operation(&api, &operation, &request).await?))
            }
            "monitoring" => {
                let (operation, request) = parse_json_request(
                    &head.headers,
                    &metrics::decompress_body(&head.headers, body)?,
                )?;
                Ok(respond(
                    &metrics::handle_operation(OperationCall::new(
                        &api, &caller, &operation, &request,
                    ))
                    .await?,
                ))
            }
            "application-autoscaling" => {
                let (operation, request) = parse_json_request(&head.headers, &body)?;
                Ok(respond(
                    &scaling::handle_operation(OperationCall::new(
                        &api, &caller, &operation, &request,
                    ))
                    .await?,
                ))
            }
            "codebuild" => {
                let (operation, request) = parse_json_request(&head.headers, &body)?;
                let call = OperationCall::new(&api, &caller, &operation, &request);
                Ok(respond(&crate::codebuild::answer(call).await?))
            }
            "ecr" => {
                let (operation, request) = parse_json_request(&head.headers, &body)?;
                let call = OperationCall::new(&api, &caller, &operation, &request);
                // ECR names are not record names, so no project suffix is stripped.
                Ok(json_response(
                    &crate::ecr::handle_operation(call, &authorization, signature.access_key)
                        .await?,
                    None,
                ))
            }
            "sns" => Ok(crate::topics::handle_request(&caller, &body)),
            "sts" | "iam" if body.len() > sizes::MAX_STRING_BYTES => {
                Err(ApiError::validation(format!(
                    "the request has {} bytes, expected at most {}",
                    body.len(),
                    sizes::MAX_STRING_BYTES
                )))
            }
            "sts" | "iam" => Ok(identity::handle_request(&api, &caller, &body).await),
            other => Err(ApiError::new(
                "UnknownOperationException",
                format!("the service `{other}` is not available here"),
            )),
        }
    };

    let mut response: Response = match dispatch.await {
        Ok(response) => response,
        Err(error) if cbor_operation.is_some() => cbor::error_response(error),
        Err(error) => error.into_response(),
    };
    // Clients display the request id.
    response
        .headers_mut()
        .extend(RequestId::current().map(|id| (REQUEST_ID_HEADER, id.to_header_value())));
    response
}

/// Infers how the client polls from its user agent. boto3 marks waiter requests with `B` in its
/// feature list.
fn detect_polling_style(headers: &HeaderMap) -> PollingStyle {
    let agent = headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
    let agent = agent.unwrap_or_default();
    let mut features = agent.split(' ').filter_map(|part| part.strip_prefix("m/"));
    if features.any(|codes| codes.split(',').any(|code| code == "B")) {
        return PollingStyle::Waiter;
    }
    if agent.contains("AWS-SageMaker-Python-SDK") { PollingStyle::Sdk } else { PollingStyle::Once }
}

/// Returns the operation name and body of a request in AWS's JSON protocol.
fn parse_json_request(headers: &HeaderMap, body: &[u8]) -> Result<(String, Value)> {
    let target = headers.get("x-amz-target").and_then(|target| target.to_str().ok());
    let operation = target.and_then(|target| target.rsplit('.').next()).unwrap_or_default();
    let request = match body {
        [] => Value::Object(serde_json::Map::new()),
        body => sizes::parse_request(body)?,
    };
    Ok((operation.to_owned(), request))
}

/// Builds a JSON response. Stored names can end in a suffix that identifies their project.
/// `project` is set if the caller has only one project, and its suffix is then stripped from names
/// and ARNs.
fn json_response(payload: &Value, project: Option<&str>) -> Response {
    let mut text = payload.to_string();
    if let Some(project_suffix) = project
        .map(|it| format!("{PROJECT_SEPARATOR}{it}"))
        .filter(|project_suffix| text.contains(project_suffix))
    {
        let mut payload = payload.clone();
        strip_project_suffix("", &mut payload, &project_suffix);
        text = payload.to_string();
    }

    let content_type = [(header::CONTENT_TYPE, "application/x-amz-json-1.1")];
    (content_type, text).into_response()
}

/// Removes `project_suffix` from the fields that hold names and ARNs.
fn strip_project_suffix(key: &str, value: &mut Value, project_suffix: &str) {
    match value {
        Value::Array(children) => {
            children.iter_mut().for_each(|child| strip_project_suffix(key, child, project_suffix))
        }
        Value::Object(children) => children
            .iter_mut()
            .for_each(|(key, child)| strip_project_suffix(key, child, project_suffix)),
        Value::String(text) if NAME_KEY_SUFFIXES.iter().any(|it| key.ends_with(it)) => {
            let parts =
                text.split('/').map(|part| part.strip_suffix(project_suffix).unwrap_or(part));
            *text = Vec::from_iter(parts).join("/");
        }
        _ => {}
    }
}
