//! SageMaker model cards: documents that describe models. Each change of content creates a version.
//!
//! Invariant: an earlier version never changes. A change that would make the record too large is
//! refused.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::kind::{Kind, RecordOf, Row};
use super::view::View;
use crate::decision::Refusal;

/// Maximum JSON size of the earlier versions, so that the whole record, with specification and
/// tags, fits in a transaction.
const EARLIER_BYTES_MAX: usize = 1 << 20;

/// The record kind for model cards.
#[derive(Debug)]
pub struct ModelCard;

/// A model card's latest content and its exports.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ModelCardSpec {
    /// The card's SageMaker name, which may contain capitals.
    pub title: String,
    /// The document. It is serialized as `description` because moving the store does not rewrite
    /// that field.
    #[serde(rename = "description")]
    pub content: String,
    /// The approval status, such as `Draft`.
    pub approval: String,
    /// The files exported from the card.
    pub exports: Vec<Export>,
}

/// A version that was written to a bucket.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Export {
    /// The export's name, unique within the card.
    pub name: String,
    /// The exported version number.
    pub version: usize,
    /// The URI of the folder that contains the file.
    pub folder: String,
    /// When the file was written.
    pub created_ms: u64,
}

/// A model card's version history.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelCardStatus {
    /// The latest version.
    pub latest: Version,
    /// The earlier versions, oldest first.
    pub earlier: Vec<Version>,
}

/// One version of a model card.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Version {
    /// The document. Empty for the latest version, whose content is in the specification.
    #[serde(rename = "description")]
    content: String,
    /// The version's most recent approval status.
    pub approval: String,
    /// When the version was created.
    pub created_ms: u64,
    /// Who created the version.
    pub created_by: String,
    /// When the version was created or its approval last changed.
    pub changed_ms: u64,
    /// Who made that change.
    pub changed_by: String,
}

/// Returns all versions with their content, oldest first.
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
