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
    Listener, Partial, ProcessGroup, ReduceOp, chunk_range,
};
use serde::Serialize;

use crate::args::{BenchCollective, Calls, Carrier, Global, Operation, Pacing};
use crate::error::{CliError, Context, Result};
use crate::{output, retired};

/// Approximate duration of the measurement of one case.
const CASE_TIME: Duration = Duration::from_millis(500);
/// Bounds on the number of measured calls.
const CALLS_MIN: f64 = 5.0;
const CALLS_MAX: f64 = 20_000.0;
/// The number of lanes (leaves of the deterministic reduction tree), unless there are more ranks.
const LANES: u32 = 8;

type Outcome<T> = Result<T, CollectiveError>;

/// The result for one operation, size and rank count. Times are in seconds, and each call is timed
/// on its slowest rank.
#[derive(Debug, Serialize)]
struct Row {
    op: Operation,
    /// Size of the whole buffer.
    bytes: usize,
    ranks: u32,
    transport: &'static str,
    calls: usize,
    /// Always equal to `calls`.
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
pub fn run(global: &Global, args: &BenchCollective) -> Result<()> {
    args.retired.given().for_each(|(flag, why)| retired::warn(flag, why));
    if args.calls.hosts.is_some() && !matches!(args.transport, Carrier::Auto) {
        return Err(CliError::usage("--hosts needs --transport auto"));
    }

    let mut rows = Vec::new();
    for world in &args.ranks {
        rows.extend(measure(args, *world)?);
    }

    if global.json {
        output::json(&serde_json::json!({
            "dtype": args.calls.dtype.name(), "reduction": "deterministic",
            "loop": args.calls.pacing, "rows": rows,
        }));
        return Ok(());
    }

    let time = |seconds: f64| format!("{:.1?}", Duration::from_secs_f64(seconds));
    let cells = |row: &Row| {
        vec![
            row.op.to_string(),
            api::units::ByteSize(row.bytes as u64).to_string(),
            row.ranks.to_string(),
            row.transport.to_owned(),
            time(row.median),
            format!("{}–{}", time(row.p10), time(row.p90)),
            format!("{:.2} GB/s", row.bytes as f64 / row.median / 1e9),
        ]
    };
    let header = ["operation", "bytes", "ranks", "transport", "median", "p10–p90", "bandwidth"];
    output::table(&header, rows.iter().map(cells).collect(), "nothing measured");
    Ok(())
}

/// Measures all cases with `world_size` ranks.
fn measure(args: &BenchCollective, world: u32) -> Result<Vec<Row>> {
    const FAILED: &str = "a rank failed";
    let (calls, dtype) = (&args.calls, args.calls.dtype);
    let here = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let listeners: Vec<Listener> =
        (0..world).map(|_| Listener::bind(here)).collect::<Outcome<_>>().or_internal(FAILED)?;
    let peers: Vec<SocketAddr> = listeners.iter().map(Listener::address).collect();

    let cases: Vec<(Operation, usize)> = args
        .ops
        .iter()
        .flat_map(|op| match op {
            Operation::Barrier => vec![(*op, 0)],
            _ => args.sizes.iter().map(|size| (*op, elements(size.0, dtype, world))).collect(),
        })
        .collect();

    // The secret prevents other users of this machine from joining the group.
    let secret = random_hex::<SECRET_BYTES>().or_internal(FAILED)?;
    let job: api::Name = "bench".parse()?;
    let time = match dtype {
        ElementType::F32 => time::<f32>,
        ElementType::F64 => time::<f64>,
        ElementType::I64 => time::<i64>,
        ElementType::U8 => time::<u8>,
        ElementType::Bf16 => time::<half::bf16>,
        ElementType::F16 => time::<half::f16>,
        ElementType::I32 => time::<i32>,
    };

    let times: Vec<(&str, Vec<Vec<f64>>)> = std::thread::scope(|scope| {
        let begin = |(rank, listener): (u32, Listener)| {
            let options = GroupOptions {
                job: job.clone(),
                group: "world".into(),
                generation: Generation(1),
                rank: Rank(rank),
                world_size: world,
                secret: Secret::new(secret.clone()),
                connect_timeout: Duration::from_secs(20),
                transport: args.transport.into(),
                host: calls.hosts.map(|hosts| format!("h{}", rank * hosts / world)),
            };
            let (peers, cases) = (&peers, &cases);
            scope.spawn(move || -> Outcome<_> {
                let mut group = listener.connect(options, peers)?;
                let times = cases.iter().map(|(op, len)| time(&mut group, *op, *len, calls));
                let times = times.collect::<Outcome<_>>()?;
                Ok((group.transport(), times))
            })
        };

        let ranks: Vec<_> = (0..).zip(listeners).map(begin).collect();
        let end = |rank: std::thread::ScopedJoinHandle<'_, Outcome<_>>| match rank.join() {
            Ok(times) => times.or_internal(FAILED),
            Err(_) => Err(CliError::internal("a rank panicked")),
        };
        ranks.into_iter().map(end).collect::<Result<_>>()
    })?;

