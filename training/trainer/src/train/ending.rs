//! The end of a rank's work: the last checkpoint, and the model.

use std::cell::OnceCell;

use api::Rank;
use api::protocol::events::ModelFact;
use api::protocol::session::{RankReport, StopCause};
use api::samples::SampleTally;

use super::{End, Trainer, adapted, archive, stateless};
use crate::error::TrainError;
use crate::parallel::Layout;
use crate::recovery::held::Held;

impl Trainer {
    pub(super) fn stop_here(&mut self, held: &Held, why: StopCause) -> Result<End, TrainError> {
        self.save_and_report(held)?;
        let step = held.step();
        if self.is_first() {
            println!("stopped at step {}/{}", step.0, held.last_step);
            self.control.report(&RankReport::Stopped { step, why })?;
        }
        self.groups.world.turn().barrier()?;
        self.checkpoints.take_saver()?.finish()?;
        Ok(End::Stopped)
    }

    pub(super) fn finish(&mut self, held: &mut Held) -> Result<End, TrainError> {
        let learned = self.conclude(held)?;
        self.save_and_report(held)?;
        self.recorder.set_tag("writing the model");
        // Now rank 0 has written the checkpoint, so nobody needs a copy of the state.
        self.groups.world.turn().barrier()?;
        held.copy = None;
        let holders = (0..self.mesh.ranks()).filter(|rank| self.mesh.replica(*rank).0 == 0);
        let holders: Vec<_> =
            holders.map(|rank| (Rank(rank), self.mesh.layout(&held.table, rank))).collect();
        let mut saver = self.checkpoints.take_saver()?;
        if self.is_first() {
            let Some(state) = &held.state else { return Err(stateless()) };
            let (descriptor, tensors): (_, Vec<_>) = match &learned {
                Some((tensors, descriptor)) => {
                    let tensors = tensors.iter().map(|it| (it.name.as_str(), &it.shape[..]));
                    (serde_json::to_vec(descriptor), tensors.collect())
                }
                None => {
                    let specs = held.table.entries.iter().map(|entry| &entry.spec);
                    let tensors = specs.map(|spec| (spec.name.as_str(), &spec.shape[..]));
                    let mut descriptor = held.problem().descriptor.clone();
                    descriptor.pictures = held.problem().pictures(|entry| {
                        self.gather(held, &holders, Some(entry))?.ok_or_else(stateless)
                    })?;
                    (serde_json::to_vec_pretty(&descriptor), tensors.collect())
                }
            };
            let descriptor = descriptor
                .map_err(|e| TrainError::Job(format!("model.json cannot be written: {e}")))?;
            saver.check_model_absent()?;

            let broken = OnceCell::new();
            let read = |entry: usize| {
                if let Some((tensors, _)) = &learned {
                    return Some(tensors[entry].values.clone());
                }
                self.gather(held, &holders, Some(entry)).unwrap_or_else(|error| {
                    broken.get_or_init(|| error);
                    None
                })
            };
            let written = if held.table.frozen.is_some() {
                self.busy("writing the model")?;
                let values: Option<_> = (0..tensors.len()).map(read).collect();
                values.ok_or_else(stateless).and_then(|values| {
                    adapted::write((held, self.place.generation), &saver, values, &descriptor)
                })
            } else {
                saver.put_model(&tensors, read, &descriptor).map_err(TrainError::from)
            };
            let (key, sha256, bytes) =
                written.map_err(|error| broken.into_inner().unwrap_or(error))?;
            if !held.spec.outputs().is_empty() {
                self.busy("packing the model")?;
                archive::write(&saver, &key, &descriptor)?;
            }
            let (step, metrics) = (state.step, held.progress.metrics.clone());
            let samples = learned.is_none().then_some(held.progress.samples);
            let fact =
                ModelFact { key, sha256, bytes, step, metrics, samples, ..ModelFact::default() };
            if let Some(SampleTally { epochs_verified, count, .. }) = samples {
                println!(
                    "samples: {epochs_verified} whole epochs with every sample exactly once, and {count} \
                 of the next"
                );
            }
            self.warn_of_risen_loss(held)?;
            println!("model written: sha256 {} ({} bytes)", fact.sha256, fact.bytes);
            self.control.report(&RankReport::Finished(fact))?;
        }
        // All ranks wait until the model is written, so that all fail if rank 0 fails.
        while self.gather(held, &holders, None)?.is_some() {}
        self.groups.world.turn().barrier()?;
        saver.finish()?;
        Ok(End::Finished)
    }

    /// Adds a warning to the reports of the data, because these stay in the job's record.
    fn warn_of_risen_loss(&self, held: &Held) -> Result<(), TrainError> {
        let losses = held.first_loss.zip(held.progress.metrics.get("train:loss"));
        // The losses of single batches are noisy, above all near 0.
        let risen = losses.filter(|((_, first), last)| **last > 2.0 * first + 1.0);
        let Some(((step, first), last)) = risen else { return Ok(()) };
        let text = format!(
            "the training loss has risen from {first:.4} at step {} to {last:.4}, so the model has \
             probably become worse: lower hyperparameters.learning_rate",
            step.0
        );
        println!("warning: {text}");
        let mut channels = held.training.reports();
        channels[0].warnings.push(text);
        Ok(self.control.report(&RankReport::Data { channels })?)
    }

    /// Rank 0 names the parameter that it `wants`, and gets all of it from the `holders` of its parts. So no rank needs
    /// memory for the whole model. Returns nothing on every rank if rank 0 wants no more.
    fn gather(
        &self,
        held: &Held,
        holders: &[(Rank, Layout)],
        wants: Option<usize>,
    ) -> Result<Option<Vec<f32>>, TrainError> {
        let Held { table, state: Some(state), .. } = held else { return Err(stateless()) };
        let mut turn = self.groups.world.turn();
        let mut index = [wants.unwrap_or(table.entries.len()) as i64];
        if holders.len() > 1 {
            turn.broadcast((&mut index).into(), Rank(0))?;
        }
        let Some(entry) = table.entries.get(index[0] as usize) else { return Ok(None) };
        let mut whole = vec![0.0; if self.is_first() { entry.spec.elements() } else { 0 }];
        for (rank, layout) in holders.iter().filter(|(_, layout)| layout.is_first(entry)) {
            for (range, local) in layout.within(entry.range.clone()) {
                let (place, first) = (layout.tensor as usize, range.start - entry.range.start);
                match (self.is_first(), *rank == self.place.rank) {
                    (true, true) => {
                        entry.join(&mut whole, place, first, &state.values.view(local).read())
                    }
                    (true, false) => {
                        let mut received = vec![0.0; range.len()];
                        turn.recv((&mut received).into(), *rank)?;
                        entry.join(&mut whole, place, first, &received);
                    }
                    (false, true) => {
                        turn.send((&*state.values.view(local).read()).into(), Rank(0))?
                    }
                    (false, false) => {}
                }
            }
        }
        Ok(Some(whole))
    }

    /// A checkpoint of the current step, complete before this returns.
    fn save_and_report(&mut self, held: &Held) -> Result<(), TrainError> {
        self.busy("the last save")?;
        self.checkpoints.hurry()?;
        self.stage(held)?;
        for fact in self.checkpoints.flush(&mut *self.groups.world.turn())? {
            self.control.report(&RankReport::Checkpoint(fact))?;
        }
        Ok(())
    }
}
