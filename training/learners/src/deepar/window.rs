//! Builds the network's input features for a window around a *split*, the time step at which a
//! forecast starts.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::calendar::{CalendarCycle, Frequency, MAX_LAG};
use super::likelihood::{Likelihood, Scaling};
use super::network::LstmNetwork;
use super::series::{IgnoredFields, TimeSeries};

const MAX_WEIGHTS: usize = 1 << 24;
/// Limits the number of LSTM cells, summed over all layers and time steps of a window. Each
/// training thread needs about 1 KB per cell.
const MAX_UNROLLED_CELLS: usize = 1 << 20;
/// Normalized inputs are clipped to this magnitude.
const INPUT_CLIP: f64 = 20.0;
/// Number of features after the lags: one flags a missing previous value, and three describe the
/// scaling.
const SUMMARY_FEATURES: usize = 4;

/// The architecture and preprocessing settings, as stored in `model.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct DeepArConfig {
    pub frequency: Frequency,
    /// The number of time steps that the network processes before the split.
    pub context: usize,
    pub horizon: usize,
    pub lags: Vec<usize>,
    pub cycles: Vec<CalendarCycle>,
    /// The number of categories of each categorical feature.
    pub cardinality: Vec<u32>,
    #[serde(rename = "embedding")]
    pub embedding_size: usize,
    /// The mean and standard deviation of each dynamic feature.
    #[serde(rename = "dynamic")]
    pub dynamic_stats: Vec<[f64; 2]>,
    pub ignored: IgnoredFields,
    /// The median magnitude of the training series.
    #[serde(rename = "typical")]
    pub typical_magnitude: f64,
    pub cells: usize,
    pub layers: usize,
    pub likelihood: Likelihood,
    pub seed: u64,
}

impl DeepArConfig {
    /// Returns the total size of the category embeddings, which are the first features.
    pub fn embedding_feature_count(&self) -> usize {
        self.cardinality.len() * self.embedding_size
    }

    pub fn feature_count(&self) -> usize {
        self.embedding_feature_count()
            + self.lags.len()
            + SUMMARY_FEATURES
            + 2 * self.cycles.len()
            + self.dynamic_stats.len()
    }

    pub fn network(&self) -> LstmNetwork {
        LstmNetwork::new(self.feature_count(), self.cells, self.layers)
    }

    /// Returns the number of rows in the embedding table, which follows the network's weights.
    pub fn category_count(&self) -> usize {
        self.cardinality.iter().map(|count| *count as usize).sum()
    }

    /// Returns the range of each of a series' categories in the embedding table.
    pub fn embedding_ranges(&self, cat: &[u32]) -> impl Iterator<Item = Range<usize>> {
        self.cardinality.iter().zip(cat).scan(0, |first, (count, cat)| {
            let row = *first + *cat as usize;
            *first += *count as usize;
            Some(row * self.embedding_size..(row + 1) * self.embedding_size)
        })
    }

    /// Returns the time steps that a window reads, including its lags.
    pub fn window_range(&self, split: usize) -> Range<i64> {
        let lookback = self.context + self.lags.last().unwrap_or(&0);
        split as i64 - lookback as i64..(split + self.horizon) as i64
    }

    pub fn check(&self) -> Result<(), String> {
        let sizes = [self.context, self.horizon, self.embedding_size, self.cells, self.layers];
        let has_valid_lags = self.lags.first() == Some(&1)
            && self.lags.is_sorted()
            && self.lags.last() <= Some(&MAX_LAG);
        let has_nonzero_frequency =
            ![Frequency::Seconds(0), Frequency::Months(0)].contains(&self.frequency);
        if !sizes.iter().all(|size| (1..=10_000).contains(size))
            || !has_valid_lags
            || !has_nonzero_frequency
        {
            return Err("model.json: the sizes of the network are out of range".into());
        }

        let unrolled_cells = (self.context + self.horizon) * self.cells * self.layers;
        if unrolled_cells > MAX_UNROLLED_CELLS {
            return Err(format!(
                "(`context_length` + `prediction_length`) × `num_cells` × `num_layers` is {unrolled_cells}, expected \
                 at most {MAX_UNROLLED_CELLS}"
            ));
        }

        let network_weights = self.network().weight_count();
        let category_count = self.category_count();
        if network_weights + category_count * self.embedding_size > MAX_WEIGHTS {
            return Err(format!(
                "{network_weights} weights and the embeddings of {category_count} categories \
                 exceed {MAX_WEIGHTS} parameters: number `cat` from 0 without gaps, or lower \
                 `embedding_dimension` or `num_cells`"
            ));
        }
        Ok(())
    }

    /// Rejects a series that is incompatible with the model.
    pub fn check_series(&self, series: &TimeSeries) -> Result<(), String> {
        check_field_counts(
            series,
            [self.cardinality.len(), self.dynamic_stats.len()],
            "as in training",
        )?;
        if let Some((cat, count)) =
            series.cat.iter().zip(&self.cardinality).find(|(cat, count)| cat >= count)
        {
            return Err(format!(
                "`cat` holds {cat}, but the model knows only the {count} categories numbered from 0"
            ));
        }
        series.observed_values().try_for_each(|value| self.likelihood.check_target(value))
    }
}

/// Rejects a series whose categorical and dynamic feature counts differ from `expected`.
pub(super) fn check_field_counts(
    series: &TimeSeries,
    expected: [usize; 2],
    expectation_source: &str,
) -> Result<(), String> {
    let counts = [("cat", series.cat.len()), ("dynamic_feat", series.width - 1)];
    match counts.into_iter().zip(expected).find(|((_, actual), expected)| actual != expected) {
        Some(((name, actual), expected)) => {
            Err(format!("`{name}` has {actual} entries, expected {expected} {expectation_source}"))
        }
        None => Ok(()),
    }
}

