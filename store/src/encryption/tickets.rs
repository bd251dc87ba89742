//! Links and sessions for browsers. They are signed with the cluster's token or with a key, so every coordinator accepts them
//! and none stores them. A ticket only says who calls; the records say whether that caller still has any rights.

use api::caller::{Caller, Proof};
use api::{Generation, Name, Secret};

use super::credentials::Credential;
use super::secrets::{derive_secret, sign, verify};
use super::signing::SigningKeys;

/// What a ticket is good for.
#[derive(Clone, Copy, Debug)]
pub enum Ticket<'a> {
    /// Signs in to the console.
    ConsoleLink,
    /// The cookie that follows.
    ConsoleSession,
    /// Opens the app with this name.
    AppLink(&'a str),
    /// The cookie that follows.
    AppSession(&'a str),
}

impl Ticket<'_> {
    fn purpose(self) -> String {
        match self {
            Self::ConsoleLink => "link to the console".to_owned(),
            Self::ConsoleSession => "session of the console".to_owned(),
            Self::AppLink(name) => format!("link to the app {name}"),
            Self::AppSession(name) => format!("session of the app {name}"),
        }
    }

    /// A ticket for a caller. It needs no escapes in an address or a cookie. `signer`: the cluster's token, or the text of a
    /// key, which can only vouch for itself.
    pub fn issue(self, signer: &Secret, caller: &Caller, until_ms: u64) -> String {
        let text = serde_json::json!([until_ms, caller.user, caller.proof]).to_string();
        match Credential::parse(signer.reveal()) {
            Some(key) => format!("{}~{}", key.id, sign(&key.secret, &self.purpose(), &text)),
            None => sign(signer, &self.purpose(), &text),
        }
    }

    /// Whose ticket this is. `None`: it has expired, or is for something else.
    pub fn caller(self, keys: &SigningKeys, ticket: &str, now_ms: u64) -> Option<Caller> {
        let (key, signed) = match ticket.split_once('~') {
            Some((id, signed)) => (Some(keys.credential(id)?), signed),
            None => (None, ticket),
        };
        let signers = key.as_ref().map_or_else(|| keys.tokens(), |key| vec![key.secret.clone()]);
        let text = signers.iter().find_map(|signer| verify(signer, &self.purpose(), signed))?;
        let (until_ms, user, proof) = match serde_json::from_str::<(u64, String, Proof)>(&text) {
            Ok(read) => read,
            // Earlier releases named only a user.
            Err(_) => {
                let (until_ms, user) = text.split_once(' ')?;
                (until_ms.parse().ok()?, user.to_owned(), Proof::Named)
            }
        };
        let own = key.map(|key| key.caller());
        let (proof, worker) = own.map_or((proof, String::new()), |it| (it.proof, it.worker));
        (now_ms < until_ms).then(|| Caller { user, proof, worker, ..Caller::default() })
    }
}

/// The path, at the HTTP port of a coordinator, of a link that opens one app. `name`: that of its command. The app is told
/// the caller's user.
pub fn app_link(signer: &Secret, name: &str, caller: &Caller, until_ms: u64) -> String {
    format!("/open/{name}?ticket={}", Ticket::AppLink(name).issue(signer, caller, until_ms))
}

/// What fronts show to the program of an app. `command`: its id.
pub fn app_secret(token: &Secret, command: &Name, generation: Generation) -> Secret {
    derive_secret(token, &format!("app {command} {generation}"))
}

#[cfg(test)]
mod tests {
    use super::Ticket::{AppLink, AppSession, ConsoleLink, ConsoleSession};
    use super::*;

    #[test]
    fn a_ticket_expires_and_has_one_purpose() {
        let (token, caller) = (Secret::new("a"), Caller::token("ann lee"));
        let keys = SigningKeys::of_token(token.clone());
        let all = [ConsoleLink, ConsoleSession, AppLink("a"), AppLink("b"), AppSession("a")];
        for (at, purpose) in all.into_iter().enumerate() {
            let ticket = purpose.issue(&token, &caller, 1_000);
            assert_eq!(purpose.caller(&keys, &ticket, 1_000), None);
            for (other_at, other) in all.into_iter().enumerate() {
                let expected = (at == other_at).then_some(&caller);
                assert_eq!(other.caller(&keys, &ticket, 999).as_ref(), expected, "{other:?}");
            }
        }
    }

    #[test]
    fn a_key_vouches_only_for_itself_and_a_former_ticket_only_names_its_user() {
        let token = Secret::new("a");
        let key = Credential::of(&token, "key-1").expect("a key");
        let ticket = ConsoleLink.issue(&key.text(), &Caller::token("ann"), 9);
        let keys = SigningKeys::of_token(token.clone());
        let read = |ticket: &str| ConsoleLink.caller(&keys, ticket, 0);
        assert_eq!(read(&ticket).map(|it| it.proof), Some(Proof::Key("key-1".into())));
        assert_eq!(read(&ticket.replace("key-1", "key-2")), None);
        assert_eq!(read(&ticket.replace("key-1~", "")), None);
        let former = sign(&token, "link to the console", "9 ann lee");
        assert_eq!(read(&former), Some(Caller::named("ann lee")));
    }
}
