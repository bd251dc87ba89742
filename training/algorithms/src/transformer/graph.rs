//! Expresses the language model's forward pass as an ONNX graph over weights in the `transformers`
//! layout.

use super::architecture::Architecture;
use super::family::{Llama, ModelFamily};
use crate::export::{
    Dimension, FLOAT, Graph, INT64, Operand, float_attribute, int_attribute, ints_attribute,
};
use Operand::{Floats, Integer, Integers, Named};
use ops::{GELU_CUBE, GELU_SIGMOID_SCALE, LAYER_NORM_EPSILON};

/// Builds the graph that maps token IDs to next-token logits.
pub(super) fn build_graph(architecture: &Architecture) -> Graph {
    let batch_and_sequence = [Dimension::dynamic("batch"), Dimension::dynamic("sequence")];
    let mut graph = Graph::default();
    let ids = graph.add_input("input_ids", INT64, &batch_and_sequence);
    let (embedding_weight, head) = match architecture.family {
        ModelFamily::Gpt2 => ("transformer.wte.weight", "lm_head.weight"),
        ModelFamily::Llama(_) => ("model.embed_tokens.weight", "lm_head.weight"),
    };
    let token_embeddings = graph.add_node("Gather", &[Named(embedding_weight), Named(&ids)], &[]);
    let length = graph.add_node("Shape", &[Named(&ids)], &[int_attribute("start", 1)]);

    // The causal mask is -∞ above the diagonal and 0 elsewhere.
    let mask_dims = [Named(&length), Named(&length)];
    let mask_shape = graph.add_node("Concat", &mask_dims, &[int_attribute("axis", 0)]);
    let mask = graph.add_node("Expand", &[Floats(&[f32::NEG_INFINITY]), Named(&mask_shape)], &[]);
    let mask = graph.add_node("Trilu", &[Named(&mask), Integer(1)], &[int_attribute("upper", 1)]);

    let x = match architecture.family {
        ModelFamily::Gpt2 => {
            gpt2_layers(&mut graph, architecture, &token_embeddings, [&length, &mask])
        }
        ModelFamily::Llama(llama) => {
            llama_layers(&mut graph, architecture, llama, &token_embeddings, [&length, &mask])
        }
    };

    let head = if architecture.tied { embedding_weight } else { head };
    let head = graph.add_node("Transpose", &[Named(head)], &[ints_attribute("perm", &[1, 0])]);
    graph.add_node("MatMul", &[Named(&x), Named(&head)], &[]);
    let [batch, sequence] = batch_and_sequence;
    graph.mark_output("logits", &[batch, sequence, Dimension::fixed(architecture.vocabulary)]);
    graph
}

fn gpt2_layers(
    graph: &mut Graph,
    architecture: &Architecture,
    token_embeddings: &str,
    [length, mask]: [&str; 2],
) -> String {
    let slice_inputs = [Named("transformer.wpe.weight"), Integers(&[0]), Named(length)];
    let positions = graph.add_node("Slice", &slice_inputs, &[]);
    let mut x = graph.add_node("Add", &[Named(token_embeddings), Named(&positions)], &[]);

    let heads = architecture.heads as i64;
    let head_size = architecture.attention_heads().head_dim as i64;
    for index in 0..architecture.layers {
        let layer_part = |layer_part: &str| format!("transformer.h.{index}.{layer_part}");
        let normed = layer_norm(graph, &layer_part("ln_1"), &x);
        let qkv = gpt2_linear(graph, &layer_part("attn.c_attn"), &normed);
        let shape = Integers(&[0, 0, 3, heads, head_size]);
        let qkv = graph.add_node("Reshape", &[Named(&qkv), shape], &[]);
        // Shape: [query/key/value, batch, head, sequence, head_size]
        let qkv = graph.add_node(
            "Transpose",
            &[Named(&qkv)],
            &[ints_attribute("perm", &[2, 0, 3, 1, 4])],
        );
        let mut take = |index| graph.add_node("Gather", &[Named(&qkv), Integer(index)], &[]);
        let queries = take(0);
        let keys = take(1);
        let values = take(2);
        let keys =
            graph.add_node("Transpose", &[Named(&keys)], &[ints_attribute("perm", &[0, 1, 3, 2])]);
        let attention_output = attention(graph, architecture, [&queries, &keys, &values], mask);
        let attention_output = gpt2_linear(graph, &layer_part("attn.c_proj"), &attention_output);
        x = graph.add_node("Add", &[Named(&x), Named(&attention_output)], &[]);

        let normed = layer_norm(graph, &layer_part("ln_2"), &x);
        let up = gpt2_linear(graph, &layer_part("mlp.c_fc"), &normed);
        let up = gelu(graph, &up);
        let down = gpt2_linear(graph, &layer_part("mlp.c_proj"), &up);
        x = graph.add_node("Add", &[Named(&x), Named(&down)], &[]);
    }
    layer_norm(graph, "transformer.ln_f", &x)
}