/// The context before a split and the horizon after it. Time 0 is the start of the context.
pub(super) struct ForecastWindow<'a> {
    config: &'a DeepArConfig,
    pub series: &'a TimeSeries,
    /// The series index that corresponds to time 0.
    origin: i64,
    pub scaling: Scaling,
    /// Number of context values that are not missing.
    pub observed_count: usize,
    /// The normalized values in [`DeepArConfig::window_range`], with gaps filled.
    values: Vec<f32>,
    scale_features: [f32; SUMMARY_FEATURES - 1],
}

impl<'a> ForecastWindow<'a> {
    pub fn new(config: &'a DeepArConfig, series: &'a TimeSeries, split: usize) -> Self {
        let mut values: Vec<f32> =
            config.window_range(split).map(|index| series.target(index)).collect();
        let past = &values[..values.len() - config.horizon];
        let (sum, observed_count) =
            sum_observed(&past[past.len() - config.context..], |value| value);
        let (sum, count) = if observed_count > 0 {
            (sum, observed_count)
        } else {
            sum_observed(past, |value| value)
        };
        let centre = sum / count.max(1) as f64;

        // The scale is the mean absolute deviation from `centre`. Include `|centre|` as an extra
        // term, so that a short or constant history does not get a zero scale.
        let (deviations, count) = sum_observed(past, |value| (value - centre).abs());
        let scale = (deviations + centre.abs()) / (count + 1) as f64;
        let scaling =
            Scaling { centre, scale: if scale > 0.0 { scale } else { config.typical_magnitude } };
        let log_scale = libm::log(scaling.scale / config.typical_magnitude) / 2.0;
        let scale_features = [
            log_scale,
            libm::asinh(centre / scaling.scale) / 2.0,
            count as f64 / past.len() as f64,
        ];

        // Fill a gap with the value one season earlier, or else the previous value, or else the
        // centre.
        let season = config.frequency.season_length();
        for position in 1..values.len() {
            if values[position].is_nan() {
                let seasonal_value = position
                    .checked_sub(season)
                    .map(|position| values[position])
                    .filter(|it| !it.is_nan());
                values[position] = seasonal_value.unwrap_or(values[position - 1]);
            }
        }

        values.iter_mut().for_each(|value| *value = normalize(*value, scaling));
        let origin = split as i64 - config.context as i64;
        let scale_features = scale_features.map(|feature| feature as f32);
        Self { config, series, origin, scaling, observed_count, values, scale_features }
    }

    /// Returns the target at `time`, or NaN if it is missing.
    pub fn target(&self, time: usize) -> f32 {
        self.series.target(self.origin + time as i64)
    }

    /// Writes the network's input for predicting the value at `time`.
    pub fn write_features(&self, time: usize, embeddings: &[f32], out: &mut [f32]) {
        let Self { config, series, .. } = self;
        let index = self.origin + time as i64;
        let (embedding_features, out) = out.split_at_mut(config.embedding_feature_count());
        for (out, range) in embedding_features
            .chunks_exact_mut(config.embedding_size)
            .zip(config.embedding_ranges(&series.cat))
        {
            out.copy_from_slice(&embeddings[range]);
        }

        let (lag_features, out) = out.split_at_mut(config.lags.len());
        let current_position = self.values.len() - config.horizon - config.context + time;
        lag_features
            .iter_mut()
            .zip(&config.lags)
            .for_each(|(out, lag)| *out = self.values[current_position - lag]);

        out[0] = f32::from(series.target(index - 1).is_nan());
        out[1..SUMMARY_FEATURES].copy_from_slice(&self.scale_features);

        let (phases, dynamic) = out[SUMMARY_FEATURES..].split_at_mut(2 * config.cycles.len());
        for (out, cycle) in phases.as_chunks_mut().0.iter_mut().zip(&config.cycles) {
            *out = config.frequency.phase(*cycle, series.start, index);
        }

        // A row holds the target, followed by the dynamic features.
        let row = series.row(index);
        for (position, (out, &[centre, scale])) in
            dynamic.iter_mut().zip(&config.dynamic_stats).enumerate()
        {
            *out = row.map_or(0.0, |row| normalize(row[1 + position], Scaling { centre, scale }));
        }
    }

    /// Overwrites the features that depend on the horizon with values from the sampled `path`,
    /// which ends just before the current step.
    pub fn apply_sampled_path(&self, path: &[f32], features: &mut [f32]) {
        let lags = &self.config.lags;
        let features = &mut features[self.config.embedding_feature_count()..];
        for (feature, lag) in
            features.iter_mut().zip(lags).take_while(|(_, lag)| **lag <= path.len())
        {
            *feature = normalize(path[path.len() - lag], self.scaling);
        }

        if !path.is_empty() {
            // The previous value was sampled, so clear the flag that marks it as missing.
            features[lags.len()] = 0.0;
        }
    }
}

/// Returns the sum of `term` over the non-missing values, and their count.
fn sum_observed(values: &[f32], term: impl Fn(f64) -> f64) -> (f64, usize) {
    let observed_values = values.iter().filter(|value| !value.is_nan());
    observed_values.fold((0.0, 0), |(sum, count), value| (sum + term((*value).into()), count + 1))
}

#[inline(always)]
fn normalize(value: f32, Scaling { centre, scale }: Scaling) -> f32 {
    let normalized =
        ((f64::from(value) - centre) * (1.0 / scale)).clamp(-INPUT_CLIP, INPUT_CLIP) as f32;
    if normalized.is_nan() { 0.0 } else { normalized }
}
