//! Checks the cluster token of callers. It is compared in constant time and never part of a message.

use api::protocol::connect::TOKEN_KEY;
use store::SigningKeys;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::rpc::token_workers::TokenWorkers;

/// Refuses every call without the cluster token.
#[derive(Clone)]
pub(crate) struct TokenCheck {
    pub(crate) keys: SigningKeys,
    pub(crate) workers: TokenWorkers,
}

impl TokenCheck {
    /// Accepts the tokens that are not retired.
    pub(crate) fn new(keys: SigningKeys) -> Self {
        Self { keys, workers: TokenWorkers::default() }
    }

    /// Whether `shown` is the cluster token.
    pub(crate) fn accepts(&self, shown: &[u8]) -> bool {
        self.keys.is_token(shown)
    }
}

impl Interceptor for TokenCheck {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let shown = request.metadata().get(TOKEN_KEY);
        match shown {
            Some(shown) if self.accepts(shown.as_bytes()) => Ok(request),
            Some(_) => Err(refused("wrong cluster token")),
            None => Err(refused("no cluster token")),
        }
    }
}

/// The answer to a caller without the right token.
pub(crate) fn refused(what: &str) -> Status {
    Status::unauthenticated(format!(
        "{what}: set `cluster.token_file` to a copy of the coordinator's token file"
    ))
}

/// The answer to a caller that needs a certificate, and has shown none.
pub(crate) fn uncertified() -> Status {
    Status::unauthenticated(
        "only a key works without a certificate: set `tls.certificate` and `tls.key`, or use `cluster login`",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_token_passes_and_no_refusal_shows_it() {
        let mut check = TokenCheck::new(SigningKeys::of_token(api::Secret::new("correct-horse")));
        for (shown, passes) in [
            ("correct-horse", true),
            ("correct-hors", false),
            ("Correct-horse", false),
            ("", false),
        ] {
            assert_eq!(check.accepts(shown.as_bytes()), passes, "{shown:?}");
        }
        let refusal = check.call(Request::new(())).expect_err("no token");
        assert_eq!(refusal.code(), tonic::Code::Unauthenticated);
        assert!(refusal.message().contains("cluster.token_file"), "{refusal}");
        assert!(!format!("{refusal:?}").contains("correct-horse"));
    }
}
