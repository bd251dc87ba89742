//! Combines several streamed datasets, the *sources*, into one. Their samples are numbered one source
//! after another. The trainer's sample order draws from the sources according to their weights.

use std::ops::Range;

use api_job::JobSpec;
use api_job::data_report::ChannelReport;
use api_job::job::is_training_channel;
use burn::tensor::Tensor;
use ops::StepKey;

use crate::channel::{Channel, LocalChannels};
use crate::dataset::{BlockInput, Dataset, Microbatch};
use crate::error::DataError;

/// One part of a mixture.
pub struct MixedSource {
    /// The source's data.
    pub dataset: Box<dyn Dataset>,
    /// The numbers of the source's samples within the mixture.
    pub samples: Range<u64>,
    /// The source's part of all drawn samples, in millionths. It is at least 1.
    pub share: u64,
}

impl MixedSource {
    /// Returns the source's data report, with a note about its share.
    pub fn report(&self) -> ChannelReport {
        let percent = self.share as f64 / 1e4;
        let mut report = self.dataset.report().clone();
        report
            .notes
            .insert(0, format!("{percent} % of the mixture's samples come from this channel"));
        report
    }
}

struct MixedDataset {
    /// At least two.
    sources: Vec<MixedSource>,
    digest: String,
}

/// A job's datasets, before they are mixed.
pub struct JobDatasets<D> {
    /// One dataset per training channel. That of `train` comes first.
    pub train: Vec<D>,
    validation: Vec<D>,
}

impl<D: Dataset + 'static> JobDatasets<D> {
    /// Opens the channels other than `train`, which is `first`. If there is no validation channel,
    /// `split` holds out a part of each training channel.
    pub fn open(
        spec: &JobSpec,
        channels: &LocalChannels,
        first: D,
        open: impl Fn(Channel<'_>) -> Result<D, DataError>,
        split: impl Fn(D) -> (D, Option<D>),
    ) -> Result<Self, DataError> {
        let mut train = vec![first];
        for name in spec.channels.keys().filter(|it| *it != "train" && is_training_channel(it)) {
            train.push(open(Channel::require(spec, channels, name)?)?);
        }
        if let Some(channel) = Channel::find(spec, channels, "validation") {
            return Ok(Self { train, validation: vec![open(channel)?] });
        }

        let (train, held_out): (Vec<_>, Vec<_>) = train.into_iter().map(split).unzip();
        Ok(Self { train, validation: held_out.into_iter().flatten().collect() })
    }

    /// Returns the training set and the validation set.
    pub fn mix(self, spec: &JobSpec) -> (Box<dyn Dataset>, Option<Box<dyn Dataset>>) {
        let validation = Some(self.validation).filter(|datasets| !datasets.is_empty());
        (mix_datasets(spec, self.train), validation.map(|datasets| mix_datasets(spec, datasets)))
    }
}

/// Mixes one or more datasets by the weights of their channels.
fn mix_datasets<D: Dataset + 'static>(spec: &JobSpec, mut datasets: Vec<D>) -> Box<dyn Dataset> {
    if datasets.len() == 1 {
        return Box::new(datasets.remove(0));
    }

    let weight = |dataset: &D| {
        let channel = spec.channels.get(&dataset.report().channel);
        channel.and_then(|channel| channel.weight).unwrap_or(1.0)
    };
    let total_weight: f64 = datasets.iter().map(weight).sum();

    let mut hasher = blake3::Hasher::new_derive_key("cohort mixture 1");
    let mut sources: Vec<MixedSource> = Vec::new();
    for dataset in datasets {
        let share = (weight(&dataset) / total_weight * 1e6).round().max(1.0) as u64;
        hasher.update(format!("{share} {}\n", dataset.digest()).as_bytes());

        let start = sources.last().map_or(0, |source| source.samples.end);
        let samples = start..start + dataset.len();
        sources.push(MixedSource { dataset: Box::new(dataset), samples, share });
    }
    Box::new(MixedDataset { sources, digest: hasher.finalize().to_hex().to_string() })
}

/// Returns those of `indices` that lie in `samples`, counted from its start.
pub fn indices_within(samples: &Range<u64>, indices: &[u64]) -> Vec<u64> {
    let inside = indices.iter().filter(|index| samples.contains(index));
    inside.map(|index| index - samples.start).collect()
}

impl Dataset for MixedDataset {
    fn len(&self) -> u64 {
        self.sources.last().map_or(0, |source| source.samples.end)
    }

    /// Groups the samples by source.
    fn microbatch(
        &self,
        indices: &[u64],
        augment: Option<StepKey>,
    ) -> Result<Microbatch, DataError> {
        let mut token_inputs = Vec::new();
        let mut feature_inputs = Vec::new();
        let mut targets = Vec::new();
        let mut tokens = 0;
        for source in &self.sources {
            let source_indices = indices_within(&source.samples, indices);
            if source_indices.is_empty() {
                continue;
            }

            // With one seed, the first samples of all sources would be augmented alike.
            let key = augment.map(|key| StepKey { seed: key.seed ^ source.samples.start, ..key });
            let part = source.dataset.microbatch(&source_indices, key)?;
            match part.input {
                BlockInput::Tokens(input) => token_inputs.push(input),
                BlockInput::Features(input) => feature_inputs.push(input),
            }
            targets.push(part.targets);
            tokens += part.tokens;
        }

        let input = match token_inputs.is_empty() {
            true => BlockInput::Features(Tensor::cat(feature_inputs, 0)),
            false => BlockInput::Tokens(Tensor::cat(token_inputs, 0)),
        };
        let samples = indices.len() as u64;
        Ok(Microbatch { input, targets: Tensor::cat(targets, 0), samples, tokens, packing: None })
    }

    fn mixed_sources(&self) -> &[MixedSource] {
        &self.sources
    }

    fn digest(&self) -> &str {
        &self.digest
    }

    fn digest_depends_on_decoders(&self) -> bool {
        self.sources.iter().any(|source| source.dataset.digest_depends_on_decoders())
    }

    /// Returns the first source's report.
    fn report(&self) -> &ChannelReport {
        self.sources[0].dataset.report()
    }
}
