//! Tests that every rank promptly gets an error naming the cause when a rank fails. Protocol
//! violations are tested in `hostile`.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Barrier, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use api_job::{Generation, Rank, Secret};

use super::{
    FAILURE_DETECTION_LIMIT, HANG_TIMEOUT, bind_listeners, expect_error, group_options, run_group,
    run_ranks,
};
use crate::{CollectiveError, Communicator, LaneTree, PartialSum, ProcessGroup, ReduceOp};

type RankCalls = fn(&mut ProcessGroup) -> Result<(), CollectiveError>;

/// Far more than socket buffers and shared-memory mailboxes can hold.
const LARGE_MESSAGE_BYTES: usize = 20 << 20;

/// Sums over `lane_count` lanes: the leaves of a fixed reduction tree, shared out among the ranks.
fn reduce_over_lanes(
    communicator: &mut ProcessGroup,
    lane_count: u32,
) -> Result<(), CollectiveError> {
    let tree = LaneTree::new(lane_count);
    let local_lanes = tree.lanes_of(communicator.rank().0, communicator.world_size());
    let data = vec![1.0f32; 100];
    let partials: Vec<PartialSum<'_>> = tree
        .owned_subtrees(local_lanes)
        .into_iter()
        .map(|subtree| PartialSum { subtree, data: (&data).into() })
        .collect();
    communicator.reduce_lanes(&tree, &partials, (&mut [0.0f32; 100]).into())
}

fn all_reduce(
    communicator: &mut ProcessGroup,
    len: usize,
    op: ReduceOp,
) -> Result<(), CollectiveError> {
    communicator.all_reduce((&mut vec![0.0f32; len]).into(), op)
}

/// Each case is: (rank 0's call as errors describe it, rank 0's calls, rank 1's call as errors
/// describe it, rank 1's calls). In a description, `r1` is rank 1 and `#0` is the call's sequence
/// number.
const MISMATCHES: [(&str, RankCalls, &str, RankCalls); 14] = [
    (
        // Rank 1 never receives the small message. Rank 0's first barrier may finish before the
        // mismatch is detected, so a second barrier follows.
        "send(3 u8 to r1) #0",
        |comm| {
            comm.send((&[0u8; 3]).into(), Rank(1))?;
            comm.barrier()?;
            comm.barrier()
        },
        "barrier() #0",
        |comm| comm.barrier(),
    ),
    (
        "all_reduce(10 f32, sum) #0",
        |comm| all_reduce(comm, 10, ReduceOp::Sum),
        "barrier() #0",
        |comm| comm.barrier(),
    ),
    (
        "all_reduce(10 f32, sum) #0",
        |comm| all_reduce(comm, 10, ReduceOp::Sum),
        "all_reduce(10 f32, max) #0",
        |comm| all_reduce(comm, 10, ReduceOp::Max),
    ),
    (
        "all_reduce(10 f32, sum) #0",
        |comm| all_reduce(comm, 10, ReduceOp::Sum),
        "all_reduce(10 f64, sum) #0",
        |comm| comm.all_reduce((&mut [0.0f64; 10]).into(), ReduceOp::Sum),
    ),
    (
        "all_reduce(2000000 f32, sum) #0",
        |comm| all_reduce(comm, 2_000_000, ReduceOp::Sum),
        "all_reduce(2000001 f32, sum) #0",
        |comm| all_reduce(comm, 2_000_001, ReduceOp::Sum),
    ),
    (
        "all_reduce(2000000 f32, sum) #0",
        |comm| all_reduce(comm, 2_000_000, ReduceOp::Sum),
        "barrier() #0",
        |comm| comm.barrier(),
    ),
    (
        // Both roots have sent everything, so only the next call finds the mismatch.
        "broadcast(3 u8 from r0) #0",
        |comm| comm.broadcast((&mut [0u8; 3]).into(), Rank(0)).and_then(|()| comm.barrier()),
        "broadcast(3 u8 from r1) #0",
        |comm| comm.broadcast((&mut [0u8; 3]).into(), Rank(1)).and_then(|()| comm.barrier()),
    ),
    (
        // Neither rank sends anything that could be compared.
        "broadcast(3 u8 from r1) #0",
        |comm| comm.broadcast((&mut [0u8; 3]).into(), Rank(1)),
        "broadcast(3 u8 from r0) #0",
        |comm| comm.broadcast((&mut [0u8; 3]).into(), Rank(0)),
    ),
    (
        "recv(3 f32 from r1) #0",
        |comm| comm.recv((&mut [0.0f32; 3]).into(), Rank(1)),
        "recv(3 f32 from r0) #0",
        |comm| comm.recv((&mut [0.0f32; 3]).into(), Rank(0)),
    ),
    (
        "recv(3 f32 from r1) #0",
        |comm| comm.recv((&mut [0.0f32; 3]).into(), Rank(1)),
        "barrier() #0",
        |comm| comm.barrier(),
    ),
    (
        // A small send completes before the peer detects the mismatch, so the next call returns the
        // error.
        "send(3 f32 to r1) #0",
        |comm| comm.send((&[0.0f32; 3]).into(), Rank(1)).and_then(|()| comm.barrier()),
        "recv(4 f32 from r0) #0",
        |comm| comm.recv((&mut [0.0f32; 4]).into(), Rank(0)),
    ),
    (
        "send(64000000 u8 to r1) #0",
        |comm| comm.send((&vec![0u8; 64_000_000]).into(), Rank(1)).and_then(|()| comm.barrier()),
        "barrier() #0",
        |comm| comm.barrier(),
    ),
    (
        "gather_bytes() #0",
        |comm| comm.gather_bytes(b"abc").map(|_| ()),
        "all_gather(3 u8) #0",
        |comm| {
            let chunk_len = crate::chunk_range(3, comm.world_size(), 1).len();
            comm.all_gather((&vec![0u8; chunk_len]).into(), (&mut [0u8; 3]).into())
        },
    ),
    (
        "reduce_lanes(100 f32, sum over 8 lanes) #0",
        |comm| reduce_over_lanes(comm, 8),
        "reduce_lanes(100 f32, sum over 4 lanes) #0",
        |comm| reduce_over_lanes(comm, 4),
    ),
];

