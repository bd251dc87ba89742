//! Lineage: the inputs and outputs of each record. Links are derived from the record's own fields,
//! so nothing extra is stored. The search index answers the reverse question: which records link to
//! a given node.

use std::collections::BTreeMap;

use api::job::BASE_CHANNEL;
use api::records::{JobStatus, KIND_MODEL, RecordRef};
use api::spec::buckets::SAVED_OUTPUT;
use api::spec::command::CommandSpec;
use api::tracking::{KIND_RUN, RUN_KINDS, RunTracking};
use api::{JobSpec, ModelId};
use serde_json::Value;
use sha2::{Digest, Sha256};

/// The index field that holds a record's inputs.
pub const INPUTS_FIELD: &str = "inputs";
/// The index field that holds a record's outputs.
pub const OUTPUTS_FIELD: &str = "outputs";

/// One end of a link.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LineageNode {
    /// A record. Jobs and commands both count as runs, because a model does not record which of the
    /// two produced it.
    Record(RecordRef),
    /// The URI of a file, folder or prefix.
    Data(String),
    /// A container image.
    Image(String),
}

impl LineageNode {
    /// Creates the node for a record of any kind.
    pub fn record(kind: &str, id: impl ToString) -> Self {
        let kind = if RUN_KINDS.contains(&kind) { KIND_RUN } else { kind };
        Self::Record(RecordRef { kind: kind.to_owned(), id: id.to_string() })
    }

    /// Creates a data node with a normalized URI.
    pub fn data(uri: &str) -> Self {
        let Some(path) = uri.strip_prefix("file:///").or(uri.strip_prefix('/')) else {
            return Self::Data(uri.trim_end_matches('/').to_owned());
        };

        let mut parts = Vec::new();
        for part in path.split('/') {
            match part {
                "" | "." => {}
                ".." => drop(parts.pop()),
                name => parts.push(name),
            }
        }
        Self::Data(format!("file:///{}", parts.join("/")))
    }

    /// Returns a string that uniquely identifies the node.
    pub fn key(&self) -> String {
        match self {
            Self::Record(record) => record.to_string(),
            Self::Data(uri) => uri.clone(),
            Self::Image(name) => format!("image/{name}"),
        }
    }

    /// Returns a short id for a data or image node, which SageMaker calls an artifact. Returns
    /// `None` for a record.
    pub fn artifact_id(&self) -> Option<String> {
        let (Self::Data(text) | Self::Image(text)) = self else { return None };
        Some(api::hex(&Sha256::digest(text)[..16]))
    }

    /// Returns the substring to search for in `INPUTS_FIELD` or `OUTPUTS_FIELD` to find the records
    /// that link to exactly this node.
    pub fn index_line(&self) -> String {
        format!("\n{}\t", self.key())
    }
}

/// An input or an output.
#[derive(Clone, Debug, PartialEq)]
pub struct LineageLink {
    /// The other end.
    pub node: LineageNode,
    /// The link's role, such as a channel name.
    pub label: String,
    /// The digest of the data when it was read.
    pub digest: Option<String>,
}

impl LineageLink {
    /// Creates a link without a digest.
    pub fn new(node: LineageNode, label: impl Into<String>) -> Self {
        Self { node, label: label.into(), digest: None }
    }
}

/// The links of a record. A link between two records is declared by only one of them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LineageLinks {
    /// The data, images and records that this record was made from.
    pub inputs: Vec<LineageLink>,
    /// The record's outputs. Output data counts as written when the record ends.
    pub outputs: Vec<LineageLink>,
    /// When the record read its inputs. `None` means at creation.
    pub read_ms: Option<u64>,
}

impl LineageLinks {
    /// Returns the index fields that make the links searchable.
    pub(super) fn columns(&self) -> impl Iterator<Item = (String, Value)> {
        let index_line = |link: &LineageLink| {
            link.node.index_line() + &link.node.artifact_id().unwrap_or_default()
        };
        let directions = [(INPUTS_FIELD, &self.inputs), (OUTPUTS_FIELD, &self.outputs)].into_iter();
        let directions = directions.filter(|(_, links)| !links.is_empty());
        directions.map(move |(field, links)| {
            (field.into(), links.iter().map(index_line).collect::<String>().into())
        })
    }

