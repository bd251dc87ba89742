//! The tags of scalable targets. They are stored with the target, and so are deleted with it.

use std::collections::BTreeMap;

use client::Optional;
use coordinator_core::kinds::endpoint::{Endpoint, EndpointRecord, ScalingConfig};
use serde_json::{Value, json};

use super::{COMPONENT_ID_PREFIX, parse_field};
use crate::context::OperationCall;
use crate::error::{ApiError, Result};
use crate::values::{get_str, string_items};

/// AWS's limits.
const MAX_TAGS: usize = 50;
const MAX_KEY_CHARS: usize = 128;
const MAX_VALUE_CHARS: usize = 256;

/// Handles `ListTagsForResource`, `TagResource` and `UntagResource`.
pub(super) async fn handle_operation(
    OperationCall { api, operation, request, .. }: OperationCall<'_>,
) -> Result<Value> {
    let arn = get_str(request, "ResourceARN");
    let not_found =
        || ApiError::new("ResourceNotFoundException", format!("no scalable target `{arn:.200}`"));
    let (endpoint_name, variant) = parse_arn(arn).ok_or_else(not_found)?;
    let endpoint = api.client.record::<Endpoint>(&endpoint_name.to_lowercase()).await.optional()?;
    let mut endpoint = endpoint.ok_or_else(not_found)?;

    if operation == "ListTagsForResource" {
        let scaling = find_scaling(&mut endpoint, variant).ok_or_else(not_found)?;
        return Ok(json!({ "Tags": scaling.tags }));
    }

    let removed_keys = string_items(&request["TagKeys"]);
    let change_tags = |endpoint: &mut EndpointRecord| {
        let scaling = find_scaling(endpoint, variant).ok_or_else(not_found)?;
        scaling.tags.retain(|key, _| !removed_keys.contains(key));
        add_tags(scaling, request)
    };
    api.client.update::<Endpoint, ApiError>(&endpoint.id, change_tags).await?;
    Ok(json!({}))
}

/// Adds the request's `Tags` to a target.
pub(super) fn add_tags(scaling: &mut ScalingConfig, request: &Value) -> Result<()> {
    let new_tags: BTreeMap<String, String> = parse_field(request, "Tags")?.unwrap_or_default();
    for (key, value) in new_tags {
        if key.chars().count() > MAX_KEY_CHARS || value.chars().count() > MAX_VALUE_CHARS {
            return Err(ApiError::validation(format!(
                "tag `{key:.40}`: expected a key of at most {MAX_KEY_CHARS} characters, and a \
                 value of at most {MAX_VALUE_CHARS}"
            )));
        }
        scaling.tags.insert(key, value);
    }

    if scaling.tags.len() > MAX_TAGS {
        let message = format!("a scalable target can have at most {MAX_TAGS} tags");
        return Err(ApiError::new("TooManyTagsException", message));
    }
    Ok(())
}

/// Returns the endpoint and the variant in a target's ARN. An inference component names no variant.
fn parse_arn(arn: &str) -> Option<(&str, Option<&str>)> {
    let (_, id) = arn.split_once(":scalable-target/")?;
    if let Some(component) = id.strip_prefix(COMPONENT_ID_PREFIX) {
        return Some((component, None));
    }

    let (endpoint, variant) = id.strip_prefix("endpoint/")?.split_once("/variant/")?;
    Some((endpoint, Some(variant)))
}

fn find_scaling<'a>(
    endpoint: &'a mut EndpointRecord,
    variant: Option<&str>,
) -> Option<&'a mut ScalingConfig> {
    match (variant, &endpoint.spec.component) {
        (Some(variant), None) => endpoint.spec.scaling.get_mut(variant),
        (None, Some(_)) => endpoint.spec.scaling.values_mut().next(),
        _ => None,
    }
}
