//! Reads DeepAR's hyperparameters and data, and derives the model's architecture from them.

use api_job::schema::AUTO;
use serde::Deserialize;
use serde_json::Value;

use super::calendar::Frequency;
use super::dataset::SeriesDataset;
use super::likelihood::Likelihood;
use super::series::{IgnoredFields, TimeSeries};
use super::window::{DeepArConfig, check_field_counts};
use crate::error::LearnError;
use crate::job::JobContext;

#[derive(Deserialize)]
pub(super) struct DeepArSettings {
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

impl DeepArSettings {
    pub fn quantiles(&self) -> Result<Vec<f64>, String> {
        let list =
            serde_json::from_str::<Vec<Value>>(&self.test_quantiles.replace('\'', "\"")).ok();
        let levels = list.and_then(|list| super::model::parse_quantile_levels(&list).ok());
        let levels = levels.filter(|levels| (1..=100).contains(&levels.len())).ok_or_else(|| {
            let excerpt = data::excerpt(&self.test_quantiles);
            format!("`test_quantiles` is `{excerpt}`, expected a list of 1 to 100 levels such as [0.5, 0.9]")
        })?;
        Ok(levels.into_iter().map(|(_, level)| level).collect())
    }
}

/// Parses `auto`, `ignore` or a list of numbers. Returns whether the field is ignored, and the
/// numbers if there are any.
fn parse_field_setting(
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
            let excerpt = data::excerpt(text.unwrap_or_default());
            format!("`{name}` is `{excerpt}`, expected `auto`, `ignore` or for example `{example}`")
        })?;
    Ok((false, Some(numbers)))
}

/// Statistics accumulated over the training series.
#[derive(Default)]
struct SeriesStats {
    /// The number of categorical and of dynamic features in the first series.
    field_counts: Option<[usize; 2]>,
    cardinality: Vec<u32>,
    /// Each dynamic feature's count, mean and sum of squared deviations (Welford's algorithm).
    dynamic_moments: Vec<[f64; 3]>,
    /// The mean absolute value of each series, omitting all-zero series.
    magnitudes: Vec<f64>,
}

impl SeriesStats {
    fn add(&mut self, series: &TimeSeries) -> Result<(), String> {
        let observed_count = series.observed_values().count();
        if observed_count < 2 {
            return Err(format!(
                "`target` has {observed_count} non-missing values, expected at least 2"
            ));
        }

        let field_counts = *self.field_counts.get_or_insert([series.cat.len(), series.width - 1]);
        check_field_counts(series, field_counts, "as in the first series")?;

        self.cardinality.resize(field_counts[0], 0);
        for (count, cat) in self.cardinality.iter_mut().zip(&series.cat) {
            *count = cat.saturating_add(1).max(*count);
        }

        self.dynamic_moments.resize(field_counts[1], [0.0; 3]);
        for row in series.rows.chunks_exact(series.width).take(series.length) {
            for ([count, mean, squares], value) in self.dynamic_moments.iter_mut().zip(&row[1..]) {
                let deviation = f64::from(*value) - *mean;
                *count += 1.0;
                *mean += deviation / *count;
                *squares += deviation * (f64::from(*value) - *mean);
            }
        }

        let magnitude = series.observed_values().map(|value| f64::from(value.abs())).sum::<f64>()
            / observed_count as f64;
        self.magnitudes.extend((magnitude > 0.0).then_some(magnitude));
        Ok(())
    }
}