    pub(super) fn for_job(spec: &JobSpec, status: &JobStatus) -> Self {
        let mut channels = spec.channel_uris();
        let base_model = spec.model.as_ref().and_then(|model| model.from.parse::<ModelId>().ok());
        let base_model =
            base_model.filter(|base_model| base_model.version.is_some()).map(|base_model| {
                channels.remove(BASE_CHANNEL);
                LineageLink::new(LineageNode::record(KIND_MODEL, base_model), "starts from")
            });

        let mut links = Self::for_run(&channels, &status.tracking, status.started_ms);
        links.inputs.extend(base_model);

        let request = spec.requested.as_ref().map_or(&Value::Null, |it| &it.request);
        let image = request["AlgorithmSpecification"]["TrainingImage"].as_str();
        links.inputs.extend(
            image.map(|name| LineageLink::new(LineageNode::Image(name.to_owned()), "image")),
        );

        let outputs = spec.outputs().iter();
        links
            .outputs
            .extend(outputs.map(|it| LineageLink::new(LineageNode::data(&it.uri), &it.folder)));
        links
    }

    pub(super) fn for_command(spec: &CommandSpec, status: &JobStatus) -> Self {
        let mut links = Self::for_run(&spec.channels, &status.tracking, status.started_ms);
        let request = spec.request.as_ref().unwrap_or(&Value::Null);
        for link in &mut links.inputs {
            // A processing job's channels are called `input-N`. Use the name from the SageMaker
            // request instead.
            let input_index =
                link.label.strip_prefix("input-").and_then(|it| it.parse::<usize>().ok());
            let input_name =
                input_index.and_then(|it| request["ProcessingInputs"][it]["InputName"].as_str());
            link.label = input_name.unwrap_or(&link.label).to_owned();
        }

        let image = (request["AlgorithmSpecification"]["TrainingImage"].as_str())
            .or(request["AppSpecification"]["ImageUri"].as_str())
            .or(spec.image.as_ref().map(|image| image.name.as_str()));
        links.inputs.extend(
            image.map(|name| LineageLink::new(LineageNode::Image(name.to_owned()), "image")),
        );
        let model = spec.model.as_ref().and_then(|model| model.id.as_ref());
        links
            .inputs
            .extend(model.map(|id| LineageLink::new(LineageNode::record(KIND_MODEL, id), "model")));

        // Skip the saved output archive: few training jobs write it, and the record does not say
        // which do.
        let outputs =
            spec.outputs.iter().filter(|it| request.is_null() || it.folder != SAVED_OUTPUT);
        let configs = &request["ProcessingOutputConfig"]["Outputs"];
        for (output_index, output) in outputs.enumerate() {
            let label = configs[output_index]["OutputName"].as_str().unwrap_or(&output.folder);
            links.outputs.push(LineageLink::new(LineageNode::data(&output.uri), label));
        }
        links
    }

    /// Builds input links from a run's channels and the datasets that its program logged.
    pub(super) fn for_run(
        channels: &BTreeMap<String, String>,
        tracking: &RunTracking,
        read_ms: Option<u64>,
    ) -> Self {
        let link = |(name, uri): (&String, &String)| LineageLink::new(LineageNode::data(uri), name);
        let mut inputs: Vec<LineageLink> = channels.iter().map(link).collect();

        for dataset in &tracking.datasets {
            let digest = Some(dataset.digest.clone()).filter(|digest| !digest.is_empty());
            let uri = dataset.uri();
            match inputs.iter_mut().find(|it| it.label == dataset.name) {
                Some(channel) if dataset.digest_coverage().is_some() => channel.digest = digest,
                // Data created in memory has no URI.
                _ if !uri.starts_with('/') && !uri.contains("://") => {}
                // A JSON object is not a URI, even if it contains `://`.
                _ if uri.starts_with('{') => {}
                _ => inputs.push(LineageLink {
                    digest,
                    ..LineageLink::new(LineageNode::data(&uri), &dataset.name)
                }),
            }
        }

        Self { inputs, outputs: Vec::new(), read_ms }
    }
}
