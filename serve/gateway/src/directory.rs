//! Where the gateway learns about endpoints.

use std::net::SocketAddr;
use std::time::Duration;

use api::Name;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use futures::future::BoxFuture;

use crate::access::{Shown, unauthorized};
use crate::demand::Demands;

/// Knows the replicas of each endpoint. It is asked for each attempt of each request, and after each
/// change while a request waits, so it must answer fast.
pub trait Directory: Send + Sync {
    /// The endpoint with this name. The name comes from a caller, so it may be any text.
    fn endpoint(&self, name: &str, choice: Choice<'_>) -> Lookup;

    /// The answer to a request for one of the gateway's own routes, if its caller may not send it.
    fn refusal<'a>(
        &'a self,
        _head: &'a mut Parts,
        shown: Shown,
    ) -> BoxFuture<'a, Option<Response>> {
        Box::pin(std::future::ready(shown.err().map(unauthorized)))
    }

    /// Another address for a request, if the name in it means another record to its caller.
    fn meant(&self, _uri: &Uri, _headers: &HeaderMap) -> Option<Uri> {
        None
    }

    /// The id of the workload of this variant, for whose curves the gateway counts its refusals.
    fn workload_id(&self, _name: &str, _choice: Choice<'_>) -> Option<String> {
        None
    }

    /// The variant that gets copies of this endpoint's requests.
    fn shadow(&self, _name: &str) -> Option<Shadow> {
        None
    }

    /// What changes the body of a request before this variant gets it.
    fn completion(&self, _name: &str, _choice: Choice<'_>) -> Option<Completion> {
        None
    }

    /// Ends when an answer may differ from one that is given after this call.
    fn changed(&self) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(Duration::from_millis(50)))
    }

    /// Where the gateway counts the requests for variants that scale.
    fn demands(&self) -> Demands {
        Demands::default()
    }
}

/// Takes a body that is not compressed, and gives the one for the model, or a refusal.
pub type Completion =
    Box<dyn FnOnce(Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Response>> + Send>;

/// Which variant of an endpoint gets a request.
#[derive(Clone, Copy, Debug)]
pub enum Choice<'a> {
    /// The one that the caller has named.
    Named(&'a str),
    /// The one whose share of the numbers from 0 to 1 contains this one.
    Weighted(f64),
}

impl Choice<'_> {
    /// The position of this variant among the names and weights of all.
    pub fn among<'a>(
        self,
        mut variants: impl Iterator<Item = (&'a str, f64)> + Clone,
    ) -> Option<usize> {
        match self {
            Self::Named(wanted) => variants.position(|(name, _)| name == wanted),
            Self::Weighted(point) => {
                let weights = variants.map(|(_, weight)| weight);
                let (point, mut sum) = (point * weights.clone().sum::<f64>(), 0.0);
                let mut chosen = None;
                for (position, weight) in weights.enumerate().filter(|(_, weight)| *weight > 0.0) {
                    chosen = if sum <= point { Some(position) } else { chosen };
                    sum += weight;
                }
                chosen
            }
        }
    }
}

/// What a directory knows about a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// There is no such endpoint.
    Unknown {
        /// The most similar name of an endpoint.
        nearest: Option<String>,
    },
    /// The endpoint has no such variant.
    NoVariant {
        /// The names of those that it has.
        variants: Vec<String>,
    },
    /// The endpoint has stopped or failed, so waiting does not help.
    Ended {
        /// The reason, as a text for the caller.
        reason: String,
    },
    /// The variant has no replica that is ready.
    NotReady {
        /// The reason, as a text for the caller.
        reason: String,
    },
    /// These replicas of the variant are ready.
    Ready(Vec<Replica>),
    /// The same as [`Lookup::NotReady`] or [`Lookup::Ready`], for a variant whose replicas follow its requests.
    Scaled(Scaled, Box<Lookup>),
}

/// A variant whose requests are counted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scaled {
    /// The name of its workload.
    pub workload: Name,
    /// Most requests that the gateway accepts for it at the same time.
    pub limit: Option<u32>,
    /// It has no replica that is ready, and is well all the same.
    pub is_idle: bool,
}

/// One replica of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// Where it listens: with plain HTTP if the address is loopback, otherwise with TLS.
    pub address: SocketAddr,
    /// The name for users. Answers have it in the header `x-cohort-replica`.
    pub id: String,
    /// The name of its workload, with which it marks its answers.
    pub workload: String,
    /// The name of its variant.
    pub variant: String,
}

/// The shadow variant of an endpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct Shadow {
    /// The id of its workload.
    pub workload: String,
    /// Its share of the requests, from 0 to 1.
    pub share: f64,
    /// Those of its replicas that are ready.
    pub replicas: Vec<Replica>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variants_get_their_shares_and_one_without_weight_only_its_own_requests() {
        let variants = [("none", 0.0), ("a", 3.0), ("b", 1.0), ("last", 0.0)].into_iter();
        let mut counts = [0; 4];
        for point in 0..=1000 {
            let chosen = Choice::Weighted(f64::from(point) / 1000.0).among(variants.clone());
            counts[chosen.expect("a variant")] += 1;
        }
        assert_eq!(counts, [0, 750, 251, 0]);
        assert_eq!(Choice::Named("last").among(variants.clone()), Some(3));
        assert_eq!(Choice::Named("other").among(variants), None);
    }
}
