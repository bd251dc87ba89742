//! Parses dates and times in the formats that people commonly write.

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

/// A date with an optional time, and details of how it was written.
#[derive(Clone, Copy, Default)]
pub(crate) struct ParsedDate {
    /// Year, month and day.
    date: [u32; 3],
    /// Hours, minutes, seconds and microseconds.
    pub(crate) time: Option<[u32; 4]>,
    /// Minutes east of UTC.
    pub(crate) offset: Option<i32>,
    /// Whether the order of day and month depends on convention, as in `01/02/2024`.
    pub(crate) has_ambiguous_order: bool,
    /// Whether the year has two digits, so that the century is assumed.
    pub(crate) has_short_year: bool,
}

/// Consumes leading digits, and returns their value and count.
fn take_digits(text: &mut &str) -> Option<(u32, usize)> {
    let length = text.bytes().take_while(u8::is_ascii_digit).count();
    let value =
        text[..length].bytes().take(9).fold(0, |total, it| total * 10 + u32::from(it - b'0'));
    *text = &text[length..];
    (length > 0).then_some((value, length))
}

fn take_word<'a>(text: &mut &'a str) -> &'a str {
    let word;
    (word, *text) = text.split_at(text.bytes().take_while(u8::is_ascii_alphabetic).count());
    word
}

/// Consumes a number or a month name. Returns its value and digit count, which is 0 for a name.
fn take_component(text: &mut &str) -> Option<(u32, usize)> {
    take_digits(text).or_else(|| {
        let word = take_word(text);
        let is_month =
            |name: &&str| name.get(..word.len()).is_some_and(|it| it.eq_ignore_ascii_case(word));
        Some((MONTHS.iter().position(is_month).filter(|_| word.len() >= 3)? as u32 + 1, 0))
    })
}

fn take_separator(text: &mut &str) -> Option<char> {
    let first = text.chars().next().filter(|it| "-/., 年月".contains(*it))?;
    *text = text[first.len_utf8()..].trim_start_matches([' ', ',']);
    Some(first)
}

impl ParsedDate {
    /// Parses a cell. `format` is a `strptime` pattern, except that `DAY_FIRST` and `MONTH_FIRST`
    /// only set the order.
    pub(crate) fn parse(text: &str, format: Option<&str>) -> Option<Self> {
        let custom_format = format.filter(|it| ![DAY_FIRST, MONTH_FIRST].contains(it));
        let is_month_first = format.is_some_and(|it| it.starts_with("%m"));
        let parsed = custom_format
            .and_then(|it| Self::parse_with_format(text, it))
            .or_else(|| Self::parse_canonical(text));
        parsed
            .or_else(|| Self::parse_iso(text, b'T'))
            .or_else(|| Self::parse_common(text, is_month_first))
    }

    /// Parses the output format of [`Self::write_canonical`]. Fractional seconds and UTC offsets
    /// are not supported.
    #[inline]
    pub(crate) fn parse_canonical(text: &str) -> Option<Self> {
        Self::parse_iso(text, b' ')
    }

    /// Parses `2024-01-31`, optionally followed by `time_separator` and `12:00:00`. This is the
    /// fast path.
    #[inline]
    fn parse_iso(text: &str, time_separator: u8) -> Option<Self> {
        let two_digits = |tens: u8, ones: u8| {
            let tens = tens.wrapping_sub(b'0');
            let ones = ones.wrapping_sub(b'0');
            (tens < 10 && ones < 10).then(|| u32::from(tens) * 10 + u32::from(ones))
        };

        let [a, b, c, d, b'-', e, f, b'-', g, h, ref rest @ ..] = *text.as_bytes() else {
            return None;
        };
        let date =
            [two_digits(a, b)? * 100 + two_digits(c, d)?, two_digits(e, f)?, two_digits(g, h)?];
        let time = match *rest {
            [] => None,
            [separator, a, b, b':', c, d, b':', e, f] if separator == time_separator => {
                Some([two_digits(a, b)?, two_digits(c, d)?, two_digits(e, f)?, 0])
            }
            _ => return None,
        };

        let is_valid = time.is_none_or(|it| it[0] < 24 && it[1] < 60 && it[2] < 60);
        Self { date, time, ..Self::default() }.validate().filter(|_| is_valid)
    }

