//! Reads the tables of a channel, in any supported format, as one data set. The same table gives
//! the same data however it was written and divided into files.

use std::io::Read;
use std::path::{Path, PathBuf};

use crate::error::DataError;
use crate::files::source::{Source, has_extension};
use crate::findings::Findings;
use crate::images::geometry::ImageGeometry;
use crate::images::store::ImageStore;
use crate::images::{pictures, table};
use crate::rows::Rows;
use crate::rows::{json_lines, parquet};

/// Whether a file is a table, by its name.
pub(crate) fn is_table(path: &Path) -> bool {
    has_extension(path, &["csv", "tsv", "tab", "jsonl", "ndjson", "parquet", "pq"])
}

/// The format of a table, found from its first bytes.
enum Kind {
    Text,
    JsonLines,
    Parquet,
}

impl Kind {
    fn of(file: &Source<'_>) -> Result<Self, DataError> {
        let mut begin = Vec::new();
        let read = file.reader()?.take(64).read_to_end(&mut begin);
        read.map_err(|e| file.unreadable(e))?;
        let text = begin.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&begin).trim_ascii_start();
        match text {
            [b'P', b'A', b'R', b'1', ..] => Ok(Self::Parquet),
            [b'{', ..] => Ok(Self::JsonLines),
            [b'[', ..] => Err(file.malformed(
                "is one JSON list: write an object per line (pandas: `to_json(PATH, \
                 orient=\"records\", lines=True)`)",
            )),
            _ => Ok(Self::Text),
        }
    }
}

/// Reads all tables; `side` is for pictures in them, see `pictures`.
pub(crate) fn read(
    source: &Source<'_>,
    mut files: Vec<PathBuf>,
    expect: Option<&ImageGeometry>,
    side: usize,
    findings: &mut Findings,
) -> Result<ImageStore, DataError> {
    files.sort_by_cached_key(|path| natural_key(&path.to_string_lossy()));
    let (mut rows, mut encoded) = (Rows::new(expect), Vec::new());
    for path in &files {
        let file = source.at(path);
        match Kind::of(&file)? {
            Kind::Text => table::read(&file, &mut rows, findings)?,
            Kind::JsonLines => json_lines::read(&file, &mut rows, findings)?,
            Kind::Parquet => parquet::read(&file, &mut rows, &mut encoded, findings)?,
        }
        pictures::check_room(&encoded).map_err(|m| file.malformed(m))?;
    }
    let Some(store) = rows.finish(findings) else {
        return match encoded.is_empty() {
            true => Err(source.malformed("holds no image")),
            false => pictures::read(source, encoded, expect, side, findings),
        };
    };
    if !encoded.is_empty() {
        return Err(
            source.malformed("has tables of pixels and tables of pictures: use one kind only")
        );
    }
    let has_header = store.columns.as_ref().is_none_or(|columns| columns.names.is_some());
    if !has_header && store.labels.count_rows(&store.classes) {
        return Err(source.malformed(
            "the first column holds row numbers, not classes: write the table without its index, or \
             with a header that names the column `label`",
        ));
    }
    Ok(store)
}

/// Sorts `part-9` before `part-10`.
fn natural_key(name: &str) -> Vec<(String, u64)> {
    let mut key = Vec::new();
    let mut rest = name;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len());
        let (text, number) = rest.split_at(digits);
        let end = number.find(|c: char| !c.is_ascii_digit()).unwrap_or(number.len());
        key.push((text.to_owned(), number[..end].parse().unwrap_or(u64::MAX)));
        rest = &number[end..];
    }
    key
}

#[cfg(test)]
mod tests {
    use ::parquet::data_type::{ByteArrayType, DoubleType, Int32Type, Int64Type};

    use crate::dataset::Dataset;
    use crate::rows::parquet_writing::{Values, file, levels, values};
    use crate::testing::{Folder, gzip};
    use crate::{Channel, ImageOptions, open_images};

    /// Twelve images of 2x2 with the labels 3 and 11.
    fn images() -> Vec<(i64, [u8; 4])> {
        (0..12).map(|i| (if i % 2 == 0 { 11 } else { 3 }, [i, 7 * i, 200 - i, i / 4])).collect()
    }

