//! Many encoded pictures as one data set: a folder per class, or the cells of a table.
//!
//! Size, colour and background are chosen once for all pictures, from the properties of all of
//! them, and are reported. So nothing depends on which picture comes first.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::Read;
use std::path::{Component, Path, PathBuf};

use rayon::prelude::*;

use crate::error::DataError;
use crate::files::limits::{CHANNEL_BYTES_MAX, MIXED_SIDE_MAX, PICTURE_FILE_BYTES_MAX};
use crate::files::source::{Source, has_extension, message_of};
use crate::files::walk::is_hidden;
use crate::findings::Findings;
use crate::images::geometry::{ImageGeometry, Shape};
use crate::images::picture::{Form, Traits, Visible, decode, values};
use crate::images::pixels::PixelBuffer;
use crate::images::store::ImageStore;

/// Pictures that are decoded in parallel and then appended in order. This bounds how many are in
/// memory twice.
const CHUNK: usize = 256;
const SCALE_THEM: &str = "set hyperparameters.image_size to scale them";
/// File extensions of pictures that are read.
const READ: [&str; 11] =
    ["png", "jpg", "jpeg", "jpe", "jfif", "webp", "gif", "bmp", "dib", "tif", "tiff"];
/// File extensions of pictures that are not supported.
const UNREAD: [&str; 15] = [
    "heic", "heif", "avif", "jxl", "jp2", "svg", "ico", "tga", "psd", "dcm", "cr2", "nef", "arw",
    "dng", "exr",
];
/// Visible parts brighter than this are hard to see on white, darker ones on black.
const BRIGHT: f64 = 192.0;
const DARK: f64 = 64.0;

/// One picture of a set.
pub(crate) struct Picture {
    pub(crate) label: String,
    /// Its name in messages: a path below the channel, or a row of a table.
    pub(crate) name: String,
    pub(crate) content: Content,
}

/// Where the encoded bytes are.
pub(crate) enum Content {
    File(PathBuf),
    Bytes(Vec<u8>),
}

impl Picture {
    /// Lists it in the findings as unusable.
    fn lost(&self, reason: &str, findings: &mut Findings) {
        match self.content {
            Content::File(_) => findings.unusable_file(reason, self.name.as_str()),
            Content::Bytes(_) => findings.unusable_sample(reason, self.name.as_str()),
        }
    }

    /// Calls `read` with the encoded bytes.
    fn with_bytes<T>(
        &self,
        source: &Source<'_>,
        read: impl FnOnce(&[u8]) -> Result<T, String>,
    ) -> Result<T, String> {
        match &self.content {
            Content::Bytes(bytes) => read(bytes),
            Content::File(path) => {
                let bytes = source.at(path).read(PICTURE_FILE_BYTES_MAX).map_err(message_of)?;
                read(&bytes)
            }
        }
    }
}

/// Whether a file is a picture, by its name or its content: web scrapers write names such as
/// `1.jpg?w=300`.
pub(crate) fn is_picture(path: &Path) -> bool {
    if has_extension(path, &READ) || has_extension(path, &UNREAD) {
        return true;
    }
    let mut begin = Vec::new();
    let read = |file| Read::read_to_end(&mut Read::take(file, 64), &mut begin);
    // A text may begin like a picture (`BM`), but holds no zero byte.
    std::fs::File::open(path).and_then(read).is_ok()
        && image::guess_format(&begin).is_ok()
        && begin.contains(&0)
}

/// Whether the pictures among `files` lie in folders of several classes.
pub(crate) fn have_classes(top: &Path, files: &[PathBuf]) -> bool {
    let pictures: Vec<PathBuf> = files.iter().filter(|path| is_picture(path)).cloned().collect();
    let root = class_root(top, &pictures);
    let classes: BTreeSet<_> = pictures.iter().filter_map(|path| class_of(&root, path)).collect();
    classes.len() > 1
}

/// The folder below the root that a picture lies in.
fn class_of<'a>(root: &Path, path: &'a Path) -> Option<&'a OsStr> {
    let mut below = path.strip_prefix(root).ok()?.components();
    below.next().filter(|_| below.next().is_some()).map(Component::as_os_str)
}

