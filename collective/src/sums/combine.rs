//! Combines partial sums ("partials") into one buffer. The order is fixed by the lane tree, a
//! binary tree whose leaves (*lanes*) are slices of the global batch.
//!
//! The work is done block by block, so every partial is read once and the intermediate sums stay in
//! the cache. Elements are combined independently, so the result is bit-identical for any block
//! length or chunking of the buffer.

use crate::call::ReduceOp;
use crate::sums::element::Element;
use crate::sums::lane_tree::Subtree;

/// The number of elements per block. A few blocks fit in the L1 cache.
const BLOCK_LEN: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StackOp {
    /// Push a partial.
    Load(usize),
    /// Reduce the top of the stack with a partial.
    ReduceWith(usize),
    /// Pop the top sum, and reduce it into the sum below.
    Reduce,
}

/// The order in which partials are combined: a postfix traversal of the tree.
#[derive(Debug)]
pub(crate) struct ReductionPlan {
    steps: Vec<StackOp>,
    /// The highest number of sums on the stack.
    max_depth: usize,
    part_count: usize,
}

impl ReductionPlan {
    /// Plans how to combine the partials of `nodes`, given in lane order, into the sum of the
    /// subtree `root`. Returns `None` unless they cover `root` exactly.
    pub(crate) fn new(root: Subtree, nodes: &[Subtree]) -> Option<Self> {
        let mut plan = Self { steps: Vec::new(), max_depth: 0, part_count: 0 };
        plan.visit(root, nodes, 0)?;
        (plan.part_count == nodes.len()).then_some(plan)
    }

    fn visit(&mut self, node: Subtree, nodes: &[Subtree], depth: usize) -> Option<()> {
        if nodes.get(self.part_count) == Some(&node) {
            self.steps.push(StackOp::Load(self.part_count));
            self.part_count += 1;
            self.max_depth = self.max_depth.max(depth + 1);
            return Some(());
        }

        let (left, right) = node.children()?;
        self.visit(left, nodes, depth)?;
        if nodes.get(self.part_count) == Some(&right) {
            self.steps.push(StackOp::ReduceWith(self.part_count));
            self.part_count += 1;
        } else {
            self.visit(right, nodes, depth + 1)?;
            self.steps.push(StackOp::Reduce);
        }
        Some(())
    }

    /// Returns the plan as in-place additions. Each pair adds the second partial to the first, and
    /// the last pair completes the result.
    pub(crate) fn additions(&self) -> Vec<(usize, usize)> {
        let mut stack = Vec::new();
        let mut additions = Vec::new();
        for step in &self.steps {
            let right = match *step {
                StackOp::Load(part) => {
                    stack.push(part);
                    continue;
                }
                StackOp::ReduceWith(part) => Some(part),
                StackOp::Reduce => stack.pop(),
            };
            additions.extend(stack.last().copied().zip(right));
        }

        additions
    }

    /// Combines the partials into `output`. An average is then divided by `avg_divisor`.
    ///
    /// # Panics
    /// If the number of partials does not match the plan, or their length differs from `output`'s.
    pub(crate) fn run<T: Element>(
        &self,
        parts: &[&[T]],
        output: &mut [T],
        op: ReduceOp,
        avg_divisor: u32,
    ) {
        assert_eq!(parts.len(), self.part_count, "one partial per node of the plan");
        for part in parts {
            assert_eq!(part.len(), output.len(), "partials are as long as their sum");
        }

        // Use the SIMD registers that the CPU has. Elements are combined independently, so the
        // register width does not affect the result.
        pulp::Arch::new().dispatch(|| self.run_blocks(parts, output, op, avg_divisor));
    }

    #[inline(always)]
    fn run_blocks<T: Element>(
        &self,
        parts: &[&[T]],
        output: &mut [T],
        op: ReduceOp,
        avg_divisor: u32,
    ) {
        // Sums over two or four ranks need only a single pass.
        if op == ReduceOp::Sum {
            match *self.steps.as_slice() {
                [StackOp::Load(a), StackOp::ReduceWith(b)] => {
                    let pairs = parts[a].iter().zip(parts[b]);
                    for (sum, (a, b)) in output.iter_mut().zip(pairs) {
                        *sum = a.sum(*b);
                    }
                    return;
                }
                [
                    StackOp::Load(a),
                    StackOp::ReduceWith(b),
                    StackOp::Load(c),
                    StackOp::ReduceWith(d),
                    StackOp::Reduce,
                ] => {
                    let left = parts[a].iter().zip(parts[b]);
                    let right = parts[c].iter().zip(parts[d]);
                    for (sum, ((a, b), (c, d))) in output.iter_mut().zip(left.zip(right)) {
                        *sum = a.sum(*b).sum(c.sum(*d));
                    }
                    return;
                }
                _ => {}
            }
        }

        let mut scratch = vec![T::zeroed(); (self.max_depth - 1) * BLOCK_LEN.min(output.len())];
        for (index, block) in output.chunks_mut(BLOCK_LEN).enumerate() {
            let start = index * BLOCK_LEN;
            let range = start..start + block.len();
            let mut depth = 0;
            for step in &self.steps {
                match *step {
                    StackOp::Load(part) => {
                        stack_entry(block, &mut scratch, depth)
                            .copy_from_slice(&parts[part][range.clone()]);
                        depth += 1;
                    }
                    StackOp::ReduceWith(part) => {
                        let sums = stack_entry(block, &mut scratch, depth - 1);
                        reduce(op, sums, &parts[part][range.clone()]);
                    }
                    StackOp::Reduce => {
                        depth -= 1;
                        reduce_top(op, block, &mut scratch, depth);
                    }
                }
            }

            if op == ReduceOp::Avg {
                block.iter_mut().for_each(|value| *value = value.divided(avg_divisor));
            }
        }
    }
}

