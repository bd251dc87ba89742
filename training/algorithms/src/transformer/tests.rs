//! End-to-end tests of the language model: gradients, generation and loading.

use burn::tensor::{Device, Int, Tensor};

use super::Transformer;
use super::architecture::Architecture;
use super::family::{Llama, ModelFamily, RopeScaling};
use crate::algorithm::{Algorithm, Predictor};
use crate::descriptor::ModelDescriptor;
use crate::generation::{Completion, CompletionDelta, GenerateInput, Prompt};
use crate::parameters::ParamTable;
use crate::request::{ImageInput, InferenceRequest, InferenceResponse};
use crate::testing::{
    DescentResult, GradientCheck, TRAIN_MODE, assert_thread_count_invariant, check_gradients,
    check_reduced_precision, compute_gradients, compute_loss, perturbed_params, retains_weights,
    run_gradient_descent, sharded_logits, to_weight_file,
};
use crate::transformer::parameters::{ALGORITHM_NAME, TransformerConfig};
use crate::weights::load_weights;
use data::{BlockInput, Microbatch};
use ops::{Mode, StepKey, tensor_into_vec, with_slice};

pub(crate) const TINY: Architecture = Architecture {
    layers: 2,
    width: 12,
    heads: 3,
    sequence_length: 6,
    vocabulary: 11,
    key_value_heads: 0,
    head_size: 0,
    mlp_width: 0,
    tied: false,
    family: ModelFamily::Gpt2,
};

/// Enables grouped-query attention, tied embeddings, RoPE scaling and QKV biases.
pub(crate) const TINY_LLAMA: Architecture = Architecture {
    key_value_heads: 1,
    mlp_width: 10,
    tied: true,
    family: ModelFamily::Llama(Llama {
        norm_epsilon: 1e-3,
        rope_theta: 100.0,
        rope_scaling: Some(RopeScaling {
            factor: 4.0,
            low_freq_factor: 0.5,
            high_freq_factor: 2.0,
            original_max_position_embeddings: 4,
        }),
        qkv_bias: true,
        qk_norm: false,
    }),
    ..TINY
};

/// In this architecture, `heads * head_size` exceeds the model width.
pub(crate) const TINY_QWEN3: Architecture = Architecture {
    heads: 4,
    key_value_heads: 2,
    head_size: 6,
    family: ModelFamily::Llama(Llama {
        norm_epsilon: 1e-3,
        rope_theta: 100.0,
        rope_scaling: None,
        qkv_bias: false,
        qk_norm: true,
    }),
    ..TINY_LLAMA
};

/// Builds a microbatch from a periodic sequence, so that there is something to learn.
pub(super) fn repeating_microbatch(architecture: Architecture, samples: usize) -> Microbatch {
    let Architecture { sequence_length, vocabulary, .. } = architecture;
    let count = samples * sequence_length;
    let tokens: Vec<i64> = (0..=count).map(|i| ((i * i / 3 + i) % 7 % vocabulary) as i64).collect();
    microbatch_from_windows(&tokens[..count], &tokens[1..], sequence_length)
}

/// Builds a microbatch of `length`-token windows with their next-token targets.
fn microbatch_from_windows(tokens: &[i64], targets: &[i64], length: usize) -> Microbatch {
    let device = Device::flex();
    let samples = tokens.len() / length;
    let input = Tensor::<1, Int>::from_ints(tokens, &device).reshape([samples, length]);
    Microbatch {
        input: BlockInput::Tokens(input),
        targets: Tensor::<1, Int>::from_ints(targets, &device),
        samples: samples as u64,
        tokens: tokens.len() as u64,
        packing: None,
    }
}

#[test]
fn untrained_model_has_uniform_loss() {
    let architecture = Architecture {
        layers: 3,
        width: 32,
        heads: 4,
        sequence_length: 16,
        vocabulary: 256,
        ..TINY
    };
    let model = architecture.build_model(0.0);
    let values = ParamTable::from_model(&model).initial_buffer(1);

    let loss_sum =
        compute_loss(&model, &values, &repeating_microbatch(architecture, 4), Mode::Evaluate);
    let per_token = loss_sum / 64.0;
    assert!((per_token - 256f64.ln()).abs() < 0.1, "{per_token}, expected ln 256 = 5.545");
}