    let row = |(case, (op, len)): (usize, &(Operation, usize))| {
        let (transport, rank0_times) = &times[0];
        let calls = rank0_times[case].len();
        let slowest =
            |call: usize| times.iter().map(|(_, rank)| rank[case][call]).fold(0.0, f64::max);
        let mut slowest: Vec<f64> = (0..calls).map(slowest).collect();
        slowest.sort_by(f64::total_cmp);
        let at = |tenths: usize| slowest[(calls - 1) * tenths / 10];
        let (median, p10, p90) = (at(5), at(1), at(9));

        let mut sorted_rank0 = rank0_times[case].clone();
        sorted_rank0.sort_by(f64::total_cmp);

        let bytes = len * dtype.bytes();
        let algorithm_bandwidth = bytes as f64 / median;
        Row {
            op: *op,
            bytes,
            ranks: world,
            transport,
            calls,
            iterations: calls,
            median,
            p10,
            p90,
            latency: at(0),
            median_rank0: sorted_rank0[(calls - 1) / 2],
            algorithm_bandwidth,
            bus_bandwidth: algorithm_bandwidth * bus_factor(*op, world),
        }
    };
    Ok(cases.iter().enumerate().map(row).collect())
}

/// Returns the share of the buffer that each rank sends, as in NCCL's tests.
pub fn bus_factor(op: Operation, world: u32) -> f64 {
    let others = f64::from(world - 1) / f64::from(world);
    match op {
        Operation::AllReduce | Operation::ReduceLanes => 2.0 * others,
        Operation::ReduceScatter | Operation::AllGather | Operation::AllToAll => others,
        Operation::Broadcast => 1.0,
        Operation::Barrier => 0.0,
    }
}

/// Returns how many elements fit into `bytes`, rounded to a multiple of `world_size`.
fn elements(bytes: u64, dtype: ElementType, world: u32) -> usize {
    let world = world as usize;
    (bytes as usize / dtype.bytes() / world).max(1) * world
}

/// Measures the seconds of each call on this rank.
fn time<T>(group: &mut ProcessGroup, op: Operation, len: usize, calls: &Calls) -> Outcome<Vec<f64>>
where
    T: Copy + Default,
    for<'a> Buffer<'a>: From<&'a [T]>,
    for<'a> BufferMut<'a>: From<&'a mut [T]>,
{
    let (rank, world) = (group.rank().0, group.world_size());
    let tree = LaneTree::new(LANES.max(world));
    let subtrees = tree.owned_subtrees(tree.lanes_of(rank, world));

    // Use zeros, so that sums do not grow. Write them explicitly, so that every page is mapped.
    let (mut input, mut output) = (vec![T::default(); len], vec![T::default(); len]);
    std::hint::black_box(&mut input).fill(T::default());
    std::hint::black_box(&mut output).fill(T::default());
    let (input, output) = (&input[..], &mut output[..]);
    let own = chunk_range(len, world, rank);

    let mut call = |group: &mut ProcessGroup| {
        if calls.pacing == Pacing::Barrier {
            group.barrier()?;
        }

        let begin = Instant::now();
        match op {
            Operation::AllReduce => group.all_reduce((&mut *output).into(), ReduceOp::Sum),
            Operation::ReduceScatter => {
                group.reduce_scatter(input.into(), (&mut output[own.clone()]).into(), ReduceOp::Sum)
            }
            Operation::AllGather => {
                group.all_gather((&input[own.clone()]).into(), (&mut *output).into())
            }
            Operation::AllToAll => group.all_to_all(input.into(), (&mut *output).into()),
            Operation::Broadcast => group.broadcast((&mut *output).into(), Rank(0)),
            Operation::Barrier => group.barrier(),
            Operation::ReduceLanes => {
                let partial = |subtree: &_| Partial { subtree: *subtree, data: input.into() };
                let partials: Vec<Partial<'_>> = subtrees.iter().map(partial).collect();
                group.reduce_lanes(&tree, &partials, (&mut *output).into())
            }
        }?;
        Ok(begin.elapsed().as_secs_f64())
    };

    let mut fastest = f64::INFINITY;
    // Without --iterations, at least one call is needed to estimate their number.
    for _ in 0..calls.warmup.max(u32::from(calls.iterations.is_none())) {
        fastest = fastest.min(call(group)?);
    }

    // All ranks must make the same number of calls, so derive it from the slowest rank.
    let mut each = [fastest];
    group.all_reduce(BufferMut::F64(&mut each), ReduceOp::Max)?;
    let fitting = (CASE_TIME.as_secs_f64() / each[0]).clamp(CALLS_MIN, CALLS_MAX) as u32;
    (0..calls.iterations.unwrap_or(fitting)).map(|_| call(group)).collect()
}
