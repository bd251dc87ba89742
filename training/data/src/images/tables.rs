//! Reads a channel's tables, in any supported format, as one image dataset. The result does not
//! depend on the file format or on how the table is sharded.

use std::io::Read;
use std::path::{Path, PathBuf};

use crate::error::DataError;
use crate::files::source::{DataSource, has_extension};
use crate::findings::ChannelFindings;
use crate::images::geometry::ImageGeometry;
use crate::images::store::ImageStore;
use crate::images::{encoded_images, text_table};
use crate::rows::RowCollector;
use crate::rows::{json_lines, parquet};

/// Returns whether `path` has a table's extension.
pub(crate) fn is_table(path: &Path) -> bool {
    has_extension(path, &["csv", "tsv", "tab", "jsonl", "ndjson", "parquet", "pq"])
}

/// Does not mention images, because `cluster data check` tries any table as images first.
pub(super) const NO_ROWS_MESSAGE: &str = "holds no rows: expected a table with one sample per row";

/// A table's format, detected from its first bytes.
enum TableFormat {
    Text,
    JsonLines,
    Parquet,
}

impl TableFormat {
    fn detect(file: &DataSource<'_>) -> Result<Self, DataError> {
        let mut leading_bytes = Vec::new();
        let read_result = file.reader()?.take(64).read_to_end(&mut leading_bytes);
        read_result.map_err(|e| file.unreadable(e))?;

        let text = leading_bytes
            .strip_prefix(b"\xef\xbb\xbf")
            .unwrap_or(&leading_bytes)
            .trim_ascii_start();
        match text {
            _ if table_reader::parquet::has_signature(&leading_bytes) => Ok(Self::Parquet),
            [b'{', ..] => Ok(Self::JsonLines),
            [b'[', ..] => Err(file.malformed(
                "is one JSON list: write an object per line (pandas: `to_json(PATH, \
                 orient=\"records\", lines=True)`)",
            )),
            _ => Ok(Self::Text),
        }
    }
}

/// Reads all tables. Encoded images in their cells are scaled to `longest_side` (0: automatic).
pub(crate) fn read(
    source: &DataSource<'_>,
    mut files: Vec<PathBuf>,
    expected_geometry: Option<&ImageGeometry>,
    longest_side: usize,
    findings: &mut ChannelFindings,
) -> Result<ImageStore, DataError> {
    files.sort_by_cached_key(|path| natural_sort_key(&path.to_string_lossy()));
    let mut rows = RowCollector::new(expected_geometry);
    let mut encoded_images = Vec::new();
    for path in &files {
        let file = source.with_path(path);
        match TableFormat::detect(&file)? {
            TableFormat::Text => text_table::read(&file, &mut rows, findings)?,
            TableFormat::JsonLines => json_lines::read(&file, &mut rows, findings)?,
            TableFormat::Parquet => parquet::read(&file, &mut rows, &mut encoded_images, findings)?,
        }
        encoded_images::check_encoded_size(&encoded_images).map_err(|m| file.too_large(m))?;
    }

    let Some(store) = rows.finish(findings) else {
        return match encoded_images.is_empty() {
            true => Err(source.malformed(NO_ROWS_MESSAGE)),
            false => encoded_images::read(
                source,
                encoded_images,
                expected_geometry,
                longest_side,
                findings,
            ),
        };
    };
    if !encoded_images.is_empty() {
        return Err(
            source.malformed("has tables of pixels and tables of images: use one kind only")
        );
    }

    let has_header = store.columns.as_ref().is_none_or(|columns| columns.names.is_some());
    if !has_header && store.labels.are_row_numbers(&store.classes) {
        return Err(source.malformed(
            "the first column contains row numbers, not classes: write the table without its \
             index, or with a header that names the column `label`",
        ));
    }
    Ok(store)
}

