//! Measures how well a job uses its GPUs.

use api::records::GpuUse;
use cuda::Gpu;
use planner::{DeviceProfile, model_flops_per_token};

use crate::recovery::rank_state::RankState;

/// Converts a job's throughput to the figures of one GPU.
pub(super) struct GpuMeter {
    gpu: Gpu,
    /// One GPU's share of a token's operations. Only known for transformers.
    flops_per_token: Option<f64>,
    peak_flops: Option<f64>,
}

impl GpuMeter {
    /// Returns `None` on a CPU.
    pub(super) fn new(rank_state: &RankState, world_size: u32) -> Option<Self> {
        let RankState { spec, training, device, .. } = rank_state;
        let gpu = device.gpu()?;
        let sizes = training.network().and_then(|problem| problem.transformer_sizes(spec));
        Some(Self {
            gpu,
            flops_per_token: sizes.map(|it| model_flops_per_token(&it) / f64::from(world_size)),
            peak_flops: DeviceProfile::peak_flops(&gpu.properties().name, spec.resources.precision),
        })
    }

    /// Returns the figures of a step. `tokens_per_second` covers all ranks.
    pub(super) fn measure(&self, tokens_per_second: f64) -> GpuUse {
        let flops = self.flops_per_token.map(|flops| flops * tokens_per_second);
        let memory = self.gpu.memory_use();
        GpuUse {
            tflops: flops.map(|flops| flops / 1e12),
            peak_fraction: flops.zip(self.peak_flops).map(|(flops, peak)| flops / peak),
            memory_bytes: memory.peak as u64,
            total_memory_bytes: memory.total as u64,
        }
    }
}