#[test]
pub(super) fn mismatched_calls_are_reported_on_both_ranks() {
    for (rank0_description, rank0_calls, rank1_description, rank1_calls) in MISMATCHES {
        for world_size in [2, 3] {
            let results = run_group(world_size, move |rank, communicator| {
                // The third rank makes the same call as rank 0 if that call is a reduction.
                // Otherwise it leaves the group.
                let started_at = Instant::now();
                let result = match rank {
                    0 => rank0_calls(communicator),
                    1 => rank1_calls(communicator),
                    _ if rank0_description.contains("_reduce")
                        || rank0_description.contains("lanes") =>
                    {
                        rank0_calls(communicator)
                    }
                    _ => return None,
                };
                assert!(
                    started_at.elapsed() < FAILURE_DETECTION_LIMIT,
                    "took {:?}",
                    started_at.elapsed()
                );

                let first_error = expect_error(result);
                // Every later call returns the same error.
                assert_eq!(
                    expect_error(communicator.barrier()).to_string(),
                    first_error.to_string()
                );
                Some(first_error)
            });

            let case = format!(
                "{rank0_description} against {rank1_description} in a world of {world_size}"
            );
            for (rank, local_call, peer_call) in [
                (0, rank0_description, rank1_description),
                (1, rank1_description, rank0_description),
            ] {
                let actual_error = results[rank].clone().expect("both ranks call");
                let message = actual_error.to_string();
                if world_size == 2 {
                    assert!(
                        matches!(actual_error, CollectiveError::Mismatch { .. }),
                        "{case}: rank {rank} says `{message}`"
                    );
                    assert!(
                        message.contains(&format!("r{rank} called `{local_call}`")),
                        "{case}: `{message}`"
                    );
                }
                if matches!(actual_error, CollectiveError::Mismatch { .. }) {
                    assert!(message.contains(peer_call), "{case}: rank {rank} says `{message}`");
                }
            }

            if let Some(Some(rank2_error)) = results.get(2) {
                // Rank 2 either detected the mismatch with rank 1 itself or received a failure
                // notice.
                assert!(
                    rank2_error.peer().is_some(),
                    "{case}: the third rank says `{rank2_error}`"
                );
            }
        }
    }
}

#[test]
pub(super) fn send_or_recv_during_a_collective_fails_all_ranks() {
    // The mismatch is between ranks 0 and 3. Rank 0 must detect it even if its all-reduce needs no
    // data directly from rank 3.
    let cases: [(&str, RankCalls); 2] = [
        ("recv(3 u8 from r0) #0", |comm| comm.recv((&mut [0u8; 3]).into(), Rank(0))),
        ("send(20971520 u8 to r0) #0", |comm| {
            comm.send((&vec![0u8; LARGE_MESSAGE_BYTES]).into(), Rank(0))
        }),
    ];

    for (description, calls) in cases {
        let results = run_group(4, move |rank, comm| {
            expect_error(match rank {
                3 => calls(comm),
                _ => all_reduce(comm, 10, ReduceOp::Sum).and_then(|()| comm.barrier()),
            })
        });

        for (rank, error) in results.iter().enumerate() {
            for name in [description, "all_reduce(10 f32, sum) #0"] {
                assert!(error.to_string().contains(name), "r{rank}, {description}: {error}");
            }
        }
    }
}

