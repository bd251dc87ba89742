//! The transformer's schema, and a job's hyperparameters as sizes.

use api::JobSpec;
use api::schema::{AlgorithmSchema, ChannelSchema};
use serde::{Deserialize, Serialize};

use crate::algorithm::ModelDescriptor;
use crate::base::BASE_CHANNEL;
use crate::error::AlgorithmError;
use crate::schema::{
    boolean, channels, choice, classification_metrics, float, integer, optimizer_hyperparameters,
    setting, text, validation_fraction,
};
use crate::transformer::architecture::Architecture;
use crate::transformer::family::{Family, Llama};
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
            &["gpt2", "llama"],
            "gpt2: layer norms, learned positions, GELU, biases; llama: RMS norms, rotary positions, \
             SwiGLU, no biases.",
        ),
        integer(
            "key_value_heads",
            0,
            (0, 1024),
            "llama: heads of keys and values, a divisor of heads; 0: as many as heads.",
        ),
        integer(
            "mlp_width",
            0,
            (0, 1 << 20),
            "Features inside the perceptron; 0: 4 · width, with llama 8/3 · width.",
        ),
        boolean("tied", false, "Whether the token embeddings are also the weights of the output."),
        text("tokenizer", "", "Path of a tokenizer.json; empty: every byte is a token."),
        validation_fraction(),
    ];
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
}

/// A job's hyperparameters, checked against each other.
pub(super) struct Setup {
    pub(super) architecture: Architecture,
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
        let architecture = Architecture {
            layers: setting(spec, "layers")?,
            width: setting(spec, "width")?,
            heads: setting(spec, "heads")?,
            sequence_length: setting(spec, "sequence_length")?,
            vocabulary,
            key_value_heads: setting(spec, "key_value_heads")?,
            mlp_width: setting(spec, "mlp_width")?,
            tied: setting(spec, "tied")?,
            family: match setting::<String>(spec, "family")?.as_str() {
                "llama" => Family::Llama(Llama::default()),
                _ => Family::Gpt2,
            },
        };
        Ok(Self {
            sequence_length: architecture.sequence_length,
            architecture: architecture.checked().map_err(AlgorithmError::Hyperparameters)?,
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
            architecture: parameters.architecture,
            sequence_length: setting(spec, "sequence_length")?,
            dropout: setting(spec, "dropout")?,
            validation_fraction: setting(spec, "validation_fraction")?,
            tokenizer,
        })
    }

    pub(super) fn descriptor(&self) -> ModelDescriptor {
        let parameters = Parameters {
            architecture: self.architecture,
            tokenizer: self.tokenizer.json().map(str::to_owned),
            chat_template: None,
            start_token: None,
            has_start: false,
            end_tokens: self.tokenizer.end_of_text().into_iter().collect(),
        };
        ModelDescriptor::new(NAME, &parameters)
    }
}

impl Parameters {
    /// Reads and checks `model.json`.
    pub(super) fn read(
        descriptor: &ModelDescriptor,
    ) -> Result<(Self, TextTokenizer), AlgorithmError> {
        let parameters: Self = descriptor.read(NAME)?;
        let architecture = parameters.architecture;
        architecture.checked().map_err(AlgorithmError::descriptor)?;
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
        Ok((parameters, tokenizer))
    }
}
