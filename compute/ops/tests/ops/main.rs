//! Every fused operation against the same operation composed of burn's: outputs and all gradients.

mod composed;
mod gpu;

use burn::tensor::{Device, Int, Tensor};
use half::bf16;
use ops::testing::{check_threads, noise};
use ops::{
    Activation, Convolution, Factor, GroupNorm, Heads, Matrix, Plus, RotaryAngles, Sequences,
    TensorGroup, causal_attention, convolution, cross_entropy, embedding, group_norm, head_norms,
    layer_norm, linear, linear_transposed, product, rms_norm, rotary, round_factors,
    tensor_from_slice, tensor_into_vec,
};

/// Runs both forms on leaves of the given lengths and compares. `shape` turns the leaves and a
/// flag (fused?) into the output.
fn compare(lengths: &[usize], run: impl Fn(Vec<Tensor<1>>, bool) -> Tensor<2>) {
    let device = Device::flex().autodiff();
    let outcome = |fused: bool| {
        let leaves: Vec<Tensor<1>> = lengths
            .iter()
            .enumerate()
            .map(|(i, &n)| {
                tensor_from_slice(&noise(&format!("input {i}"), n), &device).require_grad()
            })
            .collect();
        let output = run(leaves.clone(), fused);
        let values = tensor_into_vec(output.clone());
        let weights = tensor_from_slice(&noise("weights", values.len()), &device);
        let gradients = (output.clone() * weights.reshape(output.dims())).sum().backward();
        let mut all = vec![values];
        for leaf in leaves {
            all.push(tensor_into_vec(leaf.grad(&gradients).expect("a gradient")));
        }
        all
    };
    for (part, (fused, composed)) in outcome(true).iter().zip(&outcome(false)).enumerate() {
        assert_eq!(fused.len(), composed.len(), "part {part}");
        let size = composed.iter().fold(1e-3f32, |a, &b| a.max(b.abs()));
        for (i, (a, b)) in fused.iter().zip(composed).enumerate() {
            assert!((a - b).abs() < 2e-5 * size, "part {part}, element {i}: {a}, expected {b}");
        }
    }
}

#[test]
fn layer_norm_is_exact() {
    compare(&[501 * 37, 37, 37], |leaves, fused| {
        let [x, weight, bias] = leaves.try_into().expect("three");
        let x = x.reshape([501, 37]) * 3.0 + 1.0;
        let run = if fused { layer_norm } else { composed::layer_norm };
        run(x, weight, bias)
    });
}

#[test]
fn rms_norm_is_exact() {
    compare(&[501 * 37, 37], |leaves, fused| {
        let [x, weight] = leaves.try_into().expect("two");
        let x = x.reshape([501, 37]) * 3.0 + 1.0;
        let run = if fused { rms_norm } else { composed::rms_norm };
        run(x, weight, 1e-3)
    });
}

#[test]
fn linear_is_exact_with_and_without_bias_and_activation() {
    for activation in [Activation::None, Activation::Gelu, Activation::SwiGlu] {
        // So many rows are divided among several tasks.
        compare(&[801 * 13, 13 * 22, 22], |leaves, fused| {
            let [x, weight, bias] = leaves.try_into().expect("three");
            let x = x.reshape([801, 13]) * 2.0;
            if fused {
                return linear(x, weight, Some(bias), activation);
            }
            composed::linear(x, weight.reshape([13, 22]), Some(bias), activation)
        });
    }
    compare(&[9 * 13, 13 * 21], |leaves, fused| {
        let [x, weight] = leaves.try_into().expect("two");
        let x = x.reshape([9, 13]);
        if fused {
            return linear(x, weight, None, Activation::None);
        }
        composed::linear(x, weight.reshape([13, 21]), None, Activation::None)
    });
}

#[test]
fn a_transposed_weight_gives_the_same() {
    compare(&[9 * 13, 13 * 21], |leaves, fused| {
        let [x, weight] = leaves.try_into().expect("two");
        let x = x.reshape([9, 13]);
        if fused {
            return linear_transposed(x, weight);
        }
        composed::linear(x, weight.reshape([21, 13]).transpose(), None, Activation::None)
    });
}

