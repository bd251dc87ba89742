//! The shape, labels and scale of a model's images. Training determines them, and validation and
//! serving reuse them.

use serde::{Deserialize, Serialize};

use crate::files::limits::MAX_IMAGE_VALUES;
use crate::images::decoding::{self, TargetFormat};

/// Height, width and channels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageShape {
    /// Rows of pixels.
    pub height: usize,
    /// Pixels in a row.
    pub width: usize,
    /// Values per pixel.
    pub channels: usize,
}

impl ImageShape {
    /// Creates a shape. Fails if it is empty or exceeds the size limit.
    pub(crate) fn new(height: usize, width: usize, channels: usize) -> Result<Self, String> {
        let total_values = height.checked_mul(width).and_then(|v| v.checked_mul(channels));
        match total_values {
            Some(1..=MAX_IMAGE_VALUES) => Ok(Self { height, width, channels }),
            _ => Err(format!(
                "images of {height}x{width}x{channels} values, expected 1 to {MAX_IMAGE_VALUES} \
                 values each"
            )),
        }
    }

    /// Infers the shape from the lengths of nested lists. Returns `None` for a flat list.
    pub(crate) fn from_nested_lengths(lengths: &[usize]) -> Result<Option<Self>, String> {
        match *lengths {
            [] | [_] => Ok(None),
            // A single leading channel, as in PyTorch, has the same memory layout.
            [height, width] | [1, height, width] => Self::new(height, width, 1).map(Some),
            [leading_size @ 2..=4, height, width] if width > 4 => Err(format!(
                "lists of {leading_size}x{height}x{width}: expected height x width x channels, the channels \
                 last"
            )),
            [height, width, channels] => Self::new(height, width, channels).map(Some),
            _ => Err(format!("lists nested {} deep, expected rows of pixels", lengths.len())),
        }
    }

    /// Returns the indices of each channel's four corners in a planar image.
    pub(crate) fn corner_indices(&self) -> Vec<usize> {
        let plane_size = self.pixel_count();
        let corners = [0, self.width - 1, plane_size - self.width, plane_size - 1];
        (0..self.channels)
            .flat_map(|channel| corners.map(|index| channel * plane_size + index))
            .collect()
    }

    /// Returns the number of pixels per image.
    pub fn pixel_count(&self) -> usize {
        self.height * self.width
    }

    /// Returns the number of values per image, across all channels.
    pub fn value_count(&self) -> usize {
        self.pixel_count() * self.channels
    }
}

impl From<&ImageGeometry> for ImageShape {
    fn from(geometry: &ImageGeometry) -> Self {
        let ImageGeometry { height, width, channels, .. } = *geometry;
        Self { height, width, channels }
    }
}

impl std::fmt::Display for ImageShape {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}x{}x{}", self.height, self.width, self.channels)
    }
}

/// Shape, labels and scale of the training images; part of a model's descriptor.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageGeometry {
    /// Height in pixels.
    pub height: usize,
    /// Width in pixels.
    pub width: usize,
    /// 1 for grey, 3 for colour.
    pub channels: usize,
    /// The label of every class, sorted (as numbers when all are numbers).
    pub labels: Vec<String>,
    /// Mean of all values of the training images.
    pub mean: f32,
    /// Standard deviation of all values of the training images; never 0.
    pub std: f32,
    /// The value of a white pixel. This is 255 if the training data were image files, and otherwise
    /// the largest value seen. A served model rescales the pixel values of encoded images to this
    /// range.
    #[serde(default = "default_white_level")]
    #[serde(rename = "maximum")]
    pub white_level: f32,
    /// The grey level, 0 to 255, behind transparent pixels and in the padding of images with a
    /// different aspect ratio. If no training image had such areas, this is the mean grey level of
    /// their corners.
    #[serde(default = "default_background")]
    #[serde(rename = "ground")]
    pub background: u8,
    /// The pixel columns' names in order, if the images came from a table with a header.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<String>,
}

fn default_white_level() -> f32 {
    255.0
}

fn default_background() -> u8 {
    u8::MAX
}

impl ImageGeometry {
    /// Returns the number of values per image.
    pub fn feature_count(&self) -> usize {
        ImageShape::from(self).value_count()
    }

