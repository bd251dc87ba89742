//! Google credentials that must be exchanged for an access token: workload and workforce identity
//! federation, and service account impersonation. `object_store` reads neither kind.
//!
//! Sources: Google's AIP-4117, RFC 8693, and the `generateAccessToken` method of the IAM API.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use api::Secret;
use async_trait::async_trait;
use object_store::CredentialProvider;
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, Method, RequestBuilder, Url, redirect};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::blocking::run_blocking;
use crate::error::{StoreError, root_cause};
use crate::transport::{CONNECT_TIMEOUT, CaBundle, IDLE_TIMEOUT};

/// The values of `type` that `object_store` reads itself.
const DIRECT_TYPES: [&str; 2] = ["service_account", "authorized_user"];
const SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
const OAUTH_TOKEN_URL: &str = "https://oauth2.googleapis.com/token";
const DEFAULT_LIFETIME_SECONDS: u64 = 3_600;

/// A credentials file, or the source credentials inside one.
#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum CredentialsFile {
    ExternalAccount(ExternalAccount),
    ImpersonatedServiceAccount {
        service_account_impersonation_url: String,
        source_credentials: Box<CredentialsFile>,
        #[serde(default)]
        delegates: Vec<String>,
    },
    /// A login through workforce identity federation.
    ExternalAccountAuthorizedUser(UserLogin),
    AuthorizedUser(UserLogin),
    ServiceAccount {
        client_email: String,
        private_key_id: String,
        private_key: Secret,
    },
}

/// An identity that another provider vouches for with a *subject token*.
#[derive(Debug, Deserialize)]
struct ExternalAccount {
    audience: String,
    subject_token_type: String,
    token_url: String,
    credential_source: SubjectTokenSource,
    service_account_impersonation_url: Option<String>,
    #[serde(default)]
    service_account_impersonation: ImpersonationOptions,
    workforce_pool_user_project: Option<String>,
    client_id: Option<String>,
    client_secret: Option<Secret>,
}

#[derive(Debug, Default, Deserialize)]
struct ImpersonationOptions {
    token_lifetime_seconds: Option<u64>,
}

