//! What follows from `time_freq`: the lags, and the cycles of the calendar.

use chrono::{DateTime, Datelike, NaiveDateTime};
use serde::{Deserialize, Serialize};

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
const WEEK: u64 = 7 * DAY;
/// Lags of a year keep the day of the week.
const YEAR: u64 = 52 * WEEK;
const MONTH: u64 = YEAR / 12;
/// Enough for a week of values every 5 minutes.
pub(super) const LAG_MAX: usize = 2200;

/// The time between two values.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Frequency {
    Seconds(u32),
    Months(u16),
}

/// A period whose phase is an input.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Cycle {
    Minute,
    Hour,
    Day,
    Week,
    Month,
    Year,
}

impl Cycle {
    const ALL: [Self; 6] =
        [Self::Minute, Self::Hour, Self::Day, Self::Week, Self::Month, Self::Year];

    /// Its seconds, and how many earlier periods give lags.
    fn period(self) -> (u64, u64) {
        [(60, 3), (HOUR, 3), (DAY, 7), (WEEK, 4), (MONTH, 1), (YEAR, 3)][self as usize]
    }
}

impl Frequency {
    /// Reads SageMaker's names, and those that pandas has for the same.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (count, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(0));
        let count = if count.is_empty() { Some(1) } else { count.parse::<u16>().ok() };
        let count = count.filter(|count| (1..=5000).contains(count));
        let seconds = |unit: u64| count.map(|count| Self::Seconds(u32::from(count) * unit as u32));
        let months = |unit: u16| count.map(|count| Self::Months(count * unit));
        let found = match unit {
            "S" | "s" => seconds(1),
            "min" | "T" => seconds(60),
            "H" | "h" => seconds(HOUR),
            "D" | "d" => seconds(DAY),
            "W" | "w" => seconds(WEEK),
            "M" | "MS" | "ME" => months(1),
            "Q" | "QS" | "QE" => months(3),
            "Y" | "YS" | "YE" => months(12),
            _ => None,
        };
        found.ok_or_else(|| {
            format!(
                "`time_freq` is `{}`, expected s, min, H, D, W, M, Q or Y, alone or after a number up to 5000, \
                 such as `5min`",
                data::excerpt(text)
            )
        })
    }

    fn seconds(self) -> u64 {
        match self {
            Self::Seconds(seconds) => seconds.into(),
            Self::Months(months) => u64::from(months) * MONTH,
        }
    }

    /// The cycles that have several values, and that a series of `length` values covers.
    pub fn cycles(self, length: usize) -> Vec<Cycle> {
        let seen = 2 * self.seconds()..=length as u64 * self.seconds();
        Cycle::ALL.into_iter().filter(|cycle| seen.contains(&cycle.period().0)).collect()
    }

    /// The last values, and those around the same time in earlier periods. A lag must lie inside a series of `length` values
    /// often enough to be learned.
    pub fn lags(self, length: usize) -> Vec<usize> {
        let mut lags: Vec<usize> = (1..=7).collect();
        for (period, repeats) in self.cycles(length).into_iter().map(Cycle::period) {
            let same = (1..=repeats).map(|repeat| self.steps(repeat * period));
            lags.extend(same.flat_map(|lag| [lag - 1, lag, lag + 1]));
        }
        lags.retain(|&lag| lag == 1 || lag <= LAG_MAX.min(length * 2 / 3));
        lags.sort_unstable();
        lags.dedup();
        lags
    }

    /// The values of the usual season: a day, or else a week, or else a year. 1 if there is none.
    pub fn season(self) -> usize {
        let seasons = [DAY, WEEK, YEAR].into_iter().filter(|it| it.is_multiple_of(self.seconds()));
        seasons.map(|it| self.steps(it)).find(|steps| (2..=LAG_MAX).contains(steps)).unwrap_or(1)
    }

    fn steps(self, seconds: u64) -> usize {
        ((seconds + self.seconds() / 2) / self.seconds()) as usize
    }

    /// The sine and cosine of a cycle's phase at value `index` of a series.
    pub fn phase(self, cycle: Cycle, start: NaiveDateTime, index: i64) -> [f32; 2] {
        let turns = match self {
            Self::Months(months) => {
                (i64::from(start.month0()) + index * i64::from(months)).rem_euclid(12) as f32 / 12.0
            }
            Self::Seconds(seconds) => {
                let time = start.and_utc().timestamp() + index * i64::from(seconds);
                let (date, period) = (|| DateTime::from_timestamp(time, 0), cycle.period().0);
                match cycle {
                    Cycle::Month => date().map_or(0.0, |date| date.day0() as f32 / 31.0),
                    Cycle::Year => date().map_or(0.0, |date| date.ordinal0() as f32 / 366.0),
                    _ => time.rem_euclid(period as i64) as f32 / period as f32,
                }
            }
        };
        libm::sincosf(std::f32::consts::TAU * turns).into()
    }
}
