//! Implements tagging for every resource that has an ARN. Tags are stored on the resource's cluster
//! record.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::context::OperationCall;
use crate::error::{ApiError, Result};
use crate::experiments::reserved;
use crate::values::{self, get_str};

/// The limit per resource on AWS.
const MAX_TAGS: usize = 50;
/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 3] = ["AddTags", "DeleteTags", "ListTags"];

pub(crate) async fn handle_operation(
    OperationCall { api, caller, operation, request }: OperationCall<'_>,
) -> Result<Value> {
    let (arn_type, name) = parse_arn(get_str(request, "ResourceArn"))?;
    let not_found =
        || ApiError::validation(format!("Requested resource not found: {arn_type}/{name}"));
    let lookup = crate::tagged(api, caller, arn_type, name).await;
    let lookup = lookup.map_err(|error| if error.is_temporary() { error } else { not_found() })?;
    let (record_kind, id, mut tags) = lookup.ok_or_else(not_found)?;
    tags.retain(|key, _| !reserved::is_reserved_tag(key));

    match operation {
        "AddTags" => {
            let new_tags = values::parse_tags(request);
            if tags.len() + new_tags.keys().filter(|key| !tags.contains_key(*key)).count()
                > MAX_TAGS
            {
                let message = format!("A resource can have at most {MAX_TAGS} tags.");
                return Err(ApiError::validation(message));
            }
            tags = api.client.tag(record_kind, &id, new_tags, Vec::new()).await?.tags;
        }
        "DeleteTags" => {
            let keys = serde_json::from_value(request["TagKeys"].clone()).unwrap_or_default();
            api.client.tag(record_kind, &id, BTreeMap::new(), keys).await?;
            return Ok(json!({}));
        }
        _ => {
            let entries = values::array_items(&to_json(&tags)).to_vec();
            let entries = entries.into_iter().map(|tag| (get_str(&tag, "Key").to_owned(), tag));
            // The list is in ascending order, and by default on one page.
            return values::paginate_entries(
                request,
                "Tags",
                entries.collect(),
                true,
                u32::MAX.into(),
            );
        }
    }

    Ok(json!({ "Tags": to_json(&tags) }))
}

/// Builds the `Tags` field of a response, omitting reserved tags.
pub(crate) fn to_json(tags: &BTreeMap<String, String>) -> Value {
    let tags = tags.iter().filter(|(key, _)| !reserved::is_reserved_tag(key));
    tags.map(|(key, value)| json!({ "Key": key, "Value": value })).collect()
}

/// Extracts the resource type and name from an ARN.
fn parse_arn(arn: &str) -> Result<(&str, &str)> {
    let is_valid_segment = |text: &str| {
        !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_/".contains(c))
    };
    let parts = arn.rsplit(':').next().and_then(|rest| rest.split_once('/'));
    parts
        .filter(|(arn_type, name)| is_valid_segment(arn_type) && is_valid_segment(name))
        .ok_or_else(|| ApiError::validation(format!("Invalid resource ARN: {arn}")))
}
