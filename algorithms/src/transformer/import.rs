//! Language models of `transformers` as models of this algorithm.

use std::collections::BTreeMap;
use std::io::Write;

use burn::tensor::Device;
use serde_json::{Value, json};

use super::architecture::Architecture;
use super::family::{Family, Llama, RopeScaling};
use super::layout::place;
use super::settings::{NAME, Parameters};
use crate::algorithm::ModelDescriptor;
use crate::block::ParamSpec;
use crate::error::AlgorithmError;
use crate::import::{ForeignModel, ForeignTensors};
use crate::parameters::Table;
use crate::weights::write_weights;
use data::TextTokenizer;
use ops::{tensor_from_vec, tensor_into_vec};

/// Values of `model_type` that [`convert`] knows.
pub(crate) const MODEL_TYPES: [&str; 4] = ["gpt2", "llama", "mistral", "qwen2"];

/// Writes the weights to `output`, one tensor after another, and returns the descriptor.
pub(crate) fn convert(
    model: ForeignModel,
    output: &mut dyn Write,
) -> Result<ModelDescriptor, AlgorithmError> {
    let config = Config(&model.config);
    let Some(tokenizer) = model.tokenizer else {
        return Err(AlgorithmError::foreign(
            "tokenizer.json",
            "is missing, expected the model's tokenizer in this format",
        ));
    };
    let added_start = TextTokenizer::from_json(&tokenizer)
        .map_err(|error| AlgorithmError::foreign("tokenizer.json", error))?
        .added_start();
    let parameters = Parameters {
        architecture: config.architecture()?,
        tokenizer: Some(tokenizer),
        chat_template: model.chat_template,
        start_token: added_start.or(config.tokens("bos_token_id")?.first().copied()),
        has_start: added_start.is_some(),
        end_tokens: config.tokens("eos_token_id")?,
    };
    let descriptor = ModelDescriptor::new(NAME, &parameters);
    let architecture = Parameters::read(&descriptor)?.0.architecture;
    let mut tensors =
        Tensors { shapes: model.tensors.list().into_iter().collect(), model: model.tensors };
    let table = Table::of(&architecture.model(0.0));
    // A tensor that is missing is reported before anything is written.
    for entry in &table.entries {
        tensors.find(&architecture, &entry.spec)?;
    }
    write_weights(&table, output, |spec| tensors.read(&architecture, spec))?;
    Ok(descriptor)
}

/// The tensors of a model by name.
struct Tensors {
    shapes: BTreeMap<String, Vec<usize>>,
    model: Box<dyn ForeignTensors>,
}

impl Tensors {
    /// The names of the tensors that hold a parameter.
    fn find(
        &self,
        architecture: &Architecture,
        spec: &ParamSpec,
    ) -> Result<Vec<String>, AlgorithmError> {
        let find = |(name, expected): (String, Vec<usize>)| {
            // Models that were saved without their head lack the first part of the names.
            let short = name.split_once('.').map_or("", |(_, rest)| rest);
            let found = [name.as_str(), short].map(|name| self.shapes.get_key_value(name));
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

    /// The elements of a parameter.
    fn read(
        &mut self,
        architecture: &Architecture,
        spec: &ParamSpec,
    ) -> Result<Vec<f32>, AlgorithmError> {
        let mut values = Vec::with_capacity(spec.elements());
        for name in self.find(architecture, spec)? {
            values.extend(self.model.read(&name)?);
        }
        match (place(architecture, spec).transposed, spec.shape.as_slice()) {
            (true, &[inputs, outputs]) => {
                let matrix = tensor_from_vec(values, [outputs, inputs], &Device::flex());
                Ok(tensor_into_vec(matrix.transpose()))
            }
            _ => Ok(values),
        }
    }
}

/// A `config.json`.
struct Config<'a>(&'a Value);

impl Config<'_> {
    fn architecture(&self) -> Result<Architecture, AlgorithmError> {
        let is = |key: &str, default| self.0[key].as_bool().unwrap_or(default);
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
        self.only("head_dim", &[json!(width / heads.max(1))])?;
        let context = self.size("max_position_embeddings")?;
        let is_qwen2 = self.0["model_type"] == "qwen2";
        // Within its window, attention to a sliding window is attention to everything.
        let window = if is_qwen2 { context } else { self.size_or("sliding_window", context)? };
        Ok(Architecture {
            layers: self.size("num_hidden_layers")?,
            width,
            heads,
            sequence_length: context.min(window),
            vocabulary: self.size("vocab_size")?,
            key_value_heads: self.size_or("num_key_value_heads", heads)?,
            mlp_width: self.size("intermediate_size")?,
            tied: is("tie_word_embeddings", false),
            family: Family::Llama(Llama {
                norm_epsilon: self.0["rms_norm_eps"].as_f64().unwrap_or(1e-6),
                qkv_bias: is_qwen2,
                ..self.rope()?
            }),
        })
    }

    /// The settings of rotary positions, which newer versions of `transformers` keep together.
    fn rope(&self) -> Result<Llama, AlgorithmError> {
        let keys = ["rope_parameters", "rope_scaling"];
        let (key, rope) = keys
            .map(|key| (key, &self.0[key]))
            .into_iter()
            .find(|(_, rope)| rope.is_object())
            .unwrap_or(("rope_scaling", &Value::Null));
        let theta =
            [&rope["rope_theta"], &self.0["rope_theta"]].into_iter().find_map(Value::as_f64);
        let kind = [&rope["rope_type"], &rope["type"]].into_iter().find_map(Value::as_str);
        let rope_scaling = match kind {
            None | Some("default") => None,
            Some("llama3") => Some(
                serde_json::from_value::<RopeScaling>(rope.clone())
                    .map_err(|error| AlgorithmError::config(format!("`{key}`: {error}")))?,
            ),
            Some(_) => {
                return Err(AlgorithmError::config(format!(
                    "`{key}` is {rope}, supported are the types \"default\" and \"llama3\""
                )));
            }
        };
        Ok(Llama { rope_theta: theta.unwrap_or(10_000.0), rope_scaling, ..Llama::default() })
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

    /// One token, a list of them, or none.
    fn tokens(&self, key: &str) -> Result<Vec<u32>, AlgorithmError> {
        let found = &self.0[key];
        let list = match found {
            Value::Null => json!([]),
            Value::Array(_) => found.clone(),
            one => json!([one]),
        };
        serde_json::from_value(list).map_err(|_| {
            AlgorithmError::config(format!(
                "`{key}` is {found}, expected a token or a list of them"
            ))
        })
    }
}
