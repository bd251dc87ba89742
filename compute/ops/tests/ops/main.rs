//! Compares the output and gradients of every fused operation with a reference composed of burn's
//! primitives.

mod composed;
mod gpu;
mod stack;

use burn::tensor::{Device, Int, Tensor};
use half::bf16;
use ops::testing::{assert_thread_count_invariant, seeded_noise};
use ops::{
    Activation, Addend, ConvolutionShape, GroupNormShape, HeadLayout, Matrix, RightOperand,
    RotaryAngles, Sequences, Stack, TensorGroup, causal_attention, convolution, cross_entropy,
    embedding, enable_bf16, group_norm, head_norms, layer_norm, linear, linear_transposed, product,
    rms_norm, rotary, tensor_from_slice, tensor_into_vec,
};

/// Runs the fused and reference implementations on leaf tensors of the given lengths and compares
/// them. The second argument of `operation` selects the fused implementation.
fn assert_matches_reference(
    lengths: &[usize],
    operation: impl Fn(Vec<Tensor<1>>, bool) -> Tensor<2>,
) {
    let device = Device::flex().autodiff();
    let output_and_gradients = |use_fused: bool| {
        let leaves: Vec<Tensor<1>> = lengths
            .iter()
            .enumerate()
            .map(|(i, &n)| {
                tensor_from_slice(&seeded_noise(&format!("input {i}"), n), &device).require_grad()
            })
            .collect();

        let output = operation(leaves.clone(), use_fused);
        let values = tensor_into_vec(output.clone());
        let weights = tensor_from_slice(&seeded_noise("weights", values.len()), &device);
        let gradients = (output.clone() * weights.reshape(output.dims())).sum().backward();

        let mut results = vec![values];
        for leaf in leaves {
            results.push(tensor_into_vec(leaf.grad(&gradients).expect("a gradient")));
        }
        results
    };

    for (result_index, (actual, expected)) in
        output_and_gradients(true).iter().zip(&output_and_gradients(false)).enumerate()
    {
        assert_eq!(actual.len(), expected.len(), "part {result_index}");
        let max_magnitude = expected.iter().fold(1e-3f32, |a, &b| a.max(b.abs()));
        for (i, (a, b)) in actual.iter().zip(expected).enumerate() {
            assert!(
                (a - b).abs() < 2e-5 * max_magnitude,
                "part {result_index}, element {i}: {a}, expected {b}"
            );
        }
    }
}

#[test]
fn layer_norm_matches_reference() {
    assert_matches_reference(&[501 * 37, 37, 37], |leaves, use_fused| {
        let [x, weight, bias] = leaves.try_into().expect("three");
        let x = x.reshape([501, 37]) * 3.0 + 1.0;
        if use_fused {
            return layer_norm(x, weight, bias, Stack::SINGLE);
        }
        composed::layer_norm(x, weight, bias)
    });
}

#[test]
fn rms_norm_matches_reference() {
    assert_matches_reference(&[501 * 37, 37], |leaves, use_fused| {
        let [x, weight] = leaves.try_into().expect("two");
        let x = x.reshape([501, 37]) * 3.0 + 1.0;
        if use_fused {
            return rms_norm(x, weight, 1e-3, Stack::SINGLE);
        }
        composed::rms_norm(x, weight, 1e-3)
    });
}

#[test]
fn linear_matches_reference_with_and_without_bias_and_activation() {
    for activation in [Activation::None, Activation::Gelu, Activation::SwiGlu] {
        // 801 rows are enough to be split across several tasks.
        assert_matches_reference(&[801 * 13, 13 * 22, 22], |leaves, use_fused| {
            let [x, weight, bias] = leaves.try_into().expect("three");
            let x = x.reshape([801, 13]) * 2.0;
            if use_fused {
                return linear(x, weight, Some(bias), activation, Stack::SINGLE);
            }
            composed::linear(x, weight.reshape([13, 22]), Some(bias), activation)
        });
    }

    assert_matches_reference(&[9 * 13, 13 * 21], |leaves, use_fused| {
        let [x, weight] = leaves.try_into().expect("two");
        let x = x.reshape([9, 13]);
        if use_fused {
            return linear(x, weight, None, Activation::None, Stack::SINGLE);
        }
        composed::linear(x, weight.reshape([13, 21]), None, Activation::None)
    });
}

