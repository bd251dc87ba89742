//! Writes a forward pass as a list of ONNX operators.
//!
//! Values and weights are referenced by name. The graph uses opset 17, the first with
//! `LayerNormalization`. ONNX Runtime supports it from version 1.12.

use api_job::job::OutputDtype;
use prost::Message;

use super::onnx::{self, Attribute, Dimension, FLOAT, Graph, INT64, Node, Tensor, ValueInfo};
use super::{ExportedFile, ExportedWeight};
use crate::error::AlgorithmError;

const OPSET_VERSION: i64 = 17;
/// The ONNX format version introduced with this opset.
const IR_VERSION: i64 = 8;
/// The largest message that Protocol Buffers parsers accept.
const MAX_FILE_BYTES: usize = i32::MAX as usize;

/// An input to an operator.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Operand<'a> {
    /// A value or a weight, by name.
    Named(&'a str),
    /// A vector of 32-bit floats.
    Floats(&'a [f32]),
    /// A 64-bit integer.
    Integer(i64),
    /// A vector of 64-bit integers, such as a shape.
    Integers(&'a [i64]),
}

impl Dimension {
    /// Creates a dimension of constant size.
    pub(crate) fn fixed(size: usize) -> Self {
        Self { dim_value: Some(size as i64), dim_param: None }
    }

    /// Creates a named dimension whose size can vary between calls.
    pub(crate) fn dynamic(name: &str) -> Self {
        Self { dim_value: None, dim_param: Some(name.into()) }
    }
}

impl Graph {
    /// Adds a model input and returns its name.
    pub(crate) fn add_input(
        &mut self,
        name: &str,
        element_type: i32,
        dims: &[Dimension],
    ) -> String {
        self.inputs.push(value_info(name, element_type, dims));
        name.into()
    }

    /// Makes the last operator's result an output of the model, with this name.
    pub(crate) fn mark_output(&mut self, name: &str, dims: &[Dimension]) {
        if let Some(last) = self.nodes.last_mut() {
            last.outputs = vec![name.into()];
        }
        self.outputs.push(value_info(name, FLOAT, dims));
    }

    /// Adds an operator, and returns the name of its result.
    pub(crate) fn add_node(
        &mut self,
        operator: &str,
        inputs: &[Operand<'_>],
        attributes: &[Attribute],
    ) -> String {
        let inputs = inputs.iter().map(|operand| self.resolve_operand(*operand)).collect();
        let name = format!("{operator}_{}", self.nodes.len());
        self.nodes.push(Node {
            inputs,
            outputs: vec![name.clone()],
            name: name.clone(),
            operator: operator.into(),
            attributes: attributes.to_vec(),
        });
        name
    }

    fn resolve_operand(&mut self, source: Operand<'_>) -> String {
        let (element_type, shape, bytes) = match source {
            Operand::Named(name) => return name.into(),
            Operand::Floats(numbers) => {
                let bytes = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
                (FLOAT, vec![numbers.len() as i64], bytes)
            }
            Operand::Integer(number) => (INT64, vec![], number.to_le_bytes().to_vec()),
            Operand::Integers(numbers) => {
                let bytes = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
                (INT64, vec![numbers.len() as i64], bytes)
            }
        };

        let name = format!("constant_{}", self.constants.len());
        self.constants.push(Tensor { shape, element_type, name: name.clone(), bytes });
        name
    }

    /// Serializes the graph and weights as an ONNX file, embedding `metadata_files` in its
    /// metadata.
    pub(super) fn encode(
        mut self,
        weights: Vec<ExportedWeight>,
        metadata_files: Vec<ExportedFile>,
    ) -> Result<Vec<u8>, AlgorithmError> {
        // Refuse a large model before reading it.
        check_onnx_size(weights.iter().map(|weight| weight.byte_len(OutputDtype::F32)).sum())?;

        for weight in weights {
            self.constants.push(Tensor {
                shape: weight.shape.iter().map(|&size| size as i64).collect(),
                element_type: FLOAT,
                bytes: weight.to_f32_bytes()?,
                name: weight.name,
            });
        }
        self.name = "model".into();

        let metadata = metadata_files.into_iter().map(|document| onnx::MetadataEntry {
            key: document.name,
            value: String::from_utf8_lossy(&document.bytes).into_owned(),
        });
        let model = onnx::Model {
            ir_version: IR_VERSION,
            producer_name: "cohort".into(),
            producer_version: env!("CARGO_PKG_VERSION").into(),
            graph: Some(self),
            operator_sets: vec![onnx::OperatorSet {
                domain: String::new(),
                version: OPSET_VERSION,
            }],
            metadata: metadata.collect(),
        };

        check_onnx_size(model.encoded_len())?;
        Ok(model.encode_to_vec())
    }
}

/// Checks that an ONNX file can have `length` bytes.
///
/// # Errors
/// If that exceeds the format's limit.
pub fn check_onnx_size(length: usize) -> Result<(), AlgorithmError> {
    if length > MAX_FILE_BYTES {
        return Err(AlgorithmError::weights(format!(
            "would produce an ONNX file of {length} bytes, expected at most {MAX_FILE_BYTES}: \
             export it as safetensors"
        )));
    }
    Ok(())
}

fn value_info(name: &str, element_type: i32, dims: &[Dimension]) -> ValueInfo {
    let shape = Some(onnx::Shape { dims: dims.to_vec() });
    let tensor = Some(onnx::TensorType { element_type, shape });
    ValueInfo { name: name.into(), kind: Some(onnx::ValueType { tensor }) }
}

/// Creates a float attribute. Here and below, `kind` is ONNX's `AttributeType` code.
pub(crate) fn float_attribute(name: &str, value: f32) -> Attribute {
    Attribute { name: name.into(), float: Some(value), kind: 1, ..Attribute::default() }
}

/// Creates an integer attribute.
pub(crate) fn int_attribute(name: &str, value: i64) -> Attribute {
    Attribute { name: name.into(), integer: Some(value), kind: 2, ..Attribute::default() }
}

/// Creates an integer list attribute.
pub(crate) fn ints_attribute(name: &str, values: &[i64]) -> Attribute {
    Attribute { name: name.into(), integers: values.to_vec(), kind: 7, ..Attribute::default() }
}

#[cfg(test)]
mod tests {

    use std::collections::BTreeSet;

    use crate::export::{ExportedModel, ExportedWeight, Graph};

    #[test]
    fn a_model_beyond_the_size_limit_is_refused_unread() {
        let weight = ExportedWeight {
            name: "head".into(),
            shape: vec![128_256, 8192],
            read_rows: Box::new(|_| panic!("must not be read")),
        };
        let error = Graph::default().encode(vec![weight], Vec::new()).expect_err("too large");
        assert!(error.to_string().contains("export it as safetensors"), "{error}");
    }

    impl ExportedModel {
        /// Returns undefined operator inputs and unused weights.
        pub(crate) fn dangling_names(&self) -> Vec<String> {
            let inputs = self.graph.inputs.iter().map(|value| &value.name);
            let constants = self.graph.constants.iter().map(|constant| &constant.name);
            let mut unused_weights: BTreeSet<_> =
                self.weights.iter().map(|weight| &weight.name).collect();
            let mut defined_names: BTreeSet<_> =
                inputs.chain(constants).chain(unused_weights.clone()).collect();

            let mut dangling = Vec::new();
            for node in &self.graph.nodes {
                unused_weights.retain(|weight| !node.inputs.contains(weight));
                dangling.extend(
                    node.inputs.iter().filter(|input| !defined_names.contains(input)).cloned(),
                );
                defined_names.extend(&node.outputs);
            }
            dangling.extend(unused_weights.into_iter().cloned());
            dangling
        }
    }
}