    fn parse_with_format(text: &str, format: &str) -> Option<Self> {
        let mut parsed = jiff::fmt::strtime::parse(format, text).ok()?;
        if parsed.day().is_none() && parsed.day_of_year().is_none() {
            parsed.set_day(Some(1)).ok()?;
        }

        // %Y would read `24` as the year 24.
        let datetime = parsed.to_datetime().ok().filter(|it| it.year() >= 1000)?;
        let offset = parsed.offset().map(|it| it.seconds() / 60);
        Some(Self { offset, ..Self::from_datetime(datetime, parsed.hour().is_some()) })
    }

    pub(crate) fn from_datetime(datetime: DateTime, has_time: bool) -> Self {
        let [hour, minute, second] =
            [datetime.hour(), datetime.minute(), datetime.second()].map(|it| it as u32);
        let time = [hour, minute, second, datetime.subsec_nanosecond() as u32 / 1000];
        let date = [datetime.year() as u32, datetime.month() as u32, datetime.day() as u32];
        Self { date, time: has_time.then_some(time), ..Self::default() }
    }

    /// Converts days since the end of 1899, as spreadsheets count them.
    pub(crate) fn from_spreadsheet_serial(days: f64) -> Option<Self> {
        // 25,569 is the spreadsheet day number of the Unix epoch.
        let milliseconds = ((days - 25_569.0) * 86_400_000.0).round() as i64;
        let datetime = jiff::Timestamp::from_millisecond(milliseconds).ok()?;
        Some(Self::from_datetime(jiff::tz::Offset::UTC.to_datetime(datetime), days.fract() != 0.0))
    }

    /// Parses a number as a date: by `format`, or as 20240131, a spreadsheet serial, or the epoch
    /// milliseconds of pandas' JSON.
    pub(crate) fn from_number(text: &str, format: Option<&str>) -> Option<Self> {
        if let Some(parsed) = format.and_then(|format| Self::parse_with_format(text, format)) {
            return Some(parsed);
        }

        let value: f64 = text.parse().ok()?;
        let whole = value as u32;
        match value {
            20_000.0..80_000.0 => Self::from_spreadsheet_serial(value),
            19e6..22e6 => {
                Self { date: [whole / 10_000, whole / 100 % 100, whole % 100], ..Self::default() }
                    .validate()
            }
            1e11..5e12 => Self::from_spreadsheet_serial(value / 86_400_000.0 + 25_569.0),
            _ => None,
        }
    }

    fn parse_common(mut text: &str, is_month_first: bool) -> Option<Self> {
        if let Some((weekday, rest)) =
            text.split_at_checked(text.bytes().take_while(u8::is_ascii_alphabetic).count())
            && weekday.len() >= 3
            && ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"]
                .iter()
                .any(|it| weekday.starts_with(it))
        {
            text = rest.trim_start_matches([',', ' ']);
        }

        let text = &mut text;
        // Each component is (value, digit count).
        let first = take_component(text)?;
        let separator = take_separator(text)?;
        let second = take_component(text)?;
        let second_separator = take_separator(text)?;
        let third = take_component(text)?;
        let has_ambiguous_order =
            "/-".contains(separator) && matches!((first.1, second.1), (1..=2, 1..=2));
        let year =
            if third.1 == 2 { third.0 + if third.0 < 69 { 2000 } else { 1900 } } else { third.0 };
        // The digit counts determine the order. A month name has 0 digits.
        let date = match (first.1, second.1, third.1) {
            (4, 0..=2, 1..=2)
                if (separator == second_separator && separator != ',' && separator != ' ')
                    || separator == '年' =>
            {
                [first.0, second.0, third.0]
            }
            (1..=2, 0, 2 | 4) => [year, second.0, first.0],
            (0, 1..=2, 4) => [year, first.0, second.0],
            (1..=2, 1..=2, 4)
                if separator == second_separator && has_ambiguous_order && is_month_first =>
            {
                [year, first.0, second.0]
            }
            (1..=2, 1..=2, 4)
                if separator == second_separator && (has_ambiguous_order || separator == '.') =>
            {
                [year, second.0, first.0]
            }
            _ => return None,
        };

        let has_short_year = first.1 < 4 && third.1 == 2;
        let mut parsed = Self { date, has_ambiguous_order, has_short_year, ..Self::default() };
        *text = text.trim_start_matches('日');
        if !text.is_empty() {
            *text = text.strip_prefix(['T', ' ', ','])?.trim_start();
            parsed.parse_time(text)?;
        }
        parsed.validate()
    }

