//! Reads one encoded picture: its properties, and its values in the form that all pictures of the
//! data set get.
//!
//! Training and serving both use this code, so that a served model sees pictures as in training.

use std::io::Cursor;

use image::metadata::Orientation;
use image::{
    ColorType, DynamicImage, ImageDecoder, ImageFormat, ImageReader, Limits, imageops::FilterType,
};

use crate::files::limits::{PICTURE_ALLOCATION_MAX, PICTURE_SIDE_MAX};
use crate::images::geometry::Shape;
use crate::images::pixels::PixelBuffer;

/// The formats that are read, for messages.
pub(crate) const FORMATS: &str = "PNG, JPEG, WebP, GIF, BMP or TIFF";

/// The form that every picture of a data set gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Form {
    /// Height, width, and 1 channel for grey or 3 for colour.
    pub(crate) shape: Shape,
    /// The grey background, 0 to 255, behind transparent pixels and beside pictures of another
    /// aspect ratio.
    pub(crate) ground: u8,
}

/// Properties of a picture; the form of the data set depends on those of all pictures.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Traits {
    pub(crate) width: u32,
    pub(crate) height: u32,
    pub(crate) has_colour: bool,
    /// Absent if every pixel is opaque.
    pub(crate) transparency: Option<Visible>,
}

/// What can be seen of a picture with transparent parts.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Visible {
    /// Sum of the opacity of all pixels, 0 to 1 each.
    pub(crate) weight: f64,
    /// Sum of their brightness, 0 to 255, times their opacity.
    pub(crate) brightness: f64,
}

impl Traits {
    /// Reads the header; a picture that may be transparent is decoded.
    pub(crate) fn of(bytes: &[u8]) -> Result<Self, String> {
        let mut decoder = open(bytes)?;
        let (colour, mut size) = (decoder.color_type(), decoder.dimensions());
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
            true => visible(&decode(bytes)?),
            false => None,
        };
        Ok(Self { width: size.0, height: size.1, has_colour: colour.has_color(), transparency })
    }
}

fn visible(picture: &DynamicImage) -> Option<Visible> {
    let mut sum = Visible::default();
    let mut is_transparent = false;
    for pixel in picture.to_luma_alpha8().pixels() {
        let [brightness, opacity] = pixel.0;
        is_transparent |= opacity < u8::MAX;
        let opacity = f64::from(opacity) / 255.0;
        sum.weight += opacity;
        sum.brightness += opacity * f64::from(brightness);
    }
    is_transparent.then_some(sum)
}

/// The decoder for the content, whatever the file's name says.
fn open(bytes: &[u8]) -> Result<impl ImageDecoder, String> {
    if bytes.is_empty() {
        return Err("is empty".into());
    }
    let format = image::guess_format(bytes)
        .ok()
        .filter(ImageFormat::reading_enabled)
        .ok_or_else(|| format!("is not a picture that can be read: expected {FORMATS}"))?;
    if format == ImageFormat::Jpeg && !is_whole_jpeg(bytes) {
        return Err("is cut off: it ends before its end marker; copy it again".into());
    }
    let mut limits = Limits::no_limits();
    limits.max_image_width = Some(PICTURE_SIDE_MAX);
    limits.max_image_height = Some(PICTURE_SIDE_MAX);
    limits.max_alloc = Some(PICTURE_ALLOCATION_MAX);
    let mut reader = ImageReader::with_format(Cursor::new(bytes), format);
    reader.limits(limits);
    let decoder = reader.into_decoder().map_err(|e| unusable(&e))?;
    if matches!(decoder.color_type(), ColorType::Rgb32F | ColorType::Rgba32F) {
        return Err(
            "has floating-point pixels without a defined white: save it with 8 or 16 bits".into()
        );
    }
    if decoder.total_bytes() > PICTURE_ALLOCATION_MAX {
        let (width, height) = decoder.dimensions();
        return Err(format!("is too large: {width}x{height} pixels, {}", expected_size()));
    }
    Ok(decoder)
}

fn unusable(error: &image::ImageError) -> String {
    match error {
        image::ImageError::Unsupported(kind) => {
            format!("is a kind of picture that is not supported: {kind}")
        }
        image::ImageError::Limits(_) => format!("is too large: {}", expected_size()),
        _ => format!("is damaged or cut off: {error}"),
    }
}

fn expected_size() -> String {
    let mib = PICTURE_ALLOCATION_MAX >> 20;
    format!(
        "expected at most {PICTURE_SIDE_MAX} pixels a side and {mib} MiB decoded; scale it down"
    )
}

