//! Maps experiment titles to SageMaker names. A title can be any string, but a SageMaker name is
//! case-insensitive and has only letters, digits and hyphens.

use std::collections::{BTreeMap, BTreeSet};

use client::Experiment;

use super::documents::{EXPERIMENT_ARN_TYPE, not_found};
use crate::context::ApiContext;
use crate::error::Result;

const MAX_NAME_LENGTH: usize = 120;
/// A name is truncated to this length before a prefix or suffix is added, as in the SDK.
const MAX_STEM_LENGTH: usize = 100;

/// The SageMaker name and record of each non-deleted experiment, by id.
#[derive(Default)]
pub(crate) struct ExperimentCatalog(BTreeMap<String, (String, Experiment)>);

impl ExperimentCatalog {
    pub(crate) async fn read(api: &ApiContext) -> Result<Self> {
        let mut experiments = api.client.experiments().await?;
        experiments.retain(|experiment| !experiment.is_discarded);
        // Names are assigned in this order: first the experiments whose title is already a valid
        // name, and among those the oldest first.
        experiments.sort_by_cached_key(|experiment| {
            (sanitize_name(&experiment.title, "") != experiment.title, experiment.created_ms)
        });

        let mut used_names = BTreeSet::new();
        let entries = experiments.into_iter().map(|experiment| {
            let mut name = sanitize_name(&experiment.title, EXPERIMENT_ARN_TYPE);
            if name != experiment.title || !used_names.insert(name.to_lowercase()) {
                name = format!("{}-{}", truncate_to_stem(&name), experiment.id);
                while !used_names.insert(name.to_lowercase()) {
                    name.push('x');
                }
            }
            (experiment.id.clone(), (name, experiment))
        });
        Ok(Self(entries.collect()))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &Experiment)> {
        self.0.values().map(|(name, experiment)| (name.as_str(), experiment))
    }

    pub(crate) fn find_by_name(&self, name: &str) -> Result<(&str, &Experiment)> {
        let entry = self.iter().find(|(candidate, _)| candidate.eq_ignore_ascii_case(name));
        if self.iter().filter(|(_, experiment)| experiment.title == name).count() > 1 {
            return Err(crate::error::ApiError::validation(format!(
                "the experiment `{name}` exists in several projects: choose one with `cluster env --project`"
            )));
        }
        entry.ok_or_else(|| not_found(EXPERIMENT_ARN_TYPE, name))
    }

    pub(crate) fn get(&self, id: &str) -> Option<(&str, &Experiment)> {
        self.0.get(id).map(|(name, experiment)| (name.as_str(), experiment))
    }

    /// Returns the experiments whose default run group is named `trial`.
    pub(crate) fn find_by_default_group(
        &self,
        trial: &str,
    ) -> impl Iterator<Item = (&str, &Experiment)> {
        self.iter().filter(move |(name, _)| default_group_name(name).eq_ignore_ascii_case(trial))
    }
}

/// Returns the name of the trial in which the SDK puts an experiment's runs. Runs created by other
/// clients are in it too.
pub(super) fn default_group_name(experiment: &str) -> String {
    format!("Default-Run-Group-{}", truncate_to_stem(experiment))
}

fn truncate_to_stem(name: &str) -> &str {
    name[..name.len().min(MAX_STEM_LENGTH)].trim_end_matches('-')
}

/// Converts `text` to a valid name, or returns `fallback` if no valid characters remain.
pub(super) fn sanitize_name(text: &str, fallback: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    let mut name = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    name.truncate(MAX_NAME_LENGTH);
    Some(name.trim_matches('-')).filter(|name| !name.is_empty()).unwrap_or(fallback).to_owned()
}
