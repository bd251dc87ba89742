//! Verifies each request's signature and routes it to the AWS service that it addresses.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use coordinator_core::full_name::PROJECT_SEPARATOR;
use gate::AuthorizedRequest;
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
use crate::{
    identity, logs, members, metrics, on_heap, operations, permissions, runtime, scaling, sizes,
};

const REQUEST_ID_HEADER: HeaderName = HeaderName::from_static("x-amzn-requestid");
/// The largest request body, except for S3.
const MAX_REQUEST_BYTES: usize = 8 << 20;

/// The suffixes of JSON keys that hold names or ARNs.
const NAME_KEY_SUFFIXES: [&str; 4] = ["Name", "Arn", "ARN", "ResourceId"];

struct Services {
    api: ApiContext,
    s3: S3Frontend,
}

/// A request that has passed the signature, permission and member checks.
struct CheckedRequest<'a> {
    api: &'a ApiContext,
    authorization: &'a AuthorizedRequest,
    caller: &'a ApiCaller,
    signature: RequestSignature<'a>,
    head: &'a Parts,
    body: Bytes,
}

/// Builds a router that handles every path.
///
/// # Errors
/// Fails if the staging or bucket folders cannot be created.
pub fn router(options: ApiOptions) -> std::io::Result<Router> {
    let api = ApiContext::new(options)?;
    let s3 = S3Frontend::new(&api)?;
    Ok(Router::new().fallback(handle_request).with_state(Arc::new(Services { api, s3 })))
}

async fn handle_request(State(services): State<Arc<Services>>, request: Request) -> Response {
    if identity::is_unsigned_call(&request) {
        return identity::refuse_unsigned_call();
    }

    // Other requests without a signature header go to S3, which allows presigned URLs and unsigned
    // requests. The exception is a request with `x-amz-target`, which marks a JSON API call.
    let is_for_s3 = match RequestSignature::from_headers(request.headers()) {
        Some(signature) => signature.service == "s3",
        None => !request.headers().contains_key("x-amz-target"),
    };
    if is_for_s3 {
        return on_heap(|| services.s3.clone().serve(request)).await;
    }

    let (head, body) = request.into_parts();
    let is_cbor = cbor::operation(&head).is_some();
    let mut response = match check_and_dispatch(&services.api, head, body).await {
        Ok(response) => response,
        Err(error) if is_cbor => cbor::error_response(error),
        Err(error) => error.into_response(),
    };

    // Clients display the request id.
    if let Some(id) = RequestId::current() {
        response.headers_mut().insert(REQUEST_ID_HEADER, id.to_header_value());
    }
    response
}

/// Handles a request for any service except S3.
async fn check_and_dispatch(api: &ApiContext, head: Parts, body: Body) -> Result<Response> {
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

    if let Some(group) = records::group_of_get_record(&head) {
        let json = records::get_record(&api, group, &head.uri).await?;
        return Ok(json_text_response(json));
    }

    let caller = describe_caller(&authorization, &signature, &head);
    if let Some(endpoint) = runtime::endpoint_from_path(head.uri.path()) {
        let endpoint = full_endpoint_name.unwrap_or_else(|| endpoint.to_owned());
        return runtime::invoke(&caller, &endpoint, head, body).await;
    }

    // The remaining futures are large, and the frequent requests above should not have to move them.
    if let Some(endpoint) = asynchronous::endpoint_from_path(head.uri.path()) {
        let endpoint = full_endpoint_name.unwrap_or_else(|| endpoint.to_owned());
        return on_heap(|| asynchronous::invoke(&caller, &authorization, &endpoint, head, body))
            .await;
    }

    let request = CheckedRequest {
        api: &api,
        authorization: &authorization,
        caller: &caller,
        signature,
        head: &head,
        body,
    };
    on_heap(|| dispatch_to_service(request)).await
}

fn describe_caller(
    authorization: &AuthorizedRequest,
    signature: &RequestSignature<'_>,
    head: &Parts,
) -> ApiCaller {
    let host = head.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let scheme = head.extensions.get::<EncryptedTransport>().map_or("http://", |_| "https://");
    ApiCaller {
        user: authorization.caller().user.clone(),
        region: signature.region.to_owned(),
        url: [scheme, host.unwrap_or_default()].concat(),
        polling: detect_polling_style(&head.headers),
    }
}