#[test]
fn linear_with_transposed_weight_matches_reference() {
    assert_matches_reference(&[9 * 13, 13 * 21], |leaves, use_fused| {
        let [x, weight] = leaves.try_into().expect("two");
        let x = x.reshape([9, 13]);
        if use_fused {
            return linear_transposed(x, weight);
        }
        composed::linear(x, weight.reshape([21, 13]).transpose(), None, Activation::None)
    });
}

#[test]
fn products_are_correct_for_any_size_and_layout() {
    let sizes = [
        [1, 1, 1],
        [7, 300, 33],
        [13, 5, 100],
        [97, 601, 31],
        [200, 64, 129],
        [99, 387, 389],
        [1543, 3, 70],
    ];

    for (use_bf16, [rows, depth, columns]) in
        sizes.map(|sizes| (false, sizes)).into_iter().chain(sizes.map(|sizes| (true, sizes)))
    {
        let a = seeded_noise("a", rows * depth);
        let b = seeded_noise("b", depth * columns);
        if use_bf16 {
            // Changing global state is safe because nextest runs each test in its own process.
            enable_bf16();
        }

        let round = |x| if use_bf16 { bf16::from_f32(x).to_f64() } else { f64::from(x) };
        let row_major = [Matrix::dense(&a, depth), Matrix::dense(&b, columns)];
        let column_major =
            [Matrix::dense(&a, rows), Matrix::dense(&b, depth)].map(Matrix::transposed);
        for (is_column_major, [a_matrix, b_matrix]) in [(false, row_major), (true, column_major)] {
            let actual = product(&a_matrix, &b_matrix, None);
            for (i, &actual) in actual.iter().enumerate() {
                let row = i / columns;
                let column = i % columns;
                let term = |k: usize| {
                    let (a, b) = match is_column_major {
                        false => (a[row * depth + k], b[k * columns + column]),
                        true => (a[k * rows + row], b[column * depth + k]),
                    };
                    round(a) * round(b)
                };
                let expected: f64 = (0..depth).map(term).sum();
                assert!(
                    (f64::from(actual) - expected).abs() < 1e-4,
                    "{actual}, expected {expected}"
                );
            }
        }
    }
}

#[test]
fn splitting_a_product_gives_bit_identical_results() {
    // The right operand is packed in blocks (strips). These sizes give 3 × 3 strips, and leave the
    // last output tiles incomplete.
    let [rows, depth, columns] = [203, 771, 397];
    let a = seeded_noise("a", rows * depth);
    let b = seeded_noise("b", depth * columns);
    let bias = seeded_noise("bias", columns);
    let a = Matrix::dense(&a, depth);
    let b = Matrix::dense(&b, columns);

    for use_bf16 in [false, true] {
        if use_bf16 {
            enable_bf16();
        }
        // The helper compares (loss, values). There is no loss here.
        assert_thread_count_invariant(|| (0.0, product(&a, &b, Some(&bias))));

        let prepacked_b = RightOperand::prepacked(b.clone());
        for [depth, columns] in [[depth, columns], [402, 195], [6, 3]] {
            let a = a.submatrix(0..rows, 0..depth);
            let b = b.submatrix(0..depth, 0..columns);
            let mut actual = vec![f32::NAN; rows * columns];
            prepacked_b.multiply(
                &a,
                Addend::Zero,
                &mut actual.chunks_mut(columns).collect::<Vec<_>>(),
            );
            actual.iter_mut().zip(bias[..columns].iter().cycle()).for_each(|(x, bias)| *x += bias);
            assert!(actual == product(&a, &b, Some(&bias[..columns])), "{depth} × {columns}");
        }
    }
}

