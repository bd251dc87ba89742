//! Model cards of SageMaker's API: documents about models. Each new content is a version.
//!
//! Invariant: an earlier version never changes. A change for which the record has no room is refused.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::kind::{Kind, RecordOf, Row};
use super::view::View;
use crate::decision::Refusal;

/// Of the earlier versions as JSON. With the specification and the tags, the record fits in a transaction.
const EARLIER_BYTES_MAX: usize = 1 << 20;

/// A model card.
#[derive(Debug)]
pub struct ModelCard;

/// Its latest version, and its exports.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ModelCardSpec {
    /// Its name in SageMaker's API, which can have capitals.
    pub title: String,
    /// The document. Under this name, a move of the store leaves it as it is, which the differences rely on.
    #[serde(rename = "description")]
    pub content: String,
    /// Such as `Draft`.
    pub approval: String,
    /// The files that were made of it.
    pub exports: Vec<Export>,
}

/// A version that was written to a bucket.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Export {
    /// Unique in the card.
    pub name: String,
    /// The number of the version.
    pub version: usize,
    /// The address below which the file is.
    pub folder: String,
    /// When it was written.
    pub created_ms: u64,
}

/// Its versions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelCardStatus {
    /// The latest one.
    pub latest: Version,
    /// The others from the first one on, each with how its content differs from that of the next.
    pub earlier: Vec<(Version, Difference)>,
}

/// A version without its content.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Version {
    /// Its last one.
    pub approval: String,
    /// When it was created.
    pub created_ms: u64,
    /// By whom.
    pub created_by: String,
    /// When it was created, or its approval last changed.
    pub changed_ms: u64,
    /// By whom.
    pub changed_by: String,
}

/// A text, as the bytes that it shares with another one at both ends, and what it has between them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Difference {
    head: usize,
    #[serde(rename = "description")]
    middle: String,
    tail: usize,
}

impl Difference {
    fn of(text: &str, other: &str) -> Self {
        fn shared(pairs: impl Iterator<Item = (char, char)>) -> usize {
            pairs.take_while(|(a, b)| a == b).map(|(a, _)| a.len_utf8()).sum()
        }
        let head = shared(text.chars().zip(other.chars()));
        let (text, other) = (text.split_at(head).1, other.split_at(head).1);
        let tail = shared(text.chars().rev().zip(other.chars().rev()));
        Self { head, middle: text.split_at(text.len() - tail).0.to_owned(), tail }
    }

    fn text(&self, other: &str) -> Option<String> {
        let tail = other.get(other.len().checked_sub(self.tail)?..)?;
        Some([other.get(..self.head)?, self.middle.as_str(), tail].concat())
    }
}

/// The version with this number, from 1, and its content.
pub fn version(card: &RecordOf<ModelCard>, number: usize) -> Option<(&Version, String)> {
    let since = card.status.earlier.get(number.checked_sub(1)?..)?;
    let latest = (&card.status.latest, card.spec.content.clone());
    since
        .iter()
        .try_rfold(latest, |(_, next), (it, difference)| Some((it, difference.text(&next)?)))
}

impl Kind for ModelCard {
    const NAME: &'static str = "model-card";
    const COLUMNS: &'static [&'static str] = &["title", "review", "versions"];
    const IS_ACTIVE: bool = false;
    type Spec = ModelCardSpec;
    type Status = ModelCardStatus;

    fn admit(
        card: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        let (spec, ModelCardStatus { latest, earlier }) = (&mut card.spec, &mut card.status);
        if spec.title.is_empty() {
            spec.title = card.name.to_string();
        }
        let is_new = former.is_none_or(|former| former.spec.content != spec.content);
        if let Some(former) = former.filter(|_| is_new) {
            earlier.push((latest.clone(), Difference::of(&former.spec.content, &spec.content)));
            let bytes = json!(earlier).to_string().len();
            if bytes > EARLIER_BYTES_MAX {
                return Err(Refusal::Invalid(format!(
                    "the {} earlier versions of model card `{}` would have {bytes} bytes, expected at most \
                     {EARLIER_BYTES_MAX}: create a card with another name for the new content",
                    earlier.len(),
                    spec.title
                )));
            }
        }
        if is_new {
            (latest.created_ms, latest.created_by) = (view.now.0, view.user.clone());
        }
        if is_new || latest.approval != spec.approval {
            latest.approval.clone_from(&spec.approval);
            (latest.changed_ms, latest.changed_by) = (view.now.0, view.user.clone());
        }
        Ok(())
    }

    fn row(card: &RecordOf<Self>) -> Row {
        Row::of_description(card.created_ms).with([
            ("title", json!(card.spec.title)),
            ("review", json!(card.spec.approval)),
            ("versions", json!(card.status.earlier.len() + 1)),
        ])
    }
}
