//! The compute thread's loop: validates new jobs, selects requests and runs the model. A job holds
//! the inputs of one HTTP request.
//!
//! Each iteration runs either a batch of images, shared equally among the waiting jobs, or one step
//! of all active text generations. Jobs whose clients have disconnected are dropped between
//! iterations.
//!
//! If the model panics or its GPU fails, clients get an error and the loop stops. Running out of
//! GPU memory fails only the affected requests.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Instant;

use algorithms::Predictor;

use crate::generation_jobs::GenerationJobs;
use crate::metrics::ServerMetrics;
use crate::queue::{InferenceError, InferenceJob, QueueOptions, SharedQueue};

/// The state of the compute thread.
pub(crate) struct ComputeLoop {
    predictor: Box<dyn Predictor>,
    queue: Arc<SharedQueue>,
    options: QueueOptions,
    metrics: Arc<ServerMetrics>,
    /// Jobs being computed. Stored here rather than on the stack, so that their clients can get an
    /// error after a panic.
    active_jobs: Vec<InferenceJob>,
    generations: GenerationJobs,
}

impl ComputeLoop {
    pub(crate) fn new(
        predictor: Box<dyn Predictor>,
        queue: Arc<SharedQueue>,
        options: QueueOptions,
        metrics: Arc<ServerMetrics>,
    ) -> Self {
        let generations = GenerationJobs::new(options.config.queue_wait.0, Arc::clone(&metrics));
        Self { predictor, queue, options, metrics, active_jobs: Vec::new(), generations }
    }

    /// Computes until the queue is closed or the model fails.
    pub(crate) fn run(mut self) {
        // After a panic the state is used only to reject jobs, never to compute.
        let result = catch_unwind(AssertUnwindSafe(|| self.run_with_oom_recovery()));
        match result {
            Ok(Ok(())) => {}
            Ok(Err(reason)) => self.queue.mark_failed(reason),
            Err(payload) => {
                self.queue.mark_failed(format!("panicked: {}", panic_message(&*payload)))
            }
        }

        self.active_jobs.drain(..).for_each(|job| job.reject(InferenceError::ModelFailed));
        self.generations.reject_all(&InferenceError::ModelFailed);
        self.queue.reject_all();
    }

    fn run_with_oom_recovery(&mut self) -> Result<(), String> {
        if let Some(generator) = self.predictor.text_generator() {
            if let Some(warning) = generator.configure(&self.options.config) {
                eprintln!("cluster: warning: {warning}");
            }
            self.generations.report_load(generator.scheduler_load());
        }

        loop {
            let error = match cuda::catch(|| self.process_jobs()) {
                Ok(result) => return result,
                Err(error) => error,
            };

            self.active_jobs
                .drain(..)
                .for_each(|job| job.reject(InferenceError::Gpu(error.clone())));
            if !matches!(error, cuda::Error::OutOfMemory { .. }) {
                self.generations.reject_all(&InferenceError::Gpu(error.clone()));
                return Err(format!("could not use its GPU: {error}"));
            }
            // Requests do not modify the weights, so the model is still usable.
            eprintln!("cluster: warning: a request was refused: {error}");
        }
    }

    fn process_jobs(&mut self) -> Result<(), String> {
        while !self.generations.is_empty() || self.queue.wait_for_job() {
            if let Some(generator) = self.predictor.text_generator() {
                self.generations.step(generator, &self.queue);
            }

            self.validate_new_jobs();
            if self.queue.with_ready_jobs(|jobs| jobs.is_empty()) {
                continue;
            }

            let unfinished_jobs = self.predict_batch()?;
            // Jobs that arrived meanwhile go before those that have had a turn.
            self.validate_new_jobs();
            unfinished_jobs.into_iter().for_each(|job| self.queue.push_ready(job));
        }
        Ok(())
    }

    /// Validates new jobs, so that an invalid one is rejected after at most one batch.
    fn validate_new_jobs(&mut self) {
        while let Some(job) = self.queue.pop_new_job() {
            self.active_jobs.push(job);
            let rejection = self.active_jobs.last().and_then(|job| {
                let mut requests = job.pending_requests().iter().enumerate();
                requests.find_map(|(index, request)| {
                    let error = self.predictor.check(request).err()?;
                    Some(InferenceError::InvalidRequest { index, error })
                })
            });

            let Some(job) = self.active_jobs.pop() else { return };
            match rejection {
                Some(rejection) => job.reject(rejection),
                None => self.queue.push_ready(job),
            }
        }
    }

    /// Runs one batch of images, and returns the jobs that still have requests.
    fn predict_batch(&mut self) -> Result<Vec<InferenceJob>, String> {
        let max_batch_size = self.options.max_batch_size;
        let deadline = Instant::now() + self.options.config.batch_wait.0;
        let count_ready_requests = |queue: &SharedQueue| -> usize {
            queue.with_ready_jobs(|jobs| jobs.iter().map(pending_request_count).sum())
        };
        while count_ready_requests(&self.queue) < max_batch_size
            && self.queue.wait_for_arrival(deadline)
        {
            self.validate_new_jobs();
        }

        self.active_jobs = self
            .queue
            .with_ready_jobs(|jobs| jobs.drain(..jobs.len().min(max_batch_size)).collect());
        let shares = allocate_batch_slots(
            &self.active_jobs.iter().map(pending_request_count).collect::<Vec<_>>(),
            max_batch_size,
        );
        let mut requests = Vec::with_capacity(max_batch_size);
        for (job, share) in self.active_jobs.iter_mut().zip(&shares) {
            requests.extend(job.take_requests(*share));
        }
        if requests.is_empty() {
            return Ok(Vec::new());
        }

        self.metrics.record_batch(requests.len());
        let request_count = requests.len();
        let responses = self.predictor.predict(requests);
        if responses.len() != request_count {
            return Err(format!(
                "returned {} responses for {request_count} requests",
                responses.len()
            ));
        }

        let mut responses = responses.into_iter();
        let jobs = self.active_jobs.drain(..).zip(shares);
        let unfinished_jobs =
            jobs.map(|(job, share)| job.add_results(responses.by_ref().take(share).collect()));
        Ok(unfinished_jobs.flatten().collect())
    }
}

fn pending_request_count(job: &InferenceJob) -> usize {
    job.pending_requests().len()
}

/// Distributes `capacity` batch slots among jobs round-robin, up to each job's demand.
fn allocate_batch_slots(demand: &[usize], capacity: usize) -> Vec<usize> {
    let mut shares = vec![0; demand.len()];
    let mut free_slots = capacity.min(demand.iter().sum());
    while free_slots > 0 {
        for (share, demand) in shares.iter_mut().zip(demand) {
            if *share < *demand && free_slots > 0 {
                *share += 1;
                free_slots -= 1;
            }
        }
    }
    shares
}

fn panic_message(payload: &(dyn Any + Send)) -> &str {
    payload
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("without a message")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_slots_are_shared_evenly() {
        for (demand, capacity, expected) in [
            (&[1024][..], 32, &[32][..]),
            (&[1024, 1, 1], 32, &[30, 1, 1]),
            (&[5, 5, 5], 7, &[3, 2, 2]),
            (&[1, 1, 1], 2, &[1, 1, 0]),
            (&[2, 3], 32, &[2, 3]),
            (&[], 32, &[]),
        ] {
            assert_eq!(
                allocate_batch_slots(demand, capacity),
                expected,
                "{demand:?} of {capacity}"
            );
        }
    }
}
