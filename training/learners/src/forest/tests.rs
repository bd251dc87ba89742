use super::registers::Plain;
use super::score::{scores, scores_with};
use super::tree::{Cut, NONE, PAD, Tree};
use crate::random::Random;

/// Few different values, so that points repeat.
fn point(random: &mut Random) -> [f32; PAD] {
    std::array::from_fn(|at| if at < 2 { (random.below(6) << at) as f32 } else { 0.0 })
}

fn grown(points: &[[f32; PAD]], random: &mut Random) -> Tree {
    Tree::grow(points.as_flattened(), PAD, |low, high| Some(Cut::random(low, high, random)))
        .unwrap()
}

/// Checks the links, cuts and boxes below a node, and returns its points.
fn checked(tree: &Tree, at: u32, parent: u32) -> Vec<&[f32]> {
    let (node, (low, high)) = (tree.nodes[at as usize], tree.corners(at));
    assert_eq!(node.parent, parent);
    let mut points = vec![low; node.copies as usize];
    for side in (0..2).filter(|_| node.copies == 0) {
        let below = checked(tree, node.children[side], at);
        assert!(below.iter().all(|point| node.cut.side(point) == side));
        points.extend(below);
    }
    for feature in 0..PAD {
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
        let random = &mut Random::new(seed, "test", &[]);
        let points: Vec<_> = (0..=seed % 20).map(|_| point(random)).collect();
        let mut tree = grown(&points, random);
        let mut expected: Vec<Vec<f32>> = points.iter().map(|point| point.to_vec()).collect();
        for _ in 0..60 {
            if tree.sample.len() > 1 && random.below(2) == 0 {
                let at = random.below(tree.sample.len() as u64) as usize;
                let gone = expected.iter().position(|it| it == tree.corners(tree.sample[at]).0);
                expected.swap_remove(gone.unwrap());
                tree.delete(at);
            } else {
                expected.push(point(random).to_vec());
                tree.insert(expected.last().unwrap(), random);
            }
            let mut found = checked(&tree, tree.root, NONE);
            found.sort_by(|a, b| a.partial_cmp(b).unwrap());
            expected.sort_by(|a, b| a.partial_cmp(b).unwrap());
            assert_eq!(found, expected, "{seed}");
        }
    }
}

/// The score is defined by trees that have the point, however it got there.
#[test]
fn the_score_is_the_expected_inverse_depth_of_the_inserted_point() {
    let random = &mut Random::new(1, "test", &[]);
    let points: Vec<_> = (0..15).map(|_| point(random)).collect();
    let new = [6.5, 3.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0];
    let inverse = |tree: &Tree| {
        let leaf = tree.sample.iter().find(|leaf| tree.corners(**leaf).0 == new).copied();
        let parent = |node: &u32| Some(tree.nodes[*node as usize].parent).filter(|it| *it != NONE);
        1.0 / (std::iter::successors(leaf, parent).count() - 1) as f32
    };
    let mut trees: Vec<_> = (0..4000).map(|_| grown(&points, random)).collect();
    let score = scores(&trees, &new)[0];
    trees.iter_mut().for_each(|tree| tree.insert(&new, random));
    let inserted: f32 = trees.iter().map(inverse).sum();
    let all = [&points[..], &[new]].concat();
    let anew: f32 = (0..4000).map(|_| inverse(&grown(&all, random))).sum();
    let [inserted, anew] = [inserted, anew].map(|sum| sum / 4000.0 * 16_f32.log2());
    assert!((inserted / anew - 1.0).abs() < 0.03, "{inserted} {anew}");
    assert!((score / anew - 1.0).abs() < 0.03, "{score} {anew}");
}

#[test]
fn a_score_has_the_same_bits_alone_in_a_block_and_without_avx2() {
    let random = &mut Random::new(2, "test", &[]);
    for width in [PAD, 2 * PAD, 3 * PAD] {
        // The first points repeat, so that leaves have copies.
        let mut points: Vec<f32> = (0..150 * width).map(|_| random.normal() as f32).collect();
        points.copy_within(..5 * width, 5 * width);
        let mut grow = |size: usize| {
            let cut = |low: &[f32], high: &[f32]| Some(Cut::random(low, high, random));
            Tree::grow(&points[..size * width], width, cut).unwrap()
        };
        let trees = [1, 2, 20, 64].map(&mut grow);
        let alone: Vec<f32> = points.chunks(width).map(|point| scores(&trees, point)[0]).collect();
        assert_eq!(scores(&trees, &points), alone);
        assert_eq!(scores_with(Plain, &trees, &points), alone);
    }
}
