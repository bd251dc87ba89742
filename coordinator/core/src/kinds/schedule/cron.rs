//! Parses cron expressions in crontab or AWS syntax. The `croner` library computes the times; AWS
//! forms that it lacks are rewritten first.

use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::ZonedDateTime;

use super::TimingError;

const MAX_EXPRESSION_BYTES: usize = 1_000;
const MONTHS: [&str; 12] =
    ["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"];
/// The minimum and maximum of the minute, hour, day and month fields.
const FIELD_RANGES: [(u32, u32); 4] = [(0, 59), (0, 23), (1, 31), (1, 12)];
const DAY_FIELD: usize = 2;
const WEEKDAY_FIELD: usize = 4;

/// A parsed cron expression.
#[derive(Debug)]
pub(super) struct Cron {
    pattern: croner::Cron,
    /// The `N` in a day field `L-N` (`N` days before the month's last day). `croner` lacks this
    /// form, so `pattern` matches all candidate days and `matches_day` picks the right day for each
    /// month.
    last_day_offset: Option<i8>,
}

impl Cron {
    /// Parses five crontab fields, or AWS's `cron(…)`, which adds a year and counts Sunday as
    /// day 1. Six bare fields are rejected, because tools disagree on whether they begin with
    /// seconds or end with a year.
    pub(super) fn parse(text: &str) -> Result<Self, TimingError> {
        let aws_body = text.trim().strip_prefix("cron(").and_then(|rest| rest.strip_suffix(')'));
        let fields: Vec<&str> = aws_body.unwrap_or(text).split_whitespace().collect();
        let syntax_error = |problem: String| {
            let expected = match aws_body {
                Some(_) => {
                    "cron(MINUTE HOUR DAY MONTH WEEKDAY YEAR), such as `cron(30 2 ? * MON-FRI *)`"
                }
                None if text.starts_with("rate(") || text.starts_with("at(") => {
                    "MINUTE HOUR DAY MONTH WEEKDAY; use --every for a rate, or --at for a single run"
                }
                None if text.contains('?') => {
                    "MINUTE HOUR DAY MONTH WEEKDAY, or AWS's form inside cron(…), such as `cron(0 12 * * ? *)`"
                }
                None => "MINUTE HOUR DAY MONTH WEEKDAY, such as `30 2 * * mon-fri`",
            };
            TimingError::InvalidCron { expression: text.to_owned(), problem, expected }
        };

        let rewrite_field = |index: usize| match aws_body {
            Some(_) => rewrite_aws_field(index, &fields[index].to_uppercase()),
            None => fields[index].to_owned(),
        };
        let pattern = match (aws_body, fields.as_slice()) {
            _ if text.len() > MAX_EXPRESSION_BYTES => {
                return Err(syntax_error("is too long".into()));
            }
            (None, [name]) if name.starts_with('@') => (*name).to_owned(),
            (None, [_, _, _, _, _]) | (Some(_), [_, _, _, _, _, _]) => {
                // The leading 0 is the seconds field.
                format!("0 {}", Vec::from_iter((0..fields.len()).map(rewrite_field)).join(" "))
            }
            _ => {
                return Err(syntax_error(format!(
                    "has {}",
                    crate::text::format_count(fields.len(), "field")
                )));
            }
        };

        let parser = CronParser::builder()
            .seconds(Seconds::Optional)
            .year(Year::Optional)
            .alternative_weekdays(aws_body.is_some())
            .sloppy_ranges(true)
            .fixed_time_rule(FixedTimeRule::NoWildcard)
            .build();
        let weekdays =
            if aws_body.is_some() { "1 to 7 or SUN to SAT" } else { "0 to 7 or sun to sat" };
        // (field name, allowed values, largest step)
        let ranges = [
            ("minute", "0 to 59", 60),
            ("hour", "0 to 23", 24),
            ("day", "1 to 31", 31),
            ("month", "1 to 12 or jan to dec", 12),
            ("weekday", weekdays, 7),
            ("year", "a year", u32::MAX),
        ];

        // Parse each field separately, so that the error can name it.
        let indexed_fields = fields.iter().zip(ranges).enumerate().filter(|_| fields.len() > 1);
        for (index, (field, (name, range, max_step))) in indexed_fields {
            let mut isolated_fields = vec!["*".to_owned(); fields.len()];
            isolated_fields[index] = rewrite_field(index);
            let problem = |detail| TimingError::InvalidCronField {
                expression: text.to_owned(),
                name,
                value: field.to_string(),
                problem: detail,
            };
            if parser.parse(&format!("0 {}", isolated_fields.join(" "))).is_err() {
                return Err(problem(format!("is not {range}, or a list, range or step of these")));
            }

            let steps =
                field.split(',').filter_map(|part| part.split_once('/')?.1.parse::<u32>().ok());
            if steps.max().is_some_and(|step| step > max_step) {
                return Err(problem(format!("has a step beyond {range}: use a rate, such as 90m")));
            }
        }

        let last_day_offset = aws_body.and_then(|_| days_before_last(fields[DAY_FIELD]));
        if last_day_offset.is_some() && !matches!(fields[WEEKDAY_FIELD], "?" | "*") {
            return Err(syntax_error(
                "specifies both an offset from the last day of the month and a weekday".into(),
            ));
        }
        let pattern = parser.parse(&pattern).map_err(|_| syntax_error("is invalid".into()))?;
        Ok(Self { pattern, last_day_offset })
    }

