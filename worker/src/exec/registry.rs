//! Reads images from a registry: the cluster's own, or any other. Everything that arrives is compared with its digest.
//!
//! Sources: the OCI distribution specification, Docker's "Token Authentication Specification", and containers-auth.json(5).

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::spec::image::{MANIFEST_TYPES, Reference, check_digest};
use regex::Regex;
use reqwest::header::{ACCEPT, AUTHORIZATION, WWW_AUTHENTICATE};
use reqwest::{Client, RequestBuilder, Response, StatusCode, Url};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::runtime::Runtime;

const DOCKER_HUB: &str = "docker.io";
/// Largest manifest, description or other answer that is read into memory.
const DOCUMENT_BYTES_MAX: u64 = 16 << 20;
const CONNECT_WAIT: Duration = Duration::from_secs(15);
const READ_WAIT: Duration = Duration::from_secs(60);
/// Attempts at a download. The cluster gets more, because it may be electing a leader.
const ATTEMPTS: u32 = 3;
const OWN_ATTEMPTS: u32 = 7;
/// It doubles with each attempt.
const PAUSE: Duration = Duration::from_millis(250);
/// The kind of the errors that may pass.
const PASSING: ErrorKind = ErrorKind::ConnectionAborted;

/// How a task reaches the cluster's registry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct OwnRegistry {
    /// That of the worker's tunnel.
    pub(crate) url: String,
    /// The credentials of the task.
    pub(crate) key: String,
}

/// One repository of a registry.
pub(super) struct Registry {
    /// Its threads end with it, which a new namespace needs.
    runtime: Runtime,
    client: Client,
    /// For messages.
    host: String,
    /// Such as `https://host/v2/`.
    url: String,
    repository: String,
    is_own: bool,
    /// The user and the password, in Base64.
    login: Option<String>,
    authorization: RefCell<Option<String>>,
    /// The host's images. Its subfolder `documents` keeps the manifests and descriptions that were read.
    cache: PathBuf,
}

pub(super) fn digest_of(content: &[u8]) -> String {
    format!("sha256:{}", api::hex(Sha256::digest(content)))
}

fn is_loopback(url: &Url) -> bool {
    url.host_str().is_some_and(api::outside::is_loopback)
}

impl Registry {
    pub(super) fn own(own: &OwnRegistry, name: &Reference, cache: &Path) -> io::Result<Self> {
        let client = Client::builder().no_proxy().tls_certs_only([]);
        Ok(Self {
            is_own: true,
            authorization: Some(format!("Bearer {}", own.key)).into(),
            ..Self::new(client, "the cluster", &own.url, name.repository.clone(), cache)?
        })
    }

    /// Without a registry in the name, it is Docker Hub.
    pub(super) fn outside(name: &Reference, cache: &Path) -> io::Result<Self> {
        let host = name.host.as_deref().filter(|it| *it != "index.docker.io").unwrap_or(DOCKER_HUB);
        let is_official = host == DOCKER_HUB && !name.repository.contains('/');
        let repository =
            format!("{}{}", if is_official { "library/" } else { "" }, name.repository);
        let url =
            format!("https://{}", if host == DOCKER_HUB { "registry-1.docker.io" } else { host });
        let is_local = Url::parse(&url).is_ok_and(|url| is_loopback(&url));
        let client = if is_local { Client::builder().no_proxy() } else { Client::builder() };
        let login = login(&auth_files(), host, &repository);
        let mut registry = Self { login, ..Self::new(client, host, &url, repository, cache)? };
        // As for Docker, one on this machine needs no TLS.
        if is_local
            && registry.runtime.block_on(registry.send(registry.client.get(&registry.url))).is_err()
        {
            registry.url = registry.url.replacen("https", "http", 1);
        }
        Ok(registry)
    }

    fn new(
        client: reqwest::ClientBuilder,
        host: &str,
        url: &str,
        repository: String,
        cache: &Path,
    ) -> io::Result<Self> {
        let client =
            client.connect_timeout(CONNECT_WAIT).read_timeout(READ_WAIT).user_agent("cohort");
        Ok(Self {
            runtime: tokio::runtime::Builder::new_current_thread().enable_all().build()?,
            client: client.build().map_err(io::Error::other)?,
            host: host.to_owned(),
            url: format!("{url}/v2/"),
            repository,
            is_own: false,
            login: None,
            authorization: RefCell::default(),
            cache: cache.to_owned(),
        })
    }

    /// The digest that all processes of this task's workload use for a name: the first that one of them has `found`.
    pub(super) fn agree(&self, name: &str, found: &str) -> io::Result<String> {
        let request =
            || self.client.post(format!("{}_agree", self.url)).body(format!("{found} {name}"));
        io::read_to_string(self.download(&request, None, DOCUMENT_BYTES_MAX)?)
    }

