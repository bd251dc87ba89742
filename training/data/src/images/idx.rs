//! The idx format of MNIST and its relatives (<http://yann.lecun.com/exdb/mnist/>): a big-endian
//! header of magic number and dimensions, then bytes. Images and labels are two files.

use std::path::{Path, PathBuf};

use crate::error::DataError;
use crate::files::limits::MAX_CHANNEL_BYTES;
use crate::files::source::DataSource;
use crate::findings::ChannelFindings;
use crate::images::geometry::{ImageGeometry, ImageShape, to_planar};
use crate::images::store::{ImageStore, check_shape};

/// Unsigned bytes in three dimensions: images, rows, columns.
const MAGIC_GREY: u32 = 0x0803;
/// Unsigned bytes in four dimensions: images, rows, columns, channels.
const MAGIC_COLOUR: u32 = 0x0804;
/// Unsigned bytes in one dimension: labels.
const MAGIC_LABELS: u32 = 0x0801;

/// Returns whether `path` is named like an idx images file, such as `train-images-idx3-ubyte.gz` or
/// `t10k-images.idx3-ubyte`.
pub(crate) fn is_images_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.contains("images") && (name.contains("idx3") || name.contains("idx4"))
}

/// Returns whether `path` is named like an idx images or labels file.
pub(crate) fn is_idx(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    is_images_file(path) || (name.contains("labels") && name.contains("idx1"))
}

/// Reads the single images file among `files`, and the labels file next to it.
pub(crate) fn read(
    source: &DataSource<'_>,
    files: Vec<PathBuf>,
    expected_geometry: Option<&ImageGeometry>,
    findings: &mut ChannelFindings,
) -> Result<ImageStore, DataError> {
    let images_path = find_images_file(source, &files)?;
    let images_source = source.with_path(&images_path);
    let labels_path = find_labels_file(&images_source)?;
    let labels_source = source.with_path(&labels_path);

    let images = images_source.read(MAX_CHANNEL_BYTES)?;
    let (dimensions, pixels) =
        parse_idx(&images, &[MAGIC_GREY, MAGIC_COLOUR]).map_err(|m| images_source.malformed(m))?;
    let labels = labels_source.read(MAX_CHANNEL_BYTES)?;
    let (label_dimensions, labels) =
        parse_idx(&labels, &[MAGIC_LABELS]).map_err(|m| labels_source.malformed(m))?;
    if label_dimensions[0] != dimensions[0] {
        return Err(labels_source.malformed(format!(
            "contains {} labels, expected {}, one per image of `{}`",
            label_dimensions[0],
            dimensions[0],
            images_path.display()
        )));
    }

    let channels = dimensions.get(3).copied().unwrap_or(1);
    let shape = ImageShape::new(dimensions[1], dimensions[2], channels)
        .and_then(|shape| check_shape(shape, expected_geometry).map(|()| shape))
        .map_err(|m| images_source.malformed(m))?;

    // Count both the images file and the labels file.
    findings.count_used_file();
    findings.count_used_file();

    let mut store =
        ImageStore { white_level: Some(255.0), ..ImageStore::new(shape, expected_geometry) };
    for (index, (image, label)) in pixels.chunks_exact(shape.value_count()).zip(labels).enumerate()
    {
        store.pixels.extend_bytes(&to_planar(image, channels));
        let class = store.labels.get_or_insert(&label.to_string());
        let class = class.map_err(|m| labels_source.malformed(format!("image {index}: {m}")))?;
        store.classes.push(class);
    }
    Ok(store)
}

