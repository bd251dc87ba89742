//! A language model's configuration, as stored in `model.json`.

use std::collections::{BTreeMap, BTreeSet};

use data::TextTokenizer;
use serde::{Deserialize, Serialize};

use super::adapter::LoraConfig;
use super::architecture::Architecture;
use super::chat::{ChatTemplate, RenderPurpose};
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::sampling_options::SamplingOptions;

/// The value of `algorithm` in job.toml.
pub(super) const ALGORITHM_NAME: &str = "transformer";

/// The `parameters` section of `model.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TransformerConfig {
    pub(super) architecture: Architecture,
    /// The contents of `tokenizer.json`, or `None` for a byte-level model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) tokenizer: Option<String>,
    /// The Jinja template that turns a conversation into a prompt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) chat_template: Option<String>,
    /// The separate template for conversations with tools, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) tool_template: Option<String>,
    /// The token that begins a text; templates call it `bos_token`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) start_token: Option<u32>,
    /// Whether `start_token` is prepended to every prompt.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "has_start")]
    pub(super) adds_start_token: bool,
    /// The tokens that end generation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) end_tokens: Vec<u32>,
    /// The token that other frameworks use to pad batches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pad_token: Option<u32>,
    /// The special tokens by their names in the tokenizer config, such as `unk_token`. Empty if
    /// there are none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) named_tokens: BTreeMap<String, String>,
    /// The default temperature for requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) temperature: Option<f32>,
    /// The default `top_k` for requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) top_k: Option<u32>,
    /// The default penalties and nucleus sampling settings for requests.
    #[serde(default, skip_serializing_if = "SamplingOptions::is_empty")]
    #[serde(rename = "shaping")]
    pub(super) sampling_options: SamplingOptions,
    /// Whether the model was originally trained in another framework.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_imported: bool,
    /// The model's adapters by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) adapters: BTreeMap<String, LoraConfig>,
    /// The adapter for requests that do not select one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) default_adapter: Option<String>,
    /// The names of adapters that existed in earlier versions of this model. A request for a
    /// removed adapter must fail, rather than be served by a different one.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) removed_adapters: BTreeSet<String>,
}

impl TransformerConfig {
    /// Creates the configuration for a model without special tokens.
    pub(super) fn new(architecture: Architecture, tokenizer: &TextTokenizer) -> Self {
        Self {
            architecture,
            tokenizer: tokenizer.json().map(str::to_owned),
            chat_template: None,
            tool_template: None,
            start_token: None,
            adds_start_token: false,
            end_tokens: Vec::new(),
            pad_token: None,
            named_tokens: BTreeMap::new(),
            temperature: None,
            top_k: None,
            sampling_options: SamplingOptions::default(),
            is_imported: false,
            adapters: BTreeMap::new(),
            default_adapter: None,
            removed_adapters: BTreeSet::new(),
        }
    }

    /// Returns the token prepended to every text prompt, if any.
    pub(super) fn prompt_start_token(&self) -> Option<u32> {
        self.start_token.filter(|_| self.adds_start_token)
    }

    /// Makes generation stop at this token, too.
    pub(super) fn add_end_token(&mut self, token: Option<u32>) {
        let new_token = token.filter(|token| !self.end_tokens.contains(token));
        self.end_tokens.extend(new_token);
    }

    /// Returns the special tokens, keyed by the names that templates and `transformers` use.
    pub(super) fn special_token_names(
        &self,
        tokenizer: &TextTokenizer,
    ) -> BTreeMap<String, String> {
        let mut names = self.named_tokens.clone();
        let end_token = self.end_tokens.first().copied();
        for (name, id) in [("bos_token", self.start_token), ("eos_token", end_token)] {
            let token = id.and_then(|id| tokenizer.id_to_token(id));
            names.entry(name.into()).or_insert(token.unwrap_or_default());
        }
        names
    }

    /// Compiles the chat template, if the model has one.
    pub(super) fn compile_chat_template(
        &self,
        tokenizer: &TextTokenizer,
        purpose: RenderPurpose,
    ) -> Option<ChatTemplate> {
        let compile = |source: &String| {
            ChatTemplate::new(source, self.special_token_names(tokenizer), purpose)
        };
        Some(
            compile(self.chat_template.as_ref()?)
                .with_tool_template(self.tool_template.as_ref().map(compile)),
        )
    }

    /// Returns the special token with which the template ends an assistant turn. Config files often
    /// omit it.
    fn end_of_turn(&self, tokenizer: &TextTokenizer) -> Option<u32> {
        let suffix =
            self.compile_chat_template(tokenizer, RenderPurpose::Training)?.assistant_suffix()?;
        let suffix = suffix.trim_start();
        let tokens =
            tokenizer.added_tokens().into_iter().filter(|token| suffix.starts_with(token.as_str()));
        tokenizer
            .token_to_id(&tokens.max_by_key(String::len)?)
            .filter(|&id| tokenizer.is_special(id))
    }

    /// Reads and checks `model.json`.
    pub(super) fn from_descriptor(
        descriptor: &ModelDescriptor,
    ) -> Result<(Self, TextTokenizer), AlgorithmError> {
        let mut parameters: Self = descriptor.parse_parameters(ALGORITHM_NAME)?;
        let architecture = parameters.architecture;
        architecture.validate().map_err(AlgorithmError::descriptor)?;
        parameters.check_adapters().map_err(AlgorithmError::descriptor)?;

        let tokenizer = match &parameters.tokenizer {
            None => TextTokenizer::byte_level(),
            Some(json) => TextTokenizer::from_json(json).map_err(AlgorithmError::descriptor)?,
        };
        let tokenizer_size = tokenizer.vocabulary_size();
        let model_vocabulary = architecture.vocabulary;
        if model_vocabulary < tokenizer_size {
            return Err(AlgorithmError::descriptor(format!(
                "vocabulary {model_vocabulary} is less than the tokenizer's {tokenizer_size}"
            )));
        }

        // Drop out-of-range token IDs. Small models often keep the default IDs of their
        // `transformers` class, which lie outside their vocabulary.
        let exists = |token: &u32| (*token as usize) < tokenizer_size;
        parameters.end_tokens.retain(exists);
        parameters.pad_token = parameters.pad_token.filter(exists);
        parameters.start_token = parameters.start_token.filter(exists);
        parameters.add_end_token(parameters.end_of_turn(&tokenizer));
        Ok((parameters, tokenizer))
    }
}
