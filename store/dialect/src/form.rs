//! What a cell can be read as, before its column is known. A form is a set of bits.

use crate::date::{MONTH_FIRST, Moment};
use crate::number::{self, Written};

pub(crate) type Form = u32;

pub(crate) const NUMBER: Form = 1;
pub(crate) const DATE: Form = 1 << 1;
pub(crate) const BOOLEAN: Form = 1 << 2;
/// It fits the first style (a decimal point, or the day first), or the second.
pub(crate) const STYLES: [Form; 2] = [1 << 3, 1 << 4];
const BOTH: Form = STYLES[0] | STYLES[1];
/// The styles read it differently.
pub(crate) const TWO_WAYS: Form = 1 << 5;
/// In each style, whether it has no fraction, or no time.
pub(crate) const WHOLE: [Form; 2] = [1 << 6, 1 << 7];
/// Its fraction is 0.
pub(crate) const ROUND: Form = 1 << 8;
/// More digits than a double has.
pub(crate) const LONG: Form = 1 << 9;
/// It would change as a number.
pub(crate) const CODE: Form = 1 << 10;
pub(crate) const SLASHED: Form = 1 << 11;
pub(crate) const ZONED: Form = 1 << 12;
pub(crate) const EMPTY: Form = 1 << 13;
/// A word for a missing value.
pub(crate) const MISSING: Form = 1 << 14;
/// That of a spreadsheet.
pub(crate) const ERROR: Form = 1 << 15;
/// It has nothing but digits and signs, but is neither a number nor a date.
pub(crate) const ALMOST: Form = 1 << 16;
/// It is a boolean or a date if its column must be one.
pub(crate) const CONVERTIBLE: Form = 1 << 17;
/// Its fraction ends with 0.
pub(crate) const PADDED: Form = 1 << 18;
/// It is text in a format with types.
pub(crate) const STRING: Form = 1 << 19;
/// Its year has two digits.
pub(crate) const SHORT_YEAR: Form = 1 << 20;
/// Programs write it so: it is its own clean cell, with a decimal point.
pub(crate) const CLEAN: Form = 1 << 23;
/// The bits from here on number the unit from 1.
pub(crate) const UNIT_SHIFT: u32 = 24;

const WORDS: [&str; 12] =
    ["na", "n/a", "n.a.", "nan", "-nan", "nat", "null", "none", "<na>", "?", "-", "\\n"];

pub(crate) const TOTALS: &str = "total totals totale totaal totalt subtotal sum sums summe somme suma gesamt \
    gesamtergebnis insgesamt razem итого 合計 合计";

/// Whether a cell is nothing but a word such as `Total`.
pub(crate) fn is_total(cell: &str) -> bool {
    let word = cell.to_lowercase();
    TOTALS.split(' ').any(|it| it == word.trim_start_matches("grand ").trim_end_matches(':'))
}

/// Whether a cell stands for no value, in a column that is not text.
pub fn is_missing(text: &str) -> bool {
    let text = text.trim();
    text.is_empty() || is_word(text) || is_error(text)
}

fn is_word(text: &str) -> bool {
    text.len() <= 4 && (text == "#N/A" || WORDS.iter().any(|word| text.eq_ignore_ascii_case(word)))
}

fn is_error(text: &str) -> bool {
    text.strip_prefix('#').is_some_and(|name| {
        let is_loud = name.len() > 3 && name.ends_with(['!', '?']) && name == name.to_uppercase();
        is_loud || ["NV", "N/D", "N/B"].contains(&name) || name.starts_with("###")
    }) || text.strip_prefix("Err:").is_some_and(|code| code.parse::<u16>().is_ok())
}

/// `true` and `false`, and if it `must` be a boolean, their other words.
pub(crate) fn boolean(text: &str, must: bool) -> Option<bool> {
    const WORDS: [&str; 12] =
        ["true", "false", "1", "0", "yes", "no", "t", "f", "y", "n", "1.0", "0.0"];
    let words = &WORDS[..if must { WORDS.len() } else { 2 }];
    words.iter().position(|word| text.eq_ignore_ascii_case(word)).map(|at| at % 2 == 0)
}

/// Finds forms.
#[derive(Default)]
pub(crate) struct Forms<'a> {
    pub(crate) date_format: Option<&'a str>,
    pub(crate) is_earlier: bool,
    pub(crate) scratch: String,
}

