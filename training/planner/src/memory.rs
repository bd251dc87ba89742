//! Estimates a rank's peak memory. A lane is a fixed slice of the global batch; lane gradients are
//! summed in a binary tree.
//!
//! Sources: Korthikanti et al. 2022, "Reducing activation recomputation in large transformer models", counted for our
//! operations; Rajbhandari et al. 2020, "ZeRO: memory optimizations toward training trillion parameter models".

use algorithms::{CPU_TARGETS_PER_CHUNK, QuantisedFormat, gpu_targets_per_chunk};
use api::job::{PipelineSchedule, Precision};
use collective::Protocol;
use serde::Serialize;

use super::device::DeviceProfile;
use super::formulas::{
    BF16_BYTES, F32_BYTES, ParallelLayout, ParameterCounts, Workload, amount_if, key_value_width,
    layer_matrix_parameters, layers_per_stage, query_width, total_parameters,
};
use crate::{BUCKET_BYTES, PassPlan, PipelineLayout};

/// Memory that a CPU rank uses apart from the model: code, tokenizer and connections.
const PROCESS_OVERHEAD_BYTES: f64 = 110.0 * 1024.0 * 1024.0;
/// Freed memory that the CPU allocator has not yet reused, as a fraction of the memory in use.
/// Measured as the difference between the trainer's peak memory and the other terms.
const ALLOCATOR_OVERHEAD: f64 = 0.04;
const CUBLAS_WORKSPACE_BYTES: f64 = 32.0 * 1024.0 * 1024.0;
const MAX_ATTENTION_WORKSPACE_BYTES: f64 = 2.0 * 1024.0 * 1024.0 * 1024.0;
/// The most values that an ordered reduce-scatter on GPUs handles at once.
const SCATTER_PIECE_LEN: f64 = collective::nccl::DEFAULT_PIECE_LEN as f64;

/// The memory breakdown of the rank with the highest usage, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct MemoryEstimate {
    /// Trainable weights.
    pub weights: f64,
    /// Weights that were gathered, regrouped or rounded for the blocks, or that are frozen.
    pub tensors: f64,
    /// The sum of the gradients.
    pub gradients: f64,
    /// Partial gradient sums waiting for the next lane.
    pub lanes: f64,
    /// The optimiser's state.
    pub optimizer: f64,
    /// The copy from which checkpoints are written.
    pub checkpoint: f64,
    /// Activations saved for the backward pass.
    pub activations: f64,
    /// Working memory of the block being computed.
    pub block: f64,
    /// Memory freed but not yet reused.
    pub freed: f64,
    /// Fixed overhead of the process. On a GPU, the workspaces of NVIDIA's libraries.
    pub program: f64,
}

impl MemoryEstimate {
    /// Returns the sum of all components.
    pub fn total(&self) -> f64 {
        let Self { weights, tensors, gradients, lanes, .. } = self;
        let Self { optimizer, checkpoint, activations, block, freed, program, .. } = self;
        let model = weights + tensors + gradients + lanes + optimizer + checkpoint;
        model + activations + block + freed + program
    }
}

/// Estimates the memory of the rank with the highest usage. That rank is in the first stage, which
/// holds the most microbatches, or in the last, which computes the logits.
pub fn estimate_memory(
    workload: &Workload,
    mesh: &ParallelLayout,
    device: &DeviceProfile,
) -> MemoryEstimate {
    let first = stage_memory(workload, mesh, device, 0);
    let last = stage_memory(workload, mesh, device, mesh.pipeline - 1);
    if first.total() > last.total() { first } else { last }
}

