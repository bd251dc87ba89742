//! Grows the trees, some in each step, and scores the test channel.

use api_job::data_report::ChannelReport;
use api_job::picture::{Figure, POINTS_MAX, Picture};
use serde::Deserialize;
use tables::{Table, Target};

use super::model::Shape;
use super::score::scores;
use super::tree::{Cut, Tree};
use crate::error::LearnError;
use crate::geometry::{Tables, pieces};
use crate::job::Job;
use crate::lanes::Lanes;
use crate::learner::{Learner, Metrics, Step, Tensor, Trained};
use crate::measures::{Confusion, Ranking};
use crate::random::{Random, Shuffle};
use crate::state::Layout;

const TREES_PER_STEP: u64 = 32;
/// Without a test channel, the picture shows at most this many of the last rows.
const SHOWN_MAX: u64 = 100_000;

#[derive(Deserialize)]
struct Settings {
    num_trees: usize,
    num_samples_per_tree: usize,
    shingle_size: usize,
    stream_window: u64,
    standardize: bool,
}

pub(super) struct Growing {
    shape: Shape,
    train: Table,
    test: Option<Table>,
    /// The standard deviation of each feature.
    deviations: Vec<f32>,
    /// The number of trees that are grown, and the points and the cuts of one tree after another.
    layout: Layout,
}

impl Growing {
    pub fn open(job: &Job<'_>) -> Result<Self, LearnError> {
        let settings: Settings = job.settings()?;
        let Tables { train, test } = Tables::open(job, Target::None)?;
        let shingle = settings.shingle_size;
        if let Some(short) = test.iter().chain([&train]).find(|it| it.rows() < shingle as u64) {
            let (channel, rows) = (short.report().channel, short.rows());
            let message = format!(
                "`shingle_size` is {shingle}, but channel `{channel}` has only {rows} rows"
            );
            return Err(message.into());
        }
        let (capacity, window) = (settings.num_samples_per_tree, settings.stream_window);
        if (1..capacity as u64).contains(&window) {
            return Err(LearnError::Mistake(format!(
                "`stream_window` is {window}, expected 0 or at least `num_samples_per_tree` ({capacity})"
            )));
        }
        let mut shape = Shape {
            preparation: train.preparation().clone(),
            trees: settings.num_trees,
            samples: capacity.min(train.rows() as usize + 1 - shingle),
            capacity,
            shingle,
            stream_window: window,
            factors: vec![1.0; train.features()],
            seed: job.seed(),
        };
        shape.check()?;
        let deviations = deviations(&train)?;
        for (factor, deviation) in shape.factors.iter_mut().zip(&deviations) {
            if settings.standardize && deviation.is_normal() {
                *factor = 1.0 / deviation;
            }
        }
        let mut layout = Layout::default();
        layout.add("grown", &[1]);
        layout.add("trees", &[shape.trees, shape.samples * (shape.values() + 2)]);
        Ok(Self { shape, train, test, deviations, layout })
    }

    /// The points of a tree, and then its cuts.
    fn grow(&self, tree: u64) -> Result<Vec<f32>, LearnError> {
        let (shape, shingle) = (&self.shape, self.shape.shingle as u64);
        let order = Shuffle::new(shape.seed, tree, self.train.rows() + 1 - shingle);
        let firsts = order.items(0..shape.samples as u64);
        let rows: Vec<u64> = firsts.into_iter().flat_map(|first| first..first + shingle).collect();
        let mut values = self.train.dense(&rows[..])?.values;
        shape.scale(&mut values);
        let mut random = Random::new(shape.seed, "cuts", &[tree]);
        Tree::grow(&shape.points(&values, shape.values()), shape.width(), |low, high| {
            let cut = Cut::random(low, high, &mut random);
            values.extend([cut.feature as f32, cut.value]);
            Some(cut)
        });
        values.resize(shape.samples * (shape.values() + 2), 0.0);
        Ok(values)
    }

    /// How much each feature counts in the cuts.
    fn spreads(&self) -> Vec<(usize, f32)> {
        let spreads = self.deviations.iter().zip(&self.shape.factors).map(|(a, b)| a * b);
        let mut spreads: Vec<_> = spreads.enumerate().collect();
        spreads.sort_by(|a, b| b.1.total_cmp(&a.1));
        spreads
    }

