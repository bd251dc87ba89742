//! Warns before training if a job's model could not be saved or served afterwards.

use algorithms::TransformerSizes;
use api::JobSpec;
use api::diagnosis::host::HostFacts;
use api::display::format_bytes;
use api::job::OutputDtype;
use api::resources::HostResources;
use serde::Serialize;

use crate::formulas::{BF16_BYTES, F32_BYTES, Workload, key_value_width, total_parameters};
use crate::search::USABLE_MEMORY_FRACTION;

/// Smaller models are not worth the time that it takes to query the hosts.
const MIN_LARGE_MODEL_BYTES: u64 = 1 << 30;
/// The largest file that a checkpoint's manifest accepts from one rank.
const MAX_CHECKPOINT_FILE_BYTES: u64 = 4 << 40;
/// The largest object that all supported object stores accept.
const MAX_OBJECT_BYTES: u64 = 5 << 40;
/// A larger file takes one rank more than half an hour to upload at 1 Gbit/s.
const SLOW_SINGLE_FILE_BYTES: u64 = 225_000_000_000;

/// A reason why a model may not be saved or served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CapacityWarning {
    /// The resource that falls short.
    pub kind: WarningKind,
    /// The warning, with the required and available capacity and a remedy.
    pub message: String,
}

/// The resource that a [`CapacityWarning`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum WarningKind {
    /// The disk of a store that is a folder.
    StoreDisk,
    /// The size of one object in the store.
    StoreLimit,
    /// The bandwidth of the one rank that writes an unsharded model.
    SingleFile,
    /// The disk to which a worker downloads models.
    WorkerDisk,
    /// The memory of all GPUs of one host.
    GpuMemory,
    /// The attention heads, which the GPUs of a replica must divide.
    Heads,
}

/// The GPUs of a host that could serve a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GpuHost {
    /// The number of GPUs.
    pub gpus: usize,
    /// The memory of the smallest one.
    pub gpu_bytes: u64,
}

impl GpuHost {
    /// Returns `None` if the host has no GPUs, or does not know their memory.
    pub fn from_resources(host: &HostResources) -> Option<Self> {
        let gpu_bytes = host.gpus.iter().map(|gpu| gpu.memory.0).min()?;
        (gpu_bytes > 0).then_some(Self { gpus: host.gpus.len(), gpu_bytes })
    }

    fn usable_bytes(&self, gpus: usize) -> u64 {
        (gpus as f64 * self.gpu_bytes as f64 * USABLE_MEMORY_FRACTION) as u64
    }
}

/// The free disk space of a cluster, as far as it is known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FreeSpace {
    /// Unknown if the store is a bucket.
    store_bytes: Option<u64>,
    /// The free bytes and the name of the worker with the least space.
    fullest_worker: Option<(u64, String)>,
}

impl FreeSpace {
    /// Reads the hosts' reports, which list the cluster folder's disk first and the store's last.
    pub fn from_facts(hosts: &[HostFacts]) -> Self {
        let store_host = hosts.iter().find(|host| host.store_uri.starts_with("file://"));
        let store_disk = store_host.and_then(|host| host.disks.last());

        let workers = hosts.iter().filter(|host| !host.worker.is_empty());
        let worker_disks =
            workers.filter_map(|host| Some((host.disks.first()?.free_bytes, host.worker.clone())));
        Self {
            store_bytes: store_disk.map(|disk| disk.free_bytes),
            fullest_worker: worker_disks.min(),
        }
    }
}

/// The space that a job's checkpoints and final model take.
#[derive(Clone, Copy, Debug)]
pub struct ModelFootprint<'a> {
    spec: &'a JobSpec,
    sizes: TransformerSizes,
    model_bytes: u64,
    checkpoint_bytes: u64,
}

impl<'a> ModelFootprint<'a> {
    /// Returns the footprint of a resolved job, unless its model is small or of unknown size.
    pub fn of_large_model(spec: &'a JobSpec) -> Option<Self> {
        let Workload { sizes, moments, .. } = Workload::from_spec(spec).ok()?;
        let (trained, frozen) = match sizes.adapter_params_per_layer * sizes.layers {
            0 => (total_parameters(&sizes), 0.0),
            adapter => (adapter as f64, total_parameters(&sizes)),
        };
        let bytes_per_weight = match spec.output.dtype {
            OutputDtype::F32 => F32_BYTES,
            OutputDtype::Bf16 => BF16_BYTES,
        };

        // Frozen weights keep the base model's format, which is usually bf16.
        let model_bytes = (bytes_per_weight * trained + BF16_BYTES * frozen) as u64;
        let checkpoint_bytes = (F32_BYTES * trained * (1 + moments) as f64) as u64;
        let footprint = Self { spec, sizes, model_bytes, checkpoint_bytes };
        (model_bytes >= MIN_LARGE_MODEL_BYTES).then_some(footprint)
    }

