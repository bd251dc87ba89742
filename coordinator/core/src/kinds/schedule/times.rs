//! Computes a schedule's run times, in milliseconds since the Unix epoch.

mod error;

use std::fmt;

use api::document::nearest;
use api::units::Span;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};

pub use self::error::TimingError;
use super::cron::Cron;

/// Shortest time between two runs.
const EVERY_MIN: Span = Span::seconds(1);
/// Longest time between two runs: ten years.
const EVERY_MAX: Span = Span::seconds(3_660 * 86_400);

/// The unparsed settings that determine when a schedule is due; see
/// [`ScheduleSpec`](super::ScheduleSpec).
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[allow(missing_docs, reason = "see `ScheduleSpec`")]
pub struct Timing<'a> {
    pub cron: Option<&'a str>,
    pub every: Option<Span>,
    pub at: Option<&'a str>,
    pub start: Option<&'a str>,
    pub end: Option<&'a str>,
    pub zone: &'a str,
}

/// Formats as "30 2 * * * (Europe/Berlin)" or "every 15m until 2026-12-31".
impl fmt::Display for Timing<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.every, self.at) {
            (Some(every), _) => write!(f, "every {every}")?,
            (_, Some(at)) => write!(f, "at {at} ({})", self.zone)?,
            _ => write!(f, "{} ({})", self.cron.unwrap_or_default(), self.zone)?,
        }
        self.start.map_or(Ok(()), |start| write!(f, " from {start}"))?;
        self.end.map_or(Ok(()), |end| write!(f, " until {end}"))
    }
}

/// A parsed schedule that yields run times.
#[derive(Debug)]
pub struct Times {
    rule: Rule,
    zone: TimeZone,
    start: Option<u64>,
    end: u64,
}

#[derive(Debug)]
enum Rule {
    Cron(Box<Cron>),
    /// A fixed interval in milliseconds.
    Every(u64),
}

impl Times {
    /// Parses settings that have exactly one of `cron`, `every` and `at`. The error is a message
    /// for the user.
    pub fn parse(timing: Timing<'_>) -> Result<Self, TimingError> {
        let rule = match timing {
            Timing { cron: Some(cron), every: None, at: None, .. } => {
                Rule::Cron(Box::new(Cron::parse(cron)?))
            }
            Timing { cron: None, every: Some(every), at: None, .. } => {
                if !(EVERY_MIN..=EVERY_MAX).contains(&every) {
                    return Err(TimingError::IntervalOutOfRange { interval: every });
                }
                Rule::Every(every.as_millis())
            }
            // A single time is an interval schedule whose start and end are equal.
            Timing { cron: None, every: None, at: Some(_), start: None, end: None, .. } => {
                Rule::Every(1)
            }
            _ => return Err(TimingError::AmbiguousTiming),
        };

        let zone = parse_zone(timing.zone)?;
        let [start, end] = [timing.start, timing.end]
            .map(|text| text.or(timing.at).map(|text| parse_time(text, &zone)).transpose());
        Ok(Self { rule, start: start?, end: end?.unwrap_or(u64::MAX), zone })
    }

    /// Returns the start time of an interval schedule, if it has one.
    pub(super) fn first(&self) -> Option<u64> {
        self.start.filter(|start| matches!(self.rule, Rule::Every(_)) && *start <= self.end)
    }

    /// Returns the first run time after `time`. An interval with no start counts from `time`.
    pub fn after(&self, time: u64) -> Option<u64> {
        let next = match (&self.rule, self.start) {
            (Rule::Cron(cron), start) => {
                let time = time.max(start.unwrap_or_default().saturating_sub(1));
                millis(&cron.after(&self.local(time)?)?)
            }
            (Rule::Every(_), Some(start)) if time < start => Some(start),
            (Rule::Every(every), start) => {
                time.checked_add(every - start.map_or(0, |start| (time - start) % every))
            }
        };
        next.filter(|next| *next <= self.end)
    }

    /// Returns the run times from `now` back to `first`, which must itself be a run time.
    pub fn back(&self, first: u64, now: u64) -> impl Iterator<Item = u64> {
        let at_or_before = move |time: u64| match &self.rule {
            Rule::Cron(cron) => {
                let second = self.local(time / 1_000 * 1_000)?;
                millis(&cron.at_or_before(&second)?)
            }
            Rule::Every(every) => Some(first + time.checked_sub(first)? / every * every),
        };

        let all = std::iter::successors(at_or_before(now.min(self.end)), move |time| {
            at_or_before(time.checked_sub(1)?)
        });
        all.take_while(move |time| *time >= first)
    }

