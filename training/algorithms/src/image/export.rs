//! Exports the residual network: weights with PyTorch's names and layouts, a configuration file,
//! and the forward pass as an ONNX graph. `model.py` implements the same forward pass in Python.

use serde::Serialize;

use super::architecture::ResNetConfig;
use super::blocks::norm_groups;
use super::settings::{ALGORITHM_NAME, ClassifierParameters};
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::{
    Dimension, ExportedFile, ExportedModel, ExportedWeight, FLOAT, Graph, Operand, StoredParams,
    float_attribute, int_attribute, ints_attribute,
};
use crate::weights::WeightFile;
use Operand::{Floats, Integers, Named};
use data::ImageGeometry;
use ops::GROUP_NORM_EPSILON;

/// The contents of `config.json`.
#[derive(Serialize)]
struct ExportConfig<'a> {
    algorithm: &'static str,
    #[serde(flatten)]
    geometry: &'a ImageGeometry,
    /// The stride of the stem, the first convolution. The stem has the same channel and group
    /// counts as the first stage.
    stem_stride: usize,
    stages: Vec<Stage>,
    /// The epsilon used by every norm.
    epsilon: f32,
    activation: &'static str,
}

/// A sequence of blocks with the same channel count.
#[derive(Serialize)]
struct Stage {
    channels: usize,
    /// Groups of channels that are normalised together.
    groups: usize,
    blocks: usize,
    /// The stride of the first block's first convolution. All other convolutions have stride 1.
    stride: usize,
}

impl<'a> ExportConfig<'a> {
    fn new(network: &ResNetConfig, geometry: &'a ImageGeometry) -> Self {
        let stage = |stage| {
            let channels = network.channels(stage);
            let stride = network.stride(stage, 0);
            Stage { channels, groups: norm_groups(channels), blocks: network.blocks, stride }
        };
        Self {
            algorithm: ALGORITHM_NAME,
            geometry,
            stem_stride: network.stem_stride(geometry),
            stages: (0..network.stages).map(stage).collect(),
            epsilon: GROUP_NORM_EPSILON,
            activation: "relu",
        }
    }

    /// Builds the graph that maps raw pixel values, scaled as in the training data, to class
    /// probabilities.
    fn build_graph(&self) -> Graph {
        let ImageGeometry { height, width, channels, labels, mean, std, .. } = self.geometry;
        let mut graph = Graph::default();
        let [channels, height, width] = [*channels, *height, *width].map(Dimension::fixed);
        let sizes = [Dimension::dynamic("batch"), channels, height, width];
        let x = graph.add_input("pixels", FLOAT, &sizes);
        let x = graph.add_node("Sub", &[Named(&x), Floats(&[*mean])], &[]);
        let x = graph.add_node("Div", &[Named(&x), Floats(&[*std])], &[]);

        let x =
            self.add_conv_and_norm(&mut graph, "stem", &x, self.stem_stride, self.stages[0].groups);
        let mut x = graph.add_node("Relu", &[Named(&x)], &[]);

        let mut channels = self.stages[0].channels;
        for (index, stage) in self.stages.iter().enumerate() {
            for block in 0..stage.blocks {
                let stride = if block == 0 { stage.stride } else { 1 };
                let name = format!("stages.{index}.{block}");
                let part = |part: &str| format!("{name}.{part}");
                let first =
                    self.add_conv_and_norm(&mut graph, &part("first"), &x, stride, stage.groups);
                let first = graph.add_node("Relu", &[Named(&first)], &[]);
                let second =
                    self.add_conv_and_norm(&mut graph, &part("second"), &first, 1, stage.groups);
                if stride != 1 || channels != stage.channels {
                    let weight = part("shortcut.weight");
                    let strides = ints_attribute("strides", &[stride as i64; 2]);
                    x = graph.add_node("Conv", &[Named(&x), Named(&weight)], &[strides]);
                }
                let sum = graph.add_node("Add", &[Named(&second), Named(&x)], &[]);
                x = graph.add_node("Relu", &[Named(&sum)], &[]);
                channels = stage.channels;
            }
        }

        let x = graph.add_node("GlobalAveragePool", &[Named(&x)], &[]);
        let x = graph.add_node("Flatten", &[Named(&x)], &[]);
        let head = [Named(&x), Named("head.weight"), Named("head.bias")];
        let x = graph.add_node("Gemm", &head, &[int_attribute("transB", 1)]);
        graph.add_node("Softmax", &[Named(&x)], &[int_attribute("axis", 1)]);
        graph.mark_output(
            "probabilities",
            &[Dimension::dynamic("batch"), Dimension::fixed(labels.len())],
        );
        graph
    }

