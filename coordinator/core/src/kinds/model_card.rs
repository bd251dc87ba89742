//! SageMaker model cards: documents that describe models. Each change of content creates a version.
//!
//! Invariant: an earlier version never changes. A change that would make the record too large is
//! rejected.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::kind::{Kind, ListRow, RecordOf};
use super::view::ReconcileView;
use crate::decision::Rejection;

/// Maximum JSON size of the earlier versions, so that the whole record, with specification and
/// tags, fits in a transaction.
const MAX_HISTORY_BYTES: usize = 1 << 20;

/// The record kind for model cards.
#[derive(Debug)]
pub struct ModelCard;

/// A model card's latest content and its exports.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ModelCardSpec {
    /// The card's SageMaker name, which may contain capitals.
    pub title: String,
    /// The document. Moving the store to a new location rewrites the URIs in records, except in
    /// fields called `description`. The serialized name therefore keeps the document unchanged.
    #[serde(rename = "description")]
    pub content: String,
    /// The approval status, such as `Draft`.
    pub approval: String,
    /// The files exported from the card.
    pub exports: Vec<CardExport>,
}

/// A version that was written to a bucket.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CardExport {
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
    pub latest: CardVersion,
    /// The earlier versions, oldest first.
    #[serde(rename = "earlier")]
    pub history: Vec<CardVersion>,
}

/// One version of a model card.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CardVersion {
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
pub fn versions(card: &RecordOf<ModelCard>) -> impl Iterator<Item = (&CardVersion, &str)> {
    let history = card.status.history.iter().map(|it| (it, it.content.as_str()));
    history.chain([(&card.status.latest, card.spec.content.as_str())])
}

impl Kind for ModelCard {
    const NAME: &'static str = "model-card";
    const COLUMNS: &'static [&'static str] = &["title", "review", "versions"];
    const IS_RECONCILED: bool = false;
    type Spec = ModelCardSpec;
    type Status = ModelCardStatus;

    fn admit(
        card: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let spec = &mut card.spec;
        let ModelCardStatus { latest, history } = &mut card.status;
        if spec.title.is_empty() {
            spec.title = card.name.to_string();
        }

        let has_new_content = previous.is_none_or(|previous| previous.spec.content != spec.content);
        if let Some(previous) = previous.filter(|_| has_new_content) {
            history.push(CardVersion { content: previous.spec.content.clone(), ..latest.clone() });
            let bytes = json!(history).to_string().len();
            if bytes > MAX_HISTORY_BYTES {
                return Err(Rejection::Invalid(format!(
                    "the {} earlier versions of model card `{}` would have {bytes} bytes, expected at most \
                     {MAX_HISTORY_BYTES}: create a card with another name for the new content",
                    history.len(),
                    spec.title
                )));
            }
        }

        if has_new_content {
            latest.created_ms = view.now.0;
            latest.created_by = view.user.clone();
        }
        if has_new_content || latest.approval != spec.approval {
            latest.approval.clone_from(&spec.approval);
            latest.changed_ms = view.now.0;
            latest.changed_by = view.user.clone();
        }
        Ok(())
    }

    fn row(card: &RecordOf<Self>) -> ListRow {
        ListRow::passive(card.created_ms).with_columns([
            ("title", json!(card.spec.title)),
            ("review", json!(card.spec.approval)),
            ("versions", json!(card.status.history.len() + 1)),
        ])
    }
}
