//! The settings that a new job leaves to Cohort, which chooses them for the cluster's hardware.

use super::{DeviceKind, JobSpec, Recompute};
use crate::schema::HyperparameterValue;

/// The hyperparameters that jobs of earlier releases lack, with their defaults.
const ADDED_HYPERPARAMETERS: [(&str, &str); 4] = [
    ("data_files", "dataset"),
    ("frozen_weights", "float"),
    ("text_column", ""),
    ("unlearnable_data", "refuse"),
];

/// Which of the settings that affect a job's result its job file omits. This is not stored: a
/// stored job has the chosen values, and an omitted value there means the CPU's default.
#[derive(Clone, Copy, Debug, Default, Eq)]
pub struct UnsetSettings {
    /// `resources.device`.
    pub device: bool,
    /// `resources.precision`.
    pub precision: bool,
    /// `batch.lanes`.
    pub lanes: bool,
    /// `batch.microbatch`.
    pub microbatch: bool,
    /// `queue.gpu_kind`, which Cohort chooses only together with the device.
    pub gpu_kind: bool,
    /// `parallel.recompute`, unless an automatic plan chooses it. It does not affect the result,
    /// but the microbatch may not fit without it.
    pub recompute: bool,
}

/// Ignores who chose the settings, so that a job equals its stored copy.
impl PartialEq for UnsetSettings {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl UnsetSettings {
    /// Cohort chooses every setting.
    pub const ALL: Self = Self {
        device: true,
        precision: true,
        lanes: true,
        microbatch: true,
        gpu_kind: true,
        recompute: true,
    };

    pub(super) fn from_job_file(file: &toml::Table) -> Self {
        let is_unset = |section, key| file.get(section).and_then(|it| it.get(key)).is_none();
        let plan = file.get("parallel").and_then(|it| it.get("plan")).and_then(toml::Value::as_str);
        Self {
            device: is_unset("resources", "device"),
            precision: is_unset("resources", "precision"),
            lanes: is_unset("batch", "lanes"),
            microbatch: is_unset("batch", "microbatch"),
            gpu_kind: is_unset("resources", "device") && is_unset("queue", "gpu_kind"),
            recompute: is_unset("parallel", "recompute") && plan != Some("auto"),
        }
    }
}

impl JobSpec {
    /// Replaces the values of the unset settings with those of the run that this job continues,
    /// whatever the hardware and the ranks are now. Returns the settings that changed.
    pub fn restore_unset_settings(&mut self, old_job: &Self) -> Vec<String> {
        self.restore_tokenizer_settings(old_job);
        self.remove_added_defaults(old_job);
        let settings_before = self.unset_values();
        let Self { unset, resources, batch, queue, parallel, .. } = self;

        if unset.device {
            resources.device = old_job.resources.device;
        }
        if unset.gpu_kind {
            let is_on_gpu = resources.device == DeviceKind::Cuda;
            queue.gpu_kind = old_job.queue.gpu_kind.clone().filter(|_| is_on_gpu);
        }
        if unset.precision && resources.device == old_job.resources.device {
            resources.precision = old_job.resources.precision;
        }
        // The old microbatch may need the old value, and a smaller GPU the new one.
        if unset.recompute && resources.device == DeviceKind::Cuda {
            parallel.recompute = parallel.recompute.max(old_job.parallel.recompute);
        }

        let has_same_microbatch =
            unset.microbatch || batch.microbatch_size() == old_job.batch.microbatch_size();
        let has_same_lanes = unset.lanes || batch.lanes == old_job.batch.lanes;
        if batch.global == old_job.batch.global && has_same_lanes && has_same_microbatch {
            batch.lanes = old_job.batch.lanes;
            batch.has_automatic_lanes = false;
            batch.microbatch = old_job.batch.microbatch;
        }

        let mut settings = self.unset_values();
        settings.retain(|setting| !settings_before.contains(setting));
        settings
    }

