//! Finds the operation and the members of an HTTP request, in each of AWS's protocols.

use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use serde_json::{Map, Value};

use super::table::{Entry, SERVICES};
use crate::context::ApiContext;
use crate::error::{ApiError, Result};

/// The services whose requests are forms, with the operation in the field `Action`.
const FORM_SERVICES: [&str; 3] = ["iam", "sns", "sts"];
/// The services whose requests are reviewed after they have been decoded and validated.
const DECODED_SERVICES: [&str; 2] = [super::SAGEMAKER, "cloudwatch"];

/// Checks a request as [`super::review`] does. A malformed request is left for its handler to reject.
pub(crate) fn review_http_request(
    api: &ApiContext,
    signing_name: &str,
    head: &Parts,
    body: &[u8],
) -> Result<ApiContext> {
    let services = SERVICES.iter().filter(|service| {
        service.signing_name == signing_name && !DECODED_SERVICES.contains(&service.name)
    });

    for service in services {
        if FORM_SERVICES.contains(&service.name) {
            let (operation, request) = parse_form(body);
            return super::review(api, service.name, &operation, &request);
        }

        let target = header_text(head, "x-amz-target").and_then(|it| it.rsplit('.').next());
        let is_addressed = |(name, entry): &(&String, &Entry)| {
            target == Some(name) || entry.route.as_ref().is_some_and(|it| matches_route(it, head))
        };
        if let Some((operation, entry)) = service.table().operations.iter().find(is_addressed) {
            return super::review(api, service.name, operation, &json_members(entry, head, body));
        }
    }
    Ok(api.clone())
}

/// Formats an error of [`review_http_request`] in the service's protocol.
pub(crate) fn refusal_response(signing_name: &str, error: ApiError) -> Response {
    match FORM_SERVICES.contains(&signing_name) {
        true => crate::topics::xml_error("ValidationError", &error.message),
        false => error.into_response(),
    }
}

fn header_text<'a>(head: &'a Parts, name: &str) -> Option<&'a str> {
    head.headers.get(name)?.to_str().ok()
}

fn matches_route(route: &str, head: &Parts) -> bool {
    let Some((method, pattern)) = route.split_once(' ') else { return false };
    let expected = pattern.trim_matches('/').split('/');
    let actual = head.uri.path().trim_matches('/').split('/');

    head.method == method
        && expected.clone().count() == actual.clone().count()
        && expected.zip(actual).all(|(expected, actual)| expected == "*" || expected == actual)
}

/// Returns the members in the body and the headers. Those in a path or a query are all applied or
/// harmless.
fn json_members(entry: &Entry, head: &Parts, body: &[u8]) -> Value {
    let mut members: Map<String, Value> = match entry.has_payload {
        true => Map::new(),
        false => serde_json::from_slice(body).unwrap_or_default(),
    };

    for (member, header) in &entry.headers {
        members.extend(header_text(head, header).map(|text| (member.clone(), text.into())));
    }
    members.into()
}

/// Returns a form's operation and top-level members. A field such as `Tags.member.1.Key` counts as
/// a value of `Tags`.
fn parse_form(body: &[u8]) -> (String, Value) {
    let mut operation = String::new();
    let mut members = Map::new();
    for (field, text) in form_urlencoded::parse(body) {
        let member = field.split('.').next().unwrap_or_default();
        match member {
            "Action" => operation = text.into_owned(),
            "Version" => {}
            _ if text.is_empty() || text == "false" => {}
            _ => drop(members.insert(member.to_owned(), text.into_owned().into())),
        }
    }
    (operation, members.into())
}
