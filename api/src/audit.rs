//! The entries of the audit log, and searches in it. `coordinator/src/audit.rs` describes how they are stored.

mod sink;

use serde::{Deserialize, Serialize};

pub use self::sink::Sink;
use crate::caller::{Caller, Proof};
use crate::shown::clip;

/// Longest text in an entry, except for its detail.
const TEXT_CHARS_MAX: usize = 256;
/// Longest detail.
const DETAIL_CHARS_MAX: usize = 1_024;
/// The cluster's token and the secrets of keys have so many hexadecimal digits.
const SECRET_DIGITS: usize = 64;

/// Who has called, and from where.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Who {
    /// Empty: nobody is known.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// The id of the key, or `token` for the cluster's token, with which a caller can name any user.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// The workload whose credentials were used.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub job: String,
    /// The project of the changed record, or else the one that the caller has chosen.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub project: String,
    /// Where the request has arrived, such as `cli` or `s3`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub front: String,
    /// The address of the client.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
}

impl Who {
    /// A caller without valid credentials.
    pub fn unknown(front: &str, address: impl ToString) -> Self {
        Self { front: front.to_owned(), address: address.to_string(), ..Self::default() }
    }

    /// "ann (key-3f)".
    pub fn shown(&self) -> String {
        let user = if self.user.is_empty() { "unknown" } else { &self.user };
        match (self.key.as_str(), self.job.as_str()) {
            ("", "") => user.to_owned(),
            (key, "") if self.user.is_empty() => key.to_owned(),
            (key, "") => format!("{user} ({key})"),
            (_, job) => format!("{user} (job {job})"),
        }
    }
}

impl From<&Caller> for Who {
    fn from(caller: &Caller) -> Self {
        let (key, job) = match &caller.proof {
            Proof::Token => ("token".to_owned(), String::new()),
            Proof::Key(id) => (id.clone(), String::new()),
            Proof::Worker(name) => (format!("worker-{name}"), String::new()),
            Proof::Job(task) => (String::new(), task.workload.to_string()),
            _ => Default::default(),
        };
        let (user, project) = (caller.user.clone(), caller.project.clone());
        let address = caller.address.map(|it| it.to_string()).unwrap_or_default();
        Self { user, key, job, project, front: caller.front.to_string(), address }
    }
}

/// How a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// It was carried out.
    Changed,
    /// It has changed nothing.
    Refused,
}

impl Outcome {
    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Changed => "changed",
            Self::Refused => "refused",
        }
    }

    /// The one with this name.
    pub fn named(name: &str) -> Option<Self> {
        [Self::Changed, Self::Refused].into_iter().find(|it| it.name() == name)
    }
}

/// A change or a refusal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Event {
    /// Milliseconds since the Unix epoch; of the first request, if it stands for several.
    pub time_ms: u64,
    /// The caller.
    #[serde(flatten)]
    pub who: Who,
    /// The command or operation.
    pub action: String,
    /// What it was about.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub target: String,
    /// How it has ended.
    pub outcome: Outcome,
    /// What was changed, or the reason of a refusal.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
    /// The number of requests that it stands for.
    pub count: u64,
}

impl Event {
    /// One that happens now. Its texts are shortened, and lose what looks like a secret.
    pub fn new(mut who: Who, outcome: Outcome, action: &str, target: &str, detail: &str) -> Self {
        let short = |text: &str| harmless(text, TEXT_CHARS_MAX);
        let Who { user, key, job, project, front, address } = &mut who;
        for text in [user, key, job, project, front, address] {
            *text = short(text);
        }
        let (action, target) = (short(action), short(target));
        let detail = harmless(detail, DETAIL_CHARS_MAX);
        Self { time_ms: crate::now_ms(), who, action, target, outcome, detail, count: 1 }
    }

    /// Its detail, and its count if that is not 1.
    pub fn note(&self) -> String {
        match self.count {
            1 => self.detail.clone(),
            count if self.detail.is_empty() => format!("{count} times"),
            count => format!("{count} times: {}", self.detail),
        }
    }
}

