//! A language model whose matrices are divided among the ranks of a tensor group, here threads.

use std::sync::{Arc, Barrier, Mutex};

use super::architecture::Architecture;
use super::tests::{TINY, TINY_LLAMA, TINY_QWEN3, microbatch};
use crate::parameters::Table;
use crate::testing::{gradients_in, gradients_on, perturbed};
use ops::{Device, Flat, TensorGroup};

/// The groups of some ranks that run at the same time.
pub(super) fn groups(ranks: usize) -> Vec<TensorGroup> {
    let shared = Arc::new((Barrier::new(ranks), Mutex::new(vec![Flat::default(); ranks])));
    let group = |place| {
        let shared = Arc::clone(&shared);
        TensorGroup::new((place, ranks), move |values| {
            let (barrier, parts) = &*shared;
            parts.lock().expect("no panic")[place] = values;
            barrier.wait();
            let parts = parts.lock().expect("no panic").clone();
            barrier.wait();
            let mut sum = Flat::default();
            parts.into_iter().for_each(|part| sum.accumulate(part));
            sum
        })
    };
    (0..ranks).map(group).collect()
}

#[test]
fn ranks_that_divide_the_matrices_find_the_gradients_of_one() {
    check_division(Device::Processor);
}

/// Two ranks on this device against one on the processor.
pub(super) fn check_division(device: Device) {
    let gpt2 = Architecture { heads: 4, width: 16, vocabulary: 12, ..TINY };
    let llama = Architecture { heads: 4, key_value_heads: 2, ..gpt2 };
    let llama = Architecture { family: TINY_LLAMA.family, mlp_width: 10, ..llama };
    let tied = |architecture| Architecture { tied: true, ..architecture };
    // Two ranks cannot divide their heads.
    let odd = |architecture| Architecture { vocabulary: 12, ..architecture };
    for architecture in
        [gpt2, tied(gpt2), llama, tied(llama), odd(TINY), odd(TINY_LLAMA), odd(TINY_QWEN3)]
    {
        let (model, batch) = (architecture.model(0.2), microbatch(architecture, 2));
        let values = perturbed(&model, 0.2);
        let (expected_sums, expected) =
            gradients_in(&TensorGroup::alone(), &model, &values, &batch);
        let (whole, divided) = (Table::of(&model), Table::of(&model).divided(2));
        let mut found = vec![f32::NAN; whole.len];
        let of_rank = |place: usize, group: &TensorGroup| {
            let model = architecture.model(0.2);
            let entries = whole.entries.iter().zip(&divided.entries);
            let own = entries.flat_map(|(whole, entry)| {
                let values = &values[whole.range.clone()];
                entry.runs(place).flat_map(|run| values[run].to_vec()).collect::<Vec<_>>()
            });
            let own: Vec<f32> = own.collect();
            gradients_on(device, group, &model, &own, &microbatch(architecture, 2))
        };
        let of_rank = &of_rank;
        let ranks: Vec<_> = std::thread::scope(|scope| {
            let start = |(place, group)| scope.spawn(move || of_rank(place, &group));
            let ranks: Vec<_> = groups(2).into_iter().enumerate().map(start).collect();
            ranks.into_iter().map(|rank| rank.join().expect("no panic")).collect()
        });
        for (place, (sums, gradients)) in ranks.iter().enumerate() {
            assert!((sums[0] - expected_sums[0]).abs() < 1e-4, "{sums:?}, not {expected_sums:?}");
            assert_eq!(sums[1..], expected_sums[1..]);
            for (whole, entry) in whole.entries.iter().zip(&divided.entries) {
                let own = &gradients[entry.range.clone()];
                entry.join(&mut found[whole.range.clone()], place, 0, own);
                let first = &ranks[0].1[entry.range.clone()];
                assert!(entry.ranks > 1 || own == first, "{} differs", entry.spec.name);
            }
        }
        for entry in &whole.entries {
            for (a, b) in found[entry.range.clone()].iter().zip(&expected[entry.range.clone()]) {
                assert!((a - b).abs() < 1e-5, "{}: {a}, expected {b}", entry.spec.name);
            }
        }
    }
}
