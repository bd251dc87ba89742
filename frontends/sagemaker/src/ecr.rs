//! ECR, as far as notebooks use it to push their images. Its repositories are those of the cluster's registry.
//!
//! Source: the service model `ecr` of botocore.

use api::caller::Role;
use api::spec::image::Reference;
use axum::http::StatusCode;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use client::Optional;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::image::{self, Image, Stored};
use gate::Pass;
use oci::Images;
use serde_json::{Value, json};
use store::Identity;

use crate::context::{ACCOUNT, Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::images;
use crate::values::{cut, items, present, seconds, text, texts};

/// What `GetAuthorizationToken` says. The password holds for as long as the caller's own keys.
const TOKEN_MS: u64 = 12 * 3_600_000;
const PAGE_ITEMS: u64 = 100;

impl From<oci::Error> for ApiError {
    fn from(oci::Error { status, code, message }: oci::Error) -> Self {
        match (code, status) {
            ("NAME_UNKNOWN", _) => Self::new("RepositoryNotFoundException", message),
            ("MANIFEST_UNKNOWN", _) => Self::new("ImageNotFoundException", message),
            (_, StatusCode::CONFLICT) => Self::new("RepositoryAlreadyExistsException", message),
            (_, StatusCode::BAD_REQUEST) => Self::new("InvalidParameterException", message),
            _ => gate::Refused { status, message }.into(),
        }
    }
}

/// `access_key`: that of the signature.
pub(crate) async fn answer(call: Call<'_>, pass: &Pass, access_key: &str) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    if operation == "GetAuthorizationToken" {
        return Ok(token(api, caller, access_key));
    }
    let reads = ["Describe", "List"].iter().any(|verb| operation.starts_with(verb));
    let role = if reads { Role::Viewer } else { Role::Member };
    let images = Images::of(&api.client, api.store()?, pass, None, role).await?;
    let name = text(request, "repositoryName");
    let repository = || images.repository(name);
    match operation {
        "CreateRepository" if text(request, "imageTagMutability").starts_with("IMMUTABLE") => {
            let text = "tags can always be moved here: name an image by its digest";
            Err(ApiError::new("InvalidParameterException", text))
        }
        "CreateRepository" => {
            Ok(json!({ "repository": described(caller, &images.create(name).await?) }))
        }
        "DescribeRepositories" => {
            let names = texts(&request["repositoryNames"]);
            let mut all = if names.is_empty() { images.repositories().await? } else { Vec::new() };
            for name in names {
                all.push(images.repository(&name).await?);
            }
            let all = all.iter().map(|it| (it.spec.repository.clone(), described(caller, it)));
            page(request, "repositories", all.collect())
        }
        "DeleteRepository" => {
            let found = repository().await?;
            if !found.status.images.is_empty() && request["force"] != true {
                let text = format!("`{name}` has images: delete them first, or use force");
                return Err(ApiError::new("RepositoryNotEmptyException", text));
            }
            images.delete(name).await?;
            Ok(json!({ "repository": described(caller, &found) }))
        }
        // Notebooks let SageMaker pull. Here, the roles in the project decide that.
        "SetRepositoryPolicy" => {
            let (_, policy) = (repository().await?, &request["policyText"]);
            Ok(json!({ "registryId": ACCOUNT, "repositoryName": name, "policyText": policy }))
        }
        "ListImages" | "DescribeImages" => list(call, &repository().await?),
        "BatchDeleteImage" => {
            let (mut found, mut done, mut failures) = (repository().await?, Vec::new(), Vec::new());
            for id in items(&request["imageIds"]) {
                let (code, reason) = match found.status.find(version_of(id)) {
                    None => ("ImageNotFound", "Requested image not found"),
                    Some((digest, _))
                        if id["imageDigest"].as_str().is_some_and(|it| it != digest) =>
                    {
                        ("ImageTagDoesNotMatchDigest", "The tag is that of another image")
                    }
                    Some((digest, _)) => {
                        done.push(id_of(digest, id["imageTag"].as_str()));
                        found = images.remove(name, version_of(id)).await?;
                        continue;
                    }
                };
                failures
                    .push(json!({ "imageId": id, "failureCode": code, "failureReason": reason }));
            }
            Ok(json!({ "imageIds": done, "failures": failures }))
        }
        _ => {
            let text = format!("ECR lacks `{operation:.80}` here; see docs/reference/images.md");
            Err(ApiError::new("UnknownOperationException", text))
        }
    }
}

