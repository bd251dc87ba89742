//! The blocks of the residual network: stem, residual blocks, head. Images enter as
//! `[batch, channels · height · width]`; between blocks an activation is
//! `[batch, height · width · channels]`.

use burn::tensor::Tensor;

use crate::block::{Block, Init, ParamSpec, Sharding};
use data::ImageShape;
use ops::{Activation, ConvolutionShape, GroupNormShape, Stack};

/// A norm uses fewer groups if this number does not divide its channel count.
const MAX_NORM_GROUPS: usize = 8;

/// Returns the number of groups for a group norm over `channels` channels.
pub(super) fn norm_groups(channels: usize) -> usize {
    (1..=MAX_NORM_GROUPS).rev().find(|&groups| channels.is_multiple_of(groups)).unwrap_or(1)
}

/// Applies a group norm. `params` holds the norm's scale and bias.
fn apply_group_norm(
    x: Tensor<2>,
    params: &[Tensor<1>],
    shortcut: Option<Tensor<2>>,
    shape: ImageShape,
    stack: Stack,
) -> Tensor<2> {
    let channels = shape.channels;
    let sizes =
        GroupNormShape { pixels: shape.pixel_count(), channels, groups: norm_groups(channels) };
    ops::group_norm(x, params[0].clone(), params[1].clone(), shortcut, sizes, stack)
}

/// Declares a convolution's weights with He initialization, which preserves the activation scale
/// through ReLUs (He et al. 2015).
fn kernel_spec(layer: &str, size: usize, inputs: usize, outputs: usize) -> ParamSpec {
    let std = (2.0 / (size * size * inputs) as f32).sqrt();
    let shape = vec![size, size, inputs, outputs];
    let name = format!("{layer}.weight");
    ParamSpec {
        name,
        shape,
        init: Init::Normal { std },
        decay: true,
        sharding: Sharding::Replicated,
        quantisation: None,
    }
}

/// Describes a convolution with a `size`×`size` kernel and "same" padding.
fn conv_shape(
    input_shape: ImageShape,
    batch: usize,
    outputs: usize,
    size: usize,
    stride: usize,
) -> ConvolutionShape {
    ConvolutionShape {
        batch,
        height: input_shape.height,
        width: input_shape.width,
        channels: input_shape.channels,
        out_channels: outputs,
        kernel_size: size,
        stride,
        padding: size / 2,
    }
}

/// Declares a norm's scale and bias.
fn norm_specs(name: &str, channels: usize, scale: Init) -> [ParamSpec; 2] {
    [
        ParamSpec::vector(format!("{name}.norm.weight"), channels, scale),
        ParamSpec::vector(format!("{name}.norm.bias"), channels, Init::Zeros),
    ]
}

/// Builds the stem, the convolution that is applied to the input images.
pub(super) fn stem(input_shape: ImageShape, output_shape: ImageShape, stride: usize) -> Block {
    let mut params =
        vec![kernel_spec("stem.convolution", 3, input_shape.channels, output_shape.channels)];
    params.extend(norm_specs("stem", output_shape.channels, Init::Ones));

    Block::new(params, move |params, input, context| {
        let x = input.features();
        let [batch, _] = x.dims();
        let sizes = conv_shape(input_shape, batch, output_shape.channels, 3, stride);
        let x = ops::convolution_channels_first(x, params[0].clone(), sizes, context.stack);
        apply_group_norm(x, &params[1..3], None, output_shape, context.stack)
            .reshape([batch, output_shape.value_count()])
    })
    .stackable()
    // The input in both layouts, and the outputs of the convolution and the norm.
    .saving(2 * input_shape.value_count() + 2 * output_shape.value_count())
}

/// Builds a residual block: two convolutions with a skip connection.
pub(super) fn residual(
    name: &str,
    input_shape: ImageShape,
    output_shape: ImageShape,
    stride: usize,
) -> Block {
    let channels = output_shape.channels;
    let mut params = vec![kernel_spec(&format!("{name}.first"), 3, input_shape.channels, channels)];
    params.extend(norm_specs(&format!("{name}.first"), channels, Init::Ones));
    params.push(kernel_spec(&format!("{name}.second"), 3, channels, channels));
    // Initialize this scale to zero so that the block starts out as just its shortcut (Goyal et al.
    // 2017).
    params.extend(norm_specs(&format!("{name}.second"), channels, Init::Zeros));
    if stride != 1 || input_shape.channels != channels {
        // The shape changes, so the shortcut needs a projection.
        params.push(kernel_spec(&format!("{name}.shortcut"), 1, input_shape.channels, channels));
    }

    Block::new(params, move |params, input, context| {
        let x = input.features();
        let [batch, _] = x.dims();
        let x = x.reshape([batch * input_shape.pixel_count(), input_shape.channels]);

        // `params` holds the first kernel (0) and its norm (1, 2), the second kernel (3) and its
        // norm
        // (4, 5), and the optional shortcut kernel (6).
        let first_conv = conv_shape(input_shape, batch, channels, 3, stride);
        let hidden = ops::convolution(x.clone(), params[0].clone(), first_conv, context.stack);
        let hidden = apply_group_norm(hidden, &params[1..3], None, output_shape, context.stack);
        let second_conv = conv_shape(output_shape, batch, channels, 3, 1);
        let hidden = ops::convolution(hidden, params[3].clone(), second_conv, context.stack);

        let shortcut = match params.get(6) {
            None => x,
            Some(weight) => {
                let sizes = conv_shape(input_shape, batch, channels, 1, stride);
                ops::convolution(x, weight.clone(), sizes, context.stack)
            }
        };
        apply_group_norm(hidden, &params[4..6], Some(shortcut), output_shape, context.stack)
            .reshape([batch, output_shape.value_count()])
    })
    .stackable()
    // The outputs of two convolutions and two norms.
    .saving(4 * output_shape.value_count())
}

/// Builds the head: global average pooling followed by one logit per class.
pub(super) fn head(input_shape: ImageShape, classes: usize) -> Block {
    let channels = input_shape.channels;
    let weight = ParamSpec {
        name: "head.weight".into(),
        shape: vec![channels, classes],
        init: Init::Normal { std: (1.0 / channels as f32).sqrt() },
        decay: true,
        sharding: Sharding::Replicated,
        quantisation: None,
    };
    let bias = ParamSpec::vector("head.bias".into(), classes, Init::Zeros);

    Block::new(vec![weight, bias], move |params, input, context| {
        let pooled = ops::mean_over_pixels(input.features(), channels);
        ops::linear(
            pooled,
            params[0].clone(),
            Some(params[1].clone()),
            Activation::None,
            context.stack,
        )
    })
    .stackable()
    .saving(channels + classes)
}
