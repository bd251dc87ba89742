//! The forward pass of the language model as ONNX operators, over the weights of `transformers`.

use super::architecture::Architecture;
use super::family::{Family, Llama};
use crate::export::{FLOAT, Graph, INTEGER, Operand, Size, float, integer, integers};
use Operand::{Floats, Integer, Integers, Named};
use ops::{GELU_CUBE, GELU_SLOPE, LAYER_NORM_EPSILON};

/// From tokens to the logits of what follows each of them.
pub(super) fn graph(architecture: &Architecture) -> Graph {
    let batch_and_sequence = [Size::chosen("batch"), Size::chosen("sequence")];
    let mut graph = Graph::default();
    let ids = graph.input("input_ids", INTEGER, &batch_and_sequence);
    let (table, head) = match architecture.family {
        Family::Gpt2 => ("transformer.wte.weight", "lm_head.weight"),
        Family::Llama(_) => ("model.embed_tokens.weight", "lm_head.weight"),
    };
    let tokens = graph.apply("Gather", &[Named(table), Named(&ids)], &[]);
    let length = graph.apply("Shape", &[Named(&ids)], &[integer("start", 1)]);
    // 0 for the positions that a position may see, -∞ above the diagonal.
    let square = [Named(&length), Named(&length)];
    let square = graph.apply("Concat", &square, &[integer("axis", 0)]);
    let mask = graph.apply("Expand", &[Floats(&[f32::NEG_INFINITY]), Named(&square)], &[]);
    let mask = graph.apply("Trilu", &[Named(&mask), Integer(1)], &[integer("upper", 1)]);
    let x = match architecture.family {
        Family::Gpt2 => gpt2_layers(&mut graph, architecture, &tokens, [&length, &mask]),
        Family::Llama(llama) => {
            llama_layers(&mut graph, architecture, llama, &tokens, [&length, &mask])
        }
    };
    let head = if architecture.tied { table } else { head };
    let head = graph.apply("Transpose", &[Named(head)], &[integers("perm", &[1, 0])]);
    graph.apply("MatMul", &[Named(&x), Named(&head)], &[]);
    let [batch, sequence] = batch_and_sequence;
    graph.output("logits", &[batch, sequence, Size::always(architecture.vocabulary)]);
    graph
}

fn gpt2_layers(
    graph: &mut Graph,
    architecture: &Architecture,
    tokens: &str,
    [length, mask]: [&str; 2],
) -> String {
    let table = [Named("transformer.wpe.weight"), Integers(&[0]), Named(length)];
    let positions = graph.apply("Slice", &table, &[]);
    let mut x = graph.apply("Add", &[Named(tokens), Named(&positions)], &[]);
    let (heads, size) = (architecture.heads as i64, architecture.attention().size as i64);
    for index in 0..architecture.layers {
        let part = |part: &str| format!("transformer.h.{index}.{part}");
        let normed = norm(graph, &part("ln_1"), &x);
        let packed = dense(graph, &part("attn.c_attn"), &normed);
        let shape = Integers(&[0, 0, 3, heads, size]);
        let packed = graph.apply("Reshape", &[Named(&packed), shape], &[]);
        // [query, key or value; batch; head; sequence; size]
        let packed =
            graph.apply("Transpose", &[Named(&packed)], &[integers("perm", &[2, 0, 3, 1, 4])]);
        let mut take = |index| graph.apply("Gather", &[Named(&packed), Integer(index)], &[]);
        let (queries, keys, values) = (take(0), take(1), take(2));
        let keys = graph.apply("Transpose", &[Named(&keys)], &[integers("perm", &[0, 1, 3, 2])]);
        let attended = attention(graph, architecture, [&queries, &keys, &values], mask);
        let attended = dense(graph, &part("attn.c_proj"), &attended);
        x = graph.apply("Add", &[Named(&x), Named(&attended)], &[]);
        let normed = norm(graph, &part("ln_2"), &x);
        let up = dense(graph, &part("mlp.c_fc"), &normed);
        let up = gelu(graph, &up);
        let down = dense(graph, &part("mlp.c_proj"), &up);
        x = graph.apply("Add", &[Named(&x), Named(&down)], &[]);
    }
    norm(graph, "transformer.ln_f", &x)
}

