//! The language model as a whole.

use burn::tensor::{Device, Int, Tensor};

use super::Transformer;
use super::architecture::Architecture;
use super::family::{Family, Llama, RopeScaling};
use crate::algorithm::{Algorithm, Predictor};
use crate::descriptor::ModelDescriptor;
use crate::generation::{GenerateInput, Part, Prompt, Written};
use crate::parameters::Table;
use crate::request::{ImageInput, Request, Response};
use crate::testing::{
    Descent, TRAIN, check_gradients, check_rounded, check_threads, descend, gradients,
    keeps_weights, logits_in, loss, perturbed, safetensors,
};
use crate::transformer::parameters::{NAME, Parameters};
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
    family: Family::Gpt2,
};

/// With every switch of the family.
pub(crate) const TINY_LLAMA: Architecture = Architecture {
    key_value_heads: 1,
    mlp_width: 10,
    tied: true,
    family: Family::Llama(Llama {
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

/// Its heads together are wider than the model.
pub(crate) const TINY_QWEN3: Architecture = Architecture {
    heads: 4,
    key_value_heads: 2,
    head_size: 6,
    family: Family::Llama(Llama {
        norm_epsilon: 1e-3,
        rope_theta: 100.0,
        rope_scaling: None,
        qkv_bias: false,
        qk_norm: true,
    }),
    ..TINY_LLAMA
};

/// A sequence that repeats, so that there is something to learn.
pub(super) fn microbatch(architecture: Architecture, samples: usize) -> Microbatch {
    let Architecture { sequence_length, vocabulary, .. } = architecture;
    let count = samples * sequence_length;
    let text: Vec<i64> = (0..=count).map(|i| ((i * i / 3 + i) % 7 % vocabulary) as i64).collect();
    windows(&text[..count], &text[1..], sequence_length)
}

/// Windows of `length` tokens, and the token that follows each of them.
fn windows(tokens: &[i64], targets: &[i64], length: usize) -> Microbatch {
    let (device, samples) = (Device::flex(), tokens.len() / length);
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
fn a_new_model_has_the_loss_of_guessing() {
    let architecture = Architecture {
        layers: 3,
        width: 32,
        heads: 4,
        sequence_length: 16,
        vocabulary: 256,
        ..TINY
    };
    let model = architecture.model(0.0);
    let values = Table::of(&model).initial(1);
    let sum = loss(&model, &values, &microbatch(architecture, 4), Mode::Evaluate);
    let per_token = sum / 64.0;
    assert!((per_token - 256f64.ln()).abs() < 0.1, "{per_token}, expected ln 256 = 5.545");
}

#[test]
fn rounded_factors_hardly_change_the_loss() {
    check_rounded(&TINY_LLAMA.model(0.0), &microbatch(TINY_LLAMA, 4));
}

#[test]
fn names_and_shapes_of_parameters_do_not_change() {
    let model = TINY.model(0.0);
    let specs = Table::of(&model).entries.into_iter().map(|entry| entry.spec);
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
fn gradients_are_right_through_blocks() {
    for architecture in [TINY, Architecture { tied: true, ..TINY }, TINY_LLAMA, TINY_QWEN3] {
        let model = architecture.model(0.0);
        let values = perturbed(&model, 0.2);
        // The norms of small heads bend the loss more.
        let step = if architecture == TINY_QWEN3 { 3e-3 } else { 1e-2 };
        check_gradients(&model, &values, &microbatch(architecture, 2), (step, 2e-2, 0.05));
    }
}

#[test]
fn gradients_are_right_if_the_head_is_computed_in_chunks() {
    let model = TINY_LLAMA.model(0.0);
    // Two and a half chunks, which end inside of samples.
    let batch = microbatch(TINY_LLAMA, 5 * crate::TARGETS_AT_ONCE / 2 / TINY.sequence_length);
    let values = perturbed(&model, 0.2);
    check_gradients(&model, &values, &batch, (1e-2, 2e-2, 5.0));
    assert!(
        (gradients(&model, &values, &batch).0 / loss(&model, &values, &batch, TRAIN) - 1.0).abs()
            < 1e-6
    );
}

#[test]
fn a_pass_can_keep_its_activations_without_the_weights() {
    for architecture in [TINY, TINY_LLAMA] {
        let (model, batch) = (architecture.model(0.0), microbatch(architecture, 2));
        for device in [ops::Device::Processor, ops::Device::Gpu(cuda::testing::gpu())] {
            let keeps = |matrices| keeps_weights(device, &model, &batch, matrices);
            assert!(keeps(true) && !keeps(false), "{device:?}");
        }
    }
}

#[test]
fn gradients_are_right_under_dropout() {
    let model = TINY.model(0.3);
    let (batch, values) = (microbatch(TINY, 2), perturbed(&model, 0.2));
    check_gradients(&model, &values, &batch, (1e-2, 2e-2, 0.05));
    let other = Mode::Train(StepKey { seed: 3, step: 1, microbatch: 3 });
    let at = |mode| loss(&model, &values, &batch, mode);
    assert_eq!(at(TRAIN), at(TRAIN));
    assert_ne!(at(TRAIN), at(other));
    assert_eq!(at(Mode::Evaluate), at(Mode::Evaluate));
    assert_ne!(at(TRAIN), at(Mode::Evaluate));
}

#[test]
fn threads_do_not_change_a_bit() {
    // Large enough for several threads.
    let large = Architecture { width: 96, sequence_length: 80, vocabulary: 300, ..TINY };
    for architecture in
        [large, Architecture { family: TINY_LLAMA.family, key_value_heads: 1, ..large }]
    {
        check_threads(|| {
            let model = architecture.model(0.1);
            gradients(&model, &perturbed(&model, 0.1), &microbatch(architecture, 7))
        });
    }
}

#[test]
fn thirty_steps_of_plain_descent_lower_the_loss() {
    for architecture in [TINY, TINY_LLAMA] {
        let (model, batch) = (architecture.model(0.0), microbatch(architecture, 8));
        let Descent { before, after, .. } = descend(&model, &batch, 0.5, 30, false);
        assert!(after < before - 0.2, "{before} to {after}");
    }
}

/// The logits at every token of some texts. Asserts that a mesh of 2 stages × 2 tensor ranks finds them, too.
pub(crate) fn logits(
    descriptor: &ModelDescriptor,
    weights: &crate::WeightFile,
    texts: &[&str],
) -> Vec<Vec<f32>> {
    let (parameters, tokenizer) = Parameters::read(descriptor).expect("valid");
    let model = parameters.architecture.model(0.0);
    let table = Table::of(&model);
    let loaded = load_weights(&table, weights, &ops::Device::Processor).expect("loads");
    let input = |text: &&str| {
        let tokens = tokenizer.encode(text).expect("encodes").into_iter().map(i64::from);
        let tokens = Tensor::<1, Int>::from_ints(&*tokens.collect::<Vec<_>>(), &Device::flex());
        BlockInput::Tokens(tokens.unsqueeze())
    };
    let inputs: Vec<BlockInput> = texts.iter().map(input).collect();
    let logits =
        |input| tensor_into_vec(model.forward(&table.by_block(&loaded), input, Mode::Evaluate));
    let whole: Vec<Vec<f32>> = inputs.iter().cloned().map(logits).collect();
    let architecture = parameters.architecture;
    // GPT-2 has an odd number of tokens.
    let ranks = 2 - architecture.vocabulary % 2;
    let check = &|place: usize, group| {
        let (model, table) = (architecture.model(0.0), table.clone().divided(ranks));
        let own = table.entries.iter().zip(&loaded).map(|(entry, whole)| {
            entry.tensor(with_slice(whole.clone(), |whole| entry.own(whole, place)).into())
        });
        let own = table.by_block(&own.collect::<Vec<_>>());
        let found = inputs
            .iter()
            .flat_map(|input| tensor_into_vec(logits_in(&group, &model, &own, input.clone())));
        let rows = whole.iter().flat_map(|logits| logits.chunks(architecture.vocabulary / ranks));
        let distances =
            found.zip(rows.skip(place).step_by(ranks).flatten()).map(|(a, b)| (a - b).abs());
        let largest = distances.max_by(f32::total_cmp).expect("logits");
        println!("rank {place} of {ranks}: logits within {largest:.1e} of those of one rank");
        assert!(largest < 5e-4);
    };
    std::thread::scope(|scope| {
        for (place, group) in super::division_tests::groups(ranks).into_iter().enumerate() {
            scope.spawn(move || check(place, group));
        }
    });
    whole
}

/// The sizes of a byte-level model.
const BYTES: Architecture =
    Architecture { layers: 1, width: 32, heads: 2, sequence_length: 8, vocabulary: 256, ..TINY };

/// A byte-level model that has learned to repeat `text`.
fn trained(text: &str) -> (ModelDescriptor, crate::WeightFile) {
    let architecture = BYTES;
    let model = architecture.model(0.0);
    // Every place of the text at every position of the window.
    let bytes: Vec<i64> = text.bytes().cycle().take(text.len() + 8).map(i64::from).collect();
    let rows = |from: usize| -> Vec<i64> {
        bytes[from..].windows(8).take(text.len()).flatten().copied().collect()
    };
    let batch = windows(&rows(0), &rows(1), 8);
    let Descent { after, values, .. } = descend(&model, &batch, 0.01, 120, true);
    assert!(after < 0.5, "the model has not learned its text: loss {after}");
    let parameters = serde_json::json!({"architecture": architecture});
    (ModelDescriptor::new(NAME, &parameters), safetensors(&model, &values))
}

fn request(prompt: &str, temperature: f32, max_tokens: u32) -> GenerateInput {
    let temperature = Some(temperature);
    GenerateInput {
        prompt: prompt.into(),
        max_tokens,
        temperature,
        seed: Some(4),
        ..Default::default()
    }
}

fn predictor(descriptor: &ModelDescriptor, weights: &crate::WeightFile) -> Box<dyn Predictor> {
    Transformer.predictor(descriptor, weights, &ops::Device::Processor).expect("loads")
}

/// An answer, and the parts in which it came.
fn write(model: &mut dyn Predictor, input: GenerateInput) -> Result<(Written, Vec<Part>), String> {
    let (writer, mut parts) = (model.writer().expect("it writes"), Vec::new());
    let answer =
        writer.write(vec![Request::Generate(input)], &mut |part| parts.push(part)).remove(0);
    let Response::Text(written) = answer.map_err(|error| error.to_string())? else { panic!("text") };
    assert_eq!(String::from_iter(parts.iter().map(|part| &*part.text)), written.text);
    Ok((written, parts))
}

#[test]
fn a_served_model_streams_the_text_that_it_learned() {
    let (descriptor, weights) = trained("héjk wörd ");
    let mut model = predictor(&descriptor, &weights);
    let (answer, parts) = write(&mut *model, request("héjk ", 0.0, 50)).expect("answers");
    // 50 tokens run far past the window of 8.
    assert!(answer.text.starts_with("wörd héjk wörd héjk"), "{answer:?}");
    assert_eq!((answer.tokens, answer.forgotten, &*answer.finish_reason), (50, 50, "length"));
    assert!(parts.iter().all(|part| part.text.chars().count() == 1));
    let (input, answer) = (Request::Generate(request("héjk ", 0.0, 50)), Response::Text(answer));
    assert_eq!(model.predict(vec![input.clone(), input]), [Ok(answer.clone()), Ok(answer)]);
}

#[test]
fn generation_is_a_function_of_the_request() {
    let (descriptor, weights) = trained("abcabd");
    let mut model = predictor(&descriptor, &weights);
    let input = |seed| GenerateInput { seed, top_k: Some(40), ..request("ab", 3.0, 40) };
    let mut say = |input| write(&mut *model, input).expect("answers").0;
    let first = say(input(None));
    assert_ne!(first.text, say(input(None)).text);
    let choices = Vec::from_iter(input(Some(first.seed)).choices(2).into_iter().map(say));
    assert_eq!(first, choices[0]);
    assert_ne!(first.text, choices[1].text);
}

#[test]
fn a_text_ends_where_the_request_says() {
    let (mut descriptor, weights) = trained("abcd");
    descriptor.parameters["end_tokens"] = serde_json::json!([b'd']);
    let mut model = predictor(&descriptor, &weights);
    let plain = || request("a", 0.0, 6);
    let long = || GenerateInput { ignore_eos: true, ..plain() };
    let stop = |text: &str| GenerateInput { stop: vec![text.into()], ..long() };
    let literal = grammar::Grammar::new(&grammar::Shape::Literal("é!".into())).ok();
    for (input, text, tokens, reason) in [
        (plain(), "bc", 2, "stop"),
        (long(), "bcdabc", 6, "length"),
        (stop("cda"), "b", 4, "stop"),
        (stop("bcx"), "bcdabc", 6, "length"),
        (GenerateInput { min_tokens: 3, ..stop("b") }, "bcda", 5, "stop"),
        (GenerateInput { stop_tokens: vec![97], ..long() }, "bcd", 3, "stop"),
        (GenerateInput { logit_bias: vec![(100, 100.0)], ..plain() }, "", 0, "stop"),
        (
            GenerateInput { logit_bias: vec![(100, 100.0), (33, 50.0)], min_tokens: 2, ..plain() },
            "!!",
            2,
            "stop",
        ),
        (GenerateInput { grammar: literal, ..plain() }, "é!", 3, "stop"),
        (GenerateInput { truncate: Some(1), ..request("xxxxxxxxxxa", 0.0, 6) }, "bc", 2, "stop"),
    ] {
        let (found, _) = write(&mut *model, input).expect("answers");
        assert_eq!((&*found.text, found.tokens, &*found.finish_reason), (text, tokens, reason));
    }
}

#[test]
fn a_token_has_the_same_probability_in_an_answer_and_in_a_prompt() {
    let (descriptor, weights) = trained("abcd");
    let mut model = predictor(&descriptor, &weights);
    let input = GenerateInput { logprobs: Some(2), echo: true, ..request("ab", 9.0, 4) };
    let (first, parts) = write(&mut *model, input.clone()).expect("answers");
    assert_eq!((&parts[0].prompt, first.prompt[0].logprob), (&first.prompt, None));
    let all = [first.prompt, first.logprobs].concat();
    assert!(all[2].top[0].text == "c" && all[2].top[0].logprob > Some(-0.5), "{all:?}");
    let prompt = Prompt::Tokens(all.iter().map(|token| token.id).collect());
    let scored = write(&mut *model, GenerateInput { prompt, max_tokens: 0, ..input });
    assert_eq!(scored.map(|(it, _)| (it.prompt, it.tokens)), Ok((all, 0)));
}

#[test]
fn an_imported_model_never_forgets_its_prompt() {
    let mut parameters = Parameters::new(BYTES, &data::TextTokenizer::bytes());
    parameters.is_imported = true;
    let model = BYTES.model(0.0);
    let weights = safetensors(&model, &perturbed(&model, 0.1));
    let mut model = predictor(&ModelDescriptor::new(NAME, &parameters), &weights);
    let mut ask = |prompt| write(&mut *model, request(prompt, 0.0, 50));
    let Written { tokens, prompt_tokens, forgotten, finish_reason, .. } =
        ask("abcde").expect("answers").0;
    assert_eq!((prompt_tokens, tokens, forgotten, finish_reason.as_str()), (5, 4, 0, "length"));
    let error = ask("abcdefghi").expect_err("too long");
    assert!(error.contains("has 9 tokens") && error.contains("context length is 8"), "{error}");
}

#[test]
fn bad_requests_say_what_is_wrong() {
    let (descriptor, weights) = trained("ab");
    let mut model = predictor(&descriptor, &weights);
    let good = request("a", 1.0, 1);
    let cases = [
        (GenerateInput { prompt: "".into(), ..good.clone() }, "`prompt` is empty"),
        (
            GenerateInput { prompt: "x".repeat(1 << 20).into(), ..good.clone() },
            "expected at most 262144",
        ),
        (GenerateInput { max_tokens: 0, ..good.clone() }, "expected 1 to 8192"),
        (GenerateInput { max_tokens: u32::MAX, ..good.clone() }, "expected 1 to 8192"),
        (GenerateInput { temperature: Some(f32::NAN), ..good.clone() }, "`temperature` is NaN"),
        (GenerateInput { temperature: Some(-1.0), ..good.clone() }, "`temperature` is -1"),
        (GenerateInput { top_k: Some(0), ..good.clone() }, "`top_k` is 0"),
        (GenerateInput { min_tokens: 2, ..good.clone() }, "`min_tokens` is 2, expected 0 to 1"),
        (GenerateInput { stop: vec![String::new()], ..good.clone() }, "a text of 0 bytes"),
        (GenerateInput { logit_bias: vec![(256, 1.0)], ..good.clone() }, "expected 0 to 255"),
        (GenerateInput { prompt: Prompt::Tokens(vec![256]), ..good.clone() }, "the token 256"),
        (
            GenerateInput { adapter: crate::Adapter::Named("x".into()), ..good.clone() },
            "no adapter \"x\", expected one of `base`",
        ),
    ];
    for (input, expected) in cases {
        let request = Request::Generate(input);
        let error = model.check(&request).expect_err("refused").to_string();
        assert!(error.contains(expected), "{error}");
        assert_eq!(model.predict(vec![request])[0].clone().expect_err("refused").to_string(), error);
    }
    let image = Request::Image(ImageInput::Encoded(vec![]));
    assert!(model.check(&image).expect_err("refused").to_string().contains("send a `prompt`"));
}

#[test]
fn bad_model_files_say_what_is_wrong() {
    let (descriptor, weights) = trained("ab");
    let error = |descriptor: &ModelDescriptor, weights: &crate::WeightFile| {
        let Err(error) = Transformer.predictor(descriptor, weights, &ops::Device::Processor) else {
            panic!("loaded")
        };
        error.to_string()
    };
    let cut = crate::WeightFile::new(weights[..100].to_vec().into()).expect_err("damaged");
    assert!(cut.to_string().contains("not a safetensors file"));
    let set = |key: &str, value: u64| {
        let mut changed = descriptor.clone();
        changed.parameters["architecture"][key] = value.into();
        changed
    };
    let text = error(&set("layers", 2), &weights);
    assert!(text.contains("tensor `layers.1.attention.norm.weight` is missing"), "{text}");
    let text = error(&set("sequence_length", 9), &weights);
    assert!(text.contains("F32 [8, 32], expected F32 [9, 32]"), "{text}");
    assert!(error(&set("layers", u64::MAX), &weights).contains("expected at most 256"));
    assert!(error(&set("heads", 5), &weights).contains("not a multiple of heads = 5"));
    assert!(error(&set("vocabulary", 255), &weights).contains("less than the tokenizer's 256"));
    assert!(
        error(&ModelDescriptor { version: 2, ..descriptor.clone() }, &weights)
            .contains("version 2")
    );
    let model = Architecture { layers: 2, ..BYTES }.model(0.0);
    let extra = safetensors(&model, &perturbed(&model, 0.0));
    let text = error(&descriptor, &extra);
    assert!(text.contains("does not belong to this model"), "{text}");
    let model = BYTES.model(0.0);
    let mut values = perturbed(&model, 0.0);
    let first_norm = Table::of(&model).entries[2].range.start;
    values[first_norm + 3] = f32::NAN;
    let text = error(&descriptor, &safetensors(&model, &values));
    assert!(text.contains("tensor `layers.0.attention.norm.weight` holds NaN"), "{text}");
}

mod opening {
    //! From a job and files to a problem.

    use std::path::Path;

    use crate::algorithm::{Algorithm, Problem};
    use crate::descriptor::ModelDescriptor;
    use crate::testing::job;
    use crate::transformer::Transformer;
    use crate::transformer::parameters::{NAME, Parameters};
    use crate::transformer::settings::Setup;
    use data::BlockInput;
    use data::LocalChannels;
    use data::byte_level_json;

    #[test]
    fn bytes_are_the_default_and_the_tail_validates() {
        let folder = tempfile::tempdir().expect("a folder");
        let data = folder.path().join("text.txt");
        std::fs::write(&data, "the quick brown fox jumps over the lazy dog\n".repeat(40))
            .expect("writable");
        let open = |settings: &str| -> Problem {
            let spec = job(&Transformer, &data, &format!("sequence_length = 16\n{settings}"));
            let channels = LocalChannels::from([("train".to_owned(), data.clone())]);
            let Ok(crate::Training::Network(problem)) = Transformer.open(&spec, &channels) else {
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
        let read = |settings: &str| Setup::read(&job(&Transformer, Path::new("/x"), settings));
        let setup = read(&settings).expect("reads");
        assert_eq!(setup.parameters.architecture.vocabulary, 257);
        let descriptor = ModelDescriptor::new(NAME, &setup.parameters);
        assert_eq!(descriptor.parameters["tokenizer"], byte_level_json());
        let (_, tokenizer) = Parameters::read(&descriptor).expect("reads back");
        assert_eq!(tokenizer.vocabulary(), 257);
        for (settings, message) in [
            (
                format!("{settings}vocabulary = 256\n"),
                "vocabulary = 256 is less than the 257 tokens",
            ),
            ("width = 10\nheads = 4\n".into(), "width = 10 is not a multiple of heads = 4"),
            ("key_value_heads = 2\n".into(), "only \"llama\" has fewer than heads"),
            ("tokenizer = \"/nowhere/t.json\"\n".into(), "/nowhere/t.json"),
        ] {
            let Err(error) = read(&settings) else { panic!("{settings} was accepted") };
            assert!(error.to_string().contains(message), "{error}");
        }
    }

    #[test]
    fn a_job_can_ask_for_a_llama() {
        let settings = "family = \"llama\"\nkey_value_heads = 2\ntied = true\n";
        let setup = Setup::read(&job(&Transformer, Path::new("/x"), settings)).expect("reads");
        let architecture = setup.parameters.architecture;
        assert_eq!((architecture.attention().packed(), architecture.mlp_width()), (256, 344));
        let descriptor = ModelDescriptor::new(NAME, &setup.parameters);
        let (parameters, _) = Parameters::read(&descriptor).expect("reads back");
        assert_eq!(parameters.architecture, architecture);
    }

    #[test]
    fn a_missing_channel_is_an_error() {
        let spec = job(&Transformer, Path::new("/x"), "");
        let Err(error) = Transformer.open(&spec, &LocalChannels::new()) else { panic!("opened") };
        assert!(error.to_string().contains("channel `train` is missing"), "{error}");
    }
}
