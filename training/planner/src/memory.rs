//! How much memory a rank needs.
//!
//! Sources: Korthikanti et al. 2022, "Reducing activation recomputation in large transformer models", counted for our
//! operations; Rajbhandari et al. 2020, "ZeRO: memory optimizations toward training trillion parameter models".

use algorithms::{TARGETS_AT_ONCE, targets_at_once_on_gpu};
use api::job::Schedule;
use serde::Serialize;

use super::device::Device;
use super::formulas::{
    F32, Mesh, Parameters, Workload, key_value_width, layers_per_stage, matrices, only, parameters,
    query_width,
};
use super::kernels::Rank;
use crate::{BUCKET_BYTES, Pipeline};

/// Memory of a rank besides its model, on a processor: code, tokenizer and connections.
const PROGRAM: f64 = 110.0 * 1024.0 * 1024.0;
/// Share of the memory in use that a processor's allocator keeps besides, because it was freed and not yet
/// reused. Measured as the difference between the other terms and the peak memory of our trainer.
const FREED: f64 = 0.04;
/// cuBLAS's workspace.
const WORKSPACE: f64 = 32.0 * 1024.0 * 1024.0;

/// Memory of the rank that needs most, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Memory {
    /// The weights that the optimiser changes.
    pub weights: f64,
    /// Weights that were gathered, regrouped or rounded for the blocks, or that are frozen.
    pub tensors: f64,
    /// The sum of the gradients.
    pub gradients: f64,
    /// Sums of lanes that wait for the next lane.
    pub lanes: f64,
    /// The optimiser's state.
    pub optimizer: f64,
    /// The copy from which checkpoints are written.
    pub checkpoint: f64,
    /// What forward passes keep for backward passes.
    pub activations: f64,
    /// What one block needs while it is computed.
    pub block: f64,
    /// What was freed and not yet reused.
    pub freed: f64,
    /// The program itself.
    pub program: f64,
}

impl Memory {
    /// All together.
    pub fn total(&self) -> f64 {
        let Self { weights, tensors, gradients, lanes, .. } = self;
        let Self { optimizer, checkpoint, activations, block, freed, program, .. } = self;
        let model = weights + tensors + gradients + lanes + optimizer + checkpoint;
        model + activations + block + freed + program
    }
}

/// The memory of the rank that needs most: one of the first stage, which keeps the most microbatches, or
/// one of the last, which computes the logits.
pub fn memory(work: &Workload, mesh: &Mesh, device: &Device) -> Memory {
    let first = stage_memory(work, mesh, device, 0);
    let last = stage_memory(work, mesh, device, mesh.pipeline - 1);
    if first.total() > last.total() { first } else { last }
}