#[test]
fn rounding_matmul_inputs_barely_changes_the_loss() {
    check_reduced_precision(&TINY_LLAMA.build_model(0.0), &repeating_microbatch(TINY_LLAMA, 4));
}

#[test]
fn names_and_shapes_of_parameters_do_not_change() {
    let model = TINY.build_model(0.0);
    let specs = ParamTable::from_model(&model).entries.into_iter().map(|entry| entry.spec);
    let names: Vec<String> =
        specs.map(|spec| format!("{} {:?} {}", spec.name, spec.shape, spec.decay)).collect();

    assert_eq!(names[0], "embedding.tokens.weight [11, 12] false");
    assert_eq!(names[1], "embedding.positions.weight [6, 12] false");
    assert_eq!(names[4], "layers.0.attention.qkv.weight [12, 36] true");
    assert_eq!(names[14], "layers.1.attention.norm.weight [12] false");
    assert_eq!(names.last().map(String::as_str), Some("head.output.weight [12, 11] true"));
    assert_eq!(names.len(), 2 + 2 * 12 + 3);
}

#[test]
fn gradients_are_correct_across_blocks() {
    for architecture in [TINY, Architecture { tied: true, ..TINY }, TINY_LLAMA, TINY_QWEN3] {
        let model = architecture.build_model(0.0);
        let values = perturbed_params(&model, 0.2);
        // Qwen3's query and key norms give the loss more curvature when heads are small, so the
        // finite-difference step must be smaller.
        let step = if architecture == TINY_QWEN3 { 3e-3 } else { 1e-2 };
        check_gradients(
            &model,
            &values,
            &repeating_microbatch(architecture, 2),
            GradientCheck { step, tolerance: 2e-2, floor: 0.05 },
        );
    }
}

#[test]
fn gradients_are_correct_with_a_chunked_head() {
    let model = TINY_LLAMA.build_model(0.0);
    // Use two and a half chunks, with chunk boundaries inside samples.
    let batch = repeating_microbatch(
        TINY_LLAMA,
        5 * crate::CPU_TARGETS_PER_CHUNK / 2 / TINY.sequence_length,
    );
    let values = perturbed_params(&model, 0.2);
    check_gradients(
        &model,
        &values,
        &batch,
        GradientCheck { step: 1e-2, tolerance: 2e-2, floor: 5.0 },
    );
    assert!(
        (compute_gradients(&model, &values, &batch).0
            / compute_loss(&model, &values, &batch, TRAIN_MODE)
            - 1.0)
            .abs()
            < 1e-6
    );
}

#[test]
fn forward_pass_can_retain_activations_without_weights() {
    for architecture in [TINY, TINY_LLAMA] {
        let model = architecture.build_model(0.0);
        let batch = repeating_microbatch(architecture, 2);
        for device in [ops::Device::Cpu, ops::Device::Gpu(cuda::testing::mock_gpu())] {
            let retains_weights =
                |retain_matrices| retains_weights(device, &model, &batch, retain_matrices);
            assert!(retains_weights(true) && !retains_weights(false), "{device:?}");
        }
    }
}

#[test]
fn gradients_are_correct_with_dropout() {
    let model = TINY.build_model(0.3);
    let batch = repeating_microbatch(TINY, 2);
    let values = perturbed_params(&model, 0.2);
    check_gradients(
        &model,
        &values,
        &batch,
        GradientCheck { step: 1e-2, tolerance: 2e-2, floor: 0.05 },
    );

    let other_mode = Mode::Train(StepKey { seed: 3, step: 1, microbatch: 3 });
    let loss_in_mode = |mode| compute_loss(&model, &values, &batch, mode);
    assert_eq!(loss_in_mode(TRAIN_MODE), loss_in_mode(TRAIN_MODE));
    assert_ne!(loss_in_mode(TRAIN_MODE), loss_in_mode(other_mode));
    assert_eq!(loss_in_mode(Mode::Evaluate), loss_in_mode(Mode::Evaluate));
    assert_ne!(loss_in_mode(TRAIN_MODE), loss_in_mode(Mode::Evaluate));
}