#[test]
fn products_are_exact_for_any_size_and_place_in_memory() {
    let sizes = [
        [1, 1, 1],
        [7, 300, 33],
        [13, 5, 100],
        [97, 601, 31],
        [200, 64, 129],
        [99, 387, 389],
        [1543, 3, 70],
    ];
    for (rounds, [rows, depth, columns]) in
        sizes.map(|sizes| (false, sizes)).into_iter().chain(sizes.map(|sizes| (true, sizes)))
    {
        let (a, b) = (noise("a", rows * depth), noise("b", depth * columns));
        if rounds {
            // nextest gives each test a process of its own.
            round_factors();
        }
        let rounded = |x| if rounds { bf16::from_f32(x).to_f64() } else { f64::from(x) };
        let by_rows = [Matrix::dense(&a, depth), Matrix::dense(&b, columns)];
        let by_columns =
            [Matrix::dense(&a, rows), Matrix::dense(&b, depth)].map(Matrix::transposed);
        for (in_columns, [a_matrix, b_matrix]) in [(false, by_rows), (true, by_columns)] {
            let found = product(&a_matrix, &b_matrix, None);
            for (i, &found) in found.iter().enumerate() {
                let (row, column) = (i / columns, i % columns);
                let term = |k: usize| {
                    let (a, b) = match in_columns {
                        false => (a[row * depth + k], b[k * columns + column]),
                        true => (a[k * rows + row], b[column * depth + k]),
                    };
                    rounded(a) * rounded(b)
                };
                let exact: f64 = (0..depth).map(term).sum();
                assert!((f64::from(found) - exact).abs() < 1e-4, "{found}, expected {exact}");
            }
        }
    }
}

#[test]
fn the_division_of_a_product_changes_no_bit() {
    // The right factor has 3 × 3 strips, and the last tiles are incomplete.
    let [rows, depth, columns] = [203, 771, 397];
    let (a, b, bias) =
        (noise("a", rows * depth), noise("b", depth * columns), noise("bias", columns));
    let (a, b) = (Matrix::dense(&a, depth), Matrix::dense(&b, columns));
    for rounds in [false, true] {
        if rounds {
            round_factors();
        }
        check_threads(|| (0.0, product(&a, &b, Some(&bias))));
        let kept = Factor::kept(b.clone());
        for [depth, columns] in [[depth, columns], [402, 195], [6, 3]] {
            let (a, b) = (a.part(0..rows, 0..depth), b.part(0..depth, 0..columns));
            let mut found = vec![f32::NAN; rows * columns];
            kept.multiply(&a, Plus::Nothing, &mut found.chunks_mut(columns).collect::<Vec<_>>());
            found.iter_mut().zip(bias[..columns].iter().cycle()).for_each(|(x, bias)| *x += bias);
            assert!(found == product(&a, &b, Some(&bias[..columns])), "{depth} × {columns}");
        }
    }
}

#[test]
fn rotary_is_exact_and_keeps_the_distance() {
    let heads = Heads { queries: 4, keys: 2, size: 6 };
    let angles = |positions: std::ops::Range<usize>| -> RotaryAngles {
        let angles = positions.flat_map(|t| [1.0, 0.3, 0.05].map(|speed| speed * t as f32));
        angles.map(|angle| [angle.cos(), angle.sin()]).collect()
    };
    compare(&[2 * 5 * heads.packed()], |leaves, fused| {
        let packed = leaves[0].clone().reshape([2 * 5, heads.packed()]);
        if fused {
            return rotary(packed, heads, angles(0..5));
        }
        composed::rotary(packed, heads, &angles(0..5))
    });
    let packed = tensor_from_slice(&noise("packed", 5 * heads.packed()), &Device::flex());
    let attended = |from| {
        let packed = packed.clone().reshape([5, heads.packed()]);
        let turned = rotary(packed, heads, angles(from..from + 5));
        tensor_into_vec(causal_attention(turned, &Sequences::even(1, 5), heads))
    };
    let (near, far) = (attended(0), attended(100));
    assert!(near.iter().zip(&far).all(|(a, b)| (a - b).abs() < 1e-4), "{near:?} {far:?}");
}

#[test]
fn attention_is_exact_with_and_without_shared_keys() {
    // More rows than are computed together, and more keys than a strip has columns.
    let (batch, sequence) = (2, 201);
    for keys in [6, 2, 1] {
        let heads = Heads { queries: 6, keys, size: 5 };
        compare(&[batch * sequence * heads.packed()], |leaves, fused| {
            let packed = leaves[0].clone().reshape([batch * sequence, heads.packed()]) * 2.0;
            match fused {
                true => causal_attention(packed, &Sequences::even(batch, sequence), heads),
                false => composed::attention(packed, sequence, heads),
            }
        });
    }
}

