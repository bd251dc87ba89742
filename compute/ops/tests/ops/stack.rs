//! Checks that a stack of microbatches gives the same bits as a pass for each of them.

use burn::tensor::{Device, Tensor};
use half::bf16;
use ops::testing::seeded_noise;
use ops::{
    Activation, ConvolutionShape, GroupNormShape, HeadLayout, Mode, Stack, StepKey, TensorGroup,
    tensor_from_slice, tensor_into_vec, with_gradient,
};

const MICROBATCHES: usize = 4;

/// An operation's input, its parameters, its stack, and the index of its first microbatch.
type Operation<'a> = &'a dyn Fn(Tensor<2>, &[Tensor<1>], Stack, usize) -> Tensor<2>;

/// Returns the output, the input's gradient, and each parameter's gradient.
fn run_pass(
    [rows, width]: [usize; 2],
    param_lens: &[usize],
    operation: Operation<'_>,
    stack: Stack,
    first_microbatch: usize,
) -> Vec<Vec<f32>> {
    let device = Device::flex().autodiff();
    let microbatches = first_microbatch..first_microbatch + stack.microbatches();
    let stacked_noise = |name: &str, len: usize| -> Vec<f32> {
        microbatches.clone().flat_map(|it| seeded_noise(&format!("{name} {it}"), len)).collect()
    };

    let x = tensor_from_slice(&stacked_noise("x", rows * width), &device).require_grad();
    let new_param = |(index, &len): (usize, &usize)| {
        tensor_from_slice(&seeded_noise(&format!("parameter {index}"), len), &device).require_grad()
    };
    let params: Vec<Tensor<1>> = param_lens.iter().enumerate().map(new_param).collect();

    let input = x.clone().reshape([stack.microbatches() * rows, width]);
    let output = operation(input, &params, stack, first_microbatch);
    let values = tensor_into_vec(output.clone());
    let upstream = stacked_noise("gradient", values.len() / stack.microbatches());
    let upstream = tensor_from_slice(&upstream, &Device::flex()).reshape(output.dims());
    let gradients = with_gradient(output, upstream).backward();

    let gradient_of =
        |leaf: &Tensor<1>| tensor_into_vec(leaf.grad(&gradients).expect("a gradient"));
    [values, gradient_of(&x)].into_iter().chain(params.iter().map(gradient_of)).collect()
}

/// `input_shape` is that of one microbatch.
fn check(input_shape: [usize; 2], param_lens: &[usize], operation: Operation<'_>) {
    let run = |stack, first| run_pass(input_shape, param_lens, operation, stack, first);
    let separate: Vec<_> = (0..MICROBATCHES).map(|it| run(Stack::SINGLE, it)).collect();

    for sums_in_bf16 in [false, true] {
        let round = |x: f32| if sums_in_bf16 { bf16::from_f32(x).to_f32() } else { x };
        let add = |a: f32, b: f32| round(round(a) + round(b));

        for (index, actual) in run(Stack::new(MICROBATCHES, sums_in_bf16), 0).iter().enumerate() {
            let [a, b, c, d] = [0, 1, 2, 3].map(|microbatch| &separate[microbatch][index][..]);
            let expected: Vec<f32> = match index {
                0 | 1 => [a, b, c, d].concat(),
                _ => (0..a.len()).map(|i| add(add(a[i], b[i]), add(c[i], d[i]))).collect(),
            };
            let bits = |values: &[f32]| Vec::from_iter(values.iter().map(|it| it.to_bits()));
            assert!(bits(actual) == bits(&expected), "result {index}, bf16: {sums_in_bf16}");
        }
    }
}

#[test]
fn linear_layers() {
    // The cases use the kernel for few rows, several tasks, and several blocks of the inner sum.
    for [rows, inputs, outputs] in [[7, 13, 22], [30, 200, 202], [390, 9, 18]] {
        check([rows, inputs], &[inputs * outputs, outputs], &|x, params, stack, _| {
            ops::linear(x, params[0].clone(), Some(params[1].clone()), Activation::SwiGlu, stack)
        });
    }
}

#[test]
fn norms() {
    // A microbatch ends in the middle of a chunk of rows.
    check([45, 500], &[500, 500], &|x, params, stack, _| {
        ops::layer_norm(x, params[0].clone(), params[1].clone(), stack)
    });

    let heads = HeadLayout { query_heads: 4, kv_heads: 2, head_dim: 6 };
    check([5, heads.qkv_width()], &[6, 6], &|qkv, params, stack, _| {
        let weights = [params[0].clone(), params[1].clone()];
        ops::head_norms(qkv, heads, weights, 1e-3, &TensorGroup::single_rank(), stack)
    });
}

#[test]
fn convolutions_and_group_norms() {
    check([3 * 20 * 20, 6], &[3 * 3 * 6 * 16, 16, 16], &|x, params, stack, _| {
        let sizes = ConvolutionShape {
            batch: 3 * stack.microbatches(),
            height: 20,
            width: 20,
            channels: 6,
            out_channels: 16,
            kernel_size: 3,
            stride: 1,
            padding: 1,
        };
        let x = ops::convolution(x, params[0].clone(), sizes, stack);

        let sizes = GroupNormShape { pixels: 20 * 20, channels: 16, groups: 4 };
        ops::group_norm(x, params[1].clone(), params[2].clone(), None, sizes, stack)
    });
}

#[test]
fn dropout() {
    check([5, 7], &[], &|x, _, stack, first_microbatch| {
        let key = StepKey { seed: 1, step: 2, microbatch: first_microbatch as u64 };
        ops::dropout(x, 0.4, "layer", Mode::Train(key), stack)
    });
}
