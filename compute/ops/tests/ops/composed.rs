//! Reference implementations of the fused operations, composed of burn's primitives.

use burn::tensor::module::conv2d;
use burn::tensor::ops::ConvOptions;
use burn::tensor::{Bool, Int, Tensor, TensorData, activation};
use ops::{
    Activation, ConvolutionShape, GROUP_NORM_EPSILON, GroupNormShape, HeadLayout,
    LAYER_NORM_EPSILON, RotaryAngles,
};

pub(super) fn linear(
    x: Tensor<2>,
    weight: Tensor<2>,
    bias: Option<Tensor<1>>,
    activation: Activation,
) -> Tensor<2> {
    let product = x.matmul(weight);
    let pre_activation = match bias {
        Some(bias) => product + bias.unsqueeze(),
        None => product,
    };

    match activation {
        Activation::None => pre_activation,
        Activation::Gelu => activation::gelu_approximate(pre_activation),
        Activation::SwiGlu => {
            let halves = pre_activation.chunk(2, 1);
            activation::silu(halves[0].clone()) * halves[1].clone()
        }
    }
}

pub(super) fn layer_norm(x: Tensor<2>, weight: Tensor<1>, bias: Tensor<1>) -> Tensor<2> {
    let centred_x = x.clone() - x.mean_dim(1);
    rms_norm(centred_x, weight, LAYER_NORM_EPSILON) + bias.unsqueeze()
}

pub(super) fn rms_norm(x: Tensor<2>, weight: Tensor<1>, epsilon: f32) -> Tensor<2> {
    let mean_square = (x.clone() * x.clone()).mean_dim(1);
    x / (mean_square + epsilon).sqrt() * weight.unsqueeze()
}

pub(super) fn rotary(qkv: Tensor<2>, heads: HeadLayout, angles: &RotaryAngles) -> Tensor<2> {
    let [rows, width] = qkv.dims();
    let half_head = heads.head_dim / 2;
    let positions = angles.len() / half_head;
    let angle_component = |i: usize| {
        let values: Vec<f32> = angles.iter().map(|cos_sin| cos_sin[i]).collect();
        let data = TensorData::new(values, [1, positions, 1, half_head]);
        Tensor::<4>::from_data(data, &qkv.device())
    };
    let cosines = angle_component(0);
    let sines = angle_component(1);

    let rotated_heads = heads.query_heads + heads.kv_heads;
    let halves = qkv.clone().narrow(1, 0, rotated_heads * heads.head_dim);
    let halves =
        halves.reshape([rows / positions, positions, rotated_heads, heads.head_dim]).chunk(2, 3);
    let [a, b] = [halves[0].clone(), halves[1].clone()];
    let first_half = a.clone() * cosines.clone() - b.clone() * sines.clone();
    let rotated_qk = Tensor::cat(vec![first_half, b * cosines + a * sines], 3);

    let value_heads =
        qkv.narrow(1, rotated_heads * heads.head_dim, width - rotated_heads * heads.head_dim);
    Tensor::cat(vec![rotated_qk.reshape([rows, rotated_heads * heads.head_dim]), value_heads], 1)
}

pub(super) fn attention(qkv: Tensor<2>, sequence_length: usize, heads: HeadLayout) -> Tensor<2> {
    let HeadLayout { query_heads, kv_heads: kv_head_count, head_dim } = heads;
    let [rows, _] = qkv.dims();
    let device = qkv.device();
    let batch = rows / sequence_length;

    let select_heads = |first_head: usize, count: usize| {
        let head_columns = qkv.clone().narrow(1, first_head * head_dim, count * head_dim);
        head_columns.reshape([batch, sequence_length, count, head_dim]).swap_dims(1, 2)
    };
    let repeat_kv_heads = |first_head: usize| -> Tensor<4> {
        let kv_heads: Tensor<5> = select_heads(first_head, kv_head_count).unsqueeze_dim(2);
        kv_heads.repeat_dim(2, heads.group_size()).reshape([
            batch,
            query_heads,
            sequence_length,
            head_dim,
        ])
    };

    let scores = select_heads(0, query_heads).matmul(repeat_kv_heads(query_heads).swap_dims(2, 3))
        * heads.scale();
    let causal_mask: Tensor<2, Bool> =
        Tensor::<2>::ones([sequence_length, sequence_length], &device).triu(1).bool();
    let causal_mask =
        causal_mask.unsqueeze::<4>().expand([batch, query_heads, sequence_length, sequence_length]);

    // Write out the softmax, because burn's own rounds differently when no gradient is recorded, as
    // happens in a block whose activations are recomputed later.
    let scores = scores.mask_fill(causal_mask, f32::NEG_INFINITY);
    let exponentials = (scores.clone() - scores.detach().max_dim(3)).exp();
    let weights = exponentials.clone() / exponentials.sum_dim(3);
    weights
        .matmul(repeat_kv_heads(query_heads + kv_head_count))
        .swap_dims(1, 2)
        .reshape([rows, heads.query_width()])
}

/// Returns the sum of the losses.
pub(super) fn cross_entropy(logits: Tensor<2>, targets: &Tensor<1, Int>) -> Tensor<1> {
    let target_log_probs =
        activation::log_softmax(logits, 1).gather(1, targets.clone().unsqueeze_dim(1));
    -target_log_probs.sum()
}

pub(super) fn convolution(x: Tensor<2>, weight: Tensor<1>, sizes: ConvolutionShape) -> Tensor<2> {
    let ConvolutionShape {
        batch,
        height,
        width,
        channels,
        out_channels: outputs,
        kernel_size: kernel,
        stride,
        padding,
    } = sizes;
    let image = x.reshape([batch, height, width, channels]).permute([0, 3, 1, 2]);
    let weight = weight.reshape([kernel, kernel, channels, outputs]).permute([3, 2, 0, 1]);
    // Dilation 1 and a single group.
    let options = ConvOptions::new([stride, stride], [padding, padding], [1, 1], 1);
    let out = conv2d(image, weight, None, options);
    let [_, _, rows, columns] = out.dims();
    out.permute([0, 2, 3, 1]).reshape([batch * rows * columns, outputs])
}

pub(super) fn group_norm(
    x: Tensor<2>,
    weight: Tensor<1>,
    bias: Tensor<1>,
    shortcut: Option<Tensor<2>>,
    sizes: GroupNormShape,
) -> Tensor<2> {
    let [rows, channels] = x.dims();
    let GroupNormShape { pixels, groups, .. } = sizes;
    let batch = rows / pixels;
    let channels_per_group = channels / groups;
    let x = x.reshape([batch, pixels, groups, channels_per_group]);

    let centred_x = x.clone() - x.mean_dims(&[1, 3]);
    let variance = (centred_x.clone() * centred_x.clone()).mean_dims(&[1, 3]);
    let normalized_x =
        (centred_x / (variance + GROUP_NORM_EPSILON).sqrt()).reshape([rows, channels]);

    let affine_output = normalized_x * weight.unsqueeze() + bias.unsqueeze();
    activation::relu(match shortcut {
        Some(shortcut) => affine_output + shortcut,
        None => affine_output,
    })
}