#[test]
fn gradients_are_bit_identical_across_thread_counts() {
    // Large enough for several threads.
    let large = Architecture { width: 96, sequence_length: 80, vocabulary: 300, ..TINY };
    for architecture in
        [large, Architecture { family: TINY_LLAMA.family, key_value_heads: 1, ..large }]
    {
        assert_thread_count_invariant(|| {
            let model = architecture.build_model(0.1);
            compute_gradients(
                &model,
                &perturbed_params(&model, 0.1),
                &repeating_microbatch(architecture, 7),
            )
        });
    }
}

#[test]
fn thirty_steps_of_gradient_descent_lower_the_loss() {
    for architecture in [TINY, TINY_LLAMA] {
        let model = architecture.build_model(0.0);
        let batch = repeating_microbatch(architecture, 8);
        let DescentResult { loss_before: before, loss_after: after, .. } =
            run_gradient_descent(&model, &batch, 0.5, 30, false);
        assert!(after < before - 0.2, "{before} to {after}");
    }
}

/// Returns the logits at every token of `texts`. Also asserts that two pipeline stages with two
/// tensor-parallel ranks compute the same values.
pub(crate) fn compute_logits(
    descriptor: &ModelDescriptor,
    weights: &crate::WeightFile,
    texts: &[&str],
) -> Vec<Vec<f32>> {
    let (parameters, tokenizer) = TransformerConfig::from_descriptor(descriptor).expect("valid");
    let model = parameters.architecture.build_model(0.0);
    let table = ParamTable::from_model(&model);
    let tensors = load_weights(&table, weights, &ops::Device::Cpu).expect("loads");

    let encode = |text: &&str| {
        let tokens = tokenizer.encode(text).expect("encodes").into_iter().map(i64::from);
        let tokens = Tensor::<1, Int>::from_ints(&*tokens.collect::<Vec<_>>(), &Device::flex());
        BlockInput::Tokens(tokens.unsqueeze())
    };
    let inputs: Vec<BlockInput> = texts.iter().map(encode).collect();
    let forward = |input| {
        tensor_into_vec(model.forward(&table.group_by_block(&tensors), input, Mode::Evaluate))
    };
    let unsharded_logits: Vec<Vec<f32>> = inputs.iter().cloned().map(forward).collect();

    let architecture = parameters.architecture;
    // GPT-2's vocabulary size is odd, so it cannot be split across two ranks.
    let ranks = 2 - architecture.vocabulary % 2;
    let check_rank = &|rank: usize, group| {
        let model = architecture.build_model(0.0);
        let table = table.clone().sharded(ranks);
        let shards = table.entries.iter().zip(&tensors).map(|(entry, full_tensor)| {
            entry.to_tensor(
                with_slice(full_tensor.clone(), |full_values| {
                    entry.extract_shard(full_values, rank)
                })
                .into(),
            )
        });
        let shards = table.group_by_block(&shards.collect::<Vec<_>>());

        let sharded_logits = inputs.iter().flat_map(|input| {
            tensor_into_vec(sharded_logits(&group, &model, &shards, input.clone()))
        });
        let rows = unsharded_logits
            .iter()
            .flat_map(|logits| logits.chunks(architecture.vocabulary / ranks));
        let differences = sharded_logits
            .zip(rows.skip(rank).step_by(ranks).flatten())
            .map(|(a, b)| (a - b).abs());
        let max_difference = differences.max_by(f32::total_cmp).expect("logits");
        println!("rank {rank} of {ranks}: logits within {max_difference:.1e} of those of one rank");
        assert!(max_difference < 5e-4);
    };

    std::thread::scope(|scope| {
        for (rank, group) in
            super::tensor_parallel_tests::thread_groups(ranks).into_iter().enumerate()
        {
            scope.spawn(move || check_rank(rank, group));
        }
    });
    unsharded_logits
}

/// The sizes of a byte-level model.
const BYTE_LEVEL: Architecture =
    Architecture { layers: 1, width: 32, heads: 2, sequence_length: 8, vocabulary: 256, ..TINY };