    /// Validates the pixel values of one image.
    ///
    /// # Errors
    /// Fails if the number of values is wrong or a value is not finite.
    pub fn check_pixels(&self, pixels: &[f32]) -> Result<(), ImageInputError> {
        let actual = pixels.len();
        let expected = self.feature_count();
        if actual != expected {
            return Err(ImageInputError::PixelCount { actual, expected, shape: self.to_string() });
        }

        match pixels.iter().position(|value| !value.is_finite()) {
            Some(index) => Err(ImageInputError::NonFinitePixel { index, value: pixels[index] }),
            None => Ok(()),
        }
    }

    /// Converts row-major, channels-last pixels, in the scale of the training data, to a normalised
    /// `[channels × height × width]` model input.
    ///
    /// # Errors
    /// See [`ImageGeometry::check_pixels`].
    pub fn preprocess_pixels(&self, pixels: &[f32]) -> Result<Vec<f32>, ImageInputError> {
        self.check_pixels(pixels)?;
        let normalise = |value| (value - self.mean) / self.std;
        Ok(to_planar(pixels, self.channels).into_iter().map(normalise).collect())
    }

    /// Decodes an image, fits it to the training images' shape, and converts it to a model input.
    ///
    /// # Errors
    /// Fails if the bytes are not an image, or the image is too large.
    pub fn preprocess_encoded_image(&self, bytes: &[u8]) -> Result<Vec<f32>, ImageInputError> {
        let target = TargetFormat { shape: self.into(), background: self.background };
        let image = decoding::decode(bytes).map_err(ImageInputError::Decode)?;
        let pixels =
            decoding::convert_to_pixels(image, target).map_err(ImageInputError::Convert)?;
        self.preprocess_pixels(&pixels.to_scaled_f32(self.white_level / 255.0))
    }
}

impl std::fmt::Display for ImageGeometry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", ImageShape::from(self))
    }
}

/// Converts channels-last values to channels-first.
pub(crate) fn to_planar<T: Copy>(interleaved: &[T], channels: usize) -> Vec<T> {
    if channels == 3 {
        return ops::vectorized!(rgb_to_planar(interleaved));
    }

    let mut planar = Vec::with_capacity(interleaved.len());
    for channel in 0..channels {
        planar.extend(interleaved.chunks_exact(channels).map(|pixel| pixel[channel]));
    }
    planar
}

/// The common case of [`to_planar`], in a form that the compiler can vectorize.
#[inline(always)]
fn rgb_to_planar<T: Copy>(interleaved: &[T]) -> Vec<T> {
    let pixels = interleaved.as_chunks::<3>().0;
    let mut planar = interleaved.to_vec();
    let (reds, rest) = planar.split_at_mut(pixels.len());
    let (greens, blues) = rest.split_at_mut(pixels.len());

    for (((pixel, red), green), blue) in pixels.iter().zip(reds).zip(greens).zip(blues) {
        *red = pixel[0];
        *green = pixel[1];
        *blue = pixel[2];
    }
    planar
}

/// An image cannot be turned into a model's input.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum ImageInputError {
    /// The number of pixel values does not match the geometry.
    #[error("found {actual} pixel values, expected {expected} ({shape})")]
    PixelCount {
        /// The given number of values.
        actual: usize,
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
    fn pixels_are_converted_to_planar_layout() {
        assert_eq!(to_planar(&[1, 2, 3, 4, 5, 6], 3), [1, 4, 2, 5, 3, 6]);
        let geometry = ImageGeometry {
            height: 1,
            width: 2,
            channels: 3,
            labels: vec!["a".into()],
            mean: 1.0,
            std: 2.0,
            white_level: 255.0,
            background: 255,
            columns: vec![],
        };

        let features = geometry.preprocess_pixels(&[1.0, 3.0, 5.0, 7.0, 9.0, 11.0]).expect("fits");
        assert_eq!(features, [0.0, 3.0, 1.0, 4.0, 2.0, 5.0]);
        let message = geometry.preprocess_pixels(&[1.0]).expect_err("too few").to_string();
        assert_eq!(message, "found 1 pixel values, expected 6 (1x2x3)");
        assert!(geometry.preprocess_pixels(&[f32::NAN; 6]).is_err());
    }
}
