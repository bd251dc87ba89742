//! Shows an endpoint's URL and a `curl` command with an example request for its model.
//!
//! In general, only a running replica knows a model's input columns (its *layout*). Querying a
//! replica wakes an idle endpoint, so the page does not do so by default. The page's script
//! refetches it once with `?example=1`, when a replica is ready or the user asks for the columns.

use std::time::Duration;

use api::spec::model::TARGET_CONTAINER_HEADER;
use api::spec::serving::TARGET_MODEL_HEADER;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use client::Optional;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::model::{self, Model};
use maud::{Html, html};
use serde_json::{Value, json};
use tower::ServiceExt;

use super::MAX_RESPONSE_BYTES;
use crate::automl_result::AutoMlResult;
use crate::context::RequestContext;
use crate::page::{Result, shell_quote};
use crate::parts::{self, encode_segment};

/// The query parameter that makes the page fetch the input columns from a replica.
pub(super) const EXAMPLE_PARAMETER: &str = "example";
const LAYOUT_TIMEOUT: Duration = Duration::from_secs(60);
const JSON: &str = "application/json";
const GENERIC_REQUEST_NOTE: &str =
    "Put your request in `request.json`, or specify another file and its content type.";

/// An example request. As in `curl`, a body that starts with `@` refers to a file.
struct ExampleRequest {
    content_type: &'static str,
    body: String,
    note: String,
}

impl ExampleRequest {
    fn new(content_type: &'static str, body: &str, note: &str) -> Self {
        Self { content_type, body: body.to_owned(), note: note.to_owned() }
    }

    fn generic(reason: &str) -> Self {
        Self::new(JSON, "@request.json", format!("{reason} {GENERIC_REQUEST_NOTE}").trim_start())
    }
}

