//! The vertices and edges of SageMaker's lineage graph.

use api::Name;
use client::lineage::Direction;
use coordinator_core::kinds::lineage::AssociationEnd;
use coordinator_core::kinds::links::LineageNode;
use serde_json::{Map, Value, json};

use crate::context::ApiCaller;
use crate::error::ApiError;
use crate::experiments::documents::{COMPONENT_ARN_TYPE, not_found};
use crate::values::{get_str, non_null_fields, to_epoch_seconds};

/// The fields that `Describe…` returns and `List…` does not.
const DESCRIPTION_ONLY_FIELDS: [&str; 4] =
    ["Description", "Properties", "MetadataProperties", "CreatedBy"];

/// SageMaker's four classes of entities.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LineageType {
    Action,
    Artifact,
    Context,
    TrialComponent,
}

impl LineageType {
    /// Returns the name in responses, which is also the prefix of the entity's fields.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Action => "Action",
            Self::Artifact => "Artifact",
            Self::Context => "Context",
            Self::TrialComponent => "TrialComponent",
        }
    }

    fn arn_type(self) -> &'static str {
        match self {
            Self::Action => "action",
            Self::Artifact => "artifact",
            Self::Context => "context",
            Self::TrialComponent => COMPONENT_ARN_TYPE,
        }
    }

    /// Returns the last part of the ARN of the entity with this name or id.
    pub(super) fn path(self, name: &str) -> String {
        format!("{}/{name}", self.arn_type())
    }

    /// Splits a path such as `action/deploy` into the type and the name.
    pub(super) fn split_path(path: &str) -> Option<(Self, &str)> {
        let (arn_type, name) = path.split_once('/')?;
        let all_types = [Self::Action, Self::Artifact, Self::Context, Self::TrialComponent];
        Some((all_types.into_iter().find(|it| it.arn_type() == arn_type)?, name))
    }

    /// Returns the path of the entity that a request creates, reads, changes or deletes.
    pub(super) fn path_from_request(self, request: &Value) -> String {
        let reference = match (self, request["ArtifactArn"].as_str()) {
            (Self::Artifact, Some(arn)) => arn.to_owned(),
            // As in SageMaker, there is one artifact per source URI.
            (Self::Artifact, None) => {
                let uri = get_str(&request["Source"], "SourceUri");
                LineageNode::Data(uri.to_owned()).artifact_id().unwrap_or_default()
            }
            _ => get_str(request, &format!("{}Name", self.name())).to_owned(),
        };

        let name = reference.split_once('/').map_or(&*reference, |(_, name)| name);
        self.path(&name.to_lowercase())
    }

    pub(super) fn not_found(self, path: &str) -> ApiError {
        not_found(self.name(), Self::split_path(path).map_or(path, |(_, name)| name))
    }
}

/// Returns the last part of an ARN, such as `action/deploy`. It is empty for any other text.
pub(super) fn arn_path(reference: &str) -> &str {
    reference.strip_prefix("arn:").and_then(|rest| rest.splitn(5, ':').nth(4)).unwrap_or_default()
}

/// Where to find an entity's derived associations.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Anchor {
    /// In the cluster's lineage around this node.
    Node(LineageNode),
    /// In the versions of this model group.
    ModelGroup(Name),
    /// Nowhere: the entity has only the associations that users add.
    None,
}

/// A vertex of the lineage graph.
#[derive(Clone, Debug)]
pub(super) struct Entity {
    pub(super) lineage_type: LineageType,
    /// The specific type, such as `DataSet`.
    pub(super) entity_type: Option<String>,
    /// The last part of the ARN.
    pub(super) path: String,
    pub(super) name: Option<String>,
    pub(super) created_ms: u64,
    /// The other fields of the entity's description, such as `Source` and `Properties`.
    pub(super) fields: Map<String, Value>,
    pub(super) anchor: Anchor,
}

impl Entity {
    /// Creates an entity whose ARN ends with its name.
    pub(super) fn named(
        lineage_type: LineageType,
        entity_type: &str,
        name: String,
        created_ms: u64,
        anchor: Anchor,
    ) -> Self {
        Self {
            lineage_type,
            entity_type: Some(entity_type.to_owned()),
            path: lineage_type.path(&name),
            name: Some(name),
            created_ms,
            fields: Map::new(),
            anchor,
        }
    }

