use super::score::{score_points, score_points_with};
use super::simd::ScalarOps;
use super::tree::{Cut, NO_PARENT, RandomCutTree, SIMD_WIDTH};
use crate::random::SeededRng;

/// Draws from only a few distinct values, so that points repeat.
fn random_point(rng: &mut SeededRng) -> [f32; SIMD_WIDTH] {
    std::array::from_fn(|index| if index < 2 { (rng.below(6) << index) as f32 } else { 0.0 })
}

fn grow_tree(points: &[[f32; SIMD_WIDTH]], rng: &mut SeededRng) -> RandomCutTree {
    RandomCutTree::grow(points.as_flattened(), SIMD_WIDTH, |low, high| {
        Some(Cut::random(low, high, rng))
    })
    .unwrap()
}

/// Checks a subtree's links, cuts and boxes, and returns its points.
fn check_subtree(tree: &RandomCutTree, node_id: u32, parent: u32) -> Vec<&[f32]> {
    let node = tree.nodes[node_id as usize];
    let (low, high) = tree.corners(node_id);
    assert_eq!(node.parent, parent);
    let mut points = vec![low; node.copies as usize];
    for side in (0..2).filter(|_| node.copies == 0) {
        let child_points = check_subtree(tree, node.children[side], node_id);
        assert!(child_points.iter().all(|point| node.cut.side(point) == side));
        points.extend(child_points);
    }

    for feature in 0..SIMD_WIDTH {
        let values = points.iter().map(|point| point[feature]);
        assert_eq!(values.clone().reduce(f32::min), Some(low[feature]));
        assert_eq!(values.reduce(f32::max), Some(high[feature]));
    }
    assert_eq!(node.span, high.iter().sum::<f32>() - low.iter().sum::<f32>());
    points
}

#[test]
fn a_tree_holds_exactly_its_sample_after_insertions_and_deletions() {
    for seed in 0..50 {
        let rng = &mut SeededRng::new(seed, "test", &[]);
        let points: Vec<_> = (0..=seed % 20).map(|_| random_point(rng)).collect();
        let mut tree = grow_tree(&points, rng);
        let mut expected: Vec<Vec<f32>> = points.iter().map(|point| point.to_vec()).collect();

        for _ in 0..60 {
            if tree.sample_leaves.len() > 1 && rng.below(2) == 0 {
                let index = rng.below(tree.sample_leaves.len() as u64) as usize;
                let deleted_index =
                    expected.iter().position(|it| it == tree.corners(tree.sample_leaves[index]).0);
                expected.swap_remove(deleted_index.unwrap());
                tree.delete(index);
            } else {
                expected.push(random_point(rng).to_vec());
                tree.insert(expected.last().unwrap(), rng);
            }

            let mut actual = check_subtree(&tree, tree.root, NO_PARENT);
            actual.sort_by(|a, b| a.partial_cmp(b).unwrap());
            expected.sort_by(|a, b| a.partial_cmp(b).unwrap());
            assert_eq!(actual, expected, "{seed}");
        }
    }
}

/// Estimates the point's mean inverse depth in two ways: by inserting it into existing trees, and
/// by growing new trees that include it. Both must match its score.
#[test]
fn the_score_is_the_expected_inverse_depth_of_the_inserted_point() {
    let rng = &mut SeededRng::new(1, "test", &[]);
    let points: Vec<_> = (0..15).map(|_| random_point(rng)).collect();
    let new_point = [6.5, 3.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0];
    let inverse_depth = |tree: &RandomCutTree| {
        let leaf =
            tree.sample_leaves.iter().find(|leaf| tree.corners(**leaf).0 == new_point).copied();
        let parent =
            |node: &u32| Some(tree.nodes[*node as usize].parent).filter(|it| *it != NO_PARENT);
        1.0 / (std::iter::successors(leaf, parent).count() - 1) as f32
    };

    let mut trees: Vec<_> = (0..4000).map(|_| grow_tree(&points, rng)).collect();
    let score = score_points(&trees, &new_point)[0];

    trees.iter_mut().for_each(|tree| tree.insert(&new_point, rng));
    let after_insertion: f32 = trees.iter().map(inverse_depth).sum();

    let all_points = [&points[..], &[new_point]].concat();
    let after_regrowing: f32 = (0..4000).map(|_| inverse_depth(&grow_tree(&all_points, rng))).sum();

    // Scores are scaled by log2(sample size + 1), and the sample has 15 points.
    let [after_insertion, after_regrowing] =
        [after_insertion, after_regrowing].map(|sum| sum / 4000.0 * 16_f32.log2());
    assert!(
        (after_insertion / after_regrowing - 1.0).abs() < 0.03,
        "{after_insertion} {after_regrowing}"
    );
    assert!((score / after_regrowing - 1.0).abs() < 0.03, "{score} {after_regrowing}");
}

#[test]
fn scores_are_bit_identical_alone_batched_and_without_avx2() {
    let rng = &mut SeededRng::new(2, "test", &[]);
    for width in [SIMD_WIDTH, 2 * SIMD_WIDTH, 3 * SIMD_WIDTH] {
        // The first points repeat, so that leaves have copies.
        let mut points: Vec<f32> = (0..150 * width).map(|_| rng.normal() as f32).collect();
        points.copy_within(..5 * width, 5 * width);
        let mut grow = |size: usize| {
            let cut = |low: &[f32], high: &[f32]| Some(Cut::random(low, high, rng));
            RandomCutTree::grow(&points[..size * width], width, cut).unwrap()
        };
        let trees = [1, 2, 20, 64].map(&mut grow);

        let individual_scores: Vec<f32> =
            points.chunks(width).map(|point| score_points(&trees, point)[0]).collect();
        assert_eq!(score_points(&trees, &points), individual_scores);
        assert_eq!(score_points_with(ScalarOps, &trees, &points), individual_scores);
    }
}
