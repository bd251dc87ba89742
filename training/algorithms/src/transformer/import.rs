//! Language models of `transformers` as models of this algorithm.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use inference::{Format, Matrix};
use serde_json::{Value, json};

use super::architecture::Architecture;
use super::family::{Family, Llama, RopeScaling};
use super::layout::place;
use super::parameters::{NAME, Parameters};
use super::special::with_tokens;
use crate::block::ParamSpec;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::import::{ForeignModel, ForeignTensors};
use crate::parameters::Table;
use crate::weights::{Content, Packing, check_finite, write_packed};

/// Values of `model_type` that [`convert`] knows.
const MODEL_TYPES: [&str; 5] = ["gpt2", "llama", "mistral", "qwen2", "qwen3"];

/// The output layer of a model that is not tied.
const HEAD: &str = "lm_head.weight";
/// The table of the tokens, which a tied model also uses as its head.
const TOKENS: &str = "embedding.tokens.weight";
/// Ends of the names of tensors that older files have, and that follow from the settings.
const BUFFERS: [&str; 3] = [".attn.bias", ".attn.masked_bias", ".rotary_emb.inv_freq"];

/// Checks that a `config.json` describes a model that can be imported.
///
/// # Errors
/// What is not supported.
pub fn check_config(config: &Value) -> Result<(), AlgorithmError> {
    Config(config).architecture()?.checked().map(drop).map_err(AlgorithmError::config)
}

/// Whether a `config.json` describes this architecture. Only the weights say whether it is tied.
pub(super) fn describes(config: &Value, architecture: Architecture) -> bool {
    let found = Config(config).architecture();
    found.is_ok_and(|it| Architecture { tied: architecture.tied, ..it } == architecture)
}

/// Writes the weights to `output`, one tensor after another, and returns the descriptor.
pub(crate) fn convert(
    model: ForeignModel,
    output: &mut dyn Write,
) -> Result<ModelDescriptor, AlgorithmError> {
    let config = Config(&model.config);
    config.check_type()?;
    let Some(tokenizer) = &model.tokenizer else {
        return Err(AlgorithmError::foreign(
            "tokenizer.json",
            "is missing, expected the model's tokenizer in this format",
        ));
    };
    let (temperature, top_k) = model.sampling()?;
    let mut parameters = Parameters {
        chat_template: model.chat_template.clone(),
        tool_template: model.chat_template.as_ref().and(model.tool_template.clone()),
        temperature,
        top_k,
        shaping: model.shaping()?,
        is_imported: true,
        ..with_tokens(config.architecture()?, tokenizer, &model)?
    };
    Parameters::read(&ModelDescriptor::new(NAME, &parameters))?;
    let shapes = model.tensors.list().into_iter().collect();
    let mut tensors = Tensors { shapes, model: model.tensors, format: model.format };
    if parameters.architecture.tied && tensors.has_own_head(&parameters.architecture)? {
        parameters.architecture.tied = false;
    }
    let architecture = parameters.architecture;
    let table = Table::of(&architecture.model(0.0));
    tensors.check(&architecture, &table)?;
    let specs = table.entries.iter().map(|entry| &entry.spec);
    let packed = specs.map(|spec| Ok((spec, tensors.packing(&architecture, spec)?)));
    let packed = packed.collect::<Result<_, AlgorithmError>>()?;
    write_packed(None, packed, output, |spec| tensors.read(&architecture, spec))?;
    Ok(ModelDescriptor::new(NAME, &parameters))
}

/// The tensors of a model by name.
struct Tensors {
    shapes: BTreeMap<String, Vec<usize>>,
    model: Box<dyn ForeignTensors>,
    /// The type that was asked for.
    format: Option<Format>,
}

/// A tensor that becomes a matrix.
struct Part {
    name: String,
    /// `[outputs, inputs]`.
    shape: [usize; 2],
    /// Whether the tensor is `[inputs, outputs]`.
    is_inputs_first: bool,
    /// The type that it gets.
    format: Format,
}

impl Tensors {
    /// Whether the output layer differs from the embeddings. Then `transformers` uses it, whatever
    /// `tie_word_embeddings` says.
    fn has_own_head(&mut self, architecture: &Architecture) -> Result<bool, AlgorithmError> {
        if !self.shapes.contains_key(HEAD) {
            return Ok(false);
        }
        let tokens = self.find(architecture, &architecture.embedding_params()[0])?;
        let (tokens, head) = (self.model.rows(&tokens[0])?, self.model.rows(HEAD)?);
        Ok(tokens != head && tokens.0.decode(&tokens.1) != head.0.decode(&head.1))
    }

