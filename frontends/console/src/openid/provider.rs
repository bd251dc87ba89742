//! The requests to a provider. Sign-ins are rare, so nothing is cached, and its new keys hold at once.

use std::error::Error;
use std::time::Duration;

use api::config::OpenIdSection;
use reqwest::{Certificate, Client, RequestBuilder, Url, header, redirect};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::id_token::{Claims, Key};

/// For each request.
const TIMEOUT: Duration = Duration::from_secs(15);
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// What a provider says about itself.
#[derive(Deserialize)]
struct Description {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

#[derive(Deserialize)]
pub(super) struct Tokens {
    pub(super) id_token: String,
    pub(super) access_token: String,
}

pub(super) struct Provider<'a> {
    section: &'a OpenIdSection,
    client: Client,
    description: Description,
}

fn cause(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error).to_string()
}

fn client(OpenIdSection { issuer, ca, .. }: &OpenIdSection) -> Result<Client, String> {
    let mut client =
        Client::builder().user_agent("cohort").redirect(redirect::Policy::none()).timeout(TIMEOUT);
    if !ca.as_os_str().is_empty() {
        let wrong = |why: &str| format!("cannot use openid.ca = `{}`: {why}", ca.display());
        let text = api::document::read_text(ca).map_err(|error| wrong(&cause(&error)))?;
        let found =
            Certificate::from_pem_bundle(text.as_bytes()).ok().filter(|all| !all.is_empty());
        client = client.tls_certs_only(found.ok_or_else(|| wrong("expected certificates in PEM"))?);
    } else if issuer.starts_with("http:") {
        // A host may have no certificates at all.
        client = client.tls_certs_only([]);
    }
    // A proxy cannot reach this host's loopback address.
    let is_here = OpenIdSection::is_safe(&issuer.replacen("https:", "http:", 1));
    let client = if is_here { client.no_proxy() } else { client };
    client.build().map_err(|error| format!("cannot call the provider: {}", cause(&error)))
}

/// `what`: what is asked for. The error has no part of the answer but the provider's own error.
async fn ask<T: DeserializeOwned>(what: &str, request: RequestBuilder) -> Result<T, String> {
    let failed =
        |error: reqwest::Error| format!("cannot get {what} from the provider: {}", cause(&error));
    let mut answer =
        request.header(header::ACCEPT, "application/json").send().await.map_err(failed)?;
    let (status, mut body) = (answer.status(), Vec::new());
    while let Some(chunk) = answer.chunk().await.map_err(failed)? {
        body.extend_from_slice(&chunk);
        if body.len() > ANSWER_BYTES_MAX {
            return Err(format!("the provider has sent more than 1 MiB for {what}"));
        }
    }
    if !status.is_success() {
        let said = serde_json::from_slice::<Value>(&body).unwrap_or_default();
        let said = ["error", "error_description"].into_iter().filter_map(|key| said[key].as_str());
        let said = said.fold(status.to_string(), |all, text| format!("{all}, {text:.300}"));
        return Err(format!("cannot get {what} from the provider: {said}"));
    }
    serde_json::from_slice(&body)
        .map_err(|error| format!("cannot read {what} of the provider: {:.200}", error.to_string()))
}

impl<'a> Provider<'a> {
    pub(super) async fn discover(section: &'a OpenIdSection) -> Result<Self, String> {
        let (client, issuer) = (client(section)?, &section.issuer);
        let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let description: Description = ask(&format!("`{url}`"), client.get(&url)).await?;
        if description.issuer != *issuer {
            return Err(format!(
                "the provider calls itself `{:.200}`, but openid.issuer is `{issuer}`: they must be equal",
                description.issuer
            ));
        }
        let Description {
            authorization_endpoint, token_endpoint, jwks_uri, userinfo_endpoint, ..
        } = &description;
        let urls = [authorization_endpoint, token_endpoint, jwks_uri];
        let is_safe = |url: &str| {
            OpenIdSection::is_safe(url)
                && (url.starts_with("https:") || issuer.starts_with("http:"))
        };
        if let Some(url) = urls.into_iter().chain(userinfo_endpoint).find(|url| !is_safe(url)) {
            return Err(format!("the provider names `{url:.200}`, expected an address with https"));
        }
        Ok(Self { section, client, description })
    }

    /// The address at which a person signs in.
    pub(super) fn authorization(&self, fields: &[(&str, &str)]) -> Result<Url, String> {
        let url = &self.description.authorization_endpoint;
        Url::parse_with_params(url, fields)
            .map_err(|error| format!("the provider names `{url:.200}`: {error}"))
    }

    pub(super) async fn exchange(
        &self,
        code: &str,
        verifier: &str,
        redirect_uri: &str,
    ) -> Result<Tokens, String> {
        let OpenIdSection { client_id, client_secret, .. } = self.section;
        let methods = self.description.token_endpoint_auth_methods_supported.as_ref();
        let takes_header =
            methods.is_none_or(|all| all.iter().any(|it| it == "client_secret_basic"));
        let encoded =
            |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
        let mut request = self.client.post(&self.description.token_endpoint);
        let mut fields = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("code_verifier", verifier),
            ("redirect_uri", redirect_uri),
        ];
        match client_secret.as_ref().map(|secret| secret.reveal()) {
            Some(secret) if takes_header => {
                request = request.basic_auth(encoded(client_id), Some(encoded(secret)));
            }
            Some(secret) => {
                fields.extend([("client_id", client_id.as_str()), ("client_secret", secret)])
            }
            None => fields.push(("client_id", client_id.as_str())),
        }
        let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
        let request = request.header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        ask("the tokens", request.body(form)).await
    }

    pub(super) async fn keys(&self) -> Result<Vec<Key>, String> {
        #[derive(Deserialize)]
        struct Set {
            keys: Vec<Key>,
        }
        Ok(ask::<Set>("the keys", self.client.get(&self.description.jwks_uri)).await?.keys)
    }

    /// The claims that some providers leave out of the ID token.
    pub(super) async fn user_info(&self, access_token: &str) -> Result<Claims, String> {
        match &self.description.userinfo_endpoint {
            Some(url) => {
                ask("the user information", self.client.get(url).bearer_auth(access_token)).await
            }
            None => Ok(Claims::new()),
        }
    }
}
