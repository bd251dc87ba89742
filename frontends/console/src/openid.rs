//! Sign-in with OpenID Connect: the authorization code flow with PKCE.
//!
//! Coordinators store nothing about a sign-in attempt. The browser holds a random seed in a cookie,
//! and the state, nonce and PKCE verifier are derived from that seed and the cluster token.

mod id_token;
mod identity;
mod provider;

use std::sync::Arc;

use api::caller::{AuthMethod, Caller};
use api::now_ms;
use api::random::random_hex;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use maud::{Html, html};
use ring::digest::{SHA256, digest};

use self::id_token::ExpectedClaims;
use self::identity::OpenIdIdentity;
use self::provider::ProviderClient;
use crate::context::{ConsoleOptions, FormFields};
use crate::page::{PageError, Result};
use crate::session::{self, UnauthenticatedRequest};

const SIGN_IN_PATH: &str = "/sign-in/openid";
/// The name suffix of the cookie that holds the seed.
const ATTEMPT_COOKIE_SUFFIX: &str = "-openid";
/// How long a user may take to sign in at the provider.
const ATTEMPT_SECONDS: u64 = 900;

/// Renders the sign-in button, if a provider is configured.
pub(crate) fn sign_in_button(options: &ConsoleOptions) -> Html {
    let issuer = &options.openid.issuer;
    let console_url = options.openid.console_url.trim_end_matches('/');
    html! {
        @if let Some(host) = issuer.split('/').nth(2) {
            p { a.button.primary href={ (console_url) (SIGN_IN_PATH) } { "Sign in with " (host) } }
        }
    }
}

/// The secrets of one sign-in attempt.
struct SignInAttempt {
    state: String,
    nonce: String,
    verifier: String,
}

impl SignInAttempt {
    fn from_seed(options: &ConsoleOptions, seed: &str) -> Self {
        let [state, nonce, verifier] = ["state", "nonce", "verifier"].map(|purpose| {
            store::derive_secret(&options.keys.current_token(), &format!("openid {purpose} {seed}"))
                .reveal()
                .to_owned()
        });
        Self { state, nonce, verifier }
    }
}

/// Returns the callback URL that the provider redirects to.
fn redirect_uri(options: &ConsoleOptions, request: &Request) -> String {
    match options.openid.console_url.trim_end_matches('/') {
        "" => format!(
            "{}://{}{SIGN_IN_PATH}/callback",
            options.scheme(),
            crate::guard::request_host(request)
        ),
        console_url => format!("{console_url}{SIGN_IN_PATH}/callback"),
    }
}

/// Redirects the browser to the provider.
pub(crate) async fn start_sign_in(
    State(options): State<Arc<ConsoleOptions>>,
    request: Request,
) -> Result<Response> {
    let config = &options.openid;
    let callback_uri = redirect_uri(&options, &request);
    if config.issuer.is_empty() {
        return Err(PageError::not_found(
            "this cluster has no OpenID provider: see `[openid]` in cluster.toml",
        ));
    }

    let unavailable_error =
        |message| PageError { status: StatusCode::SERVICE_UNAVAILABLE, message };
    let provider = ProviderClient::discover(config).await.map_err(unavailable_error)?;
    let seed = random_hex::<32>().map_err(|error| unavailable_error(error.to_string()))?;
    let SignInAttempt { state, nonce, verifier } = SignInAttempt::from_seed(&options, &seed);

    let scopes = config.scopes.iter().filter(|scope| *scope != "openid");
    let url = provider.authorization_url(&[
        ("response_type", "code"),
        ("client_id", &config.client_id),
        ("redirect_uri", &callback_uri),
        (
            "scope",
            &scopes.fold("openid".to_owned(), |scope_list, scope| format!("{scope_list} {scope}")),
        ),
        ("state", &state),
        ("nonce", &nonce),
        ("code_challenge", &BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, verifier.as_bytes()))),
        ("code_challenge_method", "S256"),
    ]);

    let cookie = session::format_cookie(
        &options,
        ATTEMPT_COOKIE_SUFFIX,
        SIGN_IN_PATH,
        &seed,
        ATTEMPT_SECONDS,
    );
    Ok(([(header::SET_COOKIE, cookie)], Redirect::to(url.map_err(unavailable_error)?.as_str()))
        .into_response())
}

