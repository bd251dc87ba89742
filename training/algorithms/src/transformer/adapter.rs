//! Adapters of low rank (LoRA, Hu et al. 2021): how a model describes them, and their parameters.
//!
//! As in PEFT, every linear layer of `transformers` has its own pair of matrices, also where one matrix here has several
//! such layers side by side.

use std::collections::BTreeSet;
use std::ops::Range;

use burn::tensor::Tensor;
use serde::{Deserialize, Serialize};

use super::architecture::Architecture;
use super::family::Family;
use super::layout::place;
use super::parameters::Parameters;
use crate::block::{Cut, Init, ParamSpec};
use crate::weights::ADAPTERS;
use ops::{LowRank, Mode, TensorGroup};

/// The name of a model without any adapter.
pub(super) const BASE: &str = "base";
/// The highest rank.
pub(super) const RANK_MAX: usize = 1024;
/// The most adapters of a model.
const ADAPTERS_MAX: usize = 256;
/// The longest name of an adapter.
const NAME_MAX: usize = 64;

/// A linear layer that an adapter can change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Target {
    #[serde(rename = "q_proj")]
    Q,
    #[serde(rename = "k_proj")]
    K,
    #[serde(rename = "v_proj")]
    V,
    #[serde(rename = "o_proj")]
    O,
    #[serde(rename = "gate_proj")]
    Gate,
    #[serde(rename = "up_proj")]
    Up,
    #[serde(rename = "down_proj")]
    Down,
    #[serde(rename = "c_attn")]
    Attn,
    #[serde(rename = "attn.c_proj")]
    AttnProj,
    #[serde(rename = "c_fc")]
    Fc,
    #[serde(rename = "mlp.c_proj")]
    MlpProj,
}

/// A matrix of a layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dense {
    Qkv,
    Output,
    Up,
    Down,
}

impl Target {
    /// Those of a family.
    pub(super) fn all(family: Family) -> &'static [Self] {
        match family {
            Family::Gpt2 => &[Self::Attn, Self::AttnProj, Self::Fc, Self::MlpProj],
            Family::Llama(_) => {
                &[Self::Q, Self::K, Self::V, Self::O, Self::Gate, Self::Up, Self::Down]
            }
        }
    }

    /// Its name in PEFT's `target_modules`.
    pub(super) fn name(self) -> String {
        let name = serde_json::to_value(self).unwrap_or_default();
        name.as_str().unwrap_or_default().to_owned()
    }

    /// The names of some, with commas.
    pub(super) fn list<'a>(targets: impl IntoIterator<Item = &'a Self>) -> String {
        targets.into_iter().map(|target| target.name()).collect::<Vec<_>>().join(",")
    }

    /// Its matrix, and which of the layers of `transformers` in that matrix it is.
    fn place(self) -> (Dense, usize) {
        match self {
            Self::Q | Self::Attn => (Dense::Qkv, 0),
            Self::K => (Dense::Qkv, 1),
            Self::V => (Dense::Qkv, 2),
            Self::O | Self::AttnProj => (Dense::Output, 0),
            Self::Gate | Self::Fc => (Dense::Up, 0),
            Self::Up => (Dense::Up, 1),
            Self::Down | Self::MlpProj => (Dense::Down, 0),
        }
    }
}

impl Dense {
    fn part(self) -> &'static str {
        ["attention.qkv", "attention.output", "mlp.up", "mlp.down"][self as usize]
    }

    /// Whether the ranks of a tensor group divide its outputs, and not its inputs.
    fn divides_outputs(self) -> bool {
        matches!(self, Self::Qkv | Self::Up)
    }
}

/// An adapter in `model.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Adapter {
    pub(super) rank: usize,
    pub(super) alpha: f64,
    /// Whether `alpha` is divided by the root of the rank (Kalajdzievski 2023).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) rslora: bool,
    pub(super) targets: BTreeSet<Target>,
}