    /// Refuses a tensor that is missing or would not be used, before anything is written.
    fn check(&self, architecture: &Architecture, table: &Table) -> Result<(), AlgorithmError> {
        let mut used = BTreeSet::from([HEAD.to_owned()]);
        for entry in &table.entries {
            used.extend(self.find(architecture, &entry.spec)?);
        }
        let is_buffer = |name: &str| BUFFERS.iter().any(|end| name.ends_with(end));
        let mut unused =
            self.shapes.keys().filter(|name| !used.contains(*name) && !is_buffer(name));
        let Some(first) = unused.next() else { return Ok(()) };
        let others = match unused.count() {
            0 => String::new(),
            count => format!(" (nor have {count} more)"),
        };
        Err(AlgorithmError::weights(format!(
            "tensor `{first}` has no place in the model that its settings describe{others}: \
             adapters must be merged, and other layers are not supported"
        )))
    }

    /// The names of the tensors that hold a parameter.
    fn find(
        &self,
        architecture: &Architecture,
        spec: &ParamSpec,
    ) -> Result<Vec<String>, AlgorithmError> {
        let find = |(name, expected): (String, Vec<usize>)| {
            // Models that were saved without their head lack the first part of the names.
            let short = name.split_once('.').map_or("", |(_, rest)| rest);
            // Of tied tensors, a file may have only the head.
            let is_head = architecture.tied && spec.name == TOKENS;
            let names = [name.as_str(), short, if is_head { HEAD } else { short }];
            let found = names.map(|name| self.shapes.get_key_value(name));
            match found.into_iter().flatten().next() {
                Some((name, shape)) if *shape == expected => Ok(name.clone()),
                Some((name, shape)) => Err(AlgorithmError::weights(format!(
                    "tensor `{name}` has the shape {shape:?}, expected {expected:?}"
                ))),
                None => Err(AlgorithmError::weights(format!("tensor `{name}` is missing"))),
            }
        };
        place(architecture, spec).tensors.into_iter().map(find).collect()
    }

    /// The matrices of a parameter. Vectors and the table of positions have none: they are stored as f32.
    fn parts(
        &self,
        architecture: &Architecture,
        spec: &ParamSpec,
    ) -> Result<Vec<Part>, AlgorithmError> {
        if spec.shape.len() != 2 || spec.name == "embedding.positions.weight" {
            return Ok(Vec::new());
        }
        let is_inputs_first = !place(architecture, spec).transposed && spec.name != TOKENS;
        let is_head = spec.name == if architecture.tied { TOKENS } else { "head.output.weight" };
        let asked = match self.format {
            // Its errors reach the logits directly. llama.cpp spares it, too.
            Some(Format::Q4_0) if is_head => Some(Format::Q8_0),
            asked => asked,
        };
        let part = |name: String| {
            let (rows, columns) = (self.shapes[&name][0], self.shapes[&name][1]);
            let shape = if is_inputs_first { [columns, rows] } else { [rows, columns] };
            let own = self.model.format(&name)?;
            let format = asked.filter(|format| shape[1].is_multiple_of(format.block().0));
            Ok(Part { name, shape, is_inputs_first, format: format.unwrap_or(own) })
        };
        self.find(architecture, spec)?.into_iter().map(part).collect()
    }

    fn packing(
        &self,
        architecture: &Architecture,
        spec: &ParamSpec,
    ) -> Result<Option<Packing>, AlgorithmError> {
        let parts = self.parts(architecture, spec)?;
        let outputs = Vec::from_iter(parts.iter().map(|part| (part.format, part.shape[0])));
        Ok(parts.first().map(|first| Packing::new(first.shape[1], &outputs, spec.name == TOKENS)))
    }

    fn read(
        &mut self,
        architecture: &Architecture,
        spec: &ParamSpec,
    ) -> Result<Content, AlgorithmError> {
        let parts = self.parts(architecture, spec)?;
        if !parts.is_empty() {
            let matrices = parts.iter().map(|part| self.matrix(part));
            return matrices.collect::<Result<_, _>>().map(Content::Matrices);
        }
        let mut values = Vec::with_capacity(spec.elements());
        for name in self.find(architecture, spec)? {
            values.extend(self.model.read(&name)?);
            if let Some(bad) = values.iter().find(|value| !value.is_finite()) {
                return Err(AlgorithmError::weights(format!("tensor `{name}` holds {bad}")));
            }
        }
        Ok(Content::Values(values))
    }

