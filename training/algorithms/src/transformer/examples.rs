//! How a job learns from conversations and completions.

use api_job::JobSpec;
use data::{Marks, SEPARATOR, TextTokenizer, Tuning};

use crate::error::AlgorithmError;
use crate::schema::setting;

/// What ends an answer where tokens are bytes.
const BYTE_ENDS: &[u32] = &[SEPARATOR as u32];

/// The job's rules for whole examples, unless it cuts them into windows. `context` is that of the model.
pub(super) fn tuning<'a>(
    spec: &JobSpec,
    tokenizer: &'a TextTokenizer,
    mut marks: Marks<'a>,
    context: usize,
) -> Result<Option<Tuning<'a>>, AlgorithmError> {
    // Jobs of releases without this hyperparameter must find the tokens of their checkpoints.
    let counts_all = match setting::<Option<String>>(spec, "loss_on")?.as_deref() {
        Some("answers") => false,
        Some("all") => true,
        _ => return Ok(None),
    };
    let length_max = match setting::<Option<usize>>(spec, "example_length")? {
        None | Some(0) => setting(spec, "sequence_length")?,
        Some(given) if given <= context => given,
        Some(given) => {
            return Err(AlgorithmError::Hyperparameters(format!(
                "hyperparameters.example_length = {given}, but the model has a context of {context} tokens"
            )));
        }
    };
    let if_longer = match spec.model {
        _ if length_max < context => "raise hyperparameters.example_length",
        None => "raise hyperparameters.sequence_length",
        Some(_) => "the model's context is not longer",
    };
    if tokenizer.json().is_none() && marks.ends.is_empty() {
        marks.ends = BYTE_ENDS;
    }
    Ok(Some(Tuning { tokenizer, marks, counts_all, length_max, if_longer }))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::Range;

    use api_job::schema::Value;
    use burn::tensor::{Device, Int, Tensor};
    use data::{BlockInput, LocalChannels, Microbatch, Packing};
    use ops::{Mode, Sequences};
    use serde_json::json;

    use super::*;
    use crate::algorithm::{Algorithm, Problem, Training};
    use crate::base::BASE_CHANNEL;
    use crate::descriptor::ModelDescriptor;
    use crate::testing::{check_on_gpu, gradients, job, output, perturbed, safetensors};
    use crate::transformer::Transformer;
    use crate::transformer::architecture::Architecture;
    use crate::transformer::parameters::{NAME, Parameters};
    use crate::transformer::tests::{TINY, TINY_LLAMA, TINY_QWEN3};

    /// Examples as their length, and the positions that count.
    const EXAMPLES: [(usize, Range<usize>); 4] = [(4, 2..4), (6, 1..5), (1, 0..1), (5, 4..5)];

    fn packed(examples: &[(usize, Range<usize>)]) -> Microbatch {
        let (mut tokens, mut targets, mut counted) = (Vec::new(), Vec::new(), Vec::new());
        for (length, answer) in examples {
            let token = |at: usize| ((at * at + length) % 11) as i64;
            counted.extend(answer.clone().map(|at| tokens.len() + at));
            targets.extend(answer.clone().map(|at| token(at + 1)));
            tokens.extend((0..*length).map(token));
        }
        let ints = |ints: &[i64]| Tensor::<1, Int>::from_ints(ints, &Device::flex());
        let sequences = Sequences::of_lengths(examples.iter().map(|(length, _)| *length));
        Microbatch {
            input: BlockInput::Tokens(ints(&tokens).reshape([1, tokens.len()])),
            targets: ints(&targets),
            samples: 1,
            tokens: tokens.len() as u64,
            packing: Some(Packing { sequences, counted: counted.into() }),
        }
    }

    #[test]
    fn a_packed_sample_has_the_loss_and_the_gradients_of_its_examples_alone() {
        for architecture in [TINY, TINY_LLAMA, TINY_QWEN3] {
            let model = architecture.model(0.0);
            let values = perturbed(&model, 0.2);
            let (loss, found) = gradients(&model, &values, &packed(&EXAMPLES));
            let (mut expected_loss, mut expected) = (0.0, vec![0.0; found.len()]);
            for example in EXAMPLES {
                let alone = packed(std::slice::from_ref(&example));
                let own = gradients(&model, &values, &alone).1;
                expected.iter_mut().zip(own).for_each(|(sum, own)| *sum += own);
                // From all logits of a pass that knows nothing of packing.
                let logits = output(&model, &values, alone.input, Mode::Evaluate);
                let logits = ops::tensor_into_vec(logits);
                for (at, target) in example.1.zip(alone.targets.into_data().iter::<i64>()) {
                    let row = &logits[at * 11..][..11];
                    let total: f32 = row.iter().map(|logit| logit.exp()).sum();
                    expected_loss += f64::from(total.ln() - row[target as usize]);
                }
            }
            assert!((loss - expected_loss).abs() < 1e-4, "{loss}, not {expected_loss}");
            assert!(found.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 1e-4));
        }
    }

    #[test]
    fn a_gpu_keeps_packed_examples_apart() {
        for architecture in [TINY, TINY_QWEN3] {
            let model = Architecture { layers: 1, ..architecture }.model(0.2);
            check_on_gpu(&model, &perturbed(&model, 0.2), &packed(&EXAMPLES));
        }
    }

    /// Turns end with `$`, at which generation stops.
    const PLAIN: &str = "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}$ {% endfor %}\
                         {% if add_generation_prompt %}a:{% endif %}";
    /// Only the last turn keeps its thought.
    const FORGETS: &str = "{% for m in messages %}{{ m.role[0] }}:{% if loop.last %}{{ m.content }}\
                           {% else %}{{ m.content.split('|')[-1] }}{% endif %}$ {% endfor %}\
                           {% if add_generation_prompt %}a:{% endif %}";

    /// The problem of a model of bytes with this template. A setting without a value is one that the job lacks.
    fn open(template: &str, rows: &str, sets: &[(&str, Option<Value>)]) -> Result<Problem, String> {
        open_with_twin(template, rows, sets, b'$')
    }

    /// The same, and the byte `twin` has the weights of the end token.
    fn open_with_twin(
        template: &str,
        rows: &str,
        sets: &[(&str, Option<Value>)],
        twin: u8,
    ) -> Result<Problem, String> {
        let folder = tempfile::tempdir().expect("a folder");
        let architecture = Architecture { vocabulary: 256, sequence_length: 64, ..TINY_LLAMA };
        let parameters = Parameters {
            chat_template: Some(template.into()),
            end_tokens: vec![b'$'.into()],
            ..Parameters::new(architecture, &TextTokenizer::bytes())
        };
        let (descriptor, model) =
            (ModelDescriptor::new(NAME, &parameters), architecture.model(0.0));
        let write = |name: &str, bytes: &[u8]| {
            std::fs::write(folder.path().join(name), bytes).expect("written");
            folder.path().join(name)
        };
        write("model.json", &serde_json::to_vec(&descriptor).expect("JSON"));
        // The embeddings come first.
        let (mut values, at) =
            (perturbed(&model, 0.1), |byte: u8| usize::from(byte) * architecture.width);
        values.copy_within(at(b'$')..at(b'$' + 1), at(twin));
        write("model.safetensors", &safetensors(&model, &values));
        let (rows, mut given) = (write("a.jsonl", rows.as_bytes()), BTreeMap::new());
        Transformer.adopt(&descriptor, &mut given).expect("it agrees");
        let mut spec = job(&Transformer, &rows, "");
        spec.hyperparameters = Transformer.schema().resolve(&given).expect("legal");
        for (name, value) in sets {
            spec.hyperparameters.remove(*name);
            spec.hyperparameters.extend(value.clone().map(|value| (name.to_string(), value)));
        }
        let channels = LocalChannels::from([
            ("train".to_owned(), rows),
            (BASE_CHANNEL.to_owned(), folder.path().to_owned()),
        ]);
        let opened = Transformer.open(&spec, &channels).map_err(|error| error.to_string())?;
        let Training::Network(problem) = opened else { panic!("a network") };
        Ok(problem)
    }

    /// The passages of all samples, with the tokens that count in brackets.
    fn learnt(problem: &Problem) -> Vec<String> {
        let all: Vec<u64> = (0..problem.train.len()).collect();
        let batch = problem.train.microbatch(&all, None).expect("its samples");
        let BlockInput::Tokens(tokens) = batch.input else { panic!("tokens") };
        let letters = |ids: Vec<i64>| ids.into_iter().map(|id| char::from(id as u8)).collect();
        let tokens: Vec<char> = letters(tokens.into_data().iter().collect());
        let targets: Vec<char> = letters(batch.targets.into_data().iter().collect());
        let Packing { sequences, counted } = batch.packing.expect("packed");
        let after = |row: usize| match counted.binary_search(&row) {
            Ok(target) => format!("[{}]", targets[target]),
            Err(_) => tokens[row + 1].to_string(),
        };
        let text = |rows: Range<usize>| {
            format!("{}{}", tokens[rows.start], rows.map(after).collect::<String>())
                .replace("][", "")
        };
        sequences.ranges().map(text).collect()
    }

    /// Messages in turn, the user's first.
    fn messages(contents: &[&str]) -> serde_json::Value {
        let roles = ["user", "assistant"].into_iter().cycle();
        roles.zip(contents).map(|(role, text)| json!({"role": role, "content": text})).collect()
    }

    #[test]
    fn the_loss_counts_each_answer_after_the_prompt_of_an_endpoint() {
        let talk = json!({"messages": messages(&["1", "x|2", "3", "y|4", "5"])});
        let mut weighted = talk.clone();
        weighted["messages"][1]["weight"] = 0.into();
        let mut rendered = talk.clone();
        rendered["text"] = "u:1$ a:x|2$".into();
        let answer = json!([{"role": "assistant", "content": "4"}]);
        let lists = json!({"prompt": messages(&["1", "2", "3"]), "completion": answer});
        let thinks = PLAIN.replace("%}a:{%", "%}a:?{%");
        let twice = PLAIN.replace("a:{% endif", "a:{% else %}${% endif");
        let endless = PLAIN.replace('$', "");
        for (template, row, expected) in [
            (PLAIN, &talk, &["u:1$ a:[x|2$] u:3$ a:[y|4$]"][..]),
            (PLAIN, &rendered, &["u:1$ a:[x|2$] u:3$ a:[y|4$]"]),
            (&thinks, &talk, &["u:1$ a:[x|2$] u:3$ a:[y|4$]"]),
            (&twice, &talk, &["u:1$ a:[x|2$] u:3$ a:[y|4$]"]),
            (FORGETS, &talk, &["u:1$ a:2$ u:3$ a:[y|4$]", "u:1$ a:[x|2$]"]),
            (&endless, &talk, &["u:1 a:x|2 u:3 a:[y|4 $]", "u:1 a:[x|2 $]"]),
            (PLAIN, &weighted, &["u:1$ a:x|2$ u:3$ a:[y|4$]"]),
            (PLAIN, &lists, &["u:1$ a:2$ u:3$ a:[4$]"]),
            (PLAIN, &json!({"prompt": "1+1=", "completion": "2"}), &["1+1=[2$]"]),
        ] {
            let problem = open(template, &row.to_string(), &[]).expect("opens");
            assert_eq!(learnt(&problem), expected, "{template}");
        }
        let row = json!({"messages": messages(&["1", "2"])}).to_string();
        let with = |value: Option<&str>| {
            let sets = [("loss_on", value.map(|it| Value::Text(it.into())))];
            open(PLAIN, &format!("{row}\n").repeat(9), &sets).expect("opens")
        };
        assert_eq!(learnt(&with(Some("all")))[0], "u[:1$ a:2$ ]");
        let joined = blake3::hash(["u:1$ a:2$ "; 9].join("\0").as_bytes()).to_hex();
        for earlier in [with(None), with(Some("windows"))] {
            assert!(!earlier.train.is_packed() && earlier.train.digest() == joined.as_str());
        }
    }

    #[test]
    fn what_is_not_learnt_is_named_with_its_line() {
        let talk = |contents: &[&str]| json!({"messages": messages(contents)});
        let with = |key: &str, value: &str| json!({"messages": messages(&["1", "2"]), key: value});
        let cuts = PLAIN.replace("m.content", "m.content.split('|')[-1]");
        let thinks = PLAIN.replace("%}a:{%", "%}a:<think>{%");
        let mut greeting = talk(&["0", "1", "2", "3"]);
        greeting["messages"].as_array_mut().expect("a list").remove(0);
        for (template, row, loss_on, expected) in [
            (FORGETS, talk(&["1", "x|2", "3", "y|4"]), "answers", ""),
            (&thinks, talk(&["1", "<think>x</think>2"]), "answers", ""),
            (PLAIN, with("id", "7"), "answers", ""),
            (PLAIN, with("prompt", "1"), "answers", ""),
            (&cuts, talk(&["1", "2|2"]), "answers", "cuts a part of an answer"),
            (FORGETS, talk(&["1", "x|2", "3", "y|4"]), "all", "cuts a part of an answer"),
            (&cuts, talk(&["1", "x|2 and so on"]), "windows", "cuts a part of an answer"),
            (&thinks, talk(&["1", "2"]), "answers", "begins every answer with a thought"),
            (PLAIN, greeting, "answers", "before the first message of the user"),
            (PLAIN, talk(&["1", "2", "3"]), "answers", "after the last answer"),
            (PLAIN, with("reasoning", "x"), "answers", "the key `reasoning` is not used"),
            (PLAIN, with("rationale", "x"), "answers", "the key `rationale` is not used"),
            (
                PLAIN,
                json!({"prompt": "1", "completion": "2", "label": false}),
                "answers",
                "`label`",
            ),
            (PLAIN, json!({"prompt": "1", "completion": "2", "input": "3"}), "answers", "`input`"),
        ] {
            let sets = [
                ("loss_on", Some(Value::Text(loss_on.into()))),
                ("sequence_length", Some(Value::Integer(8))),
            ];
            let problem = open(template, &row.to_string(), &sets).expect("opens");
            let mut found = Training::Network(problem).reports().remove(0).warnings;
            found.retain(|warning| warning.ends_with("a.jsonl line 1"));
            assert_eq!(found.len(), usize::from(!expected.is_empty()), "{row}: {found:?}");
            assert!(found.iter().all(|warning| warning.contains(expected)), "{found:?}");
        }
    }

    #[test]
    fn lora_names_an_end_token_that_the_model_cannot_tell_from_others() {
        let row = json!({"messages": messages(&["1", "2"])}).to_string();
        for (twin, rank, is_named) in [(b'#', 2, true), (b'#', 0, false), (b'$', 2, false)] {
            let sets = [("lora_rank", Some(Value::Integer(rank)))];
            let problem = open_with_twin(PLAIN, &row, &sets, twin).expect("opens");
            let found = Training::Network(problem).reports().remove(0).warnings;
            let names = |warning: &String| warning.contains("not been trained on the token `36`");
            assert_eq!(found.iter().any(names), is_named, "{found:?}");
        }
    }

    #[test]
    fn an_example_that_cannot_be_learnt_is_named_with_its_line() {
        let talk = |contents: &[&str]| json!({"messages": messages(contents)}).to_string();
        let (good, knows_bots) = (talk(&["1", "2"]), format!("{PLAIN}{{# 'bot' #}}"));
        for (row, expected) in [
            (talk(&["1"]), ": has no answer to learn"),
            (talk(&["1", " "]), ": has an empty answer: message 2"),
            (talk(&["1", &"2".repeat(20)]), " has 28 tokens, more than 16 tokens: raise hyper"),
            (good.replace("assistant", "bot"), ": message 2 has the role `bot`"),
            (good[..30].to_owned(), ": is not an object in JSON: it is cut off"),
            (good.replace("content", "text"), ": `messages[0]` has"),
        ] {
            for (line, rows) in [(1, format!("{row}\n{good}")), (3, format!("{good}\n\n{row}"))] {
                let sets = [("example_length", Some(Value::Integer(16)))];
                let error = open(&knows_bots, &rows, &sets).err().expect(expected);
                assert!(error.contains(&format!("a.jsonl line {line}{expected}")), "{error}");
            }
        }
    }
}
