//! Dates and times as people write them.

use std::fmt::Write;

use jiff::civil::{Date, DateTime};

pub(crate) const DAY_FIRST: &str = "%d/%m/%Y";
pub(crate) const MONTH_FIRST: &str = "%m/%d/%Y";
const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];

/// A moment as a cell has it.
#[derive(Clone, Copy, Default)]
pub(crate) struct Moment {
    day: [u32; 3],
    /// Hours, minutes, seconds and microseconds.
    pub(crate) time: Option<[u32; 4]>,
    /// Minutes east of UTC.
    pub(crate) offset: Option<i32>,
    /// Whether only a convention says which number is the month.
    pub(crate) is_slashed: bool,
    /// Whether only a convention says which century it is.
    pub(crate) has_short_year: bool,
}

fn digits(text: &mut &str) -> Option<(u32, usize)> {
    let length = text.bytes().take_while(u8::is_ascii_digit).count();
    let value = text[..length].bytes().take(9).fold(0, |all, it| all * 10 + u32::from(it - b'0'));
    *text = &text[length..];
    (length > 0).then_some((value, length))
}

fn word<'a>(text: &mut &'a str) -> &'a str {
    let word;
    (word, *text) = text.split_at(text.bytes().take_while(u8::is_ascii_alphabetic).count());
    word
}

/// A number and its length, or a month, whose length is 0.
fn piece(text: &mut &str) -> Option<(u32, usize)> {
    digits(text).or_else(|| {
        let word = word(text);
        let is_it =
            |name: &&str| name.get(..word.len()).is_some_and(|it| it.eq_ignore_ascii_case(word));
        Some((MONTHS.iter().position(is_it).filter(|_| word.len() >= 3)? as u32 + 1, 0))
    })
}

fn gap(text: &mut &str) -> Option<char> {
    let first = text.chars().next().filter(|it| "-/., 年月".contains(*it))?;
    *text = text[first.len_utf8()..].trim_start_matches([' ', ',']);
    Some(first)
}

impl Moment {
    /// Reads a cell. `format` is one for `strptime`; those of `DAY_FIRST` and `MONTH_FIRST` stand for all with their order.
    pub(crate) fn read(text: &str, format: Option<&str>) -> Option<Self> {
        let given = format.filter(|it| ![DAY_FIRST, MONTH_FIRST].contains(it));
        let is_month_first = format.is_some_and(|it| it.starts_with("%m"));
        let found = given.and_then(|it| Self::given(text, it)).or_else(|| Self::clean(text));
        found.or_else(|| Self::iso(text, b'T')).or_else(|| Self::usual(text, is_month_first))
    }

    /// A cell that [`Self::write`] would not change, if it has neither a fraction nor an offset.
    #[inline]
    pub(crate) fn clean(text: &str) -> Option<Self> {
        Self::iso(text, b' ')
    }

    /// A quick way for `2024-01-31`, and for that with `gap` and `12:00:00`.
    #[inline]
    fn iso(text: &str, gap: u8) -> Option<Self> {
        let two = |tens: u8, ones: u8| {
            let (tens, ones) = (tens.wrapping_sub(b'0'), ones.wrapping_sub(b'0'));
            (tens < 10 && ones < 10).then(|| u32::from(tens) * 10 + u32::from(ones))
        };
        let [a, b, c, d, b'-', e, f, b'-', g, h, ref rest @ ..] = *text.as_bytes() else {
            return None;
        };
        let day = [two(a, b)? * 100 + two(c, d)?, two(e, f)?, two(g, h)?];
        let time = match *rest {
            [] => None,
            [own, a, b, b':', c, d, b':', e, f] if own == gap => {
                Some([two(a, b)?, two(c, d)?, two(e, f)?, 0])
            }
            _ => return None,
        };
        let is_valid = time.is_none_or(|it| it[0] < 24 && it[1] < 60 && it[2] < 60);
        Self { day, time, ..Self::default() }.valid().filter(|_| is_valid)
    }

    fn given(text: &str, format: &str) -> Option<Self> {
        let mut found = jiff::fmt::strtime::parse(format, text).ok()?;
        if found.day().is_none() && found.day_of_year().is_none() {
            found.set_day(Some(1)).ok()?;
        }
        // %Y would read 24 as a year of antiquity.
        let at = found.to_datetime().ok().filter(|it| it.year() >= 1000)?;
        let offset = found.offset().map(|it| it.seconds() / 60);
        Some(Self { offset, ..Self::of(at, found.hour().is_some()) })
    }

    pub(crate) fn of(at: DateTime, is_timed: bool) -> Self {
        let [hour, minute, second] = [at.hour(), at.minute(), at.second()].map(|it| it as u32);
        let time = [hour, minute, second, at.subsec_nanosecond() as u32 / 1000];
        let day = [at.year() as u32, at.month() as u32, at.day() as u32];
        Self { day, time: is_timed.then_some(time), ..Self::default() }
    }

    /// Days since the end of 1899, as spreadsheets count them.
    pub(crate) fn of_serial(days: f64) -> Option<Self> {
        let milliseconds = ((days - 25_569.0) * 86_400_000.0).round() as i64;
        let at = jiff::Timestamp::from_millisecond(milliseconds).ok()?;
        Some(Self::of(jiff::tz::Offset::UTC.to_datetime(at), days.fract() != 0.0))
    }