/// Trains a byte-level model to repeat `text`.
fn train_to_repeat(text: &str) -> (ModelDescriptor, crate::WeightFile) {
    let architecture = BYTE_LEVEL;
    let model = architecture.build_model(0.0);

    // Put every byte of the text at every position of the window.
    let bytes: Vec<i64> = text.bytes().cycle().take(text.len() + 8).map(i64::from).collect();
    let rows = |offset: usize| -> Vec<i64> {
        bytes[offset..].windows(8).take(text.len()).flatten().copied().collect()
    };
    let batch = microbatch_from_windows(&rows(0), &rows(1), 8);

    let DescentResult { loss_after: after, values, .. } =
        run_gradient_descent(&model, &batch, 0.01, 120, true);
    assert!(after < 0.5, "the model has not learned its text: loss {after}");

    let parameters = serde_json::json!({"architecture": architecture});
    (ModelDescriptor::new(ALGORITHM_NAME, &parameters), to_weight_file(&model, &values))
}

fn generate_input(prompt: &str, temperature: f32, max_tokens: u32) -> GenerateInput {
    let temperature = Some(temperature);
    GenerateInput {
        prompt: prompt.into(),
        max_tokens,
        temperature,
        seed: Some(4),
        ..Default::default()
    }
}

fn load_predictor(descriptor: &ModelDescriptor, weights: &crate::WeightFile) -> Box<dyn Predictor> {
    Transformer.predictor(descriptor, weights, &ops::Device::Cpu).expect("loads")
}

/// Runs a request and returns the full response and its streamed chunks.
fn generate(
    model: &mut dyn Predictor,
    input: GenerateInput,
) -> Result<(Completion, Vec<CompletionDelta>), String> {
    let generator = model.text_generator().expect("it writes");
    let mut deltas = Vec::new();
    let response = generator
        .generate(vec![InferenceRequest::Generate(input)], &mut |delta| deltas.push(delta))
        .remove(0);
    let InferenceResponse::Text(completion) = response.map_err(|error| error.to_string())? else {
        panic!("text")
    };
    assert_eq!(String::from_iter(deltas.iter().map(|delta| &*delta.text)), completion.text);
    Ok((completion, deltas))
}

#[test]
fn a_served_model_streams_the_text_that_it_learned() {
    let (descriptor, weights) = train_to_repeat("héjk wörd ");
    let mut model = load_predictor(&descriptor, &weights);

    let (response, deltas) =
        generate(&mut *model, generate_input("héjk ", 0.0, 50)).expect("answers");
    // 50 tokens run far past the window of 8.
    assert!(response.text.starts_with("wörd héjk wörd héjk"), "{response:?}");
    assert_eq!(
        (response.tokens, response.evicted_tokens, &*response.finish_reason),
        (50, 50, "length")
    );
    assert!(deltas.iter().all(|delta| delta.text.chars().count() == 1));

    let input = InferenceRequest::Generate(generate_input("héjk ", 0.0, 50));
    let response = InferenceResponse::Text(response);
    assert_eq!(model.predict(vec![input.clone(), input]), [Ok(response.clone()), Ok(response)]);
}

#[test]
fn generation_is_deterministic_for_a_seed() {
    let (descriptor, weights) = train_to_repeat("abcabd");
    let mut model = load_predictor(&descriptor, &weights);
    let input = |seed| GenerateInput { seed, top_k: Some(40), ..generate_input("ab", 3.0, 40) };
    let mut run = |input| generate(&mut *model, input).expect("answers").0;

    let first = run(input(None));
    assert_ne!(first.text, run(input(None)).text);
    let choices = Vec::from_iter(input(Some(first.seed)).into_choices(2).into_iter().map(run));
    assert_eq!(first, choices[0]);
    assert_ne!(first.text, choices[1].text);
}