fn llama_layers(
    graph: &mut Graph,
    architecture: &Architecture,
    llama: Llama,
    token_embeddings: &str,
    [length, mask]: [&str; 2],
) -> String {
    let heads = architecture.attention_heads();
    let [kv_heads, group_size, head_size] =
        [heads.kv_heads, heads.group_size(), heads.head_dim].map(|count| count as i64);

    // The RoPE angles have shape [sequence, head_size / 2].
    let length = graph.add_node("Squeeze", &[Named(length)], &[]);
    let positions = graph.add_node("Range", &[Integer(0), Named(&length), Integer(1)], &[]);
    let positions =
        graph.add_node("Cast", &[Named(&positions)], &[int_attribute("to", FLOAT.into())]);
    let positions = graph.add_node("Unsqueeze", &[Named(&positions), Integers(&[1])], &[]);
    let frequencies = llama.frequencies(heads.head_dim);
    let angles = graph.add_node("Mul", &[Named(&positions), Floats(&frequencies)], &[]);
    let cos_sin = ["Cos", "Sin"].map(|operator| graph.add_node(operator, &[Named(&angles)], &[]));

    let mut x = token_embeddings.to_owned();
    for index in 0..architecture.layers {
        let part = |part: &str| format!("model.layers.{index}.{part}");
        let normed = rms_norm(graph, &part("input_layernorm"), &x, llama);
        // Shape: [batch, KV head, query head in its group, sequence, head_size]
        let mut project_heads = |name: &str, group_size: i64, norm: Option<&str>| {
            let mut x = torch_linear(graph, &part(name), &normed);
            if llama.qkv_bias {
                let bias = part(name) + ".bias";
                x = graph.add_node("Add", &[Named(&x), Named(&bias)], &[]);
            }
            let shape = Integers(&[0, 0, kv_heads, group_size, head_size]);
            x = graph.add_node("Reshape", &[Named(&x), shape], &[]);
            if let Some(norm) = norm.filter(|_| llama.qk_norm) {
                x = rms_norm(graph, &part(norm), &x, llama);
            }
            graph.add_node("Transpose", &[Named(&x)], &[ints_attribute("perm", &[0, 2, 3, 1, 4])])
        };

        let queries = project_heads("self_attn.q_proj", group_size, Some("self_attn.q_norm"));
        let keys = project_heads("self_attn.k_proj", 1, Some("self_attn.k_norm"));
        let values = project_heads("self_attn.v_proj", 1, None);
        let [queries, keys] = [queries, keys].map(|x| apply_rope(graph, &x, &cos_sin, head_size));
        let keys = graph.add_node(
            "Transpose",
            &[Named(&keys)],
            &[ints_attribute("perm", &[0, 1, 2, 4, 3])],
        );
        let attention_output = attention(graph, architecture, [&queries, &keys, &values], mask);
        let attention_output = torch_linear(graph, &part("self_attn.o_proj"), &attention_output);
        x = graph.add_node("Add", &[Named(&x), Named(&attention_output)], &[]);

        let normed = rms_norm(graph, &part("post_attention_layernorm"), &x, llama);
        let gate = torch_linear(graph, &part("mlp.gate_proj"), &normed);
        let sigmoid = graph.add_node("Sigmoid", &[Named(&gate)], &[]);
        let gate = graph.add_node("Mul", &[Named(&gate), Named(&sigmoid)], &[]);
        let up = torch_linear(graph, &part("mlp.up_proj"), &normed);
        let up = graph.add_node("Mul", &[Named(&gate), Named(&up)], &[]);
        let down = torch_linear(graph, &part("mlp.down_proj"), &up);
        x = graph.add_node("Add", &[Named(&x), Named(&down)], &[]);
    }
    rms_norm(graph, "model.norm", &x, llama)
}

