//! The blocks of the residual network: stem, residual blocks, head. Images enter as
//! `[batch, channels · height · width]`; between blocks an activation is
//! `[batch, height · width · channels]`.

use burn::tensor::Tensor;

use crate::block::{Block, Cut, Init, ParamSpec};
use data::Shape;
use ops::{Activation, Convolution, GroupNorm};

/// Most groups per norm; fewer where they do not divide the channels.
const GROUPS_MAX: usize = 8;

/// Groups of a norm over so many channels.
pub(super) fn groups(channels: usize) -> usize {
    (1..=GROUPS_MAX).rev().find(|&groups| channels.is_multiple_of(groups)).unwrap_or(1)
}

fn normalise(
    x: Tensor<2>,
    params: &[Tensor<1>],
    shortcut: Option<Tensor<2>>,
    shape: Shape,
) -> Tensor<2> {
    let channels = shape.channels;
    let sizes = GroupNorm { pixels: shape.pixels(), channels, groups: groups(channels) };
    ops::group_norm(x, params[0].clone(), params[1].clone(), shortcut, sizes)
}

/// The weights of a convolution. They begin with the variance that keeps the size of activations
/// through rectifiers (He et al. 2015).
fn kernel(layer: &str, size: usize, inputs: usize, outputs: usize) -> ParamSpec {
    let std = (2.0 / (size * size * inputs) as f32).sqrt();
    let shape = vec![size, size, inputs, outputs];
    let name = format!("{layer}.weight");
    ParamSpec { name, shape, init: Init::Normal { std }, decay: true, cut: Cut::Whole }
}

/// A convolution with a kernel of `size`², padded so that the borders are kept.
fn convolution(
    from: Shape,
    batch: usize,
    outputs: usize,
    size: usize,
    stride: usize,
) -> Convolution {
    Convolution {
        batch,
        height: from.height,
        width: from.width,
        channels: from.channels,
        outputs,
        kernel: size,
        stride,
        padding: size / 2,
    }
}

/// The scale and shift of a norm.
fn norm(name: &str, channels: usize, scale: Init) -> [ParamSpec; 2] {
    [
        ParamSpec::vector(format!("{name}.norm.weight"), channels, scale),
        ParamSpec::vector(format!("{name}.norm.bias"), channels, Init::Zeros),
    ]
}

/// The first convolution, from images of the shape `from` to activations of the shape `to`.
pub(super) fn stem(from: Shape, to: Shape, stride: usize) -> Block {
    let mut params = vec![kernel("stem.convolution", 3, from.channels, to.channels)];
    params.extend(norm("stem", to.channels, Init::Ones));
    Block::new(params, move |params, input, _context| {
        let x = input.features();
        let [batch, _] = x.dims();
        let sizes = convolution(from, batch, to.channels, 3, stride);
        let x = ops::convolution_of_images(x, params[0].clone(), sizes);
        normalise(x, &params[1..3], None, to).reshape([batch, to.values()])
    })
}

/// Two convolutions with a shortcut around them.
pub(super) fn residual(name: &str, from: Shape, to: Shape, stride: usize) -> Block {
    let channels = to.channels;
    let mut params = vec![kernel(&format!("{name}.first"), 3, from.channels, channels)];
    params.extend(norm(&format!("{name}.first"), channels, Init::Ones));
    params.push(kernel(&format!("{name}.second"), 3, channels, channels));
    // Begins at 0, so that the block begins as its shortcut (Goyal et al. 2017).
    params.extend(norm(&format!("{name}.second"), channels, Init::Zeros));
    if stride != 1 || from.channels != channels {
        // The shortcut's projection, since the shape changes.
        params.push(kernel(&format!("{name}.shortcut"), 1, from.channels, channels));
    }
    Block::new(params, move |params, input, _context| {
        let x = input.features();
        let [batch, _] = x.dims();
        let x = x.reshape([batch * from.pixels(), from.channels]);
        let first = convolution(from, batch, channels, 3, stride);
        let inner = ops::convolution(x.clone(), params[0].clone(), first);
        let inner = normalise(inner, &params[1..3], None, to);
        let second = convolution(to, batch, channels, 3, 1);
        let inner = ops::convolution(inner, params[3].clone(), second);
        let shortcut = match params.get(6) {
            None => x,
            Some(weight) => {
                let sizes = convolution(from, batch, channels, 1, stride);
                ops::convolution(x, weight.clone(), sizes)
            }
        };
        normalise(inner, &params[4..6], Some(shortcut), to).reshape([batch, to.values()])
    })
}

/// Mean over the image, then one logit per class.
pub(super) fn head(from: Shape, classes: usize) -> Block {
    let channels = from.channels;
    let weight = ParamSpec {
        name: "head.weight".into(),
        shape: vec![channels, classes],
        init: Init::Normal { std: (1.0 / channels as f32).sqrt() },
        decay: true,
        cut: Cut::Whole,
    };
    let bias = ParamSpec::vector("head.bias".into(), classes, Init::Zeros);
    Block::new(vec![weight, bias], move |params, input, _context| {
        let pooled = ops::mean_over_pixels(input.features(), channels);
        ops::linear(pooled, params[0].clone(), Some(params[1].clone()), Activation::None)
    })
}
