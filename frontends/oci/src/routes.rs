//! The registry's routes. The name of a repository can have slashes, so a path is read from its end.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use api::caller::{Proof, Role};
use api::spec::image::{MANIFEST_BYTES_MAX, check_repository};
use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use coordinator_core::full_name::MARK;
use coordinator_core::kinds::image::Repository;
use coordinator_core::rights::Action;
use futures::TryStreamExt;
use gate::Pass;
use serde_json::json;

use crate::blobs::{Blobs, Upload, blame, content};
use crate::error::{Error, Result};
use crate::images::{Images, Pushed};
use crate::{RegistryOptions, auth};

const DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

pub(crate) async fn answer(State(options): State<RegistryOptions>, request: Request) -> Response {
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

/// The repository, the kind of route, and the last part of the path.
fn split(path: &str) -> Option<(&str, &str, &str)> {
    let (rest, last) = path.rsplit_once('/')?;
    let kinds = ["blobs/uploads", "blobs", "manifests", "tags"];
    kinds
        .into_iter()
        .find_map(|kind| Some((rest.strip_suffix(kind)?.strip_suffix('/')?, kind, last)))
}

async fn route(options: &RegistryOptions, head: &Parts, body: Body) -> Result<Response> {
    let path = head.uri.path().trim_start_matches("/v2/").replace("%3A", ":");
    let (full, kind, last) = split(&path).unwrap_or(("", "", path.as_str()));
    let (name, project) =
        full.rsplit_once(MARK).map_or((full, None), |(name, it)| (name, Some(it)));
    let pass = auth::admit(&options.keys, head, project).await?;
    let no_route = || {
        Error::missing("UNSUPPORTED", format!("there is no route {} /v2/{path:.200}", head.method))
    };
    if kind.is_empty() {
        pass.allow(Action::Enter).await?;
        return path.is_empty().then(|| Json(json!({})).into_response()).ok_or_else(no_route);
    }
    check_repository(name).map_err(|why| Error::invalid("NAME_INVALID", why))?;
    let role = if head.method.is_safe() { Role::Viewer } else { Role::Member };
    let images = Images::of(&options.client, options.store.clone(), &pass, project, role).await?;
    let query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    let call = Call { head, query: query.into_owned().collect(), full, blobs: &images.blobs };
    match (&head.method, kind, last) {
        (&Method::GET, "tags", "list") => Ok(call.tags(&images.repository(name).await?.status)),
        (&Method::GET | &Method::HEAD, "manifests", version) => {
            let Pushed { digest, media_type, content } = images.manifest(name, version).await?;
            Ok(([(header::CONTENT_TYPE, media_type), (DIGEST, digest)], content).into_response())
        }
        (&Method::PUT, "manifests", version) => {
            let pieces = content(body, MANIFEST_BYTES_MAX as u64).try_collect::<Vec<_>>().await;
            let text = pieces.map_err(blame("MANIFEST_INVALID"))?.concat().into();
            let pushed = Pushed::new(text, call.header(header::CONTENT_TYPE).unwrap_or_default())?;
            images.push(name, version, &pushed, hosts(options, &pass, head).await).await?;
            Ok(call.created("manifests", &pushed.digest))
        }
        (&Method::DELETE, "manifests", version) => {
            images.remove(name, version).await.map(|_| StatusCode::ACCEPTED.into_response())
        }
        (&Method::GET | &Method::HEAD, "blobs", digest) => call.blob(digest).await,
        (&Method::DELETE, "blobs", _) => {
            let text = "delete the image instead: its blobs are then deleted by themselves";
            Err(Error::new(StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED", text))
        }
        (&Method::POST, "blobs/uploads", "") => call.begin(body).await,
        (_, "blobs/uploads", id) => call.upload(images.blobs.upload(id).await?, body).await,
        _ => Err(no_route()),
    }
}

/// The `HOST:PORT` by which jobs can name the registry: as the caller does, and as the coordinators know themselves.
async fn hosts(options: &RegistryOptions, pass: &Pass, head: &Parts) -> Vec<String> {
    let named = head.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let named = named.or(head.uri.authority().map(|it| it.as_str())).filter(|it| it.len() < 256);
    // A job comes through the tunnel of its worker, whose port can later be that of another registry.
    let is_job = matches!(pass.caller().proof, Proof::Job(_));
    let mut hosts = Vec::from_iter(named.filter(|_| !is_job).map(str::to_owned));
    for one in options.client.status().await.map(|status| status.coordinators).unwrap_or_default() {
        let Some(listen) = one.http.and_then(|it| it.parse::<SocketAddr>().ok()) else { continue };
        let host = one.address.rsplit_once(':').map_or("", |(host, _)| host);
        let own = if listen.ip().is_loopback() { "localhost" } else { host };
        hosts.extend([format!("{own}:{}", listen.port()), listen.to_string()]);
    }
    hosts.sort();
    hosts.dedup();
    hosts
}

struct Call<'a> {
    head: &'a Parts,
    query: BTreeMap<String, String>,
    /// The repository as the path has it.
    full: &'a str,
    blobs: &'a Blobs,
}

impl Call<'_> {
    fn header(&self, name: HeaderName) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    /// Those that `n` and `last` ask for.
    fn tags(&self, repository: &Repository) -> Response {
        let mut names = Vec::from_iter(repository.tags());
        names.retain(|name| self.query.get("last").is_none_or(|last| *name > last.as_str()));
        let count = self.query.get("n").and_then(|it| it.parse().ok()).unwrap_or(usize::MAX);
        let has_more = names.len() > count;
        names.truncate(count);
        let link = |last| format!("<{}?n={count}&last={last}>; rel=\"next\"", self.head.uri.path());
        let link = names.last().filter(|_| has_more).map(|last| [(header::LINK, link(last))]);
        (link, Json(json!({ "name": self.full, "tags": names }))).into_response()
    }

    fn created(&self, kind: &str, digest: &str) -> Response {
        let place = format!("/v2/{}/{kind}/{digest}", self.full);
        (StatusCode::CREATED, [(header::LOCATION, place), (DIGEST, digest.to_owned())])
            .into_response()
    }

    fn progress(&self, status: StatusCode, upload: &Upload) -> Response {
        let place = format!("/v2/{}/blobs/uploads/{}", self.full, upload.id);
        let range = format!("0-{}", upload.bytes().saturating_sub(1));
        let id = (HeaderName::from_static("docker-upload-uuid"), upload.id.clone());
        (status, [(header::LOCATION, place), (header::RANGE, range), id]).into_response()
    }

    async fn blob(&self, digest: &str) -> Result<Response> {
        let unknown = Error::missing("BLOB_UNKNOWN", format!("the project has no blob {digest}"));
        let blob = self.blobs.open(digest).await?.ok_or(unknown)?;
        let asked = self.header(header::RANGE).and_then(|it| it.strip_prefix("bytes="));
        let number = |text: &str| text.parse::<u64>().ok();
        let asked = asked.and_then(|ends| match ends.split_once('-')? {
            ("", length) => Some(blob.bytes.saturating_sub(number(length)?)..blob.bytes),
            (first, "") => Some(number(first)?..blob.bytes),
            (first, last) => Some(number(first)?..number(last)?.saturating_add(1).min(blob.bytes)),
        });
        if asked.as_ref().is_some_and(|range| range.is_empty()) {
            let text = format!("the range is not in the blob, which has {} bytes", blob.bytes);
            return Err(Error::new(StatusCode::RANGE_NOT_SATISFIABLE, "SIZE_INVALID", text));
        }
        let part =
            asked.as_ref().map(|it| format!("bytes {}-{}/{}", it.start, it.end - 1, blob.bytes));
        let status = if part.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
        let range = asked.unwrap_or(0..blob.bytes);
        let headers = [
            (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
            (header::CONTENT_LENGTH, (range.end - range.start).to_string()),
            (DIGEST, digest.to_owned()),
        ];
        let part = part.map(|part| [(header::CONTENT_RANGE, part)]);
        Ok((status, headers, part, Body::from_stream(blob.read(range))).into_response())
    }

    async fn begin(&self, body: Body) -> Result<Response> {
        let blobs = self.blobs;
        if let Some(digest) = self.query.get("digest") {
            blobs.finish(None, body, digest).await?;
            return Ok(self.created("blobs", digest));
        }
        // All repositories of a project share their blobs, and no other project's can be mounted.
        if let Some(digest) = self.query.get("mount")
            && blobs.open(digest).await?.is_some()
        {
            return Ok(self.created("blobs", digest));
        }
        Ok(self.progress(StatusCode::ACCEPTED, &blobs.begin().await?))
    }

    async fn upload(&self, upload: Upload, body: Body) -> Result<Response> {
        let blobs = self.blobs;
        let first = self.header(header::CONTENT_RANGE).map(|it| it.trim_start_matches("bytes "));
        if first.is_some_and(|it| it.split('-').next() != Some(upload.bytes().to_string().as_str()))
        {
            let text = format!("expected a chunk that begins at byte {}", upload.bytes());
            return Err(Error::new(StatusCode::RANGE_NOT_SATISFIABLE, "BLOB_UPLOAD_INVALID", text));
        }
        Ok(match self.head.method {
            Method::PATCH => {
                self.progress(StatusCode::ACCEPTED, &blobs.append(upload, body).await?)
            }
            Method::PUT => {
                let digest = self.query.get("digest").map_or("", String::as_str);
                blobs.finish(Some(upload), body, digest).await?;
                self.created("blobs", digest)
            }
            Method::DELETE => {
                blobs.cancel(&upload).await.map(|()| StatusCode::NO_CONTENT)?.into_response()
            }
            _ => self.progress(StatusCode::NO_CONTENT, &upload),
        })
    }
}
