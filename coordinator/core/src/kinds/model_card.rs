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
    /// The document. Under this name, a move of the store leaves it as it is.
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
    /// The others, from the first one on.
    pub earlier: Vec<Version>,
}

/// A version.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Version {
    /// Empty in the latest one, whose content is in the specification.
    #[serde(rename = "description")]
    content: String,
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

/// All versions from the first one on, each with its content.
pub fn versions(card: &RecordOf<ModelCard>) -> impl Iterator<Item = (&Version, &str)> {
    let earlier = card.status.earlier.iter().map(|it| (it, it.content.as_str()));
    earlier.chain([(&card.status.latest, card.spec.content.as_str())])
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
            earlier.push(Version { content: former.spec.content.clone(), ..latest.clone() });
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