    fn lines(separator: &str, header: &str, row: impl Fn(usize, i64, [u8; 4]) -> String) -> String {
        let rows = images().into_iter().enumerate();
        let rows = rows.map(|(at, (label, pixels))| row(at, label, pixels).replace(',', separator));
        header.replace(',', separator) + &rows.map(|row| row + "\n").collect::<String>()
    }

    fn plain(_: usize, label: i64, [a, b, c, d]: [u8; 4]) -> String {
        format!("{label},{a},{b},{c},{d}")
    }

    fn pixels(at: usize) -> Values {
        values::<Int32Type>(images().iter().map(|(_, pixels)| pixels[at].into()).collect())
    }

    #[test]
    fn the_same_table_gives_the_same_data_however_it_was_written() {
        let folder = Folder::of(&[("plain.csv", lines(",", "", plain).as_bytes())]);
        let open = |name: &str| folder.images(name, "train", None);
        let expected = open("plain.csv").expect("reads");
        assert_eq!(expected.geometry().labels, ["3", "11"]);

        let header = "label,0,1,2,3\n";
        let indexed = |at, label, [a, b, c, d]: [u8; 4]| format!("{at},{a},{b},{c},{d},{label}.0");
        let quoted = |_, label, [a, b, c, d]: [u8; 4]| format!("\"{label}\",\"{a}\",{b}.0,{c},{d}");
        let last = |_, label, [a, b, c, d]: [u8; 4]| format!("{a},{b},{c},{d},{label}e0");
        let shuffled = |_, label, [a, b, c, d]: [u8; 4]| format!("{d},{label},{c},{a},{b}");
        let excel = "\u{feff}".to_owned() + &lines(";", header, plain).replace('\n', "\r\n");
        let wide: Vec<u8> = excel.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let objects = |_, label, [a, b, c, d]: [u8; 4]| {
            format!(r#"{{"pixels": [[{a}, {b}], [{c}, {d}]], "label": {label}}}"#)
        };
        let flat = |_, label, [a, b, c, d]: [u8; 4]| {
            format!(r#"{{"p10": {d}, "label": "{label}", "p2": {c}, "p0": {a}, "p1": {b}}}"#)
        };
        let json = |row: fn(usize, i64, [u8; 4]) -> String| {
            let rows = images().into_iter().enumerate();
            rows.map(|(at, (label, pixels))| row(at, label, pixels) + "\n").collect::<String>()
        };
        for (name, content) in [
            ("numbered-header.csv", lines(",", header, plain).into_bytes()),
            ("pandas-index.csv", lines(",", ",p0,p1,p2,p3,label\n", indexed).into_bytes()),
            ("spreadsheet.csv", excel.into_bytes()),
            ("unicode-text.csv", wide),
            ("tabs.tsv", lines("\t", "", plain).into_bytes()),
            ("separator-line.csv", ("sep=;\n".to_owned() + &lines(";", "", plain)).into_bytes()),
            ("quoted.csv", lines(",", header, quoted).into_bytes()),
            ("shuffled.csv", lines(",", "p10,label,p3,p1,p2\n", shuffled).into_bytes()),
            ("numpy.csv", lines(",", "# p0,p1,p2,p3,label\n", last).into_bytes()),
            ("old-mac.csv", lines(",", header, plain).replace('\n', "\r").into_bytes()),
            ("packed-without-a-word.csv", gzip(lines(",", header, plain))),
            ("unpacked-by-a-browser.csv.gz", lines(",", header, plain).into_bytes()),
            ("zstd.csv", zstd::encode_all(lines(",", "", plain).as_bytes(), 1).expect("in memory")),
            ("trailing-separator.csv", lines(",", "", plain).replace('\n', ",\n").into_bytes()),
            ("nested.jsonl", json(objects).into_bytes()),
            ("flat.jsonl", json(flat).into_bytes()),
        ] {
            folder.write(name, content);
            let found = open(name).unwrap_or_else(|error| panic!("{name}: {error}"));
            assert_eq!(found.digest(), expected.digest(), "{name}");
        }

        let labels = images().iter().map(|(label, _)| *label as f64).collect();
        let schema = "required double label; required int32 1 (UINT_8); required int32 10 (UINT_8);
            required int32 2; required int32 3; required int32 __index_level_0__;";
        let columns =
            [values::<DoubleType>(labels), pixels(0), pixels(3), pixels(1), pixels(2), pixels(0)];
        folder.write("frame.parquet", file(schema, &columns, ""));
        assert_eq!(open("frame.parquet").expect("reads").digest(), expected.digest());

        let lists = images().into_iter().flat_map(|(_, pixels)| pixels.map(i64::from)).collect();
        let levels = levels::<Int64Type>(lists, vec![5; 48], [0, 2, 1, 2].repeat(12));
        let labels = images().iter().map(|(label, _)| label.to_string().as_str().into()).collect();
        let columns = [levels, values::<ByteArrayType>(labels)];
        folder.write("lists.parquet", file(LISTS, &columns, ""));
        assert_eq!(open("lists.parquet").expect("reads").digest(), expected.digest());

        let text = lines(",", "p0,p1,p2,p3,label\n", |_, label, [a, b, c, d]| {
            format!("{a},{b},{c},{d},{label}")
        });
        let rows: Vec<&str> = text.split_inclusive('\n').collect();
        for (name, rows) in
            [("p-1.csv", &rows[..3]), ("p-2.csv", &rows[3..9]), ("p-10.csv", &rows[9..])]
        {
            folder.write(&format!("parts/{name}"), rows.concat());
        }
        folder.write("parts/README.md", "x");
        let found = open("parts").expect("reads");
        assert_eq!(found.digest(), expected.digest());
        assert_eq!(
            (found.report().files, found.report().left_out[0].names.concat()),
            (3, "README.md".into())
        );
    }

    /// Images as pyarrow writes them: a list of rows, which are lists of pixels.
    const LISTS: &str = "optional group image (LIST) { repeated group list {
            optional group element (LIST) { repeated group list { optional int64 element; } } } }
        required binary label (UTF8);";