async fn dispatch_to_service(request: CheckedRequest<'_>) -> Result<Response> {
    let CheckedRequest { api, authorization, caller, signature, head, body } = request;
    let respond =
        |payload: &Value| json_response(payload, authorization.permissions().only_project());

    if let Some(operation) = points::operation_for_path(head.uri.path()) {
        return Ok(respond(
            &points::handle_operation(api, operation, &sizes::parse_request(&body)?).await?,
        ));
    }
    if records::handles_path(head.uri.path()) {
        return Ok(respond(&records::handle_operation(api, head, &body).await?));
    }
    if signature.service == "athena" {
        let (operation, request) = parse_json_request(&head.headers, &body)?;
        let (operation, request) = athena::resolve_operation(head, operation, request);
        let call = OperationCall::new(api, caller, &operation, &request);
        return Ok(respond(&athena::answer(call).await?));
    }
    if signature.service == "lambda" {
        return crate::functions::handle_request(api, caller, head, &body).await;
    }
    if signature.service == "scheduler" {
        return Ok(respond(&crate::scheduler::handle_request(api, caller, head, &body).await?));
    }

    if let ("monitoring", Some(operation)) = (signature.service, cbor::operation(head)) {
        let request = cbor::parse_request(&metrics::decompress_body(&head.headers, body)?)?;
        let call = OperationCall::new(api, caller, operation, &request);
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
                return outside::get_object(&api.options.store, authorization, &request).await;
            }

            operations::validate_and_normalize(api, &operation, &mut request)?;
            crate::ecr::pin_registry_images(api, &mut request).await?;
            permissions::authorize_uris(&api.options, authorization, &operation, &request).await?;
            let call = OperationCall::new(api, caller, &operation, &request);
            let api = &members::review_call(call).await?;
            Ok(respond(&operations::handle_operation(OperationCall { api, ..call }).await?))
        }
        "logs" => {
            let (operation, request) = parse_json_request(&head.headers, &body)?;
            Ok(respond(&logs::handle_operation(api, &operation, &request).await?))
        }
        "monitoring" => {
            let (operation, request) =
                parse_json_request(&head.headers, &metrics::decompress_body(&head.headers, body)?)?;
            Ok(respond(
                &metrics::handle_operation(OperationCall::new(api, caller, &operation, &request))
                    .await?,
            ))
        }
        "application-autoscaling" => {
            let (operation, request) = parse_json_request(&head.headers, &body)?;
            Ok(respond(
                &scaling::handle_operation(OperationCall::new(api, caller, &operation, &request))
                    .await?,
            ))
        }
        "codebuild" => {
            let (operation, request) = parse_json_request(&head.headers, &body)?;
            let call = OperationCall::new(api, caller, &operation, &request);
            Ok(respond(&crate::codebuild::answer(call).await?))
        }
        "ecr" => {
            let (operation, request) = parse_json_request(&head.headers, &body)?;
            let call = OperationCall::new(api, caller, &operation, &request);
            // ECR names are not record names, so no project suffix is stripped.
            Ok(json_response(
                &crate::ecr::handle_operation(call, authorization, signature.access_key).await?,
                None,
            ))
        }
        "sns" => Ok(crate::topics::handle_request(caller, &body)),
        "sts" | "iam" if body.len() > sizes::MAX_STRING_BYTES => {
            Err(ApiError::validation(format!(
                "the request has {} bytes, expected at most {}",
                body.len(),
                sizes::MAX_STRING_BYTES
            )))
        }
        "sts" | "iam" => Ok(identity::handle_request(api, caller, &body).await),
        other => Err(ApiError::new(
            "UnknownOperationException",
            format!("the service `{other}` is not available here"),
        )),
    }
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

    json_text_response(text)
}

fn json_text_response(json: String) -> Response {
    let mut response = Response::new(json.into());
    let content_type = HeaderValue::from_static("application/x-amz-json-1.1");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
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