    /// Adds a 3×3 convolution and its group norm, expressed as an instance norm over the groups.
    fn add_conv_and_norm(
        &self,
        graph: &mut Graph,
        name: &str,
        x: &str,
        stride: usize,
        groups: usize,
    ) -> String {
        let part = |part: &str| format!("{name}.{part}");
        let attributes =
            [ints_attribute("strides", &[stride as i64; 2]), ints_attribute("pads", &[1; 4])];
        let weight = part("convolution.weight");
        let x = graph.add_node("Conv", &[Named(x), Named(&weight)], &attributes);

        let shape = graph.add_node("Shape", &[Named(&x)], &[]);
        let x = graph.add_node("Reshape", &[Named(&x), Integers(&[0, groups as i64, -1])], &[]);
        let ones = vec![1.0; groups];
        let zeros = vec![0.0; groups];
        let x = graph.add_node(
            "InstanceNormalization",
            &[Named(&x), Floats(&ones), Floats(&zeros)],
            &[float_attribute("epsilon", self.epsilon)],
        );
        let x = graph.add_node("Reshape", &[Named(&x), Named(&shape)], &[]);

        // Broadcast each channel's scale and bias over its pixels.
        let mut broadcast = |vector: &str| {
            graph.add_node("Unsqueeze", &[Named(&part(vector)), Integers(&[1, 2])], &[])
        };
        let weight = broadcast("norm.weight");
        let bias = broadcast("norm.bias");
        let x = graph.add_node("Mul", &[Named(&x), Named(&weight)], &[]);
        graph.add_node("Add", &[Named(&x), Named(&bias)], &[])
    }
}

/// Exports a trained image classifier.
pub(super) fn export(
    descriptor: &ModelDescriptor,
    weights: &WeightFile,
) -> Result<ExportedModel, AlgorithmError> {
    let ClassifierParameters { network, geometry } =
        ClassifierParameters::from_descriptor(descriptor)?;
    let config = ExportConfig::new(&network, &geometry);
    let params = StoredParams::new(&network.build_model(&geometry), weights)?;

    let mut exported_weights = Vec::new();
    for spec in &params.specs {
        let name = torch_name(&spec.name);
        let values = weights.read_values(spec)?;
        exported_weights.push(ExportedWeight::with_torch_layout(name, spec, values));
    }

    Ok(ExportedModel {
        weights: exported_weights,
        sharded_dtype: params.sharded_dtype,
        graph: config.build_graph(),
        config_files: vec![ExportedFile::json("config.json", &config)],
        script_name: Some("model.py"),
    })
}

