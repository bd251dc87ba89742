//! Streams the same images from every format, and compares them with the in-memory reader.

use std::collections::BTreeSet;
use std::io::Cursor;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use image::{ImageFormat, Rgb, RgbImage};
use parquet::data_type::{ByteArrayType, Int64Type};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use super::holdout::{ImageSelection, spread_evenly};
use super::record::ImageRecord;
use super::*;
use crate::rows::parquet_writing::{parquet_file, required_column};
use crate::testing::{CountedReads, TestFolder, gzip};
use crate::{Dataset, InMemoryFiles, open_listed_images};

type NamedFile = (String, Vec<u8>);

const IMAGE_COUNT: u8 = 30;

fn png(number: u8) -> Vec<u8> {
    let image = RgbImage::from_fn(3, 2, |x, y| Rgb([number, x as u8 * 50, y as u8 * 90]));
    let mut bytes = Cursor::new(Vec::new());
    image.write_to(&mut bytes, ImageFormat::Png).expect("in memory");
    bytes.into_inner()
}

fn class_of(number: u8) -> u8 {
    number / 10
}

fn class_folders() -> Vec<NamedFile> {
    let file = |number| (format!("{}/{number:02}.png", class_of(number)), png(number));
    (0..IMAGE_COUNT).map(file).collect()
}

fn tar_file(members: impl IntoIterator<Item = NamedFile>) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, content) in members {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        builder.append_data(&mut header, name, content.as_slice()).expect("in memory");
    }
    builder.into_inner().expect("in memory")
}

fn webdataset_shard(numbers: Range<u8>) -> Vec<u8> {
    tar_file(numbers.flat_map(|number| {
        let label = match number % 2 {
            0 => (format!("a.b/{number}.cls"), format!("\u{feff}{}\r\n", class_of(number))),
            _ => (format!("a.b/{number}.json"), format!("{{\"label\": {}}}", class_of(number))),
        };
        [
            (label.0, label.1.into_bytes()),
            (format!("a.b/._{number}.png"), b"macOS adds this".to_vec()),
            (format!("a.b/{number}.png"), png(number)),
        ]
    }))
}

/// Splits every third record in two, as if its ID were the magic number.
fn recordio_shard(numbers: Range<u8>) -> Vec<u8> {
    let mut file = Vec::new();
    let mut write_part = |flag: u32, content: &[u8]| {
        file.extend(recordio::MAGIC);
        file.extend((flag << 29 | content.len() as u32).to_le_bytes());
        file.extend(content);
        file.resize(file.len().next_multiple_of(4), 0);
    };

    for number in numbers {
        let label = f32::from(class_of(number)).to_le_bytes();
        let content = [&[0; 4][..], &label, &[0; 16], &png(number)].concat();
        if number % 3 == 0 {
            write_part(1, &content[..8]);
            write_part(3, &content[12..]);
        } else {
            write_part(0, &content);
        }
    }
    file
}

fn parquet_shard(numbers: Range<u8>) -> Vec<u8> {
    let columns = [
        required_column::<ByteArrayType>(numbers.clone().map(|it| png(it).into()).collect()),
        required_column::<Int64Type>(numbers.map(|it| class_of(it).into()).collect()),
    ];
    parquet_file("required binary image; required int64 label;", &columns, "{}")
}

fn two_shards(extension: &str, write: impl Fn(Range<u8>) -> Vec<u8>) -> Vec<NamedFile> {
    vec![
        (format!("part-9.{extension}"), write(0..13)),
        (format!("part-10.{extension}"), write(13..IMAGE_COUNT)),
    ]
}

fn open_with(
    files: Vec<NamedFile>,
    lists: Option<&Channel<'_>>,
    allow_skipped: bool,
) -> Result<ImageDataset, String> {
    let stream = InMemoryFiles::shared(files);
    let channel = Channel {
        stream: Some(&stream),
        allow_skipped,
        ..Channel::new("train", Path::new("data"))
    };
    open_listed_images(&channel, lists, None, ImageOptions::default()).map_err(|it| it.to_string())
}

fn open_stream(files: Vec<NamedFile>) -> ImageDataset {
    open_with(files, None, false).expect("valid")
}

/// Returns each sample's class and the bits of its values.
fn all_samples(dataset: &ImageDataset) -> Vec<(i64, Vec<u32>)> {
    if let Some(stream) = dataset.stream() {
        stream.hold_chunks(&Vec::from_iter(0..dataset.len().div_ceil(stream.chunk_samples())));
        stream.decode_ahead(&mut (0..dataset.len()));
    }
    read_samples(dataset)
}

/// Works like [`all_samples`], but does not announce the samples to the stream.
fn read_samples(dataset: &ImageDataset) -> Vec<(i64, Vec<u32>)> {
    let batch = dataset.microbatch(&Vec::from_iter(0..dataset.len()), None).expect("readable");
    let bits = Vec::from_iter(batch.input.features().into_data().iter::<f32>().map(f32::to_bits));
    let images = bits.chunks(dataset.geometry().feature_count()).map(<[u32]>::to_vec);
    batch.targets.into_data().iter::<i64>().zip(images).collect()
}

