//! ECR, as far as notebooks use it to push their images. Its repositories are those of the cluster's registry.
//!
//! Source: the service model `ecr` of botocore.

use api::caller::Role;
use api::protocol::command::Expected;
use api::spec::image::Reference;
use axum::http::StatusCode;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::image::{self, Edit, Image, Stored};
use gate::Pass;
use oci::{Images, Pushed};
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
            ("MANIFEST_BLOB_UNKNOWN", _) => Self::new("LayersNotFoundException", message),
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
    let reads = ["BatchGet", "Describe", "List"].iter().any(|verb| operation.starts_with(verb));
    let role = if reads { Role::Viewer } else { Role::Member };
    let images = Images::of(&api.client, api.store()?, pass, None, role).await?;
    let name = text(request, "repositoryName");
    let repository = || images.repository(name);
    match operation {
        "CreateRepository" if text(request, "imageTagMutability").starts_with("IMMUTABLE") => {
            Err(ApiError::new(
                "InvalidParameterException",
                "tags can always be moved here: name an image by its digest",
            ))
        }
        "CreateRepository" => Ok(
            json!({ "repository": described(caller, &images.apply(name, None, Expected::Absent).await?) }),
        ),
        "DescribeRepositories" => {
            let names = texts(&request["repositoryNames"]);
            let mut all = if names.is_empty() { images.repositories().await? } else { Vec::new() };
            for name in names {
                all.push(images.repository(&name).await?);
            }
            page(
                request,
                "repositories",
                all.iter().map(|it| (it.spec.repository.clone(), described(caller, it))).collect(),
            )
        }
        "DeleteRepository" => {
            let found = repository().await?;
            if !found.status.images.is_empty() && request["force"] != true {
                let text =
                    format!("the repository `{name}` has images: delete them first, or use force");
                return Err(ApiError::new("RepositoryNotEmptyException", text));
            }
            images.delete(name).await?;
            Ok(json!({ "repository": described(caller, &found) }))
        }
        // Notebooks let SageMaker pull. Here, the roles in the project decide that.
        "SetRepositoryPolicy" => {
            repository().await?;
            Ok(
                json!({ "registryId": ACCOUNT, "repositoryName": name, "policyText": request["policyText"] }),
            )
        }
        "ListImages" | "DescribeImages" => list(call, &repository().await?),
        "PutImage" => {
            repository().await?;
            let pushed = Pushed::new(
                text(request, "imageManifest").to_owned().into(),
                text(request, "imageManifestMediaType"),
            )?;
            let tag = request["imageTag"].as_str();
            images
                .push(
                    name,
                    tag.or(request["imageDigest"].as_str()).unwrap_or(&pushed.digest),
                    &pushed,
                    Vec::new(),
                )
                .await?;
            Ok(json!({ "image": with_manifest(name, tag, &pushed) }))
        }
        "BatchGetImage" | "BatchDeleteImage" => {
            let (mut found, mut done, mut failures) = (repository().await?, Vec::new(), Vec::new());
            for id in items(&request["imageIds"]) {
                let (tag, version) = (id["imageTag"].as_str(), version_of(id));
                match found.status.find(version).map(|(digest, _)| digest.clone()) {
                    Some(digest) if id["imageDigest"].as_str().is_some_and(|it| it != digest) => {
                        failures.push(failure(
                            id,
                            "ImageTagDoesNotMatchDigest",
                            "The tag is that of another image",
                        ));
                    }
                    None => {
                        failures.push(failure(id, "ImageNotFound", "Requested image not found"))
                    }
                    Some(_) if reads => done.push(with_manifest(
                        name,
                        tag,
                        &images.manifest(&found, version).await?,
                    )),
                    Some(digest) => {
                        found = images
                            .apply(name, Some(Edit::Remove(version.to_owned())), Expected::Any)
                            .await?;
                        done.push(id_of(&digest, tag));
                    }
                }
            }
            let member = if reads { "images" } else { "imageIds" };
            Ok(json!({ member: done, "failures": failures }))
        }
        _ => {
            let text = format!(
                "the operation `{operation:.80}` of ECR is not available here; see docs/reference/images.md"
            );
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

fn failure(id: &Value, code: &str, reason: &str) -> Value {
    json!({ "imageId": id, "failureCode": code, "failureReason": reason })
}

fn with_manifest(name: &str, tag: Option<&str>, pushed: &Pushed) -> Value {
    json!({
        "registryId": ACCOUNT, "repositoryName": name, "imageId": id_of(&pushed.digest, tag),
        "imageManifest": String::from_utf8_lossy(&pushed.content), "imageManifestMediaType": pushed.media_type,
    })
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
            let tags = image
                .tags
                .iter()
                .map(|tag| Some(tag.as_str()))
                .chain(image.tags.is_empty().then_some(None));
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
                let Some(read) = Reference::parse(name).ok().filter(Reference::is_of_cluster)
                else {
                    continue;
                };
                let project = api.client.whoami().await?.project().to_owned();
                let id =
                    image::record_name(&project, &read.repository).map_err(ApiError::validation)?;
                let found =
                    client::Optional::optional(api.client.record::<Image>(id.as_str()).await)?;
                if let Some((digest, _)) =
                    found.as_ref().and_then(|it| it.status.find(read.version()))
                {
                    *name =
                        Reference { tag: None, digest: Some(digest.clone()), ..read }.to_string();
                }
            }
            _ => {}
        }
    }
    Ok(())
}
