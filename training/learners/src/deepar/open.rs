//! Reads the hyperparameters and the channels, and derives the shape of the model from them.

use api_job::schema::AUTO;
use serde::Deserialize;
use serde_json::Value;

use super::calendar::Frequency;
use super::likelihood::Likelihood;
use super::panel::Panel;
use super::series::{Ignored, Series};
use super::window::{Shape, has_fields};
use crate::error::LearnError;
use crate::job::Job;

#[derive(Deserialize)]
pub(super) struct Settings {
    time_freq: String,
    prediction_length: usize,
    context_length: Option<usize>,
    likelihood: Likelihood,
    num_cells: usize,
    num_layers: usize,
    embedding_dimension: usize,
    cardinality: Option<String>,
    num_dynamic_feat: Option<String>,
    pub epochs: u64,
    pub num_batches_per_epoch: Option<u64>,
    pub mini_batch_size: u64,
    pub learning_rate: f32,
    pub dropout_rate: f32,
    pub early_stopping_patience: Option<u32>,
    pub num_eval_samples: usize,
    test_quantiles: String,
}

impl Settings {
    pub fn quantiles(&self) -> Result<Vec<f64>, String> {
        let list =
            serde_json::from_str::<Vec<Value>>(&self.test_quantiles.replace('\'', "\"")).ok();
        let levels = list.and_then(|list| super::model::levels(&list).ok());
        let levels = levels.filter(|levels| (1..=100).contains(&levels.len())).ok_or_else(|| {
            let found = data::excerpt(&self.test_quantiles);
            format!("`test_quantiles` is `{found}`, expected a list of 1 to 100 levels such as [0.5, 0.9]")
        })?;
        Ok(levels.into_iter().map(|(_, level)| level).collect())
    }
}

/// Whether a field is ignored, and the numbers that the job states for it.
fn stated(
    name: &str,
    text: Option<&str>,
    example: &str,
) -> Result<(bool, Option<Vec<u32>>), String> {
    let numbers = match text.unwrap_or(AUTO).trim() {
        AUTO => return Ok((false, None)),
        "ignore" | "" => return Ok((true, None)),
        text => text.trim_start_matches('[').trim_end_matches(']').split(','),
    };
    let numbers = numbers
        .map(|number| number.trim().parse().ok())
        .collect::<Option<_>>()
        .ok_or_else(|| {
            let found = data::excerpt(text.unwrap_or_default());
            format!("`{name}` is `{found}`, expected `auto`, `ignore` or for example `{example}`")
        })?;
    Ok((false, Some(numbers)))
}

/// What the training series have in common.
#[derive(Default)]
struct Census {
    /// The numbers of categories and of dynamic features in the first series.
    fields: Option<[usize; 2]>,
    cardinality: Vec<u32>,
    /// The number, the mean and the sum of squared deviations of each dynamic feature.
    dynamic: Vec<[f64; 3]>,
    /// The mean magnitude of each series that is not zero.
    sizes: Vec<f64>,
}

impl Census {
    fn add(&mut self, series: &Series) -> Result<(), String> {
        let observed = series.observed().count();
        if observed < 2 {
            return Err(format!(
                "`target` has {observed} values that are not missing, expected at least 2"
            ));
        }
        let fields = *self.fields.get_or_insert([series.cat.len(), series.width - 1]);
        has_fields(series, fields, "as in the first series")?;
        self.cardinality.resize(fields[0], 0);
        for (count, cat) in self.cardinality.iter_mut().zip(&series.cat) {
            *count = cat.saturating_add(1).max(*count);
        }
        self.dynamic.resize(fields[1], [0.0; 3]);
        for row in series.rows.chunks_exact(series.width).take(series.length) {
            for ([count, mean, squares], value) in self.dynamic.iter_mut().zip(&row[1..]) {
                let before = f64::from(*value) - *mean;
                *count += 1.0;
                *mean += before / *count;
                *squares += before * (f64::from(*value) - *mean);
            }
        }
        let size =
            series.observed().map(|value| f64::from(value.abs())).sum::<f64>() / observed as f64;
        self.sizes.extend((size > 0.0).then_some(size));
        Ok(())
    }
}

