//! Decodes one image and converts it to the size, channels and background that its dataset uses.
//!
//! Training and serving share this code, so that a served model gets the same preprocessing as in
//! training.

use std::io::Cursor;

use image::metadata::Orientation;
use image::{
    ColorType, DynamicImage, ImageDecoder, ImageFormat, ImageReader, Limits, imageops::FilterType,
};

use crate::files::limits::{MAX_DECODER_ALLOCATION, MAX_IMAGE_SIDE};
use crate::images::geometry::ImageShape;
use crate::images::pixels::PixelBuffer;

/// Used in error messages.
pub(crate) const SUPPORTED_FORMATS: &str = "PNG, JPEG, WebP, GIF, BMP or TIFF";

/// The format that every image of a dataset is converted to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TargetFormat {
    /// Height, width, and 1 channel for grey or 3 for colour.
    pub(crate) shape: ImageShape,
    /// The grey level, 0 to 255, behind transparent pixels and in the padding of images with a
    /// different aspect ratio.
    pub(crate) background: u8,
}

/// The properties of one image that influence the dataset's target format.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct ImageProperties {
    pub(crate) width: u32,
    pub(crate) height: u32,
    pub(crate) has_colour: bool,
    pub(crate) is_jpeg_or_webp: bool,
    /// `None` if every pixel is opaque.
    pub(crate) transparency: Option<OpacityStats>,
}

/// Statistics about the visible part of a partly transparent image.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct OpacityStats {
    /// Sum of the opacity of all pixels, 0 to 1 each.
    pub(crate) total_opacity: f64,
    /// Sum of each pixel's brightness, 0 to 255, times its opacity.
    pub(crate) weighted_brightness: f64,
}

impl ImageProperties {
    /// Reads the properties from the header. Decodes the image only if it has an alpha channel.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Result<Self, String> {
        let mut decoder = open_decoder(bytes)?;
        let colour = decoder.color_type();
        let mut size = decoder.dimensions();
        if matches!(
            decoder.orientation(),
            Ok(Orientation::Rotate90
                | Orientation::Rotate270
                | Orientation::Rotate90FlipH
                | Orientation::Rotate270FlipH)
        ) {
            size = (size.1, size.0);
        }

        let transparency = match colour.has_alpha() {
            true => measure_opacity(&decode(bytes)?),
            false => None,
        };
        let is_jpeg_or_webp =
            matches!(image::guess_format(bytes), Ok(ImageFormat::Jpeg | ImageFormat::WebP));
        Ok(Self {
            width: size.0,
            height: size.1,
            has_colour: colour.has_color(),
            is_jpeg_or_webp,
            transparency,
        })
    }
}

fn measure_opacity(image: &DynamicImage) -> Option<OpacityStats> {
    let mut stats = OpacityStats::default();
    let mut is_transparent = false;
    for pixel in image.to_luma_alpha8().pixels() {
        let [brightness, opacity] = pixel.0;
        is_transparent |= opacity < u8::MAX;
        let opacity = f64::from(opacity) / 255.0;
        stats.total_opacity += opacity;
        stats.weighted_brightness += opacity * f64::from(brightness);
    }

    is_transparent.then_some(stats)
}

/// Checks an image's format and size without decoding it.
pub(crate) fn check_header(bytes: &[u8]) -> Result<(), String> {
    open_decoder(bytes).map(drop)
}

/// Creates a decoder, detecting the format from the content instead of the file name.
fn open_decoder(bytes: &[u8]) -> Result<impl ImageDecoder, String> {
    if bytes.is_empty() {
        return Err("is empty".into());
    }

    let format = image::guess_format(bytes)
        .ok()
        .filter(ImageFormat::reading_enabled)
        .ok_or_else(|| format!("is not an image that can be read: expected {SUPPORTED_FORMATS}"))?;
    if format == ImageFormat::Jpeg && !is_complete_jpeg(bytes) {
        return Err("is cut off: it ends before its end marker; copy it again".into());
    }

    let mut limits = Limits::no_limits();
    limits.max_image_width = Some(MAX_IMAGE_SIDE);
    limits.max_image_height = Some(MAX_IMAGE_SIDE);
    limits.max_alloc = Some(MAX_DECODER_ALLOCATION);

    let mut reader = ImageReader::with_format(Cursor::new(bytes), format);
    reader.limits(limits);
    let decoder = reader.into_decoder().map_err(|e| describe_decode_error(&e))?;
    if matches!(decoder.color_type(), ColorType::Rgb32F | ColorType::Rgba32F) {
        return Err(
            "has floating-point pixels without a defined white level: save it with 8 or 16 bits"
                .into(),
        );
    }
    if decoder.total_bytes() > MAX_DECODER_ALLOCATION {
        let (width, height) = decoder.dimensions();
        return Err(format!("is too large: {width}x{height} pixels, {}", size_limit_hint()));
    }
    Ok(decoder)
}