    pub(super) fn with_source(mut self, uri: &str) -> Self {
        self.fields.insert("Source".into(), json!({ "SourceUri": uri }));
        self
    }

    /// Restores what an association remembers about one of its ends.
    pub(super) fn from_end(end: AssociationEnd, created_ms: u64) -> Self {
        let AssociationEnd { path, name, entity_type } = end;
        let lineage_type = LineageType::split_path(&path).map_or(LineageType::Artifact, |it| it.0);
        let fields = Map::new();
        Self { lineage_type, entity_type, path, name, created_ms, fields, anchor: Anchor::None }
    }

    pub(super) fn to_end(&self) -> AssociationEnd {
        let Self { path, name, entity_type, .. } = self.clone();
        AssociationEnd { path, name, entity_type }
    }

    /// Returns a string that identifies the entity. SageMaker's names are not case-sensitive.
    pub(super) fn key(&self) -> String {
        self.path.to_lowercase()
    }

    pub(super) fn arn(&self, caller: &ApiCaller) -> String {
        caller.arn_from_path(&self.path)
    }

    pub(super) fn is_of_type(&self, entity_type: &str) -> bool {
        self.entity_type.as_deref() == Some(entity_type)
    }

    /// Returns when the entity was last changed, in seconds.
    pub(super) fn modified_at(&self) -> f64 {
        let updated_at = self.fields.get("LastModifiedTime").and_then(Value::as_f64);
        updated_at.unwrap_or(self.created_ms as f64 / 1e3)
    }

    /// Builds the response to `Describe…`.
    pub(super) fn describe(&self, caller: &ApiCaller) -> Map<String, Value> {
        let prefix = self.lineage_type.name();
        let mut fields = self.fields.clone();
        fields.extend(non_null_fields(json!({
            format!("{prefix}Arn"): self.arn(caller),
            format!("{prefix}Name"): self.name,
            format!("{prefix}Type"): self.entity_type,
            "CreationTime": to_epoch_seconds(self.created_ms),
            "LastModifiedTime": self.modified_at(),
        })));
        fields
    }

    /// Builds an entry of the response to `List…`.
    pub(super) fn summary(&self, caller: &ApiCaller) -> Value {
        let mut fields = self.describe(caller);
        fields.retain(|field, _| !DESCRIPTION_ONLY_FIELDS.contains(&field.as_str()));
        fields.into()
    }
}

/// An edge of the lineage graph.
#[derive(Clone, Debug)]
pub(super) struct Link {
    pub(super) source: Entity,
    pub(super) destination: Entity,
    pub(super) association_type: Option<String>,
    pub(super) created_ms: u64,
}

impl Link {
    /// Creates an association that follows from the cluster's records.
    pub(super) fn derived(source: &Entity, destination: &Entity) -> Self {
        let association_type = match (source.lineage_type, destination.lineage_type) {
            (LineageType::TrialComponent, _) => "Produced",
            (_, LineageType::Context) => "AssociatedWith",
            _ => "ContributedTo",
        };
        Self {
            source: source.clone(),
            destination: destination.clone(),
            association_type: Some(association_type.to_owned()),
            created_ms: source.created_ms.max(destination.created_ms),
        }
    }

    /// Returns the keys of the source and the destination. Each pair has at most one association.
    pub(super) fn key(&self) -> (String, String) {
        (self.source.key(), self.destination.key())
    }

    /// Returns the ends in the order in which a traversal in `direction` reaches them.
    pub(super) fn ends(&self, direction: Direction) -> (&Entity, &Entity) {
        match direction {
            Direction::Down => (&self.source, &self.destination),
            Direction::Up => (&self.destination, &self.source),
        }
    }

    /// Builds an entry of the response to `ListAssociations`.
    pub(super) fn summary(&self, caller: &ApiCaller) -> Value {
        Value::from(non_null_fields(json!({
            "SourceArn": self.source.arn(caller),
            "SourceName": self.source.name,
            "SourceType": self.source.entity_type,
            "DestinationArn": self.destination.arn(caller),
            "DestinationName": self.destination.name,
            "DestinationType": self.destination.entity_type,
            "AssociationType": self.association_type,
            "CreationTime": to_epoch_seconds(self.created_ms),
        })))
    }
}
