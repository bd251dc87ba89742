//! Sign-in with OpenID Connect: the authorization code flow with PKCE.
//!
//! No coordinator stores an attempt. The browser keeps a random value in a cookie, and the state, the nonce and the verifier
//! follow from it and the cluster's token.

mod id_token;
mod person;
mod provider;

use std::sync::Arc;

use api::caller::{Caller, Proof};
use api::now_ms;
use api::random::random_hex;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use maud::{Markup, html};
use ring::digest::{SHA256, digest};

use self::id_token::Expected;
use self::person::Person;
use self::provider::Provider;
use crate::page::{Problem, Result};
use crate::session::{self, Arrival};
use crate::visit::{ConsoleOptions, Fields};

const PATH: &str = "/sign-in/openid";
/// How the name of an attempt's cookie ends, and its path.
const COOKIE: (&str, &str) = ("-openid", PATH);
/// How long a person may take at the provider.
const ATTEMPT_SECONDS: u64 = 900;

/// The link that begins, if there is a provider.
pub(crate) fn button(options: &ConsoleOptions) -> Markup {
    let (issuer, console) =
        (&options.openid.issuer, options.openid.console_url.trim_end_matches('/'));
    html! {
        @if let Some(host) = issuer.split('/').nth(2) {
            p { a.button.primary href={ (console) (PATH) } { "Sign in with " (host) } }
        }
    }
}

/// The values of one attempt.
struct Attempt {
    state: String,
    nonce: String,
    verifier: String,
}

impl Attempt {
    fn of(options: &ConsoleOptions, seed: &str) -> Self {
        let [state, nonce, verifier] = ["state", "nonce", "verifier"].map(|what| {
            store::derive_secret(&options.keys.token(), &format!("openid {what} {seed}"))
                .reveal()
                .to_owned()
        });
        Self { state, nonce, verifier }
    }
}

/// Where the provider sends the browser back to.
fn redirect_uri(options: &ConsoleOptions, request: &Request) -> String {
    match options.openid.console_url.trim_end_matches('/') {
        "" => format!("{}://{}{PATH}/callback", options.scheme(), crate::guard::host(request)),
        console => format!("{console}{PATH}/callback"),
    }
}

/// Sends the browser to the provider.
pub(crate) async fn begin(
    State(options): State<Arc<ConsoleOptions>>,
    request: Request,
) -> Result<Response> {
    let (section, back) = (&options.openid, redirect_uri(&options, &request));
    if section.issuer.is_empty() {
        return Err(Problem::missing(
            "this cluster has no provider: see `[openid]` in cluster.toml",
        ));
    }
    let unavailable = |message| Problem { status: StatusCode::SERVICE_UNAVAILABLE, message };
    let provider = Provider::discover(section).await.map_err(unavailable)?;
    let seed = random_hex::<32>().map_err(|error| unavailable(error.to_string()))?;
    let Attempt { state, nonce, verifier } = Attempt::of(&options, &seed);
    let scopes = section.scopes.iter().filter(|scope| *scope != "openid");
    let url = provider.authorization(&[
        ("response_type", "code"),
        ("client_id", &section.client_id),
        ("redirect_uri", &back),
        ("scope", &scopes.fold("openid".to_owned(), |all, scope| format!("{all} {scope}"))),
        ("state", &state),
        ("nonce", &nonce),
        ("code_challenge", &BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, verifier.as_bytes()))),
        ("code_challenge_method", "S256"),
    ]);
    let cookie = session::cookie(&options, COOKIE, &seed, ATTEMPT_SECONDS);
    Ok(([(header::SET_COOKIE, cookie)], Redirect::to(url.map_err(unavailable)?.as_str()))
        .into_response())
}

/// The browser comes back from the provider.
pub(crate) async fn finish(arrival: Arrival, request: Request) -> Response {
    let options = &*arrival.options;
    let query = Fields::parse(request.uri().query().unwrap_or_default().as_bytes());
    let (back, seeds) =
        (redirect_uri(options, &request), session::cookies(options, COOKIE.0, request.headers()));
    let shown = async {
        let person = identify(options, &query, &seeds, &back).await?;
        let user = person.enrol(&arrival).await?;
        // The clocks of coordinators can differ.
        let proof = Proof::Session { since_ms: now_ms().max(user.created_ms) };
        Ok::<_, String>(Caller { proof, ..Caller::named(&user.id) })
    };
    let shown =
        shown.await.map_err(|why| arrival.refuse(&format!("The sign-in has failed: {why}.")));
    let mut response = arrival.sign_in(shown, options.openid.session.0.as_secs()).await;
    if let Ok(ended) = HeaderValue::from_str(&session::cookie(options, COOKIE, "", 0)) {
        response.headers_mut().append(header::SET_COOKIE, ended);
    }
    response
}

/// Exchanges the code in the query for what the provider knows about the person.
async fn identify(
    options: &ConsoleOptions,
    query: &Fields,
    seeds: &[String],
    redirect_uri: &str,
) -> Result<Person, String> {
    let section = &options.openid;
    let is_this = |attempt: &Attempt| query.get("state") == Some(attempt.state.as_str());
    let attempt = seeds.iter().map(|seed| Attempt::of(options, seed)).find(is_this);
    let attempt =
        attempt.ok_or("it was not begun in this browser, or took more than 15 minutes")?;
    if let Some(error) = query.get("error") {
        let description = query.get("error_description").unwrap_or("no description");
        return Err(format!("the provider says `{error:.100}` ({description:.300})"));
    }
    if let Some(issuer) = query.get("iss").filter(|issuer| *issuer != section.issuer) {
        return Err(format!("the answer is from `{issuer:.200}`, expected `{}`", section.issuer));
    }
    let code = query.get("code").ok_or("the provider has sent no code")?;
    let provider = Provider::discover(section).await?;
    let tokens = provider.exchange(code, &attempt.verifier, redirect_uri).await?;
    let keys = provider.keys().await?;
    let expected = Expected {
        issuer: &section.issuer,
        client: &section.client_id,
        nonce: &attempt.nonce,
        now_seconds: now_ms() / 1_000,
    };
    let mut claims = id_token::verify(&tokens.id_token, &keys, &expected)?;
    if !Person::is_complete(&claims, section) {
        let mut more = provider.user_info(&tokens.access_token).await?;
        if !more.is_empty() && more.get("sub") != claims.get("sub") {
            return Err("the provider's user information is about another person".into());
        }
        // What it says about another address does not count for the one in the token.
        if claims.get("email").is_some_and(|own| more.get("email") != Some(own)) {
            more.retain(|name, _| !person::VERIFIED.contains(&name.as_str()));
        }
        claims = more.into_iter().chain(claims).collect();
    }
    Person::of(&claims, section)
}