    /// The manifest with a tag or a digest. The host remembers it, unless `is_fresh`. `may_ask` can forbid the request.
    pub(super) fn manifest(
        &self,
        version: &str,
        is_fresh: bool,
        may_ask: impl Fn() -> io::Result<()>,
    ) -> io::Result<Vec<u8>> {
        // The cluster keeps it as a blob for a workload that runs, also if the image is deleted.
        self.document(if self.is_own { "blobs" } else { "manifests" }, version, is_fresh, &may_ask)
    }

    /// The description of an image.
    pub(super) fn config(&self, digest: &str) -> io::Result<Vec<u8>> {
        check_digest(digest).map_err(io::Error::other)?;
        self.document("blobs", digest, false, &|| Ok(()))
    }

    /// A layer, in a file without a name.
    pub(super) fn layer(&self, digest: &str, bytes: u64) -> io::Result<File> {
        check_digest(digest).map_err(io::Error::other)?;
        self.download(
            &|| self.get("blobs", digest),
            Some(digest),
            if bytes == 0 { u64::MAX } else { bytes },
        )
    }

    fn get(&self, kind: &str, version: &str) -> RequestBuilder {
        let url = format!("{}{}/{kind}/{version}", self.url, self.repository);
        self.client.get(url).header(ACCEPT, MANIFEST_TYPES.join(", "))
    }

