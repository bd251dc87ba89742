//! Tracks a GPU's progress through its NCCL operations (exchanges).
//!
//! The flight recorder, a log of recent operations, should show which GPU the others are waiting
//! for. Every host enqueues a whole step even if its GPU hangs, so logging at enqueue time would
//! look the same on all ranks. An exchange is therefore logged only when the GPU reaches it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use api_job::Generation;
use cuda::Event;

use crate::call::{CallSignature, NumberedCall};
use crate::communicator::Communicator;
use crate::error::{CollectiveError, CollectiveResult};
use crate::flight::{FlightRecorder, FlightToken};

/// A GPU group's identity and call count in the flight recorder.
pub(super) struct GroupFlightLog {
    pub name: Arc<str>,
    recorder: FlightRecorder,
    generation: Generation,
    started_calls: AtomicU64,
}

impl GroupFlightLog {
    /// Creates the log of the GPU group that has the same members as `cpu_group`. Both groups share
    /// one flight recorder.
    pub fn for_cpu_group(cpu_group: &dyn Communicator) -> Self {
        let (recorder, members) = cpu_group.flight_recorder();
        let name = format!("{} on GPUs", cpu_group.name()).into();
        let generation = cpu_group.generation();
        recorder.register_group(&name, generation, members);
        Self { name, recorder: recorder.clone(), generation, started_calls: AtomicU64::new(0) }
    }
}

/// One collective call (an exchange) that has been enqueued in the CUDA stream.
pub(super) struct LaunchedExchange {
    pub flight_log: Arc<GroupFlightLog>,
    call: CallSignature,
    /// Completes when the exchange's inputs have been computed.
    inputs_ready: Event,
    done_event: Arc<Event>,
    token: OnceLock<FlightToken>,
}

impl LaunchedExchange {
    pub fn new(
        flight_log: Arc<GroupFlightLog>,
        call: CallSignature,
        inputs_ready: Event,
        done_event: Arc<Event>,
    ) -> Self {
        Self { flight_log, call, inputs_ready, done_event, token: OnceLock::new() }
    }

    /// Queries the driver, and logs the exchange's start once the GPU reaches it. All earlier
    /// exchanges must have finished.
    pub fn poll_finished(&self) -> CollectiveResult<bool> {
        if !cuda::catch(|| self.inputs_ready.is_done())? {
            return Ok(false);
        }

        let GroupFlightLog { name, recorder, generation, started_calls } = &*self.flight_log;
        self.token.get_or_init(|| {
            let number = started_calls.fetch_add(1, Ordering::Relaxed);
            recorder.record_start(name, *generation, NumberedCall { call: self.call, number })
        });

        Ok(cuda::catch(|| self.done_event.is_done())?)
    }

    /// Logs that the exchange completed or failed.
    pub fn finish(&self, failure: Option<&CollectiveError>) {
        let Some(token) = self.token.get() else { return };
        let failure = failure.map(ToString::to_string);
        self.flight_log.recorder.record_finish(*token, failure.as_deref().map_or(Ok(()), Err));
    }
}
