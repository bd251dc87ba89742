//! The operations composed of burn's, as references.

use burn::tensor::module::conv2d;
use burn::tensor::ops::ConvOptions;
use burn::tensor::{Bool, Int, Tensor, TensorData, activation};
use ops::{
    Activation, Convolution, GROUP_NORM_EPSILON, GroupNorm, Heads, LAYER_NORM_EPSILON, RotaryAngles,
};

pub(super) fn linear(
    x: Tensor<2>,
    weight: Tensor<2>,
    bias: Option<Tensor<1>>,
    activation: Activation,
) -> Tensor<2> {
    let product = x.matmul(weight);
    let shifted = match bias {
        Some(bias) => product + bias.unsqueeze(),
        None => product,
    };
    match activation {
        Activation::None => shifted,
        Activation::Gelu => activation::gelu_approximate(shifted),
        Activation::SwiGlu => {
            let halves = shifted.chunk(2, 1);
            activation::silu(halves[0].clone()) * halves[1].clone()
        }
    }
}

pub(super) fn layer_norm(x: Tensor<2>, weight: Tensor<1>, bias: Tensor<1>) -> Tensor<2> {
    let centred = x.clone() - x.mean_dim(1);
    rms_norm(centred, weight, LAYER_NORM_EPSILON) + bias.unsqueeze()
}

pub(super) fn rms_norm(x: Tensor<2>, weight: Tensor<1>, epsilon: f32) -> Tensor<2> {
    let mean_square = (x.clone() * x.clone()).mean_dim(1);
    x / (mean_square + epsilon).sqrt() * weight.unsqueeze()
}

pub(super) fn rotary(packed: Tensor<2>, heads: Heads, angles: &RotaryAngles) -> Tensor<2> {
    let ([rows, width], half) = (packed.dims(), heads.size / 2);
    let positions = angles.len() / half;
    let part = |i: usize| {
        let values: Vec<f32> = angles.iter().map(|turn| turn[i]).collect();
        let data = TensorData::new(values, [1, positions, 1, half]);
        Tensor::<4>::from_data(data, &packed.device())
    };
    let (cosines, sines) = (part(0), part(1));
    let turned = heads.queries + heads.keys;
    let halves = packed.clone().narrow(1, 0, turned * heads.size);
    let halves = halves.reshape([rows / positions, positions, turned, heads.size]).chunk(2, 3);
    let [a, b] = [halves[0].clone(), halves[1].clone()];
    let first = a.clone() * cosines.clone() - b.clone() * sines.clone();
    let both = Tensor::cat(vec![first, b * cosines + a * sines], 3);
    let rest = packed.narrow(1, turned * heads.size, width - turned * heads.size);
    Tensor::cat(vec![both.reshape([rows, turned * heads.size]), rest], 1)
}

pub(super) fn attention(packed: Tensor<2>, sequence: usize, heads: Heads) -> Tensor<2> {
    let Heads { queries, keys, size } = heads;
    let ([rows, _], device) = (packed.dims(), packed.device());
    let batch = rows / sequence;
    let part = |first: usize, count: usize| {
        let part = packed.clone().narrow(1, first * size, count * size);
        part.reshape([batch, sequence, count, size]).swap_dims(1, 2)
    };
    let shared = |first: usize| -> Tensor<4> {
        let part: Tensor<5> = part(first, keys).unsqueeze_dim(2);
        part.repeat_dim(2, heads.group()).reshape([batch, queries, sequence, size])
    };
    let scores = part(0, queries).matmul(shared(queries).swap_dims(2, 3)) * heads.scale();
    let future: Tensor<2, Bool> = Tensor::<2>::ones([sequence, sequence], &device).triu(1).bool();
    let future = future.unsqueeze::<4>().expand([batch, queries, sequence, sequence]);
    // The library's softmax gives other bits if no gradient is recorded, as in a block that is computed again later.
    let scores = scores.mask_fill(future, f32::NEG_INFINITY);
    let powers = (scores.clone() - scores.detach().max_dim(3)).exp();
    let weights = powers.clone() / powers.sum_dim(3);
    weights.matmul(shared(queries + keys)).swap_dims(1, 2).reshape([rows, heads.width()])
}

/// The sum of the losses.
pub(super) fn cross_entropy(logits: Tensor<2>, targets: &Tensor<1, Int>) -> Tensor<1> {
    let chosen = activation::log_softmax(logits, 1).gather(1, targets.clone().unsqueeze_dim(1));
    -chosen.sum()
}

pub(super) fn convolution(x: Tensor<2>, weight: Tensor<1>, sizes: Convolution) -> Tensor<2> {
    let Convolution { batch, height, width, channels, outputs, kernel, stride, padding } = sizes;
    let image = x.reshape([batch, height, width, channels]).permute([0, 3, 1, 2]);
    let weight = weight.reshape([kernel, kernel, channels, outputs]).permute([3, 2, 0, 1]);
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
    sizes: GroupNorm,
) -> Tensor<2> {
    let [rows, channels] = x.dims();
    let GroupNorm { pixels, groups, .. } = sizes;
    let (batch, members) = (rows / pixels, channels / groups);
    let x = x.reshape([batch, pixels, groups, members]);
    let centred = x.clone() - x.mean_dims(&[1, 3]);
    let variance = (centred.clone() * centred.clone()).mean_dims(&[1, 3]);
    let normed = (centred / (variance + GROUP_NORM_EPSILON).sqrt()).reshape([rows, channels]);
    let scaled = normed * weight.unsqueeze() + bias.unsqueeze();
    activation::relu(match shortcut {
        Some(shortcut) => scaled + shortcut,
        None => scaled,
    })
}