#[test]
fn head_norms_are_norms_of_each_head() {
    let heads = Heads { queries: 4, keys: 2, size: 3 };
    compare(&[5 * heads.packed(), 3, 3], |leaves, fused| {
        let packed = leaves[0].clone().reshape([5, heads.packed()]);
        if fused {
            let weights = [leaves[1].clone(), leaves[2].clone()];
            return head_norms(packed, heads, weights, 1e-2, &TensorGroup::alone());
        }
        let head = |(index, x): (usize, Tensor<2>)| match index {
            0..6 => rms_norm(x, leaves[1 + index / 4].clone(), 1e-2),
            _ => x,
        };
        Tensor::cat(packed.split(3, 1).into_iter().enumerate().map(head).collect(), 1)
    });
}

#[test]
fn attention_does_not_see_the_future() {
    let device = Device::flex();
    let mut values = noise("packed", 8 * 12);
    let run = |values: &[f32]| {
        let packed = tensor_from_slice(values, &device).reshape([8, 12]);
        let heads = Heads { queries: 2, keys: 2, size: 2 };
        tensor_into_vec(causal_attention(packed, &Sequences::even(1, 8), heads))
    };
    let before = run(&values);
    values[5 * 12..].fill(9.0);
    let after = run(&values);
    assert_eq!(before[..5 * 4], after[..5 * 4]);
    assert_ne!(before[5 * 4..], after[5 * 4..]);
}

#[test]
fn cross_entropy_is_exact_and_counts_right_answers() {
    let device = Device::flex().autodiff();
    let targets = Tensor::<1, Int>::from_ints([0, 4, 2, 2, 1, 3], &device);
    compare(&[6 * 5], |leaves, fused| {
        let logits = leaves[0].clone().reshape([6, 5]) * 4.0;
        if fused {
            return cross_entropy(logits, &targets, &TensorGroup::alone()).0.reshape([1, 1]);
        }
        composed::cross_entropy(logits, &targets).reshape([1, 1])
    });
    let logits = Tensor::<2>::from_floats(
        [[1.0, 1.0, 0.0], [0.0, 2.0, 3.0], [0.0, 5.0, 1.0]],
        &Device::flex(),
    );
    let targets = Tensor::<1, Int>::from_ints([0, 1, 1], &Device::flex());
    // Row 0 has two largest: the first counts.
    let (sum, right) = cross_entropy(logits, &targets, &TensorGroup::alone());
    assert_eq!(*right.read(), [2.0]);
    assert!((sum.into_scalar::<f32>() - 2.235_752).abs() < 1e-5);
}

#[test]
fn embedding_is_exact_with_repeated_tokens() {
    let device = Device::flex().autodiff();
    let tokens = Tensor::<2, Int>::from_ints([[1, 4, 1], [0, 4, 4]], &device);
    compare(&[5 * 6, 4 * 6], |leaves, fused| {
        let [table, positions] = leaves.try_into().expect("two");
        if fused {
            let positions = Some((positions, &Sequences::even(2, 3)));
            return embedding(tokens.clone(), table, positions, 6, &TensorGroup::alone());
        }
        let positions = positions.reshape([4, 6]).narrow(0, 0, 3).repeat_dim(0, 2);
        table.reshape([5, 6]).select(0, tokens.clone().reshape([6])) + positions
    });
    compare(&[5 * 6], |leaves, fused| {
        let [table] = leaves.try_into().expect("one");
        if fused {
            return embedding(tokens.clone(), table, None, 6, &TensorGroup::alone());
        }
        table.reshape([5, 6]).select(0, tokens.clone().reshape([6]))
    });
}

#[test]
fn convolution_is_exact_for_every_shape_in_use() {
    let first = Convolution {
        batch: 2,
        height: 7,
        width: 6,
        channels: 3,
        outputs: 4,
        kernel: 3,
        stride: 1,
        padding: 1,
    };
    let shapes = [
        first,
        Convolution { stride: 2, ..first },
        Convolution { kernel: 5, padding: 1, stride: 3, ..first },
        Convolution { kernel: 1, padding: 0, stride: 2, ..first },
        Convolution { kernel: 1, padding: 0, ..first },
        Convolution { height: 1, width: 1, stride: 2, ..first },
    ];
    for sizes in shapes {
        let image = sizes.height * sizes.width * sizes.channels;
        let weights = sizes.kernel * sizes.kernel * sizes.channels * sizes.outputs;
        compare(&[sizes.batch * image, weights], |leaves, fused| {
            let [x, weight] = leaves.try_into().expect("two");
            let x = x.reshape([sizes.batch, image]);
            let run = if fused { convolution } else { composed::convolution };
            run(x, weight, sizes)
        });
    }
}

