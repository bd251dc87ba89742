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

use api_job::schema::Direction::{Maximize, Minimize};
use api_job::schema::{AlgorithmSchema, Engine, boolean, channel, choice, float, integer, metric};
use data::Findings;
use serde::{Deserialize, Serialize};

use self::classifier::Classifier;
use self::corpus::Census;
use self::dictionary::{BUCKETS_MAX, GRAM_MAX};
use self::model::{DIMENSIONS_MAX, TextModel};
use self::vectors::Vectors;
use crate::{Job, LearnError, Learner, Method, Model, Saved, Trained};

const CONTENT_TYPES: &[&str] = &["text/plain", "application/jsonlines"];
const ONLY_SUPERVISED: &[&str] = &["word_ngrams", "early_stopping", "min_epochs", "patience"];
const ONLY_VECTORS: &[&str] =
    &["window_size", "negative_samples", "sampling_threshold", "evaluation", "batch_size"];

/// The algorithm `blazingtext`.
pub(crate) struct BlazingText;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Mode {
    Supervised,
    #[serde(alias = "batch_skipgram")]
    Skipgram,
    Cbow,
}

#[derive(Clone, Debug, Deserialize)]
struct Settings {
    mode: Option<Mode>,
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

impl Method for BlazingText {
    #[rustfmt::skip]
    fn schema(&self) -> AlgorithmSchema {
        let (gram, many) = ((1, GRAM_MAX as i64), (1, 1_000_000));
        let modes = ["supervised", "skipgram", "batch_skipgram", "cbow"];
        AlgorithmSchema {
            name: "blazingtext".into(),
            description: "Classifies sentences, or learns word vectors, as fastText does.".into(),
            hyperparameters: vec![
                choice("mode", &modes, "`supervised` classifies; the others learn word vectors. `auto`: `supervised` if the sentences have labels, else `skipgram`.").auto(),
                integer("epochs", 5, many, "Passes over the data."),
                float("learning_rate", 0.05, (1e-6, 10.0), true, "The size of the first updates. It falls to 0."),
                integer("vector_dim", 100, (1, DIMENSIONS_MAX as i64), "The length of a word's vector."),
                integer("min_count", 5, (0, 1_000_000_000), "Rarer words get no vector. `auto`: 5 for word vectors, and 1 for `supervised` (SageMaker: 5).").auto(),
                integer("buckets", 2_000_000, (1, BUCKETS_MAX.into()), "The number of vectors to which word n-grams and subwords are hashed."),
                boolean("subwords", false, "Also learns vectors of the character n-grams of words, so that unknown words have vectors."),
                integer("min_char", 3, gram, "Characters of the shortest subword."),
                integer("max_char", 6, gram, "Characters of the longest subword."),
                integer("word_ngrams", 2, gram, "`supervised`: up to this many consecutive words are a feature."),
                boolean("early_stopping", false, "`supervised`: stops when `validation:accuracy` no longer rises, and keeps the best epoch."),
                integer("min_epochs", 5, many, "Early stopping waits for this many epochs."),
                integer("patience", 4, many, "Early stopping allows this many epochs without a better accuracy."),
                integer("window_size", 5, (1, 100), "Word vectors: the context is up to this many words on each side."),
                integer("negative_samples", 5, (1, 100), "Word vectors: random words against which each true word is scored."),
                float("sampling_threshold", 1e-4, (1e-9, 1.0), true, "Word vectors: words with a larger share of the text are skipped at random."),
                integer("batch_size", 11, (1, 1000), "`skipgram` and `batch_skipgram`: up to this many words of a context share their negative samples."),
                boolean("evaluation", true, "Word vectors: measures `train:mean_rho` on the word pairs of the channel `validation`."),
            ],
            channels: vec![
                channel("train", CONTENT_TYPES, "A sentence on each line, with labels such as `__label__spam` for `supervised`; or an augmented manifest."),
                channel("validation", CONTENT_TYPES, "Held-out sentences. For word vectors: two words and their similarity on each line."),
            ],
            metrics: vec![
                metric("train:loss", Minimize, "The mean loss of the last step."),
                metric("train:accuracy", Maximize, "The share of sentences whose most likely label is right, in a sample of `train`."),
                metric("validation:accuracy", Maximize, "The same share in `validation`."),
                metric("train:mean_rho", Maximize, "Spearman's correlation between the similarities in `validation` and those of the vectors."),
            ],
            request_types: requests::TYPES.map(String::from).into(),
            engine: Engine::Learner,
        }
    }

    fn open(&self, job: &Job<'_>) -> Result<Box<dyn Learner>, LearnError> {
        let settings: Settings = job.settings()?;
        let Settings { subwords, min_char, max_char, .. } = settings;
        if subwords && min_char > max_char {
            return Err(
                format!("min_char = {min_char}, expected at most max_char = {max_char}").into()
            );
        }
        let train = job.train()?;
        let census = Census::take(&train)?;
        let mut findings = Findings::new(&train.source());
        let mode = settings.mode.unwrap_or_else(|| {
            let (mode, note) = match census.has_labels() {
                true => {
                    (Mode::Supervised, "the sentences have labels, so the mode is `supervised`")
                }
                false => {
                    (Mode::Skipgram, "the sentences have no labels, so the mode is `skipgram`")
                }
            };
            findings.note(note);
            mode
        });
        self.note_unused(job, (&settings, mode), &mut findings)?;
        Ok(match mode {
            Mode::Supervised => Box::new(Classifier::open(job, settings, census, findings)?),
            _ => Box::new(Vectors::open(job, (settings, mode), census, findings)?),
        })
    }

    fn load(&self, saved: &Saved<'_>) -> Result<Box<dyn Model>, LearnError> {
        Ok(Box::new(TextModel::load(saved)?))
    }

    fn import(&self, folder: &Path) -> Result<Option<Trained>, LearnError> {
        fasttext::import(folder)
    }
}

impl BlazingText {
    /// Names the hyperparameters that the job has changed, and that its other settings leave without effect.
    fn note_unused(
        &self,
        job: &Job<'_>,
        (settings, mode): (&Settings, Mode),
        findings: &mut Findings,
    ) -> Result<(), LearnError> {
        let is_supervised = mode == Mode::Supervised;
        let has_grams = settings.subwords || is_supervised && settings.word_ngrams > 1;
        let unused: [(bool, &[&str], &str); 6] = [
            (is_supervised, ONLY_VECTORS, "in this mode"),
            (!is_supervised, ONLY_SUPERVISED, "in this mode"),
            (mode == Mode::Cbow, &["batch_size"], "in this mode"),
            (!settings.subwords, &["min_char", "max_char"], "without `subwords`"),
            (!has_grams, &["buckets"], "without subwords or word n-grams"),
            (!settings.early_stopping, &["min_epochs", "patience"], "without `early_stopping`"),
        ];
        let given: serde_json::Value = job.settings()?;
        for parameter in self.schema().hyperparameters {
            let name = parameter.name.as_str();
            let found = unused.iter().find(|(applies, names, _)| *applies && names.contains(&name));
            if let Some((_, _, why)) = found
                && given[name] != serde_json::json!(parameter.default)
            {
                findings.note(format!("hyperparameter `{name}` has no effect {why}"));
            }
        }
        Ok(())
    }
}