    /// A number where a date is expected: in the format, or 20240131, a spreadsheet's day, or the milliseconds of pandas' JSON.
    pub(crate) fn of_digits(text: &str, format: Option<&str>) -> Option<Self> {
        if let Some(it) = format.and_then(|format| Self::given(text, format)) {
            return Some(it);
        }
        let value: f64 = text.parse().ok()?;
        let whole = value as u32;
        match value {
            20_000.0..80_000.0 => Self::of_serial(value),
            19e6..22e6 => {
                Self { day: [whole / 10_000, whole / 100 % 100, whole % 100], ..Self::default() }
                    .valid()
            }
            1e11..5e12 => Self::of_serial(value / 86_400_000.0 + 25_569.0),
            _ => None,
        }
    }

    fn usual(mut text: &str, is_month_first: bool) -> Option<Self> {
        if let Some((day, rest)) =
            text.split_at_checked(text.bytes().take_while(u8::is_ascii_alphabetic).count())
            && day.len() >= 3
            && ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"]
                .iter()
                .any(|it| day.starts_with(it))
        {
            text = rest.trim_start_matches([',', ' ']);
        }
        let text = &mut text;
        let (a, mark, b, again, c) =
            (piece(text)?, gap(text)?, piece(text)?, gap(text)?, piece(text)?);
        let is_slashed = "/-".contains(mark) && matches!((a.1, b.1), (1..=2, 1..=2));
        let year = if c.1 == 2 { c.0 + if c.0 < 69 { 2000 } else { 1900 } } else { c.0 };
        let day = match (a.1, b.1, c.1) {
            (4, 0..=2, 1..=2) if (mark == again && mark != ',' && mark != ' ') || mark == '年' => {
                [a.0, b.0, c.0]
            }
            (1..=2, 0, 2 | 4) => [year, b.0, a.0],
            (0, 1..=2, 4) => [year, a.0, b.0],
            (1..=2, 1..=2, 4) if mark == again && is_slashed && is_month_first => [year, a.0, b.0],
            (1..=2, 1..=2, 4) if mark == again && (is_slashed || mark == '.') => [year, b.0, a.0],
            _ => return None,
        };
        let has_short_year = a.1 < 4 && c.1 == 2;
        let mut it = Self { day, is_slashed, has_short_year, ..Self::default() };
        *text = text.trim_start_matches('日');
        if !text.is_empty() {
            *text = text.strip_prefix(['T', ' ', ','])?.trim_start();
            it.read_time(text)?;
        }
        it.valid()
    }

    fn read_time(&mut self, text: &mut &str) -> Option<()> {
        let after = |text: &mut &str, marks: &[char]| {
            *text = text.strip_prefix(marks)?;
            digits(text)
        };
        let (mut hour, minute) = (digits(text)?.0, after(text, &[':'])?.0);
        let second = after(text, &[':']).unwrap_or_default().0;
        let (fraction, length) = after(text, &['.', ',']).unwrap_or_default();
        let micro = fraction * 10_u32.pow(9 - length.min(9) as u32) / 1000;
        *text = text.trim_start();
        match &*word(text).to_ascii_uppercase() {
            half @ ("AM" | "PM") if hour <= 12 => {
                hour = hour % 12 + if half == "PM" { 12 } else { 0 }
            }
            "Z" | "UTC" | "GMT" => self.offset = Some(0),
            "" => {}
            _ => return None,
        }
        *text = text.trim_start();
        let sign = if text.starts_with('-') { -1 } else { 1 };
        if !text.is_empty() {
            let (hours, minutes) = match after(text, &['+', '-'])? {
                (both, 4) => (both / 100, both % 100),
                (hours, _) => (hours, after(text, &[':']).unwrap_or_default().0),
            };
            (hours < 24 && minutes < 60).then_some(())?;
            self.offset = Some(sign * (hours * 60 + minutes) as i32);
        }
        self.time = Some([hour, minute, second, micro]);
        (text.is_empty() && hour < 24 && minute < 60 && second < 60).then_some(())
    }

    fn valid(self) -> Option<Self> {
        let [year, month, day] = self.day;
        Date::new(year as i16, month as i8, day as i8).ok().map(|_| self)
    }

    /// Whether day and month can be exchanged, and differ.
    pub(crate) fn has_two_readings(&self) -> bool {
        self.is_slashed && self.day[2] <= 12 && self.day[1] != self.day[2]
    }

    /// Appends it as in ISO 8601, with a space before the time.
    pub(crate) fn write(&self, is_timed: bool, clean: &mut String) {
        let mut two = |before: &str, value: u32| {
            clean.push_str(before);
            clean.extend([value / 10 % 10, value % 10].map(|it| char::from(b'0' + it as u8)));
        };
        let ([year, month, day], [hour, minute, second, micro]) =
            (self.day, self.time.unwrap_or_default());
        let pieces = [
            ("", year / 100),
            ("", year),
            ("-", month),
            ("-", day),
            (" ", hour),
            (":", minute),
            (":", second),
        ];
        pieces[..if is_timed { 7 } else { 4 }]
            .iter()
            .for_each(|(before, value)| two(before, *value));
        if is_timed && micro > 0 {
            let _ = write!(clean, ".{micro:06}");
        }
        if let Some(offset) = self.offset.filter(|_| is_timed) {
            let sign = if offset < 0 { '-' } else { '+' };
            let _ = write!(clean, "{sign}{:02}:{:02}", offset.abs() / 60, offset.abs() % 60);
        }
    }
}
