//! A finished model: its files, and the program or the chain of containers that serves it.

mod failed_check;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::failed_check::{CHECKED_GAIN_METRIC, FAILED_CHECK_FILE};
use crate::ids::Step;
use crate::samples::SampleTally;
use crate::spec::command::CommandSpec;
use crate::spec::engine::variables::{CONVERT_VARIABLE, ENGINE_MODULE};

/// Maximum number of containers in a model, as in SageMaker.
pub const MAX_CONTAINERS: usize = 15;
/// The header with which a request chooses a container.
pub const TARGET_CONTAINER_HEADER: &str = "x-amzn-sagemaker-target-container-hostname";

/// A finished model: where its files are, and how it is served.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ModelArtifact {
    /// The store key of the folder with `model.safetensors` and `model.json`.
    #[serde(serialize_with = "super::address::model")]
    pub key: String,
    /// SHA-256 hash of `model.safetensors` or of a sharded model's index, in hexadecimal digits.
    pub sha256: String,
    /// Size of the weight files.
    pub bytes: u64,
    /// Whether the folder has shards and an index instead of `model.safetensors`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sharded: bool,
    /// Number of completed steps.
    pub step: Step,
    /// The last metrics of training and validation.
    pub metrics: BTreeMap<String, f64>,
    /// The samples that it was trained with, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub samples: Option<SampleTally>,
    /// The program that serves the model from its folder. `None` if the built-in algorithm serves
    /// the model.
    ///
    /// If the program specifies neither a command line nor an image, the handlers in the model's
    /// `inference.py` are used, or else the default handlers for the model's file type.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<Box<CommandSpec>>,
    /// For a multi-model endpoint, where each request names a model: the folder with those models,
    /// as `s3://BUCKET/PREFIX` or `file:///PATH`. This artifact then holds only the code and
    /// requirements that the models share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(serialize_with = "super::address::read")]
    #[serde(rename = "many")]
    pub multi_model_uri: Option<String>,
    /// The model's containers, if it has several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chain: Option<Box<ContainerChain>>,
    /// The environment variables for serving a built-in algorithm's model. If `program` is set, its
    /// environment is used instead.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
    /// Why the model failed its quality check. Read it with [`Self::failed_check_reason`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_check: Option<String>,
    /// Why the model cannot be served as its run intended, such as an invalid server file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serving_problem: Option<String>,
}

impl ModelArtifact {
    /// Returns the environment variables with which the model is served.
    pub fn environment_mut(&mut self) -> &mut BTreeMap<String, String> {
        self.program.as_mut().map_or(&mut self.environment, |program| &mut program.environment)
    }

    /// Returns the containers' programs, followed by the model's own.
    pub fn programs(&self) -> impl Iterator<Item = &CommandSpec> {
        let containers = self.chain.iter().flat_map(|chain| &chain.containers);
        containers
            .filter_map(|container| container.artifact.program.as_deref())
            .chain(self.program.as_deref())
    }

    /// Returns the same programs as [`Self::programs`], mutably.
    pub fn programs_mut(&mut self) -> impl Iterator<Item = &mut CommandSpec> {
        let containers = self.chain.iter_mut().flat_map(|chain| &mut chain.containers);
        let container_programs =
            containers.filter_map(|container| container.artifact.program.as_deref_mut());
        container_programs.chain(self.program.as_deref_mut())
    }

    /// Returns whether the files are in Cohort's format, and must be converted for vLLM.
    pub fn needs_conversion(&self) -> bool {
        self.has_engine_setting(CONVERT_VARIABLE)
    }

    fn has_engine_setting(&self, variable: &str) -> bool {
        self.program.as_ref().is_some_and(|program| {
            program.module() == Some(ENGINE_MODULE) && program.environment.contains_key(variable)
        })
    }

    /// Returns the multi-model folders of the model and its containers.
    pub fn multi_model_uris(&self) -> impl Iterator<Item = &str> {
        let containers = self.chain.iter().flat_map(|chain| &chain.containers);
        containers
            .map(|container| &container.artifact)
            .chain([self])
            .filter_map(|artifact| artifact.multi_model_uri.as_deref())
    }
}

/// The containers of a model. The model's own program is never started: its variables and resources
/// apply to every container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerChain {
    /// Whether each request names one container. Otherwise each container's response is the next
    /// one's request.
    #[serde(default)]
    pub is_direct: bool,
    /// The containers, in order.
    pub containers: Vec<ChainContainer>,
}

/// One container in a chain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChainContainer {
    /// The name used in requests and errors.
    pub name: String,
    /// The model version that the container was copied from, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "from")]
    pub source_version: Option<String>,
    /// The container's program and files. The files are below the whole model's folder.
    #[serde(rename = "fact")]
    pub artifact: ModelArtifact,
}

impl ContainerChain {
    /// Returns the store key of a container's folder.
    pub fn container_key(model_key: &str, index: usize) -> String {
        format!("{model_key}/{}", index + 1)
    }
}

/// Joins the container names, as in `scale, then forest`, or with `or` if each request selects one
/// container.
impl fmt::Display for ContainerChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> =
            self.containers.iter().map(|container| container.name.as_str()).collect();
        f.write_str(&names.join(if self.is_direct { " or " } else { ", then " }))
    }
}