/// Whether a JPEG file reaches its end marker (ITU-T T.81, annex B). Decoders replace a missing
/// part by grey without an error.
fn is_whole_jpeg(bytes: &[u8]) -> bool {
    let mut at = 2;
    while let Some(skipped) = bytes.get(at..).and_then(|b| b.iter().position(|b| *b == 0xff)) {
        at += skipped;
        match bytes.get(at + 1..).unwrap_or_default() {
            [0xd9, ..] => return true,
            // Stuffed and fill bytes, restart markers: no length follows.
            [0x00 | 0x01 | 0xd0..=0xd8, ..] => at += 2,
            [0xff, ..] => at += 1,
            [_, high, low, ..] => at += 2 + usize::from(u16::from_be_bytes([*high, *low])),
            _ => return false,
        }
    }
    false
}

/// Decodes a picture within bounds, and rotates it as its EXIF data say. An animation gives its
/// first frame.
pub(crate) fn decode(bytes: &[u8]) -> Result<DynamicImage, String> {
    let mut decoder = open(bytes)?;
    let orientation = decoder.orientation().unwrap_or(Orientation::NoTransforms);
    let mut picture = DynamicImage::from_decoder(decoder).map_err(|e| unusable(&e))?;
    picture.apply_orientation(orientation);
    Ok(picture)
}

/// Values 0 to 255 in rows, channel last. Pictures with 16 bits per channel give fractions, so that
/// no precision is lost.
pub(crate) fn values(picture: DynamicImage, form: Form) -> Result<PixelBuffer, String> {
    let Form { shape: Shape { height, width, channels }, ground } = form;
    let picture = on_ground(picture, ground);
    let is_deep = picture.color().bytes_per_pixel() > picture.color().channel_count();
    let picture = match (channels, is_deep) {
        (1, false) => DynamicImage::ImageLuma8(picture.into_luma8()),
        (1, true) => DynamicImage::ImageLuma16(picture.into_luma16()),
        (3, false) => DynamicImage::ImageRgb8(picture.into_rgb8()),
        (3, true) => DynamicImage::ImageRgb16(picture.into_rgb16()),
        _ => return Err(format!("cannot make {channels} channels of a picture, only 1 or 3")),
    };
    let (picture, size) = scaled(picture, height, width);
    let wide = |raw: Vec<u16>| raw.into_iter().map(|v| f32::from(v) / 257.0).collect::<Vec<_>>();
    let place = Place { size, into: (height, width), channels };
    Ok(match picture {
        DynamicImage::ImageLuma16(picture) => {
            PixelBuffer::Floats(place.centred(wide(picture.into_raw()), ground.into()))
        }
        DynamicImage::ImageRgb16(picture) => {
            PixelBuffer::Floats(place.centred(wide(picture.into_raw()), ground.into()))
        }
        picture => PixelBuffer::Bytes(place.centred(picture.into_bytes(), ground)),
    })
}

/// The picture on a grey background, without transparency.
fn on_ground(picture: DynamicImage, ground: u8) -> DynamicImage {
    let colour = picture.color();
    if !colour.has_alpha() {
        return picture;
    }
    let blend = |value: u32, opacity: u32, ground: u32, most: u32| {
        (value * opacity + ground * (most - opacity) + most / 2) / most
    };
    if colour.bytes_per_pixel() > colour.channel_count() {
        let mut picture = picture.into_rgba16();
        for pixel in picture.pixels_mut() {
            let [values @ .., opacity] = &mut pixel.0;
            for value in values {
                let ground = u32::from(ground) * 257;
                *value = blend((*value).into(), (*opacity).into(), ground, 65_535) as u16;
            }
            *opacity = u16::MAX;
        }
        return DynamicImage::ImageRgba16(picture);
    }
    let mut picture = picture.into_rgba8();
    for pixel in picture.pixels_mut() {
        let [values @ .., opacity] = &mut pixel.0;
        for value in values {
            *value = blend((*value).into(), (*opacity).into(), ground.into(), 255) as u8;
        }
        *opacity = u8::MAX;
    }
    DynamicImage::ImageRgba8(picture)
}

/// The picture scaled to fit into `height` x `width` with its own aspect ratio, and its new height
/// and width.
fn scaled(picture: DynamicImage, height: usize, width: usize) -> (DynamicImage, (usize, usize)) {
    let (own_height, own_width) = (picture.height() as usize, picture.width() as usize);
    if (own_height, own_width) == (height, width) {
        return (picture, (height, width));
    }
    let scale = (height as f64 / own_height as f64).min(width as f64 / own_width as f64);
    let side = |own: usize, most: usize| ((own as f64 * scale).round() as usize).clamp(1, most);
    let size = (side(own_height, height), side(own_width, width));
    (picture.resize_exact(size.1 as u32, size.0 as u32, FilterType::Triangle), size)
}

/// The place of a picture of `size` in a larger one; both are height and width.
struct Place {
    size: (usize, usize),
    into: (usize, usize),
    channels: usize,
}

