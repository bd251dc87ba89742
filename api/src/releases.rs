//! What both the coordinator and the ranks must know about the jobs of earlier releases.

use crate::schema::Value;

/// The hyperparameters that `algorithm` did not have in release ffd6ef9, with the values that give the model of that
/// release.
pub fn added_hyperparameters(algorithm: &str) -> Vec<(&'static str, Value)> {
    match algorithm {
        "image-classification" => vec![("image_size", Value::Integer(0))],
        "transformer" => vec![
            ("family", Value::Text("gpt2".into())),
            ("key_value_heads", Value::Integer(0)),
            ("mlp_width", Value::Integer(0)),
            ("tied", Value::Bool(false)),
        ],
        _ => Vec::new(),
    }
}
