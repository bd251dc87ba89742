//! Tickets: signed, expiring values for browser sign-in links and session cookies.
//!
//! Tickets are signed with the cluster token or an API key, so any coordinator can verify them
//! without storing them. A ticket only identifies the caller. Permissions are looked up in the
//! cluster's records.

use api::caller::{AuthMethod, Caller};
use api::{Generation, Name, Secret};

use super::credentials::Credential;
use super::secrets::{derive_secret, sign, verify};
use super::signing::SigningKeys;

/// The purpose of a ticket.
#[derive(Clone, Copy, Debug)]
pub enum TicketKind<'a> {
    /// Signs in to the console.
    ConsoleLink,
    /// The session cookie set after signing in to the console.
    ConsoleSession,
    /// Opens the app with this name.
    AppLink(&'a str),
    /// The session cookie set after opening the app with this name.
    AppSession(&'a str),
}

impl TicketKind<'_> {
    fn purpose(self) -> String {
        match self {
            Self::ConsoleLink => "link to the console".to_owned(),
            Self::ConsoleSession => "session of the console".to_owned(),
            Self::AppLink(name) => format!("link to the app {name}"),
            Self::AppSession(name) => format!("session of the app {name}"),
        }
    }

    /// Issues a ticket for `caller` that is safe to use unescaped in a URL or cookie. `signer` is
    /// the cluster token or an API key. A ticket signed with an API key can only authenticate as
    /// that key.
    pub fn issue(self, signer: &Secret, caller: &Caller, expires_ms: u64) -> String {
        let payload = serde_json::json!([expires_ms, caller.user, caller.auth_method]).to_string();
        match Credential::parse(signer.reveal()) {
            Some(api_key) => {
                format!("{}~{}", api_key.id, sign(&api_key.secret, &self.purpose(), &payload))
            }
            None => sign(signer, &self.purpose(), &payload),
        }
    }

    /// Verifies a ticket and returns its caller, or `None` if it is invalid, expired or for another
    /// purpose.
    pub fn authenticate(self, keys: &SigningKeys, ticket: &str, now_ms: u64) -> Option<Caller> {
        let (api_key, signed_payload) = match ticket.split_once('~') {
            Some((id, signed_payload)) => (Some(keys.credential(id)?), signed_payload),
            None => (None, ticket),
        };
        let signers = api_key
            .as_ref()
            .map_or_else(|| keys.accepted_tokens(), |api_key| vec![api_key.secret.clone()]);
        let payload =
            signers.iter().find_map(|signer| verify(signer, &self.purpose(), signed_payload))?;

        let (expires_ms, user, auth_method) =
            match serde_json::from_str::<(u64, String, AuthMethod)>(&payload) {
                Ok(claims) => claims,
                // Tickets from earlier releases contain only an expiry and a user name.
                Err(_) => {
                    let (expires_ms, user) = payload.split_once(' ')?;
                    (expires_ms.parse().ok()?, user.to_owned(), AuthMethod::Named)
                }
            };

        // If an API key signed the ticket, ignore the payload's method and authenticate as that
        // key.
        let key_caller = api_key.map(|api_key| api_key.caller());
        let (auth_method, worker) =
            key_caller.map_or((auth_method, String::new()), |it| (it.auth_method, it.worker));
        (now_ms < expires_ms).then(|| Caller { user, auth_method, worker, ..Caller::default() })
    }
}

/// Returns the URL path, on a coordinator's HTTP port, that opens the app run by the command
/// `name`. The app receives the caller's user name.
pub fn app_link(signer: &Secret, name: &str, caller: &Caller, expires_ms: u64) -> String {
    format!("/open/{name}?ticket={}", TicketKind::AppLink(name).issue(signer, caller, expires_ms))
}

/// Derives the secret that frontends use to authenticate to an app's process. `command` is the ID
/// of the app's command.
pub fn app_secret(token: &Secret, command: &Name, generation: Generation) -> Secret {
    derive_secret(token, &format!("app {command} {generation}"))
}

#[cfg(test)]
mod tests {
    use super::TicketKind::{AppLink, AppSession, ConsoleLink, ConsoleSession};
    use super::*;

    #[test]
    fn a_ticket_expires_and_has_one_purpose() {
        let token = Secret::new("a");
        let caller = Caller::with_cluster_token("ann lee");
        let keys = SigningKeys::from_token(token.clone());
        let kinds = [ConsoleLink, ConsoleSession, AppLink("a"), AppLink("b"), AppSession("a")];

        for (index, kind) in kinds.into_iter().enumerate() {
            let ticket = kind.issue(&token, &caller, 1_000);
            assert_eq!(kind.authenticate(&keys, &ticket, 1_000), None);
            for (other_index, other_kind) in kinds.into_iter().enumerate() {
                let expected = (index == other_index).then_some(&caller);
                assert_eq!(
                    other_kind.authenticate(&keys, &ticket, 999).as_ref(),
                    expected,
                    "{other_kind:?}"
                );
            }
        }
    }

    #[test]
    fn key_signed_tickets_are_bound_to_the_key_and_legacy_tickets_only_name_a_user() {
        let token = Secret::new("a");
        let api_key = Credential::derive(&token, "key-1").expect("a key");
        let ticket = ConsoleLink.issue(&api_key.to_token(), &Caller::with_cluster_token("ann"), 9);
        let keys = SigningKeys::from_token(token.clone());
        let authenticate = |ticket: &str| ConsoleLink.authenticate(&keys, ticket, 0);

        assert_eq!(
            authenticate(&ticket).map(|it| it.auth_method),
            Some(AuthMethod::Key("key-1".into()))
        );
        assert_eq!(authenticate(&ticket.replace("key-1", "key-2")), None);
        assert_eq!(authenticate(&ticket.replace("key-1~", "")), None);

        let legacy_ticket = sign(&token, "link to the console", "9 ann lee");
        assert_eq!(authenticate(&legacy_ticket), Some(Caller::from_user_name("ann lee")));
    }
}