    /// Removes the defaults of hyperparameters that `old_job` does not have yet, because its
    /// checkpoints need the same hyperparameters.
    fn remove_added_defaults(&mut self, old_job: &Self) {
        for (name, default) in ADDED_HYPERPARAMETERS {
            let default = HyperparameterValue::Text(default.into());
            if self.hyperparameters.get(name) == Some(&default)
                && !old_job.hyperparameters.contains_key(name)
            {
                self.hyperparameters.remove(name);
            }
        }
    }

    /// Formats the current values of the unset settings as lines of a job file.
    pub fn unset_values(&self) -> Vec<String> {
        let Self { unset, resources, batch, queue, parallel, .. } = self;
        let gpu_kind = queue.gpu_kind.as_deref().unwrap_or_default();
        let recompute = match parallel.recompute {
            Recompute::None => "",
            Recompute::Selective => "selective",
            Recompute::Full => "full",
        };
        let settings = [
            (unset.device, format!("resources.device = \"{}\"", resources.device)),
            (unset.precision, format!("resources.precision = \"{}\"", resources.precision)),
            (unset.lanes, format!("batch.lanes = {}", batch.lanes)),
            (unset.microbatch, format!("batch.microbatch = {}", batch.microbatch_size())),
            (unset.gpu_kind && !gpu_kind.is_empty(), format!("queue.gpu_kind = \"{gpu_kind}\"")),
            (
                unset.recompute && !recompute.is_empty(),
                format!("parallel.recompute = \"{recompute}\""),
            ),
        ];
        settings.into_iter().filter(|(is_unset, _)| *is_unset).map(|(_, line)| line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::Precision;

    const ON_GPU: &str =
        "resources.device=cuda resources.precision=bf16 batch.lanes=2 batch.microbatch=16";

    fn parse(overrides: &str) -> JobSpec {
        let overrides = Vec::from_iter(overrides.split_whitespace().map(str::to_owned));
        let text = "name = 'a'\nalgorithm = 'transformer'";
        JobSpec::parse(text, "job.toml", "/".as_ref(), &overrides).expect("valid")
    }

    #[test]
    fn a_stored_job_leaves_nothing_to_choose() {
        assert_eq!(parse("").unset_values().len(), 4);
        assert!(parse(ON_GPU).unset_values().is_empty());

        let stored: JobSpec = toml::from_str("name = 'a'\nalgorithm = 'transformer'").unwrap();
        assert!(stored.unset_values().is_empty());
        assert_eq!(stored.resources.device, DeviceKind::Cpu);
        assert_eq!(stored.resources.precision, Precision::F32);
    }

    #[test]
    fn a_continued_job_gets_only_its_unset_settings_from_the_old_run() {
        let mut job = parse("");
        assert_eq!(job.restore_unset_settings(&parse(ON_GPU)).len(), 4);
        assert_eq!(job, parse(ON_GPU));

        // A job that started on the CPU stays there after the cluster has got GPUs.
        job.restore_unset_settings(&parse(""));
        assert_eq!(job, parse(""));

        let mut job = parse("resources.device=cpu batch.microbatch=4");
        assert!(job.restore_unset_settings(&parse(ON_GPU)).is_empty());
    }

    #[test]
    fn a_continued_job_on_a_gpu_keeps_recomputing_unless_its_file_decides() {
        let old_job = parse(&format!("{ON_GPU} parallel.recompute=full"));
        for (overrides, expected) in [
            ("", Recompute::Full),
            ("parallel.recompute=selective", Recompute::Selective),
            ("parallel.plan=auto", Recompute::None),
            ("resources.device=cpu", Recompute::None),
        ] {
            let mut job = parse(overrides);
            job.restore_unset_settings(&old_job);
            assert_eq!(job.parallel.recompute, expected, "{overrides}");
        }
    }

    #[test]
    fn a_continued_job_keeps_its_kind_of_gpu() {
        let mut job = parse("");
        job.queue.gpu_kind = Some("H100".into());

        let on_a100 = parse(&format!("{ON_GPU} queue.gpu_kind=A100"));
        job.restore_unset_settings(&on_a100);
        assert_eq!(job, on_a100);

        job.restore_unset_settings(&parse(""));
        assert_eq!(job.queue.gpu_kind, None);
    }
}
