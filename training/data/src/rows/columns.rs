//! Finds the label and the pixels among the columns of a table, by their names or their positions.
//! CSV, JSON lines and Parquet files share these rules.

use std::borrow::Cow;

use crate::error::ContentError;
use crate::images::labels::excerpt;

/// Names that identify the label column, in order of preference. The last one, `y`, does not prove
/// that a row is a header, because it could also be a label value.
pub const LABEL_COLUMN_NAMES: [&str; 5] = ["label", "labels", "class", "target", "y"];

/// The roles of the columns in a table of images.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ImageColumns {
    /// Index of the label's column.
    pub(crate) label: usize,
    /// Indices of the pixels' columns, in the order of the pixels.
    pub(crate) pixels: Vec<usize>,
    /// Total number of columns.
    pub(crate) count: usize,
    /// The pixel columns' names, or `None` if the table has no header.
    pub(crate) names: Option<Vec<String>>,
    /// Columns of row numbers, which dataframe libraries write by default.
    index_columns: Vec<usize>,
    /// Whether the pixels had to be sorted by the numbers in their names.
    is_reordered: bool,
}

impl ImageColumns {
    /// Treats column `label` as the label and all others as pixels.
    pub(crate) fn without_header(count: usize, label: usize) -> Result<Self, String> {
        if count < 2 {
            return Err(format!(
                "{count} cells, expected a label and at least one pixel value, separated by commas, \
                 semicolons or tabs"
            ));
        }

        let pixels = (0..count).filter(|index| *index != label).collect();
        Ok(Self {
            label,
            pixels,
            count,
            names: None,
            index_columns: Vec::new(),
            is_reordered: false,
        })
    }

    /// Finds the label, index and pixel columns by name.
    pub(crate) fn from_header(names: &[&str]) -> Result<Self, ContentError> {
        let matches_name =
            |name: &str, label_name: &str| name.trim().eq_ignore_ascii_case(label_name);
        let label_match = LABEL_COLUMN_NAMES.iter().find_map(|label_name| {
            let mut matches =
                names.iter().enumerate().filter(|(_, name)| matches_name(name, label_name));
            matches.next().map(|(first, _)| (first, *label_name, matches.count() + 1))
        });
        let label = match label_match {
            Some((label, _, 1)) => label,
            Some((_, label_name, count)) => {
                return Err(format!("{count} columns are named `{label_name}`, expected 1").into());
            }
            None => {
                let first_names: Vec<String> = names.iter().take(4).map(|n| excerpt(n)).collect();
                let message = format!(
                    "no column is named `label` ({}, …): rename the column that holds the classes",
                    first_names.join(", ")
                );
                return Err(ContentError { message, is_non_image_table: true });
            }
        };

        let (index_columns, mut pixels): (Vec<usize>, Vec<usize>) = (0..names.len())
            .filter(|index| *index != label)
            .partition(|index| is_index_column(names[*index]));
        if pixels.is_empty() {
            return Err("has a label but no column with pixel values".into());
        }

        let mut is_reordered = false;
        if let Some(numbers) = numbers_in_names(pixels.iter().map(|index| names[*index])) {
            // A database or JSON writer may have sorted the names lexicographically: 1, 10, 100, 2
            // …
            let mut order: Vec<(u64, usize)> = numbers.into_iter().zip(pixels.clone()).collect();
            order.sort_unstable();
            let sorted_pixels: Vec<usize> = order.into_iter().map(|(_, index)| index).collect();
            is_reordered = sorted_pixels != pixels;
            pixels = sorted_pixels;
        }

        let pixel_names = pixels.iter().map(|index| names[*index].trim().to_owned()).collect();
        Ok(Self {
            label,
            count: names.len(),
            names: Some(pixel_names),
            index_columns,
            is_reordered,
            pixels,
        })
    }

    /// Reorders the pixel columns to match `names`, which come from earlier data.
    pub(crate) fn reorder_to_match(self, names: &[String]) -> Result<Self, String> {
        let pixel_names = self.names.as_deref().unwrap_or_default();
        if pixel_names == names {
            return Ok(self);
        }

        let find_column = |name: &String| {
            let mut matches = pixel_names.iter().enumerate().filter(|(_, other)| *other == name);
            match (matches.next(), matches.next()) {
                (Some((index, _)), None) => Ok(self.pixels[index]),
                (None, _) => Err(format!(
                    "is missing the column `{}` that the earlier data has",
                    excerpt(name)
                )),
                _ => Err(format!("has several columns named `{}`", excerpt(name))),
            }
        };

        let pixels: Vec<usize> = names.iter().map(find_column).collect::<Result<_, String>>()?;
        if let Some(extra_column) = pixel_names.iter().find(|name| !names.contains(name)) {
            return Err(format!(
                "has a column `{}` that the earlier data does not have",
                excerpt(extra_column)
            ));
        }
        Ok(Self { pixels, names: Some(names.to_vec()), ..self })
    }

    /// Returns notes for the user on how the columns were interpreted.
    pub(crate) fn notes(&self) -> Vec<String> {
        let mut notes: Vec<String> = self
            .index_columns
            .iter()
            .map(|index| format!("column {} is a row index and is ignored", index + 1))
            .collect();

        if self.names.is_none() {
            let label = self.label + 1;
            notes.push(format!("without a header, column {label} is the label"));
        }
        if self.is_reordered {
            notes.push("the columns are read in the order of the numbers in their names".into());
        }
        notes
    }