#[test]
fn rotary_matches_reference_and_depends_only_on_relative_position() {
    let heads = HeadLayout { query_heads: 4, kv_heads: 2, head_dim: 6 };
    let angles = |positions: std::ops::Range<usize>| -> RotaryAngles {
        let angles = positions.flat_map(|t| [1.0, 0.3, 0.05].map(|frequency| frequency * t as f32));
        angles.map(|angle| [angle.cos(), angle.sin()]).collect()
    };

    assert_matches_reference(&[2 * 5 * heads.qkv_width()], |leaves, use_fused| {
        let qkv = leaves[0].clone().reshape([2 * 5, heads.qkv_width()]);
        if use_fused {
            return rotary(qkv, heads, angles(0..5));
        }
        composed::rotary(qkv, heads, &angles(0..5))
    });

    let qkv = tensor_from_slice(&seeded_noise("packed", 5 * heads.qkv_width()), &Device::flex());
    let attend_from = |first_position| {
        let qkv = qkv.clone().reshape([5, heads.qkv_width()]);
        let rotated_qkv = rotary(qkv, heads, angles(first_position..first_position + 5));
        tensor_into_vec(causal_attention(rotated_qkv, &Sequences::uniform(1, 5), heads))
    };
    let output_at_0 = attend_from(0);
    let output_at_100 = attend_from(100);
    assert!(
        output_at_0.iter().zip(&output_at_100).all(|(a, b)| (a - b).abs() < 1e-4),
        "{output_at_0:?} {output_at_100:?}"
    );
}

#[test]
fn attention_matches_reference_with_and_without_shared_keys() {
    // The sequence is longer than one block of attention rows, and than one packed block of matmul
    // columns.
    let batch = 2;
    let sequence_length = 201;
    for kv_heads in [6, 2, 1] {
        let heads = HeadLayout { query_heads: 6, kv_heads, head_dim: 5 };
        assert_matches_reference(
            &[batch * sequence_length * heads.qkv_width()],
            |leaves, use_fused| {
                let qkv =
                    leaves[0].clone().reshape([batch * sequence_length, heads.qkv_width()]) * 2.0;
                match use_fused {
                    true => {
                        causal_attention(qkv, &Sequences::uniform(batch, sequence_length), heads)
                    }
                    false => composed::attention(qkv, sequence_length, heads),
                }
            },
        );
    }
}

#[test]
fn head_norms_normalize_each_head_separately() {
    let heads = HeadLayout { query_heads: 4, kv_heads: 2, head_dim: 3 };
    assert_matches_reference(&[5 * heads.qkv_width(), 3, 3], |leaves, use_fused| {
        let qkv = leaves[0].clone().reshape([5, heads.qkv_width()]);
        if use_fused {
            let weights = [leaves[1].clone(), leaves[2].clone()];
            return head_norms(
                qkv,
                heads,
                weights,
                1e-2,
                &TensorGroup::single_rank(),
                Stack::SINGLE,
            );
        }

        // Heads 0..4 are queries (weight `leaves[1]`), 4..6 are keys (`leaves[2]`), and the rest
        // are values.
        let normalize_head = |(index, x): (usize, Tensor<2>)| match index {
            0..6 => rms_norm(x, leaves[1 + index / 4].clone(), 1e-2, Stack::SINGLE),
            _ => x,
        };
        Tensor::cat(qkv.split(3, 1).into_iter().enumerate().map(normalize_head).collect(), 1)
    });
}

#[test]
fn attention_is_causal() {
    let device = Device::flex();
    let mut values = seeded_noise("packed", 8 * 12);
    let attend = |values: &[f32]| {
        let qkv = tensor_from_slice(values, &device).reshape([8, 12]);
        let heads = HeadLayout { query_heads: 2, kv_heads: 2, head_dim: 2 };
        tensor_into_vec(causal_attention(qkv, &Sequences::uniform(1, 8), heads))
    };

    let original_output = attend(&values);
    // Change the tokens from position 5 on. Input rows have 12 values, and output rows 4.
    values[5 * 12..].fill(9.0);
    let changed_output = attend(&values);
    assert_eq!(original_output[..5 * 4], changed_output[..5 * 4]);
    assert_ne!(original_output[5 * 4..], changed_output[5 * 4..]);
}

