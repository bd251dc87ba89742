//! Computes a schedule's run times, in milliseconds since the Unix epoch.

mod error;

use std::fmt;

use api::document::closest_name;
use api::units::TimeSpan;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};

pub use self::error::TimingError;
use super::cron::Cron;

/// Shortest time between two runs.
const MIN_INTERVAL: TimeSpan = TimeSpan::seconds(1);
/// Longest time between two runs: ten years.
const MAX_INTERVAL: TimeSpan = TimeSpan::seconds(3_660 * 86_400);

/// The unparsed settings that determine when a schedule is due; see
/// [`ScheduleSpec`](super::ScheduleSpec).
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[allow(missing_docs, reason = "see `ScheduleSpec`")]
pub struct ScheduleTiming<'a> {
    pub cron: Option<&'a str>,
    pub every: Option<TimeSpan>,
    pub at: Option<&'a str>,
    pub start: Option<&'a str>,
    pub end: Option<&'a str>,
    pub zone: &'a str,
}

/// Formats as "30 2 * * * (Europe/Berlin)" or "every 15m until 2026-12-31".
impl fmt::Display for ScheduleTiming<'_> {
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
pub struct ScheduleTimes {
    rule: Recurrence,
    zone: TimeZone,
    start: Option<u64>,
    end: u64,
}

#[derive(Debug)]
enum Recurrence {
    Cron(Box<Cron>),
    /// A fixed interval in milliseconds.
    Every(u64),
}

impl ScheduleTimes {
    /// Parses settings that have exactly one of `cron`, `every` and `at`. The error is a message
    /// for the user.
    pub fn parse(timing: ScheduleTiming<'_>) -> Result<Self, TimingError> {
        let rule = match timing {
            ScheduleTiming { cron: Some(cron), every: None, at: None, .. } => {
                Recurrence::Cron(Box::new(Cron::parse(cron)?))
            }
            ScheduleTiming { cron: None, every: Some(every), at: None, .. } => {
                if !(MIN_INTERVAL..=MAX_INTERVAL).contains(&every) {
                    return Err(TimingError::IntervalOutOfRange { interval: every });
                }
                Recurrence::Every(every.as_millis())
            }
            // A single time is an interval schedule whose start and end are equal.
            ScheduleTiming {
                cron: None, every: None, at: Some(_), start: None, end: None, ..
            } => Recurrence::Every(1),
            _ => return Err(TimingError::AmbiguousTiming),
        };

        let zone = parse_zone(timing.zone)?;
        let [start, end] = [timing.start, timing.end]
            .map(|text| text.or(timing.at).map(|text| parse_time(text, &zone)).transpose());
        Ok(Self { rule, start: start?, end: end?.unwrap_or(u64::MAX), zone })
    }

    /// Returns the start time of an interval schedule, if it has one.
    pub(super) fn interval_start(&self) -> Option<u64> {
        self.start.filter(|start| matches!(self.rule, Recurrence::Every(_)) && *start <= self.end)
    }

    /// Returns the first run time after `time`. An interval with no start counts from `time`.
    pub fn next_after(&self, time: u64) -> Option<u64> {
        let next = match (&self.rule, self.start) {
            (Recurrence::Cron(cron), start) => {
                let time = time.max(start.unwrap_or_default().saturating_sub(1));
                to_millis(&cron.next_after(&self.to_local(time)?)?)
            }
            (Recurrence::Every(_), Some(start)) if time < start => Some(start),
            (Recurrence::Every(every), start) => {
                time.checked_add(every - start.map_or(0, |start| (time - start) % every))
            }
        };
        next.filter(|next| *next <= self.end)
    }

    /// Returns the run times from `now` back to `first`, which must itself be a run time.
    pub fn iter_backwards(&self, first: u64, now: u64) -> impl Iterator<Item = u64> {
        let at_or_before = move |time: u64| match &self.rule {
            Recurrence::Cron(cron) => {
                let second = self.to_local(time / 1_000 * 1_000)?;
                to_millis(&cron.at_or_before(&second)?)
            }
            Recurrence::Every(every) => Some(first + time.checked_sub(first)? / every * every),
        };

        let run_times = std::iter::successors(at_or_before(now.min(self.end)), move |time| {
            at_or_before(time.checked_sub(1)?)
        });
        run_times.take_while(move |time| *time >= first)
    }