#[test]
fn every_format_gives_the_samples_of_the_in_memory_reader() {
    let folder = TestFolder::with_files(&[]);
    class_folders().iter().for_each(|(name, content)| drop(folder.write(name, content)));
    let in_memory = folder.open_image_dataset("", "train", None).expect("valid");

    let nested =
        class_folders().into_iter().map(|(name, png)| (format!("set/train/{name}?w=3"), png));
    let strays = ["set/val/0/x.png", "set/train/0/.x.png", "set/train/0/x.txt"];
    let concatenated = [webdataset_shard(0..7), webdataset_shard(7..IMAGE_COUNT)].concat();
    for files in [
        class_folders(),
        nested.chain(strays.map(|name| (name.to_owned(), png(99)))).collect(),
        two_shards("tar", webdataset_shard),
        two_shards("tar.gz", |numbers| gzip(webdataset_shard(numbers))),
        vec![("all.tar".to_owned(), concatenated)],
        two_shards("rec", recordio_shard),
        two_shards("parquet", parquet_shard),
    ] {
        let name = files[0].0.clone();
        let streamed = open_stream(files);
        assert_eq!(streamed.geometry(), in_memory.geometry(), "{name}");
        assert_eq!(streamed.report().class_samples, in_memory.report().class_samples, "{name}");
        assert_eq!(all_samples(&streamed), all_samples(&in_memory), "{name}");
    }
}

#[test]
fn chunks_span_shards_and_splits_are_disjoint() {
    let shard = recordio_shard(0..IMAGE_COUNT + 1).repeat(19);
    let dataset = open_stream((0..9).map(|it| (format!("{it}.rec"), shard.clone())).collect());
    assert_eq!(dataset.stream().map(|stream| stream.chunk_samples()), Some(2));

    let mut expected = all_samples(&dataset);
    let classes = (0..=IMAGE_COUNT).map(|number| i64::from(class_of(number))).cycle();
    assert!(expected.iter().zip(classes).all(|(sample, class)| sample.0 == class));

    let (train, validation) = dataset.split(0.25);
    let validation = all_samples(&validation.expect("a quarter"));
    assert_eq!(validation.len(), 1325);
    let mut combined = [all_samples(&train), validation].concat();
    combined.sort();
    expected.sort();
    assert!(combined == expected);
}

#[test]
fn held_out_images_that_are_read_in_order_share_their_requests() {
    let count = Arc::new(AtomicUsize::new(0));
    let files = InMemoryFiles::shared(two_shards("tar", webdataset_shard));
    let stream: Arc<dyn StreamedFiles> =
        Arc::new(CountedReads { files, count: Arc::clone(&count) });
    let channel = Channel { stream: Some(&stream), ..Channel::new("train", Path::new("data")) };
    let dataset = open_listed_images(&channel, None, None, ImageOptions::default()).expect("valid");
    let validation = dataset.split(0.25).1.expect("a quarter");
    let expected = all_samples(&validation);

    count.store(0, Ordering::Relaxed);
    validation.stream().expect("streamed").hold_range(0..validation.len());
    assert_eq!(read_samples(&validation), expected);
    assert_eq!(count.load(Ordering::Relaxed), 2, "one request per shard");
}

#[test]
fn held_out_images_and_the_others_cover_all_images() {
    for total in 1..40 {
        for count in 0..=total {
            let held_out: Arc<[u64]> = spread_evenly(count, total).collect();
            let rest = ImageSelection::AllExcept(Arc::clone(&held_out));
            let mut all = BTreeSet::from_iter((0..total - count).map(|it| rest.channel_image(it)));
            all.extend(held_out.iter());
            assert!(all.into_iter().eq(0..total));
        }
    }

    let alternating_classes = BTreeSet::from_iter(spread_evenly(100, 1000).map(|it| it % 10));
    assert_eq!(alternating_classes.len(), 10);
}

#[test]
fn lists_select_and_label_streamed_files() {
    let folder = TestFolder::with_files(&[("list", b"0\t5\t./2/21.png\r\n1\t4\t0/03.png\n")]);
    let path = folder.path("list");
    let lists = Channel::new("train_lst", &path);

    let dataset = open_with(class_folders(), Some(&lists), false).expect("valid");
    assert_eq!(dataset.geometry().labels, ["4", "5"]);
    assert_eq!(Vec::from_iter(all_samples(&dataset).iter().map(|it| it.0)), [1, 0]);

    let error = open_with(class_folders()[5..].to_vec(), Some(&lists), false).expect_err("missing");
    assert!(error.contains("line 2: the image channel has no file \"0/03.png\""), "{error}");
}