#[test]
pub(super) fn wrong_secret_is_rejected_while_other_ranks_keep_waiting() {
    let results = run_ranks(3, |rank, listener, peers| {
        let mut options = group_options(rank, 3);
        options.connect_timeout = Duration::from_secs(3);
        if rank == 2 {
            options.secret = Secret::new("guess");
        }
        expect_error(listener.connect(options, &peers).map(|_| ()))
    });

    assert!(matches!(results[2], CollectiveError::WrongSecret { .. }), "{}", results[2]);
    for result in &results[..2] {
        // Ranks 0 and 1 kept waiting for the real rank 2.
        let CollectiveError::ConnectTimeout { missing, .. } = result else { panic!("{result}") };
        assert!(missing.starts_with("r2 at") && !missing.contains(", r"), "{missing}");
    }

    let mentions_wrong_secret =
        results[..2].iter().any(|result| result.to_string().contains("the secrets differ"));
    assert!(mentions_wrong_secret, "{} {}", results[0], results[1]);
    // Neither the real secret nor the wrong one may appear in an error.
    for result in &results {
        assert!(!result.to_string().contains("correct horse"), "{result}");
        assert!(!result.to_string().contains("guess"), "{result}");
    }
}

#[test]
fn rejects_a_rank_from_another_generation() {
    let results = run_ranks(2, |rank, listener, peers| {
        let mut options = group_options(rank, 2);
        options.connect_timeout = Duration::from_secs(2);
        if rank == 1 {
            // The generation number identifies one set of a job's ranks. `group_options` uses 3.
            options.generation = Generation(2);
        }
        expect_error(listener.connect(options, &peers).map(|_| ())).to_string()
    });

    assert!(results[1].contains("cannot join r0 at"), "{}", results[1]);
    assert!(results[1].contains("generation g2, expected g3"), "{}", results[1]);
    assert!(results[0].contains("missing r1 at"), "{}", results[0]);
    assert!(results[0].contains("generation g2, expected g3"), "{}", results[0]);
}

#[test]
pub(super) fn unrelated_connections_do_not_block_group_setup() {
    let client_count: usize = 80;
    let results = run_ranks(3, move |rank, listener, peers| {
        let mut open_clients = Vec::new();
        if rank == 1 {
            // Half of the clients send nothing and half send garbage. All connect before this rank
            // does.
            for index in 0..client_count {
                let mut client = TcpStream::connect(peers[0]).unwrap();
                if index % 2 == 0 {
                    client.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
                }
                open_clients.push(client);
            }
        }

        let mut communicator = listener.connect(group_options(rank, 3), &peers).unwrap();
        let mut buffer = [1i64];
        communicator.all_reduce((&mut buffer).into(), ReduceOp::Sum).unwrap();
        buffer[0]
    });
    assert_eq!(results, [3, 3, 3]);
}

#[test]
pub(super) fn dead_peer_is_reported_promptly_in_any_call() {
    let cases: [RankCalls; 4] = [
        |comm| comm.barrier(),
        |comm| all_reduce(comm, 3_000_000, ReduceOp::Sum),
        |comm| comm.recv((&mut [0u8; 1]).into(), Rank(2)),
        |comm| comm.gather_bytes(&[0; 1000]).map(|_| ()),
    ];

    for (index, calls) in cases.into_iter().enumerate() {
        let all_connected = Arc::new(Barrier::new(3));
        let results = run_ranks(3, move |rank, listener, peers| {
            let mut communicator = listener.connect(group_options(rank, 3), &peers).unwrap();
            all_connected.wait();
            if rank == 2 {
                // Close the connections without a notice, as if the process had been killed.
                communicator.simulate_crash();
                return None;
            }

            let started_at = Instant::now();
            let error = expect_error(calls(&mut communicator));
            assert!(
                started_at.elapsed() < FAILURE_DETECTION_LIMIT,
                "took {:?}",
                started_at.elapsed()
            );
            Some(error)
        });

        for actual_error in results[..2].iter().flatten() {
            let message = actual_error.to_string();
            assert!(message.contains("r2 at `127.0.0.1:"), "case {index}: `{message}`");
            assert!(message.contains("lost"), "case {index}: `{message}`");
            assert_eq!(actual_error.peer(), Some(Rank(2)), "case {index}: `{message}`");
        }
    }
}

