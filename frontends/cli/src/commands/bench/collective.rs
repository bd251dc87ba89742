//! `cluster bench collective`: measures how long each collective operation takes between ranks on
//! this machine.
//!
//! Here the ranks are threads, and in a job they are processes. In both cases they exchange data
//! through sockets or shared memory.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use api::random::{SECRET_BYTES, random_hex};
use api::{Generation, Rank, Secret};
use collective::{
    Buffer, BufferMut, CollectiveError, Communicator, ElementType, GroupOptions, LaneTree,
    Listener, PartialSum, ProcessGroup, ReduceOp, chunk_range,
};
use serde::Serialize;

use crate::args::{
    BenchCollectiveArgs, CollectiveOperation, GlobalArgs, MeasurementFlags, Pacing, TransportChoice,
};
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// Approximate duration of the measurement of one case.
const TARGET_CASE_DURATION: Duration = Duration::from_millis(500);
/// Bounds on the number of measured calls.
const MIN_CALLS: f64 = 5.0;
const MAX_CALLS: f64 = 20_000.0;
/// The number of lanes, or the rank count if that is higher. A *lane* is a fixed slice of the
/// batch, and a leaf of the tree in which gradients are summed deterministically.
const LANES: u32 = 8;

type CollectiveResult<T> = Result<T, CollectiveError>;

/// The result for one operation, size and rank count. Times are in seconds, and each call is timed
/// on its slowest rank.
#[derive(Debug, Serialize)]
struct CaseResult {
    op: CollectiveOperation,
    /// Size of the whole buffer.
    bytes: usize,
    ranks: u32,
    transport: &'static str,
    calls: usize,
    /// The same as `calls`, under a second name in the JSON output.
    iterations: usize,
    median: f64,
    /// A tenth of the calls were faster.
    p10: f64,
    /// A tenth of the calls were slower.
    p90: f64,
    /// The fastest call.
    latency: f64,
    /// The median of the times on rank 0.
    median_rank0: f64,
    /// Bytes of the buffer per second.
    algorithm_bandwidth: f64,
    /// Bytes per second that each rank must send.
    bus_bandwidth: f64,
}

/// Runs the benchmark and prints the results.
pub fn run(global: &GlobalArgs, args: &BenchCollectiveArgs) -> Result<()> {
    if args.calls.hosts.is_some() && !matches!(args.transport, TransportChoice::Auto) {
        return Err(CliError::usage("--hosts needs --transport auto"));
    }

    let mut rows = Vec::new();
    for world_size in &args.ranks {
        rows.extend(measure_cases(args, *world_size)?);
    }

    if global.json {
        output::print_json(&serde_json::json!({
            "dtype": args.calls.dtype.name(), "loop": args.calls.pacing, "rows": rows,
        }));
        return Ok(());
    }

    let format_time = |seconds: f64| format!("{:.1?}", Duration::from_secs_f64(seconds));
    let format_row = |row: &CaseResult| {
        vec![
            row.op.to_string(),
            api::units::ByteSize(row.bytes as u64).to_string(),
            row.ranks.to_string(),
            row.transport.to_owned(),
            format_time(row.median),
            format!("{}–{}", format_time(row.p10), format_time(row.p90)),
            format!("{:.2} GB/s", row.bytes as f64 / row.median / 1e9),
        ]
    };
    let header = ["operation", "bytes", "ranks", "transport", "median", "p10–p90", "bandwidth"];
    output::print_table(&header, rows.iter().map(format_row).collect(), "nothing measured");
    Ok(())
}