    fn matrix(&mut self, part: &Part) -> Result<Matrix, AlgorithmError> {
        let refuse = |text| AlgorithmError::weights(format!("tensor `{}` {text}", part.name));
        let (own, bytes) = self.model.rows(&part.name)?;
        let matrix = if part.is_inputs_first {
            let values = own.decode(&bytes).into_iter();
            Matrix::from_columns(part.shape, &Vec::from_iter(values.flat_map(f32::to_le_bytes)))
        } else {
            Matrix::from_rows(own, part.shape, &bytes)
        };
        drop(bytes);
        let matrix = matrix.map_err(|error| refuse(format!("is damaged: {error}")))?;
        check_finite(&matrix).map_err(refuse)?;
        let converted = matrix.convert(part.format);
        converted.map_err(|error| refuse(format!("cannot become {}: {error}", part.format)))
    }
}

/// A `config.json`.
struct Config<'a>(&'a Value);

impl Config<'_> {
    fn check_type(&self) -> Result<(), AlgorithmError> {
        let found = &self.0["model_type"];
        if MODEL_TYPES.iter().any(|known| found == known) {
            return Ok(());
        }
        let supported = MODEL_TYPES.join(", ");
        Err(AlgorithmError::config(format!("`model_type` is {found}, supported are {supported}")))
    }

    fn architecture(&self) -> Result<Architecture, AlgorithmError> {
        self.check_type()?;
        let is = |key: &str, default| self.0[key].as_bool().unwrap_or(default);
        self.only("is_causal", &[json!(true)])?;
        if !self.0["quantization_config"].is_null() {
            let message = "has a `quantization_config`: import the model with its full weights";
            return Err(AlgorithmError::config(message));
        }
        if self.0["model_type"] == "gpt2" {
            self.only("activation_function", &[json!("gelu_new"), json!("gelu_pytorch_tanh")])?;
            self.only("layer_norm_epsilon", &[json!(1e-5)])?;
            self.only("scale_attn_weights", &[json!(true)])?;
            self.only("scale_attn_by_inverse_layer_idx", &[json!(false)])?;
            self.only("add_cross_attention", &[json!(false)])?;
            return Ok(Architecture {
                layers: self.size("n_layer")?,
                width: self.size("n_embd")?,
                heads: self.size("n_head")?,
                sequence_length: self.size("n_positions")?,
                vocabulary: self.size("vocab_size")?,
                key_value_heads: 0,
                head_size: 0,
                mlp_width: self.size_or("n_inner", 0)?,
                tied: is("tie_word_embeddings", true),
                family: Family::Gpt2,
            });
        }
        let (width, heads) = (self.size("hidden_size")?, self.size("num_attention_heads")?);
        self.only("hidden_act", &[json!("silu")])?;
        self.only("attention_bias", &[json!(false)])?;
        self.only("mlp_bias", &[json!(false)])?;
        self.only("use_sliding_window", &[json!(false)])?;
        self.only("rope_interleaved", &[json!(false)])?;
        self.only("partial_rotary_factor", &[json!(1.0), json!(1)])?;
        let layers = self.size("num_hidden_layers")?;
        let full = vec!["full_attention"; layers.min(Architecture::LAYERS_MAX)];
        self.only("layer_types", &[json!(full)])?;
        let [is_qwen2, is_qwen3] = ["qwen2", "qwen3"].map(|name| self.0["model_type"] == name);
        // The defaults of `transformers`.
        let size = self.size_or("head_dim", if is_qwen3 { 128 } else { width / heads.max(1) })?;
        if size > Architecture::HEAD_SIZE_MAX {
            return Err(AlgorithmError::config(format!(
                "`head_dim` is {size}, which is too large"
            )));
        }
        let context = self.size("max_position_embeddings")?;
        // Within its window, attention to a sliding window is attention to everything.
        let window = match self.0.get("sliding_window") {
            // The default of `transformers`.
            None if self.0["model_type"] == "mistral" => 4096,
            _ if is_qwen2 || is_qwen3 => context,
            _ => self.size_or("sliding_window", context)?,
        };
        Ok(Architecture {
            layers,
            width,
            heads,
            sequence_length: context.min(window),
            vocabulary: self.size("vocab_size")?,
            key_value_heads: self.size_or("num_key_value_heads", heads)?,
            head_size: if Some(width) == size.checked_mul(heads) { 0 } else { size },
            mlp_width: self.size("intermediate_size")?,
            tied: is("tie_word_embeddings", false),
            family: Family::Llama(Llama {
                norm_epsilon: self.number("rms_norm_eps")?.unwrap_or(1e-6),
                qkv_bias: is_qwen2,
                qk_norm: is_qwen3,
                ..self.rope(size)?
            }),
        })
    }

    /// The settings of rotary positions, which newer versions of `transformers` keep together.
    /// `size` is that of a head.
    fn rope(&self, size: usize) -> Result<Llama, AlgorithmError> {
        let keys = ["rope_parameters", "rope_scaling"];
        let [newer, older] = keys.map(|key| &self.0[key]);
        if newer.is_object() && older.is_object() && newer != older {
            let message = "has both `rope_parameters` and `rope_scaling`: keep only the first";
            return Err(AlgorithmError::config(message));
        }
        let (key, rope) = keys
            .map(|key| (key, &self.0[key]))
            .into_iter()
            .find(|(_, rope)| rope.is_object())
            .unwrap_or(("rope_scaling", &Value::Null));
        Config(rope).only("partial_rotary_factor", &[json!(1.0), json!(1)])?;
        let theta = Config(rope).number("rope_theta")?.or(self.number("rope_theta")?);
        let kind = [&rope["rope_type"], &rope["type"]].into_iter().find_map(Value::as_str);
        let rope_scaling = match kind {
            None if rope["factor"].is_null() => None,
            Some("default") => None,
            Some("llama3") => Some(
                serde_json::from_value::<RopeScaling>(rope.clone())
                    .map_err(|error| AlgorithmError::config(format!("`{key}`: {error}")))?,
            ),
            _ => {
                return Err(AlgorithmError::config(format!(
                    "`{key}` is {rope}, supported are the types \"default\" and \"llama3\""
                )));
            }
        };
        let plain = Llama { rope_theta: theta.unwrap_or(10_000.0), ..Llama::default() };
        let llama = Llama { rope_scaling, ..plain };
        // A GGUF file has these in place of the settings, which are a guess.
        if let Some(found) = rope["slowdowns"].as_array() {
            let is_same = |(found, (plain, scaled)): (&Value, (f32, f32))| {
                (found.as_f64().unwrap_or(0.0) as f32 * scaled / plain - 1.0).abs() < 1e-3
            };
            let speeds = || plain.speeds(size).into_iter().zip(llama.speeds(size));
            if found.len() != size / 2 || !found.iter().zip(speeds()).all(is_same) {
                return Err(AlgorithmError::weights(
                    "tensor `rope_freqs.weight` does not scale positions as Llama 3 does: import \
                     the model's Hugging Face folder instead",
                ));
            }
        }
        Ok(llama)
    }

    /// Refuses another value than those supported. A key that is missing has the first.
    fn only(&self, key: &str, supported: &[Value]) -> Result<(), AlgorithmError> {
        let found = &self.0[key];
        if found.is_null() || supported.contains(found) {
            return Ok(());
        }
        let supported: Vec<String> = supported.iter().map(Value::to_string).collect();
        let supported = supported.join(" or ");
        Err(AlgorithmError::config(format!("`{key}` is {found}, supported is {supported}")))
    }

    fn size(&self, key: &str) -> Result<usize, AlgorithmError> {
        let found = &self.0[key];
        found.as_u64().and_then(|size| usize::try_from(size).ok()).ok_or_else(|| {
            AlgorithmError::config(format!("`{key}` is {found}, expected a whole number"))
        })
    }

    fn size_or(&self, key: &str, default: usize) -> Result<usize, AlgorithmError> {
        if self.0[key].is_null() { Ok(default) } else { self.size(key) }
    }

    fn number(&self, key: &str) -> Result<Option<f64>, AlgorithmError> {
        let found = &self.0[key];
        serde_json::from_value(found.clone())
            .map_err(|_| AlgorithmError::config(format!("`{key}` is {found}, expected a number")))
    }
}
