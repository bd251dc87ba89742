//! Sums a trace by kernel, and compares each kernel's traffic with the GPU's copy bandwidth.

use std::collections::BTreeMap;
use std::fmt;

use cuda::{Gpu, Span};
use serde::Serialize;

/// The text omits kernels with a smaller share of the time.
const MIN_PRINTED_SHARE: f64 = 0.001;

/// Where the GPU's time went.
#[derive(Serialize)]
pub struct Profile {
    /// Bytes read plus bytes written by a large copy, per second.
    copy_gb_per_s: f64,
    busy_ms: f64,
    /// The slowest first.
    kernels: Vec<KernelTime>,
}

#[derive(Serialize)]
struct KernelTime {
    name: String,
    calls: usize,
    ms: f64,
    /// For a matrix product or cuDNN's attention.
    tflops: Option<f64>,
    /// For any other kernel: its traffic per second over the copy's.
    share_of_copy: Option<f64>,
}

impl Profile {
    /// Traces the GPU while `work` runs.
    pub fn record(gpu: Gpu, work: impl FnOnce()) -> Self {
        gpu.start_trace();
        work();
        let mut by_name: BTreeMap<String, Vec<Span>> = BTreeMap::new();
        for span in gpu.finish_trace() {
            by_name.entry(span.name.clone()).or_default().push(span);
        }

        let copy_bandwidth = copy_bandwidth(gpu);
        let summarize = |(name, spans): (String, Vec<Span>)| {
            let seconds: f64 = spans.iter().map(|span| span.duration.as_secs_f64()).sum();
            let rate = |amount: fn(&Span) -> u64| {
                Some(spans.iter().map(amount).sum::<u64>() as f64 / seconds).filter(|it| *it > 0.0)
            };
            KernelTime {
                name,
                calls: spans.len(),
                ms: seconds * 1e3,
                tflops: rate(|span| span.flops).map(|rate| rate / 1e12),
                share_of_copy: rate(|span| span.bytes).map(|rate| rate / copy_bandwidth),
            }
        };

        let mut kernels: Vec<KernelTime> = by_name.into_iter().map(summarize).collect();
        kernels.sort_by(|a, b| b.ms.total_cmp(&a.ms));
        let busy_ms = kernels.iter().map(|kernel| kernel.ms).sum();
        Self { copy_gb_per_s: copy_bandwidth / 1e9, busy_ms, kernels }
    }
}

/// Returns the bytes that the fastest of several large copies reads and writes per second.
fn copy_bandwidth(gpu: Gpu) -> f64 {
    // Far larger than any cache, and small enough to fit beside a model.
    let len = gpu.properties().memory / 128;
    let [from, to] = [(); 2].map(|()| gpu.zeros::<u8>(len));
    let stream = gpu.compute_stream();
    let time_copy = |_| {
        let start = stream.record_timed_event();
        stream.copy(&from, &to);
        let end = stream.record_timed_event();
        gpu.wait();
        end.elapsed_since(&start).as_secs_f64()
    };
    2.0 * len as f64 / (0..4).map(time_copy).fold(f64::INFINITY, f64::min)
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { copy_gb_per_s, busy_ms, kernels } = self;
        writeln!(f, "{busy_ms:8.2} ms busy; a copy moves {copy_gb_per_s:.0} GB/s")?;
        for kernel in kernels.iter().filter(|kernel| kernel.ms >= MIN_PRINTED_SHARE * busy_ms) {
            let KernelTime { name, calls, ms, tflops, share_of_copy } = kernel;
            let rate = tflops.map(|tflops| format!("{tflops:.0} TFLOP/s"));
            let rate =
                rate.or(share_of_copy.map(|share| format!("{:.0} % of copy", 100.0 * share)));
            writeln!(f, "{ms:8.2} ms {calls:4} calls {:>14}  {name}", rate.unwrap_or_default())?;
        }
        Ok(())
    }
}
