//! The subset of ECR that notebooks use to push images. Its repositories are those of the cluster's
//! registry.
//!
//! Follows botocore's `ecr` service model.

use api::caller::Role;
use api::spec::image::ImageReference;
use axum::http::StatusCode;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use client::Optional;
use coordinator_core::kinds::image::{self, Image, StoredImage};
use coordinator_core::kinds::{Kind, RecordOf};
use gate::AuthorizedRequest;
use oci::ProjectImages;
use serde_json::{Value, json};
use store::TrackingIdentity;

use crate::context::{AWS_ACCOUNT_ID, ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::images;
use crate::values::{
    array_items, get_str, non_null_fields, paginate_entries, string_items, to_epoch_seconds,
};

/// The lifetime that `GetAuthorizationToken` reports. The password is actually valid as long as the
/// caller's own keys.
const REPORTED_TOKEN_LIFETIME_MS: u64 = 12 * 3_600_000;
const DEFAULT_PAGE_SIZE: u64 = 100;
/// The members of `CreateRepository` that have no effect but are read back, each with the record's
/// tag that holds its JSON. Terraform would otherwise replace the repository on every run.
const ECHOED_MEMBERS: [(&str, &str); 2] =
    [("encryptionConfiguration", "ecr.encryption"), ("imageScanningConfiguration", "ecr.scanning")];

impl From<oci::RegistryError> for ApiError {
    fn from(oci::RegistryError { status, code, message }: oci::RegistryError) -> Self {
        match (code, status) {
            ("NAME_UNKNOWN", _) => Self::new("RepositoryNotFoundException", message),
            ("MANIFEST_UNKNOWN", _) => Self::new("ImageNotFoundException", message),
            (_, StatusCode::CONFLICT) => Self::new("RepositoryAlreadyExistsException", message),
            (_, StatusCode::BAD_REQUEST) => Self::new("InvalidParameterException", message),
            _ => gate::AccessError { status, message }.into(),
        }
    }
}

/// Handles an ECR operation. `access_key` is the key that signed the request.
pub(crate) async fn handle_operation(
    call: OperationCall<'_>,
    authorization: &AuthorizedRequest,
    access_key: &str,
) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    if operation == "GetAuthorizationToken" {
        return Ok(authorization_token(api, caller, access_key));
    }

    let is_read_only = ["Describe", "List"].iter().any(|verb| operation.starts_with(verb));
    let role = if is_read_only { Role::Viewer } else { Role::Member };
    let images = ProjectImages::open(&api.client, api.store()?, authorization, None, role).await?;
    let name = get_str(request, "repositoryName");
    let repository = || images.repository(name);

    match operation {
        "CreateRepository" if get_str(request, "imageTagMutability").starts_with("IMMUTABLE") => {
            let message = "tags are always mutable here: pin an image by its digest";
            Err(ApiError::new("InvalidParameterException", message))
        }
        "CreateRepository" => {
            let mut record = images.create(name).await?;
            change_tags(call, &mut record).await?;
            Ok(json!({ "repository": describe_repository(caller, &record) }))
        }
        "ListTagsForResource" | "TagResource" | "UntagResource" => {
            let arn = get_str(request, "resourceArn");
            let (_, name) = arn.split_once(":repository/").ok_or_else(|| {
                let message = format!("found `{arn:.200}`, expected the ARN of a repository");
                ApiError::new("InvalidParameterException", message)
            })?;

            let mut record = images.repository(name).await?;
            if !is_read_only {
                return change_tags(call, &mut record).await.map(|()| json!({}));
            }

            record.tags.retain(|key, _| ECHOED_MEMBERS.iter().all(|(_, tag)| key != tag));
            Ok(json!({ "tags": crate::tags::to_json(&record.tags) }))
        }
        "DescribeRepositories" => {
            let names = string_items(&request["repositoryNames"]);
            let mut records =
                if names.is_empty() { images.repositories().await? } else { Vec::new() };
            for name in names {
                records.push(images.repository(&name).await?);
            }
            let entries = records
                .iter()
                .map(|it| (it.spec.repository.clone(), describe_repository(caller, it)));
            paginate(request, "repositories", entries.collect())
        }
        "DeleteRepository" => {
            let record = repository().await?;
            if !record.status.images.is_empty() && request["force"] != true {
                let message = format!("`{name}` has images: delete them first, or use force");
                return Err(ApiError::new("RepositoryNotEmptyException", message));
            }
            images.delete(name).await?;
            Ok(json!({ "repository": describe_repository(caller, &record) }))
        }
        // Notebooks call this to let SageMaker pull. It has no effect here, because project roles
        // control access.
        "SetRepositoryPolicy" => {
            let (_, policy) = (repository().await?, &request["policyText"]);
            Ok(
                json!({ "registryId": AWS_ACCOUNT_ID, "repositoryName": name, "policyText": policy }),
            )
        }
        "ListImages" | "DescribeImages" => list_images(call, &repository().await?),
        "BatchDeleteImage" => {
            let mut record = repository().await?;
            let mut deleted_ids = Vec::new();
            let mut failures = Vec::new();
            for id in array_items(&request["imageIds"]) {
                let (code, reason) = match record.status.find(tag_or_digest(id)) {
                    None => ("ImageNotFound", "Requested image not found"),
                    Some((digest, _))
                        if id["imageDigest"].as_str().is_some_and(|it| it != digest) =>
                    {
                        ("ImageTagDoesNotMatchDigest", "The tag belongs to a different image")
                    }
                    Some((digest, _)) => {
                        deleted_ids.push(image_id(digest, id["imageTag"].as_str()));
                        record = images.remove(name, tag_or_digest(id)).await?;
                        continue;
                    }
                };
                failures
                    .push(json!({ "imageId": id, "failureCode": code, "failureReason": reason }));
            }
            Ok(json!({ "imageIds": deleted_ids, "failures": failures }))
        }
        _ => {
            let message = format!(
                "ECR does not support `{operation:.80}` here; see docs/reference/images.md"
            );
            Err(ApiError::new("UnknownOperationException", message))
        }
    }
}

