//! Triton's routes below `/v2`. Their requests become those of SageMaker's image, whose content type says where the JSON
//! ends. So a captured request, or one that tests the next model, is complete without Triton's own header.

use std::process::Command;

use api::exec::ExecPlan;
use api::protocol::events::ModelFact;
use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue, header};
use axum::middleware::Next;
use axum::response::Response;

use crate::container::header_text;

/// The path at which a request has arrived, for the handler.
pub(crate) const ROUTE: HeaderName = HeaderName::from_static("x-cohort-triton-route");
const JSON_BYTES: HeaderName = HeaderName::from_static("inference-header-content-length");
const BINARY: &str = "application/vnd.sagemaker-triton.binary+json;json-header-size=";

/// Whether a model is a repository of Triton, or stands for many of them.
pub(crate) fn is_served(fact: &ModelFact) -> bool {
    let image = fact.program.as_ref().and_then(|it| it.environment.get("COHORT_IMAGE"));
    fact.chain.is_none() && image.is_some_and(|it| it.starts_with(python::triton::IMAGE))
}

/// Leaves Triton's real image in a plan if podman or docker have it or can pull it, and else the packages of our own server.
pub(crate) async fn choose(exec: &mut ExecPlan) {
    let Some(container) = &exec.container else { return };
    let name = container.image.name.clone();
    if container.environment.get(python::triton::REPLACED_VARIABLE) != Some(&name) {
        return;
    }

    let find = move || {
        let works = |words: &[&str]| {
            let ended = |tool| Command::new(tool).args(words).args(["--", &name]).output();
            ["podman", "docker"].into_iter().flat_map(ended).any(|it| it.status.success())
        };
        let is_here = || works(&["image", "inspect"]);
        // The `docker` of `cluster env --docker` accepts every pull.
        let is_real = is_here() || !api::outside::is_offline() && works(&["pull"]) && is_here();
        if !is_real {
            eprintln!("cluster: Cohort's own server replaces {name}, which this host cannot get");
        }
        is_real
    };
    let is_real = tokio::task::spawn_blocking(find).await.unwrap_or_default();
    if is_real {
        exec.python = None;
    } else {
        exec.container = None;
    }
}

/// Middleware that translates the headers of a request and its answer.
pub(crate) async fn translate(request: Request, next: Next) -> Response {
    if !request.uri().path().starts_with("/v2") {
        return next.run(request).await;
    }
    let (mut head, body) = request.into_parts();
    let kind = match header_text(&head.headers, JSON_BYTES).as_str() {
        "" => "application/json".to_owned(),
        bytes => format!("{BINARY}{bytes}"),
    };
    for (name, text) in [(header::CONTENT_TYPE, kind.as_str()), (ROUTE, head.uri.path())] {
        if let Ok(value) = HeaderValue::from_str(text) {
            head.headers.insert(name, value);
        }
    }
    let mut response = next.run(Request::from_parts(head, body)).await;
    let kind = header_text(response.headers(), header::CONTENT_TYPE);
    if let Some(bytes) = kind.strip_prefix(BINARY).and_then(|it| it.parse::<u64>().ok()) {
        response.headers_mut().insert(JSON_BYTES, bytes.into());
    }
    response
}
