//! Reads images from a registry: the cluster's own, or any other. Everything that arrives is compared with its digest.
//!
//! Sources: the OCI distribution specification, Docker's "Token Authentication Specification", and containers-auth.json(5).

use std::cell::RefCell;
use std::error::Error as _;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::spec::image::{MANIFEST_TYPES, Reference, check_digest, check_tag};
use regex::Regex;
use reqwest::header::{ACCEPT, AUTHORIZATION, WWW_AUTHENTICATE};
use reqwest::{Client, Response, StatusCode, Url};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::runtime::Runtime;

const DOCKER_HUB: &str = "docker.io";
/// Largest manifest, description or other answer that is read into memory.
const DOCUMENT_BYTES_MAX: u64 = 16 << 20;
const CONNECT_WAIT: Duration = Duration::from_secs(15);
const READ_WAIT: Duration = Duration::from_secs(60);
/// Of a download. The cluster gets more, because it may be electing a leader.
const RETRIES: u32 = 2;
const OWN_RETRIES: u32 = 6;
/// It doubles with each attempt.
const PAUSE: Duration = Duration::from_millis(250);
/// The kind of the errors that may pass.
const PASSING: ErrorKind = ErrorKind::ConnectionAborted;
const LOG_IN: &str = "; check the name, or log in on this host with `podman login` or its like";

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
    /// Such as `https://host`.
    url: String,
    repository: String,
    is_own: bool,
    authorization: RefCell<Option<String>>,
    /// The host's images. Its subfolder `documents` keeps the manifests and descriptions that were read.
    cache: PathBuf,
    /// Why no request may be sent.
    pub(super) forbidden: Option<String>,
}

pub(super) fn digest_of(content: &[u8]) -> String {
    format!("sha256:{}", api::hex(Sha256::digest(content)))
}

fn is_loopback(url: &str) -> bool {
    Url::parse(url).is_ok_and(|url| url.host_str().is_some_and(api::outside::is_loopback))
}

impl Registry {
    /// The cluster's if there is `own`, or else that in the name, or else Docker Hub.
    pub(super) fn new(
        name: &Reference,
        own: Option<&OwnRegistry>,
        cache: &Path,
    ) -> io::Result<Self> {
        let named = name.host.as_deref().filter(|it| ![DOCKER_HUB, "index.docker.io"].contains(it));
        let (host, url) = match (own, named) {
            (Some(own), _) => ("the cluster", own.url.clone()),
            (None, Some(host)) => (host, format!("https://{host}")),
            (None, None) => (DOCKER_HUB, "https://registry-1.docker.io".to_owned()),
        };
        let is_official = host == DOCKER_HUB && !name.repository.contains('/');
        let prefix = if is_official { "library/" } else { "" };
        let client = Client::builder().connect_timeout(CONNECT_WAIT).read_timeout(READ_WAIT);
        let client = match own {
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
            is_own: own.is_some(),
            authorization: own.map(|own| format!("Bearer {}", own.key)).into(),
            cache: cache.to_owned(),
            forbidden: None,
        };
        // As for Docker, one on this machine needs no TLS. One with TLS refuses plain HTTP, so its own error is shown.
        let answers = |it: Response| matches!(it.status().as_u16(), 200 | 401);
        if own.is_none()
            && is_loopback(&url)
            && registry.send(&format!("{url}/v2/")).is_err()
            && registry.send(&format!("http://{host}/v2/")).is_ok_and(answers)
        {
            registry.url = format!("http://{host}");
        }
        Ok(registry)
    }

    /// The manifest with a tag or a digest. The host remembers it, unless `is_fresh`.
    pub(super) fn manifest(&self, version: &str, is_fresh: bool) -> io::Result<Vec<u8>> {
        // The cluster keeps it as a blob for a workload that runs, also if the image is deleted.
        self.document(if self.is_own { "blobs" } else { "manifests" }, version, is_fresh)
    }

    /// The description of an image.
    pub(super) fn config(&self, digest: &str) -> io::Result<Vec<u8>> {
        self.document("blobs", digest, false)
    }

    fn document(&self, kind: &str, version: &str, is_fresh: bool) -> io::Result<Vec<u8>> {
        let name = format!("{} {} {version}", self.host, self.repository);
        let folder = self.cache.join("documents");
        let path = folder.join(api::hex(Sha256::digest(name)));
        let is_right = |known: &Vec<u8>| match version.contains(':') {
            true => digest_of(known) == version,
            false => !is_fresh && serde_json::from_slice::<serde::de::IgnoredAny>(known).is_ok(),
        };
        if let Some(known) = fs::read(&path).ok().filter(is_right) {
            return Ok(known);
        }
        fs::create_dir_all(&folder)?;
        let file = self.download(kind, version, DOCUMENT_BYTES_MAX)?;
        // A proxy may have answered with a page.
        if json_in(&file).is_null() {
            return Err(io::Error::other(format!(
                "{} has sent no JSON for `{version}`",
                self.host
            )));
        }
        let mut kept = tempfile::NamedTempFile::new_in(&folder)?;
        (&file).rewind()?;
        io::copy(&mut &file, &mut kept)?;
        kept.as_file().sync_all()?;
        kept.persist(&path)?;
        fs::read(path)
    }

