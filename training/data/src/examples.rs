//! Tests for the datasets in `examples/`.

use std::path::{Path, PathBuf};

use api_job::JobSpec;

use crate::dataset::Dataset;
use crate::{Channel, ImageDataset, ImageGeometry, ImageOptions, open_images};

fn example_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples").join(path)
}

fn open_dataset(
    channel: &str,
    path: &Path,
    expected_geometry: Option<&ImageGeometry>,
) -> ImageDataset {
    open_images(&Channel::new(channel, path), expected_geometry, ImageOptions::default())
        .expect("opens")
}

fn first_image(dataset: &ImageDataset) -> Vec<f32> {
    let batch = dataset.microbatch(&[0], None).expect("not empty");
    batch.input.features().into_data().iter().collect()
}

#[test]
fn digits_dataset_is_unchanged() {
    let train = open_dataset("train", &example_path("digits/train.csv.gz"), None);
    let geometry = train.geometry().clone();
    let validation =
        open_dataset("validation", &example_path("digits/validation.csv.gz"), Some(&geometry));

    assert_eq!((train.len(), validation.len()), (1442, 355));
    assert_eq!(
        (geometry.to_string(), geometry.labels.concat()),
        ("8x8x1".into(), "0123456789".into())
    );
    assert_eq!(geometry.white_level, 16.0);
    assert_eq!(train.digest(), TRAIN_DIGEST);

    // The sample is the first validation image, as a request.
    let text = std::fs::read_to_string(example_path("digits/sample.json")).expect("reads");
    let sample: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    let pixels: Vec<f32> = serde_json::from_value(sample["pixels"].clone()).expect("numbers");
    assert_eq!(geometry.preprocess_pixels(&pixels).expect("64 pixels"), first_image(&validation));
}

/// Changing this digest changes the identity of every job that uses this data.
const TRAIN_DIGEST: &str = "810d143d4661389c1ba1f390199633e65378ed727dcd098e8f38925ce9c2ab48";

#[test]
#[ignore = "needs Debian's package dataset-fashion-mnist"]
fn fashion_mnist_opens_as_packaged() {
    let spec = JobSpec::load(&example_path("fashion-mnist/job.toml"), &[]).expect("parses");
    let path = |channel: &str| PathBuf::from(spec.channels[channel].uri.replace("file://", ""));
    let train = open_dataset("train", &path("train"), None);
    let geometry = train.geometry().clone();
    let validation = open_dataset("validation", &path("validation"), Some(&geometry));

    assert_eq!((train.len(), validation.len()), (60_000, 10_000));
    assert_eq!(geometry.to_string(), "28x28x1");

    // The dataset's known mean and standard deviation are 0.2860 and 0.3530, as fractions of 255.
    let is_close = |actual: f32, expected: f32| (actual / 255.0 - expected).abs() < 1e-4;
    assert!(is_close(geometry.mean, 0.2860) && is_close(geometry.std, 0.3530), "{geometry:?}");

    // The channel name selects the split within the folder.
    let folder = path("train").parent().expect("a folder").to_owned();
    assert_eq!(open_dataset("train", &folder, None).digest(), train.digest());
    assert_eq!(open_dataset("validation", &folder, Some(&geometry)).digest(), validation.digest());
}
