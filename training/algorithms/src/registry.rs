//! Every algorithm by name.

use std::io::Write;
use std::sync::Arc;

use api_job::document::unknown;
use api_job::schema::AlgorithmSchema;

use crate::algorithm::Algorithm;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::image::ImageClassification;
use crate::import::ForeignModel;
use crate::learned::Learned;
use crate::transformer::{self, Transformer};

/// The algorithm of that name.
///
/// # Errors
/// [`AlgorithmError::Unknown`], which names the nearest one.
pub fn algorithm(name: &str) -> Result<Arc<dyn Algorithm>, AlgorithmError> {
    let mut known = Vec::new();
    for algorithm in all() {
        let schema = algorithm.schema();
        if schema.name == name {
            return Ok(algorithm);
        }
        known.push(schema.name);
    }
    let known: Vec<&str> = known.iter().map(String::as_str).collect();
    Err(AlgorithmError::Unknown(unknown("algorithm", name, &known)))
}

/// The schemas of all algorithms, sorted by name.
pub fn algorithms() -> Vec<AlgorithmSchema> {
    let mut schemas: Vec<_> = all().iter().map(|algorithm| algorithm.schema()).collect();
    schemas.sort_by(|a, b| a.name.cmp(&b.name));
    schemas
}

/// Converts a model of other software. Writes the bytes of `model.safetensors` to `weights`, tensor by tensor,
/// and returns what belongs into `model.json`.
///
/// # Errors
/// If the model has something that the algorithms here do not have; the message names it.
pub fn convert(
    model: ForeignModel,
    weights: &mut dyn Write,
) -> Result<ModelDescriptor, AlgorithmError> {
    transformer::convert(model, weights)
}

fn all() -> Vec<Arc<dyn Algorithm>> {
    let mut all: Vec<Arc<dyn Algorithm>> =
        vec![Arc::new(ImageClassification), Arc::new(Transformer)];
    all.extend(learners::METHODS.iter().map(|method| Arc::new(Learned(*method)) as _));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_algorithm_names_the_nearest() {
        let Err(error) = algorithm("transfomer") else { panic!("found") };
        assert!(error.to_string().contains("did you mean `transformer`?"), "{error}");
        assert!(algorithm("image-classification").is_ok());
    }

    #[test]
    fn schemas_are_sorted_and_their_defaults_resolve() {
        let schemas = algorithms();
        assert!(schemas.is_sorted_by_key(|schema| schema.name.clone()));
        for mut schema in schemas {
            schema.hyperparameters.retain(|it| !it.required && !it.ignored);
            let resolved = schema.resolve(&Default::default()).expect("defaults are legal");
            assert_eq!(resolved.len(), schema.hyperparameters.len(), "{}", schema.name);
            let text = serde_json::to_string(&schema).expect("serialisable");
            let back: AlgorithmSchema = serde_json::from_str(&text).expect("readable");
            assert_eq!(back, schema);
        }
    }
}