#[test]
fn cross_entropy_matches_reference_and_counts_correct_predictions() {
    let device = Device::flex().autodiff();
    let targets = Tensor::<1, Int>::from_ints([0, 4, 2, 2, 1, 3], &device);
    assert_matches_reference(&[6 * 5], |leaves, use_fused| {
        let logits = leaves[0].clone().reshape([6, 5]) * 4.0;
        if use_fused {
            return cross_entropy(logits, &targets, &TensorGroup::single_rank(), Stack::SINGLE)
                .0
                .reshape([1, 1]);
        }
        composed::cross_entropy(logits, &targets).reshape([1, 1])
    });

    let logits = Tensor::<2>::from_floats(
        [[1.0, 1.0, 0.0], [0.0, 2.0, 3.0], [0.0, 5.0, 1.0]],
        &Device::flex(),
    );
    let targets = Tensor::<1, Int>::from_ints([0, 1, 1], &Device::flex());
    // Row 0 has a tie, which goes to the first class.
    let (loss_sum, correct_count) =
        cross_entropy(logits, &targets, &TensorGroup::single_rank(), Stack::SINGLE);
    assert_eq!(*correct_count.read(), [2.0]);
    assert!((loss_sum.into_scalar::<f32>() - 2.235_752).abs() < 1e-5);
}

#[test]
fn embedding_matches_reference_with_repeated_tokens() {
    let device = Device::flex().autodiff();
    let tokens = Tensor::<2, Int>::from_ints([[1, 4, 1], [0, 4, 4]], &device);
    assert_matches_reference(&[5 * 6, 4 * 6], |leaves, use_fused| {
        let [table, positions] = leaves.try_into().expect("two");
        if use_fused {
            let positions = Some((positions, &Sequences::uniform(2, 3)));
            return embedding(tokens.clone(), table, positions, 6, &TensorGroup::single_rank());
        }
        let positions = positions.reshape([4, 6]).narrow(0, 0, 3).repeat_dim(0, 2);
        table.reshape([5, 6]).select(0, tokens.clone().reshape([6])) + positions
    });

    assert_matches_reference(&[5 * 6], |leaves, use_fused| {
        let [table] = leaves.try_into().expect("one");
        if use_fused {
            return embedding(tokens.clone(), table, None, 6, &TensorGroup::single_rank());
        }
        table.reshape([5, 6]).select(0, tokens.clone().reshape([6]))
    });
}

#[test]
fn convolution_matches_reference_for_every_shape_in_use() {
    let base_shape = ConvolutionShape {
        batch: 2,
        height: 7,
        width: 6,
        channels: 3,
        out_channels: 4,
        kernel_size: 3,
        stride: 1,
        padding: 1,
    };
    let shapes = [
        base_shape,
        ConvolutionShape { stride: 2, ..base_shape },
        ConvolutionShape { kernel_size: 5, padding: 1, stride: 3, ..base_shape },
        ConvolutionShape { kernel_size: 1, padding: 0, stride: 2, ..base_shape },
        ConvolutionShape { kernel_size: 1, padding: 0, ..base_shape },
        ConvolutionShape { height: 1, width: 1, stride: 2, ..base_shape },
    ];

    for sizes in shapes {
        let image_size = sizes.height * sizes.width * sizes.channels;
        let weight_count =
            sizes.kernel_size * sizes.kernel_size * sizes.channels * sizes.out_channels;
        assert_matches_reference(&[sizes.batch * image_size, weight_count], |leaves, use_fused| {
            let [x, weight] = leaves.try_into().expect("two");
            let x = x.reshape([sizes.batch, image_size]);
            if use_fused {
                return convolution(x, weight, sizes, Stack::SINGLE);
            }
            composed::convolution(x, weight, sizes)
        });
    }
}

