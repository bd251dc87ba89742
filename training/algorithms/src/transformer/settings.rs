//! Defines the transformer's hyperparameter schema and parses a job's hyperparameters.

use api_job::JobSpec;
use api_job::job::BASE_CHANNEL;
use api_job::schema::{AlgorithmSchema, ChannelSchema};

use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::schema::{
    boolean, choice, classification_metrics, float, integer, optimizer_hyperparameters,
    read_hyperparameter, text, train_and_validation_channels, validation_fraction,
};
use crate::transformer::architecture::Architecture;
use crate::transformer::family::{Llama, ModelFamily};
use crate::transformer::lora;
use crate::transformer::parameters::{ALGORITHM_NAME, TransformerConfig};
use crate::transformer::tuning::inherit_hyperparameters;
use data::{TextTokenizer, open_tokenizer};

/// Larger than the vocabulary of any published tokenizer, yet the embedding table still fits in a
/// laptop's memory.
const MAX_VOCABULARY_SIZE: i64 = 1 << 20;

/// Returns the transformer's hyperparameters, channels and metrics.
pub(super) fn schema() -> AlgorithmSchema {
    let mut hyperparameters = vec![
        integer("layers", 4, (1, Architecture::MAX_LAYERS as i64), "Transformer layers."),
        integer("width", 128, (1, 65_536), "Hidden size; a multiple of heads."),
        integer("heads", 4, (1, 1024), "Attention heads per layer."),
        integer("sequence_length", 128, (2, 1 << 20), "Context length in tokens."),
        float("dropout", 0.0, (0.0, 0.9), false, "Dropout probability during training."),
        integer(
            "vocabulary",
            0,
            (0, MAX_VOCABULARY_SIZE),
            "Vocabulary size; 0: 256 for bytes, else the tokenizer's size.",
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
            "llama and qwen3: key-value heads, a divisor of heads; 0: same as heads.",
        ),
        integer(
            "head_size",
            0,
            (0, Architecture::MAX_HEAD_SIZE as i64),
            "llama and qwen3: dimension of each attention head; 0: width / heads.",
        ),
        integer(
            "mlp_width",
            0,
            (0, 1 << 20),
            "Hidden size of the MLP; 0: 4 · width, with llama 8/3 · width.",
        ),
        boolean(
            "tied",
            false,
            "Whether the output layer shares its weights with the token embeddings.",
        ),
        text("tokenizer", "", "Path of a tokenizer.json; empty: every byte is a token."),
        text(
            "end_token",
            "",
            "The token that ends a text; empty: eos_token in the tokenizer_config.json next to the \
             tokenizer, else a usual one such as <|endoftext|>.",
        ),
        choice(
            "data_files",
            &["dataset", "all"],
            "dataset: a folder's data files of the channel's split, with rows recognised by their \
             content; all: the files of all splits, in the format that their names suggest.",
        ),
        text("text_column", "", "Key or column that holds each row's text; empty: detected."),
        choice(
            "text_layout",
            &["model", "joined"],
            "model: texts begin and end as the model expects, and its chat template renders \
             conversations; joined: texts are only joined, and conversations are plain text.",
        ),
        choice(
            "loss_on",
            &["answers", "all", "windows"],
            "For conversations and completions. answers: whole examples, and the loss covers only \
             the responses; all: the loss covers all tokens; windows: examples are concatenated \
             and split like plain text.",
        ),
        integer(
            "example_length",
            0,
            (0, 1 << 20),
            "Maximum tokens in a conversation, or in a prompt with its completion; 0: \
             sequence_length. A job that starts from a model uses at least 2048, if the model's \
             context allows.",
        ),
        choice(
            "unlearnable_data",
            &["refuse", "allow"],
            "For data that the model would not learn, such as reasoning that its chat template \
             drops. refuse: the job fails before it trains; allow: it only warns.",
        ),
        validation_fraction(),
    ];
    hyperparameters.extend(lora::hyperparameters());
    hyperparameters.extend(optimizer_hyperparameters());

    let mut channels = train_and_validation_channels(
        &["application/x-cohort-tokens", "text/plain"],
        "Text files, packs created by `cluster data pack`, or a folder of Megatron's .bin and .idx files.",
    );
    channels.push(ChannelSchema {
        name: BASE_CHANNEL.into(),
        required: false,
        content_types: vec!["application/x-cohort-model".into()],
        description: "The model that training starts from; `[model] from` sets it.".into(),
    });

    AlgorithmSchema {
        name: ALGORITHM_NAME.into(),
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

/// A job's hyperparameters, validated for consistency.
pub(super) struct TransformerSetup {
    /// Describes the model that the job produces.
    pub(super) parameters: TransformerConfig,
    /// Tokens per training sample, at most the model's context length.
    pub(super) sequence_length: usize,
    pub(super) dropout: f32,
    pub(super) validation_fraction: f32,
    pub(super) tokenizer: TextTokenizer,
}

impl TransformerSetup {
    pub(super) fn from_spec(spec: &JobSpec) -> Result<Self, AlgorithmError> {
        let path: String = read_hyperparameter(spec, "tokenizer")?;
        let tokenizer = match path.as_str() {
            "" => TextTokenizer::byte_level(),
            path => open_tokenizer(path.as_ref())?,
        };

        let tokenizer_size = tokenizer.vocabulary_size();
        let vocabulary = match read_hyperparameter::<usize>(spec, "vocabulary")? {
            0 => tokenizer_size,
            requested if requested >= tokenizer_size => requested,
            requested => {
                let tokenizer_name = if path.is_empty() { "bytes" } else { &path };
                return Err(AlgorithmError::Hyperparameters(format!(
                    "vocabulary = {requested} is less than the {tokenizer_size} tokens of `{tokenizer_name}`: set it to 0"
                )));
            }
        };

        let width: usize = read_hyperparameter(spec, "width")?;
        let heads: usize = read_hyperparameter(spec, "heads")?;
        let head_size = read_hyperparameter::<Option<usize>>(spec, "head_size")?;
        let architecture = Architecture {
            layers: read_hyperparameter(spec, "layers")?,
            width,
            heads,
            // 0 stands for the default, `width / heads`.
            head_size: head_size.filter(|size| size * heads != width).unwrap_or(0),
            sequence_length: read_hyperparameter(spec, "sequence_length")?,
            vocabulary,
            key_value_heads: read_hyperparameter(spec, "key_value_heads")?,
            mlp_width: read_hyperparameter(spec, "mlp_width")?,
            tied: read_hyperparameter(spec, "tied")?,
            family: match read_hyperparameter::<String>(spec, "family")?.as_str() {
                "llama" => ModelFamily::Llama(Llama::default()),
                "qwen3" => ModelFamily::Llama(Llama { qk_norm: true, ..Llama::default() }),
                _ => ModelFamily::Gpt2,
            },
        };
        architecture.validate().map_err(AlgorithmError::Hyperparameters)?;

        Ok(Self {
            sequence_length: architecture.sequence_length,
            parameters: TransformerConfig::new(architecture, &tokenizer),
            dropout: read_hyperparameter(spec, "dropout")?,
            validation_fraction: read_hyperparameter(spec, "validation_fraction")?,
            tokenizer,
        })
    }

    /// Builds the config of a job that fine-tunes `model`.
    pub(super) fn from_base_model(
        spec: &JobSpec,
        model: &ModelDescriptor,
    ) -> Result<Self, AlgorithmError> {
        // Validate again, because the model in the folder may have changed since the job was
        // submitted.
        inherit_hyperparameters(model, &mut spec.hyperparameters.clone())?;

        let (parameters, tokenizer) = TransformerConfig::from_descriptor(model)?;
        Ok(Self {
            parameters,
            sequence_length: read_hyperparameter(spec, "sequence_length")?,
            dropout: read_hyperparameter(spec, "dropout")?,
            validation_fraction: read_hyperparameter(spec, "validation_fraction")?,
            tokenizer,
        })
    }
}
