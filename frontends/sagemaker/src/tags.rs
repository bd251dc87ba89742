//! Tags of everything that has a resource name (ARN). They are those of its record.

use std::collections::BTreeMap;

use api::records::{AnyRecord, KIND_MODEL};
use api::spec::transform::KIND_TRANSFORM;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::tuning::Tuning;
use serde_json::{Value, json};

use crate::context::{Api, Caller};
use crate::error::ApiError;
use crate::values::{self, name_of, text};
use crate::{configs, experiments, jobs, models, registry, transform, tuning};

/// As many as AWS allows.
const TAGS_MAX: usize = 50;
/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 3] = ["AddTags", "DeleteTags", "ListTags"];

pub(crate) async fn answer(
    api: &Api,
    caller: &Caller,
    operation: &str,
    request: &Value,
) -> Result<Value, ApiError> {
    let (kind, name) = parse(text(request, "ResourceArn"))?;
    let missing = || ApiError::validation(format!("Requested resource not found: {kind}/{name}"));
    let found = find(api, caller, kind, name).await;
    let found = found.map_err(|error| if error.is_temporary() { error } else { missing() })?;
    let (kind, id, mut tags) = found;
    tags.retain(|key, _| !experiments::is_member(key));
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
    let tags = tags.iter().filter(|(key, _)| !experiments::is_member(key));
    tags.map(|(key, value)| json!({ "Key": key, "Value": value })).collect()
}

/// The kind, the id and the tags of the record that the parts of a resource name mean.
async fn find<'a>(
    api: &Api,
    caller: &Caller,
    kind: &'a str,
    name: &str,
) -> Result<(&'a str, String, BTreeMap<String, String>), ApiError> {
    if let Some(found) = crate::monitors::tagged(api, kind, name).await? {
        return Ok(found);
    }
    let member = match kind {
        "training-job" => "TrainingJobName",
        "processing-job" => "ProcessingJobName",
        KIND_MODEL => {
            let model = models::find(api, caller, name).await?;
            return Ok((kind, model.id, model.tags));
        }
        tuning::ARN => {
            let search = tuning::find(api, name).await?;
            return Ok((Tuning::NAME, search.id, search.tags));
        }
        "model-package" => {
            let version = registry::find(api, caller, name).await?;
            return Ok((KIND_MODEL, version.id, version.tags));
        }
        "model-package-group" => {
            let group = registry::find_group(api, caller, name).await?;
            return Ok(("model-group", group.id, group.tags));
        }
        "pipeline" => return crate::pipelines::tagged(api, caller, name).await,
        crate::compilation::ARN => {
            let job = crate::compilation::find(api, name).await?;
            return Ok(("optimization", job.id, job.tags));
        }
        crate::labeling::ARN => {
            let job = crate::labeling::find(api, name).await?;
            return Ok(("labeling", job.id, job.tags));
        }
        transform::ARN => {
            let job = transform::find(api, name).await?;
            return Ok((KIND_TRANSFORM, job.id, job.tags));
        }
        crate::recommendations::ARN => {
            let job = crate::recommendations::find(api, name).await?;
            return Ok(("recommendation", job.id, job.tags));
        }
        crate::notebooks::ARN => {
            let notebook = crate::notebooks::find(api, name).await?;
            return Ok(("notebook", notebook.id, notebook.tags));
        }
        crate::notebooks::LIFECYCLE_ARN => {
            let config = crate::notebooks::find_lifecycle(api, caller, name).await?;
            return Ok(("lifecycle-config", config.id, config.tags));
        }
        crate::features::ARN => {
            let group = crate::features::find(api, name).await?;
            return Ok((kind, group.id, group.tags));
        }
        "endpoint-config" => {
            let config = configs::find(api, caller, name).await?;
            return Ok((kind, config.id, config.tags));
        }
        "endpoint" => {
            let (_, found) = api.client.get::<AnyRecord>(kind, name_of(name)?.as_str()).await?;
            return Ok((kind, found.id, found.tags));
        }
        _ => return experiments::tagged(api, kind, name).await,
    };
    let job = jobs::find(api, member, name).await?;
    Ok((job.spec.kind(), format!("@{}", job.id), job.tags))
}

/// The kind and the name in the name of a resource.
fn parse(arn: &str) -> Result<(&str, &str), ApiError> {
    let is_plain = |text: &str| {
        !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_/".contains(c))
    };
    let parts = arn.rsplit(':').next().and_then(|rest| rest.split_once('/'));
    parts
        .filter(|(kind, name)| is_plain(kind) && is_plain(name))
        .ok_or_else(|| ApiError::validation(format!("Invalid resource ARN: {arn}")))
}
