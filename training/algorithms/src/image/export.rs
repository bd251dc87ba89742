//! The residual network for other software: PyTorch's names and layouts, a description of all
//! sizes, and the forward pass as operators. `model.py` is the same forward pass in Python.

use serde::Serialize;

use super::architecture::Network;
use super::blocks::groups;
use super::settings::{NAME, Parameters};
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::{
    ExportedFile, ExportedModel, FLOAT, Graph, Operand, Size, Weight, float, integer, integers,
    read,
};
use crate::weights::WeightFile;
use Operand::{Floats, Integers, Named};
use data::ImageGeometry;
use ops::GROUP_NORM_EPSILON;

/// `config.json`: all sizes of the network.
#[derive(Serialize)]
struct Config<'a> {
    algorithm: &'static str,
    #[serde(flatten)]
    geometry: &'a ImageGeometry,
    /// Step of the first convolution, which has the channels and groups of the first stage.
    stem_stride: usize,
    stages: Vec<Stage>,
    /// Of every norm.
    epsilon: f32,
    activation: &'static str,
}

/// Blocks of one width.
#[derive(Serialize)]
struct Stage {
    channels: usize,
    /// Groups of channels that are normalised together.
    groups: usize,
    blocks: usize,
    /// Step of the first block's first convolution; that of all others is 1.
    stride: usize,
}

impl<'a> Config<'a> {
    fn new(network: &Network, geometry: &'a ImageGeometry) -> Self {
        let stage = |stage| {
            let channels = network.channels(stage);
            let stride = network.stride(stage, 0);
            Stage { channels, groups: groups(channels), blocks: network.blocks, stride }
        };
        Self {
            algorithm: NAME,
            geometry,
            stem_stride: network.stem_stride(geometry),
            stages: (0..network.stages).map(stage).collect(),
            epsilon: GROUP_NORM_EPSILON,
            activation: "relu",
        }
    }

    /// From pixel values as in the training data to probabilities.
    fn graph(&self) -> Graph {
        let ImageGeometry { height, width, channels, labels, mean, std, .. } = self.geometry;
        let mut graph = Graph::default();
        let [channels, height, width] = [*channels, *height, *width].map(Size::always);
        let sizes = [Size::chosen("batch"), channels, height, width];
        let x = graph.input("pixels", FLOAT, &sizes);
        let x = graph.apply("Sub", &[Named(&x), Floats(&[*mean])], &[]);
        let x = graph.apply("Div", &[Named(&x), Floats(&[*std])], &[]);
        let x = self.convolution(&mut graph, "stem", &x, self.stem_stride, self.stages[0].groups);
        let mut x = graph.apply("Relu", &[Named(&x)], &[]);
        let mut channels = self.stages[0].channels;
        for (index, stage) in self.stages.iter().enumerate() {
            for block in 0..stage.blocks {
                let stride = if block == 0 { stage.stride } else { 1 };
                let name = format!("stages.{index}.{block}");
                let part = |part: &str| format!("{name}.{part}");
                let first = self.convolution(&mut graph, &part("first"), &x, stride, stage.groups);
                let first = graph.apply("Relu", &[Named(&first)], &[]);
                let second = self.convolution(&mut graph, &part("second"), &first, 1, stage.groups);
                if stride != 1 || channels != stage.channels {
                    let weight = part("shortcut.weight");
                    let strides = integers("strides", &[stride as i64; 2]);
                    x = graph.apply("Conv", &[Named(&x), Named(&weight)], &[strides]);
                }
                let sum = graph.apply("Add", &[Named(&second), Named(&x)], &[]);
                x = graph.apply("Relu", &[Named(&sum)], &[]);
                channels = stage.channels;
            }
        }
        let x = graph.apply("GlobalAveragePool", &[Named(&x)], &[]);
        let x = graph.apply("Flatten", &[Named(&x)], &[]);
        let head = [Named(&x), Named("head.weight"), Named("head.bias")];
        let x = graph.apply("Gemm", &head, &[integer("transB", 1)]);
        graph.apply("Softmax", &[Named(&x)], &[integer("axis", 1)]);
        graph.output("probabilities", &[Size::chosen("batch"), Size::always(labels.len())]);
        graph
    }

    /// A convolution of 3×3 and its group norm, which is an instance norm over the groups.
    fn convolution(
        &self,
        graph: &mut Graph,
        name: &str,
        x: &str,
        stride: usize,
        groups: usize,
    ) -> String {
        let part = |part: &str| format!("{name}.{part}");
        let attributes = [integers("strides", &[stride as i64; 2]), integers("pads", &[1; 4])];
        let weight = part("convolution.weight");
        let x = graph.apply("Conv", &[Named(x), Named(&weight)], &attributes);
        let shape = graph.apply("Shape", &[Named(&x)], &[]);
        let x = graph.apply("Reshape", &[Named(&x), Integers(&[0, groups as i64, -1])], &[]);
        let (ones, zeros) = (vec![1.0; groups], vec![0.0; groups]);
        let x = graph.apply(
            "InstanceNormalization",
            &[Named(&x), Floats(&ones), Floats(&zeros)],
            &[float("epsilon", self.epsilon)],
        );
        let x = graph.apply("Reshape", &[Named(&x), Named(&shape)], &[]);
        // One number per channel, spread over its pixels.
        let mut spread = |vector: &str| {
            graph.apply("Unsqueeze", &[Named(&part(vector)), Integers(&[1, 2])], &[])
        };
        let (weight, bias) = (spread("norm.weight"), spread("norm.bias"));
        let x = graph.apply("Mul", &[Named(&x), Named(&weight)], &[]);
        graph.apply("Add", &[Named(&x), Named(&bias)], &[])
    }
}

