//! The names of experiments in this API. Elsewhere a title can be any text; here a name has only letters, digits and
//! hyphens, and its case does not count.

use std::collections::{BTreeMap, BTreeSet};

use client::Experiment;

use super::documents::{EXPERIMENT, missing};
use crate::context::Api;
use crate::error::Result;

/// Longest name.
const NAME_MAX: usize = 120;
/// So much of a text is kept where something is added to it, as in the SDK.
const STEM_MAX: usize = 100;

/// The experiments that are not discarded with their names, by their ids.
#[derive(Default)]
pub(crate) struct Catalog(BTreeMap<String, (String, Experiment)>);

impl Catalog {
    pub(crate) async fn read(api: &Api) -> Result<Self> {
        let mut all = api.client.experiments().await?;
        all.retain(|one| !one.is_discarded);
        // A title that is a name keeps it. Among equal ones, the oldest does.
        all.sort_by_cached_key(|one| (usable(&one.title, "") != one.title, one.created_ms));
        let mut used = BTreeSet::new();
        let named = all.into_iter().map(|one| {
            let mut name = usable(&one.title, EXPERIMENT);
            if name != one.title || !used.insert(name.to_lowercase()) {
                name = format!("{}-{}", stem(&name), one.id);
                while !used.insert(name.to_lowercase()) {
                    name.push('x');
                }
            }
            (one.id.clone(), (name, one))
        });
        Ok(Self(named.collect()))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (&str, &Experiment)> {
        self.0.values().map(|(name, experiment)| (name.as_str(), experiment))
    }

    pub(crate) fn named(&self, name: &str) -> Result<(&str, &Experiment)> {
        let found = self.all().find(|(known, _)| known.eq_ignore_ascii_case(name));
        if self.all().filter(|(_, one)| one.title == name).count() > 1 {
            return Err(crate::error::ApiError::validation(format!(
                "the experiment `{name}` exists in several projects: choose one with `cluster env --project`"
            )));
        }
        found.ok_or_else(|| missing(EXPERIMENT, name))
    }

    pub(crate) fn get(&self, id: &str) -> Option<(&str, &Experiment)> {
        self.0.get(id).map(|(name, experiment)| (name.as_str(), experiment))
    }

    /// The experiments whose default group has this name.
    pub(crate) fn with_group(&self, trial: &str) -> impl Iterator<Item = (&str, &Experiment)> {
        self.all().filter(move |(name, _)| default_group(name).eq_ignore_ascii_case(trial))
    }
}

/// The trial in which the SDK puts the runs of an experiment. Runs of other origins are in it, too.
pub(super) fn default_group(experiment: &str) -> String {
    format!("Default-Run-Group-{}", stem(experiment))
}

fn stem(name: &str) -> &str {
    name[..name.len().min(STEM_MAX)].trim_end_matches('-')
}

/// A text as a name, or `otherwise` if nothing is left of it.
pub(super) fn usable(text: &str, otherwise: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    let mut name = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    name.truncate(NAME_MAX);
    Some(name.trim_matches('-')).filter(|name| !name.is_empty()).unwrap_or(otherwise).to_owned()
}
