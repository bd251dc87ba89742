//! Tests the queue that runs collectives on a background thread.

use std::sync::mpsc::channel;
use std::sync::{Arc, Barrier};

use api_job::Rank;

use super::run_ranks;
use crate::tests::group_options;
use crate::{CollectiveError, CollectiveQueue, ReduceOp};

#[test]
fn queued_calls_run_in_order_and_return_their_buffers() {
    for world_size in [1, 3] {
        let sums = run_ranks(world_size, move |rank, listener, peers| {
            let group = listener.connect(group_options(rank, world_size), &peers).unwrap();
            let queue = CollectiveQueue::start(Box::new(group)).unwrap();
            let (unblock_sender, unblock_receiver) = channel::<()>();
            if world_size == 1 {
                unblock_sender.send(()).unwrap();
            }

            // The caller does not wait: it submits all calls while the first one is blocked.
            let blocking_call = queue.submit(move |_| {
                unblock_receiver.recv().unwrap();
                Ok(())
            });
            let reductions: Vec<_> = (0..10i64)
                .map(|step| {
                    let mut buffer = vec![step + i64::from(rank); 1000];
                    queue.submit(move |group| {
                        group.all_reduce((&mut buffer).into(), ReduceOp::Sum)?;
                        Ok(buffer)
                    })
                })
                .collect();

            if world_size > 1 {
                unblock_sender.send(()).unwrap();
            }
            blocking_call.wait().unwrap();
            // Field 0 of each result is the returned buffer. Take its last element.
            let sums: Vec<i64> =
                reductions.into_iter().map(|handle| handle.wait().unwrap().0[999]).collect();

            let mut communicator = queue.lock_when_idle();
            assert_eq!(communicator.rank(), Rank(rank));
            communicator.barrier().unwrap();
            sums
        });

        let world_size = i64::from(world_size);
        for actual in sums {
            let expected: Vec<i64> =
                (0..10).map(|step| step * world_size + world_size * (world_size - 1) / 2).collect();
            assert_eq!(actual, expected);
        }
    }
}

#[test]
fn failed_call_fails_its_handle_and_all_later_handles() {
    // Both ranks must finish connecting before either one fails.
    let all_connected = Arc::new(Barrier::new(2));
    let messages = run_ranks(2, move |rank, listener, peers| {
        let group = listener.connect(group_options(rank, 2), &peers).unwrap();
        all_connected.wait();

        let queue = CollectiveQueue::start(Box::new(group)).unwrap();
        let len = 10 + rank as usize;
        let submit = || {
            queue.submit(move |group| {
                group.all_reduce((&mut vec![0.0f32; len]).into(), ReduceOp::Sum)
            })
        };

        let first = submit();
        let second = submit();
        let first_error = first.wait().expect_err("the lengths differ");
        assert!(matches!(first_error, CollectiveError::Mismatch { .. }), "{first_error}");
        assert_eq!(
            second.wait().expect_err("the group failed").to_string(),
            first_error.to_string()
        );
        first_error.to_string()
    });
    assert!(messages[0].contains("all_reduce(10 f32, sum) #0"), "{}", messages[0]);
}

#[test]
fn panicking_call_fails_later_calls_and_peers() {
    // The other rank must have formed the group before this one panics.
    let all_connected = Arc::new(Barrier::new(2));
    let messages = run_ranks(2, move |rank, listener, peers| {
        let group = listener.connect(group_options(rank, 2), &peers).unwrap();
        all_connected.wait();

        let queue = CollectiveQueue::start(Box::new(group)).unwrap();
        if rank == 0 {
            let handle = queue.submit::<()>(|_| panic!("on purpose"));
            handle.wait().expect_err("it panicked");
        }
        queue.lock_when_idle().barrier().expect_err("the group is aborted").to_string()
    });
    assert!(messages.iter().all(|message| message.contains("panicked")), "{messages:?}");
}

super::also_over_memory_and_hosts!(
    queued_calls_run_in_order_and_return_their_buffers,
    panicking_call_fails_later_calls_and_peers,
    failed_call_fails_its_handle_and_all_later_handles,
);