impl Place {
    /// The values in the middle, with `ground` around them.
    fn centred<T: Copy>(&self, values: Vec<T>, ground: T) -> Vec<T> {
        let Self { size: (own_height, own_width), into: (height, width), channels } = *self;
        if self.size == self.into {
            return values;
        }
        let (top, left) = ((height - own_height) / 2, (width - own_width) / 2);
        let mut out = vec![ground; height * width * channels];
        for (row, line) in values.chunks_exact(own_width * channels).enumerate() {
            let from = ((top + row) * width + left) * channels;
            out[from..from + line.len()].copy_from_slice(line);
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use image::{GrayImage, ImageBuffer, Luma, Rgb, RgbImage, Rgba, RgbaImage};

    use super::*;

    fn encoded(picture: &DynamicImage, format: ImageFormat) -> Vec<u8> {
        let mut bytes = Cursor::new(Vec::new());
        picture.write_to(&mut bytes, format).expect("encodes");
        bytes.into_inner()
    }

    fn form(height: usize, width: usize, channels: usize) -> Form {
        Form { shape: Shape { height, width, channels }, ground: 255 }
    }

    fn read(bytes: &[u8], form: Form) -> Vec<f32> {
        values(decode(bytes).expect("decodes"), form).expect("fits").scaled(1.0)
    }

    /// Noise, so that no format packs it into its first half.
    fn noise() -> DynamicImage {
        let mut state = 1u32;
        let picture = RgbImage::from_fn(40, 40, |_, _| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let [a, b, c, _] = (state >> 4).to_le_bytes();
            Rgb([a, b, c])
        });
        picture.into()
    }

    #[test]
    fn a_picture_that_is_cut_off_is_refused_in_every_format() {
        let picture = noise();
        for format in [
            ImageFormat::Png,
            ImageFormat::Jpeg,
            ImageFormat::WebP,
            ImageFormat::Gif,
            ImageFormat::Bmp,
            ImageFormat::Tiff,
        ] {
            let bytes = encoded(&picture, format);
            assert_eq!(read(&bytes, form(40, 40, 3)).len(), 4800, "{format:?}");
            for length in [bytes.len() / 4, bytes.len() / 2, bytes.len() * 9 / 10] {
                let cut = decode(&bytes[..length]).expect_err("cut off");
                assert!(cut.contains("cut off"), "{format:?}: {cut}");
            }
        }
        // The header alone claims 2^31 - 1 columns.
        let mut huge = encoded(&picture, ImageFormat::Png);
        huge[16..20].copy_from_slice(&0x7fff_ffffu32.to_be_bytes());
        assert!(decode(&huge).is_err());
    }

    #[test]
    fn sixteen_bits_keep_their_precision() {
        let deep: ImageBuffer<Luma<u16>, Vec<u16>> =
            ImageBuffer::from_raw(3, 1, vec![0, 100, 65_535]).expect("the size");
        let bytes = encoded(&deep.into(), ImageFormat::Png);
        assert_eq!(read(&bytes, form(1, 3, 1)), [0.0, 100.0 / 257.0, 255.0]);
    }

    #[test]
    fn transparent_pixels_show_the_background() {
        let picture =
            RgbaImage::from_raw(2, 1, vec![0, 0, 0, 0, 100, 50, 0, 255]).expect("the size");
        let bytes = encoded(&picture.into(), ImageFormat::Png);
        assert_eq!(read(&bytes, form(1, 2, 3)), [255.0, 255.0, 255.0, 100.0, 50.0, 0.0]);
        let traits = Traits::of(&bytes).expect("a header");
        assert_eq!(traits.transparency.map(|v| v.weight), Some(1.0));
        let opaque = RgbaImage::from_pixel(2, 1, Rgba([9, 9, 9, 255]));
        let bytes = encoded(&opaque.into(), ImageFormat::Png);
        assert_eq!(Traits::of(&bytes).expect("a header").transparency, None);
    }

    #[test]
    fn exif_data_rotate_a_picture() {
        let picture = GrayImage::from_fn(16, 8, |x, _| Luma([if x < 8 { 0 } else { 255 }]));
        let jpeg = encoded(&picture.into(), ImageFormat::Jpeg);
        // Orientation 6: the first row is the right side.
        let exif = b"Exif\0\0II*\0\x08\0\0\0\x01\0\x12\x01\x03\0\x01\0\0\0\x06\0\0\0\0\0\0\0";
        let length = (exif.len() as u16 + 2).to_be_bytes();
        let turned = [&jpeg[..2], &[0xff, 0xe1], &length, exif, &jpeg[2..]].concat();
        let traits = Traits::of(&turned).expect("a header");
        assert_eq!((traits.width, traits.height), (8, 16));
        let values = read(&turned, form(16, 8, 1));
        assert!(values[..8].iter().all(|v| *v < 30.0) && values[120..].iter().all(|v| *v > 225.0));
    }
}