/// Rotates queries or keys by the angles with these cosines and sines.
fn apply_rope(
    graph: &mut Graph,
    x: &str,
    [cosines, sines]: &[String; 2],
    head_size: i64,
) -> String {
    let mut half = |start: i64| {
        // The operands are start, end and axis. Axis 4 holds a head's features.
        let range = [Integers(&[start]), Integers(&[start + head_size / 2]), Integers(&[4])];
        graph.add_node("Slice", &[&[Named(x)], range.as_slice()].concat(), &[])
    };
    let a = half(0);
    let b = half(head_size / 2);

    let mut product =
        |x: &str, factor: &str| graph.add_node("Mul", &[Named(x), Named(factor)], &[]);
    let a_cosine = product(&a, cosines);
    let a_sine = product(&a, sines);
    let b_cosine = product(&b, cosines);
    let b_sine = product(&b, sines);
    let first = graph.add_node("Sub", &[Named(&a_cosine), Named(&b_sine)], &[]);
    let second = graph.add_node("Add", &[Named(&b_cosine), Named(&a_sine)], &[]);
    graph.add_node("Concat", &[Named(&first), Named(&second)], &[int_attribute("axis", 4)])
}

fn rms_norm(graph: &mut Graph, name: &str, x: &str, llama: Llama) -> String {
    let square = graph.add_node("Mul", &[Named(x), Named(x)], &[]);
    let mean = graph.add_node("ReduceMean", &[Named(&square)], &[ints_attribute("axes", &[-1])]);
    let mean = graph.add_node("Add", &[Named(&mean), Floats(&[llama.norm_epsilon as f32])], &[]);
    let root = graph.add_node("Sqrt", &[Named(&mean)], &[]);
    let x = graph.add_node("Div", &[Named(x), Named(&root)], &[]);
    graph.add_node("Mul", &[Named(&x), Named(&format!("{name}.weight"))], &[])
}

/// Adds a linear layer with an `[outputs, inputs]` weight and no bias.
fn torch_linear(graph: &mut Graph, name: &str, x: &str) -> String {
    let weight = format!("{name}.weight");
    let weight = graph.add_node("Transpose", &[Named(&weight)], &[ints_attribute("perm", &[1, 0])]);
    graph.add_node("MatMul", &[Named(x), Named(&weight)], &[])
}

fn layer_norm(graph: &mut Graph, name: &str, x: &str) -> String {
    let weight = format!("{name}.weight");
    let bias = format!("{name}.bias");
    let inputs = [Named(x), Named(&weight), Named(&bias)];
    graph.add_node("LayerNormalization", &inputs, &[float_attribute("epsilon", LAYER_NORM_EPSILON)])
}

fn gpt2_linear(graph: &mut Graph, name: &str, x: &str) -> String {
    let weight = format!("{name}.weight");
    let bias = format!("{name}.bias");
    let x = graph.add_node("MatMul", &[Named(x), Named(&weight)], &[]);
    graph.add_node("Add", &[Named(&x), Named(&bias)], &[])
}

/// Adds causal attention. The inputs end with the dimensions `[sequence, head_size]`, except for
/// the keys, which are transposed.
fn attention(
    graph: &mut Graph,
    architecture: &Architecture,
    [queries, keys, values]: [&str; 3],
    mask: &str,
) -> String {
    let heads = architecture.attention_heads();
    let scores = graph.add_node("MatMul", &[Named(queries), Named(keys)], &[]);
    let scores = graph.add_node("Mul", &[Named(&scores), Floats(&[heads.scale()])], &[]);
    let scores = graph.add_node("Add", &[Named(&scores), Named(mask)], &[]);
    let weights = graph.add_node("Softmax", &[Named(&scores)], &[int_attribute("axis", -1)]);
    let x = graph.add_node("MatMul", &[Named(&weights), Named(values)], &[]);

    let shape = Integers(&[0, heads.query_heads as i64, -1, heads.head_dim as i64]);
    let x = graph.add_node("Reshape", &[Named(&x), shape], &[]);
    let x = graph.add_node("Transpose", &[Named(&x)], &[ints_attribute("perm", &[0, 2, 1, 3])]);
    graph.add_node("Reshape", &[Named(&x), Integers(&[0, 0, heads.query_width() as i64])], &[])
}

/// Adds GELU's tanh approximation, x · sigmoid(2 · sqrt(2/π) · (x + 0.044715 · x³)), because opset
/// 17 has no GELU operator.
fn gelu(graph: &mut Graph, x: &str) -> String {
    let cube = graph.add_node("Pow", &[Named(x), Floats(&[3.0])], &[]);
    let cube = graph.add_node("Mul", &[Named(&cube), Floats(&[GELU_CUBE])], &[]);
    let sum = graph.add_node("Add", &[Named(x), Named(&cube)], &[]);
    let sum = graph.add_node("Mul", &[Named(&sum), Floats(&[GELU_SIGMOID_SCALE])], &[]);
    let sigmoid = graph.add_node("Sigmoid", &[Named(&sum)], &[]);
    graph.add_node("Mul", &[Named(x), Named(&sigmoid)], &[])
}
