//! The idx format of MNIST and its relatives (<http://yann.lecun.com/exdb/mnist/>): a big-endian
//! header of magic number and dimensions, then bytes. Images and labels are two files.

use std::path::{Path, PathBuf};

use crate::error::DataError;
use crate::files::limits::CHANNEL_BYTES_MAX;
use crate::files::source::Source;
use crate::findings::Findings;
use crate::images::geometry::{ImageGeometry, Shape, planar};
use crate::images::store::{ImageStore, check_shape};

/// Unsigned bytes in three dimensions: images, rows, columns.
const MAGIC_GREY: u32 = 0x0803;
/// Unsigned bytes in four dimensions: images, rows, columns, channels.
const MAGIC_COLOUR: u32 = 0x0804;
/// Unsigned bytes in one dimension: labels.
const MAGIC_LABELS: u32 = 0x0801;

/// Whether the name is that of an images file: `train-images-idx3-ubyte.gz`,
/// `t10k-images.idx3-ubyte` and the like.
pub(crate) fn is_images_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.contains("images") && (name.contains("idx3") || name.contains("idx4"))
}

/// Whether a file is one of the format, images or labels.
pub(crate) fn is_idx(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    is_images_file(path) || (name.contains("labels") && name.contains("idx1"))
}

/// Reads the only images file among `files` and the labels file beside it.
pub(crate) fn read(
    source: &Source<'_>,
    files: Vec<PathBuf>,
    expect: Option<&ImageGeometry>,
    findings: &mut Findings,
) -> Result<ImageStore, DataError> {
    let images_path = find_images(source, &files)?;
    let images_source = source.at(&images_path);
    let labels_path = find_labels(&images_source)?;
    let labels_source = source.at(&labels_path);

    let images = images_source.read(CHANNEL_BYTES_MAX)?;
    let (dimensions, pixels) =
        body(&images, &[MAGIC_GREY, MAGIC_COLOUR]).map_err(|m| images_source.malformed(m))?;
    let labels = labels_source.read(CHANNEL_BYTES_MAX)?;
    let (label_count, labels) =
        body(&labels, &[MAGIC_LABELS]).map_err(|m| labels_source.malformed(m))?;
    if label_count[0] != dimensions[0] {
        return Err(labels_source.malformed(format!(
            "holds {} labels, expected {}, one per image of `{}`",
            label_count[0],
            dimensions[0],
            images_path.display()
        )));
    }

    let channels = dimensions.get(3).copied().unwrap_or(1);
    let shape = Shape::new(dimensions[1], dimensions[2], channels)
        .and_then(|shape| check_shape(shape, expect).map(|()| shape))
        .map_err(|m| images_source.malformed(m))?;
    findings.used_file();
    findings.used_file();
    let mut store = ImageStore { white: Some(255.0), ..ImageStore::new(shape, expect) };
    for (at, (image, label)) in pixels.chunks_exact(shape.values()).zip(labels).enumerate() {
        store.pixels.extend_bytes(&planar(image, channels));
        let class = store.labels.number(&label.to_string());
        let class = class.map_err(|m| labels_source.malformed(format!("image {at}: {m}")))?;
        store.classes.push(class);
    }
    Ok(store)
}

/// Dimensions and content of an idx file. The header is not trusted: it must fit the length of the
/// file.
fn body<'a>(file: &'a [u8], magics: &[u32]) -> Result<(Vec<usize>, &'a [u8]), String> {
    let word = |at: usize| -> Option<u32> {
        let bytes = file.get(4 * at..4 * at + 4)?;
        Some(u32::from_be_bytes(bytes.try_into().ok()?))
    };
    let ended = || format!("has {} bytes, too few for an idx header", file.len());
    let magic = word(0).ok_or_else(ended)?;
    if !magics.contains(&magic) {
        let expected: Vec<String> = magics.iter().map(|m| format!("{m:#06x}")).collect();
        return Err(format!("begins with {magic:#010x}, expected {}", expected.join(" or ")));
    }
    // The magic's lowest byte is the number of dimensions.
    let count = (magic & 0xff) as usize;
    let dimensions: Vec<usize> = (1..=count)
        .map(|at| word(at).map(|d| d as usize))
        .collect::<Option<_>>()
        .ok_or_else(ended)?;
    let content = &file[4 * (count + 1)..];
    let promised = dimensions.iter().try_fold(1usize, |product, &d| product.checked_mul(d));
    let shown = dimensions.iter().map(ToString::to_string).collect::<Vec<_>>().join("x");
    match promised {
        Some(promised) if promised == content.len() => Ok((dimensions, content)),
        Some(promised) => Err(format!(
            "the header promises {shown} = {promised} bytes, found {}: is the file cut off?",
            content.len()
        )),
        None => Err(format!("the header promises {shown} bytes, found {}", content.len())),
    }
}