    /// Returns the reasons why these hosts could not save or serve the model.
    pub fn warnings(&self, hosts: &[GpuHost], free_space: &FreeSpace) -> Vec<CapacityWarning> {
        let warnings = [
            self.check_store_disk(free_space),
            self.check_store_limits(),
            self.check_worker_disk(free_space),
            self.check_serving(hosts),
            self.check_single_file(),
        ];
        warnings.into_iter().flatten().collect()
    }

    fn check_store_disk(&self, free_space: &FreeSpace) -> Option<CapacityWarning> {
        let free_bytes = free_space.store_bytes?;
        let checkpoints = self.peak_checkpoint_count();
        let needed_bytes =
            checkpoints.saturating_mul(self.checkpoint_bytes).saturating_add(self.model_bytes);

        (needed_bytes > free_bytes).then(|| CapacityWarning {
            kind: WarningKind::StoreDisk,
            message: format!(
                "`{}` needs up to {} for its model and {checkpoints} × {} for checkpoints, but the \
                 store's disk has {} free: free some space, lower checkpoint.keep, or use a bucket",
                self.spec.name,
                format_bytes(self.model_bytes),
                format_bytes(self.checkpoint_bytes),
                format_bytes(free_bytes)
            ),
        })
    }

    fn peak_checkpoint_count(&self) -> u64 {
        let policy = &self.spec.checkpoint;
        if policy.every_steps == 0 {
            return 1;
        }

        // An old checkpoint is deleted only after its successor is complete.
        let best = policy.keep_best.as_ref().map_or(0, |best| best.count.get());
        let rotating = u64::from(policy.keep.get()) + u64::from(best) + 1;
        let Some(steps) = self.spec.stop.max_steps else { return rotating };

        let permanent = steps.checked_div(policy.keep_every_steps).unwrap_or(0);
        rotating.saturating_add(permanent).min(steps.div_ceil(policy.every_steps))
    }

    fn check_store_limits(&self) -> Option<CapacityWarning> {
        let bytes_per_rank = self.checkpoint_bytes / u64::from(self.spec.resources.ranks.min());
        let shard_bytes = self.spec.output.max_shard_bytes().min(self.model_bytes);
        let files = [
            ("checkpoint files", bytes_per_rank, MAX_CHECKPOINT_FILE_BYTES, "use more ranks"),
            ("model shards", shard_bytes, MAX_OBJECT_BYTES, "lower output.shard_size"),
        ];
        let (what, bytes, limit, advice) =
            files.into_iter().find(|(_, bytes, limit, _)| bytes > limit)?;

        let message = format!(
            "`{}` would write {what} of {}, but the limit is {}: {advice}",
            self.spec.name,
            format_bytes(bytes),
            format_bytes(limit)
        );
        Some(CapacityWarning { kind: WarningKind::StoreLimit, message })
    }

    fn check_single_file(&self) -> Option<CapacityWarning> {
        let is_slow = (SLOW_SINGLE_FILE_BYTES..=MAX_OBJECT_BYTES).contains(&self.model_bytes);
        (is_slow && !self.spec.output.requests_shards()).then(|| CapacityWarning {
            kind: WarningKind::SingleFile,
            message: format!(
                "one rank of `{}` would write a file of {} while the others wait: set \
                 output.sharded = true to write the model in parallel",
                self.spec.name,
                format_bytes(self.model_bytes)
            ),
        })
    }

    fn check_worker_disk(&self, free_space: &FreeSpace) -> Option<CapacityWarning> {
        let (free_bytes, worker) = free_space.fullest_worker.as_ref()?;
        (self.model_bytes > *free_bytes).then(|| CapacityWarning {
            kind: WarningKind::WorkerDisk,
            message: format!(
                "serving `{}` needs at least {} of disk, but worker `{worker}` has {} free: give \
                 it more space, or serve on another worker",
                self.spec.name,
                format_bytes(self.model_bytes),
                format_bytes(*free_bytes)
            ),
        })
    }

