//! The `transformer` algorithm: a decoder-only language model like GPT-2 or Llama, trained on raw
//! bytes or with a `tokenizer.json`.

mod adapter;
mod adapter_editor;
mod adapter_merge;
mod adapter_warnings;
mod architecture;
mod blocks;
pub(crate) mod chat;
mod end_token;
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
mod special_tokens;
mod tuning;
mod unlearnable;
mod untrained_tokens;
pub(crate) mod writer;

#[cfg(test)]
mod gpu_tests;
#[cfg(test)]
mod load_tests;
#[cfg(test)]
mod tensor_parallel_tests;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use api_job::JobSpec;
use api_job::job::BASE_CHANNEL;
use api_job::schema::{AlgorithmSchema, HyperparameterValue};
use ops::Device;

use crate::algorithm::{Algorithm, NetworkProblem, Predictor, TrainingTask};
use crate::base::BaseModel;
use crate::block::Model;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::ExportedModel;
use crate::schema::read_hyperparameter;
use crate::sizes::TransformerSizes;
use crate::weights::WeightFile;
pub use adapter_editor::{AdapterEditor, DetachedAdapter};
use chat::RenderPurpose;
pub use chat::{PromptPreview, ReasoningFormat, ToolCallFormat};
use data::{
    Channel, ChatRenderer, Conversation, DataError, Dataset, JobDatasets, LocalChannels,
    RenderScope, SpecialTokens, StreamedFiles, TextLayout, TextTokenizer, TokenDataset, open_text,
};
pub use export::count_exported_parameters;
pub use import::check_config;
pub(crate) use import::convert;
use lora::LoraTraining;
use parameters::ALGORITHM_NAME;
pub use peft::is_peft_folder;
use settings::TransformerSetup;
pub use writer::{
    GenerateInputError, GenerationEvent, RequestPreprocessor, SequenceState, TextGenerator,
};

impl NetworkProblem {
    /// Returns the dimensions of the opened model, if it is a transformer. The sequence length is
    /// that of the longest sample that the job allows.
    pub fn transformer_sizes(&self, spec: &JobSpec) -> Option<TransformerSizes> {
        let config: parameters::TransformerConfig =
            self.descriptor.parse_parameters(ALGORITHM_NAME).ok()?;
        let sequence_length: usize = read_hyperparameter(spec, "sequence_length").ok()?;
        let example_length: Option<usize> = read_hyperparameter(spec, "example_length").ok()?;
        let example_length = example_length.filter(|_| self.train.is_packed()).unwrap_or(0);

        let adapted_layer = self.model.blocks.get(1).filter(|layer| !layer.frozen.is_empty());
        let adapter_params = adapted_layer.into_iter().flat_map(|layer| &layer.params);
        let quantisation = adapted_layer
            .and_then(|layer| layer.frozen.iter().find_map(|param| param.quantisation));
        Some(TransformerSizes {
            sequence_length: sequence_length.max(example_length),
            adapter_params_per_layer: adapter_params.map(|param| param.element_count()).sum(),
            frozen_format: quantisation.map(|quantisation| quantisation.format),
            ..config.architecture.into()
        })
    }
}

impl ModelDescriptor {
    /// Returns the model's dimensions, if it is a valid transformer.
    pub fn transformer_sizes(&self) -> Option<TransformerSizes> {
        let config: parameters::TransformerConfig = self.parse_parameters(ALGORITHM_NAME).ok()?;
        config.architecture.validate().ok().map(Into::into)
    }
}

/// The algorithm `transformer`.
pub(crate) struct Transformer;

impl Algorithm for Transformer {
    fn schema(&self) -> AlgorithmSchema {
        settings::schema()
    }

    fn inherit_hyperparameters(
        &self,
        model: &ModelDescriptor,
        hyperparameters: &mut BTreeMap<String, HyperparameterValue>,
    ) -> Result<(), AlgorithmError> {
        tuning::inherit_hyperparameters(model, hyperparameters)
    }

    fn can_stream(&self, channel: &str) -> bool {
        channel != BASE_CHANNEL
    }

    fn needs_streaming(
        &self,
        _spec: &JobSpec,
        channel: &str,
        stream: &Arc<dyn StreamedFiles>,
        is_single_file: bool,
    ) -> Result<bool, DataError> {
        data::needs_streaming(channel, stream, is_single_file)
    }

