//! Backtests DeepAR by forecasting the end of each series from the preceding values.

use api_job::chart::{Figure, MAX_CHART_POINTS, ModelChart};

use super::dataset::SeriesDataset;
use super::forecast::Forecaster;
use super::window::DeepArConfig;
use crate::error::LearnError;
use crate::lanes::LaneExecutor;
use crate::learner::Metrics;

const MAX_PLOTS: usize = 3;

/// Returns twice the pinball loss, which equals the absolute error for the median.
fn quantile_loss(level: f64, error: f64) -> f64 {
    2.0 * error * if error > 0.0 { level } else { level - 1.0 }
}

/// Computes the RMSE and weighted quantile losses, and a seasonal naive baseline.
pub(super) fn evaluate(
    config: &DeepArConfig,
    forecaster: &Forecaster<'_>,
    test: &SeriesDataset,
    levels: &[f64],
    samples: usize,
    lanes: &mut LaneExecutor<'_>,
) -> Result<Metrics, LearnError> {
    let season = config.frequency.season_length() as i64;
    let mean_level = levels.iter().sum::<f64>() / levels.len() as f64;
    // The first four sums are the entries of `totals` below. The rest are one loss per quantile
    // level.
    let sums = lanes.sum(4 + levels.len(), |lane, sums: &mut [f64]| {
        for index in lane.share(0..test.series.len() as u64).map(|index| index as usize) {
            // The index of the first value to forecast.
            let split = test.series[index].0.length - config.horizon;
            let times = config.window_range(split);
            let series = test.read_range(index, times.start - season..times.end)?;
            let forecast = forecaster.forecast(&series, split, samples);
            let split = split as i64;
            let quantiles: Vec<_> = levels.iter().map(|level| forecast.quantile(*level)).collect();
            let last_observed = (series.first_index as i64..split)
                .rev()
                .map(|step| series.target(step))
                .find(|it| !it.is_nan());

            for (time, mean) in forecast.mean().into_iter().enumerate() {
                let actual = f64::from(series.target(split + time as i64));
                if actual.is_nan() {
                    continue;
                }

                let naive_forecast = Some(series.target(split - season + time as i64 % season));
                let naive_forecast =
                    naive_forecast.filter(|it| !it.is_nan()).or(last_observed).unwrap_or(0.0);
                let error = |predicted: f32| actual - f64::from(predicted);
                let totals = [
                    1.0,
                    actual.abs(),
                    error(mean) * error(mean),
                    quantile_loss(mean_level, error(naive_forecast)),
                ];
                let losses = levels
                    .iter()
                    .zip(&quantiles)
                    .map(|(level, it)| quantile_loss(*level, error(it[time])));
                sums.iter_mut()
                    .zip(totals.into_iter().chain(losses))
                    .for_each(|(sum, it)| *sum += it);
            }
        }
        Ok(())
    })?;

    let [count, absolute_sum, squared_error, naive_loss] = std::array::from_fn(|slot| sums[slot]);
    let losses = &sums[4..];
    let mean_loss = losses.iter().sum::<f64>() / levels.len() as f64;
    let metrics = [
        ("test:RMSE", (squared_error / count).sqrt()),
        ("test:mean_wQuantileLoss", mean_loss / absolute_sum),
        ("test:seasonal_naive_wQuantileLoss", naive_loss / absolute_sum),
    ];
    let quantile_metrics = levels
        .iter()
        .zip(losses)
        .map(|(level, loss)| (super::quantile_metric_name(*level), loss / absolute_sum));
    let metrics =
        metrics.into_iter().map(|(name, value)| (name.to_owned(), value)).chain(quantile_metrics);
    // Drop the metrics that are undefined because all true values are missing or 0.
    Ok(metrics.filter(|(_, value)| value.is_finite()).collect())
}

/// Plots the forecasts of a few evenly spaced series.
pub(super) fn plot_forecasts(
    config: &DeepArConfig,
    forecaster: &Forecaster<'_>,
    dataset: &SeriesDataset,
) -> Result<Vec<ModelChart>, LearnError> {
    let long_series =
        (0..dataset.series.len()).filter(|index| dataset.series[*index].0.length > config.horizon);
    let stride = long_series.clone().count().div_ceil(MAX_PLOTS).max(1);

    let plot_series = |index: usize| {
        let split = dataset.series[index].0.length - config.horizon;
        let times = config.window_range(split);
        let plotted_horizon = config.horizon.min(MAX_CHART_POINTS / 5);
        let start = split.min((4 * plotted_horizon).max(50));
        let first_time = (split - start) as i64;
        let series = dataset.read_range(index, times.start.min(first_time)..times.end)?;
        let forecast = forecaster.forecast(&series, split, 100);

        let values = (first_time..(split + plotted_horizon) as i64)
            .map(|step| Some(series.target(step)).filter(|it| !it.is_nan()));
        let levels = [0.1, 0.25, 0.5, 0.75, 0.9];
        let quantiles = levels
            .map(|level| (level as f32, forecast.quantile(level)[..plotted_horizon].to_vec()))
            .into();
        let title = format!("Forecast of series {} of {}", index + 1, dataset.report.channel);
        Ok(ModelChart {
            title,
            figure: Figure::Forecast { values: values.collect(), start, quantiles },
        })
    };

    long_series.step_by(stride).map(plot_series).collect()
}
