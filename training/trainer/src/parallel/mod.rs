//! How the work and the state of a job are divided over ranks: one idea, one file.

mod buckets;
mod data;
mod gpu;
mod gradients;
mod groups;
mod layout;
mod mesh;
mod order;
mod peers;
mod pieces;
mod scatter;
mod stages;
mod tensor;
mod weights;

pub use data::{Lanes, OwnLane};
pub use gpu::Nccl;
pub use gradients::{Gradients, gradients};
pub use groups::Groups;
pub use layout::{Layout, Part};
pub use mesh::{Loan, Mesh};
pub use order::{Task, tasks};
pub use peers::Exchange;
pub use pieces::Pieces;
pub use planner::{Pass, Pipeline};
pub use stages::{Cargo, Label, Matrix, Stages};
pub use tensor::Matrices;
pub use weights::{Source, Weights};
