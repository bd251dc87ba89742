//! Converts `transformers` language models to Cohort's `transformer` algorithm.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::ops::Range;

use inference::{Matrix, WeightFormat};
use serde_json::{Value, json};

use super::architecture::Architecture;
use super::family::{Llama, ModelFamily, RopeScaling};
use super::layout::transformers_layout;
use super::parameters::{ALGORITHM_NAME, TransformerConfig};
use super::special_tokens::resolve_special_tokens;
use crate::block::ParamSpec;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::row_blocks;
use crate::import::{ExternalModel, ExternalTensors};
use crate::parameters::ParamTable;
use crate::weights::{BlockSink, MatrixPacking, TensorContent, check_finite, write_blocks};

/// The `model_type` values that [`convert`] supports.
const MODEL_TYPES: [&str; 5] = ["gpt2", "llama", "mistral", "qwen2", "qwen3"];

/// The output layer of a model that is not tied.
const LM_HEAD_TENSOR: &str = "lm_head.weight";
/// The token embeddings, which a tied model also uses as its head.
const TOKEN_EMBEDDING_PARAM: &str = "embedding.tokens.weight";
/// Name suffixes of the buffers that older checkpoints include. They can be derived from the
/// config.
const IGNORED_BUFFER_SUFFIXES: [&str; 3] =
    [".attn.bias", ".attn.masked_bias", ".rotary_emb.inv_freq"];

/// Checks that a `config.json` describes a model that can be imported.
///
/// # Errors
/// Names the unsupported setting.
pub fn check_config(config: &Value) -> Result<(), AlgorithmError> {
    HfConfig(config).architecture()?.validate().map(drop).map_err(AlgorithmError::config)
}

/// Returns whether a `config.json` describes this architecture. Weight tying is ignored, because
/// only the weights determine it.
pub(super) fn matches_architecture(config: &Value, architecture: Architecture) -> bool {
    let parsed_architecture = HfConfig(config).architecture();
    parsed_architecture
        .is_ok_and(|it| Architecture { tied: architecture.tied, ..it } == architecture)
}

/// Writes the weights to `output`, one block after another, and returns the descriptor.
pub(crate) fn convert(
    model: ExternalModel,
    output: &mut dyn Write,
) -> Result<ModelDescriptor, AlgorithmError> {
    let config = HfConfig(&model.config);
    config.check_model_type()?;
    let Some(tokenizer) = &model.tokenizer else {
        return Err(AlgorithmError::model_file(
            "tokenizer.json",
            "is missing, expected the model's tokenizer in this format",
        ));
    };

    let (temperature, top_k) = model.default_sampling()?;
    let mut parameters = TransformerConfig {
        chat_template: model.chat_template.clone(),
        tool_template: model.chat_template.as_ref().and(model.tool_template.clone()),
        temperature,
        top_k,
        sampling_options: model.default_sampling_options()?,
        is_imported: true,
        ..resolve_special_tokens(config.architecture()?, tokenizer, &model)?
    };
    // Validate the configuration before any weights are written.
    TransformerConfig::from_descriptor(&ModelDescriptor::new(ALGORITHM_NAME, &parameters))?;

    let shapes = model.tensors.list().into_iter().collect();
    let mut tensors = SourceTensors { shapes, model: model.tensors, format: model.format };
    if parameters.architecture.tied && tensors.has_untied_head(&parameters.architecture)? {
        parameters.architecture.tied = false;
    }

    let architecture = parameters.architecture;
    let table = ParamTable::from_model(&architecture.build_model(0.0));
    tensors.check_completeness(&architecture, &table)?;

    let specs = table.entries.iter().map(|entry| &entry.spec);
    let packings = specs.map(|spec| Ok((spec, tensors.packing(&architecture, spec)?)));
    let packings = packings.collect::<Result<_, AlgorithmError>>()?;
    write_blocks(None, packings, output, |spec, sink| tensors.convert(&architecture, spec, sink))?;
    Ok(ModelDescriptor::new(ALGORITHM_NAME, &parameters))
}

/// The tensors of the model being imported.
struct SourceTensors {
    shapes: BTreeMap<String, Vec<usize>>,
    model: Box<dyn ExternalTensors>,
    /// The weight format that the user requested.
    format: Option<WeightFormat>,
}