/// Renders the section. `is_ready` means that a replica is running, so a query would not start one.
pub(super) async fn section(
    context: &RequestContext,
    endpoint: &EndpointRecord,
    is_ready: bool,
) -> Result<Html> {
    let Some(variant) = endpoint.status.all_variants().next() else { return Ok(html! {}) };
    let id = variant.spec.model.to_string();
    let serving = &variant.spec.serving;
    let record = context.client.record::<Model>(&id).await.optional()?;
    // An algorithm from an external library is recorded only in a tag.
    let library_algorithm = record.as_ref().and_then(|it| it.tags.get("algorithm")).cloned();
    let version = record.map(|it| model::to_flat_record(&it));
    let builtin_algorithm =
        version.as_ref().map(|it| it.algorithm.as_str()).filter(|it| !it.is_empty());

    let mut headers = Vec::new();
    if let Some(artifact) = version.as_ref().map(|it| &it.fact) {
        let first_container =
            artifact.chain.as_ref().filter(|it| it.is_direct).and_then(|it| it.containers.first());
        headers.extend(first_container.map(|it| format!("{TARGET_CONTAINER_HEADER}: {}", it.name)));
        headers.extend(
            artifact
                .multi_model_uris()
                .next()
                .map(|_| format!("{TARGET_MODEL_HEADER}: MODEL.tar.gz")),
        );
    }

    let training_report = match &version {
        Some(version) => AutoMlResult::read(context, &version.fact.key).await,
        None => None,
    };
    let sample_request = training_report.as_ref().and_then(AutoMlResult::example_request);
    let classes = training_report.as_ref().and_then(AutoMlResult::classes_as_json);

    let known_example = match builtin_algorithm.or(library_algorithm.as_deref()).unwrap_or_default()
    {
        "transformer" => Some(ExampleRequest::new(
            JSON,
            r#"{"prompt": "Once upon a time", "max_tokens": 32}"#,
            "",
        )),
        "blazingtext" => Some(ExampleRequest::new(JSON, r#"{"instances": ["text"]}"#, "")),
        "ipinsights" => Some(ExampleRequest::new("text/csv", "user,192.0.2.1", "")),
        "forecasting-deepar" => Some(ExampleRequest::new(
            JSON,
            r#"{"instances": [{"start": "2024-01-01", "target": [4, 10, 6, 7]}]}"#,
            "Send the history of each series, with `cat` and `dynamic_feat` if the training data had them.",
        )),
        "object2vec" => {
            Some(ExampleRequest::new(JSON, r#"{"instances": [{"in0": [1], "in1": [1]}]}"#, ""))
        }
        "seq2seq" => Some(ExampleRequest::new(JSON, r#"{"instances": [{"data": "text"}]}"#, "")),
        "image-classification" | "object-detection" | "semantic-segmentation" => {
            Some(ExampleRequest::new(
                "image/png",
                "@image.png",
                "Replace `image.png` with your own image.",
            ))
        }
        _ if !headers.is_empty() => {
            Some(ExampleRequest::generic("Each request specifies its target model or container."))
        }
        _ if !serving.features.is_empty() => Some(ExampleRequest::generic(
            "A request contains the ids whose features the endpoint looks up.",
        )),
        _ if sample_request.is_some() => sample_request.map(|body| {
            ExampleRequest::new(JSON, &body, "This is a row from the model's training data.")
        }),
        _ if !context.may_change(api::records::KIND_ENDPOINT, &endpoint.id) => {
            Some(ExampleRequest::generic(""))
        }
        _ if context.query.get(EXAMPLE_PARAMETER).is_some() => {
            Some(example_from_layout(context, &endpoint.id).await)
        }
        _ => None,
    };

    let can_query_model = known_example.is_none();
    let example = known_example.unwrap_or_else(|| ExampleRequest::generic(""));

    let options = &context.options;
    let route = if serving.asynchronous.is_some() { "async-invocations" } else { "invocations" };
    let url = format!(
        "{}://{}/endpoints/{}/{route}",
        options.scheme(),
        context.host,
        encode_segment(&endpoint.id)
    );
    let needs_key = options.is_encrypted || context.authorization.permissions().are_roles_on;
    let body = Some(&example.body).filter(|it| !it.starts_with('@'));

    Ok(html! {
        section.card #call data-ready[is_ready] {
            h2 { "Address" }
            .copied { code #address { (url) } button.quiet type="button" data-copy { "Copy" } }
            // Live updates preserve the example until the endpoint's model changes.
            div id={ "example-" (id) } data-keep data-body=[body] data-classes=[classes] {
                .copied {
                    pre #curl tabindex="0" { (curl_command(&url, &headers, needs_key, &example)) }
                    button.quiet type="button" data-copy { "Copy" }
                }
                p.muted {
                    (parts::render_message(&example.note))
                    @if serving.asynchronous.is_some() { " " (parts::render_message("The response has an `id`. Add `/ID` to the URL to get the result.")) }
                    @if needs_key { " " (parts::render_message("Set `KEY` to a key from `cluster key create`, or to the cluster's token.")) }
                    @if options.is_encrypted { " " (parts::render_message("If `curl` does not trust the cluster, add `--cacert` with its `ca.pem`.")) }
                    @if can_query_model { " " a #ask href={ "?" (EXAMPLE_PARAMETER) "=1" } { "Fetch the model's columns" } " (this wakes an idle endpoint)." }
                }
            }
        }
    })
}

async fn example_from_layout(context: &RequestContext, name: &str) -> ExampleRequest {
    match fetch_layout(context, name).await {
        Ok(layout) => match example_body(&layout) {
            Some(body) => ExampleRequest::new(
                JSON,
                &body,
                "These are the columns that the model needs. The values are placeholders.",
            ),
            None => ExampleRequest::generic("The model does not say which columns it needs."),
        },
        Err(reason) => {
            ExampleRequest::generic(&format!("Could not fetch the model's columns: {reason}."))
        }
    }
}

/// Returns the response to `GET /layout`, or `null` if the model has no layout.
async fn fetch_layout(context: &RequestContext, name: &str) -> Result<Value, String> {
    context
        .authorization
        .authorize_invocation(name, None)
        .await
        .map_err(|rejection| rejection.message)?;
    let gateway = context.gateway.clone().ok_or("this port does not serve endpoints")?;

    let request =
        Request::get(format!("/endpoints/{}/layout", encode_segment(name))).body(Body::empty());
    let response =
        tokio::time::timeout(LAYOUT_TIMEOUT, gateway.oneshot(request.unwrap_or_default())).await;
    let response = response
        .map_err(|_| "no replica responded in time")?
        .unwrap_or_else(|never| match never {});

    if response.status() == axum::http::StatusCode::NOT_FOUND {
        return Ok(Value::Null);
    }
    if !response.status().is_success() {
        return Err(format!("the endpoint returned {}", response.status()));
    }

    let bytes = to_bytes(response.into_body(), MAX_RESPONSE_BYTES)
        .await
        .map_err(|error| error.to_string())?;
    serde_json::from_slice(&bytes).map_err(|error| error.to_string())
}

/// Builds a request with one row of the required columns, in order. The layout is untrusted,
/// because a user's server can return anything.
fn example_body(layout: &Value) -> Option<String> {
    let columns = layout["layout"]["columns"].as_array()?;
    let required_columns = layout["needed"].as_array()?;
    let has_column_names = layout["layout"]["has_header"] != false;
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
        Some(if has_column_names { format!("{name}: {value}") } else { value.to_string() })
    };

    let cells = required_columns.iter().map(cell).collect::<Option<Vec<_>>>()?.join(", ");
    let (open, close) = if has_column_names { ('{', '}') } else { ('[', ']') };
    (!required_columns.is_empty()).then(|| format!(r#"{{"instances": [{open}{cells}{close}]}}"#))
}

/// Builds the command, quoted so that the shell expands only `$KEY`.
fn curl_command(
    url: &str,
    headers: &[String],
    needs_key: bool,
    example: &ExampleRequest,
) -> String {
    let mut words = vec!["curl".to_owned(), shell_quote(url)];
    words.extend(needs_key.then(|| r#"-H "Authorization: Bearer $KEY""#.to_owned()));
    let content_type = format!("content-type: {}", example.content_type);
    words.extend(headers.iter().chain([&content_type]).map(|it| format!("-H {}", shell_quote(it))));
    words.push(format!("--data-binary {}", shell_quote(&example.body)));
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_has_the_required_columns_in_order() {
        let columns = json!([
            {"name": "y", "type": "number"}, {"name": "town", "type": "text", "categories": ["Rome", "Oslo"]},
            {"name": "age", "type": "integer", "categories": null},
        ]);
        let body_for = |has_header: bool, required_columns: &[u64]| {
            example_body(
                &json!({"layout": {"has_header": has_header, "columns": columns}, "needed": required_columns}),
            )
        };

        assert_eq!(
            body_for(true, &[1, 2]).as_deref(),
            Some(r#"{"instances": [{"town": "Rome", "age": 1}]}"#)
        );
        assert_eq!(body_for(false, &[1, 2]).as_deref(), Some(r#"{"instances": [["Rome", 1]]}"#));
        assert_eq!(
            [body_for(true, &[3]), body_for(true, &[]), example_body(&Value::Null)],
            [None, None, None]
        );
    }

    #[test]
    fn column_names_are_shell_escaped() {
        let name = "it's \"$(a)\" `b` \\ !c\n<d> größe";
        let body = example_body(
            &json!({"layout": {"columns": [{"name": name, "type": "number"}]}, "needed": [0]}),
        );
        let line = curl_command(
            "http://localhost/a",
            &[],
            false,
            &ExampleRequest::new(JSON, &body.expect("a row"), ""),
        );

        let words = shlex::split(&line).expect("words");
        assert_eq!(words.len(), 6, "{line}");
        let sent_body: Value = serde_json::from_str(&words[5]).expect("JSON");
        assert_eq!(sent_body, json!({"instances": [{name: 1}]}));
    }
}