/// The model for other software.
pub(super) fn export(
    descriptor: &ModelDescriptor,
    weights: &WeightFile,
) -> Result<ExportedModel, AlgorithmError> {
    let Parameters { network, geometry } = Parameters::read(descriptor)?;
    let config = Config::new(&network, &geometry);
    let weights = read(&network.model(&geometry), weights, |spec, values| {
        vec![Weight::outputs_first(torch_name(&spec.name), spec, values)]
    })?;
    Ok(ExportedModel {
        weights,
        graph: config.graph(),
        documents: vec![ExportedFile::json("config.json", &config)],
        module: Some("model.py"),
    })
}

/// In PyTorch a convolution and its norm are two parts of one module.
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
    use crate::request::{ImageInput, Request, Response};
    use crate::testing::{compare_elsewhere, geometry, noise, perturbed, safetensors};

    /// Has everything that can differ: colour, a stem that halves, groups of several sizes,
    /// projections.
    const NETWORK: Network = Network { width: 12, stages: 2, blocks: 2, stem_stride: 0 };

    fn trained() -> (ModelDescriptor, WeightFile) {
        let geometry = geometry([17, 18, 3], 3, (90.0, 70.0));
        let model = NETWORK.model(&geometry);
        let weights = safetensors(&model, &perturbed(&model, 0.1));
        (ModelDescriptor::new(NAME, &Parameters { network: NETWORK, geometry }), weights)
    }

    #[test]
    fn weights_have_the_layout_of_pytorch() {
        let (descriptor, weights) = trained();
        let exported = export(&descriptor, &weights).expect("exports");
        assert_eq!(exported.loose_ends(), Vec::<String>::new());
        let file = ::safetensors::SafeTensors::deserialize(&weights).expect("valid");
        let ours = file.tensor("stages.1.0.first.weight").expect("there").data();
        let theirs =
            exported.weights.iter().find(|w| w.name == "stages.1.0.first.convolution.weight");
        let theirs = theirs.expect("there");
        assert_eq!(theirs.shape, [24, 12, 3, 3]);
        // Row 2, column 1, input 5, output 7.
        let (here, there) = (((2 * 3 + 1) * 12 + 5) * 24 + 7, ((7 * 12 + 5) * 3 + 2) * 3 + 1);
        assert_eq!(ours[4 * here..][..4], theirs.bytes[4 * there..][..4]);
        let shapes =
            |name: &str| exported.weights.iter().find(|w| w.name == name).map(|w| &w.shape);
        assert_eq!(shapes("head.weight"), Some(&vec![3, 24]));
        assert_eq!(shapes("stages.1.0.shortcut.weight"), Some(&vec![24, 12, 1, 1]));
        let config = String::from_utf8(exported.documents[0].bytes.clone()).expect("text");
        let config: serde_json::Value = serde_json::from_str(&config).expect("JSON");
        let stage = serde_json::json!({"channels": 24, "groups": 8, "blocks": 2, "stride": 2});
        assert_eq!((&config["stem_stride"], &config["stages"][1]), (&2.into(), &stage));
    }

    #[test]
    fn pytorch_and_onnx_runtime_give_the_same_probabilities() {
        let (descriptor, weights) = trained();
        let shape = [5, 3, 17, 18];
        let planar: Vec<f32> =
            noise("pixels", shape.iter().product()).iter().map(|x| 128.0 + 127.0 * x).collect();
        // Requests have the channels last.
        let request = |image: &[f32]| {
            let pixels = (0..17 * 18).flat_map(|at| (0..3).map(move |c| image[c * 17 * 18 + at]));
            let (values, shape) = (pixels.collect(), vec![17, 18, 3]);
            Request::Image(ImageInput::Pixels { values, shape })
        };
        let requests = planar.chunks_exact(3 * 17 * 18).map(request).collect();
        let mut predictor = ImageClassification
            .predictor(&descriptor, &weights, &ops::Device::Processor)
            .expect("loads");
        let mut probabilities = Vec::new();
        for answer in predictor.predict(requests) {
            let Ok(Response::Class { probabilities: row, .. }) = answer else { panic!("a class") };
            probabilities.extend(row.into_iter().map(|(_, probability)| probability));
        }
        let export = || export(&descriptor, &weights).expect("exports");
        compare_elsewhere(export, (&shape, planar.into()), &probabilities);
    }
}
