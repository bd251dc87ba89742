//! The images that the cluster keeps, through its registry.

use api::ExitClass;
use api::spec::image::Reference;
use client::ClusterClient;
use reqwest::{Method, RequestBuilder, Response, StatusCode, header};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::http;

pub(super) struct Kept<'a> {
    access: &'a Access,
    url: String,
}

pub(super) struct Manifest {
    pub(super) digest: String,
    pub(super) bytes: Vec<u8>,
    media_type: header::HeaderValue,
}

impl<'a> Kept<'a> {
    pub(super) async fn new(access: &'a Access, client: &ClusterClient) -> Result<Self> {
        let url = http::url_for_programs(access, client).await?;
        Ok(Self { access, url: url.ok_or_else(|| CliError::usage(http::NO_HTTP))? })
    }

    fn address(&self) -> &str {
        self.url.rsplit('/').next().unwrap_or_default()
    }

    /// With these options, a build understands names in the same way.
    pub(super) fn options(&self) -> impl Iterator<Item = String> {
        let project = Some(&self.access.project).filter(|it| !it.is_empty());
        let project = project.map(|project| format!("--project={project}"));
        project.into_iter().chain([format!("--address={}", self.address())])
    }

    /// `None`: it is the name of another registry.
    pub(super) fn own(&self, name: &str) -> Result<Option<Reference>> {
        let found = Reference::parse(name).map_err(CliError::usage)?;
        let is_own = found.is_of_cluster() || found.host.as_deref() == Some(self.address());
        Ok(is_own.then_some(found))
    }

    /// A name that an image can get.
    pub(super) fn tag(&self, name: &str) -> Result<Reference> {
        self.own(name)?.filter(|it| it.digest.is_none()).ok_or_else(|| {
            CliError::usage(format!(
                "`{name}` is no name in this cluster's registry: expected NAME[:TAG], or the same in its ECR"
            ))
        })
    }

    fn request(&self, method: Method, name: &Reference, rest: &str) -> Result<RequestBuilder> {
        let path = match self.access.project.as_str() {
            project if project.is_empty() || name.repository.contains("--in-") => {
                name.repository.clone()
            }
            project => format!("{}--in-{project}", name.repository),
        };
        let url = format!("{}/v2/{path}/{rest}", self.url);
        http::request(method, &self.access.tls, &self.access.token()?, &url)
    }

    /// `None`: there is no such thing.
    async fn send(&self, request: RequestBuilder) -> Result<Option<Response>> {
        let answer = request.send().await.map_err(|error| http::no_answer(&self.url, &error))?;
        let class = match answer.status() {
            status if status.is_success() => return Ok(Some(answer)),
            StatusCode::NOT_FOUND => return Ok(None),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => ExitClass::Denied,
            _ => ExitClass::Unavailable,
        };
        let status = answer.status();
        let body: Value = serde_json::from_slice(&self.read(answer).await?).unwrap_or_default();
        let why = body["errors"][0]["message"].as_str().unwrap_or(status.as_str());
        Err(CliError::new(class, format!("the cluster's registry refused: {why}")))
    }

    async fn read(&self, answer: Response) -> Result<Vec<u8>> {
        Ok(answer.bytes().await.map_err(|error| http::no_answer(&self.url, &error))?.into())
    }

    pub(super) async fn find(&self, name: &Reference) -> Result<Option<Manifest>> {
        let request = self.request(Method::GET, name, &format!("manifests/{}", name.version()))?;
        let Some(answer) = self.send(request).await? else { return Ok(None) };
        let media_type = answer.headers().get(header::CONTENT_TYPE).cloned();
        let media_type = media_type.unwrap_or(header::HeaderValue::from_static(""));
        let bytes = self.read(answer).await?;
        let digest = format!("sha256:{}", api::hex(Sha256::digest(&bytes)));
        Ok(Some(Manifest { digest, bytes, media_type }))
    }

    pub(super) async fn existing(&self, name: &Reference) -> Result<Manifest> {
        self.find(name).await?.ok_or_else(|| missing(name))
    }

    pub(super) async fn put(&self, name: &Reference, manifest: Manifest) -> Result<()> {
        let request = self.request(Method::PUT, name, &format!("manifests/{}", name.version()))?;
        let request = request.header(header::CONTENT_TYPE, manifest.media_type);
        self.send(request.body(manifest.bytes)).await?.map(drop).ok_or_else(|| missing(name))
    }

    /// The description of an image.
    pub(super) async fn config(&self, name: &Reference, digest: &str) -> Result<Value> {
        let answer =
            self.send(self.request(Method::GET, name, &format!("blobs/{digest}"))?).await?;
        let bytes = self.read(answer.ok_or_else(|| missing(name))?).await?;
        serde_json::from_slice(&bytes).or_usage("the description of the image is damaged")
    }
}

pub(super) fn missing(name: &Reference) -> CliError {
    CliError::new(
        ExitClass::NotFound,
        format!("the cluster keeps no image `{name}`: build it first"),
    )
}