#[test]
pub(super) fn departed_peer_is_reported_only_if_still_needed() {
    let results = run_group(3, |rank, communicator| {
        // A fast rank may fail in the second barrier while a slow rank is still in the first. The
        // slow rank's first barrier then fails too.
        let first_barrier = communicator.barrier();
        (rank != 2)
            .then(|| expect_error(first_barrier.and_then(|()| communicator.barrier())).to_string())
    });
    for message in results.iter().flatten() {
        assert!(message.contains("r2 at") && message.contains("left the group"), "`{message}`");
    }

    // Ranks that no longer need the departed peer get no error.
    run_group(3, |rank, communicator| {
        communicator.barrier().unwrap();
        if rank == 0 {
            communicator.recv((&mut [0u8; 4]).into(), Rank(1)).unwrap();
        } else if rank == 1 {
            communicator.send((&[0u8; 4]).into(), Rank(0)).unwrap();
        }
    });
}

#[test]
pub(super) fn abort_fails_current_and_later_calls_and_notifies_peers() {
    let abort_done = Arc::new(Barrier::new(2));
    let results = run_group(2, move |rank, communicator| {
        if rank == 1 {
            abort_done.wait();
            return expect_error(communicator.barrier()).to_string();
        }

        let handle = communicator.abort_handle();
        // The abort may come before or during the call, and must fail it either way.
        // `hostile::abort_interrupts_a_blocked_call` covers the second case deterministically.
        let aborter = thread::spawn(move || {
            handle.abort("superseded by g4");
            handle.abort("a later reason is not kept");
        });

        let actual_error = expect_error(communicator.recv((&mut [0u8; 9]).into(), Rank(1)));
        aborter.join().unwrap();
        assert!(matches!(expect_error(communicator.barrier()), CollectiveError::Aborted { .. }));
        abort_done.wait();
        actual_error.to_string()
    });

    assert_eq!(results[0], "aborted: superseded by g4");
    assert!(results[1].contains("r0 at"), "{}", results[1]);
    assert!(results[1].contains("failed: aborted: superseded by g4"), "{}", results[1]);
}

#[test]
fn abort_interrupts_connect() {
    // A peer that accepts the connection and sends nothing.
    let silent_peer = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let (mut listeners, mut peers) = bind_listeners(2);
    peers[0] = silent_peer.local_addr().unwrap();
    let listener = listeners.remove(1);
    let handle = listener.abort_handle();

    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let result = listener.connect(group_options(1, 2), &peers).map(|_| ());
        let _ = sender.send(result);
    });

    let (_connection, _) = silent_peer.accept().unwrap();
    handle.abort("stop");
    let actual_error =
        expect_error(receiver.recv_timeout(HANG_TIMEOUT).expect("the abort ends the connecting"));
    assert_eq!(actual_error.to_string(), "aborted: stop");
}

#[test]
fn abort_before_connect_fails_later_calls() {
    let (mut listeners, peers) = bind_listeners(1);
    let listener = listeners.remove(0);
    listener.abort_handle().abort("too late");
    let mut communicator = listener.connect(group_options(0, 1), &peers).unwrap();
    assert_eq!(expect_error(communicator.barrier()).to_string(), "aborted: too late");
}

#[test]
fn connect_timeout_names_the_missing_peers() {
    let (mut listeners, mut peers) = bind_listeners(3);
    // Rank 2 waits for rank 0, whose port is closed, and for rank 1, which never responds.
    let rank2_listener = listeners.remove(2);

    // Bind the port without listening. If it were released, another process could start listening
    // on it.
    let closed_port =
        socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    closed_port.bind(&SocketAddr::new(peers[0].ip(), 0).into()).unwrap();
    peers[0] = closed_port.local_addr().unwrap().as_socket().unwrap();

    let mut options = group_options(2, 3);
    options.connect_timeout = Duration::from_millis(300);
    let message = expect_error(rank2_listener.connect(options, &peers).map(|_| ())).to_string();

    assert!(message.contains("did not form within 300ms"), "`{message}`");
    assert!(message.contains(&format!("r0 at `{}` (Connection refused", peers[0])), "`{message}`");
    assert!(message.contains(&format!("r1 at `{}`", peers[1])), "`{message}`");
}

