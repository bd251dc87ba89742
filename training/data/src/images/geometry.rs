//! The shape, labels and scale of a model's images. They are found in training; validation and
//! serving use the same.

use serde::{Deserialize, Serialize};

use crate::files::limits::IMAGE_VALUES_MAX;
use crate::images::picture::{self, Form};

/// Height, width and channels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// Rows of pixels.
    pub height: usize,
    /// Pixels in a row.
    pub width: usize,
    /// Values of a pixel.
    pub channels: usize,
}

impl Shape {
    /// A shape within the bounds, or what is wrong with it.
    pub(crate) fn new(height: usize, width: usize, channels: usize) -> Result<Self, String> {
        let values = height.checked_mul(width).and_then(|v| v.checked_mul(channels));
        match values {
            Some(1..=IMAGE_VALUES_MAX) => Ok(Self { height, width, channels }),
            _ => Err(format!(
                "images of {height}x{width}x{channels} values, expected 1 to {IMAGE_VALUES_MAX} \
                 values each"
            )),
        }
    }

    /// The shape of nested lists of these lengths; none for a flat list.
    pub(crate) fn of_lists(lengths: &[usize]) -> Result<Option<Self>, String> {
        match *lengths {
            [] | [_] => Ok(None),
            // One channel in front, as PyTorch has it, changes nothing.
            [height, width] | [1, height, width] => Self::new(height, width, 1).map(Some),
            [first @ 2..=4, height, width] if width > 4 => Err(format!(
                "lists of {first}x{height}x{width}: expected height x width x channels, the channels \
                 last"
            )),
            [height, width, channels] => Self::new(height, width, channels).map(Some),
            _ => Err(format!("lists nested {} deep, expected rows of pixels", lengths.len())),
        }
    }

    /// Indices of the corners of all channels among an image's values.
    pub(crate) fn corners(&self) -> Vec<usize> {
        let plane = self.pixels();
        let corners = [0, self.width - 1, plane - self.width, plane - 1];
        (0..self.channels).flat_map(|channel| corners.map(|at| channel * plane + at)).collect()
    }

    /// Pixels per image.
    pub fn pixels(&self) -> usize {
        self.height * self.width
    }

    /// Values per image.
    pub fn values(&self) -> usize {
        self.pixels() * self.channels
    }
}

impl From<&ImageGeometry> for Shape {
    fn from(geometry: &ImageGeometry) -> Self {
        let ImageGeometry { height, width, channels, .. } = *geometry;
        Self { height, width, channels }
    }
}

impl std::fmt::Display for Shape {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}x{}x{}", self.height, self.width, self.channels)
    }
}

/// Shape, labels and scale of the training images; part of a model's descriptor.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageGeometry {
    /// Rows.
    pub height: usize,
    /// Columns.
    pub width: usize,
    /// 1 for grey, 3 for colour.
    pub channels: usize,
    /// The label of every class, sorted (as numbers when all are numbers).
    pub labels: Vec<String>,
    /// Mean of all values of the training images.
    pub mean: f32,
    /// Standard deviation of all values of the training images; never 0.
    pub std: f32,
    /// The value of a white pixel: 255 in image files, in other data the largest value seen. A
    /// served model scales encoded images to it.
    #[serde(default = "white")]
    pub maximum: f32,
    /// The grey background, 0 to 255, behind transparent pixels and beside pictures of another
    /// aspect ratio. If no training image had such areas, it is the average grey of their corners.
    #[serde(default = "white_ground")]
    pub ground: u8,
    /// Names of the columns with the values, in their order, if the images came from a table with a
    /// header.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<String>,
}

fn white() -> f32 {
    255.0
}

fn white_ground() -> u8 {
    u8::MAX
}

impl ImageGeometry {
    /// Values per image.
    pub fn features(&self) -> usize {
        Shape::from(self).values()
    }

    /// Whether these are the pixel values of one image.
    ///
    /// # Errors
    /// Says what was found and expected when their number is wrong or one is not finite.
    pub fn check_pixels(&self, pixels: &[f32]) -> Result<(), ImageInputError> {
        let (found, expected) = (pixels.len(), self.features());
        if found != expected {
            return Err(ImageInputError::PixelCount { found, expected, shape: self.to_string() });
        }
        match pixels.iter().position(|value| !value.is_finite()) {
            Some(at) => Err(ImageInputError::NonFinitePixel { index: at, value: pixels[at] }),
            None => Ok(()),
        }
    }

    /// A model's input from the pixel values of an image in the scale of the training data, row by
    /// row, channel last. The result is channel by channel (`[channels × height × width]`) and
    /// normalised.
    ///
    /// # Errors
    /// See [`ImageGeometry::check_pixels`].
    pub fn input_of_pixels(&self, pixels: &[f32]) -> Result<Vec<f32>, ImageInputError> {
        self.check_pixels(pixels)?;
        let normalised = |value| (value - self.mean) / self.std;
        Ok(planar(pixels, self.channels).into_iter().map(normalised).collect())
    }

    /// A model's input from the bytes of an encoded picture, which gets the form of the training
    /// images.
    ///
    /// # Errors
    /// Says what is wrong when the bytes are not a picture, or when it is too large.
    pub fn input_of_picture(&self, bytes: &[u8]) -> Result<Vec<f32>, ImageInputError> {
        let form = Form { shape: self.into(), ground: self.ground };
        let image = picture::decode(bytes).map_err(ImageInputError::Decode)?;
        let pixels = picture::values(image, form).map_err(ImageInputError::Convert)?;
        self.input_of_pixels(&pixels.scaled(self.maximum / 255.0))
    }
}

impl std::fmt::Display for ImageGeometry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", Shape::from(self))
    }
}

/// Turns channel-last values into one channel after another.
pub(crate) fn planar<T: Copy>(interleaved: &[T], channels: usize) -> Vec<T> {
    (0..channels)
        .flat_map(|channel| interleaved.iter().skip(channel).step_by(channels).copied())
        .collect()
}

/// An image cannot be turned into a model's input.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum ImageInputError {
    /// The number of pixel values does not match the geometry.
    #[error("found {found} pixel values, expected {expected} ({shape})")]
    PixelCount {
        /// The given number of values.
        found: usize,
        /// The required number of values.
        expected: usize,
        /// The formatted shape of the model's input.
        shape: String,
    },
    /// A pixel value is infinite or NaN.
    #[error("pixel value {index} is `{value}`, expected a finite number")]
    NonFinitePixel {
        /// The value's position.
        index: usize,
        /// The rejected value.
        value: f32,
    },
    /// The image file cannot be decoded.
    #[error("{0}")]
    Decode(String),
    /// The decoded image cannot be converted to the model's shape.
    #[error("{0}")]
    Convert(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_move_channel_by_channel() {
        assert_eq!(planar(&[1, 2, 3, 4, 5, 6], 3), [1, 4, 2, 5, 3, 6]);
        let geometry = ImageGeometry {
            height: 1,
            width: 2,
            channels: 3,
            labels: vec!["a".into()],
            mean: 1.0,
            std: 2.0,
            maximum: 255.0,
            ground: 255,
            columns: vec![],
        };
        let features = geometry.input_of_pixels(&[1.0, 3.0, 5.0, 7.0, 9.0, 11.0]).expect("fits");
        assert_eq!(features, [0.0, 3.0, 1.0, 4.0, 2.0, 5.0]);
        let text = geometry.input_of_pixels(&[1.0]).expect_err("too few").to_string();
        assert_eq!(text, "found 1 pixel values, expected 6 (1x2x3)");
        assert!(geometry.input_of_pixels(&[f32::NAN; 6]).is_err());
    }
}
