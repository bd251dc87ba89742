//! Downloads images from the cluster's registry or an external one, verifying downloads against
//! their digests.
//!
//! Sources: the OCI distribution specification, Docker's "Token Authentication Specification", and containers-auth.json(5).

mod retry;
mod transfer;

use std::cell::RefCell;
use std::error::Error as _;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::spec::image::{ImageReference, MANIFEST_TYPES, MAX_BLOB_BYTES, check_digest, check_tag};
use regex::Regex;
use reqwest::header::{ACCEPT, AUTHORIZATION, HeaderName, RANGE, RETRY_AFTER, WWW_AUTHENTICATE};
use reqwest::{Client, Response, StatusCode, Url};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::runtime::Runtime;

use self::retry::{CLUSTER_RETRIES, Failure, PATIENT_RETRIES, QUICK_RETRIES};
use self::transfer::Resource;

const DOCKER_HUB: &str = "docker.io";
/// The size limit for a manifest, image config or other response that is read into memory.
const MAX_DOCUMENT_BYTES: u64 = 16 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// A transfer has no time limit, but is retried after this long without data.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The kind of the errors for a registry that is unreachable or refuses a request. Damaged data
/// and this host's own errors have other kinds.
pub(super) const REGISTRY_ERROR: ErrorKind = ErrorKind::ConnectionAborted;
const LOGIN_HINT: &str =
    "; check the name, or log in on this host with `podman login` or a similar tool";

/// How a task reaches the cluster's registry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ClusterRegistryAccess {
    /// The URL of the tunnel through which the worker forwards requests to the registry.
    pub(crate) url: String,
    /// The credentials of the task.
    pub(crate) key: String,
}

/// A client for one repository of a registry.
pub(super) struct RegistryClient {
    /// The client owns its runtime so that dropping the client stops all its threads. A process
    /// must be single-threaded to enter a new user namespace.
    runtime: Runtime,
    client: Client,
    /// The registry's name in messages.
    host: String,
    /// The base URL, such as `https://host`.
    url: String,
    repository: String,
    is_cluster_registry: bool,
    authorization: RefCell<Option<String>>,
    /// The host's image cache. Its `documents` subfolder caches manifests and image configs.
    cache_dir: PathBuf,
    /// If set, every request fails with this message.
    pub(super) blocked_reason: Option<String>,
}

pub(super) fn digest_of(content: &[u8]) -> String {
    format!("sha256:{}", api::hex(Sha256::digest(content)))
}

fn is_loopback(url: &str) -> bool {
    Url::parse(url).is_ok_and(|url| url.host_str().is_some_and(api::offline::is_loopback))
}

fn registry_error(message: String) -> io::Error {
    io::Error::new(REGISTRY_ERROR, message)
}

fn header(response: &Response, name: HeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}

/// Returns whether the server of `url` sent the response, and not a server that it redirects to.
fn is_from_same_origin(url: &str, response: &Response) -> bool {
    Url::parse(url).is_ok_and(|url| url.origin() == response.url().origin())
}