/// The only images file.
fn find_images(source: &Source<'_>, files: &[PathBuf]) -> Result<PathBuf, DataError> {
    let mut found = files.iter().filter(|path| is_images_file(path));
    match (found.next(), found.next()) {
        (Some(only), None) => Ok(only.clone()),
        (Some(one), Some(other)) => Err(source.malformed(format!(
            "holds several idx files of images (`{}`, `{}`): name one of them in the channel's uri",
            source.name_of(one),
            source.name_of(other)
        ))),
        _ => {
            Err(source
                .malformed("holds no idx file of images, such as `train-images-idx3-ubyte.gz`"))
        }
    }
}

/// The labels file beside an images file, compressed or not.
fn find_labels(images: &Source<'_>) -> Result<PathBuf, DataError> {
    let name = images.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let labels = name.replace("images", "labels").replace("idx3", "idx1").replace("idx4", "idx1");
    let plain = labels.strip_suffix(".gz").unwrap_or(&labels).to_owned();
    let candidates = [labels, plain.clone(), format!("{plain}.gz")];
    let paths = candidates.iter().filter(|c| **c != name).map(|c| images.path.with_file_name(c));
    let mut paths = paths.filter(|path| path.is_file());
    paths.next().ok_or_else(|| {
        images.malformed(format!("expected its labels beside it, in `{plain}` or `{plain}.gz`"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dataset::Dataset;
    use crate::testing::{Folder, gzip};

    fn file(magic: u32, dimensions: &[u32], content: &[u8]) -> Vec<u8> {
        let words = std::iter::once(&magic).chain(dimensions);
        words.flat_map(|w| w.to_be_bytes()).chain(content.iter().copied()).collect()
    }

    #[test]
    fn folders_and_files_plain_and_compressed_give_the_same_set() {
        let images = file(MAGIC_GREY, &[3, 2, 1], &[0, 255, 1, 2, 3, 4]);
        let folder = Folder::of(&[
            ("train-images-idx3-ubyte.gz", &gzip(images)),
            ("train-labels-idx1-ubyte", &file(MAGIC_LABELS, &[3], &[10, 9, 10])),
            ("t10k-images-idx3-ubyte", &file(MAGIC_GREY, &[1, 2, 1], &[7, 8])),
            ("t10k-labels-idx1-ubyte.gz", &gzip(file(MAGIC_LABELS, &[1], &[9]))),
        ]);
        let train = folder.images("", "train", None).expect("reads");
        assert_eq!((train.len(), train.geometry().labels.join(" ")), (3, "9 10".into()));
        let named = folder.images("train-images-idx3-ubyte.gz", "x", None).expect("reads");
        assert_eq!(named.digest(), train.digest());
        let validation = || folder.images("", "validation", Some(train.geometry()));
        let found = validation().expect("fits");
        assert_eq!(found.geometry(), train.geometry());
        assert_ne!(found.digest(), train.digest());

        folder.write("t10k-labels-idx1-ubyte.gz", gzip(file(MAGIC_LABELS, &[1], &[4])));
        let error = validation().expect_err("unseen");
        assert!(error.contains("image 0: label `4` is not among the 2"), "{error}");
        folder.write("t10k-images-idx3-ubyte", file(MAGIC_GREY, &[1, 1, 2], &[7, 8]));
        let error = validation().expect_err("shape");
        assert!(error.contains("images of 1x2x1") && error.contains("expected 2x1x1"), "{error}");
    }

    #[test]
    fn wrong_headers_are_refused() {
        let folder = Folder::of(&[("labels-idx1-ubyte", &file(MAGIC_LABELS, &[2], &[0, 1]))]);
        let huge = file(MAGIC_GREY, &[u32::MAX, u32::MAX, u32::MAX], &[0; 8]);
        let zero = file(MAGIC_GREY, &[2, 0, 4], &[]);
        for (content, message) in [
            (file(MAGIC_GREY, &[2, 2, 2], &[0; 7]), "promises 2x2x2 = 8 bytes, found 7"),
            (file(MAGIC_GREY, &[2, 2, 2], &[0; 9]), "promises 2x2x2 = 8 bytes, found 9"),
            (huge, "promises 4294967295x4294967295x4294967295 bytes, found 8"),
            (zero, "images of 0x4x1 values"),
            (file(MAGIC_GREY, &[1, 2, 2], &[0; 4]), "holds 2 labels, expected 1"),
            (file(0x0d03, &[2, 2, 2], &[0; 8]), "begins with 0x00000d03, expected 0x0803"),
            (vec![0, 0, 8], "has 3 bytes, too few"),
            (file(MAGIC_GREY, &[2, 2], &[]), "too few for an idx header"),
            (vec![], "has 0 bytes, too few"),
        ] {
            folder.write("images-idx3-ubyte", content);
            let error = folder.images("", "train", None).expect_err(message);
            assert!(error.contains(message), "found `{error}`, expected `{message}`");
        }
        std::fs::remove_file(folder.path("labels-idx1-ubyte")).expect("removes");
        let error = folder.images("images-idx3-ubyte", "train", None).expect_err("no labels");
        assert!(error.contains("`labels-idx1-ubyte` or `labels-idx1-ubyte.gz`"), "{error}");
    }
}