    fn open(
        &self,
        spec: &JobSpec,
        channels: &LocalChannels,
    ) -> Result<TrainingTask, AlgorithmError> {
        let base_folder = channels.paths.get(BASE_CHANNEL);
        let base_stream = channels.streams.get(BASE_CHANNEL);
        let base = base_folder.map(|folder| BaseModel::open(folder, base_stream)).transpose()?;
        let setup = match &base {
            Some(base) => TransformerSetup::from_base_model(spec, &base.descriptor)?,
            None => TransformerSetup::from_spec(spec)?,
        };
        let TransformerSetup {
            mut parameters,
            tokenizer,
            sequence_length,
            dropout,
            validation_fraction,
        } = setup;
        let architecture = parameters.architecture;

        let lora = LoraTraining::from_hyperparameters(&spec.hyperparameters, &parameters)?;
        let training_scope =
            lora.as_ref().map_or("all weights".into(), |lora| lora.describe(&parameters));
        if let Some(lora) = &lora {
            lora.add_to(&mut parameters, base.as_ref())?;
        }

        let ranks = spec.parallel.tensor.get() as usize;
        lora.as_ref()
            .map_or(architecture.into(), |lora| lora.sizes(architecture))
            .check_tensor_parallel(ranks)
            .map_err(|error| AlgorithmError::Hyperparameters(error.to_string()))?;

        // With the `joined` layout, documents are simply concatenated. Jobs created before
        // `text_layout` existed keep that layout, so that their training data still matches their
        // checkpoints.
        let joins_plain_text =
            read_hyperparameter::<Option<String>>(spec, "text_layout")?.as_deref() != Some("model");
        let end_token = read_hyperparameter::<Option<String>>(spec, "end_token")?;
        let has_new_end_token = end_token::apply(
            end_token.as_deref().unwrap_or_default(),
            &tokenizer,
            &mut parameters,
        )?;
        // A job from before `end_token` existed must resume, even if its documents run together.
        let needs_separator = end_token.is_some() && base.is_none() && !joins_plain_text;
        // A model without special tokens was trained on joined text.
        let uses_special_tokens = (has_new_end_token || !joins_plain_text)
            && tokenizer.json().is_some()
            && (parameters.adds_start_token || !parameters.end_tokens.is_empty());
        if !uses_special_tokens || parameters.end_tokens.is_empty() {
            parameters.add_end_token(tokenizer.end_of_text());
        }

        let template = parameters.compile_chat_template(&tokenizer, RenderPurpose::Training);
        let render = template.map(|template| {
            move |conversation: &Conversation, scope| match scope {
                RenderScope::Whole => template.render(conversation),
                RenderScope::First(count) => template.render_prefix(conversation, count, false),
                RenderScope::Prompt(count) => template.render_prefix(conversation, count, true),
            }
        });
        let special_tokens =
            SpecialTokens { start: parameters.prompt_start_token(), ends: &parameters.end_tokens };
        let token_names = parameters.special_token_names(&tokenizer);
        let render_key = serde_json::json!([parameters.chat_template, token_names]).to_string();
        // A stored job without `data_files` began with all files, and must resume on them.
        let data_files = read_hyperparameter::<Option<String>>(spec, "data_files")?;
        let text_column = read_hyperparameter::<Option<String>>(spec, "text_column")?;
        let layout = TextLayout {
            texts_only: joins_plain_text,
            reads_all_files: data_files.as_deref() != Some("dataset"),
            text_column: text_column.as_deref().filter(|name| !name.is_empty()),
            special_tokens: uses_special_tokens.then_some(special_tokens),
            render: render.as_ref().map(|render| render as ChatRenderer<'_>),
            render_key: &render_key,
            tuning: examples::fine_tuning_options(
                spec,
                &tokenizer,
                special_tokens,
                architecture.sequence_length,
            )?,
        };

        let open_channel = |channel: Channel<'_>| {
            let data =
                open_text(&channel, sequence_length, architecture.vocabulary, &tokenizer, layout)?;
            check_tokenizer(channel.name, &data, &tokenizer)?;
            if needs_separator {
                end_token::check_separated(channel.name, &data.report().warnings)?;
            }
            Ok::<_, DataError>(data)
        };
        let train = open_channel(Channel::require(spec, channels, "train")?)?;
        let split = |data: TokenDataset| data.split(validation_fraction);
        let mut datasets = JobDatasets::open(spec, channels, train, open_channel, split)?;
        if datasets.train.len() > 1 && datasets.train.iter().any(Dataset::is_packed) {
            return Err(AlgorithmError::Hyperparameters(
                "channels with a `weight` cannot be mixed as whole conversations or completions: \
                 put their files into one channel, or set hyperparameters.loss_on = \"windows\""
                    .into(),
            ));
        }
        let sample_count = datasets.train.iter().map(Dataset::len).sum();
        let train = &mut datasets.train[0];

        if base.is_some() {
            train.note(format!("the job trains {training_scope}"));
            tuning::small_dataset_warnings(spec, sample_count)?
                .into_iter()
                .for_each(|warning| train.warn(warning));
        }
        if let Some(base) = base.as_ref().filter(|_| lora.is_some()) {
            let warnings =
                untrained_tokens::untrained_token_warnings(&parameters, base, &tokenizer, train)?;
            warnings.into_iter().for_each(|warning| train.warn(warning));
        }

        unlearnable::check(spec, &datasets.train)?;

        let response_end = layout.tuning.filter(|_| datasets.train[0].is_packed());
        let response_end = response_end.and_then(|it| it.special_tokens.ends.first().copied());
        let separator = datasets.train.iter().find_map(TokenDataset::separator_token);
        parameters.add_end_token(separator.or(response_end).filter(|_| !joins_plain_text));

        let (train, validation) = datasets.mix(spec);
        Ok(TrainingTask::Network(NetworkProblem {
            model: match &lora {
                Some(lora) => lora.build_model(architecture, dropout),
                None => architecture.build_model(dropout),
            },
            train,
            validation,
            descriptor: ModelDescriptor {
                // A LoRA job leaves the base weights unchanged, so the reference to their Hub
                // repository stays valid.
                source: lora.and(base.as_ref()).and_then(|base| base.descriptor.source.clone()),
                ..ModelDescriptor::new(ALGORITHM_NAME, &parameters)
            },
            base,
            on_load_progress: None,
        }))
    }