    fn document(
        &self,
        kind: &str,
        version: &str,
        is_fresh: bool,
        may_ask: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<Vec<u8>> {
        let folder = self.cache.join("documents");
        let path = |version: &str| {
            folder.join(api::hex(Sha256::digest(format!(
                "{} {} {version}",
                self.host, self.repository
            ))))
        };
        let digest = Some(version).filter(|it| it.contains(':'));
        let is_right = |known: &Vec<u8>| {
            digest.map_or(!is_fresh && !known.is_empty(), |it| digest_of(known) == it)
        };
        if let Some(known) = fs::read(path(version)).ok().filter(is_right) {
            return Ok(known);
        }
        may_ask()?;
        let text = io::read_to_string(self.download(
            &|| self.get(kind, version),
            digest,
            DOCUMENT_BYTES_MAX,
        )?)?;
        // A proxy may have answered with a page.
        serde_json::from_str::<Value>(&text).map_err(|_| {
            io::Error::other(format!("{} has sent no JSON for `{version}`", self.host))
        })?;
        fs::create_dir_all(&folder)?;
        for name in [digest_of(text.as_bytes()).as_str(), version] {
            let mut file = tempfile::NamedTempFile::new_in(&folder)?;
            file.write_all(text.as_bytes())?;
            file.persist(path(name))?;
        }
        Ok(text.into_bytes())
    }

    fn download(
        &self,
        request: &dyn Fn() -> RequestBuilder,
        digest: Option<&str>,
        bytes_max: u64,
    ) -> io::Result<File> {
        fs::create_dir_all(&self.cache)?;
        let attempt = async || {
            let (mut answer, mut file) =
                (self.answer(request).await?, tempfile::tempfile_in(&self.cache)?);
            let (mut hash, mut bytes, host) = (Sha256::new(), 0, &self.host);
            let wrong = |text: String| {
                io::Error::new(ErrorKind::InvalidData, format!("{host} has sent {text}"))
            };
            while let Some(piece) = answer.chunk().await.map_err(|error| self.lost(&error))? {
                bytes += piece.len() as u64;
                if bytes > bytes_max {
                    return Err(wrong(format!(
                        "more than the {bytes_max} bytes that were expected"
                    )));
                }
                hash.update(&piece);
                file.write_all(&piece)?;
            }
            let found = format!("sha256:{}", api::hex(hash.finalize()));
            match digest.filter(|expected| *expected != found) {
                Some(expected) => Err(wrong(format!(
                    "data with the digest {found}, expected {expected}: they are damaged there"
                ))),
                None => file.rewind().map(|()| file),
            }
        };
        let attempts = if self.is_own { OWN_ATTEMPTS } else { ATTEMPTS };
        for failed in 1..attempts {
            match self.runtime.block_on(attempt()) {
                Err(error) if error.kind() == PASSING => {
                    std::thread::sleep(PAUSE * (1 << failed) / 2)
                }
                ended => return ended,
            }
        }
        self.runtime.block_on(attempt())
    }

    fn lost(&self, error: &(dyn std::error::Error + 'static)) -> io::Error {
        let cause =
            std::iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error);
        io::Error::new(PASSING, format!("no answer from {}: {cause}", self.host))
    }

    async fn send(&self, mut request: RequestBuilder) -> io::Result<Response> {
        // reqwest leaves it out after a redirect to another host.
        if let Some(shown) = self.authorization.borrow().clone() {
            request = request.header(AUTHORIZATION, shown);
        }
        request.send().await.map_err(|error| self.lost(&error))
    }

    /// An answer that is a success. It logs in if the registry asks for that.
    async fn answer(&self, request: &dyn Fn() -> RequestBuilder) -> io::Result<Response> {
        let mut answer = self.send(request()).await?;
        if answer.status() == StatusCode::UNAUTHORIZED && !self.is_own {
            let challenge = answer.headers().get(WWW_AUTHENTICATE).and_then(|it| it.to_str().ok());
            self.log_in(challenge.unwrap_or_default()).await?;
            answer = self.send(request()).await?;
        }
        self.accepted(answer).await
    }

    async fn accepted(&self, mut answer: Response) -> io::Result<Response> {
        let status = answer.status();
        if status.is_success() {
            return Ok(answer);
        }
        let start = answer.chunk().await.ok().flatten().unwrap_or_default();
        let told = serde_json::from_slice::<Value>(&start).unwrap_or_default();
        let told = told["errors"][0]["message"]
            .as_str()
            .map(|it| format!(" ({:.200})", it.replace(char::is_control, " ")));
        let (kind, remedy) = match status.as_u16() {
            404 if self.is_own => {
                (ErrorKind::NotFound, "; the image was deleted, so start a new run")
            }
            404 => (ErrorKind::NotFound, "; check the name and the tag"),
            401 | 403 if !self.is_own => (
                ErrorKind::PermissionDenied,
                "; check the name, or log in on this host with `podman login` or its like",
            ),
            408 | 429 | 500.. => (PASSING, ""),
            _ => (ErrorKind::Other, ""),
        };
        Err(io::Error::new(
            kind,
            format!("{} answers {status}{}{remedy}", self.host, told.unwrap_or_default()),
        ))
    }

    async fn log_in(&self, challenge: &str) -> io::Result<()> {
        self.authorization.replace(self.login.as_ref().map(|login| format!("Basic {login}")));
        let member = |name: &str| {
            let found = Regex::new(&format!(r#"(?i)^bearer\b.*\b{name}="([^"]*)""#))
                .ok()?
                .captures(challenge)?;
            Some(found[1].to_owned())
        };
        let Some(mut url) = member("realm").and_then(|realm| Url::parse(&realm).ok()) else {
            return Ok(());
        };
        if url.scheme() != "https" && !(is_loopback(&url) && self.url.starts_with("http:")) {
            return Err(io::Error::other(format!(
                "{} asks for a login at {url}, without TLS",
                self.host
            )));
        }
        url.query_pairs_mut().append_pair("scope", &format!("repository:{}:pull", self.repository));
        url.query_pairs_mut().extend_pairs(member("service").map(|service| ("service", service)));
        let mut answer = self.accepted(self.send(self.client.get(url)).await?).await?;
        let mut text = Vec::new();
        while (text.len() as u64) < DOCUMENT_BYTES_MAX
            && let Some(piece) = answer.chunk().await.map_err(|error| self.lost(&error))?
        {
            text.extend(piece);
        }
        let issued = serde_json::from_slice::<Value>(&text).unwrap_or_default();
        let token = issued["token"].as_str().or(issued["access_token"].as_str());
        self.authorization.replace(token.map(|token| format!("Bearer {token}")));
        Ok(())
    }
}

/// Where `podman login` and `docker login` write.
fn auth_files() -> Vec<PathBuf> {
    let below = |name: &str, path: &str| Some(PathBuf::from(std::env::var_os(name)?).join(path));
    let files = [
        std::env::var_os("REGISTRY_AUTH_FILE").map(PathBuf::from),
        below("XDG_RUNTIME_DIR", "containers/auth.json"),
        Some(format!("/run/containers/{}/auth.json", nix::unistd::geteuid()).into()),
        below("XDG_CONFIG_HOME", "containers/auth.json")
            .or(below("HOME", ".config/containers/auth.json")),
        below("DOCKER_CONFIG", "config.json").or(below("HOME", ".docker/config.json")),
    ];
    files.into_iter().flatten().collect()
}

/// The entry that fits best, in the first file that has one.
fn login(files: &[PathBuf], host: &str, repository: &str) -> Option<String> {
    let name = format!("{host}/{repository}/");
    let fits = |key: &str| {
        // Docker's keys can be URLs, such as `https://index.docker.io/v1/`.
        let key =
            key.split_once("://").map_or(key, |(_, rest)| rest.split('/').next().unwrap_or(rest));
        name.starts_with(&format!("{}/", if key == "index.docker.io" { DOCKER_HUB } else { key }))
            .then_some(key.len())
    };
    files.iter().find_map(|file| {
        let file: Value = serde_json::from_slice(&fs::read(file).ok()?).ok()?;
        let entries = file["auths"].as_object()?.iter();
        let entries =
            entries.filter_map(|(key, it)| Some((fits(key)?, it["auth"].as_str()?.to_owned())));
        entries.filter(|(_, login)| !login.is_empty()).max().map(|(_, login)| login)
    })
}