fn describe_decode_error(error: &image::ImageError) -> String {
    match error {
        image::ImageError::Unsupported(kind) => {
            format!("has an image format that is not supported: {kind}")
        }
        image::ImageError::Limits(_) => format!("is too large: {}", size_limit_hint()),
        _ => format!("is damaged or cut off: {error}"),
    }
}

fn size_limit_hint() -> String {
    let mib = MAX_DECODER_ALLOCATION >> 20;
    format!(
        "expected at most {MAX_IMAGE_SIDE} pixels per side and {mib} MiB decoded; scale it down"
    )
}

/// Returns whether a JPEG file reaches its end marker (ITU-T T.81, annex B). Decoders silently fill
/// a missing part with grey.
fn is_complete_jpeg(bytes: &[u8]) -> bool {
    let mut offset = 2;
    while let Some(gap) = bytes.get(offset..).and_then(|b| b.iter().position(|b| *b == 0xff)) {
        offset += gap;
        match bytes.get(offset + 1..).unwrap_or_default() {
            [0xd9, ..] => return true,
            // Stuffed and fill bytes, restart markers: no length follows.
            [0x00 | 0x01 | 0xd0..=0xd8, ..] => offset += 2,
            [0xff, ..] => offset += 1,
            [_, high, low, ..] => offset += 2 + usize::from(u16::from_be_bytes([*high, *low])),
            _ => return false,
        }
    }
    false
}

/// Decodes an image within the size limits and applies its EXIF orientation. Returns the first
/// frame of an animation.
pub(crate) fn decode(bytes: &[u8]) -> Result<DynamicImage, String> {
    let mut decoder = open_decoder(bytes)?;
    let orientation = decoder.orientation().unwrap_or(Orientation::NoTransforms);
    let mut image = DynamicImage::from_decoder(decoder).map_err(|e| describe_decode_error(&e))?;
    image.apply_orientation(orientation);
    Ok(image)
}

/// Converts an image to row-major, channels-last values from 0 to 255. 16-bit images produce
/// fractions, so that no precision is lost.
pub(crate) fn convert_to_pixels(
    image: DynamicImage,
    target: TargetFormat,
) -> Result<PixelBuffer, String> {
    let TargetFormat { shape: ImageShape { height, width, channels }, background } = target;
    let image = composite_on_background(image, background);
    let is_16_bit = image.color().bytes_per_pixel() > image.color().channel_count();
    let image = match (channels, is_16_bit) {
        (1, false) => DynamicImage::ImageLuma8(image.into_luma8()),
        (1, true) => DynamicImage::ImageLuma16(image.into_luma16()),
        (3, false) => DynamicImage::ImageRgb8(image.into_rgb8()),
        (3, true) => DynamicImage::ImageRgb16(image.into_rgb16()),
        _ => return Err(format!("cannot produce {channels} channels from an image, only 1 or 3")),
    };

    let (image, size) = resize_to_fit(image, height, width);
    // Dividing by 257 maps 65,535 to 255.
    let to_floats =
        |raw: Vec<u16>| raw.into_iter().map(|v| f32::from(v) / 257.0).collect::<Vec<_>>();
    let letterbox = Letterbox { image_size: size, canvas_size: (height, width), channels };
    Ok(match image {
        DynamicImage::ImageLuma16(image) => PixelBuffer::Floats(
            letterbox.pad_centred(to_floats(image.into_raw()), background.into()),
        ),
        DynamicImage::ImageRgb16(image) => PixelBuffer::Floats(
            letterbox.pad_centred(to_floats(image.into_raw()), background.into()),
        ),
        image => PixelBuffer::Bytes(letterbox.pad_centred(image.into_bytes(), background)),
    })
}

/// Removes transparency by blending the image onto a grey background.
fn composite_on_background(image: DynamicImage, background: u8) -> DynamicImage {
    let colour = image.color();
    if !colour.has_alpha() {
        return image;
    }

    let blend = |value: u32, opacity: u32, background: u32, max: u32| {
        (value * opacity + background * (max - opacity) + max / 2) / max
    };

    if colour.bytes_per_pixel() > colour.channel_count() {
        let mut image = image.into_rgba16();
        for pixel in image.pixels_mut() {
            let [values @ .., opacity] = &mut pixel.0;
            for value in values {
                let background = u32::from(background) * 257;
                *value = blend((*value).into(), (*opacity).into(), background, 65_535) as u16;
            }
            *opacity = u16::MAX;
        }
        return DynamicImage::ImageRgba16(image);
    }

    let mut image = image.into_rgba8();
    for pixel in image.pixels_mut() {
        let [values @ .., opacity] = &mut pixel.0;
        for value in values {
            *value = blend((*value).into(), (*opacity).into(), background.into(), 255) as u8;
        }
        *opacity = u8::MAX;
    }
    DynamicImage::ImageRgba8(image)
}

