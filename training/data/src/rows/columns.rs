//! Finds the label and the pixels among the columns of a table, by their names or their positions.
//! CSV, JSON lines and Parquet files share these rules.

use std::borrow::Cow;

use crate::error::Flaw;
use crate::images::labels::excerpt;

/// Names of the label's column, the clearest first. The last one may also be a label: the letter.
pub const LABELS: [&str; 5] = ["label", "labels", "class", "target", "y"];

/// The columns of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Columns {
    /// Index of the label's column.
    pub(crate) label: usize,
    /// Indices of the pixels' columns, in the order of the pixels.
    pub(crate) pixels: Vec<usize>,
    /// How many columns there are.
    pub(crate) count: usize,
    /// Names of the pixels; none in a table without a header.
    pub(crate) names: Option<Vec<String>>,
    /// Indices of columns with row numbers, which data frames write unasked.
    index: Vec<usize>,
    /// Whether the pixels had to be sorted by the numbers in their names.
    is_reordered: bool,
}

impl Columns {
    /// The columns of a table without a header.
    pub(crate) fn unnamed(count: usize, label: usize) -> Result<Self, String> {
        if count < 2 {
            return Err(format!(
                "{count} cells, expected a label and at least one pixel value, separated by commas, \
                 semicolons or tabs"
            ));
        }
        let pixels = (0..count).filter(|at| *at != label).collect();
        Ok(Self { label, pixels, count, names: None, index: Vec::new(), is_reordered: false })
    }

    /// The columns of a table with a header.
    pub(crate) fn named(names: &[&str]) -> Result<Self, Flaw> {
        let is = |name: &str, known: &str| name.trim().eq_ignore_ascii_case(known);
        let found = LABELS.iter().find_map(|known| {
            let mut at = names.iter().enumerate().filter(|(_, name)| is(name, known));
            at.next().map(|(first, _)| (first, *known, at.count() + 1))
        });
        let label = match found {
            Some((label, _, 1)) => label,
            Some((_, known, count)) => {
                return Err(format!("{count} columns are named `{known}`, expected 1").into());
            }
            None => {
                let shown: Vec<String> = names.iter().take(4).map(|n| excerpt(n)).collect();
                let message = format!(
                    "no column is named `label` ({}, …): rename the column that holds the classes",
                    shown.join(", ")
                );
                return Err(Flaw { message, has_other_rows: true });
            }
        };
        let (index, mut pixels): (Vec<usize>, Vec<usize>) =
            (0..names.len()).filter(|at| *at != label).partition(|at| is_index(names[*at]));
        if pixels.is_empty() {
            return Err("has a label but no column with pixel values".into());
        }
        let mut is_reordered = false;
        if let Some(numbers) = numbers(pixels.iter().map(|at| names[*at])) {
            // A database or a writer of JSON may have sorted the names as text: 1, 10, 100, 2 …
            let mut order: Vec<(u64, usize)> = numbers.into_iter().zip(pixels.clone()).collect();
            order.sort_unstable();
            let ordered: Vec<usize> = order.into_iter().map(|(_, at)| at).collect();
            is_reordered = ordered != pixels;
            pixels = ordered;
        }
        let found = pixels.iter().map(|at| names[*at].trim().to_owned()).collect();
        Ok(Self { label, count: names.len(), names: Some(found), index, is_reordered, pixels })
    }

    /// The columns with the pixels in the order of `names`, which are those of the earlier data.
    pub(crate) fn arranged(self, names: &[String]) -> Result<Self, String> {
        let own = self.names.as_deref().unwrap_or_default();
        if own == names {
            return Ok(self);
        }
        let place = |name: &String| {
            let mut at = own.iter().enumerate().filter(|(_, other)| *other == name);
            match (at.next(), at.next()) {
                (Some((at, _)), None) => Ok(self.pixels[at]),
                (None, _) => {
                    Err(format!("lacks the column `{}` of the earlier data", excerpt(name)))
                }
                _ => Err(format!("has several columns named `{}`", excerpt(name))),
            }
        };
        let pixels: Vec<usize> = names.iter().map(place).collect::<Result<_, String>>()?;
        if let Some(added) = own.iter().find(|name| !names.contains(name)) {
            return Err(format!("has a column `{}` that the earlier data lack", excerpt(added)));
        }
        Ok(Self { pixels, names: Some(names.to_vec()), ..self })
    }

