//! A training step on one GPU, with the engine, model and optimiser of a real job, on made-up
//! weights and tokens.

use std::fmt;
use std::num::NonZeroUsize;
use std::path::Path;

use algorithms::{
    Activations, BackwardSeed, BlockHost, ForwardContext, Init, Model, ParamTable, PassAbandoned,
    PendingLossSums, RetentionPolicy,
};
use api_job::job::JobSpec;
use burn::tensor::{Int, Tensor, TensorData};
use clap::{Parser, ValueEnum};
use cuda::Gpu;
use data::{BlockInput, Microbatch, SequencePacking};
use ops::testing::seeded_noise;
use ops::{Device, FlatBuffer, Mode, Sequences, StepKey, UpdateFormula};

use crate::Outcome;

/// The weights repeat this many random numbers. It is prime, so that no two rows are equal.
pub const NOISE_LEN: usize = 1_000_003;
/// The elements per block of the gradient's norm, as in the trainer.
const NORM_BLOCK: usize = 4096;

/// The job to time.
#[derive(Parser)]
pub struct StepOptions {
    model: ModelShape,
    /// The sequences per step and their length, such as 64x1024.
    #[arg(value_name = "BATCHxLENGTH", value_parser = parse_batch)]
    batch: [NonZeroUsize; 2],
    /// The number of equal parts whose gradients are summed separately.
    #[arg(long, default_value = "1")]
    lanes: NonZeroUsize,
    /// The sequences per pass. Defaults to a whole lane.
    #[arg(long)]
    microbatch: Option<NonZeroUsize>,
    /// Cut the sequences into documents of about this length, which do not attend to each other.
    #[arg(long, value_name = "LENGTH")]
    documents: Option<NonZeroUsize>,
    /// Multiply the layers' matrices in FP8.
    #[arg(long)]
    pub fp8: bool,
    /// The number of timed steps.
    #[arg(long, default_value = "7")]
    pub steps: NonZeroUsize,
    /// Also show the time of each kernel.
    #[arg(long)]
    pub profile: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum ModelShape {
    /// Small enough for the mock libraries.
    Tiny,
    /// GPT-2 124M.
    Gpt2,
    /// Llama 3.2 1B.
    Llama1b,
    /// Eight layers of Llama 3 8B.
    #[value(name = "llama8b-8")]
    Llama8bEightLayers,
}

impl ModelShape {
    fn hyperparameters(self) -> &'static str {
        match self {
            Self::Tiny => "family=llama layers=2 width=32 heads=2 vocabulary=259 tied=true",
            Self::Gpt2 => "family=gpt2 layers=12 width=768 heads=12 vocabulary=50257 tied=true",
            Self::Llama1b => {
                "family=llama layers=16 width=2048 heads=32 key_value_heads=8 mlp_width=8192 \
                 vocabulary=128256 tied=true"
            }
            Self::Llama8bEightLayers => {
                "family=llama layers=8 width=4096 heads=32 key_value_heads=8 mlp_width=14336 \
                 vocabulary=128256 tied=false"
            }
        }
    }

    fn build(self, length: usize) -> Outcome<Model> {
        let settings = format!("{} sequence_length={length} dropout=0", self.hyperparameters());
        let overrides: Vec<String> =
            settings.split(' ').map(|setting| format!("hyperparameters.{setting}")).collect();
        let text = "name = 'bench'\nalgorithm = 'transformer'";
        let mut spec = JobSpec::parse(text, "the model", Path::new("."), &overrides)?;
        let schema = algorithms::find_algorithm(&spec.algorithm)?.schema();
        spec.hyperparameters = schema.resolve(&spec.hyperparameters)?;
        Ok(algorithms::build_transformer(&spec)?)
    }
}

pub fn parse_batch(text: &str) -> Result<[NonZeroUsize; 2], &'static str> {
    let numbers = text.split_once('x').and_then(|(a, b)| Some([a.parse().ok()?, b.parse().ok()?]));
    numbers.ok_or("expected two positive numbers, such as 64x1024")
}

impl StepOptions {
    fn microbatch_size(&self) -> usize {
        self.microbatch.map_or(self.batch[0].get().div_ceil(self.lanes.get()), usize::from)
    }
}

impl fmt::Display for StepOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { model, batch: [batch, length], lanes, .. } = self;
        let model = model.to_possible_value().unwrap_or_default();
        let microbatch = self.microbatch_size();
        write!(
            f,
            "{} {batch}x{length} --lanes {lanes} --microbatch {microbatch}",
            model.get_name()
        )?;
        f.write_str(if self.fp8 { " --fp8" } else { "" })?;
        self.documents.map_or(Ok(()), |length| write!(f, " --documents {length}"))
    }
}

