//! How far a GPU has come with its exchanges.
//!
//! The hosts of all ranks launch a whole step, and then wait, also if one GPU hangs. So an exchange enters the flight log
//! only when the GPU gets to it. Then the logs show which GPU the others wait for.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use api_job::Generation;
use cuda::Event;

use crate::call::{Call, CallSite};
use crate::communicator::Communicator;
use crate::error::{CollectiveError, Outcome};
use crate::flight::{FlightRecorder, FlightToken};

/// The GPUs of a group, as the flight log knows them.
pub(super) struct Track {
    pub name: Arc<str>,
    recorder: FlightRecorder,
    generation: Generation,
    begun: AtomicU64,
}

impl Track {
    pub fn beside(cpu: &dyn Communicator) -> Self {
        let (recorder, members) = cpu.flight();
        let (name, generation) = (format!("{} on GPUs", cpu.name()).into(), cpu.generation());
        recorder.join(&name, generation, members);
        Self { name, recorder: recorder.clone(), generation, begun: AtomicU64::new(0) }
    }
}

/// An exchange in the stream.
pub(super) struct Launched {
    pub track: Arc<Track>,
    call: Call,
    /// After the computation of its inputs.
    ready: Event,
    end: Arc<Event>,
    token: OnceLock<FlightToken>,
}

impl Launched {
    pub fn new(track: Arc<Track>, call: Call, ready: Event, end: Arc<Event>) -> Self {
        Self { track, call, ready, end, token: OnceLock::new() }
    }

    /// Asks the driver, and records that it has begun. The exchanges before it must have ended.
    pub fn has_ended(&self) -> Outcome<bool> {
        if !cuda::catch(|| self.ready.is_done())? {
            return Ok(false);
        }
        let Track { name, recorder, generation, begun } = &*self.track;
        self.token.get_or_init(|| {
            let number = begun.fetch_add(1, Ordering::Relaxed);
            recorder.begin(name, *generation, CallSite { call: self.call, number })
        });
        Ok(cuda::catch(|| self.end.is_done())?)
    }

    /// Records its end.
    pub fn finish(&self, failure: Option<&CollectiveError>) {
        let Some(token) = self.token.get() else { return };
        let failure = failure.map(ToString::to_string);
        self.track.recorder.finish(*token, failure.as_deref().map_or(Ok(()), Err));
    }
}