/// The two matrices of one target in one layer.
pub(super) struct Pair {
    pub(super) target: Target,
    pub(super) dense: Dense,
    /// The matrix that it changes.
    pub(super) weight: ParamSpec,
    /// The outputs of that matrix that it changes.
    pub(super) columns: Range<usize>,
    /// What `transformers` calls the target: `model.layers.0.self_attn.q_proj`.
    pub(super) module: String,
    /// `[inputs, rank]`.
    pub(super) a: ParamSpec,
    /// `[rank, columns]`.
    pub(super) b: ParamSpec,
}

impl Adapter {
    /// The factor of the product of each pair.
    pub(super) fn scale(&self) -> f32 {
        let rank = self.rank as f64;
        (self.alpha / if self.rslora { rank.sqrt() } else { rank }) as f32
    }

    /// An error if a model of this family cannot have it.
    pub(super) fn check(&self, family: Family) -> Result<(), String> {
        let known = Target::all(family);
        if !(1..=RANK_MAX).contains(&self.rank) {
            Err(format!("its rank is {}, expected 1 to {RANK_MAX}", self.rank))
        } else if !self.scale().is_finite() {
            Err(format!("its alpha is {:e}, which is too large", self.alpha))
        } else if self.targets.is_empty() || self.targets.iter().any(|it| !known.contains(it)) {
            let (found, known) = (Target::list(&self.targets), Target::list(known));
            Err(format!("its targets are `{found}`, expected some of {known}"))
        } else {
            Ok(())
        }
    }

    /// Its pairs in one layer, by matrix and columns, if it has this name.
    pub(super) fn pairs(&self, name: &str, architecture: &Architecture, layer: usize) -> Vec<Pair> {
        let params = architecture.layer_params(layer);
        let pair = |&target: &Target| {
            let (dense, index) = target.place();
            let own = format!("layers.{layer}.{}.weight", dense.part());
            let weight = params.iter().find(|spec| spec.name == own).expect("a layer has it");
            let place = place(architecture, weight);
            let width = |(_, shape): &(String, Vec<usize>)| shape[usize::from(!place.transposed)];
            let first: usize = place.tensors[..index].iter().map(width).sum();
            let (inputs, outputs) = (weight.shape[0], width(&place.tensors[index]));
            let [of_a, of_b] = cuts(&weight.cut, outputs);
            let spec = |factor: &str, shape: [usize; 2], init, cut| ParamSpec {
                name: format!("{ADAPTERS}{name}.layers.{layer}.{}.{factor}", target.name()),
                shape: shape.into(),
                init,
                decay: true,
                cut,
            };
            let bound = (inputs as f32).sqrt().recip();
            Pair {
                target,
                dense,
                weight: weight.clone(),
                columns: first..first + outputs,
                module: place.tensors[index].0.trim_end_matches(".weight").to_owned(),
                a: spec("a", [inputs, self.rank], Init::Uniform { bound }, of_a),
                // So a new adapter changes nothing.
                b: spec("b", [self.rank, outputs], Init::Zeros, of_b),
            }
        };
        self.targets.iter().map(pair).collect()
    }

    /// Its pairs in all layers.
    pub(super) fn all_pairs(&self, name: &str, architecture: &Architecture) -> Vec<Pair> {
        (0..architecture.layers).flat_map(|layer| self.pairs(name, architecture, layer)).collect()
    }

    /// What one layer computes with it.
    pub(super) fn layer(
        &self,
        name: &str,
        architecture: &Architecture,
        layer: usize,
        dropout: f32,
    ) -> LayerAdapter {
        let pairs = self.pairs(name, architecture, layer);
        LayerAdapter { pairs, layer, scale: self.scale(), dropout }
    }
}

/// How ranks divide `a` and `b`, if they divide the matrix in this way. One of the two stays whole.
fn cuts(cut: &Cut, outputs: usize) -> [Cut; 2] {
    match cut {
        Cut::Whole => [Cut::Whole, Cut::Whole],
        Cut::Rows => [Cut::Rows, Cut::Whole],
        Cut::Columns(widths) if widths.iter().sum::<usize>() == outputs => {
            [Cut::Whole, cut.clone()]
        }
        Cut::Columns(_) => [Cut::Whole, Cut::Columns(vec![outputs])],
        Cut::ByHeads(heads, cut) => {
            cuts(cut, outputs).map(|cut| Cut::ByHeads(*heads, Box::new(cut)))
        }
    }
}