/// Splits an idx file into its dimensions and content, checking the untrusted header against the
/// file's length.
fn parse_idx<'a>(file: &'a [u8], magics: &[u32]) -> Result<(Vec<usize>, &'a [u8]), String> {
    let read_word = |index: usize| -> Option<u32> {
        let bytes = file.get(4 * index..4 * index + 4)?;
        Some(u32::from_be_bytes(bytes.try_into().ok()?))
    };
    let truncated_header = || format!("has {} bytes, too few for an idx header", file.len());

    let magic = read_word(0).ok_or_else(truncated_header)?;
    if !magics.contains(&magic) {
        let expected: Vec<String> = magics.iter().map(|m| format!("{m:#06x}")).collect();
        return Err(format!("begins with {magic:#010x}, expected {}", expected.join(" or ")));
    }

    // The magic's lowest byte is the number of dimensions.
    let dimension_count = (magic & 0xff) as usize;
    let dimensions: Vec<usize> = (1..=dimension_count)
        .map(|index| read_word(index).map(|d| d as usize))
        .collect::<Option<_>>()
        .ok_or_else(truncated_header)?;

    let content = &file[4 * (dimension_count + 1)..];
    let declared_bytes = dimensions.iter().try_fold(1usize, |product, &d| product.checked_mul(d));
    let shape_text = dimensions.iter().map(ToString::to_string).collect::<Vec<_>>().join("x");
    match declared_bytes {
        Some(declared_bytes) if declared_bytes == content.len() => Ok((dimensions, content)),
        Some(declared_bytes) => Err(format!(
            "the header declares {shape_text} = {declared_bytes} bytes, found {}: is the file cut off?",
            content.len()
        )),
        None => Err(format!("the header declares {shape_text} bytes, found {}", content.len())),
    }
}

/// Returns the images file. Fails unless there is exactly one.
fn find_images_file(source: &DataSource<'_>, files: &[PathBuf]) -> Result<PathBuf, DataError> {
    let mut image_files = files.iter().filter(|path| is_images_file(path));
    match (image_files.next(), image_files.next()) {
        (Some(only_file), None) => Ok(only_file.clone()),
        (Some(first), Some(second)) => Err(source.malformed(format!(
            "contains several idx image files (`{}`, `{}`): specify one of them in the channel's uri",
            source.relative_name(first),
            source.relative_name(second)
        ))),
        _ => {
            Err(source
                .malformed("contains no idx image file, such as `train-images-idx3-ubyte.gz`"))
        }
    }
}

