//! How many cases run, and how long they may take.

use std::time::Duration;

use collective::Transport;

/// Number of cases per fault and transport, unless `COHORT_FAULTS` is set.
const DEFAULT_CASE_COUNT: u64 = 5;
/// Time limit for every rank to fail after a fault or an abort, and also for the next group to
/// form.
pub const FAULT_LIMIT: Duration = Duration::from_secs(1);
/// Time limit for reporting mismatched calls, short enough to feel immediate.
pub const MISMATCH_LIMIT: Duration = Duration::from_millis(100);

/// Per-rank timings from one or more cases.
#[derive(Default)]
pub struct Timings {
    /// Time from the fault until the rank's call failed.
    pub error_latencies: Vec<Duration>,
    /// Time taken to form the next group.
    pub formation_times: Vec<Duration>,
}

pub struct TestPlan {
    seed: u64,
    case_count: u64,
    /// Off by default, because other tests may be competing for the CPUs.
    enforce_limits: bool,
}

impl TestPlan {
    pub fn from_environment() -> Self {
        let read_number = |name| {
            let text = std::env::var(name).ok()?;
            Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is no number")))
        };

        let case_count = read_number("COHORT_FAULTS");
        let random_seed = || crate::message::monotonic_now().subsec_nanos().into();
        Self {
            seed: read_number("COHORT_FAULTS_SEED").unwrap_or_else(random_seed),
            case_count: case_count.unwrap_or(DEFAULT_CASE_COUNT),
            enforce_limits: case_count.is_some(),
        }
    }

    /// Runs the cases for one fault, prints their timings as a Markdown table row, and checks the
    /// time limit.
    pub fn run(
        &self,
        fault: &str,
        transport: Transport,
        time_limit: Duration,
        run_case: impl Fn(u64) -> Timings,
    ) {
        let timings = self.collect_timings(run_case);
        let error_latencies = format_median_and_max(&timings.error_latencies);
        let formation_times = format_median_and_max(&timings.formation_times);
        println!(
            "| {fault} | {} | {} | {error_latencies} | {formation_times} |",
            transport_name(transport),
            self.case_count
        );
        self.assert_within_limit("error", &timings.error_latencies, time_limit);
        self.assert_within_limit("next group", &timings.formation_times, time_limit);
    }

    fn collect_timings(&self, run_case: impl Fn(u64) -> Timings) -> Timings {
        let mut all_timings = Timings::default();
        for seed in (0..self.case_count).map(|index| self.seed.wrapping_add(index)) {
            let timings = run_case(seed);
            all_timings.error_latencies.extend(timings.error_latencies);
            all_timings.formation_times.extend(timings.formation_times);
        }

        all_timings.error_latencies.sort();
        all_timings.formation_times.sort();
        all_timings
    }

    fn assert_within_limit(&self, label: &str, sorted_times: &[Duration], time_limit: Duration) {
        let slowest = sorted_times.last().copied().unwrap_or_default();
        assert!(
            !self.enforce_limits || slowest <= time_limit,
            "the slowest {label} took {slowest:?}"
        );
    }
}

/// Returns the name used in the table and in rank commands.
pub fn transport_name(transport: Transport) -> &'static str {
    match transport {
        Transport::Shared => "shm",
        Transport::Tcp => "tcp",
        // These tests use `Auto` to simulate several hosts.
        Transport::Auto => "hosts",
    }
}

/// Formats the median and the maximum as two table cells.
fn format_median_and_max(sorted_times: &[Duration]) -> String {
    let format_time = |time: Option<&Duration>| match time {
        Some(time) => format!("{:.1} ms", time.as_secs_f64() * 1e3),
        None => String::new(),
    };
    format!(
        "{} | {}",
        format_time(sorted_times.get(sorted_times.len() / 2)),
        format_time(sorted_times.last())
    )
}