/// A source tensor that is imported as a matrix.
struct SourceMatrix {
    name: String,
    /// `[outputs, inputs]`.
    shape: [usize; 2],
    /// Whether the tensor is `[inputs, outputs]`.
    is_inputs_first: bool,
    /// The format to convert to.
    format: WeightFormat,
}

impl SourceTensors {
    /// Returns whether the output layer differs from the embeddings. If so, `transformers` uses it
    /// regardless of `tie_word_embeddings`.
    fn has_untied_head(&mut self, architecture: &Architecture) -> Result<bool, AlgorithmError> {
        if !self.shapes.contains_key(LM_HEAD_TENSOR) {
            return Ok(false);
        }

        let embedding_names =
            self.source_names(architecture, &architecture.embedding_params()[0])?;
        let shape = &self.shapes[&embedding_names[0]];
        if *shape != self.shapes[LM_HEAD_TENSOR] {
            return Ok(true);
        }

        for rows in row_blocks(shape[0], shape[1]) {
            let embedding = self.model.read_row_range(&embedding_names[0], rows.clone())?;
            let head = self.model.read_row_range(LM_HEAD_TENSOR, rows)?;
            // Each is `(format, bytes)`. Equal values may be stored in different formats.
            if embedding != head && embedding.0.decode(&embedding.1) != head.0.decode(&head.1) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Rejects missing or unused tensors before anything is written.
    fn check_completeness(
        &self,
        architecture: &Architecture,
        table: &ParamTable,
    ) -> Result<(), AlgorithmError> {
        let mut used_names = BTreeSet::from([LM_HEAD_TENSOR.to_owned()]);
        for entry in &table.entries {
            used_names.extend(self.source_names(architecture, &entry.spec)?);
        }

        let is_buffer =
            |name: &str| IGNORED_BUFFER_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
        let mut unused_names =
            self.shapes.keys().filter(|name| !used_names.contains(*name) && !is_buffer(name));
        let Some(first) = unused_names.next() else { return Ok(()) };
        let more_note = match unused_names.count() {
            0 => String::new(),
            count => format!(" (and {count} more)"),
        };
        Err(AlgorithmError::weights(format!(
            "tensor `{first}` is not part of the model that its config describes{more_note}: \
             adapters must be merged, and other layers are not supported"
        )))
    }

    /// Returns the names of the source tensors that make up a parameter.
    fn source_names(
        &self,
        architecture: &Architecture,
        spec: &ParamSpec,
    ) -> Result<Vec<String>, AlgorithmError> {
        let resolve_name = |(name, expected): (String, Vec<usize>)| {
            // Models saved without a head omit the first name segment, such as `model.`.
            let unprefixed_name = name.split_once('.').map_or("", |(_, rest)| rest);
            // With tied weights, a file may contain only the head.
            let is_tied_embedding = architecture.tied && spec.name == TOKEN_EMBEDDING_PARAM;
            let names = [
                name.as_str(),
                unprefixed_name,
                if is_tied_embedding { LM_HEAD_TENSOR } else { unprefixed_name },
            ];
            let matches = names.map(|name| self.shapes.get_key_value(name));
            match matches.into_iter().flatten().next() {
                Some((name, shape)) if *shape == expected => Ok(name.clone()),
                Some((name, shape)) => Err(AlgorithmError::weights(format!(
                    "tensor `{name}` has the shape {shape:?}, expected {expected:?}"
                ))),
                None => Err(self.model.explain_missing(&name).unwrap_or_else(|| {
                    AlgorithmError::weights(format!("tensor `{name}` is missing"))
                })),
            }
        };
        transformers_layout(architecture, spec).tensors.into_iter().map(resolve_name).collect()
    }

    /// Returns the matrices that make up a parameter. Vectors and position embeddings have none,
    /// because they are stored as plain `f32`.
    fn source_matrices(
        &self,
        architecture: &Architecture,
        spec: &ParamSpec,
    ) -> Result<Vec<SourceMatrix>, AlgorithmError> {
        if spec.shape.len() != 2 || spec.name == "embedding.positions.weight" {
            return Ok(Vec::new());
        }

        let is_inputs_first = !transformers_layout(architecture, spec).transposed
            && spec.name != TOKEN_EMBEDDING_PARAM;
        let is_head = spec.name
            == if architecture.tied { TOKEN_EMBEDDING_PARAM } else { "head.output.weight" };
        let requested_format = match self.format {
            // Quantization errors in the head reach the logits directly, so use more bits, as
            // llama.cpp does.
            Some(WeightFormat::Q4_0) if is_head => Some(WeightFormat::Q8_0),
            requested_format => requested_format,
        };

        let describe_matrix = |name: String| {
            let rows = self.shapes[&name][0];
            let columns = self.shapes[&name][1];
            let shape = if is_inputs_first { [columns, rows] } else { [rows, columns] };
            let source_format = self.model.format(&name)?;
            // Keep the source format if a row is not a whole number of quantization blocks.
            let format =
                requested_format.filter(|format| shape[1].is_multiple_of(format.block_layout().0));
            Ok(SourceMatrix {
                name,
                shape,
                is_inputs_first,
                format: format.unwrap_or(source_format),
            })
        };
        self.source_names(architecture, spec)?.into_iter().map(describe_matrix).collect()
    }

    fn packing(
        &self,
        architecture: &Architecture,
        spec: &ParamSpec,
    ) -> Result<Option<MatrixPacking>, AlgorithmError> {
        let source_matrices = self.source_matrices(architecture, spec)?;
        let outputs =
            Vec::from_iter(source_matrices.iter().map(|source| (source.format, source.shape[0])));
        Ok(source_matrices.first().map(|first| {
            MatrixPacking::new(first.shape[1], &outputs, spec.name == TOKEN_EMBEDDING_PARAM)
        }))
    }

    /// Passes a parameter to `sink`, in its stored layout.
    fn convert(
        &mut self,
        architecture: &Architecture,
        spec: &ParamSpec,
        sink: &mut BlockSink<'_>,
    ) -> Result<(), AlgorithmError> {
        let source_matrices = self.source_matrices(architecture, spec)?;
        if source_matrices.is_empty() {
            return sink(TensorContent::Values(self.read_values(architecture, spec)?));
        }

        for source in &source_matrices {
            let [outputs, inputs] = source.shape;
            for block in row_blocks(outputs, inputs) {
                sink(TensorContent::Matrices(vec![self.read_matrix(source, block)?]))?;
            }
        }
        Ok(())
    }

    fn read_values(
        &mut self,
        architecture: &Architecture,
        spec: &ParamSpec,
    ) -> Result<Vec<f32>, AlgorithmError> {
        let mut values = Vec::with_capacity(spec.element_count());
        for name in self.source_names(architecture, spec)? {
            values.extend(self.model.read(&name)?);
            if let Some(non_finite) = values.iter().find(|value| !value.is_finite()) {
                return Err(AlgorithmError::weights(format!(
                    "tensor `{name}` contains {non_finite}"
                )));
            }
        }
        Ok(values)
    }

    /// Reads some columns of an `[inputs, outputs]` tensor as little-endian f32. This scans the
    /// whole tensor, but only GPT-2 has this layout, and its matrices have few blocks.
    fn read_columns(
        &mut self,
        source: &SourceMatrix,
        columns: Range<usize>,
    ) -> Result<Vec<u8>, AlgorithmError> {
        let [outputs, inputs] = source.shape;
        let mut selected = Vec::with_capacity(inputs * columns.len() * size_of::<f32>());
        for rows in row_blocks(inputs, outputs) {
            let (format, bytes) = self.model.read_row_range(&source.name, rows)?;
            for row in format.decode(&bytes).chunks(outputs) {
                selected.extend(row[columns.clone()].iter().flat_map(|value| value.to_le_bytes()));
            }
        }
        Ok(selected)
    }

    /// Packs a range of a matrix's outputs.
    fn read_matrix(
        &mut self,
        source: &SourceMatrix,
        outputs: Range<usize>,
    ) -> Result<Matrix, AlgorithmError> {
        let tensor_error =
            |problem| AlgorithmError::weights(format!("tensor `{}` {problem}", source.name));
        let shape = [outputs.len(), source.shape[1]];
        let matrix = if source.is_inputs_first {
            Matrix::from_columns(shape, &self.read_columns(source, outputs)?)
        } else {
            let (source_format, bytes) = self.model.read_row_range(&source.name, outputs)?;
            Matrix::from_rows(source_format, shape, &bytes)
        };

        let matrix = matrix.map_err(|error| tensor_error(format!("is damaged: {error}")))?;
        check_finite(&matrix).map_err(tensor_error)?;
        let result = matrix.convert(source.format);
        result.map_err(|error| {
            tensor_error(format!("cannot be converted to {}: {error}", source.format))
        })
    }
}

/// A Hugging Face `config.json`.
struct HfConfig<'a>(&'a Value);

impl HfConfig<'_> {
    fn check_model_type(&self) -> Result<(), AlgorithmError> {
        let actual = &self.0["model_type"];
        if MODEL_TYPES.iter().any(|model_type| actual == model_type) {
            return Ok(());
        }
        let supported = MODEL_TYPES.join(", ");
        Err(AlgorithmError::config(format!(
            "`model_type` is {actual}, expected one of {supported}"
        )))
    }

