//! Links and sessions for browsers. They are signed with the cluster's token, so every coordinator accepts them and none
//! stores them.

use api::{Generation, Name, Secret};

use super::secrets::{derive_secret, sign, verify};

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

    /// A ticket for a user. It needs no escapes in an address or a cookie.
    pub fn issue(self, token: &Secret, user: &str, until_ms: u64) -> String {
        sign(token, &self.purpose(), &format!("{until_ms} {user}"))
    }

    /// Whose ticket this is. `None`: it has expired, or is for something else.
    pub fn user(self, token: &Secret, ticket: &str, now_ms: u64) -> Option<String> {
        let text = verify(token, &self.purpose(), ticket)?;
        let (until_ms, user) = text.split_once(' ')?;
        (now_ms < until_ms.parse().ok()?).then(|| user.to_owned())
    }
}

/// The path, at the HTTP port of a coordinator, of a link that opens one app for a user. `name`: that of its command.
pub fn app_link(token: &Secret, name: &str, user: &str, until_ms: u64) -> String {
    format!("/open/{name}?ticket={}", Ticket::AppLink(name).issue(token, user, until_ms))
}

/// What fronts show to the program of an app. `command`: its id.
pub fn app_secret(token: &Secret, command: &Name, generation: Generation) -> Secret {
    derive_secret(token, &format!("app {command} {generation}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_expires_and_has_one_purpose() {
        use Ticket::{AppLink, AppSession, ConsoleLink, ConsoleSession};
        let token = Secret::new("a");
        let all = [ConsoleLink, ConsoleSession, AppLink("a"), AppLink("b"), AppSession("a")];
        for (at, purpose) in all.into_iter().enumerate() {
            let ticket = purpose.issue(&token, "ann lee", 1_000);
            assert_eq!(purpose.user(&token, &ticket, 1_000), None);
            for (other_at, other) in all.into_iter().enumerate() {
                let expected = (at == other_at).then_some("ann lee");
                assert_eq!(other.user(&token, &ticket, 999).as_deref(), expected, "{other:?}");
            }
        }
    }
}
