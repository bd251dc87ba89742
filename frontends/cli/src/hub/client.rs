//! The HTTP client for the Hugging Face hub. The token is sent only to the hub's own origin, and
//! error messages never contain the token or a signed URL.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use api::{ExitClass, offline};
use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use reqwest::header::{AUTHORIZATION, HeaderValue, LOCATION, RANGE};
use reqwest::{Method, Response, StatusCode, Url, redirect};
use serde_json::Value;

use super::uri::is_commit;
use crate::error::{CliError, ErrorContext, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Generous, because a mirror may fetch a large file before it responds.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_REDIRECTS: u32 = 10;
/// The delays between consecutive attempts without progress.
const BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(Duration::from_millis(250)).with_max_times(3);
/// The longest rate limit wait to accept. The hub counts requests in five-minute windows.
const MAX_WAIT_SECS: u64 = 300;
/// The maximum number of consecutive rate limit waits.
const MAX_RATE_LIMIT_WAITS: u32 = 3;
/// The header with the hash of a file whose content is stored elsewhere.
pub(super) const LINKED_ETAG: &str = "x-linked-etag";

pub(super) struct HubClient {
    http: reqwest::Client,
    endpoint: Url,
    token: Option<HeaderValue>,
    /// The number of rate limit waits since the last successful response.
    rate_limit_waits: AtomicU32,
}

/// The files in a repository at one commit.
pub(super) struct RepositoryListing {
    pub(super) commit: String,
    pub(super) files: BTreeSet<String>,
}

/// Counts transient failures and backs off exponentially.
pub(super) struct Backoff {
    delays: ExponentialBackoff,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { delays: BACKOFF.build() }
    }
}

impl Backoff {
    /// Sleeps before the next attempt. Returns `error` if it is permanent or no attempts remain.
    pub(super) async fn wait_or_fail(&mut self, error: CliError) -> Result<()> {
        let is_transient = error.class() == ExitClass::Unavailable;
        let Some(delay) = self.delays.next().filter(|_| is_transient) else { return Err(error) };
        tokio::time::sleep(delay).await;
        Ok(())
    }
}

pub(super) fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

/// Returns how long to wait before retrying a refused request. `header` looks up a response header.
fn seconds_to_wait<'a>(header: impl Fn(&str) -> Option<&'a str>, now_ms: u64) -> Option<u64> {
    // `"api";r=0;t=55` means that this quota has 0 requests left for the next 55 seconds.
    let quota_wait = |quota: &str| {
        let number = |name: &str| {
            let mut parts = quota.split(';').filter_map(|part| part.split_once('='));
            parts.find(|(key, _)| key.trim() == name)?.1.trim().parse::<u64>().ok()
        };
        number("t").filter(|_| number("r").unwrap_or(0) == 0)
    };
    let quotas = header("ratelimit").unwrap_or_default().split(',').filter_map(quota_wait);

    let retry_after =
        header("retry-after").and_then(|text| store::retry_after_seconds(text, now_ms));
    quotas.chain(retry_after).max()
}

/// Returns the wait in seconds that a 429 or 503 response requests.
fn requested_wait_secs(response: &Response) -> Option<u64> {
    let is_busy = matches!(response.status().as_u16(), 429 | 503);
    seconds_to_wait(|name| header(response, name), api::now_ms()).filter(|_| is_busy)
}

impl HubClient {
    pub(super) fn new(endpoint: &str, token: Option<&str>) -> Result<Self> {
        let endpoint = Url::parse(endpoint).ok().filter(|url| url.scheme().starts_with("http"));
        let endpoint = endpoint.filter(|url| !url.cannot_be_a_base()).ok_or_else(|| {
            CliError::usage("HF_ENDPOINT is not a URL, expected one such as https://huggingface.co")
        })?;

        let is_ignorable = |it: char| it.is_whitespace() || matches!(it, '\u{feff}' | '"' | '\'');
        let token = token.map(|token| token.trim_matches(is_ignorable)).filter(|it| !it.is_empty());
        let token = token.map(|token| HeaderValue::from_str(&format!("Bearer {token}")));
        let mut token = token.transpose().or_usage("HF_TOKEN is not a valid token")?;
        token.iter_mut().for_each(|token| token.set_sensitive(true));

        let http =
            reqwest::Client::builder().user_agent("cohort").redirect(redirect::Policy::none());
        let http = http.connect_timeout(CONNECT_TIMEOUT).read_timeout(READ_TIMEOUT).build();
        Ok(Self {
            http: http.or_usage("cannot use the certificates or the proxy")?,
            endpoint,
            token,
            rate_limit_waits: AtomicU32::new(0),
        })
    }

