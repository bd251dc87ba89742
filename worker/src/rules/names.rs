//! Recognizes losses and the gradient norm by their metric names.

use std::collections::BTreeMap;

use api::display::truncate;

const VALIDATION_WORDS: [&str; 7] =
    ["val", "valid", "validation", "eval", "evaluation", "test", "dev"];
/// Words that do not change what is measured.
const FILLER_WORDS: [&str; 10] =
    ["train", "training", "epoch", "step", "batch", "mean", "avg", "average", "total", "running"];
/// Error metrics, which are used as losses if the program reports no loss.
const ERROR_METRICS: [&str; 8] = ["error", "merror", "mse", "rmse", "rmsle", "mae", "mape", "nll"];
/// Metrics such as `best_loss` are ignored, since they do not reflect the current step.
const BEST_SO_FAR_WORDS: [&str; 3] = ["best", "min", "max"];
/// The limit on names listed in a message.
const MAX_LISTED_NAMES: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MetricRole {
    Training,
    Validation,
    Gradient,
}

struct ParsedName {
    role: MetricRole,
    /// The significant words, which are equal for `train/aux_loss` and `val_aux_loss`.
    stem: Vec<String>,
    is_error_metric: bool,
}

impl ParsedName {
    fn parse(name: &str) -> Option<Self> {
        let name = name.to_lowercase();
        let words: Vec<&str> = name.split(|c: char| !c.is_alphabetic()).collect();
        let has_any = |list: &[&str]| words.iter().any(|word| list.contains(word));
        let is_significant = |word: &&&str| {
            !word.is_empty() && !VALIDATION_WORDS.contains(word) && !FILLER_WORDS.contains(word)
        };
        let stem: Vec<String> =
            words.iter().filter(is_significant).map(|it| (*it).to_owned()).collect();

        let last_word = stem.last().filter(|_| !has_any(&BEST_SO_FAR_WORDS))?;
        let is_error_metric = ERROR_METRICS.contains(&last_word.as_str());
        let role = match is_error_metric || last_word.ends_with("loss") {
            true if has_any(&VALIDATION_WORDS) => MetricRole::Validation,
            true => MetricRole::Training,
            false if name.contains("grad") && name.contains("norm") => MetricRole::Gradient,
            false => return None,
        };
        Some(Self { role, stem, is_error_metric })
    }
}

/// Returns whether the worker itself measures this metric.
pub(super) fn is_system(name: &str) -> bool {
    name.starts_with("system:")
}

/// The names that a program has used.
#[derive(Default)]
pub(super) struct MetricNames(BTreeMap<String, Option<ParsedName>>);

impl MetricNames {
    /// Adds a name, and returns whether it is new.
    pub(super) fn add(&mut self, name: &str) -> bool {
        !is_system(name)
            && !self.0.contains_key(name)
            && self.0.insert(name.to_owned(), ParsedName::parse(name)).is_none()
    }

    pub(super) fn role(&self, name: &str) -> Option<MetricRole> {
        Some(self.parsed_name(name)?.role)
    }

    fn parsed_name(&self, name: &str) -> Option<&ParsedName> {
        self.0.get(name)?.as_ref()
    }

    fn best_matching(
        &self,
        role: MetricRole,
        predicate: impl Fn(&str, &ParsedName) -> bool,
    ) -> Option<&str> {
        let recognized = self.0.iter().filter_map(|(name, it)| Some((name.as_str(), it.as_ref()?)));
        let candidates = recognized.filter(|(name, it)| it.role == role && predicate(name, it));
        Some(candidates.min_by_key(|(_, it)| (it.is_error_metric, it.stem.len()))?.0)
    }

    /// Returns the simplest name with this role, such as `loss` rather than `aux_loss`.
    pub(super) fn best(&self, role: MetricRole) -> Option<&str> {
        self.best_matching(role, |_, _| true)
    }

    /// Returns the training loss that corresponds to a validation loss.
    pub(super) fn training_counterpart(&self, validation: &str) -> Option<&str> {
        let stem = &self.parsed_name(validation)?.stem;
        self.best_matching(MetricRole::Training, |_, it| it.stem == *stem)
    }

    /// Returns the simplest validation loss that has a training counterpart.
    pub(super) fn best_paired(&self) -> Option<&str> {
        self.best_matching(MetricRole::Validation, |name, _| {
            self.training_counterpart(name).is_some()
        })
    }

    /// Lists the reported names for a message.
    pub(super) fn describe(&self) -> String {
        let quoted =
            self.0.keys().take(MAX_LISTED_NAMES).map(|name| format!("`{}`", truncate(name, 40)));
        let ellipsis = if self.0.len() > MAX_LISTED_NAMES { ", …" } else { "" };
        match self.0.is_empty() {
            true => "the program has reported no metrics".into(),
            false => {
                format!("the program has reported {}{ellipsis}", Vec::from_iter(quoted).join(", "))
            }
        }
    }
}
