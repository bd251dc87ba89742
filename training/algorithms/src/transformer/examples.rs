//! Configures fine-tuning on conversations and prompt/completion pairs.

use api_job::JobSpec;
use data::{DOCUMENT_SEPARATOR, FineTuningOptions, SpecialTokens, TextTokenizer};

use crate::error::AlgorithmError;
use crate::schema::read_hyperparameter;

/// The token that ends a response when the tokenizer works on raw bytes.
const BYTE_END_TOKENS: &[u32] = &[DOCUMENT_SEPARATOR as u32];

/// Returns the options for training on whole examples, or `None` if the job splits its data into
/// fixed windows.
pub(super) fn fine_tuning_options<'a>(
    spec: &JobSpec,
    tokenizer: &'a TextTokenizer,
    mut special_tokens: SpecialTokens<'a>,
    context_length: usize,
) -> Result<Option<FineTuningOptions<'a>>, AlgorithmError> {
    // Jobs created before `loss_on` existed have no value for it. They keep using fixed windows, so
    // that their training data still matches their checkpoints.
    let loss_on_prompts = match read_hyperparameter::<Option<String>>(spec, "loss_on")?.as_deref() {
        Some("answers") => false,
        Some("all") => true,
        _ => return Ok(None),
    };

    let max_length = match read_hyperparameter::<Option<usize>>(spec, "example_length")? {
        None | Some(0) => read_hyperparameter(spec, "sequence_length")?,
        Some(length) if length <= context_length => length,
        Some(length) => {
            return Err(AlgorithmError::Hyperparameters(format!(
                "hyperparameters.example_length = {length}, but the model has a context of {context_length} tokens"
            )));
        }
    };
    let overlength_hint = match spec.model {
        _ if max_length < context_length => "raise hyperparameters.example_length",
        None => "raise hyperparameters.sequence_length",
        Some(_) => "this is the model's maximum context length",
    };

    // An exported byte-level model has a tokenizer.json. Jobs from before `unlearnable_data` existed
    // did not end its responses, and must resume on the same tokens.
    let is_exported_byte_level = spec.hyperparameters.contains_key("unlearnable_data")
        && tokenizer.vocabulary_size() == 256
        && tokenizer.encode("\0").is_ok_and(|tokens| tokens == BYTE_END_TOKENS);
    if (tokenizer.json().is_none() || is_exported_byte_level) && special_tokens.ends.is_empty() {
        special_tokens.ends = BYTE_END_TOKENS;
    }
    Ok(Some(FineTuningOptions {
        tokenizer,
        special_tokens,
        loss_on_prompts,
        max_length,
        overlength_hint,
    }))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::Range;

    use api_job::job::BASE_CHANNEL;
    use api_job::schema::HyperparameterValue;
    use burn::tensor::{Device, Int, Tensor};
    use data::{BlockInput, LocalChannels, Microbatch, SequencePacking};
    use ops::{Mode, Sequences};
    use serde_json::json;

    use super::*;
    use crate::algorithm::{Algorithm, NetworkProblem, TrainingTask};
    use crate::descriptor::ModelDescriptor;
    use crate::testing::{
        check_on_gpu, compute_gradients, forward_output, perturbed_params, resolved_job,
        to_weight_file,
    };
    use crate::transformer::Transformer;
    use crate::transformer::architecture::Architecture;
    use crate::transformer::parameters::{ALGORITHM_NAME, TransformerConfig};
    use crate::transformer::tests::{TINY, TINY_LLAMA, TINY_QWEN3};

    /// Each example is its length and the positions that contribute to the loss.
    const EXAMPLES: [(usize, Range<usize>); 4] = [(4, 2..4), (6, 1..5), (1, 0..1), (5, 4..5)];

    fn packed_microbatch(examples: &[(usize, Range<usize>)]) -> Microbatch {
        let mut tokens = Vec::new();
        let mut targets = Vec::new();
        let mut target_rows = Vec::new();
        for (length, target_range) in examples {
            let token = |position: usize| ((position * position + length) % 11) as i64;
            target_rows.extend(target_range.clone().map(|position| tokens.len() + position));
            targets.extend(target_range.clone().map(|position| token(position + 1)));
            tokens.extend((0..*length).map(token));
        }

        let ints = |ints: &[i64]| Tensor::<1, Int>::from_ints(ints, &Device::flex());
        let sequences = Sequences::from_lengths(examples.iter().map(|(length, _)| *length));
        Microbatch {
            input: BlockInput::Tokens(ints(&tokens).reshape([1, tokens.len()])),
            targets: ints(&targets),
            samples: 1,
            tokens: tokens.len() as u64,
            packing: Some(SequencePacking { sequences, loss_positions: target_rows.into() }),
        }
    }

    #[test]
    fn packing_preserves_loss_and_gradients() {
        for architecture in [TINY, TINY_LLAMA, TINY_QWEN3] {
            let model = architecture.build_model(0.0);
            let values = perturbed_params(&model, 0.2);
            let (loss, actual) = compute_gradients(&model, &values, &packed_microbatch(&EXAMPLES));

            let mut expected_loss = 0.0;
            let mut expected = vec![0.0; actual.len()];
            for example in EXAMPLES {
                let single_batch = packed_microbatch(std::slice::from_ref(&example));
                let example_gradients = compute_gradients(&model, &values, &single_batch).1;
                expected
                    .iter_mut()
                    .zip(example_gradients)
                    .for_each(|(sum, gradient)| *sum += gradient);
                // Compute the reference loss from a plain forward pass without packing.
                let logits = forward_output(&model, &values, single_batch.input, Mode::Evaluate);
                let logits = ops::tensor_into_vec(logits);
                for (position, target) in
                    example.1.zip(single_batch.targets.into_data().iter::<i64>())
                {
                    // The test models have a vocabulary of 11 tokens.
                    let row = &logits[position * 11..][..11];
                    let total: f32 = row.iter().map(|logit| logit.exp()).sum();
                    expected_loss += f64::from(total.ln() - row[target as usize]);
                }
            }

            assert!((loss - expected_loss).abs() < 1e-4, "{loss}, not {expected_loss}");
            assert!(actual.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 1e-4));
        }
    }

    #[test]
    fn a_gpu_keeps_packed_examples_apart() {
        for architecture in [TINY, TINY_QWEN3] {
            let model = Architecture { layers: 1, ..architecture }.build_model(0.2);
            check_on_gpu(&model, &perturbed_params(&model, 0.2), &packed_microbatch(&EXAMPLES));
        }
    }

    /// Turns end with `$`, at which generation stops.
    const PLAIN_TEMPLATE: &str = "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}$ {% endfor %}\
                         {% if add_generation_prompt %}a:{% endif %}";
    /// Only the last turn keeps its reasoning, the text before `|`.
    const REASONING_STRIPPING_TEMPLATE: &str = "{% for m in messages %}{{ m.role[0] }}:{% if loop.last %}{{ m.content }}\
                           {% else %}{{ m.content.split('|')[-1] }}{% endif %}$ {% endfor %}\
                           {% if add_generation_prompt %}a:{% endif %}";

    /// Opens a job on a byte-level model with this template. An override of `None` removes the
    /// hyperparameter.
    fn open(
        template: &str,
        rows: &str,
        overrides: &[(&str, Option<HyperparameterValue>)],
    ) -> Result<NetworkProblem, String> {
        open_with_duplicate_embedding(template, rows, overrides, b'$')
    }

    /// Opens a job on a byte-level model in which `duplicate_byte` has the same embedding as the
    /// end token.
    fn open_with_duplicate_embedding(
        template: &str,
        rows: &str,
        overrides: &[(&str, Option<HyperparameterValue>)],
        duplicate_byte: u8,
    ) -> Result<NetworkProblem, String> {
        let folder = tempfile::tempdir().expect("a folder");
        let architecture = Architecture { vocabulary: 256, sequence_length: 64, ..TINY_LLAMA };
        let parameters = TransformerConfig {
            chat_template: Some(template.into()),
            end_tokens: vec![b'$'.into()],
            ..TransformerConfig::new(architecture, &TextTokenizer::byte_level())
        };
        let descriptor = ModelDescriptor::new(ALGORITHM_NAME, &parameters);
        let model = architecture.build_model(0.0);

        let write = |name: &str, bytes: &[u8]| {
            std::fs::write(folder.path().join(name), bytes).expect("written");
            folder.path().join(name)
        };
        write("model.json", &serde_json::to_vec(&descriptor).expect("JSON"));
        // Copy the end token's embedding. The embedding table is at the start of the flat buffer.
        let mut values = perturbed_params(&model, 0.1);
        let embedding_offset = |byte: u8| usize::from(byte) * architecture.width;
        values.copy_within(
            embedding_offset(b'$')..embedding_offset(b'$' + 1),
            embedding_offset(duplicate_byte),
        );
        write("model.safetensors", to_weight_file(&model, &values).single_file().unwrap());

        let rows = write("a.jsonl", rows.as_bytes());
        let mut hyperparameters = BTreeMap::new();
        Transformer.inherit_hyperparameters(&descriptor, &mut hyperparameters).expect("it agrees");
        let mut spec = resolved_job(&Transformer, &rows, "");
        spec.hyperparameters = Transformer.schema().resolve(&hyperparameters).expect("legal");
        for (name, value) in overrides {
            spec.hyperparameters.remove(*name);
            spec.hyperparameters.extend(value.clone().map(|value| (name.to_string(), value)));
        }

        let channels = LocalChannels::from([
            ("train".to_owned(), rows),
            (BASE_CHANNEL.to_owned(), folder.path().to_owned()),
        ]);
        let task = Transformer.open(&spec, &channels).map_err(|error| error.to_string())?;
        let TrainingTask::Network(problem) = task else { panic!("a network") };
        Ok(problem)
    }

    /// Returns every training sequence as text, with the loss targets in brackets.
    fn annotate_targets(problem: &NetworkProblem) -> Vec<String> {
        let sample_ids: Vec<u64> = (0..problem.train.len()).collect();
        let batch = problem.train.microbatch(&sample_ids, None).expect("its samples");
        let BlockInput::Tokens(tokens) = batch.input else { panic!("tokens") };
        let to_chars = |ids: Vec<i64>| ids.into_iter().map(|id| char::from(id as u8)).collect();
        let tokens: Vec<char> = to_chars(tokens.into_data().iter().collect());
        let targets: Vec<char> = to_chars(batch.targets.into_data().iter().collect());

        let SequencePacking { sequences, loss_positions: target_rows } =
            batch.packing.expect("packed");
        let next_token = |row: usize| match target_rows.binary_search(&row) {
            Ok(target) => format!("[{}]", targets[target]),
            Err(_) => tokens[row + 1].to_string(),
        };
        let text = |rows: Range<usize>| {
            format!("{}{}", tokens[rows.start], rows.map(next_token).collect::<String>())
                .replace("][", "")
        };
        sequences.ranges().map(text).collect()
    }

    /// Builds alternating user and assistant messages.
    fn messages(contents: &[&str]) -> serde_json::Value {
        let roles = ["user", "assistant"].into_iter().cycle();
        roles.zip(contents).map(|(role, text)| json!({"role": role, "content": text})).collect()
    }

    #[test]
    fn loss_covers_each_response_after_its_serving_prompt() {
        let conversation = json!({"messages": messages(&["1", "x|2", "3", "y|4", "5"])});
        let mut with_zero_weight = conversation.clone();
        with_zero_weight["messages"][1]["weight"] = 0.into();
        let mut with_text = conversation.clone();
        with_text["text"] = "u:1$ a:x|2$".into();
        let completion = json!([{"role": "assistant", "content": "4"}]);
        let prompt_and_completion =
            json!({"prompt": messages(&["1", "2", "3"]), "completion": completion});

        let reasoning_template = PLAIN_TEMPLATE.replace("%}a:{%", "%}a:?{%");
        let double_end_template = PLAIN_TEMPLATE.replace("a:{% endif", "a:{% else %}${% endif");
        let no_end_template = PLAIN_TEMPLATE.replace('$', "");

        for (template, row, expected) in [
            (PLAIN_TEMPLATE, &conversation, &["u:1$ a:[x|2$] u:3$ a:[y|4$]"][..]),
            (PLAIN_TEMPLATE, &with_text, &["u:1$ a:[x|2$] u:3$ a:[y|4$]"]),
            (&reasoning_template, &conversation, &["u:1$ a:[x|2$] u:3$ a:[y|4$]"]),
            (&double_end_template, &conversation, &["u:1$ a:[x|2$] u:3$ a:[y|4$]"]),
            (
                REASONING_STRIPPING_TEMPLATE,
                &conversation,
                &["u:1$ a:2$ u:3$ a:[y|4$]", "u:1$ a:[x|2$]"],
            ),
            (&no_end_template, &conversation, &["u:1 a:x|2 u:3 a:[y|4 $]", "u:1 a:[x|2 $]"]),
            (PLAIN_TEMPLATE, &with_zero_weight, &["u:1$ a:x|2$ u:3$ a:[y|4$]"]),
            (PLAIN_TEMPLATE, &prompt_and_completion, &["u:1$ a:2$ u:3$ a:[4$]"]),
            (PLAIN_TEMPLATE, &json!({"prompt": "1+1=", "completion": "2"}), &["1+1=[2$]"]),
        ] {
            let problem = open(template, &row.to_string(), &[]).expect("opens");
            assert_eq!(annotate_targets(&problem), expected, "{template}");
        }

        let row = json!({"messages": messages(&["1", "2"])}).to_string();
        let open_with_loss_on = |value: Option<&str>| {
            let overrides = [("loss_on", value.map(|it| HyperparameterValue::Text(it.into())))];
            open(PLAIN_TEMPLATE, &format!("{row}\n").repeat(9), &overrides).expect("opens")
        };
        assert_eq!(annotate_targets(&open_with_loss_on(Some("all")))[0], "u[:1$ a:2$ ]");
        let expected_digest = blake3::hash(["u:1$ a:2$ "; 9].join("\0").as_bytes()).to_hex();
        for windowed_problem in [open_with_loss_on(None), open_with_loss_on(Some("windows"))] {
            assert!(
                !windowed_problem.train.is_packed()
                    && windowed_problem.train.digest() == expected_digest.as_str()
            );
        }
    }

    #[test]
    fn unused_data_is_refused_or_reported_with_line_numbers() {
        let conversation = |contents: &[&str]| json!({"messages": messages(contents)});
        let with_extra_key =
            |key: &str, value: &str| json!({"messages": messages(&["1", "2"]), key: value});
        let truncating_template = PLAIN_TEMPLATE.replace("m.content", "m.content.split('|')[-1]");
        let reasoning_template = PLAIN_TEMPLATE.replace("%}a:{%", "%}a:<think>{%");
        let mut greeting = conversation(&["0", "1", "2", "3"]);
        greeting["messages"].as_array_mut().expect("a list").remove(0);

        for (template, row, loss_on, expected) in [
            (REASONING_STRIPPING_TEMPLATE, conversation(&["1", "x|2", "3", "y|4"]), "answers", ""),
            (&reasoning_template, conversation(&["1", "<think>x</think>2"]), "answers", ""),
            (PLAIN_TEMPLATE, with_extra_key("id", "7"), "answers", ""),
            (PLAIN_TEMPLATE, with_extra_key("prompt", "1"), "answers", ""),
            (
                &truncating_template,
                conversation(&["1", "2|2"]),
                "answers",
                "drops part of a response",
            ),
            (
                REASONING_STRIPPING_TEMPLATE,
                conversation(&["1", "x|2", "3", "y|4"]),
                "all",
                "drops part of a response",
            ),
            (
                &truncating_template,
                conversation(&["1", "x|2 and so on"]),
                "windows",
                "drops part of a response",
            ),
            (
                &reasoning_template,
                conversation(&["1", "2"]),
                "answers",
                "begins every response with a reasoning block",
            ),
            (PLAIN_TEMPLATE, greeting, "answers", "before the first user message"),
            (PLAIN_TEMPLATE, conversation(&["1", "2", "3"]), "answers", "after the last response"),
            (
                PLAIN_TEMPLATE,
                with_extra_key("reasoning", "x"),
                "answers",
                "the key `reasoning` is not used",
            ),
            (
                PLAIN_TEMPLATE,
                with_extra_key("rationale", "x"),
                "answers",
                "the key `rationale` is not used",
            ),
            (
                PLAIN_TEMPLATE,
                json!({"prompt": "1", "completion": "2", "label": false}),
                "answers",
                "`label`",
            ),
            (
                PLAIN_TEMPLATE,
                json!({"prompt": "1", "completion": "2", "input": "3"}),
                "answers",
                "`input`",
            ),
        ] {
            let overrides = [
                ("loss_on", Some(HyperparameterValue::Text(loss_on.into()))),
                ("sequence_length", Some(HyperparameterValue::Integer(8))),
                ("unlearnable_data", Some(HyperparameterValue::Text("allow".into()))),
            ];
            let refusal = open(template, &row.to_string(), &overrides[..2]).err();
            let is_unlearnable = expected.starts_with("drops") || expected.starts_with("begins");
            assert_eq!(refusal.is_some(), is_unlearnable, "{row}: {refusal:?}");
            assert!(refusal.is_none_or(|it| it.contains(expected) && it.contains("line 1")));

            let problem = open(template, &row.to_string(), &overrides).expect("opens");
            let mut warnings = TrainingTask::Network(problem).reports().remove(0).warnings;
            warnings.retain(|warning| warning.ends_with("a.jsonl line 1"));
            assert_eq!(warnings.len(), usize::from(!expected.is_empty()), "{row}: {warnings:?}");
            assert!(warnings.iter().all(|warning| warning.contains(expected)), "{warnings:?}");
        }
    }

    #[test]
    fn lora_refuses_an_untrained_end_token_only_in_new_jobs() {
        let row = json!({"messages": messages(&["1", "2"])}).to_string();
        for (duplicate_byte, rank, expects_warning) in
            [(b'#', 2, true), (b'#', 0, false), (b'$', 2, false)]
        {
            let overrides = [
                ("lora_rank", Some(HyperparameterValue::Integer(rank))),
                ("unlearnable_data", None),
            ];
            let new_job = open_with_duplicate_embedding(
                PLAIN_TEMPLATE,
                &row,
                &overrides[..1],
                duplicate_byte,
            );
            assert_eq!(new_job.is_err(), expects_warning);

            let problem =
                open_with_duplicate_embedding(PLAIN_TEMPLATE, &row, &overrides, duplicate_byte)
                    .expect("opens");
            let warnings = TrainingTask::Network(problem).reports().remove(0).warnings;
            let mentions_token =
                |warning: &String| warning.contains("not been trained on the token `36`");
            assert_eq!(warnings.iter().any(mentions_token), expects_warning, "{warnings:?}");
        }
    }

    #[test]
    fn invalid_examples_are_reported_with_line_numbers() {
        let conversation = |contents: &[&str]| json!({"messages": messages(contents)}).to_string();
        let valid_row = conversation(&["1", "2"]);
        let bot_template = format!("{PLAIN_TEMPLATE}{{# 'bot' #}}");
        for (row, expected) in [
            (conversation(&["1"]), ": has no answer to train on"),
            (conversation(&["1", " "]), ": has an empty response: message 2"),
            (
                conversation(&["1", &"2".repeat(20)]),
                " has 28 tokens, more than 16 tokens: raise hyper",
            ),
            (valid_row.replace("assistant", "bot"), ": message 2 has the role `bot`"),
            (valid_row[..30].to_owned(), ": is not a JSON object: it is cut off"),
            (valid_row.replace("content", "text"), ": `messages[0]` has"),
        ] {
            for (line, rows) in
                [(1, format!("{row}\n{valid_row}")), (3, format!("{valid_row}\n\n{row}"))]
            {
                let overrides = [("example_length", Some(HyperparameterValue::Integer(16)))];
                let error = open(&bot_template, &rows, &overrides).err().expect(expected);
                assert!(error.contains(&format!("a.jsonl line {line}{expected}")), "{error}");
            }
        }
    }
}