    fn transformer_sizes(
        &self,
        spec: &JobSpec,
    ) -> Result<Option<TransformerSizes>, AlgorithmError> {
        let parameters = TransformerSetup::from_spec(spec)?.parameters;
        let lora = LoraTraining::from_hyperparameters(&spec.hyperparameters, &parameters)?;
        let architecture = parameters.architecture;
        Ok(Some(lora.map_or(architecture.into(), |lora| lora.sizes(architecture))))
    }

    fn predictor(
        &self,
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
        device: &Device,
    ) -> Result<Box<dyn Predictor>, AlgorithmError> {
        Ok(Box::new(TextGenerator::load(descriptor, weights, device)?))
    }

    fn export(
        &self,
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
    ) -> Result<ExportedModel, AlgorithmError> {
        export::export(descriptor, weights)
    }
}

/// Builds the blocks of a resolved `transformer` job, without reading its data or any weights.
///
/// # Errors
/// If the hyperparameters are inconsistent.
pub fn build_transformer(spec: &JobSpec) -> Result<Model, AlgorithmError> {
    let TransformerSetup { parameters, dropout, .. } = TransformerSetup::from_spec(spec)?;
    Ok(match LoraTraining::from_hyperparameters(&spec.hyperparameters, &parameters)? {
        Some(lora) => lora.build_model(parameters.architecture, dropout),
        None => parameters.architecture.build_model(dropout),
    })
}

/// Rejects a pre-tokenized dataset that was built with a different tokenizer, in which the same IDs
/// would mean different text.
fn check_tokenizer(
    channel: &str,
    data: &TokenDataset,
    expected: &TextTokenizer,
) -> Result<(), DataError> {
    let actual = data.tokenizer();
    if actual.map_or(expected.json().is_none(), |json| expected.encodes_like(json)) {
        return Ok(());
    }

    let describe_tokenizer = |json: Option<&[u8]>| match json {
        Some(json) => format!("tokenizer.json {}", &blake3::hash(json).to_hex()[..12]),
        None => "bytes".to_owned(),
    };
    Err(DataError::Mismatch(format!(
        "channel `{channel}`: its tokens are {}, but the job's are {}: set \
         hyperparameters.tokenizer to the file the pack was created with (unset for bytes), or \
         pack the text again with it",
        describe_tokenizer(actual),
        describe_tokenizer(expected.json().map(str::as_bytes))
    )))
}
