//! The registry's routes. Repository names can contain slashes, so paths are parsed from the end.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use api::caller::{AuthMethod, Role};
use api::spec::image::{MAX_MANIFEST_BYTES, check_repository};
use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use coordinator_core::full_name::PROJECT_SEPARATOR;
use coordinator_core::kinds::image::Repository;
use coordinator_core::permissions::AccessRequest;
use futures::TryStreamExt;
use gate::AuthorizedRequest;
use serde_json::json;

use crate::blobs::{BlobStore, BlobUpload, body_stream, map_client_error};
use crate::error::{RegistryError, Result};
use crate::images::{ProjectImages, RawManifest};
use crate::{RegistryOptions, auth};

const DIGEST_HEADER: HeaderName = HeaderName::from_static("docker-content-digest");

pub(crate) async fn handle_request(
    State(options): State<RegistryOptions>,
    request: Request,
) -> Response {
    let (head, body) = request.into_parts();
    let mut response = route(&options, &head, body).await.into_response();
    for (name, value) in [
        ("docker-distribution-api-version", "registry/2.0"),
        ("content-security-policy", "sandbox"),
        ("x-content-type-options", "nosniff"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Splits a path into the repository, the route kind and the last segment.
fn split_path(path: &str) -> Option<(&str, &str, &str)> {
    let (rest, last_segment) = path.rsplit_once('/')?;
    let kinds = ["blobs/uploads", "blobs", "manifests", "tags"];
    kinds
        .into_iter()
        .find_map(|kind| Some((rest.strip_suffix(kind)?.strip_suffix('/')?, kind, last_segment)))
}

async fn route(options: &RegistryOptions, head: &Parts, body: Body) -> Result<Response> {
    let path = head.uri.path().trim_start_matches("/v2/").replace("%3A", ":");
    let (full_name, kind, last_segment) = split_path(&path).unwrap_or(("", "", path.as_str()));
    let (name, project) = full_name
        .rsplit_once(PROJECT_SEPARATOR)
        .map_or((full_name, None), |(name, it)| (name, Some(it)));

    let authorization = auth::authenticate(&options.keys, head, project).await?;
    let no_route = || {
        RegistryError::not_found(
            "UNSUPPORTED",
            format!("there is no route {} /v2/{path:.200}", head.method),
        )
    };
    if kind.is_empty() {
        authorization.authorize(AccessRequest::AnyUser).await?;
        return path.is_empty().then(|| Json(json!({})).into_response()).ok_or_else(no_route);
    }

    check_repository(name).map_err(|reason| RegistryError::invalid("NAME_INVALID", reason))?;
    let role = if head.method.is_safe() { Role::Viewer } else { Role::Member };
    let images =
        ProjectImages::open(&options.client, options.store.clone(), &authorization, project, role)
            .await?;
    let query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    let request = RegistryRequest {
        head,
        query: query.into_owned().collect(),
        full_name,
        blobs: &images.blobs,
    };

    match (&head.method, kind, last_segment) {
        (&Method::GET, "tags", "list") => {
            Ok(request.list_tags(&images.repository(name).await?.status))
        }
        (&Method::GET | &Method::HEAD, "manifests", reference) => {
            let RawManifest { digest, media_type, content } =
                images.manifest(name, reference).await?;
            Ok(([(header::CONTENT_TYPE, media_type), (DIGEST_HEADER, digest)], content)
                .into_response())
        }
        (&Method::PUT, "manifests", reference) => {
            let chunks = body_stream(body, MAX_MANIFEST_BYTES as u64).try_collect::<Vec<_>>().await;
            let manifest_bytes =
                chunks.map_err(map_client_error("MANIFEST_INVALID"))?.concat().into();
            let pushed = RawManifest::new(
                manifest_bytes,
                request.header(header::CONTENT_TYPE).unwrap_or_default(),
            )?;
            images
                .push(name, reference, &pushed, registry_hosts(options, &authorization, head).await)
                .await?;
            Ok(request.created_response("manifests", &pushed.digest))
        }
        (&Method::DELETE, "manifests", reference) => {
            images.remove(name, reference).await.map(|_| StatusCode::ACCEPTED.into_response())
        }
        (&Method::GET | &Method::HEAD, "blobs", digest) => request.get_blob(digest).await,
        (&Method::DELETE, "blobs", _) => {
            let message = "delete the image instead: its blobs are then deleted automatically";
            Err(RegistryError::new(StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED", message))
        }
        (&Method::POST, "blobs/uploads", "") => request.start_upload(body).await,
        (_, "blobs/uploads", id) => {
            request.continue_upload(images.blobs.find_upload(id).await?, body).await
        }
        _ => Err(no_route()),
    }
}

/// Returns the `HOST:PORT` names that jobs can use for the registry: the one the caller used, and
/// each coordinator's own.
async fn registry_hosts(
    options: &RegistryOptions,
    authorization: &AuthorizedRequest,
    head: &Parts,
) -> Vec<String> {
    let request_host = head.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let request_host =
        request_host.or(head.uri.authority().map(|it| it.as_str())).filter(|it| it.len() < 256);
    // Omit the caller's host if the caller is a job. A job connects through its worker's tunnel,
    // whose temporary port may later belong to another registry.
    let is_job = matches!(authorization.caller().auth_method, AuthMethod::Job(_));
    let mut hosts = Vec::from_iter(request_host.filter(|_| !is_job).map(str::to_owned));

    for coordinator in
        options.client.status().await.map(|status| status.coordinators).unwrap_or_default()
    {
        let Some(listen) = coordinator.http.and_then(|it| it.parse::<SocketAddr>().ok()) else {
            continue;
        };
        let host = coordinator.address.rsplit_once(':').map_or("", |(host, _)| host);
        let hostname = if listen.ip().is_loopback() { "localhost" } else { host };
        hosts.extend([format!("{hostname}:{}", listen.port()), listen.to_string()]);
    }

    hosts.sort();
    hosts.dedup();
    hosts
}

struct RegistryRequest<'a> {
    head: &'a Parts,
    query: BTreeMap<String, String>,
    /// The repository name as written in the path, including any project suffix.
    full_name: &'a str,
    blobs: &'a BlobStore,
}

impl RegistryRequest<'_> {
    fn header(&self, name: HeaderName) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    /// Lists tags, paginated by the `n` and `last` query parameters.
    fn list_tags(&self, repository: &Repository) -> Response {
        let mut names = Vec::from_iter(repository.tags());
        names.retain(|name| self.query.get("last").is_none_or(|last| *name > last.as_str()));
        let count = self.query.get("n").and_then(|it| it.parse().ok()).unwrap_or(usize::MAX);
        let has_more = names.len() > count;
        names.truncate(count);

        let link = |last| format!("<{}?n={count}&last={last}>; rel=\"next\"", self.head.uri.path());
        let link = names.last().filter(|_| has_more).map(|last| [(header::LINK, link(last))]);
        (link, Json(json!({ "name": self.full_name, "tags": names }))).into_response()
    }

    fn created_response(&self, kind: &str, digest: &str) -> Response {
        let location = format!("/v2/{}/{kind}/{digest}", self.full_name);
        (StatusCode::CREATED, [(header::LOCATION, location), (DIGEST_HEADER, digest.to_owned())])
            .into_response()
    }

    fn progress_response(&self, status: StatusCode, upload: &BlobUpload) -> Response {
        let location = format!("/v2/{}/blobs/uploads/{}", self.full_name, upload.id);
        let range = format!("0-{}", upload.bytes().saturating_sub(1));
        let id = (HeaderName::from_static("docker-upload-uuid"), upload.id.clone());
        (status, [(header::LOCATION, location), (header::RANGE, range), id]).into_response()
    }

    async fn get_blob(&self, digest: &str) -> Result<Response> {
        let not_found =
            RegistryError::not_found("BLOB_UNKNOWN", format!("the project has no blob {digest}"));
        let blob = self.blobs.open(digest).await?.ok_or(not_found)?;

        let range_header = self.header(header::RANGE).and_then(|it| it.strip_prefix("bytes="));
        let number = |text: &str| text.parse::<u64>().ok();
        let requested_range = range_header.and_then(|bounds| match bounds.split_once('-')? {
            ("", length) => Some(blob.bytes.saturating_sub(number(length)?)..blob.bytes),
            (first, "") => Some(number(first)?..blob.bytes),
            (first, last) => Some(number(first)?..number(last)?.saturating_add(1).min(blob.bytes)),
        });
        if requested_range.as_ref().is_some_and(|range| range.is_empty()) {
            let message = format!("the range is not in the blob, which has {} bytes", blob.bytes);
            return Err(RegistryError::new(
                StatusCode::RANGE_NOT_SATISFIABLE,
                "SIZE_INVALID",
                message,
            ));
        }

        let content_range = requested_range
            .as_ref()
            .map(|it| format!("bytes {}-{}/{}", it.start, it.end - 1, blob.bytes));
        let status =
            if content_range.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
        let range = requested_range.unwrap_or(0..blob.bytes);
        let headers = [
            (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
            (header::CONTENT_LENGTH, (range.end - range.start).to_string()),
            (DIGEST_HEADER, digest.to_owned()),
        ];
        let content_range =
            content_range.map(|content_range| [(header::CONTENT_RANGE, content_range)]);
        Ok((status, headers, content_range, Body::from_stream(blob.read(range))).into_response())
    }

    async fn start_upload(&self, body: Body) -> Result<Response> {
        let blobs = self.blobs;
        if let Some(digest) = self.query.get("digest") {
            blobs.finish(None, body, digest).await?;
            return Ok(self.created_response("blobs", digest));
        }

        // A project's repositories share their blobs. Blobs from other projects cannot be mounted.
        if let Some(digest) = self.query.get("mount")
            && blobs.open(digest).await?.is_some()
        {
            return Ok(self.created_response("blobs", digest));
        }
        Ok(self.progress_response(StatusCode::ACCEPTED, &blobs.start_upload().await?))
    }

    async fn continue_upload(&self, upload: BlobUpload, body: Body) -> Result<Response> {
        let blobs = self.blobs;
        let content_range =
            self.header(header::CONTENT_RANGE).map(|it| it.trim_start_matches("bytes "));
        if content_range
            .is_some_and(|it| it.split('-').next() != Some(upload.bytes().to_string().as_str()))
        {
            let message = format!("expected a chunk that begins at byte {}", upload.bytes());
            return Err(RegistryError::new(
                StatusCode::RANGE_NOT_SATISFIABLE,
                "BLOB_UPLOAD_INVALID",
                message,
            ));
        }

        Ok(match self.head.method {
            Method::PATCH => {
                self.progress_response(StatusCode::ACCEPTED, &blobs.append(upload, body).await?)
            }
            Method::PUT => {
                let digest = self.query.get("digest").map_or("", String::as_str);
                blobs.finish(Some(upload), body, digest).await?;
                self.created_response("blobs", digest)
            }
            Method::DELETE => {
                blobs.cancel(&upload).await.map(|()| StatusCode::NO_CONTENT)?.into_response()
            }
            _ => self.progress_response(StatusCode::NO_CONTENT, &upload),
        })
    }
}