/// Tasks take whole images, or blocks of pixels that begin within an image.
#[test]
fn a_convolution_in_tasks_has_the_bits_of_one_product() {
    let device = Device::flex().autodiff();
    for (batch, side, channels, stride) in [(41, 7, 3, 1), (3, 41, 2, 2), (9, 7, 48, 1)] {
        let (height, width, outputs) = (side, side, channels + 1);
        let sizes =
            Convolution { batch, height, width, channels, outputs, kernel: 3, stride, padding: 1 };
        let (along, patch) = (side.div_ceil(stride), 9 * channels);
        let rows = batch * along * along;
        let x = noise("x", batch * side * side * channels);
        let (weight, slopes) = (noise("weight", patch * outputs), noise("slopes", rows * outputs));
        let patches = (0..rows * patch).map(|at| {
            let (pixel, cell) = (at / patch, at % patch / channels);
            let place = |pixel: usize, cell: usize| (pixel % along * stride + cell).wrapping_sub(1);
            let (row, column) = (place(pixel / along, cell / 3), place(pixel, cell % 3));
            if row >= side || column >= side {
                return 0.0;
            }
            x[((pixel / along / along * side + row) * side + column) * channels + at % channels]
        });
        let patches: Vec<f32> = patches.collect();
        let patches = Matrix::dense(&patches, patch);
        let forward = product(&patches, &Matrix::dense(&weight, outputs), None);
        let backward = product(&patches.transposed(), &Matrix::dense(&slopes, outputs), None);
        check_threads(|| {
            let [x, weight] = [&x, &weight].map(|it| tensor_from_slice(it, &device).require_grad());
            let images = x.clone().reshape([batch * side * side, channels]);
            let output = convolution(images, weight.clone(), sizes);
            assert!(tensor_into_vec(output.clone()) == forward, "{sizes:?}");
            let slopes = tensor_from_slice(&slopes, &device).reshape([rows, outputs]);
            let gradients = (output * slopes).sum().backward();
            let [x, weight] =
                [x, weight].map(|it| tensor_into_vec(it.grad(&gradients).expect("a gradient")));
            assert!(weight == backward, "{sizes:?}");
            (0.0, x)
        });
    }
}

#[test]
fn group_norm_is_exact_with_and_without_shortcut() {
    // More pixels than are taken at a time.
    let sizes = GroupNorm { pixels: 100, channels: 6, groups: 3 };
    compare(&[3 * 600, 6, 6, 3 * 600], |leaves, fused| {
        let [x, weight, bias, shortcut] = leaves.try_into().expect("four");
        let (x, shortcut) = (x.reshape([300, 6]) * 2.0 + 0.5, shortcut.reshape([300, 6]));
        let run = if fused { group_norm } else { composed::group_norm };
        run(x, weight, bias, Some(shortcut), sizes)
    });
    compare(&[3 * 600, 6, 6], |leaves, fused| {
        let [x, weight, bias] = leaves.try_into().expect("three");
        let run = if fused { group_norm } else { composed::group_norm };
        run(x.reshape([300, 6]), weight, bias, None, sizes)
    });
}

#[test]
fn a_diverged_activation_stays_visible() {
    let device = Device::flex();
    let x = tensor_from_slice(&[f32::NAN, 1.0, 2.0, 3.0], &device).reshape([1, 4]);
    let one = || tensor_from_slice(&[1.0; 4], &device);
    let sizes = GroupNorm { pixels: 1, channels: 4, groups: 1 };
    let normed = group_norm(x.clone(), one(), one(), None, sizes);
    assert!(tensor_into_vec(normed)[0].is_nan());
    let normed = layer_norm(x.clone(), one(), one());
    assert!(tensor_into_vec(normed)[0].is_nan());
    let target = Tensor::<1, Int>::from_ints([1], &device);
    let (sum, _) = cross_entropy(x, &target, &TensorGroup::alone());
    assert!(sum.into_scalar::<f32>().is_nan());
}
