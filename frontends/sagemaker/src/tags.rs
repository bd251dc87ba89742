//! Tags of everything that has a resource name (ARN). They are those of its record.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::context::Call;
use crate::error::{ApiError, Result};
use crate::experiments::reserved;
use crate::values::{self, text};

/// As many as AWS allows.
const TAGS_MAX: usize = 50;
/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 3] = ["AddTags", "DeleteTags", "ListTags"];

pub(crate) async fn answer(Call { api, caller, operation, request }: Call<'_>) -> Result<Value> {
    let (kind, name) = parse(text(request, "ResourceArn"))?;
    let missing = || ApiError::validation(format!("Requested resource not found: {kind}/{name}"));
    let found = crate::tagged(api, caller, kind, name).await;
    let found = found.map_err(|error| if error.is_temporary() { error } else { missing() })?;
    let (kind, id, mut tags) = found.ok_or_else(missing)?;
    tags.retain(|key, _| !reserved::is_member(key));
    match operation {
        "AddTags" => {
            let new = values::tags(request);
            if tags.len() + new.keys().filter(|key| !tags.contains_key(*key)).count() > TAGS_MAX {
                let text = format!("A resource has at most {TAGS_MAX} tags.");
                return Err(ApiError::validation(text));
            }
            tags = api.client.tag(kind, &id, new, Vec::new()).await?.tags;
        }
        "DeleteTags" => {
            let keys = serde_json::from_value(request["TagKeys"].clone()).unwrap_or_default();
            api.client.tag(kind, &id, BTreeMap::new(), keys).await?;
            return Ok(json!({}));
        }
        _ => {}
    }
    Ok(json!({ "Tags": listed(&tags) }))
}

/// The member `Tags` of an answer.
pub(crate) fn listed(tags: &BTreeMap<String, String>) -> Value {
    let tags = tags.iter().filter(|(key, _)| !reserved::is_member(key));
    tags.map(|(key, value)| json!({ "Key": key, "Value": value })).collect()
}

/// The kind and the name in the name of a resource.
fn parse(arn: &str) -> Result<(&str, &str)> {
    let is_plain = |text: &str| {
        !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_/".contains(c))
    };
    let parts = arn.rsplit(':').next().and_then(|rest| rest.split_once('/'));
    parts
        .filter(|(kind, name)| is_plain(kind) && is_plain(name))
        .ok_or_else(|| ApiError::validation(format!("Invalid resource ARN: {arn}")))
}