    /// Checks that one host can hold the weights and the KV cache of one sequence, both in bf16.
    fn check_serving(&self, hosts: &[GpuHost]) -> Option<CapacityWarning> {
        let sizes = &self.sizes;
        let cached_values =
            2.0 * key_value_width(sizes) * (sizes.layers * sizes.sequence_length) as f64;
        let needed_bytes = (BF16_BYTES * (total_parameters(sizes) + cached_values)) as u64;
        if hosts.iter().any(|host| host.usable_bytes(self.usable_gpus(host)) >= needed_bytes) {
            return None;
        }

        let host = hosts.iter().max_by_key(|host| host.usable_bytes(host.gpus))?;
        let gpus = format!("{} × {}", host.gpus, format_bytes(host.gpu_bytes));
        let need = format!(
            "serving `{}` in bf16 needs about {} of GPU memory on one host",
            self.spec.name,
            format_bytes((needed_bytes as f64 / USABLE_MEMORY_FRACTION) as u64)
        );
        if host.usable_bytes(host.gpus) < needed_bytes {
            let message =
                format!("{need}, but the largest has {gpus}: serve it on more or larger GPUs");
            return Some(CapacityWarning { kind: WarningKind::GpuMemory, message });
        }

        let TransformerSizes { heads, key_value_heads, mlp_width, .. } = sizes;
        let message = format!(
            "{need}, but can use only {} of {gpus}, because more do not divide heads = {heads}, \
             key_value_heads = {key_value_heads} and mlp_width = {mlp_width}: change these sizes, \
             or serve it on larger GPUs",
            self.usable_gpus(host)
        );
        Some(CapacityWarning { kind: WarningKind::Heads, message })
    }

    /// Returns the most GPUs of a host across which vLLM can shard the model. It replicates the
    /// key-value heads if they are fewer than the GPUs.
    fn usable_gpus(&self, host: &GpuHost) -> usize {
        let TransformerSizes { heads, key_value_heads, mlp_width, .. } = self.sizes;
        let divides_model = |&gpus: &usize| {
            heads.is_multiple_of(gpus)
                && mlp_width.is_multiple_of(gpus)
                && (key_value_heads.is_multiple_of(gpus) || gpus.is_multiple_of(key_value_heads))
        };
        (1..=host.gpus.min(heads)).rfind(divides_model).unwrap_or(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{LLAMA_70B_SETTINGS, resolved_job};

    fn warning_kinds(
        settings: &str,
        gpus: usize,
        gpu_gib: u64,
        free_space: &FreeSpace,
    ) -> Vec<WarningKind> {
        let spec = resolved_job(&format!("{LLAMA_70B_SETTINGS} output.sharded=true {settings}"));
        let footprint = ModelFootprint::of_large_model(&spec).expect("large");
        let warnings =
            footprint.warnings(&[GpuHost { gpus, gpu_bytes: gpu_gib << 30 }], free_space);
        warnings.iter().map(|warning| warning.kind).collect()
    }

    #[test]
    fn serving_needs_enough_gpus_that_divide_the_heads() {
        let unknown = FreeSpace::default();
        assert!(warning_kinds("", 2, 80, &unknown).is_empty());
        assert!(warning_kinds("", 7, 80, &unknown).is_empty());
        assert_eq!(warning_kinds("", 1, 80, &unknown), [WarningKind::GpuMemory]);
        assert_eq!(warning_kinds("", 7, 24, &unknown), [WarningKind::Heads]);
    }

    #[test]
    fn disks_must_hold_the_model_and_the_kept_checkpoints() {
        // A checkpoint takes 788 GiB, and the model 263 GiB in f32.
        let fullest_worker = Some((200 << 30, "w1".to_owned()));
        let free_space = FreeSpace { store_bytes: Some(2000 << 30), fullest_worker };
        let kinds = |settings| warning_kinds(settings, 8, 80, &free_space);

        assert_eq!(kinds("stop.max_steps=1000"), [WarningKind::StoreDisk, WarningKind::WorkerDisk]);
        assert_eq!(kinds("stop.max_steps=200"), [WarningKind::WorkerDisk]);
        assert!(kinds("stop.max_steps=1000 checkpoint.keep=1 output.dtype=bf16").is_empty());
    }

    #[test]
    fn a_slow_single_file_is_reported() {
        let kinds = warning_kinds("output.sharded=false", 8, 80, &FreeSpace::default());
        assert_eq!(kinds, [WarningKind::SingleFile]);
    }

    #[test]
    fn oversized_checkpoint_files_are_reported() {
        let settings = "resources.ranks=1 hyperparameters.mlp_width=262144";
        let kinds = warning_kinds(settings, 8, 1000, &FreeSpace::default());
        assert_eq!(kinds, [WarningKind::StoreLimit]);
    }
}
