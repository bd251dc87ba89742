//! Audit log entries and search filters. `coordinator/src/audit.rs` describes how the log is
//! stored.

mod sink;

use serde::{Deserialize, Serialize};

pub use self::sink::AuditSink;
use crate::caller::{AuthMethod, Caller};
use crate::display::truncate;

/// Maximum length of each string in an entry, except its detail.
const MAX_TEXT_CHARS: usize = 256;
/// Maximum length of an entry's detail.
const MAX_DETAIL_CHARS: usize = 1_024;
/// Number of hexadecimal digits in the cluster token and in key secrets.
const SECRET_DIGITS: usize = 64;

/// Who made a request, and from where.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditActor {
    /// The user's name. Empty if unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// The id of the access key, or `token` if the cluster token was used. A caller with the
    /// cluster token can act as any user.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// The workload whose credentials were used.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub job: String,
    /// The project of the changed record, or else the project that the caller selected.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub project: String,
    /// The frontend that received the request, such as `cli` or `s3`.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[serde(rename = "front")]
    pub frontend: String,
    /// The address of the client.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
}

impl AuditActor {
    /// Describes a caller without valid credentials.
    pub fn unauthenticated(frontend: &str, address: impl ToString) -> Self {
        Self { frontend: frontend.to_owned(), address: address.to_string(), ..Self::default() }
    }

    /// Returns a name for display, such as "ann (key-3f)".
    pub fn display_name(&self) -> String {
        let user = if self.user.is_empty() { "unknown" } else { &self.user };
        match (self.key.as_str(), self.job.as_str()) {
            ("", "") => user.to_owned(),
            (key, "") if self.user.is_empty() => key.to_owned(),
            (key, "") => format!("{user} ({key})"),
            (_, job) => format!("{user} (job {job})"),
        }
    }
}

impl From<&Caller> for AuditActor {
    fn from(caller: &Caller) -> Self {
        let (key, job) = match &caller.auth_method {
            AuthMethod::Token => ("token".to_owned(), String::new()),
            AuthMethod::Key(id) => (id.clone(), String::new()),
            AuthMethod::Worker(name) => (format!("worker-{name}"), String::new()),
            AuthMethod::Job(task) => (String::new(), task.workload.to_string()),
            _ => Default::default(),
        };

        let user = caller.user.clone();
        let project = caller.project.clone();
        let address = caller.address.map(|it| it.to_string()).unwrap_or_default();
        Self { user, key, job, project, frontend: caller.frontend.to_string(), address }
    }
}

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuditOutcome {
    /// The request was carried out.
    Changed,
    /// The request was refused, and changed nothing.
    Refused,
}

impl AuditOutcome {
    /// Returns the outcome's lowercase name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Changed => "changed",
            Self::Refused => "refused",
        }
    }

    /// Returns the outcome with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Changed, Self::Refused].into_iter().find(|it| it.name() == name)
    }
}

/// A change or a refusal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AuditEvent {
    /// Milliseconds since the Unix epoch. For an aggregated event, this is the time of the first
    /// request.
    pub time_ms: u64,
    /// The caller.
    #[serde(flatten)]
    pub actor: AuditActor,
    /// The command or operation.
    pub action: String,
    /// The object of the action.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub target: String,
    /// How the request ended.
    pub outcome: AuditOutcome,
    /// A description of the change, or the reason for the refusal.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
    /// The number of requests that this event represents.
    pub count: u64,
}

impl AuditEvent {
    /// Creates an event at the current time. Its strings are truncated, and anything that looks
    /// like a secret is redacted.
    pub fn new(
        mut actor: AuditActor,
        outcome: AuditOutcome,
        action: &str,
        target: &str,
        detail: &str,
    ) -> Self {
        let sanitize = |text: &str| redact(text, MAX_TEXT_CHARS);
        let AuditActor { user, key, job, project, frontend, address } = &mut actor;
        for text in [user, key, job, project, frontend, address] {
            *text = sanitize(text);
        }

        let action = sanitize(action);
        let target = sanitize(target);
        let detail = redact(detail, MAX_DETAIL_CHARS);
        Self { time_ms: crate::now_ms(), actor, action, target, outcome, detail, count: 1 }
    }

    /// Returns the detail, prefixed with the count if that is not 1.
    pub fn detail_with_count(&self) -> String {
        match self.count {
            1 => self.detail.clone(),
            count if self.detail.is_empty() => format!("{count} times"),
            count => format!("{count} times: {}", self.detail),
        }
    }
}

