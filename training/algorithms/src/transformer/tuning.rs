//! Fine-tuning: a job that starts from a trained model inherits its architecture and tokenizer.

use std::collections::BTreeMap;

use api_job::JobSpec;
use api_job::schema::HyperparameterValue;

use super::architecture::Architecture;
use super::family::ModelFamily;
use super::lora::LoraTraining;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::length::last_step;
use crate::schema::read_hyperparameter;
use crate::transformer::parameters::TransformerConfig;

/// Default tokens per training sample. Memory per step grows with this length, and long-context
/// models also learn from short samples.
const DEFAULT_SEQUENCE_LENGTH: i64 = 128;
/// Default token limit for one example, unless `sequence_length` is larger. Only steps that contain
/// a long example need the extra memory.
const DEFAULT_EXAMPLE_LENGTH: i64 = 2048;

/// Fills in the hyperparameters that the base model determines. Fails if the job sets a conflicting
/// value.
pub(super) fn inherit_hyperparameters(
    model: &ModelDescriptor,
    job_hyperparameters: &mut BTreeMap<String, HyperparameterValue>,
) -> Result<(), AlgorithmError> {
    let parameters = TransformerConfig::from_descriptor(model)?.0;
    LoraTraining::inherit_hyperparameters(&parameters, job_hyperparameters)?;

    let architecture = parameters.architecture;
    for (name, model_value) in architecture_hyperparameters(architecture) {
        // Treat `head_size = 0` as unset, because a rerun of a job from an earlier release carries
        // that default.
        match job_hyperparameters.get(name).filter(|job_value| {
            (name, *job_value) != ("head_size", &HyperparameterValue::Integer(0))
        }) {
            Some(job_value) if *job_value != model_value => {
                return Err(AlgorithmError::Hyperparameters(format!(
                    "hyperparameters.{name} = {job_value}, but the base model has {model_value}: remove it"
                )));
            }
            _ => job_hyperparameters.insert(name.into(), model_value),
        };
    }

    let context_length = architecture.sequence_length as i64;
    let example_length = match job_hyperparameters.get("sequence_length") {
        Some(HyperparameterValue::Integer(length)) => DEFAULT_EXAMPLE_LENGTH.max(*length),
        _ => DEFAULT_EXAMPLE_LENGTH,
    };
    job_hyperparameters
        .entry("example_length".into())
        .or_insert(HyperparameterValue::Integer(example_length.min(context_length)));

    let default_length = HyperparameterValue::Integer(DEFAULT_SEQUENCE_LENGTH.min(context_length));
    match job_hyperparameters.entry("sequence_length".into()).or_insert(default_length) {
        HyperparameterValue::Integer(length) if *length > context_length => {
            Err(AlgorithmError::Hyperparameters(format!(
                "hyperparameters.sequence_length = {length}, but the base model has a context of \
                 {context_length} tokens"
            )))
        }
        _ => Ok(()),
    }
}

/// Returns warnings if the dataset is too small for the batch size or the warmup. This is common
/// when fine-tuning with the default settings.
pub(super) fn small_dataset_warnings(
    spec: &JobSpec,
    samples: u64,
) -> Result<Vec<String>, AlgorithmError> {
    let batch = spec.batch.global.get();
    let steps = last_step(spec, samples);
    let warmup = read_hyperparameter::<u64>(spec, "warmup_steps")?;
    let mut warnings = Vec::new();

    if u64::from(batch) > samples {
        warnings.push(format!(
            "batch.global = {batch} is more than the {samples} samples, so a step repeats them: \
             lower batch.global and batch.lanes"
        ));
    }

    if spec.stop.max_epochs.is_some() && steps < warmup {
        warnings.push(format!(
            "the job ends at step {steps}, before its warmup of {warmup} steps reaches the learning \
             rate: lower batch.global or hyperparameters.warmup_steps"
        ));
    }

    Ok(warnings)
}