/// Sorts `part-9` before `part-10`.
pub(crate) fn natural_sort_key(name: &str) -> Vec<(String, u64)> {
    let mut key = Vec::new();
    let mut rest = name;
    while !rest.is_empty() {
        let digits_start = rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len());
        let (text, number) = rest.split_at(digits_start);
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
    use crate::rows::parquet_writing::{
        ColumnWriter, column_with_levels, parquet_file, required_column,
    };
    use crate::testing::{TestFolder, gzip};
    use crate::{Channel, ImageOptions, open_images};

    /// Returns twelve 2x2 images with the labels 3 and 11.
    fn test_images() -> Vec<(i64, [u8; 4])> {
        (0..12).map(|i| (if i % 2 == 0 { 11 } else { 3 }, [i, 7 * i, 200 - i, i / 4])).collect()
    }

    fn format_table(
        separator: &str,
        header: &str,
        format_row: impl Fn(usize, i64, [u8; 4]) -> String,
    ) -> String {
        let rows = test_images().into_iter().enumerate();
        let rows = rows.map(|(index, (label, pixels))| {
            format_row(index, label, pixels).replace(',', separator)
        });
        header.replace(',', separator) + &rows.map(|row| row + "\n").collect::<String>()
    }

    fn plain_row(_: usize, label: i64, [a, b, c, d]: [u8; 4]) -> String {
        format!("{label},{a},{b},{c},{d}")
    }

    fn pixel_column(index: usize) -> ColumnWriter {
        required_column::<Int32Type>(
            test_images().iter().map(|(_, pixels)| pixels[index].into()).collect(),
        )
    }

    #[test]
    fn the_same_table_gives_the_same_data_however_it_was_written() {
        let folder =
            TestFolder::with_files(&[("plain.csv", format_table(",", "", plain_row).as_bytes())]);
        let open = |name: &str| folder.open_image_dataset(name, "train", None);
        let expected = open("plain.csv").expect("reads");
        assert_eq!(expected.geometry().labels, ["3", "11"]);

        let header = "label,0,1,2,3\n";
        let indexed_row =
            |index, label, [a, b, c, d]: [u8; 4]| format!("{index},{a},{b},{c},{d},{label}.0");
        let quoted_row =
            |_, label, [a, b, c, d]: [u8; 4]| format!("\"{label}\",\"{a}\",{b}.0,{c},{d}");
        let label_last_row = |_, label, [a, b, c, d]: [u8; 4]| format!("{a},{b},{c},{d},{label}e0");
        let shuffled_row = |_, label, [a, b, c, d]: [u8; 4]| format!("{d},{label},{c},{a},{b}");
        let excel =
            "\u{feff}".to_owned() + &format_table(";", header, plain_row).replace('\n', "\r\n");
        let utf16: Vec<u8> = excel.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let nested_json_row = |_, label, [a, b, c, d]: [u8; 4]| {
            format!(r#"{{"pixels": [[{a}, {b}], [{c}, {d}]], "label": {label}}}"#)
        };
        let flat_json_row = |_, label, [a, b, c, d]: [u8; 4]| {
            format!(r#"{{"p10": {d}, "label": "{label}", "p2": {c}, "p0": {a}, "p1": {b}}}"#)
        };
        let format_json_lines = |format_row: fn(usize, i64, [u8; 4]) -> String| {
            let rows = test_images().into_iter().enumerate();
            rows.map(|(index, (label, pixels))| format_row(index, label, pixels) + "\n")
                .collect::<String>()
        };

        for (name, content) in [
            ("numbered-header.csv", format_table(",", header, plain_row).into_bytes()),
            (
                "pandas-index.csv",
                format_table(",", ",p0,p1,p2,p3,label\n", indexed_row).into_bytes(),
            ),
            ("spreadsheet.csv", excel.into_bytes()),
            ("unicode-text.csv", utf16),
            ("tabs.tsv", format_table("\t", "", plain_row).into_bytes()),
            (
                "separator-line.csv",
                ("sep=;\n".to_owned() + &format_table(";", "", plain_row)).into_bytes(),
            ),
            ("quoted.csv", format_table(",", header, quoted_row).into_bytes()),
            ("shuffled.csv", format_table(",", "p10,label,p3,p1,p2\n", shuffled_row).into_bytes()),
            ("numpy.csv", format_table(",", "# p0,p1,p2,p3,label\n", label_last_row).into_bytes()),
            ("old-mac.csv", format_table(",", header, plain_row).replace('\n', "\r").into_bytes()),
            ("packed-without-a-word.csv", gzip(format_table(",", header, plain_row))),
            ("unpacked-by-a-browser.csv.gz", format_table(",", header, plain_row).into_bytes()),
            (
                "zstd.csv",
                zstd::encode_all(format_table(",", "", plain_row).as_bytes(), 1)
                    .expect("in memory"),
            ),
            (
                "trailing-separator.csv",
                format_table(",", "", plain_row).replace('\n', ",\n").into_bytes(),
            ),
            ("nested.jsonl", format_json_lines(nested_json_row).into_bytes()),
            ("flat.jsonl", format_json_lines(flat_json_row).into_bytes()),
        ] {
            folder.write(name, content);
            let dataset = open(name).unwrap_or_else(|error| panic!("{name}: {error}"));
            assert_eq!(dataset.digest(), expected.digest(), "{name}");
        }

        let labels = test_images().iter().map(|(label, _)| *label as f64).collect();
        let schema = "required double label; required int32 1 (UINT_8); required int32 10 (UINT_8);
            required int32 2; required int32 3; required int32 __index_level_0__;";
        let columns = [
            required_column::<DoubleType>(labels),
            pixel_column(0),
            pixel_column(3),
            pixel_column(1),
            pixel_column(2),
            pixel_column(0),
        ];
        folder.write("frame.parquet", parquet_file(schema, &columns, ""));
        assert_eq!(open("frame.parquet").expect("reads").digest(), expected.digest());

        let lists =
            test_images().into_iter().flat_map(|(_, pixels)| pixels.map(i64::from)).collect();
        // The last two arguments are Parquet's definition and repetition levels.
        let image_column =
            column_with_levels::<Int64Type>(lists, vec![5; 48], [0, 2, 1, 2].repeat(12));
        let labels =
            test_images().iter().map(|(label, _)| label.to_string().as_str().into()).collect();
        let columns = [image_column, required_column::<ByteArrayType>(labels)];
        folder.write("lists.parquet", parquet_file(NESTED_LIST_SCHEMA, &columns, ""));
        assert_eq!(open("lists.parquet").expect("reads").digest(), expected.digest());

        let text = format_table(",", "p0,p1,p2,p3,label\n", |_, label, [a, b, c, d]| {
            format!("{a},{b},{c},{d},{label}")
        });
        let rows: Vec<&str> = text.split_inclusive('\n').collect();
        for (name, rows) in
            [("p-1.csv", &rows[..3]), ("p-2.csv", &rows[3..9]), ("p-10.csv", &rows[9..])]
        {
            folder.write(&format!("parts/{name}"), rows.concat());
        }
        folder.write("parts/README.md", "x");

        let dataset = open("parts").expect("reads");
        assert_eq!(dataset.digest(), expected.digest());
        assert_eq!(
            (dataset.report().files, dataset.report().left_out[0].names.concat()),
            (3, "README.md".into())
        );
    }

    /// Images as pyarrow writes them: a list of rows, which are lists of pixels.
    const NESTED_LIST_SCHEMA: &str = "optional group image (LIST) { repeated group list {
            optional group element (LIST) { repeated group list { optional int64 element; } } } }
        required binary label (UTF8);";

    #[test]
    fn ragged_or_incomplete_lists_are_skipped() {
        // The rows are: null; [[1, 2], [3, 4]]; [[1, 2], [null, 4]]; [[1, 2], [3]]; [[1, 2]].
        let repetitions = vec![0, 0, 2, 1, 2, 0, 2, 1, 2, 0, 2, 1, 0, 2];
        let definitions = vec![0, 5, 5, 5, 5, 5, 5, 4, 5, 5, 5, 5, 5, 5];
        let pixels = vec![1, 2, 3, 4, 1, 2, 4, 1, 2, 3, 1, 2];
        let columns = [
            column_with_levels::<Int64Type>(pixels, definitions, repetitions),
            required_column::<ByteArrayType>(["a", "b", "c", "d", "e"].map(Into::into).to_vec()),
        ];
        let folder = TestFolder::with_files(&[(
            "a.parquet",
            &parquet_file(NESTED_LIST_SCHEMA, &columns, ""),
        )]);

        let path = folder.path("a.parquet");
        let channel = Channel { allow_skipped: true, ..Channel::new("train", &path) };
        let dataset = open_images(&channel, None, ImageOptions::default()).expect("allowed");

        assert_eq!((dataset.len(), dataset.geometry().to_string()), (1, "2x2x1".into()));
        let names = &dataset.report().left_out[0].names;
        let expected = [
            "a.parquet row 1: column `image`: is empty",
            "a.parquet row 3: column `image`: contains an empty list or a value that is not a number",
            "a.parquet row 4: column `image`: lists of 2 and 1 values",
            "a.parquet row 5: column `image`: its lists have other lengths",
            "`a`: a class without a usable row",
        ];
        assert_eq!(*names, expected);
    }

    #[test]
    fn a_long_parquet_table_of_mixed_types_equals_its_csv_also_with_a_missing_cell() {
        const ROWS: i32 = 10_000;
        const INCOMPLETE_ROW: i32 = 9_001;
        let pixel = |row: i32, column: i32| (row * 7 + column * 31) % 251;
        let pixels = |column: i32| (0..ROWS).map(move |row| pixel(row, column));
        let complete_rows = || (0..ROWS).filter(|row| *row != INCOMPLETE_ROW);

        let schema = "required int32 label; required int32 p0 (UINT_8); required int64 p1;
            required double p2; optional int32 p3;";
        let columns = [
            required_column::<Int32Type>((0..ROWS).map(|row| row % 3).collect()),
            required_column::<Int32Type>(pixels(0).collect()),
            required_column::<Int64Type>(pixels(1).map(i64::from).collect()),
            required_column::<DoubleType>(pixels(2).map(f64::from).collect()),
            column_with_levels::<Int32Type>(
                complete_rows().map(|row| pixel(row, 3)).collect(),
                (0..ROWS).map(|row| i16::from(row != INCOMPLETE_ROW)).collect(),
                Vec::new(),
            ),
        ];
        let csv_line = |row: i32| {
            let cells = [0, 1, 2, 3].map(|column| pixel(row, column).to_string());
            format!("{},{}\n", row % 3, cells.join(","))
        };
        let folder = TestFolder::with_files(&[("a.parquet", &parquet_file(schema, &columns, ""))]);
        folder.write("a.csv", String::from_iter(complete_rows().map(csv_line)));

        let open = |name: &str| folder.open_image_dataset(name, "train", None).expect("reads");
        let dataset = open("a.parquet");
        assert_eq!(dataset.digest(), open("a.csv").digest());
        assert_eq!(
            dataset.report().left_out[0].names,
            ["a.parquet row 9002: column `p3` is empty or not a number"]
        );
    }

    #[test]
    fn tables_with_likely_mistakes_are_rejected() {
        let folder = TestFolder::with_files(&[]);
        let decimal_comma_row =
            |_, label, [a, b, c, d]: [u8; 4]| format!("{label};{a},5;{b};{c};{d}");
        let decimal_comma_table = test_images()
            .into_iter()
            .map(|(l, p)| decimal_comma_row(0, l, p) + "\n")
            .collect::<String>();
        let row_numbered_table =
            format_table(",", "", |index, _, [a, b, c, d]| format!("{index},{a},{b},{c},{d}"));
        let lfs = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 9\n".to_owned();
        let missing_cell_table = format_table(",", "", |index, label, [a, b, c, d]| {
            if index == 3 {
                format!("{label},{a},,{c},{d}")
            } else {
                plain_row(index, label, [a, b, c, d])
            }
        });

        for (text, message) in [
            (
                decimal_comma_table.replacen(",5", ",5,5", 1),
                "line 1: column 2: `0,5,5` is not a number",
            ),
            (row_numbered_table, "the first column contains row numbers"),
            (lfs, "is a Git LFS pointer, not the file itself: run `git lfs pull`"),
            (
                missing_cell_table.clone(),
                "1 of 12 samples cannot be used, first error: a.csv line 4: column 3",
            ),
        ] {
            folder.write("a.csv", text);
            let error = folder.open_image_dataset("a.csv", "train", None).expect_err(message);
            assert!(error.contains(message), "found `{error}`, expected `{message}`");
        }

        let path = folder.write("a.csv", missing_cell_table);
        let channel = Channel { allow_skipped: true, ..Channel::new("train", &path) };
        let dataset = open_images(&channel, None, ImageOptions::default()).expect("allowed");
        assert_eq!(
            (dataset.len(), dataset.report().left_out[0].names.concat()),
            (11, "a.csv line 4: column 3: `` is not a number".into())
        );
    }

    #[test]
    fn validation_has_the_columns_and_classes_of_training() {
        let rows: String = (0..8).map(|i| format!("{},{i},2,3,{}\n", i % 2, i * i)).collect();
        let reversed_rows: String =
            (0..8).map(|i| format!("{},3,2,{i},{}\n", i * i, i % 2)).collect();
        let folder =
            TestFolder::with_files(&[("a.csv", ("label,a,b,c,d\n".to_owned() + &rows).as_bytes())]);
        folder.write("b.csv", "d,c,b,a,label\n".to_owned() + &reversed_rows);

        let train = folder.open_image_dataset("a.csv", "train", None).expect("reads");
        let open_validation =
            || folder.open_image_dataset("b.csv", "validation", Some(train.geometry()));
        assert_eq!(open_validation().expect("fits").digest(), train.digest());

        folder.write("b.csv", "e,c,b,a,label\n".to_owned() + &reversed_rows);
        let error = open_validation().expect_err("others");
        assert!(error.contains("is missing the column `d`"), "{error}");
    }

    #[test]
    fn a_class_without_a_usable_row_is_an_error() {
        let rows: String = (0..990).map(|i| format!("{},{i}\n", i % 2)).collect();
        let folder = TestFolder::with_files(&[("a.csv", (rows + "rare,?\n").as_bytes())]);
        let error = folder.open_image_dataset("a.csv", "train", None).expect_err("a class");
        assert!(error.contains("1 file or class and 1 of 991 samples cannot be used"), "{error}");
    }

    #[test]
    fn up_to_one_percent_of_lines_are_skipped_and_reported() {
        let rows: String = (0..150).map(|i| format!("{},{i}\n", i % 2)).collect();
        let folder = TestFolder::with_files(&[("a.csv", (rows + "1,?\n").as_bytes())]);
        let dataset = folder.open_image_dataset("a.csv", "train", None).expect("reads");
        let left_out = &dataset.report().left_out;
        assert_eq!(
            (dataset.len(), left_out.len(), left_out[0].names.concat()),
            (150, 1, "a.csv line 151: column 2: `?` is not a number".into())
        );
    }

    #[test]
    fn encoded_image_column_uses_class_names_from_metadata() {
        let folder = TestFolder::with_files(&[("README.md", b"x"), ("data/README.md", b"x")]);
        let pngs = [10, 20, 30, 40].map(|value| {
            let image = image::GrayImage::from_pixel(2, 2, image::Luma([value]));
            let mut bytes = std::io::Cursor::new(Vec::new());
            image.write_to(&mut bytes, image::ImageFormat::Png).expect("encodes");
            bytes.into_inner().into()
        });

        let schema = "optional group image { optional binary path (UTF8); optional binary bytes; }
            required int64 label;";
        let columns = [
            column_with_levels::<ByteArrayType>(Vec::new(), vec![1; 4], Vec::new()),
            column_with_levels::<ByteArrayType>(pngs.to_vec(), vec![2; 4], Vec::new()),
            required_column::<Int64Type>(vec![1, 0, 1, 0]),
        ];

        let metadata = r#"{"info": {"features": {"label": {"names": ["cat", "dog"], "_type": "ClassLabel"}}}}"#;
        for (name, metadata) in
            [("train-00000-of-00001.parquet", metadata), ("test-00000-of-00001.parquet", "")]
        {
            folder.write(&format!("data/{name}"), parquet_file(schema, &columns, metadata));
        }

        let dataset = folder.open_image_dataset("", "train", None).expect("reads");
        assert_eq!((dataset.len(), dataset.geometry().labels.join(" ")), (4, "cat dog".into()));
        assert_eq!(
            (dataset.geometry().mean, dataset.geometry().to_string()),
            (25.0, "2x2x1".into())
        );
    }
}
