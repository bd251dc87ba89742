//! Points in time as the device sees them. The host runs ahead of a GPU, so its own clock says little about one.

use std::time::Instant;

use ops::Device;

/// The time when a device has computed everything that it was given before.
pub(super) enum Moment {
    Processor(Instant),
    Gpu(cuda::Event),
}

impl Moment {
    pub(super) fn now(device: Device) -> Self {
        match device {
            Device::Processor => Self::Processor(Instant::now()),
            Device::Gpu(gpu) => Self::Gpu(gpu.compute().record_time()),
        }
    }

    /// Whether the device has got there.
    pub(super) fn is_past(&self) -> bool {
        match self {
            Self::Processor(_) => true,
            Self::Gpu(event) => event.is_done(),
        }
    }

    /// Seconds since an earlier moment of the same device. Both must be past.
    pub(super) fn since(&self, earlier: &Self) -> f64 {
        match (self, earlier) {
            (Self::Processor(now), Self::Processor(earlier)) => (*now - *earlier).as_secs_f64(),
            (Self::Gpu(now), Self::Gpu(earlier)) => now.since(earlier).as_secs_f64(),
            _ => unreachable!("a rank has one device"),
        }
    }
}
