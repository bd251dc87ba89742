//! How well a job uses its GPUs.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::display::format_bytes;

/// A job's speed and memory per GPU, in one step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GpuUse {
    /// The model's TFLOP/s per GPU, without recomputation. Only known for transformers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tflops: Option<f64>,
    /// `tflops` as a share of the GPU's peak in the job's precision, also known as model FLOPs
    /// utilisation. `None` if the peak is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peak_fraction: Option<f64>,
    /// The peak memory in use on rank 0's GPU, in bytes.
    pub memory_bytes: u64,
    /// All memory of that GPU, in bytes.
    pub total_memory_bytes: u64,
}

/// Formats the figures like "412.0 TFLOP/s per GPU (42 % of peak), GPU memory 27.0 GiB of 140.0 GiB".
impl fmt::Display for GpuUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(tflops) = self.tflops {
            write!(f, "{tflops:.1} TFLOP/s per GPU")?;
            if let Some(fraction) = self.peak_fraction {
                write!(f, " ({:.0} % of peak)", fraction * 100.0)?;
            }
            f.write_str(", ")?;
        }
        let [used, total] = [self.memory_bytes, self.total_memory_bytes].map(format_bytes);
        write!(f, "GPU memory {used} of {total}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_figures_are_left_out() {
        let format = |tflops, peak_fraction| {
            GpuUse { tflops, peak_fraction, memory_bytes: 27 << 30, total_memory_bytes: 140 << 30 }
                .to_string()
        };
        let memory = "GPU memory 27.0 GiB of 140.0 GiB";
        assert_eq!(format(None, None), memory);
        assert_eq!(format(Some(412.0), None), format!("412.0 TFLOP/s per GPU, {memory}"));
        assert_eq!(
            format(Some(412.0), Some(0.417)),
            format!("412.0 TFLOP/s per GPU (42 % of peak), {memory}")
        );
    }
}