    /// Returns the first occurrence after `time`.
    pub(super) fn next_after(&self, time: &ZonedDateTime) -> Option<ZonedDateTime> {
        // `false` excludes the starting time itself.
        let mut occurrence = self.pattern.find_next_occurrence(time, false).ok()?;
        while !self.matches_day(&occurrence) {
            occurrence =
                self.pattern.find_next_occurrence(&occurrence.end_of_day().ok()?, false).ok()?;
        }
        Some(occurrence)
    }

    /// Returns the last occurrence at or before `time`.
    pub(super) fn at_or_before(&self, time: &ZonedDateTime) -> Option<ZonedDateTime> {
        // `true` includes the starting time itself.
        let mut occurrence = self.pattern.find_previous_occurrence(time, true).ok()?;
        while !self.matches_day(&occurrence) {
            let midnight = occurrence.start_of_day().ok()?;
            occurrence = self.pattern.find_previous_occurrence(&midnight, false).ok()?;
        }
        Some(occurrence)
    }

    fn matches_day(&self, time: &ZonedDateTime) -> bool {
        self.last_day_offset.is_none_or(|days| time.days_in_month() - time.day() == days)
    }
}

fn days_before_last(day: &str) -> Option<i8> {
    let days = day.strip_prefix(['L', 'l'])?.strip_prefix('-')?.parse::<i8>().ok()?;
    (0..=30).contains(&days).then_some(days)
}

/// Rewrites the AWS field at `index` into a form that `croner` supports.
fn rewrite_aws_field(index: usize, field: &str) -> String {
    if let Some(days) = days_before_last(field).filter(|_| index == DAY_FIELD) {
        // A month has 28 to 31 days.
        return format!("{}-{}", (28 - days).max(1), 31 - days);
    }

    let part = |part: &str| match (index, part) {
        // The last day of the week.
        (WEEKDAY_FIELD, "L") => "SAT".to_owned(),
        _ => split_wrapping_range(index, part).unwrap_or_else(|| part.to_owned()),
    };
    Vec::from_iter(field.split(',').map(part)).join(",")
}

/// Splits a range that wraps around into two: the hours `22-5/3` become `22-23/3,1-5/3`.
fn split_wrapping_range(index: usize, part: &str) -> Option<String> {
    let (low, high) = *FIELD_RANGES.get(index)?;
    let parse_value = |text: &str| {
        // Only the month field, whose maximum is 12, accepts names.
        let month = (1..).zip(MONTHS).find(|(_, name)| high == 12 && *name == text);
        let number = month.map_or_else(|| text.parse::<u32>().ok(), |(number, _)| Some(number));
        number.filter(|number| (low..=high).contains(number))
    };

    let (range, step) = part.split_once('/').unwrap_or((part, "1"));
    let (first, last) = range.split_once('-')?;
    let first = parse_value(first)?;
    let last = parse_value(last)?;
    let step = step.parse::<u32>().ok().filter(|step| *step > 0 && first > last)?;

    let wrapped_start = low + (step - 1 - (high - first) % step);
    let second_range = (wrapped_start <= last).then(|| format!(",{wrapped_start}-{last}/{step}"));
    Some(format!("{first}-{high}/{step}{}", second_range.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapping_hour_ranges_continue_past_midnight() {
        for (first, last) in (0..24).flat_map(|first| (0..first).map(move |last| (first, last))) {
            for step in [1, 2, 5, 7, 24] {
                let text = format!("cron(0 {first}-{last}/{step} * * ? *)");
                let cron = Cron::parse(&text).expect("valid").pattern;
                let matching_hours =
                    (0..24).filter(|hour| cron.pattern.hour_match(*hour).expect("an hour"));

                let mut expected: Vec<u32> =
                    (first..=last + 24).step_by(step).map(|hour| hour % 24).collect();
                expected.sort_unstable();
                assert_eq!(Vec::from_iter(matching_hours), expected, "{text}");
            }
        }
    }

    #[test]
    fn errors_quote_the_invalid_field() {
        for (text, expected) in [
            ("cron(0 25-2 * * ? *)", "the hour `25-2` is not 0 to 23"),
            ("cron(0 20-2/0 * * ? *)", "the hour `20-2/0`"),
            ("cron(0 20-2/4294967295 * * ? *)", "the hour `20-2/4294967295`"),
            ("cron(0 nov-feb * * ? *)", "the hour `nov-feb`"),
            ("cron(0 9 L-31 * ? *)", "the day `L-31`"),
            ("cron(0 9 L-3 * MON *)", "and a weekday"),
            ("cron(0 9 * * ? 2030-2027)", "the year `2030-2027`"),
            ("0 20-2 * * *", "the hour `20-2`"),
            ("0 12 * * ? *", "inside cron(…)"),
            ("rate(5 minutes)", "--every"),
        ] {
            let error = Cron::parse(text).expect_err("invalid").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
