//! Lineage: the inputs and outputs of each record. Every kind declares its own links and the index
//! finds the reverse direction, so nothing extra is stored.

use std::collections::BTreeMap;

use api::records::{JobStatus, KIND_MODEL, Reference};
use api::spec::buckets::SAVED_OUTPUT;
use api::spec::command::CommandSpec;
use api::tracking::{KIND_RUN, RUN_KINDS, Tracking};
use api::{JobSpec, ModelId};
use serde_json::Value;
use sha2::{Digest, Sha256};

/// The index field that holds a record's inputs.
pub const INPUTS: &str = "inputs";
/// The index field that holds a record's outputs.
pub const OUTPUTS: &str = "outputs";
/// The channel that holds a job's base model.
const BASE_CHANNEL: &str = "model";

/// One end of a link.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Node {
    /// A record. Jobs and commands both count as runs, because a model does not record which of the
    /// two produced it.
    Record(Reference),
    /// The URI of a file, folder or prefix.
    Data(String),
    /// A container image.
    Image(String),
}

impl Node {
    /// Creates the node for a record of any kind.
    pub fn record(kind: &str, id: impl ToString) -> Self {
        let kind = if RUN_KINDS.contains(&kind) { KIND_RUN } else { kind };
        Self::Record(Reference { kind: kind.to_owned(), id: id.to_string() })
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
    pub fn hash(&self) -> Option<String> {
        let (Self::Data(text) | Self::Image(text)) = self else { return None };
        Some(api::hex(&Sha256::digest(text)[..16]))
    }

    /// Returns the substring that a record's index field contains if the record links to exactly
    /// this node.
    pub fn line(&self) -> String {
        format!("\n{}\t", self.key())
    }
}

/// An input or an output.
#[derive(Clone, Debug, PartialEq)]
pub struct Link {
    /// The other end.
    pub node: Node,
    /// The link's role, such as a channel name.
    pub label: String,
    /// The digest of the data when they were read.
    pub digest: Option<String>,
}

impl Link {
    /// Creates a link without a digest.
    pub fn new(node: Node, label: impl Into<String>) -> Self {
        Self { node, label: label.into(), digest: None }
    }
}

/// The links of a record. A link between two records is declared by only one of them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Links {
    /// The data, images and records that this record was made from.
    pub inputs: Vec<Link>,
    /// The record's outputs. Output data counts as written when the record ends.
    pub outputs: Vec<Link>,
    /// When the record read its inputs. `None` means at creation.
    pub read_ms: Option<u64>,
}

impl Links {
    /// Returns the index fields that make the links searchable.
    pub(super) fn columns(&self) -> impl Iterator<Item = (String, Value)> {
        let line = |link: &Link| link.node.line() + &link.node.hash().unwrap_or_default();
        let sides = [(INPUTS, &self.inputs), (OUTPUTS, &self.outputs)].into_iter();
        let sides = sides.filter(|(_, links)| !links.is_empty());
        sides.map(move |(field, all)| {
            (field.into(), all.iter().map(line).collect::<String>().into())
        })
    }

    pub(super) fn of_job(spec: &JobSpec, status: &JobStatus) -> Self {
        let mut channels = spec.channel_uris();
        let base = spec.model.as_ref().and_then(|model| model.from.parse::<ModelId>().ok());
        let base = base.filter(|base| base.version.is_some()).map(|base| {
            channels.remove(BASE_CHANNEL);
            Link::new(Node::record(KIND_MODEL, base), "starts from")
        });

        let mut links = Self::of_run(&channels, &status.tracking, status.started_ms);
        links.inputs.extend(base);

        let request = spec.requested.as_ref().map_or(&Value::Null, |it| &it.request);
        let image = request["AlgorithmSpecification"]["TrainingImage"].as_str();
        links.inputs.extend(image.map(|name| Link::new(Node::Image(name.to_owned()), "image")));

        let outputs = spec.outputs().iter();
        links.outputs.extend(outputs.map(|it| Link::new(Node::data(&it.uri), &it.folder)));
        links
    }

    pub(super) fn of_command(spec: &CommandSpec, status: &JobStatus) -> Self {
        let mut links = Self::of_run(&spec.channels, &status.tracking, status.started_ms);
        let request = spec.request.as_ref().unwrap_or(&Value::Null);
        for link in &mut links.inputs {
            // The channels of a processing job are numbered.
            let number = link.label.strip_prefix("input-").and_then(|it| it.parse::<usize>().ok());
            let named = number.and_then(|it| request["ProcessingInputs"][it]["InputName"].as_str());
            link.label = named.unwrap_or(&link.label).to_owned();
        }

        let image = (request["AlgorithmSpecification"]["TrainingImage"].as_str())
            .or(request["AppSpecification"]["ImageUri"].as_str())
            .or(spec.image.as_ref().map(|image| image.name.as_str()));
        links.inputs.extend(image.map(|name| Link::new(Node::Image(name.to_owned()), "image")));
        let model = spec.model.as_ref().and_then(|model| model.id.as_ref());
        links.inputs.extend(model.map(|id| Link::new(Node::record(KIND_MODEL, id), "model")));

        // Skip the saved output archive: few training jobs write it, and the record does not say
        // which do.
        let outputs =
            spec.outputs.iter().filter(|it| request.is_null() || it.folder != SAVED_OUTPUT);
        let configs = &request["ProcessingOutputConfig"]["Outputs"];
        for (number, output) in outputs.enumerate() {
            let label = configs[number]["OutputName"].as_str().unwrap_or(&output.folder);
            links.outputs.push(Link::new(Node::data(&output.uri), label));
        }
        links
    }

    /// Builds input links from a run's channels and the datasets that its program logged.
    pub(super) fn of_run(
        channels: &BTreeMap<String, String>,
        tracking: &Tracking,
        read_ms: Option<u64>,
    ) -> Self {
        let link = |(name, uri): (&String, &String)| Link::new(Node::data(uri), name);
        let mut inputs: Vec<Link> = channels.iter().map(link).collect();

        for dataset in &tracking.datasets {
            let digest = Some(dataset.digest.clone()).filter(|digest| !digest.is_empty());
            let address = dataset.address();
            match inputs.iter_mut().find(|it| it.label == dataset.name) {
                Some(channel) if dataset.digest_of().is_some() => channel.digest = digest,
                // Data created in memory has no URI.
                _ if !address.starts_with('/') && !address.contains("://") => {}
                _ if address.starts_with('{') => {}
                _ => inputs.push(Link { digest, ..Link::new(Node::data(&address), &dataset.name) }),
            }
        }

        Self { inputs, outputs: Vec::new(), read_ms }
    }
}
