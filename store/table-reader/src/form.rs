//! Classifies a cell before its column's type is known. A cell's *form* is a bit set of the ways it
//! can be parsed.

use crate::date::{MONTH_FIRST, ParsedDate};
use crate::number::{self, NumberSyntax};

pub(crate) type CellForm = u32;

pub(crate) const NUMBER: CellForm = 1;
pub(crate) const DATE: CellForm = 1 << 1;
pub(crate) const BOOLEAN: CellForm = 1 << 2;
/// The cell is valid in style 0 (decimal point, or day first) or style 1 (decimal comma, or month
/// first).
pub(crate) const STYLES: [CellForm; 2] = [1 << 3, 1 << 4];
const BOTH_STYLES: CellForm = STYLES[0] | STYLES[1];
/// The two styles give different values.
pub(crate) const AMBIGUOUS: CellForm = 1 << 5;
/// Indexed by style: the cell is a number without a fraction, or a date without a time.
pub(crate) const WHOLE: [CellForm; 2] = [1 << 6, 1 << 7];
/// The fraction is zero.
pub(crate) const ROUND: CellForm = 1 << 8;
/// The cell has more digits than an `f64` can hold.
pub(crate) const TOO_MANY_DIGITS: CellForm = 1 << 9;
/// The cell is an identifier such as `007`, which would change if read as a number.
pub(crate) const CODE: CellForm = 1 << 10;
/// The cell is a date such as `01/02/2024`, whose order of day and month depends on convention.
pub(crate) const SLASHED_DATE: CellForm = 1 << 11;
pub(crate) const HAS_TIME_ZONE: CellForm = 1 << 12;
pub(crate) const EMPTY: CellForm = 1 << 13;
/// A word for a missing value.
pub(crate) const MISSING: CellForm = 1 << 14;
/// An error value such as `#DIV/0!`.
pub(crate) const SPREADSHEET_ERROR: CellForm = 1 << 15;
/// The cell has only digits and punctuation, but is neither a number nor a date.
pub(crate) const NUMBER_LIKE: CellForm = 1 << 16;
/// The cell can be read as a boolean or a date if its column requires one.
pub(crate) const CONVERTIBLE: CellForm = 1 << 17;
/// The fraction ends with 0.
pub(crate) const TRAILING_ZERO: CellForm = 1 << 18;
/// The cell is a string in a typed format such as JSON or Parquet.
pub(crate) const TYPED_STRING: CellForm = 1 << 19;
/// The year has two digits.
pub(crate) const SHORT_YEAR: CellForm = 1 << 20;
/// The cell is already in normalized form, with a decimal point.
pub(crate) const CANONICAL: CellForm = 1 << 23;
/// The bits from here up hold the currency or percent sign, as a one-based index into
/// `number::UNITS`.
pub(crate) const UNIT_SHIFT: u32 = 24;

const BOOLEAN_WORDS: [&str; 12] =
    ["na", "n/a", "n.a.", "nan", "-nan", "nat", "null", "none", "<na>", "?", "-", "\\n"];

pub(crate) const TOTAL_WORDS: &str = "total totals totale totaal totalt subtotal sum sums summe somme suma gesamt \
    gesamtergebnis insgesamt razem итого 合計 合计";

/// Returns whether a cell is just a word such as `Total`.
pub(crate) fn is_total(cell: &str) -> bool {
    let word = cell.to_lowercase();
    TOTAL_WORDS.split(' ').any(|it| it == word.trim_start_matches("grand ").trim_end_matches(':'))
}

/// Returns whether a cell denotes a missing value in a non-text column.
pub fn is_missing(text: &str) -> bool {
    let text = text.trim();
    text.is_empty() || is_missing_word(text) || is_spreadsheet_error(text)
}

fn is_missing_word(text: &str) -> bool {
    text.len() <= 4
        && (text == "#N/A" || BOOLEAN_WORDS.iter().any(|word| text.eq_ignore_ascii_case(word)))
}

fn is_spreadsheet_error(text: &str) -> bool {
    text.strip_prefix('#').is_some_and(|name| {
        let is_error_code =
            name.len() > 3 && name.ends_with(['!', '?']) && name == name.to_uppercase();
        is_error_code || ["NV", "N/D", "N/B"].contains(&name) || name.starts_with("###")
    }) || text.strip_prefix("Err:").is_some_and(|code| code.parse::<u16>().is_ok())
}

/// Parses `true` and `false`, and with `accepts_aliases` also `yes`, `1` and the like.
pub(crate) fn parse_boolean(text: &str, accepts_aliases: bool) -> Option<bool> {
    // The words alternate between true and false.
    const BOOLEAN_WORDS: [&str; 12] =
        ["true", "false", "1", "0", "yes", "no", "t", "f", "y", "n", "1.0", "0.0"];
    let words = &BOOLEAN_WORDS[..if accepts_aliases { BOOLEAN_WORDS.len() } else { 2 }];
    words.iter().position(|word| text.eq_ignore_ascii_case(word)).map(|index| index % 2 == 0)
}

/// Computes the forms of cells.
#[derive(Default)]
pub(crate) struct CellClassifier<'a> {
    /// Whether amounts such as `$5` and spreadsheet errors count as text.
    pub(crate) date_format: Option<&'a str>,
    pub(crate) uses_legacy_rules: bool,
    pub(crate) scratch: String,
}

