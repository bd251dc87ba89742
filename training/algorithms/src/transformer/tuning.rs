//! Training that starts from a trained model: it has that model's sizes and tokenizer.

use std::collections::BTreeMap;

use api_job::JobSpec;
use api_job::schema::Value;

use super::architecture::Architecture;
use super::family::Family;
use super::lora::Lora;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::length::last_step;
use crate::schema::setting;
use crate::transformer::parameters::Parameters;

/// Tokens of a training sample, unless the job says otherwise. The memory of a step grows with them, and
/// models with a long context learn from short samples, too.
const SEQUENCE_LENGTH: i64 = 128;
/// Most tokens of an example, unless samples are longer. Only the steps that have a long one need its memory.
const EXAMPLE_LENGTH: i64 = 2048;

/// Gives a job the hyperparameters that describe the model it starts from. One that says otherwise is an
/// error.
pub(super) fn adopt(
    model: &ModelDescriptor,
    given: &mut BTreeMap<String, Value>,
) -> Result<(), AlgorithmError> {
    let parameters = Parameters::read(model)?.0;
    Lora::adopt(&parameters, given)?;
    let architecture = parameters.architecture;
    for (name, own) in hyperparameters(architecture) {
        // A job that repeats one of an earlier release has got this default.
        match given.get(name).filter(|found| (name, *found) != ("head_size", &Value::Integer(0))) {
            Some(found) if *found != own => {
                return Err(AlgorithmError::Hyperparameters(format!(
                    "hyperparameters.{name} = {found}, but the model to start from has {own}: leave it out"
                )));
            }
            _ => given.insert(name.into(), own),
        };
    }
    let context = architecture.sequence_length as i64;
    let longest = match given.get("sequence_length") {
        Some(Value::Integer(length)) => EXAMPLE_LENGTH.max(*length),
        _ => EXAMPLE_LENGTH,
    };
    given.entry("example_length".into()).or_insert(Value::Integer(longest.min(context)));
    let length = Value::Integer(SEQUENCE_LENGTH.min(context));
    match given.entry("sequence_length".into()).or_insert(length) {
        Value::Integer(length) if *length > context => {
            Err(AlgorithmError::Hyperparameters(format!(
                "hyperparameters.sequence_length = {length}, but the model to start from has a context \
                 of {context} tokens"
            )))
        }
        _ => Ok(()),
    }
}

/// Warnings for a job with so many samples. Sets for fine-tuning are often too small for the defaults.
pub(super) fn doubts(spec: &JobSpec, samples: u64) -> Result<Vec<String>, AlgorithmError> {
    let (batch, steps) = (spec.batch.global.get(), last_step(spec, samples));
    let (warmup, mut found) = (setting::<u64>(spec, "warmup_steps")?, Vec::new());
    if u64::from(batch) > samples {
        found.push(format!(
            "batch.global = {batch} is more than the {samples} samples, so a step repeats them: \
             lower batch.global and batch.lanes"
        ));
    }
    if spec.stop.max_epochs.is_some() && steps < warmup {
        found.push(format!(
            "the job ends at step {steps}, before its warmup of {warmup} steps reaches the learning \
             rate: lower batch.global or hyperparameters.warmup_steps"
        ));
    }
    Ok(found)
}

fn hyperparameters(architecture: Architecture) -> [(&'static str, Value); 10] {
    let number = |size: usize| Value::Integer(size as i64);
    let family = match architecture.family {
        Family::Gpt2 => "gpt2",
        Family::Llama(llama) if llama.qk_norm => "qwen3",
        Family::Llama(_) => "llama",
    };
    [
        ("layers", number(architecture.layers)),
        ("width", number(architecture.width)),
        ("heads", number(architecture.heads)),
        ("key_value_heads", number(architecture.attention().keys)),
        ("head_size", number(architecture.attention().size)),
        ("mlp_width", number(architecture.mlp_width())),
        ("vocabulary", number(architecture.vocabulary)),
        ("tied", Value::Bool(architecture.tied)),
        ("family", Value::Text(family.into())),
        // The model brings its own.
        ("tokenizer", Value::Text(String::new())),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::algorithm::Algorithm;
    use crate::base::BASE_CHANNEL;
    use crate::parameters::Table;
    use crate::testing::{job, perturbed, safetensors};
    use crate::transformer::Transformer;
    use crate::transformer::parameters::NAME;
    use crate::transformer::tests::TINY_LLAMA;
    use data::{LocalChannels, TextTokenizer, byte_level_json};

    #[test]
    fn training_starts_from_the_weights_sizes_and_tokenizer_of_the_model() {
        let folder = tempfile::tempdir().expect("a folder");
        let architecture = Architecture { vocabulary: 257, ..TINY_LLAMA };
        let tokenizer = TextTokenizer::from_json(&byte_level_json()).expect("valid");
        let parameters = Parameters {
            chat_template: Some("{{ messages }}".into()),
            end_tokens: vec![5],
            ..Parameters::new(architecture, &tokenizer)
        };
        let descriptor = ModelDescriptor::new(NAME, &parameters);
        let model = architecture.model(0.0);
        let values = perturbed(&model, 0.1);
        let write = |name: &str, bytes: &[u8]| {
            std::fs::write(folder.path().join(name), bytes).expect("written");
        };
        write("model.json", &serde_json::to_vec(&descriptor).expect("JSON"));
        write("model.safetensors", &safetensors(&model, &values));
        write("text.txt", "he said: the hen is here\n".repeat(9).as_bytes());

        let text = folder.path().join("text.txt");
        let mut given = BTreeMap::from([("width".to_owned(), Value::Integer(12))]);
        given.insert("head_size".into(), Value::Integer(0));
        adopt(&descriptor, &mut given).expect("it agrees");
        let mut spec = job(&Transformer, &text, "");
        spec.hyperparameters = Transformer.schema().resolve(&given).expect("legal");
        let channels = LocalChannels::from([
            ("train".to_owned(), text),
            (BASE_CHANNEL.to_owned(), folder.path().to_owned()),
        ]);
        let opened = Transformer.open(&spec, &channels).expect("opens");
        let problem = opened.network().expect("a network");
        let table = Table::of(&problem.model);
        let initial = |entry| problem.initial(entry, 7, 0).expect("read");
        assert_eq!(table.entries.iter().flat_map(initial).collect::<Vec<f32>>(), values);
        assert_eq!(problem.descriptor, descriptor, "with its chat template");
        let mut short = spec.clone();
        short.stop.max_epochs = Some(1);
        let found =
            Transformer.open(&short, &channels).expect("opens").reports().remove(0).warnings;
        assert!(
            found[0].contains("than the 31 samples") && found[1].contains("ends at step 1,"),
            "{found:?}"
        );
        let tokens = |spec| Transformer.open(spec, &channels).expect("opens").reports()[0].tokens;
        let mut released = spec.clone();
        released.hyperparameters.remove("text_layout");
        assert_eq!(tokens(&spec), tokens(&released).map(|count| count + 1), "the end token");

        for (name, value, message) in [
            ("layers", 3, "hyperparameters.layers = 3, but the model to start from has 2"),
            ("sequence_length", 7, "a context of 6 tokens"),
        ] {
            let mut given = BTreeMap::from([(name.to_owned(), Value::Integer(value))]);
            let error = adopt(&descriptor, &mut given).expect_err("refused").to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