    /// Returns a pixel column's name, or its number if there is no header.
    pub(crate) fn pixel_column_name(&self, pixel: usize) -> String {
        match &self.names {
            Some(names) => names[pixel].clone(),
            None => format!("column {}", self.pixels[pixel] + 1),
        }
    }
}

/// Returns whether pandas, R or databases use `name` for a column of row numbers.
pub fn is_index_column(name: &str) -> bool {
    let name = name.trim().to_ascii_lowercase();
    ["", "index", "id", "rownames"].contains(&name.as_str())
        || name.starts_with("unnamed:")
        || name.starts_with("__index_level_")
}

/// Extracts the number from each name. Returns `None` unless the names differ only in that number.
fn numbers_in_names<'a>(names: impl Iterator<Item = &'a str>) -> Option<Vec<u64>> {
    let mut first_affixes: Option<(&str, &str)> = None;
    let mut parsed_numbers = Vec::new();
    for name in names {
        let start = name.find(|c: char| c.is_ascii_digit())?;
        let length = name[start..].find(|c: char| !c.is_ascii_digit());
        let (number, suffix) = name[start..].split_at(length.unwrap_or(name.len() - start));
        let affixes = (&name[..start], suffix);
        if suffix.contains(|c: char| c.is_ascii_digit())
            || *first_affixes.get_or_insert(affixes) != affixes
        {
            return None;
        }
        parsed_numbers.push(number.parse().ok()?);
    }
    Some(parsed_numbers)
}

/// Normalizes a label so that it does not depend on the tool that wrote it. `7.0` (from a dataframe
/// with missing values), `07` and `7e0` become `7`, and Python's `True` becomes `true`. Returns
/// `None` for a missing label.
pub fn canonical_label(text: &str) -> Option<Cow<'_, str>> {
    /// An f64 represents integers exactly up to this value.
    const MAX_EXACT_INTEGER: f64 = 9e15;

    let text = text.trim();
    // Markers such as `-` and `none` are deliberately absent, because they are common class names.
    let missing_markers = ["", "na", "n/a", "nan", "null"];
    let is_spreadsheet_error = text.starts_with(['#', 'E']) && table_reader::is_missing(text);
    if missing_markers.iter().any(|word| text.eq_ignore_ascii_case(word)) || is_spreadsheet_error {
        return None;
    }

    let word = ["true", "false"].into_iter().find(|word| text.eq_ignore_ascii_case(word));
    Some(match (word, text.parse::<f64>()) {
        (Some(word), _) => word.into(),
        // Adding 0.0 turns -0 into 0.
        (None, Ok(value)) if value.abs() < MAX_EXACT_INTEGER => (value + 0.0).to_string().into(),
        _ => text.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_and_pixels_are_found_by_name() {
        let columns =
            ImageColumns::from_header(&["", "p1", "p10", "p2", "Label"]).expect("a label");
        assert_eq!((columns.label, &columns.pixels[..]), (4, &[1, 3, 2][..]));
        assert_eq!(columns.names.as_ref().expect("named").join(" "), "p1 p2 p10");
        let notes = columns.notes().join("; ");
        assert!(notes.starts_with("column 1 is a row index") && notes.contains("in the order of"));

        // Names that are not numbered consistently stay in file order.
        for names in [["b", "a", "y"], ["x1y0", "x0y1", "y"]] {
            assert_eq!(ImageColumns::from_header(&names).expect("a label").pixels, [0, 1]);
        }

        for (names, message) in [
            (&["a", "b"][..], "no column is named `label` (a, b, …)"),
            (&["label", "label", "b"], "2 columns are named `label`"),
            (&["id", "label"], "no column with pixel values"),
        ] {
            let error = ImageColumns::from_header(names).expect_err(message).message;
            assert!(error.contains(message), "{error}");
        }
    }

    #[test]
    fn later_tables_are_reordered_to_match_the_first() {
        let first = ImageColumns::from_header(&["label", "a", "b"]).expect("named");
        let names = first.names.clone().expect("named");
        let reorder = |header: &[&str]| {
            ImageColumns::from_header(header).expect("named").reorder_to_match(&names)
        };
        assert_eq!(reorder(&["b", "a", "label"]).expect("the same columns").pixels, [1, 0]);

        for (header, message) in [
            (&["label", "a", "c"][..], "is missing the column `b`"),
            (&["label", "a", "b", "c"], "a column `c` that"),
            (&["label", "b", "a", "b"], "several columns named `b`"),
        ] {
            let error = reorder(header).expect_err(message);
            assert!(error.contains(message), "{error}");
        }
    }

    #[test]
    fn labels_do_not_depend_on_the_program_that_wrote_them() {
        for (raw_label, expected) in [
            ("7.0", Some("7")),
            (" -1.00 ", Some("-1")),
            ("-0", Some("0")),
            ("007", Some("7")),
            ("1.100000e+01", Some("11")),
            ("True", Some("true")),
            ("1.50", Some("1.5")),
            ("v1.0", Some("v1.0")),
            ("NaN", None),
            ("#VALUE!", None),
            ("Err:502", None),
            ("#FF0000", Some("#FF0000")),
            (" ", None),
        ] {
            assert_eq!(canonical_label(raw_label).as_deref(), expected, "{raw_label}");
        }
    }
}
