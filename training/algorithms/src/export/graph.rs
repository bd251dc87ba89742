//! Writes a forward pass as a list of ONNX operators.
//!
//! Values and weights are known by name. The operators are those of set 17: it is the first with
//! `LayerNormalization`, and every ONNX Runtime since 1.12 runs it.

use prost::Message;

use super::onnx::{self, Attribute, FLOAT, Graph, INTEGER, Node, Size, Tensor, Value};
use super::{ExportedFile, Weight};
use crate::error::AlgorithmError;

/// The operator set.
const OPERATORS: i64 = 17;
/// The format version that came with it.
const FORMAT: i64 = 8;
/// Readers of Protocol Buffers refuse larger messages.
const FILE_BYTES_MAX: usize = i32::MAX as usize;

/// What an operator reads.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Operand<'a> {
    /// A value or a weight, by name.
    Named(&'a str),
    /// A vector of 32-bit floats.
    Floats(&'a [f32]),
    /// A 64-bit integer.
    Integer(i64),
    /// A vector of them, such as a shape.
    Integers(&'a [i64]),
}

impl Size {
    /// A size that is always the same.
    pub(crate) fn always(size: usize) -> Self {
        Self { fixed: Some(size as i64), free: None }
    }

    /// A size that each call may choose, with a name.
    pub(crate) fn chosen(name: &str) -> Self {
        Self { fixed: None, free: Some(name.into()) }
    }
}

impl Graph {
    /// Adds an input of the model with elements of this type, and returns its name.
    pub(crate) fn input(&mut self, name: &str, element: i32, sizes: &[Size]) -> String {
        self.inputs.push(value(name, element, sizes));
        name.into()
    }

    /// Makes the last operator's result an output of the model, with this name.
    pub(crate) fn output(&mut self, name: &str, sizes: &[Size]) {
        if let Some(last) = self.nodes.last_mut() {
            last.outputs = vec![name.into()];
        }
        self.outputs.push(value(name, FLOAT, sizes));
    }

    /// Adds an operator, and returns the name of its result.
    pub(crate) fn apply(
        &mut self,
        operator: &str,
        inputs: &[Operand<'_>],
        attributes: &[Attribute],
    ) -> String {
        let inputs = inputs.iter().map(|operand| self.operand(*operand)).collect();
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

    fn operand(&mut self, operand: Operand<'_>) -> String {
        let (element, shape, bytes) = match operand {
            Operand::Named(name) => return name.into(),
            Operand::Floats(numbers) => {
                let bytes = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
                (FLOAT, vec![numbers.len() as i64], bytes)
            }
            Operand::Integer(number) => (INTEGER, vec![], number.to_le_bytes().to_vec()),
            Operand::Integers(numbers) => {
                let bytes = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
                (INTEGER, vec![numbers.len() as i64], bytes)
            }
        };
        let name = format!("constant_{}", self.constants.len());
        self.constants.push(Tensor { shape, element, name: name.clone(), bytes });
        name
    }

    /// The bytes of an ONNX file with these weights; the documents become its metadata.
    pub(super) fn encode(
        mut self,
        weights: Vec<Weight>,
        documents: Vec<ExportedFile>,
    ) -> Result<Vec<u8>, AlgorithmError> {
        let weights = weights.into_iter().map(|weight| Tensor {
            shape: weight.shape.iter().map(|&size| size as i64).collect(),
            element: FLOAT,
            name: weight.name,
            bytes: weight.bytes,
        });
        self.constants.extend(weights);
        self.name = "model".into();
        let metadata = documents.into_iter().map(|document| onnx::Property {
            key: document.name,
            value: String::from_utf8_lossy(&document.bytes).into_owned(),
        });
        let model = onnx::Model {
            ir_version: FORMAT,
            producer_name: "cohort".into(),
            producer_version: env!("CARGO_PKG_VERSION").into(),
            graph: Some(self),
            operator_sets: vec![onnx::OperatorSet { domain: String::new(), version: OPERATORS }],
            metadata: metadata.collect(),
        };
        let length = model.encoded_len();
        if length > FILE_BYTES_MAX {
            return Err(AlgorithmError::weights(format!(
                "makes an ONNX file of {length} bytes, expected at most {FILE_BYTES_MAX}: export it \
                 as safetensors"
            )));
        }
        Ok(model.encode_to_vec())
    }
}

fn value(name: &str, element: i32, sizes: &[Size]) -> Value {
    let shape = Some(onnx::Shape { sizes: sizes.to_vec() });
    let tensor = Some(onnx::TensorKind { element, shape });
    Value { name: name.into(), kind: Some(onnx::ValueKind { tensor }) }
}

/// A setting that is a float.
pub(crate) fn float(name: &str, value: f32) -> Attribute {
    Attribute { name: name.into(), float: Some(value), kind: 1, ..Attribute::default() }
}

/// A setting that is an integer.
pub(crate) fn integer(name: &str, value: i64) -> Attribute {
    Attribute { name: name.into(), integer: Some(value), kind: 2, ..Attribute::default() }
}

/// A setting that is a list of integers.
pub(crate) fn integers(name: &str, values: &[i64]) -> Attribute {
    Attribute { name: name.into(), integers: values.to_vec(), kind: 7, ..Attribute::default() }
}

#[cfg(test)]
mod tests {

    use std::collections::BTreeSet;

    use crate::export::ExportedModel;

    impl ExportedModel {
        /// Inputs of operators that nothing defines, and weights that no operator reads.
        pub(crate) fn loose_ends(&self) -> Vec<String> {
            let inputs = self.graph.inputs.iter().map(|value| &value.name);
            let constants = self.graph.constants.iter().map(|constant| &constant.name);
            let mut unread: BTreeSet<_> = self.weights.iter().map(|weight| &weight.name).collect();
            let mut known: BTreeSet<_> = inputs.chain(constants).chain(unread.clone()).collect();
            let mut loose = Vec::new();
            for node in &self.graph.nodes {
                unread.retain(|weight| !node.inputs.contains(weight));
                loose.extend(node.inputs.iter().filter(|input| !known.contains(input)).cloned());
                known.extend(&node.outputs);
            }
            loose.extend(unread.into_iter().cloned());
            loose
        }
    }
}
