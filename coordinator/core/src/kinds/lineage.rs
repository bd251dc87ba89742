//! The lineage that users add through SageMaker's API: actions, contexts and associations. The
//! lineage that the cluster derives from its records is in `links.rs`.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::kind::{Kind, ListRow, RecordOf};

/// The `lineage-entity` record kind: an action or a context.
#[derive(Debug)]
pub struct LineageEntity;

/// The definition of an action or a context.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LineageEntitySpec {
    /// `Action` or `Context`.
    pub lineage_type: String,
    /// The entity's name, which need not be a valid record name.
    pub title: String,
    /// The `CreateAction` or `CreateContext` request, with later updates applied.
    pub request: Value,
}

impl Kind for LineageEntity {
    const NAME: &'static str = "lineage-entity";
    const PLURAL: Option<&'static str> = Some("lineage entities");
    const COLUMNS: &'static [&'static str] = &["title", "type", "uri"];
    const IS_RECONCILED: bool = false;
    type Spec = LineageEntitySpec;
    type Status = ();

    fn row(entity: &RecordOf<Self>) -> ListRow {
        ListRow::passive(entity.created_ms).with_columns([
            ("title", json!(entity.spec.title)),
            ("type", json!(entity.spec.lineage_type)),
            ("uri", entity.spec.request["Source"]["SourceUri"].clone()),
        ])
    }
}

/// The `association` record kind: a directed link between two lineage entities.
#[derive(Debug)]
pub struct Association;

/// The definition of an association.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AssociationSpec {
    /// The upstream entity.
    pub source: AssociationEnd,
    /// The downstream entity.
    pub destination: AssociationEnd,
    /// The relationship, such as `ContributedTo`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub association_type: Option<String>,
}

/// An entity as it was when it was associated. The association outlives a deleted job or endpoint.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AssociationEnd {
    /// The last part of the entity's ARN, such as `action/deploy`.
    pub path: String,
    /// The entity's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The entity's specific type, such as `DataSet`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entity_type: Option<String>,
}

impl Kind for Association {
    const NAME: &'static str = "association";
    const COLUMNS: &'static [&'static str] = &["source", "destination"];
    const IS_RECONCILED: bool = false;
    type Spec = AssociationSpec;
    type Status = ();

    fn row(association: &RecordOf<Self>) -> ListRow {
        // SageMaker's names are not case-sensitive.
        ListRow::passive(association.created_ms).with_columns([
            ("source", json!(association.spec.source.path.to_lowercase())),
            ("destination", json!(association.spec.destination.path.to_lowercase())),
        ])
    }
}
