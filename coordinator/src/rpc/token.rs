//! Checks callers' cluster tokens. The token is compared in constant time and never appears in an
//! error message.

use api::protocol::connect::TOKEN_KEY;
use store::SigningKeys;
use tonic::metadata::MetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::rpc::token_workers::TokenWorkers;

/// The gRPC metadata key that marks a refusal caused by a retired token.
const RETIRED_KEY: &str = "cohort-token-retired";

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

    /// Returns whether `token` is a valid cluster token.
    pub(crate) fn accepts(&self, shown: &[u8]) -> bool {
        self.keys.is_token(shown)
    }

    /// Like [`Self::accepts`], but returns an error with the reason.
    pub(crate) fn check(&self, shown: &[u8]) -> Result<(), Status> {
        if self.accepts(shown) { Ok(()) } else { Err(self.refusal(shown)) }
    }

    /// Returns the error for a rejected token.
    pub(crate) fn refusal(&self, shown: &[u8]) -> Status {
        if !self.keys.is_retired_token(shown) {
            return refused("wrong cluster token");
        }
        let mut status = refused("this cluster token was retired");
        status.metadata_mut().insert(RETIRED_KEY, MetadataValue::from_static("1"));
        status
    }
}

impl Interceptor for TokenCheck {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let shown = request.metadata().get(TOKEN_KEY).ok_or_else(|| refused("no cluster token"))?;
        self.check(shown.as_bytes())?;
        Ok(request)
    }
}

/// Returns whether `status` reports a retired token.
pub(crate) fn is_retired(status: &Status) -> bool {
    status.metadata().contains_key(RETIRED_KEY)
}

/// Returns the error for a missing or wrong token.
pub(crate) fn refused(what: &str) -> Status {
    Status::unauthenticated(format!(
        "{what}: set `cluster.token_file` to a copy of the coordinator's token file"
    ))
}

/// Returns the error for a caller that needs a certificate but presented none.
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