    /// What the user should know about how the columns were understood.
    pub(crate) fn notes(&self) -> Vec<String> {
        let mut notes: Vec<String> = self
            .index
            .iter()
            .map(|at| format!("column {} is a row index and is ignored", at + 1))
            .collect();
        if self.names.is_none() {
            let label = self.label + 1;
            notes.push(format!("without a header, column {label} is the label"));
        }
        if self.is_reordered {
            notes.push("the columns are taken in the order of the numbers in their names".into());
        }
        notes
    }

    /// The name of a pixel's column, or its number.
    pub(crate) fn name(&self, pixel: usize) -> String {
        match &self.names {
            Some(names) => names[pixel].clone(),
            None => format!("column {}", self.pixels[pixel] + 1),
        }
    }
}

/// What pandas, R and databases call a column that numbers the rows.
pub fn is_index(name: &str) -> bool {
    let name = name.trim().to_ascii_lowercase();
    ["", "index", "id", "rownames"].contains(&name.as_str())
        || name.starts_with("unnamed:")
        || name.starts_with("__index_level_")
}

/// The number in each name, when each has one and they differ in nothing else.
fn numbers<'a>(names: impl Iterator<Item = &'a str>) -> Option<Vec<u64>> {
    let mut first: Option<(&str, &str)> = None;
    let mut all = Vec::new();
    for name in names {
        let from = name.find(|c: char| c.is_ascii_digit())?;
        let length = name[from..].find(|c: char| !c.is_ascii_digit());
        let (number, after) = name[from..].split_at(length.unwrap_or(name.len() - from));
        let around = (&name[..from], after);
        if after.contains(|c: char| c.is_ascii_digit()) || *first.get_or_insert(around) != around {
            return None;
        }
        all.push(number.parse().ok()?);
    }
    Some(all)
}

/// A label as the same text, whichever program wrote it: `7.0` (a data frame with gaps), `07` and
/// `7e0` are `7`, `True` (Python) is `true`. None if the label is missing.
pub fn canonical_label(text: &str) -> Option<Cow<'_, str>> {
    /// Whole numbers up to here are exact.
    const EXACT_MAX: f64 = 9e15;
    let text = text.trim();
    // The other words for a missing number, such as `-` and `none`, are usual classes.
    let missing = ["", "na", "n/a", "nan", "null"];
    let is_error = text.starts_with(['#', 'E']) && sniff::is_missing(text);
    if missing.iter().any(|word| text.eq_ignore_ascii_case(word)) || is_error {
        return None;
    }
    let word = ["true", "false"].into_iter().find(|word| text.eq_ignore_ascii_case(word));
    Some(match (word, text.parse::<f64>()) {
        (Some(word), _) => word.into(),
        (None, Ok(value)) if value.abs() < EXACT_MAX => (value + 0.0).to_string().into(),
        _ => text.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_and_pixels_are_found_by_name() {
        let columns = Columns::named(&["", "p1", "p10", "p2", "Label"]).expect("a label");
        assert_eq!((columns.label, &columns.pixels[..]), (4, &[1, 3, 2][..]));
        assert_eq!(columns.names.as_ref().expect("named").join(" "), "p1 p2 p10");
        let notes = columns.notes().join("; ");
        assert!(notes.starts_with("column 1 is a row index") && notes.contains("in the order of"));
        // Nothing but their order is known of these.
        for names in [["b", "a", "y"], ["x1y0", "x0y1", "y"]] {
            assert_eq!(Columns::named(&names).expect("a label").pixels, [0, 1]);
        }
        for (names, message) in [
            (&["a", "b"][..], "no column is named `label` (a, b, …)"),
            (&["label", "label", "b"], "2 columns are named `label`"),
            (&["id", "label"], "no column with pixel values"),
        ] {
            let error = Columns::named(names).expect_err(message).message;
            assert!(error.contains(message), "{error}");
        }
    }

    #[test]
    fn further_tables_get_the_order_of_the_first() {
        let first = Columns::named(&["label", "a", "b"]).expect("named");
        let names = first.names.clone().expect("named");
        let arranged = |found: &[&str]| Columns::named(found).expect("named").arranged(&names);
        assert_eq!(arranged(&["b", "a", "label"]).expect("the same columns").pixels, [1, 0]);
        for (found, message) in [
            (&["label", "a", "c"][..], "lacks the column `b`"),
            (&["label", "a", "b", "c"], "a column `c` that"),
            (&["label", "b", "a", "b"], "several columns named `b`"),
        ] {
            let error = arranged(found).expect_err(message);
            assert!(error.contains(message), "{error}");
        }
    }

    #[test]
    fn labels_do_not_depend_on_the_program_that_wrote_them() {
        for (written, meant) in [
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
            assert_eq!(canonical_label(written).as_deref(), meant, "{written}");
        }
    }
}
