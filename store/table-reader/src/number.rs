//! Parses numbers as people write them: with either decimal mark, thousands separators, a currency
//! or a percent sign.

/// The aliases of each unit, canonical name first.
pub(crate) const UNITS: &[&[&str]] = &[
    &["%"],
    &["$", "US$", "USD"],
    &["€", "EUR"],
    &["£", "GBP"],
    &["¥", "JPY", "円"],
    &["CHF", "Fr."],
    &["₹", "INR"],
    &["₩", "KRW"],
    &["₽", "RUB"],
    &["R$", "BRL"],
    &["zł", "PLN"],
    &["CNY"],
    &["kr"],
    &["SEK"],
    &["NOK"],
    &["DKK"],
    &["Kč", "CZK"],
    &["₺", "TRY"],
    &["C$", "CAD"],
    &["A$", "AUD"],
];

/// How a number was written.
#[derive(Clone, Copy, Default)]
pub(crate) struct NumberSyntax {
    pub(crate) whole_digits: usize,
    pub(crate) has_fraction: bool,
    /// Whether there is no exponent, and no fraction other than 0.
    pub(crate) is_round: bool,
    /// Whether it looks like an identifier: it has leading zeros, or a phone number's `+`.
    pub(crate) is_code: bool,
    /// Whether it is a negative amount in parentheses, as in accounting.
    pub(crate) has_brackets: bool,
    /// An index into `UNITS`.
    pub(crate) unit: Option<usize>,
}

/// Parses a cell with the given decimal mark. Returns `None` unless it is a finite number.
pub fn parse_number(text: &str, decimal: char) -> Option<f64> {
    let mut normalized = String::new();
    normalize(text.trim(), decimal, &mut normalized)?;
    normalized.parse().ok().filter(|value: &f64| value.is_finite())
}

/// Counts the digits before and after the point of a plain number such as `-12.5`.
#[inline]
pub(crate) fn plain_digit_counts(text: &[u8]) -> Option<(usize, usize)> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let whole = digits.iter().take_while(|byte| byte.is_ascii_digit()).count();
    match &digits[whole..] {
        _ if whole == 0 || whole > 15 || (whole > 1 && digits[0] == b'0') => None,
        [] => Some((whole, 0)),
        [b'.', rest @ ..] if !rest.is_empty() && rest.iter().all(u8::is_ascii_digit) => {
            Some((whole, rest.len()))
        }
        _ => None,
    }
}

/// Converts full-width characters to their usual forms. NFKC is unsuitable, because it turns 10²
/// into 102.
pub(crate) fn to_half_width(text: &str) -> String {
    let convert = |character| match character {
        '！'..='～' => char::from((u32::from(character) - 0xfee0) as u8),
        '−' | '–' => '-',
        '’' => '\'',
        '￥' => '¥',
        _ if character.is_whitespace() => ' ',
        _ => character,
    };
    text.chars().map(convert).collect()
}

/// Appends the number in canonical form. Appends nothing if `text` is not a number.
pub(crate) fn normalize(
    text: &str,
    decimal: char,
    normalized: &mut String,
) -> Option<NumberSyntax> {
    let half_width_text = (!text.is_ascii()).then(|| to_half_width(text));
    let mut text = half_width_text.as_deref().unwrap_or(text);
    let mut syntax = NumberSyntax::default();
    let mut sign = None;

    // Sign, brackets and unit come in any order.
    while !(text.starts_with(is_digit) && text.ends_with(is_digit)) {
        let inner = text.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
        if let Some(inner) = inner.filter(|_| sign.is_none()) {
            text = inner;
            sign = Some('-');
            syntax.has_brackets = true;
        } else if text.starts_with(['-', '+']) && sign.is_none() {
            sign = text.chars().next();
            text = &text[1..];
        } else if let Some((unit, rest)) = split_unit(text).filter(|_| syntax.unit.is_none()) {
            syntax.unit = Some(unit);
            text = rest.trim_matches(' ');
        } else {
            break;
        }
    }

    let (text, exponent) = text.split_at(text.find(['e', 'E']).unwrap_or(text.len()));
    let exponent_digits =
        exponent.get(1..).map(|rest| rest.strip_prefix(['-', '+']).unwrap_or(rest));
    let (whole, fraction) = text.split_once(decimal).unwrap_or((text, ""));
    syntax.has_fraction = whole.len() < text.len() || exponent_digits.is_some();

    let is_valid = exponent_digits
        .is_none_or(|it| (1..=3).contains(&it.len()) && it.chars().all(is_digit))
        && fraction.chars().all(is_digit)
        && !(whole.is_empty() && fraction.is_empty())
        && !text.ends_with(',')
        && (whole.chars().all(is_digit) || has_valid_grouping(whole, decimal));
    if !is_valid {
        return None;
    }

    syntax.whole_digits = whole.chars().filter(|it| is_digit(*it)).count();
    syntax.is_round = exponent_digits.is_none() && fraction.bytes().all(|digit| digit == b'0');
    syntax.is_code = (whole.len() > 1 && whole.starts_with('0'))
        || (sign == Some('+') && syntax.whole_digits > 6 && !syntax.has_fraction);

    normalized.extend(sign.filter(|sign| *sign == '-'));
    let whole = Some(whole.trim_start_matches('0')).filter(|it| !it.is_empty()).unwrap_or("0");
    normalized.extend(whole.chars().filter(|it| is_digit(*it)));
    normalized.extend([if fraction.is_empty() { "" } else { "." }, fraction, exponent]);
    Some(syntax)
}

fn split_unit(text: &str) -> Option<(usize, &str)> {
    let is_numeric_char =
        |it: char| is_digit(it) || matches!(it, ' ' | '-' | '+' | '(' | ')' | ',');
    let end = text.trim_end_matches(|it| !is_numeric_char(it)).len();
    let (unit, rest) = match text.find(is_numeric_char)? {
        0 => (&text[end..], &text[..end]),
        position => text.split_at(position),
    };

    // `CAD12` is an identifier, not an amount.
    let is_code =
        text.starts_with(unit) && rest.starts_with(is_digit) && unit.ends_with(char::is_alphabetic);
    let is_match =
        |alias: &&str| alias.as_bytes().first() == unit.as_bytes().first() && *alias == unit;
    Some((
        UNITS.iter().position(|aliases| aliases.iter().any(is_match)).filter(|_| !is_code)?,
        rest,
    ))
}

fn is_digit(character: char) -> bool {
    character.is_ascii_digit()
}

/// Returns whether the thousands separators in an integer part are correctly placed.
fn has_valid_grouping(whole: &str, decimal: char) -> bool {
    let mark = whole.chars().find(|it| !is_digit(*it));
    let Some(mark) = mark.filter(|it| *it != decimal && ".,' ".contains(*it)) else { return false };

    let sizes = whole.split(mark).map(|it| if it.chars().all(is_digit) { it.len() } else { 0 });
    match &Vec::from_iter(sizes)[..] {
        _ if whole.starts_with('0') => false,
        [1..=3, rest @ ..] if rest.len() <= 4 && rest.iter().all(|size| *size == 3) => true,
        // In India, only the last group has three digits.
        [1..=2, middle @ .., 3] => mark == ',' && middle.iter().all(|size| *size == 2),
        _ => false,
    }
}