/// Returns a parameter's PyTorch name. In `model.py`, a convolution and its norm are submodules of
/// one module, so kernel names gain `.convolution`.
fn torch_name(name: &str) -> String {
    match name.strip_suffix(".weight") {
        Some(part) if part.ends_with(".first") || part.ends_with(".second") => {
            format!("{part}.convolution.weight")
        }
        _ => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {

    use super::super::ImageClassification;
    use super::*;
    use crate::algorithm::Algorithm;
    use crate::request::{ImageInput, InferenceRequest, InferenceResponse};
    use crate::testing::{
        compare_with_external_runtimes, perturbed_params, seeded_noise, test_geometry,
        to_weight_file,
    };

    /// Covers every variation: color input, a downsampling stem, several group sizes and projection
    /// shortcuts.
    const NETWORK: ResNetConfig = ResNetConfig { width: 12, stages: 2, blocks: 2, stem_stride: 0 };

    fn test_model() -> (ModelDescriptor, WeightFile) {
        // Arguments: `[height, width, channels]`, class count, pixel mean, pixel std.
        let geometry = test_geometry([17, 18, 3], 3, 90.0, 70.0);
        let model = NETWORK.build_model(&geometry);
        let weights = to_weight_file(&model, &perturbed_params(&model, 0.1));
        (
            ModelDescriptor::new(
                ALGORITHM_NAME,
                &ClassifierParameters { network: NETWORK, geometry },
            ),
            weights,
        )
    }

    #[test]
    fn weights_use_pytorch_layout() {
        let (descriptor, weights) = test_model();
        let exported = export(&descriptor, &weights).expect("exports");
        assert_eq!(exported.dangling_names(), Vec::<String>::new());

        let file =
            ::safetensors::SafeTensors::deserialize(weights.single_file().expect("one file"))
                .expect("valid");
        let native_bytes = file.tensor("stages.1.0.first.weight").expect("there").data();
        let exported_weight =
            exported.weights.iter().find(|w| w.name == "stages.1.0.first.convolution.weight");
        let exported_weight = exported_weight.expect("there");
        assert_eq!(exported_weight.shape, [24, 12, 3, 3]);
        // Row 2, column 1, input 5, output 7.
        let native_index = ((2 * 3 + 1) * 12 + 5) * 24 + 7;
        let exported_index = ((7 * 12 + 5) * 3 + 2) * 3 + 1;
        assert_eq!(
            native_bytes[4 * native_index..][..4],
            exported_weight.to_f32_bytes().expect("read")[4 * exported_index..][..4]
        );

        let shape_of =
            |name: &str| exported.weights.iter().find(|w| w.name == name).map(|w| &w.shape);
        assert_eq!(shape_of("head.weight"), Some(&vec![3, 24]));
        assert_eq!(shape_of("stages.1.0.shortcut.weight"), Some(&vec![24, 12, 1, 1]));

        let config = String::from_utf8(exported.config_files[0].bytes.clone()).expect("text");
        let config: serde_json::Value = serde_json::from_str(&config).expect("JSON");
        let stage = serde_json::json!({"channels": 24, "groups": 8, "blocks": 2, "stride": 2});
        assert_eq!((&config["stem_stride"], &config["stages"][1]), (&2.into(), &stage));
    }

    #[test]
    fn pytorch_and_onnx_runtime_give_the_same_probabilities() {
        let (descriptor, weights) = test_model();
        let shape = [5, 3, 17, 18];
        let planar: Vec<f32> = seeded_noise("pixels", shape.iter().product())
            .iter()
            .map(|x| 128.0 + 127.0 * x)
            .collect();

        // Requests have the channels last.
        let request = |image: &[f32]| {
            let pixels =
                (0..17 * 18).flat_map(|pixel| (0..3).map(move |c| image[c * 17 * 18 + pixel]));
            let values = pixels.collect();
            let shape = vec![17, 18, 3];
            InferenceRequest::Image(ImageInput::Pixels { values, shape })
        };
        let requests = planar.chunks(3 * 17 * 18).map(request).collect();

        let mut predictor =
            ImageClassification.predictor(&descriptor, &weights, &ops::Device::Cpu).expect("loads");
        let mut probabilities = Vec::new();
        for response in predictor.predict(requests) {
            let Ok(InferenceResponse::Class { probabilities: row, .. }) = response else {
                panic!("a class")
            };
            probabilities.extend(row.into_iter().map(|(_, probability)| probability));
        }

        let export = || export(&descriptor, &weights).expect("exports");
        compare_with_external_runtimes(export, &shape, planar.into(), &probabilities);
    }
}