fn stage_memory(
    workload: &Workload,
    mesh: &ParallelLayout,
    device: &DeviceProfile,
    stage: usize,
) -> MemoryEstimate {
    let sizes = &workload.sizes;
    let tokens = workload.microbatch_tokens();
    let is_flat = workload.protocol == Protocol::Flat;
    let is_first = stage == 0;
    let is_last = stage + 1 == mesh.pipeline;
    let [data, shards, tensor] = [mesh.data, mesh.shards(), mesh.tensor].map(|n| n as f64);
    let layers = layers_per_stage(sizes, mesh);

    let ParameterCounts { embedding, layer, head } = ParameterCounts::from_sizes(sizes);
    let layer = layer - layer_matrix_parameters(sizes) + mesh.matrix_parameters_per_rank(sizes);
    let embedding = amount_if(is_first, embedding / tensor);
    let head = amount_if(is_last, head / tensor);
    let owned_parameters = layer * layers + embedding + amount_if(!sizes.has_tied_embeddings, head);
    let tied_parameters = amount_if(sizes.has_tied_embeddings && !is_first, head);
    let largest_block = layer.max(embedding).max(head);
    let has_adapter = sizes.adapter_params_per_layer > 0;
    let base_model_parameters = (owned_parameters, tied_parameters, largest_block);

    let is_cpu = device.is_cpu;
    let operand_bytes = if is_cpu { F32_BYTES } else { workload.operand_bytes() };
    let frozen_bytes = {
        let bytes_per_weight = |format: Option<QuantisedFormat>| {
            let block_len = QuantisedFormat::BLOCK_LEN as f64;
            format.map_or(operand_bytes, |format| format.block_bytes() as f64 / block_len)
        };
        let in_layers = bytes_per_weight(sizes.frozen_format);
        let in_head = bytes_per_weight(sizes.frozen_format.and(Some(QuantisedFormat::Int8)));
        let is_tied = sizes.has_tied_embeddings;
        let layer = layer * in_layers;
        let embedding = embedding * if is_tied { in_head } else { in_layers };
        let head = amount_if(!(is_tied && is_first), head * in_head);

        // ZeRO 3 also shards frozen weights, and gathers the current block and the next one.
        match layer * layers + embedding + head {
            _ if !has_adapter => 0.0,
            all if mesh.zero == 3 && shards > 1.0 && !is_flat => {
                all / shards + layer.max(embedding).max(head) + layer
            }
            all => all,
        }
    };

    // With a LoRA adapter, the base model is frozen. Only the adapter has optimizer state,
    // gradients and communication. About half of the adapter is sharded over the tensor-parallel
    // ranks.
    let (layer, (owned_parameters, tied_parameters, largest_block)) =
        match sizes.adapter_params_per_layer as f64 * (0.5 + 0.5 / tensor) {
            adapter if has_adapter => (adapter, (adapter * layers, 0.0, adapter)),
            _ => (layer, base_model_parameters),
        };
    let shard_size = |zero_stage: u8| {
        if mesh.zero >= zero_stage { owned_parameters / shards } else { owned_parameters }
    };

    // A rank can back up another rank's training state. With several stages, that rank belongs to a
    // different stage.
    let backup_parameters = match mesh.pipeline {
        _ if has_adapter => owned_parameters,
        1 => owned_parameters,
        stages => ((total_parameters(sizes) / tensor - owned_parameters) / (stages - 1) as f64)
            .max(layer * layers),
    };
    let state_copies =
        1.0 + (mesh.state_copy_count(workload) - 1.0) * backup_parameters / owned_parameters;

    // With tensor parallelism, each rank copies its columns of the query, key and value weights
    // into one matrix. It does the same for the two halves of SwiGLU.
    let columns =
        amount_if(
            mesh.attention_ranks(sizes) > 1.0,
            query_width(sizes) + 2.0 * key_value_width(sizes),
        ) + amount_if(sizes.has_gated_mlp && mesh.tensor > 1, 2.0 * sizes.mlp_width as f64);
    let repacked_parameters =
        amount_if(mesh.zero < 3 && !has_adapter, layers * sizes.width as f64 * columns / tensor);

    let trained_embedding = amount_if(!has_adapter, embedding);
    let gathered_bytes = match mesh.zero {
        3 => F32_BYTES * (largest_block + layer),
        1 | 2 if shards > 1.0 && is_flat => F32_BYTES * owned_parameters,
        1 | 2 if shards > 1.0 => {
            F32_BYTES * trained_embedding + operand_bytes * (owned_parameters - trained_embedding)
        }
        // The blocks compute with views of the weights.
        _ => 0.0,
    };

    // Sums of earlier lanes wait for their siblings in the reduction tree. A lane's gradient is not
    // sharded until its last microbatch, unless the microbatches pass through each block together.
    // A GPU sweeps only if that saves memory, but a job must also fit while it cannot, as with flat
    // collectives.
    let passes = if is_cpu {
        workload.passes(mesh, device)
    } else {
        PassPlan::from_rounds(workload.rounds(mesh))
    };
    let is_blockwise = passes.lanes_per_sweep.is_some();
    let sweep_lanes = passes.lanes_per_sweep.unwrap_or(1);
    let accumulates_lanes = workload.microbatches_per_lane > 1;
    let sweep_count = workload.lanes_per_rank(mesh).div_ceil(sweep_lanes);
    let pending_sums = shard_size(2) * f64::from(sweep_count.ilog2())
        + amount_if(accumulates_lanes && !is_blockwise, owned_parameters);

    let sweep_microbatches = sweep_lanes * workload.microbatches_per_lane;
    let extra_microbatches = amount_if(is_blockwise, (sweep_microbatches - 1) as f64);
    let block_sums = sweep_lanes.ilog2() + u32::from(accumulates_lanes);
    let block_sums = amount_if(is_blockwise, f64::from(block_sums));
    // The head's gradients for tied embeddings wait for block 0, whose sums then replace them.
    let round_gradients = if sizes.has_tied_embeddings {
        extra_microbatches * trained_embedding + block_sums * layer
    } else {
        block_sums * largest_block
    };

    let layer_activation_bytes = activation_bytes_per_token(workload, mesh, operand_bytes);
    // A GPU recomputes SwiGLU's output, unless an adapter or an FP8 product saves it.
    let recomputes_swiglu =
        !is_cpu && sizes.has_gated_mlp && !has_adapter && workload.precision != Precision::Fp8;
    let saved_bytes = layer_activation_bytes
        - amount_if(recomputes_swiglu, operand_bytes * sizes.mlp_width as f64 / tensor);
    let bytes_per_token = layers
        * (saved_bytes
            + mesh.recomputed_fraction() * (F32_BYTES * sizes.width as f64 - saved_bytes));
    let activations = tokens
        * bytes_per_token
        * max_microbatches_in_flight(mesh, workload.microbatches(mesh), stage);
    // Each further microbatch of a round also holds the head's input and the current gradient.
    let activations = activations
        + extra_microbatches * tokens * (bytes_per_token + 2.0 * F32_BYTES * sizes.width as f64);

    let classes = sizes.vocabulary as f64 / tensor;
    let logits = if is_cpu {
        F32_BYTES * tokens.min(CPU_TARGETS_PER_CHUNK as f64) * classes
    } else {
        operand_bytes * tokens.min(gpu_targets_per_chunk(classes as usize) as f64) * classes
    };

    // A GPU concatenates gradients before sending them, and receives into a separate
    // buffer.
    let transfer_buffers = match mesh.zero {
        _ if is_cpu || workload.lanes == 1 || mesh.data == 1 => 0.0,
        0 | 1 => 2.0 * owned_parameters.min(largest_block + BUCKET_BYTES as f64 / F32_BYTES),
        _ => 4.0 * largest_block,
    };
    let scatter_scratch =
        amount_if(!is_cpu && !is_flat && shards > 1.0, 2.0 * largest_block.min(SCATTER_PIECE_LEN));

    // A frozen matrix is copied to widen it, or on a GPU to pad it. The largest block of the base
    // model bounds that copy.
    let copies_frozen = sizes.frozen_format.is_some() || (has_adapter && !is_cpu);
    let frozen_copy_bytes = amount_if(copies_frozen, operand_bytes * base_model_parameters.2);
    // Untied embeddings are only looked up, which needs no bf16 copy.
    let matmul_parameters =
        owned_parameters - amount_if(!sizes.has_tied_embeddings, trained_embedding);
    let bf16_weight_bytes =
        amount_if(!is_cpu && mesh.stores_bf16_weights(workload), operand_bytes * matmul_parameters);
    let backup_gradients = amount_if(!is_cpu && state_copies > 1.0, shard_size(1));
    // The backward pass frees activations, and the gradients reuse their memory.
    let gradients = F32_BYTES
        * (shard_size(2) + (state_copies - 1.0) * shard_size(1) + backup_gradients - pending_sums)
        - activations;

    // A CPU computes a block's gradient and then adds it. A GPU's matmuls add in place.
    let block_gradients = if is_cpu { 2.0 * largest_block } else { largest_block };

    let memory = MemoryEstimate {
        weights: F32_BYTES * shard_size(1) * state_copies,
        tensors: F32_BYTES * (tied_parameters + repacked_parameters)
            + gathered_bytes
            + bf16_weight_bytes
            + frozen_bytes,
        gradients: gradients.max(0.0),
        lanes: F32_BYTES * pending_sums,
        optimizer: F32_BYTES * shard_size(1) * workload.moments as f64 * state_copies,
        checkpoint: amount_if(
            is_cpu,
            F32_BYTES * owned_parameters / data * (1 + workload.moments) as f64,
        ),
        activations,
        block: F32_BYTES * (block_gradients + transfer_buffers + scatter_scratch + round_gradients)
            + frozen_copy_bytes
            + amount_if(is_last, logits)
            + tokens * layer_activation_bytes,
        ..MemoryEstimate::default()
    };
    let freed = amount_if(is_cpu, ALLOCATOR_OVERHEAD * memory.total());
    MemoryEstimate {
        freed,
        program: if is_cpu {
            PROCESS_OVERHEAD_BYTES
        } else {
            library_workspace_bytes(workload, mesh)
        },
        ..memory
    }
}

