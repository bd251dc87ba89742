//! A chat page for an endpoint's language model. The browser holds the conversation and sends all
//! of it with each request.

use api::Name;
use api::records::KIND_ENDPOINT;
use axum::body::{Body, to_bytes};
use axum::extract::{Path, Request};
use axum::http::{Method, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use client::Optional;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::model::{self, Model};
use maud::{Html, html};
use serde_json::Value;
use tower::ServiceExt;

use super::MAX_RESPONSE_BYTES;
use crate::context::RequestContext;
use crate::page::{Page, PageError, Result};
use crate::parts::{encode_segment, record_path};

/// Renders a link to the chat page, if the endpoint serves a language model.
pub(super) async fn chat_link(context: &RequestContext, endpoint: &EndpointRecord) -> Result<Html> {
    for variant in endpoint.status.all_variants() {
        let record =
            context.client.record::<Model>(&variant.spec.model.to_string()).await.optional()?;
        let Some(version) = record else { continue };
        let version = model::to_flat_record(&version);
        if version.algorithm == "transformer" {
            return Ok(
                html! { a.button href={ "/chat/" (encode_segment(&endpoint.id)) } { "Chat" } },
            );
        }
    }
    Ok(html! {})
}

/// Calls an OpenAI-compatible route through the gateway. An error response becomes a console error.
async fn call_openai_route(
    context: &RequestContext,
    gateway: Router,
    name: &str,
    method: Method,
    route: &str,
    body: Body,
) -> Result<Body> {
    let name = name.parse::<Name>().map_err(|error| PageError::invalid(error.to_string()))?;
    context.authorization.authorize_invocation(name.as_str(), None).await?;

    let request = Request::builder().method(method).uri(format!("/endpoints/{name}/v1/{route}"));
    let request = request.header(header::CONTENT_TYPE, "application/json").body(body);
    let response = gateway.oneshot(request.unwrap_or_default()).await;
    let (head, body) = response.unwrap_or_else(|never| match never {}).into_parts();
    if head.status.is_success() {
        return Ok(body);
    }

    let error = &read_json(body).await["error"];
    let message = error["message"].as_str().or(error.as_str());
    let message =
        message.map_or_else(|| format!("the endpoint returned {}", head.status), str::to_owned);
    Err(PageError { status: head.status, message })
}

async fn read_json(body: Body) -> Value {
    let bytes = to_bytes(body, MAX_RESPONSE_BYTES).await.unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

pub(crate) async fn show(
    context: RequestContext,
    Extension(gateway): Extension<Router>,
    Path(name): Path<String>,
) -> Result<Page> {
    let model_list =
        call_openai_route(&context, gateway, &name, Method::GET, "models", Body::empty()).await?;
    let model_list = read_json(model_list).await;
    if model_list["data"][0]["chat"] != true {
        let message =
            format!("the model of `{name}` has no chat template, so it cannot hold a conversation");
        return Err(PageError::invalid(message));
    }

    let models = model_list["data"].as_array().into_iter().flatten();
    let adapters: Vec<_> = models.filter_map(|model| model["id"].as_str()).collect();
    let body = html! {
        form #chat action={ "/chat/" (encode_segment(&name)) } {
            .card {
                #turns role="log" aria-label="Conversation" tabindex="0" {}
                p.notice.error #chat-error role="alert" hidden {}
                .row {
                    textarea.grow name="message" rows="2" aria-label="Message" autofocus
                        placeholder="Enter sends the message, and Shift+Enter starts a new line" {}
                    button.primary name="send" { "Send" }
                    button name="stop" type="button" hidden { "Stop" }
                }
            }
            .card {
                label hidden[adapters.len() < 2] {
                    "Adapter" select name="adapter" { @for adapter in adapters { option { (adapter) } } }
                }
                label { "System prompt" textarea name="system" rows="4" {} }
                label { "Temperature" input name="temperature" type="number" min="0" max="2" step="any" placeholder="model default"; }
                button name="forget" type="button" { "New conversation" }
            }
        }
    };

    let page = Page {
        actions: html! { a.button href=(record_path(KIND_ENDPOINT, &name)) { "Endpoint" } },
        assets: vec!["chat.css", "chat.js"],
        ..Page::new(format!("Chat with {name}"), body)
    };
    Ok(page.with_section_and_command("/records/endpoint", ["chat", &name]))
}

/// Streams a completion's events as they arrive. If the browser disconnects, the replica stops
/// generating.
pub(crate) async fn stream_completion(
    context: RequestContext,
    Extension(gateway): Extension<Router>,
    Path(name): Path<String>,
    body: Body,
) -> Result<Response> {
    let events =
        call_openai_route(&context, gateway, &name, Method::POST, "chat/completions", body).await?;
    // Never forward the endpoint's content type, because user code could respond with an HTML page.
    Ok(([(header::CONTENT_TYPE, "text/event-stream")], events).into_response())
}