/// The pictures in `files`. Their class is the first folder level at which their paths differ.
pub(crate) fn of_folders(
    source: &Source<'_>,
    files: Vec<PathBuf>,
    findings: &mut Findings,
) -> Result<Vec<Picture>, DataError> {
    if files.iter().all(|path| path.parent() == Some(source.path)) {
        return Err(source.malformed(
            "holds pictures but no class folders: expected one folder of pictures per class",
        ));
    }
    let root = class_root(source.path, &files);
    if root != source.path {
        findings.note(format!("the classes are the folders of `{}`", source.name_of(&root)));
    }
    let mut pictures = Vec::with_capacity(files.len());
    let mut labels = BTreeSet::new();
    for path in files {
        let name = source.name_of(&path);
        if has_extension(&path, &UNREAD) {
            // Of a camera's raw file, only the thumbnail may be read.
            findings.unusable_file(
                "this kind of picture is not supported: save it as PNG or JPEG",
                name,
            );
            continue;
        }
        match class_of(&root, &path).map(OsStr::to_str) {
            Some(Some(label)) => {
                let label = label.to_owned();
                labels.insert(label.clone());
                pictures.push(Picture { label, name, content: Content::File(path) });
            }
            Some(None) => findings.unusable_file("the name of its class folder is not UTF-8", name),
            None => findings.unusable_file("is not in a class folder", name),
        }
    }
    for folder in source.at(&root).entries()? {
        let name = folder.file_name().unwrap_or_default().to_string_lossy();
        let is_known = labels.is_empty() || labels.contains(&*name);
        if !is_known && folder.is_dir() && !is_hidden(&folder) {
            findings.unusable_file("a class without pictures", source.name_of(&folder));
        }
    }
    Ok(pictures)
}

/// The folder with the class folders. Folders that hold nothing but one folder are skipped.
fn class_root(top: &Path, files: &[PathBuf]) -> PathBuf {
    let mut root = top.to_owned();
    loop {
        let mut folders = files.iter().map(|path| {
            let mut below = path.strip_prefix(&root).ok()?.components();
            let first = below.next()?;
            // A folder, and another one below it.
            below.next().and(below.next()).map(|_| first)
        });
        let Some(Some(first)) = folders.next() else { return root };
        if !folders.all(|folder| folder == Some(first)) {
            return root;
        }
        let next = root.join(first);
        drop(folders);
        root = next;
    }
}

/// Whether pictures that are held encoded stay within the bound of a channel.
pub(crate) fn check_room(pictures: &[Picture]) -> Result<(), String> {
    let bytes = |picture: &Picture| match &picture.content {
        Content::Bytes(bytes) => bytes.len() as u64,
        Content::File(_) => 0,
    };
    match pictures.iter().map(bytes).sum::<u64>() > CHANNEL_BYTES_MAX {
        true => Err(format!("its pictures have more than {CHANNEL_BYTES_MAX} bytes")),
        false => Ok(()),
    }
}