    fn architecture(&self) -> Result<Architecture, AlgorithmError> {
        self.check_model_type()?;
        let flag = |key: &str, default| self.0[key].as_bool().unwrap_or(default);
        self.require_one_of("is_causal", &[json!(true)])?;
        if !self.0["quantization_config"].is_null() {
            let message =
                "has a `quantization_config`: import the model with its unquantized weights";
            return Err(AlgorithmError::config(message));
        }

        if self.0["model_type"] == "gpt2" {
            self.require_one_of(
                "activation_function",
                &[json!("gelu_new"), json!("gelu_pytorch_tanh")],
            )?;
            self.require_one_of("layer_norm_epsilon", &[json!(1e-5)])?;
            self.require_one_of("scale_attn_weights", &[json!(true)])?;
            self.require_one_of("scale_attn_by_inverse_layer_idx", &[json!(false)])?;
            self.require_one_of("add_cross_attention", &[json!(false)])?;
            return Ok(Architecture {
                layers: self.required_size("n_layer")?,
                width: self.required_size("n_embd")?,
                heads: self.required_size("n_head")?,
                sequence_length: self.required_size("n_positions")?,
                vocabulary: self.required_size("vocab_size")?,
                key_value_heads: 0,
                head_size: 0,
                mlp_width: self.size_or("n_inner", 0)?,
                tied: flag("tie_word_embeddings", true),
                family: ModelFamily::Gpt2,
            });
        }

        let width = self.required_size("hidden_size")?;
        let heads = self.required_size("num_attention_heads")?;
        self.require_one_of("hidden_act", &[json!("silu")])?;
        self.require_one_of("attention_bias", &[json!(false)])?;
        self.require_one_of("mlp_bias", &[json!(false)])?;
        self.require_one_of("use_sliding_window", &[json!(false)])?;
        self.require_one_of("rope_interleaved", &[json!(false)])?;
        self.require_one_of("partial_rotary_factor", &[json!(1.0), json!(1)])?;
        let layers = self.required_size("num_hidden_layers")?;
        let full_attention_layers = vec!["full_attention"; layers.min(Architecture::MAX_LAYERS)];
        self.require_one_of("layer_types", &[json!(full_attention_layers)])?;

        let [is_qwen2, is_qwen3] = ["qwen2", "qwen3"].map(|name| self.0["model_type"] == name);
        // The defaults match `transformers`.
        let head_size =
            self.size_or("head_dim", if is_qwen3 { 128 } else { width / heads.max(1) })?;
        if head_size > Architecture::MAX_HEAD_SIZE {
            return Err(AlgorithmError::config(format!(
                "`head_dim` is {head_size}, which is too large"
            )));
        }

        let context_length = self.required_size("max_position_embeddings")?;
        // Limit the context to the sliding window, within which windowed attention equals full
        // attention.
        let window = match self.0.get("sliding_window") {
            // The default matches `transformers`.
            None if self.0["model_type"] == "mistral" => 4096,
            _ if is_qwen2 || is_qwen3 => context_length,
            _ => self.size_or("sliding_window", context_length)?,
        };

        Ok(Architecture {
            layers,
            width,
            heads,
            sequence_length: context_length.min(window),
            vocabulary: self.required_size("vocab_size")?,
            key_value_heads: self.size_or("num_key_value_heads", heads)?,
            // 0 stands for the default, `width / heads`.
            head_size: if Some(width) == head_size.checked_mul(heads) { 0 } else { head_size },
            mlp_width: self.required_size("intermediate_size")?,
            tied: flag("tie_word_embeddings", false),
            family: ModelFamily::Llama(Llama {
                norm_epsilon: self.optional_number("rms_norm_eps")?.unwrap_or(1e-6),
                qkv_bias: is_qwen2,
                qk_norm: is_qwen3,
                ..self.rope_settings(head_size)?
            }),
        })
    }

