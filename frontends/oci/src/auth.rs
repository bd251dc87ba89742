//! Authenticates container registry requests. The password is the cluster token or a key; the
//! username is ignored.

use api::caller::{Caller, Frontend};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use gate::{AccessGate, AuthorizedRequest};
use store::{SigningKeys, TrackingIdentity};

use crate::error::{RegistryError, Result};

/// Authenticates a request. `project` is the project named in the URL path.
pub(crate) async fn authenticate(
    keys: &SigningKeys,
    head: &Parts,
    project: Option<&str>,
) -> Result<AuthorizedRequest> {
    // Reject browsers, which would prompt for a password and then attach it to any page's requests.
    if ["origin", "sec-fetch-site"].iter().any(|name| head.headers.contains_key(*name)) {
        let message = "the registry does not serve browsers: use a client such as podman or skopeo";
        return Err(RegistryError::new(StatusCode::FORBIDDEN, "DENIED", message));
    }

    let gate = AccessGate::from_extensions(&head.extensions)?;
    let action = format!("{} /v2", head.method);
    let with_origin =
        |caller: Caller| caller.with_source(Frontend::Registry, gate::peer_ip(&head.extensions));
    let identify = |credential: String| {
        let identity = || {
            keys.verification_secrets()
                .iter()
                .find_map(|key| TrackingIdentity::from_credentials(key, &credential))
        };
        let named_caller =
            || identity().filter(|it| it.task.is_none()).map(|it| Caller::from_user_name(&it.user));
        let token_caller = || {
            keys.is_accepted_token(credential.as_bytes()).then(|| Caller::with_cluster_token(""))
        };
        gate.identify_caller(&credential).or_else(token_caller).or_else(named_caller)
    };

    let password = parse_password(head);
    let Some(mut caller) = password.clone().and_then(identify) else {
        let message = "the registry needs the cluster's token or a key as the password: use `podman login` or similar; Triton's routes are under /endpoints/NAME";
        return Err(match (password, head.uri.path()) {
            // Every client starts with this anonymous probe, so leave it out of the audit log.
            (None, "/v2/") => RegistryError::new(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", message),
            _ => gate
                .reject_unauthenticated(&with_origin(Caller::default()), &action, message)
                .into(),
        });
    };

    if let Some(project) = project {
        project.clone_into(&mut caller.project);
    }
    Ok(gate.admit(with_origin(caller), &action).await?)
}

fn parse_password(head: &Parts) -> Option<String> {
    let (scheme, value) =
        head.headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(value.trim().to_owned());
    }

    let pair = String::from_utf8(BASE64_STANDARD.decode(value.trim()).ok()?).ok()?;
    Some(pair.split_once(':')?.1.trim().to_owned())
}