/// Decodes a set; `side` is the longest side wanted, 0: as the pictures are.
pub(crate) fn read(
    source: &Source<'_>,
    mut pictures: Vec<Picture>,
    expect: Option<&ImageGeometry>,
    side: usize,
    findings: &mut Findings,
) -> Result<ImageStore, DataError> {
    let traits: Vec<Result<Traits, String>> =
        pictures.par_iter().map(|picture| picture.with_bytes(source, Traits::of)).collect();
    let mut survey = Survey::default();
    let mut traits = traits.into_iter();
    pictures.retain(|picture| match traits.next() {
        Some(Ok(traits)) => {
            survey.add(&traits);
            true
        }
        Some(Err(reason)) => {
            picture.lost(&reason, findings);
            false
        }
        None => false,
    });
    if pictures.is_empty() {
        // The first reason helps more than a message that nothing is left.
        findings.check(source, 0, false)?;
        return Err(source.malformed("holds no picture: expected one folder of pictures per class"));
    }
    let form = match expect {
        Some(geometry) => Form { shape: geometry.into(), ground: geometry.ground },
        None => survey.decide(side).map_err(|m| source.malformed(m))?,
    };
    survey.report(form, findings);

    let mut store = ImageStore::new(form.shape, expect);
    store.white = Some(255.0);
    store.ground = survey.shows_ground().then_some(form.ground);
    let too_large = |m: String| source.malformed(format!("{m}: {SCALE_THEM}"));
    // The check of the last chunk, before gigabytes are decoded. Pictures of unknown classes take no room.
    let before_last = pictures.iter().take((pictures.len() - 1) / CHUNK * CHUNK);
    let ahead = before_last.filter(|it| expect.is_none() || store.labels.number(&it.label).is_ok());
    let ahead = ahead.count();
    store.check_room(ahead).map_err(too_large)?;
    for chunk in pictures.chunks(CHUNK) {
        store.check_room(0).map_err(too_large)?;
        let decoded: Vec<Result<PixelBuffer, String>> = chunk
            .par_iter()
            .map(|picture| {
                picture
                    .with_bytes(source, |bytes| decode(bytes).and_then(|it| values(it, form)))
                    .map(|pixels| pixels.planar(form.shape.channels))
            })
            .collect();
        for (pixels, picture) in decoded.into_iter().zip(chunk) {
            let class =
                pixels.and_then(|pixels| Ok((store.labels.number(&picture.label)?, pixels)));
            match class {
                Ok((class, pixels)) => {
                    store.classes.push(class);
                    store.pixels.append(pixels);
                    if matches!(picture.content, Content::File(_)) {
                        findings.used_file();
                    }
                }
                Err(reason) => picture.lost(&reason, findings),
            }
        }
    }
    Ok(store)
}

/// Properties of all pictures.
#[derive(Clone, Debug, Default)]
struct Survey {
    count: u64,
    in_colour: u64,
    sizes: BTreeSet<(u32, u32)>,
    /// The largest width and the largest height.
    largest: (u32, u32),
    transparent: u64,
    /// How many of these have visible parts that are nearly white, or nearly black.
    bright: u64,
    dark: u64,
}

impl Survey {
    fn add(&mut self, traits: &Traits) {
        self.count += 1;
        self.in_colour += u64::from(traits.has_colour);
        self.sizes.insert((traits.width, traits.height));
        self.largest.0 = self.largest.0.max(traits.width);
        self.largest.1 = self.largest.1.max(traits.height);
        if let Some(Visible { weight, brightness }) = traits.transparency {
            self.transparent += 1;
            self.bright += u64::from(brightness > BRIGHT * weight);
            self.dark += u64::from(brightness < DARK * weight);
        }
    }

    /// Whether the background can be seen behind or beside a picture.
    fn shows_ground(&self) -> bool {
        self.transparent > 0 || self.sizes.len() > 1
    }

    /// Colour where any picture has it. The size that all have or, where they differ, the largest
    /// height and width, scaled down to [`MIXED_SIDE_MAX`]; `side` sets another longest side. A
    /// background on which the visible parts of all transparent pictures can be seen.
    fn decide(&self, side: usize) -> Result<Form, String> {
        let (width, height) = (self.largest.0 as usize, self.largest.1 as usize);
        let longest = width.max(height).max(1);
        let wanted = match side {
            0 if self.sizes.len() == 1 => longest,
            0 => longest.min(MIXED_SIDE_MAX),
            side => side,
        };
        let scaled = |own: usize| (own * wanted + longest / 2) / longest;
        let channels = if self.in_colour > 0 { 3 } else { 1 };
        let shape = Shape::new(scaled(height).max(1), scaled(width).max(1), channels)
            .map_err(|m| format!("{m}: {SCALE_THEM}"))?;
        let ground = match (self.bright, self.dark) {
            (0, _) => 255,
            (_, 0) => 0,
            _ => 128,
        };
        Ok(Form { shape, ground })
    }

