//! The settings that a new job leaves to Cohort, which chooses them for the cluster's hardware.

use super::{DeviceKind, JobSpec};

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
}

/// Ignores who chose the settings, so that a job equals its stored copy.
impl PartialEq for UnsetSettings {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl UnsetSettings {
    /// Cohort chooses every setting.
    pub const ALL: Self =
        Self { device: true, precision: true, lanes: true, microbatch: true, gpu_kind: true };

    pub(super) fn from_job_file(file: &toml::Table) -> Self {
        let is_unset = |section, key| file.get(section).and_then(|it| it.get(key)).is_none();
        Self {
            device: is_unset("resources", "device"),
            precision: is_unset("resources", "precision"),
            lanes: is_unset("batch", "lanes"),
            microbatch: is_unset("batch", "microbatch"),
            gpu_kind: is_unset("resources", "device") && is_unset("queue", "gpu_kind"),
        }
    }
}

impl JobSpec {
    /// Replaces the values of the unset settings with those of the run that this job continues,
    /// whatever the hardware and the ranks are now. Returns the settings that changed.
    pub fn restore_unset_settings(&mut self, old_job: &Self) -> Vec<String> {
        self.restore_tokenizer_settings(old_job);
        let settings_before = self.unset_values();
        let Self { unset, resources, batch, queue, .. } = self;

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

    /// Formats the current values of the unset settings as lines of a job file.
    pub fn unset_values(&self) -> Vec<String> {
        let Self { unset, resources, batch, queue, .. } = self;
        let gpu_kind = queue.gpu_kind.as_deref().unwrap_or_default();
        let settings = [
            (unset.device, format!("resources.device = \"{}\"", resources.device)),
            (unset.precision, format!("resources.precision = \"{}\"", resources.precision)),
            (unset.lanes, format!("batch.lanes = {}", batch.lanes)),
            (unset.microbatch, format!("batch.microbatch = {}", batch.microbatch_size())),
            (unset.gpu_kind && !gpu_kind.is_empty(), format!("queue.gpu_kind = \"{gpu_kind}\"")),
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
