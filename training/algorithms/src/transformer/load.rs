//! Loads stored weights into an inference backend that the generation scheduler can drive.

use inference::{
    Activation, Backend, Dense, HeadLayout, Layer, LoraPair, Model, Norm, PositionEncoding,
};
use ops::Device;

use crate::block::ParamSpec;
use crate::error::AlgorithmError;
use crate::parameters::ParamTable;
use crate::transformer::adapter::LayerMatrix as Role;
use crate::transformer::family::ModelFamily;
use crate::transformer::parameters::TransformerConfig;
use crate::weights::WeightFile;

/// Loads the model onto `device`. Adapters are indexed in name order.
pub(super) fn load_backend(
    parameters: &TransformerConfig,
    weights: &WeightFile,
    device: &Device,
) -> Result<Box<dyn Backend>, AlgorithmError> {
    let table = ParamTable::from_model(&parameters.architecture.build_model(0.0));
    let model = ModelLoader { parameters, weights, table: &table }.load_model()?;
    weights.reject_unknown_tensors(table.entries.iter().map(|entry| &entry.spec))?;
    Ok(match device {
        Device::Cpu => model.into_cpu_backend(),
        Device::Gpu(gpu) => model.into_gpu_backend(*gpu),
    })
}

/// Loads a model's components by parameter name.
struct ModelLoader<'a> {
    parameters: &'a TransformerConfig,
    weights: &'a WeightFile,
    table: &'a ParamTable,
}

impl ModelLoader<'_> {
    fn load_model(&self) -> Result<Model, AlgorithmError> {
        let architecture = self.parameters.architecture;
        let ops::HeadLayout { query_heads, kv_heads, head_dim } = architecture.attention_heads();
        let token_embeddings =
            self.weights.read_embedding_table(self.weight_spec("embedding.tokens"))?;
        let (activation, positions) = match architecture.family {
            ModelFamily::Gpt2 => {
                let table = self.weights.read_values(self.weight_spec("embedding.positions"))?;
                (Activation::Gelu, PositionEncoding::Learned(table))
            }
            ModelFamily::Llama(llama) => {
                (Activation::SwiGlu, PositionEncoding::Rotary(llama.frequencies(head_dim)))
            }
        };
        let lm_head = if architecture.tied {
            vec![token_embeddings.clone()]
        } else {
            self.weights.read_matrices(self.weight_spec("head.output"))?
        };

        Ok(Model {
            context_length: architecture.sequence_length,
            heads: HeadLayout { query_heads, kv_heads, head_dim },
            activation,
            token_embeddings,
            positions,
            layers: (0..architecture.layers)
                .map(|index| self.load_layer(index))
                .collect::<Result<_, _>>()?,
            final_norm: self.load_norm("head.norm")?,
            lm_head,
        })
    }

    fn load_layer(&self, index: usize) -> Result<Layer, AlgorithmError> {
        let norm = |part: &str| self.load_norm(&format!("layers.{index}.{part}"));
        let head_norms = match self.parameters.architecture.family.qk_norm_epsilon() {
            Some(_) => Some([norm("attention.query_norm")?, norm("attention.key_norm")?]),
            None => None,
        };

        Ok(Layer {
            attention_norm: norm("attention.norm")?,
            qkv: self.load_dense(index, "attention.qkv", Role::Qkv)?,
            head_norms,
            output: self.load_dense(index, "attention.output", Role::Output)?,
            mlp_norm: norm("mlp.norm")?,
            up: self.load_dense(index, "mlp.up", Role::Up)?,
            down: self.load_dense(index, "mlp.down", Role::Down)?,
        })
    }

    fn load_dense(&self, layer: usize, part: &str, role: Role) -> Result<Dense, AlgorithmError> {
        let mut adapters = Vec::new();
        for (name, adapter) in &self.parameters.adapters {
            let pairs = adapter.pairs(name, &self.parameters.architecture, layer);
            let updates = pairs.iter().filter(|pair| pair.matrix == role).map(|pair| {
                let a = self.weights.read_matrices(&pair.a)?;
                let b = self.weights.read_matrices(&pair.b)?;
                Ok(LoraPair { columns: pair.columns.clone(), a, b, scale: adapter.scale() })
            });
            adapters.push(updates.collect::<Result<_, AlgorithmError>>()?);
        }

        let name = format!("layers.{layer}.{part}");
        let matrices = self.weights.read_matrices(self.weight_spec(&name))?;
        Ok(Dense { matrices, bias: self.load_bias(&name)?, adapters })
    }

    fn load_norm(&self, name: &str) -> Result<Norm, AlgorithmError> {
        let epsilon = match self.parameters.architecture.family {
            ModelFamily::Gpt2 => ops::LAYER_NORM_EPSILON,
            ModelFamily::Llama(llama) => llama.norm_epsilon as f32,
        };
        Ok(Norm {
            weight: self.weights.read_values(self.weight_spec(name))?,
            bias: self.load_bias(name)?,
            epsilon,
        })
    }

    fn load_bias(&self, name: &str) -> Result<Option<Vec<f32>>, AlgorithmError> {
        self.find_spec(&format!("{name}.bias"))
            .map(|spec| self.weights.read_values(spec))
            .transpose()
    }

    fn weight_spec(&self, name: &str) -> &ParamSpec {
        self.find_spec(&format!("{name}.weight")).expect("every part of the family has a weight")
    }

    fn find_spec(&self, name: &str) -> Option<&ParamSpec> {
        self.table.entries.iter().map(|entry| &entry.spec).find(|spec| spec.name == name)
    }
}