/// A model with its state, and the batch that every step repeats.
pub struct Training {
    gpu: Gpu,
    model: Model,
    table: ParamTable,
    /// The weights and AdamW's two moments.
    state: [FlatBuffer; 3],
    lanes: Vec<Vec<Microbatch>>,
}

impl Training {
    pub fn new(gpu: Gpu, options: &StepOptions) -> Outcome<Self> {
        let [batch, length] = options.batch.map(usize::from);
        let lanes = options.lanes.get();
        let size = options.microbatch_size();
        if !batch.is_multiple_of(lanes * size) {
            let message =
                format!("{lanes} lanes of microbatches of {size} do not divide {batch} sequences");
            return Err(message.into());
        }

        let model = options.model.build(length)?;
        let table = ParamTable::from_model(&model);
        let vocabulary = table.entries[0].spec.shape[0];
        let per_lane = batch / lanes / size;
        let microbatch =
            |index| random_microbatch(index, [size, length], vocabulary, options.documents);
        let lanes =
            (0..lanes).map(|lane| (lane * per_lane..).take(per_lane).map(microbatch).collect());

        let zeros = || FlatBuffer::zeros(table.len, &Device::Gpu(gpu));
        let state = [random_weights(gpu, &table), zeros(), zeros()];
        Ok(Self { gpu, model, lanes: lanes.collect(), table, state })
    }

    /// Runs a step, and returns its mean loss. Like the trainer, it waits for the GPU only once.
    pub fn step(&mut self) -> f64 {
        let mut subtree_sums = vec![Vec::new(); self.table.entries.len()];
        let mut losses = Vec::new();
        for (lane, microbatches) in self.lanes.iter().enumerate() {
            // In the trainer's tree, a lane joins one subtree per trailing 1 of its index, and the
            // last lane joins all.
            let is_last = lane + 1 == self.lanes.len();
            let joined_subtrees = if is_last { lane.count_ones() } else { lane.trailing_ones() };
            let mut host = LaneHost {
                training: self,
                lane_gradients: vec![FlatBuffer::default(); subtree_sums.len()],
                subtree_sums: &mut subtree_sums,
                joined_subtrees: joined_subtrees as usize,
                ends_lane: false,
            };
            for (index, batch) in microbatches.iter().enumerate() {
                host.ends_lane = index + 1 == microbatches.len();
                losses.extend(host.run_pass(batch).expect("this host abandons no pass"));
            }
        }

        let gradients: Vec<FlatBuffer> = subtree_sums.into_iter().flatten().collect();
        let norms = ops::gpu::block_norms(self.gpu, &gradients, NORM_BLOCK);
        let (sums, _) = PendingLossSums::read(&losses, ops::gpu::square_sums(self.gpu, norms));
        let [loss, targets] = [0, 1].map(|index| sums.iter().map(|it| it[index]).sum::<f64>());

        let formula = UpdateFormula::AdamW {
            step_size: 1e-5,
            beta1: 0.9,
            beta2: 0.95,
            inverse_sqrt_correction: 1.0,
            epsilon: 1e-8,
        };
        let parts: Vec<_> = gradients.into_iter().map(|gradient| (gradient, 1.0)).collect();
        formula.apply(self.state.each_mut(), &parts, 1.0 / targets as f32);
        loss / targets
    }

    /// Returns a short hash that differs between runs unless their weights have the same bits.
    pub fn digest(&self) -> String {
        // The first moment has every gradient in it, and shows smaller changes than the weights.
        let norms = ops::gpu::block_norms(self.gpu, &self.state[..2], NORM_BLOCK);
        blake3::hash(bytemuck::cast_slice(&norms.read())).to_hex()[..12].to_owned()
    }
}

/// Supplies the weights, and sums the gradients of a lane and then those of all lanes.
struct LaneHost<'a> {
    training: &'a Training,
    lane_gradients: Vec<FlatBuffer>,
    /// For each entry, the sums of the earlier lanes' subtrees.
    subtree_sums: &'a mut [Vec<FlatBuffer>],
    /// How many of the last of these sums this lane is added to.
    joined_subtrees: usize,
    ends_lane: bool,
}