fn llama_layers(
    graph: &mut Graph,
    architecture: &Architecture,
    llama: Llama,
    tokens: &str,
    [length, mask]: [&str; 2],
) -> String {
    let heads = architecture.attention();
    let [keys, group, size] = [heads.keys, heads.group(), heads.size].map(|count| count as i64);
    // [sequence, size / 2]
    let length = graph.apply("Squeeze", &[Named(length)], &[]);
    let positions = graph.apply("Range", &[Integer(0), Named(&length), Integer(1)], &[]);
    let positions = graph.apply("Cast", &[Named(&positions)], &[integer("to", FLOAT.into())]);
    let positions = graph.apply("Unsqueeze", &[Named(&positions), Integers(&[1])], &[]);
    let speeds = llama.speeds(heads.size);
    let angles = graph.apply("Mul", &[Named(&positions), Floats(&speeds)], &[]);
    let turns = ["Cos", "Sin"].map(|operator| graph.apply(operator, &[Named(&angles)], &[]));
    let mut x = tokens.to_owned();
    for index in 0..architecture.layers {
        let part = |part: &str| format!("model.layers.{index}.{part}");
        let normed = rms_norm(graph, &part("input_layernorm"), &x, llama);
        // [batch, key head, query heads of it, sequence, size]
        let mut by_head = |name: &str, group: i64, norm: Option<&str>| {
            let mut x = torch_dense(graph, &part(name), &normed);
            if llama.qkv_bias {
                let bias = part(name) + ".bias";
                x = graph.apply("Add", &[Named(&x), Named(&bias)], &[]);
            }
            let shape = Integers(&[0, 0, keys, group, size]);
            x = graph.apply("Reshape", &[Named(&x), shape], &[]);
            if let Some(norm) = norm.filter(|_| llama.qk_norm) {
                x = rms_norm(graph, &part(norm), &x, llama);
            }
            graph.apply("Transpose", &[Named(&x)], &[integers("perm", &[0, 2, 3, 1, 4])])
        };
        let queries = by_head("self_attn.q_proj", group, Some("self_attn.q_norm"));
        let keys = by_head("self_attn.k_proj", 1, Some("self_attn.k_norm"));
        let values = by_head("self_attn.v_proj", 1, None);
        let [queries, keys] = [queries, keys].map(|x| turned(graph, &x, &turns, size));
        let keys = graph.apply("Transpose", &[Named(&keys)], &[integers("perm", &[0, 1, 2, 4, 3])]);
        let attended = attention(graph, architecture, [&queries, &keys, &values], mask);
        let attended = torch_dense(graph, &part("self_attn.o_proj"), &attended);
        x = graph.apply("Add", &[Named(&x), Named(&attended)], &[]);
        let normed = rms_norm(graph, &part("post_attention_layernorm"), &x, llama);
        let gate = torch_dense(graph, &part("mlp.gate_proj"), &normed);
        let share = graph.apply("Sigmoid", &[Named(&gate)], &[]);
        let gate = graph.apply("Mul", &[Named(&gate), Named(&share)], &[]);
        let up = torch_dense(graph, &part("mlp.up_proj"), &normed);
        let up = graph.apply("Mul", &[Named(&gate), Named(&up)], &[]);
        let down = torch_dense(graph, &part("mlp.down_proj"), &up);
        x = graph.apply("Add", &[Named(&x), Named(&down)], &[]);
    }
    rms_norm(graph, "model.norm", &x, llama)
}

/// Queries or keys turned by the angles with these cosines and sines.
fn turned(graph: &mut Graph, x: &str, [cosines, sines]: &[String; 2], size: i64) -> String {
    let mut half = |from: i64| {
        let range = [Integers(&[from]), Integers(&[from + size / 2]), Integers(&[4])];
        graph.apply("Slice", &[&[Named(x)], range.as_slice()].concat(), &[])
    };
    let (a, b) = (half(0), half(size / 2));
    let mut product = |x: &str, by: &str| graph.apply("Mul", &[Named(x), Named(by)], &[]);
    let (a_cosine, a_sine) = (product(&a, cosines), product(&a, sines));
    let (b_cosine, b_sine) = (product(&b, cosines), product(&b, sines));
    let first = graph.apply("Sub", &[Named(&a_cosine), Named(&b_sine)], &[]);
    let second = graph.apply("Add", &[Named(&b_cosine), Named(&a_sine)], &[]);
    graph.apply("Concat", &[Named(&first), Named(&second)], &[integer("axis", 4)])
}