impl RegistryClient {
    /// Creates a client for the cluster's registry if `cluster_access` is set, else for the
    /// registry in `name`, else for Docker Hub.
    pub(super) fn new(
        name: &ImageReference,
        cluster_access: Option<&ClusterRegistryAccess>,
        cache_dir: &Path,
    ) -> io::Result<Self> {
        let explicit_host =
            name.host.as_deref().filter(|it| ![DOCKER_HUB, "index.docker.io"].contains(it));
        let (host, url) = match (cluster_access, explicit_host) {
            (Some(cluster_access), _) => ("the cluster", cluster_access.url.clone()),
            (None, Some(host)) => (host, format!("https://{host}")),
            (None, None) => (DOCKER_HUB, "https://registry-1.docker.io".to_owned()),
        };
        let is_official = host == DOCKER_HUB && !name.repository.contains('/');
        let prefix = if is_official { "library/" } else { "" };

        let client = Client::builder().connect_timeout(CONNECT_TIMEOUT).read_timeout(READ_TIMEOUT);
        let client = match cluster_access {
            Some(_) => client.no_proxy().tls_certs_only([]),
            None if is_loopback(&url) => client.no_proxy(),
            None => client,
        };

        let mut registry = Self {
            runtime: tokio::runtime::Builder::new_current_thread().enable_all().build()?,
            client: client.user_agent("cohort").build().map_err(io::Error::other)?,
            host: host.to_owned(),
            url: url.clone(),
            repository: format!("{prefix}{}", name.repository),
            is_cluster_registry: cluster_access.is_some(),
            authorization: cluster_access
                .map(|cluster_access| format!("Bearer {}", cluster_access.key))
                .into(),
            cache_dir: cache_dir.to_owned(),
            blocked_reason: None,
        };

        // Like Docker, fall back to plain HTTP for a local registry. A registry that requires TLS
        // rejects the HTTP probe. The URL then stays HTTPS, and the first download reports the TLS
        // error.
        let is_registry_response = |it: Response| matches!(it.status().as_u16(), 200 | 401);
        let probe =
            |base_url: &str| registry.block_on(registry.send(&format!("{base_url}/v2/"), 0, None));
        if cluster_access.is_none()
            && is_loopback(&url)
            && probe(&url).is_err()
            && probe(&format!("http://{host}")).is_ok_and(is_registry_response)
        {
            registry.url = format!("http://{host}");
        }
        Ok(registry)
    }

    /// Returns the manifest for a tag or digest. `refresh` bypasses the host's cache for tags.
    pub(super) fn fetch_manifest(&self, tag_or_digest: &str, refresh: bool) -> io::Result<Vec<u8>> {
        // The cluster retains the manifest as a blob while a workload runs, even if the image is
        // deleted.
        self.fetch_document(
            if self.is_cluster_registry { "blobs" } else { "manifests" },
            tag_or_digest,
            refresh,
        )
    }

    /// Returns an image's config blob.
    pub(super) fn fetch_config(&self, digest: &str) -> io::Result<Vec<u8>> {
        self.fetch_document("blobs", digest, false)
    }

    fn fetch_document(
        &self,
        resource_type: &str,
        tag_or_digest: &str,
        refresh: bool,
    ) -> io::Result<Vec<u8>> {
        let cache_key = format!("{} {} {tag_or_digest}", self.host, self.repository);
        let folder = self.cache_dir.join("documents");
        let path = folder.join(api::hex(Sha256::digest(cache_key)));

        let is_valid = |cached: &Vec<u8>| match tag_or_digest.contains(':') {
            true => digest_of(cached) == tag_or_digest,
            false => !refresh && is_json(cached),
        };
        if let Some(cached) = fs::read(&path).ok().filter(is_valid) {
            return Ok(cached);
        }

        // Only manifests can be requested by tag.
        let is_tag = resource_type == "manifests" && check_tag(tag_or_digest).is_ok();
        if !is_tag {
            check_digest(tag_or_digest).map_err(io::Error::other)?;
        }
        let resource = Resource {
            url: self.resource_url(resource_type, tag_or_digest),
            digest: (!is_tag).then_some(tag_or_digest),
            bytes: None,
            max_bytes: MAX_DOCUMENT_BYTES,
            is_resumable: false,
            max_retries: if self.is_cluster_registry { CLUSTER_RETRIES } else { QUICK_RETRIES },
        };

        fs::create_dir_all(&folder)?;
        let file = tempfile::NamedTempFile::new_in(&folder)?;
        self.block_on(self.download(&resource, file.as_file()))?;

        // A proxy may have responded with an HTML page.
        let content = fs::read(file.path())?;
        if !is_json(&content) {
            let problem = format!("{} did not return JSON for `{tag_or_digest}`", self.host);
            return Err(registry_error(problem));
        }

        file.as_file().sync_all()?;
        file.persist(&path)?;
        Ok(content)
    }

    /// Completes `file`, which is empty or holds the start of a layer. `bytes` is the layer's size,
    /// or 0 if it is unknown. Run this with [`Self::block_on`].
    pub(super) async fn download_layer(
        &self,
        digest: &str,
        bytes: u64,
        file: &File,
    ) -> io::Result<()> {
        let bytes = (bytes > 0).then_some(bytes);
        let resource = Resource {
            url: self.resource_url("blobs", digest),
            digest: Some(digest),
            bytes,
            max_bytes: bytes.unwrap_or(MAX_BLOB_BYTES),
            is_resumable: true,
            max_retries: PATIENT_RETRIES,
        };
        self.download(&resource, file).await
    }

    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    fn resource_url(&self, resource_type: &str, tag_or_digest: &str) -> String {
        format!("{}/v2/{}/{resource_type}/{tag_or_digest}", self.url, self.repository)
    }

