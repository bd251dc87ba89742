//! The sizes of the residual network and the blocks that follow from them.

use serde::{Deserialize, Serialize};

use crate::block::Model;
use crate::image::blocks::{head, residual, stem};
use data::{ImageGeometry, Shape};

/// The stem halves images whose shorter side has at least this many pixels: most of the time goes
/// into the first stage, and large images lose little.
const STEM_HALVES_FROM: usize = 16;

/// The sizes that a job chooses; the others follow from the images.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Network {
    /// Channels of the first stage; doubles from stage to stage.
    pub(crate) width: usize,
    /// Stages; every one but the first halves the image.
    pub(crate) stages: usize,
    /// Residual blocks per stage.
    pub(crate) blocks: usize,
    /// Step of the stem's convolution; 0: chosen by the size of the images.
    pub(crate) stem_stride: usize,
}

/// The shape after a padded 3×3 convolution.
fn convolved(from: Shape, stride: usize, channels: usize) -> Shape {
    let along = |n: usize| (n - 1) / stride + 1;
    Shape { height: along(from.height), width: along(from.width), channels }
}

impl Network {
    /// Most channels of the first stage of a small network.
    pub(super) const WIDTH_MAX: usize = 1024;
    /// Most stages: each halves the image, and 64 pixels are down to 1 after six.
    pub(super) const STAGES_MAX: usize = 6;
    /// Most blocks per stage: ResNet-152 has 36.
    pub(super) const BLOCKS_MAX: usize = 64;
    /// Longest step of the stem: with a longer one, a kernel of 3 would skip pixels.
    pub(super) const STEM_STRIDE_MAX: usize = 3;

    /// The sizes, if they are within their bounds.
    pub(super) fn checked(self) -> Result<Self, String> {
        let ranges = [
            ("width", self.width, 1..=Self::WIDTH_MAX),
            ("stages", self.stages, 1..=Self::STAGES_MAX),
            ("blocks", self.blocks, 1..=Self::BLOCKS_MAX),
            ("stem_stride", self.stem_stride, 0..=Self::STEM_STRIDE_MAX),
        ];
        match ranges.into_iter().find(|(_, value, range)| !range.contains(value)) {
            None => Ok(self),
            Some((name, value, range)) => {
                Err(format!("{name} = {value}, expected {} to {}", range.start(), range.end()))
            }
        }
    }

    /// Step of the stem's convolution over such images.
    pub(super) fn stem_stride(&self, geometry: &ImageGeometry) -> usize {
        match self.stem_stride {
            0 if geometry.height.min(geometry.width) >= STEM_HALVES_FROM => 2,
            0 => 1,
            given => given,
        }
    }

    /// Step of the first convolution of a block.
    pub(super) fn stride(&self, stage: usize, index: usize) -> usize {
        if stage > 0 && index == 0 { 2 } else { 1 }
    }

    /// Channels of a stage.
    pub(super) fn channels(&self, stage: usize) -> usize {
        self.width << stage
    }

    /// The model for such images: `stem`, `stages.0.0` …, `head`.
    pub(crate) fn model(&self, geometry: &ImageGeometry) -> Model {
        let (image, stride) = (Shape::from(geometry), self.stem_stride(geometry));
        let mut shape = convolved(image, stride, self.width);
        let mut blocks = vec![stem(image, shape, stride)];
        for stage in 0..self.stages {
            for index in 0..self.blocks {
                let stride = self.stride(stage, index);
                let to = convolved(shape, stride, self.channels(stage));
                blocks.push(residual(&format!("stages.{stage}.{index}"), shape, to, stride));
                shape = to;
            }
        }
        blocks.push(head(shape, geometry.labels.len()));
        Model { blocks }
    }
}