    /// Reports what the chosen form changes.
    fn report(&self, Form { shape, ground }: Form, findings: &mut Findings) {
        let ground = match ground {
            0 => "black",
            255 => "white",
            _ => "grey",
        };
        let Shape { height, width, channels } = shape;
        let own = (width as u32, height as u32);
        if let (Some(first), Some(last)) = (self.sizes.first(), self.sizes.last())
            && (self.sizes.len() > 1 || *first != own)
        {
            let sizes = match self.sizes.len() {
                1 => format!("{}x{}", first.0, first.1),
                count => {
                    format!("{count} sizes from {}x{} to {}x{}", first.0, first.1, last.0, last.1)
                }
            };
            findings.note(format!(
                "pictures of {sizes} pixels (width x height) are scaled to fit {width}x{height} and \
                 padded with {ground}"
            ));
        }
        let (all, in_colour) = (self.count, self.in_colour);
        match channels {
            3 if (1..all).contains(&in_colour) => {
                findings.note(format!(
                    "{in_colour} of {all} pictures are in colour: all are read in colour"
                ));
            }
            1 if in_colour > 0 => {
                findings.note(format!("{in_colour} pictures in colour are read as grey"));
            }
            _ => {}
        }
        if self.transparent > 0 {
            let count = self.transparent;
            findings.note(format!("transparent parts of {count} pictures are shown on {ground}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use image::{DynamicImage, GrayAlphaImage, GrayImage, ImageFormat, RgbImage};

    use super::*;
    use crate::dataset::Dataset;
    use crate::testing::Folder;
    use crate::{Channel, ImageDataset, ImageOptions, open_images};

    fn png(picture: impl Into<DynamicImage>) -> Vec<u8> {
        let mut bytes = std::io::Cursor::new(Vec::new());
        picture.into().write_to(&mut bytes, ImageFormat::Png).expect("encodes");
        bytes.into_inner()
    }

    /// A small grey picture.
    fn grey(value: u8) -> Vec<u8> {
        png(GrayImage::from_pixel(2, 2, image::Luma([value])))
    }

    fn names(set: &ImageDataset) -> Vec<&str> {
        set.report().left_out.iter().flat_map(|l| &l.names).map(String::as_str).collect()
    }

    #[test]
    fn classes_are_folders_at_any_depth_and_other_files_are_named() {
        let folder = Folder::of(&[
            ("images/cat/2023/a.png", &grey(1)),
            ("images/cat/b.png", &grey(2)),
            ("images/dog/c.JPG", &grey(3)),
            ("images/metadata.csv", b"file_name,label\n"),
            ("images/cat/.DS_Store", b"x"),
            ("__MACOSX/._a.png", b"x"),
            ("images/.ipynb_checkpoints/a.png", b"x"),
        ]);
        let set = folder.images("", "train", None).expect("reads");
        assert_eq!((set.len(), set.geometry().labels.join(" ")), (3, "cat dog".into()));
        let left_out = ["__MACOSX", "images/.ipynb_checkpoints", "images/cat/.DS_Store"];
        assert_eq!(names(&set), [&left_out[..], &["images/metadata.csv"]].concat());
        assert_eq!(set.report().notes, ["the classes are the folders of `images`"]);

        // Parts of a data set beside one another.
        let (cat, dog) = (grey(1), grey(9));
        let files = ["train/cat/1.png", "val/cat/1.png"].map(|name| (name, cat.as_slice()));
        let folder = Folder::of(&[files[0], ("train/dog/1.png", &dog), files[1]]);
        let set = folder.images("", "train", None).expect("reads");
        assert_eq!((set.len(), names(&set)), (2, vec!["val/cat/1.png"]));
    }

    #[test]
    fn size_and_colour_do_not_depend_on_which_picture_comes_first() {
        let red = RgbImage::from_pixel(4, 2, image::Rgb([200, 0, 0]));
        let folder = Folder::of(&[("cat/1.png", &grey(10)), ("dog/1.png", &png(red))]);
        let set = folder.images("", "train", None).expect("reads");
        assert_eq!(set.geometry().to_string(), "2x4x3");
        let notes = set.report().notes.join("; ");
        assert!(
            notes.contains("2 sizes from 2x2 to 4x2") && notes.contains("1 of 2 pictures"),
            "{notes}"
        );
        // Twice as wide: nothing is stretched, the rest is white.
        let geometry = ImageGeometry { mean: 0.0, std: 1.0, channels: 1, ..set.geometry().clone() };
        let row = [255.0, 10.0, 10.0, 255.0];
        assert_eq!(geometry.input_of_picture(&grey(10)).expect("fits"), [row, row].concat());

        let (path, options) = (folder.path(""), ImageOptions { size: 2, ..Default::default() });
        let set = open_images(&Channel::new("train", &path), None, options).expect("reads");
        assert_eq!(set.geometry().to_string(), "1x2x3");
        let narrower = ImageGeometry { labels: vec!["cat".into()], ..set.geometry().clone() };
        let error = folder.images("", "train", Some(&narrower)).expect_err("unknown label");
        assert!(error.contains("dog/1.png") && error.contains("label `dog`"), "{error}");
    }

    #[test]
    fn too_many_pixels_are_refused_with_advice() {
        let (names, picture) = (Vec::from_iter((0..1025).map(|it| format!("a/{it}.png"))), grey(1));
        let folder = Folder::of(&Vec::from_iter(names.iter().map(|it| (&it[..], &picture[..]))));
        let (path, options) = (folder.path(""), ImageOptions { size: 2048, ..Default::default() });
        let error = open_images(&Channel::new("train", &path), None, options).expect_err("4 GiB");
        let error = error.to_string();
        assert!(error.contains("4294967296 bytes") && error.contains(SCALE_THEM), "{error}");
    }

    #[test]
    fn transparent_pictures_get_a_background_that_shows_them() {
        for (glyph, ground, told) in [(0, 255.0, "on white"), (250, 0.0, "on black")] {
            let half = GrayAlphaImage::from_fn(2, 1, |x, _| image::LumaA([glyph, 255 * x as u8]));
            let whole = GrayAlphaImage::from_pixel(2, 1, image::LumaA([glyph, 255]));
            let folder = Folder::of(&[("a/1.png", &png(half)), ("b/1.png", &png(whole))]);
            let set = folder.images("", "train", None).expect("reads");
            assert_eq!(set.geometry().mean, (ground + 3.0 * f32::from(glyph)) / 4.0);
            assert!(set.report().notes.concat().contains(told), "{:?}", set.report());
        }
    }

    #[test]
    fn unusable_files_are_refused_by_name_unless_skipping_is_allowed() {
        let lfs = b"version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 1\n";
        for (name, content, message) in [
            ("cat/bad.png", &b""[..], "`cat/bad.png`: is empty"),
            ("cat/bad.jpg", b"<html>404", "is not a picture that can be read"),
            ("cat/bad.jpg", lfs, "is a Git LFS pointer"),
            ("cat/bad.heic", b"ftypheic", "this kind of picture is not supported: save it as PNG"),
            ("bad.png", b"x", "is not in a class folder"),
            ("cat/raw.nef", b"II*\0", "this kind of picture is not supported"),
            ("bird/notes.txt", b"x", "`bird`: a class without pictures"),
        ] {
            let folder = Folder::of(&[("cat/1.png", &grey(1)), ("dog/1.png", &grey(2))]);
            folder.write(name, content);
            let error = folder.images("", "train", None).expect_err(message);
            assert!(error.contains(message), "found `{error}`, expected `{message}`");
            let path = folder.path("");
            let channel = Channel { allow_skipped: true, ..Channel::new("train", &path) };
            let set = open_images(&channel, None, ImageOptions::default()).expect("allowed");
            assert_eq!((set.len(), set.report().left_out.is_empty()), (2, false));
        }
        let error = Folder::of(&[]).images("", "train", None).expect_err("empty");
        assert!(
            error.contains("holds no images: expected a folder of pictures per class"),
            "{error}"
        );
    }

    #[test]
    fn data_that_teach_nothing_are_warned_about() {
        let folder = Folder::of(&[("cat/1.png", &grey(7)), ("cat/2.png", &grey(7))]);
        let set = folder.images("", "train", None).expect("reads");
        let warnings = ["all images are of one class, `cat`", "all images are equal"];
        assert_eq!(set.report().warnings, warnings);
    }
}