#[test]
fn generation_honors_stop_conditions() {
    let (mut descriptor, weights) = train_to_repeat("abcd");
    descriptor.parameters["end_tokens"] = serde_json::json!([b'd']);
    let mut model = load_predictor(&descriptor, &weights);
    let base_input = || generate_input("a", 0.0, 6);
    let ignoring_eos = || GenerateInput { ignore_eos: true, ..base_input() };
    let with_stop = |text: &str| GenerateInput { stop: vec![text.into()], ..ignoring_eos() };
    let literal = grammar::Grammar::new(&grammar::OutputShape::Literal("é!".into())).ok();

    // Token IDs are bytes: 33 is `!`, 97 is `a`, and 100 is the end token `d`.
    for (input, text, tokens, reason) in [
        (base_input(), "bc", 2, "stop"),
        (ignoring_eos(), "bcdabc", 6, "length"),
        (with_stop("cda"), "b", 4, "stop"),
        (with_stop("bcx"), "bcdabc", 6, "length"),
        (GenerateInput { min_tokens: 3, ..with_stop("b") }, "bcda", 5, "stop"),
        (GenerateInput { stop_tokens: vec![97], ..ignoring_eos() }, "bcd", 3, "stop"),
        (GenerateInput { logit_bias: vec![(100, 100.0)], ..base_input() }, "", 0, "stop"),
        (
            GenerateInput {
                logit_bias: vec![(100, 100.0), (33, 50.0)],
                min_tokens: 2,
                ..base_input()
            },
            "!!",
            2,
            "stop",
        ),
        (GenerateInput { grammar: literal, ..base_input() }, "é!", 3, "stop"),
        (
            GenerateInput { truncate: Some(1), ..generate_input("xxxxxxxxxxa", 0.0, 6) },
            "bc",
            2,
            "stop",
        ),
    ] {
        let (completion, _) = generate(&mut *model, input).expect("answers");
        assert_eq!(
            (&*completion.text, completion.tokens, &*completion.finish_reason),
            (text, tokens, reason)
        );
    }
}

#[test]
fn logprobs_match_between_completion_and_prompt() {
    let (descriptor, weights) = train_to_repeat("abcd");
    let mut model = load_predictor(&descriptor, &weights);

    let input = GenerateInput { logprobs: Some(2), echo: true, ..generate_input("ab", 9.0, 4) };
    let (first, deltas) = generate(&mut *model, input.clone()).expect("answers");
    assert_eq!((&deltas[0].prompt, first.prompt[0].logprob), (&first.prompt, None));
    let all_logprobs = [first.prompt, first.logprobs].concat();
    assert!(
        all_logprobs[2].top[0].text == "c" && all_logprobs[2].top[0].logprob > Some(-0.5),
        "{all_logprobs:?}"
    );

    let prompt = Prompt::Tokens(all_logprobs.iter().map(|token| token.id).collect());
    let rescore_result = generate(&mut *model, GenerateInput { prompt, max_tokens: 0, ..input });
    assert_eq!(rescore_result.map(|(it, _)| (it.prompt, it.tokens)), Ok((all_logprobs, 0)));
}

#[test]
fn imported_model_never_drops_prompt_tokens() {
    let mut parameters = TransformerConfig::new(BYTE_LEVEL, &data::TextTokenizer::byte_level());
    parameters.is_imported = true;
    let model = BYTE_LEVEL.build_model(0.0);
    let weights = to_weight_file(&model, &perturbed_params(&model, 0.1));
    let mut model = load_predictor(&ModelDescriptor::new(ALGORITHM_NAME, &parameters), &weights);

    let mut complete = |prompt| generate(&mut *model, generate_input(prompt, 0.0, 50));
    let Completion { tokens, prompt_tokens, evicted_tokens, finish_reason, .. } =
        complete("abcde").expect("answers").0;
    assert_eq!(
        (prompt_tokens, tokens, evicted_tokens, finish_reason.as_str()),
        (5, 4, 0, "length")
    );

    let error = complete("abcdefghi").expect_err("too long");
    assert!(error.contains("has 9 tokens") && error.contains("context length is 8"), "{error}");
}

