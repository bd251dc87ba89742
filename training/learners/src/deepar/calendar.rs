//! Derives DeepAR's lags and calendar features from `time_freq`.

use chrono::{DateTime, Datelike, NaiveDateTime};
use serde::{Deserialize, Serialize};

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
const WEEK: u64 = 7 * DAY;
/// Exactly 52 weeks, so that yearly lags fall on the same weekday.
const YEAR: u64 = 52 * WEEK;
const MONTH: u64 = YEAR / 12;
/// Enough for a week of values every 5 minutes.
pub(super) const MAX_LAG: usize = 2200;

/// The interval between consecutive values of a series.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Frequency {
    Seconds(u32),
    Months(u16),
}

/// A calendar period whose phase is an input feature.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum CalendarCycle {
    Minute,
    Hour,
    Day,
    Week,
    Month,
    Year,
}

impl CalendarCycle {
    const ALL: [Self; 6] =
        [Self::Minute, Self::Hour, Self::Day, Self::Week, Self::Month, Self::Year];

    /// Returns the period in seconds, and how many past periods contribute lags.
    fn period(self) -> (u64, u64) {
        [(60, 3), (HOUR, 3), (DAY, 7), (WEEK, 4), (MONTH, 1), (YEAR, 3)][self as usize]
    }
}

impl Frequency {
    /// Parses SageMaker's frequency names and their pandas equivalents.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (count, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(0));
        let count = if count.is_empty() { Some(1) } else { count.parse::<u16>().ok() };
        let count = count.filter(|count| (1..=5000).contains(count));

        let seconds = |unit: u64| count.map(|count| Self::Seconds(u32::from(count) * unit as u32));
        let months = |unit: u16| count.map(|count| Self::Months(count * unit));
        let frequency = match unit {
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

        frequency.ok_or_else(|| {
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

    /// Returns the cycles that span at least two steps and fit in a series of `length` values.
    pub fn cycles(self, length: usize) -> Vec<CalendarCycle> {
        let observable_periods = 2 * self.seconds()..=length as u64 * self.seconds();
        CalendarCycle::ALL
            .into_iter()
            .filter(|cycle| observable_periods.contains(&cycle.period().0))
            .collect()
    }

    /// Returns the lags: the most recent steps, and those around the same time in earlier periods.
    /// Lags above two thirds of `length` are dropped, because they would mostly point before the
    /// start of the series.
    pub fn lags(self, length: usize) -> Vec<usize> {
        let mut lags: Vec<usize> = (1..=7).collect();
        for (period, repeats) in self.cycles(length).into_iter().map(CalendarCycle::period) {
            let seasonal_lags = (1..=repeats).map(|repeat| self.steps_in(repeat * period));
            lags.extend(seasonal_lags.flat_map(|lag| [lag - 1, lag, lag + 1]));
        }

        lags.retain(|&lag| lag == 1 || lag <= MAX_LAG.min(length * 2 / 3));
        lags.sort_unstable();
        lags.dedup();
        lags
    }

    /// Returns the steps in the default season: a day, or else a week, or else a year. Returns 1 if
    /// none applies.
    pub fn season_length(self) -> usize {
        let seasons = [DAY, WEEK, YEAR].into_iter().filter(|it| it.is_multiple_of(self.seconds()));
        seasons.map(|it| self.steps_in(it)).find(|steps| (2..=MAX_LAG).contains(steps)).unwrap_or(1)
    }

    fn steps_in(self, seconds: u64) -> usize {
        ((seconds + self.seconds() / 2) / self.seconds()) as usize
    }

    /// Returns the sine and cosine of a cycle's phase at step `index` of a series.
    pub fn phase(self, cycle: CalendarCycle, start: NaiveDateTime, index: i64) -> [f32; 2] {
        let turns = match self {
            Self::Months(months) => {
                (i64::from(start.month0()) + index * i64::from(months)).rem_euclid(12) as f32 / 12.0
            }
            Self::Seconds(seconds) => {
                let time = start.and_utc().timestamp() + index * i64::from(seconds);
                let date = || DateTime::from_timestamp(time, 0);
                let period = cycle.period().0;
                match cycle {
                    CalendarCycle::Month => date().map_or(0.0, |date| date.day0() as f32 / 31.0),
                    CalendarCycle::Year => {
                        date().map_or(0.0, |date| date.ordinal0() as f32 / 366.0)
                    }
                    _ => time.rem_euclid(period as i64) as f32 / period as f32,
                }
            }
        };
        libm::sincosf(std::f32::consts::TAU * turns).into()
    }
}