/// The shape, and the channels `train` and `test`.
pub(super) fn open(
    job: &Job<'_>,
    settings: &Settings,
) -> Result<(Shape, Panel, Option<Panel>), LearnError> {
    let (frequency, horizon) = (Frequency::parse(&settings.time_freq)?, settings.prediction_length);
    let (cat, cardinality) = stated("cardinality", settings.cardinality.as_deref(), "[2, 30]")?;
    let (dynamic_feat, features) =
        stated("num_dynamic_feat", settings.num_dynamic_feat.as_deref(), "2")?;
    let (ignored, mut census) = (Ignored { cat, dynamic_feat }, Census::default());
    let aligned = |series: &Series| match series.rows.len() / series.width - series.length {
        more if more == 0 || more == horizon => Ok(()),
        more => {
            Err(format!("`dynamic_feat` has {more} values more than `target`, expected as many"))
        }
    };
    let mut train = Panel::read(&job.train()?, ignored, |series| {
        aligned(series)?;
        series.observed().try_for_each(|value| settings.likelihood.check(value))?;
        census.add(series)
    })?;
    let Census { cardinality: found, dynamic, mut sizes, .. } = census;
    let cardinality = cardinality.unwrap_or_else(|| found.clone());
    if cardinality.len() != found.len() || cardinality.iter().zip(&found).any(|(a, b)| a < b) {
        return Err(format!(
            "`cardinality` is {cardinality:?}, but `cat` needs {found:?}; leave it out"
        )
        .into());
    }
    if let Some(features) = features.filter(|features| *features != [dynamic.len() as u32]) {
        let (stated, found) = (features[0], dynamic.len());
        return Err(format!(
            "`num_dynamic_feat` is {stated}, but `dynamic_feat` has {found} lists; leave it out"
        )
        .into());
    }
    // The length of the series that a random value lies in.
    let lengths = train.series.iter().map(|(series, _)| series.length as f64);
    let length = (lengths.clone().map(|it| it * it).sum::<f64>() / lengths.sum::<f64>()) as usize;
    sizes.sort_unstable_by(f64::total_cmp);
    let spread = |[count, mean, squares]: [f64; 3]| {
        [mean, if squares > 0.0 { (squares / count).sqrt() } else { 1.0 }]
    };
    let shape = Shape {
        frequency,
        context: settings.context_length.unwrap_or(horizon),
        horizon,
        lags: frequency.lags(length),
        cycles: frequency.cycles(length),
        cardinality,
        embedding: settings.embedding_dimension,
        dynamic: dynamic.into_iter().map(spread).collect(),
        ignored,
        typical: sizes.get(sizes.len() / 2).copied().unwrap_or(1.0),
        cells: settings.num_cells,
        layers: settings.num_layers,
        likelihood: settings.likelihood,
        seed: job.seed(),
    };
    shape.check()?;
    let longest = train.series.iter().map(|(series, _)| series.length).max().unwrap_or(0);
    if longest <= horizon {
        return Err(LearnError::Mistake(format!(
            "`prediction_length` is {horizon}, but the longest series has only {longest} values; lower it"
        )));
    }
    describe(&shape, &mut train);
    let test = job.channel("test").map(|test| {
        Panel::read(&test, ignored, |series| match series.length {
            length if length <= horizon => Err(format!(
                "`target` has {length} values, expected more than `prediction_length` ({horizon})"
            )),
            _ => aligned(series).and_then(|()| shape.fits(series)),
        })
    });
    let test = test.transpose()?;
    Ok((shape, train, test))
}

/// Tells the user what the network sees.
fn describe(shape: &Shape, train: &mut Panel) {
    let cycles: Vec<_> =
        shape.cycles.iter().map(|cycle| format!("{cycle:?}").to_lowercase()).collect();
    train.report.notes.push(format!(
        "inputs: {} lags up to {}, calendar cycles [{}], cardinality {:?}, {} dynamic features",
        shape.lags.len(),
        shape.lags[shape.lags.len() - 1],
        cycles.join(", "),
        shape.cardinality,
        shape.dynamic.len()
    ));
    let mut is_seen = vec![false; shape.categories()];
    for place in train.series.iter().flat_map(|(series, _)| shape.embeddings(&series.cat)) {
        is_seen[place.start / shape.embedding] = true;
    }
    let unseen = is_seen.iter().filter(|is_seen| !**is_seen).count();
    if unseen > 0 {
        let warning =
            format!("{unseen} categories have no series, so the model learns nothing about them");
        train.report.warnings.push(warning);
    }
}
