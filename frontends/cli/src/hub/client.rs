//! Requests to the hub. Only its own origin gets the token, and no message contains it or a signed URL.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use api::ExitClass;
use reqwest::header::{AUTHORIZATION, HeaderValue, LOCATION, RANGE};
use reqwest::{Method, Response, StatusCode, Url, redirect};
use serde_json::Value;

use super::address::is_commit;
use crate::error::{CliError, Context, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A mirror may fetch a large file before it answers.
const SILENCE_MAX: Duration = Duration::from_secs(120);
const REDIRECTS_MAX: u32 = 10;
/// Attempts in a row that may fail without progress.
const ATTEMPTS_MAX: u32 = 4;
/// The pause after the first of them; it doubles.
const PAUSE: Duration = Duration::from_millis(250);
/// The hash of a file whose content is elsewhere.
pub(super) const LINKED_ETAG: &str = "x-linked-etag";

pub(super) struct Client {
    http: reqwest::Client,
    endpoint: Url,
    token: Option<HeaderValue>,
}

/// A repository at one commit.
pub(super) struct Listed {
    pub(super) commit: String,
    pub(super) files: BTreeSet<String>,
}

/// Counts failures that may pass.
#[derive(Default)]
pub(super) struct Attempts(u32);

impl Attempts {
    /// Waits for the next attempt, or returns the error.
    pub(super) async fn failed(&mut self, error: CliError) -> Result<()> {
        self.0 += 1;
        if error.class() != ExitClass::Unavailable || self.0 >= ATTEMPTS_MAX {
            return Err(error);
        }
        tokio::time::sleep(PAUSE * (1 << (self.0 - 1))).await;
        Ok(())
    }
}

pub(super) fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

impl Client {
    pub(super) fn new(endpoint: &str, token: Option<&str>) -> Result<Self> {
        let endpoint = Url::parse(endpoint).ok().filter(|url| url.scheme().starts_with("http"));
        let endpoint = endpoint.filter(|url| !url.cannot_be_a_base()).ok_or_else(|| {
            CliError::usage("HF_ENDPOINT is no URL, expected one such as https://huggingface.co")
        })?;
        let is_noise = |it: char| it.is_whitespace() || matches!(it, '\u{feff}' | '"' | '\'');
        let token = token.map(|token| token.trim_matches(is_noise)).filter(|it| !it.is_empty());
        let token = token.map(|token| HeaderValue::from_str(&format!("Bearer {token}")));
        let mut token = token.transpose().or_usage("HF_TOKEN is no token")?;
        token.iter_mut().for_each(|token| token.set_sensitive(true));
        let http =
            reqwest::Client::builder().user_agent("cohort").redirect(redirect::Policy::none());
        let http = http.connect_timeout(CONNECT_TIMEOUT).read_timeout(SILENCE_MAX).build();
        Ok(Self {
            http: http.or_usage("cannot use the certificates or the proxy")?,
            endpoint,
            token,
        })
    }

    /// The commit that a revision means, and its files.
    pub(super) async fn list(&self, repository: &str, revision: &str) -> Result<Listed> {
        let path = ["api", "models"].into_iter().chain(repository.split('/'));
        let url = self.url(path.chain(["revision", revision]));
        let response = self.ask(Method::GET, url, repository).await?;
        let body = response.bytes().await.map_err(|error| self.unreachable(error))?;
        let about: Value = serde_json::from_slice(&body).unwrap_or_default();
        let commit = about["sha"].as_str().filter(|commit| is_commit(commit));
        let Some((commit, files)) = commit.zip(about["siblings"].as_array()) else {
            let text = format!("{} does not answer as the Hugging Face hub does", self.origin());
            return Err(CliError::usage(text).with_hint("check HF_ENDPOINT and HTTPS_PROXY"));
        };
        let files = files.iter().filter_map(|file| Some(file["rfilename"].as_str()?.to_owned()));
        Ok(Listed { commit: commit.to_owned(), files: files.collect() })
    }

    pub(super) fn url<'a>(&self, path: impl Iterator<Item = &'a str>) -> Url {
        let mut url = self.endpoint.clone();
        url.path_segments_mut().expect("the endpoint has a host").pop_if_empty().extend(path);
        url
    }

    /// Sends a request until it is answered.
    pub(super) async fn ask(&self, method: Method, url: Url, repository: &str) -> Result<Response> {
        let mut attempts = Attempts::default();
        loop {
            match self.send(method.clone(), url.clone(), 0, repository).await {
                Ok(response) => return Ok(response),
                Err(error) => attempts.failed(error).await?,
            }
        }
    }

    /// One request for the bytes from `start` on, through its redirects.
    pub(super) async fn send(
        &self,
        method: Method,
        mut url: Url,
        start: u64,
        repository: &str,
    ) -> Result<Response> {
        for _ in 0..REDIRECTS_MAX {
            let mut request = self.http.request(method.clone(), url.clone());
            if let Some(token) =
                self.token.clone().filter(|_| url.origin() == self.endpoint.origin())
            {
                request = request.header(AUTHORIZATION, token);
            }
            if start > 0 {
                request = request.header(RANGE, format!("bytes={start}-"));
            }
            let response = request.send().await.map_err(|error| self.unreachable(error))?;
            let status = response.status();
            let tells_hash = method == Method::HEAD && header(&response, LINKED_ETAG).is_some();
            if status.is_success()
                || (status.is_redirection() && tells_hash)
                || (status == StatusCode::RANGE_NOT_SATISFIABLE && start > 0)
            {
                return Ok(response);
            }
            match header(&response, LOCATION.as_str()).and_then(|to| url.join(to).ok()) {
                Some(next) if status.is_redirection() => url = next,
                _ => return Err(self.refusal(&response, repository)),
            }
        }
        Err(CliError::usage(format!("{} redirects more than {REDIRECTS_MAX} times", self.origin())))
    }

    fn origin(&self) -> String {
        self.endpoint.origin().ascii_serialization()
    }

    pub(super) fn unreachable(&self, error: reqwest::Error) -> CliError {
        let error = error.without_url();
        let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
        let cause = causes.last().map(ToString::to_string).unwrap_or_default();
        let text = format!("cannot download from {}: {cause}", self.origin());
        CliError::new(ExitClass::Unavailable, text).with_hint(
            "try again: it continues where it has stopped; HTTPS_PROXY names a proxy, HF_ENDPOINT a mirror",
        )
    }

    fn refusal(&self, response: &Response, repository: &str) -> CliError {
        let (status, origin) = (response.status(), self.origin());
        let token = match self.token {
            Some(_) => "check that HF_TOKEN is valid and may read it",
            None => "set HF_TOKEN to a token that may read it",
        };
        let (class, text) = match (header(response, "x-error-code"), status.as_u16()) {
            (Some("GatedRepo"), _) => (
                ExitClass::Denied,
                format!("is gated: accept its terms at {origin}/{repository}, and {token}"),
            ),
            (Some("RevisionNotFound"), _) => (ExitClass::NotFound, "has no such revision".into()),
            (Some("EntryNotFound"), _) => {
                let file = response.url().path().rsplit('/').next().unwrap_or_default();
                (ExitClass::NotFound, format!("lacks the file `{file}`"))
            }
            // The hub does not tell whether a private model exists.
            (_, 401 | 404) => (
                ExitClass::NotFound,
                format!(
                    "was not found at {origin}: check its name and revision, or if it is private, {token}"
                ),
            ),
            (_, 408 | 429 | 500..) => {
                (ExitClass::Unavailable, format!("cannot be read now: {origin} answers {status}"))
            }
            _ => (ExitClass::Denied, format!("is refused by {origin} with {status}: {token}")),
        };
        let error = CliError::new(class, format!("model `{repository}` {text}"));
        match repository.contains('/') || class == ExitClass::Unavailable {
            true => error,
            false => {
                error.with_hint(format!("most models need their owner: hf://ORG/{repository}"))
            }
        }
    }
}
