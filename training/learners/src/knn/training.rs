//! Draws the sample, and measures it.
//!
//! The sample follows from the seed, so every rank reads it and no checkpoint holds it. The steps predict the test rows.

use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use api_job::data_report::ChannelReport;
use api_job::picture::Picture;
use rayon::prelude::*;
use tables::Target;

use super::Settings;
use super::model::{Embedding, Neighbours, Parameters, reduction};
use crate::geometry::{Tables, check_size, pieces, sample, too_large};
use crate::measures::{Confusion, Errors};
use crate::{Job, Lanes, Layout, LearnError, Learner, Metrics, Step, Trained};

/// Most numbers in the sample: 4 GiB.
const SAMPLE_MAX: usize = 1 << 30;
/// The same if `sample_size` is `auto`.
const SAMPLE_AUTO: usize = 1 << 28;
/// Multiplications in a step, if no point can be skipped.
const STEP_WORK: usize = 200_000_000_000;

pub(super) struct Sampling {
    tables: Tables,
    parameters: Parameters,
    is_hadamard: bool,
    seed: u64,
    reports: Vec<ChannelReport>,
    step_rows: u64,
    layout: Layout,
    /// The number of steps so far.
    done: usize,
    /// For each test row.
    predicted: Range<usize>,
    /// Only a cache of [`Self::build`].
    model: Mutex<Option<Neighbours>>,
}

impl Sampling {
    pub fn new(job: &Job<'_>) -> Result<Self, LearnError> {
        let settings: Settings = job.settings()?;
        let (k, target) = (settings.k, settings.dimension_reduction_target);
        if (settings.dimension_reduction_type == "none") == target.is_some() {
            let both =
                "set both dimension_reduction_type and dimension_reduction_target, or neither";
            return Err(both.to_owned().into());
        }
        let is_regressor = settings.predictor_type == "regressor";
        let label = if is_regressor { Target::Number } else { Target::Classes(None) };
        let tables = Tables::open(job, label)?;
        let (features, rows) = (tables.train.features(), tables.train.rows() as usize);
        let width = target.unwrap_or(features);
        if target.is_some() {
            if width >= features {
                return Err(format!(
                    "dimension_reduction_target is {width}, expected less than the {features} features"
                )
                .into());
            }
            check_size("dimension_reduction_target", width, features)?;
        }

        const SMALLER: &str = "dimension_reduction_type shortens the rows";
        let sample_size = settings.sample_size.unwrap_or(SAMPLE_AUTO / width).min(rows);
        if sample_size > SAMPLE_MAX / width {
            return Err(format!(
                "a sample of {sample_size} rows of {width} features exceeds 4 GiB; set sample_size \
                 to at most {}; {SMALLER}",
                SAMPLE_MAX / width
            )
            .into());
        }
        if k > sample_size {
            let whole = if sample_size == rows { "train" } else { "the sample" };
            return Err(format!(
                "k is {k}, but {whole} has only {sample_size} rows; set k to at most {sample_size}"
            )
            .into());
        }
        let mut reports = tables.reports();
        if settings.sample_size.is_none() && sample_size < rows {
            reports[0].warnings.push(format!(
                "the model keeps only {sample_size} random rows (1 GiB); sample_size changes that, \
                 and {SMALLER}"
            ));
        }

        let mut layout = Layout::default();
        let work = (sample_size + 200 * k) * (width + 64) + features * target.unwrap_or(0);
        let test_rows = tables.test.as_ref().map_or(0, |test| test.rows() as usize);
        Ok(Self {
            parameters: Parameters {
                preparation: tables.train.preparation().clone(),
                k,
                index_metric: settings.index_metric,
                sample_size,
                dimension_reduction_target: target,
                is_sparse: tables.train.is_sparse(),
            },
            is_hadamard: settings.dimension_reduction_type == "fjlt",
            seed: job.seed(),
            step_rows: (STEP_WORK / work).min((1 << 26) / width).clamp(8, 65_536) as u64,
            done: layout.add("steps", &[1]).start,
            predicted: layout.add("predicted", &[test_rows]),
            model: Mutex::new(None),
            tables,
            reports,
            layout,
        })
    }

    fn build(&self) -> Result<Neighbours, LearnError> {
        let (train, parameters) = (&self.tables.train, self.parameters.clone());
        let rows = sample(train, parameters.sample_size, self.seed);
        let matrix = parameters.dimension_reduction_target.map_or(Vec::new(), |target| {
            reduction([train.features(), target], self.is_hadamard, self.seed)
        });
        let embedding = Embedding::new(parameters, matrix);
        let (width, size, embed) =
            (embedding.width(), embedding.origin.block_rows(), embedding.points());
        let (mut points, mut labels) = (vec![0.0; rows.len() * width], vec![0.0; rows.len()]);
        let blocks = points.par_chunks_mut(size * width).zip(labels.par_chunks_mut(size));
        blocks.zip(rows.par_chunks(size)).try_for_each(|((points, labels), rows)| {
            let mut block = embedding.origin.read(train, rows)?;
            labels.copy_from_slice(block.labels());
            points.copy_from_slice(&embed(block));
            Ok::<_, LearnError>(())
        })?;
        drop(embed);
        Neighbours::new(embedding, points, labels)
    }

    /// Takes the model out of the cache, or builds it.
    fn take(&self) -> Result<Neighbours, LearnError> {
        let cached = self.model.lock().unwrap_or_else(PoisonError::into_inner).take();
        cached.map_or_else(|| self.build(), Ok)
    }

