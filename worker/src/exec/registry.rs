//! Downloads images from the cluster's registry or an external one, verifying downloads against
//! their digests.
//!
//! Sources: the OCI distribution specification, Docker's "Token Authentication Specification", and containers-auth.json(5).

use std::cell::RefCell;
use std::error::Error as _;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::spec::image::{ImageReference, MANIFEST_TYPES, check_digest, check_tag};
use regex::Regex;
use reqwest::header::{ACCEPT, AUTHORIZATION, WWW_AUTHENTICATE};
use reqwest::{Client, Response, StatusCode, Url};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::runtime::Runtime;

const DOCKER_HUB: &str = "docker.io";
/// The size limit for a manifest, image config or other response that is read into memory.
const MAX_DOCUMENT_BYTES: u64 = 16 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Retries per download. The cluster's registry gets more, because it may be electing a leader.
const RETRIES: u32 = 2;
const CLUSTER_RETRIES: u32 = 6;
/// The delay before the first retry, doubled for each later one.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
/// The error kind that marks retryable failures.
const TRANSIENT_ERROR: ErrorKind = ErrorKind::ConnectionAborted;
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

/// A blocking client for one repository of a registry.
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
        if cluster_access.is_none()
            && is_loopback(&url)
            && registry.send(&format!("{url}/v2/")).is_err()
            && registry.send(&format!("http://{host}/v2/")).is_ok_and(is_registry_response)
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
            false => !refresh && serde_json::from_slice::<serde::de::IgnoredAny>(cached).is_ok(),
        };
        if let Some(cached) = fs::read(&path).ok().filter(is_valid) {
            return Ok(cached);
        }

        fs::create_dir_all(&folder)?;
        let file = self.download(resource_type, tag_or_digest, MAX_DOCUMENT_BYTES)?;
        // A proxy may have responded with an HTML page.
        if read_json(&file).is_null() {
            return Err(io::Error::other(format!(
                "{} did not return JSON for `{tag_or_digest}`",
                self.host
            )));
        }

        let mut cache_file = tempfile::NamedTempFile::new_in(&folder)?;
        (&file).rewind()?;
        io::copy(&mut &file, &mut cache_file)?;
        cache_file.as_file().sync_all()?;
        cache_file.persist(&path)?;
        fs::read(path)
    }

    /// Downloads a blob or manifest to an anonymous file. `resource_type` is `blobs` or
    /// `manifests`. Only manifests can be requested by tag.
    pub(super) fn download(
        &self,
        resource_type: &str,
        tag_or_digest: &str,
        max_bytes: u64,
    ) -> io::Result<File> {
        let is_tag = resource_type == "manifests" && check_tag(tag_or_digest).is_ok();
        if !is_tag {
            check_digest(tag_or_digest).map_err(io::Error::other)?;
        }

        let url = format!("{}/v2/{}/{resource_type}/{tag_or_digest}", self.url, self.repository);
        let attempt = || {
            let mut response = self.send(&url)?;
            if response.status() == StatusCode::UNAUTHORIZED && !self.is_cluster_registry {
                self.log_in(&response)?;
                response = self.send(&url)?;
            }
            self.save_body(self.check_status(response)?, max_bytes)
        };

        let mut backoffs = (0..if self.is_cluster_registry { CLUSTER_RETRIES } else { RETRIES })
            .map(|it| INITIAL_BACKOFF * (1 << it));
        let (file, actual_digest) = loop {
            match (attempt(), backoffs.next()) {
                (Err(error), Some(backoff)) if error.kind() == TRANSIENT_ERROR => {
                    std::thread::sleep(backoff)
                }
                (result, _) => break result?,
            }
        };

        match is_tag || actual_digest == tag_or_digest {
            true => Ok(file),
            false => Err(self.corrupt_data_error(&format!(
                "the digest {actual_digest}, expected {tag_or_digest}"
            ))),
        }
    }

    /// Writes a response body to an anonymous file, and returns the file and its digest.
    fn save_body(&self, mut response: Response, max_bytes: u64) -> io::Result<(File, String)> {
        let mut file = tempfile::tempfile_in(&self.cache_dir)?;
        let mut hasher = Sha256::new();
        while let Some(chunk) = self.block_on(response.chunk())? {
            hasher.update(&chunk);
            file.write_all(&chunk)?;
            if file.stream_position()? > max_bytes {
                return Err(
                    self.corrupt_data_error(&format!("more than the expected {max_bytes} bytes"))
                );
            }
        }

        file.rewind()?;
        Ok((file, format!("sha256:{}", api::hex(hasher.finalize()))))
    }

    fn corrupt_data_error(&self, detail: &str) -> io::Error {
        let text = format!(
            "{} sent data with {detail}: the image is damaged in the registry and must be replaced",
            self.host
        );
        io::Error::new(ErrorKind::InvalidData, text)
    }

    fn block_on<T>(&self, future: impl Future<Output = reqwest::Result<T>>) -> io::Result<T> {
        self.runtime.block_on(future).map_err(|error| {
            let causes = std::iter::successors(error.source(), |&cause| cause.source());
            let cause = causes.last().unwrap_or(&error);
            io::Error::new(TRANSIENT_ERROR, format!("no response from {}: {cause}", self.host))
        })
    }

    fn send(&self, url: &str) -> io::Result<Response> {
        if let Some(reason) = &self.blocked_reason {
            return Err(io::Error::other(reason.clone()));
        }

        let mut request = self.client.get(url).header(ACCEPT, MANIFEST_TYPES.join(", "));
        // reqwest drops this header on a redirect to another host.
        if let Some(header_value) = self.authorization.borrow().clone() {
            request = request.header(AUTHORIZATION, header_value);
        }

        // The request's timers must be created inside the runtime.
        let _runtime_guard = self.runtime.enter();
        self.block_on(request.send())
    }

    fn check_status(&self, response: Response) -> io::Result<Response> {
        let status = response.status();
        let (kind, hint) = match (status.as_u16(), self.is_cluster_registry) {
            (200..300, _) => return Ok(response),
            (404, true) => (ErrorKind::Other, "; the image was deleted, so start a new run"),
            (404, false) => (ErrorKind::Other, "; check the name and the tag"),
            (401 | 403, false) => (ErrorKind::Other, LOGIN_HINT),
            (408 | 429 | 500.., _) => (TRANSIENT_ERROR, ""),
            _ => (ErrorKind::Other, ""),
        };

        let body = self
            .save_body(response, MAX_DOCUMENT_BYTES)
            .map(|it| read_json(&it.0))
            .unwrap_or_default();
        let message =
            body["errors"][0]["message"].as_str().map(|it| it.replace(char::is_control, " "));
        let detail = message.map(|it| format!(" ({it:.200})")).unwrap_or_default();
        Err(io::Error::new(kind, format!("{} returned {status}{detail}{hint}", self.host)))
    }

    /// Authenticates later requests with the user's password, or exchanges it for a token if the
    /// 401 response requires one.
    fn log_in(&self, rejection: &Response) -> io::Result<()> {
        let Self { host, repository, .. } = self;
        let credentials = find_credentials(&auth_files(), host, repository);
        self.authorization.replace(credentials.map(|credentials| format!("Basic {credentials}")));

        let challenge = rejection.headers().get(WWW_AUTHENTICATE).and_then(|it| it.to_str().ok());
        let challenge_param = |name: &str| {
            let pattern = Regex::new(&format!(r#"(?i)^bearer\b.*\b{name}="([^"]*)""#)).ok()?;
            Some(pattern.captures(challenge?)?[1].to_owned())
        };
        let Some(Ok(mut url)) = challenge_param("realm").map(|it| Url::parse(&it)) else {
            return Ok(());
        };
        if url.scheme() != "https" && !(is_loopback(url.as_str()) && self.url.starts_with("http:"))
        {
            return Err(io::Error::other(format!("{host} requires a login at {url}, without TLS")));
        }

        url.query_pairs_mut().append_pair("scope", &format!("repository:{repository}:pull"));
        url.query_pairs_mut()
            .extend_pairs(challenge_param("service").map(|service| ("service", service)));
        let response = self.check_status(self.send(url.as_str())?)?;
        let token_response = read_json(&self.save_body(response, MAX_DOCUMENT_BYTES)?.0);
        let token = token_response["token"].as_str().or(token_response["access_token"].as_str());
        self.authorization.replace(token.map(|token| format!("Bearer {token}")));
        Ok(())
    }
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