/// Each task takes either whole images or a block of pixels that can start inside an image.
#[test]
fn parallel_convolution_is_bit_identical_to_a_single_product() {
    let device = Device::flex().autodiff();
    for (batch, side, channels, stride) in [(41, 7, 3, 1), (3, 41, 2, 2), (9, 7, 48, 1)] {
        let height = side;
        let width = side;
        let outputs = channels + 1;
        let sizes = ConvolutionShape {
            batch,
            height,
            width,
            channels,
            out_channels: outputs,
            kernel_size: 3,
            stride,
            padding: 1,
        };
        let output_side = side.div_ceil(stride);
        let patch_size = 9 * channels;
        let rows = batch * output_side * output_side;
        let x = seeded_noise("x", batch * side * side * channels);
        let weight = seeded_noise("weight", patch_size * outputs);
        let output_gradient = seeded_noise("slopes", rows * outputs);

        let patches = (0..rows * patch_size).map(|index| {
            let pixel = index / patch_size;
            let kernel_index = index % patch_size / channels;
            let input_coordinate = |pixel: usize, kernel_index: usize| {
                (pixel % output_side * stride + kernel_index).wrapping_sub(1)
            };
            let row = input_coordinate(pixel / output_side, kernel_index / 3);
            let column = input_coordinate(pixel, kernel_index % 3);
            if row >= side || column >= side {
                return 0.0;
            }
            x[((pixel / output_side / output_side * side + row) * side + column) * channels
                + index % channels]
        });
        let patches: Vec<f32> = patches.collect();
        let patches = Matrix::dense(&patches, patch_size);

        let expected_output = product(&patches, &Matrix::dense(&weight, outputs), None);
        let expected_weight_gradient =
            product(&patches.transposed(), &Matrix::dense(&output_gradient, outputs), None);

        assert_thread_count_invariant(|| {
            let [x, weight] =
                [&x, &weight].map(|input| tensor_from_slice(input, &device).require_grad());
            let images = x.clone().reshape([batch * side * side, channels]);
            let output = convolution(images, weight.clone(), sizes, Stack::SINGLE);
            assert!(tensor_into_vec(output.clone()) == expected_output, "{sizes:?}");

            let output_gradient =
                tensor_from_slice(&output_gradient, &device).reshape([rows, outputs]);
            let gradients = (output * output_gradient).sum().backward();
            let [x, weight] = [x, weight]
                .map(|input| tensor_into_vec(input.grad(&gradients).expect("a gradient")));
            assert!(weight == expected_weight_gradient, "{sizes:?}");
            // The helper compares (loss, gradient). There is no loss here.
            (0.0, x)
        });
    }
}

#[test]
fn group_norm_matches_reference_with_and_without_shortcut() {
    // An image has more pixels than the operation processes at a time.
    let sizes = GroupNormShape { pixels: 100, channels: 6, groups: 3 };
    assert_matches_reference(&[3 * 600, 6, 6, 3 * 600], |leaves, use_fused| {
        let [x, weight, bias, shortcut] = leaves.try_into().expect("four");
        let x = x.reshape([300, 6]) * 2.0 + 0.5;
        let shortcut = shortcut.reshape([300, 6]);
        if use_fused {
            return group_norm(x, weight, bias, Some(shortcut), sizes, Stack::SINGLE);
        }
        composed::group_norm(x, weight, bias, Some(shortcut), sizes)
    });

    assert_matches_reference(&[3 * 600, 6, 6], |leaves, use_fused| {
        let [x, weight, bias] = leaves.try_into().expect("three");
        let x = x.reshape([300, 6]);
        if use_fused {
            return group_norm(x, weight, bias, None, sizes, Stack::SINGLE);
        }
        composed::group_norm(x, weight, bias, None, sizes)
    });
}

#[test]
fn nan_activations_propagate() {
    let device = Device::flex();
    let x = tensor_from_slice(&[f32::NAN, 1.0, 2.0, 3.0], &device).reshape([1, 4]);
    let ones = || tensor_from_slice(&[1.0; 4], &device);

    let sizes = GroupNormShape { pixels: 1, channels: 4, groups: 1 };
    let output = group_norm(x.clone(), ones(), ones(), None, sizes, Stack::SINGLE);
    assert!(tensor_into_vec(output)[0].is_nan());

    let output = layer_norm(x.clone(), ones(), ones(), Stack::SINGLE);
    assert!(tensor_into_vec(output)[0].is_nan());

    let target = Tensor::<1, Int>::from_ints([1], &device);
    let (loss_sum, _) = cross_entropy(x, &target, &TensorGroup::single_rank(), Stack::SINGLE);
    assert!(loss_sum.into_scalar::<f32>().is_nan());
}