    fn connection_failure(&self, error: &reqwest::Error) -> Failure {
        let causes = std::iter::successors(error.source(), |&cause| cause.source());
        let cause = causes.last().unwrap_or(error);
        Failure::Transient(registry_error(format!("no response from {}: {cause}", self.host)))
    }

    /// Requests the bytes from `start` on, and follows redirects.
    async fn send(
        &self,
        url: &str,
        start: u64,
        authorization: Option<&str>,
    ) -> Result<Response, Failure> {
        if let Some(reason) = &self.blocked_reason {
            return Err(Failure::Permanent(io::Error::other(reason.clone())));
        }

        let mut request = self.client.get(url).header(ACCEPT, MANIFEST_TYPES.join(", "));
        if start > 0 {
            request = request.header(RANGE, format!("bytes={start}-"));
        }
        // reqwest drops this header on a redirect to another host.
        if let Some(header_value) = authorization {
            request = request.header(AUTHORIZATION, header_value);
        }
        request.send().await.map_err(|error| self.connection_failure(&error))
    }

    /// Like [`Self::send`], but logs in if the registry requires it or the token has expired.
    async fn send_authorized(&self, url: &str, start: u64) -> Result<Response, Failure> {
        let is_rejection = |response: &Response| {
            matches!(response.status().as_u16(), 401 | 403) && is_from_same_origin(url, response)
        };

        let authorization = self.authorization.borrow().clone();
        let mut response = self.send(url, start, authorization.as_deref()).await?;
        if self.is_cluster_registry || !is_rejection(&response) {
            return Ok(response);
        }

        // Some registries, such as NVIDIA's, answer an expired token with a challenge that
        // anonymous users cannot meet. Only a request without the token gets the usual challenge.
        if authorization.is_some() {
            response = self.send(url, start, None).await?;
        }
        if !is_rejection(&response) || response.status() != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }

        let authorization = self.log_in(&response).await?;
        self.authorization.replace(authorization.clone());
        self.send(url, start, authorization.as_deref()).await
    }

    /// Returns a successful response to a request for `url`, or else the kind of its failure.
    async fn check_status(&self, url: &str, response: Response) -> Result<Response, Failure> {
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }

        let is_redirected = Url::parse(url).is_ok_and(|url| url != *response.url());
        let retry_seconds = header(&response, RETRY_AFTER)
            .and_then(|text| store::retry_after_seconds(text, api::now_ms()))
            .filter(|_| matches!(status.as_u16(), 429 | 503));
        let hint = match (status.as_u16(), self.is_cluster_registry) {
            (404, true) => "; the image was deleted, so start a new run",
            (404, false) => "; check the name and the tag",
            (401 | 403, false) if is_from_same_origin(url, &response) => LOGIN_HINT,
            _ => "",
        };

        let body = self.read_json_body(response).await.unwrap_or_default();
        let message =
            body["errors"][0]["message"].as_str().map(|it| it.replace(char::is_control, " "));
        let detail = message.map(|it| format!(" ({it:.200})")).unwrap_or_default();
        let wait = retry_seconds.map(|it| format!(" and asks to wait {it} s")).unwrap_or_default();
        let error = registry_error(format!("{} returned {status}{detail}{wait}{hint}", self.host));

        let retry_after = retry_seconds.map(Duration::from_secs);
        Err(match status.as_u16() {
            429 => Failure::Busy { error, retry_after },
            503 if retry_after.is_some() => Failure::Busy { error, retry_after },
            408 | 500.. => Failure::Transient(error),
            // This is how storage services refuse a signed URL that has expired.
            400 | 401 | 403 | 410 if is_redirected => Failure::Transient(error),
            _ => Failure::Permanent(error),
        })
    }

    /// Reads a small response. Returns null if it is not JSON, or is too large.
    async fn read_json_body(&self, mut response: Response) -> Result<Value, Failure> {
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|it| self.connection_failure(&it))? {
            body.extend_from_slice(&chunk);
            if body.len() as u64 > MAX_DOCUMENT_BYTES {
                return Ok(Value::Null);
            }
        }
        Ok(serde_json::from_slice(&body).unwrap_or_default())
    }

    /// Returns the `Authorization` header that a 401 response asks for: the user's password, or a
    /// token that is issued for the password or to anyone.
    async fn log_in(&self, rejection: &Response) -> Result<Option<String>, Failure> {
        let Self { host, repository, .. } = self;
        let credentials = find_credentials(&auth_files(), host, repository);
        let password_header = credentials.map(|credentials| format!("Basic {credentials}"));

        let challenge = header(rejection, WWW_AUTHENTICATE);
        let challenge_param = |name: &str| {
            let pattern = Regex::new(&format!(r#"(?i)^bearer\b.*\b{name}="([^"]*)""#)).ok()?;
            Some(pattern.captures(challenge?)?[1].to_owned())
        };
        let Some(Ok(mut url)) = challenge_param("realm").map(|it| Url::parse(&it)) else {
            return Ok(password_header);
        };
        if url.scheme() != "https" && !(is_loopback(url.as_str()) && self.url.starts_with("http:"))
        {
            let problem = format!("{host} requires a login at {url}, without TLS");
            return Err(Failure::Permanent(registry_error(problem)));
        }

        url.query_pairs_mut().append_pair("scope", &format!("repository:{repository}:pull"));
        url.query_pairs_mut()
            .extend_pairs(challenge_param("service").map(|service| ("service", service)));
        let response = self.send(url.as_str(), 0, password_header.as_deref()).await?;
        let response = self.check_status(url.as_str(), response).await?;

        let token_response = self.read_json_body(response).await?;
        let token = token_response["token"].as_str().or(token_response["access_token"].as_str());
        Ok(token.map(|token| format!("Bearer {token}")))
    }
}

fn is_json(content: &[u8]) -> bool {
    serde_json::from_slice::<serde::de::IgnoredAny>(content).is_ok()
}

/// Parses a file as JSON. Returns null if it is invalid.
fn read_json(file: &File) -> Value {
    serde_json::from_reader(io::BufReader::new(file)).unwrap_or_default()
}

/// Returns the credential files of `podman login` and `docker login`.
fn auth_files() -> Vec<PathBuf> {
    let path_under =
        |name: &str, path: &str| Some(PathBuf::from(std::env::var_os(name)?).join(path));
    let files = [
        std::env::var_os("REGISTRY_AUTH_FILE").map(PathBuf::from),
        path_under("XDG_RUNTIME_DIR", "containers/auth.json"),
        Some(format!("/run/containers/{}/auth.json", nix::unistd::geteuid()).into()),
        path_under("XDG_CONFIG_HOME", "containers/auth.json")
            .or(path_under("HOME", ".config/containers/auth.json")),
        path_under("DOCKER_CONFIG", "config.json").or(path_under("HOME", ".docker/config.json")),
    ];
    files.into_iter().flatten().collect()
}

/// Returns the credentials with the longest matching key, from the first file that has a match.
fn find_credentials(files: &[PathBuf], host: &str, repository: &str) -> Option<String> {
    let name = format!("{host}/{repository}/");
    let match_length = |key: &str| {
        // Docker's keys can be URLs, such as `https://index.docker.io/v1/`.
        let key =
            key.split_once("://").map_or(key, |(_, rest)| rest.split('/').next().unwrap_or(rest));
        name.starts_with(&format!("{}/", if key == "index.docker.io" { DOCKER_HUB } else { key }))
            .then_some(key.len())
    };

    files.iter().find_map(|file| {
        let auth_config = read_json(&File::open(file).ok()?);
        let entries = auth_config["auths"].as_object()?.iter();
        let entries = entries.filter_map(|(key, entry)| {
            Some((match_length(key)?, entry["auth"].as_str()?.to_owned()))
        });
        entries
            .filter(|(_, credentials)| !credentials.is_empty())
            .max()
            .map(|(_, credentials)| credentials)
    })
}