impl Forms<'_> {
    /// The form of a trimmed cell. A `native` one is a value of a format with types.
    #[inline(always)]
    pub(crate) fn of(&mut self, text: &str, is_native: bool) -> Form {
        match number::plain(text.as_bytes()) {
            Some((_, 0)) => CLEAN | NUMBER | BOTH | WHOLE[0] | WHOLE[1] | ROUND,
            Some((whole, decimals)) => {
                let zeros = text.bytes().rev().take_while(|digit| *digit == b'0').count();
                let form =
                    NUMBER | STYLES[0] | when(zeros == decimals, ROUND) | when(zeros > 0, PADDED);
                let is_group =
                    decimals == 3 && whole <= 3 && !text.trim_start_matches('-').starts_with('0');
                CLEAN
                    | form
                    | if is_native { BOTH } else { when(is_group, STYLES[1] | WHOLE[1] | TWO_WAYS) }
            }
            None => self.of_other(text, is_native),
        }
    }

    fn of_other(&mut self, text: &str, is_native: bool) -> Form {
        if let Some(moment) = Moment::clean(text).filter(|_| self.date_format.is_none()) {
            return CLEAN | BOTH | of_moment(moment);
        } else if text.is_empty() {
            return EMPTY;
        } else if is_word(text) {
            return MISSING;
        } else if is_error(text) {
            return when(!self.is_earlier, ERROR);
        } else if text.len() > 64
            || !(text.bytes().any(|it| it.is_ascii_digit())
                || (!text.is_ascii() && text.contains(|it| ('０'..='９').contains(&it))))
        {
            return when(boolean(text, false).is_some(), BOOLEAN);
        }
        let narrowed = (!text.is_ascii()).then(|| number::narrow(text));
        let narrowed = narrowed.as_deref().unwrap_or(text);
        if let Some(first) = Moment::read(narrowed, self.date_format) {
            let styles = match first.is_slashed && self.date_format.is_none() {
                true if first.has_two_readings() => BOTH | TWO_WAYS,
                true if Moment::read(narrowed, Some(MONTH_FIRST)).is_none() => STYLES[0],
                _ => BOTH,
            };
            return of_moment(first) | styles;
        }
        let mut is_clean = false;
        let mut read = |mark| {
            self.scratch.clear();
            let it = number::read(text, mark, &mut self.scratch)?;
            is_clean |= mark == '.' && self.scratch == text && text.contains(['e', 'E']);
            let is_finite = it.is_round || self.scratch.parse().is_ok_and(f64::is_finite);
            let is_amount = it.unit.is_some() || it.has_brackets;
            let is_huge = it.is_round
                && it.whole_digits > 18
                && self.scratch.split('.').next().is_some_and(|it| it.parse::<i64>().is_err());
            (is_finite && !(is_amount && self.is_earlier))
                .then_some(Written { is_code: it.is_code || is_huge, ..it })
        };
        let first = read('.');
        let both =
            [first, if is_native || !narrowed.contains(['.', ',']) { first } else { read(',') }];
        let Some(it) = both[0].or(both[1]) else {
            let second =
                self.date_format.is_none().then(|| Moment::read(narrowed, Some(MONTH_FIRST)));
            let is_almost =
                narrowed.chars().all(|it| it.is_ascii_digit() || ".,'/ -+()%$€£¥".contains(it));
            return second
                .flatten()
                .map_or(when(is_almost, ALMOST), |it| of_moment(it) | STYLES[1]);
        };
        let styled =
            |at: usize| both[at].map_or(0, |it| STYLES[at] | when(!it.has_fraction, WHOLE[at]));
        let is_two_ways = matches!(both, [Some(a), Some(b)] if a.has_fraction != b.has_fraction);
        NUMBER
            | styled(0)
            | styled(1)
            | when(is_two_ways, TWO_WAYS)
            | when(both.iter().flatten().all(|it| it.is_round), ROUND)
            | when(it.whole_digits > 15, LONG)
            | when(it.is_code, CODE)
            | when(is_clean, CLEAN)
            | it.unit.map_or(0, |unit| (unit as Form + 1) << UNIT_SHIFT)
    }
}

fn of_moment(it: Moment) -> Form {
    DATE | when(it.is_slashed, SLASHED)
        | when(it.time.is_none(), WHOLE[0] | WHOLE[1])
        | when(it.has_short_year, SHORT_YEAR)
        | when(it.offset.is_some(), ZONED)
}

pub(crate) fn when(condition: bool, form: Form) -> Form {
    if condition { form } else { 0 }
}

/// Whether a cell is a number or a date, in any style.
pub(crate) fn is_value(text: &str) -> bool {
    Forms::default().of(text, false) & (NUMBER | DATE) != 0
}

/// Whether a cell is a word, which could be a name.
pub(crate) fn is_text(text: &str) -> bool {
    Forms::default().of(text, false) & !ALMOST == 0 && !text.parse().is_ok_and(f64::is_infinite)
}
