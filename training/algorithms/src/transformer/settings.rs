//! The transformer's schema, and a job's hyperparameters as sizes.

use std::collections::BTreeMap;

use api_job::JobSpec;
use api_job::schema::{AlgorithmSchema, ChannelSchema};
use serde::{Deserialize, Serialize};

use crate::algorithm::ModelDescriptor;
use crate::base::BASE_CHANNEL;
use crate::error::AlgorithmError;
use crate::schema::{
    boolean, channels, choice, classification_metrics, float, integer, optimizer_hyperparameters,
    setting, text, validation_fraction,
};
use crate::shaping::Shaping;
use crate::transformer::adapter::Adapter;
use crate::transformer::architecture::Architecture;
use crate::transformer::chat::{ChatTemplate, Purpose};
use crate::transformer::family::{Family, Llama};
use crate::transformer::lora;
use crate::transformer::tuning::adopt;
use data::{TextTokenizer, open_tokenizer};

/// The value of `algorithm` in job.toml.
pub(super) const NAME: &str = "transformer";
/// Largest vocabulary: larger than that of every published tokenizer, and its table still fits into
/// the memory of a laptop.
const VOCABULARY_MAX: i64 = 1 << 20;

/// The schema.
pub(super) fn schema() -> AlgorithmSchema {
    let mut hyperparameters = vec![
        integer("layers", 4, (1, Architecture::LAYERS_MAX as i64), "Transformer layers."),
        integer("width", 128, (1, 65_536), "Features per position; a multiple of heads."),
        integer("heads", 4, (1, 1024), "Attention heads per layer."),
        integer("sequence_length", 128, (2, 1 << 20), "Tokens of context."),
        float("dropout", 0.0, (0.0, 0.9), false, "Share of activations dropped in training."),
        integer(
            "vocabulary",
            0,
            (0, VOCABULARY_MAX),
            "Different tokens; 0: 256 for bytes, else the tokenizer's number.",
        ),
        choice(
            "family",
            &["gpt2", "llama", "qwen3"],
            "gpt2: layer norms, learned positions, GELU, biases; llama: RMS norms, rotary positions, \
             SwiGLU, no biases; qwen3: llama with RMS norms of the queries and keys.",
        ),
        integer(
            "key_value_heads",
            0,
            (0, 1024),
            "llama and qwen3: heads of keys and values, a divisor of heads; 0: as many as heads.",
        ),
        integer(
            "head_size",
            0,
            (0, Architecture::HEAD_SIZE_MAX as i64),
            "llama and qwen3: features of each attention head; 0: width / heads.",
        ),
        integer(
            "mlp_width",
            0,
            (0, 1 << 20),
            "Features inside the perceptron; 0: 4 · width, with llama 8/3 · width.",
        ),
        boolean("tied", false, "Whether the token embeddings are also the weights of the output."),
        text("tokenizer", "", "Path of a tokenizer.json; empty: every byte is a token."),
        choice(
            "text_layout",
            &["model", "joined"],
            "model: texts begin and end as the model expects, and its chat template renders \
             conversations; joined: texts are only joined, and conversations are plain text.",
        ),
        choice(
            "loss_on",
            &["answers", "all", "windows"],
            "For conversations and completions. answers: whole examples, and the loss counts only \
             their answers; all: it counts all their tokens; windows: they are joined and cut like texts.",
        ),
        integer(
            "example_length",
            0,
            (0, 1 << 20),
            "Most tokens of a conversation, or of a prompt with its completion; 0: sequence_length. \
             A job that starts from a model has at least 2048, as far as the model's context allows.",
        ),
        validation_fraction(),
    ];
    hyperparameters.extend(lora::hyperparameters());
    hyperparameters.extend(optimizer_hyperparameters());
    let mut channels = channels(
        &["application/x-cohort-tokens", "text/plain"],
        "A pack made by `cluster data pack`, or text files.",
    );
    channels.push(ChannelSchema {
        name: BASE_CHANNEL.into(),
        required: false,
        content_types: vec!["application/x-cohort-model".into()],
        description: "The model that training starts from; `[model] from` sets it.".into(),
    });
    AlgorithmSchema {
        name: NAME.into(),
        engine: api_job::schema::Engine::Network,
        description:
            "A decoder-only language model (the architecture of GPT-2 or Llama), byte-level or \
                      with a tokenizer.json."
                .into(),
        hyperparameters,
        channels,
        metrics: classification_metrics("token"),
        request_types: vec![
            "application/json".into(),
            "application/jsonlines".into(),
            "text/plain".into(),
        ],
    }
}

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
}

