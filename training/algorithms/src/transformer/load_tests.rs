//! Compares serving with the training forward pass, on the CPU and on the mock GPU.

use std::collections::BTreeMap;

use burn::tensor::{Int, Tensor};
use inference::SequenceChunk;

use super::adapter::{LoraConfig, LoraTarget};
use super::architecture::Architecture;
use super::load::load_backend;
use super::parameters::TransformerConfig;
use super::tests::{TINY, TINY_LLAMA, TINY_QWEN3};
use crate::parameters::ParamTable;
use crate::testing::{forward_output, perturbed_params, seeded_noise};
use crate::weights::{WeightFile, write_weights};
use data::{BlockInput, TextTokenizer};
use ops::{Device, Mode, tensor_into_vec};

/// Enough tokens to span more than two KV cache pages.
const TOKEN_COUNT: usize = 37;

/// Builds a model with the adapters `all` and `last`. Also returns the training pass's logits for
/// `tokens`, first without an adapter and then with each adapter merged in.
fn model_with_adapters(
    architecture: Architecture,
    tokens: &[u32],
) -> (TransformerConfig, WeightFile, Vec<Vec<f32>>) {
    let targets = LoraTarget::for_family(architecture.family);
    let adapters = [("all", 2, targets), ("last", 3, &targets[targets.len() - 2..])];
    let adapters = adapters.map(|(name, rank, targets)| {
        let targets = targets.iter().copied().collect();
        (name.to_owned(), LoraConfig { rank, alpha: 0.5, rslora: false, targets })
    });
    let base = TransformerConfig::new(architecture, &TextTokenizer::byte_level());
    let parameters = TransformerConfig { adapters: BTreeMap::from(adapters), ..base };

    let model = architecture.build_model(0.0);
    let table = ParamTable::from_model(&model);
    let values = perturbed_params(&model, 0.3);
    let entry = |name: &str| table.entries.iter().find(|entry| entry.spec.name == name);

    let merged_models = parameters.adapters.iter().map(|(name, adapter)| {
        let mut merged_values = values.clone();
        for pair in adapter.all_pairs(name, &architecture) {
            let [a, b] =
                [&pair.a, &pair.b].map(|spec| seeded_noise(&spec.name, spec.element_count()));
            let weight = &mut merged_values[entry(&pair.weight.name).unwrap().range.clone()];
            for (row, a) in weight.chunks_mut(pair.weight.shape[1]).zip(a.chunks(adapter.rank)) {
                for (a, b) in a.iter().zip(b.chunks(pair.columns.len())) {
                    let updated_weights = row[pair.columns.clone()].iter_mut().zip(b);
                    updated_weights.for_each(|(weight, b)| *weight += adapter.scale() * a * b);
                }
            }
        }
        merged_values
    });
    let ids: Vec<i64> = tokens.iter().copied().map(i64::from).collect();
    let compute_logits = |values: Vec<f32>| {
        let ids = Tensor::<1, Int>::from_ints(&*ids, &burn::tensor::Device::flex()).unsqueeze();
        tensor_into_vec(forward_output(&model, &values, BlockInput::Tokens(ids), Mode::Evaluate))
    };
    let expected = [values.clone()].into_iter().chain(merged_models).map(compute_logits).collect();

    let adapter_specs = parameters.adapter_params();
    let mut file = Vec::new();
    let specs: Vec<_> =
        table.entries.iter().map(|entry| &entry.spec).chain(&adapter_specs).collect();
    let result = write_weights(None, &specs, &mut file, |spec| match entry(&spec.name) {
        Some(entry) => Ok(values[entry.range.clone()].to_vec()),
        None => Ok(seeded_noise(&spec.name, spec.element_count())),
    });
    result.unwrap();
    (parameters, WeightFile::new(file.into()).unwrap(), expected)
}

#[test]
fn adapter_batch_matches_training_with_merged_weights() {
    let tokens: Vec<u32> = (0..TOKEN_COUNT as u32).map(|i| (i * i / 3 + i) % 11).collect();
    let pages = [[0, 3, 6], [1, 4, 7], [2, 5, 8]];
    for architecture in [TINY, TINY_LLAMA, TINY_QWEN3] {
        let architecture = Architecture { sequence_length: TOKEN_COUNT, ..architecture };
        let (parameters, weights, expected) = model_with_adapters(architecture, &tokens);
        for device in [Device::Cpu, Device::Gpu(cuda::testing::mock_gpu())] {
            let mut backend = load_backend(&parameters, &weights, &device).unwrap();
            backend.reserve_cache(1 << 20, 2);

            // Each step feeds a range of tokens and requests logits for the last `logit_rows` of
            // them. The final step restarts the sequences from position 0.
            for (rows, logit_rows) in
                [(0..3, 0), (3..20, 17), (20..21, 1), (21..TOKEN_COUNT, 2), (0..2, 1)]
            {
                // Sequence 0 uses no adapter. Sequences 1 and 2 use the two adapters.
                let chunks = [0_usize, 1, 2].map(|index| SequenceChunk {
                    tokens: &tokens[rows.clone()],
                    position: rows.start,
                    pages: &pages[index],
                    adapter: index.checked_sub(1),
                    logit_rows,
                });

                // The test models have a vocabulary of 11 tokens.
                let logit_range = (rows.end - logit_rows) * 11..rows.end * 11;
                let actual = backend.step(&chunks);
                assert_eq!(actual.len(), 3 * logit_range.len());
                for (a, b) in actual.iter().zip(
                    expected
                        .iter()
                        .flat_map(|sequence_logits| &sequence_logits[logit_range.clone()]),
                ) {
                    assert!(
                        (a - b).abs() < 1e-4,
                        "{architecture:?}, {device:?}, {rows:?}: {a}, not {b}"
                    );
                }
            }
        }
    }
}
