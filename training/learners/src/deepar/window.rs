//! What the network sees of a series around the time at which a forecast begins.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::calendar::{Cycle, Frequency, LAG_MAX};
use super::likelihood::{Likelihood, Scaling};
use super::network::Network;
use super::series::{Ignored, Series};

const WEIGHTS_MAX: usize = 1 << 24;
/// Most cells over all layers and times of a window. Training needs about 1 KB for each, in every thread.
const UNROLLED_MAX: usize = 1 << 20;
/// Scaled inputs are cut off here.
const INPUT_MAX: f64 = 20.0;
/// The features after the lags: whether the last value was observed, and three that describe the scaling.
const FACTS: usize = 4;

/// What `model.json` holds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Shape {
    pub frequency: Frequency,
    pub context: usize,
    pub horizon: usize,
    pub lags: Vec<usize>,
    pub cycles: Vec<Cycle>,
    pub cardinality: Vec<u32>,
    pub embedding: usize,
    /// The mean and standard deviation of each dynamic feature.
    pub dynamic: Vec<[f64; 2]>,
    pub ignored: Ignored,
    /// The size of the values of a usual series.
    pub typical: f64,
    pub cells: usize,
    pub layers: usize,
    pub likelihood: Likelihood,
    pub seed: u64,
}

impl Shape {
    /// The first features are the embeddings of the categories.
    pub fn embedded(&self) -> usize {
        self.cardinality.len() * self.embedding
    }

    pub fn features(&self) -> usize {
        self.embedded() + self.lags.len() + FACTS + 2 * self.cycles.len() + self.dynamic.len()
    }

    pub fn network(&self) -> Network {
        Network::new(self.features(), self.cells, self.layers)
    }

    /// The rows of the table of embeddings, which follows the network's weights.
    pub fn categories(&self) -> usize {
        self.cardinality.iter().map(|count| *count as usize).sum()
    }

    /// Where the embedding of each of a series' categories lies in that table.
    pub fn embeddings(&self, cat: &[u32]) -> impl Iterator<Item = Range<usize>> {
        self.cardinality.iter().zip(cat).scan(0, |first, (count, cat)| {
            let row = *first + *cat as usize;
            *first += *count as usize;
            Some(row * self.embedding..(row + 1) * self.embedding)
        })
    }

    /// The times that a window reads.
    pub fn times(&self, split: usize) -> Range<i64> {
        let past = self.context + self.lags.last().unwrap_or(&0);
        split as i64 - past as i64..(split + self.horizon) as i64
    }

    pub fn check(&self) -> Result<(), String> {
        let sizes = [self.context, self.horizon, self.embedding, self.cells, self.layers];
        let has_lags = self.lags.first() == Some(&1)
            && self.lags.is_sorted()
            && self.lags.last() <= Some(&LAG_MAX);
        let has_step = ![Frequency::Seconds(0), Frequency::Months(0)].contains(&self.frequency);
        if !sizes.iter().all(|size| (1..=10_000).contains(size)) || !has_lags || !has_step {
            return Err("model.json: the sizes of the network are out of range".into());
        }
        let unrolled = (self.context + self.horizon) * self.cells * self.layers;
        if unrolled > UNROLLED_MAX {
            return Err(format!(
                "(`context_length` + `prediction_length`) × `num_cells` × `num_layers` is {unrolled}, expected \
                 at most {UNROLLED_MAX}"
            ));
        }
        let (network, categories) = (self.network().weights(), self.categories());
        if network + categories * self.embedding > WEIGHTS_MAX {
            return Err(format!(
                "{network} weights and the embeddings of {categories} categories are more than {WEIGHTS_MAX} \
                 numbers: number `cat` from 0 without gaps, or lower `embedding_dimension` or `num_cells`"
            ));
        }
        Ok(())
    }

    /// Refuses a series that the model cannot read.
    pub fn fits(&self, series: &Series) -> Result<(), String> {
        has_fields(series, [self.cardinality.len(), self.dynamic.len()], "as in training")?;
        if let Some((cat, count)) =
            series.cat.iter().zip(&self.cardinality).find(|(cat, count)| cat >= count)
        {
            return Err(format!(
                "`cat` holds {cat}, but the model knows only the {count} categories from 0"
            ));
        }
        series.observed().try_for_each(|value| self.likelihood.check(value))
    }
}

/// Refuses a series with other numbers of categories and of dynamic features.
pub(super) fn has_fields(series: &Series, expected: [usize; 2], why: &str) -> Result<(), String> {
    let found = [("cat", series.cat.len()), ("dynamic_feat", series.width - 1)];
    match found.into_iter().zip(expected).find(|((_, found), expected)| found != expected) {
        Some(((name, found), expected)) => {
            Err(format!("`{name}` has {found} entries, expected {expected} {why}"))
        }
        None => Ok(()),
    }
}

