//! Numbers as people write them: with either decimal mark, groups of digits, a currency or a percent sign.

/// Signs that mean the same follow each other, and the first is the unit.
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
pub(crate) struct Written {
    pub(crate) whole_digits: usize,
    pub(crate) has_fraction: bool,
    /// Whether there is no exponent, and no fraction other than 0.
    pub(crate) is_round: bool,
    /// Zeros in front, or the sign of a telephone number.
    pub(crate) is_code: bool,
    /// Negative, as accountants write it.
    pub(crate) has_brackets: bool,
    /// An index of `UNITS`.
    pub(crate) unit: Option<usize>,
}

/// The value of a cell with this decimal mark, if it is a finite number.
pub fn number(text: &str, decimal: char) -> Option<f64> {
    let mut clean = String::new();
    read(text.trim(), decimal, &mut clean)?;
    clean.parse().ok().filter(|value: &f64| value.is_finite())
}

/// For `-12.5` and its like: the numbers of digits before and after the point.
#[inline]
pub(crate) fn plain(text: &[u8]) -> Option<(usize, usize)> {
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

/// Full-width signs as those of ASCII. NFKC would also make 102 of 10².
pub(crate) fn narrow(text: &str) -> String {
    let one = |letter| match letter {
        '！'..='～' => char::from((u32::from(letter) - 0xfee0) as u8),
        '−' | '–' => '-',
        '’' => '\'',
        '￥' => '¥',
        _ if letter.is_whitespace() => ' ',
        _ => letter,
    };
    text.chars().map(one).collect()
}

/// Appends the number as programs write it, or nothing.
pub(crate) fn read(text: &str, decimal: char, clean: &mut String) -> Option<Written> {
    let narrowed = (!text.is_ascii()).then(|| narrow(text));
    let (mut text, mut it) = (narrowed.as_deref().unwrap_or(text), Written::default());
    let mut sign = None;
    // Sign, brackets and unit come in any order.
    while !(text.starts_with(is_digit) && text.ends_with(is_digit)) {
        let inner = text.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
        if let Some(inner) = inner.filter(|_| sign.is_none()) {
            (text, sign, it.has_brackets) = (inner, Some('-'), true);
        } else if text.starts_with(['-', '+']) && sign.is_none() {
            (sign, text) = (text.chars().next(), &text[1..]);
        } else if let Some((unit, rest)) = without_unit(text).filter(|_| it.unit.is_none()) {
            (it.unit, text) = (Some(unit), rest.trim_matches(' '));
        } else {
            break;
        }
    }
    let (text, exponent) = text.split_at(text.find(['e', 'E']).unwrap_or(text.len()));
    let power = exponent.get(1..).map(|rest| rest.strip_prefix(['-', '+']).unwrap_or(rest));
    let (whole, fraction) = text.split_once(decimal).unwrap_or((text, ""));
    it.has_fraction = whole.len() < text.len() || power.is_some();
    let is_valid = power.is_none_or(|it| (1..=3).contains(&it.len()) && it.chars().all(is_digit))
        && fraction.chars().all(is_digit)
        && !(whole.is_empty() && fraction.is_empty())
        && !text.ends_with(',')
        && (whole.chars().all(is_digit) || is_grouped(whole, decimal));
    if !is_valid {
        return None;
    }
    it.whole_digits = whole.chars().filter(|it| is_digit(*it)).count();
    it.is_round = power.is_none() && fraction.bytes().all(|digit| digit == b'0');
    it.is_code = (whole.len() > 1 && whole.starts_with('0'))
        || (sign == Some('+') && it.whole_digits > 6 && !it.has_fraction);
    clean.extend(sign.filter(|sign| *sign == '-'));
    let whole = Some(whole.trim_start_matches('0')).filter(|it| !it.is_empty()).unwrap_or("0");
    clean.extend(whole.chars().filter(|it| is_digit(*it)));
    clean.extend([if fraction.is_empty() { "" } else { "." }, fraction, exponent]);
    Some(it)
}

fn without_unit(text: &str) -> Option<(usize, &str)> {
    let is_inner = |it: char| is_digit(it) || matches!(it, ' ' | '-' | '+' | '(' | ')' | ',');
    let end = text.trim_end_matches(|it| !is_inner(it)).len();
    let (unit, rest) = match text.find(is_inner)? {
        0 => (&text[end..], &text[..end]),
        at => text.split_at(at),
    };
    // `CAD12` is a code.
    let is_code =
        text.starts_with(unit) && rest.starts_with(is_digit) && unit.ends_with(char::is_alphabetic);
    let is_it = |sign: &&str| sign.as_bytes().first() == unit.as_bytes().first() && *sign == unit;
    Some((UNITS.iter().position(|signs| signs.iter().any(is_it)).filter(|_| !is_code)?, rest))
}

fn is_digit(letter: char) -> bool {
    letter.is_ascii_digit()
}

fn is_grouped(whole: &str, decimal: char) -> bool {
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
