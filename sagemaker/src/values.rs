//! Members of requests and answers.

use api::Name;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Map, Value, json};

use crate::error::ApiError;

/// A member of a request that is a text; empty if it is absent.
pub(crate) fn text<'a>(request: &'a Value, name: &str) -> &'a str {
    request[name].as_str().unwrap_or_default()
}

/// A time in milliseconds as the API writes it.
pub(crate) fn seconds(time_ms: u64) -> Value {
    (time_ms as f64 / 1e3).into()
}

/// The name of something in the cluster. Those of SageMaker can have capitals.
pub(crate) fn name_of(name: &str) -> Result<Name, ApiError> {
    let name = name.to_lowercase().parse::<Name>();
    name.map_err(|error| ApiError::validation(error.to_string()))
}

/// One page of a list, filtered and sorted as the request wants it. `kind`: such as `TrainingJob`, whose members are
/// `TrainingJobName` and, if it has one, `TrainingJobStatus`. `member`: the name of the list in the answer.
pub(crate) fn page(
    request: &Value,
    kind: &str,
    member: &str,
    mut all: Vec<Map<String, Value>>,
) -> Result<Value, ApiError> {
    let (name, status) = (format!("{kind}Name"), format!("{kind}Status"));
    let of = |one: &Map<String, Value>, member: &str| {
        one.get(member).and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    let time = |one: &Map<String, Value>, member: &str| {
        one.get(member).and_then(Value::as_f64).unwrap_or_default()
    };
    let limit = |name: &str| request[name].as_f64();
    all.retain(|one| {
        let state = text(request, "StatusEquals");
        let is_in_time = ["CreationTime", "LastModifiedTime"].iter().all(|member| {
            let time = time(one, member);
            limit(&format!("{member}After")).is_none_or(|after| time > after)
                && limit(&format!("{member}Before")).is_none_or(|before| time < before)
        });
        of(one, &name).contains(text(request, "NameContains"))
            && (state.is_empty() || of(one, &status) == state)
            && is_in_time
            // No job has a warm pool or a training plan.
            && request["WarmPoolStatusEquals"].is_null() && request["TrainingPlanArnEquals"].is_null()
    });
    let keyed = all.into_iter().map(|one| {
        let first = match text(request, "SortBy") {
            "Name" => String::new(),
            "Status" => of(&one, &status),
            _ => format!("{:020.3}", time(&one, "CreationTime")),
        };
        (format!("{first} {}", of(&one, &name)), one.into())
    });
    // By default, jobs begin with the oldest, and everything else with the newest.
    let is_ascending =
        request["SortOrder"].as_str().map_or(kind.ends_with("Job"), |it| it == "Ascending");
    cut(request, member, keyed.collect(), is_ascending, 10)
}

/// One page of a list that is sorted by unique keys. The token contains the last key, so that nothing is skipped or
/// repeated if the list changes between two pages. `count`: the length of a page unless the request names one.
pub(crate) fn cut(
    request: &Value,
    member: &str,
    mut all: Vec<(String, Value)>,
    is_ascending: bool,
    count: u64,
) -> Result<Value, ApiError> {
    let order = |a: &str, b: &str| if is_ascending { a.cmp(b) } else { b.cmp(a) };
    if let Some(token) = request["NextToken"].as_str().filter(|token| !token.is_empty()) {
        let last =
            serde_json::from_slice::<String>(&BASE64_STANDARD.decode(token).unwrap_or_default());
        let last = last.map_err(|_| ApiError::validation("The pagination token is not valid."))?;
        all.retain(|(key, _)| order(key, &last).is_gt());
    }
    all.sort_by(|a, b| order(&a.0, &b.0));
    let count = request["MaxResults"].as_u64().unwrap_or(count).max(1) as usize;
    let page: Vec<&Value> = all.iter().take(count).map(|(_, one)| one).collect();
    let mut reply = json!({ member: page });
    if all.len() > count {
        reply["NextToken"] = BASE64_STANDARD.encode(json!(all[count - 1].0).to_string()).into();
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_order_is_that_of_the_service_model() {
        for (kind, first) in [
            ("TrainingJob", 1),
            ("ProcessingJob", 1),
            ("Model", 2),
            ("EndpointConfig", 2),
            ("Endpoint", 2),
        ] {
            let one = |time| json!({ "CreationTime": time }).as_object().cloned();
            let all: Vec<_> = [1, 2].into_iter().filter_map(one).collect();
            for (order, first) in [(None, first), (Some("Ascending"), 1), (Some("Descending"), 2)] {
                let found = page(&json!({ "SortOrder": order }), kind, "All", all.clone());
                assert_eq!(found.expect("a page")["All"][0]["CreationTime"], first, "{kind}");
            }
        }
    }

    #[test]
    fn nothing_is_skipped_if_each_page_is_deleted() {
        let model = |name| json!({ "ModelName": name, "CreationTime": 1 }).as_object().cloned();
        let mut all: Vec<_> = ["a", "b", "c"].into_iter().filter_map(model).collect();
        let mut request = json!({ "MaxResults": 1 });
        while !all.is_empty() {
            let found = page(&request, "Model", "Models", all.clone()).expect("a page");
            assert_eq!(found["Models"], json!([all.pop()]));
            request["NextToken"] = found["NextToken"].clone();
        }
        assert!(request["NextToken"].is_null());
    }
}