/// The password is no more than the caller has shown.
fn token(api: &Api, caller: &Caller, access_key: &str) -> Value {
    let keys = &api.options.keys;
    let named = Identity { user: caller.user.clone(), task: None, worker: String::new() };
    let password = keys
        .credential(access_key)
        .map_or_else(|| named.credentials(&keys.token()), |it| it.text());
    let token = BASE64_STANDARD.encode(format!("AWS:{}", password.reveal()));
    let expires = seconds(api::now_ms() + TOKEN_MS);
    json!({ "authorizationData": [{ "authorizationToken": token, "expiresAt": expires, "proxyEndpoint": caller.url }] })
}

fn described(caller: &Caller, record: &RecordOf<Image>) -> Value {
    let (name, region) = (&record.spec.repository, &caller.region);
    json!({
        "registryId": ACCOUNT, "repositoryName": name, "createdAt": seconds(record.created_ms), "imageTagMutability": "MUTABLE",
        "repositoryArn": format!("arn:aws:ecr:{region}:{ACCOUNT}:repository/{name}"),
        "repositoryUri": format!("{ACCOUNT}.dkr.ecr.{region}.amazonaws.com/{name}"),
    })
}

fn version_of(id: &Value) -> &str {
    id["imageTag"].as_str().unwrap_or(text(id, "imageDigest"))
}

fn id_of(digest: &str, tag: Option<&str>) -> Value {
    present(json!({ "imageDigest": digest, "imageTag": tag })).into()
}

fn list(Call { operation, request, .. }: Call<'_>, record: &RecordOf<Image>) -> Result<Value> {
    let (name, kept) = (&record.spec.repository, &record.status);
    let named = items(&request["imageIds"]).iter().map(version_of).map(|version| {
        let text = format!("image `{name}` has no tag or digest `{version:.80}`");
        kept.find(version).ok_or_else(|| ApiError::new("ImageNotFoundException", text))
    });
    let named = named.collect::<Result<Vec<_>>>()?;
    let mut all = if named.is_empty() { kept.images.iter().collect() } else { named };
    let unwanted = |image: &Stored| if image.tags.is_empty() { "TAGGED" } else { "UNTAGGED" };
    all.retain(|(_, image)| request["filter"]["tagStatus"] != unwanted(image));
    if operation == "ListImages" {
        let ids = all.into_iter().flat_map(|(digest, image)| {
            let tags = image.tags.iter().map(|tag| Some(tag.as_str()));
            let tags = tags.chain(image.tags.is_empty().then_some(None));
            tags.map(move |tag| (format!("{digest} {tag:?}"), id_of(digest, tag)))
        });
        return page(request, "imageIds", ids.collect());
    }
    let details = all.into_iter().map(|(digest, image)| {
        let details = json!({
            "registryId": ACCOUNT, "repositoryName": name, "imageDigest": digest, "imageSizeInBytes": image.bytes,
            "imageTags": Some(&image.tags).filter(|it| !it.is_empty()), "imagePushedAt": seconds(image.pushed_ms),
            "imageManifestMediaType": image.media_type,
        });
        (digest.clone(), present(details).into())
    });
    page(request, "imageDetails", details.collect())
}

/// The names of ECR's members begin with a small letter.
fn page(request: &Value, member: &str, all: Vec<(String, Value)>) -> Result<Value> {
    let count = request["maxResults"].as_u64().unwrap_or(PAGE_ITEMS).max(1);
    let reply = cut(&json!({ "NextToken": request["nextToken"] }), member, all, true, count)?;
    Ok(present(json!({ member: reply[member], "nextToken": reply["NextToken"] })).into())
}

/// Names a kept image in a request by its digest, if its name would be taken for that of an image of AWS.
pub(crate) async fn prefer_kept(api: &Api, request: &mut Value) -> Result<()> {
    let mut open = vec![("", request)];
    while let Some((key, value)) = open.pop() {
        match value {
            Value::Array(all) => open.extend(all.iter_mut().map(|one| ("", one))),
            Value::Object(all) => open.extend(all.iter_mut().map(|(key, one)| (key.as_str(), one))),
            Value::String(name)
                if ["Image", "ImageUri", "TrainingImage"].contains(&key)
                    && images::is_replaced(&api.options, name) =>
            {
                *name = kept(api, name).await?.unwrap_or_else(|| name.clone());
            }
            _ => {}
        }
    }
    Ok(())
}

/// The name with the digest in place of the tag, if the project keeps such an image.
async fn kept(api: &Api, name: &str) -> Result<Option<String>> {
    let Some(read) = Reference::parse(name).ok().filter(Reference::is_of_cluster) else {
        return Ok(None);
    };
    let project = api.client.whoami().await?.project().to_owned();
    let id = image::record_name(&project, &read.repository).map_err(ApiError::validation)?;
    let found = api.client.record::<Image>(id.as_str()).await.optional()?;
    let digest = found.and_then(|it| Some(it.status.find(read.version())?.0.clone()));
    Ok(digest.map(|it| Reference { tag: None, digest: Some(it), ..read }.to_string()))
}