#[test]
fn bad_shards_are_named() {
    let tar = webdataset_shard(0..9);
    let member = |name: &str| (name.to_owned(), png(1));
    for (name, content, expected) in [
        ("a.tar", tar[..tar.len() - 1024].to_vec(), "`a.tar`: is cut off"),
        ("a.tar", tar[..2600].to_vec(), "`a.tar`: is cut off"),
        ("a.tar.gz", gzip(&tar)[..200].to_vec(), "`a.tar.gz`: is cut off"),
        ("a.tar", vec![b'x'; 2000], "`a.tar`: has an invalid tar header"),
        ("a.tar", [tar.clone(), vec![0; 2 << 20]].concat(), "`a.tar`: has a gap of zeros"),
        ("a.tar", vec![0; 10_240], "`a.tar`: holds no image"),
        ("a.tar", Vec::new(), "`a.tar`: is empty"),
        ("a.tar", tar_file([member("x.png")]), "a.tar sample \"x\": has no label"),
        ("a.tar", tar_file(["cat.1.png", "cat.2.png"].map(member)), "has several images"),
        ("a.rec", recordio_shard(0..9)[..16].to_vec(), "`a.rec`: is cut off in record 1"),
        ("a.rec", tar.clone(), "`a.rec`: there is no RecordIO record at byte 0"),
        ("a.parquet", parquet_shard(0..9)[..99].to_vec(), "`a.parquet`: cannot be read as Parquet"),
        ("train/a.png", png(0), "all images have the label \"train\""),
        ("a.csv", b"1,2".to_vec(), "has no images that can be streamed"),
    ] {
        let error = open_with(vec![(name.to_owned(), content)], None, false).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn unsupported_layouts_get_advice() {
    let labels =
        class_folders().into_iter().map(|(name, _)| (name.replace("png", "cls"), vec![b'1']));
    let unsorted = tar_file(class_folders().into_iter().chain(labels));
    let metadata = ("metadata.csv", b"file_name,label\na.png,cat\n".to_vec());

    for (files, expected) in [
        (vec![("a.tar", unsorted)], "such as \"0/00\", are not adjacent"),
        (vec![("a.tar", tar_file(class_folders()))], "unpack the archive"),
        (vec![("a.png", png(0)), metadata.clone()], "metadata.jsonl are not read"),
        (vec![("images/a.png", png(0)), metadata], "metadata.jsonl are not read"),
    ] {
        let files = files.into_iter().map(|(name, content)| (name.to_owned(), content));
        let error = open_with(files.collect(), None, false).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_gap_in_the_shard_numbers_gets_a_warning() {
    let shards = [8, 9, 11].map(|it| (format!("s-{it}.tar"), webdataset_shard(0..IMAGE_COUNT)));
    let dataset = open_stream(shards.into());
    assert_eq!(dataset.report().warnings, ["`s-11.tar` follows `s-9.tar`: is a shard missing?"]);
}

#[test]
fn a_damaged_file_fails_the_step_or_is_replaced() {
    let mut files = class_folders();
    files[4].1.truncate(40);

    let error = open_stream(files.clone()).microbatch(&[4], None).expect_err("damaged");
    assert!(error.to_string().contains("`0/04.png`: is damaged"), "{error}");

    let samples = all_samples(&open_with(files, None, true).expect("valid"));
    assert_eq!(samples[4], samples[5]);
}

#[test]
fn only_data_that_cannot_be_loaded_need_streaming() {
    let needs_streaming = |names: &[&str]| {
        let stream = InMemoryFiles::shared(names.iter().map(|name| (*name, png(0))));
        let channel = Channel::new("train", Path::new("data"));
        holds_only_image_archives(&channel, &stream)
    };

    assert!(needs_streaming(&["a.tar", "b.tar.gz", "README", "sizes.json"]));
    assert!(needs_streaming(&["train.rec", "train.idx", "train.lst"]));
    assert!(!needs_streaming(&["cats/a.png", "download.tar"]));
    assert!(!needs_streaming(&["train.csv", "download.tar"]));
    assert!(!needs_streaming(&["train.parquet"]));
}

#[test]
fn parsers_report_true_offsets_in_damaged_files() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let originals = [webdataset_shard(0..3), recordio_shard(0..5)];
    let mut checked_records = 0;
    for original in originals.iter().cycle().take(400) {
        let mut file = original.clone();
        file[rng.next_u32() as usize % original.len()] = rng.next_u32() as u8;
        file.truncate(rng.next_u32() as usize % (2 * original.len()));

        let check = &mut |_, record: Result<ImageRecord, String>| {
            if let Ok(ImageRecord { bytes, offset: Some(offset), .. }) = record {
                assert!(file[offset as usize..].starts_with(&bytes));
                checked_records += 1;
            }
            Ok(())
        };
        let results = [
            webdataset::read_records(file.as_slice(), check),
            recordio::read_records(file.as_slice(), check),
        ];
        assert!(results.iter().any(Result::is_err));
    }
    assert!(checked_records > 400);
}