/// The context before a split of a series, and the horizon after it. Its times count from the start of the context.
pub(super) struct Window<'a> {
    shape: &'a Shape,
    pub series: &'a Series,
    /// The index in the series of time 0.
    origin: i64,
    pub scaling: Scaling,
    /// The observed values of the context.
    pub observed: usize,
    /// The scaled values of [`Shape::times`], without gaps.
    values: Vec<f32>,
    facts: [f32; FACTS - 1],
}

impl<'a> Window<'a> {
    pub fn new(shape: &'a Shape, series: &'a Series, split: usize) -> Self {
        let mut values: Vec<f32> = shape.times(split).map(|index| series.target(index)).collect();
        let past = &values[..values.len() - shape.horizon];
        let (sum, observed) = total(&past[past.len() - shape.context..], |value| value);
        let (sum, count) = if observed > 0 { (sum, observed) } else { total(past, |value| value) };
        let centre = sum / count.max(1) as f64;
        // The level counts as one more deviation, so that a short or constant past has a scale, too.
        let (deviations, count) = total(past, |value| (value - centre).abs());
        let scale = (deviations + centre.abs()) / (count + 1) as f64;
        let scaling = Scaling { centre, scale: if scale > 0.0 { scale } else { shape.typical } };
        let size = libm::log(scaling.scale / shape.typical) / 2.0;
        let facts =
            [size, libm::asinh(centre / scaling.scale) / 2.0, count as f64 / past.len() as f64];
        // A gap gets the value of a season earlier, or else the last one, or else the centre.
        let season = shape.frequency.season();
        for at in 1..values.len() {
            if values[at].is_nan() {
                let earlier = at.checked_sub(season).map(|at| values[at]).filter(|it| !it.is_nan());
                values[at] = earlier.unwrap_or(values[at - 1]);
            }
        }
        values.iter_mut().for_each(|value| *value = scaled(*value, scaling));
        let (origin, facts) = (split as i64 - shape.context as i64, facts.map(|fact| fact as f32));
        Self { shape, series, origin, scaling, observed, values, facts }
    }

    /// NaN if it is missing.
    pub fn target(&self, time: usize) -> f32 {
        self.series.target(self.origin + time as i64)
    }

    /// Writes what the network gets to predict the value at `time`.
    pub fn features(&self, time: usize, embeddings: &[f32], out: &mut [f32]) {
        let (Self { shape, series, .. }, index) = (self, self.origin + time as i64);
        let (embedded, out) = out.split_at_mut(shape.embedded());
        for (out, place) in
            embedded.chunks_exact_mut(shape.embedding).zip(shape.embeddings(&series.cat))
        {
            out.copy_from_slice(&embeddings[place]);
        }
        let (lagged, out) = out.split_at_mut(shape.lags.len());
        let now = self.values.len() - shape.horizon - shape.context + time;
        lagged.iter_mut().zip(&shape.lags).for_each(|(out, lag)| *out = self.values[now - lag]);
        out[0] = f32::from(series.target(index - 1).is_nan());
        out[1..FACTS].copy_from_slice(&self.facts);
        let (phases, dynamic) = out[FACTS..].split_at_mut(2 * shape.cycles.len());
        for (out, cycle) in phases.as_chunks_mut().0.iter_mut().zip(&shape.cycles) {
            *out = shape.frequency.phase(*cycle, series.start, index);
        }
        let row = series.row(index);
        for (at, (out, &[centre, scale])) in dynamic.iter_mut().zip(&shape.dynamic).enumerate() {
            *out = row.map_or(0.0, |row| scaled(row[1 + at], Scaling { centre, scale }));
        }
    }

    /// Replaces all that the features know of the horizon by a path of samples, which ends just before their time.
    pub fn follow(&self, path: &[f32], features: &mut [f32]) {
        let (lags, features) = (&self.shape.lags, &mut features[self.shape.embedded()..]);
        for (feature, lag) in
            features.iter_mut().zip(lags).take_while(|(_, lag)| **lag <= path.len())
        {
            *feature = scaled(path[path.len() - lag], self.scaling);
        }
        if !path.is_empty() {
            features[lags.len()] = 0.0;
        }
    }
}

/// The sum of a term over the values that are not missing, and their number.
fn total(values: &[f32], term: impl Fn(f64) -> f64) -> (f64, usize) {
    let observed = values.iter().filter(|value| !value.is_nan());
    observed.fold((0.0, 0), |(sum, count), value| (sum + term((*value).into()), count + 1))
}

#[inline(always)]
fn scaled(value: f32, Scaling { centre, scale }: Scaling) -> f32 {
    let scaled = ((f64::from(value) - centre) * (1.0 / scale)).clamp(-INPUT_MAX, INPUT_MAX) as f32;
    if scaled.is_nan() { 0.0 } else { scaled }
}