/// Measures all cases with `world_size` ranks.
fn measure_cases(args: &BenchCollectiveArgs, world_size: u32) -> Result<Vec<CaseResult>> {
    const RANK_FAILED: &str = "a rank failed";
    let flags = &args.calls;
    let dtype = args.calls.dtype;
    let localhost = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let listeners: Vec<Listener> = (0..world_size)
        .map(|_| Listener::bind(localhost))
        .collect::<CollectiveResult<_>>()
        .or_internal(RANK_FAILED)?;
    let peers: Vec<SocketAddr> = listeners.iter().map(Listener::address).collect();

    let cases: Vec<(CollectiveOperation, usize)> = args
        .ops
        .iter()
        .flat_map(|op| match op {
            CollectiveOperation::Barrier => vec![(*op, 0)],
            _ => args
                .sizes
                .iter()
                .map(|size| (*op, element_count(size.0, dtype, world_size)))
                .collect(),
        })
        .collect();

    // The secret prevents other users of this machine from joining the group.
    let secret = random_hex::<SECRET_BYTES>().or_internal(RANK_FAILED)?;
    let job: api::Name = "bench".parse()?;
    let time_case = match dtype {
        ElementType::F32 => time_calls::<f32>,
        ElementType::F64 => time_calls::<f64>,
        ElementType::I64 => time_calls::<i64>,
        ElementType::U8 => time_calls::<u8>,
        ElementType::Bf16 => time_calls::<half::bf16>,
        ElementType::F16 => time_calls::<half::f16>,
        ElementType::I32 => time_calls::<i32>,
    };

    // For each rank: its transport, and the time of every call in every case.
    let results_by_rank: Vec<(&str, Vec<Vec<f64>>)> = std::thread::scope(|scope| {
        let spawn_rank = |(rank, listener): (u32, Listener)| {
            let options = GroupOptions {
                job: job.clone(),
                group: "world".into(),
                generation: Generation(1),
                rank: Rank(rank),
                world_size,
                secret: Secret::new(secret.clone()),
                connect_timeout: Duration::from_secs(20),
                protocol: Default::default(),
                transport: args.transport.into(),
                host: flags.hosts.map(|hosts| format!("h{}", rank * hosts / world_size)),
            };
            let peers = &peers;
            let cases = &cases;
            scope.spawn(move || -> CollectiveResult<_> {
                let mut group = listener.connect(options, peers)?;
                let times = cases.iter().map(|(op, len)| time_case(&mut group, *op, *len, flags));
                let times = times.collect::<CollectiveResult<_>>()?;
                Ok((group.transport(), times))
            })
        };

        let rank_threads: Vec<_> = (0..).zip(listeners).map(spawn_rank).collect();
        let join_rank =
            |rank_thread: std::thread::ScopedJoinHandle<'_, CollectiveResult<_>>| match rank_thread
                .join()
            {
                Ok(times) => times.or_internal(RANK_FAILED),
                Err(_) => Err(CliError::internal("a rank panicked")),
            };
        rank_threads.into_iter().map(join_rank).collect::<Result<_>>()
    })?;

    let summarize_case = |(case_index, (op, len)): (usize, &(CollectiveOperation, usize))| {
        let (transport, rank0_times) = &results_by_rank[0];
        let calls = rank0_times[case_index].len();
        let slowest_rank_time = |call: usize| {
            results_by_rank
                .iter()
                .map(|(_, rank_times)| rank_times[case_index][call])
                .fold(0.0, f64::max)
        };
        let mut call_times: Vec<f64> = (0..calls).map(slowest_rank_time).collect();
        call_times.sort_by(f64::total_cmp);
        let decile = |tenths: usize| call_times[(calls - 1) * tenths / 10];
        let median = decile(5);
        let p10 = decile(1);
        let p90 = decile(9);

        let mut sorted_rank0 = rank0_times[case_index].clone();
        sorted_rank0.sort_by(f64::total_cmp);

        let bytes = len * dtype.bytes();
        let algorithm_bandwidth = bytes as f64 / median;
        CaseResult {
            op: *op,
            bytes,
            ranks: world_size,
            transport,
            calls,
            iterations: calls,
            median,
            p10,
            p90,
            latency: decile(0),
            median_rank0: sorted_rank0[(calls - 1) / 2],
            algorithm_bandwidth,
            bus_bandwidth: algorithm_bandwidth * bus_factor(*op, world_size),
        }
    };
    Ok(cases.iter().enumerate().map(summarize_case).collect())
}

