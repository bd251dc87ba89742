//! The address of an endpoint, and a `curl` line with a request that fits its model.
//!
//! Only a replica knows the columns of every kind of model, and asking wakes an idle endpoint. So the page itself does not
//! ask: its script fetches it once with `?example=1`, while a replica is ready or when the user wants it.

use std::time::Duration;

use api::spec::model::TARGET_CONTAINER;
use api::spec::serving::TARGET_MODEL;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use client::Optional;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::model::{self, Model};
use maud::{Markup, html};
use serde_json::{Value, json};
use tower::ServiceExt;

use super::ANSWER_BYTES_MAX;
use crate::page::{Result, quoted};
use crate::parts::{self, segment};
use crate::trained::Trained;
use crate::visit::Visit;

/// The field of the address with which the page asks a replica.
pub(super) const ASKS: &str = "example";
const LAYOUT_WAIT: Duration = Duration::from_secs(60);
const JSON: &str = "application/json";
const ANY_FILE: &str =
    "Put your request in `request.json`, or name another file and its content type.";

/// What is sent. As for `curl`, a body that begins with `@` names a file.
struct Example {
    content_type: &'static str,
    body: String,
    note: String,
}

impl Example {
    fn new(content_type: &'static str, body: &str, note: &str) -> Self {
        Self { content_type, body: body.to_owned(), note: note.to_owned() }
    }

    fn unknown(why: &str) -> Self {
        Self::new(JSON, "@request.json", format!("{why} {ANY_FILE}").trim_start())
    }
}