fn rms_norm(graph: &mut Graph, name: &str, x: &str, llama: Llama) -> String {
    let square = graph.apply("Mul", &[Named(x), Named(x)], &[]);
    let mean = graph.apply("ReduceMean", &[Named(&square)], &[integers("axes", &[-1])]);
    let mean = graph.apply("Add", &[Named(&mean), Floats(&[llama.norm_epsilon as f32])], &[]);
    let root = graph.apply("Sqrt", &[Named(&mean)], &[]);
    let x = graph.apply("Div", &[Named(x), Named(&root)], &[]);
    graph.apply("Mul", &[Named(&x), Named(&format!("{name}.weight"))], &[])
}

/// A dense layer whose weight has outputs first, without its bias.
fn torch_dense(graph: &mut Graph, name: &str, x: &str) -> String {
    let weight = format!("{name}.weight");
    let weight = graph.apply("Transpose", &[Named(&weight)], &[integers("perm", &[1, 0])]);
    graph.apply("MatMul", &[Named(x), Named(&weight)], &[])
}

fn norm(graph: &mut Graph, name: &str, x: &str) -> String {
    let (weight, bias) = (format!("{name}.weight"), format!("{name}.bias"));
    let inputs = [Named(x), Named(&weight), Named(&bias)];
    graph.apply("LayerNormalization", &inputs, &[float("epsilon", LAYER_NORM_EPSILON)])
}

fn dense(graph: &mut Graph, name: &str, x: &str) -> String {
    let (weight, bias) = (format!("{name}.weight"), format!("{name}.bias"));
    let x = graph.apply("MatMul", &[Named(x), Named(&weight)], &[]);
    graph.apply("Add", &[Named(&x), Named(&bias)], &[])
}

/// Attention of every position over itself and those before it. Sequence and size are the last two
/// dimensions of the inputs, for keys the other way round.
fn attention(
    graph: &mut Graph,
    architecture: &Architecture,
    [queries, keys, values]: [&str; 3],
    mask: &str,
) -> String {
    let heads = architecture.attention();
    let scores = graph.apply("MatMul", &[Named(queries), Named(keys)], &[]);
    let scores = graph.apply("Mul", &[Named(&scores), Floats(&[heads.scale()])], &[]);
    let scores = graph.apply("Add", &[Named(&scores), Named(mask)], &[]);
    let weights = graph.apply("Softmax", &[Named(&scores)], &[integer("axis", -1)]);
    let x = graph.apply("MatMul", &[Named(&weights), Named(values)], &[]);
    let shape = Integers(&[0, heads.queries as i64, -1, heads.size as i64]);
    let x = graph.apply("Reshape", &[Named(&x), shape], &[]);
    let x = graph.apply("Transpose", &[Named(&x)], &[integers("perm", &[0, 2, 1, 3])]);
    graph.apply("Reshape", &[Named(&x), Integers(&[0, 0, heads.width() as i64])], &[])
}

/// GELU's tanh form, x · sigmoid(2 · sqrt(2/π) · (x + 0.044715 · x³)): operator set 17 has none.
fn gelu(graph: &mut Graph, x: &str) -> String {
    let cube = graph.apply("Pow", &[Named(x), Floats(&[3.0])], &[]);
    let cube = graph.apply("Mul", &[Named(&cube), Floats(&[GELU_CUBE])], &[]);
    let sum = graph.apply("Add", &[Named(x), Named(&cube)], &[]);
    let sum = graph.apply("Mul", &[Named(&sum), Floats(&[GELU_SLOPE])], &[]);
    let share = graph.apply("Sigmoid", &[Named(&sum)], &[]);
    graph.apply("Mul", &[Named(x), Named(&share)], &[])
}
