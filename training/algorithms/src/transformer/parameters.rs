//! What `model.json` says of a language model.

use std::collections::{BTreeMap, BTreeSet};

use data::TextTokenizer;
use serde::{Deserialize, Serialize};

use super::adapter::Adapter;
use super::architecture::Architecture;
use super::chat::{ChatTemplate, Purpose};
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::shaping::Shaping;

/// The value of `algorithm` in job.toml.
pub(super) const NAME: &str = "transformer";

/// What `model.json` holds under `parameters`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Parameters {
    pub(super) architecture: Architecture,
    /// The text of the tokenizer.json; absent: bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) tokenizer: Option<String>,
    /// The Jinja template that makes a prompt of a conversation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) chat_template: Option<String>,
    /// The one for conversations with tools, if that is another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) tool_template: Option<String>,
    /// The token that begins a text; templates call it `bos_token`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) start_token: Option<u32>,
    /// Whether every prompt begins with it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_start: bool,
    /// Tokens after which there is nothing more to say.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) end_tokens: Vec<u32>,
    /// The token with which other software fills up a batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pad_token: Option<u32>,
    /// The special tokens as the tokenizer's settings name them, such as `unk_token`; empty: it has none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) named_tokens: BTreeMap<String, String>,
    /// For requests without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) temperature: Option<f32>,
    /// For requests without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) top_k: Option<u32>,
    /// For requests without them.
    #[serde(default, skip_serializing_if = "Shaping::is_empty")]
    pub(super) shaping: Shaping,
    /// Whether other software has trained it first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_imported: bool,
    /// Its adapters by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) adapters: BTreeMap<String, Adapter>,
    /// The one for requests that name none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) default_adapter: Option<String>,
    /// Names of adapters that earlier versions had. A request with one must not get the answer of another adapter.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) removed_adapters: BTreeSet<String>,
}

impl Parameters {
    /// Of a model without special tokens.
    pub(super) fn new(architecture: Architecture, tokenizer: &TextTokenizer) -> Self {
        Self {
            architecture,
            tokenizer: tokenizer.json().map(str::to_owned),
            chat_template: None,
            tool_template: None,
            start_token: None,
            has_start: false,
            end_tokens: Vec::new(),
            pad_token: None,
            named_tokens: BTreeMap::new(),
            temperature: None,
            top_k: None,
            shaping: Shaping::default(),
            is_imported: false,
            adapters: BTreeMap::new(),
            default_adapter: None,
            removed_adapters: BTreeSet::new(),
        }
    }

    /// The token before every prompt that is a text.
    pub(super) fn start(&self) -> Option<u32> {
        self.start_token.filter(|_| self.has_start)
    }

    /// Makes generation stop at this token, too.
    pub(super) fn stop_at(&mut self, token: Option<u32>) {
        let new = token.filter(|token| !self.end_tokens.contains(token));
        self.end_tokens.extend(new);
    }

    /// The special tokens by the names that templates and `transformers` have for them.
    pub(super) fn names(&self, tokenizer: &TextTokenizer) -> BTreeMap<String, String> {
        let mut names = self.named_tokens.clone();
        let end = self.end_tokens.first().copied();
        for (name, id) in [("bos_token", self.start_token), ("eos_token", end)] {
            let token = id.and_then(|id| tokenizer.token(id));
            names.entry(name.into()).or_insert(token.unwrap_or_default());
        }
        names
    }

    /// Its chat template, if it has one.
    pub(super) fn chat(&self, tokenizer: &TextTokenizer, purpose: Purpose) -> Option<ChatTemplate> {
        let read = |source: &String| ChatTemplate::new(source, self.names(tokenizer), purpose);
        Some(read(self.chat_template.as_ref()?).with_tools(self.tool_template.as_ref().map(read)))
    }

    /// The special token with which the template ends an answer. Often no setting names it.
    fn end_of_turn(&self, tokenizer: &TextTokenizer) -> Option<u32> {
        let after = self.chat(tokenizer, Purpose::Training)?.after_answer()?;
        let after = after.trim_start();
        let tokens =
            tokenizer.added().into_iter().filter(|token| after.starts_with(token.as_str()));
        tokenizer.id(&tokens.max_by_key(String::len)?).filter(|&id| tokenizer.is_special(id))
    }

    /// Reads and checks `model.json`.
    pub(super) fn read(
        descriptor: &ModelDescriptor,
    ) -> Result<(Self, TextTokenizer), AlgorithmError> {
        let mut parameters: Self = descriptor.read(NAME)?;
        let architecture = parameters.architecture;
        architecture.checked().map_err(AlgorithmError::descriptor)?;
        parameters.check_adapters().map_err(AlgorithmError::descriptor)?;
        let tokenizer = match &parameters.tokenizer {
            None => TextTokenizer::bytes(),
            Some(json) => TextTokenizer::from_json(json).map_err(AlgorithmError::descriptor)?,
        };
        let (least, given) = (tokenizer.vocabulary(), architecture.vocabulary);
        if given < least {
            return Err(AlgorithmError::descriptor(format!(
                "vocabulary {given} is less than the tokenizer's {least}"
            )));
        }
        // Small models often keep the default of their class, which is no token of theirs.
        let exists = |token: &u32| (*token as usize) < least;
        parameters.end_tokens.retain(exists);
        parameters.pad_token = parameters.pad_token.filter(exists);
        parameters.start_token = parameters.start_token.filter(exists);
        parameters.stop_at(parameters.end_of_turn(&tokenizer));
        Ok((parameters, tokenizer))
    }
}