/// A job's hyperparameters, checked against each other.
pub(super) struct Setup {
    /// Of the model that the job makes.
    pub(super) parameters: Parameters,
    /// Tokens of a training sample, at most those of the model's context.
    pub(super) sequence_length: usize,
    pub(super) dropout: f32,
    pub(super) validation_fraction: f32,
    /// What turns text into the job's tokens.
    pub(super) tokenizer: TextTokenizer,
}

impl Setup {
    pub(super) fn read(spec: &JobSpec) -> Result<Self, AlgorithmError> {
        let path: String = setting(spec, "tokenizer")?;
        let tokenizer = match path.as_str() {
            "" => TextTokenizer::bytes(),
            path => open_tokenizer(path.as_ref())?,
        };
        let least = tokenizer.vocabulary();
        let vocabulary = match setting::<usize>(spec, "vocabulary")? {
            0 => least,
            given if given >= least => given,
            given => {
                let origin = if path.is_empty() { "bytes" } else { &path };
                return Err(AlgorithmError::Hyperparameters(format!(
                    "vocabulary = {given} is less than the {least} tokens of `{origin}`: leave it 0"
                )));
            }
        };
        let (width, heads): (usize, usize) = (setting(spec, "width")?, setting(spec, "heads")?);
        let head_size = setting::<Option<usize>>(spec, "head_size")?;
        let architecture = Architecture {
            layers: setting(spec, "layers")?,
            width,
            heads,
            head_size: head_size.filter(|size| size * heads != width).unwrap_or(0),
            sequence_length: setting(spec, "sequence_length")?,
            vocabulary,
            key_value_heads: setting(spec, "key_value_heads")?,
            mlp_width: setting(spec, "mlp_width")?,
            tied: setting(spec, "tied")?,
            family: match setting::<String>(spec, "family")?.as_str() {
                "llama" => Family::Llama(Llama::default()),
                "qwen3" => Family::Llama(Llama { qk_norm: true, ..Llama::default() }),
                _ => Family::Gpt2,
            },
        };
        architecture.checked().map_err(AlgorithmError::Hyperparameters)?;
        Ok(Self {
            sequence_length: architecture.sequence_length,
            parameters: Parameters::new(architecture, &tokenizer),
            dropout: setting(spec, "dropout")?,
            validation_fraction: setting(spec, "validation_fraction")?,
            tokenizer,
        })
    }

    /// The setup of a job that starts from a model.
    pub(super) fn of_model(
        spec: &JobSpec,
        model: &ModelDescriptor,
    ) -> Result<Self, AlgorithmError> {
        // The folder may hold another model than when the job was submitted.
        adopt(model, &mut spec.hyperparameters.clone())?;
        let (parameters, tokenizer) = Parameters::read(model)?;
        Ok(Self {
            parameters,
            sequence_length: setting(spec, "sequence_length")?,
            dropout: setting(spec, "dropout")?,
            validation_fraction: setting(spec, "validation_fraction")?,
            tokenizer,
        })
    }
}

impl Parameters {
    /// Of a model without special tokens.
    pub(super) fn new(architecture: Architecture, tokenizer: &TextTokenizer) -> Self {
        Self {
            architecture,
            tokenizer: tokenizer.json().map(str::to_owned),
            chat_template: None,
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
        Some(ChatTemplate::new(self.chat_template.as_ref()?, self.names(tokenizer), purpose))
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