    /// A blob or a manifest, in a file without a name. `version`: its digest, or the tag of a manifest.
    pub(super) fn download(&self, kind: &str, version: &str, bytes_max: u64) -> io::Result<File> {
        let is_tag = kind == "manifests" && check_tag(version).is_ok();
        if !is_tag {
            check_digest(version).map_err(io::Error::other)?;
        }
        let url = format!("{}/v2/{}/{kind}/{version}", self.url, self.repository);
        let attempt = || {
            let mut answer = self.send(&url)?;
            if answer.status() == StatusCode::UNAUTHORIZED && !self.is_own {
                self.log_in(&answer)?;
                answer = self.send(&url)?;
            }
            self.save(self.accepted(answer)?, bytes_max)
        };
        let mut pauses =
            (0..if self.is_own { OWN_RETRIES } else { RETRIES }).map(|it| PAUSE * (1 << it));
        let (file, found) = loop {
            match (attempt(), pauses.next()) {
                (Err(error), Some(pause)) if error.kind() == PASSING => std::thread::sleep(pause),
                (ended, _) => break ended?,
            }
        };
        match is_tag || found == version {
            true => Ok(file),
            false => Err(self.damaged(&format!("the digest {found}, expected {version}"))),
        }
    }

    /// The body of an answer, and its digest.
    fn save(&self, mut answer: Response, bytes_max: u64) -> io::Result<(File, String)> {
        let (mut file, mut hash) = (tempfile::tempfile_in(&self.cache)?, Sha256::new());
        while let Some(piece) = self.wait(answer.chunk())? {
            hash.update(&piece);
            file.write_all(&piece)?;
            if file.stream_position()? > bytes_max {
                return Err(self.damaged(&format!("more than the expected {bytes_max} bytes")));
            }
        }
        file.rewind()?;
        Ok((file, format!("sha256:{}", api::hex(hash.finalize()))))
    }

    fn damaged(&self, found: &str) -> io::Error {
        let text = format!(
            "{} has sent data with {found}: the image is damaged there, so have it replaced",
            self.host
        );
        io::Error::new(ErrorKind::InvalidData, text)
    }

    fn wait<T>(&self, work: impl Future<Output = reqwest::Result<T>>) -> io::Result<T> {
        self.runtime.block_on(work).map_err(|error| {
            let causes = std::iter::successors(error.source(), |&cause| cause.source());
            let cause = causes.last().unwrap_or(&error);
            io::Error::new(PASSING, format!("no answer from {}: {cause}", self.host))
        })
    }

    fn send(&self, url: &str) -> io::Result<Response> {
        if let Some(why) = &self.forbidden {
            return Err(io::Error::other(why.clone()));
        }
        let mut request = self.client.get(url).header(ACCEPT, MANIFEST_TYPES.join(", "));
        // reqwest leaves it out after a redirect to another host.
        if let Some(shown) = self.authorization.borrow().clone() {
            request = request.header(AUTHORIZATION, shown);
        }
        // Its timers need the runtime.
        let _inside = self.runtime.enter();
        self.wait(request.send())
    }

    fn accepted(&self, answer: Response) -> io::Result<Response> {
        let status = answer.status();
        let (kind, remedy) = match (status.as_u16(), self.is_own) {
            (200..300, _) => return Ok(answer),
            (404, true) => (ErrorKind::Other, "; the image was deleted, so start a new run"),
            (404, false) => (ErrorKind::Other, "; check the name and the tag"),
            (401 | 403, false) => (ErrorKind::Other, LOG_IN),
            (408 | 429 | 500.., _) => (PASSING, ""),
            _ => (ErrorKind::Other, ""),
        };
        let told =
            self.save(answer, DOCUMENT_BYTES_MAX).map(|it| json_in(&it.0)).unwrap_or_default();
        let told =
            told["errors"][0]["message"].as_str().map(|it| it.replace(char::is_control, " "));
        let told = told.map(|it| format!(" ({it:.200})")).unwrap_or_default();
        Err(io::Error::new(kind, format!("{} answers {status}{told}{remedy}", self.host)))
    }

    /// Shows the user's password from now on, or a token for it if the refusal asks for that.
    fn log_in(&self, refusal: &Response) -> io::Result<()> {
        let Self { host, repository, .. } = self;
        let login = login(&auth_files(), host, repository);
        self.authorization.replace(login.map(|login| format!("Basic {login}")));
        let challenge = refusal.headers().get(WWW_AUTHENTICATE).and_then(|it| it.to_str().ok());
        let member = |name: &str| {
            let pattern = Regex::new(&format!(r#"(?i)^bearer\b.*\b{name}="([^"]*)""#)).ok()?;
            Some(pattern.captures(challenge?)?[1].to_owned())
        };
        let Some(Ok(mut url)) = member("realm").map(|it| Url::parse(&it)) else { return Ok(()) };
        if url.scheme() != "https" && !(is_loopback(url.as_str()) && self.url.starts_with("http:"))
        {
            return Err(io::Error::other(format!("{host} asks for a login at {url}, without TLS")));
        }
        url.query_pairs_mut().append_pair("scope", &format!("repository:{repository}:pull"));
        url.query_pairs_mut().extend_pairs(member("service").map(|service| ("service", service)));
        let answer = self.accepted(self.send(url.as_str())?)?;
        let issued = json_in(&self.save(answer, DOCUMENT_BYTES_MAX)?.0);
        let token = issued["token"].as_str().or(issued["access_token"].as_str());
        self.authorization.replace(token.map(|token| format!("Bearer {token}")));
        Ok(())
    }
}

/// Null if it has none.
fn json_in(file: &File) -> Value {
    serde_json::from_reader(io::BufReader::new(file)).unwrap_or_default()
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
        let file = json_in(&File::open(file).ok()?);
        let entries = file["auths"].as_object()?.iter();
        let entries =
            entries.filter_map(|(key, it)| Some((fits(key)?, it["auth"].as_str()?.to_owned())));
        entries.filter(|(_, login)| !login.is_empty()).max().map(|(_, login)| login)
    })
}