    /// Resolves a revision to a commit and lists its files. See [`Self::send_with_retries`] for
    /// `is_cached`.
    pub(super) async fn list_files(
        &self,
        repository: &str,
        revision: &str,
        is_cached: bool,
    ) -> Result<RepositoryListing> {
        let path = ["api", "models"].into_iter().chain(repository.split('/'));
        let url = self.url(path.chain(["revision", revision]));
        let response = self.send_with_retries(Method::GET, url, repository, is_cached).await?;
        let body = response.bytes().await.map_err(|error| self.connection_error(error))?;

        let model_info: Value = serde_json::from_slice(&body).unwrap_or_default();
        let commit = model_info["sha"].as_str().filter(|commit| is_commit(commit));
        let Some((commit, files)) = commit.zip(model_info["siblings"].as_array()) else {
            let text = format!("{} does not respond as the Hugging Face hub does", self.origin());
            return Err(CliError::usage(text).with_hint("check HF_ENDPOINT and HTTPS_PROXY"));
        };
        let files = files.iter().filter_map(|file| Some(file["rfilename"].as_str()?.to_owned()));
        Ok(RepositoryListing { commit: commit.to_owned(), files: files.collect() })
    }

    pub(super) fn url<'a>(&self, path: impl Iterator<Item = &'a str>) -> Url {
        let mut url = self.endpoint.clone();
        url.path_segments_mut().expect("the endpoint has a host").pop_if_empty().extend(path);
        url
    }

    /// Sends a request, retrying transient failures. With `is_cached`, the caller can fall back to
    /// the cache, so rate limits are not waited out.
    pub(super) async fn send_with_retries(
        &self,
        method: Method,
        url: Url,
        repository: &str,
        is_cached: bool,
    ) -> Result<Response> {
        // Starting the counter at its limit disables waiting.
        self.rate_limit_waits
            .store(if is_cached { MAX_RATE_LIMIT_WAITS } else { 0 }, Ordering::Relaxed);
        let mut backoff = Backoff::default();
        loop {
            match self.send(method.clone(), url.clone(), 0, repository).await {
                Ok(response) => return Ok(response),
                Err(error)
                    if self.rate_limit_waits.load(Ordering::Relaxed) > MAX_RATE_LIMIT_WAITS =>
                {
                    return Err(error);
                }
                Err(error) => backoff.wait_or_fail(error).await?,
            }
        }
    }

    /// Requests the bytes from `start_offset` onwards, following redirects.
    pub(super) async fn send(
        &self,
        method: Method,
        mut url: Url,
        start_offset: u64,
        repository: &str,
    ) -> Result<Response> {
        for _ in 0..MAX_REDIRECTS {
            self.check_host(&url)?;
            let response = self.send_respecting_rate_limit(&method, &url, start_offset).await?;
            let status = response.status();
            let has_linked_hash =
                method == Method::HEAD && header(&response, LINKED_ETAG).is_some();
            if status.is_success()
                || (status.is_redirection() && has_linked_hash)
                || (status == StatusCode::RANGE_NOT_SATISFIABLE && start_offset > 0)
            {
                self.rate_limit_waits.store(0, Ordering::Relaxed);
                return Ok(response);
            }

            match header(&response, LOCATION.as_str()).and_then(|location| url.join(location).ok())
            {
                Some(next) if status.is_redirection() => url = next,
                _ => return Err(self.response_error(&response, repository)),
            }
        }
        Err(CliError::usage(format!("{} redirects more than {MAX_REDIRECTS} times", self.origin())))
    }

    /// Sends one request without following redirects. Waits and resends it if the hub asks for
    /// that.
    async fn send_respecting_rate_limit(
        &self,
        method: &Method,
        url: &Url,
        start_offset: u64,
    ) -> Result<Response> {
        loop {
            let mut request = self.http.request(method.clone(), url.clone());
            if let Some(token) =
                self.token.clone().filter(|_| url.origin() == self.endpoint.origin())
            {
                request = request.header(AUTHORIZATION, token);
            }
            if start_offset > 0 {
                request = request.header(RANGE, format!("bytes={start_offset}-"));
            }
            let response = request.send().await.map_err(|error| self.connection_error(error))?;

            let wait = requested_wait_secs(&response).filter(|seconds| *seconds <= MAX_WAIT_SECS);
            let may_wait_again = |_: &u64| {
                self.rate_limit_waits.fetch_add(1, Ordering::Relaxed) < MAX_RATE_LIMIT_WAITS
            };
            let Some(seconds) = wait.filter(may_wait_again) else { return Ok(response) };
            eprintln!("{} {}; waiting", self.origin(), self.describe_status(&response));
            // Add a second, because the hub rounds down.
            tokio::time::sleep(Duration::from_secs(seconds + 1)).await;
        }
    }

    /// Describes a response's status and any rate limit that it reports.
    fn describe_status(&self, response: &Response) -> String {
        let status = response.status();
        let is_limited = status == StatusCode::TOO_MANY_REQUESTS;
        let wait = match requested_wait_secs(response) {
            Some(seconds) => format!(" and asks to wait {seconds} s"),
            None if is_limited => ", which can last five minutes".to_owned(),
            None => String::new(),
        };
        let advice = match (is_limited, &self.token) {
            (false, _) => "",
            (true, Some(_)) => " (the HF_TOKEN account has reached its rate limit)",
            (true, None) => {
                " (all users of this IP address share a rate limit; with HF_TOKEN you have your own)"
            }
        };
        format!("returned {status}{wait}{advice}")
    }

    /// In offline mode, rejects redirects to outside hosts, because the user has allowed only the
    /// mirror.
    fn check_host(&self, url: &Url) -> Result<()> {
        let host = url.host_str().unwrap_or_default();
        if url.host_str() == self.endpoint.host_str() || offline::is_loopback(host) {
            return Ok(());
        }
        let description = format!("`{host}`, to which {} redirects,", self.origin());
        offline::check_host_allowed(
            &description,
            "set HF_ENDPOINT to a mirror that hosts the files itself",
        )
        .map_err(|error| CliError::usage(error.to_string()))
    }

    fn origin(&self) -> String {
        self.endpoint.origin().ascii_serialization()
    }

    pub(super) fn connection_error(&self, error: reqwest::Error) -> CliError {
        let error = error.without_url();
        let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
        let cause = causes.last().map(ToString::to_string).unwrap_or_default();
        let text = format!("cannot download from {}: {cause}", self.origin());
        CliError::new(ExitClass::Unavailable, text).with_hint(
            "try again: the download resumes where it stopped; set HTTPS_PROXY for a proxy or HF_ENDPOINT for a mirror",
        )
    }

    fn response_error(&self, response: &Response, repository: &str) -> CliError {
        let status = response.status();
        let origin = self.origin();
        let token_advice = match self.token {
            Some(_) => "check that HF_TOKEN is valid and has read access",
            None => "set HF_TOKEN to a token with read access",
        };

        let (class, text) = match (header(response, "x-error-code"), status.as_u16()) {
            (Some("GatedRepo"), _) => (
                ExitClass::Denied,
                format!("is gated: accept its terms at {origin}/{repository}, and {token_advice}"),
            ),
            (Some("RevisionNotFound"), _) => (ExitClass::NotFound, "has no such revision".into()),
            (Some("EntryNotFound"), _) => {
                let file = response.url().path().rsplit('/').next().unwrap_or_default();
                (ExitClass::NotFound, format!("is missing the file `{file}`"))
            }
            // The hub does not reveal whether a private model exists.
            (_, 401 | 404) => (
                ExitClass::NotFound,
                format!(
                    "was not found at {origin}: check its name and revision, or if it is private, {token_advice}"
                ),
            ),
            (_, 408 | 429 | 500..) => {
                let status_text = self.describe_status(response);
                (ExitClass::Unavailable, format!("cannot be read now: {origin} {status_text}"))
            }
            _ => {
                (ExitClass::Denied, format!("is refused by {origin} with {status}: {token_advice}"))
            }
        };

        let error = CliError::new(class, format!("model `{repository}` {text}"));
        match repository.contains('/') || class == ExitClass::Unavailable {
            true => error,
            false => error
                .with_hint(format!("most model names include the owner: hf://ORG/{repository}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_the_longest_wait_in_the_response_headers() {
        // 2015-10-21, 07:28:00.
        let now_ms = 1_445_412_480_000;
        for (rate_limit, retry_after, expected) in [
            (Some(r#""api";r=0;t=55"#), None, Some(55)),
            (Some(r#""api" ; t = 7 ; r = 0"#), Some("3"), Some(7)),
            (Some(r#""api";r=9;t=200, "resolvers";r=0;t=20"#), None, Some(20)),
            (Some(r#""api";r=9;t=200"#), None, None),
            (None, Some(" 120"), Some(120)),
            (None, Some("Wed, 21 Oct 2015 07:28:30 GMT"), Some(30)),
            (None, Some("Wed, 21 Oct 2015 07:00:00 GMT"), Some(0)),
            (Some("t=-1;;=,"), Some("soon"), None),
            (Some("t=99999999999999999999999"), Some(""), None),
        ] {
            let header = |name: &str| if name == "ratelimit" { rate_limit } else { retry_after };
            assert_eq!(
                seconds_to_wait(header, now_ms),
                expected,
                "{rate_limit:?}, {retry_after:?}"
            );
        }
    }
}