#[derive(Debug, Deserialize)]
struct SubjectTokenSource {
    file: Option<PathBuf>,
    url: Option<String>,
    #[serde(default)]
    headers: BTreeMap<String, Secret>,
    #[serde(default)]
    format: SubjectTokenFormat,
    /// Set only for AWS. Its `url` does not serve a subject token.
    environment_id: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum SubjectTokenFormat {
    #[default]
    Text,
    Json {
        subject_token_field_name: String,
    },
}

#[derive(Debug, Deserialize)]
struct UserLogin {
    #[serde(alias = "token_uri")]
    token_url: Option<String>,
    client_id: String,
    client_secret: Secret,
    refresh_token: Secret,
}

#[derive(Debug, thiserror::Error)]
enum ExchangeError {
    /// Only a change to the credentials or their permissions can help.
    #[error("{0}")]
    Permanent(String),
    #[error("{0}")]
    Transient(String),
}

struct AccessToken {
    bearer: String,
    lifetime: Duration,
}

/// The times come from the wall clock, which keeps running while a laptop is suspended.
#[derive(Debug)]
struct CachedToken {
    bearer: Secret,
    renew_at: SystemTime,
    expires_at: SystemTime,
}

/// Provides access tokens for a credentials file, and renews each one after half its lifetime.
#[derive(Debug)]
pub(super) struct TokenExchange {
    path: String,
    credentials: CredentialsFile,
    cached: Mutex<Option<CachedToken>>,
}

impl TokenExchange {
    /// Reads a credentials file. Returns `None` for a file that is left to `object_store`, which
    /// includes a file that is missing or is not JSON.
    pub(super) fn from_file(path: &str) -> Result<Option<Self>, StoreError> {
        let content = std::fs::read(path).unwrap_or_default();
        let document: Value = serde_json::from_slice(&content).unwrap_or_default();
        if document["type"].as_str().is_none_or(|name| DIRECT_TYPES.contains(&name)) {
            return Ok(None);
        }

        let credentials = CredentialsFile::deserialize(document)
            .map_err(|error| credentials_error(path, &error.to_string()))?;
        credentials.check().map_err(|problem| credentials_error(path, &problem))?;
        Ok(Some(Self { path: path.to_owned(), credentials, cached: Mutex::default() }))
    }
}

/// Starts a request. One without TLS goes to a local service, and carries secrets that a proxy must
/// not see.
fn new_request(method: Method, url: &str) -> Result<RequestBuilder, ExchangeError> {
    let builder = Client::builder()
        .user_agent("cohort")
        .redirect(redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(IDLE_TIMEOUT);

    let uses_tls = Url::parse(url).is_ok_and(|url| url.scheme() == "https");
    let builder = if uses_tls { builder } else { builder.no_proxy() };
    let client = builder.build().map_err(|error| ExchangeError::Permanent(root_cause(&error)))?;
    Ok(client.request(method, url))
}

fn credentials_error(path: &str, problem: &str) -> StoreError {
    StoreError::Settings(format!("cannot use the Google credentials in `{path}`: {problem}"))
}

#[async_trait]
impl CredentialProvider for TokenExchange {
    type Credential = GcpCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<GcpCredential>> {
        let to_credential = |bearer: &str| Arc::new(GcpCredential { bearer: bearer.to_owned() });
        let mut cached = self.cached.lock().await;
        let now = SystemTime::now();
        if let Some(token) = cached.as_ref().filter(|token| now < token.renew_at) {
            return Ok(to_credential(token.bearer.reveal()));
        }

        let error = match self.credentials.request_token().await {
            Ok(AccessToken { bearer, lifetime }) => {
                let lifetime = lifetime.min(Duration::from_secs(DEFAULT_LIFETIME_SECONDS));
                *cached = Some(CachedToken {
                    bearer: Secret::new(&bearer),
                    renew_at: now + lifetime / 2,
                    expires_at: now + lifetime,
                });
                return Ok(to_credential(&bearer));
            }
            Err(error) => error,
        };

        // The old token bridges an outage. Try again when half of its remaining time has passed.
        let now = SystemTime::now();
        if let Some(token) = cached.as_mut()
            && let Ok(remaining) = token.expires_at.duration_since(now)
        {
            tracing::warn!(%error, "cannot renew the Google access token");
            token.renew_at = now + remaining / 2;
            return Ok(to_credential(token.bearer.reveal()));
        }

        let source = match error {
            ExchangeError::Permanent(problem) => credentials_error(&self.path, &problem).into(),
            ExchangeError::Transient(problem) => problem.into(),
        };
        Err(object_store::Error::Generic { store: "GCS", source })
    }
}

impl CredentialsFile {
    /// Rejects unsupported token sources, and URLs that would receive a secret without TLS.
    fn check(&self) -> Result<(), String> {
        match self {
            Self::ExternalAccount(account) => {
                let source = &account.credential_source;
                let has_location = source.file.is_some() || source.url.is_some();
                if source.environment_id.is_some() || !has_location {
                    return Err("its `credential_source` is AWS, a program or a certificate, \
                                expected a file or a URL with a token: create it with `gcloud iam \
                                workload-identity-pools create-cred-config` and \
                                `--credential-source-file` or `--credential-source-url`"
                        .to_owned());
                }
                check_url(&account.token_url)?;
                account.service_account_impersonation_url.as_deref().map_or(Ok(()), check_url)
            }
            Self::ImpersonatedServiceAccount {
                service_account_impersonation_url: url,
                source_credentials,
                ..
            } => check_url(url).and_then(|()| source_credentials.check()),
            Self::ExternalAccountAuthorizedUser(login) | Self::AuthorizedUser(login) => {
                check_url(login.token_url())
            }
            Self::ServiceAccount { .. } => Ok(()),
        }
    }

    async fn request_token(&self) -> Result<AccessToken, ExchangeError> {
        match self {
            Self::ExternalAccount(account) => account.request_token().await,
            Self::ImpersonatedServiceAccount {
                service_account_impersonation_url: url,
                source_credentials,
                delegates,
            } => {
                let source_token = Box::pin(source_credentials.request_token()).await?;
                impersonate(url, &source_token, delegates, DEFAULT_LIFETIME_SECONDS).await
            }
            Self::ExternalAccountAuthorizedUser(login) => {
                let request = new_request(Method::POST, login.token_url())?
                    .basic_auth(&login.client_id, Some(login.client_secret.reveal()));
                post_token_form(request, &login.refresh_fields()).await
            }
            Self::AuthorizedUser(login) => {
                let mut fields = login.refresh_fields();
                fields.push(("client_id", login.client_id.as_str()));
                fields.push(("client_secret", login.client_secret.reveal()));
                post_token_form(new_request(Method::POST, login.token_url())?, &fields).await
            }
            Self::ServiceAccount { client_email, private_key_id, private_key } => {
                let key = json!({
                    "client_email": client_email,
                    "private_key_id": private_key_id,
                    "private_key": private_key.reveal(),
                });
                sign_token(&key).await.map_err(|error| ExchangeError::Permanent(root_cause(&error)))
            }
        }
    }
}

fn check_url(text: &str) -> Result<(), String> {
    let is_safe =
        |url: Url| url.scheme() == "https" || url.host_str().is_some_and(api::offline::is_loopback);
    if Url::parse(text).is_ok_and(is_safe) {
        return Ok(());
    }
    Err(format!("it contains the URL `{text}`, expected one that begins with https://"))
}

impl UserLogin {
    fn token_url(&self) -> &str {
        self.token_url.as_deref().unwrap_or(OAUTH_TOKEN_URL)
    }

    fn refresh_fields(&self) -> Vec<(&str, &str)> {
        vec![("grant_type", "refresh_token"), ("refresh_token", self.refresh_token.reveal())]
    }
}

impl ExternalAccount {
    async fn request_token(&self) -> Result<AccessToken, ExchangeError> {
        let subject_token = self.credential_source.read().await?;
        let mut fields = vec![
            ("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange"),
            ("audience", self.audience.as_str()),
            ("scope", SCOPE),
            ("requested_token_type", "urn:ietf:params:oauth:token-type:access_token"),
            ("subject_token", subject_token.as_str()),
            ("subject_token_type", self.subject_token_type.as_str()),
        ];

        // An OAuth client determines the billed project. Without one, the request must name it.
        let options = json!({ "userProject": self.workforce_pool_user_project }).to_string();
        let mut request = new_request(Method::POST, &self.token_url)?;
        if let Some(client_id) = &self.client_id {
            request =
                request.basic_auth(client_id, self.client_secret.as_ref().map(Secret::reveal));
        } else if self.workforce_pool_user_project.is_some() {
            fields.push(("options", options.as_str()));
        }

        let token = post_token_form(request, &fields).await?;
        let Some(url) = &self.service_account_impersonation_url else { return Ok(token) };
        let seconds = self.service_account_impersonation.token_lifetime_seconds;
        impersonate(url, &token, &[], seconds.unwrap_or(DEFAULT_LIFETIME_SECONDS)).await
    }
}

impl SubjectTokenSource {
    /// Reads the current subject token. Its provider replaces it regularly.
    async fn read(&self) -> Result<String, ExchangeError> {
        let text = if let Some(file) = &self.file {
            let path = file.clone();
            run_blocking(move || std::fs::read_to_string(path)).await.map_err(|error| {
                ExchangeError::Permanent(format!("cannot read `{}`: {error}", file.display()))
            })?
        } else {
            let mut request = new_request(Method::GET, self.url.as_deref().unwrap_or_default())?;
            for (name, value) in &self.headers {
                request = request.header(name, value.reveal());
            }
            send(request, "the identity provider").await?
        };

        let token = match &self.format {
            SubjectTokenFormat::Text => text.trim().to_owned(),
            SubjectTokenFormat::Json { subject_token_field_name } => {
                let document: Value = serde_json::from_str(&text).unwrap_or_default();
                document[subject_token_field_name].as_str().unwrap_or_default().to_owned()
            }
        };
        if token.is_empty() {
            let problem = "its `credential_source` has no token in the configured `format`";
            return Err(ExchangeError::Permanent(problem.to_owned()));
        }
        Ok(token)
    }
}

/// Lets `object_store` sign a token with a service account's key. This sends no request.
async fn sign_token(key: &Value) -> object_store::Result<AccessToken> {
    let signer = GoogleCloudStorageBuilder::new()
        .with_bucket_name("unused")
        .with_service_account_key(key.to_string())
        .with_http_connector(CaBundle::default())
        .build()?;
    let bearer = signer.credentials().get_credential().await?.bearer.clone();
    Ok(AccessToken { bearer, lifetime: Duration::from_secs(DEFAULT_LIFETIME_SECONDS) })
}

/// Sends an OAuth token request.
async fn post_token_form(
    request: RequestBuilder,
    fields: &[(&str, &str)],
) -> Result<AccessToken, ExchangeError> {
    const SERVICE: &str = "Google's token service";

    let mut pairs = Vec::new();
    for (name, value) in fields {
        pairs.push(format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)));
    }
    let request =
        request.header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(pairs.join("&"));