    /// The scores of the shingles that end with the rows from `first` on, with the labels of these rows.
    fn score(
        &self,
        (table, first): (&Table, u64),
        trees: &[Tree],
        lanes: &mut Lanes<'_>,
    ) -> Result<Vec<[f32; 2]>, LearnError> {
        let (shape, before) = (&self.shape, self.shape.shingle - 1);
        let lists = lanes.gather(|lane| {
            let (share, mut found) = (lane.share(first..table.rows()), Vec::new());
            for piece in pieces(share, shape.block()) {
                let mut rows = table.dense(piece.start - before as u64..piece.end)?;
                shape.scale(&mut rows.values);
                let scores = scores(trees, &shape.points(&rows.values, rows.features));
                found.extend(
                    scores.into_iter().zip(&rows.labels[before..]).flat_map(|(a, b)| [a, *b]),
                );
            }
            Ok(found)
        })?;
        Ok(lists.into_iter().flat_map(|list| list.as_chunks().0.to_vec()).collect())
    }

    /// Of neighbouring rows it shows the one with the highest score, so that no anomaly is hidden.
    fn picture(
        &self,
        (table, first): (&Table, u64),
        scored: &[[f32; 2]],
        threshold: f32,
    ) -> Result<Picture, LearnError> {
        let (feature, every) = (self.spreads()[0].0, scored.len().div_ceil(POINTS_MAX));
        let mut points = Vec::new();
        for (start, group) in (first..).step_by(every).zip(scored.chunks(every)) {
            let highest = (start..).zip(group).max_by(|a, b| a.1[0].total_cmp(&b.1[0]));
            if let Some((row, [score, _])) = highest {
                points.push((row, table.dense(row..row + 1)?.values[feature], *score));
            }
        }
        let feature = self.shape.preparation.feature_name(feature);
        let title = format!("Anomalies in {}", table.report().channel);
        Ok(Picture { title, figure: Figure::Anomalies { points, feature, threshold } })
    }
}

/// From rows that are spread over the table.
fn deviations(table: &Table) -> Result<Vec<f32>, LearnError> {
    let count = table.rows().min(((1 << 20) / table.features() as u64).clamp(16, 4096));
    let rows = table.dense(&Shuffle::new(0, 0, table.rows()).items(0..count)[..])?;
    let of_feature = |at| {
        let values = rows.values[at..].iter().step_by(rows.features);
        spread(values.copied()).1 as f32
    };
    Ok((0..rows.features).map(of_feature).collect())
}

/// The mean and the standard deviation.
fn spread(values: impl ExactSizeIterator<Item = f32> + Clone) -> (f64, f64) {
    let (count, values) = (values.len() as f64, values.map(f64::from));
    let mean = values.clone().sum::<f64>() / count;
    (mean, (values.map(|value| (value - mean) * (value - mean)).sum::<f64>() / count).sqrt())
}

/// The metrics and the confusion matrix of scores with their labels, and the best threshold if both labels occur.
fn judge(
    scored: &[[f32; 2]],
    first: u64,
    threshold: f32,
) -> Result<(Metrics, Picture, Option<f32>), String> {
    let (mut confusion, mut ranking) = (Confusion::new(2), Ranking::new());
    for (row, &[score, label]) in (first + 1..).zip(scored) {
        if label != 0.0 && label != 1.0 {
            return Err(format!(
                "row {row} of channel `test` has the label {label}, expected 1 for an anomaly or 0"
            ));
        }
        confusion.add(usize::from(score > threshold), label as usize);
        ranking.add(score, label == 1.0);
    }
    let class = confusion.class(1);
    let values = [confusion.accuracy(), class.precision(), class.recall(), class.f_beta(1.0)];
    // SageMaker's threshold misses most anomalies if they are frequent, because they raise the deviation.
    let auc = ranking.auc();
    let best = auc.map(|_| ranking.best_threshold(|class, _| class.f_beta(1.0)));
    let values = values.into_iter().chain(auc).chain(best.map(|(_, f1)| f1));
    let names = super::METRICS.map(|(name, _)| name.to_owned());
    let picture = confusion.picture("test", |class| ["normal", "anomaly"][class].into());
    Ok((names.into_iter().zip(values).collect(), picture, best.map(|(threshold, _)| threshold)))
}