    #[test]
    fn lists_of_other_lengths_are_no_images() {
        // No list; [[1, 2], [3, 4]]; the same with a gap; [[1, 2], [3]]; [[1, 2]].
        let repetitions = vec![0, 0, 2, 1, 2, 0, 2, 1, 2, 0, 2, 1, 0, 2];
        let definitions = vec![0, 5, 5, 5, 5, 5, 5, 4, 5, 5, 5, 5, 5, 5];
        let pixels = vec![1, 2, 3, 4, 1, 2, 4, 1, 2, 3, 1, 2];
        let columns = [
            levels::<Int64Type>(pixels, definitions, repetitions),
            values::<ByteArrayType>(["a", "b", "c", "d", "e"].map(Into::into).to_vec()),
        ];
        let folder = Folder::of(&[("a.parquet", &file(LISTS, &columns, ""))]);
        let path = folder.path("a.parquet");
        let channel = Channel { allow_skipped: true, ..Channel::new("train", &path) };
        let found = open_images(&channel, None, ImageOptions::default()).expect("allowed");
        assert_eq!((found.len(), found.geometry().to_string()), (1, "2x2x1".into()));
        let names = &found.report().left_out[0].names;
        let expected = [
            "a.parquet row 1: column `image`: is empty",
            "a.parquet row 3: column `image`: holds an empty list or what is not a number",
            "a.parquet row 4: column `image`: lists of 2 and 1 values",
            "a.parquet row 5: column `image`: its lists have other lengths",
            "`a`: a class without a usable row",
        ];
        assert_eq!(*names, expected);
    }

    #[test]
    fn tables_with_likely_mistakes_are_refused() {
        let folder = Folder::of(&[]);
        let comma = |_, label, [a, b, c, d]: [u8; 4]| format!("{label};{a},5;{b};{c};{d}");
        let fraction = images().into_iter().map(|(l, p)| comma(0, l, p) + "\n").collect::<String>();
        let counted = lines(",", "", |at, _, [a, b, c, d]| format!("{at},{a},{b},{c},{d}"));
        let lfs = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 9\n".to_owned();
        let gap = lines(",", "", |at, label, [a, b, c, d]| {
            if at == 3 { format!("{label},{a},,{c},{d}") } else { plain(at, label, [a, b, c, d]) }
        });
        for (text, message) in [
            (fraction.replacen(",5", ",5,5", 1), "line 1: column 2: `0,5,5` is not a number"),
            (counted, "the first column holds row numbers"),
            (lfs, "is a Git LFS pointer, not the file itself: run `git lfs pull`"),
            (gap.clone(), "1 of 12 samples cannot be used, the first: a.csv line 4: column 3"),
        ] {
            folder.write("a.csv", text);
            let error = folder.images("a.csv", "train", None).expect_err(message);
            assert!(error.contains(message), "found `{error}`, expected `{message}`");
        }
        let path = folder.write("a.csv", gap);
        let channel = Channel { allow_skipped: true, ..Channel::new("train", &path) };
        let found = open_images(&channel, None, ImageOptions::default()).expect("allowed");
        assert_eq!(
            (found.len(), found.report().left_out[0].names.concat()),
            (11, "a.csv line 4: column 3: `` is not a number".into())
        );
    }