fn stage_memory(work: &Workload, mesh: &Mesh, device: &Device, stage: usize) -> Memory {
    let (sizes, tokens) = (&work.sizes, work.tokens());
    let (is_first, is_last) = (stage == 0, stage + 1 == mesh.pipeline);
    let [data, tensor] = [mesh.data, mesh.tensor].map(|n| n as f64);
    let layers = layers_per_stage(sizes, mesh);

    let Parameters { embedding, layer, head } = Parameters::of(sizes);
    let layer = layer - matrices(sizes) + mesh.matrices(sizes);
    let (embedding, head) = (only(is_first, embedding / tensor), only(is_last, head / tensor));
    let own = layer * layers + embedding + only(!sizes.tied, head);
    let borrowed = only(sizes.tied && !is_first, head);
    let largest = layer.max(embedding).max(head);
    let (is_adapted, all) = (sizes.adapter > 0, (own, borrowed, largest));
    // Only an adapter has state, is exchanged and has gradients. About half of it is divided among the tensor group.
    let (layer, (own, borrowed, largest)) = match sizes.adapter as f64 * (0.5 + 0.5 / tensor) {
        adapter if is_adapted => (adapter, (adapter * layers, 0.0, adapter)),
        _ => (layer, all),
    };
    let shard = |level: u8| if mesh.zero >= level { own / data } else { own };
    // The copy is that of another stage, if there is one.
    let other = match mesh.pipeline {
        _ if is_adapted => own,
        1 => own,
        stages => ((parameters(sizes) / tensor - own) / (stages - 1) as f64).max(layer * layers),
    };
    let (on_host, copies) = (device.is_cpu, 1.0 + (mesh.copies(work) - 1.0) * other / own);
    // A rank's columns of the queries, keys and values, and of both halves of SwiGLU, are copied side by side.
    let columns =
        only(mesh.attention_ranks(sizes) > 1.0, query_width(sizes) + 2.0 * key_value_width(sizes))
            + only(sizes.gated && mesh.tensor > 1, 2.0 * sizes.mlp_width as f64);
    let joined = only(mesh.zero < 3 && !is_adapted, layers * sizes.width as f64 * columns / tensor);

    let gathered = match mesh.zero {
        3 => largest + layer,
        1 | 2 if mesh.data > 1 => own,
        // The blocks compute with views of the weights.
        _ => 0.0,
    };
    // Sums of earlier lanes wait for their neighbours in the tree. A lane is not divided until its last microbatch.
    let waiting =
        shard(2) * f64::from(work.lanes_per_rank(mesh).ilog2()) + only(work.per_lane > 1, own);

    let factor = if on_host { F32 } else { work.factor_bytes() };
    let whole = layer_bytes(work, mesh, factor);
    let kept = layers * (whole + mesh.recomputed() * (F32 * sizes.width as f64 - whole));
    let activations = tokens * kept * kept_microbatches(mesh, work.microbatches(mesh), stage);
    let classes = sizes.vocabulary as f64 / tensor;
    let logits = if on_host {
        F32 * tokens.min(TARGETS_AT_ONCE as f64) * classes
    } else {
        let copies = 1.0 + only(Rank { work, mesh, device }.is_padded(classes), 1.0);
        copies * factor * tokens.min(targets_at_once_on_gpu(classes as usize) as f64) * classes
    };
    // A GPU joins gradients before it adds or sends them, and receives into memory of its own.
    let in_flight = match mesh.zero {
        _ if on_host || work.lanes == 1 => 0.0,
        0 | 1 => 2.0 * own.min(largest + BUCKET_BYTES as f64 / F32),
        _ => 4.0 * largest,
    };
    // A GPU pads a frozen matrix in a copy.
    let cast = only(is_adapted && !on_host, factor * all.2);
    let rounded = only(!on_host && mesh.keeps_rounded_copy(work), factor * own);
    let for_copy = only(!on_host && copies > 1.0, shard(1));
    // The backward pass frees activations, and the gradients reuse their memory.
    let gradients = F32 * (shard(2) + (copies - 1.0) * shard(1) + for_copy - waiting) - activations;
    let memory = Memory {
        weights: F32 * shard(1) * copies,
        tensors: F32 * (gathered + borrowed + joined)
            + rounded
            + only(is_adapted, factor * (all.0 + all.1)),
        gradients: gradients.max(0.0),
        lanes: F32 * waiting,
        optimizer: F32 * shard(1) * work.moments as f64 * copies,
        checkpoint: only(on_host, F32 * own / data * (1 + work.moments) as f64),
        activations,
        block: F32 * (2.0 * largest + in_flight) + cast + only(is_last, logits) + tokens * whole,
        ..Memory::default()
    };
    let freed = only(on_host, FREED * memory.total());
    Memory { freed, program: if on_host { PROGRAM } else { WORKSPACE }, ..memory }
}

/// Bytes per token that a layer keeps for its backward pass, if a value within a branch has `factor` bytes.
/// Attention's scores are not among them (Dao et al. 2022, "FlashAttention").
fn layer_bytes(work: &Workload, mesh: &Mesh, factor: f64) -> f64 {
    let sizes = &work.sizes;
    let [width, mlp] = [sizes.width, sizes.mlp_width].map(|n| n as f64);
    // The inputs of both norms and what they return are whole on every rank.
    let norms = 2.0 * (F32 + factor) * width;
    // Attention keeps its input and its output.
    let (queries, keys) = (query_width(sizes), key_value_width(sizes));
    let attention =
        2.0 * factor * (queries + keys) + only(sizes.head_norms, F32 * (queries + 2.0 * keys));
    // Before and after the activation.
    let perceptron = factor * mlp * if sizes.gated { 3.0 } else { 2.0 };
    norms + attention / mesh.attention_ranks(sizes) + perceptron / mesh.tensor as f64
}

/// Microbatches that a stage keeps at most at the same time.
pub fn kept_microbatches(mesh: &Mesh, microbatches: usize, stage: usize) -> f64 {
    let Pipeline { stages, runs, .. } = Pipeline::new(mesh.schedule, mesh.pipeline, microbatches);
    let after = stages - stage - 1;
    let kept = match mesh.schedule {
        Schedule::Gpipe => microbatches,
        Schedule::OneForwardOneBackward => after + 1,
        Schedule::ZeroBubble => stages,
        Schedule::Interleaved if runs == 1 => 1,
        Schedule::Interleaved => return (2 * after + (runs - 1) * stages + 1) as f64 / runs as f64,
    };
    kept.min(microbatches) as f64
}