/// Adds the request's `tags` and [`ECHOED_MEMBERS`] to a repository, and removes its `tagKeys`.
async fn change_tags(call: OperationCall<'_>, record: &mut RecordOf<Image>) -> Result<()> {
    let mut new_tags = crate::values::parse_tags(&json!({ "Tags": call.request["tags"] }));
    for (member, tag) in ECHOED_MEMBERS {
        new_tags.extend(call.request.get(member).map(|value| (tag.to_owned(), value.to_string())));
    }

    let removed_keys = string_items(&call.request["tagKeys"]);
    if !new_tags.is_empty() || !removed_keys.is_empty() {
        record.tags =
            call.api.client.tag(Image::NAME, &record.id, new_tags, removed_keys).await?.tags;
    }
    Ok(())
}

/// Builds the `GetAuthorizationToken` response. Its registry password grants no more access than
/// the caller's own credentials.
fn authorization_token(api: &ApiContext, caller: &ApiCaller, access_key: &str) -> Value {
    let keys = &api.options.keys;
    let identity =
        TrackingIdentity { user: caller.user.clone(), task: None, worker: String::new() };
    let password = keys
        .credential(access_key)
        .map_or_else(|| identity.credentials(&keys.current_token()), |it| it.to_token());

    let token = BASE64_STANDARD.encode(format!("AWS:{}", password.reveal()));
    let expires = to_epoch_seconds(api::now_ms() + REPORTED_TOKEN_LIFETIME_MS);
    json!({ "authorizationData": [{ "authorizationToken": token, "expiresAt": expires, "proxyEndpoint": caller.url }] })
}

fn describe_repository(caller: &ApiCaller, record: &RecordOf<Image>) -> Value {
    let name = &record.spec.repository;
    let region = &caller.region;
    let mut description = json!({
        "registryId": AWS_ACCOUNT_ID, "repositoryName": name, "createdAt": to_epoch_seconds(record.created_ms), "imageTagMutability": "MUTABLE",
        "repositoryArn": format!("arn:aws:ecr:{region}:{AWS_ACCOUNT_ID}:repository/{name}"),
        "repositoryUri": format!("{AWS_ACCOUNT_ID}.dkr.ecr.{region}.amazonaws.com/{name}"),
    });

    for (member, tag) in ECHOED_MEMBERS {
        let value = record.tags.get(tag).and_then(|json| serde_json::from_str::<Value>(json).ok());
        if let Some(value) = value.filter(Value::is_object) {
            description[member] = value;
        }
    }
    description
}

fn tag_or_digest(id: &Value) -> &str {
    id["imageTag"].as_str().unwrap_or(get_str(id, "imageDigest"))
}