impl Learner for Growing {
    fn reports(&self) -> Vec<ChannelReport> {
        let mut train = self.train.report();
        if let [(widest, first), (_, second), ..] = self.spreads()[..]
            && second > 0.0
            && first > 20.0 * second
        {
            train.warnings.push(format!(
                "`{}` varies {:.0} times as much as any other feature, so it gets almost all cuts; \
                 set `standardize = true` if the others matter too",
                data::excerpt(&self.shape.preparation.feature_name(widest)),
                first / second
            ));
        }
        let test = self.test.iter().map(|test| {
            let mut report = test.report();
            if !test.has_labels() {
                report.warnings.push("the rows have no labels, so there are no metrics".into());
            }
            report
        });
        [train].into_iter().chain(test).collect()
    }

    fn digest(&self) -> String {
        self.train.digest().into()
    }

    fn layout(&self) -> &Layout {
        &self.layout
    }

    fn steps(&self) -> u64 {
        (self.shape.trees as u64).div_ceil(TREES_PER_STEP)
    }

    fn step(&self, _: &[f32], step: u64, lanes: &mut Lanes<'_>) -> Result<Step<'_>, LearnError> {
        let (shape, first) = (&self.shape, step * TREES_PER_STEP);
        let end = (first + TREES_PER_STEP).min(shape.trees as u64);
        let trees = lanes.gather(|lane| {
            let trees = lane.share(first..end).map(|tree| self.grow(tree));
            Ok(trees.collect::<Result<Vec<_>, _>>()?.concat())
        })?;
        let epoch = end as f64 / shape.trees as f64;
        Ok(Step::new((end - first) * shape.samples as u64, epoch, move |state| {
            let (trees, at) =
                (trees.concat(), first as usize * shape.samples * (shape.values() + 2));
            state[0] = end as f32;
            state[1 + at..][..trees.len()].copy_from_slice(&trees);
        }))
    }

    fn finish(&self, state: &[f32], lanes: &mut Lanes<'_>) -> Result<Trained, LearnError> {
        let shape = Shape { trees: state[0] as usize, ..self.shape.clone() };
        let (samples, values, shingle) = (shape.samples, shape.values(), shape.shingle);
        let trees = state[1..].chunks_exact(samples * (values + 2)).take(shape.trees);
        let (points, cuts): (Vec<_>, Vec<_>) =
            trees.map(|it| it.split_at(samples * values)).unzip();
        let (points, cuts) = (points.concat(), cuts.concat());
        let (rows, before) = (self.train.rows(), shingle as u64 - 1);
        let shown = match &self.test {
            Some(test) => (test, before),
            None => (&self.train, before.max(rows.saturating_sub(SHOWN_MAX))),
        };
        let scored = self.score(shown, &shape.forest(&points, &cuts)?, lanes)?;
        let (mean, deviation) = spread(scored.iter().map(|[score, _]| *score));
        let threshold = (mean + 3.0 * deviation) as f32;
        let mut pictures = vec![self.picture(shown, &scored, threshold)?];
        let (mut metrics, mut parameters) = (Metrics::new(), serde_json::json!(shape));
        parameters["threshold"] = threshold.into();
        if self.test.as_ref().is_some_and(Table::has_labels) {
            let (found, picture, best) = judge(&scored, before, threshold)?;
            parameters["best_threshold"] = best.into();
            metrics = found;
            pictures.push(picture);
        }
        let mut last = self.train.dense(rows - shingle as u64..rows)?.values;
        shape.scale(&mut last);
        let tensors = vec![
            Tensor::new("points", &[shape.trees, samples, values], points),
            Tensor::new("cuts", &[shape.trees, samples, 2], cuts),
            Tensor::new("last", &[shingle, shape.factors.len()], last),
        ];
        Ok(Trained { tensors, parameters, metrics, pictures })
    }
}
