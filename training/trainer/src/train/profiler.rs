//! Records a few steps for `cluster profile`. Each rank does so alone, and only reads clocks, so
//! neither the exchanges between ranks nor the results change.

use std::time::{Duration, Instant, SystemTime};

use api::diagnosis::profile::{ProfileSpan, RankProfile, Track};
use api::protocol::control::ControlSocket;
use api::{Rank, Step};
use cuda::Gpu;

/// Records steps when a client asks for it, and does nothing otherwise.
pub(super) struct Profiler {
    control: ControlSocket,
    rank: Rank,
    gpu: Option<Gpu>,
    recording: Option<Recording>,
}

struct Recording {
    profile: RankProfile,
    remaining_steps: u32,
    started_at: Instant,
    step: (Step, Instant),
    /// The host's current phase, and its start.
    phase: Option<(&'static str, Instant)>,
}

impl Profiler {
    /// Creates the profiler of a new generation, and drops what the previous one has left.
    pub(super) fn new(control: ControlSocket, rank: Rank, gpu: Option<Gpu>) -> Self {
        let was_recording = control.profile_slot().clear();
        if let Some(gpu) = gpu.filter(|_| was_recording) {
            gpu.finish_trace();
        }
        Self { control, rank, gpu, recording: None }
    }

    /// Marks the start of `step`, and starts to record if a client has asked for it.
    pub(super) fn start_step(&mut self, step: Step) {
        if let Some(recording) = &mut self.recording {
            recording.step = (step, Instant::now());
            return;
        }
        let Some(steps) = self.control.profile_slot().start() else { return };

        if let Some(gpu) = self.gpu {
            // The times of an idle GPU count from the same moment as the host's.
            gpu.wait();
            gpu.start_trace();
        }
        let started_at = Instant::now();
        let profile = RankProfile {
            rank: self.rank,
            gpu: self.gpu.map(|gpu| gpu.properties().name.clone()),
            first_step: step,
            started_us: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64,
            spans: Vec::new(),
        };
        self.recording = Some(Recording {
            profile,
            remaining_steps: steps,
            started_at,
            step: (step, started_at),
            phase: None,
        });
    }

    /// Ends the host's current phase, and starts the next.
    pub(super) fn enter_phase(&mut self, name: &'static str) {
        if let Some(recording) = &mut self.recording {
            recording.switch_phase(Some(name));
        }
    }

    /// Marks the end of the step, and hands the recording over if it is complete.
    pub(super) fn end_step(&mut self) {
        let Some(recording) = &mut self.recording else { return };
        let ended_at = recording.switch_phase(None);
        let (step, started_at) = recording.step;
        recording.add_host_span(Track::Steps, format!("step {}", step.0), started_at, ended_at);
        recording.remaining_steps = recording.remaining_steps.saturating_sub(1);

        if let Some(Recording { mut profile, .. }) =
            self.recording.take_if(|recording| recording.remaining_steps == 0)
        {
            profile.spans.extend(self.gpu.into_iter().flat_map(Gpu::finish_trace).map(gpu_span));
            self.control.profile_slot().finish(profile);
        }
    }
}

impl Recording {
    /// Records the current phase, and returns when it ended.
    fn switch_phase(&mut self, next: Option<&'static str>) -> Instant {
        let now = Instant::now();
        let ended_phase = std::mem::replace(&mut self.phase, next.map(|name| (name, now)));
        if let Some((name, started_at)) = ended_phase {
            self.add_host_span(Track::Host, name.to_owned(), started_at, now);
        }
        now
    }

    fn add_host_span(&mut self, track: Track, name: String, start: Instant, end: Instant) {
        self.profile.spans.push(ProfileSpan {
            name,
            track,
            start_ns: nanoseconds(start - self.started_at),
            duration_ns: nanoseconds(end - start),
            bytes: 0,
            flops: 0,
        });
    }
}

fn gpu_span(span: cuda::Span) -> ProfileSpan {
    ProfileSpan {
        name: span.name,
        track: if span.is_communication { Track::Communication } else { Track::Compute },
        start_ns: nanoseconds(span.start),
        duration_ns: nanoseconds(span.duration),
        bytes: span.bytes,
        flops: span.flops,
    }
}

fn nanoseconds(duration: Duration) -> u64 {
    duration.as_nanos() as u64
}