#[test]
pub(super) fn invalid_call_is_reported_to_all_ranks() {
    let cases: [(&str, RankCalls); 5] = [
        ("an average of i64 would be rounded", |comm| {
            comm.all_reduce((&mut [0i64; 2]).into(), ReduceOp::Avg)
        }),
        ("the output holds 7 elements, expected", |comm| {
            comm.reduce_scatter((&[0u8; 10]).into(), (&mut [0u8; 7]).into(), ReduceOp::Sum)
        }),
        ("r9 is not below the world size", |comm| comm.send((&[0u8; 1]).into(), Rank(9))),
        ("is this rank itself", |comm| comm.recv((&mut [0u8; 1]).into(), comm.rank())),
        ("2 ranks share 1 lanes", |comm| {
            comm.reduce_lanes(&LaneTree::new(1), &[], (&mut [0.0f32; 1]).into())
        }),
    ];

    for (expected, calls) in cases {
        let results = run_group(2, move |rank, communicator| {
            expect_error(if rank == 0 { calls(communicator) } else { communicator.barrier() })
        });
        assert!(matches!(results[0], CollectiveError::InvalidCall { .. }), "{}", results[0]);
        for (rank, actual_error) in results.iter().enumerate() {
            assert!(actual_error.to_string().contains(expected), "rank {rank}: `{actual_error}`");
        }
        assert_eq!(results[1].peer(), Some(Rank(0)));
    }
}

#[test]
fn rejects_partials_for_the_wrong_subtrees() {
    let (mut listeners, peers) = bind_listeners(1);
    let mut communicator = listeners.remove(0).connect(group_options(0, 1), &peers).unwrap();
    let tree = LaneTree::new(4);
    let data = [0.0f32; 2];
    let (left, right) = tree.root().children().unwrap();
    let partials = [left, right].map(|subtree| PartialSum { subtree, data: (&data).into() });

    let actual_error =
        expect_error(communicator.reduce_lanes(&tree, &partials, (&mut [0.0f32; 2]).into()));
    assert!(
        actual_error
            .to_string()
            .contains("found partial sums for lanes `0..2, 2..4`, expected `0..4`"),
        "{actual_error}"
    );
}

#[test]
fn rejects_invalid_group_options() {
    type OptionsChange = fn(&mut crate::GroupOptions, &mut Vec<SocketAddr>);
    let cases: [(&str, OptionsChange); 6] = [
        ("a world of 0 ranks", |options, _| options.world_size = 0),
        ("a world of 5000 ranks, expected 1 to 480", |options, _| options.world_size = 5000),
        ("r2 is not below the world size of 2", |options, _| options.rank = Rank(2)),
        ("3 peer addresses", |_, peers| peers.push(peers[0])),
        ("its hostname is longer than 1024 bytes", |options, _| {
            options.host = Some("h".repeat(1025));
        }),
        ("the secret is empty", |options, _| options.secret = Secret::new("")),
    ];

    for (expected, change) in cases {
        let (mut listeners, mut peers) = bind_listeners(2);
        let mut options = group_options(0, 2);
        change(&mut options, &mut peers);
        let actual_error = expect_error(listeners.remove(0).connect(options, &peers).map(|_| ()));
        assert!(actual_error.to_string().contains(expected), "`{actual_error}`");
    }
}

#[test]
fn subgroup_request_from_a_non_member_fails_without_hanging() {
    let messages = run_group(3, |rank, communicator| {
        let ranks = if rank == 2 { vec![0, 1] } else { vec![0, 1, 2] };
        let group = crate::SubgroupSpec { name: "odd".to_owned(), ranks };
        let actual_error = expect_error(communicator.subgroup(&group).map(|_| ()));
        // The group can still be used.
        communicator.barrier().unwrap();
        actual_error.to_string()
    });

    assert!(messages[2].contains("r2 is not one of its ranks [0, 1]"), "{}", messages[2]);
    for message in &messages[..2] {
        assert!(message.contains("r2 is not a participant"), "{message}");
    }
}

// Rerun these tests over shared memory and over simulated multi-host layouts.
super::also_over_memory_and_hosts!(
    send_or_recv_during_a_collective_fails_all_ranks,
    mismatched_calls_are_reported_on_both_ranks,
    dead_peer_is_reported_promptly_in_any_call,
    departed_peer_is_reported_only_if_still_needed,
    abort_fails_current_and_later_calls_and_notifies_peers,
    invalid_call_is_reported_to_all_ranks,
    subgroup_request_from_a_non_member_fails_without_hanging,
);