/// An adapter in one layer.
pub(super) struct LayerAdapter {
    pairs: Vec<Pair>,
    layer: usize,
    scale: f32,
    dropout: f32,
}

impl LayerAdapter {
    /// `a` and `b` of each pair.
    pub(super) fn params(&self) -> Vec<ParamSpec> {
        self.pairs.iter().flat_map(|pair| [pair.a.clone(), pair.b.clone()]).collect()
    }

    /// The updates of a matrix that `group` divides. `tensors` are those of [`Self::params`].
    pub(super) fn updates(
        &self,
        tensors: &[Tensor<1>],
        (dense, group): (Dense, &TensorGroup),
        mode: Mode,
    ) -> Vec<LowRank> {
        let update = |(pair, factors): (&Pair, &[Tensor<1>; 2])| {
            let mut factors = factors.clone();
            // Each rank finds a summand of the gradient of the matrix that all have.
            let whole = &mut factors[usize::from(!dense.divides_outputs())];
            if group.ranks() > 1 {
                let [len] = whole.dims();
                *whole = ops::enter_group(whole.clone().reshape([1, len]), group).reshape([len]);
            }
            // Ranks with the same inputs drop the same ones.
            let (ranks, inputs) =
                if dense.divides_outputs() { (group.ranks(), 0) } else { (1, group.place()) };
            let place = format!("layers.{}.{}.{inputs}", self.layer, pair.target.name());
            let columns = pair.columns.start / ranks..pair.columns.end / ranks;
            LowRank::new(factors, columns, self.scale).dropping(self.dropout, &place, mode)
        };
        let pairs = self.pairs.iter().zip(tensors.as_chunks().0);
        pairs.filter(|(pair, _)| pair.dense == dense).map(update).collect()
    }
}

impl Parameters {
    /// The tensors of all adapters.
    pub(super) fn adapter_params(&self) -> Vec<ParamSpec> {
        let pairs =
            self.adapters.iter().flat_map(|(name, it)| it.all_pairs(name, &self.architecture));
        pairs.flat_map(|pair| [pair.a, pair.b]).collect()
    }

    /// The default adapter and its name.
    pub(super) fn chosen_adapter(&self) -> Option<(&str, &Adapter)> {
        let name = self.default_adapter.as_deref()?;
        Some((name, self.adapters.get(name)?))
    }

    /// An error if its adapters cannot be computed.
    pub(super) fn check_adapters(&self) -> Result<(), String> {
        if self.adapters.len() > ADAPTERS_MAX {
            return Err(format!(
                "{} adapters, a model can have {ADAPTERS_MAX}",
                self.adapters.len()
            ));
        }
        for (name, adapter) in &self.adapters {
            let is_legal = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
            // In a request, `default` is the model as it is deployed.
            let is_taken = name == BASE || name == "default";
            if is_taken || !(1..=NAME_MAX).contains(&name.len()) || !name.chars().all(is_legal) {
                return Err(format!(
                    "an adapter cannot be called {name:?}: use 1 to {NAME_MAX} letters, digits, `-` \
                     and `_`, and neither `{BASE}` nor `default`"
                ));
            }
            let checked = adapter.check(self.architecture.family);
            checked.map_err(|why| format!("adapter `{name}`: {why}"))?;
        }
        match &self.default_adapter {
            Some(name) if !self.adapters.contains_key(name) => {
                let names = self.adapters.keys().map(String::as_str).chain([BASE]);
                let names = names.collect::<Vec<_>>().join(", ");
                Err(format!("the model has no adapter `{name}`: choose one of {names}"))
            }
            _ => Ok(()),
        }
    }
}