fn image_id(digest: &str, tag: Option<&str>) -> Value {
    non_null_fields(json!({ "imageDigest": digest, "imageTag": tag })).into()
}

fn list_images(
    OperationCall { operation, request, .. }: OperationCall<'_>,
    record: &RecordOf<Image>,
) -> Result<Value> {
    let name = &record.spec.repository;
    let status = &record.status;
    let requested_images =
        array_items(&request["imageIds"]).iter().map(tag_or_digest).map(|version| {
            let message = format!("image `{name}` has no tag or digest `{version:.80}`");
            status.find(version).ok_or_else(|| ApiError::new("ImageNotFoundException", message))
        });
    let requested_images = requested_images.collect::<Result<Vec<_>>>()?;

    let mut selected_images =
        if requested_images.is_empty() { status.images.iter().collect() } else { requested_images };
    let opposite_tag_status =
        |image: &StoredImage| if image.tags.is_empty() { "TAGGED" } else { "UNTAGGED" };
    selected_images
        .retain(|(_, image)| request["filter"]["tagStatus"] != opposite_tag_status(image));
    // No image is ever archived.
    if ["ARCHIVED", "ACTIVATING"].contains(&get_str(&request["filter"], "imageStatus")) {
        selected_images.clear();
    }

    if operation == "ListImages" {
        let ids = selected_images.into_iter().flat_map(|(digest, image)| {
            let tags = image.tags.iter().map(|tag| Some(tag.as_str()));
            let tags = tags.chain(image.tags.is_empty().then_some(None));
            tags.map(move |tag| (format!("{digest} {tag:?}"), image_id(digest, tag)))
        });
        return paginate(request, "imageIds", ids.collect());
    }

    let details = selected_images.into_iter().map(|(digest, image)| {
        let details = json!({
            "registryId": AWS_ACCOUNT_ID, "repositoryName": name, "imageDigest": digest, "imageSizeInBytes": image.bytes,
            "imageTags": Some(&image.tags).filter(|it| !it.is_empty()), "imagePushedAt": to_epoch_seconds(image.pushed_ms),
            "imageManifestMediaType": image.media_type,
        });
        (digest.clone(), non_null_fields(details).into())
    });
    paginate(request, "imageDetails", details.collect())
}

/// Returns one page, using ECR's camelCase field names.
fn paginate(request: &Value, list_field: &str, entries: Vec<(String, Value)>) -> Result<Value> {
    let page_size = request["maxResults"].as_u64().unwrap_or(DEFAULT_PAGE_SIZE).max(1);
    let response = paginate_entries(
        &json!({ "NextToken": request["nextToken"] }),
        list_field,
        entries,
        // Ascending order.
        true,
        page_size,
    )?;
    Ok(non_null_fields(
        json!({ list_field: response[list_field], "nextToken": response["NextToken"] }),
    )
    .into())
}

/// Replaces the tag with a digest in the request's references to images in the cluster's registry.
/// This applies only to images whose names would otherwise be mistaken for AWS images.
pub(crate) async fn pin_registry_images(api: &ApiContext, request: &mut Value) -> Result<()> {
    let mut pending = vec![("", request)];
    while let Some((key, value)) = pending.pop() {
        match value {
            Value::Array(elements) => pending.extend(elements.iter_mut().map(|child| ("", child))),
            Value::Object(fields) => {
                pending.extend(fields.iter_mut().map(|(key, child)| (key.as_str(), child)))
            }
            Value::String(name)
                if ["Image", "ImageUri", "TrainingImage"].contains(&key)
                    && images::is_replaced(&api.options, name) =>
            {
                *name = pinned_reference(api, name).await?.unwrap_or_else(|| name.clone());
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns `name` with its tag replaced by the digest, if the project's registry has the image.
async fn pinned_reference(api: &ApiContext, name: &str) -> Result<Option<String>> {
    let Some(reference) =
        ImageReference::parse(name).ok().filter(ImageReference::is_in_cluster_registry)
    else {
        return Ok(None);
    };

    let project = api.client.whoami().await?.project().to_owned();
    let id = image::record_name(&project, &reference.repository).map_err(ApiError::validation)?;
    let record = api.client.record::<Image>(id.as_str()).await.optional()?;
    let digest = record.and_then(|it| Some(it.status.find(reference.version())?.0.clone()));
    Ok(digest.map(|it| ImageReference { tag: None, digest: Some(it), ..reference }.to_string()))
}