/// Returns the GPU memory that cuBLAS and cuDNN work in. cuDNN's deterministic attention keeps one
/// value per score, and gets fewer heads at a time if these would exceed the limit.
fn library_workspace_bytes(workload: &Workload, mesh: &ParallelLayout) -> f64 {
    let sizes = &workload.sizes;
    let heads = sizes.heads as f64 / mesh.attention_ranks(sizes);
    let scores = heads * workload.microbatch_tokens() * sizes.sequence_length as f64;
    let attention_bytes = (BF16_BYTES * scores).min(MAX_ATTENTION_WORKSPACE_BYTES);
    CUBLAS_WORKSPACE_BYTES + amount_if(workload.precision.uses_bf16(), attention_bytes)
}

/// Returns the bytes per token that a layer saves for its backward pass, given `operand_bytes` per
/// value inside a residual branch. Attention scores are not saved (Dao et al. 2022,
/// "FlashAttention").
fn activation_bytes_per_token(
    workload: &Workload,
    mesh: &ParallelLayout,
    operand_bytes: f64,
) -> f64 {
    let sizes = &workload.sizes;
    let [width, mlp] = [sizes.width, sizes.mlp_width].map(|n| n as f64);

    // The inputs and outputs of both norms are replicated on every rank.
    let norms = 2.0 * (F32_BYTES + operand_bytes) * width;
    // Attention keeps its input and its output.
    let queries = query_width(sizes);
    let keys = key_value_width(sizes);
    let attention = 2.0 * operand_bytes * (queries + keys)
        + amount_if(sizes.has_qk_norm, F32_BYTES * (queries + 2.0 * keys));
    // The MLP saves its values before and after the activation.
    let mlp_bytes = operand_bytes * mlp * if sizes.has_gated_mlp { 3.0 } else { 2.0 };
    norms + attention / mesh.attention_ranks(sizes) + mlp_bytes / mesh.tensor as f64
}

/// Returns the peak number of microbatches whose activations a stage holds.
pub fn max_microbatches_in_flight(mesh: &ParallelLayout, microbatches: usize, stage: usize) -> f64 {
    // `runs` is the number of model chunks per stage.
    let PipelineLayout { stages, runs, .. } =
        PipelineLayout::new(mesh.schedule, mesh.pipeline, microbatches);
    let later_stages = stages - stage - 1;
    let in_flight = match mesh.schedule {
        PipelineSchedule::Gpipe => microbatches,
        PipelineSchedule::OneForwardOneBackward => later_stages + 1,
        PipelineSchedule::ZeroBubble => stages,
        PipelineSchedule::Interleaved if runs == 1 => 1,
        PipelineSchedule::Interleaved => {
            return (2 * later_stages + (runs - 1) * stages + 1) as f64 / runs as f64;
        }
    };
    in_flight.min(microbatches) as f64
}
