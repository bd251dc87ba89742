//! BlazingText: fastText's classifier (Joulin et al., 2016) and word vectors with subwords (Bojanowski et al., 2017).

mod classifier;
mod corpus;
mod dictionary;
mod fasttext;
mod model;
mod requests;
mod scatter;
mod sentences;
mod similarity;
#[cfg(test)]
mod tests;
mod vectors;
mod windows;

use std::path::Path;

use api_job::schema::MetricDirection::{Maximize, Minimize};
use api_job::schema::{AlgorithmSchema, Engine, boolean, channel, choice, float, integer, metric};
use data::ChannelFindings;
use serde::{Deserialize, Serialize};

use self::classifier::ClassifierLearner;
use self::corpus::CorpusStats;
use self::dictionary::{MAX_BUCKETS, MAX_NGRAM_LENGTH};
use self::model::{MAX_DIMENSIONS, TextModel};
use self::vectors::WordVectorLearner;
use crate::{JobContext, LearnError, Learner, LearningAlgorithm, Model, SavedModel, TrainedModel};

const CONTENT_TYPES: &[&str] = &["text/plain", "application/jsonlines"];
const SUPERVISED_ONLY_SETTINGS: &[&str] =
    &["word_ngrams", "early_stopping", "min_epochs", "patience"];
const WORD_VECTOR_ONLY_SETTINGS: &[&str] =
    &["window_size", "negative_samples", "sampling_threshold", "evaluation", "batch_size"];

/// The `blazingtext` algorithm.
pub(crate) struct BlazingText;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum TrainingMode {
    Supervised,
    #[serde(alias = "batch_skipgram")]
    Skipgram,
    Cbow,
}

#[derive(Clone, Debug, Deserialize)]
struct BlazingTextSettings {
    mode: Option<TrainingMode>,
    epochs: u64,
    learning_rate: f32,
    vector_dim: usize,
    min_count: Option<u64>,
    buckets: u32,
    subwords: bool,
    min_char: usize,
    max_char: usize,
    word_ngrams: usize,
    early_stopping: bool,
    min_epochs: u64,
    patience: u64,
    window_size: usize,
    negative_samples: usize,
    sampling_threshold: f64,
    batch_size: usize,
    evaluation: bool,
}

impl LearningAlgorithm for BlazingText {
    #[rustfmt::skip]
    fn schema(&self) -> AlgorithmSchema {
        let ngram_range = (1, MAX_NGRAM_LENGTH as i64);
        let epoch_range = (1, 1_000_000);
        let modes = ["supervised", "skipgram", "batch_skipgram", "cbow"];
        AlgorithmSchema {
            name: "blazingtext".into(),
            description: "Classifies sentences, or learns word vectors, as fastText does.".into(),
            hyperparameters: vec![
                choice("mode", &modes, "`supervised` classifies; the others learn word vectors. `auto`: `supervised` if the sentences have labels, else `skipgram`.").auto(),
                integer("epochs", 5, epoch_range, "Passes over the data."),
                float("learning_rate", 0.05, (1e-6, 10.0), true, "Initial learning rate. It decays to 0."),
                integer("vector_dim", 100, (1, MAX_DIMENSIONS as i64), "Dimension of the word vectors."),
                integer("min_count", 5, (0, 1_000_000_000), "Words that occur less often than this get no vector. `auto`: 5 for word vectors, and 1 for `supervised` (SageMaker: 5).").auto(),
                integer("buckets", 2_000_000, (1, MAX_BUCKETS.into()), "The number of vectors to which word n-grams and subwords are hashed."),
                boolean("subwords", false, "Also learns vectors of the character n-grams of words, so that unknown words have vectors."),
                integer("min_char", 3, ngram_range, "Minimum subword length in characters."),
                integer("max_char", 6, ngram_range, "Maximum subword length in characters."),
                integer("word_ngrams", 2, ngram_range, "`supervised`: maximum length of the word n-grams used as features."),
                boolean("early_stopping", false, "`supervised`: stops when `validation:accuracy` no longer improves, and keeps the best epoch."),
                integer("min_epochs", 5, epoch_range, "Minimum number of epochs before early stopping."),
                integer("patience", 4, epoch_range, "Early stopping allows this many epochs without a better accuracy."),
                integer("window_size", 5, (1, 100), "Word vectors: the context is up to this many words on each side."),
                integer("negative_samples", 5, (1, 100), "Word vectors: random words against which each true word is scored."),
                float("sampling_threshold", 1e-4, (1e-9, 1.0), true, "Word vectors: words with a higher frequency than this are randomly downsampled."),
                integer("batch_size", 11, (1, 1000), "`skipgram` and `batch_skipgram`: up to this many words of a context share their negative samples."),
                boolean("evaluation", true, "Word vectors: measures `train:mean_rho` on the word pairs of the channel `validation`."),
            ],
            channels: vec![
                channel("train", CONTENT_TYPES, "A sentence on each line, with labels such as `__label__spam` for `supervised`; or an augmented manifest."),
                channel("validation", CONTENT_TYPES, "Held-out sentences. For word vectors: two words and their similarity on each line."),
            ],
            metrics: vec![
                metric("train:loss", Minimize, "The mean loss of the last step."),
                metric("train:accuracy", Maximize, "Fraction of sentences whose top label is correct, on a sample of `train`."),
                metric("validation:accuracy", Maximize, "Fraction of sentences in `validation` whose top label is correct."),
                metric("train:mean_rho", Maximize, "Spearman's correlation between the similarities in `validation` and those of the vectors."),
            ],
            request_types: requests::REQUEST_TYPES.map(String::from).into(),
            engine: Engine::Learner,
        }
    }