/// Finds the compressed or uncompressed labels file next to an images file.
fn find_labels_file(images: &DataSource<'_>) -> Result<PathBuf, DataError> {
    let name = images.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let labels_name =
        name.replace("images", "labels").replace("idx3", "idx1").replace("idx4", "idx1");
    let uncompressed_name = labels_name.strip_suffix(".gz").unwrap_or(&labels_name).to_owned();
    let candidates = [labels_name, uncompressed_name.clone(), format!("{uncompressed_name}.gz")];

    let paths = candidates.iter().filter(|c| **c != name).map(|c| images.path.with_file_name(c));
    let mut paths = paths.filter(|path| path.is_file());
    paths.next().ok_or_else(|| {
        images.malformed(format!(
            "expected its labels next to it, in `{uncompressed_name}` or `{uncompressed_name}.gz`"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dataset::Dataset;
    use crate::testing::{TestFolder, gzip};

    fn idx_file(magic: u32, dimensions: &[u32], content: &[u8]) -> Vec<u8> {
        let words = std::iter::once(&magic).chain(dimensions);
        words.flat_map(|w| w.to_be_bytes()).chain(content.iter().copied()).collect()
    }

    #[test]
    fn dataset_opens_by_folder_or_file_with_or_without_compression() {
        let images = idx_file(MAGIC_GREY, &[3, 2, 1], &[0, 255, 1, 2, 3, 4]);
        let folder = TestFolder::with_files(&[
            ("train-images-idx3-ubyte.gz", &gzip(images)),
            ("train-labels-idx1-ubyte", &idx_file(MAGIC_LABELS, &[3], &[10, 9, 10])),
            ("t10k-images-idx3-ubyte", &idx_file(MAGIC_GREY, &[1, 2, 1], &[7, 8])),
            ("t10k-labels-idx1-ubyte.gz", &gzip(idx_file(MAGIC_LABELS, &[1], &[9]))),
        ]);

        let train = folder.open_image_dataset("", "train", None).expect("reads");
        assert_eq!((train.len(), train.geometry().labels.join(" ")), (3, "9 10".into()));
        let opened_by_name =
            folder.open_image_dataset("train-images-idx3-ubyte.gz", "x", None).expect("reads");
        assert_eq!(opened_by_name.digest(), train.digest());

        let open_validation =
            || folder.open_image_dataset("", "validation", Some(train.geometry()));
        let validation_set = open_validation().expect("fits");
        assert_eq!(validation_set.geometry(), train.geometry());
        assert_ne!(validation_set.digest(), train.digest());

        folder.write("t10k-labels-idx1-ubyte.gz", gzip(idx_file(MAGIC_LABELS, &[1], &[4])));
        let error = open_validation().expect_err("unseen");
        assert!(error.contains("image 0: label `4` is not among the 2"), "{error}");
        folder.write("t10k-images-idx3-ubyte", idx_file(MAGIC_GREY, &[1, 1, 2], &[7, 8]));
        let error = open_validation().expect_err("shape");
        assert!(error.contains("images of 1x2x1") && error.contains("expected 2x1x1"), "{error}");
    }

    #[test]
    fn a_compressed_file_is_skipped_only_if_it_is_a_copy() {
        let images = |pixel: u8| idx_file(MAGIC_GREY, &[1, 1, 1], &[pixel]);
        let folder = TestFolder::with_files(&[
            ("images-idx3-ubyte", &images(1)),
            ("images-idx3-ubyte.gz", &gzip(images(1))),
            ("labels-idx1-ubyte", &idx_file(MAGIC_LABELS, &[1], &[0])),
        ]);
        assert_eq!(folder.open_image_dataset("", "train", None).expect("reads").len(), 1);

        folder.write("images-idx3-ubyte.gz", gzip(images(2)));
        let error = folder.open_image_dataset("", "train", None).expect_err("they differ");
        assert!(error.contains("both `images-idx3-ubyte` and `images-idx3-ubyte.gz`"), "{error}");
    }

    #[test]
    fn invalid_headers_are_rejected() {
        let folder = TestFolder::with_files(&[(
            "labels-idx1-ubyte",
            &idx_file(MAGIC_LABELS, &[2], &[0, 1]),
        )]);
        let oversized_file = idx_file(MAGIC_GREY, &[u32::MAX, u32::MAX, u32::MAX], &[0; 8]);
        let zero_height_file = idx_file(MAGIC_GREY, &[2, 0, 4], &[]);
        for (content, message) in [
            (idx_file(MAGIC_GREY, &[2, 2, 2], &[0; 7]), "declares 2x2x2 = 8 bytes, found 7"),
            (idx_file(MAGIC_GREY, &[2, 2, 2], &[0; 9]), "declares 2x2x2 = 8 bytes, found 9"),
            (oversized_file, "declares 4294967295x4294967295x4294967295 bytes, found 8"),
            (zero_height_file, "images of 0x4x1 values"),
            (idx_file(MAGIC_GREY, &[1, 2, 2], &[0; 4]), "contains 2 labels, expected 1"),
            (idx_file(0x0d03, &[2, 2, 2], &[0; 8]), "begins with 0x00000d03, expected 0x0803"),
            (vec![0, 0, 8], "has 3 bytes, too few"),
            (idx_file(MAGIC_GREY, &[2, 2], &[]), "too few for an idx header"),
            (vec![], "has 0 bytes, too few"),
        ] {
            folder.write("images-idx3-ubyte", content);
            let error = folder.open_image_dataset("", "train", None).expect_err(message);
            assert!(error.contains(message), "found `{error}`, expected `{message}`");
        }

        std::fs::remove_file(folder.path("labels-idx1-ubyte")).expect("removes");
        let error =
            folder.open_image_dataset("images-idx3-ubyte", "train", None).expect_err("no labels");
        assert!(error.contains("`labels-idx1-ubyte` or `labels-idx1-ubyte.gz`"), "{error}");
    }
}
