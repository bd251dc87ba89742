//! Timestamps on the compute device. The host runs ahead of a GPU, so its clock cannot time GPU
//! work.

use std::time::Instant;

use ops::Device;

/// The time at which a device finishes all previously submitted work.
pub(super) enum DeviceInstant {
    Cpu(Instant),
    Gpu(cuda::Event),
}

impl DeviceInstant {
    pub(super) fn now(device: Device) -> Self {
        match device {
            Device::Cpu => Self::Cpu(Instant::now()),
            Device::Gpu(gpu) => Self::Gpu(gpu.compute_stream().record_timed_event()),
        }
    }

    /// Returns whether the device has reached this point.
    pub(super) fn is_reached(&self) -> bool {
        match self {
            Self::Cpu(_) => true,
            Self::Gpu(event) => event.is_done(),
        }
    }

    /// Returns the seconds since an earlier instant on the same device. Both must have been
    /// reached.
    pub(super) fn seconds_since(&self, earlier: &Self) -> f64 {
        match (self, earlier) {
            (Self::Cpu(now), Self::Cpu(earlier)) => (*now - *earlier).as_secs_f64(),
            (Self::Gpu(now), Self::Gpu(earlier)) => now.elapsed_since(earlier).as_secs_f64(),
            _ => unreachable!("a rank has one device"),
        }
    }
}
