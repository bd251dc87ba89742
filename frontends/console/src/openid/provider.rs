//! HTTP client for an OpenID provider. Sign-ins are rare, so nothing is cached and rotated keys
//! take effect immediately.

use std::error::Error;
use std::time::Duration;

use api::config::OpenIdSection;
use reqwest::{Certificate, Client, RequestBuilder, Url, header, redirect};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::id_token::{Claims, JsonWebKey};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The provider's discovery document.
#[derive(Deserialize)]
struct ProviderMetadata {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

#[derive(Deserialize)]
pub(super) struct TokenResponse {
    pub(super) id_token: String,
    pub(super) access_token: String,
}

pub(super) struct ProviderClient<'a> {
    config: &'a OpenIdSection,
    client: Client,
    metadata: ProviderMetadata,
}

fn root_cause(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error).to_string()
}

fn build_http_client(OpenIdSection { issuer, ca, .. }: &OpenIdSection) -> Result<Client, String> {
    let mut client = Client::builder()
        .user_agent("cohort")
        .redirect(redirect::Policy::none())
        .timeout(REQUEST_TIMEOUT);
    if !ca.as_os_str().is_empty() {
        let ca_error =
            |reason: &str| format!("cannot use openid.ca = `{}`: {reason}", ca.display());
        let text = api::document::read_text(ca).map_err(|error| ca_error(&root_cause(&error)))?;
        let certificates =
            Certificate::from_pem_bundle(text.as_bytes()).ok().filter(|bundle| !bundle.is_empty());
        client = client
            .tls_certs_only(certificates.ok_or_else(|| ca_error("expected certificates in PEM"))?);
    } else if issuer.starts_with("http:") {
        // Plain HTTP needs no root certificates, so do not load the system's, which may be missing.
        client = client.tls_certs_only([]);
    }

    // A proxy cannot reach this host's loopback address. An `http:` URL counts as secure only on
    // loopback, so `is_secure_url` detects that case.
    let is_loopback = OpenIdSection::is_secure_url(&issuer.replacen("https:", "http:", 1));
    let client = if is_loopback { client.no_proxy() } else { client };
    client.build().map_err(|error| format!("cannot call the provider: {}", root_cause(&error)))
}

/// Sends `request` and parses the JSON response. `resource` names the requested item in errors. For
/// a failed request, only the provider's error fields are quoted from the body.
async fn fetch_json<T: DeserializeOwned>(
    resource: &str,
    request: RequestBuilder,
) -> Result<T, String> {
    let request_error = |error: reqwest::Error| {
        format!("cannot get {resource} from the provider: {}", root_cause(&error))
    };
    let mut response =
        request.header(header::ACCEPT, "application/json").send().await.map_err(request_error)?;

    let status = response.status();
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(request_error)? {
        body.extend_from_slice(&chunk);
        if body.len() > MAX_RESPONSE_BYTES {
            return Err(format!("the provider has sent more than 1 MiB for {resource}"));
        }
    }

    if !status.is_success() {
        let error_body = serde_json::from_slice::<Value>(&body).unwrap_or_default();
        let details =
            ["error", "error_description"].into_iter().filter_map(|key| error_body[key].as_str());
        let message =
            details.fold(status.to_string(), |prefix, text| format!("{prefix}, {text:.300}"));
        return Err(format!("cannot get {resource} from the provider: {message}"));
    }

    serde_json::from_slice(&body).map_err(|error| {
        format!("cannot read {resource} of the provider: {:.200}", error.to_string())
    })
}

impl<'a> ProviderClient<'a> {
    pub(super) async fn discover(config: &'a OpenIdSection) -> Result<Self, String> {
        let client = build_http_client(config)?;
        let issuer = &config.issuer;
        let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let metadata: ProviderMetadata = fetch_json(&format!("`{url}`"), client.get(&url)).await?;
        if metadata.issuer != *issuer {
            return Err(format!(
                "the provider reports the issuer `{:.200}`, but openid.issuer is `{issuer}`: they must match",
                metadata.issuer
            ));
        }

        let ProviderMetadata {
            authorization_endpoint,
            token_endpoint,
            jwks_uri,
            userinfo_endpoint,
            ..
        } = &metadata;
        let urls = [authorization_endpoint, token_endpoint, jwks_uri];
        let is_safe = |url: &str| {
            OpenIdSection::is_secure_url(url)
                && (url.starts_with("https:") || issuer.starts_with("http:"))
        };
        if let Some(url) = urls.into_iter().chain(userinfo_endpoint).find(|url| !is_safe(url)) {
            return Err(format!("the provider returned `{url:.200}`, expected a URL with https"));
        }

        Ok(Self { config, client, metadata })
    }

    /// Returns the URL of the provider's sign-in page.
    pub(super) fn authorization_url(&self, fields: &[(&str, &str)]) -> Result<Url, String> {
        let url = &self.metadata.authorization_endpoint;
        Url::parse_with_params(url, fields)
            .map_err(|error| format!("the provider returned `{url:.200}`: {error}"))
    }

    pub(super) async fn exchange_code(
        &self,
        code: &str,
        verifier: &str,
        redirect_uri: &str,
    ) -> Result<TokenResponse, String> {
        let OpenIdSection { client_id, client_secret, .. } = self.config;
        let methods = self.metadata.token_endpoint_auth_methods_supported.as_ref();
        let supports_basic_auth = methods.is_none_or(|supported_methods| {
            supported_methods.iter().any(|it| it == "client_secret_basic")
        });
        let url_encode =
            |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();

        let mut request = self.client.post(&self.metadata.token_endpoint);
        let mut fields = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("code_verifier", verifier),
            ("redirect_uri", redirect_uri),
        ];
        match client_secret.as_ref().map(|secret| secret.reveal()) {
            Some(secret) if supports_basic_auth => {
                request = request.basic_auth(url_encode(client_id), Some(url_encode(secret)));
            }
            Some(secret) => {
                fields.extend([("client_id", client_id.as_str()), ("client_secret", secret)])
            }
            None => fields.push(("client_id", client_id.as_str())),
        }

        let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
        let request = request.header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        fetch_json("the tokens", request.body(form)).await
    }

    pub(super) async fn fetch_keys(&self) -> Result<Vec<JsonWebKey>, String> {
        #[derive(Deserialize)]
        struct KeySet {
            keys: Vec<JsonWebKey>,
        }

        Ok(fetch_json::<KeySet>("the keys", self.client.get(&self.metadata.jwks_uri)).await?.keys)
    }

    /// Fetches the claims that some providers omit from the ID token.
    pub(super) async fn fetch_user_info(&self, access_token: &str) -> Result<Claims, String> {
        match &self.metadata.userinfo_endpoint {
            Some(url) => {
                fetch_json("the user information", self.client.get(url).bearer_auth(access_token))
                    .await
            }
            None => Ok(Claims::new()),
        }
    }
}
