//! `transformer`: a decoder-only language model in the manner of GPT-2 or Llama, trained on bytes or on
//! the tokens of a `tokenizer.json`.

mod adapter;
mod adapting;
mod architecture;
mod beside;
mod blocks;
pub(crate) mod chat;
mod examples;
mod export;
mod family;
mod graph;
mod import;
mod layout;
mod load;
mod lora;
mod parameters;
mod peft;
mod settings;
mod special;
mod tuning;
mod untrained;
pub(crate) mod writer;

#[cfg(test)]
mod division_tests;
#[cfg(test)]
mod gpu_tests;
#[cfg(test)]
mod load_tests;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;

use api_job::JobSpec;
use api_job::schema::{AlgorithmSchema, Value};
use ops::Device;

use crate::algorithm::{Algorithm, Predictor, Problem, Training};
use crate::base::{BASE_CHANNEL, BaseModel};
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::ExportedModel;
use crate::schema::setting;
use crate::sizes::TransformerSizes;
use crate::weights::WeightFile;
pub use adapting::{Adapting, Loose};
use chat::Purpose;
pub use chat::{CallForm, Preview, Thought};
use data::{
    Channel, Conversation, DataError, Dataset, LocalChannels, Marks, Part, Render, TextLayout,
    TextTokenizer, TokenDataset, open_text,
};
pub use import::check_config;
pub(crate) use import::convert;
use lora::Lora;
use parameters::NAME;
pub use peft::is_peft_folder;
use settings::Setup;
pub use writer::{Draft, Event, GenerateInputError, Reader, Writer};

/// The algorithm `transformer`.
pub(crate) struct Transformer;

impl Algorithm for Transformer {
    fn schema(&self) -> AlgorithmSchema {
        settings::schema()
    }

    fn adopt(
        &self,
        model: &ModelDescriptor,
        given: &mut BTreeMap<String, Value>,
    ) -> Result<(), AlgorithmError> {
        tuning::adopt(model, given)
    }

    fn open(&self, spec: &JobSpec, channels: &LocalChannels) -> Result<Training, AlgorithmError> {
        let base = channels.get(BASE_CHANNEL).map(|folder| BaseModel::open(folder)).transpose()?;
        let setup = match &base {
            Some(base) => Setup::of_model(spec, &base.descriptor)?,
            None => Setup::read(spec)?,
        };
        let Setup { mut parameters, tokenizer, sequence_length, dropout, validation_fraction } =
            setup;
        let architecture = parameters.architecture;
        let lora = Lora::read(&spec.hyperparameters, &parameters)?;
        let trained = lora.as_ref().map_or("all weights".into(), |lora| lora.describe(&parameters));
        if let Some(lora) = &lora {
            lora.add_to(&mut parameters, base.as_ref())?;
        }
        let ranks = spec.parallel.tensor.get() as usize;
        let sizes = TransformerSizes::from(architecture);
        sizes
            .check_division(ranks)
            .map_err(|error| AlgorithmError::Hyperparameters(error.to_string()))?;
        // Jobs of releases without this hyperparameter must find the tokens of their checkpoints.
        let is_joined = setting::<Option<String>>(spec, "text_layout")?.as_deref() != Some("model");
        // A model without special tokens has learnt from joined texts.
        let is_marked = !is_joined
            && tokenizer.json().is_some()
            && (parameters.has_start || !parameters.end_tokens.is_empty());
        if !is_marked || parameters.end_tokens.is_empty() {
            parameters.stop_at(tokenizer.end_of_text());
        }
        let template = parameters.chat(&tokenizer, Purpose::Training);
        let render = template.map(|template| {
            move |talk: &Conversation, part| match part {
                Part::Whole => template.render(talk),
                Part::First(count) => template.render_first(talk, count, false),
                Part::Prompt(count) => template.render_first(talk, count, true),
            }
        });
        let marks = Marks { start: parameters.start(), ends: &parameters.end_tokens };
        let layout = TextLayout {
            texts_only: is_joined,
            marks: is_marked.then_some(marks),
            render: render.as_ref().map(|render| render as Render<'_>),
            tuning: examples::tuning(spec, &tokenizer, marks, architecture.sequence_length)?,
        };
        let open = |channel: Channel<'_>| {
            let data =
                open_text(&channel, sequence_length, architecture.vocabulary, &tokenizer, layout)?;
            check_tokenizer(channel.name, &data, &tokenizer)?;
            Ok::<_, DataError>(data)
        };
        let train = open(Channel::require(spec, channels, "train")?)?;
        let (mut train, validation) = match Channel::find(spec, channels, "validation") {
            Some(channel) => (train, Some(open(channel)?)),
            None => train.split(validation_fraction),
        };
        if base.is_some() {
            train.note(format!("the job trains {trained}"));
            tuning::doubts(spec, train.len())?.into_iter().for_each(|text| train.warn(text));
        }
        if let Some(base) = base.as_ref().filter(|_| lora.is_some()) {
            let doubts = untrained::doubts(&parameters, &base.weights, &tokenizer, &train)?;
            doubts.into_iter().for_each(|text| train.warn(text));
        }
        parameters.stop_at(train.separating_byte().filter(|_| !is_joined));
        Ok(Training::Network(Problem {
            model: match &lora {
                Some(lora) => lora.model(architecture, dropout),
                None => architecture.model(dropout),
            },
            train: Box::new(train),
            validation: validation.map(|data| Box::new(data) as Box<dyn Dataset>),
            descriptor: ModelDescriptor {
                // The weights are still those that were published.
                source: lora.and(base.as_ref()).and_then(|base| base.descriptor.source.clone()),
                ..ModelDescriptor::new(NAME, &parameters)
            },
            base,
        }))
    }

    fn transformer_sizes(
        &self,
        spec: &JobSpec,
    ) -> Result<Option<TransformerSizes>, AlgorithmError> {
        let parameters = Setup::read(spec)?.parameters;
        let lora = Lora::read(&spec.hyperparameters, &parameters)?;
        let adapter = lora.map_or(0, |lora| lora.layer_size(&parameters.architecture));
        Ok(Some(TransformerSizes { adapter, ..parameters.architecture.into() }))
    }

    fn predictor(
        &self,
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
        device: &Device,
    ) -> Result<Box<dyn Predictor>, AlgorithmError> {
        Ok(Box::new(Writer::load(descriptor, weights, device)?))
    }

    fn export(
        &self,
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
    ) -> Result<ExportedModel, AlgorithmError> {
        export::export(descriptor, weights)
    }
}

/// Refuses a pack whose tokens come from another tokenizer than the job's: the same numbers would
/// stand for other texts.
fn check_tokenizer(
    channel: &str,
    data: &TokenDataset,
    expected: &TextTokenizer,
) -> Result<(), DataError> {
    let found = data.tokenizer();
    if found == expected.json().map(str::as_bytes) {
        return Ok(());
    }
    let name = |json: Option<&[u8]>| match json {
        Some(json) => format!("tokenizer.json {}", &blake3::hash(json).to_hex()[..12]),
        None => "bytes".to_owned(),
    };
    Err(DataError::Mismatch(format!(
        "channel `{channel}`: its tokens are {}, the job's are {}: set hyperparameters.tokenizer to \
         the file the pack was made with, or pack the text again with it",
        name(found),
        name(expected.json().map(str::as_bytes))
    )))
}