fn architecture_hyperparameters(
    architecture: Architecture,
) -> [(&'static str, HyperparameterValue); 10] {
    let number = |size: usize| HyperparameterValue::Integer(size as i64);
    let family = match architecture.family {
        ModelFamily::Gpt2 => "gpt2",
        ModelFamily::Llama(llama) if llama.qk_norm => "qwen3",
        ModelFamily::Llama(_) => "llama",
    };

    [
        ("layers", number(architecture.layers)),
        ("width", number(architecture.width)),
        ("heads", number(architecture.heads)),
        ("key_value_heads", number(architecture.attention_heads().kv_heads)),
        ("head_size", number(architecture.attention_heads().head_dim)),
        ("mlp_width", number(architecture.mlp_width())),
        ("vocabulary", number(architecture.vocabulary)),
        ("tied", HyperparameterValue::Bool(architecture.tied)),
        ("family", HyperparameterValue::Text(family.into())),
        // The base model includes its tokenizer.
        ("tokenizer", HyperparameterValue::Text(String::new())),
    ]
}

#[cfg(test)]
mod tests {
    use api_job::job::BASE_CHANNEL;

    use super::*;
    use crate::algorithm::Algorithm;
    use crate::parameters::ParamTable;
    use crate::testing::{perturbed_params, resolved_job, to_weight_file};
    use crate::transformer::Transformer;
    use crate::transformer::parameters::ALGORITHM_NAME;
    use crate::transformer::tests::TINY_LLAMA;
    use data::{LocalChannels, TextTokenizer, byte_level_json};

    #[test]
    fn training_starts_from_the_weights_sizes_and_tokenizer_of_the_model() {
        let folder = tempfile::tempdir().expect("a folder");
        let architecture = Architecture { vocabulary: 257, ..TINY_LLAMA };
        let tokenizer = TextTokenizer::from_json(&byte_level_json()).expect("valid");
        let parameters = TransformerConfig {
            chat_template: Some("{{ messages }}".into()),
            end_tokens: vec![5],
            ..TransformerConfig::new(architecture, &tokenizer)
        };
        let descriptor = ModelDescriptor::new(ALGORITHM_NAME, &parameters);
        let model = architecture.build_model(0.0);
        let values = perturbed_params(&model, 0.1);

        let write = |name: &str, bytes: &[u8]| {
            std::fs::write(folder.path().join(name), bytes).expect("written");
        };
        write("model.json", &serde_json::to_vec(&descriptor).expect("JSON"));
        write("model.safetensors", to_weight_file(&model, &values).single_file().unwrap());
        write("text.txt", "he said: the hen is here\n".repeat(9).as_bytes());

        let text_path = folder.path().join("text.txt");
        let mut job_hyperparameters =
            BTreeMap::from([("width".to_owned(), HyperparameterValue::Integer(12))]);
        job_hyperparameters.insert("head_size".into(), HyperparameterValue::Integer(0));
        inherit_hyperparameters(&descriptor, &mut job_hyperparameters).expect("it agrees");
        let mut spec = resolved_job(&Transformer, &text_path, "");
        spec.hyperparameters = Transformer.schema().resolve(&job_hyperparameters).expect("legal");
        let channels = LocalChannels::from([
            ("train".to_owned(), text_path),
            (BASE_CHANNEL.to_owned(), folder.path().to_owned()),
        ]);

        let training = Transformer.open(&spec, &channels).expect("opens");
        let problem = training.network().expect("a network");
        let table = ParamTable::from_model(&problem.model);
        let initial_values = |entry| problem.initial_values(entry, 7, 0).expect("read");
        assert_eq!(table.entries.iter().flat_map(initial_values).collect::<Vec<f32>>(), values);
        assert_eq!(problem.descriptor, descriptor, "with its chat template");

        let mut one_epoch_spec = spec.clone();
        one_epoch_spec.stop.max_epochs = Some(1);
        let warnings = Transformer
            .open(&one_epoch_spec, &channels)
            .expect("opens")
            .reports()
            .remove(0)
            .warnings;
        assert!(
            warnings[0].contains("than the 31 samples") && warnings[1].contains("ends at step 1,"),
            "{warnings:?}"
        );

        let count_tokens =
            |spec| Transformer.open(spec, &channels).expect("opens").reports()[0].tokens;
        let mut legacy_spec = spec.clone();
        legacy_spec.hyperparameters.remove("text_layout");
        assert_eq!(
            count_tokens(&spec),
            count_tokens(&legacy_spec).map(|count| count + 1),
            "the end token"
        );

        for (name, value, message) in [
            ("layers", 3, "hyperparameters.layers = 3, but the base model has 2"),
            ("sequence_length", 7, "a context of 6 tokens"),
        ] {
            let mut job_hyperparameters =
                BTreeMap::from([(name.to_owned(), HyperparameterValue::Integer(value))]);
            let error = inherit_hyperparameters(&descriptor, &mut job_hyperparameters)
                .expect_err("refused")
                .to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