    let response: Value = serde_json::from_str(&send(request, SERVICE).await?).unwrap_or_default();
    let seconds = response["expires_in"].as_u64().unwrap_or(DEFAULT_LIFETIME_SECONDS);
    to_access_token(&response["access_token"], seconds, SERVICE)
}

/// Exchanges the token of one identity for the token of a service account.
async fn impersonate(
    url: &str,
    source_token: &AccessToken,
    delegates: &[String],
    seconds: u64,
) -> Result<AccessToken, ExchangeError> {
    const SERVICE: &str = "Google's IAM service";

    let body =
        json!({ "delegates": delegates, "scope": [SCOPE], "lifetime": format!("{seconds}s") });
    let request = new_request(Method::POST, url)?.bearer_auth(&source_token.bearer).json(&body);

    // The response's `expireTime` is ignored, because this host's clock may differ from Google's.
    let response: Value = serde_json::from_str(&send(request, SERVICE).await?).unwrap_or_default();
    to_access_token(&response["accessToken"], seconds, SERVICE)
}

fn to_access_token(
    field: &Value,
    seconds: u64,
    service: &str,
) -> Result<AccessToken, ExchangeError> {
    let Some(bearer) = field.as_str() else {
        return Err(ExchangeError::Transient(format!("{service} returned no access token")));
    };
    Ok(AccessToken { bearer: bearer.to_owned(), lifetime: Duration::from_secs(seconds) })
}

