//! Looks up the built-in algorithms by name.

use std::io::Write;
use std::sync::Arc;

use api_job::document::unknown_name_message;
use api_job::schema::AlgorithmSchema;

use crate::algorithm::Algorithm;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::image::ImageClassification;
use crate::import::ExternalModel;
use crate::learner_algorithm::LearnerAlgorithm;
use crate::transformer::{self, Transformer};

/// Returns the algorithm with this name.
///
/// # Errors
/// Returns [`AlgorithmError::Unknown`], which suggests the closest name.
pub fn find_algorithm(name: &str) -> Result<Arc<dyn Algorithm>, AlgorithmError> {
    let mut known_names = Vec::new();
    for algorithm in all_algorithms() {
        let schema = algorithm.schema();
        if schema.name == name {
            return Ok(algorithm);
        }
        known_names.push(schema.name);
    }

    let known_names: Vec<&str> = known_names.iter().map(String::as_str).collect();
    Err(AlgorithmError::Unknown(unknown_name_message("algorithm", name, &known_names)))
}

/// Returns the schemas of all algorithms, sorted by name.
pub fn algorithm_schemas() -> Vec<AlgorithmSchema> {
    let mut schemas: Vec<_> = all_algorithms().iter().map(|algorithm| algorithm.schema()).collect();
    schemas.sort_by(|a, b| a.name.cmp(&b.name));
    schemas
}

/// Converts a model from another framework. Streams `model.safetensors` to `weights` block by
/// block, and returns the contents of `model.json`.
///
/// # Errors
/// Fails if the model uses an unsupported feature, which the message names.
pub fn convert_model(
    model: ExternalModel,
    weights: &mut dyn Write,
) -> Result<ModelDescriptor, AlgorithmError> {
    transformer::convert(model, weights)
}

fn all_algorithms() -> Vec<Arc<dyn Algorithm>> {
    let mut registry: Vec<Arc<dyn Algorithm>> =
        vec![Arc::new(ImageClassification), Arc::new(Transformer)];
    registry.extend(
        learners::BUILTIN_ALGORITHMS
            .iter()
            .map(|learner| Arc::new(LearnerAlgorithm(*learner)) as _),
    );
    registry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_algorithm_suggests_the_closest_name() {
        let Err(error) = find_algorithm("transfomer") else { panic!("found") };
        assert!(error.to_string().contains("did you mean `transformer`?"), "{error}");
        assert!(find_algorithm("image-classification").is_ok());
    }

    #[test]
    fn schemas_are_sorted_and_their_defaults_resolve() {
        let schemas = algorithm_schemas();
        assert!(schemas.is_sorted_by_key(|schema| schema.name.clone()));
        for mut schema in schemas {
            schema.hyperparameters.retain(|it| !it.required && !it.ignored);
            let resolved = schema.resolve(&Default::default()).expect("defaults are legal");
            assert_eq!(resolved.len(), schema.hyperparameters.len(), "{}", schema.name);

            let text = serde_json::to_string(&schema).expect("serialisable");
            let round_tripped: AlgorithmSchema = serde_json::from_str(&text).expect("readable");
            assert_eq!(round_tripped, schema);
        }
    }
}