    /// Formats a time like "2026-03-29T03:00:00+02:00".
    pub fn format_local(&self, time: u64) -> String {
        self.format(time, "%Y-%m-%dT%H:%M:%S%:z")
    }

    /// Formats a time in the schedule's time zone with a `strftime` pattern.
    pub(crate) fn format(&self, time: u64, format: &str) -> String {
        let text = |time: ZonedDateTime| time.strftime(format).to_string();
        self.to_local(time).map(text).unwrap_or_default()
    }

    fn to_local(&self, time: u64) -> Option<ZonedDateTime> {
        let time = Timestamp::from_millisecond(time.try_into().ok()?).ok()?;
        Some(time.to_zoned_datetime(self.zone.clone()))
    }
}

/// Formats a time like "2026-03-29T01:00:00Z", which sorts chronologically as a string.
pub(crate) fn format_utc(time: u64) -> Option<String> {
    Some(Timestamp::from_second((time / 1_000).try_into().ok()?).ok()?.to_string())
}

/// Parses a time, in `zone` unless it has an offset. A bare date means the start of that day.
fn parse_time(text: &str, zone: &TimeZone) -> Result<u64, TimingError> {
    let time =
        text.parse::<Timestamp>().ok().or_else(|| zone.to_timestamp(text.parse().ok()?).ok());
    let time = time.and_then(|time| time.as_millisecond().try_into().ok());
    time.ok_or_else(|| TimingError::InvalidTime { text: crate::text::quoted(text) })
}

fn to_millis(time: &ZonedDateTime) -> Option<u64> {
    time.timestamp().as_millisecond().try_into().ok()
}