    fn parse_time(&mut self, text: &mut &str) -> Option<()> {
        let digits_after = |text: &mut &str, prefixes: &[char]| {
            *text = text.strip_prefix(prefixes)?;
            take_digits(text)
        };

        let mut hour = take_digits(text)?.0;
        let minute = digits_after(text, &[':'])?.0;
        let second = digits_after(text, &[':']).unwrap_or_default().0;
        let (fraction, length) = digits_after(text, &['.', ',']).unwrap_or_default();
        let microseconds = fraction * 10_u32.pow(9 - length.min(9) as u32) / 1000;

        *text = text.trim_start();
        match &*take_word(text).to_ascii_uppercase() {
            meridiem @ ("AM" | "PM") if hour <= 12 => {
                hour = hour % 12 + if meridiem == "PM" { 12 } else { 0 }
            }
            "Z" | "UTC" | "GMT" => self.offset = Some(0),
            "" => {}
            _ => return None,
        }

        *text = text.trim_start();
        let sign = if text.starts_with('-') { -1 } else { 1 };
        if !text.is_empty() {
            let (hours, minutes) = match digits_after(text, &['+', '-'])? {
                (hhmm, 4) => (hhmm / 100, hhmm % 100),
                (hours, _) => (hours, digits_after(text, &[':']).unwrap_or_default().0),
            };
            (hours < 24 && minutes < 60).then_some(())?;
            self.offset = Some(sign * (hours * 60 + minutes) as i32);
        }

        self.time = Some([hour, minute, second, microseconds]);
        (text.is_empty() && hour < 24 && minute < 60 && second < 60).then_some(())
    }

    fn validate(self) -> Option<Self> {
        let [year, month, day] = self.date;
        Date::new(year as i16, month as i8, day as i8).ok().map(|_| self)
    }

    /// Returns whether swapping day and month gives a different valid date.
    pub(crate) fn has_two_readings(&self) -> bool {
        self.has_ambiguous_order && self.date[2] <= 12 && self.date[1] != self.date[2]
    }

    /// Appends the date in ISO 8601, with a space before the time.
    pub(crate) fn write_canonical(&self, has_time: bool, output: &mut String) {
        let mut push_two_digits = |prefix: &str, value: u32| {
            output.push_str(prefix);
            output.extend([value / 10 % 10, value % 10].map(|it| char::from(b'0' + it as u8)));
        };

        let [year, month, day] = self.date;
        let [hour, minute, second, microseconds] = self.time.unwrap_or_default();
        let fields = [
            ("", year / 100),
            ("", year),
            ("-", month),
            ("-", day),
            (" ", hour),
            (":", minute),
            (":", second),
        ];
        // The first four fields are the date.
        fields[..if has_time { 7 } else { 4 }]
            .iter()
            .for_each(|(prefix, value)| push_two_digits(prefix, *value));

        if has_time && microseconds > 0 {
            let _ = write!(output, ".{microseconds:06}");
        }
        if let Some(offset) = self.offset.filter(|_| has_time) {
            let sign = if offset < 0 { '-' } else { '+' };
            let _ = write!(output, "{sign}{:02}:{:02}", offset.abs() / 60, offset.abs() % 60);
        }
    }
}