/// Scales an image to fit in `height` x `width`, preserving its aspect ratio. Also returns the new
/// height and width.
fn resize_to_fit(
    image: DynamicImage,
    height: usize,
    width: usize,
) -> (DynamicImage, (usize, usize)) {
    let image_height = image.height() as usize;
    let image_width = image.width() as usize;
    if (image_height, image_width) == (height, width) {
        return (image, (height, width));
    }

    let scale = (height as f64 / image_height as f64).min(width as f64 / image_width as f64);
    let scale_side =
        |length: usize, max: usize| ((length as f64 * scale).round() as usize).clamp(1, max);
    let size = (scale_side(image_height, height), scale_side(image_width, width));
    (image.resize_exact(size.1 as u32, size.0 as u32, FilterType::Triangle), size)
}

/// Centres an image on a larger canvas. Both sizes are (height, width).
struct Letterbox {
    image_size: (usize, usize),
    canvas_size: (usize, usize),
    channels: usize,
}

impl Letterbox {
    /// Returns the canvas, with `values` in the middle and `background` around them.
    fn pad_centred<T: Copy>(&self, values: Vec<T>, background: T) -> Vec<T> {
        let Self {
            image_size: (image_height, image_width),
            canvas_size: (height, width),
            channels,
        } = *self;
        if self.image_size == self.canvas_size {
            return values;
        }

        let top = (height - image_height) / 2;
        let left = (width - image_width) / 2;
        let mut canvas = vec![background; height * width * channels];
        for (row, line) in values.chunks_exact(image_width * channels).enumerate() {
            let start = ((top + row) * width + left) * channels;
            canvas[start..start + line.len()].copy_from_slice(line);
        }
        canvas
    }
}

#[cfg(test)]
mod tests {
    use image::{GrayImage, ImageBuffer, Luma, Rgb, RgbImage, Rgba, RgbaImage};

    use super::*;

    fn encode_image(image: &DynamicImage, format: ImageFormat) -> Vec<u8> {
        let mut bytes = Cursor::new(Vec::new());
        image.write_to(&mut bytes, format).expect("encodes");
        bytes.into_inner()
    }

    fn target_format(height: usize, width: usize, channels: usize) -> TargetFormat {
        TargetFormat { shape: ImageShape { height, width, channels }, background: 255 }
    }

    fn decode_pixels(bytes: &[u8], target: TargetFormat) -> Vec<f32> {
        convert_to_pixels(decode(bytes).expect("decodes"), target).expect("fits").to_scaled_f32(1.0)
    }

