//! Defines the residual network's dimensions and builds its blocks.

use serde::{Deserialize, Serialize};

use crate::block::Model;
use crate::image::blocks::{head, residual, stem};
use data::{ImageGeometry, ImageShape};

/// The stem halves the resolution of images whose shorter side has at least this many pixels. The
/// first stage dominates the run time, and large images lose little detail.
const MIN_SIDE_FOR_STEM_DOWNSAMPLING: usize = 16;

/// The dimensions that a job sets. The rest are derived from the images.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ResNetConfig {
    /// The channel count of the first stage, which doubles with each stage.
    pub(crate) width: usize,
    /// The number of stages. Each stage after the first halves the resolution.
    pub(crate) stages: usize,
    /// Residual blocks per stage.
    pub(crate) blocks: usize,
    /// The stride of the stem's convolution, or 0 to choose it from the image size.
    pub(crate) stem_stride: usize,
}

/// Returns the shape after a padded 3×3 convolution.
fn conv_output_shape(input_shape: ImageShape, stride: usize, channels: usize) -> ImageShape {
    let output_len = |n: usize| (n - 1) / stride + 1;
    ImageShape {
        height: output_len(input_shape.height),
        width: output_len(input_shape.width),
        channels,
    }
}

impl ResNetConfig {
    /// The channel limit for the first stage.
    pub(super) const MAX_WIDTH: usize = 1024;
    /// Each stage halves the resolution, and six halvings reduce 64 pixels to 1.
    pub(super) const MAX_STAGES: usize = 6;
    /// The block limit per stage. For comparison, ResNet-152 has up to 36.
    pub(super) const MAX_BLOCKS: usize = 64;
    /// With a larger stride, a 3×3 kernel would skip pixels.
    pub(super) const MAX_STEM_STRIDE: usize = 3;

    /// Checks that every dimension is within bounds.
    pub(super) fn validate(self) -> Result<Self, String> {
        let ranges = [
            ("width", self.width, 1..=Self::MAX_WIDTH),
            ("stages", self.stages, 1..=Self::MAX_STAGES),
            ("blocks", self.blocks, 1..=Self::MAX_BLOCKS),
            ("stem_stride", self.stem_stride, 0..=Self::MAX_STEM_STRIDE),
        ];
        match ranges.into_iter().find(|(_, value, range)| !range.contains(value)) {
            None => Ok(self),
            Some((name, value, range)) => {
                Err(format!("{name} = {value}, expected {} to {}", range.start(), range.end()))
            }
        }
    }

    /// Returns the stem's stride for images with this geometry.
    pub(super) fn stem_stride(&self, geometry: &ImageGeometry) -> usize {
        match self.stem_stride {
            0 if geometry.height.min(geometry.width) >= MIN_SIDE_FOR_STEM_DOWNSAMPLING => 2,
            0 => 1,
            stride => stride,
        }
    }

    /// Returns the stride of a block's first convolution.
    pub(super) fn stride(&self, stage: usize, index: usize) -> usize {
        if stage > 0 && index == 0 { 2 } else { 1 }
    }

    /// Returns a stage's channel count.
    pub(super) fn channels(&self, stage: usize) -> usize {
        self.width << stage
    }

    /// Builds the blocks `stem`, `stages.0.0`, …, `head` for images with this geometry.
    pub(crate) fn build_model(&self, geometry: &ImageGeometry) -> Model {
        let image = ImageShape::from(geometry);
        let stride = self.stem_stride(geometry);
        let mut shape = conv_output_shape(image, stride, self.width);
        let mut blocks = vec![stem(image, shape, stride)];

        for stage in 0..self.stages {
            for index in 0..self.blocks {
                let stride = self.stride(stage, index);
                let output_shape = conv_output_shape(shape, stride, self.channels(stage));
                blocks.push(residual(
                    &format!("stages.{stage}.{index}"),
                    shape,
                    output_shape,
                    stride,
                ));
                shape = output_shape;
            }
        }

        blocks.push(head(shape, geometry.labels.len()));
        Model { blocks }
    }
}