    /// Formats a time like "2026-03-29T03:00:00+02:00".
    pub fn show(&self, time: u64) -> String {
        self.format(time, "%Y-%m-%dT%H:%M:%S%:z")
    }

    /// Formats a time in the schedule's time zone with a `strftime` pattern.
    pub(crate) fn format(&self, time: u64, format: &str) -> String {
        let text = |time: ZonedDateTime| time.strftime(format).to_string();
        self.local(time).map(text).unwrap_or_default()
    }

    fn local(&self, time: u64) -> Option<ZonedDateTime> {
        let time = Timestamp::from_millisecond(time.try_into().ok()?).ok()?;
        Some(time.to_zoned_datetime(self.zone.clone()))
    }
}

/// Formats a time like "2026-03-29T01:00:00Z", which sorts chronologically as a string.
pub(crate) fn in_utc(time: u64) -> Option<String> {
    Some(Timestamp::from_second((time / 1_000).try_into().ok()?).ok()?.to_string())
}

/// Parses a time, in `zone` unless it has an offset. A bare date means the start of that day.
fn parse_time(text: &str, zone: &TimeZone) -> Result<u64, TimingError> {
    let time =
        text.parse::<Timestamp>().ok().or_else(|| zone.to_timestamp(text.parse().ok()?).ok());
    let time = time.and_then(|time| time.as_millisecond().try_into().ok());
    time.ok_or_else(|| TimingError::InvalidTime { text: crate::text::quoted(text) })
}

fn millis(time: &ZonedDateTime) -> Option<u64> {
    time.timestamp().as_millisecond().try_into().ok()
}