/// Returns the sum at `depth` in the stack. Depth 0 is the output itself, and the rest is scratch
/// memory.
#[inline(always)]
fn stack_entry<'a, T>(block: &'a mut [T], scratch: &'a mut [T], depth: usize) -> &'a mut [T] {
    let len = block.len();
    if depth == 0 { block } else { &mut scratch[(depth - 1) * len..][..len] }
}

/// Reduces the sum at `top - 1` with the one at `top`.
#[inline(always)]
fn reduce_top<T: Element>(op: ReduceOp, block: &mut [T], scratch: &mut [T], top: usize) {
    let len = block.len();
    let (lower_entries, top_entry) = scratch.split_at_mut((top - 1) * len);
    let sums = if top == 1 { block } else { &mut lower_entries[(top - 2) * len..] };
    reduce(op, sums, &top_entry[..len]);
}

#[inline(always)]
fn reduce<T: Element>(op: ReduceOp, sums: &mut [T], values: &[T]) {
    match op {
        ReduceOp::Sum | ReduceOp::Avg => combine_elementwise(sums, values, T::sum),
        ReduceOp::Max => combine_elementwise(sums, values, T::largest),
        ReduceOp::Min => combine_elementwise(sums, values, T::smallest),
    }
}

#[inline(always)]
fn combine_elementwise<T: Element>(sums: &mut [T], values: &[T], combine: impl Fn(T, T) -> T) {
    for (sum, value) in sums.iter_mut().zip(values) {
        *sum = combine(*sum, *value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sums::lane_tree::LaneTree;

    fn reference_sum(node: Subtree, nodes: &[Subtree], values: &[f64]) -> f64 {
        if let Ok(index) = nodes.binary_search(&node) {
            return values[index];
        }
        let (left, right) = node.children().expect("the nodes cover every lane");
        reference_sum(left, nodes, values) + reference_sum(right, nodes, values)
    }

    #[test]
    fn partials_are_combined_in_tree_order_for_any_world_size() {
        for lanes in 1..=17u32 {
            let tree = LaneTree::new(lanes);
            for world in 1..=lanes {
                let nodes = tree.subtrees_by_rank(world).concat();
                let plan = ReductionPlan::new(tree.root(), &nodes).expect("ranks own all lanes");
                for len in [0, 1, BLOCK_LEN - 1, BLOCK_LEN, BLOCK_LEN + 1, 3 * BLOCK_LEN + 5] {
                    let data: Vec<Vec<f64>> = (0..nodes.len())
                        .map(|part| {
                            let scale = 10f64.powi(part as i32 * 5 % 13 - 6);
                            (0..len).map(|i| (i as f64 * 0.7 + 1.3) * scale).collect()
                        })
                        .collect();
                    let parts: Vec<&[f64]> = data.iter().map(Vec::as_slice).collect();

                    let mut output = vec![0.0; len];
                    plan.run(&parts, &mut output, ReduceOp::Sum, 1);

                    for (i, sum) in output.iter().enumerate() {
                        let mut values: Vec<f64> = data.iter().map(|part| part[i]).collect();
                        let expected = reference_sum(tree.root(), &nodes, &values);
                        assert_eq!(sum.to_bits(), expected.to_bits());

                        for (left, right) in plan.additions() {
                            values[left] += values[right];
                        }
                        assert_eq!(values[0].to_bits(), expected.to_bits());
                    }
                }
            }
        }
    }

    #[test]
    fn nodes_that_do_not_cover_the_tree_exactly_have_no_plan() {
        let tree = LaneTree::new(4);
        let node = |start, len| Subtree { start, len };
        for nodes in [
            vec![],
            vec![node(0, 2)],
            vec![node(0, 2), node(2, 1)],
            vec![node(0, 1), node(1, 2), node(3, 1)],
            vec![node(0, 4), node(0, 4)],
            vec![node(2, 2), node(0, 2)],
        ] {
            assert!(ReductionPlan::new(tree.root(), &nodes).is_none(), "{nodes:?}");
        }
    }
}