    /// Reads the RoPE settings, which newer versions of `transformers` group under
    /// `rope_parameters`.
    fn rope_settings(&self, head_size: usize) -> Result<Llama, AlgorithmError> {
        let keys = ["rope_parameters", "rope_scaling"];
        let [parameters_config, scaling_config] = keys.map(|key| &self.0[key]);
        if parameters_config.is_object()
            && scaling_config.is_object()
            && parameters_config != scaling_config
        {
            let message = "has both `rope_parameters` and `rope_scaling`: keep only the first";
            return Err(AlgorithmError::config(message));
        }

        let (key, rope) = keys
            .map(|key| (key, &self.0[key]))
            .into_iter()
            .find(|(_, rope)| rope.is_object())
            .unwrap_or(("rope_scaling", &Value::Null));
        HfConfig(rope).require_one_of("partial_rotary_factor", &[json!(1.0), json!(1)])?;
        let theta =
            HfConfig(rope).optional_number("rope_theta")?.or(self.optional_number("rope_theta")?);

        let rope_type = [&rope["rope_type"], &rope["type"]].into_iter().find_map(Value::as_str);
        let rope_scaling = match rope_type {
            None if rope["factor"].is_null() => None,
            Some("default") => None,
            Some("llama3") => Some(
                serde_json::from_value::<RopeScaling>(rope.clone())
                    .map_err(|error| AlgorithmError::config(format!("`{key}`: {error}")))?,
            ),
            _ => {
                return Err(AlgorithmError::config(format!(
                    "`{key}` is {rope}, but the supported types are \"default\" and \"llama3\""
                )));
            }
        };

        let unscaled = Llama { rope_theta: theta.unwrap_or(10_000.0), ..Llama::default() };
        let llama = Llama { rope_scaling, ..unscaled };
        // A GGUF file stores only the factor by which each RoPE frequency is divided (`slowdowns`).
        // The settings above were inferred from these factors, so check that they reproduce them.
        if let Some(slowdowns) = rope["slowdowns"].as_array() {
            let is_same = |(slowdown, (unscaled, scaled)): (&Value, (f32, f32))| {
                (slowdown.as_f64().unwrap_or(0.0) as f32 * scaled / unscaled - 1.0).abs() < 1e-3
            };
            let frequency_pairs =
                || unscaled.frequencies(head_size).into_iter().zip(llama.frequencies(head_size));
            if slowdowns.len() != head_size / 2
                || !slowdowns.iter().zip(frequency_pairs()).all(is_same)
            {
                return Err(AlgorithmError::weights(
                    "tensor `rope_freqs.weight` does not scale positions as Llama 3 does: import \
                     the model's Hugging Face folder instead",
                ));
            }
        }
        Ok(llama)
    }