    /// The predictions for some test rows.
    fn predict(
        &self,
        model: &Neighbours,
        rows: Range<u64>,
        lanes: &mut Lanes<'_>,
    ) -> Result<Vec<f32>, LearnError> {
        let (embed, origin, k) =
            (model.embedding.points(), &model.embedding.origin, self.parameters.k);
        let predicted = lanes.gather(|lane| {
            let mut points = Vec::new();
            for piece in pieces(lane.share(rows.clone()), origin.block_rows()) {
                points.extend(embed(origin.read(self.tables.shown().1, piece)?));
            }
            let found = model.index.search(&points, k).ok_or_else(too_large)?;
            Ok(found.chunks(k).map(|nearest| model.predict(nearest)).collect())
        })?;
        Ok(predicted.concat())
    }

    /// The predictions for some rows of the sample, each without itself, and their labels.
    fn leave_one_out(&self, model: &Neighbours) -> Result<(Vec<f32>, Vec<f32>), LearnError> {
        let Parameters { k, sample_size, .. } = self.parameters;
        let (width, count) = (model.index.width, (k + 1).min(sample_size));
        let rows =
            (0..sample_size).step_by(sample_size.div_ceil(self.step_rows.min(1000) as usize));
        let points = rows.clone().flat_map(|row| &model.index.points[row * width..][..width]);
        let found = model.index.search(&points.copied().collect::<Vec<_>>(), count);
        let found = found.ok_or_else(too_large)?;
        let pairs = rows.zip(found.chunks(count)).map(|(row, nearest)| {
            let others = nearest.iter().filter(|it| it.point() != row || count == 1).take(k);
            (model.predict(&others.copied().collect::<Vec<_>>()), model.labels[row])
        });
        Ok(pairs.unzip())
    }

    fn measure(&self, predicted: &[f32], labels: &[f32]) -> (Metrics, Picture) {
        let (channel, classes) = (self.tables.shown().0, self.parameters.preparation.classes());
        let pairs = predicted.iter().copied().zip(labels.iter().copied());
        if classes.is_empty() {
            let mut errors = Errors::new(labels.len() as u64);
            (0..)
                .zip(pairs)
                .for_each(|(row, (predicted, label))| errors.add(row, predicted, label));
            return ([(format!("{channel}:mse"), errors.mse())].into(), errors.picture(channel));
        }
        let mut confusion = Confusion::new(classes.len());
        pairs.for_each(|(predicted, label)| confusion.add(predicted as usize, label as usize));
        let picture = confusion.picture(channel, |class| classes[class].clone());
        ([(format!("{channel}:accuracy"), confusion.accuracy())].into(), picture)
    }

    /// The test rows of a step.
    fn rows(&self, step: u64) -> Range<u64> {
        step * self.step_rows..(self.predicted.len() as u64).min((step + 1) * self.step_rows)
    }
}

impl Learner for Sampling {
    fn reports(&self) -> Vec<ChannelReport> {
        self.reports.clone()
    }

    /// The state depends on the test rows, too.
    fn digest(&self) -> String {
        self.tables.all().map(|(_, table)| table.digest()).collect()
    }

    fn layout(&self) -> &Layout {
        &self.layout
    }

    fn steps(&self) -> u64 {
        (self.predicted.len() as u64).div_ceil(self.step_rows).max(1)
    }

    fn step(&self, _: &[f32], step: u64, lanes: &mut Lanes<'_>) -> Result<Step<'_>, LearnError> {
        if self.tables.test.is_none() {
            return Ok(Step::new(self.parameters.sample_size as u64, 1.0, |_| ()));
        }
        let (model, rows) = (self.take()?, self.rows(step));
        let predicted = self.predict(&model, rows.clone(), lanes);
        *self.model.lock().unwrap_or_else(PoisonError::into_inner) = Some(model);
        let (predicted, epoch) = (predicted?, rows.end as f64 / self.predicted.len() as f64);
        Ok(Step::new(rows.end - rows.start, epoch, move |state| {
            let place = &mut state[self.predicted.start + rows.start as usize..];
            place[..predicted.len()].copy_from_slice(&predicted);
            state[self.done] += 1.0;
        }))
    }

    fn finish(&self, state: &[f32], lanes: &mut Lanes<'_>) -> Result<Trained, LearnError> {
        let model = self.take()?;
        let (predicted, labels) = match &self.tables.test {
            None => self.leave_one_out(&model)?,
            Some(test) => {
                let (mut predicted, mut labels) =
                    (state[self.predicted.clone()].to_vec(), Vec::new());
                // The metric is that of all rows, also if `stop.max_steps` has left some.
                for rows in (state[self.done] as u64..self.steps()).map(|step| self.rows(step)) {
                    let place = rows.start as usize..rows.end as usize;
                    predicted[place].copy_from_slice(&self.predict(&model, rows, lanes)?);
                }
                let origin = &model.embedding.origin;
                for piece in pieces(0..test.rows(), origin.block_rows()) {
                    labels.extend_from_slice(origin.read(test, piece)?.labels());
                }
                (predicted, labels)
            }
        };
        let ((metrics, picture), (tensors, parameters)) =
            (self.measure(&predicted, &labels), model.save());
        Ok(Trained { tensors, parameters, metrics, pictures: vec![picture] })
    }
}
