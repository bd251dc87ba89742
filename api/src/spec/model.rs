//! A finished model: its files, and the program or the chain of containers that serves it.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::Step;
use crate::samples::SampleTally;
use crate::spec::command::CommandSpec;

/// Most containers of a model, as in SageMaker.
pub const CONTAINERS_MAX: usize = 15;
/// The header with which a request chooses a container.
pub const TARGET_CONTAINER: &str = "x-amzn-sagemaker-target-container-hostname";

/// The finished model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ModelFact {
    /// Key of its folder in the store, with `model.safetensors` and `model.json`.
    #[serde(serialize_with = "super::address::model")]
    pub key: String,
    /// SHA-256 hash of `model.safetensors`, in hexadecimal digits.
    pub sha256: String,
    /// Size of `model.safetensors`.
    pub bytes: u64,
    /// Number of completed steps.
    pub step: Step,
    /// The last metrics of training and validation.
    pub metrics: BTreeMap<String, f64>,
    /// The samples that it was trained with, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub samples: Option<SampleTally>,
    /// The program that serves it, in the folder with its files; absent: its algorithm does. Without a command and an
    /// image, these are the functions of its `inference.py`, or the defaults for its kind of file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<Box<CommandSpec>>,
    /// If it stands for many models, of which each request names one: their folder, as `s3://BUCKET/PREFIX` or
    /// `file:///PATH`. Its own files are the code and the requirements that they share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(serialize_with = "super::address::read")]
    pub many: Option<String>,
    /// Its containers, if it has several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chain: Option<Box<Chain>>,
    /// The variables that a model of a built-in algorithm gets. A program has its own.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
}

impl ModelFact {
    /// The variables with which it is served.
    pub fn environment_mut(&mut self) -> &mut BTreeMap<String, String> {
        self.program.as_mut().map_or(&mut self.environment, |program| &mut program.environment)
    }

    /// The programs of its containers, and its own.
    pub fn programs(&self) -> impl Iterator<Item = &CommandSpec> {
        let members = self.chain.iter().flat_map(|chain| &chain.containers);
        members.filter_map(|member| member.fact.program.as_deref()).chain(self.program.as_deref())
    }

    /// The same, to change them.
    pub fn programs_mut(&mut self) -> impl Iterator<Item = &mut CommandSpec> {
        let members = self.chain.iter_mut().flat_map(|chain| &mut chain.containers);
        let members = members.filter_map(|member| member.fact.program.as_deref_mut());
        members.chain(self.program.as_deref_mut())
    }

    /// The highest [`CommandSpec::level`] of its programs.
    pub fn level(&self) -> u32 {
        self.programs().map(CommandSpec::level).max().unwrap_or(0)
    }

    /// The folders with many models: its own, or those of its containers.
    pub fn places(&self) -> impl Iterator<Item = &str> {
        let members = self.chain.iter().flat_map(|chain| &chain.containers);
        members.map(|member| &member.fact).chain([self]).filter_map(|fact| fact.many.as_deref())
    }
}

/// The containers of a model. The model's own program is never started: its variables and resources are for all of them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Chain {
    /// Each request names one container. Otherwise the answer of each is the request of the next.
    #[serde(default)]
    pub is_direct: bool,
    /// In their order.
    pub containers: Vec<Member>,
}

/// One of the containers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// The name by which requests and errors know it.
    pub name: String,
    /// The version that it is a copy of, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// Its files, which are below those of the whole model, and its program.
    pub fact: ModelFact,
}

impl Chain {
    /// The folder of a container in the store. `key`: that of the whole model.
    pub fn key(key: &str, index: usize) -> String {
        format!("{key}/{}", index + 1)
    }
}

/// Such as `scale, then forest`.
impl fmt::Display for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.containers.iter().map(|one| one.name.as_str()).collect();
        f.write_str(&names.join(if self.is_direct { " or " } else { ", then " }))
    }
}