    /// Rejects any value not in `supported`. A missing key defaults to the first supported value.
    fn require_one_of(&self, key: &str, supported: &[Value]) -> Result<(), AlgorithmError> {
        let actual = &self.0[key];
        if actual.is_null() || supported.contains(actual) {
            return Ok(());
        }
        let supported: Vec<String> = supported.iter().map(Value::to_string).collect();
        let supported = supported.join(" or ");
        Err(AlgorithmError::config(format!("`{key}` is {actual}, expected {supported}")))
    }

    fn required_size(&self, key: &str) -> Result<usize, AlgorithmError> {
        let actual = &self.0[key];
        actual.as_u64().and_then(|size| usize::try_from(size).ok()).ok_or_else(|| {
            AlgorithmError::config(format!("`{key}` is {actual}, expected a whole number"))
        })
    }

    fn size_or(&self, key: &str, default: usize) -> Result<usize, AlgorithmError> {
        if self.0[key].is_null() { Ok(default) } else { self.required_size(key) }
    }

    fn optional_number(&self, key: &str) -> Result<Option<f64>, AlgorithmError> {
        let actual = &self.0[key];
        serde_json::from_value(actual.clone())
            .map_err(|_| AlgorithmError::config(format!("`{key}` is {actual}, expected a number")))
    }
}
