//! The transformer's schema, and a job's hyperparameters as sizes.

use api_job::JobSpec;
use api_job::schema::{AlgorithmSchema, ChannelSchema};

use crate::base::BASE_CHANNEL;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::schema::{
    boolean, channels, choice, classification_metrics, float, integer, optimizer_hyperparameters,
    setting, text, validation_fraction,
};
use crate::transformer::architecture::Architecture;
use crate::transformer::family::{Family, Llama};
use crate::transformer::lora;
use crate::transformer::parameters::{NAME, Parameters};
use crate::transformer::tuning::adopt;
use data::{TextTokenizer, open_tokenizer};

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
