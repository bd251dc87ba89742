//! A conversation with the language model of an endpoint. The browser keeps it, and sends all of it for each answer.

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
use maud::{Markup, html};
use serde_json::Value;
use tower::ServiceExt;

use super::ANSWER_BYTES_MAX;
use crate::page::{Page, Problem, Result};
use crate::parts::{path_of, segment};
use crate::visit::Visit;

/// The way to the page, if the endpoint serves a language model.
pub(super) async fn link(visit: &Visit, endpoint: &EndpointRecord) -> Result<Markup> {
    for variant in endpoint.status.all_variants() {
        let found =
            visit.client.record::<Model>(&variant.spec.model.to_string()).await.optional()?;
        let Some(version) = found else { continue };
        let version = model::flat(&version);
        if version.algorithm == "transformer" {
            return Ok(html! { a.button href={ "/chat/" (segment(&endpoint.id)) } { "Chat" } });
        }
    }
    Ok(html! {})
}

/// Calls a route of OpenAI's API as any caller would. Its refusal becomes ours.
async fn call(
    visit: &Visit,
    gateway: Router,
    name: &str,
    (method, route): (Method, &str),
    body: Body,
) -> Result<Body> {
    let name = name.parse::<Name>().map_err(|error| Problem::invalid(error.to_string()))?;
    visit.pass.allow_call(name.as_str(), None).await?;
    let request = Request::builder().method(method).uri(format!("/endpoints/{name}/v1/{route}"));
    let request = request.header(header::CONTENT_TYPE, "application/json").body(body);
    let answer = gateway.oneshot(request.unwrap_or_default()).await;
    let (head, body) = answer.unwrap_or_else(|never| match never {}).into_parts();
    if head.status.is_success() {
        return Ok(body);
    }
    let error = &document(body).await["error"];
    let message = error["message"].as_str().or(error.as_str());
    let message =
        message.map_or_else(|| format!("the endpoint has answered {}", head.status), str::to_owned);
    Err(Problem { status: head.status, message })
}

async fn document(body: Body) -> Value {
    let bytes = to_bytes(body, ANSWER_BYTES_MAX).await.unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

pub(crate) async fn show(
    visit: Visit,
    Extension(gateway): Extension<Router>,
    Path(name): Path<String>,
) -> Result<Page> {
    let list = call(&visit, gateway, &name, (Method::GET, "models"), Body::empty()).await?;
    let list = document(list).await;
    if list["data"][0]["chat"] != true {
        let text =
            format!("the model of `{name}` has no chat template, so it cannot hold a conversation");
        return Err(Problem::invalid(text));
    }
    let all = list["data"].as_array().into_iter().flatten();
    let adapters: Vec<_> = all.filter_map(|model| model["id"].as_str()).collect();
    let body = html! {
        form #chat action={ "/chat/" (segment(&name)) } {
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
                    "Adapter" select name="adapter" { @for one in adapters { option { (one) } } }
                }
                label { "System prompt" textarea name="system" rows="4" {} }
                label { "Temperature" input name="temperature" type="number" min="0" max="2" step="any" placeholder="the model's own"; }
                button name="forget" type="button" { "New conversation" }
            }
        }
    };
    let page = Page {
        actions: html! { a.button href=(path_of(KIND_ENDPOINT, &name)) { "Endpoint" } },
        assets: vec!["chat.css", "chat.js"],
        ..Page::new(format!("Chat with {name}"), body)
    };
    Ok(page.placed("/records/endpoint", ["chat", &name]))
}

/// Passes the events of an answer on as they arrive. If the browser leaves, the replica stops.
pub(crate) async fn answer(
    visit: Visit,
    Extension(gateway): Extension<Router>,
    Path(name): Path<String>,
    body: Body,
) -> Result<Response> {
    let events = call(&visit, gateway, &name, (Method::POST, "chat/completions"), body).await?;
    // Never the endpoint's own type: a program could answer with a page.
    Ok(([(header::CONTENT_TYPE, "text/event-stream")], events).into_response())
}