/// Strips credentials and query strings from URLs, abbreviates long hexadecimal numbers, and
/// truncates the result.
fn redact(text: &str, max_chars: usize) -> String {
    let mut redacted = String::new();
    for word in text.split_inclusive([' ', '"', '`']) {
        if redacted.chars().count() > max_chars {
            break;
        }

        let (mut word, delimiter) = word.split_at(word.trim_end_matches([' ', '"', '`']).len());
        // Leave object URIs alone: `@` and `?` are ordinary characters in an object key.
        if !crate::spec::buckets::is_object_uri(word) && word.contains('/') {
            if let Some((scheme, rest)) = word.split_once("://") {
                redacted.extend([scheme, "://"]);
                word = rest.rsplit('@').next().unwrap_or(rest);
            }
            word = word.split('?').next().unwrap_or(word);
        }

        // Keep only the first 6 digits of any hexadecimal run that is long enough to be a secret.
        for piece in word.split_inclusive(|c: char| !c.is_ascii_hexdigit()) {
            match piece.bytes().take_while(u8::is_ascii_hexdigit).count() {
                digits @ SECRET_DIGITS.. => redacted.extend([&piece[..6], "…", &piece[digits..]]),
                _ => redacted.push_str(piece),
            }
        }
        redacted.push_str(delimiter);
    }

    truncate(&redacted, max_chars)
}

/// An event with its position in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// The sequence number, starting at 1.
    pub number: u64,
    /// The logged event.
    #[serde(flatten)]
    pub event: AuditEvent,
}

/// Selects audit log entries. Empty strings match everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditFilter {
    /// The user, the id of a key, or a job.
    pub user: String,
    /// The project.
    pub project: String,
    /// The action, matched case-insensitively.
    pub action: String,
    /// A substring of the target.
    pub target: String,
    /// A case-insensitive substring of any field.
    pub text: String,
    /// The outcome.
    pub outcome: Option<AuditOutcome>,
    /// Not before this time.
    pub since_ms: u64,
    /// Before this time.
    pub until_ms: Option<u64>,
    /// Only entries with smaller numbers.
    pub before: Option<u64>,
    /// Only entries with larger numbers. Older parts of the log are not read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<u64>,
    /// The maximum number of entries, counted from the newest.
    pub limit: usize,
}

impl AuditFilter {
    /// Returns whether an entry passes the filter.
    pub fn matches(&self, AuditEntry { number, event }: &AuditEntry) -> bool {
        let AuditEvent { actor, action, target, detail, .. } = event;
        let AuditActor { user, key, job, project, frontend, address } = actor;
        let has_text = || {
            let fields = [user, key, job, project, frontend, address];
            let text = self.text.to_lowercase();
            let mut fields = fields.into_iter().chain([action, target, detail]);
            fields.any(|it| it.to_lowercase().contains(&text))
        };

        (self.user.is_empty() || [user, key, job].contains(&&self.user))
            && (self.project.is_empty() || self.project == *project)
            && (self.action.is_empty() || self.action.eq_ignore_ascii_case(action))
            && target.contains(&self.target)
            && self.outcome.is_none_or(|it| it == event.outcome)
            && (self.since_ms..self.until_ms.unwrap_or(u64::MAX)).contains(&event.time_ms)
            && self.before.is_none_or(|before| *number < before)
            && self.after.is_none_or(|after| *number > after)
            && (self.text.is_empty() || has_text())
    }
}

/// A position in the log's hash chain: an entry's number and its hash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainLink {
    /// The entry's number, or 0 if there is no entry.
    pub number: u64,
    /// The entry's hash. Empty if unknown.
    pub hash: String,
}

/// Requests part of the log, which is read from newest to oldest. The response is an [`AuditPage`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditRequest {
    /// The search filter. `None` requests a verification instead: all entries are flushed to the
    /// store and verified, and only the entries about the audit log itself are returned.
    pub search: Option<AuditFilter>,
    /// Where to continue, as returned by the previous page.
    pub from: Option<ChainLink>,
}

/// A part of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditPage {
    /// The matching entries, newest first.
    pub entries: Vec<AuditEntry>,
    /// Breaks in the hash chain among the entries that were read.
    pub problems: Vec<String>,
    /// The newest entry in the store.
    pub head: ChainLink,
    /// Where the next page begins, if there is one.
    pub next: Option<ChainLink>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn likely_secrets_are_redacted() {
        let secret = "5a".repeat(32);
        for (text, expected) in [
            ("GET /sign-in?ticket=abc", "GET /sign-in"),
            ("`postgres://ann:p@ss?@db/shop?sslkey=k` is closed", "`postgres://db/shop` is closed"),
            ("s3://mine/what?@ü", "s3://mine/what?@ü"),
            (&format!("key/key-1f.{secret}ü"), "key/key-1f.5a5a5a…ü"),
            ("why? 5a5a", "why? 5a5a"),
        ] {
            assert_eq!(redact(text, 100), expected);
        }

        // 10 characters plus the ellipsis.
        assert_eq!(redact(&"ü ".repeat(1 << 20), 10).chars().count(), 11);
    }
}