/// A text without the passwords and queries of addresses, and without long hexadecimal numbers.
fn harmless(text: &str, chars_max: usize) -> String {
    let mut clean = String::new();
    for word in text.split_inclusive([' ', '"', '`']) {
        if clean.chars().count() > chars_max {
            break;
        }
        let (mut word, end) = word.split_at(word.trim_end_matches([' ', '"', '`']).len());
        // The keys of objects can have any character.
        if !crate::spec::buckets::is_object(word) && word.contains('/') {
            if let Some((scheme, rest)) = word.split_once("://") {
                clean.extend([scheme, "://"]);
                word = rest.rsplit('@').next().unwrap_or(rest);
            }
            word = word.split('?').next().unwrap_or(word);
        }
        for piece in word.split_inclusive(|c: char| !c.is_ascii_hexdigit()) {
            match piece.bytes().take_while(u8::is_ascii_hexdigit).count() {
                digits @ SECRET_DIGITS.. => clean.extend([&piece[..6], "…", &piece[digits..]]),
                _ => clean.push_str(piece),
            }
        }
        clean.push_str(end);
    }
    clip(&clean, chars_max)
}

/// An event with its place in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The first one is 1.
    pub number: u64,
    /// What has happened.
    #[serde(flatten)]
    pub event: Event,
}

/// Which entries are wanted. Empty texts match all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Search {
    /// The user, the id of a key, or a job.
    pub user: String,
    /// The project.
    pub project: String,
    /// The action, in any case.
    pub action: String,
    /// A part of the target.
    pub target: String,
    /// A part of any text, in any case.
    pub text: String,
    /// The outcome.
    pub outcome: Option<Outcome>,
    /// Not before this time.
    pub since_ms: u64,
    /// Before this time.
    pub until_ms: Option<u64>,
    /// Only entries with smaller numbers.
    pub before: Option<u64>,
    /// Only entries with larger numbers. Older parts of the log are not read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<u64>,
    /// So many of the newest.
    pub limit: usize,
}

impl Search {
    /// Whether it wants an entry.
    pub fn matches(&self, Entry { number, event }: &Entry) -> bool {
        let Event { who, action, target, detail, .. } = event;
        let Who { user, key, job, project, front, address } = who;
        let has_text = || {
            let (all, text) = ([user, key, job, project, front, address], self.text.to_lowercase());
            let mut all = all.into_iter().chain([action, target, detail]);
            all.any(|it| it.to_lowercase().contains(&text))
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

/// A place in the chain: the number of an entry, and its hash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// 0: there is none.
    pub number: u64,
    /// Empty: it is not known.
    pub hash: String,
}

/// Asks for a part of the log, which is read from the newest entry to the oldest. The answer is a [`Page`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Request {
    /// Absent: all entries are moved to the store and checked, and only the log's notes about itself are returned.
    pub search: Option<Search>,
    /// From the previous page.
    pub from: Option<Link>,
}

/// A part of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// Those that match, the newest first.
    pub entries: Vec<Entry>,
    /// Where the entries that were read do not form the chain.
    pub problems: Vec<String>,
    /// The newest entry in the store.
    pub head: Link,
    /// Where the next page begins, if there is one.
    pub next: Option<Link>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_lose_what_looks_like_a_secret() {
        let secret = "5a".repeat(32);
        for (text, expected) in [
            ("GET /sign-in?ticket=abc", "GET /sign-in"),
            ("`postgres://ann:p@ss?@db/shop?sslkey=k` is closed", "`postgres://db/shop` is closed"),
            ("s3://mine/what?@ü", "s3://mine/what?@ü"),
            (&format!("key/key-1f.{secret}ü"), "key/key-1f.5a5a5a…ü"),
            ("why? 5a5a", "why? 5a5a"),
        ] {
            assert_eq!(harmless(text, 100), expected);
        }
        assert_eq!(harmless(&"ü ".repeat(1 << 20), 10).chars().count(), 11);
    }
}
