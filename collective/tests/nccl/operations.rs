//! What the exchanges give.

use api_job::Rank;
use collective::nccl::Pending;
use collective::{Communicator, LaneTree, Partial, ReduceOp};

use crate::ranks::{HANG, ranks};

/// Of very different sizes, so that the order of a sum shows in its bits.
fn values(seed: u32, len: usize) -> Vec<f32> {
    let value = |index: u32| {
        let bits = (index ^ (seed << 20)).wrapping_mul(2_654_435_761).rotate_left(seed + 7);
        (bits as i32 as f32) / (1u64 << (20 + bits % 17)) as f32
    };
    (0..len as u32).map(value).collect()
}

fn read(pending: Pending) -> Vec<f32> {
    pending.take().iter().flat_map(cuda::Buffer::read).collect()
}

#[test]
fn ordered_sums_have_the_bits_of_the_processor() {
    for (world, lanes) in [(1, 3), (2, 2), (3, 8), (4, 7)] {
        ranks(world, move |mut member| {
            let (exchanges, tree) = (member.exchanges(HANG), LaneTree::new(lanes));
            let group = exchanges.connect(&mut member.cpu).unwrap();
            let subtrees = tree.owned_subtrees(tree.lanes_of(member.rank, world));
            // All are pending at once, and share scratch memory that has to grow.
            let begun = [5, 0, 16_401, 16_416, 1].map(|len| {
                let own: Vec<_> = subtrees.iter().map(|node| values(node.start, len)).collect();
                let uploaded = own.iter().map(|values| member.gpu.upload(values)).collect();
                (group.reduce_lanes(&tree, uploaded).unwrap(), own)
            });
            for (pending, own) in begun {
                let partial =
                    |(&subtree, data)| Partial { subtree, data: Vec::as_slice(data).into() };
                let partials: Vec<_> = subtrees.iter().zip(&own).map(partial).collect();
                let mut expected = vec![0f32; own[0].len()];
                member.cpu.reduce_lanes(&tree, &partials, (&mut expected).into()).unwrap();
                assert!(read(pending) == expected, "{} on {world} ranks", expected.len());
            }
            exchanges.confirm(&mut member.cpu).unwrap();
        });
    }
}

#[test]
fn a_sum_works_in_place_only_if_nothing_shares_its_input() {
    ranks(3, |mut member| {
        let exchanges = member.exchanges(HANG);
        let group = exchanges.connect(&mut member.cpu).unwrap();
        let own = values(member.rank, 300);
        let mut expected = own.clone();
        member.cpu.all_reduce((&mut expected).into(), ReduceOp::Sum).unwrap();

        let shared = member.gpu.upload(&own);
        assert_eq!(read(group.sum(shared.view(1..300)).unwrap()), expected[1..]);
        let unordered = read(group.all_reduce(shared.clone()).unwrap());
        assert_eq!(shared.read(), own);
        assert_ne!(unordered, expected);
        assert!(unordered.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 1e-3));

        let address = shared.address();
        let sum = group.all_reduce(shared).unwrap().take().remove(0);
        assert_eq!((sum.address(), sum.read()), (address, unordered));
        exchanges.confirm(&mut member.cpu).unwrap();
    });
}

#[test]
fn buffers_move_between_the_ranks() {
    ranks(3, |mut member| {
        let (exchanges, rank, gpu) = (member.exchanges(HANG), member.rank, member.gpu);
        let group = exchanges.connect(&mut member.cpu).unwrap();
        let own = gpu.upload(&values(rank, 6));
        // Nobody takes it, and its memory is used again at once.
        drop(group.all_gather(own.copied()).unwrap());
        let all: Vec<f32> = (0..3).flat_map(|rank| values(rank, 6)).collect();
        assert_eq!(read(group.all_gather(own.clone()).unwrap()), all);
        let parts: Vec<_> = all.chunks(2).skip(rank as usize).step_by(3).collect();
        assert_eq!(read(group.all_to_all(own.clone()).unwrap()), parts.concat());

        let (to, from, lens) = (Rank((rank + 1) % 3), Rank((rank + 2) % 3), [70_000, 0, 3]);
        let sends = lens.map(|len| (to, gpu.upload(&values(rank, len))));
        let received = group.send_receive(sends.into(), &lens.map(|len| (from, len))).unwrap();
        assert!(read(received) == lens.map(|len| values(from.0, len)).concat());
        assert!(read(group.send_receive(Vec::new(), &[]).unwrap()).is_empty());

        for (refused, expected) in [
            (group.all_to_all(own.view(0..4)), "4 elements are not 3 equal parts"),
            (group.send_receive(Vec::new(), &[(Rank(3), 1)]), "r3 is not below"),
            (group.reduce_lanes(&LaneTree::new(3), Vec::new()), "expected 1 equally long"),
            (group.reduce_lanes(&LaneTree::new(2), vec![own]), "expected a lane per rank"),
        ] {
            let error = refused.err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
        exchanges.confirm(&mut member.cpu).unwrap();
    });
}
