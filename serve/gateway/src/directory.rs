//! The interface through which the gateway looks up endpoints and their replicas.

use std::net::SocketAddr;
use std::time::Duration;

use api::Name;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use futures::future::BoxFuture;

use crate::access::{ProofResult, unauthorized};
use crate::demand::DemandTracker;

/// Maps endpoints to their replicas. Must be fast, because it is queried for every attempt of every
/// request, and after every change while a request waits.
pub trait EndpointDirectory: Send + Sync {
    /// Looks up an endpoint. The name comes from a caller, so it may be any string.
    fn endpoint(&self, name: &str, choice: VariantChoice<'_>) -> ReplicaLookup;

    /// Checks a request to one of the gateway's own routes. Returns the rejection if the caller is
    /// not allowed.
    fn check_access<'a>(
        &'a self,
        _head: &'a mut Parts,
        proof: ProofResult,
    ) -> BoxFuture<'a, Option<Response>> {
        Box::pin(std::future::ready(proof.err().map(unauthorized)))
    }

    /// Returns a rewritten URI if, for this caller, the endpoint name in it refers to a record with
    /// a different name.
    fn rewrite_uri(&self, _uri: &Uri, _headers: &HeaderMap) -> Option<Uri> {
        None
    }

    /// Returns the ID of the workload that runs the variant's replicas. The gateway counts rejected
    /// requests in that workload's metrics.
    fn workload_id(&self, _name: &str, _choice: VariantChoice<'_>) -> Option<String> {
        None
    }

    /// Returns the variant that receives copies of this endpoint's requests.
    fn shadow(&self, _name: &str) -> Option<ShadowVariant> {
        None
    }

    /// Returns the transformation to apply to a request body before this variant receives it.
    fn body_transform(&self, _name: &str, _choice: VariantChoice<'_>) -> Option<BodyTransform> {
        None
    }

    /// Returns a future that completes once lookups made after this call may be out of date.
    fn changed(&self) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(Duration::from_millis(50)))
    }

    /// Returns the tracker in which the gateway counts requests for autoscaled variants.
    fn demand_tracker(&self) -> DemandTracker {
        DemandTracker::default()
    }
}

/// Converts an uncompressed request body into the model's input, or rejects it.
pub type BodyTransform =
    Box<dyn FnOnce(Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Response>> + Send>;

/// Selects which of an endpoint's variants gets a request.
#[derive(Clone, Copy, Debug)]
pub enum VariantChoice<'a> {
    /// The variant that the caller named.
    Named(&'a str),
    /// A random number from 0 to 1, which selects a variant in proportion to the weights.
    Weighted(f64),
}

impl VariantChoice<'_> {
    /// Returns the index of the selected variant among the given (name, weight) pairs.
    pub fn select<'a>(
        self,
        mut variants: impl Iterator<Item = (&'a str, f64)> + Clone,
    ) -> Option<usize> {
        match self {
            Self::Named(target) => variants.position(|(name, _)| name == target),
            Self::Weighted(draw) => {
                let weights = variants.map(|(_, weight)| weight);
                let draw = draw * weights.clone().sum::<f64>();
                let mut sum = 0.0;
                let mut selected = None;
                for (position, weight) in weights.enumerate().filter(|(_, weight)| *weight > 0.0) {
                    selected = if sum <= draw { Some(position) } else { selected };
                    sum += weight;
                }
                selected
            }
        }
    }
}

/// The result of looking up an endpoint's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaLookup {
    /// There is no such endpoint.
    Unknown {
        /// The most similar endpoint name.
        nearest: Option<String>,
    },
    /// The endpoint has no such variant.
    NoVariant {
        /// The endpoint's variant names.
        variants: Vec<String>,
    },
    /// The endpoint has stopped or failed, so waiting does not help.
    Stopped {
        /// The reason to show the caller.
        reason: String,
    },
    /// The variant has no replica that is ready.
    NotReady {
        /// The reason to show the caller.
        reason: String,
    },
    /// These replicas of the variant are ready.
    Ready(Vec<Replica>),
    /// Wraps [`ReplicaLookup::NotReady`] or [`ReplicaLookup::Ready`] for an autoscaled variant.
    Scaled(ScalingInfo, Box<ReplicaLookup>),
}

/// Describes an autoscaled variant, whose requests are counted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalingInfo {
    /// The name of the variant's workload.
    pub workload: Name,
    /// The maximum number of concurrent requests that the gateway accepts for the variant.
    pub limit: Option<u32>,
    /// Whether the variant is healthy despite having no ready replica.
    pub is_idle: bool,
}

/// One replica of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The replica's address. Loopback addresses use plain HTTP, and all others use TLS.
    pub address: SocketAddr,
    /// The user-facing name, returned in the `x-cohort-replica` header.
    pub id: String,
    /// The workload name, with which the replica marks its responses.
    pub workload: String,
    /// The variant name.
    pub variant: String,
}

/// The shadow variant of an endpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct ShadowVariant {
    /// The ID of the variant's workload.
    pub workload: String,
    /// The fraction of requests to copy, from 0 to 1.
    pub share: f64,
    /// The ready replicas.
    pub replicas: Vec<Replica>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variants_get_weighted_shares_and_zero_weight_needs_explicit_targeting() {
        let variants = [("none", 0.0), ("a", 3.0), ("b", 1.0), ("last", 0.0)].into_iter();
        let mut counts = [0; 4];
        for draw in 0..=1000 {
            let selected =
                VariantChoice::Weighted(f64::from(draw) / 1000.0).select(variants.clone());
            counts[selected.expect("a variant")] += 1;
        }

        assert_eq!(counts, [0, 750, 251, 0]);
        assert_eq!(VariantChoice::Named("last").select(variants.clone()), Some(3));
        assert_eq!(VariantChoice::Named("other").select(variants), None);
    }
}
