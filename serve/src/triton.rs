//! Supports Triton's `/v2` routes. A binary Triton request has a JSON part, whose length is given
//! in a special header. This module moves that length into the content type, as SageMaker's Triton
//! image expects. Captured and replayed requests therefore work without the special header.

use std::process::Command;

use api::exec::ExecPlan;
use api::protocol::events::ModelArtifact;
use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue, header};
use axum::middleware::Next;
use axum::response::Response;

use crate::container::join_header_values;

/// Passes the request's original path to the handler.
pub(crate) const TRITON_ROUTE_HEADER: HeaderName = HeaderName::from_static("x-cohort-triton-route");
const JSON_LENGTH_HEADER: HeaderName = HeaderName::from_static("inference-header-content-length");
const BINARY_TYPE_PREFIX: &str = "application/vnd.sagemaker-triton.binary+json;json-header-size=";

/// Returns whether a model is a Triton model repository, or a multi-model endpoint's folder of such
/// repositories.
pub(crate) fn is_triton_model(model: &ModelArtifact) -> bool {
    let image = model.program.as_ref().and_then(|it| it.environment.get("COHORT_IMAGE"));
    model.chain.is_none() && image.is_some_and(|it| it.starts_with(python::triton::IMAGE))
}

/// Uses the real Triton image if podman or docker has it or can pull it. Otherwise the plan uses
/// Cohort's own Python server.
pub(crate) async fn select_runtime(exec: &mut ExecPlan) {
    let Some(container) = &exec.container else { return };
    let name = container.image.name.clone();
    if container.environment.get(python::triton::REPLACED_IMAGE_VARIABLE) != Some(&name) {
        return;
    }

    let probe_image = move || {
        let succeeds = |arguments: &[&str]| {
            let run_tool = |tool| Command::new(tool).args(arguments).args(["--", &name]).output();
            ["podman", "docker"].into_iter().flat_map(run_tool).any(|it| it.status.success())
        };
        let is_local = || succeeds(&["image", "inspect"]);

        // Check again after pulling: the `docker` shim from `cluster env --docker` accepts every
        // pull.
        let has_image =
            is_local() || !api::offline::is_offline() && succeeds(&["pull"]) && is_local();
        if !has_image {
            eprintln!(
                "cluster: using Cohort's built-in server instead of {name}, which this host cannot pull"
            );
        }
        has_image
    };

    let has_image = tokio::task::spawn_blocking(probe_image).await.unwrap_or_default();
    if has_image {
        exec.python = None;
    } else {
        exec.container = None;
    }
}

/// Translates request and response headers between Triton's and SageMaker's conventions.
pub(crate) async fn translate_headers(request: Request, next: Next) -> Response {
    if !request.uri().path().starts_with("/v2") {
        return next.run(request).await;
    }

    let (mut head, body) = request.into_parts();
    let content_type = match join_header_values(&head.headers, JSON_LENGTH_HEADER).as_str() {
        "" => "application/json".to_owned(),
        bytes => format!("{BINARY_TYPE_PREFIX}{bytes}"),
    };
    for (name, text) in
        [(header::CONTENT_TYPE, content_type.as_str()), (TRITON_ROUTE_HEADER, head.uri.path())]
    {
        if let Ok(value) = HeaderValue::from_str(text) {
            head.headers.insert(name, value);
        }
    }

    let mut response = next.run(Request::from_parts(head, body)).await;
    let content_type = join_header_values(response.headers(), header::CONTENT_TYPE);
    if let Some(bytes) =
        content_type.strip_prefix(BINARY_TYPE_PREFIX).and_then(|it| it.parse::<u64>().ok())
    {
        response.headers_mut().insert(JSON_LENGTH_HEADER, bytes.into());
    }
    response
}