/// Returns the share of the buffer that each rank sends, as in NCCL's tests.
pub fn bus_factor(op: CollectiveOperation, world_size: u32) -> f64 {
    let remote_fraction = f64::from(world_size - 1) / f64::from(world_size);
    match op {
        CollectiveOperation::AllReduce | CollectiveOperation::ReduceLanes => 2.0 * remote_fraction,
        CollectiveOperation::ReduceScatter
        | CollectiveOperation::AllGather
        | CollectiveOperation::AllToAll => remote_fraction,
        CollectiveOperation::Broadcast => 1.0,
        CollectiveOperation::Barrier => 0.0,
    }
}

/// Returns how many elements fit into `bytes`, rounded to a multiple of `world_size`.
fn element_count(bytes: u64, dtype: ElementType, world_size: u32) -> usize {
    let world_size = world_size as usize;
    (bytes as usize / dtype.bytes() / world_size).max(1) * world_size
}

/// Measures the seconds of each call on this rank.
fn time_calls<T>(
    group: &mut ProcessGroup,
    op: CollectiveOperation,
    len: usize,
    flags: &MeasurementFlags,
) -> CollectiveResult<Vec<f64>>
where
    T: Copy + Default,
    for<'a> Buffer<'a>: From<&'a [T]>,
    for<'a> BufferMut<'a>: From<&'a mut [T]>,
{
    let rank = group.rank().0;
    let world_size = group.world_size();
    let tree = LaneTree::new(LANES.max(world_size));
    let subtrees = tree.owned_subtrees(tree.lanes_of(rank, world_size));

    // Use zeros, so that sums do not grow. Write them explicitly, so that every page is mapped.
    let mut input = vec![T::default(); len];
    let mut output = vec![T::default(); len];
    std::hint::black_box(&mut input).fill(T::default());
    std::hint::black_box(&mut output).fill(T::default());
    let input = &input[..];
    let output = &mut output[..];
    let local_chunk = chunk_range(len, world_size, rank);

    let mut time_one_call = |group: &mut ProcessGroup| {
        if flags.pacing == Pacing::Barrier {
            group.barrier()?;
        }

        let started_at = Instant::now();
        match op {
            CollectiveOperation::AllReduce => {
                group.all_reduce((&mut *output).into(), ReduceOp::Sum)
            }
            CollectiveOperation::ReduceScatter => group.reduce_scatter(
                input.into(),
                (&mut output[local_chunk.clone()]).into(),
                ReduceOp::Sum,
            ),
            CollectiveOperation::AllGather => {
                group.all_gather((&input[local_chunk.clone()]).into(), (&mut *output).into())
            }
            CollectiveOperation::AllToAll => group.all_to_all(input.into(), (&mut *output).into()),
            CollectiveOperation::Broadcast => group.broadcast((&mut *output).into(), Rank(0)),
            CollectiveOperation::Barrier => group.barrier(),
            CollectiveOperation::ReduceLanes => {
                let partial = |subtree: &_| PartialSum { subtree: *subtree, data: input.into() };
                let partials: Vec<PartialSum<'_>> = subtrees.iter().map(partial).collect();
                group.reduce_lanes(&tree, &partials, (&mut *output).into())
            }
        }?;
        Ok(started_at.elapsed().as_secs_f64())
    };

    let mut fastest_seconds = f64::INFINITY;
    // Without --iterations, at least one warm-up call is needed to estimate how many calls to
    // measure.
    for _ in 0..flags.warmup.max(u32::from(flags.iterations.is_none())) {
        fastest_seconds = fastest_seconds.min(time_one_call(group)?);
    }

    // All ranks must make the same number of calls, so derive it from the slowest rank.
    let mut seconds_per_call = [fastest_seconds];
    group.all_reduce(BufferMut::F64(&mut seconds_per_call), ReduceOp::Max)?;
    let default_iterations = (TARGET_CASE_DURATION.as_secs_f64() / seconds_per_call[0])
        .clamp(MIN_CALLS, MAX_CALLS) as u32;
    (0..flags.iterations.unwrap_or(default_iterations)).map(|_| time_one_call(group)).collect()
}