/// Handles the provider's callback.
pub(crate) async fn finish_sign_in(
    auth_context: UnauthenticatedRequest,
    request: Request,
) -> Response {
    let options = &*auth_context.options;
    let query = FormFields::parse(request.uri().query().unwrap_or_default().as_bytes());
    let callback_uri = redirect_uri(options, &request);
    let seeds = session::cookie_values(options, ATTEMPT_COOKIE_SUFFIX, request.headers());

    let authentication = async {
        let identity = identify(options, &query, &seeds, &callback_uri).await?;
        let user = identity.upsert_user(&auth_context).await?;
        // A session that predates its user is invalid. Coordinator clocks can differ, so use the
        // user's creation time if it is later than this clock.
        let auth_method = AuthMethod::Session { since_ms: now_ms().max(user.created_ms) };
        Ok::<_, String>(Caller { auth_method, ..Caller::from_user_name(&user.id) })
    };
    let caller = authentication
        .await
        .map_err(|reason| auth_context.reject(&format!("Sign-in failed: {reason}.")));

    let mut response = auth_context.sign_in(caller, options.openid.session.0.as_secs()).await;
    if let Ok(expired_cookie) = HeaderValue::from_str(&session::format_cookie(
        options,
        ATTEMPT_COOKIE_SUFFIX,
        SIGN_IN_PATH,
        "",
        0,
    )) {
        response.headers_mut().append(header::SET_COOKIE, expired_cookie);
    }
    response
}

/// Exchanges the authorization code for the user's verified identity.
async fn identify(
    options: &ConsoleOptions,
    query: &FormFields,
    seeds: &[String],
    redirect_uri: &str,
) -> Result<OpenIdIdentity, String> {
    let config = &options.openid;
    let matches_state =
        |attempt: &SignInAttempt| query.get("state") == Some(attempt.state.as_str());
    let attempt =
        seeds.iter().map(|seed| SignInAttempt::from_seed(options, seed)).find(matches_state);
    let attempt =
        attempt.ok_or("it was not started in this browser, or took more than 15 minutes")?;

    if let Some(error) = query.get("error") {
        let description = query.get("error_description").unwrap_or("no description");
        return Err(format!("the provider returned `{error:.100}` ({description:.300})"));
    }
    if let Some(issuer) = query.get("iss").filter(|issuer| *issuer != config.issuer) {
        return Err(format!("the response is from `{issuer:.200}`, expected `{}`", config.issuer));
    }

    let code = query.get("code").ok_or("the provider sent no authorization code")?;
    let provider = ProviderClient::discover(config).await?;
    let tokens = provider.exchange_code(code, &attempt.verifier, redirect_uri).await?;
    let keys = provider.fetch_keys().await?;

    let expected = ExpectedClaims {
        issuer: &config.issuer,
        client_id: &config.client_id,
        nonce: &attempt.nonce,
        now_seconds: now_ms() / 1_000,
    };
    let mut claims = id_token::verify(&tokens.id_token, &keys, &expected)?;

    if !OpenIdIdentity::has_required_claims(&claims, config) {
        let mut user_info = provider.fetch_user_info(&tokens.access_token).await?;
        if !user_info.is_empty() && user_info.get("sub") != claims.get("sub") {
            return Err("the provider's user information is for a different user".into());
        }
        // Verification claims about a different email address do not apply to the one in the ID
        // token.
        if claims
            .get("email")
            .is_some_and(|token_email| user_info.get("email") != Some(token_email))
        {
            user_info.retain(|name, _| !identity::EMAIL_VERIFIED_CLAIMS.contains(&name.as_str()));
        }
        claims = user_info.into_iter().chain(claims).collect();
    }

    OpenIdIdentity::from_claims(&claims, config)
}
