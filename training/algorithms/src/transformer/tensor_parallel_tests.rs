//! Tests tensor parallelism, with one thread per rank.

use std::sync::{Arc, Barrier, Mutex};

use super::architecture::Architecture;
use super::tests::{TINY, TINY_LLAMA, TINY_QWEN3, repeating_microbatch};
use crate::parameters::ParamTable;
use crate::testing::{gradients_on_device, perturbed_params, sharded_gradients};
use ops::{Device, FlatBuffer, TensorGroup};

/// Returns a group handle for each of `ranks` concurrent threads.
pub(super) fn thread_groups(ranks: usize) -> Vec<TensorGroup> {
    let shared = Arc::new((Barrier::new(ranks), Mutex::new(vec![FlatBuffer::default(); ranks])));
    let group = |tensor_rank| {
        let shared = Arc::clone(&shared);
        TensorGroup::new(tensor_rank, ranks, move |values| {
            let (barrier, parts) = &*shared;
            parts.lock().expect("no panic")[tensor_rank] = values;
            barrier.wait();
            let parts = parts.lock().expect("no panic").clone();
            barrier.wait();
            let mut sum = FlatBuffer::default();
            parts.into_iter().for_each(|part| sum.accumulate(part));
            sum
        })
    };
    (0..ranks).map(group).collect()
}

#[test]
fn sharded_gradients_match_a_single_rank() {
    check_sharded_gradients(Device::Cpu);
}

/// Compares two ranks on `device` with a single rank on the CPU.
pub(super) fn check_sharded_gradients(device: Device) {
    let gpt2 = Architecture { heads: 4, width: 16, vocabulary: 12, ..TINY };
    let llama = Architecture { heads: 4, key_value_heads: 2, ..gpt2 };
    let llama = Architecture { family: TINY_LLAMA.family, mlp_width: 10, ..llama };
    let tied = |architecture| Architecture { tied: true, ..architecture };
    // Two ranks need an even vocabulary size. `TINY` and `TINY_LLAMA` also cover attention heads
    // that cannot be split evenly.
    let with_even_vocabulary = |architecture| Architecture { vocabulary: 12, ..architecture };

    for architecture in [
        gpt2,
        tied(gpt2),
        llama,
        tied(llama),
        with_even_vocabulary(TINY),
        with_even_vocabulary(TINY_LLAMA),
        with_even_vocabulary(TINY_QWEN3),
    ] {
        let model = architecture.build_model(0.2);
        let batch = repeating_microbatch(architecture, 2);
        let values = perturbed_params(&model, 0.2);
        let (expected_sums, expected) =
            sharded_gradients(&TensorGroup::single_rank(), &model, &values, &batch);

        let full_table = ParamTable::from_model(&model);
        let sharded_table = ParamTable::from_model(&model).sharded(2);
        let mut actual = vec![f32::NAN; full_table.len];
        let run_rank = |tensor_rank: usize, group: &TensorGroup| {
            let model = architecture.build_model(0.2);
            let entries = full_table.entries.iter().zip(&sharded_table.entries);
            let shard = entries.flat_map(|(full_entry, entry)| {
                let values = &values[full_entry.range.clone()];
                entry
                    .element_ranges(tensor_rank)
                    .flat_map(|run| values[run].to_vec())
                    .collect::<Vec<_>>()
            });
            let shard: Vec<f32> = shard.collect();
            gradients_on_device(
                device,
                group,
                &model,
                &shard,
                &repeating_microbatch(architecture, 2),
            )
        };

        let run_rank = &run_rank;
        let results: Vec<_> = std::thread::scope(|scope| {
            let spawn_rank =
                |(tensor_rank, group)| scope.spawn(move || run_rank(tensor_rank, &group));
            let handles: Vec<_> =
                thread_groups(2).into_iter().enumerate().map(spawn_rank).collect();
            handles.into_iter().map(|rank| rank.join().expect("no panic")).collect()
        });

        for (tensor_rank, (sums, gradients)) in results.iter().enumerate() {
            // `sums[0]` is the loss. The other entries are exact counts.
            assert!((sums[0] - expected_sums[0]).abs() < 1e-4, "{sums:?}, not {expected_sums:?}");
            assert_eq!(sums[1..], expected_sums[1..]);
            for (full_entry, entry) in full_table.entries.iter().zip(&sharded_table.entries) {
                let shard = &gradients[entry.range.clone()];
                entry.scatter_into(&mut actual[full_entry.range.clone()], tensor_rank, 0, shard);
                let first_rank_shard = &results[0].1[entry.range.clone()];
                assert!(
                    entry.ranks > 1 || shard == first_rank_shard,
                    "{} differs",
                    entry.spec.name
                );
            }
        }

        for entry in &full_table.entries {
            for (a, b) in actual[entry.range.clone()].iter().zip(&expected[entry.range.clone()]) {
                assert!((a - b).abs() < 1e-5, "{}: {a}, expected {b}", entry.spec.name);
            }
        }
    }
}