fn parse_zone(name: &str) -> Result<TimeZone, TimingError> {
    let database = TimeZoneDatabase::bundled();
    database.get(name).ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| {
        let name = format!("{name:.80}");
        let names: Vec<String> =
            database.available().map(|name| name.as_str().to_owned()).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let city = format!("/{}", name.to_lowercase().replace(' ', "_"));
        let city_match =
            names.iter().copied().find(|zone_name| zone_name.to_lowercase().ends_with(&city));

        // Suggest only for `Area/City` names: the nearest match for an abbreviation or offset would
        // be an unrelated zone.
        match city_match.or_else(|| closest_name(&name, &names).filter(|_| name.contains('/'))) {
            Some(suggestion) => TimingError::MisspelledZone {
                name: name.clone(),
                suggestion: suggestion.to_owned(),
            },
            None => TimingError::UnknownZone { name: name.clone() },
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_run_times(
        cron: &str,
        zone: &str,
        from: &str,
        count: usize,
    ) -> (ScheduleTimes, Vec<u64>) {
        let times = ScheduleTimes::parse(ScheduleTiming {
            cron: Some(cron),
            zone,
            ..ScheduleTiming::default()
        })
        .expect("valid");
        let from = from.parse::<Timestamp>().expect("a time").as_millisecond() as u64;
        let run_times =
            std::iter::successors(times.next_after(from), |time| times.next_after(*time));
        let run_times = run_times.take(count).collect();
        (times, run_times)
    }

    #[test]
    fn run_times_follow_local_time() {
        for (cron, from, expected) in [
            // Daylight saving time: 02:30 is skipped on March 29, and occurs twice on October 25.
            ("30 2 * * *", "03-28T12", "03-29T03:00:00+02:00 03-30T02:30:00+02:00"),
            ("30 2 * * *", "10-24T12", "10-25T02:30:00+02:00 10-26T02:30:00+01:00"),
            ("30 * * * *", "10-25T00", "10-25T02:30:00+02:00 10-25T02:30:00+01:00"),
            ("0 9 * * 1", "01-01T00", "01-05T09:00:00+01:00 01-12T09:00:00+01:00"),
            ("cron(0 9 ? * 1 *)", "01-01T00", "01-04T09:00:00+01:00 01-11T09:00:00+01:00"),
            ("cron(0/20 9 L * ? 2026)", "02-01T00", "02-28T09:00:00+01:00 02-28T09:20:00+01:00"),
            ("0 0 13 * fri", "01-08T00", "01-09T00:00:00+01:00 01-13T00:00:00+01:00"),
            ("@monthly", "01-08T00", "02-01T00:00:00+01:00 03-01T00:00:00+01:00"),
        ] {
            let (times, run_times) =
                first_run_times(cron, "Europe/Berlin", &format!("2026-{from}:00Z"), 2);
            let formatted: Vec<String> =
                run_times.iter().map(|time| times.format_local(*time)[5..].into()).collect();
            assert_eq!(formatted.join(" "), expected, "{cron}");
        }
    }

    #[test]
    fn aws_expressions_give_their_documented_times() {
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
            let (times, run_times) =
                first_run_times(&format!("cron({cron})"), "UTC", "2026-01-02T23:10Z", 3);
            let formatted: Vec<String> =
                run_times.iter().map(|time| times.format_local(*time)[5..16].into()).collect();

            assert_eq!(formatted.join(" "), expected, "{cron}");
            assert!(times.format_local(run_times[0]).starts_with("2026"), "{cron}");
            assert!(
                times
                    .iter_backwards(run_times[0], run_times[2])
                    .eq(run_times.iter().copied().rev()),
                "{cron}"
            );
        }
    }

    /// AWS does not specify where year steps begin, and stored schedules must keep their times.
    #[test]
    fn year_steps_without_a_start_match_multiples() {
        for (years, expected) in
            [("*/4", "2028 2032"), ("*/3", "2028 2031"), ("2027/4", "2027 2031")]
        {
            let (times, run_times) =
                first_run_times(&format!("cron(0 9 1 1 ? {years})"), "UTC", "2026-01-02T00:00Z", 2);
            let formatted: Vec<String> =
                run_times.iter().map(|time| times.format_local(*time)[..4].into()).collect();
            assert_eq!(formatted.join(" "), expected, "{years}");
        }
    }

    #[test]
    fn run_times_stay_between_start_and_end() {
        let start = Some("2026-03-02T10:00");
        let end = Some("2026-03-04T09:00Z");
        let berlin = ScheduleTiming { zone: "Europe/Berlin", ..ScheduleTiming::default() };
        for (timing, expected) in [
            (
                ScheduleTiming { cron: Some("0 10 * * *"), start, end, ..berlin },
                "02T10 03T10 04T10",
            ),
            (
                ScheduleTiming { every: Some(TimeSpan::seconds(20 * 3_600)), start, end, ..berlin },
                "02T10 03T06 04T02",
            ),
            (ScheduleTiming { at: start, ..berlin }, "02T10"),
        ] {
            let times = ScheduleTimes::parse(timing).expect("valid");
            let run_times: Vec<u64> =
                std::iter::successors(times.next_after(0), |it| times.next_after(*it)).collect();
            let formatted: Vec<String> =
                run_times.iter().map(|time| times.format_local(*time)[8..13].into()).collect();

            assert_eq!(formatted.join(" "), expected, "{timing}");
            assert!(
                times.iter_backwards(run_times[0], u64::MAX).eq(run_times.iter().copied().rev()),
                "{timing}"
            );
            assert_eq!(times.next_after(run_times[0] + 5), run_times.get(1).copied(), "{timing}");
        }
    }

    /// Missed runs are found by iterating backwards, which must give the regular run times.
    #[test]
    fn iterating_backwards_gives_the_same_times() {
        for zone in ["Europe/Berlin", "Australia/Lord_Howe", "America/Santiago"] {
            for cron in ["30 2 * * *", "0,30 0-3 * * *", "*/20 2 * * *", "45 * * * sun"] {
                for from in ["2026-03-27T00:00Z", "2026-09-04T00:00Z", "2026-10-23T00:00Z"] {
                    let (times, mut run_times) = first_run_times(cron, zone, from, 40);
                    let backwards: Vec<u64> =
                        times.iter_backwards(run_times[0], run_times[39] + 999).collect();
                    run_times.reverse();
                    assert_eq!(backwards, run_times, "{cron} in {zone} from {from}");
                }
            }
        }
    }
}