fn parse_zone(name: &str) -> Result<TimeZone, TimingError> {
    let all = TimeZoneDatabase::bundled();
    all.get(name).ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| {
        let name = format!("{name:.80}");
        let names: Vec<String> = all.available().map(|name| name.as_str().to_owned()).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let city = format!("/{}", name.to_lowercase().replace(' ', "_"));
        let of_city = names.iter().copied().find(|full| full.to_lowercase().ends_with(&city));

        // Suggest only for `Area/City` names: the nearest match for an abbreviation or offset would
        // be an unrelated zone.
        match of_city.or_else(|| nearest(&name, &names).filter(|_| name.contains('/'))) {
            Some(near) => {
                TimingError::MisspelledZone { name: name.clone(), suggestion: near.to_owned() }
            }
            None => TimingError::UnknownZone { name: name.clone() },
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first(cron: &str, zone: &str, from: &str, count: usize) -> (Times, Vec<u64>) {
        let times =
            Times::parse(Timing { cron: Some(cron), zone, ..Timing::default() }).expect("valid");
        let from = from.parse::<Timestamp>().expect("a time").as_millisecond() as u64;
        let all = std::iter::successors(times.after(from), |time| times.after(*time));
        let all = all.take(count).collect();
        (times, all)
    }

    #[test]
    fn times_follow_the_clock_on_the_wall() {
        for (cron, from, expected) in [
            // 02:30 does not exist on the first case's day, and occurs twice on the second's.
            ("30 2 * * *", "03-28T12", "03-29T03:00:00+02:00 03-30T02:30:00+02:00"),
            ("30 2 * * *", "10-24T12", "10-25T02:30:00+02:00 10-26T02:30:00+01:00"),
            ("30 * * * *", "10-25T00", "10-25T02:30:00+02:00 10-25T02:30:00+01:00"),
            ("0 9 * * 1", "01-01T00", "01-05T09:00:00+01:00 01-12T09:00:00+01:00"),
            ("cron(0 9 ? * 1 *)", "01-01T00", "01-04T09:00:00+01:00 01-11T09:00:00+01:00"),
            ("cron(0/20 9 L * ? 2026)", "02-01T00", "02-28T09:00:00+01:00 02-28T09:20:00+01:00"),
            ("0 0 13 * fri", "01-08T00", "01-09T00:00:00+01:00 01-13T00:00:00+01:00"),
            ("@monthly", "01-08T00", "02-01T00:00:00+01:00 03-01T00:00:00+01:00"),
        ] {
            let (times, all) = first(cron, "Europe/Berlin", &format!("2026-{from}:00Z"), 2);
            let shown: Vec<String> = all.iter().map(|time| times.show(*time)[5..].into()).collect();
            assert_eq!(shown.join(" "), expected, "{cron}");
        }
    }

    #[test]
    fn the_forms_of_aws_have_their_documented_times() {
        // 2026-01-02 is a Friday.
        for (cron, expected) in [
            ("0/30 20-2 ? * MON-FRI *", "01-02T23:30 01-05T00:00 01-05T00:30"),
            ("0 22-5/3 * * ? *", "01-03T01:00 01-03T04:00 01-03T22:00"),
            ("0 23-0/2 * * ? *", "01-03T23:00 01-04T23:00 01-05T23:00"),
            ("59-0 9 * * ? *", "01-03T09:00 01-03T09:59 01-04T09:00"),
            ("0 9 30-1 * ? *", "01-30T09:00 01-31T09:00 02-01T09:00"),
            ("0 9 1 nov-FEB ? *", "02-01T09:00 11-01T09:00 12-01T09:00"),
            ("0 9 ? * SAT-MON *", "01-03T09:00 01-04T09:00 01-05T09:00"),
            ("0 9 ? * L *", "01-03T09:00 01-10T09:00 01-17T09:00"),
            ("15 10 ? * 6L 2026-2027", "01-30T10:15 02-27T10:15 03-27T10:15"),
            ("0 9 ? * 3#2 *", "01-13T09:00 02-10T09:00 03-10T09:00"),
            ("0 9 3W * ? *", "02-03T09:00 03-03T09:00 04-03T09:00"),
            ("0 9 LW * ? *", "01-30T09:00 02-27T09:00 03-31T09:00"),
            ("0 9 L-2 * ? *", "01-29T09:00 02-26T09:00 03-29T09:00"),
            ("0,30 9 L-30 * ? *", "03-01T09:00 03-01T09:30 05-01T09:00"),
            ("1/20 9 * * ? */2", "01-03T09:01 01-03T09:21 01-03T09:41"),
        ] {
            let (times, all) = first(&format!("cron({cron})"), "UTC", "2026-01-02T23:10Z", 3);
            let shown: Vec<String> =
                all.iter().map(|time| times.show(*time)[5..16].into()).collect();

            assert_eq!(shown.join(" "), expected, "{cron}");
            assert!(times.show(all[0]).starts_with("2026"), "{cron}");
            assert!(times.back(all[0], all[2]).eq(all.iter().copied().rev()), "{cron}");
        }
    }

    /// AWS does not specify where year steps begin, and stored schedules must keep their times.
    #[test]
    fn steps_of_years_without_a_start_are_the_multiples() {
        for (years, expected) in
            [("*/4", "2028 2032"), ("*/3", "2028 2031"), ("2027/4", "2027 2031")]
        {
            let (times, all) =
                first(&format!("cron(0 9 1 1 ? {years})"), "UTC", "2026-01-02T00:00Z", 2);
            let shown: Vec<String> = all.iter().map(|time| times.show(*time)[..4].into()).collect();
            assert_eq!(shown.join(" "), expected, "{years}");
        }
    }

    #[test]
    fn times_keep_between_the_start_and_the_end() {
        let (start, end) = (Some("2026-03-02T10:00"), Some("2026-03-04T09:00Z"));
        let berlin = Timing { zone: "Europe/Berlin", ..Timing::default() };
        for (timing, expected) in [
            (Timing { cron: Some("0 10 * * *"), start, end, ..berlin }, "02T10 03T10 04T10"),
            (
                Timing { every: Some(Span::seconds(20 * 3_600)), start, end, ..berlin },
                "02T10 03T06 04T02",
            ),
            (Timing { at: start, ..berlin }, "02T10"),
        ] {
            let times = Times::parse(timing).expect("valid");
            let all: Vec<u64> =
                std::iter::successors(times.after(0), |it| times.after(*it)).collect();
            let shown: Vec<String> =
                all.iter().map(|time| times.show(*time)[8..13].into()).collect();

            assert_eq!(shown.join(" "), expected, "{timing}");
            assert!(times.back(all[0], u64::MAX).eq(all.iter().copied().rev()), "{timing}");
            assert_eq!(times.after(all[0] + 5), all.get(1).copied(), "{timing}");
        }
    }

    /// Otherwise a schedule would run at other times after an outage.
    #[test]
    fn looking_back_finds_the_same_times() {
        for zone in ["Europe/Berlin", "Australia/Lord_Howe", "America/Santiago"] {
            for cron in ["30 2 * * *", "0,30 0-3 * * *", "*/20 2 * * *", "45 * * * sun"] {
                for from in ["2026-03-27T00:00Z", "2026-09-04T00:00Z", "2026-10-23T00:00Z"] {
                    let (times, mut all) = first(cron, zone, from, 40);
                    let back: Vec<u64> = times.back(all[0], all[39] + 999).collect();
                    all.reverse();
                    assert_eq!(back, all, "{cron} in {zone} from {from}");
                }
            }
        }
    }
}
