//! Measures a task's CPU, memory and GPU usage.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::units::ByteSize;
use nix::unistd::{SysconfVar, sysconf};
use tokio::sync::Mutex;

use crate::host::procfs::ProcessStat;
use crate::host::resources::{parse_kilobytes, query_gpus};

/// Time between two measurements.
pub(crate) const USAGE_INTERVAL: Duration = Duration::from_secs(5);
/// Stays well under one minute, after which readers report a metric as late.
const MAX_USAGE_INTERVAL: Duration = Duration::from_secs(30);
/// The delay after `nvidia-smi` fails. It is long because a call that hangs in the driver cannot be
/// killed.
const FAILURE_BACKOFF: Duration = Duration::from_secs(600);

/// Measures the processes of one task.
pub(crate) struct UsageMeter {
    /// The task's limit, or the host's memory.
    memory_limit: ByteSize,
    /// The CPU time in clock ticks at the last measurement, and when it was taken.
    last_sample: (u64, Instant),
    next_sample_at: Instant,
}

impl UsageMeter {
    pub(crate) fn new(memory_limit: ByteSize) -> Self {
        Self { memory_limit, last_sample: (0, Instant::now()), next_sample_at: Instant::now() }
    }

    pub(crate) fn is_due(&self) -> bool {
        Instant::now() >= self.next_sample_at
    }

    /// Returns the usage metrics since the last call.
    pub(crate) fn measure(&mut self, processes: &[(i32, ProcessStat)]) -> Vec<(&'static str, f64)> {
        if !processes.iter().any(|(_, stat)| stat.is_alive()) {
            return Vec::new();
        }

        let now = Instant::now();
        let ticks =
            processes.iter().map(|(_, stat)| stat.cpu_ticks + stat.children_cpu_ticks).sum();
        let (previous_ticks, previous_time) =
            std::mem::replace(&mut self.last_sample, (ticks, now));
        let ticks_per_second = sysconf(SysconfVar::CLK_TCK).ok().flatten().unwrap_or(100) as f64;
        let cpu_seconds = u64::saturating_sub(ticks, previous_ticks) as f64 / ticks_per_second;

        let bytes = processes.iter().map(|(pid, _)| resident_bytes(*pid, processes.len() > 1));
        let bytes = bytes.sum::<u64>() as f64;

        // Proportional set size (PSS) is slow to compute for large processes, so wait 100 times as
        // long as this measurement took. The caller polls once a second, and the 500 ms of slack
        // keeps it from just missing the due time.
        let min_interval = USAGE_INTERVAL - Duration::from_millis(500);
        self.next_sample_at = now + (now.elapsed() * 100).clamp(min_interval, MAX_USAGE_INTERVAL);

        let mut values = vec![
            (
                "system:cpu_percent",
                100.0 * cpu_seconds / now.duration_since(previous_time).as_secs_f64(),
            ),
            ("system:memory_bytes", bytes),
        ];
        let percent = ("system:memory_percent", 100.0 * bytes / self.memory_limit.0 as f64);
        values.extend((self.memory_limit.0 > 0).then_some(percent));
        values
    }
}

/// Returns the resident memory. With `use_pss`, each shared page is split evenly among the
/// processes that map it.
fn resident_bytes(pid: i32, use_pss: bool) -> u64 {
    let read =
        |file, key| parse_kilobytes(&fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?, key);
    let proportional_size = use_pss.then(|| read("smaps_rollup", "Pss:")).flatten();
    proportional_size.or_else(|| read("status", "VmRSS:")).map_or(0, |size| size.0)
}

/// Measures the GPUs of this host, once for all tasks.
#[derive(Clone)]
pub(crate) struct GpuMeter {
    nvidia_smi: PathBuf,
    /// The last `nvidia-smi` output and its expiry time.
    cached_output: Arc<Mutex<(String, Instant)>>,
}

impl GpuMeter {
    /// Creates a meter that runs the given `nvidia-smi` binary.
    pub(crate) fn new(nvidia_smi: PathBuf) -> Self {
        Self { nvidia_smi, cached_output: Arc::new(Mutex::new((String::new(), Instant::now()))) }
    }

    /// Returns the usage of these GPUs by all processes, omitting values that the driver does not
    /// report.
    pub(crate) async fn measure(&self, gpus: &[u32]) -> Vec<(String, f64)> {
        let mut cached_output = self.cached_output.lock().await;
        if Instant::now() >= cached_output.1 {
            *cached_output = match query_gpus(
                &self.nvidia_smi,
                "utilization.gpu,memory.used,memory.total",
            )
            .await
            {
                Some(text) => (text, Instant::now() + USAGE_INTERVAL / 2),
                None => (String::new(), Instant::now() + FAILURE_BACKOFF),
            };
        }

        let mut values = Vec::new();
        for line in cached_output.0.lines() {
            let fields: Vec<_> = line.split(',').map(|it| it.trim().parse::<f64>().ok()).collect();
            let [Some(id), utilization, used_mib, total_mib] = fields[..] else { continue };
            // Use the task's own GPU numbering, so that metric names do not depend on placement.
            let Some(index) = gpus.iter().position(|gpu| f64::from(*gpu) == id) else { continue };
            for (name, value) in [
                ("percent", utilization),
                ("memory_bytes", used_mib.map(|mib| mib * f64::from(1 << 20))),
                (
                    "memory_percent",
                    used_mib
                        .zip(total_mib)
                        .map(|(used_mib, total_mib)| 100.0 * used_mib / total_mib),
                ),
            ] {
                values.extend(value.map(|value| (format!("system:gpu{index}_{name}"), value)));
            }
        }
        values
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::fs::PermissionsExt;
    use std::process::{Command, Stdio};

    use super::*;
    use crate::host::procfs::descendants;

    #[test]
    fn cpu_time_includes_exited_children() {
        let script = "(i=0; while [ $i -lt 50000 ]; do i=$((i+1)); done); (echo; read line); true";
        let mut usage = UsageMeter::new(ByteSize(1 << 30));
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = shell.spawn().expect("starts");
        child.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("it has counted");

        let processes = descendants(child.id().cast_signed());
        assert_eq!(processes.len(), 2);
        let values = usage.measure(&processes);
        assert!(values.len() == 3 && values.iter().all(|(_, value)| *value > 0.0), "{values:?}");
        assert_eq!(usage.measure(&processes)[0], ("system:cpu_percent", 0.0));
        child.wait().expect("it ends with its input");
    }

    #[tokio::test]
    async fn task_gets_metrics_of_its_gpus_only() {
        let folder = tempfile::tempdir().expect("a folder");
        let nvidia_smi = folder.path().join("nvidia-smi");
        let lines = "0, 10, 1, 4\n1, 20, 1, 4\n2, [N/A], 2, 4\n";
        fs::write(&nvidia_smi, format!("#!/bin/sh\nprintf '{lines}'\n")).expect("written");
        fs::set_permissions(&nvidia_smi, fs::Permissions::from_mode(0o755)).expect("executable");

        let expected = [
            ("gpu0_percent", 20.0),
            ("gpu0_memory_bytes", 1_048_576.0),
            ("gpu0_memory_percent", 25.0),
            ("gpu1_memory_bytes", 2_097_152.0),
            ("gpu1_memory_percent", 50.0),
        ];
        let expected = expected.map(|(name, value)| (format!("system:{name}"), value));
        assert_eq!(GpuMeter::new(nvidia_smi).measure(&[1, 2]).await, expected);
    }
}
