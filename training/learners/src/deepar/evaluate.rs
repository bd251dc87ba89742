//! Forecasts the end of each series of a channel from the values before it.

use api_job::picture::{Figure, POINTS_MAX, Picture};

use super::forecast::Forecaster;
use super::panel::Panel;
use super::window::Shape;
use crate::error::LearnError;
use crate::lanes::Lanes;
use crate::learner::Metrics;

const PICTURES: usize = 3;

/// Twice the pinball loss, so that it is the absolute error for the median.
fn quantile_loss(level: f64, error: f64) -> f64 {
    2.0 * error * if error > 0.0 { level } else { level - 1.0 }
}

pub(super) fn evaluate(
    shape: &Shape,
    forecaster: &Forecaster<'_>,
    test: &Panel,
    (levels, samples): (&[f64], usize),
    lanes: &mut Lanes<'_>,
) -> Result<Metrics, LearnError> {
    let (season, mean_level) =
        (shape.frequency.season() as i64, levels.iter().sum::<f64>() / levels.len() as f64);
    let sums = lanes.sum(4 + levels.len(), |lane, sums: &mut [f64]| {
        for index in lane.share(0..test.series.len() as u64).map(|index| index as usize) {
            let split = test.series[index].0.length - shape.horizon;
            let times = shape.times(split);
            let series = test.stretch(index, times.start - season..times.end)?;
            let (forecast, split) = (forecaster.forecast(&series, split, samples), split as i64);
            let quantiles: Vec<_> = levels.iter().map(|level| forecast.quantile(*level)).collect();
            let last = (series.first as i64..split)
                .rev()
                .map(|at| series.target(at))
                .find(|it| !it.is_nan());
            for (time, mean) in forecast.mean().into_iter().enumerate() {
                let truth = f64::from(series.target(split + time as i64));
                if truth.is_nan() {
                    continue;
                }
                let naive = Some(series.target(split - season + time as i64 % season));
                let naive = naive.filter(|it| !it.is_nan()).or(last).unwrap_or(0.0);
                let error = |predicted: f32| truth - f64::from(predicted);
                let totals = [
                    1.0,
                    truth.abs(),
                    error(mean) * error(mean),
                    quantile_loss(mean_level, error(naive)),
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
    let ([count, size, squares, naive], losses) = (std::array::from_fn(|at| sums[at]), &sums[4..]);
    let mean = losses.iter().sum::<f64>() / levels.len() as f64;
    let metrics = [
        ("test:RMSE", (squares / count).sqrt()),
        ("test:mean_wQuantileLoss", mean / size),
        ("test:seasonal_naive_wQuantileLoss", naive / size),
    ];
    let each = levels
        .iter()
        .zip(losses)
        .map(|(level, loss)| (super::quantile_metric(*level), loss / size));
    let metrics = metrics.into_iter().map(|(name, value)| (name.to_owned(), value)).chain(each);
    // If all true values are missing or 0, there is nothing to divide by.
    Ok(metrics.filter(|(_, value)| value.is_finite()).collect())
}

/// The forecasts of a few series that are spread over the channel.
pub(super) fn pictures(
    shape: &Shape,
    forecaster: &Forecaster<'_>,
    panel: &Panel,
) -> Result<Vec<Picture>, LearnError> {
    let long =
        (0..panel.series.len()).filter(|index| panel.series[*index].0.length > shape.horizon);
    let every = long.clone().count().div_ceil(PICTURES).max(1);
    let picture = |index: usize| {
        let split = panel.series[index].0.length - shape.horizon;
        let (times, ahead) = (shape.times(split), shape.horizon.min(POINTS_MAX / 5));
        let start = split.min((4 * ahead).max(50));
        let first = (split - start) as i64;
        let series = panel.stretch(index, times.start.min(first)..times.end)?;
        let forecast = forecaster.forecast(&series, split, 100);
        let values = (first..(split + ahead) as i64)
            .map(|at| Some(series.target(at)).filter(|it| !it.is_nan()));
        let levels = [0.1, 0.25, 0.5, 0.75, 0.9];
        let quantiles =
            levels.map(|level| (level as f32, forecast.quantile(level)[..ahead].to_vec())).into();
        let title = format!("Forecast of series {} of {}", index + 1, panel.report.channel);
        Ok(Picture {
            title,
            figure: Figure::Forecast { values: values.collect(), start, quantiles },
        })
    };
    long.step_by(every).map(picture).collect()
}
