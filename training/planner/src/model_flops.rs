//! Counts the operations that a model needs, however it is implemented. Divided by a GPU's peak,
//! their rate is the model FLOPs utilisation.

use algorithms::TransformerSizes;

use crate::formulas::{layer_matrix_parameters, query_width};

/// Returns the floating-point operations of one token's forward and backward pass. Causal attention
/// counts as half of the square. Recomputation and adapters do not count.
pub fn model_flops_per_token(sizes: &TransformerSizes) -> f64 {
    let layers = sizes.layers as f64;
    let weights = layers * layer_matrix_parameters(sizes) + (sizes.width * sizes.vocabulary) as f64;
    // A frozen weight needs no gradient, which saves one of its three products.
    let flops_per_weight = if sizes.adapter_params_per_layer > 0 { 4.0 } else { 6.0 };
    flops_per_weight * weights + 6.0 * layers * query_width(sizes) * sizes.sequence_length as f64
}

#[cfg(test)]
mod tests {
    use api::job::Precision;

    use super::*;
    use crate::DeviceProfile;

    #[test]
    fn gpt2_needs_its_known_operations_and_fewer_with_frozen_weights() {
        let gpt2 = TransformerSizes {
            layers: 12,
            width: 768,
            heads: 12,
            key_value_heads: 12,
            head_size: 64,
            has_qk_norm: false,
            mlp_width: 3072,
            has_gated_mlp: false,
            vocabulary: 50257,
            has_tied_embeddings: true,
            sequence_length: 1024,
            adapter_params_per_layer: 0,
            frozen_format: None,
        };
        assert_eq!(model_flops_per_token(&gpt2), 797_815_296.0);
        let adapted = TransformerSizes { adapter_params_per_layer: 1, ..gpt2 };
        assert_eq!(model_flops_per_token(&adapted), 550_751_232.0);
    }

    #[test]
    fn only_listed_gpus_have_a_peak() {
        let peak = DeviceProfile::peak_flops;
        assert_eq!(peak("NVIDIA H200", Precision::Bf16), Some(989e12));
        assert_eq!(peak("NVIDIA H100 80GB HBM3", Precision::F32), Some(67e12));
        assert_eq!(peak("NVIDIA A100 80GB PCIe", Precision::Tf32), Some(156e12));
        for name in ["Tesla T4", "NVIDIA H100 PCIe", "NVIDIA H200 NVL", "A100 MIG 1g.10gb"] {
            assert_eq!(peak(name, Precision::Bf16), None, "{name}");
        }
    }
}