impl LaneHost<'_> {
    fn run_pass(&mut self, batch: &Microbatch) -> Result<Option<PendingLossSums>, PassAbandoned> {
        let Training { model, table, .. } = self.training;
        let mode = Mode::Train(StepKey { seed: 0, step: 0, microbatch: 0 });
        let context =
            ForwardContext { sequences: batch.sequences(), ..ForwardContext::single_rank(mode) };
        let retention = RetentionPolicy { recompute: Default::default(), retain_matrices: true };

        let blocks = 0..model.blocks.len();
        let activations = Activations::forward(
            model,
            blocks,
            batch.input.clone(),
            context,
            Some(retention),
            self,
        )?;
        Ok(activations.backward(model, table, BackwardSeed::Targets(batch), self, None)?.1)
    }
}

impl BlockHost for LaneHost<'_> {
    fn weights(&mut self, block: usize) -> Result<Vec<Tensor<1>>, PassAbandoned> {
        let Training { table, state: [weights, ..], .. } = self.training;
        let entries = table.blocks[block].iter().map(|&entry| &table.entries[entry]);
        Ok(entries.map(|entry| entry.to_tensor(weights.view(entry.range.clone()))).collect())
    }

    fn add_gradient(&mut self, entry: usize, gradient: FlatBuffer) {
        self.lane_gradients[entry].accumulate(gradient);
    }

    fn take_gradient(&mut self, entry: usize) -> FlatBuffer {
        std::mem::take(&mut self.lane_gradients[entry])
    }

    fn finish_block(&mut self, block: usize) -> Result<(), PassAbandoned> {
        if !self.ends_lane {
            return Ok(());
        }

        let entries = self.training.table.block_entries(block);
        let mut all_terms = Vec::new();
        for entry in entries.clone() {
            let first_joined = self.subtree_sums[entry].len() - self.joined_subtrees;
            let mut terms = self.subtree_sums[entry].split_off(first_joined);
            terms.push(self.take_gradient(entry));
            all_terms.push(terms);
        }
        for (entry, sum) in entries.zip(FlatBuffer::sum_from_right(all_terms)) {
            self.subtree_sums[entry].push(sum);
        }
        Ok(())
    }
}

/// Returns weights of the usual size. Zeros would make the tensor cores draw less power, and run
/// faster than in a real job.
fn random_weights(gpu: Gpu, table: &ParamTable) -> FlatBuffer {
    let noise: Vec<f32> = seeded_noise("weights", NOISE_LEN).iter().map(|x| 0.03 * x).collect();
    let noise = gpu.upload(&noise);
    let weights = gpu.alloc_uninit::<f32>(table.len);
    for start in (0..table.len).step_by(NOISE_LEN) {
        let len = NOISE_LEN.min(table.len - start);
        gpu.compute_stream().copy(&noise.view(0..len), &weights.view(start..start + len));
    }
    for entry in table.entries.iter().filter(|entry| entry.spec.init == Init::Ones) {
        weights.view(entry.range.clone()).write(&vec![1.0; entry.range.len()]);
    }

    let mut weights = FlatBuffer::from(weights);
    let has_tied_embeddings = table.blocks.last().is_some_and(|head| head.contains(&0));
    weights.attach_bf16_copy(if has_tied_embeddings { 0 } else { table.block_range(0).end });
    weights
}

/// Returns tokens whose frequencies fall with their rank, as in real text.
fn random_microbatch(
    index: usize,
    [size, length]: [usize; 2],
    vocabulary: usize,
    document_len: Option<NonZeroUsize>,
) -> Microbatch {
    let count = size * length;
    let fractions = |name: &str| {
        seeded_noise(&format!("{name} {index}"), count).into_iter().map(|x| (x + 1.0) / 2.0)
    };
    let tokens = |name: &str| -> Tensor<1, Int> {
        let ids = fractions(name).map(|x| ((vocabulary as f32).powf(x) as usize - 1) as i64);
        let data = TensorData::new(ids.collect::<Vec<_>>(), [count]);
        Tensor::from_data(data, &burn::tensor::Device::flex())
    };

    let packing = document_len.map(|mean_len| {
        let mut remaining = count;
        let lengths = fractions("documents").map_while(|x| {
            let len = ((2.0 * x * mean_len.get() as f32) as usize).clamp(1, length).min(remaining);
            remaining -= len;
            (len > 0).then_some(len)
        });
        let sequences = Sequences::from_lengths(lengths);
        SequencePacking { sequences, loss_positions: (0..count).collect() }
    });
    let shape = if packing.is_some() { [1, count] } else { [size, length] };
    Microbatch {
        input: BlockInput::Tokens(tokens("inputs").reshape(shape)),
        targets: tokens("targets"),
        samples: size as u64,
        tokens: count as u64,
        packing,
    }
}