/// `is_ready`: whether a replica runs, so that asking starts none.
pub(super) async fn section(
    visit: &Visit,
    endpoint: &EndpointRecord,
    is_ready: bool,
) -> Result<Markup> {
    let Some(variant) = endpoint.status.all_variants().next() else { return Ok(html! {}) };
    let (id, serving) = (variant.spec.model.to_string(), &variant.spec.serving);
    let record = visit.client.record::<Model>(&id).await.optional()?;
    // Only a tag names the algorithm of a library.
    let library = record.as_ref().and_then(|it| it.tags.get("algorithm")).cloned();
    let version = record.map(|it| model::flat(&it));
    let own = version.as_ref().map(|it| it.algorithm.as_str()).filter(|it| !it.is_empty());
    let mut headers = Vec::new();
    if let Some(fact) = version.as_ref().map(|it| &it.fact) {
        let first =
            fact.chain.as_ref().filter(|it| it.is_direct).and_then(|it| it.containers.first());
        headers.extend(first.map(|it| format!("{TARGET_CONTAINER}: {}", it.name)));
        headers.extend(fact.places().next().map(|_| format!("{TARGET_MODEL}: MODEL.tar.gz")));
    }
    let trained = match &version {
        Some(version) => Trained::read(visit, &version.fact.key).await,
        None => None,
    };
    let raw = trained.and_then(|it| it.request());
    let known = match own.or(library.as_deref()).unwrap_or_default() {
        "transformer" => {
            Some(Example::new(JSON, r#"{"prompt": "Once upon a time", "max_tokens": 32}"#, ""))
        }
        "blazingtext" => Some(Example::new(JSON, r#"{"instances": ["text"]}"#, "")),
        "ipinsights" => Some(Example::new("text/csv", "user,192.0.2.1", "")),
        "forecasting-deepar" => Some(Example::new(
            JSON,
            r#"{"instances": [{"start": "2024-01-01", "target": [4, 10, 6, 7]}]}"#,
            "Send the history of each series, with `cat` and `dynamic_feat` if the training data had them.",
        )),
        "object2vec" => {
            Some(Example::new(JSON, r#"{"instances": [{"in0": [1], "in1": [1]}]}"#, ""))
        }
        "seq2seq" => Some(Example::new(JSON, r#"{"instances": [{"data": "text"}]}"#, "")),
        "image-classification" | "object-detection" | "semantic-segmentation" => Some(
            Example::new("image/png", "@image.png", "Name your own image in place of `image.png`."),
        ),
        _ if !headers.is_empty() => {
            Some(Example::unknown("Each request names the model or container that answers it."))
        }
        _ if !serving.features.is_empty() => {
            Some(Example::unknown("A request has the ids whose features the endpoint looks up."))
        }
        _ if raw.is_some() => raw.map(|body| {
            Example::new(JSON, &body, "This is a row of the table on which the model was trained.")
        }),
        _ if !visit.may_change(api::records::KIND_ENDPOINT, &endpoint.id) => {
            Some(Example::unknown(""))
        }
        _ if visit.query.get(ASKS).is_some() => Some(ask(visit, &endpoint.id).await),
        _ => None,
    };
    let can_ask = known.is_none();
    let example = known.unwrap_or_else(|| Example::unknown(""));
    let options = &visit.options;
    let route = if serving.asynchronous.is_some() { "async-invocations" } else { "invocations" };
    let url = format!(
        "{}://{}/endpoints/{}/{route}",
        options.scheme(),
        visit.host,
        segment(&endpoint.id)
    );
    let needs_key = options.is_encrypted || visit.pass.rights().are_roles_on;
    let body = Some(&example.body).filter(|it| !it.starts_with('@'));
    Ok(html! {
        section.card #call data-ready[is_ready] {
            h2 { "Address" }
            .copied { code #address { (url) } button.quiet type="button" data-copy { "Copy" } }
            // A live update keeps the example until the endpoint has another model.
            div id={ "example-" (id) } data-keep data-body=[body] {
                .copied {
                    pre #curl tabindex="0" { (curl(&url, &headers, needs_key, &example)) }
                    button.quiet type="button" data-copy { "Copy" }
                }
                p.muted {
                    (parts::sentence(&example.note))
                    @if serving.asynchronous.is_some() { " " (parts::sentence("The answer has an `id`. Add `/ID` to the address to get the result.")) }
                    @if needs_key { " " (parts::sentence("Set `KEY` to a key from `cluster key create`, or to the cluster's token.")) }
                    @if options.is_encrypted { " " (parts::sentence("If `curl` does not trust the cluster, add `--cacert` with its `ca.pem`.")) }
                    @if can_ask { " " a #ask href={ "?" (ASKS) "=1" } { "Ask the model for its columns" } " (this wakes an idle endpoint)." }
                }
            }
        }
    })
}

async fn ask(visit: &Visit, name: &str) -> Example {
    match layout(visit, name).await {
        Ok(layout) => match row(&layout) {
            Some(body) => Example::new(
                JSON,
                &body,
                "These are the columns that the model needs. The values are placeholders.",
            ),
            None => Example::unknown("The model does not say which columns it needs."),
        },
        Err(why) => {
            Example::unknown(&format!("The model could not be asked for its columns: {why}."))
        }
    }
}

/// What `GET /layout` answers; `null` if the model has none.
async fn layout(visit: &Visit, name: &str) -> Result<Value, String> {
    visit.pass.allow_call(name, None).await.map_err(|refused| refused.message)?;
    let gateway = visit.gateway.clone().ok_or("this port does not serve endpoints")?;
    let request = Request::get(format!("/endpoints/{}/layout", segment(name))).body(Body::empty());
    let answer =
        tokio::time::timeout(LAYOUT_WAIT, gateway.oneshot(request.unwrap_or_default())).await;
    let answer =
        answer.map_err(|_| "no replica answered in time")?.unwrap_or_else(|never| match never {});
    if answer.status() == axum::http::StatusCode::NOT_FOUND {
        return Ok(Value::Null);
    }
    if !answer.status().is_success() {
        return Err(format!("the endpoint answered {}", answer.status()));
    }
    let bytes =
        to_bytes(answer.into_body(), ANSWER_BYTES_MAX).await.map_err(|error| error.to_string())?;
    serde_json::from_slice(&bytes).map_err(|error| error.to_string())
}

/// A request with one row of the needed columns, in their order. A user's server can answer anything as its layout.
fn row(layout: &Value) -> Option<String> {
    let (columns, needed) = (layout["layout"]["columns"].as_array()?, layout["needed"].as_array()?);
    let is_named = layout["layout"]["has_header"] != false;
    let cell = |index: &Value| {
        let column = columns.get(usize::try_from(index.as_u64()?).ok()?)?;
        let value = match (column["categories"][0].as_str(), column["type"].as_str()) {
            (Some(category), _) => json!(category),
            (_, Some("integer" | "number")) => json!(1),
            (_, Some("boolean")) => json!(true),
            (_, Some("date")) => json!("2024-01-31"),
            (_, Some("timestamp")) => json!("2024-01-31T12:00:00"),
            _ => json!("text"),
        };
        let name = json!(column["name"].as_str()?);
        Some(if is_named { format!("{name}: {value}") } else { value.to_string() })
    };
    let cells = needed.iter().map(cell).collect::<Option<Vec<_>>>()?.join(", ");
    let (open, close) = if is_named { ('{', '}') } else { ('[', ']') };
    (!needed.is_empty()).then(|| format!(r#"{{"instances": [{open}{cells}{close}]}}"#))
}

/// Only `$KEY` means something to a shell.
fn curl(url: &str, headers: &[String], needs_key: bool, example: &Example) -> String {
    let mut words = vec!["curl".to_owned(), quoted(url)];
    words.extend(needs_key.then(|| r#"-H "Authorization: Bearer $KEY""#.to_owned()));
    let content_type = format!("content-type: {}", example.content_type);
    words.extend(headers.iter().chain([&content_type]).map(|it| format!("-H {}", quoted(it))));
    words.push(format!("--data-binary {}", quoted(&example.body)));
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_has_the_needed_columns_in_their_order() {
        let columns = json!([
            {"name": "y", "type": "number"}, {"name": "town", "type": "text", "categories": ["Rome", "Oslo"]},
            {"name": "age", "type": "integer", "categories": null},
        ]);
        let of = |has_header: bool, needed: &[u64]| {
            row(
                &json!({"layout": {"has_header": has_header, "columns": columns}, "needed": needed}),
            )
        };
        assert_eq!(
            of(true, &[1, 2]).as_deref(),
            Some(r#"{"instances": [{"town": "Rome", "age": 1}]}"#)
        );
        assert_eq!(of(false, &[1, 2]).as_deref(), Some(r#"{"instances": [["Rome", 1]]}"#));
        assert_eq!([of(true, &[3]), of(true, &[]), row(&Value::Null)], [None, None, None]);
    }

    #[test]
    fn names_of_columns_stay_text_for_a_shell() {
        let name = "it's \"$(a)\" `b` \\ !c\n<d> größe";
        let body =
            row(&json!({"layout": {"columns": [{"name": name, "type": "number"}]}, "needed": [0]}));
        let line =
            curl("http://localhost/a", &[], false, &Example::new(JSON, &body.expect("a row"), ""));
        let words = shlex::split(&line).expect("words");
        assert_eq!(words.len(), 6, "{line}");
        let sent: Value = serde_json::from_str(&words[5]).expect("JSON");
        assert_eq!(sent, json!({"instances": [{name: 1}]}));
    }
}