    /// Builds an incompressible image, so that no format fits all pixels in the first half of the
    /// file.
    fn noise_image() -> DynamicImage {
        let mut state = 1u32;
        let image = RgbImage::from_fn(40, 40, |_, _| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let [a, b, c, _] = (state >> 4).to_le_bytes();
            Rgb([a, b, c])
        });
        image.into()
    }

    #[test]
    fn truncated_image_is_rejected_in_every_format() {
        let image = noise_image();
        for format in [
            ImageFormat::Png,
            ImageFormat::Jpeg,
            ImageFormat::WebP,
            ImageFormat::Gif,
            ImageFormat::Bmp,
            ImageFormat::Tiff,
        ] {
            let bytes = encode_image(&image, format);
            assert_eq!(decode_pixels(&bytes, target_format(40, 40, 3)).len(), 4800, "{format:?}");
            for length in [bytes.len() / 4, bytes.len() / 2, bytes.len() * 9 / 10] {
                let error = decode(&bytes[..length]).expect_err("cut off");
                assert!(error.contains("cut off"), "{format:?}: {error}");
            }
        }
    }

    fn riff_chunk(name: &[u8; 4], content: &[u8]) -> Vec<u8> {
        [name.as_slice(), &(content.len() as u32).to_le_bytes(), content].concat()
    }

    /// Builds an animation of one pixel, whose only frame is blended onto the canvas.
    fn animated_webp(pixel: Rgb<u8>) -> Vec<u8> {
        const RIFF_HEADER_BYTES: usize = 12;
        const ANIMATION_FLAG: u8 = 2;
        let still = encode_image(&RgbImage::from_pixel(1, 1, pixel).into(), ImageFormat::WebP);

        // Zeros mean a size of 1 × 1, no offset, and blending.
        let features = riff_chunk(b"VP8X", &[ANIMATION_FLAG, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        let animation = riff_chunk(b"ANIM", &[0; 6]);
        let frame = riff_chunk(b"ANMF", &[&[0; 16], &still[RIFF_HEADER_BYTES..]].concat());
        riff_chunk(b"RIFF", &[b"WEBP".to_vec(), features, animation, frame].concat())
    }

    /// If a new decoder changes these pixels, raise the arithmetic version of image jobs.
    #[test]
    fn animated_webp_has_the_pixels_of_its_first_frame() {
        let webp = animated_webp(Rgb([10, 20, 30]));
        assert_eq!(decode_pixels(&webp, target_format(1, 1, 3)), [10.0, 20.0, 30.0]);
    }

    /// Builds a small PNG whose valid header claims the given size.
    fn png_claiming_size(width: u32, height: u32) -> Vec<u8> {
        let mut png = encode_image(&noise_image(), ImageFormat::Png);
        png[16..20].copy_from_slice(&width.to_be_bytes());
        png[20..24].copy_from_slice(&height.to_be_bytes());
        // The IHDR chunk's checksum covers its type and data.
        let mut checksum = flate2::Crc::new();
        checksum.update(&png[12..29]);
        png[29..33].copy_from_slice(&checksum.sum().to_be_bytes());
        png
    }

    #[test]
    fn oversized_image_is_rejected_before_its_pixels_are_decoded() {
        let max = MAX_IMAGE_SIDE;
        // `open_decoder` reads only the header, so it does not notice the missing pixels.
        assert_eq!(open_decoder(&png_claiming_size(max, 1)).err(), None);
        assert_eq!(open_decoder(&png_claiming_size(1, max)).err(), None);

        // The last size has valid sides, but exceeds the allocation limit.
        for (width, height) in [(max + 1, 1), (1, max + 1), (0x7fff_ffff, 40), (max, max)] {
            let png = png_claiming_size(width, height);
            let error = open_decoder(&png).err().unwrap_or_default();
            assert!(error.contains(&size_limit_hint()), "{width}x{height}: {error}");
            assert_eq!(decode(&png).err(), Some(error));
        }
    }

    #[test]
    fn sixteen_bits_keep_their_precision() {
        let image_16_bit: ImageBuffer<Luma<u16>, Vec<u16>> =
            ImageBuffer::from_raw(3, 1, vec![0, 100, 65_535]).expect("the size");
        let bytes = encode_image(&image_16_bit.into(), ImageFormat::Png);
        assert_eq!(decode_pixels(&bytes, target_format(1, 3, 1)), [0.0, 100.0 / 257.0, 255.0]);
    }

    #[test]
    fn transparent_pixels_show_the_background() {
        let image = RgbaImage::from_raw(2, 1, vec![0, 0, 0, 0, 100, 50, 0, 255]).expect("the size");
        let bytes = encode_image(&image.into(), ImageFormat::Png);
        assert_eq!(
            decode_pixels(&bytes, target_format(1, 2, 3)),
            [255.0, 255.0, 255.0, 100.0, 50.0, 0.0]
        );
        let properties = ImageProperties::from_bytes(&bytes).expect("a header");
        assert_eq!(properties.transparency.map(|v| v.total_opacity), Some(1.0));

        let opaque_image = RgbaImage::from_pixel(2, 1, Rgba([9, 9, 9, 255]));
        let bytes = encode_image(&opaque_image.into(), ImageFormat::Png);
        assert_eq!(ImageProperties::from_bytes(&bytes).expect("a header").transparency, None);
    }

    #[test]
    fn exif_orientation_is_applied() {
        let image = GrayImage::from_fn(16, 8, |x, _| Luma([if x < 8 { 0 } else { 255 }]));
        let jpeg = encode_image(&image.into(), ImageFormat::Jpeg);
        // Orientation 6: the first row is the right side.
        let exif = b"Exif\0\0II*\0\x08\0\0\0\x01\0\x12\x01\x03\0\x01\0\0\0\x06\0\0\0\0\0\0\0";
        let length = (exif.len() as u16 + 2).to_be_bytes();
        let rotated_jpeg = [&jpeg[..2], &[0xff, 0xe1], &length, exif, &jpeg[2..]].concat();

        let properties = ImageProperties::from_bytes(&rotated_jpeg).expect("a header");
        assert_eq!((properties.width, properties.height), (8, 16));
        let values = decode_pixels(&rotated_jpeg, target_format(16, 8, 1));
        assert!(values[..8].iter().all(|v| *v < 30.0) && values[120..].iter().all(|v| *v > 225.0));
    }
}
