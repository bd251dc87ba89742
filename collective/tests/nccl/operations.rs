//! Checks the results of NCCL operations.

use api_job::Rank;
use collective::nccl::PendingExchange;
use collective::{Communicator, LaneTree, PartialSum, ReduceOp};

use crate::ranks::{HANG_TIMEOUT, run_ranks};

/// Generates values of widely varying magnitude, so that summation order affects the result.
pub fn test_values(seed: u32, len: usize) -> Vec<f32> {
    let value = |index: u32| {
        let bits = (index ^ (seed << 20)).wrapping_mul(2_654_435_761).rotate_left(seed + 7);
        (bits as i32 as f32) / (1u64 << (20 + bits % 17)) as f32
    };
    (0..len as u32).map(value).collect()
}

pub fn read_result(pending: PendingExchange) -> Vec<f32> {
    pending.take().iter().flat_map(cuda::Buffer::read).collect()
}

#[test]
fn ordered_sums_match_the_cpu_bitwise() {
    // Lanes are the leaves of the reduction tree, which fixes the summation order.
    for (world_size, lanes) in [(1, 3), (2, 2), (3, 8), (4, 7)] {
        run_ranks(world_size, move |mut member| {
            let nccl = member.open_nccl(HANG_TIMEOUT);
            let tree = LaneTree::new(lanes);
            let group = nccl.connect(&mut member.cpu_group).unwrap();
            let subtrees = tree.owned_subtrees(tree.lanes_of(member.rank, world_size));

            // All reductions are pending at once, and share scratch memory that has to grow.
            let pending_reductions = [5, 0, 16_401, 16_416, 1].map(|len| {
                let local_values: Vec<_> =
                    subtrees.iter().map(|node| test_values(node.start, len)).collect();
                let gpu_buffers =
                    local_values.iter().map(|values| member.gpu.upload(values)).collect();
                (group.reduce_lanes(&tree, gpu_buffers).unwrap(), local_values)
            });

            for (pending, local_values) in pending_reductions {
                let partial =
                    |(&subtree, data)| PartialSum { subtree, data: Vec::as_slice(data).into() };
                let partials: Vec<_> = subtrees.iter().zip(&local_values).map(partial).collect();
                let mut expected = vec![0f32; local_values[0].len()];
                member.cpu_group.reduce_lanes(&tree, &partials, (&mut expected).into()).unwrap();
                assert!(
                    read_result(pending) == expected,
                    "{} on {world_size} ranks",
                    expected.len()
                );
            }
            nccl.confirm(&mut member.cpu_group).unwrap();
        });
    }
}

#[test]
fn a_sum_works_in_place_only_if_nothing_shares_its_input() {
    run_ranks(3, |mut member| {
        let nccl = member.open_nccl(HANG_TIMEOUT);
        let group = nccl.connect(&mut member.cpu_group).unwrap();
        let local_values = test_values(member.rank, 300);
        let mut expected = local_values.clone();
        member.cpu_group.all_reduce((&mut expected).into(), ReduceOp::Sum).unwrap();

        let shared_buffer = member.gpu.upload(&local_values);
        // `sum` adds in the same order as the CPU, whereas `all_reduce` leaves the order to NCCL.
        assert_eq!(read_result(group.sum(shared_buffer.view(1..300)).unwrap()), expected[1..]);
        let unordered_sum = read_result(group.all_reduce(shared_buffer.clone()).unwrap());
        assert_eq!(shared_buffer.read(), local_values);
        assert_ne!(unordered_sum, expected);
        assert!(unordered_sum.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 1e-3));

        let address = shared_buffer.address();
        let sum = group.all_reduce(shared_buffer).unwrap().take().remove(0);
        assert_eq!((sum.address(), sum.read()), (address, unordered_sum));
        nccl.confirm(&mut member.cpu_group).unwrap();
    });
}

#[test]
fn gather_all_to_all_and_send_receive_deliver_buffers() {
    run_ranks(3, |mut member| {
        let nccl = member.open_nccl(HANG_TIMEOUT);
        let rank = member.rank;
        let gpu = member.gpu;
        let group = nccl.connect(&mut member.cpu_group).unwrap();
        let local_buffer = gpu.upload(&test_values(rank, 6));

        // This result is dropped unread, so its memory is reused immediately.
        drop(group.all_gather(local_buffer.deep_copy()).unwrap());
        let all_values: Vec<f32> = (0..3).flat_map(|rank| test_values(rank, 6)).collect();
        assert_eq!(read_result(group.all_gather(local_buffer.clone()).unwrap()), all_values);
        // This rank receives one 2-element part from each of the 3 ranks.
        let parts: Vec<_> = all_values.chunks(2).skip(rank as usize).step_by(3).collect();
        assert_eq!(read_result(group.all_to_all(local_buffer.clone()).unwrap()), parts.concat());

        let to = Rank((rank + 1) % 3);
        let from = Rank((rank + 2) % 3);
        let lens = [70_000, 0, 3];
        let sends = lens.map(|len| (to, gpu.upload(&test_values(rank, len))));
        let received = group.send_receive(sends.into(), &lens.map(|len| (from, len))).unwrap();
        assert!(read_result(received) == lens.map(|len| test_values(from.0, len)).concat());
        assert!(read_result(group.send_receive(Vec::new(), &[]).unwrap()).is_empty());

        for (result, expected) in [
            (
                group.all_to_all(local_buffer.view(0..4)),
                "4 elements cannot be split into 3 equal parts",
            ),
            (group.send_receive(Vec::new(), &[(Rank(3), 1)]), "r3 is not below"),
            (group.reduce_lanes(&LaneTree::new(3), Vec::new()), "expected 1 of equal length"),
            (group.reduce_lanes(&LaneTree::new(2), vec![local_buffer]), "expected a lane per rank"),
        ] {
            let error = result.err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
        nccl.confirm(&mut member.cpu_group).unwrap();
    });
}