    #[test]
    fn validation_has_the_columns_and_classes_of_training() {
        let rows: String = (0..8).map(|i| format!("{},{i},2,3,{}\n", i % 2, i * i)).collect();
        let turned: String = (0..8).map(|i| format!("{},3,2,{i},{}\n", i * i, i % 2)).collect();
        let folder = Folder::of(&[("a.csv", ("label,a,b,c,d\n".to_owned() + &rows).as_bytes())]);
        folder.write("b.csv", "d,c,b,a,label\n".to_owned() + &turned);
        let set = folder.images("a.csv", "train", None).expect("reads");
        let validation = || folder.images("b.csv", "validation", Some(set.geometry()));
        assert_eq!(validation().expect("fits").digest(), set.digest());
        folder.write("b.csv", "e,c,b,a,label\n".to_owned() + &turned);
        let error = validation().expect_err("others");
        assert!(error.contains("lacks the column `d`"), "{error}");
    }

    #[test]
    fn a_class_without_a_usable_row_is_an_error() {
        let rows: String = (0..990).map(|i| format!("{},{i}\n", i % 2)).collect();
        let folder = Folder::of(&[("a.csv", (rows + "rare,?\n").as_bytes())]);
        let error = folder.images("a.csv", "train", None).expect_err("a class");
        assert!(error.contains("1 file or class and 1 of 991 samples cannot be used"), "{error}");
    }

    #[test]
    fn one_in_a_hundred_lines_may_be_left_out_and_is_named() {
        let rows: String = (0..150).map(|i| format!("{},{i}\n", i % 2)).collect();
        let folder = Folder::of(&[("a.csv", (rows + "1,?\n").as_bytes())]);
        let found = folder.images("a.csv", "train", None).expect("reads");
        let left_out = &found.report().left_out;
        assert_eq!(
            (found.len(), left_out.len(), left_out[0].names.concat()),
            (150, 1, "a.csv line 151: column 2: `?` is not a number".into())
        );
    }

    #[test]
    fn pictures_in_a_column_have_the_names_of_their_classes() {
        let folder = Folder::of(&[("README.md", b"x"), ("data/README.md", b"x")]);
        let pictures = [10, 20, 30, 40].map(|value| {
            let picture = image::GrayImage::from_pixel(2, 2, image::Luma([value]));
            let mut bytes = std::io::Cursor::new(Vec::new());
            picture.write_to(&mut bytes, image::ImageFormat::Png).expect("encodes");
            bytes.into_inner().into()
        });
        let schema = "optional group image { optional binary path (UTF8); optional binary bytes; }
            required int64 label;";
        let columns = [
            levels::<ByteArrayType>(Vec::new(), vec![1; 4], Vec::new()),
            levels::<ByteArrayType>(pictures.to_vec(), vec![2; 4], Vec::new()),
            values::<Int64Type>(vec![1, 0, 1, 0]),
        ];
        let names = r#"{"info": {"features": {"label": {"names": ["cat", "dog"], "_type": "ClassLabel"}}}}"#;
        for (name, names) in
            [("train-00000-of-00001.parquet", names), ("test-00000-of-00001.parquet", "")]
        {
            folder.write(&format!("data/{name}"), file(schema, &columns, names));
        }
        let found = folder.images("", "train", None).expect("reads");
        assert_eq!((found.len(), found.geometry().labels.join(" ")), (4, "cat dog".into()));
        assert_eq!((found.geometry().mean, found.geometry().to_string()), (25.0, "2x2x1".into()));
    }
}