impl CellClassifier<'_> {
    /// Returns the form of a trimmed cell. `is_typed` marks a value from a typed format.
    #[inline(always)]
    pub(crate) fn classify(&mut self, text: &str, is_typed: bool) -> CellForm {
        match number::plain_digit_counts(text.as_bytes()) {
            Some((_, 0)) => CANONICAL | NUMBER | BOTH_STYLES | WHOLE[0] | WHOLE[1] | ROUND,
            Some((whole_digits, decimals)) => {
                let trailing_zeros = text.bytes().rev().take_while(|digit| *digit == b'0').count();
                let form = NUMBER
                    | STYLES[0]
                    | flag_if(trailing_zeros == decimals, ROUND)
                    | flag_if(trailing_zeros > 0, TRAILING_ZERO);
                let may_be_thousands = decimals == 3
                    && whole_digits <= 3
                    && !text.trim_start_matches('-').starts_with('0');
                CANONICAL
                    | form
                    | if is_typed {
                        BOTH_STYLES
                    } else {
                        flag_if(may_be_thousands, STYLES[1] | WHOLE[1] | AMBIGUOUS)
                    }
            }
            None => self.classify_slow(text, is_typed),
        }
    }

    fn classify_slow(&mut self, text: &str, is_typed: bool) -> CellForm {
        if let Some(date) = ParsedDate::parse_canonical(text).filter(|_| self.date_format.is_none())
        {
            return CANONICAL | BOTH_STYLES | date_flags(date);
        } else if text.is_empty() {
            return EMPTY;
        } else if is_missing_word(text) {
            return MISSING;
        } else if is_spreadsheet_error(text) {
            return flag_if(!self.uses_legacy_rules, SPREADSHEET_ERROR);
        } else if text.len() > 64
            || !(text.bytes().any(|it| it.is_ascii_digit())
                || (!text.is_ascii() && text.contains(|it| ('０'..='９').contains(&it))))
        {
            return flag_if(parse_boolean(text, false).is_some(), BOOLEAN);
        }

        let normalized = (!text.is_ascii()).then(|| number::to_half_width(text));
        let normalized = normalized.as_deref().unwrap_or(text);
        if let Some(date) = ParsedDate::parse(normalized, self.date_format) {
            let styles = match date.has_ambiguous_order && self.date_format.is_none() {
                true if date.has_two_readings() => BOTH_STYLES | AMBIGUOUS,
                true if ParsedDate::parse(normalized, Some(MONTH_FIRST)).is_none() => STYLES[0],
                _ => BOTH_STYLES,
            };
            return date_flags(date) | styles;
        }

        let mut is_canonical = false;
        let mut parse_with_mark = |mark| {
            self.scratch.clear();
            let parsed = number::normalize(text, mark, &mut self.scratch)?;
            is_canonical |= mark == '.' && self.scratch == text && text.contains(['e', 'E']);
            let is_finite = parsed.is_round || self.scratch.parse().is_ok_and(f64::is_finite);
            let is_amount = parsed.unit.is_some() || parsed.has_brackets;
            let overflows_i64 = parsed.is_round
                && parsed.whole_digits > 18
                && self.scratch.split('.').next().is_some_and(|it| it.parse::<i64>().is_err());
            (is_finite && !(is_amount && self.uses_legacy_rules))
                .then_some(NumberSyntax { is_code: parsed.is_code || overflows_i64, ..parsed })
        };

        let with_point = parse_with_mark('.');
        let readings = [
            with_point,
            if is_typed || !normalized.contains(['.', ',']) {
                with_point
            } else {
                parse_with_mark(',')
            },
        ];
        let Some(parsed) = readings[0].or(readings[1]) else {
            let month_first_date = self
                .date_format
                .is_none()
                .then(|| ParsedDate::parse(normalized, Some(MONTH_FIRST)));
            let is_number_like =
                normalized.chars().all(|it| it.is_ascii_digit() || ".,'/ -+()%$€£¥".contains(it));
            return month_first_date
                .flatten()
                .map_or(flag_if(is_number_like, NUMBER_LIKE), |it| date_flags(it) | STYLES[1]);
        };

        let style_flags = |index: usize| {
            readings[index].map_or(0, |it| STYLES[index] | flag_if(!it.has_fraction, WHOLE[index]))
        };
        let is_ambiguous =
            matches!(readings, [Some(a), Some(b)] if a.has_fraction != b.has_fraction);
        NUMBER
            | style_flags(0)
            | style_flags(1)
            | flag_if(is_ambiguous, AMBIGUOUS)
            | flag_if(readings.iter().flatten().all(|it| it.is_round), ROUND)
            | flag_if(parsed.whole_digits > 15, TOO_MANY_DIGITS)
            | flag_if(parsed.is_code, CODE)
            | flag_if(is_canonical, CANONICAL)
            | parsed.unit.map_or(0, |unit| (unit as CellForm + 1) << UNIT_SHIFT)
    }
}

fn date_flags(date: ParsedDate) -> CellForm {
    DATE | flag_if(date.has_ambiguous_order, SLASHED_DATE)
        | flag_if(date.time.is_none(), WHOLE[0] | WHOLE[1])
        | flag_if(date.has_short_year, SHORT_YEAR)
        | flag_if(date.offset.is_some(), HAS_TIME_ZONE)
}

pub(crate) fn flag_if(condition: bool, form: CellForm) -> CellForm {
    if condition { form } else { 0 }
}

/// Returns whether a cell is a number or a date, in either style.
pub(crate) fn is_number_or_date(text: &str) -> bool {
    CellClassifier::default().classify(text, false) & (NUMBER | DATE) != 0
}

/// Returns whether a cell is text that could be a column name.
pub(crate) fn is_text(text: &str) -> bool {
    CellClassifier::default().classify(text, false) & !NUMBER_LIKE == 0
        && !text.parse().is_ok_and(f64::is_infinite)
}