/// Returns the model config, and the `train` and `test` datasets.
pub(super) fn load_training_data(
    job: &JobContext<'_>,
    settings: &DeepArSettings,
) -> Result<(DeepArConfig, SeriesDataset, Option<SeriesDataset>), LearnError> {
    let frequency = Frequency::parse(&settings.time_freq)?;
    let horizon = settings.prediction_length;
    let (ignore_cat, cardinality) =
        parse_field_setting("cardinality", settings.cardinality.as_deref(), "[2, 30]")?;
    let (ignore_dynamic_feat, features) =
        parse_field_setting("num_dynamic_feat", settings.num_dynamic_feat.as_deref(), "2")?;
    let ignored = IgnoredFields { cat: ignore_cat, dynamic_feat: ignore_dynamic_feat };
    let mut stats = SeriesStats::default();

    let check_feature_length = |series: &TimeSeries| match series.rows.len() / series.width
        - series.length
    {
        extra_steps if extra_steps == 0 || extra_steps == horizon => Ok(()),
        extra_steps => Err(format!(
            "`dynamic_feat` has {extra_steps} more values than `target`, expected the same number"
        )),
    };
    let mut train = SeriesDataset::read(&job.train_channel()?, ignored, |series| {
        check_feature_length(series)?;
        series.observed_values().try_for_each(|value| settings.likelihood.check_target(value))?;
        stats.add(series)
    })?;

    let SeriesStats { cardinality: observed_cardinality, dynamic_moments, mut magnitudes, .. } =
        stats;
    let cardinality = cardinality.unwrap_or_else(|| observed_cardinality.clone());
    if cardinality.len() != observed_cardinality.len()
        || cardinality.iter().zip(&observed_cardinality).any(|(a, b)| a < b)
    {
        return Err(format!(
            "`cardinality` is {cardinality:?}, but `cat` needs {observed_cardinality:?}; remove it"
        )
        .into());
    }
    if let Some(features) = features.filter(|features| *features != [dynamic_moments.len() as u32])
    {
        let configured_count = features[0];
        let observed_count = dynamic_moments.len();
        return Err(format!(
            "`num_dynamic_feat` is {configured_count}, but `dynamic_feat` has {observed_count} lists; remove it"
        )
        .into());
    }

    // Use the length-weighted mean: the expected length of the series that contains a random value.
    let lengths = train.series.iter().map(|(series, _)| series.length as f64);
    let typical_length =
        (lengths.clone().map(|it| it * it).sum::<f64>() / lengths.sum::<f64>()) as usize;
    magnitudes.sort_unstable_by(f64::total_cmp);
    let mean_and_std = |[count, mean, squares]: [f64; 3]| {
        [mean, if squares > 0.0 { (squares / count).sqrt() } else { 1.0 }]
    };

    let config = DeepArConfig {
        frequency,
        context: settings.context_length.unwrap_or(horizon),
        horizon,
        lags: frequency.lags(typical_length),
        cycles: frequency.cycles(typical_length),
        cardinality,
        embedding_size: settings.embedding_dimension,
        dynamic_stats: dynamic_moments.into_iter().map(mean_and_std).collect(),
        ignored,
        typical_magnitude: magnitudes.get(magnitudes.len() / 2).copied().unwrap_or(1.0),
        cells: settings.num_cells,
        layers: settings.num_layers,
        likelihood: settings.likelihood,
        seed: job.seed(),
    };
    config.check()?;

    let max_length = train.series.iter().map(|(series, _)| series.length).max().unwrap_or(0);
    if max_length <= horizon {
        return Err(LearnError::InvalidInput(format!(
            "`prediction_length` is {horizon}, but the longest series has only {max_length} values; lower it"
        )));
    }
    report_model_inputs(&config, &mut train);

    let test = job.channel("test").map(|test| {
        SeriesDataset::read(&test, ignored, |series| match series.length {
            length if length <= horizon => Err(format!(
                "`target` has {length} values, expected more than `prediction_length` ({horizon})"
            )),
            _ => check_feature_length(series).and_then(|()| config.check_series(series)),
        })
    });
    let test = test.transpose()?;
    Ok((config, train, test))
}

/// Adds the network's inputs, and any categories without series, to the data report.
fn report_model_inputs(config: &DeepArConfig, train: &mut SeriesDataset) {
    let cycles: Vec<_> =
        config.cycles.iter().map(|cycle| format!("{cycle:?}").to_lowercase()).collect();
    train.report.notes.push(format!(
        "inputs: {} lags up to {}, calendar cycles [{}], cardinality {:?}, {} dynamic features",
        config.lags.len(),
        config.lags[config.lags.len() - 1],
        cycles.join(", "),
        config.cardinality,
        config.dynamic_stats.len()
    ));

    let mut is_seen = vec![false; config.category_count()];
    for embedding_range in
        train.series.iter().flat_map(|(series, _)| config.embedding_ranges(&series.cat))
    {
        is_seen[embedding_range.start / config.embedding_size] = true;
    }
    let unseen_count = is_seen.iter().filter(|is_seen| !**is_seen).count();
    if unseen_count > 0 {
        let warning = format!(
            "{unseen_count} categories have no series, so the model learns nothing about them"
        );
        train.report.warnings.push(warning);
    }
}