#[test]
fn invalid_requests_get_descriptive_errors() {
    let (descriptor, weights) = train_to_repeat("ab");
    let mut model = load_predictor(&descriptor, &weights);
    let valid_input = generate_input("a", 1.0, 1);
    let cases = [
        (GenerateInput { prompt: "".into(), ..valid_input.clone() }, "`prompt` is empty"),
        (
            GenerateInput { prompt: "x".repeat(1 << 20).into(), ..valid_input.clone() },
            "expected at most 262144",
        ),
        (GenerateInput { max_tokens: 0, ..valid_input.clone() }, "expected 1 to 8192"),
        (GenerateInput { max_tokens: u32::MAX, ..valid_input.clone() }, "expected 1 to 8192"),
        (
            GenerateInput { temperature: Some(f32::NAN), ..valid_input.clone() },
            "`temperature` is NaN",
        ),
        (GenerateInput { temperature: Some(-1.0), ..valid_input.clone() }, "`temperature` is -1"),
        (GenerateInput { top_k: Some(0), ..valid_input.clone() }, "`top_k` is 0"),
        (
            GenerateInput { min_tokens: 2, ..valid_input.clone() },
            "`min_tokens` is 2, expected 0 to 1",
        ),
        (GenerateInput { stop: vec![String::new()], ..valid_input.clone() }, "a string of 0 bytes"),
        (
            GenerateInput { logit_bias: vec![(256, 1.0)], ..valid_input.clone() },
            "expected 0 to 255",
        ),
        (
            GenerateInput { prompt: Prompt::Tokens(vec![256]), ..valid_input.clone() },
            "the token 256",
        ),
        (
            GenerateInput {
                adapter: crate::AdapterSelection::Named("x".into()),
                ..valid_input.clone()
            },
            "no adapter \"x\", expected one of `base`",
        ),
    ];

    for (input, expected) in cases {
        let request = InferenceRequest::Generate(input);
        let error = model.check(&request).expect_err("refused").to_string();
        assert!(error.contains(expected), "{error}");
        assert_eq!(
            model.predict(vec![request])[0].clone().expect_err("refused").to_string(),
            error
        );
    }

    let image = InferenceRequest::Image(ImageInput::Encoded(vec![]));
    assert!(model.check(&image).expect_err("refused").to_string().contains("send a `prompt`"));
}

#[test]
fn invalid_model_files_get_descriptive_errors() {
    let (descriptor, weights) = train_to_repeat("ab");
    let load_error = |descriptor: &ModelDescriptor, weights: &crate::WeightFile| {
        let Err(error) = Transformer.predictor(descriptor, weights, &ops::Device::Cpu) else {
            panic!("loaded")
        };
        error.to_string()
    };

    let truncation_error =
        crate::WeightFile::new(weights.single_file().unwrap()[..100].to_vec().into())
            .expect_err("damaged");
    assert!(truncation_error.to_string().contains("not a safetensors file"));

    let with_size = |key: &str, value: u64| {
        let mut modified_descriptor = descriptor.clone();
        modified_descriptor.parameters["architecture"][key] = value.into();
        modified_descriptor
    };
    let message = load_error(&with_size("layers", 2), &weights);
    assert!(message.contains("tensor `layers.1.attention.norm.weight` is missing"), "{message}");
    let message = load_error(&with_size("sequence_length", 9), &weights);
    assert!(message.contains("F32 [8, 32], expected F32 [9, 32]"), "{message}");
    assert!(load_error(&with_size("layers", u64::MAX), &weights).contains("expected at most 256"));
    assert!(load_error(&with_size("heads", 5), &weights).contains("not a multiple of heads = 5"));
    assert!(
        load_error(&with_size("vocabulary", 255), &weights)
            .contains("less than the tokenizer's 256")
    );
    assert!(
        load_error(&ModelDescriptor { version: 2, ..descriptor.clone() }, &weights)
            .contains("version 2")
    );

    let model = Architecture { layers: 2, ..BYTE_LEVEL }.build_model(0.0);
    let two_layer_weights = to_weight_file(&model, &perturbed_params(&model, 0.0));
    let message = load_error(&descriptor, &two_layer_weights);
    assert!(message.contains("does not belong to this model"), "{message}");

    let model = BYTE_LEVEL.build_model(0.0);
    let mut values = perturbed_params(&model, 0.0);
    let first_norm = ParamTable::from_model(&model).entries[2].range.start;
    values[first_norm + 3] = f32::NAN;
    let message = load_error(&descriptor, &to_weight_file(&model, &values));
    assert!(message.contains("tensor `layers.0.attention.norm.weight` contains NaN"), "{message}");
}

mod opening {
    //! Tests that build a training problem from a job spec and data files.

    use std::path::Path;