    fn open(&self, job: &JobContext<'_>) -> Result<Box<dyn Learner>, LearnError> {
        let settings: BlazingTextSettings = job.settings()?;
        let BlazingTextSettings { subwords, min_char, max_char, .. } = settings;
        if subwords && min_char > max_char {
            return Err(
                format!("min_char = {min_char}, expected at most max_char = {max_char}").into()
            );
        }

        let train = job.train_channel()?;
        let corpus_stats = CorpusStats::scan(&train)?;
        let mut findings = ChannelFindings::new(&train.source());

        let mode = settings.mode.unwrap_or_else(|| {
            let (mode, note) = match corpus_stats.has_labels() {
                true => (
                    TrainingMode::Supervised,
                    "the sentences have labels, so the mode is `supervised`",
                ),
                false => (
                    TrainingMode::Skipgram,
                    "the sentences have no labels, so the mode is `skipgram`",
                ),
            };
            findings.note(note);
            mode
        });
        self.note_ignored_settings(job, &settings, mode, &mut findings)?;

        Ok(match mode {
            TrainingMode::Supervised => {
                Box::new(ClassifierLearner::open(job, settings, corpus_stats, findings)?)
            }
            _ => Box::new(WordVectorLearner::open(job, settings, mode, corpus_stats, findings)?),
        })
    }

    fn load(&self, saved: &SavedModel<'_>) -> Result<Box<dyn Model>, LearnError> {
        Ok(Box::new(TextModel::load(saved)?))
    }

    fn import(&self, folder: &Path) -> Result<Option<TrainedModel>, LearnError> {
        fasttext::import(folder)
    }
}

impl BlazingText {
    /// Reports non-default hyperparameters that have no effect given the job's other settings.
    fn note_ignored_settings(
        &self,
        job: &JobContext<'_>,
        settings: &BlazingTextSettings,
        mode: TrainingMode,
        findings: &mut ChannelFindings,
    ) -> Result<(), LearnError> {
        let is_supervised = mode == TrainingMode::Supervised;
        let has_ngrams = settings.subwords || is_supervised && settings.word_ngrams > 1;
        let ignore_rules: [(bool, &[&str], &str); 6] = [
            (is_supervised, WORD_VECTOR_ONLY_SETTINGS, "in this mode"),
            (!is_supervised, SUPERVISED_ONLY_SETTINGS, "in this mode"),
            (mode == TrainingMode::Cbow, &["batch_size"], "in this mode"),
            (!settings.subwords, &["min_char", "max_char"], "without `subwords`"),
            (!has_ngrams, &["buckets"], "without subwords or word n-grams"),
            (!settings.early_stopping, &["min_epochs", "patience"], "without `early_stopping`"),
        ];

        let job_settings: serde_json::Value = job.settings()?;
        for parameter in self.schema().hyperparameters {
            let name = parameter.name.as_str();
            let matching_rule =
                ignore_rules.iter().find(|(applies, names, _)| *applies && names.contains(&name));
            if let Some((_, _, condition)) = matching_rule
                && job_settings[name] != serde_json::json!(parameter.default)
            {
                findings.note(format!("hyperparameter `{name}` has no effect {condition}"));
            }
        }
        Ok(())
    }
}