/// Sends a request, and returns the body of a successful response.
async fn send(request: RequestBuilder, service: &str) -> Result<String, ExchangeError> {
    let connection_error = |error: reqwest::Error| {
        let cause = root_cause(&error.without_url());
        ExchangeError::Transient(format!("cannot reach {service}: {cause}"))
    };
    let response = request.send().await.map_err(connection_error)?;
    let status = response.status();
    let body = response.text().await.map_err(connection_error)?;
    if status.is_success() {
        return Ok(body);
    }

    // OAuth services and Google's APIs explain an error in different fields.
    let document: Value = serde_json::from_str(&body).unwrap_or_default();
    let reason = document["error_description"].as_str().or(document["error"]["message"].as_str());
    let reason = reason.map(|text| format!(" ({text:.300})")).unwrap_or_default();
    let problem = format!("{service} returned {status}{reason}");
    match status.as_u16() {
        408 | 429 | 500.. => Err(ExchangeError::Transient(problem)),
        _ => Err(ExchangeError::Permanent(problem)),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};
    use std::net::TcpListener;
    use std::sync::mpsc::{self, Receiver};

    use super::*;

    /// Serves the responses in order. Returns the URL, and a receiver of the requests' bodies.
    fn mock_token_service(responses: Vec<(u16, Value)>) -> (String, Receiver<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let (sender, receiver) = mpsc::channel();

        std::thread::spawn(move || {
            for (status, document) in responses {
                let (mut stream, _) = listener.accept().expect("a connection");
                let mut reader = BufReader::new(&stream);
                let mut body = Vec::new();
                let lines = reader.by_ref().lines().map_while(Result::ok);
                for line in lines.take_while(|line| !line.is_empty()) {
                    if let Some(length) = line.strip_prefix("content-length: ") {
                        body.resize(length.parse().expect("a number"), 0);
                    }
                }
                reader.read_exact(&mut body).expect("a body");
                let _ = sender.send(String::from_utf8(body).expect("text"));

                let response =
                    format!("HTTP/1.1 {status} -\r\nconnection: close\r\n\r\n{document}");
                stream.write_all(response.as_bytes()).expect("sent");
            }
        });
        (url, receiver)
    }

    fn load(document: &Value) -> Result<Option<TokenExchange>, StoreError> {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, document.to_string()).expect("written");
        TokenExchange::from_file(&file.path().to_string_lossy())
    }

    fn external_account(token_url: &str, source: &Value) -> Value {
        json!({
            "type": "external_account", "audience": "pool", "subject_token_type": "jwt",
            "token_url": token_url, "credential_source": source,
        })
    }

    #[tokio::test]
    async fn a_token_is_cached_renewed_and_used_until_it_expires() {
        crate::s3::install_crypto();
        let (url, requests) = mock_token_service(vec![
            (200, json!({ "access_token": "first", "expires_in": 3600 })),
            (200, json!({ "access_token": "second", "expires_in": 3600 })),
            (503, json!({})),
            (400, json!({ "error_description": "the audience is wrong" })),
        ]);
        let subject_file = tempfile::NamedTempFile::new().expect("a file");
        let account = external_account(&url, &json!({ "file": subject_file.path() }));
        let exchange = load(&account).expect("valid").expect("an exchange");
        let bearer = async || exchange.get_credential().await.expect("a token").bearer.clone();
        let make_renewal_due = async || {
            exchange.cached.lock().await.as_mut().expect("a token").renew_at =
                SystemTime::UNIX_EPOCH;
        };

        std::fs::write(&subject_file, "old\n").expect("written");
        assert_eq!(bearer().await, "first");
        assert_eq!(bearer().await, "first");
        assert!(requests.try_recv().expect("a request").contains("&subject_token=old&"));

        std::fs::write(&subject_file, "new").expect("written");
        make_renewal_due().await;
        assert_eq!(bearer().await, "second");
        assert!(requests.try_recv().expect("a request").contains("&subject_token=new&"));

        make_renewal_due().await;
        assert_eq!(bearer().await, "second", "the service is unavailable");

        make_renewal_due().await;
        exchange.cached.lock().await.as_mut().expect("a token").expires_at = SystemTime::UNIX_EPOCH;
        let message = exchange.get_credential().await.expect_err("refused").to_string();
        assert!(message.contains("400 Bad Request (the audience is wrong)"), "{message}");
    }

    #[test]
    fn unusable_files_are_refused_with_the_cause() {
        let google = "https://sts.googleapis.com/v1/token";
        let aws_source = json!({ "environment_id": "aws1", "url": "http://localhost/role" });
        for (document, expected) in [
            (external_account(google, &aws_source), "--credential-source-file"),
            (external_account(google, &json!({ "executable": {} })), "--credential-source-file"),
            (external_account("http://lan", &json!({ "file": "/t" })), "begins with https://"),
            (json!({ "type": "external_account" }), "missing field `audience`"),
            (json!({ "type": "other" }), "expected one of `external_account`"),
        ] {
            let message = load(&document).expect_err("refused").to_string();
            assert!(message.contains(expected), "{message}");
        }

        assert!(load(&json!({ "type": "service_account" })).expect("valid").is_none());
    }
}