    use crate::algorithm::{Algorithm, NetworkProblem};
    use crate::descriptor::ModelDescriptor;
    use crate::testing::resolved_job;
    use crate::transformer::Transformer;
    use crate::transformer::parameters::{ALGORITHM_NAME, TransformerConfig};
    use crate::transformer::settings::TransformerSetup;
    use data::BlockInput;
    use data::LocalChannels;
    use data::byte_level_json;

    #[test]
    fn defaults_to_byte_tokens_and_holds_out_a_validation_set() {
        let folder = tempfile::tempdir().expect("a folder");
        let data = folder.path().join("text.txt");
        std::fs::write(&data, "the quick brown fox jumps over the lazy dog\n".repeat(40))
            .expect("writable");

        let open = |settings: &str| -> NetworkProblem {
            let spec =
                resolved_job(&Transformer, &data, &format!("sequence_length = 16\n{settings}"));
            let channels = LocalChannels::from([("train".to_owned(), data.clone())]);
            let Ok(crate::TrainingTask::Network(problem)) = Transformer.open(&spec, &channels)
            else {
                panic!("no network")
            };
            problem
        };

        let problem = open("validation_fraction = 0.25\n");
        let validation = problem.validation.expect("held out");
        assert!((1..problem.train.len()).contains(&validation.len()));

        let batch = problem.train.microbatch(&[0, 1], None).expect("in range");
        let BlockInput::Tokens(tokens) = batch.input else { panic!("tokens") };
        assert_eq!((tokens.dims(), batch.tokens), ([2, 16], 32));

        let parameters = &problem.descriptor.parameters;
        assert_eq!(parameters["architecture"]["vocabulary"], 256);
        assert!(parameters.get("tokenizer").is_none());
        assert!(open("").validation.is_none() && parameters.get("end_tokens").is_none());
    }

    #[test]
    fn a_tokenizer_is_part_of_the_descriptor() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("tokenizer.json");
        std::fs::write(&path, byte_level_json()).expect("writable");
        let settings = format!("tokenizer = \"{}\"\n", path.display());
        let parse_config = |settings: &str| {
            TransformerSetup::from_spec(&resolved_job(&Transformer, Path::new("/x"), settings))
        };

        let config = parse_config(&settings).expect("reads");
        assert_eq!(config.parameters.architecture.vocabulary, 257);

        let descriptor = ModelDescriptor::new(ALGORITHM_NAME, &config.parameters);
        assert_eq!(descriptor.parameters["tokenizer"], byte_level_json());
        let (_, tokenizer) = TransformerConfig::from_descriptor(&descriptor).expect("reads back");
        assert_eq!(tokenizer.vocabulary_size(), 257);

        for (settings, message) in [
            (
                format!("{settings}vocabulary = 256\n"),
                "vocabulary = 256 is less than the 257 tokens",
            ),
            ("width = 10\nheads = 4\n".into(), "width = 10 is not a multiple of heads = 4"),
            (
                "key_value_heads = 2\n".into(),
                "only \"llama\" supports fewer key-value heads than heads",
            ),
            ("tokenizer = \"/nowhere/t.json\"\n".into(), "/nowhere/t.json"),
        ] {
            let Err(error) = parse_config(&settings) else { panic!("{settings} was accepted") };
            assert!(error.to_string().contains(message), "{error}");
        }
    }

    #[test]
    fn job_can_select_the_llama_family() {
        let settings = "family = \"llama\"\nkey_value_heads = 2\ntied = true\n";
        let config =
            TransformerSetup::from_spec(&resolved_job(&Transformer, Path::new("/x"), settings))
                .expect("reads");
        let architecture = config.parameters.architecture;
        assert_eq!(
            (architecture.attention_heads().qkv_width(), architecture.mlp_width()),
            (256, 344)
        );

        let descriptor = ModelDescriptor::new(ALGORITHM_NAME, &config.parameters);
        let (parameters, _) = TransformerConfig::from_descriptor(&descriptor).expect("reads back");
        assert_eq!(parameters.architecture, architecture);
    }

    #[test]
    fn a_missing_channel_is_an_error() {
        let spec = resolved_job(&Transformer, Path::new("/x"), "");
        let Err(error) = Transformer.open(&spec, &LocalChannels::default()) else {
            panic!("opened")
        };
        assert!(error.to_string().contains("channel `train` is missing"), "{error}");
    }
}
