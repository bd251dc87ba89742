//! Benchmarks `ncclAllReduce` like `all_reduce_perf` from nccl-tests: in-place float sums, with one
//! process per GPU.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use api::{Generation, Rank, Secret};
use collective::nccl::{Exchanges, Nccl};
use collective::{BufferMut, Communicator, GroupOptions, Listener, ReduceOp};
use cuda::{Buffer, Gpu};
use serde::{Deserialize, Serialize};

use super::{CheckEvent, CheckResult, emit_event, read_input};

/// The smallest buffer size.
const MIN_BYTES: u64 = 8;
const WARMUP_ITERATIONS: u32 = 5;
const TIMED_ITERATIONS: u32 = 20;
/// The test pattern repeats after this many elements. A prime period exposes misplaced segments.
const PATTERN_PERIOD: usize = 251;
/// How many elements are held in host memory at once.
const CHUNK_LEN: usize = PATTERN_PERIOD << 12;

/// The benchmark settings for one rank.
#[derive(Debug, Serialize, Deserialize)]
pub struct AllReduceConfig {
    /// This process's rank.
    pub rank: u32,
    /// The number of ranks.
    pub ranks: u32,
    /// The address to listen on for the other ranks. Port 0 picks a free port.
    pub address: SocketAddr,
    /// Keeps other users of the host out of the group.
    pub secret: String,
    /// The largest buffer size.
    #[serde(rename = "bytes_max")]
    pub max_bytes: u64,
    /// The next size is skipped if it would exceed this total time.
    #[serde(rename = "time")]
    pub time_budget: Duration,
    /// After this time without progress, the group is aborted.
    #[serde(rename = "deadline")]
    pub stall_timeout: Duration,
}

/// The result for one buffer size.
#[derive(Debug, Serialize, Deserialize)]
pub struct AllReduceResult {
    /// The size of each rank's buffer.
    pub bytes: u64,
    /// The time per all-reduce, averaged over the ranks.
    pub seconds: f64,
    /// The number of elements that differ from the exact sum, across all ranks.
    #[serde(rename = "wrong")]
    pub wrong_elements: u64,
}

pub(super) fn measure(gpu: Gpu, config: &AllReduceConfig) -> CheckResult {
    // Load NCCL before forming the group, so that a rank without it does not make its peers fail
    // too.
    let nccl = Nccl::open(gpu.libraries())?;
    let listener = Listener::bind_to(config.address)?;
    emit_event(&CheckEvent::Listening(listener.address()));

    let options = GroupOptions {
        job: "check".parse()?,
        group: "world".into(),
        generation: Generation(1),
        rank: Rank(config.rank),
        world_size: config.ranks,
        secret: Secret::new(config.secret.clone()),
        connect_timeout: config.stall_timeout,
        // The checked hosts may run different releases.
        protocol: collective::Protocol::Flat,
        transport: Default::default(),
        host: None,
    };
    let mut world = listener.connect(options, &read_input::<Vec<SocketAddr>>()?)?;

    emit_event(&CheckEvent::Started("connecting with NCCL".into()));
    let exchanges = Exchanges::new(&nccl, gpu, config.stall_timeout)?;
    let group = exchanges.connect(&mut world)?;
    let run_all_reduce = |mut buffer: Buffer, iterations: u32| -> CheckResult<Buffer> {
        for _ in 0..iterations {
            buffer = group.all_reduce(buffer)?.take().remove(0);
        }
        gpu.wait();
        exchanges.check()?;
        Ok(buffer)
    };

    let mut bytes = MIN_BYTES;
    let mut spent_seconds = 0.0;
    let free_bytes = gpu.memory_info().0 as u64;
    loop {
        emit_event(&CheckEvent::Started(format!("an all-reduce of {bytes} bytes")));
        let len = bytes as usize / size_of::<f32>();
        let wrong_elements = count_wrong_elements(
            &run_all_reduce(pattern_buffer(gpu, len, config.rank), 1)?,
            config.ranks,
        );

        // Use zeros, so that repeated sums do not grow.
        let buffer = run_all_reduce(gpu.zeros(len), WARMUP_ITERATIONS)?;
        world.barrier()?;
        let started_at = Instant::now();
        run_all_reduce(buffer, TIMED_ITERATIONS)?;
        // Divide by the rank count too, so that summing over the ranks gives the mean.
        let seconds =
            started_at.elapsed().as_secs_f64() / f64::from(TIMED_ITERATIONS * config.ranks);

        // All ranks get the same totals, so they all stop after the same size.
        // The last value flags that the next size would take over a quarter of the free memory.
        let mut totals = [seconds, wrong_elements as f64, f64::from(2 * bytes > free_bytes / 4)];
        world.all_reduce(BufferMut::F64(&mut totals), ReduceOp::Sum)?;
        let [seconds, wrong_elements, short_of_memory] = totals;
        if config.rank == 0 {
            emit_event(&CheckEvent::Reduced(AllReduceResult {
                bytes,
                seconds,
                wrong_elements: wrong_elements as u64,
            }));
        }

        let round_seconds = seconds * f64::from(WARMUP_ITERATIONS + TIMED_ITERATIONS);
        bytes *= 2;
        spent_seconds += round_seconds;
        if bytes > config.max_bytes
            || short_of_memory > 0.0
            || spent_seconds + 2.0 * round_seconds > config.time_budget.as_secs_f64()
        {
            return Ok(exchanges.confirm(&mut world)?);
        }
    }
}

/// Returns a small integer, so that sums are exact in any order.
fn pattern_value(rank: u32, index: usize) -> f32 {
    ((index + 1) * (rank as usize + 1) % PATTERN_PERIOD) as f32
}

fn pattern_buffer(gpu: Gpu, len: usize, rank: u32) -> Buffer {
    let values: Vec<f32> =
        (0..len.min(CHUNK_LEN)).map(|index| pattern_value(rank, index)).collect();
    let chunk = gpu.upload(&values);
    let buffer = gpu.alloc_uninit(len);
    for start in (0..len).step_by(CHUNK_LEN) {
        let end = len.min(start + CHUNK_LEN);
        gpu.compute_stream().copy(&chunk.view(0..end - start), &buffer.view(start..end));
    }
    buffer
}

fn count_wrong_elements(sums: &Buffer, ranks: u32) -> usize {
    let expected = |index| (0..ranks).map(|rank| pattern_value(rank, index)).sum::<f32>();
    let expected: Vec<f32> = (0..PATTERN_PERIOD).map(expected).collect();
    let count_in_chunk = |start: usize| {
        let actual = sums.view(start..sums.len().min(start + CHUNK_LEN)).read();
        actual
            .iter()
            .zip(expected.iter().cycle())
            .filter(|(actual, expected)| actual != expected)
            .count()
    };
    (0..sums.len()).step_by(CHUNK_LEN).map(count_in_chunk).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_elements_are_counted_in_every_chunk() {
        let gpu = cuda::testing::mock_gpu();
        let len = CHUNK_LEN + 300;
        let sums = pattern_buffer(gpu, len, 0);
        assert_eq!(count_wrong_elements(&sums, 1), 0);

        for offset in [7, len - 2] {
            gpu.compute_stream()
                .copy(&gpu.upload(&[f32::NAN, -1.0]), &sums.view(offset..offset + 2));
        }
        assert_eq!(count_wrong_elements(&sums, 1), 4);

        // The buffer lacks a second rank's contribution.
        assert!(count_wrong_elements(&sums, 2) > len * 9 / 10);
    }
}
